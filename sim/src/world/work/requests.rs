//! Builds client requests. Every write contains a unique value, range end or comparison key, so
//! that each log entry can be assigned to its operation.

use bytes::Bytes;
use fated_core::{
    kernel::{Event, Request, Response, StreamId, StreamRequest},
    responses,
};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::compare::TargetUnion};
use prost::Message;

use crate::plan::draw;

/// Prefix of keys that are never written. Comparisons on such keys make transactions unique.
pub const NEVER_PREFIX: &str = "never/";

/// Key prefix of Kubernetes objects.
pub const OBJECTS: &str = "registry/pods/";

/// Client and request number, which together make a write unique.
#[derive(Clone, Copy, Debug)]
pub struct WriteId {
    /// Index of the client.
    pub client: usize,
    /// Number of the request within the client.
    pub serial: u64,
}

/// Returns the key with a number.
pub fn name(key: u64) -> String {
    format!("k{key:03}")
}

/// Returns the number of a key, if it has one.
pub fn key_number(key: &[u8]) -> Option<u64> {
    std::str::from_utf8(key.strip_prefix(b"k")?)
        .ok()?
        .parse()
        .ok()
}

/// Returns the range end for a prefix: the first key after all keys with that prefix.
pub fn prefix_range_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("a prefix has a last byte") += 1;
    end
}

/// Returns a range request with default options.
pub fn range(key: impl Into<Vec<u8>>, range_end: Vec<u8>) -> rpc::RangeRequest {
    rpc::RangeRequest {
        key: key.into().into(),
        range_end: range_end.into(),
        ..Default::default()
    }
}

/// Returns a range request with default options as a `Request`.
pub fn read(key: String, range_end: Vec<u8>) -> Request {
    Request::Range(range(key, range_end))
}

/// Returns a put of a unique value with about this many bytes.
pub fn put(key: String, write_id: WriteId, bytes: u64) -> rpc::PutRequest {
    let mut value = format!("{}.{}.{key}", write_id.client, write_id.serial);
    value.extend(std::iter::repeat_n('x', draw::usize(bytes)));
    put_value(key, value)
}

/// Returns a put with default options.
pub fn put_value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> rpc::PutRequest {
    rpc::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

/// Returns such a put as a `Request`.
pub fn write(key: String, write_id: WriteId, bytes: u64) -> Request {
    Request::Put(put(key, write_id, bytes))
}

/// Returns a delete request that returns the deleted pairs.
pub fn delete(key: String, range_end: Vec<u8>) -> Request {
    Request::DeleteRange(rpc::DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: true,
    })
}

/// Returns a request to delete one key, made unique by its range end.
pub fn unique_delete(key: &str, write_id: WriteId) -> Request {
    delete(key.to_owned(), unique_range_end(key, write_id))
}

/// Returns a unique range end directly after a key.
pub fn unique_range_end(key: &str, write_id: WriteId) -> Vec<u8> {
    format!("{key}\0{}.{}", write_id.client, write_id.serial).into_bytes()
}

/// Returns a comparison for equality.
pub fn compare(key: String, union: TargetUnion) -> rpc::Compare {
    compare_by(key, rpc::compare::CompareResult::Equal, union)
}

