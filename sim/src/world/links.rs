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
    kernel::{ClusterId, Entropy, Event, LinkId, LinkOp, MemberId},
    node::wire as frames,
};
use fated_proto::fated::peer::peer_message::Body;

use crate::{
    plan::{NetworkPlan, draw},
    world::{Item, Member, World},
};

mod hostile;
pub use hostile::Replay;

/// Arrival delay above which a link counts as congested.
const BEHIND_NANOS: u64 = 1_000_000_000;
/// Maximum queueing delay of a link. Frames that would arrive later are dropped.
const QUEUE_NANOS_MAX: u64 = 5_000_000_000;

/// Partition between two members, in one direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Barrier {
    /// Counter of the frames it stops.
    pub kind: &'static str,
    /// Whether stopped frames are delivered after the partition ends. Otherwise they are dropped.
    pub hold: bool,
}

/// State of the network.
#[derive(Debug)]
pub struct Network {
    /// Current network settings.
    pub quality: NetworkPlan,
    entropy: Entropy,
    /// Active partitions by sender and receiver.
    blocked: BTreeMap<(usize, usize), Vec<Barrier>>,
    /// Bandwidth limits towards members, in bytes per millisecond.
    pub slow: BTreeMap<usize, u64>,
    /// Members whose link is reset at the next snapshot chunk.
    pub break_snapshot: BTreeSet<usize>,
    ends: BTreeMap<(usize, LinkId), End>,
    held: Vec<FrameInTransit>,
    accepted: u64,
}

#[derive(Clone, Copy, Debug)]
struct End {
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
    from: usize,
    to: usize,
    link: LinkId,
    bytes: Bytes,
    number: u64,
    again: bool,
}

impl Network {
    /// Creates a network without links.
    pub fn new(quality: NetworkPlan, entropy: Entropy) -> Self {
        Self {
            quality,
            entropy,
            blocked: BTreeMap::new(),
            slow: BTreeMap::new(),
            break_snapshot: BTreeSet::new(),
            ends: BTreeMap::new(),
            held: Vec::new(),
            accepted: 0,
        }
    }

    fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked.contains_key(&(from, to))
    }

    /// Returns true if frames from one member reach another: both ends of a link exist, no
    /// partition blocks it, and all queued frames arrive by `limit`.
    pub fn hears(&self, from: usize, to: usize, limit: u64) -> bool {
        let first = (from, LinkId::ZERO);
        let last = (from, LinkId::new(u64::MAX));
        let mut ends = self.ends.range(first..=last);
        let whole = ends.any(|(_, end)| {
            let reaches = end.peer == to && !end.silent && self.ends.contains_key(&(to, end.link));
            reaches && end.last_arrival <= limit
        });
        whole && !self.is_blocked(from, to)
    }

    /// Returns true if a link is congested.
    pub fn is_behind(&self, now: u64) -> bool {
        let mut ends = self.ends.values();
        ends.any(|end| end.last_arrival > now + BEHIND_NANOS)
    }

    fn holds(&self, from: usize, to: usize) -> bool {
        self.blocked
            .get(&(from, to))
            .is_some_and(|barriers| barriers.iter().all(|barrier| barrier.hold))
    }

    fn delay(&mut self) -> u64 {
        let quality = &self.quality;
        (quality.delay_us + self.entropy.below(quality.jitter_us + 1)) * 1000
    }

    /// Draws the network delay between a member and a client, in nanoseconds.
    pub fn client_delay(&mut self) -> u64 {
        self.delay()
    }

    /// Returns true if the next message between a client and a member is lost.
    pub fn loses_client(&mut self) -> bool {
        draw::chance(self.quality.client_loss_ppm, &mut self.entropy)
    }
}

impl World {
    /// Returns true if no partition blocks frames from one member to another.
    pub fn is_passable(&self, from: usize, to: usize) -> bool {
        !self.network.is_blocked(from, to)
    }

