//! Calls that this member forwards to the leader.
//!
//! A timeout does not show whether a request is lost or queued on a slow link. Copies of thousands
//! of queued renewals would lengthen that queue and cause further timeouts. A timeout therefore
//! resends only the newest calls, and those that the reply to a later call has overtaken.
//!
//! Invariant: a call keeps its number while the leader stays the same. Any reply to it is therefore
//! valid, and the leader recognizes a repeated request.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::RETRY_INTERVAL;
use crate::{
    kernel::{CallId, Context, Identity, Instant, MemberId},
    node::{
        mail::{Mail, PeerRequest, PeersInput},
        pending::PendingCalls,
    },
};

/// Number of the newest calls that are resent after each timeout. Their replies reveal the loss of
/// earlier calls. These resends take about 3 kB/s.
const PROBE_CALLS_MAX: usize = 16;

/// A call that was sent to a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct ForwardedCall {
    pub call: CallId,
    pub request: PeerRequest,
    /// The leader that received the request.
    pub to: MemberId,
    /// Number of the first call that was sent after this one, or after its last timed resend.
    pub successor: u64,
}

/// Calls that only the leader can serve.
#[derive(Debug)]
pub(super) struct Forwarder {
    /// Calls that wait for a leader.
    leaderless: Vec<(CallId, PeerRequest)>,
    /// Calls by the number that this member gave them. Numbers are not reused by later runs.
    calls: BTreeMap<u64, ForwardedCall>,
    next_id: u64,
    /// Highest number of a call that has received its reply.
    highest_answered: u64,
    /// Time after which an unanswered request may be sent again.
    timeout: Duration,
    /// Retry times and call numbers, in order because all intervals are equal. May contain calls
    /// that are already complete.
    retries: VecDeque<(Instant, u64)>,
}

impl Forwarder {
    pub fn new(first_id: u64, election: Duration) -> Self {
        Self {
            leaderless: Vec::new(),
            calls: BTreeMap::new(),
            next_id: first_id,
            highest_answered: 0,
            timeout: timeout(election),
            retries: VecDeque::new(),
        }
    }

    /// Sends a call to a leader under a new number.
    pub fn send(
        &mut self,
        (call, caller): (CallId, Identity),
        request: PeerRequest,
        to: MemberId,
        cx: &mut Context<'_, Mail>,
    ) {
        let id = self.next_id;
        self.next_id += 1;
        let forwarded = ForwardedCall {
            call,
            request,
            to,
            successor: self.next_id,
        };
        self.calls.insert(id, forwarded);
        self.schedule_retry(id, cx.now);
        cx.send(Mail::Peers(PeersInput::Call {
            to,
            id,
            caller,
            request: without_keys(request),
        }));
    }

    /// Holds a call until there is a leader.
    pub fn wait_for_leader(&mut self, call: CallId, request: PeerRequest) {
        self.leaderless.push((call, request));
    }

    pub fn leaderless_len(&self) -> usize {
        self.leaderless.len()
    }

    /// Drops the calls that have ended while they waited for a leader.
    pub fn drop_ended(&mut self, pending: &PendingCalls) {
        self.leaderless.retain(|(call, _)| pending.contains(*call));
    }

    pub fn take_leaderless(&mut self) -> Vec<(CallId, PeerRequest)> {
        std::mem::take(&mut self.leaderless)
    }

    /// Schedules the next retry of a call.
    pub fn schedule_retry(&mut self, id: u64, now: Instant) {
        self.retries.push_back((now.after(self.timeout), id));
    }

    /// Removes and returns the call that a reply belongs to.
    pub fn on_reply(&mut self, id: u64) -> Option<ForwardedCall> {
        let forwarded = self.remove(id)?;
        self.highest_answered = self.highest_answered.max(id);
        Some(forwarded)
    }

    /// Returns true if an overdue call may be resent, and records the resend.
    pub fn admit_resend(&mut self, id: u64) -> bool {
        let is_probe = self
            .calls
            .range(id..)
            .nth(crate::bound!("forward probe_calls", PROBE_CALLS_MAX))
            .is_none();
        let forwarded = self.calls.get_mut(&id).expect("an overdue call is open");
        let is_admitted = is_probe || forwarded.successor <= self.highest_answered;
        if is_admitted {
            forwarded.successor = self.next_id;
        }
        is_admitted
    }

    pub fn remove(&mut self, id: u64) -> Option<ForwardedCall> {
        let forwarded = self.calls.remove(&id);
        while let Some((_, first)) = self.retries.front()
            && !self.calls.contains_key(first)
        {
            self.retries.pop_front();
        }
        forwarded
    }

    /// Returns all calls without a reply.
    pub fn all(&self) -> Vec<(u64, ForwardedCall)> {
        let calls = self.calls.iter();
        calls.map(|(id, forwarded)| (*id, *forwarded)).collect()
    }

    /// Removes and returns the calls whose retry is due.
    pub fn take_overdue(&mut self, now: Instant) -> Vec<(u64, ForwardedCall)> {
        let mut overdue = Vec::new();
        while let Some((_, id)) = self.retries.pop_front_if(|(at, _)| *at <= now) {
            if let Some(forwarded) = self.calls.get(&id) {
                overdue.push((id, *forwarded));
            }
        }
        overdue
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.retries.front().map(|(at, _)| *at)
    }
}

/// Returns the form in which a request is sent to the leader. This member lists the keys of a lease
/// itself, because a few replies with keys can fill the leader's queue for the link.
pub(super) fn without_keys(mut request: PeerRequest) -> PeerRequest {
    if let PeerRequest::TimeToLive(lease) = &mut request {
        lease.keys = false;
    }
    request
}

/// Returns true if a request is idempotent. A second promotion would fail because of the first one.
pub(super) fn is_idempotent(request: &PeerRequest) -> bool {
    match request {
        PeerRequest::KeepAlive(_) | PeerRequest::TimeToLive(_) => true,
        PeerRequest::Promote(_) => false,
    }
}

/// Returns the time after which a forwarded call is retried. A healthy leader replies sooner, and a
/// short lease could expire during a longer wait.
fn timeout(election: Duration) -> Duration {
    (election / 5).min(RETRY_INTERVAL)
}
