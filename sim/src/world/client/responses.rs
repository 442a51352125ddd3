//! Checks properties that all responses share: the member and term in the header, hashes and
//! backups that match the committed log, and that a healthy cluster responds at all.

use std::collections::BTreeMap;

use fated_core::{
    backend::Backend,
    kernel::{ApiError, CallId, LogIndex, MemberId, Request, Response, Term},
    node::Node,
    responses,
};
use fated_proto::{etcdserverpb as rpc, fated::audit::RevisionResponse};

use super::Clients;
use crate::{
    device::store::Store,
    observe::guarantees::REVISIONS_NAME_THEIR_WRITER,
    plan::overload::OverloadPlan,
    world::{
        env::Environment,
        hosts::Hosts,
        record::AutomaticCompaction,
        work::{V2_PREFIX, requests::header_of},
    },
};

const HEADER: &str = "an answer names its member and its term";
const HASH: &str = "HashKV is the hash of what the log says";
const PREFIXES: &str = "counts of prefixes match the log";
const BACKUP: &str = "a backup holds what the log says";
const TTL: &str = "a lease is as long as it was asked for and may be";
const HEALTHY_CLUSTER_RESPONDS: &str = "a healthy cluster answers";
/// Maximum duration of a backup, in nanoseconds.
const BACKUP_NANOS_MAX: u64 = 15_000_000_000;
/// Smallest part of a read with which `HashKV` must be answered in time. With smaller parts, each
/// record needs its own disk operation, and a few queued hashes take seconds.
const TIMELY_PART_BYTES_MIN: usize = 128;
/// Failure text for a request without a response.
pub(super) const UNANSWERED: &str = "no answer in time";

/// Terms and states that the running member has reported in its turn.
#[derive(Default, Debug)]
struct TurnReports {
    terms: Vec<u64>,
    statuses: Vec<rpc::StatusResponse>,
    revisions: Vec<RevisionResponse>,
    /// Revisions of the physical compactions that were answered as complete.
    physical: Vec<i64>,
}

/// Reports of the current turn, and the actual state of each member after its previous one.
#[derive(Default, Debug)]
pub(super) struct ReportedStates {
    turn: TurnReports,
    before: BTreeMap<usize, RaftStatus>,
    /// Members that reject backups: run, time of the first rejection, and number of rejections.
    refused: BTreeMap<usize, (u64, u64, u32)>,
    /// Whether there has been a leader.
    has_had_leader: bool,
}

#[derive(Clone, Copy, Default, Debug)]
struct RaftStatus {
    boot: u64,
    term: u64,
    leader: Option<MemberId>,
    applied: u64,
    is_learner: bool,
}

impl ReportedStates {
    /// Returns the applied index of a member after its last turn.
    pub(super) fn applied(&self, at: usize) -> LogIndex {
        let before = self.before.get(&at);
        before.map_or(LogIndex::ZERO, |before| LogIndex::new(before.applied))
    }
}

impl Clients {
    /// Drops the reports of a member whose state is incomplete, or belongs to another cluster.
    pub fn drop_unchecked_reports(&mut self) {
        self.reports.turn = TurnReports::default();
    }

    /// Checks a response before it is sent to the client.
    pub(super) fn check_response(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        call: CallId,
        result: &Result<Response, ApiError>,
    ) {
        // A rejection because of the general call limit does not concern backups.
        if let Some(Request::SnapshotOpen) = self.pending_request(call)
            && !hosts.arrived_at_read_limit(env, at, call)
        {
            self.check_backup_refused(env, hosts, at, result);
        }
        let Ok(response) = result else { return };
        if let Response::Status(status) = response {
            self.reports.turn.statuses.push(status.clone());
        }
        if let Response::LeaseGrant(lease) = response {
            self.check_ttl(env, hosts, at, call, lease.ttl);
        }
        if let Response::Defragment(_) = response {
            self.check_defragmented(env, hosts, at, call);
        }
        if let Some(Request::Compact(compact)) = self.pending_request(call)
            && compact.physical
        {
            self.reports.turn.physical.push(compact.revision);
        }
        let header = header_of(response);
        let needs_revision = match response {
            Response::Auth(_) | Response::Compact(_) | responses!(Lease) => true,
            _ => header.is_some() && !matches!(response, responses!(Cluster)),
        };
        if needs_revision && header.is_none_or(|header| header.revision < 1) {
            let message = format!("m{at} returns {response:?} without a revision");
            env.fail_guarantee(HEADER, message);
        }
        if let Some(header) = &header {
            self.check_header(env, hosts, at, header);
        }
        if let Response::HashKv(hash) = response {
            self.check_hash(env, hosts, at, hash);
        }
        if let Response::Prefixes(slice) = response
            && let Some(Request::Prefixes(request)) = self.pending_request(call).cloned()
            && (self.expected_state(hosts)).refutes_prefixes(&request.from, slice)
        {
            env.fail_guarantee(PREFIXES, format!("m{at} returns {slice:?}"));
        }
        if let Response::Revision(reported) = response {
            self.reports.turn.revisions.push(reported.clone());
        }
    }

