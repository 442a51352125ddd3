//! Bodies of the calls on the slow path that end by themselves, for gRPC, the gateway and the v2
//! API alike.
//!
//! A request body has a deadline for a sender that stalls. A large response counts as unsent bytes,
//! however it was encoded. Both report their progress to an orderly stop.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use fated_core::bound;
use futures_util::{StreamExt, stream::unfold};
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::timeout;
use tonic::{Status, body::Body};
use tower::BoxError;

use super::{
    Handle,
    drain::{DrainHold, Transfer, is_long_transfer},
    memory::MemoryCharge,
    response_permits::{CallKind, PermitSlot},
    shares::{ClientShare, IDLE_TIMEOUT},
    unsent::UnsentResponse,
};

/// Time without request data after which a call returns its response permit.
const PERMIT_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes of one piece of a buffer that counts as unsent bytes.
const PIECE_BYTES: usize = 64 * 1024;

/// Returns true if a buffer of a unary response is large enough to count as unsent bytes.
pub(super) fn is_held(buffer: &[u8]) -> bool {
    buffer.len() >= bound!(limits::RANGE_FIRST_BYTES)
}

/// Reads a whole request of at most `bytes_max` bytes, which count for its connection meanwhile.
/// The frames are copied, because many small ones would take many times the memory of their data.
pub(super) async fn collect<B>(body: B, bytes_max: usize) -> Result<Bytes, BoxError>
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>>,
{
    let mut body = pin!(Limited::new(body, bytes_max));
    let (mut request, charge) = (BytesMut::new(), MemoryCharge::current());
    while let Some(frame) = body.frame().await {
        request.extend_from_slice(&frame?.into_data().unwrap_or_default());
        charge.set(request.capacity());
    }
    Ok(request.freeze())
}

/// Wraps the body of a request. While its sender stalls, `permit` is available to other calls.
pub(super) fn track_request(
    body: Body,
    kind: CallKind,
    share: &ClientShare,
    permit: Option<PermitSlot>,
) -> Body {
    if !kind.is_finite() || body.is_end_stream() {
        return body;
    }
    let upload = Upload {
        body,
        permit,
        transfer: Transfer::request(&share.activity),
    };
    Body::new(StreamBody::new(unfold(upload, Upload::next).fuse()))
}

/// State of a request body.
struct Upload {
    body: Body,
    permit: Option<PermitSlot>,
    transfer: Transfer,
}

impl Upload {
    async fn next(mut self) -> Option<(Result<Frame<Bytes>, Status>, Self)> {
        let frame = match timeout(PERMIT_IDLE_TIMEOUT, self.body.frame()).await {
            Ok(frame) => frame?,
            Err(_) => self.next_without_permit().await?,
        };
        if let Some(data) = frame.as_ref().ok().and_then(Frame::data_ref) {
            self.transfer.advance(data.len());
        }
        Some((frame, self))
    }

    async fn next_without_permit(&mut self) -> Option<Result<Frame<Bytes>, Status>> {
        drop(self.permit.as_ref().and_then(PermitSlot::take));
        let Ok(frame) = timeout(IDLE_TIMEOUT, self.body.frame()).await else {
            let seconds = IDLE_TIMEOUT.as_secs();
            let text = format!("the client sent no data of its request for {seconds} s");
            return Some(Err(Status::deadline_exceeded(text)));
        };
        if let Some(permit) = &self.permit {
            permit.fill().await;
        }
        frame
    }
}

/// Copies a large response into separate buffers, which are freed one by one as its client takes
/// them. The copy belongs on the thread that has built the response.
pub(super) fn split(response: Bytes) -> Vec<Bytes> {
    match is_held(&response) {
        true => Vec::from_iter(response.chunks(PIECE_BYTES).map(Bytes::copy_from_slice)),
        false => vec![response],
    }
}

/// Returns a body with the parts from [`split`]. Those of a large response count at once as unsent
/// bytes of the current connection.
pub(super) fn from_parts(mut parts: Vec<Bytes>, handle: &Handle) -> Body {
    if parts.len() == 1 {
        return Body::new(Full::new(parts.swap_remove(0)));
    }
    let budget = handle.large_reads().unsent();
    Body::new(PartsBody(budget.hold(&ClientShare::current(), parts)))
}

/// Response body of known length whose parts count as unsent bytes.
struct PartsBody(UnsentResponse);

impl HttpBody for PartsBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let piece = self.0.take(PIECE_BYTES)?;
        Poll::Ready(piece.map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.left() == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.left() as u64)
    }
}

/// Wraps the body of a response.
pub(super) fn track_response(
    body: Body,
    kind: CallKind,
    share: &Arc<ClientShare>,
    handle: &Handle,
) -> Body {
    let is_small = |bytes| !is_long_transfer(bytes as usize);
    if !kind.is_finite() || body.size_hint().exact().is_some_and(is_small) {
        return body;
    }
    Body::new(TrackedResponse {
        body,
        kind,
        held: None,
        transfer: Transfer::response(&share.activity),
        work: None,
        _hold: handle.drain().hold(),
        share: Arc::clone(share),
        handle: handle.clone(),
    })
}

