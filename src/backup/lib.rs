//! Continuous backups in object storage, and restores of any moment in them.
//!
//! A backup consists of *timelines*. A timeline begins with a snapshot and continues with numbered
//! *segments*, which hold every write of the state machine in order. Further snapshots shorten the
//! replay and let retention delete old segments. A gap, a restore or a different history begins a
//! new timeline, so no file is ever replaced. `layout` has the names of the files, and `file` their
//! content.
//!
//! - [`Journal`] keeps the recent writes of a member in memory.
//! - [`Uploader`] writes them to an [`ObjectStore`], takes snapshots, verifies and deletes files.
//! - [`Catalog`] finds the restorable ranges, and [`restore`] replays one into a backend.
//!
//! The package has no clock, random source, socket or async runtime. The traits of `port` provide
//! them, so the simulator runs this code unchanged.
//!
//! Invariants:
//! - A file is created only if its name is unused. Of two uploaders, one wins each segment number,
//!   and the other one reads the timeline again.
//! - A file that refers to parts is created after them.
//! - The newest snapshot that was read back intact, and all segments after it, are never deleted.

#![forbid(unsafe_code)]

mod agreement;
mod catalog;
mod change;
mod error;
mod file;
mod journal;
mod layout;
mod port;
mod reader;
mod replay;
mod tasks;
#[cfg(test)]
mod tests;
mod uploader;

pub use agreement::RestoreAgreement;
pub use catalog::{Catalog, RestorableRange, RestorePlan, RestoreTarget};
pub use error::BackupError;
pub use file::{FILE_BYTES_MAX, Moment, parse_time, time_text};
pub use journal::{Journal, JournalWriter};
#[doc(hidden)]
pub use layout::TIMELINES;
pub use port::{BackupHost, BackupRole, ObjectStore, PinLimit, PinnedState, UploadEvent};
pub use replay::{RestoreProgress, RestoredState, mark_origin, restore};
pub use uploader::{UploadSettings, Uploader};
