//! Simulates clients. Each client sends one request at a time. If no response arrives within the
//! timeout, the outcome is unknown. The recorded operations are the history of the run.
//!
//! Invariant: a write is sent at most once. If a write is not answered, the client continues with
//! its next step at another member.

use std::collections::BTreeMap;

use fated_core::kernel::{ApiError, CallId, Credentials, Event, Identity, Request, Response};
use fated_proxy::ProxyEvent;

use self::gateway::Gateways;
use crate::{
    counters::Counters,
    plan::{Plan, script::Step},
    world::{
        env::Environment,
        event::{Answer, ClientItem, Item},
        hosts::Hosts,
        network::Network,
        operation::{Operation, Outcome, changes_nothing},
        proxies::{Proxies, is_request_proxied},
        record,
        work::{
            self, Context, Job, Shared, Turn,
            requests::{Author, over_the_wire, read, write},
        },
    },
};
use steps::{branch_counter, validate_like_api};

/// Maximum pause between steps in hurry mode, in nanoseconds.
const HURRIED_WAIT: u64 = 10_000_000;

mod background;
mod gateway;
mod responses;
mod space;
mod steps;
mod users;

/// All clients and the history of their operations.
#[derive(Debug)]
pub struct Clients {
    clients: Vec<Client>,
    open: BTreeMap<CallId, usize>,
    calls: u64,
    /// All operations in the order of their calls.
    history: Vec<Operation>,
    /// Whether scripts have stopped. No further steps start.
    stopped: bool,
    /// Whether clients skip their pauses to finish their scripts quickly.
    hurry: bool,
    /// State shared by the jobs of all clients.
    pub shared: Shared,
    /// NOSPACE errors returned in the current turn.
    refused: Vec<space::Refused>,
    refusals: space::Refusals,
    terms: responses::Terms,
    undone: background::PendingBackgroundWork,
    /// State computed from the committed log.
    replica: record::Replica,
    /// Whether a member has ever returned NOSPACE.
    was_full: bool,
    /// Whether every member must have free space by now.
    has_space: bool,
    /// Whether the plan has auth users. `speaker` is the identity of the next request, if a job set
    /// one.
    has_users: bool,
    speaker: Option<Identity>,
    identities: users::Asked,
    gateway: Gateways,
}

#[derive(Debug)]
struct Client {
    script: Script,
    /// Member for its next request.
    member: usize,
    /// Whether it switched members after a request failed.
    moved: bool,
    open: Option<CallId>,
    /// Current job, if the step consists of several requests.
    job: Option<Box<dyn Job>>,
    /// Time of its last request. `failed_at` is the member that did not answer it.
    called: u64,
    failed_at: Option<usize>,
    serial: u64,
    revision: i64,
    /// Modification revision of each key when this client last read it.
    seen: BTreeMap<u64, i64>,
}

#[derive(Debug)]
enum Script {
    Steps {
        steps: Vec<Step>,
        next: usize,
    },
    /// Repeats requests to one member until `left` more have succeeded.
    Probe {
        left: u32,
    },
}

impl Clients {
    /// Creates the clients of a plan. None has started.
    pub fn new(plan: &Plan) -> Self {
        let client = |(number, steps): (usize, &Vec<Step>)| {
            let script = Script::Steps {
                steps: steps.clone(),
                next: 0,
            };
            Client::new(script, number % plan.cluster.members)
        };
        let mut shared = Shared::new(plan.drift_ppm());
        shared.movers = plan.overload.movers;
        Self {
            shared,
            clients: plan.clients.iter().enumerate().map(client).collect(),
            open: BTreeMap::new(),
            calls: 0,
            history: Vec::new(),
            stopped: false,
            hurry: false,
            refused: Vec::new(),
            refusals: space::Refusals::default(),
            terms: responses::Terms::default(),
            undone: background::PendingBackgroundWork::default(),
            replica: record::Replica::default(),
            was_full: false,
            has_space: false,
            has_users: users::uses_authentication(plan),
            speaker: None,
            identities: users::Asked::default(),
            gateway: Gateways::new(plan),
        }
    }

