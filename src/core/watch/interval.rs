//! Index of watched ranges: a balanced (AVL) tree sorted by start and end, in which each node also
//! stores the furthest end of its subtree.
//!
//! Invariants: the tree is sorted by (start, end). Each node has at least one watch. The heights of
//! two siblings differ by at most one, so the depth is at most about 1.44 times the binary
//! logarithm of the number of ranges. `end_max` is the furthest end in the subtree.

use std::cmp::{Ordering, max};
use std::collections::BTreeSet;

use bytes::Bytes;

use crate::mutant;

use super::watcher::{RangeEnd, WatchKey};

/// Interval tree of watches.
#[derive(Debug, Default)]
pub(super) struct IntervalTree {
    root: Tree,
}

type Tree = Option<Box<IntervalNode>>;
/// Subtree after a change, and whether its height, its furthest or its longest end may differ.
type ChangedTree = (Tree, bool);

#[derive(Debug)]
struct IntervalNode {
    start: Bytes,
    end: RangeEnd,
    watches: BTreeSet<WatchKey>,
    end_max: RangeEnd,
    /// Length of the longest end in the subtree, in KiB.
    end_kib_max: u32,
    height: u8,
    left: Tree,
    right: Tree,
}

impl IntervalTree {
    /// Adds a watch on `[start, end)`.
    pub fn insert(&mut self, start: &Bytes, end: &RangeEnd, watch: WatchKey) {
        self.root = insert(self.root.take(), start, end, watch).0;
    }

    /// Removes a watch, which must be in the tree.
    pub fn remove(&mut self, start: &Bytes, end: &RangeEnd, watch: WatchKey) {
        self.root = remove(self.root.take(), start, end, watch).0;
    }

    /// Calls `on_match` for each watch whose range has a key within the inclusive bounds.
    pub fn visit(&self, bounds: [&[u8]; 2], on_match: &mut dyn FnMut(WatchKey)) {
        visit(self.root.as_deref(), bounds, on_match);
    }

    /// Returns true if the tree has no watch.
    pub fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    /// Returns the length of the longest end in KiB. Each change may compare such ends.
    pub fn end_kib_max(&self) -> u32 {
        self.root.as_ref().map_or(0, |node| node.end_kib_max)
    }

    /// Returns true if any range contains the key. Follows one path of the tree.
    pub fn covers(&self, key: &[u8]) -> bool {
        let mut tree = self.root.as_deref();
        while let Some(node) = tree {
            let left = node.left.as_deref().filter(|it| it.end_max.is_after(key));
            tree = match node.start[..] <= *key {
                true if left.is_some() || node.end.is_after(key) => return true,
                true => node.right.as_deref(),
                false => left,
            };
        }
        false
    }

    /// Appends each watch whose range contains any of these sorted keys.
    pub fn collect_matching(&self, keys: &[&[u8]], watches: &mut Vec<WatchKey>) {
        collect_matching(self.root.as_deref(), keys, watches);
    }

    /// Asserts order, balance and reach. Returns the number of watches.
    pub fn check(&self) -> usize {
        check(self.root.as_deref())
    }
}

impl IntervalNode {
    fn leaf(start: &Bytes, end: &RangeEnd, watch: WatchKey) -> Box<Self> {
        Box::new(Self {
            start: start.clone(),
            end: end.clone(),
            watches: BTreeSet::from([watch]),
            end_max: end.clone(),
            end_kib_max: length_kib(end),
            height: 1,
            left: None,
            right: None,
        })
    }

    fn order(&self, start: &Bytes, end: &RangeEnd) -> Ordering {
        (start, end).cmp(&(&self.start, &self.end))
    }

    fn update(&mut self) {
        self.height = 1 + max(height(&self.left), height(&self.right));
        let below = [&self.left, &self.right].into_iter().flatten();
        let end_max = below.map(|node| &node.end_max).fold(&self.end, max);
        self.end_max = end_max.clone();
        self.end_kib_max = self.longest_end_kib();
    }

    fn longest_end_kib(&self) -> u32 {
        let below = [&self.left, &self.right].into_iter().flatten();
        (below.map(|node| node.end_kib_max)).fold(length_kib(&self.end), max)
    }
}

