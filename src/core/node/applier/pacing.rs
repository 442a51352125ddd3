//! Admits requests that read much within one step, at a rate that leaves time for other calls.
//!
//! A limit for each request is not enough, because a client can send thousands of them at once. So
//! each costly request adds its estimated duration to a backlog, which shrinks as time passes.
//! While the backlog exceeds `BACKLOG_MAX`, further costly requests fail with TooManyRequests
//! before they have any effect, and the API layer retries them.
//!
//! A transaction that examines more than `STEP_VISITS_MAX` keys pauses, and continues in the next
//! step. One that writes does so for its estimate, while the frontend holds back the proposal.
//! Further costly requests fail meanwhile, so at most one is paused.
//!
//! Invariant: the backlog exceeds `BACKLOG_MAX` by at most the cost of one request.

use std::time::Duration;

use fated_proto::fated::command::command::Body;

use super::{Applier, Mail, transactions::StepTxn};
use crate::{
    apply::{
        read_limits::{self, is_counted_txn},
        txn,
    },
    backend::Backend,
    bound,
    kernel::{ApiError, CallId, Context, Fault, Instant, Request},
    mvcc::{ReadBudget, ReadCost},
    node::mail::FrontendInput,
};

/// Estimated work that may be admitted at once. Far below an election timeout.
const BACKLOG_MAX: Duration = Duration::from_millis(50);
/// Estimated time to examine one entry of the index.
const NANOS_PER_KEY: usize = 20;
/// Estimated time to find and check one record. It is up to five times longer for scattered ones.
const NANOS_PER_RECORD: usize = 200;
/// Estimated number of bytes that are read in one nanosecond.
const BYTES_PER_NANO: usize = 2;
/// Cost up to which a request is always admitted: about 0.1 ms.
const CHEAP_MAX: ReadCost = ReadCost {
    keys: 4096,
    bytes: 128 * 1024,
};
/// Number of index entries after which a transaction pauses. They take about 3 ms, and 8 MiB of
/// records count the same.
const STEP_VISITS_MAX: usize = 128 * 1024;

/// Backlog of the costly requests that this member has admitted.
#[derive(Debug, Default)]
pub(super) struct ReadPacer {
    /// Time at which the backlog is empty.
    idle_at: Option<Instant>,
    paused: Option<Box<(PacedCall, PausedWork)>>,
}

/// Cost that one request is permitted.
#[derive(Debug)]
pub(super) struct ReadAllowance {
    pub budget: ReadBudget,
    /// Whether only a cheap request is permitted.
    pub is_reduced: bool,
    /// Time at which the earlier backlog is empty.
    start: Instant,
}

/// Call that may pause.
pub(super) type PacedCall = (CallId, ReadAllowance);

/// Remaining work of a paused transaction.
#[derive(Debug)]
pub(super) enum PausedWork {
    Read(Box<StepTxn>),
    /// Write, and the number of its operations that are estimated.
    Estimate(Box<Request>, usize),
}

impl ReadAllowance {
    /// Returns the number of index entries after which the request pauses.
    pub fn visits_max(&self) -> usize {
        match self.is_reduced {
            true => usize::MAX,
            false => bound!("txn step_visits", STEP_VISITS_MAX),
        }
    }
}

fn cheap_max() -> ReadCost {
    ReadCost {
        keys: bound!("pacing cheap_keys", CHEAP_MAX.keys),
        ..CHEAP_MAX
    }
}

impl ReadPacer {
    /// Runs `read` between `begin` and `finish`.
    pub fn run<T>(
        &mut self,
        now: Instant,
        delayed_until: Instant,
        read: impl FnOnce(&mut ReadBudget) -> T,
    ) -> Result<T, ApiError> {
        let mut allowance = self.begin(now, delayed_until);
        let output = read(&mut allowance.budget);
        self.finish(&allowance).map(|()| output)
    }

