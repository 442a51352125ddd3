//! Takes the samples of the committed store that members compare.
//!
//! Members commit after different entries, and only samples of the same entry are comparable. They
//! have a common one when writes pause. Under load, each also commits after the same entries: every
//! `CHECKPOINT_ENTRIES`, and after each restart of a member.
//!
//! Invariant: no compaction runs in a sampled state, because its progress differs between members.

use fated_proto::fated::peer::StoreSample;

use super::{Applier, COMMITS_INFLIGHT_MAX, Mail};
use crate::{
    backend::{Backend, Bucket, ReadSnapshot},
    bound,
    kernel::{Context, Digest, LogIndex},
};

/// Distance of the entries after which all members commit. It exceeds the size of a batch several
/// times, so it adds few commits.
const CHECKPOINT_ENTRIES: u64 = 1 << 16;
/// Buckets with the data of clients. The running hash covers members and alarms, and the records of
/// `Meta` depend on the versions that a member has run.
const COMPARED_BUCKETS: [Bucket; 5] = [
    Bucket::Key,
    Bucket::Lease,
    Bucket::Auth,
    Bucket::AuthUsers,
    Bucket::AuthRoles,
];

/// The entries after which all members commit.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// Entry of the checkpoint that is being committed.
    committing: Option<LogIndex>,
    latest: Option<StoreSample>,
}

impl<B: Backend> Applier<B> {
    /// Commits the open batch if the last applied entry is a checkpoint of several members.
    pub(super) fn commit_checkpoint(&mut self, cx: &mut Context<'_, Mail>) {
        let index = self.machine.applied_index();
        let distance = bound!("apply checkpoint_entries", CHECKPOINT_ENTRIES);
        let is_due =
            std::mem::take(&mut self.machine.has_restart) || index.get().is_multiple_of(distance);
        if is_due
            && self.machine.members().nth(1).is_some()
            && self.commits.len() < COMMITS_INFLIGHT_MAX
            && !self.machine.store().compaction_running()
        {
            self.cut(cx);
            self.checkpoints.committing = Some(index);
        }
    }

    /// Takes the sample of a checkpoint. Called after each commit.
    pub(super) fn sample_checkpoint(&mut self) {
        let committing = self.checkpoints.committing;
        if let Some(sample) = committing.and_then(|index| self.sample_at(index)) {
            (self.checkpoints.committing, self.checkpoints.latest) = (None, Some(sample));
        }
    }

    /// Returns the samples of the latest checkpoint and of the applied state, as far as they exist.
    pub(in crate::node) fn store_samples(&self) -> impl Iterator<Item = StoreSample> {
        let machine = &self.machine;
        let is_stored = machine.view().overlay_bytes() == 0 && self.install.is_none();
        let applied = (is_stored && !machine.store().compaction_running())
            .then(|| self.sample_at(machine.applied_index()));
        self.checkpoints.latest.into_iter().chain(applied.flatten())
    }

    /// Returns the sample of the committed state, if that ends with the entry at `index`.
    fn sample_at(&self, index: LogIndex) -> Option<StoreSample> {
        let state = self.machine.view().base();
        // Before the first entry, a restored store has the same stored hash as an empty one.
        if index.is_zero() || state.consistent().ok()?.index != index {
            return None;
        }
        let mut digest = Digest::EMPTY;
        for bucket in COMPARED_BUCKETS {
            digest.number(state.digest(bucket)?);
        }
        Some(StoreSample {
            index: index.get(),
            state_hash: state.state_hash().ok()?,
            digest: digest.value(),
        })
    }
}
