//! The network actor. It sends on one outgoing link per peer, and receives on any link. Links may
//! lose messages. This actor does not retransmit them: raft and the callers do.
//!
//! Inputs: `PeersInput`. Timers: the next dial, repeated notifications of removed members, and
//! liveness checks of peers.
//! Invariants: at most one outgoing link or dial per peer, and at most `INCOMING_MAX` incoming
//! links. No outgoing link to a removed member. Messages of removed members are ignored. No vote
//! request is accepted before a ping of its sender, which can show that this member has lost data.

mod clocks;
mod counters;
mod delivery;
mod departure;
mod histories;
mod liveness;
mod loss_log;
mod removals;
mod replies;
mod stores;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

pub use self::{clocks::ClockDrift, histories::OUTDATED_PREFIX};
use fated_proto::fated::peer::{PeerCall, PeerMessage, StateHash, peer_call, peer_message::Body};
use prost::Message as _;

use self::{
    counters::ConnectionCounters, delivery::deliver, departure::DepartureProbe, liveness::Liveness,
    loss_log::LossLog, removals::REMOVAL_NOTICE_INTERVAL, replies::reply_to_wire,
};
use super::{
    mail::{ConsensusInput, FrontendInput, Mail, PeerRequest, PeersInput},
    wire::{self, Frame},
};
use crate::{
    apply::identity,
    host::wire::absence_cause,
    kernel::{
        Context, Effect, Instant, LinkId, LinkOp, LogIndex, MemberId, Term,
        effect::{Caller, LogLevel, LogLine},
    },
    membership::Cluster,
    mutant, raft,
};

/// Minimum time between two dials. It doubles up to `BACKOFF_MAX` while dials fail.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Maximum number of incoming links per member. A machine that loses power leaves a dead link
/// behind each time, and a peer that dials again no longer uses its earlier links.
const INCOMING_MAX: usize = 2;

/// Default election timeout.
const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The network actor.
#[derive(Debug)]
pub struct Peers {
    member: MemberId,
    peers: BTreeMap<MemberId, Peer>,
    incoming: BTreeMap<LinkId, MemberId>,
    /// Incoming links without a frame since their peer has opened a newer one.
    superseded: BTreeSet<LinkId>,
    /// Removed members. Their messages are ignored, and they are notified of the removal.
    removed: BTreeSet<MemberId>,
    /// Time of the next notification of removed members that are still connected.
    removal_notice_at: Option<Instant>,
    next_link: LinkId,
    election: Duration,
    /// Interval of the liveness checks. `check_at` is the time of the next one.
    check_interval: Duration,
    check_at: Option<Instant>,
    check_count: u64,
    /// Number of the last `Ping`.
    pings: u64,
    /// Feature level that this member reports.
    level: u32,
    /// Term in which this process started.
    start_term: Term,
    /// Highest index that each member has reported as applied, in any of its processes. A member
    /// that was rolled back reports a lower one, which must not erase the evidence of its loss.
    pub(super) applied: BTreeMap<MemberId, u64>,
    /// Members from which this process has a ping, or whose pings carry no evidence of a loss.
    introduced: BTreeSet<MemberId>,
    /// Whether this member has amnesia. Vote requests from before it must not be sent, because the
    /// member may have voted for another one in their term.
    pub(super) has_amnesia: bool,
    /// Whether this member lacks data that it needs to take part in a quorum.
    is_catching_up: bool,
    /// Detected clock differences that are not logged yet.
    drifts: Vec<ClockDrift>,
    histories: histories::Histories,
    stores: stores::StoreComparison,
    /// Whether this member has received the notice of its removal.
    is_removed: bool,
    /// Whether this member ignores a leader that lacks its committed entries.
    pub(super) ignores_leader: bool,
}

