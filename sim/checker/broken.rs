//! Proves that every part of the checkers is needed. It runs them on histories with known
//! violations, once intact and once with each [`Weakness`].
//!
//! A *trial* is a history with its expected verdict. The proof holds if the intact checkers return
//! the expected verdict for every trial, and if each weakness of [`Weakness::ALL`] makes at least
//! one trial fail. A weakness that fails no trial disables a check that no test covers.
//!
//! Invariants:
//! - Every wrong history differs from a correct one by a single change, so it has no other
//!   violation.
//! - The trials are the same in every run.

use self::recording::{base, with_watch, without_log};
use crate::history::*;
use crate::{CheckOptions, Guarantee, Weakness};

pub mod generate;
mod lease;
mod order;
pub(crate) mod recording;
#[cfg(test)]
mod tests;
mod watch;

/// A wrong history: its name, the change to a correct history or recording that produces it, the
/// guarantee it breaks, and the weaknesses that make the checkers miss it.
type TrialCase<T = History> = (&'static str, fn(&mut T), Guarantee, &'static [Weakness]);

/// A history with its expected verdict.
pub struct CheckerTrial {
    /// Description of the violation.
    pub name: String,
    history: History,
    /// Guarantee that the checkers must report as broken, or `None` for a correct history.
    pub expected: Option<Guarantee>,
    /// Weaknesses that are known to miss the violation.
    pub needs: Vec<Weakness>,
    options: CheckOptions,
}

impl CheckerTrial {
    /// Checks the history with the given weaknesses. An empty slice means intact checkers.
    pub fn check(&self, weak: &[Weakness]) -> crate::CheckReport {
        let options = CheckOptions {
            weak: weak.iter().copied().collect(),
            ..self.options.clone()
        };
        crate::check(&self.history, &options)
    }

    /// Returns true if checkers with the given weaknesses return the expected verdict.
    pub fn is_right(&self, weak: &[Weakness]) -> bool {
        let report = self.check(weak);
        match self.expected {
            Some(guarantee) => report.breaks(guarantee),
            None => report.is_ok(),
        }
    }
}

/// Result of running all trials with one weakness.
#[derive(Clone, Debug)]
pub struct WeaknessResult {
    /// Weakness that was enabled.
    pub weakness: Weakness,
    /// Names of the trials with a wrong verdict.
    pub missed: Vec<String>,
}

/// Result of running all trials with intact checkers and with each weakness.
#[derive(Clone, Debug)]
pub struct Proof {
    /// Number of trials.
    pub trials: usize,
    /// Names of the trials on which the intact checkers are wrong. Empty if the checkers are
    /// correct.
    pub failed: Vec<String>,
    /// Results for each weakness.
    pub rows: Vec<WeaknessResult>,
}

impl Proof {
    /// Returns true if the intact checkers pass every trial and each weakness fails at least one.
    pub fn holds(&self) -> bool {
        self.failed.is_empty() && self.rows.iter().all(|row| !row.missed.is_empty())
    }
}

/// Returns options that disable the plain search. For short histories it would find violations that
/// a weakened guided search misses.
fn guided_only() -> CheckOptions {
    CheckOptions {
        plain_ops_max: 0,
        ..CheckOptions::default()
    }
}

/// Returns all trials.
pub fn trials() -> Vec<CheckerTrial> {
    let groups = [
        trials_of(|| without_log(base()), order::order_cases()),
        trials_of(|| base().history, order::log_cases()),
        trials_of(order::with_stale_read, order::stale_cases()),
        trials_of(|| without_log(with_watch()), watch::watch_cases()),
        trials_of(base, lease::lease_cases()),
        trials_of(|| without_log(base()), order::format_cases()),
        order::verdict_trials(),
    ];
    groups.into_iter().flatten().collect()
}

/// Applies the change of each case to a new result of `correct`.
fn trials_of<T: Into<History>>(
    correct: impl Fn() -> T,
    cases: Vec<TrialCase<T>>,
) -> Vec<CheckerTrial> {
    let trials = cases.into_iter().map(|(name, change, guarantee, needs)| {
        let mut history = correct();
        change(&mut history);
        CheckerTrial {
            name: name.into(),
            history: history.into(),
            expected: Some(guarantee),
            needs: needs.to_vec(),
            options: guided_only(),
        }
    });
    trials.collect()
}

/// Checks all trials with intact checkers and with each weakness.
pub fn proof() -> Proof {
    let trials = trials();
    let failed_trials = |weak: &[Weakness]| {
        let wrong = trials.iter().filter(|trial| !trial.is_right(weak));
        wrong.map(|trial| trial.name.clone()).collect()
    };
    Proof {
        trials: trials.len(),
        failed: failed_trials(&[]),
        rows: Weakness::ALL
            .iter()
            .map(|weakness| WeaknessResult {
                weakness: *weakness,
                missed: failed_trials(&[*weakness]),
            })
            .collect(),
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{CheckerTrial as Trial, WeaknessResult as Row};
