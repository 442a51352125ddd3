//! Checks a recorded history of an etcd-compatible cluster and reports each violated guarantee with
//! the operations that violate it. The package shares no code with the server that it checks.
//!
//! Interface:
//! - [`run`] reads and checks a history file. [`check`] checks a [`History`] with [`CheckOptions`].
//! - [`check_stream`] checks a long file in segments.
//! - [`CheckReport`] lists each [`Violation`] with its [`Guarantee`].
//! - [`history`] defines the file format, and [`model`] is a sequential model of etcd.
//! - [`broken`] generates histories and verifies that each [`Weakness`] is detected.
//! - [`evidence`], [`facts`], [`absent`], [`witness`], [`equivalence`] and [`times`] derive the
//!   constraints that the checks use.
//!
//! The checks run in this order. Each one relies on the earlier ones:
//! 1. [`prepare`]: validates rules that span several lines of the file.
//! 2. [`oracle`]: replays the committed log, if available, and compares it with every response.
//! 3. [`linearizable`]: searches for a valid order based only on client observations, guided by
//!    revisions.
//! 4. [`plain`]: repeats the search without guidance for short histories, so that errors in the
//!    guidance are detected.
//! 5. [`watch`], [`serializable`], [`lease`]: compare with the order found by step 2 or 3.
//!
//! Invariants:
//! - A search that gives up is a failure. No check passes because it could not decide.
//! - Without weaknesses, a violation is reported only if no order of the operations explains the
//!   observations. In doubt, the checks report nothing.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{BufRead, Seek};

use serde::Serialize;

use crate::history::*;

pub mod absent;
pub mod broken;
mod compaction;
pub mod equivalence;
pub mod evidence;
pub mod facts;
pub mod history;
pub mod lease;
pub mod linearizable;
pub mod mistakes;
pub mod model;
pub mod oracle;
pub mod plain;
pub mod prepare;
pub mod serializable;
mod stream;
#[cfg(test)]
mod tests;
pub mod times;
pub mod watch;
mod weak;
pub mod witness;

pub use prepare::{OpEffect, PreparedHistory, Timeline, TimelineEntry};

/// Guarantees of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Guarantee {
    /// The history is well-formed. A violation is an error of the recorder, not of the cluster.
    Format,
    /// Every operation takes effect atomically between its call and its return.
    Linearizable,
    /// The search terminates with a result. Giving up counts as a failure.
    Undecided,
    /// Every acknowledged write is in the committed log exactly once.
    Committed,
    /// Serializable reads, and reads at a revision, return one committed state.
    Serializable,
    /// Watch events match the requested range and filters.
    WatchFilter,
    /// Watch events arrive in revision order.
    WatchOrdered,
    /// No watch event is delivered twice.
    WatchUnique,
    /// All events of a revision are delivered together.
    WatchAtomic,
    /// No older event follows a progress notification.
    WatchBookmarkable,
    /// A watch with a start revision begins with the first event at or after it.
    WatchResumable,
    /// No event between the first and the last is missing or invented.
    WatchReliable,
    /// Events contain the previous key-value pair, and distinguish creation from modification.
    WatchPrevKv,
    /// No events arrive before the creation or after the end of a watch.
    WatchLifetime,
    /// A watch that starts before the compacted revision is cancelled with the correct revision.
    WatchCompacted,
    /// A lease does not expire early.
    LeaseEarly,
    /// A lease does not expire late.
    LeaseLate,
    /// Responses about leases are correct.
    LeaseAnswer,
}

impl Guarantee {
    /// All guarantees.
    pub const ALL: [Self; 18] = [
        Self::Format,
        Self::Linearizable,
        Self::Undecided,
        Self::Committed,
        Self::Serializable,
        Self::WatchFilter,
        Self::WatchOrdered,
        Self::WatchUnique,
        Self::WatchAtomic,
        Self::WatchBookmarkable,
        Self::WatchResumable,
        Self::WatchReliable,
        Self::WatchPrevKv,
        Self::WatchLifetime,
        Self::WatchCompacted,
        Self::LeaseEarly,
        Self::LeaseLate,
        Self::LeaseAnswer,
    ];
}

