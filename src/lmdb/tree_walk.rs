//! Walks a tree of a data file with ordinary reads, and checks everything that LMDB relies on.
//!
//! A page must have its own number, the kind that its height requires, nodes that fill it exactly,
//! and ascending keys between the separators of its parents. The tree must have the stated numbers
//! of pages and entries. The walk skips a page that fails, with everything below it.
//!
//! Invariant: each page is claimed at most once, by all trees together, so every walk ends.

use std::{
    cmp::Ordering,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    thread,
};

use fated_core::kernel::order::compare;

use super::{
    longkey::PREFIX_BYTES,
    pages::{
        self, DataFile, FLAG_BRANCH, FLAG_LEAF, HEADER_BYTES, LmdbMeta, META_PAGES, NODE_BIG,
        NODE_TREE, PageBuffer, PageNode, TREE_INTEGER_KEYS, Tree, WalkEnd,
    },
};

/// Maximum depth of a tree, which is that of LMDB's cursors.
pub const DEPTH_MAX: u16 = 32;
/// Maximum number of adjacent pages in one read. They still fit into the processor's cache.
const RUN_PAGES_MAX: usize = 32;
/// Height of the pages whose children are shared among threads. Each child has about 100 leaves.
const SHARED_HEIGHT: u16 = 3;
/// Number of such children that is worth another thread.
const CHILDREN_PER_THREAD: usize = 16;
const THREADS_MAX: usize = 4;

/// Indexes into `Tree::counts`.
const BRANCHES: usize = 0;
const LEAVES: usize = 1;
const OVERFLOWS: usize = 2;
const ENTRIES: usize = 3;

/// The pages of one committed state, and which of them have been reached.
pub struct PageSet {
    pub file: DataFile,
    pub meta: LmdbMeta,
    /// One bit for each page of the file.
    claimed: Vec<AtomicU64>,
}

/// An observation of a walk.
pub enum WalkEvent<'a> {
    /// Key and value of an entry. The value is empty if its pages cannot be read.
    Entry(&'a [u8], &'a [u8]),
    Damage(String),
    /// Number of bytes that have been read.
    Read(u64),
}

/// Receives the events of a walk. An error ends the walk.
pub type WalkVisitor<'v> = &'v mut dyn FnMut(WalkEvent<'_>) -> Result<(), WalkEnd>;

/// Content of a tree.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TreeKind {
    FreeList,
    TableList,
    Table(&'static str),
    /// A table whose entries are not needed. Several threads walk it, and damage ends the walk.
    TableStructure(&'static str),
}

/// Reference to a page, with the bounds of its keys.
struct PageLink<'a> {
    page: u64,
    from: Option<&'a [u8]>,
    to: Option<&'a [u8]>,
}

struct TreeWalk<'a> {
    pages: &'a PageSet,
    kind: TreeKind,
    visit: WalkVisitor<'a>,
    counts: [u64; 4],
    is_damaged: bool,
    /// Buffers that no level of the walk is using.
    buffers: Vec<PageBuffer>,
}

impl PageSet {
    pub fn new(file: DataFile, meta: LmdbMeta) -> Self {
        let words = (file.bytes / meta.page_bytes as u64).div_ceil(64);
        let claimed = (0..words).map(|_| AtomicU64::new(0)).collect();
        Self {
            file,
            meta,
            claimed,
        }
    }

    /// Returns the number of whole pages in the file.
    pub fn count(&self) -> u64 {
        self.file.bytes / self.meta.page_bytes as u64
    }

    /// Marks a page as reached. Returns false if it was, or if it is no data page of the file.
    pub fn claim(&self, page: u64) -> bool {
        let bit = 1 << (page % 64);
        (META_PAGES..self.count()).contains(&page)
            && self.claimed[(page / 64) as usize].fetch_or(bit, Relaxed) & bit == 0
    }

    pub fn read<'b>(
        &self,
        first: u64,
        count: usize,
        buffer: &'b mut PageBuffer,
    ) -> Result<&'b [u8], WalkEnd> {
        let page_bytes = self.meta.page_bytes;
        self.file.read(
            first.saturating_mul(page_bytes as u64),
            count * page_bytes,
            buffer,
        )
    }

    /// Returns the value of a node in a leaf, or nothing if its pages cannot be read.
    pub fn value<'b>(
        &self,
        node: &PageNode<'b>,
        buffer: &'b mut PageBuffer,
    ) -> Result<&'b [u8], WalkEnd> {
        let Some(first) = node.overflow() else {
            return Ok(node.data);
        };
        let end = HEADER_BYTES + node.number as usize;
        match self.read(first, end.div_ceil(self.meta.page_bytes), buffer) {
            Ok(pages) => Ok(&pages[HEADER_BYTES..end]),
            Err(WalkEnd::Damaged(_)) => Ok(&[]),
            Err(end) => Err(end),
        }
    }

    /// Walks a tree in key order. Returns true if its structure is intact.
    pub fn walk(
        &self,
        tree: Tree,
        kind: TreeKind,
        visit: WalkVisitor<'_>,
    ) -> Result<bool, WalkEnd> {
        let mut walk = TreeWalk::new(self, kind, visit);
        let flags = if kind == TreeKind::FreeList {
            TREE_INTEGER_KEYS
        } else {
            0
        };
        let is_empty = tree.root == u64::MAX;
        if tree.flags != flags || tree.depth > DEPTH_MAX || is_empty != (tree.depth == 0) {
            walk.damage("the header of the tree is invalid")?;
        } else if !is_empty {
            let (page, from, to) = (tree.root, None, None);
            walk.read_pages(&[PageLink { page, from, to }], tree.depth)?;
        }
        if !walk.is_damaged && walk.counts != tree.counts {
            walk.damage("the numbers of pages and entries are wrong")?;
        }
        Ok(!walk.is_damaged)
    }
}

