//! Keeps copies of the records that the read workers list repeatedly.
//!
//! The records of a list are spread over many pages, and each needs a search and a checksum. Copies
//! need neither. They are appended to a ring that overwrites the oldest ones, and each revision has
//! one possible slot in a table. A record is copied only at a second read that soon follows the
//! first, so a scan of a large store copies nothing. While most reads miss, the cache pauses.
//!
//! Invariants: each copy has passed its checksum and the comparison with the index. The record of a
//! revision never changes, so only the installation of another state needs a new cache.

use super::Revision;
use crate::bound;

/// Size of the ring in bytes. A larger one would not stay in the cache of a processor.
const RING_BYTES: usize = 8 * 1024 * 1024;
/// Bytes of the ring for each slot. The table then has a quarter of its size.
const BYTES_PER_SLOT: usize = 128;
/// Maximum size of a copy in bytes. The search for a larger record is a small part of its cost.
const RECORD_BYTES_MAX: usize = 16 * 1024;
/// Distance between the slots of the changes of one transaction. Later revisions fill the gaps.
const SUB_STRIDE: usize = 509;
/// Misses beyond the hits, for each slot, that start a pause. Filling a slot takes two.
const EXCESS_MISSES_MAX: usize = 3;
/// Records in a pause, for each slot. A miss adds a sixth to the cost of a record.
const PAUSE_RECORDS: usize = 24;

/// Copies of records by revision, without their writers. Allocates no memory before its first use.
#[derive(Default)]
pub(crate) struct RecordCache {
    /// Empty, or a power of two in length.
    slots: Vec<(Revision, CacheSlot)>,
    /// `BYTES_PER_SLOT` for each slot. No copy wraps around its end.
    ring: Vec<u8>,
    /// Position after the newest copy. Positions keep growing when the ring wraps.
    end: u64,
    /// Total size of the records that were read from the backend.
    missed_bytes: u64,
    /// Number of misses that no later hit has compensated.
    excess_misses: usize,
    /// Number of records that are read without the cache before it is tried again.
    paused_records: usize,
}

#[derive(Clone, Copy)]
enum CacheSlot {
    Empty,
    /// The record was read when `missed_bytes` had this value.
    Missed(u64),
    /// The record was copied to this position, and may have been overwritten since.
    Copied {
        start: u64,
        bytes: u32,
    },
}

impl RecordCache {
    fn with_ring(bytes: usize) -> Self {
        let slots = bytes.div_ceil(BYTES_PER_SLOT).next_power_of_two();
        Self {
            slots: vec![(Revision::default(), CacheSlot::Empty); slots],
            ring: vec![0; slots * BYTES_PER_SLOT],
            ..Self::default()
        }
    }

    /// Returns the cache for a list of records, or counts them towards the end of a pause.
    pub(super) fn unless_paused(&mut self, records: usize) -> Option<&mut Self> {
        let is_paused = self.paused_records > 0;
        self.paused_records = self.paused_records.saturating_sub(records);
        (!is_paused).then_some(self)
    }

    /// Records the end of a list in which `hits` records needed no backend, and may start a pause.
    pub(super) fn on_list_end(&mut self, hits: usize, misses: usize) {
        self.excess_misses = (self.excess_misses + misses).saturating_sub(hits);
        if self.excess_misses > EXCESS_MISSES_MAX * self.slots.len() {
            (self.excess_misses, self.paused_records) = (0, PAUSE_RECORDS * self.slots.len());
        }
    }

    /// Returns the copy of a record.
    #[inline]
    pub(super) fn get(&self, revision: Revision) -> Option<&[u8]> {
        match *self.slots.get(self.slot_of(revision))? {
            (of, CacheSlot::Copied { start, bytes })
                if of == revision && self.end - start <= self.ring.len() as u64 =>
            {
                Some(&self.ring[self.offset_of(start)..][..bytes as usize])
            }
            _ => None,
        }
    }

    /// Records the read of a verified record from the backend, and copies it if a copy from its
    /// previous read would still exist.
    pub(super) fn on_miss(&mut self, revision: Revision, record: &[u8]) {
        if self.slots.is_empty() {
            *self = Self::with_ring(bound!("cache ring_bytes", RING_BYTES));
        }
        if record.len() > RECORD_BYTES_MAX.min(self.ring.len()) {
            return;
        }
        self.missed_bytes += record.len() as u64;
        let slot = self.slot_of(revision);
        let is_repeated = matches!(self.slots[slot], (of, CacheSlot::Missed(before))
            if of == revision && self.missed_bytes - before <= self.ring.len() as u64);
        self.slots[slot] = match is_repeated {
            true => (revision, self.append(record)),
            false => (revision, CacheSlot::Missed(self.missed_bytes)),
        };
    }

    fn append(&mut self, record: &[u8]) -> CacheSlot {
        let start = match self.offset_of(self.end) + record.len() <= self.ring.len() {
            true => self.end,
            false => self.end.next_multiple_of(self.ring.len() as u64),
        };
        let offset = self.offset_of(start);
        self.ring[offset..][..record.len()].copy_from_slice(record);
        self.end = start + record.len() as u64;
        let bytes = u32::try_from(record.len()).expect("copies are small");
        CacheSlot::Copied { start, bytes }
    }

    #[inline]
    fn slot_of(&self, revision: Revision) -> usize {
        let within = (revision.sub as usize).wrapping_mul(SUB_STRIDE);
        (revision.main as usize).wrapping_add(within) & self.slots.len().wrapping_sub(1)
    }

    #[inline]
    fn offset_of(&self, position: u64) -> usize {
        position as usize & (self.ring.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Goal: a copy is never overwritten in part or returned for another revision, and each
        /// record that fits is copied at its second read.
        #[test]
        fn copies_equal_their_records(
            sizes in prop::collection::vec(prop_oneof![1..200usize, 511..514usize, Just(128)], 12),
            reads in prop::collection::vec(0..12usize, 100),
        ) {
            let revision = |number: usize| Revision::new(number as i64 / 2, number as u32 % 2);
            let record = |number: usize| vec![number as u8; sizes[number]];
            let mut cache = RecordCache::with_ring(512);
            for read in reads {
                for _ in 0..2 {
                    if cache.get(revision(read)).is_none() {
                        cache.on_miss(revision(read), &record(read));
                    }
                }
                assert_eq!(cache.get(revision(read)).is_some(), sizes[read] <= 512);
                for number in 0..sizes.len() {
                    assert!(cache.get(revision(number)).is_none_or(|copy| copy == record(number)));
                }
            }
        }
    }

    #[test]
    fn only_a_majority_of_misses_causes_pauses() {
        for (hits, expected) in [(2, 110), (0, 14)] {
            let mut cache = RecordCache::with_ring(1024);
            let list = |_| {
                cache
                    .unless_paused(4)
                    .map(|it| it.on_list_end(hits, 4 - hits))
            };
            // With 8 slots, 7 lists of misses cause a pause of 48 lists.
            assert_eq!((0..110).filter_map(list).count(), expected);
        }
    }

    #[test]
    fn a_repeated_scan_is_copied_only_if_it_fits() {
        for (records, copied_bytes) in [(4, 1024), (5, 0)] {
            let mut cache = RecordCache::with_ring(1024);
            for main in (0..records).chain(0..records) {
                cache.on_miss(Revision::new(main, 0), &[1; 256]);
            }
            assert_eq!(cache.end, copied_bytes);
        }
    }
}
