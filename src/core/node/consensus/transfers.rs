//! Serves `MoveLeader` calls.
//!
//! Raft runs one transfer at a time, so concurrent calls wait for the same change of leader. Those
//! for the new leader succeed. The others fail with `NotLeader`, as if they had arrived after the
//! change.

use fated_proto::etcdserverpb::MoveLeaderResponse;

use super::Consensus;
use crate::{
    kernel::{ApiError, CallId, Context, Instant, MemberId, Response},
    node::mail::{FrontendInput, Mail},
    raft::Role,
};

/// A `MoveLeader` call that waits for the next leader.
#[derive(Debug)]
pub(super) struct LeaderTransfer {
    call: CallId,
    to: MemberId,
    deadline: Instant,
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
            self.raft.transfer_leadership(to);
            // Raft aborts a transfer after one election timeout. The call fails after two.
            let deadline = cx.now.after(self.election.saturating_mul(2));
            self.transfers
                .push_back(LeaderTransfer { call, to, deadline });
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
