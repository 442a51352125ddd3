//! The buckets of the backend, and batches of writes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{EntryId, LogIndex, Term, Writes};

/// An ordered table of the backend. The numbers are part of the storage format and are never
/// reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Bucket {
    /// Revision key -> encoded key-value record.
    Key = 0,
    /// Lease id, big-endian -> granted and remaining time to live.
    Lease = 1,
    /// Single values by name, such as the consistent index and the compaction revisions.
    Meta = 2,
    /// Member id and alarm type -> nothing.
    Alarm = 3,
    /// Cluster-wide settings such as the cluster version.
    Cluster = 4,
    /// Member id -> member.
    Members = 5,
    /// Id of a removed member -> nothing. Ids are never reused.
    MembersRemoved = 6,
    /// Auth settings.
    Auth = 7,
    /// User name -> user.
    AuthUsers = 8,
    /// Role name -> role.
    AuthRoles = 9,
}

impl Bucket {
    /// Key in `Meta` of the digest of the backup from which the cluster was restored.
    pub const RESTORED_KEY: &[u8] = b"restored";
    /// Key in `Meta` of the id of the history: 8 bytes, big-endian. It is the request id of the
    /// first publication of a member. Earlier versions neither write nor read it.
    pub const HISTORY_KEY: &[u8] = b"history";
    /// Key in `Meta` of the index and the request id of the last publication of a member: 8 bytes
    /// each, big-endian. Earlier versions keep the record of an earlier publication.
    pub const PUBLICATION_KEY: &[u8] = b"publication";
    /// Key in `Meta` of the id of the source cluster: 8 bytes, big-endian. It exists only in saved
    /// snapshot files, not in the backend of a member.
    pub const SAVED_FROM_KEY: &[u8] = b"fatedClusterId";
    /// Key in `Meta` that exists once revisions have been stored with their authors.
    pub const WRITERS_KEY: &[u8] = b"writers";

    /// Every bucket, in the order of the numbers.
    pub const ALL: [Self; 10] = [
        Self::Key,
        Self::Lease,
        Self::Meta,
        Self::Alarm,
        Self::Cluster,
        Self::Members,
        Self::MembersRemoved,
        Self::Auth,
        Self::AuthUsers,
        Self::AuthRoles,
    ];

    /// Returns the number in the storage format.
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// Returns the bucket with a stored number, if there is one.
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// Returns etcd's name of the bucket.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Lease => "lease",
            Self::Meta => "meta",
            Self::Alarm => "alarm",
            Self::Cluster => "cluster",
            Self::Members => "members",
            Self::MembersRemoved => "members_removed",
            Self::Auth => "auth",
            Self::AuthUsers => "authUsers",
            Self::AuthRoles => "authRoles",
        }
    }
}

/// Writes that are committed atomically, with the log position of the store after them.
///
/// Invariant: each key occurs once, with its last write. `None` removes the key.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct WriteBatch {
    /// The writes, ordered by bucket and key.
    pub writes: BTreeMap<Bucket, Writes>,
    /// Last log entry whose effects are included. Stored in the same transaction.
    pub consistent: EntryId,
    /// Running hash of the state machine after that entry. Stored in the same transaction.
    pub state_hash: u64,
    /// Number of writes added, including overwritten ones.
    pub operations: usize,
    /// Bytes of keys and values added, including overwritten ones.
    pub bytes: usize,
}

impl WriteBatch {
    /// Sets a key.
    pub fn put(&mut self, bucket: Bucket, key: Bytes, value: Bytes) {
        self.operations += 1;
        self.bytes += key.len() + value.len();
        self.writes
            .entry(bucket)
            .or_default()
            .insert(key, Some(value));
    }

    /// Removes a key.
    pub fn delete(&mut self, bucket: Bucket, key: Bytes) {
        self.operations += 1;
        self.bytes += key.len();
        self.writes.entry(bucket).or_default().insert(key, None);
    }

    /// Returns the write of a key: `None` if the batch has none, `Some(None)` for a removal.
    pub fn get(&self, bucket: Bucket, key: &[u8]) -> Option<Option<&Bytes>> {
        Some(self.writes.get(&bucket)?.get(key)?.as_ref())
    }

    /// Returns true if the batch has no writes and no consistent index.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.consistent == EntryId::new(Term::ZERO, LogIndex::ZERO)
    }
}
