//! Limits concurrent large range responses and sends them in pieces.
//!
//! Encoding a response of many megabytes as one message would delay all other clients and keep a
//! second copy in memory. Instead, the parts are sent as they were read, one piece at a time as the
//! client takes them, and freed afterwards. `Pacer` alternates between concurrent large responses,
//! so that a put waits for one piece and not for a piece of each response.
//!
//! Invariant: a permit is held only while the range is read and encoded, which does not depend on
//! the client. The response then counts as unsent bytes until it is sent or dropped.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use fated_core::{
    bound,
    kernel::{ApiError, EncodedRange, EncodedTxn, limits},
};
use fated_http2::framing;
use fated_proto::etcdserverpb::{RangeRequest, RangeResponse};
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::oneshot;
use tonic::{Status, body::Body};

use super::{
    converter::JsonConverter,
    pacer::Pacer,
    shares::{
        BudgetQueue, ClientShare, SharedPermit, SharedPermits, SharedResource, WIDE_TXNS_MAX,
    },
    unsent::{UnsentBudget, UnsentResponse},
};

/// Number of records that are encoded before the task yields.
const RECORDS_PER_YIELD: usize = 100;
/// Fewest pieces that a response sends together. With one, system calls and wake-ups take most of
/// the time of both server and client.
const PIECES_PER_WRITE: usize = 4;
/// Number of paced requests with the shortest pause. Their attempts take up to a third of the core.
const QUICK_RETRIES_MAX: usize = 16;

/// Limits concurrent large reads.
#[derive(Debug)]
pub struct LargeReadPermits {
    ranges: Arc<SharedPermits>,
    snapshots: Arc<SharedPermits>,
    quick_retries: Arc<SharedPermits>,
    wide_txns: Arc<SharedPermits>,
    unsent: Arc<UnsentBudget>,
    converter: Arc<JsonConverter>,
    pacer: Pacer,
}

impl Default for LargeReadPermits {
    fn default() -> Self {
        let permits =
            |resource, count| Arc::new(SharedPermits::new(resource, count, BudgetQueue::default()));
        Self {
            ranges: permits(SharedResource::LargeRead, bound!(limits::LARGE_READS_MAX)),
            snapshots: permits(SharedResource::Snapshot, limits::SNAPSHOTS_OPEN_MAX),
            quick_retries: permits(SharedResource::QuickRetry, QUICK_RETRIES_MAX),
            wide_txns: permits(SharedResource::WideTxn, WIDE_TXNS_MAX),
            unsent: Arc::default(),
            converter: Arc::default(),
            pacer: Pacer::default(),
        }
    }
}

/// Permit for one large read. Dropping it admits the next one.
pub type LargeReadPermit = SharedPermit;

impl LargeReadPermits {
    /// Returns the limiter for a further API thread. It shares the limits, and has its own pacer.
    pub(super) fn for_thread(&self) -> Self {
        Self {
            ranges: Arc::clone(&self.ranges),
            snapshots: Arc::clone(&self.snapshots),
            quick_retries: Arc::clone(&self.quick_retries),
            wide_txns: Arc::clone(&self.wide_txns),
            unsent: Arc::clone(&self.unsent),
            converter: Arc::clone(&self.converter),
            pacer: Pacer::default(),
        }
    }

    /// Returns the permits for ranges that may be large.
    pub(super) fn ranges(&self) -> &SharedPermits {
        &self.ranges
    }

    /// Returns the permits for snapshot downloads.
    pub(super) fn snapshots(&self) -> &Arc<SharedPermits> {
        &self.snapshots
    }

    /// Returns the permits for transactions with many compares and operations.
    pub(super) fn wide_txns(&self) -> &SharedPermits {
        &self.wide_txns
    }

    /// Returns the permits for paced requests that keep the shortest pause.
    pub(super) fn quick_retries(&self) -> &SharedPermits {
        &self.quick_retries
    }

    /// Returns the budget of the responses that wait for their clients.
    pub(super) fn unsent(&self) -> &Arc<UnsentBudget> {
        &self.unsent
    }

    /// Returns the queue of the responses that wait for their conversion to JSON.
    pub(super) fn converter(&self) -> &Arc<JsonConverter> {
        &self.converter
    }

    /// Returns the queue for large messages of this thread.
    pub(super) fn pacer(&self) -> &Pacer {
        &self.pacer
    }

    /// Waits for a permit and for memory if the range may be large. Returns `None` for a small
    /// range, which needs neither.
    pub async fn wait(&self, request: &RangeRequest) -> Result<Option<LargeReadPermit>, ApiError> {
        match may_be_large(request) {
            true => self.acquire().await.map(Some),
            false => Ok(None),
        }
    }

    /// Waits for a permit and for memory.
    pub(super) async fn acquire(&self) -> Result<LargeReadPermit, ApiError> {
        loop {
            // A permit is not held during this wait, because small lists need it.
            self.unsent.wait_for_space().await?;
            let permit = self.ranges.acquire().await?;
            if self.unsent.has_space() {
                return Ok(permit);
            }
        }
    }

