//! Building blocks for locks and elections: keys attached to leases, of which the oldest holds the
//! lock or leads, and waits for the deletion of the previous key.
//!
//! These are the recipes of etcd's client library, run in the API layer with ordinary calls to the
//! core. No state is kept here between calls. A waiting client is represented by a key in the
//! store, and it waits with a watch that ends with its call.
//!
//! Invariant: a call that ends while it waits requests the deletion of its key, unless the member
//! is stopping. The client then repeats the call at another member with the same key, and a late
//! deletion would release a lock that the client holds. For the same reason, a failed deletion is
//! logged and not repeated, a call returns its error only after the deletion has ended, and a call
//! that ends before its key is written leaves it to its lease.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use fated_core::{
    check,
    kernel::{ApiError, Credentials, Identity, Request, Response},
    mutant,
};
use fated_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
        RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
        WatchCreateRequest, WatchRequest, WatchResponse,
        compare::{CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op, response_op, watch_request,
    },
    mvccpb::{KeyValue, event::EventType},
};
use prost::Message;
use tokio::{runtime::Handle as Runtime, sync::SemaphorePermit, task::JoinHandle};
use tokio_stream::StreamExt;
use tonic::{Code, Status};

use super::leader_loss::LeaderLoss;
use crate::api::{
    Handle,
    drain::HoldSuspension,
    login::CachedCredentials,
    memory::MemoryCharge,
    pacer::Pacer,
    status,
    streams::{StreamItems, StreamRequests},
};

/// TTL of the lease for a caller that provides none. It is never renewed.
const SESSION_SECONDS: i64 = 60;
/// Size from which an event waits for the pacer. Its copy takes about as long as a piece.
const PACED_BYTES_MIN: usize = 32 * 1024;
/// Log message for a cleanup request that has failed.
const CLEANUP_FAILED: &str =
    "cannot remove the key or lease of a failed Lock or Election call; it ends with the lease";

/// Sends requests to the core on behalf of one caller.
#[derive(Clone, Debug)]
pub(super) struct RecipeClient {
    handle: Handle,
    credentials: CachedCredentials,
}

impl RecipeClient {
    /// Creates a client with the credentials of the caller.
    pub fn new(handle: Handle, credentials: impl Into<CachedCredentials>) -> Self {
        Self {
            handle,
            credentials: credentials.into(),
        }
    }

    /// Returns a session with the caller's lease, or with a new one if `lease` is 0.
    pub async fn session(&self, lease: i64) -> Result<Session, Status> {
        if lease != 0 {
            return Ok(Session {
                lease,
                cleanup: self.cleanup_guard(None),
            });
        }
        let request = LeaseGrantRequest {
            ttl: SESSION_SECONDS,
            id: 0,
        };
        match self.execute(Request::LeaseGrant(request)).await? {
            Response::LeaseGrant(granted) => {
                let revoke = LeaseRevokeRequest { id: granted.id };
                Ok(Session {
                    lease: granted.id,
                    cleanup: self.cleanup_guard(Some(Request::LeaseRevoke(revoke))),
                })
            }
            _ => Err(status::unexpected_response()),
        }
    }

