//! Queue of the responses that the core has sent on a watch stream and that its connection has not
//! yet taken.
//!
//! Responses are encoded when they are taken. A small response for several watches is encoded once,
//! apart from the watch ID. A large one is encoded in pieces, so that no stream holds a copy of it.
//!
//! Invariants: the core limits the size of the queue, because it sends at most one flow-control
//! window ahead. Nothing follows an `End`.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    task::Waker,
    time::Instant,
};

use bytes::{BufMut, Bytes, BytesMut};
use fated_core::{
    bound,
    kernel::{ApiError, StreamItem, WatchId, limits},
    mutant,
};
use fated_http2::framing;
use fated_proto::{etcdserverpb as rpc, mvccpb};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, int64, message},
};
use tonic::Status;

use super::{estimates::WatchEstimate, memory::MemoryCharge, metrics::WatchMetrics, status};

/// Target size of one piece in bytes. The last response in a piece may exceed it.
pub(super) const PIECE_BYTES: usize = 32 * 1024;
/// Maximum size in bytes of a response whose encoding is shared between watches. A larger response
/// is encoded for each watch when it is taken, so that its values are not stored a second time.
const SHARED_BYTES_MAX: u64 = 16 * 1024;
/// Bytes of a large shared response that count for one stream at most. The core limits larger
/// responses, which must not close a connection whose client reads them.
const SHARE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Field numbers of `WatchResponse`.
const HEADER_TAG: u32 = 1;
const WATCH_ID_TAG: u32 = 2;
const EVENTS_TAG: u32 = 11;
/// Field numbers of `Event` and `KeyValue`.
const KV_TAG: u32 = 2;
const PREV_KV_TAG: u32 = 3;
const KEY_TAG: u32 = 1;
const VALUE_TAG: u32 = 5;

/// Queue of one watch stream.
#[derive(Debug)]
pub(super) struct StreamQueue(Mutex<StreamBacklog>);

#[derive(Debug)]
pub(super) struct StreamBacklog {
    pub items: VecDeque<QueuedItem>,
    /// Time at which the queue last became non-empty.
    pub since: Instant,
    pub reader: Option<Waker>,
    /// Memory of the responses in `items` that counts for this stream.
    pub unshared: MemoryCharge,
    pub watches: WatchEstimate,
    /// Bytes of one large shared response that count at most. Those of the whole queue count up to
    /// twice as much, which only the fragments of one response exceed.
    share_bytes_max: usize,
}

/// Item of a watch stream, sent by the core, or by the API layer if the client's request stream
/// failed.
#[derive(Debug)]
pub(super) enum QueuedItem {
    Response(Box<rpc::WatchResponse>, u64),
    Shared(WatchId, Arc<SharedResponse>, u64),
    Large(LargeResponse),
    End(Status),
}

/// A large response for several watches, and the part of it that one stream has taken.
#[derive(Debug)]
pub(super) struct LargeResponse {
    watch: WatchId,
    response: Arc<rpc::WatchResponse>,
    /// Size in the core's flow control that is not credited yet.
    bytes: u64,
    /// Part of the size that counts for this stream. Watches that catch up often share nothing.
    share: usize,
    /// Number of events that are encoded or in `parts`.
    events_taken: usize,
    /// Rest of an event that is larger than a piece.
    parts: VecDeque<Bytes>,
}

