//! Planted bugs of the frontend that need code of their own. Each hook does nothing in regular
//! builds.

use super::{Frontend, proposer::Proposal};
use crate::{
    kernel::{Context, Load, LogIndex, Request},
    mutant,
    node::mail::Mail,
};

/// Queues a proposal for a retry although raft has not rejected it.
#[inline(always)]
pub(super) fn queue_duplicate(rejected: &mut Vec<Proposal>, proposal: &Proposal) {
    if mutant!("proposal-offered-again") {
        rejected.push(proposal.clone());
    }
}

/// Confirms the new read barrier of a leader without a quorum.
#[inline(always)]
pub(super) fn skip_read_quorum(frontend: &mut Frontend, cx: &mut Context<'_, Mail>) {
    if mutant!("leader-reads-without-a-round") && frontend.member.is_leader() {
        confirm_barrier(frontend, cx);
    }
}

/// Serves the waiting reads of a leader that has just stepped down.
#[inline(always)]
pub(super) fn read_after_step_down(
    frontend: &mut Frontend,
    was_leader: bool,
    cx: &mut Context<'_, Mail>,
) {
    if mutant!("reads-served-after-stepping-down") && was_leader && !frontend.member.is_leader() {
        frontend.flush(cx);
        confirm_barrier(frontend, cx);
    }
}

/// Classifies a keep-alive as a write.
#[inline(always)]
pub(super) fn keep_alive_load(request: &Request) -> Option<Load> {
    let is_keep_alive = matches!(request, Request::LeaseKeepAlive(_));
    (is_keep_alive && mutant!("keep-alive-admitted-behind-writes")).then_some(Load::Write)
}

fn confirm_barrier(frontend: &mut Frontend, cx: &mut Context<'_, Mail>) {
    let barrier = &mut frontend.barrier;
    barrier.on_read_state(barrier.last_id(), LogIndex::ZERO, &frontend.pending, cx);
}
