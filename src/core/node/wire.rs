//! Encodes and decodes the messages between members. One frame contains one message.
//!
//! ```text
//! frame   := tag(1) body
//! tag 1   := raft message:  kind(1) from(8) to(8) term(8) fields by kind, little-endian
//! tag 2   := protobuf PeerMessage, and for some bodies a Trailer
//! entry   := term(8) index(8) kind(1) length(4) data
//! ```
//!
//! Raft messages have their own format, because appends are the hot path. The sender copies the
//! entries once into the frame, and the decoded entries are slices of the frame.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use fated_proto::fated::peer::{PeerMessage, Trailer, peer_call, peer_message};
use prost::Message as _;

use crate::{
    kernel::{EntryId, LogIndex, MemberId, ReadId, Term},
    raft::{Body, Entry, EntryKind, Message},
};

const TAG_RAFT: u8 = 1;
const TAG_PEER: u8 = 2;
const ENTRY_HEADER_BYTES: usize = 21;
const PROPOSAL_HEADER_BYTES: usize = 5;

/// Decoded frame.
#[derive(Clone, PartialEq, Debug)]
pub enum Frame {
    /// Message for the raft core.
    Raft(Message),
    /// Message for another actor of the node.
    Peer(PeerMessage),
}

/// Encodes a raft message as a frame.
pub fn encode_raft(message: &Message) -> Bytes {
    let mut out = BytesMut::with_capacity(64 + entries_bytes(&message.body));
    out.put_u8(TAG_RAFT);
    out.put_u8(kind_of(&message.body));
    out.put_u64_le(message.from.get());
    out.put_u64_le(message.to.get());
    out.put_u64_le(message.term.get());
    put_body(&mut out, &message.body);
    out.freeze()
}

/// Encodes any other message as a frame.
pub fn encode_peer(message: &PeerMessage) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + message.encoded_len());
    out.put_u8(TAG_PEER);
    message
        .encode(&mut out)
        .expect("a growing buffer has space");
    out.freeze()
}

/// Encodes a peer message that is followed by a trailer.
pub(crate) fn encode_with_trailer(body: peer_message::Body, trailer: &Trailer) -> Bytes {
    let message = encode_peer(&PeerMessage { body: Some(body) });
    [&message[..], &trailer.encode_to_vec()].concat().into()
}

/// Returns a function that decodes a trailer of a peer message. That of an earlier version is
/// empty.
pub(crate) fn trailer_decoder<T: prost::Message + Default>(
    frame: &Bytes,
) -> impl Fn() -> T + use<T> {
    let fields = frame
        .strip_prefix(&[TAG_PEER])
        .map(|it| frame.slice_ref(it));
    move || T::decode(fields.clone().unwrap_or_default()).unwrap_or_default()
}

/// Decodes a frame. Returns `None` if it is damaged or has an unknown format.
pub fn decode(mut frame: Bytes) -> Option<Frame> {
    match frame.try_get_u8().ok()? {
        TAG_RAFT => decode_raft(frame).map(Frame::Raft),
        TAG_PEER => PeerMessage::decode(frame).ok().map(Frame::Peer),
        _ => None,
    }
}

/// Role of the sender, as implied by the tag and the kind of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SenderRole {
    /// A leader that sends a heartbeat.
    Heartbeat,
    /// A leader that sends entries or transfers its leadership.
    Leader,
    /// The sender of any other raft message: a follower or a candidate.
    Follower,
    /// The sender of a message that is not for the raft core.
    Other,
}

/// Returns the role of the sender of an encoded frame, without decoding it.
pub fn sender_role(frame: &[u8]) -> SenderRole {
    match frame {
        [TAG_RAFT, 8, ..] => SenderRole::Heartbeat,
        [TAG_RAFT, 5 | 14, ..] => SenderRole::Leader,
        [TAG_RAFT, ..] => SenderRole::Follower,
        _ => SenderRole::Other,
    }
}

