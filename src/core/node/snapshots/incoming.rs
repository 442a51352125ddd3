//! Receives a snapshot from the leader, and stages it until Raft accepts or rejects it.

use std::collections::BTreeMap;

use bytes::Bytes;
use fated_proto::fated::peer::{SnapshotAck, SnapshotChunk};

use super::{SnapshotJob, Snapshots, log_transfer, transfer_timeout, wire::meta_from_wire};
use crate::{
    backend::stream::StreamTail,
    kernel::{Context, DiskOp, Instant, LogIndex, MemberId, SnapshotId, Term, limits},
    node::mail::{ConsensusInput, Mail, PeersInput},
    raft::SnapshotMeta,
};

/// An incoming transfer.
#[derive(Debug)]
pub(super) struct IncomingTransfer {
    from: MemberId,
    /// The sender's id of the snapshot, and the sender's term.
    remote: (u64, u64),
    local: SnapshotId,
    meta: SnapshotMeta,
    /// Sequence number of the next chunk to accept.
    next_sequence: u64,
    /// Data of the chunks that have arrived before that one, and whether each is the last.
    early: BTreeMap<u64, (Bytes, bool)>,
    /// Number of chunks written to the staged snapshot.
    staged: u64,
    tail: StreamTail,
    sealed: bool,
    last_chunk_at: Instant,
}

impl Snapshots {
    /// Returns the last index of the snapshot that is arriving or not installed yet.
    pub(in crate::node) fn incoming_index(&self) -> Option<LogIndex> {
        self.incoming.as_ref().map(|it| it.meta.id.index)
    }

    pub(super) fn on_chunk(
        &mut self,
        from: MemberId,
        chunk: SnapshotChunk,
        cx: &mut Context<'_, Mail>,
    ) {
        let Some(meta) = chunk.meta.as_ref().and_then(meta_from_wire) else {
            return;
        };
        let remote = (chunk.snapshot_id, chunk.term);
        let known = self
            .incoming
            .as_ref()
            .is_some_and(|incoming| incoming.from == from && incoming.remote == remote);
        if !known {
            let busy = self
                .incoming
                .as_ref()
                .is_some_and(|incoming| incoming.sealed);
            // The sealed snapshot is being installed. The next transfer has to wait for that.
            if busy {
                return;
            }
            // This member restarted and lost the beginning, so the sender has to start over.
            if chunk.sequence != 0 {
                let (snapshot_id, term) = remote;
                let ack = SnapshotAck {
                    snapshot_id,
                    term,
                    failed: true,
                    ..Default::default()
                };
                cx.send(Mail::Peers(PeersInput::SnapshotAck { to: from, ack }));
                return;
            }
            self.start_incoming(from, remote, meta, cx);
        }
        let Some(incoming) = &mut self.incoming else {
            return;
        };
        incoming.last_chunk_at = cx.now;
        // An early chunk is kept, because the sender would repeat it only after `RESEND_INTERVAL`.
        let (next, window) = (incoming.next_sequence, limits::SNAPSHOT_CHUNKS_INFLIGHT_MAX);
        let is_next = !incoming.sealed && chunk.sequence == next;
        if !incoming.sealed && (next..next + window).contains(&chunk.sequence) {
            (incoming.early).insert(chunk.sequence, (chunk.data, chunk.last));
        }
        if !is_next {
            // The acknowledgment contains the sequence number to continue with.
            return self.ack(cx);
        }
        while let Some(incoming) = self.incoming.as_mut().filter(|it| !it.sealed)
            && let Some((data, is_last)) = incoming.early.remove(&incoming.next_sequence)
        {
            incoming.next_sequence += 1;
            incoming.sealed = is_last;
            incoming.tail.push(&data);
            let id = incoming.local;
            // Raft restarts its log at the announced position, which cannot be undone. Earlier
            // versions could announce a wrong one. `StageSeal` rejects a missing trailer.
            if is_last
                && let Some(trailer) = incoming.tail.trailer()
                && trailer.consistent != incoming.meta.id
            {
                return self.on_damaged(id, cx);
            }
            self.submit(SnapshotJob::Staged(id), DiskOp::StageWrite { id, data }, cx);
            if is_last {
                self.submit(SnapshotJob::Sealed(id), DiskOp::StageSeal { id }, cx);
            }
        }
    }

