//! Compares entries that are applied in slices with entries that are applied at once.

use std::sync::mpsc::{Receiver, Sender, channel};

use fated_proto::{
    etcdserverpb::{
        Compare, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        request_op::Request,
    },
    fated::command::{Command, command::Body},
};
use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::{
    apply::read_limits::Callers,
    backend::{Bucket, Memory, WriteObserver},
    kernel::{EntryId, Instant, LeaseId, LogIndex, Term},
    raft::{Entry, EntryKind},
    watch::History,
};

const KEYS: u8 = 12;
const LEASES: i64 = 3;

fn put(key: u8, lease: i64) -> PutRequest {
    PutRequest {
        key: vec![b'a' + key].into(),
        value: vec![b'v'; if key == 5 { 4096 } else { 1 }].into(),
        lease,
        ..PutRequest::default()
    }
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        ..RangeRequest::default()
    }
}

fn deletions() -> impl Strategy<Value = DeleteRangeRequest> {
    (0..KEYS, 0..KEYS, any::<bool>()).prop_map(|(first, count, prev_kv)| DeleteRangeRequest {
        key: vec![b'a' + first].into(),
        range_end: vec![b'a' + first + count].into(),
        prev_kv,
    })
}

fn txn_of(requests: Vec<Request>) -> TxnRequest {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        success: requests.into_iter().map(operation).collect(),
        ..TxnRequest::default()
    }
}

fn bodies() -> impl Strategy<Value = Body> {
    let simple = prop_oneof![
        // The last lease does not exist.
        (0..KEYS, 0..=LEASES + 1).prop_map(|(key, lease)| Request::RequestPut(put(key, lease))),
        deletions().prop_map(Request::RequestDeleteRange),
        (0..8_i64, 0..3, 0..10_i64).prop_map(
            |(limit, sort_order, revision)| Request::RequestRange(RangeRequest {
                limit,
                sort_order,
                revision: revision % 2 * revision,
                ..all_keys()
            })
        ),
    ];
    let operation = simple.prop_recursive(3, 12, 4, |inner| {
        prop::collection::vec(inner, 0..4).prop_map(|all| Request::RequestTxn(txn_of(all)))
    });
    // Greater and NotEqual mostly hold for all keys.
    let compare = (0..5, prop_oneof![Just(1), Just(3)]).prop_map(|(target, result)| Compare {
        key: "a".into(),
        range_end: "z".into(),
        target,
        result,
        target_union: None,
    });
    let compares = prop::collection::vec(compare, 0..3);
    let txn = |(all, compare)| {
        Body::Txn(TxnRequest {
            compare,
            ..txn_of(all)
        })
    };
    let leases = prop::collection::vec((1..=LEASES, prop::bool::weighted(0.8)), 1..4);
    let revoke = |(leases, expired): (Vec<(i64, bool)>, bool)| LeaseRevoke {
        ids: leases.iter().map(|(id, _)| *id).collect(),
        grant_indexes: Vec::from_iter(leases.iter().map(|it| it.0 as u64 * u64::from(it.1))),
        expired,
    };
    prop_oneof![
        deletions().prop_map(Body::DeleteRange),
        (prop::collection::vec(operation, 1..5), compares).prop_map(txn),
        (leases, any::<bool>()).prop_map(move |it| Body::LeaseRevoke(revoke(it))),
    ]
}

/// Sends each write as text.
#[derive(Debug)]
struct WriteLog(Sender<String>);

impl WriteObserver for WriteLog {
    fn on_state(&mut self, _: LogIndex, _: u64, _: i64) {}

    fn on_write(&mut self, bucket: Bucket, key: &[u8], value: Option<&[u8]>) {
        let value = value.map(crc32fast::hash);
        self.0.send(format!("{:?}", (bucket, key, value))).unwrap();
    }

    fn on_entry(&mut self, index: LogIndex, state_hash: u64) {
        self.0.send(format!("{:?}", (index, state_hash))).unwrap();
    }
}

fn observed_machine() -> (StateMachine<Memory>, Receiver<String>) {
    let mut machine = StateMachine::load(Memory::default(), 1).unwrap();
    let (sender, writes) = channel();
    machine.observe_writes(Box::new(WriteLog(sender)));
    (machine, writes)
}

/// Applies an entry in slices. Returns its last result, with the revisions of all slices as a watch
/// reads them.
fn apply_in_slices(
    machine: &mut StateMachine<Memory>,
    entry: &Entry,
    keys_max: usize,
) -> AppliedEntry {
    let (mut revisions, callers) = (Vec::new(), &mut Callers::new(None));
    loop {
        let (revision, before) = (machine.revision(), machine.range(&all_keys()).unwrap());
        let applied = machine.apply_for(entry, Instant::ZERO, callers, keys_max);
        let mut applied = applied.unwrap();
        machine.drop_divided_events(&mut applied.revisions);
        for (main, mut events) in applied.revisions.drain(..) {
            if events.is_empty() {
                let mut cursor = machine.first_large(main..main + 1, 1);
                while let Some(cursor) = cursor.as_mut().filter(|it| it.left > 0) {
                    events.extend(machine.part(cursor, 2).unwrap());
                }
                if cursor.is_none() {
                    events = machine.events(main, main, 1, 1).unwrap().0.remove(0).1;
                }
                let keys = events.iter().map(|it| &it.kv.as_ref().unwrap().key[..]);
                let bounds = [keys.clone().min().unwrap(), keys.max().unwrap()];
                assert_eq!(machine.key_bounds(main), Some(bounds));
            }
            revisions.push((main, events));
        }
        if machine.revision() == revision {
            assert_eq!(machine.range(&all_keys()).unwrap(), before);
        }
        if !machine.has_unfinished_entry() {
            applied.revisions = revisions;
            // The parts of an encoded list end with the slices.
            applied.result = applied.result.map(Response::joined);
            return applied;
        }
    }
}

proptest! {
    #[test]
    fn the_size_of_the_slices_changes_nothing(
        leases in prop::collection::vec(0..=LEASES, usize::from(KEYS)),
        bodies in prop::collection::vec(bodies(), 1..5),
        keys_max in 1..5_usize,
    ) {
        let (mut whole, whole_writes) = observed_machine();
        let (mut sliced, sliced_writes) = observed_machine();
        let grants = (1..=LEASES).map(|id| Body::LeaseGrant(LeaseGrantRequest { id, ttl: 9 }));
        let puts = (0..).zip(leases).map(|(key, lease)| Body::Put(put(key, lease)));
        for body in grants.chain(puts).chain(bodies) {
            let command = Command { body: Some(body), ..Command::default() };
            let entry = Entry {
                id: EntryId::new(Term::new(1), whole.applied_index().next()),
                kind: EntryKind::Normal,
                data: command.encode_to_vec().into(),
            };
            let mut expected = whole.apply(&entry, Instant::ZERO).unwrap();
            expected.result = expected.result.map(Response::joined);
            let actual = apply_in_slices(&mut sliced, &entry, keys_max);
            prop_assert_eq!(format!("{actual:?}"), format!("{expected:?}"));
            prop_assert_eq!(sliced.state_hash(), whole.state_hash());
            let writes = |log: &Receiver<String>| Vec::from_iter(log.try_iter());
            prop_assert_eq!(writes(&sliced_writes), writes(&whole_writes));
            for id in (1..=LEASES).map(LeaseId::new) {
                prop_assert!(sliced.lessor.keys(id).eq(whole.lessor.keys(id)));
            }
        }
    }
}
