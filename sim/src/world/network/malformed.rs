//! Simulates malformed and foreign traffic on links: corrupted, truncated, oversized and
//! mislabelled frames, frames of an earlier run, and peers of another cluster. The production code
//! for headers and handshakes must reject all of it. Only intact frames reach the members, which
//! must tolerate old ones and ignore invalid raft messages.

use bytes::Bytes;
use fated_core::{
    host::wire::{self, DecodedHandshake, FrameHeader, HEADER_BYTES, Handshake, HandshakeVerdict},
    kernel::{ClusterId, Entropy, LinkId, LogIndex, MemberId, Term, limits},
    node::wire::{Frame, decode, encode_peer, encode_raft},
    raft::Body as RaftBody,
};
use fated_proto::fated::peer::{Trailer, peer_message::Body};
use prost::Message as _;

use super::{LinkEnd, Network};
use crate::{
    plan::draw,
    world::{
        env::Environment,
        event::{FrameInTransit, Replay, WorldEvent},
        hosts::Hosts,
    },
};

impl Network {
    /// Sometimes damages a frame. Returns true if it did, in which case the link must break.
    pub(super) fn maybe_corrupt(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        frame: &FrameInTransit,
    ) -> bool {
        let quality = &self.quality;
        let hostile = quality.hostile.clone();
        let corrupt_ppm = quality.corrupt_ppm;
        let entropy = &mut self.entropy;
        if draw::chance(hostile.replayed_ppm, entropy) {
            self.replay_later(env, hosts, frame);
        }
        let entropy = &mut self.entropy;
        let mut bytes = wire::header(&frame.bytes).to_vec();
        bytes.extend_from_slice(&frame.bytes);
        let name = if draw::chance(corrupt_ppm, entropy) {
            let at = draw::index(bytes.len(), entropy);
            bytes[at] ^= 1 << entropy.below(8);
            "network: damaged frame refused"
        } else if draw::chance(hostile.truncated_ppm, entropy) {
            bytes.truncate(draw::index(bytes.len(), entropy));
            "network: frame cut short refused"
        } else if draw::chance(hostile.oversized_ppm, entropy) {
            let limit = limits::FRAME_BYTES_MAX as u64;
            let claimed = entropy.between(limit + 1, u64::from(u32::MAX));
            let claimed = u32::try_from(claimed).expect("the length fits in u32");
            bytes[..4].copy_from_slice(&claimed.to_le_bytes());
            "network: oversized frame refused"
        } else if draw::chance(hostile.mismatched_ppm, entropy) {
            let mut other = frame.bytes.to_vec();
            other.push(0);
            let length = u32::try_from(frame.bytes.len()).expect("frames are bounded");
            bytes[..HEADER_BYTES].copy_from_slice(&wire::header(&other));
            bytes[..4].copy_from_slice(&length.to_le_bytes());
            "network: frame under another header refused"
        } else {
            return false;
        };
        match receive(&bytes) {
            Ok(()) => {
                let message = format!("{name}: the frame was accepted");
                env.fail_guarantee("a link takes only whole frames", message);
            }
            Err(_) => env.counters.hit(name),
        }
        true
    }

    fn replay_later(&mut self, env: &mut Environment, hosts: &Hosts, frame: &FrameInTransit) {
        let (from, to) = (frame.from, frame.to);
        let replay = Replay {
            from,
            to,
            incarnations: [hosts[from].boot, hosts[to].boot],
            ids: [from, to].map(|at| (hosts.cluster_id(at), hosts[at].id)),
            bytes: frame.bytes.clone(),
        };
        let delay = draw::log_uniform(1_000, 10_000_000, &mut self.entropy);
        env.schedule_after(delay * 1000, WorldEvent::Replay(replay));
    }

    /// Delivers an old frame on the current link from its sender.
    pub fn on_replay(&mut self, env: &mut Environment, hosts: &mut Hosts, replay: Replay) {
        let Replay {
            from,
            to,
            incarnations,
            ids,
            bytes,
        } = replay;
        // Another member has taken over one of the machines, or it was restored from a backup.
        if ids != [from, to].map(|at| (hosts.cluster_id(at), hosts[at].id)) {
            return;
        }
        // Members receive on accepted links, which have odd IDs.
        let leads = |link: LinkId, end: &LinkEnd| end.peer == from && link.get() % 2 == 1;
        let found = self
            .ends_of(to)
            .find(|(link, end)| leads(*link, end) && !end.silent);
        let Some((link, _)) = found else {
            return;
        };
        env.counters.hit("network: old frame delivered once more");
        if incarnations != [hosts[from].boot, hosts[to].boot] {
            env.counters
                .hit("network: frame of an earlier run delivered");
        }
        self.pass_to_member(env, hosts, (from, to), link, bytes);
    }

