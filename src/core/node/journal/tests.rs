//! Tests of the order and the batching of log writes. Disk operations complete only on request.

use std::ops::RangeInclusive;

use super::*;
use crate::{
    kernel::{ClusterId, DiskErrorKind, EntryId, MemberId, Outbox, Term, limits},
    node::mail::ConsensusInput,
    raft::{Entry, EntryKind, HardState},
    wal::Recovery,
};

const SEGMENT_BYTES: u64 = 4096;

struct JournalFixture {
    journal: Journal,
    now: Instant,
    pending: VecDeque<(Ticket, DiskOp)>,
    /// Numbers of the marks that the journal has released.
    released: Vec<u64>,
    segments: BTreeMap<SegmentId, Vec<u8>>,
    removals: Vec<u64>,
    has_halted: bool,
    last: u64,
}

fn mark(number: u64) -> Vec<Mail> {
    let index = LogIndex::new(number);
    vec![Mail::Consensus(ConsensusInput::Applied { index })]
}

fn entry_id(index: u64) -> EntryId {
    EntryId::new(Term::new(1), LogIndex::new(index))
}

impl JournalFixture {
    /// Returns a started journal whose first segment is not prepared yet.
    fn starting(encoder: Encoder) -> Self {
        let mut fixture = Self {
            journal: Journal::new(encoder),
            now: Instant::ZERO,
            pending: VecDeque::new(),
            released: Vec::new(),
            segments: BTreeMap::new(),
            removals: Vec::new(),
            has_halted: false,
            last: 0,
        };
        fixture.call(Journal::start);
        fixture
    }

    fn create(segment_bytes: u64) -> Self {
        Self::starting(Encoder::create(
            ClusterId::new(1),
            MemberId::new(1),
            segment_bytes,
        ))
    }

    /// Returns an idle journal with one entry and a spare segment.
    fn new() -> Self {
        let mut fixture = Self::create(SEGMENT_BYTES);
        fixture.append(1);
        fixture.settle();
        fixture.released.clear();
        fixture
    }

