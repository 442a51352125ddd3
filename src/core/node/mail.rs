//! Messages between the actors of one node, with one variant per receiver.

use std::collections::BTreeSet;

use bytes::Bytes;
use fated_proto::fated::{
    command,
    peer::{self, SnapshotAck, SnapshotChunk},
};

use crate::{
    apply,
    kernel::{
        ApiError, CallId, Credentials, DiskError, DiskOutcome, EntryId, Identity, LinkId, LogIndex,
        MemberId, ReadId, Request, RequestId, Response, SnapshotId, StoreCursor, StreamId,
        StreamRequest, Term, Ticket, TokenDigest,
    },
    lease::Reset,
    node::reconfigure::{MembershipChange, Reconfigure},
    raft::{self, ConfState, Entry, EntryKind, HardState, RoleChange, SnapshotMeta},
};

/// Message within a node, by receiver.
#[derive(Debug)]
pub enum Mail {
    Frontend(FrontendInput),
    Consensus(ConsensusInput),
    Journal(JournalInput),
    Applier(ApplierInput),
    Watches(WatchesInput),
    Leases(LeasesInput),
    Peers(PeersInput),
    Snapshots(SnapshotsInput),
    Integrity(IntegrityInput),
    Maintenance(MaintenanceInput),
    Refusals(RefusalsInput),
    Tokens(TokensInput),
    Refill(RefillInput),
}

/// Input of the actor that ends the amnesia of a member.
#[derive(Debug)]
pub enum RefillInput {
    /// A member with amnesia requests the position of this one.
    Request {
        from: MemberId,
        request: peer::PositionRequest,
    },
    /// Response to a request of this member.
    Report {
        from: MemberId,
        position: peer::Position,
    },
    /// A peer has received the report that this member had applied this index.
    Seen { from: MemberId, applied: LogIndex },
    /// A peer runs a version that does not report its position.
    Unsupported { from: MemberId },
}

/// A request with its caller, to be served from local state.
#[derive(Debug)]
pub struct LocalRead {
    pub call: CallId,
    /// Identity of the caller. Permissions are checked in the step that reads.
    pub identity: Identity,
    pub request: Request,
}

/// Input of the actor that owns client calls.
#[derive(Debug)]
pub enum FrontendInput {
    Call {
        call: CallId,
        credentials: Credentials,
        request: Request,
        /// Size of the stored values that the request writes again. The node computes its own.
        copied_bytes: usize,
    },
    /// A call has waited until this member has data. The node authorizes it again.
    EarlyCall(LocalRead),
    Cancel {
        call: CallId,
    },
    /// A call is complete.
    Answer {
        call: CallId,
        result: Result<Response, ApiError>,
    },
    /// A proposal of this member was applied.
    Applied {
        request: RequestId,
        index: LogIndex,
        result: Result<Response, ApiError>,
    },
    /// Raft rejected a proposal without appending it.
    Refused {
        request: RequestId,
        data: Bytes,
        kind: EntryKind,
        error: ApiError,
    },
    /// The read barrier is confirmed. Reads may run once this index is applied.
    ReadState {
        id: ReadId,
        index: LogIndex,
    },
    /// The read barrier could not be started.
    ReadRefused {
        id: ReadId,
    },
    Role(RoleChange),
    /// An entry or a snapshot of this term is applied.
    Term(Term),
    /// Whether this member is a learner.
    Learner(bool),
    /// Backlog of the state machine and of the backend, for admission.
    Load {
        applied: LogIndex,
        committed: LogIndex,
        overlay_bytes: usize,
        live_bytes: u64,
    },
    /// The deletions of a compaction up to `revision` are durable. `current` is the revision of the
    /// store.
    CompactionDone {
        revision: i64,
        current: i64,
    },
    /// A peer forwards a call of its client.
    PeerCall {
        from: MemberId,
        id: u64,
        caller: Identity,
        request: PeerRequest,
    },
    /// A peer replies to a forwarded call.
    PeerReply {
        id: u64,
        result: Result<Response, ApiError>,
    },
    /// A link to a peer was opened or closed. Messages in transit may be lost.
    LinkChanged {
        peer: MemberId,
    },
    /// Raft has accepted a snapshot. The results of the entries in it are never reported.
    SnapshotAccepted,
    /// The state of this member differs from the cluster's.
    Corrupt,
    /// The operator stops this member.
    Terminate,
    /// This member's name and client URLs are published, so it can serve.
    Published,
    /// A renewal must first clear the lease's recorded remaining time through the log.
    ResetLease {
        call: CallId,
        reset: Reset,
    },
    /// No voter can take over the leadership.
    NoTransferee,
    /// A member change passed the read barrier and can be validated.
    Reconfigure {
        call: CallId,
        change: MembershipChange,
    },
    /// Result of the validation of a member change, with the change to propose.
    Reconfigured {
        call: CallId,
        outcome: Result<command::ConfChangeCommand, ApiError>,
    },
    /// A call was validated behind the read barrier, or estimated. Its command can be proposed.
    Decided {
        call: CallId,
        body: command::command::Body,
    },
    /// The cluster removed this member. `told` is true if a remaining member has confirmed it, and
    /// false if only the local log contains it.
    Removed {
        told: bool,
    },
    /// A quorum has acknowledged the removals up to this index.
    RemovalsAcknowledged {
        up_to: LogIndex,
    },
    /// `Refusals` requests a notification once all entries committed by now are applied.
    CatchUp,
    /// The configuration change of `--force-new-cluster` is applied. This member is the only one.
    NewClusterForced,
}

