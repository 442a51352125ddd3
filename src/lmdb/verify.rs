//! Verifies a store without LMDB: meta pages, trees, free list, checksums and digests.
//!
//! The start and the scrub end at the first damage. [`inspect`] continues, for tools that list the
//! damage or save the remaining records.
//!
//! A damaged branch page hides intact leaves. `inspect` therefore also reads the pages that are
//! neither in a tree nor free. The checksum of a record there shows its table. If the free list is
//! lost too, as in a truncated file, these pages include earlier copies. Then only the records of
//! `Bucket::Key` are used, which never change, and that table counts as incomplete.

use std::{
    collections::BTreeSet,
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use fated_core::{
    backend::Bucket,
    kernel::{DiskError, DiskErrorKind, EntryId},
};

use super::{
    checksum::{DataFormat, TableDigest, damaged_record_text},
    environment::{Environment, TxnError, damage_error},
    layout::{DATA_FILE, DirectoryLayout},
    longkey,
    meta_search::derive_metas,
    pages::{self, DataFile, FLAG_LEAF, META_PAGES, PageBuffer, Tree, WalkEnd},
    snapshot::LmdbSnapshot,
    state::{INTERNAL_NAME, STATE_KEY, StateError, StateRecord},
    tree_walk::{PageSet, TreeKind, WalkEvent},
};

/// Bytes that the verification of a live store reads before it calls `pace`.
const PACE_BYTES: u64 = 64 * 1024;
/// Free space that such a verification may add to the file before it stops pausing: this size, or
/// 1 / `GROWTH_SHARE` of the file if that is more.
const GROWTH_BYTES_MIN: u64 = 32 << 20;
const GROWTH_SHARE: u64 = 16;

/// Extent of a check. Each one includes the previous ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CheckDepth {
    /// Meta pages, state record, free list and the length of the file.
    Outline,
    /// All pages, and the records of all tables except `Bucket::Key`.
    Structure,
    /// All records.
    Records,
}

/// Amount of data that a verification has read.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Verified {
    /// Number of records.
    pub records: u64,
    /// Bytes read from the file.
    pub bytes: u64,
}

/// An observation of [`inspect`].
#[derive(Clone, Copy, Debug)]
pub enum StoreItem<'a> {
    /// Bucket, key and value of a record that has passed its checksum, if its format has one.
    Record(Bucket, &'a [u8], &'a [u8]),
    /// Bucket, key and value of a record that has failed its checksum. Any byte may be wrong.
    DamagedRecord(Bucket, &'a [u8], &'a [u8]),
    /// The description of any other damage.
    Damage(&'a str),
    /// Number of bytes that have been read.
    Read(u64),
}

/// Result of [`inspect`].
#[derive(Clone, Debug)]
pub struct StoreReport {
    /// Data format, or `None` if the state record is lost.
    pub format: Option<DataFormat>,
    /// Last applied entry and the state hash, or `None` if the state record is lost.
    pub position: Option<(EntryId, u64)>,
    /// Buckets whose intact records may differ from the committed ones. Each has the number of
    /// records that are missing, if it is known.
    pub incomplete: Vec<(Bucket, Option<u64>)>,
}

