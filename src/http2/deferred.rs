//! Defers new calls of clients that do not read their responses.
//!
//! Frames are always read. Otherwise, a client that writes many requests before it reads would
//! block, and the server would wait for it in turn. While responses are waiting to be read, new
//! calls are stored unprocessed and begin once the client has read some. So only requests
//! accumulate, not responses.
//!
//! Calls are also deferred so that other tasks run. Connections with a burst of calls share one
//! allowance for each round of the tasks. The calls would otherwise pile up in front of the core,
//! and the messages of other members behind them.
//!
//! Invariants: stored calls are counted per client and for all clients together, until the call
//! begins or its stream ends. A client that reaches a limit is disconnected with the reason, and so
//! is one that reads nothing while its calls occupy memory that other clients may need.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Context,
    time::Duration,
};

use tokio::time::{Sleep, sleep};

use super::{
    CallPlan,
    driver::ConnectionError,
    frame::ErrorCode,
    service::PreparedCall,
    state::{ConnectionState, Http2Stream},
};
use crate::limits;

/// Reason sent to a client that has too many deferred calls.
const TOO_MANY_CALLS: &[u8] = b"too many calls with unread responses";
/// Reason sent to a client whose frames cause too many unread replies, such as resets.
const TOO_MANY_FRAMES: &[u8] = b"too many frames with unread responses";
/// Minimum queue length at which ended streams are removed.
const PRUNE_LENGTH_MIN: usize = 64;

/// Total size in bytes of the deferred calls of all clients. Clones share it.
#[derive(Clone, Default, Debug)]
pub struct DeferredBytes(Arc<DeferredTotals>);

#[derive(Default, Debug)]
struct DeferredTotals {
    bytes: AtomicUsize,
    /// Number of connections that have used up their allowance in the last run of their task.
    bursts: AtomicUsize,
}

impl DeferredBytes {
    pub(super) fn get(&self) -> usize {
        self.0.bytes.load(Ordering::Relaxed)
    }

    /// Adds the bytes of simulated other clients.
    #[cfg(test)]
    pub(super) fn add(&self, bytes: usize) {
        self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Deferred calls of one client.
#[derive(Debug)]
pub(super) struct DeferredCalls {
    /// Stream IDs in order of arrival. Some streams may have ended.
    calls: VecDeque<u32>,
    bytes: usize,
    total: DeferredBytes,
    /// Runs while `bytes` exceeds the minimum share. Restarted when the client reads.
    stall_timer: Option<Pin<Box<Sleep>>>,
    /// Number of calls that may start before other tasks run.
    allowance: usize,
}

/// Action required of the connection because of unread responses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Backpressure {
    /// No action.
    None,
    /// Some deferred calls may begin.
    Resume,
    /// The connection must be closed.
    Disconnect(ConnectionError),
}

impl DeferredCalls {
    pub fn new(total: DeferredBytes) -> Self {
        Self {
            calls: VecDeque::new(),
            bytes: 0,
            total,
            stall_timer: None,
            allowance: limits::CALLS_PER_POLL_MAX,
        }
    }

    /// Renews the allowance, because other tasks have run.
    pub fn on_poll(&mut self) {
        self.end_burst();
        let others = self.total.0.bursts.load(Ordering::Relaxed);
        let share = limits::CALLS_PER_ROUND_MAX / (others + 1);
        self.allowance = share.clamp(1, limits::CALLS_PER_POLL_MAX);
    }

