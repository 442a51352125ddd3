//! Goal: after any history of batches, truncations, snapshot records, segment changes, removals and
//! crashes, recovery returns the content of a simple model. Method: random steps on both. A crash
//! leaves any subset of the sectors of the pending write, and a removal leaves any subset of the
//! old files.

use std::mem;

use proptest::prelude::*;

use super::disk::{CLUSTER, MEMBER, TestDisk, entry, hard_state, id, snapshot};
use crate::{
    kernel::{EntryId, LogIndex},
    raft::{Entry, EntryKind, HardState, SnapshotMeta},
    wal::{Encoder, Format, Record, RecoveredLog, Recovery, SECTOR_BYTES, SegmentWrite, frame},
};

const SEGMENT_BYTES: u64 = 4096;

/// Random step. The numbers select among the operations that are valid at that point.
#[derive(Clone, Debug)]
enum WalStep {
    Append { count: u64, bytes: usize },
    Overwrite { back: u64, bytes: usize },
    HardState { commit: u64, vote: u64 },
    SnapshotInside { index: u64 },
    ReplacingSnapshot { forward: u64 },
    Users { entry: bool },
    Writers,
    Flush,
    Remove { keep_after: u64, survive: u64 },
    Crash { whole: usize, sectors: u64 },
}

fn step() -> impl Strategy<Value = WalStep> {
    let bytes = || prop_oneof![9 => 0_usize..700, 1 => 3000_usize..9000];
    prop_oneof![
        6 => (1_u64..6, bytes()).prop_map(|(count, bytes)| WalStep::Append { count, bytes }),
        2 => (0_u64..8, bytes()).prop_map(|(back, bytes)| WalStep::Overwrite { back, bytes }),
        3 => (any::<u64>(), 0_u64..4)
            .prop_map(|(commit, vote)| WalStep::HardState { commit, vote }),
        2 => any::<u64>().prop_map(|index| WalStep::SnapshotInside { index }),
        1 => (0_u64..9).prop_map(|forward| WalStep::ReplacingSnapshot { forward }),
        1 => any::<bool>().prop_map(|entry| WalStep::Users { entry }),
        1 => Just(WalStep::Writers),
        5 => Just(WalStep::Flush),
        2 => (any::<u64>(), any::<u64>())
            .prop_map(|(keep_after, survive)| WalStep::Remove { keep_after, survive }),
        2 => (0_usize..3, prop_oneof![any::<u64>(), Just(0), Just(u64::MAX)])
            .prop_map(|(whole, sectors)| WalStep::Crash { whole, sectors }),
    ]
}

/// Simple model of the log: all entries since the last snapshot that replaced it.
#[derive(Clone, Default, Debug)]
struct WalModel {
    base: EntryId,
    entries: Vec<Entry>,
    hard_state: HardState,
    snapshot: Option<SnapshotMeta>,
    format: Format,
}

impl WalModel {
    fn last(&self) -> EntryId {
        self.entries.last().map_or(self.base, |entry| entry.id)
    }

    fn id_at(&self, index: u64) -> EntryId {
        let mut ids = self.entries.iter().map(|entry| entry.id);
        ids.find(|id| id.index.get() == index).unwrap_or(self.base)
    }

    fn committed(&self) -> u64 {
        let snapshot = self
            .snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.id.index.get());
        self.hard_state.commit.get().max(snapshot)
    }

    /// Returns the expected state after a restart.
    fn restarted(&self) -> Self {
        let mut state = self.hard_state;
        if self.last().term > state.term {
            state = HardState {
                term: self.last().term,
                vote: None,
                ..state
            };
        }
        state.commit = LogIndex::new(self.committed());
        Self {
            hard_state: state,
            ..self.clone()
        }
    }

    /// Returns true if recovery returned this log. Older entries may have been removed with their
    /// segments.
    fn matches(&self, recovered: &RecoveredLog) -> bool {
        let expected = self.restarted();
        let kept = self.entries.len().saturating_sub(recovered.entries.len());
        let first = self.entries[..kept]
            .last()
            .map_or(self.base, |entry| entry.id);
        recovered.hard_state == expected.hard_state
            && recovered.snapshot == self.snapshot.clone().unwrap_or_default()
            && recovered.entries == self.entries[kept..]
            && recovered.first == first
            && recovered.resume.outline.format() == expected.format
    }
}

struct WalFixture {
    disk: TestDisk,
    encoder: Encoder,
    model: WalModel,
    /// Model at the last durable batch and after each later record.
    candidates: Vec<WalModel>,
    term: u64,
    /// Highest `keep_after` for which segments were removed.
    given_up: u64,
}

