//! In-memory backend. Serves as the reference model for LMDB and as the backend of most simulation
//! runs. Its state outlives the node that used it, like a disk: `contents` returns the last
//! committed state, and `from_contents` and `after_crash` restore one.

use std::{
    collections::BTreeMap,
    sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use bytes::Bytes;

use super::{Backend, Bucket, Extent, ReadSnapshot, Visit, WriteBatch, table::CowTable};
use crate::kernel::{BackendSize, DiskError, DiskErrorKind, EntryId, SnapshotId};
use crate::mutant;

/// Overhead of a record in the reported sizes, in bytes.
const RECORD_OVERHEAD_BYTES: u64 = 16;

/// State of the store. Copies share their tables until one is written.
#[derive(Clone, Default, Debug)]
pub struct Contents {
    tables: BTreeMap<Bucket, Arc<CowTable>>,
    consistent: EntryId,
    state_hash: u64,
}

/// In-memory backend.
#[derive(Clone, Default, Debug)]
pub struct Memory {
    shared: Arc<RwLock<MemoryState>>,
}

#[derive(Clone, Default, Debug)]
struct MemoryState {
    live: Contents,
    staged: Option<StagedContents>,
    /// Simulated file size: the largest size of the store since its last defragmentation or
    /// installation.
    file_bytes: u64,
    /// Number of bytes that the running defragmentation has yet to copy.
    defragmentation: Option<u64>,
}

#[derive(Clone, Debug)]
struct StagedContents {
    id: SnapshotId,
    contents: Contents,
    sealed: bool,
}

impl Memory {
    /// Creates a store with the given contents, as after a restart.
    pub fn from_contents(contents: Contents) -> Self {
        Self::from_shared(MemoryState {
            file_bytes: contents.bytes(),
            live: contents,
            staged: None,
            defragmentation: None,
        })
    }

    /// Returns the committed state.
    pub fn contents(&self) -> Contents {
        self.read().live.clone()
    }

    /// Returns the store after a crash: the last committed state and a sealed snapshot. The new
    /// store is independent of this one, so that the I/O queue of the crashed node cannot write to
    /// it.
    pub fn after_crash(&self) -> Self {
        let mut shared = self.read().clone();
        shared.staged = shared.staged.filter(|staged| staged.sealed);
        shared.defragmentation = None;
        Self::from_shared(shared)
    }

    fn from_shared(shared: MemoryState) -> Self {
        Self {
            shared: Arc::new(RwLock::new(shared)),
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, MemoryState> {
        self.shared.read().expect("the lock is not poisoned")
    }

    fn write(&self) -> RwLockWriteGuard<'_, MemoryState> {
        self.shared.write().expect("the lock is not poisoned")
    }
}

impl MemoryState {
    fn size(&self) -> BackendSize {
        BackendSize {
            file_bytes: self.file_bytes,
            used_bytes: self.live.bytes(),
            packed_bytes: self.live.bytes(),
        }
    }
}

impl Backend for Memory {
    type Snapshot = Contents;

    fn snapshot(&self) -> Result<Contents, DiskError> {
        Ok(self.contents())
    }

    fn commit(&self, batch: &WriteBatch) -> Result<BackendSize, DiskError> {
        let mut shared = self.write();
        shared.live.apply(batch);
        shared.file_bytes = shared.file_bytes.max(shared.live.bytes());
        Ok(shared.size())
    }

    /// Copies nothing, but needs as many calls as copying would.
    fn defragment_part(&self, bytes_max: usize) -> Result<Option<BackendSize>, DiskError> {
        let mut shared = self.write();
        let left = shared.defragmentation.unwrap_or(shared.live.bytes());
        let left = left.saturating_sub(bytes_max as u64);
        if left > 0 {
            shared.defragmentation = Some(left);
            return Ok(None);
        }
        shared.defragmentation = None;
        if !mutant!("defragmentation-frees-nothing") {
            shared.file_bytes = shared.live.bytes();
        }
        Ok(Some(shared.size()))
    }

    fn remove_replaced(&self) -> Result<(), DiskError> {
        Ok(())
    }

    fn size(&self) -> Result<BackendSize, DiskError> {
        Ok(self.read().size())
    }

    fn stage_open(&self, id: SnapshotId) -> Result<(), DiskError> {
        self.write().staged = Some(StagedContents {
            id,
            contents: Contents::default(),
            sealed: false,
        });
        Ok(())
    }

    fn stage_write(&self, id: SnapshotId, batch: &WriteBatch) -> Result<(), DiskError> {
        match &mut self.write().staged {
            Some(staged) if staged.id == id && !staged.sealed => staged.contents.apply(batch),
            Some(_) | None => return Err(missing(id)),
        }
        Ok(())
    }

    fn stage_seal(&self, id: SnapshotId) -> Result<(), DiskError> {
        match &mut self.write().staged {
            Some(staged) if staged.id == id && !staged.sealed => staged.sealed = true,
            Some(_) | None => return Err(missing(id)),
        }
        Ok(())
    }

    fn sealed(&self) -> Result<Option<(SnapshotId, EntryId)>, DiskError> {
        let shared = self.read();
        let sealed = shared.staged.as_ref().filter(|staged| staged.sealed);
        Ok(sealed.map(|staged| (staged.id, staged.contents.consistent)))
    }

    fn stage_install(&self, id: SnapshotId) -> Result<BackendSize, DiskError> {
        let mut shared = self.write();
        let ready = shared
            .staged
            .take_if(|staged| staged.id == id && staged.sealed);
        shared.live = ready.ok_or_else(|| missing(id))?.contents;
        shared.file_bytes = shared.live.bytes();
        shared.defragmentation = None;
        Ok(shared.size())
    }

    fn stage_drop(&self, id: SnapshotId) -> Result<(), DiskError> {
        self.write().staged.take_if(|staged| staged.id == id);
        Ok(())
    }
}

impl Contents {
    fn apply(&mut self, batch: &WriteBatch) {
        for (bucket, writes) in &batch.writes {
            let table = Arc::make_mut(self.tables.entry(*bucket).or_default());
            for (key, value) in writes {
                assert!(!key.is_empty(), "an empty key in {}", bucket.name());
                match value {
                    Some(value) => table.insert(key.clone(), value.clone()),
                    None => table.remove(key),
                }
            }
        }
        if batch.consistent != EntryId::ZERO {
            assert!(
                batch.consistent.index >= self.consistent.index,
                "the consistent index decreased"
            );
            self.consistent = batch.consistent;
            self.state_hash = batch.state_hash;
        }
    }

    fn bytes(&self) -> u64 {
        let extent = self.sum();
        extent.bytes + extent.records * RECORD_OVERHEAD_BYTES
    }

    fn sum(&self) -> Extent {
        let mut extent = Extent::default();
        for table in self.tables.values() {
            extent.records += table.records();
            extent.bytes += table.bytes();
        }
        extent
    }
}

/// Compares the content. A bucket that was never written equals an empty one.
impl PartialEq for Contents {
    fn eq(&self, other: &Self) -> bool {
        let filled = |contents: &Self| {
            let tables = contents.tables.clone().into_iter();
            tables
                .filter(|(_, table)| table.records() > 0)
                .collect::<BTreeMap<_, _>>()
        };
        self.consistent == other.consistent
            && self.state_hash == other.state_hash
            && filled(self) == filled(other)
    }
}

impl Eq for Contents {}

impl ReadSnapshot for Contents {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, DiskError> {
        let table = self.tables.get(&bucket);
        Ok(table.and_then(|table| table.get(key)).cloned())
    }

    fn find(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, DiskError> {
        let table = self.tables.get(&bucket);
        Ok(table
            .and_then(|table| table.get(key))
            .map(|value| &value[..]))
    }

    fn range<'s>(
        &'s self,
        bucket: Bucket,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visit<'_, 's>,
    ) -> Result<(), DiskError> {
        let Some(table) = self.tables.get(&bucket) else {
            return Ok(());
        };
        for (key, value) in table.iter_from(from) {
            if to.is_some_and(|to| key[..] >= *to) || visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn consistent(&self) -> Result<EntryId, DiskError> {
        Ok(self.consistent)
    }

    fn state_hash(&self) -> Result<u64, DiskError> {
        Ok(self.state_hash)
    }

    fn extent(&self) -> Result<Extent, DiskError> {
        Ok(self.sum())
    }

    fn digest(&self, bucket: Bucket) -> Option<u64> {
        Some(self.tables.get(&bucket).map_or(0, |table| table.digest()))
    }
}

fn missing(id: SnapshotId) -> DiskError {
    DiskError::new(DiskErrorKind::Missing, format!("no staged snapshot {id}"))
}
