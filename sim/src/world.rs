//! Simulates a cluster, its clients and the network between them in virtual time.
//!
//! All future events are in one queue, ordered by time and then by insertion. The executor takes
//! the first event, waits until the member that it wakes has finished its turn, and takes the next
//! one. Two members therefore never run at the same time, and the scheduling of the executor has no
//! effect on the outcome.
//!
//! Invariants:
//! - An event addressed to one run of a member never reaches a later run.
//! - Every random generator is forked by name from the seed of the plan.

pub mod boot;
pub mod client;
mod clocks;
mod crowd;
pub mod gateways;
pub mod host;
pub mod io_queues;
pub mod keep_alives;
pub mod links;
mod member;
pub mod nemesis;
pub mod operator;
pub mod presence;
pub mod proxies;
pub mod queue;
pub mod record;
mod restored;
pub use member::disk_image;
mod settings;
pub mod tally;
pub mod transfers;
pub mod watcher;
pub mod work;

use std::{collections::VecDeque, sync::Arc, task::Waker};

use fated_core::{
    kernel::{ApiError, ClusterId, Effect, Entropy, Event, Instant, IoQueue, LinkId, MemberId},
    node::Node,
    raft::Entry,
};

use self::{
    client::{ClientItem, Clients},
    gateways::Gateways,
    links::{Dial, FrameInTransit, Network, Replay},
    nemesis::Nemesis,
    operator::Operator,
    presence::Presence,
    proxies::{Proxies, ProxyItem},
    queue::Queue,
    transfers::Transfers,
    watcher::{WatchItem, Watchers},
};
use crate::{
    counters::Counters,
    device::store::{Home, Store},
    mutants::{self, Planted},
    observe::{
        DiskImage, Observer, Violation,
        trace::{self, Trace, View},
    },
    plan::{Plan, faults::Point},
};

pub use self::member::Member;
use self::{crowd::Calls, member::new_member};

/// Cluster ID of the simulated cluster.
pub const CLUSTER: ClusterId = ClusterId::new(77);

/// Event in the queue of the world.
#[derive(Debug)]
pub enum Item {
    /// Input event for one run of a member.
    Event { at: usize, boot: u64, event: Event },
    /// Call that is not part of the history. Dropped if the fault phase has ended by then.
    OwnCall { at: usize, boot: u64, event: Event },
    /// Timer that lets a member run if it is due.
    Wake { at: usize, boot: u64 },
    /// Progress of an I/O queue.
    Io {
        at: usize,
        boot: u64,
        queue: IoQueue,
    },
    /// Arrival of a dial at its member.
    Dial(Dial),
    /// Arrival of a frame at its member.
    Frame(FrameInTransit),
    /// Repeated arrival of an old frame, on any link that is open then.
    Replay(Replay),
    /// Notification of one end of a link that the link was reset.
    Reset { at: usize, link: LinkId },
    /// Start of a member, if nothing forbids it.
    Boot { at: usize },
    /// Start of a membership step of the plan.
    Change(usize),
    /// Periodic check of the operator's progress.
    Look,
    /// Shutdown of a removed member's machine.
    SwitchOff { at: usize, boot: u64 },
    /// Crash point that a member reached within its turn.
    At { at: usize, boot: u64, point: Point },
    /// Start of a planned fault.
    FaultBegins(usize),
    /// End of a planned fault.
    FaultEnds(usize),
    /// Periodic check for members that returned or disappeared.
    LookAround,
    /// Event between a client and a member.
    Client(ClientItem),
    /// Event between a watcher and a member.
    Watch(WatchItem),
    /// Event of the proxy, or between the proxy and a member.
    Proxy(ProxyItem),
}

/// Step that the executor must take before the world advances.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Let a member process its events.
    Run(usize),
    /// Spawn the task of a member.
    Spawn(usize),
    /// Abort the task of a member.
    Kill(usize),
}

/// End of the checked history, recorded if the run continues after it.
#[derive(Clone, Debug)]
pub struct Told {
    /// Number of client operations.
    pub operations: usize,
    /// Number of recorded watch items.
    pub watched: usize,
    /// Committed log at that point. Later phases may lose its tail.
    pub log: Vec<(u64, Entry)>,
}