    /// Executes a transaction.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        check::txn(&request, self.handle.limits().txn_ops_max).map_err(to_status)?;
        match self.execute(Request::Txn(request)).await?.joined() {
            Response::Txn(response) => Ok(response),
            _ => Err(status::unexpected_response()),
        }
    }

    /// Executes a linearizable read.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        match self.execute(Request::Range(request)).await?.joined() {
            Response::Range(response) => Ok(response),
            _ => Err(status::unexpected_response()),
        }
    }

    /// Executes a request of `by_creation`, which examines all keys of a lock or an election.
    pub async fn scan(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        match self.handle.internal().try_scan_permit() {
            Some(permit) => self.scan_with(permit, request).await,
            // Boxed, so that the future of a waiter stays small.
            None => Box::pin(self.queue_scan(request)).await,
        }
    }

    /// Waits for a permit and scans. Fails without a required leader, or if no scan succeeds for a
    /// request timeout. A fixed deadline would fail the waiters of a long queue that advances.
    async fn queue_scan(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let (internal, timeout) = (self.handle.internal(), self.handle.limits().health_timeout);
        let mut leader_loss = LeaderLoss::new(&self.handle, &self.credentials.current());
        let scan = async {
            let permit = internal.scan_permit().await;
            self.scan_with(permit, request).await
        };
        tokio::select! {
            biased;
            result = scan => result,
            error = leader_loss.error() => Err(to_status(error)),
            () = internal.wait_for_scan_stall(timeout) => Err(to_status(ApiError::Timeout)),
        }
    }

    async fn scan_with(
        &self,
        permit: SemaphorePermit<'_>,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let _permit = (!mutant!("lock-scans-unlimited")).then_some(permit);
        let response = self.range(request).await?;
        self.handle.internal().on_successful_scan();
        Ok(response)
    }

    /// Sends any other request.
    pub async fn execute(&self, request: Request) -> Result<Response, Status> {
        let credentials = self.credentials.current();
        // The request can contain the name of a lock seven times, and no permit limits it.
        let _charge = charge(request.payload_bytes());
        let response = crate::api::paced::call(&self.handle, credentials, request).await;
        response.map_err(to_status)
    }

    /// Waits until no key with the prefix has a creation revision up to `created_max`.
    pub async fn wait_for_predecessors(
        &self,
        prefix: &Bytes,
        created_max: i64,
    ) -> Result<(), Status> {
        loop {
            let request = RangeRequest {
                max_create_revision: created_max,
                ..by_creation(prefix, SortOrder::Descend)
            };
            let response = self.scan(request).await?;
            // The record would keep the values of other candidates in memory during the wait.
            let copy_key = |kv: KeyValue| Bytes::copy_from_slice(&kv.key);
            let Some(key) = response.kvs.into_iter().next().map(copy_key) else {
                return Ok(());
            };
            let revision = response.header.map_or(0, |header| header.revision);
            self.wait_for_deletion(key, revision).await?;
        }
    }

    /// Waits for the deletion of a key. May return early if the history was compacted.
    async fn wait_for_deletion(&self, key: Bytes, revision: i64) -> Result<(), Status> {
        let mut watch = self.watch(key, Bytes::new(), revision)?;
        let _suspension = HoldSuspension::begin();
        while let Some(response) = watch.next().await? {
            let mut events = response.events.iter();
            if events.any(|event| event.r#type() == EventType::Delete) {
                break;
            }
        }
        Ok(())
    }

    /// Watches a key or a range.
    pub fn watch(&self, key: Bytes, range_end: Bytes, from: i64) -> Result<Watch, Status> {
        // The calls before this one have checked that there is a leader. A wait must survive
        // elections.
        let credentials = Credentials {
            require_leader: false,
            ..self.credentials.current()
        };
        let (requests, items) = self.handle.open_stream(credentials).map_err(to_status)?;
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: from,
            ..Default::default()
        };
        requests.send(WatchRequest {
            request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
        });
        Ok(Watch {
            items,
            pacer: self.handle.large_reads().pacer().clone(),
            _requests: requests,
        })
    }

    /// Returns a guard that deletes the key with this creation revision unless it is disarmed or
    /// the member is stopping.
    pub fn delete_on_drop(&self, session: &Session, key: &Bytes, created: i64) -> CleanupGuard {
        let mut guard = self.cleanup_guard(Some(Request::Txn(delete_txn(key, created))));
        guard.is_shared = session.cleanup.request.is_none();
        guard
    }

    fn cleanup_guard(&self, request: Option<Request>) -> CleanupGuard {
        CleanupGuard {
            client: self.clone(),
            request,
            task: None,
            is_shared: false,
        }
    }
}

/// Watch of one call.
pub(super) struct Watch {
    items: StreamItems,
    pacer: Pacer,
    _requests: StreamRequests,
}

