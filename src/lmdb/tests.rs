//! Tests for crashes between any two steps of file operations, and for damaged files.

use std::{
    cell::Cell,
    fs,
    ops::ControlFlow,
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use fated_core::{
    backend::{Backend, Bucket, ReadSnapshot, WriteBatch},
    kernel::{DiskError, DiskErrorKind, EntryId, LogIndex, SnapshotId, Term},
};

use super::{
    DataFormat, Lmdb, environment,
    layout::DATA_FILE,
    verify::{self, CheckDepth},
};

/// Simulates a crash after a number of steps, or the failure of a single step.
#[derive(Debug)]
pub struct CrashPoints {
    left: AtomicU64,
    once: AtomicBool,
}

impl Default for CrashPoints {
    fn default() -> Self {
        Self {
            left: AtomicU64::new(u64::MAX),
            once: AtomicBool::new(false),
        }
    }
}

impl CrashPoints {
    /// Fails all steps after the first `steps` ones.
    pub fn after(&self, steps: u64) {
        self.left.store(steps, Ordering::SeqCst);
    }

    /// Fails only the step after the first `steps` ones.
    pub fn fail_one(&self, steps: u64) {
        self.after(steps);
        self.once.store(true, Ordering::SeqCst);
    }

    pub fn pass(&self, name: &'static str) -> Result<(), DiskError> {
        let left = self.left.load(Ordering::SeqCst);
        if left == 0 {
            if self.once.load(Ordering::SeqCst) {
                self.after(u64::MAX);
            }
            return Err(DiskError::new(DiskErrorKind::Io, name));
        }
        self.left.store(left - 1, Ordering::SeqCst);
        Ok(())
    }
}

/// Returns a batch whose values, index and hash identify the state.
pub fn batch(state: u64) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for key in 0..50_u64 {
        let key = Bytes::copy_from_slice(&key.to_be_bytes());
        batch.put(Bucket::Key, key, Bytes::from(format!("state {state}")));
    }
    let index = LogIndex::new(state);
    batch.consistent = EntryId::new(Term::new(1), index);
    batch.state_hash = state;
    batch
}

fn state(lmdb: &Lmdb) -> u64 {
    let snapshot = lmdb.snapshot().unwrap();
    let state = snapshot.state_hash().unwrap();
    let mut keys = 0;
    snapshot
        .range(Bucket::Key, &[], None, &mut |_, value| {
            assert_eq!(value, format!("state {state}").as_bytes());
            keys += 1;
            ControlFlow::Continue(())
        })
        .unwrap();
    assert_eq!(keys, if state == 0 { 0 } else { 50 });
    assert_eq!(snapshot.consistent().unwrap().index.get(), state);
    state
}