    /// Returns true if the unsent large responses of all clients, or of the client of the current
    /// call, exceed `LARGE_READS_BYTES_MAX`. It may then have fewer unsent responses.
    pub fn is_over_byte_limit(&self) -> bool {
        self.unsent.is_exhausted()
            || ClientShare::current_unsent_bytes() >= bound!(limits::LARGE_READS_BYTES_MAX)
    }

    /// Prepares the response to a range for sending.
    pub fn range(
        &self,
        response: EncodedRange,
        permit: Option<LargeReadPermit>,
    ) -> Result<EncodedMessage, Status> {
        let length = response.encoded_len();
        let message = self.framed(length, |start| response.into_message(start));
        // The next read must find this response among the unsent bytes.
        drop(permit);
        message
    }

    /// Prepares the response to a transaction for sending.
    pub fn txn(&self, response: EncodedTxn) -> Result<EncodedMessage, Status> {
        let length = response.encoded_len();
        self.framed(length, |start| response.into_message(start))
    }

    /// Encodes a message of `length` bytes with its gRPC prefix.
    fn framed(
        &self,
        length: usize,
        put: impl FnOnce(Vec<u8>) -> Vec<Bytes>,
    ) -> Result<EncodedMessage, Status> {
        framing::check_length(length)?;
        let whole = length < bound!(limits::LARGE_READ_BYTES);
        let copied = length.min(bound!(limits::LARGE_READ_BYTES));
        let mut start = Vec::with_capacity(framing::PREFIX_BYTES + copied);
        framing::put_prefix(&mut start, length);
        let mut message = put(start);
        if whole && message.len() == 1 {
            return Ok(EncodedMessage::Whole(message.swap_remove(0)));
        }
        let body = self.paced(&ClientShare::current(), message);
        Ok(EncodedMessage::Pieces(body))
    }

    /// Returns a body that sends the parts of one gRPC message to the client of `share`.
    pub(super) fn paced(&self, share: &ClientShare, message: Vec<Bytes>) -> Body {
        let message = self.unsent.hold(share, message);
        Body::new(PacedBody {
            // A response of up to `RANGE_FIRST_BYTES` is sent without waiting for `pacer`.
            allowed: match message.left() <= bound!(limits::RANGE_FIRST_BYTES) {
                true => message.left(),
                false => 0,
            },
            message,
            ended: false,
            pacer: self.pacer.clone(),
            grant: None,
        })
    }
}

/// Returns true if the request alone does not limit the response to a page of keys.
pub(super) fn may_be_large(request: &RangeRequest) -> bool {
    let is_page = request.limit > 0 && request.limit <= bound!(limits::SMALL_READ_KEYS);
    !(request.range_end.is_empty() || request.count_only || is_page)
}

/// An encoded message with its gRPC prefix.
#[derive(Debug)]
pub enum EncodedMessage {
    /// A small message, sent as a whole.
    Whole(Bytes),
    /// A large message, sent in pieces.
    Pieces(Body),
}

/// Returns true if the response is small enough to be sent as a whole. The estimate counts keys and
/// values only. A response with more than `RECORDS_PER_YIELD` records is never small.
pub fn is_small(response: &RangeResponse) -> bool {
    let bytes = response
        .kvs
        .iter()
        .take(bound!("records per_yield", RECORDS_PER_YIELD))
        .map(|kv| kv.key.len() + kv.value.len());
    response.kvs.len() <= bound!("records per_yield", RECORDS_PER_YIELD)
        && bytes.sum::<usize>() < bound!(limits::LARGE_READ_BYTES)
}

/// Encodes a sorted or filtered response in parts. Encoding many records takes milliseconds, so the
/// task yields after each part.
pub async fn encode_in_parts(mut response: RangeResponse) -> EncodedRange {
    let kvs = std::mem::take(&mut response.kvs);
    let mut parts = Vec::new();
    for (at, records) in kvs
        .chunks(bound!("records per_yield", RECORDS_PER_YIELD))
        .enumerate()
    {
        if at > 0 {
            tokio::task::yield_now().await;
        }
        parts.push(EncodedRange::part_of(records));
    }
    EncodedRange {
        rest: response,
        parts,
    }
}

/// Response body that sends one gRPC message in pieces.
#[derive(Debug)]
struct PacedBody {
    message: UnsentResponse,
    /// Number of bytes that may be sent before the body must wait for `pacer` again.
    allowed: usize,
    ended: bool,
    pacer: Pacer,
    /// Position in the queue of `pacer`.
    grant: Option<oneshot::Receiver<usize>>,
}

