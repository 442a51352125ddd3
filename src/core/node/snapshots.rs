//! The actor that transfers snapshots of the whole state: to members that lag behind the log, from
//! the leader, and to clients that make a backup.
//!
//! A transfer to a member has these steps:
//! 1. Raft needs entries for the peer that are no longer in the log, and consensus sends `Wanted`.
//! 2. The applier commits its open batch and returns the position of the snapshot (`Cut`).
//!    `SnapshotOpen` pins that state.
//! 3. The sender reads and sends chunks. The receiver writes them to a staged snapshot beside its
//!    live store, and makes it durable (`StageSeal`).
//! 4. The receiver's raft core accepts the snapshot, or rejects it if the log is ahead (`Stale`).
//! 5. The journal writes a snapshot record. Once it is durable, the applier replaces its state by
//!    the staged snapshot (`StageInstall`).
//!
//! A crash between two steps leaves either the old state or the new one. At boot, a sealed snapshot
//! is installed if the snapshot record in the log names it, and dropped otherwise. Backups for
//! clients consist of pinning a state, reading it and releasing it.
//!
//! Inputs: `SnapshotsInput`. Timers: retransmission of unacknowledged chunks, and the end of
//! transfers without progress.
//! Invariants:
//! - Chunks of a snapshot are staged in order, each once. The receiver acknowledges the next
//!   sequence number it needs, so a transfer continues after a lost link.
//! - A snapshot is sealed only if its last entry is the one that its chunks announce.
//! - At most `SNAPSHOT_CHUNKS_INFLIGHT_MAX` chunks of a transfer are in memory.
//! - The sender repeats the last chunk until the snapshot is installed. If the receiver restarts
//!   between the last chunk and the installation, its response to the repeated chunk reveals that.

mod chunks;
mod incoming;
mod metrics;
#[cfg(test)]
mod tests;
mod wire;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use fated_proto::fated::peer::{SnapshotAck, SnapshotChunk};

use self::{incoming::IncomingTransfer, metrics::SnapshotMetrics};
use super::{
    mail::{ApplierInput, ConsensusInput, FrontendInput, Mail, PeersInput, SnapshotsInput},
    ticket::{TicketOwner, Tickets},
};
use crate::{
    bound,
    kernel::{
        ApiError, CallId, Context, DiskError, DiskErrorKind, DiskOp, DiskOutcome, Effect, Fault,
        Instant, MemberId, Response, SnapshotId, StoreCursor, Term, Ticket,
        effect::{Caller, LogLevel, LogLine},
        limits,
    },
    raft::{RoleChange, SnapshotMeta},
};

/// Interval after which unacknowledged chunks are first sent again.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// Longest such interval. A link of 256 KiB/s transfers a frame of the maximum size in it.
const RESEND_INTERVAL_MAX: Duration = Duration::from_secs(2);
// Otherwise each frame on such a link would cause a copy of the whole window.
const _: () =
    assert!(limits::SNAPSHOT_FRAME_BYTES_MAX as u64 <= 256 * 1024 * RESEND_INTERVAL_MAX.as_secs());
/// Time without an acknowledgment after which a transfer is aborted. Raft requests a new one if the
/// peer still needs it.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

fn transfer_timeout() -> Duration {
    let millis = TRANSFER_TIMEOUT.as_millis() as u64;
    Duration::from_millis(bound!("snapshot timeout_ms", millis))
}

/// The actor that transfers snapshots.
#[derive(Debug)]
pub struct Snapshots {
    tickets: Tickets,
    next_id: SnapshotId,
    jobs: BTreeMap<Ticket, SnapshotJob>,
    /// Snapshots that wait for the applier's commit, then for being pinned.
    opening: BTreeMap<SnapshotId, SnapshotConsumer>,
    /// Snapshots pinned for clients, with the time of pinning.
    pinned: BTreeMap<SnapshotId, Instant>,
    outgoing: BTreeMap<MemberId, OutgoingTransfer>,
    incoming: Option<IncomingTransfer>,
    is_leader: bool,
    metrics: SnapshotMetrics,
}

