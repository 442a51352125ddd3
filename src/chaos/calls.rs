//! Faults of single calls: errors, lost requests and responses, resets and delayed renewals.
//!
//! Invariants: a call that is rejected never reaches the node. Only the leader ends a lease, after
//! its whole TTL without a renewal.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fated_core::kernel::{
    ApiError, CallId, Effect, Event, Instant, LeaseId, Response, error::Code,
};

use crate::{
    layout::MEMBER_NAMES,
    member::FaultContext,
    requests::{CallClass, classify, key_text},
    run::FaultId,
    schedule::{FaultKind, ScheduledFault, Trigger},
};

/// Time after which a delayed renewal fails. Equals etcd's request timeout.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(7);
/// Longest TTL of a lease that is made to expire, in seconds: the default of etcd's sessions.
const EXPIRING_TTL_MAX: i64 = 60;
/// Duration from which a successful call counts as affected by an outage.
const SLOW_CALL: Duration = Duration::from_millis(100);

/// The open client calls of one member.
#[derive(Default)]
pub(crate) struct CallFaults {
    open: BTreeMap<CallId, TrackedCall>,
    /// Calls that fail with a timeout, and its time.
    timeouts: BTreeMap<CallId, Instant>,
    /// Renewals that have not reached the node.
    renewals: BTreeMap<CallId, (LeaseId, Event)>,
}

struct TrackedCall {
    text: String,
    origin: Arc<str>,
    start: Instant,
    /// Faults that have certainly affected the call.
    faults: Vec<FaultId>,
    /// Outage at the start of the call.
    outage: Option<FaultId>,
    action: CallAction,
}

/// Treatment of one call.
#[derive(Clone, Copy)]
enum CallAction {
    Pass,
    Reject(ApiError),
    LoseRequest(Duration),
    LoseResponse(Duration),
    Reset(FaultId),
}

impl CallFaults {
    /// Counts a call, starts its faults, and passes it to the node unless they prevent that.
    pub fn on_call(&mut self, event: Event, cx: &mut FaultContext<'_>) {
        let Some((call, class, mut tracked)) = track(&event, cx) else {
            return cx.to_node.push(event);
        };
        if let CallClass::Renewal(lease) = class
            && let Some(fault) = blocking_fault(lease, cx)
        {
            if let Some(key) = cx.lessor.keys(lease).next() {
                tracked.text += &format!(" of {}", key_text(key));
            }
            tracked.faults.push(fault);
            self.open.insert(call, tracked);
            self.timeouts.insert(call, cx.now.after(RENEWAL_TIMEOUT));
            self.renewals.insert(call, (lease, event));
            return;
        }
        let action = tracked.action;
        self.open.insert(call, tracked);
        match action {
            CallAction::Reject(error) => self.reply(call, Err(error), cx),
            CallAction::LoseRequest(delay) => {
                self.timeouts.insert(call, cx.now.after(delay));
            }
            CallAction::Pass | CallAction::LoseResponse(_) | CallAction::Reset(_) => {
                cx.to_node.push(event);
            }
        }
    }

    /// Handles a reply of the node. Returns the origin of a connection that is to be reset.
    pub fn on_reply(
        &mut self,
        call: CallId,
        result: Result<Response, ApiError>,
        cx: &mut FaultContext<'_>,
    ) -> Option<(Arc<str>, FaultId)> {
        match self.open.get(&call).map(|open| (open.action, &open.origin)) {
            Some((CallAction::Reset(fault), origin)) => {
                let origin = origin.clone();
                cx.record(&Event::Cancel { call });
                self.abandon(call, "connection reset", cx);
                return Some((origin, fault));
            }
            Some((CallAction::LoseResponse(delay), _)) if result.is_ok() => {
                self.timeouts.insert(call, cx.now.after(delay));
            }
            Some(_) | None => self.reply(call, result, cx),
        }
        None
    }

    /// Ends the other calls of a connection that was reset.
    pub fn on_reset(&mut self, origin: &str, fault: FaultId, cx: &mut FaultContext<'_>) {
        let mut lost = Vec::new();
        for (call, open) in &mut self.open {
            if *open.origin == *origin {
                open.faults.push(fault);
                lost.push(*call);
            }
        }
        for call in lost {
            cx.record(&Event::Cancel { call });
            self.abandon(call, "connection reset", cx);
        }
    }

    pub fn on_member_end(&mut self, cx: &mut FaultContext<'_>) {
        for open in std::mem::take(&mut self.open).into_values() {
            open.report("connection closed", true, cx);
        }
    }

    /// Ends a call that gets no response.
    pub fn abandon(&mut self, call: CallId, reason: &str, cx: &mut FaultContext<'_>) {
        if let Some(open) = self.remove(call) {
            open.report(reason, true, cx);
        }
    }