#[derive(Debug)]
struct Peer {
    urls: Vec<String>,
    state: LinkState,
    dialled_at: Instant,
    backoff: Duration,
    /// Time at which the current outgoing link was established.
    up_since: Option<Instant>,
    loss_log: LossLog,
    /// Reason for the end of the last link or dial.
    last_error: String,
    /// Time of the last warning about the peer's clock.
    drift_warned_at: Option<Instant>,
    liveness: Liveness,
    probe: Option<DepartureProbe>,
    counters: ConnectionCounters,
    /// Last vote request for the peer, and the time it was sent.
    vote_request: Option<(Instant, Bytes)>,
    /// Feature level of the peer. `None` until it has reported one.
    level: Option<u32>,
    /// Whether the last `Ping` of the peer has reported that it catches up.
    is_catching_up: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LinkState {
    Down { dial_at: Instant },
    Dialing(LinkId),
    Up(LinkId),
}

impl Peers {
    /// Sets the election timeout. It determines when a silent peer is considered lost.
    #[must_use]
    pub fn with_election(self, election: Duration) -> Self {
        Self {
            election,
            check_interval: liveness::check_interval(election),
            ..self
        }
    }

    /// Creates a network actor without peers.
    pub fn new(member: MemberId) -> Self {
        Self {
            member,
            peers: BTreeMap::new(),
            incoming: BTreeMap::new(),
            superseded: BTreeSet::new(),
            removed: BTreeSet::new(),
            removal_notice_at: None,
            next_link: LinkId::ZERO,
            election: DEFAULT_ELECTION_TIMEOUT,
            check_interval: liveness::check_interval(DEFAULT_ELECTION_TIMEOUT),
            check_at: None,
            check_count: 0,
            pings: 0,
            level: liveness::RESENDS_LEVEL,
            start_term: Term::ZERO,
            applied: BTreeMap::new(),
            introduced: BTreeSet::new(),
            has_amnesia: false,
            is_catching_up: false,
            drifts: Vec::new(),
            histories: histories::Histories::default(),
            stores: stores::StoreComparison::default(),
            is_removed: false,
            ignores_leader: false,
        }
    }

    /// Handles one input.
    pub fn on_input(&mut self, input: PeersInput, cx: &mut Context<'_, Mail>) {
        match input {
            PeersInput::LinkUp {
                link,
                peer,
                outgoing,
            } => {
                self.on_link_up(link, peer, outgoing, cx);
            }
            PeersInput::LinkDown { link, reason } => self.on_link_down(link, &reason, cx),
            PeersInput::Frame { link, bytes } => self.on_frame(link, bytes, cx),
            PeersInput::Raft(message) if self.has_amnesia && is_vote_request(&message) => {}
            PeersInput::Raft(message) => {
                let to = message.to;
                let bytes = wire::encode_raft(&message);
                if is_vote_request(&message) {
                    self.send_ping(to, cx);
                    if let Some(peer) = self.peers.get_mut(&to) {
                        peer.vote_request = Some((cx.now, bytes.clone()));
                    }
                }
                if !self.send(to, bytes, cx) {
                    cx.send(Mail::Consensus(ConsensusInput::Unreachable { peer: to }));
                }
            }
            PeersInput::SnapshotChunk { to, chunk } => {
                self.send_body(to, Body::SnapshotChunk(chunk), cx);
            }
            PeersInput::SnapshotAck { to, ack } => {
                self.send_body(to, Body::SnapshotAck(ack), cx);
            }
            PeersInput::StateHash { index, hash } => self.broadcast_hash(index, hash, cx),
            PeersInput::Call {
                to,
                id,
                caller,
                request,
            } => {
                let request = match request {
                    PeerRequest::KeepAlive(request) => peer_call::Request::KeepAlive(request),
                    PeerRequest::TimeToLive(request) => peer_call::Request::TimeToLive(request),
                    PeerRequest::Promote(request) => peer_call::Request::Promote(request),
                };
                self.send_body(
                    to,
                    Body::Call(PeerCall {
                        id,
                        request: Some(request),
                        caller: Some(identity::command_of(&caller).encode_to_vec().into()),
                    }),
                    cx,
                );
            }
            PeersInput::Reply { to, id, result } => {
                self.send_body(to, Body::Reply(reply_to_wire(id, result)), cx);
            }
            PeersInput::Refill { to, body } => {
                // An amnesia starts with a request for positions.
                for peer in self.peers.values_mut().filter(|_| self.has_amnesia) {
                    peer.vote_request = None;
                }
                let outgoing = self.peers.iter().filter(|(_, peer)| peer.is_up());
                let linked = outgoing.map(|(id, _)| id).chain(self.incoming.values());
                let receivers = linked.filter(|id| to.is_none_or(|to| to == **id));
                for id in receivers.copied().collect::<BTreeSet<_>>() {
                    self.send_body(id, body.clone(), cx);
                }
            }
            PeersInput::Members { members, removed } => {
                self.removed.extend(removed);
                self.on_members(members, cx);
                self.notify_removed_members(cx);
            }
            PeersInput::Reconfigure(mut update) => {
                self.add_connections(&mut update);
                cx.send(Mail::Consensus(ConsensusInput::Reconfigure(update)));
            }
        }
    }

