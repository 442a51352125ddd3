//! Tests of specific situations, most of them from bugs in etcd.

use bytes::Bytes;
use fated_proto::mvccpb::event::EventType;

use super::{
    super::{
        HistoryQuery, RangeQuery, Store,
        revision::{RecordKey, Revision},
    },
    model::Op,
    random::StoreFixture,
};
use crate::kernel::{Bucket, DiskErrorKind};

fn put(key: &'static str) -> Op {
    Op::Put(key.into(), Bytes::from_static(b"v"), 0)
}

fn delete(key: &'static str) -> Op {
    Op::Delete(key.into(), Bytes::new())
}

fn everything(from: i64) -> HistoryQuery<'static> {
    HistoryQuery {
        from,
        to: i64::MAX,
        key: b"\0",
        range_end: b"\0",
        revisions_max: 100,
        bytes_max: usize::MAX,
    }
}

#[test]
fn an_empty_store_is_at_revision_one_and_never_compacted() {
    let world = StoreFixture::new();
    assert_eq!(world.store.revision(), 1);
    assert_eq!(world.store.compact_revision(), -1);
    assert_eq!(
        world
            .store
            .history(&world.view, &everything(0))
            .unwrap()
            .next,
        2
    );
}

// etcd bugs 18089 and 19179: a watch that starts at the compact revision needs the tombstone there.
#[test]
fn a_tombstone_at_the_compact_revision_is_replayed() {
    let mut world = StoreFixture::new();
    world.txn(&[put("a")]);
    world.txn(&[delete("a")]);
    world.compact(3);
    while world.slice(1) {}
    let history = world.store.history(&world.view, &everything(3)).unwrap();
    let [(3, events)] = &history.events[..] else {
        panic!("{history:?}");
    };
    assert_eq!(events[0].r#type(), EventType::Delete);
    assert_eq!(world.records().len(), 1);
    world.txn(&[put("b")]);
    world.compact(4);
    while world.slice(1) {}
    assert_eq!(world.records().len(), 1, "the next compaction takes it");
}

// etcd bug 17780: the compaction keys in bucket `Meta` preserve the revision even without records.
#[test]
fn the_revision_is_never_below_a_compaction() {
    for changes in [&[&b"scheduledCompactRev"[..]][..], &[b"finishedCompactRev"]] {
        let mut world = StoreFixture::new();
        world.txn(&[put("a")]);
        for change in changes {
            let value = Revision::floor(9).to_bytes();
            world
                .view
                .put(Bucket::Meta, Bytes::from_static(change), value);
        }
        let store = Store::load(&world.view).unwrap();
        assert_eq!((store.revision(), store.compact_revision()), (9, 9));
    }
}

// A key that is deleted and created again in one transaction survives a compaction at that
// revision.
#[test]
fn a_key_reborn_within_one_transaction_survives_compaction() {
    let mut world = StoreFixture::new();
    world.txn(&[put("a")]);
    world.txn(&[delete("a"), put("a")]);
    world.compact(3);
    while world.slice(10) {}
    let kv = world.store.get(&world.view, b"a", 0).unwrap().unwrap();
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (3, 3, 1));
}

// A compaction accepted while another one is running does not restart it. Both finish.
#[test]
fn compactions_finish_despite_new_ones() {
    let mut world = StoreFixture::new();
    for i in 0..40u8 {
        world.txn(&[Op::Put(Bytes::from(vec![b'a' + i % 8]), Bytes::new(), 0)]);
    }
    let mut finished = Vec::new();
    for revision in 20..40 {
        world.compact(revision);
        world.slice(2);
        if finished.last() != Some(&world.store.compaction_finished()) {
            finished.push(world.store.compaction_finished());
        }
    }
    assert!(finished.len() > 2, "no pass ended: {finished:?}");
    while world.slice(2) {}
    assert_eq!(world.store.compaction_finished(), 39);
}

