//! Detects writes that are in etcd's log but not in its store, the file `member/snap/db`.
//!
//! etcd acknowledges a write once it is in the log, and commits its store later. After a crash, the
//! store therefore lacks the entries after its consistent index. This module only counts them.
//!
//! Invariant: a store counts as complete only if the log is intact and reaches its last entry.

use std::{
    fs::{File, TryLockError},
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use fated_server::{
    etcd::{EtcdLog, consistent_index, segments},
    startup::takeover::member_dir,
};

use super::file::{self, SnapshotFile};

/// Flags of the commands that accept the store of etcd in place of a snapshot.
#[derive(Args, Debug)]
pub struct EtcdLogFlags {
    /// The --wal-dir of etcd, if its log is not in its data directory or beside its store.
    #[arg(long, value_name = "DIR")]
    pub(super) etcd_wal_dir: Option<PathBuf>,
    /// Accepts etcd's member/snap/db although its log has later writes, which are left out.
    #[arg(long)]
    allow_missing_writes: bool,
}

/// Purpose for which a file is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileUse {
    /// The data of a new cluster come from the file.
    Restore,
    /// The command only describes the file.
    Inspect,
}

/// Reason why a store may lack acknowledged writes.
enum Incompleteness {
    /// The file was copied, and its log was not.
    Copied,
    /// The file is in etcd's data directory, and its log is elsewhere.
    LogElsewhere,
    /// The log or a lock shows the given cause.
    Detected(String),
    /// fated has continued the member, as the given cause states.
    TakenOver(String),
}

impl EtcdLogFlags {
    /// Rejects a store of etcd that lacks writes of its log. Warns if there is no log to compare.
    pub fn check(&self, path: &Path, purpose: FileUse) -> Result<(), String> {
        let Some(found) = self.find_incompleteness(path)? else {
            return Ok(());
        };
        let no_log = "it is no saved snapshot, and etcd's log is not beside it (--etcd-wal-dir \
                      names the log)";
        let (cause, is_error) = match &found {
            Incompleteness::Copied => (no_log, false),
            Incompleteness::LogElsewhere => (no_log, purpose == FileUse::Restore),
            Incompleteness::Detected(cause) => (cause.as_str(), true),
            Incompleteness::TakenOver(cause) => (cause.as_str(), purpose == FileUse::Restore),
        };
        let offline = match found {
            Incompleteness::TakenOver(_) => "use `fatedutl snapshot export`",
            _ => "restore from the whole data directory of the stopped etcd",
        };
        let text = format!("{} may lack acknowledged writes: {cause}", path.display());
        if is_error && !self.allow_missing_writes {
            return Err(format!(
                "{text}; save a snapshot from the running member with `fatedctl snapshot save`, or \
                 {offline}, or give --allow-missing-writes to lose them"
            ));
        }
        eprintln!("Warning: {text}");
        Ok(())
    }

    fn find_incompleteness(&self, path: &Path) -> Result<Option<Incompleteness>, String> {
        let SnapshotFile::Etcd(mut reader) = file::open_unchecked(path)? else {
            return Ok(None);
        };
        let error_text = |error: io::Error| format!("{}: {error}", path.display());
        let store = File::open(path).map_err(error_text)?;
        if file::has_checksum(store.metadata().map_err(error_text)?.len()) {
            return Ok(None);
        }
        let resolved = path.canonicalize().map_err(error_text)?;
        let folder = resolved.parent().unwrap_or(&resolved);
        if let Some(dir) = folder.ancestors().nth(2)
            && folder.ends_with("member/snap")
            && member_dir(dir) != dir
        {
            let dir = dir.display();
            return Ok(Some(Incompleteness::TakenOver(format!(
                "fated has taken over from this etcd, and its writes are in {dir}/fated"
            ))));
        }
        // etcd locks its store while it runs.
        if matches!(store.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            let cause = "etcd still runs, and the latest writes are only in its log";
            return Ok(Some(Incompleteness::Detected(cause.to_owned())));
        }
        let Some(log_dir) = self.etcd_wal_dir.clone().or_else(|| find_log(folder)) else {
            return Ok(Some(match folder.ends_with("member/snap") {
                true => Incompleteness::LogElsewhere,
                false => Incompleteness::Copied,
            }));
        };
        let applied = consistent_index(&mut reader)?;
        let log = log_dir.display();
        let read = EtcdLog::read(&log_dir, applied);
        let cause = match read.and_then(|tail| Ok((tail.writes_after(applied)?, tail))) {
            Err(error) => format!("etcd's log in {log} cannot be read ({error})"),
            Ok((_, tail)) if tail.is_torn => format!("etcd's log in {log} has a torn record"),
            Ok((_, tail)) if tail.snapshot_index() > applied => {
                format!("etcd's log in {log} records a later snapshot from another member")
            }
            Ok((writes @ 1.., _)) => {
                format!(
                    "etcd's log in {log} has later writes ({writes}), as after a crash, or with \
                     etcd 3.4 after requests that changed no key"
                )
            }
            Ok((_, tail)) if tail.last().index.max(tail.snapshot_index()) < applied => {
                format!("the log in {log} is older than the file, or is not its log")
            }
            Ok(_) => return Ok(None),
        };
        Ok(Some(Incompleteness::Detected(cause)))
    }
}

/// Returns the directory of the log near the folder of a store. A directory that cannot be listed
/// counts as the log.
fn find_log(folder: &Path) -> Option<PathBuf> {
    let beside = folder.with_file_name("wal");
    let mut candidates = [beside, folder.join("wal"), folder.to_owned()].into_iter();
    candidates.find(|dir| match fated_lmdb::if_present(dir, segments(dir)) {
        Ok(found) => !found.unwrap_or_default().is_empty(),
        Err(_) => true,
    })
}
