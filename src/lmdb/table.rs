//! The table of a bucket: checks its records, and changes them together with the state record.

use std::ops::ControlFlow;

use fated_core::{backend::Bucket, kernel::order::compare};
use heed::{Database, PutFlags, RoTxn, RwTxn, types};

use super::{
    checksum::{CheckedValue, DataFormat, damaged_record_text},
    comparator::BytewiseComparator,
    environment::TxnError,
    longkey::{self, BinRecords, PREFIX_BYTES},
    repack,
    state::StateRecord,
};

/// An LMDB database of the environment.
pub type LmdbTable = Database<'static, types::Bytes, types::Bytes, BytewiseComparator>;

/// The database of a bucket, with the properties of its store.
#[derive(Clone, Copy)]
pub struct Table {
    pub database: LmdbTable,
    pub bucket: Bucket,
    pub format: DataFormat,
    pub page_bytes: usize,
}

impl Table {
    /// Returns the value of a record after checking it.
    #[inline]
    pub fn decode<'a>(&self, key: &[u8], stored: &'a [u8]) -> Result<CheckedValue<'a>, TxnError> {
        let checked = self.format.decode(self.bucket, key, stored);
        checked.ok_or_else(|| TxnError::Damaged(damaged_record_text(self.bucket, key)))
    }

    /// Checks the records of an LMDB entry that follows the key `previous`.
    pub fn check_entry(&self, previous: &[u8], key: &[u8], stored: &[u8]) -> Result<(), TxnError> {
        if compare(previous, key).is_ge() {
            return Err(self.order_error());
        }
        let flow =
            longkey::visit_entry(key, stored, |key, stored| match self.decode(key, stored) {
                Ok(_) => ControlFlow::Continue(()),
                Err(error) => ControlFlow::Break(error),
            });
        flow.ok_or_else(|| self.bin_error())?
            .break_value()
            .map_or(Ok(()), Err)
    }

    pub fn order_error(&self) -> TxnError {
        TxnError::Damaged(format!(
            "the keys of table {} are out of order",
            self.bucket.name()
        ))
    }

    pub fn bin_error(&self) -> TxnError {
        TxnError::Damaged(format!(
            "a long key of table {} is malformed",
            self.bucket.name()
        ))
    }

    /// Returns an entry that a write will replace or remove.
    ///
    /// A damaged key in a branch page hides intact entries. A write that missed its entry would
    /// leave it in the table and in the digest, and a defragmentation would make it visible again.
    /// So the neighbors of the position must confirm that the entry is absent.
    fn entry_before_write<'t>(
        &self,
        txn: &'t RoTxn<'_>,
        key: &[u8],
    ) -> Result<Option<&'t [u8]>, TxnError> {
        let next = self.database.get_greater_than_or_equal_to(txn, key)?;
        if let Some((_, stored)) = next.filter(|(next, _)| *next == key) {
            return Ok(Some(stored));
        }
        let previous = self.database.get_lower_than(txn, key)?;
        let is_between = previous.is_none_or(|(previous, _)| previous < key)
            && next.is_none_or(|(next, _)| key < next);
        match is_between {
            true => Ok(None),
            false => Err(self.order_error()),
        }
    }
}

/// Applies writes to a table in key order, and updates the counters and the digest. Keys after the
/// end of the table are written in append mode, which fills pages completely.
pub struct TableWriter<'s> {
    table: Table,
    state: &'s mut StateRecord,
    /// Last key of the table, or `None` once a later key has been written.
    end: Option<Vec<u8>>,
    /// Stored form of the current value.
    stored: Vec<u8>,
    /// Prefix and records of the bin that the last write has changed. It is written only once,
    /// because a transaction can keep each version of a large value in memory.
    bin: Option<(Vec<u8>, BinRecords)>,
}

impl<'s> TableWriter<'s> {
    pub fn new(
        txn: &RoTxn<'_>,
        table: Table,
        state: &'s mut StateRecord,
    ) -> Result<Self, TxnError> {
        Ok(Self {
            table,
            state,
            end: table.database.last(txn)?.map(|(key, _)| key.to_vec()),
            stored: Vec::new(),
            bin: None,
        })
    }

    /// Sets a key, or removes it if `value` is `None`.
    pub fn write(
        &mut self,
        txn: &mut RwTxn<'_>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), TxnError> {
        assert!(!key.is_empty(), "a write to the empty key");
        let table = self.table;
        if let Some((prefix, _)) = &self.bin
            && !key.starts_with(prefix)
        {
            self.close_bin(txn)?;
        }
        self.end.take_if(|end| compare(key, end).is_gt());
        if let Some(value) = value {
            let checksum = table
                .format
                .encode(table.bucket, key, value, &mut self.stored);
            if let Some(digest) = &mut self.state.digest {
                digest.tables[usize::from(table.bucket.number())].add(checksum);
            }
        }
        if key.len() >= PREFIX_BYTES {
            return self.write_long(txn, key, value.is_some());
        }
        let mut flags = PutFlags::APPEND;
        if self.end.is_some() {
            flags = PutFlags::empty();
            if let Some(before) = table.entry_before_write(txn, key)? {
                self.remove_from_digest(key, before)?;
                self.count_entry(key, before.len(), -1)?;
                if value.is_none() {
                    table.database.delete(txn, key)?;
                }
            }
        }
        if value.is_some() {
            table
                .database
                .put_with_flags(txn, flags, key, &self.stored)?;
            self.count_entry(key, self.stored.len(), 1)?;
        }
        Ok(())
    }

