//! Connects the future of a recipe with the job that polls it.
//!
//! The files of `examples/` read the time and sleep without a client handle, like ordinary
//! programs. The shared state is therefore in a thread-local variable while a future is polled. A
//! run uses a single thread, and the variable is empty between polls.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::{Future, poll_fn},
    pin::Pin,
    task::{Context, Poll, Waker},
};

use fated_core::kernel::Request;

use super::facts::{Fact, RecipeState};
use crate::world::operation::CallOutcome;

/// Interval at which a future that waits for a watch is polled, in nanoseconds.
const POLL_NANOS: u64 = 20_000_000;

thread_local! {
    static RUNTIME: RefCell<Option<RecipeRuntime>> = const { RefCell::new(None) };
}

/// State shared between a recipe's future and its job, with pending requests and responses.
#[derive(Default, Debug)]
pub struct RecipeRuntime {
    /// Current virtual time, in nanoseconds.
    pub now: u64,
    /// State shared by all recipes, moved here for the duration of a poll.
    pub facts: RecipeState,
    /// Facts reported by the recipe for the checks.
    pub reported: Vec<Fact>,
    /// Requests that have not been sent yet, by number.
    pub unsent: BTreeMap<u64, Request>,
    /// Send time and outcome of answered requests, by number.
    pub answers: BTreeMap<u64, (u64, CallOutcome)>,
    /// Time of the next poll if no request is pending.
    pub wake_at: u64,
    /// Length of the pause before the next request is sent, in nanoseconds.
    pub stall_nanos: u64,
    /// Whether a watch ended because its start revision was compacted.
    pub forgotten: bool,
    last_request: u64,
}

impl RecipeRuntime {
    /// Polls a future with access to this state.
    pub fn poll(&mut self, future: &mut Pin<Box<dyn Future<Output = ()> + Send>>) -> Poll<()> {
        self.wake_at = u64::MAX;
        RUNTIME.set(Some(std::mem::take(self)));
        let polled = future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        *self = RUNTIME.take().expect("the runtime is set during a poll");
        polled
    }

    /// Drops a future, which closes its open streams.
    pub fn end(&mut self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        RUNTIME.set(Some(std::mem::take(self)));
        drop(future);
        *self = RUNTIME.take().expect("the runtime is set during a poll");
    }

    /// Schedules a poll at this time or earlier.
    pub fn wake(&mut self, at: u64) {
        self.wake_at = self.wake_at.min(at);
    }

    /// Schedules a poll for an event whose time is unknown.
    pub fn schedule_poll(&mut self) {
        self.wake(self.now + POLL_NANOS);
    }
}

/// Runs a function with the current state. Returns `None` outside of a poll.
pub fn try_with<R>(act: impl FnOnce(&mut RecipeRuntime) -> R) -> Option<R> {
    RUNTIME.with_borrow_mut(|runtime| runtime.as_mut().map(act))
}

/// Runs a function with the current state.
pub fn with<R>(act: impl FnOnce(&mut RecipeRuntime) -> R) -> R {
    try_with(act).expect("recipes run inside their jobs")
}

/// Reports a fact for the checks.
pub fn report_fact(reported: Fact) {
    with(|runtime| runtime.reported.push(reported));
}

/// Request that is withdrawn when its future is dropped before the request was sent.
struct Call(u64);

impl Drop for Call {
    fn drop(&mut self) {
        try_with(|runtime| runtime.unsent.remove(&self.0));
    }
}

/// Sends a request and waits for its outcome. Also returns the time at which it was sent.
pub async fn send(request: Request) -> (u64, CallOutcome) {
    let call = Call(with(|runtime| {
        runtime.last_request += 1;
        runtime.unsent.insert(runtime.last_request, request);
        runtime.last_request
    }));
    poll_fn(|_| match with(|runtime| runtime.answers.remove(&call.0)) {
        Some(answer) => Poll::Ready(answer),
        None => Poll::Pending,
    })
    .await
}
