//! Finds a failing trial for each mutant with few runs.
//!
//! A trial runs only against mutants that would have changed its run without mutants. Slow trials
//! run against groups of mutants: if a group passes, all of it survives the trial, and if it fails,
//! its halves are tried.
//!
//! Invariant: a mutant counts as killed only after a run in which it was the only one. One mutant
//! of a group can hide another, which can only lower the score.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use crate::{
    Result,
    mutant::Mutant,
    trial::{Baseline, Trial},
};

/// Trials that are faster than this run against single mutants.
const GROUP_TIME_MIN: Duration = Duration::from_millis(20);
const GROUP_SIZE_MAX: usize = 32;
/// A mutant is rare if it affects less than one in this many trials. Other mutants of a group would
/// change a simulated run so much that it no longer reaches a rare one.
const RARE_ONE_IN: usize = 4;
/// Number of slow trials that run against a rare mutant alone.
const RARE_SINGLE_RUNS: usize = 12;

/// Search for the trials that kill a set of mutants.
pub struct Search<'a> {
    mutants: &'a [Mutant],
    folder: &'a Path,
    threads: usize,
    state: Mutex<SearchState>,
}

#[derive(Default)]
struct SearchState {
    alive: BTreeSet<usize>,
    /// Name of the trial that killed each mutant.
    killed: BTreeMap<usize, String>,
    /// Remaining single runs of each rare mutant.
    single_runs: BTreeMap<usize, usize>,
    /// Mutants that would have changed at least one trial.
    reached: BTreeSet<usize>,
}

/// Returns a number that orders items differently for each `salt`, and equally in each run.
pub fn rank(salt: impl Hash, item: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    (salt, item).hash(&mut hasher);
    hasher.finish()
}

impl<'a> Search<'a> {
    /// Starts a search for the mutants with the numbers in `alive`.
    pub fn new(
        mutants: &'a [Mutant],
        alive: BTreeSet<usize>,
        folder: &'a Path,
        threads: usize,
    ) -> Self {
        let state = SearchState {
            alive,
            ..SearchState::default()
        };
        Self {
            mutants,
            folder,
            threads,
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, SearchState> {
        self.state.lock().expect("no thread has panicked")
    }

    /// Returns the name of the trial that killed a mutant.
    pub fn killer(&self, id: usize) -> Option<String> {
        self.state().killed.get(&id).cloned()
    }

    /// Returns true if the mutant would have changed at least one trial.
    pub fn is_reached(&self, id: usize) -> bool {
        self.state().reached.contains(&id)
    }

    /// Returns the number of mutants that no trial has killed yet.
    pub fn alive(&self) -> usize {
        self.state().alive.len()
    }

    /// Runs the trials, the fastest first. `earlier` returns the trial that killed a mutant in an
    /// earlier search, which is tried before all others.
    pub fn run(
        &self,
        trials: &[Trial],
        earlier: impl Fn(usize) -> Option<&'a str> + Sync,
    ) -> Result<()> {
        let mut baselines = for_each(self.threads, trials, |trial| {
            trial.baseline(self.folder).map(|run| (trial, run))
        })?;
        baselines.sort_by_key(|(_, baseline)| baseline.time);
        self.count_hits(baselines.iter().map(|(_, baseline)| baseline));
        for_each(self.threads, &baselines, |(trial, baseline)| {
            let mut known = baseline.hits.keys();
            known.try_for_each(|id| match earlier(*id) == Some(&trial.name) {
                true => self.bisect(trial, baseline, &[*id]).map(drop),
                false => Ok(()),
            })
        })?;
        for_each(self.threads, &baselines, |(trial, baseline)| {
            self.sweep(trial, baseline)
        })?;
        Ok(())
    }

    fn count_hits<'b>(&self, baselines: impl ExactSizeIterator<Item = &'b Baseline>) {
        let trials = baselines.len();
        let mut affected: BTreeMap<usize, usize> = BTreeMap::new();
        for id in baselines.flat_map(|baseline| baseline.hits.keys()) {
            *affected.entry(*id).or_default() += 1;
        }
        let mut state = self.state();
        state.reached.extend(affected.keys());
        affected.retain(|_, count| *count * RARE_ONE_IN < trials);
        state.single_runs = affected.keys().map(|id| (*id, RARE_SINGLE_RUNS)).collect();
    }

    /// Runs one trial against all surviving mutants that affect it.
    fn sweep(&self, trial: &Trial, baseline: &Baseline) -> Result<()> {
        let mut pending: Vec<usize> = baseline.hits.keys().copied().collect();
        pending.sort_by_key(|id| rank(&trial.name, &self.mutants[*id].key.change));
        let is_slow = baseline.time >= GROUP_TIME_MIN;
        let mut size = if is_slow { GROUP_SIZE_MAX / 2 } else { 1 };
        loop {
            let group = self.take_group(&mut pending, size, is_slow);
            if group.is_empty() {
                return Ok(());
            }
            size = match self.bisect(trial, baseline, &group)? {
                true => size.div_ceil(2),
                false if is_slow => (size * 2).min(GROUP_SIZE_MAX),
                false => 1,
            };
        }
    }

    /// Removes and returns up to `size` surviving mutants. They are in different functions, because
    /// mutants of one function often hide each other.
    fn take_group(&self, pending: &mut Vec<usize>, size: usize, is_slow: bool) -> Vec<usize> {
        let mut state = self.state();
        pending.retain(|id| state.alive.contains(id));
        let is_rare = |id: &usize| state.single_runs.get(id).is_some_and(|runs| *runs > 0);
        if is_slow && let Some(at) = pending.iter().position(is_rare) {
            let id = pending.remove(at);
            state.single_runs.entry(id).and_modify(|runs| *runs -= 1);
            return vec![id];
        }
        let mut functions = BTreeSet::new();
        let group = pending.extract_if(.., |id| {
            let key = &self.mutants[*id].key;
            functions.len() < size && functions.insert((&key.file, &key.function))
        });
        group.collect()
    }

    /// Kills the mutants of a group that fail the trial alone. Returns true if the group fails.
    fn bisect(&self, trial: &Trial, baseline: &Baseline, group: &[usize]) -> Result<bool> {
        let mut group = group.to_vec();
        group.retain(|id| self.state().alive.contains(id));
        if group.is_empty() || !trial.fails(&group, baseline, self.folder)? {
            return Ok(false);
        }
        if let [id] = group[..] {
            let mut state = self.state();
            state.alive.remove(&id);
            state.killed.entry(id).or_insert(trial.name.clone());
        } else {
            for half in group.chunks(group.len().div_ceil(2)) {
                self.bisect(trial, baseline, half)?;
            }
        }
        Ok(true)
    }
}

/// Calls `work` for each item in order, on several threads.
pub fn for_each<'b, T: Sync, R: Send>(
    threads: usize,
    items: &'b [T],
    work: impl Fn(&'b T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let next = AtomicUsize::new(0);
    let take = || items.get(next.fetch_add(1, Ordering::Relaxed));
    let worker = || std::iter::from_fn(take).map(&work).collect::<Vec<_>>();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        let results = workers.into_iter().map(|worker| worker.join());
        results
            .flat_map(|results| results.expect("no thread has panicked"))
            .collect()
    })
}
