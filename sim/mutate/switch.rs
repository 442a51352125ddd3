//! Switches of the mechanical mutants. `cargo mutate` adds this file to its copy of the core.
//!
//! `FATED_MUTANTS` lists the numbers of the enabled mutants, separated by commas. If
//! `FATED_MUTANT_HITS` names a file, the number of a mutant is appended to it when the mutant
//! would change a value or the control flow for the first time, with the step of a simulated run.

#![allow(dead_code)]

use std::{
    env,
    fs::OpenOptions,
    io::Write,
    sync::{
        Once,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Maximum number of mutants in one build.
pub const MUTANTS_MAX: usize = 1 << 15;

static ENABLED: [AtomicBool; MUTANTS_MAX] = [const { AtomicBool::new(false) }; MUTANTS_MAX];
static REACHED: [AtomicBool; MUTANTS_MAX] = [const { AtomicBool::new(false) }; MUTANTS_MAX];

/// Records a hit of the mutant, and returns true if it is enabled.
#[inline(never)]
pub fn on(id: usize) -> bool {
    if !REACHED[id].load(Relaxed) {
        record(id);
        REACHED[id].store(true, Relaxed);
    }
    ENABLED[id].load(Relaxed)
}

#[cold]
fn record(id: usize) {
    static READ_ENABLED: Once = Once::new();
    READ_ENABLED.call_once(|| {
        let list = env::var("FATED_MUTANTS").unwrap_or_default();
        for id in list.split(',').filter_map(|id| id.parse::<usize>().ok()) {
            ENABLED[id].store(true, Relaxed);
        }
    });
    if let Some(path) = env::var_os("FATED_MUTANT_HITS") {
        let file = OpenOptions::new().append(true).create(true).open(path);
        file.and_then(|mut file| file.write_all(format!("{id} {}\n", step()).as_bytes()))
            .expect("the file of hits is writable");
    }
}

fn step() -> u64 {
    #[cfg(all(madsim, not(test)))]
    return crate::kernel::mutant::STEP.get();
    #[cfg(not(all(madsim, not(test))))]
    0
}

/// Returns `value`, or `forced` if the mutant is enabled.
#[inline(always)]
#[expect(
    clippy::fn_params_excessive_bools,
    reason = "only generated code calls it"
)]
pub fn force(id: usize, forced: bool, value: bool) -> bool {
    value ^ (value != forced && on(id))
}

/// Returns `left < right`, or `left <= right` if the mutant is enabled.
#[inline(always)]
pub fn lt<T: PartialOrd>(id: usize, left: &T, right: &T) -> bool {
    left < right || (left == right && on(id))
}

/// Returns `left <= right`, or `left < right` if the mutant is enabled.
#[inline(always)]
pub fn le<T: PartialOrd>(id: usize, left: &T, right: &T) -> bool {
    left < right || (left == right && !on(id))
}

/// Returns `left > right`, or `left >= right` if the mutant is enabled.
#[inline(always)]
pub fn gt<T: PartialOrd>(id: usize, left: &T, right: &T) -> bool {
    lt(id, right, left)
}

/// Returns `left >= right`, or `left > right` if the mutant is enabled.
#[inline(always)]
pub fn ge<T: PartialOrd>(id: usize, left: &T, right: &T) -> bool {
    le(id, right, left)
}
