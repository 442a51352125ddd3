//! Tests of alarms through the log: rejected writes, permission to clear, and state after a
//! restart.

use fated_proto::{
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp,
        TxnRequest, request_op::Request as Operation,
    },
    fated::command::{Command, LeaseRevoke, command::Body},
};
use prost::Message;

use super::*;
use crate::{
    backend::Memory,
    kernel::{ApiError, EntryId, Instant, LogIndex, Response, Term},
    raft::{Entry, EntryKind},
};

const NOSPACE: AlarmType = AlarmType::Nospace;

struct AlarmFixture {
    machine: StateMachine<Memory>,
}

impl AlarmFixture {
    fn new() -> Self {
        let machine = StateMachine::load(Memory::default(), 1).expect("an empty store loads");
        Self { machine }
    }

    fn apply(&mut self, request_id: u64, body: Body) -> Result<Response, ApiError> {
        let command = Command {
            request_id,
            body: Some(body),
            ..Command::default()
        };
        let index = LogIndex::new(self.machine.applied_index().get() + 1);
        let entry = Entry {
            id: EntryId::new(Term::new(1), index),
            kind: EntryKind::Normal,
            data: command.encode_to_vec().into(),
        };
        let applied = self.machine.apply(&entry, Instant::ZERO);
        applied.expect("memory never fails").result
    }

    fn alarm(&mut self, by: u64, action: AlarmAction, member_id: u64, alarm: i32) -> Vec<u64> {
        let request = AlarmRequest {
            action: action as i32,
            member_id,
            alarm,
        };
        match self.apply(by, Body::Alarm(request)) {
            Ok(Response::Alarm(response)) => {
                assert!(response.alarms.iter().all(|one| one.alarm == alarm));
                response.alarms.iter().map(|one| one.member_id).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    fn reload(&mut self) {
        self.machine.commit_now().expect("memory never fails");
        let before = self.machine.alarms().clone();
        self.machine.reload().expect("memory never fails");
        assert_eq!(self.machine.alarms(), &before, "alarms survive a restart");
    }
}

fn put() -> PutRequest {
    PutRequest {
        key: "k".into(),
        ..Default::default()
    }
}

fn txn(operation: Operation) -> Body {
    Body::Txn(TxnRequest {
        failure: vec![RequestOp {
            request: Some(operation),
        }],
        ..Default::default()
    })
}

/// Returns every kind of write, with true if it can increase the size of the store.
fn writes() -> Vec<(Body, bool)> {
    let delete = DeleteRangeRequest {
        key: "k".into(),
        ..Default::default()
    };
    let grant = LeaseGrantRequest { ttl: 5, id: 7 };
    let revoke = LeaseRevoke {
        ids: vec![7],
        ..Default::default()
    };
    vec![
        (Body::Put(put()), true),
        (txn(Operation::RequestPut(put())), true),
        (Body::LeaseGrant(grant), true),
        (Body::DeleteRange(delete.clone()), false),
        (txn(Operation::RequestDeleteRange(delete)), false),
        (Body::LeaseRevoke(revoke), false),
        (Body::Compact(CompactionRequest::default()), false),
    ]
}

/// Goal: NOSPACE rejects only writes that can grow the store, and CORRUPT rejects every write. Both
/// apply until the last alarm of their kind is cleared.
#[test]
fn alarms_reject_growing_or_all_writes() {
    let kinds = [
        (NOSPACE, ApiError::NoSpace),
        (AlarmType::Corrupt, ApiError::Corrupt),
    ];
    for (kind, error) in kinds {
        let mut log = AlarmFixture::new();
        for member in [1, 2] {
            log.alarm(9, AlarmAction::Activate, member, kind as i32);
        }
        log.alarm(9, AlarmAction::Deactivate, 1, kind as i32);
        log.reload();
        for (body, grows) in writes() {
            let stopped = grows || kind == AlarmType::Corrupt;
            let result = log.apply(9, body.clone());
            assert_eq!(result == Err(error), stopped, "{kind:?}: {body:?}");
        }
        log.alarm(9, AlarmAction::Deactivate, 2, kind as i32);
        for (body, _) in writes() {
            let result = log.apply(9, body.clone());
            assert_ne!(result, Err(error), "{kind:?}: {body:?}");
        }
    }
}

/// Goal: only a client can clear an alarm that a client raised. Both clients and members can clear
/// an alarm that a member raised.
#[test]
fn members_clear_only_alarms_of_members() {
    let kind = NOSPACE as i32;
    let (activate, deactivate) = (AlarmAction::Activate, AlarmAction::Deactivate);
    let mut log = AlarmFixture::new();
    assert_eq!(log.alarm(9, activate, 1, kind), [1]);
    assert_eq!(
        log.alarm(0, activate, 1, kind),
        [1],
        "the alarm is already raised"
    );
    assert_eq!(log.alarm(0, activate, 2, kind), [2]);
    assert_eq!(log.alarm(9, activate, 2, kind), [2]);
    let own: Vec<_> = log
        .machine
        .alarms()
        .by_members(NOSPACE)
        .into_iter()
        .collect();
    assert_eq!(own, [MemberId::new(2)]);
    log.reload();
    assert!(log.alarm(0, deactivate, 1, kind).is_empty());
    assert_eq!(log.alarm(0, deactivate, 2, kind), [2]);
    assert!(
        log.alarm(9, deactivate, 2, kind).is_empty(),
        "the alarm is already cleared"
    );
    assert_eq!(log.alarm(9, deactivate, 1, kind), [1]);
    assert_eq!(log.machine.alarms(), &Alarms::default());
}

/// Goal: member zero selects all members in a deactivate request, kind zero selects all kinds only
/// in a list, and unknown kinds are stored like any other.
#[test]
fn member_zero_selects_all_members() {
    let mut log = AlarmFixture::new();
    let (activate, deactivate) = (AlarmAction::Activate, AlarmAction::Deactivate);
    assert!(log.alarm(9, activate, 1, 0).is_empty());
    for (member, kind) in [(1, 1), (2, 1), (3, 2), (4, 77)] {
        assert_eq!(log.alarm(9, activate, member, kind), [member]);
    }
    assert_eq!(log.machine.alarms().list(0).len(), 4);
    assert_eq!(log.machine.alarms().list(77).len(), 1);
    assert!(log.alarm(9, deactivate, 0, 0).is_empty());
    assert_eq!(log.alarm(9, deactivate, 0, 1), [1, 2]);
    assert_eq!(log.alarm(9, AlarmAction::Get, 0, 2), [3]);
    assert_eq!(log.alarm(9, deactivate, 4, 77), [4]);
}
