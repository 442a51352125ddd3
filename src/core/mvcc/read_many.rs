//! Reads the records of many keys.
//!
//! The index returns revisions, and records are stored in revision order. So the revisions are
//! sorted, and the backend finds all their records in one pass.
//!
//! Invariant: every record is compared with the index entry of its key before it is used or
//! cached.

use std::iter;

use bytes::Bytes;
use fated_proto::mvccpb::KeyValue;

use super::{
    cache::RecordCache,
    key_index::KeyMeta,
    record::{self, RecordHeader},
    revision::{EncodedKey, RecordKey, Revision, corrupt},
    writer,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::{DiskError, EncodedRange, ReadOutcome, order::compare, reads::IndexRead},
};

/// Maximum number of records read together. Limits the memory for their sorted revisions.
pub(super) const BATCH_RECORDS_MAX: usize = 1000;
/// Maximum number of records that a part verifies before it checks their size, and the same as a
/// multiple of those that it has verified. Small records can precede records of any size.
const LOOKUP_RECORDS_MAX: usize = 128;
const LOOKUP_GROWTH_MAX: usize = 8;

/// Key with the metadata of the record to read.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordLookup<'i> {
    pub key: &'i [u8],
    pub meta: KeyMeta,
}

impl RecordLookup<'_> {
    /// Appends the encoded `KeyValue` without its value.
    fn encode_without_value(&self, lease: i64, out: &mut Vec<u8>) {
        record::append_bytes(1, self.key, out);
        let KeyMeta {
            create,
            modified,
            version,
            ..
        } = self.meta;
        for (tag, number) in [(2, create), (3, modified), (4, version), (6, lease)] {
            record::append_number(tag, number, out);
        }
    }

    /// Returns the header of a record, or an error if the record does not match the index entry.
    #[inline]
    pub fn check<'r>(&self, stored: &'r [u8]) -> Result<RecordHeader<'r>, DiskError> {
        let header = record::header(stored)?;
        let actual = (header.created, header.modified, header.version);
        let known = (self.meta.create, self.meta.modified, self.meta.version);
        match actual == known && compare(header.key, self.key).is_eq() {
            true => Ok(header),
            false => Err(mismatch_error(self.meta.revision())),
        }
    }
}

