//! Ordered map from keys to their histories that counts the existing keys of a range without
//! visiting each of them.
//!
//! The map is a B+ tree. Leaves hold the entries. A branch stores for each child the number of
//! existing keys below it and the revision of their last creation or deletion. For a count at this
//! revision or a later one, the stored number is valid. So counting visits two paths from the root
//! to a leaf, and the leaves in which keys were created or deleted since.
//!
//! Invariants, asserted by `check`:
//! - Keys are sorted. The `first` of a child is greater than every key of the previous child and
//!   not greater than any key of the child. All leaves have the same depth.
//! - No node is empty, except the leaf of an empty tree.
//! - A sum equals the content of its node, and so do its fingerprints or heads.

mod search;

use std::{hint::black_box, iter::zip, ops::ControlFlow};

use self::search::{Fingerprints, KeyHeads, load, select_child};
use super::{budget::ReadBudget, key::Key, key_index::KeyIndex};
use crate::{bound, kernel::order::compare};

/// Maximum number of entries of a leaf and of children of a branch. Small in tests, so that a few
/// keys create a deep tree.
const NODE_MAX: usize = if cfg!(test) { 4 } else { 64 };

/// Number of entries that a visit loads together. It may stop before it has used them.
const VISIT_ITEMS: usize = NODE_MAX / 4;

fn node_max() -> usize {
    bound!("index node_items", NODE_MAX)
}

/// Map from keys to their histories.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    root: TreeNode,
    len: usize,
}

type LeafEntry = (Key, KeyIndex);

#[derive(Clone, Debug)]
enum TreeNode {
    Leaf(Vec<LeafEntry>, Fingerprints),
    Branch(Vec<Child>, KeyHeads),
}

#[derive(Clone, Debug)]
struct Child {
    first: Key,
    summary: NodeSummary,
    node: TreeNode,
}

/// Summary of the keys of a node.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct NodeSummary {
    /// Number of keys that currently exist.
    live_keys: u64,
    /// Main revision of the last creation or deletion of any of the keys, including keys that were
    /// moved or removed since.
    changed: i64,
}

impl NodeSummary {
    /// Returns true unless all keys were deleted up to a main revision.
    fn may_have_keys(&self, main: i64) -> bool {
        self.live_keys > 0 || self.changed > main
    }

    /// Records a change of one key, which has changed the number of existing keys by `live_delta`.
    fn add(&mut self, live_delta: i64, at: i64) {
        if live_delta != 0 {
            let live_keys = self.live_keys.checked_add_signed(live_delta);
            self.live_keys = live_keys.expect("the number of keys is not negative");
            self.changed = self.changed.max(at);
        }
    }
}

/// Result of inserting or updating a key in a node.
#[derive(Debug)]
struct InsertResult<R> {
    /// Result of the change, or `None` for a new entry.
    output: Option<R>,
    /// Change of the number of existing keys.
    live_delta: i64,
    /// New right neighbour if the node was split.
    right: Option<Child>,
}

/// Keys from `from` up to but excluding `to`. `None` means no bound.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeySpan<'a> {
    pub from: Option<&'a [u8]>,
    pub to: Option<&'a [u8]>,
}

impl Default for Tree {
    fn default() -> Self {
        Self {
            root: TreeNode::leaf(Vec::new()),
            len: 0,
        }
    }
}

impl Tree {
    /// Returns the number of entries, including those of deleted keys.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the entry of a key.
    pub fn get(&self, key: &[u8]) -> Option<(&Key, &KeyIndex)> {
        let (entries, prints) = self.leaf_of(key);
        let (key, entry) = &entries[prints.find(entries, key)?];
        Some((key, entry))
    }

    /// Returns the entries of several keys. Each loop lets the processor load the memory for
    /// many of them in parallel.
    pub fn get_all(&self, keys: &[&[u8]]) -> Vec<Option<&KeyIndex>> {
        let mut level = vec![&self.root; keys.len()];
        let mut candidates = Vec::with_capacity(level.len());
        let mut searches = Vec::with_capacity(level.len());
        // All leaves have the same depth, so the last round finds all candidates.
        while candidates.len() < level.len() {
            for node in &level {
                black_box(node.load());
            }
            for (key, node) in keys.iter().zip(&level) {
                match node {
                    TreeNode::Branch(children, heads) => {
                        searches.push((children, heads.candidates(children, key)));
                    }
                    TreeNode::Leaf(entries, prints) => {
                        candidates.push(prints.candidates(entries, key).next().map(|it| it.1));
                    }
                }
            }
            for child in searches.iter().filter_map(|(_, (_, equal))| equal.first()) {
                black_box(load(child.first.as_slice()));
            }
            for ((key, node), (children, found)) in zip(keys, &mut level).zip(searches.drain(..)) {
                *node = &children[select_child(found, key)].node;
            }
        }
        for (key, entry) in candidates.iter().flatten() {
            black_box((load(key.as_slice()), entry.load()));
        }
        let pairs = candidates.into_iter().zip(keys);
        let entries = pairs.map(|(candidate, key)| match candidate? {
            (found, entry) if found.as_slice() == *key => Some(entry),
            _ => self.get(key).map(|(_, entry)| entry),
        });
        entries.collect()
    }