fn check_length(file: &Path) -> Result<(), DiskError> {
    verify::check_file(file.parent().unwrap(), CheckDepth::Outline)
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Runs `act` on a store in state 1 repeatedly, with a simulated crash after 0, 1, 2, ... steps.
/// Calls `check` with the reopened store each time. Returns the number of steps of `act`.
fn crash_everywhere(
    act: impl Fn(&Lmdb) -> Result<(), DiskError>,
    check: impl Fn(&Lmdb, u64),
) -> u64 {
    for steps in 0.. {
        let dir = tempfile::tempdir().unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        lmdb.commit(&batch(1)).unwrap();
        lmdb.shared.crash_points.after(steps);
        let done = act(&lmdb).is_ok();
        drop(lmdb);
        let lmdb = Lmdb::open(dir.path()).unwrap();
        let obsolete = names(dir.path())
            .into_iter()
            .filter(|name| !name.starts_with("sealed-"))
            .count();
        assert_eq!(obsolete, 1, "one store after {steps} steps");
        check(&lmdb, steps);
        lmdb.commit(&batch(900)).unwrap();
        assert_eq!(state(&lmdb), 900);
        if done {
            return steps;
        }
    }
    unreachable!("the steps of an operation are few")
}

fn stage(lmdb: &Lmdb, id: SnapshotId) -> Result<(), DiskError> {
    lmdb.stage_open(id)?;
    lmdb.stage_write(id, &batch(2))?;
    lmdb.stage_seal(id)
}

/// Goal: an interrupted defragmentation changes no data. Method: stop before each step.
#[test]
fn interrupted_defragmentation_keeps_data() {
    let steps = crash_everywhere(
        |lmdb| lmdb.defragment().map(drop),
        |lmdb, _| {
            assert_eq!(state(lmdb), 1);
            assert_eq!(lmdb.sealed().unwrap(), None);
        },
    );
    assert_eq!(steps, 8);
}

/// Goal: a defragmentation in parts loses none of the commits between them, and an incomplete copy
/// is removed. Method: stop before each step and check for the last commit.
#[test]
fn commits_between_parts_are_kept() {
    let last = Cell::new(1);
    let steps = crash_everywhere(
        |lmdb| {
            last.set(1);
            for index in 2.. {
                if let Some(size) = lmdb.defragment_part(300)? {
                    assert_eq!(size, lmdb.size()?);
                    return lmdb.remove_replaced();
                }
                lmdb.commit(&batch(index))?;
                last.set(index);
            }
            unreachable!("each part copies more than was committed")
        },
        |lmdb, _| assert_eq!(state(lmdb), last.get()),
    );
    assert_eq!(steps, 9, "a part more than in one go");
}

/// Goal: after a crash during a conversion, the store and a sealed snapshot have all their data in
/// either format, and the conversion can be repeated. Method: stop before each step.
#[test]
fn an_interrupted_conversion_keeps_data() {
    let id = SnapshotId::new(5);
    let formats = [DataFormat::Plain, DataFormat::Checksummed];
    for [from, to] in [formats, [formats[1], formats[0]]] {
        let converted = Cell::new(0);
        let steps = crash_everywhere(
            |lmdb| {
                let left = lmdb
                    .shared
                    .crash_points
                    .left
                    .swap(u64::MAX, Ordering::SeqCst);
                stage(lmdb, id).unwrap();
                lmdb.convert(from).unwrap();
                lmdb.shared.crash_points.after(left);
                lmdb.convert(to)
            },
            |lmdb, _| {
                assert_eq!(state(lmdb), 1);
                converted.set(converted.get() + u64::from(lmdb.data_format() == to));
                lmdb.convert(to).unwrap();
                assert_eq!((state(lmdb), lmdb.data_format()), (1, to));
                lmdb.stage_install(id).unwrap();
                assert_eq!((state(lmdb), lmdb.data_format()), (2, to));
            },
        );
        assert_eq!((steps, converted.get()), (10, 7));
    }
}

/// Goal: the files of a replaced store are removed when it has no more snapshots.
#[test]
fn replaced_stores_are_removed_when_unused() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    lmdb.commit(&batch(1)).unwrap();
    let reader = lmdb.snapshot().unwrap();
    lmdb.defragment().unwrap();
    let both = ["store-0000000000000001", "store-0000000000000002"];
    assert_eq!(names(dir.path()), both);
    lmdb.commit(&batch(2)).unwrap();
    assert_eq!(reader.state_hash().unwrap(), 1);
    lmdb.remove_replaced().unwrap();
    assert_eq!(names(dir.path()), both);
    drop(reader);
    lmdb.remove_replaced().unwrap();
    assert_eq!(names(dir.path()), both[1..]);
    assert_eq!(state(&lmdb), 2);
}

