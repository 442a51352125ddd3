//! Calls that wait for their response. Each call ends exactly once: by a response, a cancellation
//! or its deadline.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::mail::{Asked, PeerRequest};
use crate::kernel::{CallId, Identity, Instant, LeaseId, MemberId, Request, RequestId};

/// Bit that marks calls created by this node, to separate their ids from those of the host.
const INTERNAL_CALL_BIT: u64 = 1 << 63;

/// Event that a call waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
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
    Itself,
    /// This member's `Refusals`, which hold requests until their rejection is confirmed.
    Refusals,
}

/// A lease grant whose id this member chose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Chosen {
    /// Requested TTL in seconds.
    pub ttl: i64,
    /// Number of chosen ids that were already in use.
    pub collisions: u32,
}

/// State of a waiting call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Waiting {
    /// Size of its proposal in bytes.
    pub bytes: usize,
    /// Event that the call waits for.
    pub kind: Kind,
    /// Recipient of the response.
    pub recipient: ResponseRecipient,
    /// Number of leader changes this member had seen when the call arrived.
    pub leader_changes: u64,
    /// Revision of a requested physical compaction.
    pub physical: Option<i64>,
    /// The same revision, once the compaction is applied and only its deletions are pending.
    pub compaction: Option<i64>,
    /// Details of the grant, if this member chooses the lease id.
    pub chosen: Option<Chosen>,
    /// Metric label and arrival time, if the duration of the call is counted.
    pub timed: Option<(&'static str, Instant)>,
    /// Idempotent request that only a leader can serve. It is sent to the next leader if this one
    /// cannot reply.
    pub asks_leader: Option<PeerRequest>,
}

impl Waiting {
    /// Creates the state of a call without a proposal.
    pub fn new(recipient: ResponseRecipient, leader_changes: u64) -> Self {
        Self {
            bytes: 0,
            kind: Kind::Other,
            recipient,
            leader_changes,
            physical: None,
            compaction: None,
            chosen: None,
            timed: None,
            asks_leader: None,
        }
    }
}

/// Table of waiting calls.
#[derive(Debug)]
pub struct Pending {
    calls: BTreeMap<CallId, Waiting>,
    requests: BTreeMap<RequestId, CallId>,
    /// Calls forwarded by other members, with the numbers given there.
    of_peers: BTreeSet<(MemberId, u64)>,
    /// Deadlines in order, because all calls have the same timeout.
    deadlines: VecDeque<(Instant, CallId)>,
    time_to_live: Duration,
    peer_calls: u64,
    /// Total size of all proposals in bytes.
    bytes: usize,
    /// Identities of the callers that are authenticated.
    identities: BTreeMap<CallId, Identity>,
}

impl Pending {
    /// Creates an empty table. `time_to_live` is the timeout of its calls.
    pub fn new(time_to_live: Duration) -> Self {
        Self {
            calls: BTreeMap::new(),
            requests: BTreeMap::new(),
            of_peers: BTreeSet::new(),
            deadlines: VecDeque::new(),
            time_to_live,
            peer_calls: 0,
            bytes: 0,
            identities: BTreeMap::new(),
        }
    }

    /// Records the identity of a caller. Must be followed by `insert` or `remove` for the same
    /// call.
    pub fn identify(&mut self, call: CallId, identity: &Identity) {
        if *identity != Identity::Nobody {
            self.identities.insert(call, identity.clone());
        }
    }

    /// Returns the identity of a caller. Calls of other members were already authorized there.
    pub fn identity(&self, call: CallId) -> Identity {
        let by_clients = |waiting: &Waiting| waiting.recipient == ResponseRecipient::Client;
        match self.calls.get(&call).is_none_or(by_clients) {
            true => self.identities.get(&call).cloned().unwrap_or_default(),
            false => Identity::Member,
        }
    }

    /// Adds the identity of the caller to a request.
    pub fn local_read(&self, call: CallId, request: Request) -> Asked {
        Asked {
            call,
            identity: self.identity(call),
            request,
        }
    }

    /// Adds a call. `timed` determines whether it has a deadline.
    pub fn insert(&mut self, call: CallId, waiting: Waiting, now: Instant, timed: bool) {
        if let Kind::Write(request) = waiting.kind {
            self.requests.insert(request, call);
        }
        if let ResponseRecipient::Peer(from, id) = waiting.recipient {
            self.of_peers.insert((from, id));
        }
        self.bytes += waiting.bytes;
        let before = self.calls.insert(call, waiting);
        assert!(before.is_none(), "a call came in twice");
        if timed {
            self.deadlines
                .push_back((now.after(self.time_to_live), call));
        }
    }

    /// Lets a waiting call wait for a proposal.
    pub fn assign(&mut self, call: CallId, request: RequestId) {
        let waiting = self.calls.get_mut(&call).expect("the call still waits");
        assert_eq!(waiting.kind, Kind::Other, "a call waits for one proposal");
        waiting.kind = Kind::Write(request);
        self.requests.insert(request, call);
    }

    /// Detaches a call from a proposal that raft rejected and that is not retried. The call stays
    /// in the table.
    pub fn release(&mut self, request: RequestId) -> Option<CallId> {
        let call = self.requests.remove(&request)?;
        let waiting = self.calls.get_mut(&call).expect("the call still waits");
        waiting.kind = Kind::Other;
        Some(call)
    }

