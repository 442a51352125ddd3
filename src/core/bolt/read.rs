//! Reads bbolt files from untrusted sources: every offset and length is checked before it is used.
//!
//! Only the pages on the path from the root to a record are in memory.

use std::{fmt, ops::ControlFlow};

use super::{
    BRANCH, ELEMENT_BYTES, IS_BUCKET, LEAF, MAGIC, META, PAGE_HEADER_BYTES, VERSION, fnv1a,
};

/// Smallest page size. If the first meta page is damaged, the second one is searched at each
/// possible page size.
const PAGE_BYTES_MIN: u64 = 1024;
const PAGE_BYTES_SHIFT_MAX: u32 = 14;
const META_BYTES: usize = 64;
/// Maximum depth of a tree. Higher than that of the largest possible file.
pub(super) const DEPTH_MAX: usize = 32;

/// Error of reading a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadError<E> {
    /// Reading failed.
    Source(E),
    /// Not a bbolt file: neither of its first two pages is a valid meta page.
    NoDatabase,
    /// A page is invalid.
    Damaged {
        /// Page number.
        page: u64,
        /// Description of the damage.
        what: &'static str,
    },
}

impl<E: fmt::Display> fmt::Display for ReadError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Source(error) => write!(f, "{error}"),
            Self::NoDatabase => f.write_str(
                "the file is not a snapshot or database of etcd: it has no valid meta page",
            ),
            Self::Damaged { page, what } => write!(f, "the file is damaged: page {page} {what}"),
        }
    }
}

/// Random access to the bytes of a file.
pub trait Source {
    /// Error of a failed read.
    type Error;

    /// Fills the whole buffer with the bytes at this offset.
    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), Self::Error>;
}

impl Source for &[u8] {
    type Error = &'static str;

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> Result<(), &'static str> {
        let from = usize::try_from(offset).map_err(|_| "the offset is too large")?;
        let bytes = self
            .get(from..from + buffer.len())
            .ok_or("the file is too short")?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }
}

/// An open file with the fields of its newest meta page.
#[derive(Debug)]
pub struct Reader<S> {
    pub(super) source: S,
    pub(super) page_bytes: u64,
    pub(super) root: u64,
    pub(super) free_list: u64,
    pub(super) pages: u64,
    /// Number of pages that may still be read. Limits the walk, because no valid tree reaches a
    /// page twice.
    pub(super) left: u64,
}

/// Callback that receives the key and the value of each record.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

type ReadResult<T, S> = Result<T, ReadError<<S as Source>::Error>>;

/// Result of visiting an element: continue, or stop with an optional error.
pub(super) type VisitResult<E> = ControlFlow<Result<(), ReadError<E>>>;

/// A page including its overflow pages.
pub(super) struct Page {
    pub id: u64,
    pub bytes: Vec<u8>,
}

/// One element of a page.
pub(super) struct Element<'a> {
    pub is_bucket: bool,
    /// Page number of the child. Only for branches.
    pub child: u64,
    pub key: &'a [u8],
    pub value: &'a [u8],
}

impl<S: Source> Reader<S> {
    /// Opens a file with a length of `bytes`.
    pub fn open(mut source: S, bytes: u64) -> ReadResult<Self, S> {
        let mut metas = Vec::new();
        metas.extend(meta_at(&mut source, 0, bytes)?);
        let second = metas.first().map(|first| first.page_bytes);
        let places = (0..=PAGE_BYTES_SHIFT_MAX).map(|shift| PAGE_BYTES_MIN << shift);
        for place in places.filter(|place| second.is_none_or(|second| second == *place)) {
            let found = meta_at(&mut source, place, bytes)?;
            metas.extend(found.filter(|found| found.page_bytes == place));
        }
        let newest = metas.into_iter().max_by_key(|meta| meta.transaction);
        let newest = newest.ok_or(ReadError::NoDatabase)?;
        if newest.pages.saturating_mul(newest.page_bytes) > bytes {
            let (page, what) = (newest.pages, "is missing: the file is too short");
            return Err(ReadError::Damaged { page, what });
        }
        Ok(Self {
            source,
            page_bytes: newest.page_bytes,
            root: newest.root,
            free_list: newest.free_list,
            pages: newest.pages,
            left: 0,
        })
    }

    /// Returns the length of the file in bytes according to its meta page.
    pub fn bytes(&self) -> u64 {
        self.pages * self.page_bytes
    }

