//! Checks that snapshot transfers make progress.
//!
//! A leader that sends no entries to a member because it needs a snapshot must deliver that
//! snapshot. While both members run, reach each other and have working disks, there must be
//! progress: a new chunk, a new acknowledgement, a new attempt, or the end of the transfer. No
//! progress for [`TIMEOUT`] is a violation, even if a later attempt could succeed. The leader does not
//! abort a transfer that the receiver acknowledges, however long it takes, and keeps the entries
//! that the receiver needs afterwards.
//!
//! Invariants:
//! - Any fault of either member, or between them, restarts the timeout. An injected fault is
//!   therefore never attributed to the members.
//! - A repeated chunk or acknowledgement is not progress.

use bytes::Bytes;
use fated_core::{
    kernel::{LogIndex, MemberId, bound},
    node::{
        Node,
        wire::{self, Frame},
    },
    raft::{Entry, ProgressState, ProgressView, Raft, Role},
};
use fated_proto::fated::peer::peer_message::Body;

use super::{FrameInTransit, Network};
use crate::{
    device::store::Store,
    observe::guarantees::{LOG_IS_KEPT, TRANSFERS_ARE_FINISHED},
    plan::{
        circumstances::sizes::TRANSFER_TIMEOUT_MS,
        faults::{Fault, FaultKind},
    },
    world::{
        env::Environment,
        hosts::{Hosts, member::SimMember},
    },
};

/// Maximum time without progress, in nanoseconds. Allows three retransmissions.
const TIMEOUT: u64 = 5_000_000_000;
/// Maximum backlog of an I/O queue or link after a fault has ended, in nanoseconds.
const BACKLOG_NANOS_MAX: u64 = 500_000_000;

/// Position of a transfer: term, snapshot ID and next chunk.
type TransferPosition = (u64, u64, u64);

#[derive(Default, Debug)]
pub(super) struct Transfer {
    /// Time of the last progress or fault.
    since: u64,
    /// Run numbers of both members.
    incarnations: (u64, u64),
    sent: TransferPosition,
    acknowledged: TransferPosition,
    began_at: u64,
    /// Time of the first chunk of the current attempt.
    attempt_at: u64,
    /// Entry before the log of the leader when the transfer began. The receiver lacks it.
    first: LogIndex,
    /// Last index of the leader's log, and the size in memory of its entries after `first`.
    kept: (LogIndex, u64),
    /// Arrival of the last acknowledgement of the current attempt at the leader.
    acknowledged_at: Option<u64>,
    /// Whether the receiver has reported the end of an attempt.
    has_ended: bool,
}

impl Network {
    /// Restarts the timeouts of a leader that was paused. Transfers are checked after its turns,
    /// and it had none meanwhile.
    pub fn restart_transfer_timeouts(&mut self, leader: usize, now: u64) {
        let of_leader =
            |((from, _), transfer): (&(usize, usize), _)| (*from == leader).then_some(transfer);
        for transfer in self.transfers.iter_mut().filter_map(of_leader) {
            transfer.since = now;
        }
    }

    /// Checks the transfers of a leader after its turn.
    pub fn check_transfers(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        node: &Node<Store>,
    ) {
        let leads = node.raft().role() == Role::Leader;
        let needs = |view: &ProgressView| leads && view.state == ProgressState::Snapshot;
        let position = |id: MemberId| hosts.iter().position(|member| member.id == id);
        let progress = node.raft().progress();
        let waiting = progress.filter(|(_, view)| needs(view));
        let waiting: Vec<usize> = waiting.filter_map(|(id, _)| position(id)).collect();
        let (now, first) = (env.now(), node.raft().first().index);
        let pending = &mut self.transfers;
        let is_over = |(from, to): &(usize, usize)| *from == at && !waiting.contains(to);
        let over: Vec<_> = pending.keys().copied().filter(is_over).collect();
        for (key, mut transfer) in over.iter().filter_map(|key| pending.remove_entry(key)) {
            let is_receiver = |(id, _): &(MemberId, ProgressView)| *id == hosts[key.1].id;
            if leads && let Some((_, view)) = node.raft().progress().find(is_receiver) {
                // The receiver's log can report the snapshot before its acknowledgement does.
                transfer.has_ended |=
                    view.matched >= transfer.first || view.state != ProgressState::Probe;
                transfer.check_end(env, &hosts[at], node.raft().term().get());
            }
        }
        for to in waiting {
            let incarnations = (hosts[at].boot, hosts[to].boot);
            let healthy = self.may_transfer(env, hosts, at, to);
            let transfer = self.transfers.entry((at, to)).or_insert(Transfer {
                since: now,
                incarnations,
                began_at: now,
                first,
                kept: (first, 0),
                ..Transfer::default()
            });
            if !transfer.keeps_log(node.raft()) {
                let message = format!(
                    "{:x?} compacts its log up to {first} while it sends a snapshot to {:x?}",
                    hosts[at].id, hosts[to].id,
                );
                env.fail_guarantee(LOG_IS_KEPT, message);
            }
            if !healthy || transfer.incarnations != incarnations {
                transfer.since = now;
                transfer.incarnations = incarnations;
            } else if now > transfer.since + TIMEOUT {
                let message = format!(
                    "{:x?} needs a snapshot from {:x?}, without progress since {} (sent {:?}, \
                     acknowledged {:?})",
                    hosts[to].id,
                    hosts[at].id,
                    transfer.since,
                    transfer.sent,
                    transfer.acknowledged,
                );
                return env.fail_guarantee("a snapshot on its way gets on", message);
            }
        }
    }

