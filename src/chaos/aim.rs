//! Derives the faults of each seed from the moments of a run without faults.
//!
//! The first seeds cover the main aims: each write under a lock, each write that may be retried,
//! each watch and each renewed lease. Further aims follow, several in one seed if seeds are scarce.
//! The remaining seeds alternate between random schedules and other occurrences of the main aims.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fated_checker::mistakes::{key_pattern, matches_pattern};
use fated_core::kernel::Entropy;

use crate::{
    schedule::FaultKind::{self, *},
    script::{Moment, TargetedFault},
    source::FaultSource,
};

/// Longest TTL in seconds for which a client pauses in real time. Tests rarely wait longer, so the
/// holder of a longer lease is suspended.
const PAUSE_TTL_MAX: i64 = 15;
/// Number of key patterns in one directory from which they count as one.
const SIBLINGS_MAX: usize = 5;
/// Number of aims in one seed.
const SEED_AIMS_MAX: usize = 8;
/// Mean number of random faults that a short run is to have.
const RANDOM_FAULTS_MIN: f64 = 3.0;

/// Faults of one seed.
pub(crate) enum SeedPlan {
    Aimed(Vec<TargetedFault>),
    /// The random schedule of the seed, with this rate.
    Random(f64),
}

/// A fault for one class of moments, with the number of these in the run without faults.
struct FaultAim {
    fault: TargetedFault,
    count: u64,
}

/// The aims of a command, and their distribution over the seeds.
pub(crate) struct SeedPlanner {
    main: Vec<FaultAim>,
    further: Vec<FaultAim>,
    main_seeds: usize,
    further_seeds: usize,
    rate: f64,
}

impl SeedPlanner {
    pub fn new(
        seen: &FaultSource,
        duration: Duration,
        kinds: &BTreeSet<FaultKind>,
        rate: f64,
        seeds: usize,
    ) -> Self {
        let (mut main, mut further) = (Vec::new(), Vec::new());
        for (at, key) in classes(seen) {
            let count = seen.count(at, &key);
            let [first, second] = kinds_for(at, &key, seen, duration);
            for (aims, chosen) in [(&mut main, first), (&mut further, second)] {
                for kind in chosen.into_iter().filter(|kind| kinds.contains(kind)) {
                    let fault = TargetedFault::new(kind, at, &key, first_nth(at, count));
                    aims.push(FaultAim { fault, count });
                }
            }
            // A later event may hide the loss of an earlier one.
            if at == Moment::WatchEvent
                && count > 2
                && main.last().is_some_and(|aim: &FaultAim| {
                    aim.fault.target.at == at && aim.fault.target.key == key
                })
            {
                let last = [WatchCancel, WatchCompact]
                    .into_iter()
                    .filter(|kind| kinds.contains(kind));
                further.extend(last.map(|kind| FaultAim {
                    fault: TargetedFault::new(kind, at, &key, count),
                    count,
                }));
            }
        }
        // Frequent calls are the work of the program, and rare ones the preparation of its tests.
        for aims in [&mut main, &mut further] {
            aims.sort_by_key(|aim| {
                (
                    aim.fault.target.at != Moment::WriteUnderLock,
                    aim.count == 1,
                )
            });
        }
        let aimed_seeds = seeds - seeds / 5;
        let main_seeds = main.len().min(aimed_seeds);
        let further_seeds = further.len().min((aimed_seeds - main_seeds).div_ceil(2));
        let calls = [Moment::Get, Moment::Put, Moment::Delete, Moment::Txn];
        let calls: u64 = calls.iter().map(|at| seen.count(*at, "*")).sum();
        let rate = rate
            .max(100.0 * RANDOM_FAULTS_MIN / calls.max(1) as f64)
            .min(100.0);
        Self {
            main,
            further,
            main_seeds,
            further_seeds,
            rate,
        }
    }

    /// Returns the number of aims.
    pub fn aims(&self) -> usize {
        self.main.len() + self.further.len()
    }

    /// Returns the number of aims that the first `seeds` seeds have.
    pub fn covered(&self, seeds: usize) -> usize {
        let seeds = 0..seeds.min(self.main_seeds + self.further_seeds);
        seeds.map(|index| self.share(index).len()).sum()
    }

