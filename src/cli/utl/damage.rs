//! Describes the damage of a store, for `doctor` and `salvage`.

use std::fmt;

use bytes::Bytes;
use fated_core::{backend::Bucket, mvcc};
use fated_lmdb::StoreItem;
use fated_proto::mvccpb::KeyValue;
use prost::{
    Message,
    encoding::{DecodeContext, decode_key},
};

/// The damage that an inspection has found.
#[derive(Default)]
pub struct StoreDamage {
    pub records: Vec<DamagedRecord>,
    /// Descriptions of damaged pages and digests.
    pub others: Vec<String>,
}

/// A record that has failed its checksum. Each field may be wrong.
pub enum DamagedRecord {
    Change {
        revision: i64,
        /// Empty if it cannot be decoded.
        key: Bytes,
    },
    Other(Bucket, Bytes),
}

impl StoreDamage {
    pub fn add(&mut self, item: StoreItem<'_>) {
        match item {
            StoreItem::DamagedRecord(bucket, key, value) => {
                self.records.push(DamagedRecord::new(bucket, key, value));
            }
            StoreItem::Damage(text) => self.others.push(text.to_owned()),
            StoreItem::Record(..) | StoreItem::Read(_) => {}
        }
    }

    /// Returns one line for each damage.
    pub fn lines(&self) -> Vec<String> {
        let records = self.records.iter();
        let records = records.map(|record| format!("{record} fails its checksum"));
        records.chain(self.others.iter().cloned()).collect()
    }
}

impl DamagedRecord {
    fn new(bucket: Bucket, key: &[u8], value: &[u8]) -> Self {
        if bucket != Bucket::Key {
            return Self::Other(bucket, Bytes::copy_from_slice(key));
        }
        Self::Change {
            revision: key
                .first_chunk()
                .map_or(0, |main| i64::from_be_bytes(*main)),
            key: key_of(value),
        }
    }
}

impl fmt::Display for DamagedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Change { revision, key } if key.is_empty() => {
                write!(f, "revision {revision} of an unknown key")
            }
            Self::Change { revision, key } => {
                write!(f, "revision {revision} of key \"{}\"", key.escape_ascii())
            }
            // The keys contain tokens.
            Self::Other(Bucket::Auth, _) => f.write_str("a record of table auth"),
            Self::Other(bucket, key) => {
                write!(
                    f,
                    "record \"{}\" of table {}",
                    key.escape_ascii(),
                    bucket.name()
                )
            }
        }
    }
}

/// Returns the key in a record of `Bucket::Key`. Decodes only the first field, because later ones
/// may be damaged.
pub fn key_of(record: &[u8]) -> Bytes {
    let (mut rest, mut change) = (mvcc::strip_writer(record), KeyValue::default());
    let decoded = decode_key(&mut rest).and_then(|(tag, wire_type)| {
        change.merge_field(tag, wire_type, &mut rest, DecodeContext::default())
    });
    decoded.map(|()| change.key).unwrap_or_default()
}
