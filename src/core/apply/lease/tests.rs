//! Tests of the log entries that grant, revoke and checkpoint leases.

use fated_proto::{
    etcdserverpb::PutRequest,
    fated::command::{Command, LeaseRemaining, command::Body},
};
use prost::Message;

use super::*;
use crate::{
    apply::read_limits::Callers,
    backend::Memory,
    kernel::{ApiError, EntryId, Response, Term},
    raft::{Entry, EntryKind},
};

fn next_entry(machine: &StateMachine<Memory>, body: Body) -> Entry {
    let command = Command {
        body: Some(body),
        ..Command::default()
    };
    Entry {
        id: EntryId::new(Term::new(1), machine.applied_index().next()),
        kind: EntryKind::Normal,
        data: command.encode_to_vec().into(),
    }
}

fn apply(machine: &mut StateMachine<Memory>, body: Body) -> AppliedEntry {
    let entry = next_entry(machine, body);
    machine.apply(&entry, Instant::ZERO).unwrap()
}

/// Returns a state with the leases 1 and 2, granted at these indexes and with two keys each.
fn two_leases() -> StateMachine<Memory> {
    let mut machine = StateMachine::load(Memory::default(), 1).unwrap();
    for id in [1, 2] {
        let applied = apply(
            &mut machine,
            Body::LeaseGrant(LeaseGrantRequest { id, ttl: 9 }),
        );
        assert!(matches!(applied.result, Ok(Response::LeaseGrant(it)) if it.header.is_some()));
        assert_eq!(applied.notices, [Notice::Leases]);
    }
    for (key, lease) in [("a", 1), ("b", 1), ("c", 2), ("d", 2)] {
        let put = PutRequest {
            key: key.into(),
            lease,
            ..PutRequest::default()
        };
        apply(&mut machine, Body::Put(put));
    }
    machine
}

/// Returns a revocation. With indexes of grants, it is one for expired leases.
fn revoke(ids: &[i64], grant_indexes: &[u64]) -> Body {
    Body::LeaseRevoke(LeaseRevoke {
        ids: ids.to_vec(),
        expired: !grant_indexes.is_empty(),
        grant_indexes: grant_indexes.to_vec(),
    })
}

#[test]
fn each_revoked_lease_deletes_its_keys_in_one_revision() {
    for grant_indexes in [&[][..], &[1, 2]] {
        let applied = apply(&mut two_leases(), revoke(&[1, 2], grant_indexes));
        let events: Vec<_> = applied
            .revisions
            .iter()
            .map(|(at, all)| (*at, all.len()))
            .collect();
        assert_eq!(events, [(6, 2), (7, 2)]);
        assert_eq!(applied.notices, [Notice::Leases]);
        assert!(matches!(applied.result, Ok(Response::LeaseRevoke(it)) if it.header.is_some()));
    }
}

#[test]
fn an_expiry_of_several_leases_keeps_the_limit_of_a_slice() {
    let mut machine = two_leases();
    let entry = next_entry(&machine, revoke(&[1, 2], &[1, 2]));
    for keys_left in [3, 2, 1, 0] {
        let applied = machine.apply_for(&entry, Instant::ZERO, &mut Callers::new(None), 1);
        machine.drop_divided_events(&mut applied.unwrap().revisions);
        assert_eq!(machine.lessor().keys_len(), keys_left);
    }
    assert!(!machine.has_unfinished_entry() && machine.lessor().is_empty());
}

#[test]
fn an_expiry_skips_what_a_client_gets_an_error_for() {
    let mut machine = two_leases();
    assert_eq!(
        apply(&mut machine, revoke(&[3], &[])).result,
        Err(ApiError::LeaseNotFound)
    );
    assert!(apply(&mut machine, revoke(&[3, 1], &[3, 9])).result.is_ok());
    assert_eq!(machine.lessor().len(), 2);
}

#[test]
fn a_checkpoint_records_all_its_leases() {
    let mut machine = two_leases();
    let remaining = |id: i64| LeaseRemaining {
        id,
        remaining_ms: 500,
        grant_index: id.cast_unsigned(),
    };
    let leases = vec![remaining(1), remaining(2)];
    let applied = apply(
        &mut machine,
        Body::LeaseCheckpoint(LeaseCheckpoint { leases }),
    );
    assert_eq!(applied.notices, [Notice::Leases]);
    assert_eq!(machine.lessor().checkpointed_ms(LeaseId::new(2)), Some(500));
}
