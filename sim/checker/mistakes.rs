//! Finds common mistakes of clients in a history.
//!
//! [`MistakeFinder`] reads records in the order of completion. A history shows connections and
//! requests, but not the intent of a program, so the results are warnings. Each has a
//! [`Confidence`], so that weak evidence is shown only for a program that has failed. [`RunFacts`]
//! adds what a history does not contain. The submodules describe the rules.
//!
//! Invariant: each table has a fixed maximum size and drops its oldest entries, so that memory does
//! not grow with the length of the history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use serde::Serialize;

use crate::history::{Record, Text, Time};

mod access;
mod errors;
mod leases;
mod locks;
mod patterns;
mod programs;
mod reads;
mod retries;
#[cfg(test)]
mod tests;
mod warning;
mod watches;

pub use patterns::{is_queue_key, key_pattern, matches_pattern};
pub use warning::{Confidence, Warning, WarningKind};

const SECOND: Time = 1_000_000_000;
/// Maximum number of warnings of one kind. Further occurrences are counted in the last one.
const WARNINGS_MAX: usize = 5;
/// Maximum number of operation ids in a warning.
const OPS_MAX: usize = 12;

/// Type of a client mistake. [`WarningKind`] has these and further ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MistakeKind {
    /// A write that is not idempotent was repeated after an ambiguous result.
    UnsafeRetry,
    /// The holder of a lock wrote after the end of the lock's lease.
    ExpiredLock,
    /// A watch was restarted without a revision and missed a change.
    WatchGap,
    /// The holder of a lock wrote without a condition.
    MissingFencing,
}

impl MistakeKind {
    /// Returns the name that reports and documents use.
    pub fn name(self) -> &'static str {
        let kind = match self {
            Self::UnsafeRetry => WarningKind::UnsafeRetry,
            Self::ExpiredLock => WarningKind::ExpiredLock,
            Self::WatchGap => WarningKind::WatchGap,
            Self::MissingFencing => WarningKind::MissingFencing,
        };
        kind.name()
    }
}

impl fmt::Display for MistakeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Probable mistake of a client. Occurrences with similar keys are merged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Mistake {
    /// Type of the mistake.
    pub kind: MistakeKind,
    /// Description of the first occurrence, the number of occurrences, and the remedy.
    pub text: String,
    /// Time of the first occurrence.
    pub time: Time,
    /// IDs of the operations involved in the first occurrences.
    pub ops: Vec<u64>,
    /// Number of occurrences.
    pub count: u64,
}

impl fmt::Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {} (operations {:?})",
            self.kind, self.text, self.ops
        )
    }
}

/// Observations of a test harness that a history does not contain.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RunFacts {
    /// Numbers of the process and of the client object for each `client` of the history.
    pub owners: BTreeMap<u64, (u64, u64)>,
    /// Operations that a fault has made fail, each with whether it was certainly applied.
    pub failed_ops: BTreeMap<u64, bool>,
    /// Writes that a fault has delayed until their client had lost its lock.
    pub late_ops: BTreeSet<u64>,
    /// Watch streams that a fault has ended.
    pub broken_streams: BTreeSet<u64>,
    /// Time at which the program ended.
    pub end: Time,
    /// Warnings that are marked as suppressed, by kind and key pattern.
    pub suppressions: Vec<(WarningKind, String)>,
}

/// Finds client mistakes in a stream of records.
#[derive(Debug, Default)]
pub struct MistakeFinder {
    programs: programs::Programs,
    retries: retries::RetryRule,
    errors: errors::ErrorRule,
    leases: leases::LeaseRule,
    locks: locks::LockRules,
    reads: reads::ReadRules,
    watches: watches::WatchRules,
    found: WarningList,
}

impl MistakeFinder {
    /// Creates a finder for the start of a history.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a finder for the history of a run with these facts.
    pub fn with_facts(mut facts: RunFacts) -> Self {
        let mut finder = Self::default();
        finder.found.suppressions = std::mem::take(&mut facts.suppressions);
        finder.programs.facts = facts;
        finder
    }

    /// Examines the next record. Records must be in the order of completion.
    pub fn push(&mut self, record: &Record) {
        let found = &mut self.found;
        match record {
            Record::Op(op) => {
                let access = access::KeyAccess::of(op);
                self.programs.on_op(&access);
                self.retries.on_op(&access, &self.programs, found);
                self.errors.on_op(&access, &self.programs);
                self.leases.on_op(&access, &self.programs);
                self.locks.on_op(&access, &self.programs, found);
                self.reads.on_op(&access, &self.programs, found);
                self.watches.on_op(&access, &self.programs, found);
            }
            Record::Watch(watch) => {
                self.locks.on_watch(watch, &self.programs);
                let (programs, reads) = (&self.programs, &self.reads);
                self.watches.on_watch(watch, programs, reads, found);
            }
            Record::Meta(_) | Record::Commit(_) => (),
        }
    }

