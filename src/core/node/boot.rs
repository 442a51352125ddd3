//! Starts a member from the state on its disks.

use std::collections::BTreeSet;

use super::{
    Node, NodeConfig,
    advisories::Advisories,
    applier::Applier,
    consensus::Consensus,
    early_streams::EarlyStreams,
    force_new_cluster,
    frontend::{Frontend, StartupState},
    integrity::Integrity,
    journal::Journal,
    leader_wait::LeaderWait,
    leases::Leases,
    log_bytes::LogBytes,
    mail::Mail,
    maintenance::Maintenance,
    peers::Peers,
    refill::{Refill, added_voters, promoted_members},
    refusals::Refusals,
    respond::MemberNames,
    snapshots::Snapshots,
    tokens::Tokens,
    watches::Watches,
};
use crate::{
    apply::StateMachine,
    backend::{Backend, ReadSnapshot},
    bound,
    kernel::{
        BackendSize, Context, DiskError, Entropy, EntryId, Fault, LogIndex, MemberId, Outbox,
        RequestId,
    },
    mutant,
    raft::{self, Amnesia, HardState, Raft, SnapshotMeta},
    wal::{Encoder, LogFault, LogFiles, RecoveredLog, Recovery, Remains, read_log},
};

/// The state of a backend in memory. A host can load it while it reads the log, unless the backend
/// has a sealed snapshot, which [`recover`] may install.
#[derive(Debug)]
pub struct LoadedStore<B: Backend> {
    machine: StateMachine<B>,
    size: BackendSize,
}

impl<B: Backend> LoadedStore<B> {
    /// Reads and verifies all records. The backend must not change until the node has booted.
    pub fn load(config: &NodeConfig, backend: B) -> Result<Self, Fault> {
        let size = backend.size()?;
        let machine = StateMachine::load(backend, config.min_lease_ttl_seconds())?;
        Ok(Self { machine, size })
    }
}

impl<B: Backend> Node<B> {
    /// Creates a member from its recovered state, or a new one if there is no log. The ids of
    /// cluster and member in `config` must match those in the log.
    pub fn boot(
        config: &NodeConfig,
        log: Option<RecoveredLog>,
        backend: B,
        entropy: Entropy,
    ) -> Result<Self, Fault> {
        Self::boot_loaded(config, log, LoadedStore::load(config, backend)?, entropy)
    }

    /// Runs [`Node::boot`] with a store that is already loaded.
    pub fn boot_loaded(
        config: &NodeConfig,
        mut log: Option<RecoveredLog>,
        LoadedStore { mut machine, size }: LoadedStore<B>,
        entropy: Entropy,
    ) -> Result<Self, Fault> {
        let new = log.is_none();
        if new && machine.applied() != EntryId::ZERO {
            let text = "the data directory holds a store but no log";
            return Err(Fault::Log(text.to_owned()));
        }
        let amnesia = log.as_ref().and_then(RecoveredLog::amnesia);
        let amnesia = amnesia.or(new.then_some(Amnesia::Total));
        let recorded = log.as_ref().and_then(RecoveredLog::recorded_amnesia);
        let forces_new_cluster = force_new_cluster::prepare(config, log.as_mut(), &machine)?;
        let may_have_grown = adds_voter(log.as_ref(), machine.applied_index());
        let is_sole = |it: &StateMachine<B>| !may_have_grown && is_sole_voter(config.member, it);
        let (snapshot_at, log_bytes) = log_usage(log.as_ref(), machine.applied_index());
        let (recovered, journal) = match log {
            None => create(config, &mut machine)?,
            Some(log) => {
                let is_alone = forces_new_cluster || is_sole(&machine);
                let lasting = if is_alone { recorded } else { amnesia };
                restore(config, log, lasting, &machine)?
            }
        };
        let boot_peers = match forces_new_cluster {
            true => Vec::new(),
            false => addresses(config, &machine),
        };
        let known = boot_peers.iter().map(|(id, _)| *id);
        let refill = Refill::new(config, recorded, new, random_start(&entropy, "refill"))
            .with_known(known.filter(|id| *id != config.member));
        let raft_config = raft_config(config);
        let mut raft = Raft::new(raft_config, recovered, entropy.fork("raft"));
        if forces_new_cluster {
            raft.force_new_cluster();
        } else if let Some(amnesia) = amnesia.filter(|_| !is_sole(&machine)) {
            raft.set_amnesia(amnesia);
        }
        let (first_request, first_forward) = random_first_ids(&entropy);
        let peers = Peers::new(config.member).with_pings(random_start(&entropy, "pings"));
        let entropy = entropy.fork("node");
        let integrity = integrity(&raft, &machine);
        let watches = Watches::new(config, &machine);
        let tokens = Tokens::new(config, machine.auth());
        let early_streams = EarlyStreams::new(config.call_time_to_live());
        let mut frontend = Frontend::new(config, first_request, first_forward);
        if forces_new_cluster && !mutant!("forced-serves-at-once") {
            frontend.hold();
        }
        let (state, replay_end) = plan_replay(&raft, &machine);
        frontend.set_startup_state(state);
        let peers = peers.with_election(config.election);
        let peers = peers.with_process(config, raft.term());
        Ok(Self {
            member: config.member,
            entropy,
            outbox: Outbox::default(),
            frontend,
            consensus: Consensus::new(raft, config),
            journal,
            applier: Applier::new(machine, size, config)
                .with_log(snapshot_at, log_bytes)
                .with_first_request(first_request),
            watches,
            leases: Leases::new(config),
            peers,
            snapshots: Snapshots::default(),
            integrity,
            refill,
            divergence: Default::default(),
            held_append: None,
            maintenance: Maintenance::new(config),
            refusals: Refusals::default(),
            tokens,
            early_streams,
            leader_wait: LeaderWait::new(config.election),
            advisories: Advisories::new(MemberNames::from_config(&config.initial_members)),
            keeps_writers: config.keeps_writers,
            started: false,
            replay_end: Some(replay_end),
            advance_ticks: advance_ticks(config, new),
            boot_peers,
        })
    }

