//! Lease grants, revocations and checkpoints as replicated commands.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeResponse},
    fated::command::{LeaseCheckpoint, LeaseRevoke},
    mvccpb::Event,
};

use super::{ApplyError, Notice, StateMachine, kv::commit};
use crate::{
    backend::Backend,
    kernel::{Instant, LeaseId, LogIndex},
    lease::{Grant, Incarnation},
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

    /// Revokes leases. The keys of each lease are deleted in one separate revision.
    pub(super) fn lease_revoke(
        &mut self,
        request: &LeaseRevoke,
        revisions: &mut Vec<(i64, Vec<Event>)>,
        notices: &mut Vec<Notice>,
    ) -> Result<LeaseRevokeResponse, ApplyError> {
        if request.expired {
            for (id, grant_index) in request.ids.iter().zip(&request.grant_indexes) {
                let id = LeaseId::new(*id);
                let lease = Incarnation {
                    id,
                    grant_index: LogIndex::new(*grant_index),
                };
                // Skips a lease that no longer exists or was granted again in the meantime.
                if let Ok(keys) = self.lessor.revoke_expired(&mut self.view, lease) {
                    self.delete_keys(&keys, revisions);
                }
            }
        } else {
            for id in &request.ids {
                let keys = self.lessor.revoke(&mut self.view, LeaseId::new(*id))?;
                self.delete_keys(&keys, revisions);
            }
        }
        notices.push(Notice::Leases);
        let header = super::kv::header(self.store.revision());
        Ok(LeaseRevokeResponse { header })
    }

    fn delete_keys(&mut self, keys: &[Bytes], revisions: &mut Vec<(i64, Vec<Event>)>) {
        if keys.is_empty() {
            return;
        }
        let mut txn = self.store.write(&mut self.view);
        for key in keys {
            txn.delete_range(key, &[]);
        }
        commit(txn, revisions);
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
