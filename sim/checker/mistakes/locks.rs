//! Finds unconditional writes of programs that hold a lock, or held it until its lease ended.
//!
//! A lock is a key with a lease that a transaction creates if it is absent. Service registrations
//! have the same form, so the confidence is low unless the key ends in the lease id, as in etcd's
//! locks and elections, or contains one of [`LOCK_WORDS`]. A put with a lease fails once that lease
//! has ended, and counts as conditional.
//!
//! Not every write of a holder needs the lock. The evidence that one does is collected for each
//! pair of lock and key: holders read the key before they change it, several holders write it, and
//! no holder has a conditional write, which would show that the program fences where it must.
//!
//! A program that has detected the loss of a lock may continue with other work. Its write is then
//! reported only if it read or wrote the same key under the lock, or releases the lock afterwards.

use std::collections::VecDeque;

use super::Confidence::{High, Low, Medium};
use super::access::{KeyAccess, covers, directory};
use super::programs::{Programs, RecentMap};
use super::{SECOND, Warning, WarningKind, WarningList, is_queue_key, key_pattern, push_bounded};
use crate::history::*;

const LOCK_WORDS: [&str; 6] = ["lock", "mutex", "leader", "elect", "owner", "master"];
/// Number of locks, and of pairs of lock and key, that are tracked at a time.
const LOCKS_MAX: usize = 256;
/// Number of reads and of writes that are kept for each lock.
const ACCESSES_MAX: usize = 16;
/// Time after the end of its TTL at which a lock counts as abandoned.
const ABANDONED_AFTER: Time = 30 * SECOND;

/// Write without a condition.
#[derive(Debug)]
struct UnfencedWrite {
    id: u64,
    call: Time,
    end: Time,
    key: Text,
    value: Option<Text>,
    revision: i64,
    /// Whether the write comes from the client of the lock, and not only from its process.
    is_own: bool,
}

/// Lock key that its program has not released.
#[derive(Debug)]
struct TrackedLock {
    /// Id of the operation that created the key.
    id: u64,
    client: u64,
    key: Text,
    lease: i64,
    create_revision: i64,
    /// Time of the call that created the key, or of the end of its last predecessor in the queue.
    start_time: Time,
    /// Whether the key is one of a queue, in which the oldest key holds the lock.
    is_queued: bool,
    /// Lowest revision at which the key was certainly deleted.
    end_revision: Option<i64>,
    /// Time of the first response that showed the end of the lease.
    end_time: Time,
    /// Whether the program has received evidence of the end.
    is_loss_detected: bool,
    /// Ranges that were read under the lock, each with its first pair.
    reads: VecDeque<(RangeRequest, Option<KeyValue>)>,
    /// Writes before any evidence of the end.
    writes: VecDeque<UnfencedWrite>,
    /// Write after the detected loss, which is reported if the program releases the lock.
    late_write: Option<UnfencedWrite>,
}

impl TrackedLock {
    fn name(&self) -> &[u8] {
        match self.is_queued {
            true => directory(&self.key),
            false => self.key.bytes(),
        }
    }

    fn is_named(&self) -> bool {
        let key = String::from_utf8_lossy(self.key.bytes()).to_lowercase();
        let mut words = key.split(|letter: char| !letter.is_alphabetic());
        self.is_queued || words.any(|word| LOCK_WORDS.iter().any(|start| word.starts_with(start)))
    }

    fn loss_time(&self, programs: &Programs) -> Time {
        self.end_time.min(programs.deadline(self.lease))
    }

    fn has_ended(&self, time: Time, programs: &Programs) -> bool {
        self.end_revision.is_some() || time > self.loss_time(programs)
    }

    fn has_read(&self, key: &Text) -> bool {
        let mut reads = self.reads.iter();
        reads.any(|(range, _)| covers(&range.key, &range.range_end, key))
    }

    fn has_written(&self, key: &Text) -> bool {
        self.writes.iter().any(|write| write.key == *key)
    }

    fn on_deleted(&mut self, revision: i64, time: Time, table: &mut WriteTable) {
        self.end_revision = Some(self.end_revision.map_or(revision, |end| end.min(revision)));
        self.end_time = self.end_time.min(time);
        if let Some(write) = self.writes.pop_back_if(|write| write.revision > revision) {
            table.add(WarningKind::ExpiredLock, self, &write);
        }
    }

