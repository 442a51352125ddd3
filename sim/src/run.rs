//! Executes a plan and returns the verdict. The phases are boot, faults under load, liveness with a
//! core of members, complete healing and convergence. The history is checked afterwards.

use std::{
    cell::RefCell,
    collections::{BTreeSet, VecDeque},
    fmt::Debug,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
    task::Poll,
    thread,
    time::{Duration, Instant as RealInstant},
};

use fated_core::kernel::{ApiError, Entropy, Request, Response, mutant};
use fated_proto::etcdserverpb as rpc;
use madsim::{
    runtime::{Handle, Runtime},
    task::NodeId,
    time::{TimeHandle, sleep},
};

mod force_new_cluster;
mod recipes;
mod restore_majority;
mod space;
mod versions;
mod work_end;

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
        Action, Item, Member, World,
        host::{self, Shared},
        record, tally,
    },
};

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
    if let Some(home) = &world.home {
        home.remove();
    }
    let panicked = outcome.is_err().then(|| {
        let text = PANIC.with(|panic| panic.borrow_mut().take());
        Violation::new("no assertion fails", text.unwrap_or_default())
    });
    let beside = world.broken_beside.take();
    // An unexpected violation may cause a panic later. Such a panic is not reported.
    let panicked = panicked.filter(|panic| beside.is_none() || world.ends_run(panic));
    let mut violation = world.broken.clone().or(panicked);
    let told = world.told.take();
    let told = told.unwrap_or_else(|| world.current_history_end());
    let mut history = record::history(
        &world.clients.history[..told.operations],
        &world.watchers.history[..told.watched],
    );
    let own = record::by_the_clock(told.log.iter(), &mut history.ops);
    let (commits, refused) = record::commits(told.log.iter(), &history.ops, &own);
    history.commits = commits;
    world.counters.add("space: refused when applied", refused);
    record::count_unknown(&history, &mut world.counters);
    history.meta = meta(&world);
    let here = &mut *world;
    tally::count(&history, here.observer.log.values(), &mut here.counters);
    if violation.is_none() {
        let options = check::Options {
            plain_ops_max: 0,
            ..check::Options::default()
        };
        let verdict = check::check(&history, &options);
        world.counters.hit(if verdict.by_log {
            "check: order found once the log told what became of lost answers"
        } else {
            "check: order found from what clients saw alone"
        });
        // Report the first violation. Report an undecided check only if there is no other.
        let mut found = verdict.violations;
        found.sort_by_key(|broken| broken.guarantee == check::Guarantee::Undecided);
        let mut found: VecDeque<Violation> = found.iter().map(shown).collect();
        let wanted = found.iter().position(|broken| world.ends_run(broken));
        violation = found.remove(wanted.unwrap_or(0));
    }
    if !violation
        .as_ref()
        .is_some_and(|broken| world.ends_run(broken))
    {
        violation = beside.or(violation);
    }
    let report = Report {
        seed,
        violation,
        simulated: Duration::from_nanos(world.now),
        real: began.elapsed(),
        operations: world.clients.history.len(),
        steps: world.trace.steps(),
        hash: world.trace.hash(),
        counters: world.counters.clone(),
        lines: world.trace.take_lines(),
        marks: world.trace.take_marks(),
        history,
        planted_reached: mutant::reached(),
    };
    // After a panic in a task, the runtime may hold a partly executed task. Leak the runtime, but
    // not the world.
    if outcome.is_err() {
        let empty = Trace::new(&Keep::Hash).expect("nothing is written");
        let mut plan = Plan::clone(&world.plan);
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
    let cluster = &world.plan.cluster;
    let shared = &world.clients.shared;
    Meta {
        lease_ttl_min: cluster.lease_ttl_min(),
        drift_ppm: shared.drift_ppm,
        lease_late_max: world.plan.lease_late_ms.map(|late| late * 1_000_000),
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
        let limit = self.shared.world().now + nanos;
        loop {
            let next = {
                let world = self.shared.world();
                if world.broken.is_some() || done(&world) {
                    return true;
                }
                assert!(
                    world.trace.steps() < STEPS_MAX,
                    "a run does not come to an end"
                );
                world.next_time()
            };
            let Some(next) = next.filter(|next| *next <= limit) else {
                let mut world = self.shared.world();
                world.now = world.now.max(limit);
                self.follow(world.now);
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
            let action = self.shared.world().actions.pop_front();
            match action {
                None => return,
                Some(Action::Run(at)) => {
                    if self.shared.world().grant(at) {
                        self.wait_for_turn().await;
                    }
                }
                Some(Action::Kill(at)) => self.handle.kill(self.nodes[at]),
                Some(Action::Spawn(at)) => {
                    self.shared.world().busy = true;
                    self.handle.restart(self.nodes[at]);
                    let node = self.handle.get_node(self.nodes[at]);
                    let node = node.expect("every member has a node");
                    drop(node.spawn(host::live(self.shared.clone(), at)));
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
        poll_fn(|cx| {
            let mut world = self.shared.world();
            if world.busy {
                world.runner = Some(cx.waker().clone());
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }

    fn fail(&self, guarantee: &'static str, message: String) {
        self.shared.world().fail(Violation::new(guarantee, message));
    }

    /// Returns the time limit for operations that need consensus, in nanoseconds.
    fn timeout(&self) -> u64 {
        TIMEOUT_NANOS + 30 * 1_000_000 * self.shared.world().plan.cluster.election_ms
    }

    async fn phases(&self) {
        let plan = self.shared.world().plan.clone();
        self.shared.world().arm_initial_members();
        for at in 0..plan.cluster.members {
            self.shared
                .world()
                .after(at as u64 * 1000, Item::Boot { at });
        }
        let initial = plan.cluster.members;
        let serving = move |world: &World| {
            let mut initial = world.members[..initial].iter();
            initial.all(|member| member.serving)
        };
        if !self.until(self.timeout(), serving).await {
            return self.fail("a new cluster comes to serve", self.message());
        }
        {
            let mut world = self.shared.world();
            world.start_clients();
            world.start_watchers();
            world.schedule_faults();
            world.schedule_changes();
        }
        let term = self.shared.world().term();
        self.until(plan.faults_ms * 1_000_000, |_| false).await;
        self.check_calm(&plan, term);
        if plan.ends_early {
            self.shared.world().clients.stopped = true;
            return self.await_answers().await;
        }
        self.liveness(&plan).await;
        self.heal().await;
        if plan.last_cut {
            self.shared.world().cut_all_and_boot();
            self.converge().await;
            self.probe_all().await;
            self.compare_members().await;
        }
        if let Some(force) = &plan.membership.force_new_cluster {
            self.force_new_cluster(force).await;
        } else if let Some(restore) = &plan.restore_majority {
            self.restore_majority(restore).await;
        }
        self.shared.world().counters.hit("run: came to its end");
    }

    /// Checks that load alone causes no election.
    fn check_calm(&self, plan: &Plan, before: u64) {
        if !plan.overload.calm {
            return;
        }
        let after = self.shared.world().term();
        if after != before {
            let message = format!("term {before} became {after}: {}", self.message());
            self.fail("load alone changes no leader", message);
        }
        self.shared
            .world()
            .counters
            .hit("overload: nothing else was wrong");
    }

    /// Checks that no request occupies space after all clients have stopped.
    async fn check_quiet(&self) {
        if !self.until(self.timeout(), World::is_quiet).await {
            let world = self.shared.world();
            let crowds: Vec<_> = world.crowds().collect();
            drop(world);
            let message = format!("nothing is asked, and members count {crowds:?}");
            self.fail("a call counts until it ends and no longer", message);
        }
    }

    /// Checks that a healthy majority serves while faults of the other members persist.
    async fn liveness(&self, plan: &Plan) {
        let core = {
            let mut world = self.shared.world();
            world.end_faults();
            // Prefer the members chosen by the plan. Others replace those that are lost
            // permanently.
            let mut candidates = world.voters();
            candidates.sort_by_key(|at| !plan.core.contains(at));
            candidates.truncate(world.core_size());
            if world.is_unsure() {
                // Every member that may become a voter is needed.
                world
                    .counters
                    .hit("members: healed with a change under way");
            } else {
                world.disable_members_outside_core(&candidates);
            }
            for at in &candidates {
                world.probe(*at);
            }
            candidates
        };
        if !self.until(self.timeout(), World::probes_done).await {
            let open = self.shared.world().clients.probes_open();
            let message = format!("core {core:?}, not served at {open:?}: {}", self.message());
            self.fail("a healthy majority serves", message);
        }
    }

    async fn heal(&self) {
        {
            let mut world = self.shared.world();
            world.heal();
            for at in 0..world.members.len() {
                world.after(0, Item::Boot { at });
            }
        }
        self.finish_scripts().await;
        self.shared.world().clients.stopped = true;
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
            let mut alive = (0..world.members.len()).filter(|at| world.belongs(*at));
            let committed = world.observer.committed();
            let equal = |at| {
                let member: &Member = &world.members[at];
                member.serving && member.view.applied == committed
            };
            let acknowledged = world.observer.roster.cluster().unacknowledged().is_none();
            alive.all(equal)
                && world.leader().is_some()
                && world.lingering().is_empty()
                && acknowledged
        };
        if !self.until(self.timeout(), done).await {
            self.fail("healed members become equal", self.message());
        }
    }

    async fn probe_all(&self) {
        {
            let mut world = self.shared.world();
            for at in world.voters() {
                world.probe(at);
            }
        }
        if !self.until(self.timeout(), World::probes_done).await {
            let open = self.shared.world().clients.probes_open();
            let message = format!("not served at {open:?}: {}", self.message());
            self.fail("a healed cluster serves", message);
        }
    }

    /// Compares the `HashKV` hashes of the whole history.
    async fn compare_hashes(&self) {
        let hash = |answer: &Answer| match answer {
            Ok(Response::HashKv(hash)) => Some((
                hash.header.as_ref().map(|header| header.revision),
                hash.compact_revision,
                hash.hash,
            )),
            _ => None,
        };
        let request = Request::HashKv(rpc::HashKvRequest { revision: 0 });
        self.compare(&request, "HashKV", hash).await;
    }

    /// Checks that every voter returns the applied member list, for both linearizable and local
    /// requests.
    async fn compare_members(&self) {
        for linearizable in [true, false] {
            let request = Request::MemberList(rpc::MemberListRequest { linearizable });
            let Some(answers) = self.ask_voters(&request).await else {
                let message = "no answer to MemberList".to_owned();
                return self.fail("a healed cluster serves", message);
            };
            let world = self.shared.world();
            let cluster = world.observer.roster.cluster();
            let applied: Vec<_> = cluster.members().map(|member| member.to_wire()).collect();
            drop(world);
            let agrees = |answer: &Answer| match answer {
                Ok(Response::MemberList(list)) => list.members == applied,
                _ => false,
            };
            if let Some(other) = answers.iter().find(|answer| !agrees(answer)) {
                let message = format!("applied is {applied:?}, a member says {other:?}");
                self.fail("every member lists the members that were applied", message);
            }
        }
    }

    /// Sends a request to every voter. Returns `None` if one does not respond.
    async fn ask_voters(&self, request: &Request) -> Option<Vec<Answer>> {
        let calls: Vec<_> = {
            let mut world = self.shared.world();
            let voters = world.voters().into_iter();
            let ask = |at| world.own_call(at, request.clone());
            voters.map(ask).collect()
        };
        let answered = |world: &World| {
            let mut calls = calls.iter();
            calls.all(|call| world.nemesis.answers.contains_key(call))
        };
        if !self.until(self.timeout(), answered).await {
            return None;
        }
        let world = self.shared.world();
        let answers = calls.iter();
        answers
            .map(|call| world.nemesis.answers.get(call).cloned())
            .collect()
    }

    /// Compares the `Hash` responses of all voters, to detect records that a finished compaction
    /// has not removed everywhere.
    async fn compare_contents(&self) {
        let hash = |answer: &Answer| match answer {
            Ok(Response::Hash(hash)) => Some((
                hash.header.as_ref().map(|header| header.revision),
                hash.hash,
            )),
            _ => None,
        };
        self.compare(&Request::Hash(rpc::HashRequest {}), "Hash", hash)
            .await;
    }

    /// Repeats a request until all voters return the same result. A lease may expire between two
    /// responses.
    async fn compare<T: PartialEq + Debug>(
        &self,
        request: &Request,
        name: &str,
        told: impl Fn(&Answer) -> Option<T>,
    ) {
        let equal = |answers: &[Answer]| {
            let first = answers.first().and_then(&told);
            first.is_some() && answers.iter().all(|answer| told(answer) == first)
        };
        match self.ask_until(request, equal).await {
            Asked::Wanted(_) => {}
            Asked::Other(answers) => {
                let told: Vec<_> = answers.iter().map(&told).collect();
                self.fail("healed members become equal", format!("{name}: {told:?}"));
            }
            Asked::Nothing => self.fail("a healed cluster serves", format!("no answer to {name}")),
        }
    }

    /// Repeats a request to all voters until the responses are as expected or the time is over.
    async fn ask_until(&self, request: &Request, wanted: impl Fn(&[Answer]) -> bool) -> Asked {
        let timeout = self.timeout();
        let limit = self.shared.world().now + timeout;
        loop {
            let Some(answers) = self.ask_voters(request).await else {
                return Asked::Nothing;
            };
            if wanted(&answers) {
                return Asked::Wanted(answers);
            }
            let is_over = {
                let world = self.shared.world();
                world.now >= limit || world.broken.is_some()
            };
            if is_over {
                return Asked::Other(answers);
            }
            self.until(100_000_000, |_| false).await;
        }
    }

    fn message(&self) -> String {
        let world = self.shared.world();
        let mut message = format!("committed {}", world.observer.committed());
        if let Some(removal) = world.observer.roster.cluster().unacknowledged() {
            message += &format!(", the removal at {removal} not acknowledged by a quorum");
        }
        for (at, member) in world.members.iter().enumerate() {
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
            if world.is_removed(at) {
                message += " removed";
            } else if world.listed(at).is_none() {
                message += " stranger";
            } else if !world.votes(at) {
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
        let count = self.shared.world().members.len();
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
