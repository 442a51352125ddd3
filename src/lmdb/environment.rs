//! An LMDB environment with its databases and write transactions.
//!
//! LMDB reads its meta page and the roots of the tables from the file for each transaction, so
//! damage there could silently return the store to an earlier state. The environment therefore
//! keeps the result of its last commit in memory, and each write transaction must start from it.
//!
//! Invariants: every call of LMDB runs within a `StoreAccess`. After any reader has found damage,
//! nothing is written.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use fated_core::{
    backend::{Bucket, WriteBatch},
    kernel::{BackendSize, DiskError, DiskErrorKind, EntryId},
};
use fated_platform::{self as platform, crash::StoreAccess};
use heed::{
    CommitOrAbort, Database, DatabaseOpener, Env, EnvFlags, RoTxn, RwTxn, WithoutTls, types,
};

use super::{
    checksum::DataFormat,
    comparator::BytewiseComparator,
    held::HeldDirectory,
    layout::DATA_FILE,
    lookup::{MapAddress, MappedTable},
    os_error::store_error,
    pages::META_PAGES,
    repack::{self, Sweep},
    snapshot::LmdbSnapshot,
    state::{INTERNAL_NAME, STATE_KEY, StateRecord},
    table::{LmdbTable, Table, TableWriter},
};

/// An open environment and its databases.
pub struct Environment {
    env: Env<WithoutTls>,
    tables: Tables,
    /// `None` if it is unknown. LMDB then finds each record.
    map: Option<MapAddress>,
    /// The data file. `None` if it could not be opened again. Only the scrub then detects its loss.
    pub file: Option<HeldDirectory>,
    /// Shared with the snapshots, so that its reference count reveals them.
    pub health: Arc<StoreHealth>,
    /// Repacking state of `Bucket::Key`, the only table from which many records are removed.
    sweep: Mutex<Sweep>,
    /// Locked during a write transaction.
    last_commit: Mutex<LastCommit>,
}

/// The databases of a store, and the properties that they have in common.
#[derive(Clone, Copy)]
pub struct Tables {
    buckets: [LmdbTable; Bucket::ALL.len()],
    internal: LmdbTable,
    /// The list of the tables, whose values describe their trees.
    list: Database<'static, types::Bytes, types::Bytes>,
    format: DataFormat,
    page_bytes: usize,
}

/// The fields `buckets`, `internal` and `list` of [`Tables`].
type Databases = (
    [LmdbTable; Bucket::ALL.len()],
    LmdbTable,
    Database<'static, types::Bytes, types::Bytes>,
);

/// The state of the file after the last commit.
pub struct LastCommit {
    pub state: StateRecord,
    pub transaction: u64,
    last_page: u64,
    file_bytes: u64,
}

/// The directory of a store, and the first damage that was found in it.
pub struct StoreHealth {
    pub dir: PathBuf,
    damage: OnceLock<DiskError>,
}

impl Environment {
    /// Opens the databases. If the environment is new, creates them with the data format `create`.
    pub fn new(
        env: Env<WithoutTls>,
        dir: PathBuf,
        create: Option<DataFormat>,
    ) -> Result<Self, DiskError> {
        let _access = StoreAccess::begin();
        let damage = OnceLock::new();
        let health = Arc::new(StoreHealth { dir, damage });
        let opened = open_tables(&env, create);
        let (tables, state) = opened.map_err(|failure| health.report(failure))?;
        let (transaction, last_page) = newest_meta(&env);
        let store = Self {
            map: locate_map(&env, tables, &health.dir),
            file: HeldDirectory::open(&health.dir.join(DATA_FILE)).ok(),
            env,
            tables,
            health,
            sweep: Mutex::default(),
            last_commit: Mutex::new(LastCommit {
                state,
                transaction,
                last_page,
                file_bytes: 0,
            }),
        };
        store.pause_commits().file_bytes = store.file_bytes()?;
        Ok(store)
    }

    pub fn dir(&self) -> &Path {
        &self.health.dir
    }

    pub fn format(&self) -> DataFormat {
        self.tables.format
    }

    pub fn table(&self, bucket: Bucket) -> Table {
        self.tables.bucket(bucket)
    }