    /// Returns the cost that is currently permitted. It is reduced before `delayed_until`.
    pub fn begin(&self, now: Instant, delayed_until: Instant) -> ReadAllowance {
        let start = self.idle_at.map_or(now, |at| at.max(now));
        let is_reduced = start.since(now) > BACKLOG_MAX || now < delayed_until || self.has_paused();
        let mut budget = ReadBudget::new(match is_reduced {
            true => cheap_max(),
            false => read_limits::cost_max(),
        });
        if !is_reduced {
            budget.compared_allowance = read_limits::COMPARED_KEYS_MAX;
        }
        ReadAllowance {
            budget,
            is_reduced,
            start,
        }
    }

    /// Adds a request to the backlog. Returns an error if it has exceeded its budget.
    pub fn finish(&mut self, allowance: &ReadAllowance) -> Result<(), ApiError> {
        let (budget, cheap_max) = (&allowance.budget, cheap_max());
        let ReadCost { keys, bytes } = budget.used;
        if !allowance.is_reduced && (keys > cheap_max.keys || bytes > cheap_max.bytes) {
            let nanos = keys * bound!("pacing nanos_per_key", NANOS_PER_KEY)
                + budget.records * NANOS_PER_RECORD
                + bytes / BYTES_PER_NANO;
            self.idle_at = Some(allowance.start.after(Duration::from_nanos(nanos as u64)));
        }
        match (budget.is_exceeded(), allowance.is_reduced) {
            (false, _) => Ok(()),
            (true, true) => Err(ApiError::TooManyRequests),
            (true, false) => Err(read_limits::error_of(budget)),
        }
    }

    pub fn has_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// Keeps a transaction for the next step.
    pub fn pause(&mut self, call: PacedCall, work: PausedWork) {
        let earlier = self.paused.replace(Box::new((call, work)));
        assert!(earlier.is_none(), "a reduced request does not pause");
    }

    /// Drops the paused transaction if its call has ended.
    pub fn on_call_ended(&mut self, call: CallId) {
        if let Some(paused) = self.paused.take_if(|paused| paused.0.0 == call) {
            // Otherwise a client could cancel many of them in one step, at no cost.
            let _ = self.finish(&paused.0.1);
        }
    }
}

impl<B: Backend> Applier<B> {
    /// Replaces a write by an invalid request if it reads too much, or would create a record that
    /// is too large. Called before the frontend receives the request. Returns the size of the
    /// stored values that it writes again.
    pub fn admit_write(&mut self, request: &mut Request, now: Instant) -> usize {
        let (machine, until) = (&self.machine, self.writes_delayed_until(now));
        let admitted = if let Request::Auth(auth) = request {
            machine.check_grant(auth)
        } else if read_limits::is_counted(request)
            && !matches!(request, Request::Txn(request) if txn::is_read_only(request))
        {
            self.pacer
                .run(now, until, |budget| machine.estimate_write(request, budget))
        } else if let Request::Alarm(alarm) = request {
            machine.alarms().check_limit(alarm)
        } else {
            Ok(())
        };
        self.record_admission(request, admitted)
    }

    /// Like `admit_write`, but the estimate of a transaction may pause. Also returns true in that
    /// case, and the frontend later receives the command or an error.
    pub(in crate::node) fn admit_call(
        &mut self,
        call: CallId,
        request: &mut Request,
        now: Instant,
    ) -> (usize, bool) {
        if !matches!(request, Request::Txn(it) if is_counted_txn(it) && !txn::is_read_only(it)) {
            return (self.admit_write(request, now), false);
        }
        let allowance = self.pacer.begin(now, self.writes_delayed_until(now));
        let admitted = self.continue_estimate((call, allowance), request, 0);
        let copied_bytes = self.record_admission(request, admitted.unwrap_or(Ok(())));
        (copied_bytes, admitted.is_none())
    }

    pub(in crate::node) fn has_paused_txn(&self) -> bool {
        self.pacer.has_paused()
    }

