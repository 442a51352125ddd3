//! Writes a bbolt file sequentially, without seeking.
//!
//! The meta pages at the start contain the root page, which is known last. All records are
//! therefore passed in twice: the first pass only counts pages, the second one writes them. Memory
//! use is one page for each level of a tree, regardless of the length of the file.
//!
//! Invariants: both passes produce the same pages, because page boundaries depend only on the
//! lengths of keys and values. Each branch has at least two children, because bbolt panics when a
//! deletion leaves a small page without a sibling.

use super::{
    BRANCH, ELEMENT_BYTES, IS_BUCKET, LEAF, MAGIC, META, NO_FREE_LIST, PAGE_BYTES,
    PAGE_HEADER_BYTES, VERSION, fnv1a,
};

/// Maximum size of a bucket that is stored inline in the root page.
const INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;
/// Minimum number of records in a page, even if they need overflow pages. Only the last leaf may
/// have fewer.
const RECORDS_MIN: usize = 2;
/// Maximum number of records in a page. The count has 16 bits, and bbolt reserves the highest
/// value.
const RECORDS_MAX: usize = 65_534;

/// Position of the root and length of the file, computed by the first pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Returns the length of the file in bytes.
    pub fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// Writer of a single pass.
#[derive(Debug)]
pub struct Writer {
    /// Result of the first pass. `None` during that pass.
    layout: Option<Layout>,
    out: Vec<u8>,
    /// Number of the next page.
    next: u64,
    /// Unfinished page of each level of the open bucket, leaves first.
    levels: Vec<PageBuilder>,
    open: Option<&'static str>,
    /// Finished buckets with their values.
    buckets: Vec<(&'static str, Vec<u8>)>,
}

/// A page under construction.
#[derive(Default, Debug)]
struct PageBuilder {
    /// Element headers.
    elements: Vec<ElementHeader>,
    /// Concatenated keys and values.
    data: Vec<u8>,
    data_bytes: usize,
    /// First key of the page.
    first: Vec<u8>,
    /// Whether the level already has a finished page.
    has_predecessor: bool,
}

#[derive(Clone, Copy, Debug)]
struct ElementHeader {
    key_bytes: usize,
    value_bytes: usize,
    /// Only for leaves.
    flags: u32,
    /// Page number of the child. Only for branches.
    child: u64,
}

impl PageBuilder {
    fn bytes(&self) -> usize {
        PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data_bytes
    }

    fn is_full_for(&self, bytes: usize, is_branch: bool) -> bool {
        let count = self.elements.len();
        // A full branch moves one child to the next branch.
        let count_min = RECORDS_MIN + usize::from(is_branch);
        count == RECORDS_MAX
            || (count >= count_min && self.bytes() + ELEMENT_BYTES + bytes > PAGE_BYTES)
    }

    /// Moves the last child of a full branch to the next branch.
    fn move_last_child(&mut self, next: &mut Self) {
        let element = self.elements.pop().expect("a full branch has children");
        self.data_bytes -= element.key_bytes;
        let key = self.data.split_off(self.data_bytes);
        next.push(element, &key, &[], true);
    }

    /// Adds an element. Stores the key and the value only if `stores_data` is set, and otherwise
    /// counts their bytes.
    fn push(&mut self, element: ElementHeader, key: &[u8], value: &[u8], stores_data: bool) {
        if self.elements.is_empty() {
            self.first = key.to_vec();
        }
        self.elements.push(element);
        self.data_bytes += key.len() + value.len();
        if stores_data {
            self.data.extend_from_slice(key);
            self.data.extend_from_slice(value);
        }
    }

    fn write(&self, id: u64, kind: u16, out: &mut Vec<u8>) {
        let count =
            u16::try_from(self.elements.len()).expect("the element count is limited on insertion");
        let overflow = number(page_count(self.bytes()) - 1);
        put_page_header(id, kind, count, overflow, out);
        let mut behind = self.elements.len() * ELEMENT_BYTES;
        for element in &self.elements {
            let (pos, key_bytes) = (number(behind), number(element.key_bytes));
            match kind {
                BRANCH => {
                    out.extend(pos.to_le_bytes());
                    out.extend(key_bytes.to_le_bytes());
                    out.extend(element.child.to_le_bytes());
                }
                _ => {
                    let value_bytes = number(element.value_bytes);
                    for field in [element.flags, pos, key_bytes, value_bytes] {
                        out.extend(field.to_le_bytes());
                    }
                }
            }
            behind = behind - ELEMENT_BYTES + element.key_bytes + element.value_bytes;
        }
        out.extend_from_slice(&self.data);
    }
}

fn page_count(bytes: usize) -> usize {
    bytes.div_ceil(PAGE_BYTES)
}

/// Converts a length within a page. It is bounded by a few records of limited request size.
fn number(length: usize) -> u32 {
    u32::try_from(length).expect("a page is shorter than 4 GiB")
}

fn put_page_header(id: u64, kind: u16, count: u16, overflow: u32, out: &mut Vec<u8>) {
    out.extend(id.to_le_bytes());
    out.extend(kind.to_le_bytes());
    out.extend(count.to_le_bytes());
    out.extend(overflow.to_le_bytes());
}

impl Writer {
    /// Starts the first pass, which computes the layout.
    pub fn measuring() -> Self {
        Self::new(None)
    }