impl LargeResponse {
    /// Appends the next bytes until `out` holds `PIECE_BYTES`. Returns the credit for them if more
    /// follow.
    fn put(&mut self, out: &mut BytesMut) -> Option<u64> {
        let (response, start) = (&*self.response, out.len());
        if self.events_taken == 0 {
            let head = rpc::WatchResponse {
                watch_id: self.watch.get(),
                cancel_reason: response.cancel_reason.clone(),
                events: Vec::new(),
                ..*response
            };
            let events_bytes = message::encoded_len_repeated(EVENTS_TAG, &response.events);
            framing::put_prefix(out, head.encoded_len() + events_bytes);
            head.encode(out).expect("a growing buffer has space");
        }
        let piece_bytes = bound!("watch piece_bytes", PIECE_BYTES);
        while self.events_taken == 0 || out.len() < piece_bytes {
            if let Some(part) = self.parts.front_mut() {
                out.put(part.split_to(part.len().min(piece_bytes - out.len())));
                if part.is_empty() {
                    self.parts.pop_front();
                }
            } else if let Some(event) = response.events.get(self.events_taken) {
                self.events_taken += 1;
                let records = event.kv.iter().chain(&event.prev_kv);
                match records
                    .map(|kv| kv.key.len() + kv.value.len())
                    .sum::<usize>()
                    > piece_bytes
                {
                    true => self.parts = event_parts(event),
                    false => message::encode(EVENTS_TAG, event, out),
                }
            } else {
                break;
            }
        }
        if self.events_taken == response.events.len() && self.parts.is_empty() {
            return None;
        }
        // The core regards a response as freed with its last byte of credit.
        let credit = ((out.len() - start) as u64).min(self.bytes - 1);
        self.bytes -= credit;
        Some(credit)
    }
}

/// Encodes an event of a response without copying its keys and values.
fn event_parts(event: &mvccpb::Event) -> VecDeque<Bytes> {
    let field_start = |tag: u32, length: usize| {
        let mut start = Vec::new();
        encode_key(tag, WireType::LengthDelimited, &mut start);
        encode_varint(length as u64, &mut start);
        Bytes::from(start)
    };
    let (kv, prev_kv) = (None, None);
    let kind = mvccpb::Event {
        kv,
        prev_kv,
        ..*event
    }
    .encode_to_vec();
    let mut parts = VecDeque::from([field_start(EVENTS_TAG, event.encoded_len()), kind.into()]);
    for (tag, kv) in [(KV_TAG, &event.kv), (PREV_KV_TAG, &event.prev_kv)] {
        let Some(kv) = kv else { continue };
        let (key, value) = (Bytes::new(), Bytes::new());
        let numbers = mvccpb::KeyValue { key, value, ..*kv }.encode_to_vec();
        parts.extend([field_start(tag, kv.encoded_len()), numbers.into()]);
        for (tag, bytes) in [(KEY_TAG, &kv.key), (VALUE_TAG, &kv.value)] {
            if !bytes.is_empty() {
                parts.extend([field_start(tag, bytes.len()), bytes.clone()]);
            }
        }
    }
    parts
}

/// A response that is sent to several watches.
#[derive(Debug)]
pub(super) struct SharedResponse {
    response: Arc<rpc::WatchResponse>,
    /// Encoded fields before and after the watch ID.
    header: Vec<u8>,
    rest: Vec<u8>,
}

impl QueuedItem {
    /// Returns the response and its size in the core's flow control.
    pub fn response(&self) -> Option<(&rpc::WatchResponse, u64)> {
        match self {
            Self::Response(response, bytes) => Some((response, *bytes)),
            Self::Shared(_, shared, bytes) => Some((&shared.response, *bytes)),
            Self::Large(large) => Some((&large.response, large.bytes)),
            Self::End(_) => None,
        }
    }

    /// Returns the estimated memory that counts for this stream.
    pub fn unshared_bytes(&self) -> usize {
        match self {
            Self::Response(_, bytes) => size_of::<rpc::WatchResponse>() + *bytes as usize,
            Self::Large(large) => large.share,
            Self::Shared(..) | Self::End(_) => 0,
        }
    }

    /// Returns the complete response.
    pub fn to_response(&self) -> Option<rpc::WatchResponse> {
        match self {
            Self::Response(response, _) => Some((**response).clone()),
            Self::Shared(watch, shared, _) => Some(rpc::WatchResponse {
                watch_id: watch.get(),
                ..(*shared.response).clone()
            }),
            Self::Large(large) => Some(rpc::WatchResponse {
                watch_id: large.watch.get(),
                ..(*large.response).clone()
            }),
            Self::End(_) => None,
        }
    }

    /// Appends the item as a gRPC message. `following` is the number of items that follow in the
    /// queue and may be as large. If only a part was appended, returns the credit for that part.
    pub fn put(&mut self, following: usize, out: &mut BytesMut) -> Option<u64> {
        match self {
            Self::Response(response, _) => {
                let bytes = response.encoded_len();
                reserve(out, bytes, following);
                framing::put_prefix(out, bytes);
                // `BytesMut` would need a call for each byte of a number.
                let start = out.len();
                out.resize(start + bytes, 0);
                response.encode_raw(&mut &mut out[start..]);
            }
            Self::Shared(watch, shared, _) => shared.put(*watch, following, out),
            Self::Large(large) => return large.put(out),
            Self::End(_) => {}
        }
        None
    }
}

