//! Counts the records of each revision, so that a scan of the history detects a missing one.
//!
//! The index finds records by key, but watches and `HashKV` read them by revision. Damage in the
//! structure of the backend can hide intact records from such a scan. Most revisions have exactly
//! one record, so only the others are stored.
//!
//! Invariant: the counts include every record that was loaded or written, also if a compaction has
//! removed it since. A compaction removes no record at or above its revision.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
};

use super::{key_index::shrink_if_sparse, revision::corrupt};
use crate::kernel::DiskError;

/// Size of its records above which a revision is read in parts, like one with many records. A step
/// reads this size in a few milliseconds.
const SMALL_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A main revision, and the number of records up to and including it.
type CountMark = (i64, u64);

/// Numbers of records by revision.
#[derive(Debug)]
pub(super) struct RecordCounts {
    /// Each revision with several records, and the last one of each gap without records. Never
    /// empty.
    marks: VecDeque<CountMark>,
    /// Newest revision with a record.
    last: CountMark,
    /// Oldest revision whose records can be counted.
    first: i64,
    /// Size of the records of the newest revision, in bytes.
    last_bytes: usize,
    /// Revisions with several records that together exceed `SMALL_BYTES_MAX`.
    large: BTreeSet<i64>,
}

impl Default for RecordCounts {
    fn default() -> Self {
        Self {
            marks: VecDeque::from([(-1, 0)]),
            last: (-1, 0),
            first: 0,
            last_bytes: 0,
            large: BTreeSet::new(),
        }
    }
}

impl RecordCounts {
    /// Counts a record. Revisions must not decrease.
    pub fn add(&mut self, main: i64) {
        let (last, total) = self.last;
        self.last = (main, total + 1);
        if main != last {
            self.last_bytes = 0;
        }
        match self.marks.back_mut() {
            _ if main - 1 == last => return,
            Some(mark) if mark.0 == main => *mark = self.last,
            _ if main == last => self.marks.push_back(self.last),
            _ => self.marks.push_back((main - 1, total)),
        }
        self.forget_before(self.first);
    }

    /// Adds the size of the record that was counted last.
    pub fn add_bytes(&mut self, bytes: usize) {
        if self.last_bytes > 0
            && self.last_bytes + bytes > crate::bound!("history small_bytes", SMALL_BYTES_MAX)
        {
            self.large.insert(self.last.0);
        }
        self.last_bytes += bytes;
    }

    /// Frees the memory for the revisions below `first`.
    pub fn forget_before(&mut self, first: i64) {
        self.first = first;
        while self.marks.get(1).is_some_and(|(main, _)| *main < first) {
            self.marks.pop_front();
        }
        shrink_if_sparse(&mut self.marks);
        while self.large.first().is_some_and(|main| *main < first) {
            self.large.pop_first();
        }
    }

    /// Returns the number of records below a revision.
    pub fn below(&self, main: i64) -> u64 {
        let after = self.marks.partition_point(|(marked, _)| *marked < main);
        let (marked, count) = self.marks[after.saturating_sub(1)];
        let (_, limit) = self.marks.get(after).unwrap_or(&self.last);
        let since = u64::try_from(main.saturating_sub(marked).saturating_sub(1)).unwrap_or(0);
        count.saturating_add(since).min(*limit)
    }

    /// Returns the first of these revisions with more than `records_max` records, which must be at
    /// least one, or with several records that together exceed `SMALL_BYTES_MAX`.
    pub fn first_above(&self, revisions: Range<i64>, records_max: u64) -> Option<i64> {
        let start = (self.marks).partition_point(|(main, _)| *main < revisions.start);
        let marked = self.marks.range(start..).map(|(main, _)| *main);
        let mut marked = marked.take_while(|main| *main < revisions.end);
        marked.find(|main| self.within(*main..main + 1) > records_max || self.large.contains(main))
    }

    /// Returns the number of records of revisions that no compaction has reached.
    pub fn within(&self, revisions: Range<i64>) -> u64 {
        self.below(revisions.end)
            .saturating_sub(self.below(revisions.start))
    }
}

/// Returns an error unless a scan of these revisions has found the expected number of records.
pub(super) fn check_count(
    revisions: Range<i64>,
    expected: u64,
    found: usize,
) -> Result<(), DiskError> {
    match expected == found as u64 {
        true => Ok(()),
        false => Err(corrupt(format!(
            "revisions {} to {} have {expected} records, but the store returned {found}",
            revisions.start,
            revisions.end - 1
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: the counts are exact for all combinations of gaps, single and several records.
    #[test]
    fn counts_equal_those_of_a_list() {
        for (pattern, first) in (0..4_u32.pow(5)).flat_map(|it| [(it, -1), (it, 3)]) {
            let size = |main: i64| (pattern >> (2 * main) & 3) as usize;
            let records = (0..5).flat_map(|main| vec![main; size(main)]);
            let records: Vec<i64> = records.collect();
            let mut counts = RecordCounts::default();
            counts.forget_before(first);
            records.iter().for_each(|main| counts.add(*main));
            for main in first..8 {
                let expected = records.iter().filter(|record| **record < main).count();
                assert_eq!(counts.below(main), expected as u64, "{records:?}, {main}");
                let large = (main.max(0)..4).find(|main| size(*main) > 1);
                assert_eq!(counts.first_above(main..4, 1), large, "{records:?}, {main}");
            }
        }
    }

    #[test]
    fn forgotten_revisions_use_no_memory() {
        let mut counts = RecordCounts::default();
        (0..2000).for_each(|record| counts.add(record / 2));
        counts.forget_before(999);
        assert!(counts.marks.capacity() <= 16);
    }
}
