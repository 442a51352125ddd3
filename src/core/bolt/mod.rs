//! bbolt file format, in which etcd keeps its store and its snapshots: a B+ tree of pages for each
//! bucket.
//!
//! ```text
//! file:    | meta | meta | page | page | ...                    page p lies at p * 4096
//! page:    | id u64 | flags u16 | elements u16 | overflow u32 | elements | keys and values |
//! leaf:    flags u32 (1: the value is a bucket), pos u32, length of the key u32, of the value u32
//! branch:  pos u32, length of the key u32, child page u64; the key is the child's first
//! bucket:  root page u64, sequence u64; if the root is 0, a leaf page follows
//! free:    ids of free pages, u64 each; after their u64 count if `elements` is 65535
//! meta:    magic u32, version u32, page size u32, flags u32, root bucket, page of the free list
//!          u64, pages u64, transaction u64, FNV-1a of the preceding fields u64
//! ```
//!
//! All numbers are little-endian. `pos` is the offset of the key from the start of its element. The
//! value follows the key. A page with overflow n occupies n + 1 pages.

mod check;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use check::Damage;
pub use read::{ReadError, Reader, Source, Visit};
pub use write::{Layout, Writer};

/// Size of a page in bytes. bbolt uses the page size of the operating system, which is usually
/// 4096.
pub const PAGE_BYTES: usize = 4096;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREE_LIST: u16 = 16;
/// Element flag: the value is a bucket.
const IS_BUCKET: u32 = 1;
/// Page number that means that the file has no free list.
const NO_FREE_LIST: u64 = u64::MAX;

/// Returns the FNV-1a checksum of a meta page.
pub fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
