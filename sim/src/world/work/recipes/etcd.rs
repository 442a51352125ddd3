//! Implements the part of the `etcd-client` crate that the recipes use, on top of the simulated
//! clients.
//!
//! Names and semantics are those of the crate, so that the files of `examples/src` compile
//! unchanged. A watch is a stream at a simulated member.

use std::{future::Future, ops::Add, task::Poll, time::Duration};

use bytes::Bytes;
use fated_core::{
    kernel::{ApiError, Request, Response, StreamId, StreamItem, error::Code},
    mutant,
};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::compare::TargetUnion, mvccpb};

use super::{
    super::requests::{compare, prefix_range_end, put_value, txn_of},
    runtime::{send, try_with, with},
    streams::StreamOp,
};
use crate::world::operation::CallOutcome;

pub use mvccpb::event::EventType;
pub use rpc::range_request::{SortOrder, SortTarget};

/// Reason why a request failed.
#[derive(Debug)]
pub enum Error {
    /// The member returned an error.
    Refused(ApiError),
    /// The outcome is unknown.
    Unanswered,
    /// The lease does not exist.
    LeaseIsGone,
}

/// Returns true if a retry may succeed.
pub fn may_pass(error: &Error) -> bool {
    match error {
        Error::Refused(ApiError::NoSpace) | Error::LeaseIsGone => false,
        Error::Refused(error) => matches!(
            error.code(),
            Code::Canceled
                | Code::Unknown
                | Code::DeadlineExceeded
                | Code::ResourceExhausted
                | Code::Unavailable
        ),
        Error::Unanswered => true,
    }
}

/// Point in virtual time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Instant(u64);

impl Instant {
    /// Returns the current virtual time.
    pub fn now() -> Self {
        Self(with(|runtime| runtime.now))
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub fn saturating_duration_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self(self.0 + u64::try_from(time.as_nanos()).expect("a run is short"))
    }
}

/// Waits for a duration of virtual time.
pub fn sleep(time: Duration) -> impl Future<Output = ()> {
    let Instant(until) = Instant::now() + time;
    std::future::poll_fn(move |_| {
        with(|runtime| match runtime.now >= until {
            true => Poll::Ready(()),
            false => {
                runtime.wake(until);
                Poll::Pending
            }
        })
    })
}

/// Client without state of its own. The state is in the job that polls the recipe.
#[derive(Clone, Debug)]
pub struct Client;

/// Options of calls for which the recipes use the defaults.
#[derive(Clone, Debug)]
pub enum NoOptions {}

async fn call(request: Request) -> Result<(u64, Response), Error> {
    match send(request).await {
        (sent_at, CallOutcome::Ok(response)) => Ok((sent_at, response)),
        (_, CallOutcome::Failed(ApiError::LeaseNotFound)) => Err(Error::LeaseIsGone),
        (_, CallOutcome::Failed(error)) => Err(Error::Refused(error)),
        (_, CallOutcome::Refused | CallOutcome::Unknown | CallOutcome::Open) => {
            Err(Error::Unanswered)
        }
    }
}

fn key_range(key: Vec<u8>, is_prefix: bool) -> (Bytes, Bytes) {
    let end = is_prefix.then(|| prefix_range_end(&String::from_utf8_lossy(&key)));
    (key.into(), end.unwrap_or_default().into())
}

/// Records the send time and the TTL of a successful grant or renewal.
fn record_ttl(id: i64, confirmed: (u64, i64)) {
    with(|runtime| runtime.facts.confirmed_ttls.insert(id, confirmed));
}

impl Client {
    /// Reads a range.
    pub async fn get(
        &mut self,
        key: impl Into<Vec<u8>>,
        options: Option<GetOptions>,
    ) -> Result<GetResponse, Error> {
        let range = options.unwrap_or_default().into_request(key.into());
        match call(Request::Range(range)).await? {
            (_, Response::Range(range)) => Ok(GetResponse::from(range)),
            (_, other) => unreachable!("a range is answered by {other:?}"),
        }
    }

