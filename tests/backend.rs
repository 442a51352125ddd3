//! Compares the backends with a simple model and with each other, compares the view with a model,
//! and transfers snapshots between stores.

mod cases;
mod view;

use std::{collections::BTreeMap, ops::ControlFlow, path::Path, sync::Arc};

use bytes::Bytes;
use fated_core::{
    backend::{Backend, Bucket, Memory, ReadSnapshot, WriteBatch},
    host::executor::Executor,
    kernel::{DiskError, DiskErrorKind, DiskOp, DiskOutcome, EntryId, LogIndex, SnapshotId, Term},
};
use fated_lmdb::Lmdb;
use proptest::{collection::vec, prelude::*, sample::Index};
use tempfile::TempDir;

/// Model of a store: a map and the index of the last entry.
#[derive(Clone, Default, PartialEq, Debug)]
struct StoreModel {
    pairs: BTreeMap<(Bucket, Bytes), Bytes>,
    index: u64,
}

/// A bucket, a key, and the new value or `None` to delete it.
type Write = (Bucket, Bytes, Option<Bytes>);

impl StoreModel {
    /// Applies writes to the model and returns the equivalent batch for a backend.
    fn step(&mut self, writes: &[Write]) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for (bucket, key, value) in writes {
            match value.clone() {
                Some(value) => {
                    batch.put(*bucket, key.clone(), value.clone());
                    self.pairs.insert((*bucket, key.clone()), value);
                }
                None => {
                    batch.delete(*bucket, key.clone());
                    self.pairs.remove(&(*bucket, key.clone()));
                }
            }
        }
        self.index += 1;
        batch.consistent = EntryId::new(Term::new(5), LogIndex::new(self.index));
        batch.state_hash = !self.index;
        batch
    }

    fn range(&self, bucket: Bucket, from: &[u8], to: Option<&[u8]>) -> Vec<(Bytes, Bytes)> {
        let inside = |key: &[u8]| key >= from && to.is_none_or(|to| key < to);
        self.pairs
            .iter()
            .filter(|((at, key), _)| *at == bucket && inside(key))
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect()
    }
}

/// Asserts that the content of a snapshot equals the model.
fn check<S: ReadSnapshot>(snapshot: &S, model: &StoreModel) {
    for bucket in Bucket::ALL {
        assert_eq!(
            collect(snapshot, bucket, &[], None),
            model.range(bucket, &[], None)
        );
    }
    let extent = snapshot.extent().unwrap();
    assert_eq!(extent.records, model.pairs.len() as u64);
    assert_eq!(snapshot.consistent().unwrap().index.get(), model.index);
    let hash = if model.index == 0 { 0 } else { !model.index };
    assert_eq!(snapshot.state_hash().unwrap(), hash);
}

fn collect<S: ReadSnapshot>(
    snapshot: &S,
    bucket: Bucket,
    from: &[u8],
    to: Option<&[u8]>,
) -> Vec<(Bytes, Bytes)> {
    let mut found = Vec::new();
    snapshot
        .range(bucket, from, to, &mut |key, value| {
            found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        })
        .unwrap();
    found
}

/// Transfers a snapshot from one store to another through an executor, and installs it.
fn transfer<A: Backend, B: Backend>(
    from: &Executor<A>,
    to: &Executor<B>,
    id: SnapshotId,
    bytes_max: usize,
) -> Result<(), DiskError> {
    to.execute(&DiskOp::StageOpen { id })?;
    for data in read_all(from, id, bytes_max) {
        to.execute(&DiskOp::StageWrite { id, data })?;
    }
    to.execute(&DiskOp::StageSeal { id })?;
    to.execute(&DiskOp::StageInstall { id })?;
    Ok(())
}

/// Returns the snapshot chunks of the current state of a store.
fn read_all<B: Backend>(executor: &Executor<B>, id: SnapshotId, bytes_max: usize) -> Vec<Bytes> {
    let opened = executor.execute(&DiskOp::SnapshotOpen { id }).unwrap();
    assert!(matches!(opened, DiskOutcome::SnapshotOpened { .. }));
    let mut chunks = Vec::new();
    let mut cursor = None;
    loop {
        let read = DiskOp::SnapshotRead {
            id,
            cursor,
            bytes_max,
        };
        let DiskOutcome::SnapshotChunk { data, next } = executor.execute(&read).unwrap() else {
            panic!("a snapshot read returned no chunk");
        };
        chunks.push(data);
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    executor.execute(&DiskOp::SnapshotClose { id }).unwrap();
    let read = DiskOp::SnapshotRead {
        id,
        cursor: None,
        bytes_max,
    };
    let closed = executor.execute(&read).unwrap_err();
    assert_eq!(closed.kind, DiskErrorKind::Missing);
    chunks
}

/// Returns a directory, in memory if possible, because these tests do not depend on the device.
fn directory() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    }
}