    /// Applies a batch in one transaction, and repacks sparse pages.
    pub fn write(&self, batch: &WriteBatch) -> Result<BackendSize, DiskError> {
        let committed = self.pause_commits().state.consistent;
        assert!(
            batch.consistent == EntryId::ZERO || batch.consistent.index >= committed.index,
            "the consistent index decreased"
        );
        let (keys, key_writes) = (self.table(Bucket::Key), batch.writes.get(&Bucket::Key));
        let mut sweep = self.sweep.lock().expect("the lock is not poisoned");
        self.transact(|txn, state| {
            // No page is changed yet, so the addresses of the records are those in the map.
            let sparse =
                sweep.find_sparse_ranges(txn, keys.database, keys.page_bytes, key_writes)?;
            for (bucket, writes) in &batch.writes {
                let mut writer = TableWriter::new(txn, self.table(*bucket), state)?;
                for (key, value) in writes.iter() {
                    writer.write(txn, key, value.as_deref())?;
                }
                writer.finish(txn)?;
            }
            if batch.consistent != EntryId::ZERO {
                state.consistent = batch.consistent;
                state.state_hash = batch.state_hash;
            }
            sparse
                .iter()
                .try_for_each(|range| repack::rewrite(txn, keys, range))
        })?;
        sweep.add_credit(key_writes.map_or(0, |writes| writes.removals()));
        self.size()
    }

    /// Runs a write transaction, which is aborted if `body` fails. The transaction also stores the
    /// state record as `body` leaves it.
    pub fn transact<T>(
        &self,
        body: impl FnOnce(&mut RwTxn<'_>, &mut StateRecord) -> Result<T, TxnError>,
    ) -> Result<T, DiskError> {
        #[cfg(test)]
        super::call_recorder::record_call(super::call_recorder::FileCall::Write(
            self.dir().to_owned(),
        ));
        self.health.check()?;
        let mut last = self.pause_commits();
        let _access = StoreAccess::begin();
        let run = || {
            if newest_meta(&self.env) != (last.transaction, last.last_page) {
                return Err(TxnError::damaged("a meta page has changed"));
            }
            let mut txn = self.env.write_txn()?;
            let mut state = read_state(self.tables.internal, &txn)?;
            if state != last.state {
                return Err(TxnError::outdated_state());
            }
            let answer = body(&mut txn, &mut state)?;
            let record = state.encode(txn.id() as u64);
            self.tables.internal.put(&mut txn, STATE_KEY, &record)?;
            txn.commit()?;
            last.state = state;
            (last.transaction, last.last_page) = newest_meta(&self.env);
            let file_bytes = self.file_bytes().map_err(TxnError::Source)?;
            let before = std::mem::replace(&mut last.file_bytes, file_bytes);
            let allocated = last
                .last_page
                .saturating_add(1)
                .saturating_mul(self.page_bytes() as u64);
            // The quota would otherwise raise an alarm for the whole cluster.
            if file_bytes > before.max(allocated) {
                return Err(TxnError::damaged("a page was written after the last page"));
            }
            Ok(answer)
        };
        run().map_err(|failure| self.health.report(failure))
    }

    /// Commits the last state again. If the disk loses the write of a meta page, a start opens the
    /// commit before, so a store that no log can complete must have its content in both.
    pub fn repeat_commit(&self) -> Result<(), DiskError> {
        // Keeps the two meta pages out of one write.
        self.sync()?;
        self.transact(|_, _| Ok(()))
    }

    /// Returns the last commit. No other one starts until the guard is dropped.
    pub fn pause_commits(&self) -> MutexGuard<'_, LastCommit> {
        self.last_commit.lock().expect("the lock is not poisoned")
    }

