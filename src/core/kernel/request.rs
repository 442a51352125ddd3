//! Client requests, and the properties of each kind of request.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb as messages,
    fated::{audit::RevisionRequest, inspect::PrefixesRequest},
};
use prost::Message;

use super::{ApiError, AuthRequest, SnapshotId, StoreCursor};

/// Memory of a decoded URL without its text, in bytes. An empty one has two when it is encoded.
const URL_OVERHEAD_BYTES: usize = 32;

/// A client request with a single response.
#[derive(Clone, PartialEq, Debug)]
pub enum Request {
    Range(messages::RangeRequest),
    /// Reads one chunk of a RangeStream.
    RangeChunk(RangeChunk),
    Put(messages::PutRequest),
    DeleteRange(messages::DeleteRangeRequest),
    Txn(messages::TxnRequest),
    Compact(messages::CompactionRequest),
    LeaseGrant(messages::LeaseGrantRequest),
    LeaseRevoke(messages::LeaseRevokeRequest),
    LeaseKeepAlive(messages::LeaseKeepAliveRequest),
    LeaseTimeToLive(messages::LeaseTimeToLiveRequest),
    LeaseLeases(messages::LeaseLeasesRequest),
    MemberList(messages::MemberListRequest),
    MemberAdd(messages::MemberAddRequest),
    MemberRemove(messages::MemberRemoveRequest),
    MemberUpdate(messages::MemberUpdateRequest),
    MemberPromote(messages::MemberPromoteRequest),
    Alarm(messages::AlarmRequest),
    Status(messages::StatusRequest),
    Defragment(messages::DefragmentRequest),
    Hash(messages::HashRequest),
    HashKv(messages::HashKvRequest),
    MoveLeader(messages::MoveLeaderRequest),
    Downgrade(messages::DowngradeRequest),
    /// Returns the author of a revision.
    Revision(RevisionRequest),
    /// Returns the number of keys below each prefix.
    Prefixes(PrefixesRequest),
    /// Reads or changes users and roles.
    Auth(AuthRequest),
    /// Pins the current state and returns the id of the snapshot.
    SnapshotOpen,
    /// Reads the next chunk of a pinned snapshot.
    SnapshotRead {
        id: SnapshotId,
        cursor: Option<StoreCursor>,
    },
    /// Releases a pinned snapshot.
    SnapshotClose {
        id: SnapshotId,
    },
    /// A request that the API layer found invalid. The member returns this error unless it rejects
    /// the request for another reason first: it is a learner, or there is no leader although the
    /// client requires one.
    Invalid(ApiError, Box<Request>),
    /// Checks whether this member can serve linearizable requests, for health checks.
    Health,
    /// Returns the metrics of the member, for `/metrics`.
    Metrics,
}

/// One chunk of a RangeStream. The API layer requests one chunk at a time, so that a slow client
/// occupies the memory of only one chunk.
#[derive(Clone, PartialEq, Debug)]
pub struct RangeChunk {
    /// Request of the client. After the first chunk, its revision is set to that of the first
    /// response.
    pub request: messages::RangeRequest,
    /// Last key of the previous chunk, or `None` for the first chunk.
    pub after: Option<Bytes>,
    /// Maximum number of keys in the chunk.
    pub keys_max: u64,
}

impl RangeChunk {
    /// Returns the Range request that reads the keys of this chunk.
    pub fn range_request(&self) -> messages::RangeRequest {
        let mut range = self.request.clone();
        // Chunks are ordered by key. The API layer rejects other orders. A sort target without an
        // order would sort only within each chunk and so yield a wrong start key for the next one.
        range.set_sort_order(messages::range_request::SortOrder::None);
        range.set_sort_target(messages::range_request::SortTarget::Key);
        if range.count_only {
            return range;
        }
        if let Some(after) = &self.after {
            // The smallest key greater than the last one sent.
            range.key = [&after[..], &[0]].concat().into();
        }
        let keys_max = i64::try_from(self.keys_max.max(1)).unwrap_or(i64::MAX);
        range.limit = match range.limit {
            ..=0 => keys_max,
            limit => limit.min(keys_max),
        };
        range
    }
}

