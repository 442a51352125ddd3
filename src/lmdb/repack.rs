//! Repacks sparse pages during normal operation, so that the file rarely needs a defragmentation.
//!
//! Compaction removes records throughout a table, and LMDB merges a page only if it is three
//! quarters empty. After removals, a sweep therefore continues through the table. It examines one
//! window of leaves at a time and computes the number of pages that its records would need if
//! packed. Windows with too much free space are rewritten in the transaction of the next commit.
//! Records written in key order fill their pages.
//!
//! Each removal allows the sweep to examine a fixed number of leaves, so the cost is proportional
//! to the number of removals, and a table without removals is never examined. The number of leaves
//! rewritten in one commit is limited to a fraction of the table, because each rewritten page needs
//! a free page.
//!
//! Invariants: a sweep changes the location of records but not their content. The page of a record
//! is derived from its address, and only for committed pages, which are contiguous in the memory
//! map.

use std::{collections::VecDeque, iter::Peekable, ops::Bound};

use fated_core::kernel::Writes;
use heed::{RoTxn, RwTxn};

use super::{
    environment::TxnError,
    table::{LmdbTable, Table},
};

/// Number of leaves in a window.
const WINDOW_PAGES: usize = 16;
/// Number of leaves that the sweep may examine for each removal.
const PAGES_PER_REMOVAL: usize = 4;
/// Maximum number of leaves examined for one commit.
const EXAMINED_PAGES_MAX: usize = 1024;
/// Number of leaves after which the sweep of a commit ends if none of them was sparse. Otherwise
/// a compaction would spend a fifth of the backend's time on leaves that are already packed.
const DENSE_PAGES_MAX: usize = 128;
/// Maximum credit of the sweep, as a multiple of the leaves in the table.
const SWEEP_CREDIT_FACTOR: usize = 2;
/// Upper and lower bounds of the limit of leaves rewritten in one commit.
const WRITE_PAGES_MAX: usize = 512;
const WRITE_PAGES_MIN: usize = 16;
/// Divisor of the number of leaves in the table that yields this limit between the bounds.
const WRITE_SHARE: usize = 96;
/// A window is rewritten if it would shrink by more than 1 / `WASTE_SHARE` of its pages.
const WASTE_SHARE: usize = 6;
/// A window is not rewritten if its values are larger than `LARGE_SHARE` times its leaves. It
/// mainly has large values on overflow pages, and copying them costs more than the leaves gain.
const LARGE_SHARE: usize = 4;

/// Bytes of a page header. The next constants are the sizes of a record header and of its offset in
/// the page.
const PAGE_HEADER: usize = 16;
const RECORD_HEADER: usize = 8;
const SLOT: usize = 2;
/// LMDB does not merge a page if more than 1 / `MERGE_SHARE` of it is used.
const MERGE_SHARE: usize = 3;
/// Records pulled from behind a range use at most 1 / `PULL_SHARE` of a page.
const PULL_SHARE: usize = 2;
/// Bytes of the reference to a value on overflow pages.
const LARGE_POINTER: usize = 8;

/// Approximate number of leaves for each branch page.
const BRANCH_SHARE: u64 = 100;

/// Position and credit of the sweep through a table.
#[derive(Default, Debug)]
pub struct Sweep {
    /// Number of leaves that may still be examined.
    credit: usize,
    /// Last examined key, or `None` at the beginning of the table.
    cursor: Option<Vec<u8>>,
}

/// First and last key of records to rewrite.
pub type Range = (Vec<u8>, Vec<u8>);

/// A key and its value.
type StoredRecord = (Vec<u8>, Vec<u8>);

impl Sweep {
    /// Increases the credit for a number of removed records.
    pub fn add_credit(&mut self, removals: usize) {
        self.credit = self.credit.saturating_add(removals * PAGES_PER_REMOVAL);
    }

