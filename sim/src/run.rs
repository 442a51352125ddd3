//! Executes a plan and returns the verdict. The phases are boot, faults under load, liveness with a
//! core of members, complete healing and convergence. The history is checked afterwards.

use std::{
    cell::RefCell,
    collections::VecDeque,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread,
    time::{Duration, Instant as RealInstant},
};

use fated_core::kernel::{ApiError, Entropy, Request, Response, mutant};
use madsim::{
    runtime::{Handle, Runtime},
    task::NodeId,
    time::{TimeHandle, sleep},
};

use crate::{
    check::{
        self,
        history::{History, Meta},
    },
    counters::Counters,
    mutants,
    observe::{
        Violation,
        trace::{Trace, TraceLog, TraceMode},
    },
    plan::Plan,
    search::Coverage,
    world::{
        World,
        hosts::{HostAction, member::SimMember},
        record, tally,
        task::{WorldHandle, run_member},
    },
};

mod agreement;
mod backup;
mod damaged_majority;
mod divergence;
mod force_new_cluster;
mod recipes;
mod restore_majority;
mod space;
mod versions;
mod work_end;

/// Virtual time in which healthy members must make progress, in addition to election timeouts.
const TIMEOUT_NANOS: u64 = 30_000_000_000;
/// Time for which a member keeps an incomplete snapshot whose sender has ended.
const STAGED_NANOS_MAX: u64 = 60_000_000_000;
/// Maximum number of steps of a run. Stops runs that do not terminate.
const STEPS_MAX: u64 = 5_000_000;
const SERVES: &str = "a healed cluster serves";
const CONVERGES: &str = "healed members become equal";

/// The allocator of the server. In the unoptimized command line, its wrappers would be slow.
#[global_allocator]
static ALLOCATOR: fated_platform::Allocator = fated_platform::Allocator;

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed of the plan.
    pub seed: u64,
    /// Guarantee that was violated, if any.
    pub violation: Option<Violation>,
    /// Duration in virtual time.
    pub simulated: Duration,
    /// Duration in real time.
    pub real: Duration,
    /// Number of client requests.
    pub operations: usize,
    /// Number of events and effects.
    pub steps: u64,
    /// Hash over all events and effects.
    pub hash: u64,
    /// Event counters.
    pub counters: Counters,
    /// Last lines of the trace, if kept.
    pub lines: Vec<String>,
    /// Hash after each step, if kept.
    pub marks: Vec<u64>,
    /// All records of the trace, if kept.
    pub log: TraceLog,
    /// Violations that the history checkers found, with their operations.
    pub history_violations: Vec<check::Violation>,
    /// History of client operations.
    pub history: History,
    /// Number of times the members reached the enabled mutant.
    pub planted_reached: u64,
    /// Situations that members reached, and those in which a fault hit them.
    pub coverage: Coverage,
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Stores panics for the report instead of printing them. Must be called once per process.
pub fn catch_panics() {
    std::panic::set_hook(Box::new(|info| {
        PANIC.with(|panic| {
            panic.borrow_mut().get_or_insert_with(|| info.to_string());
        });
    }));
}

/// Runs a plan on a new thread. A second runtime on the same thread would behave differently.
pub fn run(plan: Plan, keep: TraceMode) -> Report {
    let seed = plan.seed;
    on_thread(plan, keep, seed)
}

/// Runs a plan with different values for everything that must not affect it: the scheduling order
/// of the runtime, the drift of its clock, and the hash seeds of the process.
pub fn run_with_other_runtime_seed(plan: Plan, keep: TraceMode) -> Report {
    let seed = plan.seed;
    on_thread(plan, keep, fresh_seed(!seed))
}

fn on_thread(plan: Plan, keep: TraceMode, runtime_seed: u64) -> Report {
    let thread = thread::Builder::new()
        .name(format!("seed {}", plan.seed))
        .stack_size(16 << 20)
        .spawn(move || run_on_this_thread(plan, &keep, runtime_seed))
        .expect("cannot spawn the thread of the run");
    thread.join().expect("a run catches its own panics")
}

