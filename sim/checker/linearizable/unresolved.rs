//! Operations with unknown outcome that were called and may have taken effect, by kind and
//! equivalence class. Within a class, they are in the order of their calls.

use std::collections::BTreeMap;

use crate::OpEffect;

/// Operations with unknown outcome, by equivalence class.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct UnresolvedOperations {
    writes: BTreeMap<usize, Vec<usize>>,
    grants: BTreeMap<usize, Vec<usize>>,
    compactions: BTreeMap<usize, Vec<usize>>,
}

impl UnresolvedOperations {
    fn classes_mut(&mut self, kind: OpEffect) -> Option<&mut BTreeMap<usize, Vec<usize>>> {
        match kind {
            OpEffect::MaybeWrite => Some(&mut self.writes),
            OpEffect::MaybeGrant => Some(&mut self.grants),
            OpEffect::MaybeCompact => Some(&mut self.compactions),
            OpEffect::Aside
            | OpEffect::Read(_)
            | OpEffect::Write(_)
            | OpEffect::Grant(_)
            | OpEffect::Revoke(_)
            | OpEffect::Compact => None,
        }
    }

    /// Adds an operation that was called.
    pub(super) fn push(&mut self, kind: OpEffect, class: usize, op_index: usize) {
        let classes = self
            .classes_mut(kind)
            .expect("only unknown operations are pushed");
        classes.entry(class).or_default().push(op_index);
    }

    /// Removes an operation that has a place in every order.
    pub(super) fn remove(&mut self, kind: OpEffect, class: usize, op_index: usize) {
        let Some(classes) = self.classes_mut(kind) else {
            return;
        };
        let Some(equivalent) = classes.get_mut(&class) else {
            return;
        };
        equivalent.retain(|other| *other != op_index);
        if equivalent.is_empty() {
            classes.remove(&class);
        }
    }

    /// Returns the first write of each class that is not placed.
    pub(super) fn writes<'a>(&'a self, placed: &'a [usize]) -> impl Iterator<Item = usize> + 'a {
        first_unplaced(&self.writes, placed)
    }

    /// Returns the first grant of each class that is not placed.
    pub(super) fn grants<'a>(&'a self, placed: &'a [usize]) -> impl Iterator<Item = usize> + 'a {
        first_unplaced(&self.grants, placed)
    }

    /// Returns the first compaction of each class that is not placed.
    pub(super) fn compactions<'a>(
        &'a self,
        placed: &'a [usize],
    ) -> impl Iterator<Item = usize> + 'a {
        first_unplaced(&self.compactions, placed)
    }
}

fn first_unplaced<'a>(
    classes: &'a BTreeMap<usize, Vec<usize>>,
    placed: &'a [usize],
) -> impl Iterator<Item = usize> + 'a {
    let free = |op_index: &&usize| !placed.contains(op_index);
    let firsts = classes
        .values()
        .map(move |equivalent| equivalent.iter().find(free));
    firsts.flatten().copied()
}
