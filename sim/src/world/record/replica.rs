//! Computes the expected state from the committed log with the checkers' own model, and compares it
//! with the store of each member: records, leases, alarms and revisions.
//!
//! A comparison between members does not detect an error that they share, and clients see only a
//! part of the stored data. This comparison covers every record, including those that a compaction
//! removed, or should have removed.
//!
//! Invariants:
//! - No code of the members computes the expected state: neither the model, nor the retained
//!   history, nor the requests that need space.
//! - Records that a running compaction has not removed yet are permitted.

use std::{collections::BTreeMap, ops::ControlFlow};

use fated_core::{
    backend::{Extent, ReadSnapshot},
    kernel::{EntryId, LeaseId, LogIndex, MemberId, store::Bucket},
    node::Node,
    raft::{Entry, EntryKind},
};
use fated_proto::{
    etcdserverpb::AlarmType,
    fated::{
        audit::RevisionResponse,
        command::{Command, command::Body},
    },
    mvccpb,
};
use prost::Message as _;

use super::{Alarms, Lives, hash, written};
use crate::{
    check::{history as h, model::Model, users::Users},
    device::store::Store,
    observe::Violation,
    world::{
        operation::Backup,
        work::{self, requests},
    },
};

type Verdict = Result<(), Violation>;

const GUARANTEE: &str = "what is stored is what the log says";

/// Number of applied entries after which a store is compared again.
const ENTRIES_PER_COMPARISON: u64 = 100;

/// Change of a key, as stored.
#[derive(Debug)]
pub(super) struct Change {
    pub is_tombstone: bool,
    pub key: Vec<u8>,
    pub record: Vec<u8>,
    /// Encoded writer, if recorded. It precedes the record.
    pub front: Vec<u8>,
    /// Revision of the next change of the same key.
    pub next: i64,
}

impl Change {
    /// Returns true if a compaction keeps this change: as the state of its key at the compacted
    /// revision, or as a change made in that revision.
    pub fn stays(&self, revision: i64, compacted: i64) -> bool {
        let is_state = self.next > compacted && !self.is_tombstone;
        revision > compacted || is_state || (revision == compacted && self.next > compacted)
    }
}

/// Automatic compaction.
#[derive(Clone, Copy, Debug)]
pub struct ByTheClock {
    /// Time of its commit. `revision` is the store revision at that time.
    pub time: u64,
    pub revision: i64,
    /// Revision up to which it removes history.
    pub compacted: i64,
}

/// Revisions of a store: current, compacted, and finished compaction.
#[derive(Clone, Copy, Debug)]
struct Span {
    revision: i64,
    compacted: i64,
    finished: i64,
}

/// Result of comparing the records of a store.
#[derive(Default, Debug)]
struct Tally {
    /// Number of required records that were found.
    found: usize,
    wrong: Option<String>,
}

impl Tally {
    /// Adds the result for one record. Returns false after the first error.
    fn count(&mut self, checked: Result<bool, String>) -> bool {
        match checked {
            Ok(stays) => self.found += usize::from(stays),
            Err(message) => drop(self.wrong.get_or_insert(message)),
        }
        self.wrong.is_none()
    }
}

/// Expected state after the last processed log entry.
#[derive(Debug)]
pub struct Replica {
    model: Model,
    alarms: Alarms,
    users: Users,
    /// Encoded writer of the current entry.
    front: Vec<u8>,
    /// Auth state after each entry that changed it.
    users_at: Vec<(LogIndex, Users)>,
    incarnations: Lives,
    /// Remaining TTL of leases at their last checkpoint, in milliseconds.
    remaining: BTreeMap<i64, u64>,
    /// Changes by revision. The first revision has none.
    changes: Vec<Vec<Change>>,
    /// Tags of transactions, by revision.
    tags: BTreeMap<usize, Vec<u8>>,
    /// Position in `changes` of the last change of each key.
    last: BTreeMap<Vec<u8>, (usize, usize)>,
    /// Revision and compacted revision after each entry.
    at: BTreeMap<LogIndex, (i64, i64)>,
    /// Commit time of each entry and the revision after it.
    times: Vec<(u64, i64)>,
    /// Automatic compactions that have not been checked yet.
    by_the_clock: Vec<ByTheClock>,
    /// Last processed entry.
    applied: EntryId,
    /// State of each member at its last comparison: run, applied index, and whether a compaction
    /// has been running since.
    seen: BTreeMap<MemberId, (u64, LogIndex, bool)>,
    hashes: BTreeMap<(i64, i64), u32>,
}

