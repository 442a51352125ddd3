//! History of one key: its revisions, divided into generations. A generation begins with the put
//! that creates the key and ends with a tombstone.
//!
//! A key with a single put, by far the most common case, is stored inline in 24 bytes. All others
//! have an ordered list of changes and a second list with the beginnings of the generations.
//!
//! Invariants:
//! - Revisions of changes strictly increase. There is at least one change, except between a
//!   compaction that removed all changes and the removal of the key from the index.
//! - A tombstone is the last change of its generation. The change after it begins the next one.
//! - The metadata after the last change is stored separately, because most reads need only that.

use std::{collections::VecDeque, num::NonZeroU32};

use super::{
    revision::{RecordKey, Revision},
    value_size::ValueSize,
};
pub use crate::kernel::reads::KeyMeta;

const _: () = assert!(size_of::<KeyIndex>() == 24);
const _: () = assert!(size_of::<KeyChange>() == 16);

/// Changes of one key with the metadata after each.
pub(super) type Dump = Vec<(RecordKey, Option<(KeyMeta, ValueSize)>)>;

/// Parameters of a compaction walk. It removes the records that a compaction at `target` does not
/// keep, up to the revision `limit`.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompactionWalk {
    pub target: i64,
    pub limit: i64,
}

/// History of one key.
#[derive(Clone, Debug)]
pub(super) enum KeyIndex {
    /// Single put. One whose sub-revision or version does not fit is stored as `Many`.
    One {
        main: i64,
        created: i64,
        sub_revision: PutSubRevision,
        version: NonZeroU32,
        size: ValueSize,
    },
    /// Any other history.
    Many(Box<KeyHistory>),
}

/// History stored as lists.
#[derive(Clone, Default, Debug)]
pub(super) struct KeyHistory {
    /// Metadata after the last change. `None` if the key is deleted or there is no change.
    latest: Option<KeyMeta>,
    /// Copy of the last change. Meaningless if there is no change.
    last: KeyChange,
    changes: VecDeque<KeyChange>,
    /// Number of changes removed by compactions. The position of a change is `dropped` plus its
    /// index in `changes` and never changes.
    dropped: u64,
    /// Generations in order of their start positions. The first one contains `changes[0]` and may
    /// begin before it.
    generations: VecDeque<Generation>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct KeyChange {
    main: i64,
    sub: u32,
    tombstone: bool,
    has_lease: bool,
    size: ValueSize,
}

/// Sub-revision of a put. The lowest bit is set if the put has a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct PutSubRevision(u16);

#[derive(Clone, Copy, Debug)]
struct Generation {
    start: u64,
    created: i64,
    /// Version of the put at `start`.
    version: i64,
}

/// Metadata of a stored put.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestoredPut {
    /// Create revision of the record.
    pub created: i64,
    /// Version in the record.
    pub version: i64,
    /// Whether the record has a lease.
    pub has_lease: bool,
    /// Size of its value.
    pub size: ValueSize,
}

impl PutSubRevision {
    /// Returns `None` for a sub-revision that does not fit into 15 bits.
    fn new(sub: u32, has_lease: bool) -> Option<Self> {
        let doubled = u16::try_from(sub).ok()?.checked_mul(2)?;
        Some(Self(doubled | u16::from(has_lease)))
    }

    fn sub(self) -> u32 {
        u32::from(self.0 >> 1)
    }

    fn has_lease(self) -> bool {
        self.0 & 1 == 1
    }
}

impl KeyMeta {
    /// Returns the revision of the last put.
    pub fn revision(&self) -> Revision {
        Revision::new(self.modified, self.sub)
    }
}

impl KeyIndex {
    /// Returns the history of a key created at a revision. Lease 0 means no lease.
    pub fn created(at: Revision, lease: i64, size: ValueSize) -> Self {
        let put = RestoredPut {
            created: at.main,
            version: 1,
            has_lease: lease != 0,
            size,
        };
        Self::restored(at, Some(put))
    }

