//! Searches for paths from one state to a goal, within the limits of [`SearchLimits`]. The state is
//! modified in place and restored.

use std::collections::{BTreeMap, BTreeSet};

use super::advance::SearchLimits;
use super::*;

/// Search from one state.
pub(super) struct Explorer<'s, 'p, 'h> {
    prepared: &'p PreparedHistory<'h>,
    options: &'p CheckOptions,
    evidence: &'s Evidence,
    witness: &'s Witness<'h>,
    open: &'s [usize],
    /// Whether the state has placed the operation at the same position of `open`.
    is_placed: Vec<bool>,
    unresolved_ops: &'s UnresolvedOperations,
    state: &'s mut SearchState,
    goal: SearchGoal,
    bounds: SearchLimits,
    /// Revisions that known operations claim, in ascending order.
    claimed: &'s [i64],
    path: Vec<OrderStep>,
    /// Visited states, by hash, with the assumptions that were left at that time.
    seen: BTreeMap<u64, usize>,
    steps_left: u64,
    /// Number of assumptions left on this path. Each operation with unknown outcome and each lease
    /// expiry is one.
    assumptions_left: usize,
    /// Number of steps taken.
    pub(super) steps: u64,
    found: Exploration,
}

/// Result of the search from one state.
#[derive(Debug, Default)]
pub(super) struct Exploration {
    /// Paths to the goal.
    pub(super) paths: Vec<Vec<OrderStep>>,
    /// Whether more assumptions may lead to more paths.
    pub(super) is_bounded: bool,
    /// Whether the search stopped before it found all paths.
    pub(super) is_truncated: bool,
    /// Operation that blocked the search.
    pub(super) blocker: Option<Blocker>,
}

