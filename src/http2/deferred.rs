//! Defers new calls of clients that do not read their responses.
//!
//! Frames are always read. Otherwise, a client that writes many requests before it reads would
//! block, and the server would wait for it in turn. While responses are waiting to be read, new
//! calls are stored unprocessed and begin once the client has read some. So only requests
//! accumulate, not responses.
//!
//! Invariants: stored calls are counted per client and for all clients together, until the call
//! begins or its stream ends. A client that reaches a limit is disconnected with the reason.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use super::{
    CallPlan,
    driver::Fatal,
    frame::Reason,
    service::Prepared,
    state::{State, Stream},
};
use crate::limits;

/// Reason sent to a client that has too many deferred calls.
const TOO_MANY_CALLS: &[u8] = b"too many calls while their answers are not read";
/// Reason sent to a client whose frames cause too many unread replies, such as resets.
const TOO_MANY_FRAMES: &[u8] = b"too many frames while their answers are not read";
/// Minimum queue length at which ended streams are removed.
const CALLS_MIN: usize = 64;

/// Total size in bytes of the deferred calls of all clients. Clones share it.
#[derive(Clone, Default, Debug)]
pub struct DeferredBytes(Arc<AtomicUsize>);

impl DeferredBytes {
    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Deferred calls of one client.
#[derive(Debug)]
pub(super) struct Deferred {
    /// Stream IDs in order of arrival. Some streams may have ended.
    calls: VecDeque<u32>,
    bytes: usize,
    all: DeferredBytes,
}

/// Action required of the connection because of unread responses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Backpressure {
    /// No action.
    None,
    /// Some deferred calls may begin.
    Eased,
    /// The connection must be closed.
    Over(Fatal),
}

impl Deferred {
    pub fn new(all: DeferredBytes) -> Self {
        Self {
            calls: VecDeque::new(),
            bytes: 0,
            all,
        }
    }

    fn add(&mut self, id: u32, bytes: usize) {
        self.calls.push_back(id);
        self.bytes += bytes;
        self.all.0.fetch_add(bytes, Ordering::Relaxed);
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.all.0.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn is_over(&self) -> bool {
        self.bytes > limits::CLIENT_DEFERRED_BYTES_MAX
            || self.bytes > limits::CLIENT_DEFERRED_BYTES_MIN
                && self.all.get() > limits::DEFERRED_BYTES_MAX
    }
}

impl Drop for Deferred {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

impl<P: CallPlan> Stream<P> {
    fn deferred_bytes(&self) -> usize {
        limits::DEFERRED_CALL_BYTES + self.head_bytes
    }
}

impl<P: CallPlan> State<P> {
    /// Stores a call until its response can be sent.
    pub fn defer(&mut self, id: u32, prepared: &Arc<Prepared<P>>) {
        let stream = self.streams.get_mut(&id).expect("the call came on it");
        if stream.deferred.is_some() {
            return; // The call is already deferred, and more of its data has arrived.
        }
        stream.deferred = Some(Arc::clone(prepared));
        let bytes = stream.deferred_bytes();
        self.deferred.add(id, bytes);
        if self.deferred.calls.len() > 2 * self.streams.len() + CALLS_MIN {
            let streams = &self.streams;
            self.deferred.calls.retain(|id| streams.contains_key(id));
        }
    }

    /// Returns true if a call may begin now.
    pub fn may_begin(&self) -> bool {
        self.begun < limits::CALLS_AT_A_TIME && self.is_read()
    }

    /// Returns true if the client appears to read its responses.
    fn is_read(&self) -> bool {
        self.has_room() && self.stalled < limits::CLIENT_STALLED_ANSWERS_MAX
    }

    /// Returns the next deferred call that may begin.
    pub fn next_deferred(&mut self) -> Option<(u32, Arc<Prepared<P>>)> {
        while self.may_begin() {
            let id = self.deferred.calls.pop_front()?;
            let Some(stream) = self.streams.get_mut(&id) else {
                continue;
            };
            if let Some(prepared) = stream.deferred.take() {
                let bytes = stream.deferred_bytes();
                self.deferred.release(bytes);
                return Some((id, prepared));
            }
        }
        None
    }

    /// Stops counting the deferred call of a stream that ends.
    pub fn forget_deferred(&mut self, stream: &mut Stream<P>) {
        if stream.deferred.take().is_some() {
            self.deferred.release(stream.deferred_bytes());
        }
    }

    pub fn backpressure(&self) -> Backpressure {
        if self.is_read() {
            return match self.deferred.calls.is_empty() {
                true => Backpressure::None,
                false => Backpressure::Eased,
            };
        }
        let message = if self.deferred.is_over() {
            TOO_MANY_CALLS
        } else if self.out.len() > limits::CLIENT_UNREAD_BYTES_MAX {
            TOO_MANY_FRAMES
        } else {
            return Backpressure::None;
        };
        Backpressure::Over(Fatal(Reason::EnhanceYourCalm, message))
    }
}
