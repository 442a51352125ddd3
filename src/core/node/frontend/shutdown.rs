//! Stops this member, on a signal or after its removal, and holds the responses that wait for the
//! confirmation of a removal.
//!
//! After a signal the member keeps serving, because clients may have sent calls before they noticed
//! the stop, and one call of the API can consist of several calls here. It halts once another
//! member leads and no call has been open for a moment, or else at the end of the grace period.
//!
//! Remaining members confirm a removal only once a quorum has acknowledged it. Until then they may
//! need the vote of the removed member, so it keeps running. It also holds back responses to
//! requests applied after its removal.
//!
//! Invariant: a shutdown is never cancelled, and its deadline never moves.

use std::time::Duration;

use crate::kernel::{ApiError, CallId, Instant, LogIndex, Response};

/// Time without a call after which a terminated member halts. Covers the pause between two calls
/// that the API layer makes for one request.
const IDLE_TIME: Duration = Duration::from_millis(10);
/// Longest grace period after a signal. The host ends the process with an error after 29 s.
const TERMINATION_TIME_MAX: Duration = Duration::from_secs(20);

/// A call and the result that is held back for it.
pub(super) type DeferredResponse = (CallId, Result<Response, ApiError>);

/// Progress of the termination and of member removals.
#[derive(Debug)]
pub(super) struct Shutdown {
    /// Time from a signal or a confirmed removal to the halt. Equals the election timeout.
    grace_period: Duration,
    /// Time at which a terminated member halts, even if it is still the leader.
    terminate_at: Option<Instant>,
    /// Time at which a terminated member checks whether it can halt.
    idle_at: Option<Instant>,
    /// Whether this terminated member is or was the leader, and no successor is known.
    needs_successor: bool,
    own_removal: OwnRemoval,
    /// Responses to member removals that are applied but not yet acknowledged by a quorum.
    removals: Vec<(LogIndex, DeferredResponse)>,
}

/// Progress of this member's removal from the cluster.
#[derive(Debug)]
enum OwnRemoval {
    None,
    /// Only the local log contains the removal.
    Unconfirmed {
        responses: Vec<DeferredResponse>,
    },
    /// A remaining member has confirmed the removal.
    Confirmed {
        halt_at: Instant,
    },
}

impl Shutdown {
    pub fn new(grace_period: Duration) -> Self {
        Self {
            grace_period,
            terminate_at: None,
            idle_at: None,
            needs_successor: false,
            own_removal: OwnRemoval::None,
            removals: Vec::new(),
        }
    }

    /// Starts the grace period after a signal.
    pub fn on_terminate(&mut self, now: Instant) {
        self.terminate_at
            .get_or_insert(now.after(self.grace_period.min(TERMINATION_TIME_MAX)));
        self.on_activity(now);
    }

    /// Postpones the halt of a terminated member, because a call has started or ended.
    pub fn on_activity(&mut self, now: Instant) {
        self.idle_at = self.terminate_at.map(|_| now.after(IDLE_TIME));
    }

    pub fn set_needs_successor(&mut self, needs_successor: bool) {
        self.needs_successor = needs_successor;
    }

    /// Returns true if a terminated member has to halt now.
    pub fn must_halt(&mut self, has_calls: bool, now: Instant) -> bool {
        if self.termination_deadline().is_none_or(|at| at > now) {
            return false;
        }
        self.on_activity(now);
        let is_busy = self.needs_successor || has_calls;
        !is_busy || self.terminate_at.is_some_and(|at| at <= now)
    }

    /// Records the removal of this member. Returns the held responses once it is confirmed.
    pub fn on_removed(&mut self, confirmed: bool, now: Instant) -> Vec<DeferredResponse> {
        if !self.is_removed() {
            let responses = Vec::new();
            self.own_removal = OwnRemoval::Unconfirmed { responses };
        }
        if confirmed && let OwnRemoval::Unconfirmed { responses } = &mut self.own_removal {
            let responses = std::mem::take(responses);
            let halt_at = now.after(self.grace_period);
            self.own_removal = OwnRemoval::Confirmed { halt_at };
            return responses;
        }
        Vec::new()
    }

    /// Returns true if the result of an applied proposal must wait for a removal's confirmation.
    pub fn must_defer(&self, result: &Result<Response, ApiError>) -> bool {
        matches!(self.own_removal, OwnRemoval::Unconfirmed { .. })
            || matches!(result, Ok(Response::MemberRemove(_)))
    }

    /// Holds the response to the proposal at `index`, for which `must_defer` returned true.
    pub fn defer(&mut self, index: LogIndex, response: DeferredResponse) {
        if let OwnRemoval::Unconfirmed { responses } = &mut self.own_removal {
            responses.push(response);
        } else {
            self.removals.push((index, response));
        }
    }

    /// Returns the responses to member removals up to an index that a quorum has acknowledged.
    pub fn take_acknowledged(&mut self, up_to: LogIndex) -> Vec<DeferredResponse> {
        let removals = self.removals.extract_if(.., |(index, _)| *index <= up_to);
        removals.map(|(_, response)| response).collect()
    }

    pub fn is_terminating(&self) -> bool {
        self.terminate_at.is_some()
    }

    pub fn is_removed(&self) -> bool {
        !matches!(self.own_removal, OwnRemoval::None)
    }

    pub fn has_started(&self) -> bool {
        self.is_terminating() || self.is_removed()
    }

    pub fn termination_deadline(&self) -> Option<Instant> {
        self.terminate_at.min(self.idle_at)
    }

    pub fn removal_deadline(&self) -> Option<Instant> {
        match self.own_removal {
            OwnRemoval::Confirmed { halt_at } => Some(halt_at),
            OwnRemoval::None | OwnRemoval::Unconfirmed { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_election_timeout_does_not_outlast_the_stop() {
        let mut shutdown = Shutdown::new(Duration::from_secs(50));
        shutdown.on_terminate(Instant::ZERO);
        shutdown.set_needs_successor(true);
        assert!(!shutdown.must_halt(false, Instant::ZERO.after(IDLE_TIME)));
        assert!(shutdown.must_halt(false, Instant::ZERO.after(TERMINATION_TIME_MAX)));
    }
}
