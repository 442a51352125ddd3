//! Records the progress of the member after each step, and derives the waits of a call from it.
//!
//! A call itself records only its start. If it turns out to be slow, or is traced, its interval is
//! compared with the steps in which the log became durable, entries were committed and applied, and
//! read barriers ended. Other calls therefore cost nothing.
//!
//! Older steps are thinned out, so that memory is bounded. A time is then wrong by at most
//! 1 / `RESOLUTION` of its age. Invariant: the waits of a call add up to its duration.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use fated_core::kernel::MemberId;

use super::waits::{CallWaits, WaitKind};

/// Number of steps at which they are thinned out. At most three quarters remain.
const STEPS_MAX: usize = 4096;
/// Ratio of the age of a step to the distance below which it may be dropped.
const RESOLUTION: u32 = 64;
/// Distance below which a step may be dropped whatever its age.
const DISTANCE_MIN: Duration = Duration::from_micros(10);
/// Time in which a member that gets a processor again receives the events that have waited.
const CATCH_UP_TIME: Duration = Duration::from_millis(100);

/// One step of the core, with the state of the member after it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepRecord {
    pub start: Instant,
    pub end: Instant,
    pub term: u64,
    pub is_leader: bool,
    /// On a follower its leader, and on a leader the voter with the shortest log, if there is one.
    pub awaited: Option<MemberId>,
    /// Indexes of the log.
    pub last: u64,
    pub durable: u64,
    pub committed: u64,
    pub applied: u64,
    /// Numbers of read barriers.
    pub barriers_started: u64,
    pub barriers_ended: u64,
    /// Whether further events waited, because the step had as many as it may.
    pub is_full: bool,
    /// Total time for which the member has had work but no processor.
    pub starved: Duration,
}

/// The way of a call through the core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CallPath {
    pub barrier: CallBarrier,
    /// Kind of the work after the barrier: `Apply` or `Read`.
    pub work: WaitKind,
    /// Whether this work may take several steps.
    pub is_long: bool,
}

/// The event for which a call waits before its work begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallBarrier {
    None,
    Commit,
    /// Commit of an entry whose work continues while later entries are applied.
    FirstCommit,
    ReadIndex,
}

/// The recent steps of a member. Clones share them.
#[derive(Clone, Default, Debug)]
pub(crate) struct Timeline(Arc<Mutex<Vec<StepRecord>>>);

impl Timeline {
    /// Adds the latest step.
    pub fn push(&self, step: StepRecord) {
        let mut steps = self.steps();
        if steps.len() >= STEPS_MAX {
            thin_out(&mut steps, step.end);
        }
        steps.push(step);
    }

    /// Returns the waits of a call. `is_answered` is false if it was canceled or has timed out.
    pub(super) fn waits(
        &self,
        (start, end): (Instant, Instant),
        path: CallPath,
        is_answered: bool,
    ) -> CallWaits {
        let steps = self.steps();
        let steps = &steps[..steps.partition_point(|step| step.start < end)];
        let first = steps.partition_point(|step| step.start < start);
        let mut call = CallAnalysis {
            steps,
            end,
            at: start,
            waits: CallWaits::default(),
        };
        let entry = (first..steps.len()).find(|at| !steps[*at].is_full);
        match entry {
            Some(entry) => call.follow(entry, path, is_answered),
            None => call.advance(WaitKind::Queue, end),
        }
        call.charge_processor(start);
        call.waits
    }

    fn steps(&self) -> MutexGuard<'_, Vec<StepRecord>> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

/// Drops each step whose neighbors are close to each other, compared with their age.
fn thin_out(steps: &mut Vec<StepRecord>, now: Instant) {
    let mut kept = 1;
    for at in 1..steps.len() {
        let next_end = steps.get(at + 1).map_or(now, |next| next.end);
        if next_end - steps[kept - 1].end >= DISTANCE_MIN.max((now - next_end) / RESOLUTION) {
            steps[kept] = steps[at];
            kept += 1;
        }
    }
    steps.truncate(kept);
    steps.drain(..kept.saturating_sub(STEPS_MAX * 3 / 4));
}

/// Divides the interval of one call.
struct CallAnalysis<'a> {
    /// Steps that began before the end of the call.
    steps: &'a [StepRecord],
    end: Instant,
    /// End of the part that is already in `waits`.
    at: Instant,
    waits: CallWaits,
}

