//! The production host: clocks, files, sockets and signals in a tokio runtime.
//!
//! All inputs are events in one queue, which the event loop processes in order. Invariants: each
//! disk ticket is reported exactly once. The frames of a link arrive in order between its `LinkUp`
//! and its only `LinkDown`. This module does not interpret their content.

mod direct_io;
pub(crate) mod dns;
mod inline_write;
mod journal_log;
pub mod links;
pub mod log;
pub mod metrics;
mod repeat_limiter;
mod rotate;
pub(crate) mod seed;
pub mod signal;
pub(crate) mod socket;
pub(crate) mod starting;
pub mod supervisor;
mod time_slice;
mod timer;
mod wire;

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
pub mod wal;

use std::{io, time::Duration};

use fated_core::{
    host::port::Host,
    kernel::{
        ApiError, CallId, Effect, Event, Instant, Response, StreamId, StreamItem, WallTime, limits,
    },
};
use serde_json::json;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use self::{
    clock::Clock,
    inline_write::InlineWritePolicy,
    io_queues::{IoQueues, IoWorkers},
    links::Links,
    log::Log,
    metrics::Metrics,
    supervisor::{Supervisor, Watchdog},
    time_slice::TimeSlice,
    timer::DeadlineTimer,
};

/// Receives the responses to clients. Implemented by the API layer.
pub trait ClientResponder: Send {
    /// Replies to a call. An unknown call has been canceled and is ignored.
    fn reply(&self, call: CallId, result: Result<Response, ApiError>);

    /// Sends an item on a watch stream. An unknown stream has been closed and is ignored.
    fn stream(&self, stream: StreamId, item: StreamItem);

    /// Reports that the member can serve requests.
    fn ready(&self);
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
    log: Log,
    /// Duration above which a step is logged.
    slow_step: Option<Duration>,
    /// Start of the running step.
    step_start: Option<std::time::Instant>,
    inline_writes: InlineWritePolicy,
    timer: DeadlineTimer,
    time_slice: TimeSlice,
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
            io_queues: IoQueues::start(io_queues, &sender, metrics)?,
            links,
            responder,
            log,
            slow_step: None,
            step_start: None,
            inline_writes: InlineWritePolicy::default(),
            timer: DeadlineTimer::default(),
            time_slice: TimeSlice::start(),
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

    /// Waits for events until a deadline, and sends watchdog notifications meanwhile.
    async fn receive(&mut self, until: Option<Instant>, events: &mut Vec<Event>, limit: usize) {
        let until = until.map(|at| self.clock.deadline(at));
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

    fn begin_step(&mut self, events: &[Event]) {
        self.inline_writes.begin_step(events);
        self.step_start = self.slow_step.map(|_| std::time::Instant::now());
    }

    /// Runs the deferred write on this thread if no events are waiting, or else submits it to its
    /// queue.
    fn run_deferred_write(&mut self) -> Option<Event> {
        let (ticket, op) = self.inline_writes.take()?;
        if !self.events.is_empty() {
            self.io_queues.submit(ticket, op);
            return None;
        }
        let start_time = std::time::Instant::now();
        let outcome = self.io_queues.write_inline(op);
        self.inline_writes.record_duration(start_time.elapsed());
        Some(Event::DiskDone { ticket, outcome })
    }

    fn log_slow_step(&mut self) {
        let duration = self
            .step_start
            .take()
            .map(|start_time| start_time.elapsed());
        let (Some(duration), Some(limit)) = (duration, self.slow_step) else {
            return;
        };
        if duration > limit {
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
        self.log_slow_step();
        if let Some(done) = self.run_deferred_write() {
            events.push(done);
            self.begin_step(events);
            return;
        }
        // Yields once between two steps to the tasks of the API layer. They send responses and
        // queue new requests, which then share the next step and its log write. If there is nothing
        // to do yet, the wait below yields as well.
        let is_due = until.is_some_and(|at| at <= self.clock.now());
        if is_due || !self.events.is_empty() {
            tokio::task::yield_now().await;
            self.time_slice.maybe_yield();
        }
        let first = events.len();
        let limit = limits::EVENTS_PER_STEP_MAX.saturating_sub(first);
        assert!(limit > 0, "the event loop passed a full event list");
        self.receive(until, events, limit).await;
        for event in &events[first..] {
            self.links.on_handover(event);
        }
        self.begin_step(&events[first..]);
    }

    fn execute(&mut self, effect: Effect) {
        if let Some((ticket, op)) = self.inline_writes.on_effect(&effect) {
            self.io_queues.submit(ticket, op);
        }
        match effect {
            Effect::Disk { ticket, op } => {
                let idle = self.io_queues.wal_is_idle();
                if let Some(op) = self.inline_writes.try_defer(ticket, op, idle) {
                    self.io_queues.submit(ticket, op);
                }
            }
            Effect::Link(op) => self.links.execute(op),
            Effect::Reply { call, result } => self.responder.reply(call, result),
            Effect::Stream { stream, item } => self.responder.stream(stream, item),
            Effect::Log(line) => self.log.line(&line),
            Effect::Ready => self.responder.ready(),
            Effect::Halt(fault) => unreachable!("the event loop handles halts: {fault}"),
        }
    }
}

#[cfg(test)]
mod tests;
