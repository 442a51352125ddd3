//! The obligations of the program around a backup: an object store, and the cluster that is saved.

#![allow(async_fn_in_trait, reason = "all futures stay on one thread")]

use std::{fmt::Debug, pin::Pin, time::Duration};

use bytes::Bytes;
use fated_core::{
    backend::ReadSnapshot,
    kernel::{ClusterId, Instant, WallTime},
};

use crate::{BackupError, Moment};

/// Stores files under names with slashes. Every request ends within a limited time, and a file
/// appears completely or not at all.
pub trait ObjectStore {
    /// Creates a file. Returns false, without a change, if the name is in use.
    async fn create(&self, name: &str, content: Bytes) -> Result<bool, BackupError>;

    /// Returns the content of a file, or `None` if it does not exist.
    async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError>;

    /// Returns the names within a folder that sort after `after`, in ascending order.
    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, BackupError>;

    /// Deletes files in any order. A missing file is no error.
    async fn delete(&self, names: &[String]) -> Result<(), BackupError>;
}

/// Provides the uploader with the state of a cluster, time and random numbers.
pub trait BackupHost {
    /// Immutable state of the store.
    type State: ReadSnapshot;

    /// Returns the id of the cluster.
    fn cluster(&self) -> ClusterId;

    /// Returns the current role.
    async fn role(&self) -> BackupRole;

    /// Returns true once the journal has every write that was acknowledged before this call.
    /// Returns false if no quorum confirms that.
    async fn confirm(&self) -> bool;

    /// Returns a recent state, which may be behind the journal.
    async fn pin(&self) -> Result<PinnedState<Self::State>, BackupError>;

    /// Returns the monotonic time.
    fn now(&self) -> Instant;

    /// Returns the time of the wall clock.
    fn wall(&self) -> WallTime;

    /// Waits for a duration.
    async fn sleep(&self, duration: Duration);

    /// Returns a random number.
    fn random(&self) -> u64;

    /// Receives an event for logs and metrics.
    fn report(&self, event: UploadEvent);
}

/// Limits the time for which an upload keeps a state pinned.
#[doc(hidden)]
pub trait PinLimit: Debug + Send {
    /// Returns a future that ends when the state must be released. The state counts as pinned
    /// until the future is dropped.
    fn exceeded(&self) -> Pin<Box<dyn Future<Output = BackupError>>>;
}

/// Determines whether a process uploads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupRole {
    /// Uploads. Among members, the leader has this role.
    Active,
    /// Uploads its pending changes if it was active, and then waits.
    Standby,
    /// Uploads its pending changes if it was active, and then ends.
    Stopping,
    /// Uploads nothing, because its state may be wrong.
    Unfit,
}

/// A state with its position in the journal.
#[derive(Debug)]
pub struct PinnedState<S> {
    /// The records.
    pub state: S,
    /// Last entry that the records include.
    pub index: u64,
    /// Hash of the state machine after that entry.
    pub state_hash: u64,
}

/// Progress or failure of an uploader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UploadEvent {
    /// The process has begun or ceased to upload.
    Active(bool),
    /// The uploader continues a timeline that ends at this moment.
    Continued { timeline: u64, end: Moment },
    /// The uploader has begun a timeline. `gap` is the end of the previous one and the reason why
    /// it could not be continued.
    Began {
        timeline: u64,
        start: Moment,
        gap: Option<(Moment, String)>,
    },
    /// The changes between two moments were read from the store, because the journal lacked them.
    CaughtUp { from: Moment, to: Moment },
    /// The backup has every change up to this moment.
    Restorable(Moment),
    /// A file of this size in bytes was created.
    Uploaded(usize),
    /// A snapshot is complete.
    Snapshot(Moment),
    /// The newest snapshot and the segments up to this moment were read back intact.
    Verified(Moment),
    /// Retention has deleted this number of files.
    Deleted(usize),
    /// An attempt has failed, and will be repeated.
    Failed(BackupError),
}
