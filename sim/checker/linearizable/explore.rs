//! Searches for paths from one state to a goal, within the limits of [`Bounds`]. The state is
//! modified in place and restored.

use std::collections::{BTreeMap, BTreeSet};

use super::advance::Bounds;
use super::*;

/// Search from one state.
pub(super) struct Explorer<'s, 'p, 'h> {
    prepared: &'p Prepared<'h>,
    options: &'p Options,
    evidence: &'s Evidence,
    witness: &'s Witness<'h>,
    open: &'s [usize],
    maybes: &'s UnresolvedOperations,
    state: &'s mut State,
    goal: Goal,
    bounds: Bounds,
    /// Revisions that known operations claim, in ascending order.
    claimed: &'s [i64],
    path: Vec<Move>,
    /// Visited states, by hash, with the assumptions that were left at that time.
    seen: BTreeMap<u64, usize>,
    steps_left: u64,
    /// Number of assumptions left on this path. Each operation with unknown outcome and each lease
    /// expiry is one.
    guesses_left: usize,
    /// Number of steps taken.
    pub(super) steps: u64,
    found: Found,
}

/// Result of the search from one state.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// Paths to the goal.
    pub(super) paths: Vec<Vec<Move>>,
    /// Whether more assumptions may lead to more paths.
    pub(super) is_bounded: bool,
    /// Whether the search stopped before it found all paths.
    pub(super) is_cut_short: bool,
    /// Operation that blocked the search.
    pub(super) why: Option<Why>,
}