    /// Completes the writes. Must be called before the transaction is committed.
    pub fn finish(mut self, txn: &mut RwTxn<'_>) -> Result<(), TxnError> {
        self.close_bin(txn)
    }

    /// Changes a long key in the open bin, which is read first if there is none.
    fn write_long(&mut self, txn: &RwTxn<'_>, key: &[u8], is_put: bool) -> Result<(), TxnError> {
        let (prefix, suffix) = key.split_at(PREFIX_BYTES);
        let mut records = match self.bin.take() {
            Some((_, records)) => records,
            None => self.open_bin(txn, prefix)?,
        };
        if let Some(stored) = records.remove(suffix) {
            self.remove_from_digest(key, &stored)?;
        }
        if is_put {
            records.insert(suffix.to_vec(), self.stored.clone());
        }
        self.bin = Some((prefix.to_vec(), records));
        Ok(())
    }

    /// Returns the records of a bin, and subtracts it from the counters.
    fn open_bin(&mut self, txn: &RwTxn<'_>, prefix: &[u8]) -> Result<BinRecords, TxnError> {
        let table = self.table;
        let Some(bin) = table.entry_before_write(txn, prefix)? else {
            return Ok(BinRecords::new());
        };
        table.check_entry(&[], prefix, bin)?;
        let records = longkey::decode(bin).ok_or_else(|| table.bin_error())?;
        self.count_entry(prefix, bin.len(), -1)?;
        add_to_counter(&mut self.state.surplus, -surplus(&records))?;
        Ok(records)
    }

    /// Writes the open bin, if there is one, and adds it to the counters.
    fn close_bin(&mut self, txn: &mut RwTxn<'_>) -> Result<(), TxnError> {
        let Some((prefix, records)) = self.bin.take() else {
            return Ok(());
        };
        if records.is_empty() {
            self.table.database.delete(txn, &prefix)?;
            return Ok(());
        }
        let bin = longkey::encode(&records);
        self.table.database.put(txn, &prefix, &bin)?;
        self.count_entry(&prefix, bin.len(), 1)?;
        add_to_counter(&mut self.state.surplus, surplus(&records))
    }

    fn remove_from_digest(&mut self, key: &[u8], stored: &[u8]) -> Result<(), TxnError> {
        let checksum = self.table.decode(key, stored)?.checksum;
        if let Some(digest) = &mut self.state.digest {
            digest.tables[usize::from(self.table.bucket.number())].remove(checksum);
        }
        Ok(())
    }

    /// Adds the bytes that an entry occupies in a leaf page to the state, multiplied by `sign`.
    fn count_entry(&mut self, key: &[u8], value_bytes: usize, sign: i64) -> Result<(), TxnError> {
        let bytes = repack::record_bytes(key.len(), value_bytes, self.table.page_bytes);
        match &mut self.state.filled {
            Some(filled) => add_to_counter(filled, sign * bytes as i64),
            None => Ok(()),
        }
    }
}

/// Returns the number of records of a bin that LMDB does not count as entries.
fn surplus(records: &BinRecords) -> i64 {
    records.len().saturating_sub(1) as i64
}

fn add_to_counter(counter: &mut u64, change: i64) -> Result<(), TxnError> {
    let changed = counter.checked_add_signed(change);
    *counter =
        changed.ok_or_else(|| TxnError::damaged("the state record counts too few records"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use fated_core::backend::{Backend, WriteBatch};

    use super::*;
    use crate::Lmdb;

    #[test]
    fn a_commit_writes_a_bin_once() {
        const KEYS: u8 = 100;
        const VALUE_BYTES: usize = 8_000;
        let dir = tempfile::tempdir().unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        let mut batch = WriteBatch::default();
        for number in 0..KEYS {
            let key = [&[1; PREFIX_BYTES][..], &[number]].concat();
            batch.put(Bucket::Key, key.into(), vec![1; VALUE_BYTES].into());
        }
        lmdb.commit(&batch).unwrap();
        let file_bytes = lmdb.live().store.file_bytes().unwrap();
        assert!(
            file_bytes < 2 * u64::from(KEYS) * VALUE_BYTES as u64,
            "{file_bytes}"
        );
    }
}
