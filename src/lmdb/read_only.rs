//! A backend for tools that inspect a store and must not change it.
//!
//! The file is opened for reading, so its disk may be full or read-only. Commits stay in memory,
//! and each snapshot overlays the file with them. A sealed snapshot is read in its own directory.
//!
//! Invariant: no file is created, written, renamed or removed.

use std::{
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use fated_core::{
    backend::{Backend, Bucket, Extent, ReadSnapshot, View, Visit, WriteBatch},
    kernel::{BackendSize, DiskError, DiskErrorKind, EntryId, SnapshotId},
};

use super::backend::Lmdb;

/// A store whose commits are kept in memory, and lost with its last clone.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct ReadOnlyStore {
    files: Lmdb,
    /// All commits, oldest first.
    commits: Arc<Mutex<Vec<WriteBatch>>>,
}

/// A snapshot of a [`ReadOnlyStore`].
#[doc(hidden)]
#[derive(Debug)]
pub struct ReadOnlySnapshot {
    view: View<Lmdb>,
    /// The writes with which `view` overlays the file.
    overlay: Option<Arc<WriteBatch>>,
    consistent: EntryId,
    state_hash: u64,
}

impl ReadOnlyStore {
    /// Opens the existing store in `dir`, with the checks of [`Lmdb::open`].
    pub fn open(dir: &Path) -> Result<Self, DiskError> {
        Ok(Self {
            files: Lmdb::open_read_only(dir)?,
            commits: Arc::default(),
        })
    }

    /// Returns the store without the commits in memory. The caller must only read it.
    pub fn files(&self) -> &Lmdb {
        &self.files
    }

    fn commits(&self) -> MutexGuard<'_, Vec<WriteBatch>> {
        self.commits.lock().expect("the lock is not poisoned")
    }

    fn write_error(&self) -> DiskError {
        let detail = format!("{} is open for reading only", self.files.dir().display());
        DiskError::new(DiskErrorKind::Refused, detail)
    }
}

impl Backend for ReadOnlyStore {
    type Snapshot = ReadOnlySnapshot;

    /// Takes time in proportion to the number of writes in memory.
    fn snapshot(&self) -> Result<ReadOnlySnapshot, DiskError> {
        let mut view = View::new(self.files.clone())?;
        let mut consistent = view.base().consistent()?;
        let mut state_hash = view.base().state_hash()?;
        for batch in self.commits().iter() {
            for (bucket, writes) in &batch.writes {
                for (key, value) in writes.iter() {
                    match value {
                        Some(value) => view.put(*bucket, key.clone(), value.clone()),
                        None => view.delete(*bucket, key.clone()),
                    }
                }
            }
            if batch.consistent != EntryId::ZERO {
                (consistent, state_hash) = (batch.consistent, batch.state_hash);
            }
        }
        let overlay = view.cut();
        Ok(ReadOnlySnapshot {
            view,
            overlay,
            consistent,
            state_hash,
        })
    }

    fn commit(&self, batch: &WriteBatch) -> Result<BackendSize, DiskError> {
        self.commits().push(batch.clone());
        self.size()
    }

    fn defragment_part(&self, _: usize) -> Result<Option<BackendSize>, DiskError> {
        Err(self.write_error())
    }

    fn remove_replaced(&self) -> Result<(), DiskError> {
        Ok(())
    }

    /// Returns the size of the file, without the commits in memory.
    fn size(&self) -> Result<BackendSize, DiskError> {
        self.files.size()
    }

    fn stage_open(&self, _: SnapshotId) -> Result<(), DiskError> {
        Err(self.write_error())
    }

    fn stage_write(&self, _: SnapshotId, _: &WriteBatch) -> Result<(), DiskError> {
        Err(self.write_error())
    }

    fn stage_seal(&self, _: SnapshotId) -> Result<(), DiskError> {
        Err(self.write_error())
    }

    /// Must be called before `stage_install` and `stage_drop`, which leave the directory in place.
    fn sealed(&self) -> Result<Option<(SnapshotId, EntryId)>, DiskError> {
        self.files.sealed()
    }

    fn stage_install(&self, id: SnapshotId) -> Result<BackendSize, DiskError> {
        let size = self.files.read_sealed(id)?;
        self.commits().clear();
        Ok(size)
    }

    fn stage_drop(&self, _: SnapshotId) -> Result<(), DiskError> {
        Ok(())
    }
}

