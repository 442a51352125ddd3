//! Records file system calls in tests, to verify that their order is safe in case of a power
//! failure.
//!
//! The page cache survives a killed process. Neither tests that stop a store nor the simulator,
//! which copies the files of a crashed member, can therefore detect a missing sync. The recorded
//! calls show whether a file was renamed before it was durable.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use fated_core::{backend::Backend, kernel::SnapshotId};

use super::{Lmdb, layout::DATA_FILE, tests::batch};

/// A call whose order matters in case of a power failure.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FileCall {
    /// A directory with the files of a store was created.
    Create(PathBuf),
    /// A transaction was committed to the store in a directory.
    Write(PathBuf),
    /// A file or a directory was synced.
    Sync(PathBuf),
    Rename(PathBuf, PathBuf),
    /// A directory was removed, or a file in it was truncated.
    Remove(PathBuf),
}

thread_local! {
    static CALLS: RefCell<Vec<FileCall>> = const { RefCell::new(Vec::new()) };
}

/// Adds a call to the record of the current thread.
pub fn record_call(call: FileCall) {
    CALLS.with_borrow_mut(|calls| calls.push(call));
}

/// Removes and returns the record of the current thread.
fn take() -> Vec<FileCall> {
    CALLS.take()
}

fn is_store(dir: &Path) -> bool {
    let name = dir.file_name().expect("a store directory");
    name.to_string_lossy().starts_with("store-")
}

/// Returns an error if a power failure during the recorded calls could lose data.
fn check(root_dir: &Path, calls: &[FileCall]) -> Result<(), String> {
    let mut unsynced_data = BTreeSet::new();
    let mut unsynced_files = BTreeSet::new();
    let mut unsynced_name = None;
    for call in calls {
        match call {
            FileCall::Create(dir) => {
                unsynced_data.insert(dir.clone());
                unsynced_files.insert(dir.clone());
            }
            FileCall::Write(dir) => {
                if unsynced_name.as_ref() == Some(dir) {
                    return Err(format!("{dir:?} is written to before its name is durable"));
                }
                // Each commit of a live store is synced.
                if !is_store(dir) {
                    unsynced_data.insert(dir.clone());
                }
            }
            FileCall::Sync(path) if path == root_dir => unsynced_name = None,
            FileCall::Sync(path) if path.ends_with(DATA_FILE) => {
                unsynced_data.remove(path.parent().expect("a file in a directory"));
            }
            FileCall::Sync(path) => {
                unsynced_files.remove(path);
            }
            FileCall::Rename(from, to) => {
                if unsynced_data.contains(from) {
                    return Err(format!("{from:?} is renamed before its data are durable"));
                }
                if unsynced_files.contains(from) {
                    return Err(format!("{from:?} is renamed before its files are durable"));
                }
                unsynced_name = Some(to.clone());
            }
            FileCall::Remove(dir) => {
                if is_store(dir) && unsynced_name.is_some() {
                    return Err(format!(
                        "{dir:?} is removed before its replacement's name is durable"
                    ));
                }
                unsynced_data.remove(dir);
                unsynced_files.remove(dir);
            }
        }
    }
    match unsynced_name {
        Some(name) => Err(format!("{name:?} is left without its name being durable")),
        None => Ok(()),
    }
}

/// Goal: files are durable before they are renamed, and nothing is removed before its replacement
/// is durable. Method: check the record of a run with defragmentations and a snapshot. Then remove
/// all syncs of one kind from the record, and verify that the check detects it.
#[test]
fn files_are_synced_before_their_rename() {
    let dir = tempfile::tempdir().unwrap();
    let root_dir = dir.path();
    take();
    let lmdb = Lmdb::open(root_dir).unwrap();
    lmdb.commit(&batch(1)).unwrap();
    for index in 2.. {
        let is_done = lmdb.defragment_part(300).unwrap().is_some();
        lmdb.commit(&batch(index)).unwrap();
        if is_done {
            break;
        }
    }
    lmdb.remove_replaced().unwrap();
    let id = SnapshotId::new(3);
    lmdb.stage_open(id).unwrap();
    lmdb.stage_write(id, &batch(90)).unwrap();
    lmdb.stage_seal(id).unwrap();
    lmdb.stage_install(id).unwrap();
    lmdb.remove_replaced().unwrap();
    lmdb.defragment().unwrap();
    let calls = take();
    assert_eq!(check(root_dir, &calls), Ok(()));
    let renames = |call: &&FileCall| matches!(call, FileCall::Rename(..));
    assert_eq!(calls.iter().filter(renames).count(), 5);
    let copy = root_dir.join("fresh");
    let snapshot = root_dir.join("stage-3");
    let data = |dir: &Path| dir.join(DATA_FILE);
    for forgotten in [
        data(&copy),
        data(&snapshot),
        copy,
        snapshot,
        root_dir.to_owned(),
    ] {
        let mut fewer = calls.clone();
        fewer.retain(|call| *call != FileCall::Sync(forgotten.clone()));
        assert!(fewer.len() < calls.len(), "{forgotten:?} is synced");
        assert!(check(root_dir, &fewer).is_err(), "{forgotten:?} must be");
    }
}

/// Goal: the check detects a sync that is too late. Method: swap a rename with the last sync of the
/// copy.
#[test]
fn a_rename_before_the_sync_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    take();
    lmdb.commit(&batch(1)).unwrap();
    lmdb.defragment().unwrap();
    let mut calls = take();
    let copy = FileCall::Sync(dir.path().join("fresh").join(DATA_FILE));
    calls.dedup_by(|one, other| *one == copy && one == other);
    assert_eq!(check(dir.path(), &calls), Ok(()));
    let sync = calls.iter().rposition(|call| *call == copy);
    let rename = calls
        .iter()
        .rposition(|call| matches!(call, FileCall::Rename(..)));
    let (sync, rename) = (sync.expect("it is synced"), rename.expect("it gets a name"));
    assert!(sync < rename);
    calls.swap(sync, rename);
    assert!(check(dir.path(), &calls).is_err());
}
