//! Calls that the simulator sends directly to members. They bypass the network and are not part of
//! the history.

use std::collections::BTreeMap;

use fated_core::kernel::{ApiError, CallId, Credentials, Event, Request, Response};

use super::Hosts;
use crate::world::{env::Environment, event::WorldEvent};

/// First ID of calls that are not part of the history.
const FIRST_DIRECT_CALL: u64 = 1 << 40;

/// IDs, credentials and responses of direct calls.
pub(super) struct DirectCalls {
    count: u64,
    credentials: Credentials,
    /// Responses that their callers have not taken yet.
    responses: BTreeMap<CallId, Result<Response, ApiError>>,
}

impl DirectCalls {
    pub(super) fn new(credentials: Credentials) -> Self {
        Self {
            count: 0,
            credentials,
            responses: BTreeMap::new(),
        }
    }
}

impl Hosts {
    /// Stores the response to a direct call. Ignores responses to abandoned client calls.
    pub fn store_response(&mut self, call: CallId, result: Result<Response, ApiError>) {
        if call.get() >= FIRST_DIRECT_CALL {
            self.direct_calls.responses.insert(call, result);
        }
    }

    /// Returns the response to a direct call, if it has arrived.
    pub fn response(&self, call: CallId) -> Option<&Result<Response, ApiError>> {
        self.direct_calls.responses.get(&call)
    }

    /// Returns true if the response to a direct call has arrived.
    pub fn has_response(&self, call: CallId) -> bool {
        self.response(call).is_some()
    }

    /// Removes and returns the response to a direct call.
    pub fn take_response(&mut self, call: CallId) -> Option<Result<Response, ApiError>> {
        self.direct_calls.responses.remove(&call)
    }

    /// Sends a call that is not part of the history.
    pub fn call(&mut self, env: &mut Environment, at: usize, request: Request) -> CallId {
        self.call_as(env, at, self.direct_calls.credentials.clone(), request)
    }

    /// Sends such a call with other credentials.
    pub fn call_as(
        &mut self,
        env: &mut Environment,
        at: usize,
        credentials: Credentials,
        request: Request,
    ) -> CallId {
        let (call, event) = self.make_call(credentials, request);
        self.deliver(env, at, event);
        call
    }

    /// Schedules such a call. It is dropped if the member restarts or the fault phase ends before.
    pub fn call_at(
        &mut self,
        env: &mut Environment,
        when: u64,
        at: usize,
        request: Request,
    ) -> CallId {
        let (call, event) = self.make_call(self.direct_calls.credentials.clone(), request);
        let boot = self.members[at].boot;
        env.schedule_at(when, WorldEvent::DirectCall { at, boot, event });
        call
    }

    fn make_call(&mut self, credentials: Credentials, request: Request) -> (CallId, Event) {
        self.direct_calls.count += 1;
        let call = CallId::new(FIRST_DIRECT_CALL + self.direct_calls.count);
        let event = Event::Call {
            call,
            credentials,
            request,
        };
        (call, event)
    }
}
