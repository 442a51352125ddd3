//! Access to records for tools that inspect and edit store files.

use bytes::Bytes;
use fated_proto::mvccpb::KeyValue;

use super::{
    read::fetch,
    record,
    revision::{RecordKey, Revision},
    store::Store,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::{Digest, DiskError},
};

/// Summary of a record.
#[derive(Clone, Copy, Debug)]
pub struct RecordSummary {
    /// Main revision of the record.
    pub revision: i64,
    /// Whether the record is a tombstone.
    pub is_deletion: bool,
    /// Digest of the key, or `None` if the key is empty.
    pub key: Option<u64>,
}

/// Summarizes a record of any store file, including those written by etcd.
pub fn outline(key: &[u8], record: &[u8]) -> Result<RecordSummary, DiskError> {
    let RecordKey {
        revision,
        tombstone,
    } = RecordKey::decode(key)?;
    let key = record::header(record)?.key;
    Ok(RecordSummary {
        revision: revision.main,
        is_deletion: tombstone,
        key: (!key.is_empty()).then(|| {
            let mut digest = Digest::EMPTY;
            digest.bytes(key);
            digest.value()
        }),
    })
}

/// Encodes the revision of a compaction for bucket `Meta`.
pub fn compaction_record(revision: i64) -> Bytes {
    Revision::floor(revision).to_bytes()
}

/// Decodes the revision of a compaction.
pub fn compaction_of(record: &[u8]) -> Result<i64, DiskError> {
    Ok(RecordKey::decode(record)?.revision.main)
}

impl Store {
    /// Removes the lease from the newest record of a key.
    pub fn forget_lease<B: Backend>(
        &self,
        view: &mut View<B>,
        key: &[u8],
    ) -> Result<(), DiskError> {
        let Some(meta) = self.meta(key) else {
            return Ok(());
        };
        let kv = KeyValue {
            lease: 0,
            ..fetch(view, key, meta)?
        };
        let at = RecordKey::put(meta.revision()).encode().to_bytes();
        view.put(Bucket::Key, at, record::encode(&[], &kv));
        Ok(())
    }
}
