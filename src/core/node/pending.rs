//! Calls that wait for their response. Each call ends exactly once: by a response, a cancellation
//! or its deadline.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::{
    id_map::IdMap,
    mail::{LocalRead, PeerRequest},
};
use crate::{
    bound,
    kernel::{CallId, Identity, Instant, LeaseId, MemberId, Request, RequestId},
};

/// Bit that marks calls created by this node, to separate their ids from those of the host.
const INTERNAL_CALL_BIT: u64 = 1 << 63;

/// Number of ended calls that a queue may hold, in addition to one for each waiting call.
pub(super) const ENDED_CALLS_SPARE: usize = 16;

/// Returns the number of further ended calls that a request of this size counts as. It is 0 unless
/// the request is large.
pub(super) fn size_weight(bytes: usize) -> usize {
    bytes / bound!(limits::LARGE_REQUEST_BYTES)
}

/// Event that a call waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallWait {
    /// A proposal of this member to be applied.
    Write(RequestId),
    /// The read barrier, the applier, or a peer.
    Other,
}

/// Recipient of the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResponseRecipient {
    /// A client of this member's API layer.
    Client,
    /// A member that forwarded its client's call, and its number for that call.
    Peer(MemberId, u64),
    /// This member, which requests its own promotion.
    Promotion,
    /// This member's `Refusals`, which hold requests until their rejection is confirmed.
    Refusals,
}

/// A lease grant whose id this member chose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AutoIdGrant {
    /// Requested TTL in seconds.
    pub ttl: i64,
    /// Number of chosen ids that were already in use.
    pub collisions: u32,
}

/// State of a waiting call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingCall {
    /// Size of its proposal in bytes.
    pub bytes: usize,
    /// Size of its request in bytes, if that is a large read.
    pub read_bytes: usize,
    /// Event that the call waits for.
    pub kind: CallWait,
    /// Recipient of the response.
    pub recipient: ResponseRecipient,
    /// Number of leader changes this member had seen when the call arrived.
    pub leader_changes: u64,
    /// Revision of a requested physical compaction.
    pub physical: Option<i64>,
    /// The same revision, once the compaction is applied and only its deletions are pending.
    pub compaction: Option<i64>,
    /// Details of the grant, if this member chooses the lease id.
    pub auto_id: Option<AutoIdGrant>,
    /// Metric label and arrival time, if the duration of the call is counted.
    pub timing: Option<(&'static str, Instant)>,
    /// Request that only a leader can serve. It is sent to the next leader if this one cannot
    /// reply.
    pub leader_request: Option<PeerRequest>,
    /// Remaining TTL in seconds that the leader has returned, while this member lists the keys of
    /// the lease.
    pub leader_ttl: Option<i64>,
}

impl PendingCall {
    /// Creates the state of a call without a proposal.
    pub fn new(recipient: ResponseRecipient, leader_changes: u64) -> Self {
        Self {
            bytes: 0,
            read_bytes: 0,
            kind: CallWait::Other,
            recipient,
            leader_changes,
            physical: None,
            compaction: None,
            auto_id: None,
            timing: None,
            leader_request: None,
            leader_ttl: None,
        }
    }
}

/// Table of waiting calls.
#[derive(Debug)]
pub struct PendingCalls {
    calls: IdMap<CallId, PendingCall>,
    requests: IdMap<RequestId, CallId>,
    /// Calls forwarded by other members, with the numbers given there.
    peer_calls: BTreeSet<(MemberId, u64)>,
    /// Deadlines in order, because all calls have the same timeout.
    deadlines: VecDeque<(Instant, CallId)>,
    call_timeout: Duration,
    internal_calls: u64,
    /// Total size of all proposals in bytes.
    bytes: usize,
    /// Total size of the large requests of reads in bytes.
    read_bytes: usize,
    /// Sum of the `size_weight` of the reads that have ended since `forget_ended`.
    ended_weight: usize,
    /// Identities of the callers that are authenticated.
    identities: IdMap<CallId, Identity>,
}

impl PendingCalls {
    /// Creates an empty table. `call_timeout` is the timeout of its calls.
    pub fn new(call_timeout: Duration) -> Self {
        Self {
            calls: IdMap::default(),
            requests: IdMap::default(),
            peer_calls: BTreeSet::new(),
            deadlines: VecDeque::new(),
            call_timeout,
            internal_calls: 0,
            bytes: 0,
            read_bytes: 0,
            ended_weight: 0,
            identities: IdMap::default(),
        }
    }

    /// Records the identity of a caller. Must be followed by `insert` or `remove` for the same
    /// call.
    pub fn set_identity(&mut self, call: CallId, identity: &Identity) {
        if *identity != Identity::Anonymous {
            self.identities.insert(call, identity.clone());
        }
    }