    /// Continues the sweep. Returns the ranges to rewrite in the transaction of a batch, after its
    /// writes.
    pub fn find_sparse_ranges(
        &mut self,
        txn: &RoTxn<'_>,
        table: LmdbTable,
        page_bytes: usize,
        writes: Option<&Writes>,
    ) -> Result<Vec<Range>, TxnError> {
        let mut ranges = match writes {
            Some(writes) => sparse_windows_at_removals(txn, table, page_bytes, writes)?,
            None => Vec::new(),
        };
        if self.credit == 0 {
            return Ok(ranges);
        }
        let leaves = table.stat(txn)?.leaf_pages;
        // Examining the whole table more often since the last removal would find nothing new.
        self.credit = self
            .credit
            .min(leaves.max(1).saturating_mul(SWEEP_CREDIT_FACTOR));
        let write_max = (leaves / WRITE_SHARE).clamp(WRITE_PAGES_MIN, WRITE_PAGES_MAX);
        let examined_max = self.credit.min(EXAMINED_PAGES_MAX).min(leaves.max(1));
        let (mut looked, mut written) = (0, 0);
        let mut extends_range = false;
        while looked < examined_max
            && written < write_max
            && (looked < DENSE_PAGES_MAX || written > 0)
        {
            let after = self.cursor.as_deref();
            let from = after.map_or(Bound::Unbounded, Bound::Excluded);
            let nothing = &mut std::iter::empty().peekable();
            let window = LeafWindow::read(txn, table, from, page_bytes, nothing)?;
            looked += window.pages.max(1);
            self.cursor = window.more.then_some(window.last.clone());
            written += window.add_to(&mut ranges, &mut extends_range);
        }
        self.credit = self.credit.saturating_sub(looked);
        Ok(ranges)
    }
}

/// Returns the sparse windows from which a batch removes records. The batch changes these pages
/// anyway, so repacking them in the same transaction is cheap.
fn sparse_windows_at_removals(
    txn: &RoTxn<'_>,
    table: LmdbTable,
    page_bytes: usize,
    writes: &Writes,
) -> Result<Vec<Range>, TxnError> {
    let mut ranges = Vec::new();
    let removed = writes.iter().filter(|(_, value)| value.is_none());
    let removed = removed.map(|(key, _)| &key[..]);
    let ends = removed.clone().next().zip(removed.clone().next_back());
    let Some((first, last)) = ends else {
        return Ok(ranges);
    };
    let removed = &mut removed.peekable();
    let mut window = LeafWindow::read(txn, table, Bound::Included(first), page_bytes, removed)?;
    let (mut looked, mut written) = (window.pages, 0);
    let mut extends_range = false;
    loop {
        let is_end = !window.more || window.last[..] >= *last;
        let behind = window.last.clone();
        written += window.add_to(&mut ranges, &mut extends_range);
        if is_end || looked >= EXAMINED_PAGES_MAX || written >= WRITE_PAGES_MAX {
            return Ok(ranges);
        }
        let from = Bound::Excluded(&behind[..]);
        window = LeafWindow::read(txn, table, from, page_bytes, removed)?;
        looked += window.pages;
    }
}

/// Rewrites the records of a range into full pages. They keep their checksums, so the digest stays
/// the same.
pub fn rewrite(txn: &mut RwTxn<'_>, table: Table, range: &Range) -> Result<(), TxnError> {
    let bounds = (Bound::Included(&range.0[..]), Bound::Included(&range.1[..]));
    let mut records: VecDeque<StoredRecord> = VecDeque::new();
    for entry in table.database.range(txn, &bounds)? {
        let (key, value) = entry?;
        table.check_entry(records.back().map_or(&[], |(last, _)| last), key, value)?;
        records.push_back((key.to_vec(), value.to_vec()));
    }
    table.database.delete_range(txn, &bounds)?;
    let mut packer = Packer::new(table.database, table.page_bytes);
    while let Some((key, value)) = records.pop_front() {
        packer.put(txn, &key, &value)?;
        if packer.may_pull() {
            let last = records.back().map_or(&key, |(last, _)| last);
            let behind = packer.pull(txn, last)?;
            let mut previous = &last[..];
            for (key, value) in &behind {
                table.check_entry(std::mem::replace(&mut previous, key), key, value)?;
            }
            records.extend(behind);
        }
    }
    packer.remove_marker(txn)
}

