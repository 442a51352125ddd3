//! Detects directories that are covered, moved or deleted while the member runs.
//!
//! A member writes to its open files, but creates and removes files by their paths. After a volume
//! is mounted over its directory, it would remove the files of that volume, so it stops. After a
//! deletion it continues, because its open files may be the only copy.
//!
//! Invariant: no marker and no identity is written to a directory that has replaced the member's.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use fated_core::kernel::{Event, Fault, Signal};
use fated_lmdb::disk_error;
use serde_json::json;
use tokio::sync::mpsc::UnboundedSender;

use crate::{config::ServerConfig, host::log::Log};

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks after which a deletion is logged again.
const CHECKS_PER_WARNING: u64 = 60;

/// The directories of the store and of the log, as they were opened at the start.
#[derive(Clone, Debug)]
pub(super) struct OpenDirectories(Arc<[(PathBuf, File); 2]>);

impl OpenDirectories {
    pub fn open(config: &ServerConfig) -> Result<Self, Fault> {
        let open = |path: PathBuf| match File::open(&path) {
            Ok(file) => Ok((path, file)),
            Err(error) => Err(disk_error(&path, &error)),
        };
        let member = open(config.data_dir.join("member"))?;
        Ok(Self(Arc::new([member, open(config.wal_dir.clone())?])))
    }

    /// Returns the first path that no longer leads to its directory, and whether that is deleted.
    fn find_change(&self) -> Option<(&PathBuf, bool)> {
        self.0.iter().find_map(|(path, file)| {
            let own = file.metadata().ok()?;
            let is_changed = match fs::metadata(path) {
                Ok(found) => (found.dev(), found.ino()) != (own.dev(), own.ino()),
                Err(error) => error.kind() == std::io::ErrorKind::NotFound,
            };
            is_changed.then_some((path, own.nlink() == 0))
        })
    }

    /// Returns a fault if a directory still exists, but no longer at its path.
    pub fn check(&self) -> Result<(), Fault> {
        match self.find_change() {
            Some((path, false)) => Err(Fault::State(format!(
                "{} was moved, or a volume was mounted over it or unmounted, while this member \
                 ran; its writes are in the former directory. Start it again once the right \
                 directory is in place",
                path.display()
            ))),
            Some((_, true)) | None => Ok(()),
        }
    }

    /// Stops the member once `check` fails, and logs a deletion.
    pub async fn watch(self, events: UnboundedSender<Event>, log: Log) {
        let mut deleted_checks = 0_u64;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (own, log) = (self.clone(), log.clone());
            let check = move || {
                let (path, is_deleted) = own.find_change()?;
                if is_deleted && deleted_checks.is_multiple_of(CHECKS_PER_WARNING) {
                    let message = "the files of this member were deleted, and are lost when it \
                                   stops; unless other members have the data, save them now with \
                                   `fatedctl snapshot save`";
                    log.error(message, &[("path", json!(path))]);
                }
                Some(is_deleted)
            };
            match tokio::task::spawn_blocking(check).await {
                Ok(Some(true)) => deleted_checks += 1,
                // This signal halts the member at once. `check` then replaces its fault.
                Ok(Some(false)) => return drop(events.send(Event::Signal(Signal::Damage))),
                Ok(None) | Err(_) => {}
            }
        }
    }
}
