//! Detects directories and files that are covered, moved, deleted or truncated at run time.
//!
//! A member writes to its open files. If other data have taken their place, as after the late mount
//! of a volume, it stops. If nothing has, it continues, because its files may be the only copy.
//!
//! Invariant: this process changes neither the store nor the log of the other data.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use fated_core::kernel::{Event, Fault, Signal};
use fated_lmdb::HeldDirectory;
use fated_platform::restart;
use serde_json::json;
use tokio::sync::mpsc::UnboundedSender;

use super::{
    data_dir::{has_segments, has_store},
    gauges::DiskGauges,
    identity::MemberIdentity,
    repair::{self, LOG_PREFIX, REPLACED},
    storage::Store,
};
use crate::{
    config::ServerConfig,
    host::{log::Log, wal::WalDir},
};

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks after which the loss of a directory is logged again.
const CHECKS_PER_WARNING: u64 = 60;

const DIRECTORY_LOST: &str = "the directory of this member was deleted or moved, and the member \
                              stops when it needs a new file";
const FILE_LOST: &str =
    "a file of this member was deleted, moved or replaced, and the next start lacks it";
const SEGMENT_TRUNCATED: &str =
    "the current segment of the log was truncated, and the next start finds the log damaged";

/// The directories of the store and of the log, and the log itself after the start.
#[derive(Clone, Debug)]
pub(super) struct OpenDirectories([HeldDirectory; 2], Option<WalDir>);

impl OpenDirectories {
    pub fn new(store: &Store, wal: &WalDir) -> Self {
        let dirs = [store.held_dir().clone(), wal.held_dir().clone()];
        Self(dirs, Some(wal.clone()))
    }

    /// Holds the directories before the store is opened.
    pub fn at_start(member_dir: &Path, wal: &WalDir) -> Result<Self, Fault> {
        let member = HeldDirectory::open(member_dir)?;
        Ok(Self([member, wal.held_dir().clone()], None))
    }

    /// Ends a start whose findings and locks belong to a directory that other data have covered.
    pub fn check_at_start(&self) -> Result<(), Fault> {
        let text = "the data directory or --wal-dir was replaced during the start, for example by \
                    a mount; start the member again";
        self.check().map_err(|_| Fault::State(text.to_owned()))
    }

    /// Returns a fault if another store or log has taken the place of this member's.
    pub fn check(&self) -> Result<(), Fault> {
        self.check_directories()?;
        self.check_segment()
    }

    fn check_directories(&self) -> Result<(), Fault> {
        let checks = [has_store, has_segments];
        let has_data = |dir| checks.iter().any(|has| has(dir).unwrap_or(false));
        for dir in &self.0 {
            if let Err(error) = dir.check()
                && has_data(dir.path())
            {
                return Err(Fault::State(error.detail));
            }
        }
        Ok(())
    }

    /// Fails if a copy was renamed to the segment, as by rsync. It lacks the later writes.
    fn check_segment(&self) -> Result<(), Fault> {
        let active = self.1.as_ref().map(WalDir::active_segment);
        let segment = active.as_deref().and_then(Option::as_ref);
        let checked = segment.map_or(Ok(()), |it| it.held.check());
        checked.map_err(|error| Fault::State(error.detail))
    }

    /// Returns the message and the path for a directory or an open file that is no longer in place.
    fn find_lost(&self, store: &Store) -> Option<(&'static str, PathBuf)> {
        let mut dirs = self.0.iter();
        if let Some(dir) = dirs.find(|it| it.is_missing() || it.check().is_err()) {
            return Some((DIRECTORY_LOST, dir.path().to_owned()));
        }
        let segment = self.1.as_ref().and_then(|wal| {
            let active = wal.active_segment();
            let segment = active.as_ref()?;
            let missing = segment.held.is_missing().then_some(FILE_LOST);
            let truncated = segment.is_truncated().then_some(SEGMENT_TRUNCATED);
            Some((missing.or(truncated)?, segment.held.path().to_owned()))
        });
        segment.or_else(|| store.missing_file().map(|path| (FILE_LOST, path)))
    }

    /// Returns the reason for the end of a member that has halted with `fault`. A directory that
    /// was emptied is damage, and a repair replaces it.
    pub fn explain(&self, fault: Fault) -> Fault {
        let emptied = self.0.iter().find_map(|dir| dir.check().err());
        match (self.check(), fault, emptied) {
            (Err(replaced), _, _) => replaced,
            (Ok(()), Fault::Disk(_), Some(error)) => Fault::Log(error.detail),
            (Ok(()), fault, _) => fault,
        }
    }

    /// Stops the member once it is replaced, and logs the loss of a directory or a file. Also
    /// updates `gauges`, on the blocking thread of each check.
    pub async fn watch(
        self,
        (store, gauges): (Store, DiskGauges),
        events: UnboundedSender<Event>,
        log: Log,
    ) {
        let mut checks_since_loss = 0_u64;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (own, store, gauges) = (self.clone(), store.clone(), gauges.clone());
            let find_lost = move || {
                gauges.update_space();
                // Without the file of the store, a stop would close the only copy of the data.
                let checked = own.check().or_else(|fault| match store.missing_file() {
                    Some(_) => own.check_directories(),
                    None => Err(fault),
                });
                let lost = checked.map(|()| own.find_lost(&store));
                gauges.set_files_lost(matches!(lost, Ok(Some(_))));
                lost
            };
            match tokio::task::spawn_blocking(find_lost).await {
                Ok(Ok(Some((loss, path)))) => {
                    if checks_since_loss.is_multiple_of(CHECKS_PER_WARNING) {
                        let remedy = "without another copy, run `fatedctl snapshot save` now";
                        log.error(&format!("{loss}; {remedy}"), &[("path", json!(path))]);
                    }
                    checks_since_loss += 1;
                }
                // This signal halts the member at once. `explain` then replaces its fault.
                Ok(Err(_)) => return drop(events.send(Event::Signal(Signal::Damage))),
                Ok(Ok(None)) | Err(_) => {}
            }
        }
    }
}

/// Ends a member whose directory was replaced. In a cluster, it restarts with the present data,
/// and the others refill what these lack. A single member marks them as incomplete, unless
/// they belong to a cluster: the next start would discard them for a repair.
pub(super) fn on_replaced(
    config: &ServerConfig,
    (fault, restarts): (Fault, bool),
    identity: Option<&MemberIdentity>,
    log: &Log,
) -> Fault {
    if restarts && restart::is_prepared() {
        let message = "the data directory was replaced; restarting with the present one";
        log.error(message, &[("error", json!(fault.to_string()))]);
        log.flush();
        return Fault::State(format!("{fault}; cannot restart ({})", restart::exec()));
    }
    if identity.is_none_or(|identity| !identity.voters.is_empty()) {
        return fault;
    }
    if repair::repairable_identity(config).is_some() {
        return Fault::State(format!(
            "{fault}. It belongs to a cluster with other voters, in which the next start \
             continues. The writes that this member has accepted alone are only in the former one"
        ));
    }
    let reason = format!("{LOG_PREFIX}{fault} ({REPLACED})");
    // The volume may be read-only, and the error below has the same content.
    let _ = repair::mark(&config.data_dir, &reason);
    Fault::State(format!(
        "{fault}. If it is the right one, remove member/DAMAGED there and start again. Otherwise \
         put the former one back, restore a backup, or save its records with `fatedutl salvage`"
    ))
}