/// Fills leaves completely. When LMDB splits a page after its last record, it moves that record to
/// the new page together with the one that did not fit. A marker entry after the last fitting
/// record is therefore moved instead. It is removed when the new page is full enough not to be
/// merged with the previous one.
///
/// When a range is emptied, LMDB merges its pages with neighboring ones. Records from behind the
/// range can then be on the page that is being filled, and each insertion before them can split
/// this page in the middle. The packer therefore removes some of these records and appends them to
/// the range. It does so at the beginning of the range and after a split of a page that had space
/// left, as soon as the page is full enough not to be merged again. The number of these records
/// depends only on the content, so the same history yields the same file.
struct Packer {
    table: LmdbTable,
    page_bytes: usize,
    leaves: Option<usize>,
    /// Bytes used in the current leaf, or `None` until the start of a leaf has been observed.
    filled: Option<usize>,
    /// Bytes written since the last split while records from behind the range may be on the page,
    /// otherwise `None`.
    crowded: Option<usize>,
    /// Key and size of the last record.
    last: (Vec<u8>, usize),
    marker: Option<Vec<u8>>,
}

impl Packer {
    fn new(table: LmdbTable, page_bytes: usize) -> Self {
        Self {
            table,
            page_bytes,
            leaves: None,
            filled: None,
            crowded: Some(0),
            last: (Vec::new(), 0),
            marker: None,
        }
    }

    fn put(&mut self, txn: &mut RwTxn<'_>, key: &[u8], value: &[u8]) -> Result<(), TxnError> {
        let page_space = self.page_bytes - PAGE_HEADER;
        let bytes = leaf_bytes(key.len(), value.len(), page_space);
        let spare = marker_bytes(key.len());
        let is_full = self
            .filled
            .is_some_and(|filled| filled + bytes + spare > page_space);
        if is_full {
            self.remove_marker(txn)?;
            let marker = [&self.last.0[..], &[0]].concat();
            if marker < key.to_vec() {
                self.table.put(txn, &marker, &[])?;
                self.marker = Some(marker);
            }
        }
        self.table.put(txn, key, value)?;
        let leaves = self.table.stat(txn)?.leaf_pages;
        let has_split = self.leaves.is_some_and(|before| leaves > before);
        let is_early = has_split && !is_full && self.filled.is_some();
        self.filled = match (has_split, is_full) {
            (true, true) => Some(bytes),
            (true, false) => Some(self.last.1 + bytes),
            (false, _) => self.filled.map(|filled| filled + bytes),
        };
        self.crowded = match has_split {
            true => is_early.then_some(0),
            false => self.crowded.map(|fresh| fresh + bytes),
        };
        self.leaves = Some(leaves);
        self.last = (key.to_vec(), bytes);
        if self
            .filled
            .is_some_and(|filled| filled > page_space / MERGE_SHARE)
        {
            self.remove_marker(txn)?;
        }
        Ok(())
    }

    /// Returns true if records from behind the range should be pulled now.
    fn may_pull(&mut self) -> bool {
        let enough = self.page_bytes / MERGE_SHARE;
        self.crowded.take_if(|put| *put > enough).is_some()
    }