    /// Returns a history that begins with a stored record. `None` is a tombstone.
    pub fn restored(at: Revision, put: Option<RestoredPut>) -> Self {
        if let Some(put) = put
            && let Some(sub_revision) = PutSubRevision::new(at.sub, put.has_lease)
            && let Ok(version) = u32::try_from(put.version)
            && let Some(version) = NonZeroU32::new(version)
        {
            return Self::One {
                main: at.main,
                created: put.created,
                sub_revision,
                version,
                size: put.size,
            };
        }
        let mut history = KeyHistory::default();
        let (created, version) = put.map_or((0, 0), |put| (put.created, put.version));
        history.generations.push_back(Generation {
            start: 0,
            created,
            version,
        });
        history.add(match put {
            Some(put) => KeyChange::put(at, put.has_lease, put.size),
            None => KeyChange::tombstone(at),
        });
        Self::Many(Box::new(history))
    }

    /// Returns the metadata at a main revision, or `None` if the key did not exist.
    #[inline]
    pub fn at(&self, main: i64) -> Option<KeyMeta> {
        match self {
            Self::One { main: at, .. } => (*at <= main).then(|| self.latest()).flatten(),
            Self::Many(history) if history.last.main <= main => history.latest,
            Self::Many(history) => history.meta(history.count_up_to(main).checked_sub(1)?),
        }
    }

    /// Returns the size of the value at a main revision at which the key existed.
    pub fn value_bytes(&self, main: i64) -> usize {
        match self {
            Self::One { size, .. } => size.bytes(),
            Self::Many(history) if history.last.main <= main => history.last.size.bytes(),
            Self::Many(history) => history.changes[history.count_up_to(main) - 1].size.bytes(),
        }
    }

    /// Reads the fields that `at` needs first, which brings them into the cache.
    #[inline]
    pub fn load(&self) -> i64 {
        match self {
            Self::One { .. } => 0,
            Self::Many(history) => history.last.main ^ history.latest.map_or(0, |meta| meta.create),
        }
    }

    /// Reads the end of the list of changes, which brings it into the cache.
    #[inline]
    pub fn load_last_change(&self) -> i64 {
        match self {
            Self::One { .. } => 0,
            Self::Many(history) => history.changes.back().map_or(0, |change| change.main),
        }
    }

    /// Returns the current metadata, or `None` if the key is deleted.
    #[inline]
    pub fn latest(&self) -> Option<KeyMeta> {
        match self {
            Self::One {
                main,
                created,
                sub_revision,
                version,
                ..
            } => Some(KeyMeta {
                create: *created,
                modified: *main,
                sub: sub_revision.sub(),
                version: i64::from(version.get()),
                has_lease: sub_revision.has_lease(),
            }),
            Self::Many(history) => history.latest,
        }
    }

    /// Adds a put and returns the new metadata of the key. Lease 0 means no lease.
    pub fn put(&mut self, at: Revision, lease: i64, size: ValueSize) -> KeyMeta {
        self.push(KeyChange::put(at, lease != 0, size));
        self.latest().expect("a key that was just put exists")
    }

    /// Adds a tombstone. The key must exist. Returns its earlier metadata.
    pub fn delete(&mut self, at: Revision) -> KeyMeta {
        let replaced = self.latest().expect("a tombstone needs an existing key");
        self.push(KeyChange::tombstone(at));
        replaced
    }

    /// Adds a stored record. Returns false if it is not newer than all earlier ones or contradicts
    /// them.
    pub fn restore(&mut self, at: Revision, put: Option<RestoredPut>) -> bool {
        if at <= self.last_revision() {
            return false;
        }
        match put {
            Some(put) => {
                self.push(KeyChange::put(at, put.has_lease, put.size));
                let now = self.latest().expect("a key that was just put exists");
                (now.create, now.version) == (put.created, put.version)
            }
            // Consecutive tombstones are never written, but they do not contradict each other.
            None => {
                self.push(KeyChange::tombstone(at));
                true
            }
        }
    }

