//! File and directory operations in the directory of a store. Renames and removals become durable
//! when the directory is synced. The callers determine the order of these operations.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
};

#[cfg(test)]
use super::call_recorder::{FileCall, record_call};
use fated_core::kernel::{DiskError, SnapshotId};

use super::{defragmentation::check_free_space, held::HeldDirectory, os_error::disk_error};

/// Name of LMDB's data file.
pub const DATA_FILE: &str = "data.mdb";
/// Bytes by which a file is truncated in one step before its removal.
const TRUNCATE_STEP_BYTES: u64 = 8 * 1024 * 1024;

/// The directory given to `Lmdb::open`.
#[derive(Debug)]
pub struct DirectoryLayout {
    dir: PathBuf,
    /// Is checked before each removal and rename.
    pub held: HeldDirectory,
}

/// The content of the directory.
#[derive(Default, Debug)]
pub struct DirectoryScan {
    /// The live store.
    pub generation: Option<u64>,
    /// The sealed snapshot.
    pub sealed: Option<SnapshotId>,
    /// Directories of staged and sealed snapshots.
    pub snapshots: Vec<PathBuf>,
    /// Stores of earlier generations.
    pub older: Vec<PathBuf>,
    /// Incomplete directories, which are removed at startup.
    pub obsolete: Vec<PathBuf>,
}

