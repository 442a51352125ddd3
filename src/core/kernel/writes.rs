//! The writes of a batch to one bucket, ordered by key.
//!
//! The keys of records are revisions, so most batches are written in key order. Such writes are
//! appended to a vector, which is much cheaper than a tree, and a lookup of an older record ends
//! after a comparison with the first key. The first write out of order, for example by a
//! compaction, converts the vector to a tree. A lookup in the vector first searches a list of the
//! beginnings of the keys, which needs far fewer cache lines than the keys themselves.
//!
//! Invariant: keys are in ascending order, and each occurs once.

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
#[derive(Clone, Debug)]
pub struct Writes(WritesRepr);

#[derive(Clone, Debug)]
enum WritesRepr {
    /// The writes, and the `head` of each key.
    Rising(Vec<WriteEntry>, Vec<u64>),
    Any(BTreeMap<Bytes, Option<Bytes>>),
}

/// Iterator over writes in key order.
#[derive(Clone, Debug)]
pub struct Iter<'a>(IterRepr<'a>);

#[derive(Clone, Debug)]
enum IterRepr<'a> {
    Rising(slice::Iter<'a, WriteEntry>),
    Any(btree_map::Range<'a, Bytes, Option<Bytes>>),
}

impl Default for Writes {
    fn default() -> Self {
        Self(WritesRepr::Rising(Vec::new(), Vec::new()))
    }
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
        match &mut self.0 {
            WritesRepr::Rising(pairs, heads) => {
                if pairs
                    .last()
                    .is_none_or(|(last, _)| compare(last, &key).is_lt())
                {
                    heads.push(head(&key));
                    pairs.push((key, write));
                    return;
                }
                let mut tree: BTreeMap<_, _> = std::mem::take(pairs).into_iter().collect();
                tree.insert(key, write);
                self.0 = WritesRepr::Any(tree);
            }
            WritesRepr::Any(tree) => {
                tree.insert(key, write);
            }
        }
    }

    /// Returns the write of a key, or `None` if there is none.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        match &self.0 {
            WritesRepr::Rising(pairs, heads) => {
                let head = head(key);
                if head < *heads.first()? {
                    return None;
                }
                let start = heads.partition_point(|at| *at < head);
                let pairs = &pairs[start..][..heads[start..].partition_point(|at| *at == head)];
                let position = pairs.binary_search_by(|(at, _)| compare(at, key));
                position.ok().map(|position| &pairs[position].1)
            }
            WritesRepr::Any(tree) => tree.get(key),
        }
    }

    /// Returns an iterator over all writes.
    pub fn iter(&self) -> Iter<'_> {
        self.range(&[], None)
    }

    /// Returns the writes of the keys from `from` (inclusive) to `to` (exclusive). `to` must not be
    /// below `from`.
    pub fn range(&self, from: &[u8], to: Option<&[u8]>) -> Iter<'_> {
        Iter(match &self.0 {
            WritesRepr::Rising(pairs, _) => {
                let before =
                    |bound: &[u8]| pairs.partition_point(|(key, _)| compare(key, bound).is_lt());
                let end = to.map_or(pairs.len(), before);
                IterRepr::Rising(pairs[before(from)..end].iter())
            }
            WritesRepr::Any(tree) => {
                let to = to.map_or(Bound::Unbounded, Bound::Excluded);
                IterRepr::Any(tree.range::<[u8], _>((Bound::Included(from), to)))
            }
        })
    }

    /// Returns the number of written keys, including removed ones.
    pub fn len(&self) -> usize {
        match &self.0 {
            WritesRepr::Rising(pairs, _) => pairs.len(),
            WritesRepr::Any(tree) => tree.len(),
        }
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
        match &mut self.0 {
            WritesRepr::Rising(pairs, heads) => heads.pop().and(pairs.pop()),
            WritesRepr::Any(tree) => tree.pop_last(),
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a Bytes, &'a Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        match &mut self.0 {
            IterRepr::Rising(pairs) => pairs.next().map(|(key, write)| (key, write)),
            IterRepr::Any(range) => range.next(),
        }
    }
}

impl DoubleEndedIterator for Iter<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        match &mut self.0 {
            IterRepr::Rising(pairs) => pairs.next_back().map(|(key, write)| (key, write)),
            IterRepr::Any(range) => range.next_back(),
        }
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

    proptest! {
        // Goal: both representations behave like a `BTreeMap`. Method: look up mostly ascending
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
            prop_assert_eq!(matches!(writes.0, WritesRepr::Rising(..)), rises);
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