fn bucket() -> impl Strategy<Value = Bucket> {
    prop_oneof![3 => Just(Bucket::Key), 1 => Just(Bucket::AuthUsers), 1 => Just(Bucket::Meta)]
}

/// Few short keys, so that operations affect each other, and long ones near LMDB's maximum length.
fn key() -> impl Strategy<Value = Bytes> {
    let long = (509..515_usize, vec(0..3_u8, 0..3)).prop_map(|(length, tail)| {
        let mut key = vec![1; length];
        key.extend(tail);
        key
    });
    prop_oneof![6 => vec(0..3_u8, 1..5), 1 => long].prop_map(Bytes::from)
}

fn writes() -> impl Strategy<Value = Vec<Write>> {
    let value = prop_oneof![
        8 => vec(any::<u8>(), 0..12),
        1 => vec(any::<u8>(), 5_000..9_000),
    ];
    let value = proptest::option::weighted(0.7, value.prop_map(Bytes::from));
    vec((bucket(), key(), value), 0..20)
}

#[derive(Clone, Debug)]
enum BackendAction {
    Commit(Vec<Write>),
    Hold,
    Release(Index),
    Read(Bucket, Bytes, Option<Bytes>),
    Reopen,
    /// Runs one part of a defragmentation, which may be the last.
    Rewrite(usize),
    RemoveReplaced,
    Transfer(Vec<Write>, usize),
    Abandon(Vec<Write>, bool),
}

fn any_action() -> impl Strategy<Value = BackendAction> {
    prop_oneof![
        8 => writes().prop_map(BackendAction::Commit),
        2 => Just(BackendAction::Hold),
        1 => any::<Index>().prop_map(BackendAction::Release),
        6 => (bucket(), key(), proptest::option::of(key()))
            .prop_map(|(bucket, from, to)| BackendAction::Read(bucket, from, to)),
        1 => Just(BackendAction::Reopen),
        6 => (1..6000_usize).prop_map(BackendAction::Rewrite),
        1 => Just(BackendAction::RemoveReplaced),
        1 => (writes(), 1..20_000_usize).prop_map(|(w, bytes)| BackendAction::Transfer(w, bytes)),
        1 => (writes(), any::<bool>()).prop_map(|(w, seal)| BackendAction::Abandon(w, seal)),
    ]
}

/// Both backends, the model, and open snapshots with the model at their time.
struct BackendPair {
    dir: TempDir,
    lmdb: Option<Executor<Lmdb>>,
    memory: Executor<Memory>,
    model: StoreModel,
    open_snapshots: Vec<(
        <Lmdb as Backend>::Snapshot,
        <Memory as Backend>::Snapshot,
        StoreModel,
    )>,
    next_id: u64,
}

impl BackendPair {
    fn new() -> Self {
        let dir = directory();
        let lmdb = Executor::new(Lmdb::open(dir.path()).unwrap());
        Self {
            dir,
            lmdb: Some(lmdb),
            memory: Executor::new(Memory::default()),
            model: StoreModel::default(),
            open_snapshots: Vec::new(),
            next_id: 1,
        }
    }

    fn lmdb(&self) -> &Executor<Lmdb> {
        self.lmdb
            .as_ref()
            .expect("the store is open except during a reopen")
    }

    fn id(&mut self) -> SnapshotId {
        self.next_id += 1;
        SnapshotId::new(self.next_id)
    }

