//! Messages between members. Each message type is one variant with only its own fields.
//!
//! `term` is the sender's term, with two exceptions: a pre-vote request and its granted reply carry
//! the term that the candidate would start. Snapshots of the state machine are sent outside of
//! these messages.

use bytes::Bytes;

use crate::kernel::{EntryId, LogIndex, MemberId, ReadId, Term};

use super::{Entry, EntryKind};

/// Message between two members. The network may lose, duplicate, delay and reorder it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// Sender.
    pub from: MemberId,
    /// Receiver.
    pub to: MemberId,
    /// Term of the message, see the module documentation.
    pub term: Term,
    /// Content of the message.
    pub body: Body,
}

/// Content of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// Requests a pre-vote for the term of the message.
    PreVote {
        /// Last entry of the candidate's log.
        last: EntryId,
    },
    /// Reply to a pre-vote request. Does not bind the sender to a later vote. Also rejects a vote
    /// request of an earlier term.
    PreVoteReply {
        /// Whether the sender grants the vote.
        granted: bool,
        /// Last committed entry in the sender's log, see `VoteReply`.
        commit: EntryId,
    },
    /// Requests a vote for the term of the message.
    Vote {
        /// Last entry of the candidate's log.
        last: EntryId,
        /// Whether the election is part of a leadership transfer. If so, receivers do not reject
        /// the request because of an active leader.
        transfer: bool,
    },
    /// Reply to a vote request. Sent only after the vote is durable.
    VoteReply {
        /// Whether the sender grants the vote.
        granted: bool,
        /// Last committed entry in the sender's log. Lets the candidate catch up with the commit
        /// index. Without it, an election could block after a leader removed itself: that leader
        /// has the longest log, grants no votes and cannot lead.
        commit: EntryId,
    },
    /// Log entries that follow `prev`. Without entries, the message probes the log or carries a new
    /// commit index.
    Append {
        /// Id of the entry just before the new ones. The receiver must have it.
        prev: EntryId,
        /// New entries, in order.
        entries: Vec<Entry>,
        /// Commit index of the leader.
        commit: LogIndex,
    },
    /// Reports that the sender's log matches the leader's up to `matched` and is durable up to
    /// there.
    AppendReply {
        /// Last matching entry. Zero if the reply only reports the sender's later term.
        matched: EntryId,
    },
    /// Rejects an append because the sender's log does not contain `prev`.
    AppendReject {
        /// Index of the rejected `prev`.
        rejected: LogIndex,
        /// Highest entry at which the logs may match: the last one at or below `rejected` whose
        /// term does not exceed the term of `prev`.
        hint: EntryId,
    },
    /// Periodic message of the leader that resets the receiver's election timer.
    Heartbeat {
        /// Commit index for the receiver. Never exceeds the entries it has acknowledged.
        commit: LogIndex,
        /// Latest round of read confirmation. Rounds only increase, so a delayed reply cannot
        /// confirm a newer read.
        round: u64,
    },
    /// Confirms that the sender still follows this leader.
    HeartbeatReply {
        /// Round of the heartbeat this message replies to.
        round: u64,
    },
    /// Proposals that a follower forwards to its leader. Never resent.
    Propose {
        /// Random number drawn at the sender's boot. Distinguishes the sequence numbers of
        /// different boots.
        boot: u64,
        /// Number of this message among the sender's forwards since boot. The leader accepts each
        /// number at most once.
        sequence: u64,
        /// Proposals to append.
        entries: Vec<(EntryKind, Bytes)>,
    },
    /// Requests a read index from the leader.
    ReadIndex {
        /// Random number drawn at the sender's boot. Returned in the reply.
        boot: u64,
        /// Id that the sender gave to the read.
        id: ReadId,
    },
    /// Read index in reply to `ReadIndex`. The read is linearizable once the receiver has applied
    /// it.
    ReadIndexReply {
        /// Boot number from the request.
        boot: u64,
        /// Read id from the request.
        id: ReadId,
        /// Index that must be applied before the read is served.
        index: LogIndex,
    },
    /// Requests a leadership transfer from the leader.
    TransferLeader {
        /// Member that is to lead.
        to: MemberId,
    },
    /// Starts an election on the receiver immediately. Sent by the leader to the target of a
    /// transfer.
    TimeoutNow,
}

impl Body {
    /// Returns a short name for traces and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::PreVote { .. } => "pre-vote",
            Self::PreVoteReply { .. } => "pre-vote-reply",
            Self::Vote { .. } => "vote",
            Self::VoteReply { .. } => "vote-reply",
            Self::Append { .. } => "append",
            Self::AppendReply { .. } => "append-reply",
            Self::AppendReject { .. } => "append-reject",
            Self::Heartbeat { .. } => "heartbeat",
            Self::HeartbeatReply { .. } => "heartbeat-reply",
            Self::Propose { .. } => "propose",
            Self::ReadIndex { .. } => "read-index",
            Self::ReadIndexReply { .. } => "read-index-reply",
            Self::TransferLeader { .. } => "transfer-leader",
            Self::TimeoutNow => "timeout-now",
        }
    }
}
