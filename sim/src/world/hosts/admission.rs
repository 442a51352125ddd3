//! Checks admission control against an independent count of the calls in flight.
//!
//! Invariants:
//! - A call counts from its arrival at the member until it is answered or cancelled.
//! - No call stays in flight after its cancellation has arrived.
//! - A call is rejected only if the limit for its kind was reached at that moment.
//!   Raft's limit on uncommitted bytes is one of them.
//! - The number of calls in flight never exceeds the limits.
//!
//! A member admits the calls of a turn before it does anything else. Admission therefore depends on
//! the calls in flight after the previous turn, and on the earlier calls of the same turn. The
//! only voter can also hold a call for its authorization, and release it later in that turn.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::{
    apply::is_counted,
    kernel::{AuthRequest, CallId, Event, Identity, Instant, LogIndex, Request, Signal, Term},
    node::{Node, frontend::InflightLoad},
    raft::{Raft, Role},
    requests,
};
use fated_proto::etcdserverpb::alarm_request::AlarmAction;
use prost::Message as _;

use super::Hosts;
use crate::{
    device::store::Store, plan::circumstances::sizes::PACED_KEYS, world::env::Environment,
};

const LIMITS: &str = "a call is refused only where a limit is reached";
const VITAL_CALLS_HAVE_OWN_LIMIT: &str = "what keeps leases alive has a limit of its own";
const CALL_COUNT_IS_EXACT: &str = "a call counts until it ends and no longer";
const CANCELLED_CALLS_END: &str = "a cancelled call leaves nothing behind";
const CALLS_STAY_WITHIN_LIMITS: &str = "no more calls are in flight than the limits allow";

/// Maximum size of an encoded command without its request, in bytes.
const ENVELOPE_BYTES: usize = 128;
/// Maximum size of the parts of a command that its class omits: the identity of the caller, and
/// the request of a vital call or of a change of users.
const IDENTITY_BYTES: usize = 512;

/// Admission class of a call, as documented for operators.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CallClass {
    /// Keep-alives, and calls to inspect or repair a member.
    Vital,
    Read,
    /// Possible write, with its maximum size in bytes.
    Write(usize),
    /// Defragmentation and snapshots, whose concurrency has a separate limit.
    Snapshot,
}

/// Calls received in one run of a member.
#[derive(Default, Debug)]
pub struct CallTracker {
    /// Calls that were received and not answered.
    open: BTreeMap<CallId, CallClass>,
    /// Request sizes of the calls that were open at some time of the current turn.
    sizes: BTreeMap<CallId, usize>,
    /// Calls that arrived in the current turn, in order.
    arrived: Vec<(CallId, CallClass)>,
    /// Requests of `arrived`.
    requests: Vec<Request>,
    /// Those of `arrived` that authorization may hold.
    unprivileged: BTreeSet<CallId>,
    /// Calls that the member may reject because of their cost.
    costly: BTreeSet<CallId>,
    /// Time before which the member must defer reads, and rejects costly calls.
    pub delayed_until: Instant,
    /// Whether the member was the only voter after the previous turn, and whether it had users.
    is_only_voter: bool,
    has_users: bool,
    /// Calls whose cancellation arrived while they were not open.
    cancelled: BTreeSet<CallId>,
    /// Load after the previous turn. `None` during the first one.
    before: Option<InflightLoad>,
    /// Calls that were open at the termination signal.
    open_at_stop: Option<Vec<CallId>>,
    /// Rejections of the current turn that admission does not explain, each with its description.
    unexplained: Vec<(CallClass, String)>,
    /// Term and commit index after the previous turn, if the member was the leader.
    led: Option<(Term, LogIndex)>,
}

