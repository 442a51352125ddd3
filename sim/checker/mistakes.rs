//! Finds common mistakes of clients in a history.
//!
//! [`MistakeFinder`] reads records in the order of completion. A history shows connections and
//! requests, but not the intent of a program, so the results are warnings. Each rule requires
//! evidence that a correct program rarely produces; the submodules describe it.
//!
//! Invariant: each table has a fixed maximum size and drops its oldest entries, so that memory does
//! not grow with the length of the history.

use std::collections::VecDeque;
use std::fmt;

use serde::Serialize;

use crate::history::{Record, Text, Time};

mod access;
mod locks;
mod programs;
mod retries;
#[cfg(test)]
mod tests;
mod watches;

const SECOND: Time = 1_000_000_000;
/// Maximum number of warnings of one kind. Further occurrences are counted in the last one.
const WARNINGS_MAX: usize = 5;
/// Maximum number of operation ids in a warning.
const OPS_MAX: usize = 12;

/// Type of a client mistake.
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
        match self {
            Self::UnsafeRetry => "unsafe retry",
            Self::ExpiredLock => "expired lock",
            Self::WatchGap => "watch gap",
            Self::MissingFencing => "missing fencing",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::UnsafeRetry => {
                "write in a transaction whose condition fails once the first attempt is applied"
            }
            Self::ExpiredLock | Self::MissingFencing => {
                "write in a transaction that compares the create revision of the lock key"
            }
            Self::WatchGap => "start the watch at the revision after the last event or read",
        }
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

/// Finds client mistakes in a stream of records.
#[derive(Debug, Default)]
pub struct MistakeFinder {
    programs: programs::Programs,
    retries: retries::RetryRule,
    locks: locks::LockRules,
    watches: watches::WatchRule,
    found: MistakeList,
}

impl MistakeFinder {
    /// Creates a finder for the start of a history.
    pub fn new() -> Self {
        Self::default()
    }

    /// Examines the next record. Records must be in the order of completion.
    pub fn push(&mut self, record: &Record) {
        match record {
            Record::Op(op) => {
                let access = access::KeyAccess::of(op);
                self.programs.on_op(&access);
                self.retries.on_op(&access, &self.programs, &mut self.found);
                self.locks.on_op(&access, &self.programs, &mut self.found);
                self.watches.on_op(&access, &mut self.found);
            }
            Record::Watch(watch) => {
                self.locks.on_watch(watch, &self.programs, &mut self.found);
                self.watches.on_watch(watch, &self.programs);
            }
            Record::Meta(_) | Record::Commit(_) => (),
        }
    }

    /// Returns the warnings, ordered by time.
    pub fn finish(mut self) -> Vec<Mistake> {
        self.watches.report_until(Time::MAX, &mut self.found);
        let mut mistakes = Vec::new();
        for (_, mut mistake) in self.found.0 {
            if mistake.count > 1 {
                mistake.text += &format!(" (and {} more like it)", mistake.count - 1);
            }
            mistake.text += &format!("; {}", mistake.kind.remedy());
            mistakes.push(mistake);
        }
        mistakes.sort_by_key(|mistake| mistake.time);
        mistakes
    }
}

/// Warnings, each with the key pattern by which later occurrences are merged into it.
#[derive(Debug, Default)]
struct MistakeList(Vec<(Vec<u8>, Mistake)>);

impl MistakeList {
    fn add(&mut self, kind: MistakeKind, key: &Text, time: Time, ops: &[u64], text: String) {
        let mut pattern = access::directory(key).to_vec();
        pattern.retain(|byte| !byte.is_ascii_digit());
        let of_kind = self.0.iter_mut().filter(|(_, old)| old.kind == kind);
        for (index, (old_pattern, old)) in of_kind.enumerate() {
            if *old_pattern == pattern || index + 1 == WARNINGS_MAX {
                old.count += 1;
                for id in ops {
                    if old.ops.len() < OPS_MAX && !old.ops.contains(id) {
                        old.ops.push(*id);
                    }
                }
                return;
            }
        }
        let (ops, count) = (ops.to_vec(), 1);
        self.0.push((
            pattern,
            Mistake {
                kind,
                text,
                time,
                ops,
                count,
            },
        ));
    }
}

/// Appends an item, and drops the oldest one if the queue already has `len_max` items.
fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, len_max: usize) {
    if queue.len() >= len_max {
        queue.pop_front();
    }
    queue.push_back(item);
}
