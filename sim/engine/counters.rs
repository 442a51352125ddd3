//! Counts simulation events. A fault counts only if it had an effect, not when it is scheduled.

use std::collections::BTreeMap;

/// Event counts, ordered by name.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Counters(BTreeMap<&'static str, u64>);

impl Counters {
    /// Adds `by` to a counter. Does not create the counter if `by` is zero.
    pub fn add(&mut self, name: &'static str, by: u64) {
        if by > 0 {
            *self.0.entry(name).or_default() += by;
        }
    }

    /// Increments a counter by one.
    pub fn hit(&mut self, name: &'static str) {
        self.add(name, 1);
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for (name, count) in &other.0 {
            self.add(name, *count);
        }
    }

    /// Returns a counter, or zero if it does not exist.
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// Iterates over all counters in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        self.0.iter().map(|(name, count)| (*name, *count))
    }
}
