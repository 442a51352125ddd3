//! Simulates the locks and elections of etcd's clients: each contender creates a key with a lease,
//! and the oldest key of the lock owns it.
//!
//! The check relies only on the guarantees of leases: while the lease of an owner cannot have
//! expired, no other client may become owner. Writes of an owner are conditional on the creation
//! revision of its key. The history checkers detect a guarded write without the lock.

use std::collections::BTreeMap;

use fated_core::kernel::{Request, Response};
use fated_proto::{etcdserverpb as rpc, etcdserverpb::compare::TargetUnion};

use super::{
    Job, JobAction, JobContext, JobState,
    leases::{fresh_id, grant, keep_alive, mark_leases_used, revoke},
    ok_response,
    requests::{self, compare, prefix_range_end, range_in, revision_of},
};
use crate::{plan::script::LockStep, world::operation::CallOutcome};

/// Interval at which a waiting client checks the lock, in nanoseconds. [`POLLS_MAX`] is the maximum
/// number of checks.
const POLL_NANOS: u64 = 100_000_000;
const POLLS_MAX: u32 = 40;

/// Ownership periods of all locks. They are checked after the run, because a later clock jump may
/// shorten a lease.
#[derive(Debug, Default)]
pub(super) struct LockHistory {
    by_lock: BTreeMap<String, BTreeMap<(usize, u64), Ownership>>,
}

/// Period in which a client owned a lock.
#[derive(Clone, Copy, Debug)]
struct Ownership {
    from: u64,
    /// Last confirmed TTL of its lease.
    confirmed_ttl: ConfirmedTtl,
    /// Time at which the client released the lock.
    released_at: Option<u64>,
}

/// Send time and TTL in seconds of a successful grant or renewal.
#[derive(Clone, Copy, Default, Debug)]
struct ConfirmedTtl {
    sent_at: u64,
    seconds: i64,
}

impl JobState {
    /// Checks that no two clients owned a lock at the same time.
    pub fn check_locks(&mut self) {
        let mut found = None;
        for (lock, ownerships) in &self.ownerships.by_lock {
            let mut spans: Vec<(u64, u64, (usize, u64))> = ownerships
                .iter()
                .map(|(owner_id, ownership)| (ownership.from, self.end_of(ownership), *owner_id))
                .filter(|(from, until, _)| from <= until)
                .collect();
            spans.sort_unstable();
            let pairs = spans.windows(2);
            let overlap = pairs.filter(|pair| pair[1].0 <= pair[0].1);
            for pair in overlap {
                found.get_or_insert_with(|| format!("{lock}: {:?} and {:?}", pair[0], pair[1]));
            }
        }
        if let Some(message) = found {
            self.fail("no two hold a lock while their leases live", message);
        }
    }

    fn end_of(&self, ownership: &Ownership) -> u64 {
        let until = self.earliest_lease_expiry(
            ownership.confirmed_ttl.sent_at,
            ownership.confirmed_ttl.seconds,
        );
        ownership.released_at.map_or(until, |back| until.min(back))
    }
}

