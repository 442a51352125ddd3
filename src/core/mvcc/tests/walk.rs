//! Checks that a range read in parts returns the state at the beginning of the walk.

use bytes::Bytes;
use fated_proto::etcdserverpb::RangeResponse;

use super::{
    super::{PartLimits, RangeQuery, RangeResult},
    model::Op,
    random::StoreFixture,
};
use crate::kernel::EncodedRange;

fn put(number: usize) -> Op {
    let value = Bytes::from(vec![b'v'; number % 7]);
    let lease = (number % 3) as i64;
    Op::Put(format!("k{number:03}").into(), value, lease)
}

#[test]
fn all_parts_of_a_walk_have_one_revision() {
    for (limit, keys_only, keys_max, bytes_max) in [
        (0, false, 1, usize::MAX),
        (0, false, 7, usize::MAX),
        (0, true, 7, usize::MAX),
        (0, false, 1000, 1),
        (0, true, 1000, 40),
        (5, false, 2, usize::MAX),
        (5, false, 5, usize::MAX),
        (30, false, 4, 20),
        (31, true, 1000, usize::MAX),
    ] {
        let mut world = StoreFixture::new();
        (0..30).for_each(|number| {
            world.txn(&[put(number)]);
        });
        world.txn(&[Op::Delete("k007".into(), Bytes::new())]);
        let query = RangeQuery {
            key: b"k",
            range_end: b"l",
            limit,
            keys_only,
            ..RangeQuery::default()
        };
        let whole = world.store.range(&world.view, &query).unwrap();
        let mut walk = world.store.walk(&query).unwrap();
        assert_eq!(walk.revision(), world.store.revision());
        let part = PartLimits {
            keys_max,
            bytes_max,
        };
        let mut parts = 0;
        while walk.step(&world.store, &world.view, part).unwrap() {
            parts += 1;
            // Overwrites, deletes and recreates keys, and compacts the revision that the walk
            // reads.
            world.txn(&[put(parts % 30)]);
            world.txn(&[Op::Delete(
                format!("k{:03}", 29 - parts % 9).into(),
                Bytes::new(),
            )]);
            world.txn(&[put(7)]);
            world.compact(world.store.revision());
        }
        let walked = walk.finish(&world.store);
        let decoded = |parts| {
            let rest = RangeResponse::default();
            EncodedRange { rest, parts }.joined().kvs
        };
        let small = |part: &Bytes| (1..=keys_max).contains(&decoded(vec![part.clone()]).len());
        assert!(walked.parts.iter().all(small));
        let read = RangeResult {
            count: walked.count,
            revision: walked.revision,
            kvs: decoded(walked.parts),
        };
        assert_eq!(read.kvs.len(), walked.records);
        assert_eq!(read, whole, "{limit} {keys_max}");
        assert!(parts < 31);
    }
}

#[test]
fn walks_of_unreadable_revisions_are_rejected() {
    let mut world = StoreFixture::new();
    (0..3).for_each(|number| {
        world.txn(&[put(number)]);
    });
    world.compact(3);
    let at = |revision| RangeQuery {
        key: b"k",
        range_end: b"l",
        revision,
        ..RangeQuery::default()
    };
    assert!(world.store.walk(&at(2)).is_err());
    assert!(world.store.walk(&at(3)).is_ok());
    assert!(world.store.walk(&at(5)).is_err());
}

/// Goal: a step does not copy many long keys for the read workers.
#[test]
fn a_part_has_few_long_keys() {
    let mut world = StoreFixture::new();
    for number in 0..3 {
        let key = format!("k{number}{}", "x".repeat(1 << 20));
        world.txn(&[Op::Put(key.into(), Bytes::new(), 0)]);
    }
    let query = RangeQuery {
        key: b"k",
        range_end: b"l",
        ..RangeQuery::default()
    };
    let mut walk = world.store.walk(&query).unwrap();
    for has_more in [true, true, false] {
        let (entries, more) = walk.resolve(&world.store, &world.view, 1000, 0);
        assert_eq!((entries.metas.len(), more), (1, has_more));
    }
}

/// Goal: a part verifies few large records, also if it omits their values and a small one precedes
/// them.
#[test]
fn a_part_verifies_few_large_records() {
    let mut world = StoreFixture::new();
    for number in 0..30 {
        let value = vec![b'v'; if number == 0 { 0 } else { 10_000 }];
        world.txn(&[Op::Put(format!("k{number:03}").into(), value.into(), 1)]);
    }
    let query = RangeQuery {
        key: b"k",
        range_end: b"l",
        keys_only: true,
        ..RangeQuery::default()
    };
    let part = PartLimits {
        keys_max: 1000,
        bytes_max: 10_000,
    };
    let mut walk = world.store.walk(&query).unwrap();
    assert!(walk.step(&world.store, &world.view, part).unwrap());
    assert!(walk.clone().finish(&world.store).records < 10);
    while walk.step(&world.store, &world.view, part).unwrap() {}
    assert_eq!(walk.finish(&world.store).records, 30);
}
