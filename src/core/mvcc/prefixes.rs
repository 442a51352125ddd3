//! Counts keys by prefix on request. Reads the index one slice at a time. Sizes are sampled from a
//! few records.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{Store, key::KeyRange, read::fetch};
use crate::{
    backend::{Backend, View},
    kernel::DiskError,
};

/// Number of keys per size sample. The first key of each prefix is sampled, then every 256th.
const KEYS_PER_SAMPLE: u64 = 256;
/// Size of the keys and the sampled values at which a slice ends early. Limits the duration of the
/// step and the size of the response.
const SLICE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Parameters of a count.
#[derive(Clone, Copy, Debug)]
pub struct PrefixQuery<'a> {
    /// Common prefix of the keys to count.
    pub prefix: &'a [u8],
    /// Delimiter that ends each reported prefix.
    pub delimiter: &'a [u8],
    /// First key of this slice. Empty for the beginning.
    pub from: &'a [u8],
    /// Maximum number of keys to count.
    pub keys_max: usize,
}

/// Counters of one prefix.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct PrefixCount {
    /// Prefix, including the delimiter.
    pub prefix: Bytes,
    /// Number of existing keys.
    pub keys: u64,
    /// Sum of the versions of the keys.
    pub writes: u64,
    /// Number of sampled keys.
    pub sampled_keys: u64,
    /// Size of the sampled keys and their values, in bytes.
    pub sampled_bytes: u64,
}

impl Store {
    /// Counts the keys of one slice. Also returns the first key of the next slice, which is empty
    /// at the end.
    pub fn count_by_prefix<B: Backend>(
        &self,
        view: &View<B>,
        query: PrefixQuery<'_>,
    ) -> Result<(Vec<PrefixCount>, Bytes), DiskError> {
        let PrefixQuery {
            prefix,
            delimiter,
            from,
            keys_max,
        } = query;
        let from = if from.is_empty() { prefix } else { from };
        let range = KeyRange::Span { from, to: None };
        let mut counts: Vec<PrefixCount> = Vec::new();
        let mut next = Bytes::new();
        let (mut visited, mut bytes, mut failure) = (0, 0, None);
        self.index.visit(range, self.revision(), |key, meta| {
            let Some(rest) = key.strip_prefix(prefix) else {
                return ControlFlow::Break(());
            };
            if visited == keys_max || bytes >= SLICE_BYTES_MAX {
                next = Bytes::copy_from_slice(key);
                return ControlFlow::Break(());
            }
            visited += 1;
            bytes += key.len();
            let mut windows = rest.windows(delimiter.len().max(1));
            let end = windows.position(|window| window == delimiter);
            let name = &key[..prefix.len() + end.map_or(0, |at| at + delimiter.len())];
            if counts.last().is_none_or(|last| last.prefix != name) {
                counts.push(PrefixCount {
                    prefix: Bytes::copy_from_slice(name),
                    ..PrefixCount::default()
                });
            }
            let at = counts.len() - 1;
            let count = &mut counts[at];
            if count.keys.is_multiple_of(KEYS_PER_SAMPLE) {
                let value_bytes = match fetch(view, key, meta) {
                    Ok(found) => found.value.len(),
                    Err(error) => {
                        failure = Some(error);
                        return ControlFlow::Break(());
                    }
                };
                bytes += value_bytes;
                count.sampled_keys += 1;
                count.sampled_bytes += (key.len() + value_bytes) as u64;
            }
            count.keys += 1;
            count.writes = count.writes.saturating_add(meta.version.unsigned_abs());
            ControlFlow::Continue(())
        });
        failure.map_or(Ok((counts, next)), Err)
    }
}
