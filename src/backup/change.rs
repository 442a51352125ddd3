//! The changes in the body of a file.
//!
//! ```text
//! change := 1 | bucket u8 | key length | value length | key | value      put
//!         | 2 | bucket u8 | key length | key                             delete
//!         | 3 | bucket u8                                                delete all keys
//!         | 4 | log entries | milliseconds                               begin of an entry
//! ```
//!
//! Lengths and numbers are varints as in protobuf. The numbers of an entry count from the previous
//! entry in the file, or from the start in the header. Keys and values are those of the backend.

use std::ops::ControlFlow;

use bytes::{Buf, Bytes};
use fated_core::{
    backend::{Bucket, ReadSnapshot},
    kernel::DiskError,
    mvcc::{self, FINISHED_KEY, RAISED_KEY, SCHEDULED_KEY},
};
use prost::encoding::{decode_varint, encode_varint};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const CLEAR: u8 = 3;
const ENTRY: u8 = 4;

/// Buckets that a backup holds besides the keys and a part of `Bucket::Meta`.
pub(crate) const TABLES: [Bucket; 4] = [
    Bucket::Lease,
    Bucket::Auth,
    Bucket::AuthUsers,
    Bucket::AuthRoles,
];
/// Keys of `Bucket::Meta` that a backup holds.
pub(crate) const META_KEYS: [&[u8]; 3] = [RAISED_KEY, SCHEDULED_KEY, Bucket::WRITERS_KEY];

/// One decoded change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Put(Bucket, Bytes, Bytes),
    Delete(Bucket, Bytes),
    Clear(Bucket),
    /// Distance from the previous entry, in log entries and in milliseconds.
    Entry(u64, u64),
}

impl Change {
    /// Removes the first change from a body. Returns `None` if it is invalid.
    pub fn decode(body: &mut Bytes) -> Option<Self> {
        let tag = body.try_get_u8().ok()?;
        let number = |body: &mut Bytes| decode_varint(body).ok();
        if tag == ENTRY {
            return Some(Self::Entry(number(body)?, number(body)?));
        }
        let bucket = Bucket::from_number(body.try_get_u8().ok()?)?;
        let take = |body: &mut Bytes, length: u64| {
            let length = usize::try_from(length).ok()?;
            (length <= body.len()).then(|| body.split_to(length))
        };
        let key = |body: &mut Bytes, length| take(body, length).filter(|key| !key.is_empty());
        match tag {
            PUT => {
                let lengths = (number(body)?, number(body)?);
                let key = key(body, lengths.0)?;
                Some(Self::Put(bucket, key, take(body, lengths.1)?))
            }
            DELETE => {
                let length = number(body)?;
                Some(Self::Delete(bucket, key(body, length)?))
            }
            CLEAR => Some(Self::Clear(bucket)),
            _ => None,
        }
    }
}

/// Appends a put, or a deletion if `value` is `None`.
pub(crate) fn encode_write(body: &mut Vec<u8>, bucket: Bucket, key: &[u8], value: Option<&[u8]>) {
    body.extend_from_slice(&[value.map_or(DELETE, |_| PUT), bucket.number()]);
    encode_varint(key.len() as u64, body);
    if let Some(value) = value {
        encode_varint(value.len() as u64, body);
    }
    body.extend_from_slice(key);
    body.extend_from_slice(value.unwrap_or_default());
}

/// Appends the deletion of all keys of a bucket.
pub(crate) fn encode_clear(body: &mut Vec<u8>, bucket: Bucket) {
    body.extend_from_slice(&[CLEAR, bucket.number()]);
}

/// Appends the begin of an entry.
pub(crate) fn encode_entry(body: &mut Vec<u8>, entries: u64, millis: u64) {
    body.push(ENTRY);
    encode_varint(entries, body);
    encode_varint(millis, body);
}

/// Returns true if a write belongs to the data, not to the cluster. A restore repeats the removals
/// of a compaction itself, so they are left out.
pub(crate) fn is_saved(bucket: Bucket, key: &[u8], value: Option<&[u8]>) -> bool {
    match bucket {
        Bucket::Key => value.is_some(),
        Bucket::Meta => META_KEYS.contains(&key),
        // The other keys are login tokens.
        Bucket::Auth => key.starts_with(b"auth"),
        Bucket::Lease | Bucket::AuthUsers | Bucket::AuthRoles => true,
        Bucket::Alarm | Bucket::Cluster | Bucket::Members | Bucket::MembersRemoved => false,
    }
}

/// Returns the revision in the key of a record.
pub(crate) fn revision_of(key: &[u8]) -> Result<i64, DiskError> {
    mvcc::compaction_of(key)
}

/// Returns the smallest key of the records of a revision.
pub(crate) fn first_key_of(revision: i64) -> Bytes {
    mvcc::compaction_record(revision)
}

/// Returns the checksum of a record, which is the same for a member and for a client.
pub(crate) fn record_checksum(value: &[u8]) -> u32 {
    crc32fast::hash(mvcc::strip_writer(value))
}

/// Returns the last record of a revision, unless a compaction has removed all of them.
pub(crate) fn last_record<S: ReadSnapshot>(
    state: &S,
    revision: i64,
) -> Result<Option<(Bytes, Bytes)>, DiskError> {
    let (from, to) = (first_key_of(revision), first_key_of(revision + 1));
    let (mut last_key, mut last_value) = (Vec::new(), None);
    state.range(Bucket::Key, &from, Some(&to), &mut |key, value| {
        key.clone_into(&mut last_key);
        last_value = Some(value);
        ControlFlow::Continue(())
    })?;
    Ok(last_value.map(|value| (last_key.into(), Bytes::copy_from_slice(value))))
}

/// Returns the compact revision of a state, or 0.
pub(crate) fn compact_revision<S: ReadSnapshot>(state: &S) -> Result<i64, DiskError> {
    let mut revision = 0;
    for key in [SCHEDULED_KEY, FINISHED_KEY] {
        if let Some(record) = state.find(Bucket::Meta, key)? {
            revision = revision.max(mvcc::compaction_of(record)?);
        }
    }
    Ok(revision)
}