    /// Returns the names of all buckets in ascending order.
    pub fn buckets(&mut self) -> ReadResult<Vec<Vec<u8>>, S> {
        let mut names = Vec::new();
        self.left = self.pages;
        self.walk(
            self.root,
            0,
            &mut KeyOrderCheck::default(),
            &mut |element| {
                names.extend(element.is_bucket.then(|| element.key.to_vec()));
                ControlFlow::Continue(())
            },
        )?;
        Ok(names)
    }

    /// Visits the records of a bucket in key order. Visits none if the bucket does not exist.
    pub fn visit(&mut self, bucket: &[u8], visit: &mut Visit<'_>) -> ReadResult<(), S> {
        let mut found = None;
        self.left = self.pages;
        self.walk(
            self.root,
            0,
            &mut KeyOrderCheck::default(),
            &mut |element| {
                if element.key != bucket {
                    return ControlFlow::Continue(());
                }
                found = Some((element.is_bucket, element.value.to_vec()));
                ControlFlow::Break(())
            },
        )?;
        let Some((is_bucket, value)) = found else {
            return Ok(());
        };
        let damaged = |what| ReadError::Damaged {
            page: self.root,
            what,
        };
        if !is_bucket {
            return Err(damaged("has a record in place of a bucket"));
        }
        let (head, inline) = value
            .split_at_checked(16)
            .ok_or(damaged("has a truncated bucket"))?;
        let mut visit = |element: Element<'_>| match element.is_bucket {
            true => ControlFlow::Continue(()),
            false => visit(element.key, element.value),
        };
        self.left = self.pages;
        match read_u64(head, 0) {
            0 => {
                let page = Page {
                    id: self.root,
                    bytes: inline.to_vec(),
                };
                let mut order = KeyOrderCheck::default();
                page.visit_elements(&mut order, &mut |element| visit(element).map_break(Ok))
                    .map(drop)
            }
            root => self
                .walk(root, 0, &mut KeyOrderCheck::default(), &mut visit)
                .map(drop),
        }
    }

    /// Visits the elements below a page. Returns true if the visitor stopped the walk.
    fn walk(
        &mut self,
        page: u64,
        depth: usize,
        order: &mut KeyOrderCheck,
        visit: &mut dyn FnMut(Element<'_>) -> ControlFlow<()>,
    ) -> ReadResult<bool, S> {
        let damaged = |what| ReadError::Damaged { page, what };
        if depth > DEPTH_MAX {
            return Err(damaged("exceeds the maximum tree depth"));
        }
        let read = self.read(page)?;
        match read.kind() {
            LEAF => read.visit_elements(order, &mut |element| visit(element).map_break(Ok)),
            BRANCH if read.count() == 0 => Err(damaged("is a branch without children")),
            BRANCH => read.visit_elements(&mut KeyOrderCheck::default(), &mut |element| match self
                .walk(element.child, depth + 1, order, visit)
            {
                Ok(false) => ControlFlow::Continue(()),
                Ok(true) => ControlFlow::Break(Ok(())),
                Err(error) => ControlFlow::Break(Err(error)),
            }),
            _ => Err(damaged("is neither a branch nor a leaf")),
        }
    }

    pub(super) fn read(&mut self, id: u64) -> ReadResult<Page, S> {
        let damaged = |what| ReadError::Damaged { page: id, what };
        if !(2..self.pages).contains(&id) {
            return Err(damaged("lies outside of the file"));
        }
        let offset = id * self.page_bytes;
        let mut header = [0; PAGE_HEADER_BYTES];
        let source = &mut self.source;
        source
            .read_at(offset, &mut header)
            .map_err(ReadError::Source)?;
        let pages = u64::from(read_u32(&header, 12)) + 1;
        if read_u64(&header, 0) != id {
            return Err(damaged("has a wrong page number in its header"));
        }
        if pages > self.pages - id {
            return Err(damaged("is longer than the file"));
        }
        self.left = self
            .left
            .checked_sub(pages)
            .ok_or(damaged("is reached twice"))?;
        let length = usize::try_from(pages * self.page_bytes);
        let mut bytes = vec![0; length.map_err(|_| damaged("is too long"))?];
        source
            .read_at(offset, &mut bytes)
            .map_err(ReadError::Source)?;
        Ok(Page { id, bytes })
    }
}

