//! Computes the `HashKV` hash independently, according to etcd's documentation and behaviour:
//! CRC-32C over the bucket name, followed by key and value of each record in order.
//!
//! Records at or below the compacted revision count only if they are the state of their key at the
//! hashed revision, and tombstones there do not count. If no key exists at that revision, the
//! records that a compaction keeps count nevertheless.

use crc32c::{crc32c, crc32c_append};

use super::replica::ReplicaChange;

/// Returns the key under which a record is stored.
pub(super) fn key(main: i64, sub: usize, is_tombstone: bool) -> Vec<u8> {
    let mut key = main.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend((sub as u64).to_be_bytes());
    key.extend(is_tombstone.then_some(b't'));
    key
}

/// Returns the hash of all changes up to `revision` in a store compacted at `compacted`.
pub(super) fn hash_kv<'a>(
    changes: impl Iterator<Item = (i64, usize, &'a ReplicaChange)>,
    revision: i64,
    compacted: i64,
) -> u32 {
    let changes: Vec<_> = changes.collect();
    let is_live = |change: &ReplicaChange| !change.is_tombstone && change.next > revision;
    let has_live_keys = changes.iter().any(|(_, _, change)| is_live(change));
    let counts = |main: i64, change: &ReplicaChange| match main <= compacted {
        false => true,
        true if change.is_tombstone => false,
        true if has_live_keys => is_live(change),
        true => change.next > compacted,
    };
    let mut sum = crc32c(b"key");
    for (main, sub, change) in changes {
        if counts(main, change) {
            sum = crc32c_append(sum, &key(main, sub, change.is_tombstone));
            sum = crc32c_append(sum, &change.record);
        }
    }
    sum
}
