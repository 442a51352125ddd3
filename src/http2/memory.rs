//! Estimates the memory of a connection, so that its service can limit that of all connections.
//!
//! The estimate covers open streams with their headers, request data that the service has not read,
//! and response data that waits for the client. The service counts its own buffers.
//!
//! Invariant: `ConnectionState::stream_bytes` is the sum of the estimates of the open streams.

use super::{CallPlan, service::PreparedCall, state::ConnectionState};

/// Estimated bytes of a stream on the fast path, with its task or its handler.
const STREAM_BYTES: usize = 1024;
/// Estimated bytes of a stream on the slow path, with its tasks and its first buffers.
const SLOW_STREAM_BYTES: usize = 8 * 1024;
/// Estimated bytes of headers from which a running call on the fast path retains almost nothing.
const ORDINARY_HEADER_BYTES: usize = 4 * 1024;

/// Estimated memory of one stream in bytes.
#[derive(Default, Debug)]
pub(super) struct StreamMemory {
    /// The stream itself, its headers and the buffer of its handler.
    call: usize,
    /// Response data that waits for the client.
    unsent: usize,
}

impl StreamMemory {
    /// Counts a call that has not started. `total` is the sum over all streams.
    pub fn on_open<P>(&mut self, total: &mut usize, call: &PreparedCall<P>) {
        update(total, &mut self.call, STREAM_BYTES + call.memory_bytes);
    }

    /// Counts a call that has started on the fast path.
    pub fn on_fast_path<P>(&mut self, total: &mut usize, call: &PreparedCall<P>) {
        let retained = call.memory_bytes.saturating_sub(ORDINARY_HEADER_BYTES);
        update(total, &mut self.call, STREAM_BYTES + retained);
    }

    /// Counts a call that has started on the slow path.
    pub fn on_slow_path<P>(&mut self, total: &mut usize, call: &PreparedCall<P>) {
        update(total, &mut self.call, SLOW_STREAM_BYTES + call.memory_bytes);
    }

    /// Counts the buffer of a handler, which grows by doubling and keeps its largest size.
    pub fn on_buffered(&mut self, total: &mut usize, bytes: usize) {
        let peak = self.call.max(STREAM_BYTES + 2 * bytes);
        update(total, &mut self.call, peak);
    }

    pub fn bytes(&self) -> usize {
        self.call + self.unsent
    }
}

fn update(total: &mut usize, part: &mut usize, bytes: usize) {
    *total = *total - std::mem::replace(part, bytes) + bytes;
}

impl<P: CallPlan> ConnectionState<P> {
    /// Sets the size of the buffer whose data waits for the client on a stream.
    pub fn set_unsent_bytes(&mut self, id: u32, bytes: usize) {
        if let Some(stream) = self.streams.get_mut(&id)
            && stream.memory.unsent != bytes
        {
            update(&mut self.stream_bytes, &mut stream.memory.unsent, bytes);
            self.wake_driver();
        }
    }

    /// Returns the estimated memory of the streams and of the queued output in bytes.
    pub fn memory_bytes(&self) -> usize {
        assert!(
            !self.streams.is_empty() || self.stream_bytes + self.unread_bytes == 0,
            "ended streams hold no memory"
        );
        self.stream_bytes + self.unread_bytes + self.out.len()
    }
}
