//! Converts I/O errors to disk errors with a cause and a remedy.
//!
//! Invariant: only device errors and unknown errors are `DiskErrorKind::Io`. All others have a
//! remedy that does not involve replacing the disk.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::Path,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use fated_core::kernel::{DiskError, DiskErrorKind};
use rustix::{
    io::Errno,
    process::{Resource, geteuid, getrlimit},
};

/// Bytes of a trial write. More than a file system has left after it has accepted only a part of a
/// write.
const TRIAL_BYTES: usize = 1024 * 1024;
/// Upper bound of the bytes in one write of this program or LMDB.
const WRITE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Name of the file for trial writes. It can be removed at any time.
const TRIAL_FILE: &str = "trial.tmp";
/// Pause before a failed read is repeated. Short, because a stop or a commit may wait for it.
#[doc(hidden)]
pub const REREAD_PAUSE: Duration = Duration::from_secs(1);
/// Minimum time between those pauses in a process, so that they do not add up over many pages.
const PAUSE_INTERVAL: Duration = Duration::from_secs(10);

/// Runs a read, and repeats it once after `EIO`. That error counts as damage, but a failover of the
/// path to an intact disk causes it too.
#[doc(hidden)]
pub fn read_with_retry<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    static PAUSED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    match read() {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {
            // Concurrent reads wait for the same pause.
            let mut paused_at = PAUSED_AT.lock().expect("the lock is not poisoned");
            if paused_at.is_none_or(|at| at.elapsed() >= PAUSE_INTERVAL) {
                thread::sleep(REREAD_PAUSE);
                *paused_at = Some(Instant::now());
            }
            drop(paused_at);
            read()
        }
        result => result,
    }
}

/// Converts an I/O error for a file.
pub fn disk_error(path: &Path, error: &io::Error) -> DiskError {
    let (kind, remedy) = cause(path, error);
    let detail = match remedy.as_str() {
        "" => format!("{}: {error}", path.display()),
        remedy => format!("{}: {error}; {remedy}", path.display()),
    };
    DiskError::new(kind, detail)
}

/// Converts an I/O error reported by LMDB. LMDB returns `EIO` for a partial write, which occurs
/// when the file system has just become full. A trial write then determines whether it is full.
pub fn store_error(path: &Path, error: &io::Error) -> DiskError {
    if error.raw_os_error() == Some(Errno::IO.raw_os_error())
        && let Some(dir) = path.parent()
        && let Err(os_error) = write_trial_file(dir)
    {
        let converted = disk_error(path, &os_error);
        if converted.kind == DiskErrorKind::Full {
            return converted;
        }
    }
    disk_error(path, error)
}

fn cause(path: &Path, error: &io::Error) -> (DiskErrorKind, String) {
    use DiskErrorKind::{Full, Io, Missing, Refused};
    let may_be_too_long = [Errno::INVAL, Errno::FBIG, Errno::IO];
    let errno = Errno::from_io_error(error);
    if errno.is_some_and(|errno| may_be_too_long.contains(&errno)) && is_near_file_size_limit(path)
    {
        let remedy = "the process may not write longer files; raise its limit (ulimit -f, or \
                      LimitFSIZE=infinity)";
        return (Full, remedy.to_owned());
    }
    let (kind, remedy) = match error.kind() {
        ErrorKind::StorageFull if has_no_inodes(path) => (
            Full,
            "the file system has no inodes left; remove files from it",
        ),
        ErrorKind::StorageFull => (Full, "free space on this file system, or enlarge it"),
        ErrorKind::QuotaExceeded => (
            Full,
            "no space is left within the quota of the user, group or project; raise it, or remove \
             files",
        ),
        ErrorKind::NotFound => (Missing, ""),
        ErrorKind::PermissionDenied => return (Refused, ownership_remedy()),
        ErrorKind::ReadOnlyFilesystem => (
            Refused,
            "mount the file system for writing; if it was, the system has made it read-only after \
             an error, see the kernel log",
        ),
        ErrorKind::NotADirectory | ErrorKind::AlreadyExists => return blocking_file_error(path),
        ErrorKind::InvalidFilename => (Refused, "choose a directory with a shorter path"),
        ErrorKind::OutOfMemory => (
            Refused,
            "the process may not map or use so much memory; raise its limits (ulimit -v and -l, or \
             LimitAS= and LimitMEMLOCK=) or that of its container",
        ),
        // Returned by `mmap` if the locked memory would exceed its limit.
        ErrorKind::WouldBlock => (
            Refused,
            "the process may not lock so much memory; raise its limit (ulimit -l, or \
             LimitMEMLOCK=infinity), or remove --memory-mlock",
        ),
        _ => match errno {
            Some(Errno::MFILE) => (
                Refused,
                "the process has too many files and connections open; raise its limit (ulimit -n, \
                 or LimitNOFILE=)",
            ),
            Some(Errno::NFILE) => (
                Refused,
                "the machine has too many files open; raise its limit (sysctl fs.file-max)",
            ),
            Some(errno) if is_unsupported(path, errno) => (
                Refused,
                "the file system lacks file locks, syncs of directories or another required \
                 operation; use a local one, such as ext4 or XFS",
            ),
            Some(_) | None => (Io, ""),
        },
    };
    (kind, remedy.to_owned())
}

/// Returns true if the file system lacks an operation. For a file, `EINVAL` can also result from a
/// write at the offset of a damaged page.
fn is_unsupported(path: &Path, errno: Errno) -> bool {
    [Errno::NOLCK, Errno::NOSYS, Errno::NOTSUP, Errno::OPNOTSUPP].contains(&errno)
        || (errno == Errno::INVAL && path.is_dir())
}