    /// Runs the next slice of the paused transaction, if there is one.
    pub(super) fn continue_paused(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        let (paced, request, counted) = match self.pacer.paused.take().map(|it| *it) {
            None => return Ok(()),
            Some((paced, PausedWork::Read(txn))) => return self.resume_txn(paced, *txn, cx),
            Some((paced, PausedWork::Estimate(request, counted))) => (paced, request, counted),
        };
        let call = paced.0;
        let input = match (self.continue_estimate(paced, &request, counted), *request) {
            (None, _) => return Ok(()),
            (Some(Ok(())), Request::Txn(txn)) => FrontendInput::Decided {
                call,
                body: Body::Txn(txn),
            },
            (Some(Ok(())), _) => unreachable!("only a transaction pauses"),
            (Some(Err(error)), _) => FrontendInput::Answer {
                call,
                result: Err(error),
            },
        };
        cx.send(Mail::Frontend(input));
        Ok(())
    }

    /// Returns the time before which only cheap writes are admitted. Costly ones can take longer
    /// than their estimate, so they also wait while earlier ones may be among overdue entries.
    fn writes_delayed_until(&self, now: Instant) -> Instant {
        let overdue = self.held_since().filter(|at| now.since(*at) > BACKLOG_MAX);
        match overdue.zip(self.pacer.idle_at) {
            Some((held_at, idle_at)) if held_at <= idle_at.after(BACKLOG_MAX) => {
                now.after(BACKLOG_MAX)
            }
            Some(_) | None => self.step_budget.delayed_until,
        }
    }

    /// Runs a slice of an estimate. Returns `None` if it has paused.
    fn continue_estimate(
        &mut self,
        (call, mut allowance): PacedCall,
        request: &Request,
        mut counted: usize,
    ) -> Option<Result<(), ApiError>> {
        let visits_max = allowance.visits_max();
        let limits = (&mut allowance.budget, visits_max);
        if self.machine.estimate_slice(request, &mut counted, limits) {
            return Some(self.pacer.finish(&allowance));
        }
        let work = PausedWork::Estimate(Box::new(request.clone()), counted);
        self.pacer.pause((call, allowance), work);
        None
    }

    /// Marks a rejected request as invalid. Returns the size of the values that a valid one copies.
    fn record_admission(&self, request: &mut Request, admitted: Result<(), ApiError>) -> usize {
        if let Err(error) = admitted {
            let rejected = std::mem::replace(request, Request::Health);
            *request = Request::Invalid(error, Box::new(rejected));
        }
        self.machine.copied_bytes(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pacer: &mut ReadPacer, millis: u64, bytes: usize) -> Result<(), ApiError> {
        let now = Instant::ZERO.after(Duration::from_millis(millis));
        pacer.run(now, Instant::ZERO, |budget| budget.used.bytes = bytes)
    }

    /// Goal: a burst of costly reads is cut off, cheap ones pass, and the backlog ends by itself.
    #[test]
    fn costly_reads_wait_for_the_backlog() {
        let mut pacer = ReadPacer::default();
        // Each read counts 20 ms.
        let burst: Vec<_> = (0..5).map(|_| read(&mut pacer, 0, 40_000_000)).collect();
        let busy = Err(ApiError::TooManyRequests);
        assert_eq!(burst, [Ok(()), Ok(()), Ok(()), busy, busy]);
        assert_eq!(read(&mut pacer, 0, 100_000), Ok(()));
        assert_eq!(read(&mut pacer, 9, 40_000_000), busy);
        assert_eq!(read(&mut pacer, 10, 40_000_000), Ok(()));
    }

    /// Goal: requests beyond the limit cannot be used to keep the member busy.
    #[test]
    fn a_rejected_read_counts_too() {
        let mut pacer = ReadPacer::default();
        let too_much = read_limits::cost_max().bytes + 1;
        assert_eq!(
            read(&mut pacer, 0, too_much),
            Err(ApiError::ResponseTooLarge)
        );
        assert_eq!(
            read(&mut pacer, 0, too_much),
            Err(ApiError::TooManyRequests)
        );
    }
}