/// Creates the job of a step.
pub(super) fn job(step: &LockStep) -> Box<dyn Job> {
    Box::new(LockJob {
        prefix: match step.election {
            true => format!("elect/{}/", step.lock),
            false => format!("lock/{}/", step.lock),
        },
        writes: step.writes,
        step: step.clone(),
        ..LockJob::default()
    })
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum LockStage {
    #[default]
    Grant,
    /// Creates its key, or finds the existing one.
    Acquire,
    /// Waits until there is no older key.
    Wait,
    KeepAlive,
    /// Writes while it owns the lock.
    Write,
    Unlock,
    Revoke,
    Done,
}

#[derive(Default, Debug)]
struct LockJob {
    step: LockStep,
    prefix: String,
    stage: LockStage,
    lease: i64,
    serial: u64,
    confirmed_ttl: ConfirmedTtl,
    /// Creation revision of its key.
    created: i64,
    polls: u32,
    writes: u64,
    /// Whether it owns the lock.
    is_owner: bool,
    paused: bool,
}

impl LockJob {
    fn key(&self) -> String {
        format!("{}{:x}", self.prefix, self.lease)
    }

    fn ownership_guard(&self) -> rpc::Compare {
        compare(self.key(), TargetUnion::CreateRevision(self.created))
    }

    /// Returns the request for the oldest key of the lock.
    fn owner(&self) -> rpc::RangeRequest {
        rpc::RangeRequest {
            limit: 1,
            sort_order: rpc::range_request::SortOrder::Ascend as i32,
            sort_target: rpc::range_request::SortTarget::Create as i32,
            ..requests::range(self.prefix.clone(), prefix_range_end(&self.prefix))
        }
    }

    /// Returns the request for the newest key that is older than its own.
    fn predecessor(&self) -> rpc::RangeRequest {
        rpc::RangeRequest {
            max_create_revision: self.created - 1,
            sort_order: rpc::range_request::SortOrder::Descend as i32,
            ..self.owner()
        }
    }

    fn acquire(&self, context: &JobContext<'_>) -> Request {
        let key = self.key();
        let mut put = requests::put(key.clone(), context.write_id, 1);
        put.lease = self.lease;
        let absent = compare(key.clone(), TargetUnion::CreateRevision(0));
        let owner = || Request::Range(self.owner());
        let get = requests::read(key, Vec::new());
        requests::txn(absent, vec![Request::Put(put), owner()], vec![get, owner()])
    }

    /// Returns a write that is conditional on owning the lock: of a protected value, or of the
    /// proclamation of an election.
    fn guarded(&self, context: &JobContext<'_>) -> Request {
        let mut put = requests::put(format!("guarded/{}", self.prefix), context.write_id, 1);
        if self.step.election {
            put = requests::put(self.key(), context.write_id, 1);
            put.lease = self.lease;
        }
        let get = Request::Range(self.owner());
        requests::txn(self.ownership_guard(), vec![Request::Put(put)], vec![get])
    }

    fn unlock(&self, context: &JobContext<'_>) -> Request {
        let delete = requests::unique_delete(&self.key(), context.write_id);
        requests::txn(
            self.ownership_guard(),
            vec![delete],
            vec![Request::Range(self.owner())],
        )
    }

    /// Records the start of ownership after a response that shows its key as the oldest.
    fn record_ownership(&mut self, context: &mut JobContext<'_>) {
        self.is_owner = true;
        context
            .counters
            .hit(match (self.step.election, self.polls) {
                (false, 0) => "work: lock acquired at once",
                (false, _) => "work: lock acquired after a wait",
                (true, 0) => "work: election won at once",
                (true, _) => "work: election won after a wait",
            });
        let ownership = Ownership {
            from: context.now,
            confirmed_ttl: self.confirmed_ttl,
            released_at: None,
        };
        let owner_id = self.owner_id(context);
        let ownerships = context.shared.ownerships.by_lock.entry(self.prefix.clone());
        ownerships.or_default().insert(owner_id, ownership);
        self.stage = match self.writes {
            0 => self.release_stage(),
            _ => LockStage::Write,
        };
    }

    fn owner_id(&self, context: &JobContext<'_>) -> (usize, u64) {
        (context.write_id.client, self.serial)
    }

    fn own_lock<'d>(&self, context: &'d mut JobContext<'_>) -> Option<&'d mut Ownership> {
        let owner_id = self.owner_id(context);
        let ownerships = context.shared.ownerships.by_lock.get_mut(&self.prefix);
        ownerships.and_then(|ownerships| ownerships.get_mut(&owner_id))
    }

    fn record_confirmed_ttl(&mut self, seconds: i64, context: &mut JobContext<'_>) {
        self.confirmed_ttl = ConfirmedTtl {
            sent_at: context.sent_at,
            seconds,
        };
        let confirmed_ttl = self.confirmed_ttl;
        if let Some(ownership) = self.own_lock(context) {
            ownership.confirmed_ttl = confirmed_ttl;
        }
    }

    fn release_stage(&self) -> LockStage {
        match self.step.gives_back {
            true => LockStage::Unlock,
            false => LockStage::Done,
        }
    }
}

impl Job for LockJob {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        if std::mem::take(&mut self.paused) {
            return JobAction::Pause(match self.stage {
                LockStage::Wait => POLL_NANOS,
                _ => self.step.pause_us * 1000,
            });
        }
        JobAction::Send(match self.stage {
            LockStage::Grant => {
                self.lease = fresh_id(context.write_id);
                self.serial = context.write_id.serial;
                mark_leases_used(context);
                grant(self.lease, self.step.ttl)
            }
            LockStage::Acquire => self.acquire(context),
            LockStage::Wait => Request::Range(self.predecessor()),
            LockStage::KeepAlive => keep_alive(self.lease),
            LockStage::Write => self.guarded(context),
            LockStage::Unlock => {
                // The lock may be released from now on.
                let now = context.now;
                if let Some(ownership) = self.own_lock(context) {
                    ownership.released_at.get_or_insert(now);
                }
                self.unlock(context)
            }
            LockStage::Revoke => revoke(self.lease),
            LockStage::Done => return JobAction::Done,
        })
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        let Some(response) = ok_response(outcome) else {
            self.polls += 1;
            let is_definite = matches!(outcome, CallOutcome::Failed(_));
            self.stage = match self.stage {
                _ if is_definite || self.polls >= POLLS_MAX => LockStage::Done,
                // The outcome is unknown. The next attempt finds the key if it exists.
                LockStage::Acquire => LockStage::Acquire,
                LockStage::Wait | LockStage::KeepAlive => LockStage::KeepAlive,
                LockStage::Grant
                | LockStage::Write
                | LockStage::Unlock
                | LockStage::Revoke
                | LockStage::Done => LockStage::Done,
            };
            return;
        };
        match (self.stage, response) {
            (LockStage::Grant, Response::LeaseGrant(lease)) => {
                self.record_confirmed_ttl(lease.ttl, context);
                self.stage = LockStage::Acquire;
            }
            (LockStage::Acquire, Response::Txn(response)) => self.on_acquired(response, context),
            (LockStage::Wait, Response::Range(response)) => self.on_poll(response, context),
            (LockStage::KeepAlive, Response::LeaseKeepAlive(lease)) if lease.ttl > 0 => {
                self.record_confirmed_ttl(lease.ttl, context);
                self.stage = match self.is_owner {
                    false => LockStage::Wait,
                    true => LockStage::Write,
                };
            }
            (LockStage::Write, Response::Txn(response)) => self.on_written(response, context),
            (LockStage::Unlock, Response::Txn(response)) => {
                context.counters.hit(match response.succeeded {
                    true => "work: lock given back",
                    false => "work: lock lost before it was given back",
                });
                self.stage = LockStage::Revoke;
            }
            (_, _) => {
                if self.stage == LockStage::KeepAlive {
                    context.counters.hit("work: lock lost with its lease");
                }
                self.stage = LockStage::Done;
            }
        }
    }
}

