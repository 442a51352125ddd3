//! Newtypes for identifiers. They have no arithmetic operators and no implicit conversions, only
//! named methods.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        impl $name {
            /// The smallest value. For counters it means "none yet".
            pub const ZERO: Self = Self(0);

            /// Wraps a raw number. Used by codecs and the API layer.
            pub const fn new(raw: u64) -> Self {
                Self(raw)
            }

            /// Returns the raw number, for codecs and formatting.
            pub const fn get(self) -> u64 {
                self.0
            }

            /// Returns true if this is the value that means "none".
            pub const fn is_zero(self) -> bool {
                self.0 == 0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

macro_rules! counter {
    ($name:ident) => {
        impl $name {
            /// Returns the next value.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }

            /// Returns the previous value, or zero for zero.
            #[must_use]
            pub const fn prev(self) -> Self {
                Self(self.0.saturating_sub(1))
            }

            /// Returns this value plus `count`.
            #[must_use]
            pub const fn forward(self, count: u64) -> Self {
                Self(self.0 + count)
            }

            /// Returns this value minus `count`, but not less than zero.
            #[must_use]
            pub const fn back(self, count: u64) -> Self {
                Self(self.0.saturating_sub(count))
            }

            /// Returns the difference between `later` and this value, or zero if `later` is
            /// smaller.
            pub const fn distance_to(self, later: Self) -> u64 {
                later.0.saturating_sub(self.0)
            }
        }
    };
}

id!(
    /** Raft term. */
    Term
);
id!(
    /** Position in the raft log; the first entry has index 1. */
    LogIndex
);
id!(
    /** A member of the cluster. Never reused. */
    MemberId
);
id!(
    /** The cluster. */
    ClusterId
);
id!(
    /** One disk operation of this boot. */
    Ticket
);
id!(
    /** A client call waiting at the API layer; made by the host. */
    CallId
);
id!(
    /** A client stream open at the API layer; made by the host. */
    StreamId
);
id!(
    /** A connection between two members, as the host counts them. */
    LinkId
);
id!(
    /** One proposal: unique over members and boots. */
    RequestId
);
id!(
    /** One round of read-index confirmation; ever-increasing within a member's boot. */
    ReadId
);
id!(
    /** One WAL segment file. */
    SegmentId
);
id!(
    /** One opened or staged snapshot of the backend, unique per boot. */
    SnapshotId
);
counter!(Term);
counter!(LogIndex);
counter!(Ticket);
counter!(CallId);
counter!(StreamId);
counter!(LinkId);
counter!(RequestId);
counter!(ReadId);
counter!(SegmentId);
counter!(SnapshotId);

/// The id of a lease. It is signed as in etcd's API. Zero means "no lease".
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LeaseId(i64);

impl LeaseId {
    /// No lease.
    pub const NONE: Self = Self(0);

    /// Creates an id from its number in the API.
    pub const fn new(raw: i64) -> Self {
        Self(raw)
    }

    /// Returns the number in the API.
    pub const fn get(self) -> i64 {
        self.0
    }

    /// Returns true if this means "no lease".
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }
}

/// The id of a watch, unique within its stream.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WatchId(i64);

impl WatchId {
    /// The id in responses that belong to the whole stream.
    pub const STREAM: Self = Self(-1);

    /// Creates an id from its number in the API.
    pub const fn new(raw: i64) -> Self {
        Self(raw)
    }

    /// Returns the number in the API.
    pub const fn get(self) -> i64 {
        self.0
    }
}

/// The id of a log entry. An index alone does not identify an entry, because a new leader can
/// replace the entry at an index.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EntryId {
    /// Term in which the entry was proposed. It is the first field, so that the derived order is
    /// Raft's "up-to-date" order.
    pub term: Term,
    /// Index of the entry.
    pub index: LogIndex,
}

impl EntryId {
    /// The position before the first entry.
    pub const ZERO: Self = Self {
        term: Term::ZERO,
        index: LogIndex::ZERO,
    };

    /// Creates an id from a term and an index.
    pub const fn new(term: Term, index: LogIndex) -> Self {
        Self { term, index }
    }
}
