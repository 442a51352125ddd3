//! Checks that no reader overlooks a record that the backend has lost.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::super::{
    HashWalk, HistoryQuery, PartLimits, ReadError, SliceLimits, Store, hash_slice, outline,
};
use crate::{
    backend::{Bucket, Memory, View},
    kernel::DiskErrorKind,
};

const COMPACTED: i64 = 6;

/// Returns a compacted history with puts, deletions and transactions of several changes.
fn history() -> (Store, View<Memory>) {
    let mut view = View::new(Memory::default()).unwrap();
    let mut store = Store::load(&view).unwrap();
    for step in 0..12_u8 {
        let mut txn = store.write(&mut view);
        for change in 0..=step % 3 {
            txn.put(vec![step, change].into(), Bytes::from_static(b"v"), 0);
        }
        if step % 4 == 3 {
            txn.delete_range(&[step - 1, 0], b"");
        }
        txn.finish();
    }
    store.compact(&mut view, COMPACTED).unwrap();
    let (records, quarters) = (100, 1000);
    while store
        .compact_slice(&mut view, SliceLimits { records, quarters })
        .more
    {}
    (store, view)
}

fn hash_on_workers(store: &Store, view: &View<Memory>) -> Result<(), ReadError> {
    let (keys_max, bytes_max) = (1, 1000);
    let mut walk = HashWalk::new(
        store,
        0,
        PartLimits {
            keys_max,
            bytes_max,
        },
    )?;
    while walk.refresh(store)?.is_none() {
        walk.list_part(store);
        if !walk.is_listing() {
            walk.on_slice(hash_slice(view, &walk.next_slice())?);
        }
    }
    Ok(())
}

fn is_corrupt<T>(result: Result<T, ReadError>) -> bool {
    matches!(result, Err(ReadError::Disk(error)) if error.kind == DiskErrorKind::Corrupt)
}

/// Goal: replays, hashes and the changes of a revision fail if they lack a record. Method: remove
/// each record in turn, without the index.
#[test]
fn scans_detect_each_missing_record() {
    let (store, view) = history();
    hash_on_workers(&store, &view).unwrap();
    let mut records = Vec::new();
    let mut collect = |key: &[u8], value: &[u8]| {
        records.push((Bytes::copy_from_slice(key), outline(key, value).unwrap()));
        ControlFlow::Continue(())
    };
    view.range(Bucket::Key, b"", None, &mut collect).unwrap();
    assert!(records.len() > 20);
    for (key, record) in records {
        let (store, mut view) = history();
        view.delete(Bucket::Key, key);
        let hash = store.hash_kv(0).unwrap().step(&store, &view, 1000);
        assert!(is_corrupt(hash), "{record:?}");
        // The others were overwritten or deleted, and do not count.
        if record.revision != COMPACTED {
            assert!(is_corrupt(hash_on_workers(&store, &view)), "{record:?}");
        }
        let query = HistoryQuery {
            from: COMPACTED,
            to: i64::MAX,
            key: b"another key",
            range_end: b"",
            revisions_max: 100,
            bytes_max: 1000,
        };
        let is_readable = record.revision >= COMPACTED;
        assert_eq!(is_corrupt(store.history(&view, &query)), is_readable);
        assert_eq!(
            is_corrupt(store.written(&view, record.revision)),
            is_readable
        );
    }
}