    /// Removes the records selected by a compaction walk, oldest first, until `budget` is used up.
    /// Returns true if none of them are left.
    ///
    /// A compaction keeps every record of its target revision, including tombstones, because a
    /// watch may start there. Of the older records it keeps only the last one, unless that is a
    /// tombstone or the key changed at the target revision.
    pub fn compact(
        &mut self,
        walk: CompactionWalk,
        budget: &mut usize,
        mut remove: impl FnMut(RecordKey),
    ) -> bool {
        let Self::Many(history) = self else {
            return true;
        };
        let mut obsolete = history
            .obsolete(walk.target)
            .min(history.count_up_to(walk.limit));
        while obsolete > 0 && *budget > 0 {
            remove(history.pop_front());
            obsolete -= 1;
            *budget -= 1;
        }
        if obsolete == 0 {
            self.shrink();
        }
        obsolete == 0
    }

    /// Returns true if a compaction at `target` keeps the record of this revision.
    pub fn keeps(&self, at: Revision, target: i64) -> bool {
        at.main >= target || self.at(target).is_some_and(|kept| kept.revision() == at)
    }

    /// Returns true if a compaction removed all changes.
    pub fn is_empty(&self) -> bool {
        match self {
            Self::One { .. } => false,
            Self::Many(history) => history.changes.is_empty(),
        }
    }

    fn last_revision(&self) -> Revision {
        match self {
            Self::One {
                main, sub_revision, ..
            } => Revision::new(*main, sub_revision.sub()),
            Self::Many(history) if history.changes.is_empty() => Revision::default(),
            Self::Many(history) => history.last.revision(),
        }
    }

    fn push(&mut self, change: KeyChange) {
        assert!(
            change.revision() > self.last_revision(),
            "a key's revisions rise"
        );
        if let Self::One {
            main,
            created,
            sub_revision,
            version,
            size,
        } = *self
        {
            let mut history = KeyHistory::default();
            // Most keys are never created again, and a deletion of many keys takes this path.
            history.generations.reserve_exact(1);
            history.changes.reserve_exact(2);
            history.generations.push_back(Generation {
                start: 0,
                created,
                version: i64::from(version.get()),
            });
            let at = Revision::new(main, sub_revision.sub());
            history.add(KeyChange::put(at, sub_revision.has_lease(), size));
            *self = Self::Many(Box::new(history));
        }
        let Self::Many(history) = self else {
            unreachable!("a single put was just turned into a history");
        };
        history.push(change);
    }

    /// Reduces memory usage after a compaction.
    fn shrink(&mut self) {
        let Self::Many(history) = self else {
            return;
        };
        if history.changes.len() == 1
            && let Some(meta) = history.meta(0)
        {
            let put = RestoredPut {
                created: meta.create,
                version: meta.version,
                has_lease: meta.has_lease,
                size: history.changes[0].size,
            };
            *self = Self::restored(meta.revision(), Some(put));
            return;
        }
        shrink_if_sparse(&mut history.changes);
        shrink_if_sparse(&mut history.generations);
    }

    /// Returns every change with the metadata after it.
    pub fn dump(&self) -> Dump {
        match self {
            Self::One { size, .. } => {
                let meta = self.latest().expect("a single put exists");
                vec![(RecordKey::put(meta.revision()), Some((meta, *size)))]
            }
            Self::Many(history) => history
                .changes
                .iter()
                .enumerate()
                .map(|(i, change)| (change.record_key(), history.meta(i).zip(Some(change.size))))
                .collect(),
        }
    }
}

impl KeyChange {
    fn put(at: Revision, has_lease: bool, size: ValueSize) -> Self {
        Self {
            main: at.main,
            sub: at.sub,
            tombstone: false,
            has_lease,
            size,
        }
    }

    fn tombstone(at: Revision) -> Self {
        Self {
            tombstone: true,
            ..Self::put(at, false, ValueSize::default())
        }
    }

