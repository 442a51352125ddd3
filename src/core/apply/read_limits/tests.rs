//! Tests of the limits on reads, and of the compares, which no limit may stop.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{
        Compare, LeaseGrantRequest, PutRequest, RangeRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
    },
    fated::command::Command,
    mvccpb::KeyValue,
};
use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::{
    apply::{
        AppliedEntry,
        compare::{CompareProgress, Compares},
    },
    backend::Memory,
    kernel::{EntryId, Instant, MemberId, RequestId, Response, Term},
    raft::{Entry, EntryKind},
};

const PROPOSER: u64 = 1;
const REQUEST: u64 = 1 << 50;

fn callers(member: u64, first_request: u64) -> Callers {
    Callers::new(Some(Origin {
        proposer: MemberId::new(member),
        request: RequestId::new(first_request),
    }))
}

fn next_entry(machine: &StateMachine<Memory>, body: Body) -> Entry {
    let command = Command {
        proposer: PROPOSER,
        request_id: REQUEST,
        body: Some(body),
        ..Command::default()
    };
    Entry {
        id: EntryId::new(Term::new(1), machine.applied_index().next()),
        kind: EntryKind::Normal,
        data: command.encode_to_vec().into(),
    }
}

fn apply(machine: &mut StateMachine<Memory>, body: Body, mut callers: Callers) -> AppliedEntry {
    let entry = next_entry(machine, body);
    let applied = machine.apply_for(&entry, Instant::ZERO, &mut callers, usize::MAX);
    applied.unwrap()
}

fn put(key: &str, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; value_bytes].into(),
        ..PutRequest::default()
    }
}

/// Returns a state with the keys `k000` to `k099`, each with 1,000 bytes.
fn filled() -> StateMachine<Memory> {
    let mut machine = StateMachine::load(Memory::default(), 1).unwrap();
    for number in 0..100 {
        let body = Body::Put(put(&format!("k{number:03}"), 1000));
        apply(&mut machine, body, Callers::new(None));
    }
    machine
}

fn range_of_all() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

fn delete_all(prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv,
    }
}

fn txn(operations: impl IntoIterator<Item = Operation>) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        success: operations.into_iter().map(op).collect(),
        ..TxnRequest::default()
    }
}

/// Goal: admission counts the current size of a copied value without reading it.
#[test]
fn the_size_of_a_copied_value_needs_no_read() {
    let mut machine = filled();
    let request = Request::Put(PutRequest {
        ignore_value: true,
        ..put("large", 0)
    });
    for value_bytes in [100_000, 200_000] {
        let body = Body::Put(put("large", value_bytes));
        apply(&mut machine, body, Callers::new(None));
        let before = machine.view().read_bytes();
        let bytes = machine.copied_bytes(&request);
        assert!((value_bytes..value_bytes + 1000).contains(&bytes));
        assert_eq!(machine.view().read_bytes(), before);
    }
}

/// Goal: small values count once a transaction copies several of them.
#[test]
fn small_copied_values_count_by_their_sum() {
    let mut machine = filled();
    for key in ["a", "b"] {
        apply(&mut machine, Body::Put(put(key, 600)), Callers::new(None));
    }
    let keep = |key| {
        Operation::RequestPut(PutRequest {
            ignore_value: true,
            ..put(key, 0)
        })
    };
    assert_eq!(machine.copied_bytes(&Request::Txn(txn([keep("a")]))), 0);
    let both = Request::Txn(txn([keep("a"), keep("b")]));
    assert!(machine.copied_bytes(&both) > 1200);
}

