//! Automatic compaction with etcd's rules. Every member takes samples of the revision, so that a
//! new leader has a complete window. Only the leader proposes compactions.
//!
//! - *Periodic* mode keeps the history of a period. The sampling interval is a tenth of the period,
//!   or 6 minutes for periods above one hour. A compaction uses the oldest sample, which is one
//!   period and one interval old. The first compaction is due after one period, and further ones
//!   after each period or hour, whichever is shorter. A failed compaction is repeated at the next
//!   sample.
//! - *Revision* mode keeps a number of revisions. Every five minutes, it compacts to the current
//!   revision minus that number.
//!
//! Invariant: the same revision is not compacted twice.

use std::{collections::VecDeque, time::Duration};

use crate::{kernel::Instant, mvcc::Store};

/// Maximum time between two compactions in periodic mode.
const PERIOD_MAX: Duration = Duration::from_hours(1);
/// Number of samples per period, or per hour if the period is longer.
const SAMPLES: u32 = 10;

/// Amount of history that the automatic compaction keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AutoCompaction {
    /// Keeps the history of this duration, which is at least `AutoCompaction::PERIOD_MIN`.
    Periodic { keep: Duration },
    /// Keeps this number of revisions, and checks at this interval.
    Revision { keep: i64, every: Duration },
}

impl AutoCompaction {
    /// Shortest period. Limits the sampling to once per millisecond.
    pub const PERIOD_MIN: Duration = Duration::from_millis(10);

    fn sample_interval(self) -> Duration {
        match self {
            Self::Periodic { keep } => keep.max(Self::PERIOD_MIN).min(PERIOD_MAX) / SAMPLES,
            Self::Revision { every, .. } => every.max(Duration::from_millis(1)),
        }
    }

    /// Returns the number of samples that cover the period.
    fn window(self) -> usize {
        match self {
            Self::Periodic { keep } => {
                let samples = keep.as_nanos() / self.sample_interval().as_nanos() + 1;
                usize::try_from(samples).unwrap_or(usize::MAX)
            }
            Self::Revision { .. } => 1,
        }
    }
}

/// Samples of the revision, and the state of the last compaction.
#[derive(Debug)]
pub struct Compactor {
    kind: AutoCompaction,
    next: Option<Instant>,
    samples: VecDeque<i64>,
    /// Revision of the last automatic compaction. `last_at` is the time of its proposal.
    last: i64,
    last_at: Instant,
    /// Whether no compaction has been proposed yet. The first one waits for a full period.
    first: bool,
    /// Revision and time of a proposal that has not been confirmed yet.
    last_proposal: Option<(i64, Instant)>,
}

impl Compactor {
    /// Creates a compactor. Its first period starts with the first sample.
    pub fn new(kind: AutoCompaction) -> Self {
        Self {
            kind,
            next: None,
            samples: VecDeque::new(),
            last: 0,
            last_at: Instant::ZERO,
            first: true,
            last_proposal: None,
        }
    }

    /// Returns the time of the next sample. The first one is due at once.
    pub fn deadline(&self) -> Instant {
        self.next.unwrap_or(Instant::ZERO)
    }

    /// Takes a sample if it is due. Returns the revision to compact, if a compaction is due and
    /// this member is the leader.
    pub fn sample_if_due(&mut self, now: Instant, store: &Store, is_leader: bool) -> Option<i64> {
        self.poll(now, store.revision(), store.compact_revision(), is_leader)
    }

    /// Asserts every invariant. `revision` is the current revision of the store.
    pub fn check(&self, revision: i64) {
        assert!(self.samples.len() <= self.kind.window(), "too many samples");
        assert!(
            self.samples.iter().chain([&revision]).is_sorted(),
            "the samples do not ascend to the current revision"
        );
        if let Some((target, _)) = self.last_proposal {
            assert_ne!(target, self.last, "a revision is compacted twice");
        }
    }

    fn poll(
        &mut self,
        now: Instant,
        revision: i64,
        compacted: i64,
        is_leader: bool,
    ) -> Option<i64> {
        let Some(due) = self.next else {
            self.next = Some(now.after(self.kind.sample_interval()));
            self.last_at = now;
            self.sample(revision);
            return None;
        };
        if now < due {
            return None;
        }
        self.next = Some(now.after(self.kind.sample_interval()));
        self.confirm_proposal(compacted);
        let proposal = match self.kind {
            AutoCompaction::Periodic { keep } => self.periodic(keep, now),
            AutoCompaction::Revision { keep, .. } => {
                let target = revision.saturating_sub(keep);
                (target > 0).then_some(target)
            }
        };
        let proposal = proposal.filter(|target| is_leader && *target != self.last);
        if let Some(target) = proposal {
            self.first = false;
            self.last_proposal = Some((target, now));
        }
        self.sample(revision);
        proposal
    }

