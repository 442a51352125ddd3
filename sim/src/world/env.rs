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

/// Plan, clock, event queue and results of a run.
pub struct Environment {
    pub plan: Arc<Plan>,
    pub counters: Counters,
    pub trace: Trace,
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
        let planted = planted.and_then(|name| mutants::all().find(|bug| bug.name == name));
        Self {
            plan,
            counters: Counters::default(),
            trace,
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

    /// Returns true if this violation ends the run. With an enabled mutant, only the violations
    /// listed for it do, so that each check is verified independently of the others.
    pub fn ends_run(&self, violation: &Violation) -> bool {
        self.planted.is_none_or(|bug| bug.is_caught_by(violation))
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
