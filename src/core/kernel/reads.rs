//! Reads that are too long for a step, as disk operations of `IoQueue::Read`.
//!
//! A step takes from the index everything that a read needs. A worker then runs the read on the
//! latest snapshot of the backend, which contains every commit that completed before the operation
//! was emitted. No operation depends on the state of a worker, so any of them can run the next one.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};

/// Work for a read worker.
#[derive(Debug)]
pub enum ReadOp {
    /// Reads the records of a range, or of the history. The result is `ReadOutcome::Records`.
    Records(RecordsRead),
    /// Filters and sorts the records of a whole range. The result is `ReadOutcome::Sorted`.
    Sort(RangeSort),
    /// Continues a `HashKV` checksum. The result is `ReadOutcome::HistoryHash`.
    HashHistory(HistoryHash),
    /// Computes the checksum of the `Hash` call. The result is `ReadOutcome::BucketsHash`.
    HashBuckets,
}

impl ReadOp {
    /// Returns true if the read belongs to a range that is larger than a page, to a hash, or to
    /// the catch-up of watches.
    pub fn is_bulk(&self) -> bool {
        match self {
            Self::Records(RecordsRead(RecordSource::Index(read))) => read.is_bulk,
            Self::Sort(_)
            | Self::Records(RecordsRead(RecordSource::History(HistoryRead::NewPrevious(_)))) => {
                false
            }
            Self::Records(_) | Self::HashHistory(_) | Self::HashBuckets => true,
        }
    }

    /// Returns true if the read lists the values of a page. Streams and larger ranges would only
    /// displace the cached records of those.
    pub(crate) fn uses_cache(&self) -> bool {
        matches!(self, Self::Records(RecordsRead(RecordSource::Index(read)))
            if read.is_page && !read.keys_only)
    }
}

/// Result of a [`ReadOp`].
#[derive(Clone, Debug)]
pub enum ReadOutcome {
    /// The first `count` of the requested records, at least one. `encoded` has the format of a part
    /// of `EncodedRange`. `decoded` is empty unless it was requested. Records of the history are
    /// only in `decoded`, and may be none after a compaction.
    Records {
        count: usize,
        encoded: Bytes,
        decoded: Vec<KeyValue>,
    },
    /// The response to a range with filters or an order.
    Sorted(RangeResponse),
    /// The checksum after one more slice.
    HistoryHash(HistoryHash),
    /// The checksum of a state, and the revision of that state.
    BucketsHash { hash: u32, revision: i64 },
}

/// Metadata of a key at a revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyMeta {
    /// Main revision of the put that created the key.
    pub create: i64,
    /// Main revision of its last put.
    pub modified: i64,
    /// Number of that put within its transaction.
    pub sub: u32,
    /// Number of puts since the key was created.
    pub version: i64,
    /// Whether that put attached the key to a lease. The record contains the lease id.
    pub has_lease: bool,
}

/// Copy of consecutive entries of the index.
#[derive(Default)]
pub(crate) struct IndexEntries {
    /// The keys, concatenated.
    pub keys: Vec<u8>,
    /// For each key, its end in `keys` and its metadata.
    pub metas: Vec<(usize, KeyMeta)>,
    /// Records that the backend may not contain yet, each with its position in `metas`.
    pub uncommitted: Vec<(usize, Bytes)>,
}

/// Request for records.
#[derive(Debug)]
pub struct RecordsRead(pub(crate) RecordSource);

/// Origin of the requested records.
#[derive(Debug)]
pub(crate) enum RecordSource {
    Index(IndexRead),
    History(HistoryRead),
}

/// Request for the records that watches need. Each gets memory of its own.
#[derive(Debug)]
pub(crate) enum HistoryRead {
    /// Whole revisions of `from..=to`, until they have `bytes_max`. A deletion has no version.
    Events {
        from: i64,
        to: i64,
        bytes_max: usize,
    },
    /// Previous values until they have `bytes_max`, and up to `spare_bytes` to complete a revision.
    Previous {
        lookups: Vec<PreviousLookup>,
        bytes_max: usize,
        spare_bytes: usize,
    },
    /// Previous values of new events, up to a fixed size.
    NewPrevious(Vec<PreviousLookup>),
}

/// Index entry of a key at the revision before an event.
#[derive(Debug)]
pub(crate) struct PreviousLookup {
    pub key: Bytes,
    pub meta: KeyMeta,
    pub revision: i64,
}

/// Request for the records of index entries.
#[derive(Debug)]
pub(crate) struct IndexRead {
    pub(crate) entries: Arc<IndexEntries>,
    /// Number of entries at the beginning that earlier operations have read.
    pub(crate) skip: usize,
    /// Whether to omit the values.
    pub(crate) keys_only: bool,
    /// Whether to return the records in decoded form too.
    pub(crate) decode: bool,
    /// Whether earlier parts of the range have more than `RANGE_FIRST_BYTES`.
    pub(crate) is_bulk: bool,
    /// Whether the entries are all keys of a response, and this is its first read.
    pub(crate) is_page: bool,
    /// Size of the encoded records in bytes after which the read ends.
    pub(crate) bytes_max: usize,
}

/// All records of a range, with the request that selects and orders them.
#[derive(Debug)]
pub struct RangeSort {
    pub(crate) request: RangeRequest,
    /// Encoded records in key order, in the format of `EncodedRange`.
    pub(crate) parts: Vec<Bytes>,
    /// Number of keys in the range.
    pub(crate) count: u64,
    /// Revision for the header of the response.
    pub(crate) revision: i64,
}

/// State of a `HashKV` checksum between two slices. Revisions are pairs of main and sub-revision.
#[derive(Clone)]
pub struct HistoryHash {
    /// Last main revision that is hashed.
    pub(crate) revision: i64,
    /// Highest main revision whose records count only if they are listed in `kept`.
    pub(crate) listed_up_to: i64,
    /// Compact revision. Tombstones up to it do not count.
    pub(crate) compacted: i64,
    /// Revisions of the puts up to `listed_up_to` that count. The first slice joins the lists into
    /// a single sorted one.
    pub(crate) kept: Arc<Vec<Vec<(i64, u32)>>>,
    /// Raised revision if it is not hashed yet.
    pub(crate) raised: Option<i64>,
    /// First revision of the next slice, or `None` after the last slice.
    pub(crate) next: Option<(i64, u32)>,
    pub(crate) sum: u32,
    /// Number of records read so far that are in `kept` or above `listed_up_to`.
    pub(crate) found: usize,
    /// Number of records after which a slice ends.
    pub(crate) records_max: usize,
    /// Size of keys and values in bytes after which a slice ends.
    pub(crate) bytes_max: usize,
}

impl fmt::Debug for IndexEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IndexEntries")
            .field("keys", &self.metas.len())
            .field("uncommitted", &self.uncommitted.len())
            .finish()
    }
}

impl fmt::Debug for HistoryHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryHash")
            .field("revision", &self.revision)
            .field("compacted", &self.compacted)
            .field("next", &self.next)
            .field("sum", &self.sum)
            .finish_non_exhaustive()
    }
}

impl ReadOp {
    /// Returns true if the read carries records that were not committed when it was emitted. For
    /// observers.
    pub fn has_uncommitted_records(&self) -> bool {
        matches!(self, Self::Records(RecordsRead(RecordSource::Index(read)))
            if !read.entries.uncommitted.is_empty())
    }
}