/// Reserves space for a message of `bytes` bytes and for the `following` messages after it.
fn reserve(out: &mut BytesMut, bytes: usize, following: usize) {
    let need = framing::PREFIX_BYTES + bytes;
    if out.capacity() - out.len() < need {
        let ahead = bound!("watch piece_bytes", PIECE_BYTES).saturating_sub(out.len());
        out.reserve(need + ahead.min(need * following));
    }
}

impl SharedResponse {
    fn new(response: &Arc<rpc::WatchResponse>) -> Self {
        let mut header = Vec::new();
        if let Some(known) = &response.header {
            message::encode(HEADER_TAG, known, &mut header);
        }
        let mut rest = response.encode_to_vec();
        rest.drain(..header.len());
        Self {
            response: Arc::clone(response),
            header,
            rest,
        }
    }

    /// Appends the response as a gRPC message for this watch.
    fn put(&self, watch: WatchId, following: usize, out: &mut BytesMut) {
        let id = watch.get();
        let id_bytes = match id {
            0 => 0, // protobuf omits zero values
            id => int64::encoded_len(WATCH_ID_TAG, &id),
        };
        let bytes = self.header.len() + id_bytes + self.rest.len();
        reserve(out, bytes, following);
        framing::put_prefix(out, bytes);
        out.put_slice(&self.header);
        if id != 0 {
            int64::encode(WATCH_ID_TAG, &id, out);
        }
        out.put_slice(&self.rest);
    }
}

impl StreamQueue {
    /// Creates a queue for the current connection.
    pub fn new(is_proxy: bool) -> Self {
        let unshared = MemoryCharge::current();
        // A proxy has no core that limits the large responses of all streams.
        let share_bytes_max = match is_proxy {
            true => SHARE_BYTES_MAX.max(unshared.response_bytes_max()),
            false => SHARE_BYTES_MAX,
        };
        Self(Mutex::new(StreamBacklog {
            items: VecDeque::new(),
            since: Instant::now(),
            reader: None,
            unshared,
            share_bytes_max,
            watches: WatchEstimate::new(MemoryCharge::current()),
        }))
    }

    pub fn lock(&self) -> MutexGuard<'_, StreamBacklog> {
        self.0.lock().expect("lock is not poisoned")
    }

    /// Appends an item from the core. `shared` caches the response that was last sent to several
    /// watches. Returns the bytes that count for the connection.
    pub fn send(&self, item: StreamItem, shared: &mut Option<Arc<SharedResponse>>) -> usize {
        let queued = match item {
            _ if is_too_large(&item) => {
                QueuedItem::End(status::from_error(ApiError::ResponseTooLarge))
            }
            StreamItem::Shared {
                watch,
                response,
                bytes,
            } if bytes > bound!("watch shared_bytes", SHARED_BYTES_MAX) => {
                QueuedItem::Large(LargeResponse {
                    watch,
                    share: bytes as usize / Arc::strong_count(&response),
                    response,
                    bytes,
                    events_taken: 0,
                    parts: VecDeque::new(),
                })
            }
            StreamItem::Watch { response, bytes } => QueuedItem::Response(response, bytes),
            StreamItem::Shared {
                watch,
                response,
                bytes,
            } => {
                let known = shared
                    .as_ref()
                    .filter(|known| Arc::ptr_eq(&known.response, &response));
                let known = match known {
                    Some(known) => Arc::clone(known),
                    None => Arc::clone(shared.insert(Arc::new(SharedResponse::new(&response)))),
                };
                QueuedItem::Shared(watch, known, bytes)
            }
            StreamItem::End(error) => QueuedItem::End(status::from_error(error)),
        };
        self.push(queued)
    }

    fn push(&self, mut queued: QueuedItem) -> usize {
        let mut backlog = self.lock();
        if let QueuedItem::Large(large) = &mut queued {
            let bytes_left = (2 * backlog.share_bytes_max).saturating_sub(backlog.unshared.bytes());
            large.share = large.share.min(backlog.share_bytes_max).min(bytes_left);
        }
        if backlog.items.is_empty() {
            backlog.since = Instant::now();
        }
        if let QueuedItem::Response(response, _) = &queued {
            backlog.watches.on_response(response);
        }
        let bytes = queued.unshared_bytes();
        backlog.unshared.add(bytes);
        let overtakes = !backlog.items.is_empty() && mutant!("stream-responses-swapped");
        let position = backlog.items.len() - usize::from(overtakes);
        backlog.items.insert(position, queued);
        if let Some(reader) = backlog.reader.take() {
            reader.wake();
        }
        bytes
    }

    /// Removes the waiting items, also one that was taken in part.
    pub fn discard(&self, metrics: &WatchMetrics) {
        let items = {
            let mut backlog = self.lock();
            backlog.unshared.set(0);
            std::mem::take(&mut backlog.items)
        };
        for (response, _) in items.iter().filter_map(QueuedItem::response) {
            metrics.on_dropped(response);
        }
    }

    /// Ends the stream with a status from the API layer.
    pub fn fail(&self, status: Status) {
        self.push(QueuedItem::End(status));
    }
}

