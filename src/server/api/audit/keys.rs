//! Copies the keys of a request for the audit log. A reference to the client's message would keep
//! its whole receive buffer in memory.

use bytes::Bytes;
use fated_core::kernel::{AuthRequest, Request};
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
        // The line is that of the inner request, and its outcome has the error.
        Request::Invalid(_, inner) => without_values(inner),
        other => with_copied_bytes(other.clone()),
    }
}

/// Copies the fields that are slices of the client's message. The limit of the queue does not count
/// the rest of that message, such as unknown fields.
fn with_copied_bytes(mut request: Request) -> Request {
    let fields = match &mut request {
        Request::RangeChunk(chunk) => vec![&mut chunk.request.key, &mut chunk.request.range_end],
        Request::Prefixes(count) => vec![&mut count.prefix, &mut count.delimiter, &mut count.from],
        Request::Auth(AuthRequest::RoleGrantPermission(grant)) => match &mut grant.perm {
            Some(granted) => vec![&mut granted.key, &mut granted.range_end],
            None => Vec::new(),
        },
        Request::Auth(AuthRequest::RoleRevokePermission(revoke)) => {
            vec![&mut revoke.key, &mut revoke.range_end]
        }
        _ => Vec::new(),
    };
    for field in fields {
        *field = copy(field);
    }
    request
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

#[cfg(test)]
mod tests {
    use fated_core::kernel::{ApiError, RangeChunk};
    use fated_proto::{
        authpb::Permission,
        etcdserverpb::{AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest},
        fated::inspect::PrefixesRequest,
    };

    use super::*;

    #[test]
    fn a_copy_keeps_no_slice_of_the_message() {
        let message = Bytes::from(vec![b'k'; 100]);
        let slice = || message.slice(..1);
        let range = || RangeRequest {
            key: slice(),
            range_end: slice(),
            ..Default::default()
        };
        let grant = AuthRoleGrantPermissionRequest {
            name: String::new(),
            perm: Some(Permission {
                perm_type: 0,
                key: slice(),
                range_end: slice(),
            }),
        };
        let revoke = AuthRoleRevokePermissionRequest {
            role: String::new(),
            key: slice(),
            range_end: slice(),
        };
        let requests = [
            Request::Invalid(ApiError::RequestTooLarge, Box::new(Request::Range(range()))),
            Request::RangeChunk(RangeChunk {
                request: range(),
                after: None,
                keys_max: 1,
            }),
            Request::Prefixes(PrefixesRequest {
                prefix: slice(),
                delimiter: slice(),
                from: slice(),
            }),
            Request::Auth(AuthRequest::RoleGrantPermission(grant)),
            Request::Auth(AuthRequest::RoleRevokePermission(revoke)),
        ];
        let _copies = requests.map(|request| without_values(&request));
        assert!(message.is_unique());
    }
}
