//! Reads the whole data directory of a stopped etcd, for the commands that accept one.

use std::path::Path;

use fated_core::backend::Backend;
use fated_lmdb::Lmdb;
use fated_server::{
    etcd::{EtcdDirectory, EtcdLock, EtcdPaths, ReplaySettings},
    startup::{data_dir::has_member, takeover::member_dir},
};
use tempfile::TempDir;

use super::{
    etcd_log::EtcdLogFlags,
    export,
    file::{self, SnapshotFile},
    scratch::temporary_store,
};

/// etcd's default of `--max-learners`.
const LEARNERS_MAX: usize = 1;
/// Text for a directory whose v2 store has keys.
pub const V2_WARNING: &str = "etcd's v2 store has keys, which are not converted.";

/// The state after the last entry of etcd's log, in a temporary store.
pub struct ConvertedDirectory {
    /// Description of the directory.
    pub directory: EtcdDirectory,
    /// The temporary store.
    pub store: Lmdb,
    scratch: TempDir,
}

impl ConvertedDirectory {
    /// Converts a directory into a new folder of `parent`, which is removed on drop.
    pub fn new(paths: &EtcdPaths, parent: &Path) -> Result<Self, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let _lock = EtcdLock::acquire(paths).map_err(|error| text(&error))?;
        let mut directory = EtcdDirectory::open(paths, LEARNERS_MAX).map_err(|it| text(&it))?;
        let (scratch, store) = temporary_store(parent)?;
        let converted = directory.convert(&store, ReplaySettings::default());
        converted.map_err(|error| text(&error))?;
        Ok(Self {
            directory,
            store,
            scratch,
        })
    }
}

/// Returns a snapshot of a directory of etcd, as a file in `parent` that has no name any more.
pub fn snapshot(dir: &Path, flags: &EtcdLogFlags, parent: &Path) -> Result<SnapshotFile, String> {
    if has_member(&member_dir(dir)).map_err(|fault| fault.to_string())? {
        return Err(format!(
            "{} holds a member of fated; save it with fatedutl snapshot export, and restore that \
             file",
            dir.display()
        ));
    }
    let paths = EtcdPaths::new(dir, flags.etcd_wal_dir.as_deref());
    let converted = ConvertedDirectory::new(&paths, parent)?;
    if converted.directory.voters.iter().any(|ids| ids.len() > 1) {
        eprintln!(
            "Warning: the other members of etcd may have later writes than {}; restore all \
             members from the directory whose log is longest, which fatedutl doctor shows",
            dir.display()
        );
    }
    if converted.directory.has_v2_keys() {
        eprintln!("Warning: {V2_WARNING}");
    }
    let path = converted.scratch.path().join("snapshot.db");
    let snapshot = converted.store.snapshot();
    export::write(&snapshot.map_err(|error| error.to_string())?, &path, None)?;
    file::open_unchecked(&path)
}