impl DirectoryLayout {
    /// Creates the directory and its parents if they do not exist.
    pub fn open(dir: &Path) -> Result<Self, DiskError> {
        // The creation reports a path that cannot be examined.
        let may_be_absent = |at: &&Path| !at.try_exists().unwrap_or(false);
        let absent: Vec<&Path> = dir.ancestors().take_while(may_be_absent).collect();
        for path in absent
            .into_iter()
            .rev()
            .filter(|at| !at.as_os_str().is_empty())
        {
            create_dir(path)?;
            let parent = path
                .parent()
                .filter(|parent| !parent.as_os_str().is_empty());
            sync_path(parent.unwrap_or(Path::new(".")))?;
        }
        Ok(Self {
            dir: dir.to_owned(),
            held: HeldDirectory::open(dir)?,
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn store(&self, generation: u64) -> PathBuf {
        self.dir.join(format!("store-{generation:016}"))
    }

    pub fn stage(&self, id: SnapshotId) -> PathBuf {
        self.dir.join(format!("stage-{id}"))
    }

    pub fn sealed(&self, id: SnapshotId) -> PathBuf {
        self.dir.join(format!("sealed-{id}"))
    }

    pub fn fresh(&self) -> PathBuf {
        self.dir.join("fresh")
    }

    /// Lists the directory. Unknown names are ignored.
    pub fn scan(&self) -> Result<DirectoryScan, DiskError> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(|error| disk_error(&self.dir, &error))? {
            let entry = entry.map_err(|error| disk_error(&self.dir, &error))?;
            names.push(entry.file_name());
        }
        names.sort();
        let mut scan = DirectoryScan::default();
        for name in names {
            self.classify(&name, &mut scan);
        }
        Ok(scan)
    }

    fn classify(&self, name: &OsStr, scan: &mut DirectoryScan) {
        let path = self.dir.join(name);
        let name = name.to_string_lossy();
        let suffix = |prefix: &str| name.strip_prefix(prefix)?.parse::<u64>().ok();
        let store = suffix("store-").filter(|generation| self.store(*generation) == path);
        if name == "fresh" {
            scan.obsolete.push(path);
        } else if let Some(generation) = store {
            let newer = scan.generation.max(Some(generation));
            let older = scan.generation.min(Some(generation));
            scan.generation = newer;
            scan.older.extend(older.map(|older| self.store(older)));
        } else if suffix("stage-").is_some() {
            scan.snapshots.push(path.clone());
            scan.obsolete.push(path);
        } else if let Some(id) = suffix("sealed-") {
            scan.sealed = Some(SnapshotId::new(id));
            scan.snapshots.push(path);
        }
    }

    /// Removes a directory durably. Does nothing if it does not exist.
    pub fn discard(&self, path: &Path) -> Result<(), DiskError> {
        assert!(
            path.starts_with(&self.dir),
            "a removal outside the store directory"
        );
        self.held.check()?;
        #[cfg(test)]
        record_call(FileCall::Remove(path.to_owned()));
        match fs::remove_dir_all(path) {
            Ok(()) => self.sync(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(disk_error(path, &error)),
        }
    }

    /// Removes several directories durably.
    pub fn discard_all(&self, paths: &[PathBuf]) -> Result<(), DiskError> {
        paths.iter().try_for_each(|path| self.discard(path))
    }

    /// Renames a directory durably.
    pub fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        self.rename_unsynced(from, to)?;
        self.sync()
    }

    /// Renames a directory. The rename becomes durable with the next `sync`.
    pub fn rename_unsynced(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        self.held.check()?;
        #[cfg(test)]
        record_call(FileCall::Rename(from.to_owned(), to.to_owned()));
        fs::rename(from, to).map_err(|error| disk_error(from, &error))
    }

    /// Syncs the directory, which makes renames and removals durable.
    pub fn sync(&self) -> Result<(), DiskError> {
        sync_path(&self.dir)
    }
}

/// Creates a directory, which must not exist yet.
pub fn create_dir(path: &Path) -> Result<(), DiskError> {
    #[cfg(test)]
    record_call(FileCall::Create(path.to_owned()));
    fs::create_dir(path).map_err(|error| disk_error(path, &error))
}

/// Truncates a file in steps before its removal. Freeing the whole file in one journal transaction
/// of the file system would delay other writes.
///
/// Does nothing if the file is missing, or has other hard links.
pub fn truncate_gradually(path: &Path) -> Result<(), DiskError> {
    #[cfg(test)]
    record_call(FileCall::Remove(path.parent().unwrap_or(path).to_owned()));
    let in_slices = || {
        let file = match File::options().write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let file_metadata = file.metadata()?;
        if file_metadata.nlink() > 1 {
            return Ok(());
        }
        let slices = file_metadata.len() / TRUNCATE_STEP_BYTES;
        (0..=slices)
            .rev()
            .try_for_each(|left| file.set_len(left * TRUNCATE_STEP_BYTES))
    };
    in_slices().map_err(|error| disk_error(path, &error))
}

/// Replaces a closed file that has other hard links, as after `cp -al`, by a copy. Writes would
/// otherwise also change the other data directory, whose member may be running. The caller must
/// sync the directory before a write, also if an earlier process has replaced the file.
///
/// Keeps the file if it cannot be copied, so that a full or read-only disk can still be opened.
#[doc(hidden)]
pub fn unshare_file(dir: &Path, name: &str) {
    let (path, temporary) = (dir.join(name), dir.join(format!("{name}.tmp")));
    let Ok(original) = fs::symlink_metadata(&path) else {
        return;
    };
    if !original.is_file() || original.nlink() <= 1 {
        return;
    }
    let replace = || -> io::Result<()> {
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o600);
        let mut copy = options.open(&temporary)?;
        io::copy(&mut File::open(&path)?, &mut copy)?;
        set_owner_and_mode(&copy, &original)?;
        copy.sync_all()?;
        fs::rename(&temporary, &path)
    };
    let _ = fs::remove_file(&temporary);
    if check_free_space(dir, original.len()).is_ok() && replace().is_err() {
        let _ = fs::remove_file(&temporary);
    }
}

/// Gives a new file or directory the owner and the mode of the one that it replaces, as far as the
/// process and the file system permit.
pub fn copy_owner_and_mode(original: &Path, copy: &Path) {
    let id = |file: fs::Metadata| (file.dev(), file.ino());
    let apply = || -> io::Result<()> {
        let file = File::open(copy)?;
        // The owner of the data directory could make root follow a link to any file.
        if id(file.metadata()?) == id(fs::symlink_metadata(copy)?) {
            set_owner_and_mode(&file, &original.metadata()?)?;
        }
        Ok(())
    };
    let _ = apply();
}

fn set_owner_and_mode(copy: &File, original: &fs::Metadata) -> io::Result<()> {
    // A tool may run as root. Other users can keep only the group. Needless calls are skipped,
    // because systemd's `SystemCallFilter=~@privileged` kills a process that calls `fchown`.
    let created = copy.metadata()?;
    if created.gid() != original.gid() {
        let _ = fchown(copy, None, Some(original.gid()));
    }
    copy.set_permissions(original.permissions())?;
    if created.uid() != original.uid() {
        let _ = fchown(copy, Some(original.uid()), None);
    }
    Ok(())
}

/// Syncs the data file of a closed store and its directory.
pub fn sync_store(dir: &Path) -> Result<(), DiskError> {
    sync_path(&dir.join(DATA_FILE))?;
    sync_path(dir)
}

/// Syncs a file or a directory.
pub fn sync_path(path: &Path) -> Result<(), DiskError> {
    #[cfg(test)]
    record_call(FileCall::Sync(path.to_owned()));
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(|error| disk_error(path, &error))
}