/// Deliberate defects of the checkers. Tests and `cargo sim broken` use them to verify that each
/// part of a checker is necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum Weakness {
    NoRealTime,
    UnknownNeverApplied,
    KeysOnly,
    NoHeaders,
    NoErrors,
    NoCommitted,
    GivingUpPasses,
    NoSerializable,
    NoFilter,
    NoOrder,
    NoUnique,
    NoAtomic,
    NoBookmark,
    NoResume,
    NoReliable,
    NoPrevKv,
    NoLifetime,
    NoCompacted,
    NoLeaseEarly,
    NoLeaseLate,
    NoLeaseAnswer,
}

impl Weakness {
    /// All weaknesses.
    pub const ALL: [Self; 21] = [
        Self::NoRealTime,
        Self::UnknownNeverApplied,
        Self::KeysOnly,
        Self::NoHeaders,
        Self::NoErrors,
        Self::NoCommitted,
        Self::GivingUpPasses,
        Self::NoSerializable,
        Self::NoFilter,
        Self::NoOrder,
        Self::NoUnique,
        Self::NoAtomic,
        Self::NoBookmark,
        Self::NoResume,
        Self::NoReliable,
        Self::NoPrevKv,
        Self::NoLifetime,
        Self::NoCompacted,
        Self::NoLeaseEarly,
        Self::NoLeaseLate,
        Self::NoLeaseAnswer,
    ];
}

/// Options of the checkers.
#[derive(Clone, Debug)]
pub struct CheckOptions {
    /// Maximum number of operations for which the plain search also runs.
    pub plain_ops_max: usize,
    /// Maximum number of steps before a search gives up.
    pub steps_max: u64,
    /// Enabled weaknesses.
    pub weak: BTreeSet<Weakness>,
}

impl Default for CheckOptions {
    fn default() -> Self {
        CheckOptions {
            plain_ops_max: 300,
            steps_max: 20_000_000,
            weak: BTreeSet::new(),
        }
    }
}

impl CheckOptions {
    /// Returns true if this weakness is enabled.
    pub fn is_weak(&self, weakness: Weakness) -> bool {
        self.weak.contains(&weakness)
    }
}

/// Violation of a guarantee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// Violated guarantee.
    pub guarantee: Guarantee,
    /// IDs of the operations involved. Empty for a watch stream.
    pub ops: Vec<u64>,
    /// Time at which the violation is observable.
    pub time: Time,
    /// Observed and expected values.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {}: {}", self.guarantee, self.time, self.text)?;
        if !self.ops.is_empty() {
            write!(f, " (operations {:?})", self.ops)?;
        }
        Ok(())
    }
}

/// Result of checking a history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CheckReport {
    /// Number of operations in the history.
    pub ops: usize,
    /// Number of operations with an unknown outcome.
    pub unknown: usize,
    /// Number of watch lines.
    pub watch_lines: usize,
    /// Number of entries in the committed log.
    pub commits: usize,
    /// Number of operations, in return order, for which a valid order was found.
    pub linearizable_prefix: usize,
    /// IDs of the last operations in that order, oldest first.
    pub prefix_tail: Vec<u64>,
    /// Whether the search needed the log to decide the outcome of unknown operations.
    pub by_log: bool,
    /// Result of the plain search.
    pub plain: plain::Verdict,
    /// Number of steps of the search.
    pub steps: u64,
    /// All violations, in the order of the checks. Empty if there are none.
    pub violations: Vec<Violation>,
}

impl CheckReport {
    /// Returns true if there are no violations.
    pub fn is_ok(&self) -> bool {
        self.violations.is_empty()
    }

