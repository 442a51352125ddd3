//! The production host: clocks, files, sockets and signals in a tokio runtime.
//!
//! With one API thread, all inputs are events in one queue, which the event loop processes in
//! order. With several, `threads` passes their events to the host and runs the steps.
//!
//! Invariants: each disk ticket is reported exactly once. The frames of a link arrive in order
//! between its `LinkUp` and its only `LinkDown`. This module does not interpret their content.

pub(crate) mod direct_io;
pub(crate) mod dns;
mod group_commit;
mod inline_write;
mod journal_log;
pub mod links;
pub(crate) mod load;
pub mod log;
pub mod metrics;
pub(crate) mod peer_page;
pub(crate) mod repeat_limiter;
mod rotate;
pub(crate) mod seed;
pub mod signal;
pub(crate) mod socket;
pub(crate) mod starting;
pub mod supervisor;
pub(crate) mod threads;
pub(crate) mod time_slice;
pub(crate) mod timed_node;
mod timer;
pub(crate) mod wire;

// Only for the other packages of this workspace.
#[doc(hidden)]
pub mod clock;
#[doc(hidden)]
pub mod io_queues;
#[doc(hidden)]
pub mod lock;
#[doc(hidden)]
pub mod reverse_dns;
#[doc(hidden)]
pub mod thread_limit;
#[doc(hidden)]
pub mod wal;

use std::{
    io,
    task::{Context, Poll, Waker},
    time::Duration,
};

use fated_core::{
    host::port::Host,
    kernel::{
        ApiError, CallId, DiskOp, Effect, Event, Instant, Response, StreamId, StreamItem, Ticket,
        WallTime, limits,
    },
};
use serde_json::json;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use self::{
    clock::Clock,
    group_commit::WriterGroup,
    inline_write::InlineWritePolicy,
    io_queues::{IoQueues, IoWorkers},
    links::Links,
    log::Log,
    metrics::Metrics,
    supervisor::{Supervisor, Watchdog},
    timer::DeadlineTimer,
};
use crate::api::handle::thread_of;

/// Receives the responses to clients. Implemented by the API layer.
pub trait ClientResponder: Send {
    /// Replies to a call. An unknown call has been canceled and is ignored.
    fn reply(&self, call: CallId, result: Result<Response, ApiError>);

    /// Sends an item on a watch stream. An unknown stream has been closed and is ignored.
    fn stream(&self, stream: StreamId, item: StreamItem);

    /// Reports that the member can serve requests.
    fn ready(&self);
}

/// An effect for a client.
#[derive(Debug)]
enum ClientOutput {
    Reply(CallId, Result<Response, ApiError>),
    Stream(StreamId, StreamItem),
}

impl ClientOutput {
    fn deliver(self, responder: &dyn ClientResponder) {
        match self {
            Self::Reply(call, result) => responder.reply(call, result),
            Self::Stream(stream, item) => responder.stream(stream, item),
        }
    }
}

/// Creates the event queue and returns both of its ends.
pub fn events() -> (UnboundedSender<Event>, UnboundedReceiver<Event>) {
    unbounded_channel()
}

/// The host of one member.
pub struct TokioHost {
    clock: Clock,
    events: UnboundedReceiver<Event>,
    io_queues: IoQueues,
    links: Links,
    responder: Box<dyn ClientResponder>,
    /// Output of the running step for each API thread. With one thread, this is empty, and
    /// `responder` receives the output at once.
    batches: Vec<Vec<ClientOutput>>,
    /// I/O threads to wake when the core is released. Empty with one API thread.
    io_wakers: Vec<Waker>,
    log: Log,
    metrics: Metrics,
    /// Duration above which a step is logged.
    slow_step: Option<Duration>,
    /// Start of the running or the last step.
    step_start: tokio::time::Instant,
    /// Whether a step has begun and its duration has not been recorded.
    is_stepping: bool,
    inline_writes: InlineWritePolicy,
    writers: WriterGroup,
    timer: DeadlineTimer,
    watchdog: Watchdog,
}

