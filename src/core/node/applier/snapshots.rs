//! Creates snapshots of the state for other actors, and installs received snapshots as the live
//! state.
//!
//! Invariant: a snapshot is installed only if no commit to the old state and no part of a
//! defragmentation is in progress. The completion of either one therefore checks for a waiting
//! snapshot.

use super::{Applier, SnapshotInstall};
use crate::{
    backend::Backend,
    kernel::{
        Context, DiskOp, Effect, Fault, SnapshotId,
        effect::{Caller, LogLevel, LogLine},
    },
    node::mail::{
        ConsensusInput, FrontendInput, IntegrityInput, LeasesInput, Mail, SnapshotsInput,
        TokensInput, WatchesInput,
    },
    raft::{Entry, SnapshotMeta},
};

impl<B: Backend> Applier<B> {
    pub(super) fn on_snapshot(
        &mut self,
        id: SnapshotId,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        self.cut(cx);
        let meta = self.queued_meta();
        cx.send(Mail::Snapshots(SnapshotsInput::Cut { id, meta }));
        Ok(())
    }

    /// Returns the position of the state that a `DiskOp::SnapshotOpen` would pin now.
    pub(in crate::node) fn queued_meta(&self) -> SnapshotMeta {
        self.queued_meta.clone()
    }

    /// Installs a waiting snapshot, unless a commit or a part of a defragmentation is in progress.
    pub(super) fn maybe_install(&mut self, cx: &mut Context<'_, Mail>) {
        let is_pending = |install: &SnapshotInstall| install.ticket.is_none();
        if !self.commits.is_empty()
            || !self.install.as_ref().is_some_and(is_pending)
            || !self.try_abort_for_snapshot(cx)
        {
            return;
        }
        if let Some(install) = &mut self.install {
            let ticket = self.tickets.issue();
            install.ticket = Some(ticket);
            self.queued_meta.clone_from(&install.meta);
            let op = DiskOp::StageInstall { id: install.id };
            cx.emit(Effect::Disk { ticket, op });
        }
    }

    pub(super) fn on_installed(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        let install = self.install.take().expect("checked by the caller");
        self.machine.reload()?;
        self.committed_revision = self.machine.store().revision();
        self.reads.on_file_replaced();
        self.remove_replaced(cx);
        self.update_required_defragmentation();
        self.defragmentation.waste.update(self.size, cx.now);
        let applied = self.machine.applied();
        assert_eq!(
            applied, install.meta.id,
            "the installed snapshot does not match its metadata"
        );
        self.metrics.on_installed(&self.machine);
        let index = applied.index;
        self.snapshot_at = index;
        (self.log_bytes, self.checkpoints) = Default::default();
        let is_running = self.machine.store().compaction_running();
        self.compaction_at = is_running.then_some(cx.now);
        // etcd's texts, in its order.
        for message in ["applySnapshot: opened snapshot backend", "applied snapshot"] {
            cx.emit(Effect::Log(LogLine {
                level: LogLevel::Info,
                caller: Caller::here(),
                message: message.to_owned(),
                fields: vec![("applied-index", index.to_string())],
            }));
        }
        let hash = self.machine.state_hash();
        cx.send(Mail::Integrity(IntegrityInput::Installed { index, hash }));
        cx.send(Mail::Consensus(ConsensusInput::Applied { index }));
        cx.send(Mail::Snapshots(SnapshotsInput::Installed {
            snapshot: install.id,
        }));
        self.restart_reads(cx)?;
        let revision = self.machine.store().revision();
        cx.send(Mail::Watches(WatchesInput::Installed { revision }));
        // The snapshot may come from a member that has completed a compaction that a call awaits.
        cx.send(Mail::Frontend(FrontendInput::CompactionDone {
            revision: self.machine.store().compaction_finished(),
            current: revision,
        }));
        cx.send(Mail::Leases(LeasesInput::Installed));
        cx.send(Mail::Tokens(TokensInput::Installed));
        cx.send(Mail::Frontend(FrontendInput::Term(applied.term)));
        self.send_member_set(cx);
        let deferred = self.deferred_entries.drain(..);
        let (later, covered): (Vec<Entry>, Vec<Entry>) =
            deferred.partition(|entry| entry.id.index > index);
        self.unapplied_bytes -= covered.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.apply_all(later, cx)
    }
}

#[cfg(test)]
mod tests;
