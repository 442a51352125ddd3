//! Keeps the index entries that the latest revisions have replaced.
//!
//! A write has the earlier entry of its key at hand. Watches need it shortly afterwards for the
//! previous value, and would otherwise search the index again.
//!
//! Invariant: the list has one item for each revision up to `last`, without a gap.

use std::collections::VecDeque;

use super::{key_index::KeyMeta, revision::Revision};

/// Number of revisions that are kept. Events wait for at most 5 ms, in which fewer are written.
const REVISIONS_MAX: usize = if cfg!(test) { 4 } else { 1024 };

/// Replaced entries of the latest revisions.
#[derive(Default, Debug)]
pub(super) struct ReplacedEntries {
    /// `None` for a revision that has created its key, or that has several changes.
    entries: VecDeque<Option<KeyMeta>>,
    /// Main revision of the last item.
    last: i64,
}

impl ReplacedEntries {
    /// Records the change at a revision, with the entry that its key had before.
    pub fn push(&mut self, at: Revision, replaced: Option<KeyMeta>) {
        if at.main == self.last {
            self.entries.pop_back();
        } else if at.main != self.last + 1 {
            self.entries.clear();
        } else if self.entries.len() == REVISIONS_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back(replaced.filter(|_| at.sub == 0));
        self.last = at.main;
    }

    /// Returns the entry that the only change of a revision has replaced, if it is kept.
    pub fn get(&self, main: i64) -> Option<KeyMeta> {
        let age = usize::try_from(self.last - main).ok()?;
        *self.entries.iter().nth_back(age)?
    }
}