/// Goal: a removal that the system refuses does not halt the member, and is repeated. Method: a
/// file in place of the directory causes the same kind of error as a lack of descriptors.
#[test]
fn a_refused_removal_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let reader = lmdb.snapshot().unwrap();
    lmdb.defragment().unwrap();
    let [old, moved] = ["store-0000000000000001", "moved"].map(|name| dir.path().join(name));
    fs::rename(&old, &moved).unwrap();
    fs::write(&old, "").unwrap();
    drop(reader);
    lmdb.remove_replaced().unwrap();
    fs::remove_file(&old).unwrap();
    fs::rename(&moved, &old).unwrap();
    lmdb.remove_replaced().unwrap();
    assert_eq!(names(dir.path()), ["store-0000000000000002"]);
}

/// Goal: a replaced store that an operator has deleted causes no error, which the scrub would
/// report as damage.
#[test]
fn a_replaced_store_may_be_missing() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    lmdb.commit(&batch(1)).unwrap();
    let reader = lmdb.snapshot().unwrap();
    lmdb.defragment().unwrap();
    fs::remove_dir_all(dir.path().join("store-0000000000000001")).unwrap();
    drop(reader);
    lmdb.verify(&mut |_| ControlFlow::Continue(())).unwrap();
    assert_eq!(state(&lmdb), 1);
}

/// Goal: the stored number of bytes in leaf pages and the digest are exact, also during
/// defragmentations. Method: compare them with the entries after random writes.
#[test]
fn the_stored_leaf_page_size_is_exact() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let check = |lmdb: &Lmdb| {
        let snapshot = lmdb.snapshot().unwrap();
        let (counted, walked) = snapshot.filled(lmdb.live().store.page_bytes());
        assert_eq!(counted, Some(walked));
        let verified = lmdb.verify(&mut |_| ControlFlow::Continue(())).unwrap();
        assert_eq!(verified.records, snapshot.extent().unwrap().records);
    };
    for round in 0..40_u64 {
        let mut batch = WriteBatch::default();
        for number in 0..60 {
            let seed = round * 31 + number * 7;
            let long = if seed % 11 == 0 { 600 } else { 4 };
            let mut key = vec![b'k'; long];
            key.extend((seed % 97).to_be_bytes());
            if seed % 3 == 0 {
                batch.delete(Bucket::Key, key.into());
            } else {
                let value = vec![0; (seed * 53 % 5000) as usize];
                batch.put(Bucket::Key, key.into(), value.into());
            }
        }
        lmdb.commit(&batch).unwrap();
        check(&lmdb);
        if round % 7 < 6 {
            lmdb.defragment_part(20_000).unwrap();
        }
        check(&lmdb);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_verification_reads_a_large_value_once() {
    let reads = || {
        let text = fs::read_to_string("/proc/thread-self/io").ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("syscr: "));
        line?.parse::<u64>().ok()
    };
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let mut batch = WriteBatch::default();
    for number in 0..100_u8 {
        batch.put(Bucket::Key, vec![number].into(), vec![0_u8; 40_000].into());
    }
    lmdb.commit(&batch).unwrap();
    // Some kernels do not count reads.
    let Some(before) = reads() else { return };
    lmdb.verify(&mut |_| ControlFlow::Continue(())).unwrap();
    let count = reads().unwrap() - before;
    assert!(count < 150, "{count}");
}

/// Goal: installing a snapshot aborts a running defragmentation and removes its copy.
#[test]
fn a_snapshot_aborts_a_defragmentation() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    lmdb.commit(&batch(1)).unwrap();
    assert_eq!(lmdb.defragment_part(1).unwrap(), None);
    let id = SnapshotId::new(3);
    stage(&lmdb, id).unwrap();
    lmdb.stage_install(id).unwrap();
    lmdb.commit(&batch(3)).unwrap();
    lmdb.remove_replaced().unwrap();
    assert_eq!(names(dir.path()), ["store-0000000000000002"]);
    lmdb.defragment().unwrap();
    assert_eq!(state(&lmdb), 3);
}

