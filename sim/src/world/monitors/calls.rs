//! Records the open calls of a member and the conditions under which it may reject one, and checks
//! when they end.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use fated_core::{
    apply::is_serializable,
    kernel::{
        ApiError, CallId, Credentials, Effect, Event, Instant, LogIndex, MemberId, Request,
        Response, Signal, SnapshotId, Term,
    },
    node::Node,
    requests,
};

use super::health::round_us;
use crate::{
    device::store::Store,
    observe::guarantees::{
        CALLS_END_IN_TIME, READS_ARE_LIMITED, READS_FOLLOW_COMMITS, STOPS_FINISH_CALLS,
    },
    world::{
        env::Environment,
        hosts::{Hosts, member::SimMember},
    },
};

/// Time without calls after which a terminated follower must have halted.
const IDLE_STOP_MAX: Duration = Duration::from_millis(25);
/// Time from a change of a link or of the leader until all that was lost is sent again. A leader
/// repeats a lost probe of a follower's log with its next heartbeat, which is 100 ms in a drill.
const RESEND_NANOS_MAX: u64 = 110_000_000;
/// Read budgets of a step: one each for reads behind held entries, deferred reads and new reads.
const READ_BUDGETS_MAX: usize = 3;

/// Call that a member has received.
pub(super) struct ReceivedCall {
    pub request: Request,
    pub credentials: Credentials,
    /// Time of its arrival, in virtual time and by the member's clock.
    pub arrived_at: u64,
    pub arrived_local: Instant,
    /// State of the member at its arrival.
    pub applied: LogIndex,
    pub revision: i64,
    /// Highest index that was committed at its arrival.
    pub committed: LogIndex,
}

impl fmt::Display for ReceivedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let request: String = format!("{:?}", self.request).chars().take(300).collect();
        write!(f, "{request}, which arrived at {}", self.arrived_at)
    }
}

/// State of a member that is the reason for some errors.
#[derive(Clone, Copy)]
pub(super) enum MemberCondition {
    Leaderless,
    NotLeader,
    Learner,
    Stopping,
    Starting,
    InstallsSnapshot,
}

/// Calls and conditions of one run of a member.
#[derive(Default)]
pub(super) struct CallMonitor {
    open: BTreeMap<CallId, ReceivedCall>,
    /// Calls that were rejected in this turn.
    rejected: Vec<(ReceivedCall, ApiError)>,
    /// Snapshots that clients have opened and not closed.
    pinned: BTreeSet<SnapshotId>,
    /// Whether each [`MemberCondition`] held after the previous turn.
    conditions: Option<[bool; 6]>,
    /// Time of the last turn during which each condition may have held.
    held_at: [Option<u64>; 6],
    leadership: (Term, Option<MemberId>),
    /// Time of the last turn during which the member may have had a leader.
    led_at: u64,
    /// Time of the signal to stop, and the last time at which a call was open, by its own clock.
    stop: Option<(Instant, Instant)>,
    /// Linearizable reads that were answered in this turn.
    reads: Vec<ReceivedCall>,
    /// Whether the backend had all removals of all compactions after the last turn.
    has_compacted: bool,
    /// Number of read budgets that this turn has used up, and the bytes taken from the next one.
    pub read_budgets: (usize, usize),
}

impl CallMonitor {
    pub fn on_event(&mut self, env: &Environment, hosts: &Hosts, at: usize, event: &Event) {
        let member = &hosts[at];
        let now = member.clock.now(env.now());
        if let Event::Signal(Signal::Terminate) = event {
            self.stop.get_or_insert((now, now));
        }
        if matches!(event, Event::Call { .. }) || !self.open.is_empty() {
            self.stop = self
                .stop
                .map(|(signal, busy_at)| (signal, busy_at.max(now)));
        }
        if let Event::Cancel { call } = event {
            self.open.remove(call);
        }
        let Event::Call {
            call,
            credentials,
            request,
        } = event
        else {
            return;
        };
        if let Request::SnapshotClose { id } = request {
            self.pinned.remove(id);
        }
        let received = ReceivedCall {
            request: request.clone(),
            credentials: credentials.clone(),
            arrived_at: env.now(),
            arrived_local: now,
            applied: member.view.applied,
            revision: member.view.revision,
            committed: hosts.observer().committed(),
        };
        self.open.insert(*call, received);
    }

