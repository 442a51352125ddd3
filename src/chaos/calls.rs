//! Faults of single calls: errors, lost requests and responses, resets, delays and pauses.
//!
//! Invariants: a call that is rejected never reaches the node. Only the leader ends a lease, after
//! its whole TTL without a renewal. The exception is the lease of a suspended client, for which
//! that time passes at once.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use fated_core::kernel::{
    ApiError, CallId, Effect, Event, Instant, LeaseId, Request, Response, error::Code,
};
use fated_proto::etcdserverpb::LeaseRevokeRequest;

use crate::{
    cluster::POLL_INTERVAL,
    layout::MEMBER_NAMES,
    leases::{self, LeasedKey},
    member::FaultContext,
    requests::{CallClass, CallContent, applied_revision, classify, key_text},
    run::FaultId,
    schedule::{FaultKind, Trigger},
    script::{Moment, TargetedFault},
};

/// Time after which a delayed renewal fails. Equals etcd's request timeout.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(7);
/// Longest TTL of a lease that is made to expire, in seconds: the default of etcd's sessions.
const EXPIRING_TTL_MAX: i64 = 60;
/// Longest time for which a delayed write waits for a write of the next holder of its lock.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(4);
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
    /// Delayed requests and responses. A request is delivered even if its client has canceled it.
    held: Vec<(CallDelay, HeldMessage)>,
}

enum HeldMessage {
    Request(Event),
    Response(CallId, Response),
}

/// Delay that begins when some keys have lost their leases.
#[derive(Clone)]
struct CallDelay {
    fault: FaultId,
    /// Id of the call in the history.
    operation: u64,
    keys: Vec<LeasedKey>,
    duration: Duration,
    /// End of the delay. While `keys` remain, the latest end.
    until: Instant,
    /// Key of a write under a lock, with the revision and the time at which the lock was lost.
    contested: Option<(Bytes, i64, Instant)>,
}

struct TrackedCall {
    /// Id in the history.
    operation: u64,
    content: CallContent,
    requires_leader: bool,
    /// Whether the node has applied the write.
    is_applied: bool,
    origin: Arc<str>,
    start: Instant,
    /// Faults that have certainly affected the call.
    faults: Vec<FaultId>,
    /// Outage at the start of the call.
    outage: Option<FaultId>,
    action: CallAction,
}

/// Treatment of one call.
#[derive(Clone)]
enum CallAction {
    Pass,
    Reject(ApiError),
    LoseRequest(Duration),
    LoseResponse(Duration),
    Reset(FaultId),
    Delay(CallDelay),
}