/// State of the whole simulation.
pub struct World {
    pub plan: Arc<Plan>,
    pub now: u64,
    queue: Queue<Item>,
    pub actions: VecDeque<Action>,
    pub members: Vec<Member>,
    /// Directory for the files of members with an LMDB backend.
    pub home: Option<Home>,
    pub network: Network,
    pub transfers: Transfers,
    pub presence: Presence,
    pub clients: Clients,
    pub watchers: Watchers,
    pub proxies: Proxies,
    pub gateways: Gateways,
    pub nemesis: Nemesis,
    pub operator: Operator,
    pub observer: Observer,
    /// Observer of the members restored from a backup, which have a separate log.
    pub restored: Observer,
    pub counters: Counters,
    pub trace: Trace,
    pub broken: Option<Violation>,
    /// Enabled mutant, if it is registered together with its checks.
    planted: Option<&'static Planted>,
    /// First violation that is not one of those expected from the enabled mutant.
    pub broken_beside: Option<Violation>,
    /// End of the checked client history, if the run continues after it.
    pub told: Option<Told>,
    /// Whether a member is processing its turn. The executor waits meanwhile.
    pub busy: bool,
    pub runner: Option<Waker>,
}

impl World {
    /// Creates a world in which no member has started.
    pub fn new(plan: Arc<Plan>, trace: Trace) -> Self {
        let root = Entropy::from_seed(plan.seed).fork("run");
        let home = plan.disks.lmdb.then(Home::create);
        let mut counters = Counters::default();
        counters.add("lmdb: run beside memory", u64::from(home.is_some()));
        let members = 0..operator::slots(&plan);
        let members = members.map(|at| new_member(&plan, at, &root, home.as_ref()));
        let planted = plan.planted.as_deref();
        let planted = planted.and_then(|name| mutants::all().find(|bug| bug.name == name));
        Self {
            now: 0,
            queue: Queue::default(),
            actions: VecDeque::new(),
            members: members.collect(),
            home,
            transfers: Transfers::default(),
            presence: Presence::default(),
            network: Network::new(plan.network.clone(), root.fork("network")),
            clients: Clients::new(&plan),
            watchers: Watchers::new(&plan, root.fork("watchers")),
            proxies: Proxies::new(&plan),
            gateways: Gateways::new(&plan),
            nemesis: Nemesis::default(),
            operator: Operator::new(root.fork("operator")),
            observer: Observer::default(),
            restored: Observer::default(),
            counters,
            trace,
            broken: None,
            planted,
            broken_beside: None,
            told: None,
            busy: false,
            runner: None,
            plan,
        }
    }

    /// Schedules an event at an absolute virtual time, but not in the past.
    pub fn at(&mut self, when: u64, item: Item) {
        self.queue.enter(when.max(self.now), item);
    }

    /// Schedules an event after a delay in nanoseconds.
    pub fn after(&mut self, nanos: u64, item: Item) {
        self.at(self.now.saturating_add(nanos), item);
    }

    /// Schedules an input event for the current run of a member, after a delay in nanoseconds.
    pub fn event_after(&mut self, nanos: u64, at: usize, event: Event) {
        let boot = self.members[at].boot;
        self.after(nanos, Item::Event { at, boot, event });
    }

    /// Returns the member that considers itself leader. If there are several, returns the one with
    /// the highest term.
    pub fn leader(&self) -> Option<usize> {
        let members = self.members.iter().enumerate();
        let leading = members.filter(|(_, member)| member.up && member.is_leader);
        leading
            .max_by_key(|(_, member)| member.view.term)
            .map(|(at, _)| at)
    }

    /// Records a violation. Only the first one is kept.
    pub fn fail(&mut self, violation: Violation) {
        self.note(&format!(
            "BROKEN: {}: {}",
            violation.guarantee, violation.message
        ));
        let now = self.now;
        let first = match self.ends_run(&violation) {
            true => &mut self.broken,
            false => &mut self.broken_beside,
        };
        first.get_or_insert_with(|| violation.shown_at(now));
    }

    /// Returns true if this violation ends the run. With an enabled mutant, only the violations
    /// listed for it do, so that each check is verified independently of the others.
    pub fn ends_run(&self, violation: &Violation) -> bool {
        self.planted.is_none_or(|bug| bug.is_caught_by(violation))
    }