    fn revision(&self) -> Revision {
        Revision::new(self.main, self.sub)
    }

    fn record_key(&self) -> RecordKey {
        RecordKey {
            revision: self.revision(),
            tombstone: self.tombstone,
        }
    }
}

impl KeyHistory {
    /// Returns the number of changes up to a main revision.
    fn count_up_to(&self, main: i64) -> usize {
        let is_up_to = |change: &KeyChange| change.main <= main;
        // The previous value of a new event is the last change but one.
        match self.changes.iter().rev().take(2).position(is_up_to) {
            Some(later) => self.changes.len() - later,
            None => self.changes.partition_point(is_up_to),
        }
    }

    /// Returns the metadata after a change, or `None` if it is a tombstone.
    fn meta(&self, sub_revision: usize) -> Option<KeyMeta> {
        let change = self.changes.get(sub_revision)?;
        if change.tombstone {
            return None;
        }
        let position = self.dropped + sub_revision as u64;
        let count = self
            .generations
            .partition_point(|generation| generation.start <= position);
        let generation = &self.generations[count - 1];
        let steps = position - generation.start;
        Some(KeyMeta {
            create: generation.created,
            modified: change.main,
            sub: change.sub,
            version: generation.version + steps as i64,
            has_lease: change.has_lease,
        })
    }

    fn push(&mut self, change: KeyChange) {
        if self.latest.is_none() {
            let (created, version) = match change.tombstone {
                true => (0, 0),
                false => (change.main, 1),
            };
            self.generations.push_back(Generation {
                start: self.dropped + self.changes.len() as u64,
                created,
                version,
            });
        }
        self.add(change);
    }

    /// Adds a change to the last generation.
    fn add(&mut self, change: KeyChange) {
        self.changes.push_back(change);
        self.latest = match self.latest {
            _ if change.tombstone => None,
            // Derived from the previous metadata, which avoids a lookup in the lists.
            Some(before) => Some(KeyMeta {
                create: before.create,
                modified: change.main,
                sub: change.sub,
                version: before.version + 1,
                has_lease: change.has_lease,
            }),
            None => self.meta(self.changes.len() - 1),
        };
        self.last = change;
    }

    /// Returns the number of changes that a compaction removes, counted from the oldest.
    fn obsolete(&self, target: i64) -> usize {
        let older = self.changes.partition_point(|change| change.main < target);
        let next = self
            .changes
            .get(older)
            .filter(|change| change.main == target);
        let superseded = next.is_some();
        match older.checked_sub(1) {
            Some(last) if !superseded && !self.changes[last].tombstone => last,
            Some(_) | None => older,
        }
    }

    fn pop_front(&mut self) -> RecordKey {
        let change = self
            .changes
            .pop_front()
            .expect("only counted changes are dropped");
        self.dropped += 1;
        if self.changes.is_empty() {
            self.latest = None;
        }
        if self
            .generations
            .get(1)
            .is_some_and(|next| next.start <= self.dropped)
        {
            self.generations.pop_front();
        }
        change.record_key()
    }
}

/// Frees memory of a list that uses less than a quarter of its capacity.
pub(super) fn shrink_if_sparse<T>(list: &mut VecDeque<T>) {
    if list.capacity() > 8 + 4 * list.len() {
        list.shrink_to(2 * list.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compaction_frees_the_memory_of_generations() {
        let size = ValueSize::default();
        let mut key = KeyIndex::created(Revision::new(1, 0), 0, size);
        for round in 1..=500 {
            key.delete(Revision::new(2 * round, 0));
            key.put(Revision::new(2 * round + 1, 0), 0, size);
        }
        let (target, limit, mut budget) = (999, 999, usize::MAX);
        assert!(key.compact(CompactionWalk { target, limit }, &mut budget, |_| {}));
        let KeyIndex::Many(history) = key else {
            panic!("three changes remain");
        };
        assert!(history.generations.capacity() <= 16);
    }
}
