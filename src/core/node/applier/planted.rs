//! Planted bugs of the applier that need code of their own. Each hook does nothing in regular
//! builds.

use fated_proto::mvccpb::Event;

use super::Applier;
use crate::{
    apply::{AppliedEntry, kv::header},
    backend::Backend,
    kernel::{Context, Response},
    mutant,
    node::mail::Mail,
    raft::SnapshotMeta,
};

/// Delays results to the end of their batch, and gives puts the last revision of that batch.
#[derive(Default)]
pub(super) struct DelayedResults(Vec<AppliedEntry>);

impl DelayedResults {
    /// Returns the result, unless the bug delays it.
    #[inline(always)]
    pub fn intercept(&mut self, applied: AppliedEntry) -> Option<AppliedEntry> {
        if mutant!("header-of-the-whole-batch") {
            self.0.push(applied);
            return None;
        }
        Some(applied)
    }

    #[inline(always)]
    pub fn distribute<B: Backend>(
        self,
        applier: &mut Applier<B>,
        revisions: &mut Vec<(i64, Vec<Event>)>,
        cx: &mut Context<'_, Mail>,
    ) {
        for mut applied in self.0 {
            if let Ok(Response::Put(response)) = &mut applied.result {
                response.header = header(applier.machine.store().revision());
            }
            applier.distribute(applied, revisions, cx);
        }
    }
}

/// Compacts the log before the backend has committed the batch.
#[inline(always)]
pub(super) fn compact_log_early<B: Backend>(
    applier: &mut Applier<B>,
    meta: &SnapshotMeta,
    cx: &mut Context<'_, Mail>,
) {
    if mutant!("mark-before-commit") {
        applier.request_log_compaction(meta.clone(), cx);
    }
}

/// Declares one entry more than the snapshot contains.
#[inline(always)]
pub(super) fn shift_snapshot_index(meta: &mut SnapshotMeta) {
    if mutant!("image-index-off-by-one") {
        meta.id.index = meta.id.index.next();
    }
}
