//! Tests of the order of an installation, and of the state and the mail after it.

use fated_proto::{
    etcdserverpb::{
        AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, PutRequest,
        alarm_request::AlarmAction,
    },
    fated::command::{Command, command::Body},
};
use prost::Message;

use super::*;
use crate::{
    apply::StateMachine,
    backend::{Bucket, Memory},
    kernel::{
        BackendSize, CallId, DiskError, DiskErrorKind, DiskOutcome, EntryId, Instant, LogIndex,
        Outbox, ReadOp, Term, Ticket,
    },
    mvcc::SliceLimits,
    node::{
        NodeConfig,
        mail::{ApplierInput, PeersInput},
    },
    raft::{EntryKind, SnapshotMeta},
};

const NOW: Instant = Instant::from_nanos(1_000);
/// Last entry of the snapshot.
const LAST: LogIndex = LogIndex::new(3);
const TERM: Term = Term::new(2);

fn entry(index: u64, body: Body) -> Entry {
    let command = Command {
        body: Some(body),
        ..Command::default()
    };
    Entry {
        id: EntryId::new(TERM, LogIndex::new(index)),
        kind: EntryKind::Normal,
        data: command.encode_to_vec().into(),
    }
}

fn put(index: u64) -> Entry {
    let put = PutRequest {
        key: "a".into(),
        ..PutRequest::default()
    };
    entry(index, Body::Put(put))
}

/// Returns the tickets of the installations among the effects.
fn installations(outbox: &Outbox<Mail>) -> Vec<Ticket> {
    let ticket = |effect: &Effect| match effect {
        Effect::Disk {
            ticket,
            op: DiskOp::StageInstall { .. },
        } => Some(*ticket),
        _ => None,
    };
    outbox.effects.iter().filter_map(ticket).collect()
}

fn removal_ticket(outbox: &Outbox<Mail>) -> Option<Ticket> {
    outbox.effects.iter().find_map(|effect| match effect {
        Effect::Disk {
            ticket,
            op: DiskOp::RemoveReplaced,
        } => Some(*ticket),
        _ => None,
    })
}

fn removes_replaced_file(outbox: &Outbox<Mail>) -> bool {
    removal_ticket(outbox).is_some()
}

/// An applier with an empty store.
struct ApplierFixture {
    applier: Applier<Memory>,
    backend: Memory,
}

impl ApplierFixture {
    fn new() -> Self {
        let backend = Memory::default();
        let machine = StateMachine::load(backend.clone(), 1).unwrap();
        let applier = Applier::new(machine, BackendSize::default(), &NodeConfig::default());
        Self { applier, backend }
    }

    fn input(&mut self, input: ApplierInput) -> Outbox<Mail> {
        Outbox::of(NOW, |cx| self.applier.on_input(input, cx))
    }

    fn request_installation(&mut self) -> Outbox<Mail> {
        let meta = SnapshotMeta {
            id: EntryId::new(TERM, LAST),
            ..SnapshotMeta::default()
        };
        let id = SnapshotId::new(7);
        self.input(ApplierInput::Install { id, meta })
    }

    /// Gives the backend two puts and `last`, and reports the installation as done.
    fn finish(&mut self, ticket: Ticket, last: Entry, size: BackendSize) -> Outbox<Mail> {
        let mut sender = StateMachine::load(self.backend.clone(), 1).unwrap();
        for entry in [put(1), put(2), last] {
            sender.apply(&entry, NOW).unwrap();
        }
        sender.commit_now().unwrap();
        let outcome = Ok(DiskOutcome::Backend(size));
        self.input(ApplierInput::Done { ticket, outcome })
    }

    fn install(&mut self, last: Entry, size: BackendSize) -> Outbox<Mail> {
        let ticket = installations(&self.request_installation())[0];
        self.finish(ticket, last, size)
    }
}

#[test]
fn an_installation_waits_for_commits_and_parts_of_a_defragmentation() {
    let call = CallId::new(1);
    for work in [
        ApplierInput::Apply(vec![put(1)]),
        ApplierInput::Defragment { call },
    ] {
        let mut fixture = ApplierFixture::new();
        fixture.input(work);
        assert_eq!(installations(&fixture.request_installation()), []);
    }
}

#[test]
fn an_installation_starts_once() {
    let mut fixture = ApplierFixture::new();
    assert_eq!(installations(&fixture.request_installation()).len(), 1);
    let outbox = Outbox::of(NOW, |cx| fixture.applier.maybe_install(cx));
    assert_eq!(installations(&outbox), []);
}

/// Goal: a snapshot that is opened behind a queued installation announces the installed position.
#[test]
fn a_queued_installation_sets_the_position_of_later_snapshots() {
    let mut fixture = ApplierFixture::new();
    fixture.request_installation();
    assert_eq!(fixture.applier.queued_meta().id, EntryId::new(TERM, LAST));
}