fn run_on_this_thread(plan: Plan, keep: &TraceMode, runtime_seed: u64) -> Report {
    let began = RealInstant::now();
    let seed = plan.seed;
    let bug = plan.planted.as_deref().map(mutants::find).transpose();
    let bug = bug.expect("names of planted bugs are checked when a plan is read");
    mutant::plant(bug.map(|bug| bug.name));
    let trace = Trace::new(keep).expect("the trace file can be written");
    let shared = WorldHandle::new(World::new(Arc::new(plan), trace));
    let runtime = Runtime::with_seed_and_config(runtime_seed, madsim::Config::default());
    let outcome = catch_unwind(AssertUnwindSafe(|| runtime.block_on(drive(shared.clone()))));
    let mut world = shared.world();
    world.hosts.remove_files();
    let panicked = outcome.is_err().then(|| {
        let text = PANIC.with(|panic| panic.borrow_mut().take());
        Violation::new("no assertion fails", text.unwrap_or_default())
    });
    let unexpected = world.env.unexpected_violation().cloned();
    // An unexpected violation may cause a panic later. Such a panic is not reported.
    let panicked = panicked.filter(|panic| unexpected.is_none() || world.env.ends_run(panic));
    let mut violation = world.env.violation().cloned().or(panicked);
    let history = build_history(&mut world);
    let mut history_violations = Vec::new();
    if violation.is_none() && world.env.checks_history() {
        let options = check::CheckOptions {
            plain_ops_max: 0,
            ..check::CheckOptions::default()
        };
        let verdict = check::check(&history, &options);
        world.env.counters.hit(if verdict.by_log {
            "check: order found once the log told what became of lost answers"
        } else {
            "check: order found from what clients saw alone"
        });
        // Report the first violation. Report an undecided check only if there is no other.
        history_violations = verdict.violations;
        history_violations
            .sort_by_key(|violation| violation.guarantee == check::Guarantee::Undecided);
        let mut found: VecDeque<Violation> =
            history_violations.iter().map(convert_violation).collect();
        let target = found
            .iter()
            .position(|violation| world.env.ends_run(violation));
        violation = found.remove(target.unwrap_or(0));
    }
    if !violation
        .as_ref()
        .is_some_and(|violation| world.env.ends_run(violation))
    {
        violation = unexpected.or(violation);
    }
    let report = Report {
        seed,
        violation,
        simulated: Duration::from_nanos(world.env.now()),
        real: began.elapsed(),
        operations: world.workload.clients.history().len(),
        steps: world.env.trace.steps(),
        hash: world.env.trace.hash(),
        counters: world.env.counters.clone(),
        lines: world.env.trace.take_lines(),
        marks: world.env.trace.take_marks(),
        log: world.env.trace.take_log(),
        history_violations,
        history,
        planted_reached: mutant::reached(),
        coverage: world.take_coverage(),
    };
    // After a panic in a task, the runtime may hold a partly executed task. Leak the runtime, but
    // not the world.
    if outcome.is_err() {
        let empty = Trace::new(&TraceMode::Hash).expect("a hash-only trace opens no file");
        let mut plan = Plan::clone(&world.env.plan);
        plan.disks.lmdb = false;
        *world = World::new(Arc::new(plan), empty);
        std::mem::forget(runtime);
    }
    drop(world);
    report
}

/// Builds the checked history and adds the counters that derive from it.
fn build_history(world: &mut World) -> History {
    let end = world.history_end.take();
    let end = end.unwrap_or_else(|| world.current_history_end());
    let mut history = record::history(
        &world.workload.clients.history()[..end.operations],
        &world.workload.watchers.history()[..end.watched],
    );
    let automatic = record::automatic_compactions(end.log.iter(), &mut history.ops);
    let (commits, refused) = record::commits(&end.log, &history.ops, &automatic);
    history.commits = commits;
    world
        .env
        .counters
        .add("space: refused when applied", refused);
    record::count_unknown(&history, &mut world.env.counters);
    history.meta = meta(world);
    tally::count(
        &history,
        world.hosts.observer().log.values(),
        &mut world.env.counters,
    );
    history
}

