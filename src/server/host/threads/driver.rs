//! The task that connects one API thread with the core.
//!
//! The first event of a thread wakes the task. It runs after the tasks that were ready before, so
//! their events form one batch.
//!
//! The thread that has run the last step receives the completions of the disk and waits for the
//! deadline of the core. A single client is therefore served without a change of threads. The first
//! thread keeps a timer as well, in case that thread is occupied.

use std::{
    future::poll_fn,
    mem,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Poll, Wake, Waker},
    time::Duration,
};

use fated_core::{
    kernel::{Effect, Event, Fault, limits},
    reactor::{self, Machine},
};
use tokio::{sync::mpsc::UnboundedReceiver, time::Instant};

use super::exchange::{Exchange, ExchangeLimits, Mailbox, SharedCore};
use crate::host::{
    ClientOutput, ClientResponder, TokioHost, group_commit::DELAYED_EVENTS_MAX, time_slice,
    timer::DeadlineTimer,
};

/// Completions of the disk and delayed events in one step. Its other events come from the threads.
const COMPLETIONS_MAX: usize = 64;
const _: () = assert!(DELAYED_EVENTS_MAX < COMPLETIONS_MAX);
const LIMITS: ExchangeLimits = ExchangeLimits {
    step: limits::EVENTS_PER_STEP_MAX - COMPLETIONS_MAX,
    // A frame of another member waits for at most this many events and one batch per thread.
    backlog: 2 * limits::EVENTS_PER_STEP_MAX,
};
/// Time after which the first thread tries again if it found the core busy at its deadline.
const BACKUP_INTERVAL: Duration = Duration::from_millis(10);

/// A machine that runs on the API threads.
pub(crate) trait MemberMachine:
    Machine<Event = Event, Effect = Effect> + Send + 'static
{
}

impl<M: Machine<Event = Event, Effect = Effect> + Send + 'static> MemberMachine for M {}

/// The machine of a member with its host.
pub(super) struct HostedMachine<M> {
    pub machine: M,
    pub host: TokioHost,
    /// Reason why the machine has halted.
    pub fault: Option<Fault>,
    effects: Vec<Effect>,
    /// Events that wait for further writes.
    delayed: Vec<Event>,
    /// For each thread, a waker that makes it run a step.
    wakers: Vec<Waker>,
    has_started: bool,
    /// Time of the next step if no event arrives before.
    next_step: Option<Instant>,
}

impl<M: MemberMachine> SharedCore for HostedMachine<M> {
    type Event = Event;
    type Response = ClientOutput;

    fn step(&mut self, thread: usize, events: &mut Vec<Event>) -> bool {
        let (waker, known) = (&self.wakers[thread], self.delayed.len());
        (self.host).take_events(waker, events, COMPLETIONS_MAX - known);
        if known > 0 {
            events.splice(..0, self.delayed.drain(..));
        }
        self.next_step = (self.host).delay_for_writers(self.machine.deadline(), events, known);
        if self.next_step.is_some() {
            self.delayed.append(events);
            return true;
        }
        let mut is_first = !mem::replace(&mut self.has_started, true);
        while mem::take(&mut is_first) | self.host.begin_step(self.machine.deadline(), events) {
            let (machine, host) = (&mut self.machine, &mut self.host);
            self.fault = reactor::run_once(machine, host, events, &mut self.effects);
            if self.fault.is_some() {
                return false;
            }
            let Some(written) = self.host.end_step() else {
                break;
            };
            events.push(written);
        }
        self.next_step = self.host.next_wake(self.machine.deadline());
        true
    }

    fn responses(&mut self) -> &mut [Vec<ClientOutput>] {
        &mut self.host.batches
    }

    fn take_wakers(&mut self) -> Vec<Waker> {
        mem::take(&mut self.host.io_wakers)
    }
}

/// The core as all threads see it.
pub(super) struct CoreAccess<M: MemberMachine> {
    pub exchange: Exchange<HostedMachine<M>>,
    /// Thread that has run the last step.
    last_thread: AtomicUsize,
}

/// Requests a step from one thread.
struct StepWaker<M: MemberMachine> {
    access: Arc<OnceLock<Weak<CoreAccess<M>>>>,
    thread: usize,
}

impl<M: MemberMachine> Wake for StepWaker<M> {
    fn wake(self: Arc<Self>) {
        if let Some(access) = self.access.get().and_then(Weak::upgrade) {
            access.exchange.request_step(self.thread);
        }
    }
}

