//! Prefetches records during a long iteration.
//!
//! LMDB fills a leaf from its end, so an iteration accesses the records of a page at descending
//! addresses. Some processors do not prefetch in this order and wait for memory at every record.
//! Leaves that were filled in key order are adjacent in the file, and their records have similar
//! sizes. The record at the same offset in the next page is therefore needed one page later, and is
//! prefetched now. If this assumption is wrong, a few cache lines are loaded unnecessarily.

use fated_platform as platform;

/// Number of records after which an iteration counts as long.
const RECORDS_MIN: usize = 16;
/// Maximum size of prefetched records. Larger ones are read sequentially, which the processor
/// prefetches, or are not stored in a leaf.
const RECORD_BYTES_MAX: usize = 1024;
/// Size of LMDB's header before each key.
const HEADER_BYTES: usize = 8;
/// Size of a cache line.
pub const LINE_BYTES: usize = 64;

/// Page size of a store on most machines. With other page sizes the prefetches are useless but
/// harmless.
const PAGE_BYTES: usize = 4096;

/// Prefetch state of one iteration.
#[derive(Default)]
pub struct Prefetcher {
    records: usize,
}

impl Prefetcher {
    /// Prefetches the record one page after this one, if the iteration is long.
    #[inline]
    pub fn prefetch_after(&mut self, key: &[u8], value: &[u8]) {
        self.records += 1;
        let bytes = HEADER_BYTES + key.len() + value.len();
        if self.records < RECORDS_MIN || bytes > RECORD_BYTES_MAX {
            return;
        }
        let behind = key.as_ptr().wrapping_add(PAGE_BYTES);
        let behind = behind.wrapping_sub(HEADER_BYTES);
        for at in (0..bytes + LINE_BYTES - 1).step_by(LINE_BYTES) {
            platform::prefetch(behind.wrapping_add(at));
        }
    }
}
