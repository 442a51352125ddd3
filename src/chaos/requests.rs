//! Classifies requests by the errors that etcd may return for them, and names them for the summary.

use bytes::Bytes;
use fated_core::{
    kernel::{ApiError, LeaseId, Request, Response},
    requests,
};
use fated_proto::etcdserverpb::{TxnRequest, request_op::Request as TxnOperation};

use crate::script::Moment;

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

/// The parts of a request by which faults select it.
pub(crate) struct CallContent {
    pub class: CallClass,
    pub moment: Moment,
    /// First key; empty for a request without one.
    pub key: Bytes,
    /// Short description.
    pub text: String,
    /// Key that the request attaches to a lease.
    pub leased: Option<(Bytes, LeaseId)>,
}

/// Returns `None` for local reads, which do not fail on a running member, and for administration.
pub(crate) fn classify(request: &Request) -> Option<CallContent> {
    use CallClass::{Read, Renewal, Write};
    let keyed = |class, moment: Moment, key: &Bytes| {
        let text = format!("{} {}", moment.noun(), key_text(key));
        (class, moment, key.clone(), text)
    };
    let plain = |class, moment, text| (class, moment, Bytes::new(), text);
    let (class, moment, key, text) = match request {
        Request::Range(range) if range.serializable => return None,
        Request::Range(range) => keyed(Read, Moment::Get, &range.key),
        Request::Put(put) => keyed(Write, Moment::Put, &put.key),
        Request::DeleteRange(delete) => keyed(Write, Moment::Delete, &delete.key),
        Request::Txn(txn) => keyed(txn_class(txn)?, Moment::Txn, &first_key(txn)),
        Request::Compact(it) => plain(Write, Moment::Compact, format!("compact {}", it.revision)),
        Request::LeaseGrant(it) => {
            plain(Write, Moment::LeaseGrant, format!("lease grant {}", it.ttl))
        }
        Request::LeaseRevoke(it) => plain(
            Write,
            Moment::LeaseRevoke,
            format!("lease revoke {}", it.id),
        ),
        Request::LeaseTimeToLive(it) => plain(
            Read,
            Moment::LeaseTtl,
            format!("lease timetolive {}", it.id),
        ),
        Request::LeaseKeepAlive(it) => {
            let text = format!("lease keep-alive {}", it.id);
            plain(Renewal(LeaseId::new(it.id)), Moment::Renewal, text)
        }
        Request::RangeChunk(_)
        | Request::LeaseLeases(_)
        | requests!(Cluster | Maintenance | Snapshot | Auth | Internal) => return None,
    };
    let put = if let Request::Txn(txn) = request {
        operations(txn).find_map(|operation| match operation {
            TxnOperation::RequestPut(put) if put.lease != 0 => Some(put),
            _ => None,
        })
    } else if let Request::Put(put) = request {
        Some(put).filter(|put| put.lease != 0)
    } else {
        None
    };
    Some(CallContent {
        class,
        moment,
        key,
        text,
        leased: put.map(|put| (put.key.clone(), LeaseId::new(put.lease))),
    })
}

/// Returns the revision of a put, a deletion of a key, or a transaction whose conditions have held.
pub(crate) fn applied_revision(response: &Response) -> Option<i64> {
    let header = match response {
        Response::Put(put) => put.header,
        Response::DeleteRange(delete) if delete.deleted > 0 => delete.header,
        Response::Txn(txn) if txn.succeeded => txn.header,
        Response::EncodedTxn(txn) if txn.rest.succeeded => txn.rest.header,
        _ => None,
    };
    header.map(|header| header.revision)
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

fn first_key(txn: &TxnRequest) -> Bytes {
    match operations(txn).next() {
        Some(TxnOperation::RequestRange(range)) => range.key.clone(),
        Some(TxnOperation::RequestPut(put)) => put.key.clone(),
        Some(TxnOperation::RequestDeleteRange(delete)) => delete.key.clone(),
        Some(TxnOperation::RequestTxn(nested)) => first_key(nested),
        None => Bytes::new(),
    }
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &TxnOperation> {
    let all = txn.success.iter().chain(&txn.failure);
    all.filter_map(|operation| operation.request.as_ref())
}
