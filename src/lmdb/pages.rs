//! Reads and parses the pages of a data file without LMDB. No content causes a panic.
//!
//! ```text
//! page     := number u64 | pad u16 | flags u16 | lower u16 | upper u16 | offsets u16* ... nodes
//! overflow := number u64 | pad u16 | flags u16 | pages u32 | value
//! meta     := magic u32 | version u32 | address u64 | map size u64 | free tree | main tree
//!             | last page u64 | transaction u64                     (behind a page header)
//! tree     := pad u32 (of the free tree: page size) | flags u16 | depth u16 | branches u64
//!             | leaves u64 | overflows u64 | entries u64 | root u64
//! node     := number u32 (value length, or low part of a child's page) | flags u16 (its high part)
//!             | key length u16 | key | value, or its first overflow page u64
//! ```
//!
//! Numbers are in native byte order. The main tree maps the names of the tables to their trees. The
//! free tree maps the id of a transaction to a count and a descending list of free pages.

use std::{
    fs::File,
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use fated_core::kernel::DiskError;
use fated_platform::UNCACHED;
use rustix::io::Errno;

use super::{
    environment::damage_error,
    os_error::{disk_error, read_with_retry},
};

pub const HEADER_BYTES: usize = 16;
/// Number of meta pages, which are the first pages of a file.
pub const META_PAGES: u64 = 2;
pub const FLAG_BRANCH: u16 = 0x01;
pub const FLAG_LEAF: u16 = 0x02;
const FLAG_OVERFLOW: u16 = 0x04;
const FLAG_META: u16 = 0x08;
pub const NODE_BIG: u16 = 0x01;
pub const NODE_TREE: u16 = 0x02;
/// Flag of the free tree, whose keys are numbers.
pub const TREE_INTEGER_KEYS: u16 = 0x08;

const MAGIC: u32 = 0xBEEF_C0DE;
const VERSION: u32 = 1;
const TREE_BYTES: usize = 48;
const META_TREES: usize = HEADER_BYTES + 24;
const NODE_BYTES: usize = 8;
/// Possible sizes of a page. The first is also the alignment of reads without the page cache.
pub const PAGE_SIZES: [usize; 4] = [4096, 8192, 16384, 32768];
/// Size of a read with read-ahead. Equals the largest single operation of many network disks.
const READ_AHEAD_BYTES: u64 = 256 * 1024;

/// Reason why a walk has ended early.
pub enum WalkEnd {
    /// The caller has stopped it.
    Cancelled,
    /// The description of a damage.
    Damaged(String),
    /// A read has failed, and the walk does not continue behind it.
    Failed(DiskError),
}

/// A data file that is open for reading.
pub struct DataFile {
    file: File,
    path: PathBuf,
    pub bytes: u64,
    /// Whether a read has failed twice. Later reads are not repeated, so that the pauses do not add
    /// up on a disk with many bad sectors.
    has_bad_sector: AtomicBool,
    /// Whether a walk continues behind an unreadable page. It may then report only the consequence,
    /// such as an invalid record.
    pub skips_bad_sectors: bool,
    /// `None` without read-ahead.
    window: Option<Mutex<ReadAheadWindow>>,
}

/// The bytes of the last extended read.
#[derive(Default)]
struct ReadAheadWindow {
    /// Offset of `bytes` in the file.
    start: u64,
    bytes: Vec<u8>,
    /// Offset at which the last requested read has ended.
    last_end: u64,
}

/// Aligned memory for reads.
#[derive(Default)]
pub struct PageBuffer(Vec<u8>);

#[derive(Clone, Copy)]
pub struct LmdbMeta {
    pub page_bytes: usize,
    pub last_page: u64,
    pub transaction: u64,
    pub free: Tree,
    pub main: Tree,
}

#[derive(Clone, Copy)]
pub struct Tree {
    pub flags: u16,
    pub depth: u16,
    /// Numbers of branches, leaves, overflow pages and entries.
    pub counts: [u64; 4],
    pub root: u64,
}

/// A node of a branch or leaf page.
pub struct PageNode<'a> {
    /// Length of the value, or low part of the child's page.
    pub number: u32,
    pub flags: u16,
    pub key: &'a [u8],
    /// The value, or the number of its overflow page. Empty in a branch.
    pub data: &'a [u8],
}