    fn on_write(&mut self, write: UnfencedWrite, programs: &Programs, table: &mut WriteTable) {
        let is_late = self.end_revision.is_some_and(|end| write.revision > end)
            || write.end > self.loss_time(programs)
            || programs.facts.late_ops.contains(&write.id);
        let is_protected = self.has_written(&write.key) || self.has_read(&write.key);
        if !is_late {
            table.add(WarningKind::MissingFencing, self, &write);
            push_bounded(&mut self.writes, write, ACCESSES_MAX);
        } else if is_protected || !self.is_loss_detected || write.call < self.loss_time(programs) {
            table.add(WarningKind::ExpiredLock, self, &write);
        } else {
            self.late_write.get_or_insert(write);
        }
    }
}

/// Unconditional writes of similar keys under similar locks.
#[derive(Debug, Default)]
struct WriteEvidence {
    lock_pattern: String,
    key_pattern: String,
    is_named: bool,
    is_own: bool,
    /// Whether a holder has read the key before its write.
    is_read: bool,
    /// Whether such a read has returned a value other than the written one.
    is_modified: bool,
    /// Key and lock of the last write, and whether another holder wrote the same key before.
    last: (Text, u64),
    is_shared: bool,
    warnings: Vec<(Text, Warning)>,
}

/// Evidence about all locks. The confidence is known only at the end of the history.
#[derive(Debug, Default)]
struct WriteTable {
    entries: VecDeque<WriteEvidence>,
    /// Patterns of the locks under which a write had a condition.
    fenced: RecentMap<String, ()>,
}

impl WriteTable {
    fn add(&mut self, kind: WarningKind, lock: &TrackedLock, write: &UnfencedWrite) {
        let patterns = (key_pattern(lock.name()), key_pattern(write.key.bytes()));
        let is_match =
            |it: &WriteEvidence| it.lock_pattern == patterns.0 && it.key_pattern == patterns.1;
        let index = self.entries.iter().position(is_match).unwrap_or_else(|| {
            let mut new = WriteEvidence::default();
            (new.lock_pattern, new.key_pattern) = patterns.clone();
            push_bounded(&mut self.entries, new, LOCKS_MAX);
            self.entries.len() - 1
        });
        let entry = &mut self.entries[index];
        let mut pairs = lock.reads.iter().filter_map(|(_, pair)| pair.as_ref());
        entry.is_named |= lock.is_named();
        entry.is_own |= write.is_own;
        entry.is_read |= lock.has_read(&write.key);
        entry.is_modified |= write.is_own
            && pairs.any(|kv| {
                kv.key == write.key && write.value.as_ref().is_some_and(|it| *it != kv.value)
            });
        entry.is_shared |= entry.last.0 == write.key && entry.last.1 != lock.id;
        entry.last = (write.key.clone(), lock.id);
        let how = match kind == WarningKind::ExpiredLock {
            true => "after its lease had run out",
            false => "without a condition",
        };
        let name = Text::from(lock.name());
        let text = format!("the holder of lock {name:?} wrote {:?} {how}", write.key);
        let warning = kind.at(write.end, Low, &[lock.id, write.id], text);
        // The first keys stay separate, because a suppression may match only some of them.
        let is_full = entry.warnings.len() >= ACCESSES_MAX;
        let mut similar = entry.warnings.iter_mut().filter(|it| it.1.kind == kind);
        match similar.find(|(key, _)| is_full || *key == write.key) {
            Some((_, old)) => old.merge(&warning),
            None => entry.warnings.push((write.key.clone(), warning)),
        }
    }
}

/// Tracks locks and the writes of their holders.
#[derive(Debug, Default)]
pub(super) struct LockRules {
    locks: VecDeque<TrackedLock>,
    table: WriteTable,
}

impl LockRules {
    pub fn on_op(&mut self, access: &KeyAccess, programs: &Programs, found: &mut WarningList) {
        let op = access.op;
        self.find_foreign_release(access, programs, found);
        let is_release = self.update_locks(access, programs);
        if let Some(new) = acquired_lock(access) {
            return self.on_acquired(new, access, programs);
        }
        for (range, reply) in &access.reads {
            for index in self.holders(access, programs) {
                let lock = &mut self.locks[index];
                if !lock.has_ended(op.call, programs) {
                    let read = ((*range).clone(), reply.kvs.first().cloned());
                    push_bounded(&mut lock.reads, read, ACCESSES_MAX);
                }
            }
        }
        let Some(key) = access.written_key().filter(|_| !is_release) else {
            return;
        };
        if matches!(op.outcome, Outcome::Failed(_)) || self.locks.iter().any(|it| it.key == *key) {
            return;
        }
        let holders = self.holders(access, programs);
        // The condition that a lock key exists also holds for the key of the next holder.
        let is_fence = |compare: &&Compare| {
            let is_reused = |lock: &TrackedLock| lock.key == compare.key && !lock.is_queued;
            compare.result == CompareResult::Equal || !self.locks.iter().any(is_reused)
        };
        if access.planned().puts.iter().any(|put| put.lease != 0) {
            return;
        }
        if access.compares.iter().any(is_fence) {
            for index in holders {
                let pattern = key_pattern(self.locks[index].name());
                self.table.fenced.insert(pattern, ());
            }
        } else if !access.puts.is_empty() || access.changed_keys().next().is_some() {
            self.on_write(key, &holders, access, programs);
        }
    }