/// Goal: after a crash, a received snapshot is either sealed and can be installed, or is removed.
#[test]
fn a_crash_leaves_no_unsealed_snapshot() {
    let id = SnapshotId::new(4);
    let sealed = Cell::new(0);
    let steps = crash_everywhere(
        |lmdb| stage(lmdb, id),
        |lmdb, _| {
            assert_eq!(state(lmdb), 1);
            let Some(found) = lmdb.sealed().unwrap() else {
                assert!(lmdb.stage_install(id).is_err());
                return;
            };
            assert_eq!(found, (id, batch(2).consistent));
            lmdb.stage_install(id).unwrap();
            assert_eq!(state(lmdb), 2);
            sealed.set(sealed.get() + 1);
        },
    );
    assert_eq!(steps, 5);
    assert_eq!(
        sealed.get(),
        2,
        "before and after the rename was made durable"
    );
}

/// Goal: after a crash, the installation of a snapshot is either complete or can be repeated.
#[test]
fn an_interrupted_install_can_be_repeated() {
    let id = SnapshotId::new(7);
    let states = std::cell::RefCell::new(Vec::new());
    let steps = crash_everywhere(
        |lmdb| {
            let left = lmdb
                .shared
                .crash_points
                .left
                .swap(u64::MAX, Ordering::SeqCst);
            stage(lmdb, id).unwrap();
            lmdb.shared.crash_points.after(left);
            lmdb.stage_install(id).map(drop)
        },
        |lmdb, _| {
            let waits = lmdb.sealed().unwrap();
            assert_eq!(waits.is_some(), state(lmdb) == 1);
            states.borrow_mut().push(state(lmdb));
            if let Some((id, _)) = waits {
                lmdb.stage_install(id).unwrap();
            }
            assert_eq!(state(lmdb), 2);
        },
    );
    assert_eq!(steps, 3);
    assert_eq!(*states.borrow(), [1, 2, 2, 2]);
}

/// Goal: after a crash while a snapshot is dropped, no partly removed snapshot is found.
#[test]
fn partly_dropped_snapshots_are_not_found() {
    let id = SnapshotId::new(7);
    let steps = crash_everywhere(
        |lmdb| {
            let left = lmdb
                .shared
                .crash_points
                .left
                .swap(u64::MAX, Ordering::SeqCst);
            stage(lmdb, id).unwrap();
            lmdb.shared.crash_points.after(left);
            lmdb.stage_drop(id)
        },
        |lmdb, _| {
            assert_eq!(state(lmdb), 1);
            assert_eq!(lmdb.sealed().unwrap(), None);
        },
    );
    assert_eq!(steps, 1);
}

/// Goal: a store can be opened after a crash during its creation.
#[test]
fn a_store_opens_after_interrupted_creation() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("deep/store");
    fs::create_dir_all(path.join("fresh")).unwrap();
    fs::write(path.join("fresh").join(DATA_FILE), b"half").unwrap();
    fs::create_dir(path.join("stage-1")).unwrap();
    fs::create_dir_all(path.join("damaged-1/store-0000000000000009")).unwrap();
    fs::write(path.join("notes.txt"), b"not ours").unwrap();
    let lmdb = Lmdb::open(&path).unwrap();
    assert_eq!(state(&lmdb), 0);
    assert_eq!(
        names(&path),
        ["damaged-1", "notes.txt", "store-0000000000000001"]
    );
}

/// Goal: all writes fail after a failed switch.
#[test]
fn writes_fail_after_a_failed_switch() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    lmdb.shared.crash_points.after(5);
    let failure = lmdb.defragment().unwrap_err();
    lmdb.shared.crash_points.after(u64::MAX);
    assert_eq!(lmdb.commit(&batch(1)).unwrap_err(), failure);
    assert_eq!(lmdb.defragment().unwrap_err(), failure);
}