    fn run(&mut self, action: &BackendAction) {
        match action {
            BackendAction::Commit(writes) => {
                let batch = Arc::new(self.model.step(writes));
                let commit = DiskOp::Commit { batch };
                self.lmdb().execute(&commit).unwrap();
                self.memory.execute(&commit).unwrap();
            }
            BackendAction::Hold => {
                let lmdb = self.lmdb().backend().snapshot().unwrap();
                let memory = self.memory.backend().snapshot().unwrap();
                self.open_snapshots.push((lmdb, memory, self.model.clone()));
            }
            BackendAction::Release(index) => {
                if !self.open_snapshots.is_empty() {
                    self.open_snapshots
                        .swap_remove(index.index(self.open_snapshots.len()));
                }
            }
            BackendAction::Read(bucket, from, to) => self.read(*bucket, from, to.as_deref()),
            BackendAction::Reopen => {
                self.open_snapshots.clear();
                self.lmdb = None;
                self.lmdb = Some(Executor::new(Lmdb::open(self.dir.path()).unwrap()));
                self.memory = Executor::new(self.memory.backend().after_crash());
            }
            BackendAction::Rewrite(bytes_max) => {
                let bytes_max = *bytes_max;
                let part = DiskOp::Defragment { bytes_max };
                self.lmdb().execute(&part).unwrap();
                self.memory.execute(&part).unwrap();
            }
            BackendAction::RemoveReplaced => {
                self.lmdb().execute(&DiskOp::RemoveReplaced).unwrap();
                self.memory.execute(&DiskOp::RemoveReplaced).unwrap();
            }
            BackendAction::Transfer(writes, bytes_max) => self.transfer(writes, *bytes_max),
            BackendAction::Abandon(writes, seal) => self.abandon(writes, *seal),
        }
    }

    fn read(&self, bucket: Bucket, from: &[u8], to: Option<&[u8]>) {
        let expected = self.model.range(bucket, from, to);
        let lmdb = self.lmdb().backend().snapshot().unwrap();
        let memory = self.memory.backend().snapshot().unwrap();
        assert_eq!(collect(&lmdb, bucket, from, to), expected);
        assert_eq!(collect(&memory, bucket, from, to), expected);
        let value = self
            .model
            .pairs
            .get(&(bucket, Bytes::copy_from_slice(from)));
        assert_eq!(lmdb.get(bucket, from).unwrap().as_ref(), value);
        assert_eq!(memory.get(bucket, from).unwrap().as_ref(), value);
    }

    /// Installs a snapshot of a store with newer writes, and transfers the result to another store.
    fn transfer(&mut self, writes: &[Write], bytes_max: usize) {
        let ahead = Executor::new(Memory::from_contents(self.memory.backend().contents()));
        ahead.backend().commit(&self.model.step(writes)).unwrap();
        let (id, copy) = (self.id(), Executor::new(Memory::default()));
        transfer(&ahead, self.lmdb(), id, bytes_max).unwrap();
        transfer(&ahead, &self.memory, id, bytes_max).unwrap();
        transfer(self.lmdb(), &copy, id, bytes_max).unwrap();
        check(&copy.backend().contents(), &self.model);
    }

    /// Stages a snapshot without installing it.
    fn abandon(&mut self, writes: &[Write], seal: bool) {
        let id = self.id();
        let batch = StoreModel::default().step(writes);
        let (lmdb, memory) = (self.lmdb().backend(), self.memory.backend());
        lmdb.stage_open(id).unwrap();
        memory.stage_open(id).unwrap();
        lmdb.stage_write(id, &batch).unwrap();
        memory.stage_write(id, &batch).unwrap();
        assert!(
            lmdb.stage_install(id).is_err(),
            "the snapshot is not sealed"
        );
        assert!(
            memory.stage_install(id).is_err(),
            "the snapshot is not sealed"
        );
        if seal {
            lmdb.stage_seal(id).unwrap();
            memory.stage_seal(id).unwrap();
        } else {
            lmdb.stage_drop(id).unwrap();
            memory.stage_drop(id).unwrap();
        }
    }

    fn check(&self) {
        let lmdb = self.lmdb().backend();
        let memory = self.memory.backend();
        check(&lmdb.snapshot().unwrap(), &self.model);
        check(&memory.snapshot().unwrap(), &self.model);
        assert_eq!(lmdb.sealed().unwrap(), memory.sealed().unwrap());
        for (lmdb, memory, model) in &self.open_snapshots {
            check(lmdb, model);
            check(memory, model);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Goal: LMDB, the memory backend and the model always have the same content, and snapshots
    /// keep the content of their time. Method: random operations, with a complete comparison after
    /// each.
    #[test]
    fn backends_agree(acts in vec(any_action(), 1..40)) {
        let mut pair = BackendPair::new();
        for action in &acts {
            pair.run(action);
            pair.check();
        }
    }
}
