//! Counts allocations in builds with the feature `count-allocations`. Other builds avoid the cost
//! of counting.

#[cfg(feature = "count-allocations")]
mod counting {
    use std::{
        alloc::{GlobalAlloc, Layout},
        sync::atomic::{AtomicU64, Ordering},
    };

    pub static ALLOCATION_COUNT: AtomicU64 = AtomicU64::new(0);

    use crate::ALLOCATOR;

    struct CountingAllocator;

    #[global_allocator]
    static COUNTING_ALLOCATOR: CountingAllocator = CountingAllocator;

    // SAFETY: every call is forwarded unchanged to an allocator that fulfills the contract.
    unsafe impl GlobalAlloc for CountingAllocator {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            ALLOCATION_COUNT.fetch_add(1, Ordering::Relaxed);
            // SAFETY: the caller fulfills the same contract.
            unsafe { ALLOCATOR.alloc(layout) }
        }

        unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
            ALLOCATION_COUNT.fetch_add(1, Ordering::Relaxed);
            // SAFETY: the caller fulfills the same contract.
            unsafe { ALLOCATOR.alloc_zeroed(layout) }
        }

        unsafe fn realloc(&self, at: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
            ALLOCATION_COUNT.fetch_add(1, Ordering::Relaxed);
            // SAFETY: the caller fulfills the same contract.
            unsafe { ALLOCATOR.realloc(at, layout, bytes) }
        }

        unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
            // SAFETY: the caller fulfills the same contract.
            unsafe { ALLOCATOR.dealloc(at, layout) }
        }
    }
}

/// Returns the number of allocations so far, or `None` if they are not counted.
pub fn count() -> Option<u64> {
    #[cfg(feature = "count-allocations")]
    return Some(counting::ALLOCATION_COUNT.load(std::sync::atomic::Ordering::Relaxed));
    #[cfg(not(feature = "count-allocations"))]
    None
}
