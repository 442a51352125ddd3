//! The state record, which is updated in the transaction of each commit.
//!
//! The internal database has one record with the key `state`:
//!
//! ```text
//! state  := version u32 | term u64 | index u64 | state hash u64 | surplus u64
//!           | filled u64 (from version 2) | digest (from version 3) | crc32 u32
//! digest := transaction u64 | (records u64 | sum u64) for each bucket
//! ```
//!
//! Numbers are big-endian. `surplus` is the number of records minus the number of LMDB entries in
//! the buckets, because one entry can contain several long keys (see `longkey`). `filled` is the
//! number of bytes that the entries of the buckets occupy in leaf pages. A store of version 1 keeps
//! its version until it is defragmented.
//!
//! Versions 1 and 2 belong to data format 1, and version 3 to data format 2 (see `checksum`).
//! Releases without format 2 reject version 3 before they read any record.

use bytes::BufMut;
use fated_core::{
    backend::Bucket,
    kernel::{EntryId, LogIndex, Term},
};

use super::checksum::{DataFormat, TableDigest};

/// Name of the internal database.
pub const INTERNAL_NAME: &str = "internal";
/// Key of the state record.
pub const STATE_KEY: &[u8] = b"state";

const STATE_VERSION: u32 = 3;

/// The content of the state record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateRecord {
    pub consistent: EntryId,
    pub state_hash: u64,
    pub surplus: u64,
    pub filled: Option<u64>,
    /// Present in data format 2.
    pub digest: Option<StoreDigest>,
}

/// Digest of a whole store.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct StoreDigest {
    /// Id of the LMDB transaction that wrote the record. It reveals a meta page that leads to an
    /// earlier state, which is consistent in itself.
    pub transaction: u64,
    /// Digests in the order of the bucket numbers.
    pub tables: [TableDigest; Bucket::ALL.len()],
}

/// Reason why a state record cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StateError {
    Damaged,
    /// The record is intact, and a later release has written it.
    UnknownVersion,
}

impl StateRecord {
    /// Returns the state of a store without records.
    pub fn empty(format: DataFormat) -> Self {
        Self {
            consistent: EntryId::default(),
            state_hash: 0,
            surplus: 0,
            filled: Some(0),
            digest: (format == DataFormat::Checksummed).then(StoreDigest::default),
        }
    }

    pub fn format(&self) -> DataFormat {
        match self.digest {
            Some(_) => DataFormat::Checksummed,
            None => DataFormat::Plain,
        }
    }

    /// Returns the digest of a table, if the format has one.
    pub fn table(&self, bucket: Bucket) -> Option<TableDigest> {
        Some(self.digest.as_ref()?.tables[usize::from(bucket.number())])
    }

    /// Encodes the record for an LMDB transaction, whose id it keeps.
    pub fn encode(&mut self, transaction: u64) -> Vec<u8> {
        let mut record = Vec::with_capacity(size_of::<Self>());
        record.put_u32(1 + u32::from(self.filled.is_some()) + u32::from(self.digest.is_some()));
        record.put_u64(self.consistent.term.get());
        record.put_u64(self.consistent.index.get());
        record.put_u64(self.state_hash);
        record.put_u64(self.surplus);
        if let Some(filled) = self.filled {
            record.put_u64(filled);
        }
        if let Some(digest) = &mut self.digest {
            digest.transaction = transaction;
            record.put_u64(transaction);
            for table in digest.tables {
                record.put_u64(table.records);
                record.put_u64(table.sum);
            }
        }
        record.put_u32(crc32fast::hash(&record));
        record
    }

    pub fn decode(record: &[u8]) -> Result<Self, StateError> {
        let (body, crc) = record.split_last_chunk().ok_or(StateError::Damaged)?;
        let (version, words) = body.split_first_chunk().ok_or(StateError::Damaged)?;
        if crc32fast::hash(body) != u32::from_be_bytes(*crc) {
            return Err(StateError::Damaged);
        }
        match u32::from_be_bytes(*version) {
            version @ 1..=STATE_VERSION => {
                Self::from_words(version, words).ok_or(StateError::Damaged)
            }
            _ => Err(StateError::UnknownVersion),
        }
    }

    fn from_words(version: u32, mut rest: &[u8]) -> Option<Self> {
        let mut next = || Some(u64::from_be_bytes(rest.split_off(..8)?.try_into().ok()?));
        let mut state = Self {
            consistent: EntryId::new(Term::new(next()?), LogIndex::new(next()?)),
            state_hash: next()?,
            surplus: next()?,
            filled: if version >= 2 { Some(next()?) } else { None },
            digest: (version >= 3).then(StoreDigest::default),
        };
        if let Some(digest) = &mut state.digest {
            digest.transaction = next()?;
            for table in &mut digest.tables {
                (table.records, table.sum) = (next()?, next()?);
            }
        }
        rest.is_empty().then_some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: records of all versions are read and keep their version, and damaged ones are
    /// rejected.
    #[test]
    fn state_records_of_all_versions_decode() {
        let mut digest = StoreDigest::default();
        digest.tables[9].add(5);
        for (filled, digest, bytes, version) in [
            (Some(4711), Some(digest), 216, 3),
            (Some(4711), None, 48, 2),
            (None, None, 40, 1),
        ] {
            let mut state = StateRecord {
                consistent: EntryId::new(Term::new(3), LogIndex::new(77)),
                state_hash: 0xABCD_EF01_2345_6789,
                surplus: 12,
                filled,
                digest,
            };
            let record = state.encode(9);
            assert_eq!((record.len(), record[3]), (bytes, version));
            assert_eq!(StateRecord::decode(&record), Ok(state));
            for at in 0..record.len() {
                let mut corrupted = record.clone();
                corrupted[at] ^= 0x10;
                for damaged in [&corrupted[..], &record[..at]] {
                    assert_eq!(StateRecord::decode(damaged), Err(StateError::Damaged));
                }
            }
        }
    }

    /// Goal: the store of a later release is not mistaken for a damaged one, which a repair would
    /// replace.
    #[test]
    fn later_versions_are_not_damage() {
        let mut record = vec![0, 0, 0, 4, 1, 2, 3];
        record.put_u32(crc32fast::hash(&record));
        assert_eq!(
            StateRecord::decode(&record),
            Err(StateError::UnknownVersion)
        );
    }
}