impl<'s, 'p, 'h> Explorer<'s, 'p, 'h> {
    pub(super) fn new(
        searcher: &'s Searcher<'p, 'h>,
        state: &'s mut State,
        goal: Goal,
        bounds: Bounds,
    ) -> Explorer<'s, 'p, 'h> {
        let mut explorer = Explorer {
            prepared: searcher.prepared,
            options: searcher.options,
            evidence: &searcher.evidence,
            witness: &searcher.witness,
            open: &searcher.open,
            maybes: &searcher.maybes,
            state,
            goal,
            bounds,
            claimed: &searcher.claimed,
            path: Vec::new(),
            seen: BTreeMap::new(),
            steps_left: searcher.options.steps_max.saturating_sub(searcher.steps),
            guesses_left: 0,
            steps: 0,
            found: Found::default(),
        };
        explorer.guesses_left = explorer.guesses_needed().saturating_add(bounds.reach);
        explorer
    }

    pub(super) fn into_found(self) -> Found {
        self.found
    }

    /// Runs the search. Returns an error if it exceeds the total number of steps.
    pub(super) fn run(&mut self) -> Result<(), End> {
        let savepoint = self.state.model.savepoint();
        let outcome = self.node();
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
    fn guesses_needed(&self) -> usize {
        let current = self.state.model.revision();
        let until = match self.goal {
            Goal::Revision(revision) => revision,
            Goal::Place(place) => self.op(place).kind.revision().unwrap_or(current),
        };
        if until <= current {
            return 0;
        }
        let up_to = |revision| self.claimed.partition_point(|claimed| *claimed <= revision);
        let claimed = up_to(until) - up_to(current);
        let waiting = self.waiting();
        let is_revocation = |place: &&usize| matches!(self.op(**place).kind, Kind::Revoke(_));
        let revocations = waiting.iter().filter(is_revocation).count();
        let unclaimed = (until - current) as usize - claimed;
        unclaimed.saturating_sub(revocations)
    }

    /// Returns true if the search has reached its limit of steps or paths.
    fn is_enough(&self) -> bool {
        self.steps > self.bounds.effort || self.found.paths.len() >= self.bounds.ways
    }

    fn op(&self, place: usize) -> &'p super::super::prepare::Op<'h> {
        &self.prepared.ops[place]
    }

    /// Returns the open operations that have a place in every order but are not placed yet.
    fn waiting(&self) -> Vec<usize> {
        let placed = &self.state.placed;
        let open = self.open.iter().copied();
        open.filter(|place| !placed.contains(place)).collect()
    }

    /// Visits one state. Places the operations that have no alternative, then tries every choice.
    fn node(&mut self) -> Result<(), End> {
        let (savepoint, length) = (self.state.model.savepoint(), self.path.len());
        let outcome = self.settle_and_choose();
        self.state.model.take_back(savepoint);
        while self.path.len() > length {
            if let Some(Move::Op(_)) = self.path.pop() {
                self.state.placed.pop();
            }
        }
        outcome
    }

    fn settle_and_choose(&mut self) -> Result<(), End> {
        if self.is_enough() {
            self.found.is_cut_short = true;
            return Ok(());
        }
        if !self.settle()? {
            return Ok(());
        }
        let mut placed = self.state.placed.clone();
        placed.sort_unstable();
        let guesses_left = self.guesses_left;
        let print = state_fingerprint(&self.state.model, &placed);
        // A visit with more assumptions left can find more paths.
        let been = self.seen.insert(print, guesses_left);
        if been.is_some_and(|before| before >= guesses_left) {
            return Ok(());
        }
        if self.goal.is_reached(self.state) {
            self.found.paths.push(self.path.clone());
            return Ok(());
        }
        if self.guesses_needed() > guesses_left {
            self.found.is_bounded = true;
            return Ok(());
        }
        self.try_steps_at_revision()?;
        self.try_steps_to_next_revision()
    }

    /// Places the waiting reads that match the current state. Returns false if the state is
    /// impossible, because an operation that belongs to this revision or an earlier one does not
    /// match.
    fn settle(&mut self) -> Result<bool, End> {
        for place in self.waiting() {
            let kind = self.op(place).kind;
            let current = self.state.model.revision();
            let due = kind.revision();
            let is_late = match kind {
                Kind::Write(at) => at <= current,
                Kind::Read(_)
                | Kind::Grant(_)
                | Kind::Revoke(_)
                | Kind::Compact
                | Kind::Aside
                | Kind::MaybeWrite
                | Kind::MaybeGrant
                | Kind::MaybeCompact => due.is_some_and(|due| due < current),
            };
            if let (true, Some(due)) = (is_late, due) {
                self.note(
                    place,
                    format!("returned revision {due} after revision {current}"),
                );
                return Ok(false);
            }
            let Kind::Read(at) = kind else { continue };
            if at.is_none_or(|at| at == current) && !self.attempt(place)? && at.is_some() {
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
    fn attempt(&mut self, place: usize) -> Result<bool, End> {
        self.count()?;
        let op = self.op(place);
        let savepoint = self.state.model.savepoint();
        let answer = self.state.model.step(&op.request);
        let weakened = self.weakened(place);
        let outcome = weakened.as_ref().unwrap_or(&op.source.outcome);
        if !agrees(&self.state.model, &op.request, &answer, outcome) {
            if self.is_new_mismatch(place) {
                let verdict = agree(&self.state.model, &op.request, &answer, outcome);
                let text = verdict.expect_err("outcome and model differ");
                self.state.model.take_back(savepoint);
                self.note(place, text);
            }
            self.state.model.take_back(savepoint);
            return Ok(false);
        }
        self.path.push(Move::Op(place));
        self.state.placed.push(place);
        Ok(true)
    }

    /// Returns the outcome that a weakened checker uses instead of the recorded one.
    fn weakened(&mut self, place: usize) -> Option<Outcome> {
        if self.options.weak.is_empty() {
            return None;
        }
        super::super::weak::outcome(self.options, &self.state.model, self.op(place))
    }

    fn count(&mut self) -> Result<(), End> {
        self.steps += 1;
        if self.steps > self.steps_left {
            return Err(End::GaveUp(format!(
                "more than {} steps",
                self.options.steps_max
            )));
        }
        Ok(())
    }

    /// Returns true if a mismatch of this operation is not recorded yet for the current revision.
    fn is_new_mismatch(&self, place: usize) -> bool {
        let revision = self.state.model.revision();
        let known = self.found.why.as_ref();
        known.is_none_or(|why| (why.revision, why.place) != (revision, place))
    }

    fn note(&mut self, place: usize, text: String) {
        // An operation that fits any revision blocks only the search for its own place.
        let is_goal = matches!(self.goal, Goal::Place(goal) if goal == place);
        if !is_goal && self.op(place).kind.revision().is_none() {
            return;
        }
        let revision = self.state.model.revision();
        if self
            .found
            .why
            .as_ref()
            .is_none_or(|why| why.revision <= revision)
        {
            self.found.why = Some(Why {
                revision,
                place,
                text,
            });
        }
    }

    /// Tries the steps that do not change the revision.
    fn try_steps_at_revision(&mut self) -> Result<(), End> {
        let current = self.state.model.revision();
        let mut places = self.waiting();
        places.retain(|place| {
            let op = self.op(*place);
            match op.kind {
                Kind::Compact => true,
                Kind::Grant(at) => at == current && self.lease_is_free(&op.leases),
                Kind::Revoke(at) => at == current && !self.has_keys(&op.leases),
                Kind::Aside
                | Kind::Read(_)
                | Kind::Write(_)
                | Kind::MaybeWrite
                | Kind::MaybeGrant
                | Kind::MaybeCompact => false,
            }
        });
        if self.is_compaction_required() {
            places.extend(self.maybes.compactions(&self.state.placed));
        }
        let mut grants: Vec<usize> = self.maybes.grants(&self.state.placed).collect();
        grants.retain(|place| self.is_missing_lease_required(&self.op(*place).leases));
        places.extend(grants);
        for place in places {
            self.branch(place, None)?;
        }
        for lease in self.leases_that_may_expire() {
            if self.state.model.keys_of(lease).is_empty() {
                self.expire(lease, None)?;
            }
        }
        Ok(())
    }

    /// Tries the steps to the next revision.
    fn try_steps_to_next_revision(&mut self) -> Result<(), End> {
        let current = self.state.model.revision();
        let waiting = self.waiting();
        // A grant at the current revision must be placed before the next revision.
        let held = |place: &usize| self.op(*place).kind == Kind::Grant(current);
        if waiting.iter().any(held) {
            return Ok(());
        }
        let next = current + 1;
        if let Some(&claimant) = self.evidence.claims.get(&next) {
            if waiting.contains(&claimant) {
                self.branch(claimant, Some(next))?;
            }
            return Ok(());
        }
        for place in waiting {
            let op = self.op(place);
            let in_time = self
                .witness
                .is_called_before_observation(next, op.source.call);
            if in_time && op.kind == Kind::Revoke(next) && self.has_keys(&op.leases) {
                self.branch(place, Some(next))?;
            }
        }
        let writes: Vec<usize> = self.maybes.writes(&self.state.placed).collect();
        for place in writes {
            let op = self.op(place);
            let in_time = self
                .witness
                .is_called_before_observation(next, op.source.call);
            if in_time && self.evidence.allows_request(next, &op.request) {
                self.branch(place, Some(next))?;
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
    fn branch(&mut self, place: usize, revision: Option<i64>) -> Result<(), End> {
        let (savepoint, before) = (self.state.model.savepoint(), self.state.model.revision());
        let is_guess = self.op(place).source.ret.is_none() && !self.open.contains(&place);
        if is_guess && self.guesses_left == 0 {
            self.found.is_bounded = true;
            return Ok(());
        }
        if !self.attempt(place)? {
            return Ok(());
        }
        self.guesses_left -= usize::from(is_guess);
        let wanted = revision.unwrap_or(before);
        let fits = self.state.model.revision() == wanted
            && (revision.is_none()
                || self.matches_observations(wanted, Some(self.op(place).source.call)));
        let outcome = if fits { self.node() } else { Ok(()) };
        self.guesses_left += usize::from(is_guess);
        self.state.model.take_back(savepoint);
        self.state.placed.pop();
        self.path.pop();
        outcome
    }

    fn expire(&mut self, lease: i64, revision: Option<i64>) -> Result<(), End> {
        if self.guesses_left == 0 {
            self.found.is_bounded = true;
            return Ok(());
        }
        self.guesses_left -= 1;
        self.count()?;
        let savepoint = self.state.model.savepoint();
        let answer = self.state.model.step(&end_of(lease));
        let fits = answer.is_ok() && revision.is_none_or(|at| self.matches_observations(at, None));
        self.path.push(Move::Expire(lease));
        let outcome = if fits { self.node() } else { Ok(()) };
        self.path.pop();
        self.guesses_left += 1;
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

    /// Returns true if a waiting operation, or a write with unknown outcome that may be the next
    /// step, refers to one of these leases and none of them exists.
    fn is_missing_lease_required(&self, leases: &BTreeSet<i64>) -> bool {
        if !self.lease_is_free(leases) {
            return false;
        }
        let next = self.state.model.revision() + 1;
        let mut wishers = self.waiting();
        if !self.evidence.claims.contains_key(&next) {
            wishers.extend(self.maybes.writes(&self.state.placed));
        }
        let names = |place: &usize| !self.op(*place).leases.is_disjoint(leases);
        wishers.iter().any(names)
    }

    /// Returns true if a waiting operation failed because of a compaction.
    fn is_compaction_required(&self) -> bool {
        self.waiting().iter().any(|place| {
            let Outcome::Failed(failure) = &self.op(*place).source.outcome else {
                return false;
            };
            crate::model::Refusal::of(failure) == Some(crate::model::Refusal::Compacted)
        })
    }

    /// Returns the existing leases whose expiry may explain the outcome of a waiting operation.
    fn leases_that_may_expire(&self) -> BTreeSet<i64> {
        let mut leases = BTreeSet::new();
        for place in self.waiting() {
            let op = self.op(place);
            let depends = match op.kind {
                Kind::Grant(_) => true,
                Kind::Read(_) => matches!(op.source.outcome, Outcome::Failed(_)),
                Kind::Aside
                | Kind::Write(_)
                | Kind::Revoke(_)
                | Kind::Compact
                | Kind::MaybeWrite
                | Kind::MaybeGrant
                | Kind::MaybeCompact => false,
            };
            if depends {
                leases.extend(&op.leases);
            }
        }
        leases.retain(|lease| self.state.model.leases().contains_key(lease));
        leases
    }
}
