//! Rejects a changed `--wal-dir` that holds an older copy of the log. The member would lose the
//! writes that its store has not committed, or count as damaged.
//!
//! The file `member/log-location` has the paths of data directory and log at the last start or
//! restore. It is written once the log is elsewhere than in `member/wal`.
//!
//! Invariant: only the two logs cause a rejection, so an outdated or unreadable file does not.

use std::{
    fmt::Display,
    fs,
    path::{Path, PathBuf},
};

use fated_core::{
    kernel::{DiskError, DiskErrorKind, EntryId, Fault, Term},
    wal::{LogFault, Recovery, segment_name},
};
use fated_lmdb::{disk_error, if_present, inspect_applied, read_with_retry};
use serde_json::json;

use super::identity::replace_file;
use crate::{
    config::ServerConfig,
    host::{log::Log, wal::segments},
};

const LOCATION_FILE: &str = "member/log-location";

/// Rejects the start if the log of the last start is in another directory, and is newer.
pub(super) fn check(config: &ServerConfig, log: &Log) -> Result<(), Fault> {
    let wal_dir = canonical(&config.wal_dir);
    let earlier_dir = recorded(&config.data_dir).unwrap_or_else(|error| {
        let message = "cannot check whether --wal-dir has changed since the last start";
        log.warn(message, &[("error", json!(error.to_string()))]);
        wal_dir.clone()
    });
    reject_other_log(&config.data_dir, &earlier_dir, &wal_dir)
}

/// Returns the reason why a start would reject the log in `wal_dir` for that of the last start.
pub fn outdated_log(data_dir: &Path, wal_dir: &Path) -> Option<String> {
    let earlier_dir = recorded(data_dir).ok()?;
    let fault = reject_other_log(data_dir, &earlier_dir, &canonical(wal_dir)).err()?;
    Some(fault.to_string())
}

/// Rejects the log in `wal_dir` if the one in `earlier_dir` may be newer, or is that of a later
/// restore. Takes canonical paths of the logs.
fn reject_other_log(data_dir: &Path, earlier_dir: &Path, wal_dir: &Path) -> Result<(), Fault> {
    if earlier_dir == wal_dir {
        return Ok(());
    }
    // Other checks handle a current log that is missing, damaged or that of another member.
    let logs = (read_unchanged(earlier_dir), read_unchanged(wal_dir));
    let (Some(earlier), Some(current)) = logs else {
        return Ok(());
    };
    let unreadable = |error: &dyn Display| {
        Fault::State(format!(
            "--wal-dir has changed, and the two logs cannot be compared ({error}); if the log in \
             {} has all writes, rename or unmount {}",
            wal_dir.display(),
            earlier_dir.display()
        ))
    };
    let (earlier, earlier_damage) = earlier.map_err(|error| unreadable(&error))?;
    let (current, current_damage) = current.map_err(|error| unreadable(&error))?;
    if current_damage.is_some() || current.owner() != earlier.owner() {
        return Ok(());
    }
    if let Some(damage) = earlier_damage {
        return Err(unreadable(&damage));
    }
    if is_older(&current, &earlier) {
        return Err(Fault::State(format!(
            "the newest log of this member is in {}, not in {}; if a move of the log was \
             interrupted, keep the segments in both directories and move the remaining ones. \
             Otherwise start with the earlier --wal-dir, or move the older copy away and that log \
             into its place. To discard its newer writes on purpose, rename the earlier directory",
            earlier_dir.display(),
            wal_dir.display()
        )));
    }
    // Two restores of one file have the same ids, so the entries would apply to this store too.
    let is_unused = |log: &Recovery| log.progress() == (Term::ZERO, EntryId::ZERO);
    let applied = || inspect_applied(&data_dir.join("member"));
    if is_unused(&earlier) && !is_unused(&current) && applied() == Some(EntryId::ZERO) {
        return Err(Fault::State(format!(
            "{} has never served, and its log is in {}, but {} has the log of an earlier run, \
             whose writes would undo the restore; correct --wal-dir. To repeat these writes on \
             purpose, rename the unused directory",
            data_dir.display(),
            earlier_dir.display(),
            wal_dir.display()
        )));
    }
    Ok(())
}

/// Returns true if `copy` lacks a term, an entry, a vote or the trace of an incomplete write.
fn is_older(copy: &Recovery, log: &Recovery) -> bool {
    let rank = |it: &Recovery| (it.progress(), it.remains().vote.is_some());
    let lacks_trace = copy.end() == log.end() && copy.torn().is_none() && log.torn().is_some();
    rank(copy) < rank(log) || (rank(copy) == rank(log) && lacks_trace)
}

/// Records the directory of the log. A failure is only logged, because the log may have been moved
/// away from a full disk.
pub(super) fn record(config: &ServerConfig, log: &Log) {
    if let Err(error) = record_log_location(&config.data_dir, &config.wal_dir) {
        let message = "cannot record the directory of the log";
        log.warn(message, &[("error", json!(error.to_string()))]);
    }
}

/// Records the directory of the log in a data directory, unless it is the recorded one.
pub fn record_log_location(data_dir: &Path, wal_dir: &Path) -> Result<(), DiskError> {
    let (data_dir, wal_dir) = (canonical(data_dir), canonical(wal_dir));
    if recorded(&data_dir).is_ok_and(|dir| dir == wal_dir) {
        return Ok(());
    }
    let text = format!("{}\n{}", data_dir.display(), wal_dir.display());
    replace_file(&data_dir.join(LOCATION_FILE), &text)
}

/// Returns the directory of the log at the last start. A copy of a data directory ignores the file,
/// which names the log of the original.
fn recorded(data_dir: &Path) -> Result<PathBuf, DiskError> {
    let path = data_dir.join(LOCATION_FILE);
    let content = if_present(&path, read_with_retry(|| fs::read(&path)))?;
    let text = String::from_utf8(content.unwrap_or_default()).unwrap_or_default();
    Ok(match text.split_once('\n') {
        Some((own, wal_dir)) if canonical(data_dir) == Path::new(own) => {
            canonical(Path::new(wal_dir))
        }
        Some(_) | None => canonical(&data_dir.join("member/wal")),
    })
}

fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Reads a log without writing to its directory, which another process may use by now.
/// Returns an error if its disk fails, and `None` if it is missing, empty or not permitted. The
/// result has the log up to its first damage, and that damage.
fn read_unchanged(dir: &Path) -> Option<Result<(Recovery, Option<LogFault>), DiskError>> {
    let read = || -> Result<Option<(Recovery, Option<LogFault>)>, DiskError> {
        let (mut recovery, mut damage) = (Recovery::new(), None);
        for segment in segments(dir)? {
            let path = dir.join(segment_name(segment));
            let content = fs::read(&path).map_err(|error| disk_error(&path, &error))?;
            damage = recovery.verify(segment, &content).err();
            if damage.is_some() {
                break;
            }
        }
        Ok(recovery.owner().is_some().then_some((recovery, damage)))
    };
    match read() {
        Err(error) if error.kind != DiskErrorKind::Io => None,
        result => result.transpose(),
    }
}