impl CallFaults {
    /// Counts a call, starts its faults, and passes it to the node unless they prevent that.
    pub fn on_call(&mut self, event: Event, cx: &mut FaultContext<'_>) {
        let Some((call, mut tracked)) = track(&event, cx) else {
            return cx.to_node.push(event);
        };
        if let CallClass::Renewal(lease) = tracked.content.class
            && let Some(fault) = blocking_fault(lease, cx)
        {
            if !tracked.content.key.is_empty() {
                tracked.content.text += &format!(" of {}", key_text(&tracked.content.key));
            }
            tracked.faults.push(fault);
            self.open.insert(call, tracked);
            self.timeouts.insert(call, cx.now.after(RENEWAL_TIMEOUT));
            self.renewals.insert(call, (lease, event));
            return;
        }
        let action = tracked.action.clone();
        if matches!(action, CallAction::Delay(_)) {
            tracked.action = CallAction::Pass;
        }
        self.open.insert(call, tracked);
        match action {
            CallAction::Reject(error) => self.reply(call, Err(error), cx),
            CallAction::LoseRequest(delay) => {
                self.timeouts.insert(call, cx.now.after(delay));
            }
            CallAction::Delay(delay) => self.held.push((delay, HeldMessage::Request(event))),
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
        if let (Some(open), Ok(response)) = (self.open.get_mut(&call), &result) {
            open.on_success(response, cx);
        }
        let open = self.open.get(&call);
        match (
            open.map(|open| (open.action.clone(), open.origin.clone())),
            result,
        ) {
            (Some((CallAction::Reset(fault), origin)), _) => {
                self.reset(call, cx);
                return Some((origin, fault));
            }
            (Some((CallAction::LoseResponse(delay), _)), _) => {
                self.timeouts.insert(call, cx.now.after(delay));
            }
            (Some((CallAction::Delay(delay), _)), Ok(response)) => {
                self.held
                    .push((delay, HeldMessage::Response(call, response)));
            }
            (_, result) => self.reply(call, result, cx),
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
            self.reset(call, cx);
        }
    }

    /// Ends a call of a connection that was reset. The API layer cancels it, except for a
    /// concurrent renewal, which holds its permit until the timeout.
    fn reset(&mut self, call: CallId, cx: &mut FaultContext<'_>) {
        cx.record(&Event::Cancel { call });
        self.abandon(call, "connection reset", cx);
        self.timeouts.insert(call, cx.now.after(RENEWAL_TIMEOUT));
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

    /// Passes on the renewals of expired leases, and the messages and timeouts that are due.
    pub fn release_due(&mut self, cx: &mut FaultContext<'_>) {
        for (mut delay, message) in std::mem::take(&mut self.held) {
            if !delay.keys.is_empty() && !delay.keys.iter().any(|key| key.exists(cx)) {
                cx.run.late_ops.insert(delay.operation);
                delay.keys.clear();
                delay.until = cx.now.after(delay.duration);
                if let Some((_, revision, time)) = &mut delay.contested {
                    (*revision, *time) = (cx.store.revision(), cx.now);
                }
            }
            // On a slow machine, the next holder needs more time than the fault provides.
            if let Some((key, revision, time)) = &delay.contested
                && (cx.now >= delay.until && cx.now < time.after(SUCCESSOR_TIMEOUT))
                && cx
                    .store
                    .meta(key)
                    .is_none_or(|meta| meta.modified <= *revision)
            {
                delay.until = cx.now.after(delay.duration / 4 + POLL_INTERVAL);
            }
            if cx.now < delay.until {
                self.held.push((delay, message));
                continue;
            }
            cx.run.faults[delay.fault.0].end = cx.now;
            match message {
                HeldMessage::Request(event) => cx.to_node.push(event),
                HeldMessage::Response(call, response) => self.reply(call, Ok(response), cx),
            }
        }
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
        let delays = self.held.iter().map(|(delay, _)| delay.until);
        self.timeouts.values().copied().chain(delays).min()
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
                Err(error) => {
                    let is_temporary =
                        error.code() == Code::Unavailable || *error == ApiError::TooManyRequests;
                    open.report(error.text(), is_temporary, cx);
                }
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
    /// Counts a moment of this call, and starts its faults.
    fn advance(&mut self, moment: Moment, triggers: &[Trigger], cx: &mut FaultContext<'_>) {
        let leased = self
            .content
            .leased
            .as_ref()
            .filter(|_| moment == Moment::LeasedPut);
        let key = leased.map_or(&self.content.key, |(key, _)| key);
        let faults = cx.run.source.lock().advance(moment, key, triggers);
        faults.iter().for_each(|fault| self.start_fault(fault, cx));
    }

    /// Counts the moments that only a response shows.
    fn on_success(&mut self, response: &Response, cx: &mut FaultContext<'_>) {
        if let Response::LeaseGrant(grant) = response {
            cx.run
                .connections
                .lock()
                .on_lease(&self.origin, LeaseId::new(grant.id));
        }
        let revision =
            applied_revision(response).filter(|_| self.content.class == CallClass::Write);
        self.is_applied = revision.is_some();
        let Some(revision) = revision else { return };
        if let Some(moment) = self.content.moment.on_success() {
            let is_drawn = matches!(
                self.action,
                CallAction::LoseResponse(_) | CallAction::Reset(_)
            );
            self.advance(moment, &[], cx);
            // Other runs have other conflicts, so only the calls with an effect are counted.
            for fault in self.faults.iter().filter(|_| is_drawn) {
                let target = cx.run.source.lock().target(moment, &self.content.key);
                cx.run.faults[fault.0].scheduled.target = target;
            }
        }
        if let Some((key, lease)) = self.content.leased.clone() {
            let leased = LeasedKey {
                key,
                lease,
                revision,
                origin: self.origin.clone(),
            };
            cx.run.leases.on_put(leased, self.content.moment);
            leases::publish(lease, cx);
            self.advance(Moment::LeasedPut, &[], cx);
        }
    }

    /// Starts a fault that the schedule has assigned to this call.
    fn start_fault(&mut self, scheduled: &TargetedFault, cx: &mut FaultContext<'_>) {
        let class = self.content.class;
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
            // A write has several ordinals, but only one result.
            _ if !matches!(self.action, CallAction::Pass) => {
                cx.run.skipped += 1;
                return;
            }
            FaultKind::ConnectionReset => CallAction::Reset(FaultId(cx.run.faults.len())),
            FaultKind::RequestDelay | FaultKind::ClientPause | FaultKind::ClientSuspend => {
                CallAction::Delay(self.begin_delay(scheduled, cx))
            }
            FaultKind::LostResponse => CallAction::LoseResponse(scheduled.duration),
            FaultKind::LostRequest => CallAction::LoseRequest(scheduled.duration),
            FaultKind::TooManyRequests => CallAction::Reject(ApiError::TooManyRequests),
            FaultKind::NoLeader => CallAction::Reject(class.leaderless_error(self.requires_leader)),
            FaultKind::Unavailable => CallAction::Reject(match class {
                CallClass::Read => ApiError::LeaderChanged,
                CallClass::Write | CallClass::Renewal(_) => ApiError::Stopped,
            }),
        };
        self.action = action;
        self.faults.push(cx.run.begin_fault(scheduled, cx.member));
    }

    /// Returns the delay of the fault that begins next, and lets the leases of a pause expire.
    fn begin_delay(&self, scheduled: &TargetedFault, cx: &mut FaultContext<'_>) -> CallDelay {
        let keys = match (scheduled.target.at, &self.content.leased) {
            (Moment::WriteUnderLock, _) => leases::held_locks(&self.origin, cx),
            (Moment::LeasedPut, Some((_, lease))) => Vec::from_iter(cx.run.leases.key_of(*lease)),
            _ => Vec::new(),
        };
        let (fault, mut limit) = (FaultId(cx.run.faults.len()), Duration::ZERO);
        for &LeasedKey { lease, .. } in &keys {
            let ttl = cx.lessor.granted_ttl(lease).unwrap_or(0);
            limit = limit.max(expiry_limit(ttl.min(EXPIRING_TTL_MAX)));
            cx.run
                .blocked_leases
                .insert(lease, (fault, cx.now.after(limit)));
            if scheduled.kind == FaultKind::ClientSuspend {
                cx.call(Request::LeaseRevoke(LeaseRevokeRequest { id: lease.get() }));
            }
        }
        let duration = scheduled.duration;
        let until = cx.now.after(limit + duration);
        let is_write = scheduled.target.at == Moment::WriteUnderLock;
        CallDelay {
            fault,
            contested: is_write.then(|| (self.content.key.clone(), 0, Instant::ZERO)),
            operation: self.operation,
            keys,
            duration,
            until,
        }
    }

    /// Adds the call to its faults, or to a concurrent outage if it was slow or has failed.
    fn report(mut self, outcome: &str, has_failed: bool, cx: &mut FaultContext<'_>) {
        let duration = cx.now.since(self.start);
        if self.faults.is_empty() && (has_failed || duration >= SLOW_CALL) {
            let current = cx.run.outage.map(|outage| outage.fault);
            self.faults.extend(self.outage.or(current));
        }
        if has_failed && !self.faults.is_empty() {
            cx.run.failed_ops.insert(self.operation, self.is_applied);
        }
        let (id, text, millis) = (self.operation, &self.content.text, duration.as_millis());
        for fault in self.faults {
            cx.run.add_affected(fault, || {
                format!("#{id} {text} after {millis} ms: {outcome}")
            });
        }
    }
}

/// Advances the schedule for a call of a client. Returns `None` if the call does not count.
fn track(event: &Event, cx: &mut FaultContext<'_>) -> Option<(CallId, TrackedCall)> {
    let Event::Call {
        call,
        credentials,
        request,
    } = event
    else {
        return None;
    };
    let mut tracked = TrackedCall {
        content: classify(request)?,
        operation: cx
            .run
            .recorder
            .operation_id(MEMBER_NAMES[cx.member], *call)?,
        requires_leader: credentials.require_leader,
        is_applied: false,
        origin: credentials.origin.clone()?,
        start: cx.now,
        faults: Vec::new(),
        outage: cx.run.outage.map(|outage| outage.fault),
        action: CallAction::Pass,
    };
    let triggers: &[Trigger] = match tracked.content.class {
        CallClass::Read => &[Trigger::Call],
        CallClass::Write => &[Trigger::Write, Trigger::Call],
        CallClass::Renewal(lease) => {
            tracked.content.key = cx.lessor.keys(lease).next().cloned().unwrap_or_default();
            cx.run.leases.on_renewal(lease);
            leases::publish(lease, cx);
            &[Trigger::Renewal]
        }
    };
    if let Some(lease) = leases::lease_of_call(&tracked.content, request, cx) {
        cx.run.connections.lock().on_lease(&tracked.origin, lease);
    }
    tracked.advance(tracked.content.moment, triggers, cx);
    if leases::is_write_under_lock(&tracked.content, &tracked.origin, cx) {
        tracked.advance(Moment::WriteUnderLock, &[], cx);
    }
    Some((*call, tracked))
}

/// Delays the renewals of a lease on all members, if it can expire within a test.
fn maybe_block_lease(scheduled: &TargetedFault, class: CallClass, cx: &mut FaultContext<'_>) {
    if let CallClass::Renewal(lease) = class
        && blocking_fault(lease, cx).is_none()
        && let Some(ttl @ ..=EXPIRING_TTL_MAX) = cx.lessor.granted_ttl(lease)
    {
        let fault = cx.run.begin_fault(scheduled, cx.member);
        let blocked = &mut cx.run.blocked_leases;
        blocked.insert(lease, (fault, cx.now.after(expiry_limit(ttl))));
    } else {
        cx.run.skipped += 1;
    }
}

/// Returns the longest time until a lease without renewals ends. A new leader restarts the TTL.
fn expiry_limit(ttl: i64) -> Duration {
    2 * Duration::from_secs(ttl.unsigned_abs()) + RENEWAL_TIMEOUT
}

fn blocking_fault(lease: LeaseId, cx: &FaultContext<'_>) -> Option<FaultId> {
    let (fault, until) = cx.run.blocked_leases.get(&lease)?;
    (cx.now < *until && cx.lessor.exists(lease)).then_some(*fault)
}
