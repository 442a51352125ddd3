//! Checks the guarantees of the recipes against the facts that they report.
//!
//! The checks rely on the same lease guarantee as `world::work`: a lease lasts for the last
//! confirmed TTL, reduced by the maximum clock error.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::kernel::StreamId;
use fated_proto::{etcdserverpb as rpc, mvccpb};

use super::{
    super::{JobContext, JobState},
    streams::{Stream, StreamOp},
};

const ONE_HOLDER_AT_A_TIME: &str = "a recipe lets one at a time hold what it gives out";
const WORKERS_HAVE_THEIR_LEASE: &str = "who works under a lease still has it";
const FENCING_TOKENS_GROW: &str = "fencing tokens only grow";
const ITEM_IS_TAKEN_ONCE: &str = "a queue hands each item to one worker";
const BARRIER_HOLDS_ITEMS: &str = "a barrier holds items back";
const ANNOUNCED_INSTANCES_ARE_FOUND: &str = "who announces itself is found";
const ONE_CANDIDATE_WINS: &str = "of all who want their name in a key one gets it";
const LEASED_KEYS_ARE_REMOVED: &str = "what was written under a lease is gone with it";
const REPORTED_LEASE_LOSS_IS_REAL: &str = "who is told to be lost has lost its lease";

/// State shared by all recipes.
#[derive(Default, Debug)]
pub struct RecipeState {
    /// Last successful grant or renewal of each lease: send time and TTL in seconds.
    pub confirmed_ttls: BTreeMap<i64, (u64, i64)>,
    /// Leases with a requested revocation.
    pub revoked: BTreeSet<i64>,
    /// Lease of each key, and the time since which the key is known to exist.
    pub under_lease: BTreeMap<Vec<u8>, (i64, u64)>,
    /// Open streams of recipes.
    pub streams: BTreeMap<StreamId, Stream>,
    /// Pending operations on streams.
    pub stream_ops: Vec<StreamOp>,
    /// Number of streams opened so far.
    pub opened: u64,
    /// Lease of the owner of each exclusive resource.
    holds: BTreeMap<String, i64>,
    /// Highest fencing token of a confirmed write, by lock.
    tokens: BTreeMap<String, i64>,
    added: BTreeSet<String>,
    /// Items whose removal has started. `finished` contains those whose removal is confirmed.
    finishing: BTreeSet<String>,
    finished: BTreeSet<String>,
    barriers: BTreeMap<String, Barrier>,
    names: BTreeMap<String, String>,
    used: bool,
}

/// Barrier of a queue.
#[derive(Default, Debug)]
struct Barrier {
    /// Time since which the barrier is known to exist.
    since: Option<u64>,
    /// Number of processes that may remove it at any time.
    pending_releases: u64,
}

