//! Lock service. The client with the oldest key holds the lock.

use fated_core::{
    check,
    kernel::{Request, Response},
};
use fated_proto::{
    etcdserverpb::{DeleteRangeRequest, TxnRequest, range_request::SortOrder},
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock},
};
use tonic::{Request as Incoming, Response as Outgoing, Status};

use super::{
    CoreService, GrpcResult,
    recipe::{self, RecipeClient},
};
use crate::api::status;

#[tonic::async_trait]
impl Lock for CoreService {
    async fn lock(&self, incoming: Incoming<LockRequest>) -> GrpcResult<LockResponse> {
        let client = RecipeClient::new(self.handle.clone(), self.credentials(&incoming)?);
        acquire(&client, incoming.into_inner())
            .await
            .map(Outgoing::new)
    }

    async fn unlock(&self, incoming: Incoming<UnlockRequest>) -> GrpcResult<UnlockResponse> {
        let client = RecipeClient::new(self.handle.clone(), self.credentials(&incoming)?);
        let request = DeleteRangeRequest {
            key: incoming.into_inner().key,
            ..Default::default()
        };
        check::delete_range(&request).map_err(recipe::to_status)?;
        match client.execute(Request::DeleteRange(request)).await? {
            Response::DeleteRange(response) => Ok(Outgoing::new(UnlockResponse {
                header: response.header,
            })),
            _ => Err(status::unexpected_response()),
        }
    }
}

/// Waits until the key of the caller's lease is the oldest.
async fn acquire(client: &RecipeClient, request: LockRequest) -> Result<LockResponse, Status> {
    let session = client.session(request.lease).await?;
    let lease = session.lease;
    let prefix = recipe::prefix(&request.name);
    let key = recipe::lease_key(&prefix, lease);
    let _charge = recipe::charge(prefix.len() + key.len());
    // The transaction only counts the waiters, because its cost would otherwise grow with them.
    let count = || recipe::read(recipe::count(&prefix));
    let put = recipe::put(&key, &bytes::Bytes::new(), lease);
    let response = client
        .txn(TxnRequest {
            compare: vec![recipe::created_at(&key, 0)],
            success: vec![put, count()],
            failure: vec![recipe::read(recipe::get(&key)), count()],
        })
        .await?;
    let created = recipe::create_revision(&response)?;
    let keys = recipe::range_at(&response.responses, 1);
    let mut holds = keys.ok_or_else(status::unexpected_response)?.count == 1;
    if !holds && !response.succeeded {
        // The key is that of an earlier call. A failure must not release a lock that it holds.
        let oldest = recipe::by_creation(&prefix, SortOrder::Ascend);
        let oldest = client.scan(oldest).await?.kvs;
        holds = oldest.iter().any(|kv| kv.create_revision == created);
    }
    if holds {
        session.keep();
        let header = response.header;
        return Ok(LockResponse { header, key });
    }
    // No limit counts the value of an existing key during the wait.
    drop(response);
    let cleanup = client.delete_on_drop(&session, &key, created);
    let wait = async {
        client.wait_for_predecessors(&prefix, created - 1).await?;
        // The lease may have expired while waiting, which has deleted the key.
        client.range(recipe::get(&key)).await
    };
    let own = cleanup.finish(wait.await).await?;
    // A key that was deleted and created again has a later position in the queue.
    if !own.kvs.iter().any(|kv| kv.create_revision == created) {
        return Err(Status::unknown("mutex: session is expired"));
    }
    session.keep();
    Ok(LockResponse {
        header: own.header,
        key,
    })
}