    /// Returns the faults of the seed at a position.
    pub fn plan(&self, index: usize, seed: u64) -> SeedPlan {
        let Some(rest) = index.checked_sub(self.main_seeds + self.further_seeds) else {
            return SeedPlan::Aimed(self.share(index));
        };
        if rest.is_multiple_of(2) || self.main.is_empty() {
            return SeedPlan::Random(self.rate);
        }
        let aim = &self.main[rest / 2 % self.main.len()];
        let mut fault = aim.fault.clone();
        fault.target.nth = Entropy::from_seed(seed).between(1, aim.count);
        SeedPlan::Aimed(vec![fault])
    }

    /// Returns faults for a seed whose plan has started none in a run with the moments `missed`.
    /// They have wider targets, or else start at the first moment of their kind.
    pub fn fallback(
        &self,
        plan: &SeedPlan,
        index: usize,
        missed: &FaultSource,
    ) -> Vec<TargetedFault> {
        let aims = if self.main.is_empty() {
            &self.further
        } else {
            &self.main
        };
        let mut faults = match plan {
            SeedPlan::Aimed(faults) => faults.clone(),
            SeedPlan::Random(_) => Vec::new(),
        };
        let mut wider = faults.clone();
        wider.retain_mut(|fault| {
            let target = &mut fault.target;
            target.key = missed.generalize(&target.key);
            target.nth = target
                .nth
                .min(missed.count(target.at, &target.key).div_ceil(2));
            target.nth > 0
        });
        if !wider.is_empty() {
            return wider;
        }
        faults.truncate(1);
        // A write occurs in every run, unlike an event or a renewal.
        let mut writes = aims
            .iter()
            .filter(|aim| aim.fault.kind == LostResponse)
            .cycle();
        let other = writes.nth(index).or(aims.get(index % aims.len().max(1)));
        faults.extend(other.map(|aim| aim.fault.clone()));
        for fault in &mut faults {
            (fault.target.key, fault.target.nth) = ("*".to_owned(), 1);
        }
        faults.dedup();
        faults
    }

    fn share(&self, index: usize) -> Vec<TargetedFault> {
        let (aims, index, seeds) = match index.checked_sub(self.main_seeds) {
            None => (&self.main, index, self.main_seeds),
            Some(index) => (&self.further, index, self.further_seeds),
        };
        let share = aims.iter().skip(index).step_by(seeds).take(SEED_AIMS_MAX);
        let mut faults = Vec::<TargetedFault>::new();
        for mut fault in share.map(|aim| aim.fault.clone()) {
            // A call has only one result.
            while faults.iter().any(|other| other.target == fault.target) {
                fault.target.nth += 1;
            }
            faults.push(fault);
        }
        faults
    }
}

/// Returns the kinds of moments with the patterns of their keys.
fn classes(seen: &FaultSource) -> BTreeSet<(Moment, String)> {
    let mut directories = BTreeMap::<_, BTreeSet<_>>::new();
    for (at, key) in seen.counts.keys() {
        // The key is escaped already, and binary data may differ between runs.
        let (text, rest) = key
            .split_once('\\')
            .map_or((&key[..], ""), |(text, _)| (text, "*"));
        let pattern = key_pattern(text.as_bytes()) + if key.is_empty() { "*" } else { rest };
        let directory = pattern[..pattern.rfind('/').map_or(0, |slash| slash + 1)].to_owned();
        directories
            .entry((*at, directory))
            .or_default()
            .insert(pattern);
    }
    let mut classes = BTreeSet::new();
    for ((at, directory), patterns) in directories {
        match patterns.len() > SIBLINGS_MAX {
            true => drop(classes.insert((at, directory + "*"))),
            false => classes.extend(patterns.into_iter().map(|pattern| (at, pattern))),
        }
    }
    classes
}

