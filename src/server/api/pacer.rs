//! Schedules the pieces of large responses so that other tasks run in between.
//!
//! Without this, ten large responses that are ready to be sent would each write a piece between two
//! steps of the core, and a put would be delayed by all of them at each step. Conversely, one piece
//! per round would starve the large responses when the other tasks take long. Each round therefore
//! grants pieces for about as long as the other tasks took in the previous round.
//!
//! Long gzip requests and large messages of JSON streams wait in the same queue before they expand.
//!
//! Invariant: while a response waits, one task grants pieces in rounds. Between two rounds, all
//! other ready tasks have run and the sockets have been polled.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};

use crate::host::time_slice;

/// Estimated time to send a piece, including the time in the kernel. Deliberately too high: time
/// spent on pieces but attributed to other tasks would increase the number of pieces in each
/// further round.
const PIECE_TIME: Duration = Duration::from_micros(60);
/// Number of pieces at which a round ends at the latest.
const PIECES_MAX: usize = 16;

/// Queue of responses that have pieces to send. Clones share the queue.
#[derive(Clone, Debug)]
pub struct Pacer {
    queue: Arc<Mutex<PacerQueue>>,
    clock: fn() -> Instant,
}

#[derive(Debug, Default)]
struct PacerQueue {
    /// Waiting responses, each with the fewest pieces that it is granted.
    waiting: VecDeque<(oneshot::Sender<usize>, usize)>,
    /// Whether a task that grants pieces is running.
    task_running: bool,
}

impl Default for Pacer {
    fn default() -> Self {
        let queue = Arc::default();
        let clock = Instant::now;
        Self { queue, clock }
    }
}

impl Pacer {
    /// Joins the queue. The receiver yields the number of pieces that may be sent. Dropping it
    /// leaves the queue.
    pub fn enqueue(&self) -> oneshot::Receiver<usize> {
        self.enqueue_for(1)
    }

    /// Like `enqueue`, for at least `pieces_min` pieces.
    pub fn enqueue_for(&self, pieces_min: usize) -> oneshot::Receiver<usize> {
        let (sender, grant) = oneshot::channel();
        let mut queue = self.queue();
        queue.waiting.push_back((sender, pieces_min));
        if !std::mem::replace(&mut queue.task_running, true) {
            tokio::spawn(self.clone().run_rounds());
        }
        grant
    }

    /// Like `enqueue`, for work that ends its round.
    pub fn enqueue_for_round(&self) -> oneshot::Receiver<usize> {
        self.enqueue_for(PIECES_MAX)
    }

    async fn run_rounds(self) {
        let mut pieces = 1;
        while let Some(granted) = self.round(pieces) {
            let started = (self.clock)();
            tokio::task::yield_now().await;
            let round = (self.clock)().saturating_duration_since(started);
            pieces = pieces_for_duration(round.saturating_sub(PIECE_TIME * granted as u32));
            // The event loop yields only before a step, and the rounds cause none.
            time_slice::maybe_yield();
        }
    }

    /// Distributes about `pieces` pieces among the waiting responses in order. Returns the number
    /// of pieces accepted, or `None` if no response waits.
    fn round(&self, pieces: usize) -> Option<usize> {
        let mut queue = self.queue();
        let share = pieces.div_ceil(queue.waiting.len().max(1));
        let mut granted = 0;
        while granted < pieces {
            match queue.waiting.pop_front() {
                // A response that has left the queue takes no pieces, and the next one takes its
                // place.
                Some((next, pieces_min)) => {
                    let count = share.min(pieces - granted).max(pieces_min);
                    granted += next.send(count).map_or(0, |()| count);
                }
                None if granted == 0 => {
                    queue.task_running = false;
                    return None;
                }
                // Responses that still have pieces to send join the queue again.
                None => break,
            }
        }
        Some(granted)
    }

    fn queue(&self) -> MutexGuard<'_, PacerQueue> {
        self.queue.lock().expect("lock is not poisoned")
    }
}

/// Returns the number of pieces that take about as long as the other tasks took.
fn pieces_for_duration(others: Duration) -> usize {
    let pieces = others.as_nanos() / PIECE_TIME.as_nanos();
    usize::try_from(pieces).map_or(PIECES_MAX, |pieces| pieces.clamp(1, PIECES_MAX))
}

#[cfg(test)]
mod tests {
    use std::sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering},
    };

    use super::*;

    /// Goal: other ready tasks run between any two pieces, and all responses complete.
    #[tokio::test]
    async fn one_piece_at_a_time() {
        // The clock does not advance, so the other tasks appear to take no time.
        static NOW: OnceLock<Instant> = OnceLock::new();
        let pacer = Pacer {
            clock: || *NOW.get_or_init(Instant::now),
            ..Pacer::default()
        };
        let pieces = Arc::new(AtomicUsize::new(0));
        let mut workers = tokio::task::JoinSet::new();
        for _ in 0..10 {
            let (pacer, pieces) = (pacer.clone(), Arc::clone(&pieces));
            workers.spawn(async move {
                for _ in 0..20 {
                    let granted = pacer.enqueue().await.expect("a turn comes");
                    pieces.fetch_add(granted, Ordering::Relaxed);
                }
            });
        }
        drop(pacer.enqueue());
        let (mut before, mut looks) = (0, 0);
        while before < 200 {
            tokio::task::yield_now().await;
            let now = pieces.load(Ordering::Relaxed);
            assert!(now <= before + 1, "{} pieces at once", now - before);
            before = now;
            looks += 1;
            assert!(looks < 10_000, "the work ends");
        }
        while let Some(done) = workers.join_next().await {
            done.expect("no worker fails");
        }
        // The granting task ends when the queue is empty. A later response starts a new one.
        while pacer.queue().task_running {
            tokio::task::yield_now().await;
        }
        pacer.enqueue().await.expect("a turn comes");
    }

    // Goal: pieces are shared among the waiting responses, and their number follows the time that
    // other tasks take.
    #[tokio::test]
    async fn a_round_is_shared() {
        let pacer = Pacer::default();
        let mut places: Vec<_> = (0..3).map(|_| pacer.enqueue()).collect();
        drop(places.remove(1));
        assert_eq!(pacer.round(7), Some(6));
        assert_eq!(places[0].try_recv(), Ok(3));
        assert_eq!(places[1].try_recv(), Ok(3));
        assert_eq!(pacer.round(7), None);
        let mut grants = [4, 4].map(|pieces_min| pacer.enqueue_for(pieces_min));
        assert_eq!(pacer.round(2), Some(4));
        assert_eq!(
            grants.each_mut().map(|it| it.try_recv().ok()),
            [Some(4), None]
        );
        let micros = Duration::from_micros;
        assert_eq!(pieces_for_duration(micros(3)), 1);
        assert_eq!(pieces_for_duration(micros(600)), 10);
        assert_eq!(pieces_for_duration(micros(5_000_000)), PIECES_MAX);
    }
}
