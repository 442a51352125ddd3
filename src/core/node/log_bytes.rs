//! Counts the bytes in the log. Besides the number of entries, the bytes decide when the log is
//! compacted and how much of it stays for slow members. This bounds the log if values are large.
//!
//! Invariant: `points` is ordered by index and by bytes.

use std::collections::VecDeque;

use crate::{bound, kernel::LogIndex, raft::Entry};

/// Cumulative size of the applied entries, with their positions in the log.
#[derive(Debug, Default)]
pub struct LogBytes {
    total: u64,
    /// The total at the last snapshot record.
    snapshot_at: u64,
    /// The total after each applied run of entries that may still be in the log.
    points: VecDeque<(LogIndex, u64)>,
}

impl LogBytes {
    /// Counts the entries of a log that was read from disk, so that a restart does not reset the
    /// limit.
    pub fn from_entries(entries: &[Entry], snapshot_at: LogIndex, applied: LogIndex) -> Self {
        let mut log = Self::default();
        for entry in entries.iter().take_while(|entry| entry.id.index <= applied) {
            log.applied(entry.id.index, entry.data.len() as u64);
            if entry.id.index <= snapshot_at {
                log.snapshot_at = log.total;
            }
        }
        log
    }

    /// Adds the `bytes` of newly applied entries up to `index`.
    pub fn applied(&mut self, index: LogIndex, bytes: u64) {
        self.total += bytes;
        self.points.push_back((index, self.total));
    }

    /// Returns true if the entries applied since the last snapshot record reach the size limit, so
    /// that the log should be compacted early.
    pub fn is_due(&self) -> bool {
        self.total - self.snapshot_at >= bound!(limits::LOG_BYTES_MAX)
    }

    /// Notes a new snapshot record. Returns the index up to which the log must be compacted to
    /// respect the size limit.
    pub fn snapshot(&mut self) -> LogIndex {
        self.snapshot_at = self.total;
        let allowed = self.total.saturating_sub(bound!(limits::LOG_BYTES_MAX));
        let mut point = LogIndex::ZERO;
        while let Some((index, _)) = self.points.pop_front_if(|(_, total)| *total <= allowed) {
            point = index;
        }
        point
    }

    /// Drops the points up to `up_to`, which are no longer in the log.
    pub fn compacted(&mut self, up_to: LogIndex) {
        while let Some((index, _)) = self.points.front()
            && *index <= up_to
        {
            self.points.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        kernel::{EntryId, Term, limits},
        raft::EntryKind,
    };

    #[test]
    fn the_log_size_is_restored_at_start() {
        let entries = (1..=9).map(|index| Entry {
            id: EntryId {
                term: Term::new(1),
                index: LogIndex::new(index),
            },
            kind: EntryKind::Normal,
            data: vec![0; 10].into(),
        });
        let entries: Vec<_> = entries.collect();
        let log = LogBytes::from_entries(&entries, LogIndex::new(3), LogIndex::new(7));
        assert_eq!((log.total, log.snapshot_at, log.points.len()), (70, 30, 7));
    }

    #[test]
    fn the_log_size_is_bounded() {
        let mut log = LogBytes::default();
        let piece = limits::LOG_BYTES_MAX / 4;
        for index in 1..=4 {
            assert!(!log.is_due());
            log.applied(LogIndex::new(index), piece);
        }
        assert!(log.is_due());
        assert_eq!(log.snapshot(), LogIndex::ZERO, "all of it fits");
        for index in 5..=8 {
            log.applied(LogIndex::new(index), piece);
        }
        assert!(log.is_due());
        assert_eq!(log.snapshot(), LogIndex::new(4), "the last four pieces fit");
        log.compacted(LogIndex::new(8));
        assert!(log.points.is_empty());
    }
}
