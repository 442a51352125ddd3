//! Reports the load and the space usage of the applier, and handles downgrade requests.

use fated_proto::{
    etcdserverpb::{DowngradeRequest, downgrade_request::DowngradeAction},
    fated::command::{DowngradeSet, command::Body},
};

use super::{Applier, COMMITS_INFLIGHT_MAX};
use crate::{
    backend::Backend,
    kernel::{
        CallId, Context, Effect, Instant, Response,
        effect::{Caller, LogLevel, LogLine},
    },
    node::mail::{FrontendInput, Mail},
};

impl<B: Backend> Applier<B> {
    /// Returns the used space in bytes: the used pages, and the changes that are not committed yet.
    pub fn live_bytes(&self) -> u64 {
        self.size.used_bytes + self.machine.view().overlay_bytes() as u64
    }

    /// Returns the used bytes that the backend has last reported.
    pub(in crate::node) fn backend_used_bytes(&self) -> u64 {
        self.size.used_bytes
    }

    /// Makes the open batch due. Returns true if the store already contains all applied entries.
    pub(in crate::node) fn commit_before_stop(&mut self, now: Instant) -> bool {
        self.commit_at = self.commit_at.map(|at| at.min(now));
        // Entries that are applied together with an unfinished one have not started the timer.
        self.commit_at.is_none() && self.commits.is_empty() && !self.is_paused()
    }

    /// Returns the start time of the oldest commit in progress.
    pub fn commits_since(&self) -> Option<Instant> {
        // A pause holds the completions, so the commits may have ended.
        let oldest = self.commits.front().filter(|_| !self.is_paused());
        oldest.map(|commit| commit.started_at)
    }

    /// Returns true if the uncommitted batches and the unapplied entries together have more bytes
    /// than admission allows. This state ends without further entries.
    pub(in crate::node) fn is_backlogged(&self) -> bool {
        // Otherwise the open batch waits only for its timer.
        let is_blocked = self.commits.len() >= COMMITS_INFLIGHT_MAX || self.holds_entries();
        let bytes = self.backlog_bytes() + self.unapplied_bytes;
        is_blocked && bytes > self.settings.overlay_bytes_max
    }

    /// Returns the bytes that wait for the backend: those of the uncommitted batches, or those of
    /// their entries if that is more. The log keeps an entry until its batch is committed, even if
    /// it writes nothing.
    fn backlog_bytes(&self) -> usize {
        let overlay_bytes = self.machine.view().overlay_bytes();
        // The open batch is not full then, and waits only for its timer.
        if self.commits.len() < COMMITS_INFLIGHT_MAX {
            return overlay_bytes;
        }
        let entry_bytes: usize = self.commits.iter().map(|commit| commit.entry_bytes).sum();
        overlay_bytes.max(entry_bytes + self.open_entry_bytes)
    }

    /// Sends the backlog and the space usage of this member to admission.
    pub fn report_load(&self, cx: &mut Context<'_, Mail>) {
        cx.send(Mail::Frontend(FrontendInput::Load {
            applied: self.machine.applied_index(),
            committed: self.committed,
            overlay_bytes: self.backlog_bytes(),
            live_bytes: self.live_bytes(),
        }));
    }

    /// Handles a downgrade request behind the read barrier. Changes of the downgrade state are
    /// proposed.
    pub(super) fn on_downgrade(
        &self,
        call: CallId,
        request: DowngradeRequest,
        cx: &mut Context<'_, Mail>,
    ) {
        let set = |enabled, version| FrontendInput::Decided {
            call,
            body: Body::Downgrade(DowngradeSet { enabled, version }),
        };
        let reply = |result| FrontendInput::Answer { call, result };
        let done = Ok(Response::Downgrade(self.machine.downgrade_response()));
        let valid = self.machine.validate_downgrade(&request.version);
        let input = match (request.action(), valid) {
            (DowngradeAction::Validate | DowngradeAction::Enable, Err(error)) => reply(Err(error)),
            (DowngradeAction::Validate, Ok(_)) => reply(done),
            (DowngradeAction::Enable, Ok(target)) => set(true, target.to_string()),
            (DowngradeAction::Cancel, _) if self.machine.cluster().downgrade().is_some() => {
                set(false, String::new())
            }
            (DowngradeAction::Cancel, _) => {
                // As in etcd, the client gets a success response, and only the log mentions it.
                cx.emit(Effect::Log(LogLine {
                    level: LogLevel::Warn,
                    caller: Caller::here(),
                    message: "no downgrade to cancel".to_owned(),
                    fields: Vec::new(),
                }));
                reply(done)
            }
        };
        cx.send(Mail::Frontend(input));
    }
}