/// Goal: a put that arrives between the slices of an entry counts the previous value.
#[test]
fn the_size_of_a_value_changes_at_the_end_of_its_entry() {
    let mut machine = filled();
    let body = Body::Put(put("large", 100_000));
    apply(&mut machine, body, Callers::new(None));
    let request = Request::Put(PutRequest {
        ignore_value: true,
        ..put("large", 0)
    });
    let body = Body::Txn(txn([
        Operation::RequestPut(put("large", 1)),
        Operation::RequestDeleteRange(delete_all(false)),
    ]));
    let entry = next_entry(&machine, body);
    for (keys_max, is_unfinished) in [(10, true), (usize::MAX, false)] {
        let applied = machine.apply_for(&entry, Instant::ZERO, &mut Callers::new(None), keys_max);
        assert!(applied.is_ok());
        assert_eq!(machine.has_unfinished_entry(), is_unfinished);
        let bytes = machine.copied_bytes(&request);
        assert_eq!(bytes >= 100_000, is_unfinished, "{bytes}");
    }
}

/// Goal: compares of values count with the size of each distinct record, and other ones do not.
#[test]
fn compared_values_count_by_their_size() {
    let mut machine = filled();
    apply(
        &mut machine,
        Body::Put(put("large", 1 << 20)),
        Callers::new(None),
    );
    let keys = |target: CompareTarget, key: &'static str, range_end: &'static str| {
        // The ranges differ, but have the same records.
        let compare = |times| Compare {
            target: target as i32,
            key: key.into(),
            range_end: range_end.repeat(times).into(),
            ..Compare::default()
        };
        let request = Request::Txn(TxnRequest {
            compare: (1..4).map(compare).collect(),
            ..TxnRequest::default()
        });
        let mut budget = ReadBudget::new(cost_max());
        machine.estimate_write(&request, &mut budget);
        is_counted(&request).then_some(budget.used.keys / 1000)
    };
    assert_eq!(keys(CompareTarget::Value, "large", ""), Some(4));
    assert_eq!(keys(CompareTarget::Value, "l", "m"), Some(4));
    assert_eq!(keys(CompareTarget::Value, "k000", ""), Some(0));
    assert_eq!(keys(CompareTarget::Mod, "large", ""), None);
}

/// Goal: compares with different relations read each record once, as the estimate assumes.
#[test]
fn compares_share_the_read_of_a_record() {
    let machine = filled();
    let compare = |result: CompareResult| Compare {
        result: result as i32,
        target: CompareTarget::Value as i32,
        key: "k".into(),
        range_end: "l".into(),
        target_union: None,
    };
    let request = TxnRequest {
        compare: vec![
            compare(CompareResult::Greater),
            compare(CompareResult::NotEqual),
        ],
        ..TxnRequest::default()
    };
    let before = machine.view().read_bytes();
    assert!(machine.read_txn(&request).is_ok());
    let read = machine.view().read_bytes() - before;
    assert!((100_000..120_000).contains(&read), "{read}");
}

/// Returns transactions that each read about 100 kB in another way.
fn readers_of_all() -> Vec<TxnRequest> {
    let each = |op: fn(String) -> Operation| txn((0..100).map(|n| op(format!("k{n:03}"))));
    vec![
        txn([Operation::RequestRange(range_of_all())]),
        txn([Operation::RequestRange(RangeRequest {
            sort_order: 2,
            limit: 20,
            ..range_of_all()
        })]),
        txn([Operation::RequestDeleteRange(delete_all(true))]),
        each(|key| {
            Operation::RequestRange(RangeRequest {
                key: key.into(),
                ..RangeRequest::default()
            })
        }),
        each(|key| {
            Operation::RequestPut(PutRequest {
                prev_kv: true,
                ..put(&key, 0)
            })
        }),
    ]
}

fn estimate(machine: &StateMachine<Memory>, txn: TxnRequest) -> ReadCost {
    let (request, mut budget) = (Request::Txn(txn), ReadBudget::UNLIMITED);
    assert!(is_counted(&request));
    let before = machine.view().read_bytes();
    machine.estimate_write(&request, &mut budget);
    // Only a ranked range reads its few records.
    assert!(machine.view().read_bytes() - before < 20_000);
    let (mut counted, mut sliced) = (0, ReadBudget::UNLIMITED);
    assert!((0..1000).any(|_| machine.estimate_slice(&request, &mut counted, (&mut sliced, 1))));
    assert_eq!(sliced.used, budget.used);
    budget.used
}

