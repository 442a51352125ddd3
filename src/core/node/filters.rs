//! Passes client events through the filters that may hold or reject them before an actor receives
//! them: `leader_wait`, `early_streams` and `refusals`.

use std::mem;

use super::{Node, deliver_event, mail::Mail, watches};
use crate::{
    backend::Backend,
    kernel::{
        ApiError, Context, Effect, Event, Request,
        effect::{Caller, LogLevel, LogLine},
    },
};

impl<B: Backend> Node<B> {
    /// Delivers the events whose wait for a leader has ended. Returns true if there were any.
    pub(super) fn update_leader_wait(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        let has_leader = self.consensus.raft().leader().is_some();
        let events = self.leader_wait.update(has_leader, cx.now);
        let released = !events.is_empty();
        for event in events {
            self.accept_event(event, cx);
        }
        released
    }

    /// Delivers an event, unless it belongs to a stream that waits until this member serves. A
    /// missing leader is reported before authorization, which can wait for a quorum.
    pub(super) fn accept_event(&mut self, mut event: Event, cx: &mut Context<'_, Mail>) {
        if let Event::Call { credentials, .. } | Event::StreamOpened { credentials, .. } = &event
            && credentials.require_leader
            && self.consensus.raft().leader().is_none()
        {
            if let Event::StreamOpened { stream, .. } = event {
                return watches::end_without_leader(stream, cx);
            } else if let Event::Call { request, .. } = &mut event {
                invalidate(request, ApiError::NoLeader);
            }
            return deliver_event(event, cx);
        }
        if self.frontend.is_published() {
            self.authorize_event(event, cx);
        } else if let Some(event) = self.early_streams.intercept(event, cx) {
            self.authorize_event(event, cx);
        }
    }

    /// Delivers a client event. If authorization on the local state rejects it, the event is held
    /// until this member has caught up with the cluster.
    pub(super) fn authorize_event(&mut self, mut event: Event, cx: &mut Context<'_, Mail>) {
        self.reject_unsupported_users(&mut event, cx);
        if let Event::Call { credentials, .. } | Event::StreamOpened { credentials, .. } = &event {
            self.tokens.on_use(&credentials.identity, cx.now);
        }
        let state = (self.applier.machine(), self.frontend.has_data());
        if !self.refusals.may_intercept(&event, state.0) {
            deliver_event(event, cx);
        } else if let Some(event) = self.refusals.intercept(event, state, cx) {
            deliver_event(event, cx);
        }
    }

    /// Rejects the first change of users while a member runs a version that cannot apply it. Such a
    /// member would halt at the log entry.
    fn reject_unsupported_users(&self, event: &mut Event, cx: &mut Context<'_, Mail>) {
        let Event::Call { request, .. } = event else {
            return;
        };
        let changes = matches!(request, Request::Auth(request) if request.changes());
        if !changes || self.applier.machine().auth().is_used() {
            return;
        }
        let unsupported: Vec<String> = self
            .peers
            .members_without_users()
            .map(|id| format!("{:x}", id.get()))
            .collect();
        if unsupported.is_empty() {
            return;
        }
        cx.emit(Effect::Log(LogLine {
            level: LogLevel::Warn,
            caller: Caller::here(),
            message:
                "users can be added once every member runs a version that supports them; start \
                      or replace these members first"
                    .to_owned(),
            fields: vec![("member-ids", unsupported.join(","))],
        }));
        invalidate(request, ApiError::NotCapable);
    }
}

/// Makes the frontend reject a request with this error.
fn invalidate(request: &mut Request, error: ApiError) {
    let rejected = mem::replace(request, Request::Health);
    *request = Request::Invalid(error, Box::new(rejected));
}
