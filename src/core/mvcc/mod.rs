//! Multi-version key-value store. Each change of a key is a record stored under its revision. An
//! in-memory index maps each key to its revisions.
//!
//! Bucket `Key` holds the records in etcd's layout (`revision`, `record`), so `HashKV` returns the
//! same value as etcd for the same history. The index is not stored. `Store::load` rebuilds it with
//! one scan. The store does not own the backend: callers pass in the view to read or write.
//!
//! Invariants:
//! - After every call, the index and bucket `Key` describe the same history. Records that a running
//!   compaction is removing may be missing from the index.
//! - The revision never decreases, not even by a restart or compaction.
//! - Revisions at or above the compact revision are readable. Lower ones are rejected as soon as
//!   the compaction is recorded, even if their records still exist.
//! - A read that misses a record returns a corruption error. Lookups compare with the index, and
//!   scans with the numbers in `counts`.
//! - Results never depend on the progress of a running compaction.

mod budget;
mod cache;
mod compact;
mod counts;
mod files;
mod hash;
mod history;
mod index;
mod key;
mod key_index;
mod prefixes;
mod ranked;
mod read;
mod read_many;
mod record;
mod replaced;
pub(crate) mod revision;
mod store;
mod tree;
mod value_size;
mod walk;
mod write;
mod writer;

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use budget::RECORD_OVERHEAD_BYTES;
pub(crate) use budget::{
    ReadBudget, ReadCost, SliceStart, StoreReader, bytes_per_key, visits_per_key,
};
pub(crate) use cache::RecordCache;
pub use compact::{
    CompactError, FINISHED_KEY, QUARTERS_PER_PAGE, RAISED_KEY, SCHEDULED_KEY, SliceLimits,
    SliceResult,
};
pub use files::{compaction_of, compaction_record, outline};
pub(crate) use hash::workers::{HashWalk, hash_buckets, hash_slice};
pub use hash::{HashKv, HashResult};
pub(crate) use history::workers::{CommittedHistory, read_history};
pub use history::{History, HistoryQuery, RevisionCursor};
pub use key::KeyRange;
pub(crate) use key::key_weight;
pub use key_index::KeyMeta;
pub use prefixes::{PrefixCount, PrefixQuery};
pub use read::{RangeQuery, RangeResult, ReadError};
pub(crate) use read_many::read_records;
pub(crate) use record::shares_record;
pub use revision::Revision;
pub use store::Store;
pub use walk::{PartLimits, RangeWalk, WalkResult};
pub use write::{TxnResult, WriteTxn};
pub use writer::strip_writer;
