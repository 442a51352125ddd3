//! Limits that simulations lower, so that short runs reach them.
//!
//! `bound!(limits::NAME)` evaluates to `kernel::limits::NAME`, unless the feature `planted` is on.
//! Only simulation builds enable that feature. In such a build each thread can override limits by
//! name. `bound!("name", value)` does the same for a limit that is private to one module.
//!
//! Invariants:
//! - Without the feature every limit has its production value.
//! - An override changes during a run only if members read it once, when they start.

/// Evaluates to the production value of a limit, or to the override of a simulation.
#[macro_export]
macro_rules! bound {
    (limits::$name:ident) => {
        $crate::kernel::bound::drawn(stringify!($name), $crate::kernel::limits::$name)
    };
    ($name:literal, $standard:expr) => {
        $crate::kernel::bound::drawn($name, $standard)
    };
}

/// Returns `standard`.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn drawn<T: Copy>(_: &'static str, standard: T) -> T {
    standard
}

/// Does nothing: limits cannot be overridden in this build.
#[cfg(not(feature = "planted"))]
pub fn draw(_: Vec<(String, u64)>) {}

#[cfg(feature = "planted")]
pub use planted::{draw, drawn};

#[cfg(feature = "planted")]
mod planted {
    use std::cell::RefCell;

    thread_local! {
        /// Overrides in the order of the lengths of their names.
        static LIMIT_OVERRIDES: RefCell<Vec<(String, u64)>> = const { RefCell::new(Vec::new()) };
    }

    /// Replaces the overrides of the current thread by these.
    pub fn draw(mut bounds: Vec<(String, u64)>) {
        bounds.sort_by_key(|(name, _)| name.len());
        LIMIT_OVERRIDES.set(bounds);
    }

    /// Returns the override of the limit `name`, or `standard` if there is none.
    pub fn drawn<T: TryFrom<u64>>(name: &'static str, standard: T) -> T {
        LIMIT_OVERRIDES.with_borrow(|bounds| {
            let rest = &bounds[bounds.partition_point(|(of, _)| of.len() < name.len())..];
            let mut equally_long = rest.iter().take_while(|(of, _)| of.len() == name.len());
            let found = equally_long.find(|(of, _)| of == name);
            let found = found.and_then(|(_, bound)| T::try_from(*bound).ok());
            found.unwrap_or(standard)
        })
    }
}
