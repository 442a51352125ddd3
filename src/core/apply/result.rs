//! Result of an applied entry: the response for the proposer, and notices for other parts of the
//! node.

use fated_proto::mvccpb::Event;

use crate::{
    kernel::{
        ApiError, DiskError, EntryId, Fault, LogIndex, MemberId, RequestId, Response, TokenDigest,
    },
    mvcc::{CompactError, ReadError},
    raft::ConfChange,
};

/// Result of one applied entry.
#[derive(Debug)]
pub struct AppliedEntry {
    /// Id of the entry.
    pub id: EntryId,
    /// Proposer and request id. `None` for a leader's empty entry.
    pub origin: Option<Origin>,
    /// Command name in etcd's metrics. `None` for empty entries and membership changes.
    pub op: Option<&'static str>,
    /// Result that the proposer returns to the client.
    pub result: Result<Response, ApiError>,
    /// New revisions with their events, in order.
    pub revisions: Vec<(i64, Vec<Event>)>,
    /// Membership change for raft, if any.
    pub conf_change: Option<ConfChange>,
    /// Other changes that parts of the node react to.
    pub notices: Vec<Notice>,
}

/// Proposer of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The proposing member.
    pub proposer: MemberId,
    /// Request id, unique to the proposer.
    pub request: RequestId,
}

/// A change that creates no revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// History below a revision was compacted. Its records are deleted in slices.
    Compacted { revision: i64, physical: bool },
    /// A lease was granted or revoked, or its remaining time was recorded. Deadlines have changed.
    Leases,
    /// The member set, a member's attributes or the cluster version changed.
    Members,
    /// Removals up to an index are acknowledged by a quorum.
    RemovalsAcknowledged { up_to: LogIndex },
    /// An alarm was raised or cleared.
    Alarms,
    /// Tokens were issued, or a member reported their use.
    TokensUsed(Vec<TokenDigest>),
}

/// Error of a request: caused by the client or by the disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ApplyError {
    /// Returned to the client.
    Api(ApiError),
    /// Stops the member.
    Disk(DiskError),
}

impl From<ApiError> for ApplyError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<DiskError> for ApplyError {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

impl From<ReadError> for ApplyError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted => Self::Api(ApiError::Compacted),
            ReadError::FutureRevision => Self::Api(ApiError::FutureRev),
            ReadError::Disk(error) => Self::Disk(error),
        }
    }
}

impl From<CompactError> for ApplyError {
    fn from(error: CompactError) -> Self {
        match error {
            CompactError::Compacted => Self::Api(ApiError::Compacted),
            CompactError::FutureRevision => Self::Api(ApiError::FutureRev),
        }
    }
}

/// Separates client errors from disk errors, which stop the member.
pub fn split_error<T>(outcome: Result<T, ApplyError>) -> Result<Result<T, ApiError>, Fault> {
    match outcome {
        Ok(value) => Ok(Ok(value)),
        Err(ApplyError::Api(error)) => Ok(Err(error)),
        Err(ApplyError::Disk(error)) => Err(Fault::Disk(error)),
    }
}