/// Response body that moves large buffers into the budget of unsent bytes.
struct TrackedResponse {
    body: Body,
    kind: CallKind,
    /// Rest of the last buffer of `body`. Never empty.
    held: Option<UnsentResponse>,
    transfer: Transfer,
    /// Set while the body waits for this process and not for the client.
    work: Option<DrainHold>,
    _hold: DrainHold,
    share: Arc<ClientShare>,
    handle: Handle,
}

impl HttpBody for TrackedResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        loop {
            if let Some(held) = &mut this.held {
                let piece = held.take(PIECE_BYTES)?.expect("bytes are left");
                this.held.take_if(|held| held.left() == 0);
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            let polled = Pin::new(&mut this.body).poll_frame(cx);
            let is_working = polled.is_pending() && this.kind == CallKind::Download;
            this.work = is_working.then(|| this.handle.drain().work());
            let data = match ready!(polled).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => data,
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(None),
            };
            // A download holds only one message, so its client may pause.
            if !is_held(&data) || this.kind == CallKind::Download {
                this.transfer.advance(data.len());
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            let budget = this.handle.large_reads().unsent();
            this.held = Some(budget.hold(&this.share, vec![data]));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let held = self.held.as_ref().map_or(0, UnsentResponse::left) as u64;
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::default, |rest| SizeHint::with_exact(rest + held))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use fated_core::kernel::limits;

    use super::*;
    use crate::api::{
        ApiLimits,
        response_permits::{PermitClass, ResponsePermits},
    };

    const UNARY: CallKind = CallKind::Unary(PermitClass::Data);

    fn handle() -> Handle {
        Handle::new(mpsc::unbounded_channel().0, ApiLimits::default())
    }

    /// Goal: a page that was built as one buffer counts as unsent bytes until it is taken, and
    /// arrives whole with its length.
    #[tokio::test]
    async fn large_pages_count_as_unsent_bytes() {
        let share = ClientShare::new();
        let page: Bytes = (0..limits::RANGE_FIRST_BYTES + 5)
            .map(|at| at as u8)
            .collect();
        let body = Body::new(Full::new(page.clone()));
        let mut body = track_response(body, UNARY, &share, &handle());
        assert_eq!(body.size_hint().exact(), Some(page.len() as u64));
        let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(share.unsent.bytes(), page.len());
        assert!(!body.is_end_stream());
        let rest = body.collect().await.unwrap().to_bytes();
        assert!([first, rest].concat() == page);
        assert_eq!(share.unsent.bytes(), 0);
    }

    /// Goal: a split page counts before its body is polled, leaves the budget and memory as it is
    /// taken, and arrives whole with its length.
    #[tokio::test]
    async fn split_pages_leave_the_budget_piece_by_piece() {
        let (share, handle) = (ClientShare::new(), handle());
        let page = Bytes::from_iter((0..limits::RANGE_FIRST_BYTES + 5).map(|at| (at % 251) as u8));
        let parts = split(page.clone());
        assert!(page.is_unique());
        let body = Arc::clone(&share).during(async { from_parts(parts, &handle) });
        let mut body = track_response(body.await, UNARY, &share, &handle);
        let mut received = Vec::new();
        while !body.is_end_stream() {
            let left = page.len() - received.len();
            assert_eq!(body.size_hint().exact(), Some(left as u64));
            assert_eq!(share.unsent.bytes(), left);
            let piece = body.frame().await.unwrap().unwrap().into_data().unwrap();
            received.extend_from_slice(&piece);
        }
        assert!(received == page);
        assert_eq!(share.unsent.bytes(), 0);
    }

    /// Goal: a call whose sender stalls leaves its permit to the next call, and receives no further
    /// data until it has a permit again.
    #[tokio::test]
    async fn a_stalled_sender_returns_its_permit() {
        let (permits, handle) = (ResponsePermits::default(), handle());
        let slot = || PermitSlot::new(&permits, PermitClass::Data, &handle);
        let slots: Vec<_> = (0..limits::CLIENT_RESPONSES_MAX).map(|_| slot()).collect();
        for slot in &slots {
            slot.fill().await;
        }
        let (sender, frames) = mpsc::unbounded_channel::<Result<_, Status>>();
        let body = Body::new(StreamBody::new(UnboundedReceiverStream::new(frames)));
        let mut body = track_request(body, UNARY, &ClientShare::new(), Some(slots[0].clone()));
        let next = slot();
        tokio::select! {
            _ = body.frame() => panic!("nothing was sent"),
            () = next.fill() => {}
        }
        sender.send(Ok(Frame::data(Bytes::from("late")))).unwrap();
        assert!(body.frame().now_or_never().is_none());
        drop(next);
        let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(data, "late");
        assert!(slots[0].take().is_some());
    }

    #[tokio::test]
    async fn a_call_waits_for_no_permit_after_the_core_has_halted() {
        let (permits, handle) = (ResponsePermits::default(), handle());
        let slot = || PermitSlot::new(&permits, PermitClass::Data, &handle);
        let slots = Vec::from_iter((0..=limits::CLIENT_RESPONSES_MAX).map(|_| slot()));
        for slot in &slots[1..] {
            slot.fill().await;
        }
        let mut waiting = pin!(tokio::task::unconstrained(slots[0].fill()));
        assert!(waiting.as_mut().now_or_never().is_none());
        handle.close();
        assert!(waiting.now_or_never().is_some());
    }
}
