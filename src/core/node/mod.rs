//! Connects the actors of one member. Actors exchange mail only through this module.
//!
//! A step turns events into mail, fires expired deadlines in a fixed order, and drains the mailbox.
//! Then the actors that batch work (frontend, consensus, journal) flush, which may create more
//! mail. This repeats until no work is left. Events of one step therefore share one append, one
//! message per peer and one write to the log.
//!
//! Actors share no trait, because only the node uses them and their inputs differ. Actors that need
//! the state machine while they handle an input, such as watches and leases, borrow it from the
//! applier.
//!
//! Invariants: a step ends with an empty mailbox. The result depends only on the events, the given
//! time and the seed.

mod advisories;
pub mod applier;
pub mod boot;
pub(crate) mod config;
pub(crate) mod consensus;
mod consistency;
mod deadlines;
mod divergence;
mod early_streams;
mod filters;
pub(crate) mod force_new_cluster;
pub mod frontend;
mod held_requests;
mod id_map;
mod idle;
pub(crate) mod integrity;
pub(crate) mod journal;
mod leader_wait;
pub(crate) mod leases;
pub(crate) mod log_bytes;
pub mod mail;
pub mod maintenance;
pub(crate) mod metrics;
pub(crate) mod peers;
pub(crate) mod pending;
pub(crate) mod query;
pub(crate) mod reconfigure;
mod refill;
mod refusals;
pub(crate) mod respond;
pub(crate) mod snapshots;
pub(crate) mod ticket;
mod tokens;
mod watch_reads;
pub(crate) mod watches;
pub mod wire;
mod writers;

use std::mem;

pub use crate::apply::InitialMember;
pub use config::{DefragmentRules, NodeConfig};
#[doc(hidden)]
pub use integrity::STATE_DIFFERS;
#[doc(hidden)]
pub use peers::OUTDATED_PREFIX;
#[doc(hidden)]
pub use reconfigure::members_digest;

use self::{
    advisories::Advisories,
    applier::Applier,
    consensus::Consensus,
    early_streams::EarlyStreams,
    frontend::{Frontend, InflightLoad},
    integrity::Integrity,
    journal::Journal,
    leader_wait::LeaderWait,
    leases::Leases,
    mail::{
        ApplierInput, ConsensusInput, FrontendInput, JournalInput, Mail, PeersInput, RefusalsInput,
        SnapshotsInput, WatchesInput,
    },
    maintenance::Maintenance,
    peers::Peers,
    refill::Refill,
    refusals::Refusals,
    snapshots::Snapshots,
    ticket::{TicketOwner, owner_of},
    tokens::Tokens,
    watches::Watches,
};
use crate::{
    backend::{Backend, WriteObserver},
    kernel::{
        Context, DiskError, DiskErrorKind, Effect, Entropy, Event, Instant, LogIndex, MemberId,
        Outbox, Request, Signal, WallTime, limits, trace::TraceLine,
    },
    raft::{Body, Message, Role},
    wal::Format,
};

/// Name of the metric whose values a host keeps for [`Node::with_peer_progress`]. Its label is the
/// hexadecimal id of the member.
pub const PEER_APPLIED_METRIC: &str = "fated_network_peer_applied_index";
/// Name of the gauge with the id of the history, or 0 if the state has none.
#[doc(hidden)]
pub const HISTORY_METRIC: &str = "fated_server_history_id";

