//! The inputs of the core.

use std::sync::Arc;

use bytes::Bytes;
use fated_proto::etcdserverpb as rpc;
use prost::Message;

use super::{
    CallId, DiskError, DiskOutcome, Identity, LinkId, MemberId, Request, StreamId, Ticket, limits,
};

/// One input of the core, delivered by the host.
#[derive(Clone, Debug)]
pub enum Event {
    /// A client request. Exactly one `Effect::Reply` follows, unless the call is canceled.
    Call {
        call: CallId,
        credentials: Credentials,
        request: Request,
    },
    /// Cancels a call whose client has disconnected or given up. No reply is needed.
    Cancel { call: CallId },
    /// A watch stream was opened.
    StreamOpened {
        stream: StreamId,
        credentials: Credentials,
    },
    /// A request was received on a watch stream.
    StreamItem {
        stream: StreamId,
        item: StreamRequest,
    },
    /// The client consumed this many bytes of the stream, which returns them to the flow-control
    /// window.
    StreamCredit { stream: StreamId, bytes: u64 },
    /// The client closed the stream or disconnected.
    StreamClosed { stream: StreamId },
    /// Requires a leader for a stream without watches, such as a lease keep-alive stream.
    /// `StreamItem::End` with `NoLeader` ends the stream when there has been no leader for three
    /// election timeouts, or immediately if there is none now. `StreamClosed` withdraws the
    /// requirement.
    LeaderRequired { stream: StreamId },
    /// A link to or from a member is ready, and the handshake has verified the member id of the
    /// peer.
    LinkUp {
        link: LinkId,
        peer: MemberId,
        outgoing: bool,
    },
    /// One frame from a peer. Its checksum has been verified. An empty one only reports that a long
    /// frame is still arriving.
    Frame { link: LinkId, bytes: Bytes },
    /// A link was closed, or a dial failed.
    LinkDown { link: LinkId, reason: String },
    /// A disk operation completed.
    DiskDone {
        ticket: Ticket,
        outcome: Result<DiskOutcome, DiskError>,
    },
    /// A signal of the operator or the operating system.
    Signal(Signal),
}

/// A signal to the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signal {
    /// Transfers leadership, completes the requests in flight, and stops.
    Terminate,
    /// Halts at once, because a check outside of the core has found damage in the member's files.
    Damage,
}

/// Properties of the client, sent with every request.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Credentials {
    /// Identity of the client.
    pub identity: Identity,
    /// Whether the request fails while there is no leader.
    pub require_leader: bool,
    /// Address and certificate name of the client for the audit log. Not used elsewhere.
    pub origin: Option<Arc<str>>,
}

impl Credentials {
    /// Credentials for requests that this member makes itself.
    pub const MEMBER: Self = Self {
        identity: Identity::Member,
        require_leader: false,
        origin: None,
    };
}

/// A request on a watch stream.
#[derive(Clone, PartialEq, Debug)]
pub enum StreamRequest {
    Watch(rpc::WatchRequest),
}

impl StreamRequest {
    /// Returns the size that counts against `HELD_BYTES_MAX`. Its minimum limits the number of held
    /// requests to 10,000, because one step releases them all.
    pub(crate) fn held_bytes(&self) -> usize {
        let Self::Watch(request) = self;
        request.encoded_len().max(limits::HELD_BYTES_MAX / 10_000)
    }
}
