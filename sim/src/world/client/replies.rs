//! Takes the replies of members to clients. They are checked in the turn that emits them.

use fated_core::kernel::{ApiError, CallId, Request, Response};

use super::Clients;
use crate::world::{env::Environment, event::ClientReply, hosts::Hosts, workload::ClientIo};

impl Clients {
    /// Checks the reply of a member against its current state.
    pub fn check_reply(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        call: CallId,
        result: &Result<Response, ApiError>,
    ) {
        self.check_response(env, hosts, at, call, result);
        self.check_permission(at, call, result);
        self.quota_tracker.on_answered(call);
        if *result == Err(ApiError::NoSpace) {
            self.on_no_space(env, at, call);
        }
    }

    /// Sends the reply of a member to the client.
    pub fn send_reply(
        &self,
        io: &mut ClientIo<'_>,
        at: usize,
        call: CallId,
        result: Result<Response, ApiError>,
    ) {
        let opened = match &result {
            Ok(Response::SnapshotOpened { id, .. }) => Some(*id),
            Ok(_) | Err(_) => None,
        };
        let is_open = self.open.contains_key(&call);
        if is_open && !io.network.loses_client() {
            io.network
                .reply_to_client(io.env, call, ClientReply::Reply(result));
            return;
        }
        // The API layer closes a snapshot that it cannot hand to the client.
        if let Some(id) = opened {
            io.hosts.call(io.env, at, Request::SnapshotClose { id });
        }
        if is_open {
            io.env.counters.hit("client: answer lost");
        } else {
            io.hosts.store_response(call, result);
        }
    }
}
