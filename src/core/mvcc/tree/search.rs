//! Searches within one node of the index.
//!
//! A search of a large index mostly waits for memory, and each long key is on another page. So each
//! node has a compact summary of its keys, with which a search reads about one of them.
//!
//! Invariant: a summary only selects candidates. Equal fingerprints or heads cost comparisons, and
//! never change a result.

use std::{cmp::Ordering, hint::black_box};

use super::{Child, LeafEntry, NODE_MAX};
use crate::{
    kernel::order::{compare, head},
    mvcc::key::Key,
};

/// Number of items between two keys that the first round of a search compares. The square root of
/// `NODE_MAX` gives both rounds the same size.
const BLOCK_ITEMS: usize = NODE_MAX.isqrt();

/// Multiplier that moves the lowest bit of each byte of a word into its highest byte.
const GATHER_BITS: u64 = 0x0102_0408_1020_4080;
const _: () = assert!(NODE_MAX <= u64::BITS as usize);
/// Multiplier of the fingerprints: 2^64 divided by the golden ratio.
const SPREAD_BITS: u64 = 0x9e37_79b9_7f4a_7c15;

/// One byte of the hash of each key of a leaf, in the order of its entries. The rest is zero.
///
/// Splits and joins move these bytes. Hashing the keys again would read up to `NODE_MAX` long keys
/// for the insertion of a short one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Fingerprints([u8; NODE_MAX]);

/// Beginnings of the first keys of the children of a branch. The first child is omitted, because it
/// has no lower bound.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct KeyHeads {
    /// Common prefix of the keys.
    prefix: Key,
    /// Sixteen bytes of each key after the prefix. The keys of Kubernetes often share eight.
    heads: Box<[u128]>,
}

impl Fingerprints {
    pub fn new(entries: &[LeafEntry]) -> Self {
        let print = |(key, _): &LeafEntry| fingerprint(key.as_slice());
        Self(std::array::from_fn(|at| entries.get(at).map_or(0, print)))
    }

    /// Returns the entries that have the fingerprint of a key, with their positions.
    pub fn candidates<'e>(
        &self,
        entries: &'e [LeafEntry],
        key: &[u8],
    ) -> impl Iterator<Item = (usize, &'e LeafEntry)> {
        let mut bits = equal_bits(&self.0, fingerprint(key));
        std::iter::from_fn(move || {
            let at = bits.trailing_zeros() as usize;
            bits &= bits.wrapping_sub(1);
            Some((at, entries.get(at)?))
        })
    }

    pub fn load(&self) -> u8 {
        load(&self.0)
    }

    /// Returns the position of a key.
    pub fn find(&self, entries: &[LeafEntry], key: &[u8]) -> Option<usize> {
        let mut candidates = self.candidates(entries, key);
        candidates.find_map(|(at, (found, _))| (found.as_slice() == key).then_some(at))
    }

    /// Returns the position of a key, or else the position for its insertion.
    pub fn search(&self, entries: &[LeafEntry], key: &[u8]) -> Result<usize, usize> {
        let behind = || count_up_to(entries, |(at, _)| at.as_slice(), key);
        self.find(entries, key).ok_or_else(behind)
    }

    /// Adds a key to a leaf that was not full.
    pub fn insert(&mut self, position: usize, key: &[u8]) {
        self.0.copy_within(position..NODE_MAX - 1, position + 1);
        self.0[position] = fingerprint(key);
    }

    /// Adds a key to a leaf that was full. Keeps `left_len` fingerprints and returns the others.
    pub fn split(&mut self, position: usize, key: &[u8], left_len: usize) -> Self {
        let (before, after) = self.0.split_at(position);
        let all = [before, &[fingerprint(key)], after].concat();
        let padded = |some: &[u8]| Self(std::array::from_fn(|at| some.get(at).map_or(0, |it| *it)));
        *self = padded(&all[..left_len]);
        padded(&all[left_len..])
    }

    /// Adds the fingerprints of the next leaf to those of a leaf with `len` entries.
    pub fn append(&mut self, len: usize, right: &Self) {
        self.0[len..].copy_from_slice(&right.0[..NODE_MAX - len]);
    }

    pub fn remove(&mut self, position: usize) {
        self.0.copy_within(position + 1.., position);
        self.0[NODE_MAX - 1] = 0;
    }
}

impl KeyHeads {
    pub fn new(children: &[Child]) -> Self {
        let keys = children.iter().skip(1).map(|child| child.first.as_slice());
        let [first, last] =
            [keys.clone().next(), keys.clone().next_back()].map(Option::unwrap_or_default);
        let length = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        Self {
            prefix: Key::from(&first[..length]),
            heads: keys.map(|key| wide_head(&key[length..])).collect(),
        }
    }