/// Returns the main and the further faults for a class of moments.
fn kinds_for(at: Moment, key: &str, seen: &FaultSource, duration: Duration) -> [Vec<FaultKind>; 2] {
    let leased = seen
        .leased
        .iter()
        .find(|(pattern, _)| matches_pattern(key, pattern));
    let leased = leased
        .map(|(_, leased)| *leased)
        .filter(|_| key != "*" || at == Moment::LeasedPut);
    let is_lock = leased.is_some_and(|leased| leased.is_lock);
    let pause = |ttl| {
        if ttl <= PAUSE_TTL_MAX {
            ClientPause
        } else {
            ClientSuspend
        }
    };
    let is_read = || seen.count(Moment::Get, key) > 0;
    let expires = leased.is_some_and(|leased| leased.ttl.unsigned_abs() < duration.as_secs());
    match (at, leased) {
        (Moment::WriteUnderLock, _) => {
            let locks = seen.leased.values().filter(|leased| leased.is_lock);
            [
                Vec::from_iter(locks.map(|lock| lock.ttl).max().map(pause)),
                vec![],
            ]
        }
        (Moment::LeasedPut, Some(leased)) => {
            match is_lock && seen.count(Moment::WriteUnderLock, "*") > 0 {
                true => [vec![], vec![]],
                false if expires => [vec![], vec![pause(leased.ttl)]],
                false => [vec![pause(leased.ttl)], vec![]],
            }
        }
        (Moment::Renewal, Some(_)) if expires => [vec![LeaseExpire], vec![Unavailable]],
        (Moment::Renewal, Some(_)) => [vec![], vec![Unavailable]],
        // The libraries have their own code for the keys of locks.
        (Moment::Put | Moment::SuccessfulDelete | Moment::SuccessfulTxn, _) if is_lock => {
            [vec![], vec![LostResponse]]
        }
        (Moment::WatchEvent | Moment::Watch | Moment::Get | Moment::Txn | Moment::Delete, _)
            if is_lock =>
        {
            [vec![], vec![]]
        }
        (Moment::Put, _) if is_read() => [vec![LostResponse], vec![LostRequest, RequestDelay]],
        (Moment::Put, _) => [vec![LostResponse], vec![LostRequest]],
        (Moment::SuccessfulTxn | Moment::SuccessfulDelete, _) => [vec![LostResponse], vec![]],
        (Moment::Txn | Moment::Delete, _) => [vec![], vec![LostRequest]],
        (Moment::WatchEvent, _) => [vec![WatchCancel, WatchCompact], vec![]],
        (Moment::Watch, _) if is_read() => [vec![RequestDelay], vec![]],
        (Moment::Get, _) => [vec![], vec![Unavailable]],
        (Moment::LeaseGrant, _) => [vec![], vec![LostResponse]],
        _ => [vec![], vec![]],
    }
}

/// Returns the occurrence that is tried first. Work should remain after a write, and a watch should
/// have events before and after its fault.
fn first_nth(at: Moment, count: u64) -> u64 {
    match at {
        Moment::WatchEvent => count / 2 + 1,
        Moment::Watch | Moment::LeasedPut | Moment::Renewal => 1,
        _ if count > 3 => 2,
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::LeasedPattern;

    fn planned(seen: &FaultSource, seeds: usize) -> Vec<String> {
        let kinds = FaultKind::ALL.iter().copied().collect();
        let planner = SeedPlanner::new(seen, Duration::from_millis(200), &kinds, 10.0, seeds);
        let plans = (0..seeds).map(|index| match planner.plan(index, 1) {
            SeedPlan::Aimed(faults) => crate::script::sentence(&faults),
            SeedPlan::Random(_) => "random".to_owned(),
        });
        plans.collect()
    }

    #[test]
    fn locks_writes_and_watches_come_before_random_faults() {
        let mut seen = FaultSource::default();
        for _ in 0..4 {
            seen.advance(Moment::WatchEvent, b"config/", &[]);
            seen.advance(Moment::Put, b"count", &[]);
            seen.advance(Moment::WriteUnderLock, b"count", &[]);
        }
        seen.leased.insert(
            "lock/*".to_owned(),
            LeasedPattern {
                ttl: 10,
                is_lock: true,
            },
        );
        let plans = planned(&seen, 10);
        let parts = [
            "pauses at the second write",
            "second put on `count` is lost",
            "ends with an error",
            "is compacted",
            "times out",
            "before the 4th event",
            "random",
        ];
        assert!(
            plans
                .iter()
                .zip(parts)
                .all(|(plan, part)| plan.contains(part)),
            "{plans:#?}"
        );
    }

    #[test]
    fn few_seeds_share_many_aims() {
        let mut seen = FaultSource::default();
        for letter in 'a'..='t' {
            seen.advance(
                Moment::SuccessfulTxn,
                format!("{letter}/key").as_bytes(),
                &[],
            );
        }
        let plans = planned(&seen, 5).concat();
        assert!(
            ('a'..='t').all(|letter| plans.contains(&format!("`{letter}/key`"))),
            "{plans}"
        );
    }
}
