//! Runs the production API layer in front of each member, with clients that exchange bytes with it.
//!
//! The API layer of each process has a tokio runtime, and all clients share another one. They are
//! connected by pipes of limited capacity. The world runs a runtime a random time after one of its
//! tasks was woken, and at each tick for its timers.
//!
//! Invariant: no task runs outside of an event of the world, and only one runtime runs at a time.

mod connection;
mod episodes;
mod frames;
mod process;
mod runtime;
mod scripts;
mod services;
mod validation;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fated_core::kernel::{ApiError, CallId, Entropy, Fault, Response, StreamId, StreamItem};
use tokio::task::JoinHandle;

pub(super) use self::{
    connection::ClientOutput,
    scripts::{carries_call, carries_watcher},
    validation::INVALID_WATCH_ID,
};
use self::{
    connection::ClientSide, episodes::Episode, process::ApiProcess, runtime::SteppedRuntime,
    scripts::ScriptConnections,
};
use super::{
    client::Clients,
    env::Environment,
    event::{ApiEvent, WorldEvent},
    hosts::Hosts,
};
use crate::plan::{Plan, api::ApiPlan};

/// Interval at which timers fire. The world cannot see the next deadline of a runtime.
const TICK_NANOS: u64 = 20_000_000;
/// Time after which the clients of an episode are killed.
const EPISODE_TIME_MAX: Duration = Duration::from_secs(28);

/// Returns true if the API layer has assigned the id of a call or a stream.
pub(super) fn is_api_id(id: u64) -> bool {
    thread_of(id) > 0
}

fn thread_of(id: u64) -> usize {
    (id >> 56) as usize
}

fn plan_of(env: &Environment) -> &ApiPlan {
    env.plan.api.as_ref().expect("the plan has an API layer")
}

/// The API layers of all members, and their clients.
pub struct ApiHost {
    /// Processes by serial number. One whose core has halted still sends its last responses.
    processes: BTreeMap<u64, ApiProcess>,
    started: u64,
    clients: Arc<ClientSide>,
    /// Runtime of the clients, and the time of its last run.
    runtime: SteppedRuntime,
    ran_at: u64,
    scripts: ScriptConnections,
    episodes: Vec<JoinHandle<()>>,
    /// Whether clients can no longer connect, and members start without an API layer.
    is_closed: bool,
    entropy: Entropy,
}

impl ApiHost {
    /// Creates the host if the plan has an API layer.
    pub fn new(plan: &Plan, mut entropy: Entropy) -> Option<Self> {
        plan.api.as_ref().map(|_| Self {
            processes: BTreeMap::new(),
            started: 0,
            clients: Arc::default(),
            runtime: SteppedRuntime::new(entropy.next_u64()),
            ran_at: 0,
            scripts: ScriptConnections::default(),
            episodes: Vec::new(),
            is_closed: false,
            entropy,
        })
    }

    /// Schedules the episodes of the plan.
    pub fn schedule_episodes(env: &mut Environment) {
        let plan = Arc::clone(&env.plan);
        for (number, step) in plan.api.iter().flat_map(|api| &api.steps).enumerate() {
            let event = WorldEvent::Api(ApiEvent::Episode(number));
            env.schedule_after(step.at_ms * 1_000_000, event);
        }
    }

    /// Starts the API layer of a member that has booted.
    pub fn on_boot(&mut self, env: &mut Environment, hosts: &Hosts, at: usize) {
        if self.is_closed {
            return;
        }
        if self.started == 0 {
            env.schedule_after(0, WorldEvent::Api(ApiEvent::Tick));
        }
        self.started += 1;
        let process = ApiProcess::start(env, hosts, at, &mut self.entropy);
        (self.clients.state().ports).insert(at, Arc::clone(&process.port));
        self.processes.insert(self.started, process);
    }

    fn running(&mut self, at: usize) -> Option<(&u64, &mut ApiProcess)> {
        let mut processes = self.processes.iter_mut();
        processes.find(|(_, process)| process.at == at && process.flush.is_none())
    }

    /// Passes a signal to the API layer. Returns false if the member has none.
    pub fn terminate(&mut self, env: &mut Environment, at: usize) -> bool {
        let is_open = !self.is_closed;
        let process = self.running(at).filter(|_| is_open);
        let has_layer = process.map(|(_, process)| process.terminate()).is_some();
        self.schedule_turns(env);
        has_layer
    }

    /// Returns the time for which the backlog of a member delays large responses.
    pub fn response_delay(&mut self, at: usize) -> Option<Duration> {
        self.running(at)?.1.port.handle.response_delay()
    }

    /// Marks a member as ready.
    pub fn on_ready(&mut self, at: usize) {
        if let Some((_, process)) = self.running(at) {
            process.port.handle.set_ready();
        }
    }

    /// Passes a reply of the core to the API layer.
    pub fn on_reply(
        &mut self,
        env: &mut Environment,
        clients: &mut Clients,
        (at, call): (usize, CallId),
        result: Result<Response, ApiError>,
    ) {
        if let Some((_, process)) = self.running(at) {
            process.on_reply(env, clients, call, result);
        }
        self.schedule_turns(env);
    }

    /// Passes a stream item of the core to the API layer.
    pub fn on_stream_item(
        &mut self,
        env: &mut Environment,
        at: usize,
        stream: StreamId,
        item: StreamItem,
    ) {
        if let Some((_, process)) = self.running(at) {
            // This fails a waiting Lock or Campaign. The monitor of streams checks the reason.
            let has_failed = item == StreamItem::End(ApiError::Timeout);
            process.port.machine.status().failures += u64::from(has_failed);
            let _entered = process.runtime.handle().enter();
            process.handle_of(stream.get()).stream_item(stream, item);
        }
        self.schedule_turns(env);
    }