impl CallTracker {
    /// Records the events of a turn.
    pub(super) fn on_turn(&mut self, events: &[Event]) {
        self.sizes.retain(|call, _| self.open.contains_key(call));
        self.arrived.clear();
        self.requests.clear();
        self.unprivileged.clear();
        for event in events {
            match event {
                Event::Call {
                    call,
                    credentials,
                    request,
                } => {
                    let may_be_held = match credentials.identity {
                        Identity::Member => false,
                        Identity::Signed { .. } => true,
                        _ => self.has_users,
                    };
                    if self.is_only_voter && may_be_held {
                        self.unprivileged.insert(*call);
                    }
                    self.costly.extend(is_counted(request).then_some(*call));
                    let kind = kind(request);
                    self.open.insert(*call, kind);
                    self.sizes.insert(*call, request.payload_bytes());
                    self.arrived.push((*call, kind));
                    self.requests.push(request.clone());
                }
                Event::Cancel { call } => {
                    let was_open = self.open.remove(call).is_some();
                    self.cancelled.extend((!was_open).then_some(*call));
                }
                Event::Signal(Signal::Terminate) => {
                    self.open_at_stop = Some(self.open.keys().copied().collect());
                }
                _ => {}
            }
        }
    }

    /// Returns the open calls, except those that arrived after a termination signal.
    pub fn before_stop(&self) -> impl Iterator<Item = CallId> {
        let early = self.open_at_stop.as_ref();
        let open = self.open.keys().copied();
        open.filter(move |call| early.is_none_or(|early| early.contains(call)))
    }

    /// Returns true if a call waits for its response.
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Removes an answered call.
    pub fn on_reply(&mut self, call: CallId) {
        self.open.remove(&call);
    }

    /// Returns true if the request of a call is large, and the other large ones reach the limit.
    fn has_too_many_bytes(&self, env: &Environment, call: CallId) -> bool {
        let least = fated_core::bound!(limits::LARGE_REQUEST_BYTES);
        let total: usize = self.sizes.values().filter(|bytes| **bytes >= least).sum();
        let own = self.sizes.get(&call).filter(|bytes| **bytes >= least);
        own.is_some_and(|own| total - own >= env.plan.overload.proposal_bytes_max)
    }

    /// Reports the unexplained rejections of a turn, unless raft had too many uncommitted bytes.
    fn check_unexplained(&mut self, env: &mut Environment, raft: &Raft) {
        let leads = (raft.role() == Role::Leader).then(|| (raft.term(), raft.committed()));
        let led = std::mem::replace(&mut self.led, leads);
        for (kind, message) in self.unexplained.drain(..) {
            let limit = env.plan.overload.bounds.get("UNCOMMITTED_BYTES_MAX");
            // A follower limits the proposals that wait to be forwarded, which the log omits.
            let exceeds = |limit: &u64| {
                uncommitted_bytes(raft, led)
                    .is_none_or(|bytes| (bytes + kind.bytes() + IDENTITY_BYTES) as u64 > *limit)
            };
            if kind != CallClass::Read && limit.is_some_and(exceeds) {
                env.counters
                    .hit("sizes: call rejected with few uncommitted bytes allowed");
                continue;
            }
            let guarantee = match kind {
                CallClass::Vital => VITAL_CALLS_HAVE_OWN_LIMIT,
                CallClass::Read | CallClass::Snapshot | CallClass::Write(_) => LIMITS,
            };
            env.fail_guarantee(guarantee, message);
        }
    }
}