    /// Checks that a read of one key returns a value only while a budget lasts. Other reads do not
    /// count, because workers complete lists at any time, and small responses are not deferred.
    pub fn check_budget(&mut self, env: &mut Environment, member: &SimMember, effect: &Effect) {
        if let Effect::Reply { call, result } = effect
            && let (Some(read), Ok(Response::Range(response))) = (self.open.get(call), result)
            && matches!(&read.request, Request::Range(range) if range.range_end.is_empty())
            && let Some(kv) = response.kvs.first().filter(|kv| !kv.value.is_empty())
        {
            let (used, bytes) = (self.read_budgets.0, self.read_budgets.1 + kv.value.len());
            let is_delayed = member.clock.now(env.now()) < member.calls.delayed_until;
            if is_delayed || used >= READ_BUDGETS_MAX {
                let message = format!("{used} used, delayed: {is_delayed}, but answered: {read}");
                env.fail_guarantee(READS_ARE_LIMITED, message);
            }
            let is_used_up = bytes >= fated_core::bound!("step read_bytes", usize::MAX);
            self.read_budgets = match is_used_up {
                true => (used + 1, 0),
                false => (used, bytes),
            };
        }
    }

    pub fn on_reply(&mut self, call: CallId, result: &Result<Response, ApiError>) {
        match (self.open.remove(&call), result) {
            (Some(received), Err(error)) => self.rejected.push((received, *error)),
            (_, Ok(Response::SnapshotOpened { id, .. })) => drop(self.pinned.insert(*id)),
            (call, _) => self
                .reads
                .extend(call.filter(|it| is_linearizable(&it.request))),
        }
    }

    /// Records the conditions before, during and after a turn.
    pub fn on_turn(&mut self, env: &Environment, member: &SimMember, node: &Node<Store>) {
        let (raft, machine) = (node.raft(), node.machine());
        self.has_compacted = !machine.store().compaction_running() && is_stored(node);
        let leadership = (raft.term(), raft.leader());
        let has_changed = std::mem::replace(&mut self.leadership, leadership) != leadership;
        if has_changed || raft.leader().is_some() {
            self.led_at = env.now();
        }
        let listed = machine.cluster().get(member.id);
        let conditions = [
            raft.leader().is_none(),
            !member.is_leader,
            // Raft adopts the roles of a snapshot before the store has installed it.
            listed.is_some_and(|listed| listed.learner) || raft.is_learner(),
            member.terminating || listed.is_none() || member.has_been_removed,
            !member.serving,
            raft.first().index > machine.applied_index(),
        ];
        let before = self.conditions.replace(conditions).unwrap_or([true; 6]);
        for (at, held_at) in self.held_at.iter_mut().enumerate() {
            let in_between = has_changed && at <= MemberCondition::NotLeader as usize;
            if conditions[at] || before[at] || in_between {
                *held_at = Some(env.now());
            }
        }
    }

    /// Checks after a turn that a terminated member has a reason to continue.
    pub fn check_stop(&mut self, env: &mut Environment, member: &SimMember, node: &Node<Store>) {
        let now = member.clock.now(env.now());
        let is_busy = node.inflight_load().calls > 0 || !self.open.is_empty() || member.is_leader;
        let Some((signal, busy_at)) = &mut self.stop else {
            return;
        };
        // A member that was the leader waits for its successor.
        if is_busy || member.leader.is_none() || node.raft().conf_state().voters.len() < 2 {
            *busy_at = signal.after(member.config.election);
        }
        if now.since(*signal) > member.config.election || now.since(*busy_at) > IDLE_STOP_MAX {
            let message = format!(
                "{:x?} runs at {now:?} after a signal at {signal:?}",
                member.id
            );
            env.fail_guarantee(STOPS_FINISH_CALLS, message);
        }
    }

    /// Checks that the only voter commits its store before it halts, unless that takes too long.
    pub fn check_last_commit(&self, env: &mut Environment, member: &SimMember, node: &Node<Store>) {
        let (now, voters) = (
            member.clock.now(env.now()),
            &node.raft().conf_state().voters,
        );
        let has_time = |(signal, _)| now.since(signal) < member.config.election;
        if self.stop.is_some_and(has_time) && voters.iter().eq([&member.id]) && !is_stored(node) {
            let message = format!("{:x?} halts with writes that only its log has", member.id);
            env.fail_guarantee(STOPS_FINISH_CALLS, message);
        }
    }

