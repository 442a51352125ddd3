//! Tests of single steps of the actor. Disk operations complete only on request.

use super::{
    super::{wire::meta_to_wire, *},
    RECEIVER, SENDER, cursor_at, meta,
};
use crate::{
    backend::{Backend, Memory, stream},
    kernel::{EntryId, Outbox, limits},
    raft::Role,
};

const TERM: u64 = 1;
const OTHER: MemberId = MemberId::new(3);
const CALL: CallId = CallId::new(40);

/// The actor and its pending disk operations.
#[derive(Default)]
struct SnapshotsFixture {
    actor: Snapshots,
    now_ms: u64,
    pending: VecDeque<Ticket>,
}

/// Describes a disk operation in a few words.
fn describe_op(op: &DiskOp) -> String {
    let text = format!("{op:?}");
    let name = text.split(' ').next().unwrap();
    let id = text
        .split_once("SnapshotId(")
        .unwrap()
        .1
        .split(')')
        .next()
        .unwrap();
    if let DiskOp::SnapshotRead {
        cursor, bytes_max, ..
    } = op
    {
        assert!(*bytes_max > 0);
        return format!(
            "{name} {id} at {}",
            cursor.as_ref().map_or(0, |at| at.key.len())
        );
    }
    format!("{name} {id}")
}

/// Describes mail in a few words.
fn describe_mail(mail: &Mail) -> String {
    if let Mail::Peers(PeersInput::SnapshotChunk { to, chunk }) = mail {
        format!("chunk {} to {to}", chunk.sequence)
    } else if let Mail::Peers(PeersInput::SnapshotAck { to, ack }) = mail {
        match (ack.installed, ack.failed) {
            (true, _) => format!("installed to {to}"),
            (_, true) => format!("failed to {to}"),
            (_, _) => format!("ack {} to {to}", ack.next_sequence),
        }
    } else if let Mail::Consensus(ConsensusInput::SnapshotDone { peer, index, ok }) = mail {
        format!("done {peer} at {index}: {ok}")
    } else if let Mail::Consensus(ConsensusInput::Restore { snapshot, from, .. }) = mail {
        format!("restore {snapshot} from {from}")
    } else if let Mail::Applier(ApplierInput::Snapshot { id }) = mail {
        format!("cut {id}")
    } else if let Mail::Frontend(FrontendInput::Answer { call, result }) = mail {
        format!("answer {call}: {result:?}")
    } else {
        panic!("{mail:?}")
    }
}

