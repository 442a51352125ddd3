//! Detects that a path no longer leads to the directory that was opened at it.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use fated_core::kernel::{DiskError, DiskErrorKind};

use super::os_error::disk_error;

/// An open directory or file with its path. It may be covered by a mount, moved or deleted.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct HeldDirectory(Arc<(PathBuf, File)>);

impl HeldDirectory {
    /// Opens an existing directory.
    pub fn open(path: &Path) -> Result<Self, DiskError> {
        let file = File::open(path).map_err(|error| disk_error(path, &error))?;
        Ok(Self(Arc::new((path.to_owned(), file))))
    }

    /// Returns the path at which it was opened.
    pub fn path(&self) -> &Path {
        &self.0.0
    }

    /// Returns true if nothing exists at the path any more.
    pub fn is_missing(&self) -> bool {
        fs::metadata(self.path()).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Fails if the path leads to another directory, whose files must not be replaced or removed.
    pub fn check(&self) -> Result<(), DiskError> {
        // Both are read now, because some file systems number their directories anew.
        let (Ok(own), Ok(found)) = (self.0.1.metadata(), fs::metadata(self.path())) else {
            return Ok(());
        };
        if (own.dev(), own.ino()) == (found.dev(), found.ino()) {
            return Ok(());
        }
        let text = format!(
            "{} was replaced while this member ran, for example by a mount, and lacks its writes",
            self.path().display()
        );
        Err(DiskError::new(DiskErrorKind::Refused, text))
    }
}
