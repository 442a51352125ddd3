//! `snapshot restore URL`: restores a moment of a continuous backup.

use std::path::{Path, PathBuf};

use clap::Args;
use fated_backup::{
    Catalog, RestoreAgreement, RestorePlan, RestoreTarget, RestoredState, time_text,
};
use fated_core::{
    backend::{Backend, Bucket, WriteBatch},
    kernel::{ClusterId, MemberId},
    membership::CLUSTER_ID,
};
use fated_lmdb::{Lmdb, if_present};
use fated_objects::{BackupStore, BackupUrl};
use fated_server::host::clock::Clock;

use super::{
    backup::{self, KeyFlag, MomentFlags, block_on},
    export,
    scratch::temporary_store,
};

/// Flags of a restore from a URL.
#[derive(Args, Debug)]
pub struct BackupFlags {
    #[command(flatten)]
    moment: MomentFlags,
    #[command(flatten)]
    key: KeyFlag,
    /// Writes a snapshot file, which etcd can restore too, in place of a data directory.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data_dir", "wal_dir"])]
    pub snapshot_file: Option<PathBuf>,
}

/// A backup, and the state of it that is restored.
pub struct BackupRestore {
    store: BackupStore,
    plan: RestorePlan,
    agreement: Option<RestoreAgreement>,
}

impl BackupFlags {
    /// Returns the argument if it is a URL. Rejects these flags for a file.
    pub fn url_of<'a>(&self, argument: &'a Path) -> Result<Option<&'a str>, String> {
        let url = argument.to_str().filter(|text| BackupUrl::is_url(text));
        let is_used = self.moment.target() != RestoreTarget::Latest
            || self.moment.timeline.is_some()
            || self.key.backup_key_file.is_some()
            || self.snapshot_file.is_some();
        match url.is_none() && is_used {
            true => Err(
                "--to-revision, --to-time, --timeline, --backup-key-file and \
                         --snapshot-file need the URL of a backup, such as file:///backups"
                    .to_owned(),
            ),
            false => Ok(url),
        }
    }

    /// Selects the state. `member` identifies one of several members that need the same one.
    pub fn open(
        &self,
        url: &str,
        member: Option<(ClusterId, MemberId)>,
    ) -> Result<BackupRestore, String> {
        let store = self.key.open(url)?;
        let (target, timeline) = (self.moment.target(), self.moment.timeline);
        let agreement = (member.filter(|_| target == RestoreTarget::Latest))
            .map(|member| {
                block_on(RestoreAgreement::join(
                    &store,
                    timeline,
                    member,
                    Clock::wall(),
                ))
            })
            .transpose()?;
        if let Some(time_ms) = agreement.as_ref().and_then(|agreed| agreed.chosen_at_ms) {
            eprintln!(
                "using the state that another member of this cluster chose at {}; for a separate \
                 restore, give all members another --initial-cluster-token",
                time_text(time_ms)
            );
        }
        let plan = match &agreement {
            Some(agreement) => agreement.plan.clone(),
            None => block_on(async { Catalog::load(&store, timeline).await?.plan(target) })?,
        };
        Ok(BackupRestore {
            store,
            plan,
            agreement,
        })
    }
}

impl BackupRestore {
    /// Restores the state into an empty store.
    pub fn fill(&self, store: &Lmdb, bump: i64) -> Result<RestoredState, String> {
        let restored = block_on(backup::restore(&self.store, &self.plan, store, bump))?;
        if !restored.is_exact {
            eprintln!(
                "Warning: the backup lacks the exact leases and users of this moment, and has used \
                 the nearest ones; keys and history are exact"
            );
        }
        Ok(restored)
    }

    /// Prints a warning if the backup reaches the revision `raised`, as after an earlier restore
    /// with the same bump. Other members of the cluster `own` may already upload.
    pub fn warn_of_reused_revisions(&self, raised: i64, own: Option<ClusterId>) {
        // The restore has succeeded, and does not depend on this listing.
        let Ok((catalog, _)) = block_on(Catalog::load_readable(&self.store, None)) else {
            return;
        };
        let highest = |is_own: bool| {
            let ranges = catalog.ranges();
            let ranges = ranges.filter(|range| (Some(range.cluster()) == own) == is_own);
            ranges.map(|range| range.end().revision).max()
        };
        let (highest, exception) = match highest(false).filter(|it| *it >= raised) {
            Some(highest) => (Some(highest), ""),
            None => (
                highest(true).filter(|it| *it > raised),
                "unless other members of this cluster still have these revisions, ",
            ),
        };
        if let Some(highest) = highest {
            eprintln!(
                "Warning: the restored revision is {raised}, but the backup reaches {highest}, so \
                 running watches would miss changes; {exception}restore all members again with a \
                 larger --bump-revision"
            );
        }
    }

    /// Records that the member is restored, so that its next restore chooses a new state.
    pub fn complete(&self) {
        let agreement = self.agreement.as_ref();
        if let Some(Err(error)) = agreement.map(|agreed| block_on(agreed.complete(&self.store))) {
            eprintln!("Warning: {error}; another restore within an hour may get the same state");
        }
    }

    /// Writes the state to a new snapshot file.
    pub fn save(&self, file: &Path, bump: i64) -> Result<(), String> {
        let found = if_present(file, file.symlink_metadata());
        if found.map_err(|error| error.to_string())?.is_some() {
            return Err(format!("{} exists; choose another name", file.display()));
        }
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", file.display());
        let (_scratch, store) = temporary_store(export::directory_of(file))?;
        let restored = self.fill(&store, bump)?;
        // The export copies this id, so that a cluster restored from the file continues the backup.
        let id = restored.backup.saved_from.get().to_be_bytes();
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Cluster, CLUSTER_ID.into(), id.to_vec().into());
        store.commit(&batch).map_err(|error| failed(&error))?;
        let state = store.snapshot().map_err(|error| failed(&error))?;
        let revision = restored.moment.revision + bump;
        if bump > 0 {
            self.warn_of_reused_revisions(revision, None);
        }
        export::save(&state, file, revision)
    }
}