impl Hosts {
    /// Checks that a member that rejected a call as one too many had reached the limit.
    pub fn check_overload_rejection(&mut self, env: &mut Environment, at: usize, call: CallId) {
        let limits = env.plan.overload.admission();
        let calls = &self.members[at].calls;
        let has_bound = |name| env.plan.overload.bounds.contains_key(name);
        // A costly call is also rejected while another one has paused.
        let costly = calls.sizes.keys().filter(|it| calls.costly.contains(it));
        let is_paced = has_bound(PACED_KEYS)
            || (has_bound("txn step_visits") && costly.count() > 1)
            || self.members[at].clock.now(env.now()) < calls.delayed_until;
        if calls.costly.contains(&call) && is_paced {
            return env.counters.hit("overload: a costly request was paced");
        }
        if calls.open.get(&call) == Some(&CallClass::Snapshot) {
            return;
        } else if calls.has_too_many_bytes(env, call) {
            return env.counters.hit("overload: a large request was refused");
        }
        let position = calls.arrived.iter().position(|(one, _)| *one == call);
        let Some((position, before)) = position.zip(calls.before) else {
            // A call that waited for a leader is processed even if it was cancelled meanwhile.
            let Some(kind) = calls.open.get(&call).copied() else {
                return;
            };
            // The call was admitted in an earlier turn, unless it was waiting for authorization to
            // reject it. In that case admission checks the limits only now, for at most as many
            // calls as were waiting.
            match &mut self.members[at].calls.before {
                Some(before) if before.refused > 0 => before.refused -= 1,
                Some(_) => {
                    let message = format!("m{at} rejected call {} after admitting it", call.get());
                    self.members[at].calls.unexplained.push((kind, message));
                }
                None => {}
            }
            return;
        };
        let kind = calls.arrived[position].1;
        let last = match calls.unprivileged.contains(&call) {
            true => calls.arrived.len() - 1,
            false => position,
        };
        let in_flight = before.calls + last;
        let earlier = calls.arrived[..=last].iter();
        let bytes = earlier.map(|(_, kind)| kind.bytes()).sum::<usize>() - kind.bytes();
        let (full, counter) = match kind {
            CallClass::Vital => (
                in_flight >= limits.calls_max + limits.vital_max,
                "overload: a vital call was refused",
            ),
            CallClass::Read | CallClass::Snapshot => (
                in_flight >= limits.calls_max,
                "overload: a read was refused",
            ),
            CallClass::Write(_) => (
                in_flight >= limits.calls_max
                    || before.proposal_bytes + bytes >= limits.proposal_bytes_max
                    || before.apply_gap > limits.apply_gap_max
                    || before.overlay_bytes > limits.overlay_bytes_max,
                "overload: a write was refused",
            ),
        };
        env.counters.hit(counter);
        if !full {
            let message = format!(
                "m{at} refused call {} ({kind:?}) behind {position} others with {before:?} in \
                 flight and {limits:?}",
                call.get()
            );
            self.members[at].calls.unexplained.push((kind, message));
        }
    }

    /// Returns true if the limit for reads was reached when a call of the current turn arrived.
    pub fn arrived_at_read_limit(&self, env: &Environment, at: usize, call: CallId) -> bool {
        let limits = env.plan.overload.admission();
        let calls = &self.members[at].calls;
        let position = calls.arrived.iter().position(|(one, _)| *one == call);
        let found = position.zip(calls.before);
        found.is_some_and(|(position, before)| before.calls + position >= limits.calls_max)
            || calls.has_too_many_bytes(env, call)
    }

    /// Compares the member's own count of calls with the actual one after a turn.
    pub fn check_call_counts(&mut self, env: &mut Environment, at: usize, node: &Node<Store>) {
        let limits = env.plan.overload.admission();
        let crowd = node.inflight_load();
        let calls = &mut self.members[at].calls;
        let open = calls.open.len();
        let is_limited = |kind: &&CallClass| matches!(kind, CallClass::Read | CallClass::Write(_));
        let others = calls.open.values().filter(is_limited).count();
        calls.before = Some(crowd);
        calls.is_only_voter = node.raft().conf_state().voters.len() == 1;
        calls.has_users = node.machine().auth().is_used();
        // A put with `ignore_value` also counts with the stored value, which its class omits.
        let copies = |request| node.machine().copied_bytes(request) > 0;
        if crowd.proposal_bytes >= limits.proposal_bytes_max && calls.requests.iter().any(copies) {
            (calls.unexplained).retain(|(kind, _)| !matches!(kind, CallClass::Write(_)));
        }
        calls.check_unexplained(env, node.raft());
        if crowd.of_clients != open {
            let message = format!("m{at} counts {crowd:?}, and {open} calls wait for it");
            env.fail_guarantee(CALL_COUNT_IS_EXACT, message);
        }
        // In other plans, the events of the proxy arrive in any order.
        let mut arrived = calls.arrived.iter().map(|(call, _)| call);
        let is_left =
            |call: &&CallId| calls.cancelled.contains(call) && calls.open.contains_key(call);
        if env.plan.connections.is_some()
            && let Some(call) = arrived.find(is_left)
        {
            let message = format!("m{at} still holds the cancelled call {call}: {crowd:?}");
            env.fail_guarantee(CANCELLED_CALLS_END, message);
        }
        if others > limits.calls_max + crowd.refused {
            let message = format!("m{at} has taken {others} calls with {limits:?}");
            env.fail_guarantee(CALLS_STAY_WITHIN_LIMITS, message);
        }
    }