    /// Returns true if this guarantee is violated.
    pub fn breaks(&self, guarantee: Guarantee) -> bool {
        self.violations
            .iter()
            .any(|violation| violation.guarantee == guarantee)
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} operations ({} unknown), {} watch lines, {} log entries",
            self.ops, self.unknown, self.watch_lines, self.commits
        )?;
        if self.is_ok() {
            return write!(f, "no guarantee is broken");
        }
        for violation in &self.violations {
            writeln!(f, "{violation}")?;
        }
        write!(
            f,
            "the first {} operations have an order, ending in {:?}",
            self.linearizable_prefix, self.prefix_tail
        )
    }
}

/// Reads a history and checks it.
pub fn run(input: impl BufRead) -> Result<CheckReport, ReadError> {
    Ok(check(&History::read(input)?, &CheckOptions::default()))
}

/// Checks a history file of any length, such as a `BufReader<File>` or a `Cursor`.
///
/// A long file without commit lines, whose lines are roughly in order of completion, is checked in
/// segments. Any other file is checked as by [`check`]. The input is read more than once. If the
/// cluster may compact without a recorded call, the file must set [`Meta::auto_compaction`].
pub fn check_stream(
    input: impl BufRead + Seek,
    options: &CheckOptions,
) -> Result<CheckReport, ReadError> {
    stream::check_in_segments(input, options, stream::SegmentLimits::default())
}

/// Checks a history.
pub fn check(history: &History, options: &CheckOptions) -> CheckReport {
    let mut report = CheckReport {
        ops: history.ops.len(),
        unknown: history.ops.iter().filter(|op| op.ret.is_none()).count(),
        watch_lines: history.watches.len(),
        commits: history.commits.len(),
        ..CheckReport::default()
    };
    let compactions = compaction::implied_by(history);
    let grants = prepare::implied_grants(history);
    let mut prepared = match PreparedHistory::new(history, options) {
        Ok(prepared) => prepared,
        Err(violation) => {
            report.violations.push(violation);
            return report;
        }
    };
    prepared.add_implied(&compactions, OpEffect::MaybeCompact);
    prepared.add_implied(&grants, OpEffect::MaybeGrant);
    report.violations.extend(prepared.unjustified_refusals());

    let mut timeline = None;
    if !history.commits.is_empty() {
        let replay = oracle::replay(&prepared, options);
        report.violations.extend(replay.violations);
        timeline = Some(replay.timeline);
    }
    let search = linearizable::search(&prepared, timeline.as_ref(), options);
    report.linearizable_prefix = search.prefix;
    report.prefix_tail = search.prefix_tail;
    report.steps = search.steps;
    report.by_log = search.by_log;
    let is_linearizable = search.violation.is_none();
    // If the log gives an order that the search rejects, a watch event or a stale read contradicts
    // it. Report violations of those first.
    let is_late = !history.commits.is_empty() && report.is_ok();
    let (first, late) = match is_late {
        true => (None, search.violation),
        false => (search.violation, None),
    };
    report.violations.extend(first);
    if is_linearizable && history.ops.len() <= options.plain_ops_max {
        let (verdict, violation) = plain::search(&prepared, options);
        report.plain = verdict;
        report.violations.extend(violation);
    }
    if timeline.is_none() {
        timeline = search.timeline;
    }
    let found = watch::check(&prepared, timeline.as_ref(), options);
    report.violations.extend(found);
    if let Some(timeline) = &timeline {
        let found = serializable::check(&prepared, timeline, options);
        report.violations.extend(found);
        let found = lease::check(&prepared, timeline, options);
        report.violations.extend(found);
    }
    report.violations.extend(late);
    // No order explains all observations, so there is an error even if no check identifies it.
    if report.is_ok() && options.weak.is_empty() {
        report.violations.extend(search.doubt);
    }
    report
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{
    CheckOptions as Options, CheckReport as Report, OpEffect as Kind, PreparedHistory as Prepared,
};