    /// Sets the applied indexes that other members reported to an earlier process of this one. A
    /// member whose log ends before its index is notified that it has lost writes. If this member
    /// has no entries, it votes for no candidate whose log ends before the highest index.
    #[must_use]
    pub fn with_peer_progress(mut self, applied: impl Iterator<Item = (MemberId, u64)>) -> Self {
        self.peers.applied.extend(applied);
        let highest = self.peers.applied.values().copied().max();
        self.refill.peer_applied = LogIndex::new(highest.unwrap_or(0));
        self
    }

    /// Marks a member that was once started with `--force-new-cluster`. Members that its state does
    /// not list then do not show that its data are outdated.
    #[doc(hidden)]
    #[must_use]
    pub fn with_lost_members(mut self) -> Self {
        self.peers.ignore_lost_members();
        self
    }

    /// Marks a member that was booted without data as one that has run before. It keeps the term
    /// and the vote of its earlier log, and helps no candidate that may lack its writes.
    #[must_use]
    pub fn with_remains(mut self, remains: Remains) -> Self {
        assert!(!self.started, "the member has made promises already");
        let raft = self.consensus.raft_mut();
        raft.bound_amnesia(remains.term, remains.vote, remains.last.unwrap_or_default());
        if remains.last.is_none() {
            raft.set_amnesia(Amnesia::Total);
        }
        self.refill.exclude_founding();
        self.peers.set_start_term(remains.term);
        self
    }

    /// Sets the last entry that the files of earlier repairs show. `find` runs only if the member
    /// has no bounds of its loss, so this must follow [`Node::with_remains`].
    #[doc(hidden)]
    #[must_use]
    pub fn with_discarded_entry(mut self, find: impl FnOnce() -> EntryId) -> Self {
        if self.raft().amnesia() == Some(Amnesia::Total) && !self.refill.is_newcomer() {
            self.refill.discarded = find();
        }
        self
    }

    /// Serves local reads once all entries that need no other voter are applied, if the state then
    /// has the publication of this member.
    pub(super) fn finish_replay(&mut self, cx: &mut Context<'_, Mail>) {
        let (raft, machine) = (self.consensus.raft(), self.applier.machine());
        let applied = machine.applied_index();
        // The entries after the addition of a voter may wait for a quorum. A learner can show a
        // loss after the boot, and then this member may never lead.
        let is_alone = || raft.is_forced() || is_sole_voter(self.member, machine);
        let is_blocked =
            || applied >= raft.committed() && (raft.amnesia().is_some() || !is_alone());
        let end = self
            .replay_end
            .take_if(|end| applied >= *end || is_blocked());
        if end.is_some() && startup_state(self.member, machine) == StartupState::Data {
            self.frontend.release_early_calls(cx);
        }
    }
}