impl ReadSnapshot for ReadOnlySnapshot {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, DiskError> {
        self.view.get(bucket, key)
    }

    fn find(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, DiskError> {
        self.view.find(bucket, key)
    }

    fn range<'s>(
        &'s self,
        bucket: Bucket,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visit<'_, 's>,
    ) -> Result<(), DiskError> {
        self.view.range(bucket, from, to, visit)
    }

    fn consistent(&self) -> Result<EntryId, DiskError> {
        Ok(self.consistent)
    }

    fn state_hash(&self) -> Result<u64, DiskError> {
        Ok(self.state_hash)
    }

    fn extent(&self) -> Result<Extent, DiskError> {
        let file = self.view.base();
        let mut extent = file.extent()?;
        let Some(overlay) = &self.overlay else {
            return Ok(extent);
        };
        extent.bytes += overlay.bytes as u64;
        for (bucket, writes) in &overlay.writes {
            for (key, value) in writes.iter() {
                extent.records += u64::from(value.is_some());
                extent.records -= u64::from(file.find(*bucket, key)?.is_some());
            }
        }
        Ok(extent)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, ops::ControlFlow, path::PathBuf};

    use super::*;
    use crate::tests::batch;

    /// Returns the content of all files in the directories of `dir`.
    fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|it| it.unwrap().path());
        let read = |path: PathBuf| (path.clone(), fs::read(path).unwrap());
        paths(dir.to_owned()).flat_map(paths).map(read).collect()
    }

    /// Reads the records one at a time, as the chunks of an export do.
    fn records(snapshot: &impl ReadSnapshot) -> Vec<(Vec<u8>, Vec<u8>)> {
        let (mut found, mut from) = (Vec::new(), Some(Vec::new()));
        while let Some(start) = from.take() {
            let before = found.len();
            let read = snapshot.range(Bucket::Key, &start, None, &mut |key, value| {
                if found.len() > before {
                    from = Some(key.to_vec());
                    return ControlFlow::Break(());
                }
                found.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            });
            read.unwrap();
        }
        found
    }

    #[test]
    fn commits_in_memory_have_the_effect_of_those_in_the_file() {
        let dir = tempfile::tempdir().unwrap();
        Lmdb::open(dir.path()).unwrap().commit(&batch(1)).unwrap();
        let mut last = WriteBatch::default();
        last.delete(Bucket::Key, Bytes::copy_from_slice(&7_u64.to_be_bytes()));
        for key in ["a", "b", "c"] {
            last.put(Bucket::Key, Bytes::from(key), Bytes::from("new"));
        }
        let (commits, before) = ([batch(2), last], files(dir.path()));
        let store = ReadOnlyStore::open(dir.path()).unwrap();
        for commit in &commits {
            store.commit(commit).unwrap();
        }
        let snapshot = store.snapshot().unwrap();
        assert_eq!(snapshot.consistent().unwrap(), commits[0].consistent);
        assert_eq!(snapshot.state_hash().unwrap(), 2);
        assert_eq!(snapshot.extent().unwrap().records, 52);
        let found = records(&snapshot);
        drop((snapshot, store));
        assert!(files(dir.path()) == before);
        let store = Lmdb::open(dir.path()).unwrap();
        for commit in &commits {
            store.commit(commit).unwrap();
        }
        assert_eq!(found, records(&store.snapshot().unwrap()));
    }

    #[test]
    fn a_sealed_snapshot_is_read_in_place() {
        let (dir, id) = (tempfile::tempdir().unwrap(), SnapshotId::new(3));
        let store = Lmdb::open(dir.path()).unwrap();
        store.commit(&batch(1)).unwrap();
        store.stage_open(id).unwrap();
        store.stage_write(id, &batch(5)).unwrap();
        store.stage_seal(id).unwrap();
        drop(store);
        fs::remove_file(dir.path().join("sealed-3/lock.mdb")).unwrap();
        let before = files(dir.path());
        let store = ReadOnlyStore::open(dir.path()).unwrap();
        assert_eq!(store.sealed().unwrap(), Some((id, batch(5).consistent)));
        store.stage_drop(id).unwrap();
        assert_eq!(store.snapshot().unwrap().state_hash().unwrap(), 1);
        store.stage_install(id).unwrap();
        assert_eq!(store.snapshot().unwrap().state_hash().unwrap(), 5);
        assert!(files(dir.path()) == before);
    }
}
