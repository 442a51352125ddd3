//! In-memory index of all keys and their histories, in key order.
//!
//! A key with one put and at most 22 bytes takes 50 bytes, divided by the fill level of the tree's
//! nodes. Keys inserted in order fill the nodes.

use std::ops::ControlFlow;

use super::{
    budget::ReadBudget,
    key::{Key, KeyRange, key_weight},
    key_index::{CompactionWalk, Dump, KeyIndex, KeyMeta, RestoredPut},
    revision::{RecordKey, Revision},
    tree::{KeySpan, Tree},
    value_size::ValueSize,
};

/// Number of keys that a compaction slice may visit for each record it may collect. Visiting a key
/// is cheap.
const VISITS_PER_REMOVAL: usize = 16;

/// Result of one slice of a compaction walk.
#[derive(Clone, Copy, Debug)]
pub(super) struct WalkProgress {
    /// Number of keys that were fully processed.
    pub keys: usize,
    /// Whether more keys have to be visited.
    pub more: bool,
}

/// Index of all keys.
#[derive(Clone, Default, Debug)]
pub(super) struct Index {
    keys: Tree,
}

impl Index {
    /// Returns the metadata of a key at a main revision, or `None` if it did not exist.
    pub fn at(&self, key: &[u8], main: i64) -> Option<KeyMeta> {
        self.history(key)?.at(main)
    }

    /// Returns the history of a key.
    pub fn history(&self, key: &[u8]) -> Option<&KeyIndex> {
        Some(self.keys.get(key)?.1)
    }

    /// Returns the result of `history` for each key, and is faster for many keys.
    pub fn histories(&self, keys: &[&[u8]]) -> Vec<Option<&KeyIndex>> {
        self.keys.get_all(keys)
    }

    /// Returns the current metadata of a key, or `None` if it does not exist.
    pub fn latest(&self, key: &[u8]) -> Option<KeyMeta> {
        self.history(key)?.latest()
    }

    /// Visits the keys of a range that existed at a main revision, in key order.
    pub fn visit<'i>(
        &'i self,
        range: KeyRange<'_>,
        main: i64,
        mut visit: impl FnMut(&'i [u8], KeyMeta) -> ControlFlow<()>,
    ) {
        self.examine(range, main, |key, entry| match entry.at(main) {
            Some(meta) => visit(key, meta),
            None => ControlFlow::Continue(()),
        });
    }

