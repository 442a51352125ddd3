//! Client steps that send several requests, or requests with many variants.

use serde::{Deserialize, Serialize};

use super::ClientAction;

/// Step with leases. `pick` selects one of the leases known to the clients.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LeaseStep {
    /// Grants a lease with a TTL of `ttl` seconds.
    Grant { ttl: i64, naming: LeaseIdSource },
    /// Renews a lease, whether it exists or not.
    KeepAlive { pick: u64 },
    /// Revokes a lease.
    Revoke { pick: u64 },
    /// Requests the remaining TTL of a lease.
    TimeToLive { pick: u64, keys: bool },
    /// Lists all leases.
    List,
    /// Writes a key that is attached to a lease. A `pick` from 8 on varies the options of the put.
    Put { key: u64, pick: u64, bytes: u64 },
}

/// Source of a lease id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LeaseIdSource {
    /// The cluster generates the id.
    Cluster,
    /// The client chooses an id that was never used.
    Fresh,
    /// The client chooses an id that was used before.
    Again { pick: u64 },
    /// The client requests the id of a lease that is about to expire, and retries until it has
    /// expired. One grant is therefore in flight at that time.
    Ending { pick: u64 },
    /// The client takes ids that its member is about to generate, and then lets it generate one.
    Predicted,
}

/// Acquires a lock, writes under it and releases it, or wins an election, as etcd clients do.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockStep {
    /// Number of the lock.
    pub lock: u64,
    /// TTL of its lease in seconds.
    pub ttl: i64,
    /// Whether the winner also publishes a value under its own key, as in an election.
    pub election: bool,
    /// Number of writes under the lock, each guarded by it.
    pub writes: u64,
    /// Pause between two writes, in microseconds.
    pub pause_us: u64,
    /// Whether the client releases the lock, rather than letting its lease expire.
    pub gives_back: bool,
}

/// Step with a queue.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QueueStep {
    /// Adds an item.
    Enqueue { queue: u64 },
    /// Takes the first item.
    Dequeue { queue: u64 },
}

/// Request pattern of a Kubernetes API server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KubeStep {
    /// Creates an object that does not exist. An event has a lease and expires.
    Create { object: u64, event: bool },
    /// Updates an object if it has not changed since it was last read, otherwise reads it.
    Update { object: u64 },
    /// Deletes an object if it has not changed since it was last read, otherwise reads it.
    Delete { object: u64 },
    /// Lists all objects in pages at one revision.
    List { page: i64 },
    /// Compacts up to the revision of the previous round, unless another API server does it.
    Compact,
}

/// Step with users and authentication. Each user has a small number.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UserStep {
    /// Enables authentication.
    Enable,
    /// Disables authentication.
    Disable,
    /// Changes or reads a user, a role or its permissions. `kind` selects the request.
    Change {
        kind: u64,
        user: u64,
        role: u64,
        from: u64,
        to: Option<u64>,
    },
    /// Authenticates a user by password and stores the token.
    LogIn { user: u64 },
    /// Reads or writes as a user. `proof` selects the method of authentication.
    Act {
        user: u64,
        proof: u64,
        kind: u64,
        from: u64,
        to: u64,
    },
    /// Sends the requests of another step as a user.
    As {
        user: u64,
        proof: u64,
        what: Box<ClientAction>,
    },
}

impl UserStep {
    /// Kinds of changes.
    pub const ADD_USER: u64 = 0;
    pub const GRANT_ROLE: u64 = 5;
    pub const ADD_ROLE: u64 = 9;
    pub const REVOKE_RIGHTS: u64 = 12;
    /// Grants a permission whose type is the number of the user. The end `u64::MAX` means all keys.
    pub const GRANT_RIGHTS: u64 = 16;
}

