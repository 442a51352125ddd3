//! Online defragmentation: copies a store in parts, between commits.
//!
//! Records are copied to an empty store in the order of tables and keys. Each part reads the state
//! of the last commit. The cursor is the last copied key. A commit writes changes up to the cursor
//! to both stores, and later parts copy the changes after it. The size of a part grows by the
//! number of bytes committed since the previous part, so the copy completes under any write load.
//! Each part is synced, so that neither the final sync nor a concurrent sync of the log has much to
//! write.
//!
//! Invariants: between two calls, both stores have the same records up to the cursor. The last part
//! copies the state record, so it is that of the last commit.

use std::{ops::Bound, path::Path};

use fated_core::{
    backend::WriteBatch,
    kernel::{DiskError, DiskErrorKind},
};
use heed::RwTxn;

use super::{
    environment::{Environment, LmdbSnapshot, LmdbTable, TxnError, write_table},
    longkey::PREFIX_BYTES,
    os_error::disk_error,
    repack,
};

/// Free space that a copy must leave on the file system for the log and for commits.
const SPARE_BYTES: u64 = 64 * 1024 * 1024;
/// Bytes of the copy after which its resident pages are released. Writes load neighboring pages
/// into the memory map, and unmapping many of them at once when the copy is closed would take long.
const MAPPED_BYTES: u64 = 16 * 1024 * 1024;

/// An incomplete copy of a store.
pub struct StoreCopy {
    fresh: Environment,
    /// Index of the table that is being copied.
    table: usize,
    /// Last copied key of that table.
    last: Option<Vec<u8>>,
    /// Bytes committed since the last part.
    committed: usize,
    /// Bytes that the entries of the copy occupy in leaf pages.
    filled: u64,
    /// File offset up to which resident pages of the copy have been released.
    released_offset: u64,
}

impl StoreCopy {
    /// Starts a copy to the empty store `fresh`.
    pub fn new(fresh: Environment) -> Self {
        Self {
            fresh,
            table: 0,
            last: None,
            committed: 0,
            filled: 0,
            released_offset: 0,
        }
    }

    /// Copies about `bytes_max` bytes, plus the number of bytes committed since the last call, and
    /// syncs the copy. Returns true if the copy is complete. Then no commit may run before the
    /// switch to the copy.
    pub fn copy(&mut self, live: &Environment, bytes_max: usize) -> Result<bool, DiskError> {
        let mut left = bytes_max.saturating_add(std::mem::take(&mut self.committed));
        let source = live.snapshot()?;
        let tables: Vec<(LmdbTable, LmdbTable)> =
            live.buckets().zip(self.fresh.buckets()).collect();
        while left > 0
            && let Some((from, to)) = tables.get(self.table)
        {
            let last = self.last.take();
            let page_bytes = self.fresh.page_bytes();
            let part = self
                .fresh
                .transact(|txn| copy_entries(&source, *from, txn, *to, &last, left, page_bytes))?;
            left = left.saturating_sub(part.bytes);
            self.filled += part.filled;
            self.last = part.last;
            if self.last.is_none() {
                self.table += 1;
            }
        }
        let is_complete = self.table == tables.len();
        if is_complete {
            self.fresh.put_state(&source, self.filled)?;
        }
        self.fresh.sync()?;
        let bytes = self.fresh.file_bytes()?;
        if bytes >= self.released_offset + MAPPED_BYTES {
            self.fresh.release_map_pages(self.released_offset);
            self.released_offset = bytes;
        }
        Ok(is_complete)
    }

    /// Applies the changes of a commit up to the cursor.
    pub fn apply_commit(&mut self, batch: &WriteBatch) -> Result<(), DiskError> {
        self.committed = self.committed.saturating_add(batch.bytes);
        self.write_copied_keys(batch)
    }

    fn write_copied_keys(&mut self, batch: &WriteBatch) -> Result<(), DiskError> {
        let Self {
            fresh, table, last, ..
        } = self;
        let page_bytes = fresh.page_bytes();
        let filled = fresh.transact(|txn| {
            let mut filled = 0;
            for (bucket, writes) in &batch.writes {
                let place = usize::from(bucket.number());
                // Long keys are stored in the entry of their prefix.
                let is_behind = |key: &[u8]| match place.cmp(table) {
                    std::cmp::Ordering::Less => true,
                    std::cmp::Ordering::Equal => last
                        .as_ref()
                        .is_some_and(|last| key[..key.len().min(PREFIX_BYTES)] <= last[..]),
                    std::cmp::Ordering::Greater => false,
                };
                let behind = writes.iter().take_while(|(key, _)| is_behind(key));
                let table = fresh.bucket(*bucket);
                filled += write_table(txn, table, behind, page_bytes)?.filled;
            }
            Ok(filled)
        })?;
        let filled = self.filled.checked_add_signed(filled);
        self.filled = filled.expect("removed entries were copied before");
        Ok(())
    }

    /// Returns the copy, which must be complete.
    pub fn into_store(self) -> Environment {
        self.fresh
    }
}

/// The result of copying in one transaction.
struct CopyProgress {
    bytes: usize,
    /// Bytes occupied in leaf pages.
    filled: u64,
    last: Option<Vec<u8>>,
}

/// Appends the entries after `last`, up to about `bytes_max` bytes. `CopyProgress::last` is `None`
/// at the end of the table.
fn copy_entries(
    source: &LmdbSnapshot,
    from: LmdbTable,
    txn: &mut RwTxn<'_>,
    to: LmdbTable,
    last: &Option<Vec<u8>>,
    bytes_max: usize,
    page_bytes: usize,
) -> Result<CopyProgress, TxnError> {
    let lower = match last {
        Some(last) => Bound::Excluded(&last[..]),
        None => Bound::Unbounded,
    };
    let (mut bytes, mut filled) = (0, 0);
    for entry in source.entries(from, lower)? {
        let (key, value) = entry?;
        to.put_with_flags(txn, heed::PutFlags::APPEND, key, value)?;
        bytes += key.len() + value.len();
        filled += repack::record_bytes(key.len(), value.len(), page_bytes);
        if bytes >= bytes_max {
            let last = Some(key.to_vec());
            return Ok(CopyProgress {
                bytes,
                filled,
                last,
            });
        }
    }
    Ok(CopyProgress {
        bytes,
        filled,
        last: None,
    })
}

/// Returns an error if the file system would have less than `SPARE_BYTES` left after writing
/// `bytes` bytes. The reserve matters because the member stops if the log cannot be written.
pub fn check_free_space(dir: &Path, bytes: u64) -> Result<(), DiskError> {
    let stats = rustix::fs::statvfs(dir).map_err(|error| disk_error(dir, &error.into()))?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    if free >= bytes.saturating_add(SPARE_BYTES) {
        return Ok(());
    }
    let detail = format!(
        "{}: a copy of {bytes} bytes and {SPARE_BYTES} to spare do not fit into {free}; free space \
         on this file system",
        dir.display()
    );
    Err(DiskError::new(DiskErrorKind::Full, detail))
}
