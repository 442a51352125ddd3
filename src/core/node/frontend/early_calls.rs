//! Holds back calls to a member whose own state is still empty.
//!
//! A member that joins starts with an empty store, and so does an initial member that starts late.
//! Responses from such a store would contradict the data of the cluster. These calls wait until the
//! member serves, as in an etcd member that has not published itself yet. They fail after the usual
//! call timeout, so that clients try another member.
//!
//! A member that has served before responds at once, even without a quorum. After a disaster, its
//! operator needs to read and save that data.

use std::collections::VecDeque;

use super::Frontend;
use crate::{
    kernel::{CallId, Context, Instant, Request},
    mutant,
    node::mail::Mail,
};

/// Content of a member's own state at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holds {
    /// Not even the member list: the member joins a cluster.
    Nothing,
    /// The initial members of the cluster, and no data.
    InitialMembers,
    /// Data: the member has served before.
    Data,
}

/// Calls that wait until the member serves, in the order of their deadlines.
#[derive(Debug)]
pub(super) struct Early {
    holds: Holds,
    calls: VecDeque<(Instant, CallId, Request)>,
}

impl Early {
    pub(super) fn new() -> Self {
        Self {
            holds: Holds::Data,
            calls: VecDeque::new(),
        }
    }

    /// Returns the deadline of the first waiting call.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.calls.front().map(|(until, ..)| *until)
    }
}

impl Frontend {
    /// Sets the content of this member's state at startup.
    pub fn begin_with(&mut self, holds: Holds) {
        self.early.holds = holds;
    }

    /// Returns true if the state of this member may be shown to clients.
    pub fn has_data(&self) -> bool {
        self.ready || self.early.holds == Holds::Data || mutant!("newcomer-shows-its-empty-store")
    }

    /// Returns true if a call that reads local state must wait until there is some.
    pub(super) fn is_early(&self, request: &Request) -> bool {
        // Joining members need the member list to start, and initial members already have it.
        let shows_state = match matches!(request, Request::MemberList(_)) {
            true => self.early.holds == Holds::Nothing,
            false => request.kind().shows_state,
        };
        shows_state && !self.has_data()
    }

    /// Holds a call until this member serves.
    pub(super) fn hold_call(&mut self, call: CallId, request: Request, now: Instant) {
        let until = now.after(self.pending.time_to_live());
        self.early.calls.push_back((until, call, request));
    }

    /// Runs all held calls. Called when the member starts to serve.
    pub(super) fn run_held_calls(&mut self, cx: &mut Context<'_, Mail>) {
        for (_, call, request) in std::mem::take(&mut self.early.calls) {
            if self.pending.contains(call) {
                self.run_local(call, request, cx);
            }
        }
    }

    /// Fails the held calls whose deadline has passed.
    pub(super) fn expire_held_calls(&mut self, cx: &mut Context<'_, Mail>) {
        while let Some((until, call, _)) = self.early.calls.front()
            && *until <= cx.now
        {
            let call = *call;
            self.early.calls.pop_front();
            let error = self.timeout_of(call);
            self.answer(call, Err(error), cx);
        }
    }
}