    /// Creates a snapshot of the last commit.
    pub fn snapshot(&self) -> Result<LmdbSnapshot, DiskError> {
        let _access = StoreAccess::begin();
        let open = || {
            let txn = self.env.clone().static_read_txn()?;
            let state = read_state(self.tables.internal, &txn)?;
            // A reader that is interrupted while it starts can get a later state than its id shows.
            let is_outdated = state
                .digest
                .is_some_and(|digest| digest.transaction < txn.id() as u64);
            if is_outdated || state.format() != self.format() {
                return Err(TxnError::outdated_state());
            }
            let size = self.tables.size(&txn, &state)?;
            let health = Arc::clone(&self.health);
            let entry = self.tables.list.get(&txn, Bucket::Key.name().as_bytes())?;
            let keys = self.map.zip(entry).and_then(|(map, entry)| {
                let (info, page_bytes) = (self.env.info(), self.page_bytes());
                let last_page = info.last_page_number.min(info.map_size / page_bytes - 1);
                // SAFETY: `last_page` is within the map, and the snapshot owns `txn` and the table.
                unsafe { MappedTable::new(map, page_bytes, last_page as u64, entry) }
            });
            Ok(LmdbSnapshot::new(
                txn,
                (self.tables, keys),
                state,
                size,
                health,
            ))
        };
        open().map_err(|failure| self.health.report(failure))
    }

    pub fn size(&self) -> Result<BackendSize, DiskError> {
        let (size, _) = self.snapshot()?.size;
        let file_bytes = self.file_bytes()?;
        if size.used_bytes > file_bytes {
            let text = "the tables count more pages than the file has";
            return Err(self.health.report(TxnError::damaged(text)));
        }
        Ok(BackendSize { file_bytes, ..size })
    }

    /// Returns the size of the memory map in bytes.
    pub fn map_bytes(&self) -> u64 {
        let _access = StoreAccess::begin();
        self.env.info().map_size as u64
    }

    pub fn page_bytes(&self) -> usize {
        self.tables.page_bytes
    }

    /// Returns true if the store has no snapshots.
    pub fn has_no_snapshots(&self) -> bool {
        Arc::strong_count(&self.health) == 1
    }

    /// Syncs all commits.
    pub fn sync(&self) -> Result<(), DiskError> {
        self.env
            .force_sync()
            .map_err(|failure| error(self.dir(), failure))
    }

    /// Releases the resident pages of the memory map from the file offset `from` on. Later accesses
    /// read them from the file again.
    pub fn release_map_pages(&self, from: u64) {
        platform::release_pages(&self.dir().join(DATA_FILE), from);
    }

    /// Closes the store. Returns true if the environment is closed, and false if another handle
    /// keeps it open.
    pub fn close(self) -> bool {
        // Shortens the `munmap` call, which would otherwise release all pages at once.
        self.release_map_pages(0);
        let Self { env, .. } = self;
        let closing = env.clone().prepare_for_closing();
        drop(env);
        closing.wait_timeout(Duration::ZERO)
    }

    /// Returns the length of the data file. It is read by path, because LMDB would open another
    /// file descriptor, and the process may have none left. If the path does not exist any more,
    /// LMDB still has the file open.
    pub fn file_bytes(&self) -> Result<u64, DiskError> {
        if let Ok(file_metadata) = std::fs::metadata(self.dir().join(DATA_FILE)) {
            return Ok(file_metadata.len());
        }
        self.env
            .real_disk_size()
            .map_err(|failure| error(self.dir(), failure))
    }
}

impl Tables {
    pub fn bucket(&self, bucket: Bucket) -> Table {
        Table {
            database: self.buckets[usize::from(bucket.number())],
            bucket,
            format: self.format,
            page_bytes: self.page_bytes,
        }
    }

