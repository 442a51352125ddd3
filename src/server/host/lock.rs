//! Ensures that only one process uses a data directory and the directory of its log.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::Path,
};

use fated_core::kernel::Fault;
use fated_lmdb::disk_error;

/// The lock of a data directory. The operating system releases it when the process ends for any
/// reason.
#[derive(Debug)]
pub struct DirLock {
    file: File,
    /// The folder of the store, if it exists. Its lock remains if an operator deletes `LOCK`.
    member_dir: Option<File>,
    log_dir: Option<File>,
}

impl DirLock {
    /// Acquires the lock. Fails if another process holds it.
    pub fn acquire(directory: &Path) -> Result<Self, Fault> {
        let path = directory.join("LOCK");
        let mut options = OpenOptions::new();
        let file = options.create(true).truncate(false).write(true).open(&path);
        let file = file.or_else(|error| match error.kind() {
            // The kernel makes a failing disk read-only, and the tools must still read it.
            ErrorKind::ReadOnlyFilesystem => File::open(&path).or_else(|_| File::open(directory)),
            _ => Err(error),
        });
        let file = file.map_err(|error| Fault::Disk(disk_error(&path, &error)))?;
        let member_dir = File::open(directory.join("member")).ok();
        let lock_member_dir = |()| match member_dir.as_ref().map(File::try_lock) {
            Some(Err(TryLockError::WouldBlock)) => Err(TryLockError::WouldBlock),
            // Network file systems cannot lock a directory.
            Some(Ok(()) | Err(TryLockError::Error(_))) | None => Ok(()),
        };
        let locked = file.try_lock().and_then(lock_member_dir);
        match locked {
            Ok(()) => Ok(Self {
                file,
                member_dir,
                log_dir: None,
            }),
            Err(TryLockError::WouldBlock) => Err(Fault::State(format!(
                "another process already uses the data directory {}; \
                 stop it first, or choose another --data-dir",
                directory.display()
            ))),
            Err(TryLockError::Error(error)) => Err(Fault::Disk(disk_error(&path, &error))),
        }
    }

    /// Also locks the directory of the log, which may be outside of the data directory.
    #[doc(hidden)]
    pub fn lock_log(&mut self, directory: &Path) -> Result<(), Fault> {
        // The directory itself is locked, because it may be the data directory with its `LOCK`.
        let file = File::open(directory).map_err(|error| disk_error(directory, &error))?;
        let id = |file: &File| file.metadata().ok().map(|it| (it.dev(), it.ino()));
        let member_id = self.member_dir.as_ref().and_then(id);
        if member_id.is_some() && member_id == id(&file) {
            return Ok(());
        }
        // Other errors occur on network file systems, which cannot lock a directory.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(Fault::State(format!(
                "another process already uses the log in {}; give each member a --wal-dir of its \
                 own",
                directory.display()
            )));
        }
        self.log_dir = Some(file);
        Ok(())
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Closing is not sufficient in a program that embeds a member: a child process holds
        // copies of all descriptors until its `exec`, and the lock lasts until the last is closed.
        let _ = self.file.unlock();
        for dir in self.member_dir.iter().chain(&self.log_dir) {
            let _ = dir.unlock();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DirLock;

    #[test]
    fn a_directory_has_one_lock_holder() {
        let home = tempfile::tempdir().unwrap();
        let first = DirLock::acquire(home.path()).unwrap();
        let refused = DirLock::acquire(home.path()).unwrap_err().to_string();
        assert!(refused.contains("another process"), "{refused}");
        drop(first);
        DirLock::acquire(home.path()).unwrap();
    }

    #[test]
    fn the_lock_outlasts_its_file() {
        let home = tempfile::tempdir().unwrap();
        let member = home.path().join("member");
        std::fs::create_dir(&member).unwrap();
        let mut first = DirLock::acquire(home.path()).unwrap();
        first.lock_log(&member).expect("the log may be there too");
        std::fs::remove_file(home.path().join("LOCK")).unwrap();
        DirLock::acquire(home.path()).unwrap_err();
        drop(first);
        DirLock::acquire(home.path()).unwrap();
    }

    /// Goal: the copies of the descriptors in a child process do not keep the locks.
    #[test]
    fn a_dropped_lock_is_released_despite_copies_of_its_descriptors() {
        let home = tempfile::tempdir().unwrap();
        let mut first = DirLock::acquire(home.path()).unwrap();
        first.lock_log(home.path()).unwrap();
        let files = [&first.file, first.log_dir.as_ref().unwrap()];
        let _copies = files.map(|file| file.try_clone().unwrap());
        drop(first);
        let mut second = DirLock::acquire(home.path()).unwrap();
        second.lock_log(home.path()).unwrap();
    }
}
