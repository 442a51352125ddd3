//! Reports crashes that a damaged store causes.
//!
//! LMDB trusts the content of its pages, and reads them through a memory map. Damage can therefore
//! raise a signal. A thread holds a [`StoreAccess`] while it runs LMDB or reads its map. If such a
//! thread crashes or panics, the handler of [`install`] prints a message. In a server it also
//! writes the marker of the quarantine and restarts the process, which then repairs the member.
//!
//! Values of the map are also read after the access has ended. They have passed their checksum, so
//! only a failed read of the file can stop such a thread, which raises `SIGBUS`. This signal
//! therefore counts in every thread that has ever accessed the store.
//!
//! Invariants: other crashes, the abort after a failed allocation of mimalloc, and signals from
//! other processes reach the previous handler. The number of consecutive restarts is limited.

use std::{
    cell::Cell,
    marker::PhantomData,
    sync::atomic::{AtomicBool, Ordering, compiler_fence},
};

#[cfg(feature = "process")]
mod handler;
mod system_allocator;
#[cfg(all(test, feature = "process"))]
mod tests;

#[cfg(feature = "process")]
pub use handler::{abort_if_stderr_is_blocked, install};
pub use system_allocator::SystemAllocator;

static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Whether the thread is accessing the store, or `None` if it never has. Has no destructor and
    /// no lazy initialization, so a signal handler can read it.
    static IS_IN_STORE: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Attributes crashes of the current thread to the store, until it is dropped.
#[derive(Debug)]
#[must_use = "the access ends when it is dropped"]
pub struct StoreAccess {
    is_nested: bool,
    thread_bound: PhantomData<*const ()>,
}

impl StoreAccess {
    /// Begins an access.
    #[inline]
    pub fn begin() -> Self {
        let is_nested = IS_IN_STORE.replace(Some(true)) == Some(true);
        compiler_fence(Ordering::SeqCst);
        Self {
            is_nested,
            thread_bound: PhantomData,
        }
    }

    /// Runs code outside of the thread's access. That code may read only values that have passed
    /// their checksum, so its panic is a bug and no damage.
    #[inline]
    pub fn suspend<T>(code: impl FnOnce() -> T) -> T {
        compiler_fence(Ordering::SeqCst);
        let outer = IS_IN_STORE.replace(Some(false));
        let result = code();
        IS_IN_STORE.set(outer);
        compiler_fence(Ordering::SeqCst);
        result
    }
}

impl Drop for StoreAccess {
    #[inline]
    fn drop(&mut self) {
        // In builds that unwind, a panic raises no signal by itself.
        if std::thread::panicking() && IS_INSTALLED.load(Ordering::Relaxed) {
            std::process::abort();
        }
        compiler_fence(Ordering::SeqCst);
        IS_IN_STORE.set(Some(self.is_nested));
    }
}
