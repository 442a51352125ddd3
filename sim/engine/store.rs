//! Backend of a simulated member: the memory backend, and for some seeds also LMDB with real files.
//!
//! With LMDB, every operation runs on both backends, and every read must return the same data from
//! both. Sizes are always those of the memory backend. A plan therefore produces the same run with
//! and without LMDB, and any difference between the backends ends the run.
//!
//! A crash leaves the last committed state. For LMDB, this is a copy of the files between two
//! commits, because the crashed run may still have its own files open.

use std::{
    fs, io,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use fated_core::{
    backend::{Backend, Bucket, Contents, Extent, Memory, ReadSnapshot, Visit, WriteBatch},
    kernel::{BackendSize, DiskError, DiskErrorKind, EntryId, SnapshotId},
};
use fated_lmdb::{Lmdb, LmdbSnapshot};

/// Number of runs of this process, which makes their directories unique.
static RUNS: AtomicU64 = AtomicU64::new(0);

/// Directory of one run, shared by all its members.
#[derive(Debug)]
pub struct RunDirectory(PathBuf);

impl RunDirectory {
    /// Creates a unique directory, in memory if the system provides `/dev/shm`.
    pub fn create() -> Self {
        let shared = Path::new("/dev/shm");
        let base = match shared.is_dir() {
            true => shared.to_owned(),
            false => std::env::temp_dir(),
        };
        let number = RUNS.fetch_add(1, Ordering::Relaxed);
        let home = base.join(format!("fated-sim-{}-{number}", std::process::id()));
        fs::create_dir_all(&home).expect("cannot create a temporary directory");
        Self(home)
    }

    /// Removes the directory. Must be called at the end of a run, including one that panicked.
    pub fn remove(&self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("{}: {error}", self.0.display());
        }
    }
}

/// Backend of one member.
#[derive(Clone, Debug, Default)]
pub struct Store {
    memory: Memory,
    mirror: Option<LmdbBackend>,
    damage: RecordDamage,
}

/// Selects the stored revisions whose records fail their checksums. Clones share the selection.
#[derive(Clone, Debug, Default)]
pub struct RecordDamage(Arc<AtomicU64>);

impl RecordDamage {
    /// Damages one in `divisor` records, or none for zero. Returns the previous divisor.
    pub fn replace(&self, divisor: u64) -> u64 {
        self.0.swap(divisor, Ordering::Relaxed)
    }

    fn is_active(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }

    fn check(&self, bucket: Bucket, key: &[u8]) -> Result<(), DiskError> {
        let sum = || key.iter().map(|byte| u64::from(*byte)).sum::<u64>();
        let divisor = self.0.load(Ordering::Relaxed);
        match divisor > 0 && bucket == Bucket::Key && sum().is_multiple_of(divisor) {
            true => Err(DiskError::new(DiskErrorKind::Corrupt, "a damaged record")),
            false => Ok(()),
        }
    }
}

/// LMDB backend, with a separate directory for each run of the member.
#[derive(Clone, Debug)]
struct LmdbBackend {
    lmdb: Lmdb,
    home: PathBuf,
    incarnation: u64,
}

impl LmdbBackend {
    fn open(home: PathBuf, incarnation: u64) -> Self {
        let lmdb = Lmdb::open(&home.join(incarnation.to_string()));
        let lmdb = lmdb.expect("cannot open the LMDB store");
        Self {
            lmdb,
            home,
            incarnation,
        }
    }

    fn after_crash(&self) -> Self {
        let incarnation = self.incarnation + 1;
        let copied = copy_tree(self.lmdb.dir(), &self.home.join(incarnation.to_string()));
        copied.expect("cannot copy the temporary directory");
        fs::remove_dir_all(self.lmdb.dir()).expect("cannot remove the temporary directory");
        Self::open(self.home.clone(), incarnation)
    }
}

impl Store {
    /// Creates an empty store, with LMDB if there is a directory for its files.
    pub fn new(home: Option<&RunDirectory>, member: usize) -> Self {
        let mirror = home.map(|home| LmdbBackend::open(home.0.join(format!("m{member}")), 0));
        Self {
            mirror,
            ..Self::default()
        }
    }

    /// Returns the committed state.
    pub fn contents(&self) -> Contents {
        self.memory.contents()
    }

    /// Returns an independent store with the state after a crash.
    pub fn after_crash(&self) -> Self {
        Self {
            mirror: self.mirror.as_ref().map(LmdbBackend::after_crash),
            ..self.copy()
        }
    }

    /// Returns an independent copy of the state after a crash, without LMDB.
    pub fn copy(&self) -> Self {
        Self {
            memory: self.memory.after_crash(),
            ..Self::default()
        }
    }

    /// Returns the damage that reads find until the next crash.
    pub fn damage(&self) -> &RecordDamage {
        &self.damage
    }