    /// Like `visit`, but passes the history of each key that it examines, even if that did not
    /// exist.
    pub fn examine<'i>(
        &'i self,
        range: KeyRange<'_>,
        main: i64,
        mut visit: impl FnMut(&'i [u8], &'i KeyIndex) -> ControlFlow<()>,
    ) {
        let mut visit = |key: &'i Key, entry: &'i KeyIndex| visit(key.as_slice(), entry);
        match range {
            KeyRange::One(key) => {
                if let Some((key, entry)) = self.keys.get(key) {
                    let _ = visit(key, entry);
                }
            }
            KeyRange::Span { from, to } => {
                let from = Some(from);
                self.keys.visit_at(KeySpan { from, to }, main, visit);
            }
        }
    }

    /// Returns the number of keys of a range that existed at a main revision.
    pub fn count(&self, range: KeyRange<'_>, main: i64) -> u64 {
        let mut budget = ReadBudget::UNLIMITED;
        self.count_within(range, main, &mut budget)
    }

    /// Like `count`, but stops with a result that is too low once the budget is exceeded.
    pub fn count_within(&self, range: KeyRange<'_>, main: i64, budget: &mut ReadBudget) -> u64 {
        match range {
            KeyRange::One(key) => u64::from(self.at(key, main).is_some()),
            // The range is empty if it ends before it begins.
            KeyRange::Span { from, to } if to.is_some_and(|to| to <= from) => 0,
            KeyRange::Span { from, to } => {
                let from = Some(from);
                self.keys.count(KeySpan { from, to }, main, budget)
            }
        }
    }

    /// Adds the keys that `examine` would pass to the budget, until they exceed it.
    pub fn estimate_visit(&self, range: KeyRange<'_>, main: i64, budget: &mut ReadBudget) {
        match range {
            KeyRange::One(_) => budget.used.keys += 1,
            KeyRange::Span { from, to } => {
                let from = Some(from);
                self.keys.estimate_visit(KeySpan { from, to }, main, budget);
            }
        }
    }

    /// Adds a put. Lease 0 means no lease. Returns the new metadata of the key, and the earlier
    /// one if it existed.
    pub fn put(
        &mut self,
        key: &[u8],
        at: Revision,
        lease: i64,
        size: ValueSize,
    ) -> (KeyMeta, Option<KeyMeta>) {
        let again = |entry: &mut KeyIndex| {
            let replaced = entry.latest();
            (entry.put(at, lease, size), replaced)
        };
        let first = || KeyIndex::created(at, lease, size);
        let changed = self.keys.upsert(key, at.main, again, first);
        changed.unwrap_or_else(|| {
            let meta = first().latest();
            (meta.expect("a key that was just put exists"), None)
        })
    }

    /// Adds a tombstone. The key must exist. Returns its earlier metadata.
    pub fn delete(&mut self, key: &[u8], at: Revision) -> KeyMeta {
        let deleted = self.keys.change(key, at.main, |entry| entry.delete(at));
        deleted.expect("a deleted key must be in the index")
    }

    /// Adds a stored record. Records must be added in revision order. `None` is a tombstone.
    /// Returns false if the record contradicts earlier ones of its key.
    pub fn restore(&mut self, key: &[u8], at: Revision, put: Option<RestoredPut>) -> bool {
        let again = |entry: &mut KeyIndex| entry.restore(at, put);
        let first = || KeyIndex::restored(at, put);
        self.keys.upsert(key, at.main, again, first).unwrap_or(true)
    }

    /// Runs one slice of a compaction walk: continues at `cursor`, advances it, and removes at
    /// most `records_max` records from the index. Calls `remove` for each of them.
    pub fn compact(
        &mut self,
        cursor: &mut Option<Key>,
        walk: CompactionWalk,
        records_max: usize,
        mut remove: impl FnMut(RecordKey),
    ) -> WalkProgress {
        assert!(records_max > 0, "the slice limit must be positive");
        let mut budget = records_max;
        let visits = records_max.saturating_mul(VISITS_PER_REMOVAL);
        let mut keys = 0;
        let mut emptied = Vec::new();
        let mut next = None;
        self.keys.visit_mut(cursor.as_ref(), |key, entry| {
            if keys == visits || !entry.compact(walk, &mut budget, &mut remove) {
                next = Some(key.clone());
                return ControlFlow::Break(());
            }
            keys += 1;
            if entry.is_empty() {
                budget = budget.saturating_sub(key_weight(key.as_slice()) - 1);
                emptied.push(key.clone());
            }
            ControlFlow::Continue(())
        });
        let more = next.is_some();
        *cursor = next;
        for key in emptied {
            self.keys.remove(key.as_slice());
        }
        WalkProgress { keys, more }
    }

    /// Returns true if a compaction at `target` keeps the record. Records missing from the index
    /// are already removed.
    pub fn keeps(&self, key: &[u8], at: Revision, target: i64) -> bool {
        self.keys
            .get(key)
            .is_some_and(|(_, entry)| entry.keeps(at, target))
    }

    /// Returns the number of keys with a history, including deleted keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Asserts the invariants of the tree.
    pub fn check(&self) {
        self.keys.check();
    }

    /// Returns every key with its changes.
    pub fn dump(&self) -> Vec<(Key, Dump)> {
        let mut all = Vec::new();
        let everything = KeySpan {
            from: None,
            to: None,
        };
        self.keys.visit(everything, |key, entry| {
            all.push((key.clone(), entry.dump()));
            ControlFlow::Continue(())
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: the size of the removed keys limits a slice of a compaction.
    #[test]
    fn a_slice_removes_few_long_keys() {
        let mut index = Index::default();
        for number in 1..=3_u8 {
            let (key, main) = (vec![number; 1 << 20], 2 * i64::from(number));
            index.put(&key, Revision::new(main, 0), 0, ValueSize::default());
            index.delete(&key, Revision::new(main + 1, 0));
        }
        let walk = CompactionWalk {
            target: 9,
            limit: 9,
        };
        assert!(index.compact(&mut None, walk, 100, |_| {}).more);
        assert_eq!(index.len(), 2);
    }
}