/// One member of the cluster, without clock, threads, files or sockets.
///
/// - [`Node::boot`] creates it from the state on disk, after [`boot::recover`].
/// - [`Node::step`] is the only input. The first call starts the member.
/// - [`Node::deadline`] returns the time of the next step if no event arrives before. The host
///   calls it after each step.
/// - All other methods are queries for observers and may be called between two steps.
///   [`Node::check`] asserts every invariant.
#[derive(Debug)]
pub struct Node<B: Backend> {
    member: MemberId,
    entropy: Entropy,
    outbox: Outbox<Mail>,
    frontend: Frontend,
    consensus: Consensus,
    journal: Journal,
    applier: Applier<B>,
    watches: Watches,
    leases: Leases,
    peers: Peers,
    snapshots: Snapshots,
    integrity: Integrity,
    refill: Refill,
    divergence: divergence::Divergence,
    /// Latest append that arrived during the current backlog of the applier.
    held_append: Option<Message>,
    maintenance: Maintenance,
    /// Requests rejected by authorization on possibly stale state.
    refusals: Refusals,
    tokens: Tokens,
    /// Watch streams opened before this member has data to serve.
    early_streams: EarlyStreams,
    leader_wait: LeaderWait,
    advisories: Advisories,
    /// Whether writes proposed by this member are to record the user and the time of the write.
    keeps_writers: bool,
    started: bool,
    /// Last index of the replay at boot, until that has ended.
    replay_end: Option<LogIndex>,
    advance_ticks: u32,
    /// Peer URLs of the members, as known at boot.
    boot_peers: Vec<(MemberId, Vec<String>)>,
}

impl<B: Backend> Node<B> {
    /// Processes `events` and appends the resulting effects to `effects`. Leaves `events` empty.
    pub fn step(
        &mut self,
        now: Instant,
        wall: WallTime,
        events: &mut Vec<Event>,
        effects: &mut Vec<Effect>,
    ) {
        let mut outbox = mem::take(&mut self.outbox);
        let mut entropy = self.entropy.clone();
        let mut cx = Context::new(now, wall, &mut entropy, &mut outbox);
        if !self.started {
            self.start(&mut cx);
        }
        self.update_writers_support();
        self.frontend.allow_resends(self.peers.allow_resends());
        for event in events.drain(..) {
            if let Event::Call {
                call,
                request: Request::Metrics,
                ..
            } = event
            {
                self.reply_with_metrics(call, &mut cx);
                continue;
            }
            if !self.leader_wait.is_active() {
                self.accept_event(event, &mut cx);
            } else if let Some(event) = self.leader_wait.intercept(event) {
                self.accept_event(event, &mut cx);
            }
        }
        self.fire_deadlines(&mut cx);
        let mut delivered = 0;
        loop {
            while let Some(mail) = cx.take_mail() {
                delivered += 1;
                assert!(
                    delivered <= limits::MAIL_PER_STEP_MAX,
                    "a step exceeded its mail limit"
                );
                self.deliver(mail, &mut cx);
            }
            let machine = self.applier.machine();
            if machine.store().has_writers() {
                self.journal.ensure_format(Format::Writers);
            } else if machine.auth().is_used() {
                self.journal.ensure_format(Format::Users);
            }
            self.pass_records_to_watches(&mut cx);
            self.applier.flush_keep_alives(&mut cx);
            self.finish_replay(&mut cx);
            self.release_held_append(&mut cx);
            self.refill.flush(self.consensus.raft(), &mut cx);
            // A flush may create mail for another actor, so this repeats until all are idle.
            let busy = self.frontend.flush(&mut cx)
                | self.consensus.flush(&mut cx)
                | self.journal.flush(&mut cx)
                | (self.frontend.is_published() && self.early_streams.release(&mut cx));
            if !busy && !cx.has_mail() && !self.update_leader_wait(&mut cx) {
                self.halt_if_done(&mut cx);
                if !cx.has_mail() {
                    break;
                }
            }
        }
        self.peers.set_catching_up(self.is_catching_up(), &mut cx);
        let cluster = self.applier.machine().cluster();
        (self.peers).halt_if_outdated(cluster, self.frontend.is_published(), &mut cx);
        self.check_advisories(&mut cx);
        match effects.is_empty() {
            true => mem::swap(effects, &mut outbox.effects),
            false => effects.append(&mut outbox.effects),
        }
        self.entropy = entropy;
        self.outbox = outbox;
    }

