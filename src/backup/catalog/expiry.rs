//! Distinguishes the files that the retention deletes during a verification from lost ones.

use super::{ListScope, Timeline};
use crate::{BackupError, ObjectStore, layout};

impl Timeline {
    /// Lists the timeline again if files are missing, and omits those before its oldest snapshot.
    /// The retention has deleted them since the first listing, and no restore needs them.
    pub(super) async fn omit_expired(&mut self, store: &impl ObjectStore) {
        if !self.damage.iter().any(|it| it.missing_file().is_some()) {
            return;
        }
        let Ok(current) = Self::load(store, self.number, ListScope::All).await else {
            return;
        };
        let oldest = current.snapshots.first().map_or(0, |at| at.sequence);
        // Without a verified snapshot that remains, nothing shows that the timeline is intact.
        if self.snapshots.iter().all(|at| at.sequence < oldest) {
            return;
        }
        self.snapshots.retain(|at| at.sequence >= oldest);
        let is_expired = |name: &str| {
            let path: Vec<&str> = name.split('/').collect();
            matches!(path[..], [_, kind, file] if layout::is_replaced(kind, file, oldest))
        };
        let is_lost = |error: &BackupError| !error.missing_file().is_some_and(is_expired);
        self.damage.retain(is_lost);
    }
}
