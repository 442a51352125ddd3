//! Individual backend tests: file size, defragmentation, damaged snapshots, concurrent I/O queues,
//! and crashes of the memory backend.

use fated_core::{
    backend::View,
    kernel::{IoQueue, SegmentId},
};

use super::*;

fn numbered_write(bucket: Bucket, key: u64, value: &[u8]) -> Write {
    let key = Bytes::copy_from_slice(&key.to_be_bytes());
    (bucket, key, Some(Bytes::copy_from_slice(value)))
}

/// Goal: a new store is small.
#[test]
fn empty_store_is_small() {
    let dir = directory();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let size = lmdb.size().unwrap();
    assert!(size.file_bytes < 128 * 1024, "{size:?}");
    assert!(size.used_bytes <= size.file_bytes, "{size:?}");
}

/// Goal: free pages are reused while snapshots are opened and closed. Method: overwrites the same
/// keys for many commits through a view, which takes a snapshot at each commit.
#[test]
fn churn_stays_bounded() {
    let dir = directory();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let mut view = View::new(lmdb.clone()).unwrap();
    let mut early = 0;
    for round in 0..400_u64 {
        for key in 0..100_u64 {
            let value = Bytes::from(vec![round as u8; 300 + (key * 37 % 4000) as usize]);
            view.put(
                Bucket::Key,
                Bytes::copy_from_slice(&key.to_be_bytes()),
                value,
            );
        }
        let batch = view.cut().unwrap();
        let size = lmdb.commit(&batch).unwrap();
        view.committed().unwrap();
        if round == 40 {
            early = size.file_bytes;
        }
        assert!(size.used_bytes <= size.file_bytes);
    }
    let late = lmdb.size().unwrap().file_bytes;
    assert!(late <= early + early / 2, "from {early} to {late} bytes");
}

/// Goal: ascending keys fill their pages, and a defragmentation releases the space of deleted ones
/// while an earlier snapshot stays readable.
#[test]
fn defragmentation_gives_space_back() {
    let dir = directory();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let mut model = StoreModel::default();
    for part in 0..20_u64 {
        let keys = part * 500..(part + 1) * 500;
        let writes: Vec<Write> = keys
            .map(|key| numbered_write(Bucket::Key, key, &[7; 100]))
            .collect();
        lmdb.commit(&model.step(&writes)).unwrap();
    }
    let full = lmdb.size().unwrap();
    let content = 10_000 * (8 + 100);
    assert!(
        full.used_bytes < content * 5 / 4,
        "{full:?}, content {content}"
    );
    let (before, before_model) = (lmdb.snapshot().unwrap(), model.clone());
    let deletes: Vec<Write> = (0..9_900_u64)
        .map(|key| {
            (
                Bucket::Key,
                Bytes::copy_from_slice(&key.to_be_bytes()),
                None,
            )
        })
        .collect();
    let size = lmdb.commit(&model.step(&deletes)).unwrap();
    assert!(size.file_bytes >= full.file_bytes);
    assert!(size.used_bytes < full.used_bytes / 4, "{size:?}");
    let size = lmdb.defragment().unwrap();
    assert!(size.file_bytes < full.file_bytes / 10, "{size:?}");
    assert_eq!(size, lmdb.size().unwrap());
    check(&before, &before_model);
    check(&lmdb.snapshot().unwrap(), &model);
    lmdb.commit(&model.step(&[numbered_write(Bucket::Key, 1, b"back")]))
        .unwrap();
    check(&lmdb.snapshot().unwrap(), &model);
}

/// Goal: a damaged or incomplete snapshot is never installed, regardless of later writes.
#[test]
fn damaged_snapshot_is_refused() {
    let source = Executor::new(Memory::default());
    let writes: Vec<Write> = (0..500)
        .map(|key| numbered_write(Bucket::Key, key, b"value"))
        .collect();
    source
        .backend()
        .commit(&StoreModel::default().step(&writes))
        .unwrap();
    let id = SnapshotId::new(3);
    let chunks = read_all(&source, id, 2_000);
    let dir = directory();
    let target = Executor::new(Lmdb::open(dir.path()).unwrap());
    for lost in 0..chunks.len() {
        target.execute(&DiskOp::StageOpen { id }).unwrap();
        for (at, chunk) in chunks.iter().enumerate() {
            let data = chunk.clone();
            if at != lost {
                // This write may already fail, and the later operations must then fail too.
                let _ = target.execute(&DiskOp::StageWrite { id, data });
            }
        }
        let error = target.execute(&DiskOp::StageSeal { id }).unwrap_err();
        assert_eq!(error.kind, DiskErrorKind::Corrupt, "{error}");
        let error = target.execute(&DiskOp::StageInstall { id }).unwrap_err();
        assert_eq!(error.kind, DiskErrorKind::Missing, "{error}");
    }
    check(
        &target.backend().snapshot().unwrap(),
        &StoreModel::default(),
    );
    transfer(&source, &target, id, 1_000).unwrap();
    let installed = target.backend().snapshot().unwrap();
    assert_eq!(installed.extent().unwrap().records, 500);
}

