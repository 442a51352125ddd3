//! Compares the tree with a standard library map under random histories.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::mvcc::{key_index::CompactionWalk, revision::Revision};

#[derive(Clone, Debug)]
enum TreeStep {
    Put(u8),
    Delete(u8),
    Compact,
    Count(u8, u8, u8),
}

fn step() -> impl Strategy<Value = TreeStep> {
    prop_oneof![
        6 => any::<u8>().prop_map(TreeStep::Put),
        5 => any::<u8>().prop_map(TreeStep::Delete),
        1 => Just(TreeStep::Compact),
        3 => any::<(u8, u8, u8)>().prop_map(|(from, to, back)| TreeStep::Count(from, to, back)),
    ]
}

#[derive(Default)]
struct TreeWithModel {
    tree: Tree,
    model: BTreeMap<u8, KeyIndex>,
    revision: i64,
    compacted: i64,
}

impl TreeWithModel {
    fn put(&mut self, key: u8) {
        self.revision += 1;
        let at = Revision::new(self.revision, 0);
        let created = || KeyIndex::created(at, 0, Default::default());
        let changed = self.tree.upsert(
            &[key],
            at.main,
            |entry| entry.put(at, 0, Default::default()),
            created,
        );
        assert_eq!(changed.is_some(), self.model.contains_key(&key));
        let entry = self.model.entry(key);
        entry
            .and_modify(|entry| {
                entry.put(at, 0, Default::default());
            })
            .or_insert_with(created);
    }

    fn delete(&mut self, key: u8) {
        let Some(entry) = self.model.get_mut(&key) else {
            return;
        };
        if entry.latest().is_some() {
            self.revision += 1;
            let at = Revision::new(self.revision, 0);
            entry.delete(at);
            let deleted = self.tree.change(&[key], at.main, |entry| entry.delete(at));
            assert!(deleted.is_some());
        }
    }

    /// Removes the deleted keys and makes older revisions unreadable.
    fn compact(&mut self) {
        self.revision += 1;
        self.compacted = self.revision;
        let mut emptied = Vec::new();
        let mut budget = usize::MAX;
        let walk = CompactionWalk {
            target: self.compacted,
            limit: self.compacted,
        };
        self.tree.visit_mut(None, |key, entry| {
            entry.compact(walk, &mut budget, |_| {});
            if entry.is_empty() {
                emptied.push(key.clone());
            }
            ControlFlow::Continue(())
        });
        for key in emptied {
            self.tree.remove(key.as_slice());
        }
        self.model.retain(|_, entry| entry.latest().is_some());
    }

    fn count(&self, from: u8, to: u8, back: u8) {
        let main = (self.revision - i64::from(back)).max(self.compacted);
        let model = self.model.iter();
        let live_keys =
            model.filter(|(key, entry)| (from..to).contains(*key) && entry.at(main).is_some());
        let span = KeySpan {
            from: Some(&[from]),
            to: Some(&[to]),
        };
        let to_the_end = KeySpan { to: None, ..span };
        if from < to {
            assert_eq!(
                self.tree.count(span, main, &mut { ReadBudget::UNLIMITED }),
                live_keys.count() as u64
            );
        }
        let model = self.model.range(from..);
        let live_keys = model.filter(|(_, entry)| entry.at(main).is_some()).count();
        assert_eq!(
            self.tree
                .count(to_the_end, main, &mut { ReadBudget::UNLIMITED }),
            live_keys as u64
        );
        let mut seen = Vec::new();
        self.tree.visit(span, |key, _| {
            seen.push(key.as_slice()[0]);
            ControlFlow::Continue(())
        });
        let model = self.model.keys().copied();
        let within = model.filter(|key| (from..to).contains(key));
        assert!(seen.into_iter().eq(within));
    }
}

