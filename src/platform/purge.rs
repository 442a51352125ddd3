//! Returns freed memory to the system on a thread of its own.
//!
//! mimalloc does this within an allocation, on any thread, once the memory has been free for a few
//! seconds. Under load that can take 20 ms, and within a step of the core it stops all calls. This
//! thread purges at the same interval, and mimalloc itself only after a much longer one.

use std::{ffi::c_long, thread, time::Duration};

use libmimalloc_sys::{
    mi_arenas_purge, mi_option_arena_purge_mult, mi_option_get, mi_option_purge_delay,
    mi_option_set,
};

/// Number of intervals after which mimalloc purges by itself, in case the thread is delayed.
const FALLBACK_INTERVALS: c_long = 16;
/// Stack of the thread in bytes. The default would take 2 MiB of a limited address space.
const STACK_BYTES: usize = 256 * 1024;

/// Starts the thread, unless the variables of mimalloc select immediate purges or none. If the
/// system refuses the thread, mimalloc keeps purging by itself.
pub fn purge_in_background() {
    // SAFETY: these options exist, and any thread may read them.
    let [delay_ms, factor] =
        [mi_option_purge_delay, mi_option_arena_purge_mult].map(|it| unsafe { mi_option_get(it) });
    if delay_ms <= 0 || factor <= 0 {
        return;
    }
    let interval = Duration::from_millis(delay_ms.saturating_mul(factor).unsigned_abs());
    let builder = thread::Builder::new().name("purge".to_owned());
    let started = builder.stack_size(STACK_BYTES).spawn(move || {
        loop {
            thread::sleep(interval);
            // SAFETY: any thread may purge, also while others allocate.
            unsafe { mi_arenas_purge() };
        }
    });
    if started.is_ok() {
        let factor = factor.saturating_mul(FALLBACK_INTERVALS);
        // SAFETY: mimalloc stores and reads its options atomically.
        unsafe { mi_option_set(mi_option_arena_purge_mult, factor) };
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use libmimalloc_sys::{mi_free, mi_malloc_aligned};

    use super::*;

    /// Goal: a freed block leaves the memory although its thread does not allocate again, and no
    /// allocation would purge it as early.
    #[test]
    fn the_thread_returns_freed_memory() {
        const BYTES: usize = 8 << 20;
        // SAFETY: the block is written within its size and freed once. `mincore` does not read it,
        // and mimalloc keeps it mapped.
        unsafe {
            mi_option_set(mi_option_purge_delay, 100);
            mi_option_set(mi_option_arena_purge_mult, 1);
            purge_in_background();
            assert_eq!(mi_option_get(mi_option_arena_purge_mult), 16);
            let page_bytes = libc::sysconf(libc::_SC_PAGESIZE) as usize;
            let block = mi_malloc_aligned(BYTES, page_bytes);
            let is_resident = || {
                let mut pages = vec![0_u8; BYTES / page_bytes];
                assert_eq!(libc::mincore(block, BYTES, pages.as_mut_ptr()), 0);
                pages.iter().filter(|page| *page & 1 == 1).count() > pages.len() / 2
            };
            block.cast::<u8>().write_bytes(1, BYTES);
            assert!(is_resident());
            mi_free(block);
            let is_returned = (0..3000).any(|_| {
                thread::sleep(Duration::from_millis(10));
                !is_resident()
            });
            assert!(is_returned);
        }
    }
}
