//! Executes a plan and returns the verdict. The phases are boot, faults under load, liveness with a
//! core of members, complete healing and convergence. The history is checked afterwards.

use std::{
    cell::RefCell,
    collections::{BTreeSet, VecDeque},
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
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
    observe::{
        Violation,
        trace::{Keep, Trace},
    },
    plan::Plan,
    world::{
        World,
        hosts::{Action, member::Member},
        record, tally,
        task::{Shared, run_member},
    },
};

mod agreement;
mod force_new_cluster;
mod recipes;
mod restore_majority;
mod space;
mod versions;
mod work_end;

/// Virtual time in which healthy members must make progress, in addition to election timeouts.
const TIMEOUT_NANOS: u64 = 30_000_000_000;
/// Maximum number of steps of a run. Stops runs that do not terminate.
const STEPS_MAX: u64 = 5_000_000;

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
    /// History of client operations.
    pub history: History,
    /// Number of times the members reached the enabled mutant.
    pub planted_reached: u64,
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
pub fn run(plan: Plan, keep: Keep) -> Report {
    let seed = plan.seed;
    on_thread(plan, keep, seed)
}

/// Runs a plan with different values for everything that must not affect it: the scheduling order
/// of the runtime, the drift of its clock, and the hash seeds of the process.
pub fn run_with_other_runtime_seed(plan: Plan, keep: Keep) -> Report {
    let seed = plan.seed;
    on_thread(plan, keep, fresh_seed(!seed))
}

fn on_thread(plan: Plan, keep: Keep, runtime_seed: u64) -> Report {
    let thread = thread::Builder::new()
        .name(format!("seed {}", plan.seed))
        .stack_size(16 << 20)
        .spawn(move || run_here(plan, &keep, runtime_seed))
        .expect("the system gives a thread");
    thread.join().expect("a run catches its own panics")
}

fn run_here(plan: Plan, keep: &Keep, runtime_seed: u64) -> Report {
    let began = RealInstant::now();
    let seed = plan.seed;
    mutant::plant(plan.planted.as_deref().map(lasting));
    let trace = Trace::new(keep).expect("the trace file can be written");
    let shared = Shared::new(World::new(Arc::new(plan), trace));
    let runtime = Runtime::with_seed_and_config(runtime_seed, madsim::Config::default());
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(
            Setup {
                shared: shared.clone(),
            }
            .drive(),
        )
    }));
    let mut world = shared.world();
    world.hosts.remove_files();
    let panicked = outcome.is_err().then(|| {
        let text = PANIC.with(|panic| panic.borrow_mut().take());
        Violation::new("no assertion fails", text.unwrap_or_default())
    });
    let beside = world.env.unexpected_violation().cloned();
    // An unexpected violation may cause a panic later. Such a panic is not reported.
    let panicked = panicked.filter(|panic| beside.is_none() || world.env.ends_run(panic));
    let mut violation = world.env.violation().cloned().or(panicked);
    let told = world.history_end.take();
    let told = told.unwrap_or_else(|| world.current_history_end());
    let mut history = record::history(
        &world.workload.clients.history()[..told.operations],
        &world.workload.watchers.history()[..told.watched],
    );
    let own = record::by_the_clock(told.log.iter(), &mut history.ops);
    let (commits, refused) = record::commits(told.log.iter(), &history.ops, &own);
    history.commits = commits;
    world
        .env
        .counters
        .add("space: refused when applied", refused);
    record::count_unknown(&history, &mut world.env.counters);
    history.meta = meta(&world);
    let here = &mut *world;
    tally::count(
        &history,
        here.hosts.observer().log.values(),
        &mut here.env.counters,
    );
    if violation.is_none() {
        let options = check::Options {
            plain_ops_max: 0,
            ..check::Options::default()
        };
        let verdict = check::check(&history, &options);
        world.env.counters.hit(if verdict.by_log {
            "check: order found once the log told what became of lost answers"
        } else {
            "check: order found from what clients saw alone"
        });
        // Report the first violation. Report an undecided check only if there is no other.
        let mut found = verdict.violations;
        found.sort_by_key(|broken| broken.guarantee == check::Guarantee::Undecided);
        let mut found: VecDeque<Violation> = found.iter().map(shown).collect();
        let wanted = found.iter().position(|broken| world.env.ends_run(broken));
        violation = found.remove(wanted.unwrap_or(0));
    }
    if !violation
        .as_ref()
        .is_some_and(|broken| world.env.ends_run(broken))
    {
        violation = beside.or(violation);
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
        history,
        planted_reached: mutant::reached(),
    };
    // After a panic in a task, the runtime may hold a partly executed task. Leak the runtime, but
    // not the world.
    if outcome.is_err() {
        let empty = Trace::new(&Keep::Hash).expect("nothing is written");
        let mut plan = Plan::clone(&world.env.plan);
        plan.disks.lmdb = false;
        *world = World::new(Arc::new(plan), empty);
        std::mem::forget(runtime);
    }
    drop(world);
    report
}