impl Default for Replica {
    fn default() -> Self {
        // The log contains the TTL that was granted, so no minimum applies.
        let meta = h::Meta {
            lease_ttl_min: 0,
            ..h::Meta::default()
        };
        Self {
            model: Model::new(&meta),
            alarms: Alarms::default(),
            users: Users::default(),
            front: Vec::new(),
            users_at: vec![(LogIndex::ZERO, Users::default())],
            incarnations: Lives::default(),
            remaining: BTreeMap::new(),
            changes: vec![Vec::new(), Vec::new()],
            tags: BTreeMap::new(),
            last: BTreeMap::new(),
            at: BTreeMap::from([(LogIndex::ZERO, (1, -1))]),
            times: Vec::new(),
            by_the_clock: Vec::new(),
            applied: EntryId::ZERO,
            seen: BTreeMap::new(),
            hashes: BTreeMap::new(),
        }
    }
}

impl Replica {
    /// Processes new log entries. Starts again from the first entry if the end of the log was lost
    /// with all members that had it.
    pub fn advance(&mut self, log: &BTreeMap<LogIndex, (u64, Entry)>) {
        let last = log.get(&self.applied.index);
        if !self.applied.index.is_zero() && last.map(|(_, entry)| entry.id) != Some(self.applied) {
            *self = Self::default();
        }
        while let Some((time, entry)) = log.get(&self.applied.index.next()) {
            self.apply(*time, entry);
            self.applied = entry.id;
            let revisions = (self.model.revision(), self.model.compacted());
            self.times.push((*time, revisions.0));
            self.at.insert(entry.id.index, revisions);
        }
    }

    /// Returns the auth states that were current at `index` or later.
    pub fn users_since(&self, index: LogIndex) -> impl Iterator<Item = &Users> {
        let later = self.users_at.partition_point(|(at, _)| *at <= index);
        self.users_at[later.saturating_sub(1)..]
            .iter()
            .map(|(_, users)| users)
    }

    /// Returns true if a member must be compared after this turn: at the start of its run, after a
    /// compaction or a snapshot, and after every [`ENTRIES_PER_COMPARISON`] entries.
    pub fn is_due(&mut self, boot: u64, node: &Node<Store>) -> bool {
        let applied = node.machine().applied_index();
        // During the installation of a snapshot, the applied index of raft is ahead of the state.
        if applied.is_zero() || node.raft().applied() != applied {
            return false;
        }
        let running = node.machine().store().compaction_running();
        let seen = self.seen.entry(node.member()).or_default();
        let far = applied.get() > seen.1.get() + ENTRIES_PER_COMPARISON;
        let is_due = seen.0 != boot || far || (seen.2 && !running);
        match is_due {
            true => *seen = (boot, applied, running),
            false => seen.2 |= running,
        }
        is_due
    }