    /// Adds a partition between two members, in one direction.
    pub fn block(&mut self, from: usize, to: usize, barrier: Barrier) {
        let barriers = self.network.blocked.entry((from, to)).or_default();
        barriers.push(barrier);
    }

    /// Removes a partition. Delivers the frames it held once no other partition remains.
    pub fn unblock(&mut self, from: usize, to: usize, barrier: Barrier) {
        if let Some(barriers) = self.network.blocked.get_mut(&(from, to)) {
            let place = barriers.iter().position(|other| *other == barrier);
            barriers.swap_remove(place.expect("it was put there"));
            if barriers.is_empty() {
                self.network.blocked.remove(&(from, to));
                self.release(from, to);
            }
        }
    }

    fn release(&mut self, from: usize, to: usize) {
        let held = std::mem::take(&mut self.network.held);
        let (gone, kept) = held
            .into_iter()
            .partition(|flight| (flight.from, flight.to) == (from, to));
        self.network.held = kept;
        for flight in gone {
            self.counters.hit("network: held frame delivered late");
            let delay = self.network.delay();
            self.after(delay, Item::Frame(flight));
        }
    }

    /// Executes a link operation of a member.
    pub fn execute_link(&mut self, at: usize, op: LinkOp) {
        match op {
            LinkOp::Dial {
                link, peer, urls, ..
            } => {
                let url = urls.into_iter().next().unwrap_or_default();
                let boot = self.members[at].boot;
                let delay = self.network.delay();
                let until = self.now + self.plan.cluster.election_ms * 1_000_000;
                let dial = Dial {
                    from: at,
                    boot,
                    link,
                    peer,
                    url,
                    until,
                };
                self.after(delay, Item::Dial(dial));
            }
            LinkOp::Send { link, bytes } => self.send(at, link, bytes),
            LinkOp::Close { link } => {
                if let Some(end) = self.network.ends.remove(&(at, link)) {
                    self.send_link_reset(at, end);
                }
            }
        }
    }

    /// Handles the arrival of a connection attempt.
    pub fn on_dial(&mut self, dial: Dial) {
        let Dial {
            from, link, peer, ..
        } = dial;
        if self.members[from].boot != dial.boot || !self.members[from].up {
            return;
        }
        self.check_dial(from, peer, &dial.url);
        let back = self.network.delay();
        let answers = |member: &Member| member.url == dial.url && member.standing.runs();
        let Some(to) = self.members.iter().position(answers) else {
            self.event_after(back, from, link_down(link, "nobody listens there"));
            return;
        };
        if self.members[to].id != peer && self.members[to].up {
            self.event_after(back, from, link_down(link, "another member answers"));
            return;
        }
        let blocked = self.network.is_blocked(from, to) || self.network.is_blocked(to, from);
        if blocked || !self.members[to].powered {
            return self.dial_again(dial);
        }
        if !self.members[to].up {
            self.event_after(back, from, link_down(link, "refused"));
            return;
        }
        if let Some(refusal) = self.shake_hands(from, to) {
            self.event_after(2 * back, from, link_down(link, refusal));
            return;
        }
        self.network.accepted += 1;
        // Dialled links have even IDs and accepted links odd ones.
        let other = LinkId::new(self.network.accepted * 2 + 1);
        let end = |peer, link| End {
            peer,
            link,
            last_arrival: 0,
            sent: 0,
            arrived: 0,
            silent: false,
        };
        self.network.ends.insert((from, link), end(to, other));
        self.network.ends.insert((to, other), end(from, link));
        let (ours, theirs) = (self.members[from].id, self.members[to].id);
        let (up_from, up_to) = (
            Event::LinkUp {
                link,
                peer: theirs,
                outgoing: true,
            },
            Event::LinkUp {
                link: other,
                peer: ours,
                outgoing: false,
            },
        );
        self.event_after(0, to, up_to);
        self.event_after(back, from, up_from);
    }

