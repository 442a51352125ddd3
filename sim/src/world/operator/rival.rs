//! Simulates a second operator, who sends a request about the same member at the same time, usually
//! through another member.
//!
//! Invariant: the rival's request does not endanger the quorum more than the operator's own.

use fated_core::kernel::{CallId, Request};
use fated_proto::etcdserverpb as rpc;

use super::{Goal, Operator, TIMEOUT_NANOS};
use crate::{
    observe::guarantees::ONE_RIVAL_SUCCEEDS,
    plan::draw,
    world::{env::Environment, hosts::Hosts, operation::is_definite_failure},
};

/// Pending request of the rival.
#[derive(Debug)]
pub(super) struct RivalRequest {
    call: CallId,
    until: u64,
    /// The operator's call, if both make the same change, which can succeed only once.
    same_as: Option<CallId>,
}

impl Operator {
    /// Sometimes sends the rival's request beside the operator's `call`.
    pub(super) fn maybe_send_rival(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        serving: &[usize],
        (goal, request, call): (&Goal, Request, CallId),
    ) {
        if !env.plan.circumstances.rival_operator || !self.entropy.one_in(2) {
            return;
        }
        let id = match goal {
            Goal::Add { slot, .. } | Goal::Promote { slot } => hosts[*slot].id,
            Goal::Remove { id } | Goal::UpdateUrl { id, .. } => *id,
        };
        let listed = hosts.membership().get(id).cloned();
        let mut via = serving[draw::index(serving.len(), &mut self.entropy)];
        let rival = match (self.entropy.below(4), listed) {
            (0, Some(listed)) => Request::MemberUpdate(rpc::MemberUpdateRequest {
                id: id.get(),
                peer_ur_ls: listed.peer_urls,
            }),
            (1, Some(listed)) if listed.learner => {
                Request::MemberPromote(rpc::MemberPromoteRequest { id: id.get() })
            }
            (1, Some(_)) => {
                via = hosts
                    .leader()
                    .filter(|at| serving.contains(at))
                    .unwrap_or(via);
                Request::MoveLeader(rpc::MoveLeaderRequest {
                    target_id: id.get(),
                })
            }
            (_, _) => request.clone(),
        };
        let is_once = rival == request && !matches!(goal, Goal::UpdateUrl { .. });
        env.counters
            .hit("members: two requests about one member at once");
        self.last_call = None;
        self.rival = Some(RivalRequest {
            call: hosts.call(env, via, rival),
            until: env.now() + TIMEOUT_NANOS,
            same_as: is_once.then_some(call),
        });
    }

    /// Evaluates the response to the rival. Returns false while it or the operator's is pending.
    pub(super) fn poll_rival(&mut self, env: &mut Environment, hosts: &mut Hosts) -> bool {
        let Some(rival) = &self.rival else {
            return true;
        };
        let has_both = hosts.has_response(rival.call)
            && rival.same_as.is_none_or(|call| hosts.has_response(call));
        if !has_both && env.now() < rival.until {
            return false;
        }
        let other = rival.same_as.and_then(|call| hosts.response(call).cloned());
        match (hosts.take_response(rival.call), other) {
            (Some(Ok(response)), Some(Ok(_))) => {
                let message = format!("both operators receive a response like {response:?}");
                env.fail_guarantee(ONE_RIVAL_SUCCEEDS, message);
            }
            (Some(Ok(_)), _) => {}
            (Some(Err(error)), _) if is_definite_failure(error) => {}
            (Some(Err(_)) | None, _) => self.unknown_outcomes += 1,
        }
        self.rival = None;
        true
    }
}
