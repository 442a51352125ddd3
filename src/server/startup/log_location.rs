//! Rejects a changed `--wal-dir` that holds an older copy of the log. The member would lose the
//! writes that its store has not committed, or count as damaged.
//!
//! The file `member/log-location` has the paths of data directory and log at the last start. It is
//! written once the log is elsewhere than in `member/wal`.
//!
//! Invariant: only the content of the two logs causes a rejection, so an outdated file is harmless.

use std::{
    fs,
    path::{Path, PathBuf},
};

use fated_core::{
    kernel::Fault,
    wal::{Recovery, segment_name},
};
use serde_json::json;

use super::identity::replace_file;
use crate::{
    config::ServerConfig,
    host::{log::Log, wal::segments},
};

const LOCATION_FILE: &str = "member/log-location";

/// Rejects the start if the log of the last start is in another directory, and is newer.
pub(super) fn check(config: &ServerConfig) -> Result<(), Fault> {
    let (earlier_dir, wal_dir) = (recorded(&config.data_dir), canonical(&config.wal_dir));
    if earlier_dir == wal_dir {
        return Ok(());
    }
    // Other checks handle a log that is missing, damaged or that of another member.
    let progress = |log: &Recovery| (log.remains().term, log.remains().last);
    if let Some(earlier) = read_unchanged(&earlier_dir)
        && let Some(current) = read_unchanged(&wal_dir)
        && current.owner() == earlier.owner()
        && progress(&current) < progress(&earlier)
    {
        return Err(Fault::State(format!(
            "the newest log of this member is in {}, not in {}; start with the earlier --wal-dir, \
             or move that log to the new directory in place of the segments there. To discard \
             its newer writes on purpose, rename the earlier directory",
            earlier_dir.display(),
            wal_dir.display()
        )));
    }
    Ok(())
}

/// Records the directory of the log. A failure is only logged, because the log may have been moved
/// away from a full disk.
pub(super) fn record(config: &ServerConfig, log: &Log) {
    let (data_dir, wal_dir) = (canonical(&config.data_dir), canonical(&config.wal_dir));
    if recorded(&data_dir) == wal_dir {
        return;
    }
    let text = format!("{}\n{}", data_dir.display(), wal_dir.display());
    if let Err(error) = replace_file(&data_dir.join(LOCATION_FILE), &text) {
        let message = "cannot record the directory of the log";
        log.warn(message, &[("error", json!(error.to_string()))]);
    }
}

/// Returns the directory of the log at the last start. A copy of a data directory ignores the file,
/// which names the log of the original.
fn recorded(data_dir: &Path) -> PathBuf {
    let text = fs::read_to_string(data_dir.join(LOCATION_FILE)).unwrap_or_default();
    match text.split_once('\n') {
        Some((own, wal_dir)) if canonical(data_dir) == Path::new(own) => {
            canonical(Path::new(wal_dir))
        }
        Some(_) | None => canonical(&data_dir.join("member/wal")),
    }
}

fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

/// Reads a log without writing to its directory, which another process may use by now.
fn read_unchanged(dir: &Path) -> Option<Recovery> {
    let mut recovery = Recovery::new();
    for segment in segments(dir).ok()? {
        let content = fs::read(dir.join(segment_name(segment))).ok()?;
        recovery.verify(segment, &content).ok()?;
    }
    Some(recovery)
}
