//! Writes to the log on the event loop's thread, if no other client is active.
//!
//! Passing a write to its I/O queue and receiving the completion takes two thread switches, which
//! last about as long as a sync of a fast disk. They allow other requests to be processed
//! meanwhile, and have no benefit if there are none. If a step received a single call, or the
//! writes of a whole group (see `group_commit`), and its only effect is one log write, the host
//! therefore defers this write until the event loop would wait. If no event has arrived by then,
//! the event loop runs the write itself.
//!
//! Events that arrive during such a write wait for its completion. Invariants: a write is not
//! deferred if another effect of the step would wait for it, or while the queue has operations. If
//! recent writes were slow on average, the next `QUEUED_WRITES` writes use the queue, which limits
//! the delays on slow disks. A single slow write has no such effect, because it occurs a few times
//! in a thousand on fast disks as well.

use std::time::Duration;

use fated_core::kernel::{DiskOp, Effect, Event, Ticket, effect::LogLine};
use fated_platform::failpoint;

/// Average duration above which writes use the I/O queue.
const AVERAGE_DURATION_MAX: Duration = Duration::from_millis(1);
/// Divisor for the weight of one write in the moving average.
const AVERAGE_WEIGHT: u32 = 16;
/// Number of writes that use the queue after the average was too high.
const QUEUED_WRITES: u32 = 200;
/// Maximum size of a write on the event loop. Larger ones use the queue.
const BYTES_MAX: usize = 16 * 1024;

/// Decides whether the event loop runs the log write of a step.
#[derive(Debug, Default)]
pub(super) struct InlineWritePolicy {
    /// Whether the step received one call or a whole group, and has had no other effects yet.
    is_eligible: bool,
    deferred: Option<(Ticket, DiskOp)>,
    queued_writes_left: u32,
    /// Moving average of the duration of writes. Initially zero.
    average_duration: Duration,
}

impl InlineWritePolicy {
    /// Starts a step with these events. `is_group` is whether they are the writes of all writers.
    pub(super) fn begin_step(&mut self, events: &[Event], is_group: bool) {
        assert!(
            self.deferred.is_none(),
            "a deferred write was not submitted"
        );
        // Tests with failpoints observe the event loop while a disk operation hangs, so they need
        // the queue.
        let needs_queue = failpoint::in_use();
        self.is_eligible = !needs_queue && (is_group || matches!(events, [Event::Call { .. }]));
    }

    /// Defers a write if the event loop may run it. Returns operations that are not deferred.
    /// `idle` is whether the queue of the log has no operations.
    pub(super) fn try_defer(&mut self, ticket: Ticket, op: DiskOp, idle: bool) -> Option<DiskOp> {
        let DiskOp::WalWrite { bytes, .. } = &op else {
            return Some(op);
        };
        let small = bytes.len() <= BYTES_MAX;
        if !self.is_eligible || !idle || self.deferred.is_some() || !small {
            return Some(op);
        }
        if self.queued_writes_left > 0 {
            self.queued_writes_left -= 1;
            return Some(op);
        }
        self.deferred = Some((ticket, op));
        None
    }

    /// Records another effect of the step. Returns the deferred write if this effect would wait for
    /// it.
    pub(super) fn on_effect(&mut self, effect: &Effect) -> Option<(Ticket, DiskOp)> {
        let is_independent = match effect {
            Effect::Log(LogLine { .. }) | Effect::Ready | Effect::Halt(_) => true,
            // Segments are created and removed on a different I/O queue.
            Effect::Disk { op, .. } => {
                matches!(op, DiskOp::WalPrepare { .. } | DiskOp::WalRemove { .. })
            }
            Effect::Link(_) | Effect::Reply { .. } | Effect::Stream { .. } => false,
        };
        if is_independent {
            return None;
        }
        if self.deferred.is_some() || !matches!(effect, Effect::Disk { .. }) {
            self.is_eligible = false;
        }
        self.deferred.take()
    }

    /// Removes and returns the deferred write.
    pub(super) fn take(&mut self) -> Option<(Ticket, DiskOp)> {
        self.is_eligible = false;
        self.deferred.take()
    }

    /// Records the duration of a write on the event loop.
    pub(super) fn record_duration(&mut self, time: Duration) {
        self.average_duration =
            self.average_duration - self.average_duration / AVERAGE_WEIGHT + time / AVERAGE_WEIGHT;
        if self.average_duration > AVERAGE_DURATION_MAX {
            self.queued_writes_left = QUEUED_WRITES;
            self.average_duration = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fated_core::kernel::{CallId, Credentials, Request, SegmentId};

    use super::*;

    fn is_kept(lone: &mut InlineWritePolicy) -> bool {
        let call = Event::Call {
            call: CallId::new(1),
            credentials: Credentials::default(),
            request: Request::Health,
        };
        lone.begin_step(&[call], false);
        let op = DiskOp::WalWrite {
            segment: SegmentId::new(1),
            offset: 0,
            bytes: Bytes::from_static(b"x"),
            sync: true,
        };
        lone.try_defer(Ticket::new(1), op, true);
        lone.take().is_some()
    }

    /// Goal: after several slow writes the queue is used for a while, but not after a single one.
    #[test]
    fn slow_writes_switch_to_the_queue() {
        let mut lone = InlineWritePolicy::default();
        for round in 1..200 {
            assert!(is_kept(&mut lone));
            let slow = round % 20 == 0;
            lone.record_duration(Duration::from_micros(if slow { 6000 } else { 80 }));
        }
        let mut slow = 0;
        while is_kept(&mut lone) {
            lone.record_duration(Duration::from_millis(4));
            slow += 1;
        }
        assert!((1..=6).contains(&slow), "{slow} slow writes in a row");
        let away = (1..).take_while(|_| !is_kept(&mut lone)).count();
        assert_eq!(away + 1, QUEUED_WRITES as usize);
    }
}
