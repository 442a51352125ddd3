//! Computes the `HashKV` hash independently, according to etcd's documentation and behaviour:
//! CRC-32C over the bucket name, followed by key and value of each record in order.
//!
//! Records at or below the compacted revision count only if they are the state of their key at the
//! hashed revision, and tombstones there do not count. If no key exists at that revision, the
//! records that a compaction keeps count nevertheless.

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
    let mut sum = crc32c(!0, b"key");
    for (main, sub, change) in changes {
        if counts(main, change) {
            sum = crc32c(sum, &key(main, sub, change.is_tombstone));
            sum = crc32c(sum, &change.record);
        }
    }
    !sum
}

const TABLES: [[u32; 256]; 8] = tables();

const fn tables() -> [[u32; 256]; 8] {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut sum = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            sum = (sum >> 1) ^ (0x82f6_3b78 & (sum & 1).wrapping_neg());
            bit += 1;
        }
        tables[0][byte] = sum;
        byte += 1;
    }
    let mut level = 1;
    while level < 8 {
        let mut byte = 0;
        while byte < 256 {
            let before = tables[level - 1][byte];
            tables[level][byte] = (before >> 8) ^ tables[0][(before & 0xff) as usize];
            byte += 1;
        }
        level += 1;
    }
    tables
}

/// Updates a checksum that is not inverted yet, eight bytes at a time.
fn crc32c(mut sum: u32, bytes: &[u8]) -> u32 {
    let mut words = bytes.chunks_exact(8);
    for word in &mut words {
        let number = u64::from_le_bytes(word.try_into().expect("eight bytes")) ^ u64::from(sum);
        sum = 0;
        for (at, table) in TABLES.iter().rev().enumerate() {
            sum ^= table[(number >> (8 * at)) as usize & 0xff];
        }
    }
    for byte in words.remainder() {
        sum = (sum >> 8) ^ TABLES[0][(sum ^ u32::from(*byte)) as usize & 0xff];
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: the checksum is CRC-32C. Method: compares it with the check value of the CRC-32C
    /// definition and with the sum of 32 zero bytes from the appendix of RFC 3720. Splitting the
    /// input at any position gives the same result.
    #[test]
    fn the_checksum_is_crc32c() {
        assert_eq!(!crc32c(!0, b"123456789"), 0xe306_9283);
        assert_eq!(!crc32c(!0, &[0; 32]), 0x8a91_36aa);
        let bytes: Vec<u8> = (0..40).collect();
        for cut in 0..bytes.len() {
            let (one, two) = bytes.split_at(cut);
            assert_eq!(crc32c(crc32c(!0, one), two), crc32c(!0, &bytes));
        }
    }
}