/// Goal: after a failed copy the store is usable and the copy is removed. Method: fail each step of
/// the copy.
#[test]
fn a_store_is_usable_after_a_failed_copy() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    for steps in 0..3 {
        lmdb.commit(&batch(1 + steps)).unwrap();
        lmdb.shared.crash_points.fail_one(steps);
        let failure = lmdb.defragment().unwrap_err();
        assert!(failure.detail.starts_with("copy"), "{failure}");
        assert_eq!(names(dir.path()), ["store-0000000000000001"]);
    }
    lmdb.commit(&batch(4)).unwrap();
    assert_eq!(state(&lmdb), 4);
    lmdb.defragment().unwrap();
    assert_eq!(names(dir.path()), ["store-0000000000000002"]);
}

/// Goal: a truncated file is rejected with an error before it is mapped, because accessing the map
/// would kill the process. Method: truncate the file at every page.
#[test]
fn truncated_files_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let mut large = batch(1);
    let value = Bytes::from(vec![7; 20_000]);
    large.put(Bucket::Cluster, Bytes::from_static(b"large"), value);
    lmdb.commit(&large).unwrap();
    lmdb.defragment().unwrap();
    let page = lmdb.live().store.page_bytes();
    drop(lmdb);
    let file = dir.path().join("store-0000000000000002").join(DATA_FILE);
    let whole = fs::read(&file).unwrap();
    check_length(&file).unwrap();
    let mut refused = 0;
    for length in (0..whole.len()).step_by(page) {
        fs::write(&file, &whole[..length]).unwrap();
        let error = match Lmdb::open(dir.path()) {
            Err(error) => error,
            // The missing pages at the end may have been free.
            Ok(lmdb) => {
                assert_eq!(state(&lmdb), 1);
                continue;
            }
        };
        assert_eq!(error.kind, DiskErrorKind::Corrupt, "{error}");
        refused += 1;
    }
    assert!(refused >= 10, "only {refused} cuts were refused");
    fs::remove_file(&file).unwrap();
    assert_eq!(
        Lmdb::open(dir.path()).unwrap_err().kind,
        DiskErrorKind::Corrupt
    );
}

/// Goal: a file without its last free pages is accepted, because LMDB does not write all of them.
/// Method: remove a large value from the end of the file, and cut off its last page.
#[test]
fn a_file_may_lack_its_last_free_pages() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    for state in 1..20 {
        lmdb.commit(&batch(state)).unwrap();
    }
    let (mut put, mut delete) = (WriteBatch::default(), WriteBatch::default());
    put.put(Bucket::Auth, "a".into(), vec![1; 90_000].into());
    delete.delete(Bucket::Auth, "a".into());
    for batch in [put, delete, batch(20), batch(21), batch(22)] {
        lmdb.commit(&batch).unwrap();
    }
    let file = lmdb.live().store.dir().join(DATA_FILE);
    let page = lmdb.live().store.page_bytes();
    drop(lmdb);
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() - page]).unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    assert_eq!(state(&lmdb), 22);
    lmdb.commit(&batch(23)).unwrap();
}

/// Goal: a missing last page of a large value is detected. Method: create free pages for the tree
/// first, so that the large value is at the end of the file.
#[test]
fn truncated_large_values_are_detected() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    for state in 1..20 {
        lmdb.commit(&batch(state)).unwrap();
    }
    let mut large = WriteBatch::default();
    large.put(
        Bucket::Key,
        Bytes::from_static(b"a"),
        vec![1; 90_000].into(),
    );
    let size = lmdb.commit(&large).unwrap();
    let file = lmdb.live().store.dir().join(DATA_FILE);
    let page = lmdb.live().store.page_bytes();
    drop(lmdb);
    check_length(&file).unwrap();
    let bytes = fs::read(&file).unwrap();
    assert_eq!(bytes.len() as u64, size.file_bytes);
    assert_eq!(
        bytes.last(),
        Some(&0),
        "the value does not fill its last page"
    );
    assert_eq!(bytes[bytes.len() - page], 1, "the value comes last");
    fs::write(&file, &bytes[..bytes.len() - page]).unwrap();
    let error = check_length(&file).unwrap_err();
    assert_eq!(error.kind, DiskErrorKind::Corrupt);
    assert!(error.detail.contains("is truncated"), "{error}");
}

