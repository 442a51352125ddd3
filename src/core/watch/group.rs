//! Index of the synced watches by key.
//!
//! A search finds only watches that receive the event, so the others add nothing to the cost of a
//! write. Each filter has a group with and one without previous values. A watch joins its group at
//! its start revision.
//!
//! Invariant: contains exactly the watches whose position is `Synced`, also those of closed streams
//! that are not removed yet.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use fated_proto::mvccpb::Event;

use super::batch::event_key;
use super::interval::IntervalTree;
use super::watcher::{EventFilter, WatchKey, WatchPosition, WatchSpan, Watcher};
use crate::mutant;

/// Length of range ends whose comparisons take as long as the rest of a change of the index.
const END_KIB_PER_CHANGE: u32 = 4;

/// Filter of a group, and whether its watches receive previous values.
type GroupKey = (EventFilter, bool);

fn group_key(watcher: &Watcher) -> GroupKey {
    (watcher.filter, watcher.prev_kv)
}

/// Finds the synced watches that receive an event.
#[derive(Debug, Default)]
pub(super) struct SyncedWatches {
    groups: BTreeMap<GroupKey, WatcherGroup>,
    /// Watches that are in no group yet, by their first revision.
    future: BTreeMap<(i64, WatchKey), (GroupKey, WatchSpan)>,
}

impl SyncedWatches {
    /// Adds a synced watch. `revision` is that of the hub.
    pub fn insert(&mut self, watcher: &Watcher, watch: WatchKey, revision: i64) {
        let from = first_revision(watcher);
        if from > revision + 1 && !mutant!("future-watch-hears-the-present") {
            let entry = (group_key(watcher), watcher.span.clone());
            self.future.insert((from, watch), entry);
        } else {
            self.group(group_key(watcher)).insert(&watcher.span, watch);
        }
    }

    /// Removes a watch, which must have the position with which it was added.
    pub fn remove(&mut self, watcher: &Watcher, watch: WatchKey) {
        let key = (first_revision(watcher), watch);
        if self.future.remove(&key).is_none() {
            self.group(group_key(watcher)).remove(&watcher.span, watch);
        }
    }

    /// Moves a watch that starts at or before this revision to its group. Returns false if there is
    /// none.
    pub fn start_one(&mut self, revision: i64) -> bool {
        let Some(first) = (self.future.first_entry()).filter(|it| it.key().0 <= revision) else {
            return false;
        };
        let ((_, watch), (key, span)) = first.remove_entry();
        self.group(key).insert(&span, watch);
        true
    }

    /// Returns the cost of adding or removing a watch, as a multiple of that with short keys.
    pub fn change_cost(&self) -> u64 {
        let longest = self.groups.values().map(|it| it.ranges.end_kib_max()).max();
        1 + u64::from(longest.unwrap_or(0) / END_KIB_PER_CHANGE)
    }

    /// Calls `on_match` once for each watch that receives the event.
    pub fn visit(&self, event: &Event, on_match: &mut dyn FnMut(WatchKey)) {
        for ((filter, _), group) in &self.groups {
            if filter.passes(event) {
                group.visit(event_key(event), on_match);
            }
        }
    }

    /// Returns true if a watch receives the event with its previous value.
    pub fn needs_previous(&self, event: &Event) -> bool {
        let key = event_key(event);
        self.groups.iter().any(|((filter, prev_kv), group)| {
            *prev_kv
                && filter.passes(event)
                && (group.keys.contains_key(key) || group.ranges.covers(key))
        })
    }

    /// Returns true if a watch may receive any event with its previous value.
    pub fn may_need_previous(&self) -> bool {
        let is_used = |group: &WatcherGroup| !group.keys.is_empty() || !group.ranges.is_empty();
        let mut groups = self.groups.iter();
        !self.future.is_empty() || groups.any(|((_, prev_kv), group)| *prev_kv && is_used(group))
    }

    /// Returns the watches that receive any of these events, in order and each once.
    pub fn matching(&self, events: &[Event]) -> Vec<WatchKey> {
        let mut watches = Vec::new();
        for ((filter, _), group) in &self.groups {
            let passed = events.iter().filter(|event| filter.passes(event));
            let mut keys: Vec<&[u8]> = passed.map(event_key).collect();
            keys.sort_unstable();
            keys.dedup();
            group.collect_matching(&keys, &mut watches);
        }
        watches.sort_unstable();
        watches
    }

    /// Returns the started watches on any key from `first` to `last`, whatever their filters are.
    pub fn overlapping(&self, [first, last]: [&[u8]; 2]) -> Vec<WatchKey> {
        let mut watches: Vec<WatchKey> = Vec::new();
        for WatcherGroup { keys, ranges } in self.groups.values() {
            let later = keys.range::<[u8], _>((Bound::Included(first), Bound::Unbounded));
            let within = later.take_while(|(key, _)| key[..] <= *last);
            watches.extend(within.flat_map(|(_, single)| single));
            ranges.visit([first, last], &mut |watch| watches.push(watch));
        }
        watches
    }

    /// Asserts the invariants of the groups. Returns the number of watches.
    pub fn check(&self) -> usize {
        self.groups.values().map(WatcherGroup::check).sum::<usize>() + self.future.len()
    }

    fn group(&mut self, key: GroupKey) -> &mut WatcherGroup {
        self.groups.entry(key).or_default()
    }
}

/// Index of watches. Single keys are in an ordered map, ranges in an interval tree.
#[derive(Debug, Default)]
struct WatcherGroup {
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
        self.ranges.visit([key, key], on_match);
    }

    /// Appends each watch on any of these sorted and distinct keys once.
    pub fn collect_matching(&self, keys: &[&[u8]], watches: &mut Vec<WatchKey>) {
        let single = keys.iter().filter_map(|key| self.keys.get(*key));
        watches.extend(single.flatten().copied());
        self.ranges.collect_matching(keys, watches);
    }

    /// Asserts the invariants of the structure. Returns the number of watches.
    pub fn check(&self) -> usize {
        assert!(self.keys.values().all(|watches| !watches.is_empty()));
        self.keys.values().map(BTreeSet::len).sum::<usize>() + self.ranges.check()
    }
}

/// Returns the revision from which on a synced watch receives events.
pub(super) fn first_revision(watcher: &Watcher) -> i64 {
    match watcher.position {
        WatchPosition::Synced { from } => from,
        WatchPosition::Behind { .. } => unreachable!("the index holds only synced watches"),
    }
}