/// Converts a violation found by the history checkers.
fn convert_violation(violation: &check::Violation) -> Violation {
    let guarantee = format!("{:?}", violation.guarantee);
    Violation::new(guarantee, violation.to_string()).shown_at(violation.time)
}

/// Returns the cluster properties that the history checkers need.
fn meta(world: &World) -> Meta {
    let cluster = &world.env.plan.cluster;
    let shared = &world.workload.clients.shared;
    Meta {
        lease_ttl_min: cluster.lease_ttl_min_with(world.env.plan.election_ms_min()),
        drift_ppm: shared.drift_ppm,
        lease_late_max: world.env.plan.lease_late_ms.map(|late| late * 1_000_000),
        clock_jumps: shared.clock_jumps.clone(),
        ..Meta::default()
    }
}

type CallResult = Result<Response, ApiError>;

/// Result of a repeated request to all voters.
enum PollOutcome {
    /// The responses are as expected.
    Matched(Vec<CallResult>),
    /// The responses did not become as expected in time. Contains the last ones.
    Mismatched(Vec<CallResult>),
    /// A voter did not respond.
    TimedOut,
}

/// Executes the events of the world one at a time.
struct Runner {
    plan: Arc<Plan>,
    shared: WorldHandle,
    handle: Handle,
    time: TimeHandle,
    nodes: Vec<NodeId>,
    backups: RefCell<Option<backup::Backups>>,
}

impl Runner {
    /// Runs until `done` returns true or a violation is found. Returns false if `nanos` pass
    /// before.
    async fn run_until(&self, nanos: u64, done: impl Fn(&World) -> bool) -> bool {
        let limit = self.shared.world().env.now() + nanos;
        loop {
            let next = {
                let world = self.shared.world();
                if world.env.violation().is_some() || done(&world) {
                    return true;
                }
                assert!(
                    world.env.trace.steps() < STEPS_MAX,
                    "the run exceeds {STEPS_MAX} steps"
                );
                world.env.next_time()
            };
            let Some(next) = next.filter(|next| *next <= limit) else {
                let mut world = self.shared.world();
                world.env.skip_to(limit);
                self.sync_clock(world.env.now());
                return false;
            };
            self.sync_clock(next);
            self.shared.world().advance();
            self.execute_actions().await;
            self.advance_backups();
        }
    }

    /// Sets the runtime's clock to the time of the world. The runtime also advances it by a small
    /// random amount for each task, so no event may depend on it.
    fn sync_clock(&self, now: u64) {
        let left = Duration::from_nanos(now).saturating_sub(self.time.elapsed());
        if !left.is_zero() {
            self.time.advance(left);
        }
    }

    async fn execute_actions(&self) {
        loop {
            let action = self.shared.world().hosts.pop_action();
            match action {
                None => return,
                Some(HostAction::Run(at)) => {
                    if self.shared.world().hosts.grant(at) {
                        self.wait_for_turn().await;
                    }
                }
                Some(HostAction::Kill(at)) => self.handle.kill(self.nodes[at]),
                Some(HostAction::Spawn(at)) => {
                    self.shared.world().hosts.begin_turn();
                    self.handle.restart(self.nodes[at]);
                    let node = self.handle.get_node(self.nodes[at]);
                    let node = node.expect("every member has a node");
                    drop(node.spawn(run_member(self.shared.clone(), at)));
                    self.wait_for_turn().await;
                }
            }
        }
    }

