//! Cost of a request against the space quota, by etcd's rule: the bytes it may add plus an estimate
//! of the overhead. A request that cannot add data costs nothing, and only such requests are
//! admitted while the NOSPACE alarm is raised.

use fated_proto::etcdserverpb::{
    PutRequest, RequestOp, TxnRequest, request_op::Request as Operation,
};

use crate::mutant;

/// Estimated overhead of a key, in bytes.
const KEY_BYTES: u64 = 256;
/// Estimated size of a lease, in bytes.
pub const LEASE_BYTES: u64 = 64;

/// Returns the cost of a Put in bytes.
pub fn put(request: &PutRequest) -> u64 {
    KEY_BYTES + request.key.len() as u64 + request.value.len() as u64
}

/// Returns the cost of a Txn in bytes, which is that of its more expensive branch.
pub fn txn(request: &TxnRequest) -> u64 {
    let (success, failure) = (branch(&request.success), branch(&request.failure));
    if failure > success && !mutant!("else-branch-costs-nothing") {
        failure
    } else {
        success
    }
}

fn branch(operations: &[RequestOp]) -> u64 {
    let cost = |operation: &RequestOp| match &operation.request {
        Some(Operation::RequestPut(request)) => put(request),
        Some(Operation::RequestTxn(request)) => txn(request),
        Some(Operation::RequestRange(_) | Operation::RequestDeleteRange(_)) | None => 0,
    };
    operations.iter().map(cost).sum()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fated_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

    use super::*;

    fn operation(request: Operation) -> RequestOp {
        RequestOp {
            request: Some(request),
        }
    }

    fn put_request(key: &'static str, value: usize) -> PutRequest {
        PutRequest {
            key: Bytes::from_static(key.as_bytes()),
            value: vec![0; value].into(),
            ..Default::default()
        }
    }

    #[test]
    fn a_put_costs_its_bytes_and_an_overhead() {
        assert_eq!(put(&put_request("", 0)), 256);
        assert_eq!(put(&put_request("abc", 100)), 256 + 103);
    }

    #[test]
    fn a_txn_costs_as_much_as_its_larger_branch() {
        let deletes = [
            operation(Operation::RequestDeleteRange(DeleteRangeRequest::default())),
            operation(Operation::RequestRange(RangeRequest::default())),
            RequestOp { request: None },
        ];
        let free = TxnRequest {
            success: deletes.to_vec(),
            failure: deletes.to_vec(),
            ..Default::default()
        };
        assert_eq!(txn(&free), 0);
        let nested = TxnRequest {
            success: vec![operation(Operation::RequestTxn(free))],
            failure: vec![
                operation(Operation::RequestPut(put_request("a", 9))),
                operation(Operation::RequestPut(put_request("b", 9))),
            ],
            ..Default::default()
        };
        assert_eq!(txn(&nested), 2 * 266);
        let expensive = TxnRequest {
            success: vec![
                operation(Operation::RequestTxn(nested)),
                operation(Operation::RequestPut(put_request("c", 0))),
            ],
            failure: vec![operation(Operation::RequestPut(put_request("d", 700)))],
            ..Default::default()
        };
        assert_eq!(txn(&expensive), 957);
    }
}
