//! Classifies requests by the errors that etcd may return for them, and names them for the summary.

use fated_core::{
    kernel::{ApiError, LeaseId, Request},
    requests,
};
use fated_proto::etcdserverpb::{TxnRequest, request_op::Request as TxnOperation};

/// Bytes of a key that the summary shows.
const KEY_BYTES_MAX: usize = 60;

/// Class of a request that may start a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallClass {
    /// A read that needs a quorum.
    Read,
    /// A request that goes through the log.
    Write,
    Renewal(LeaseId),
}

impl CallClass {
    /// Returns the error of a member without a leader. Unless the client requires a leader, etcd
    /// waits for one until the request times out.
    pub fn leaderless_error(self, requires_leader: bool) -> ApiError {
        match self {
            _ if requires_leader => ApiError::NoLeader,
            Self::Write => ApiError::TimeoutDueToLeaderFail,
            Self::Read | Self::Renewal(_) => ApiError::Timeout,
        }
    }
}

/// Returns the class and a short description. Returns `None` for local reads, which do not fail on
/// a running member, and for administration.
pub(crate) fn classify(request: &Request) -> Option<(CallClass, String)> {
    use CallClass::{Read, Renewal, Write};
    Some(match request {
        Request::Range(range) if range.serializable => return None,
        Request::Range(range) => (Read, format!("get {}", key_text(&range.key))),
        Request::Put(put) => (Write, format!("put {}", key_text(&put.key))),
        Request::DeleteRange(delete) => (Write, format!("delete {}", key_text(&delete.key))),
        Request::Txn(txn) => (txn_class(txn)?, format!("txn {}", key_text(first_key(txn)))),
        Request::Compact(compact) => (Write, format!("compact {}", compact.revision)),
        Request::LeaseGrant(grant) => (Write, format!("lease grant {}", grant.ttl)),
        Request::LeaseRevoke(lease) => (Write, format!("lease revoke {}", lease.id)),
        Request::LeaseTimeToLive(lease) => (Read, format!("lease timetolive {}", lease.id)),
        Request::LeaseKeepAlive(lease) => {
            let text = format!("lease keep-alive {}", lease.id);
            (Renewal(LeaseId::new(lease.id)), text)
        }
        Request::RangeChunk(_)
        | Request::LeaseLeases(_)
        | requests!(Cluster | Maintenance | Snapshot | Auth | Internal) => return None,
    })
}

/// Returns the start of a key in quotes, without control characters.
pub(crate) fn key_text(key: &[u8]) -> String {
    let (start, rest) = key.split_at(key.len().min(KEY_BYTES_MAX));
    let ellipsis = if rest.is_empty() { "" } else { "..." };
    format!("\"{}{ellipsis}\"", start.escape_ascii())
}

fn txn_class(txn: &TxnRequest) -> Option<CallClass> {
    let mut class = None;
    for operation in operations(txn) {
        let TxnOperation::RequestRange(range) = operation else {
            return Some(CallClass::Write);
        };
        if !range.serializable {
            class = Some(CallClass::Read);
        }
    }
    class
}

fn first_key(txn: &TxnRequest) -> &[u8] {
    match operations(txn).next() {
        Some(TxnOperation::RequestRange(range)) => &range.key,
        Some(TxnOperation::RequestPut(put)) => &put.key,
        Some(TxnOperation::RequestDeleteRange(delete)) => &delete.key,
        Some(TxnOperation::RequestTxn(nested)) => first_key(nested),
        None => &[],
    }
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &TxnOperation> {
    let all = txn.success.iter().chain(&txn.failure);
    all.filter_map(|operation| operation.request.as_ref())
}
