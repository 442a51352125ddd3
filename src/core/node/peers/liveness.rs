//! Detects peers that no longer respond.
//!
//! A machine that loses power or its network does not close its connections, so an open link does
//! not prove that the peer is running. Four times per election timeout, this member checks whether
//! each peer has sent anything on any link, and sends a `Ping` to silent ones. After
//! [`SILENT_CHECKS_MAX`] checks without a message, the link is closed, counted as lost, reported to
//! raft and dialed again. Parts of a frame count as messages, because a slow link can need longer
//! than that for one large entry or append. Their receiver replies with a `Ping`, so that the
//! sender keeps the link too.
//!
//! A peer that restarts can open a new link to this member while the outgoing link still leads to
//! its earlier process. An incoming dial therefore marks the outgoing link as doubted until a later
//! `Ping` on it is answered. The deadline grows with the number of unacknowledged bytes that were
//! sent before that `Ping`. Later bytes do not delay it, and could postpone the deadline forever.
//! Most of these bytes may have arrived long ago, so the deadline can be minutes away. A peer that
//! receives nothing dials again after [`SILENT_CHECKS_MAX`] checks, which ends the extension.
//!
//! Invariant: silence is measured in checks, not in time. After a pause of this member, only one
//! check has passed, and messages that arrived meanwhile count before the next one.

use std::time::Duration;

use fated_proto::fated::peer::{PeerMessage, Ping, Pong, SenderState, Trailer, peer_message::Body};
use prost::Message as _;

use super::{LinkState, Peer, Peers, wire};
use crate::{
    bound,
    kernel::{Context, Instant, LogIndex, MemberId, Term},
    mutant,
    node::{
        NodeConfig,
        mail::{ConsensusInput, Mail, PeersInput, RefillInput},
        reconfigure::Reconfigure,
    },
};

/// Number of liveness checks per election timeout.
const CHECKS_PER_ELECTION: u32 = 4;
/// Minimum election timeout for the interval of the checks. A shorter one would make a peer that
/// pauses briefly appear lost.
const ELECTION_MIN: Duration = Duration::from_secs(1);
/// Number of checks without a message after which a peer is considered lost.
const SILENT_CHECKS_MAX: u32 = 7;
/// Number of checks without a message after which a `Ping` is sent.
const QUIET_CHECKS: u32 = 2;
/// Number of checks after which a doubted link without a `Pong` is closed. This is short because
/// the peer has just dialed, so it is running and can respond at once.
const SUSPECT_CHECKS_MAX: u64 = 3;
/// Number of checks between two `Ping`s that measure the round trip to an active peer.
const CHECKS_PER_MEASUREMENT: u64 = 16;
/// Number of bytes that even a slow link transfers between two checks.
const BYTES_PER_CHECK: u64 = 16 * 1024;

/// Feature level of this version: it skips the duplicates of resent writes. Each level includes all
/// lower ones.
pub(super) const RESENDS_LEVEL: u32 = 3;
/// Lowest level that stores the writers of revisions.
const WRITERS_LEVEL: u32 = 2;
/// Lowest level that supports users.
const USERS_LEVEL: u32 = 1;

/// Returns the interval of the liveness checks.
pub(super) fn check_interval(election: Duration) -> Duration {
    election.max(ELECTION_MIN) / CHECKS_PER_ELECTION
}

/// Liveness of the peer behind an open outgoing link.
#[derive(Default, Debug)]
pub(super) struct Liveness {
    /// Whether the last `Ping` of the peer has reported that it ignores the leader.
    ignores_leader: bool,
    /// Whether the peer has sent anything since the last check.
    recently_active: bool,
    /// Number of consecutive checks without a message.
    silent_checks: u32,
    /// Number of the first `Ping` on this link.
    first_ping: u64,
    /// Number of the last `Ping`, and the time it was sent.
    last_ping: Option<(u64, Instant)>,
    suspicion: Option<SuspectLink>,
    /// Number of bytes sent on the link that no `Pong` has acknowledged.
    unacknowledged_bytes: u64,
    /// Number of bytes sent after the last `Ping`.
    bytes_since_ping: u64,
}