    /// Returns true if the peers, their URLs and the removed members match this member list.
    pub(super) fn has_members(&self, cluster: &Cluster) -> bool {
        let listed = cluster.members().filter(|listed| listed.id != self.member);
        let listed = listed.map(|listed| (listed.id, &listed.peer_urls));
        listed.eq(self.peers.iter().map(|(id, peer)| (*id, &peer.urls)))
            && cluster.acknowledged().all(|id| self.removed.contains(&id))
    }

    /// Updates the links for a new member set. Dials new members, and closes the links to removed
    /// ones.
    fn on_members(&mut self, members: Vec<(MemberId, Vec<String>)>, cx: &mut Context<'_, Mail>) {
        let update: BTreeMap<_, _> = members
            .into_iter()
            .filter(|(id, _)| *id != self.member)
            .collect();
        let former_peers: Vec<_> = self
            .peers
            .keys()
            .filter(|id| !update.contains_key(id))
            .copied()
            .collect();
        for id in former_peers {
            let peer = self.peers.remove(&id).expect("the key was just seen");
            self.applied.remove(&id);
            if let LinkState::Up(link) | LinkState::Dialing(link) = peer.state {
                cx.emit(Effect::Link(LinkOp::Close { link }));
            }
        }
        for (id, urls) in update {
            let peer = self.peers.entry(id).or_insert_with(|| Peer {
                urls: Vec::new(),
                state: LinkState::Down { dial_at: cx.now },
                dialled_at: cx.now,
                backoff: BACKOFF_MIN,
                up_since: None,
                loss_log: LossLog::default(),
                last_error: String::new(),
                drift_warned_at: None,
                liveness: Liveness::default(),
                probe: None,
                counters: ConnectionCounters::default(),
                vote_request: None,
                level: None,
                is_catching_up: false,
            });
            let linked = matches!(peer.state, LinkState::Up(_));
            if peer.urls == urls || (linked && mutant!("moved-member-dialled-at-its-old-place")) {
                continue;
            }
            peer.urls = urls;
            peer.backoff = BACKOFF_MIN;
            // An existing link stays. Pending and failed dials restart with the new URLs.
            match peer.state {
                LinkState::Up(_) => {}
                LinkState::Down { .. } => peer.state = LinkState::Down { dial_at: cx.now },
                LinkState::Dialing(link) => {
                    cx.emit(Effect::Link(LinkOp::Close { link }));
                    peer.state = LinkState::Down { dial_at: cx.now };
                }
            }
        }
        self.dial_due(cx);
    }

    fn dial_due(&mut self, cx: &mut Context<'_, Mail>) {
        for (id, peer) in &mut self.peers {
            if let LinkState::Down { dial_at } = peer.state
                && dial_at <= cx.now
            {
                self.next_link = self.next_link.next();
                // Links dialed by this member have even numbers. The host assigns odd numbers to
                // accepted links.
                let link = LinkId::new(self.next_link.get() * 2);
                peer.state = LinkState::Dialing(link);
                peer.dialled_at = cx.now;
                let urls = peer.urls.clone();
                cx.emit(Effect::Link(LinkOp::Dial {
                    link,
                    peer: *id,
                    urls,
                }));
            }
        }
    }

    /// Dials a peer at once, because it is known to be running.
    fn dial_now(&mut self, id: MemberId, cx: &mut Context<'_, Mail>) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.backoff = BACKOFF_MIN;
            peer.state = LinkState::Down { dial_at: cx.now };
        }
        self.dial_due(cx);
    }

