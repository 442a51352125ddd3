//! The timer of the event loop.
//!
//! The deadline of the event loop changes with nearly every step. A new timer for each wait would
//! be added to the runtime's timer wheel and removed again, and each timer that is earlier than all
//! others would cause a system call to wake the runtime. The event loop therefore keeps one timer.
//! It is reset before a wait only if it would fire too late. If it fires too early, it is reset
//! then.
//!
//! Invariant: while the event loop waits, the timer fires at the deadline or before it.

use std::{future::Future, pin::Pin, task::Poll};

use tokio::time::{Instant, Sleep, sleep_until};

/// A reusable timer that is reset as rarely as possible.
#[derive(Debug, Default)]
pub(super) struct DeadlineTimer {
    timer: Option<Pin<Box<Sleep>>>,
}

impl DeadlineTimer {
    /// Waits for a future until a deadline. Returns `None` if the deadline passes first.
    pub(super) async fn timeout_at<F: Future>(
        &mut self,
        at: Instant,
        future: F,
    ) -> Option<F::Output> {
        let mut future = std::pin::pin!(future);
        std::future::poll_fn(|cx| {
            if let Poll::Ready(output) = future.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(at)));
            if timer.deadline() > at {
                timer.as_mut().reset(at);
            }
            while timer.as_mut().poll(cx).is_ready() {
                if timer.deadline() >= at {
                    return Poll::Ready(None);
                }
                timer.as_mut().reset(at);
            }
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::{future, time::Duration};

    use super::*;

    fn after(millis: u64) -> Instant {
        Instant::now() + Duration::from_millis(millis)
    }

    /// Goal: no deadline is missed, independent of the previous one. Method: set the timer to an
    /// hour ahead or to a time that is too early, then wait for earlier, later and past deadlines.
    /// A time limit of 60 s detects a missed one.
    #[tokio::test]
    async fn the_timer_expires_at_its_new_deadline() {
        let mut timer = DeadlineTimer::default();
        for (timeout_at, expected) in [(3_600_000, 20), (10, 40), (5, 0), (0, 30), (3_600_000, 0)] {
            let mut polls = 0;
            let once = future::poll_fn(|cx| {
                polls += 1;
                cx.waker().wake_by_ref();
                if polls > 1 {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            let given_up = timer.timeout_at(after(timeout_at), once).await;
            assert!(timeout_at == 0 || given_up.is_some());
            let at = after(expected);
            let wait = timer.timeout_at(at, future::pending::<()>());
            let rung = tokio::time::timeout(Duration::from_secs(60), wait).await;
            assert_eq!(rung, Ok(None), "it never rang");
            assert!(Instant::now() >= at, "it rang too early");
        }
    }
}