    fn leaf_of(&self, key: &[u8]) -> (&[LeafEntry], &Fingerprints) {
        let mut node = &self.root;
        loop {
            match node {
                TreeNode::Leaf(entries, prints) => return (entries, prints),
                TreeNode::Branch(children, heads) => {
                    node = &children[heads.find(children, key)].node;
                }
            }
        }
    }

    /// Changes the entry of a key at a main revision. Returns `None` if there is no entry.
    pub fn change<R>(
        &mut self,
        key: &[u8],
        at: i64,
        change: impl FnOnce(&mut KeyIndex) -> R,
    ) -> Option<R> {
        self.root.change(key, at, change).map(|(output, _)| output)
    }

    /// Changes the entry of a key at a main revision, or adds one. Returns the result of the
    /// change, or `None` if an entry was added.
    pub fn upsert<R>(
        &mut self,
        key: &[u8],
        at: i64,
        change: impl FnOnce(&mut KeyIndex) -> R,
        make: impl FnOnce() -> KeyIndex,
    ) -> Option<R> {
        let entered = self.root.upsert(key, at, true, change, make);
        self.len += usize::from(entered.output.is_none());
        if let Some(right) = entered.right {
            let left = std::mem::replace(&mut self.root, TreeNode::leaf(Vec::new()));
            let left = Child::new(left, right.summary.changed);
            self.root = TreeNode::branch(vec![left, right]);
        }
        entered.output
    }

    /// Removes the entry of a key that does not exist any more.
    pub fn remove(&mut self, key: &[u8]) {
        self.len -= usize::from(self.root.remove(key));
        while let TreeNode::Branch(children, _) = &mut self.root
            && children.len() <= 1
        {
            self.root = children
                .pop()
                .map_or_else(|| TreeNode::leaf(Vec::new()), |only| only.node);
        }
    }

    /// Visits the entries of a span in key order.
    pub fn visit<'t>(
        &'t self,
        span: KeySpan<'_>,
        visit: impl FnMut(&'t Key, &'t KeyIndex) -> ControlFlow<()>,
    ) {
        self.visit_at(span, i64::MIN, visit);
    }

    /// Visits the entries of a span in key order. Skips the nodes whose keys were all deleted up to
    /// a main revision, so that repeated deletions of a range do not examine its keys again.
    pub fn visit_at<'t>(
        &'t self,
        span: KeySpan<'_>,
        main: i64,
        mut visit: impl FnMut(&'t Key, &'t KeyIndex) -> ControlFlow<()>,
    ) {
        // The result only indicates an early stop, which the caller has requested.
        let _ = self.root.visit(span, main, &mut visit);
    }

    /// Visits the entries from a key on, or all entries, in key order. `visit` may change an entry
    /// only if the existence of the key at every readable revision stays the same.
    pub fn visit_mut(
        &mut self,
        from: Option<&Key>,
        mut visit: impl FnMut(&Key, &mut KeyIndex) -> ControlFlow<()>,
    ) {
        // The result only indicates an early stop, which the caller has requested.
        let _ = self.root.visit_mut(from, &mut visit);
    }

    /// Returns the number of keys of a span that existed at a main revision. Adds the entries that
    /// it examines to the budget. If they exceed it, the count stops and its result is too low.
    pub fn count(&self, span: KeySpan<'_>, main: i64, budget: &mut ReadBudget) -> u64 {
        self.root.count(span, main, budget)
    }

    /// Adds the entries that `visit_at` would visit to the budget, until they exceed it. Takes the
    /// time of one entry for each leaf.
    pub fn estimate_visit(&self, span: KeySpan<'_>, main: i64, budget: &mut ReadBudget) {
        self.root.estimate_visit(span, main, budget);
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        let mut keys = Vec::new();
        self.root.check(&mut keys);
        assert!(keys.is_sorted(), "the keys of the index do not ascend");
        assert_eq!(keys.len(), self.len, "the index has another length");
    }
}