    /// Writes a trace line that belongs to no member.
    pub fn note(&mut self, what: &str) {
        if self.trace.has_lines() {
            let view = View {
                role: "world",
                ..View::default()
            };
            self.trace.line(self.now, MemberId::ZERO, &view, what);
        }
    }

    /// Returns the time of the next event.
    pub fn next_time(&self) -> Option<u64> {
        self.queue.next_time()
    }

    /// Advances the time to the next event and processes it.
    pub fn advance(&mut self) {
        let Some((when, item)) = self.queue.take_next() else {
            return;
        };
        self.now = when;
        match item {
            Item::Event { at, boot, event } => {
                if self.members[at].boot == boot {
                    self.event_now(at, event);
                }
            }
            Item::OwnCall { at, boot, event } => {
                if self.members[at].boot == boot && !self.nemesis.over {
                    self.event_now(at, event);
                }
            }
            Item::Wake { at, boot } => {
                let member = &mut self.members[at];
                // Ignore a timer that was replaced by an earlier one, so that it does not schedule
                // another.
                if member.boot == boot && member.wake_at == Some(when) {
                    member.wake_at = None;
                    self.consider(at);
                }
            }
            Item::Io { at, boot, queue } => self.on_io(at, boot, queue),
            Item::Dial(dial) => self.on_dial(dial),
            Item::Frame(flight) => self.deliver_frame(flight),
            Item::Replay(replay) => self.on_replay(replay),
            Item::Reset { at, link } => self.on_reset(at, link),
            Item::Boot { at } => self.on_boot(at),
            Item::Change(number) => self.on_change(number),
            Item::Look => self.on_look(),
            Item::SwitchOff { at, boot } => self.on_switch_off(at, boot),
            Item::At { at, boot, point } => {
                if self.members[at].boot == boot && self.members[at].up {
                    self.maybe_crash(at, &[point]);
                }
            }
            Item::FaultBegins(number) => self.on_fault(number),
            Item::FaultEnds(number) => self.on_fault_end(number),
            Item::LookAround => self.look_around(),
            Item::Client(item) => self.on_client(item),
            Item::Watch(item) => self.on_watch(item),
            Item::Proxy(item) => self.on_proxy(item),
        }
    }

    /// Delivers an event to a member immediately. Drops it if the member is down.
    pub fn event_now(&mut self, at: usize, event: Event) {
        if self.members[at].up {
            self.members[at].inbox.push_back(event);
            self.consider(at);
        }
    }

    /// Grants a turn to a member that is due, or schedules a timer for the time when it will be.
    pub fn consider(&mut self, at: usize) {
        let now = self.now;
        let member = &mut self.members[at];
        member.withheld |= member.up && member.paused > 0;
        if !member.up || member.paused > 0 || member.granted {
            return;
        }
        let wanted = if member.inbox.is_empty() {
            member.until.map(|until| member.clock.virtual_at(until))
        } else {
            Some(now)
        };
        let Some(due) = wanted.map(|when| when.max(member.busy_until)) else {
            return;
        };
        if due <= now {
            member.granted = true;
            self.actions.push_back(Action::Run(at));
        } else if member.wake_at.is_none_or(|wake| due < wake) {
            member.wake_at = Some(due);
            let boot = member.boot;
            self.at(due, Item::Wake { at, boot });
        }
    }

    /// Wakes the task of a member that was granted a turn. Returns false if there is none to wake.
    pub fn grant(&mut self, at: usize) -> bool {
        let member = &mut self.members[at];
        if !member.up || !member.granted {
            return false;
        }
        self.busy = true;
        if let Some(waker) = member.waker.take() {
            waker.wake();
        }
        true
    }

    /// Ends the turn of a member, which now waits for events or for the time `until`.
    pub fn begin_wait(&mut self, at: usize, until: Option<Instant>) {
        let step_us = self.plan.cluster.step_us;
        let member = &mut self.members[at];
        member.busy_until = self.now + 1000 + member.entropy.below(step_us * 1000);
        member.until = until;
        self.consider(at);
        self.end_turn();
    }