    /// Passes on the renewals of expired leases, and sends the timeouts that are due.
    pub fn release_due(&mut self, cx: &mut FaultContext<'_>) {
        for (call, (lease, event)) in std::mem::take(&mut self.renewals) {
            if blocking_fault(lease, cx).is_some() {
                self.renewals.insert(call, (lease, event));
            } else {
                self.timeouts.remove(&call);
                cx.to_node.push(event);
            }
        }
        while let Some((call, _)) = self.timeouts.iter().find(|(_, due)| **due <= cx.now) {
            self.reply(*call, Err(ApiError::Timeout), cx);
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.timeouts.values().min().copied()
    }

    fn reply(
        &mut self,
        call: CallId,
        result: Result<Response, ApiError>,
        cx: &mut FaultContext<'_>,
    ) {
        if let Some(open) = self.remove(call) {
            match &result {
                Ok(Response::LeaseKeepAlive(lease)) if lease.ttl <= 0 => {
                    open.report("lease expired", false, cx);
                }
                Ok(_) => open.report("succeeded", false, cx),
                Err(error) => open.report(error.text(), error.code() == Code::Unavailable, cx),
            }
        }
        cx.emit(Effect::Reply { call, result });
    }

    fn remove(&mut self, call: CallId) -> Option<TrackedCall> {
        self.timeouts.remove(&call);
        self.renewals.remove(&call);
        self.open.remove(&call)
    }
}

impl TrackedCall {
    /// Starts a fault that the schedule has assigned to this call.
    fn start_fault(
        &mut self,
        scheduled: ScheduledFault,
        class: CallClass,
        requires_leader: bool,
        cx: &mut FaultContext<'_>,
    ) {
        let action = match scheduled.kind {
            FaultKind::LeaderKill
            | FaultKind::LeaderPause
            | FaultKind::LeaderIsolate
            | FaultKind::DiskSlow
            | FaultKind::DiskStall
            | FaultKind::MemberReplace => {
                return self.faults.extend(cx.run.maybe_begin_outage(scheduled));
            }
            FaultKind::LeaseExpire => return maybe_block_lease(scheduled, class, cx),
            FaultKind::WatchCancel | FaultKind::WatchCompact => {
                unreachable!("only watch responses start faults of watches")
            }
            // A write has two ordinals, but only one result.
            _ if !matches!(self.action, CallAction::Pass) => {
                cx.run.skipped += 1;
                return;
            }
            FaultKind::ConnectionReset => {
                let fault = cx.run.begin_fault(scheduled, cx.member);
                self.action = CallAction::Reset(fault);
                return self.faults.push(fault);
            }
            FaultKind::LostResponse => CallAction::LoseResponse(scheduled.duration),
            FaultKind::LostRequest => CallAction::LoseRequest(scheduled.duration),
            FaultKind::TooManyRequests => CallAction::Reject(ApiError::TooManyRequests),
            FaultKind::NoLeader => CallAction::Reject(class.leaderless_error(requires_leader)),
            FaultKind::Unavailable => CallAction::Reject(match class {
                CallClass::Read => ApiError::LeaderChanged,
                CallClass::Write | CallClass::Renewal(_) => ApiError::Stopped,
            }),
        };
        self.action = action;
        self.faults.push(cx.run.begin_fault(scheduled, cx.member));
    }

    /// Adds the call to its faults, or to a concurrent outage if it was slow or has failed.
    fn report(mut self, outcome: &str, has_failed: bool, cx: &mut FaultContext<'_>) {
        let duration = cx.now.since(self.start);
        if self.faults.is_empty() && (has_failed || duration >= SLOW_CALL) {
            let current = cx.run.outage.map(|outage| outage.fault);
            self.faults.extend(self.outage.or(current));
        }
        for fault in self.faults {
            let describe = || format!("{} after {} ms: {outcome}", self.text, duration.as_millis());
            cx.run.add_affected(fault, describe);
        }
    }
}

/// Advances the schedule for a call of a client. Returns `None` if the call does not count.
fn track(event: &Event, cx: &mut FaultContext<'_>) -> Option<(CallId, CallClass, TrackedCall)> {
    let Event::Call {
        call,
        credentials,
        request,
    } = event
    else {
        return None;
    };
    let (class, text) = classify(request)?;
    let name = MEMBER_NAMES[cx.member];
    let operation = cx.run.recorder.operation_id(name, *call)?;
    let mut tracked = TrackedCall {
        text: format!("#{operation} {text}"),
        origin: credentials.origin.clone()?,
        start: cx.now,
        faults: Vec::new(),
        outage: cx.run.outage.map(|outage| outage.fault),
        action: CallAction::Pass,
    };
    let triggers: &[Trigger] = match class {
        CallClass::Read => &[Trigger::Call],
        CallClass::Write => &[Trigger::Write, Trigger::Call],
        CallClass::Renewal(_) => &[Trigger::Renewal],
    };
    for trigger in triggers {
        if let Some(scheduled) = cx.run.schedule.advance(*trigger) {
            tracked.start_fault(scheduled, class, credentials.require_leader, cx);
        }
    }
    Some((*call, class, tracked))
}

/// Delays the renewals of a lease on all members, if it can expire within a test.
fn maybe_block_lease(scheduled: ScheduledFault, class: CallClass, cx: &mut FaultContext<'_>) {
    if let CallClass::Renewal(lease) = class
        && blocking_fault(lease, cx).is_none()
        && let Some(ttl @ ..=EXPIRING_TTL_MAX) = cx.lessor.granted_ttl(lease)
    {
        // A new leader restarts the TTL.
        let limit = 2 * Duration::from_secs(ttl.unsigned_abs()) + RENEWAL_TIMEOUT;
        let fault = cx.run.begin_fault(scheduled, cx.member);
        let blocked = &mut cx.run.blocked_leases;
        blocked.insert(lease, (fault, cx.now.after(limit)));
    } else {
        cx.run.skipped += 1;
    }
}

fn blocking_fault(lease: LeaseId, cx: &FaultContext<'_>) -> Option<FaultId> {
    let (fault, until) = cx.run.blocked_leases.get(&lease)?;
    (cx.now < *until && cx.lessor.exists(lease)).then_some(*fault)
}
