//! Limits the number of unsent responses per connection.
//!
//! A response is built completely before its client takes any of it, and a client may send
//! thousands of requests at once. Further calls therefore wait until earlier responses are sent.
//! Reads that need no quorum do not wait for calls that need one, single keys do not wait for
//! lists, and calls for leases do not wait for large requests. Calls that may wait for other
//! clients are not limited.
//!
//! Invariant: a permit is held from before the request is sent to the core until the response is
//! sent or dropped.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock, Mutex, MutexGuard},
};

use fated_core::{bound, kernel::limits};
use fated_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use http::Uri;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    Handle, descriptors,
    http::paths,
    large::{LargeReadPermits, may_be_large},
};

/// Returns the permits that a response takes while the unsent responses of all clients exceed
/// `LARGE_READS_BYTES_MAX`.
fn permits_under_pressure() -> usize {
    bound!(limits::CLIENT_RESPONSES_MAX).div_ceil(limits::CLIENT_RESPONSES_MIN)
}

/// Dependency of a call with a potentially large response. Each kind has its own permits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PermitClass {
    /// Only this member.
    Member,
    /// A quorum.
    Quorum,
    /// Only this member, and memory for a large response.
    MemberRange,
    /// A quorum, and memory for a large response.
    QuorumRange,
    /// Unknown, because the call takes the slow path. It reads or writes keys.
    Data,
    /// Any other call on the slow path.
    Control,
}

/// Number of variants of [`PermitClass`].
const CLASSES: usize = PermitClass::Control as usize + 1;

/// Kind of a call on the slow path, determined from its path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallKind {
    /// One request and one response.
    Unary(PermitClass),
    /// Stream of responses that ends by itself.
    Download,
    /// Stream of lease renewals.
    Renewals,
    /// v2 request that waits for a change.
    LongPoll,
    /// Any other stream, a call that waits for other clients, or a small page.
    Unlimited,
}

impl CallKind {
    /// Returns true if the call ends without an action of a client.
    pub fn is_finite(self) -> bool {
        matches!(self, Self::Unary(_) | Self::Download)
    }
}

/// Permit for one response, held until it is sent.
pub type ResponsePermit = OwnedSemaphorePermit;

/// Permits of one connection. Clones share them.
#[derive(Clone, Debug)]
pub struct ResponsePermits(Arc<[Arc<Semaphore>; CLASSES]>);

impl Default for ResponsePermits {
    fn default() -> Self {
        let semaphore = |_| Arc::new(Semaphore::new(bound!(limits::CLIENT_RESPONSES_MAX)));
        Self(Arc::new(std::array::from_fn(semaphore)))
    }
}

impl ResponsePermits {
    /// Returns true if a call of this class may have to wait.
    pub(super) fn is_exhausted(&self, class: PermitClass) -> bool {
        self.0[class as usize].available_permits() < permits_under_pressure()
    }

    /// Waits for a permit. Returns `None` if the call needs none.
    pub async fn wait(
        &self,
        class: Option<PermitClass>,
        large_reads: &LargeReadPermits,
    ) -> Option<ResponsePermit> {
        let semaphore = Arc::clone(&self.0[class? as usize]);
        let taken = if large_reads.is_over_byte_limit() {
            permits_under_pressure() as u32
        } else {
            1
        };
        let permit = semaphore.acquire_many_owned(taken).await;
        Some(permit.expect("the semaphore is never closed"))
    }
}

/// Permit of a call on the slow path, which the call can return and acquire again while its request
/// arrives. Clones share the permit.
#[derive(Clone, Debug)]
pub(super) struct PermitSlot {
    permit: Arc<Mutex<Option<ResponsePermit>>>,
    permits: ResponsePermits,
    class: PermitClass,
    handle: Handle,
}

impl PermitSlot {
    /// Creates an empty slot.
    pub fn new(permits: &ResponsePermits, class: PermitClass, handle: &Handle) -> Self {
        Self {
            permit: Arc::default(),
            permits: permits.clone(),
            class,
            handle: handle.clone(),
        }
    }

    /// Waits for a permit and stores it. After the core has halted, a call needs none, because it
    /// can read no keys. Stalled requests could otherwise delay its error until the process exits.
    pub async fn fill(&self) {
        let large_reads = self.handle.large_reads();
        let permit = tokio::select! {
            biased;
            permit = self.permits.wait(Some(self.class), large_reads) => permit,
            () = self.handle.closed() => None,
        };
        *self.lock() = permit;
    }

    pub fn take(&self) -> Option<ResponsePermit> {
        self.lock().take()
    }

    fn lock(&self) -> MutexGuard<'_, Option<ResponsePermit>> {
        self.permit.lock().expect("lock is not poisoned")
    }
}

/// Returns the kind of permit for a range. Returns `None` if the response has no values.
pub fn range_class(request: &RangeRequest) -> Option<PermitClass> {
    let class = match (request.serializable, may_be_large(request)) {
        (true, false) => PermitClass::Member,
        (false, false) => PermitClass::Quorum,
        (true, true) => PermitClass::MemberRange,
        (false, true) => PermitClass::QuorumRange,
    };
    (!request.count_only).then_some(class)
}

/// Returns the kind of permit for a put. Returns `None` if the response has no values.
pub fn put_class(request: &PutRequest) -> Option<PermitClass> {
    request.prev_kv.then_some(PermitClass::Quorum)
}