    fn start_incoming(
        &mut self,
        from: MemberId,
        remote: (u64, u64),
        meta: SnapshotMeta,
        cx: &mut Context<'_, Mail>,
    ) {
        self.abort_incoming(cx);
        let local = self.allocate_id();
        log_transfer(cx, "receiving database snapshot", from, &meta);
        self.metrics.on_receive(from, cx.now);
        self.incoming = Some(IncomingTransfer {
            from,
            remote,
            local,
            meta,
            next_sequence: 0,
            early: BTreeMap::new(),
            staged: 0,
            tail: StreamTail::default(),
            sealed: false,
            last_chunk_at: cx.now,
        });
        self.submit(SnapshotJob::Ignored, DiskOp::StageOpen { id: local }, cx);
    }

    fn ack(&mut self, cx: &mut Context<'_, Mail>) {
        if let Some(incoming) = &self.incoming {
            send_ack(incoming, TransferStatus::InProgress, cx);
        }
    }

    pub(super) fn on_staged(&mut self, id: SnapshotId, cx: &mut Context<'_, Mail>) {
        if let Some(incoming) = self
            .incoming
            .as_mut()
            .filter(|transfer| transfer.local == id)
        {
            incoming.staged += 1;
            self.ack(cx);
        }
    }

    pub(super) fn on_sealed(&mut self, id: SnapshotId, cx: &mut Context<'_, Mail>) {
        if let Some(incoming) = self
            .incoming
            .as_ref()
            .filter(|transfer| transfer.local == id)
        {
            self.metrics.on_received(incoming.from, true, cx.now);
            cx.send(Mail::Consensus(ConsensusInput::Restore {
                snapshot: id,
                meta: incoming.meta.clone(),
                from: incoming.from,
                term: Term::new(incoming.remote.1),
            }));
        }
    }

    /// Drops a staged snapshot that is no longer needed, because the log is ahead of it.
    pub(super) fn on_stale(&mut self, id: SnapshotId, cx: &mut Context<'_, Mail>) {
        if let Some(incoming) = self.incoming.take_if(|transfer| transfer.local == id) {
            self.submit(SnapshotJob::Ignored, DiskOp::StageDrop { id }, cx);
            send_ack(&incoming, TransferStatus::Installed, cx);
        }
    }

    pub(super) fn on_installed(&mut self, id: SnapshotId, cx: &mut Context<'_, Mail>) {
        if let Some(incoming) = self.incoming.take_if(|transfer| transfer.local == id) {
            send_ack(&incoming, TransferStatus::Installed, cx);
        }
    }

    /// Drops a snapshot that has failed its checks. The leader then sends another one.
    pub(super) fn on_damaged(&mut self, id: SnapshotId, cx: &mut Context<'_, Mail>) {
        if let Some(incoming) = self.incoming.as_ref().filter(|it| it.local == id) {
            let message = "refused a damaged snapshot";
            log_transfer(cx, message, incoming.from, &incoming.meta);
            send_ack(incoming, TransferStatus::Failed, cx);
            self.abort_incoming(cx);
        }
    }

    /// Returns the time at which the sender of an incomplete snapshot has certainly aborted it.
    pub(super) fn incoming_deadline(&self) -> Option<Instant> {
        let incoming = self.incoming.as_ref().filter(|it| !it.sealed)?;
        Some(incoming.last_chunk_at.after(2 * transfer_timeout()))
    }

    /// Ends the transfer, if there is one, and frees its space on the disk.
    pub(super) fn abort_incoming(&mut self, cx: &mut Context<'_, Mail>) {
        if let Some(IncomingTransfer { from, local, .. }) = self.incoming.take() {
            self.metrics.on_received(from, false, cx.now);
            self.submit(SnapshotJob::Ignored, DiskOp::StageDrop { id: local }, cx);
        }
    }
}

/// State of an incoming transfer, as reported to the sender.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TransferStatus {
    InProgress,
    Installed,
    Failed,
}

fn send_ack(incoming: &IncomingTransfer, status: TransferStatus, cx: &mut Context<'_, Mail>) {
    let next_sequence = match status {
        TransferStatus::InProgress => incoming.staged,
        TransferStatus::Installed => incoming.next_sequence,
        TransferStatus::Failed => 0,
    };
    let (snapshot_id, term) = incoming.remote;
    let ack = SnapshotAck {
        snapshot_id,
        term,
        next_sequence,
        installed: status == TransferStatus::Installed,
        failed: status == TransferStatus::Failed,
    };
    cx.send(Mail::Peers(PeersInput::SnapshotAck {
        to: incoming.from,
        ack,
    }));
}
