//! Ordered map with cheap copies. Copies share their leaves until one is written, so a snapshot
//! held during a commit costs only the changed leaves.
//!
//! Invariants: the first leaf has the empty bound. Every key of a leaf is at or above its bound and
//! below the next one. Only the first leaf may be empty.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;

use crate::kernel::Digest;

/// Maximum number of pairs in a leaf. Small enough to copy a leaf quickly, large enough to keep the
/// number of leaves low.
const LEAF_PAIRS_MAX: usize = 64;

type Pair = (Bytes, Bytes);

/// Ordered map with shared leaves.
#[derive(Clone, Debug)]
pub(super) struct CowTable {
    leaves: BTreeMap<Bytes, Arc<Vec<Pair>>>,
    records: u64,
    bytes: u64,
    /// Combination of the checksums of all pairs.
    digest: u64,
}

fn checksum(key: &[u8], value: &[u8]) -> u64 {
    let mut digest = Digest::EMPTY;
    digest.bytes(key);
    digest.number(crc32fast::hash(value).into());
    digest.value()
}

impl Default for CowTable {
    fn default() -> Self {
        Self {
            leaves: BTreeMap::from([(Bytes::new(), Arc::default())]),
            records: 0,
            bytes: 0,
            digest: 0,
        }
    }
}

/// Compares the content, regardless of its distribution over leaves.
impl PartialEq for CowTable {
    fn eq(&self, other: &Self) -> bool {
        self.records == other.records && self.iter_from(&[]).eq(other.iter_from(&[]))
    }
}

impl Eq for CowTable {}

impl CowTable {
    /// Sets a key.
    pub fn insert(&mut self, key: Bytes, value: Bytes) {
        self.bytes += (key.len() + value.len()) as u64;
        self.digest ^= checksum(&key, &value);
        let (bound, leaf) = self.leaf_mut(&key);
        match leaf.binary_search_by(|(present, _)| present.cmp(&key)) {
            Ok(at) => {
                let before = std::mem::replace(&mut leaf[at].1, value);
                self.bytes -= (key.len() + before.len()) as u64;
                self.digest ^= checksum(&key, &before);
                return;
            }
            Err(at) => leaf.insert(at, (key, value)),
        }
        let crowded = leaf.len() > crate::bound!("table leaf_pairs", LEAF_PAIRS_MAX);
        self.records += 1;
        if crowded {
            self.split(&bound);
        }
    }

    /// Removes a key.
    pub fn remove(&mut self, key: &[u8]) {
        let (bound, leaf) = self.leaf_mut(key);
        let Ok(at) = leaf.binary_search_by(|(present, _)| present[..].cmp(key)) else {
            return;
        };
        let (key, value) = leaf.remove(at);
        let drained = leaf.is_empty() && !bound.is_empty();
        self.records -= 1;
        self.bytes -= (key.len() + value.len()) as u64;
        self.digest ^= checksum(&key, &value);
        if drained {
            self.leaves.remove(&bound);
        }
    }

    /// Returns the value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        let (_, leaf) = self.leaf(key);
        let at = leaf
            .binary_search_by(|(present, _)| present[..].cmp(key))
            .ok()?;
        Some(&leaf[at].1)
    }

    /// Returns the pairs from a key on, in order.
    pub fn iter_from(&self, from: &[u8]) -> impl Iterator<Item = &Pair> {
        let (bound, leaf) = self.leaf(from);
        let start = leaf.partition_point(|(present, _)| present[..] < *from);
        let after = self
            .leaves
            .range::<[u8], _>((Bound::Excluded(&bound[..]), Bound::Unbounded));
        leaf[start..]
            .iter()
            .chain(after.flat_map(|(_, leaf)| leaf.iter()))
    }

    /// Returns the number of keys.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Returns the size of all keys and values in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a number that depends on all pairs, but not on the order of the writes.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    fn leaf(&self, key: &[u8]) -> (&Bytes, &Vec<Pair>) {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let (bound, leaf) = self
            .leaves
            .range::<[u8], _>(upto)
            .next_back()
            .expect("the first leaf has the empty bound, which is below every key");
        (bound, leaf)
    }

    fn leaf_mut(&mut self, key: &[u8]) -> (Bytes, &mut Vec<Pair>) {
        let upto = (Bound::Unbounded, Bound::Included(key));
        let (bound, leaf) = self
            .leaves
            .range_mut::<[u8], _>(upto)
            .next_back()
            .expect("the first leaf has the empty bound, which is below every key");
        (bound.clone(), Arc::make_mut(leaf))
    }

    /// Splits a full leaf. The last leaf keeps all but one pair, because keys mostly arrive in
    /// ascending order.
    fn split(&mut self, bound: &Bytes) {
        let ascending = self
            .leaves
            .last_key_value()
            .is_some_and(|(last, _)| last == bound);
        let leaf = self
            .leaves
            .get_mut(bound)
            .expect("the caller has just written this leaf");
        let leaf = Arc::make_mut(leaf);
        let at = if ascending {
            leaf.len() - 1
        } else {
            leaf.len() / 2
        };
        let upper = leaf.split_off(at);
        assert!(!leaf.is_empty(), "a split left an empty leaf");
        let previous = self.leaves.insert(upper[0].0.clone(), Arc::new(upper));
        assert!(previous.is_none(), "two leaves share a bound");
    }
}