    /// Removes and returns the records after `last` that may be on the current page. It stops
    /// at large values, which take little of the page but would be copied as a whole.
    fn pull(&mut self, txn: &mut RwTxn<'_>, last: &[u8]) -> Result<Vec<StoredRecord>, TxnError> {
        let mut pulled: Vec<StoredRecord> = Vec::new();
        let (mut bytes, mut value_bytes) = (0, 0);
        let bounds = (Bound::Excluded(last), Bound::Unbounded);
        for entry in self.table.range(txn, &bounds)? {
            let (key, value) = entry?;
            bytes += leaf_bytes(key.len(), value.len(), self.page_bytes - PAGE_HEADER);
            value_bytes += value.len();
            if bytes > self.page_bytes / PULL_SHARE || value_bytes > LARGE_SHARE * self.page_bytes {
                break;
            }
            pulled.push((key.to_vec(), value.to_vec()));
        }
        for (key, _) in &pulled {
            self.table.delete(txn, key)?;
        }
        self.leaves = Some(self.table.stat(txn)?.leaf_pages);
        Ok(pulled)
    }

    fn remove_marker(&mut self, txn: &mut RwTxn<'_>) -> Result<(), TxnError> {
        if let Some(marker) = self.marker.take() {
            self.table.delete(txn, &marker)?;
            self.leaves = Some(self.table.stat(txn)?.leaf_pages);
        }
        Ok(())
    }
}

/// Returns the bytes that a record with these key and value lengths occupies in a leaf page.
pub fn record_bytes(key: usize, value: usize, page_bytes: usize) -> u64 {
    leaf_bytes(key, value, page_bytes - PAGE_HEADER) as u64
}

/// Estimates the number of packed leaf and branch pages for records with a total of `bytes` bytes.
/// On average, half a record remains free at the end of each page.
pub fn packed_pages(records: u64, bytes: u64, page_bytes: usize) -> u64 {
    let page_space = (page_bytes - PAGE_HEADER) as u64;
    let mean = bytes / records.max(1);
    let leaves = bytes.div_ceil(page_space - (mean / 2).min(page_space / 2));
    leaves + leaves / BRANCH_SHARE
}

/// Returns the bytes that a record occupies in a leaf. LMDB stores a value on overflow pages if two
/// such records would not fit in one leaf.
fn leaf_bytes(key: usize, value: usize, page_space: usize) -> usize {
    let inline_max = ((page_space / 2) & !1) - SLOT;
    let whole = RECORD_HEADER + key + value;
    let inline = match whole > inline_max {
        true => RECORD_HEADER + key + LARGE_POINTER,
        false => whole,
    };
    inline.next_multiple_of(2) + SLOT
}

/// Returns the bytes of a marker after a key of this length.
fn marker_bytes(key: usize) -> usize {
    (RECORD_HEADER + key + 2).next_multiple_of(2) + SLOT
}

/// Consecutive leaves, without the records that a batch removes.
#[derive(Default)]
struct LeafWindow {
    first: Vec<u8>,
    last: Vec<u8>,
    pages: usize,
    /// Number of pages from which the batch removes records.
    touched: usize,
    /// Number of pages that the records would need if packed.
    packed: usize,
    value_bytes: usize,
    page_bytes: usize,
    /// Whether the table has records after the window.
    more: bool,
}

