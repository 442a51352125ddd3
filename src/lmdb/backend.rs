//! Implements `Backend` on LMDB: opens the live store, commits to it and replaces it.

use std::{
    fmt,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use fated_core::{
    backend::{Backend, ReadSnapshot, WriteBatch},
    kernel::{BackendSize, DiskError, DiskErrorKind, EntryId, SnapshotId},
};
use fated_platform::failpoint;

#[cfg(test)]
use super::tests;
use super::{
    checksum::DataFormat,
    defragmentation::{self, StoreCopy, damaged_copy_error},
    environment::Environment,
    layout::{self, DirectoryLayout},
    map_size::MapSize,
    open::{LOCK_FILE, OpenMode, open_env},
    snapshot::LmdbSnapshot,
    verify::{self, CheckDepth, Verified},
};

/// Bytes of one part of a defragmentation by [`Lmdb::defragment`], during which no commits wait.
const DEFRAGMENT_BYTES: usize = 16 * 1024 * 1024;

/// An LMDB store in a directory. Clones share it.
#[derive(Clone)]
pub struct Lmdb {
    pub(super) shared: Arc<LmdbState>,
}

pub(super) struct LmdbState {
    layout: DirectoryLayout,
    map_size: MapSize,
    /// Mode of the live store and of a sealed snapshot.
    mode: OpenMode,
    live: Mutex<LiveStore>,
    /// Stores of earlier generations that the directory had when it was opened.
    older: Vec<PathBuf>,
    staged: Mutex<Option<(SnapshotId, Environment)>>,
    /// The running defragmentation, or the error that prevents its completion.
    defragmentation: Mutex<Option<Result<StoreCopy, DiskError>>>,
    /// Replaced stores that have not been closed yet.
    replaced: Mutex<Vec<LiveStore>>,
    /// Directories of closed stores that have not been removed yet.
    closed: Mutex<Vec<PathBuf>>,
    failed: Mutex<Option<DiskError>>,
    #[cfg(test)]
    pub(super) crash_points: tests::CrashPoints,
}

#[derive(Clone)]
pub(super) struct LiveStore {
    generation: u64,
    pub(super) store: Arc<Environment>,
}

impl Lmdb {
    /// Opens the store in `dir`, or creates an empty one. Removes the remains of operations that a
    /// crash interrupted. An existing store keeps its data format.
    ///
    /// Returns `Corrupt` if a page is damaged, or a record outside of `Bucket::Key`. The first
    /// iteration over that bucket verifies its records and its digest, so they are not read twice.
    pub fn open(dir: &Path) -> Result<Self, DiskError> {
        Self::open_with_quota(dir, None)
    }

    /// Opens the store like [`open`](Self::open). If the address space of the process is limited,
    /// the store reserves only as much of it as data of `quota_bytes` need.
    pub fn open_with_quota(dir: &Path, quota_bytes: Option<u64>) -> Result<Self, DiskError> {
        let store = Self::open_keeping_older(dir, quota_bytes)?;
        store.remove_older()?;
        Ok(store)
    }

    /// Like [`Self::open_with_quota`], but keeps the stores of earlier generations. If a copy was
    /// written over another one, only one of these may match the log.
    #[doc(hidden)]
    pub fn open_keeping_older(dir: &Path, quota_bytes: Option<u64>) -> Result<Self, DiskError> {
        let map_size = MapSize::for_process(quota_bytes);
        let layout = DirectoryLayout::open(dir)?;
        let scan = layout.scan()?;
        let live = scan.generation.map(|generation| layout.store(generation));
        let sealed = scan.sealed.map(|id| layout.sealed(id));
        // `open_store` reports a store that is no directory.
        for store in live.iter().chain(&sealed) {
            if crate::is_directory(store)? {
                layout::unshare_file(store, layout::DATA_FILE);
                layout::sync_path(store)?;
            }
        }
        let mode = OpenMode::SyncEachCommit;
        let open = |generation, depth| open_store(&layout.store(generation), mode, map_size, depth);
        let (generation, store) = match scan.generation {
            // Opens the store before anything is removed. Opening fails if this process already has
            // the store open, and then the other directories are still in use.
            Some(generation) => {
                let store = open(generation, CheckDepth::Structure)?;
                // The rename to this generation may not be durable if the process crashed. The
                // previous generation must not be removed before.
                layout.sync()?;
                layout.discard_all(&scan.obsolete)?;
                (generation, store)
            }
            None => {
                layout.discard_all(&scan.obsolete)?;
                let store =
                    create_store(layout.fresh(), map_size.reduced(), DataFormat::Checksummed)?;
                seal_store(&layout, store)?;
                layout.rename(&layout.fresh(), &layout.store(1))?;
                (1, open(1, CheckDepth::Outline)?)
            }
        };
        let store = Arc::new(store);
        let live = LiveStore { generation, store };
        Ok(Self::new(layout, map_size, mode, live, scan.older))
    }

    /// Opens the existing store in `dir`, and changes no file. Commits fail.
    pub(super) fn open_read_only(dir: &Path) -> Result<Self, DiskError> {
        let (map_size, mode) = (MapSize::for_process(None), OpenMode::ReadOnly);
        let no_store = || {
            let detail = format!("{} has no store", dir.display());
            DiskError::new(DiskErrorKind::Missing, detail)
        };
        // The layout would create the directory.
        if !crate::is_present(dir)? {
            return Err(no_store());
        }
        let layout = DirectoryLayout::open(dir)?;
        let generation = layout.scan()?.generation.ok_or_else(no_store)?;
        let path = layout.store(generation);
        let store = Arc::new(open_store(&path, mode, map_size, CheckDepth::Structure)?);
        let live = LiveStore { generation, store };
        Ok(Self::new(layout, map_size, mode, live, Vec::new()))
    }

    fn new(
        layout: DirectoryLayout,
        map_size: MapSize,
        mode: OpenMode,
        live: LiveStore,
        older: Vec<PathBuf>,
    ) -> Self {
        let shared = LmdbState {
            layout,
            map_size,
            mode,
            live: Mutex::new(live),
            older,
            staged: Mutex::new(None),
            defragmentation: Mutex::new(None),
            replaced: Mutex::default(),
            closed: Mutex::default(),
            failed: Mutex::new(None),
            #[cfg(test)]
            crash_points: tests::CrashPoints::default(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Opens another store of the directory in the mode of the live one.
    fn open_other(&self, dir: &Path, depth: CheckDepth) -> Result<Environment, DiskError> {
        open_store(dir, self.shared.mode, self.shared.map_size, depth)
    }

    /// Makes a read-only store read a sealed snapshot from now on. Renames nothing.
    pub(super) fn read_sealed(&self, id: SnapshotId) -> Result<BackendSize, DiskError> {
        assert_eq!(self.shared.mode, OpenMode::ReadOnly);
        let store = self.open_other(&self.shared.layout.sealed(id), CheckDepth::Outline)?;
        let size = store.size()?;
        lock(&self.shared.live).store = Arc::new(store);
        Ok(size)
    }

    /// Removes the stores that [`Self::open_keeping_older`] has kept.
    #[doc(hidden)]
    pub fn remove_older(&self) -> Result<(), DiskError> {
        self.shared.layout.discard_all(&self.shared.older)
    }

    /// Completes a store that was filled without a log, so that it keeps its last commit if the
    /// disk loses the write of a meta page.
    #[doc(hidden)]
    pub fn repeat_commit(&self) -> Result<(), DiskError> {
        self.check()?;
        let live = self.live().store;
        self.fatal(live.repeat_commit())
    }

    /// Returns the directory passed to `open`.
    pub fn dir(&self) -> &Path {
        self.shared.layout.dir()
    }

    /// Returns that directory as it was opened.
    #[doc(hidden)]
    pub fn held_dir(&self) -> &crate::HeldDirectory {
        &self.shared.layout.held
    }

    /// Returns the path of the live store's file if nothing or another file is there now.
    #[doc(hidden)]
    pub fn missing_file(&self) -> Option<PathBuf> {
        let live_file = || lock(&self.shared.live).store.file.clone();
        let file = live_file()?;
        let is_lost = file.is_missing() || file.check().is_err();
        // The store may have been replaced and removed meanwhile.
        (is_lost && live_file()?.path() == file.path()).then(|| file.path().to_owned())
    }

    /// Returns the size in bytes to which the file of the live store can grow.
    pub fn capacity_bytes(&self) -> u64 {
        self.live().store.map_bytes()
    }

    /// Defragments the whole store, which returns free pages to the file system. Used at startup
    /// and in tests.
    pub fn defragment(&self) -> Result<BackendSize, DiskError> {
        self.rewrite(self.data_format())
    }

    /// Returns the data format of the live store.
    pub fn data_format(&self) -> DataFormat {
        self.live().store.format()
    }

    /// Rewrites the live store and a sealed snapshot in a data format, unless they have it. Each of
    /// them needs space for a copy, and has either format after a crash or an error. No commit may
    /// run meanwhile.
    pub fn convert(&self, format: DataFormat) -> Result<(), DiskError> {
        self.abort_copy()?;
        if self.data_format() != format {
            if format == DataFormat::Plain {
                // A copy without checksums cannot be compared with the digest.
                self.verify(&mut |_| ControlFlow::Continue(()))?;
            }
            self.rewrite(format)?;
        }
        let converted = self.convert_sealed(format);
        converted.and(self.abort_copy())
    }

    /// Verifies the structure, every checksum and the digest of the live store, as the disk has
    /// them. Returns `Corrupt` at the first damage or unreadable page. Damage fails later commits.
    ///
    /// Calls `pace` with the bytes read since its last call. If it breaks, the result covers the
    /// part that was read. Commits continue meanwhile, but reuse no page that they free, so the
    /// file grows. Once it has grown by a sixteenth, and by 32 MiB, `pace` receives zero bytes.
    pub fn verify(
        &self,
        pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<Verified, DiskError> {
        loop {
            let LiveStore { generation, store } = self.live();
            let verified = verify::verify_live(&store, pace);
            // The successor of a replaced store has passed a digest, so it inherits no damage.
            let is_obsolete =
                generation != self.live().generation && store.format() == DataFormat::Checksummed;
            drop(store);
            let is_repeated = is_obsolete && matches!(&verified, Err(it) if !it.is_shortage());
            // This may have been the last reader of a replaced store.
            let removed = self.remove_replaced();
            if !is_repeated {
                return verified.and_then(|verified| removed.map(|()| verified));
            }
        }
    }

    /// Releases the resident pages of the store's memory map. Called after reading the whole store.
    pub fn release_map_pages(&self) {
        self.live().store.release_map_pages(0);
    }

    pub(super) fn live(&self) -> LiveStore {
        lock(&self.shared.live).clone()
    }

    /// Returns the error of an earlier failed write, if any.
    fn check(&self) -> Result<(), DiskError> {
        lock(&self.shared.failed).clone().map_or(Ok(()), Err)
    }

    /// Records an error after which it is undefined which data are durable.
    fn fatal<T>(&self, result: Result<T, DiskError>) -> Result<T, DiskError> {
        if let Err(error) = &result {
            lock(&self.shared.failed).get_or_insert_with(|| error.clone());
        }
        result
    }

    /// Replaces the live store by a sealed directory. After a shortage up to the rename, the live
    /// store is unchanged and stays usable.
    fn switch(&self, from: &Path) -> Result<BackendSize, DiskError> {
        let layout = &self.shared.layout;
        let generation = self.live().generation + 1;
        let renamed = verify::check_file(from, CheckDepth::Outline)
            .and_then(|_| self.crash_point("switch: before the rename"))
            .and_then(|()| layout.rename_unsynced(from, &layout.store(generation)));
        match renamed {
            Err(error) if error.is_shortage() => Err(error),
            renamed => self.fatal(renamed.and_then(|()| self.open_generation(generation))),
        }
    }

    /// Makes a renamed store the live one.
    fn open_generation(&self, generation: u64) -> Result<BackendSize, DiskError> {
        let layout = &self.shared.layout;
        let (before, path) = (self.live(), layout.store(generation));
        self.crash_point("switch: before the rename is durable")?;
        layout.sync()?;
        self.crash_point("switch: before the new store is open")?;
        let store = Arc::new(self.open_other(&path, CheckDepth::Outline)?);
        let size = store.size()?;
        *lock(&self.shared.live) = LiveStore { generation, store };
        lock(&self.shared.replaced).push(before);
        Ok(size)
    }

    /// Replaces the live store by a copy in a data format.
    fn rewrite(&self, format: DataFormat) -> Result<BackendSize, DiskError> {
        let size = loop {
            if let Some(size) = self.rewrite_part(DEFRAGMENT_BYTES, format, true)? {
                break size;
            }
        };
        self.remove_replaced()?;
        Ok(size)
    }

    /// With `is_offline`, the last part reads the whole copy, and no commit may run meanwhile.
    fn rewrite_part(
        &self,
        bytes_max: usize,
        format: DataFormat,
        is_offline: bool,
    ) -> Result<Option<BackendSize>, DiskError> {
        self.check()?;
        let outcome = match self.copy_part(bytes_max, format, is_offline) {
            Ok(false) => Ok(None),
            Ok(true) => {
                failpoint::hit("defragBeforeRename");
                self.switch(&self.shared.layout.fresh()).map(Some)
            }
            Err(error) => Err(error),
        };
        if outcome.is_err() && self.check().is_ok() {
            self.crash_point("copy: before its remains are removed")?;
            self.abort_copy()?;
        }
        outcome
    }

    /// Replaces the data file of a sealed snapshot by a copy in a data format.
    fn convert_sealed(&self, format: DataFormat) -> Result<(), DiskError> {
        let layout = &self.shared.layout;
        let Some(dir) = layout.scan()?.sealed.map(|id| layout.sealed(id)) else {
            return Ok(());
        };
        let source = self.open_other(&dir, CheckDepth::Records)?;
        if source.format() == format {
            return Ok(());
        }
        let mut copy = self.start_copy(&source, format)?;
        while !copy.copy(&source, DEFRAGMENT_BYTES)? {}
        copy.read_back()?;
        seal_store(layout, copy.into_store())?;
        source.close();
        self.crash_point("sealed copy: before the rename")?;
        let [from, to] = [&layout.fresh(), &dir].map(|dir| dir.join(layout::DATA_FILE));
        layout.rename_unsynced(&from, &to)?;
        layout::sync_path(&dir)
    }

    fn start_copy(&self, source: &Environment, format: DataFormat) -> Result<StoreCopy, DiskError> {
        let layout = &self.shared.layout;
        layout.discard(&layout.fresh())?;
        let used_bytes = source.size()?.used_bytes;
        defragmentation::check_free_space(self.dir(), used_bytes)?;
        self.crash_point("copy: before the directory")?;
        // A lack of address space shows here, before the switch depends on it.
        let map_size = self.shared.map_size.with_data(used_bytes);
        let copy = create_store(layout.fresh(), map_size, format)?;
        for name in [layout::DATA_FILE, LOCK_FILE] {
            layout::copy_owner_and_mode(&source.dir().join(name), &copy.dir().join(name));
        }
        layout::copy_owner_and_mode(source.dir(), copy.dir());
        Ok(StoreCopy::new(copy))
    }

    /// Copies a part of the live store. Returns true if the copy is complete, verified and durable.
    fn copy_part(
        &self,
        bytes_max: usize,
        format: DataFormat,
        is_offline: bool,
    ) -> Result<bool, DiskError> {
        let layout = &self.shared.layout;
        let mut running = lock(&self.shared.defragmentation);
        let live = self.live().store;
        let mut defragmentation = match running.take() {
            Some(started) => {
                defragmentation::check_free_space(self.dir(), 0)?;
                started?
            }
            None => self.start_copy(&live, format)?,
        };
        self.crash_point("copy: before the data")?;
        let is_complete = match is_offline {
            true => defragmentation.copy(&live, bytes_max)?,
            false => defragmentation.copy_and_verify(&live, bytes_max)?,
        };
        if !is_complete {
            *running = Some(Ok(defragmentation));
            return Ok(false);
        }
        drop(running);
        if is_offline {
            defragmentation.read_back()?;
        }
        self.crash_point("copy: before the seal")?;
        seal_store(layout, defragmentation.into_store())?;
        Ok(true)
    }

    /// Aborts the running defragmentation and removes its files.
    fn abort_copy(&self) -> Result<(), DiskError> {
        *lock(&self.shared.defragmentation) = None;
        self.shared.layout.discard(&self.shared.layout.fresh())
    }

    /// Lets a test simulate a crash at this point.
    fn crash_point(&self, name: &'static str) -> Result<(), DiskError> {
        #[cfg(test)]
        self.shared.crash_points.pass(name)?;
        #[cfg(not(test))]
        let _ = name;
        Ok(())
    }
}

impl Backend for Lmdb {
    type Snapshot = LmdbSnapshot;

    fn snapshot(&self) -> Result<LmdbSnapshot, DiskError> {
        self.live().store.snapshot()
    }

    fn commit(&self, batch: &WriteBatch) -> Result<BackendSize, DiskError> {
        self.check()?;
        let live = self.live().store;
        let written = live.write(batch);
        let size = self.fatal(written.map_err(|error| find_cause(live.dir(), error)))?;
        drop(live);
        let mut running = lock(&self.shared.defragmentation);
        if let Some(Ok(defragmentation)) = &mut *running
            && let Err(error) = defragmentation.apply_commit(batch)
        {
            // The copy is unusable, but the live store is intact.
            *running = Some(Err(error));
        }
        Ok(size)
    }

    /// Copies or verifies the next part. If that fails, for example because the disk is full, the
    /// live store is unchanged and remains usable. A damaged copy is reported as `Refused`, because
    /// `Corrupt` and `Io` would halt the member.
    fn defragment_part(&self, bytes_max: usize) -> Result<Option<BackendSize>, DiskError> {
        // The live store keeps each damage that a read has found in it.
        let is_store_intact = || self.check().is_ok() && self.live().store.health.check().is_ok();
        match self.rewrite_part(bytes_max, self.data_format(), false) {
            Err(error) if error.kind == DiskErrorKind::Corrupt && is_store_intact() => {
                Err(damaged_copy_error(DiskErrorKind::Refused, &error))
            }
            outcome => outcome,
        }
    }

    /// Leaves a store to the next call if the process lacks a resource for its removal, such as a
    /// descriptor. The live store does not depend on the removal.
    fn remove_replaced(&self) -> Result<(), DiskError> {
        let layout = &self.shared.layout;
        let has_no_readers = |live: &mut LiveStore| {
            live.store.has_no_snapshots() && Arc::strong_count(&live.store) == 1
        };
        let unused: Vec<LiveStore> = lock(&self.shared.replaced)
            .extract_if(.., has_no_readers)
            .collect();
        for LiveStore { generation, store } in unused {
            self.crash_point("replaced: before the old store is removed")?;
            let dir = layout.store(generation);
            let store = Arc::into_inner(store).expect("the store has no other reference");
            if store.close() {
                layout.held.check()?;
                match layout::truncate_gradually(&dir.join(layout::DATA_FILE)) {
                    Err(error) if error.is_shortage() => {}
                    truncated => truncated?,
                }
            }
            self.crash_point("replaced: before its directory is removed")?;
            lock(&self.shared.closed).push(dir);
        }
        let closed = std::mem::take(&mut *lock(&self.shared.closed));
        for dir in closed {
            match layout.discard(&dir) {
                Err(error) if error.is_shortage() => lock(&self.shared.closed).push(dir),
                removed => removed?,
            }
        }
        Ok(())
    }

    fn size(&self) -> Result<BackendSize, DiskError> {
        self.live().store.size()
    }

    fn stage_open(&self, id: SnapshotId) -> Result<(), DiskError> {
        let layout = &self.shared.layout;
        let mut staged = lock(&self.shared.staged);
        *staged = None;
        layout.discard_all(&layout.scan()?.snapshots)?;
        self.crash_point("stage: before the directory")?;
        let map_size = self.shared.map_size.reduced();
        let store = create_store(layout.stage(id), map_size, DataFormat::Checksummed)?;
        *staged = Some((id, store));
        Ok(())
    }

    fn stage_write(&self, id: SnapshotId, batch: &WriteBatch) -> Result<(), DiskError> {
        self.crash_point("stage: before a write")?;
        match &*lock(&self.shared.staged) {
            Some((staged, store)) if *staged == id => store.write(batch).map(drop),
            Some(_) | None => Err(missing(&self.shared.layout.stage(id))),
        }
    }

    fn stage_seal(&self, id: SnapshotId) -> Result<(), DiskError> {
        let layout = &self.shared.layout;
        let (_, store) = lock(&self.shared.staged)
            .take_if(|(staged, _)| *staged == id)
            .ok_or_else(|| missing(&layout.stage(id)))?;
        self.crash_point("seal: before the data is durable")?;
        store.repeat_commit()?;
        seal_store(layout, store)?;
        self.crash_point("seal: before the rename")?;
        layout.rename_unsynced(&layout.stage(id), &layout.sealed(id))?;
        self.crash_point("seal: before the rename is durable")?;
        layout.sync()
    }

    fn sealed(&self) -> Result<Option<(SnapshotId, EntryId)>, DiskError> {
        let Some(id) = self.shared.layout.scan()?.sealed else {
            return Ok(None);
        };
        let dir = self.shared.layout.sealed(id);
        let store = self.open_other(&dir, CheckDepth::Structure)?;
        let consistent = store.snapshot()?.consistent()?;
        Ok(Some((id, consistent)))
    }

    fn stage_install(&self, id: SnapshotId) -> Result<BackendSize, DiskError> {
        self.check()?;
        let from = self.shared.layout.sealed(id);
        if self.shared.layout.scan()?.sealed != Some(id) {
            return Err(missing(&from));
        }
        self.abort_copy()?;
        self.fatal(self.switch(&from))
    }

    fn stage_drop(&self, id: SnapshotId) -> Result<(), DiskError> {
        let layout = &self.shared.layout;
        lock(&self.shared.staged).take_if(|(staged, _)| *staged == id);
        if layout.scan()?.sealed == Some(id) {
            // The rename prevents a partly removed snapshot from being mistaken for a sealed one.
            layout.rename(&layout.sealed(id), &layout.stage(id))?;
        }
        self.crash_point("drop: before the removal")?;
        layout.discard(&layout.stage(id))
    }
}

impl fmt::Debug for Lmdb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lmdb").field("dir", &self.dir()).finish()
    }
}

/// Opens an existing store, after a check of its file that does not use LMDB.
fn open_store(
    dir: &Path,
    mode: OpenMode,
    map_size: MapSize,
    depth: CheckDepth,
) -> Result<Environment, DiskError> {
    verify::check_file(dir, depth)?;
    let file = dir.join(layout::DATA_FILE);
    let file_bytes = file.metadata().map_or(0, |file| file.len());
    let map_size = map_size.reduced().with_data(file_bytes);
    let env = open_env(dir, mode, map_size)?;
    Environment::new(env, dir.to_owned(), None)
}

/// Returns the damage that has caused the error of a commit, or else the error itself. A damaged
/// page can make LMDB write at impossible offsets, which looks like a full or failing disk.
fn find_cause(dir: &Path, error: DiskError) -> DiskError {
    let depth = match error.kind {
        DiskErrorKind::Corrupt => return error,
        // A full disk is common, and should stop the member without a long check.
        DiskErrorKind::Full => CheckDepth::Outline,
        DiskErrorKind::Io | DiskErrorKind::Missing | DiskErrorKind::Refused => {
            CheckDepth::Structure
        }
    };
    let damage = verify::check_file(dir, depth).err();
    damage
        .filter(|damage| damage.kind == DiskErrorKind::Corrupt)
        .unwrap_or(error)
}

/// Creates an empty store in a new directory.
fn create_store(
    dir: PathBuf,
    map_size: MapSize,
    format: DataFormat,
) -> Result<Environment, DiskError> {
    layout::create_dir(&dir)?;
    let env = open_env(&dir, OpenMode::SyncWhenSealed, map_size)?;
    Environment::new(env, dir, Some(format))
}

/// Syncs a store with its directory, and closes it.
fn seal_store(layout: &DirectoryLayout, store: Environment) -> Result<(), DiskError> {
    let dir = store.dir().to_owned();
    store.sync()?;
    store.close();
    layout::sync_store(&dir)?;
    layout.sync()
}

fn missing(path: &Path) -> DiskError {
    DiskError::new(
        DiskErrorKind::Missing,
        format!("{}: no such snapshot", path.display()),
    )
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the lock is not poisoned")
}