    /// Returns true if all scripts have finished.
    pub fn are_done(&self) -> bool {
        self.clients.iter().all(|client| match &client.script {
            Script::Steps { steps, next } => {
                *next == steps.len() && client.open.is_none() && client.job.is_none()
            }
            Script::Probe { .. } => true,
        })
    }

    /// Returns the number of calls that have neither been answered nor timed out.
    pub fn calls_open(&self) -> usize {
        self.open.len()
    }

    /// Returns the members whose probe has not succeeded yet.
    pub fn probes_open(&self) -> Vec<usize> {
        let open = |client: &&Client| matches!(client.script, Script::Probe { left } if left > 0);
        let clients = self.clients.iter().filter(open);
        clients.map(|client| client.member).collect()
    }

    /// Returns all operations in the order of their calls.
    pub fn history(&self) -> &[Operation] {
        &self.history
    }

    /// Stops the scripts. Pending requests continue.
    pub fn stop(&mut self) {
        self.stopped = true;
    }

    /// Shortens all further pauses, so that the scripts finish quickly.
    pub fn skip_pauses(&mut self) {
        self.hurry = true;
    }

    /// Makes probes treat NOSPACE as a failure from now on.
    pub fn require_free_space(&mut self) {
        self.has_space = true;
    }

    /// Returns true if every member must have free space by now.
    pub fn requires_free_space(&self) -> bool {
        self.has_space
    }

    /// Returns true if a member has ever returned NOSPACE.
    pub fn was_full(&self) -> bool {
        self.was_full
    }

    /// Returns true if every probe has succeeded, except those of members removed meanwhile.
    pub fn probes_done(&self, hosts: &Hosts) -> bool {
        let open = self.probes_open();
        open.into_iter().all(|at| !hosts.belongs(at))
    }

    /// Starts the scripts of all clients.
    pub fn start_clients(&self, env: &mut Environment) {
        for client in 0..self.clients.len() {
            let wait = match env.plan.waits_first {
                true => self.clients[client].next_wait(),
                false => 0,
            };
            env.after(wait, Item::Client(ClientItem::Think { client }));
        }
    }

    /// Adds a client that sends requests to this member until a write and a read have succeeded.
    pub fn probe(&mut self, env: &mut Environment, member: usize) {
        let client = self.clients.len();
        let probe = Client::new(Script::Probe { left: 2 }, member);
        self.clients.push(probe);
        env.after(0, Item::Client(ClientItem::Think { client }));
    }

    /// Handles an event between a client and a member.
    pub fn on_client(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        proxies: &mut Proxies,
        item: ClientItem,
    ) {
        match item {
            ClientItem::Think { client } => self.advance_script(env, hosts, network, client),
            ClientItem::Arrive { call } => self.on_arrive(env, hosts, network, proxies, call),
            ClientItem::Answer { call, answer } => {
                self.on_answer(env, hosts, network, proxies, call, *answer)
            }
            ClientItem::Timeout { call } => {
                if self.open.contains_key(&call) {
                    env.counters.hit("client: gave up waiting");
                    self.check_failure_is_explained(env, call, responses::UNANSWERED);
                    let operation = &self.history[self.open[&call]];
                    let (at, proxied) = (operation.member, operation.proxied);
                    if proxied {
                        proxies.proxy_event(env, ProxyEvent::Client(Event::Cancel { call }));
                    } else if hosts[at].serving {
                        hosts.event_now(env, at, Event::Cancel { call });
                    }
                    self.on_answer(env, hosts, network, proxies, call, Answer::Lost);
                }
            }
        }
    }

