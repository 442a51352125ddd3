//! Log metadata without entry data: first and last entry, terms, hard state and snapshot record.
//! Decides which record may follow.
//!
//! Invariants: `commit <= last.index`, `snapshot record.index <= last.index`, and `terms` holds the
//! first index of each run of equal terms after `first`.

use std::{collections::BTreeMap, fmt};

use super::{Format, Record};
use crate::{
    kernel::{EntryId, LogIndex, Term},
    raft::{Amnesia, EntryKind, HardState, SnapshotMeta},
};

/// Metadata of a log.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Outline {
    first: EntryId,
    last: EntryId,
    terms: BTreeMap<LogIndex, Term>,
    hard_state: HardState,
    snapshot: Option<SnapshotMeta>,
    format: Format,
    amnesia: Option<Amnesia>,
}

/// Effect of a snapshot record on the log. It is stored, because a reader that begins at a later
/// segment cannot derive it for a snapshot record before its first entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SnapshotKind {
    /// The log contains the snapshot's last entry and is unchanged.
    WithinLog,
    /// The snapshot replaces the whole log.
    ReplacesLog,
}

/// Reason why a record cannot follow the earlier ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Contradiction {
    /// The entry's index is not consecutive.
    EntryGap { last: EntryId, entry: EntryId },
    /// The entry overwrites a committed one.
    CommittedOverwritten { committed: LogIndex, entry: EntryId },
    /// The entry has a lower term than the previous one.
    TermLower { before: EntryId, entry: EntryId },
    /// The term or commit index of the hard state decreases.
    HardStateBack { before: HardState, found: HardState },
    /// The vote changes within a term.
    VoteChanged { before: HardState, found: HardState },
    /// The hard state commits entries that the log does not contain.
    CommitBeyondEnd { last: EntryId, commit: LogIndex },
    /// The snapshot record is older than the previous one.
    SnapshotBack { before: EntryId, found: EntryId },
    /// The log does not contain the entry of the snapshot record, although the record does not
    /// replace the log.
    SnapshotOutside { last: EntryId, snapshot: EntryId },
    /// The snapshot record removes committed entries.
    SnapshotDropsCommitted { commit: LogIndex, snapshot: EntryId },
    /// The segment does not start after the last entry of the log.
    SegmentElsewhere { last: EntryId, previous: EntryId },
}

impl Outline {
    /// Returns the metadata of an empty log that begins after `previous`.
    pub fn new(previous: EntryId) -> Self {
        Self {
            first: previous,
            last: previous,
            ..Self::default()
        }
    }

    /// Adds a record, or returns the reason why it cannot follow.
    pub fn admit(&mut self, record: Record<'_>) -> Result<(), Contradiction> {
        match record {
            Record::Entry(entry) => {
                self.admit_entry(entry.id)?;
                if entry.kind == EntryKind::Auth {
                    self.admit_format(Format::Users);
                }
            }
            Record::HardState(hard_state) => self.admit_hard_state(hard_state)?,
            Record::Snapshot(snapshot) => {
                self.admit_snapshot(snapshot, self.snapshot_kind(snapshot))?
            }
            Record::Format(format) => self.admit_format(format),
            Record::Amnesia(hard_state, amnesia) => {
                self.admit_hard_state(hard_state)?;
                self.amnesia = amnesia;
            }
        }
        assert!(
            self.first.index <= self.last.index,
            "a log ends before it begins"
        );
        assert!(
            self.hard_state.commit <= self.last.index,
            "the log lost a committed entry"
        );
        Ok(())
    }

    /// Adds a snapshot record of the given kind, or returns the reason why it cannot follow.
    pub(super) fn admit_snapshot(
        &mut self,
        snapshot: &SnapshotMeta,
        kind: SnapshotKind,
    ) -> Result<(), Contradiction> {
        self.check_snapshot(snapshot.id)?;
        let commit = self.hard_state.commit;
        match kind {
            SnapshotKind::WithinLog
                if self.snapshot_kind(snapshot) == SnapshotKind::ReplacesLog =>
            {
                let (last, snapshot) = (self.last, snapshot.id);
                return Err(Contradiction::SnapshotOutside { last, snapshot });
            }
            SnapshotKind::WithinLog => (),
            SnapshotKind::ReplacesLog if snapshot.id.index <= commit => {
                let snapshot = snapshot.id;
                return Err(Contradiction::SnapshotDropsCommitted { commit, snapshot });
            }
            SnapshotKind::ReplacesLog => {
                self.first = snapshot.id;
                self.last = snapshot.id;
                self.terms.clear();
            }
        }
        self.snapshot = Some(snapshot.clone());
        Ok(())
    }

    /// Raises the required data format. It never decreases.
    pub(super) fn admit_format(&mut self, format: Format) {
        self.format = self.format.max(format);
    }

    /// Returns the effect of a new snapshot record on the log. A record before `first` does not
    /// change the log.
    pub(super) fn snapshot_kind(&self, snapshot: &SnapshotMeta) -> SnapshotKind {
        let older = snapshot.id.index < self.first.index;
        if older || self.term_at(snapshot.id.index) == Some(snapshot.id.term) {
            SnapshotKind::WithinLog
        } else {
            SnapshotKind::ReplacesLog
        }
    }

    /// Removes the terms up to `previous` if the log contains that entry.
    pub(super) fn begin_after(&mut self, previous: EntryId) {
        if previous.index > self.first.index && self.term_at(previous.index) == Some(previous.term)
        {
            let next = previous.index.next();
            let term = self.term_at(next);
            self.terms = self.terms.split_off(&next);
            if let Some(term) = term {
                self.terms.insert(next, term);
            }
            self.first = previous;
        }
    }

    /// Returns the entry before the first one.
    pub fn first(&self) -> EntryId {
        self.first
    }

