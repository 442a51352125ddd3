//! Reads a committed state, and checks every record that it returns.
//!
//! An iteration without an upper bound also computes the digest of its records, and compares it at
//! the end of the table. A transfer reads a table in many iterations. The snapshot therefore keeps
//! the digest of an interrupted iteration, and one that starts at the next key continues it.

use std::{
    collections::BTreeMap,
    fmt,
    ops::{Bound, ControlFlow},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use fated_core::{
    backend::{Bucket, Extent, ReadSnapshot, Visit},
    kernel::{BackendSize, DiskError, EntryId, order::compare},
};
use fated_platform::crash::StoreAccess;
use heed::{RoTxn, WithoutTls};

use super::{
    checksum::{CheckedValue, TableDigest},
    environment::{StoreHealth, Tables, TxnError},
    longkey::{self, PREFIX_BYTES},
    lookup::{MappedTable, prefetch_all},
    read_ahead::Prefetcher,
    state::StateRecord,
};

/// Number of values by which their prefetches precede their checksums, and the bytes prefetched of
/// each. The processor prefetches the rest of a longer value itself.
const VALUES_AHEAD: usize = 4;
const PREFETCH_BYTES_MAX: usize = 1280;

/// A snapshot of an LMDB store. It keeps the environment open.
pub struct LmdbSnapshot {
    pub(crate) txn: RoTxn<'static, WithoutTls>,
    tables: Tables,
    /// The table of `Bucket::Key`, unless it is empty or only LMDB can read it.
    pub(crate) keys: Option<MappedTable>,
    pub(crate) state: StateRecord,
    /// Size without that of the file, and the number of records.
    pub(crate) size: (BackendSize, u64),
    scans: Mutex<BTreeMap<Bucket, TableScan>>,
    /// Declared after `txn`, so that the snapshot counts as a reader until the transaction has
    /// ended.
    pub(crate) health: Arc<StoreHealth>,
}

/// Digest of the records from `first` up to but excluding `next`.
struct TableScan {
    first: Vec<u8>,
    next: Vec<u8>,
    digest: TableDigest,
    /// Whether the digest has matched, so that the table has no record from `next` on.
    is_complete: bool,
}

impl LmdbSnapshot {
    pub(crate) fn new(
        txn: RoTxn<'static, WithoutTls>,
        (tables, keys): (Tables, Option<MappedTable>),
        state: StateRecord,
        size: (BackendSize, u64),
        health: Arc<StoreHealth>,
    ) -> Self {
        Self {
            txn,
            tables,
            keys,
            state,
            size,
            scans: Mutex::default(),
            health,
        }
    }

    /// Returns the bytes that entries occupy in leaf pages: the stored counter and the actual
    /// value.
    #[cfg(test)]
    pub(crate) fn filled(&self, page_bytes: usize) -> (Option<u64>, u64) {
        let mut walked = 0;
        for table in Bucket::ALL.map(|bucket| self.tables.bucket(bucket)) {
            for entry in table.database.iter(&self.txn).expect("read") {
                let (key, value) = entry.expect("read");
                walked += super::repack::record_bytes(key.len(), value.len(), page_bytes);
            }
        }
        (self.state.filled, walked)
    }

    /// Visits the records of a range after checking their order and their checksums. Returns the
    /// value with which `visit` has ended the iteration, if it has.
    pub(crate) fn walk<'s, B>(
        &'s self,
        bucket: Bucket,
        from: &[u8],
        to: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], CheckedValue<'s>) -> ControlFlow<B>,
    ) -> Result<Option<B>, DiskError> {
        let _access = StoreAccess::begin();
        let table = self.tables.bucket(bucket);
        let is_past = |key: &[u8]| to.is_some_and(|to| compare(key, to).is_ge());
        let start = &from[..from.len().min(PREFIX_BYTES)];
        let lower = match start.is_empty() {
            true => Bound::Unbounded,
            false => Bound::Included(start),
        };
        let mut run = || {
            let (mut ahead, mut previous) = (Prefetcher::default(), None);
            for entry in table
                .database
                .range(&self.txn, &(lower, Bound::Unbounded))?
            {
                let (key, stored) = entry?;
                ahead.prefetch_after(key, stored);
                let is_ordered = match previous.replace(key) {
                    Some(previous) => compare(previous, key).is_lt(),
                    None => !key.is_empty() && start <= key,
                };
                if !is_ordered {
                    return Err(table.order_error());
                }
                let flow = longkey::visit_entry(key, stored, |key, stored| {
                    if is_past(key) {
                        return ControlFlow::Break(Ok(None));
                    }
                    match table.decode(key, stored) {
                        Ok(_) if key.len() >= PREFIX_BYTES && key < from => {
                            ControlFlow::Continue(())
                        }
                        Ok(record) => visit(key, record).map_break(|value| Ok(Some(value))),
                        Err(error) => ControlFlow::Break(Err(error)),
                    }
                });
                if let ControlFlow::Break(result) = flow.ok_or_else(|| table.bin_error())? {
                    return result;
                }
            }
            Ok(None)
        };
        run().map_err(|failure| self.health.report(failure))
    }

    /// Returns an error unless `found` is the committed digest of a table, or the format has none.
    fn check_digest(&self, bucket: Bucket, found: TableDigest) -> Result<(), DiskError> {
        let committed = self.state.table(bucket);
        match committed.and_then(|committed| committed.difference(bucket, found)) {
            Some(text) => Err(self.health.report(TxnError::Damaged(text))),
            None => Ok(()),
        }
    }

    /// Visits the records from a key on, and checks the digest if the table ends.
    fn scan<'s>(
        &'s self,
        bucket: Bucket,
        from: &[u8],
        visit: Visit<'_, 's>,
    ) -> Result<(), DiskError> {
        let scans = || self.scans.lock().expect("the lock is not poisoned");
        // Chunks of an overlay continue after the last record, and must not each read the table.
        let continues = |scan: &TableScan| {
            scan.next == from || (scan.is_complete && scan.next.as_slice() < from)
        };
        let earlier = scans().remove(&bucket).filter(continues);
        let mut scan = earlier.unwrap_or_else(|| TableScan {
            first: from.to_vec(),
            next: from.to_vec(),
            digest: TableDigest::default(),
            is_complete: false,
        });
        let stop = self.walk(bucket, from, None, |key, record| {
            // The next iteration starts with a record that ends this one.
            StoreAccess::suspend(|| visit(key, record.value))?;
            scan.digest.add(record.checksum);
            key.clone_into(&mut scan.next);
            scan.next.push(0);
            ControlFlow::Continue(())
        })?;
        if stop.is_none() {
            self.walk(
                bucket,
                &[],
                Some(&std::mem::take(&mut scan.first)),
                |_, record| {
                    scan.digest.add(record.checksum);
                    ControlFlow::<()>::Continue(())
                },
            )?;
            self.check_digest(bucket, scan.digest)?;
        }
        scan.is_complete = stop.is_none();
        scans().insert(bucket, scan);
        Ok(())
    }

    /// Returns the value that `MappedTable` has found for a key if it is intact, and else the
    /// result of LMDB's own search.
    #[inline]
    fn check_or_search<'s>(
        &'s self,
        bucket: Bucket,
        key: &[u8],
        stored: Option<&'s [u8]>,
    ) -> Result<Option<&'s [u8]>, DiskError> {
        // The entry of a long key holds several records.
        let stored = stored.filter(|_| key.len() < PREFIX_BYTES);
        match stored.and_then(|stored| self.state.format().decode(bucket, key, stored)) {
            Some(checked) => Ok(Some(checked.value)),
            None => (self.entry(bucket, key)).map_err(|failure| self.health.report(failure)),
        }
    }

    /// Returns the value of a key as a slice of the memory map.
    pub(crate) fn entry(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, TxnError> {
        let _access = StoreAccess::begin();
        let table = self.tables.bucket(bucket);
        let stored = match key.split_at_checked(PREFIX_BYTES) {
            None if key.is_empty() => None,
            None => table.database.get(&self.txn, key)?,
            Some((prefix, suffix)) => match table.database.get(&self.txn, prefix)? {
                None => None,
                Some(bin) => longkey::find(bin, suffix).ok_or_else(|| table.bin_error())?,
            },
        };
        stored
            .map(|stored| Ok(table.decode(key, stored)?.value))
            .transpose()
    }
}