/// Returns true if no other member could refill this one.
#[doc(hidden)]
pub fn is_sole_voter<B: Backend>(own: MemberId, machine: &StateMachine<B>) -> bool {
    let conf = machine.conf_state();
    conf.voters.union(&conf.voters_outgoing).eq([&own])
}

/// Returns true if the log may give a single voter a second one that has entries, after `applied`.
/// An uncommitted addition cannot, because the snapshot for the added member follows its commit.
/// A committed addition counts, because an older copy may have replaced the store.
fn adds_voter(log: Option<&RecoveredLog>, applied: LogIndex) -> bool {
    log.is_some_and(|log| {
        let entries = log.entries.iter().filter(|entry| entry.id.index > applied);
        let committed = (entries.clone()).filter(|entry| entry.id.index <= log.hard_state.commit);
        !promoted_members(entries).is_empty() || !added_voters(committed).is_empty()
    })
}

/// Creates the actor that compares this member's state with those of all voters.
fn integrity<B: Backend>(raft: &Raft, machine: &StateMachine<B>) -> Integrity {
    let conf = raft.conf_state();
    let voters: BTreeSet<MemberId> = conf.voters.union(&conf.voters_outgoing).copied().collect();
    Integrity::new(
        raft.id(),
        voters,
        machine.applied_index(),
        machine.state_hash(),
    )
}

/// Returns the index of the last snapshot record in the log, and the size of the applied entries.
fn log_usage(log: Option<&RecoveredLog>, applied: LogIndex) -> (LogIndex, LogBytes) {
    let Some(log) = log else {
        return (applied, LogBytes::default());
    };
    let snapshot_at = log.snapshot.id.index;
    let bytes = LogBytes::from_entries(&log.entries, snapshot_at, applied);
    (snapshot_at, bytes)
}

/// Returns the content of a member's state at startup. A state with the member's own client URLs
/// includes its publication, and therefore all data committed before that.
fn startup_state<B: Backend>(own: MemberId, machine: &StateMachine<B>) -> StartupState {
    let cluster = machine.cluster();
    match cluster.get(own) {
        Some(own) if !own.client_urls.is_empty() => StartupState::Data,
        Some(_) => StartupState::InitialMembers,
        // A removed member serves the state that it had at its removal.
        None if cluster.is_removed(own) => StartupState::Data,
        None => StartupState::Nothing,
    }
}

/// Returns the state that decides whether local reads wait, and the last index of the replay. The
/// only voter commits its whole log without a quorum, so its reads wait for that. A snapshot would
/// otherwise lack acknowledged writes, because the commit index in the log is behind them. The log
/// may remove the other voters, so only [`Node::finish_replay`] can end the wait earlier.
fn plan_replay<B: Backend>(raft: &Raft, machine: &StateMachine<B>) -> (StartupState, LogIndex) {
    let (state, last) = (startup_state(raft.id(), machine), raft.last().index);
    // With amnesia, it may never lead.
    if raft.amnesia().is_some() {
        return (state, raft.committed());
    }
    match state == StartupState::Data && machine.applied_index() < last {
        true => (StartupState::InitialMembers, last),
        false => (state, last),
    }
}

/// Returns the first numbers of requests and of forwarded calls. They are random for each boot, so
/// that entries and replies that belong to an earlier run match no call of this one.
fn random_first_ids(entropy: &Entropy) -> (RequestId, u64) {
    let first = |purpose| random_start(entropy, purpose);
    (RequestId::new(first("requests").max(1)), first("forwards"))
}

/// Returns a random start of a counter, low enough that it never overflows.
fn random_start(entropy: &Entropy, purpose: &str) -> u64 {
    entropy.fork(purpose).next_u64() >> 1
}

/// Returns the peer URLs of all members from the stored state, or from the configuration if a
/// joining member has no state yet.
fn addresses<B: Backend>(
    config: &NodeConfig,
    machine: &StateMachine<B>,
) -> Vec<(MemberId, Vec<String>)> {
    let own = machine.addresses();
    if !own.is_empty() {
        return own;
    }
    let configured = config.initial_members.iter();
    configured
        .map(|member| (member.id, member.peer_urls.clone()))
        .collect()
}

/// Reads the log, if there is one, and completes or drops an interrupted snapshot installation in
/// the backend. Production and simulation both start this way, after
/// [`remove_unfinished`](crate::wal::remove_unfinished).
pub fn recover<F: LogFiles, B: Backend>(
    files: &mut F,
    backend: &B,
) -> Result<Option<RecoveredLog>, F::Stop> {
    finish_recovery(read_log(files)?, backend)
}