    /// Returns true if no call, proposal or unapplied entry is pending, as must be the case without
    /// clients.
    pub fn is_idle(&self) -> bool {
        let members = self.members.iter().enumerate();
        let mut members = members.filter(|(at, member)| member.up && self.is_active(*at));
        members.all(|(_, member)| {
            let crowd = member.calls.before.unwrap_or_default();
            crowd.calls == 0 && crowd.proposal_bytes == 0 && crowd.apply_gap == 0
        })
    }

    /// Returns the load that each member reported after its last turn.
    pub fn loads(&self) -> impl Iterator<Item = (usize, InflightLoad)> {
        let members = self.members.iter().enumerate();
        members.filter_map(|(at, member)| Some((at, member.calls.before?)))
    }

    /// Counts the calls that arrive at an overloaded member.
    pub(super) fn count_overload(&self, env: &mut Environment, at: usize) {
        let limits = env.plan.overload.admission();
        let calls = &self.members[at].calls;
        let Some(before) = calls.before else { return };
        let crowded = before.calls >= limits.calls_max;
        let arrived = calls.arrived.iter().enumerate();
        let vital = arrived.filter(|(position, (_, kind))| {
            *kind == CallClass::Vital && before.calls + position >= limits.calls_max
        });
        let vital = vital.count() as u64;
        env.counters
            .add("overload: a vital call found a full member", vital);
        env.counters
            .add("overload: a turn of a full member", u64::from(crowded));
    }
}

/// Returns the size of all entries that were uncommitted during a turn, if the member led in one
/// term throughout and still has them.
fn uncommitted_bytes(raft: &Raft, led: Option<(Term, LogIndex)>) -> Option<usize> {
    let (term, committed) = led?;
    if raft.role() != Role::Leader || raft.term() != term || raft.first().index > committed {
        return None;
    }
    let last = raft.last().index;
    let entries = (committed < last).then(|| raft.entries(committed.next(), last, usize::MAX));
    Some(entries.iter().flatten().map(|entry| entry.data.len()).sum())
}

impl CallClass {
    fn bytes(self) -> usize {
        match self {
            Self::Vital | Self::Read | Self::Snapshot => 0,
            Self::Write(bytes) => bytes,
        }
    }
}

fn kind(request: &Request) -> CallClass {
    let write = |bytes: usize| CallClass::Write(bytes + ENVELOPE_BYTES);
    match request {
        Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::Status(_)
        | Request::Auth(AuthRequest::Status(_))
        | Request::Health
        | Request::Metrics
        | Request::MoveLeader(_)
        | Request::Downgrade(_)
        | Request::SnapshotClose { .. }
        | Request::Invalid(..)
        | requests!(Cluster) => CallClass::Vital,
        Request::Alarm(alarm) if alarm.action() == AlarmAction::Get => CallClass::Vital,
        Request::Alarm(alarm) => write(alarm.encoded_len()),
        Request::Range(_)
        | Request::RangeChunk(_)
        | Request::LeaseLeases(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::Revision(_)
        | Request::Prefixes(_)
        | Request::SnapshotRead { .. } => CallClass::Read,
        Request::Defragment(_) | Request::SnapshotOpen => CallClass::Snapshot,
        // A read-only transaction is rejected for the same reasons as a read, which are a subset of
        // those for a write.
        Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => {
            write(request.payload_bytes())
        }
        Request::Compact(compact) => write(compact.encoded_len()),
        Request::LeaseGrant(grant) => write(grant.encoded_len()),
        Request::LeaseRevoke(revoke) => write(revoke.encoded_len()),
        Request::Auth(auth) if auth.changes() => write(0),
        Request::Auth(_) => CallClass::Read,
    }
}
