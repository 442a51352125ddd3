//! Distinguishes a missing file from one that the disk cannot report.
//!
//! `Path::exists` and `Path::is_dir` return false after any error. A marker or the data of a member
//! would then count as absent.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

use fated_core::kernel::DiskError;

use super::os_error::disk_error;

/// Returns the result of an operation on a path, or `None` if nothing exists there.
#[doc(hidden)]
pub fn if_present<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, DiskError> {
    result.map(Some).or_else(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => Ok(None),
        _ => Err(disk_error(path, &error)),
    })
}

/// Returns true if a file or a directory exists at the path. Follows symbolic links.
#[doc(hidden)]
pub fn is_present(path: &Path) -> Result<bool, DiskError> {
    Ok(if_present(path, fs::metadata(path))?.is_some())
}

/// Returns true if a directory exists at the path. Follows symbolic links.
#[doc(hidden)]
pub fn is_directory(path: &Path) -> Result<bool, DiskError> {
    Ok(if_present(path, fs::metadata(path))?.is_some_and(|found| found.is_dir()))
}
