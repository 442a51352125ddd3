//! Member changes in the frontend. A change is sent to the other actors for validation and then
//! proposed like any write. Also handles the shutdown of a removed member.

use bytes::Bytes;
use fated_proto::fated::command::{ConfChangeCommand, command::Body};

use super::{Behind, Frontend};
use crate::{
    kernel::{
        ApiError, CallId, Context, Effect, Fault, Instant, LogIndex, Request, RequestId, Response,
    },
    mutant,
    node::{
        mail::{ConsensusInput, Mail, PeersInput, encode_change, encode_request},
        reconfigure::{Change, Reconfigure},
    },
    raft::EntryKind,
};

/// Shutdown state of a member that was removed from the cluster.
#[derive(Debug)]
pub(super) struct Leaving {
    /// Time at which the member stops. `None` until a remaining member has confirmed the removal.
    pub until: Option<Instant>,
    /// Responses held back until then.
    pub last_words: Vec<(CallId, Result<Response, ApiError>)>,
}

/// Sends a change to the other actors for validation.
pub(super) fn reconfigure(call: CallId, change: Change, cx: &mut Context<'_, Mail>) {
    let wanted = Reconfigure::new(call, change);
    cx.tell(Mail::Peers(PeersInput::Reconfigure(wanted)));
}

impl Frontend {
    /// Validates a member change. Behind the read barrier, this uses the member set at the time of
    /// the call, even if this member lags behind. Without a leader, the change is validated on
    /// local state, so that the client still gets a specific error.
    pub(super) fn change(&mut self, call: CallId, request: Request, cx: &mut Context<'_, Mail>) {
        match self.role.leader.is_some() && !mutant!("change-decided-on-an-old-member-set") {
            true => self.barrier.waiting.push((call, Behind::Read(request))),
            false => reconfigure(call, Change::of(request), cx),
        }
    }

    /// Continues without the barrier for waiting member changes, because the leader is lost.
    pub(super) fn run_changes_without_barrier(&mut self, cx: &mut Context<'_, Mail>) {
        let changes = self.barrier.extract(|behind| {
            matches!(
                behind,
                Behind::Read(
                    Request::MemberAdd(_) | Request::MemberRemove(_) | Request::MemberUpdate(_)
                )
            )
        });
        for (call, behind) in changes {
            if let Behind::Read(request) = behind {
                self.change(call, request, cx);
            }
        }
    }

    /// Validates a change again that raft rejected, since another change may have been applied
    /// first. Returns false for a promotion, which only the leader can validate.
    pub(super) fn revalidate_change(
        &mut self,
        request: RequestId,
        data: &Bytes,
        cx: &mut Context<'_, Mail>,
    ) -> bool {
        let Some(wanted) = Change::proposed(data) else {
            return false;
        };
        if let Some(call) = self.pending.release(request) {
            self.change(call, wanted, cx);
        }
        true
    }

    /// Proposes a validated change, or returns its error to the client.
    pub(super) fn on_reconfigured(
        &mut self,
        call: CallId,
        outcome: Result<ConfChangeCommand, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        let change = match outcome {
            Ok(change) => change,
            Err(error) => return self.answer(call, Err(error), cx),
        };
        if !self.pending.contains(call) {
            return;
        }
        let request = self.next_request;
        let data = encode_change(request, self.member, change);
        if data.len() > self.request_bytes_max {
            return self.answer(call, Err(ApiError::RequestTooLarge), cx);
        }
        self.next_request = request.next();
        self.pending.assign(call, request);
        cx.tell(Mail::Consensus(ConsensusInput::Propose {
            request,
            data,
            kind: EntryKind::ConfChange,
        }));
    }

    /// Proposes the command of a call that was validated behind the read barrier.
    pub(super) fn on_decided(&mut self, call: CallId, body: Body, cx: &mut Context<'_, Mail>) {
        if !self.pending.contains(call) {
            return;
        }
        let request = self.next_request;
        self.next_request = request.next();
        self.pending.assign(call, request);
        cx.tell(Mail::Consensus(ConsensusInput::Propose {
            request,
            data: encode_request(request, self.member, &self.pending.identity(call), 0, body),
            kind: EntryKind::Normal,
        }));
    }

    /// Handles the removal of this member. `told` is true if a remaining member has confirmed it.
    ///
    /// Remaining members confirm a removal only once a quorum has acknowledged it. Until then they
    /// may need the vote of this member, so it keeps running. It also holds back responses to
    /// requests applied after its removal.
    pub(super) fn on_removed(&mut self, told: bool, cx: &mut Context<'_, Mail>) {
        let leaving = self.leaving.get_or_insert(Leaving {
            until: None,
            last_words: Vec::new(),
        });
        if told && leaving.until.is_none() {
            leaving.until = Some(cx.now.after(self.election));
            self.reply_to_held_calls(cx);
        }
    }

    /// Sends the responses to member removals up to an index that a quorum has acknowledged.
    pub(super) fn on_removals_acknowledged(&mut self, up_to: LogIndex, cx: &mut Context<'_, Mail>) {
        let held = std::mem::take(&mut self.removals);
        for (index, call, result) in held {
            match index <= up_to {
                true => self.answer(call, result, cx),
                false => self.removals.push((index, call, result)),
            }
        }
    }

    fn reply_to_held_calls(&mut self, cx: &mut Context<'_, Mail>) {
        let leaving = self.leaving.as_mut();
        let words = leaving.map(|leaving| std::mem::take(&mut leaving.last_words));
        for (call, result) in words.unwrap_or_default() {
            self.answer(call, result, cx);
        }
    }

    pub(super) fn leave(&mut self, cx: &mut Context<'_, Mail>) {
        self.reply_to_held_calls(cx);
        for call in self.pending.all() {
            self.answer(call, Err(ApiError::Stopped), cx);
        }
        cx.emit(Effect::Halt(Fault::Removed));
    }
}