    /// Returns the warnings of the types in [`MistakeKind`] that have at least medium confidence,
    /// ordered by time.
    pub fn finish(self) -> Vec<Mistake> {
        let warnings = self.warnings(Confidence::Medium).into_iter();
        let mut mistakes = Vec::from_iter(warnings.filter_map(|warning| {
            let kind = match warning.kind {
                WarningKind::UnsafeRetry => MistakeKind::UnsafeRetry,
                WarningKind::ExpiredLock => MistakeKind::ExpiredLock,
                WarningKind::WatchGap | WarningKind::SkippedCompaction => MistakeKind::WatchGap,
                WarningKind::MissingFencing => MistakeKind::MissingFencing,
                _ => return None,
            };
            Some(Mistake {
                kind,
                text: warning.text,
                time: warning.time,
                ops: warning.ops,
                count: warning.count,
            })
        }));
        mistakes.sort_by_key(|mistake| (mistake.time, Reverse(mistake.kind)));
        mistakes
    }

    /// Returns the warnings with at least this confidence. The most probable cause of a failure
    /// comes first.
    pub fn warnings(mut self, least: Confidence) -> Vec<Warning> {
        use WarningKind::{IgnoredLeaseLoss, LostUpdate, MissingFencing, UnsafeRetry, WatchGap};
        self.locks.finish(&mut self.found);
        self.retries.finish(&mut self.found);
        self.watches
            .finish(&self.programs, &self.reads, &mut self.found);
        self.leases.finish(&self.programs, &mut self.found);
        self.errors.finish(&mut self.found);
        let mut warnings = Vec::from_iter(self.found.merged.into_iter().map(|(_, one)| one));
        warnings.retain(|warning| warning.confidence >= least);
        // A lock without fencing shows in every run, whatever has made this one fail.
        warnings.sort_by_key(|it| {
            // Correct retries have such weak evidence more often than correct watches do.
            let is_weak_retry = (it.kind, it.confidence) == (UnsafeRetry, Confidence::Low);
            let rank = if is_weak_retry {
                (WatchGap, 1)
            } else {
                (it.kind, 0)
            };
            (it.kind == MissingFencing, Reverse(it.confidence), rank)
        });
        let unfenced = warnings.iter().filter(|it| it.kind == MissingFencing);
        let unfenced = BTreeSet::from_iter(unfenced.map(|it| it.key.clone()));
        warnings.retain(|it| it.kind != LostUpdate || !unfenced.contains(&it.key));
        // The later kinds are usually effects of an earlier one.
        let mut causes = warnings.iter().filter(|it| it.suppression.is_none());
        if causes.any(|it| it.kind < IgnoredLeaseLoss && it.confidence > Confidence::Low) {
            warnings.retain(|it| it.confidence > Confidence::Low || it.kind < IgnoredLeaseLoss);
        }
        for warning in &mut warnings {
            if warning.count > 1 {
                warning.text += &format!(" (and {} more like it)", warning.count - 1);
            }
            warning.text += &format!("; {}", warning.kind.remedy());
        }
        warnings
    }
}

/// Warnings, each with the key pattern by which later occurrences are merged into it.
#[derive(Debug, Default)]
struct WarningList {
    merged: Vec<(String, Warning)>,
    suppressions: Vec<(WarningKind, String)>,
}

impl WarningList {
    fn add(&mut self, key: &Text, mut new: Warning) {
        new.key = key.bytes().escape_ascii().to_string();
        let mut suppressions = self.suppressions.iter();
        new.suppression = suppressions
            .position(|(kind, pattern)| *kind == new.kind && matches_pattern(pattern, &new.key));
        let pattern = key_pattern(access::directory(key));
        let class = |warning: &Warning| (warning.kind, warning.confidence, warning.suppression);
        let similar = self.merged.iter_mut();
        let similar = similar.filter(|(_, old)| class(old) == class(&new));
        for (index, (old_pattern, old)) in similar.enumerate() {
            if *old_pattern == pattern || index + 1 == WARNINGS_MAX {
                return old.merge(&new);
            }
        }
        self.merged.push((pattern, new));
    }
}

/// Appends an item, and drops the oldest one if the queue already has `len_max` items.
fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, len_max: usize) {
    if queue.len() >= len_max {
        queue.pop_front();
    }
    queue.push_back(item);
}
