//! Chooses the size of a store's memory map, which is the maximum size of its file.
//!
//! A map uses address space, but neither memory nor disk space. It cannot grow while the store has
//! readers. A defragmentation and a received snapshot need a second map beside that of the live
//! store, so under a limit on the address space one map takes only a share.

use rustix::process::{Resource, getrlimit};

/// Size of a map if the address space is not limited.
const UNLIMITED_BYTES: u64 = 1 << 38;
/// Size down to which the map of a copy may be reduced. The copy becomes the live store.
const COPY_BYTES_MIN: u64 = 1 << 30;
/// Unit of all sizes, and the least space in which a store can grow. A multiple of all page sizes.
const STEP_BYTES: u64 = 64 << 20;
/// Multiple of the quota that a file may reach by free pages, and by pages that readers keep.
const QUOTA_FACTOR: u64 = 4;
/// Number of shares of a limited address space: two maps, the heap, and the threads.
const SHARES: u64 = 4;

/// Range of sizes for a map in bytes. The largest one that the system grants is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MapSize {
    pub preferred: u64,
    pub minimum: u64,
}

impl MapSize {
    /// Returns the sizes for a quota under the limits of this process.
    pub fn for_process(quota_bytes: Option<u64>) -> Self {
        Self::new(quota_bytes, getrlimit(Resource::As).current)
    }

    fn new(quota_bytes: Option<u64>, address_space: Option<u64>) -> Self {
        let needed =
            quota_bytes.map_or(UNLIMITED_BYTES, |quota| quota.saturating_mul(QUOTA_FACTOR));
        let preferred = match address_space {
            None => UNLIMITED_BYTES,
            Some(limit) => needed.max(QUOTA_FACTOR * STEP_BYTES).min(limit / SHARES),
        };
        let preferred = preferred.clamp(STEP_BYTES, UNLIMITED_BYTES);
        let preferred = preferred.next_multiple_of(STEP_BYTES);
        Self {
            preferred,
            minimum: preferred.min(COPY_BYTES_MIN),
        }
    }

    /// Returns the sizes for a store without which the member cannot run. Any map is better than
    /// none.
    pub fn reduced(self) -> Self {
        Self {
            minimum: STEP_BYTES,
            ..self
        }
    }

    /// Returns the sizes for a store that already has `bytes` of data, and must be able to grow.
    pub fn with_data(self, bytes: u64) -> Self {
        let least = bytes.next_multiple_of(STEP_BYTES) + STEP_BYTES;
        Self {
            preferred: self.preferred.max(2 * least - STEP_BYTES),
            minimum: self.minimum.max(least),
        }
    }

    /// Returns the size to try after the system has denied `bytes`.
    pub fn next_smaller(self, bytes: u64) -> u64 {
        (bytes / 2 / STEP_BYTES * STEP_BYTES).max(self.minimum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn a_map_fits_the_quota_and_leaves_space_for_a_second_one() {
        for (quota, limit, preferred) in [
            (Some(MIB), None, 256 * GIB),
            (Some(MIB), Some(4 * GIB), 256 * MIB),
            (Some(128 * MIB), Some(4 * GIB), 512 * MIB),
            (Some(2 * GIB), Some(4 * GIB), GIB),
            (Some(u64::MAX), Some(u64::MAX), 256 * GIB),
            (None, Some(16 * GIB), 4 * GIB),
        ] {
            assert_eq!(MapSize::new(quota, limit).preferred, preferred);
        }
    }

    /// Goal: a store that was written under a higher quota or limit can still grow.
    #[test]
    fn every_size_has_space_beyond_the_data() {
        let size = MapSize::new(Some(MIB), Some(4 * GIB)).reduced();
        let size = size.with_data(GIB + 1);
        let mut bytes = size.preferred;
        assert!(bytes > 2 * GIB);
        while bytes > size.minimum {
            bytes = size.next_smaller(bytes);
        }
        assert_eq!(bytes, GIB + 2 * STEP_BYTES);
    }
}
