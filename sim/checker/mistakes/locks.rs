//! Finds unconditional writes of programs that hold a lock, or held it until its lease ended.
//!
//! A lock is a key with a lease that a transaction creates if it is absent. Service registrations
//! have the same form, so the key must also end in the lease id, as in etcd's locks and elections,
//! or contain one of [`LOCK_WORDS`]. A put with a lease fails once that lease has ended, and
//! counts as conditional.
//!
//! A program that has detected the loss of a lock may continue with other work. Its write is then
//! reported only if it wrote the same key under the lock, or releases the lock afterwards.

use std::collections::VecDeque;

use super::access::{KeyAccess, covers, directory};
use super::programs::Programs;
use super::{MistakeKind, MistakeList, SECOND, push_bounded};
use crate::history::*;

const LOCK_WORDS: [&str; 6] = ["lock", "mutex", "leader", "elect", "owner", "master"];
/// Number of locks that are tracked at a time.
const LOCKS_MAX: usize = 256;
/// Time after the end of its TTL at which a lock counts as abandoned.
const ABANDONED_AFTER: Time = 30 * SECOND;

/// Write without a condition.
#[derive(Debug)]
struct UnfencedWrite {
    id: u64,
    call: Time,
    key: Text,
    revision: i64,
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
    /// Whether the key is one of a queue, in which the oldest key holds the lock.
    is_queued: bool,
    /// Lowest revision at which the key was certainly deleted.
    end_revision: Option<i64>,
    /// Time of the first response that showed the end of the lease.
    end_time: Time,
    /// Whether the program has received evidence of the end.
    is_loss_detected: bool,
    /// Last write before any evidence of the end.
    last_write: Option<UnfencedWrite>,
    /// Write after the detected loss, which is reported if the program releases the lock.
    late_write: Option<UnfencedWrite>,
}

impl TrackedLock {
    fn name(&self) -> &[u8] {
        if self.is_queued {
            directory(&self.key)
        } else {
            self.key.bytes()
        }
    }

    fn has_ended(&self, time: Time, programs: &Programs) -> bool {
        self.end_revision.is_some() || time > self.end_time.min(programs.deadline(self.lease))
    }

    fn on_deleted(&mut self, revision: i64, found: &mut MistakeList) {
        self.end_revision = Some(self.end_revision.map_or(revision, |end| end.min(revision)));
        if let Some(write) = self.last_write.take_if(|write| write.revision > revision) {
            self.report(MistakeKind::ExpiredLock, &write, found);
        }
    }

    fn on_write(&mut self, write: UnfencedWrite, programs: &Programs, found: &mut MistakeList) {
        let is_late = self.end_revision.is_some_and(|end| write.revision > end)
            || write.call > self.end_time.min(programs.deadline(self.lease));
        let is_protected = self
            .last_write
            .as_ref()
            .is_some_and(|last| last.key == write.key);
        if !is_late {
            self.report(MistakeKind::MissingFencing, &write, found);
            self.last_write = Some(write);
        } else if is_protected || !self.is_loss_detected {
            self.report(MistakeKind::ExpiredLock, &write, found);
        } else {
            self.late_write.get_or_insert(write);
        }
    }

    fn report(&self, kind: MistakeKind, write: &UnfencedWrite, found: &mut MistakeList) {
        let how = match kind == MistakeKind::ExpiredLock {
            true => "after its lease had run out",
            false => "without a condition",
        };
        let name = Text::from(self.name());
        let text = format!("the holder of lock {name:?} wrote {:?} {how}", write.key);
        found.add(kind, &write.key, write.call, &[self.id, write.id], text);
    }
}

/// Tracks locks and the writes of their holders.
#[derive(Debug, Default)]
pub(super) struct LockRules {
    locks: VecDeque<TrackedLock>,
}

impl LockRules {
    pub fn on_op(&mut self, access: &KeyAccess, programs: &Programs, found: &mut MistakeList) {
        let op = access.op;
        let ended = ended_lease(access);
        let mut is_release = false;
        self.locks.retain_mut(|lock| {
            let is_own = || programs.is_same(lock.client, op.client);
            let is_deleted = access
                .deletes
                .iter()
                .any(|(d, _)| covers(&d.key, &d.range_end, &lock.key));
            if (is_deleted && (lock.is_queued || lock.end_revision.is_none()))
                || (may_delete(&op.request, &lock.key) && is_own())
            {
                if let Some(write) = &lock.late_write {
                    lock.report(MistakeKind::ExpiredLock, write, found);
                }
                is_release = true;
                return false;
            }
            if matches!(&op.request, Request::LeaseRevoke(r) if r.id == lock.lease) && is_own() {
                return false;
            }
            if ended == Some(lock.lease) {
                lock.end_time = lock.end_time.min(op.ret.unwrap_or(op.call));
            }
            let is_replaced =
                matches!(op.request, Request::LeaseGrant(_)) && lock.has_ended(op.call, programs);
            let is_absent = shows_absence(access, lock);
            if (ended == Some(lock.lease) || is_replaced || is_absent) && is_own() {
                lock.is_loss_detected = true;
            }
            if is_absent {
                lock.on_deleted(access.revision, found);
            }
            true
        });
        if let Some(new) = acquired_lock(access) {
            self.on_acquired(new, op.call, programs, found);
        } else if !is_release && let Some(write) = unfenced_write(access) {
            self.on_write(write, op.client, programs, found);
        }
    }