    /// Checks that a granted lease has the requested TTL, or the minimum TTL if that is longer.
    fn check_ttl(&self, env: &mut Environment, hosts: &Hosts, at: usize, call: CallId, ttl: i64) {
        let minimum = hosts[at].lease_ttl_min(&env.plan);
        let Some(Request::LeaseGrant(grant)) = self.pending_request(call) else {
            return;
        };
        let expected = grant.ttl.max(minimum);
        if ttl != expected {
            let message = format!("m{at} grants {ttl} seconds instead of {expected}");
            env.fail_guarantee(TTL, message);
        }
    }

    /// Checks that the file is not much larger than its used data after a defragmentation. A
    /// compaction may free more space before the response.
    fn check_defragmented(&self, env: &mut Environment, hosts: &Hosts, at: usize, call: CallId) {
        let operation = self.open.get(&call);
        let sent_at = operation.map_or(0, |operation| self.history[*operation].call_at);
        let member = &hosts[at];
        let last_defragmentation = member
            .last_defragmentation
            .filter(|(when, _)| *when >= sent_at);
        let now = || member.store.size().ok();
        let Some(size) = last_defragmentation.map(|(_, size)| size).or_else(now) else {
            return;
        };
        let limit = size.used_bytes + size.used_bytes / 2 + (32 << 10);
        if size.file_bytes > limit {
            let message = format!("m{at} has rewritten its store: {size:?}");
            env.fail_guarantee("a defragmentation gives back what is free", message);
        }
    }

    /// Checks that backups are rejected only while others are in progress, which is bounded unless
    /// the disk is stalled.
    fn check_backup_refused(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        result: &Result<Response, ApiError>,
    ) {
        let boot = hosts[at].boot;
        let refused = &mut self.reports.refused;
        let mut io_queues = hosts[at].io_queues.values();
        let is_stalled = io_queues.any(|queue| queue.is_stalled(env.now()));
        if *result != Err(ApiError::TooManyRequests) || is_stalled {
            refused.remove(&at);
            return;
        }
        let (incarnation, since, times) = refused.entry(at).or_insert((boot, env.now(), 0));
        if *incarnation != boot {
            (*incarnation, *since, *times) = (boot, env.now(), 0);
        }
        *times += 1;
        if env.now() > *since + BACKUP_NANOS_MAX && *times > 2 {
            let message = format!("m{at} has rejected backups since {since}");
            env.fail_guarantee("a backup is refused only while others are made", message);
        }
    }

    fn pending_request(&self, call: CallId) -> Option<&Request> {
        let operation = self.open.get(&call)?;
        Some(&self.history[*operation].request)
    }

    /// Checks the header of a response or stream item.
    pub fn check_header(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        header: &rpc::ResponseHeader,
    ) {
        let id = hosts[at].id;
        let named = (header.cluster_id, MemberId::new(header.member_id));
        if named != (hosts.cluster_id(at).get(), id) {
            let message = format!("{id:x?} answers as {named:x?}");
            return env.fail_guarantee(HEADER, message);
        }
        self.reports.turn.terms.push(header.raft_term);
    }

