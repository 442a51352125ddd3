//! Reads and writes the data directory of etcd 3.4 to 3.7.
//!
//! ```text
//! member/snap/db                 the store in bbolt, with the entries up to its consistent index
//! member/snap/INDEX.snap.db      a store from the leader, which replaces the former
//! member/snap/TERM-INDEX.snap    the v2 store, in which etcd 3.5 and earlier keep the members
//! member/wal/SEQUENCE-INDEX.wal  the segments of the log
//! ```
//!
//! Invariant: the readers open etcd's files only for reading.

mod directory;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod grants;
mod log;
mod members;
mod output;
mod replay;
mod request;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    path::{Path, PathBuf},
};

pub use directory::{EtcdDirectory, EtcdLock, EtcdPaths, StoreFile, consistent_index};
use fated_core::kernel::Fault;
pub use log::{EtcdLog, EtcdPosition, segments};
pub use output::EtcdOutput;
pub use replay::ReplaySettings;

/// Reason why etcd's files cannot be read or written.
#[derive(Debug)]
pub enum EtcdError {
    /// etcd holds the lock of this file.
    Running(PathBuf),
    /// A file is missing, damaged, or of an unknown version.
    Unreadable(PathBuf, String),
    /// The store of fated failed, or the data have no form in the other system.
    Conversion(String),
}

impl EtcdError {
    fn unreadable(path: &Path, cause: impl fmt::Display) -> Self {
        Self::Unreadable(path.to_owned(), cause.to_string())
    }

    fn conversion(cause: impl fmt::Display) -> Self {
        Self::Conversion(cause.to_string())
    }
}

impl fmt::Display for EtcdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Running(path) => write!(
                f,
                "etcd still runs and has locked {}; stop it first",
                path.display()
            ),
            Self::Unreadable(path, cause) => write!(
                f,
                "cannot read etcd's {}: {cause}. etcd's files are unchanged. If etcd starts on \
                 them, stop it with SIGTERM and try again; otherwise use the other members or a \
                 backup",
                path.display()
            ),
            Self::Conversion(cause) => write!(f, "cannot convert the data: {cause}"),
        }
    }
}

impl std::error::Error for EtcdError {}

/// Damage in etcd's files is no reason for a repair of the member.
impl From<EtcdError> for Fault {
    fn from(error: EtcdError) -> Self {
        Self::State(error.to_string())
    }
}