impl HttpBody for PacedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let pieces = &mut *self;
        if pieces.ended {
            return Poll::Ready(None);
        }
        if pieces.message.left() > 0 && pieces.allowed == 0 {
            let pacer = &pieces.pacer;
            let grant = pieces
                .grant
                .get_or_insert_with(|| pacer.enqueue_for(PIECES_PER_WRITE));
            // The task that grants pieces ends early only when the runtime shuts down.
            let granted = ready!(Pin::new(grant).poll(cx)).unwrap_or(1);
            pieces.grant = None;
            pieces.allowed = granted * bound!(limits::RANGE_PIECE_BYTES);
        }
        let bytes_max = pieces.allowed.min(bound!(limits::RANGE_PIECE_BYTES));
        let trailers = match pieces.message.take(bytes_max) {
            Ok(Some(piece)) => {
                pieces.allowed -= piece.len();
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            Ok(None) => framing::ok_trailers(),
            Err(status) => framing::status_trailers(&status),
        };
        pieces.ended = true;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::{etcdserverpb::ResponseHeader, mvccpb::KeyValue};
    use futures_util::FutureExt;
    use http_body_util::BodyExt;
    use prost::Message as _;

    use super::*;
    use crate::api::unsent::tests::parts_of;

    fn response(records: usize) -> RangeResponse {
        let kv = |number: usize| KeyValue {
            key: format!("k{number:06}").into(),
            value: vec![b'v'; number % 300].into(),
            mod_revision: i64::try_from(number).unwrap(),
            ..KeyValue::default()
        };
        RangeResponse {
            header: Some(ResponseHeader {
                revision: 9,
                ..ResponseHeader::default()
            }),
            kvs: (0..records).map(kv).collect(),
            more: true,
            count: 1 << 40,
        }
    }

    fn list() -> RangeRequest {
        RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..RangeRequest::default()
        }
    }

    #[tokio::test]
    async fn a_large_response_is_sent_in_pieces() {
        let permits = LargeReadPermits::default();
        let permit = permits.wait(&list()).await.unwrap();
        assert!(permit.is_some());
        let whole = response(5000);
        let sent = permits.range(encode_in_parts(whole.clone()).await, permit);
        let EncodedMessage::Pieces(mut body) = sent.unwrap() else {
            panic!("it is large");
        };
        let mut bytes = bytes::BytesMut::new();
        let mut trailers = None;
        while let Some(frame) = body.frame().await {
            match frame.unwrap().into_data() {
                Ok(piece) => {
                    assert!(piece.len() <= limits::RANGE_PIECE_BYTES);
                    bytes.extend_from_slice(&piece);
                }
                Err(frame) => trailers = frame.into_trailers().ok(),
            }
        }
        assert_eq!(trailers.unwrap()["grpc-status"], "0");
        assert_eq!(bytes[0], 0);
        let length = u32::from_be_bytes(bytes[1..5].try_into().unwrap());
        assert_eq!(length as usize, bytes.len() - 5);
        assert_eq!(RangeResponse::decode(&bytes[5..]).unwrap(), whole);
        let EncodedMessage::Whole(small) = permits
            .range(encode_in_parts(response(3)).await, None)
            .unwrap()
        else {
            panic!("it is small");
        };
        assert_eq!(RangeResponse::decode(&small[5..]).unwrap(), response(3));
        assert_eq!(small[..5], framing::encode_prefix(0, small.len() - 5));
    }

    /// Goal: permits limit the ranges that are being read, and unsent responses hold none.
    #[tokio::test]
    async fn unsent_responses_hold_no_permit() {
        let (permits, list) = (LargeReadPermits::default(), list());
        let mut held = Vec::new();
        for _ in 0..limits::LARGE_READS_MAX {
            held.push(permits.wait(&list).await.unwrap());
        }
        assert!(permits.wait(&list).now_or_never().is_none());
        let page = RangeRequest {
            limit: limits::SMALL_READ_KEYS,
            ..list.clone()
        };
        assert!(permits.wait(&page).await.unwrap().is_none());
        let _unsent = permits.range(encode_in_parts(response(5000)).await, held.remove(0));
        assert!(permits.wait(&list).await.unwrap().is_some());
    }

    /// Goal: unsent responses are limited by bytes, and no longer count once they are dropped. A
    /// read that waits for them holds no permit.
    #[tokio::test]
    async fn unsent_bytes_block_further_large_reads() {
        let (permits, list) = (LargeReadPermits::default(), list());
        let unsent = |_| permits.paced(&ClientShare::new(), parts_of(1));
        let mut unsent: Vec<_> = (0..4).map(unsent).collect();
        assert!(permits.is_over_byte_limit());
        let wait = |_| Box::pin(permits.wait(&list));
        let mut waiting: Vec<_> = (0..limits::LARGE_READS_MAX).map(wait).collect();
        for read in &mut waiting {
            assert!(read.now_or_never().is_none());
        }
        drop(permits.ranges().acquire().await.unwrap());
        unsent.pop();
        for read in waiting {
            assert!(read.await.unwrap().is_some());
        }
    }
}