    /// Checks after a turn that no read was answered early, and that no call is overdue. In a
    /// drill, `connected_since` is the time from which nothing has kept calls from completing.
    pub fn check_times(
        &mut self,
        env: &mut Environment,
        member: &SimMember,
        connected_since: Option<u64>,
    ) {
        let (id, applied) = (member.id, member.view.applied);
        // The history shows an early read only if a client has seen one of the missing writes.
        if let Some(read) = self.reads.drain(..).find(|read| applied < read.committed) {
            let message = format!("{id:x?} at {applied} of {} answers {read}", read.committed);
            env.fail_guarantee(READS_FOLLOW_COMMITS, message);
        }
        // A call can wait for a leader and for its authorization before its own deadline begins.
        // A jump of the clock ends only one of these waits.
        let time_max = 3 * member.config.call_time_to_live();
        let since_jump = member.clock.now(env.now()).since(member.clock.jumped_to);
        let late_at = |since: u64| since + RESEND_NANOS_MAX + 6_000 * round_us(&env.plan);
        let waited = |call: &ReceivedCall| member.clock.now(env.now()).since(call.arrived_local);
        let is_overdue = |call: &&ReceivedCall| match &call.request {
            _ if call.credentials.require_leader && self.led_at < call.arrived_at => {
                waited(call) > member.config.election / 2
            }
            Request::Range(_)
            | Request::Put(_)
            | Request::LeaseTimeToLive(_)
            | Request::Alarm(_)
            | Request::MemberList(_) => {
                waited(call).min(since_jump) > time_max
                    || connected_since
                        .is_some_and(|it| env.now() > late_at(it.max(call.arrived_at)))
            }
            _ => false,
        };
        if let Some(call) = self
            .open
            .values()
            .find(is_overdue)
            .filter(|_| member.serving)
        {
            let message = format!("{id:x?} has not answered {call}");
            env.fail_guarantee(CALLS_END_IN_TIME, message);
        }
    }

    /// Returns true if the condition may have held at any time from `since` on.
    pub fn has_held(&self, condition: MemberCondition, since: u64) -> bool {
        self.held_at[condition as usize] >= Some(since)
    }

    pub fn is_pinned(&self, id: SnapshotId) -> bool {
        self.pinned.contains(&id)
    }

    pub fn take_rejected(&mut self) -> Vec<(ReceivedCall, ApiError)> {
        std::mem::take(&mut self.rejected)
    }

    /// Returns an open call that arrived after `since` and has no reason to wait for a timer.
    /// `dropped` is the index of the last entry that may replace a dropped membership change.
    pub fn prompt_call_since(&self, since: u64, dropped: LogIndex) -> Option<&ReceivedCall> {
        let mut calls = self.open.values();
        calls.find(|call| call.arrived_at > since && is_prompt(call, dropped, self.has_compacted))
    }
}

/// Returns true if the backend contains all that is applied.
pub(super) fn is_stored(node: &Node<Store>) -> bool {
    let view = node.machine().view();
    view.in_flight() == 0 && view.overlay_bytes() == 0
}

fn is_linearizable(request: &Request) -> bool {
    match request {
        Request::Range(range) => !range.serializable,
        Request::RangeChunk(chunk) => !chunk.request.serializable && chunk.after.is_none(),
        Request::Txn(txn) => !is_serializable(txn),
        Request::MemberList(list) => list.linearizable,
        Request::Alarm(_) | Request::Revision(_) => true,
        _ => matches!(request, Request::Auth(_) | Request::Health),
    }
}

fn is_prompt(call: &ReceivedCall, dropped: LogIndex, has_compacted: bool) -> bool {
    match &call.request {
        // A compaction pauses between its slices.
        Request::Compact(compact) => !compact.physical || has_compacted,
        requests!(Kv | Lease) => true,
        Request::Auth(_) | Request::Status(_) | Request::MemberList(_) | Request::Alarm(_) => true,
        Request::HashKv(_) | Request::Revision(_) | requests!(Snapshot) => true,
        Request::MemberAdd(_) | Request::MemberUpdate(_) => dropped <= call.applied,
        Request::Downgrade(_) => true,
        _ => false,
    }
}
