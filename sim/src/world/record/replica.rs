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

mod restored;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use fated_core::{
    backend::{Backend, Extent, ReadSnapshot, View},
    kernel::{EntryId, LeaseId, LogIndex, MemberId, store::Bucket},
    node::Node,
    raft::{Entry, EntryKind},
};
use fated_proto::{
    etcdserverpb::AlarmType,
    fated::{
        audit::RevisionResponse,
        command::{Command, command::Body},
        inspect::PrefixesResponse,
    },
    mvccpb,
};
use prost::Message as _;

use super::{ActiveLeases, AlarmModel, hash, written};
use crate::{
    check::{history as h, model::Model, users::Users},
    device::store::Store,
    observe::Violation,
    world::{
        operation::BackupResult,
        work::{self, requests},
    },
};

/// Result of a comparison. The error describes the first difference.
type ReplicaVerdict = Result<(), String>;

const GUARANTEE: &str = "what is stored is what the log says";

/// Number of applied entries after which a store is compared again.
const ENTRIES_PER_COMPARISON: u64 = 100;

/// Change of a key, as stored.
#[derive(Debug)]
pub(super) struct ReplicaChange {
    pub is_tombstone: bool,
    pub key: Vec<u8>,
    pub record: Vec<u8>,
    /// Encoded writer, if recorded. It precedes the record.
    pub writer_prefix: Vec<u8>,
    /// Revision of the next change of the same key.
    pub next: i64,
}

impl ReplicaChange {
    /// Returns true if a compaction keeps this change: as the state of its key at the compacted
    /// revision, or as a change made in that revision.
    pub fn is_retained(&self, revision: i64, compacted: i64) -> bool {
        let is_state = self.next > compacted && !self.is_tombstone;
        revision > compacted || is_state || (revision == compacted && self.next > compacted)
    }
}

/// Automatic compaction.
#[derive(Clone, Copy, Debug)]
pub struct AutomaticCompaction {
    /// Time of its commit. `revision` is the store revision at that time.
    pub time: u64,
    pub revision: i64,
    /// Revision up to which it removes history.
    pub compacted: i64,
}

/// Revisions of a store: current, compacted, and finished compaction.
#[derive(Clone, Copy, Debug)]
struct RevisionBounds {
    revision: i64,
    compacted: i64,
    finished: i64,
}

/// Expected state after the last processed log entry.
#[derive(Debug)]
pub struct ExpectedState {
    model: Model,
    alarms: AlarmModel,
    users: Users,
    /// Encoded writer of the current entry.
    writer_prefix: Vec<u8>,
    /// Auth state after each entry that changed it.
    users_at: Vec<(LogIndex, Users)>,
    have_users_changed: bool,
    /// Entries whose proposer lacked the permission when they were applied.
    denied: BTreeSet<LogIndex>,
    leases: ActiveLeases,
    /// Remaining TTL of leases at their last checkpoint, in milliseconds.
    remaining: BTreeMap<i64, u64>,
    /// Changes by revision. The first revision has none.
    changes: Vec<Vec<ReplicaChange>>,
    /// Tags of transactions, by revision.
    tags: BTreeMap<usize, Vec<u8>>,
    /// Position in `changes` of the last change of each key.
    last: BTreeMap<Vec<u8>, (usize, usize)>,
    /// Revision and compacted revision after each entry.
    at: BTreeMap<LogIndex, (i64, i64)>,
    /// Commit time of each entry and the revision after it.
    times: Vec<(u64, i64)>,
    /// Automatic compactions that have not been checked yet.
    automatic_compactions: Vec<AutomaticCompaction>,
    /// Last processed entry.
    applied: EntryId,
    /// State of each member at its last comparison: run, applied index, and whether a compaction
    /// has been running since.
    seen: BTreeMap<MemberId, (u64, LogIndex, bool)>,
    hashes: BTreeMap<(i64, i64), u32>,
}