    /// Removes released locks, and notes the end of others. Returns true for a release.
    fn update_locks(&mut self, access: &KeyAccess, programs: &Programs) -> bool {
        let (op, ended, planned) = (access.op, access.ended_lease(), access.planned());
        let mut released = Vec::new();
        self.locks.retain_mut(|lock| {
            let is_own = || programs.is_same(lock.client, op.client);
            let deletes = |access: &KeyAccess| {
                let mut deletes = access.deletes.iter();
                deletes.any(|(it, _)| covers(&it.key, &it.range_end, &lock.key))
            };
            // A watch or the next holder may show a release before its own response does.
            let revision = access.revision;
            let is_current = lock.is_queued
                || (revision == 0 && lock.end_revision.is_none())
                || (revision > lock.create_revision
                    && lock.end_revision.is_none_or(|end| end >= revision));
            let is_attempt = deletes(&planned) && is_own() && lock.has_ended(op.call, programs);
            let is_revoked = matches!(&op.request, Request::LeaseRevoke(it) if it.id == lock.lease)
                && programs.is_related(lock.client, op.client);
            if (deletes(access) && is_current) || is_attempt {
                if let Some(write) = &lock.late_write {
                    self.table.add(WarningKind::ExpiredLock, lock, write);
                }
            } else if !is_revoked {
                if ended == Some(lock.lease) {
                    lock.end_time = lock.end_time.min(access.end());
                }
                let is_replaced = matches!(op.request, Request::LeaseGrant(_))
                    && lock.has_ended(op.call, programs);
                let is_absent = shows_absence(access, lock);
                lock.is_loss_detected |=
                    (ended == Some(lock.lease) || is_replaced || is_absent) && is_own();
                if is_absent {
                    lock.on_deleted(access.revision, access.end(), &mut self.table);
                }
                return true;
            }
            released.push((
                lock.name().to_vec(),
                lock.create_revision,
                lock.has_ended(op.call, programs),
            ));
            false
        });
        for (name, revision, _) in released.iter().filter(|(.., has_ended)| !has_ended) {
            for next in &mut self.locks {
                if next.name() == name && next.create_revision > *revision {
                    next.start_time = next.start_time.max(op.call);
                }
            }
        }
        !released.is_empty()
    }

    /// Reports an unconditional deletion of a lock key while a former holder still uses it.
    fn find_foreign_release(
        &self,
        access: &KeyAccess,
        programs: &Programs,
        found: &mut WarningList,
    ) {
        let ([(delete, true)], []) = (&access.deletes[..], &access.compares[..]) else {
            return;
        };
        let op = access.op;
        let mut holders = self.locks.iter().filter(|lock| lock.key == delete.key);
        let is_former = |it: &&TrackedLock| {
            !it.is_queued
                && it.end_revision.is_some_and(|end| end < access.revision)
                && programs.is_related(it.client, op.client)
        };
        if let Some(old) = holders.find(is_former) {
            let is_certain = programs.is_same(old.client, op.client)
                && holders.any(|new| !programs.is_same(new.client, op.client));
            let text = format!(
                "a former holder of lock {:?} deleted the key of the next holder after its lease \
                 had run out",
                old.key
            );
            let (kind, confidence) = (
                WarningKind::ExpiredLock,
                if is_certain { Medium } else { Low },
            );
            found.add(
                &old.key,
                kind.at(access.end(), confidence, &[old.id, op.id], text),
            );
        }
    }

    fn on_acquired(&mut self, new: TrackedLock, access: &KeyAccess, programs: &Programs) {
        let mut is_known = false;
        self.locks.retain_mut(|old| {
            is_known |= (&old.key, old.create_revision) == (&new.key, new.create_revision);
            if old.key == new.key && old.create_revision < new.create_revision {
                old.on_deleted(new.create_revision, access.end(), &mut self.table);
            }
            // Threads may share a client, so with facts only the release ends a lock.
            let is_replaced = programs.is_same(old.client, new.client) && !programs.has_facts();
            !(is_replaced && old.has_ended(access.op.call, programs))
        });
        if !is_known {
            push_bounded(&mut self.locks, new, LOCKS_MAX);
        }
    }

