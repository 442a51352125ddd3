//! The allocator of the tools, which reports a lack of memory to the crash handler.
//!
//! The server's allocator does that too, but it reserves 1 GiB of address space before `main`.

use std::alloc::{GlobalAlloc, Layout, System};

use super::IS_IN_STORE;

/// The allocator of the system, for `#[global_allocator]`. The abort after a failed allocation does
/// not count as damage of the store.
#[derive(Clone, Copy, Default, Debug)]
pub struct SystemAllocator;

/// Ends the thread's access to the store if the block is null.
#[inline]
fn checked(block: *mut u8) -> *mut u8 {
    if block.is_null() {
        IS_IN_STORE.set(None);
    }
    block
}

// SAFETY: each method passes its arguments to `System`, and returns its result.
unsafe impl GlobalAlloc for SystemAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        checked(unsafe { System.alloc(layout) })
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        checked(unsafe { System.alloc_zeroed(layout) })
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        checked(unsafe { System.realloc(block, layout, bytes) })
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the same contract.
        unsafe { System.dealloc(block, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crash::StoreAccess;

    #[test]
    fn a_failed_allocation_ends_the_access_to_the_store() {
        let _access = StoreAccess::begin();
        let layout = Layout::from_size_align(usize::MAX / 4, 1).unwrap();
        // SAFETY: the size is not zero.
        assert!(unsafe { SystemAllocator.alloc(layout) }.is_null());
        assert_eq!(IS_IN_STORE.get(), None);
    }
}
