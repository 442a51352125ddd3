//! Support for keys that exceed LMDB's maximum length. All keys with the same first `PREFIX_BYTES`
//! bytes share one entry under that prefix. Its value (the bin) is a sorted list of the remaining
//! key bytes (suffixes) and the values, so iteration preserves the order of keys. Only the names of
//! users and roles can be that long.
//!
//! ```text
//! bin    := record*
//! record := suffix length u32 | suffix | value length u32 | value   (big-endian)
//! ```

use std::{collections::BTreeMap, ops::ControlFlow};

/// Maximum length of an LMDB key. Shorter keys are stored directly. An LMDB key of this length is
/// the prefix of long keys.
pub const PREFIX_BYTES: usize = 511;

/// The values of a bin by their suffixes.
pub type BinRecords = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the records of a bin in order. Yields `None` and stops if the bin is malformed.
pub fn records(bin: &[u8]) -> impl Iterator<Item = Option<(&[u8], &[u8])>> {
    let mut rest = Some(bin);
    std::iter::from_fn(move || {
        let bin = rest.take().filter(|bin| !bin.is_empty())?;
        let record = split_record(bin);
        rest = record.map(|(_, _, after)| after);
        Some(record.map(|(suffix, value, _)| (suffix, value)))
    })
}

/// Calls `visit` with the whole key and the stored value of each record in an LMDB entry, until it
/// breaks. Returns `None` if the entry is a malformed bin.
#[inline]
pub fn visit_entry<'a, B>(
    key: &[u8],
    stored: &'a [u8],
    mut visit: impl FnMut(&[u8], &'a [u8]) -> ControlFlow<B>,
) -> Option<ControlFlow<B>> {
    if key.len() < PREFIX_BYTES {
        return Some(visit(key, stored));
    }
    for record in records(stored) {
        let (suffix, stored) = record?;
        let flow = visit(&[key, suffix].concat(), stored);
        if flow.is_break() {
            return Some(flow);
        }
    }
    Some(ControlFlow::Continue(()))
}

/// Returns the value of a suffix, `Some(None)` if it does not exist, or `None` if the bin is
/// malformed.
pub fn find<'a>(bin: &'a [u8], target: &[u8]) -> Option<Option<&'a [u8]>> {
    for record in records(bin) {
        let (suffix, value) = record?;
        if suffix == target {
            return Some(Some(value));
        }
    }
    Some(None)
}

/// Returns a copy of the records of a bin, or `None` if it is malformed.
pub fn decode(bin: &[u8]) -> Option<BinRecords> {
    let copy = |(suffix, value): (&[u8], &[u8])| (suffix.to_vec(), value.to_vec());
    records(bin).map(|record| record.map(copy)).collect()
}

/// Returns the bin with these records.
pub fn encode(records: &BinRecords) -> Vec<u8> {
    let mut bin = Vec::new();
    for (suffix, value) in records {
        put_bytes(&mut bin, suffix);
        put_bytes(&mut bin, value);
    }
    bin
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u32::try_from(bytes.len()).expect("requests are bounded far below 4 GiB");
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(bytes);
}

fn split_record(bin: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (suffix, bin) = split_bytes(bin)?;
    let (value, bin) = split_bytes(bin)?;
    Some((suffix, value, bin))
}

fn split_bytes(bin: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bin.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}
