//! Holds back calls to a member whose own state is still empty.
//!
//! A member that joins starts with an empty store, and so does an initial member that starts late.
//! Responses from such a store would contradict the data of the cluster. These calls wait until the
//! member serves, as in an etcd member that has not published itself yet. They fail after the usual
//! call timeout, so that clients try another member.
//!
//! A member that has served before responds even without a quorum. After a disaster, its operator
//! needs to read and save that data. It first applies the entries that its log records as
//! committed, and the only voter also the rest of its log.

use std::collections::VecDeque;

use crate::{
    kernel::{CallId, Identity, Instant, Request},
    mutant,
    node::pending::PendingCalls,
};

/// Content of a member's own state at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartupState {
    /// Not even the member list: the member joins a cluster.
    Nothing,
    /// The members of the cluster, and no data that may be shown yet.
    InitialMembers,
    /// Data: the member has served before.
    Data,
}

/// Calls that wait until the member serves, in the order of their deadlines.
#[derive(Debug)]
pub(super) struct EarlyCalls {
    startup_state: StartupState,
    calls: VecDeque<(Instant, CallId, Request)>,
}

impl EarlyCalls {
    pub fn new(startup_state: StartupState) -> Self {
        Self {
            startup_state,
            calls: VecDeque::new(),
        }
    }

    /// Returns true if the state of this member may be shown to clients.
    pub fn has_data(&self) -> bool {
        self.startup_state == StartupState::Data || mutant!("newcomer-shows-its-empty-store")
    }

    /// Returns true if a call that reads local state must wait until there is some.
    pub fn must_wait(&self, identity: &Identity, request: &Request) -> bool {
        // Other members need the member list to start, and initial members already have it.
        let shows_state = match matches!(request, Request::MemberList(_)) {
            true => *identity != Identity::Member || self.startup_state == StartupState::Nothing,
            false => request.kind().shows_state,
        };
        shows_state && !self.has_data()
    }

    /// Holds a call until this member serves.
    pub fn push(&mut self, call: CallId, request: Request, deadline: Instant) {
        self.calls.push_back((deadline, call, request));
    }

    pub fn len(&self) -> usize {
        self.calls.len()
    }

    /// Drops the calls that were cancelled.
    pub fn drop_ended(&mut self, pending: &PendingCalls) {
        self.calls.retain(|(_, call, _)| pending.contains(*call));
    }

    /// Returns all held calls, and holds no further ones. Called when the member has data.
    pub fn release(&mut self) -> impl Iterator<Item = (CallId, Request)> + use<> {
        self.startup_state = StartupState::Data;
        let calls = std::mem::take(&mut self.calls).into_iter();
        calls.map(|(_, call, request)| (call, request))
    }

    /// Removes and returns the next call whose deadline has passed.
    pub fn next_expired(&mut self, now: Instant) -> Option<CallId> {
        if self.deadline()? > now {
            return None;
        }
        self.calls.pop_front().map(|(_, call, _)| call)
    }

    /// Returns the deadline of the first waiting call.
    pub fn deadline(&self) -> Option<Instant> {
        self.calls.front().map(|(until, ..)| *until)
    }
}