/// Converts a violation found by the history checkers.
fn shown(broken: &check::Violation) -> Violation {
    let guarantee = format!("{:?}", broken.guarantee);
    Violation::new(guarantee, broken.to_string()).shown_at(broken.time)
}

/// Returns the cluster properties that the history checkers need.
fn meta(world: &World) -> Meta {
    let cluster = &world.env.plan.cluster;
    let shared = &world.workload.clients.shared;
    Meta {
        lease_ttl_min: cluster.lease_ttl_min(),
        drift_ppm: shared.drift_ppm,
        lease_late_max: world.env.plan.lease_late_ms.map(|late| late * 1_000_000),
        clock_jumps: shared.jumps.clone(),
        ..Meta::default()
    }
}

/// Returns the name of a mutant with static lifetime. Leaks each name once.
fn lasting(name: &str) -> &'static str {
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock().expect("no holder panics");
    if let Some(known) = names.get(name) {
        return known;
    }
    let new: &'static str = String::leak(name.to_owned());
    names.insert(new);
    new
}

type Answer = Result<Response, ApiError>;

/// Result of a repeated request to all voters.
enum Asked {
    /// The responses are as expected.
    Wanted(Vec<Answer>),
    /// The responses did not become as expected in time. Contains the last ones.
    Other(Vec<Answer>),
    /// A voter did not respond.
    Nothing,
}

/// Executes the events of the world one at a time.
struct Runner {
    shared: Shared,
    handle: Handle,
    time: TimeHandle,
    nodes: Vec<NodeId>,
}

impl Runner {
    /// Runs until `done` returns true or a violation is found. Returns false if `nanos` pass
    /// before.
    async fn until(&self, nanos: u64, done: impl Fn(&World) -> bool) -> bool {
        let limit = self.shared.world().env.now() + nanos;
        loop {
            let next = {
                let world = self.shared.world();
                if world.env.violation().is_some() || done(&world) {
                    return true;
                }
                assert!(
                    world.env.trace.steps() < STEPS_MAX,
                    "a run does not come to an end"
                );
                world.env.next_time()
            };
            let Some(next) = next.filter(|next| *next <= limit) else {
                let mut world = self.shared.world();
                world.env.skip_to(limit);
                self.follow(world.env.now());
                return false;
            };
            self.follow(next);
            self.shared.world().advance();
            self.act().await;
        }
    }

    /// Sets the runtime's clock to the time of the world. The runtime also advances it by a small
    /// random amount for each task, so no event may depend on it.
    fn follow(&self, now: u64) {
        let left = Duration::from_nanos(now).saturating_sub(self.time.elapsed());
        if !left.is_zero() {
            self.time.advance(left);
        }
    }