    /// Returns true if a quorum that needs this member would have to wait for a transfer.
    fn is_catching_up(&self) -> bool {
        let raft = self.consensus.raft();
        !self.frontend.is_published()
            || raft.amnesia().is_some()
            // The transfer of a former leader remains for a while after the log has replaced it.
            || self.snapshots.incoming_index() > Some(self.applier.machine().applied_index())
    }

    fn start(&mut self, cx: &mut Context<'_, Mail>) {
        self.started = true;
        self.journal.start(cx);
        self.applier.report_load(cx);
        let cluster = self.applier.machine().cluster();
        let mut removed: Vec<MemberId> = cluster.acknowledged().collect();
        if self.consensus.raft().is_forced() {
            let others = cluster.members().map(|member| member.id);
            removed.extend(others.filter(|id| *id != self.member));
        }
        cx.send(Mail::Peers(PeersInput::Members {
            members: self.boot_peers.clone(),
            removed,
        }));
        let removal = cluster.unacknowledged();
        cx.send(Mail::Consensus(ConsensusInput::UnacknowledgedRemoval {
            removal,
        }));
        if cluster.is_removed(self.member) {
            cx.send(Mail::Frontend(FrontendInput::Removed { told: false }));
        }
        self.consensus.start(self.advance_ticks, cx);
    }

    #[inline(always)]
    fn deliver(&mut self, mail: Mail, cx: &mut Context<'_, Mail>) {
        match mail {
            Mail::Frontend(input) => self.deliver_to_frontend(input, cx),
            // Raft must not replace its configuration before the entries that it has released.
            Mail::Consensus(ConsensusInput::Restore { .. }) if self.applier.is_paused() => {
                self.applier.wait_for_watches(false, i64::MAX);
                while self.applier.is_paused() {
                    self.applier.resume(cx);
                }
                cx.send(mail);
            }
            Mail::Consensus(mut input) => {
                let raft = self.consensus.raft();
                if self.divergence.drops_snapshot(&input, raft, cx) {
                    return;
                }
                if let ConsensusInput::Step(message) = &mut input {
                    if !self.admits_message(message, cx) {
                        return;
                    }
                    let raft = self.consensus.raft_mut();
                    self.refill.check_heartbeat(message, raft);
                    self.refill.derive_earlier_reports(message, raft, cx);
                }
                if matches!(input, ConsensusInput::Compact { .. }) {
                    let bytes = self.applier.backend_used_bytes();
                    self.consensus.set_store_bytes(bytes);
                }
                self.consensus.on_input(input, cx);
            }
            Mail::Refill(input) => {
                let (raft, cluster) = (self.consensus.raft_mut(), self.applier.machine().cluster());
                self.refill.on_input(input, raft, cluster, cx);
            }
            Mail::Journal(input) => self.journal.on_input(input, cx),
            Mail::Applier(input) => {
                self.applier.set_calls(self.frontend.calls());
                self.report_watches_to_applier();
                self.applier.on_input(input, cx);
                // A paused applier reports no load, because its batch is incomplete.
                if self.applier.is_paused() {
                    self.frontend.set_apply_gap(self.applier.apply_gap());
                }
            }
            Mail::Watches(input) => self.deliver_to_watches(input, cx),
            Mail::Leases(input) => self.leases.on_input(input, self.applier.machine_mut(), cx),
            Mail::Peers(mut input) => {
                if let PeersInput::Members { members, removed } = &mut input {
                    force_new_cluster::exclude_others(self.consensus.raft(), members, removed);
                    let conf = self.consensus.raft().conf_state();
                    self.peers.update_history(self.applier.machine(), conf, cx);
                }
                if let Some(peer) = self.peers.partial_sender(&input) {
                    self.consensus.raft_mut().report_partial_frame(peer);
                }
                self.peers.has_amnesia = self.consensus.raft().amnesia().is_some();
                self.peers.on_input(input, cx);
            }
            Mail::Snapshots(mut input) => {
                // The applier may have handled further inputs since it has sent this one.
                if let SnapshotsInput::Cut { meta, .. } = &mut input {
                    *meta = self.applier.queued_meta();
                }
                self.consensus.on_snapshots_input(&input);
                self.snapshots.on_input(input, cx);
            }
            Mail::Integrity(input) => self.deliver_to_integrity(input, cx),
            Mail::Maintenance(input) => {
                self.maintenance.is_serving = self.frontend.is_published();
                self.maintenance.on_input(input, &self.applier, cx);
            }
            Mail::Refusals(RefusalsInput::CaughtUp(outcome)) => {
                let machine = self.applier.machine();
                for event in self.refusals.on_caught_up(outcome, machine, cx) {
                    deliver_event(event, cx);
                }
            }
            Mail::Tokens(input) => {
                let auth = self.applier.machine().auth();
                let is_serving = self.frontend.is_published();
                self.tokens.on_input(input, auth, is_serving, cx);
            }
        }
    }

