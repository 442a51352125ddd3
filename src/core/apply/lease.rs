//! Lease grants, revocations and checkpoints as replicated commands.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeResponse},
    fated::command::{LeaseCheckpoint, LeaseRevoke},
};

use super::{AppliedEntry, ApplyError, Notice, StateMachine, divided::suspend, kv::commit};
use crate::{
    backend::Backend,
    kernel::{Instant, LeaseId, LogIndex},
    lease::{Grant, Incarnation, Lessor},
    mvcc::{WriteTxn, key_weight},
};

impl<B: Backend> StateMachine<B> {
    pub(super) fn lease_grant(
        &mut self,
        request: &LeaseGrantRequest,
        grant_index: LogIndex,
        now: Instant,
        notices: &mut Vec<Notice>,
    ) -> Result<LeaseGrantResponse, ApplyError> {
        let id = LeaseId::new(request.id);
        let grant = Grant {
            id,
            ttl: request.ttl,
            grant_index,
        };
        let ttl = self.lessor.grant(&mut self.view, grant, now)?;
        notices.push(Notice::Leases);
        Ok(LeaseGrantResponse {
            header: super::kv::header(self.store.revision()),
            id: id.get(),
            ttl,
            error: String::new(),
        })
    }

    /// Revokes the leases of the request and removes them from it. The keys of each lease are
    /// deleted in one separate revision. Returns `None` if more than `keys_max` keys would have to
    /// be deleted. A lease is then divided only if it has more keys by itself.
    pub(super) fn lease_revoke(
        &mut self,
        request: &mut LeaseRevoke,
        keys_max: usize,
        applied: &mut AppliedEntry,
    ) -> Result<Option<LeaseRevokeResponse>, ApplyError> {
        // No member proposes such a list. It can fail after a part, when its result is hashed.
        let may_fail_late = !request.expired && request.ids.len() > 1;
        let keys_max = if may_fail_late { usize::MAX } else { keys_max };
        let mut keys_left = keys_max;
        for (position, id) in request.ids.iter().copied().map(LeaseId::new).enumerate() {
            let granted = self.lessor.incarnation(id).map(|it| it.grant_index.get());
            // Skips a lease that no longer exists or was granted again in the meantime.
            let is_gone = granted.is_none_or(|it| request.grant_indexes.get(position) != Some(&it));
            if request.expired && is_gone {
                continue;
            }
            let is_begun = self.store.is_writing();
            let (mut count, mut weight) = (0, 0);
            let exceeds_slice = self.lessor.keys(id).any(|key| {
                let is_full = weight >= keys_left;
                if !is_full {
                    (count, weight) = (count + 1, weight + key_weight(key));
                }
                is_full
            });
            if exceeds_slice {
                if keys_left == keys_max {
                    if !is_begun {
                        Lessor::delete_record(&mut self.view, id);
                    }
                    let keys: Vec<Bytes> = self.lessor.keys(id).take(count).cloned().collect();
                    keys.iter().for_each(|key| self.lessor.detach(key));
                    suspend(self.delete_keys(&keys), &mut applied.revisions);
                }
                request.ids.drain(..position);
                (request.grant_indexes).drain(..position.min(request.grant_indexes.len()));
                return Ok(None);
            }
            let keys = match is_begun {
                true => self.lessor.forget(id)?,
                false => self.lessor.revoke(&mut self.view, id)?,
            };
            keys_left = keys_left.saturating_sub(weight);
            commit(self.delete_keys(&keys), &mut applied.revisions);
        }
        applied.notices.push(Notice::Leases);
        let header = super::kv::header(self.store.revision());
        Ok(Some(LeaseRevokeResponse { header }))
    }

    fn delete_keys(&mut self, keys: &[Bytes]) -> WriteTxn<'_, B> {
        let mut txn = self.store.resume(&mut self.view);
        for key in keys {
            txn.delete_range(key, &[]);
        }
        txn
    }

    pub(super) fn lease_checkpoint(
        &mut self,
        request: &LeaseCheckpoint,
        notices: &mut Vec<Notice>,
    ) {
        for lease in &request.leases {
            let id = LeaseId::new(lease.id);
            let incarnation = Incarnation {
                id,
                grant_index: LogIndex::new(lease.grant_index),
            };
            self.lessor
                .checkpoint(&mut self.view, incarnation, lease.remaining_ms);
        }
        notices.push(Notice::Leases);
    }
}

#[cfg(test)]
mod tests;