impl TokioHost {
    /// Starts the I/O queues. `links` must use the same event queue.
    pub fn new(
        queue: (UnboundedSender<Event>, UnboundedReceiver<Event>),
        io_queues: IoWorkers,
        links: Links,
        responder: Box<dyn ClientResponder>,
        log: Log,
        metrics: &Metrics,
    ) -> io::Result<Self> {
        let (sender, events) = queue;
        Ok(Self {
            clock: Clock::start(),
            events,
            io_queues: IoQueues::start(metrics.load().timed(io_queues), &sender, metrics)?,
            links,
            responder,
            batches: Vec::new(),
            io_wakers: Vec::new(),
            log,
            metrics: metrics.clone(),
            slow_step: None,
            step_start: tokio::time::Instant::now(),
            is_stepping: false,
            inline_writes: InlineWritePolicy::default(),
            writers: WriterGroup::default(),
            timer: DeadlineTimer::default(),
            watchdog: Watchdog::default(),
        })
    }

    /// Logs steps that take longer than `limit`. A step can apply many entries.
    pub fn with_slow_step_log(mut self, limit: Duration) -> Self {
        self.slow_step = Some(limit);
        self
    }

    /// Sends watchdog notifications to the supervisor, if it requires them.
    pub fn with_watchdog(mut self, supervisor: Supervisor) -> Self {
        self.watchdog = Watchdog::new(supervisor);
        self
    }

    /// Closes the peer listeners and links after the core has halted.
    pub(crate) async fn close_links(&mut self) {
        self.links.close().await;
    }

    /// Ends the I/O queues, and keeps the data directory locked while they may write. An embedded
    /// member waits for them. A process waits only for the log, because its exit ends the other
    /// threads and releases the lock.
    pub(crate) fn close(mut self, lock: lock::DirLock, is_embedded: bool) {
        if is_embedded {
            drop((self, lock));
        } else {
            self.io_queues.detach_writers();
            std::mem::forget(lock);
        }
    }

    /// Waits for events until a deadline, and sends watchdog notifications meanwhile.
    async fn receive(&mut self, until: Option<tokio::time::Instant>, events: &mut Vec<Event>) {
        let limit = limits::EVENTS_PER_STEP_MAX.saturating_sub(events.len());
        assert!(limit > 0, "the event loop passed a full event list");
        loop {
            let next = [until, self.watchdog.maybe_notify()]
                .into_iter()
                .flatten()
                .min();
            let receive = self.events.recv_many(events, limit);
            let Some(at) = next else {
                receive.await;
                return;
            };
            // An event has arrived or the deadline has passed.
            if self.timer.timeout_at(at, receive).await.is_some() || next == until {
                return;
            }
        }
    }

    /// Appends up to `limit` events of the queue without waiting. The next one wakes `waker`.
    fn take_events(&mut self, waker: &Waker, events: &mut Vec<Event>, limit: usize) {
        let (end, mut cx) = (events.len() + limit, Context::from_waker(waker));
        while events.len() < end {
            match self
                .events
                .poll_recv_many(&mut cx, events, end - events.len())
            {
                Poll::Ready(0) | Poll::Pending => return,
                Poll::Ready(_) => {}
            }
        }
        waker.wake_by_ref();
    }

    /// Returns the time at which the next step or watchdog notification is due.
    fn next_wake(&mut self, until: Option<Instant>) -> Option<tokio::time::Instant> {
        let until = until.map(|at| self.clock.deadline(at));
        let times = [until, self.watchdog.maybe_notify()];
        times.into_iter().flatten().min()
    }

    /// Records the events from position `new` on. Returns the time until which the step for all of
    /// them waits for further writes, if it does.
    fn delay_for_writers(
        &mut self,
        until: Option<Instant>,
        events: &[Event],
        new: usize,
    ) -> Option<tokio::time::Instant> {
        let now = tokio::time::Instant::now();
        self.writers.on_events(&events[new..], now);
        let end = self.writers.delay(events)?;
        let end = until.map_or(end, |at| end.min(self.clock.deadline(at)));
        (now < end).then_some(end)
    }

    /// Prepares a step. Returns false if none is needed, because there are no events and `until`
    /// has not passed.
    fn begin_step(&mut self, until: Option<Instant>, events: &[Event]) -> bool {
        let now = tokio::time::Instant::now();
        match until.map(|at| self.clock.deadline(at)) {
            Some(at) if at <= now => {
                // A deadline before the last step requests the next one immediately.
                self.metrics.load().on_timer(now - at.max(self.step_start));
            }
            Some(_) | None if events.is_empty() => return false,
            Some(_) | None => {}
        }
        for event in events {
            self.links.on_handover(event);
            self.watchdog.on_event(event);
        }
        let is_group = self.writers.is_complete(events);
        self.inline_writes.begin_step(events, is_group);
        (self.step_start, self.is_stepping) = (now, true);
        true
    }

