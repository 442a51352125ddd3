//! Key comparator of all tables.
//!
//! A search compares about ten keys, and the key of a record has 17 bytes. For such keys an inlined
//! comparison of words is faster than a call of LMDB's default comparator.
//!
//! Invariant: the order equals LMDB's default byte order, so a store can be opened with and without
//! this comparator.

use std::cmp::Ordering;

use fated_core::kernel::order;

/// Compares keys by their bytes.
pub enum BytewiseComparator {}

impl heed::Comparator for BytewiseComparator {
    #[inline]
    fn compare(left: &[u8], right: &[u8]) -> Ordering {
        order::compare(left, right)
    }
}
