//! Moves clients away from a stopping process before its core stops.
//!
//! On a request to stop, the listeners close and each connection announces its end. The core
//! receives the request once no connection accepts calls any more and the open calls have their
//! responses. Streams and waits for a lock do not delay it, because they end only with the core.
//!
//! Invariant: the core receives the request within `CALLS_TIMEOUT`.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fated_core::kernel::Event;
use tokio::{
    sync::{mpsc::UnboundedReceiver, watch},
    time::{Instant, sleep},
};

use super::Handle;

/// Time for open calls before the core starts to stop, which takes up to an election timeout more.
const CALLS_TIMEOUT: Duration = Duration::from_millis(700);
/// Interval at which a stop checks for open calls. Calls then need not notify anything.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Time from the request to stop until the remaining connections are closed. The process must have
/// exited after two seconds.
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
    started_at: OnceLock<Instant>,
}

impl ClientDrain {
    /// Returns a guard that delays a stop.
    pub(super) fn hold(&self) -> DrainHold {
        self.holds.fetch_add(1, Ordering::Relaxed);
        DrainHold(Arc::clone(&self.holds))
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
    loop {
        // The first pause lets the listeners accept the connections in their backlog.
        sleep(POLL_INTERVAL).await;
        if drain.holds.load(Ordering::Relaxed) == 0 || started_at.elapsed() >= CALLS_TIMEOUT {
            break;
        }
    }
    handle.shared.send_event(signal);
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use fated_core::kernel::Signal;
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
