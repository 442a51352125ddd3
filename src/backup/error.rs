//! Errors of uploads and restores.

use std::fmt;

use fated_core::kernel::{ClusterId, DiskError};

use crate::Moment;

/// Reason of the damage of a file that does not exist.
const MISSING: &str = "it is missing";

/// Error of an upload or a restore.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupError {
    /// A request to the object store has failed. It may have taken effect.
    Storage(String),
    /// A file cannot be decrypted with the given keys.
    Key(String),
    /// A file is missing, or does not have the content that its name implies.
    Damaged { name: String, reason: String },
    /// A file has a format number that this version cannot read.
    Format { name: String, number: u8 },
    /// The URL holds the backup of another cluster.
    OtherCluster { found: ClusterId, own: ClusterId },
    /// Another uploader has created the file first.
    Conflict { name: String },
    /// The store that is saved or restored has failed, or cannot be reached.
    Local(String),
    /// The requested moment cannot be restored.
    Unrestorable {
        reason: String,
        /// Nearest restorable moment, with its timeline.
        nearest: Option<(u64, Moment)>,
    },
}

impl BackupError {
    pub(crate) fn damaged(name: &str, reason: impl fmt::Display) -> Self {
        Self::Damaged {
            name: name.to_owned(),
            reason: reason.to_string(),
        }
    }

    pub(crate) fn missing(name: &str) -> Self {
        Self::damaged(name, MISSING)
    }

    /// Returns the name of the file if the error is that it does not exist.
    pub(crate) fn missing_file(&self) -> Option<&str> {
        match self {
            Self::Damaged { name, reason } if reason == MISSING => Some(name.as_str()),
            _ => None,
        }
    }

    /// Returns true if a file is damaged or cannot be decrypted. A damaged header of an encrypted
    /// file cannot be distinguished from another key.
    pub(crate) fn is_unusable_file(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::Key(_))
    }
}

impl From<DiskError> for BackupError {
    fn from(error: DiskError) -> Self {
        Self::Local(error.to_string())
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Storage(text) | Self::Key(text) | Self::Local(text) => f.write_str(text),
            Self::Damaged { name, reason } => write!(f, "the file {name} is damaged: {reason}"),
            Self::Format { name, number } => write!(
                f,
                "the file {name} has format {number}; use the version of fated that wrote it"
            ),
            Self::OtherCluster { found, own } => write!(
                f,
                "the URL holds the backup of cluster {:x}, and this cluster, {:x}, was not \
                 restored from it; use a separate path for each cluster",
                found.get(),
                own.get()
            ),
            Self::Conflict { name } => write!(f, "another uploader has created {name}"),
            Self::Unrestorable { reason, nearest } => {
                f.write_str(reason)?;
                nearest.map_or(Ok(()), |(timeline, moment)| {
                    write!(
                        f,
                        "; the nearest restorable moment is {moment} in timeline {timeline}"
                    )
                })
            }
        }
    }
}

impl std::error::Error for BackupError {}