    /// Returns the bytes of all used pages with an estimate for full pages, and the number of
    /// records. The caller sets `file_bytes`.
    fn size(&self, txn: &RoTxn<'_>, state: &StateRecord) -> Result<(BackendSize, u64), TxnError> {
        // The list of the tables and the state record have one page each.
        let mut used = META_PAGES + 1 + self.internal.stat(txn)?.leaf_pages.min(1) as u64;
        let mut packed = used;
        let mut entries = 0_u64;
        for table in self.buckets {
            let stat = table.stat(txn)?;
            for pages in [stat.branch_pages, stat.leaf_pages, stat.overflow_pages] {
                used = used.saturating_add(pages as u64);
            }
            // The last leaf of each table is partly filled.
            packed = packed
                .saturating_add(stat.overflow_pages as u64)
                .saturating_add(u64::from(stat.leaf_pages > 0));
            entries = entries.saturating_add(stat.entries as u64);
        }
        let records = entries.saturating_add(state.surplus);
        if let Some(digest) = &state.digest
            && records
                != digest
                    .tables
                    .iter()
                    .map(|table| table.records)
                    .fold(0, u64::wrapping_add)
        {
            return Err(TxnError::damaged(
                "the tables count other records than were committed",
            ));
        }
        let bytes = |pages: u64| pages.saturating_mul(self.page_bytes as u64);
        let used_bytes = bytes(used);
        let packed_bytes = state.filled.map_or(used_bytes, |filled| {
            bytes(packed.saturating_add(repack::packed_pages(entries, filled, self.page_bytes)))
        });
        let size = BackendSize {
            file_bytes: 0,
            used_bytes,
            packed_bytes: packed_bytes.min(used_bytes),
        };
        Ok((size, records))
    }
}

impl StoreHealth {
    /// Returns the damage that was found earlier, if any.
    pub fn check(&self) -> Result<(), DiskError> {
        self.damage.get().cloned().map_or(Ok(()), Err)
    }

    /// Converts an error, and keeps it if it is the first damage.
    #[cold]
    pub fn report(&self, failure: TxnError) -> DiskError {
        let error = match failure {
            TxnError::Lmdb(failure) => error(&self.dir, failure),
            TxnError::Damaged(text) => damage_error(&self.dir.join(DATA_FILE), &text),
            TxnError::Source(error) => return error,
        };
        if error.kind == DiskErrorKind::Corrupt {
            self.damage.get_or_init(|| error.clone());
        }
        error
    }
}

/// An error in a transaction, without the path of the store.
pub enum TxnError {
    Lmdb(heed::Error),
    /// The description of a damage.
    Damaged(String),
    /// A complete error, such as that of another store.
    Source(DiskError),
}

impl TxnError {
    pub fn damaged(text: &str) -> Self {
        Self::Damaged(text.to_owned())
    }

    pub fn outdated_state() -> Self {
        Self::damaged("the state record is not that of the last commit")
    }
}

impl From<heed::Error> for TxnError {
    fn from(failure: heed::Error) -> Self {
        Self::Lmdb(failure)
    }
}

/// Returns the id of the last transaction and the last allocated page. No commit may be running.
fn newest_meta(env: &Env<WithoutTls>) -> (u64, u64) {
    let info = env.info();
    (info.last_txn_id as u64, info.last_page_number as u64)
}

/// Reads the state record. A store of format 1 has none before its first commit.
fn read_state(internal: LmdbTable, txn: &RoTxn<'_>) -> Result<StateRecord, TxnError> {
    let state = internal.get(txn, STATE_KEY)?.map(StateRecord::decode);
    let state = state.unwrap_or(Ok(StateRecord::empty(DataFormat::Plain)));
    state.map_err(|_| TxnError::damaged("the state record fails its checksum"))
}

/// Opens the existing databases, without a write transaction.
fn find_databases(env: &Env<WithoutTls>) -> Result<Databases, TxnError> {
    let txn = env.read_txn()?;
    let opened = env.open_databases_and_commit(txn, |opener, txn| {
        let missing = || TxnError::damaged("the list of tables is incomplete");
        let mut buckets = Vec::with_capacity(Bucket::ALL.len());
        for bucket in Bucket::ALL {
            buckets.push(find_table(opener, txn, bucket.name())?.ok_or_else(missing)?);
        }
        let buckets: [_; Bucket::ALL.len()] = buckets
            .try_into()
            .unwrap_or_else(|_| unreachable!("one database was opened for each bucket"));
        let internal = find_table(opener, txn, INTERNAL_NAME)?.ok_or_else(missing)?;
        let list = opener.open_database::<types::Bytes, types::Bytes>(txn, None)?;
        let list = list.ok_or_else(missing)?;
        Ok::<_, TxnError>(CommitOrAbort::<_, ()>::Commit((buckets, internal, list)))
    })?;
    Ok(opened.commit().expect("the closure above never aborts"))
}