#[test]
fn all_actors_are_informed_of_an_installation() {
    let outbox = ApplierFixture::new().install(put(3), BackendSize::default());
    let mut names = Vec::new();
    for mail in &outbox.mail {
        // An empty list of deferred entries is applied last, and reports the index again.
        let name = match mail {
            Mail::Integrity(IntegrityInput::Installed { index: LAST, .. }) => "integrity",
            Mail::Consensus(ConsensusInput::Applied { index: LAST }) => "consensus",
            Mail::Snapshots(SnapshotsInput::Installed { snapshot }) if snapshot.get() == 7 => {
                "snapshots"
            }
            Mail::Tokens(TokensInput::Installed) => "tokens",
            Mail::Frontend(FrontendInput::Term(TERM)) => "frontend",
            Mail::Peers(PeersInput::Members { .. }) => "peers",
            _ => continue,
        };
        names.push(name);
    }
    assert_eq!(
        names.join(" "),
        "integrity consensus snapshots tokens frontend peers consensus"
    );
    assert!(removes_replaced_file(&outbox));
}

#[test]
fn an_installation_restarts_the_counts_of_the_log() {
    let mut fixture = ApplierFixture::new();
    fixture.applier.log_bytes.applied(LogIndex::new(1), 1 << 40);
    fixture.install(put(3), BackendSize::default());
    let applier = &fixture.applier;
    assert_eq!((applier.snapshot_at, applier.committed_revision), (LAST, 4));
    assert!(!applier.log_bytes.is_due());
    assert_eq!(applier.compaction_at, None);
}

#[test]
fn the_replaced_file_is_removed_again_after_its_last_read() {
    let mut fixture = ApplierFixture::new();
    let mut ticket = None;
    Outbox::of(NOW, |cx| {
        ticket = Some(fixture.applier.submit_read(ReadOp::HashBuckets, cx))
    });
    fixture.install(put(3), BackendSize::default());
    let (ticket, outcome) = (
        ticket.unwrap(),
        Err(DiskError::new(DiskErrorKind::Io, "closed")),
    );
    let outbox = fixture.input(ApplierInput::Done { ticket, outcome });
    assert!(removes_replaced_file(&outbox));
}

/// Goal: a member never holds two indexes. Method: a damaged record stops the load of the new one.
#[test]
fn the_old_index_is_freed_before_the_new_one_is_loaded() {
    let mut machine = StateMachine::load(Memory::default(), 1).unwrap();
    machine.apply(&put(1), NOW).unwrap();
    machine.view.put(Bucket::Key, "damaged".into(), "v".into());
    machine.commit_now().unwrap();
    assert!(machine.reload().is_err());
    assert!(machine.store().meta(b"a").is_none());
}

#[test]
fn a_compaction_in_the_snapshot_is_continued() {
    let mut fixture = ApplierFixture::new();
    let compaction = CompactionRequest {
        revision: 3,
        physical: false,
    };
    fixture.install(entry(3, Body::Compact(compaction)), BackendSize::default());
    assert_eq!(fixture.applier.compaction_at, Some(NOW));
}

/// Goal: a compaction that has ended in the snapshot completes its calls, and requires a
/// defragmentation during the NOSPACE alarm.
#[test]
fn a_finished_compaction_in_the_snapshot_takes_effect() {
    let mut fixture = ApplierFixture::new();
    let ticket = installations(&fixture.request_installation())[0];
    let compaction = Body::Compact(CompactionRequest {
        revision: 1,
        physical: true,
    });
    let alarm = Body::Alarm(AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: 1,
        alarm: AlarmType::Nospace as i32,
    });
    let mut sender = StateMachine::load(fixture.backend.clone(), 1).unwrap();
    for entry in [put(1), entry(2, compaction), entry(3, alarm)] {
        sender.apply(&entry, NOW).unwrap();
    }
    while sender.store().compaction_running() {
        let (records, quarters) = (100, 100);
        sender.compact_slice(SliceLimits { records, quarters });
    }
    sender.commit_now().unwrap();
    let outcome = Ok(DiskOutcome::Backend(BackendSize::default()));
    let outbox = fixture.input(ApplierInput::Done { ticket, outcome });
    assert!(outbox.mail.iter().any(|mail| matches!(
        mail,
        Mail::Frontend(FrontendInput::CompactionDone {
            revision: 1,
            current: 2
        })
    )));
    assert!(fixture.applier.defragmentation.deadline().is_some());
}

