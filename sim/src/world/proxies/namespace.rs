//! Undoes the namespace of the proxy at the members, so that all clients share their keys. A key
//! that the proxy does not translate then causes a wrong response.

use bytes::Bytes;
use fated_core::kernel::{Request, Response};
use fated_proto::{
    etcdserverpb::{TxnRequest, TxnResponse, request_op, response_op},
    mvccpb::KeyValue,
};

pub(super) const PREFIX: &[u8] = b"ns\xff";
const PREFIX_END: &[u8] = b"nt";

/// Removes the prefix from a range. A range without it gets another key.
pub(super) fn strip_range(key: &mut Bytes, end: &mut Bytes) {
    let strip = |key: &[u8]| Bytes::copy_from_slice(key.strip_prefix(PREFIX).unwrap_or(b"outside"));
    *key = strip(key);
    *end = match &end[..] {
        b"" => return,
        PREFIX_END => Bytes::from_static(b"\0"),
        end => strip(end),
    };
}

pub(super) fn strip_request(request: &mut Request) {
    match request {
        Request::Range(it) => strip_range(&mut it.key, &mut it.range_end),
        Request::Put(it) => strip_range(&mut it.key, &mut Bytes::new()),
        Request::DeleteRange(it) => strip_range(&mut it.key, &mut it.range_end),
        Request::Txn(it) => strip_txn(it),
        _ => {}
    }
}

fn strip_txn(txn: &mut TxnRequest) {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};
    (txn.compare.iter_mut()).for_each(|it| strip_range(&mut it.key, &mut it.range_end));
    for op in (txn.success.iter_mut().chain(&mut txn.failure)).flat_map(|op| &mut op.request) {
        match op {
            RequestRange(it) => strip_range(&mut it.key, &mut it.range_end),
            RequestPut(it) => strip_range(&mut it.key, &mut Bytes::new()),
            RequestDeleteRange(it) => strip_range(&mut it.key, &mut it.range_end),
            RequestTxn(it) => strip_txn(it),
        }
    }
}

pub(super) fn prefix_pairs<'a>(pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
    (pairs.into_iter()).for_each(|it| it.key = [PREFIX, &it.key].concat().into());
}

pub(super) fn prefix_response(response: &mut Response) {
    match response {
        Response::Range(it) => prefix_pairs(&mut it.kvs),
        Response::Put(it) => prefix_pairs(&mut it.prev_kv),
        Response::DeleteRange(it) => prefix_pairs(&mut it.prev_kvs),
        Response::Txn(it) => prefix_txn(it),
        Response::LeaseTimeToLive(it) => {
            (it.keys.iter_mut()).for_each(|key| *key = [PREFIX, key].concat().into());
            it.keys.push(Bytes::from_static(b"outside"));
        }
        _ => {}
    }
}

fn prefix_txn(txn: &mut TxnResponse) {
    use response_op::Response::{ResponseDeleteRange, ResponsePut, ResponseRange, ResponseTxn};
    for op in txn.responses.iter_mut().flat_map(|op| &mut op.response) {
        match op {
            ResponseRange(it) => prefix_pairs(&mut it.kvs),
            ResponsePut(it) => prefix_pairs(&mut it.prev_kv),
            ResponseDeleteRange(it) => prefix_pairs(&mut it.prev_kvs),
            ResponseTxn(it) => prefix_txn(it),
        }
    }
}
