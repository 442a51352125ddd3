//! Configuration of a member. The caller validates it, and the core does not check it again.

use std::time::Duration;

use super::{frontend::AdmissionLimits, maintenance::AutoCompaction};
use crate::{
    apply::InitialMember,
    kernel::{ClusterId, MemberId, limits},
    lease,
    mvcc::PartLimits,
};

/// Configuration of one member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeConfig {
    /// Id of the cluster: from the log after a restart, from the bootstrap flags at the first
    /// start.
    pub cluster: ClusterId,
    /// Id of this member.
    pub member: MemberId,
    /// `--name`.
    pub name: String,
    /// `--advertise-client-urls`.
    pub client_urls: Vec<String>,
    /// Members of a new cluster, or the members configured for a joining one. Once this member has
    /// its own state, only their names are used, until the members have published theirs.
    pub initial_members: Vec<InitialMember>,
    /// Whether this member joins a running cluster. It starts without state and receives a
    /// snapshot.
    pub joining: bool,
    /// `--force-new-cluster`: this member forms a new cluster, because the others are permanently
    /// lost.
    pub force_new_cluster: bool,
    /// `--founding-timeout`: time for which a member with an empty directory waits for all voters.
    /// Afterwards a majority is enough.
    pub founding_timeout: Duration,
    /// `--torn-write-timeout`: time for which a member whose last log write is incomplete waits for
    /// the members that may have that write. Afterwards a majority is enough. `None` has no limit.
    pub torn_write_timeout: Option<Duration>,
    /// Whether this member requests its own promotion while it is a learner.
    pub promote_itself: bool,
    /// `--strict-reconfig-check`: rejects member changes that could cost the quorum.
    pub strict_reconfig: bool,
    /// `--max-learners`.
    pub learners_max: usize,
    /// Time for which a member must have been connected to count as healthy in a member change.
    pub health_interval: Duration,
    /// Whether changes of the voters use a joint configuration.
    pub joint_changes: bool,
    /// `--heartbeat-interval`; also the length of one raft tick.
    pub heartbeat: Duration,
    /// `--election-timeout`.
    pub election: Duration,
    /// `--pre-vote`.
    pub pre_vote: bool,
    /// `--initial-election-tick-advance`.
    pub advance_ticks: bool,
    /// `--snapshot-count`: number of applied entries between two compactions of the log.
    pub snapshot_count: u64,
    /// `--snapshot-catchup-entries`: number of entries kept for slow members when the log is
    /// compacted.
    pub catchup_entries: u64,
    /// Size up to which a range is read in the step.
    pub range_first: PartLimits,
    /// Size of the parts in which workers read larger ranges.
    pub range_part: PartLimits,
    /// Limits for the calls in flight.
    pub admission: AdmissionLimits,
    /// `--max-request-bytes`.
    pub request_bytes_max: usize,
    /// `--max-txn-ops`.
    pub txn_ops_max: usize,
    /// `--backend-batch-interval`.
    pub batch_interval: Duration,
    /// `--backend-batch-limit`.
    pub batch_operations_max: usize,
    /// `--compaction-batch-limit`: number of revisions that one slice of a compaction reads.
    pub compaction_slice: usize,
    /// `--compaction-sleep-interval`: pause between two slices.
    pub compaction_pause: Duration,
    /// `--warning-apply-duration`: time above which applying an entry counts as slow.
    pub slow_apply: Duration,
    /// `--watch-progress-notify-interval`.
    pub progress_interval: Duration,
    /// Maximum number of bytes in transit to one watch stream. Further responses wait for credit.
    pub stream_window_bytes: u64,
    /// Number of bytes in transit to all watch streams above which the window of each stream is
    /// small.
    pub stream_windows_bytes_max: u64,
    /// Maximum size of a watch response in bytes, for watches that request fragments. Larger ones
    /// are split.
    pub fragment_bytes_max: usize,
    /// Number of revisions that one catch-up slice of watches reads.
    pub catchup_revisions: usize,
    /// `--quota-backend-bytes`, with etcd's default instead of zero. Values below one mean no
    /// quota.
    pub quota_bytes: i64,
    /// `--quota-alarm-clear`: whether the NOSPACE alarm is cleared automatically.
    pub quota_alarm_clears: bool,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`.
    pub auto_compaction: Option<AutoCompaction>,
    /// `--auto-compaction-mode=size`: history that is kept even if the store approaches its quota.
    /// `None` disables compactions by size.
    pub size_compaction_keep: Option<Duration>,
    /// Rules for the defragmentation of the store.
    pub defragment: DefragmentRules,
    /// `--audit-log`: whether writes proposed by this member record the user and the time of the
    /// write.
    pub keeps_writers: bool,
    /// Whether writes may be resent after a change of leader. If one member has this off, no member
    /// resends, and the log stays readable by versions before log format 4.
    pub resends_writes: bool,
    /// `--feature-gates=LeaseCheckpoint`: whether the leader records the remaining time of idle
    /// leases, so that the next leader does not restart their full TTL.
    pub lease_checkpoints: bool,
    /// `--auth-token-ttl`: validity of a simple token after its last use.
    pub token_time_to_live: Duration,
    /// Version that this server reports, for example `3.7.1`.
    pub version: String,
    /// Size of one WAL segment in bytes.
    pub segment_bytes: u64,
    /// Maximum size of the entries in one append, in bytes. A larger entry is sent alone.
    pub append_bytes_max: usize,
}

/// Rules for the defragmentation of the store, and for the automatic start of one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DefragmentRules {
    /// Size of one part in bytes.
    pub part_bytes: usize,
    /// Minimum number of wasted bytes for an automatic defragmentation, in addition to a share of
    /// the packed size. `None` disables automatic defragmentation.
    pub free_bytes_min: Option<u64>,
    /// Time for which the file must have been too large.
    pub settle: Duration,
    /// Minimum time between two automatic defragmentations, unless a large file is mostly free.
    pub rest: Duration,
    /// Minimum time between two automatic defragmentations if clients have written less in between
    /// than the first one did.
    pub rest_unpaid: Duration,
}

impl Default for DefragmentRules {
    fn default() -> Self {
        Self {
            part_bytes: limits::REWRITE_PART_BYTES,
            free_bytes_min: Some(limits::REWRITE_FREE_BYTES_MIN),
            settle: Duration::from_secs(3),
            rest: Duration::from_secs(60),
            rest_unpaid: Duration::from_hours(1),
        }
    }
}

impl NodeConfig {
    /// Returns the election timeout in ticks.
    pub fn election_ticks(&self) -> u32 {
        let ticks = self.election.as_nanos() / self.heartbeat.as_nanos().max(1);
        u32::try_from(ticks).unwrap_or(u32::MAX)
    }

    /// Returns the timeout of a call. Equals etcd's request timeout: five seconds for queues and
    /// disks, plus two election timeouts.
    pub fn call_time_to_live(&self) -> Duration {
        Duration::from_secs(5) + self.election.saturating_mul(2)
    }

    /// Returns the shortest TTL of a lease that this member proposes, in seconds.
    pub fn min_lease_ttl_seconds(&self) -> i64 {
        let seconds = lease::minimum_ttl_seconds(self.election_ticks(), self.heartbeat);
        seconds - i64::from(crate::mutant!("shortest-lease-rounded-down") && seconds > 1)
    }
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            cluster: ClusterId::ZERO,
            member: MemberId::ZERO,
            name: "default".to_owned(),
            client_urls: Vec::new(),
            initial_members: Vec::new(),
            joining: false,
            founding_timeout: Duration::from_secs(30),
            torn_write_timeout: None,
            promote_itself: false,
            force_new_cluster: false,
            strict_reconfig: true,
            learners_max: 1,
            health_interval: Duration::from_secs(5),
            joint_changes: false,
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(1000),
            pre_vote: true,
            advance_ticks: true,
            snapshot_count: 10_000,
            catchup_entries: 5_000,
            range_first: PartLimits {
                keys_max: limits::RANGE_FIRST_KEYS,
                bytes_max: limits::RANGE_FIRST_BYTES,
            },
            range_part: PartLimits {
                keys_max: limits::RANGE_PART_KEYS,
                bytes_max: limits::RANGE_PART_BYTES,
            },
            admission: AdmissionLimits::default(),
            request_bytes_max: limits::REQUEST_BYTES_MAX,
            txn_ops_max: limits::TXN_OPS_MAX,
            batch_interval: Duration::from_millis(100),
            batch_operations_max: limits::BATCH_OPERATIONS_MAX,
            compaction_slice: 1000,
            compaction_pause: Duration::from_millis(10),
            slow_apply: Duration::from_millis(100),
            progress_interval: Duration::from_secs(600),
            stream_window_bytes: limits::STREAM_WINDOW_BYTES,
            stream_windows_bytes_max: limits::STREAM_WINDOWS_BYTES_MAX,
            fragment_bytes_max: usize::MAX,
            catchup_revisions: limits::CATCHUP_REVISIONS_MAX,
            quota_bytes: 2 * 1024 * 1024 * 1024,
            quota_alarm_clears: true,
            auto_compaction: None,
            size_compaction_keep: None,
            defragment: DefragmentRules::default(),
            keeps_writers: false,
            resends_writes: true,
            lease_checkpoints: false,
            token_time_to_live: Duration::from_secs(300),
            version: "3.7.1".to_owned(),
            segment_bytes: limits::SEGMENT_BYTES,
            append_bytes_max: limits::APPEND_BYTES_MAX,
        }
    }
}
