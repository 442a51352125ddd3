//! Compares everything that reaches a peer, the disk or the state hash with stored examples.
//!
//! The files in `tests/formats` contain what earlier versions wrote for the values built here. If a
//! line changes, members of two versions no longer form one cluster, or old data is misread. Lines
//! are therefore only added, together with the message, record or command that they show.

mod state;
mod store;

use std::{fmt::Write, fs, path::Path};

use bytes::Bytes;
use fated_core::{
    backend::Bucket,
    host::wire::{self as link, DecodedHandshake, Handshake, HandshakeVerdict},
    kernel::{ApiError, ClusterId, ConfState, EntryId, LogIndex, MemberId, ReadId, Term},
    node::wire::{self, Frame},
    raft::{Amnesia, Body, Entry, EntryKind, HardState, Message, SnapshotMeta},
    wal::{Encoder, FIRST_SEGMENT, Format, Record, Recovery, SEGMENT_BYTES_MIN, segment_name},
};
use fated_proto::fated::peer::{self, PeerMessage, peer_call, peer_message, peer_reply};

const CLUSTER: ClusterId = ClusterId::new(0xc1);
const A: MemberId = MemberId::new(0xa1);
const B: MemberId = MemberId::new(0xb2);
const ENTRY_KINDS: [EntryKind; 3] = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::Auth];