/// Returns true if a frame appends a configuration change.
pub fn carries_conf_change(frame: &Bytes) -> bool {
    let changes = |entries: &[Entry]| {
        let mut entries = entries.iter();
        entries.any(|entry| entry.kind == EntryKind::ConfChange)
    };
    match decode(frame.clone()) {
        Some(Frame::Raft(Message {
            body: Body::Append { entries, .. },
            ..
        })) => changes(&entries),
        Some(Frame::Raft(_) | Frame::Peer(_)) | None => false,
    }
}

/// Lease request that a member forwards to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardedLeaseCall {
    /// Renews the lease.
    KeepAlive,
    /// Reads the remaining time of the lease.
    TimeToLive,
}

/// Returns the lease request in a frame, if it contains one.
pub fn forwarded_lease_call(frame: &Bytes) -> Option<ForwardedLeaseCall> {
    let Some(Frame::Peer(message)) = decode(frame.clone()) else {
        return None;
    };
    let Some(peer_message::Body::Call(call)) = message.body else {
        return None;
    };
    match call.request? {
        peer_call::Request::KeepAlive(_) => Some(ForwardedLeaseCall::KeepAlive),
        peer_call::Request::TimeToLive(_) => Some(ForwardedLeaseCall::TimeToLive),
        peer_call::Request::Promote(_) => None,
    }
}

fn kind_of(body: &Body) -> u8 {
    match body {
        Body::PreVote { .. } => 1,
        Body::PreVoteReply { .. } => 2,
        Body::Vote { .. } => 3,
        Body::VoteReply { .. } => 4,
        Body::Append { .. } => 5,
        Body::AppendReply { .. } => 6,
        Body::AppendReject { .. } => 7,
        Body::Heartbeat { .. } => 8,
        Body::HeartbeatReply { .. } => 9,
        Body::Propose { .. } => 10,
        Body::ReadIndex { .. } => 11,
        Body::ReadIndexReply { .. } => 12,
        Body::TransferLeader { .. } => 13,
        Body::TimeoutNow => 14,
    }
}

fn entries_bytes(body: &Body) -> usize {
    match body {
        Body::Append { entries, .. } => entries
            .iter()
            .map(|entry| ENTRY_HEADER_BYTES + entry.data.len())
            .sum(),
        Body::Propose { entries, .. } => entries
            .iter()
            .map(|(_, data)| PROPOSAL_HEADER_BYTES + data.len())
            .sum(),
        Body::PreVote { .. }
        | Body::PreVoteReply { .. }
        | Body::Vote { .. }
        | Body::VoteReply { .. }
        | Body::AppendReply { .. }
        | Body::AppendReject { .. }
        | Body::Heartbeat { .. }
        | Body::HeartbeatReply { .. }
        | Body::ReadIndex { .. }
        | Body::ReadIndexReply { .. }
        | Body::TransferLeader { .. }
        | Body::TimeoutNow => 0,
    }
}

fn put_body(out: &mut BytesMut, body: &Body) {
    match body {
        Body::PreVote { last } => put_id(out, *last),
        Body::Vote { last, transfer } => {
            put_id(out, *last);
            out.put_u8(u8::from(*transfer));
        }
        Body::PreVoteReply { granted, commit } | Body::VoteReply { granted, commit } => {
            out.put_u8(u8::from(*granted));
            put_id(out, *commit);
        }
        Body::Append {
            prev,
            entries,
            commit,
        } => {
            put_id(out, *prev);
            out.put_u64_le(commit.get());
            out.put_u32_le(count(entries.len()));
            for entry in entries {
                put_id(out, entry.id);
                out.put_u8(entry.kind as u8);
                out.put_u32_le(count(entry.data.len()));
                out.put_slice(&entry.data);
            }
        }
        Body::AppendReply { matched } => put_id(out, *matched),
        Body::AppendReject { rejected, hint } => {
            out.put_u64_le(rejected.get());
            put_id(out, *hint);
        }
        Body::Heartbeat { commit, round } => {
            out.put_u64_le(commit.get());
            out.put_u64_le(*round);
        }
        Body::HeartbeatReply { round } => out.put_u64_le(*round),
        Body::Propose {
            boot,
            sequence,
            entries,
        } => {
            out.put_u64_le(*boot);
            out.put_u64_le(*sequence);
            out.put_u32_le(count(entries.len()));
            for (kind, data) in entries {
                out.put_u8(*kind as u8);
                out.put_u32_le(count(data.len()));
                out.put_slice(data);
            }
        }
        Body::ReadIndex { boot, id } => {
            out.put_u64_le(*boot);
            out.put_u64_le(id.get());
        }
        Body::ReadIndexReply { boot, id, index } => {
            out.put_u64_le(*boot);
            out.put_u64_le(id.get());
            out.put_u64_le(index.get());
        }
        Body::TransferLeader { to } => out.put_u64_le(to.get()),
        Body::TimeoutNow => {}
    }
}

