//! Runs a node at the pace of the API layer, and records each of its steps in the timeline that
//! explains slow calls. Also reports to the API layer that the node refuses to serve its state.

use std::time::{Duration, Instant};

use fated_core::{
    backend::Backend,
    kernel::{self, Effect, Event, Fault, MemberId, WallTime, limits},
    node::Node,
    raft::{Raft, Role},
    reactor::Machine,
};
use tokio::sync::watch;

use crate::api::{
    Handle,
    backlog::ResponseBacklog,
    slow::timeline::{StepRecord, Timeline},
};

/// Minimum time between two readings of the scheduler's figures, which take microseconds.
const READING_INTERVAL: Duration = Duration::from_millis(20);
/// Number of events from which a step may have left others waiting. With several API threads, the
/// rest of a step is reserved for the disk.
const FULL_STEP_EVENTS: usize = limits::EVENTS_PER_STEP_MAX / 16 * 15;

thread_local! {
    /// Latest reading of `thread_times` on this thread.
    static THREAD_TIMES: std::cell::Cell<Option<[Duration; 2]>> = const {
        std::cell::Cell::new(None)
    };
}

/// A node whose steps are recorded.
pub(crate) struct TimedNode<B: Backend> {
    node: Node<B>,
    timeline: Timeline,
    backlog: ResponseBacklog,
    /// Channel to the health service. `None` once the corruption is reported.
    corruption: Option<watch::Sender<bool>>,
    /// Start of the running or the last step, by the clock of the node.
    step_start: kernel::Instant,
    step_end: kernel::Instant,
    is_full: bool,
    /// Time by which the running step began after a timer of the node.
    late: Duration,
    read_at: kernel::Instant,
    starved: Duration,
}

impl<B: Backend> TimedNode<B> {
    /// Wraps a node before its first step.
    pub fn new(node: Node<B>, timeline: Timeline, handle: &Handle) -> Self {
        Self {
            node,
            timeline,
            backlog: handle.backlog(),
            corruption: Some(handle.corruption()),
            step_start: kernel::Instant::ZERO,
            step_end: kernel::Instant::ZERO,
            is_full: false,
            late: Duration::ZERO,
            read_at: kernel::Instant::ZERO,
            starved: Duration::ZERO,
        }
    }

    /// Adds the time since the last reading in which this thread had work but did not run. The
    /// scheduler counts the waits for a processor. A stopped process or virtual machine shows only
    /// as a late timer.
    fn update_starved(&mut self) {
        let interval = self.step_end.since(self.read_at);
        if interval < READING_INTERVAL {
            return;
        }
        self.read_at = self.step_end;
        let times = fated_platform::thread_times();
        if let Some((now, before)) = times.zip(THREAD_TIMES.replace(times)) {
            let [ran, waited] = [0, 1].map(|at| now[at].saturating_sub(before[at]));
            self.starved += waited.max(self.late.saturating_sub(ran)).min(interval);
        }
    }
}

impl<B: Backend> Machine for TimedNode<B> {
    type Event = Event;
    type Effect = Effect;

    fn step(
        &mut self,
        now: kernel::Instant,
        wall: WallTime,
        events: &mut Vec<Event>,
        effects: &mut Vec<Effect>,
    ) {
        // A timer is also late while this thread runs a log write itself.
        let may_be_late = now.since(self.step_end) >= READING_INTERVAL
            && !matches!(events[..], [Event::DiskDone { .. }]);
        let due = may_be_late.then(|| self.node.deadline()).flatten();
        self.late = due.map_or(Duration::ZERO, |due| now.since(due.max(self.step_end)));
        self.is_full = events.len() >= FULL_STEP_EVENTS;
        self.step_start = now;
        if let Some(delay) = self.backlog.delay() {
            self.node.delay_responses(now.after(delay));
        }
        self.node.step(now, wall, events, effects);
        if let Some(corruption) = self.corruption.take_if(|_| self.node.is_corrupt()) {
            corruption.send_replace(true);
        }
    }

    fn stepped(&mut self, took: Duration) {
        self.node.stepped(took);
        let end = Instant::now();
        self.step_end = self.step_start.after(took);
        self.update_starved();
        let raft = self.node.raft();
        let (barriers_started, barriers_ended) = self.node.barrier_progress();
        self.timeline.push(StepRecord {
            start: end - took,
            end,
            term: raft.term().get(),
            is_leader: raft.role() == Role::Leader,
            awaited: awaited_member(raft),
            last: raft.last().index.get(),
            durable: raft.durable().index.get(),
            committed: raft.committed().get(),
            applied: self.node.machine().applied_index().get(),
            barriers_started,
            barriers_ended,
            is_full: self.is_full,
            starved: self.starved,
        });
    }

    fn deadline(&self) -> Option<kernel::Instant> {
        self.node.deadline()
    }

    fn end(effect: &Effect) -> Option<&Fault> {
        Node::<B>::end(effect)
    }
}

/// Returns the leader of a follower, or the other voter with the shortest log.
fn awaited_member(raft: &Raft) -> Option<MemberId> {
    if raft.role() != Role::Leader {
        return raft.leader();
    }
    let voters = (raft.progress()).filter(|(id, view)| *id != raft.id() && !view.learner);
    let slowest = voters.min_by_key(|(_, view)| (view.matched, view.recent_active));
    slowest.map(|(id, _)| id)
}
