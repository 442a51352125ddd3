//! Warnings about a program: their kinds, remedies and confidence.

use std::fmt;

use serde::Serialize;

use super::OPS_MAX;
use crate::history::Time;

/// Defines the kinds, one row for each: variant, name, description and remedy.
macro_rules! warning_kinds {
    ($($kind:ident $name:literal $text:literal $remedy:literal)*) => {
        /// Type of a warning. More specific explanations of a failure come first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(rename_all = "snake_case")]
        #[non_exhaustive]
        pub enum WarningKind { $(#[doc = $text] $kind,)* }

        impl WarningKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns the name that reports and documents use.
            pub fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }

            pub(super) fn remedy(self) -> &'static str {
                match self { $(Self::$kind => $remedy,)* }
            }
        }
    };
}

warning_kinds! {
    ExpiredLock "expired lock"
        "The holder of a lock wrote after the end of the lock's lease."
        "write in a transaction that compares the create revision of the lock key"
    UnsafeRetry "unsafe retry"
        "A write that is not idempotent was repeated after an unknown outcome."
        "write in a transaction whose condition fails once the first attempt is applied, and \
         store an id by which the retry recognizes that attempt"
    SkippedCompaction "skipped compaction"
        "A watch was restarted after a compaction, and the compacted changes were not made up for."
        "read the range again, replace the local state with it, and watch from the next revision"
    RepeatedEvent "repeated event"
        "A watch was resumed at a revision whose events it had received."
        "resume the watch one revision after the last event"
    AbandonedWatch "abandoned watch"
        "A watch ended with an error and was not restarted."
        "check for the end of the watch, and start a new one"
    WatchGap "watch gap"
        "A watch started too late and missed a change."
        "start the watch at the revision after the last event or read"
    IgnoredLeaseLoss "ignored lease loss"
        "A lease expired, and its program continued without its key."
        "check the results of renewals, and create lease and key again or stop the work"
    UnhandledError "unhandled error"
        "A call failed with a temporary error and was not repeated."
        "repeat the call; a write that timed out may or may not be applied"
    LostUpdate "lost update"
        "A write without a condition overwrote a change that followed the program's read."
        "write in a transaction that compares the mod revision of the read"
    StaleRead "stale read"
        "A serializable read missed an acknowledged write."
        "use a linearizable read"
    MissingFencing "missing fencing"
        "The holder of a lock wrote without a condition."
        "write in a transaction that compares the create revision of the lock key"
}

/// Strength of the evidence for a warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Confidence {
    /// Correct programs often make these calls. They may explain a failure.
    Low,
    /// The calls are wrong unless the program tolerates their effect on purpose.
    Medium,
    /// The calls are wrong even if the tests of the program pass.
    High,
}

/// Probable mistake of a program. Occurrences with similar keys are merged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Warning {
    /// Type of the mistake.
    pub kind: WarningKind,
    /// Description of the first occurrence, the number of occurrences, and the remedy.
    pub text: String,
    /// Time of the first occurrence.
    pub time: Time,
    /// IDs of the operations involved in the first occurrences.
    pub ops: Vec<u64>,
    /// Number of occurrences.
    pub count: u64,
    /// Key of the first occurrence, with escapes for bytes that are not printable ASCII.
    pub key: String,
    /// Strength of the evidence.
    pub confidence: Confidence,
    /// Index of the matching entry in [`RunFacts::suppressions`](super::RunFacts::suppressions).
    #[serde(skip)]
    pub suppression: Option<usize>,
}

impl WarningKind {
    /// Returns one occurrence. The list of warnings sets its key.
    pub(super) fn at(
        self,
        time: Time,
        confidence: Confidence,
        ops: &[u64],
        text: String,
    ) -> Warning {
        Warning {
            kind: self,
            text,
            time,
            ops: ops.to_vec(),
            count: 1,
            key: String::new(),
            confidence,
            suppression: None,
        }
    }
}

impl Warning {
    pub(super) fn merge(&mut self, other: &Self) {
        self.count += other.count;
        for id in &other.ops {
            if self.ops.len() < OPS_MAX && !self.ops.contains(id) {
                self.ops.push(*id);
            }
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind.name(), self.text)?;
        match self.ops.is_empty() {
            true => Ok(()),
            false => write!(f, " (operations {:?})", self.ops),
        }
    }
}