    /// Starts the next period if the last proposal took effect. A manual compaction to the same or
    /// a later revision counts as well.
    fn confirm_proposal(&mut self, compacted: i64) {
        if let Some((target, at)) = self.last_proposal.take()
            && compacted >= target
        {
            self.last = target;
            self.last_at = at;
        }
    }

    fn periodic(&self, keep: Duration, now: Instant) -> Option<i64> {
        let keep = keep.max(AutoCompaction::PERIOD_MIN);
        let wait = match self.first {
            true => keep,
            false => keep.min(PERIOD_MAX),
        };
        let oldest = match crate::mutant!("clock-compacts-the-newest-sample") {
            true => self.samples.back().copied(),
            false => self.samples.front().copied(),
        };
        match now.since(self.last_at) >= wait {
            true => oldest,
            false => None,
        }
    }

    fn sample(&mut self, revision: i64) {
        self.samples.push_back(revision);
        while self.samples.len() > self.kind.window() {
            self.samples.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000_000_000;

    /// Simulates a compactor while the revision rises by one hundred per minute. Returns the minute
    /// and the revision of each compaction. `fails` selects the minutes in which a proposal has no
    /// effect.
    fn run(
        kind: AutoCompaction,
        minutes: u64,
        is_leader: impl Fn(u64) -> bool,
        fails: impl Fn(u64) -> bool,
    ) -> Vec<(u64, i64)> {
        let mut compactor = Compactor::new(kind);
        let (mut compacted, mut done) = (-1, Vec::new());
        // Ten calls per minute, because steps also happen for other reasons.
        for tick in 0..=minutes * 10 {
            let now = Instant::from_nanos(tick * MINUTE / 10);
            let revision = 1 + (tick * 10).cast_signed();
            let minute = tick / 10;
            if let Some(target) = compactor.poll(now, revision, compacted, is_leader(minute)) {
                done.push((minute, target));
                if !fails(minute) {
                    compacted = target;
                }
            }
        }
        done
    }

    fn minutes(count: u64) -> Duration {
        Duration::from_nanos(count * MINUTE)
    }

    #[test]
    fn hourly_compaction_keeps_one_hour() {
        let kind = AutoCompaction::Periodic { keep: minutes(60) };
        let done = run(kind, 190, |_| true, |_| false);
        assert_eq!(done, [(60, 1), (120, 5401), (180, 11_401)]);
    }

    #[test]
    fn long_periods_compact_hourly() {
        let kind = AutoCompaction::Periodic { keep: minutes(180) };
        let done = run(kind, 310, |_| true, |_| false);
        assert_eq!(done, [(180, 1), (240, 5401), (300, 11_401)]);
    }

    #[test]
    fn short_periods_compact_once_per_period() {
        let kind = AutoCompaction::Periodic { keep: minutes(10) };
        let done = run(kind, 35, |_| true, |_| false);
        assert_eq!(done, [(10, 1), (20, 901), (30, 1901)]);
    }

    #[test]
    fn failed_compactions_are_retried() {
        let kind = AutoCompaction::Periodic { keep: minutes(10) };
        let done = run(kind, 24, |_| true, |minute| (10..13).contains(&minute));
        assert_eq!(done, [(10, 1), (11, 1), (12, 101), (13, 201), (23, 1201)]);
    }

    #[test]
    fn a_new_leader_compacts_without_delay() {
        let kind = AutoCompaction::Periodic { keep: minutes(10) };
        let done = run(kind, 30, |minute| minute >= 17, |_| false);
        assert_eq!(done, [(17, 601), (27, 1601)]);
    }

    #[test]
    fn revision_mode_keeps_a_number_of_revisions() {
        let every = Duration::from_secs(300);
        let keep = AutoCompaction::Revision { keep: 1000, every };
        let done = run(keep, 21, |_| true, |minute| minute == 15);
        assert_eq!(done, [(10, 1), (15, 501), (20, 1001)]);
        let still = AutoCompaction::Revision {
            keep: 1_000_000,
            every,
        };
        assert_eq!(run(still, 60, |_| true, |_| false), []);
    }

    #[test]
    fn unchanged_stores_are_compacted_once() {
        let keep = Duration::from_secs(10);
        let mut compactor = Compactor::new(AutoCompaction::Periodic { keep });
        let mut done = Vec::new();
        for second in 0..100 {
            let now = Instant::from_nanos(second * 1_000_000_000);
            let compacted = if done.is_empty() { -1 } else { 7 };
            done.extend(compactor.poll(now, 7, compacted, true));
        }
        assert_eq!(done, [7]);
    }
}
