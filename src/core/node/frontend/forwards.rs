//! Calls that this member forwards to the leader.
//!
//! Invariant: a call keeps its number while the leader stays the same. Any reply to it is therefore
//! valid, and the leader recognizes a repeated request.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use crate::{
    kernel::{CallId, Instant, MemberId},
    node::mail::PeerRequest,
};

/// Calls that only the leader can serve.
#[derive(Debug)]
pub(super) struct LeaderCalls {
    /// Calls that wait for a leader.
    pub leaderless: Vec<(CallId, PeerRequest)>,
    /// Calls that were sent to a leader.
    pub sent: Forwards,
}

impl LeaderCalls {
    pub fn new(first: u64, timeout: Duration) -> Self {
        Self {
            leaderless: Vec::new(),
            sent: Forwards::new(first, timeout),
        }
    }
}

/// A call that was sent to a leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Forwarded {
    pub call: CallId,
    pub request: PeerRequest,
    /// The leader that received the request.
    pub to: MemberId,
}

/// Table of the forwarded calls.
#[derive(Debug)]
pub(super) struct Forwards {
    /// Calls by the number that this member gave them. Numbers are not reused by later runs.
    calls: BTreeMap<u64, Forwarded>,
    next: u64,
    /// Time after which an unanswered request is sent again.
    timeout: Duration,
    /// Retry times and call numbers, in order because all intervals are equal. May contain calls
    /// that are already complete.
    due: VecDeque<(Instant, u64)>,
}

impl Forwards {
    pub fn new(first: u64, timeout: Duration) -> Self {
        Self {
            calls: BTreeMap::new(),
            next: first,
            timeout,
            due: VecDeque::new(),
        }
    }

    /// Adds a call and returns its number.
    pub fn insert(&mut self, forwarded: Forwarded, now: Instant) -> u64 {
        let id = self.next;
        self.next += 1;
        self.calls.insert(id, forwarded);
        self.wait(id, now);
        id
    }

    /// Schedules the next retry of a call.
    pub fn wait(&mut self, id: u64, now: Instant) {
        self.due.push_back((now.after(self.timeout), id));
    }

    pub fn remove(&mut self, id: u64) -> Option<Forwarded> {
        let forwarded = self.calls.remove(&id);
        while let Some((_, first)) = self.due.front()
            && !self.calls.contains_key(first)
        {
            self.due.pop_front();
        }
        forwarded
    }

    /// Returns all calls without a reply.
    pub fn all(&self) -> Vec<(u64, Forwarded)> {
        let calls = self.calls.iter();
        calls.map(|(id, forwarded)| (*id, *forwarded)).collect()
    }

    /// Removes and returns the calls whose retry is due.
    pub fn take_overdue(&mut self, now: Instant) -> Vec<(u64, Forwarded)> {
        let mut overdue = Vec::new();
        while let Some((_, id)) = self.due.front().copied().filter(|(due, _)| *due <= now) {
            self.due.pop_front();
            if let Some(forwarded) = self.calls.get(&id) {
                overdue.push((id, *forwarded));
            }
        }
        overdue
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.due.front().map(|(due, _)| *due)
    }
}