    /// Executes a transaction.
    pub async fn txn(&mut self, txn: Txn) -> Result<TxnResponse, Error> {
        let Txn(mut compare, success, failure) = txn;
        if mutant!("recipe-write-without-the-lock") {
            compare.retain(|one| !String::from_utf8_lossy(&one.key).contains("locks/"));
        }
        let puts = success.iter().filter_map(|request| match request {
            Request::Put(put) if put.lease != 0 => Some((put.key.to_vec(), put.lease)),
            _ => None,
        });
        let puts: Vec<_> = puts.collect();
        match call(txn_of(compare, success, failure)).await? {
            (_, Response::Txn(response)) => {
                if response.succeeded {
                    with(|runtime| {
                        let puts = puts
                            .into_iter()
                            .map(|(key, lease)| (key, (lease, runtime.now)));
                        runtime.facts.under_lease.extend(puts);
                    });
                }
                Ok(TxnResponse(response))
            }
            (_, other) => unreachable!("a transaction is answered by {other:?}"),
        }
    }

    /// Grants a lease. The job chooses its ID when it sends the request.
    pub async fn lease_grant(
        &mut self,
        ttl: i64,
        _: Option<NoOptions>,
    ) -> Result<LeaseGrantResponse, Error> {
        match call(Request::LeaseGrant(rpc::LeaseGrantRequest { ttl, id: 0 })).await? {
            (sent_at, Response::LeaseGrant(grant)) => {
                record_ttl(grant.id, (sent_at, grant.ttl));
                Ok(LeaseGrantResponse(grant))
            }
            (_, other) => unreachable!("a grant is answered by {other:?}"),
        }
    }

    /// Renews a lease.
    pub async fn lease_keep_alive(&mut self, id: i64) -> Result<(), Error> {
        let renewed = call(Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id })).await;
        match renewed? {
            (sent_at, Response::LeaseKeepAlive(lease)) if lease.ttl > 0 => {
                record_ttl(id, (sent_at, lease.ttl));
                Ok(())
            }
            (_, _) => Err(Error::LeaseIsGone),
        }
    }

    /// Revokes a lease.
    pub async fn lease_revoke(&mut self, id: i64) -> Result<(), Error> {
        with(|runtime| runtime.facts.revoked.insert(id));
        let revoke = rpc::LeaseRevokeRequest { id };
        call(Request::LeaseRevoke(revoke)).await.map(|_| ())
    }

    /// Opens a stream with one watch.
    pub async fn watch(
        &mut self,
        key: impl Into<Vec<u8>>,
        options: Option<WatchOptions>,
    ) -> Result<WatchStream, Error> {
        let WatchOptions { prefix, revision } = options.unwrap_or_default();
        let (key, range_end) = key_range(key.into(), prefix);
        let create = rpc::WatchCreateRequest {
            key,
            range_end,
            start_revision: revision,
            ..Default::default()
        };
        Ok(WatchStream(with(|runtime| runtime.facts.open(create))))
    }
}

/// Options of a read.
#[derive(Clone, Default, Debug)]
pub struct GetOptions {
    range: rpc::RangeRequest,
    prefix: bool,
}

impl GetOptions {
    /// Reads a single key.
    pub fn new() -> Self {
        Self::default()
    }

    /// Includes all keys with this prefix.
    pub fn with_prefix(mut self) -> Self {
        self.prefix = true;
        self
    }

    /// Omits the values.
    pub fn with_keys_only(mut self) -> Self {
        self.range.keys_only = true;
        self
    }

    /// Sets the sort order.
    pub fn with_sort(mut self, target: SortTarget, order: SortOrder) -> Self {
        self.range.sort_target = target as i32;
        self.range.sort_order = order as i32;
        self
    }

    /// Limits the number of results.
    pub fn with_limit(mut self, limit: i64) -> Self {
        self.range.limit = limit;
        self
    }

    /// Excludes keys created after this revision.
    pub fn with_max_create_revision(mut self, revision: i64) -> Self {
        self.range.max_create_revision = revision;
        self
    }

    /// Reads at a revision. Used only by the checks, not by the recipes.
    pub fn with_revision(mut self, revision: i64) -> Self {
        self.range.revision = revision;
        self
    }

    fn into_request(self, key: Vec<u8>) -> rpc::RangeRequest {
        let (key, range_end) = key_range(key, self.prefix);
        rpc::RangeRequest {
            key,
            range_end,
            ..self.range
        }
    }
}

/// Options of a put.
#[derive(Clone, Default, Debug)]
pub struct PutOptions(i64);

impl PutOptions {
    /// Puts without a lease.
    pub fn new() -> Self {
        Self::default()
    }

    /// Attaches the key to a lease.
    pub fn with_lease(self, lease: i64) -> Self {
        Self(lease)
    }
}

/// Options of a watch.
#[derive(Clone, Default, Debug)]
pub struct WatchOptions {
    prefix: bool,
    revision: i64,
}