    fn apply(&mut self, time: u64, entry: &Entry) {
        if entry.kind == EntryKind::ConfChange || entry.data.is_empty() {
            return;
        }
        let Ok(mut command) = Command::decode(entry.data.clone()) else {
            return;
        };
        let Some(body) = command.body.take() else {
            return;
        };
        if let Body::Auth(auth) = &body
            && self.users.step(auth)
        {
            self.users_at.push((entry.id.index, self.users.clone()));
        }
        self.alarms.on_entry(command.request_id, &body);
        if self.alarms.refuse(&body) || self.users.admit(&command, &body) == Some(false) {
            return;
        }
        self.front = written::front(written::writer_of(&command, &body, &self.users).as_ref());
        match &body {
            Body::Compact(compact) if command.request_id == 0 => {
                self.by_the_clock.push(ByTheClock {
                    time,
                    revision: self.model.revision(),
                    compacted: compact.revision,
                });
                self.step_body(body);
            }
            Body::LeaseRevoke(revoke) => {
                for id in self.incarnations.ended_by(revoke) {
                    self.incarnations.end(id);
                    self.remaining.remove(&id);
                    self.step(&h::Request::LeaseRevoke(h::LeaseRequest { id }));
                }
            }
            Body::LeaseCheckpoint(checkpoint) => {
                for lease in &checkpoint.leases {
                    if self.incarnations.grant_index(lease.id) == Some(lease.grant_index) {
                        self.remaining.insert(lease.id, lease.remaining_ms);
                    }
                }
            }
            Body::Txn(txn) => {
                let tag = requests::tag_of(txn);
                let place = self.changes.len();
                self.step_body(body);
                if let Some(tag) = tag.filter(|_| self.changes.len() > place) {
                    self.tags.insert(place, tag);
                }
            }
            Body::LeaseGrant(grant) => {
                self.incarnations.begin(grant.id, entry.id.index.get());
                self.step_body(body);
            }
            _ => self.step_body(body),
        }
    }

    fn step_body(&mut self, body: Body) {
        if let Some(request) = super::body(body) {
            self.step(&request);
        }
    }

    fn step(&mut self, request: &h::Request) {
        let answer = self.model.step(request);
        self.model.keep();
        if answer.is_err() || self.model.events().is_empty() {
            return;
        }
        let place = self.changes.len();
        let revision = self.model.revision();
        let mut changes = Vec::new();
        for (sub, event) in self.model.events().iter().enumerate() {
            let key = event.kv.key.bytes().to_vec();
            if let Some((main, sub)) = self.last.insert(key.clone(), (place, sub)) {
                let before = match main == place {
                    true => &mut changes[sub],
                    false => &mut self.changes[main][sub],
                };
                let before: &mut Change = before;
                before.next = revision;
            }
            changes.push(Change {
                is_tombstone: event.kind == h::EventKind::Delete,
                key,
                front: self.front.clone(),
                record: encode(event),
                next: i64::MAX,
            });
        }
        self.changes.push(changes);
    }

    /// Compares the complete store of a member with the state expected at its applied index.
    pub fn compare(&self, node: &Node<Store>) -> Verdict {
        let machine = node.machine();
        let applied = machine.applied_index();
        let Some((revision, compacted)) = self.at.get(&applied).copied() else {
            return Ok(());
        };
        let store = machine.store();
        let own = (store.revision(), store.compact_revision());
        if own != (revision, compacted) {
            return broken(
                node,
                format!("{own:?} are its revisions, not {revision} and {compacted}"),
            );
        }
        let (finished, running) = (store.compaction_finished(), store.compaction_running());
        if !running && finished != compacted {
            let message =
                format!("nothing is compacted, and {finished} of {compacted} is finished");
            return broken(node, message);
        }
        let span = Span {
            revision,
            compacted,
            finished,
        };
        self.compare_records(node, span)?;
        compare_extent(node)?;
        if applied == self.applied.index {
            self.compare_leases(node)?;
            self.compare_alarms(node)?;
        }
        Ok(())
    }

    fn compare_records(&self, node: &Node<Store>, span: Span) -> Verdict {
        let mut tally = Tally::default();
        let view = node.machine().view();
        let read = view.range(Bucket::Key, &[], None, &mut |key, value| match tally
            .count(self.check_record(key, value, span))
        {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        });
        if let Err(error) = read {
            tally.wrong.get_or_insert(error.to_string());
        }
        match self.check_tally(tally, span) {
            Ok(()) => Ok(()),
            Err(message) => broken(node, message),
        }
    }