impl DataFile {
    /// Opens a file for reads through the page cache.
    pub fn open(path: &Path) -> Result<Self, DiskError> {
        Self::with_flags(path, 0).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => damage_error(path, "the file is missing"),
            _ => disk_error(path, &error),
        })
    }

    /// Opens a file for reads from the disk itself, if its file system supports them.
    pub fn open_uncached(path: &Path) -> Result<Self, DiskError> {
        let file = UNCACHED.and_then(|flags| Self::with_flags(path, flags).ok());
        let is_readable = |file: &Self| {
            file.read(0, PAGE_SIZES[0], &mut PageBuffer::default())
                .is_ok()
        };
        file.filter(is_readable)
            .map_or_else(|| Self::open(path), Ok)
    }

    fn with_flags(path: &Path, flags: i32) -> io::Result<Self> {
        let file = File::options().read(true).custom_flags(flags).open(path)?;
        let (bytes, path) = (file.metadata()?.len(), path.to_owned());
        Ok(Self {
            file,
            path,
            bytes,
            has_bad_sector: AtomicBool::new(false),
            skips_bad_sectors: false,
            window: None,
        })
    }

    /// Extends each read from the file that continues the previous one. Without the page cache, a
    /// walk otherwise waits for the disk for each large value. The pages that the walk needs must
    /// not change.
    pub fn enable_read_ahead(&mut self) {
        self.window = Some(Mutex::default());
    }

    /// Reads whole pages. A sector that the disk cannot read in two attempts counts as damage.
    pub fn read<'b>(
        &self,
        offset: u64,
        length: usize,
        buffer: &'b mut PageBuffer,
    ) -> Result<&'b [u8], WalkEnd> {
        let Some(window) = &self.window else {
            return self.read_file(offset, length, buffer);
        };
        let mut window = window.lock().expect("the lock is not poisoned");
        let end = offset.saturating_add(length as u64);
        let is_sequential = std::mem::replace(&mut window.last_end, end) == offset;
        let ReadAheadWindow { start, bytes, .. } = &mut *window;
        if offset < *start || end > *start + bytes.len() as u64 {
            // A reused page lies apart from its neighbors, and the walk then returns to the window.
            if !is_sequential {
                return self.read_file(offset, length, buffer);
            }
            let ahead = self.bytes.saturating_sub(offset).min(READ_AHEAD_BYTES) as usize;
            *bytes = self.read_file(offset, length.max(ahead), buffer)?.to_vec();
            *start = offset;
        }
        buffer.0 = bytes[(offset - *start) as usize..][..length].to_vec();
        Ok(buffer.0.as_slice())
    }

    fn read_file<'b>(
        &self,
        offset: u64,
        length: usize,
        buffer: &'b mut PageBuffer,
    ) -> Result<&'b [u8], WalkEnd> {
        let truncated = || {
            WalkEnd::Damaged(format!(
                "the file is truncated to {} bytes, or a page number is wrong",
                self.bytes
            ))
        };
        if offset.saturating_add(length as u64) > self.bytes {
            return Err(truncated());
        }
        let alignment = PAGE_SIZES[0];
        if buffer.0.len() < length + alignment {
            buffer.0 = vec![0; length + alignment];
        }
        let start = buffer.0.as_ptr().addr().wrapping_neg() % alignment;
        let bytes = &mut buffer.0[start..start + length];
        let result = match self.has_bad_sector.load(Ordering::Relaxed) {
            true => self.file.read_exact_at(bytes, offset),
            false => read_with_retry(|| self.file.read_exact_at(bytes, offset)),
        };
        match result {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(truncated()),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {
                self.has_bad_sector.store(true, Ordering::Relaxed);
                let text =
                    format!("the disk cannot read {length} bytes at offset {offset}: {error}");
                Err(match self.skips_bad_sectors {
                    true => WalkEnd::Damaged(text),
                    false => WalkEnd::Failed(damage_error(&self.path, &text)),
                })
            }
            Err(error) => Err(WalkEnd::Failed(disk_error(&self.path, &error))),
        }
    }

    /// Returns the first and the second meta page, each if it is valid.
    pub fn metas(&self) -> Result<(Option<LmdbMeta>, Option<LmdbMeta>), WalkEnd> {
        let mut buffer = PageBuffer::default();
        let mut read =
            |number: u64, offset: usize| match self.read(offset as u64, PAGE_SIZES[0], &mut buffer)
            {
                Ok(page) => Ok(parse_meta(page, number)),
                Err(WalkEnd::Damaged(_)) => Ok(None),
                Err(end) => Err(end),
            };
        let (first, mut second) = (read(0, 0)?, None);
        for page_bytes in PAGE_SIZES {
            if second.is_none() {
                second = read(1, page_bytes)?.filter(|meta| meta.page_bytes == page_bytes);
            }
        }
        Ok((first, second))
    }

    /// Returns the newest usable meta page, and whether both are intact. Transactions write them
    /// alternately, so their ids differ by one.
    pub fn newest_meta(&self) -> Result<(LmdbMeta, bool), WalkEnd> {
        match self.metas()? {
            (Some(first), Some(second)) if first.page_bytes == second.page_bytes => {
                let newest = std::cmp::max_by_key(first, second, |meta| meta.transaction);
                Ok((newest, first.transaction.abs_diff(second.transaction) == 1))
            }
            (_, Some(meta)) | (Some(meta), None) => Ok((meta, false)),
            (None, None) => Err(WalkEnd::Damaged(format!(
                "the file of {} bytes has no meta page of LMDB",
                self.bytes
            ))),
        }
    }
}