/// Returns a comparison on one key.
pub fn compare_by(
    key: String,
    result: rpc::compare::CompareResult,
    union: TargetUnion,
) -> rpc::Compare {
    use rpc::compare::CompareTarget;
    let target = match union {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    rpc::Compare {
        result: result as i32,
        target: target as i32,
        key: key.into(),
        target_union: Some(union),
        ..Default::default()
    }
}

/// Returns a unique comparison that is always true. It identifies transactions that write no
/// unique value.
pub fn unique_compare(write_id: WriteId) -> rpc::Compare {
    let key = format!("{NEVER_PREFIX}{}.{}", write_id.client, write_id.serial);
    compare(key, TargetUnion::Version(0))
}

/// Returns the unique comparison key of a transaction, if it has one.
pub fn tag_of(txn: &rpc::TxnRequest) -> Option<Vec<u8>> {
    let keys = txn.compare.iter().map(|compare| &compare.key);
    let tag = keys
        .rev()
        .find(|key| key.starts_with(NEVER_PREFIX.as_bytes()));
    tag.map(|key| key.to_vec())
}

/// Returns a transaction with one comparison.
pub fn txn(compare: rpc::Compare, success: Vec<Request>, failure: Vec<Request>) -> Request {
    txn_of(vec![compare], success, failure)
}

/// Returns a transaction.
pub fn txn_of(compare: Vec<rpc::Compare>, success: Vec<Request>, failure: Vec<Request>) -> Request {
    let ops = |requests: Vec<Request>| requests.into_iter().map(request_op).collect();
    Request::Txn(rpc::TxnRequest {
        compare,
        success: ops(success),
        failure: ops(failure),
    })
}

fn request_op(request: Request) -> rpc::RequestOp {
    use rpc::request_op::Request as Op;
    let op = match request {
        Request::Range(range) => Op::RequestRange(range),
        Request::Put(put) => Op::RequestPut(put),
        Request::DeleteRange(delete) => Op::RequestDeleteRange(delete),
        Request::Txn(txn) => Op::RequestTxn(txn),
        other => unreachable!("not a transaction operation: {other:?}"),
    };
    rpc::RequestOp { request: Some(op) }
}

/// Returns the event that delivers a request on a watch stream.
pub fn watch_request_event(stream: StreamId, union: rpc::watch_request::RequestUnion) -> Event {
    let request_union = Some(union);
    let item = StreamRequest::Watch(rpc::WatchRequest { request_union });
    Event::StreamItem { stream, item }
}

/// Returns the range response at a position in a transaction response.
pub fn range_in(response: &rpc::TxnResponse, at: usize) -> Option<&rpc::RangeResponse> {
    match response.responses.get(at)?.response.as_ref()? {
        rpc::response_op::Response::ResponseRange(range) => Some(range),
        _ => None,
    }
}

/// Returns the header of a response, if it has one.
pub fn header_of(response: &Response) -> Option<rpc::ResponseHeader> {
    match response {
        Response::Range(response) => response.header,
        Response::RangeChunk(chunk) => chunk.response.header,
        Response::Put(response) => response.header,
        Response::DeleteRange(response) => response.header,
        Response::Txn(response) => response.header,
        Response::LeaseGrant(response) => response.header,
        Response::LeaseRevoke(response) => response.header,
        Response::LeaseKeepAlive(response) => response.header,
        Response::LeaseTimeToLive(response) => response.header,
        Response::LeaseLeases(response) => response.header,
        Response::MemberList(response) => response.header,
        Response::MemberAdd(response) => response.header,
        Response::MemberRemove(response) => response.header,
        Response::MemberUpdate(response) => response.header,
        Response::MemberPromote(response) => response.header,
        Response::Alarm(response) => response.header,
        Response::Status(response) => response.header,
        Response::Hash(response) => response.header,
        Response::Revision(response) => response.header,
        Response::Prefixes(response) => response.header,
        Response::HashKv(response) => response.header,
        Response::Downgrade(response) => response.header,
        Response::Compact(response) => response.header,
        Response::Auth(response) => *response.clone().header(),
        Response::EncodedRange(_)
        | Response::EncodedTxn(_)
        | Response::Defragment(_)
        | Response::MoveLeader(_)
        | Response::Health
        | Response::Metrics(_)
        | responses!(Snapshot) => None,
    }
}

/// Returns the revision of a header, or 0 without a header.
pub fn revision_of(header: Option<&rpc::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Returns a revision relative to the last known one. Zero stays zero.
pub fn relative_revision(revision: i64, back: i64) -> i64 {
    match back {
        0 => 0,
        back => (revision - back).max(1),
    }
}

/// Encodes and decodes a request, as on the way from a client to a member.
pub fn round_trip(request: &Request) -> Request {
    fn reencode<M: Message + Default>(message: &M) -> M {
        M::decode(message.encode_to_vec().as_slice()).expect("encoded data decodes")
    }
    match request {
        Request::Range(range) => Request::Range(reencode(range)),
        Request::Put(put) => Request::Put(reencode(put)),
        Request::DeleteRange(delete) => Request::DeleteRange(reencode(delete)),
        Request::Txn(txn) => Request::Txn(reencode(txn)),
        Request::Compact(compact) => Request::Compact(reencode(compact)),
        Request::LeaseGrant(grant) => Request::LeaseGrant(reencode(grant)),
        Request::LeaseRevoke(revoke) => Request::LeaseRevoke(reencode(revoke)),
        Request::LeaseKeepAlive(lease) => Request::LeaseKeepAlive(reencode(lease)),
        Request::LeaseTimeToLive(lease) => Request::LeaseTimeToLive(reencode(lease)),
        other => other.clone(),
    }
}

/// Returns a request that passes through the log and changes nothing. The history does not need it.
pub fn write_without_effect() -> Request {
    Request::Alarm(rpc::AlarmRequest {
        action: rpc::alarm_request::AlarmAction::Activate.into(),
        ..Default::default()
    })
}
