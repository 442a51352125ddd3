//! Cache of responses to reads, used for serializable reads.
//!
//! Invariants: a cached response never hides a write made through this proxy. A response is
//! returned only to clients with the token for which it was read. No response is older than
//! `PROXY_CACHE_MILLIS_MAX`.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use fated_core::{
    bound,
    kernel::{Instant, TokenDigest, limits},
    mutant,
    mvcc::RECORD_OVERHEAD_BYTES,
};
use fated_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op, response_op,
};
use prost::Message;

const AGE_MAX: Duration = Duration::from_millis(limits::PROXY_CACHE_MILLIS_MAX);
/// Size of the keys of a read or write that the cache keeps. `order` and `written` do not count
/// towards its size, and also keep the keys of requests without a cached response.
const KEY_BYTES_MAX: usize = 4096;
/// Number of writes above which a transaction empties the cache. Each write visits all responses.
const TXN_WRITES_MAX: usize = 16;

/// Token digest of the client, and the encoded request.
pub(super) type CacheKey = (Option<TokenDigest>, Bytes);

/// Cache of read responses.
#[derive(Debug, Default)]
pub(super) struct Cache {
    entries: BTreeMap<CacheKey, CacheEntry>,
    /// Entries in the order in which they were added.
    order: VecDeque<(Instant, CacheKey)>,
    bytes: usize,
    /// Latest writes with their revisions.
    written: VecDeque<(i64, CacheSpan)>,
    /// Highest revision of the writes that are not in `written`.
    evicted_revision: i64,
    /// Time of the latest write whose revision is unknown.
    unknown_write_at: Option<Instant>,
    /// Number of reads served from the cache.
    pub hits: u64,
    /// Number of serializable reads not found in the cache.
    pub misses: u64,
}

#[derive(Debug)]
struct CacheEntry {
    response: RangeResponse,
    span: CacheSpan,
    since: Instant,
    bytes: usize,
}

/// Range of keys, or a single key if `end` is empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct CacheSpan {
    key: Bytes,
    end: Bytes,
}

impl CacheSpan {
    /// Span of all keys.
    pub const ALL: Self = Self {
        key: Bytes::new(),
        end: Bytes::from_static(b"\0"),
    };

    /// Creates a span from the fields of a request.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        Self {
            key: Bytes::copy_from_slice(key),
            end: Bytes::copy_from_slice(range_end),
        }
    }

    fn reaches(&self, key: &[u8]) -> bool {
        match &self.end[..] {
            b"" => *key == self.key[..],
            b"\0" => true,
            end => key < end,
        }
    }

    fn overlaps(&self, other: &Self) -> bool {
        match self.key <= other.key {
            true => self.reaches(&other.key),
            false => other.reaches(&self.key),
        }
    }
}

/// Returns the cache key of a request. Linearizable and serializable reads share an entry.
pub(super) fn cache_key(token: Option<TokenDigest>, request: &RangeRequest) -> CacheKey {
    let mut request = request.clone();
    request.serializable = true;
    (token, request.encode_to_vec().into())
}

impl Cache {
    /// Returns the number of cached responses.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the cached response to a serializable read, unless it is older than `revision_min`.
    pub fn get(
        &mut self,
        key: &CacheKey,
        revision_min: i64,
        now: Instant,
    ) -> Option<RangeResponse> {
        if !mutant!("proxy-serves-expired-responses") {
            self.evict_expired(now);
        }
        let revision = |entry: &CacheEntry| entry.response.header.map_or(0, |it| it.revision);
        let found = self
            .entries
            .get(key)
            .filter(|entry| revision(entry) >= revision_min);
        match found {
            Some(_) => self.hits += 1,
            None => self.misses += 1,
        }
        found.map(|entry| entry.response.clone())
    }

    /// Removes all responses and writes, because their revisions belong to another history.
    pub fn clear(&mut self) {
        *self = Self {
            hits: self.hits,
            misses: self.misses,
            ..Self::default()
        };
    }

    /// Removes expired entries.
    fn evict_expired(&mut self, now: Instant) {
        while let Some((since, key)) = self.order.pop_front_if(|(at, _)| now.since(*at) >= AGE_MAX)
        {
            self.drop_if(&key, |entry| entry.since == since);
        }
    }

    fn drop_if(&mut self, key: &CacheKey, drops: impl FnOnce(&CacheEntry) -> bool) {
        if self.entries.get(key).is_some_and(drops)
            && let Some(entry) = self.entries.remove(key)
        {
            self.bytes -= entry.bytes;
        }
    }

    /// Caches the response to a read, unless a later write through this proxy may have changed it.
    pub fn add(
        &mut self,
        key: CacheKey,
        request: &RangeRequest,
        response: &RangeResponse,
        now: Instant,
    ) {
        if key.1.len() > bound!("proxy key_bytes", KEY_BYTES_MAX) {
            return;
        }
        let span = CacheSpan::new(&request.key, &request.range_end);
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let hidden =
            |(written, where_): &(i64, CacheSpan)| *written > revision && where_.overlaps(&span);
        let is_old = revision < self.evicted_revision || self.written.iter().any(hidden);
        let bytes =
            response.encoded_len() + response.kvs.len() * RECORD_OVERHEAD_BYTES + key.1.len();
        if is_old || bytes > bound!(limits::PROXY_CACHE_BYTES_MAX) / 8 {
            return;
        }
        self.evict_expired(now);
        self.drop_if(&key, |_| true);
        while self.entries.len() >= bound!(limits::PROXY_CACHE_RESPONSES_MAX)
            || self.bytes + bytes > bound!(limits::PROXY_CACHE_BYTES_MAX)
        {
            let Some((since, oldest)) = self.order.pop_front() else {
                break;
            };
            self.drop_if(&oldest, |entry| entry.since == since);
        }
        let entry = CacheEntry {
            response: response.clone(),
            span,
            since: now,
            bytes,
        };
        self.bytes += bytes;
        self.order.push_back((now, key.clone()));
        self.entries.insert(key, entry);
    }

