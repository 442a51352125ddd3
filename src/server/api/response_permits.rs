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

use super::{descriptors, http::paths, large::Turns};

/// Permits that a response takes while the unsent responses of all clients exceed
/// `LARGE_READS_BYTES_MAX`.
const CROWDED: u32 = (limits::CLIENT_ANSWERS_MAX / limits::CLIENT_ANSWERS_MIN) as u32;

/// Dependency of a call with a potentially large response. Each kind has its own permits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needs {
    /// Only this member.
    Member,
    /// A quorum.
    Quorum,
    /// Unknown, because the call takes the slow path.
    Either,
}

/// Permit for one response, held until it is sent.
pub type Place = OwnedSemaphorePermit;

/// Permits of one connection. Clones share them.
#[derive(Clone, Debug)]
pub struct Unsent([Arc<Semaphore>; 3]);

impl Default for Unsent {
    fn default() -> Self {
        Self(std::array::from_fn(|_| {
            Arc::new(Semaphore::new(limits::CLIENT_ANSWERS_MAX))
        }))
    }
}

impl Unsent {
    /// Waits for a permit. Returns `None` if the call needs none.
    pub async fn wait(&self, needs: Option<Needs>, turns: &Turns) -> Option<Place> {
        let places = Arc::clone(&self.0[needs? as usize]);
        let taken = if turns.is_over_byte_limit() {
            CROWDED
        } else {
            1
        };
        let place = places.acquire_many_owned(taken).await;
        Some(place.expect("nobody closes it"))
    }
}

/// Returns the kind of permit for a range. Returns `None` if the response has no values.
pub fn of_range(request: &RangeRequest) -> Option<Needs> {
    let needs = match request.serializable {
        true => Needs::Member,
        false => Needs::Quorum,
    };
    (!request.count_only).then_some(needs)
}

/// Returns the kind of permit for a put. Returns `None` if the response has no values.
pub fn of_put(request: &PutRequest) -> Option<Needs> {
    request.prev_kv.then_some(Needs::Quorum)
}

/// Returns the kind of permit for a deletion. Returns `None` if the response has no values.
pub fn of_delete_range(request: &DeleteRangeRequest) -> Option<Needs> {
    request.prev_kv.then_some(Needs::Quorum)
}

/// Returns the kind of permit for a transaction. Returns `None` if the response has no values.
pub fn of_txn(request: &TxnRequest) -> Option<Needs> {
    let has_values = |op: &RequestOp| match &op.request {
        Some(request_op::Request::RequestRange(range)) => of_range(range).is_some(),
        Some(request_op::Request::RequestPut(put)) => put.prev_kv,
        Some(request_op::Request::RequestDeleteRange(delete)) => delete.prev_kv,
        Some(request_op::Request::RequestTxn(_)) => true,
        None => false,
    };
    let mut operations = request.success.iter().chain(&request.failure);
    operations.any(has_values).then_some(Needs::Quorum)
}

/// Returns the kind of permit for a request on the slow path. Returns `None` for streams and for
/// calls that wait for other clients.
pub fn of_uri(uri: &Uri) -> Option<Needs> {
    /// Methods that may wait until another client releases a key.
    const WAITING: [&str; 2] = ["Lock", "Campaign"];
    static PATHS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        let single = descriptors::methods().filter(|method| {
            let streams = method.is_client_streaming() || method.is_server_streaming();
            !streams && !WAITING.contains(&method.name())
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
    single.then_some(Needs::Either)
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
            assert_eq!(of_uri(&uri).is_some(), counts, "{uri}");
        }
    }

    /// Goal: calls wait only for calls of the same kind, and a sent response admits the next call.
    #[tokio::test]
    async fn each_kind_has_its_places() {
        let (unsent, turns) = (Unsent::default(), Turns::default());
        let mut held = Vec::new();
        for _ in 0..limits::CLIENT_ANSWERS_MAX {
            held.push(unsent.wait(Some(Needs::Quorum), &turns).await);
        }
        let mut next = std::pin::pin!(unsent.wait(Some(Needs::Quorum), &turns));
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(next.as_mut().poll(&mut cx).is_pending());
        assert!(unsent.wait(Some(Needs::Member), &turns).await.is_some());
        assert!(unsent.wait(None, &turns).await.is_none());
        held.pop();
        assert!(next.await.is_some());
    }
}