    /// Marks the turn as finished and wakes the executor.
    pub fn end_turn(&mut self) {
        self.busy = false;
        if let Some(runner) = self.runner.take() {
            runner.wake();
        }
    }

    /// Moves pending events to a member that was granted a turn and returns true. Otherwise stores
    /// its waker and returns false.
    pub fn take_turn(&mut self, at: usize, waker: &Waker, events: &mut Vec<Event>) -> bool {
        let member = &mut self.members[at];
        if !member.granted {
            member.waker = Some(waker.clone());
            return false;
        }
        member.granted = false;
        let count = member
            .inbox
            .len()
            .min(fated_core::bound!(limits::EVENTS_PER_STEP_MAX));
        events.extend(member.inbox.drain(..count));
        member.calls.on_turn(events);
        self.count_crowd(at);
        for event in &*events {
            self.trace
                .note(self.now, at as u64, trace::digest_event(event));
        }
        if self.trace.has_lines() {
            for event in &*events {
                self.line(at, &trace::show_event(event));
            }
        }
        true
    }

    /// Executes one effect of a member.
    pub fn execute(&mut self, at: usize, effect: Effect) {
        let digest = trace::digest_effect(&effect);
        self.trace.note(self.now, at as u64, digest);
        if self.trace.has_lines() {
            self.line(at, &trace::show_effect(&effect));
        }
        match effect {
            Effect::Disk { ticket, op } => self.execute_disk(at, ticket, op),
            Effect::Link(op) => self.execute_link(at, op),
            Effect::Reply { call, result } => {
                if result == Err(ApiError::TooManyRequests) {
                    self.check_overload_rejection(at, call);
                }
                self.members[at].calls.on_reply(call);
                if !self.forward_response_to_proxy(call, &result) {
                    self.on_reply(at, call, result);
                }
            }
            Effect::Stream { stream, item } => {
                if !self.forward_item_to_proxy(stream, &item)
                    && !self.ends_keep_alives(stream, &item)
                {
                    self.on_stream_out(stream, item);
                }
            }
            Effect::Log(line) => {
                self.members[at].on_log(&line.message);
                self.check_clock_report(at, &line);
                if let Some(counter) = log_counter(&line.message) {
                    self.counters.hit(counter);
                }
            }
            Effect::Ready => self.members[at].serving = true,
            Effect::Halt(fault) => unreachable!("the event loop keeps {fault} to itself"),
        }
    }

    /// Writes a trace line for a member.
    pub fn line(&mut self, at: usize, what: &str) {
        let member = &self.members[at];
        self.trace.line(self.now, member.id, &member.view, what);
    }

    /// Checks the invariants of a member after its turn.
    pub fn observe(&mut self, at: usize, node: &Node<Store>) {
        node.check();
        let line = node.trace(Instant::ZERO, String::new());
        let member = &mut self.members[at];
        member.is_leader = line.role == "leader";
        member.state_hash = node.machine().state_hash();
        member.leases = node.machine().lessor().len();
        member.view = View {
            role: line.role,
            term: line.term,
            commit: line.commit,
            applied: line.applied,
            durable: line.durable,
            revision: line.revision,
        };
        if self.members[at].restored.is_some() {
            return self.observe_restored(node);
        }
        self.observer.now = self.now;
        if let Err(violation) = self.observer.on_turn(node, &mut self.counters) {
            self.fail(violation);
        }
        self.check_permissions();
        self.check_refusals(at, node);
        self.check_call_counts(at, node);
        self.check_transfers(at, node);
        self.record_leader_presence(at, node.raft().leader().is_some());
        self.check_checkpoints(at, node);
        self.after_turn(at, node);
    }

    /// Checks a member that was restored from a backup. The client history of the old cluster does
    /// not apply to it.
    fn observe_restored(&mut self, node: &Node<Store>) {
        self.restored.now = self.now;
        if let Err(violation) = self.restored.on_turn(node, &mut self.counters) {
            self.fail(violation);
        }
    }

    /// Returns the observer of the cluster that a member belongs to.
    pub fn observer_of(&mut self, at: usize) -> &mut Observer {
        match self.members[at].restored {
            Some(_) => &mut self.restored,
            None => &mut self.observer,
        }
    }