    fn on_acquired(
        &mut self,
        new: TrackedLock,
        time: Time,
        programs: &Programs,
        found: &mut MistakeList,
    ) {
        self.locks.retain_mut(|old| {
            if old.key == new.key && old.create_revision < new.create_revision {
                old.on_deleted(new.create_revision, found);
            }
            !(programs.is_same(old.client, new.client) && old.has_ended(time, programs))
        });
        push_bounded(&mut self.locks, new, LOCKS_MAX);
    }

    /// Attributes a write to the newest lock of its program, unless the program waits for it.
    fn on_write(
        &mut self,
        write: UnfencedWrite,
        client: u64,
        programs: &Programs,
        found: &mut MistakeList,
    ) {
        let is_own = |lock: &TrackedLock| {
            programs.is_same(lock.client, client)
                && (write.revision == 0 || write.revision > lock.create_revision)
                && write.call.saturating_sub(programs.deadline(lock.lease)) < ABANDONED_AFTER
        };
        let is_waiting = |lock: &TrackedLock| {
            self.locks.iter().any(|other| {
                other.create_revision < lock.create_revision
                    && other.name() == lock.name()
                    && !other.has_ended(write.call, programs)
            })
        };
        let held = self
            .locks
            .iter()
            .rposition(|lock| is_own(lock) && !is_waiting(lock));
        if let Some(index) = held {
            self.locks[index].on_write(write, programs, found);
        }
    }

    pub fn on_watch(&mut self, watch: &WatchRecord, programs: &Programs, found: &mut MistakeList) {
        let WatchItem::Response(response) = &watch.item else {
            return;
        };
        for event in response
            .events
            .iter()
            .filter(|event| event.kind == EventKind::Delete)
        {
            for lock in &mut self.locks {
                if lock.key == event.kv.key && lock.create_revision < event.kv.mod_revision {
                    lock.is_loss_detected |= programs.is_same(lock.client, watch.client);
                    lock.on_deleted(event.kv.mod_revision, found);
                }
            }
        }
    }
}

/// Returns true if a request deletes the key when its conditions hold.
fn may_delete(request: &Request, key: &Text) -> bool {
    match request {
        Request::DeleteRange(delete) => covers(&delete.key, &delete.range_end, key),
        Request::Txn(txn) => txn.success.iter().any(|inner| may_delete(inner, key)),
        _ => false,
    }
}

fn acquired_lock(access: &KeyAccess) -> Option<TrackedLock> {
    access.reply?;
    let put = access.puts.iter().find(|put| put.lease != 0)?;
    access.compares.iter().find(|compare| {
        use CompareTarget::{Create, Mod, Version};
        compare.key == put.key && matches!(compare.target, Create(0) | Mod(0) | Version(0))
    })?;
    let key = String::from_utf8_lossy(put.key.bytes()).to_lowercase();
    let is_queued = key.ends_with(&format!("/{:x}", put.lease));
    let is_named = key
        .split(|letter: char| !letter.is_alphabetic())
        .any(|word| LOCK_WORDS.iter().any(|start| word.starts_with(start)));
    (is_queued || is_named).then(|| TrackedLock {
        id: access.op.id,
        client: access.op.client,
        key: put.key.clone(),
        lease: put.lease,
        create_revision: access.revision,
        is_queued,
        end_revision: None,
        end_time: Time::MAX,
        is_loss_detected: false,
        last_write: None,
        late_write: None,
    })
}

fn unfenced_write(access: &KeyAccess) -> Option<UnfencedWrite> {
    let op = access.op;
    let is_fenced = !access.compares.is_empty() || access.puts.iter().any(|put| put.lease != 0);
    if is_fenced || matches!(op.outcome, Outcome::Failed(_)) {
        return None;
    }
    let put = access.puts.first().map(|put| &put.key);
    let key = put.or_else(|| access.changed_keys().next())?.clone();
    Some(UnfencedWrite {
        id: op.id,
        call: op.call,
        key,
        revision: access.revision,
    })
}

/// Returns the lease whose end a response shows.
fn ended_lease(access: &KeyAccess) -> Option<i64> {
    match (&access.op.request, access.reply?) {
        (Request::LeaseRevoke(lease), _) => Some(lease.id),
        (Request::LeaseKeepAlive(lease), Reply::LeaseKeepAlive(r)) if r.ttl <= 0 => Some(lease.id),
        (_, Reply::LeaseTimeToLive(lease)) if lease.ttl < 0 => Some(lease.id),
        _ => None,
    }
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