    /// Kills all tasks, because their wakers keep each other and the world alive.
    async fn kill_all_nodes(&self) {
        self.nodes.iter().for_each(|node| self.handle.kill(node));
        // A sleeping task is woken after all ready tasks have run.
        sleep(Duration::from_millis(1)).await;
    }

    async fn wait_for_turn(&self) {
        poll_fn(|cx| self.shared.world().hosts.poll_turn_end(cx.waker())).await;
    }

    fn fail(&self, guarantee: &'static str, message: String) {
        let violation = Violation::new(guarantee, message);
        self.shared.world().env.fail(violation);
    }

    fn count(&self, name: &'static str) {
        self.shared.world().env.counters.hit(name);
    }

    fn leader(&self) -> Option<usize> {
        self.shared.world().hosts.leader()
    }

    /// Runs until `done` returns true, and reports the guarantee if that takes too long.
    async fn require(&self, guarantee: &'static str, done: impl Fn(&World) -> bool) {
        if !self.run_until(self.timeout(), done).await {
            self.fail(guarantee, self.cluster_summary());
        }
    }

    /// Returns the time limit for operations that need consensus, in nanoseconds.
    fn timeout(&self) -> u64 {
        TIMEOUT_NANOS + 30 * 1_000_000 * self.plan.cluster.election_ms
    }

    async fn run_phases(&self) {
        let plan = &*self.plan;
        self.shared.world().start_members();
        let initial = plan.cluster.members;
        let serving = move |world: &World| {
            let mut initial = world.hosts[..initial].iter();
            initial.all(|member| member.serving)
        };
        if !self.run_until(self.timeout(), serving).await {
            return self.fail("a new cluster comes to serve", self.cluster_summary());
        }
        self.shared.world().start_fault_phase();
        let term = self.shared.world().hosts.term();
        self.run_until(plan.faults_ms * 1_000_000, |_| false).await;
        self.check_stable_leader(plan, term);
        if plan.ends_early {
            self.shared.world().workload.clients.stop();
            return self.await_responses().await;
        }
        self.check_liveness(plan).await;
        self.heal().await;
        self.stay_quiet(plan).await;
        if plan.last_cut {
            self.shared.world().power_cycle();
            self.converge().await;
            self.probe_all().await;
            self.compare_members().await;
        }
        self.finish_backups().await;
        if let Some(force) = &plan.membership.force_new_cluster {
            self.force_new_cluster(force).await;
        } else if let Some(restore) = &plan.restore_majority {
            self.restore_majority(restore).await;
        } else if plan.circumstances.damaged_majority {
            self.damage_majority().await;
        } else if let Some(is_total) = plan.circumstances.divergence {
            self.diverge(is_total).await;
        }
        self.count("run: came to its end");
    }

    /// Lets the healed cluster run without clients, and checks that it still serves afterwards.
    async fn stay_quiet(&self, plan: &Plan) {
        let nanos = plan.circumstances.quiet_end_ms * 1_000_000;
        if nanos > 0 {
            self.run_until(nanos, |_| false).await;
            self.count("quiet: healed cluster ran without clients");
            self.probe_all().await;
            self.converge().await;
        }
    }

    /// Checks that load alone causes no election.
    fn check_stable_leader(&self, plan: &Plan, before: u64) {
        if !plan.overload.calm {
            return;
        }
        let after = self.shared.world().hosts.term();
        if after != before {
            let message = format!("term {before} became {after}: {}", self.cluster_summary());
            self.fail("load alone changes no leader", message);
        }
        self.count("overload: nothing else was wrong");
    }

    /// Checks that no request occupies space and no actor has work after all clients have stopped.
    async fn check_idle(&self) {
        let is_idle = |world: &World| world.hosts.is_idle();
        if !self.run_until(self.timeout(), is_idle).await {
            let loads = Vec::from_iter(self.shared.world().hosts.loads());
            let message = format!("no calls are pending, but members count {loads:?}");
            self.fail("a call counts until it ends and no longer", message);
        }
        let busy = |world: &World| {
            let mut active = (0..world.hosts.len()).filter(|at| world.hosts.is_active(*at));
            active.find_map(|at| Some((at, world.hosts[at].busy?)))
        };
        let nanos = self.timeout() + STAGED_NANOS_MAX;
        if !self.run_until(nanos, |world| busy(world).is_none()).await {
            let message = format!("member and actor: {:?}", busy(&self.shared.world()));
            self.fail("actors without calls become idle", message);
        }
    }