fn response_bytes(applied: &AppliedEntry) -> usize {
    match applied.result.clone().map(Response::joined) {
        Ok(Response::Txn(response)) => response.encoded_len(),
        Ok(Response::DeleteRange(response)) => response.encoded_len(),
        other => panic!("{other:?}"),
    }
}

/// Goal: only the run that proposed an entry reads its results, and neither this nor an exceeded
/// limit changes the writes or the state hash.
#[test]
fn the_state_does_not_depend_on_the_results() {
    let txns = readers_of_all().into_iter().map(|reads| {
        let write = Operation::RequestPut(put("x", 1));
        Body::Txn(txn([Operation::RequestTxn(reads), write]))
    });
    for body in txns.chain([Body::DeleteRange(delete_all(true))]) {
        let limited = Callers {
            bytes_left: 50_000,
            ..callers(PROPOSER, REQUEST)
        };
        let members = [
            callers(PROPOSER, REQUEST - 5),
            callers(2, REQUEST - 5),
            callers(PROPOSER, REQUEST + 1),
            limited,
        ];
        let [caller, other, restarted, limited] = members.map(|callers| {
            let mut machine = filled();
            let applied = apply(&mut machine, body.clone(), callers);
            (applied, machine.state_hash())
        });
        for (applied, hash) in [&other, &restarted, &limited] {
            assert_eq!((&applied.revisions, *hash), (&caller.0.revisions, caller.1));
        }
        assert_eq!(caller.0.revisions.len(), 1);
        assert!(response_bytes(&caller.0) > 1000);
        assert!(response_bytes(&other.0) < 1000);
        assert!(response_bytes(&restarted.0) < 1000);
        assert_eq!(limited.0.result, Err(ApiError::ResponseDropped));
    }
}

/// Goal: a write that passes the estimate also gets its response, unless the state has changed.
#[test]
fn the_estimate_covers_the_results() {
    let after_puts = |read: RangeRequest| {
        let puts = [put("x", 10_000), put("z", 1)].map(Operation::RequestPut);
        let reads = vec![Operation::RequestRange(read); 10];
        txn(puts.into_iter().chain(reads))
    };
    let plain = RangeRequest {
        key: "x".into(),
        ..RangeRequest::default()
    };
    let ranked = RangeRequest {
        range_end: "zz".into(),
        limit: 1,
        min_mod_revision: 1,
        ..plain.clone()
    };
    let own_writes = [plain, ranked].map(after_puts);
    for request in readers_of_all().into_iter().chain(own_writes) {
        let bytes = apply_within_estimate(filled(), request);
        assert!((100_000..120_000).contains(&bytes), "{bytes}");
    }
}

/// Returns the estimated bytes of a write, and asserts that they suffice for its response.
fn apply_within_estimate(mut machine: StateMachine<Memory>, request: TxnRequest) -> usize {
    let mut callers = Callers::new(None);
    callers.bytes_left = estimate(&machine, request.clone()).bytes;
    let applied = apply(&mut machine, Body::Txn(request), callers);
    assert_eq!(applied.result.err(), None);
    callers.bytes_left
}

#[test]
fn own_puts_count_with_their_encoding() {
    let (write, read) = (put("k+", 1), range_of_all());
    let request = txn([Operation::RequestPut(write), Operation::RequestRange(read)]);
    apply_within_estimate(StateMachine::load(Memory::default(), 1).unwrap(), request);
}

/// Goal: the estimate includes the keys that a range examines because earlier puts have added them.
#[test]
fn the_estimate_covers_the_keys_of_own_puts() {
    let puts = (0..50).map(|number| Operation::RequestPut(put(&format!("k{number:03}+"), 1)));
    let request = txn(puts.chain(vec![Operation::RequestRange(range_of_all()); 10]));
    assert_eq!(estimate(&filled(), request).keys, 10 * 150);
}