impl CallAnalysis<'_> {
    /// Follows a call that the step `entry` has received.
    fn follow(&mut self, entry: usize, path: CallPath, is_answered: bool) {
        self.advance(WaitKind::Queue, self.steps[entry].start);
        let last = match path.barrier {
            CallBarrier::None => self.follow_read(entry),
            CallBarrier::Commit => self.follow_write(entry, is_answered),
            CallBarrier::FirstCommit => self.follow_entry(entry, 0),
            CallBarrier::ReadIndex => {
                let released = self.follow_barrier(entry);
                self.follow_read(released)
            }
        };
        if let Some(step) = self.steps.get(last) {
            // A short read that shares its step with entries has waited for them.
            let applies = last > 0 && self.steps[last - 1].applied < step.applied;
            let is_delayed = applies && path.work == WaitKind::Read && !path.is_long;
            self.advance(
                if is_delayed {
                    WaitKind::Queue
                } else {
                    path.work
                },
                step.end,
            );
        }
        self.advance(
            if path.is_long {
                path.work
            } else {
                WaitKind::Queue
            },
            self.end,
        );
    }

    /// Follows a write until its entry is applied, and returns that step.
    fn follow_write(&mut self, entry: usize, is_answered: bool) -> usize {
        let steps = self.steps;
        // The index of the entry is unknown. An answered write was among the entries that were
        // applied last, and all of them were committed and durable at about the same time.
        let applied = steps[steps.len() - 1].applied;
        let earlier = steps.partition_point(|step| step.applied < applied || !is_answered);
        let before = earlier.checked_sub(1).map_or(0, |at| steps[at].applied);
        self.follow_entry(entry, before + 1)
    }

    /// Follows the first entry from `index_min` on that may belong to the call until it is applied,
    /// and returns that step.
    fn follow_entry(&mut self, entry: usize, index_min: u64) -> usize {
        let received = &self.steps[entry];
        let index = (received.last + u64::from(!received.is_leader)).max(index_min);
        let appended = self.first(entry, |step| step.last >= index);
        let durable = self.first(entry, |step| step.durable >= index);
        let committed = self.first(entry, |step| step.committed >= index);
        if !(received.is_leader && self.term_lasts(entry, appended)) {
            self.wait_for_members(WaitKind::Quorum, entry, appended);
        }
        self.wait(WaitKind::LogWrite, entry, durable);
        self.wait_for_members(WaitKind::Quorum, entry, committed);
        self.wait_for_applier(WaitKind::Apply, entry, index)
    }

    /// Follows a linearizable read until its entries are durable here, and returns that step.
    fn follow_barrier(&mut self, entry: usize) -> usize {
        let before = entry.checked_sub(1).map(|at| &self.steps[at]);
        let barrier = before.map_or(0, |step| step.barriers_started) + 1;
        let ended = self.first(entry, |step| step.barriers_ended >= barrier);
        self.wait_for_members(WaitKind::ReadIndex, entry, ended);
        let index = self.steps.get(ended).map_or(0, |step| step.committed);
        let durable = self.first(ended, |step| step.durable >= index);
        self.wait(WaitKind::LogWrite, entry, durable);
        durable
    }

    /// Follows a read that the step `from` has passed to the applier, and returns the step that
    /// serves it. That is a later one if the applier deletes keys in slices.
    fn follow_read(&mut self, from: usize) -> usize {
        let released = |step: &StepRecord| step.committed.min(step.durable);
        let index = self.steps.get(from).map_or(0, released);
        self.wait_for_applier(WaitKind::Queue, from, index)
    }

    /// Counts the time until the step that applies the end of an entry, and returns that step.
    fn wait_for_applier(&mut self, kind: WaitKind, from: usize, index: u64) -> usize {
        let applied = self.first(from, |step| step.applied >= index);
        let until = self.steps.get(applied).map_or(self.end, |step| step.start);
        self.advance(kind, until);
        applied
    }

    /// Returns the first step from `from` on that has made some progress, or the number of steps.
    fn first(&self, from: usize, has_progress: impl Fn(&StepRecord) -> bool) -> usize {
        from + self.steps[from..].partition_point(|step| !has_progress(step))
    }

    /// Returns true if the member had the same leader in both steps.
    fn term_lasts(&self, from: usize, until: usize) -> bool {
        let steps = [from, until.min(self.steps.len() - 1)].map(|at| &self.steps[at]);
        let has_leader = |step: &&StepRecord| step.is_leader || step.awaited.is_some();
        steps[0].term == steps[1].term && steps.iter().all(has_leader)
    }

    fn wait_for_members(&mut self, kind: WaitKind, entry: usize, until: usize) {
        if !self.term_lasts(entry, until) {
            return self.wait(WaitKind::Election, entry, until);
        }
        self.waits.member = self.steps[until.saturating_sub(1).max(entry)].awaited;
        self.wait(kind, entry, until);
    }

    /// Counts the time until the step `until`, which has received the awaited event. The event may
    /// have been ready earlier: during the previous step, or while the member had no processor.
    fn wait(&mut self, kind: WaitKind, entry: usize, until: usize) {
        if until == entry {
            return;
        }
        self.advance(WaitKind::Queue, self.steps[entry].end);
        let Some(step) = self.steps.get(until) else {
            return self.advance(kind, self.end);
        };
        let (previous, waited) = (&self.steps[until - 1], step.start - self.at);
        let (busy, idle) = (previous.end - previous.start, step.start - previous.end);
        let queued = match until - 1 > entry && idle < busy {
            true => busy + idle,
            false => Duration::ZERO,
        };
        let steps = &self.steps[entry..until];
        let earlier = steps.partition_point(|it| {
            // Catching up takes longer by the time without a processor.
            it.end + CATCH_UP_TIME + (step.starved - it.starved) <= step.start
        });
        let starved = step.starved - steps[earlier.saturating_sub(1)].starved;
        let blocked = queued.max(starved);
        self.advance(kind, step.start);
        (self.waits).transfer(kind, WaitKind::Queue, blocked.min(waited));
    }

    /// Counts the time up to `until` as one kind of wait.
    fn advance(&mut self, kind: WaitKind, until: Instant) {
        let until = until.clamp(self.at, self.end);
        self.waits[kind] += until - std::mem::replace(&mut self.at, until);
    }

    /// Takes the time without a processor out of the waits that need one.
    fn charge_processor(&mut self, start: Instant) {
        const BUSY: [WaitKind; 3] = [WaitKind::Queue, WaitKind::Apply, WaitKind::Read];
        let earlier = self.steps.partition_point(|step| step.end <= start);
        let Some((before, last)) = self.steps.get(earlier.max(1) - 1).zip(self.steps.last()) else {
            return;
        };
        let busy: Duration = BUSY.iter().map(|kind| self.waits[*kind]).sum();
        let starved = last.starved.saturating_sub(before.starved).min(busy);
        for kind in BUSY.into_iter().filter(|_| !starved.is_zero()) {
            let share = self.waits[kind].mul_f64(starved.div_duration_f64(busy));
            self.waits.transfer(kind, WaitKind::Processor, share);
        }
    }
}

#[cfg(test)]
mod tests;
