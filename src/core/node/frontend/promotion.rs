//! Requests the promotion of a learner that joined automatically and is configured to vote.
//!
//! The learner sends the first request once it serves. It then holds everything that the cluster
//! had committed by that time. The leader decides by the same rules as for an operator's request.
//! Failed requests are repeated.
//!
//! Invariant: at most one such request is in progress.

use std::time::Duration;

use fated_proto::etcdserverpb::MemberPromoteRequest;

use super::Frontend;
use crate::{
    kernel::{
        ApiError, CallId, Context, Effect, Instant, Response,
        effect::{Caller, LogLevel, LogLine},
    },
    mutant,
    node::{
        mail::{Mail, PeerRequest},
        pending::ResponseRecipient,
    },
};

/// Pause before the next promotion request.
const PROMOTION_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// State of this member's own promotion.
#[derive(Debug)]
pub(super) struct Promotion {
    /// Whether this member is configured to become a voter.
    wanted: bool,
    /// The request in progress.
    asked: Option<CallId>,
    /// Time of the next request.
    pub retry: Option<Instant>,
    /// Last error. Used to log each reason once.
    told: Option<ApiError>,
}

impl Promotion {
    /// Creates the state without a request.
    pub fn new(wanted: bool) -> Self {
        Self {
            wanted,
            asked: None,
            retry: None,
            told: None,
        }
    }
}

impl Frontend {
    /// Requests promotion if it is configured and this member is a serving learner.
    pub(super) fn maybe_request_promotion(&mut self, cx: &mut Context<'_, Mail>) {
        let ends = self.stopping.is_some() || self.leaving.is_some() || self.corrupt;
        let waits = self.promotion.retry.is_some_and(|retry| retry > cx.now);
        if !self.promotion.wanted || !self.learner || !self.ready || ends || waits {
            return;
        }
        if self.promotion.asked.is_some() {
            return;
        }
        self.promotion.retry = None;
        let call = self.pending.peer_call();
        self.promotion.asked = Some(call);
        self.wait(call, ResponseRecipient::Itself, true, cx.now);
        let id = self.member.get();
        self.send_to_leader(call, PeerRequest::Promote(MemberPromoteRequest { id }), cx);
    }

    /// Logs the result and schedules the next request. Requests end once the member set lists this
    /// member as a voter.
    pub(super) fn on_promotion_response(
        &mut self,
        result: Result<Response, ApiError>,
        cx: &mut Context<'_, Mail>,
    ) {
        self.promotion.asked = None;
        self.promotion.retry = match mutant!("promotion-asked-once") {
            true => None,
            false => Some(cx.now.after(PROMOTION_RETRY_INTERVAL)),
        };
        let refused = result.err();
        if refused.is_some() && self.promotion.told == refused {
            return;
        }
        self.promotion.told = refused;
        let (level, message, fields) = match refused {
            None => (LogLevel::Info, "the cluster lets this member vote", vec![]),
            Some(error) => (
                LogLevel::Warn,
                "the leader does not let this member vote yet; it is asked again",
                vec![("error", error.to_string())],
            ),
        };
        cx.emit(Effect::Log(LogLine {
            level,
            caller: Caller::here(),
            message: message.to_owned(),
            fields,
        }));
    }
}
