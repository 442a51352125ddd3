//! Checks that snapshot transfers make progress.
//!
//! A leader that sends no entries to a member because it needs a snapshot must deliver that
//! snapshot. While both members run, reach each other and have working disks, there must be
//! progress: a new chunk, a new acknowledgement, a new attempt, or the end of the transfer. No
//! progress for [`TIMEOUT`] is a violation, even if a later attempt could succeed.
//!
//! Invariants:
//! - Any fault of either member, or between them, restarts the timeout. An injected fault is
//!   therefore never attributed to the members.
//! - A repeated chunk or acknowledgement is not progress.

use std::collections::BTreeMap;

use bytes::Bytes;
use fated_core::{
    kernel::MemberId,
    node::{
        Node,
        wire::{self, Frame},
    },
    raft::{ProgressState, ProgressView, Role},
};
use fated_proto::fated::peer::peer_message::Body;

use super::Network;
use crate::{
    device::store::Store,
    observe::Violation,
    world::{
        env::Environment,
        hosts::{Hosts, member::Member},
    },
};

/// Maximum time without progress, in nanoseconds. Allows ten retransmissions.
const TIMEOUT: u64 = 5_000_000_000;
/// Maximum backlog of an I/O queue or link after a fault has ended, in nanoseconds.
const AFTERMATH: u64 = 500_000_000;

/// Pending snapshot transfers, by slot of the leader and of the receiver.
#[derive(Default, Debug)]
pub struct Transfers {
    waits: BTreeMap<(usize, usize), Wait>,
}

/// Position of a transfer: term, snapshot ID and next chunk.
type Place = (u64, u64, u64);

#[derive(Debug)]
struct Wait {
    /// Time of the last progress or fault.
    since: u64,
    /// Run numbers of both members.
    incarnations: (u64, u64),
    sent: Place,
    acknowledged: Place,
}

impl Network {
    /// Restarts the timeouts of a leader that was paused. Transfers are checked after its turns,
    /// and it had none meanwhile.
    pub fn restart_transfer_timeouts(&mut self, leader: usize, now: u64) {
        let of_leader = |((from, _), wait): (&(usize, usize), _)| (*from == leader).then_some(wait);
        for wait in self.transfers.waits.iter_mut().filter_map(of_leader) {
            wait.since = now;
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
        let place = |id: MemberId| hosts.iter().position(|member| member.id == id);
        let progress = node.raft().progress();
        let waiting = progress.filter(|(_, view)| needs(view));
        let waiting: Vec<usize> = waiting.filter_map(|(id, _)| place(id)).collect();
        let now = env.now();
        let waits = &mut self.transfers.waits;
        waits.retain(|(from, to), _| *from != at || waiting.contains(to));
        for to in waiting {
            let incarnations = (hosts[at].boot, hosts[to].boot);
            let well = self.may_transfer(env, hosts, at, to);
            let wait = self.transfers.waits.entry((at, to)).or_insert(Wait {
                since: now,
                incarnations,
                sent: Place::default(),
                acknowledged: Place::default(),
            });
            if !well || wait.incarnations != incarnations {
                wait.since = now;
                wait.incarnations = incarnations;
            } else if now > wait.since + TIMEOUT {
                let message = format!(
                    "{:x?} needs a snapshot from {:x?}, and nothing moves since {} (sent {:?}, \
                     acknowledged {:?})",
                    hosts[to].id, hosts[at].id, wait.since, wait.sent, wait.acknowledged,
                );
                return env.fail(Violation::new("a snapshot on its way gets on", message));
            }
        }
    }

    /// Records progress from a snapshot frame that a member sends.
    pub fn follow_transfers(&mut self, env: &Environment, from: usize, to: usize, bytes: &Bytes) {
        let waits = &mut self.transfers.waits;
        if !waits.contains_key(&(from, to)) && !waits.contains_key(&(to, from)) {
            return;
        }
        let Some(Frame::Peer(message)) = wire::decode(bytes.clone()) else {
            return;
        };
        let (key, is_sent, place) = match message.body {
            Some(Body::SnapshotChunk(chunk)) => {
                let place = (chunk.term, chunk.snapshot_id, chunk.sequence + 1);
                ((from, to), true, place)
            }
            Some(Body::SnapshotAck(ack)) => {
                let place = (ack.term, ack.snapshot_id, ack.next_sequence);
                ((to, from), false, place)
            }
            _ => return,
        };
        let Some(wait) = waits.get_mut(&key) else {
            return;
        };
        let farthest = match is_sent {
            true => &mut wait.sent,
            false => &mut wait.acknowledged,
        };
        if place > *farthest {
            *farthest = place;
            wait.since = env.now();
        }
    }

    /// Returns true if both members work normally and reach each other without backlog.
    fn may_transfer(&self, env: &Environment, hosts: &Hosts, one: usize, other: usize) -> bool {
        let limit = env.now() + AFTERMATH;
        let hears = |from, to| self.hears(from, to, limit);
        self.works(env, hosts, one)
            && self.works(env, hosts, other)
            && hears(one, other)
            && hears(other, one)
    }

    /// Returns true if a member is running, and neither its disk nor its network is impaired.
    pub fn works(&self, env: &Environment, hosts: &Hosts, at: usize) -> bool {
        let member = &hosts[at];
        member.up
            && member.paused == 0
            && !member.terminating
            && !self.slow.contains_key(&at)
            && has_working_disk(member, env.now())
    }
}

fn has_working_disk(member: &Member, now: u64) -> bool {
    let mut io_queues = member.io_queues.values();
    member.slow_times == 1
        && member.failing.is_none()
        && member.disk.capacity.is_none()
        && !member.expects_halt
        && io_queues.all(|queue| queue.stalled_until.max(queue.busy_until) <= now + AFTERMATH)
}
