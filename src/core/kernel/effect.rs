//! The outputs of the core: effects that the host runs.

use std::{
    fmt::{self, Debug, Display, Formatter},
    panic::Location,
    sync::Arc,
};

use bytes::Bytes;
use fated_proto::{
    etcdserverpb as rpc,
    fated::{audit::RevisionResponse, inspect::PrefixesResponse},
};
use prost::Message;

use super::{
    ApiError, AuthResponse, CallId, DiskOp, EncodedRange, EncodedTxn, Fault, LinkId, MemberId,
    SnapshotId, StoreCursor, StreamId, Ticket, WatchId, metric::Metric,
};

/// One action for the host. Running it does not block the event loop, and a failure is reported as
/// an event.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Runs a disk operation on its queue. `Event::DiskDone` reports its completion with the same
    /// ticket.
    Disk { ticket: Ticket, op: DiskOp },
    /// Uses a link between members. Frames can be lost.
    Link(LinkOp),
    /// Replies to a call. Emitted exactly once for each call that was not canceled.
    Reply {
        call: CallId,
        result: Result<Response, ApiError>,
    },
    /// Sends an item on a watch stream, in order and within the stream's flow-control window.
    Stream { stream: StreamId, item: StreamItem },
    /// Writes one log line.
    Log(LogLine),
    /// Reports that the member can serve client requests. Emitted once.
    Ready,
    /// Stops the member.
    Halt(Fault),
}

/// An operation on a link to another member.
#[derive(Clone, Debug)]
pub enum LinkOp {
    /// Connects to a member at one of its peer URLs. `Event::LinkUp` or `Event::LinkDown` follows.
    Dial {
        link: LinkId,
        peer: MemberId,
        urls: Vec<String>,
    },
    /// Sends one frame.
    Send { link: LinkId, bytes: Bytes },
    /// Closes the link. No event follows.
    Close { link: LinkId },
}

/// The response to a call.
#[derive(Clone, PartialEq, Debug)]
pub enum Response {
    Range(rpc::RangeResponse),
    EncodedRange(EncodedRange),
    RangeChunk(RangeChunkResponse),
    Put(rpc::PutResponse),
    DeleteRange(rpc::DeleteRangeResponse),
    Txn(rpc::TxnResponse),
    EncodedTxn(EncodedTxn),
    Compact(rpc::CompactionResponse),
    LeaseGrant(rpc::LeaseGrantResponse),
    LeaseRevoke(rpc::LeaseRevokeResponse),
    LeaseKeepAlive(rpc::LeaseKeepAliveResponse),
    LeaseTimeToLive(rpc::LeaseTimeToLiveResponse),
    LeaseLeases(rpc::LeaseLeasesResponse),
    MemberList(rpc::MemberListResponse),
    MemberAdd(rpc::MemberAddResponse),
    MemberRemove(rpc::MemberRemoveResponse),
    MemberUpdate(rpc::MemberUpdateResponse),
    MemberPromote(rpc::MemberPromoteResponse),
    Alarm(rpc::AlarmResponse),
    Status(rpc::StatusResponse),
    Defragment(rpc::DefragmentResponse),
    Hash(rpc::HashResponse),
    HashKv(rpc::HashKvResponse),
    MoveLeader(rpc::MoveLeaderResponse),
    Downgrade(rpc::DowngradeResponse),
    Revision(RevisionResponse),
    Prefixes(PrefixesResponse),
    Auth(AuthResponse),
    SnapshotOpened {
        id: SnapshotId,
        bytes_estimate: u64,
    },
    SnapshotChunk {
        data: Bytes,
        next: Option<StoreCursor>,
    },
    SnapshotClosed,
    Health,
    Metrics(Vec<Metric>),
}

impl Response {
    /// Returns the same response with encoded ranges decoded into plain messages.
    #[must_use]
    pub fn joined(self) -> Self {
        match self {
            Self::EncodedRange(range) => Self::Range(range.joined()),
            Self::EncodedTxn(txn) => Self::Txn(txn.joined()),
            other => other,
        }
    }

    /// Returns the approximate size of a response that grows with the stored data, and otherwise 0.
    #[doc(hidden)]
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Range(response) | Self::RangeChunk(RangeChunkResponse { response, .. }) => {
                let kvs = response.kvs.iter();
                kvs.map(|kv| kv.key.len() + kv.value.len()).sum()
            }
            Self::EncodedRange(response) => response.encoded_len(),
            Self::Put(response) => response.prev_kv.as_ref().map_or(0, Message::encoded_len),
            Self::DeleteRange(response) => response.encoded_len(),
            Self::Txn(response) => response.encoded_len(),
            Self::EncodedTxn(response) => response.encoded_len(),
            Self::LeaseTimeToLive(response) => response.encoded_len(),
            Self::LeaseLeases(response) => response.encoded_len(),
            Self::MemberList(response) => response.encoded_len(),
            Self::Revision(response) => response.encoded_len(),
            Self::Prefixes(response) => response.encoded_len(),
            Self::Auth(response) => response.payload_bytes(),
            _ => 0,
        }
    }
}

/// One chunk of a RangeStream.
#[derive(Clone, PartialEq, Debug)]
pub struct RangeChunkResponse {
    /// The keys of this chunk. The last chunk also has the header, `more` and `count`.
    pub response: rpc::RangeResponse,
    /// Revision at which all chunks are read.
    pub revision: i64,
    /// Whether this is the last chunk of the stream.
    pub last: bool,
}

/// An item sent on a watch stream.
#[derive(Clone, PartialEq, Debug)]
pub enum StreamItem {
    /// One response. `bytes` is its encoded size, which is subtracted from the flow-control window.
    Watch {
        response: Box<rpc::WatchResponse>,
        bytes: u64,
    },
    /// A response shared by several watches with the same events. `watch` replaces the watch id of
    /// `response`, which is not set.
    Shared {
        watch: WatchId,
        response: Arc<rpc::WatchResponse>,
        bytes: u64,
    },
    /// Ends the stream with this error.
    End(ApiError),
}

impl StreamItem {
    /// Converts a shared response to an owned one with the id of its watch.
    #[must_use]
    pub fn single(self) -> Self {
        match self {
            Self::Shared {
                watch,
                response,
                bytes,
            } => {
                let response = Box::new(rpc::WatchResponse {
                    watch_id: watch.get(),
                    ..(*response).clone()
                });
                Self::Watch { response, bytes }
            }
            Self::Watch { .. } | Self::End(_) => self,
        }
    }
}

/// Severity of a log line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
}

/// A source location, formatted like the caller field of Go's zap: `folder/file.rs:12`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Caller(&'static Location<'static>);

impl Caller {
    /// Returns the location of the caller, or that of the caller's caller if the caller has the
    /// attribute `#[track_caller]`.
    #[must_use]
    #[track_caller]
    pub fn here() -> Self {
        Self(Location::caller())
    }
}

impl Display for Caller {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let file = self.0.file();
        let mut folders = file.rmatch_indices('/');
        let short = folders.nth(1).map_or(file, |(at, _)| &file[at + 1..]);
        write!(f, "{short}:{}", self.0.line())
    }
}

impl Debug for Caller {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

/// One log line as data. The host adds the time and formats it.
#[derive(Clone, PartialEq, Debug)]
pub struct LogLine {
    /// Severity of the line.
    pub level: LogLevel,
    /// Source location that emitted the line.
    pub caller: Caller,
    /// Message text.
    pub message: String,
    /// Additional fields, in order.
    pub fields: Vec<(&'static str, String)>,
}