/// Reads the records in the given order. Up to `BATCH_RECORDS_MAX` records share one buffer.
pub(super) fn read<B: Backend>(
    view: &View<B>,
    requested: &[RecordLookup<'_>],
) -> Result<Vec<KeyValue>, DiskError> {
    let mut parts = Vec::with_capacity(requested.len().div_ceil(BATCH_RECORDS_MAX));
    for some in requested.chunks(crate::bound!("read batch_records", BATCH_RECORDS_MAX)) {
        let (part, _) = append_records(view, some, usize::MAX)?;
        parts.push(part.into());
    }
    Ok(EncodedRange::records(parts))
}

/// Reads the records of copied index entries. `view` has the committed state.
pub(crate) fn read_records<B: Backend>(
    view: &View<B>,
    read: &IndexRead,
    cache: Option<&mut RecordCache>,
) -> Result<ReadOutcome, DiskError> {
    let entries = &*read.entries;
    let mut start = 0;
    let lookups = entries.metas.iter().map(|&(end, meta)| RecordLookup {
        key: &entries.keys[std::mem::replace(&mut start, end)..end],
        meta,
    });
    let lookups: Vec<RecordLookup<'_>> = lookups.collect();
    let lookups = &lookups[read.skip..];
    let cache = cache.and_then(|cache| cache.unless_paused(lookups.len()));
    let copy = |lookup: &RecordLookup<'_>| cache.as_deref()?.get(lookup.meta.revision());
    let mut known: Vec<Option<&[u8]>> = lookups.iter().map(copy).collect();
    for (at, record) in &entries.uncommitted {
        if let Some(at) = at.checked_sub(read.skip) {
            lookups[at].check(record)?;
            known[at] = Some(writer::strip_writer(record));
        }
    }
    let (part, count) = match read.keys_only {
        true => append_keys(view, lookups, &known, read.bytes_max)?,
        false => {
            let fetched = fetch_missing(view, lookups, &known, read.bytes_max)?;
            for (at, record) in &fetched {
                known[*at] = Some(record);
            }
            let (part, count) = encode_part(known.iter().map_while(|it| *it), read.bytes_max);
            if let Some(cache) = cache {
                let misses = fetched.partition_point(|(at, _)| *at < count);
                for (at, record) in &fetched[..misses] {
                    cache.on_miss(lookups[*at].meta.revision(), record);
                }
                cache.on_list_end(count - misses, misses);
            }
            (part, count)
        }
    };
    let encoded = Bytes::from(part);
    let decoded = match read.decode {
        true => EncodedRange::records(vec![encoded.clone()]),
        false => Vec::new(),
    };
    Ok(ReadOutcome::Records {
        count,
        encoded,
        decoded,
    })
}

/// Reads about `bytes_max` bytes of the records that are not `known`. Returns each with its
/// position, and without its writer.
fn fetch_missing<'v, B: Backend>(
    view: &'v View<B>,
    requested: &[RecordLookup<'_>],
    known: &[Option<&[u8]>],
    bytes_max: usize,
) -> Result<Vec<(usize, &'v [u8])>, DiskError> {
    let positions = || (0..requested.len()).filter(|at| known[*at].is_none());
    let mut missing = Vec::with_capacity(positions().count());
    missing.extend(positions().map(|at| requested[at]));
    let mut fetched = Vec::with_capacity(missing.len());
    for (at, stored) in positions().zip(find_within(view, &missing, bytes_max)?) {
        requested[at].check(stored)?;
        fetched.push((at, writer::strip_writer(stored)));
    }
    Ok(fetched)
}

/// Encodes records as part of a response until it has `bytes_max` bytes. Returns the part and the
/// number of its records.
pub(super) fn append_records<B: Backend>(
    view: &View<B>,
    requested: &[RecordLookup<'_>],
    bytes_max: usize,
) -> Result<(Vec<u8>, usize), DiskError> {
    let stored = find_within(view, requested, bytes_max)?;
    let (mut bytes, mut taken) = (0, 0);
    while taken < stored.len() && bytes < bytes_max {
        bytes += EncodedRange::appended_bytes(writer::strip_writer(stored[taken]));
        taken += 1;
    }
    let mut part = Vec::with_capacity(bytes);
    for (requested, stored) in requested.iter().zip(stored).take(taken) {
        requested.check(stored)?;
        EncodedRange::append(&mut part, writer::strip_writer(stored));
    }
    Ok((part, taken))
}

/// Like `append_records`, for checked records. That function checks each one as it copies it,
/// which saves a pass.
fn encode_part<'r>(
    records: impl Iterator<Item = &'r [u8]> + Clone,
    bytes_max: usize,
) -> (Vec<u8>, usize) {
    let (mut sizes, mut bytes, mut taken) = (records.clone(), 0, 0);
    while bytes < bytes_max
        && let Some(record) = sizes.next()
    {
        // This loop also lets the processor load many records in parallel.
        assert!(record[0] != 0, "a record begins with the tag of a field");
        bytes += EncodedRange::appended_bytes(record);
        taken += 1;
    }
    let mut part = Vec::with_capacity(bytes);
    for record in records.take(taken) {
        EncodedRange::append(&mut part, record);
    }
    (part, taken)
}

/// Returns keys without their values, in the order given.
pub(super) fn read_keys<B: Backend>(
    view: &View<B>,
    requested: &[RecordLookup<'_>],
) -> Result<Vec<KeyValue>, DiskError> {
    let mut parts = Vec::with_capacity(requested.len().div_ceil(BATCH_RECORDS_MAX));
    for some in requested.chunks(crate::bound!("read batch_records", BATCH_RECORDS_MAX)) {
        let (part, _) = append_keys(view, some, &[], usize::MAX)?;
        parts.push(part.into());
    }
    Ok(EncodedRange::records(parts))
}

/// Appends keys without their values to a part of a response until the part, or the records that
/// were read for it, have `bytes_max` bytes. Returns the part and the number of its keys.
///
/// The index contains everything but the lease id. So only the records of keys with a lease are
/// read, unless `known` has them at their positions. A range of keys without leases needs no access
/// to the backend.
pub(super) fn append_keys<B: Backend>(
    view: &View<B>,
    requested: &[RecordLookup<'_>],
    known: &[Option<&[u8]>],
    bytes_max: usize,
) -> Result<(Vec<u8>, usize), DiskError> {
    let all = || {
        requested
            .iter()
            .zip(known.iter().copied().chain(iter::repeat(None)))
    };
    let leased = all().filter(|(lookup, known)| lookup.meta.has_lease && known.is_none());
    let leased: Vec<RecordLookup<'_>> = leased.map(|(lookup, _)| *lookup).collect();
    let mut records = find_within(view, &leased, bytes_max)?.into_iter();
    let (mut part, mut record, mut taken) = (Vec::new(), Vec::new(), 0);
    for (requested, known) in all() {
        if part.len() >= bytes_max {
            break;
        }
        let lease = match requested.meta.has_lease {
            true => match known.or_else(|| records.next()) {
                Some(stored) => requested.check(stored)?.lease,
                None => break,
            },
            false => 0,
        };
        record.clear();
        requested.encode_without_value(lease, &mut record);
        EncodedRange::append(&mut part, &record);
        taken += 1;
    }
    Ok((part, taken))
}

/// Returns the first records, until they have about `bytes_max` bytes. A lookup verifies the whole
/// record, so only those are looked up that probably fit.
fn find_within<'v, B: Backend>(
    view: &'v View<B>,
    requested: &[RecordLookup<'_>],
    bytes_max: usize,
) -> Result<Vec<&'v [u8]>, DiskError> {
    let (mut stored, mut found_bytes) = (Vec::with_capacity(requested.len()), 0);
    while stored.len() < requested.len() && found_bytes < bytes_max {
        let count = match stored.len() {
            0 => 1,
            found => {
                let fitting = (bytes_max - found_bytes).div_ceil((found_bytes / found).max(1));
                fitting.min(LOOKUP_RECORDS_MAX.min(found * LOOKUP_GROWTH_MAX))
            }
        };
        let rest = &requested[stored.len()..];
        let some = find(view, &rest[..count.min(rest.len())])?;
        found_bytes += some.iter().map(|record| record.len()).sum::<usize>();
        stored.extend(some);
    }
    Ok(stored)
}

/// Returns references to the stored records in the given order.
pub(super) fn find<'v, B: Backend>(
    view: &'v View<B>,
    requested: &[RecordLookup<'_>],
) -> Result<Vec<&'v [u8]>, DiskError> {
    let revisions = requested.iter().map(|lookup| lookup.meta.revision());
    let mut order: Vec<(Revision, usize)> = revisions.zip(0..).collect();
    order.sort_unstable();
    // Single keys may be requested several times. Each revision is looked up once.
    let repeats = || order.chunk_by(|first, second| first.0 == second.0);
    let mut encoded = Vec::with_capacity(order.len());
    encoded.extend(repeats().map(|same| RecordKey::put(same[0].0).encode()));
    let keys: Vec<&[u8]> = encoded.iter().map(EncodedKey::as_slice).collect();
    let mut found: Vec<&[u8]> = vec![&[]; order.len()];
    for (same, stored) in repeats().zip(view.find_all(Bucket::Key, &keys)?) {
        let stored = stored.ok_or_else(|| missing_record_error(same[0].0))?;
        same.iter().for_each(|(_, place)| found[*place] = stored);
    }
    Ok(found)
}

/// Returns the error for a missing record. The index was built from the records, so this is
/// corruption.
pub(super) fn missing_record_error(revision: Revision) -> DiskError {
    corrupt(format!("record of {revision:?} is missing"))
}

fn mismatch_error(revision: Revision) -> DiskError {
    corrupt(format!("record of {revision:?} does not match the index"))
}