impl Watch {
    /// Returns the next response, or `None` if the history was compacted and the state must be read
    /// again.
    pub async fn next(&mut self) -> Result<Option<WatchResponse>, Status> {
        match self.items.next().await {
            Some(Ok(response)) if response.compact_revision != 0 => Ok(None),
            Some(Ok(response)) if response.canceled => Err(Status::unknown(response.cancel_reason)),
            Some(Ok(response)) => {
                // Thousands of observers would all copy one event before the core runs again.
                if response.encoded_len() >= PACED_BYTES_MIN {
                    // Fails only when the runtime shuts down.
                    let _ = self.pacer.enqueue().await;
                }
                Ok(Some(response))
            }
            Some(Err(status)) if status.code() == Code::Unavailable => Err(status),
            Some(Err(status)) => Err(Status::unknown(status.message())),
            None => Err(Status::unknown("lost watcher waiting for delete")),
        }
    }
}

/// Lease to which the caller's key is attached. If it was granted for this call, it is revoked when
/// the call fails, which also deletes the key.
pub(super) struct Session {
    /// ID of the lease.
    pub lease: i64,
    cleanup: CleanupGuard,
}

impl Session {
    /// Keeps the lease after a successful call.
    pub fn keep(self) {
        self.cleanup.disarm();
    }
}

/// Sends a cleanup request when it is dropped, unless it is disarmed.
pub(super) struct CleanupGuard {
    client: RecipeClient,
    request: Option<Request>,
    /// Task that waits for the result of the request, while `finish` waits for it.
    task: Option<JoinHandle<()>>,
    /// Whether a repeated call may use the key, because the lease is the caller's.
    is_shared: bool,
}

impl CleanupGuard {
    /// Cancels the cleanup request.
    pub fn disarm(mut self) {
        self.request = None;
    }

    /// Disarms the guard if the wait has succeeded. Otherwise sends the cleanup request and waits
    /// for its result.
    pub async fn finish<T>(mut self, waited: Result<T, Status>) -> Result<T, Status> {
        if waited.is_ok() {
            self.disarm();
            return waited;
        }
        // After any error, the client may repeat the call at another member and acquire the lock
        // with the same key. A deletion that is still pending would release that lock.
        self.task = self.send_request();
        if let Some(task) = &mut self.task {
            // Fails only if the runtime stops.
            let _ = task.await;
        }
        self.task = None;
        waited
    }

    /// Sends the cleanup request. Returns the task that waits for its result.
    fn send_request(&mut self) -> Option<JoinHandle<()>> {
        let (request, handle) = (self.request.take()?, self.client.handle.clone());
        // A lease that was granted for this call is not used by a repeated call.
        let is_private = matches!(request, Request::LeaseRevoke(_));
        if handle.drain().has_started() && !is_private {
            return None;
        }
        let runtime = Runtime::try_current().ok()?;
        let mut credentials = self.client.credentials.current();
        let mut audited = None;
        // The caller had the permission to write the key, but its token may have expired during the
        // wait. A proxy has no permissions of its own.
        if !is_private && handle.upstream().is_none() {
            // The audit log omits calls of the member, so this one is recorded for the caller.
            let audit = handle.audit();
            audited = audit.and_then(|audit| audit.begin(&credentials, &request));
            credentials.identity = Identity::Member;
        }
        let response = self.client.handle.call(credentials, request);
        Some(runtime.spawn(async move {
            let result = response.await;
            if let Some(guard) = audited {
                guard.end(&result);
            }
            match result {
                Ok(_) | Err(ApiError::Stopped | ApiError::LeaseNotFound) => {}
                Err(error) => handle
                    .internal()
                    .report_failure(CLEANUP_FAILED, error.text()),
            }
        }))
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        let task = self.send_request().or(self.task.take());
        if let Some(task) = task.filter(|_| self.is_shared) {
            // Without a deadline, only a client that has gone can drop the call.
            let _ = ABANDONED_CLEANUPS.try_with(|tasks| tasks.borrow_mut().push(task));
        }
    }
}

tokio::task_local! {
    /// Cleanups of the guards that the call of the current task has dropped.
    static ABANDONED_CLEANUPS: RefCell<Vec<JoinHandle<()>>>;
}

/// Runs a future that may drop a call at its deadline, and waits for the cleanup of that call.
pub(super) async fn with_cleanup<T>(call: impl Future<Output = T>) -> T {
    let run = async { (call.await, ABANDONED_CLEANUPS.with(RefCell::take)) };
    let (result, tasks) = ABANDONED_CLEANUPS.scope(RefCell::default(), run).await;
    for task in tasks {
        // Fails only if the runtime stops.
        let _ = task.await;
    }
    result
}