proptest! {
    /// Goal: the entries, their order and the number of existing keys at any readable revision
    /// equal those of a standard map. Method: small nodes in tests, and compactions that empty them
    /// again.
    #[test]
    fn the_tree_equals_a_standard_map(steps in prop::collection::vec(step(), 0..400)) {
        let mut pair = TreeWithModel::default();
        for step in steps {
            match step {
                TreeStep::Put(key) => pair.put(key),
                TreeStep::Delete(key) => pair.delete(key),
                TreeStep::Compact => pair.compact(),
                TreeStep::Count(from, to, back) => pair.count(from, to, back),
            }
            pair.tree.check();
            prop_assert_eq!(pair.tree.len(), pair.model.len());
        }
        for key in 0..=u8::MAX {
            let found = pair.tree.get(&[key]).and_then(|(_, entry)| entry.latest());
            let model = pair.model.get(&key).and_then(KeyIndex::latest);
            prop_assert_eq!(found, model);
        }
    }

    /// Goal: each position of a leaf of full size is found. The other tests have small leaves.
    #[test]
    fn equal_fingerprints_are_found(bits: u64, wanted: u8, difference in 1..=u8::MAX) {
        let print = |at| if bits >> at & 1 == 1 { wanted } else { wanted ^ difference };
        let prints: [u8; 64] = std::array::from_fn(print);
        prop_assert_eq!(search::equal_bits(&prints, wanted), bits);
    }

    /// Goal: keys are found and ordered if they share prefixes and heads, end within either, or end
    /// in zeros like the padding of a head. Method: keys of runs of two bytes.
    #[test]
    fn keys_with_equal_heads_are_found(
        keys in prop::collection::vec(prop::collection::vec((0..2_u8, 1..18_usize), 1..5), 1..200),
    ) {
        let key = |runs: &Vec<(u8, usize)>| -> Vec<u8> {
            runs.iter().flat_map(|(byte, length)| vec![*byte; *length]).collect()
        };
        let keys: Vec<Vec<u8>> = keys.iter().map(key).collect();
        let (mut tree, mut model) = (Tree::default(), BTreeMap::new());
        for (key, main) in keys.iter().step_by(2).zip(1..) {
            let at = Revision::new(main, 0);
            let created = || KeyIndex::created(at, 0, Default::default());
            let changed = tree.upsert(key, main, |it| it.put(at, 0, Default::default()), created);
            prop_assert_eq!(changed.is_some(), model.insert(key, main).is_some());
        }
        tree.check();
        let all = tree.get_all(&keys.iter().map(Vec::as_slice).collect::<Vec<_>>());
        for (key, together) in keys.iter().zip(all) {
            let found = tree.get(key).and_then(|(_, entry)| entry.latest());
            prop_assert_eq!(found, together.and_then(KeyIndex::latest));
            prop_assert_eq!(found.map(|meta| meta.modified), model.get(key).copied());
            let span = KeySpan { from: Some(key), to: None };
            let later = model.keys().filter(|at| **at >= key).count();
            let mut budget = ReadBudget::UNLIMITED;
            prop_assert_eq!(tree.count(span, i64::MAX, &mut budget), later as u64);
        }
    }
}

/// Goal: keys inserted in order fill their nodes.
#[test]
fn keys_in_order_fill_the_leaves() {
    let mut tree = Tree::default();
    for number in 0..64_i64 {
        let at = Revision::new(number + 1, 0);
        let key = number.to_be_bytes();
        let again = tree.upsert(
            &key,
            at.main,
            |_| (),
            || KeyIndex::created(at, 0, Default::default()),
        );
        assert_eq!(again, None);
        tree.check();
    }
    let mut node = &tree.root;
    while let TreeNode::Branch(children, _) = node {
        assert_eq!(children.len(), NODE_MAX);
        node = &children[0].node;
    }
    assert_eq!(node.len(), NODE_MAX);
}

/// Goal: splits and joins do not hash the stored keys, which may be long. Method: leaves with the
/// fingerprints of other keys.
#[test]
fn splits_and_joins_move_the_fingerprints() {
    let created = || KeyIndex::created(Revision::new(1, 0), 0, Default::default());
    let entries = |keys: &[u8]| Vec::from_iter(keys.chunks(1).map(|it| (Key::from(it), created())));
    let prints = |keys: &[u8]| Fingerprints::new(&entries(keys));
    let has_prints = |node: &TreeNode, keys: &[u8]| match node {
        TreeNode::Leaf(_, own) => *own == prints(keys),
        TreeNode::Branch(..) => false,
    };
    let mut left = TreeNode::Leaf(entries(b"bcde"), prints(b"BCDE"));
    let inserted = left.upsert(b"a", 1, false, |_| (), created);
    let mut right = inserted.right.unwrap().node;
    assert!(has_prints(&left, b"aBC") && has_prints(&right, b"DE"));
    right.join(TreeNode::Leaf(entries(b"fg"), prints(b"FG")));
    assert!(has_prints(&right, b"DEFG"));
}
