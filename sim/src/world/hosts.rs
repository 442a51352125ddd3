//! Machines of the cluster: their processes, turns and disks, and the observers that check them.
//!
//! Invariants:
//! - At most one member has a turn at any time. The executor waits until it ends.
//! - A member that is down receives no events.
//! - The number of slots is fixed for the run.

mod admission;
mod calls;
mod clocks;
pub mod config;
pub mod io_queues;
pub mod member;
mod membership;
mod restore;

use std::{
    collections::VecDeque,
    ops::{Deref, DerefMut},
    task::{Poll, Waker},
};

use fated_core::{
    kernel::{ClusterId, Credentials, Entropy, Event, Instant},
    node::Node,
};

use self::{
    admission::CallTracker,
    calls::DirectCalls,
    member::{SimMember, disk_image, new_member},
};
use crate::{
    device::store::{RunDirectory, Store},
    observe::{
        DiskImage, Observer,
        trace::{self, MemberView, TraceRecord},
    },
    plan::Plan,
    world::{env::Environment, event::WorldEvent},
};

/// Cluster ID of the simulated cluster.
pub const CLUSTER: ClusterId = ClusterId::new(77);

/// Share of the waits that end early in plans with early wakes.
const EARLY_WAKE_ONE_IN: u64 = 16;

/// Step that the executor must take before the world advances.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HostAction {
    /// Let a member process its events.
    Run(usize),
    /// Spawn the task of a member.
    Spawn(usize),
    /// Abort the task of a member.
    Kill(usize),
}

/// All machines. Dereferences to their members, indexed by slot.
pub struct Hosts {
    members: Vec<SimMember>,
    /// Directory for the files of members with an LMDB backend.
    home: Option<RunDirectory>,
    observer: Observer,
    /// Observer of the members restored from a backup, which have a separate log.
    restored: Observer,
    direct_calls: DirectCalls,
    actions: VecDeque<HostAction>,
    /// Whether a member is processing its turn.
    busy: bool,
    /// Waker of the executor while it waits for the end of a turn.
    runner: Option<Waker>,
}

impl Deref for Hosts {
    type Target = [SimMember];

    fn deref(&self) -> &[SimMember] {
        &self.members
    }
}

impl DerefMut for Hosts {
    fn deref_mut(&mut self) -> &mut [SimMember] {
        &mut self.members
    }
}

impl Hosts {
    /// Creates the machines of a plan. Direct calls carry `credentials`.
    pub fn new(plan: &Plan, root: &Entropy, credentials: Credentials) -> Self {
        let home = plan.disks.lmdb.then(RunDirectory::create);
        let slots = 0..plan.cluster.members + plan.membership.clocks.len();
        let members = slots.map(|at| new_member(plan, at, root, home.as_ref()));
        Self {
            members: members.collect(),
            home,
            observer: Observer::default(),
            restored: Observer::default(),
            direct_calls: DirectCalls::new(credentials),
            actions: VecDeque::new(),
            busy: false,
            runner: None,
        }
    }

    /// Removes the files of the LMDB backends.
    pub fn remove_files(&self) {
        if let Some(home) = &self.home {
            home.remove();
        }
    }

    /// Returns the observer of the original cluster.
    pub fn observer(&self) -> &Observer {
        &self.observer
    }

    /// Removes and returns the next step for the executor.
    pub fn pop_action(&mut self) -> Option<HostAction> {
        self.actions.pop_front()
    }

    /// Marks a turn as in progress.
    pub fn begin_turn(&mut self) {
        self.busy = true;
    }

    /// Polls for the end of the current turn.
    pub fn poll_turn_end(&mut self, waker: &Waker) -> Poll<()> {
        if !self.busy {
            return Poll::Ready(());
        }
        self.runner = Some(waker.clone());
        Poll::Pending
    }

    /// Schedules an input event for the current run of a member, after a delay in nanoseconds.
    pub fn deliver_after(&self, env: &mut Environment, nanos: u64, at: usize, event: Event) {
        let boot = self.members[at].boot;
        env.schedule_after(nanos, WorldEvent::Event { at, boot, event });
    }

    /// Delivers an event to a member immediately. Drops it if the member is down.
    pub fn deliver(&mut self, env: &mut Environment, at: usize, event: Event) {
        if self.members[at].up {
            self.members[at].inbox.push_back(event);
            self.schedule_turn(env, at);
        }
    }

