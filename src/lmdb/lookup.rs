//! Finds many records of a table together, by reading the pages of the memory map directly.
//!
//! LMDB searches one key at a time from the root, and waits for memory at each node. This module
//! descends one level at a time, and visits each page once for all of its keys. It advances the
//! searches in several pages in turn, so that the processor loads their nodes in parallel.
//! `docs/benchmarks.md` has the measured effect.
//!
//! Invariants: only the pages of an open transaction are read, and no content causes a panic. This
//! module reports no damage. The caller passes each key without a result to LMDB.

use std::{cmp::Ordering, ops::Range, path::Path, ptr, slice};

use fated_core::kernel::order::compare;
use fated_platform::prefetch;

use super::{
    pages::{self, DataFile, FLAG_BRANCH, FLAG_LEAF, HEADER_BYTES, NODE_BIG, PageBuffer, Tree},
    read_ahead::LINE_BYTES,
    tree_walk::DEPTH_MAX,
};

/// Number of searches that advance in turn. A processor has about as many loads in flight.
const GROUP_PAGES: usize = 32;
/// Bytes at the beginning of a page that hold its header and the offsets of up to 150 nodes.
const OFFSETS_BYTES: usize = 316;

/// Address of the memory map of an environment, which never changes.
#[derive(Clone, Copy)]
pub struct MapAddress(usize);

/// A table in the state of one transaction.
pub struct MappedTable {
    map: MapAddress,
    page_bytes: usize,
    last_page: u64,
    tree: Tree,
}

/// Number of a page, and the positions of the keys that belong to it among all keys.
type PageKeys = (u64, Range<usize>);

/// Binary search in one page for each of its keys in turn.
struct PageSearch<'p> {
    page: &'p [u8],
    /// Positions of the keys that are left.
    keys: Range<usize>,
    /// Nodes that are not yet compared with the first of these keys, or excluded by a comparison.
    nodes: Range<usize>,
    node_count: usize,
    /// Node that is compared next.
    probe: usize,
}

impl MapAddress {
    /// Derives the address from the entry of a table in the list of tables, which LMDB has returned
    /// for a transaction. Returns `None` if the file cannot be read, or ends with another one.
    pub fn locate(file: &Path, transaction: u64, name: &str, entry: &[u8]) -> Option<Self> {
        let (file, mut buffer) = (DataFile::open(file).ok()?, PageBuffer::default());
        let (meta, _) =
            (file.newest_meta().ok()).filter(|(it, _)| it.transaction == transaction)?;
        let offset = meta.main.root.checked_mul(meta.page_bytes as u64)?;
        let page = file.read(offset, meta.page_bytes, &mut buffer).ok()?;
        let mut nodes = pages::nodes(page, FLAG_LEAF).flatten();
        let node = nodes.find(|node| node.key == name.as_bytes() && node.data == entry)?;
        let within = node.data.as_ptr().addr() - page.as_ptr().addr();
        let offset = usize::try_from(offset).ok()? + within;
        (entry.as_ptr().expose_provenance().checked_sub(offset)).map(Self)
    }
}

impl MappedTable {
    /// Creates a table from its entry in the list of tables.
    ///
    /// # Safety
    ///
    /// The map must include `last_page`. The transaction that has read `entry` must stay open as
    /// long as the table is used.
    pub unsafe fn new(
        map: MapAddress,
        page_bytes: usize,
        last_page: u64,
        entry: &[u8],
    ) -> Option<Self> {
        let tree = Tree::parse(entry).filter(|tree| (1..=DEPTH_MAX).contains(&tree.depth))?;
        Some(Self {
            map,
            page_bytes,
            last_page,
            tree,
        })
    }

    /// Returns the stored values of ascending keys, with `None` for each key that was not found.
    pub fn find_all(&self, keys: &[&[u8]]) -> Vec<Option<&[u8]>> {
        let mut level = vec![(self.tree.root, 0..keys.len())];
        for _ in 1..self.tree.depth {
            let mut children = Vec::with_capacity(keys.len());
            self.search_pages(&level, FLAG_BRANCH, |search| {
                search.advance_in_branch(keys, &mut children)
            });
            level = children;
        }
        let mut values = vec![None; keys.len()];
        self.search_pages(&level, FLAG_LEAF, |search| {
            search.advance_in_leaf(keys, self, &mut values)
        });
        values
    }