    /// Retries a dial that got no response. Like the production host, it makes four attempts within
    /// the timeout.
    fn dial_again(&mut self, dial: Dial) {
        let next = self.now + self.plan.cluster.election_ms * 1_000_000 / 4;
        if next < dial.until {
            return self.at(next, Item::Dial(dial));
        }
        let left = dial.until.saturating_sub(self.now);
        self.event_after(left, dial.from, link_down(dial.link, "no answer in time"));
    }

    /// Silences all links between two members permanently.
    pub fn silence_links(&mut self, from: usize, to: usize) {
        for link in self.links_of(from) {
            let Some(end) = self.network.ends.get_mut(&(from, link)) else {
                continue;
            };
            if end.peer != to || end.silent {
                continue;
            }
            end.silent = true;
            let other = (to, end.link);
            if let Some(other) = self.network.ends.get_mut(&other) {
                other.silent = true;
            }
            self.counters.hit("network: link fell silent for ever");
        }
    }

    fn send(&mut self, from: usize, link: LinkId, bytes: Bytes) {
        let Some(end) = self.network.ends.get(&(from, link)).copied() else {
            return;
        };
        let observer = match self.members[from].restored {
            Some(_) => &mut self.restored,
            None => &mut self.observer,
        };
        if let Err(violation) = observer.on_frame(&bytes, &mut self.counters) {
            self.fail(violation);
        }
        let to = end.peer;
        self.follow_transfers(from, to, &bytes);
        let flight = FrameInTransit {
            from,
            to,
            link: end.link,
            bytes,
            number: end.sent + 1,
            again: false,
        };
        if let Some(end) = self.network.ends.get_mut(&(from, link)) {
            end.sent += 1;
        }
        if end.silent {
            return self.counters.hit("network: frame lost on a silent link");
        }
        if self.network.is_blocked(from, to) {
            return self.stop(flight);
        }
        if self.breaks_snapshot(&flight) {
            return self.break_link(from, link);
        }
        if !self.network.ends.contains_key(&(to, end.link)) {
            // The link is half open: the peer's machine resets it, if it can.
            if self.members[to].powered && !self.network.is_blocked(to, from) {
                let delay = 2 * self.network.delay();
                self.after(delay, Item::Reset { at: from, link });
            }
            return;
        }
        self.fly(end, (from, link), flight);
    }

    /// Drops or holds a frame that a partition blocks.
    fn stop(&mut self, flight: FrameInTransit) {
        let (from, to) = (flight.from, flight.to);
        for barrier in &self.network.blocked[&(from, to)] {
            self.counters.hit(barrier.kind);
        }
        if !self.network.is_blocked(to, from) {
            self.counters.hit("network: frame blocked one way only");
        }
        if self.network.holds(from, to) {
            self.counters.hit("network: frame held by a partition");
            self.network.held.push(flight);
        } else {
            self.counters.hit("network: frame blocked by a partition");
        }
    }

    /// Returns true if a frame is a snapshot chunk on a link that is set to break there.
    fn breaks_snapshot(&mut self, flight: &FrameInTransit) -> bool {
        let armed = &mut self.network.break_snapshot;
        let hit = [flight.from, flight.to]
            .into_iter()
            .find(|at| armed.contains(at));
        let Some(at) = hit else {
            return false;
        };
        let Some(frames::Frame::Peer(message)) = frames::decode(flight.bytes.clone()) else {
            return false;
        };
        let hit = matches!(message.body, Some(Body::SnapshotChunk(_)));
        if hit {
            armed.remove(&at);
            self.counters.hit("network: link reset within a snapshot");
        }
        hit
    }