/// Request that one member may forward to another for a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerRequest {
    KeepAlive(fated_proto::etcdserverpb::LeaseKeepAliveRequest),
    TimeToLive(fated_proto::etcdserverpb::LeaseTimeToLiveRequest),
    Promote(fated_proto::etcdserverpb::MemberPromoteRequest),
}

/// Input of the actor around the raft core.
#[derive(Debug)]
pub enum ConsensusInput {
    Step(raft::Message),
    Propose {
        request: RequestId,
        data: Bytes,
        kind: EntryKind,
    },
    /// Proposes only while this member is leader in this term. Otherwise the proposal is dropped.
    ProposeAsLeader {
        term: Term,
        data: Bytes,
    },
    ReadIndex {
        id: ReadId,
    },
    /// The log is durable up to this entry.
    Durable(EntryId),
    Applied {
        index: LogIndex,
    },
    ConfChange(raft::ConfChange),
    /// Latest removal that the remaining members may not have committed durably, if any.
    UnacknowledgedRemoval {
        removal: Option<LogIndex>,
    },
    /// The member stops. A leader transfers leadership to a suitable voter.
    HandOver,
    /// The backend holds everything up to `snapshot`. Log entries up to `compact` may be removed.
    Compact {
        snapshot: SnapshotMeta,
        compact: LogIndex,
    },
    /// A snapshot up to `meta` is staged.
    Restore {
        snapshot: SnapshotId,
        meta: SnapshotMeta,
        from: MemberId,
        term: Term,
    },
    Unreachable {
        peer: MemberId,
    },
    /// The process of a peer has ended.
    PeerGone {
        peer: MemberId,
    },
    /// The current process of a peer started in this term, so it can only lead later ones.
    PeerStarted {
        peer: MemberId,
        term: Term,
    },
    SnapshotDone {
        peer: MemberId,
        index: LogIndex,
        ok: bool,
    },
    /// A status call. Raft's part of the response is added, then the applier completes it.
    Status {
        call: CallId,
    },
    MoveLeader {
        call: CallId,
        to: MemberId,
    },
    /// A member change that needs the progress of all members.
    Reconfigure(Reconfigure),
}

/// Input of the actor that owns the log on disk.
#[derive(Debug)]
pub enum JournalInput {
    Append(Append),
    /// Records a snapshot. The log may then start behind `keep_after`.
    Snapshot {
        meta: SnapshotMeta,
        keep_after: LogIndex,
        then: Vec<Mail>,
    },
    /// Records a changed amnesia, together with the current term and vote.
    Amnesia {
        term: Term,
        vote: Option<MemberId>,
        amnesia: Option<raft::Amnesia>,
    },
    /// Segments whose entries all lie at or before this index may be removed.
    Remove {
        keep_after: LogIndex,
    },
    Done {
        ticket: Ticket,
        outcome: Result<DiskOutcome, DiskError>,
    },
}

