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
    Context, Job, Shared, Turn, answer,
    leases::{fresh_id, grant, keep_alive, note_use, revoke},
    requests::{self, compare, prefix_range_end, range_in, revision_of},
};
use crate::{plan::script::LockStep, world::operation::Outcome};

/// Interval at which a waiting client checks the lock, in nanoseconds. [`LOOKS_MAX`] is the maximum
/// number of checks.
const LOOK_NANOS: u64 = 100_000_000;
const LOOKS_MAX: u32 = 40;

/// Ownership periods of all locks. They are checked after the run, because a later clock jump may
/// shorten a lease.
#[derive(Debug, Default)]
pub(super) struct Holds {
    by_lock: BTreeMap<String, BTreeMap<(usize, u64), Hold>>,
}

/// Period in which a client owned a lock.
#[derive(Clone, Copy, Debug)]
struct Hold {
    from: u64,
    /// Last confirmed TTL of its lease.
    promise: Promise,
    /// Time at which the client released the lock.
    given_back: Option<u64>,
}

/// Send time and TTL in seconds of a successful grant or renewal.
#[derive(Clone, Copy, Default, Debug)]
struct Promise {
    called: u64,
    seconds: i64,
}

impl Shared {
    /// Checks that no two clients owned a lock at the same time.
    pub fn check_locks(&mut self) {
        let mut found = None;
        for (lock, holds) in &self.holds.by_lock {
            let mut spans: Vec<(u64, u64, (usize, u64))> = holds
                .iter()
                .map(|(who, hold)| (hold.from, self.end_of(hold), *who))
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

    fn end_of(&self, hold: &Hold) -> u64 {
        let until = self.earliest_lease_expiry(hold.promise.called, hold.promise.seconds);
        hold.given_back.map_or(until, |back| until.min(back))
    }
}

/// Creates the job of a step.
pub(super) fn job(step: &LockStep) -> Box<dyn Job> {
    Box::new(Locker {
        prefix: match step.election {
            true => format!("elect/{}/", step.lock),
            false => format!("lock/{}/", step.lock),
        },
        writes: step.writes,
        step: step.clone(),
        stage: Stage::Grant,
        lease: 0,
        serial: 0,
        promise: Promise::default(),
        created: 0,
        looks: 0,
        held: false,
        paused: false,
    })
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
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

#[derive(Debug)]
struct Locker {
    step: LockStep,
    prefix: String,
    stage: Stage,
    lease: i64,
    serial: u64,
    promise: Promise,
    /// Creation revision of its key.
    created: i64,
    looks: u32,
    writes: u64,
    /// Whether it owns the lock.
    held: bool,
    paused: bool,
}

impl Locker {
    fn key(&self) -> String {
        format!("{}{:x}", self.prefix, self.lease)
    }

    fn mine(&self) -> rpc::Compare {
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
            limit: 1,
            max_create_revision: self.created - 1,
            sort_order: rpc::range_request::SortOrder::Descend as i32,
            sort_target: rpc::range_request::SortTarget::Create as i32,
            ..requests::range(self.prefix.clone(), prefix_range_end(&self.prefix))
        }
    }

    fn acquire(&self, context: &Context<'_>) -> Request {
        let key = self.key();
        let mut put = requests::put(key.clone(), context.author, 1);
        put.lease = self.lease;
        let absent = compare(key.clone(), TargetUnion::CreateRevision(0));
        let owner = || Request::Range(self.owner());
        let get = requests::read(key, Vec::new());
        requests::txn(absent, vec![Request::Put(put), owner()], vec![get, owner()])
    }

    /// Returns a write that is conditional on owning the lock: of a protected value, or of the
    /// proclamation of an election.
    fn guarded(&self, context: &Context<'_>) -> Request {
        let mut put = requests::put(format!("guarded/{}", self.prefix), context.author, 1);
        if self.step.election {
            put = requests::put(self.key(), context.author, 1);
            put.lease = self.lease;
        }
        let get = Request::Range(self.owner());
        requests::txn(self.mine(), vec![Request::Put(put)], vec![get])
    }

    fn unlock(&self, context: &Context<'_>) -> Request {
        let delete = requests::delete_own(&self.key(), context.author);
        requests::txn(
            self.mine(),
            vec![delete],
            vec![Request::Range(self.owner())],
        )
    }

    /// Records the start of ownership after a response that shows its key as the oldest.
    fn hold(&mut self, context: &mut Context<'_>) {
        self.held = true;
        context
            .counters
            .hit(match (self.step.election, self.looks) {
                (false, 0) => "work: lock acquired at once",
                (false, _) => "work: lock acquired after a wait",
                (true, 0) => "work: election won at once",
                (true, _) => "work: election won after a wait",
            });
        let hold = Hold {
            from: context.now,
            promise: self.promise,
            given_back: None,
        };
        let who = self.who(context);
        let holds = context.shared.holds.by_lock.entry(self.prefix.clone());
        holds.or_default().insert(who, hold);
        self.stage = match self.writes {
            0 => self.give_back(),
            _ => Stage::Write,
        };
    }

    fn who(&self, context: &Context<'_>) -> (usize, u64) {
        (context.author.client, self.serial)
    }

    fn own_lock<'d>(&self, context: &'d mut Context<'_>) -> Option<&'d mut Hold> {
        let who = self.who(context);
        let holds = context.shared.holds.by_lock.get_mut(&self.prefix);
        holds.and_then(|holds| holds.get_mut(&who))
    }

    fn record_confirmed_ttl(&mut self, seconds: i64, context: &mut Context<'_>) {
        self.promise = Promise {
            called: context.called,
            seconds,
        };
        let promise = self.promise;
        if let Some(hold) = self.own_lock(context) {
            hold.promise = promise;
        }
    }

    fn give_back(&self) -> Stage {
        match self.step.gives_back {
            true => Stage::Unlock,
            false => Stage::Done,
        }
    }
}

impl Job for Locker {
    fn next(&mut self, context: &mut Context<'_>) -> Turn {
        if std::mem::take(&mut self.paused) {
            return Turn::Pause(match self.stage {
                Stage::Wait => LOOK_NANOS,
                _ => self.step.pause_us * 1000,
            });
        }
        Turn::Ask(match self.stage {
            Stage::Grant => {
                self.lease = fresh_id(context.author);
                self.serial = context.author.serial;
                note_use(context);
                grant(self.lease, self.step.ttl)
            }
            Stage::Acquire => self.acquire(context),
            Stage::Wait => Request::Range(self.predecessor()),
            Stage::KeepAlive => keep_alive(self.lease),
            Stage::Write => self.guarded(context),
            Stage::Unlock => {
                // The lock may be released from now on.
                let now = context.now;
                if let Some(hold) = self.own_lock(context) {
                    hold.given_back.get_or_insert(now);
                }
                self.unlock(context)
            }
            Stage::Revoke => revoke(self.lease),
            Stage::Done => return Turn::Done,
        })
    }

    fn hear(&mut self, context: &mut Context<'_>, outcome: &Outcome) {
        let Some(response) = answer(outcome) else {
            self.looks += 1;
            let for_certain = matches!(outcome, Outcome::Failed(_));
            self.stage = match self.stage {
                _ if for_certain || self.looks >= LOOKS_MAX => Stage::Done,
                // The outcome is unknown. The next attempt finds the key if it exists.
                Stage::Acquire => Stage::Acquire,
                Stage::Wait | Stage::KeepAlive => Stage::KeepAlive,
                Stage::Grant | Stage::Write | Stage::Unlock | Stage::Revoke | Stage::Done => {
                    Stage::Done
                }
            };
            return;
        };
        match (self.stage, response) {
            (Stage::Grant, Response::LeaseGrant(lease)) => {
                self.record_confirmed_ttl(lease.ttl, context);
                self.stage = Stage::Acquire;
            }
            (Stage::Acquire, Response::Txn(response)) => self.on_acquired(response, context),
            (Stage::Wait, Response::Range(response)) => self.on_look(response, context),
            (Stage::KeepAlive, Response::LeaseKeepAlive(lease)) if lease.ttl > 0 => {
                self.record_confirmed_ttl(lease.ttl, context);
                self.stage = match self.held {
                    false => Stage::Wait,
                    true => Stage::Write,
                };
            }
            (Stage::Write, Response::Txn(response)) => self.on_written(response, context),
            (Stage::Unlock, Response::Txn(response)) => {
                context.counters.hit(match response.succeeded {
                    true => "work: lock given back",
                    false => "work: lock lost before it was given back",
                });
                self.stage = Stage::Revoke;
            }
            (_, _) => {
                if self.stage == Stage::KeepAlive {
                    context.counters.hit("work: lock lost with its lease");
                }
                self.stage = Stage::Done;
            }
        }
    }
}

impl Locker {
    fn on_acquired(&mut self, response: &rpc::TxnResponse, context: &mut Context<'_>) {
        self.created = match response.succeeded {
            true => revision_of(response.header.as_ref()),
            false => {
                let found = range_in(response, 0).and_then(|range| range.kvs.first());
                found.map_or(0, |pair| pair.create_revision)
            }
        };
        let owner = range_in(response, 1).and_then(|range| range.kvs.first());
        match owner {
            Some(owner) if owner.create_revision == self.created => self.hold(context),
            Some(_) if self.created > 0 => {
                context.counters.hit("work: lock contended");
                self.stage = Stage::Wait;
            }
            Some(_) | None => self.stage = Stage::Done,
        }
    }

    /// Evaluates a check for older keys. Without an older key, the client owns the lock only if its
    /// own key still exists. It assumes so while its lease cannot have expired, and otherwise
    /// acquires the lock again.
    fn on_look(&mut self, response: &rpc::RangeResponse, context: &mut Context<'_>) {
        self.looks += 1;
        if response.kvs.is_empty() {
            if context.now
                <= context
                    .shared
                    .earliest_lease_expiry(self.promise.called, self.promise.seconds)
            {
                return self.hold(context);
            }
            // Its lease may have expired, so it must acquire the lock again.
            self.stage = Stage::Acquire;
        } else if self.looks < LOOKS_MAX {
            self.paused = true;
            if self.looks.is_multiple_of(8) {
                self.stage = Stage::KeepAlive;
                self.paused = false;
            }
        } else {
            context.counters.hit("work: lock given up");
            self.stage = Stage::Unlock;
        }
    }

    fn on_written(&mut self, response: &rpc::TxnResponse, context: &mut Context<'_>) {
        if !response.succeeded {
            context.counters.hit("work: guarded write refused");
            self.stage = Stage::Done;
            return;
        }
        context.counters.hit("work: guarded write done");
        self.writes -= 1;
        self.paused = true;
        self.stage = match self.writes {
            0 => self.give_back(),
            left if left % 2 == 1 => Stage::KeepAlive,
            _ => Stage::Write,
        };
    }
}
