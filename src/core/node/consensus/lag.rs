//! Measures how long the log on a leader's own disk has been behind its commit index.
//!
//! Followers can commit entries without the leader's disk, but the leader applies only entries that
//! are durable in its own log. If its disk is slower than the load, every write completes in time,
//! while reads and lease renewals wait longer and longer.
//!
//! The leader samples its commit index. It is behind while an entry that was committed at least
//! `tolerance` ago is not durable. The lag of a leader that is not behind restarts with each write.
//!
//! Invariant: there is no lag if every quorum includes the leader, as with one or two voters.

use std::{collections::VecDeque, time::Duration};

use crate::kernel::{Instant, LogIndex};

/// Maximum number of samples within the tolerance. The lag is underestimated by one such interval.
const SAMPLES_PER_TOLERANCE: u32 = 8;

/// Tracks the committed entries that are not durable on this member.
#[derive(Debug)]
pub(super) struct LogLag {
    tolerance: Duration,
    /// Commit indexes above the durable index, with the time of each sample, in ascending order.
    commits: VecDeque<(LogIndex, Instant)>,
    since: Option<Instant>,
}

impl LogLag {
    /// Creates a tracker for which entries may become durable `tolerance` after their commit.
    pub(super) fn new(tolerance: Duration) -> Self {
        Self {
            tolerance,
            commits: VecDeque::new(),
            since: None,
        }
    }

    /// Records the current indexes of a leader.
    pub(super) fn update(&mut self, committed: LogIndex, durable: LogIndex, now: Instant) {
        if committed <= durable {
            return self.clear();
        }
        let is_overdue = |at: Instant| now.since(at) >= self.tolerance;
        // Of the overdue samples, only the latest decides when the leader is no longer behind.
        while let Some((index, _)) = self.commits.front()
            && (*index <= durable || self.commits.get(1).is_some_and(|(_, at)| is_overdue(*at)))
        {
            self.commits.pop_front();
        }
        let interval = self.tolerance / SAMPLES_PER_TOLERANCE;
        let latest = self.commits.back();
        if latest.is_none_or(|(index, at)| *index < committed && now.since(*at) >= interval) {
            self.commits.push_back((committed, now));
        }
        let oldest = self.commits.front().map(|(_, at)| *at);
        if self.since.is_none() || !oldest.is_some_and(is_overdue) {
            self.since = oldest;
        }
    }

    /// Discards all samples.
    pub(super) fn clear(&mut self) {
        self.commits.clear();
        self.since = None;
    }

    /// Returns the commit time of the oldest entry that is not durable. While the leader is behind,
    /// returns that of the entry with which it fell behind.
    pub(super) fn since(&self) -> Option<Instant> {
        self.since
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: u64 = 1_000_000;

    /// Commits one entry per millisecond for five seconds, each durable `delay_ms` later. Returns
    /// the longest lag in milliseconds.
    fn longest_lag_ms(delay_ms: u64) -> u128 {
        let mut lag = LogLag::new(Duration::from_millis(500));
        let mut longest = 0;
        for ms in 0..5_000 {
            let now = Instant::from_nanos(ms * MILLI);
            let durable = LogIndex::new(ms.saturating_sub(delay_ms));
            lag.update(LogIndex::new(ms), durable, now);
            assert!(lag.commits.len() <= SAMPLES_PER_TOLERANCE as usize + 2);
            longest = longest.max(lag.since().map_or(0, |since| now.since(since).as_millis()));
        }
        longest
    }

    /// Goal: a constant delay counts from its start only if it exceeds the tolerance, and the
    /// number of samples is bounded.
    #[test]
    fn only_a_delay_above_the_tolerance_accumulates() {
        assert_eq!(longest_lag_ms(0), 0);
        assert!((300..=400).contains(&longest_lag_ms(400)));
        assert!(longest_lag_ms(600) > 4_900);
        assert!(longest_lag_ms(10_000) > 4_900);
    }
}