fn ownership_remedy() -> String {
    let user = geteuid().as_raw();
    format!(
        "the process runs as user {user}, to whom this path and the whole data directory must \
         belong (chown -R {user})"
    )
}

/// Determines whether a file or a dangling symbolic link exists in place of a directory of the
/// path.
fn blocking_file_error(path: &Path) -> (DiskErrorKind, String) {
    let exists = |at: &&Path| fs::symlink_metadata(at).is_ok();
    match path.ancestors().find(exists) {
        Some(at) if !at.is_dir() => {
            let remedy = format!(
                "{} is no directory, and one is needed there; move it away, or name another \
                 directory",
                at.display()
            );
            (DiskErrorKind::Refused, remedy)
        }
        Some(_) | None => (DiskErrorKind::Io, String::new()),
    }
}

/// Returns true if the file is close to the maximum file size of the process (`RLIMIT_FSIZE`). The
/// error for exceeding it depends on the kind of write.
fn is_near_file_size_limit(path: &Path) -> bool {
    let limit = getrlimit(Resource::Fsize).current;
    let length = fs::metadata(path).map_or(0, |file| file.len());
    limit.is_some_and(|limit| length + WRITE_BYTES_MAX > limit)
}

fn has_no_inodes(path: &Path) -> bool {
    let found = path.ancestors().find_map(|at| rustix::fs::statvfs(at).ok());
    found.is_some_and(|stats| stats.f_files > 0 && stats.f_favail == 0)
}

fn write_trial_file(dir: &Path) -> io::Result<()> {
    let path = dir.join(TRIAL_FILE);
    let write = || {
        let mut file = File::create(&path)?;
        file.write_all(&vec![0; TRIAL_BYTES])?;
        file.sync_all()
    };
    let os_error = write();
    // A remaining file does no harm.
    let _ = fs::remove_file(&path);
    os_error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(path: &Path, errno: Errno) -> DiskError {
        disk_error(path, &io::Error::from(errno))
    }

    #[test]
    fn only_a_device_error_is_retried_and_only_once() {
        for (errno, expected) in [(Errno::IO, 2), (Errno::NOENT, 1)] {
            let mut reads = 0;
            let result: io::Result<()> = read_with_retry(|| {
                reads += 1;
                Err(errno.into())
            });
            assert!(result.is_err());
            assert_eq!(reads, expected);
        }
    }

    #[test]
    fn reads_that_succeed_on_their_retry_share_a_pause() {
        let started_at = Instant::now();
        for page in 0..100 {
            let mut results = [Err(io::Error::from(Errno::IO)), Ok(page)].into_iter();
            assert_eq!(read_with_retry(|| results.next().unwrap()).unwrap(), page);
        }
        assert!(started_at.elapsed() < REREAD_PAUSE * 100);
    }

    #[test]
    fn disk_errors_contain_a_remedy() {
        use DiskErrorKind::{Full, Io, Missing, Refused};
        let root_dir = tempfile::tempdir().unwrap();
        for (errno, kind, remedy) in [
            (Errno::NOSPC, Full, "free space"),
            (Errno::DQUOT, Full, "quota"),
            (Errno::NOENT, Missing, ""),
            (Errno::ACCESS, Refused, "chown"),
            (Errno::PERM, Refused, "chown"),
            (Errno::ROFS, Refused, "mount the file system for writing"),
            (Errno::MFILE, Refused, "ulimit -n"),
            (Errno::NFILE, Refused, "fs.file-max"),
            (Errno::NOMEM, Refused, "ulimit -v"),
            (Errno::AGAIN, Refused, "--memory-mlock"),
            (Errno::NAMETOOLONG, Refused, "shorter"),
            (Errno::NOLCK, Refused, "use a local one"),
            (Errno::INVAL, Refused, "use a local one"),
            (Errno::IO, Io, ""),
            (Errno::NXIO, Io, ""),
        ] {
            let error = converted(root_dir.path(), errno);
            assert_eq!(error.kind, kind, "{errno:?}");
            assert!(error.detail.contains(remedy), "{}", error.detail);
            assert!(error.detail.contains(&*root_dir.path().to_string_lossy()));
        }
        let file = root_dir.path().join("data.mdb");
        assert_eq!(converted(&file, Errno::INVAL).kind, Io);
    }

    #[test]
    fn disk_errors_name_the_blocking_file() {
        let root_dir = tempfile::tempdir().unwrap();
        let file = root_dir.path().join("file");
        fs::write(&file, "x").unwrap();
        let link = root_dir.path().join("link");
        std::os::unix::fs::symlink(root_dir.path().join("nowhere"), &link).unwrap();
        for (at, errno) in [(&file, Errno::NOTDIR), (&link, Errno::EXIST)] {
            let error = converted(&at.join("member"), errno);
            assert_eq!(error.kind, DiskErrorKind::Refused);
            let named = format!("{} is no directory", at.display());
            assert!(error.detail.contains(&named), "{}", error.detail);
        }
        assert_eq!(
            converted(root_dir.path(), Errno::EXIST).kind,
            DiskErrorKind::Io
        );
    }

    /// Goal: an `EIO` of LMDB remains an I/O error if the trial write succeeds, and the trial file
    /// is removed.
    #[test]
    fn the_trial_file_is_removed() {
        let root_dir = tempfile::tempdir().unwrap();
        let error = store_error(
            &root_dir.path().join("data.mdb"),
            &io::Error::from(Errno::IO),
        );
        assert_eq!(error.kind, DiskErrorKind::Io);
        assert_eq!(fs::read_dir(root_dir.path()).unwrap().count(), 0);
    }
}
