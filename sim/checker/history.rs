//! Format of a history: one JSON object per line, written by the simulator or recorded from a real
//! cluster.
//!
//! Every line has exactly one member, which is its type:
//!
//! | line | meaning |
//! |---|---|
//! | `{"meta":{..}}` | [`Meta`]: initial state and clock bounds; only as the first line, optional |
//! | `{"op":{..}}` | [`Operation`]: one request of one client, with its outcome |
//! | `{"watch":{..}}` | [`WatchRecord`]: one event on a watch stream |
//! | `{"commit":{..}}` | [`Commit`]: one entry of the committed log, if it was recorded |
//!
//! ```json
//! {"meta":{"version":1}}
//! {"op":{"id":1,"client":3,"call":1000,"ret":2500,"endpoint":"a","request":{"put":{"key":"k","value":"v"}},"outcome":{"ok":{"header":{"revision":2},"reply":{"put":{}}}}}}
//! {"op":{"id":2,"client":4,"call":1100,"endpoint":"b","request":{"delete_range":{"key":"k"}},"outcome":"unknown"}}
//! {"watch":{"client":4,"stream":1,"time":3000,"endpoint":"b","item":{"response":{"watch_id":0,"revision":2,"events":[{"kind":"put","kv":{"key":"k","value":"v","create_revision":2,"mod_revision":2,"version":1}}]}}}}
//! ```
//!
//! Rules of the format:
//! - Times are nanoseconds of one clock that all clients of the history share. Its origin is
//!   arbitrary.
//! - `ret` is absent exactly if the outcome is `"unknown"`: the request may or may not take effect,
//!   even later. An error is `{"failed":{..}}` only if the request certainly had no effect and will
//!   have none.
//! - `id` is unique in a file. The operations of one `client` and `process` do not overlap.
//! - Field names are those of etcd's API. Fields that are zero, empty or false are omitted.
//! - Byte strings are JSON strings if they are UTF-8, otherwise `{"base64":".."}`.
//! - Lines may be in any order, except that the lines of one watch stream are in the order
//!   received.
//! - Unknown fields are rejected, so that a misspelt field is not mistaken for a default.

use std::io::{self, BufRead, Write};

use serde::{Deserialize, Serialize};

/// Returns true if a field has its default value and is omitted.
fn plain<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Declares a record of the format. Every field is optional, and unknown fields are rejected.
macro_rules! record {
    ($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name {
            $($(#[$field_doc])* #[serde(skip_serializing_if = "plain")] pub $field: $type,)*
        }
    };
}

mod lines;
mod parts;
mod request;
#[cfg(test)]
mod tests;
mod text;
mod watch;

pub use lines::{ReadError, Reader, Writer, validate};
pub(crate) use parts::events_of;
pub use request::*;
pub use text::Text;
pub use watch::*;

/// Version of the format that this code writes. It reads no other version.
pub const FORMAT_VERSION: u32 = 1;

/// Maximum length of a line in bytes. It bounds the memory needed for a file without line ends.
pub const LINE_BYTES_MAX: usize = 64 << 20;

/// Time in nanoseconds of the history's clock.
pub type Time = u64;

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// Initial state of the cluster.
    Meta(Meta),
    /// One request of one client.
    Op(Operation),
    /// One event on a watch stream.
    Watch(WatchRecord),
    /// One entry of the committed log.
    Commit(Commit),
}

/// Initial state of the cluster, and the bounds for lease checks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Meta {
    /// Format version. Must be [`FORMAT_VERSION`].
    pub version: u32,
    /// Revision before the first operation; 1 for an empty cluster.
    pub revision: i64,
    /// Compacted revision before the first operation; -1 for none.
    pub compact_revision: i64,
    /// Key-value pairs that exist before the first operation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kvs: Vec<KeyValue>,
    /// Leases that exist before the first operation: id and granted TTL in seconds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub leases: Vec<(i64, i64)>,
    /// Minimum TTL in seconds. The cluster raises smaller requested TTLs to it.
    pub lease_ttl_min: i64,
    /// Maximum number of operations in each branch of a transaction; `--max-txn-ops`.
    pub txn_ops_max: usize,
    /// Maximum drift of a fast member clock, in parts per million. A lease may expire earlier by
    /// this share of its TTL.
    pub drift_ppm: u64,
    /// Forward jumps of member clocks: time and size in nanoseconds. A lease that is active during
    /// a jump may expire earlier by its size.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clock_jumps: Vec<(Time, Time)>,
    /// If set, the maximum time between the end of a TTL and the removal of the lease. Set it only
    /// for clusters that were healthy throughout, or healed long before the history ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_late_max: Option<Time>,
    /// Whether the cluster may compact at any time without an operation in the history.
    #[serde(skip_serializing_if = "plain")]
    pub auto_compaction: bool,
}