/// Properties of a kind of request. [`Request::kind`] has one row for each kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestProperties {
    /// Load class of the request.
    pub load: Load,
    /// gRPC path, or `None` for parts of streams and internal requests.
    pub rpc: Option<&'static str>,
    /// Name in etcd's request duration metric.
    pub timed: Option<&'static str>,
    /// Permission required while authentication is enabled.
    pub access: Access,
    /// Whether learners serve the request.
    pub by_learners: bool,
    /// Whether the response depends on this member's data, so that the request waits until there
    /// are any.
    pub shows_state: bool,
}

/// The load class of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// Renews a lease, or reads the status of the member or maintains it.
    Vital,
    /// Reads the store.
    Read,
    /// Writes through the log.
    Write,
}

/// The permission required for a request while authentication is enabled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// No permission. Also used for requests that only this member makes.
    Public,
    /// Any authenticated user.
    User,
    /// The role `root`.
    Root,
    /// Depends on the content of the request, such as its keys.
    Content,
}

const fn part(load: Load) -> RequestProperties {
    RequestProperties {
        load,
        rpc: None,
        timed: None,
        access: Access::Content,
        by_learners: false,
        shows_state: true,
    }
}

const fn rpc(load: Load, rpc: &'static str) -> RequestProperties {
    RequestProperties {
        rpc: Some(rpc),
        ..part(load)
    }
}

impl RequestProperties {
    const fn timed(self, name: &'static str) -> Self {
        Self {
            timed: Some(name),
            ..self
        }
    }

    const fn open_to(self, access: Access) -> Self {
        Self { access, ..self }
    }

    const fn by_learners(self) -> Self {
        Self {
            by_learners: true,
            ..self
        }
    }

    const fn without_state(self) -> Self {
        Self {
            shows_state: false,
            ..self
        }
    }
}

