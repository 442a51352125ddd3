//! Simulates the network between members at the level of frames: loss, delay, duplication,
//! reordering, corruption and partitions.
//!
//! A link has two ends. If one end disappears, the link is half open until the machine of the peer
//! resets it: immediately after a kill, at the next frame after a reboot, and never across a
//! partition.
//!
//! A silenced link drops all frames in both directions and is never reset, neither while the peer's
//! machine is down nor after it has returned to the same address.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fated_core::{
    kernel::{CallId, Entropy, Event, LinkId, LinkOp},
    node::wire as frames,
};
use fated_proto::fated::peer::peer_message::Body;

use self::{dials::OutdatedDials, transfers::Transfer};
use crate::{
    plan::{HostilePlan, NetworkPlan, draw},
    world::{
        env::{Disturbance, Environment},
        event::{ClientEvent, ClientReply, Dial, FrameInTransit, WorldEvent},
        hosts::{Hosts, member::SimMember},
    },
};

mod dials;
mod malformed;
mod transfers;

/// Counter of the frames that are lost during a silent outage of a machine.
pub const SILENCE_COUNTER: &str = "blocked: silence";

/// Queueing delay above which a link counts as congested.
const CONGESTION_NANOS: u64 = 1_000_000_000;
/// Maximum queueing delay of a link. Frames that would arrive later are dropped.
const QUEUE_NANOS_MAX: u64 = 5_000_000_000;
/// Interval at which an incomplete frame is reported as an empty one, as in production.
const PROGRESS_NANOS: usize = 125_000_000;
/// Time until a client detects that a machine without power is unreachable, in nanoseconds.
const UNREACHABLE_AFTER_NANOS: u64 = 2_000_000_000;

/// Partition between two members, in one direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Partition {
    /// Counter of the frames it stops.
    pub kind: &'static str,
    /// Whether stopped frames are delivered after the partition ends. Otherwise they are dropped.
    pub hold: bool,
}

/// State of the network.
#[derive(Debug)]
pub struct Network {
    /// Member that receives wrong hashes or digests, or `None` for all, and the changed bits.
    pub divergence: Option<(Option<usize>, (u64, u64))>,
    /// Current network settings.
    quality: NetworkPlan,
    entropy: Entropy,
    /// Active partitions by sender and receiver.
    blocked: BTreeMap<(usize, usize), Vec<Partition>>,
    /// Dialling and dialled members whose connections are rejected, once for each firewall.
    firewalls: Vec<(usize, usize)>,
    /// Bandwidth limits towards members, in bytes per millisecond.
    bandwidth_limits: BTreeMap<usize, u64>,
    /// Members whose link is reset at the next snapshot chunk.
    break_snapshot: BTreeSet<usize>,
    ends: BTreeMap<(usize, LinkId), LinkEnd>,
    held: Vec<FrameInTransit>,
    accepted: u64,
    /// Time at which a member last received a handshake or a frame, also a replayed one.
    last_received: BTreeMap<(usize, usize), u64>,
    /// Pending snapshot transfers, by slot of the leader and of the receiver.
    transfers: BTreeMap<(usize, usize), Transfer>,
    outdated_dials: OutdatedDials,
}

#[derive(Clone, Copy, Default, Debug)]
struct LinkEnd {
    peer: usize,
    link: LinkId,
    /// Arrival time of the last frame that was sent in order.
    last_arrival: u64,
    /// Number of frames sent from this end.
    sent: u64,
    /// Highest number of a frame that arrived at this end.
    arrived: u64,
    /// Whether the link silently drops all frames.
    silent: bool,
}

impl Network {
    /// Creates a network without links.
    pub fn new(quality: NetworkPlan, entropy: Entropy) -> Self {
        Self {
            divergence: None,
            quality,
            entropy,
            blocked: BTreeMap::new(),
            firewalls: Vec::new(),
            bandwidth_limits: BTreeMap::new(),
            break_snapshot: BTreeSet::new(),
            ends: BTreeMap::new(),
            held: Vec::new(),
            accepted: 0,
            last_received: BTreeMap::new(),
            transfers: BTreeMap::new(),
            outdated_dials: OutdatedDials::default(),
        }
    }

    fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked.contains_key(&(from, to))
    }

    /// Returns true if frames from one member reach another: both ends of a link exist, no
    /// partition blocks it, and all queued frames arrive by `limit` plus the delay of the network.
    pub fn is_reachable(&self, from: usize, to: usize, limit: u64) -> bool {
        let ends = self.ends_of(from).map(|(_, end)| end);
        let working = ends
            .filter(|end| end.peer == to && !end.silent && self.ends.contains_key(&(to, end.link)));
        // A member sends on one of its links, so an idle second link does not help.
        let last_arrival = working.map(|end| end.last_arrival).max();
        let limit = limit.saturating_add(self.delay_max());
        last_arrival.is_some_and(|at| at <= limit) && !self.is_blocked(from, to)
    }

    /// Returns true if a frame arrives later than `limit` plus the delay of the network.
    pub fn has_backlog(&self, limit: u64) -> bool {
        let mut ends = self.ends.values();
        ends.any(|end| !end.silent && end.last_arrival > limit + self.delay_max())
    }

    fn delay_max(&self) -> u64 {
        (self.quality.delay_us + self.quality.jitter_us) * 1000
    }

    /// Returns the member at the other end of a link.
    pub fn peer_of(&self, at: usize, link: LinkId) -> Option<usize> {
        self.ends.get(&(at, link)).map(|end| end.peer)
    }

    /// Returns true if the member has dialled this link, and the link still works.
    pub fn is_own_link(&self, at: usize, link: LinkId) -> bool {
        let works = |end: &LinkEnd| !end.silent && self.ends.contains_key(&(end.peer, end.link));
        link.get().is_multiple_of(2) && self.ends.get(&(at, link)).is_some_and(works)
    }

    /// Returns true if `from` has dialled a link to `to` that still works.
    pub fn has_own_link(&self, from: usize, to: usize) -> bool {
        let mut ends = self.ends_of(from);
        ends.any(|(link, end)| end.peer == to && self.is_own_link(from, link))
    }

    /// Returns true if a link between two of these members is congested.
    pub fn is_congested(&self, members: &[usize], now: u64) -> bool {
        let limit = now + CONGESTION_NANOS + self.delay_max();
        self.ends.iter().any(|((at, _), end)| {
            let is_between = members.contains(at) && members.contains(&end.peer);
            is_between && !end.silent && end.last_arrival > limit
        })
    }

    fn delay(&mut self) -> u64 {
        let quality = &self.quality;
        (quality.delay_us + self.entropy.below(quality.jitter_us + 1)) * 1000
    }

    /// Draws the network delay between a member and a client, in nanoseconds.
    pub fn client_delay(&mut self) -> u64 {
        self.delay()
    }

    /// Returns the time until a client detects that a member does not serve, in nanoseconds.
    pub fn detection_delay(&mut self, member: &SimMember) -> u64 {
        match member.powered {
            true => self.client_delay(),
            false => UNREACHABLE_AFTER_NANOS,
        }
    }

    /// Returns true if the next message between a client and a member is lost.
    pub fn loses_client(&mut self) -> bool {
        draw::chance(self.quality.client_loss_ppm, &mut self.entropy)
    }

    /// Returns the current network settings.
    pub fn quality(&self) -> &NetworkPlan {
        &self.quality
    }

    /// Returns the time at which `receiver` last received a handshake or frame from `sender`.
    pub fn last_received(&self, receiver: usize, sender: usize) -> Option<u64> {
        self.last_received.get(&(receiver, sender)).copied()
    }

    /// Limits the bandwidth towards a member.
    pub fn throttle(&mut self, at: usize, bytes_per_ms: u64) {
        self.bandwidth_limits.insert(at, bytes_per_ms);
    }

    /// Removes the bandwidth limit of a member.
    pub fn unthrottle(&mut self, at: usize) {
        self.bandwidth_limits.remove(&at);
    }

    /// Returns true if any member has a bandwidth limit.
    pub fn is_throttled(&self) -> bool {
        !self.bandwidth_limits.is_empty()
    }

    /// Resets the link that carries the next snapshot chunk from or to a member.
    pub fn break_next_snapshot(&mut self, at: usize) {
        self.break_snapshot.insert(at);
    }

    /// Ends loss, corruption and injected resets. Delay, duplication and reordering continue.
    pub fn stop_dropping(&mut self) {
        self.break_snapshot.clear();
        self.quality.hostile = HostilePlan::default();
        self.quality.loss_ppm = 0;
        self.quality.corrupt_ppm = 0;
        self.quality.client_loss_ppm = 0;
    }

    /// Returns true if no partition or firewall blocks frames from one member to another.
    pub fn is_unblocked(&self, from: usize, to: usize) -> bool {
        !self.is_blocked(from, to) && !self.firewalls.contains(&(from, to))
    }

    /// Resets the links that the first member of each pair has dialled to the second, and refuses
    /// new ones.
    pub fn add_firewall(&mut self, env: &mut Environment, pairs: &[(usize, usize)]) {
        self.firewalls.extend(pairs);
        for &(from, to) in pairs {
            for link in self.links_of(from) {
                if link.get().is_multiple_of(2) && self.ends[&(from, link)].peer == to {
                    self.break_link(env, from, link);
                }
            }
        }
    }

    /// Removes one firewall.
    pub fn remove_firewall(&mut self, pairs: &[(usize, usize)]) {
        for pair in pairs {
            let position = self.firewalls.iter().position(|other| other == pair);
            self.firewalls
                .swap_remove(position.expect("the firewall is active"));
        }
    }

    /// Adds a partition between two members, in one direction.
    pub fn block(&mut self, from: usize, to: usize, partition: Partition) {
        let partitions = self.blocked.entry((from, to)).or_default();
        partitions.push(partition);
    }

    /// Removes a partition. Delivers the frames it held once no other partition remains.
    pub fn unblock(&mut self, env: &mut Environment, from: usize, to: usize, partition: Partition) {
        if let Some(partitions) = self.blocked.get_mut(&(from, to)) {
            let position = partitions.iter().position(|other| *other == partition);
            partitions.swap_remove(position.expect("the partition is active"));
            if partitions.is_empty() {
                self.blocked.remove(&(from, to));
                self.release(env, from, to);
            }
        }
    }

    fn release(&mut self, env: &mut Environment, from: usize, to: usize) {
        let released = self
            .held
            .extract_if(.., |it| (it.from, it.to) == (from, to));
        for frame in released.collect::<Vec<_>>() {
            env.counters.hit("network: held frame delivered late");
            let delay = self.delay();
            env.schedule_after(delay, WorldEvent::Frame(frame));
        }
    }

    /// Executes a link operation of a member.
    pub fn execute_link(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        at: usize,
        op: LinkOp,
    ) {
        match op {
            LinkOp::Dial {
                link, peer, urls, ..
            } => {
                let url = urls.into_iter().next().unwrap_or_default();
                let boot = hosts[at].boot;
                let delay = self.delay();
                let until = env.now() + env.plan.cluster.election_ms * 1_000_000;
                let dial = Dial {
                    from: at,
                    boot,
                    link,
                    peer,
                    url,
                    until,
                };
                env.schedule_after(delay, WorldEvent::Dial(dial));
            }
            LinkOp::Send { link, bytes } => self.send(env, hosts, at, link, bytes),
            LinkOp::Close { link } => {
                if let Some(end) = self.ends.remove(&(at, link)) {
                    self.send_link_reset(env, at, end);
                }
            }
        }
    }

    /// Handles the arrival of a connection attempt.
    pub fn on_dial(&mut self, env: &mut Environment, hosts: &Hosts, dial: Dial) {
        let Dial {
            from, link, peer, ..
        } = dial;
        if hosts[from].boot != dial.boot || !hosts[from].up {
            return;
        }
        self.outdated_dials
            .check_dial(env, hosts, from, peer, &dial.url);
        let back = self.delay();
        let responder = |member: &SimMember| member.url == dial.url && member.slot_state.may_run();
        let Some(to) = hosts.iter().position(responder) else {
            hosts.deliver_after(env, back, from, link_down(link, "nobody listens there"));
            return;
        };
        if hosts[to].id != peer && hosts[to].up {
            hosts.deliver_after(env, back, from, link_down(link, "another member answers"));
            return;
        }
        let blocked = self.is_blocked(from, to) || self.is_blocked(to, from);
        if blocked || !hosts[to].powered {
            return retry_dial(env, hosts, dial);
        }
        if !hosts[to].up || self.firewalls.contains(&(from, to)) {
            return dials::reject(env, hosts, &dial, back);
        }
        if let Some(refusal) = self.handshake(env, hosts, from, to) {
            hosts.deliver_after(env, 2 * back, from, link_down(link, refusal));
            return;
        }
        self.accepted += 1;
        // Dialled links have even IDs and accepted links odd ones.
        let other = LinkId::new(self.accepted * 2 + 1);
        let end = |peer, link| LinkEnd {
            peer,
            link,
            ..LinkEnd::default()
        };
        self.ends.insert((from, link), end(to, other));
        self.ends.insert((to, other), end(from, link));
        (self.last_received).extend([(from, to), (to, from)].map(|pair| (pair, env.now())));
        let up = |link, peer, outgoing| Event::LinkUp {
            link,
            peer,
            outgoing,
        };
        hosts.deliver_after(env, 0, to, up(other, hosts[from].id, false));
        hosts.deliver_after(env, back, from, up(link, hosts[to].id, true));
    }

    /// Silences all links between two members permanently.
    pub fn silence_links(&mut self, env: &mut Environment, from: usize, to: usize) {
        for link in self.links_of(from) {
            let Some(end) = self.ends.get_mut(&(from, link)) else {
                continue;
            };
            if end.peer != to || end.silent {
                continue;
            }
            end.silent = true;
            let other = (to, end.link);
            if let Some(other) = self.ends.get_mut(&other) {
                other.silent = true;
            }
            env.counters.hit("network: link fell silent for ever");
        }
    }

    fn send(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        from: usize,
        link: LinkId,
        bytes: Bytes,
    ) {
        let Some(end) = self.ends.get(&(from, link)).copied() else {
            return;
        };
        let observer = hosts.observer_mut(from);
        if let Err(violation) = observer.on_frame(&bytes, &mut env.counters) {
            env.fail(violation);
        }
        let to = end.peer;
        let frame = FrameInTransit {
            from,
            to,
            link: end.link,
            bytes,
            number: end.sent + 1,
            duplicate: false,
        };
        self.record_transfer(env.now(), &frame, false);
        if let Some(end) = self.ends.get_mut(&(from, link)) {
            end.sent += 1;
        }
        if end.silent {
            // An outage silences its links, so its frames never reach `block_frame`.
            let mut partitions = self.blocked.get(&(from, to)).into_iter().flatten();
            if partitions.any(|partition| partition.kind == SILENCE_COUNTER) {
                env.counters.hit(SILENCE_COUNTER);
            }
            return env.counters.hit("network: frame lost on a silent link");
        }
        if self.is_blocked(from, to) {
            return self.block_frame(env, frame);
        }
        if self.breaks_snapshot(env, &frame) {
            return self.break_link(env, from, link);
        }
        if !self.ends.contains_key(&(to, end.link)) {
            // The link is half open: the peer's machine resets it, if it can.
            if hosts[to].powered && !self.is_blocked(to, from) {
                let delay = 2 * self.delay();
                env.schedule_after(delay, WorldEvent::Reset { at: from, link });
            }
            return;
        }
        self.transmit(env, hosts, end, (from, link), frame);
    }

    /// Drops or holds a frame that a partition blocks.
    fn block_frame(&mut self, env: &mut Environment, frame: FrameInTransit) {
        let (from, to) = (frame.from, frame.to);
        let partitions = &self.blocked[&(from, to)];
        for partition in partitions {
            env.counters.hit(partition.kind);
        }
        if !self.is_blocked(to, from) {
            env.counters.hit("network: frame blocked one way only");
        }
        if partitions.iter().all(|partition| partition.hold) {
            env.counters.hit("network: frame held by a partition");
            self.held.push(frame);
        } else {
            env.counters.hit("network: frame blocked by a partition");
        }
    }

    /// Returns true if a frame is a snapshot chunk on a link that is set to break there.
    fn breaks_snapshot(&mut self, env: &mut Environment, frame: &FrameInTransit) -> bool {
        let armed = &mut self.break_snapshot;
        let hit = [frame.from, frame.to]
            .into_iter()
            .find(|at| armed.contains(at));
        let Some(at) = hit else {
            return false;
        };
        let Some(frames::Frame::Peer(message)) = frames::decode(frame.bytes.clone()) else {
            return false;
        };
        let hit = matches!(message.body, Some(Body::SnapshotChunk(_)));
        if hit {
            armed.remove(&at);
            env.disturb(Disturbance::Cluster);
            env.counters.hit("network: link reset within a snapshot");
        }
        hit
    }

    fn transmit(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        end: LinkEnd,
        own: (usize, LinkId),
        frame: FrameInTransit,
    ) {
        let quality = self.quality.clone();
        if self.maybe_corrupt(env, hosts, &frame) {
            return self.break_link(env, own.0, own.1);
        }
        let entropy = &mut self.entropy;
        if draw::chance(quality.loss_ppm, entropy) {
            self.record_transfer(env.now(), &frame, true);
            return env.counters.hit("network: frame lost");
        }
        if draw::chance(quality.duplicate_ppm, entropy) {
            let duplicate = self.delay() * self.entropy.between(1, 50);
            let copy = FrameInTransit {
                duplicate: true,
                ..frame.clone()
            };
            env.schedule_after(duplicate, WorldEvent::Frame(copy));
        }
        let overtaken = draw::chance(quality.reorder_ppm, &mut self.entropy);
        let mut arrival = env.now() + self.delay();
        if overtaken {
            arrival += self.delay() * self.entropy.between(1, 10);
        } else {
            arrival = arrival.max(end.last_arrival);
            let first_byte_at = arrival;
            if let Some(rate) = self.bandwidth_limits.get(&frame.to) {
                arrival += frame.bytes.len() as u64 * 1_000_000 / rate;
                env.counters.hit("network: frame slowed down");
            }
            if arrival > env.now() + QUEUE_NANOS_MAX {
                env.counters.hit("network: frame dropped by a full queue");
                return;
            }
            for at in (first_byte_at..arrival).step_by(PROGRESS_NANOS).skip(1) {
                let mut part = frame.clone();
                part.bytes = Bytes::new();
                env.schedule_at(at, WorldEvent::Frame(part));
            }
            if let Some(end) = self.ends.get_mut(&own) {
                end.last_arrival = arrival;
            }
        }
        env.schedule_at(arrival, WorldEvent::Frame(frame));
    }

    /// Delivers a frame to its member.
    pub fn deliver_frame(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        frame: FrameInTransit,
    ) {
        let FrameInTransit {
            from,
            to,
            link,
            bytes,
            ..
        } = frame;
        let end = self.ends.get_mut(&(to, link));
        if let Some(end) = end.filter(|end| !end.silent) {
            if frame.duplicate {
                env.counters.hit("network: frame delivered twice");
            } else if frame.number < end.arrived {
                env.counters.hit("network: frame overtaken");
            }
            end.arrived = end.arrived.max(frame.number);
            self.pass_to_member(env, hosts, (from, to), link, bytes);
        }
    }

    /// Passes an arrived frame to its receiver, and records it for the checks.
    fn pass_to_member(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        (from, to): (usize, usize),
        link: LinkId,
        bytes: Bytes,
    ) {
        self.last_received.insert((to, from), env.now());
        self.record_delivered_ack(env, from, to, &bytes);
        let bytes = match self.divergence {
            Some((None, _)) => malformed::with_other_hash(bytes, (1 + from as u64, 0)),
            Some((victim, bits)) if victim == Some(to) => malformed::with_other_hash(bytes, bits),
            _ => bytes,
        };
        if let Some(bytes) = malformed::invalid_copy(env, &bytes) {
            hosts.deliver(env, to, Event::Frame { link, bytes });
        }
        hosts.deliver(env, to, Event::Frame { link, bytes });
    }

    /// Handles the notification that a link was reset.
    pub fn on_reset(&mut self, env: &mut Environment, hosts: &mut Hosts, at: usize, link: LinkId) {
        let end = self.ends.get(&(at, link));
        if end.is_some_and(|end| !end.silent) {
            self.ends.remove(&(at, link));
            hosts.deliver(env, at, link_down(link, "reset by the peer"));
        }
    }

    /// Resets a link at both ends.
    fn break_link(&mut self, env: &mut Environment, at: usize, link: LinkId) {
        if let Some(end) = self.ends.get(&(at, link)).copied() {
            let delay = self.delay();
            for (at, link) in [(at, link), (end.peer, end.link)] {
                env.schedule_after(delay, WorldEvent::Reset { at, link });
            }
        }
    }

    /// Breaks every link of a member.
    pub fn reset_links(&mut self, env: &mut Environment, at: usize) {
        for link in self.links_of(at) {
            env.counters.hit("network: link reset");
            self.break_link(env, at, link);
        }
    }

    /// Removes the link ends of a member that stopped. Peers receive a reset if its machine has
    /// power.
    pub fn drop_links(&mut self, env: &mut Environment, hosts: &Hosts, at: usize) {
        for link in self.links_of(at) {
            let end = self.ends.remove(&(at, link)).expect("the link exists");
            if hosts[at].powered {
                self.send_link_reset(env, at, end);
            }
        }
        self.held.retain(|frame| frame.to != at);
    }

    fn links_of(&self, at: usize) -> Vec<LinkId> {
        self.ends_of(at).map(|(link, _)| link).collect()
    }

    fn ends_of(&self, at: usize) -> impl Iterator<Item = (LinkId, &LinkEnd)> {
        let range = (at, LinkId::ZERO)..=(at, LinkId::new(u64::MAX));
        self.ends.range(range).map(|((_, link), end)| (*link, end))
    }

    fn send_link_reset(&mut self, env: &mut Environment, from: usize, end: LinkEnd) {
        if !end.silent && !self.is_blocked(from, end.peer) {
            let delay = self.delay();
            let (at, link) = (end.peer, end.link);
            env.schedule_after(delay, WorldEvent::Reset { at, link });
        }
    }

    /// Sends the result of a call to its client.
    pub fn reply_to_client(&mut self, env: &mut Environment, call: CallId, answer: ClientReply) {
        let delay = self.client_delay();
        let answer = Box::new(answer);
        env.schedule_after(
            delay,
            WorldEvent::Client(ClientEvent::Response { call, answer }),
        );
    }
}

/// Retries a dial that got no response. Like the production host, it makes four attempts within
/// the timeout.
fn retry_dial(env: &mut Environment, hosts: &Hosts, dial: Dial) {
    let next = env.now() + env.plan.cluster.election_ms * 1_000_000 / 4;
    if next < dial.until {
        return env.schedule_at(next, WorldEvent::Dial(dial));
    }
    let left = dial.until.saturating_sub(env.now());
    hosts.deliver_after(
        env,
        left,
        dial.from,
        link_down(dial.link, "no answer in time"),
    );
}

fn link_down(link: LinkId, reason: &str) -> Event {
    let reason = reason.to_owned();
    Event::LinkDown { link, reason }
}
