//! The global allocator, on top of mimalloc.
//!
//! The crate `mimalloc` always calls the functions for aligned memory. If the page of a size has no
//! free block, these take a slow path and a block of a larger size. This allocator calls them only
//! for alignments that the plain functions do not guarantee.
//!
//! mimalloc links free blocks through their first word, and a request mostly gets a block that was
//! freed long ago. Each allocation would wait for memory, so it prefetches the block of the next.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys as ffi;

/// Alignment of every block of mimalloc, in bytes.
const BLOCK_ALIGNMENT: usize = align_of::<usize>();

/// Allocator for `#[global_allocator]`.
#[derive(Clone, Copy, Default, Debug)]
pub struct Allocator;

// SAFETY: mimalloc returns null, or an unused block with the requested size and an alignment of at
// least `BLOCK_ALIGNMENT` or the requested one. Any thread may resize or free any block.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: any size is valid, and the alignment is a power of two.
        let block = unsafe {
            match layout.align() {
                ..=BLOCK_ALIGNMENT => ffi::mi_malloc(layout.size()),
                alignment => ffi::mi_malloc_aligned(layout.size(), alignment),
            }
        };
        #[cfg(target_arch = "x86_64")]
        if !block.is_null() {
            // SAFETY: each block has at least one word. Its content may be anything, because a
            // prefetch ignores an invalid address. Rust code may not read uninitialized memory.
            unsafe {
                std::arch::asm!(
                    "mov {word}, [{word}]",
                    "prefetcht0 [{word}]",
                    word = inout(reg) block => _,
                    options(nostack, readonly, preserves_flags),
                );
            }
        }
        block.cast()
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { ffi::mi_zalloc_aligned(layout.size(), layout.align()).cast() }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller passes a block of this allocator, with its layout.
        unsafe { ffi::mi_realloc_aligned(block.cast(), bytes, layout.align()).cast() }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _layout: Layout) {
        // SAFETY: the caller passes a block of this allocator.
        unsafe { ffi::mi_free(block.cast()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_aligned_and_keep_their_content() {
        for alignment in [1, 2, 8, 16, 64, 4096] {
            for bytes in (1..300).chain([3962, 70_000]) {
                let layout = Layout::from_size_align(bytes, alignment).unwrap();
                let grown = Layout::from_size_align(3 * bytes, alignment).unwrap();
                // SAFETY: each block is used within its size, and freed once with its layout.
                unsafe {
                    let (block, zeroed) = (Allocator.alloc(layout), Allocator.alloc_zeroed(layout));
                    block.write_bytes(7, bytes);
                    let moved = Allocator.realloc(block, layout, grown.size());
                    for at in [block, zeroed, moved] {
                        assert!(at.addr().is_multiple_of(alignment), "{layout:?}");
                    }
                    assert_eq!(std::slice::from_raw_parts(moved, bytes), vec![7; bytes]);
                    assert_eq!(std::slice::from_raw_parts(zeroed, bytes), vec![0; bytes]);
                    Allocator.dealloc(moved, grown);
                    Allocator.dealloc(zeroed, layout);
                }
            }
        }
    }

    #[test]
    fn a_block_has_the_smallest_size_that_fits() {
        let layout = Layout::from_size_align(48, 1).unwrap();
        // SAFETY: each block is freed once with its layout.
        unsafe {
            let blocks: Vec<_> = (0..10_000).map(|_| Allocator.alloc(layout)).collect();
            for block in blocks {
                assert_eq!(ffi::mi_usable_size(block.cast()), 48);
                Allocator.dealloc(block, layout);
            }
        }
    }
}
