//! Deliberate bugs, which verify that the simulator's checks detect them.
//!
//! `mutant!("name")` is the constant `false`, unless the feature `planted` is on. Only simulation
//! builds enable that feature. In such a build one bug at a time can be enabled for the current
//! thread, which executes one run. `sim/src/mutants.rs` lists the bugs, their effects and the
//! checks that must detect them.
//!
//! Invariants:
//! - Without the feature no bug is enabled.
//! - The enabled bug does not change during a run, so that a run remains reproducible.

/// Returns true if the bug of this name is enabled: `is_due && !mutant!("checkpoint-lost")`.
///
/// A bug is one condition in an existing expression. It has no code of its own.
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        $crate::kernel::mutant::is_planted($name)
    };
}

/// Returns false: no bug can be enabled in this build.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn is_planted(_: &'static str) -> bool {
    false
}

#[cfg(feature = "planted")]
pub use planted::{STEP, is_planted, plant, reached};

#[cfg(feature = "planted")]
mod planted {
    use std::cell::Cell;

    thread_local! {
        static PLANTED: Cell<Option<&'static str>> = const { Cell::new(None) };
        static REACHED: Cell<u64> = const { Cell::new(0) };
        /// Step of the run for the switches of `cargo mutate`, or 0 while no fault may begin.
        pub static STEP: Cell<u64> = const { Cell::new(0) };
    }

    /// Enables one bug, or none, for the current thread.
    pub fn plant(name: Option<&'static str>) {
        PLANTED.set(name);
        REACHED.set(0);
    }

    /// Returns true if the bug is enabled, and counts these calls.
    pub fn is_planted(name: &'static str) -> bool {
        let found = PLANTED.get() == Some(name);
        if found {
            REACHED.set(REACHED.get() + 1);
        }
        found
    }

    /// Returns how often the enabled bug was reached.
    pub fn reached() -> u64 {
        REACHED.get()
    }
}