impl WatchOptions {
    /// Watches a single key from the current revision.
    pub fn new() -> Self {
        Self::default()
    }

    /// Includes all keys with this prefix.
    pub fn with_prefix(mut self) -> Self {
        self.prefix = true;
        self
    }

    /// Starts at this revision.
    pub fn with_start_revision(mut self, revision: i64) -> Self {
        self.revision = revision;
        self
    }
}

/// Comparison operator.
#[derive(Clone, Copy, Debug)]
pub enum CompareOp {
    /// Equality.
    Equal,
}

/// Comparison of a transaction.
#[derive(Clone, Debug)]
pub struct Compare(rpc::Compare);

impl Compare {
    fn equal(key: impl Into<Vec<u8>>, union: TargetUnion) -> Self {
        let key = String::from_utf8(key.into()).expect("recipes have readable keys");
        Self(compare(key, union))
    }

    /// Compares the version of a key.
    pub fn version(key: impl Into<Vec<u8>>, _: CompareOp, version: i64) -> Self {
        Self::equal(key, TargetUnion::Version(version))
    }

    /// Compares the creation revision of a key.
    pub fn create_revision(key: impl Into<Vec<u8>>, _: CompareOp, revision: i64) -> Self {
        Self::equal(key, TargetUnion::CreateRevision(revision))
    }

    /// Compares the modification revision of a key.
    pub fn mod_revision(key: impl Into<Vec<u8>>, _: CompareOp, revision: i64) -> Self {
        Self::equal(key, TargetUnion::ModRevision(revision))
    }

    /// Compares the lease of a key.
    pub fn lease(key: impl Into<Vec<u8>>, _: CompareOp, lease: i64) -> Self {
        Self::equal(key, TargetUnion::Lease(lease))
    }
}

/// Operation of a transaction.
#[derive(Clone, Debug)]
pub struct TxnOp(Request);

impl TxnOp {
    /// Returns a put operation.
    pub fn put(
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        options: Option<PutOptions>,
    ) -> Self {
        let PutOptions(lease) = options.unwrap_or_default();
        Self(Request::Put(rpc::PutRequest {
            lease,
            ..put_value(key.into(), value.into())
        }))
    }

    /// Returns a range operation.
    pub fn get(key: impl Into<Vec<u8>>, options: Option<GetOptions>) -> Self {
        let range = options.unwrap_or_default().into_request(key.into());
        Self(Request::Range(range))
    }

    /// Returns a delete operation.
    pub fn delete(key: impl Into<Vec<u8>>, _: Option<NoOptions>) -> Self {
        Self(Request::DeleteRange(rpc::DeleteRangeRequest {
            key: key.into().into(),
            ..Default::default()
        }))
    }
}

/// Transaction: comparisons, operations if all are true, and operations otherwise.
#[derive(Clone, Default, Debug)]
pub struct Txn(Vec<rpc::Compare>, Vec<Request>, Vec<Request>);

impl Txn {
    /// Creates an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the comparisons.
    pub fn when(mut self, compare: impl Into<Vec<Compare>>) -> Self {
        self.0 = compare.into().into_iter().map(|one| one.0).collect();
        self
    }

    /// Sets the operations that run if all comparisons are true.
    pub fn and_then(mut self, operations: impl Into<Vec<TxnOp>>) -> Self {
        self.1 = operations.into().into_iter().map(|one| one.0).collect();
        self
    }

    /// Sets the operations that run otherwise.
    pub fn or_else(mut self, operations: impl Into<Vec<TxnOp>>) -> Self {
        self.2 = operations.into().into_iter().map(|one| one.0).collect();
        self
    }
}

/// Header of a response.
#[derive(Clone, Copy, Debug)]
pub struct ResponseHeader(i64);

impl ResponseHeader {
    /// Returns the store revision.
    pub fn revision(&self) -> i64 {
        self.0
    }

    fn from_proto(header: Option<&rpc::ResponseHeader>) -> Option<Self> {
        header.map(|header| Self(header.revision))
    }
}

/// Key-value pair.
#[derive(Clone, Debug)]
pub struct KeyValue(mvccpb::KeyValue);

