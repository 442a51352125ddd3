//! Requests and replies of a history, with the field names of etcd's API.

use serde::{Deserialize, Serialize};

use super::{Text, plain};

/// Client request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Reads a range of keys.
    Range(RangeRequest),
    /// Writes one key.
    Put(PutRequest),
    /// Deletes a range of keys.
    DeleteRange(DeleteRangeRequest),
    /// Evaluates comparisons and executes one of two lists of operations.
    Txn(TxnRequest),
    /// Compacts the history.
    Compact(CompactRequest),
    /// Creates a lease.
    LeaseGrant(LeaseGrantRequest),
    /// Revokes a lease.
    LeaseRevoke(LeaseRequest),
    /// Renews a lease once.
    LeaseKeepAlive(LeaseRequest),
    /// Returns the remaining TTL of a lease.
    LeaseTimeToLive(LeaseTimeToLiveRequest),
    /// Lists all leases.
    LeaseLeases,
}

/// Response body. The variants match those of [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Reply to a range request.
    Range(RangeReply),
    /// Reply to a put.
    Put(PutReply),
    /// Reply to a deletion.
    DeleteRange(DeleteRangeReply),
    /// Reply to a transaction.
    Txn(TxnReply),
    /// Reply to a compaction.
    Compact,
    /// Reply to a lease grant.
    LeaseGrant(LeaseReply),
    /// Reply to a lease revocation.
    LeaseRevoke,
    /// Reply to a keep-alive.
    LeaseKeepAlive(LeaseReply),
    /// Reply to a request for the remaining TTL.
    LeaseTimeToLive(LeaseTimeToLiveReply),
    /// List of all leases.
    LeaseLeases(LeaseLeasesReply),
}

record! {
    /// Range request. An empty `range_end` selects one key. A single zero byte selects all keys
    /// from `key` on.
    RangeRequest {
        /// First key.
        key: Text,
        /// End of the range, exclusive.
        range_end: Text,
        /// Maximum number of pairs in the response; 0 for no limit.
        limit: i64,
        /// Revision to read at; 0 for the latest.
        revision: i64,
        /// Sort order of the response.
        sort_order: SortOrder,
        /// Field to sort by.
        sort_target: SortTarget,
        /// Whether the response may be stale.
        serializable: bool,
        /// Whether to omit values.
        keys_only: bool,
        /// Whether to return only the number of pairs.
        count_only: bool,
        /// Minimum mod revision of returned pairs; 0 for no limit.
        min_mod_revision: i64,
        /// Maximum mod revision of returned pairs; 0 for no limit.
        max_mod_revision: i64,
        /// Minimum create revision of returned pairs; 0 for no limit.
        min_create_revision: i64,
        /// Maximum create revision of returned pairs; 0 for no limit.
        max_create_revision: i64,
    }
}

/// Sort order of the pairs in a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortOrder {
    /// Ascending by key, or by the sort target if one is set.
    #[default]
    None,
    /// Ascending.
    Ascend,
    /// Descending.
    Descend,
}

/// Field that pairs are sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortTarget {
    /// Key.
    #[default]
    Key,
    /// Number of writes since the creation of the key.
    Version,
    /// Revision that created the key.
    Create,
    /// Revision of the last modification.
    Mod,
    /// Value.
    Value,
}

record! {
    /// Write of one key.
    PutRequest {
        /// Key.
        key: Text,
        /// New value.
        value: Text,
        /// Lease to attach; 0 detaches the key.
        lease: i64,
        /// Whether the response contains the previous pair.
        prev_kv: bool,
        /// Whether to keep the current value.
        ignore_value: bool,
        /// Whether to keep the current lease.
        ignore_lease: bool,
    }
}

record! {
    /// Deletion of a range of keys.
    DeleteRangeRequest {
        /// First key.
        key: Text,
        /// End of the range, exclusive.
        range_end: Text,
        /// Whether the response contains the deleted pairs.
        prev_kv: bool,
    }
}

record! {
    /// Transaction. Executes `success` if all comparisons hold, otherwise `failure`.
    TxnRequest {
        /// Comparisons.
        compare: Vec<Compare>,
        /// Operations if all comparisons hold. Only ranges, puts, deletions and transactions.
        success: Vec<Request>,
        /// Operations if a comparison fails.
        failure: Vec<Request>,
    }
}

/// One comparison of a transaction. With a `range_end`, every key of the range must satisfy it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Compare {
    /// First key.
    pub key: Text,
    /// End of the range, exclusive.
    #[serde(default, skip_serializing_if = "plain")]
    pub range_end: Text,
    /// Required relation between the pair and the target.
    pub result: CompareResult,
    /// Field to compare, with the operand.
    pub target: CompareTarget,
}

