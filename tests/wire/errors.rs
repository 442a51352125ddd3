//! Every error that a client can cause with a single valid request, with its exact code and text.
//! The table also has rows that must succeed, so that a server that rejects everything fails.
//!
//! Method: prepares a history with a compaction, a lease and some keys, then sends one request per
//! row.

mod kv;
mod other;
mod txn;

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    AlarmRequest, CompactionRequest, Compare, DefragmentRequest, DeleteRangeRequest, HashKvRequest,
    HashRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    MemberListRequest, MoveLeaderRequest, PutRequest, RangeRequest, RequestOp, StatusRequest,
    TxnRequest, compare::TargetUnion, request_op::Request as Op,
};
use tonic::{Code, Status};

use super::server::{Client, Server, code_and_text};

/// State of the server before the rows run.
struct Fixture {
    compacted: i64,
    current: i64,
    lease: i64,
    version: (u32, u32),
}

/// A request, and for a stream its complete response.
enum ApiRequest {
    Range(RangeRequest),
    RangeStream(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    HashKv(i64),
    Hash,
    MoveLeader(u64),
    Alarm(AlarmRequest),
    Status,
    Defragment,
    Members(bool),
}

impl Client {
    async fn execute(&mut self, api_request: ApiRequest) -> Result<(), Status> {
        match api_request {
            ApiRequest::Range(request) => self.kv.range(request).await.map(drop),
            ApiRequest::RangeStream(request) => {
                let mut stream = self.kv.range_stream(request).await?.into_inner();
                while stream.message().await?.is_some() {}
                Ok(())
            }
            ApiRequest::Put(request) => self.kv.put(request).await.map(drop),
            ApiRequest::Delete(request) => self.kv.delete_range(request).await.map(drop),
            ApiRequest::Txn(request) => self.kv.txn(request).await.map(drop),
            ApiRequest::Compact(request) => self.kv.compact(request).await.map(drop),
            ApiRequest::Grant(request) => self.lease.lease_grant(request).await.map(drop),
            ApiRequest::Revoke(request) => self.lease.lease_revoke(request).await.map(drop),
            ApiRequest::TimeToLive(request) => {
                self.lease.lease_time_to_live(request).await.map(drop)
            }
            ApiRequest::Leases => self
                .lease
                .lease_leases(LeaseLeasesRequest {})
                .await
                .map(drop),
            ApiRequest::HashKv(revision) => {
                let request = HashKvRequest { revision };
                self.maintenance.hash_kv(request).await.map(drop)
            }
            ApiRequest::Hash => self.maintenance.hash(HashRequest {}).await.map(drop),
            ApiRequest::MoveLeader(target_id) => {
                let request = MoveLeaderRequest { target_id };
                self.maintenance.move_leader(request).await.map(drop)
            }
            ApiRequest::Alarm(request) => self.maintenance.alarm(request).await.map(drop),
            ApiRequest::Status => self.maintenance.status(StatusRequest {}).await.map(drop),
            ApiRequest::Defragment => {
                let request = DefragmentRequest {};
                self.maintenance.defragment(request).await.map(drop)
            }
            ApiRequest::Members(linearizable) => {
                let request = MemberListRequest { linearizable };
                self.cluster.member_list(request).await.map(drop)
            }
        }
    }
}

type ExpectedStatus = Option<(Code, &'static str)>;
type ErrorCase = (String, ApiRequest, ExpectedStatus);

const EMPTY_KEY: ExpectedStatus = invalid("etcdserver: key is not provided");
const KEY_NOT_FOUND: ExpectedStatus = invalid("etcdserver: key not found");
const VALUE_PROVIDED: ExpectedStatus = invalid("etcdserver: value is provided");
const LEASE_PROVIDED: ExpectedStatus = invalid("etcdserver: lease is provided");
const TOO_MANY_OPS: ExpectedStatus = invalid("etcdserver: too many operations in txn request");
const DUPLICATE_KEY: ExpectedStatus = invalid("etcdserver: duplicate key given in txn request");
const INVALID_SORT: ExpectedStatus = invalid("etcdserver: invalid sort option");
const TOO_LARGE: ExpectedStatus = invalid("etcdserver: request is too large");
const COMPACTED: ExpectedStatus = Some((
    Code::OutOfRange,
    "etcdserver: mvcc: required revision has been compacted",
));
const FUTURE: ExpectedStatus = Some((
    Code::OutOfRange,
    "etcdserver: mvcc: required revision is a future revision",
));
const TTL_TOO_LARGE: ExpectedStatus = Some((Code::OutOfRange, "etcdserver: too large lease TTL"));
const LEASE_NOT_FOUND: ExpectedStatus =
    Some((Code::NotFound, "etcdserver: requested lease not found"));
const LEASE_EXIST: ExpectedStatus =
    Some((Code::FailedPrecondition, "etcdserver: lease already exists"));
const BAD_TRANSFEREE: ExpectedStatus = Some((
    Code::FailedPrecondition,
    "etcdserver: bad leader transferee",
));
const NO_CUSTOM_SORT: ExpectedStatus = Some((
    Code::Unimplemented,
    "RangeStream does not support custom sort orders",
));
const NO_FILTERS: ExpectedStatus = Some((
    Code::Unimplemented,
    "RangeStream does not support revision filters",
));

const fn invalid(text: &'static str) -> ExpectedStatus {
    Some((Code::InvalidArgument, text))
}

fn key(name: &str) -> Bytes {
    Bytes::from(name.to_owned())
}

fn range(name: &str) -> RangeRequest {
    RangeRequest {
        key: key(name),
        ..Default::default()
    }
}

fn put(name: &str) -> PutRequest {
    PutRequest {
        key: key(name),
        value: "v".into(),
        ..Default::default()
    }
}

fn delete(name: &str, end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key(name),
        range_end: key(end),
        ..Default::default()
    }
}

fn compare(name: &str) -> Compare {
    Compare {
        key: key(name),
        target_union: Some(TargetUnion::Version(0)),
        ..Default::default()
    }
}

fn op(request: Op) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn ops(requests: impl IntoIterator<Item = Op>) -> Vec<RequestOp> {
    requests.into_iter().map(op).collect()
}

fn then(requests: impl IntoIterator<Item = Op>) -> TxnRequest {
    TxnRequest {
        success: ops(requests),
        ..Default::default()
    }
}

fn branches(
    success: impl IntoIterator<Item = Op>,
    failure: impl IntoIterator<Item = Op>,
) -> TxnRequest {
    TxnRequest {
        success: ops(success),
        failure: ops(failure),
        ..Default::default()
    }
}

/// Returns this number of puts with different keys.
fn puts(count: usize) -> impl Iterator<Item = Op> {
    (0..count).map(|at| Op::RequestPut(put(&format!("many/{at}"))))
}

fn nested(txn: TxnRequest) -> Op {
    Op::RequestTxn(txn)
}

fn rows(fixture: &Fixture) -> Vec<ErrorCase> {
    let mut rows = kv::range_rows(fixture);
    rows.extend(kv::put_rows(fixture));
    rows.extend(kv::delete_rows());
    rows.extend(txn::txn_size_rows());
    rows.extend(txn::txn_duplicate_rows());
    rows.extend(txn::txn_content_rows(fixture));
    rows.extend(other::compact_rows(fixture));
    rows.extend(other::lease_rows(fixture));
    rows.extend(other::maintenance_rows(fixture));
    // Early 3.5 does not check sort options, and panics on some of them.
    rows.retain(|(.., expected)| *expected != INVALID_SORT || fixture.version >= (3, 6));
    // 3.5 checks the key before the lease, and has no hash at the compacted revision.
    let newer = ["unknown lease before missing key", "at the compacted"];
    rows.retain(|(name, ..)| {
        fixture.version >= (3, 6) || !newer.iter().any(|newer| name.ends_with(newer))
    });
    rows
}

fn named_rows(rows: Vec<(&str, ApiRequest, ExpectedStatus)>) -> Vec<ErrorCase> {
    rows.into_iter()
        .map(|(name, request, expected)| (name.to_owned(), request, expected))
        .collect()
}

/// Creates a partly compacted history, a key and a lease.
async fn fixture(client: &mut Client, version: (u32, u32)) -> Fixture {
    for round in 0..8 {
        client.put("k", &format!("v{round}")).await.expect("a put");
    }
    let compacted = client.revision().await;
    for round in 0..4 {
        client.put("k", &format!("w{round}")).await.expect("a put");
    }
    let request = CompactionRequest {
        revision: compacted,
        physical: true,
    };
    client.kv.compact(request).await.expect("a compaction");
    let request = LeaseGrantRequest { ttl: 600, id: 0 };
    let lease = client.lease.lease_grant(request).await.expect("a lease");
    Fixture {
        compacted,
        current: client.revision().await,
        lease: lease.into_inner().id,
        version,
    }
}

/// Goal: the code and the text of each error are etcd's. Method: runs the table row by row. Rows
/// that write increase the revision, so rows for "the next revision" come first.
#[tokio::test]
async fn every_error_has_etcds_code_and_text() {
    let mut server = Server::start().await;
    let version = server.version().await;
    let mut client = server.connect().await;
    let mut fixture = fixture(&mut client, version).await;
    let names: Vec<String> = rows(&fixture).into_iter().map(|(name, ..)| name).collect();
    let mut wrong = Vec::new();
    for (at, name) in names.iter().enumerate() {
        fixture.current = client.revision().await;
        let (_, request, expected) = rows(&fixture).swap_remove(at);
        let got = client
            .execute(request)
            .await
            .err()
            .map(|status| code_and_text(&status));
        let expected = expected.map(|(code, text)| (code, text.to_owned()));
        if got != expected {
            wrong.push(format!("{name}: expected {expected:?}, got {got:?}"));
        }
    }
    assert!(
        wrong.is_empty(),
        "{} rows:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
    server.assert_healthy("the table of errors").await;
}

/// Goal: a rejected request changes nothing, not even in a transaction. Method: compares the
/// revision before and after every row that must fail.
#[tokio::test]
async fn a_refused_request_changes_nothing() {
    let server = Server::start().await;
    let version = server.version().await;
    let mut client = server.connect().await;
    let fixture = fixture(&mut client, version).await;
    for (name, request, expected) in rows(&fixture) {
        if expected.is_none() {
            continue;
        }
        let before = client.revision().await;
        // The other test checks the error itself.
        let _ = client.execute(request).await;
        let after = client.revision().await;
        assert!(
            before == after || name.contains("future") || name.contains("next"),
            "{name}"
        );
    }
}

/// Goal: calls for missing leases return a response and not an error. Method: checks the values
/// that etcd defines for this case.
#[tokio::test]
async fn missing_leases_are_not_errors() {
    let server = Server::start().await;
    let mut client = server.connect().await;
    for id in [0, -1, 424_242, i64::MIN, i64::MAX] {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let left = client
            .lease
            .lease_time_to_live(request)
            .await
            .expect("a response");
        let left = left.into_inner();
        assert_eq!((left.id, left.ttl, left.granted_ttl), (id, -1, 0));
        assert!(left.keys.is_empty());
    }
    let ids = [0, -1, 424_242, i64::MIN, i64::MAX];
    let requests = ids.map(|id| fated::pb::etcdserverpb::LeaseKeepAliveRequest { id });
    let stream = client
        .lease
        .lease_keep_alive(tokio_stream::iter(requests))
        .await;
    let mut stream = stream.expect("a stream").into_inner();
    for id in ids {
        let response = stream
            .message()
            .await
            .expect("a response")
            .expect("one per request");
        assert_eq!((response.id, response.ttl), (id, 0));
    }
    assert!(stream.message().await.expect("an end").is_none());
}