impl<M: MemberMachine> CoreAccess<M> {
    /// Shares a machine between threads. The first thread runs the first step.
    pub(super) fn new(machine: M, mut host: TokioHost, threads: usize) -> Arc<Self> {
        let weak = Arc::new(OnceLock::new());
        let wakers = (0..threads).map(|thread| {
            let access = Arc::clone(&weak);
            Waker::from(Arc::new(StepWaker::<M> { access, thread }))
        });
        host.batches.resize_with(threads, Vec::new);
        let core = HostedMachine {
            machine,
            host,
            fault: None,
            effects: Vec::new(),
            delayed: Vec::new(),
            wakers: wakers.collect(),
            has_started: false,
            next_step: None,
        };
        let access = Arc::new(Self {
            exchange: Exchange::new(Box::new(core), threads, LIMITS),
            last_thread: AtomicUsize::new(0),
        });
        weak.get_or_init(|| Arc::downgrade(&access));
        access.exchange.request_step(0);
        access
    }
}

/// Submits the events of one thread and delivers its responses.
pub(super) struct ThreadDriver<M: MemberMachine> {
    access: Arc<CoreAccess<M>>,
    thread: usize,
    events: UnboundedReceiver<Event>,
    responder: Box<dyn ClientResponder>,
    batch: Vec<Event>,
    mail: Mailbox<ClientOutput>,
    deadline: Option<Instant>,
}

impl<M: MemberMachine> Drop for ThreadDriver<M> {
    /// Ends the other drivers, which would wait forever for the core after a panic.
    fn drop(&mut self) {
        self.access.exchange.close();
    }
}

impl<M: MemberMachine> ThreadDriver<M> {
    pub(super) fn new(
        access: Arc<CoreAccess<M>>,
        thread: usize,
        (events, responder): (UnboundedReceiver<Event>, Box<dyn ClientResponder>),
    ) -> Self {
        Self {
            access,
            thread,
            events,
            responder,
            batch: Vec::new(),
            mail: Mailbox::default(),
            deadline: None,
        }
    }

    /// Runs until the core has halted and its last responses are delivered.
    pub(super) async fn run(mut self) {
        let mut timer = DeadlineTimer::default();
        loop {
            if !self.mail.needs_step {
                self.wait(&mut timer).await;
            }
            self.deliver();
            if mem::take(&mut self.mail.needs_step) || !self.batch.is_empty() {
                self.submit();
                // The responses of a step on this thread do not wake this task.
                let _ = poll_fn(|cx| Poll::Ready(self.poll_mailbox(cx))).await;
                self.deliver();
            }
            if self.mail.is_closed {
                return;
            }
            // The other tasks send responses and queue requests, which then share the next step.
            // If there is nothing to do yet, the wait yields as well.
            if self.mail.needs_step || !self.events.is_empty() {
                tokio::task::yield_now().await;
                time_slice::maybe_yield();
                let _ = poll_fn(|cx| Poll::Ready(self.poll_work(cx))).await;
                self.mail.needs_step = true;
            }
        }
    }

    /// Waits for events, mail or the deadline.
    async fn wait(&mut self, timer: &mut DeadlineTimer) {
        let Some(deadline) = self.deadline else {
            return poll_fn(|cx| self.poll_work(cx)).await;
        };
        let work = timer.timeout_at(deadline, poll_fn(|cx| self.poll_work(cx)));
        if work.await.is_none() {
            let last_thread = self.access.last_thread.load(Ordering::Relaxed);
            self.mail.needs_step = self.thread == 0 || self.thread == last_thread;
            self.deadline = (self.thread == 0).then(|| Instant::now() + BACKUP_INTERVAL);
        }
    }

    fn poll_work(&mut self, cx: &mut std::task::Context<'_>) -> Poll<()> {
        let events = self.events.poll_recv_many(cx, &mut self.batch, LIMITS.step);
        let mail = self.poll_mailbox(cx);
        // A closed queue is ready without events.
        match events {
            Poll::Ready(1..) => Poll::Ready(()),
            Poll::Ready(0) | Poll::Pending => mail,
        }
    }

    fn poll_mailbox(&mut self, cx: &std::task::Context<'_>) -> Poll<()> {
        let exchange = &self.access.exchange;
        exchange.poll_mailbox(self.thread, cx, &mut self.mail)
    }