    async fn act(&self) {
        loop {
            let action = self.shared.world().hosts.pop_action();
            match action {
                None => return,
                Some(Action::Run(at)) => {
                    if self.shared.world().hosts.grant(at) {
                        self.wait_for_turn().await;
                    }
                }
                Some(Action::Kill(at)) => self.handle.kill(self.nodes[at]),
                Some(Action::Spawn(at)) => {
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
        self.shared
            .world()
            .env
            .fail(Violation::new(guarantee, message));
    }

    /// Returns the time limit for operations that need consensus, in nanoseconds.
    fn timeout(&self) -> u64 {
        TIMEOUT_NANOS + 30 * 1_000_000 * self.shared.world().env.plan.cluster.election_ms
    }

    async fn phases(&self) {
        let plan = self.shared.world().env.plan.clone();
        self.shared.world().start_members();
        let initial = plan.cluster.members;
        let serving = move |world: &World| {
            let mut initial = world.hosts[..initial].iter();
            initial.all(|member| member.serving)
        };
        if !self.until(self.timeout(), serving).await {
            return self.fail("a new cluster comes to serve", self.message());
        }
        self.shared.world().start_fault_phase();
        let term = self.shared.world().hosts.term();
        self.until(plan.faults_ms * 1_000_000, |_| false).await;
        self.check_calm(&plan, term);
        if plan.ends_early {
            self.shared.world().workload.clients.stop();
            return self.await_answers().await;
        }
        self.liveness(&plan).await;
        self.heal().await;
        if plan.last_cut {
            self.shared.world().power_cycle();
            self.converge().await;
            self.probe_all().await;
            self.compare_members().await;
        }
        if let Some(force) = &plan.membership.force_new_cluster {
            self.force_new_cluster(force).await;
        } else if let Some(restore) = &plan.restore_majority {
            self.restore_majority(restore).await;
        }
        self.shared.world().env.counters.hit("run: came to its end");
    }

    /// Checks that load alone causes no election.
    fn check_calm(&self, plan: &Plan, before: u64) {
        if !plan.overload.calm {
            return;
        }
        let after = self.shared.world().hosts.term();
        if after != before {
            let message = format!("term {before} became {after}: {}", self.message());
            self.fail("load alone changes no leader", message);
        }
        self.shared
            .world()
            .env
            .counters
            .hit("overload: nothing else was wrong");
    }

    /// Checks that no request occupies space after all clients have stopped.
    async fn check_quiet(&self) {
        if !self
            .until(self.timeout(), |world| world.hosts.is_quiet())
            .await
        {
            let world = self.shared.world();
            let crowds: Vec<_> = world.hosts.crowds().collect();
            drop(world);
            let message = format!("nothing is asked, and members count {crowds:?}");
            self.fail("a call counts until it ends and no longer", message);
        }
    }

    /// Checks that a healthy majority serves while faults of the other members persist.
    async fn liveness(&self, plan: &Plan) {
        let core = {
            let mut world = self.shared.world();
            world.end_fault_phase();
            // Prefer the members chosen by the plan. Others replace those that are lost
            // permanently.
            let mut candidates = world.hosts.voters();
            candidates.sort_by_key(|at| !plan.core.contains(at));
            candidates.truncate(world.operator.core_size(&world.hosts));
            if world.operator.is_unsure(&world.hosts) {
                // Every member that may become a voter is needed.
                world
                    .env
                    .counters
                    .hit("members: healed with a change under way");
            } else {
                world.restrict_to_core(&candidates);
            }
            for at in &candidates {
                world.start_probe(*at);
            }
            candidates
        };
        if !self
            .until(self.timeout(), |world| {
                world.workload.clients.probes_done(&world.hosts)
            })
            .await
        {
            let open = self.shared.world().workload.clients.probes_open();
            let message = format!("core {core:?}, not served at {open:?}: {}", self.message());
            self.fail("a healthy majority serves", message);
        }
    }

    async fn heal(&self) {
        self.shared.world().heal_and_restart();
        self.finish_scripts().await;
        self.shared.world().workload.clients.stop();
        self.await_answers().await;
        self.converge().await;
        self.await_votes().await;
        self.probe_all().await;
        self.converge().await;
        self.compare_hashes().await;
        self.compare_members().await;
        self.compare_contents().await;
        self.check_work().await;
        self.check_recipes().await;
        self.settle_versions().await;
        self.check_quiet().await;
        self.free_space().await;
    }

    async fn converge(&self) {
        let done = |world: &World| {
            let mut alive = (0..world.hosts.len()).filter(|at| world.hosts.belongs(*at));
            let committed = world.hosts.observer().committed();
            let equal = |at| {
                let member: &Member = &world.hosts[at];
                member.serving && member.view.applied == committed
            };
            let acknowledged = world
                .hosts
                .observer()
                .roster
                .cluster()
                .unacknowledged()
                .is_none();
            alive.all(equal)
                && world.hosts.leader().is_some()
                && world.hosts.lingering().is_empty()
                && acknowledged
        };
        if !self.until(self.timeout(), done).await {
            self.fail("healed members become equal", self.message());
        }
    }

    async fn probe_all(&self) {
        {
            let mut world = self.shared.world();
            for at in world.hosts.voters() {
                world.start_probe(at);
            }
        }
        if !self
            .until(self.timeout(), |world| {
                world.workload.clients.probes_done(&world.hosts)
            })
            .await
        {
            let open = self.shared.world().workload.clients.probes_open();
            let message = format!("not served at {open:?}: {}", self.message());
            self.fail("a healed cluster serves", message);
        }
    }

    /// Sends a request to every voter. Returns `None` if one does not respond.
    async fn ask_voters(&self, request: &Request) -> Option<Vec<Answer>> {
        let voters = self.shared.world().hosts.voters();
        self.request_from_each(&voters, request).await
    }

    /// Sends a request to several members. Returns `None` if one of them does not respond.
    async fn request_from_each(&self, members: &[usize], request: &Request) -> Option<Vec<Answer>> {
        let calls: Vec<_> = {
            let mut world = self.shared.world();
            let ask = |at: &usize| world.send_call(*at, request.clone());
            members.iter().map(ask).collect()
        };
        let answered = |world: &World| {
            let mut calls = calls.iter();
            calls.all(|call| world.hosts.has_response(*call))
        };
        if !self.until(self.timeout(), answered).await {
            return None;
        }
        let world = self.shared.world();
        let answers = calls.iter();
        answers
            .map(|call| world.hosts.response(*call).cloned())
            .collect()
    }

    /// Repeats a request to all voters until the responses are as expected or the time is over.
    async fn ask_until(&self, request: &Request, wanted: impl Fn(&[Answer]) -> bool) -> Asked {
        let timeout = self.timeout();
        let limit = self.shared.world().env.now() + timeout;
        loop {
            let Some(answers) = self.ask_voters(request).await else {
                return Asked::Nothing;
            };
            if wanted(&answers) {
                return Asked::Wanted(answers);
            }
            let is_over = {
                let world = self.shared.world();
                world.env.now() >= limit || world.env.violation().is_some()
            };
            if is_over {
                return Asked::Other(answers);
            }
            self.until(100_000_000, |_| false).await;
        }
    }

    fn message(&self) -> String {
        let world = self.shared.world();
        let mut message = format!("committed {}", world.hosts.observer().committed());
        if let Some(removal) = world.hosts.observer().roster.cluster().unacknowledged() {
            message += &format!(", the removal at {removal} not acknowledged by a quorum");
        }
        for (at, member) in world.hosts.iter().enumerate() {
            if !member.standing.runs() {
                message += &format!("; m{at} {:?}", member.standing);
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
                if member.rotten { " rotten" } else { "" },
                if member.paused > 0 { " paused" } else { "" },
            );
            if world.hosts.is_removed(at) {
                message += " removed";
            } else if world.hosts.listed(at).is_none() {
                message += " stranger";
            } else if !world.hosts.votes(at) {
                message += " learner";
            }
        }
        message
    }
}

/// State that is created before the runtime.
struct Setup {
    shared: Shared,
}

impl Setup {
    async fn drive(self) {
        let handle = Handle::current();
        let count = self.shared.world().hosts.len();
        let name = |at: usize| format!("m{at}");
        let nodes = (0..count).map(|at| handle.create_node().name(name(at)).build().id());
        let nodes = nodes.collect();
        let runner = Runner {
            shared: self.shared,
            time: TimeHandle::current(),
            nodes,
            handle,
        };
        runner.phases().await;
        runner.kill_all_nodes().await;
    }
}

/// Returns a seed for a new batch, derived from `salt`.
pub fn fresh_seed(salt: u64) -> u64 {
    Entropy::from_seed(salt).next_u64() >> 16
}
