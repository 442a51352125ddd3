//! Compacts the oldest history when the store approaches its quota.
//!
//! Each member samples its revision, and so has a revision whose history is older than the minimum
//! retention. The samples begin at the boot, because the age of stored revisions is unknown. The
//! first compaction removes a quarter of the history. While that is not enough, the next removes
//! half of the rest, and then all that is old enough.
//!
//! A follower proposes only at a higher level than the leader. It does so if its store is larger or
//! its quota smaller, or if the leader has other flags.
//!
//! Invariant: no proposal exceeds a revision that this member had `keep` ago.

use std::{collections::VecDeque, time::Duration};

use super::REPROPOSE_INTERVAL;
use crate::kernel::Instant;

/// Number of samples within the minimum retention.
const SAMPLES: u32 = 10;
/// Shares of the quota in percent from which the leader and a follower compact.
const LEADER_PERCENT: u64 = 80;
const FOLLOWER_PERCENT: u64 = 90;
/// Divisor for the share of the history that the first compaction removes.
const FIRST_SHARE: i64 = 4;

/// Samples of the revision, and the progress of the compactions.
#[derive(Debug)]
pub(super) struct SizeCompactor {
    keep: Duration,
    /// Times and revisions within the minimum retention, oldest first.
    samples: VecDeque<(Instant, i64)>,
    /// Newest revision that is older than the minimum retention.
    old_revision: i64,
    /// Divisor for the share of the history that the next compaction removes.
    share: i64,
    /// Revision of a proposal that has not taken effect, and the time to repeat it.
    proposal: Option<(i64, Instant)>,
}

/// Input of a check.
#[derive(Clone, Copy, Debug)]
pub(super) struct HistoryStatus {
    pub revision: i64,
    pub compacted: i64,
    /// Whether a compaction has removals that are not committed to the backend.
    pub is_compacting: bool,
    /// Used space as a share of the quota, in percent. A rejected request counts as used.
    pub used_percent: u64,
    pub is_leader: bool,
}

impl SizeCompactor {
    /// Creates a compactor that keeps at least the history of `keep`.
    pub fn new(keep: Duration) -> Self {
        Self {
            keep,
            samples: VecDeque::new(),
            old_revision: 0,
            share: FIRST_SHARE,
            proposal: None,
        }
    }

    /// Takes a sample if it is due. Returns the revision of a compaction to propose now, if any.
    pub fn poll(&mut self, now: Instant, status: HistoryStatus) -> Option<i64> {
        self.sample(now, status.revision);
        let is_applied = |(target, _): &mut (i64, Instant)| *target <= status.compacted;
        if self.proposal.take_if(is_applied).is_some() {
            self.share = (self.share / 2).max(1);
        }
        if status.is_compacting {
            return None;
        }
        let level = match status.is_leader {
            true => LEADER_PERCENT,
            false => FOLLOWER_PERCENT,
        };
        if status.used_percent < level {
            self.share = FIRST_SHARE;
            return None;
        }
        if !self.can_free_space(status) || self.proposal.is_some_and(|(_, at)| now < at) {
            return None;
        }
        let oldest = status.compacted.max(1);
        let count = ((status.revision - oldest) / self.share).max(1);
        let target = self.old_revision.min(oldest + count);
        self.proposal = Some((target, now.after(REPROPOSE_INTERVAL)));
        Some(target)
    }

    /// Returns true if a running or a later compaction may free space.
    pub fn can_free_space(&self, status: HistoryStatus) -> bool {
        status.is_compacting || self.old_revision > status.compacted.max(1)
    }

    /// Asserts every invariant. `revision` is the current revision of the store.
    pub fn check(&self, revision: i64) {
        assert!(
            self.samples.len() <= SAMPLES as usize + 1,
            "too many samples"
        );
        let samples = self.samples.iter().map(|(_, revision)| *revision);
        let revisions = [self.old_revision].into_iter().chain(samples);
        assert!(
            revisions.chain([revision]).is_sorted(),
            "the samples do not ascend to the current revision"
        );
    }

    fn sample(&mut self, now: Instant, revision: i64) {
        let newest = self.samples.back();
        if newest.is_none_or(|(at, _)| now.since(*at) > self.keep / SAMPLES) {
            self.samples.push_back((now, revision));
        }
        while let Some((at, revision)) = self.samples.front()
            && now.since(*at) >= self.keep
        {
            self.old_revision = *revision;
            self.samples.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: HistoryStatus = HistoryStatus {
        revision: 1001,
        compacted: -1,
        is_compacting: false,
        used_percent: 85,
        is_leader: true,
    };

    fn at(millis: u64) -> Instant {
        Instant::ZERO.after(Duration::from_millis(millis))
    }

    /// Goal: compactions grow while the store stays full, end at the minimum retention, and begin
    /// small again once there was room.
    #[test]
    fn compactions_grow_up_to_the_minimum_retention() {
        let mut compactor = SizeCompactor::new(Duration::from_secs(10));
        let mut status = FULL;
        assert_eq!(compactor.poll(at(0), status), None);
        status.revision = 1201;
        assert_eq!(compactor.poll(at(9_999), status), None);
        assert!(!compactor.can_free_space(status));
        for expected in [301, 751, 1001] {
            assert_eq!(compactor.poll(at(10_000), status), Some(expected));
            status.compacted = expected;
        }
        assert_eq!(compactor.poll(at(10_000), status), None);
        assert!(!compactor.can_free_space(status));
        let used_percent = 79;
        let roomy = HistoryStatus {
            used_percent,
            ..status
        };
        assert_eq!(compactor.poll(at(20_000), roomy), None);
        assert_eq!(compactor.poll(at(20_000), status), Some(1051));
        compactor.check(status.revision);
    }

    #[test]
    fn a_lost_proposal_is_repeated_and_a_running_compaction_is_awaited() {
        let mut compactor = SizeCompactor::new(Duration::ZERO);
        let proposals = [0, 999, 1000].map(|millis| compactor.poll(at(millis), FULL));
        assert_eq!(proposals, [Some(251), None, Some(251)]);
        let running = HistoryStatus {
            compacted: 1001,
            is_compacting: true,
            ..FULL
        };
        assert_eq!(compactor.poll(at(5000), running), None);
        assert!(compactor.can_free_space(running));
    }

    #[test]
    fn a_follower_proposes_only_at_a_higher_level() {
        let proposal = |used_percent| {
            let status = HistoryStatus {
                used_percent,
                is_leader: false,
                ..FULL
            };
            SizeCompactor::new(Duration::ZERO).poll(at(0), status)
        };
        assert_eq!([89, 90].map(proposal), [None, Some(251)]);
    }
}
