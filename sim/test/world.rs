//! The host of all members: steps their nodes and runs the effects on simulated devices.
//!
//! One task, [`SharedWorld::drive`], steps the nodes. Other tasks queue events and change faults.
//! Times are milliseconds since the start of the run, which is the resolution of tokio's timers.
//!
//! Invariant: an event for an earlier process of a member never reaches a later one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use fated_core::{
    kernel::{
        self, ApiError, CallId, ClusterId, DiskOp, Effect, Entropy, Event, IoQueue, MemberId,
        Response, StreamId, StreamItem, Ticket, WallTime, limits,
    },
    node::{InitialMember, Node, NodeConfig},
    raft::Role,
};
use fated_sim_engine::{queue::Queue, store::Store};
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, timeout_at},
};

use crate::{
    channel::OpenRpc,
    faults::{FaultKind, FaultTarget, Faults},
    network::{Network, Packet},
    recording::Recording,
    storage::Storage,
};

/// Nanoseconds in one unit of simulated time.
pub(crate) const NANOS_PER_MILLI: u64 = 1_000_000;
/// Wall-clock time at the start of every run: 2026-01-01.
const EPOCH_NANOS: u64 = 1_767_225_600_000 * NANOS_PER_MILLI;
/// Size of a log segment. It is small because every run allocates and zeroes several.
const SEGMENT_BYTES: u64 = 32 * 1024;

/// One run of a member, from a start to the next kill.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId {
    pub member: usize,
    boot: u64,
}

/// Volatile state of a running member.
pub(crate) struct MemberProcess {
    pub id: ProcessId,
    /// Whether the member accepts client connections.
    pub ready: bool,
    pub inbox: Vec<Event>,
    node: Node<Store>,
    /// Time of the next step if no event arrives before.
    deadline: u64,
    /// Completion time of the last operation of each I/O queue.
    busy_until: BTreeMap<IoQueue, u64>,
}

/// An action that waits for its time, or for the end of a fault.
pub(crate) enum Delivery {
    Packet(Packet),
    Disk(ProcessId, Ticket, DiskOp),
}

/// State of one simulated cluster.
pub(crate) struct World {
    pub seed: u64,
    pub entropy: Entropy,
    pub storage: Vec<Storage>,
    pub processes: Vec<Option<MemberProcess>>,
    pub network: Network,
    pub faults: Faults,
    pub recording: Recording,
    pub queue: Queue<Delivery>,
    /// Names of the clients of the test.
    pub clients: BTreeSet<String>,
    pub rpcs: BTreeMap<u64, OpenRpc>,
    pub calls: BTreeMap<CallId, oneshot::Sender<Result<Response, ApiError>>>,
    pub streams: BTreeMap<StreamId, mpsc::UnboundedSender<StreamItem>>,
    /// Due deliveries that a fault blocks, oldest first.
    blocked: Vec<Delivery>,
    driver: Arc<Notify>,
    start: Instant,
    last_id: u64,
}

/// Shared handle of a [`World`]. The lock is never held across an `await`.
#[derive(Clone)]
pub(crate) struct SharedWorld(Arc<Mutex<World>>);

impl SharedWorld {
    /// Creates a cluster and starts its members. Requires a runtime with a paused clock.
    pub fn new(seed: u64, members: usize) -> Self {
        let mut world = World {
            seed,
            entropy: Entropy::from_seed(seed).fork("world"),
            storage: (0..members).map(|_| Storage::default()).collect(),
            processes: (0..members).map(|_| None).collect(),
            network: Network::default(),
            faults: Faults::default(),
            recording: Recording::new(members),
            queue: Queue::default(),
            clients: BTreeSet::new(),
            rpcs: BTreeMap::new(),
            calls: BTreeMap::new(),
            streams: BTreeMap::new(),
            blocked: Vec::new(),
            driver: Arc::default(),
            start: Instant::now(),
            last_id: 0,
        };
        (0..members).for_each(|member| world.boot(member));
        Self(Arc::new(Mutex::new(world)))
    }