fn length_kib(end: &RangeEnd) -> u32 {
    match end {
        RangeEnd::Key(key) => u32::try_from(key.len() / 1024).unwrap_or(u32::MAX),
        RangeEnd::Infinite => 0,
    }
}

fn height(tree: &Tree) -> u8 {
    tree.as_ref().map_or(0, |node| node.height)
}

fn insert(tree: Tree, start: &Bytes, end: &RangeEnd, watch: WatchKey) -> ChangedTree {
    let Some(mut node) = tree else {
        return (Some(IntervalNode::leaf(start, end, watch)), true);
    };
    let mut differs = false;
    match node.order(start, end) {
        Ordering::Less => (node.left, differs) = insert(node.left.take(), start, end, watch),
        Ordering::Greater => (node.right, differs) = insert(node.right.take(), start, end, watch),
        Ordering::Equal => assert!(node.watches.insert(watch), "a watch is added once"),
    }
    balance_if(node, differs)
}

fn remove(tree: Tree, start: &Bytes, end: &RangeEnd, watch: WatchKey) -> ChangedTree {
    let mut node = tree.expect("only watches that were added are removed");
    let mut differs = false;
    match node.order(start, end) {
        Ordering::Less => (node.left, differs) = remove(node.left.take(), start, end, watch),
        Ordering::Greater => (node.right, differs) = remove(node.right.take(), start, end, watch),
        Ordering::Equal => assert!(node.watches.remove(&watch), "a watch is removed once"),
    }
    match node.watches.is_empty() {
        true => (join(node.left.take(), node.right.take()), true),
        false => balance_if(node, differs),
    }
}

/// Balances a node only if a child differs, because loading its other child takes most of the time.
fn balance_if(node: Box<IntervalNode>, child_differs: bool) -> ChangedTree {
    if !child_differs {
        return (Some(node), false);
    }
    let (sizes, end_max) = ((node.height, node.end_kib_max), node.end_max.clone());
    let node = balance(node);
    let differs = (node.height, node.end_kib_max) != sizes || node.end_max != end_max;
    (Some(node), differs)
}

/// Joins the two subtrees of a removed node.
fn join(left: Tree, right: Tree) -> Tree {
    let Some(right) = right else { return left };
    let (mut root, rest) = take_first(right);
    root.left = left;
    root.right = rest;
    Some(balance(root))
}

fn take_first(mut node: Box<IntervalNode>) -> (Box<IntervalNode>, Tree) {
    match node.left.take() {
        None => {
            let rest = node.right.take();
            (node, rest)
        }
        Some(left) => {
            let (first, rest) = take_first(left);
            node.left = rest;
            (first, Some(balance(node)))
        }
    }
}

/// Restores the balance of a node whose children may differ by two levels.
fn balance(mut node: Box<IntervalNode>) -> Box<IntervalNode> {
    let (left, right) = (height(&node.left), height(&node.right));
    if left > right + 1 {
        let child = node.left.take().expect("the higher side is not empty");
        let needs_double_rotation = height(&child.left) < height(&child.right);
        node.left = Some(if needs_double_rotation {
            rotate_left(child)
        } else {
            child
        });
        return rotate_right(node);
    }
    if right > left + 1 {
        let child = node.right.take().expect("the higher side is not empty");
        let needs_double_rotation = height(&child.right) < height(&child.left);
        node.right = Some(if needs_double_rotation {
            rotate_right(child)
        } else {
            child
        });
        return rotate_left(node);
    }
    node.update();
    node
}

fn rotate_left(mut node: Box<IntervalNode>) -> Box<IntervalNode> {
    let mut top = node
        .right
        .take()
        .expect("a left rotation needs a right child");
    node.right = top.left.take();
    node.update();
    top.left = Some(node);
    top.update();
    top
}

fn rotate_right(mut node: Box<IntervalNode>) -> Box<IntervalNode> {
    let mut top = node
        .left
        .take()
        .expect("a right rotation needs a left child");
    node.left = top.right.take();
    node.update();
    top.right = Some(node);
    top.update();
    top
}

fn visit(tree: Option<&IntervalNode>, bounds: [&[u8]; 2], on_match: &mut dyn FnMut(WatchKey)) {
    let [first, last] = bounds;
    let Some(node) = tree.filter(|node| node.end_max.is_after(first)) else {
        return;
    };
    visit(node.left.as_deref(), bounds, on_match);
    if node.start[..] <= *last {
        let passed = node.start[..] == *last && mutant!("range-watch-misses-its-first-key");
        if node.end.is_after(first) && !passed {
            node.watches.iter().for_each(|watch| on_match(*watch));
        }
        visit(node.right.as_deref(), bounds, on_match);
    }
}

