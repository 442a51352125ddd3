//! The actor that compares state hashes between members. Equal log indexes must have equal hashes.
//!
//! The hash covers the positions, results and changes of all applied entries. It is stored in the
//! same write batch as their effects, so it survives restarts and is part of every snapshot.
//! Comparing hashes does not read the store.
//!
//! At every tick, a member sends the hash at its last applied index to the others. Members that
//! have applied that index compare it with their own. On a difference, both members broadcast their
//! hash at that index, so that all can count the votes. A member whose hash differs from that of a
//! majority of the voters is corrupt and halts for a repair. If all voters have reported and no
//! hash has a majority, all members refuse to serve and raise the CORRUPT alarm, which survives a
//! restart.
//!
//! Inputs: `IntegrityInput`. Timers: none, consensus sends the ticks.
//! Invariants: a member found corrupt stays so until it restarts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::mail::{FrontendInput, IntegrityInput, Mail, MaintenanceInput, PeersInput};
use crate::kernel::{
    Context, DiskError, DiskErrorKind, Effect, LogIndex, MemberId,
    effect::{Caller, LogLevel, LogLine},
};
use crate::{mutant, raft::ConfState};

/// Maximum number of past indexes whose hashes are kept.
const HASH_HISTORY_MAX: usize = 16_384;
/// Maximum number of indexes with pending reports: indexes under dispute, and indexes that this
/// member has not applied.
const PENDING_INDEXES_MAX: usize = 1024;
/// Part of the fault of a member whose state differs. No check of its files finds that again.
pub const STATE_DIFFERS: &str = "differs from the majority's";

/// The actor that compares state hashes.
#[derive(Debug)]
pub struct Integrity {
    member: MemberId,
    voters: BTreeSet<MemberId>,
    /// Hashes of consecutive indexes, the last one at `last`.
    hashes: VecDeque<u64>,
    last: LogIndex,
    last_broadcast: LogIndex,
    /// Reports at indexes this member has not applied, and at indexes under dispute.
    reports: BTreeMap<LogIndex, BTreeMap<MemberId, u64>>,
    /// Indexes whose own hash was broadcast after a difference. They outlast evicted reports, or
    /// two members could answer each other's broadcasts endlessly.
    disputed: BTreeSet<LogIndex>,
    corrupt: bool,
}

impl Integrity {
    /// Creates the actor at the given applied index and hash.
    pub fn new(member: MemberId, voters: BTreeSet<MemberId>, last: LogIndex, hash: u64) -> Self {
        Self {
            member,
            voters,
            hashes: VecDeque::from([hash]),
            last,
            last_broadcast: last,
            reports: BTreeMap::new(),
            disputed: BTreeSet::new(),
            corrupt: false,
        }
    }

    /// Returns true if exactly the voters of this configuration count.
    pub(super) fn has_voters(&self, conf: &ConfState) -> bool {
        self.voters
            .iter()
            .eq(conf.voters.union(&conf.voters_outgoing))
    }

    /// Returns the members whose reports count.
    pub(super) fn voters(&self) -> &BTreeSet<MemberId> {
        &self.voters
    }

    /// Returns the last applied index and its hash.
    pub(super) fn newest(&self) -> (LogIndex, Option<u64>) {
        (self.last, self.hashes.back().copied())
    }

    /// Handles one input.
    pub fn on_input(&mut self, input: IntegrityInput, cx: &mut Context<'_, Mail>) {
        match input {
            IntegrityInput::Applied { index, hashes } => self.on_applied(index, hashes, cx),
            IntegrityInput::Report { from, index, hash } => self.on_report(from, index, hash, cx),
            IntegrityInput::Voters(conf) => {
                self.voters = conf.voters.union(&conf.voters_outgoing).copied().collect();
                // An earlier report may describe a state that a repair has replaced, and other
                // voters may give it another weight. A lasting difference shows in later hashes.
                self.reports = self.reports.split_off(&self.last);
                self.disputed = self.disputed.split_off(&self.last);
            }
            IntegrityInput::Installed { index, hash } => {
                self.hashes
                    .retain(|_| mutant!("hashes-of-before-an-image-stay"));
                self.hashes.push_back(hash);
                self.last = index;
                self.reports = self.reports.split_off(&index);
            }
            IntegrityInput::Tick => self.on_tick(cx),
        }
    }

