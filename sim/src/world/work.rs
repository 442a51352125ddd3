//! Client jobs that consist of several requests: leases, locks, queues, Kubernetes objects,
//! maintenance.
//!
//! Each client runs one job at a time. A job returns its next request and receives the outcome.
//! State about leases, queue items and hashes is shared by all clients. The history checkers cover
//! single requests. Properties that span requests (locks, queues, hashes, snapshots) are checked
//! here.
//!
//! Invariants:
//! - A job never sends the same write twice.
//! - A job draws no random numbers, so its requests depend only on the script.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use fated_core::kernel::{Identity, Request, Response, SnapshotId};

use crate::{
    counters::Counters,
    observe::Violation,
    plan::script::ClientAction,
    world::operation::{BackupResult, CallOutcome},
};

mod collisions;
pub mod downgrades;
mod kube;
mod leases;
mod locks;
mod maintenance;
mod queues;
pub mod recipes;
pub mod requests;
mod restoring;
mod streams;
mod trees;
mod users;
mod wide;

use requests::WriteId;
pub use trees::{PREFIX as V2_PREFIX, TreeChange as V2Change};

/// Next step of a job.
#[derive(Debug)]
pub enum JobAction {
    /// Send a request.
    Send(Request),
    /// Send a request with another identity.
    SendAs(Identity, Request),
    /// Send a request to a certain member.
    SendTo(usize, Request),
    /// Wait for this number of nanoseconds.
    Pause(u64),
    /// End the job.
    Done,
}

/// Sequence of requests that one client sends.
pub trait Job: Debug + Send {
    /// Returns the next step.
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction;
    /// Receives the outcome of the last request.
    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome);
}

/// State that a job may read and update.
#[derive(Debug)]
pub struct JobContext<'a> {
    /// Current virtual time, in nanoseconds.
    pub now: u64,
    /// Time at which the last request was sent.
    pub sent_at: u64,
    /// Client that runs the job.
    pub write_id: WriteId,
    /// Number of members in the cluster.
    pub members: usize,
    /// Highest revision that the client has received.
    pub revision: i64,
    /// Modification revision of each key when this client last read it.
    pub seen: &'a BTreeMap<u64, i64>,
    /// State shared by all clients.
    pub shared: &'a mut JobState,
    /// Event counters of the run.
    pub counters: &'a mut Counters,
}

/// State shared by the jobs of all clients.
#[derive(Debug, Default)]
pub struct JobState {
    leases: leases::LeaseRegistry,
    ownerships: locks::LockHistory,
    items: queues::QueueItems,
    objects: kube::Objects,
    hashes: maintenance::Hashes,
    logins: users::Logins,
    /// State shared by the recipes of `examples/`.
    pub recipes: recipes::RecipeState,
    trees: trees::TreeHistory,
    /// Completely read snapshots: last log index and state hash that each one declares.
    pub snapshots: Vec<(u64, u64)>,
    /// Contents of completely read snapshots that are not checked yet.
    pub backups: Vec<BackupResult>,
    /// Snapshots whose clients stopped reading. Their members release them.
    pub abandoned: Vec<(usize, SnapshotId)>,
    /// Streamed range responses that are not in the history yet.
    pub streamed: Vec<streams::StreamedRange>,
    /// Number of running jobs that move leadership while no fault interferes.
    pub movers: u64,
    /// Whether operators clear the alarms that they have listed.
    pub disarms: bool,
    /// Target members of these leadership transfers.
    pub transferees: BTreeSet<usize>,
    /// First violation found by a job.
    pub violation: Option<Violation>,
    /// Maximum rate error of the clocks, in parts per million.
    pub drift_ppm: u64,
    /// Forward clock jumps: time and size, both in nanoseconds.
    pub clock_jumps: Vec<(u64, u64)>,
}

impl JobState {
    /// Creates empty shared state with the maximum rate error of the clocks.
    pub fn new(drift_ppm: u64) -> Self {
        Self {
            drift_ppm,
            ..Self::default()
        }
    }

    fn fail(&mut self, guarantee: &'static str, message: String) {
        self.violation
            .get_or_insert_with(|| Violation::new(guarantee, message));
    }

    /// Returns the earliest time at which a lease may expire that was granted or renewed by a
    /// request sent at `sent_at`.
    fn earliest_lease_expiry(&self, sent_at: u64, seconds: i64) -> u64 {
        let nanos = u64::try_from(seconds).unwrap_or(0) * 1_000_000_000;
        let nanos = nanos - nanos / 1_000_000 * self.drift_ppm.min(1_000_000);
        let until = sent_at + nanos;
        let clock_jumps = self
            .clock_jumps
            .iter()
            .filter(|(at, _)| (sent_at..=until).contains(at));
        let lost = clock_jumps.map(|(_, by)| *by).sum();
        until.saturating_sub(lost)
    }

    /// Returns the identity of a user with a method of authentication.
    pub fn identity(&self, (user, proof): (u64, u64)) -> Identity {
        self.logins.identity(user, proof)
    }

    /// Returns the revision of the last complete list of objects, from which watches start.
    pub fn listed(&self) -> i64 {
        self.objects.listed
    }

    /// Compares the expected final contents of the queues with the actual keys.
    pub fn check_queues(&mut self, present: &[Vec<u8>]) {
        if let Some(message) = self.items.check(present) {
            self.fail("an item of a queue is taken exactly once", message);
        }
    }

    /// Compares the v2 tree that results from the log with the responses of the clients.
    pub fn check_trees(&mut self, changes: &[V2Change]) {
        if let Err(message) = self.trees.check(changes) {
            self.fail(trees::GUARANTEE, message);
        }
    }

    /// Returns true if a client used the v2 tree.
    pub fn has_trees(&self) -> bool {
        self.trees.is_used()
    }

    /// Returns true if a client used a queue.
    pub fn has_items(&self) -> bool {
        self.items.is_used()
    }

    /// Returns true if a lease was granted.
    pub fn has_leases(&self) -> bool {
        self.leases.is_used()
    }
}

/// Returns the job for a script step, or `None` if the step is a single request.
pub fn job(what: &ClientAction) -> Option<Box<dyn Job>> {
    Some(match what {
        ClientAction::Look(step) => Box::new(wide::WideJob::Read(step.clone())),
        ClientAction::Wide(step) => Box::new(wide::WideJob::Txn(step.clone())),
        ClientAction::Lease(step) => leases::job(step),
        ClientAction::Lock(step) => locks::job(step),
        ClientAction::Queue(step) => queues::job(step),
        ClientAction::Kube(step) => kube::job(step),
        ClientAction::Maintenance(step) => maintenance::job(step),
        ClientAction::User(step) => users::job(step),
        ClientAction::Recipe(step) => recipes::job(step),
        ClientAction::V2(step) => trees::job(step),
        ClientAction::Put { .. }
        | ClientAction::Get { .. }
        | ClientAction::Range { .. }
        | ClientAction::Delete { .. }
        | ClientAction::DeleteRange { .. }
        | ClientAction::Swap { .. }
        | ClientAction::Txn { .. }
        | ClientAction::Compact { .. } => return None,
    })
}

/// Returns the common key prefix of all queues.
pub fn queue_prefix() -> &'static str {
    queues::PREFIX
}

/// Returns the response of a successful request.
fn ok_response(outcome: &CallOutcome) -> Option<&Response> {
    match outcome {
        CallOutcome::Ok(response) => Some(response),
        CallOutcome::Open
        | CallOutcome::Failed(_)
        | CallOutcome::Refused
        | CallOutcome::Unknown => None,
    }
}