    /// Ends a step. Returns the completion of its log write if this thread has run it.
    fn end_step(&mut self) -> Option<Event> {
        if std::mem::take(&mut self.is_stepping) {
            let duration = self.step_start.elapsed();
            self.metrics.load().on_step(duration);
            self.log_slow_step(duration);
        }
        self.run_deferred_write()
    }

    fn output(&mut self, id: u64, output: ClientOutput) {
        match self.batches.get_mut(thread_of(id)) {
            Some(batch) => batch.push(output),
            None => output.deliver(&*self.responder),
        }
    }

    fn submit(&mut self, ticket: Ticket, op: DiskOp) {
        match self.io_queues.submit(ticket, op) {
            Some(waker) if self.batches.is_empty() => waker.wake(),
            waker => self.io_wakers.extend(waker),
        }
    }

    /// Runs the deferred write on this thread if no events are waiting, or else submits it to its
    /// queue.
    fn run_deferred_write(&mut self) -> Option<Event> {
        let (ticket, op) = self.inline_writes.take()?;
        if !self.events.is_empty() {
            self.submit(ticket, op);
            return None;
        }
        let start_time = std::time::Instant::now();
        let outcome = self.io_queues.write_inline(op);
        self.inline_writes.record_duration(start_time.elapsed());
        Some(Event::DiskDone { ticket, outcome })
    }

    fn log_slow_step(&self, duration: Duration) {
        if let Some(limit) = self.slow_step.filter(|limit| duration > *limit) {
            let fields = [
                ("took", json!(format!("{duration:?}"))),
                ("expected-duration", json!(format!("{limit:?}"))),
                ("prefix", json!("")),
                ("request", json!("a step of the event loop")),
                ("response", json!("")),
            ];
            self.log.warn("apply request took too long", &fields);
        }
    }
}

impl Host for TokioHost {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn wall(&self) -> WallTime {
        Clock::wall()
    }

    async fn wait(&mut self, until: Option<Instant>, events: &mut Vec<Event>) {
        if let Some(done) = self.end_step() {
            events.push(done);
            self.begin_step(until, events);
            return;
        }
        // Yields once between two steps to the tasks of the API layer. They send responses and
        // queue new requests, which then share the next step and its log write. If there is nothing
        // to do yet, the wait below yields as well.
        let is_due = until.is_some_and(|at| at <= self.clock.now());
        if is_due || !self.events.is_empty() {
            tokio::task::yield_now().await;
            time_slice::maybe_yield();
        }
        let first = events.len();
        let mut end = until.map(|at| self.clock.deadline(at));
        loop {
            let known = events.len() - first;
            self.receive(end, events).await;
            end = self.delay_for_writers(until, &events[first..], known);
            if end.is_none() {
                break;
            }
        }
        self.begin_step(until, &events[first..]);
    }

    fn execute(&mut self, effect: Effect) {
        self.watchdog.on_effect(&effect);
        self.writers.on_effect(&effect, self.step_start);
        if let Some((ticket, op)) = self.inline_writes.on_effect(&effect) {
            self.submit(ticket, op);
        }
        match effect {
            Effect::Disk { ticket, op } => {
                let idle = self.io_queues.wal_is_idle();
                if let Some(op) = self.inline_writes.try_defer(ticket, op, idle) {
                    self.submit(ticket, op);
                }
            }
            Effect::Link(op) => self.links.execute(op),
            Effect::Reply { call, result } => {
                self.output(call.get(), ClientOutput::Reply(call, result))
            }
            Effect::Stream { stream, item } => {
                self.output(stream.get(), ClientOutput::Stream(stream, item));
            }
            Effect::Log(line) => self.log.line(&line),
            Effect::Ready => self.responder.ready(),
            Effect::Halt(fault) => unreachable!("the event loop handles halts: {fault}"),
        }
    }
}

#[cfg(test)]
mod tests;