    fn on_applied(&mut self, index: LogIndex, hashes: Vec<u64>, cx: &mut Context<'_, Mail>) {
        self.hashes.extend(hashes);
        self.last = index;
        while self.hashes.len() > crate::bound!("integrity hashes", HASH_HISTORY_MAX) {
            self.hashes.pop_front();
        }
        let due: Vec<_> = self
            .reports
            .range(..=index)
            .map(|(index, _)| *index)
            .collect();
        for index in due {
            self.compare(index, cx);
        }
        while (self.disputed.first()).is_some_and(|first| self.hash_at(*first).is_none()) {
            self.disputed.pop_first();
        }
    }

    fn on_tick(&mut self, cx: &mut Context<'_, Mail>) {
        if self.last_broadcast < self.last {
            self.last_broadcast = self.last;
            let hash = *self
                .hashes
                .back()
                .expect("the hash of the last index is kept");
            cx.send(Mail::Peers(PeersInput::StateHash {
                index: self.last,
                hash,
            }));
        }
    }

    fn on_report(
        &mut self,
        from: MemberId,
        index: LogIndex,
        hash: u64,
        cx: &mut Context<'_, Mail>,
    ) {
        if !self.voters.contains(&from) {
            return;
        }
        if self.reports.len() >= crate::bound!("integrity reports", PENDING_INDEXES_MAX)
            && !self.reports.contains_key(&index)
        {
            self.reports.pop_first();
        }
        self.reports.entry(index).or_default().insert(from, hash);
        if index <= self.last {
            self.compare(index, cx);
        }
    }

    fn hash_at(&self, index: LogIndex) -> Option<u64> {
        let back = usize::try_from(index.distance_to(self.last)).ok()?;
        self.hashes
            .get(self.hashes.len().checked_sub(back + 1)?)
            .copied()
    }

    fn compare(&mut self, index: LogIndex, cx: &mut Context<'_, Mail>) {
        let Some(own_hash) = self.hash_at(index) else {
            self.reports.remove(&index);
            return;
        };
        let Some(reports) = self.reports.get(&index) else {
            return;
        };
        if reports.values().all(|hash| *hash == own_hash) {
            // An undisputed index is settled by one match. A disputed one is settled once all
            // voters agree.
            let others = self.voters.iter().filter(|voter| **voter != self.member);
            if !self.disputed.contains(&index) || others.clone().all(|v| reports.contains_key(v)) {
                self.reports.remove(&index);
                self.disputed.remove(&index);
            }
            return;
        }
        if self.disputed.insert(index) {
            cx.send(Mail::Peers(PeersInput::StateHash {
                index,
                hash: own_hash,
            }));
            log(
                cx,
                LogLevel::Warn,
                "state hashes differ between members",
                index,
                own_hash,
            );
        }
        self.count_votes(index, own_hash, cx);
    }

    fn count_votes(&mut self, index: LogIndex, own_hash: u64, cx: &mut Context<'_, Mail>) {
        let mut votes = self.reports.get(&index).cloned().unwrap_or_default();
        votes.insert(self.member, own_hash);
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        for (member, hash) in &votes {
            if self.voters.contains(member) {
                *counts.entry(*hash).or_default() += 1;
            }
        }
        let majority = self.voters.len() / 2 + 1;
        let majority_hash = counts
            .iter()
            .find(|(_, count)| **count >= majority)
            .map(|(hash, _)| *hash);
        let all_reported = self.voters.iter().all(|voter| votes.contains_key(voter));
        let is_divergent = match majority_hash {
            Some(hash) => hash != own_hash && !mutant!("outvoted-member-serves"),
            None => all_reported,
        };
        if is_divergent && !self.corrupt {
            self.corrupt = true;
            if majority_hash.is_some() {
                let detail = format!("the state at index {index} {STATE_DIFFERS}");
                let error = DiskError::new(DiskErrorKind::Corrupt, detail);
                return cx.emit(Effect::Halt(error.into()));
            }
            let message = "the states of the members differ, and none has a majority; this member \
                           refuses to serve: restore the cluster from a backup";
            log(cx, LogLevel::Error, message, index, own_hash);
            cx.send(Mail::Frontend(FrontendInput::Corrupt));
            cx.send(Mail::Maintenance(MaintenanceInput::Divided));
        }
    }