/// Converts an error to the status that these services return. etcd runs them on a client of its
/// own, so most errors keep their text but lose their code. Only errors raised before the service
/// is reached keep their code.
pub(super) fn to_status(error: ApiError) -> Status {
    match error {
        ApiError::NoLeader
        | ApiError::NotSupportedForLearner
        | ApiError::Stopped
        | ApiError::InvalidClientApiVersion => status::from_error(error),
        other => Status::unknown(other.text()),
    }
}

/// Counts copies of the caller's data for its connection, until the result is dropped.
pub(super) fn charge(bytes: usize) -> MemoryCharge {
    let charge = MemoryCharge::current();
    charge.set(bytes);
    charge
}

/// Returns the prefix of all keys of a lock or an election.
pub(super) fn prefix(name: &Bytes) -> Bytes {
    let mut prefix = BytesMut::with_capacity(name.len() + 1);
    prefix.extend_from_slice(name);
    prefix.extend_from_slice(b"/");
    prefix.freeze()
}

/// Returns the key for a lease. Negative lease IDs are formatted with a sign, as in Go.
pub(super) fn lease_key(prefix: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let hex = format!("{sign}{:x}", lease.unsigned_abs());
    let mut key = BytesMut::with_capacity(prefix.len() + hex.len());
    key.extend_from_slice(prefix);
    key.extend_from_slice(hex.as_bytes());
    key.freeze()
}

/// Returns the end of the range of keys with a prefix. The prefix must end with a slash.
pub(super) fn prefix_end(prefix: &Bytes) -> Bytes {
    let mut end = BytesMut::from(&prefix[..]);
    if let Some(last) = end.last_mut() {
        *last = b'/' + 1;
    }
    end.freeze()
}

/// Returns a request for the oldest or the newest key with a prefix.
pub(super) fn by_creation(prefix: &Bytes, order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: order as i32,
        sort_target: SortTarget::Create as i32,
        ..Default::default()
    }
}

/// Returns a request for the number of keys with a prefix.
pub(super) fn count(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        count_only: true,
        ..Default::default()
    }
}

/// Returns a request for one key.
pub(super) fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..Default::default()
    }
}

/// Compares the creation revision of a key. Revision 0 means that the key does not exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Create as i32,
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

/// Returns a transaction that deletes a key if it still has this creation revision.
pub(super) fn delete_txn(key: &Bytes, created: i64) -> TxnRequest {
    let delete = DeleteRangeRequest {
        key: key.clone(),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![created_at(key, created)],
        success: vec![op(request_op::Request::RequestDeleteRange(delete))],
        failure: Vec::new(),
    }
}

/// Returns a put of a key attached to a lease.
pub(super) fn put(key: &Bytes, value: &Bytes, lease: i64) -> RequestOp {
    op(request_op::Request::RequestPut(PutRequest {
        key: key.clone(),
        value: value.clone(),
        lease,
        ..Default::default()
    }))
}

/// Returns a read within a transaction.
pub(super) fn read(request: RangeRequest) -> RequestOp {
    op(request_op::Request::RequestRange(request))
}

fn op(request: request_op::Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Returns the first key read by the operation with index `index`.
pub(super) fn first_read(responses: &[ResponseOp], index: usize) -> Option<&KeyValue> {
    range_at(responses, index)?.kvs.first()
}

/// Returns the response to the read with index `index`.
pub(super) fn range_at(responses: &[ResponseOp], index: usize) -> Option<&RangeResponse> {
    match responses.get(index)?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => Some(range),
        response_op::Response::ResponsePut(_)
        | response_op::Response::ResponseDeleteRange(_)
        | response_op::Response::ResponseTxn(_) => None,
    }
}