/// Records to persist, and mail to deliver afterwards.
#[derive(Debug, Default)]
pub struct Append {
    /// Entries for the tail of the log. They replace all entries from the first of their indexes
    /// on.
    pub entries: Vec<Entry>,
    /// Term, vote and commit, if they changed.
    pub hard_state: Option<HardState>,
    /// Delivered once everything before it is durable.
    pub then: Vec<Mail>,
}

/// Raft's metrics at one moment.
#[derive(Clone, Copy, Debug)]
pub struct RaftStatus {
    pub term: Term,
    pub leader: Option<MemberId>,
    pub committed: LogIndex,
    pub is_learner: bool,
}

/// Input of the actor that owns the state machine.
#[derive(Debug)]
pub enum ApplierInput {
    /// Committed and locally durable entries, in order.
    Apply(Vec<Entry>),
    /// Serves these calls once `index` is applied.
    Read {
        index: LogIndex,
        calls: Vec<LocalRead>,
    },
    Status {
        call: CallId,
        raft: RaftStatus,
    },
    /// Commits the open batch, then pins the committed state under this id.
    Snapshot {
        id: SnapshotId,
    },
    /// Replaces the state by a sealed snapshot.
    Install {
        id: SnapshotId,
        meta: SnapshotMeta,
    },
    Defragment {
        call: CallId,
    },
    Done {
        ticket: Ticket,
        outcome: Result<DiskOutcome, DiskError>,
    },
    /// A call was cancelled or has expired, so its read need not continue.
    CallEnded {
        call: CallId,
    },
    /// The reset that a renewal waited for is applied.
    FinishReset {
        call: CallId,
        reset: Reset,
    },
    /// A member change to be validated.
    Reconfigure(Reconfigure),
}

/// Input of the actor that owns watch streams.
#[derive(Debug)]
pub enum WatchesInput {
    Opened {
        stream: StreamId,
        credentials: Credentials,
    },
    Item {
        stream: StreamId,
        item: StreamRequest,
    },
    Credit {
        stream: StreamId,
        bytes: u64,
    },
    Closed {
        stream: StreamId,
    },
    LeaderRequired {
        stream: StreamId,
    },
    /// Applied revisions with their events. One that was applied in slices has none.
    Revisions(Vec<(i64, Vec<fated_proto::mvccpb::Event>)>),
    Compacted,
    /// The store was replaced by a snapshot of this revision. The store itself may have advanced
    /// since.
    Installed {
        revision: i64,
    },
    Role(RoleChange),
    /// Ends every stream, because the member stops or refuses to serve. `Corrupt` also ends the
    /// streams that are opened later.
    End(ApiError),
}

/// Input of the actor that expires and checkpoints leases on the leader.
#[derive(Debug)]
pub enum LeasesInput {
    Role(RoleChange),
    /// The first entry of this term was applied.
    Term(Term),
    /// The whole state was replaced by a snapshot.
    Installed,
}

/// Input of the network actor.
#[derive(Debug)]
pub enum PeersInput {
    LinkUp {
        link: LinkId,
        peer: MemberId,
        outgoing: bool,
    },
    LinkDown {
        link: LinkId,
        reason: String,
    },
    Frame {
        link: LinkId,
        bytes: Bytes,
    },
    Raft(raft::Message),
    SnapshotChunk {
        to: MemberId,
        chunk: SnapshotChunk,
    },
    SnapshotAck {
        to: MemberId,
        ack: SnapshotAck,
    },
    StateHash {
        index: LogIndex,
        hash: u64,
    },
    Call {
        to: MemberId,
        id: u64,
        caller: Identity,
        request: PeerRequest,
    },
    Reply {
        to: MemberId,
        id: u64,
        result: Result<Response, ApiError>,
    },
    /// Message of the refill actor for one member, or for all connected ones.
    Refill {
        to: Option<MemberId>,
        body: peer::peer_message::Body,
    },
    /// The members with their peer URLs, and the removed members. Sent whenever they may have
    /// changed.
    Members {
        members: Vec<(MemberId, Vec<String>)>,
        removed: Vec<MemberId>,
    },
    /// A member change that needs the list of connected members.
    Reconfigure(Reconfigure),
}

