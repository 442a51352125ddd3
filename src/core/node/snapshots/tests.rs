//! Tests the sender and the receiver of a snapshot with lost messages and restarts of the receiver.

mod steps;

use super::*;
use crate::kernel::{ConfState, Entropy, EntryId, LogIndex, Outbox, StoreCursor, WallTime};

const SENDER: MemberId = MemberId::new(1);
const RECEIVER: MemberId = MemberId::new(2);

/// One actor, its pending disk operations, and the mail that it sent.
struct Endpoint {
    actor: Snapshots,
    disk: VecDeque<(Ticket, DiskOp)>,
    sent_mail: Vec<Mail>,
}

impl Endpoint {
    fn new() -> Self {
        Self {
            actor: Snapshots::default(),
            disk: VecDeque::new(),
            sent_mail: Vec::new(),
        }
    }

    fn turn(&mut self, now: Instant, act: impl FnOnce(&mut Snapshots, &mut Context<'_, Mail>)) {
        let mut outbox = Outbox::default();
        let mut entropy = Entropy::from_seed(1);
        let mut cx = Context::new(now, WallTime::default(), &mut entropy, &mut outbox);
        act(&mut self.actor, &mut cx);
        self.actor.check();
        self.sent_mail.extend(outbox.mail);
        for effect in outbox.effects {
            match effect {
                Effect::Disk { ticket, op } => self.disk.push_back((ticket, op)),
                Effect::Log(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    fn input(&mut self, now: Instant, input: SnapshotsInput) {
        self.turn(now, |actor, cx| actor.on_input(input, cx));
    }

    /// Completes all pending disk operations. A snapshot has `chunks` chunks.
    fn disk(&mut self, now: Instant, chunks: usize) {
        while let Some((ticket, op)) = self.disk.pop_front() {
            let outcome = match op {
                DiskOp::SnapshotOpen { .. } => DiskOutcome::SnapshotOpened { bytes_estimate: 9 },
                DiskOp::SnapshotRead { cursor, .. } => {
                    let at = cursor.map_or(0, |cursor| cursor.key.len());
                    let next = (at + 1 < chunks).then(|| cursor_at(at + 1));
                    let data = Bytes::from_static(b"records");
                    DiskOutcome::SnapshotChunk { data, next }
                }
                _ => DiskOutcome::Done,
            };
            let outcome = Ok(outcome);
            self.input(now, SnapshotsInput::Done { ticket, outcome });
        }
    }

    /// Removes and returns the messages for the other side.
    fn take_peer_messages(&mut self) -> Vec<SnapshotsInput> {
        let sent_mail = std::mem::take(&mut self.sent_mail);
        let (take_peer_messages, rest) = sent_mail.into_iter().partition(|mail| {
            matches!(
                mail,
                Mail::Peers(PeersInput::SnapshotChunk { .. } | PeersInput::SnapshotAck { .. })
            )
        });
        self.sent_mail = rest;
        let take_peer_messages: Vec<Mail> = take_peer_messages;
        take_peer_messages
            .into_iter()
            .map(|mail| match mail {
                Mail::Peers(PeersInput::SnapshotChunk { chunk, .. }) => SnapshotsInput::Chunk {
                    from: SENDER,
                    chunk,
                },
                Mail::Peers(PeersInput::SnapshotAck { ack, .. }) => SnapshotsInput::Ack {
                    from: RECEIVER,
                    ack,
                },
                other => unreachable!("{other:?}"),
            })
            .collect()
    }
}

fn cursor_at(chunk: usize) -> StoreCursor {
    StoreCursor {
        bucket: 0,
        key: vec![b'k'; chunk].into(),
    }
}

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        id: EntryId::new(Term::new(1), LogIndex::new(7)),
        conf_state: ConfState::default(),
    }
}

/// Returns a sender with a requested and pinned snapshot of `chunks` chunks.
fn sender(now: Instant, chunks: usize) -> Endpoint {
    let mut sender = Endpoint::new();
    let term = Term::new(1);
    let peer = RECEIVER;
    sender.input(now, SnapshotsInput::Wanted { peer, term });
    let id = sender.actor.next_id;
    let meta = meta();
    sender.input(now, SnapshotsInput::Cut { id, meta });
    sender.disk(now, chunks);
    sender
}

/// Delivers messages in both directions until there are none.
fn exchange(sender: &mut Endpoint, receiver: &mut Endpoint, now: Instant, chunks: usize) {
    loop {
        let out = sender.take_peer_messages();
        let back = receiver.take_peer_messages();
        if out.is_empty() && back.is_empty() {
            return;
        }
        for letter in out {
            receiver.input(now, letter);
            receiver.disk(now, chunks);
        }
        for letter in back {
            sender.input(now, letter);
            sender.disk(now, chunks);
        }
    }
}

fn done(side: &Endpoint) -> Option<bool> {
    side.sent_mail.iter().find_map(|mail| match mail {
        Mail::Consensus(ConsensusInput::SnapshotDone { ok, .. }) => Some(*ok),
        _ => None,
    })
}

fn restores(side: &Endpoint) -> bool {
    let is_restore = |mail: &Mail| matches!(mail, Mail::Consensus(ConsensusInput::Restore { .. }));
    side.sent_mail.iter().any(is_restore)
}

/// Goal: if a receiver acknowledges all chunks and restarts before the installation, the next
/// repetition of the last chunk reveals it, before the transfer times out.
#[test]
fn a_restarted_receiver_is_detected() {
    for chunks in [2, 3, 8, 30] {
        let now = Instant::from_nanos(1);
        let (mut sender, mut receiver) = (sender(now, chunks), Endpoint::new());
        exchange(&mut sender, &mut receiver, now, chunks);
        assert!(restores(&receiver), "{chunks} chunks are all there");
        assert_eq!(done(&sender), None);

        let mut restarted = Endpoint::new();
        let later = now.after(RESEND_INTERVAL);
        assert_eq!(sender.actor.deadline(), Some(later));
        sender.turn(later, Snapshots::on_deadline);
        exchange(&mut sender, &mut restarted, later, chunks);
        assert_eq!(done(&sender), Some(false), "{chunks} chunks");
        assert!(!restores(&restarted));
    }
}

/// Goal: a snapshot of one chunk is delivered completely by repeating that chunk, even to a
/// receiver that has restarted.
#[test]
fn single_chunk_snapshots_are_resent() {
    let now = Instant::from_nanos(1);
    let (mut sender, mut receiver) = (sender(now, 1), Endpoint::new());
    exchange(&mut sender, &mut receiver, now, 1);
    assert!(restores(&receiver));
    let mut restarted = Endpoint::new();
    let later = now.after(RESEND_INTERVAL);
    sender.turn(later, Snapshots::on_deadline);
    exchange(&mut sender, &mut restarted, later, 1);
    assert!(restores(&restarted));
    let snapshot = restarted.actor.next_id;
    restarted.input(later, SnapshotsInput::Installed { snapshot });
    exchange(&mut sender, &mut restarted, later, 1);
    assert_eq!(done(&sender), Some(true));
}

/// Goal: an installation may take longer than the timeout of a silent transfer.
#[test]
fn slow_installations_do_not_time_out() {
    let mut now = Instant::from_nanos(1);
    let (mut sender, mut receiver) = (sender(now, 5), Endpoint::new());
    exchange(&mut sender, &mut receiver, now, 5);
    let end = now.after(TRANSFER_TIMEOUT * 3);
    while now < end {
        now = now.after(RESEND_INTERVAL);
        sender.turn(now, Snapshots::on_deadline);
        exchange(&mut sender, &mut receiver, now, 5);
    }
    assert_eq!(done(&sender), None);
    let snapshot = receiver.actor.next_id;
    receiver.input(now, SnapshotsInput::Installed { snapshot });
    exchange(&mut sender, &mut receiver, now, 5);
    assert_eq!(done(&sender), Some(true));
}

/// Goal: a transfer without any response is aborted after the timeout.
#[test]
fn transfers_without_response_are_aborted() {
    let mut now = Instant::from_nanos(1);
    let mut sender = sender(now, 5);
    while done(&sender).is_none() {
        assert!(now <= Instant::from_nanos(1).after(TRANSFER_TIMEOUT + RESEND_INTERVAL));
        now = now.after(RESEND_INTERVAL);
        sender.turn(now, Snapshots::on_deadline);
    }
    assert_eq!(done(&sender), Some(false));
}

/// Goal: a snapshot that is no longer pinned ends its transfer at once.
#[test]
fn an_unpinned_snapshot_ends_its_transfer() {
    let now = Instant::from_nanos(1);
    let mut sender = Endpoint::new();
    let (peer, term) = (RECEIVER, Term::new(1));
    sender.input(now, SnapshotsInput::Wanted { peer, term });
    let id = sender.actor.next_id;
    let meta = meta();
    sender.input(now, SnapshotsInput::Cut { id, meta });
    let (ticket, _) = sender.disk.pop_front().expect("it opens the snapshot");
    let outcome = Ok(DiskOutcome::SnapshotOpened { bytes_estimate: 9 });
    sender.input(now, SnapshotsInput::Done { ticket, outcome });
    let (ticket, _) = sender.disk.pop_front().expect("it reads the snapshot");
    let outcome = Err(DiskError::new(DiskErrorKind::Missing, "gone"));
    sender.input(now, SnapshotsInput::Done { ticket, outcome });
    assert_eq!(done(&sender), Some(false));
}

/// Goal: chunks that overtake each other are staged in order without a retransmission.
#[test]
fn early_chunks_are_kept() {
    let now = Instant::ZERO;
    let mut chunks = sender(now, 5).take_peer_messages();
    assert_eq!(chunks.len(), 5);
    chunks[1..].reverse();
    let mut receiver = Endpoint::new();
    for chunk in chunks {
        receiver.input(now, chunk);
    }
    receiver.disk(now, 5);
    assert!(restores(&receiver));
}