/// Fact reported by a recipe.
#[derive(Debug)]
pub enum Fact {
    /// Event to be counted.
    Count(&'static str),
    /// Violation found by the recipe process.
    Violation(&'static str, String),
    /// The process owns an exclusive resource with this lease.
    Acquire(String, i64),
    /// The process releases the resource.
    Release(String, i64),
    /// The process works while it relies on this lease.
    LeaseUse(i64),
    /// The process has written with a fencing token. The last field is the highest token before.
    FencedWrite(String, i64, i64),
    Enqueue(String),
    /// The process took an item of a queue, after a search that began at this time.
    Dequeue(String, u64),
    RemovalStart(String),
    RemovalEnd(String),
    /// A barrier exists.
    BarrierSet(String),
    /// The barrier is about to be removed. `BarrierReleaseEnd` follows after its removal.
    BarrierReleaseStart(String),
    BarrierReleaseEnd(String),
    /// The process found these instances of a service, in a search that began at this time.
    Discovery(String, u64, Vec<String>),
    /// The process read this name in a key.
    NameRead(String, String),
    /// The process was notified that the writer of a key is lost.
    WorkerLoss(String),
}

impl RecipeState {
    /// Returns the highest fencing token of a confirmed write.
    pub fn token(&self, resource: &str) -> i64 {
        self.tokens.get(resource).copied().unwrap_or(0)
    }
}

impl JobState {
    /// Returns true if a lease cannot have expired yet.
    fn lease_must_exist(&self, lease: i64, now: u64) -> bool {
        let facts = &self.recipes;
        let confirmed = facts.confirmed_ttls.get(&lease);
        let confirmed = confirmed.filter(|_| !facts.revoked.contains(&lease));
        confirmed
            .is_some_and(|(sent_at, seconds)| self.earliest_lease_expiry(*sent_at, *seconds) > now)
    }
}

/// Checks a reported fact.
pub fn check(context: &mut JobContext<'_>, reported: Fact) {
    let now = context.now;
    let shared = &mut *context.shared;
    shared.recipes.used = true;
    match reported {
        Fact::Count(counter) => context.counters.hit(counter),
        Fact::Violation(guarantee, message) => shared.fail(guarantee, message),
        Fact::Acquire(resource, lease) => {
            let before = shared.recipes.holds.insert(resource.clone(), lease);
            if let Some(before) = before.filter(|before| shared.lease_must_exist(*before, now)) {
                let message = format!("{resource}: {before:x} and {lease:x}");
                shared.fail(ONE_HOLDER_AT_A_TIME, message);
            }
        }
        Fact::Release(resource, lease) => {
            let holds = &mut shared.recipes.holds;
            if holds.get(&resource) == Some(&lease) {
                holds.remove(&resource);
            }
        }
        Fact::LeaseUse(lease) => {
            let (sent_at, seconds) = shared.recipes.confirmed_ttls[&lease];
            let ends = sent_at + seconds.unsigned_abs() * 1_000_000_000;
            if now > ends {
                let message = format!("{lease:x} is over since {ends}");
                shared.fail(WORKERS_HAVE_THEIR_LEASE, message);
            }
        }
        Fact::FencedWrite(resource, token, before) => {
            let greatest = shared.recipes.tokens.entry(resource.clone()).or_default();
            *greatest = token.max(*greatest);
            if token < before {
                let message = format!("{resource}: {token} behind {before}");
                shared.fail(FENCING_TOKENS_GROW, message);
            }
        }
        Fact::Discovery(service, began, found) => {
            let prefix = format!("services/{service}/");
            let leased = shared.recipes.under_lease.iter();
            let mut known = leased.filter_map(|(key, (lease, since))| {
                let address = str::from_utf8(key).ok()?.strip_prefix(&prefix)?;
                (*since < began && shared.lease_must_exist(*lease, now)).then_some(address)
            });
            if let Some(address) = known.find(|address| !found.iter().any(|one| one == address)) {
                let message = format!("{prefix}{address} is not in {found:?}");
                shared.fail(ANNOUNCED_INSTANCES_ARE_FOUND, message);
            }
        }
        Fact::NameRead(key, name) => {
            let names = &mut shared.recipes.names;
            let first = names.entry(key.clone()).or_insert(name.clone());
            if *first != name {
                let message = format!("{key}: {first} and {name}");
                shared.fail(ONE_CANDIDATE_WINS, message);
            }
        }
        Fact::WorkerLoss(key) => {
            if let Some(&(lease, _)) = shared.recipes.under_lease.get(key.as_bytes())
                && shared.lease_must_exist(lease, now)
            {
                let message = format!("{key}, and lease {lease:x} cannot have expired");
                shared.fail(REPORTED_LEASE_LOSS_IS_REAL, message);
            }
        }
        queue_fact => {
            if let Some((guarantee, message)) = shared.recipes.check_queue(queue_fact, now) {
                shared.fail(guarantee, message);
            }
        }
    }
}

impl RecipeState {
    fn check_queue(&mut self, reported: Fact, now: u64) -> Option<(&'static str, String)> {
        match reported {
            Fact::Enqueue(item) => {
                self.added.insert(item);
            }
            Fact::Dequeue(queue, began) => {
                let barrier = self
                    .barriers
                    .get(&queue)
                    .filter(|barrier| barrier.pending_releases == 0);
                let since = barrier.and_then(|barrier| barrier.since);
                let since = since.filter(|since| *since < began)?;
                let message = format!("{queue}: taken since {began}, held since {since}");
                return Some((BARRIER_HOLDS_ITEMS, message));
            }
            Fact::RemovalStart(item) => {
                self.finishing.insert(item);
            }
            Fact::RemovalEnd(item) => {
                if !self.finished.insert(item.clone()) {
                    return Some((ITEM_IS_TAKEN_ONCE, format!("{item} is done twice")));
                }
            }
            Fact::BarrierSet(queue) => {
                self.barriers.entry(queue).or_default().since = Some(now);
            }
            Fact::BarrierReleaseStart(queue) => {
                let barrier = self.barriers.entry(queue).or_default();
                barrier.since = None;
                // If the process crashes, its request may still remove the barrier much later.
                barrier.pending_releases += 1;
            }
            Fact::BarrierReleaseEnd(queue) => {
                let barrier = self.barriers.entry(queue).or_default();
                barrier.since = None;
                barrier.pending_releases -= 1;
            }
            other => unreachable!("{other:?} is not a queue fact"),
        }
        None
    }

    /// Returns true if a recipe was run.
    pub fn has_run_recipes(&self) -> bool {
        self.used
    }

    /// Checks the remaining keys after all leases have expired. Returns the violated guarantee and
    /// a message.
    pub fn check_remaining_keys(
        &self,
        left: &[mvccpb::KeyValue],
    ) -> Option<(&'static str, String)> {
        let keys: BTreeSet<&str> = left
            .iter()
            .filter_map(|pair| str::from_utf8(&pair.key).ok())
            .collect();
        let is_leased = |key: &&&str| {
            let held = ["services/", "locks/", "elections/"];
            let beside = ["/taken/", "/receipts/"];
            held.iter().any(|part| key.starts_with(part))
                || beside.iter().any(|part| key.contains(part))
        };
        let mut leased = keys.iter().filter(is_leased);
        if let Some(key) = leased.next() {
            return Some((LEASED_KEYS_ARE_REMOVED, format!("{key} is still there")));
        }
        let half_done = |pair: &&mvccpb::KeyValue| {
            let key = String::from_utf8_lossy(&pair.key);
            key.contains("/workers/") && pair.value != "100"
        };
        if let Some(pair) = left.iter().find(half_done) {
            return Some((LEASED_KEYS_ARE_REMOVED, format!("{pair:?} is still there")));
        }
        let present = |item: &&String| keys.contains(item.as_str());
        if let Some(item) = self.finished.iter().find(present) {
            return Some((
                ITEM_IS_TAKEN_ONCE,
                format!("{item} was done and is still there"),
            ));
        }
        let gone = |item: &&String| !present(item) && !self.finishing.contains(*item);
        let lost = self.added.iter().find(gone)?;
        Some((
            ITEM_IS_TAKEN_ONCE,
            format!("{lost} was added and never processed, but is missing"),
        ))
    }
}

/// Watch request of a recipe.
pub type Create = rpc::WatchCreateRequest;
