//! Runs several futures on one task, in a fixed order and without a runtime.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::{Pin, pin},
    task::Poll,
};

/// Runs two futures until the first of them ends.
pub(crate) async fn race<T>(first: impl Future<Output = T>, second: impl Future<Output = T>) -> T {
    let (mut first, mut second) = (pin!(first), pin!(second));
    poll_fn(|cx| match first.as_mut().poll(cx) {
        Poll::Pending => second.as_mut().poll(cx),
        ready @ Poll::Ready(_) => ready,
    })
    .await
}

/// A future, with its result once it has one.
type Running<F> = (Pin<Box<F>>, Option<<F as Future>::Output>);

/// Runs a limited number of futures at a time, and returns their results in order.
pub(crate) struct ReadAhead<F: Future, I> {
    waiting: I,
    running: VecDeque<Running<F>>,
    running_max: usize,
}

impl<F: Future, I: Iterator<Item = F>> ReadAhead<F, I> {
    pub fn new(waiting: I, running_max: usize) -> Self {
        Self {
            waiting,
            running: VecDeque::new(),
            running_max,
        }
    }

    /// Returns the next result, or `None` after the last one.
    pub async fn next(&mut self) -> Option<F::Output> {
        let free = self.running_max - self.running.len();
        let started = self.waiting.by_ref().take(free);
        self.running
            .extend(started.map(|future| (Box::pin(future), None)));
        poll_fn(|cx| {
            for (future, result) in &mut self.running {
                if result.is_none()
                    && let Poll::Ready(output) = future.as_mut().poll(cx)
                {
                    *result = Some(output);
                }
            }
            match self.running.front() {
                Some((_, None)) => Poll::Pending,
                Some(_) | None => Poll::Ready(self.running.pop_front().and_then(|done| done.1)),
            }
        })
        .await
    }
}