type ItemVisitor<'v> = &'v mut dyn FnMut(StoreItem<'_>) -> Result<(), WalkEnd>;
/// Selects the commit of a file that an inspection reads.
type CommitOpener = fn(DataFile, ItemVisitor<'_>) -> Result<PageSet, WalkEnd>;

/// Checks the store in the directory of a stopped member, and passes all its records and all damage
/// to `visit`. Records may come in any order, and repeatedly. Changes no file, and does not use
/// LMDB.
///
/// Returns `Corrupt` only if nothing can be read.
pub fn inspect(dir: &Path, visit: &mut dyn FnMut(StoreItem<'_>)) -> Result<StoreReport, DiskError> {
    inspect_store(
        &live_store(dir)?,
        open_or_derive,
        CheckDepth::Records,
        visit,
    )
}

/// Runs [`inspect`] on the commit before the last one. The last one has overwritten none of its
/// pages.
#[doc(hidden)]
pub fn inspect_previous(
    dir: &Path,
    visit: &mut dyn FnMut(StoreItem<'_>),
) -> Result<StoreReport, DiskError> {
    inspect_store(&live_store(dir)?, open_previous, CheckDepth::Records, visit)
}

/// Returns the last applied entry of a store that may be damaged, if that is readable. Reads no
/// other record, and does not use LMDB.
#[doc(hidden)]
pub fn inspect_applied(dir: &Path) -> Option<EntryId> {
    let store = live_store(dir).ok()?;
    let report = inspect_store(&store, open_pages, CheckDepth::Outline, &mut |_| {}).ok()?;
    // Without a checksum, damage could produce an entry that no member ever reaches.
    let is_credible = report.format == Some(DataFormat::Checksummed);
    Some(report.position.filter(|_| is_credible)?.0)
}

/// Returns the store that [`inspect`] reads, if the directory also has one with a lower number.
#[doc(hidden)]
pub fn newest_of_several_stores(dir: &Path) -> Option<PathBuf> {
    let layout = DirectoryLayout::open(dir).ok()?;
    let scan = layout.scan().ok().filter(|scan| !scan.older.is_empty())?;
    Some(layout.store(scan.generation?))
}

fn live_store(dir: &Path) -> Result<PathBuf, DiskError> {
    let layout = DirectoryLayout::open(dir)?;
    let Some(generation) = layout.scan()?.generation else {
        let detail = format!("{} has no store", dir.display());
        return Err(DiskError::new(DiskErrorKind::Missing, detail));
    };
    Ok(layout.store(generation))
}

/// Runs [`inspect`] on the received snapshot that is not installed yet.
#[doc(hidden)]
pub fn inspect_sealed(
    dir: &Path,
    visit: &mut dyn FnMut(StoreItem<'_>),
) -> Result<StoreReport, DiskError> {
    let layout = DirectoryLayout::open(dir)?;
    let absent = || DiskError::new(DiskErrorKind::Missing, "no sealed snapshot".to_owned());
    let id = layout.scan()?.sealed.ok_or_else(absent)?;
    inspect_store(
        &layout.sealed(id),
        open_or_derive,
        CheckDepth::Records,
        visit,
    )
}

fn inspect_store(
    dir: &Path,
    open: CommitOpener,
    depth: CheckDepth,
    visit: &mut dyn FnMut(StoreItem<'_>),
) -> Result<StoreReport, DiskError> {
    let path = dir.join(DATA_FILE);
    let mut file = DataFile::open(&path)?;
    file.skips_bad_sectors = true;
    let mut visit = |item: StoreItem<'_>| {
        visit(item);
        Ok(())
    };
    let run = || {
        let pages = open(file, &mut visit)?;
        let mut check = StoreCheck::new(&pages, &mut visit);
        check.check_trees(depth)?;
        if depth == CheckDepth::Records
            && check.format() == DataFormat::Checksummed
            && !check.report().incomplete.is_empty()
        {
            check.read_unreached_pages()?;
        }
        check.check_digests(depth)?;
        Ok(check.report())
    };
    run().map_err(|end| disk_error_of(&path, end))
}

/// Checks the file of a store, which has no running commit.
pub fn check_file(dir: &Path, depth: CheckDepth) -> Result<(), DiskError> {
    let path = dir.join(DATA_FILE);
    let file = DataFile::open(&path)?;
    let pages = open_pages(file, &mut reject_damage);
    let checked = pages.and_then(|pages| check_pages(&pages, depth, reject_damage));
    checked.map_err(|end| disk_error_of(&path, end))
}

/// Checks the last commit of an open store. See `Lmdb::verify`.
pub fn verify_live(
    store: &Environment,
    pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<Verified, DiskError> {
    store.health.check()?;
    let free_bytes = || store.size().map(|size| size.file_bytes - size.used_bytes);
    let free_bytes_max = free_bytes()? + GROWTH_BYTES_MIN.max(store.file_bytes()? / GROWTH_SHARE);
    let (mut verified, mut unpaced) = (Verified::default(), 0);
    let mut visit = |item: StoreItem<'_>| {
        verified.records += u64::from(matches!(item, StoreItem::Record(..)));
        if let StoreItem::Read(bytes) = item {
            verified.bytes += bytes;
            unpaced += bytes;
        }
        if unpaced >= PACE_BYTES {
            let bytes = std::mem::take(&mut unpaced);
            // An error of the file recurs in the walk or in the next commit.
            let is_urgent = free_bytes().is_ok_and(|free| free > free_bytes_max);
            if pace(if is_urgent { 0 } else { bytes }).is_break() {
                return Err(WalkEnd::Cancelled);
            }
        }
        reject_damage(item)
    };
    let mut run = || {
        let (_reader, pages) = open_last_commit(store)?;
        check_pages(&pages, CheckDepth::Records, &mut visit)
    };
    match run() {
        Ok(()) => {
            // Nothing is left to stop.
            let _ = pace(unpaced);
            Ok(verified)
        }
        Err(WalkEnd::Cancelled) => Ok(verified),
        Err(WalkEnd::Damaged(text)) => Err(store.health.report(TxnError::Damaged(text))),
        Err(WalkEnd::Failed(error)) => Err(error),
    }
}

/// Opens the last commit of a store for reads from the disk. The returned reader protects the pages
/// of that commit, except for the meta page, which is already read.
pub fn open_last_commit(store: &Environment) -> Result<(LmdbSnapshot, PageSet), WalkEnd> {
    let last_commit = store.pause_commits();
    let reader = store.snapshot().map_err(WalkEnd::Failed)?;
    let file = DataFile::open_uncached(&store.dir().join(DATA_FILE));
    let pages = open_pages(file.map_err(WalkEnd::Failed)?, &mut reject_damage)?;
    if pages.meta.transaction != last_commit.transaction {
        return Err(WalkEnd::Damaged(
            "the meta page is not that of the last commit".to_owned(),
        ));
    }
    Ok((reader, pages))
}

/// Checks the trees and the digests of a commit.
pub fn check_pages(
    pages: &PageSet,
    depth: CheckDepth,
    mut visit: impl FnMut(StoreItem<'_>) -> Result<(), WalkEnd>,
) -> Result<(), WalkEnd> {
    let mut check = StoreCheck::new(pages, &mut visit);
    check.check_trees(depth)?;
    check.check_digests(depth)
}

/// Ends a check at the first damage.
pub fn reject_damage(item: StoreItem<'_>) -> Result<(), WalkEnd> {
    match item {
        StoreItem::Record(..) | StoreItem::Read(_) => Ok(()),
        StoreItem::DamagedRecord(bucket, key, _) => {
            Err(WalkEnd::Damaged(damaged_record_text(bucket, key)))
        }
        StoreItem::Damage(text) => Err(WalkEnd::Damaged(text.to_owned())),
    }
}

/// Converts the end of a check that was not cancelled.
pub fn disk_error_of(path: &Path, end: WalkEnd) -> DiskError {
    match end {
        WalkEnd::Cancelled => unreachable!("a cancelled check has no result"),
        WalkEnd::Damaged(text) => damage_error(path, &text),
        WalkEnd::Failed(error) => error,
    }
}

fn open_pages(file: DataFile, visit: ItemVisitor<'_>) -> Result<PageSet, WalkEnd> {
    let (meta, is_intact) = file.newest_meta()?;
    if !is_intact {
        visit(StoreItem::Damage(
            "a meta page is invalid, or the file is truncated",
        ))?;
    }
    Ok(PageSet::new(file, meta))
}

/// Like [`open_pages`], but searches the whole file if it has no meta page.
fn open_or_derive(mut file: DataFile, visit: ItemVisitor<'_>) -> Result<PageSet, WalkEnd> {
    let Err(WalkEnd::Damaged(text)) = file.newest_meta() else {
        return open_pages(file, visit);
    };
    let metas = derive_metas(&file)?;
    let Some(mut best) = metas.first().copied() else {
        return Err(WalkEnd::Damaged(text));
    };
    visit(StoreItem::Damage(&text))?;
    if metas.len() > 1 {
        let mut fewest = usize::MAX;
        for meta in metas {
            let pages = PageSet::new(file, meta);
            let incomplete = count_incomplete_tables(&pages)?;
            if incomplete < fewest {
                (best, fewest) = (meta, incomplete);
            }
            file = pages.file;
        }
    }
    Ok(PageSet::new(file, best))
}

/// Returns the number of tables whose trees do not lead to the committed records.
fn count_incomplete_tables(pages: &PageSet) -> Result<usize, WalkEnd> {
    let mut ignore = |_: StoreItem<'_>| Ok::<(), WalkEnd>(());
    let mut check = StoreCheck::new(pages, &mut ignore);
    check.check_trees(CheckDepth::Records)?;
    Ok(check.report().incomplete.len())
}

fn open_previous(file: DataFile, _: ItemVisitor<'_>) -> Result<PageSet, WalkEnd> {
    let (Some(first), Some(second)) = file.metas()? else {
        return Err(WalkEnd::Damaged("a meta page is invalid".to_owned()));
    };
    let meta = std::cmp::min_by_key(first, second, |meta| meta.transaction);
    Ok(PageSet::new(file, meta))
}

/// The progress of a check.
struct StoreCheck<'a> {
    pages: &'a PageSet,
    visit: ItemVisitor<'a>,
    state: Option<StateRecord>,
    /// Digests of the intact records, in the order of the bucket numbers.
    found: [TableDigest; Bucket::ALL.len()],
    /// Buckets whose trees are intact.
    intact_trees: BTreeSet<Bucket>,
    /// Whether the free list has been read and is intact.
    has_free_list: bool,
}

impl<'a> StoreCheck<'a> {
    fn new(pages: &'a PageSet, visit: ItemVisitor<'a>) -> Self {
        Self {
            pages,
            visit,
            state: None,
            found: Default::default(),
            intact_trees: BTreeSet::new(),
            has_free_list: false,
        }
    }

    /// Returns the data format. Without the state record, only a checksum makes a record credible.
    fn format(&self) -> DataFormat {
        self.state
            .map_or(DataFormat::Checksummed, |state| state.format())
    }

    fn check_trees(&mut self, depth: CheckDepth) -> Result<(), WalkEnd> {
        let mut tables = Vec::new();
        self.walk(
            self.pages.meta.main,
            TreeKind::TableList,
            |_, name, tree| {
                tables.extend(Tree::parse(tree).map(|tree| (name.to_vec(), tree)));
                Ok(())
            },
        )?;
        let table = |name: &str| {
            let mut named = tables
                .iter()
                .filter(|(stored, _)| stored == name.as_bytes());
            named.next().map(|(_, tree)| *tree)
        };
        let trees = Bucket::ALL.map(|bucket| table(bucket.name()));
        let internal = table(INTERNAL_NAME);
        if internal.is_none() || trees.iter().any(Option::is_none) {
            self.damage("the list of tables is incomplete")?;
        }
        if let Some(internal) = internal {
            self.walk(internal, TreeKind::Table(INTERNAL_NAME), Self::read_state)?;
            // In format 1, only the first commit writes the state record.
            if internal.depth == 0 && self.pages.meta.transaction == 1 {
                self.state = Some(StateRecord::empty(DataFormat::Plain));
            }
        }
        if self.state.is_none() {
            self.damage("the state record is missing or fails its checksum")?;
        }
        for (bucket, tree) in Bucket::ALL.into_iter().zip(trees) {
            let kind = match (depth, bucket) {
                (CheckDepth::Outline, _) => break,
                (CheckDepth::Structure, Bucket::Key) => TreeKind::TableStructure(bucket.name()),
                (CheckDepth::Structure | CheckDepth::Records, _) => TreeKind::Table(bucket.name()),
            };
            if let Some(tree) = tree
                && self.walk(tree, kind, |check, key, stored| {
                    check.check_entry(bucket, key, stored)
                })?
            {
                self.intact_trees.insert(bucket);
            }
        }
        self.check_free_list()
    }

    fn walk(
        &mut self,
        tree: Tree,
        kind: TreeKind,
        mut on_entry: impl FnMut(&mut Self, &[u8], &[u8]) -> Result<(), WalkEnd>,
    ) -> Result<bool, WalkEnd> {
        let pages = self.pages;
        pages.walk(tree, kind, &mut |event| match event {
            WalkEvent::Entry(key, value) => on_entry(self, key, value),
            WalkEvent::Damage(text) => self.damage(&text),
            WalkEvent::Read(bytes) => (self.visit)(StoreItem::Read(bytes)),
        })
    }

    fn read_state(&mut self, key: &[u8], record: &[u8]) -> Result<(), WalkEnd> {
        match StateRecord::decode(record) {
            Ok(state) if key == STATE_KEY => self.state = Some(state),
            Ok(_) | Err(StateError::Damaged) => return Ok(()),
            Err(StateError::UnknownVersion) => {
                let detail = "the store was written by a newer version; run that version, or \
                              convert the store with its fatedutl rewrite";
                return Err(WalkEnd::Failed(DiskError::new(
                    DiskErrorKind::Refused,
                    detail,
                )));
            }
        }
        match self.state.and_then(|state| state.digest) {
            Some(digest) if digest.transaction != self.pages.meta.transaction => {
                self.damage("the state record is not that of the last commit")
            }
            Some(_) | None => Ok(()),
        }
    }

    fn check_entry(&mut self, bucket: Bucket, key: &[u8], stored: &[u8]) -> Result<(), WalkEnd> {
        let format = self.format();
        let flow = longkey::visit_entry(key, stored, |key, stored| {
            let item = match format.decode(bucket, key, stored) {
                Some(record) => {
                    self.found[usize::from(bucket.number())].add(record.checksum);
                    StoreItem::Record(bucket, key, record.value)
                }
                None => {
                    let value = stored
                        .split_last_chunk::<4>()
                        .map_or(stored, |(value, _)| value);
                    StoreItem::DamagedRecord(bucket, key, value)
                }
            };
            (self.visit)(item).map_or_else(ControlFlow::Break, ControlFlow::Continue)
        });
        match flow {
            Some(flow) => flow.break_value().map_or(Ok(()), Err),
            None => (self.visit)(StoreItem::DamagedRecord(bucket, key, &[])),
        }
    }

    /// Checks that no free page is in use, which LMDB would overwrite, and that the file lacks only
    /// free pages.
    fn check_free_list(&mut self) -> Result<(), WalkEnd> {
        let (pages, meta) = (self.pages, self.pages.meta);
        let (mut is_valid, mut after_end) = (true, BTreeSet::new());
        let is_intact = self.walk(meta.free, TreeKind::FreeList, |_, key, list| {
            let transaction = pages::read_u64(key, 0).filter(|_| key.len() == 8);
            let (words, _) = list.as_chunks::<8>();
            let mut numbers = words.iter().filter_map(|word| pages::read_u64(word, 0));
            let count = numbers
                .next()
                .filter(|count| *count < (list.len() / 8) as u64);
            is_valid &= count.is_some() && transaction.is_some_and(|id| id <= meta.transaction);
            let mut previous = meta.last_page.saturating_add(1);
            for page in numbers.take(count.unwrap_or(0) as usize) {
                is_valid &= page < std::mem::replace(&mut previous, page)
                    && (pages.claim(page) || (page >= pages.count() && after_end.insert(page)));
            }
            Ok(())
        })?;
        let missing = meta
            .last_page
            .saturating_add(1)
            .saturating_sub(pages.count());
        if !is_valid {
            self.damage("the free list is malformed, or has a page that is in use")?;
        } else if is_intact && missing != after_end.len() as u64 {
            let bytes = pages.file.bytes;
            self.damage(&format!(
                "the file is truncated to {bytes} bytes, or the number of its last page is wrong"
            ))?;
        }
        self.has_free_list = is_intact && is_valid;
        Ok(())
    }

    /// Reads the records on pages that no tree has reached, and that are not free.
    fn read_unreached_pages(&mut self) -> Result<(), WalkEnd> {
        let pages = self.pages;
        let (mut buffer, mut large) = (PageBuffer::default(), PageBuffer::default());
        // Later pages are remains of a commit that was not completed.
        let end = pages.count().min(pages.meta.last_page.saturating_add(1));
        for number in (META_PAGES..end).filter(|number| pages.claim(*number)) {
            let page = match pages.read(number, 1, &mut buffer) {
                Ok(page) if pages::has_header(page, number, FLAG_LEAF) => page,
                Ok(_) | Err(WalkEnd::Damaged(_)) => continue,
                Err(end) => return Err(end),
            };
            let mut bucket = None;
            for node in pages::nodes(page, FLAG_LEAF).flatten() {
                let stored = pages.value(&node, &mut large)?;
                if self.has_free_list && self.state.is_none() && node.key == STATE_KEY {
                    self.read_state(node.key, stored)?;
                }
                let is_owner = |bucket: &Bucket| {
                    DataFormat::Checksummed
                        .decode(*bucket, node.key, stored)
                        .is_some()
                };
                bucket = bucket.or_else(|| Bucket::ALL.into_iter().find(is_owner));
            }
            // A copy of a page of an intact tree would add removed records.
            let Some(bucket) = bucket.filter(|bucket| !self.intact_trees.contains(bucket)) else {
                continue;
            };
            for node in pages::nodes(page, FLAG_LEAF).flatten() {
                let stored = pages.value(&node, &mut large)?;
                if self.has_free_list {
                    self.check_entry(bucket, node.key, stored)?;
                } else if let Some(record) = self.format().decode(Bucket::Key, node.key, stored) {
                    (self.visit)(StoreItem::Record(Bucket::Key, node.key, record.value))?;
                }
            }
        }
        Ok(())
    }

    fn check_digests(&mut self, depth: CheckDepth) -> Result<(), WalkEnd> {
        for (bucket, found) in Bucket::ALL.into_iter().zip(self.found) {
            let is_read = depth == CheckDepth::Records
                || (depth == CheckDepth::Structure && bucket != Bucket::Key);
            if let Some(committed) = self.state.and_then(|state| state.table(bucket))
                && let Some(text) = committed.difference(bucket, found).filter(|_| is_read)
            {
                self.damage(&text)?;
            }
        }
        Ok(())
    }

    fn report(&self) -> StoreReport {
        let incomplete = Bucket::ALL
            .into_iter()
            .zip(self.found)
            .filter_map(
                |(bucket, found)| match self.state.map(|state| state.table(bucket)) {
                    Some(Some(committed)) if committed == found => None,
                    Some(Some(_)) if !self.has_free_list => Some((bucket, None)),
                    Some(Some(committed)) => {
                        Some((bucket, committed.records.checked_sub(found.records)))
                    }
                    Some(None) if self.intact_trees.contains(&bucket) => None,
                    Some(None) | None => Some((bucket, None)),
                },
            );
        StoreReport {
            format: self.state.map(|state| state.format()),
            position: self.state.map(|state| (state.consistent, state.state_hash)),
            incomplete: incomplete.collect(),
        }
    }

    fn damage(&mut self, text: &str) -> Result<(), WalkEnd> {
        (self.visit)(StoreItem::Damage(text))
    }
}
