//! Exports a pinned snapshot as a bbolt file in etcd's format. The records are passed in twice:
//! once to measure the file, once to write it.
//!
//! Members, alarms, versions and tokens belong to the cluster, not to its data, and are left out,
//! so that every etcd from 3.4 on accepts the file. An etcd that restores it creates its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use fated_proto::fated::record::EtcdLease;
use prost::Message as _;

pub use crate::bolt::Layout;

use crate::{
    backend::{
        Bucket,
        stream::{StreamError, decode_chunk},
    },
    bolt::Writer,
    kernel::{ClusterId, StoreCursor},
    lease, membership, mutant, mvcc,
};

/// Names of the buckets that etcd requires, and of the records of the last compaction.
const KEYS: &str = "key";
const META: &str = "meta";
const COMPACTIONS: [&[u8]; 2] = [mvcc::FINISHED_KEY, mvcc::SCHEDULED_KEY];

/// Records that the store of a member of etcd has and a snapshot lacks, by bucket.
#[doc(hidden)]
pub type ClusterRecords = BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Position in a snapshot from which [`raised_revision`] is read.
pub fn raised_cursor() -> StoreCursor {
    StoreCursor {
        bucket: Bucket::Meta.number(),
        key: Bytes::new(),
    }
}

/// Returns the revision that a restore has raised the store to, or 0, from the chunk of a snapshot
/// behind [`raised_cursor`]. A file has its mark among the keys, which come before that chunk.
pub fn raised_revision(chunk: &[u8]) -> Result<i64, StreamError> {
    let (records, _) = decode_chunk(chunk)?;
    let marks = records.writes.get(&Bucket::Meta);
    let raised = marks.and_then(|marks| marks.get(mvcc::RAISED_KEY));
    let raised = raised.and_then(|record| mvcc::compaction_of(record.as_deref()?).ok());
    Ok(raised.unwrap_or(0))
}

/// A single pass over the records of a snapshot.
#[derive(Debug)]
pub struct Export {
    writer: Writer,
    bucket: Option<Bucket>,
    /// Raised revision that is not written yet, as the key of a record.
    raised: Option<Bytes>,
    /// Records of the last compaction. They differ while it runs, and a restored store resumes it.
    compactions: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Cluster that the records belong to. A restored cluster differs from it by its id.
    cluster: ClusterId,
    /// Whether leases keep the remaining time of their last checkpoint.
    has_checkpoints: bool,
}

impl Export {
    /// Starts the first pass, which measures the file. `raised`: see [`raised_revision`].
    pub fn measuring(raised: i64) -> Self {
        Self::new(Writer::measuring(), raised)
    }

    /// Starts the second pass, which writes the file.
    pub fn writing(layout: Layout, raised: i64) -> Self {
        Self::new(Writer::writing(layout), raised)
    }

    fn new(mut writer: Writer, raised: i64) -> Self {
        writer.begin(KEYS);
        Self {
            writer,
            bucket: Some(Bucket::Key),
            raised: (raised > 0).then(|| mvcc::compaction_record(raised)),
            compactions: BTreeMap::new(),
            cluster: ClusterId::ZERO,
            has_checkpoints: true,
        }
    }

    /// Sets whether leases keep their checkpoints, as they do by default. Both passes need the same
    /// value. An etcd without `LeaseCheckpoint` never clears a checkpoint: it confirms each renewal
    /// with the full TTL, and extends the lease only by the recorded time.
    #[doc(hidden)]
    #[must_use]
    pub fn with_checkpoints(mut self, has_checkpoints: bool) -> Self {
        self.has_checkpoints = has_checkpoints;
        self
    }

    /// Returns a lease record in etcd's format.
    fn lease_record(&self, key: &[u8], value: &[u8]) -> Vec<u8> {
        let record = lease::to_etcd(key, value);
        if self.has_checkpoints {
            return record;
        }
        let mut stored = EtcdLease::decode(&record[..]).unwrap_or_default();
        stored.remaining_ttl = 0;
        stored.encode_to_vec()
    }

    /// Adds the next chunk of the snapshot and returns the completed bytes of the file.
    pub fn add(&mut self, chunk: &[u8]) -> Result<Vec<u8>, StreamError> {
        let (records, _) = decode_chunk(chunk)?;
        for (bucket, writes) in &records.writes {
            for (key, value) in writes.iter() {
                if let Some(value) = value {
                    self.put(*bucket, key, value);
                }
            }
        }
        Ok(self.writer.take())
    }

    /// Returns the layout and the remaining bytes of the file.
    pub fn finish(self) -> (Layout, Vec<u8>) {
        self.finish_with(ClusterRecords::new())
    }