/// Input of the actor that transfers snapshots.
#[derive(Debug)]
pub enum SnapshotsInput {
    /// A peer needs a snapshot, because its next entries are no longer in the log.
    Wanted {
        peer: MemberId,
        term: Term,
    },
    /// The applier has committed a batch for the snapshot. `meta` describes the content of the
    /// snapshot.
    Cut {
        id: SnapshotId,
        meta: SnapshotMeta,
    },
    Chunk {
        from: MemberId,
        chunk: SnapshotChunk,
    },
    Ack {
        from: MemberId,
        ack: SnapshotAck,
    },
    /// The staged snapshot was rejected, because the log is ahead of it.
    Stale {
        snapshot: SnapshotId,
    },
    /// The staged snapshot is installed.
    Installed {
        snapshot: SnapshotId,
    },
    Done {
        ticket: Ticket,
        outcome: Result<DiskOutcome, DiskError>,
    },
    Open {
        call: CallId,
    },
    Read {
        call: CallId,
        id: SnapshotId,
        cursor: Option<StoreCursor>,
    },
    Close {
        call: Option<CallId>,
        id: SnapshotId,
    },
    Role(RoleChange),
}

/// Input of the actor that compares state hashes.
#[derive(Debug)]
pub enum IntegrityInput {
    Applied {
        index: LogIndex,
        hashes: Vec<u64>,
    },
    Report {
        from: MemberId,
        index: LogIndex,
        hash: u64,
    },
    Voters(ConfState),
    Installed {
        index: LogIndex,
        hash: u64,
    },
    Tick,
}

/// Input of the actor that runs periodic maintenance of the cluster.
#[derive(Debug)]
pub enum MaintenanceInput {
    Role(RoleChange),
    /// An entry of this term is applied.
    Term(Term),
    /// One heartbeat interval has passed. On a leader, `silent` contains the members that did not
    /// respond recently.
    Tick {
        silent: BTreeSet<MemberId>,
    },
    /// A client request of this cost, in bytes, exceeded the quota.
    Refused {
        cost: u64,
    },
    /// The states of the members differ, and no majority has the same state.
    Divided,
}

/// Input of the actor that holds requests until their rejection is confirmed.
#[derive(Debug)]
pub enum RefusalsInput {
    /// Everything that was committed at the time of `FrontendInput::CatchUp` is applied, or the
    /// read barrier failed.
    CaughtUp(Result<(), ApiError>),
}

/// Input of the actor that expires unused tokens.
#[derive(Debug)]
pub enum TokensInput {
    Role(RoleChange),
    /// These tokens were issued, or used at some member.
    Used(Vec<TokenDigest>),
    /// The whole state was replaced by a snapshot.
    Installed,
}

/// Returns the kind of log entry for a command.
pub fn entry_kind(body: &command::command::Body) -> EntryKind {
    match matches!(body, command::command::Body::Auth(_)) {
        true => EntryKind::Auth,
        false => EntryKind::Normal,
    }
}

/// Encodes a command of the cluster itself for the log, with its header.
pub fn encode_command(
    request: RequestId,
    proposer: MemberId,
    body: command::command::Body,
) -> Bytes {
    encode_request(request, proposer, &Identity::Anonymous, 0, body)
}

/// Encodes a client's command for the log. The header contains the identity of the client, and the
/// time if it is recorded.
pub fn encode_request(
    request: RequestId,
    proposer: MemberId,
    identity: &Identity,
    written_at: i64,
    body: command::command::Body,
) -> Bytes {
    apply::envelope::encode(
        &with_header(request, proposer, identity, written_at, body),
        None,
    )
}

/// Returns a command with the header that `encode_request` describes.
pub(super) fn with_header(
    request: RequestId,
    proposer: MemberId,
    identity: &Identity,
    written_at: i64,
    body: command::command::Body,
) -> command::Command {
    command::Command {
        request_id: request.get(),
        proposer: proposer.get(),
        written_at,
        body: Some(body),
        ..apply::identity::command_of(identity)
    }
}

/// Encodes a change of the member set for the log.
pub fn encode_change(
    request: RequestId,
    proposer: MemberId,
    change: command::ConfChangeCommand,
) -> Bytes {
    let command = command::ConfChangeCommand {
        request_id: request.get(),
        proposer: proposer.get(),
        ..change
    };
    prost::Message::encode_to_vec(&command).into()
}