// A long history of a single key is also compacted in slices.
#[test]
fn one_key_with_a_long_history_is_compacted_in_slices() {
    let mut world = StoreFixture::new();
    for _ in 0..100 {
        world.txn(&[put("a")]);
    }
    world.compact(101);
    let mut slices = 1;
    while world.slice(10) {
        slices += 1;
    }
    // Four slices hash the history, one samples it, and one removes the few records that remain of
    // the sample.
    assert_eq!((slices, world.records().len()), (16, 1));
    assert_eq!(world.store.meta(b"a").unwrap().version, 100);
}

// Goal: a history longer than the limit of collected records is removed from its beginning.
// Removing scattered records in each walk would change every page repeatedly.
#[test]
fn compaction_removes_old_records_first() {
    const KEYS: usize = 10;
    let mut world = StoreFixture::new();
    for _ in 0..8 {
        for key in 0..KEYS as u8 {
            world.txn(&[Op::Put(Bytes::from(vec![key]), Bytes::new(), 0)]);
        }
    }
    let all = world.records();
    world.compact(world.store.revision());
    let obsolete = &all[..all.len() - KEYS];
    loop {
        let more = world.slice(1);
        let left = world.records();
        let is_left = |record: &&RecordKey| left.contains(record);
        let last_gone = obsolete.iter().rposition(|record| !left.contains(record));
        let first_left = obsolete.iter().position(|record| is_left(&record));
        let Some((last_gone, first_left)) = last_gone.zip(first_left) else {
            if more {
                continue;
            }
            break;
        };
        assert!(
            last_gone < first_left + 2 * KEYS,
            "{last_gone} went before {first_left}"
        );
    }
    assert_eq!(world.records(), all[obsolete.len()..]);
}

// The number of visited keys limits a slice, even if no records are removed.
#[test]
fn a_slice_is_bounded_by_the_keys_it_looks_at() {
    let mut world = StoreFixture::new();
    for i in 0..100u8 {
        world.txn(&[Op::Put(Bytes::from(vec![i]), Bytes::new(), 0)]);
    }
    world.compact(101);
    assert!(
        world.slice(1),
        "a hundred keys are too many for the smallest slice"
    );
    while world.slice(1) {}
    assert_eq!(world.records().len(), 100);
}

// A history scan is limited even if no record matches.
#[test]
fn a_scan_without_matches_is_bounded() {
    let mut world = StoreFixture::new();
    let mut txn = world.store.write(&mut world.view);
    for i in 0..11_000u32 {
        txn.put(Bytes::from(i.to_be_bytes().to_vec()), Bytes::new(), 0);
    }
    txn.finish();
    let mut txn = world.store.write(&mut world.view);
    txn.put(Bytes::from_static(b"z"), Bytes::new(), 0);
    txn.finish();
    let mut query = HistoryQuery {
        key: b"z",
        range_end: b"",
        ..everything(1)
    };
    let first = world.store.history(&world.view, &query).unwrap();
    assert_eq!((first.events.len(), first.next), (0, 3));
    query.from = first.next;
    let second = world.store.history(&world.view, &query).unwrap();
    assert_eq!((second.events.len(), second.next), (1, 4));
}

#[test]
#[should_panic(expected = "a write transaction was not finished")]
fn an_unfinished_txn_panics_at_the_next_one() {
    let mut world = StoreFixture::new();
    let mut txn = world.store.write(&mut world.view);
    txn.put(Bytes::from_static(b"a"), Bytes::new(), 0);
    drop(txn);
    let _ = world.store.write(&mut world.view);
}

// Contradicting records are reported as corruption when the store is loaded.
#[test]
fn contradicting_records_are_corruption() {
    let mut world = StoreFixture::new();
    world.txn(&[put("a")]);
    world.txn(&[put("a")]);
    let [first, second] = world.records()[..] else {
        panic!("two puts make two records");
    };
    let swapped = world
        .view
        .get(Bucket::Key, first.encode().as_slice())
        .unwrap()
        .unwrap();
    world
        .view
        .put(Bucket::Key, second.encode().to_bytes(), swapped);
    assert_eq!(
        Store::load(&world.view).unwrap_err().kind,
        DiskErrorKind::Corrupt
    );
    let query = RangeQuery {
        key: b"a",
        ..RangeQuery::default()
    };
    assert!(world.store.range(&world.view, &query).is_err());
}
