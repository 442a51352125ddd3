//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse},
    mvccpb::Event,
};

use super::{
    ApplyError, StateMachine,
    kv::{commit, delete_in_txn, header},
};
use crate::{backend::Backend, mutant, mvcc::RangeQuery};

impl<B: Backend> StateMachine<B> {
    /// Deletes each key in a separate revision.
    pub(super) fn delete_one_by_one(
        &mut self,
        request: &DeleteRangeRequest,
        revisions: &mut Vec<(i64, Vec<Event>)>,
    ) -> Result<DeleteRangeResponse, ApplyError> {
        let query = RangeQuery {
            key: &request.key,
            range_end: &request.range_end,
            ..RangeQuery::default()
        };
        let mut response = DeleteRangeResponse::default();
        for kv in self.store.range(&self.view, &query)?.kvs {
            let one = DeleteRangeRequest {
                key: kv.key,
                range_end: Bytes::new(),
                ..request.clone()
            };
            let mut txn = self.store.write(&mut self.view);
            let deleted = delete_in_txn(&mut txn, &mut self.lessor, &one)?;
            commit(txn, revisions);
            response.deleted += deleted.deleted;
            response.prev_kvs.extend(deleted.prev_kvs);
        }
        response.header = header(self.store.revision());
        Ok(response)
    }
}

/// Returns `previous`. The bug returns the pair that the put has written.
#[inline]
pub(super) fn previous_pair<T, E>(
    previous: T,
    current: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    match mutant!("previous-pair-of-the-new-revision") {
        true => current(),
        false => Ok(previous),
    }
}

/// Returns `count`. The bug counts only the keys within the limit.
#[inline]
pub(super) fn range_count(count: u64, found: usize, limit: usize) -> u64 {
    match mutant!("count-of-what-is-returned") && limit > 0 {
        true => found.min(limit) as u64,
        false => count,
    }
}

/// Returns the keys of a revoked lease as one chunk. The bugs split it or omit a key.
#[inline]
pub(super) fn keys_by_revision(keys: &[Bytes]) -> impl Iterator<Item = &[Bytes]> {
    let length = match mutant!("revoke-in-several-revisions") {
        true => 1,
        false => keys.len().max(1),
    };
    let skipped = usize::from(mutant!("revoke-leaves-a-key"));
    keys[skipped.min(keys.len())..].chunks(length)
}

/// Drops the events of a revoke.
#[inline]
pub(super) fn drop_revoke_events(revisions: &mut [(i64, Vec<Event>)]) {
    if mutant!("revoke-without-events") {
        revisions.iter_mut().for_each(|(_, events)| events.clear());
    }
}

/// Keeps the leases of the state that a snapshot has replaced.
#[inline]
pub(super) fn keep_old_leases<B: Backend>(new: &mut StateMachine<B>, old: StateMachine<B>) {
    if mutant!("leases-of-before-the-image") {
        new.lessor = old.lessor;
    }
}

/// Returns false. The bug checks the quota against state that differs between members.
#[inline]
pub(super) fn exceeds_local_quota<B: Backend>(machine: &StateMachine<B>) -> bool {
    mutant!("quota-decided-when-applied") && machine.view.overlay_bytes() > 4096
}

/// Returns `index`. The bug selects the branch of the outermost transaction.
#[inline]
pub(super) fn branch_index(index: usize) -> usize {
    match index > 0 && mutant!("nested-txn-follows-the-outer-compare") {
        true => 0,
        false => index,
    }
}
