//! Checks NOSPACE errors against the information that the member had, and checks that requests
//! beyond the quota are rejected.
//!
//! A member may reject a request that needs space while the NOSPACE alarm is set in its state, or
//! if its live data leave too little space for the request. A request that needs no space is never
//! rejected, and one that does not fit always is.

use std::collections::BTreeMap;

use fated_core::{
    backend::ReadSnapshot,
    kernel::{CallId, Event, LogIndex, Request},
    node::Node,
};
use fated_proto::etcdserverpb::AlarmType;

use super::Clients;
use crate::{
    device::store::Store,
    world::{
        env::Environment,
        hosts::{Hosts, member::SimMember},
        quota::cost,
    },
};

/// Margin for changes that no entry causes and admission does not account for yet.
const UNREPORTED_BYTES_MAX: u64 = 2048;

/// NOSPACE error returned in the current turn: the member, the cost and the operation.
#[derive(Clone, Copy, Debug)]
pub struct NoSpaceError(usize, u64, usize);

/// Live data of the members after their last turns, and the requests received since.
#[derive(Default, Debug)]
pub(super) struct QuotaTracker {
    /// Run of a member and its live bytes after its last two turns. `None` if unreported operations
    /// were pending.
    known: BTreeMap<usize, (u64, [Option<u64>; 2])>,
    pending: Vec<(usize, CallId, u64)>,
    removals: BTreeMap<usize, Removals>,
}

/// Progress of the compactions of a member after its last turn.
#[derive(Default, Debug)]
struct Removals {
    records: u64,
    applied: LogIndex,
    /// Upper bound on the bytes that removals have added to the batch since the last applied entry.
    bytes: u64,
}

impl QuotaTracker {
    /// Records a request that may need space.
    pub fn record_space_request(&mut self, at: usize, call: CallId, request: &Request) {
        if let Some(cost) = cost(request).filter(|cost| *cost > 0) {
            self.pending.push((at, call, cost));
        }
    }

    /// Removes an answered call.
    pub fn on_answered(&mut self, call: CallId) {
        self.pending.retain(|(_, pending, _)| *pending != call);
    }

    /// Returns the bytes of pending removals that admission may omit. They free space once they are
    /// committed, and the member counts them only when it applies the next entry.
    fn unreported_removals(&mut self, at: usize, node: &Node<Store>) -> u64 {
        let machine = node.machine();
        let (records, applied) = (machine.store().records_removed(), machine.applied_index());
        let removals = self.removals.entry(at).or_default();
        if records != removals.records {
            removals.bytes = machine.view().overlay_bytes() as u64;
        } else if applied != removals.applied {
            removals.bytes = 0;
        }
        (removals.records, removals.applied) = (records, applied);
        removals.bytes
    }

    /// Returns a request that was accepted in this turn although it does not fit: the lowest live
    /// size of the member and the cost of the request.
    fn admitted_over_quota(
        &mut self,
        at: usize,
        member: &SimMember,
        live: Option<u64>,
        quota: u64,
    ) -> Option<(u64, u64)> {
        let boot = member.boot;
        let is_queued = |id: CallId| {
            let mut events = member.queued_events();
            events.any(|event| matches!(event, Event::Call { call, .. } if *call == id))
        };
        let (incarnation, known) = self.known.entry(at).or_insert((boot, [None; 2]));
        if *incarnation != boot {
            (*incarnation, *known) = (boot, [None; 2]);
        }
        let minimum = [known[0], known[1], live];
        *known = [known[1], live];
        let is_due = |(member, call, _): &mut (_, _, _)| *member == at && !is_queued(*call);
        let pending: Vec<_> = self.pending.extract_if(.., is_due).collect();
        let [Some(one), Some(two), Some(three)] = minimum else {
            return None;
        };
        let minimum = one.min(two).min(three);
        let mut costs = pending.into_iter().map(|(_, _, cost)| cost);
        let excess = costs.find(|cost| minimum + cost >= quota + UNREPORTED_BYTES_MAX)?;
        Some((minimum, excess))
    }
}

impl Clients {
    /// Records a NOSPACE error of a member.
    pub(super) fn on_no_space(&mut self, env: &mut Environment, at: usize, call: CallId) {
        let Some(&operation) = self.open.get(&call) else {
            return;
        };
        let request = &self.history[operation].request;
        // The disk has no space for the copy that defragmentation makes.
        if matches!(request, Request::Defragment(_)) {
            return;
        }
        let Some(cost) = cost(request).filter(|cost| *cost > 0) else {
            let message = format!("m{at} has no space for {request:?}");
            return env.fail_guarantee(ONLY_GROWTH_IS_REJECTED, message);
        };
        env.counters.hit("space: a write was refused");
        self.was_full = true;
        self.refused.push(NoSpaceError(at, cost, operation));
    }

    /// Runs the client checks after a turn. A NOSPACE error requires an alarm before or after the
    /// turn, or a request that did not fit. Accepted requests must fit.
    pub fn check_turn(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        at: usize,
        node: &Node<Store>,
    ) {
        self.check_reported_status(env, hosts, at, node);
        self.check_state(env, hosts, at, node);
        self.background.check_progress(env, hosts, at, node);

        let alarmed = node.machine().alarms().any(AlarmType::Nospace);
        let live = live_bytes(node);
        let in_flight = node.machine().view().in_flight();
        let member = &mut hosts[at];
        let before = member.space;
        // The member uses the size after the last reported commit. While a later commit is in
        // flight, the snapshot may already contain it, so that size cannot be derived here.
        let known = match in_flight {
            0 => live,
            _ => node.backend_used_bytes() + node.machine().view().overlay_bytes() as u64,
        };
        member.space = (alarmed, known);
        let quota = env.plan.cluster.maintenance.quota_bytes.cast_unsigned();
        for NoSpaceError(by, cost, operation) in std::mem::take(&mut self.refused) {
            // A put with `ignore_value` writes the stored value again.
            let request = &self.history[operation].request;
            let cost = cost + node.machine().copied_bytes(request) as u64;
            let fits = known.max(before.1) + cost < quota;
            if by == at && !alarmed && !before.0 && (fits || quota == 0) {
                let message =
                    format!("m{at} with {live} live bytes of {quota} refused {cost} more");
                env.fail_guarantee("a write is refused only where space is short", message);
            }
        }
        if quota == 0 {
            return;
        }
        let unreported = self.quota_tracker.unreported_removals(at, node);
        let exact = (in_flight == 0).then_some(live.saturating_sub(unreported));
        if let Some((live, cost)) = self
            .quota_tracker
            .admitted_over_quota(at, member, exact, quota)
        {
            let message = format!("m{at} with {live} live bytes of {quota} took {cost} more");
            env.fail_guarantee(QUOTA_IS_ENFORCED, message);
        }
    }
}

const ONLY_GROWTH_IS_REJECTED: &str = "only what grows is refused for want of space";
const QUOTA_IS_ENFORCED: &str = "what does not fit is refused";

/// Overhead of a record in the memory backend, in bytes.
const RECORD_BYTES: u64 = 16;

/// Returns the live bytes of a member, computed independently of its own accounting: committed data
/// and pending writes.
fn live_bytes(node: &Node<Store>) -> u64 {
    let view = node.machine().view();
    let stored = view.base().extent().unwrap_or_default();
    stored.bytes + stored.records * RECORD_BYTES + view.overlay_bytes() as u64
}
