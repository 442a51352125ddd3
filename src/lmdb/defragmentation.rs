//! Online defragmentation: copies a store in parts, between commits.
//!
//! Records are copied to an empty store in the order of tables and keys. Each part reads the state
//! of the last commit. The cursor follows the last copied key. A commit writes changes before it
//! to both stores, and later parts copy the changes after it. The size of a part grows by the
//! number of bytes committed since the previous part, so the copy completes under any write load.
//! Each part is synced, so that neither the final sync nor a concurrent sync of the log has much to
//! write.
//!
//! Further parts verify the complete copy as the disk has it, while commits write to both stores.
//! The last part verifies the meta pages, the position and the free list. Other pages of these
//! commits are not read back, like those of any commit to the live store.
//!
//! Invariants: between two calls, both stores have the same records before the cursor. The last
//! part copies the position of the last commit. The copy computes its own digest, and is complete
//! only if that equals the digest of the source. A difference counts as damage of the source only
//! if the copy passes a verification. The two stores may have different data formats.

use std::{io, ops::ControlFlow, path::Path};

use fated_core::{
    backend::{Bucket, ReadSnapshot, WriteBatch},
    kernel::{DiskError, DiskErrorKind},
};

use super::{
    environment::{Environment, TxnError},
    os_error::disk_error,
    read_back::{ReadBack, check_copy},
    snapshot::LmdbSnapshot,
    table::TableWriter,
    verify::CheckDepth,
};

/// Free space that a copy must leave on the file system for the log and for commits.
const SPARE_BYTES: u64 = 64 * 1024 * 1024;
/// Bytes of the copy after which its resident pages are released. Writes load neighboring pages
/// into the memory map, and unmapping many of them at once when the copy is closed would take long.
const MAPPED_BYTES: u64 = 16 * 1024 * 1024;
/// Bytes that a part verifies for each byte of its size, and of the growth of the copy since the
/// previous part. The copy reuses no page meanwhile, so this limits its growth to about an eighth.
const READ_FACTOR: u64 = 8;
/// Bytes that a part verifies at least. The stores of the simulator, which allows no threads, are
/// smaller.
const READ_BYTES_MIN: u64 = 4 * 1024 * 1024;

/// An incomplete copy of a store.
pub struct StoreCopy {
    fresh: Environment,
    /// Index of the table that is being copied.
    table: usize,
    /// First key of that table that has not been copied.
    next: Vec<u8>,
    /// Bytes committed since the last part that has copied records.
    committed: usize,
    /// Length of the file after the last part.
    synced_bytes: u64,
    /// File offset up to which resident pages of the copy have been released.
    released_offset: u64,
    /// The running verification, once all records are copied.
    verification: Option<ReadBack>,
}

impl StoreCopy {
    /// Starts a copy to the empty store `fresh`.
    pub fn new(fresh: Environment) -> Self {
        Self {
            fresh,
            table: 0,
            next: Vec::new(),
            committed: 0,
            synced_bytes: 0,
            released_offset: 0,
            verification: None,
        }
    }

    /// Copies a part like [`Self::copy`], or verifies a part of the complete copy. Returns true if
    /// the copy is complete and verified. Then no commit may run before the switch to the copy.
    pub fn copy_and_verify(
        &mut self,
        live: &Environment,
        bytes_max: usize,
    ) -> Result<bool, DiskError> {
        // A commit of a few bytes can write many pages, so the length of the file counts.
        let growth = self.fresh.file_bytes()?.saturating_sub(self.synced_bytes);
        let part_bytes = growth.saturating_add(bytes_max as u64);
        let read_bytes = part_bytes.saturating_mul(READ_FACTOR).max(READ_BYTES_MIN);
        if let Some(verification) = &self.verification {
            if !verification.advance(read_bytes)? {
                return self.sync().map(|()| false);
            }
            self.verification = None;
            // Commits have advanced the position of the source.
            self.finish(&live.snapshot()?)?;
            self.sync()?;
            return check_copy(&self.fresh, CheckDepth::Outline).map(|()| true);
        }
        if !self.copy(live, bytes_max)? {
            return Ok(false);
        }
        if self.fresh.file_bytes()? <= read_bytes {
            return check_copy(&self.fresh, CheckDepth::Records).map(|()| true);
        }
        self.verification = Some(ReadBack::start(&self.fresh)?);
        Ok(false)
    }

    /// Copies about `bytes_max` bytes, plus the number of bytes committed since the last call, and
    /// syncs the copy. Returns true if the copy is complete. Then no commit may run before the
    /// switch to the copy.
    pub fn copy(&mut self, live: &Environment, bytes_max: usize) -> Result<bool, DiskError> {
        let mut left = bytes_max.saturating_add(std::mem::take(&mut self.committed));
        let source = live.snapshot()?;
        while left > 0
            && let Some(bucket) = Bucket::ALL.get(self.table)
        {
            left = self.copy_records(&source, *bucket, left)?;
        }
        let is_complete = self.table == Bucket::ALL.len();
        if is_complete {
            self.finish(&source)?;
        }
        self.sync()?;
        Ok(is_complete)
    }

    /// Syncs the copy, and releases its resident pages.
    fn sync(&mut self) -> Result<(), DiskError> {
        self.fresh.sync()?;
        let bytes = self.fresh.file_bytes()?;
        self.synced_bytes = bytes;
        if bytes >= self.released_offset + MAPPED_BYTES {
            self.fresh.release_map_pages(self.released_offset);
            self.released_offset = bytes;
        }
        Ok(())
    }

