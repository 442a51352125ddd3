//! The protocol by which several threads share one core, known as flat combining.
//!
//! A thread adds its events to a common queue. If the core is free, the thread takes it and runs a
//! step for all queued events. Otherwise it leaves its number and continues with its own work. The
//! running thread puts the responses into the mailboxes of their threads and releases the core. If
//! it then finds a number, it runs another step, or requests one from that thread.
//!
//! Invariants, which `tests/server/loom` checks in all interleavings:
//! - One step runs at a time.
//! - The core receives the events of a thread in their order, and each thread receives its
//!   responses in the order of the core.
//! - Each call of `submit` is followed by a step, and each queued event is part of one.
//! - A thread blocks while the backlog is full, so it stops reading from its clients.

use std::{
    collections::VecDeque,
    mem,
    task::{Context, Poll, Waker},
};

use super::primitives::{Condvar, Mutex, MutexGuard, is_planted};

/// Steps that a thread runs in a row. The second one serves the events that arrived during the
/// first without a wake-up. More would delay the thread's own clients.
const STEPS_MAX: usize = 2;

/// State that one thread at a time uses.
pub(super) trait SharedCore {
    type Event;
    type Response;

    /// Runs a step on `thread` and leaves `events` empty. Returns false if the core has halted.
    fn step(&mut self, thread: usize, events: &mut Vec<Self::Event>) -> bool;

    /// Returns the responses of the last step, indexed by thread. The caller removes them.
    fn responses(&mut self) -> &mut [Vec<Self::Response>];

    /// Removes and returns the wakers of the I/O threads that have work from the last step.
    fn take_wakers(&mut self) -> Vec<Waker>;
}

/// Limits of an exchange, in events.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExchangeLimits {
    /// Events in one step.
    pub step: usize,
    /// Queued events from which a thread waits for the core.
    pub backlog: usize,
}

/// Passes events to a core and responses back.
pub(super) struct Exchange<C: SharedCore> {
    slot: Mutex<CoreSlot<C>>,
    released: Condvar,
    mailboxes: Vec<Mutex<Mailbox<C::Response>>>,
    limits: ExchangeLimits,
}

struct CoreSlot<C: SharedCore> {
    /// The core, or `None` while a thread runs it.
    core: Option<Box<C>>,
    events: VecDeque<C::Event>,
    /// Last thread that has requested a step which has not begun.
    requester: Option<usize>,
    /// Number of threads that wait for `released`.
    blocked: usize,
    is_closed: bool,
}

/// Work for one thread.
pub(super) struct Mailbox<R> {
    pub responses: Vec<R>,
    /// Whether the thread must call `submit`.
    pub needs_step: bool,
    /// Whether the core has halted. No responses follow.
    pub is_closed: bool,
    waker: Option<Waker>,
}

impl<R> Default for Mailbox<R> {
    fn default() -> Self {
        Self {
            responses: Vec::new(),
            needs_step: false,
            is_closed: false,
            waker: None,
        }
    }
}

impl<C: SharedCore> Exchange<C> {
    pub(super) fn new(core: Box<C>, threads: usize, limits: ExchangeLimits) -> Self {
        let slot = CoreSlot {
            core: Some(core),
            events: VecDeque::new(),
            requester: None,
            blocked: 0,
            is_closed: false,
        };
        let mailboxes = (0..threads).map(|_| Mutex::new(Mailbox::default()));
        Self {
            slot: Mutex::new(slot),
            released: Condvar::new(),
            mailboxes: mailboxes.collect(),
            limits,
        }
    }

    /// Queues the events of a thread, which may be none, and causes a step. Calls `stepped` after
    /// each step on this thread. Leaves `events` empty.
    pub(super) fn submit(
        &self,
        thread: usize,
        events: &mut Vec<C::Event>,
        mut stepped: impl FnMut(&C),
    ) {
        let mut steps = 0;
        while let Some(mut core) = self.acquire(thread, events) {
            let is_running = core.step(thread, events);
            stepped(&core);
            // The mailboxes are filled before the release, which keeps the order of two steps. The
            // threads are woken after it, so that the core does not wait for system calls.
            let mut wakers = core.take_wakers();
            wakers.extend(self.distribute(thread, core.responses()));
            let requester = self.release(core, is_running);
            wakers.into_iter().for_each(Waker::wake);
            steps += 1;
            match requester {
                _ if !is_running => return self.close(),
                None => return,
                Some(_) if is_planted("no-second-look") => return,
                Some(_) if steps < STEPS_MAX => {}
                Some(_) if is_planted("no-handover") => return,
                Some(requester) => return self.request_step(requester),
            }
        }
    }