fn collect_matching(tree: Option<&IntervalNode>, keys: &[&[u8]], watches: &mut Vec<WatchKey>) {
    let Some(node) = tree.filter(|node| keys.first().is_some_and(|key| node.end_max.is_after(key)))
    else {
        return;
    };
    collect_matching(node.left.as_deref(), keys, watches);
    let keys = &keys[keys.partition_point(|key| **key < node.start[..])..];
    if keys.first().is_some_and(|key| node.end.is_after(key)) {
        watches.extend(&node.watches);
    }
    collect_matching(node.right.as_deref(), keys, watches);
}

fn check(tree: Option<&IntervalNode>) -> usize {
    let Some(node) = tree else { return 0 };
    let (left, right) = (node.left.as_deref(), node.right.as_deref());
    assert!(
        height(&node.left).abs_diff(height(&node.right)) <= 1,
        "siblings are balanced"
    );
    assert_eq!(
        node.height,
        1 + max(height(&node.left), height(&node.right))
    );
    assert!(left.is_none_or(|left| (&left.start, &left.end) < (&node.start, &node.end)));
    assert!(right.is_none_or(|right| (&right.start, &right.end) > (&node.start, &node.end)));
    assert!(!node.watches.is_empty(), "an empty range is removed");
    let below = [left, right].into_iter().flatten();
    assert_eq!(
        &node.end_max,
        below.map(|child| &child.end_max).fold(&node.end, max)
    );
    assert_eq!(node.end_kib_max, node.longest_end_kib());
    node.watches.len() + check(left) + check(right)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kernel::{StreamId, WatchId};

    fn watch(id: i64) -> WatchKey {
        WatchKey {
            stream: StreamId::new(1),
            id: WatchId::new(id),
        }
    }

    fn end(raw: u8) -> RangeEnd {
        match raw {
            0 => RangeEnd::Infinite,
            raw => RangeEnd::Key(Bytes::copy_from_slice(&[raw])),
        }
    }

    /// Goal: nested ranges inserted in order do not degenerate the tree to a list. Method: checks
    /// the depth after a thousand insertions.
    #[test]
    fn ordered_insertion_stays_flat() {
        let mut tree = IntervalTree::default();
        for id in 0..1000_i64 {
            let start = Bytes::copy_from_slice(&id.to_be_bytes());
            tree.insert(&start, &RangeEnd::Infinite, watch(id));
        }
        assert_eq!(tree.check(), 1000);
        assert!(height(&tree.root) <= 14, "1.44 * log2(1000) is 14.4");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        /// Goal: the tree finds the same watches as a linear scan. Method: random changes, then a
        /// lookup of one or several keys from every key on.
        #[test]
        fn finds_what_a_scan_finds(
            steps in prop::collection::vec((0..12_u8, 0..12_u8, 0..4_i64), 0..80),
            width in 0..3_u8,
        ) {
            let mut tree = IntervalTree::default();
            let mut naive = BTreeSet::new();
            for (low, high, id) in steps {
                let (start, end) = (Bytes::copy_from_slice(&[low]), end(high));
                if naive.insert((low, high, id)) {
                    tree.insert(&start, &end, watch(id));
                } else {
                    naive.remove(&(low, high, id));
                    tree.remove(&start, &end, watch(id));
                }
                prop_assert_eq!(tree.check(), naive.len());
            }
            for key in 0..13_u8 {
                let mut found = Vec::new();
                tree.visit([&[key], &[key + width]], &mut |watch| found.push(watch.id.get()));
                let hit = |range: &&(u8, u8, i64)| {
                    range.0 <= key + width && (range.1 == 0 || key < range.1)
                };
                let mut expected: Vec<i64> =
                    naive.iter().filter(hit).map(|range| range.2).collect();
                found.sort_unstable();
                expected.sort_unstable();
                prop_assert!(width > 0 || tree.covers(&[key]) != expected.is_empty());
                prop_assert_eq!(found, expected);
            }
        }
    }
}