    fn submit(&mut self) {
        let (access, thread) = (&self.access, self.thread);
        access.exchange.submit(thread, &mut self.batch, |core| {
            access.last_thread.store(thread, Ordering::Relaxed);
            self.deadline = core.next_step;
            self.mail.needs_step = core.next_step.is_some_and(|at| at <= Instant::now());
        });
    }

    fn deliver(&mut self) {
        for output in self.mail.responses.drain(..) {
            output.deliver(&*self.responder);
        }
    }
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::{self, DiskOutcome, Request, Signal, Ticket, WallTime};

    use super::*;
    use crate::host::{
        self,
        group_commit::tests::{after_rounds, call, puts},
        tests::{Responder, member},
    };

    /// Stores the events of the first step that has any, and halts.
    #[derive(Default)]
    struct OneStepMachine {
        events: Vec<Event>,
        deadline: Option<kernel::Instant>,
    }

    impl Machine for OneStepMachine {
        type Event = Event;
        type Effect = Effect;

        fn step(
            &mut self,
            _now: kernel::Instant,
            _wall: WallTime,
            events: &mut Vec<Event>,
            effects: &mut Vec<Effect>,
        ) {
            self.events.append(events);
            if !self.events.is_empty() {
                effects.push(Effect::Halt(Fault::Stopped));
            }
        }

        fn stepped(&mut self, _took: Duration) {}

        fn deadline(&self) -> Option<kernel::Instant> {
            self.deadline
        }

        fn end(effect: &Effect) -> Option<&Fault> {
            let Effect::Halt(fault) = effect else {
                return None;
            };
            Some(fault)
        }
    }

    /// Goal: the last writer, any other event and a timer of the core end a delay. The delayed
    /// writes then come first, and count towards the limit of the step.
    #[tokio::test]
    async fn delayed_writes_lead_the_next_step() {
        let delayed = [
            puts(1),
            vec![call(Request::DeleteRange(Default::default()))],
        ];
        let done = Event::DiskDone {
            ticket: Ticket::new(1),
            outcome: Ok(DiskOutcome::Done),
        };
        for (mut last, completions, deadline) in [
            (puts(1), vec![], None),
            (vec![call(Request::Health)], vec![], None),
            (vec![Event::Signal(Signal::Terminate)], vec![], None),
            (vec![], vec![done.clone()], None),
            (vec![], vec![], Some(kernel::Instant::ZERO)),
            (puts(LIMITS.step), vec![done; COMPLETIONS_MAX], None),
        ] {
            let mut expected = [delayed.concat(), last.clone(), completions.clone()].concat();
            expected.truncate(limits::EVENTS_PER_STEP_MAX);
            let (mut member, (disk, queue)) = (member(1, 10).await, host::events());
            let round_start = Instant::now() + Duration::from_hours(1);
            member.host.writers = after_rounds(1000, 3, round_start);
            member.host.events = queue;
            let access = CoreAccess::new(OneStepMachine::default(), member.host, 2);
            let mut core = access.exchange.take_core().unwrap();
            for (thread, mut events) in delayed.iter().cloned().enumerate() {
                assert!(core.step(thread, &mut events) && events.is_empty());
                assert!(core.next_step > Some(round_start));
            }
            for event in completions {
                disk.send(event).unwrap();
            }
            core.machine.deadline = deadline;
            assert!(!core.step(0, &mut last) && core.delayed.is_empty());
            assert_eq!(
                format!("{:?}", core.machine.events),
                format!("{expected:?}")
            );
        }
    }

    /// Goal: a delayed write runs at the end of the round, without the timer of the first thread.
    #[tokio::test]
    async fn the_end_of_a_round_wakes_the_last_thread() {
        let (mut member, (sender, queue)) = (member(1, 10).await, host::events());
        let round_start = Instant::now() + Duration::from_millis(20);
        member.host.writers = after_rounds(1000, 3, round_start);
        let access = CoreAccess::new(OneStepMachine::default(), member.host, 2);
        let responder: Box<dyn ClientResponder> = Box::new(Responder::default());
        let driver = tokio::spawn(ThreadDriver::new(access, 1, (queue, responder)).run());
        sender.send(call(Request::Put(Default::default()))).unwrap();
        let halted = tokio::time::timeout(Duration::from_secs(20), driver).await;
        halted.expect("the write reaches the machine").unwrap();
        assert!(Instant::now() > round_start);
    }
}
