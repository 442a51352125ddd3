//! The lock and election services, with the keys and error texts of the server's API layer.
//!
//! Each contender has a key `NAME/LEASE` that is attached to its lease. The oldest key holds the
//! lock or leads, and every other contender waits for the deletion of the key before its own.
//!
//! Invariant: a call that ends while it waits requests the deletion of its key.

use bytes::Bytes;
use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
        RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
        WatchRequest, WatchResponse,
        compare::{CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request::{self as Operation, RequestDeleteRange, RequestPut, RequestRange},
        response_op::Response::ResponseRange,
        watch_request::RequestUnion,
    },
    mvccpb::{KeyValue, event::EventType},
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse,
        ProclaimRequest, ProclaimResponse, ResignRequest, ResignResponse,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};
use prost::Message;
use tonic::Status;

use crate::{
    channel::Outbound,
    rpc::{CoreStream, MemberCaller},
    services::{self, typed_call},
};

/// TTL of the lease for a caller that provides none.
const SESSION_SECONDS: i64 = 60;
const NO_LEADER_GIVEN: &str = "\"leader\" field must be provided";

type Result<T> = std::result::Result<T, Status>;

/// Waits until the caller holds the lock.
pub(crate) async fn lock(caller: &MemberCaller, request: LockRequest) -> Result<LockResponse> {
    let mut cleanup = Cleanup::new(caller);
    let lease = cleanup.lease_or_new(request.lease).await?;
    let key = contender_key(&request.name, lease);
    let holder = RequestRange(by_creation(&request.name, SortOrder::Ascend));
    let create = vec![put(&key, Bytes::new(), lease), holder.clone()];
    let read = vec![RequestRange(get(&key)), holder];
    let response = txn(caller, if_created(&key, 0, create, read)).await?;
    let (created, mut header) = (create_revision(&response), response.header);
    if first_read(&response, 1).is_some_and(|holder| holder.create_revision != created) {
        cleanup
            .requests
            .push(Request::Txn(delete_if_created(&key, created)));
        wait_for_predecessors(caller, &request.name, created).await?;
        let own = range(caller, get(&key)).await?;
        cleanup.requests.pop();
        if own.kvs.is_empty() {
            return Err(Status::unknown("mutex: session is expired"));
        }
        header = own.header;
    }
    cleanup.requests.clear();
    Ok(LockResponse { header, key })
}

/// Deletes the key of a lock.
pub(crate) async fn unlock(
    caller: &MemberCaller,
    request: UnlockRequest,
) -> Result<UnlockResponse> {
    let response = typed_call!(caller, DeleteRange, delete(&request.key));
    let header = response.map_err(to_status)?.header;
    Ok(UnlockResponse { header })
}

/// Waits until all older candidates are gone. Like etcd, it does not check the lease again.
pub(crate) async fn campaign(
    caller: &MemberCaller,
    request: CampaignRequest,
) -> Result<CampaignResponse> {
    let CampaignRequest { name, lease, value } = request;
    let mut cleanup = Cleanup::new(caller);
    let lease = cleanup.lease_or_new(lease).await?;
    let key = contender_key(&name, lease);
    let create = vec![put(&key, value.clone(), lease)];
    let read = vec![RequestRange(get(&key))];
    let response = txn(caller, if_created(&key, 0, create, read)).await?;
    let (rev, header) = (create_revision(&response), response.header);
    cleanup
        .requests
        .push(Request::Txn(delete_if_created(&key, rev)));
    let leader = Some(LeaderKey {
        name: name.clone(),
        key,
        rev,
        lease,
    });
    if first_read(&response, 0).is_some_and(|before| before.value != value) {
        let leader = leader.clone();
        proclaim(caller, ProclaimRequest { leader, value }).await?;
    }
    wait_for_predecessors(caller, &name, rev).await?;
    cleanup.requests.clear();
    Ok(CampaignResponse { header, leader })
}