    /// Returns the identity of a caller, or `None` if the call has ended.
    pub fn caller(&self, call: CallId) -> Option<Identity> {
        Some(match self.calls.get(call)?.recipient {
            ResponseRecipient::Client | ResponseRecipient::Peer(..) => {
                self.identities.get(call).cloned().unwrap_or_default()
            }
            ResponseRecipient::Promotion | ResponseRecipient::Refusals => Identity::Member,
        })
    }

    /// Returns the identity of a caller, also of one whose call is not inserted yet.
    pub fn identity(&self, call: CallId) -> Identity {
        let recorded = || self.identities.get(call).cloned();
        self.caller(call).or_else(recorded).unwrap_or_default()
    }

    /// Adds the identity of the caller to a request.
    pub fn local_read(&self, call: CallId, request: Request) -> LocalRead {
        LocalRead {
            call,
            identity: self.identity(call),
            request,
        }
    }

    /// Adds a call. `has_deadline` determines whether it has a deadline.
    pub fn insert(&mut self, call: CallId, state: PendingCall, now: Instant, has_deadline: bool) {
        if let CallWait::Write(request) = state.kind {
            self.requests.insert(request, call);
        }
        if let ResponseRecipient::Peer(from, id) = state.recipient {
            self.peer_calls.insert((from, id));
        }
        self.bytes += state.bytes;
        let is_new = self.calls.insert(call, state);
        assert!(is_new, "duplicate call id");
        if has_deadline {
            self.deadlines
                .push_back((now.after(self.call_timeout), call));
        }
    }

    /// Lets a waiting call wait for a proposal.
    pub fn assign(&mut self, call: CallId, request: RequestId) {
        let state = self.calls.get_mut(call).expect("the call still waits");
        assert_eq!(state.kind, CallWait::Other, "a call waits for one proposal");
        state.kind = CallWait::Write(request);
        self.requests.insert(request, call);
    }

    /// Detaches a call from a proposal that raft rejected and that is not retried. The call stays
    /// in the table.
    pub fn release(&mut self, request: RequestId) -> Option<CallId> {
        let call = self.requests.remove(request)?;
        let state = self.calls.get_mut(call).expect("the call still waits");
        state.kind = CallWait::Other;
        Some(call)
    }

    /// Lets a call wait for another proposal, of `bytes` bytes, after the previous one failed. The
    /// deadline stays the same.
    pub fn reassign(&mut self, call: CallId, request: RequestId, bytes: usize) {
        let state = self.calls.get_mut(call).expect("the call still waits");
        if let CallWait::Write(previous) = state.kind {
            self.requests.remove(previous);
        }
        state.kind = CallWait::Write(request);
        self.requests.insert(request, call);
        self.bytes = self.bytes - state.bytes + bytes;
        state.bytes = bytes;
    }

    /// Starts to measure the duration of a call and counts its request, unless the call has ended.
    pub fn on_admitted(
        &mut self,
        call: CallId,
        kind: Option<&'static str>,
        read_bytes: usize,
        now: Instant,
    ) {
        if let Some(state) = self.calls.get_mut(call) {
            state.timing = kind.map(|kind| (kind, now));
            state.read_bytes = read_bytes;
            self.read_bytes += read_bytes;
        }
    }

    /// Returns the timeout of a call.
    pub fn call_timeout(&self) -> Duration {
        self.call_timeout
    }

    /// Returns the calls that can be sent to another leader.
    pub fn leader_calls(&self) -> Vec<(CallId, ResponseRecipient, PeerRequest)> {
        let calls = self
            .calls
            .sorted_ids(|state| state.leader_request.is_some());
        let details = |call| {
            let state = self.calls.get(call)?;
            Some((call, state.recipient, state.leader_request?))
        };
        calls.into_iter().filter_map(details).collect()
    }

    /// Returns the leases for which a renewal waits.
    pub fn renewed(&self) -> BTreeSet<LeaseId> {
        let forwarded = self.states().filter_map(|state| state.leader_request);
        forwarded
            .filter_map(|request| match request {
                PeerRequest::KeepAlive(request) => Some(LeaseId::new(request.id)),
                PeerRequest::TimeToLive(_) | PeerRequest::Promote(_) => None,
            })
            .collect()
    }

    /// Returns the number of calls that wait for a proposal of this member.
    pub fn writes(&self) -> usize {
        self.requests.len()
    }

    /// Creates a call id for a request that did not come from the host.
    pub fn next_internal_id(&mut self) -> CallId {
        self.internal_calls += 1;
        CallId::new(INTERNAL_CALL_BIT | self.internal_calls)
    }