/// Goal: a ranked range counts only as many of the earlier puts as it can return.
#[test]
fn a_ranked_range_counts_the_largest_own_puts() {
    let puts = (1..=50).map(|number| put(&format!("x{number:03}"), 100 * number));
    let read = Operation::RequestRange(RangeRequest {
        key: "x".into(),
        range_end: "y".into(),
        limit: 1,
        min_mod_revision: 1,
        ..RangeRequest::default()
    });
    let request = txn(puts.map(Operation::RequestPut).chain([read]));
    let ReadCost { keys, bytes } = estimate(&filled(), request);
    assert!(
        keys >= 50 && (9_900..10_200).contains(&bytes),
        "{keys} {bytes}"
    );
}

/// Goal: a range at an earlier revision counts no record of the puts before it.
#[test]
fn an_earlier_revision_has_no_own_puts() {
    for min_mod_revision in [0, 1] {
        let read = Operation::RequestRange(RangeRequest {
            revision: 1,
            limit: 1,
            min_mod_revision,
            ..range_of_all()
        });
        let request = txn([Operation::RequestPut(put("k", 10_000)), read]);
        assert_eq!(estimate(&filled(), request).bytes, 0);
    }
}

/// Goal: a small request cannot make every member copy much data.
#[test]
fn values_that_puts_keep_are_counted() {
    let keep = |number| {
        Operation::RequestPut(PutRequest {
            ignore_value: true,
            ..put(&format!("k{number:03}"), 0)
        })
    };
    assert!(estimate(&filled(), txn((0..100).map(keep))).bytes > 100_000);
}

/// Goal: deleted keys count where a read has to examine them, and are skipped otherwise.
#[test]
fn deleted_keys_cost_only_at_earlier_revisions() {
    let mut machine = filled();
    let body = Body::DeleteRange(delete_all(false));
    apply(&mut machine, body, Callers::new(None));
    let keys = |revision, count_only| {
        let range = Operation::RequestRange(RangeRequest {
            revision,
            count_only,
            ..range_of_all()
        });
        estimate(&machine, txn([range])).keys
    };
    assert!(keys(1, false) >= 100 && keys(1, true) >= 100);
    assert_eq!(keys(0, false), 0);
    assert!(keys(0, true) < 50);
}

/// Goal: a value counts if its record is read, although the response omits it.
#[test]
fn omitted_values_are_counted() {
    let mut machine = filled();
    let grant = Body::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 9 });
    let large = Body::Put(PutRequest {
        lease: 1,
        ..put("k1", 1 << 20)
    });
    for body in [grant, large] {
        apply(&mut machine, body, Callers::new(None));
    }
    // The filter selects the ranked path, which also reads the record after `k099`.
    for (key, range_end, min_mod_revision, keys_only) in [
        ("k099", "l", 1, false),
        ("k099", "l", 1, true),
        ("k099", "l", 0, true),
        ("k1", "", 0, true),
    ] {
        let request = txn([Operation::RequestRange(RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            limit: 1,
            min_mod_revision,
            keys_only,
            ..RangeRequest::default()
        })]);
        let mut budget = ReadBudget::new(cost_max());
        machine.read_txn_within(&request, &mut budget).unwrap();
        let ReadCost { keys, bytes } = budget.used;
        assert!(keys > 8000 || bytes > 1 << 20, "{request:?}");
    }
}

#[test]
fn a_read_only_transaction_stops_at_its_limit() {
    let machine = filled();
    let request = txn(vec![Operation::RequestRange(range_of_all()); 100]);
    let mut budget = ReadBudget::new(ReadCost {
        keys: usize::MAX,
        bytes: 250_000,
    });
    machine.read_txn_within(&request, &mut budget).unwrap();
    assert!((250_001..252_000).contains(&budget.used.bytes));
    assert_eq!(error_of(&budget), ApiError::ResponseTooLarge);
}