    /// Compares a backup with the expected state. Returns `false` if the log is not available up to
    /// its index.
    pub fn check_backup(&self, backup: &Backup) -> Result<bool, String> {
        let index = LogIndex::new(backup.index);
        let Some((revision, compacted)) = self.at.get(&index).copied() else {
            return Ok(false);
        };
        // The progress of a compaction at the time of the backup is unknown.
        let finished = -1;
        let span = Span {
            revision,
            compacted,
            finished,
        };
        let mut tally = Tally::default();
        let records = backup.records.iter();
        for (key, value) in records {
            tally.count(self.check_record(key, value, span));
        }
        self.check_tally(tally, span).map(|()| true)
    }

    fn check_tally(&self, tally: Tally, span: Span) -> Result<(), String> {
        if let Some(message) = tally.wrong {
            return Err(message);
        }
        let stay = self.until(span.revision);
        let stay = stay.filter(|(main, _, change)| change.stays(*main, span.compacted));
        let (found, must) = (tally.found, stay.count());
        match found == must {
            true => Ok(()),
            false => Err(format!(
                "{found} of {must} records are there that {span:?} needs"
            )),
        }
    }

    /// Returns whether a stored record is required, or an error if it must not exist.
    fn check_record(&self, key: &[u8], value: &[u8], span: Span) -> Result<bool, String> {
        let number = |bytes: &[u8]| bytes.try_into().map(u64::from_be_bytes).unwrap_or(u64::MAX);
        let main = number(&key[..key.len().min(8)]);
        let sub = number(key.get(9..17).unwrap_or_default());
        let place = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let changes = self.changes.get(place(main));
        let change = changes.and_then(|changes| changes.get(place(sub)));
        let main = main.cast_signed();
        let Some(change) = change.filter(|_| main <= span.revision) else {
            return Err(format!("record {main}.{sub} never was"));
        };
        let record = value.strip_prefix(&change.front[..]);
        if hash::key(main, place(sub), change.is_tombstone) != key
            || record != Some(&change.record[..])
        {
            return Err(format!("record {main}.{sub} is not what was written"));
        }
        if !change.stays(main, span.finished) {
            return Err(format!("record {main}.{sub} is left, and {span:?}"));
        }
        Ok(change.stays(main, span.compacted))
    }

    /// Returns an error message if a response contains a wrong writer or wrong changes of a
    /// revision.
    pub fn fault_of(&self, told: &RevisionResponse) -> Option<String> {
        let place = usize::try_from(told.revision).unwrap_or(usize::MAX);
        let whole = told.revision >= self.model.compacted();
        let changes = self.changes.get(place);
        changes.and_then(|changes| written::fault_of(told, changes, whole))
    }

    fn compare_leases(&self, node: &Node<Store>) -> Verdict {
        let lessor = node.machine().lessor();
        let own: Vec<i64> = lessor.list().into_iter().map(LeaseId::get).collect();
        let mut sorted = own.clone();
        sorted.sort_unstable();
        let all: Vec<i64> = self.model.leases().keys().copied().collect();
        if sorted != all {
            return broken(node, format!("its leases are {own:?}, not {all:?}"));
        }
        for (id, ttl) in self.model.leases() {
            let lease = LeaseId::new(*id);
            let keys: Vec<&[u8]> = lessor.keys(lease).map(|key| &key[..]).collect();
            let wanted = self.model.keys_of(*id);
            let wanted: Vec<&[u8]> = wanted.iter().map(h::Text::bytes).collect();
            let own = (lessor.granted_ttl(lease), keys);
            if own != (Some(*ttl), wanted.clone()) {
                let message = format!("lease {id} is {own:?}, not {ttl} with {wanted:?}");
                return broken(node, message);
            }
            let full_ms = ttl.unsigned_abs().saturating_mul(1000);
            let left = self.remaining.get(id).copied();
            let left = left.filter(|left| *left < full_ms).unwrap_or(0);
            let own = lessor.checkpointed_ms(lease);
            if own.unwrap_or(0) != left {
                let message = format!("lease {id} was checkpointed with {left} ms, not {own:?}");
                return broken(node, message);
            }
        }
        Ok(())
    }