    fn deliver_to_integrity(&mut self, input: mail::IntegrityInput, cx: &mut Context<'_, Mail>) {
        let raft = self.consensus.raft();
        self.peers.ignores_leader = self.divergence.persists(raft);
        if self.peers.ignores_leader && matches!(input, mail::IntegrityInput::Report { .. }) {
            return;
        }
        if matches!(input, mail::IntegrityInput::Tick) {
            let (samples, voters) = (self.applier.store_samples(), self.integrity.voters());
            self.peers
                .compare_stores(samples, (voters, raft.leader()), cx);
        }
        self.integrity.on_input(input, cx);
    }

    /// Delivers the inputs of each call directly, which saves copies of its request and response.
    #[inline(always)]
    fn deliver_to_frontend(&mut self, input: FrontendInput, cx: &mut Context<'_, Mail>) {
        if let FrontendInput::Call {
            call,
            credentials,
            mut request,
            ..
        } = input
        {
            let cost = self.applier.admit_call(call, &mut request, cx.now);
            return self.frontend.on_call(call, &credentials, request, cost, cx);
        } else if let FrontendInput::Answer { call, result } = input {
            return self.frontend.on_answer(call, result, cx);
        } else if let FrontendInput::EarlyCall(read) = &input
            // The empty store at its arrival had no users, and admitted every caller.
            && let Err(error) =
                (self.applier.machine()).admits_on_arrival(&read.identity, &read.request)
        {
            return self.frontend.on_answer(read.call, Err(error), cx);
        } else if let FrontendInput::LinkChanged { peer } = input {
            self.snapshots.on_link_changed(peer, cx.now);
        }
        self.frontend.on_input(input, cx);
    }

    /// Returns true if Raft may receive a message of another member.
    fn admits_message(&mut self, message: &Message, cx: &mut Context<'_, Mail>) -> bool {
        // The checks for lost entries would take an invalid message as evidence.
        if !self.consensus.raft().is_well_formed(message) {
            return false;
        }
        // Admission does not limit writes through other members. Without its appends, the leader's
        // window fills.
        // An append that only carries the commit index passes, because no window counts it and
        // reads would wait for the next heartbeat.
        let must_wait = matches!(&message.body, Body::Append { prev, entries, .. }
            if !entries.is_empty() || prev.index > self.consensus.raft().last().index)
            && self.applier.is_backlogged();
        if must_wait {
            self.held_append = Some(message.clone());
            return false;
        }
        self.divergence.admits(message, self.consensus.raft(), cx)
    }

    /// Passes the held append to Raft once the backlog has ended. Raft accepts it, or rejects it if
    /// earlier ones were dropped. Either reply resumes replication before the next heartbeat.
    fn release_held_append(&mut self, cx: &mut Context<'_, Mail>) {
        if let Some(message) = self.held_append.take_if(|_| !self.applier.is_backlogged())
            // An append of a lost leader would cancel the failover.
            && self.consensus.raft().leader() == Some(message.from)
        {
            cx.send(Mail::Consensus(ConsensusInput::Step(message)));
        }
    }