/// Sets the value of the leader's key if the key still exists.
pub(crate) async fn proclaim(
    caller: &MemberCaller,
    request: ProclaimRequest,
) -> Result<ProclaimResponse> {
    let leader = request
        .leader
        .ok_or_else(|| Status::unknown(NO_LEADER_GIVEN))?;
    let mut cleanup = Cleanup::new(caller);
    let lease = cleanup.lease_or_new(leader.lease).await?;
    let update = vec![put(&leader.key, request.value, lease)];
    let response = txn(caller, if_created(&leader.key, leader.rev, update, vec![])).await?;
    if !response.succeeded {
        return Err(Status::unknown("election: not leader"));
    }
    cleanup.requests.clear();
    Ok(ProclaimResponse {
        header: response.header,
    })
}

/// Deletes the leader's key if it still exists.
pub(crate) async fn resign(
    caller: &MemberCaller,
    request: ResignRequest,
) -> Result<ResignResponse> {
    let leader = request
        .leader
        .ok_or_else(|| Status::unknown(NO_LEADER_GIVEN))?;
    let response = txn(caller, delete_if_created(&leader.key, leader.rev)).await?;
    Ok(ResignResponse {
        header: response.header,
    })
}

/// Returns the oldest key of an election.
pub(crate) async fn leader(
    caller: &MemberCaller,
    request: LeaderRequest,
) -> Result<LeaderResponse> {
    let mut oldest = range(caller, by_creation(&request.name, SortOrder::Ascend)).await?;
    let kv = oldest
        .kvs
        .pop()
        .ok_or_else(|| Status::unknown("election: no leader"))?;
    Ok(LeaderResponse {
        header: oldest.header,
        kv: Some(kv),
    })
}

/// Sends the current leader and its proclamations, then those of each later leader.
pub(crate) async fn observe(
    caller: &MemberCaller,
    request: LeaderRequest,
    outbound: &Outbound,
) -> Result<()> {
    let candidates = by_creation(&request.name, SortOrder::Ascend);
    let send = |header, kv| {
        outbound.send(Ok(LeaderResponse {
            header,
            kv: Some(kv),
        }
        .encode_to_vec()))
    };
    loop {
        let mut oldest = range(caller, candidates.clone()).await?;
        let mut stream = watch_after(caller, candidates.clone(), &oldest);
        let mut leader = None;
        if let Some(kv) = oldest.kvs.pop() {
            leader = Some(kv.key.clone());
            send(oldest.header, kv).await;
        }
        'term: while let Some(response) = next_events(&mut stream).await? {
            for event in response.events {
                let (kind, kv) = (event.r#type(), event.kv.unwrap_or_default());
                if *leader.get_or_insert_with(|| kv.key.clone()) != kv.key {
                    continue;
                }
                match kind {
                    EventType::Put => send(response.header, kv).await,
                    EventType::Delete => break 'term,
                }
            }
        }
    }
}

/// Sends its requests when it is dropped, to undo a call that has not succeeded.
struct Cleanup<'a> {
    caller: &'a MemberCaller,
    requests: Vec<Request>,
}

impl<'a> Cleanup<'a> {
    fn new(caller: &'a MemberCaller) -> Self {
        Self {
            caller,
            requests: Vec::new(),
        }
    }

    /// Returns `lease` unless it is 0. Otherwise grants a lease, which the cleanup revokes.
    async fn lease_or_new(&mut self, lease: i64) -> Result<i64> {
        if lease != 0 {
            return Ok(lease);
        }
        let request = LeaseGrantRequest {
            ttl: SESSION_SECONDS,
            id: 0,
        };
        let id = typed_call!(self.caller, LeaseGrant, request)
            .map_err(to_status)?
            .id;
        self.requests
            .push(Request::LeaseRevoke(LeaseRevokeRequest { id }));
        Ok(id)
    }
}

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        while let Some(request) = self.requests.pop() {
            self.caller.call_detached(request);
        }
    }
}