impl Default for Meta {
    fn default() -> Self {
        Meta {
            version: FORMAT_VERSION,
            revision: 1,
            compact_revision: -1,
            kvs: Vec::new(),
            leases: Vec::new(),
            lease_ttl_min: 2,
            txn_ops_max: 128,
            drift_ppm: 0,
            clock_jumps: Vec::new(),
            lease_late_max: None,
            auto_compaction: false,
        }
    }
}

/// One request of one client, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Id, unique in the history.
    pub id: u64,
    /// Client that sent the request.
    pub client: u64,
    /// Thread of the client that sent the request.
    #[serde(default, skip_serializing_if = "plain")]
    pub process: u64,
    /// Time at which the client sent the request.
    pub call: Time,
    /// Time at which the client received the response. Absent exactly if the outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ret: Option<Time>,
    /// Member that received the request, by any name.
    #[serde(default, skip_serializing_if = "plain")]
    pub endpoint: String,
    /// Request.
    pub request: Request,
    /// Outcome of the request.
    pub outcome: Outcome,
}

/// Outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Successful response.
    Ok(Response),
    /// Error that guarantees that the request had no effect and will have none.
    Failed(Failure),
    /// Unknown outcome, after a timeout, a broken connection or the end of the run.
    Unknown,
}

record! {
    /// Error as the client received it.
    Failure {
        /// Numeric gRPC status code.
        code: u32,
        /// Message, such as `etcdserver: key is not provided`.
        text: String,
    }
}

/// Successful response with its header.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Response {
    /// Common response header.
    #[serde(default, skip_serializing_if = "plain")]
    pub header: Header,
    /// Body of the response.
    pub reply: Reply,
}

record! {
    /// Common header of responses.
    Header {
        /// Store revision of the member; 0 if the response had none.
        revision: i64,
        /// Id of the member that responded.
        member_id: u64,
        /// Raft term of the member.
        raft_term: u64,
    }
}

/// One entry of the committed log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Commit {
    /// Log index. Indexes ascend, with gaps for entries that carry no client request. Only
    /// revocations may share an index, because one entry may revoke several leases.
    pub index: u64,
    /// Id of the operation that proposed the entry. Absent for entries that the cluster proposes,
    /// such as lease expiry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub op: Option<u64>,
    /// Time at which the first member applied the entry, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// Request that the entry executes, including ids that the cluster generated.
    pub request: Request,
}

/// A complete history in memory, grouped by line type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Initial state of the cluster.
    pub meta: Meta,
    /// All operations, in the order of the file.
    pub ops: Vec<Operation>,
    /// All watch lines, in the order of the file.
    pub watches: Vec<WatchRecord>,
    /// Committed log. Empty if it was not recorded.
    pub commits: Vec<Commit>,
}

impl History {
    /// Reads a complete history.
    pub fn read(input: impl BufRead) -> Result<History, ReadError> {
        let mut history = History::default();
        let mut meta_seen = false;
        let mut reader = Reader::new(input);
        while let Some(record) = reader.next() {
            match record? {
                Record::Meta(meta) => {
                    if std::mem::replace(&mut meta_seen, true) {
                        return Err(reader.error_at_line("a second meta line".into()));
                    }
                    history.meta = meta;
                }
                Record::Op(op) => history.ops.push(op),
                Record::Watch(watch) => history.watches.push(watch),
                Record::Commit(commit) => history.commits.push(commit),
            }
        }
        Ok(history)
    }

    /// Writes the complete history, one record per line.
    pub fn write(&self, output: impl Write) -> io::Result<()> {
        let mut writer = Writer::new(output);
        writer.write(&Record::Meta(self.meta.clone()))?;
        for op in &self.ops {
            writer.write(&Record::Op(op.clone()))?;
        }
        for watch in &self.watches {
            writer.write(&Record::Watch(watch.clone()))?;
        }
        for commit in &self.commits {
            writer.write(&Record::Commit(commit.clone()))?;
        }
        writer.flush()
    }
}
