//! Estimates the memory of requests and watches for the account of their connection.
//!
//! The buffers of hyper, tonic and the core are not visible here, so their sizes are derived from
//! the data that passes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use fated_http2::{
    framing::{PREFIX_BYTES, read_prefix},
    limits::HEADER_FIELD_BYTES,
};
use fated_proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest, WatchCreateRequest, WatchResponse,
    request_op::Request as Operation,
};
use http::HeaderMap;
use http_body_util::BodyExt;
use tonic::body::Body;

use super::memory::MemoryCharge;

/// Size up to which a request is not counted, so that most calls change no account.
pub(super) const SMALL_REQUEST_BYTES: usize = 2048;
/// Estimated bytes of a watch in the core, without its keys.
const WATCH_BYTES: usize = 512;
/// Estimated bytes of the id of a watch that a compaction has cancelled.
const ENDED_WATCH_BYTES: usize = 64;

/// Counts the buffer in which tonic decodes the messages of a request. It is reserved when a prefix
/// arrives, and keeps its largest size. Longer messages than `bytes_max` are rejected without it.
pub(super) fn charge_messages(body: Body, charge: Arc<MemoryCharge>, bytes_max: usize) -> Body {
    let mut scanner = PrefixScanner::default();
    Body::new(body.inspect_frame(move |frame| {
        if let Some(data) = frame.data_ref() {
            let longest = scanner.longest_message(data).min(bytes_max);
            charge.raise_to(longest.max(data.len()));
        }
    }))
}

/// Returns the size of the decoded compares and operations of a transaction, without their keys and
/// values. An empty one has two bytes when it is encoded.
pub(super) fn txn_parts_bytes(txn: &TxnRequest) -> usize {
    let nested = |op: &RequestOp| match &op.request {
        Some(Operation::RequestTxn(nested)) => txn_parts_bytes(nested),
        Some(_) | None => 0,
    };
    let operations = txn.success.iter().chain(&txn.failure);
    txn.compare.capacity() * size_of::<Compare>()
        + (txn.success.capacity() + txn.failure.capacity()) * size_of::<RequestOp>()
        + operations.map(nested).sum::<usize>()
}

/// Counts a decoded request of the current call, unless the estimate of its stream covers it.
pub(super) fn charge_request(bytes: usize) -> Option<MemoryCharge> {
    let charge = (bytes > SMALL_REQUEST_BYTES).then(MemoryCharge::current);
    charge.inspect(|charge| charge.set(bytes))
}

/// Finds the prefixes of the gRPC messages in a body.
#[derive(Default)]
pub(super) struct PrefixScanner {
    prefix: [u8; PREFIX_BYTES],
    /// Number of bytes in `prefix`.
    filled: usize,
    /// Number of bytes until the next prefix.
    left: usize,
}

impl PrefixScanner {
    /// Returns the highest length among the prefixes that end in the next `data` of the body.
    pub fn longest_message(&mut self, mut data: &[u8]) -> usize {
        let mut longest = 0;
        while let Some((byte, rest)) = data.get(self.left..).and_then(<[u8]>::split_first) {
            self.prefix[self.filled] = *byte;
            (data, self.left, self.filled) = (rest, 0, (self.filled + 1) % PREFIX_BYTES);
            if self.filled == 0 {
                self.left = read_prefix(&self.prefix).1;
                longest = longest.max(self.left);
            }
        }
        self.left -= data.len();
        longest
    }
}

/// Counts the read buffer of an HTTP/1 or WebSocket connection, which keeps its largest size.
#[derive(Debug)]
pub(super) struct InputEstimate {
    /// Number of bytes read from the socket that have not reached the service.
    buffered: AtomicUsize,
    peak: MemoryCharge,
}

impl InputEstimate {
    pub fn new(peak: MemoryCharge) -> Self {
        let buffered = AtomicUsize::new(0);
        Self { buffered, peak }
    }

    pub fn on_read(&self, bytes: usize) {
        let buffered = self.buffered.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.peak.raise_to(2 * buffered); // The buffer grows by doubling.
    }