    /// Returns the last entry, or `first` if the log is empty.
    pub fn last(&self) -> EntryId {
        self.last
    }

    /// Returns the latest hard state.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Returns the latest recorded amnesia.
    pub fn amnesia(&self) -> Option<Amnesia> {
        self.amnesia
    }

    /// Returns the highest data format recorded in the log.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Returns the latest snapshot record.
    pub fn snapshot(&self) -> Option<&SnapshotMeta> {
        self.snapshot.as_ref()
    }

    /// Returns the index of the latest snapshot record, or zero without one.
    pub fn snapshot_index(&self) -> LogIndex {
        self.snapshot
            .as_ref()
            .map_or(LogIndex::ZERO, |snapshot| snapshot.id.index)
    }

    /// Returns the term of an entry from `first` to `last`, or `None` outside this range.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index < self.first.index || index > self.last.index {
            return None;
        }
        match self.terms.range(..=index).next_back() {
            Some((_, term)) => Some(*term),
            None => Some(self.first.term),
        }
    }

    /// Raises term and commit index to values that the backend, the snapshot record or the entries
    /// prove.
    pub(super) fn raise(&mut self, term: Term, commit: LogIndex) {
        assert!(
            commit <= self.last.index,
            "the recovered commit index is beyond the log"
        );
        if term > self.hard_state.term {
            // A vote is durable before the reply is sent, so the member has not voted in that term.
            self.hard_state.term = term;
            self.hard_state.vote = None;
        }
        self.hard_state.commit = self.hard_state.commit.max(commit);
    }

    fn admit_entry(&mut self, entry: EntryId) -> Result<(), Contradiction> {
        let follows = self.last.index.next() == entry.index;
        if follows && entry.term == self.last.term && self.last.index > self.first.index {
            self.last = entry;
            return Ok(());
        }
        if entry.index > self.last.index.next() {
            let last = self.last;
            return Err(Contradiction::EntryGap { last, entry });
        }
        let committed = self.hard_state.commit.max(self.snapshot_index());
        if entry.index <= committed {
            return Err(Contradiction::CommittedOverwritten { committed, entry });
        }
        if entry.index <= self.first.index {
            // Raft overwrote entries that were in older, removed segments. The log contains all
            // entries after this one, and no earlier ones are needed.
            *self = Self {
                first: entry,
                last: entry,
                terms: BTreeMap::new(),
                hard_state: self.hard_state,
                snapshot: self.snapshot.take(),
                format: self.format,
                amnesia: self.amnesia,
            };
            return Ok(());
        }
        let before = entry.index.prev();
        let term = self
            .term_at(before)
            .expect("the index before lies in first..=last");
        if entry.term < term {
            let before = EntryId::new(term, before);
            return Err(Contradiction::TermLower { before, entry });
        }
        self.terms.split_off(&entry.index);
        if self.terms.is_empty() || term != entry.term {
            self.terms.insert(entry.index, entry.term);
        }
        self.last = entry;
        Ok(())
    }

    fn admit_hard_state(&mut self, found: &HardState) -> Result<(), Contradiction> {
        let (before, found) = (self.hard_state, *found);
        if found.term < before.term || found.commit < before.commit {
            return Err(Contradiction::HardStateBack { before, found });
        }
        if found.term == before.term && before.vote.is_some() && found.vote != before.vote {
            return Err(Contradiction::VoteChanged { before, found });
        }
        if found.commit > self.last.index {
            let (last, commit) = (self.last, found.commit);
            return Err(Contradiction::CommitBeyondEnd { last, commit });
        }
        self.hard_state = found;
        Ok(())
    }

    fn check_snapshot(&self, snapshot: EntryId) -> Result<(), Contradiction> {
        let Some(before) = self.snapshot.as_ref().map(|before| before.id) else {
            return Ok(());
        };
        let same_index = snapshot.index == before.index;
        if snapshot.index < before.index || (same_index && snapshot.term != before.term) {
            let found = snapshot;
            return Err(Contradiction::SnapshotBack { before, found });
        }
        Ok(())
    }
}

impl fmt::Display for Contradiction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |id: &EntryId| format!("{} of term {}", id.index, id.term);
        match self {
            Self::EntryGap { last, entry } => {
                write!(f, "entry {} follows entry {}", name(entry), name(last))
            }
            Self::CommittedOverwritten { committed, entry } => write!(
                f,
                "entry {} overwrites the log, which is committed up to {committed}",
                name(entry)
            ),
            Self::TermLower { before, entry } => write!(
                f,
                "entry {} has a lower term than entry {} before it",
                name(entry),
                name(before)
            ),
            Self::HardStateBack { before, found } => write!(
                f,
                "the hard state goes back from term {}, commit {} to term {}, commit {}",
                before.term, before.commit, found.term, found.commit
            ),
            Self::VoteChanged { found, .. } => {
                write!(f, "the vote changes within term {}", found.term)
            }
            Self::CommitBeyondEnd { last, commit } => {
                write!(f, "commit {commit} is beyond the last entry {}", name(last))
            }
            Self::SnapshotBack { before, found } => write!(
                f,
                "the snapshot record goes back from {} to {}",
                name(before),
                name(found)
            ),
            Self::SnapshotOutside { last, snapshot } => write!(
                f,
                "the snapshot record {} is not in the log, which ends with entry {}",
                name(snapshot),
                name(last)
            ),
            Self::SnapshotDropsCommitted { commit, snapshot } => write!(
                f,
                "the snapshot record {} replaces a log that is committed up to {commit}",
                name(snapshot)
            ),
            Self::SegmentElsewhere { last, previous } => write!(
                f,
                "the segment starts after entry {} where the log ends with entry {}",
                name(previous),
                name(last)
            ),
        }
    }
}