#[derive(Debug)]
enum SnapshotJob {
    Opened(SnapshotId),
    ReadForClient(CallId),
    ReadForPeer(MemberId, SnapshotId),
    Staged(SnapshotId),
    Sealed(SnapshotId),
    Ignored,
}

#[derive(Debug)]
enum SnapshotConsumer {
    Client(CallId),
    Peer(MemberId),
}

/// An outgoing transfer to a peer.
#[derive(Debug)]
struct OutgoingTransfer {
    id: SnapshotId,
    term: Term,
    meta: SnapshotMeta,
    opened: bool,
    cursor: Option<StoreCursor>,
    reading: bool,
    read_all: bool,
    next_sequence: u64,
    /// Bytes that were read and are in no chunk yet. `None` if the next chunk needs a read.
    unsent: Option<Bytes>,
    /// Unacknowledged chunks, in order. The last chunk of the snapshot stays until it is installed.
    window: VecDeque<SnapshotChunk>,
    /// Doubles with each retransmission. At a fixed interval, the duplicates could fill a slow link
    /// and delay the next acknowledgment, which would cause further duplicates.
    resend_interval: Duration,
    resend_at: Instant,
    abort_at: Instant,
}

impl Default for Snapshots {
    fn default() -> Self {
        Self {
            tickets: Tickets::new(TicketOwner::Snapshots),
            next_id: SnapshotId::ZERO,
            jobs: BTreeMap::new(),
            opening: BTreeMap::new(),
            pinned: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            incoming: None,
            is_leader: false,
            metrics: SnapshotMetrics::default(),
        }
    }
}

impl Snapshots {
    /// Handles one input.
    pub fn on_input(&mut self, input: SnapshotsInput, cx: &mut Context<'_, Mail>) {
        match input {
            SnapshotsInput::Wanted { peer, term } => self.start_outgoing(peer, term, cx),
            SnapshotsInput::Cut { id, meta } => self.on_cut(id, meta, cx),
            SnapshotsInput::Chunk { from, chunk } => self.on_chunk(from, chunk, cx),
            SnapshotsInput::Ack { from, ack } => self.on_ack(from, &ack, cx),
            SnapshotsInput::Stale { snapshot } => self.on_stale(snapshot, cx),
            SnapshotsInput::Installed { snapshot } => self.on_installed(snapshot, cx),
            SnapshotsInput::Done { ticket, outcome } => self.on_done(ticket, outcome, cx),
            SnapshotsInput::Open { call } => self.on_open(call, cx),
            SnapshotsInput::Read { call, id, cursor } => self.on_read(call, id, cursor, cx),
            SnapshotsInput::Close { call, id } => self.on_close(call, id, cx),
            SnapshotsInput::Role(role) => self.on_role(role, cx),
        }
    }

    fn allocate_id(&mut self) -> SnapshotId {
        self.next_id = self.next_id.next();
        self.next_id
    }

    fn submit(&mut self, job: SnapshotJob, op: DiskOp, cx: &mut Context<'_, Mail>) {
        let ticket = self.tickets.issue();
        self.jobs.insert(ticket, job);
        cx.emit(Effect::Disk { ticket, op });
    }

    // ---- transfers to a peer ----

    fn start_outgoing(&mut self, peer: MemberId, term: Term, cx: &mut Context<'_, Mail>) {
        if self.outgoing.contains_key(&peer) {
            return;
        }
        let id = self.allocate_id();
        self.opening.insert(id, SnapshotConsumer::Peer(peer));
        let outgoing = OutgoingTransfer {
            id,
            term,
            meta: SnapshotMeta::default(),
            opened: false,
            cursor: None,
            reading: false,
            read_all: false,
            next_sequence: 0,
            unsent: None,
            window: VecDeque::new(),
            resend_interval: RESEND_INTERVAL,
            resend_at: cx.now.after(RESEND_INTERVAL),
            abort_at: cx.now.after(transfer_timeout()),
        };
        self.outgoing.insert(peer, outgoing);
        self.metrics.on_send(peer, cx.now);
        cx.send(Mail::Applier(ApplierInput::Snapshot { id }));
    }