    /// Returns the call that waits for a proposal.
    pub fn call_for_request(&self, request: RequestId) -> Option<CallId> {
        self.requests.get(request).copied()
    }

    /// Returns true if a call forwarded by another member is already waiting.
    pub fn contains_peer_call(&self, from: MemberId, id: u64) -> bool {
        self.peer_calls.contains(&(from, id))
    }

    /// Returns true if a call is still waiting.
    pub fn contains(&self, call: CallId) -> bool {
        self.calls.contains(call)
    }

    /// Returns the state of a waiting call.
    pub fn get_mut(&mut self, call: CallId) -> Option<&mut PendingCall> {
        self.calls.get_mut(call)
    }

    /// Removes a call. Every call ends this way.
    pub fn remove(&mut self, call: CallId) -> Option<PendingCall> {
        if self.identities.len() > 0 {
            self.identities.remove(call);
        }
        let state = self.calls.remove(call)?;
        self.bytes -= state.bytes;
        self.read_bytes -= state.read_bytes;
        self.ended_weight += size_weight(state.read_bytes);
        if let CallWait::Write(request) = state.kind {
            self.requests.remove(request);
        }
        if let ResponseRecipient::Peer(from, id) = state.recipient {
            self.peer_calls.remove(&(from, id));
        }
        // Calls mostly end in order. Without this, the deadlines of a whole timeout would collect,
        // and one step would have to discard them all.
        while self
            .deadlines
            .front()
            .is_some_and(|(_, first)| !self.calls.contains(*first))
        {
            self.deadlines.pop_front();
        }
        Some(state)
    }

    /// Returns the earliest deadline.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Returns the next expired call. A physical compaction that is applied does not expire,
    /// because its deletions may take longer than the timeout.
    pub fn next_expired(&mut self, now: Instant) -> Option<CallId> {
        while let Some((deadline, call)) = self.deadlines.front().copied() {
            let state = self.calls.get(call);
            let can_expire = state.is_some_and(|state| state.compaction.is_none());
            if deadline > now && can_expire {
                return None;
            }
            self.deadlines.pop_front();
            if can_expire {
                return Some(call);
            }
        }
        None
    }

    /// Returns the calls that wait for a physical compaction up to `revision`.
    pub fn compaction_waiters(&self, revision: i64) -> Vec<CallId> {
        self.calls
            .sorted_ids(|state| state.compaction.is_some_and(|target| target <= revision))
    }

    /// Returns every waiting call.
    pub fn all(&self) -> Vec<CallId> {
        self.calls.sorted_ids(|_| true)
    }

    /// Returns the total size of all pending proposals in bytes.
    pub fn proposal_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the total size of the large requests of waiting reads in bytes.
    pub fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    /// Returns the sum of the `size_weight` of the ended reads that a queue may still hold.
    pub fn ended_weight(&self) -> usize {
        self.ended_weight
    }

    /// Records that no queue holds an ended call.
    pub fn forget_ended(&mut self) {
        self.ended_weight = 0;
    }

    /// Returns the number of waiting calls.
    pub fn len(&self) -> usize {
        self.calls.len()
    }

    /// Returns the number of calls whose response goes to `recipient`.
    pub fn count(&self, recipient: ResponseRecipient) -> usize {
        let calls = self.states();
        calls.filter(|state| state.recipient == recipient).count()
    }

    fn states(&self) -> impl Iterator<Item = &PendingCall> {
        self.calls.iter().map(|(_, state)| state)
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        self.calls.check();
        self.requests.check();
        assert!(
            (self.deadlines.front()).is_none_or(|(_, call)| self.contains(*call)),
            "the next deadline is that of a call that has ended"
        );
        assert!(
            self.identities.iter().all(|(call, _)| self.contains(call)),
            "an identity is kept without a call"
        );
        let bytes: usize = self.states().map(|state| state.bytes).sum();
        assert_eq!(bytes, self.bytes, "bytes of proposals are counted once");
        let bytes: usize = self.states().map(|state| state.read_bytes).sum();
        assert_eq!(bytes, self.read_bytes, "bytes of reads are counted once");
        let forwarded = self.states().filter_map(|state| match state.recipient {
            ResponseRecipient::Peer(from, id) => Some((from, id)),
            ResponseRecipient::Client
            | ResponseRecipient::Promotion
            | ResponseRecipient::Refusals => None,
        });
        let forwarded: Vec<_> = forwarded.collect();
        assert_eq!(
            forwarded.len(),
            self.peer_calls.len(),
            "a forwarded call is pending twice"
        );
        for (request, call) in self.requests.iter() {
            let state = self
                .calls
                .get(*call)
                .expect("a request belongs to a waiting call");
            assert_eq!(
                state.kind,
                CallWait::Write(request),
                "a request points to another call"
            );
        }
    }
}