    /// Makes a thread call `submit`.
    pub(super) fn request_step(&self, thread: usize) {
        self.notify(thread, |mailbox| mailbox.needs_step = true);
    }

    /// Ready once the mailbox of a thread has work. Moves its content to `taken`, which must have
    /// no responses.
    pub(super) fn poll_mailbox(
        &self,
        thread: usize,
        cx: &Context<'_>,
        taken: &mut Mailbox<C::Response>,
    ) -> Poll<()> {
        let mut mailbox = lock(&self.mailboxes[thread]);
        if mailbox.responses.is_empty() && !mailbox.needs_step && !mailbox.is_closed {
            mailbox.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        mem::swap(&mut taken.responses, &mut mailbox.responses);
        taken.needs_step |= mem::take(&mut mailbox.needs_step);
        taken.is_closed = mailbox.is_closed;
        Poll::Ready(())
    }

    /// Ends all steps, and closes the mailboxes after their responses.
    pub(super) fn close(&self) {
        lock(&self.slot).is_closed = true;
        self.released.notify_all();
        for thread in 0..self.mailboxes.len() {
            self.notify(thread, |mailbox| mailbox.is_closed = true);
        }
    }

    /// Returns the core of a closed exchange. `None` while a step runs, or if one has panicked.
    pub(super) fn take_core(&self) -> Option<Box<C>> {
        lock(&self.slot).core.take()
    }

    /// Queues events. If the core is free, returns it and the events for its step.
    fn acquire(&self, thread: usize, events: &mut Vec<C::Event>) -> Option<Box<C>> {
        let mut slot = lock(&self.slot);
        while slot.core.is_none() && slot.events.len() >= self.limits.backlog && !slot.is_closed {
            slot.blocked += 1;
            slot = self.released.wait(slot).expect("the lock is not poisoned");
            slot.blocked -= 1;
        }
        if slot.is_closed {
            events.clear();
            return None;
        }
        if slot.core.is_none() {
            slot.events.extend(events.drain(..));
            slot.requester = Some(thread);
            return None;
        }
        let overtakes = is_planted("new-events-first") && !events.is_empty();
        if (!slot.events.is_empty() && !overtakes) || events.len() > self.limits.step {
            slot.events.extend(events.drain(..));
            let count = slot.events.len().min(self.limits.step);
            events.extend(slot.events.drain(..count));
        }
        slot.requester = (!slot.events.is_empty()).then_some(thread);
        slot.core.take()
    }

    /// Frees the core. Returns the thread that has requested a step meanwhile.
    fn release(&self, core: Box<C>, is_running: bool) -> Option<usize> {
        let mut slot = lock(&self.slot);
        slot.core = Some(core);
        slot.is_closed |= !is_running;
        let (requester, has_blocked) = (slot.requester, slot.blocked > 0);
        drop(slot);
        if has_blocked && !is_planted("blocked-threads-not-woken") {
            self.released.notify_all();
        }
        requester
    }

    /// Moves responses to their mailboxes. Returns the wakers of the threads other than `running`.
    fn distribute(&self, running: usize, responses: &mut [Vec<C::Response>]) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for (thread, responses) in responses.iter_mut().enumerate() {
            if responses.is_empty() {
                continue;
            }
            let mut mailbox = lock(&self.mailboxes[thread]);
            match mailbox.responses.is_empty() {
                true => mem::swap(&mut mailbox.responses, responses),
                false => mailbox.responses.append(responses),
            }
            if thread != running {
                wakers.extend(mailbox.waker.take());
            }
        }
        wakers
    }

    fn notify(&self, thread: usize, change: impl FnOnce(&mut Mailbox<C::Response>)) {
        let mut mailbox = lock(&self.mailboxes[thread]);
        change(&mut mailbox);
        let waker = mailbox.waker.take();
        drop(mailbox);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the lock is not poisoned")
}