    /// Grants a turn to a member that is due, or schedules a timer for the time when it will be.
    pub fn schedule_turn(&mut self, env: &mut Environment, at: usize) {
        let now = env.now();
        let member = &mut self.members[at];
        member.missed_turn |= member.up && member.paused > 0;
        if !member.up || member.paused > 0 || member.granted {
            return;
        }
        let ready_at = if member.inbox.is_empty() {
            member.until.map(|until| member.clock.virtual_at(until))
        } else {
            Some(now)
        };
        let Some(due) = ready_at.map(|when| when.max(member.busy_until)) else {
            return;
        };
        if due <= now {
            member.granted = true;
            self.actions.push_back(HostAction::Run(at));
        } else if member.wake_at.is_none_or(|wake| due < wake) {
            member.wake_at = Some(due);
            let boot = member.boot;
            env.schedule_at(due, WorldEvent::Wake { at, boot });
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
    pub fn begin_wait(&mut self, env: &mut Environment, at: usize, until: Option<Instant>) {
        let step_us = env.plan.cluster.step_us;
        let member = &mut self.members[at];
        member.busy_until = env.now() + 1000 + member.entropy.below(step_us * 1000);
        member.until = until;
        member.announced = None;
        if env.plan.circumstances.early_wakes
            && let Some(deadline) = until
            && member.entropy.one_in(EARLY_WAKE_ONE_IN)
        {
            let now = member.clock.now(env.now()).as_nanos();
            let wait = member
                .entropy
                .below(deadline.as_nanos().saturating_sub(now) + 1);
            member.until = Some(Instant::from_nanos(now + wait).min(deadline));
            member.announced = until;
        }
        self.schedule_turn(env, at);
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
    pub fn take_turn(
        &mut self,
        env: &mut Environment,
        at: usize,
        waker: &Waker,
        events: &mut Vec<Event>,
    ) -> bool {
        let member = &mut self.members[at];
        if !member.granted {
            member.waker = Some(waker.clone());
            return false;
        }
        member.granted = false;
        let is_before = |deadline| member.clock.now(env.now()) < deadline;
        member.is_woken_early = member.inbox.is_empty() && member.announced.is_some_and(is_before);
        if member.is_woken_early {
            env.counters.hit("lateness: turn before the deadline");
        }
        let count = member
            .inbox
            .len()
            .min(fated_core::bound!(limits::EVENTS_PER_STEP_MAX));
        events.extend(member.inbox.drain(..count));
        member.calls.on_turn(events);
        self.count_overload(env, at);
        for event in &*events {
            env.trace
                .note(env.now(), at as u64, trace::digest_event(event));
        }
        if env.trace.has_lines() {
            for event in &*events {
                self.trace_record(env, at, TraceRecord::of_event(event));
            }
        }
        true
    }

    /// Writes a trace line for a member.
    pub fn trace_line(&self, env: &mut Environment, at: usize, what: &str) {
        self.trace_record(env, at, TraceRecord::note(what));
    }

    /// Adds a record about a member to the trace.
    pub fn trace_record(&self, env: &mut Environment, at: usize, record: TraceRecord) {
        let member = &self.members[at];
        env.trace
            .record(env.now(), Some(at), member.id, &member.view, record);
    }

    /// Returns the observer of the cluster that a member belongs to.
    pub fn observer_mut(&mut self, at: usize) -> &mut Observer {
        match self.members[at].restored {
            Some(_) => &mut self.restored,
            None => &mut self.observer,
        }
    }

    /// Returns the id of the cluster that a member belongs to.
    pub fn cluster_id(&self, at: usize) -> ClusterId {
        self.members[at].restored.unwrap_or(CLUSTER)
    }

    /// Returns true if a member is down, and nothing keeps it down.
    pub fn may_boot(&self, at: usize) -> bool {
        let member = &self.members[at];
        !member.up && member.start_blocks == 0 && !member.retired && member.slot_state.may_run()
    }

    /// Starts the process of a member, unless something keeps it down.
    pub fn on_boot(&mut self, env: &Environment, at: usize) {
        if !self.may_boot(at) {
            return;
        }
        let member = &mut self.members[at];
        member.up = true;
        member.powered = true;
        member.boot += 1;
        member.committed_at_boot = self.observer.committed();
        member.terminating = false;
        // Applied membership changes that were not durable must be observed again in the next run.
        member.known_peers.clear();
        member.clock.on_boot(env.now());
        self.actions.push_back(HostAction::Spawn(at));
    }

    /// Clears the volatile state of a member whose process has ended.
    pub fn on_exit(&mut self, env: &mut Environment, at: usize) {
        self.drop_io_queues(env, at);
        let id = self.members[at].id;
        self.observer.on_end(id, &mut env.counters);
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
            env.counters.add(name, u64::from(std::mem::take(begun)));
        }
        member.up = false;
        member.serving = false;
        member.is_leader = false;
        let old = std::mem::take(&mut member.view);
        env.trace.on_state(env.now(), at, &old, &member.view);
        member.inbox.clear();
        member.calls = CallTracker::default();
        member.granted = false;
        member.waker = None;
        member.wake_at = None;
        member.until = None;
        member.is_woken_early = false;
        member.state = None;
        member.held_effects.clear();
        member.busy_until = 0;
        member.executor = None;
        member.io_misdirected = false;
        member.finds_damage = false;
    }

    /// Checks from the disk contents alone that every committed entry is on a quorum.
    pub fn check_disks(&mut self, env: &mut Environment) {
        let members = self.members.iter().filter(|member| !member.id.is_zero());
        let images: Vec<DiskImage<'_>> = members.map(disk_image).collect();
        let verdict = self.observer.check_disks(&images, &mut env.counters);
        if let Err(violation) = verdict {
            env.fail(violation);
        }
    }

    /// Makes the executor abort the task of a member.
    pub fn abort_task(&mut self, at: usize) {
        self.actions.push_back(HostAction::Kill(at));
    }

    /// Handles the timer of a member.
    pub fn on_wake(&mut self, env: &mut Environment, at: usize, boot: u64) {
        let member = &mut self.members[at];
        // Ignore a timer that was replaced by an earlier one, so that it does not schedule
        // another.
        if member.boot == boot && member.wake_at == Some(env.now()) {
            member.wake_at = None;
            self.schedule_turn(env, at);
        }
    }

    /// Records the state of a member after its turn and passes it to the observer.
    pub fn observe_turn(&mut self, env: &mut Environment, at: usize, node: &Node<Store>) {
        self.observe_reads(env, at, node);
        let line = node.trace(Instant::ZERO, String::new());
        let has_been_removed =
            self.observer.roster.has_left(self.members[at].id) || self.is_removed(at);
        let member = &mut self.members[at];
        member.has_been_removed = has_been_removed;
        member.leader = node.raft().leader();
        member.applied_before = member.view.applied;
        if env.plan.circumstances.repairs {
            member.peer_progress.extend(node.peer_progress());
        }
        let has_caught_up = |seen: &mut u64| line.applied.get() >= *seen;
        member.rolled_back_from.take_if(has_caught_up);
        let is_whole = node.raft().amnesia().is_none() && member.rolled_back_from.is_none();
        // A repair of an empty log keeps its term only in memory until the first write.
        if is_whole && !line.durable.is_zero() && std::mem::take(&mut member.awaits_refill) {
            env.counters
                .hit(match env.plan.membership.has_fixed_members() {
                    true => "repair: completed",
                    false => "repair: completed in a changing cluster",
                });
        }
        member.is_leader = line.role == "leader";
        member.state_hash = node.machine().state_hash();
        member.leases = node.machine().lessor().len();
        member.busy = env.faults_ended().then(|| node.busy_actor()).flatten();
        member.is_corrupt = node.is_corrupt();
        member.has_tokens = node.machine().auth().tokens().next().is_some();
        let view = MemberView {
            role: line.role,
            term: line.term,
            commit: line.commit,
            applied: line.applied,
            durable: line.durable,
            revision: line.revision,
        };
        env.trace.on_state(env.now(), at, &member.view, &view);
        member.view = view;
        let observer = self.observer_mut(at);
        observer.now = env.now();
        if let Err(violation) = observer.on_turn(node, &mut env.counters) {
            env.fail(violation);
        }
    }
}
