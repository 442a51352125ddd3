//! Index of the synced watches by key.
//!
//! Invariant: contains exactly the watches whose position is `Synced`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::interval::IntervalTree;
use super::watcher::{WatchKey, WatchSpan};

/// Index of watches. Single keys are in an ordered map, ranges in an interval tree.
#[derive(Debug, Default)]
pub(super) struct WatcherGroup {
    keys: BTreeMap<Bytes, BTreeSet<WatchKey>>,
    ranges: IntervalTree,
}

impl WatcherGroup {
    /// Adds a watch, which must not be in the group.
    pub fn insert(&mut self, span: &WatchSpan, watch: WatchKey) {
        match span {
            WatchSpan::Key(key) => {
                let added = self.keys.entry(key.clone()).or_default().insert(watch);
                assert!(added, "a watch is added once");
            }
            WatchSpan::Range { start, end } => self.ranges.insert(start, end, watch),
        }
    }

    /// Removes a watch, which must be in the group.
    pub fn remove(&mut self, span: &WatchSpan, watch: WatchKey) {
        match span {
            WatchSpan::Key(key) => {
                let watches = self
                    .keys
                    .get_mut(key)
                    .expect("a synced watch is in the group");
                assert!(watches.remove(&watch), "a watch is removed once");
                if watches.is_empty() {
                    self.keys.remove(key);
                }
            }
            WatchSpan::Range { start, end } => self.ranges.remove(start, end, watch),
        }
    }

    /// Calls `on_match` once for each watch on the key.
    pub fn visit(&self, key: &[u8], on_match: &mut dyn FnMut(WatchKey)) {
        if let Some(watches) = self.keys.get(key) {
            watches.iter().for_each(|watch| on_match(*watch));
        }
        self.ranges.visit(key, on_match);
    }

    /// Returns the watches on any of these sorted and distinct keys, in order and each once.
    pub fn matching(&self, keys: &[&[u8]]) -> Vec<WatchKey> {
        let single = keys.iter().filter_map(|key| self.keys.get(*key));
        let mut watches: Vec<WatchKey> = single.flatten().copied().collect();
        self.ranges.collect_matching(keys, &mut watches);
        watches.sort_unstable();
        watches
    }

    /// Asserts the invariants of the structure. Returns the number of watches.
    pub fn check(&self) -> usize {
        assert!(self.keys.values().all(|watches| !watches.is_empty()));
        self.keys.values().map(BTreeSet::len).sum::<usize>() + self.ranges.check()
    }
}
