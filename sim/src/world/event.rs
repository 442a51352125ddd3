//! Events in the queue of the simulation. They are plain data, so that every part can schedule
//! events for any other without depending on it.

use bytes::Bytes;
use fated_core::kernel::{
    ApiError, CallId, ClusterId, Event, IoQueue, LinkId, MemberId, Response, StreamId, StreamItem,
};
use fated_proxy::ProxyEvent;

use crate::plan::faults::CrashPoint;

/// Event in the queue of the world.
#[derive(Debug)]
pub enum WorldEvent {
    /// Input event for one run of a member.
    Event { at: usize, boot: u64, event: Event },
    /// Call that is not part of the history. Dropped if the fault phase has ended by then.
    DirectCall { at: usize, boot: u64, event: Event },
    /// Timer that lets a member run if it is due.
    Wake { at: usize, boot: u64 },
    /// Progress of an I/O queue.
    Io {
        at: usize,
        boot: u64,
        queue: IoQueue,
    },
    /// Arrival of a dial at its member.
    Dial(Dial),
    /// Arrival of a frame at its member.
    Frame(FrameInTransit),
    /// Repeated arrival of an old frame, on any link that is open then.
    Replay(Replay),
    /// Notification of one end of a link that the link was reset.
    Reset { at: usize, link: LinkId },
    /// Start of a member, if nothing forbids it.
    Boot { at: usize },
    /// End of the wait for member lists. `run` has the ID and the last boot of the member.
    InquiryEnd {
        at: usize,
        run: (MemberId, u64),
        calls: Vec<CallId>,
    },
    /// Start of a membership step of the plan.
    MembershipStep(usize),
    /// Periodic check of the operator's progress.
    OperatorPoll,
    /// Shutdown of a removed member's machine.
    SwitchOff { at: usize, boot: u64 },
    /// Crash point that a member reached within its turn.
    CrashPoint {
        at: usize,
        boot: u64,
        point: CrashPoint,
    },
    /// Crash of the receiver of a frame whose sender has just crashed or paused.
    PeerCrash { at: usize, boot: u64 },
    /// Start of a planned fault.
    FaultStart(usize),
    /// End of a planned fault.
    FaultEnd(usize),
    /// The number of voters has changed.
    VoterChange,
    /// Periodic check for members that returned or disappeared.
    PresencePoll,
    /// Event between a client and a member.
    Client(ClientEvent),
    /// Event between a watcher and a member.
    Watch(WatcherEvent),
    /// Event of the proxy, or between the proxy and a member.
    Proxy(ProxyHostEvent),
    /// Event of an API layer or of its clients.
    Api(ApiEvent),
}

impl WorldEvent {
    /// Returns true if members may be waiting for this event to finish their work.
    pub fn is_in_flight(&self) -> bool {
        matches!(self, Self::Event { .. } | Self::Io { .. } | Self::Frame(_))
    }
}

/// Connection attempt of a member.
#[derive(Clone, Debug)]
pub struct Dial {
    pub from: usize,
    pub boot: u64,
    pub link: LinkId,
    pub peer: MemberId,
    pub url: String,
    /// Time at which the attempt fails.
    pub until: u64,
}

/// Frame in transit.
#[derive(Clone, Debug)]
pub struct FrameInTransit {
    pub from: usize,
    pub to: usize,
    pub link: LinkId,
    pub bytes: Bytes,
    pub number: u64,
    pub duplicate: bool,
}

/// Old frame to be delivered again.
#[derive(Clone, Debug)]
pub struct Replay {
    pub from: usize,
    pub to: usize,
    /// Run numbers of sender and receiver when it was sent.
    pub incarnations: [u64; 2],
    /// Cluster and member IDs of sender and receiver when it was sent.
    pub ids: [(ClusterId, MemberId); 2],
    pub bytes: Bytes,
}

/// Event between a client and a member.
#[derive(Debug)]
pub enum ClientEvent {
    /// Next step of a client.
    NextStep { client: usize },
    /// Arrival of a request at its member.
    Request { call: CallId },
    /// Arrival of a response, or of a connection error, at the client.
    Response {
        call: CallId,
        answer: Box<ClientReply>,
    },
    /// Expiry of the request timeout.
    Timeout { call: CallId },
}

/// Result of a call as seen by the client.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are answers")]
pub enum ClientReply {
    /// Response or error of the member.
    Reply(Result<Response, ApiError>),
    /// The connection was refused.
    Refused,
    /// The connection broke before a response arrived.
    Lost,
}

/// Event between a watcher and a member.
#[derive(Debug)]
pub enum WatcherEvent {
    /// A watcher opens a stream.
    Open { watcher: usize },
    /// The watcher reads an item from the stream.
    Receive {
        stream: StreamId,
        item: Box<StreamItem>,
    },
    /// The connection to the member is lost.
    Lost { stream: StreamId },
    /// The watcher requests progress.
    Progress { stream: StreamId },
    /// The watcher cancels an additional watch in order to create it again.
    Recreate { stream: StreamId },
    /// The watcher ends its stream.
    End { stream: StreamId },
}

/// Event between the proxy and its clients or members.
#[derive(Debug)]
pub enum ProxyHostEvent {
    /// Timer that lets the proxy run if it is due.
    Turn,
    /// Arrival of an event at a member.
    ToMember { at: usize, event: Box<Event> },
    /// Arrival of an event at the proxy.
    ToProxy(Box<ProxyEvent>),
}

/// Event of an API layer or of its clients.
#[derive(Debug)]
pub enum ApiEvent {
    /// Periodic run of all tasks whose timers have expired.
    Tick,
    /// Run of the woken tasks of the process with this serial number.
    Turn(u64),
    /// Run of the woken tasks of the clients.
    ClientTurn,
    /// Start of the episode with this position in the plan.
    Episode(usize),
    /// Event that the scripted client or the watcher with the number `from` sends to a member.
    Client {
        at: usize,
        from: usize,
        event: Box<Event>,
    },
}

impl ApiEvent {
    /// Returns the event with which a scripted client or a watcher uses the API layer.
    pub fn from_client(at: usize, from: usize, event: Event) -> WorldEvent {
        let event = Box::new(event);
        WorldEvent::Api(Self::Client { at, from, event })
    }
}
