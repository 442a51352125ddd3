//! Traits of a storage backend. LMDB and the in-memory backend implement them, and a property test
//! compares the two.
//!
//! Keys are never empty. Keys and values may have any length. The consistent index and the state
//! hash are stored outside of the buckets.

use std::{fmt::Debug, ops::ControlFlow};

use bytes::Bytes;

use super::{Bucket, WriteBatch};
use crate::kernel::{BackendSize, DiskError, EntryId, LogIndex, SnapshotId};

/// Called for each key in order. `Break` ends the iteration. The value references are valid as long
/// as the state that is read.
pub type Visit<'a, 's> = &'a mut dyn FnMut(&[u8], &'s [u8]) -> ControlFlow<()>;

/// Ordered, durable store. Clones are handles to the same store: the node reads with one, and an
/// I/O queue writes with another.
pub trait Backend: Clone + Send + 'static {
    /// Immutable snapshot of the store.
    type Snapshot: ReadSnapshot;

    /// Returns the state of the last completed commit. Never contains a part of a batch. Called by
    /// the node and by the read workers.
    fn snapshot(&self) -> Result<Self::Snapshot, DiskError>;

    /// Applies a batch atomically and durably. Called on the backend queue only.
    fn commit(&self, batch: &WriteBatch) -> Result<BackendSize, DiskError>;

    /// Runs the next part of a defragmentation, which returns free pages to the file system. Copies
    /// about `bytes_max` bytes. Returns the size after the last part. Commits and snapshots may
    /// happen between parts. An installation aborts the defragmentation. After an error the store
    /// is unchanged, and the next call starts again. Called on the backend queue only.
    fn defragment_part(&self, bytes_max: usize) -> Result<Option<BackendSize>, DiskError>;

    /// Removes replaced files that have no readers left. Called on the snapshot queue, because it
    /// may take long.
    fn remove_replaced(&self) -> Result<(), DiskError>;

    /// Returns the size of the store.
    fn size(&self) -> Result<BackendSize, DiskError>;

    /// Creates an empty staged snapshot next to the current store. Discards any earlier staged or
    /// sealed one.
    fn stage_open(&self, id: SnapshotId) -> Result<(), DiskError>;

    /// Adds writes to the staged snapshot. They need not be durable yet. A non-zero `consistent` of
    /// the batch is stored in the snapshot.
    fn stage_write(&self, id: SnapshotId, batch: &WriteBatch) -> Result<(), DiskError>;

    /// Makes the staged snapshot durable under a temporary name.
    fn stage_seal(&self, id: SnapshotId) -> Result<(), DiskError>;

    /// Returns the snapshot that was sealed but neither installed nor dropped, with its last entry.
    /// It survives a restart, so that the next start can complete or discard an interrupted
    /// installation.
    fn sealed(&self) -> Result<Option<(SnapshotId, EntryId)>, DiskError>;

    /// Replaces the current store with the sealed snapshot, durably and atomically. Earlier read
    /// snapshots stay valid.
    fn stage_install(&self, id: SnapshotId) -> Result<BackendSize, DiskError>;

    /// Discards a staged or sealed snapshot. Does nothing if there is none with this id.
    fn stage_drop(&self, id: SnapshotId) -> Result<(), DiskError>;
}

/// Reads an immutable state. The metadata of the last batch is returned by `consistent` and
/// `state_hash`, never by the `Meta` bucket.
pub trait ReadSnapshot: Send + 'static {
    /// Returns the value of a key.
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, DiskError>;

    /// Returns a reference to the value of a key, without a copy.
    fn find(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, DiskError>;

    /// Returns the result of `find` for each of several ascending keys. A backend can find them
    /// faster together.
    fn find_all(&self, bucket: Bucket, keys: &[&[u8]]) -> Result<Vec<Option<&[u8]>>, DiskError> {
        keys.iter().map(|key| self.find(bucket, key)).collect()
    }

    /// Visits the keys from `from` up to but excluding `to`, in byte order.
    fn range<'s>(
        &'s self,
        bucket: Bucket,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visit<'_, 's>,
    ) -> Result<(), DiskError>;

    /// Returns the last entry applied to this state.
    fn consistent(&self) -> Result<EntryId, DiskError>;

    /// Returns the state machine's running hash after that entry.
    fn state_hash(&self) -> Result<u64, DiskError>;

    /// Returns the size of this state without iterating over it.
    fn extent(&self) -> Result<Extent, DiskError>;

    /// Returns a number that depends on all records of a bucket, without reading them. Members
    /// compare it, so all backends of a cluster must compute it in the same way, or return `None`.
    fn digest(&self, _bucket: Bucket) -> Option<u64> {
        None
    }
}

/// Receives a copy of every write of the state machine, in order. It returns nothing, so it cannot
/// affect a run. Its methods are called within a step and must not block.
#[doc(hidden)]
pub trait WriteObserver: Debug + Send + Sync {
    /// Receives the position of a state that the earlier writes do not lead to: the first one, or
    /// that of an installed snapshot.
    fn on_state(&mut self, index: LogIndex, state_hash: u64, revision: i64);

    /// Receives a write. `None` removes the key.
    fn on_write(&mut self, bucket: Bucket, key: &[u8], value: Option<&[u8]>);

    /// Receives the end of an entry, after its writes.
    fn on_entry(&mut self, index: LogIndex, state_hash: u64);
}

/// Size of a snapshot.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Extent {
    /// Exact number of keys in all buckets.
    pub records: u64,
    /// Approximate size of keys and values in bytes.
    pub bytes: u64,
}