/// Runs [`recover`] for a log that is already read.
pub fn finish_recovery<E: From<DiskError> + From<LogFault>>(
    recovery: Recovery,
    backend: &impl Backend,
) -> Result<Option<RecoveredLog>, E> {
    let applied = settle_snapshot(backend, recovery.snapshot())?;
    Ok(recovery.finish(applied)?)
}

/// Completes or undoes a snapshot installation that a crash interrupted, depending on the log.
/// Returns the last entry that the backend contains.
pub(super) fn settle_snapshot<B: Backend>(
    backend: &B,
    snapshot: Option<&SnapshotMeta>,
) -> Result<EntryId, DiskError> {
    let live = backend.snapshot()?.consistent()?;
    if let Some((id, sealed)) = backend.sealed()? {
        // The snapshot record is durable before the installation starts. Without the record, the
        // snapshot was not acknowledged and can be dropped.
        if snapshot.is_some_and(|snapshot| snapshot.id == sealed) && sealed.index > live.index {
            backend.stage_install(id)?;
            return Ok(sealed);
        }
        backend.stage_drop(id)?;
    }
    Ok(live)
}

/// Returns the number of ticks to skip at boot, so that a restarted member campaigns sooner if
/// there is no leader.
fn advance_ticks(config: &NodeConfig, new: bool) -> u32 {
    let single = config.initial_members.len() <= 1;
    if config.advance_ticks && !(new && single) {
        config.election_ticks().saturating_sub(2)
    } else {
        0
    }
}

fn raft_config(config: &NodeConfig) -> raft::Config {
    raft::Config {
        id: config.member,
        election_ticks: config.election_ticks(),
        heartbeat_ticks: 1,
        pre_vote: config.pre_vote,
        check_quorum: true,
        append_bytes_max: config.append_bytes_max,
        inflight_appends_max: bound!(limits::INFLIGHT_APPENDS_MAX),
        inflight_bytes_max: bound!(limits::INFLIGHT_BYTES_MAX),
        uncommitted_bytes_max: bound!(limits::UNCOMMITTED_BYTES_MAX),
        apply_bytes_max: bound!(limits::APPLY_BYTES_MAX),
    }
}

/// Creates the state and the log of a member that has none.
fn create<B: Backend>(
    config: &NodeConfig,
    machine: &mut StateMachine<B>,
) -> Result<(raft::RecoveredState, Journal), Fault> {
    // The initial members are durable before the log exists, so any log has a matching store. A
    // joining member has none: its first state is a snapshot from the leader.
    if !config.joining {
        machine.bootstrap(config.cluster, config.member, &config.initial_members)?;
        machine.commit_now()?;
    }
    let encoder = Encoder::create(config.cluster, config.member, config.segment_bytes);
    let empty = raft::RecoveredState {
        hard_state: HardState::default(),
        first: EntryId::ZERO,
        entries: Vec::new(),
        applied: machine.applied_index(),
        conf_state: machine.conf_state(),
    };
    Ok((empty, Journal::new(encoder)))
}

/// Checks the log against the backend. The log may be ahead of the backend, but never behind it,
/// and there must be no gap between them. `amnesia` is recorded in place of a torn tail.
fn restore<B: Backend>(
    config: &NodeConfig,
    log: RecoveredLog,
    amnesia: Option<Amnesia>,
    machine: &StateMachine<B>,
) -> Result<(raft::RecoveredState, Journal), Fault> {
    assert_eq!(
        log.header,
        (config.cluster, config.member),
        "the caller read the ids from this log"
    );
    // A joining member that stopped before its first snapshot arrived has only persisted votes.
    let is_empty = log.first == EntryId::ZERO && log.entries.is_empty();
    if machine.members().next().is_none() && !is_empty {
        let text = "the data directory holds a log but no store";
        return Err(Fault::Log(text.to_owned()));
    }
    machine.check_log(&log.entries)?;
    let encoder = Encoder::resume_with_amnesia(&log, config.segment_bytes, amnesia);
    let recovered = raft::RecoveredState {
        hard_state: log.hard_state,
        first: log.first,
        entries: log.entries,
        applied: machine.applied_index(),
        conf_state: machine.conf_state(),
    };
    Ok((recovered, Journal::new(encoder)))
}