    fn end_burst(&self) {
        if self.allowance == 0 {
            self.total.0.bursts.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Restarts the time within which the client must read.
    pub fn on_progress(&mut self) {
        self.stall_timer = None;
    }

    /// Returns an error if the client has read nothing for `timeout` while it holds more than its
    /// minimum share of a total that is more than half used.
    pub fn check_stall(
        &mut self,
        timeout: Duration,
        cx: &mut Context<'_>,
    ) -> Result<(), ConnectionError> {
        if self.bytes <= limits::CLIENT_DEFERRED_BYTES_MIN {
            self.stall_timer = None;
            return Ok(());
        }
        let timer = (self.stall_timer).get_or_insert_with(|| Box::pin(sleep(timeout)));
        if timer.as_mut().poll(cx).is_ready() {
            if self.total.get() > limits::DEFERRED_BYTES_MAX / 2 {
                return Err(ConnectionError(ErrorCode::EnhanceYourCalm, TOO_MANY_CALLS));
            }
            self.stall_timer = None;
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    fn add(&mut self, id: u32, bytes: usize) {
        self.calls.push_back(id);
        self.bytes += bytes;
        self.total.0.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.total.0.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn exceeds_limit(&self) -> bool {
        self.bytes > limits::CLIENT_DEFERRED_BYTES_MAX
            || self.bytes > limits::CLIENT_DEFERRED_BYTES_MIN
                && self.total.get() > limits::DEFERRED_BYTES_MAX
    }
}

impl Drop for DeferredCalls {
    fn drop(&mut self) {
        self.release(self.bytes);
        self.end_burst();
    }
}

impl<P: CallPlan> Http2Stream<P> {
    fn deferred_bytes(&self) -> usize {
        limits::DEFERRED_CALL_BYTES + self.header_bytes
    }
}

impl<P: CallPlan> ConnectionState<P> {
    /// Stores a call until its response can be sent.
    pub fn defer(&mut self, id: u32, prepared: &Arc<PreparedCall<P>>) {
        let stream = self
            .streams
            .get_mut(&id)
            .expect("the stream of the call is open");
        if stream.deferred.is_some() {
            return; // The call is already deferred, and more of its data has arrived.
        }
        stream.deferred = Some(Arc::clone(prepared));
        let bytes = stream.deferred_bytes();
        self.deferred.add(id, bytes);
        if self.deferred.calls.len() > 2 * self.streams.len() + PRUNE_LENGTH_MIN {
            let streams = &self.streams;
            self.deferred.calls.retain(|id| streams.contains_key(id));
        }
    }

    /// Counts a call that has started. An urgent one may exceed the allowance.
    pub fn on_call_started(&mut self) {
        if self.deferred.allowance == 1 {
            (self.deferred.total.0.bursts).fetch_add(1, Ordering::Relaxed);
            // The next run of the task ends the burst, also if no call ever responds.
            self.wake_driver();
        }
        self.deferred.allowance = self.deferred.allowance.saturating_sub(1);
    }

    /// Returns true if a call may begin now.
    pub fn can_start_call(&self) -> bool {
        self.deferred.allowance > 0 && self.client_is_reading()
    }

    /// Returns true if the client appears to read its responses.
    fn client_is_reading(&self) -> bool {
        self.has_capacity() && self.stalled < limits::CLIENT_STALLED_RESPONSES_MAX
    }

    /// Returns the next deferred call that may begin.
    pub fn next_deferred(&mut self) -> Option<(u32, Arc<PreparedCall<P>>)> {
        while self.can_start_call() {
            let id = self.deferred.calls.pop_front()?;
            let Some(stream) = self.streams.get_mut(&id) else {
                continue;
            };
            if let Some(prepared) = stream.deferred.take() {
                let bytes = stream.deferred_bytes();
                self.deferred.release(bytes);
                self.deferred.on_progress();
                return Some((id, prepared));
            }
        }
        None
    }

    /// Stops counting the deferred call of a stream that ends.
    pub fn release_deferred(&mut self, stream: &mut Http2Stream<P>) {
        if stream.deferred.take().is_some() {
            self.deferred.release(stream.deferred_bytes());
        }
    }

    pub fn backpressure(&self) -> Backpressure {
        if self.client_is_reading() {
            return match self.deferred.calls.is_empty() {
                true => Backpressure::None,
                false => Backpressure::Resume,
            };
        }
        let message = if self.deferred.exceeds_limit() {
            TOO_MANY_CALLS
        } else if self.out.len() > limits::CLIENT_UNREAD_BYTES_MAX {
            TOO_MANY_FRAMES
        } else {
            return Backpressure::None;
        };
        Backpressure::Disconnect(ConnectionError(ErrorCode::EnhanceYourCalm, message))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// Runs the task of a connection with more calls than it may start. Returns the started ones.
    fn start_burst(state: &mut ConnectionState<String>) -> usize {
        state.set_driver_waker(Waker::noop());
        let start = || state.can_start_call().then(|| state.on_call_started());
        std::iter::from_fn(start).count()
    }

    /// Goal: many connections together start no more calls in a round than the core takes, each
    /// makes progress, and the limit ends with their bursts.
    #[test]
    fn connections_with_bursts_share_one_allowance() {
        for count in [4, 100, 3000] {
            let total = DeferredBytes::default();
            let connect = |_| ConnectionState::new(total.clone());
            let mut states: Vec<_> = (0..count).map(connect).collect();
            let mut round = || states.iter_mut().map(start_burst).collect::<Vec<_>>();
            assert!(round().iter().sum::<usize>() <= 8 * limits::CALLS_PER_ROUND_MAX);
            let share = (limits::CALLS_PER_ROUND_MAX / count).max(1);
            assert_eq!(round(), vec![share; count]);
            // Half of them close, and the others have no further calls.
            states.truncate(count / 2);
            for state in &mut states {
                state.set_driver_waker(Waker::noop());
            }
            assert_eq!(start_burst(&mut states[0]), limits::CALLS_PER_POLL_MAX);
        }
    }
}
