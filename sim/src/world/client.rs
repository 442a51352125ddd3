//! Simulates clients. Each client sends one request at a time. If no response arrives within the
//! timeout, the outcome is unknown. The recorded operations are the history of the run.
//!
//! Invariant: a write is sent at most once. If a write is not answered, the client continues with
//! its next step at another member.

use std::collections::BTreeMap;

use fated_core::kernel::{ApiError, CallId, Credentials, Event, Identity, Request, Response};
use fated_proxy::ProxyEvent;

pub use crate::world::work::requests::name;
use crate::{
    counters::Counters,
    plan::{Plan, script::Step},
    world::{
        Item, World, record,
        work::{
            self, Context, Job, Shared, Turn,
            requests::{Author, over_the_wire, read, write},
        },
    },
};

/// Maximum pause between steps in hurry mode, in nanoseconds.
const HURRIED_WAIT: u64 = 10_000_000;

mod answers;
mod bounded;
mod space;
mod steps;
mod users;

pub use answers::Backup;
pub use space::grows;
pub use steps::changes_nothing;
use steps::{branch_counter, validate_like_api};
pub use users::is_authorization_error;

/// Event between a client and a member.
#[derive(Debug)]
pub enum ClientItem {
    /// Next step of a client.
    Think { client: usize },
    /// Arrival of a request at its member.
    Arrive { call: CallId },
    /// Arrival of a response, or of a connection error, at the client.
    Answer { call: CallId, answer: Box<Answer> },
    /// Expiry of the request timeout.
    Timeout { call: CallId },
}

/// Result of a call as seen by the client.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are answers")]
pub enum Answer {
    /// Response or error of the member.
    Said(Result<Response, ApiError>),
    /// The connection was refused.
    Refused,
    /// The connection broke before a response arrived.
    Lost,
}

/// Request of a client and its outcome.
#[derive(Clone, Debug)]
pub struct Operation {
    /// Index of the client.
    pub client: usize,
    /// Slot of the member that received the request. For proxied requests, the member that the
    /// client would use directly.
    pub member: usize,
    /// Whether the request went through a proxy.
    pub proxied: bool,
    /// Time at which the request was sent.
    pub call_at: u64,
    /// Time at which the response arrived.
    pub return_at: Option<u64>,
    /// The request.
    pub request: Request,
    /// Outcome of the request.
    pub outcome: Outcome,
}

/// Outcome of a request.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are answers")]
pub enum Outcome {
    /// Not answered yet.
    Open,
    /// Successful response.
    Ok(Response),
    /// Error that guarantees that the request had no effect.
    Failed(ApiError),
    /// The request did not reach a member.
    Refused,
    /// The request may or may not have taken effect.
    Unknown,
}

/// All clients and the history of their operations.
#[derive(Debug)]
pub struct Clients {
    clients: Vec<Client>,
    open: BTreeMap<CallId, usize>,
    calls: u64,
    /// All operations in the order of their calls.
    pub history: Vec<Operation>,
    /// Whether scripts have stopped. No further steps start.
    pub stopped: bool,
    /// Whether clients skip their pauses to finish their scripts quickly.
    pub hurry: bool,
    /// State shared by the jobs of all clients.
    pub shared: Shared,
    /// NOSPACE errors returned in the current turn.
    refused: Vec<space::Refused>,
    refusals: space::Refusals,
    terms: answers::Terms,
    undone: bounded::PendingBackgroundWork,
    /// State computed from the committed log.
    replica: record::Replica,
    /// Whether a member has ever returned NOSPACE.
    pub was_full: bool,
    /// Whether every member must have free space by now.
    pub has_space: bool,
    /// Whether the plan has auth users. `speaker` is the identity of the next request, if a job set
    /// one.
    has_users: bool,
    speaker: Option<Identity>,
    identities: users::Asked,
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
            terms: answers::Terms::default(),
            undone: bounded::PendingBackgroundWork::default(),
            replica: record::Replica::default(),
            was_full: false,
            has_space: false,
            has_users: users::uses_authentication(plan),
            speaker: None,
            identities: users::Asked::default(),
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
}