    /// Returns true if the state of this member was found to differ.
    pub fn is_corrupt(&self) -> bool {
        self.corrupt
    }

    /// Returns true if the newest hash is sent, and all earlier reports are settled.
    pub(super) fn is_idle(&self) -> bool {
        self.last_broadcast == self.last
            && self.disputed.is_empty()
            && self.reports.keys().all(|index| *index == self.last)
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        assert!(
            (1..=crate::bound!("integrity hashes", HASH_HISTORY_MAX)).contains(&self.hashes.len()),
            "the history of hashes is empty or too long"
        );
        assert!(
            self.reports.len() <= crate::bound!("integrity reports", PENDING_INDEXES_MAX),
            "too many indexes have reports"
        );
        assert!(
            self.last_broadcast <= self.last,
            "a hash was sent before its entry was applied"
        );
        assert!(
            self.disputed.last().is_none_or(|index| *index <= self.last),
            "an index is disputed before it is applied"
        );
        // A report at `last` itself may have waited for the snapshot that was just installed.
        let mut applied = self.reports.range(..self.last);
        assert!(
            applied.all(|(index, _)| self.disputed.contains(index)),
            "a report at an applied index was not compared"
        );
    }
}

#[track_caller]
fn log(cx: &mut Context<'_, Mail>, level: LogLevel, message: &str, index: LogIndex, hash: u64) {
    cx.emit(Effect::Log(LogLine {
        level,
        caller: Caller::here(),
        message: message.to_owned(),
        fields: vec![
            ("index", index.to_string()),
            ("hash", format!("{hash:016x}")),
        ],
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::{Instant, Outbox};

    /// Goal: the hash of a member before its repair does not count after the removal of a voter,
    /// and a new difference does.
    #[test]
    fn a_change_of_voters_ends_earlier_disputes() {
        let voters = |last: u64| (1..=last).map(MemberId::new).collect::<BTreeSet<_>>();
        let mut integrity = Integrity::new(MemberId::new(1), voters(3), LogIndex::new(1), 10);
        let mut is_corrupt_after = |input: IntegrityInput| {
            Outbox::of(Instant::ZERO, |cx| integrity.on_input(input, cx));
            integrity.check();
            integrity.is_corrupt()
        };
        let report = |from: u64, index: u64, hash: u64| IntegrityInput::Report {
            from: MemberId::new(from),
            index: LogIndex::new(index),
            hash,
        };
        let applied = |index: u64| IntegrityInput::Applied {
            index: LogIndex::new(index),
            hashes: vec![10 * index],
        };
        let removal = IntegrityInput::Voters(ConfState {
            voters: voters(2),
            ..ConfState::default()
        });
        let (damaged, healthy) = (report(2, 1, 11), report(3, 1, 10));
        for input in [damaged, healthy, applied(2), removal, applied(3)] {
            assert!(!is_corrupt_after(input));
        }
        assert!(is_corrupt_after(report(2, 3, 31)));
    }

    /// Goal: disputes that an absent voter leaves open do not collect without a limit.
    #[test]
    fn a_dispute_ends_with_the_hash_of_its_index() {
        let voters = (1..=3).map(MemberId::new).collect();
        let mut integrity = Integrity::new(MemberId::new(1), voters, LogIndex::new(1), 10);
        let report = IntegrityInput::Report {
            from: MemberId::new(2),
            index: LogIndex::new(1),
            hash: 11,
        };
        let applied = IntegrityInput::Applied {
            index: LogIndex::new(1 + HASH_HISTORY_MAX as u64),
            hashes: vec![20; HASH_HISTORY_MAX],
        };
        for (input, disputes) in [(report, 1), (applied, 0)] {
            Outbox::of(Instant::ZERO, |cx| integrity.on_input(input, cx));
            integrity.check();
            assert_eq!(integrity.disputed.len(), disputes);
        }
    }
}
