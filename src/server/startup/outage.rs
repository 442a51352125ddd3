//! Distinguishes an outage of storage from damage, by the reason in the marker of a repair.
//!
//! Files that are unreadable or absent for a time may be intact. The reasons are texts, because
//! earlier versions and the crash handler write the marker too.

use std::{io, path::Path};

use fated_core::kernel::Fault;
use fated_lmdb::{disk_error, is_present};

use super::{
    aside::{is_segment, is_store},
    data_dir::{has_segments, has_store, names},
    repair::{NO_LOG, TARGET_SEPARATOR, is_undetectable},
};
use crate::host::direct_io::check_readable;

/// Part of the reason of a member that has a log, and no directory of a store.
const NO_STORE: &str = "the member has a log but no store in";

/// Returns true if an outage of the disk can explain a marker, and its repair has moved no file.
pub(super) fn may_be_outage(reason: &str) -> bool {
    let errors = [
        "input/output error: ",
        "(os error 5)",
        "crashed with SIGBUS",
    ];
    // The crash handler leaves an empty marker if its write fails.
    let is_read_error = reason.is_empty() || errors.iter().any(|error| reason.contains(error));
    is_read_error && !lacks_files(reason) && may_keep_files(reason)
}

/// Returns true if a marker names absent files, as on a volume that is not mounted.
pub(super) fn lacks_files(reason: &str) -> bool {
    let causes = [
        NO_LOG,
        NO_STORE,
        "(os error 2)",
        "data.mdb: the file is missing",
        "was replaced while this member ran",
    ];
    causes.iter().any(|cause| reason.contains(cause))
}

/// Returns true if a start can judge the files of a marked member, and no file has been moved.
pub(super) fn may_keep_files(reason: &str) -> bool {
    !is_undetectable(reason) && !reason.contains(TARGET_SEPARATOR)
}

/// Returns true if the files whose absence has marked the member are present again.
pub(super) fn has_files_again(data_dir: &Path, wal_dir: &Path, reason: &str) -> bool {
    let member = data_dir.join("member");
    let parts = Vec::from_iter(reason.split(['/', ':']));
    // A start does not detect that the last segment is missing.
    let has_file = |pair: &[&str]| match pair[1] {
        "data.mdb" => is_present(&member.join(pair[0]).join(pair[1])).unwrap_or(false),
        name => !is_segment(name) || is_present(&wal_dir.join(name)).unwrap_or(false),
    };
    lacks_files(reason)
        && may_keep_files(reason)
        && has_store(&member).unwrap_or(false)
        && has_segments(wal_dir).unwrap_or(false)
        && parts.windows(2).all(has_file)
}

/// Rejects a log without a store. An empty store in its place would hide that cause.
pub(super) fn reject_missing_store(data_dir: &Path, wal_dir: &Path) -> Result<(), Fault> {
    match has_store(&data_dir.join("member"))? || !has_segments(wal_dir)? {
        true => Ok(()),
        false => Err(Fault::Log(format!(
            "{NO_STORE} {}; check that its volume is mounted",
            data_dir.display()
        ))),
    }
}

/// Reads all files that a repair would move.
pub(super) fn read_files(data_dir: &Path, wal_dir: &Path) -> Result<(), Fault> {
    let member = data_dir.join("member");
    let stores = names(&member)?.into_iter().filter(|name| is_store(name));
    let stores = stores.map(|name| member.join(name).join("data.mdb"));
    let segments = names(wal_dir)?.into_iter().filter(|name| is_segment(name));
    for path in stores.chain(segments.map(|name| wal_dir.join(name))) {
        // The start reports a store without its file, or removes it if it is obsolete.
        if let Err(error) = check_readable(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(disk_error(&path, &error).into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{
        host::wal::LOST_WRITES,
        startup::repair::{UNREADABLE, missing_log},
    };

    #[test]
    fn only_read_errors_count_as_an_outage() {
        let path = Path::new("1.wal");
        let failure = |errno: rustix::io::Errno| disk_error(path, &errno.into()).to_string();
        let reason = failure(rustix::io::Errno::IO);
        assert!(may_be_outage(&reason) && may_be_outage(&failure(rustix::io::Errno::STALE)));
        assert!(!may_be_outage("a wrong checksum"));
        let missing = failure(rustix::io::Errno::NOENT);
        for finding in [LOST_WRITES, UNREADABLE, TARGET_SEPARATOR, missing.as_str()] {
            assert!(!may_be_outage(&format!("{reason}; {finding}")));
        }
    }

    #[test]
    fn a_member_keeps_absent_files_that_return() {
        let home = tempfile::tempdir().unwrap();
        let (dir, away) = (home.path(), home.path().join("away"));
        let (store, log) = (dir.join("member/store-0000000000000001"), dir.join("log"));
        let (file, last) = (store.join("data.mdb"), log.join("0000000000000002.wal"));
        for path in [&file, &log.join("0000000000000001.wal"), &last] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        assert!(reject_missing_store(dir, &log).is_ok());
        let check = |path: &Path, find: &dyn Fn() -> String| {
            fs::rename(path, &away).unwrap();
            let reason = find();
            assert!(!has_files_again(dir, &log, &reason), "{reason}");
            fs::rename(&away, path).unwrap();
            assert!(has_files_again(dir, &log, &reason), "{reason}");
            for finding in [LOST_WRITES, TARGET_SEPARATOR] {
                assert!(!has_files_again(dir, &log, &format!("{reason}; {finding}")));
            }
        };
        check(&log, &|| missing_log(&log).to_string());
        check(&store, &|| {
            reject_missing_store(dir, &log).unwrap_err().to_string()
        });
        check(&file, &|| {
            format!("{}: the file is missing", file.display())
        });
        check(&last, &|| {
            disk_error(&last, &fs::read(&last).unwrap_err()).to_string()
        });
        let held = fated_lmdb::HeldDirectory::open(&log).unwrap();
        check(&log, &|| {
            fs::create_dir(&log).unwrap();
            held.check().unwrap_err().detail
        });
        assert!(!has_files_again(dir, &log, "a wrong checksum"));
    }

    /// Method: a symbolic link to itself is unreadable, also for root.
    #[test]
    fn an_outage_lasts_until_store_and_log_are_readable() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        fs::create_dir_all(dir.join("member/store-1")).unwrap();
        for name in ["member/store-1/data.mdb", "0000000000000001.wal"] {
            let path = dir.join(name);
            std::os::unix::fs::symlink(&path, &path).unwrap();
            assert!(read_files(dir, dir).is_err());
            fs::remove_file(&path).unwrap();
            fs::write(&path, "content").unwrap();
            assert!(read_files(dir, dir).is_ok());
        }
    }
}
