//! Finds the records of a table by reading the pages of the memory map directly.
//!
//! LMDB searches one key at a time from the root, and waits for memory at each node. This module
//! descends one level at a time, and visits each page once for all of its keys. Revisions are
//! about evenly spaced, so a search begins at an interpolated node, which is mostly the right one.
//! The processor loads these nodes of several pages in parallel.
//! `docs/benchmarks.md` has the measured effect.
//!
//! Invariants: an estimate affects only the speed, only the pages of an open transaction are read,
//! and no content causes a panic. This module reports no damage. The caller passes each key without
//! a result to LMDB.

use std::{mem, ops::Range, path::Path, ptr, slice};

use fated_core::kernel::order::compare;
use fated_platform::prefetch;

use super::{
    pages::{
        self, DataFile, FLAG_BRANCH, FLAG_LEAF, HEADER_BYTES, NODE_BIG, PageBuffer, PageNode, Tree,
    },
    read_ahead::LINE_BYTES,
    tree_walk::DEPTH_MAX,
};

/// Number of pages that are prefetched together. A processor has about as many loads in flight.
const GROUP_PAGES: usize = 32;
/// Number of nodes whose offsets are prefetched with the header of a page. A branch has no more.
const OFFSETS_MAX: u64 = 150;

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

/// A page with the keys that belong to it.
struct PageKeys {
    number: u64,
    /// Positions among all keys.
    keys: Range<usize>,
    /// Heads of the keys that separate the page from its neighbours, or the extreme numbers.
    bounds: [u64; 2],
}