    /// Calls `advance` for the search in each page until it returns `None`. Skips malformed pages.
    fn search_pages<'p>(
        &'p self,
        level: &[PageKeys],
        flags: u16,
        mut advance: impl FnMut(&mut PageSearch<'p>) -> Option<()>,
    ) {
        let mut searches = Vec::with_capacity(GROUP_PAGES.min(level.len()));
        for group in level.chunks(GROUP_PAGES) {
            for (number, _) in group {
                prefetch_all(self.bytes(*number, 0, OFFSETS_BYTES).unwrap_or_default());
            }
            searches.extend(group.iter().filter_map(|(number, keys)| {
                let page = self.bytes(*number, 0, self.page_bytes)?;
                let node_count = pages::node_count(page, *number, flags)?;
                let mut search = PageSearch {
                    page,
                    keys: keys.clone(),
                    // LMDB ignores the key of the first node of a branch.
                    nodes: usize::from(flags == FLAG_BRANCH)..node_count,
                    node_count,
                    probe: 0,
                };
                search.select_middle().map(|()| search)
            }));
            while !searches.is_empty() {
                searches.retain_mut(|search| advance(search).is_some());
            }
        }
    }

    /// Returns bytes from an offset in a page on, unless they end after the last page.
    #[inline]
    fn bytes(&self, page: u64, offset: usize, length: usize) -> Option<&[u8]> {
        let pages_left = self.last_page.checked_sub(page)? as usize + 1;
        if offset.checked_add(length)? > pages_left * self.page_bytes {
            return None;
        }
        let address = self.map.0 + page as usize * self.page_bytes + offset;
        // SAFETY: the bytes are within the map, and LMDB changes no page of an open transaction. A
        // damaged reference may lead to another page, as it does for LMDB itself.
        Some(unsafe { slice::from_raw_parts(ptr::with_exposed_provenance(address), length) })
    }
}

impl<'p> PageSearch<'p> {
    /// Compares a key with one node of a branch. Once its child is known, appends that child with
    /// all of its keys. Returns `None` after the last key, or for a malformed node.
    #[inline]
    fn advance_in_branch(&mut self, keys: &[&[u8]], children: &mut Vec<PageKeys>) -> Option<()> {
        let node = |index| pages::node(self.page, FLAG_BRANCH, index);
        match compare(node(self.probe)?.key, keys[self.keys.start]).is_le() {
            true => self.nodes.start = self.probe + 1,
            false => self.nodes.end = self.probe,
        }
        if self.nodes.is_empty() {
            let (next, mut end) = (self.nodes.start, self.keys.end);
            if next < self.node_count {
                let bound = node(next)?.key;
                let mut later = self.keys.clone().skip(1);
                end = (later.find(|at| compare(keys[*at], bound).is_ge())).unwrap_or(end);
            }
            children.push((node(next - 1)?.child(), self.keys.start..end));
            (self.keys.start, self.nodes) = (end, next..self.node_count);
        }
        self.select_middle()
    }

    /// Compares a key with one node of a leaf, and stores the value if they are equal. Returns
    /// `None` after the last key, or if a key is missing.
    #[inline]
    fn advance_in_leaf(
        &mut self,
        keys: &[&[u8]],
        table: &'p MappedTable,
        values: &mut [Option<&'p [u8]>],
    ) -> Option<()> {
        let node = pages::node(self.page, FLAG_LEAF, self.probe)?;
        match compare(node.key, keys[self.keys.start]) {
            Ordering::Less => self.nodes.start = self.probe + 1,
            Ordering::Greater => self.nodes.end = self.probe,
            Ordering::Equal if node.flags & !NODE_BIG != 0 => return None,
            Ordering::Equal => {
                values[self.keys.next()?] = match node.overflow() {
                    Some(first) => table.bytes(first, HEADER_BYTES, node.number as usize),
                    None => Some(node.data),
                };
                self.nodes = self.probe + 1..self.node_count;
                // Keys that were written together have adjacent records.
                return self.select_node(self.nodes.start);
            }
        }
        self.select_middle()
    }

    #[inline]
    fn select_middle(&mut self) -> Option<()> {
        self.select_node(self.nodes.start.midpoint(self.nodes.end))
    }

    /// Selects the node that is compared next, and prefetches its header and its key. Returns
    /// `None` if no key or no node is left.
    #[inline]
    fn select_node(&mut self, index: usize) -> Option<()> {
        if self.keys.is_empty() || self.nodes.is_empty() {
            return None;
        }
        self.probe = index;
        let node = (self.page.as_ptr()).wrapping_add(pages::node_offset(self.page, index)?);
        prefetch(node);
        prefetch(node.wrapping_add(LINE_BYTES / 2));
        Some(())
    }
}

/// Prefetches the cache lines of a slice.
#[inline]
pub fn prefetch_all(bytes: &[u8]) {
    for byte in bytes.iter().step_by(LINE_BYTES).chain(bytes.last()) {
        prefetch(byte);
    }
}

#[cfg(test)]
mod tests;
