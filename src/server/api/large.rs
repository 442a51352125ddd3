//! Limits concurrent large range responses and sends them in pieces.
//!
//! Encoding a response of many megabytes as one message would delay all other clients and keep a
//! second copy in memory. Instead, the parts are sent as they were read, one piece at a time as the
//! client takes them, and freed afterwards. `Pacer` alternates between concurrent large responses,
//! so that a put waits for one piece and not for a piece of each response.
//!
//! Invariants: a permit is held from before the range is read until its response is sent or
//! dropped. `unsent` is the number of bytes that large responses still have to send.

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
    vec,
};

use bytes::Bytes;
use fated_core::kernel::{ApiError, EncodedRange, EncodedTxn, limits};
use fated_http2::framing;
use fated_proto::etcdserverpb::{RangeRequest, RangeResponse};
use hyper::body::{Body as HttpBody, Frame};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tonic::{Status, body::Body};

use super::pacer::Pacer;

/// Time that a range request may wait for a read permit. Equals the request timeout.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(7);

/// Number of records that are encoded before the task yields.
const RECORDS_PER_YIELD: usize = 100;

/// Limits concurrent large reads.
#[derive(Debug)]
pub struct LargeReadPermits {
    free: Arc<Semaphore>,
    pacer: Pacer,
    unsent: Arc<UnsentTotal>,
}

/// Number of bytes that all large responses still have to send.
#[derive(Debug, Default)]
struct UnsentTotal {
    bytes: watch::Sender<usize>,
    /// Whether `bytes` has reached `LARGE_READS_BYTES_MAX`. Each call reads this, without the lock
    /// of `bytes`, which all threads would contend for.
    is_over_limit: AtomicBool,
}

impl UnsentTotal {
    fn update(&self, change: impl FnOnce(usize) -> usize) {
        self.bytes.send_modify(|bytes| {
            *bytes = change(*bytes);
            let is_over_limit = *bytes >= limits::LARGE_READS_BYTES_MAX;
            self.is_over_limit.store(is_over_limit, Ordering::Relaxed);
        });
    }
}

impl Default for LargeReadPermits {
    fn default() -> Self {
        Self {
            free: Arc::new(Semaphore::new(limits::LARGE_READS_MAX)),
            pacer: Pacer::default(),
            unsent: Arc::default(),
        }
    }
}

/// Accounts for the bytes of one response that are not yet sent.
#[derive(Debug)]
struct UnsentBytes {
    bytes: usize,
    all: Arc<UnsentTotal>,
}

impl UnsentBytes {
    fn new(bytes: usize, all: &Arc<UnsentTotal>) -> Self {
        all.update(|all| all + bytes);
        let all = Arc::clone(all);
        Self { bytes, all }
    }

    /// Subtracts bytes that were sent.
    fn release(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.all.update(|all| all - bytes);
    }
}

impl Drop for UnsentBytes {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

/// Permit for one large read. Dropping it admits the next one.
pub type LargeReadPermit = OwnedSemaphorePermit;

impl LargeReadPermits {
    /// Returns the limiter for a further API thread. It shares the limits, and has its own pacer.
    pub(super) fn for_thread(&self) -> Self {
        Self {
            free: Arc::clone(&self.free),
            pacer: Pacer::default(),
            unsent: Arc::clone(&self.unsent),
        }
    }

    /// Waits for a permit if the range may be large. Returns `None` for a small range, which needs
    /// no permit.
    pub async fn wait(&self, request: &RangeRequest) -> Result<Option<LargeReadPermit>, ApiError> {
        self.acquire_within(PERMIT_TIMEOUT, request).await
    }

    /// Returns true if the unsent large responses exceed `LARGE_READS_BYTES_MAX`. Each client may
    /// then have fewer unsent responses.
    pub fn is_over_byte_limit(&self) -> bool {
        self.unsent.is_over_limit.load(Ordering::Relaxed)
    }

