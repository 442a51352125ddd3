//! The writes of a batch to one bucket, ordered by key.
//!
//! The keys of records are revisions, so most batches are written in key order. Such writes are
//! appended to a vector, which is much cheaper than a tree, and a lookup of an older record ends
//! after a comparison with the first key. Writes of lower keys, for example by a compaction, go to
//! a tree. A write among the keys of the vector moves all of them there. A lookup in the vector
//! first searches a list of the beginnings of the keys, which needs far fewer cache lines than the
//! keys themselves.
//!
//! Invariant: the keys of the vector are in ascending order, and greater than those of the tree.

use std::{
    collections::{BTreeMap, btree_map},
    ops::Bound,
    slice,
};

use bytes::Bytes;

use super::order::{compare, head};

/// A key and its value. `None` removes the key.
type WriteEntry = (Bytes, Option<Bytes>);

/// Writes to one bucket. A later write of a key replaces the earlier one.
#[derive(Clone, Default, Debug)]
pub struct Writes {
    lower: BTreeMap<Bytes, Option<Bytes>>,
    rising: Vec<WriteEntry>,
    /// The `head` of each key in `rising`.
    heads: Vec<u64>,
}

/// Iterator over writes in key order.
#[derive(Clone, Debug)]
pub struct Iter<'a> {
    lower: btree_map::Range<'a, Bytes, Option<Bytes>>,
    rising: slice::Iter<'a, WriteEntry>,
}

/// Compares the writes, independent of their representation.
impl PartialEq for Writes {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl Eq for Writes {}

impl Writes {
    /// Adds or replaces the write of a key. `None` removes the key.
    pub fn insert(&mut self, key: Bytes, write: Option<Bytes>) {
        let last = self.rising.last().map(|(last, _)| last);
        let last = last.or_else(|| self.lower.keys().next_back());
        if last.is_none_or(|last| compare(last, &key).is_lt()) {
            self.heads.push(head(&key));
            self.rising.push((key, write));
            return;
        }
        if self.rising.first().is_some_and(|(first, _)| *first <= key) {
            self.heads.clear();
            match self.lower.is_empty() {
                // Builds the tree without a search for each key.
                true => self.lower = self.rising.drain(..).collect(),
                false => self.lower.extend(self.rising.drain(..)),
            }
        }
        self.lower.insert(key, write);
    }

    /// Returns the write of a key, or `None` if there is none.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.get_rising(key).or_else(|| self.lower.get(key))
    }

    #[inline]
    fn get_rising(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        let (heads, head) = (&self.heads, head(key));
        // If each revision has one record, its distance from the first one is its position.
        let distance = head.checked_sub(*heads.first()?)?;
        let likely = usize::try_from(distance)
            .ok()
            .and_then(|at| self.rising.get(at));
        if let Some((_, write)) = likely.filter(|(at, _)| compare(at, key).is_eq()) {
            return Some(write);
        }
        let start = heads.partition_point(|at| *at < head);
        let pairs = &self.rising[start..][..heads[start..].partition_point(|at| *at == head)];
        let position = pairs.binary_search_by(|(at, _)| compare(at, key));
        position.ok().map(|position| &pairs[position].1)
    }

    /// Returns an iterator over all writes.
    pub fn iter(&self) -> Iter<'_> {
        self.range(&[], None)
    }

    /// Returns the writes of the keys from `from` (inclusive) to `to` (exclusive). `to` must not be
    /// below `from`.
    pub fn range(&self, from: &[u8], to: Option<&[u8]>) -> Iter<'_> {
        let pairs = &self.rising;
        let before = |bound: &[u8]| pairs.partition_point(|(key, _)| compare(key, bound).is_lt());
        let upper = to.map_or(Bound::Unbounded, Bound::Excluded);
        Iter {
            lower: self.lower.range::<[u8], _>((Bound::Included(from), upper)),
            rising: pairs[before(from)..to.map_or(pairs.len(), before)].iter(),
        }
    }

    /// Returns the number of written keys, including removed ones.
    pub fn len(&self) -> usize {
        self.lower.len() + self.rising.len()
    }

    /// Returns true if there are no writes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of removed keys.
    pub fn removals(&self) -> usize {
        self.iter().filter(|(_, write)| write.is_none()).count()
    }

    /// Removes and returns the write of the last key.
    pub fn pop_last(&mut self) -> Option<(Bytes, Option<Bytes>)> {
        self.heads.pop();
        self.rising.pop().or_else(|| self.lower.pop_last())
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a Bytes, &'a Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        let lower = self.lower.next();
        lower.or_else(|| self.rising.next().map(|(key, write)| (key, write)))
    }
}