/// Step with the v2 API. `node` selects one of a few paths.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum V2Step {
    /// Reads a node and its children.
    Read {
        node: u64,
        recursive: bool,
        quorum: bool,
    },
    /// Writes a node, and concurrently the `more` nodes after it.
    Write {
        node: u64,
        way: V2WriteKind,
        ttl_ms: Option<u64>,
        refresh: bool,
        more: u64,
    },
    /// Removes expired nodes, as a task of each member does.
    Expire,
    /// Waits for a change of the node, starting `back` changes in the past.
    Wait {
        node: u64,
        recursive: bool,
        back: u64,
    },
}

/// Type of write to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum V2WriteKind {
    Set {
        dir: bool,
    },
    Create {
        dir: bool,
    },
    /// Creates a child whose name is the index of the write.
    InOrder,
    Update,
    /// Writes if the node has not changed since it was last read.
    Swap,
    Delete {
        recursive: bool,
    },
    DeleteIf,
}

impl V2WriteKind {
    /// Writes to the additional nodes of a step.
    pub const ALL: [Self; 7] = [
        Self::InOrder,
        Self::Set { dir: false },
        Self::InOrder,
        Self::Update,
        Self::Delete { recursive: true },
        Self::Create { dir: false },
        Self::Swap,
    ];
}

/// Step of an operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MaintenanceStep {
    /// Defragments the store of a member.
    Defragment { member: usize },
    /// Reads a complete snapshot from a member.
    Snapshot { member: usize },
    /// Compares the hashes of all members, `back` revisions before the latest.
    Hash { back: i64 },
    /// Requests the status of a member.
    Status { member: usize },
    /// Lists the alarms.
    Alarms,
    /// Transfers leadership to a member.
    MoveLeader { to: usize },
    /// Requests a downgrade to the previous minor version, or cancels it.
    Downgrade { member: usize, begins: bool },
}

/// Read with filters, sort order and limit.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FilteredReadStep {
    /// First key and exclusive end of the range. If they are equal, all keys.
    pub from: u64,
    pub to: u64,
    /// Number of revisions to go back; 0 for the latest.
    pub back: i64,
    pub limit: i64,
    /// Numeric values of the API's enums.
    pub sort_order: i32,
    pub sort_target: i32,
    pub serializable: bool,
    pub keys_only: bool,
    pub count_only: bool,
    /// Bounds of the filters, as numbers of revisions to go back; 0 for none.
    pub mod_from: i64,
    pub mod_to: i64,
    pub create_from: i64,
    pub create_to: i64,
    /// Whether the client requests a streamed response, without sort order and filters.
    #[serde(default)]
    pub streamed: bool,
}

/// Transaction with many operations.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LargeTxnStep {
    /// Comparisons.
    pub compare: Vec<Condition>,
    /// Operations if all comparisons hold.
    pub success: Vec<TxnStepOp>,
    /// Operations if a comparison fails.
    pub failure: Vec<TxnStepOp>,
}

/// Comparison of a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Condition {
    pub key: u64,
    /// Exclusive end of the range, if the comparison covers more than one key.
    pub to: Option<u64>,
    /// Numeric value of the API's enum: equal, greater, less, not equal.
    pub result: i32,
    pub of: ConditionTarget,
}

/// Field that a comparison reads, with its operand.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ConditionTarget {
    /// Version of the key.
    Version(i64),
    /// Create revision, compared with the revision this many revisions back.
    Create(i64),
    /// Mod revision, compared with the last one that was read.
    Seen,
    /// Lease of the key.
    Lease(u64),
    /// Value, compared with one that no key has.
    Value,
}

/// Operation of a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnStepOp {
    Put {
        key: u64,
        prev_kv: bool,
        lease: Option<u64>,
    },
    /// Puts the key with `ignore_value`.
    Touch {
        key: u64,
    },
    Delete {
        key: u64,
    },
    Read {
        from: u64,
        to: u64,
        back: i64,
        limit: i64,
    },
    SerializableRead {
        key: u64,
    },
    Txn(LargeTxnStep),
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{
    ConditionTarget as Of, FilteredReadStep as LookStep, LargeTxnStep as WideStep,
    LeaseIdSource as Naming, TxnStepOp as Part,
};