    fn on_cut(&mut self, id: SnapshotId, meta: SnapshotMeta, cx: &mut Context<'_, Mail>) {
        match self.opening.get(&id) {
            Some(SnapshotConsumer::Peer(peer)) => match self.outgoing.get_mut(peer) {
                Some(outgoing) if outgoing.id == id => outgoing.meta = meta,
                Some(_) | None => {
                    self.opening.remove(&id);
                    return;
                }
            },
            Some(SnapshotConsumer::Client(_)) => {}
            None => return,
        }
        self.submit(SnapshotJob::Opened(id), DiskOp::SnapshotOpen { id }, cx);
    }

    fn on_opened(&mut self, id: SnapshotId, bytes_estimate: u64, cx: &mut Context<'_, Mail>) {
        match self.opening.remove(&id) {
            Some(SnapshotConsumer::Client(call)) => {
                self.pinned.insert(id, cx.now);
                let result = Ok(Response::SnapshotOpened { id, bytes_estimate });
                cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
            }
            Some(SnapshotConsumer::Peer(peer)) => {
                if let Some(outgoing) = self
                    .outgoing
                    .get_mut(&peer)
                    .filter(|transfer| transfer.id == id)
                {
                    outgoing.opened = true;
                    log_transfer(cx, "sending database snapshot", peer, &outgoing.meta);
                    self.read_next_chunk(peer, cx);
                } else {
                    self.submit(SnapshotJob::Ignored, DiskOp::SnapshotClose { id }, cx);
                }
            }
            None => self.submit(SnapshotJob::Ignored, DiskOp::SnapshotClose { id }, cx),
        }
    }

    /// Sends the bytes that were read and reads the next ones, until the window is full.
    fn read_next_chunk(&mut self, peer: MemberId, cx: &mut Context<'_, Mail>) {
        let Some(outgoing) = self.outgoing.get_mut(&peer) else {
            return;
        };
        while outgoing.has_room()
            && let Some(chunk) = outgoing.next_chunk()
        {
            cx.send(Mail::Peers(PeersInput::SnapshotChunk { to: peer, chunk }));
        }
        if !outgoing.opened || outgoing.reading || outgoing.read_all || !outgoing.has_room() {
            return;
        }
        outgoing.reading = true;
        let op = DiskOp::SnapshotRead {
            id: outgoing.id,
            cursor: outgoing.cursor.clone(),
            bytes_max: bound!(limits::SNAPSHOT_CHUNK_BYTES),
        };
        let job = SnapshotJob::ReadForPeer(peer, outgoing.id);
        self.submit(job, op, cx);
    }

    fn on_peer_chunk(
        &mut self,
        peer: MemberId,
        id: SnapshotId,
        data: Bytes,
        next: Option<StoreCursor>,
        cx: &mut Context<'_, Mail>,
    ) {
        let Some(outgoing) = self
            .outgoing
            .get_mut(&peer)
            .filter(|transfer| transfer.id == id)
        else {
            return;
        };
        outgoing.reading = false;
        outgoing.read_all = next.is_none();
        outgoing.cursor = next;
        outgoing.unsent = Some(data);
        self.read_next_chunk(peer, cx);
    }

    fn on_ack(&mut self, from: MemberId, ack: &SnapshotAck, cx: &mut Context<'_, Mail>) {
        let Some(outgoing) = self.outgoing.get_mut(&from) else {
            return;
        };
        if outgoing.id.get() != ack.snapshot_id || outgoing.term.get() != ack.term {
            return;
        }
        if ack.installed || ack.failed {
            self.finish_outgoing(from, ack.installed, cx);
            return;
        }
        // The last chunk is kept: resending it reveals a receiver that crashed before installing.
        while outgoing
            .window
            .front()
            .is_some_and(|chunk| chunk.sequence < ack.next_sequence && !chunk.last)
        {
            outgoing.window.pop_front();
        }
        // Acknowledgments of duplicates count too: the missing chunks may be queued behind them.
        outgoing.resend_at = cx.now.after(outgoing.resend_interval);
        // The receiver is alive and has the transfer. Installing a large snapshot can take long.
        outgoing.abort_at = cx.now.after(transfer_timeout());
        self.read_next_chunk(from, cx);
    }