    /// Records a write at this revision and removes the cached responses that it affects.
    pub fn on_written(&mut self, span: CacheSpan, revision: i64) {
        if !mutant!("proxy-forgets-its-own-writes") {
            let bytes = &mut self.bytes;
            self.entries.retain(|_, entry| {
                let stays = !entry.span.overlaps(&span);
                *bytes -= if stays { 0 } else { entry.bytes };
                stays
            });
        }
        if span.key.len() + span.end.len() > bound!("proxy key_bytes", KEY_BYTES_MAX) {
            self.evicted_revision = self.evicted_revision.max(revision);
            return;
        }
        self.written.push_back((revision, span));
        if self.written.len() > bound!(limits::PROXY_WRITES_MAX)
            && let Some((revision, _)) = self.written.pop_front()
        {
            self.evicted_revision = self.evicted_revision.max(revision);
        }
    }

    /// Removes all responses because of a write whose response, and thus its revision, was dropped.
    pub fn on_unknown_write(&mut self, now: Instant) {
        self.entries.clear();
        self.order.clear();
        self.bytes = 0;
        self.unknown_write_at = Some(now);
    }

    /// Returns true if a read that was sent at this time follows all writes of unknown revision.
    pub fn follows_unknown_writes(&self, sent_at: Instant) -> bool {
        self.unknown_write_at.is_none_or(|at| at < sent_at)
    }

    /// Records all writes of a transaction. The keys of failed compares count as written, because
    /// the client reads them again, and would repeat its transaction until their responses expire.
    pub fn on_txn(&mut self, request: &TxnRequest, response: &TxnResponse, revision: i64) {
        let mut spans = Vec::new();
        Self::collect_writes(request, response, &mut spans);
        if spans.len() > TXN_WRITES_MAX {
            spans = vec![CacheSpan::ALL];
        }
        for span in spans {
            self.on_written(span, revision);
        }
    }

    fn collect_writes(request: &TxnRequest, response: &TxnResponse, spans: &mut Vec<CacheSpan>) {
        let ops = match response.succeeded {
            true => &request.success,
            false => &request.failure,
        };
        if !response.succeeded {
            let compares = request.compare.iter();
            spans.extend(compares.map(|it| CacheSpan::new(&it.key, &it.range_end)));
        }
        for (RequestOp { request }, answer) in ops.iter().zip(&response.responses) {
            match (request, &answer.response) {
                (Some(request_op::Request::RequestPut(put)), _) => {
                    spans.push(CacheSpan::new(&put.key, &Bytes::new()));
                }
                (Some(request_op::Request::RequestDeleteRange(delete)), _) => {
                    spans.push(CacheSpan::new(&delete.key, &delete.range_end));
                }
                (
                    Some(request_op::Request::RequestTxn(inner)),
                    Some(response_op::Response::ResponseTxn(answer)),
                ) => Self::collect_writes(inner, answer, spans),
                (Some(request_op::Request::RequestRange(_)), _)
                | (Some(request_op::Request::RequestTxn(_)), _)
                | (None, _) => {}
            }
        }
    }

    /// Asserts all invariants.
    pub fn check(&self) {
        let bytes: usize = self.entries.values().map(|entry| entry.bytes).sum();
        assert_eq!(bytes, self.bytes, "the cache size must match its entries");
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::{
        etcdserverpb::{PutRequest, ResponseHeader, ResponseOp},
        mvccpb::KeyValue,
    };

    use super::*;

    /// Goal: the cache keeps no long key, and a write with one still rejects earlier responses.
    #[test]
    fn long_keys_are_not_kept() {
        let (mut cache, long) = (Cache::default(), Bytes::from(vec![b'k'; 5000]));
        cache.on_written(CacheSpan::new(&long, &Bytes::new()), 5);
        assert!(cache.written.is_empty());
        let short = Bytes::from_static(b"k");
        for (key, revision, cached) in [(long, 5, 0), (short.clone(), 4, 0), (short, 5, 1)] {
            let request = RangeRequest {
                key,
                range_end: Bytes::from_static(b"l"),
                ..RangeRequest::default()
            };
            let response = RangeResponse {
                header: Some(ResponseHeader {
                    revision,
                    ..ResponseHeader::default()
                }),
                ..RangeResponse::default()
            };
            cache.add(
                cache_key(None, &request),
                &request,
                &response,
                Instant::ZERO,
            );
            assert_eq!(cache.order.len(), cached);
        }
    }

    #[test]
    fn short_records_count_with_their_memory() {
        let (mut cache, request) = (Cache::default(), RangeRequest::default());
        let response = RangeResponse {
            kvs: vec![KeyValue::default(); 1000],
            ..RangeResponse::default()
        };
        let key = cache_key(None, &request);
        cache.add(key, &request, &response, Instant::ZERO);
        assert!(cache.bytes >= 1000 * size_of::<KeyValue>());
    }

    #[test]
    fn a_large_transaction_is_one_write_of_all_keys() {
        let request = Some(request_op::Request::RequestPut(PutRequest::default()));
        let request = TxnRequest {
            failure: vec![RequestOp { request }; 100],
            ..TxnRequest::default()
        };
        let response = TxnResponse {
            responses: vec![ResponseOp::default(); 100],
            ..TxnResponse::default()
        };
        let mut cache = Cache::default();
        cache.on_txn(&request, &response, 5);
        assert_eq!(cache.written, [(5, CacheSpan::ALL)]);
    }
}