impl Request {
    /// Returns the encoded size of the request, or 0 if it has only fields of a fixed size. Each
    /// peer URL counts `URL_OVERHEAD_BYTES` more.
    #[doc(hidden)]
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Range(request) => request.encoded_len(),
            Self::RangeChunk(RangeChunk { request, after, .. }) => {
                request.encoded_len() + after.as_ref().map_or(0, Bytes::len)
            }
            Self::Put(request) => request.encoded_len(),
            Self::DeleteRange(request) => request.encoded_len(),
            Self::Txn(request) => request.encoded_len(),
            Self::MemberAdd(request) => {
                request.encoded_len() + request.peer_ur_ls.len() * URL_OVERHEAD_BYTES
            }
            Self::MemberUpdate(request) => {
                request.encoded_len() + request.peer_ur_ls.len() * URL_OVERHEAD_BYTES
            }
            Self::Downgrade(request) => request.encoded_len(),
            Self::Prefixes(request) => request.encoded_len(),
            Self::Auth(request) => request.payload_bytes(),
            Self::Invalid(_, request) => request.payload_bytes(),
            Self::Compact(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseKeepAlive(_)
            | Self::LeaseTimeToLive(_)
            | Self::LeaseLeases(_)
            | Self::MemberList(_)
            | Self::MemberRemove(_)
            | Self::MemberPromote(_)
            | Self::Alarm(_)
            | Self::Status(_)
            | Self::Defragment(_)
            | Self::Hash(_)
            | Self::HashKv(_)
            | Self::MoveLeader(_)
            | Self::Revision(_)
            | Self::SnapshotOpen
            | Self::SnapshotRead { .. }
            | Self::SnapshotClose { .. }
            | Self::Health
            | Self::Metrics => 0,
        }
    }

    /// Returns the properties of the request that do not depend on its content.
    pub fn kind(&self) -> RequestProperties {
        use Access::{Public, Root, User};
        use Load::{Read, Vital, Write};
        match self {
            Self::Range(_) => rpc(Read, "/etcdserverpb.KV/Range").timed("Range"),
            Self::RangeChunk(_) => part(Read),
            Self::Put(_) => rpc(Write, "/etcdserverpb.KV/Put").timed("Put"),
            Self::DeleteRange(_) => rpc(Write, "/etcdserverpb.KV/DeleteRange").timed("DeleteRange"),
            Self::Txn(_) => rpc(Write, "/etcdserverpb.KV/Txn").timed("Txn"),
            Self::Compact(_) => rpc(Write, "/etcdserverpb.KV/Compact")
                .timed("Compaction")
                .open_to(Root),
            Self::LeaseGrant(_) => rpc(Write, "/etcdserverpb.Lease/LeaseGrant")
                .timed("LeaseGrant")
                .open_to(User),
            Self::LeaseRevoke(_) => {
                rpc(Write, "/etcdserverpb.Lease/LeaseRevoke").timed("LeaseRevoke")
            }
            Self::LeaseKeepAlive(_) => part(Vital),
            Self::LeaseTimeToLive(_) => rpc(Vital, "/etcdserverpb.Lease/LeaseTimeToLive"),
            Self::LeaseLeases(_) => rpc(Read, "/etcdserverpb.Lease/LeaseLeases"),
            Self::MemberList(_) => rpc(Vital, "/etcdserverpb.Cluster/MemberList").open_to(User),
            Self::MemberAdd(_) => rpc(Vital, "/etcdserverpb.Cluster/MemberAdd").open_to(Root),
            Self::MemberRemove(_) => rpc(Vital, "/etcdserverpb.Cluster/MemberRemove").open_to(Root),
            Self::MemberUpdate(_) => rpc(Vital, "/etcdserverpb.Cluster/MemberUpdate").open_to(Root),
            Self::MemberPromote(_) => rpc(Vital, "/etcdserverpb.Cluster/MemberPromote")
                .timed("MemberPromote")
                .open_to(Root),
            Self::Alarm(_) => rpc(Write, "/etcdserverpb.Maintenance/Alarm").timed("Alarm"),
            Self::Status(_) => rpc(Vital, "/etcdserverpb.Maintenance/Status")
                .by_learners()
                .open_to(User),
            Self::Defragment(_) => rpc(Vital, "/etcdserverpb.Maintenance/Defragment").open_to(Root),
            Self::Hash(_) => rpc(Read, "/etcdserverpb.Maintenance/Hash").open_to(Root),
            Self::HashKv(_) => rpc(Read, "/etcdserverpb.Maintenance/HashKV").open_to(Root),
            Self::MoveLeader(_) => rpc(Vital, "/etcdserverpb.Maintenance/MoveLeader")
                .without_state()
                .open_to(Root),
            Self::Downgrade(_) => rpc(Vital, "/etcdserverpb.Maintenance/Downgrade").open_to(Root),
            Self::Revision(_) => rpc(Read, "/fated.audit.Audit/Revision").open_to(Root),
            Self::Prefixes(_) => rpc(Read, "/fated.inspect.Inspect/Prefixes").open_to(Root),
            Self::Auth(request) => request.kind(),
            Self::SnapshotOpen => part(Read).by_learners().open_to(Root),
            // The permission was checked when the snapshot was opened.
            Self::SnapshotRead { .. } => part(Read).by_learners().without_state().open_to(Public),
            Self::SnapshotClose { .. } => part(Vital).by_learners().without_state().open_to(Public),
            Self::Health | Self::Metrics => part(Vital).by_learners().open_to(Public),
            // The response only contains the error.
            Self::Invalid(..) => part(Vital).open_to(Public),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_urls_count_with_their_memory() {
        let add = Request::MemberAdd(messages::MemberAddRequest {
            peer_ur_ls: vec![String::new(); 1000],
            is_learner: false,
        });
        let update = Request::MemberUpdate(messages::MemberUpdateRequest {
            id: 1,
            peer_ur_ls: vec![String::new(); 1000],
        });
        for request in [add, update] {
            assert!(request.payload_bytes() >= 1000 * size_of::<String>());
        }
    }
}
