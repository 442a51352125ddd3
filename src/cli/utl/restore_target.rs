//! The directories that a restore writes to.
//!
//! The store is built in the folder [`RESTORE_FOLDER`] of `member`, which may be a mount point. The
//! rename of the store into `member` completes the restore. Until then, a folder of the same name
//! in the data directory prevents the start of a member, and the next restore replaces both. That
//! folder outlasts a failure, so that the member does not found an empty cluster. A log outside
//! of the data directory is replaced only if [`RESTORE_CLAIM_FILE`] names that directory.
//!
//! Invariant: only files of a restore are removed.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use fated_core::{kernel::Fault, wal::parse_segment_name};
use fated_lmdb::{disk_error, if_present, sync_path};
use fated_server::{
    host::{lock::DirLock, wal::create_private},
    startup::data_dir::{
        RESTORE_CLAIM_FILE, RESTORE_FOLDER, has_incomplete_restore, is_unrelated_name,
        remove_restore_claim,
    },
};

/// Locked directories without other data.
pub struct RestoreTarget {
    data_dir: PathBuf,
    /// Directory of the log.
    pub wal_dir: PathBuf,
    /// Files and directories that did not exist before, each before its parent.
    created: Vec<PathBuf>,
    /// Whether an earlier restore has left its mark.
    is_repeated: bool,
    _lock: DirLock,
}

impl RestoreTarget {
    /// Checks that the directories are unused, and marks the restore as incomplete.
    pub fn prepare(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Fault> {
        let absolute = |path: &Path| std::path::absolute(path).map_err(to_fault(path));
        let root = absolute(data_dir)?;
        let member_dir = root.join("member");
        let log_dir = absolute(wal_dir.unwrap_or(&member_dir.join("wal")))?;
        let folders = [&root, &member_dir].map(|dir| dir.join(RESTORE_FOLDER));
        let claim = log_dir.join(RESTORE_CLAIM_FILE);
        let claim_text = || {
            root.canonicalize()
                .map(|it| it.into_os_string().into_encoded_bytes())
        };
        let is_claimed = || matches!((fs::read(&claim), claim_text()), (Ok(a), Ok(b)) if a == b);
        let check_unused = || -> Result<bool, Fault> {
            let is_repeated = has_incomplete_restore(&root)?;
            // A log elsewhere may be that of another member. `..` and links may lead there.
            let real = log_dir.canonicalize().ok().zip(root.canonicalize().ok());
            let is_inside = real.is_some_and(|(log_dir, root)| log_dir.starts_with(root));
            let has_own_log = is_repeated && (wal_dir.is_none() || is_inside || is_claimed());
            let is_replaced = |path: &Path| {
                (is_repeated && folders.iter().any(|folder| folder == path))
                    || (has_own_log && is_log_file(path, &log_dir))
            };
            let dirs = [&*member_dir, &log_dir];
            for (flag, given, dir) in [
                ("data-dir", data_dir, &root),
                ("wal-dir", wal_dir.unwrap_or(&log_dir), &log_dir),
            ] {
                let cause = match find_other_file(dir, &dirs, &is_replaced) {
                    Ok(None) => continue,
                    Ok(Some(path)) => format!("it holds {}", path.display()),
                    Err(error) => error.to_string(),
                };
                return Err(Fault::State(format!(
                    "{flag} {given:?} not empty or could not be read: {cause}; choose another one, \
                     or move away what it holds"
                )));
            }
            Ok(is_repeated)
        };
        // A rejected directory gets no lock file.
        check_unused()?;
        let lock_file = root.join("LOCK");
        let paths = [&log_dir, &member_dir, &lock_file].map(|path| path.ancestors());
        let is_missing =
            |path: &&Path| matches!(if_present(path, path.symlink_metadata()), Ok(None));
        let missing = paths.into_iter().flatten().filter(is_missing);
        let mut created: Vec<PathBuf> = missing.map(Path::to_owned).collect();
        created.sort_unstable_by(|left, right| right.cmp(left));
        create_private(&root)?;
        let mut lock = DirLock::acquire(&root)?;
        // Another restore may have completed since the first check.
        let is_repeated = check_unused()?;
        create_private(&log_dir)?;
        lock.lock_log(&log_dir)?;
        create_private(&member_dir)?;
        if is_repeated {
            remove_log(&log_dir)?;
            // Earlier versions built the store in the first folder.
            for folder in &folders {
                for path in entries(folder).map_err(to_fault(folder))? {
                    let removed = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path));
                    removed.map_err(to_fault(&path))?;
                }
            }
        }
        for folder in &folders {
            create_private(folder)?;
        }
        if wal_dir.is_some() {
            (claim_text().and_then(|text| fs::write(&claim, text))).map_err(to_fault(&claim))?;
            sync_path(&claim)?;
        }
        Ok(Self {
            data_dir: root,
            wal_dir: log_dir,
            created,
            is_repeated,
            _lock: lock,
        })
    }

    /// Returns the directory in which the store is built.
    pub fn staging_dir(&self) -> PathBuf {
        self.data_dir.join("member").join(RESTORE_FOLDER)
    }

    /// Moves the closed store into its place, durably. The log must exist. On failure, moves it
    /// back, so that the restore is incomplete and can be repeated.
    pub fn complete(&self) -> Result<(), Fault> {
        let (staging_dir, member_dir) = (self.staging_dir(), self.data_dir.join("member"));
        let staged = entries(&staging_dir).map_err(to_fault(&staging_dir))?;
        let target_of = |path: &Path| member_dir.join(path.file_name().unwrap_or_default());
        let folders = [staging_dir, self.data_dir.join(RESTORE_FOLDER)];
        let finish = || -> Result<(), Fault> {
            for path in &staged {
                let target = target_of(path);
                fs::rename(path, &target).map_err(to_fault(&target))?;
            }
            sync_path(&member_dir)?;
            for folder in &folders {
                fs::remove_dir(folder).map_err(to_fault(folder))?;
            }
            sync_path(&self.data_dir)?;
            // A restore may run as another user than the member, which could not open this file.
            let lock_file = self.data_dir.join("LOCK");
            fs::remove_file(&lock_file).map_err(to_fault(&lock_file))?;
            // A claim that remains has no effect on a complete restore.
            let _ = remove_restore_claim(&self.wal_dir);
            // The data is durable, and a member may already use it.
            if let Err(error) = sync_path(&self.data_dir) {
                eprintln!("Warning: the restore is complete, but the disk then failed: {error}");
            }
            Ok(())
        };
        let result = finish();
        if result.is_err() && folders.iter().all(|folder| create_private(folder).is_ok()) {
            for path in &staged {
                let _ = fs::rename(target_of(path), path);
            }
        }
        result
    }

    /// Removes the files of a failed restore. It remains marked as incomplete, unless it is the
    /// first one and has written nothing. `has_written` reports files that are already removed.
    pub fn discard(self, has_written: bool) {
        let is_empty = entries(&self.staging_dir()).is_ok_and(|staged| staged.is_empty());
        let is_incomplete = has_incomplete_restore(&self.data_dir).unwrap_or_default();
        if is_incomplete
            && remove_log(&self.wal_dir).is_ok()
            && fs::remove_dir_all(self.staging_dir()).is_ok()
        {
            if is_empty && !has_written && !self.is_repeated {
                let _ = fs::remove_dir(self.data_dir.join(RESTORE_FOLDER));
            }
            for path in &self.created {
                let _ = fs::remove_dir(path).or_else(|_| fs::remove_file(path));
            }
        }
    }
}

