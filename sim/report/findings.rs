//! Selects the events that are shown with a finding, and finds the first difference of two runs.
//!
//! Events are identified by their position in the order of time.

use std::collections::HashMap;

use crate::{EventClass, Finding, Timeline, TimelineEvent};

/// Number of earlier events that are listed with a finding. They fit on one screen.
const CONTEXT_EVENTS_MAX: usize = 12;
/// Number of events that are searched for them. It bounds the time for thousands of warnings.
const SEARCH_EVENTS_MAX: usize = 50_000;

/// Events of a timeline in the order of time.
pub struct SortedEvents<'a> {
    timeline: &'a Timeline,
    /// Events, each with the number of its detail.
    pub events: Vec<(usize, &'a TimelineEvent)>,
    /// Positions of the operations that findings name.
    by_op: HashMap<u64, Vec<usize>>,
    faults: Vec<usize>,
}

impl<'a> SortedEvents<'a> {
    /// Sorts the events. Those with equal times keep their order.
    pub fn new(timeline: &'a Timeline) -> Self {
        let mut events: Vec<_> = timeline.events.iter().enumerate().collect();
        events.sort_by_key(|(_, event)| event.time);
        let named = timeline.findings.iter().flat_map(|finding| &finding.ops);
        let mut by_op: HashMap<_, _> = named.map(|op| (*op, Vec::new())).collect();
        let mut faults = Vec::new();
        for (at, (_, event)) in events.iter().enumerate() {
            if let Some(positions) = event.op.and_then(|op| by_op.get_mut(&op)) {
                positions.push(at);
            }
            if event.class == EventClass::Fault {
                faults.push(at);
            }
        }
        Self {
            timeline,
            events,
            by_op,
            faults,
        }
    }

    /// Returns the operations of a finding. If it names none, returns the watch responses or the
    /// steps of its members at its time.
    pub fn evidence(&self, finding: &Finding) -> Vec<usize> {
        let named = finding.ops.iter().flat_map(|op| &self.by_op[op]);
        let mut found: Vec<_> = named.copied().collect();
        if finding.ops.is_empty() {
            let same_time = self
                .before(finding)
                .take_while(|(_, event)| event.time == finding.time)
                .filter(|(_, event)| match finding.members.is_empty() {
                    true => event.class == EventClass::Watch,
                    false => finding.members.contains(&event.row),
                });
            found.extend(same_time.map(|(at, _)| at).take(CONTEXT_EVENTS_MAX));
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Returns the last events before a finding that concern its keys, leases, watches or members,
    /// and the faults that were active since the first of them.
    pub fn context(&self, finding: &Finding, evidence: &[usize]) -> Vec<usize> {
        let subjects = |event: &TimelineEvent| self.timeline.subjects.get(event.subjects);
        let is_related = |event: &TimelineEvent, named: &TimelineEvent| {
            let is_watch = event.class == EventClass::Watch;
            if is_watch && named.class == EventClass::Watch {
                return event.row == named.row;
            }
            (subjects(event).iter()).any(|a| subjects(named).iter().any(|b| a.overlaps(b)))
        };
        let mut found: Vec<_> = self
            .before(finding)
            .take(SEARCH_EVENTS_MAX)
            .filter(|(at, event)| !event.is_routine && evidence.binary_search(at).is_err())
            .filter(|(_, event)| match event.class {
                EventClass::Step | EventClass::Message => finding.members.contains(&event.row),
                _ => (evidence.iter()).any(|at| is_related(event, self.events[*at].1)),
            })
            .map(|(at, _)| at)
            .take(CONTEXT_EVENTS_MAX)
            .collect();
        let first = found.iter().chain(evidence).min();
        let start = first.map_or(finding.time, |at| self.events[*at].1.time);
        let active = self.faults.iter().rev().filter(|at| {
            let fault = self.events[**at].1;
            let is_active = fault.time <= finding.time && fault.end.is_none_or(|end| end >= start);
            is_active && !evidence.contains(at)
        });
        found.extend(active.take(CONTEXT_EVENTS_MAX));
        found.sort_unstable();
        found
    }

    /// Returns the position of the first differing event in each run, or `None` for equal runs. A
    /// run that has ended before the difference has no position.
    ///
    /// Events are compared in the order of their ends. Otherwise a long call would be reported
    /// before the step that changed its outcome. A fault counts at its start.
    pub fn first_difference(&self, other: &Self) -> Option<[Option<usize>; 2]> {
        let orders = [self, other].map(|run| {
            let mut order: Vec<_> = (run.events.iter().enumerate())
                .map(|(at, (_, event))| match event.class {
                    EventClass::Fault => ((event.time, event.digest), at),
                    _ => ((event.end.unwrap_or(u64::MAX), event.digest), at),
                })
                .collect();
            order.sort_by_key(|((time, _), _)| *time);
            order
        });
        let [a, b] = &orders;
        let equal = a.iter().zip(b).take_while(|(a, b)| a.0 == b.0).count();
        let positions = [a, b].map(|order| order.get(equal).map(|(_, at)| *at));
        (positions != [None, None]).then_some(positions)
    }

    /// Returns the events that began up to the time of a finding, newest first.
    fn before(&self, finding: &Finding) -> impl Iterator<Item = (usize, &TimelineEvent)> {
        let end = (self.events).partition_point(|(_, event)| event.time <= finding.time);
        (0..end).rev().map(|at| (at, self.events[at].1))
    }
}