    /// Halts a terminated member if that is due. The only voter commits its store first. Otherwise
    /// damage to the last write of its log would look like a crash, and remove acknowledged writes.
    fn halt_if_done(&mut self, cx: &mut Context<'_, Mail>) {
        if !self.frontend.is_terminating() {
            return;
        }
        let raft = self.consensus.raft();
        let is_only_voter = raft.conf_state().voters.len() == 1 && !raft.is_learner();
        let awaits_commit = is_only_voter && !self.applier.commit_before_stop(cx.now);
        let has_work = awaits_commit || self.leader_wait.calls() > 0;
        self.frontend.halt_if_done(has_work, cx);
    }

    /// Asserts every invariant of every actor. The simulator calls it after each step.
    pub fn check(&self) {
        self.frontend.check();
        self.consensus.check();
        self.journal.check();
        self.applier.check();
        self.watches.check();
        self.peers.check();
        self.snapshots.check();
        self.refusals.check();
        self.early_streams.check();
        self.integrity.check();
        self.refill.check(self.consensus.raft());
        self.tokens.check();
        let machine = self.applier.machine();
        self.leases.check(machine.lessor());
        self.maintenance.check(machine.store().revision());
        machine.auth().check();
        let raft = self.consensus.raft();
        let applied = machine.applied_index();
        assert!(
            applied <= raft.committed(),
            "applied index exceeds the commit index"
        );
        assert!(
            applied <= raft.durable().index,
            "applied index exceeds the durable index"
        );
    }

    /// Passes all further writes of the state machine to an observer, such as a backup.
    #[doc(hidden)]
    pub fn observe_writes(&mut self, observer: Box<dyn WriteObserver>) {
        self.applier.machine_mut().observe_writes(observer);
    }

    /// Lets the read workers serve pages while this member has at least `calls_min` calls. Useful
    /// only if the workers have a processor of their own. With zero, they also read the previous
    /// values of new events.
    #[doc(hidden)]
    pub fn read_pages_in_parallel(&mut self, calls_min: usize) {
        self.applier.read_pages_in_parallel(calls_min);
        if calls_min == 0 {
            self.watches.read_previous_in_parallel();
        }
    }

    /// Keeps up to `bytes` of entries for members that catch up by a snapshot, if that is more than
    /// the limit for the size of the store.
    #[doc(hidden)]
    pub fn keep_log_for_transfers(&mut self, bytes: u64) {
        self.consensus.keep_log_for_transfers(bytes);
    }

    /// Builds no responses that may be large before `until`, because the host has not passed on the
    /// earlier ones. Reads and watches that catch up wait meanwhile.
    #[doc(hidden)]
    pub fn delay_responses(&mut self, until: Instant) {
        self.applier.delay_responses(until);
        self.watches.delay_catch_up(until);
    }

    /// Returns the raft core, for observers.
    pub fn raft(&self) -> &crate::raft::Raft {
        self.consensus.raft()
    }

    /// Returns the state machine, for observers.
    pub fn machine(&self) -> &crate::apply::StateMachine<B> {
        self.applier.machine()
    }

    /// Returns the used bytes that the backend has last reported, for observers.
    #[doc(hidden)]
    pub fn backend_used_bytes(&self) -> u64 {
        self.applier.backend_used_bytes()
    }

    /// Returns the number of requests in flight, for observers.
    pub fn inflight_load(&self) -> InflightLoad {
        let mut crowd = self.frontend.inflight_load();
        let held = self.refusals.calls() + self.leader_wait.calls();
        crowd.calls += held;
        crowd.of_clients += held;
        crowd.refused = held;
        crowd
    }

    /// Returns the counters of the watch hub, for observers.
    pub fn watch_counters(&self) -> crate::watch::HubCounters {
        self.watches.counters()
    }

    /// Returns the number of read barriers restarted since boot, for observers.
    pub fn barriers_repeated(&self) -> u64 {
        self.frontend.barriers_repeated()
    }