    async fn acquire_within(
        &self,
        timeout: Duration,
        request: &RangeRequest,
    ) -> Result<Option<LargeReadPermit>, ApiError> {
        let few = request.limit > 0 && request.limit <= limits::SMALL_READ_KEYS;
        if request.range_end.is_empty() || request.count_only || few {
            return Ok(None);
        }
        let mut unsent = self.unsent.bytes.subscribe();
        let permit = async {
            let permit = Arc::clone(&self.free).acquire_owned().await.ok()?;
            let is_below_limit = |unsent: &usize| *unsent < limits::LARGE_READS_BYTES_MAX;
            unsent.wait_for(is_below_limit).await.ok()?;
            Some(permit)
        };
        match tokio::time::timeout(timeout, permit).await {
            Ok(Some(permit)) => Ok(Some(permit)),
            // Neither the semaphore nor the channel is ever closed, so this is the timeout.
            Ok(None) | Err(_) => Err(ApiError::TooManyRequests),
        }
    }

    /// Prepares the response to a range for sending.
    pub fn range(
        &self,
        response: EncodedRange,
        permit: Option<LargeReadPermit>,
    ) -> Result<EncodedMessage, Status> {
        let length = response.encoded_len();
        self.framed(length, permit, |start| response.into_message(start))
    }

    /// Prepares the response to a transaction for sending.
    pub fn txn(&self, response: EncodedTxn) -> Result<EncodedMessage, Status> {
        let length = response.encoded_len();
        self.framed(length, None, |start| response.into_message(start))
    }