    fn on_link_up(
        &mut self,
        link: LinkId,
        peer: MemberId,
        outgoing: bool,
        cx: &mut Context<'_, Mail>,
    ) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.probe = None;
        }
        if !outgoing {
            self.supersede_links(peer);
            self.incoming.insert(link, peer);
            self.close_excess_links(peer, cx);
            cx.send(Mail::Frontend(FrontendInput::LinkChanged { peer }));
            self.on_peer_dial(peer, cx);
            if self.removed.contains(&peer) {
                self.send_removal_notice(link, peer, cx);
                self.removal_notice_at
                    .get_or_insert(cx.now.after(REMOVAL_NOTICE_INTERVAL));
            }
            return;
        }
        match self.peers.get_mut(&peer) {
            Some(known) if known.state == LinkState::Dialing(link) => {
                known.state = LinkState::Up(link);
                known.backoff = BACKOFF_MIN;
                known.up_since = Some(cx.now);
                known.loss_log = LossLog::default();
                known.liveness = Liveness::new(self.pings + 1);
                let election = self.election.saturating_mul(2);
                let vote_request = known.vote_request.take();
                let vote_request =
                    vote_request.filter(|(sent_at, _)| sent_at.after(election) > cx.now);
                self.check_at
                    .get_or_insert(cx.now.after(self.check_interval));
                log(
                    cx,
                    LogLevel::Info,
                    "established TCP streaming connection with remote peer",
                    peer,
                    "",
                );
                // The ping comes first, because it can show the peer that it must not vote.
                self.send_ping(peer, cx);
                // Resends a recent vote request that could not be delivered. Otherwise members
                // would wait for another election timeout after a network failure.
                if let Some((_, bytes)) = vote_request {
                    self.send(peer, bytes, cx);
                }
                cx.send(Mail::Frontend(FrontendInput::LinkChanged { peer }));
            }
            Some(_) | None => cx.emit(Effect::Link(LinkOp::Close { link })),
        }
    }

    /// Closes the oldest incoming links of a member that exceed the limit.
    fn close_excess_links(&mut self, from: MemberId, cx: &mut Context<'_, Mail>) {
        let peer_links = self.incoming.iter().filter(|(_, peer)| **peer == from);
        let links: Vec<LinkId> = peer_links.map(|(link, _)| *link).collect();
        for link in links.iter().rev().skip(INCOMING_MAX) {
            self.incoming.remove(link);
            cx.emit(Effect::Link(LinkOp::Close { link: *link }));
        }
    }

    /// Closes the outgoing link to a peer that no longer responds on it.
    fn close_link(&mut self, id: MemberId, reason: &str, cx: &mut Context<'_, Mail>) {
        if let Some(LinkState::Up(link)) = self.peers.get(&id).map(|peer| peer.state) {
            cx.emit(Effect::Link(LinkOp::Close { link }));
            self.on_link_down(link, reason, cx);
        }
    }

    fn on_link_down(&mut self, link: LinkId, reason: &str, cx: &mut Context<'_, Mail>) {
        if let Some(peer) = self.incoming.remove(&link) {
            cx.send(Mail::Frontend(FrontendInput::LinkChanged { peer }));
            return self.report_if_gone(peer, cx);
        }
        let is_outgoing = |peer: &Peer| {
            peer.state == LinkState::Up(link) || peer.state == LinkState::Dialing(link)
        };
        let Some((id, peer)) = self.peers.iter_mut().find(|(_, peer)| is_outgoing(peer)) else {
            return;
        };
        let was_up = peer.is_up();
        peer.schedule_dial(reason, cx);
        let reason = absence_cause(reason).unwrap_or(reason);
        if peer.up_since.is_some() {
            peer.counters.lost += 1;
            cx.send(Mail::Frontend(FrontendInput::LinkChanged { peer: *id }));
        }
        if !mutant!("lost-peers-count-as-healthy") {
            peer.up_since = None;
        }
        let id = *id;
        reason.clone_into(&mut peer.last_error);
        if peer.loss_log.is_due(reason, cx.now) {
            let message = "lost TCP streaming connection with remote peer";
            log(cx, LogLevel::Warn, message, id, reason);
        }
        // A failed dial loses no message. Raft would repeat the appends on an incoming link.
        if was_up {
            cx.send(Mail::Consensus(ConsensusInput::Unreachable { peer: id }));
        }
        self.report_if_gone(id, cx);
    }

    fn on_frame(&mut self, link: LinkId, bytes: Bytes, cx: &mut Context<'_, Mail>) {
        let Some(from) = self.remote_member(link) else {
            return;
        };
        self.superseded.remove(&link);
        // The remote end of a link is authenticated, so this is the removed member itself.
        if self.removed.contains(&from) {
            return self.send_removal_notice(link, from, cx);
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.liveness.on_peer_message();
        }
        // The host reports a long frame that is still arriving as an empty one.
        if bytes.is_empty() {
            return self.on_partial_frame(from, cx);
        }
        let is_foreign = self.histories.foreign.contains(&from);
        let (trailer, state) = (wire::trailer_decoder(&bytes), wire::trailer_decoder(&bytes));
        match wire::decode(bytes) {
            Some(Frame::Raft(_)) if is_foreign => {}
            Some(Frame::Raft(message)) if self.is_removed && removals::is_election(&message) => {}
            Some(Frame::Raft(message))
                if is_vote_request(&message) && !self.introduced.contains(&from) => {}
            // Only messages from the remote end of the link to this member are accepted.
            Some(Frame::Raft(message)) if message.from == from && message.to == self.member => {
                cx.send(Mail::Consensus(ConsensusInput::Step(message)));
            }
            Some(Frame::Raft(_)) => self.count_invalid_frame(from),
            Some(Frame::Peer(message)) => match message.body {
                Some(body @ (Body::Ping(_) | Body::Pong(_))) => {
                    if matches!(body, Body::Ping(_)) {
                        self.on_ping_trailers(from, &trailer(), &state());
                    }
                    self.on_ping_or_pong(from, &body, cx);
                }
                Some(_) if is_foreign => {}
                Some(Body::Removed(notice)) if notice.member == self.member.get() => {
                    self.on_removal_notice(from, &trailer(), cx);
                }
                Some(body) => {
                    if let Body::StateHash(hash) = &body {
                        let applied = self.applied.entry(from).or_default();
                        *applied = hash.index.max(*applied);
                    }
                    deliver(from, body, cx);
                }
                None => {}
            },
            None => {
                self.count_invalid_frame(from);
                cx.emit(Effect::Link(LinkOp::Close { link }));
                if self.incoming.remove(&link).is_none() {
                    self.on_link_down(link, "an unknown message", cx);
                }
                log(
                    cx,
                    LogLevel::Warn,
                    "closed a link that sent an unknown message",
                    from,
                    "",
                );
            }
        }
    }

    fn count_invalid_frame(&mut self, from: MemberId) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.counters.received_failures += 1;
        }
    }

    fn send_body(&mut self, to: MemberId, body: Body, cx: &mut Context<'_, Mail>) {
        let bytes = wire::encode_peer(&PeerMessage { body: Some(body) });
        self.send(to, bytes, cx);
    }

    /// Sends a message if possible. Returns true if a link has taken it.
    fn send(&mut self, to: MemberId, bytes: Bytes, cx: &mut Context<'_, Mail>) -> bool {
        !self.histories.foreign.contains(&to) && self.send_frame(to, bytes, cx)
    }

    /// Runs `send` also for a member with another history.
    fn send_frame(&mut self, to: MemberId, bytes: Bytes, cx: &mut Context<'_, Mail>) -> bool {
        // The limits of requests prevent this, except for a reply with a huge member list.
        if bytes.len() > crate::kernel::limits::FRAME_BYTES_MAX {
            let message = "dropped a message that is too large for a link";
            log(cx, LogLevel::Error, message, to, "");
            return false;
        }
        if let Some(peer) = self.peers.get_mut(&to)
            && let LinkState::Up(link) = peer.state
        {
            peer.liveness.on_send(bytes.len());
            cx.emit(Effect::Link(LinkOp::Send { link, bytes }));
            return true;
        }
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.counters.sent_failures += 1;
        }
        // Without an outgoing link, an incoming one is used. A member that has joined or moved can
        // have an address that this member does not have yet.
        let mut known = self.incoming.iter().rev();
        if let Some((link, _)) = known.find(|(_, peer)| **peer == to)
            && !self.removed.contains(&to)
        {
            let link = *link;
            cx.emit(Effect::Link(LinkOp::Send { link, bytes }));
            return true;
        }
        false
    }

    /// Returns the member at the remote end of an open link.
    fn remote_member(&self, link: LinkId) -> Option<MemberId> {
        let dialled = |peer: &Peer| peer.state == LinkState::Up(link);
        let outgoing = || self.peers.iter().find(|(_, peer)| dialled(peer));
        let incoming = self.incoming.get(&link).copied();
        incoming.or_else(|| outgoing().map(|(id, _)| *id))
    }

    fn broadcast_hash(&mut self, index: LogIndex, hash: u64, cx: &mut Context<'_, Mail>) {
        let body = Body::StateHash(StateHash {
            index: index.get(),
            hash,
        });
        let frame = wire::encode_peer(&PeerMessage { body: Some(body) });
        let peers: Vec<_> = self.peers.keys().copied().collect();
        for peer in peers {
            self.send(peer, frame.clone(), cx);
        }
    }

    /// Returns the members that this one has no connection to, with their peer URLs and the reason
    /// why the last connection or attempt ended.
    pub fn unreachable(&self) -> impl Iterator<Item = (MemberId, &[String], &str)> {
        let peers = self.peers.iter().filter(|(_, peer)| !peer.is_up());
        peers.map(|(id, peer)| (*id, &peer.urls[..], &peer.last_error[..]))
    }

    /// Returns the time at which `on_deadline` is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.peers
            .values()
            .filter_map(|peer| match peer.state {
                LinkState::Down { dial_at } => Some(dial_at),
                LinkState::Dialing(_) | LinkState::Up(_) => None,
            })
            .chain(self.removal_notice_at)
            .chain(self.check_at)
            .min()
    }

    /// Runs the dials, notifications and liveness checks that are due.
    pub fn on_deadline(&mut self, cx: &mut Context<'_, Mail>) {
        self.dial_due(cx);
        if self.removal_notice_at.is_some_and(|at| at <= cx.now) {
            self.notify_removed_members(cx);
        }
        if self.check_at.is_some_and(|at| at <= cx.now) {
            self.check_liveness(cx);
        }
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        assert!(
            !self.peers.contains_key(&self.member),
            "a member has no link to itself"
        );
        for id in self.incoming.values() {
            let peer_links = self.incoming.values().filter(|other| *other == id);
            assert!(
                peer_links.count() <= INCOMING_MAX,
                "too many incoming links from one peer"
            );
        }
    }
}