impl<'s, 'p, 'h> Explorer<'s, 'p, 'h> {
    pub(super) fn new(
        searcher: &'s Searcher<'p, 'h>,
        state: &'s mut SearchState,
        goal: SearchGoal,
        bounds: SearchLimits,
    ) -> Explorer<'s, 'p, 'h> {
        let is_placed = |op_index| state.placed.binary_search(op_index).is_ok();
        let mut explorer = Explorer {
            prepared: searcher.prepared,
            options: searcher.options,
            evidence: &searcher.evidence,
            witness: &searcher.witness,
            open: &searcher.open,
            is_placed: searcher.open.iter().map(is_placed).collect(),
            unresolved_ops: &searcher.unresolved_ops,
            state,
            goal,
            bounds,
            claimed: &searcher.claimed,
            path: Vec::new(),
            seen: BTreeMap::new(),
            steps_left: searcher.options.steps_max.saturating_sub(searcher.steps),
            assumptions_left: 0,
            steps: 0,
            found: Exploration::default(),
        };
        explorer.assumptions_left = explorer
            .assumptions_needed()
            .saturating_add(bounds.extra_assumptions);
        explorer
    }

    pub(super) fn into_found(self) -> Exploration {
        self.found
    }

    /// Runs the search. Returns an error if it exceeds the total number of steps.
    pub(super) fn run(&mut self) -> Result<(), SearchAbort> {
        let savepoint = self.state.model.savepoint();
        let outcome = self.visit();
        assert_eq!(
            self.state.model.savepoint(),
            savepoint,
            "every step was undone"
        );
        assert!(self.path.is_empty(), "every step was undone");
        outcome
    }

    /// Returns the minimum number of assumptions needed to reach the goal: one for each unclaimed
    /// revision, minus the waiting revocations that can fill one.
    fn assumptions_needed(&self) -> usize {
        let current = self.state.model.revision();
        let until = match self.goal {
            SearchGoal::Revision(revision) => revision,
            SearchGoal::Place(op_index) => self.op(op_index).kind.revision().unwrap_or(current),
        };
        if until <= current {
            return 0;
        }
        let up_to = |revision| self.claimed.partition_point(|claimed| *claimed <= revision);
        let claimed = up_to(until) - up_to(current);
        let waiting = self.unplaced_ops();
        let is_revocation =
            |op_index: &&usize| matches!(self.op(**op_index).kind, OpEffect::Revoke(_));
        let revocations = waiting.iter().filter(is_revocation).count();
        let unclaimed = (until - current) as usize - claimed;
        unclaimed.saturating_sub(revocations)
    }

    /// Returns true if the search has reached its limit of steps or paths.
    fn is_limit_reached(&self) -> bool {
        self.steps > self.bounds.steps_max || self.found.paths.len() >= self.bounds.paths_max
    }

    fn op(&self, op_index: usize) -> &'p super::super::prepare::Op<'h> {
        &self.prepared.ops[op_index]
    }

    /// Returns the open operations that have a place in every order but are not placed yet.
    fn unplaced_ops(&self) -> Vec<usize> {
        let open = self.open.iter().zip(&self.is_placed);
        let unplaced = open.filter(|(_, is_placed)| !**is_placed);
        unplaced.map(|(op_index, _)| *op_index).collect()
    }

    fn place(&mut self, op_index: usize) {
        self.path.push(OrderStep::Op(op_index));
        self.state.placed.push(op_index);
        self.set_placed(op_index, true);
    }

    /// Removes the last step from the path.
    fn pop_step(&mut self) {
        if let Some(OrderStep::Op(op_index)) = self.path.pop() {
            self.state.placed.pop();
            self.set_placed(op_index, false);
        }
    }

    fn set_placed(&mut self, op_index: usize, is_placed: bool) {
        if let Some(position) = self.open.iter().position(|open| *open == op_index) {
            self.is_placed[position] = is_placed;
        }
    }

    /// Visits one state. Places the operations that have no alternative, then tries every choice.
    fn visit(&mut self) -> Result<(), SearchAbort> {
        let (savepoint, length) = (self.state.model.savepoint(), self.path.len());
        let outcome = self.place_reads_and_branch();
        self.state.model.take_back(savepoint);
        while self.path.len() > length {
            self.pop_step();
        }
        outcome
    }

    fn place_reads_and_branch(&mut self) -> Result<(), SearchAbort> {
        if self.is_limit_reached() {
            self.found.is_truncated = true;
            return Ok(());
        }
        if !self.place_reads()? {
            return Ok(());
        }
        // The last step is a compaction with unknown outcome that explained no failure.
        if let Some(OrderStep::Op(last)) = self.path.last()
            && self.op(*last).kind == OpEffect::MaybeCompact
        {
            return Ok(());
        }
        let mut placed = self.state.placed.clone();
        placed.sort_unstable();
        let assumptions_left = self.assumptions_left;
        let fingerprint = state_fingerprint(&self.state.model, &placed);
        // A visit with more assumptions left can find more paths.
        let visited = self.seen.get(&fingerprint);
        if visited.is_some_and(|before| *before >= assumptions_left) {
            return Ok(());
        }
        self.seen.insert(fingerprint, assumptions_left);
        if self.goal.is_reached(self.state) {
            self.found.paths.push(self.path.clone());
            return Ok(());
        }
        if self.assumptions_needed() > assumptions_left {
            self.found.is_bounded = true;
            return Ok(());
        }
        self.try_steps_at_revision()?;
        self.try_steps_to_next_revision()
    }

    /// Places the waiting reads that match the current state. Returns false if the state is
    /// impossible, because an operation that belongs to this revision or an earlier one does not
    /// match.
    fn place_reads(&mut self) -> Result<bool, SearchAbort> {
        for op_index in self.unplaced_ops() {
            let kind = self.op(op_index).kind;
            let current = self.state.model.revision();
            let due = kind.revision();
            let is_late = match kind {
                OpEffect::Write(at) => at <= current,
                OpEffect::Read(_)
                | OpEffect::Grant(_)
                | OpEffect::Revoke(_)
                | OpEffect::Compact
                | OpEffect::Aside
                | OpEffect::MaybeWrite
                | OpEffect::MaybeGrant
                | OpEffect::MaybeCompact => due.is_some_and(|due| due < current),
            };
            if let (true, Some(due)) = (is_late, due) {
                self.record_blocker(
                    op_index,
                    format!("returned revision {due} after revision {current}"),
                );
                return Ok(false);
            }
            let OpEffect::Read(at) = kind else { continue };
            if at.is_none_or(|at| at == current) && !self.attempt(op_index)? && at.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn lease_is_free(&self, leases: &BTreeSet<i64>) -> bool {
        leases
            .iter()
            .all(|lease| !self.state.model.leases().contains_key(lease))
    }

    /// Executes an operation if its outcome matches the model. Otherwise restores the state and
    /// returns false.
    fn attempt(&mut self, op_index: usize) -> Result<bool, SearchAbort> {
        self.count()?;
        let op = self.op(op_index);
        let savepoint = self.state.model.savepoint();
        let answer = self.state.model.step(&op.request);
        let weakened = self.weakened(op_index);
        let outcome = weakened.as_ref().unwrap_or(&op.source.outcome);
        if !outcome_matches(&self.state.model, &op.request, &answer, outcome) {
            if self.is_new_mismatch(op_index) {
                let verdict = compare_outcome(&self.state.model, &op.request, &answer, outcome);
                let text = verdict.expect_err("outcome and model differ");
                self.state.model.take_back(savepoint);
                self.record_blocker(op_index, text);
            }
            self.state.model.take_back(savepoint);
            return Ok(false);
        }
        self.place(op_index);
        Ok(true)
    }

    /// Returns the outcome that a weakened checker uses instead of the recorded one.
    fn weakened(&mut self, op_index: usize) -> Option<Outcome> {
        if self.options.weak.is_empty() {
            return None;
        }
        super::super::weak::outcome(self.options, &self.state.model, self.op(op_index))
    }

    fn count(&mut self) -> Result<(), SearchAbort> {
        self.steps += 1;
        if self.steps > self.steps_left {
            return Err(SearchAbort::LimitExceeded(format!(
                "more than {} steps",
                self.options.steps_max
            )));
        }
        Ok(())
    }

    /// Returns true if a mismatch of this operation is not recorded yet for the current revision.
    fn is_new_mismatch(&self, op_index: usize) -> bool {
        let revision = self.state.model.revision();
        let known = self.found.blocker.as_ref();
        known.is_none_or(|blocker| (blocker.revision, blocker.op_index) != (revision, op_index))
    }

    fn record_blocker(&mut self, op_index: usize, text: String) {
        // An operation that fits any revision blocks only the search for its own place.
        let is_goal = matches!(self.goal, SearchGoal::Place(goal) if goal == op_index);
        if !is_goal && self.op(op_index).kind.revision().is_none() {
            return;
        }
        let revision = self.state.model.revision();
        if self
            .found
            .blocker
            .as_ref()
            .is_none_or(|blocker| blocker.revision <= revision)
        {
            self.found.blocker = Some(Blocker {
                revision,
                op_index,
                text,
            });
        }
    }

    /// Tries the steps that do not change the revision.
    fn try_steps_at_revision(&mut self) -> Result<(), SearchAbort> {
        let current = self.state.model.revision();
        let mut op_indexes = self.unplaced_ops();
        op_indexes.retain(|op_index| {
            let op = self.op(*op_index);
            match op.kind {
                OpEffect::Compact => true,
                OpEffect::Grant(at) => at == current && self.lease_is_free(&op.leases),
                OpEffect::Revoke(at) => at == current && !self.has_keys(&op.leases),
                OpEffect::Aside
                | OpEffect::Read(_)
                | OpEffect::Write(_)
                | OpEffect::MaybeWrite
                | OpEffect::MaybeGrant
                | OpEffect::MaybeCompact => false,
            }
        });
        if self.is_compaction_required() {
            op_indexes.extend(self.unresolved_ops.compactions(&self.state.placed));
        }
        let mut grants: Vec<usize> = self.unresolved_ops.grants(&self.state.placed).collect();
        grants.retain(|op_index| self.lease_is_free(&self.op(*op_index).leases));
        if !grants.is_empty() {
            let required = self.required_leases();
            grants.retain(|op_index| !self.op(*op_index).leases.is_disjoint(&required));
        }
        op_indexes.extend(grants);
        for op_index in op_indexes {
            self.branch(op_index, None)?;
        }
        for lease in self.leases_that_may_expire() {
            if self.state.model.keys_of(lease).is_empty() {
                self.expire(lease, None)?;
            }
        }
        Ok(())
    }

    /// Tries the steps to the next revision.
    fn try_steps_to_next_revision(&mut self) -> Result<(), SearchAbort> {
        let current = self.state.model.revision();
        let waiting = self.unplaced_ops();
        // A grant at the current revision must be placed before the next revision.
        let is_current_grant =
            |op_index: &usize| self.op(*op_index).kind == OpEffect::Grant(current);
        if waiting.iter().any(is_current_grant) {
            return Ok(());
        }
        let next = current + 1;
        if let Some(&claimant) = self.evidence.claims.get(&next) {
            if waiting.contains(&claimant) {
                self.branch(claimant, Some(next))?;
            }
            return Ok(());
        }
        for op_index in waiting {
            let op = self.op(op_index);
            let in_time = self
                .witness
                .is_called_before_observation(next, op.source.call);
            if in_time && op.kind == OpEffect::Revoke(next) && self.has_keys(&op.leases) {
                self.branch(op_index, Some(next))?;
            }
        }
        let writes: Vec<usize> = self.unresolved_ops.writes(&self.state.placed).collect();
        for op_index in writes {
            let op = self.op(op_index);
            let in_time = self
                .witness
                .is_called_before_observation(next, op.source.call);
            if in_time && self.evidence.allows_request(next, &op.request) {
                self.branch(op_index, Some(next))?;
            }
        }
        let kvs = self.state.model.kvs().values();
        let leases: BTreeSet<i64> = kvs.map(|kv| kv.lease).filter(|lease| *lease != 0).collect();
        for lease in leases {
            if self.evidence.allows_end(next, lease) {
                self.expire(lease, Some(next))?;
            }
        }
        Ok(())
    }

    /// Places an operation and continues from there if it produces exactly `revision`, or no new
    /// revision if `None`.
    fn branch(&mut self, op_index: usize, revision: Option<i64>) -> Result<(), SearchAbort> {
        let (savepoint, before) = (self.state.model.savepoint(), self.state.model.revision());
        let is_assumption =
            self.op(op_index).source.ret.is_none() && !self.open.contains(&op_index);
        if is_assumption && self.assumptions_left == 0 {
            self.found.is_bounded = true;
            return Ok(());
        }
        if !self.attempt(op_index)? {
            return Ok(());
        }
        self.assumptions_left -= usize::from(is_assumption);
        let target_revision = revision.unwrap_or(before);
        let fits = self.state.model.revision() == target_revision
            && (revision.is_none()
                || self.matches_observations(target_revision, Some(self.op(op_index).source.call)));
        let outcome = if fits { self.visit() } else { Ok(()) };
        self.assumptions_left += usize::from(is_assumption);
        self.state.model.take_back(savepoint);
        self.pop_step();
        outcome
    }

    fn expire(&mut self, lease: i64, revision: Option<i64>) -> Result<(), SearchAbort> {
        if self.assumptions_left == 0 {
            self.found.is_bounded = true;
            return Ok(());
        }
        self.assumptions_left -= 1;
        self.count()?;
        let savepoint = self.state.model.savepoint();
        let answer = self.state.model.step(&end_of(lease));
        let fits = answer.is_ok() && revision.is_none_or(|at| self.matches_observations(at, None));
        self.path.push(OrderStep::Expire(lease));
        let outcome = if fits { self.visit() } else { Ok(()) };
        self.path.pop();
        self.assumptions_left += 1;
        self.state.model.take_back(savepoint);
        outcome
    }

    /// Returns true if the last step matches the evidence and the watch events for its revision.
    fn matches_observations(&mut self, revision: i64, call: Option<Time>) -> bool {
        self.evidence.allows(revision, self.state.model.events())
            && self.witness.allows(&mut self.state.model, call)
    }

    fn has_keys(&self, leases: &BTreeSet<i64>) -> bool {
        leases
            .iter()
            .any(|lease| !self.state.model.keys_of(*lease).is_empty())
    }

    /// Returns the leases that an operation refers to which may be placed at the current or the next
    /// revision. The grant of another lease can wait.
    fn required_leases(&self) -> BTreeSet<i64> {
        let next = self.state.model.revision() + 1;
        let mut candidates = self.unplaced_ops();
        candidates.retain(|op_index| {
            let found = || self.evidence.found.get(op_index).copied();
            let revision = self.op(*op_index).kind.revision().or_else(found);
            revision.is_none_or(|revision| revision <= next)
        });
        if !self.evidence.claims.contains_key(&next) {
            candidates.extend(self.unresolved_ops.writes(&self.state.placed));
        }
        let leases = |op_index: usize| self.op(op_index).leases.iter().copied();
        candidates.into_iter().flat_map(leases).collect()
    }

    /// Returns true if a waiting operation failed because of a compaction.
    fn is_compaction_required(&self) -> bool {
        self.unplaced_ops().iter().any(|op_index| {
            let Outcome::Failed(failure) = &self.op(*op_index).source.outcome else {
                return false;
            };
            crate::model::Refusal::of(failure) == Some(crate::model::Refusal::Compacted)
        })
    }

    /// Returns the existing leases whose expiry may explain the outcome of a waiting operation.
    fn leases_that_may_expire(&self) -> BTreeSet<i64> {
        let mut leases = BTreeSet::new();
        for op_index in self.unplaced_ops() {
            let op = self.op(op_index);
            let depends = match op.kind {
                OpEffect::Grant(_) => true,
                OpEffect::Read(_) => matches!(op.source.outcome, Outcome::Failed(_)),
                OpEffect::Aside
                | OpEffect::Write(_)
                | OpEffect::Revoke(_)
                | OpEffect::Compact
                | OpEffect::MaybeWrite
                | OpEffect::MaybeGrant
                | OpEffect::MaybeCompact => false,
            };
            if depends {
                leases.extend(&op.leases);
            }
        }
        leases.retain(|lease| self.state.model.leases().contains_key(lease));
        leases
    }
}