impl World {
    /// Returns true if every probe has succeeded, except those of members removed meanwhile.
    pub fn probes_done(&self) -> bool {
        let open = self.clients.probes_open();
        open.into_iter().all(|at| !self.belongs(at))
    }

    /// Starts the scripts of all clients.
    pub fn start_clients(&mut self) {
        for client in 0..self.clients.clients.len() {
            let wait = match self.plan.waits_first {
                true => self.clients.clients[client].next_wait(),
                false => 0,
            };
            self.after(wait, Item::Client(ClientItem::Think { client }));
        }
    }

    /// Adds a client that sends requests to this member until a write and a read have succeeded.
    pub fn probe(&mut self, member: usize) {
        let client = self.clients.clients.len();
        let probe = Client::new(Script::Probe { left: 2 }, member);
        self.clients.clients.push(probe);
        self.after(0, Item::Client(ClientItem::Think { client }));
    }

    /// Handles an event between a client and a member.
    pub fn on_client(&mut self, item: ClientItem) {
        match item {
            ClientItem::Think { client } => self.advance_script(client),
            ClientItem::Arrive { call } => self.on_arrive(call),
            ClientItem::Answer { call, answer } => self.on_answer(call, *answer),
            ClientItem::Timeout { call } => {
                if self.clients.open.contains_key(&call) {
                    self.counters.hit("client: gave up waiting");
                    self.check_failure_is_explained(call, answers::UNANSWERED);
                    let operation = &self.clients.history[self.clients.open[&call]];
                    let (at, proxied) = (operation.member, operation.proxied);
                    if proxied {
                        self.proxy_event(ProxyEvent::Client(Event::Cancel { call }));
                    } else if self.members[at].serving {
                        self.event_now(at, Event::Cancel { call });
                    }
                    self.on_answer(call, Answer::Lost);
                }
            }
        }
    }