/// Creates the missing databases, and the state record of a new store with the format `create`.
fn create_databases(env: &Env<WithoutTls>, create: Option<DataFormat>) -> Result<(), TxnError> {
    let txn = env.write_txn()?;
    env.create_databases_and_commit(txn, |opener, txn| {
        for bucket in Bucket::ALL {
            open_table(opener, txn, bucket.name())?;
        }
        let internal = open_table(opener, txn, INTERNAL_NAME)?;
        if let Some(format) = create {
            let record = StateRecord::empty(format).encode(txn.id() as u64);
            internal.put(txn, STATE_KEY, &record)?;
        }
        Ok::<_, heed::Error>(CommitOrAbort::<(), ()>::Commit(()))
    })?;
    Ok(())
}

fn open_tables(
    env: &Env<WithoutTls>,
    create: Option<DataFormat>,
) -> Result<(Tables, StateRecord), TxnError> {
    let is_read_only = (env.get_flags()? & EnvFlags::READ_ONLY.bits()) != 0;
    if !is_read_only {
        create_databases(env, create)?;
    }
    let (buckets, internal, list) = find_databases(env)?;
    let txn = env.read_txn()?;
    let state = read_state(internal, &txn)?;
    let tables = Tables {
        buckets,
        internal,
        list,
        format: state.format(),
        page_bytes: env.unnamed_database_stat().page_size as usize,
    };
    Ok((tables, state))
}

/// Returns the address of the memory map. No commit may be running.
fn locate_map(env: &Env<WithoutTls>, tables: Tables, dir: &Path) -> Option<MapAddress> {
    let (txn, name) = (env.read_txn().ok()?, Bucket::Key.name());
    let entry = tables.list.get(&txn, name.as_bytes()).ok()??;
    MapAddress::locate(&dir.join(DATA_FILE), txn.id() as u64, name, entry)
}

fn open_table<'e>(
    opener: &DatabaseOpener<'e, WithoutTls>,
    txn: &mut RwTxn<'_>,
    name: &str,
) -> Result<Database<'e, types::Bytes, types::Bytes, BytewiseComparator>, heed::Error> {
    let options = opener.database_options();
    let mut options = options.types().key_comparator::<BytewiseComparator>();
    options.name(name).create(txn)
}

fn find_table<'e>(
    opener: &DatabaseOpener<'e, WithoutTls>,
    txn: &RoTxn<'_>,
    name: &str,
) -> Result<Option<Database<'e, types::Bytes, types::Bytes, BytewiseComparator>>, heed::Error> {
    let options = opener.database_options();
    let mut options = options.types().key_comparator::<BytewiseComparator>();
    options.name(name).open(txn)
}

/// Returns the error for a damaged data file.
pub fn damage_error(path: &Path, text: &str) -> DiskError {
    DiskError::new(
        DiskErrorKind::Corrupt,
        format!("{}: {text}", path.display()),
    )
}

/// Converts an LMDB error. The text contains the path, and a remedy if the error does not imply it.
pub fn error(dir: &Path, failure: heed::Error) -> DiskError {
    let path = dir.join(DATA_FILE);
    let kind = match &failure {
        heed::Error::Io(error) => return store_error(&path, error),
        heed::Error::Mdb(heed::MdbError::MapFull) => {
            let text = format!(
                "{}: the store has reached the largest size its address space allows; \
                 compact the history and defragment, or raise the limits of the process for its \
                 address space and locked memory (ulimit -v and -l)",
                path.display()
            );
            return DiskError::new(DiskErrorKind::Full, text);
        }
        heed::Error::Mdb(
            heed::MdbError::Panic | heed::MdbError::ReadersFull | heed::MdbError::TxnFull,
        )
        | heed::Error::Encoding(_)
        | heed::Error::Decoding(_)
        | heed::Error::EnvAlreadyOpened => DiskErrorKind::Io,
        // The calls of this package cause no other error in an intact file.
        heed::Error::Mdb(_) => DiskErrorKind::Corrupt,
    };
    DiskError::new(kind, format!("{}: {failure}", path.display()))
}