/// Goal: a pinned snapshot is read on one thread while another commits.
#[test]
fn snapshots_are_read_during_commits() {
    let dir = directory();
    let executor = Executor::new(Lmdb::open(dir.path()).unwrap());
    let mut model = StoreModel::default();
    let writes: Vec<Write> = (0..2_000)
        .map(|key| numbered_write(Bucket::Key, key, &[1; 50]))
        .collect();
    executor.backend().commit(&model.step(&writes)).unwrap();
    let pinned = model.clone();
    let id = SnapshotId::new(1);
    executor.execute(&DiskOp::SnapshotOpen { id }).unwrap();
    let reader = executor.clone();
    let reading = std::thread::spawn(move || {
        let copy = Executor::new(Memory::default());
        copy.execute(&DiskOp::StageOpen { id }).unwrap();
        let mut cursor = None;
        loop {
            let read = DiskOp::SnapshotRead {
                id,
                cursor,
                bytes_max: 500,
            };
            let DiskOutcome::SnapshotChunk { data, next } = reader.execute(&read).unwrap() else {
                panic!("a snapshot read returned no chunk");
            };
            copy.execute(&DiskOp::StageWrite { id, data }).unwrap();
            cursor = next;
            if cursor.is_none() {
                break;
            }
        }
        copy.execute(&DiskOp::StageSeal { id }).unwrap();
        copy.execute(&DiskOp::StageInstall { id }).unwrap();
        copy.backend().contents()
    });
    for round in 0..50_u64 {
        let batch = Arc::new(model.step(&[numbered_write(Bucket::Key, round * 7, b"changed")]));
        executor.execute(&DiskOp::Commit { batch }).unwrap();
    }
    executor.backend().defragment().unwrap();
    check(&reading.join().unwrap(), &pinned);
    check(&executor.backend().snapshot().unwrap(), &model);
}

/// Goal: operations of the log's I/O queues are rejected with the name of the queue.
#[test]
fn log_operations_are_refused() {
    let executor = Executor::new(Memory::default());
    let op = DiskOp::WalRemove {
        before: SegmentId::new(1),
    };
    assert_eq!(op.queue(), IoQueue::Segments);
    let error = executor.execute(&op).unwrap_err();
    assert!(error.detail.contains("Segments"), "{error}");
}

/// Goal: after a crash the memory backend retains its commits and a sealed snapshot, and the I/O
/// queues of the crashed node can no longer change it.
#[test]
fn memory_after_crash() {
    let memory = Memory::default();
    let mut model = StoreModel::default();
    memory
        .commit(&model.step(&[numbered_write(Bucket::Key, 1, b"a")]))
        .unwrap();
    let id = SnapshotId::new(9);
    memory.stage_open(id).unwrap();
    memory.stage_write(id, &model.clone().step(&[])).unwrap();
    let unsealed = memory.after_crash();
    memory.stage_seal(id).unwrap();
    let sealed = memory.after_crash();
    let contents = memory.contents();
    memory
        .commit(&model.clone().step(&[numbered_write(Bucket::Key, 2, b"b")]))
        .unwrap();
    assert_eq!(unsealed.sealed().unwrap(), None);
    assert_eq!(sealed.sealed().unwrap().map(|(id, _)| id), Some(id));
    for store in [&unsealed, &sealed] {
        check(&store.contents(), &model);
        assert_eq!(store.contents(), contents);
        assert_ne!(store.contents(), memory.contents());
    }
    assert!(unsealed.stage_seal(id).is_err());
    assert!(unsealed.stage_install(id).is_err());
    sealed.stage_install(id).unwrap();
    assert_eq!(sealed.contents().extent().unwrap().records, 0);
}
