//! Ensures that only one process uses a data directory and the directory of its log.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::ErrorKind,
    path::Path,
};

use fated_core::kernel::Fault;
use fated_lmdb::disk_error;

/// The lock of a data directory. The operating system releases it when the process ends for any
/// reason.
#[derive(Debug)]
pub struct DirLock {
    file: File,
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
        match file.try_lock() {
            Ok(()) => Ok(Self {
                file,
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
        if let Some(log_dir) = &self.log_dir {
            let _ = log_dir.unlock();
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