    /// Checks that a healthy majority serves while faults of the other members persist.
    async fn check_liveness(&self, plan: &Plan) {
        let core = {
            let mut world = self.shared.world();
            world.end_fault_phase();
            // Prefer the members chosen by the plan. Others replace those that are lost
            // permanently.
            let mut candidates = world.hosts.voters();
            candidates.sort_by_key(|at| !plan.core.contains(at));
            // A member that has lost its log, or a write of it, needs more than a majority.
            if !plan.circumstances.repairs {
                candidates.truncate(world.operator.core_size(&world.hosts));
            }
            if world.operator.voters_may_change(&world.hosts) {
                // Every member that may become a voter is needed.
                world
                    .env
                    .counters
                    .hit("members: healed with a change under way");
            } else if !plan.circumstances.repairs {
                world.restrict_to_core(&candidates);
            }
            candidates
        };
        self.probe("a healthy majority serves", &core).await;
    }

    async fn heal(&self) {
        self.shared.world().heal_and_restart();
        self.finish_scripts().await;
        self.shared.world().workload.clients.stop();
        self.await_responses().await;
        self.finish_api().await;
        self.converge().await;
        self.await_votes().await;
        self.probe_all().await;
        self.converge().await;
        self.compare_hashes(Request::HashKv(Default::default()))
            .await;
        self.compare_members().await;
        self.compare_hashes(Request::Hash(Default::default())).await;
        self.check_work().await;
        self.check_recipes().await;
        self.settle_versions().await;
        self.check_idle().await;
        self.await_compaction().await;
        self.free_space().await;
    }

    async fn converge(&self) {
        let done = |world: &World| {
            let mut alive = (0..world.hosts.len()).filter(|at| world.hosts.is_active(*at));
            let committed = world.hosts.observer().committed();
            let equal = |at| {
                let member: &SimMember = &world.hosts[at];
                member.serving && !member.terminating && member.view.applied == committed
            };
            let acknowledged = world.hosts.membership().unacknowledged().is_none();
            alive.all(equal)
                && world.hosts.leader().is_some()
                && world.hosts.slots_with_unfinished_change().is_empty()
                && acknowledged
        };
        self.require(CONVERGES, done).await;
    }

    async fn probe_all(&self) {
        let voters = self.shared.world().hosts.voters();
        self.probe(SERVES, &voters).await;
    }

    /// Checks that each of these members serves a write and a read.
    async fn probe(&self, guarantee: &'static str, members: &[usize]) {
        (members.iter()).for_each(|at| self.shared.world().start_probe(*at));
        let done = |world: &World| world.workload.clients.probes_done(&world.hosts);
        if !self.run_until(self.timeout(), done).await {
            let open = self.shared.world().workload.clients.probes_open();
            let state = self.cluster_summary();
            self.fail(guarantee, format!("{open:?} of {members:?} wait: {state}"));
        }
    }

    /// Sends a request to one member. Returns `None` if it does not respond.
    async fn request_from(&self, at: usize, request: &Request) -> Option<CallResult> {
        let timeout = self.timeout();
        let limit = self.shared.world().env.now() + timeout;
        loop {
            // A call of a proxy can occupy the only place that the plan permits.
            let result = self.request_from_each(&[at], request).await?.pop();
            let is_rejected = result == Some(Err(ApiError::TooManyRequests));
            if !is_rejected || self.plan.proxy.is_nothing() || self.is_over(limit) {
                return result;
            }
            self.run_until(100_000_000, |_| false).await;
        }
    }

