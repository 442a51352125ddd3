//! Requests the promotion of a learner that joined automatically and is configured to vote.
//!
//! The learner sends the first request once it serves. It then holds everything that the cluster
//! had committed by that time. The leader decides by the same rules as for an operator's request.
//! Failed requests are repeated.
//!
//! Invariant: at most one such request is in progress.

use std::time::Duration;

use crate::{
    kernel::{
        ApiError, Context, Effect, Instant, Response,
        effect::{Caller, LogLevel, LogLine},
    },
    mutant,
    node::mail::Mail,
};

/// Pause before the next promotion request.
const PROMOTION_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// State of this member's own promotion.
#[derive(Debug)]
pub(super) struct Promotion {
    /// Whether this member is configured to become a voter.
    enabled: bool,
    /// Whether a request is in progress.
    in_flight: bool,
    /// Whether a leader has reported that this member is a voter.
    is_committed: bool,
    /// Time of the next request.
    retry_at: Option<Instant>,
    /// Last error. Used to log each reason once.
    last_error: Option<ApiError>,
}

impl Promotion {
    /// Creates the state without a request.
    pub fn new(enabled: bool) -> Self {
        Self {
            enabled,
            in_flight: false,
            is_committed: false,
            retry_at: None,
            last_error: None,
        }
    }

    /// Marks a request as in progress if one is due. Returns true if the caller must send it.
    pub fn try_start(&mut self, now: Instant) -> bool {
        if !self.enabled || self.in_flight || self.retry_at.is_some_and(|at| at > now) {
            return false;
        }
        self.retry_at = None;
        self.in_flight = true;
        true
    }

    /// Logs a failure and schedules the next request. Requests end once the member set lists this
    /// member as a voter. The member logs its promotion only then, because it rejects most requests
    /// until it has applied the change.
    pub fn on_response(
        &mut self,
        result: Result<Response, ApiError>,
        is_learner: bool,
        cx: &mut Context<'_, Mail>,
    ) {
        self.in_flight = false;
        self.retry_at =
            (!mutant!("promotion-asked-once")).then(|| cx.now.after(PROMOTION_RETRY_INTERVAL));
        // A request can fail although it, or an earlier one, has promoted the member.
        self.is_committed |= matches!(result, Ok(_) | Err(ApiError::MemberNotLearner));
        let error = result.err().filter(|_| is_learner && !self.is_committed);
        let is_new = std::mem::replace(&mut self.last_error, error) != error;
        if let Some(error) = error.filter(|_| is_new) {
            let message = "promotion of this member failed; retrying. If this lasts, check that \
                           the leader reaches the peer URLs of all members, including this one";
            cx.emit(Effect::Log(LogLine {
                level: LogLevel::Warn,
                caller: Caller::here(),
                message: message.to_owned(),
                fields: vec![("error", error.to_string())],
            }));
        }
    }

    /// Returns the time of the next request.
    pub fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Ends the pause between two requests.
    pub fn on_deadline(&mut self) {
        self.retry_at = None;
    }
}