/// Returns the kind of permit for a deletion. Returns `None` if the response has no values.
pub fn delete_range_class(request: &DeleteRangeRequest) -> Option<PermitClass> {
    request.prev_kv.then_some(PermitClass::Quorum)
}

/// Returns the kind of permit for a transaction. Returns `None` if the response has no values.
pub fn txn_class(request: &TxnRequest) -> Option<PermitClass> {
    let has_values = |op: &RequestOp| match &op.request {
        Some(request_op::Request::RequestRange(range)) => range_class(range).is_some(),
        Some(request_op::Request::RequestPut(put)) => put.prev_kv,
        Some(request_op::Request::RequestDeleteRange(delete)) => delete.prev_kv,
        Some(request_op::Request::RequestTxn(_)) => true,
        None => false,
    };
    let mut operations = request.success.iter().chain(&request.failure);
    operations.any(has_values).then_some(PermitClass::Quorum)
}

/// Returns the kind of a request on the slow path.
pub(super) fn call_kind(uri: &Uri) -> CallKind {
    /// Kinds by the paths of gRPC, and by those of the gateway without their prefix.
    static METHODS: LazyLock<BTreeMap<String, CallKind>> = LazyLock::new(|| {
        let kinds = descriptors::methods().flat_map(|method| {
            let service = method.parent_service().full_name().to_owned();
            let kind = match method.name() {
                "RangeStream" | "Snapshot" => CallKind::Download,
                "LeaseKeepAlive" => CallKind::Renewals,
                // These wait until another client releases a key.
                "Lock" | "Campaign" => CallKind::Unlimited,
                _ if method.is_client_streaming() || method.is_server_streaming() => {
                    CallKind::Unlimited
                }
                _ if service == "etcdserverpb.KV" => CallKind::Unary(PermitClass::Data),
                _ => CallKind::Unary(PermitClass::Control),
            };
            let mut paths = vec![(format!("/{service}/{}", method.name()), kind)];
            paths.extend(paths::suffixes_of(method.name()).map(|path| (path.to_owned(), kind)));
            paths
        });
        kinds.collect()
    });
    let path = uri.path();
    let of_method = |path: &str| METHODS.get(path).copied().unwrap_or(CallKind::Unlimited);
    if let Some(suffix) = path.strip_prefix("/v3/").or(path.strip_prefix("/v3beta/")) {
        return of_method(suffix);
    }
    match path {
        "/metrics" => CallKind::Unary(PermitClass::Control),
        _ if !path.starts_with("/v2/") => of_method(path),
        _ if uri.query().is_some_and(is_long_poll) => CallKind::LongPoll,
        _ => CallKind::Unary(PermitClass::Data),
    }
}

/// Returns true if a v2 query sets `wait`. Some clients send `wait=false` with every read.
fn is_long_poll(query: &str) -> bool {
    let mut values = query
        .split('&')
        .filter_map(|pair| pair.strip_prefix("wait="));
    values.any(|value| !value.is_empty() && !value.starts_with(['f', 'F', '0']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_classified_by_their_paths() {
        let (data, control) = (
            CallKind::Unary(PermitClass::Data),
            CallKind::Unary(PermitClass::Control),
        );
        for (uri, kind) in [
            ("/etcdserverpb.KV/Range", data),
            ("/etcdserverpb.Cluster/MemberList", control),
            ("/v3/kv/range", data),
            ("/v3beta/kv/range", data),
            ("/v3/kv/lease/timetolive", control),
            ("/metrics", control),
            ("/v2/keys/a?recursive=true", data),
            ("/v2/keys/a?recursive=true&wait=false", data),
            ("/v2/keys/a?wait=true", CallKind::LongPoll),
            ("/etcdserverpb.KV/RangeStream", CallKind::Download),
            ("/v3/maintenance/snapshot", CallKind::Download),
            ("/etcdserverpb.Lease/LeaseKeepAlive", CallKind::Renewals),
            ("/v3/lease/keepalive", CallKind::Renewals),
            ("/etcdserverpb.Watch/Watch", CallKind::Unlimited),
            ("/v3lockpb.Lock/Lock", CallKind::Unlimited),
            ("/v3lockpb.Lock/Unlock", control),
            ("/v3/lock/lock", CallKind::Unlimited),
            ("/v3/election/campaign", CallKind::Unlimited),
            ("/v3/watch", CallKind::Unlimited),
            ("/grpc.health.v1.Health/Watch", CallKind::Unlimited),
        ] {
            assert_eq!(call_kind(&uri.parse().unwrap()), kind, "{uri}");
        }
    }

    /// Goal: calls wait only for calls of the same kind, and a sent response admits the next call.
    #[tokio::test]
    async fn each_call_class_has_its_own_permits() {
        let (permits, large_reads) = (ResponsePermits::default(), LargeReadPermits::default());
        let mut held = Vec::new();
        for _ in 0..limits::CLIENT_RESPONSES_MAX {
            held.push(permits.wait(Some(PermitClass::Quorum), &large_reads).await);
        }
        let mut next = std::pin::pin!(permits.wait(Some(PermitClass::Quorum), &large_reads));
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(next.as_mut().poll(&mut cx).is_pending());
        assert!(
            permits
                .wait(Some(PermitClass::Member), &large_reads)
                .await
                .is_some()
        );
        assert!(permits.wait(None, &large_reads).await.is_none());
        held.pop();
        assert!(next.await.is_some());
    }
}
