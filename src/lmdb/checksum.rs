//! Checksums of records and digests of tables, which data format 2 adds to format 1.
//!
//! ```text
//! stored value := value | checksum u32 (big-endian)
//! checksum     := CRC-32 of key and value, continued from (key length << 8 | bucket + 1)
//! ```
//!
//! The checksum detects a changed or misplaced record. The digest of a table is the number of its
//! records and the sum of their mixed checksums. It does not depend on their order, so a commit
//! updates it without reading other records. It detects a missing, additional or outdated record.
//!
//! Invariant: only the checksum of a record that has just passed it is removed from a digest.

use fated_core::backend::Bucket;

/// Layout of the records of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataFormat {
    /// Format 1, without checksums.
    Plain = 1,
    /// Format 2, with a checksum in each record and a digest of each table.
    Checksummed = 2,
}

/// A value that has passed its checksum.
#[derive(Clone, Copy)]
pub struct CheckedValue<'a> {
    pub value: &'a [u8],
    /// Zero in format 1.
    pub checksum: u32,
}

impl DataFormat {
    /// Replaces the content of `stored` by the stored form of a value. Returns its checksum.
    pub(crate) fn encode(
        self,
        bucket: Bucket,
        key: &[u8],
        value: &[u8],
        stored: &mut Vec<u8>,
    ) -> u32 {
        stored.clear();
        stored.reserve(value.len() + size_of::<u32>());
        stored.extend_from_slice(value);
        if self == Self::Plain {
            return 0;
        }
        let checksum = checksum(bucket, key, value);
        stored.extend_from_slice(&checksum.to_be_bytes());
        checksum
    }

    /// Returns the value of a stored record, or `None` if the record is damaged.
    #[inline]
    pub(crate) fn decode<'a>(
        self,
        bucket: Bucket,
        key: &[u8],
        stored: &'a [u8],
    ) -> Option<CheckedValue<'a>> {
        if self == Self::Plain {
            let (value, checksum) = (stored, 0);
            return Some(CheckedValue { value, checksum });
        }
        let (value, suffix) = stored.split_last_chunk()?;
        let checksum = checksum(bucket, key, value);
        (checksum == u32::from_be_bytes(*suffix)).then_some(CheckedValue { value, checksum })
    }
}

#[inline]
fn checksum(bucket: Bucket, key: &[u8], value: &[u8]) -> u32 {
    let initial = (key.len() as u32) << 8 | u32::from(bucket.number() + 1);
    let mut hasher = crc32fast::Hasher::new_with_initial(initial);
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// Digest of a set of records.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct TableDigest {
    pub records: u64,
    pub sum: u64,
}

impl TableDigest {
    #[inline]
    pub fn add(&mut self, checksum: u32) {
        self.records = self.records.wrapping_add(1);
        self.sum = self.sum.wrapping_add(mix(checksum));
    }

    pub fn remove(&mut self, checksum: u32) {
        self.records = self.records.wrapping_sub(1);
        self.sum = self.sum.wrapping_sub(mix(checksum));
    }

    /// Describes how the records that were found differ from the committed ones, if they do.
    pub fn difference(self, bucket: Bucket, found: Self) -> Option<String> {
        let (name, committed, intact) = (bucket.name(), self.records, found.records);
        (self != found).then(|| match committed == intact {
            true => format!("table {name} has other records than were committed"),
            false => {
                format!("table {name} has {intact} intact records, but {committed} were committed")
            }
        })
    }
}

/// Spreads a checksum over 64 bits. CRC-32 is linear, so differences of similar records would often
/// cancel each other in a plain sum.
#[inline]
fn mix(checksum: u32) -> u64 {
    let spread = (u64::from(checksum) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (spread ^ (spread >> 32)).wrapping_mul(0xD6E8_FEB8_6659_FD93)
}

/// Describes a record that failed its checksum. The keys of `Bucket::Auth` contain tokens, and a
/// damaged key length can extend a key over a value, so only revisions are shown.
pub fn damaged_record_text(bucket: Bucket, key: &[u8]) -> String {
    match key.first_chunk().filter(|_| bucket == Bucket::Key) {
        Some(main) => format!(
            "the record of revision {} fails its checksum",
            u64::from_be_bytes(*main)
        ),
        None => format!("a record of table {} fails its checksum", bucket.name()),
    }
}
