//! Adds the writes of the API layer and of its episodes to the history, as the core sees them.

use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::etcdserverpb::{RequestOp, compare::TargetUnion, request_op};

use super::Clients;
use crate::world::{
    env::Environment,
    operation::{CallOutcome, ClientOperation, is_definite_failure},
    work::requests::{self, NEVER_PREFIX},
};

/// First client number of such writes. Each has its own, because they overlap.
const FIRST_CLIENT: usize = 100_000;

impl Clients {
    /// Records a request if it is a write, and makes it unique without changing its effect. Returns
    /// its position in the history.
    pub fn begin_internal(
        &mut self,
        env: &Environment,
        at: usize,
        request: &mut Request,
    ) -> Option<usize> {
        let position = self.history.len();
        let writes =
            |op: &RequestOp| !matches!(op.request, Some(request_op::Request::RequestRange(_)));
        match request {
            Request::Txn(txn) if txn.success.iter().chain(&txn.failure).any(writes) => {
                let key = format!("{NEVER_PREFIX}api.{position}");
                txn.compare
                    .push(requests::compare(key, TargetUnion::Version(0)));
            }
            Request::DeleteRange(delete) => {
                let suffix = format!("\0api.{position}");
                delete.range_end = [&delete.key, suffix.as_bytes()].concat().into();
            }
            Request::Put(_) | Request::LeaseGrant(_) | Request::LeaseRevoke(_) => {}
            _ => return None,
        }
        self.history.push(ClientOperation {
            client: FIRST_CLIENT + position,
            member: at,
            proxied: false,
            call_at: env.now(),
            return_at: None,
            request: request.clone(),
            outcome: CallOutcome::Open,
        });
        Some(position)
    }

    /// Records the reply of the core to such a write.
    pub fn end_internal(
        &mut self,
        env: &Environment,
        position: usize,
        result: Result<Response, ApiError>,
    ) {
        let operation = &mut self.history[position];
        operation.outcome = match result {
            Ok(response) => CallOutcome::Ok(response),
            Err(error) if is_definite_failure(error) => CallOutcome::Failed(error),
            Err(_) => return operation.outcome = CallOutcome::Unknown,
        };
        operation.return_at = Some(env.now());
    }
}