    /// Returns the numbers of read barriers that have started and that have ended, for observers.
    pub fn barrier_progress(&self) -> (u64, u64) {
        self.frontend.barrier_progress()
    }

    /// Returns the values for [`Node::with_peer_progress`], for observers.
    pub fn peer_progress(&self) -> impl Iterator<Item = (MemberId, u64)> {
        self.peers.applied.iter().map(|(id, index)| (*id, *index))
    }

    /// Returns the number of proposals resent since boot, for observers.
    pub fn proposals_resent(&self) -> u64 {
        self.frontend.proposals_resent()
    }

    /// Returns the number of failovers that this member has started since boot because the process
    /// of its leader had ended, for observers.
    pub fn failovers(&self) -> u64 {
        self.consensus.failovers()
    }

    /// Returns true if the state of this member was found to differ from the cluster's.
    pub fn is_corrupt(&self) -> bool {
        self.integrity.is_corrupt()
    }

    /// Returns the id of this member.
    pub fn member(&self) -> MemberId {
        self.member
    }

    /// Returns a trace line that describes the event `what` and the state after it.
    pub fn trace(&self, now: Instant, what: String) -> TraceLine {
        let raft = self.consensus.raft();
        let role = match raft.role() {
            Role::Leader => "leader",
            Role::Candidate => "candidate",
            Role::PreCandidate => "pre-candidate",
            Role::Follower if raft.is_learner() => "learner",
            Role::Follower => "follower",
        };
        TraceLine {
            now,
            member: self.member,
            role,
            what,
            term: raft.term(),
            commit: raft.committed(),
            applied: self.applier.machine().applied_index(),
            durable: raft.durable().index,
            revision: self.applier.machine().store().revision(),
        }
    }
}

/// Converts an event into mail for the actor that handles it.
fn deliver_event(event: Event, cx: &mut Context<'_, Mail>) {
    let mail = match event {
        Event::Call {
            call,
            credentials,
            request,
        } => Mail::Frontend(FrontendInput::Call {
            call,
            credentials,
            request,
            copied_bytes: 0,
        }),
        Event::Cancel { call } => Mail::Frontend(FrontendInput::Cancel { call }),
        Event::StreamOpened {
            stream,
            credentials,
        } => Mail::Watches(WatchesInput::Opened {
            stream,
            credentials,
        }),
        Event::StreamItem { stream, item } => Mail::Watches(WatchesInput::Item { stream, item }),
        Event::StreamCredit { stream, bytes } => {
            Mail::Watches(WatchesInput::Credit { stream, bytes })
        }
        Event::StreamClosed { stream } => Mail::Watches(WatchesInput::Closed { stream }),
        Event::LeaderRequired { stream } => Mail::Watches(WatchesInput::LeaderRequired { stream }),
        Event::LinkUp {
            link,
            peer,
            outgoing,
        } => Mail::Peers(PeersInput::LinkUp {
            link,
            peer,
            outgoing,
        }),
        Event::Frame { link, bytes } => Mail::Peers(PeersInput::Frame { link, bytes }),
        Event::LinkDown { link, reason } => Mail::Peers(PeersInput::LinkDown { link, reason }),
        Event::DiskDone { ticket, outcome } => match owner_of(ticket) {
            Some(TicketOwner::Journal) => Mail::Journal(JournalInput::Done { ticket, outcome }),
            Some(TicketOwner::Applier) => Mail::Applier(ApplierInput::Done { ticket, outcome }),
            Some(TicketOwner::Snapshots) => {
                Mail::Snapshots(SnapshotsInput::Done { ticket, outcome })
            }
            None => panic!("the host returned an unknown ticket: {ticket}"),
        },
        Event::Signal(Signal::Terminate) => Mail::Frontend(FrontendInput::Terminate),
        Event::Signal(Signal::Damage) => {
            let error = DiskError::new(DiskErrorKind::Corrupt, "found by a scrub");
            return cx.emit(Effect::Halt(error.into()));
        }
    };
    cx.send(mail);
}

#[cfg(test)]
mod tests;
