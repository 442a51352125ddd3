//! Stores every version of every key, for reads at old revisions.

use std::collections::BTreeMap;

use super::KeyRange;
use crate::history::*;

/// All changes, by revision and by key.
#[derive(Clone, Debug)]
pub struct Archive {
    /// First revision with a known state.
    first: i64,
    /// Events of each revision after the first, in order.
    log: Vec<Vec<WatchEvent>>,
    /// Versions of each key: the revision of the change and the pair, or `None` if it was deleted.
    keys: BTreeMap<Text, Vec<(i64, Option<KeyValue>)>>,
}

impl Archive {
    pub(crate) fn new(meta: &Meta) -> Archive {
        let mut keys: BTreeMap<Text, Vec<_>> = BTreeMap::new();
        for kv in &meta.kvs {
            keys.insert(kv.key.clone(), vec![(meta.revision, Some(kv.clone()))]);
        }
        Archive {
            first: meta.revision,
            log: Vec::new(),
            keys,
        }
    }

    pub(super) fn push(&mut self, revision: i64, events: Vec<WatchEvent>) {
        assert_eq!(revision, self.last() + 1, "revisions are consecutive");
        for event in &events {
            let after = match event.kind {
                EventKind::Put => Some(event.kv.clone()),
                EventKind::Delete => None,
            };
            let versions = self.keys.entry(event.kv.key.clone()).or_default();
            versions.push((revision, after));
        }
        self.log.push(events);
    }

    /// Appends the revisions of an archive that begins where this one ends.
    pub(crate) fn append(&mut self, later: Archive) {
        for (revision, events) in (later.first + 1..).zip(later.log) {
            self.push(revision, events);
        }
    }

    /// Keeps only the states from `first` to `last`, which must be in the archive.
    pub(crate) fn retain(&mut self, first: i64, last: i64) {
        assert!(self.first <= first && first <= last && last <= self.last());
        self.log.truncate((last - self.first) as usize);
        self.log.drain(..(first - self.first) as usize);
        self.first = first;
        self.keys.retain(|_, versions| {
            versions.truncate(versions.partition_point(|(since, _)| *since <= last));
            let old = versions.partition_point(|(since, _)| *since <= first);
            versions.drain(..old.saturating_sub(1));
            versions.iter().any(|(_, kv)| kv.is_some())
        });
    }

    /// Returns the first revision with a known state.
    pub fn first(&self) -> i64 {
        self.first
    }

    /// Returns the last revision.
    pub fn last(&self) -> i64 {
        self.first + self.log.len() as i64
    }

    /// Returns the events of a revision. Empty for revisions outside the archive.
    pub fn events_at(&self, revision: i64) -> &[WatchEvent] {
        let at = usize::try_from(revision - self.first - 1);
        at.ok()
            .and_then(|at| self.log.get(at))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns the pair of a key at a revision.
    pub fn key_at(&self, key: &Text, revision: i64) -> Option<&KeyValue> {
        let versions = self.keys.get(key)?;
        let until = versions.partition_point(|(since, _)| *since <= revision);
        versions.get(until.checked_sub(1)?)?.1.as_ref()
    }

    /// Returns the keys that were ever attached to a lease.
    pub fn keys_ever_attached(&self, lease: i64) -> Vec<Text> {
        let had = |versions: &[(i64, Option<KeyValue>)]| {
            let mut kvs = versions.iter().filter_map(|(_, kv)| kv.as_ref());
            kvs.any(|kv| kv.lease == lease)
        };
        let keys = self.keys.iter().filter(|(_, versions)| had(versions));
        keys.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the pairs of a range at a revision.
    pub fn range_at(&self, range: &KeyRange, revision: i64) -> Vec<KeyValue> {
        let keys = range.of(&self.keys);
        keys.filter_map(|(key, _)| self.key_at(key, revision).cloned())
            .collect()
    }
}