impl SnapshotsFixture {
    /// Returns the mail and the effects of one call, separated by commas.
    fn call(&mut self, call: impl FnOnce(&mut Snapshots, &mut Context<'_, Mail>)) -> String {
        let now = Instant::from_nanos(self.now_ms * 1_000_000);
        let outbox = Outbox::of(now, |cx| call(&mut self.actor, cx));
        self.actor.check();
        let mut output: Vec<String> = outbox.mail.iter().map(describe_mail).collect();
        for effect in &outbox.effects {
            if let Effect::Disk { ticket, op } = effect {
                self.pending.push_back(*ticket);
                output.push(describe_op(op));
            } else if let Effect::Log(line) = effect {
                output.extend(
                    line.message
                        .starts_with("sent")
                        .then(|| "log sent".to_owned()),
                );
            } else {
                output.push("halt".to_owned());
            }
        }
        output.join(", ")
    }

    fn input(&mut self, input: SnapshotsInput) -> String {
        self.call(|actor, cx| actor.on_input(input, cx))
    }

    fn complete(&mut self, outcome: Result<DiskOutcome, DiskErrorKind>) -> String {
        let ticket = self.pending.pop_front().unwrap();
        let outcome = outcome.map_err(|kind| DiskError::new(kind, "test"));
        self.input(SnapshotsInput::Done { ticket, outcome })
    }

    fn done(&mut self) -> String {
        self.complete(Ok(DiskOutcome::Done))
    }

    fn opened(&mut self) -> String {
        self.complete(Ok(DiskOutcome::SnapshotOpened { bytes_estimate: 9 }))
    }

    /// Completes a read, after which the snapshot continues at `next`.
    fn read(&mut self, next: Option<usize>) -> String {
        let (data, next) = (Bytes::from_static(b"x"), next.map(cursor_at));
        self.complete(Ok(DiskOutcome::SnapshotChunk { data, next }))
    }

    fn want(&mut self, peer: MemberId) -> String {
        let term = Term::new(TERM);
        self.input(SnapshotsInput::Wanted { peer, term })
    }

    fn cut(&mut self, id: u64) -> String {
        let (id, meta) = (SnapshotId::new(id), meta());
        self.input(SnapshotsInput::Cut { id, meta })
    }

    fn role(&mut self, role: Role) -> String {
        let (term, leader) = (Term::new(TERM), None);
        self.input(SnapshotsInput::Role(RoleChange { role, term, leader }))
    }

    fn ack(&mut self, change: impl FnOnce(&mut SnapshotAck)) -> String {
        let mut ack = SnapshotAck {
            snapshot_id: 1,
            term: TERM,
            ..SnapshotAck::default()
        };
        change(&mut ack);
        self.input(SnapshotsInput::Ack {
            from: RECEIVER,
            ack,
        })
    }

    fn chunk(&mut self, from: MemberId, snapshot_id: u64, sequence: u64, last: bool) -> String {
        let chunk = SnapshotChunk {
            snapshot_id,
            term: TERM,
            meta: Some(meta_to_wire(&meta())),
            sequence,
            data: Bytes::new(),
            last,
        };
        self.input(SnapshotsInput::Chunk { from, chunk })
    }

    fn deadline_ms(&self) -> u64 {
        self.actor.deadline().unwrap().as_nanos() / 1_000_000
    }

    fn at(&mut self, ms: u64) -> String {
        self.now_ms = ms;
        self.call(Snapshots::on_deadline)
    }

    /// Returns a leader whose first read for the receiver is pending.
    fn reading() -> Self {
        let mut fixture = Self::default();
        fixture.role(Role::Leader);
        assert_eq!(fixture.want(RECEIVER), "cut 1");
        assert_eq!(fixture.cut(1), "SnapshotOpen 1");
        assert_eq!(
            fixture.ack(|_| ()),
            "",
            "nothing is read before the snapshot is open"
        );
        assert_eq!(fixture.opened(), "SnapshotRead 1 at 0");
        fixture
    }

    /// Returns a leader that has sent all three chunks.
    fn sent() -> Self {
        let mut fixture = Self::reading();
        assert_eq!(fixture.read(Some(1)), "chunk 0 to 2, SnapshotRead 1 at 1");
        assert_eq!(fixture.ack(|_| ()), "", "one read is pending at a time");
        fixture.read(Some(2));
        assert_eq!(fixture.read(None), "chunk 2 to 2");
        fixture
    }

    /// Returns a follower that has staged the first chunk of the sender's snapshot 7.
    fn receiving() -> Self {
        let mut fixture = Self::default();
        assert_eq!(
            fixture.chunk(SENDER, 7, 0, false),
            "StageOpen 1, StageWrite 1"
        );
        fixture.done();
        assert_eq!(fixture.done(), "ack 1 to 1");
        fixture
    }

    /// Returns a follower that has passed the complete snapshot to Raft.
    fn sealed() -> Self {
        let mut fixture = Self::receiving();
        assert_eq!(
            fixture.chunk(SENDER, 7, 1, true),
            "StageWrite 1, StageSeal 1"
        );
        fixture.done();
        assert_eq!(fixture.done(), "restore 1 from 1");
        fixture
    }
}

#[test]
fn only_unacknowledged_chunks_are_resent_and_any_acknowledgment_delays_that() {
    let mut fixture = SnapshotsFixture::sent();
    assert_eq!(
        (fixture.deadline_ms(), fixture.at(499)),
        (500, String::new())
    );
    assert_eq!(fixture.at(500), "chunk 0 to 2, chunk 1 to 2, chunk 2 to 2");
    fixture.now_ms = 600;
    fixture.ack(|ack| ack.next_sequence = 0);
    assert_eq!(fixture.deadline_ms(), 1600);
    fixture.ack(|ack| ack.next_sequence = 2);
    for due in [1600, 3600, 5600] {
        assert_eq!(fixture.deadline_ms(), due);
        assert_eq!(fixture.at(due), "chunk 2 to 2");
    }
    fixture.call(|actor, cx| actor.on_link_changed(RECEIVER, cx.now));
    assert_eq!(fixture.deadline_ms(), 6100);
    fixture.at(6100);
    assert_eq!(fixture.deadline_ms(), 7100, "the doubling starts again");
}

#[test]
fn the_resend_interval_does_not_grow_without_a_retransmission() {
    let mut fixture = SnapshotsFixture::reading();
    assert_eq!(fixture.at(500), "");
    assert_eq!(fixture.deadline_ms(), 1000);
}

#[test]
fn a_new_transfer_waits_one_interval_for_its_first_acknowledgement() {
    let mut fixture = SnapshotsFixture::default();
    fixture.role(Role::Leader);
    fixture.now_ms = 100;
    fixture.want(RECEIVER);
    assert_eq!(fixture.deadline_ms(), 600);
}

#[test]
fn an_abandoned_snapshot_is_dropped_unless_it_is_complete() {
    let mut fixture = SnapshotsFixture::receiving();
    fixture.now_ms = 50_000;
    fixture.chunk(SENDER, 7, 0, false);
    assert_eq!(fixture.deadline_ms(), 110_000);
    assert_eq!(fixture.at(109_999), "");
    assert_eq!(fixture.at(110_000), "StageDrop 1");
    assert_eq!(fixture.actor.deadline(), None);
    assert_eq!(SnapshotsFixture::sealed().actor.deadline(), None);
}

#[test]
fn only_its_own_acknowledgement_ends_a_transfer() {
    let mut fixture = SnapshotsFixture::sent();
    assert_eq!(fixture.want(RECEIVER), "");
    assert_eq!(
        fixture.ack(|ack| (ack.installed, ack.snapshot_id) = (true, 9)),
        ""
    );
    assert_eq!(fixture.ack(|ack| (ack.installed, ack.term) = (true, 9)), "");
    let end = fixture.ack(|ack| ack.installed = true);
    assert_eq!(end, "done 2 at 7: true, SnapshotClose 1, log sent");
}

#[test]
fn all_silent_transfers_are_aborted_at_their_timeout() {
    let mut fixture = SnapshotsFixture::reading();
    fixture.want(OTHER);
    fixture.at(29_900);
    assert_eq!(fixture.deadline_ms(), 30_000);
    assert_eq!(
        fixture.at(30_000),
        "done 2 at 7: false, done 3 at 0: false, SnapshotClose 1"
    );
}

#[test]
fn the_end_of_the_leadership_ends_all_transfers() {
    let mut fixture = SnapshotsFixture::reading();
    fixture.want(OTHER);
    assert_eq!(fixture.role(Role::Leader), "");
    let end = fixture.role(Role::Follower);
    assert_eq!(
        end,
        "done 2 at 7: false, done 3 at 0: false, SnapshotClose 1"
    );
}

#[test]
fn results_for_an_ended_transfer_do_not_reach_the_next_one() {
    let restart = |fixture: &mut SnapshotsFixture| {
        fixture.ack(|ack| ack.failed = true);
        assert_eq!(fixture.want(RECEIVER), "cut 2");
    };
    let mut fixture = SnapshotsFixture::default();
    fixture.want(RECEIVER);
    restart(&mut fixture);
    assert_eq!(
        (fixture.cut(1), fixture.actor.opening.len()),
        (String::new(), 1)
    );

    let mut fixture = SnapshotsFixture::default();
    fixture.want(RECEIVER);
    fixture.cut(1);
    restart(&mut fixture);
    assert_eq!(fixture.opened(), "SnapshotClose 1");

    let mut fixture = SnapshotsFixture::reading();
    restart(&mut fixture);
    assert_eq!(fixture.read(None), "");

    let mut fixture = SnapshotsFixture::reading();
    restart(&mut fixture);
    assert_eq!(fixture.complete(Err(DiskErrorKind::Missing)), "");
}

#[test]
fn a_missing_snapshot_ends_its_transfer_and_another_error_halts() {
    let missing = SnapshotsFixture::reading().complete(Err(DiskErrorKind::Missing));
    assert_eq!(missing, "done 2 at 7: false, SnapshotClose 1");
    assert_eq!(
        SnapshotsFixture::reading().complete(Err(DiskErrorKind::Io)),
        "halt"
    );
}

#[test]
fn chunks_out_of_order_are_only_acknowledged() {
    let mut fixture = SnapshotsFixture::receiving();
    assert_eq!(fixture.chunk(SENDER, 7, 0, false), "ack 1 to 1");
    assert_eq!(fixture.chunk(SENDER, 7, 2, false), "ack 1 to 1");
    assert_eq!(fixture.chunk(SENDER, 8, 1, false), "failed to 1");
    assert_eq!(fixture.chunk(OTHER, 7, 1, false), "failed to 3");
}

#[test]
fn a_sealed_snapshot_accepts_no_further_chunk() {
    let mut fixture = SnapshotsFixture::sealed();
    assert_eq!(fixture.chunk(SENDER, 7, 2, false), "ack 2 to 1");
    assert_eq!(fixture.chunk(SENDER, 8, 0, false), "");
}

#[test]
fn an_early_chunk_beyond_the_window_or_the_last_chunk_is_not_staged() {
    let mut fixture = SnapshotsFixture::receiving();
    let beyond = 1 + limits::SNAPSHOT_CHUNKS_INFLIGHT_MAX;
    fixture.chunk(SENDER, 7, beyond, false);
    for sequence in 1..beyond {
        assert_eq!(fixture.chunk(SENDER, 7, sequence, false), "StageWrite 1");
    }

    let mut fixture = SnapshotsFixture::receiving();
    fixture.chunk(SENDER, 7, 2, false);
    let last = fixture.chunk(SENDER, 7, 1, true);
    assert_eq!(last, "StageWrite 1, StageSeal 1");
}

#[test]
fn a_new_transfer_replaces_an_unfinished_one() {
    for outcome in [Ok(DiskOutcome::Done), Err(DiskErrorKind::Corrupt)] {
        let mut fixture = SnapshotsFixture::receiving();
        fixture.chunk(SENDER, 7, 1, false);
        assert_eq!(
            fixture.chunk(OTHER, 7, 0, false),
            "StageDrop 1, StageOpen 2, StageWrite 2"
        );
        assert_eq!(
            fixture.complete(outcome),
            "",
            "the write belongs to the old one"
        );
    }
}

#[test]
fn a_damaged_snapshot_is_dropped_and_reported() {
    let mut fixture = SnapshotsFixture::receiving();
    fixture.chunk(SENDER, 7, 1, true);
    assert_eq!(
        fixture.complete(Err(DiskErrorKind::Corrupt)),
        "failed to 1, StageDrop 1"
    );
    fixture.chunk(SENDER, 8, 0, false);
    assert_eq!(fixture.done(), "", "the seal belongs to the dropped one");
}

/// Goal: Raft never receives a position that differs from the one inside the snapshot. Method:
/// divides the stream of an empty store at every byte.
#[test]
fn a_snapshot_with_another_position_is_dropped_and_reported() {
    let store = Memory::default().snapshot().unwrap();
    let (data, _) = stream::read_chunk(&store, None, 1024).unwrap();
    for (id, expected) in [
        (EntryId::ZERO, "StageWrite 1, StageSeal 1"),
        (meta().id, "failed to 1, StageDrop 1"),
    ] {
        for at in 0..=data.len() {
            let mut fixture = SnapshotsFixture::default();
            let mut send = |sequence, data| {
                let chunk = SnapshotChunk {
                    snapshot_id: 7,
                    term: TERM,
                    meta: Some(meta_to_wire(&SnapshotMeta { id, ..meta() })),
                    sequence,
                    data,
                    last: sequence == 1,
                };
                fixture.input(SnapshotsInput::Chunk {
                    from: SENDER,
                    chunk,
                })
            };
            send(0, data.slice(..at));
            assert_eq!(send(1, data.slice(at..)), expected, "divided at {at}");
        }
    }
}

#[test]
fn a_stale_snapshot_counts_as_installed() {
    let mut fixture = SnapshotsFixture::sealed();
    let snapshot = SnapshotId::new(9);
    assert_eq!(fixture.input(SnapshotsInput::Stale { snapshot }), "");
    assert_eq!(fixture.input(SnapshotsInput::Installed { snapshot }), "");
    let snapshot = SnapshotId::new(1);
    assert_eq!(
        fixture.input(SnapshotsInput::Stale { snapshot }),
        "installed to 1, StageDrop 1"
    );
}

#[test]
fn a_backup_is_readable_between_its_opening_and_its_closing() {
    let mut fixture = SnapshotsFixture::default();
    let (call, id) = (CALL, SnapshotId::new(1));
    let read = || SnapshotsInput::Read {
        call,
        id,
        cursor: Some(cursor_at(4)),
    };
    let answer = |result: Result<Response, ApiError>| format!("answer {call}: {result:?}");
    fixture.input(SnapshotsInput::Open { call });
    fixture.cut(1);
    assert_eq!(
        fixture.opened(),
        answer(Ok(Response::SnapshotOpened {
            id,
            bytes_estimate: 9
        }))
    );
    assert_eq!(fixture.input(read()), "SnapshotRead 1 at 4");
    let (data, next) = (Bytes::from_static(b"x"), Some(cursor_at(5)));
    assert_eq!(
        fixture.read(Some(5)),
        answer(Ok(Response::SnapshotChunk { data, next }))
    );
    fixture.input(read());
    assert_eq!(
        fixture.complete(Err(DiskErrorKind::Missing)),
        answer(Err(ApiError::Canceled))
    );
    let closed = fixture.input(SnapshotsInput::Close {
        call: Some(call),
        id,
    });
    assert_eq!(
        closed,
        answer(Ok(Response::SnapshotClosed)) + ", SnapshotClose 1"
    );
    assert_eq!(fixture.input(read()), answer(Err(ApiError::Canceled)));
}

#[test]
fn backups_that_are_being_opened_count_towards_the_limit() {
    let mut fixture = SnapshotsFixture::default();
    for id in 1..=limits::SNAPSHOTS_OPEN_MAX {
        assert_eq!(
            fixture.input(SnapshotsInput::Open { call: CALL }),
            format!("cut {id}")
        );
    }
    let refused = fixture.input(SnapshotsInput::Open { call: CALL });
    assert_eq!(refused, "answer 40: Err(TooManyRequests)");
}

/// Goal: a record of any size is sent in chunks that fit into frames, within the window.
#[test]
fn a_record_larger_than_a_frame_is_divided() {
    let mut fixture = SnapshotsFixture::reading();
    let data = Bytes::from(vec![0; 9 * limits::SNAPSHOT_FRAME_BYTES_MAX + 1]);
    let sent = fixture.complete(Ok(DiskOutcome::SnapshotChunk { data, next: None }));
    assert_eq!(sent.matches("chunk").count(), 8);
    let sent = fixture.ack(|ack| ack.next_sequence = 8);
    assert_eq!(
        sent,
        format!("chunk 8 to {RECEIVER}, chunk 9 to {RECEIVER}")
    );
    let window = fixture.actor.outgoing[&RECEIVER].window.iter();
    let window: Vec<_> = window.map(|chunk| (chunk.data.len(), chunk.last)).collect();
    assert_eq!(
        window,
        [(limits::SNAPSHOT_FRAME_BYTES_MAX, false), (1, true)]
    );
}

/// Goal: the result of a read never replaces bytes that are not sent yet.
#[test]
fn nothing_is_read_while_the_window_is_full() {
    let mut fixture = SnapshotsFixture::reading();
    let data = Bytes::from(vec![0; 8 * limits::SNAPSHOT_FRAME_BYTES_MAX + 1]);
    let next = Some(cursor_at(1));
    let sent = fixture.complete(Ok(DiskOutcome::SnapshotChunk { data, next }));
    assert!(sent.ends_with("chunk 7 to 2"), "{sent}");
    assert_eq!(fixture.ack(|ack| ack.next_sequence = 1), "chunk 8 to 2");
    let sent = fixture.ack(|ack| ack.next_sequence = 2);
    assert_eq!(sent, "SnapshotRead 1 at 1");
}

#[test]
fn the_actor_is_idle_only_without_transfers_and_disk_operations() {
    assert!(!SnapshotsFixture::receiving().actor.is_idle());
    let mut fixture = SnapshotsFixture::sent();
    assert!(!fixture.actor.is_idle());
    fixture.ack(|ack| ack.installed = true);
    assert!(!fixture.actor.is_idle(), "the snapshot is being closed");
    fixture.done();
    assert!(fixture.actor.is_idle());
    fixture.input(SnapshotsInput::Open { call: CALL });
    assert!(!fixture.actor.is_idle());
}
