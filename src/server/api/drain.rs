//! Moves clients away from a stopping process before its core stops.
//!
//! On a request to stop, the listeners close and each connection announces its end. The core
//! receives the request once no connection accepts calls any more and the open calls have their
//! responses. Streams and waits for a lock do not delay it, because they end only with the core.
//!
//! A call that waits in the core delays the stop by `CALLS_TIMEOUT` at most. A long call, such as a
//! list, a backup or a defragmentation, delays it as long as it makes progress.
//!
//! Invariant: the core receives the request within `LONG_CALLS_TIMEOUT`.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fated_core::{
    bound,
    kernel::{ApiError, Event},
    mutant,
};
use tokio::{
    sync::{mpsc::UnboundedReceiver, watch},
    time::{Instant, sleep},
};

use super::{
    Handle,
    shares::{ClientShare, STALL_TIMEOUT},
};

/// Time for open calls before the core starts to stop, which takes up to an election timeout more.
const CALLS_TIMEOUT: Duration = Duration::from_millis(700);
/// Time for long calls that make progress.
const LONG_CALLS_TIMEOUT: Duration = Duration::from_secs(20);
/// Time from the request to stop until connections are closed even if they still deliver long
/// responses. Kubernetes kills a process after 30 s.
const LONG_STOP_TIMEOUT: Duration = Duration::from_secs(25);
/// Bytes from which a request or a response counts as a long call.
const TRANSFER_BYTES_MIN: usize = 64 * 1024;
/// Interval at which a stop checks for open calls. Calls then need not notify anything.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Interval at which a stop checks all connections for long calls.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval at which a download that waits for a permit or for memory checks for a stop.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time from the request to stop until the remaining connections are closed. Without long calls,
/// the process must have exited after two seconds.
const STOP_TIMEOUT: Duration = Duration::from_millis(1500);
/// Shortest time for clients to receive their last responses after the core has halted.
const FLUSH_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Longest such time. An unresponsive client uses all of it.
const FLUSH_TIMEOUT_MAX: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// Hold of the request that the current task serves.
    static REQUEST_HOLD: DrainHold;
}

/// Counts the connections and requests that delay a stop.
#[derive(Debug, Default)]
pub struct ClientDrain {
    holds: Arc<AtomicUsize>,
    /// Number of long calls on which this process is working.
    work: Arc<AtomicUsize>,
    /// Includes connections that were closed since the vector last grew.
    connections: Mutex<Vec<Weak<TransferActivity>>>,
    started_at: OnceLock<Instant>,
}

impl ClientDrain {
    /// Returns a guard that delays a stop.
    pub(super) fn hold(&self) -> DrainHold {
        self.holds.fetch_add(1, Ordering::Relaxed);
        DrainHold(Arc::clone(&self.holds))
    }

    /// Returns a guard for a long call that waits for this process and not for its client.
    pub(super) fn work(&self) -> DrainHold {
        self.work.fetch_add(1, Ordering::Relaxed);
        DrainHold(Arc::clone(&self.work))
    }

    /// Returns the number of guards of both kinds.
    pub(super) fn hold_count(&self) -> usize {
        self.holds.load(Ordering::Relaxed) + self.work.load(Ordering::Relaxed)
    }

    /// Makes a stop wait for the transfers of a new connection.
    pub(super) fn add_connection(&self, activity: &Arc<TransferActivity>) {
        let mut connections = self.connections.lock().expect("lock is not poisoned");
        if connections.len() == connections.capacity() {
            connections.retain(|activity| activity.strong_count() > 0);
            let open = connections.len();
            connections.reserve(open);
        }
        connections.push(Arc::downgrade(activity));
    }

    fn any_connection(&self, predicate: impl Fn(&TransferActivity) -> bool) -> bool {
        let connections = self.connections.lock().expect("lock is not poisoned");
        let mut open = connections.iter().filter_map(Weak::upgrade);
        open.any(|activity| predicate(&activity))
    }

    /// Returns true if a long call makes progress.
    fn has_long_calls(&self) -> bool {
        self.work.load(Ordering::Relaxed) > 0 || self.any_connection(TransferActivity::is_moving)
    }

