//! Limits the number of unsent responses per connection.
//!
//! A response is built completely before its client takes any of it, and a client may send
//! thousands of requests at once. Further calls therefore wait until earlier responses are sent.
//! Reads that need no quorum do not wait for calls that need one. Calls that may wait for other
//! clients are not limited.
//!
//! Invariant: a permit is held from before the request is sent to the core until the response is
//! sent or dropped.

use std::{
    collections::BTreeSet,
    sync::{Arc, LazyLock},
};

use fated_core::kernel::limits;
use fated_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use http::Uri;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{descriptors, http::paths, large::LargeReadPermits};

/// Permits that a response takes while the unsent responses of all clients exceed
/// `LARGE_READS_BYTES_MAX`.
const PERMITS_UNDER_PRESSURE: u32 =
    (limits::CLIENT_RESPONSES_MAX / limits::CLIENT_RESPONSES_MIN) as u32;

/// Dependency of a call with a potentially large response. Each kind has its own permits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PermitClass {
    /// Only this member.
    Member,
    /// A quorum.
    Quorum,
    /// Unknown, because the call takes the slow path.
    Unknown,
}

/// Permit for one response, held until it is sent.
pub type ResponsePermit = OwnedSemaphorePermit;

/// Permits of one connection. Clones share them.
#[derive(Clone, Debug)]
pub struct ResponsePermits([Arc<Semaphore>; 3]);

impl Default for ResponsePermits {
    fn default() -> Self {
        Self(std::array::from_fn(|_| {
            Arc::new(Semaphore::new(limits::CLIENT_RESPONSES_MAX))
        }))
    }
}

impl ResponsePermits {
    /// Waits for a permit. Returns `None` if the call needs none.
    pub async fn wait(
        &self,
        class: Option<PermitClass>,
        large_reads: &LargeReadPermits,
    ) -> Option<ResponsePermit> {
        let semaphore = Arc::clone(&self.0[class? as usize]);
        let taken = if large_reads.is_over_byte_limit() {
            PERMITS_UNDER_PRESSURE
        } else {
            1
        };
        let permit = semaphore.acquire_many_owned(taken).await;
        Some(permit.expect("the semaphore is never closed"))
    }
}

/// Returns the kind of permit for a range. Returns `None` if the response has no values.
pub fn range_class(request: &RangeRequest) -> Option<PermitClass> {
    let class = match request.serializable {
        true => PermitClass::Member,
        false => PermitClass::Quorum,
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

/// Returns the kind of permit for a request on the slow path. Returns `None` for streams and for
/// calls that wait for other clients.
pub fn uri_class(uri: &Uri) -> Option<PermitClass> {
    /// Methods that may wait until another client releases a key.
    const BLOCKING_METHODS: [&str; 2] = ["Lock", "Campaign"];
    static PATHS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        let single = descriptors::methods().filter(|method| {
            let streams = method.is_client_streaming() || method.is_server_streaming();
            !streams && !BLOCKING_METHODS.contains(&method.name())
        });
        let paths = single.flat_map(|method| {
            let service = method.parent_service().full_name().to_owned();
            [
                Some(format!("/{service}/{}", method.name())),
                paths::path_of(method.name()),
            ]
        });
        paths.flatten().collect()
    });
    let path = uri.path();
    let waits = || uri.query().is_some_and(|query| query.contains("wait="));
    let single = PATHS.contains(path) || path == "/metrics" || path.starts_with("/v2/") && !waits();
    single.then_some(PermitClass::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocking_calls_need_no_response_permit() {
        for (uri, counts) in [
            ("/etcdserverpb.KV/Range", true),
            ("/etcdserverpb.Cluster/MemberList", true),
            ("/v3/kv/range", true),
            ("/metrics", true),
            ("/v2/keys/a?recursive=true", true),
            ("/v2/keys/a?wait=true", false),
            ("/etcdserverpb.KV/RangeStream", false),
            ("/etcdserverpb.Watch/Watch", false),
            ("/v3lockpb.Lock/Lock", false),
            ("/v3lockpb.Lock/Unlock", true),
            ("/v3/lock/lock", false),
            ("/v3/election/campaign", false),
            ("/v3/watch", false),
            ("/grpc.health.v1.Health/Watch", false),
        ] {
            let uri: Uri = uri.parse().unwrap();
            assert_eq!(uri_class(&uri).is_some(), counts, "{uri}");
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
