//! Passes that remove parts of a plan: everything after or long before the failure, whole kinds of
//! faults and steps, and parts of lists down to single elements.
//!
//! Invariant: when a step is removed, its pause is added to the next step. The remaining steps
//! therefore keep their times, as far as the plan determines them.

use std::{
    collections::BTreeSet,
    mem::{Discriminant, discriminant},
};

use super::{CONCURRENT_CANDIDATES, Shrinker};
use crate::plan::{Plan, membership::MembershipPlan, script::ClientStep};

impl Shrinker<'_> {
    /// Makes clients pause before their first step too, so that any step can become the first and
    /// keep its time. The run does not change, because the pause of the current first step is set
    /// to 0.
    pub(super) fn add_initial_pauses(&mut self) {
        if self.plan.waits_first {
            return;
        }
        self.try_change("immediate first steps", |plan| {
            plan.waits_first = true;
            let firsts = plan.clients.iter_mut().filter_map(|it| it.first_mut());
            firsts.for_each(|first| first.wait_us = 0);
        });
    }

    /// Removes everything after the failure.
    pub(super) fn cut_after_failure(&mut self) {
        let mut plan = self.plan.clone();
        if let Some(at_ms) = self.broken.at_ms {
            plan.faults.retain(|fault| fault.at_ms <= at_ms);
            plan.membership.steps.retain(|step| step.at_ms <= at_ms);
            plan.faults_ms = plan.faults_ms.min(at_ms + 1);
            for (steps, sent) in plan.clients.iter_mut().zip(&self.broken.sent) {
                steps.truncate(*sent);
            }
        }
        plan.operations_min = 0;
        let mut reduced = plan.clone();
        reduced.last_cut = false;
        let mut least = reduced.clone();
        end_early(&mut least);
        // Not all requests of a client are recorded, so these candidates keep all steps.
        let mut more = plan.clone();
        more.clients.clone_from(&self.plan.clients);
        let mut more_at_once = more.clone();
        end_early(&mut more_at_once);
        let candidates = vec![least, reduced, more_at_once, plan, more];
        self.keep_first("later events", candidates);
    }

    /// Removes everything before a certain time and moves the rest forward.
    pub(super) fn cut_before(&mut self) {
        let last = self.broken.at_ms.unwrap_or(self.plan.faults_ms);
        let last = last.min(self.plan.faults_ms);
        for eighths in [7, 6, 4, 2, 1] {
            let from_ms = last * eighths / 8;
            if self.try_change("earlier events", |plan| skip_until(plan, from_ms)) {
                return;
            }
        }
    }

    /// Removes whole sections of the plan.
    pub(super) fn cut_sections(&mut self) {
        let changes: [fn(&mut Plan); 10] = [
            |plan| plan.faults.clear(),
            |plan| {
                plan.membership = MembershipPlan::default();
                let members = plan.cluster.members;
                (plan.faults).retain_mut(|it| super::simplify::restrict_to_members(it, members));
            },
            |plan| plan.membership.force_new_cluster = None,
            |plan| plan.restore_majority = None,
            |plan| plan.backup = None,
            |plan| plan.watchers.clear(),
            |plan| plan.operations_min = 0,
            |plan| plan.last_cut = false,
            |plan| plan.deaf = false,
            end_early,
        ];
        self.keep_each("whole kinds", &changes);
    }

    /// Removes whole clients. Empty clients remain in the list, because the random streams depend
    /// on the client numbers.
    pub(super) fn cut_clients(&mut self) {
        for at in 0..self.plan.clients.len() {
            self.try_change("clients", |plan| plan.clients[at].clear());
        }
        self.try_change("clients", |plan| {
            while plan.clients.len() > 1 && plan.clients.last().is_some_and(Vec::is_empty) {
                plan.clients.pop();
            }
        });
    }

    /// Removes all faults of one kind, and all steps of one kind.
    pub(super) fn cut_kinds(&mut self) {
        let faults = distinct_kinds(self.plan.faults.iter().map(|fault| &fault.kind));
        let steps = distinct_kinds(self.plan.clients.iter().flatten().map(|step| &step.what));
        // If there is only one kind, it is the whole list, which was already tried.
        for kind in faults.iter().filter(|_| faults.len() > 1) {
            self.try_change("a kind of fault", |plan| {
                plan.faults.retain(|item| discriminant(&item.kind) != *kind);
            });
        }
        for kind in steps {
            self.try_change("a kind of step", |plan| {
                for client in &mut plan.clients {
                    *client = remove_steps(client, |_, step| discriminant(&step.what) == kind);
                }
            });
        }
    }

    /// Removes parts of a list.
    pub(super) fn cut_list<T: Clone>(&mut self, pass: &str, list: fn(&mut Plan) -> &mut Vec<T>) {
        let length = |plan: &Plan| list(&mut plan.clone()).len();
        self.cut_parts(pass, length, |plan, part| drop(list(plan).drain(part)));
    }

    /// Removes parts of the steps of all clients together.
    pub(super) fn cut_steps(&mut self) {
        let length = |plan: &Plan| plan.clients.iter().map(Vec::len).sum();
        self.cut_parts("steps", length, |plan, part| {
            let part: BTreeSet<_> = by_time(&plan.clients).drain(part).collect();
            for (client, steps) in plan.clients.iter_mut().enumerate() {
                *steps = remove_steps(steps, |at, _| part.contains(&(client, at)));
            }
        });
    }

    /// Removes parts of a sequence, from halves down to single elements.
    fn cut_parts(
        &mut self,
        pass: &str,
        length: impl Fn(&Plan) -> usize,
        remove: impl Fn(&mut Plan, std::ops::Range<usize>),
    ) {
        let mut size = length(&self.plan).div_ceil(2);
        let least = length(&self.plan) / self.level.parts;
        while size > least && self.trial.may_go_on() {
            let mut from = 0;
            while from < length(&self.plan) {
                let end = length(&self.plan);
                let starts = (from..end).step_by(size).take(CONCURRENT_CANDIDATES);
                let without = |start: usize| {
                    let mut plan = self.plan.clone();
                    remove(&mut plan, start..end.min(start + size));
                    plan
                };
                let candidates: Vec<Plan> = starts.map(without).collect();
                let candidate_count = candidates.len();
                // The rest of the sequence has moved to the position of a removed part.
                from += self.keep_first(pass, candidates).unwrap_or(candidate_count) * size;
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }
}

/// Removes all phases after the fault phase.
fn end_early(plan: &mut Plan) {
    (plan.ends_early, plan.last_cut) = (true, false);
    plan.membership.force_new_cluster = None;
    plan.restore_majority = None;
}

/// Returns the variants of `items` in the order of their first occurrence.
fn distinct_kinds<'a, T: 'a>(items: impl Iterator<Item = &'a T>) -> Vec<Discriminant<T>> {
    let mut kinds = Vec::new();
    for kind in items.map(discriminant) {
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    kinds
}

/// Returns the steps of all clients as client and index, in the order of their times if requests
/// took no time.
fn by_time(clients: &[Vec<ClientStep>]) -> Vec<(usize, usize)> {
    let mut order = Vec::new();
    for (client, steps) in clients.iter().enumerate() {
        let mut time = 0;
        for (at, step) in steps.iter().enumerate() {
            time += step.wait_us;
            order.push((time, client, at));
        }
    }
    order.sort_unstable();
    order
        .into_iter()
        .map(|(_, client, at)| (client, at))
        .collect()
}

/// Returns the steps without those that `is_removed` selects. Their pauses are added to the next
/// remaining step.
fn remove_steps(
    steps: &[ClientStep],
    is_removed: impl Fn(usize, &ClientStep) -> bool,
) -> Vec<ClientStep> {
    let mut left = Vec::new();
    let mut wait_us = 0;
    for (at, step) in steps.iter().enumerate() {
        wait_us += step.wait_us;
        if !is_removed(at, step) {
            left.push(ClientStep {
                wait_us: std::mem::take(&mut wait_us),
                what: step.what.clone(),
            });
        }
    }
    left
}

/// Removes everything before `from_ms` and moves the rest forward.
fn skip_until(plan: &mut Plan, from_ms: u64) {
    plan.faults.retain(|fault| fault.at_ms >= from_ms);
    plan.faults
        .iter_mut()
        .for_each(|item| item.at_ms -= from_ms);
    let changes = &mut plan.membership.steps;
    changes.retain(|step| step.at_ms >= from_ms);
    changes.iter_mut().for_each(|item| item.at_ms -= from_ms);
    for steps in &mut plan.clients {
        let mut time_us = 0;
        let is_before = |step: &&ClientStep| {
            time_us += step.wait_us;
            time_us < from_ms * 1000
        };
        let before = steps.iter().take_while(is_before).count();
        if let Some(next) = steps.get_mut(before) {
            next.wait_us = time_us - from_ms * 1000;
        }
        steps.drain(..before);
    }
    plan.faults_ms -= from_ms.min(plan.faults_ms);
}