impl WalFixture {
    fn new() -> Self {
        Self {
            disk: TestDisk::default(),
            encoder: Encoder::create(CLUSTER, MEMBER, SEGMENT_BYTES),
            model: WalModel::default(),
            candidates: vec![WalModel::default()],
            term: 1,
            given_up: 0,
        }
    }

    fn take(&mut self, step: &WalStep) {
        let (last, committed) = (self.model.last().index.get(), self.model.committed());
        match *step {
            WalStep::Append { count, bytes } => self.append_from(last + 1, count, bytes),
            WalStep::Overwrite { back, bytes } => {
                self.term += 1;
                self.append_from((last + 1).saturating_sub(back).max(committed + 1), 1, bytes);
            }
            WalStep::HardState { commit, vote } => {
                let commit = committed + commit % (last - committed + 1);
                self.term += 1;
                let state = hard_state(self.term, vote, commit);
                self.record(Record::HardState(&state));
            }
            WalStep::SnapshotInside { index } => {
                let index = committed + index % (last - committed + 1);
                let at = self.model.id_at(index);
                let older = self
                    .model
                    .snapshot
                    .as_ref()
                    .map_or(EntryId::ZERO, |snapshot| snapshot.id);
                if at.index > older.index {
                    self.record(Record::Snapshot(&snapshot(at.term.get(), at.index.get())));
                }
            }
            WalStep::ReplacingSnapshot { forward } => {
                self.term += 1;
                self.record(Record::Snapshot(&snapshot(
                    self.term,
                    committed + 1 + forward,
                )));
            }
            WalStep::Users { entry: true } => {
                let kind = EntryKind::Auth;
                self.record(Record::Entry(&Entry {
                    kind,
                    ..entry(self.term, last + 1, "")
                }));
            }
            WalStep::Users { entry: false } => self.record(Record::Format(Format::Users)),
            WalStep::Writers => self.record(Record::Format(Format::Writers)),
            WalStep::Flush => self.flush(),
            WalStep::Remove {
                keep_after,
                survive,
            } => self.remove(keep_after % (last + 1), survive),
            WalStep::Crash { whole, sectors } => self.crash(whole, sectors),
        }
        self.encoder.check();
    }

    fn append_from(&mut self, from: u64, count: u64, bytes: usize) {
        for index in from..from + count {
            let data = vec![(index % 251) as u8; bytes];
            self.record(Record::Entry(&entry(self.term, index, data)));
        }
    }

    fn record(&mut self, record: Record<'_>) {
        let bytes = record.encoded_bytes();
        while let Some(prepare) = self.encoder.take_prepare(bytes) {
            let bytes = vec![0; prepare.bytes as usize];
            if let Some(old) = self.disk.0.insert(prepare.segment, bytes) {
                let first = frame::read(&old, prepare.segment, 0, None);
                let used = matches!(first, frame::FrameRead::Write { .. });
                assert!(!used, "a segment in use was recreated");
            }
            self.encoder.on_prepared(prepare.segment);
        }
        assert!(self.encoder.has_space(bytes));
        self.encoder.append(record);
        match record {
            Record::Entry(entry) => {
                self.model
                    .entries
                    .retain(|old| old.id.index < entry.id.index);
                self.model.entries.push(entry.clone());
                if entry.kind == EntryKind::Auth {
                    self.model.format = self.model.format.max(Format::Users);
                }
            }
            Record::HardState(state) | Record::Amnesia(state, _) => self.model.hard_state = *state,
            Record::Format(format) => self.model.format = self.model.format.max(format),
            Record::Snapshot(snapshot) => {
                let inside = self.model.id_at(snapshot.id.index.get()) == snapshot.id;
                if !inside {
                    self.model.base = snapshot.id;
                    self.model.entries.clear();
                }
                self.model.snapshot = Some(snapshot.clone());
            }
        }
        self.candidates.push(self.model.clone());
    }

    fn flush(&mut self) {
        let writes = self.encoder.take_writes();
        writes.iter().for_each(|write| self.disk.write(write));
        if !writes.is_empty() {
            self.encoder.on_durable();
        }
        self.candidates = vec![self.model.clone()];
    }

    fn remove(&mut self, keep_after: u64, survive: u64) {
        if let Some(stays) = self.encoder.take_removable(LogIndex::new(keep_after)) {
            self.given_up = self.given_up.max(keep_after);
            let mut number = 0;
            self.disk.0.retain(|segment, _| {
                number += 1;
                *segment >= stays || survive & (1 << (number % 64)) != 0
            });
        }
    }