impl Default for ExpectedState {
    fn default() -> Self {
        // The log contains the TTL that was granted, so no minimum applies.
        let meta = h::Meta {
            lease_ttl_min: 0,
            ..h::Meta::default()
        };
        Self {
            model: Model::new(&meta),
            alarms: AlarmModel::default(),
            users: Users::default(),
            writer_prefix: Vec::new(),
            users_at: vec![(LogIndex::ZERO, Users::default())],
            have_users_changed: false,
            denied: BTreeSet::new(),
            leases: ActiveLeases::default(),
            remaining: BTreeMap::new(),
            changes: vec![Vec::new(), Vec::new()],
            tags: BTreeMap::new(),
            last: BTreeMap::new(),
            at: BTreeMap::from([(LogIndex::ZERO, (1, -1))]),
            times: Vec::new(),
            automatic_compactions: Vec::new(),
            applied: EntryId::ZERO,
            seen: BTreeMap::new(),
            hashes: BTreeMap::new(),
        }
    }
}

impl ExpectedState {
    /// Processes new log entries. Starts again from the first entry if the end of the log was lost
    /// with all members that had it.
    pub fn advance(&mut self, log: &BTreeMap<LogIndex, (u64, Entry)>) {
        let last = log.get(&self.applied.index);
        if !self.applied.index.is_zero() && last.map(|(_, entry)| entry.id) != Some(self.applied) {
            *self = Self::default();
        }
        while let Some((time, entry)) = log.get(&self.applied.index.next()) {
            self.apply(*time, entry);
            if std::mem::take(&mut self.have_users_changed) && self.users.is_used() {
                self.users_at.push((entry.id.index, self.users.clone()));
            }
            self.applied = entry.id;
            let revisions = (self.model.revision(), self.model.compacted());
            self.times.push((*time, revisions.0));
            self.at.insert(entry.id.index, revisions);
        }
    }

    /// Returns the entries of a log that have no effect for lack of permission.
    pub fn denied_entries(log: &[(u64, Entry)]) -> BTreeSet<LogIndex> {
        let mut state = Self::default();
        if log.iter().any(|(_, entry)| entry.kind == EntryKind::Auth) {
            log.iter()
                .for_each(|(time, entry)| state.apply(*time, entry));
        }
        state.denied
    }

    /// Returns the keys that a revision changes, and whether it deletes each.
    pub fn changed_keys(&self, revision: i64) -> impl Iterator<Item = (&[u8], bool)> {
        let changes = usize::try_from(revision)
            .ok()
            .and_then(|at| self.changes.get(at));
        let changes = changes.into_iter().flatten();
        changes.map(|change| (&change.key[..], change.is_tombstone))
    }