    fn fly(&mut self, end: End, own: (usize, LinkId), flight: FrameInTransit) {
        let quality = self.network.quality.clone();
        if self.harm(&flight) {
            return self.break_link(own.0, own.1);
        }
        let entropy = &mut self.network.entropy;
        if draw::chance(quality.loss_ppm, entropy) {
            self.counters.hit("network: frame lost");
            return;
        }
        if draw::chance(quality.duplicate_ppm, entropy) {
            let again = self.network.delay() * self.network.entropy.between(1, 50);
            let twin = FrameInTransit {
                again: true,
                ..flight.clone()
            };
            self.after(again, Item::Frame(twin));
        }
        let overtaken = draw::chance(quality.reorder_ppm, &mut self.network.entropy);
        let mut arrival = self.now + self.network.delay();
        if overtaken {
            arrival += self.network.delay() * self.network.entropy.between(1, 10);
        } else {
            arrival = arrival.max(end.last_arrival);
            if let Some(rate) = self.network.slow.get(&flight.to) {
                arrival += flight.bytes.len() as u64 * 1_000_000 / rate;
                self.counters.hit("network: frame slowed down");
            }
            if arrival > self.now + QUEUE_NANOS_MAX {
                self.counters.hit("network: frame dropped by a full queue");
                return;
            }
            if let Some(end) = self.network.ends.get_mut(&own) {
                end.last_arrival = arrival;
            }
        }
        self.at(arrival, Item::Frame(flight));
    }

    /// Delivers a frame to its member.
    pub fn deliver_frame(&mut self, flight: FrameInTransit) {
        let FrameInTransit {
            from,
            to,
            link,
            bytes,
            ..
        } = flight;
        let end = self.network.ends.get_mut(&(to, link));
        if let Some(end) = end.filter(|end| !end.silent) {
            if flight.again {
                self.counters.hit("network: frame delivered twice");
            } else if flight.number < end.arrived {
                self.counters.hit("network: frame overtaken");
            }
            end.arrived = end.arrived.max(flight.number);
            self.presence.on_frame(from, to, self.now);
            self.event_now(to, Event::Frame { link, bytes });
        }
    }

    /// Handles the notification that a link was reset.
    pub fn on_reset(&mut self, at: usize, link: LinkId) {
        let end = self.network.ends.get(&(at, link));
        if end.is_some_and(|end| !end.silent) {
            self.network.ends.remove(&(at, link));
            self.event_now(at, link_down(link, "reset by the peer"));
        }
    }

    /// Resets a link at both ends.
    fn break_link(&mut self, at: usize, link: LinkId) {
        if let Some(end) = self.network.ends.get(&(at, link)).copied() {
            let delay = self.network.delay();
            self.after(delay, Item::Reset { at, link });
            self.after(
                delay,
                Item::Reset {
                    at: end.peer,
                    link: end.link,
                },
            );
        }
    }

    /// Breaks every link of a member.
    pub fn reset_links(&mut self, at: usize) {
        for link in self.links_of(at) {
            self.counters.hit("network: link reset");
            self.break_link(at, link);
        }
    }

    /// Removes the link ends of a member that stopped. Peers receive a reset if its machine has
    /// power.
    pub fn drop_links(&mut self, at: usize) {
        for link in self.links_of(at) {
            let end = self.network.ends.remove(&(at, link)).expect("just listed");
            if self.members[at].powered {
                self.send_link_reset(at, end);
            }
        }
        self.network.held.retain(|flight| flight.to != at);
    }

    fn links_of(&self, at: usize) -> Vec<LinkId> {
        let first = (at, LinkId::ZERO);
        let last = (at, LinkId::new(u64::MAX));
        let range = self.network.ends.range(first..=last);
        range.map(|((_, link), _)| *link).collect()
    }

    fn send_link_reset(&mut self, from: usize, end: End) {
        if !end.silent && !self.network.is_blocked(from, end.peer) {
            let delay = self.network.delay();
            let (at, link) = (end.peer, end.link);
            self.after(delay, Item::Reset { at, link });
        }
    }
}

fn link_down(link: LinkId, reason: &str) -> Event {
    let reason = reason.to_owned();
    Event::LinkDown { link, reason }
}