    /// Locks the world, also after a panic, because a failed run still has to be reported.
    pub fn lock(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Steps the members until the runtime ends.
    pub async fn drive(self) {
        let wake = Arc::clone(&self.lock().driver);
        loop {
            let next = self.lock().advance();
            match next {
                Some(next) => timeout_at(next, wake.notified()).await.unwrap_or(()),
                None => wake.notified().await,
            }
        }
    }
}

impl World {
    /// Returns the milliseconds since the start of the run.
    pub fn now(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    /// Returns a positive number that is unique within the run.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Draws the duration of a transfer or disk operation. Rare long ones reorder concurrent calls.
    pub fn latency(&mut self) -> u64 {
        let longest = if self.entropy.one_in(50) { 30 } else { 2 };
        self.entropy.between(1, longest)
    }

    /// Returns the process unless it has ended.
    pub fn process(&mut self, id: ProcessId) -> Option<&mut MemberProcess> {
        self.processes[id.member]
            .as_mut()
            .filter(|process| process.id == id)
    }

    /// Queues an event for the next step of a process.
    pub fn submit(&mut self, id: ProcessId, event: Event) {
        if let Some(process) = self.process(id) {
            process.inbox.push(event);
            self.driver.notify_one();
        }
    }

    /// Returns the member that leads the highest term, unless it is paused or isolated.
    pub fn leader(&self) -> Option<usize> {
        let running = self.processes.iter().flatten();
        let leaders = running.filter(|process| process.node.raft().role() == Role::Leader);
        let member = leaders
            .max_by_key(|process| process.node.raft().term())?
            .id
            .member;
        let has = |kind| self.faults.affects(kind, member);
        (!has(FaultKind::Pause) && !has(FaultKind::Isolate)).then_some(member)
    }

    /// Starts a member unless it is running.
    pub fn boot(&mut self, member: usize) {
        if self.processes[member].is_some() {
            return;
        }
        let config = node_config(member, self.processes.len());
        let entropy = Entropy::from_seed(self.entropy.next_u64());
        let node = self.storage[member].boot(&config, entropy);
        self.processes[member] = Some(MemberProcess {
            id: ProcessId {
                member,
                boot: self.next_id(),
            },
            ready: false,
            inbox: Vec::new(),
            node: node.unwrap_or_else(|error| panic!("member {member} cannot start: {error}")),
            deadline: 0,
            busy_until: BTreeMap::new(),
        });
    }

    /// Ends the process of a member and closes its connections.
    pub fn stop(&mut self, member: usize) {
        if let Some(process) = self.processes[member].take() {
            self.close_links(process.id);
            self.reset_rpcs(|rpc| rpc.member == member);
            self.recording.on_stop(member, self.now());
            self.driver.notify_one();
        }
    }

    /// Repeats the blocked deliveries after the end of a fault.
    pub fn unblock(&mut self) {
        for delivery in std::mem::take(&mut self.blocked) {
            self.deliver(delivery);
        }
        self.driver.notify_one();
    }

    /// Runs everything that is due, and returns the time of the next action.
    fn advance(&mut self) -> Option<Instant> {
        let now = self.now();
        while self.queue.next_time().is_some_and(|due| due <= now) {
            let (_, delivery) = self.queue.take_next().expect("the queue has a next time");
            self.deliver(delivery);
        }
        let mut next = u64::MAX;
        for member in 0..self.processes.len() {
            if self.faults.affects(FaultKind::Pause, member) {
                continue;
            }
            while let Some(process) = &self.processes[member] {
                if process.inbox.is_empty() && process.deadline > now {
                    next = next.min(process.deadline);
                    break;
                }
                self.step(member, now);
            }
        }
        next = next.min(self.queue.next_time().unwrap_or(u64::MAX));
        (next != u64::MAX).then(|| self.start + Duration::from_millis(next))
    }

    fn deliver(&mut self, delivery: Delivery) {
        match delivery {
            Delivery::Packet(packet) if self.can_deliver(&packet) => self.receive(packet),
            Delivery::Disk(id, ticket, op)
                if !self.faults.affects(FaultKind::StallDisk, id.member) =>
            {
                if self.process(id).is_some() {
                    let outcome = self.storage[id.member].complete(&op);
                    self.submit(id, Event::DiskDone { ticket, outcome });
                }
            }
            Delivery::Packet(_) | Delivery::Disk(..) => self.blocked.push(delivery),
        }
    }

    fn step(&mut self, member: usize, now: u64) {
        let process = self.processes[member]
            .as_mut()
            .expect("only running members are stepped");
        let rest = process
            .inbox
            .split_off(process.inbox.len().min(limits::EVENTS_PER_STEP_MAX));
        let mut events = std::mem::replace(&mut process.inbox, rest);
        for event in &events {
            self.recording.on_event(member, now, event);
        }
        let instant = kernel::Instant::from_nanos(now * NANOS_PER_MILLI);
        let wall = WallTime::from_nanos(EPOCH_NANOS + instant.as_nanos());
        let mut effects = Vec::new();
        process.node.step(instant, wall, &mut events, &mut effects);
        process.deadline = process.node.deadline().map_or(u64::MAX, |deadline| {
            deadline.as_nanos().div_ceil(NANOS_PER_MILLI).max(now + 1)
        });
        self.recording
            .on_state(member, now, &process.node.trace(instant, String::new()));
        let id = process.id;
        for mut effect in effects {
            self.lose_response(&mut effect);
            self.recording.on_effect(member, now, &effect);
            self.execute(id, now, effect);
        }
    }

    /// Replaces the response to a write with a timeout if that fault is active.
    fn lose_response(&mut self, effect: &mut Effect) {
        use Response::{DeleteRange, EncodedTxn, LeaseGrant, LeaseRevoke, Put, Txn};
        if let Effect::Reply { call, result } = effect
            && let Ok(
                Put(_) | DeleteRange(_) | Txn(_) | EncodedTxn(_) | LeaseGrant(_) | LeaseRevoke(_),
            ) = result
            && self.calls.contains_key(call)
            && self
                .faults
                .is_active(FaultKind::LoseResponse, &FaultTarget::Cluster)
        {
            *result = Err(ApiError::Timeout);
            self.end_fault(FaultKind::LoseResponse, &FaultTarget::Cluster);
        }
    }

    fn execute(&mut self, id: ProcessId, now: u64, effect: Effect) {
        match effect {
            Effect::Disk { ticket, op } => {
                self.storage[id.member].start(&op);
                let latency = self.latency();
                let process = self.process(id).expect("the process has just been stepped");
                let busy_until = process.busy_until.entry(op.queue()).or_default();
                let due = now.max(*busy_until) + latency;
                *busy_until = due;
                self.queue.enter(due, Delivery::Disk(id, ticket, op));
            }
            Effect::Link(op) => self.use_link(id, op),
            // A send fails only if the client has given up.
            Effect::Reply { call, result } => {
                if let Some(reply) = self.calls.remove(&call) {
                    let _ = reply.send(result);
                }
            }
            Effect::Stream { stream, item } => {
                if let Some(items) = self.streams.get(&stream) {
                    let _ = items.send(item);
                }
            }
            Effect::Log(_) => {}
            Effect::Ready => {
                self.process(id)
                    .expect("the process has just been stepped")
                    .ready = true
            }
            Effect::Halt(fault) => panic!("member {} has halted: {fault}", id.member),
        }
    }
}

/// Returns the id of the member with this index.
pub(crate) fn member_id(member: usize) -> MemberId {
    MemberId::new(member as u64 + 1)
}

/// Returns the name of the member with this index.
pub(crate) fn member_name(member: usize) -> String {
    format!("m{member}")
}

fn node_config(member: usize, members: usize) -> NodeConfig {
    let initial = |member| InitialMember {
        id: member_id(member),
        name: member_name(member),
        peer_urls: vec![format!("http://m{member}.invalid:2380")],
    };
    NodeConfig {
        cluster: ClusterId::new(0xfa7ed),
        member: member_id(member),
        name: member_name(member),
        client_urls: vec![format!("http://m{member}.invalid:2379")],
        initial_members: (0..members).map(initial).collect(),
        segment_bytes: SEGMENT_BYTES,
        ..NodeConfig::default()
    }
}