    /// Adds the records of a cluster, and then finishes the file.
    #[doc(hidden)]
    pub fn finish_with(mut self, mut records: ClusterRecords) -> (Layout, Vec<u8>) {
        self.put_raised(None);
        let meta = records.entry(META).or_default();
        if !self.cluster.is_zero() {
            let id = self.cluster.get().to_be_bytes();
            meta.insert(Bucket::SAVED_FROM_KEY.to_vec(), id.to_vec());
        }
        meta.append(&mut self.compactions);
        for (bucket, records) in &records {
            self.writer.begin(bucket);
            for (key, value) in records {
                self.writer.put(key, value);
            }
        }
        self.writer.finish()
    }

    /// Writes etcd's record of a raised revision if it sorts before the next key record.
    fn put_raised(&mut self, next: Option<&Bytes>) {
        if let Some(raised) = self
            .raised
            .take_if(|raised| next.is_none_or(|next| *raised < *next))
        {
            self.writer.put(&raised, b"");
        }
    }

    fn put(&mut self, bucket: Bucket, key: &Bytes, value: &Bytes) {
        let lease;
        let value: &[u8] = match bucket {
            Bucket::Key => mvcc::strip_writer(value),
            Bucket::Lease if mutant!("saved-without-leases") => return,
            Bucket::Lease => {
                lease = self.lease_record(key, value);
                &lease
            }
            Bucket::Meta => {
                if COMPACTIONS.contains(&&key[..]) {
                    self.compactions.insert(key.to_vec(), value.to_vec());
                }
                return;
            }
            Bucket::Auth if key.starts_with(b"auth") => value,
            Bucket::AuthUsers | Bucket::AuthRoles => value,
            Bucket::Cluster => {
                self.cluster = membership::recorded_id(key, value).unwrap_or(self.cluster);
                return;
            }
            Bucket::Auth | Bucket::Alarm | Bucket::Members | Bucket::MembersRemoved => return,
        };
        self.put_raised((bucket == Bucket::Key).then_some(key));
        if self.bucket != Some(bucket) {
            self.writer.begin(bucket.name());
            self.bucket = Some(bucket);
        }
        self.writer.put(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        apply::import::Import,
        backend::{Backend, Memory, View, WriteBatch, stream::read_chunk},
        bolt::Reader,
    };

    #[test]
    fn a_lease_can_be_exported_without_its_checkpoint() {
        let key = 7_i64.to_be_bytes();
        let stored = |remaining_ttl| EtcdLease {
            id: 7,
            ttl: 30,
            remaining_ttl,
        };
        let (_, record) = lease::from_etcd(&key, &stored(5).encode_to_vec()).unwrap();
        for (has_checkpoints, remaining) in [(true, 5), (false, 0)] {
            let export = Export::measuring(0).with_checkpoints(has_checkpoints);
            let exported = export.lease_record(&key, &record);
            assert_eq!(exported, stored(remaining).encode_to_vec());
        }
    }

    /// Saves a store with these records of compactions, and returns the restored store.
    fn restore_compactions(records: &[(&'static [u8], i64)]) -> mvcc::Store {
        let (saved, restored) = (Memory::default(), Memory::default());
        let mut batch = WriteBatch::default();
        for &(name, revision) in records {
            batch.put(Bucket::Meta, name.into(), mvcc::compaction_record(revision));
        }
        saved.commit(&batch).unwrap();
        let (chunk, _) = read_chunk(&saved.snapshot().unwrap(), None, 1 << 20).unwrap();
        let pass = |mut export: Export| {
            let start = export.add(&chunk).unwrap();
            let (layout, rest) = export.finish();
            (layout, [start, rest].concat())
        };
        let (layout, _) = pass(Export::measuring(0));
        let (_, file) = pass(Export::writing(layout, 0));
        let mut reader = Reader::open(&file[..], file.len() as u64).unwrap();
        let mut import = Import::new(&restored);
        import.read(&mut reader).unwrap();
        import.finish(0).unwrap();
        mvcc::Store::load(&View::new(restored).unwrap()).unwrap()
    }

    #[test]
    fn an_unfinished_compaction_continues_after_a_restore() {
        let store = restore_compactions(&[(mvcc::FINISHED_KEY, 3), (mvcc::SCHEDULED_KEY, 5)]);
        assert_eq!(store.compact_revision(), 5);
        assert_eq!(store.compaction_finished(), 3);
    }

    #[test]
    fn a_compaction_of_revision_zero_is_restored() {
        let store = restore_compactions(&[(mvcc::FINISHED_KEY, 0), (mvcc::SCHEDULED_KEY, 0)]);
        assert_eq!(store.compact_revision(), 0);
        assert_eq!(store.compaction_finished(), 0);
    }
}
