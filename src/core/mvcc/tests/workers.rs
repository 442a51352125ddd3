//! Lists records as the read workers do, with their cache.

use std::sync::Arc;

use super::{super::RangeQuery, model::Op, random::StoreFixture};
use crate::{
    backend::{Backend, Memory},
    host::executor::Executor,
    kernel::{
        DiskOp, DiskOutcome, ReadOp, ReadOutcome, SnapshotId, WriteBatch,
        reads::{IndexRead, RecordSource, RecordsRead},
    },
};

fn all_keys(keys_only: bool) -> RangeQuery<'static> {
    RangeQuery {
        key: b"k",
        range_end: b"l",
        keys_only,
        ..RangeQuery::default()
    }
}

fn put(number: i64, value: &str) -> Op {
    Op::Put(
        format!("k{number}").into(),
        value.to_owned().into(),
        number % 2,
    )
}

fn commit(world: &mut StoreFixture) -> Arc<WriteBatch> {
    let batch = world.view.cut().unwrap();
    world.view.backend().commit(&batch).unwrap();
    world.view.committed().unwrap();
    batch
}

/// Asserts that operations of `bytes_max` return the same records as a read in a step.
fn compare(world: &StoreFixture, executor: &Executor<Memory>, keys_only: bool, bytes_max: usize) {
    let query = all_keys(keys_only);
    let mut walk = world.store.walk(&query).unwrap();
    let entries = Arc::new(walk.resolve(&world.store, &world.view, 1000, 0).0);
    let (mut skip, mut parts) = (0, Vec::new());
    while skip < entries.metas.len() {
        let read = RecordsRead(RecordSource::Index(IndexRead {
            entries: Arc::clone(&entries),
            skip,
            keys_only,
            decode: false,
            is_bulk: false,
            is_page: true,
            bytes_max,
        }));
        let read = ReadOp::Records(read).into();
        let DiskOutcome::Read(outcome) = executor.execute(&DiskOp::Read { read }).unwrap() else {
            panic!("not the outcome of a read");
        };
        let ReadOutcome::Records { count, encoded, .. } = *outcome else {
            panic!("no records");
        };
        assert!(count == 1 || (count > 1 && encoded.len() < bytes_max + 100));
        skip += count;
        parts.push(encoded);
    }
    let expected = world.store.range_encoded(&world.view, &query).unwrap();
    assert_eq!(parts.concat(), expected.parts.concat());
}

/// Goal: a list may mix cached, stored and uncommitted records, also with writers and leases.
#[test]
fn repeated_lists_follow_the_writes() {
    let mut world = StoreFixture::new();
    let executor = Executor::new(world.view.backend().clone());
    for step in 0..200 {
        let value = step.to_string();
        world.txn(&[put(step * 7 % 30, &value), put(30 + step % 11, &value)]);
        if step % 5 == 0 {
            commit(&mut world);
        }
        let bytes_max = [1, 150, 1 << 20][step as usize % 3];
        compare(&world, &executor, step % 4 == 0, bytes_max);
    }
}

/// Goal: the third list needs no stored record, and an installation discards the copies. Method:
/// installs other values under the same revisions, once without the executor.
#[test]
fn an_installation_discards_the_cache() {
    let [(old, old_batch), (new, new_batch)] = ["old", "new"].map(|value| {
        let mut world = StoreFixture::new();
        world.txn(&[put(1, value), put(2, value)]);
        let batch = commit(&mut world);
        (world, batch)
    });
    let (backend, id) = (Memory::default(), SnapshotId::new(1));
    backend.commit(&old_batch).unwrap();
    let executor = Executor::new(backend.clone());
    let stage = || {
        backend.stage_open(id).unwrap();
        backend.stage_write(id, &new_batch).unwrap();
        backend.stage_seal(id).unwrap();
    };
    for _ in 0..2 {
        compare(&old, &executor, false, 1000);
    }
    stage();
    backend.stage_install(id).unwrap();
    compare(&old, &executor, false, 1000);
    stage();
    executor
        .clone()
        .execute(&DiskOp::StageInstall { id })
        .unwrap();
    compare(&new, &executor, false, 1000);
}
