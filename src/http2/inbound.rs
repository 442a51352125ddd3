//! Request body that returns data as it arrives.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use tonic::Status;

use super::{
    CallPlan,
    state::{RequestSink, SharedConnection},
};

/// Request body of one stream. After it is dropped, further data is discarded.
pub(super) struct RequestBody<P: CallPlan> {
    shared: SharedConnection<P>,
    stream: u32,
    ended: bool,
}

impl<P: CallPlan> RequestBody<P> {
    pub fn new(shared: SharedConnection<P>, stream: u32) -> Self {
        Self {
            shared,
            stream,
            ended: false,
        }
    }
}

impl<P: CallPlan> HttpBody for RequestBody<P> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let shared = self.shared.clone();
        let mut state = shared.lock();
        let Some(stream) = state.streams.get_mut(&self.stream) else {
            self.ended = true;
            let gone = Status::cancelled("the client cancelled the call");
            return Poll::Ready(Some(Err(gone)));
        };
        let ended = stream.ended;
        if let RequestSink::Chunks(pieces, reader) = &mut stream.inbound {
            if let Some(piece) = pieces.pop_front() {
                state.credit_stream_window(self.stream, piece.len());
                return Poll::Ready(Some(Ok(Frame::data(piece.freeze()))));
            }
            if !ended {
                *reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
        }
        self.ended = true;
        Poll::Ready(None)
    }
}

impl<P: CallPlan> Drop for RequestBody<P> {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        let Some(stream) = state.streams.get_mut(&self.stream) else {
            return;
        };
        stream.inbound = RequestSink::Discard;
        let unread = std::mem::take(&mut stream.unread_bytes);
        state.unread_bytes -= unread;
    }
}