    /// Runs the wait of a download for a permit or for memory. A download counts as work meanwhile,
    /// although it may wait for unread responses of its own client. It therefore fails once a stop
    /// has lasted `STALL_TIMEOUT` and no transfer of its connection moves.
    pub(super) async fn unless_stalled<T>(
        &self,
        wait: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let stalled = async {
            let activity = Arc::clone(&ClientShare::current().activity);
            let is_overdue = |started_at: &Instant| started_at.elapsed() >= STALL_TIMEOUT;
            while !self.started_at.get().is_some_and(is_overdue) || activity.is_moving() {
                sleep(STALL_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = wait => result,
            () = stalled => Err(ApiError::Stopped),
        }
    }

    /// Waits until the core may stop.
    async fn wait_for_calls(&self, started_at: Instant) {
        // Other calls get their time again after a long one, because an upload ends with a write.
        let mut deadline = started_at + CALLS_TIMEOUT;
        while started_at.elapsed() < LONG_CALLS_TIMEOUT {
            // The first pause lets the listeners accept the connections in their backlog.
            sleep(POLL_INTERVAL).await;
            if self.holds.load(Ordering::Relaxed) > 0 && Instant::now() < deadline {
                continue;
            }
            if !self.has_long_calls() {
                return;
            }
            while self.has_long_calls() && started_at.elapsed() < LONG_CALLS_TIMEOUT {
                sleep(TRANSFER_POLL_INTERVAL).await;
            }
            deadline = Instant::now() + CALLS_TIMEOUT;
        }
    }

    /// Waits for `closed`, the end of all connections, after the core has halted. Gives up once
    /// the clients have had time for their last responses.
    pub async fn flush(&self, closed: impl Future) {
        let expired = async {
            sleep(self.flush_timeout()).await;
            let has_time = |started_at: &Instant| started_at.elapsed() < LONG_STOP_TIMEOUT;
            while self.started_at.get().is_some_and(has_time)
                && self.any_connection(|activity| !activity.delivery_time_left().is_zero())
            {
                sleep(TRANSFER_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = closed => {}
            () = expired => {}
        }
    }

    /// Returns true once the process has received a request to stop.
    pub(super) fn has_started(&self) -> bool {
        self.started_at.get().is_some()
    }

    /// Returns the time that clients have for their last responses, if the core halts now.
    pub fn flush_timeout(&self) -> Duration {
        let elapsed = self.started_at.get().map(Instant::elapsed);
        let left = STOP_TIMEOUT.saturating_sub(elapsed.unwrap_or_default());
        left.clamp(FLUSH_TIMEOUT_MIN, FLUSH_TIMEOUT_MAX)
    }
}

/// Delays a stop until it is dropped.
#[derive(Debug)]
pub(super) struct DrainHold(Arc<AtomicUsize>);

impl DrainHold {
    /// Delays a stop while `request` runs, except during a [`HoldSuspension`].
    pub fn during<F: Future>(self, request: F) -> impl Future<Output = F::Output> {
        REQUEST_HOLD.scope(self, request)
    }
}

impl Drop for DrainHold {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Progress of the long requests and responses of one connection.
#[derive(Debug, Default)]
pub(super) struct TransferActivity(Mutex<TransferTimes>);

#[derive(Debug, Default)]
struct TransferTimes {
    /// Number of unfinished transfers that have reached `TRANSFER_BYTES_MIN`.
    running: usize,
    /// Time at which one of them last moved data.
    moved_at: Option<Instant>,
    /// Time at which a response last did.
    sent_at: Option<Instant>,
}

impl TransferActivity {
    /// Returns the time for which the end of a long response may still be in transit.
    pub fn delivery_time_left(&self) -> Duration {
        time_until_stall(self.times().sent_at)
    }

    /// Extends that time, because the client still reads.
    pub fn on_delivery_progress(&self) {
        let mut times = self.times();
        if !time_until_stall(times.sent_at).is_zero() {
            times.sent_at = Some(Instant::now());
        }
    }

    fn is_moving(&self) -> bool {
        let times = self.times();
        times.running > 0 && !time_until_stall(times.moved_at).is_zero()
    }

    fn times(&self) -> MutexGuard<'_, TransferTimes> {
        self.0.lock().expect("lock is not poisoned")
    }
}

fn time_until_stall(progress_at: Option<Instant>) -> Duration {
    progress_at.map_or(Duration::ZERO, |at| {
        STALL_TIMEOUT.saturating_sub(at.elapsed())
    })
}

/// Returns true if a request or a response of this size counts as a long call.
pub(super) fn is_long_transfer(bytes: usize) -> bool {
    bytes >= bound!("long transfer", TRANSFER_BYTES_MIN)
}

/// Reports the progress of one request or response until it is dropped.
#[derive(Debug)]
pub(super) struct Transfer {
    activity: Arc<TransferActivity>,
    is_response: bool,
    bytes: usize,
}

impl Transfer {
    pub fn request(activity: &Arc<TransferActivity>) -> Self {
        Self::new(activity, false)
    }

    pub fn response(activity: &Arc<TransferActivity>) -> Self {
        Self::new(activity, true)
    }

    fn new(activity: &Arc<TransferActivity>, is_response: bool) -> Self {
        Self {
            activity: Arc::clone(activity),
            is_response,
            bytes: 0,
        }
    }

    /// Counts bytes that were received or sent.
    pub fn advance(&mut self, bytes: usize) {
        let was_long = self.is_long();
        self.bytes = self.bytes.saturating_add(bytes);
        if self.is_long() {
            let mut times = self.activity.times();
            times.running += usize::from(!was_long);
            times.moved_at = Some(Instant::now());
            if self.is_response {
                times.sent_at = times.moved_at;
            }
        }
    }

    fn is_long(&self) -> bool {
        is_long_transfer(self.bytes) && !mutant!("stop-cuts-long-calls")
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if self.is_long() {
            self.activity.times().running -= 1;
        }
    }
}

/// Suspends the hold of the current request, if it has one, for a wait without a time limit.
pub(super) struct HoldSuspension(Option<Arc<AtomicUsize>>);

impl HoldSuspension {
    pub fn begin() -> Self {
        let holds = REQUEST_HOLD.try_with(|hold| {
            hold.0.fetch_sub(1, Ordering::Relaxed);
            Arc::clone(&hold.0)
        });
        Self(holds.ok())
    }
}

impl Drop for HoldSuspension {
    fn drop(&mut self) {
        if let Some(holds) = &self.0 {
            holds.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Waits for a signal, sets `stop` for listeners and connections, and passes the signal to the core
/// when they are drained.
pub async fn relay_signal(
    mut signals: UnboundedReceiver<Event>,
    handle: Handle,
    stop: watch::Sender<bool>,
) {
    let Some(signal) = signals.recv().await else {
        return;
    };
    let drain = handle.drain();
    let started_at = *drain.started_at.get_or_init(Instant::now);
    // The runtime of another thread may have received the signal. This one first polls its
    // sockets, so that the listeners accept the connections that arrived before it.
    tokio::task::yield_now().await;
    stop.send_replace(true);
    drain.wait_for_calls(started_at).await;
    handle.shared.send_event(signal);
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use fated_core::kernel::Signal;
    use futures_util::FutureExt;
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::api::ApiLimits;

    /// Returns the time by which a request delays the signal for the core.
    async fn signal_delay(request: impl Future<Output = ()> + Send + 'static) -> Duration {
        let ((sender, mut events), (signal, signals)) = (unbounded_channel(), unbounded_channel());
        let handle = Handle::new(sender, ApiLimits::default());
        tokio::spawn(handle.drain().hold().during(request));
        signal.send(Event::Signal(Signal::Terminate)).unwrap();
        let start = Instant::now();
        relay_signal(signals, handle, watch::Sender::new(false)).await;
        assert!(matches!(events.try_recv(), Ok(Event::Signal(_))));
        start.elapsed()
    }

    #[tokio::test]
    async fn a_stalled_request_delays_the_signal_until_the_limit() {
        assert!(signal_delay(pending()).await >= CALLS_TIMEOUT);
    }

    /// Goal: a stop waits for work of this process and for a long transfer that moves, but not for
    /// a short, a frozen or a finished one.
    #[tokio::test]
    async fn only_calls_with_progress_count_as_long() {
        let (drain, activity) = (ClientDrain::default(), Arc::default());
        drain.add_connection(&activity);
        let work = drain.work();
        assert!(drain.has_long_calls());
        drop(work);
        let mut transfer = Transfer::response(&activity);
        transfer.advance(TRANSFER_BYTES_MIN - 1);
        assert!(!drain.has_long_calls());
        transfer.advance(1);
        assert!(drain.has_long_calls());
        activity.times().moved_at = Instant::now().checked_sub(STALL_TIMEOUT);
        assert!(!drain.has_long_calls());
        transfer.advance(1);
        drop(transfer);
        assert!(!drain.has_long_calls());
        assert!(!activity.delivery_time_left().is_zero());
    }

    #[tokio::test]
    async fn long_calls_delay_the_stop_only_until_their_limit() {
        let drain = ClientDrain::default();
        let _work = drain.work();
        let started_at = Instant::now() - (LONG_CALLS_TIMEOUT - Duration::from_millis(50));
        drain.wait_for_calls(started_at).await;
        assert!(started_at.elapsed() >= LONG_CALLS_TIMEOUT);
    }

    /// Goal: the wait of a download fails only during a stop, and only if its connection stalls.
    #[tokio::test]
    async fn a_download_behind_unread_responses_fails_during_a_stop() {
        let (drain, share) = (ClientDrain::default(), ClientShare::new());
        let poll_wait = || {
            let wait = drain.unless_stalled::<()>(pending());
            Arc::clone(&share).during(wait).now_or_never()
        };
        assert_eq!(poll_wait(), None);
        let started_at = Instant::now() - STALL_TIMEOUT;
        drain.started_at.set(started_at).unwrap();
        let mut transfer = Transfer::response(&share.activity);
        transfer.advance(TRANSFER_BYTES_MIN);
        assert_eq!(poll_wait(), None);
        share.activity.times().moved_at = Some(started_at);
        assert_eq!(poll_wait(), Some(Err(ApiError::Stopped)));
        assert_eq!(drain.unless_stalled(async { Ok(7) }).await, Ok(7));
    }

    #[tokio::test]
    async fn a_wait_for_a_lock_suspends_the_hold() {
        let drain = ClientDrain::default();
        let holds = || drain.holds.load(Ordering::Relaxed);
        let lock_wait = async {
            let suspension = HoldSuspension::begin();
            assert_eq!(holds(), 0);
            drop(suspension);
            assert_eq!(holds(), 1);
        };
        drain.hold().during(lock_wait).await;
        assert_eq!(holds(), 0);
    }
}
