//! Admits requests that read much within one step, at a rate that leaves time for other calls.
//!
//! A limit for each request is not enough, because a client can send thousands of them at once. So
//! each costly request adds its estimated duration to a backlog, which shrinks as time passes.
//! While the backlog exceeds `BACKLOG_MAX`, further costly requests fail with TooManyRequests
//! before they have any effect, and the API layer retries them.
//!
//! Invariant: the backlog exceeds `BACKLOG_MAX` by at most the cost of one request.

use std::time::Duration;

use super::Applier;
use crate::{
    apply::{read_limits, txn},
    backend::Backend,
    bound,
    kernel::{ApiError, Instant, Request},
    mvcc::{ReadBudget, ReadCost},
};

/// Estimated work that may be admitted at once. Far below an election timeout.
const BACKLOG_MAX: Duration = Duration::from_millis(50);
/// Estimated time to examine one entry of the index.
const NANOS_PER_KEY: usize = 20;
/// Estimated number of bytes that are read in one nanosecond.
const BYTES_PER_NANO: usize = 2;
/// Cost up to which a request is always admitted: about 0.1 ms.
const CHEAP_MAX: ReadCost = ReadCost {
    keys: 4096,
    bytes: 128 * 1024,
};

/// Backlog of the costly requests that this member has admitted.
#[derive(Debug, Default)]
pub(super) struct ReadPacer {
    /// Time at which the backlog is empty.
    idle_at: Option<Instant>,
}

impl ReadPacer {
    /// Runs `read` with a budget for the cost that is currently permitted. Returns an error if it
    /// exceeds the budget. Only cheap requests are permitted before `delayed_until`.
    pub fn run<T>(
        &mut self,
        now: Instant,
        delayed_until: Instant,
        read: impl FnOnce(&mut ReadBudget) -> T,
    ) -> Result<T, ApiError> {
        let idle_at = self.idle_at.map_or(now, |at| at.max(now));
        let is_busy = idle_at.since(now) > BACKLOG_MAX || now < delayed_until;
        let cheap_max = ReadCost {
            keys: bound!("pacing cheap_keys", CHEAP_MAX.keys),
            ..CHEAP_MAX
        };
        let mut budget = ReadBudget::new(match is_busy {
            true => cheap_max,
            false => read_limits::cost_max(),
        });
        if !is_busy {
            budget.compared_allowance = read_limits::COMPARED_KEYS_MAX;
        }
        let output = read(&mut budget);
        let ReadCost { keys, bytes } = budget.used;
        if !is_busy && (keys > cheap_max.keys || bytes > cheap_max.bytes) {
            let nanos =
                keys * bound!("pacing nanos_per_key", NANOS_PER_KEY) + bytes / BYTES_PER_NANO;
            self.idle_at = Some(idle_at.after(Duration::from_nanos(nanos as u64)));
        }
        match (budget.is_exceeded(), is_busy) {
            (false, _) => Ok(output),
            (true, true) => Err(ApiError::TooManyRequests),
            (true, false) => Err(read_limits::error_of(&budget)),
        }
    }
}

impl<B: Backend> Applier<B> {
    /// Replaces a write by an invalid request if it reads too much, or would create a record that
    /// is too large. Called before the frontend receives the request. Returns the size of the
    /// stored values that it writes again.
    pub fn admit_write(&mut self, request: &mut Request, now: Instant) -> usize {
        let (machine, until) = (&self.machine, self.step_budget.delayed_until);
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
        if let Err(error) = admitted {
            let rejected = std::mem::replace(request, Request::Health);
            *request = Request::Invalid(error, Box::new(rejected));
        }
        machine.copied_bytes(request)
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