    /// Records that `bytes` have reached the service. With `usize::MAX`, the buffer is empty.
    pub fn on_delivered(&self, bytes: usize) {
        let left = self.buffered.load(Ordering::Relaxed).saturating_sub(bytes);
        self.buffered.store(left, Ordering::Relaxed);
    }

    /// Records that the headers of a request have reached the service.
    pub fn on_request(&self, headers: &HeaderMap) {
        let buffered = self.buffered.swap(0, Ordering::Relaxed);
        (self.peak).raise_to(2 * buffered + headers.len() * HEADER_FIELD_BYTES);
    }
}

/// Counts the watches of one stream, from their requests until their cancellation.
#[derive(Debug)]
pub(super) struct WatchEstimate {
    /// Sizes of the create requests without a response, which follow in the same order.
    requested: VecDeque<usize>,
    /// Sizes of the watches by their ids.
    watches: BTreeMap<i64, usize>,
    charge: MemoryCharge,
}

impl WatchEstimate {
    pub fn new(charge: MemoryCharge) -> Self {
        Self {
            requested: VecDeque::new(),
            watches: BTreeMap::new(),
            charge,
        }
    }

    pub fn on_create(&mut self, request: &WatchCreateRequest) {
        let bytes = WATCH_BYTES + request.key.len() + request.range_end.len();
        self.requested.push_back(bytes);
        self.charge.add(bytes);
    }

    pub fn on_response(&mut self, response: &WatchResponse) {
        let (id, mut freed) = (response.watch_id, 0);
        if response.created {
            let bytes = self.requested.pop_front().unwrap_or(0);
            freed = match response.canceled {
                true => bytes,
                false => self.watches.insert(id, bytes).unwrap_or(0),
            };
        } else if response.canceled {
            freed = self.watches.remove(&id).unwrap_or(0);
            // The id stays in use until the client cancels it.
            if response.compact_revision != 0 && freed > ENDED_WATCH_BYTES {
                self.watches.insert(id, ENDED_WATCH_BYTES);
                freed -= ENDED_WATCH_BYTES;
            }
        }
        self.charge.release(freed);
    }
}

#[cfg(test)]
mod tests {
    use fated_http2::framing::put_prefix;
    use proptest::prelude::*;

    use super::*;
    use crate::api::{memory::ClientMemory, metrics::ApiMetrics};

    proptest! {
        /// Goal: the longest message is found wherever frames divide the body.
        #[test]
        fn prefixes_are_found_across_frames(
            lengths in prop::collection::vec(0..300usize, 1..8),
            frame_bytes in 1..400usize,
        ) {
            let mut body = Vec::new();
            for length in &lengths {
                put_prefix(&mut body, *length);
                body.resize(body.len() + length, 0xff);
            }
            let mut scanner = PrefixScanner::default();
            let found = body.chunks(frame_bytes).map(|data| scanner.longest_message(data));
            prop_assert_eq!(found.max(), lengths.into_iter().max());
        }
    }

    /// Goal: a watch counts until it is rejected or cancelled, and one that a compaction has
    /// cancelled frees its keys once.
    #[test]
    fn watches_count_until_they_end() {
        const MIB: usize = 1 << 20;
        let memory = ClientMemory::new(ApiMetrics::default().memory_gauges());
        let mut estimate = WatchEstimate::new(memory.open_account().charge());
        for mebibytes in [1, 2, 4] {
            let key = vec![b'k'; mebibytes * MIB].into();
            estimate.on_create(&WatchCreateRequest {
                key,
                ..Default::default()
            });
        }
        // Each row: id, created, canceled, compact revision, and the MiB that count afterwards.
        for (watch_id, created, canceled, compact_revision, left) in [
            (0, true, false, 0, 7),
            (-1, true, true, 0, 5),
            (1, true, false, 0, 5),
            (1, false, false, 0, 5),
            (0, false, true, 9, 4),
            (0, false, true, 0, 4),
            (1, false, true, 0, 0),
        ] {
            estimate.on_response(&WatchResponse {
                watch_id,
                created,
                canceled,
                compact_revision,
                ..Default::default()
            });
            assert_eq!(memory.bytes(), left * MIB);
        }
        assert!(estimate.watches.is_empty());
    }
}