fn put_id(out: &mut BytesMut, id: EntryId) {
    out.put_u64_le(id.term.get());
    out.put_u64_le(id.index.get());
}

fn count(number: usize) -> u32 {
    u32::try_from(number).expect("frames are far smaller than four gigabytes")
}

fn decode_raft(mut bytes: Bytes) -> Option<Message> {
    let kind = bytes.try_get_u8().ok()?;
    let from = MemberId::new(take(&mut bytes)?);
    let to = MemberId::new(take(&mut bytes)?);
    let term = Term::new(take(&mut bytes)?);
    let body = take_body(kind, &mut bytes)?;
    bytes.is_empty().then_some(Message {
        from,
        to,
        term,
        body,
    })
}

fn take_body(kind: u8, bytes: &mut Bytes) -> Option<Body> {
    Some(match kind {
        1 => Body::PreVote {
            last: take_id(bytes)?,
        },
        2 => Body::PreVoteReply {
            granted: take_flag(bytes)?,
            commit: take_id(bytes)?,
        },
        3 => Body::Vote {
            last: take_id(bytes)?,
            transfer: take_flag(bytes)?,
        },
        4 => Body::VoteReply {
            granted: take_flag(bytes)?,
            commit: take_id(bytes)?,
        },
        5 => {
            let prev = take_id(bytes)?;
            let commit = LogIndex::new(take(bytes)?);
            let entries = take_entries(bytes)?;
            Body::Append {
                prev,
                entries,
                commit,
            }
        }
        6 => Body::AppendReply {
            matched: take_id(bytes)?,
        },
        7 => Body::AppendReject {
            rejected: LogIndex::new(take(bytes)?),
            hint: take_id(bytes)?,
        },
        8 => Body::Heartbeat {
            commit: LogIndex::new(take(bytes)?),
            round: take(bytes)?,
        },
        9 => Body::HeartbeatReply {
            round: take(bytes)?,
        },
        10 => Body::Propose {
            boot: take(bytes)?,
            sequence: take(bytes)?,
            entries: take_proposals(bytes)?,
        },
        11 => Body::ReadIndex {
            boot: take(bytes)?,
            id: ReadId::new(take(bytes)?),
        },
        12 => Body::ReadIndexReply {
            boot: take(bytes)?,
            id: ReadId::new(take(bytes)?),
            index: LogIndex::new(take(bytes)?),
        },
        13 => Body::TransferLeader {
            to: MemberId::new(take(bytes)?),
        },
        14 => Body::TimeoutNow,
        _ => return None,
    })
}

fn take(bytes: &mut Bytes) -> Option<u64> {
    bytes.try_get_u64_le().ok()
}