/// State of a link that may lead to an earlier process of the peer.
#[derive(Debug)]
struct SuspectLink {
    /// Number of checks until the link is closed.
    checks_left: u64,
    /// Number of checks since the dial that has started the deadline.
    checks_passed: u32,
    /// First `Ping` whose `Pong` confirms the link. An earlier one may be answered on both links.
    first_ping: u64,
}

/// Result of a liveness check.
enum LivenessVerdict {
    Alive,
    NeedsPing,
    Lost(&'static str),
}

impl Liveness {
    /// Creates the state of a new link. `first_ping` is the number of the next `Ping`.
    pub(super) fn new(first_ping: u64) -> Self {
        Self {
            recently_active: true,
            first_ping,
            ..Self::default()
        }
    }

    /// Records a message of the peer on any link.
    pub(super) fn on_peer_message(&mut self) {
        self.recently_active = true;
    }

    /// Counts bytes sent on the link.
    pub(super) fn on_send(&mut self, bytes: usize) {
        self.unacknowledged_bytes += bytes as u64;
        self.bytes_since_ping += bytes as u64;
    }

    /// Returns true if the peer has been silent long enough to send a `Ping`.
    pub(super) fn is_quiet(&self) -> bool {
        self.silent_checks >= QUIET_CHECKS
    }

    /// Starts the deadline for a `Pong` to `first_ping` or a later `Ping`, unless one is running.
    /// Shortens a running one if the peer may have dialed again because it has received nothing.
    fn doubt(&mut self, first_ping: u64) {
        let suspicion = self.suspicion.get_or_insert(SuspectLink {
            checks_left: SUSPECT_CHECKS_MAX + self.unacknowledged_bytes / BYTES_PER_CHECK,
            checks_passed: 0,
            first_ping,
        });
        if suspicion.checks_passed >= SILENT_CHECKS_MAX {
            suspicion.checks_left = suspicion.checks_left.min(SUSPECT_CHECKS_MAX);
        }
    }

    /// Records a `Pong` that confirms the link. One for an earlier `Ping` than the last does not
    /// acknowledge the bytes between the two.
    fn confirm(&mut self, is_last_ping: bool) {
        self.suspicion = None;
        if is_last_ping {
            self.unacknowledged_bytes = self.bytes_since_ping;
        }
    }

    fn check(&mut self, measure_rtt: bool) -> LivenessVerdict {
        self.silent_checks = match std::mem::take(&mut self.recently_active) {
            true => 0,
            false => self.silent_checks + 1,
        };
        if self.silent_checks >= SILENT_CHECKS_MAX && !mutant!("silent-links-kept") {
            return LivenessVerdict::Lost("timed out waiting for a message from the member");
        }
        if let Some(suspicion) = &mut self.suspicion {
            suspicion.checks_passed = suspicion.checks_passed.saturating_add(1);
            suspicion.checks_left = suspicion.checks_left.saturating_sub(1);
            if suspicion.checks_left == 0 {
                return LivenessVerdict::Lost("the member responds only on another link");
            }
        }
        let is_quiet = self.is_quiet() && !mutant!("quiet-peers-not-pinged");
        match is_quiet || self.suspicion.is_some() || measure_rtt {
            true => LivenessVerdict::NeedsPing,
            false => LivenessVerdict::Alive,
        }
    }
}

impl Peers {
    /// Returns the members that may not support users: older versions, and members that have not
    /// reported their level.
    pub fn members_without_users(&self) -> impl Iterator<Item = MemberId> {
        self.members_below_level(USERS_LEVEL - u32::from(mutant!("users-despite-old-members")))
    }

    /// Returns the members that may not support storing the writers of revisions.
    pub fn members_without_writers(&self) -> impl Iterator<Item = MemberId> {
        self.members_below_level(WRITERS_LEVEL)
    }