/// Goal: a file with invalid content is rejected.
#[test]
fn files_with_invalid_content_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(Lmdb::open(dir.path()).unwrap());
    let file = dir.path().join("store-0000000000000001").join(DATA_FILE);
    fs::write(&file, vec![0x5a; 100_000]).unwrap();
    let error = Lmdb::open(dir.path()).unwrap_err();
    assert_eq!(error.kind, DiskErrorKind::Corrupt);
    assert!(error.detail.contains("data.mdb"), "{error}");
}

/// Goal: errors for a full disk and a full memory map differ from those of a failing disk, and have
/// a remedy.
#[test]
fn full_disk_errors_are_distinguished() {
    let path = Path::new("/data");
    let no_space = heed::Error::Io(std::io::Error::from_raw_os_error(28));
    let full = environment::error(path, no_space);
    assert_eq!(full.kind, DiskErrorKind::Full);
    assert!(full.detail.contains("free space"), "{full}");
    let full = environment::error(path, heed::Error::Mdb(heed::MdbError::MapFull));
    assert_eq!(full.kind, DiskErrorKind::Full);
    assert!(full.detail.contains("defragment"), "{full}");
    let broken = heed::Error::Io(std::io::Error::from_raw_os_error(5));
    assert_eq!(environment::error(path, broken).kind, DiskErrorKind::Io);
}

/// Goal: a process cannot open a store twice.
#[test]
fn a_store_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let id = SnapshotId::new(1);
    lmdb.stage_open(id).unwrap();
    assert!(Lmdb::open(dir.path()).is_err());
    lmdb.stage_write(id, &batch(2)).unwrap();
    lmdb.stage_seal(id).unwrap();
    drop(lmdb);
    Lmdb::open(dir.path()).unwrap();
}

#[test]
fn commits_do_not_change_a_hard_link_of_the_store() {
    let dir = tempfile::tempdir().unwrap();
    drop(Lmdb::open(dir.path()).unwrap());
    let file = dir.path().join("store-0000000000000001").join(DATA_FILE);
    let link = dir.path().join("link");
    fs::hard_link(&file, &link).unwrap();
    let before = fs::read(&link).unwrap();
    Lmdb::open(dir.path()).unwrap().commit(&batch(1)).unwrap();
    assert!(fs::read(&link).unwrap() == before && fs::read(&file).unwrap() != before);
}

#[test]
fn a_defragmentation_keeps_owners_and_modes() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let paths = |generation: u64| {
        let store = dir.path().join(format!("store-{generation:016}"));
        [store.join(DATA_FILE), store.join("lock.mdb"), store]
    };
    for (path, mode) in paths(1).iter().zip([0o640, 0o660, 0o710]) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        // Only root can change the owner.
        let _ = chown(path, Some(65534), Some(65534));
    }
    let access = |generation: u64| {
        let files = paths(generation).map(|path| path.metadata().unwrap());
        files.map(|file| (file.uid(), file.gid(), file.mode()))
    };
    let before = access(1);
    lmdb.defragment().unwrap();
    assert_eq!(access(2), before);
}

#[test]
fn a_new_lock_file_gets_the_owner_and_mode_of_the_store() {
    let dir = tempfile::tempdir().unwrap();
    drop(Lmdb::open(dir.path()).unwrap());
    let store = dir.path().join("store-0000000000000001");
    let [data, lock] = [DATA_FILE, "lock.mdb"].map(|name| store.join(name));
    fs::remove_file(&lock).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o660)).unwrap();
    // Only root can change the owner.
    let _ = chown(&data, Some(65534), Some(65534));
    drop(Lmdb::open(dir.path()).unwrap());
    let files = [data, lock].map(|path| path.metadata().unwrap());
    let [expected, actual] = files.map(|file| (file.uid(), file.gid(), file.mode()));
    assert_eq!(actual, expected);
}