    /// Resets the interval of retransmissions, because a new link has no duplicates in its queue.
    pub(super) fn on_link_changed(&mut self, peer: MemberId, now: Instant) {
        if let Some(outgoing) = self.outgoing.get_mut(&peer) {
            outgoing.resend_interval = RESEND_INTERVAL;
            outgoing.resend_at = outgoing.resend_at.min(now.after(RESEND_INTERVAL));
        }
    }

    fn finish_outgoing(&mut self, peer: MemberId, ok: bool, cx: &mut Context<'_, Mail>) {
        let Some(outgoing) = self.outgoing.remove(&peer) else {
            return;
        };
        self.metrics.on_sent(peer, ok, cx.now);
        if outgoing.opened {
            self.submit(
                SnapshotJob::Ignored,
                DiskOp::SnapshotClose { id: outgoing.id },
                cx,
            );
        }
        if ok {
            log_transfer(cx, "sent database snapshot", peer, &outgoing.meta);
        }
        let index = outgoing.meta.id.index;
        cx.send(Mail::Consensus(ConsensusInput::SnapshotDone {
            peer,
            index,
            ok,
        }));
    }

    fn on_role(&mut self, role: RoleChange, cx: &mut Context<'_, Mail>) {
        let was_leader =
            std::mem::replace(&mut self.is_leader, role.role == crate::raft::Role::Leader);
        if was_leader && !self.is_leader {
            let peers: Vec<_> = self.outgoing.keys().copied().collect();
            for peer in peers {
                self.finish_outgoing(peer, false, cx);
            }
        }
    }

    // ---- backups for clients ----

    fn on_open(&mut self, call: CallId, cx: &mut Context<'_, Mail>) {
        if self.pinned.len() + self.opening.len() >= bound!(limits::SNAPSHOTS_OPEN_MAX) {
            let result = Err(ApiError::TooManyRequests);
            cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
            return;
        }
        let id = self.allocate_id();
        self.opening.insert(id, SnapshotConsumer::Client(call));
        cx.send(Mail::Applier(ApplierInput::Snapshot { id }));
    }

    fn on_read(
        &mut self,
        call: CallId,
        id: SnapshotId,
        cursor: Option<StoreCursor>,
        cx: &mut Context<'_, Mail>,
    ) {
        if !self.pinned.contains_key(&id) {
            let result = Err(ApiError::Canceled);
            cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
            return;
        }
        let op = DiskOp::SnapshotRead {
            id,
            cursor,
            bytes_max: bound!(limits::SNAPSHOT_READ_BYTES),
        };
        self.submit(SnapshotJob::ReadForClient(call), op, cx);
    }

    fn on_close(&mut self, call: Option<CallId>, id: SnapshotId, cx: &mut Context<'_, Mail>) {
        if let Some(since) = self.pinned.remove(&id) {
            self.metrics.on_backup(cx.now.since(since));
            self.submit(SnapshotJob::Ignored, DiskOp::SnapshotClose { id }, cx);
        }
        if let Some(call) = call {
            let result = Ok(Response::SnapshotClosed);
            cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
        }
    }

    // ---- completions and timers ----