    /// Checks after a turn that the reported terms and states match those the member went through.
    pub fn check_reported_status(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        node: &Node<Store>,
    ) {
        let term = node.raft().term().get();
        let now = RaftStatus {
            boot: hosts[at].boot,
            term,
            leader: node.raft().leader(),
            applied: node.machine().applied_index().get(),
            is_learner: node.raft().is_learner(),
        };
        let reports = &mut self.reports;
        let before = reports.before.insert(at, now);
        let before = before.filter(|before| before.boot == now.boot);
        let before = before.unwrap_or(RaftStatus {
            is_learner: now.is_learner,
            ..RaftStatus::default()
        });
        let minimum = before.term;
        let turn = std::mem::take(&mut reports.turn);
        // The log shows a compaction of this turn only after the turn.
        for reported in turn.revisions {
            self.replica.advance(&hosts.observer().log);
            let has_writer = reported.writer.is_some().into();
            env.counters.add("check: who wrote a revision", has_writer);
            if let Some(fault) = self.replica.revision_mismatch(&reported) {
                let message = format!("m{at} misreports revision {}: {fault}", reported.revision);
                env.fail_guarantee(REVISIONS_NAME_THEIR_WRITER, message);
            }
        }
        let (config, alarms) = (&hosts[at].config, node.machine().alarms().list(0).len());
        let is_correct = |it: &rpc::StatusResponse| {
            let errors = alarms + usize::from(it.leader == 0);
            let leader = hosts.observer().leaders.get(&Term::new(it.raft_term));
            (it.raft_applied_index != now.applied || it.errors.len() == errors)
                && leader.is_none_or(|id| [0, id.get(), node.member().get()].contains(&it.leader))
                && it.version == config.version
                && it.db_size_quota == config.quota_bytes
                && status_matches(it, before, now)
        };
        if let Some(status) = turn.statuses.iter().find(|it| !is_correct(it)) {
            let message = format!("m{at} went from {before:?} to {now:?} but reported {status:?}");
            env.fail_guarantee("a status tells the truth", message);
        }
        self.check_leader(env, hosts, at, before, now);
        let finished = node.machine().store().compaction_finished();
        if let Some(revision) = turn.physical.iter().find(|it| **it > finished) {
            let message =
                format!("m{at} confirmed compaction {revision}, but only reached {finished}");
            let guarantee = "a compaction that is to be physical is done when it is answered";
            env.fail_guarantee(guarantee, message);
        }
        if let Some(reported) = turn.terms.iter().find(|it| !(minimum..=term).contains(it)) {
            let message =
                format!("m{at} answers in term {reported}, and went from {minimum} to {term}");
            env.fail_guarantee(HEADER, message);
        }
    }

    /// Compares the store of a member with the committed log after a turn.
    pub(super) fn check_state(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        node: &Node<Store>,
    ) {
        let boot = hosts[at].boot;
        if !self.replica.is_due(boot, node) {
            return;
        }
        self.replica.advance(&hosts.observer().log);
        env.counters.hit("check: a store compared with the log");
        if let Err(violation) = self.replica.compare(node) {
            env.fail(violation);
        }
        for compaction in self.replica.take_automatic_compactions() {
            self.check_retained_history(env, compaction);
        }
    }

    /// Checks that automatic compaction keeps the configured amount of history.
    fn check_retained_history(&self, env: &mut Environment, compaction: AutomaticCompaction) {
        let plan = &env.plan.cluster.maintenance;
        let shared = &self.shared;
        let AutomaticCompaction {
            time,
            revision,
            compacted,
        } = compaction;
        let revision_before = |keep_ms: u64| {
            // Fast or jumping clocks shorten the retention time.
            let kept = keep_ms * (1_000_000 - shared.drift_ppm.min(1_000_000));
            let clock_jumps: u64 = shared.clock_jumps.iter().map(|(_, by)| *by).sum();
            let kept = kept.saturating_sub(clock_jumps);
            self.replica.revision_at(time.saturating_sub(kept))
        };
        let times = [plan.keep_ms, plan.size_keep_ms].into_iter();
        let by_time = times.filter(|ms| *ms > 0).map(revision_before);
        let by_count = (plan.keep_revisions > 0).then_some(revision - plan.keep_revisions);
        let newest = by_time.chain(by_count).max().unwrap_or(revision);
        if !(1..=newest).contains(&compacted) {
            let message = format!("{compaction:?} is not within 1 to {newest}, of {plan:?}");
            env.fail_guarantee("history is kept as long as it was asked for", message);
        }
    }

    /// Compares the v2 tree computed from the log with the responses of the clients.
    pub fn check_trees(&mut self, env: &mut Environment, hosts: &Hosts) {
        if !self.shared.has_trees() || env.plan.membership.force_new_cluster.is_some() {
            return;
        }
        let changes = self.expected_state(hosts).changes_below(V2_PREFIX);
        env.counters
            .add("check: v2 transactions replayed", changes.len() as u64);
        self.shared.check_trees(&changes);
    }

    /// Returns the members with a NOSPACE alarm, according to the log.
    pub fn members_without_space(&mut self, hosts: &Hosts) -> Vec<u64> {
        self.expected_state(hosts).members_without_space()
    }

