//! Orderly end of a connection with two GOAWAY frames (RFC 9113 section 6.8).
//!
//! The first GOAWAY allows all streams and is followed by a PING. The client starts no call after
//! it, so all its calls have arrived together with the acknowledgement. The second GOAWAY names the
//! last of them.

use std::{pin::Pin, task::Context};

use tokio::time::{Sleep, sleep};

use super::{
    CallPlan, CallService,
    frame::{self, ErrorCode},
    limits::STOP_NOTICE_TIMEOUT,
    reader::FrameReader,
    state::{Http2Stream, RequestSink, SharedConnection},
};

/// Payload of the PING that follows the first GOAWAY.
pub(super) const PING_PAYLOAD: [u8; 8] = *b"stopping";
const STREAM_ID_MAX: u32 = u32::MAX >> 1;

/// Progress of the orderly end of a connection.
pub(super) enum GoAwayPhase {
    Serving,
    /// The first GOAWAY is queued. The timer limits the wait for the acknowledgement.
    Announced(Pin<Box<Sleep>>),
    /// The second GOAWAY is queued, and new calls are rejected.
    Draining,
    /// `CallService::on_drained` has been called.
    Drained,
}

impl GoAwayPhase {
    /// Queues the first GOAWAY and the PING.
    pub fn announce<P: CallPlan>(shared: &SharedConnection<P>) -> Self {
        let mut state = shared.lock();
        state.stop_acknowledged = false;
        let out = state.out.frame_buffer();
        frame::put_goaway(out, STREAM_ID_MAX, ErrorCode::NoError, b"");
        frame::put_ping(out, 0, PING_PAYLOAD);
        Self::Announced(Box::pin(sleep(STOP_NOTICE_TIMEOUT)))
    }

    /// Enters the next phases if they are due. Called after the available input is processed,
    /// because some clients send the acknowledgement ahead of calls that they have queued.
    pub fn advance<V: CallService>(
        &mut self,
        reader: &mut FrameReader<V>,
        shared: &SharedConnection<V::Plan>,
        cx: &mut Context<'_>,
    ) {
        if let Self::Announced(timer) = self {
            let mut state = shared.lock();
            if state.stop_acknowledged || timer.as_mut().poll(cx).is_ready() {
                let last = reader.last_stream();
                frame::put_goaway(state.out.frame_buffer(), last, ErrorCode::NoError, b"");
                reader.reject_new_streams();
                state.wake_driver();
                *self = Self::Draining;
            }
        }
        if matches!(self, Self::Draining)
            && !shared.lock().streams.values().any(|it| delays_drain(it))
        {
            reader.service.on_drained();
            *self = Self::Drained;
        }
    }
}

/// Returns true for a call that has not started, and for a unary call on the fast path.
fn delays_drain<P: CallPlan>(stream: &Http2Stream<P>) -> bool {
    stream.is_fast_path
        || stream.deferred.is_some()
        || matches!(stream.inbound, RequestSink::Unary(..))
}
