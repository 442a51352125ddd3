//! Counters that a batch of a thousand seeds must reach, with their meaning and minimum.
//!
//! If the simulator no longer reaches a situation, it no longer tests it, and no other check would
//! notice. To require a further counter, add a line to `required.tsv`. Keep its minimum below the
//! lowest count of several batches: a few runs cause most of the events of a rare counter.
//!
//! Invariant: each name occurs once.

use super::Counters;
use crate::plan::faults::{CrashPoint, DiskFault};

/// Number of seeds to which the minimum counts refer.
pub const SEEDS: u64 = 1000;

/// Counter with a required minimum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequiredCounter {
    /// Name of the counter.
    pub name: &'static str,
    /// Description of the counted event.
    pub meaning: &'static str,
    /// Minimum count per [`SEEDS`] seeds.
    pub least: u64,
}

/// Required counters of seeds with recipes. Plain seeds do not count them.
pub mod recipes {
    /// Returns all required counters of recipes.
    pub fn all() -> Vec<super::RequiredCounter> {
        super::parse(include_str!("recipes.tsv"))
    }
}

/// Returns all required counters, in the order of the report.
pub fn all() -> Vec<RequiredCounter> {
    let mut all = parse(include_str!("required.tsv"));
    all.extend(DiskFault::ALL.iter().map(|on| RequiredCounter {
        name: on.counter(),
        meaning: "an operation of a disk failed, and the member halted",
        least: 5,
    }));
    all.extend(CrashPoint::ALL.iter().map(|point| RequiredCounter {
        name: point.counter(),
        meaning: "a member crashed at exactly this point",
        least: 1,
    }));
    all
}

fn parse(table: &'static str) -> Vec<RequiredCounter> {
    let counter = |row: &'static str| {
        let (least, rest) = row.split_once('\t')?;
        let (name, meaning) = rest.split_once('\t')?;
        Some(RequiredCounter {
            name,
            meaning,
            least: least.parse().ok()?,
        })
    };
    let rows = table.lines().filter(|row| !row.starts_with('#'));
    rows.map(|row| counter(row).unwrap_or_else(|| panic!("invalid row: {row}")))
        .collect()
}

/// Returns the counters below their minimum, which is scaled to the number of seeds but never less
/// than 1.
pub fn missing(all: Vec<RequiredCounter>, counters: &Counters, seeds: u64) -> Vec<RequiredCounter> {
    let scaled = |required: RequiredCounter| RequiredCounter {
        least: (required.least * seeds / SEEDS).max(1),
        ..required
    };
    let short = |required: &RequiredCounter| counters.get(required.name) < required.least;
    all.into_iter().map(scaled).filter(short).collect()
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::RequiredCounter as Required;

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn counter_names_are_unique() {
        let all = [all(), recipes::all()].concat();
        let names: Vec<&str> = all.iter().map(|required| required.name).collect();
        let once: BTreeSet<&str> = names.iter().copied().collect();
        assert_eq!(once.len(), names.len());
        assert!(all.iter().all(|required| required.least > 0));
    }

    /// Goal: exactly the counters below their minimum are reported.
    #[test]
    fn counters_below_their_minimum_are_reported() {
        let mut counters = Counters::default();
        for required in all() {
            counters.add(required.name, required.least);
        }
        assert_eq!(missing(all(), &counters, SEEDS), []);
        let mut short = Counters::default();
        for required in all().iter().skip(1) {
            short.add(required.name, required.least);
        }
        assert_eq!(missing(all(), &short, SEEDS), all()[..1]);
        assert_eq!(
            missing(all(), &short, 1).len(),
            1,
            "zero is too few for any batch"
        );
    }
}