    /// Encodes a message of `length` bytes with its gRPC prefix.
    fn framed(
        &self,
        length: usize,
        permit: Option<LargeReadPermit>,
        put: impl FnOnce(Vec<u8>) -> Vec<Bytes>,
    ) -> Result<EncodedMessage, Status> {
        framing::check_length(length)?;
        let whole = length < limits::LARGE_READ_BYTES;
        let copied = length.min(limits::LARGE_READ_BYTES);
        let mut start = Vec::with_capacity(framing::PREFIX_BYTES + copied);
        framing::put_prefix(&mut start, length);
        let mut message = put(start);
        if whole && message.len() == 1 {
            return Ok(EncodedMessage::Whole(message.swap_remove(0)));
        }
        let unsent = UnsentBytes::new(message.iter().map(Bytes::len).sum(), &self.unsent);
        let pieces = PacedBody::new(message, (permit, unsent), self.pacer.clone());
        Ok(EncodedMessage::Pieces(Body::new(pieces)))
    }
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
        .take(RECORDS_PER_YIELD)
        .map(|kv| kv.key.len() + kv.value.len());
    response.kvs.len() <= RECORDS_PER_YIELD && bytes.sum::<usize>() < limits::LARGE_READ_BYTES
}

/// Encodes a sorted or filtered response in parts. Encoding many records takes milliseconds, so the
/// task yields after each part.
pub async fn encode_in_parts(mut response: RangeResponse) -> EncodedRange {
    let kvs = std::mem::take(&mut response.kvs);
    let mut parts = Vec::new();
    for (at, records) in kvs.chunks(RECORDS_PER_YIELD).enumerate() {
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
    /// Unsent rest of the current part, and the parts after it.
    current_part: Bytes,
    parts: vec::IntoIter<Bytes>,
    /// Number of unsent bytes. Verified to be 0 at the end.
    left: usize,
    /// Number of bytes that may be sent before the body must wait for `pacer` again.
    allowed: usize,
    ended: bool,
    pacer: Pacer,
    /// Position in the queue of `pacer`.
    grant: Option<oneshot::Receiver<usize>>,
    unsent: UnsentBytes,
    _permit: Option<LargeReadPermit>,
}

impl PacedBody {
    fn new(
        message: Vec<Bytes>,
        (permit, unsent): (Option<LargeReadPermit>, UnsentBytes),
        pacer: Pacer,
    ) -> Self {
        let left = unsent.bytes;
        Self {
            current_part: Bytes::new(),
            parts: message.into_iter(),
            left,
            // A response of up to `RANGE_FIRST_BYTES` is sent without waiting for `pacer`.
            allowed: match left <= limits::RANGE_FIRST_BYTES {
                true => left,
                false => 0,
            },
            ended: false,
            pacer,
            grant: None,
            unsent,
            _permit: permit,
        }
    }

    /// Returns the next piece, or `None` once everything is sent.
    fn next(&mut self) -> Option<Bytes> {
        while self.current_part.is_empty() {
            self.current_part = self.parts.next()?;
        }
        let bytes = self.current_part.len().min(limits::RANGE_PIECE_BYTES);
        let bytes = bytes.min(self.allowed);
        self.allowed -= bytes;
        self.left -= bytes;
        self.unsent.release(bytes);
        Some(self.current_part.split_to(bytes))
    }
}

impl HttpBody for PacedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let pieces = &mut *self;
        if pieces.left > 0 && pieces.allowed == 0 {
            let pacer = &pieces.pacer;
            let grant = pieces.grant.get_or_insert_with(|| pacer.enqueue());
            // The task that grants pieces ends early only when the runtime shuts down.
            let granted = ready!(Pin::new(grant).poll(cx)).unwrap_or(1);
            pieces.grant = None;
            pieces.allowed = granted * limits::RANGE_PIECE_BYTES;
        }
        if let Some(piece) = self.next() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        assert_eq!(self.left, 0, "message length matches its prefix");
        if std::mem::replace(&mut self.ended, true) {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(Frame::trailers(framing::ok_trailers()))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::{etcdserverpb::ResponseHeader, mvccpb::KeyValue};
    use http_body_util::BodyExt;
    use prost::Message as _;

    use super::*;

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

    #[tokio::test]
    async fn a_sent_large_response_frees_its_permit() {
        let permits = LargeReadPermits::default();
        let expected = RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..RangeRequest::default()
        };
        let permit = permits.wait(&expected).await.unwrap();
        assert!(permit.is_some());
        assert_eq!(
            permits.free.available_permits(),
            limits::LARGE_READS_MAX - 1
        );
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
        drop(body);
        assert_eq!(
            *permits.unsent.bytes.borrow(),
            0,
            "nothing is held of what was sent"
        );
        assert_eq!(permits.free.available_permits(), limits::LARGE_READS_MAX);
        let EncodedMessage::Whole(small) = permits
            .range(encode_in_parts(response(3)).await, None)
            .unwrap()
        else {
            panic!("it is small");
        };
        assert_eq!(RangeResponse::decode(&small[5..]).unwrap(), response(3));
        assert_eq!(small[..5], framing::encode_prefix(0, small.len() - 5));
    }

    #[tokio::test]
    async fn waiting_for_a_read_permit_times_out() {
        let permits = LargeReadPermits::default();
        let expected = RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..RangeRequest::default()
        };
        let mut unsent = Vec::new();
        for _ in 0..limits::LARGE_READS_MAX {
            unsent.push(permits.wait(&expected).await.unwrap());
        }
        let soon = Duration::from_millis(20);
        let late = permits.acquire_within(soon, &expected).await;
        assert_eq!(late.err(), Some(ApiError::TooManyRequests));
        let page = RangeRequest {
            limit: limits::SMALL_READ_KEYS,
            ..expected.clone()
        };
        assert!(permits.wait(&page).await.unwrap().is_none());
        unsent.pop();
        assert!(permits.wait(&expected).await.unwrap().is_some());
    }

    /// Goal: unsent responses are limited by bytes too, and no longer count once they are dropped.
    #[tokio::test]
    async fn unsent_bytes_block_further_large_reads() {
        let permits = LargeReadPermits::default();
        let expected = RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..RangeRequest::default()
        };
        let permit = permits.wait(&expected).await.unwrap();
        let large = permits
            .range(encode_in_parts(response(5000)).await, permit)
            .unwrap();
        let bytes = *permits.unsent.bytes.borrow();
        assert!(bytes > 5000 * 150, "{bytes}");
        let rest = UnsentBytes::new(limits::LARGE_READS_BYTES_MAX - bytes, &permits.unsent);
        let soon = Duration::from_millis(20);
        let late = permits.acquire_within(soon, &expected).await;
        assert_eq!(late.err(), Some(ApiError::TooManyRequests));
        drop(large);
        assert!(permits.wait(&expected).await.unwrap().is_some());
        drop(rest);
        assert_eq!(*permits.unsent.bytes.borrow(), 0);
    }
}