    /// Returns the id of the cluster that a member belongs to.
    pub fn cluster_of(&self, at: usize) -> ClusterId {
        self.members[at].restored.unwrap_or(CLUSTER)
    }

    /// Applies membership changes to the simulated machines after a turn.
    fn after_turn(&mut self, at: usize, node: &Node<Store>) {
        if self.plan.membership.has_fixed_members() {
            return;
        }
        if self.members[at].knows.is_empty() || self.observer.change_applied {
            self.members[at].knows = node.machine().addresses();
        }
        if self.observer.change_applied {
            let (boot, point) = (self.members[at].boot, Point::ChangeApplied);
            self.after(0, Item::At { at, boot, point });
        }
        self.update_machines();
    }

    fn on_boot(&mut self, at: usize) {
        let member = &mut self.members[at];
        if member.up || member.forbidden > 0 || member.given_up || !member.standing.runs() {
            return;
        }
        member.up = true;
        member.powered = true;
        member.boot += 1;
        member.terminating = false;
        // Applied membership changes that were not durable must be observed again in the next run.
        member.knows.clear();
        member.clock.on_boot(self.now);
        self.actions.push_back(Action::Spawn(at));
    }

    /// Clears the volatile state of a member whose process has ended.
    pub fn end_run(&mut self, at: usize) {
        self.drop_io_queues(at);
        let id = self.members[at].id;
        self.observer.on_end(id, &mut self.counters);
        let member = &mut self.members[at];
        for (begun, name) in [
            (
                &mut member.receives_snapshot,
                "snapshot: receiving ended by a crash",
            ),
            (
                &mut member.sends_snapshot,
                "snapshot: sending ended by a crash",
            ),
        ] {
            self.counters.add(name, u64::from(std::mem::take(begun)));
        }
        member.up = false;
        member.serving = false;
        member.is_leader = false;
        member.view = View::default();
        member.inbox.clear();
        member.calls = Calls::default();
        member.granted = false;
        member.waker = None;
        member.wake_at = None;
        member.until = None;
        member.busy_until = 0;
        member.vault = None;
        member.misplaced = false;
        self.drop_links(at);
        self.drop_calls(at);
        self.drop_streams(at);
        self.drop_proxied(at);
        self.drop_recipe_streams(at);
    }

    /// Kills the process of a member. Its page cache survives.
    pub fn kill(&mut self, at: usize) {
        if self.members[at].up {
            self.counters.hit("fault: process killed");
            self.line(at, "killed");
            self.end_run(at);
            self.actions.push_back(Action::Kill(at));
        }
        self.check_disks();
    }

    /// Cuts the power of a member's machine, which loses data that was not synced.
    pub fn power_cut(&mut self, at: usize) {
        let changes = self.members[at].up || self.members[at].disk.is_pending();
        self.counters.add("fault: power cut", u64::from(changes));
        self.line(at, "loses power");
        self.members[at].powered = false;
        if self.members[at].up {
            self.end_run(at);
            self.actions.push_back(Action::Kill(at));
        }
        let member = &mut self.members[at];
        let Member { disk, entropy, .. } = member;
        disk.power_cut(entropy, &mut self.counters);
        self.check_disks();
    }

    /// Checks from the disk contents alone that every committed entry is on a quorum.
    fn check_disks(&mut self) {
        let members = self.members.iter().filter(|member| !member.id.is_zero());
        let images: Vec<DiskImage<'_>> = members.map(disk_image).collect();
        let verdict = self.observer.check_disks(&images, &mut self.counters);
        if let Err(violation) = verdict {
            self.fail(violation);
        }
    }
}

/// Returns the counter that belongs to a log message, if any.
fn log_counter(message: &str) -> Option<&'static str> {
    Some(match message {
        "sending database snapshot" => "snapshot: sending begun",
        "sent database snapshot" => "snapshot: sent",
        "receiving database snapshot" => "snapshot: receiving begun",
        "applied snapshot" => "snapshot: installed",
        "refused a damaged snapshot" => "snapshot: refused as damaged",
        "finished scheduled compaction" => "compaction: finished",
        "starting auto compaction" => "compaction: begun by the clock",
        "raising alarm" => "space: alarm proposed",
        "clearing alarm" => "space: its end proposed",
        _ => return None,
    })
}
