//! Copies the keys of a request for the audit log. A reference to the client's message would keep
//! its whole receive buffer in memory.

use bytes::Bytes;
use fated_core::kernel::Request;
use fated_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};

/// Returns the request without its values.
pub fn without_values(request: &Request) -> Request {
    match request {
        Request::Range(range) => Request::Range(range_keys(range)),
        Request::Put(put) => Request::Put(put_key(put)),
        Request::DeleteRange(delete) => Request::DeleteRange(delete_keys(delete)),
        Request::Txn(txn) => Request::Txn(txn_keys(txn)),
        // Other requests are rare and small.
        other => other.clone(),
    }
}

fn copy(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

fn range_keys(range: &RangeRequest) -> RangeRequest {
    RangeRequest {
        key: copy(&range.key),
        range_end: copy(&range.range_end),
        ..Default::default()
    }
}

fn put_key(put: &PutRequest) -> PutRequest {
    PutRequest {
        key: copy(&put.key),
        ..Default::default()
    }
}

fn delete_keys(delete: &DeleteRangeRequest) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: copy(&delete.key),
        range_end: copy(&delete.range_end),
        ..Default::default()
    }
}

fn txn_keys(txn: &TxnRequest) -> TxnRequest {
    let compare = txn.compare.iter().map(|compare| Compare {
        key: copy(&compare.key),
        range_end: copy(&compare.range_end),
        ..Default::default()
    });
    let branch = |operations: &[RequestOp]| {
        let keys = operations.iter().map(|operation| {
            let request = operation.request.as_ref().map(|request| match request {
                request_op::Request::RequestRange(range) => {
                    request_op::Request::RequestRange(range_keys(range))
                }
                request_op::Request::RequestPut(put) => {
                    request_op::Request::RequestPut(put_key(put))
                }
                request_op::Request::RequestDeleteRange(delete) => {
                    request_op::Request::RequestDeleteRange(delete_keys(delete))
                }
                request_op::Request::RequestTxn(txn) => {
                    request_op::Request::RequestTxn(txn_keys(txn))
                }
            });
            RequestOp { request }
        });
        keys.collect()
    };
    TxnRequest {
        compare: compare.collect(),
        success: branch(&txn.success),
        failure: branch(&txn.failure),
    }
}