    /// Performs the handshake of both sides. Returns the reason if the link is rejected.
    pub(super) fn handshake(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        from: usize,
        to: usize,
    ) -> Option<&'static str> {
        let (own, peer) = (hosts[from].id, hosts[to].id);
        let foreign_ppm = self.quality.hostile.foreign_ppm;
        let (ours, theirs) = (hosts.cluster_id(from), hosts.cluster_id(to));
        let is_restored = |at: usize| hosts[at].restored.is_some();
        let is_one_cluster = is_restored(from) == is_restored(to);
        let entropy = &mut self.entropy;
        let foreign = draw::chance(foreign_ppm, entropy);
        let (cluster, responder) = match foreign {
            false => (ours, peer),
            true if entropy.one_in(2) => (ClusterId::new(ours.get().wrapping_add(1)), peer),
            // The address belongs to another member.
            true => (ours, MemberId::new(peer.get() + 100)),
        };
        let request = Handshake {
            verdict: HandshakeVerdict::Accepted,
            cluster,
            sender: own,
            receiver: peer,
        };
        let answer = Handshake::reply(round_trip(&request), theirs, responder);
        let verdict = Handshake::accept(round_trip(&answer), cluster, peer);
        let expected = match foreign {
            _ if !is_one_cluster || cluster != ours => HandshakeVerdict::Cluster,
            true => HandshakeVerdict::Receiver,
            false => HandshakeVerdict::Accepted,
        };
        if verdict != expected {
            let message = format!("{own:x?} dials {peer:x?}: {verdict:?} instead of {expected:?}");
            env.fail_guarantee("a link joins two members of one cluster", message);
        }
        if verdict == HandshakeVerdict::Accepted {
            return None;
        }
        env.counters.hit(match cluster == ours {
            _ if !is_one_cluster => "network: link between an old and a restored member refused",
            true => "network: link to another member refused",
            false => "network: link from another cluster refused",
        });
        Some(verdict.reason())
    }
}

fn round_trip(handshake: &Handshake) -> DecodedHandshake {
    Handshake::decode(&handshake.encode()).expect("encoded data decodes")
}

/// Decodes the bytes of one frame like a receiver whose link ends after them.
fn receive(bytes: &[u8]) -> Result<(), String> {
    let header = bytes.first_chunk::<HEADER_BYTES>();
    let header = header.ok_or_else(|| "the link ended within a frame".to_owned())?;
    let header = FrameHeader::decode(header)?;
    let payload = &bytes[HEADER_BYTES..];
    header.check(&payload[..payload.len().min(header.length())])
}

/// Changes these bits of the state hash and of the digests of the store in a frame.
pub(super) fn with_other_hash(frame: Bytes, (hash, digest): (u64, u64)) -> Bytes {
    let Some(Frame::Peer(mut message)) = decode(frame.clone()) else {
        return frame;
    };
    if let Some(Body::StateHash(report)) = &mut message.body {
        report.hash ^= hash;
    }
    let mut trailer = Trailer::decode(&frame[1..]).unwrap_or_default();
    trailer.stores.iter_mut().for_each(|it| it.digest ^= digest);
    Bytes::from([encode_peer(&message).to_vec(), trailer.encode_to_vec()].concat())
}

/// Sometimes returns a copy of a raft message that breaks one rule. Half of them have the highest
/// valid term, so a cluster that accepts one cannot elect a further leader.
pub(super) fn invalid_copy(env: &mut Environment, frame: &Bytes) -> Option<Bytes> {
    const TERM_MAX: Term = Term::new((1 << 62) - 1);
    let entropy = &mut Entropy::from_seed(env.now());
    let is_due = env.plan.circumstances.invalid_copies && entropy.one_in(32);
    let Some(Frame::Raft(mut message)) = is_due.then(|| decode(frame.clone()))? else {
        return None;
    };
    let term = message.term;
    message.term = if entropy.one_in(2) { TERM_MAX } else { term };
    let (late, far) = (Term::new(u64::MAX), LogIndex::new(u64::MAX));
    match (&mut message.body, entropy.below(6)) {
        (RaftBody::Append { entries, .. }, rule @ 0..3) if !entries.is_empty() => match rule {
            0 => entries.push(entries[0].clone()),
            1 => entries[0].id.term = Term::ZERO,
            _ => entries.last_mut()?.id.term = late,
        },
        (RaftBody::Append { prev, .. }, 0) if !prev.index.is_zero() => prev.term = Term::ZERO,
        (RaftBody::AppendReply { matched }, 0) => {
            (message.term, matched.index) = (term, LogIndex::new(1 << 40));
        }
        (RaftBody::Append { prev: id, .. } | RaftBody::AppendReply { matched: id }, 1)
        | (RaftBody::Vote { last: id, .. } | RaftBody::VoteReply { commit: id, .. }, _)
        | (RaftBody::AppendReject { hint: id, .. }, 0..3) => id.index = far,
        (RaftBody::AppendReject { rejected, .. }, _) => *rejected = far,
        (RaftBody::Heartbeat { commit, .. }, 0) => (message.term, *commit) = (late, far),
        (_, 3) => message.from = MemberId::new(!message.from.get()),
        (_, 4) => message.to = message.from,
        _ => message.term = late,
    }
    env.counters.hit("network: invalid raft message delivered");
    Some(encode_raft(&message))
}
