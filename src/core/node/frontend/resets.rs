//! Lease renewals that wait until the reset of the lease's recorded remaining time is applied.
//!
//! Invariant: a new reset removes those whose calls have ended once they are the majority, so the
//! limit for calls also bounds this table.

use std::collections::BTreeMap;

use fated_proto::fated::command::{LeaseCheckpoint, LeaseRemaining, command::Body};

use super::proposer::Proposer;
use crate::{
    kernel::{CallId, Context, Identity, RequestId},
    lease::Reset,
    node::{
        mail::{ApplierInput, Mail},
        pending::PendingCalls,
    },
};

/// Proposed resets with their renewal calls.
#[derive(Default, Debug)]
pub(super) struct LeaseResets {
    resets: BTreeMap<RequestId, (CallId, Reset)>,
}

impl LeaseResets {
    /// Clears the recorded remaining time of a lease, so that a later leader does not shorten the
    /// renewal that waits for it.
    pub fn propose(
        &mut self,
        call: CallId,
        reset: Reset,
        pending: &PendingCalls,
        proposer: &mut Proposer,
        cx: &mut Context<'_, Mail>,
    ) {
        if self.resets.len() > 2 * pending.len() {
            self.resets.retain(|_, (call, _)| pending.contains(*call));
        }

        let lease = reset.lease();
        let leases = vec![LeaseRemaining {
            id: lease.id.get(),
            remaining_ms: 0,
            grant_index: lease.grant_index.get(),
        }];
        let body = Body::LeaseCheckpoint(LeaseCheckpoint { leases });
        let receipt = proposer.propose_command(&Identity::Anonymous, body, cx);
        self.resets.insert(receipt.request, (call, reset));
    }

    /// Continues the renewal that waits for a request. Returns false if there is none.
    pub fn on_applied(&mut self, request: RequestId, cx: &mut Context<'_, Mail>) -> bool {
        let Some((call, reset)) = self.resets.remove(&request) else {
            return false;
        };
        cx.send(Mail::Applier(ApplierInput::FinishReset { call, reset }));
        true
    }

    pub fn contains(&self, request: RequestId) -> bool {
        self.resets.contains_key(&request)
    }
}