    /// Returns the number of puts after a revision and up to another one, and their bytes.
    pub fn puts(&self, after: i64, up_to: i64) -> (u64, u64) {
        let changes = self
            .until(up_to)
            .filter(|(main, _, it)| *main > after && !it.is_tombstone);
        let puts = changes.flat_map(|(.., it)| mvccpb::KeyValue::decode(&it.record[..]));
        puts.fold((0, 0), |sum, kv| {
            (sum.0 + 1, sum.1 + (kv.key.len() + kv.value.len()) as u64)
        })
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
        let is_divided = node.machine().has_unfinished_entry();
        if applied.is_zero() || node.raft().applied() != applied || is_divided {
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
        if !self.users.admit(&command, &body) {
            self.denied.insert(entry.id.index);
            return;
        }
        if let Body::Auth(auth) = &body {
            self.have_users_changed |= self.users.step(auth);
        }
        self.alarms.on_entry(command.request_id, &body);
        if self.alarms.rejects(&body) {
            return;
        }
        self.writer_prefix =
            written::writer_prefix(written::writer_of(&command, &body, &self.users).as_ref());
        match &body {
            Body::Compact(compact) if command.request_id == 0 => {
                self.automatic_compactions.push(AutomaticCompaction {
                    time,
                    revision: self.model.revision(),
                    compacted: compact.revision,
                });
                self.step_body(body);
            }
            Body::LeaseRevoke(revoke) => {
                for id in self.leases.ended_by(revoke) {
                    self.leases.end(id);
                    self.remaining.remove(&id);
                    self.step(&h::Request::LeaseRevoke(h::LeaseRequest { id }));
                }
            }
            Body::LeaseCheckpoint(checkpoint) => {
                for lease in &checkpoint.leases {
                    if self.leases.grant_index(lease.id) == Some(lease.grant_index) {
                        self.remaining.insert(lease.id, lease.remaining_ms);
                    }
                }
            }
            Body::Txn(txn) => {
                let tag = requests::tag_of(txn);
                let position = self.changes.len();
                self.step_body(body);
                if let Some(tag) = tag.filter(|_| self.changes.len() > position) {
                    self.tags.insert(position, tag);
                }
            }
            Body::LeaseGrant(grant) => {
                self.leases.begin(grant.id, entry.id.index.get());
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
        let position = self.changes.len();
        let revision = self.model.revision();
        let mut changes = Vec::new();
        for (sub, event) in self.model.events().iter().enumerate() {
            let key = event.kv.key.bytes().to_vec();
            self.have_users_changed |= self.users.set_lease(&key, event.kv.lease);
            if let Some((main, sub)) = self.last.insert(key.clone(), (position, sub)) {
                let before = match main == position {
                    true => &mut changes[sub],
                    false => &mut self.changes[main][sub],
                };
                let before: &mut ReplicaChange = before;
                before.next = revision;
            }
            changes.push(ReplicaChange {
                is_tombstone: event.kind == h::EventKind::Delete,
                key,
                writer_prefix: self.writer_prefix.clone(),
                record: encode(event),
                next: i64::MAX,
            });
        }
        self.changes.push(changes);
    }

    /// Compares the complete store of a member with the state expected at its applied index.
    pub fn compare(&self, node: &Node<Store>) -> Result<(), Violation> {
        self.compare_state(node).map_err(|message| {
            let (member, applied) = (node.member(), node.machine().applied_index());
            Violation::new(GUARANTEE, format!("{member:x?} at {applied}: {message}"))
        })
    }

    fn compare_state(&self, node: &Node<Store>) -> ReplicaVerdict {
        let machine = node.machine();
        let applied = machine.applied_index();
        let Some((revision, compacted)) = self.at.get(&applied).copied() else {
            return Ok(());
        };
        let store = machine.store();
        let actual = (store.revision(), store.compact_revision());
        if actual != (revision, compacted) {
            let message = format!("{actual:?} are its revisions, not {revision} and {compacted}");
            return Err(message);
        }
        let (finished, running) = (store.compaction_finished(), store.compaction_running());
        if !running && finished != compacted {
            let message =
                format!("nothing is compacted, and {finished} of {compacted} is finished");
            return Err(message);
        }
        let bounds = RevisionBounds {
            revision,
            compacted,
            finished,
        };
        self.compare_records(machine.view(), bounds)?;
        compare_extent(node)?;
        machine.check_loaded().map_err(|fault| fault.to_string())?;
        if applied == self.applied.index {
            self.compare_leases(node)?;
            self.compare_alarms(node)?;
        }
        Ok(())
    }

    fn compare_records(&self, view: &View<impl Backend>, bounds: RevisionBounds) -> ReplicaVerdict {
        let (mut found, mut mismatch) = (0, None);
        let read = view.range(Bucket::Key, &[], None, &mut |key, value| {
            match self.check_record(key, value, bounds) {
                Ok(is_retained) => found += usize::from(is_retained),
                Err(message) => {
                    mismatch = Some(message);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        });
        if let Some(message) = mismatch {
            return Err(message);
        }
        read.map_err(|error| error.to_string())?;
        self.check_record_count(found, bounds)
    }

    /// Compares a backup with the expected state. Returns `false` if the log is not available up to
    /// its index.
    pub fn check_backup(&self, backup: &BackupResult) -> Result<bool, String> {
        let index = LogIndex::new(backup.index);
        let Some((revision, compacted)) = self.at.get(&index).copied() else {
            return Ok(false);
        };
        // The progress of a compaction at the time of the backup is unknown.
        let finished = -1;
        let bounds = RevisionBounds {
            revision,
            compacted,
            finished,
        };
        let mut found = 0;
        for (key, value) in &backup.records {
            found += usize::from(self.check_record(key, value, bounds)?);
        }
        self.check_record_count(found, bounds).map(|()| true)
    }

    fn check_record_count(&self, found: usize, bounds: RevisionBounds) -> ReplicaVerdict {
        let retained = self.until(bounds.revision);
        let retained =
            retained.filter(|(main, _, change)| change.is_retained(*main, bounds.compacted));
        let required = retained.count();
        match found == required {
            true => Ok(()),
            false => Err(format!(
                "{found} of {required} records are there that {bounds:?} needs"
            )),
        }
    }

    /// Returns whether a stored record is required, or an error if it must not exist.
    fn check_record(
        &self,
        key: &[u8],
        value: &[u8],
        bounds: RevisionBounds,
    ) -> Result<bool, String> {
        let number = |bytes: &[u8]| bytes.try_into().map(u64::from_be_bytes).unwrap_or(u64::MAX);
        let main = number(&key[..key.len().min(8)]);
        let sub = number(key.get(9..17).unwrap_or_default());
        let position = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let changes = self.changes.get(position(main));
        let change = changes.and_then(|changes| changes.get(position(sub)));
        let main = main.cast_signed();
        let Some(change) = change.filter(|_| main <= bounds.revision) else {
            return Err(format!("record {main}.{sub} is not in the log"));
        };
        let record = value.strip_prefix(&change.writer_prefix[..]);
        if hash::key(main, position(sub), change.is_tombstone) != key
            || record != Some(&change.record[..])
        {
            return Err(format!("record {main}.{sub} is not what was written"));
        }
        if !change.is_retained(main, bounds.finished) {
            return Err(format!("record {main}.{sub} is left, and {bounds:?}"));
        }
        Ok(change.is_retained(main, bounds.compacted))
    }

    /// Returns an error message if a response contains a wrong writer or wrong changes of a
    /// revision.
    pub fn revision_mismatch(&self, response: &RevisionResponse) -> Option<String> {
        let position = usize::try_from(response.revision).unwrap_or(usize::MAX);
        let is_complete = response.revision >= self.model.compacted();
        let changes = self.changes.get(position);
        changes.and_then(|changes| written::revision_mismatch(response, changes, is_complete))
    }

    /// Returns true if a slice that begins at `from` has other keys or counts than its revision.
    pub fn refutes_prefixes(&self, from: &[u8], slice: &PrefixesResponse) -> bool {
        let at = slice.header.unwrap_or_default().revision;
        let changes = self.until(at).map(|(.., change)| change);
        let live = changes.filter(|it| it.next > at && !it.is_tombstone && *it.key >= *from);
        let mut live =
            BTreeMap::from_iter(live.map(|it| (&it.key[..], &it.record[..]))).into_iter();
        let is_right = slice.prefixes.iter().all(|count| {
            let records = live.by_ref().take(count.keys as usize);
            let kvs = Vec::from_iter(records.flat_map(|it| mvccpb::KeyValue::decode(it.1)));
            let end = |key: &[u8]| key.iter().position(|it| *it == b'/').map_or(0, |it| it + 1);
            let samples = kvs
                .iter()
                .step_by(256)
                .map(|kv| kv.key.len() + kv.value.len());
            kvs.iter().all(|kv| kv.key[..end(&kv.key)] == count.prefix)
                && kvs.iter().map(|kv| kv.version).sum::<i64>() == count.writes.cast_signed()
                && (kvs.len() as u64, samples.sum::<usize>() as u64)
                    == (count.keys, count.sampled_bytes)
        });
        // The log shows the writes of this turn only after it.
        at <= self.model.revision()
            && !(is_right && live.next().unwrap_or_default().0 == slice.next)
    }

    fn compare_leases(&self, node: &Node<Store>) -> ReplicaVerdict {
        let lessor = node.machine().lessor();
        let actual: Vec<i64> = lessor.list().into_iter().map(LeaseId::get).collect();
        let mut sorted = actual.clone();
        sorted.sort_unstable();
        let all: Vec<i64> = self.model.leases().keys().copied().collect();
        if sorted != all {
            return Err(format!("its leases are {actual:?}, not {all:?}"));
        }
        for (id, ttl) in self.model.leases() {
            let lease = LeaseId::new(*id);
            let keys: Vec<&[u8]> = lessor.keys(lease).map(|key| &key[..]).collect();
            let expected = self.model.keys_of(*id);
            let expected: Vec<&[u8]> = expected.iter().map(h::Text::bytes).collect();
            let actual = (lessor.granted_ttl(lease), keys);
            if actual != (Some(*ttl), expected.clone()) {
                let message = format!("lease {id} is {actual:?}, not {ttl} with {expected:?}");
                return Err(message);
            }
            let full_ms = ttl.unsigned_abs().saturating_mul(1000);
            let left = self.remaining.get(id).copied();
            let left = left.filter(|left| *left < full_ms).unwrap_or(0);
            let actual = lessor.checkpointed_ms(lease);
            if actual.unwrap_or(0) != left {
                let message = format!("lease {id} was checkpointed with {left} ms, not {actual:?}");
                return Err(message);
            }
        }
        Ok(())
    }

    fn compare_alarms(&self, node: &Node<Store>) -> ReplicaVerdict {
        let actual = node.machine().alarms().list(AlarmType::Nospace as i32);
        let actual: Vec<u64> = actual.iter().map(|alarm| alarm.member_id).collect();
        let all = self.alarms.members();
        match actual == all {
            true => Ok(()),
            false => Err(format!("{actual:x?} have no space, not {all:x?}")),
        }
    }

    /// Returns the automatic compactions since the last call.
    pub fn take_automatic_compactions(&mut self) -> Vec<AutomaticCompaction> {
        std::mem::take(&mut self.automatic_compactions)
    }

    /// Returns the changes of tagged transactions to keys with this prefix, in log order.
    pub fn changes_below(&self, prefix: &str) -> Vec<work::V2Change> {
        let changes = self.tags.iter().map(|(position, tag)| {
            let below = self.changes[*position].iter();
            let below = below.filter(|change| change.key.starts_with(prefix.as_bytes()));
            let records = below.map(|change| {
                let kv = mvccpb::KeyValue::decode(&change.record[..]);
                let value = kv.expect("the record decodes").value.to_vec();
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
    fn until(&self, revision: i64) -> impl Iterator<Item = (i64, usize, &ReplicaChange)> {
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
        let hash = hash::hash_kv(self.until(revision), revision, compacted);
        self.hashes.insert((revision, compacted), hash);
        Some(hash)
    }
}

/// Checks that the size reported by a store matches its contents.
fn compare_extent(node: &Node<Store>) -> ReplicaVerdict {
    let snapshot = node.machine().view().base();
    let mut counted = Extent::default();
    for bucket in Bucket::ALL {
        let read = snapshot.range(bucket, &[], None, &mut |key, value| {
            counted.records += 1;
            counted.bytes += (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        });
        read.map_err(|error| error.to_string())?;
    }
    match snapshot.extent() {
        Ok(extent) if extent == counted => Ok(()),
        extent => Err(format!("the store has {counted:?}, but reports {extent:?}")),
    }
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