    fn advance_script(&mut self, number: usize) {
        let stopped = self.clients.stopped;
        let client = &mut self.clients.clients[number];
        client.serial += 1;
        if client.job.is_some() {
            return self.go_on(number);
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
                    return self.go_on(number);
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
        self.call(number, None, request);
    }

    /// Executes the next step of a client's job. Ends unfinished jobs when the scripts have
    /// stopped.
    fn go_on(&mut self, number: usize) {
        let stopped = self.clients.stopped;
        let turn = match stopped {
            true => Turn::Done,
            false => self.with_job(number, |job, context| job.next(context)),
        };
        match turn {
            Turn::Ask(request) => self.call(number, None, request),
            Turn::AskAs(identity, request) => {
                self.clients.speaker = Some(identity);
                self.call(number, None, request);
            }
            // A reduced plan may have fewer members than the one its steps were drawn for.
            Turn::AskAt(member, request) if member < self.members.len() && self.belongs(member) => {
                self.call(number, Some(member), request);
            }
            // The requested member no longer exists.
            Turn::AskAt(..) => {
                self.with_job(number, |job, context| job.hear(context, &Outcome::Refused));
                let pause = self.pause_nanos(HURRIED_WAIT);
                self.after(pause, Item::Client(ClientItem::Think { client: number }));
            }
            Turn::Pause(nanos) => {
                let nanos = self.pause_nanos(nanos);
                self.after(nanos, Item::Client(ClientItem::Think { client: number }));
            }
            Turn::Done => {
                let client = &mut self.clients.clients[number];
                client.job = None;
                let pause = client.next_wait();
                let pause = self.pause_nanos(pause);
                self.after(pause, Item::Client(ClientItem::Think { client: number }));
            }
        }
    }

    /// Returns the length of a pause, shortened in hurry mode.
    fn pause_nanos(&self, nanos: u64) -> u64 {
        match self.clients.hurry {
            true => nanos.min(HURRIED_WAIT),
            false => nanos,
        }
    }

    fn with_job<R>(
        &mut self,
        number: usize,
        act: impl FnOnce(&mut dyn Job, &mut Context<'_>) -> R,
    ) -> R {
        let client = &mut self.clients.clients[number];
        let mut job = client.job.take().expect("a client at work has a job");
        let mut context = Context {
            now: self.now,
            called: client.called,
            author: Author {
                client: number,
                serial: client.serial,
            },
            members: self.members.len(),
            revision: client.revision,
            seen: &client.seen,
            shared: &mut self.clients.shared,
            counters: &mut self.counters,
        };
        let result = act(job.as_mut(), &mut context);
        client.job = Some(job);
        let shared = &mut self.clients.shared;
        let (broken, abandoned) = (shared.broken.take(), std::mem::take(&mut shared.abandoned));
        let streamed = std::mem::take(&mut shared.streamed);
        let orders = std::mem::take(&mut shared.recipes.orders);
        let member = self.clients.clients[number].member;
        let lists = streamed.into_iter().map(|list| Operation {
            client: number,
            member,
            proxied: false,
            call_at: list.called,
            return_at: Some(self.now),
            request: Request::Range(list.request),
            outcome: Outcome::Ok(Response::Range(list.response)),
        });
        self.clients.history.extend(lists);
        if let Some(violation) = broken {
            self.fail(violation);
        }
        for (at, id) in abandoned {
            self.own_call(at, Request::SnapshotClose { id });
        }
        self.carry_out(orders, member);
        self.check_backups();
        result
    }

    /// Sends a request to the given member, or else to the member of the client.
    fn call(&mut self, number: usize, member: Option<usize>, request: Request) {
        let now = self.now;
        let client = &self.clients.clients[number];
        let (direct, has_failed) = (client.member, client.failed_at.is_some());
        // A probe always uses its own member.
        let asked = match client.script {
            Script::Probe { .. } => Some(direct),
            Script::Steps { .. } => member,
        };
        let member = asked.unwrap_or_else(|| self.reached(number, direct, has_failed));
        let clients = &mut self.clients;
        clients.calls += 1;
        let call = CallId::new(clients.calls);
        let client = &mut clients.clients[number];
        client.open = Some(call);
        client.called = now;
        if client
            .failed_at
            .take()
            .is_some_and(|failed| failed != member)
        {
            self.counters.hit("work: went on at another member");
        }
        clients.open.insert(call, clients.history.len());
        let proxied = asked.is_none() && self.proxies.serves(number, &request);
        let speaker = clients.speaker.take();
        if clients.has_users {
            clients.identities.on_call(call, speaker);
        }
        clients.history.push(Operation {
            client: number,
            member,
            proxied,
            call_at: now,
            return_at: None,
            request,
            outcome: Outcome::Open,
        });
        let timeout = self.plan.timeout_ms * 1_000_000;
        self.after(timeout, Item::Client(ClientItem::Timeout { call }));
        if self.network.loses_client() {
            self.counters.hit("client: request lost");
            return;
        }
        let delay = self.network.client_delay();
        self.after(delay, Item::Client(ClientItem::Arrive { call }));
    }

    fn on_arrive(&mut self, call: CallId) {
        let Some(operation) = self.clients.open.get(&call) else {
            return;
        };
        let operation = &self.clients.history[*operation];
        let at = operation.member;
        let proxied = operation.proxied;
        let member = &self.members[at];
        if !proxied && !member.serving {
            if member.powered {
                self.answer(call, Answer::Refused);
            }
            return;
        }
        let request = over_the_wire(&operation.request);
        if let Err(error) = validate_like_api(&request) {
            self.counters.hit("client: refused at the API layer");
            return self.answer(call, Answer::Said(Err(error)));
        }
        if proxied {
            let credentials = Credentials::default();
            return self.proxy_event(ProxyEvent::Client(Event::Call {
                call,
                credentials,
                request,
            }));
        }
        let identity = self.record_auth_at_arrival(at, call, &request);
        // Other callers may first wait for authorization, before free space is checked.
        if users::has_all_permissions(&identity) {
            self.clients
                .refusals
                .record_space_request(at, call, &request);
        }
        let credentials = Credentials {
            identity,
            ..Credentials::default()
        };
        self.event_now(
            at,
            Event::Call {
                call,
                credentials,
                request,
            },
        );
    }

    /// Checks the response of a member and forwards it to the client.
    pub fn on_reply(&mut self, at: usize, call: CallId, result: Result<Response, ApiError>) {
        let result = result.map(Response::joined);
        self.check_answer(at, call, &result);
        self.check_permission(at, call, &result);
        self.clients.refusals.on_answered(call);
        if result == Err(ApiError::NoSpace) {
            self.on_no_space(at, call);
        }
        let opened = match &result {
            Ok(Response::SnapshotOpened { id, .. }) => Some(*id),
            Ok(_) | Err(_) => None,
        };
        let is_open = self.clients.open.contains_key(&call);
        if is_open && !self.network.loses_client() {
            self.answer(call, Answer::Said(result));
            return;
        }
        // The API layer closes a snapshot that it cannot hand to the client.
        if let Some(id) = opened {
            self.own_call(at, Request::SnapshotClose { id });
        }
        if is_open {
            self.counters.hit("client: answer lost");
        } else {
            self.on_nemesis_reply(at, call, result);
        }
    }

    pub(in crate::world) fn answer(&mut self, call: CallId, answer: Answer) {
        let delay = self.network.client_delay();
        let answer = Box::new(answer);
        self.after(delay, Item::Client(ClientItem::Answer { call, answer }));
    }

    /// Breaks the client connections of a stopped member, if its machine has power to reset them.
    pub fn drop_calls(&mut self, at: usize) {
        let history = &self.clients.history;
        let open = self.clients.open.iter();
        let gone = open.filter(|(_, operation)| {
            let operation = &history[**operation];
            operation.member == at && !operation.proxied
        });
        let gone: Vec<CallId> = gone.map(|(call, _)| *call).collect();
        for call in gone {
            if self.members[at].powered {
                self.answer(call, Answer::Lost);
            }
        }
    }

    fn on_answer(&mut self, call: CallId, answer: Answer) {
        if let Answer::Said(Err(error)) = &answer
            && !changes_nothing(*error)
        {
            self.check_failure_is_explained(call, error.text());
        }
        let Some(index) = self.clients.open.remove(&call) else {
            return;
        };
        let next_slot = self.next_slot(self.clients.history[index].member);
        let operation = &mut self.clients.history[index];
        let number = operation.client;
        let client = &mut self.clients.clients[number];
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
                operation.return_at = Some(self.now);
                client.learn(&operation.request, response);
                if operation.proxied {
                    self.proxies.on_written(&operation.request, response);
                }
                is_ok = true;
                self.counters.hit("client: answered");
                count_answer(operation, self.observer.elected_at, &mut self.counters);
                let moved = std::mem::take(&mut client.moved);
                let name = "client: answered by the next member";
                self.counters.add(name, u64::from(moved));
                if let Some(counter) = branch_counter(&operation.request, response) {
                    self.counters.hit(counter);
                }
            }
            Outcome::Failed(error) => {
                operation.return_at = Some(self.now);
                if *error == ApiError::NotSupportedForLearner
                    && let Script::Steps { .. } = client.script
                {
                    client.member = next_slot;
                }
                self.counters.hit("client: refused with an error");
            }
            Outcome::Refused | Outcome::Unknown | Outcome::Open => {
                let unknown = operation.outcome == Outcome::Unknown;
                self.counters.hit(match unknown {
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
            if is_ok || (is_full && !self.clients.has_space) {
                *left -= 1;
            } else {
                pause += 50_000_000;
            }
        }
        if client.job.is_some() {
            let outcome = operation.outcome.clone();
            self.with_job(number, |job, context| job.hear(context, &outcome));
        } else {
            let wait = client.next_wait();
            pause += self.pause_nanos(wait);
        }
        self.after(pause, Item::Client(ClientItem::Think { client: number }));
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