    /// Returns an empty store that replaces this one, as after the loss of its directory.
    pub fn after_loss(&self) -> Self {
        let mirror = self.mirror.as_ref();
        let mirror =
            mirror.map(|mirror| LmdbBackend::open(mirror.home.clone(), mirror.incarnation + 1));
        Self {
            mirror,
            ..Self::default()
        }
    }
}

/// Calls a method of both backends and returns the result of the memory backend.
macro_rules! on_both {
    ($store:expr, $what:literal, $method:ident($($argument:expr),*)) => {{
        let answer = $store.memory.$method($($argument),*);
        if let Some(mirror) = &$store.mirror {
            let other = mirror.lmdb.$method($($argument),*);
            let kinds = [&answer, &other].map(|answer| answer.as_ref().err().map(|no| no.kind));
            assert_eq!(kinds[0], kinds[1], "memory and LMDB differ in {}", $what);
        }
        answer
    }};
}

impl Backend for Store {
    type Snapshot = Snapshot;

    fn snapshot(&self) -> Result<Snapshot, DiskError> {
        let lmdb = self.mirror.as_ref().map(|mirror| mirror.lmdb.snapshot());
        Ok(Snapshot {
            memory: self.memory.snapshot()?,
            lmdb: lmdb.transpose()?,
            damage: self.damage.clone(),
        })
    }

    fn commit(&self, batch: &WriteBatch) -> Result<BackendSize, DiskError> {
        on_both!(self, "a commit", commit(batch))
    }

    /// Defragments both stores. With the last part of the memory backend, LMDB runs to its end.
    fn defragment_part(&self, bytes_max: usize) -> Result<Option<BackendSize>, DiskError> {
        let answer = self.memory.defragment_part(bytes_max)?;
        if let Some(mirror) = &self.mirror {
            while mirror.lmdb.defragment_part(bytes_max)?.is_none() && answer.is_some() {}
        }
        Ok(answer)
    }

    fn remove_replaced(&self) -> Result<(), DiskError> {
        on_both!(self, "removing files", remove_replaced())
    }

    fn size(&self) -> Result<BackendSize, DiskError> {
        self.memory.size()
    }

    fn stage_open(&self, id: SnapshotId) -> Result<(), DiskError> {
        on_both!(self, "staging", stage_open(id))
    }

    fn stage_write(&self, id: SnapshotId, batch: &WriteBatch) -> Result<(), DiskError> {
        on_both!(self, "a staged write", stage_write(id, batch))
    }

    fn stage_seal(&self, id: SnapshotId) -> Result<(), DiskError> {
        on_both!(self, "sealing", stage_seal(id))
    }

    fn sealed(&self) -> Result<Option<(SnapshotId, EntryId)>, DiskError> {
        let sealed = self.memory.sealed()?;
        if let Some(mirror) = &self.mirror {
            let other = mirror.lmdb.sealed()?;
            assert_eq!(other, sealed, "LMDB has another sealed snapshot");
        }
        Ok(sealed)
    }

    fn stage_install(&self, id: SnapshotId) -> Result<BackendSize, DiskError> {
        on_both!(self, "an installation", stage_install(id))
    }

    fn stage_drop(&self, id: SnapshotId) -> Result<(), DiskError> {
        on_both!(self, "dropping a snapshot", stage_drop(id))
    }
}

/// Snapshot of both backends.
pub struct Snapshot {
    memory: Contents,
    lmdb: Option<LmdbSnapshot>,
    damage: RecordDamage,
}

impl Snapshot {
    /// Checks that LMDB returns the same value as the memory backend.
    fn compare_read<'s, T: PartialEq + std::fmt::Debug>(
        &'s self,
        what: &str,
        memory: T,
        read: impl FnOnce(&'s LmdbSnapshot) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        if let Some(lmdb) = &self.lmdb {
            assert_eq!(read(lmdb)?, memory, "LMDB reads another {what} than memory");
        }
        Ok(memory)
    }
}

impl ReadSnapshot for Snapshot {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, DiskError> {
        self.damage.check(bucket, key)?;
        let memory = self.memory.get(bucket, key)?;
        self.compare_read("value", memory, |lmdb| lmdb.get(bucket, key))
    }