    /// Returns true if there are other members, and all members accept resent writes.
    pub fn allow_resends(&self) -> bool {
        let by_peers = self.members_below_level(RESENDS_LEVEL).next().is_none();
        self.level >= RESENDS_LEVEL
            && !self.peers.is_empty()
            && (by_peers || mutant!("resends-despite-old-members"))
    }

    /// Sets the feature level and the start term that this member reports to its peers.
    #[must_use]
    pub fn with_process(self, config: &NodeConfig, start_term: Term) -> Self {
        let level = match config.resends_writes {
            true => RESENDS_LEVEL,
            false => bound!("feature level", WRITERS_LEVEL),
        };
        Self {
            level,
            start_term,
            ..self
        }
    }

    /// Sets the start term of a member whose log does not contain it.
    pub(in crate::node) fn set_start_term(&mut self, start_term: Term) {
        self.start_term = start_term;
    }

    /// Sets the number before that of the first `Ping`. It is random, so that a late `Pong` for an
    /// earlier process of this member confirms no link and measures no clock.
    #[must_use]
    pub(in crate::node) fn with_pings(self, pings: u64) -> Self {
        Self { pings, ..self }
    }

    fn members_below_level(&self, level_min: u32) -> impl Iterator<Item = MemberId> {
        let is_supported = move |peer: &Peer| peer.level.is_some_and(|level| level >= level_min);
        let peers = self.peers.iter();
        peers
            .filter(move |(_, peer)| !is_supported(peer))
            .map(|(id, _)| *id)
    }

    /// Checks every peer with an outgoing link.
    pub(super) fn check_liveness(&mut self, cx: &mut Context<'_, Mail>) {
        self.check_count += 1;
        let measure_rtt = self.check_count.is_multiple_of(CHECKS_PER_MEASUREMENT);
        let mut verdicts = Vec::new();
        for (id, peer) in &mut self.peers {
            if peer.is_up() {
                verdicts.push((*id, peer.liveness.check(measure_rtt)));
            }
        }
        self.check_at = (!verdicts.is_empty()).then(|| cx.now.after(self.check_interval));
        for (id, verdict) in verdicts {
            match verdict {
                LivenessVerdict::Alive => {}
                LivenessVerdict::NeedsPing => self.send_ping(id, cx),
                LivenessVerdict::Lost(reason) => self.close_link(id, reason, cx),
            }
        }
    }

    /// Sends a `Ping` on the outgoing link to a peer.
    pub(super) fn send_ping(&mut self, id: MemberId, cx: &mut Context<'_, Mail>) {
        self.pings += 1;
        let number = self.pings;
        let ping = Ping {
            number,
            level: self.level,
            start_term: self.start_term.get(),
            receiver_applied: self.applied.get(&id).copied().unwrap_or(0),
            history: self.histories.own,
            has_seen_receiver: self.histories.published.contains(&id),
        };
        let trailer = Trailer {
            stores: self.stores.own.clone(),
            ignores_leader: self.ignores_leader,
            ..Trailer::default()
        };
        let bytes = wire::encode_with_trailer(Body::Ping(ping), &trailer);
        let mut state = SenderState::default();
        state.is_catching_up = self.is_catching_up;
        self.send_frame(
            id,
            [bytes, state.encode_to_vec().into()].concat().into(),
            cx,
        );
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.liveness.last_ping = Some((number, cx.now));
            peer.liveness.bytes_since_ping = 0;
        }
    }

    /// Replies to a part of a frame. The sender's heartbeats and `Ping`s wait behind that frame, so
    /// it may receive nothing else. It would close the link and send the frame from its start.
    pub(super) fn on_partial_frame(&mut self, from: MemberId, cx: &mut Context<'_, Mail>) {
        self.send_ping(from, cx);
    }

    /// Returns the sender if the input reports a part of a frame from a peer with this history.
    pub(in crate::node) fn partial_sender(&self, input: &PeersInput) -> Option<MemberId> {
        let PeersInput::Frame { link, bytes } = input else {
            return None;
        };
        let from = bytes.is_empty().then(|| self.remote_member(*link))??;
        (!self.histories.foreign.contains(&from)).then_some(from)
    }