/// Search in one page, which has at least one node.
struct PageSearch<'p> {
    page: &'p [u8],
    flags: u16,
    node_count: usize,
    keys: Range<usize>,
    bounds: [u64; 2],
    /// Approximate head of the first node.
    origin: u64,
    nodes_per_head: f32,
    /// Estimated position of the first key.
    first: usize,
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

    /// Returns the stored value of a key, or `None` if it was not found.
    pub fn find(&self, key: &[u8]) -> Option<&[u8]> {
        let search = |page: &PageKeys, flags| {
            PageSearch::new(self.bytes(page.number, 0, self.page_bytes)?, flags, page)
        };
        let mut page = self.root(1);
        for _ in 1..self.tree.depth {
            search(&page, FLAG_BRANCH)?.divide(&[key], |child| page = child)?;
        }
        let leaf = search(&page, FLAG_LEAF)?;
        self.value(&leaf.find(key, leaf.estimate(key))?.1)
    }

    /// Returns the stored values of ascending keys, with `None` for each key that was not found.
    pub fn find_all(&self, keys: &[&[u8]]) -> Vec<Option<&[u8]>> {
        let mut level = vec![self.root(keys.len())];
        for _ in 1..self.tree.depth {
            let mut children = Vec::with_capacity(keys.len());
            self.search_pages(&level, FLAG_BRANCH, keys, |search| {
                search.divide(keys, |child| children.push(child))
            });
            level = children;
        }
        let mut values = vec![None; keys.len()];
        self.search_pages(&level, FLAG_LEAF, keys, |search| {
            let mut likely = search.first;
            search.keys.clone().try_for_each(|at| {
                let (index, node) = search.find(keys[at], likely)?;
                // Keys that were written together have adjacent records.
                (values[at], likely) = (self.value(&node), index + 1);
                Some(())
            })
        });
        values
    }

    fn root(&self, key_count: usize) -> PageKeys {
        PageKeys {
            number: self.tree.root,
            keys: 0..key_count,
            bounds: [0, u64::MAX],
        }
    }

    /// Calls `run` for each page that is well-formed, after the first node of its search has been
    /// prefetched.
    #[inline]
    fn search_pages<'p>(
        &'p self,
        level: &[PageKeys],
        flags: u16,
        keys: &[&[u8]],
        mut run: impl FnMut(PageSearch<'p>) -> Option<()>,
    ) {
        let [_, leaves, _, records] = self.tree.counts;
        let node_count = match flags {
            FLAG_BRANCH => OFFSETS_MAX,
            _ => OFFSETS_MAX.min(records / leaves.max(1)),
        };
        let offsets_bytes = HEADER_BYTES + node_count as usize * size_of::<u16>();
        let mut searches = Vec::with_capacity(GROUP_PAGES.min(level.len()));
        for group in level.chunks(GROUP_PAGES) {
            for page in group {
                prefetch_all(
                    self.bytes(page.number, 0, offsets_bytes)
                        .unwrap_or_default(),
                );
            }
            searches.extend(group.iter().filter_map(|page| {
                let bytes = self.bytes(page.number, 0, self.page_bytes)?;
                let mut search = PageSearch::new(bytes, flags, page)?;
                search.first = search.estimate(keys.get(page.keys.start)?);
                let node = (bytes.as_ptr()).wrapping_add(pages::node_offset(bytes, search.first)?);
                prefetch(node);
                prefetch(node.wrapping_add(LINE_BYTES / 2));
                Some(search)
            }));
            for search in searches.drain(..) {
                run(search);
            }
        }
    }

    /// Returns the value of a node of a leaf.
    #[inline]
    fn value<'p>(&'p self, node: &PageNode<'p>) -> Option<&'p [u8]> {
        match node.overflow() {
            _ if node.flags & !NODE_BIG != 0 => None,
            Some(first) => self.bytes(first, HEADER_BYTES, node.number as usize),
            None => Some(node.data),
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
    /// Returns `None` if the page has another number or kind, or no nodes.
    #[inline]
    fn new(page: &'p [u8], flags: u16, keys: &PageKeys) -> Option<Self> {
        let node_count = pages::node_count(page, keys.number, flags)?;
        let last = node_count.checked_sub(1)?;
        let head_at = |index| pages::node(page, flags, index).map(|node| head(node.key));
        let [mut low, mut high] = keys.bounds;
        // The pages at both ends of the tree lack a bound. The last has the newest records.
        if low == 0 {
            low = head_at(last.min(1))?;
        }
        if high == u64::MAX {
            high = head_at(last)?.saturating_add(1);
        }
        Some(Self {
            page,
            flags,
            node_count,
            keys: keys.keys.clone(),
            bounds: keys.bounds,
            origin: low,
            nodes_per_head: node_count as f32 / high.saturating_sub(low).max(1) as f32,
            first: 0,
        })
    }

    /// Visits the children of a branch that the keys belong to. Returns `None` for a malformed
    /// node.
    #[inline]
    fn divide(&self, keys: &[&[u8]], mut visit: impl FnMut(PageKeys)) -> Option<()> {
        let (mut rest, mut next) = (self.keys.clone(), 0);
        while !rest.is_empty() {
            // LMDB ignores the key of the first node. Later keys have passed the previous bound.
            next = self.count_up_to(keys[rest.start], next + 1)?;
            let child = self.node(next - 1)?;
            let ([mut low, mut high], mut end) = (self.bounds, rest.end);
            if next > 1 {
                low = head(child.key);
            }
            if next < self.node_count {
                let bound = self.node(next)?.key;
                let mut later = rest.clone().skip(1);
                end = (later.find(|at| compare(keys[*at], bound).is_ge())).unwrap_or(end);
                high = head(bound);
            }
            visit(PageKeys {
                number: child.child(),
                keys: mem::replace(&mut rest.start, end)..end,
                bounds: [low, high],
            });
        }
        Some(())
    }

    /// Returns the position and the node of a key in a leaf. Tries the position `likely` first.
    #[inline]
    fn find(&self, key: &[u8], likely: usize) -> Option<(usize, PageNode<'p>)> {
        let matching = |index: usize| {
            let node = pages::node(self.page, FLAG_LEAF, index)?;
            (index < self.node_count && compare(node.key, key).is_eq()).then_some((index, node))
        };
        matching(likely).or_else(|| matching(self.count_up_to(key, 0)?.checked_sub(1)?))
    }

    /// Returns the number of nodes whose keys are not above `key`, which includes the `skipped`
    /// first ones. Moves away from the estimate in steps that double, and then bisects.
    #[inline]
    fn count_up_to(&self, key: &[u8], skipped: usize) -> Option<usize> {
        let mut nodes = skipped..self.node_count;
        let mut probe = self.estimate(key).max(skipped);
        // The later records of a large revision have the same head.
        let mut step = 1 + self.nodes_per_head as usize / 4;
        while !nodes.is_empty() {
            if !nodes.contains(&probe) {
                probe = nodes.start.midpoint(nodes.end);
            }
            match compare(self.node(probe)?.key, key).is_le() {
                true => (nodes.start, probe) = (probe + 1, probe + step),
                false => (nodes.end, probe) = (probe, probe.wrapping_sub(step)),
            }
            step = self.node_count.min(2 * step);
        }
        Some(nodes.start)
    }

    /// Returns the position of a key if the heads of the nodes are evenly spaced.
    #[inline]
    fn estimate(&self, key: &[u8]) -> usize {
        let distance = head(key).saturating_sub(self.origin) as f32 + 0.5;
        ((distance * self.nodes_per_head) as usize).min(self.node_count - 1)
    }

    #[inline(always)]
    fn node(&self, index: usize) -> Option<PageNode<'p>> {
        pages::node(self.page, self.flags, index)
    }
}

/// Returns the revision of a record as one number. Each main revision has room for the 128
/// operations that a transaction may have by default.
#[inline]
fn head(key: &[u8]) -> u64 {
    let number = |at| Some(u64::from_be_bytes(*key.get(at..)?.first_chunk()?));
    let [main, sub] = [0, 9].map(|at: usize| number(at).unwrap_or(0));
    main << 7 | sub.min(127)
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
