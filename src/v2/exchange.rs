//! The `Exchange` trait, and the requests and decoders that all exchanges share.

use bytes::Bytes;
use fated_core::kernel::{ApiError, Request, Response};
use fated_proto::{
    etcdserverpb::{
        Compare, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareTarget, TargetUnion},
        request_op, response_op,
    },
    fated::v2::{Head, Node},
    mvccpb::KeyValue,
};
use prost::Message;

use super::{
    Error, layout,
    tree::{Lookup, TreeView},
};

/// Highest index that a valid record can have. No tree reaches it, and additions to it cannot
/// overflow.
pub(super) const INDEX_MAX: u64 = u64::MAX / 2;

/// Next step of an exchange.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are requests")]
pub enum ExchangeStep<T> {
    /// Send this request to the core and pass its response to the next call of `turn`.
    Ask(Request),
    /// The exchange is complete.
    End(Result<T, ExchangeError>),
}

/// Reason why an exchange has no result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ExchangeError {
    /// The v2 API rejects the request.
    Tree(Error),
    /// The core returned an error. A write may have been applied nevertheless.
    Store(ApiError),
    /// This key contains a value that is not a valid record of the tree.
    Damaged(Bytes),
}

/// An operation that takes several requests to the core.
pub trait Exchange {
    /// Result of the operation.
    type End;

    /// Returns the next step. The argument is the response to the previous request, and `None` in
    /// the first call.
    fn turn(&mut self, reply: Option<Result<Response, ApiError>>) -> ExchangeStep<Self::End>;
}

/// Returns the response to a transaction, or the failure that ends the exchange.
pub(super) fn txn_response(
    reply: Result<Response, ApiError>,
) -> Result<TxnResponse, ExchangeError> {
    match reply.map(Response::joined) {
        Ok(Response::Txn(response)) => Ok(response),
        Ok(_) => Err(ExchangeError::Store(ApiError::UnknownMethod)),
        Err(error) => Err(ExchangeError::Store(error)),
    }
}

/// Removes and returns the range response at index `position` of a transaction.
pub(super) fn range_at(txn: &mut TxnResponse, position: usize) -> RangeResponse {
    let response = txn
        .responses
        .get_mut(position)
        .and_then(|one| one.response.take());
    match response {
        Some(response_op::Response::ResponseRange(range)) => range,
        Some(
            response_op::Response::ResponsePut(_)
            | response_op::Response::ResponseDeleteRange(_)
            | response_op::Response::ResponseTxn(_),
        )
        | None => RangeResponse::default(),
    }
}

/// Decodes the value of a key.
pub(super) fn decoded<M: Message + Default>(kv: &KeyValue) -> Result<M, ExchangeError> {
    M::decode(kv.value.clone()).map_err(|_| ExchangeError::Damaged(kv.key.clone()))
}

/// Decodes the index in the head.
pub(super) fn head_index(kv: &KeyValue) -> Result<u64, ExchangeError> {
    match decoded::<Head>(kv)?.index {
        index @ 0..=INDEX_MAX => Ok(index),
        _ => Err(ExchangeError::Damaged(kv.key.clone())),
    }
}

pub(super) fn range_op(range: RangeRequest) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestRange(range)),
    }
}

/// Creates a read-only transaction.
pub(super) fn reads(ops: Vec<RequestOp>) -> Request {
    Request::Txn(TxnRequest {
        success: ops,
        ..TxnRequest::default()
    })
}

/// Creates a read of one key.
pub(super) fn get(key: Bytes, serializable: bool) -> RequestOp {
    range_op(RangeRequest {
        key,
        serializable,
        ..RangeRequest::default()
    })
}

/// Creates reads of the head and then of each item of `lookups`.
pub(super) fn lookup_ops(lookups: &[Lookup], serializable: bool) -> Vec<RequestOp> {
    let head = get(Bytes::from_static(layout::HEAD.as_bytes()), serializable);
    let lookups = lookups.iter().map(|lookup| match lookup {
        Lookup::Node(path) => get(layout::node(path), serializable),
        Lookup::Children(directory) => {
            let (key, range_end) = layout::children(directory);
            range_op(RangeRequest {
                key,
                range_end,
                limit: 1,
                keys_only: true,
                serializable,
                ..RangeRequest::default()
            })
        }
    });
    std::iter::once(head).chain(lookups).collect()
}

/// Creates the condition that the key was last modified at `revision`. Zero requires that the key
/// does not exist.
pub(super) fn mod_revision_equals(key: Bytes, revision: i64) -> Compare {
    Compare {
        key,
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

impl TreeView {
    /// Decodes the responses to the reads of `lookup_ops`.
    pub fn read(lookups: &[Lookup], txn: &mut TxnResponse) -> Result<Self, ExchangeError> {
        let mut view = Self::default();
        if let Some(kv) = range_at(txn, 0).kvs.first() {
            view.index = head_index(kv)?;
            view.guard = kv.mod_revision;
        }
        for (position, lookup) in lookups.iter().enumerate() {
            let found = range_at(txn, position + 1);
            match lookup {
                Lookup::Node(path) => {
                    let node = found.kvs.first().map(decoded::<Node>).transpose()?;
                    view.nodes.insert(path.clone(), node);
                }
                Lookup::Children(path) => {
                    view.directories_with_children
                        .insert(path.clone(), !found.kvs.is_empty());
                }
            }
        }
        Ok(view)
    }
}