impl<'a> TreeWalk<'a> {
    fn new(pages: &'a PageSet, kind: TreeKind, visit: WalkVisitor<'a>) -> Self {
        Self {
            pages,
            kind,
            visit,
            counts: [0; 4],
            is_damaged: false,
            buffers: Vec::new(),
        }
    }

    /// Checks pages of one height, which is 1 for leaves. Reads adjacent pages together.
    fn read_pages(&mut self, links: &[PageLink<'_>], height: u16) -> Result<(), WalkEnd> {
        let mut buffer = self.buffers.pop().unwrap_or_default();
        let runs = links.chunk_by(|first, second| first.page.wrapping_add(1) == second.page);
        for run in runs.flat_map(|run| run.chunks(RUN_PAGES_MAX)) {
            match self.pages.read(run[0].page, run.len(), &mut buffer) {
                Ok(bytes) => {
                    (self.visit)(WalkEvent::Read(bytes.len() as u64))?;
                    for (link, page) in run.iter().zip(bytes.chunks(self.pages.meta.page_bytes)) {
                        self.check_page(link, page, height)?;
                    }
                }
                Err(WalkEnd::Damaged(text)) => self.damage(&text)?,
                Err(end) => return Err(end),
            }
        }
        self.buffers.push(buffer);
        Ok(())
    }

    fn check_page(&mut self, link: &PageLink<'_>, page: &[u8], height: u16) -> Result<(), WalkEnd> {
        let flags = if height > 1 { FLAG_BRANCH } else { FLAG_LEAF };
        let Some(count) = self.count_valid_nodes(link, page, flags) else {
            return self.damage(&format!("page {} is malformed or misplaced", link.page));
        };
        if !self.claim(link.page)? {
            return Ok(());
        }
        let nodes = pages::nodes(page, flags).flatten();
        if flags == FLAG_LEAF {
            self.counts[LEAVES] += 1;
            self.counts[ENTRIES] += count;
            return nodes
                .into_iter()
                .try_for_each(|node| self.check_entry(&node));
        }
        self.counts[BRANCHES] += 1;
        let mut links: Vec<PageLink<'_>> = Vec::with_capacity(count as usize);
        for node in nodes {
            // LMDB ignores the key of the first node.
            let from = links.last_mut().map_or(link.from, |previous| {
                previous.to = Some(node.key);
                previous.to
            });
            let (page, to) = (node.child(), link.to);
            links.push(PageLink { page, from, to });
        }
        match (self.kind, height) {
            (TreeKind::TableStructure(_), SHARED_HEIGHT) if links.len() >= CHILDREN_PER_THREAD => {
                self.read_pages_in_parallel(&links, height - 1)
            }
            _ => self.read_pages(&links, height - 1),
        }
    }

    /// Returns the number of nodes of a page, or `None` if it is invalid at its position.
    fn count_valid_nodes(&self, link: &PageLink<'_>, page: &[u8], flags: u16) -> Option<u64> {
        let (mut count, mut bytes, mut previous) = (0, 0, None);
        for node in pages::nodes(page, flags) {
            let node = node?;
            (count, bytes) = (count + 1, bytes + node.bytes());
            if flags == FLAG_BRANCH && count == 1 {
                continue;
            }
            let is_ordered = match previous.replace(node.key) {
                Some(previous) => self.compare(previous, node.key).is_lt(),
                None => link
                    .from
                    .is_none_or(|from| self.compare(from, node.key).is_le()),
            };
            let has_valid_flags = match self.kind {
                _ if flags == FLAG_BRANCH => true,
                TreeKind::TableList => node.flags == NODE_TREE,
                _ => node.flags & !NODE_BIG == 0,
            };
            if !is_ordered || !has_valid_flags || !(1..=PREFIX_BYTES).contains(&node.key.len()) {
                return None;
            }
        }
        // A leaf has at least one node, and a branch has two.
        let last = previous?;
        let is_valid = link.to.is_none_or(|to| self.compare(last, to).is_lt())
            && pages::has_header(page, link.page, flags)
            && pages::is_filled_by(page, bytes);
        is_valid.then_some(count)
    }

    #[inline]
    fn compare(&self, left: &[u8], right: &[u8]) -> Ordering {
        match self.kind {
            TreeKind::FreeList => pages::read_u64(left, 0).cmp(&pages::read_u64(right, 0)),
            _ => compare(left, right),
        }
    }

    #[inline]
    fn check_entry(&mut self, node: &PageNode<'_>) -> Result<(), WalkEnd> {
        let reads_entries = !matches!(self.kind, TreeKind::TableStructure(_));
        match node.overflow() {
            None if reads_entries => (self.visit)(WalkEvent::Entry(node.key, node.data)),
            None => Ok(()),
            Some(first) => {
                let mut buffer = self.buffers.pop().unwrap_or_default();
                let end = HEADER_BYTES + node.number as usize;
                let read = self.check_overflow(first, end, reads_entries, &mut buffer)?;
                if reads_entries {
                    let value = match read.get(HEADER_BYTES..end) {
                        Some(value) => value,
                        None => self.pages.value(node, &mut buffer)?,
                    };
                    (self.visit)(WalkEvent::Read((HEADER_BYTES + value.len()) as u64))?;
                    (self.visit)(WalkEvent::Entry(node.key, value))?;
                }
                self.buffers.push(buffer);
                Ok(())
            }
        }
    }

    /// Checks the header of a large value, and claims its pages. A value that has shrunk within its
    /// transaction has more pages than it needs. Returns the pages that were read, which include a
    /// value of moderate size if `reads_value` is set. The value ends at the offset `end`.
    fn check_overflow<'b>(
        &mut self,
        first: u64,
        end: usize,
        reads_value: bool,
        buffer: &'b mut PageBuffer,
    ) -> Result<&'b [u8], WalkEnd> {
        let needed = end.div_ceil(self.pages.meta.page_bytes);
        // A damaged length must not cause a large read, nor a bad sector hide an intact header.
        let is_whole = reads_value && needed <= RUN_PAGES_MAX && !self.pages.file.skips_bad_sectors;
        let length = if is_whole { needed } else { 1 };
        let read = match self.pages.read(first, length, buffer) {
            Ok(read) => read,
            Err(WalkEnd::Damaged(text)) => {
                self.damage(&text)?;
                return Ok(&[]);
            }
            Err(failure) => return Err(failure),
        };
        let count = pages::overflow_pages(read, first);
        let Some(count) = count.filter(|count| *count >= needed as u64) else {
            self.damage(&format!("page {first} is malformed or misplaced"))?;
            return Ok(read);
        };
        self.counts[OVERFLOWS] += count;
        for page in first..first + count {
            if !self.claim(page)? {
                break;
            }
        }
        Ok(read)
    }

    /// Shares pages among threads, so that the check of a large store adds little to a start.
    fn read_pages_in_parallel(
        &mut self,
        links: &[PageLink<'_>],
        height: u16,
    ) -> Result<(), WalkEnd> {
        let (pages, kind, next) = (self.pages, self.kind, AtomicUsize::new(0));
        let work = || {
            let mut visit = |event: WalkEvent<'_>| match event {
                WalkEvent::Damage(text) => Err(WalkEnd::Damaged(text)),
                WalkEvent::Entry(..) | WalkEvent::Read(_) => Ok(()),
            };
            let mut walk = TreeWalk::new(pages, kind, &mut visit);
            while let Some(link) = links.get(next.fetch_add(1, Relaxed)) {
                walk.read_pages(std::slice::from_ref(link), height)?;
            }
            Ok::<_, WalkEnd>(walk.counts)
        };
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads = cores
            .min(THREADS_MAX)
            .min(1 + links.len() / CHILDREN_PER_THREAD);
        thread::scope(|scope| {
            // If a thread cannot be started, the others do its work.
            let spawn = |_| thread::Builder::new().spawn_scoped(scope, work).ok();
            let helpers: Vec<_> = (1..threads).filter_map(spawn).collect();
            let joined = helpers
                .into_iter()
                .map(|helper| helper.join().expect("a walk does not panic"));
            for counts in std::iter::once(work()).chain(joined) {
                for (total, count) in self.counts.iter_mut().zip(counts?) {
                    *total += count;
                }
            }
            Ok(())
        })
    }

    /// Claims a page. Returns false after reporting that the tree cannot have it.
    fn claim(&mut self, page: u64) -> Result<bool, WalkEnd> {
        let is_claimed = self.pages.claim(page);
        if !is_claimed {
            self.damage(&format!(
                "page {page} is used twice, or the file is truncated"
            ))?;
        } else if page > self.pages.meta.last_page && !self.is_damaged {
            self.damage(&format!("page {page} is after the last page"))?;
        }
        Ok(is_claimed)
    }

    fn damage(&mut self, text: &str) -> Result<(), WalkEnd> {
        self.is_damaged = true;
        (self.visit)(WalkEvent::Damage(match self.kind {
            TreeKind::FreeList => format!("free list: {text}"),
            TreeKind::TableList => format!("list of tables: {text}"),
            TreeKind::Table(name) | TreeKind::TableStructure(name) => {
                format!("table {name}: {text}")
            }
        }))
    }
}
