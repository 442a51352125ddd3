//! Virtual time, the event queue and the results of a run, which all parts of the world use.
//!
//! Invariants:
//! - Time never runs backwards, and no event is scheduled in the past.
//! - The first violation is kept.

use std::sync::Arc;

use fated_core::kernel::MemberId;
use fated_sim_engine::queue::Queue;

use crate::{
    counters::Counters,
    mutants::{self, PlantedBug},
    observe::{
        Violation,
        trace::{MemberView, Trace},
    },
    plan::Plan,
    world::event::WorldEvent,
};

/// Time without any event that makes the cluster idle. Longer than the pauses between the slices of
/// a member's work.
const IDLE_NANOS_MIN: u64 = 2_000_000;

/// Part of the cluster that the world has disturbed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disturbance {
    Member(usize),
    Cluster,
}

/// Plan, clock, event queue and results of a run.
pub struct Environment {
    pub plan: Arc<Plan>,
    pub counters: Counters,
    pub trace: Trace,
    /// Part that was disturbed since the cluster last settled.
    pub disturbance: Option<Disturbance>,
    /// Time of the last disturbance.
    pub disturbed_at: u64,
    /// Time of the last scheduled arrival of a frame, an event or the end of a disk operation.
    busy_until: u64,
    faults_began_at: Option<u64>,
    now: u64,
    queue: Queue<WorldEvent>,
    faults_ended: bool,
    violation: Option<Violation>,
    /// Enabled mutant, if it is registered together with its checks.
    planted: Option<&'static PlantedBug>,
    /// First violation that is not one of those expected from the enabled mutant.
    unexpected_violation: Option<Violation>,
}

impl Environment {
    /// Creates an environment at time zero.
    pub fn new(plan: Arc<Plan>, trace: Trace) -> Self {
        let planted = plan.planted.as_deref();
        let planted = planted.and_then(|name| mutants::find(name).ok());
        Self {
            plan,
            counters: Counters::default(),
            trace,
            disturbance: None,
            disturbed_at: 0,
            busy_until: 0,
            faults_began_at: None,
            now: 0,
            queue: Queue::default(),
            faults_ended: false,
            violation: None,
            planted,
            unexpected_violation: None,
        }
    }

    /// Returns the virtual time in nanoseconds.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Removes the next event and advances the time to it.
    pub fn pop_event(&mut self) -> Option<WorldEvent> {
        let (when, item) = self.queue.take_next()?;
        self.now = when;
        Some(item)
    }

    /// Advances the time to `when`. No event may be due before it.
    pub fn skip_to(&mut self, when: u64) {
        self.now = self.now.max(when);
    }

    /// Records a fault, a crash or an operator's action, after which members may have to react.
    pub fn disturb(&mut self, part: Disturbance) {
        let is_only = self.disturbance.is_none_or(|earlier| earlier == part);
        self.disturbance = Some(if is_only { part } else { Disturbance::Cluster });
        self.disturbed_at = self.now;
    }

    /// Returns the time of the last activity, if nothing is in flight and no event is imminent.
    pub fn idle_since(&self) -> Option<u64> {
        let is_idle = self.busy_until <= self.now && self.next_time()? > self.now + IDLE_NANOS_MIN;
        is_idle.then_some(self.busy_until)
    }

    /// Starts the fault phase.
    pub fn begin_fault_phase(&mut self) {
        self.faults_began_at = Some(self.now);
    }

    /// Returns the milliseconds since the start of the fault phase.
    pub fn fault_phase_ms(&self) -> Option<u64> {
        self.faults_began_at.map(|at| (self.now - at) / 1_000_000)
    }

    /// Ends the fault phase. No fault or membership change starts afterwards.
    pub fn end_fault_phase(&mut self) {
        self.faults_ended = true;
    }

    /// Returns true if the fault phase has ended.
    pub fn faults_ended(&self) -> bool {
        self.faults_ended
    }

    /// Returns the violation that ends the run.
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Returns the first violation that the enabled mutant is not expected to cause.
    pub fn unexpected_violation(&self) -> Option<&Violation> {
        self.unexpected_violation.as_ref()
    }

    /// Schedules an event at an absolute virtual time, but not in the past.
    pub fn schedule_at(&mut self, when: u64, item: WorldEvent) {
        if item.is_in_flight() {
            self.busy_until = self.busy_until.max(when);
        }
        self.queue.enter(when.max(self.now), item);
    }

    /// Schedules an event after a delay in nanoseconds.
    pub fn schedule_after(&mut self, nanos: u64, item: WorldEvent) {
        self.schedule_at(self.now.saturating_add(nanos), item);
    }

    /// Returns the time of the next event.
    pub fn next_time(&self) -> Option<u64> {
        self.queue.next_time()
    }

    /// Records a violation. Only the first one is kept.
    pub fn fail(&mut self, violation: Violation) {
        self.note(&format!(
            "BROKEN: {}: {}",
            violation.guarantee, violation.message
        ));
        let now = self.now;
        let first = match self.ends_run(&violation) {
            true => &mut self.violation,
            false => &mut self.unexpected_violation,
        };
        first.get_or_insert_with(|| violation.shown_at(now));
    }

    /// Records the violation of a guarantee.
    pub fn fail_guarantee(&mut self, guarantee: &str, message: String) {
        self.fail(Violation::new(guarantee, message));
    }

    /// Returns true if this violation ends the run. With an enabled mutant, only the violations
    /// listed for it do, so that each check is verified independently of the others.
    pub fn ends_run(&self, violation: &Violation) -> bool {
        self.planted.is_none_or(|bug| bug.is_caught_by(violation))
    }

    /// Returns false if the run has a planted bug that another check is to find. The history is not
    /// checked then, which can take minutes with the slow members of some biases.
    pub fn checks_history(&self) -> bool {
        self.planted.is_none_or(PlantedBug::needs_history)
    }

    /// Writes a trace line that belongs to no member.
    pub fn note(&mut self, what: &str) {
        if self.trace.has_lines() {
            let view = MemberView {
                role: "world",
                ..MemberView::default()
            };
            self.trace.line(self.now, MemberId::ZERO, &view, what);
        }
    }
}