/// Asserts that a file in `tests/formats` consists of these lines.
fn assert_stored(file: &str, lines: &[String]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats");
    let stored = fs::read_to_string(folder.join(file)).unwrap();
    let mut differences = String::new();
    for line in stored.lines() {
        if !lines.iter().any(|current| current == line) {
            writeln!(differences, "-{line}").unwrap();
        }
    }
    for line in lines {
        if !stored.lines().any(|stored| stored == line) {
            writeln!(differences, "+{line}").unwrap();
        }
    }
    assert!(
        differences.is_empty(),
        "{file} differs. Add new examples to it, but never change stored ones:\n{differences}"
    );
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the name of the variant of an enum.
fn variant(value: &impl std::fmt::Debug) -> String {
    let text = format!("{value:?}");
    text.chars()
        .take_while(char::is_ascii_alphanumeric)
        .collect()
}

fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

/// Returns one entry of each kind, with the indexes from one.
fn entries() -> Vec<Entry> {
    let entry = |(index, kind)| Entry {
        id: id(2, index),
        kind,
        data: Bytes::from_static(b"data"),
    };
    (1..).zip(ENTRY_KINDS).map(entry).collect()
}

/// Goal: the numbers of buckets and of the first 65 errors keep their meaning.
#[test]
fn numbers_are_unchanged() {
    let mut lines = Vec::new();
    for number in 1..=65 {
        let error = ApiError::from_number(number).unwrap();
        lines.push(format!("error {} {error:?}", error.number()));
    }
    for bucket in Bucket::ALL {
        assert_eq!(Bucket::from_number(bucket.number()), Some(bucket));
        lines.push(format!("bucket {} {}", bucket.number(), bucket.name()));
    }
    assert_stored("numbers.txt", &lines);
}

fn raft_bodies() -> Vec<Body> {
    let (last, index, read) = (id(3, 4), LogIndex::new(5), ReadId::new(6));
    let (granted, commit, boot, round) = (true, id(2, 3), 7, 8);
    let proposals = entries().into_iter().map(|entry| (entry.kind, entry.data));
    vec![
        Body::PreVote { last },
        Body::PreVoteReply { granted, commit },
        Body::Vote {
            last,
            transfer: true,
        },
        Body::VoteReply { granted, commit },
        Body::Append {
            prev: last,
            entries: entries(),
            commit: index,
        },
        Body::AppendReply { matched: last },
        Body::AppendReject {
            rejected: index,
            hint: last,
        },
        Body::Heartbeat {
            commit: index,
            round,
        },
        Body::HeartbeatReply { round },
        Body::Propose {
            boot,
            sequence: 9,
            entries: proposals.collect(),
        },
        Body::ReadIndex { boot, id: read },
        Body::ReadIndexReply {
            boot,
            id: read,
            index,
        },
        Body::TransferLeader { to: B },
        Body::TimeoutNow,
    ]
}

/// Returns a configuration in which all fields differ.
fn joint_configuration() -> ConfState {
    let members = |ids: &[u64]| ids.iter().copied().map(MemberId::new).collect();
    ConfState {
        voters: members(&[1, 2]),
        voters_outgoing: members(&[1, 3]),
        learners: members(&[4]),
        learners_next: members(&[3]),
        auto_leave: true,
    }
}

fn peer_bodies() -> Vec<peer_message::Body> {
    use peer_message::Body;
    let call = |request| {
        Body::Call(peer::PeerCall {
            caller: None,
            id: 1,
            request: Some(request),
        })
    };
    let reply = |error, response| {
        Body::Reply(peer::PeerReply {
            id: 1,
            error,
            response,
        })
    };
    vec![
        Body::SnapshotChunk(peer::SnapshotChunk {
            snapshot_id: 1,
            term: 2,
            meta: Some(peer::SnapshotMeta {
                term: 3,
                index: 4,
                conf_state: Some((&joint_configuration()).into()),
            }),
            sequence: 5,
            data: Bytes::from_static(b"data"),
            last: true,
        }),
        Body::SnapshotAck(peer::SnapshotAck {
            snapshot_id: 1,
            term: 2,
            next_sequence: 3,
            installed: true,
            ..Default::default()
        }),
        Body::SnapshotAck(peer::SnapshotAck {
            failed: true,
            ..Default::default()
        }),
        Body::StateHash(peer::StateHash { index: 1, hash: 2 }),
        call(peer_call::Request::KeepAlive(Default::default())),
        call(peer_call::Request::TimeToLive(Default::default())),
        call(peer_call::Request::Promote(Default::default())),
        reply(0, Some(peer_reply::Response::KeepAlive(Default::default()))),
        reply(
            0,
            Some(peer_reply::Response::TimeToLive(Default::default())),
        ),
        reply(0, Some(peer_reply::Response::Promote(Default::default()))),
        reply(ApiError::NotLeader.number(), None),
        Body::Removed(peer::Removed { member: 1 }),
        Body::Ping(peer::Ping {
            number: 1,
            level: 2,
            start_term: 3,
            ..Default::default()
        }),
        Body::Pong(peer::Pong {
            number: 1,
            level: 2,
            wall_nanos: 3,
            ..Default::default()
        }),
        Body::Ping(peer::Ping {
            receiver_applied: 4,
            ..Default::default()
        }),
        Body::Pong(peer::Pong {
            reports_positions: true,
            ..Default::default()
        }),
        Body::PositionRequest(peer::PositionRequest {
            known: Vec::new(),
            round: 1,
            last_index: 2,
        }),
        Body::Position(peer::Position {
            non_voters: Vec::new(),
            has_pending_change: false,
            round: 1,
            term: 2,
            last_term: 3,
            last_index: 4,
            promised_term: 5,
            promised_index: 6,
            applied: 7,
            conf_state: Some((&joint_configuration()).into()),
            has_bounds: true,
            has_led_term: true,
            has_seen_requester: true,
        }),
        Body::Ping(peer::Ping {
            history: 5,
            has_seen_receiver: true,
            ..Default::default()
        }),
    ]
}

/// Goal: handshakes and all kinds of messages are encoded as before, and these bytes are decoded.
#[test]
fn peer_frames_are_unchanged() {
    use HandshakeVerdict::{Accepted, Cluster, Receiver, Version};
    let mut lines = Vec::new();
    for verdict in [Accepted, Version, Cluster, Receiver] {
        let handshake = Handshake {
            verdict,
            cluster: CLUSTER,
            sender: A,
            receiver: B,
        };
        let bytes = handshake.encode();
        assert_eq!(
            Handshake::decode(&bytes),
            Ok(DecodedHandshake::Handshake(handshake))
        );
        lines.push(format!("handshake {verdict:?} {}", hex(&bytes)));
    }
    let mut add = |name: String, bytes: Bytes, frame| {
        lines.push(format!(
            "{name} {} {}",
            hex(&link::header(&bytes)),
            hex(&bytes)
        ));
        assert_eq!(wire::decode(bytes), Some(frame));
    };
    for body in raft_bodies() {
        let name = variant(&body);
        let message = Message {
            from: A,
            to: B,
            term: Term::new(9),
            body,
        };
        add(name, wire::encode_raft(&message), Frame::Raft(message));
    }
    for body in peer_bodies() {
        let name = variant(&body);
        let message = PeerMessage { body: Some(body) };
        add(name, wire::encode_peer(&message), Frame::Peer(message));
    }
    assert_stored("frames.txt", &lines);
}

/// Goal: writes with all kinds of log records are encoded as before, and these bytes are recovered.
#[test]
fn log_records_are_unchanged() {
    let entries = entries();
    let hard_state = |term, commit| HardState {
        term: Term::new(term),
        vote: Some(B),
        commit: LogIndex::new(commit),
    };
    let snapshot = |id| SnapshotMeta {
        id,
        conf_state: joint_configuration(),
    };
    let (first_state, last_state) = (hard_state(2, 0), hard_state(3, 2));
    let (within, beyond) = (snapshot(id(2, 2)), snapshot(id(3, 9)));
    let mut first = vec![Record::HardState(&first_state)];
    first.extend(entries.iter().map(Record::Entry));
    let second = vec![
        Record::HardState(&last_state),
        Record::Snapshot(&within),
        Record::Format(Format::Writers),
    ];
    let third = vec![Record::Snapshot(&beyond)];
    let lost = Some(Amnesia::UpTo(id(3, 12)));
    let kinds = [None, Some(Amnesia::Total), Some(Amnesia::LastWrite), lost];
    let fourth = Vec::from(kinds.map(|kind| Record::Amnesia(&last_state, kind)));

    let mut encoder = Encoder::create(CLUSTER, A, SEGMENT_BYTES_MIN);
    let prepare = encoder.take_prepare(0).unwrap();
    encoder.on_prepared(prepare.segment);
    let (mut segment, mut lines, mut recovered) = (Vec::new(), Vec::new(), Vec::new());
    for records in [first, second, third, fourth] {
        records
            .into_iter()
            .for_each(|record| encoder.append(record));
        for write in encoder.take_writes() {
            let (name, bytes) = (segment_name(write.segment), hex(&write.bytes));
            let (offset, length) = (write.offset, write.bytes.len());
            lines.push(format!(
                "{name} {offset} {length} {}",
                bytes.trim_end_matches("00")
            ));
            segment.truncate(usize::try_from(offset).unwrap());
            segment.extend(write.bytes);
        }
        encoder.on_durable();
        segment.resize(usize::try_from(prepare.bytes).unwrap(), 0);
        let mut recovery = Recovery::new();
        recovery.feed(FIRST_SEGMENT, &segment).unwrap();
        let backend = recovery.snapshot().map_or(EntryId::ZERO, |meta| meta.id);
        recovered.push(recovery.finish(backend).unwrap().unwrap());
    }
    assert_stored("log.txt", &lines);
    assert_eq!(recovered[0].header, (CLUSTER, A));
    assert_eq!(recovered[0].entries, entries);
    assert_eq!(recovered[1].hard_state, last_state);
    assert_eq!(recovered[1].snapshot, within);
    assert_eq!(recovered[2].snapshot, beyond);
    assert_eq!(recovered[2].entries, []);
    assert_eq!(recovered[3].amnesia(), lost);
}