    fn on_done(
        &mut self,
        ticket: Ticket,
        outcome: Result<DiskOutcome, DiskError>,
        cx: &mut Context<'_, Mail>,
    ) {
        let job = self
            .jobs
            .remove(&ticket)
            .expect("completion of an unknown snapshot operation");
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) => return self.on_failed(&job, error, cx),
        };
        match (job, outcome) {
            (SnapshotJob::Opened(id), DiskOutcome::SnapshotOpened { bytes_estimate }) => {
                self.on_opened(id, bytes_estimate, cx);
            }
            (SnapshotJob::ReadForClient(call), DiskOutcome::SnapshotChunk { data, next }) => {
                let result = Ok(Response::SnapshotChunk { data, next });
                cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
            }
            (SnapshotJob::ReadForPeer(peer, id), DiskOutcome::SnapshotChunk { data, next }) => {
                self.on_peer_chunk(peer, id, data, next, cx);
            }
            (SnapshotJob::Staged(id), _) => self.on_staged(id, cx),
            (SnapshotJob::Sealed(id), _) => self.on_sealed(id, cx),
            (SnapshotJob::Ignored, _) => {}
            (job, outcome) => unreachable!("{job:?} completed with {outcome:?}"),
        }
    }

    /// Handles a failed disk operation. A damaged incoming snapshot is requested again, and a
    /// device error halts the member.
    fn on_failed(&mut self, job: &SnapshotJob, error: DiskError, cx: &mut Context<'_, Mail>) {
        match (job, error.kind) {
            (
                SnapshotJob::Staged(id) | SnapshotJob::Sealed(id),
                DiskErrorKind::Corrupt | DiskErrorKind::Missing,
            ) => {
                self.on_damaged(*id, cx);
            }
            (SnapshotJob::ReadForClient(call), DiskErrorKind::Missing) => {
                let result = Err(ApiError::Canceled);
                cx.send(Mail::Frontend(FrontendInput::Answer {
                    call: *call,
                    result,
                }));
            }
            (SnapshotJob::ReadForPeer(peer, id), DiskErrorKind::Missing) => {
                if self
                    .outgoing
                    .get(peer)
                    .is_some_and(|transfer| transfer.id == *id)
                {
                    self.finish_outgoing(*peer, false, cx);
                }
            }
            (SnapshotJob::Ignored, DiskErrorKind::Missing) => {}
            (_, _) => cx.emit(Effect::Halt(Fault::Disk(error))),
        }
    }

    /// Returns the time of the next retransmission or abort.
    pub fn deadline(&self) -> Option<Instant> {
        self.outgoing
            .values()
            .map(|outgoing| outgoing.resend_at.min(outgoing.abort_at))
            .chain(self.incoming_deadline())
            .min()
    }

    /// Resends unacknowledged chunks, and aborts transfers without any acknowledgment or chunk.
    pub fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        if self.incoming_deadline().is_some_and(|at| at <= cx.now) {
            self.abort_incoming(cx);
        }
        let mut timed_out = Vec::new();
        for (peer, outgoing) in &mut self.outgoing {
            if outgoing.abort_at <= cx.now {
                timed_out.push(*peer);
            } else if outgoing.resend_at <= cx.now {
                if !outgoing.window.is_empty() {
                    let interval_max = RESEND_INTERVAL_MAX.min(transfer_timeout() / 4);
                    let doubled = (2 * outgoing.resend_interval).min(interval_max);
                    outgoing.resend_interval = doubled.max(RESEND_INTERVAL);
                }
                outgoing.resend_at = cx.now.after(outgoing.resend_interval);
                for chunk in &outgoing.window {
                    let chunk = chunk.clone();
                    cx.send(Mail::Peers(PeersInput::SnapshotChunk { to: *peer, chunk }));
                }
            }
        }
        for peer in timed_out {
            self.finish_outgoing(peer, false, cx);
        }
    }

    /// Returns true if no transfer and no disk operation is open.
    pub(super) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
            && self.opening.is_empty()
            && self.outgoing.is_empty()
            && self.incoming.is_none()
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        for outgoing in self.outgoing.values() {
            assert!(
                outgoing.window.len() as u64 <= bound!(limits::SNAPSHOT_CHUNKS_INFLIGHT_MAX),
                "too many snapshot chunks in flight"
            );
        }
    }
}

#[track_caller]
fn log_transfer(cx: &mut Context<'_, Mail>, message: &str, peer: MemberId, meta: &SnapshotMeta) {
    cx.emit(Effect::Log(LogLine {
        level: LogLevel::Info,
        caller: Caller::here(),
        message: message.to_owned(),
        fields: vec![
            ("remote-peer-id", format!("{:x}", peer.get())),
            ("snapshot-index", meta.id.index.to_string()),
        ],
    }));
}