    /// Lets a call wait for another proposal, of `bytes` bytes, after the previous one failed. The
    /// deadline stays the same.
    pub fn reassign(&mut self, call: CallId, request: RequestId, bytes: usize) {
        let waiting = self.calls.get_mut(&call).expect("the call still waits");
        if let Kind::Write(before) = waiting.kind {
            self.requests.remove(&before);
        }
        waiting.kind = Kind::Write(request);
        self.requests.insert(request, call);
        self.bytes = self.bytes - waiting.bytes + bytes;
        waiting.bytes = bytes;
    }

    /// Starts to measure the duration of a call, unless it is already complete.
    pub fn time(&mut self, call: CallId, kind: Option<&'static str>, now: Instant) {
        if let Some(waiting) = self.calls.get_mut(&call) {
            waiting.timed = kind.map(|kind| (kind, now));
        }
    }

    /// Returns the timeout of a call.
    pub fn time_to_live(&self) -> Duration {
        self.time_to_live
    }

    /// Returns the calls that can be sent to another leader.
    pub fn of_leader(&self) -> Vec<(CallId, ResponseRecipient, PeerRequest)> {
        let calls = self.calls.iter();
        calls
            .filter_map(|(call, waiting)| Some((*call, waiting.recipient, waiting.asks_leader?)))
            .collect()
    }

    /// Returns the leases for which a renewal waits.
    pub fn renewed(&self) -> BTreeSet<LeaseId> {
        let asked = self
            .calls
            .values()
            .filter_map(|waiting| waiting.asks_leader);
        asked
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
    pub fn peer_call(&mut self) -> CallId {
        self.peer_calls += 1;
        CallId::new(INTERNAL_CALL_BIT | self.peer_calls)
    }

    /// Returns the call that waits for a proposal.
    pub fn call_of(&self, request: RequestId) -> Option<CallId> {
        self.requests.get(&request).copied()
    }

    /// Returns true if a call forwarded by another member is already waiting.
    pub fn is_asked(&self, from: MemberId, id: u64) -> bool {
        self.of_peers.contains(&(from, id))
    }

    /// Returns true if a call is still waiting.
    pub fn contains(&self, call: CallId) -> bool {
        self.calls.contains_key(&call)
    }

    /// Returns the state of a waiting call.
    pub fn get_mut(&mut self, call: CallId) -> Option<&mut Waiting> {
        self.calls.get_mut(&call)
    }

    /// Removes a call. Every call ends this way.
    pub fn remove(&mut self, call: CallId) -> Option<Waiting> {
        if !self.identities.is_empty() {
            self.identities.remove(&call);
        }
        let waiting = self.calls.remove(&call)?;
        self.bytes -= waiting.bytes;
        if let Kind::Write(request) = waiting.kind {
            self.requests.remove(&request);
        }
        if let ResponseRecipient::Peer(from, id) = waiting.recipient {
            self.of_peers.remove(&(from, id));
        }
        Some(waiting)
    }

    /// Returns the earliest deadline. It may belong to a call that has ended.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Returns the next expired call.
    pub fn next_expired(&mut self, now: Instant) -> Option<CallId> {
        while let Some((deadline, call)) = self.deadlines.front().copied() {
            let gone = !self.calls.contains_key(&call);
            if deadline > now && !gone {
                return None;
            }
            self.deadlines.pop_front();
            if !gone {
                return Some(call);
            }
        }
        None
    }

    /// Returns the calls that wait for a physical compaction up to `revision`.
    pub fn compacted(&self, revision: i64) -> Vec<CallId> {
        self.calls
            .iter()
            .filter(|(_, waiting)| waiting.compaction.is_some_and(|wanted| wanted <= revision))
            .map(|(call, _)| *call)
            .collect()
    }

    /// Returns every waiting call.
    pub fn all(&self) -> Vec<CallId> {
        self.calls.keys().copied().collect()
    }

    /// Returns the total size of all pending proposals in bytes.
    pub fn proposal_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of waiting calls.
    pub fn len(&self) -> usize {
        self.calls.len()
    }

    /// Returns the number of calls whose response goes to `recipient`.
    pub fn count(&self, recipient: ResponseRecipient) -> usize {
        let calls = self.calls.values();
        calls
            .filter(|waiting| waiting.recipient == recipient)
            .count()
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        let bytes: usize = self.calls.values().map(|waiting| waiting.bytes).sum();
        assert_eq!(bytes, self.bytes, "bytes of proposals are counted once");
        let asked = self
            .calls
            .values()
            .filter_map(|waiting| match waiting.recipient {
                ResponseRecipient::Peer(from, id) => Some((from, id)),
                ResponseRecipient::Client
                | ResponseRecipient::Itself
                | ResponseRecipient::Refusals => None,
            });
        let asked: Vec<_> = asked.collect();
        assert_eq!(asked.len(), self.of_peers.len(), "no question waits twice");
        for (request, call) in &self.requests {
            let waiting = self
                .calls
                .get(call)
                .expect("a request belongs to a waiting call");
            assert_eq!(
                waiting.kind,
                Kind::Write(*request),
                "a request points to another call"
            );
        }
    }
}