/// Returns the creation revision of the caller's key, which this transaction has created or read.
pub(super) fn create_revision(response: &TxnResponse) -> Result<i64, Status> {
    let created = if response.succeeded {
        response.header.as_ref().map(|header| header.revision)
    } else {
        first_read(&response.responses, 0).map(|kv| kv.create_revision)
    };
    created.ok_or_else(status::unexpected_response)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fated_core::kernel::{CallId, Event, StreamItem, StreamRequest};
    use fated_proto::etcdserverpb::ResponseHeader;
    use futures_util::FutureExt;
    use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

    use super::*;
    use crate::api::ApiLimits;

    #[test]
    fn keys_are_named_as_etcds_clients_name_them() {
        let prefix = prefix(&Bytes::from_static(b"m"));
        assert_eq!(prefix, "m/");
        assert_eq!(prefix_end(&prefix), "m0");
        assert_eq!(
            lease_key(&prefix, 0x2040_a1fd_35b3_9408),
            "m/2040a1fd35b39408"
        );
        assert_eq!(lease_key(&prefix, -5), "m/-5");
        assert_eq!(lease_key(&prefix, i64::MIN), "m/-8000000000000000");
    }

    #[test]
    fn only_interceptor_errors_keep_their_code() {
        for error in ApiError::ALL {
            let status = to_status(*error);
            assert_eq!(status.message(), error.text());
            let kept = matches!(
                error,
                ApiError::NoLeader
                    | ApiError::NotSupportedForLearner
                    | ApiError::Stopped
                    | ApiError::InvalidClientApiVersion
            );
            assert_eq!(status.code() != Code::Unknown, kept, "{error:?}");
        }
    }

    /// Goal: a client cannot repeat a failed call while the deletion of its key is pending.
    #[tokio::test]
    async fn an_error_is_returned_only_after_the_cleanup() {
        let (sender, mut events) = unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        let client = RecipeClient::new(handle.clone(), Credentials::default());
        let session = client.session(7).await.unwrap();
        for error in ApiError::ALL {
            let cleanup = client.delete_on_drop(&session, &Bytes::from_static(b"m/7"), 5);
            let mut failed = Box::pin(cleanup.finish::<()>(Err(to_status(*error))));
            assert!(failed.as_mut().now_or_never().is_none(), "{error:?}");
            let Some(Event::Call { call, .. }) = events.recv().await else {
                panic!("the key is not deleted after {error:?}");
            };
            handle.reply(call, Ok(Response::Txn(TxnResponse::default())));
            assert_eq!(failed.await.unwrap_err().message(), error.text());
        }
    }

    /// Goal: the same holds if the deadline ends the wait for the deletion.
    #[tokio::test]
    async fn a_dropped_call_waits_for_a_cleanup_in_progress() {
        let (sender, mut events) = unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        let client = RecipeClient::new(handle.clone(), Credentials::default());
        let session = client.session(7).await.unwrap();
        let cleanup = client.delete_on_drop(&session, &Bytes::from_static(b"m/7"), 5);
        let failed = cleanup.finish::<()>(Err(Status::unknown("")));
        let mut dropped = Box::pin(with_cleanup(async { failed.now_or_never() }));
        assert!(dropped.as_mut().now_or_never().is_none());
        let Some(Event::Call { call, .. }) = events.recv().await else {
            panic!("the key is not deleted");
        };
        handle.reply(call, Ok(Response::Txn(TxnResponse::default())));
        assert!(dropped.await.is_none());
    }

    /// Goal: other tasks run before an observer receives a large event.
    #[tokio::test]
    async fn large_events_wait_for_the_pacer() {
        let (sender, mut events) = unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        let client = RecipeClient::new(handle.clone(), Credentials::default());
        let mut watch = client.watch(Bytes::new(), Bytes::new(), 1).unwrap();
        let Some(Event::StreamOpened { stream, .. }) = events.recv().await else {
            panic!("no stream is opened");
        };
        let response = Box::new(WatchResponse {
            cancel_reason: "a".repeat(PACED_BYTES_MIN),
            ..Default::default()
        });
        handle.stream_item(stream, StreamItem::Watch { response, bytes: 1 });
        let mut next = Box::pin(watch.next());
        assert!(next.as_mut().now_or_never().is_none());
        assert!(next.await.unwrap().is_some());
    }

    async fn next_range_call(events: &mut UnboundedReceiver<Event>) -> (CallId, RangeRequest) {
        loop {
            match events.recv().await {
                Some(Event::Call {
                    call,
                    credentials,
                    request: Request::Range(range),
                }) => {
                    assert!(credentials.require_leader);
                    return (call, range);
                }
                Some(Event::StreamCredit { .. } | Event::StreamClosed { .. }) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Goal: a queued scan fails only if no other one succeeds, or without its required leader.
    #[tokio::test]
    async fn a_queued_scan_ends_when_the_queue_stalls() {
        let (sender, mut events) = unbounded_channel();
        let health_timeout = Duration::from_millis(20);
        let limits = ApiLimits {
            health_timeout,
            ..Default::default()
        };
        let handle = Handle::new(sender, limits);
        let credentials = Credentials {
            require_leader: true,
            ..Default::default()
        };
        let client = RecipeClient::new(handle.clone(), credentials);
        let mut first = Box::pin(client.scan(RangeRequest::default()));
        assert!(first.as_mut().now_or_never().is_none());
        let (call, _) = next_range_call(&mut events).await;
        let _permits: Vec<_> = std::iter::from_fn(|| handle.internal().try_scan_permit()).collect();
        let mut leaderless = Box::pin(client.scan(RangeRequest::default()));
        assert!(leaderless.as_mut().now_or_never().is_none());
        let Ok(Event::LeaderRequired { stream }) = events.try_recv() else {
            panic!("the queued scan requires no leader");
        };
        handle.stream_item(stream, StreamItem::End(ApiError::NoLeader));
        let status = leaderless.await.unwrap_err();
        assert_eq!(status.message(), ApiError::NoLeader.text());
        let mut queued = Box::pin(client.scan(RangeRequest::default()));
        assert!(queued.as_mut().now_or_never().is_none());
        handle.reply(call, Ok(Response::Range(RangeResponse::default())));
        first.await.unwrap();
        tokio::time::sleep(2 * health_timeout).await;
        assert!(queued.as_mut().now_or_never().is_none());
        let status = queued.await.unwrap_err();
        assert_eq!(status.message(), ApiError::Timeout.text());
    }

    /// Goal: a wait continues after the compaction of the history that it watches, and needs no
    /// leader meanwhile.
    #[tokio::test]
    async fn a_wait_outlives_compaction() {
        let (sender, mut events) = unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        let credentials = Credentials {
            require_leader: true,
            ..Default::default()
        };
        let client = RecipeClient::new(handle.clone(), credentials);
        let waiting = tokio::spawn(async move {
            let prefix = prefix(&Bytes::from_static(b"m"));
            client.wait_for_predecessors(&prefix, 5).await
        });
        let reply = |keys: &[&'static str]| {
            Response::Range(RangeResponse {
                header: Some(ResponseHeader {
                    revision: 9,
                    ..Default::default()
                }),
                kvs: keys
                    .iter()
                    .map(|key| KeyValue {
                        key: Bytes::from_static(key.as_bytes()),
                        ..Default::default()
                    })
                    .collect(),
                ..Default::default()
            })
        };
        let (call, range) = next_range_call(&mut events).await;
        assert_eq!((range.max_create_revision, range.limit), (5, 1));
        handle.reply(call, Ok(reply(&["m/1"])));
        let Some(Event::StreamOpened {
            stream,
            credentials,
        }) = events.recv().await
        else {
            panic!("a wait is a watch");
        };
        assert!(!credentials.require_leader);
        let Some(Event::StreamItem {
            item: StreamRequest::Watch(request),
            ..
        }) = events.recv().await
        else {
            panic!("of one key");
        };
        let Some(watch_request::RequestUnion::CreateRequest(create)) = request.request_union else {
            panic!("{request:?}");
        };
        assert_eq!(
            (create.key.as_ref(), create.start_revision),
            (&b"m/1"[..], 9)
        );
        let compacted = WatchResponse {
            canceled: true,
            compact_revision: 12,
            ..Default::default()
        };
        for response in [WatchResponse::default(), compacted] {
            let response = Box::new(response);
            handle.stream_item(stream, StreamItem::Watch { response, bytes: 1 });
        }
        let (call, _) = next_range_call(&mut events).await;
        handle.reply(call, Ok(reply(&[])));
        waiting.await.unwrap().unwrap();
    }
}