impl LeafWindow {
    /// Reads a window from a lower bound on. `removed` returns the removed keys in order. Keys
    /// before the window are skipped.
    fn read<'w>(
        txn: &RoTxn<'_>,
        table: LmdbTable,
        from: Bound<&[u8]>,
        page_bytes: usize,
        removed: &mut Peekable<impl Iterator<Item = &'w [u8]>>,
    ) -> Result<Self, TxnError> {
        let mut window = Self {
            page_bytes,
            ..Self::default()
        };
        let page_space = page_bytes - PAGE_HEADER;
        let mut page = None;
        let mut touched = None;
        let mut filled = page_space;
        let mut ends: Option<(&[u8], &[u8])> = None;
        for entry in table.range(txn, &(from, Bound::Unbounded))? {
            let (key, value) = entry?;
            let on = key.as_ptr() as usize / page_bytes;
            if page != Some(on) {
                if window.pages == WINDOW_PAGES {
                    window.more = true;
                    break;
                }
                window.pages += 1;
                page = Some(on);
            }
            while removed.next_if(|removed| *removed < key).is_some() {}
            if removed.peek().is_some_and(|removed| *removed == key) {
                window.touched += usize::from(touched != page);
                touched = page;
            } else {
                let bytes = leaf_bytes(key.len(), value.len(), page_space);
                filled += bytes;
                if filled + marker_bytes(key.len()) > page_space {
                    window.packed += 1;
                    filled = bytes;
                }
                window.value_bytes += value.len();
            }
            ends = Some((ends.map_or(key, |(first, _)| first), key));
        }
        if let Some((first, last)) = ends {
            window.first = first.to_vec();
            window.last = last.to_vec();
        }
        Ok(window)
    }

    /// Adds the window to the ranges to rewrite if it is sparse, and returns the number of its
    /// pages. A window directly after another sparse one extends that range, so that no partly
    /// filled page remains between them.
    fn add_to(self, ranges: &mut Vec<Range>, extends_range: &mut bool) -> usize {
        let follows = std::mem::replace(extends_range, self.is_sparse());
        if !*extends_range {
            return 0;
        }
        let pages = self.pages;
        match ranges.last_mut().filter(|_| follows) {
            Some((_, end)) => *end = self.last,
            None => ranges.push((self.first, self.last)),
        }
        pages
    }

    fn is_sparse(&self) -> bool {
        let spare = self.pages.saturating_sub(self.packed);
        let large = self.value_bytes > LARGE_SHARE * self.pages * self.page_bytes;
        // Rewriting pages that the batch changes anyway is cheap.
        let mostly_touched = self.touched * 2 > self.pages;
        let is_sparse = spare * WASTE_SHARE > self.pages || (mostly_touched && spare > 0);
        // The last window is excluded, because new records are appended to it.
        self.more && !large && is_sparse
    }
}

#[cfg(test)]
mod tests {
    use fated_core::backend::{Backend, Bucket, WriteBatch};

    use super::*;
    use crate::Lmdb;

    #[test]
    fn a_sweep_of_packed_leaves_ends_early_and_continues_in_the_next_commit() {
        let dir = tempfile::tempdir().unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        let keys = lmdb.live().store.table(Bucket::Key);
        let mut batch = WriteBatch::default();
        for number in 0..40 * DENSE_PAGES_MAX {
            let (key, value) = (number.to_be_bytes().to_vec(), vec![1; keys.page_bytes / 10]);
            batch.put(Bucket::Key, key.into(), value.into());
        }
        lmdb.commit(&batch).unwrap();
        let (snapshot, mut sweep) = (lmdb.snapshot().unwrap(), Sweep::default());
        sweep.add_credit(DENSE_PAGES_MAX);
        for _ in 0..2 {
            let (credit, cursor) = (sweep.credit, sweep.cursor.clone());
            let found =
                sweep.find_sparse_ranges(&snapshot.txn, keys.database, keys.page_bytes, None);
            assert_eq!(found.ok(), Some(Vec::new()));
            assert_eq!(credit - sweep.credit, DENSE_PAGES_MAX);
            assert!(sweep.cursor > cursor);
        }
    }

    #[test]
    fn a_rewrite_leaves_the_large_values_behind_its_range_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        let keys = lmdb.live().store.table(Bucket::Key);
        let mut batch = WriteBatch::default();
        for number in 0..40_u8 {
            let bytes = match number {
                ..20 => keys.page_bytes / 10,
                _ => keys.page_bytes * LARGE_SHARE,
            };
            batch.put(Bucket::Key, vec![number].into(), vec![1; bytes].into());
        }
        lmdb.commit(&batch).unwrap();
        let address = |txn: &RoTxn<'_>| keys.database.get(txn, &[20]).unwrap().unwrap().as_ptr();
        let addresses = lmdb.live().store.transact(|txn, _| {
            let before = address(txn);
            rewrite(txn, keys, &(vec![0], vec![19]))?;
            Ok((before, address(txn)))
        });
        let (before, after) = addresses.unwrap();
        assert_eq!(before, after);
    }
}