/// Evaluates a compare by its definition.
fn holds(compare: &Compare, kvs: &[KeyValue]) -> bool {
    let satisfies = |kv: &KeyValue| {
        let order = match (compare.target, &compare.target_union) {
            (0, Some(TargetUnion::Version(number))) => kv.version.cmp(number),
            (1, Some(TargetUnion::CreateRevision(number))) => kv.create_revision.cmp(number),
            (2, Some(TargetUnion::ModRevision(number))) => kv.mod_revision.cmp(number),
            (3, Some(TargetUnion::Value(value))) => kv.value.cmp(value),
            (4, Some(TargetUnion::Lease(number))) => kv.lease.cmp(number),
            _ => std::cmp::Ordering::Equal,
        };
        match CompareResult::try_from(compare.result) {
            Ok(CompareResult::Equal) => order.is_eq(),
            Ok(CompareResult::NotEqual) => order.is_ne(),
            Ok(CompareResult::Greater) => order.is_gt(),
            Ok(CompareResult::Less) => order.is_lt(),
            Err(_) => true,
        }
    };
    match kvs {
        [] => compare.target != 3 && satisfies(&KeyValue::default()),
        _ => kvs.iter().all(satisfies),
    }
}

fn value_of(number: u8) -> Bytes {
    vec![number; if number == 2 { 1 << 18 } else { 1 }].into()
}

fn any_compare() -> impl Strategy<Value = Compare> {
    let parts = (1..9u8, prop::option::of(0..10u8), 0..6, 0..5, 0..5i64);
    parts.prop_map(|(key, end, target, result, number)| Compare {
        key: vec![key].into(),
        range_end: Vec::from_iter(end).into(),
        target,
        result,
        target_union: Some(match target {
            0 => TargetUnion::Version(number),
            1 => TargetUnion::CreateRevision(number * 3),
            2 => TargetUnion::ModRevision(number * 3),
            3 => TargetUnion::Value(value_of(number as u8)),
            _ => TargetUnion::Lease(number),
        }),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Goal: one pass for all compares gives the results of one pass for each. Large values end its
    /// slices.
    #[test]
    fn compares_equal_their_definition(
        writes in prop::collection::vec((1..9u8, 0..4u8, 0..2i64), 0..14),
        compare in prop_oneof![1..4_usize, 4..60_usize]
            .prop_flat_map(|count| prop::collection::vec(any_compare(), count)),
    ) {
        let mut machine = StateMachine::load(Memory::default(), 1).unwrap();
        let grant = Body::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 9 });
        apply(&mut machine, grant, Callers::new(None));
        for (key, value, lease) in writes {
            let (key, bytes) = (Bytes::from(vec![key]), value_of(value));
            let body = match value {
                0 => Body::DeleteRange(DeleteRangeRequest { key, ..Default::default() }),
                _ => Body::Put(PutRequest { key, value: bytes, lease, ..Default::default() }),
            };
            apply(&mut machine, body, Callers::new(None));
        }
        let request = TxnRequest { compare, ..TxnRequest::default() };
        let mut progress = CompareProgress::default();
        let reader = || machine.store.reader(&machine.view);
        let slice = |_| Compares::evaluate(reader(), &request, &mut progress, 1).unwrap();
        let compares = (0..10).find_map(slice).unwrap();
        for compare in &request.compare {
            let query = kv::span_query(&compare.key, &compare.range_end);
            let kvs = machine.store.range(&machine.view, &query).unwrap().kvs;
            prop_assert_eq!(compares.holds(compare), holds(compare, &kvs), "{:?}", compare);
        }
    }
}

/// Goal: a count at an earlier revision, which visits each key that was created since, stops at the
/// budget. The pacer could otherwise not limit a burst of them.
#[test]
fn a_count_stops_at_its_budget() {
    let machine = filled();
    for (count_only, limit) in [(true, 0), (false, 1)] {
        let request = txn([Operation::RequestRange(RangeRequest {
            revision: 2,
            count_only,
            limit,
            ..range_of_all()
        })]);
        let mut budget = ReadBudget::new(ReadCost {
            keys: 10,
            ..cost_max()
        });
        machine.read_txn_within(&request, &mut budget).unwrap();
        assert!((11..20).contains(&budget.used.keys), "{budget:?}");
    }
}