    fn find(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, DiskError> {
        self.damage.check(bucket, key)?;
        let memory = self.memory.find(bucket, key)?;
        self.compare_read("value", memory, |lmdb| lmdb.find(bucket, key))
    }

    fn find_all(&self, bucket: Bucket, keys: &[&[u8]]) -> Result<Vec<Option<&[u8]>>, DiskError> {
        (keys.iter()).try_for_each(|key| self.damage.check(bucket, key))?;
        let memory = self.memory.find_all(bucket, keys)?;
        self.compare_read("value", memory, |lmdb| lmdb.find_all(bucket, keys))
    }

    fn range<'s>(
        &'s self,
        bucket: Bucket,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visit<'_, 's>,
    ) -> Result<(), DiskError> {
        if self.damage.is_active() {
            let mut checked = Ok(());
            self.memory.range(bucket, from, to, &mut |key, value| {
                checked = self.damage.check(bucket, key);
                match checked {
                    Ok(()) => visit(key, value),
                    Err(_) => ControlFlow::Break(()),
                }
            })?;
            return checked;
        }
        let Some(lmdb) = &self.lmdb else {
            return self.memory.range(bucket, from, to, visit);
        };
        let mut seen: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        let mut ended = false;
        lmdb.range(bucket, from, to, &mut |key, value| {
            seen.push((key.to_vec(), value.to_vec()));
            let flow = visit(key, value);
            ended = flow.is_break();
            flow
        })?;
        let mut seen = seen.iter();
        self.memory.range(bucket, from, to, &mut |key, value| {
            if ended && seen.len() == 0 {
                return ControlFlow::Break(());
            }
            let other = seen.next().map(|(key, value)| (&key[..], &value[..]));
            assert_eq!(other, Some((key, value)), "LMDB reads another range");
            ControlFlow::Continue(())
        })?;
        assert_eq!(seen.len(), 0, "LMDB reads more records than memory");
        Ok(())
    }

    fn consistent(&self) -> Result<EntryId, DiskError> {
        let memory = self.memory.consistent()?;
        self.compare_read("consistent index", memory, LmdbSnapshot::consistent)
    }

    fn state_hash(&self) -> Result<u64, DiskError> {
        let memory = self.memory.state_hash()?;
        self.compare_read("state hash", memory, LmdbSnapshot::state_hash)
    }

    fn digest(&self, bucket: Bucket) -> Option<u64> {
        self.memory.digest(bucket)
    }

    fn extent(&self) -> Result<Extent, DiskError> {
        let memory = self.memory.extent()?;
        let records = |lmdb: &LmdbSnapshot| lmdb.extent().map(|extent| extent.records);
        self.compare_read("count", memory.records, records)?;
        Ok(memory)
    }
}

/// Copies the files of a store, except for the lock file, which LMDB creates again.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else if entry.file_name() != "lock.mdb" {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::RunDirectory as Home;

#[cfg(test)]
mod tests {
    use fated_core::kernel::{LogIndex, Term};

    use super::*;

    fn batch(index: u64) -> WriteBatch {
        let mut batch = WriteBatch::default();
        let key = Bytes::from(format!("key {}", index % 5));
        if index.is_multiple_of(3) {
            batch.delete(Bucket::Key, key);
        } else {
            batch.put(Bucket::Key, key, Bytes::from(vec![7; 900]));
        }
        batch.consistent = EntryId::new(Term::new(2), LogIndex::new(index));
        batch.state_hash = index;
        batch
    }

    /// Goal: after a crash, the next run has the committed data and the sealed snapshot, and the
    /// crashed run cannot write to it. No file is left at the end.
    #[test]
    fn each_run_of_a_member_has_its_own_store() {
        let home = RunDirectory::create();
        let first = Store::new(Some(&home), 3);
        for index in 1..20 {
            first.commit(&batch(index)).unwrap();
        }
        let id = SnapshotId::new(4);
        first.stage_open(id).unwrap();
        first.stage_write(id, &batch(50)).unwrap();
        first.stage_seal(id).unwrap();
        let pinned = first.snapshot().unwrap();
        let second = first.after_crash();
        first.commit(&batch(20)).unwrap();
        assert_eq!(pinned.consistent().unwrap().index, LogIndex::new(19));
        let seen = second.snapshot().unwrap();
        assert_eq!(seen.consistent().unwrap().index, LogIndex::new(19));
        let mut keys = 0;
        let mut count = |_: &[u8], _: &[u8]| {
            keys += 1;
            ControlFlow::Continue(())
        };
        seen.range(Bucket::Key, &[], None, &mut count).unwrap();
        assert!(keys > 0);
        let sealed = second
            .sealed()
            .unwrap()
            .expect("a sealed snapshot survives");
        second.stage_install(sealed.0).unwrap();
        let installed = second.snapshot().unwrap().consistent().unwrap();
        assert_eq!(installed.index, LogIndex::new(50));
        assert!(home.0.exists());
        home.remove();
        assert!(!home.0.exists());
    }

    /// Goal: a difference between the backends is detected. Method: writes to only one of them.
    #[test]
    #[should_panic(expected = "LMDB reads another")]
    fn a_difference_between_backends_panics() {
        let home = RunDirectory::create();
        let store = Store::new(Some(&home), 0);
        store.commit(&batch(1)).unwrap();
        store.memory.commit(&batch(2)).unwrap();
        let snapshot = store.snapshot().unwrap();
        home.remove();
        snapshot.consistent().unwrap();
    }
}