    /// Returns the position of the child whose key range contains the key.
    pub fn find(&self, children: &[Child], key: &[u8]) -> usize {
        select_child(self.candidates(children, key), key)
    }

    /// Returns the number of lower heads, and the children whose heads equal that of the key.
    #[inline]
    pub fn candidates<'c>(&self, children: &'c [Child], key: &[u8]) -> (usize, &'c [Child]) {
        let prefix = self.prefix.as_slice();
        let (start, rest) = key.split_at(prefix.len().min(key.len()));
        match compare(start, prefix) {
            Ordering::Less => (0, &[]),
            Ordering::Greater => (self.heads.len(), &[]),
            Ordering::Equal => {
                let wanted = wide_head(rest);
                let below = self.count_below(wanted);
                let equal = self.heads[below..].iter().take_while(|at| **at == wanted);
                (below, &children[1 + below..][..equal.count()])
            }
        }
    }

    pub fn load(&self) -> u8 {
        let (blocks, _) = self.heads.as_chunks::<BLOCK_ITEMS>();
        let ends = blocks.iter().map(|[.., last]| *last as u8);
        ends.fold(load(self.prefix.as_slice()), |sum, end| sum ^ end)
    }

    /// Returns the number of lower heads. Unlike a binary search, each of the two rounds loads its
    /// cache lines in parallel.
    fn count_below(&self, head: u128) -> usize {
        let (blocks, _) = self.heads.as_chunks::<BLOCK_ITEMS>();
        let start = BLOCK_ITEMS * blocks.iter().filter(|[.., last]| *last < head).count();
        let block = self.heads[start..].iter().take(BLOCK_ITEMS - 1);
        start + block.filter(|at| **at < head).count()
    }
}

/// Returns the position of the child for a key, given the result of [`KeyHeads::candidates`].
#[inline]
pub(super) fn select_child((below, equal): (usize, &[Child]), key: &[u8]) -> usize {
    match equal {
        [] => below,
        _ => below + count_up_to(equal, |it| it.first.as_slice(), key),
    }
}

/// Returns the first sixteen bytes of a key as a number, which never decreases in key order.
#[inline]
fn wide_head(key: &[u8]) -> u128 {
    let rest = key.get(size_of::<u64>()..).unwrap_or_default();
    u128::from(head(key)) << u64::BITS | u128::from(head(rest))
}

/// Returns one bit for each fingerprint that is equal. A loop that stops at the first one would
/// mispredict its end in most searches.
#[inline]
pub(super) fn equal_bits<const N: usize>(prints: &[u8; N], wanted: u8) -> u64 {
    let mut equal = [0; u64::BITS as usize];
    for (equal, print) in equal.iter_mut().zip(prints) {
        *equal = u8::from(*print == wanted);
    }
    let words = equal.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it));
    words.rfold(0, |bits, it| bits << 8 | it.wrapping_mul(GATHER_BITS) >> 56)
}

fn fingerprint(key: &[u8]) -> u8 {
    let mix = |hash: u64, word: u64| (hash.rotate_left(29) ^ word).wrapping_mul(SPREAD_BITS);
    let (words, rest) = key.as_chunks();
    let words = words.iter().map(|word| u64::from_le_bytes(*word));
    mix(words.fold(key.len() as u64, mix), head(rest)).to_be_bytes()[0]
}

/// Returns the number of items whose keys are not above `key`.
///
/// The search has two rounds. Each first loads all of its keys, which the processor does in
/// parallel.
#[inline]
fn count_up_to<T>(items: &[T], key_of: impl Fn(&T) -> &[u8], key: &[u8]) -> usize {
    let load = |sum: u8, item: &T| sum ^ load(key_of(item));
    let is_up_to = |item: &T| compare(key_of(item), key).is_le();
    let (blocks, _) = items.as_chunks::<BLOCK_ITEMS>();
    black_box(blocks.iter().map(|[.., last]| last).fold(0, load));
    let start = BLOCK_ITEMS * blocks.partition_point(|[.., last]| is_up_to(last));
    let block = &items[start..items.len().min(start + BLOCK_ITEMS - 1)];
    black_box(block.iter().fold(0, load));
    start + block.partition_point(is_up_to)
}

/// Reads both ends of a key, which brings it into the cache.
#[inline]
pub(super) fn load(key: &[u8]) -> u8 {
    match key {
        [first, .., last] => first ^ last,
        [] | [_] => 0,
    }
}