    /// Checks that, without faults, leadership changes only by requested transfers after the first
    /// election.
    fn check_leader(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        before: RaftStatus,
        now: RaftStatus,
    ) {
        let own = Some(hosts[at].id);
        if env.plan.overload.movers == 0 || now.leader != own || before.leader == own {
            return;
        }
        let first = !std::mem::replace(&mut self.reports.has_had_leader, true);
        if !first && !env.faults_ended() && !self.shared.transferees.contains(&at) {
            let message = format!("m{at} leads in term {} without a transfer", now.term);
            let guarantee = "a healthy cluster is led by who is asked to lead";
            env.fail_guarantee(guarantee, message);
        }
    }

    fn check_hash(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        hash: &rpc::HashKvResponse,
    ) {
        let (revision, compacted) = (hash.hash_revision, hash.compact_revision);
        self.replica.advance(&hosts.observer().log);
        let Some(expected) = self.replica.hash(revision, compacted) else {
            return;
        };
        env.counters.hit("check: hash worked out from the log");
        if expected != hash.hash {
            let message = format!(
                "m{at} hash {:08x} up to {revision}, compacted at {compacted}, and {expected:08x} \
                 is expected",
                hash.hash
            );
            env.fail_guarantee(HASH, message);
        }
    }

    /// Compares completely read backups with the log.
    pub(super) fn check_backups(&mut self, env: &mut Environment, hosts: &Hosts) {
        for backup in std::mem::take(&mut self.shared.backups) {
            match self.expected_state(hosts).check_backup(&backup) {
                Ok(true) => env.counters.hit("check: backup compared with the log"),
                Ok(false) => {}
                Err(message) => env.fail_guarantee(BACKUP, message),
            }
        }
    }

    /// Checks that requests fail or time out only if faults explain it.
    pub(super) fn check_failure_is_explained(
        &self,
        env: &mut Environment,
        call: CallId,
        what: &str,
    ) {
        // During a transfer the leader accepts no proposals, and forwarded ones are lost. With such
        // transfers, only the transfer requests themselves must succeed.
        let moves = matches!(self.pending_request(call), Some(Request::MoveLeader(_)));
        // With low call limits members fall behind, and after a snapshot the outcome of a proposal
        // is unknown.
        let has_default_limits = env.plan.overload.calls_max == OverloadPlan::default().calls_max;
        let calm = env.plan.overload.calm && has_default_limits;
        let healthy = calm || (moves && env.plan.overload.movers > 0);
        if !healthy || env.faults_ended() {
            return;
        }
        // The API layer holds a write while the core makes space or raises its alarm.
        if self.in_api.contains(&call) && env.plan.cluster.maintenance.quota_bytes > 0 {
            return;
        }
        // A physical compaction is answered only after all earlier compactions have finished.
        if matches!(self.pending_request(call), Some(Request::Compact(compact)) if compact.physical)
        {
            return;
        }
        let is_hash = matches!(self.pending_request(call), Some(Request::HashKv(_)));
        if is_hash && what == UNANSWERED && env.plan.overload.part_bytes < TIMELY_PART_BYTES_MIN {
            return;
        }
        if let Some(operation) = self.open.get(&call) {
            let operation = &self.history[*operation];
            let message = format!("m{} and {:?}: {what}", operation.member, operation.request);
            let message = message.chars().take(400).collect::<String>();
            env.fail_guarantee(HEALTHY_CLUSTER_RESPONDS, message);
        }
    }
}

/// Returns true if a status response matches the member's state before or after the turn.
fn status_matches(status: &rpc::StatusResponse, before: RaftStatus, now: RaftStatus) -> bool {
    let leaders = [before.leader, now.leader].map(|id| id.map_or(0, MemberId::get));
    // There is no leader between two leaders or terms, and intermediate terms within a turn are not
    // observed.
    let changes = (before.leader, before.term) != (now.leader, now.term) && status.leader == 0;
    let no_leader = ApiError::NoLeader.text();
    let passes = before.term < status.raft_term && status.raft_term < now.term;
    let is_lost_again = before.term < status.raft_term && now.leader.is_none();
    // The first leader of a term can be replaced in the turn in which it becomes known.
    let is_replaced = before.leader.is_none() && status.raft_term < now.term;
    (changes || passes || is_lost_again || is_replaced || leaders.contains(&status.leader))
        && (before.term..=now.term).contains(&status.raft_term)
        && (before.applied..=now.applied).contains(&status.raft_applied_index)
        && (status.errors.iter()).all(|it| !it.ends_with("NOSPACE") || it.starts_with("memberID:"))
        && status.errors.iter().any(|it| it == no_leader) == (status.leader == 0)
        && status.raft_index >= status.raft_applied_index
        && [before.is_learner, now.is_learner].contains(&status.is_learner)
}