    fn compare_alarms(&self, node: &Node<Store>) -> Verdict {
        let own = node.machine().alarms().list(AlarmType::Nospace as i32);
        let own: Vec<u64> = own.iter().map(|alarm| alarm.member_id).collect();
        let all = self.alarms.members();
        match own == all {
            true => Ok(()),
            false => broken(node, format!("{own:x?} have no space, not {all:x?}")),
        }
    }

    /// Returns the automatic compactions since the last call.
    pub fn take_automatic_compactions(&mut self) -> Vec<ByTheClock> {
        std::mem::take(&mut self.by_the_clock)
    }

    /// Returns the changes of tagged transactions to keys with this prefix, in log order.
    pub fn changes_below(&self, prefix: &str) -> Vec<work::V2Change> {
        let changes = self.tags.iter().map(|(place, tag)| {
            let below = self.changes[*place].iter();
            let below = below.filter(|change| change.key.starts_with(prefix.as_bytes()));
            let records = below.map(|change| {
                let kv = mvccpb::KeyValue::decode(&change.record[..]);
                let value = kv.expect("it was just encoded").value.to_vec();
                (change.key.clone(), (!change.is_tombstone).then_some(value))
            });
            work::V2Change {
                tag: tag.clone(),
                records: records.collect(),
            }
        });
        changes
            .filter(|change| !change.records.is_empty())
            .collect()
    }

    /// Returns the revision at a point in time.
    pub fn revision_at(&self, time: u64) -> i64 {
        let until = self.times.partition_point(|(at, _)| *at <= time);
        let last = until.checked_sub(1).map(|at| self.times[at].1);
        last.unwrap_or(1)
    }

    /// Returns the members with a NOSPACE alarm.
    pub fn members_without_space(&self) -> Vec<u64> {
        self.alarms.members()
    }

    /// Returns all changes up to a revision, in order.
    fn until(&self, revision: i64) -> impl Iterator<Item = (i64, usize, &Change)> {
        let mains = (0_i64..).zip(&self.changes);
        let mains = mains.take_while(move |(main, _)| *main <= revision);
        mains.flat_map(|(main, changes)| {
            let subs = changes.iter().enumerate();
            subs.map(move |(sub, change)| (main, sub, change))
        })
    }

    /// Returns the expected `HashKV` hash at a revision and compacted revision, or `None` for a
    /// future revision.
    pub fn hash(&mut self, revision: i64, compacted: i64) -> Option<u32> {
        if revision > self.model.revision() {
            return None;
        }
        if let Some(known) = self.hashes.get(&(revision, compacted)) {
            return Some(*known);
        }
        let hash = hash::of(self.until(revision), revision, compacted);
        self.hashes.insert((revision, compacted), hash);
        Some(hash)
    }
}

/// Checks that the size reported by a store matches its contents.
fn compare_extent(node: &Node<Store>) -> Verdict {
    let snapshot = node.machine().view().base();
    let mut there = Extent::default();
    for bucket in Bucket::ALL {
        let read = snapshot.range(bucket, &[], None, &mut |key, value| {
            there.records += 1;
            there.bytes += (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        });
        if let Err(error) = read {
            return broken(node, error.to_string());
        }
    }
    match snapshot.extent() {
        Ok(extent) if extent == there => Ok(()),
        extent => broken(node, format!("it holds {there:?}, and says {extent:?}")),
    }
}

fn broken(node: &Node<Store>, message: String) -> Verdict {
    let (member, applied) = (node.member(), node.machine().applied_index());
    let message = format!("{member:x?} at {applied}: {message}");
    Err(Violation::new(GUARANTEE, message))
}

/// Encodes a change like etcd. Tombstones contain only the key.
fn encode(event: &h::WatchEvent) -> Vec<u8> {
    let kv = &event.kv;
    let key = kv.key.bytes().to_vec().into();
    let stored = match event.kind {
        h::EventKind::Delete => mvccpb::KeyValue {
            key,
            ..Default::default()
        },
        h::EventKind::Put => mvccpb::KeyValue {
            key,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            value: kv.value.bytes().to_vec().into(),
            lease: kv.lease,
        },
    };
    stored.encode_to_vec()
}