fn parse_meta(page: &[u8], number: u64) -> Option<LmdbMeta> {
    let meta = LmdbMeta {
        page_bytes: read_u32(page, META_TREES)? as usize,
        free: Tree::parse(page.get(META_TREES..)?.get(..TREE_BYTES)?)?,
        main: Tree::parse(page.get(META_TREES + TREE_BYTES..)?.get(..TREE_BYTES)?)?,
        last_page: read_u64(page, META_TREES + 2 * TREE_BYTES)?,
        transaction: read_u64(page, META_TREES + 2 * TREE_BYTES + 8)?,
    };
    let is_valid = has_header(page, number, FLAG_META)
        && (
            read_u32(page, HEADER_BYTES)?,
            read_u32(page, HEADER_BYTES + 4)?,
        ) == (MAGIC, VERSION)
        && PAGE_SIZES.contains(&meta.page_bytes)
        && meta.transaction % META_PAGES == number;
    is_valid.then_some(meta)
}

impl Tree {
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let count = |index: usize| read_u64(bytes, 8 + 8 * index);
        let tree = Self {
            flags: read_u16(bytes, 4)?,
            depth: read_u16(bytes, 6)?,
            counts: [count(0)?, count(1)?, count(2)?, count(3)?],
            root: count(4)?,
        };
        (bytes.len() == TREE_BYTES).then_some(tree)
    }
}

/// Returns true if a page has this number and exactly these flags.
#[inline]
pub fn has_header(page: &[u8], number: u64, flags: u16) -> bool {
    read_u64(page, 0) == Some(number) && read_u16(page, 10) == Some(flags)
}

/// Returns the number of pages of the overflow value that starts with this page.
pub fn overflow_pages(page: &[u8], number: u64) -> Option<u64> {
    let pages = read_u32(page, 12).filter(|_| has_header(page, number, FLAG_OVERFLOW));
    pages.map(u64::from)
}

/// Returns the number of nodes of a page, if it has this number and exactly these flags.
#[inline]
pub fn node_count(page: &[u8], number: u64, flags: u16) -> Option<usize> {
    has_header(page, number, flags).then(|| offset_count(page))
}

