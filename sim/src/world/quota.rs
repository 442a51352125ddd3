//! Computes the quota cost of requests, independently of the members.

use fated_core::kernel::Request;
use fated_proto::{etcdserverpb as rpc, etcdserverpb::request_op::Request as Operation};

/// Space that etcd charges for a key in addition to its bytes. [`LEASE_BYTES`] is the charge for a
/// lease.
const KEY_BYTES: u64 = 256;

const LEASE_BYTES: u64 = 64;

/// Returns the quota cost of a request by the documented rule of etcd, or `None` if it is never
/// rejected for lack of space.
pub fn cost(request: &Request) -> Option<u64> {
    match request {
        Request::Put(request) => Some(cost_of_put(request)),
        Request::Txn(request) => Some(cost_of_txn(request)),
        Request::LeaseGrant(_) => Some(LEASE_BYTES),
        _ => None,
    }
}

fn cost_of_put(put: &rpc::PutRequest) -> u64 {
    KEY_BYTES + (put.key.len() + put.value.len()) as u64
}

/// Returns the cost of the more expensive branch.
fn cost_of_txn(txn: &rpc::TxnRequest) -> u64 {
    let branch = |operations: &[rpc::RequestOp]| {
        let mut sum = 0;
        for operation in operations {
            sum += match &operation.request {
                Some(Operation::RequestPut(put)) => cost_of_put(put),
                Some(Operation::RequestTxn(inner)) => cost_of_txn(inner),
                Some(Operation::RequestRange(_) | Operation::RequestDeleteRange(_)) | None => 0,
            };
        }
        sum
    };
    branch(&txn.success).max(branch(&txn.failure))
}

/// Returns true if a branch of the transaction writes.
pub fn needs_space(txn: &rpc::TxnRequest) -> bool {
    cost_of_txn(txn) > 0
}
