//! Links between members, with the behavior of TCP.
//!
//! A partition delays packets until it ends. A dial across a partition times out.
//!
//! Invariant: packets from one member to another arrive in the order in which they were sent.

use std::collections::BTreeMap;

use fated_core::{
    host::wire::absent_reason,
    kernel::{Event, LinkId, LinkOp, MemberId},
};
use fated_sim_engine::draw;

use crate::{
    faults::FaultKind,
    world::{Delivery, ProcessId, World, member_id},
};

/// Milliseconds after which a dial without a response fails.
const DIAL_TIMEOUT: u64 = 1000;

type LinkEnd = (ProcessId, LinkId);

/// Open links and the order of their packets.
#[derive(Default)]
pub(crate) struct Network {
    /// Remote end of each open end. It is `None` for a dial that is about to fail.
    ends: BTreeMap<LinkEnd, Option<LinkEnd>>,
    /// Arrival time of the last packet, by sending and receiving member.
    last_arrival: BTreeMap<(usize, usize), u64>,
}

/// An event in transit to one end of a link.
pub(crate) struct Packet {
    from: usize,
    to: LinkEnd,
    event: Box<Event>,
}

impl World {
    /// Runs a link operation of a process.
    pub fn use_link(&mut self, process: ProcessId, op: LinkOp) {
        match op {
            LinkOp::Dial { link, peer, .. } => self.dial((process, link), peer),
            LinkOp::Send { link, bytes } => {
                if let Some(&Some(to)) = self.network.ends.get(&(process, link)) {
                    self.send(process.member, to, Event::Frame { link: to.1, bytes });
                }
            }
            LinkOp::Close { link } => self.close((process, link)),
        }
    }

    /// Closes all links of a process that has ended.
    pub fn close_links(&mut self, process: ProcessId) {
        let ends = self.network.ends.keys().filter(|end| end.0 == process);
        for end in ends.copied().collect::<Vec<_>>() {
            self.close(end);
        }
    }

    /// Returns true if no fault blocks the packet.
    pub fn can_deliver(&self, packet: &Packet) -> bool {
        self.is_connected(packet.from, packet.to.0.member)
    }

    /// Passes a packet to its process, unless that has closed the link.
    pub fn receive(&mut self, Packet { to, event, .. }: Packet) {
        if !self.network.ends.contains_key(&to) {
            return;
        }
        if matches!(*event, Event::LinkDown { .. }) {
            self.network.ends.remove(&to);
        }
        if let Some(process) = self.process(to.0) {
            process.inbox.push(*event);
        }
    }

    fn is_connected(&self, from: usize, to: usize) -> bool {
        let either = |kind| self.faults.affects(kind, from) || self.faults.affects(kind, to);
        from == to || !(either(FaultKind::Isolate) || either(FaultKind::PowerCut))
    }

    fn dial(&mut self, local: LinkEnd, peer: MemberId) {
        let (from, to) = (local.0.member, draw::usize(peer.get() - 1));
        if !self.is_connected(from, to) || self.faults.affects(FaultKind::Pause, to) {
            return self.fail_dial(local, DIAL_TIMEOUT, "connection timed out".to_owned());
        }
        let Some(process) = self.processes[to].as_ref().map(|process| process.id) else {
            let latency = self.latency();
            return self.fail_dial(local, latency, absent_reason("connection refused"));
        };
        // The core gives even ids to the links that it dials.
        let remote = (process, LinkId::new(self.next_id() * 2 + 1));
        for (end, other) in [(remote, local), (local, remote)] {
            self.network.ends.insert(end, Some(other));
            let event = Event::LinkUp {
                link: end.1,
                peer: member_id(other.0.member),
                outgoing: end == local,
            };
            self.send(other.0.member, end, event);
        }
    }

    fn fail_dial(&mut self, to: LinkEnd, after: u64, reason: String) {
        self.network.ends.insert(to, None);
        let (from, event) = (
            to.0.member,
            Box::new(Event::LinkDown { link: to.1, reason }),
        );
        self.queue.enter(
            self.now() + after,
            Delivery::Packet(Packet { from, to, event }),
        );
    }

    fn close(&mut self, end: LinkEnd) {
        if let Some(Some(to)) = self.network.ends.remove(&end) {
            let reason = "connection closed".to_owned();
            self.send(end.0.member, to, Event::LinkDown { link: to.1, reason });
        }
    }

    fn send(&mut self, from: usize, to: LinkEnd, event: Event) {
        let earliest = self.now() + self.latency();
        let arrival = self
            .network
            .last_arrival
            .entry((from, to.0.member))
            .or_default();
        *arrival = earliest.max(*arrival);
        let event = Box::new(event);
        self.queue
            .enter(*arrival, Delivery::Packet(Packet { from, to, event }));
    }
}