/// Returns a file below `dir` that a restore must not write beside. The directories that lead to
/// one of `dirs` may exist, because volumes may be mounted there.
fn find_other_file(
    dir: &Path,
    dirs: &[&Path],
    is_replaced: &dyn Fn(&Path) -> bool,
) -> io::Result<Option<PathBuf>> {
    for path in entries(dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let found = match dirs.iter().any(|own| own.starts_with(&path)) {
            true => find_other_file(&path, dirs, is_replaced)?,
            false if is_unrelated_name(&name) || is_replaced(&path) => None,
            false => Some(path),
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Returns true if the path is a complete or temporary file of the log in `wal_dir`.
fn is_log_file(path: &Path, wal_dir: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let finished = name.strip_suffix(".tmp").unwrap_or(&name);
    (parse_segment_name(finished).is_some() || name == "trial.tmp")
        && path.parent() == Some(wal_dir)
}

fn remove_log(wal_dir: &Path) -> Result<(), Fault> {
    for path in entries(wal_dir).map_err(to_fault(wal_dir))? {
        if is_log_file(&path, wal_dir) {
            fs::remove_file(&path).map_err(to_fault(&path))?;
        }
    }
    remove_restore_claim(wal_dir)
}

/// Returns the paths in a directory. Empty if it does not exist.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn to_fault(path: &Path) -> impl FnOnce(io::Error) -> Fault {
    move |error| disk_error(path, &error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Method: the removal of the lock file, which is the last step, fails because it is missing.
    #[test]
    fn a_failure_after_the_rename_leaves_no_member() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("m");
        let target = RestoreTarget::prepare(&dir, None).unwrap();
        fs::create_dir(target.staging_dir().join("store-0000000000000001")).unwrap();
        fs::remove_file(dir.join("LOCK")).unwrap();
        assert!(target.complete().is_err());
        target.discard(false);
        assert_eq!(entries(&dir).unwrap(), [dir.join(RESTORE_FOLDER)]);
        // A repeated restore keeps the mark even if it writes nothing.
        RestoreTarget::prepare(&dir, None).unwrap().discard(false);
        assert!(has_incomplete_restore(&dir).unwrap());
    }

    #[test]
    fn a_repeated_restore_rejects_a_log_outside_of_the_data_directory() {
        for given in ["../log", "link"] {
            let home = tempfile::tempdir().unwrap();
            let (dir, log_dir) = (home.path().join("m"), home.path().join("log"));
            fs::create_dir_all(dir.join(RESTORE_FOLDER)).unwrap();
            fs::create_dir(&log_dir).unwrap();
            let segment = log_dir.join("0000000000000001.wal");
            fs::write(&segment, "entries").unwrap();
            if given == "link" {
                std::os::unix::fs::symlink(&log_dir, dir.join(given)).unwrap();
            }
            assert!(RestoreTarget::prepare(&dir, Some(&dir.join(given))).is_err());
            assert!(segment.exists(), "{given}");
        }
    }

    /// Method: a target that is dropped leaves the same files as a killed restore.
    #[test]
    fn a_repeated_restore_replaces_only_its_own_separate_log() {
        let home = tempfile::tempdir().unwrap();
        let [dir, other, log_dir] = ["m", "other", "log"].map(|name| home.path().join(name));
        let segment = log_dir.join("0000000000000001.wal");
        let interrupt = |dir: &Path| {
            let result = RestoreTarget::prepare(dir, Some(&log_dir)).map(drop);
            result.map(|()| fs::File::create_new(&segment).unwrap())
        };
        interrupt(&dir).unwrap();
        interrupt(&dir).unwrap();
        fs::create_dir_all(other.join(RESTORE_FOLDER)).unwrap();
        assert!(interrupt(&other).is_err());
        remove_restore_claim(&log_dir).unwrap();
        assert!(interrupt(&dir).is_err() && segment.exists());
    }
}