impl TreeNode {
    fn leaf(entries: Vec<LeafEntry>) -> Self {
        let prints = Fingerprints::new(&entries);
        Self::Leaf(entries, prints)
    }

    fn branch(children: Vec<Child>) -> Self {
        let heads = KeyHeads::new(&children);
        Self::Branch(children, heads)
    }

    /// Reads the summary that a search needs first, which brings it into the cache.
    fn load(&self) -> u8 {
        match self {
            Self::Leaf(_, prints) => prints.load(),
            Self::Branch(_, heads) => heads.load(),
        }
    }

    /// Checks a node and adds its keys to `keys`. Returns its depth.
    fn check<'t>(&'t self, keys: &mut Vec<&'t [u8]>) -> usize {
        assert!(self.len() <= node_max(), "a node is too large");
        let children = match self {
            Self::Leaf(entries, prints) => {
                assert_eq!(*prints, Fingerprints::new(entries));
                keys.extend(entries.iter().map(|(key, _)| key.as_slice()));
                return 0;
            }
            Self::Branch(children, heads) => {
                assert_eq!(*heads, KeyHeads::new(children));
                children
            }
        };
        let mut depths = Vec::new();
        for child in children {
            let (before, first) = (keys.len(), child.first.as_slice());
            depths.push(child.node.check(keys));
            assert!(keys.len() > before, "a node is empty");
            assert!(first <= keys[before] && (before == 0 || keys[before - 1] < first));
            assert_eq!(child.summary.live_keys, child.node.live_keys());
        }
        assert!(depths.iter().all(|depth| *depth == depths[0]));
        depths[0] + 1
    }

    /// Changes an entry. Returns the result and the change of the number of existing keys.
    fn change<R>(
        &mut self,
        key: &[u8],
        at: i64,
        change: impl FnOnce(&mut KeyIndex) -> R,
    ) -> Option<(R, i64)> {
        match self {
            Self::Leaf(entries, prints) => {
                let position = prints.find(entries, key)?;
                let entry = &mut entries[position].1;
                let before = exists(entry);
                let output = change(entry);
                Some((output, exists(entry) - before))
            }
            Self::Branch(children, heads) => {
                let position = heads.find(children, key);
                let child = &mut children[position];
                let (output, live_delta) = child.node.change(key, at, change)?;
                child.summary.add(live_delta, at);
                Some((output, live_delta))
            }
        }
    }

    /// Changes or adds an entry. `last` is true if no node follows this one. New keys are then
    /// likely to arrive in order, so a split leaves the full node full.
    fn upsert<R>(
        &mut self,
        key: &[u8],
        at: i64,
        last: bool,
        change: impl FnOnce(&mut KeyIndex) -> R,
        make: impl FnOnce() -> KeyIndex,
    ) -> InsertResult<R> {
        match self {
            Self::Leaf(entries, prints) => match position_in_order(entries, prints, key, last) {
                Ok(position) => {
                    let entry = &mut entries[position].1;
                    let before = exists(entry);
                    let output = Some(change(entry));
                    let live_delta = exists(entry) - before;
                    InsertResult {
                        output,
                        live_delta,
                        right: None,
                    }
                }
                Err(position) => {
                    let entry = make();
                    let live_delta = exists(&entry);
                    let right = add(entries, position, (Key::from(key), entry), last);
                    if right.is_none() {
                        prints.insert(position, key);
                    }
                    let leaf = |it| Self::Leaf(it, prints.split(position, key, entries.len()));
                    let right = right.map(leaf);
                    InsertResult {
                        output: None,
                        live_delta,
                        right: right.map(|right| Child::new(right, at)),
                    }
                }
            },
            Self::Branch(children, heads) => {
                let position = child_in_order(children, heads, key, last);
                let is_last = last && position + 1 == children.len();
                let child = &mut children[position];
                if position == 0 && compare(key, child.first.as_slice()).is_lt() {
                    child.first = Key::from(key);
                }
                let mut entered = child.node.upsert(key, at, is_last, change, make);
                child.summary.add(entered.live_delta, at);
                if let Some(mut added) = entered.right.take() {
                    // The revision of the last change holds for both halves.
                    added.summary.changed = child.summary.changed;
                    child.summary.live_keys -= added.summary.live_keys;
                    let right = add(children, position + 1, added, last);
                    *heads = KeyHeads::new(children);
                    entered.right = right.map(|right| Child::new(Self::branch(right), at));
                }
                entered
            }
        }
    }

    /// Removes an entry. Returns true if it existed.
    fn remove(&mut self, key: &[u8]) -> bool {
        match self {
            Self::Leaf(entries, prints) => {
                let Some(position) = prints.find(entries, key) else {
                    return false;
                };
                prints.remove(position);
                let (_, entry) = entries.remove(position);
                assert_eq!(exists(&entry), 0, "the entry of a live key was removed");
                shrink_node(entries);
                true
            }
            Self::Branch(children, heads) => {
                let position = heads.find(children, key);
                let removed = children[position].node.remove(key);
                if removed && rebalance(children, position) {
                    *heads = KeyHeads::new(children);
                }
                removed
            }
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Leaf(entries, _) => entries.len(),
            Self::Branch(children, _) => children.len(),
        }
    }

    /// Appends the content of the next node, which has the same depth.
    fn join(&mut self, right: Self) {
        match (self, right) {
            (Self::Leaf(left, prints), Self::Leaf(right, right_prints)) => {
                prints.append(left.len(), &right_prints);
                left.extend(right);
            }
            (Self::Branch(left, heads), Self::Branch(right, _)) => {
                left.extend(right);
                *heads = KeyHeads::new(left);
            }
            (Self::Leaf(..), Self::Branch(..)) | (Self::Branch(..), Self::Leaf(..)) => {
                unreachable!("all leaves are equally deep")
            }
        }
    }

    fn visit<'t>(
        &'t self,
        span: KeySpan<'_>,
        main: i64,
        visit: &mut impl FnMut(&'t Key, &'t KeyIndex) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match self {
            Self::Leaf(entries, prints) => {
                let (start, end) = span.bounds_in(entries, prints);
                for group in entries[start..end].chunks(VISIT_ITEMS) {
                    // Loads the keys and the histories of the group in parallel.
                    for (key, entry) in group {
                        black_box((load(key.as_slice()), entry.load()));
                    }
                    for (key, entry) in group {
                        visit(key, entry)?;
                    }
                }
            }
            Self::Branch(children, heads) => {
                for (child, within) in span.divide(children, heads) {
                    if child.summary.may_have_keys(main) {
                        child.node.visit(within, main, visit)?;
                    }
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn estimate_visit(&self, span: KeySpan<'_>, main: i64, budget: &mut ReadBudget) {
        match self {
            Self::Leaf(entries, prints) => {
                let (start, end) = span.bounds_in(entries, prints);
                budget.used.keys += end - start;
            }
            Self::Branch(children, heads) => {
                for (child, within) in span.divide(children, heads) {
                    if child.summary.may_have_keys(main) && !budget.has_too_many_keys() {
                        child.node.estimate_visit(within, main, budget);
                    }
                }
            }
        }
    }

    fn visit_mut(
        &mut self,
        mut from: Option<&Key>,
        visit: &mut impl FnMut(&Key, &mut KeyIndex) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match self {
            Self::Leaf(entries, _) => {
                let before = |from| entries.partition_point(|(key, _)| key < from);
                let start = from.map_or(0, before);
                for (key, entry) in &mut entries[start..] {
                    visit(key, entry)?;
                }
            }
            Self::Branch(children, heads) => {
                let start = from.map_or(0, |from| heads.find(children, from.as_slice()));
                for child in &mut children[start..] {
                    // Later children are visited from their first key on, without a search.
                    child.node.visit_mut(from.take(), visit)?;
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn count(&self, span: KeySpan<'_>, main: i64, budget: &mut ReadBudget) -> u64 {
        match self {
            Self::Leaf(entries, prints) => {
                let (start, end) = span.bounds_in(entries, prints);
                budget.used.keys += end - start;
                let live_keys = entries[start..end]
                    .iter()
                    .filter(|(_, entry)| entry.at(main).is_some());
                live_keys.count() as u64
            }
            Self::Branch(children, heads) => {
                let mut count = 0;
                for (child, within) in span.divide(children, heads) {
                    if budget.has_too_many_keys() {
                        break;
                    }
                    let whole = within.from.is_none() && within.to.is_none();
                    let known = child.summary.changed <= main;
                    count += match whole && known {
                        true => child.summary.live_keys,
                        false => child.node.count(within, main, budget),
                    };
                }
                count
            }
        }
    }

    fn live_keys(&self) -> u64 {
        match self {
            Self::Leaf(entries, _) => {
                let live_keys = entries.iter().map(|(_, entry)| exists(entry));
                live_keys.sum::<i64>().unsigned_abs()
            }
            Self::Branch(children, _) => children.iter().map(|child| child.summary.live_keys).sum(),
        }
    }
}

impl Child {
    /// Creates a child from a node that is not empty. `changed` is the main revision of its last
    /// change.
    fn new(node: TreeNode, changed: i64) -> Self {
        let first = match &node {
            TreeNode::Leaf(entries, _) => entries[0].0.clone(),
            TreeNode::Branch(children, _) => children[0].first.clone(),
        };
        let live_keys = node.live_keys();
        Self {
            first,
            summary: NodeSummary { live_keys, changed },
            node,
        }
    }
}

impl KeySpan<'_> {
    /// Returns the range of entries of a leaf that the span covers.
    fn bounds_in(&self, entries: &[LeafEntry], prints: &Fingerprints) -> (usize, usize) {
        let before = |bound| {
            prints
                .search(entries, bound)
                .unwrap_or_else(|position| position)
        };
        let start = self.from.map_or(0, before);
        let end = self.to.map_or(entries.len(), before);
        (start, end.max(start))
    }

    /// Returns the children that the span covers, each with the bounds that can lie within it.
    fn divide<'c>(
        self,
        children: &'c [Child],
        heads: &KeyHeads,
    ) -> impl Iterator<Item = (&'c Child, Self)> {
        let first = self.from.map_or(0, |from| heads.find(children, from));
        let end = (self.to).map_or(children.len(), |to| heads.find(children, to) + 1);
        (first..end).map(move |position| {
            let from = self.from.filter(|_| position == first);
            let to = self.to.filter(|_| position + 1 == end);
            (&children[position], Self { from, to })
        })
    }
}

fn exists(entry: &KeyIndex) -> i64 {
    i64::from(entry.latest().is_some())
}

/// Returns the position of a key in a leaf, or else the position for its insertion. First compares
/// with the last entry at the end of the tree, because new keys are likely to arrive in order.
fn position_in_order(
    entries: &[LeafEntry],
    prints: &Fingerprints,
    key: &[u8],
    last: bool,
) -> Result<usize, usize> {
    match entries.last() {
        Some((end, _)) if last && compare(end.as_slice(), key).is_lt() => Err(entries.len()),
        Some(_) | None => prints.search(entries, key),
    }
}

/// Returns the position of the child whose key range contains the key. First compares with the last
/// child at the end of the tree.
fn child_in_order(children: &[Child], heads: &KeyHeads, key: &[u8], last: bool) -> usize {
    match children.last() {
        Some(end) if last && compare(end.first.as_slice(), key).is_le() => children.len() - 1,
        Some(_) | None => heads.find(children, key),
    }
}

/// Inserts an item. Returns the new right neighbour if the node was split.
fn add<T>(items: &mut Vec<T>, position: usize, item: T, last: bool) -> Option<Vec<T>> {
    let mut right = split(items, position, last);
    match (&mut right, position.checked_sub(items.len())) {
        (Some(right), Some(behind)) => right.insert(behind, item),
        (Some(_) | None, _) => items.insert(position, item),
    }
    right
}

/// Splits a full node before an insertion and returns the right half. Returns `None` if the node is
/// not full.
fn split<T>(items: &mut Vec<T>, position: usize, last: bool) -> Option<Vec<T>> {
    if items.len() < node_max() {
        return None;
    }
    let at = match (position == items.len(), last) {
        (true, true) => items.len(),
        // More keys may arrive in order here, but others follow this node.
        (true, false) => items.len() * 3 / 4,
        (false, _) => items.len() / 2,
    };
    let right = items.split_off(at);
    items.shrink_to_fit();
    Some(right)
}

/// Removes a child that became empty, or merges it with a neighbour if it is less than a quarter
/// full and both together are at most half full. Returns true if the children have changed.
fn rebalance(children: &mut Vec<Child>, position: usize) -> bool {
    let count = children.len();
    let len = children[position].node.len();
    if len == 0 {
        children.remove(position);
    } else if len < node_max() / 4 {
        let left = match position + 1 < children.len() {
            true => position,
            false => position.saturating_sub(1),
        };
        let merged_len = children[left..]
            .iter()
            .take(2)
            .map(|child| child.node.len());
        if left + 1 < children.len() && merged_len.sum::<usize>() <= node_max() / 2 {
            let right = children.remove(left + 1);
            let child = &mut children[left];
            child.node.join(right.node);
            child.summary.live_keys += right.summary.live_keys;
            child.summary.changed = child.summary.changed.max(right.summary.changed);
        }
    }
    shrink_node(children);
    children.len() < count
}

/// Releases unused capacity of a node.
fn shrink_node<T>(items: &mut Vec<T>) {
    if items.capacity() > 4 + 4 * items.len() {
        items.shrink_to(2 * items.len());
    }
}

#[cfg(test)]
mod tests;
