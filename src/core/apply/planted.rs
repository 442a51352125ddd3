//! Deliberate bugs for mutation tests. Builds without mutants do not contain them.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse},
    mvccpb::Event,
};

use super::{
    ApplyError, StateMachine,
    kv::{commit, delete_in, header},
};
use crate::{backend::Backend, mvcc::RangeQuery};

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
            let deleted = delete_in(&mut txn, &mut self.lessor, &one)?;
            commit(txn, revisions);
            response.deleted += deleted.deleted;
            response.prev_kvs.extend(deleted.prev_kvs);
        }
        response.header = header(self.store.revision());
        Ok(response)
    }
}
