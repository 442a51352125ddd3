//! Detects directories that are covered, moved or deleted while the member runs.
//!
//! A member writes to its open files. If other data have taken their place, as after the late mount
//! of a volume, it stops. If nothing has, it continues, because its files may be the only copy.
//!
//! Invariant: no marker and no identity is written beside other data.

use std::time::Duration;

use fated_core::{
    kernel::{Event, Fault, Signal},
    wal::parse_segment_name,
};
use fated_lmdb::HeldDirectory;
use serde_json::json;
use tokio::sync::mpsc::UnboundedSender;

use super::{data_dir::names, storage::Store};
use crate::host::{log::Log, wal::WalDir};

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks after which the loss of a directory is logged again.
const CHECKS_PER_WARNING: u64 = 60;

/// The directories of the store and of the log.
#[derive(Clone, Debug)]
pub(super) struct OpenDirectories([HeldDirectory; 2]);

impl OpenDirectories {
    pub fn new(store: &Store, wal: &WalDir) -> Self {
        Self([store.held_dir().clone(), wal.held_dir().clone()])
    }

    /// Returns a fault if another store or log has taken the place of this member's.
    pub fn check(&self) -> Result<(), Fault> {
        let is_data =
            |name: &String| name.starts_with("store-") || parse_segment_name(name).is_some();
        for dir in &self.0 {
            if let Err(error) = dir.check()
                && names(dir.path()).is_ok_and(|names| names.iter().any(is_data))
            {
                return Err(Fault::State(error.detail));
            }
        }
        Ok(())
    }

    /// Stops the member once `check` fails, and logs the loss of a directory.
    pub async fn watch(self, events: UnboundedSender<Event>, log: Log) {
        let mut checks_since_loss = 0_u64;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let own = self.clone();
            let find_lost = move || {
                let mut lost = own
                    .0
                    .iter()
                    .filter(|it| it.is_missing() || it.check().is_err());
                own.check()
                    .map(|()| lost.next().map(|dir| json!(dir.path())))
            };
            match tokio::task::spawn_blocking(find_lost).await {
                Ok(Ok(Some(path))) => {
                    if checks_since_loss.is_multiple_of(CHECKS_PER_WARNING) {
                        let message = "the directory of this member was deleted or moved, and the \
                                       member stops when it needs a new file; without another \
                                       copy, run `fatedctl snapshot save` now";
                        log.error(message, &[("path", path)]);
                    }
                    checks_since_loss += 1;
                }
                // This signal halts the member at once. `check` then replaces its fault.
                Ok(Err(_)) => return drop(events.send(Event::Signal(Signal::Damage))),
                Ok(Ok(None)) | Err(_) => {}
            }
        }
    }
}
