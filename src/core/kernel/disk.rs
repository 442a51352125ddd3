//! Disk operations, and the I/O queues that run them in order.

use std::{fmt, sync::Arc};

use bytes::Bytes;

use super::{ReadOp, ReadOutcome, SegmentId, SnapshotId, WriteBatch};

/// A queue of disk operations. The operations of one queue run and complete in the order of
/// submission, except on `Read`. Operations of different queues are unordered, so the core waits
/// for a completion where it needs an order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum IoQueue {
    /// Appends to the log. Holds no slow operations, because they would delay the appends.
    Wal,
    /// Creates log segments and removes old ones.
    Segments,
    /// Commits to the live backend, and replaces it.
    Backend,
    /// Reads pinned snapshots and writes received ones.
    Snapshot,
    /// Reads large ranges and computes hashes. Its operations may run concurrently and complete in
    /// any order.
    Read,
}

/// A disk operation requested by the core.
#[derive(Clone, Debug)]
pub enum DiskOp {
    /// Creates a segment of `bytes` zero bytes. The segment and its directory entry are durable on
    /// completion. Runs on `IoQueue::Segments`.
    WalPrepare { segment: SegmentId, bytes: u64 },
    /// Writes whole sectors to a prepared segment. If `sync` is set, they are durable on
    /// completion. Runs on `IoQueue::Wal`.
    WalWrite {
        segment: SegmentId,
        offset: u64,
        bytes: Bytes,
        sync: bool,
    },
    /// Removes every segment before this one. Runs on `IoQueue::Segments`.
    WalRemove { before: SegmentId },
    /// Commits one atomic, durable transaction. Runs on `IoQueue::Backend`.
    Commit { batch: Arc<WriteBatch> },
    /// Copies the next part, of about `bytes_max` bytes, of the backend file to a new file without
    /// free pages. The first part starts the defragmentation, and the last part replaces the old
    /// file. Commits can run between parts. Runs on `IoQueue::Backend`.
    Defragment { bytes_max: usize },
    /// Removes replaced backend files that have no readers left. Runs on `IoQueue::Snapshot`.
    RemoveReplaced,
    /// Pins the state of the last commit as snapshot `id`. Runs on `IoQueue::Backend`.
    SnapshotOpen { id: SnapshotId },
    /// Reads up to about `bytes_max` encoded bytes after the cursor of a pinned snapshot. Runs on
    /// `IoQueue::Snapshot`.
    SnapshotRead {
        id: SnapshotId,
        cursor: Option<StoreCursor>,
        bytes_max: usize,
    },
    /// Releases a pinned snapshot. Runs on `IoQueue::Snapshot`.
    SnapshotClose { id: SnapshotId },
    /// Creates an empty staged snapshot beside the live backend, and discards an incomplete one.
    /// Runs on `IoQueue::Snapshot`.
    StageOpen { id: SnapshotId },
    /// Adds encoded records to the staged snapshot. Runs on `IoQueue::Snapshot`.
    StageWrite { id: SnapshotId, data: Bytes },
    /// Completes the staged snapshot with its consistent index and makes it durable. Runs on
    /// `IoQueue::Snapshot`.
    StageSeal { id: SnapshotId },
    /// Durably replaces the live backend by the sealed snapshot. Runs on `IoQueue::Backend`.
    StageInstall { id: SnapshotId },
    /// Discards a staged snapshot. Runs on `IoQueue::Snapshot`.
    StageDrop { id: SnapshotId },
    /// Runs a read on the latest snapshot of the live backend. Runs on `IoQueue::Read`.
    Read { read: Arc<ReadOp> },
}

impl DiskOp {
    /// Returns the queue that runs this operation.
    pub fn queue(&self) -> IoQueue {
        match self {
            Self::WalWrite { .. } => IoQueue::Wal,
            Self::WalPrepare { .. } | Self::WalRemove { .. } => IoQueue::Segments,
            Self::Commit { .. }
            | Self::Defragment { .. }
            | Self::SnapshotOpen { .. }
            | Self::StageInstall { .. } => IoQueue::Backend,
            Self::SnapshotRead { .. }
            | Self::SnapshotClose { .. }
            | Self::RemoveReplaced
            | Self::StageOpen { .. }
            | Self::StageWrite { .. }
            | Self::StageSeal { .. }
            | Self::StageDrop { .. } => IoQueue::Snapshot,
            Self::Read { .. } => IoQueue::Read,
        }
    }
}

/// Position in a snapshot: directly after this key of this bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreCursor {
    /// Number of the bucket.
    pub bucket: u8,
    /// Last key that was read.
    pub key: Bytes,
}

/// Sizes of the backend, in bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct BackendSize {
    /// Size of the file, including free pages.
    pub file_bytes: u64,
    /// Size of the pages that hold data.
    pub used_bytes: u64,
    /// Estimated size of the file if all pages were full and none were free.
    pub packed_bytes: u64,
}

/// Result of a successful disk operation.
#[derive(Clone, Debug)]
pub enum DiskOutcome {
    /// Completed without a value.
    Done,
    /// Size of the backend after a commit, a complete defragmentation or the installation of a
    /// snapshot.
    Backend(BackendSize),
    /// Completion of a part of a defragmentation that is not the last one.
    Defragmentation,
    /// A snapshot is pinned. `bytes_estimate` is the approximate length of its encoded stream.
    SnapshotOpened { bytes_estimate: u64 },
    /// Encoded records and the cursor for the next read, which is `None` at the end of the
    /// snapshot.
    SnapshotChunk {
        data: Bytes,
        next: Option<StoreCursor>,
    },
    /// Result of `DiskOp::Read`.
    Read(Box<ReadOutcome>),
}

/// Cause of a failed disk operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskErrorKind {
    /// The device reported an error.
    Io,
    /// The device has no space left.
    Full,
    /// The data read differ from the data written.
    Corrupt,
    /// The file or the snapshot does not exist.
    Missing,
    /// The operating system denies this process the use of the file, although the device works.
    /// Examples are missing permissions, a read-only file system, a file where a directory is
    /// expected, or a resource limit of the process.
    Refused,
}

/// A failed disk operation. The text names the file and the error of the operating system, and a
/// remedy if the error does not imply it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskError {
    /// Cause of the failure.
    pub kind: DiskErrorKind,
    /// The file and the error text of the operating system.
    pub detail: String,
}

impl DiskError {
    /// Creates an error with a cause and details.
    pub fn new(kind: DiskErrorKind, detail: impl Into<String>) -> Self {
        Self {
            kind,
            detail: detail.into(),
        }
    }

    /// Returns true if the process lacks space or another resource, and the disk works. A
    /// defragmentation that fails for such a reason leaves the store usable.
    pub fn is_shortage(&self) -> bool {
        matches!(self.kind, DiskErrorKind::Full | DiskErrorKind::Refused)
    }
}

impl fmt::Display for DiskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            DiskErrorKind::Io => "input/output error",
            DiskErrorKind::Full => "no space left on device",
            DiskErrorKind::Corrupt => "corrupt data",
            DiskErrorKind::Missing => "missing",
            DiskErrorKind::Refused => "refused by the system",
        };
        write!(f, "{kind}: {}", self.detail)
    }
}

impl std::error::Error for DiskError {}
