//! Runs the server's `exchange.rs` in all interleavings of its threads, with loom's model of locks
//! and memory ordering.
//!
//! Each thread submits events and waits for their responses, as the driver of an API thread does.
//! A lost wake-up leaves a thread waiting, which loom reports as a deadlock.

#[path = "../../../src/server/host/threads/exchange.rs"]
mod exchange;

/// The locks of loom, and the switch for the planted bugs.
mod primitives {
    use std::cell::Cell;

    pub use loom::sync::{Condvar, Mutex, MutexGuard};

    thread_local! {
        /// The threads of a model all run on the thread of its test.
        pub static PLANTED: Cell<&'static str> = const { Cell::new("") };
    }

    pub fn is_planted(name: &str) -> bool {
        PLANTED.get() == name
    }
}

use std::{
    future::poll_fn,
    mem,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use exchange::{Exchange, ExchangeLimits, Mailbox, SharedCore};
use loom::{cell::UnsafeCell, future::block_on, model::Builder, thread};

/// An event and its response: the number of the thread, and a number that counts per thread.
type Message = (usize, usize);

/// A core that returns each event to its thread.
struct EchoCore {
    /// Number of processed events. loom reports accesses that no lock orders.
    processed: UnsafeCell<usize>,
    responses: Vec<Vec<Message>>,
    scenario: Scenario,
}

impl SharedCore for EchoCore {
    type Event = Message;
    type Response = Message;

    fn step(&mut self, _thread: usize, events: &mut Vec<Message>) -> bool {
        assert!(events.len() <= self.scenario.limits.step);
        // SAFETY: the pointer is valid during the call, and loom checks for concurrent accesses.
        let processed = self.processed.with_mut(|processed| unsafe {
            *processed += events.len();
            *processed
        });
        for event in events.drain(..) {
            self.responses[event.0].push(event);
        }
        processed < self.scenario.halt_after
    }

    fn responses(&mut self) -> &mut [Vec<Message>] {
        &mut self.responses
    }

    fn take_wakers(&mut self) -> Vec<std::task::Waker> {
        Vec::new()
    }
}

#[derive(Clone, Copy)]
struct Scenario {
    /// For each thread, the sizes of the batches that it submits without waiting for responses.
    batches: &'static [&'static [usize]],
    limits: ExchangeLimits,
    /// Number of events after which the core halts.
    halt_after: usize,
    /// Limit of forced switches between threads in one run, or `None` for all interleavings.
    preemptions: Option<usize>,
}

impl Scenario {
    fn events(&self) -> usize {
        self.batches.iter().copied().flatten().sum()
    }
}

const TWO_THREADS: Scenario = Scenario {
    batches: &[&[1], &[1]],
    limits: ExchangeLimits {
        step: 8,
        backlog: 8,
    },
    halt_after: usize::MAX,
    preemptions: None,
};

/// Steps take one event, so the queue keeps a rest, steps are handed over, and threads block.
const FULL_BACKLOG: Scenario = Scenario {
    batches: &[&[1], &[3, 1]],
    limits: ExchangeLimits {
        step: 1,
        backlog: 2,
    },
    preemptions: Some(4),
    ..TWO_THREADS
};

const THREE_THREADS: Scenario = Scenario {
    batches: &[&[1], &[1], &[1, 1]],
    preemptions: Some(2),
    ..TWO_THREADS
};

const HALT: Scenario = Scenario {
    halt_after: 2,
    ..FULL_BACKLOG
};

/// Submits the batches of a thread, then serves its mailbox until the exchange is closed. The
/// thread that receives the last response of all closes it.
fn run_thread(
    exchange: &Exchange<EchoCore>,
    thread: usize,
    scenario: Scenario,
    left: &AtomicUsize,
) {
    let (mut sent, mut received, mut mail) = (0, 0, Mailbox::default());
    for size in scenario.batches[thread] {
        let mut events = (sent..sent + size).map(|number| (thread, number)).collect();
        exchange.submit(thread, &mut events, |_| {});
        assert!(events.is_empty());
        sent += size;
    }
    while !mail.is_closed {
        block_on(poll_fn(|cx| exchange.poll_mailbox(thread, cx, &mut mail)));
        for response in mail.responses.drain(..) {
            assert_eq!(response, (thread, received), "responses are out of order");
            received += 1;
            if left.fetch_sub(1, Ordering::Relaxed) == 1 {
                exchange.close();
            }
        }
        if mem::take(&mut mail.needs_step) {
            exchange.submit(thread, &mut Vec::new(), |_| {});
        }
    }
}

/// Runs a scenario in each interleaving, and prints their number.
fn explore(scenario: Scenario) {
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&runs);
    let mut model = Builder::new();
    model.preemption_bound = scenario.preemptions;
    model.check(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        let threads = scenario.batches.len();
        let core = EchoCore {
            processed: UnsafeCell::new(0),
            responses: vec![Vec::new(); threads],
            scenario,
        };
        let exchange = Exchange::new(Box::new(core), threads, scenario.limits);
        let shared = Arc::new((exchange, AtomicUsize::new(scenario.events())));
        let spawn = |thread| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || run_thread(&shared.0, thread, scenario, &shared.1))
        };
        let others: Vec<_> = (1..threads).map(spawn).collect();
        run_thread(&shared.0, 0, scenario, &shared.1);
        others.into_iter().for_each(|it| it.join().unwrap());
        let core = shared.0.take_core().expect("the core is released");
        let answered = scenario.events() - shared.1.load(Ordering::Relaxed);
        assert_eq!(core.processed.into_inner(), answered, "a response is lost");
        assert_eq!(answered, scenario.events().min(scenario.halt_after));
    });
    println!("{} interleavings", runs.load(Ordering::Relaxed));
}

#[test]
fn two_threads_receive_their_responses() {
    explore(TWO_THREADS);
}

#[test]
fn three_threads_receive_their_responses() {
    explore(THREE_THREADS);
}

#[test]
fn a_full_backlog_keeps_the_order_and_is_drained() {
    explore(FULL_BACKLOG);
}

#[test]
fn a_halt_delivers_the_last_responses_and_ends_all_threads() {
    explore(HALT);
}

/// Each planted bug with the scenario that finds it and the text of the failure.
const PLANTED_BUGS: [(&str, Scenario, &str); 4] = [
    ("no-second-look", TWO_THREADS, "deadlock"),
    ("no-handover", FULL_BACKLOG, "deadlock"),
    ("blocked-threads-not-woken", FULL_BACKLOG, "deadlock"),
    ("new-events-first", FULL_BACKLOG, "out of order"),
];

/// Each bug runs in a process of its own, because loom can abort while it reports a failure.
#[test]
fn planted_bugs_are_caught() {
    if let Ok(planted) = std::env::var("FATED_PLANTED") {
        let bug = PLANTED_BUGS.into_iter().find(|bug| bug.0 == planted);
        let (name, scenario, _) = bug.expect("the name is in the table");
        primitives::PLANTED.set(name);
        return explore(scenario);
    }
    for (name, _, failure) in PLANTED_BUGS {
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.args(["--nocapture", "planted_bugs_are_caught"]);
        let output = test.env("FATED_PLANTED", name).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{name} is not caught");
        assert!(text.contains(failure), "{name}: {text}");
    }
}