    /// Returns the locks that the client of a call held or had lost when it sent the call. If it
    /// has no lock, returns those of its process.
    fn holders(&self, access: &KeyAccess, programs: &Programs) -> Vec<usize> {
        let op = access.op;
        let is_waiting = |lock: &TrackedLock| {
            self.locks.iter().any(|other| {
                other.create_revision < lock.create_revision
                    && other.name() == lock.name()
                    && op.call < other.loss_time(programs)
            })
        };
        let is_held = |lock: &TrackedLock| {
            programs.is_related(lock.client, op.client)
                && (access.revision == 0 || access.revision >= lock.create_revision)
                && op.call > lock.start_time
                && op.call.saturating_sub(programs.deadline(lock.lease)) < ABANDONED_AFTER
                && !is_waiting(lock)
        };
        let is_own = |index: &usize| programs.is_same(self.locks[*index].client, op.client);
        let all = 0..self.locks.len();
        let mut held = Vec::from_iter(all.filter(|index| is_held(&self.locks[*index])));
        if held.iter().any(is_own) {
            held.retain(is_own);
        }
        held
    }

    /// Attributes a write to a holder that has read the key and not written it, or to the newest.
    fn on_write(&mut self, key: &Text, holders: &[usize], access: &KeyAccess, programs: &Programs) {
        let best = holders.iter().max_by_key(|index| {
            let lock = &self.locks[**index];
            let is_pending = lock.has_read(key) && !lock.has_written(key);
            (lock.is_named(), is_pending, !lock.has_written(key))
        });
        if let Some(lock) = best.and_then(|index| self.locks.get_mut(*index)) {
            let write = UnfencedWrite {
                id: access.op.id,
                call: access.op.call,
                end: access.end(),
                key: key.clone(),
                value: access.puts.first().map(|put| put.value.clone()),
                revision: access.revision,
                is_own: programs.is_same(lock.client, access.op.client),
            };
            lock.on_write(write, programs, &mut self.table);
        }
    }

    pub fn on_watch(&mut self, watch: &WatchRecord, programs: &Programs) {
        let WatchItem::Response(response) = &watch.item else {
            return;
        };
        for event in response
            .events
            .iter()
            .filter(|it| it.kind == EventKind::Delete)
        {
            for lock in &mut self.locks {
                if lock.key == event.kv.key && lock.create_revision < event.kv.mod_revision {
                    lock.is_loss_detected |= programs.is_same(lock.client, watch.client);
                    lock.on_deleted(event.kv.mod_revision, watch.time, &mut self.table);
                }
            }
        }
    }

    pub fn finish(&mut self, found: &mut WarningList) {
        for entry in self.table.entries.drain(..) {
            let is_fenced = self.table.fenced.get(&entry.lock_pattern).is_some();
            for (key, mut warning) in entry.warnings {
                let is_late = warning.kind == WarningKind::ExpiredLock;
                warning.confidence = if is_fenced || !entry.is_named || !entry.is_own {
                    if !is_late && !entry.is_read {
                        continue;
                    }
                    Low
                } else if entry.is_modified && (is_late || entry.is_shared) {
                    High
                } else {
                    Medium
                };
                found.add(&key, warning);
            }
        }
    }
}

/// Returns the lock that a call has created, or whose earlier creation it has found.
fn acquired_lock(access: &KeyAccess) -> Option<TrackedLock> {
    access.reply?;
    let planned = access.planned();
    let put = planned.puts.iter().find(|put| put.lease != 0)?;
    access.compares.iter().find(|compare| {
        use CompareTarget::{Create, Mod, Version};
        compare.key == put.key && matches!(compare.target, Create(0) | Mod(0) | Version(0))
    })?;
    let mut pairs = access.reads.iter().flat_map(|(_, reply)| &reply.kvs);
    let create_revision = match access.is_rejected() {
        true => {
            pairs
                .find(|kv| kv.key == put.key && kv.lease == put.lease)?
                .create_revision
        }
        false => access.revision,
    };
    Some(TrackedLock {
        id: access.op.id,
        client: access.op.client,
        key: put.key.clone(),
        lease: put.lease,
        create_revision,
        start_time: access.op.call,
        is_queued: is_queue_key(put.key.bytes(), put.lease),
        end_revision: None,
        end_time: Time::MAX,
        is_loss_detected: false,
        reads: VecDeque::new(),
        writes: VecDeque::new(),
        late_write: None,
    })
}

/// Returns true if a read would have returned the lock key if it still existed.
fn shows_absence(access: &KeyAccess, lock: &TrackedLock) -> bool {
    access.revision > lock.create_revision
        && access.reads.iter().any(|(range, reply)| {
            range.revision == 0
                && usize::try_from(reply.count) == Ok(reply.kvs.len())
                && covers(&range.key, &range.range_end, &lock.key)
                && reply.kvs.iter().all(|kv| kv.key != lock.key)
        })
}