    /// Applies the changes of a commit up to the cursor.
    pub fn apply_commit(&mut self, batch: &WriteBatch) -> Result<(), DiskError> {
        self.committed = self.committed.saturating_add(batch.bytes);
        self.write_copied_keys(batch)
    }

    fn write_copied_keys(&self, batch: &WriteBatch) -> Result<(), DiskError> {
        self.fresh.transact(|txn, state| {
            for (bucket, writes) in &batch.writes {
                let cursor = (self.table, &self.next[..]);
                let is_behind = |key: &[u8]| (usize::from(bucket.number()), key) < cursor;
                let mut writer = TableWriter::new(txn, self.fresh.table(*bucket), state)?;
                for (key, value) in writes.iter().take_while(|(key, _)| is_behind(key)) {
                    writer.write(txn, key, value.as_deref())?;
                }
                writer.finish(txn)?;
            }
            Ok(())
        })
    }

    /// Copies about `left` bytes of the current table and advances the cursor. Returns the bytes
    /// that remain for the next table.
    fn copy_records(
        &mut self,
        source: &LmdbSnapshot,
        bucket: Bucket,
        mut left: usize,
    ) -> Result<usize, DiskError> {
        let next = self.fresh.transact(|txn, state| {
            let mut writer = TableWriter::new(txn, self.fresh.table(bucket), state)?;
            let walk = source.walk(bucket, &self.next, None, |key, record| {
                left = left.saturating_sub(key.len() + record.value.len());
                match writer.write(txn, key, Some(record.value)) {
                    Ok(()) if left > 0 => ControlFlow::Continue(()),
                    written => ControlFlow::Break(written.map(|()| [key, &[0]].concat())),
                }
            });
            let next = walk.map_err(TxnError::Source)?.transpose()?;
            writer.finish(txn).map(|()| next)
        })?;
        self.table += usize::from(next.is_none());
        self.next = next.unwrap_or_default();
        Ok(left)
    }

    /// Compares the complete copy with its source, and stores the position of the source in it.
    fn finish(&self, source: &LmdbSnapshot) -> Result<(), DiskError> {
        if let Some(text) = self.difference(source)? {
            // The cause may be a commit that has missed a record on a damaged page of the copy.
            self.fresh.sync()?;
            check_copy(&self.fresh, CheckDepth::Records)?;
            return Err(source.health.report(TxnError::Damaged(text)));
        }
        self.fresh.transact(|_, state| {
            state.consistent = source.state.consistent;
            state.state_hash = source.state.state_hash;
            Ok(())
        })?;
        // Without the position, the log would be applied to the records a second time.
        self.fresh.repeat_commit()
    }

    /// Describes how the digest or the number of copied records differs from that of the source.
    fn difference(&self, source: &LmdbSnapshot) -> Result<Option<String>, DiskError> {
        let copy = self.fresh.snapshot()?;
        let (copied, counted) = (copy.extent()?.records, source.extent()?.records);
        let of_table = Bucket::ALL.into_iter().find_map(|bucket| {
            let committed = source.state.table(bucket)?;
            committed.difference(bucket, copy.state.table(bucket)?)
        });
        let text = || format!("the store has {copied} records, but {counted} were committed");
        Ok(of_table.or_else(|| (copied != counted).then(text)))
    }

    /// Verifies the complete copy at once. A finding counts as an I/O error, because the source is
    /// intact and needs no repair.
    pub fn read_back(&self) -> Result<(), DiskError> {
        match check_copy(&self.fresh, CheckDepth::Records) {
            Err(error) if error.kind == DiskErrorKind::Corrupt => {
                Err(damaged_copy_error(DiskErrorKind::Io, &error))
            }
            verified => verified,
        }
    }

    /// Returns the copy, which must be complete.
    pub fn into_store(self) -> Environment {
        self.fresh
    }
}

/// Returns the error for damage in a copy whose source is intact.
pub fn damaged_copy_error(kind: DiskErrorKind, damage: &DiskError) -> DiskError {
    let detail = format!(
        "the disk has damaged a copy of the store: {}; the store is unchanged, check the disk",
        damage.detail
    );
    DiskError::new(kind, detail)
}

/// Returns the free space of a file system in bytes, or `None` if it reports no size, as ramfs and
/// a tmpfs without a limit do.
#[doc(hidden)]
pub fn available_bytes(dir: &Path) -> io::Result<Option<u64>> {
    let stats = rustix::fs::statvfs(dir)?;
    Ok((stats.f_blocks > 0).then(|| stats.f_bavail.saturating_mul(stats.f_frsize)))
}

/// Returns an error if the file system would have less than `SPARE_BYTES` left after writing
/// `bytes` bytes. The reserve matters because the member stops if the log cannot be written.
pub fn check_free_space(dir: &Path, bytes: u64) -> Result<(), DiskError> {
    let free = available_bytes(dir).map_err(|error| disk_error(dir, &error))?;
    let free = free.unwrap_or(u64::MAX);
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Method: procfs reports zero blocks, as ramfs does.
    #[test]
    fn a_file_system_without_a_size_is_not_full() {
        let dir = Path::new("/proc");
        if dir.try_exists().unwrap() {
            assert_eq!(available_bytes(dir).unwrap(), None);
            check_free_space(dir, 1 << 30).unwrap();
        }
    }
}
