//! Sends the response of one stream as its client takes it. Used by the task that serves the
//! stream.
//!
//! Invariant: a stream ends with its complete response, or with a reset if the task is dropped
//! earlier.

use std::{future::poll_fn, pin::pin, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Method, Response, StatusCode, header::CONTENT_LENGTH};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use tokio::time::sleep;
use tonic::body::Body;

use super::{
    CallPlan, Reply,
    frame::ErrorCode,
    state::{SharedConnection, StreamClosed},
};
use crate::framing::is_grpc;

/// Time between a reply and the reset that stops the client from sending the rest of its request.
/// Clients that receive both at once can report an error instead of the reply, as curl 7.88 does.
const RESET_DELAY: Duration = Duration::from_millis(100);
/// Size in bytes up to which data is copied when it has to wait. It may be a slice that keeps a
/// large response in memory, and services send those in pieces of at most this size.
const COPIED_BYTES_MAX: usize = 64 * 1024;

/// Sender of the response to one stream. Dropping it resets an unfinished stream.
pub(super) struct StreamResponder<P: CallPlan> {
    shared: SharedConnection<P>,
    stream: u32,
}

impl<P: CallPlan> StreamResponder<P> {
    pub fn new(shared: SharedConnection<P>, stream: u32) -> Self {
        Self { shared, stream }
    }

    /// Sends the result of a call on the fast path.
    pub async fn reply(self, reply: Reply) {
        match reply {
            Reply::Message(message) => {
                // Fails only if the stream has been reset.
                let _ = self.message(message).await;
            }
            // Boxed, so that the task of every other call stays small.
            Reply::Response(response) => Box::pin(self.response(*response, &Method::POST)).await,
        }
    }

    async fn message(&self, message: Bytes) -> Result<(), StreamClosed> {
        {
            let mut state = self.shared.lock();
            if state.try_put_response(self.stream, &message)? {
                state.finish(self.stream);
                return Ok(());
            }
            state.set_unsent_bytes(self.stream, message.len());
        }
        self.wait_for_space().await?;
        {
            let mut state = self.shared.lock();
            state.put_ok_header(self.stream);
            state.wake_driver();
        }
        self.data(message, false).await?;
        self.wait_for_space().await?;
        let mut state = self.shared.lock();
        state.put_ok_trailers(self.stream);
        state.finish(self.stream);
        Ok(())
    }

    /// Sends any response.
    pub async fn response(self, response: Response<Body>, method: &Method) {
        let (mut parts, body) = response.into_parts();
        let end_stream = body.is_end_stream() || *method == Method::HEAD;
        // A client that stops sending its request waits for a complete response of known length, or
        // else for a reset.
        if let Some(length) = body.size_hint().exact().filter(|_| !end_stream)
            && !is_grpc(&parts.headers)
        {
            parts.headers.entry(CONTENT_LENGTH).or_insert(length.into());
        }
        let header = self.header(parts.status, &parts.headers, end_stream).await;
        let sent = match header {
            Ok(()) if !end_stream => self.body(body).await,
            sent => sent,
        };
        if sent.is_ok() && self.shared.lock().awaits_request_end(self.stream) {
            sleep(RESET_DELAY).await;
            let mut state = self.shared.lock();
            state.reset_unread_request(self.stream);
            state.wake_driver();
        }
    }

    async fn body(&self, body: Body) -> Result<(), StreamClosed> {
        let mut body = pin!(body);
        while let Some(frame) = body.frame().await {
            let Ok(frame) = frame else {
                let mut state = self.shared.lock();
                state.reset(self.stream, ErrorCode::Internal);
                return Err(StreamClosed);
            };
            match frame.into_data() {
                Ok(data) => {
                    let end_stream = body.is_end_stream();
                    self.data(data, end_stream).await?;
                    if end_stream {
                        return Ok(());
                    }
                }
                Err(frame) => {
                    if let Ok(trailers) = frame.into_trailers() {
                        return self.trailers(&trailers).await;
                    }
                }
            }
        }
        self.data(Bytes::new(), true).await
    }

    async fn header(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        end_stream: bool,
    ) -> Result<(), StreamClosed> {
        self.wait_for_space().await?;
        let mut state = self.shared.lock();
        state.put_header(self.stream, status, headers, end_stream);
        if end_stream {
            state.finish_reply(self.stream);
        }
        state.wake_driver();
        Ok(())
    }

    async fn data(&self, data: Bytes, end_stream: bool) -> Result<(), StreamClosed> {
        send(&self.shared, self.stream, data, end_stream).await
    }

    async fn trailers(&self, trailers: &HeaderMap) -> Result<(), StreamClosed> {
        self.wait_for_space().await?;
        let mut state = self.shared.lock();
        state.put_trailers(self.stream, trailers);
        state.finish_reply(self.stream);
        Ok(())
    }

    /// Waits until the output queue has space for headers or trailers.
    async fn wait_for_space(&self) -> Result<usize, StreamClosed> {
        poll_fn(|cx| self.shared.lock().poll_send_capacity(self.stream, 0, cx)).await
    }
}

/// Sends data as the flow-control windows permit.
pub(super) async fn send<P: CallPlan>(
    shared: &SharedConnection<P>,
    stream: u32,
    mut data: Bytes,
    end_stream: bool,
) -> Result<(), StreamClosed> {
    // The whole buffer stays in memory until its last byte is sent.
    let buffer_bytes = data.len();
    let mut may_be_slice = buffer_bytes <= COPIED_BYTES_MAX;
    loop {
        let count = poll_fn(|cx| {
            let mut state = shared.lock();
            let capacity = state.poll_send_capacity(stream, data.len(), cx);
            if capacity.is_pending() {
                state.set_unsent_bytes(stream, buffer_bytes);
                if std::mem::take(&mut may_be_slice) {
                    data = Bytes::copy_from_slice(&data);
                }
            }
            capacity
        });
        let count = count.await?;
        let mut state = shared.lock();
        let piece = data.split_to(count);
        let last = data.is_empty();
        state.put_data(stream, piece, end_stream && last);
        if end_stream && last {
            state.finish_reply(stream);
        }
        state.wake_driver();
        if last {
            state.set_unsent_bytes(stream, 0);
            return Ok(());
        }
    }
}

impl<P: CallPlan> Drop for StreamResponder<P> {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        if state.streams.contains_key(&self.stream) {
            state.reset(self.stream, ErrorCode::Internal);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;
    use crate::{
        DeferredBytes,
        state::{Http2Stream, RequestSink},
    };

    #[test]
    fn a_waiting_piece_does_not_keep_its_response() {
        let shared = SharedConnection::<String>::new(DeferredBytes::default());
        let without_window = Http2Stream::new(RequestSink::Discard, 0, None);
        shared.lock().streams.insert(1, Box::new(without_window));
        let response = Bytes::from(vec![7; 2 * COPIED_BYTES_MAX]);
        let mut sending = pin!(send(&shared, 1, response.slice(COPIED_BYTES_MAX..), true));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(sending.as_mut().poll(&mut cx).is_pending());
        assert!(response.is_unique());
    }
}
