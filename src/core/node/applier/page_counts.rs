//! Remembers the numbers of keys of recent lists, so that their next pages need not count again.
//!
//! Each page reports the number of keys up to the end of its range, at the revision of the first
//! page. The index counts quickly only where no key was created or deleted since. So a later page
//! subtracts the keys of the previous page from the count of that page.
//!
//! Invariant: an entry never becomes wrong, because the keys of a revision never change.

use std::collections::VecDeque;

use crate::mvcc::{KeyRange, Store};

/// Number of lists that are remembered. An API server of Kubernetes starts with about 60.
const LISTS_MAX: usize = 128;
/// Size of the bounds of a remembered list, in bytes. Limits the memory of all entries.
const BOUNDS_BYTES_MAX: usize = 2048;
/// Number of keys up to which counting again is cheaper than an entry.
const KEYS_MIN: u64 = 8;

/// Counts of recent lists, the least recently used first.
#[derive(Debug, Default)]
pub(super) struct PageCounts(VecDeque<PageCount>);

/// Number of keys of a range at a revision.
#[derive(Debug)]
struct PageCount {
    revision: i64,
    key: Vec<u8>,
    range_end: Vec<u8>,
    count: u64,
}

impl PageCounts {
    /// Returns the number of keys of a range at a revision whose records were not removed yet.
    /// Remembers it for a next page if it exceeds `limit`.
    pub fn count(&mut self, store: &Store, range: ListRange<'_>, limit: u64) -> u64 {
        let ListRange {
            key,
            range_end,
            revision,
        } = range;
        let earlier = self.closest(range).and_then(|at| self.0.remove(at));
        let count = match earlier {
            Some(earlier) if earlier.key == key => earlier.count,
            Some(earlier) => {
                let (from, to) = (&earlier.key[..], Some(key));
                // A page may begin after the end of its range.
                let skipped = store.count_span(KeyRange::Span { from, to }, revision);
                earlier.count.saturating_sub(skipped)
            }
            None => store.count_at(key, range_end, revision),
        };
        if count > limit.max(KEYS_MIN) && key.len() + range_end.len() <= BOUNDS_BYTES_MAX {
            if self.0.len() == crate::bound!("page lists", LISTS_MAX) {
                self.0.pop_front();
            }
            self.0.push_back(PageCount {
                revision,
                key: key.to_vec(),
                range_end: range_end.to_vec(),
                count,
            });
        }
        count
    }

    /// Marks a list as recently used.
    pub fn keep(&mut self, range: ListRange<'_>) {
        let entry = self.closest(range).and_then(|at| self.0.remove(at));
        self.0.extend(entry);
    }

    /// Returns the position of the entry with the same revision and end that begins last, but not
    /// after the range.
    fn closest(&self, range: ListRange<'_>) -> Option<usize> {
        let entries = self.0.iter().enumerate().filter(|(_, entry)| {
            entry.revision == range.revision
                && entry.range_end == range.range_end
                && entry.key[..] <= *range.key
        });
        let closest = entries.max_by_key(|(_, entry)| &entry.key);
        closest.map(|(position, _)| position)
    }
}

/// Keys of a list, in the form of an API request, and the revision at which it is read.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListRange<'a> {
    pub key: &'a [u8],
    pub range_end: &'a [u8],
    pub revision: i64,
}