impl KeyValue {
    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.0.key
    }

    /// Returns the value.
    pub fn value(&self) -> &[u8] {
        &self.0.value
    }

    /// Returns the value as text.
    pub fn value_str(&self) -> Result<&str, std::str::Utf8Error> {
        std::str::from_utf8(&self.0.value)
    }

    /// Returns the creation revision.
    pub fn create_revision(&self) -> i64 {
        self.0.create_revision
    }

    /// Returns the modification revision.
    pub fn mod_revision(&self) -> i64 {
        self.0.mod_revision
    }

    /// Returns the version, which counts the writes since the creation of the key.
    pub fn version(&self) -> i64 {
        self.0.version
    }

    /// Returns the lease ID.
    pub fn lease(&self) -> i64 {
        self.0.lease
    }
}

/// Result of a read.
#[derive(Clone, Debug)]
pub struct GetResponse(Option<ResponseHeader>, Vec<KeyValue>);

impl From<rpc::RangeResponse> for GetResponse {
    fn from(range: rpc::RangeResponse) -> Self {
        let header = ResponseHeader::from_proto(range.header.as_ref());
        Self(header, range.kvs.into_iter().map(KeyValue).collect())
    }
}

impl GetResponse {
    /// Returns the header.
    pub fn header(&self) -> Option<&ResponseHeader> {
        self.0.as_ref()
    }

    /// Returns the key-value pairs.
    pub fn kvs(&self) -> &[KeyValue] {
        &self.1
    }
}

/// Result of an operation of a transaction.
#[derive(Clone, Debug)]
pub enum TxnOpResponse {
    /// Result of a read.
    Get(GetResponse),
    /// A write was executed.
    Done,
}

/// Result of a transaction.
#[derive(Clone, Debug)]
pub struct TxnResponse(rpc::TxnResponse);

impl TxnResponse {
    /// Returns true if all comparisons were true.
    pub fn succeeded(&self) -> bool {
        self.0.succeeded
    }

    /// Returns the store revision.
    pub fn header(&self) -> Option<ResponseHeader> {
        ResponseHeader::from_proto(self.0.header.as_ref())
    }

    /// Returns the result of each operation.
    pub fn op_responses(&self) -> Vec<TxnOpResponse> {
        use rpc::response_op::Response as Op;
        let responses = self.0.responses.iter();
        let responses = responses.map(|one| match &one.response {
            Some(Op::ResponseRange(range)) => TxnOpResponse::Get(range.clone().into()),
            _ => TxnOpResponse::Done,
        });
        responses.collect()
    }
}

/// Result of a lease grant.
#[derive(Clone, Debug)]
pub struct LeaseGrantResponse(rpc::LeaseGrantResponse);

impl LeaseGrantResponse {
    /// Returns the lease ID.
    pub fn id(&self) -> i64 {
        self.0.id
    }

    /// Returns the TTL in seconds.
    pub fn ttl(&self) -> i64 {
        self.0.ttl
    }
}

/// Stream with one watch.
#[derive(Debug)]
pub struct WatchStream(StreamId);

impl Drop for WatchStream {
    fn drop(&mut self) {
        try_with(|runtime| {
            runtime
                .facts
                .stream_ops
                .push(StreamOp::Close { stream: self.0 })
        });
    }
}

impl WatchStream {
    /// Returns the next response, or an error if the connection is lost.
    pub async fn message(&mut self) -> Result<Option<WatchResponse>, Error> {
        let item = std::future::poll_fn(|_| {
            with(|runtime| match runtime.facts.read(self.0, runtime.now) {
                Some(item) => Poll::Ready(item),
                None => {
                    runtime.schedule_poll();
                    Poll::Pending
                }
            })
        });
        let Ok(StreamItem::Watch { response, .. }) = item.await else {
            return Err(Error::Unanswered);
        };
        if response.compact_revision > 0 {
            with(|runtime| runtime.forgotten = true);
        }
        let convert = |event: mvccpb::Event| Some(Event(event.r#type(), KeyValue(event.kv?)));
        Ok(Some(WatchResponse {
            events: response.events.into_iter().filter_map(convert).collect(),
            canceled: response.canceled,
        }))
    }
}

/// Response on a watch stream.
#[derive(Clone, Debug)]
pub struct WatchResponse {
    events: Vec<Event>,
    canceled: bool,
}

impl WatchResponse {
    /// Returns the events.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Returns true if the watch has ended.
    pub fn canceled(&self) -> bool {
        self.canceled
    }
}

/// Event type and key-value pair of a change.
#[derive(Clone, Debug)]
pub struct Event(EventType, KeyValue);

impl Event {
    /// Returns the event type.
    pub fn event_type(&self) -> EventType {
        self.0
    }

    /// Returns the key-value pair.
    pub fn kv(&self) -> Option<&KeyValue> {
        Some(&self.1)
    }
}