    fn call(&mut self, call: impl FnOnce(&mut Journal, &mut Context<'_, Mail>)) {
        let outbox = Outbox::of(self.now, |cx| call(&mut self.journal, cx));
        for effect in outbox.effects {
            if let Effect::Disk { ticket, op } = effect {
                self.pending.push_back((ticket, op));
            } else {
                self.has_halted = true;
            }
        }
        for mail in outbox.mail {
            if let Mail::Journal(input) = mail {
                self.input(input);
            } else if let Mail::Consensus(ConsensusInput::Applied { index }) = mail {
                self.released.push(index.get());
            }
        }
    }

    fn input(&mut self, input: JournalInput) {
        self.call(|journal, cx| journal.on_input(input, cx));
    }

    fn flush(&mut self) -> bool {
        let mut has_started = false;
        self.call(|journal, cx| has_started = journal.flush(cx));
        self.journal.check();
        has_started
    }

    /// Queues the next entry, with its index as the mark.
    fn append(&mut self, bytes: usize) {
        self.last += 1;
        let entry = Entry {
            id: entry_id(self.last),
            kind: EntryKind::Normal,
            data: vec![1; bytes].into(),
        };
        self.input(JournalInput::Append(Append {
            entries: vec![entry],
            hard_state: None,
            then: mark(self.last),
        }));
    }

    fn snapshot(&mut self, keep_after: u64) {
        self.input(JournalInput::Snapshot {
            meta: SnapshotMeta {
                id: entry_id(self.last),
                ..SnapshotMeta::default()
            },
            keep_after: LogIndex::new(keep_after),
            then: Vec::new(),
        });
    }

    /// Completes the oldest disk operation.
    fn complete(&mut self) {
        let (ticket, op) = self.pending.pop_front().unwrap();
        if let DiskOp::WalPrepare { segment, bytes } = op {
            self.segments.insert(segment, vec![0; bytes as usize]);
        } else if let DiskOp::WalRemove { before } = op {
            self.removals.push(before.get());
        } else if let DiskOp::WalWrite {
            segment,
            offset,
            bytes,
            sync,
        } = op
        {
            assert!(sync, "mail is released after this write");
            let file = self
                .segments
                .entry(segment)
                .or_insert(vec![0; SEGMENT_BYTES as usize]);
            file[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
        }
        let outcome = Ok(DiskOutcome::Done);
        self.input(JournalInput::Done { ticket, outcome });
    }

    fn settle(&mut self) {
        while self.flush() || !self.pending.is_empty() {
            self.complete();
        }
    }

    fn writes(&self) -> usize {
        let ops = self.pending.iter();
        ops.filter(|(_, op)| matches!(op, DiskOp::WalWrite { .. }))
            .count()
    }

    fn recover(&self) -> crate::wal::RecoveredLog {
        let mut recovery = Recovery::new();
        for (segment, bytes) in &self.segments {
            recovery.feed(*segment, bytes).unwrap();
        }
        recovery.finish(EntryId::ZERO).unwrap().unwrap()
    }
}

/// Goal: the loss of the last write never takes a vote together with its term.
#[test]
fn a_term_is_durable_before_its_vote_is_written() {
    for votes in [&[Some(2)][..], &[None, Some(2)]] {
        let (mut fixture, term) = (JournalFixture::new(), Term::new(5));
        for vote in votes {
            let (vote, commit) = (vote.map(MemberId::new), LogIndex::ZERO);
            fixture.input(JournalInput::Append(Append {
                entries: Vec::new(),
                hard_state: Some(HardState { term, vote, commit }),
                then: vote.map_or_else(Vec::new, |_| mark(1)),
            }));
        }
        for vote in [None, Some(MemberId::new(2))] {
            assert!(fixture.flush());
            fixture.complete();
            let stored = fixture.recover().hard_state;
            assert_eq!((stored.term, stored.vote), (term, vote));
            assert_eq!(fixture.released.is_empty(), vote.is_none());
        }
    }
}

#[test]
fn queued_items_share_a_round_whose_mail_waits_for_all_its_writes() {
    let mut fixture = JournalFixture::new();
    fixture.append(2000);
    fixture.append(2000);
    assert!(fixture.flush());
    assert_eq!(fixture.writes(), 2, "the second entry starts a segment");
    assert_eq!(fixture.pending.len(), 3, "the segment after it is prepared");
    fixture.complete();
    assert_eq!(fixture.released, [0; 0]);
    fixture.complete();
    assert_eq!(fixture.released, [2, 3]);
}

#[test]
fn a_round_ends_at_the_size_limit() {
    let mut fixture = JournalFixture::create(4 * limits::WAL_WRITE_BYTES_MAX as u64);
    fixture.complete();
    fixture.append(limits::WAL_WRITE_BYTES_MAX);
    fixture.append(1);
    fixture.flush();
    fixture.complete();
    assert_eq!(fixture.released, [1]);
}

/// Goal: an append that exceeds a segment needs no larger one, and takes several rounds. Its mail
/// waits for the last of them, and its commit index never exceeds the written entries.
#[test]
fn a_large_append_is_divided() {
    let mut fixture = JournalFixture::create(limits::SEGMENT_BYTES);
    fixture.settle();
    let entry = |index| Entry {
        id: entry_id(index),
        kind: EntryKind::Normal,
        data: vec![1; limits::REQUEST_BYTES_MAX].into(),
    };
    let (term, vote, commit) = (Term::new(1), None, LogIndex::new(7));
    fixture.input(JournalInput::Append(Append {
        entries: (1..=7).map(entry).collect(),
        hard_state: Some(HardState { term, vote, commit }),
        then: mark(7),
    }));
    assert!(fixture.flush(), "the prepared segment suffices");
    fixture.complete();
    assert_eq!(fixture.released, [0; 0]);
    fixture.settle();
    assert_eq!(fixture.released, [7]);
    assert_eq!(fixture.recover().hard_state.commit, commit);
    let mut sizes = fixture.segments.values().map(Vec::len);
    assert!(sizes.all(|bytes| bytes as u64 == limits::SEGMENT_BYTES));
}

/// Returns an append of entries of this size, in a new term with a vote.
fn voted_append(indexes: RangeInclusive<u64>, bytes: usize, commit: u64) -> JournalInput {
    let entry = |index| Entry {
        id: entry_id(index),
        kind: EntryKind::Normal,
        data: vec![1; bytes].into(),
    };
    let (term, vote, commit) = (Term::new(2), Some(MemberId::new(2)), LogIndex::new(commit));
    JournalInput::Append(Append {
        entries: indexes.map(entry).collect(),
        hard_state: Some(HardState { term, vote, commit }),
        then: Vec::new(),
    })
}

/// Completes all disk operations, and checks the log that a crash after each of them would leave.
fn assert_entries_have_commit(fixture: &mut JournalFixture, commit: u64) {
    while fixture.flush() || !fixture.pending.is_empty() {
        fixture.complete();
        let log = fixture.recover();
        let last = log.entries.len() as u64;
        // The first entry precedes the append.
        assert!(last == 1 || log.hard_state.commit.get() == commit.min(last));
    }
    assert_eq!(fixture.recover().hard_state.commit.get(), commit);
}

/// Goal: a crash between the rounds of an append leaves no entry without its commit index.
#[test]
fn each_part_of_an_append_has_the_commit_index() {
    for commit in [1, 5] {
        let mut fixture = JournalFixture::create(limits::SEGMENT_BYTES);
        fixture.append(1);
        fixture.settle();
        fixture.input(voted_append(2..=6, limits::REQUEST_BYTES_MAX, commit));
        assert_entries_have_commit(&mut fixture, commit);
    }
}

/// Goal: the end of a segment separates no entry from its commit index. Method: only the first
/// entry would fit into the current segment.
#[test]
fn an_item_is_not_divided_between_segments() {
    let mut fixture = JournalFixture::new();
    fixture.input(voted_append(2..=3, 1700, 3));
    assert_entries_have_commit(&mut fixture, 3);
}

#[test]
fn an_item_ends_before_the_entry_that_exceeds_its_share_of_a_round() {
    let share = limits::WAL_WRITE_BYTES_MAX / ITEMS_PER_ROUND;
    let entry = |bytes| Entry {
        id: entry_id(1),
        kind: EntryKind::Normal,
        data: vec![1; bytes].into(),
    };
    assert_eq!(split_position(&[share - 1, 1].map(entry)), None);
    assert_eq!(split_position(&[share - 1, 1, 1].map(entry)), Some(2));
}

#[test]
fn mail_without_records_needs_no_segment() {
    let mut fixture = JournalFixture::create(SEGMENT_BYTES);
    fixture.input(JournalInput::Append(Append {
        entries: Vec::new(),
        hard_state: None,
        then: mark(7),
    }));
    assert!(fixture.flush());
    assert_eq!(fixture.journal.pending_since(), None);
    assert_eq!(fixture.released, [7]);
}

#[test]
fn a_hard_state_waits_for_its_segment() {
    let mut fixture = JournalFixture::create(SEGMENT_BYTES);
    assert_eq!(fixture.pending.len(), 1);
    fixture.input(JournalInput::Append(Append {
        entries: Vec::new(),
        hard_state: Some(HardState::default()),
        then: mark(7),
    }));
    for nanos in [5, 9] {
        fixture.now = Instant::from_nanos(nanos);
        assert!(!fixture.flush());
        assert_eq!(
            fixture.journal.pending_since(),
            Some(Instant::from_nanos(5))
        );
    }
    fixture.complete();
    fixture.flush();
    assert_eq!(fixture.journal.pending_since(), Some(fixture.now));
    fixture.complete();
    assert_eq!(fixture.journal.pending_since(), None);
}

/// Method: the record grows with the commit index of its batch, and meets each amount of space at
/// the end of a segment whose successor is not prepared.
#[test]
fn an_amnesia_record_waits_for_space_for_its_commit_index() {
    let (term, commit) = (Term::new(1), LogIndex::new(1));
    let amnesia = Some(Amnesia::LastWrite);
    for bytes in (3800..4000).step_by(8) {
        let mut fixture = JournalFixture::create(SEGMENT_BYTES);
        fixture.complete();
        fixture.append(1);
        let vote = None;
        fixture.input(JournalInput::Append(Append {
            entries: Vec::new(),
            hard_state: Some(HardState { term, vote, commit }),
            then: Vec::new(),
        }));
        fixture.append(bytes);
        let vote = Some(MemberId::new(2));
        fixture.input(JournalInput::Amnesia {
            term,
            vote,
            amnesia,
        });
        fixture.settle();
        let log = fixture.recover();
        assert_eq!(log.hard_state, HardState { term, vote, commit });
        assert_eq!(log.recorded_amnesia(), amnesia);
    }
}

#[test]
fn the_journal_is_idle_only_without_records_and_disk_operations() {
    let mut fixture = JournalFixture::create(SEGMENT_BYTES);
    assert!(!fixture.journal.is_idle(), "a segment is being prepared");
    fixture.complete();
    assert!(fixture.journal.is_idle());
    fixture.append(1);
    assert!(!fixture.journal.is_idle(), "a record is queued");
    fixture.settle();
    assert!(fixture.journal.is_idle());
}

#[test]
fn an_entry_larger_than_a_segment_gets_a_larger_one() {
    let mut fixture = JournalFixture::new();
    fixture.append(3 * SEGMENT_BYTES as usize);
    fixture.settle();
    assert_eq!(fixture.released, [2]);
}

#[test]
fn a_failed_write_halts_the_member_and_releases_nothing() {
    let mut fixture = JournalFixture::new();
    fixture.append(1);
    fixture.flush();
    let ticket = fixture.pending[0].0;
    let outcome = Err(DiskError::new(DiskErrorKind::Io, "sync"));
    fixture.input(JournalInput::Done { ticket, outcome });
    assert!(fixture.has_halted && fixture.released.is_empty());
}

#[test]
fn segments_are_removed_after_the_snapshot_record_one_removal_at_a_time() {
    let mut fixture = JournalFixture::new();
    for _ in 0..4 {
        fixture.append(3000);
        fixture.settle();
    }
    fixture.snapshot(3);
    fixture.flush();
    assert_eq!(fixture.pending.len(), 1, "only the record is written");
    fixture.complete();
    assert!(!fixture.journal.is_idle(), "the removal is open");
    let keep_after = LogIndex::new(4);
    fixture.input(JournalInput::Remove { keep_after });
    fixture.settle();
    assert_eq!(fixture.removals, [3]);
    fixture.input(JournalInput::Remove { keep_after });
    fixture.settle();
    assert_eq!(fixture.removals, [3, 4]);
}

#[test]
fn a_format_is_written_once() {
    let mut fixture = JournalFixture::new();
    for format in [
        Format::First,
        Format::Writers,
        Format::Writers,
        Format::Users,
    ] {
        fixture.journal.ensure_format(format);
    }
    assert_eq!(fixture.journal.queue.len(), 1);
    fixture.settle();
    let mut restarted = Journal::new(Encoder::resume(&fixture.recover(), SEGMENT_BYTES));
    restarted.ensure_format(Format::Writers);
    assert!(restarted.queue.is_empty());
}

#[test]
fn a_start_overwrites_a_torn_write() {
    let mut fixture = JournalFixture::new();
    fixture.segments.get_mut(&SegmentId::new(1)).unwrap()[2000] = 1;
    let encoder = Encoder::resume(&fixture.recover(), SEGMENT_BYTES);
    // The mark, the zeros behind it, and the record that replaces the mark.
    assert_eq!(JournalFixture::starting(encoder).writes(), 3);
}