impl DoubleEndedIterator for Iter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let rising = self.rising.next_back().map(|(key, write)| (key, write));
        rising.or_else(|| self.lower.next_back())
    }
}

impl<'a> IntoIterator for &'a Writes {
    type Item = (&'a Bytes, &'a Option<Bytes>);
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates a key, and whether it is removed.
    fn written() -> impl Strategy<Value = (Vec<u8>, bool)> {
        (
            prop::collection::vec(0..4u8, 1..4).prop_map(stretch),
            any::<bool>(),
        )
    }

    /// Repeats the first byte of half of the keys, so that long keys share their `head`.
    fn stretch(key: Vec<u8>) -> Vec<u8> {
        [vec![key[0]; usize::from(key[0] % 2) * 7], key].concat()
    }

    fn bytes(key: &[u8]) -> Bytes {
        Bytes::copy_from_slice(key)
    }

    #[test]
    fn new_records_stay_in_the_vector_between_removals() {
        let mut writes = Writes::default();
        for key in [1, 10, 2, 11, 3, 12] {
            writes.insert(bytes(&[key]), (key >= 10).then(Bytes::new));
        }
        assert_eq!((writes.lower.len(), writes.rising.len()), (4, 2));
    }

    proptest! {
        // Goal: vector and tree behave like a `BTreeMap`. Method: look up mostly ascending
        // keys individually and by ranges.
        #[test]
        fn writes_behave_like_a_map(
            keys in prop::collection::vec(written(), 0..40),
            rising in any::<bool>(),
            bounds in prop::collection::vec(prop::collection::vec(0..5u8, 0..4), 2..4),
        ) {
            let mut keys = keys;
            if rising {
                keys.sort();
                keys.dedup_by(|left, right| left.0 == right.0);
            }
            let (mut writes, mut model) = (Writes::default(), BTreeMap::new());
            for (position, (key, removed)) in keys.iter().enumerate() {
                let write = (!removed).then(|| Bytes::from(vec![position as u8]));
                writes.insert(bytes(key), write.clone());
                model.insert(bytes(key), write);
            }
            let rises = keys.is_sorted_by(|left, right| left.0 < right.0);
            prop_assert_eq!(writes.lower.is_empty(), rises);
            prop_assert!(writes.iter().eq(&model));
            prop_assert!(writes.iter().rev().eq(model.iter().rev()));
            prop_assert_eq!(writes.len(), model.len());
            prop_assert_eq!(writes.is_empty(), model.is_empty());
            let removals = model.values().filter(|write| write.is_none());
            prop_assert_eq!(writes.removals(), removals.count());
            for key in keys.iter().map(|(key, _)| key).chain(&bounds) {
                prop_assert_eq!(writes.get(key), model.get(&key[..]));
            }
            let mut bounds = bounds;
            bounds.sort();
            let (from, to) = (&bounds[0], &bounds[1]);
            let from_here = Bound::Included(&from[..]);
            let within = model.range::<[u8], _>((from_here, Bound::Excluded(&to[..])));
            prop_assert!(writes.range(from, Some(to)).eq(within));
            let behind = model.range::<[u8], _>((from_here, Bound::Unbounded));
            prop_assert!(writes.range(from, None).eq(behind));
            let mut same = Writes::default();
            for (key, write) in model.iter().rev() {
                same.insert(key.clone(), write.clone());
            }
            prop_assert_eq!(&same, &writes);
            prop_assert_eq!(writes.pop_last(), model.pop_last());
            prop_assert!(writes.iter().eq(&model));
        }
    }
}