    /// Handles an incoming dial of a peer. Its machine may have restarted, so the outgoing link may
    /// be dead.
    pub(super) fn on_peer_dial(&mut self, id: MemberId, cx: &mut Context<'_, Mail>) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        match peer.state {
            LinkState::Dialing(_) => return,
            LinkState::Down { .. } => {}
            LinkState::Up(_) if peer.liveness.is_quiet() => {
                self.close_link(id, "the member has reconnected", cx);
            }
            LinkState::Up(_) => {
                peer.liveness.doubt(self.pings + 1);
                return self.send_ping(id, cx);
            }
        }
        self.dial_now(id, cx);
    }

    /// Records whether this member lacks data. A change is reported to the peers at once.
    pub(in crate::node) fn set_catching_up(
        &mut self,
        lacks_data: bool,
        cx: &mut Context<'_, Mail>,
    ) {
        if self.is_catching_up != lacks_data {
            self.is_catching_up = lacks_data;
            let linked = self.peers.iter().filter(|(_, peer)| peer.is_up());
            for id in linked.map(|(id, _)| *id).collect::<Vec<_>>() {
                self.send_ping(id, cx);
            }
        }
    }

    /// Adds the connected members to a change, and those that report to catch up.
    pub(super) fn add_connections(&self, change: &mut Reconfigure) {
        let peers = (self.peers.iter()).filter(|(id, _)| !self.is_separated(**id));
        let connected = peers.filter_map(|(id, peer)| Some((*id, peer.up_since?)));
        change.connected = connected.collect();
        let catching_up = self.peers.iter().filter(|(_, peer)| peer.is_catching_up);
        change.catching_up = catching_up.map(|(id, _)| *id).collect();
    }

    /// Records the trailers of a `Ping`.
    pub(super) fn on_ping_trailers(
        &mut self,
        from: MemberId,
        trailer: &Trailer,
        state: &SenderState,
    ) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.is_catching_up = state.is_catching_up;
            peer.liveness.ignores_leader = trailer.ignores_leader;
            self.stores.on_ping(from, &trailer.stores);
        }
    }

    /// Returns true if a peer takes no part in a quorum with this member, although it responds.
    pub(super) fn is_separated(&self, id: MemberId) -> bool {
        self.histories.foreign.contains(&id)
            || (self.peers.get(&id)).is_some_and(|peer| peer.liveness.ignores_leader)
    }

    /// Handles a `Ping` or a `Pong`.
    pub(super) fn on_ping_or_pong(
        &mut self,
        from: MemberId,
        body: &Body,
        cx: &mut Context<'_, Mail>,
    ) {
        if let Body::Ping(Ping { level, .. }) | Body::Pong(Pong { level, .. }) = body
            && let Some(peer) = self.peers.get_mut(&from)
        {
            peer.level = Some(*level);
        }
        if let Body::Ping(ping) = body {
            self.introduced.insert(from);
            if !self.check_history(from, ping, cx) {
                let (peer, term) = (from, Term::new(ping.start_term));
                cx.send(Mail::Consensus(ConsensusInput::PeerStarted { peer, term }));
                let applied = LogIndex::new(ping.receiver_applied);
                cx.send(Mail::Refill(RefillInput::Seen { from, applied }));
            }
            let pong = Pong {
                number: ping.number,
                level: self.level,
                wall_nanos: cx.wall.as_nanos(),
                reports_positions: true,
            };
            let body = Some(Body::Pong(pong));
            self.send_frame(from, wire::encode_peer(&PeerMessage { body }), cx);
        } else if let Body::Pong(Pong {
            number,
            wall_nanos,
            reports_positions,
            ..
        }) = body
            && let Some(peer) = self.peers.get_mut(&from)
        {
            if !reports_positions {
                self.introduced.insert(from);
                cx.send(Mail::Refill(RefillInput::Unsupported { from }));
            }
            let liveness = &mut peer.liveness;
            let last_ping = liveness.last_ping.take_if(|(sent, _)| sent == number);
            let first_ping = match &liveness.suspicion {
                Some(suspicion) => suspicion.first_ping,
                None => liveness.first_ping,
            };
            if (first_ping..=self.pings).contains(number) {
                liveness.confirm(last_ping.is_some());
            }
            if let Some((_, sent_at)) = last_ping {
                peer.counters.round_trips.took(cx.now.since(sent_at));
                self.on_peer_clock(from, *wall_nanos, sent_at, cx);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::kernel::{Effect, LinkId, LinkOp, Outbox};

    #[test]
    fn a_frame_that_is_still_arriving_keeps_the_link() {
        let (peer, link) = (MemberId::new(2), LinkId::new(2));
        let mut peers = Peers::new(MemberId::new(1));
        Outbox::of(Instant::ZERO, |cx| {
            peers.on_members(vec![(peer, vec!["http://peer:2380".to_owned()])], cx);
            peers.on_link_up(link, peer, true, cx);
            for _ in 0..2 * SILENT_CHECKS_MAX {
                peers.on_frame(link, Bytes::new(), cx);
                peers.check_liveness(cx);
            }
        });
        assert!(peers.peers[&peer].is_up());
    }

    #[test]
    fn a_frame_that_is_still_arriving_gets_a_reply() {
        for (link, outgoing) in [(LinkId::new(2), true), (LinkId::new(3), false)] {
            let peer = MemberId::new(2);
            let mut peers = Peers::new(MemberId::new(1));
            Outbox::of(Instant::ZERO, |cx| {
                peers.on_members(vec![(peer, vec!["http://peer:2380".to_owned()])], cx);
                peers.on_link_up(link, peer, outgoing, cx);
            });
            let outbox = Outbox::of(Instant::ZERO, |cx| peers.on_frame(link, Bytes::new(), cx));
            assert!(matches!(
                &outbox.effects[..],
                [Effect::Link(LinkOp::Send { link: used, .. })] if *used == link
            ));
        }
    }

    /// Returns the number of checks until a doubted link to an active peer is closed.
    fn checks_until_lost(bytes_before: u64, bytes_per_check: u64) -> Option<u32> {
        let mut liveness = Liveness::new(1);
        liveness.on_send(usize::try_from(bytes_before).unwrap());
        liveness.doubt(1);
        (1..100).find(|_| {
            liveness.on_send(usize::try_from(bytes_per_check).unwrap());
            liveness.on_peer_message();
            matches!(liveness.check(false), LivenessVerdict::Lost(_))
        })
    }

    #[test]
    fn only_bytes_ahead_of_the_ping_extend_the_deadline_of_a_doubted_link() {
        assert_eq!(checks_until_lost(0, 0), Some(3));
        assert_eq!(checks_until_lost(5 * BYTES_PER_CHECK, 0), Some(8));
        assert_eq!(checks_until_lost(0, 2 * BYTES_PER_CHECK), Some(3));
    }

    #[test]
    fn only_a_dial_after_the_silence_of_a_doubted_link_shortens_its_deadline() {
        for (dial_at, lost_at) in [(SILENT_CHECKS_MAX - 1, 53), (SILENT_CHECKS_MAX, 10)] {
            let mut liveness = Liveness::new(1);
            liveness.on_send(usize::try_from(50 * BYTES_PER_CHECK).unwrap());
            liveness.doubt(1);
            let found = (1..100).find(|check| {
                liveness.on_peer_message();
                let verdict = liveness.check(false);
                if *check == dial_at {
                    liveness.doubt(2);
                }
                matches!(verdict, LivenessVerdict::Lost(_))
            });
            assert_eq!(found, Some(lost_at));
        }
    }

    #[test]
    fn only_the_pong_for_the_last_ping_acknowledges_the_bytes_before_it() {
        let mut liveness = Liveness::new(1);
        liveness.on_send(1000);
        liveness.bytes_since_ping = 0;
        liveness.confirm(false);
        assert_eq!(liveness.unacknowledged_bytes, 1000);
        liveness.confirm(true);
        assert_eq!(liveness.unacknowledged_bytes, 0);
    }
}