    fn advance_script(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        number: usize,
    ) {
        let stopped = self.stopped;
        let client = &mut self.clients[number];
        client.serial += 1;
        if client.job.is_some() {
            return self.go_on(env, hosts, network, number);
        }
        let request = match &mut client.script {
            Script::Steps { steps, next } => {
                if *next == steps.len() || stopped {
                    *next = steps.len();
                    return;
                }
                let step = steps[*next].clone();
                *next += 1;
                if let Some(job) = work::job(&step.what) {
                    client.job = Some(job);
                    return self.go_on(env, hosts, network, number);
                }
                client.request(number, &step.what)
            }
            Script::Probe { left: 0 } => return,
            Script::Probe { left: 1 } => read("probe".into(), Vec::new()),
            Script::Probe { .. } => {
                let serial = client.serial;
                let author = Author {
                    client: number,
                    serial,
                };
                write("probe".into(), author, 1)
            }
        };
        self.call(env, hosts, network, number, None, request);
    }

    /// Executes the next step of a client's job. Ends unfinished jobs when the scripts have
    /// stopped.
    fn go_on(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        number: usize,
    ) {
        let stopped = self.stopped;
        let turn = match stopped {
            true => Turn::Done,
            false => self.with_job(env, hosts, network, number, |job, context| {
                job.next(context)
            }),
        };
        match turn {
            Turn::Ask(request) => self.call(env, hosts, network, number, None, request),
            Turn::AskAs(identity, request) => {
                self.speaker = Some(identity);
                self.call(env, hosts, network, number, None, request);
            }
            // A reduced plan may have fewer members than the one its steps were drawn for.
            Turn::AskAt(member, request) if member < hosts.len() && hosts.belongs(member) => {
                self.call(env, hosts, network, number, Some(member), request);
            }
            // The requested member no longer exists.
            Turn::AskAt(..) => {
                self.with_job(env, hosts, network, number, |job, context| {
                    job.hear(context, &Outcome::Refused)
                });
                let pause = self.pause_nanos(HURRIED_WAIT);
                env.after(pause, Item::Client(ClientItem::Think { client: number }));
            }
            Turn::Pause(nanos) => {
                let nanos = self.pause_nanos(nanos);
                env.after(nanos, Item::Client(ClientItem::Think { client: number }));
            }
            Turn::Done => {
                let client = &mut self.clients[number];
                client.job = None;
                let pause = client.next_wait();
                let pause = self.pause_nanos(pause);
                env.after(pause, Item::Client(ClientItem::Think { client: number }));
            }
        }
    }

    /// Returns the length of a pause, shortened in hurry mode.
    fn pause_nanos(&self, nanos: u64) -> u64 {
        match self.hurry {
            true => nanos.min(HURRIED_WAIT),
            false => nanos,
        }
    }