    /// Starts the second pass, which writes the file.
    pub fn writing(layout: Layout) -> Self {
        let mut writer = Self::new(Some(layout));
        // bbolt overwrites the older meta page next, which must be the second one.
        for (page, transaction) in [(0, 2), (1, 1)] {
            put_meta(page, transaction, layout, &mut writer.out);
        }
        writer
    }

    fn new(layout: Option<Layout>) -> Self {
        Self {
            layout,
            out: Vec::new(),
            next: 2,
            levels: Vec::new(),
            open: None,
            buckets: Vec::new(),
        }
    }

    /// Begins a bucket for the following records. Each bucket is begun once.
    pub fn begin(&mut self, bucket: &'static str) {
        self.end_bucket();
        self.open = Some(bucket);
        self.levels.push(PageBuilder::default());
    }

    /// Adds a record. Keys must be ascending within a bucket.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        let element = ElementHeader {
            key_bytes: key.len(),
            value_bytes: value.len(),
            flags: 0,
            child: 0,
        };
        self.push(0, element, key, value);
    }

    /// Returns the completed bytes of the file since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        // The next part has about the same size, and a growing buffer would be copied repeatedly.
        let next = Vec::with_capacity(self.out.len() + self.out.len() / 8);
        std::mem::replace(&mut self.out, next)
    }

    /// Writes the last pages. Returns the layout and the remaining bytes.
    pub fn finish(mut self) -> (Layout, Vec<u8>) {
        self.end_bucket();
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort_unstable();
        let mut root = PageBuilder::default();
        for (name, value) in &buckets {
            let element = ElementHeader {
                key_bytes: name.len(),
                value_bytes: value.len(),
                flags: IS_BUCKET,
                child: 0,
            };
            root.push(element, name.as_bytes(), value, true);
        }
        let layout = Layout {
            root: self.emit(&root, LEAF),
            pages: self.next,
        };
        let expected = self.layout.unwrap_or(layout);
        assert_eq!(
            layout, expected,
            "both passes must receive the same records"
        );
        (layout, self.out)
    }

    fn push(&mut self, level: usize, element: ElementHeader, key: &[u8], value: &[u8]) {
        if self.levels[level].is_full_for(key.len() + value.len(), level > 0) {
            let next = PageBuilder {
                has_predecessor: true,
                ..PageBuilder::default()
            };
            let mut page = std::mem::replace(&mut self.levels[level], next);
            if level > 0 {
                // The new element may be the last of its level.
                page.move_last_child(&mut self.levels[level]);
            }
            self.close(level, &page);
        }
        // Branch data is small, so it is stored in the first pass too.
        let stores_data = self.layout.is_some() || level > 0 || self.fits_inline(level);
        self.levels[level].push(element, key, value, stores_data);
    }

    /// Returns true if the page may be stored inline in the root page, whose length then depends on
    /// it.
    fn fits_inline(&self, level: usize) -> bool {
        let page = &self.levels[level];
        !page.has_predecessor
            && page.data.len() == page.data_bytes
            && page.bytes() <= INLINE_BYTES_MAX
    }

    /// Writes a page and adds its reference to the level above.
    fn close(&mut self, level: usize, page: &PageBuilder) {
        let kind = if level == 0 { LEAF } else { BRANCH };
        let child = self.emit(page, kind);
        if self.levels.len() == level + 1 {
            self.levels.push(PageBuilder::default());
        }
        let element = ElementHeader {
            key_bytes: page.first.len(),
            value_bytes: 0,
            flags: 0,
            child,
        };
        self.push(level + 1, element, &page.first, &[]);
    }

    /// Assigns a page number, and writes the page in the second pass.
    fn emit(&mut self, page: &PageBuilder, kind: u16) -> u64 {
        let id = self.next;
        let pages = page_count(page.bytes());
        self.next += pages as u64;
        if self.layout.is_some() {
            let end = self.out.len() + pages * PAGE_BYTES;
            page.write(id, kind, &mut self.out);
            self.out.resize(end, 0);
        }
        id
    }

    fn end_bucket(&mut self) {
        let Some(bucket) = self.open.take() else {
            return;
        };
        // Closes the unfinished page of each level and adds it to the level above.
        let mut level = 0;
        while level + 1 < self.levels.len() {
            let page = std::mem::take(&mut self.levels[level]);
            self.close(level, &page);
            level += 1;
        }
        let kind = if self.levels.len() == 1 { LEAF } else { BRANCH };
        let top = self.levels.pop().expect("a bucket has a page");
        let value = match kind == LEAF && top.bytes() <= INLINE_BYTES_MAX {
            true => {
                let mut value = root(0);
                top.write(0, LEAF, &mut value);
                value
            }
            false => root(self.emit(&top, kind)),
        };
        self.levels.clear();
        self.buckets.push((bucket, value));
    }
}

/// Returns the header of a bucket value, which an inline page may follow.
fn root(page: u64) -> Vec<u8> {
    let sequence = 0_u64;
    [page.to_le_bytes(), sequence.to_le_bytes()].concat()
}

fn put_meta(page: u64, transaction: u64, layout: Layout, out: &mut Vec<u8>) {
    let end = out.len() + PAGE_BYTES;
    put_page_header(page, META, 0, 0, out);
    let begin = out.len();
    for field in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
        out.extend(field.to_le_bytes());
    }
    out.extend(root(layout.root));
    for field in [NO_FREE_LIST, layout.pages, transaction] {
        out.extend(field.to_le_bytes());
    }
    let sum = fnv1a(&out[begin..]);
    out.extend(sum.to_le_bytes());
    out.resize(end, 0);
}