#[inline]
fn offset_count(page: &[u8]) -> usize {
    let lower = usize::from(read_u16(page, 12).unwrap_or(0)).min(page.len());
    lower.saturating_sub(HEADER_BYTES) / size_of::<u16>()
}

/// Returns the nodes of a page, with `None` for each one that exceeds the page.
pub fn nodes(page: &[u8], flags: u16) -> impl Iterator<Item = Option<PageNode<'_>>> {
    (0..offset_count(page)).map(move |index| node(page, flags, index))
}

/// Returns the position of a node in its page.
#[inline]
pub fn node_offset(page: &[u8], index: usize) -> Option<usize> {
    read_u16(page, HEADER_BYTES + index * size_of::<u16>()).map(usize::from)
}

/// Returns one node of a page, or `None` if it exceeds the page.
#[inline(always)]
pub fn node(page: &[u8], flags: u16, index: usize) -> Option<PageNode<'_>> {
    let node = page.get(node_offset(page, index)?..)?;
    let (number, node_flags) = (read_u32(node, 0)?, read_u16(node, 4)?);
    let key_bytes = usize::from(read_u16(node, 6)?);
    let (key, rest) = node.get(NODE_BYTES..)?.split_at_checked(key_bytes)?;
    let data_bytes = match flags {
        FLAG_BRANCH => 0,
        _ if node_flags & NODE_BIG != 0 => size_of::<u64>(),
        _ => number as usize,
    };
    Some(PageNode {
        number,
        flags: node_flags,
        key,
        data: rest.get(..data_bytes)?,
    })
}

/// Returns true if nodes of `bytes` bytes fill the end of a page as its header states. LMDB leaves
/// no gaps between nodes.
pub fn is_filled_by(page: &[u8], bytes: usize) -> bool {
    let bounds = read_u16(page, 12).zip(read_u16(page, 14));
    bounds.is_some_and(|(lower, upper)| {
        lower % 2 == 0 && lower <= upper && usize::from(upper) + bytes == page.len()
    })
}

impl PageNode<'_> {
    /// Returns the bytes that the node occupies, without its offset.
    pub fn bytes(&self) -> usize {
        (NODE_BYTES + self.key.len() + self.data.len()).next_multiple_of(2)
    }

    /// Returns the page to which the node of a branch refers.
    pub fn child(&self) -> u64 {
        u64::from(self.flags) << 32 | u64::from(self.number)
    }

    /// Returns the first page of the value, if the node of a leaf does not contain it.
    pub fn overflow(&self) -> Option<u64> {
        read_u64(self.data, 0).filter(|_| self.flags & NODE_BIG != 0)
    }
}

#[inline]
fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[inline]
fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[inline]
pub fn read_u64(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Method: change the file after the first read, so that each result shows when it was read.
    #[test]
    fn read_ahead_serves_the_following_pages() {
        const PAGE_BYTES: usize = PAGE_SIZES[0];
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let content = Vec::from_iter((1..=70_u8).flat_map(|page| [page; PAGE_BYTES]));
        fs::write(&path, &content).unwrap();
        let mut file = DataFile::open(&path).unwrap();
        file.enable_read_ahead();
        let last_byte = |first: usize, count: usize| {
            let (offset, mut buffer) = ((first * PAGE_BYTES) as u64, PageBuffer::default());
            let bytes = file.read(offset, count * PAGE_BYTES, &mut buffer).ok()?;
            bytes.last().copied()
        };
        assert_eq!(last_byte(0, 66), Some(66));
        assert_eq!(last_byte(66, 1), Some(67));
        assert_eq!(last_byte(69, 2), None);
        assert_eq!(last_byte(1, 1), Some(2));
        fs::write(&path, vec![0_u8; content.len()]).unwrap();
        assert_eq!(last_byte(68, 2), Some(70));
        assert_eq!(last_byte(2, 1), Some(0));
    }
}