async fn wait_for_predecessors(caller: &MemberCaller, name: &[u8], created: i64) -> Result<()> {
    loop {
        let request = RangeRequest {
            max_create_revision: created - 1,
            ..by_creation(name, SortOrder::Descend)
        };
        let newest = range(caller, request).await?;
        let Some(predecessor) = newest.kvs.first() else {
            return Ok(());
        };
        let mut stream = watch_after(caller, get(&predecessor.key), &newest);
        while let Some(response) = next_events(&mut stream).await? {
            if response
                .events
                .iter()
                .any(|event| event.r#type() == EventType::Delete)
            {
                break;
            }
        }
    }
}

/// Watches `keys` for changes after the revision of `read`. The watch survives elections.
fn watch_after(caller: &MemberCaller, keys: RangeRequest, read: &RangeResponse) -> CoreStream {
    let mut caller = caller.clone();
    caller.credentials.require_leader = false;
    let stream = caller.open_stream();
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: keys.key,
        range_end: keys.range_end,
        start_revision: read.header.unwrap_or_default().revision + 1,
        ..Default::default()
    }));
    caller.send(stream.id, WatchRequest { request_union });
    stream
}

/// Returns the next response, or `None` if the history was compacted.
async fn next_events(stream: &mut CoreStream) -> Result<Option<WatchResponse>> {
    match stream.next().await.map_err(to_status)? {
        response if response.compact_revision != 0 => Ok(None),
        response if response.canceled => Err(Status::unknown(response.cancel_reason)),
        response => Ok(Some(response)),
    }
}

async fn range(caller: &MemberCaller, request: RangeRequest) -> Result<RangeResponse> {
    typed_call!(caller, Range, request).map_err(to_status)
}

async fn txn(caller: &MemberCaller, request: TxnRequest) -> Result<TxnResponse> {
    typed_call!(caller, Txn, request).map_err(to_status)
}

/// Converts an error as etcd does for these services: most errors lose their code.
fn to_status(error: ApiError) -> Status {
    match error {
        ApiError::NoLeader | ApiError::Stopped => services::to_status(error),
        other => Status::unknown(other.text()),
    }
}

fn contender_key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let suffix = format!("/{sign}{:x}", lease.unsigned_abs());
    [name, suffix.as_bytes()].concat().into()
}

/// Returns a request for the oldest or the newest contender.
fn by_creation(name: &[u8], order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, &[b'/' + 1]].concat().into(),
        limit: 1,
        sort_order: order as i32,
        sort_target: SortTarget::Create as i32,
        ..Default::default()
    }
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..Default::default()
    }
}

fn delete(key: &Bytes) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.clone(),
        ..Default::default()
    }
}

fn put(key: &Bytes, value: Bytes, lease: i64) -> Operation {
    RequestPut(PutRequest {
        key: key.clone(),
        value,
        lease,
        ..Default::default()
    })
}

fn delete_if_created(key: &Bytes, revision: i64) -> TxnRequest {
    if_created(key, revision, vec![RequestDeleteRange(delete(key))], vec![])
}

/// Returns a transaction on the creation revision of a key, which is 0 for an absent key.
fn if_created(
    key: &Bytes,
    revision: i64,
    success: Vec<Operation>,
    failure: Vec<Operation>,
) -> TxnRequest {
    let wrap = |operation| RequestOp {
        request: Some(operation),
    };
    TxnRequest {
        compare: vec![Compare {
            key: key.clone(),
            target: CompareTarget::Create as i32,
            target_union: Some(TargetUnion::CreateRevision(revision)),
            ..Default::default()
        }],
        success: success.into_iter().map(wrap).collect(),
        failure: failure.into_iter().map(wrap).collect(),
    }
}

fn first_read(response: &TxnResponse, operation: usize) -> Option<&KeyValue> {
    let Some(ResponseRange(range)) = &response.responses.get(operation)?.response else {
        return None;
    };
    range.kvs.first()
}

/// Returns the creation revision of the key that the first operation has created or read.
fn create_revision(response: &TxnResponse) -> i64 {
    let revision = response.header.unwrap_or_default().revision;
    first_read(response, 0).map_or(revision, |own| own.create_revision)
}
