//! Reads at a revision. The index determines which keys exist, and the view provides their records.

use std::{fmt, hint::black_box, ops::ControlFlow};

use bytes::Bytes;
use fated_proto::mvccpb::KeyValue;

use super::{
    key::KeyRange,
    key_index::KeyMeta,
    read_many::{self, RecordLookup},
    record,
    revision::RecordKey,
    store::Store,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::DiskError,
};

/// Reason why a read was rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadError {
    /// The revision is below the compact revision.
    Compacted,
    /// The revision is above the current one.
    FutureRevision,
    /// The backend failed. The member must stop.
    Disk(DiskError),
}

/// Parameters of a range read.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct RangeQuery<'a> {
    /// Single key, or first key of the range.
    pub key: &'a [u8],
    /// End of the range as in etcd: empty for a single key, a zero byte for all keys from `key` on.
    pub range_end: &'a [u8],
    /// Revision to read. Zero or less for the current one.
    pub revision: i64,
    /// Maximum number of records, or zero for no limit.
    pub limit: usize,
    /// Whether to return only the number of keys.
    pub count_only: bool,
    /// Whether to omit the values. In this case, only the records of keys with a lease are read
    /// from the backend.
    pub keys_only: bool,
    /// Whether to stop counting at the limit. `count` is then the number of returned records.
    pub uncounted: bool,
}

/// Result of a range read.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct RangeResult {
    /// Records in key order.
    pub kvs: Vec<KeyValue>,
    /// Number of keys in the range at that revision, regardless of the limit.
    pub count: u64,
    /// Store revision at the time of the read.
    pub revision: i64,
}

impl Store {
    /// Reads a range. Accesses only the records it returns.
    pub fn range<B: Backend>(
        &self,
        view: &View<B>,
        query: &RangeQuery<'_>,
    ) -> Result<RangeResult, ReadError> {
        self.range_seen_at(view, query, self.revision)
    }

    /// Returns the number of keys of a range at a revision. Zero or less selects the current
    /// revision.
    pub fn count(&self, key: &[u8], range_end: &[u8], revision: i64) -> Result<u64, ReadError> {
        let at = self.readable(revision, self.revision)?;
        Ok(self.count_at(key, range_end, at))
    }

    /// Returns the number of keys of a range at a revision whose records were not removed yet.
    pub(crate) fn count_at(&self, key: &[u8], range_end: &[u8], at: i64) -> u64 {
        self.count_span(KeyRange::new(key, range_end), at)
    }

    /// Like `count_at`, for bounds without the special values of a request.
    pub(crate) fn count_span(&self, range: KeyRange<'_>, at: i64) -> u64 {
        self.index.count(range, at)
    }

    /// Reads one key at a revision. Zero or less selects the current revision.
    pub fn get<B: Backend>(
        &self,
        view: &View<B>,
        key: &[u8],
        revision: i64,
    ) -> Result<Option<KeyValue>, ReadError> {
        let at = self.readable(revision, self.revision)?;
        match self.index.at(key, at) {
            Some(meta) => Ok(Some(fetch(view, key, meta)?)),
            None => Ok(None),
        }
    }

    /// Reads the record that an event has replaced. Returns `None` if the event has created its
    /// key, or if the revision before it is compacted.
    pub(crate) fn previous<B: Backend>(
        &self,
        view: &View<B>,
        kv: &KeyValue,
    ) -> Result<Option<KeyValue>, DiskError> {
        let meta = self.previous_meta(kv);
        meta.map(|meta| fetch(view, &kv.key, meta)).transpose()
    }

    /// Returns the index entry of the record that `previous` reads.
    pub(super) fn previous_meta(&self, kv: &KeyValue) -> Option<KeyMeta> {
        let revision = kv.mod_revision - 1;
        let may_exist = kv.create_revision <= revision && revision >= self.readable_from();
        let kept = may_exist.then(|| self.replaced.get(kv.mod_revision))?;
        kept.or_else(|| self.index.at(&kv.key, revision))
    }

