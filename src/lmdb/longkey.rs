//! Support for keys that exceed LMDB's maximum length. All keys with the same first `PREFIX_BYTES`
//! bytes share one entry under that prefix. Its value (the bin) is a sorted list of the remaining
//! key bytes (suffixes) and the values, so iteration preserves the order of keys. Only the names of
//! users and roles can be that long.
//!
//! ```text
//! bin    := record*
//! record := suffix length u32 | suffix | value length u32 | value   (big-endian)
//! ```

use std::ops::ControlFlow;

/// Maximum length of an LMDB key. Shorter keys are stored directly. An LMDB key of this length is
/// the prefix of long keys.
pub const PREFIX_BYTES: usize = 511;

/// The result of [`edit`]: the new bin, and the number of records before and after the change.
pub struct BinEdit {
    pub bin: Vec<u8>,
    pub records_before: usize,
    pub records_after: usize,
}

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

/// Returns a copy of a bin with the suffix set to `value`, or removed if `value` is `None`. Returns
/// `None` if the bin is malformed.
pub fn edit(bin: &[u8], suffix: &[u8], value: Option<&[u8]>) -> Option<BinEdit> {
    let before: Vec<_> = records(bin).collect::<Option<_>>()?;
    let mut after = before.clone();
    match (
        after.binary_search_by(|(present, _)| (*present).cmp(suffix)),
        value,
    ) {
        (Ok(at), Some(value)) => after[at].1 = value,
        (Err(at), Some(value)) => after.insert(at, (suffix, value)),
        (Ok(at), None) => drop(after.remove(at)),
        (Err(_), None) => {}
    }
    let mut out = Vec::with_capacity(bin.len() + suffix.len() + 8);
    for (suffix, value) in &after {
        put_bytes(&mut out, suffix);
        put_bytes(&mut out, value);
    }
    Some(BinEdit {
        bin: out,
        records_before: before.len(),
        records_after: after.len(),
    })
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
