//! Span attributes of requests, the same as in etcd.

use fated_core::{kernel::Request, requests};
use fated_proto::etcdserverpb::{
    PutRequest, RequestOp, TxnRequest, WatchCreateRequest, request_op::Request as Op,
};
use opentelemetry::KeyValue;

/// Maximum number of bytes of a key in an attribute. The queue of the exporter limits only the
/// number of spans, and any client can have its calls sampled, even if they are rejected.
const KEY_BYTES_MAX: usize = 1024;

/// Returns the span name and the attributes of a request, or `None` if etcd creates no span for it.
pub(super) fn for_request(request: &Request) -> Option<(&'static str, Vec<KeyValue>)> {
    Some(match request {
        Request::Range(range) => (
            "range",
            vec![
                text("range_begin", &range.key),
                text("range_end", &range.range_end),
                KeyValue::new("rev", range.revision),
                KeyValue::new("limit", range.limit),
                KeyValue::new("count_only", range.count_only),
                KeyValue::new("keys_only", range.keys_only),
            ],
        ),
        Request::RangeChunk(chunk) if chunk.after.is_some() => return None,
        Request::RangeChunk(chunk) => (
            "range_streaming",
            vec![
                text("range_begin", &chunk.request.key),
                text("range_end", &chunk.request.range_end),
                KeyValue::new("rev", chunk.request.revision),
                KeyValue::new("limit", chunk.request.limit),
                KeyValue::new("count_only", chunk.request.count_only),
            ],
        ),
        Request::Put(put) => ("put", vec![text("key", &put.key)]),
        Request::DeleteRange(range) => (
            "delete_range",
            vec![
                text("range_begin", &range.key),
                text("range_end", &range.range_end),
            ],
        ),
        Request::Txn(txn) => ("txn", transaction(txn)),
        Request::Compact(compaction) => (
            "compact",
            vec![
                KeyValue::new("is_physical", compaction.physical),
                KeyValue::new("rev", compaction.revision),
            ],
        ),
        Request::LeaseGrant(grant) => (
            "lease_grant",
            vec![
                KeyValue::new("id", grant.id),
                KeyValue::new("ttl", grant.ttl),
            ],
        ),
        Request::LeaseRevoke(revoke) => ("lease_revoke", vec![KeyValue::new("id", revoke.id)]),
        Request::LeaseKeepAlive(renew) => ("lease_renew", vec![KeyValue::new("id", renew.id)]),
        Request::LeaseTimeToLive(_)
        | Request::LeaseLeases(_)
        | requests!(Cluster | Maintenance | Snapshot | Auth | Internal) => return None,
    })
}

fn transaction(txn: &TxnRequest) -> Vec<KeyValue> {
    let mut compared = txn.compare.iter().map(|compare| compare.key.as_ref());
    let compared: Option<&[u8]> = compared.find(|key: &&[u8]| !key.is_empty());
    let ops = || txn.success.iter().filter_map(|op| op.request.as_ref());
    let key = ops().filter_map(op_key).find(|key| !key.is_empty());
    let lease = ops().find_map(as_put).map_or(-1, |put| put.lease);
    let length = |list: usize| i64::try_from(list).unwrap_or(i64::MAX);
    vec![
        text("compare_first_key", compared.unwrap_or_default()),
        text("success_first_key", key.unwrap_or_default()),
        KeyValue::new("success_first_type", ops().next().map_or("", kind)),
        KeyValue::new("success_first_lease", lease),
        KeyValue::new("compare_len", length(txn.compare.len())),
        KeyValue::new("success_len", length(txn.success.len())),
        KeyValue::new("failure_len", length(txn.failure.len())),
        KeyValue::new(
            "read_only",
            only_reads(&txn.success) && only_reads(&txn.failure),
        ),
    ]
}

/// Returns the attributes of a watch in normalized form: an empty key becomes the first key, and a
/// range end of one zero byte becomes empty.
pub(super) fn watch(create: &WatchCreateRequest) -> Vec<KeyValue> {
    let key: &[u8] = match create.key.is_empty() {
        true => b"\0",
        false => &create.key,
    };
    let range_end: &[u8] = match &create.range_end[..] == b"\0" {
        true => b"",
        false => &create.range_end,
    };
    vec![
        text("key", key),
        text("range_end", range_end),
        KeyValue::new("start_rev", create.start_revision),
        KeyValue::new("progress_notify", create.progress_notify),
        KeyValue::new("prev_kv", create.prev_kv),
        KeyValue::new("fragment", create.fragment),
    ]
}

fn kind(op: &Op) -> &'static str {
    match op {
        Op::RequestPut(_) => "put",
        Op::RequestRange(_) => "range",
        Op::RequestDeleteRange(_) => "delete_range",
        Op::RequestTxn(_) => "txn",
    }
}

fn op_key(op: &Op) -> Option<&[u8]> {
    match op {
        Op::RequestPut(put) => Some(&put.key),
        Op::RequestRange(range) => Some(&range.key),
        Op::RequestDeleteRange(range) => Some(&range.key),
        Op::RequestTxn(_) => None,
    }
}

fn as_put(op: &Op) -> Option<&PutRequest> {
    match op {
        Op::RequestPut(put) => Some(put),
        Op::RequestRange(_) | Op::RequestDeleteRange(_) | Op::RequestTxn(_) => None,
    }
}

fn only_reads(ops: &[RequestOp]) -> bool {
    let reads = |op: &RequestOp| matches!(op.request, Some(Op::RequestRange(_)));
    ops.iter().all(reads)
}

/// Converts bytes to a text attribute. Long keys are truncated, and invalid UTF-8 is replaced.
fn text(name: &'static str, bytes: &[u8]) -> KeyValue {
    let bytes = &bytes[..bytes.len().min(KEY_BYTES_MAX)];
    KeyValue::new(name, String::from_utf8_lossy(bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_keys_are_truncated() {
        assert_eq!(text("key", b"short").value.as_str(), "short");
        let long = text("key", &[b'k'; 2 * KEY_BYTES_MAX]);
        assert_eq!(long.value.as_str().len(), KEY_BYTES_MAX);
    }
}