    /// Records a snapshot frame that a member sends, or that the network then drops. A loss is a
    /// fault between the members, unless the receiver first needs an earlier chunk.
    pub(super) fn record_transfer(&mut self, now: u64, frame: &FrameInTransit, is_lost: bool) {
        let (from, to, pending) = (frame.from, frame.to, &mut self.transfers);
        if !pending.contains_key(&(from, to)) && !pending.contains_key(&(to, from)) {
            return;
        }
        let Some(Frame::Peer(message)) = wire::decode(frame.bytes.clone()) else {
            return;
        };
        let (key, is_sent, position) = match message.body {
            Some(Body::SnapshotChunk(chunk)) => {
                let position = (chunk.term, chunk.snapshot_id, chunk.sequence + 1);
                ((from, to), true, position)
            }
            Some(Body::SnapshotAck(ack)) => {
                let position = (ack.term, ack.snapshot_id, ack.next_sequence);
                ((to, from), false, position)
            }
            _ => return,
        };
        let Some(transfer) = pending.get_mut(&key) else {
            return;
        };
        if is_sent && position.2 == 1 && position > transfer.sent {
            transfer.attempt_at = now;
        }
        let (term, id, next) = transfer.acknowledged;
        let attempt_so_far = (term, id, 0)..=(term, id, next + 1);
        if is_lost && (position.2 <= 1 || attempt_so_far.contains(&position)) {
            transfer.since = now;
        }
        let farthest = match is_sent {
            true => &mut transfer.sent,
            false => &mut transfer.acknowledged,
        };
        if position > *farthest {
            *farthest = position;
            transfer.since = now;
        }
    }

    /// Records a snapshot acknowledgement that arrives at a leader.
    pub fn record_delivered_ack(
        &mut self,
        env: &Environment,
        from: usize,
        to: usize,
        bytes: &Bytes,
    ) {
        if let Some(transfer) = self.transfers.get_mut(&(to, from))
            && let Some(Frame::Peer(message)) = wire::decode(bytes.clone())
            && let Some(Body::SnapshotAck(ack)) = message.body
        {
            transfer.has_ended |= ack.installed || ack.failed;
            if (ack.term, ack.snapshot_id) == (transfer.sent.0, transfer.sent.1) {
                transfer.acknowledged_at = Some(env.now());
            }
        }
    }

    /// Returns true if both members work normally and reach each other without backlog.
    fn may_transfer(&self, env: &Environment, hosts: &Hosts, one: usize, other: usize) -> bool {
        let limit = env.now() + BACKLOG_NANOS_MAX;
        let is_reachable = |from, to| self.is_reachable(from, to, limit);
        self.is_unimpaired(env, hosts, one)
            && self.is_unimpaired(env, hosts, other)
            && is_reachable(one, other)
            && is_reachable(other, one)
    }

    /// Returns true if a member is running, and neither its disk nor its network is impaired.
    pub fn is_unimpaired(&self, env: &Environment, hosts: &Hosts, at: usize) -> bool {
        let member = &hosts[at];
        member.up
            && member.paused == 0
            && !member.terminating
            && !self.bandwidth_limits.contains_key(&at)
            && member.disk_slowdown == 1
            && member.is_disk_ready_by(env.now() + BACKLOG_NANOS_MAX)
    }
}

impl Transfer {
    /// Counts the new entries of the leader. Returns false if it has compacted its log although the
    /// entries were within their limit.
    fn keeps_log(&mut self, raft: &Raft) -> bool {
        let (counted, bytes) = &mut self.kept;
        if raft.first().index > self.first {
            return *bytes > fated_core::bound!(limits::LOG_BYTES_MAX);
        }
        let last = raft.last().index;
        if *counted < last {
            let entries = raft.entries(counted.next(), last, usize::MAX);
            let size = |entry: &Entry| (size_of::<Entry>() + entry.data.len()) as u64;
            *bytes += entries.iter().map(size).sum::<u64>();
            *counted = last;
        }
        true
    }

    /// Checks the end of a transfer after which the leader sends entries again.
    fn check_end(&self, env: &mut Environment, leader: &SimMember, term: u64) {
        let timeout = bound::drawn(TRANSFER_TIMEOUT_MS, 30_000_u64) * 1_000_000;
        if self.has_ended {
            let name = "sizes: snapshot transfer outlasted its timeout";
            let is_long = self.acknowledged_at > Some(self.attempt_at + timeout);
            return env.counters.add(name, u64::from(is_long));
        }
        let jumps = |fault: &Fault| matches!(fault.kind, FaultKind::ClockJump { .. });
        let has_steady_clock =
            leader.paused_at < self.began_at && !env.plan.faults.iter().any(jumps);
        if let Some(at) = self.acknowledged_at.filter(|at| env.now() < at + timeout / 2)
            && has_steady_clock
            && term == self.sent.0
            // An acknowledgement that has just arrived may not have been processed in time.
            && env.now() > at + BACKLOG_NANOS_MAX / 10
        {
            let message = format!(
                "{:x?} aborts a transfer that was acknowledged at {at}",
                leader.id
            );
            env.fail_guarantee(TRANSFERS_ARE_FINISHED, message);
        }
    }
}