    /// Sends a request to every voter. Returns `None` if one does not respond.
    async fn request_from_voters(&self, request: &Request) -> Option<Vec<CallResult>> {
        let voters = self.shared.world().hosts.voters();
        self.request_from_each(&voters, request).await
    }

    /// Sends a request to several members. Returns `None` if one of them does not respond.
    async fn request_from_each(
        &self,
        members: &[usize],
        request: &Request,
    ) -> Option<Vec<CallResult>> {
        let calls: Vec<_> = {
            let mut world = self.shared.world();
            let send = |at: &usize| world.send_call(*at, request.clone());
            members.iter().map(send).collect()
        };
        let answered = |world: &World| {
            let mut calls = calls.iter();
            calls.all(|call| world.hosts.has_response(*call))
        };
        if !self.run_until(self.timeout(), answered).await {
            return None;
        }
        let world = self.shared.world();
        let responses = calls.iter();
        responses
            .map(|call| world.hosts.response(*call).cloned())
            .collect()
    }

    /// Repeats a request to all voters until the responses are as expected or the time is over.
    async fn request_until(
        &self,
        request: &Request,
        target: impl Fn(&[CallResult]) -> bool,
    ) -> PollOutcome {
        let timeout = self.timeout();
        let limit = self.shared.world().env.now() + timeout;
        loop {
            let Some(responses) = self.request_from_voters(request).await else {
                return PollOutcome::TimedOut;
            };
            if target(&responses) {
                return PollOutcome::Matched(responses);
            }
            if self.is_over(limit) {
                return PollOutcome::Mismatched(responses);
            }
            self.run_until(100_000_000, |_| false).await;
        }
    }

    /// Returns true at this time or after a violation.
    fn is_over(&self, limit: u64) -> bool {
        let world = self.shared.world();
        world.env.now() >= limit || world.env.violation().is_some()
    }

    fn cluster_summary(&self) -> String {
        let world = self.shared.world();
        let mut message = format!("committed {}", world.hosts.observer().committed());
        if let Some(removal) = world.hosts.membership().unacknowledged() {
            message += &format!(", the removal at {removal} not acknowledged by a quorum");
        }
        for (at, member) in world.hosts.iter().enumerate() {
            if !member.slot_state.may_run() {
                message += &format!("; m{at} {:?}", member.slot_state);
                continue;
            }
            let view = &member.view;
            message += &format!(
                "; m{at} {} {} t{} c{} a{} d{}{}{}",
                view.role,
                if member.serving {
                    "serves"
                } else {
                    "does not serve"
                },
                view.term.get(),
                view.commit.get(),
                view.applied.get(),
                view.durable.get(),
                if member.disk_damaged { " rotten" } else { "" },
                if member.paused > 0 { " paused" } else { "" },
            );
            if world.hosts.is_removed(at) {
                message += " removed";
            } else if world.hosts.list_entry(at).is_none() {
                message += " stranger";
            } else if !world.hosts.is_voter(at) {
                message += " learner";
            }
        }
        message
    }
}

/// Creates a runtime node for each member and runs all phases.
async fn drive(shared: WorldHandle) {
    let handle = Handle::current();
    let count = shared.world().hosts.len();
    let name = |at: usize| format!("m{at}");
    let nodes = (0..count).map(|at| handle.create_node().name(name(at)).build().id());
    let nodes = nodes.collect();
    let plan = shared.world().env.plan.clone();
    let runner = Runner {
        plan,
        backups: RefCell::new(backup::Backups::new(&shared)),
        shared,
        time: TimeHandle::current(),
        nodes,
        handle,
    };
    runner.run_phases().await;
    runner.kill_all_nodes().await;
}

/// Returns a seed for a new batch, derived from `salt`.
pub fn fresh_seed(salt: u64) -> u64 {
    Entropy::from_seed(salt).next_u64() >> 16
}