/// Goal: the end of a compaction is reported with its batch, whether the next one is still running
/// or has ended in the following batch.
#[test]
fn a_later_compaction_does_not_delay_the_end_of_an_earlier_one() {
    let compact = |index: u64, revision: i64| {
        let physical = true;
        let request = CompactionRequest { revision, physical };
        entry(index, Body::Compact(request))
    };
    let finish = |applier: &mut Applier<Memory>, revision: i64| {
        while applier.machine.store().compaction_finished() < revision {
            let now = applier.slice_at().unwrap();
            Outbox::of(now, |cx| applier.compaction_slice(cx).unwrap());
        }
    };
    for finished in [2, 3] {
        let mut fixture = ApplierFixture::new();
        let entries = vec![put(1), put(2), compact(3, 2), compact(4, 3)];
        fixture.input(ApplierInput::Apply(entries));
        let applier = &mut fixture.applier;
        finish(applier, 2);
        Outbox::of(NOW, |cx| applier.cut(cx));
        finish(applier, finished);
        let commit = applier.commits.pop_front().unwrap();
        let outbox = Outbox::of(NOW, |cx| applier.after_commit(commit, cx));
        assert!(outbox.mail.iter().any(|mail| matches!(
            mail,
            Mail::Frontend(FrontendInput::CompactionDone { revision: 2, .. })
        )));
    }
}

#[test]
fn a_wasteful_snapshot_is_defragmented() {
    let mut fixture = ApplierFixture::new();
    let size = BackendSize {
        file_bytes: 1 << 40,
        ..BackendSize::default()
    };
    fixture.install(put(3), size);
    assert!(fixture.applier.defragmentation.deadline().is_some());
}

/// Goal: a call during a defragmentation succeeds with it, or with the next one if the file is
/// still too large. That one starts only after the replaced file is removed.
#[test]
fn concurrent_calls_share_a_defragmentation() {
    let part = |effect: &Effect| match effect {
        Effect::Disk {
            ticket,
            op: DiskOp::Defragment { .. },
        } => Some(*ticket),
        _ => None,
    };
    let success = |mail: &Mail| match mail {
        Mail::Frontend(FrontendInput::Answer {
            call,
            result: Ok(_),
        }) => Some(call.get()),
        _ => None,
    };
    for (file_bytes, expected) in [
        (1, vec![vec![1, 2, 3]]),
        (1 << 40, vec![vec![1], vec![2, 3]]),
    ] {
        let mut fixture = ApplierFixture::new();
        let calls = [1, 2, 3].map(CallId::new);
        let [mut outbox, ..] = calls.map(|call| fixture.input(ApplierInput::Defragment { call }));
        let size = BackendSize {
            file_bytes,
            ..BackendSize::default()
        };
        for answered in expected {
            let ticket = outbox.effects.iter().find_map(part).unwrap();
            let outcome = Ok(DiskOutcome::Backend(size));
            outbox = fixture.input(ApplierInput::Done { ticket, outcome });
            assert_eq!(
                Vec::from_iter(outbox.mail.iter().filter_map(success)),
                answered
            );
            assert_eq!(outbox.effects.iter().find_map(part), None);
            let deadline = fixture.applier.defragmentation.deadline();
            assert!(deadline.is_none_or(|due| due > NOW));
            let (ticket, outcome) = (removal_ticket(&outbox).unwrap(), Ok(DiskOutcome::Done));
            fixture.input(ApplierInput::Done { ticket, outcome });
            outbox = Outbox::of(NOW, |cx| fixture.applier.continue_defragmentation(cx));
        }
        assert!(!fixture.applier.defragmentation.is_running());
    }
}

#[test]
fn only_deferred_entries_after_the_snapshot_are_applied() {
    let mut fixture = ApplierFixture::new();
    let ticket = installations(&fixture.request_installation())[0];
    fixture.input(ApplierInput::Apply((2..=4).map(put).collect()));
    fixture.finish(ticket, put(3), BackendSize::default());
    assert_eq!(fixture.applier.machine().store().revision(), 5);
    assert_eq!(fixture.applier.unapplied_bytes, 0);
}

/// Goal: entries behind an installation or a deletion share one limit with the uncommitted batches.
#[test]
fn waiting_entries_count_towards_the_backlog() {
    const KEYS: u64 = 2000;
    let large = |index: u64| {
        let put = PutRequest {
            key: format!("k{index}").into(),
            value: vec![0; 1000].into(),
            ..PutRequest::default()
        };
        entry(index, Body::Put(put))
    };
    for is_installing in [true, false] {
        let mut fixture = ApplierFixture::new();
        fixture.input(ApplierInput::Apply((1..=KEYS).map(large).collect()));
        if is_installing {
            fixture.request_installation();
        } else {
            let deletion = Body::DeleteRange(DeleteRangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                prev_kv: false,
            });
            fixture.input(ApplierInput::Apply(vec![entry(KEYS + 1, deletion)]));
        }
        let overlay_bytes = fixture.applier.machine.view().overlay_bytes();
        fixture.applier.settings.overlay_bytes_max = overlay_bytes + 1500;
        for (index, is_backlogged) in [(KEYS + 2, false), (KEYS + 3, true)] {
            fixture.input(ApplierInput::Apply(vec![large(index)]));
            assert_eq!(fixture.applier.is_backlogged(), is_backlogged);
        }
        while fixture.applier.is_paused() {
            Outbox::of(NOW, |cx| fixture.applier.resume(cx));
        }
        assert_eq!(fixture.applier.unapplied_bytes > 0, is_installing);
    }
}