    /// Simulates a crash after the first `whole` writes of the batch and a subset of the sectors of
    /// the next one.
    fn crash(&mut self, whole: usize, sectors: u64) {
        let writes = self.encoder.take_writes();
        writes
            .iter()
            .take(whole)
            .for_each(|write| self.disk.write(write));
        if let Some(write) = writes.get(whole) {
            for (number, part) in write.bytes.chunks(SECTOR_BYTES as usize).enumerate() {
                if sectors & (1 << (number % 64)) != 0 {
                    self.disk.write(&SegmentWrite {
                        segment: write.segment,
                        offset: write.offset + number as u64 * SECTOR_BYTES,
                        bytes: write.bytes.slice_ref(part),
                    });
                }
            }
        }
        let everything =
            whole >= writes.len() || (whole + 1 == writes.len() && sectors == u64::MAX);
        self.restart(everything);
    }

    fn restart(&mut self, everything: bool) {
        let mut recovery = Recovery::new();
        for (segment, bytes) in &self.disk.0 {
            recovery
                .feed(*segment, bytes)
                .expect("recovery succeeds after a crash");
        }
        let backend = recovery
            .snapshot()
            .map_or(EntryId::ZERO, |snapshot| snapshot.id);
        let recovered = recovery
            .finish(backend)
            .expect("recovery succeeds after a crash");
        let Some(recovered) = recovered else {
            assert_eq!(
                self.candidates[0].last(),
                EntryId::ZERO,
                "a durable log vanished"
            );
            let disk = mem::take(&mut self.disk);
            *self = Self {
                disk,
                ..Self::new()
            };
            return;
        };
        if everything {
            self.candidates.drain(..self.candidates.len() - 1);
        }
        let found = self
            .candidates
            .iter()
            .find(|model| model.matches(&recovered));
        let model =
            found.unwrap_or_else(|| panic!("{recovered:?} is not in {:?}", self.candidates));
        let bound = self.given_up.max(model.base.index.get());
        assert!(
            recovered.first.index.get() <= bound,
            "retained entries are missing"
        );
        self.model = model.restarted();
        self.candidates = vec![self.model.clone()];
        self.encoder = Encoder::resume(&recovered, SEGMENT_BYTES);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn recovery_equals_the_model_log(steps in prop::collection::vec(step(), 1..80)) {
        let mut world = WalFixture::new();
        steps.iter().for_each(|step| world.take(step));
        world.flush();
        world.restart(true);
        world.take(&WalStep::Append { count: 3, bytes: 100 });
        world.flush();
        world.restart(true);
    }
}

/// Goal: segments are removed only after a durable snapshot record covers them. Method: one long
/// history with fixed steps that checks the result of each.
#[test]
fn segments_are_removed_after_a_durable_snapshot() {
    let mut world = WalFixture::new();
    for _ in 0..30 {
        world.take(&WalStep::Append {
            count: 1,
            bytes: 900,
        });
        world.flush();
    }
    assert!(world.disk.0.len() > 8);
    world.remove(30, 0);
    assert!(
        world.disk.0.len() > 8,
        "nothing is removable without a snapshot"
    );
    world.record(Record::Snapshot(&snapshot(1, 20)));
    world.remove(30, 0);
    assert!(
        world.disk.0.len() > 8,
        "a snapshot counts once it is durable"
    );
    world.flush();
    world.remove(30, 0);
    let first = world
        .disk
        .recover(id(1, 20))
        .unwrap()
        .unwrap()
        .first
        .index
        .get();
    assert!((17..=20).contains(&first), "{first}");
    world.restart(true);
}

#[test]
fn an_overwrite_of_removed_segments_is_recovered() {
    let mut world = WalFixture::new();
    world.take(&WalStep::Append {
        count: 10,
        bytes: 900,
    });
    world.flush();
    // The next segment begins after the last entry and then overwrites the last four entries of an
    // earlier segment.
    let last = world.model.last().index.get();
    while world.encoder.position().offset + SECTOR_BYTES < SEGMENT_BYTES {
        world.record(Record::HardState(&hard_state(1, 0, 0)));
        world.flush();
    }
    let old = world.encoder.position().segment;
    world.term = 2;
    world.append_from(last - 3, 6, 700);
    world.flush();
    world.record(Record::Snapshot(&snapshot(2, last + 1)));
    world.flush();
    world.remove(last, 0);
    assert!(!world.disk.0.contains_key(&old), "the old entries are gone");
    let recovered = world.disk.recover(id(2, last + 1)).unwrap().unwrap();
    assert_eq!(recovered.first, id(2, last - 3));
    world.restart(true);
    assert_eq!(world.model.last(), id(2, last + 2));
}
