//! Adds a prefix to all keys that is invisible to clients.
//!
//! Invariant: no request accesses a key outside of the prefix, and no response contains the prefix.

use bytes::{Bytes, BytesMut};
use fated_core::{
    kernel::{Request, Response},
    requests, responses,
};
use fated_proto::{
    etcdserverpb::{
        RequestOp, ResponseOp, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
        request_op, response_op,
    },
    mvccpb::KeyValue,
};

/// Prefix of all keys. Empty without a namespace.
#[derive(Clone, Debug)]
pub(super) struct Namespace(pub Bytes);

impl Namespace {
    fn prefixed_key(&self, key: &mut Bytes) {
        let mut whole = BytesMut::with_capacity(self.0.len() + key.len());
        whole.extend_from_slice(&self.0);
        whole.extend_from_slice(key);
        *key = whole.freeze();
    }

    /// Adds the prefix to a range. A range end of `\0` becomes the end of the namespace.
    fn range(&self, key: &mut Bytes, range_end: &mut Bytes) {
        match &range_end[..] {
            b"" => {}
            b"\0" => *range_end = self.end(),
            _ => self.prefixed_key(range_end),
        }
        self.prefixed_key(key);
    }

    /// Returns the first key after all keys with the prefix, or `\0` if there is none.
    pub fn end(&self) -> Bytes {
        let mut end = self.0.to_vec();
        while let Some(last) = end.pop() {
            if last < u8::MAX {
                end.push(last + 1);
                return end.into();
            }
        }
        Bytes::from_static(b"\0")
    }

    /// Adds the prefix to the keys of a request.
    pub fn add_prefix(&self, request: &mut Request) {
        if self.0.is_empty() {
            return;
        }
        match request {
            Request::Range(range) => self.range(&mut range.key, &mut range.range_end),
            Request::RangeChunk(chunk) => {
                self.range(&mut chunk.request.key, &mut chunk.request.range_end);
                if let Some(after) = &mut chunk.after {
                    self.prefixed_key(after);
                }
            }
            Request::Put(put) => self.prefixed_key(&mut put.key),
            Request::DeleteRange(delete) => self.range(&mut delete.key, &mut delete.range_end),
            Request::Txn(txn) => self.add_txn_prefix(txn),
            Request::Compact(_)
            | requests!(Lease | Cluster | Maintenance | Snapshot | Auth | Internal) => {}
        }
    }

    fn add_txn_prefix(&self, txn: &mut TxnRequest) {
        for compare in &mut txn.compare {
            self.range(&mut compare.key, &mut compare.range_end);
        }
        let ops = txn.success.iter_mut().chain(&mut txn.failure);
        for RequestOp { request } in ops {
            match request {
                Some(request_op::Request::RequestRange(range)) => {
                    self.range(&mut range.key, &mut range.range_end);
                }
                Some(request_op::Request::RequestPut(put)) => self.prefixed_key(&mut put.key),
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    self.range(&mut delete.key, &mut delete.range_end);
                }
                Some(request_op::Request::RequestTxn(txn)) => self.add_txn_prefix(txn),
                None => {}
            }
        }
    }

    /// Adds the prefix to the keys of a watch.
    pub fn add_watch_prefix(&self, create: &mut WatchCreateRequest) {
        if self.0.is_empty() {
            return;
        }
        if create.key.is_empty() {
            create.key = Bytes::from_static(b"\0");
        }
        self.range(&mut create.key, &mut create.range_end);
    }

    fn strip_key(&self, key: &mut Bytes) {
        if key.starts_with(&self.0) {
            *key = key.slice(self.0.len()..);
        }
    }

    fn strip_pairs<'a>(&self, strip_pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        strip_pairs
            .into_iter()
            .for_each(|pair| self.strip_key(&mut pair.key));
    }

    /// Removes the prefix from the keys of a response.
    pub fn strip_prefix(&self, response: &mut Response) {
        if self.0.is_empty() {
            return;
        }
        match response {
            Response::Range(range) => self.strip_pairs(&mut range.kvs),
            Response::RangeChunk(chunk) => self.strip_pairs(&mut chunk.response.kvs),
            Response::Put(put) => self.strip_pairs(&mut put.prev_kv),
            Response::DeleteRange(delete) => self.strip_pairs(&mut delete.prev_kvs),
            Response::Txn(txn) => self.strip_txn_prefix(txn),
            Response::LeaseTimeToLive(lease) => {
                lease.keys.retain(|key| key.starts_with(&self.0));
                lease.keys.iter_mut().for_each(|key| self.strip_key(key));
            }
            // Encoded responses occur only within a member.
            Response::EncodedRange(_)
            | Response::EncodedTxn(_)
            | Response::Compact(_)
            | Response::LeaseGrant(_)
            | Response::LeaseRevoke(_)
            | Response::LeaseKeepAlive(_)
            | Response::LeaseLeases(_)
            | responses!(Cluster | Maintenance | Snapshot | Auth | Internal) => {}
        }
    }

    fn strip_txn_prefix(&self, txn: &mut TxnResponse) {
        for ResponseOp { response } in &mut txn.responses {
            match response {
                Some(response_op::Response::ResponseRange(range)) => {
                    self.strip_pairs(&mut range.kvs)
                }
                Some(response_op::Response::ResponsePut(put)) => self.strip_pairs(&mut put.prev_kv),
                Some(response_op::Response::ResponseDeleteRange(delete)) => {
                    self.strip_pairs(&mut delete.prev_kvs);
                }
                Some(response_op::Response::ResponseTxn(txn)) => self.strip_txn_prefix(txn),
                None => {}
            }
        }
    }

    /// Removes the prefix from the keys of watch events.
    pub fn strip_watch_prefix(&self, response: &mut WatchResponse) {
        if self.0.is_empty() {
            return;
        }
        for event in &mut response.events {
            self.strip_pairs(&mut event.kv);
            self.strip_pairs(&mut event.prev_kv);
        }
    }
}