/// Relation of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompareResult {
    /// The field of the pair equals the operand.
    Equal,
    /// The field of the pair is greater than the operand.
    Greater,
    /// The field of the pair is less than the operand.
    Less,
    /// The field of the pair differs from the operand.
    NotEqual,
}

/// Field that a comparison reads, with its operand.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompareTarget {
    /// Number of writes since the creation of the key.
    Version(i64),
    /// Revision that created the key.
    Create(i64),
    /// Revision of the last modification.
    Mod(i64),
    /// Value.
    Value(Text),
    /// Lease.
    Lease(i64),
}

record! {
    /// Compaction.
    CompactRequest {
        /// Revision to compact at. Older revisions are removed.
        revision: i64,
        /// Whether to wait until the old revisions are removed from disk.
        physical: bool,
    }
}

record! {
    /// Request for a new lease.
    LeaseGrantRequest {
        /// Requested TTL in seconds.
        ttl: i64,
        /// Requested id; 0 to let the cluster choose.
        id: i64,
    }
}

record! {
    /// Lease revocation or keep-alive.
    LeaseRequest {
        /// Lease id.
        id: i64,
    }
}

record! {
    /// Request for the remaining TTL of a lease.
    LeaseTimeToLiveRequest {
        /// Lease id.
        id: i64,
        /// Whether the response lists the attached keys.
        keys: bool,
    }
}

record! {
    /// Reply to a range request.
    RangeReply {
        /// Returned pairs.
        kvs: Vec<KeyValue>,
        /// Whether the limit truncated the result.
        more: bool,
        /// Number of pairs in the range, regardless of limit and filters.
        count: i64,
    }
}

record! {
    /// Reply to a put.
    PutReply {
        /// Previous pair, if requested and present.
        prev_kv: Option<KeyValue>,
    }
}

record! {
    /// Reply to a deletion.
    DeleteRangeReply {
        /// Number of deleted keys.
        deleted: i64,
        /// Deleted pairs, if requested.
        prev_kvs: Vec<KeyValue>,
    }
}

record! {
    /// Reply to a transaction.
    TxnReply {
        /// Whether all comparisons held.
        succeeded: bool,
        /// Replies of the executed operations.
        responses: Vec<Reply>,
    }
}

record! {
    /// Reply to a lease grant or keep-alive.
    LeaseReply {
        /// Lease id.
        id: i64,
        /// Granted TTL in seconds; 0 in the reply to a keep-alive if the lease does not exist.
        ttl: i64,
    }
}

record! {
    /// Reply with the remaining TTL of a lease.
    LeaseTimeToLiveReply {
        /// Lease id.
        id: i64,
        /// Remaining TTL in seconds; -1 if the lease does not exist.
        ttl: i64,
        /// Granted TTL in seconds.
        granted_ttl: i64,
        /// Attached keys, if requested.
        keys: Vec<Text>,
    }
}

record! {
    /// List of all leases of the member.
    LeaseLeasesReply {
        /// Lease ids.
        leases: Vec<i64>,
    }
}

record! {
    /// Key-value pair with its revisions. For a deletion event, only the key and `mod_revision` are
    /// set.
    KeyValue {
        /// Key.
        key: Text,
        /// Revision that created the key.
        create_revision: i64,
        /// Revision of the last modification.
        mod_revision: i64,
        /// Number of writes since the creation of the key.
        version: i64,
        /// Value.
        value: Text,
        /// Attached lease; 0 for none.
        lease: i64,
    }
}

/// Returns the name of a request in the format.
pub fn name_of(request: &Request) -> &'static str {
    match request {
        Request::Range(_) => "range",
        Request::Put(_) => "put",
        Request::DeleteRange(_) => "delete_range",
        Request::Txn(_) => "txn",
        Request::Compact(_) => "compact",
        Request::LeaseGrant(_) => "lease_grant",
        Request::LeaseRevoke(_) => "lease_revoke",
        Request::LeaseKeepAlive(_) => "lease_keep_alive",
        Request::LeaseTimeToLive(_) => "lease_time_to_live",
        Request::LeaseLeases => "lease_leases",
    }
}

/// Returns the name of a reply in the format, which is that of its request.
pub fn name_of_reply(reply: &Reply) -> &'static str {
    match reply {
        Reply::Range(_) => "range",
        Reply::Put(_) => "put",
        Reply::DeleteRange(_) => "delete_range",
        Reply::Txn(_) => "txn",
        Reply::Compact => "compact",
        Reply::LeaseGrant(_) => "lease_grant",
        Reply::LeaseRevoke => "lease_revoke",
        Reply::LeaseKeepAlive(_) => "lease_keep_alive",
        Reply::LeaseTimeToLive(_) => "lease_time_to_live",
        Reply::LeaseLeases(_) => "lease_leases",
    }
}
