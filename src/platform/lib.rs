//! Platform-specific functions with the same interface on all operating systems.
//!
//! `linux` uses Linux system calls. `portable` uses only functions that every Unix has, and omits
//! optional optimizations. `--cfg portable` selects it on Linux too, so that the whole test suite
//! can run on it. Building with `FATED_PORTABLE=1` has the same effect for this package only.
//!
//! Invariant: both modules have the same functions, and stored and sent data do not depend on the
//! choice.

#[cfg(feature = "process")]
mod address_space;
#[cfg(feature = "process")]
mod allocator;
pub mod crash;
#[cfg(feature = "process")]
pub mod early_stop;
pub mod failpoint;
#[cfg(all(target_os = "linux", not(portable)))]
mod linux;
#[cfg(not(all(target_os = "linux", not(portable))))]
mod portable;
#[cfg(feature = "process")]
mod purge;
#[cfg(feature = "process")]
pub mod restart;
#[cfg(feature = "rsa")]
pub mod rsa;
#[cfg(feature = "process")]
mod signals;

#[cfg(all(target_os = "linux", not(portable)))]
use linux as system;
#[cfg(not(all(target_os = "linux", not(portable))))]
use portable as system;

#[cfg(feature = "process")]
pub use address_space::conserve_address_space;
#[cfg(feature = "process")]
pub use allocator::Allocator;
#[cfg(feature = "process")]
pub use purge::purge_in_background;
#[cfg(feature = "process")]
pub use signals::{SIGNAL_COPY_TIME, is_hangup_ignored};
pub use system::{UNCACHED, detach_map, prefetch, release_pages, reserve};
#[cfg(feature = "process")]
pub use system::{
    allow_huge_pages, lock_memory, lower_thread_priority, memory_bytes, platform_signals,
    process_metrics, set_tcp_timeout, terminate_with_parent, thread_times,
};