impl Peer {
    fn is_up(&self) -> bool {
        matches!(self.state, LinkState::Up(_))
    }

    /// Sets the time of the next dial after the end of the outgoing link or of a dial.
    fn schedule_dial(&mut self, reason: &str, cx: &mut Context<'_, Mail>) {
        if let Some(since) = self.up_since.filter(|_| self.is_up()) {
            self.probe = Some(DepartureProbe::new(cx.now.since(since), cx.now));
        }
        if let Some(delay) = self
            .probe
            .as_mut()
            .and_then(|probe| probe.on_link_down(reason, cx.now))
        {
            let dial_at = cx.now.after(delay);
            self.state = LinkState::Down { dial_at };
            return;
        }
        // The jitter prevents that two members dial each other in step forever.
        let jitter = Duration::from_millis(cx.entropy.below(25));
        // The backoff starts with the dial, so the time of a dial without a response counts as
        // well.
        let dial_at = self.dialled_at.after(self.backoff).max(cx.now);
        self.state = LinkState::Down {
            dial_at: dial_at.after(jitter),
        };
        self.backoff = self.backoff.saturating_mul(2).min(BACKOFF_MAX);
    }
}

fn is_vote_request(message: &raft::Message) -> bool {
    use raft::Body::{PreVote, Vote};
    matches!(message.body, PreVote { .. } | Vote { .. })
}

#[track_caller]
fn log(cx: &mut Context<'_, Mail>, level: LogLevel, message: &str, peer: MemberId, reason: &str) {
    let mut fields = vec![("remote-peer-id", format!("{:x}", peer.get()))];
    if !reason.is_empty() {
        fields.push(("error", reason.to_owned()));
    }
    cx.emit(Effect::Log(LogLine {
        level,
        caller: Caller::here(),
        message: message.to_owned(),
        fields,
    }));
}
