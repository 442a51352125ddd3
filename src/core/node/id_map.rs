//! A map for ids of calls and requests, with constant cost for each access.
//!
//! Entries lie in a dense vector. A table with linear probing maps each id to its position there.
//! The hash function is fixed, which is safe because clients do not choose these ids. It spreads
//! counters evenly, whatever their upper bits are, and keeps each run of them in one cache line.
//!
//! Invariants: the table is at most half full, and no empty slot lies between an id's home slot and
//! its actual one. No caller can observe the order of the table.

use std::mem;

use crate::kernel::{CallId, RequestId};

/// Size below which the table does not shrink, so that usual changes of the load cause no rebuild.
const SLOTS_MIN: usize = 4096;
/// Content of an empty slot.
const EMPTY: u32 = u32::MAX;
/// 2^64 divided by the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
/// Number of consecutive ids that share a cache line. They take every second slot of it, which
/// keeps the probes short.
const RUN_IDS: u64 = 8;

/// Key of an [`IdMap`].
pub(super) trait MapId: Copy + Ord {
    fn number(self) -> u64;
}

impl MapId for CallId {
    fn number(self) -> u64 {
        self.get()
    }
}

impl MapId for RequestId {
    fn number(self) -> u64 {
        self.get()
    }
}

/// Map from ids to values.
#[derive(Debug)]
pub(super) struct IdMap<K, V> {
    entries: Vec<(K, V)>,
    /// Positions in `entries`, or `EMPTY`. The length is a power of two.
    slots: Vec<u32>,
}

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            slots: vec![EMPTY; crate::bound!("id slots", SLOTS_MIN)],
        }
    }
}

impl<K: MapId, V> IdMap<K, V> {
    /// Adds or replaces the value of an id. Returns true if the id is new.
    #[inline]
    pub fn insert(&mut self, id: K, value: V) -> bool {
        let slot = self.find_slot(id);
        if let Some(entry) = self.entries.get_mut(self.slots[slot] as usize) {
            entry.1 = value;
            return false;
        }
        self.slots[slot] = u32::try_from(self.entries.len()).expect("calls are limited");
        self.entries.push((id, value));
        if self.entries.len() > self.slots.len() / 2 {
            self.rebuild(self.slots.len() * 2);
        }
        true
    }

    #[inline]
    pub fn remove(&mut self, id: K) -> Option<V> {
        let slot = self.find_slot(id);
        let position = self.slots[slot];
        if position == EMPTY {
            return None;
        }
        // The last entry moves into the gap.
        let last = self.find_slot(self.entries[self.entries.len() - 1].0);
        self.slots[last] = position;
        let (_, value) = self.entries.swap_remove(position as usize);
        self.clear_slot(slot);
        if self.slots.len() > crate::bound!("id slots", SLOTS_MIN)
            && self.entries.len() < self.slots.len() / 16
        {
            self.rebuild(self.slots.len() / 2);
            self.entries.shrink_to(self.slots.len() / 2);
        }
        Some(value)
    }

    pub fn get(&self, id: K) -> Option<&V> {
        let position = self.slots[self.find_slot(id)] as usize;
        self.entries.get(position).map(|(_, value)| value)
    }

    pub fn get_mut(&mut self, id: K) -> Option<&mut V> {
        let position = self.slots[self.find_slot(id)] as usize;
        self.entries.get_mut(position).map(|(_, value)| value)
    }

    pub fn contains(&self, id: K) -> bool {
        self.slots[self.find_slot(id)] != EMPTY
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the entries in an order that depends only on the earlier insertions and removals.
    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.entries.iter().map(|(id, value)| (*id, value))
    }

    /// Returns the ids of the matching entries in ascending order.
    pub fn sorted_ids(&self, matches: impl Fn(&V) -> bool) -> Vec<K> {
        let entries = self.iter().filter(|(_, value)| matches(value));
        let mut ids: Vec<K> = entries.map(|(id, _)| id).collect();
        ids.sort_unstable();
        ids
    }

    /// Asserts that the size of the table fits the number of entries, and that each is found.
    pub fn check(&self) {
        let (entries, slots) = (self.entries.len(), self.slots.len());
        let slots_min = crate::bound!("id slots", SLOTS_MIN);
        assert!(
            slots >= slots_min.max(2 * entries),
            "the table is too small"
        );
        assert!(
            slots == slots_min || entries >= slots / 16,
            "the table is too large"
        );
        assert!(
            self.iter().all(|(id, _)| self.contains(id)),
            "an entry is not found"
        );
    }

    fn home_slot(&self, id: K) -> usize {
        let shift = u64::BITS - self.slots.len().trailing_zeros();
        let (run, position) = (id.number() / RUN_IDS, id.number() % RUN_IDS);
        ((run.wrapping_mul(MULTIPLIER) >> shift) ^ (2 * position)) as usize
    }

    /// Returns the slot of an id, or the empty slot at which it would be added.
    #[inline]
    fn find_slot(&self, id: K) -> usize {
        let mut slot = self.home_slot(id);
        while let Some((other, _)) = self.entries.get(self.slots[slot] as usize)
            && *other != id
        {
            slot = (slot + 1) & (self.slots.len() - 1);
        }
        slot
    }

    /// Empties a slot, and moves later ids back that could otherwise not be found.
    fn clear_slot(&mut self, mut gap: usize) {
        let mask = self.slots.len() - 1;
        self.slots[gap] = EMPTY;
        let mut slot = (gap + 1) & mask;
        while let Some((id, _)) = self.entries.get(self.slots[slot] as usize) {
            let distance_to = |start: usize| slot.wrapping_sub(start) & mask;
            if distance_to(self.home_slot(*id)) >= distance_to(gap) {
                self.slots.swap(mem::replace(&mut gap, slot), slot);
            }
            slot = (slot + 1) & mask;
        }
    }

    #[cold]
    fn rebuild(&mut self, slots: usize) {
        self.slots = vec![EMPTY; slots];
        for (position, index) in (0..self.entries.len()).zip(0..) {
            let slot = self.find_slot(self.entries[position].0);
            self.slots[slot] = index;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::kernel::Entropy;

    /// Goal: the map equals a `BTreeMap` while it grows and shrinks, with the ids of several API
    /// threads and with colliding ones. Method: alternates phases of mostly insertions and of
    /// removals.
    #[test]
    fn the_map_behaves_like_a_tree() {
        let mut entropy = Entropy::from_seed(1);
        let (mut map, mut model) = (IdMap::default(), BTreeMap::new());
        let ids: Vec<CallId> = (0..12_000)
            .map(|number| match number % 2 {
                0 => CallId::new(entropy.below(128) << 56 | number),
                _ => CallId::new(entropy.next_u64()),
            })
            .collect();
        for _ in 0..2 {
            for value in 0..30_000 {
                let id = ids[entropy.below(12_000) as usize];
                match entropy.one_in(4) {
                    true => assert_eq!(map.remove(id), model.remove(&id)),
                    false => assert_eq!(map.insert(id, value), model.insert(id, value).is_none()),
                }
            }
            assert!(map.slots.len() > SLOTS_MIN);
            assert!(map.sorted_ids(|_| true).iter().eq(model.keys()));
            for id in &ids {
                assert_eq!(map.get(*id), model.get(id));
                assert_eq!(map.remove(*id), model.remove(id));
                assert!(!map.contains(*id));
            }
            assert_eq!((map.len(), map.slots.len()), (0, SLOTS_MIN));
        }
    }
}
