//! Limits the address space that the allocators reserve in advance.
//!
//! By default, mimalloc reserves 1 GiB at a time, and glibc 64 MiB for each thread that calls
//! `malloc`. Under `ulimit -v`, the memory maps of the store need that space.
//!
//! The standard library may allocate before `main`. The first reservation then still has 1 GiB.

use std::ffi::c_long;

use libmimalloc_sys::{mi_option_arena_reserve, mi_option_set_default};
use rustix::process::{Resource, getrlimit};

/// Size of one reservation of mimalloc under a limit, in KiB.
const ARENA_RESERVE_KIB: c_long = 128 * 1024;

/// Makes the allocators reserve little address space, if that of the process is limited.
///
/// # Safety
///
/// No other thread may exist.
pub unsafe fn conserve_address_space() {
    if getrlimit(Resource::As).current.is_none() {
        return;
    }
    // SAFETY: no other thread reads the option.
    unsafe { mi_option_set_default(mi_option_arena_reserve, ARENA_RESERVE_KIB) };
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::ffi::c_int;
        const M_ARENA_MAX: c_int = -8;
        unsafe extern "C" {
            fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        // SAFETY: no other thread allocates. Only C libraries use this allocator, so one arena is
        // enough.
        unsafe { mallopt(M_ARENA_MAX, 1) };
    }
}