    /// Reads the current records of single keys. Omits the keys after the first `bytes_max` bytes.
    /// The field `key` stays empty, because the caller has it.
    pub(crate) fn get_many<B: Backend>(
        &self,
        view: &View<B>,
        keys: &[&[u8]],
        bytes_max: usize,
    ) -> Result<Vec<Option<KeyValue>>, DiskError> {
        let mut lookups = Vec::with_capacity(keys.len());
        let (mut exists, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        let at = self.revision;
        for (key, history) in keys.iter().zip(self.index.histories(keys)) {
            if bytes >= bytes_max {
                break;
            }
            let found = history.and_then(|it| Some((it.at(at)?, it.value_bytes(at))));
            exists.push(found.is_some());
            if let Some((meta, value_bytes)) = found {
                bytes += record::response_bytes(key, meta, value_bytes);
                lookups.push(RecordLookup { key, meta });
            }
        }
        let records = lookups.iter().zip(read_many::find(view, &lookups)?);
        let mut copies = records.map(|(lookup, record)| {
            let header = lookup.check(record)?;
            Ok::<_, DiskError>(header.with(Bytes::new(), Bytes::copy_from_slice(header.value)))
        });
        let mut results = Vec::with_capacity(exists.len());
        for exists in exists {
            results.push(exists.then(|| copies.next()).flatten().transpose()?);
        }
        Ok(results)
    }

    /// Brings the index entries of keys into the processor's cache, before they are written.
    pub(crate) fn preload(&self, keys: &[&[u8]]) {
        for history in self.index.histories(keys).into_iter().flatten() {
            black_box(history.load_last_change());
        }
    }

    /// Reads a range with `current` as the current revision. Within a write transaction that made
    /// changes, it is one above the store revision.
    pub(super) fn range_seen_at<B: Backend>(
        &self,
        view: &View<B>,
        query: &RangeQuery<'_>,
        current: i64,
    ) -> Result<RangeResult, ReadError> {
        let at = self.readable(query.revision, current)?;
        let range = KeyRange::new(query.key, query.range_end);
        let mut result = RangeResult {
            kvs: Vec::new(),
            count: 0,
            revision: current,
        };
        if query.count_only {
            result.count = self.index.count(range, at);
            return Ok(result);
        }
        if let (KeyRange::One(key), false) = (range, query.keys_only) {
            if let Some(meta) = self.index.at(key, at) {
                (result.kvs, result.count) = (vec![fetch(view, key, meta)?], 1);
            }
            return Ok(result);
        }
        let limit = if query.limit == 0 {
            usize::MAX
        } else {
            query.limit
        };
        let (mut lookups, mut more) = (Vec::new(), false);
        self.index.visit(range, at, |key, meta| {
            if lookups.len() == limit {
                more = true;
                return ControlFlow::Break(());
            }
            lookups.push(RecordLookup { key, meta });
            ControlFlow::Continue(())
        });
        result.kvs = match (query.keys_only, &lookups[..]) {
            (true, _) => read_many::read_keys(view, &lookups)?,
            (false, [one]) => vec![fetch(view, one.key, one.meta)?],
            (false, _) => read_many::read(view, &lookups)?,
        };
        result.count = match more && !query.uncounted {
            true => self.index.count(range, at),
            false => result.kvs.len() as u64,
        };
        Ok(result)
    }

    /// Returns the main revision to read, or an error if it is not readable.
    pub(super) fn readable(&self, revision: i64, current: i64) -> Result<i64, ReadError> {
        if revision > current {
            return Err(ReadError::FutureRevision);
        }
        let at = if revision <= 0 { current } else { revision };
        if at < self.readable_from() {
            return Err(ReadError::Compacted);
        }
        Ok(at)
    }

    /// Returns the oldest readable revision.
    pub fn readable_from(&self) -> i64 {
        self.compacted
    }
}

/// Reads the record of an index entry. The index was built from the records, so a missing record is
/// corruption.
pub(super) fn fetch<B: Backend>(
    view: &View<B>,
    key: &[u8],
    meta: KeyMeta,
) -> Result<KeyValue, DiskError> {
    let revision = meta.revision();
    let stored = RecordKey::put(revision).encode();
    let lookup = RecordLookup { key, meta };
    if let Some(record) = view.uncommitted(Bucket::Key, stored.as_slice()) {
        let header = lookup.check(record)?;
        return Ok(header.with_value(record.slice_ref(header.value)));
    }
    let record = view.find(Bucket::Key, stored.as_slice())?;
    let header = lookup.check(record.ok_or_else(|| read_many::missing_record_error(revision))?)?;
    Ok(header.with_value(Bytes::copy_from_slice(header.value)))
}

impl From<DiskError> for ReadError {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compacted => f.write_str("required revision has been compacted"),
            Self::FutureRevision => f.write_str("required revision is a future revision"),
            Self::Disk(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ReadError {}
