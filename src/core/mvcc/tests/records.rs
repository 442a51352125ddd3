//! Checks that reading many records together returns the same as reading them one by one.

use bytes::Bytes;
use fated_proto::mvccpb::KeyValue;

use super::{
    super::{
        RangeQuery, Store,
        key_index::KeyMeta,
        read_many::{self, RecordLookup},
        walk::WalkResult,
    },
    model::Op,
    random::StoreFixture,
};
use crate::{
    backend::Backend,
    kernel::{DiskErrorKind, EncodedRange},
};

const KEYS: usize = 120;

fn name(number: usize) -> String {
    format!("k{number:03}")
}

fn put(number: usize, step: usize) -> Op {
    let value = Bytes::from(format!("{step}"));
    Op::Put(name(number % KEYS).into(), value, 0)
}

/// Returns a pseudo-random number derived from `number`.
fn scattered(number: usize) -> usize {
    let mixed = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    usize::try_from(mixed >> 40).expect("24 bits")
}

fn decoded(walked: WalkResult) -> Vec<KeyValue> {
    EncodedRange::records(walked.parts)
}

fn batch(world: &mut StoreFixture) {
    let Some(batch) = world.view.cut() else {
        return;
    };
    world.view.backend().commit(&batch).unwrap();
    if world.view.in_flight() > 1 {
        world.view.committed().unwrap();
    }
}

// Goal: reading a range returns the record of each key, whatever the distance of the revisions, the
// batches that contain them, and the number of changes per revision. Method: writes keys in order,
// then scattered, then many in one transaction, with pending batches. Compares several ranges with
// single reads.
#[test]
fn batch_reads_equal_single_reads() {
    let mut world = StoreFixture::new();
    for step in 0..400 {
        match step {
            0..120 => world.txn(&[put(step, step)]),
            120..250 => world.txn(&[put(scattered(step), step)]),
            _ if step % 9 == 0 => {
                let key = name(scattered(step) % KEYS);
                world.txn(&[Op::Delete(key.into(), Bytes::new())])
            }
            _ => {
                let some = 1 + scattered(step) % 30;
                let distinct = (0..some).map(|add| put(scattered(step) + add * 7, step));
                world.txn(&distinct.collect::<Vec<_>>())
            }
        };
        if step % 11 == 0 {
            batch(&mut world);
        }
        if step % 20 != 0 {
            continue;
        }
        for (from, to, back) in [(0, KEYS, 0), (10, 50, 3), (90, 120, 40), (5, 7, 1)] {
            let (from, to) = (name(from), name(to));
            let revision = (world.store.revision() - back).max(1);
            let query = RangeQuery {
                key: from.as_bytes(),
                range_end: to.as_bytes(),
                revision,
                ..RangeQuery::default()
            };
            let one = |number| {
                let key = name(number);
                let within = (&from..&to).contains(&&key);
                let read = || world.store.get(&world.view, key.as_bytes(), revision);
                within.then(read).and_then(Result::unwrap)
            };
            let each: Vec<KeyValue> = (0..KEYS).filter_map(one).collect();
            let whole = world.store.range(&world.view, &query).unwrap();
            assert_eq!(whole.kvs, each);
            let walked = world.store.range_encoded(&world.view, &query).unwrap();
            assert_eq!(decoded(walked), each);
        }
    }
}

// Goal: a record that is in the index but not in the store is reported as corruption. Method: tests
// a missing and a foreign record alone and at the beginning, middle and end of a range.
#[test]
fn a_record_that_is_not_there_is_damage() {
    let mut world = StoreFixture::new();
    for number in 0..20 {
        world.txn(&[put(number, number)]);
    }
    let meta = |modified| KeyMeta {
        create: modified,
        modified,
        sub: 0,
        version: 1,
        has_lease: false,
    };
    let names: Vec<String> = (0..20).map(name).collect();
    let lookups = |from: usize, to: usize| {
        let known = |number: usize| RecordLookup {
            key: names[number].as_bytes(),
            meta: meta(2 + number as i64),
        };
        (from..to).map(known).collect::<Vec<_>>()
    };
    assert_eq!(
        read_many::read(&world.view, &lookups(0, 20)).unwrap().len(),
        20
    );
    for (from, to) in [(0, 1), (0, 20), (3, 9)] {
        for wrong in [from, (from + to) / 2, to - 1] {
            let mut missing = lookups(from, to);
            missing[wrong - from].meta.sub = 1;
            let mut mismatched = lookups(from, to);
            mismatched[wrong - from].key = b"else";
            for harmed in [missing, mismatched] {
                let error = read_many::read(&world.view, &harmed).unwrap_err();
                assert_eq!(error.kind, DiskErrorKind::Corrupt);
            }
        }
    }
}

/// Goal: a revision with few, but large records is read in parts, also after a restart.
#[test]
fn few_large_records_are_read_in_parts() {
    let mut world = StoreFixture::new();
    let value = Bytes::from(vec![0; 1 << 20]);
    let large = |number| Op::Put(name(number).into(), value.clone(), 0);
    world.txn(&[0, 1, 2].map(large));
    world.txn(&[0, 1, 2].map(large));
    world.txn(&[0, 1, 2, 3, 4].map(large));
    for store in [&world.store, &Store::load(&world.view).unwrap()] {
        let mut cursor = store.first_large(1..5, 100).unwrap();
        assert_eq!(cursor.next.main, 4);
        for left in (0..5).rev() {
            let part = store.history_part(&world.view, &mut cursor, 100).unwrap();
            assert_eq!((part.len(), cursor.left), (1, left));
        }
    }
}