    /// Lets the API layer of a member whose core has halted send its last responses.
    pub fn on_halt(&mut self, at: usize, fault: &Fault) {
        if let Some((_, process)) = self.running(at) {
            process.on_halt(*fault == Fault::Stopped);
        }
    }

    /// Closes the port of a member, and kills its API layer unless the core has halted by itself.
    pub fn on_exit(&mut self, env: &mut Environment, at: usize) {
        self.clients.state().ports.remove(&at);
        if let Some((&serial, _)) = self.running(at) {
            self.exit(serial);
        }
        self.schedule_turns(env);
    }

    fn exit(&mut self, serial: u64) {
        let process = self.processes.remove(&serial);
        process.expect("the process exists").exit();
    }

    /// Handles an event, and returns what the clients have received.
    pub(super) fn on_event(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        clients: &mut Clients,
        event: ApiEvent,
    ) -> Vec<ClientOutput> {
        match event {
            ApiEvent::Tick => self.tick(env, hosts, clients),
            ApiEvent::ClientTurn => self.run_clients(env),
            ApiEvent::Turn(serial) => {
                if let Some(process) = self.processes.get_mut(&serial) {
                    process.run(env, hosts, clients);
                }
            }
            ApiEvent::Episode(number) => self.begin_episode(env, clients, number),
            ApiEvent::Client { at, from, event } => {
                let entered = self.runtime.handle().enter();
                (self.scripts).on_event((&self.clients, &env.plan), (at, from), *event);
                drop(entered);
                self.run_clients(env);
            }
        }
        // The next tick continues a paused process.
        let is_paused = |it: &ApiProcess| it.flush.is_none() && hosts[it.at].paused > 0;
        self.schedule_turns_except(env, is_paused);
        std::mem::take(&mut self.clients.state().outputs)
    }

    fn tick(&mut self, env: &mut Environment, hosts: &mut Hosts, clients: &mut Clients) {
        let mut ended = Vec::new();
        for (serial, process) in &mut self.processes {
            if process.flush.is_some() || hosts[process.at].paused == 0 {
                process.count_tick(env);
            }
            process.run(env, hosts, clients);
            ended.extend(
                process
                    .flush
                    .as_ref()
                    .filter(|it| it.is_finished())
                    .map(|_| *serial),
            );
        }
        ended.into_iter().for_each(|serial| self.exit(serial));
        self.run_clients(env);
        if !self.is_closed || !self.processes.is_empty() {
            env.schedule_after(TICK_NANOS, WorldEvent::Api(ApiEvent::Tick));
        }
    }

    fn run_clients(&mut self, env: &Environment) {
        self.runtime.run(env.now() - self.ran_at);
        self.ran_at = env.now();
    }

    fn begin_episode(&mut self, env: &Environment, clients: &Clients, number: usize) {
        let step = &plan_of(env).steps[number];
        let episode = Episode {
            clients: Arc::clone(&self.clients),
            plan: Arc::clone(&env.plan),
            number,
            member: step.member,
            has_users: clients.has_users(),
        };
        let what = step.what;
        self.episodes.push(self.runtime.handle().spawn(async move {
            // Checks report their findings themselves.
            let _ = tokio::time::timeout(EPISODE_TIME_MAX, episode.run_checked(what)).await;
        }));
    }

    fn schedule_turns(&mut self, env: &mut Environment) {
        self.schedule_turns_except(env, |_| false);
    }

    /// Schedules a run of each runtime with a task that was woken.
    fn schedule_turns_except(
        &mut self,
        env: &mut Environment,
        is_paused: impl Fn(&ApiProcess) -> bool,
    ) {
        let delay_us = plan_of(env).delay_us;
        let batch_us = env.plan.connections.map_or(delay_us, |it| it.delay_us);
        let mut schedule = |event, delay_us| {
            let delay = 1 + self.entropy.below(delay_us * 1000);
            env.schedule_after(delay, WorldEvent::Api(event));
        };
        for (serial, process) in &mut self.processes {
            let has_events = process.has_events();
            if !is_paused(process) && process.runtime.claim_turn(has_events) {
                let delay_us = if has_events { batch_us } else { delay_us };
                schedule(ApiEvent::Turn(*serial), delay_us);
            }
        }
        if self.runtime.claim_turn(false) {
            schedule(ApiEvent::ClientTurn, delay_us);
        }
    }

    /// Returns true if all episodes have ended, and no process is stopping.
    pub fn is_done(&self) -> bool {
        let mut processes = self.processes.values();
        self.episodes.iter().all(JoinHandle::is_finished)
            && !processes.any(|process| process.port.machine.status().is_stopping)
    }

    /// Closes all connections of the scripts, and refuses new ones.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.clients.state().ports.clear();
        self.scripts = ScriptConnections::default();
    }

    /// Describes a budget of an API layer that is not as it was before the first client.
    pub fn used_budget(&self) -> Option<String> {
        let mut running = self.processes.values().filter(|it| it.flush.is_none());
        running.find_map(ApiProcess::used_budget)
    }

    /// Ends all API layers. The cores continue for the remaining phases.
    pub fn end(&mut self) {
        (std::mem::take(&mut self.processes).into_values()).for_each(ApiProcess::exit);
    }
}