    fn with_job<R>(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        number: usize,
        act: impl FnOnce(&mut dyn Job, &mut Context<'_>) -> R,
    ) -> R {
        let client = &mut self.clients[number];
        let mut job = client.job.take().expect("a client at work has a job");
        let mut context = Context {
            now: env.now(),
            called: client.called,
            author: Author {
                client: number,
                serial: client.serial,
            },
            members: hosts.len(),
            revision: client.revision,
            seen: &client.seen,
            shared: &mut self.shared,
            counters: &mut env.counters,
        };
        let result = act(job.as_mut(), &mut context);
        client.job = Some(job);
        let shared = &mut self.shared;
        let (broken, abandoned) = (shared.broken.take(), std::mem::take(&mut shared.abandoned));
        let streamed = std::mem::take(&mut shared.streamed);
        let orders = std::mem::take(&mut shared.recipes.orders);
        let member = self.clients[number].member;
        let lists = streamed.into_iter().map(|list| Operation {
            client: number,
            member,
            proxied: false,
            call_at: list.called,
            return_at: Some(env.now()),
            request: Request::Range(list.request),
            outcome: Outcome::Ok(Response::Range(list.response)),
        });
        self.history.extend(lists);
        if let Some(violation) = broken {
            env.fail(violation);
        }
        for (at, id) in abandoned {
            hosts.own_call(env, at, Request::SnapshotClose { id });
        }
        self.shared
            .recipes
            .carry_out(env, hosts, network, orders, member);
        self.check_backups(env, hosts);
        result
    }

    /// Sends a request to the given member, or else to the member of the client.
    fn call(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        network: &mut Network,
        number: usize,
        member: Option<usize>,
        request: Request,
    ) {
        let now = env.now();
        let client = &self.clients[number];
        let (direct, has_failed) = (client.member, client.failed_at.is_some());
        // A probe always uses its own member.
        let asked = match client.script {
            Script::Probe { .. } => Some(direct),
            Script::Steps { .. } => member,
        };
        let member =
            asked.unwrap_or_else(|| self.gateway.reached(env, hosts, number, direct, has_failed));
        self.calls += 1;
        let call = CallId::new(self.calls);
        let client = &mut self.clients[number];
        client.open = Some(call);
        client.called = now;
        if client
            .failed_at
            .take()
            .is_some_and(|failed| failed != member)
        {
            env.counters.hit("work: went on at another member");
        }
        self.open.insert(call, self.history.len());
        let proxied = asked.is_none() && is_request_proxied(&env.plan, number, &request);
        let speaker = self.speaker.take();
        if self.has_users {
            self.identities.on_call(call, speaker);
        }
        self.history.push(Operation {
            client: number,
            member,
            proxied,
            call_at: now,
            return_at: None,
            request,
            outcome: Outcome::Open,
        });
        let timeout = env.plan.timeout_ms * 1_000_000;
        env.after(timeout, Item::Client(ClientItem::Timeout { call }));
        if network.loses_client() {
            env.counters.hit("client: request lost");
            return;
        }
        let delay = network.client_delay();
        env.after(delay, Item::Client(ClientItem::Arrive { call }));
    }

    fn on_arrive(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        proxies: &mut Proxies,
        call: CallId,
    ) {
        let Some(operation) = self.open.get(&call) else {
            return;
        };
        let operation = &self.history[*operation];
        let at = operation.member;
        let proxied = operation.proxied;
        let member = &hosts[at];
        if !proxied && !member.serving {
            if member.powered {
                network.answer(env, call, Answer::Refused);
            }
            return;
        }
        let request = over_the_wire(&operation.request);
        if let Err(error) = validate_like_api(&request) {
            env.counters.hit("client: refused at the API layer");
            return network.answer(env, call, Answer::Said(Err(error)));
        }
        if proxied {
            let credentials = Credentials::default();
            return proxies.proxy_event(
                env,
                ProxyEvent::Client(Event::Call {
                    call,
                    credentials,
                    request,
                }),
            );
        }
        let identity = self.record_auth_at_arrival(hosts, at, call, &request);
        // Other callers may first wait for authorization, before free space is checked.
        if users::has_all_permissions(&identity) {
            self.refusals.record_space_request(at, call, &request);
        }
        let credentials = Credentials {
            identity,
            ..Credentials::default()
        };
        hosts.event_now(
            env,
            at,
            Event::Call {
                call,
                credentials,
                request,
            },
        );
    }

    /// Checks the response of a member and forwards it to the client.
    pub fn on_reply(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        at: usize,
        call: CallId,
        result: Result<Response, ApiError>,
    ) {
        let result = result.map(Response::joined);
        self.check_answer(env, hosts, at, call, &result);
        self.check_permission(at, call, &result);
        self.refusals.on_answered(call);
        if result == Err(ApiError::NoSpace) {
            self.on_no_space(env, at, call);
        }
        let opened = match &result {
            Ok(Response::SnapshotOpened { id, .. }) => Some(*id),
            Ok(_) | Err(_) => None,
        };
        let is_open = self.open.contains_key(&call);
        if is_open && !network.loses_client() {
            network.answer(env, call, Answer::Said(result));
            return;
        }
        // The API layer closes a snapshot that it cannot hand to the client.
        if let Some(id) = opened {
            hosts.own_call(env, at, Request::SnapshotClose { id });
        }
        if is_open {
            env.counters.hit("client: answer lost");
        } else {
            hosts.store_response(call, result);
        }
    }

    /// Breaks the client connections of a stopped member, if its machine has power to reset them.
    pub fn drop_calls(
        &self,
        env: &mut Environment,
        hosts: &Hosts,
        network: &mut Network,
        at: usize,
    ) {
        let history = &self.history;
        let open = self.open.iter();
        let gone = open.filter(|(_, operation)| {
            let operation = &history[**operation];
            operation.member == at && !operation.proxied
        });
        let gone: Vec<CallId> = gone.map(|(call, _)| *call).collect();
        for call in gone {
            if hosts[at].powered {
                network.answer(env, call, Answer::Lost);
            }
        }
    }

    fn on_answer(
        &mut self,
        env: &mut Environment,
        hosts: &mut Hosts,
        network: &mut Network,
        proxies: &mut Proxies,
        call: CallId,
        answer: Answer,
    ) {
        if let Answer::Said(Err(error)) = &answer
            && !changes_nothing(*error)
        {
            self.check_failure_is_explained(env, call, error.text());
        }
        let Some(index) = self.open.remove(&call) else {
            return;
        };
        let next_slot = hosts.next_slot(self.history[index].member);
        let operation = &mut self.history[index];
        let number = operation.client;
        let client = &mut self.clients[number];
        operation.outcome = match answer {
            Answer::Said(Ok(response)) => Outcome::Ok(response),
            Answer::Said(Err(error)) if changes_nothing(error) => Outcome::Failed(error),
            Answer::Said(Err(_)) | Answer::Lost => Outcome::Unknown,
            Answer::Refused => Outcome::Refused,
        };
        client.open = None;
        let mut pause = 0;
        let mut is_ok = false;
        let is_full = operation.outcome == Outcome::Failed(ApiError::NoSpace);
        match &operation.outcome {
            Outcome::Ok(response) => {
                operation.return_at = Some(env.now());
                client.learn(&operation.request, response);
                if operation.proxied {
                    proxies.on_written(&operation.request, response);
                }
                is_ok = true;
                env.counters.hit("client: answered");
                count_answer(operation, hosts.observer().elected_at, &mut env.counters);
                let moved = std::mem::take(&mut client.moved);
                let name = "client: answered by the next member";
                env.counters.add(name, u64::from(moved));
                if let Some(counter) = branch_counter(&operation.request, response) {
                    env.counters.hit(counter);
                }
            }
            Outcome::Failed(error) => {
                operation.return_at = Some(env.now());
                if *error == ApiError::NotSupportedForLearner
                    && let Script::Steps { .. } = client.script
                {
                    client.member = next_slot;
                }
                env.counters.hit("client: refused with an error");
            }
            Outcome::Refused | Outcome::Unknown | Outcome::Open => {
                let unknown = operation.outcome == Outcome::Unknown;
                env.counters.hit(match unknown {
                    true => "client: unknown outcome",
                    false => "client: nobody there",
                });
                pause = 20_000_000;
                if let Script::Steps { .. } = client.script {
                    client.failed_at = Some(operation.member);
                    client.moved = next_slot != client.member;
                    client.member = next_slot;
                }
            }
        }
        if let Script::Probe { left } = &mut client.script {
            // A member that returns NOSPACE is serving. Other checks verify that error.
            if is_ok || (is_full && !self.has_space) {
                *left -= 1;
            } else {
                pause += 50_000_000;
            }
        }
        if client.job.is_some() {
            let outcome = operation.outcome.clone();
            self.with_job(env, hosts, network, number, |job, context| {
                job.hear(context, &outcome)
            });
        } else {
            let wait = client.next_wait();
            pause += self.pause_nanos(wait);
        }
        env.after(pause, Item::Client(ClientItem::Think { client: number }));
    }
}

/// Counts the code paths that a response reveals.
fn count_answer(operation: &Operation, elected_at: u64, counters: &mut Counters) {
    match (&operation.request, &operation.outcome) {
        (_, Outcome::Ok(Response::Txn(txn))) => counters.hit(match txn.succeeded {
            true => "client: txn took its first branch",
            false => "client: txn took its second branch",
        }),
        (Request::Range(range), Outcome::Ok(_))
            if !range.serializable && elected_at > operation.call_at =>
        {
            counters.hit("read: served after a change of leader");
        }
        (_, _) => {}
    }
}