/// Last key of a tree. Keys must be strictly ascending.
#[derive(Default)]
pub(super) struct KeyOrderCheck(Option<Vec<u8>>);

impl Page {
    pub fn kind(&self) -> u16 {
        u16::from_le_bytes([self.bytes[8], self.bytes[9]])
    }

    /// Returns the number of elements according to the page header.
    pub fn count(&self) -> usize {
        usize::from(u16::from_le_bytes([self.bytes[10], self.bytes[11]]))
    }

    /// Visits the elements. Returns true if the visitor stopped, or the error that it returned.
    pub fn visit_elements<E>(
        &self,
        order: &mut KeyOrderCheck,
        visit: &mut dyn FnMut(Element<'_>) -> VisitResult<E>,
    ) -> Result<bool, ReadError<E>> {
        let damaged = |what| ReadError::Damaged {
            page: self.id,
            what,
        };
        let bytes = &self.bytes;
        if bytes.len() < PAGE_HEADER_BYTES {
            return Err(damaged("is truncated"));
        }
        let count = self.count();
        let (elements, _) = bytes[PAGE_HEADER_BYTES..].as_chunks::<ELEMENT_BYTES>();
        if elements.len() < count {
            return Err(damaged("has fewer elements than its header states"));
        }
        for (number, element) in elements[..count].iter().enumerate() {
            let begin = PAGE_HEADER_BYTES + number * ELEMENT_BYTES;
            let is_branch = self.kind() == BRANCH;
            let (pos, key_bytes, value_bytes) = match is_branch {
                true => (read_u32(element, 0), read_u32(element, 4), 0),
                false => (
                    read_u32(element, 4),
                    read_u32(element, 8),
                    read_u32(element, 12),
                ),
            };
            let part = |from: usize, length: u32| {
                let end = from.checked_add(length as usize)?;
                Some((bytes.get(from..end)?, end))
            };
            let key = part(begin + pos as usize, key_bytes);
            let value = key.and_then(|(_, end)| part(end, value_bytes));
            let (Some((key, _)), Some((value, _))) = (key, value) else {
                return Err(damaged("has a record that lies outside of it"));
            };
            if order.0.as_deref().is_some_and(|before| before >= key) {
                return Err(damaged("has keys out of order"));
            }
            order.0 = Some(key.to_vec());
            let element = Element {
                is_bucket: !is_branch && read_u32(element, 0) & IS_BUCKET != 0,
                child: if is_branch { read_u64(element, 8) } else { 0 },
                key,
                value,
            };
            match visit(element) {
                ControlFlow::Continue(()) => {}
                ControlFlow::Break(outcome) => return outcome.map(|()| true),
            }
        }
        Ok(false)
    }
}

struct MetaPage {
    page_bytes: u64,
    root: u64,
    free_list: u64,
    pages: u64,
    transaction: u64,
}

/// Returns the meta page at an offset, or `None` if there is no valid one.
fn meta_at<S: Source>(source: &mut S, offset: u64, bytes: u64) -> ReadResult<Option<MetaPage>, S> {
    const BYTES: usize = PAGE_HEADER_BYTES + META_BYTES;
    if offset + BYTES as u64 > bytes {
        return Ok(None);
    }
    let mut page = [0; BYTES];
    source
        .read_at(offset, &mut page)
        .map_err(ReadError::Source)?;
    let meta = &page[PAGE_HEADER_BYTES..];
    let page_bytes = read_u32(meta, 8);
    let valid = u16::from_le_bytes([page[8], page[9]]) == META
        && (read_u32(meta, 0), read_u32(meta, 4)) == (MAGIC, VERSION)
        && page_bytes.is_power_of_two()
        && u64::from(page_bytes) >= PAGE_BYTES_MIN
        && fnv1a(&meta[..56]) == read_u64(meta, 56);
    Ok(valid.then(|| MetaPage {
        page_bytes: page_bytes.into(),
        root: read_u64(meta, 16),
        free_list: read_u64(meta, 32),
        pages: read_u64(meta, 40),
        transaction: read_u64(meta, 48),
    }))
}

/// Returns the `u32` at an offset. The caller has checked the length.
fn read_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

pub(super) fn read_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from(read_u32(bytes, at)) | u64::from(read_u32(bytes, at + 4)) << 32
}