impl ReadSnapshot for LmdbSnapshot {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, DiskError> {
        Ok(self.find(bucket, key)?.map(Bytes::copy_from_slice))
    }

    fn find(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, DiskError> {
        // These tables have a few optional records, which no index lists. Only the digest shows
        // that one is missing or outdated.
        if matches!(bucket, Bucket::Meta | Bucket::Cluster) {
            let mut found = None;
            self.range(bucket, &[], None, &mut |name, value| {
                found = found.or((name == key).then_some(value));
                ControlFlow::Continue(())
            })?;
            return Ok(found);
        }
        let _access = StoreAccess::begin();
        let mapped = self.keys.as_ref().filter(|_| bucket == Bucket::Key);
        let stored = mapped.and_then(|table| table.find(key));
        self.check_or_search(bucket, key, stored.inspect(|value| prefetch_value(value)))
    }

    fn find_all(&self, bucket: Bucket, keys: &[&[u8]]) -> Result<Vec<Option<&[u8]>>, DiskError> {
        let Some(mapped) = self.keys.as_ref().filter(|_| bucket == Bucket::Key) else {
            return keys.iter().map(|key| self.find(bucket, key)).collect();
        };
        let _access = StoreAccess::begin();
        let mut values = mapped.find_all(keys);
        let first = values.iter().take(VALUES_AHEAD);
        first.flatten().copied().for_each(prefetch_value);
        for (at, key) in keys.iter().enumerate() {
            if let Some(Some(later)) = values.get(at + VALUES_AHEAD) {
                prefetch_value(later);
            }
            values[at] = self.check_or_search(bucket, key, values[at])?;
        }
        Ok(values)
    }

    fn range<'s>(
        &'s self,
        bucket: Bucket,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visit<'_, 's>,
    ) -> Result<(), DiskError> {
        if to.is_none() && self.state.digest.is_some() {
            return self.scan(bucket, from, visit);
        }
        self.walk(bucket, from, to, |key, record| {
            StoreAccess::suspend(|| visit(key, record.value))
        })
        .map(drop)
    }

    fn consistent(&self) -> Result<EntryId, DiskError> {
        Ok(self.state.consistent)
    }

    fn state_hash(&self) -> Result<u64, DiskError> {
        Ok(self.state.state_hash)
    }

    fn extent(&self) -> Result<Extent, DiskError> {
        let (size, records) = self.size;
        let bytes = size.used_bytes;
        Ok(Extent { records, bytes })
    }

    fn digest(&self, bucket: Bucket) -> Option<u64> {
        Some(self.state.table(bucket)?.sum)
    }
}

#[inline]
fn prefetch_value(value: &[u8]) {
    prefetch_all(&value[..value.len().min(PREFETCH_BYTES_MAX)]);
}

impl fmt::Debug for LmdbSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LmdbSnapshot")
            .field("dir", &self.health.dir)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}