impl LockJob {
    fn on_acquired(&mut self, response: &rpc::TxnResponse, context: &mut JobContext<'_>) {
        self.created = match response.succeeded {
            true => revision_of(response.header.as_ref()),
            false => {
                let found = range_in(response, 0).and_then(|range| range.kvs.first());
                found.map_or(0, |pair| pair.create_revision)
            }
        };
        let owner = range_in(response, 1).and_then(|range| range.kvs.first());
        match owner {
            Some(owner) if owner.create_revision == self.created => self.record_ownership(context),
            Some(_) if self.created > 0 => {
                context.counters.hit("work: lock contended");
                self.stage = LockStage::Wait;
            }
            Some(_) | None => self.stage = LockStage::Done,
        }
    }

    /// Evaluates a check for older keys. Without an older key, the client owns the lock only if its
    /// own key still exists. It assumes so while its lease cannot have expired, and otherwise
    /// acquires the lock again.
    fn on_poll(&mut self, response: &rpc::RangeResponse, context: &mut JobContext<'_>) {
        self.polls += 1;
        if response.kvs.is_empty() {
            if context.now
                <= context
                    .shared
                    .earliest_lease_expiry(self.confirmed_ttl.sent_at, self.confirmed_ttl.seconds)
            {
                return self.record_ownership(context);
            }
            // Its lease may have expired, so it must acquire the lock again.
            self.stage = LockStage::Acquire;
        } else if self.polls < POLLS_MAX {
            self.paused = true;
            if self.polls.is_multiple_of(8) {
                self.stage = LockStage::KeepAlive;
                self.paused = false;
            }
        } else {
            context.counters.hit("work: lock given up");
            self.stage = LockStage::Unlock;
        }
    }

    fn on_written(&mut self, response: &rpc::TxnResponse, context: &mut JobContext<'_>) {
        if !response.succeeded {
            context.counters.hit("work: guarded write refused");
            self.stage = LockStage::Done;
            return;
        }
        context.counters.hit("work: guarded write done");
        self.writes -= 1;
        self.paused = true;
        self.stage = match self.writes {
            0 => self.release_stage(),
            left if left % 2 == 1 => LockStage::KeepAlive,
            _ => LockStage::Write,
        };
    }
}