/// Returns true if no client could receive the response, and its length may not fit into the prefix
/// of a message. The core gives up most such responses while it builds them.
fn is_too_large(item: &StreamItem) -> bool {
    let (response, bytes) = match item {
        StreamItem::Watch { response, bytes } => (&**response, bytes),
        StreamItem::Shared {
            response, bytes, ..
        } => (&**response, bytes),
        StreamItem::End(_) => return false,
    };
    // `bytes` includes the memory of the events, and saves the pass over them.
    *bytes > limits::RANGE_BYTES_MAX as u64 && response.encoded_len() > limits::RANGE_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use fated_proto::mvccpb::{Event, KeyValue};

    use super::*;
    use crate::api::{memory::ClientMemory, metrics::ApiMetrics, shares::ClientShare};

    /// Goal: the fragments of one huge response do not close the connection that receives them.
    #[test]
    fn the_fragments_of_a_response_count_up_to_a_limit() {
        let queue = StreamQueue::new(false);
        for _ in 0..1000 {
            let fragment = StreamItem::Shared {
                watch: WatchId::new(1),
                response: Arc::default(),
                bytes: 1 << 20,
            };
            queue.send(fragment, &mut None);
        }
        let backlog = queue.lock();
        let shares: usize = backlog.items.iter().map(QueuedItem::unshared_bytes).sum();
        assert_eq!((shares, backlog.unshared.bytes()), (8 << 20, 8 << 20));
    }

    /// Goal: streams that do not read cannot hold many large responses in a proxy.
    #[tokio::test]
    async fn a_large_response_counts_more_in_a_proxy() {
        let memory = ClientMemory::new(ApiMetrics::default().memory_gauges());
        for (is_proxy, expected) in [(false, 4 << 20), (true, 32 << 20)] {
            let share = ClientShare::with_account(Some(memory.open_account()));
            let queue = share.during(async { StreamQueue::new(is_proxy) }).await;
            let item = StreamItem::Shared {
                watch: WatchId::new(1),
                response: Arc::default(),
                bytes: 40 << 20,
            };
            assert_eq!(queue.send(item, &mut None), expected);
        }
    }

    #[test]
    fn a_response_without_a_valid_prefix_ends_its_stream() {
        let kv = Some(KeyValue {
            value: vec![0; 1 << 20].into(),
            ..KeyValue::default()
        });
        let events = vec![
            Event {
                kv,
                ..Event::default()
            };
            4096
        ];
        let response = Box::new(rpc::WatchResponse {
            events,
            ..Default::default()
        });
        let (queue, bytes) = (StreamQueue::new(false), response.encoded_len() as u64);
        queue.send(StreamItem::Watch { response, bytes }, &mut None);
        let mut item = queue.lock().items.pop_front().unwrap();
        item.put(0, &mut BytesMut::new());
        assert!(matches!(item, QueuedItem::End(it) if it.code() == tonic::Code::ResourceExhausted));
    }
}
