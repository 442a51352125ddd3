//! Serves `MoveLeader` calls.
//!
//! Raft runs one transfer at a time, so concurrent calls wait for the same change of leader. Those
//! for the new leader succeed. The others fail with `NotLeader`, as if they had arrived after the
//! change. A transfer is repeated if its target is still catching up when Raft aborts it.

use fated_proto::etcdserverpb::MoveLeaderResponse;

use super::Consensus;
use crate::{
    kernel::{ApiError, CallId, Context, Instant, LogIndex, MemberId, Response},
    node::mail::{FrontendInput, Mail},
    raft::Role,
};

/// Number of times that a transfer is repeated. Writes wait during each attempt, and three attempts
/// end before the request timeout with the default settings.
const TRANSFER_RETRIES_MAX: u32 = 2;

/// A `MoveLeader` call that waits for the next leader.
#[derive(Debug)]
pub(super) struct LeaderTransfer {
    call: CallId,
    to: MemberId,
    deadline: Instant,
    /// Last index that the target had acknowledged when the latest attempt started.
    matched: LogIndex,
    retries: u32,
}

impl Consensus {
    pub(super) fn move_leader(&mut self, call: CallId, to: MemberId, cx: &mut Context<'_, Mail>) {
        if self.raft.role() != Role::Leader {
            reply(call, Err(ApiError::NotLeader), cx);
        } else if !self.raft.conf_state().voters.contains(&to) {
            reply(call, Err(ApiError::BadLeaderTransferee), cx);
        } else if to == self.raft.id() {
            reply(call, Ok(()), cx);
        } else {
            let deadline = self.start_transfer(to, cx.now);
            self.transfers.push_back(LeaderTransfer {
                call,
                to,
                deadline,
                matched: self.matched_by(to),
                retries: 0,
            });
        }
    }

    /// Starts a transfer, and returns the deadline of its calls. Raft aborts a transfer after one
    /// election timeout, and the calls fail after two.
    fn start_transfer(&mut self, to: MemberId, now: Instant) -> Instant {
        self.raft.transfer_leadership(to);
        now.after(self.election.saturating_mul(2))
    }

    fn matched_by(&self, member: MemberId) -> LogIndex {
        let view = self.raft.progress().find(|(id, _)| *id == member);
        view.map_or(LogIndex::ZERO, |(_, view)| view.matched)
    }

    /// Repeats the latest aborted transfer whose target has received entries and still lacks some.
    pub(super) fn retry_transfer(&mut self, now: Instant) {
        if self.raft.role() != Role::Leader || self.raft.transferee().is_some() {
            return;
        }
        let is_catching_up = |transfer: &&LeaderTransfer| {
            let indexes = transfer.matched.next()..self.raft.last().index;
            transfer.retries < TRANSFER_RETRIES_MAX
                && indexes.contains(&self.matched_by(transfer.to))
        };
        let Some(&LeaderTransfer { to, .. }) = self.transfers.iter().rfind(is_catching_up) else {
            return;
        };
        let (deadline, matched) = (self.start_transfer(to, now), self.matched_by(to));
        for transfer in &mut self.transfers {
            transfer.deadline = deadline;
            transfer.retries += 1;
            if transfer.to == to {
                transfer.matched = matched;
            }
        }
    }

    /// Ends all waiting calls if another member leads.
    pub(super) fn complete_transfers(&mut self, cx: &mut Context<'_, Mail>) {
        let Some(leader) = self.raft.leader().filter(|id| *id != self.raft.id()) else {
            return;
        };
        for LeaderTransfer { call, to, .. } in std::mem::take(&mut self.transfers) {
            let result = (to == leader).then_some(()).ok_or(ApiError::NotLeader);
            reply(call, result, cx);
        }
    }

    /// Fails the calls whose deadline has passed.
    pub(super) fn expire_transfers(&mut self, cx: &mut Context<'_, Mail>) {
        let expired = self.transfers.partition_point(|one| one.deadline <= cx.now);
        for transfer in self.transfers.drain(..expired) {
            reply(transfer.call, Err(ApiError::Timeout), cx);
        }
    }
}

fn reply(call: CallId, result: Result<(), ApiError>, cx: &mut Context<'_, Mail>) {
    let result = result.map(|()| Response::MoveLeader(MoveLeaderResponse { header: None }));
    cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
}