fn take_flag(bytes: &mut Bytes) -> Option<bool> {
    match bytes.try_get_u8().ok()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

fn take_id(bytes: &mut Bytes) -> Option<EntryId> {
    Some(EntryId::new(
        Term::new(take(bytes)?),
        LogIndex::new(take(bytes)?),
    ))
}

fn take_data(bytes: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(bytes.try_get_u32_le().ok()?).ok()?;
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

fn take_kind(bytes: &mut Bytes) -> Option<EntryKind> {
    match bytes.try_get_u8().ok()? {
        0 => Some(EntryKind::Normal),
        1 => Some(EntryKind::ConfChange),
        2 => Some(EntryKind::Auth),
        _ => None,
    }
}

/// Reads the number of items that follow. Rejects a number that exceeds the remaining bytes, so
/// that a damaged frame cannot cause a large allocation.
fn take_count(bytes: &mut Bytes, item_bytes_min: usize) -> Option<usize> {
    let count = usize::try_from(bytes.try_get_u32_le().ok()?).ok()?;
    (count <= bytes.len() / item_bytes_min).then_some(count)
}

fn take_entries(bytes: &mut Bytes) -> Option<Vec<Entry>> {
    let count = take_count(bytes, ENTRY_HEADER_BYTES)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let id = take_id(bytes)?;
        let kind = take_kind(bytes)?;
        entries.push(Entry {
            id,
            kind,
            data: take_data(bytes)?,
        });
    }
    Some(entries)
}

fn take_proposals(bytes: &mut Bytes) -> Option<Vec<(EntryKind, Bytes)>> {
    let count = take_count(bytes, PROPOSAL_HEADER_BYTES)?;
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let kind = take_kind(bytes)?;
        entries.push((kind, take_data(bytes)?));
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id() -> impl Strategy<Value = EntryId> {
        (any::<u64>(), any::<u64>())
            .prop_map(|(term, index)| EntryId::new(Term::new(term), LogIndex::new(index)))
    }

    fn kind() -> impl Strategy<Value = EntryKind> {
        prop_oneof![
            Just(EntryKind::Normal),
            Just(EntryKind::ConfChange),
            Just(EntryKind::Auth)
        ]
    }

    fn data() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    fn body() -> impl Strategy<Value = Body> {
        let entry = (id(), kind(), data()).prop_map(|(id, kind, data)| Entry { id, kind, data });
        let entries = proptest::collection::vec(entry, 0..5);
        let proposals = proptest::collection::vec((kind(), data()), 0..5);
        let index = || any::<u64>().prop_map(LogIndex::new);
        prop_oneof![
            id().prop_map(|last| Body::PreVote { last }),
            (any::<bool>(), id())
                .prop_map(|(granted, commit)| Body::PreVoteReply { granted, commit }),
            (id(), any::<bool>()).prop_map(|(last, transfer)| Body::Vote { last, transfer }),
            (any::<bool>(), id()).prop_map(|(granted, commit)| Body::VoteReply { granted, commit }),
            (id(), entries, index()).prop_map(|(prev, entries, commit)| Body::Append {
                prev,
                entries,
                commit
            }),
            id().prop_map(|matched| Body::AppendReply { matched }),
            (index(), id()).prop_map(|(rejected, hint)| Body::AppendReject { rejected, hint }),
            (index(), any::<u64>()).prop_map(|(commit, round)| Body::Heartbeat { commit, round }),
            any::<u64>().prop_map(|round| Body::HeartbeatReply { round }),
            (any::<u64>(), any::<u64>(), proposals).prop_map(|(boot, sequence, entries)| {
                Body::Propose {
                    boot,
                    sequence,
                    entries,
                }
            }),
            (any::<u64>(), any::<u64>()).prop_map(|(boot, id)| Body::ReadIndex {
                boot,
                id: ReadId::new(id)
            }),
            (any::<u64>(), any::<u64>(), index()).prop_map(|(boot, id, index)| {
                Body::ReadIndexReply {
                    boot,
                    id: ReadId::new(id),
                    index,
                }
            }),
            any::<u64>().prop_map(|to| Body::TransferLeader {
                to: MemberId::new(to)
            }),
            Just(Body::TimeoutNow),
        ]
    }

    proptest! {
        /// Every message is decoded as it was encoded, and no truncated frame is decoded.
        #[test]
        fn raft_messages_round_trip(body in body(), from: u64, to: u64, term: u64) {
            let message = Message {
                from: MemberId::new(from),
                to: MemberId::new(to),
                term: Term::new(term),
                body,
            };
            let frame = encode_raft(&message);
            for length in 0..frame.len() {
                prop_assert_eq!(decode(frame.slice(..length)), None);
            }
            prop_assert_eq!(decode(frame), Some(Frame::Raft(message)));
        }

        /// Damaged frames never cause a panic.
        #[test]
        fn damaged_messages_cause_no_panic(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let _ = decode(Bytes::from(bytes));
        }
    }
}