/// Goal: a range counts with the value of its revision.
#[test]
fn an_earlier_value_counts_with_its_own_size() {
    let mut machine = filled();
    let revision = machine.store().revision();
    apply(
        &mut machine,
        Body::Put(put("k000", 3000)),
        Callers::new(None),
    );
    let [old, new] = [revision, 0].map(|revision| {
        let range = RangeRequest {
            revision,
            ..range_of_all()
        };
        estimate(&machine, txn([Operation::RequestRange(range)])).bytes
    });
    assert_eq!(new - old, 2000);
}

/// Goal: each slice of a write reads only its own part of the results.
#[test]
fn results_are_read_in_slices() {
    for request in readers_of_all().into_iter().take(3) {
        let (mut machine, mut slices) = (filled(), 0);
        let entry = next_entry(&machine, Body::Txn(request));
        while machine.applied() != entry.id {
            let before = machine.view().read_bytes();
            let applied = machine.apply_for(&entry, Instant::ZERO, &mut Callers::new(None), 10);
            assert!(applied.is_ok() && machine.view().read_bytes() - before < 11_000);
            slices += 1;
            assert!(slices <= 11);
        }
    }
}

/// Goal: a range that visits all its keys counts the deleted ones between them.
#[test]
fn deleted_keys_count() {
    let mut machine = filled();
    let delete = |number| {
        Operation::RequestDeleteRange(DeleteRangeRequest {
            key: format!("k{number:03}").into(),
            ..DeleteRangeRequest::default()
        })
    };
    let most = (0..100).filter(|number| number % 4 > 0).map(delete);
    apply(&mut machine, Body::Txn(txn(most)), Callers::new(None));
    let newest = RangeRequest {
        limit: 1,
        sort_order: 2,
        ..range_of_all()
    };
    let request = txn([Operation::RequestRange(newest)]);
    assert_eq!(estimate(&machine, request.clone()).keys, 100);
    assert!(machine.store.visits_at_most(b"k", b"l", 100));
    assert!(!machine.store.visits_at_most(b"k", b"l", 99));
    apply(
        &mut machine,
        Body::DeleteRange(delete_all(false)),
        Callers::new(None),
    );
    assert_eq!(estimate(&machine, request).keys, 0);
}

/// Goal: no slice of a write reads more than about two large records, whatever reads them.
#[test]
fn slices_count_the_size_of_records() {
    let compare = |key: String, range_end: &'static str| Compare {
        result: CompareResult::NotEqual as i32,
        target: CompareTarget::Value as i32,
        key: key.into(),
        range_end: range_end.into(),
        target_union: None,
    };
    let keys = || (0..8).map(|number| format!("k{number:03}"));
    let compares = [
        vec![compare("k".into(), "l")],
        keys().map(|key| compare(key, "")).collect(),
    ];
    let compares = compares.map(|compare| TxnRequest {
        compare,
        ..TxnRequest::default()
    });
    for request in readers_of_all().into_iter().chain(compares) {
        let mut machine = StateMachine::load(Memory::default(), 1).unwrap();
        let puts = keys().map(|key| Operation::RequestPut(put(&key, 50_000)));
        apply(&mut machine, Body::Txn(txn(puts)), Callers::new(None));
        machine.commit_now().unwrap();
        let entry = next_entry(&machine, Body::Txn(request));
        let slices = (1..20).find(|_| {
            let before = machine.view().read_bytes();
            let applied = machine.apply_for(&entry, Instant::ZERO, &mut Callers::new(None), 10);
            assert!(applied.is_ok() && machine.view().read_bytes() - before < 110_000);
            machine.applied() == entry.id
        });
        assert!(slices >= Some(4));
    }
}
