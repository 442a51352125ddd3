//! Simulates clients. Each client sends one request at a time. If no response arrives within the
//! timeout, the outcome is unknown. The recorded operations are the history of the run.
//!
//! Invariant: a write is sent at most once. If a write is not answered, the client continues with
//! its next step at another member.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::kernel::{ApiError, CallId, Credentials, Event, Identity, Request, Response};
use fated_proxy::ProxyEvent;

use self::gateway::GatewayHost;
use crate::{
    plan::{
        Plan,
        script::{ClientAction, ClientStep, UserStep},
    },
    world::{
        api::carries_call,
        env::Environment,
        event::{ApiEvent, ClientEvent, ClientReply, WorldEvent},
        hosts::Hosts,
        operation::{CallOutcome, ClientOperation, is_definite_failure},
        proxies::is_request_proxied,
        record,
        work::{
            self, Job, JobAction, JobContext, JobState,
            requests::{WriteId, read, round_trip, write},
        },
        workload::ClientIo,
    },
};
use steps::{branch_counter, count_response, remaining_silence, validate_like_api};

/// Maximum pause between steps in hurry mode, in nanoseconds.
const SHORT_PAUSE_NANOS: u64 = 10_000_000;

mod background;
mod gateway;
mod internal;
mod replies;
mod responses;
mod space;
mod steps;
mod users;

/// All clients and the history of their operations.
#[derive(Debug, Default)]
pub struct Clients {
    clients: Vec<SimClient>,
    open: BTreeMap<CallId, usize>,
    /// Open calls that have reached an API layer.
    in_api: BTreeSet<CallId>,
    calls: u64,
    /// All operations in the order of their calls.
    history: Vec<ClientOperation>,
    /// Whether scripts have stopped. No further steps start.
    stopped: bool,
    /// Whether clients skip their pauses to finish their scripts quickly.
    skips_pauses: bool,
    /// State shared by the jobs of all clients.
    pub shared: JobState,
    /// NOSPACE errors returned in the current turn.
    refused: Vec<space::NoSpaceError>,
    quota_tracker: space::QuotaTracker,
    reports: responses::ReportedStates,
    background: background::PendingBackgroundWork,
    /// State computed from the committed log.
    replica: record::ExpectedState,
    /// Whether a member has ever returned NOSPACE.
    was_full: bool,
    /// Whether every member must have free space by now.
    has_space: bool,
    /// Whether the plan has auth users.
    has_users: bool,
    /// Identity of the next request, if a job set one.
    next_identity: Option<Identity>,
    identities: users::AuthTracker,
    gateway: GatewayHost,
}

#[derive(Debug)]
struct SimClient {
    script: Script,
    /// Member for its next request.
    member: usize,
    /// Whether it switched members after a request failed.
    failed_over: bool,
    open: Option<CallId>,
    /// Current job, if the step consists of several requests.
    job: Option<Box<dyn Job>>,
    /// User whose identity the requests of the current step have, and its method of authentication.
    user: Option<(u64, u64)>,
    /// Time of its last request. `failed_at` is the member that did not answer it.
    sent_at: u64,
    failed_at: Option<usize>,
    serial: u64,
    revision: i64,
    /// Modification revision of each key when this client last read it.
    seen: BTreeMap<u64, i64>,
}

#[derive(Debug)]
enum Script {
    Steps {
        steps: Vec<ClientStep>,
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
        let client = |(number, steps): (usize, &Vec<ClientStep>)| {
            let script = Script::Steps {
                steps: steps.clone(),
                next: 0,
            };
            SimClient::new(script, number % plan.cluster.members)
        };
        let mut shared = JobState::new(plan.drift_ppm());
        (shared.movers, shared.disarms) = (plan.overload.movers, plan.circumstances.disarms);
        Self {
            shared,
            clients: plan.clients.iter().enumerate().map(client).collect(),
            has_users: users::uses_authentication(plan),
            gateway: GatewayHost::new(plan),
            ..Self::default()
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
        let open =
            |client: &&SimClient| matches!(client.script, Script::Probe { left } if left > 0);
        let clients = self.clients.iter().filter(open);
        clients.map(|client| client.member).collect()
    }

    /// Returns all operations in the order of their calls.
    pub fn history(&self) -> &[ClientOperation] {
        &self.history
    }

    /// Returns the state that the committed log yields.
    pub fn expected_state(&mut self, hosts: &Hosts) -> &record::ExpectedState {
        self.replica.advance(&hosts.observer().log);
        &self.replica
    }

    /// Stops the scripts. Pending requests continue.
    pub fn stop(&mut self) {
        self.stopped = true;
    }

    /// Shortens all further pauses, so that the scripts finish quickly.
    pub fn skip_pauses(&mut self) {
        self.skips_pauses = true;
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
        open.into_iter().all(|at| !hosts.is_active(at))
    }

    /// Starts the scripts of all clients.
    pub fn start_clients(&self, env: &mut Environment) {
        for (number, client) in self.clients.iter().enumerate() {
            let wait = match env.plan.waits_first {
                true => client.next_wait(),
                false => 0,
            };
            schedule_step(env, number, wait);
        }
    }

    /// Adds a client that sends requests to this member until a write and a read have succeeded.
    pub fn probe(&mut self, env: &mut Environment, member: usize) {
        let client = self.clients.len();
        let probe = SimClient::new(Script::Probe { left: 2 }, member);
        self.clients.push(probe);
        schedule_step(env, client, 0);
    }

    /// Handles an event between a client and a member.
    pub fn on_client(&mut self, io: &mut ClientIo<'_>, item: ClientEvent) {
        match item {
            ClientEvent::NextStep { client } => self.advance_script(io, client),
            ClientEvent::Request { call } => self.on_request_arrival(io, call),
            ClientEvent::Response { call, answer } => self.complete_call(io, call, *answer),
            ClientEvent::Timeout { call } => {
                if self.open.contains_key(&call) {
                    io.env.counters.hit("client: gave up waiting");
                    self.check_failure_is_explained(io.env, call, responses::UNANSWERED);
                    let operation = &self.history[self.open[&call]];
                    let (at, proxied) = (operation.member, operation.proxied);
                    let (from, cancel) = (operation.client, Event::Cancel { call });
                    if proxied {
                        io.proxies.proxy_event(io.env, ProxyEvent::Client(cancel));
                    } else if self.in_api.contains(&call) {
                        io.env
                            .schedule_after(0, ApiEvent::from_client(at, from, cancel));
                    } else if io.hosts[at].serving
                        && !(io.env.plan.circumstances.lost_cancels && call.get().is_multiple_of(4))
                    {
                        io.hosts.deliver(io.env, at, cancel);
                    }
                    self.complete_call(io, call, ClientReply::Lost);
                }
            }
        }
    }

    fn advance_script(&mut self, io: &mut ClientIo<'_>, number: usize) {
        let stopped = self.stopped;
        let client = &mut self.clients[number];
        client.serial += 1;
        if client.job.is_some() {
            return self.advance_job(io, number);
        }
        let write_id = WriteId {
            client: number,
            serial: client.serial,
        };
        let request = match &mut client.script {
            Script::Steps { steps, next } => {
                if *next == steps.len() || stopped {
                    *next = steps.len();
                    return;
                }
                if let Some(nanos) = remaining_silence(io.env) {
                    return schedule_step(io.env, number, nanos);
                }
                let (user, what) = match steps[*next].what.clone() {
                    ClientAction::User(UserStep::As { user, proof, what }) => {
                        (Some((user, proof)), *what)
                    }
                    what => (None, what),
                };
                *next += 1;
                client.user = user;
                if let Some(job) = work::job(&what) {
                    client.job = Some(job);
                    return self.advance_job(io, number);
                }
                client.request(write_id, &what)
            }
            Script::Probe { left: 0 } => return,
            Script::Probe { left: 1 } => read("probe".into(), Vec::new()),
            Script::Probe { .. } => write("probe".into(), write_id, 1),
        };
        self.call(io, number, None, request);
    }

    /// Executes the next step of a client's job. Ends unfinished jobs when the scripts have
    /// stopped.
    fn advance_job(&mut self, io: &mut ClientIo<'_>, number: usize) {
        let stopped = self.stopped;
        let turn = match stopped {
            true => JobAction::Done,
            false => self.with_job(io, number, |job, context| job.next(context)),
        };
        match turn {
            JobAction::Send(request) => self.call(io, number, None, request),
            JobAction::SendAs(identity, request) => {
                self.next_identity = Some(identity);
                self.call(io, number, None, request);
            }
            // A reduced plan may have fewer members than the one its steps were drawn for.
            JobAction::SendTo(member, request)
                if member < io.hosts.len() && io.hosts.is_active(member) =>
            {
                self.call(io, number, Some(member), request);
            }
            // The requested member no longer exists.
            JobAction::SendTo(..) => {
                self.with_job(io, number, |job, context| {
                    job.on_outcome(context, &CallOutcome::Refused)
                });
                let pause = self.pause_nanos(SHORT_PAUSE_NANOS);
                schedule_step(io.env, number, pause);
            }
            JobAction::Pause(nanos) => {
                let nanos = self.pause_nanos(nanos);
                schedule_step(io.env, number, nanos);
            }
            JobAction::Done => {
                let client = &mut self.clients[number];
                client.job = None;
                let pause = client.next_wait();
                let pause = self.pause_nanos(pause);
                schedule_step(io.env, number, pause);
            }
        }
    }

    /// Returns the length of a pause, shortened in hurry mode.
    fn pause_nanos(&self, nanos: u64) -> u64 {
        match self.skips_pauses {
            true => nanos.min(SHORT_PAUSE_NANOS),
            false => nanos,
        }
    }

    fn with_job<R>(
        &mut self,
        io: &mut ClientIo<'_>,
        number: usize,
        act: impl FnOnce(&mut dyn Job, &mut JobContext<'_>) -> R,
    ) -> R {
        let client = &mut self.clients[number];
        let mut job = client.job.take().expect("the client has a running job");
        let mut context = JobContext {
            now: io.env.now(),
            sent_at: client.sent_at,
            write_id: WriteId {
                client: number,
                serial: client.serial,
            },
            members: io.hosts.len(),
            revision: client.revision,
            seen: &client.seen,
            shared: &mut self.shared,
            counters: &mut io.env.counters,
        };
        let result = act(job.as_mut(), &mut context);
        client.job = Some(job);
        let streamed = std::mem::take(&mut self.shared.streamed);
        let member = self.clients[number].member;
        let lists = streamed.into_iter().map(|list| ClientOperation {
            client: number,
            member,
            proxied: false,
            call_at: list.sent_at,
            return_at: Some(io.env.now()),
            request: Request::Range(list.request),
            outcome: CallOutcome::Ok(Response::Range(list.response)),
        });
        self.history.extend(lists);
        if let Some(violation) = self.shared.violation.take() {
            io.env.fail(violation);
        }
        for (at, id) in std::mem::take(&mut self.shared.abandoned) {
            io.hosts.call(io.env, at, Request::SnapshotClose { id });
        }
        self.shared.recipes.execute_stream_ops(io, member);
        self.check_backups(io.env, io.hosts);
        result
    }

    /// Sends a request to the given member, or else to the member of the client.
    fn call(
        &mut self,
        io: &mut ClientIo<'_>,
        number: usize,
        member: Option<usize>,
        request: Request,
    ) {
        let (env, hosts, network) = (&mut *io.env, &*io.hosts, &mut *io.network);
        let now = env.now();
        let client = &self.clients[number];
        let (direct, has_failed) = (client.member, client.failed_at.is_some());
        // A probe always uses its own member.
        let pinned = match client.script {
            Script::Probe { .. } => Some(direct),
            Script::Steps { .. } => member,
        };
        let member =
            pinned.unwrap_or_else(|| self.gateway.route(env, hosts, number, direct, has_failed));
        self.calls += 1;
        let call = CallId::new(self.calls);
        let client = &mut self.clients[number];
        client.open = Some(call);
        client.sent_at = now;
        if client
            .failed_at
            .take()
            .is_some_and(|failed| failed != member)
        {
            env.counters.hit("work: went on at another member");
        }
        self.open.insert(call, self.history.len());
        let identity = self.next_identity.take();
        let identity = identity.or_else(|| Some(self.shared.identity(self.clients[number].user?)));
        // The proxy passes on tokens, but no certificates.
        let proxied = pinned.is_none()
            && is_request_proxied(&env.plan, number, &request)
            && (!self.has_users || matches!(identity, Some(Identity::Token(_))));
        if self.has_users {
            self.identities.on_call(call, identity);
        }
        self.history.push(ClientOperation {
            client: number,
            member,
            proxied,
            call_at: now,
            return_at: None,
            request,
            outcome: CallOutcome::Open,
        });
        let timeout = env.plan.timeout_ms * 1_000_000;
        env.schedule_after(timeout, WorldEvent::Client(ClientEvent::Timeout { call }));
        if network.loses_client() {
            env.counters.hit("client: request lost");
            return;
        }
        let delay = network.client_delay();
        env.schedule_after(delay, WorldEvent::Client(ClientEvent::Request { call }));
    }

    fn on_request_arrival(&mut self, io: &mut ClientIo<'_>, call: CallId) {
        let (env, hosts, network) = (&mut *io.env, &mut *io.hosts, &mut *io.network);
        let Some(operation) = self.open.get(&call) else {
            return;
        };
        let operation = &mut self.history[*operation];
        let at = operation.member;
        let proxied = operation.proxied;
        let (client, member) = (operation.client, &hosts[at]);
        if !proxied && !member.serving {
            if member.powered {
                network.reply_to_client(env, call, ClientReply::Refused);
            }
            return;
        }
        let request = round_trip(&operation.request);
        if let Request::LeaseGrant(grant) = &mut operation.request
            && env.plan.circumstances.rolling.is_some()
            && !proxied
        {
            // The model has one minimum TTL for all members, so the history has the effective one.
            grant.ttl = grant.ttl.max(member.lease_ttl_min(&env.plan));
        }
        let identity =
            self.record_auth_at_arrival(env, hosts, (!proxied).then_some(at), call, &request);
        let is_scripted = matches!(self.clients[client].script, Script::Steps { .. });
        let uses_api =
            !proxied && is_scripted && carries_call(&env.plan, client, &identity, &request);
        if !uses_api && let Err(error) = validate_like_api(&request, member) {
            env.counters.hit("client: refused at the API layer");
            return network.reply_to_client(env, call, ClientReply::Reply(Err(error)));
        }
        let require_leader =
            is_scripted && env.plan.circumstances.leader_calls && call.get() & 4 > 0;
        // Other calls may first wait for a leader or authorization, before free space is checked.
        let may_wait = require_leader || (self.has_users && identity == Identity::Anonymous);
        if users::has_all_permissions(&identity) && !may_wait && !proxied && !uses_api {
            self.quota_tracker.record_space_request(at, call, &request);
        }
        let credentials = Credentials {
            identity,
            require_leader,
            origin: None,
        };
        let event = Event::Call {
            call,
            credentials,
            request,
        };
        if proxied {
            return io.proxies.proxy_event(env, ProxyEvent::Client(event));
        }
        if uses_api {
            self.in_api.insert(call);
            return env.schedule_after(0, ApiEvent::from_client(at, client, event));
        }
        hosts.deliver(env, at, event);
    }

    /// Breaks the client connections of a stopped member, if its machine has power to reset them.
    pub fn drop_calls(&self, io: &mut ClientIo<'_>, at: usize) {
        for (call, operation) in self.open.iter().filter(|_| io.hosts[at].powered) {
            let operation = &self.history[*operation];
            if operation.member == at && !operation.proxied && !self.in_api.contains(call) {
                io.network.reply_to_client(io.env, *call, ClientReply::Lost);
            }
        }
    }

    fn complete_call(&mut self, io: &mut ClientIo<'_>, call: CallId, answer: ClientReply) {
        let (env, hosts) = (&mut *io.env, &*io.hosts);
        if let ClientReply::Reply(Err(error)) = &answer
            && !is_definite_failure(*error)
            && *error != ApiError::ResponseDropped
        {
            self.check_failure_is_explained(env, call, error.text());
        }
        let was_in_api = self.in_api.remove(&call);
        if let (ClientReply::Reply(result), Some(index)) = (&answer, self.open.get(&call))
            && self.has_users
            && (self.history[*index].proxied || was_in_api)
        {
            env.counters
                .add("users: call through the proxy", u64::from(!was_in_api));
            self.check_permission(self.history[*index].member, call, result);
        }
        let Some(index) = self.open.remove(&call) else {
            return;
        };
        let next_slot = hosts.next_slot(self.history[index].member);
        let operation = &mut self.history[index];
        let number = operation.client;
        let client = &mut self.clients[number];
        operation.outcome = match answer {
            ClientReply::Reply(Ok(response)) => CallOutcome::Ok(response),
            ClientReply::Reply(Err(error)) if is_definite_failure(error) => {
                CallOutcome::Failed(error)
            }
            ClientReply::Reply(Err(_)) | ClientReply::Lost => CallOutcome::Unknown,
            ClientReply::Refused => CallOutcome::Refused,
        };
        client.open = None;
        let mut pause = 0;
        let is_ok = matches!(operation.outcome, CallOutcome::Ok(_));
        let is_full = operation.outcome == CallOutcome::Failed(ApiError::NoSpace);
        match &operation.outcome {
            CallOutcome::Ok(response) => {
                operation.return_at = Some(env.now());
                client.record_response(&operation.request, response);
                if operation.proxied {
                    io.proxies.on_written(&operation.request, response);
                }
                env.counters.hit("client: answered");
                count_response(operation, hosts.observer().elected_at, &mut env.counters);
                let failed_over = std::mem::take(&mut client.failed_over);
                let name = "client: answered by the next member";
                env.counters.add(name, u64::from(failed_over));
                if let Some(counter) = branch_counter(&operation.request, response) {
                    env.counters.hit(counter);
                }
            }
            CallOutcome::Failed(error) => {
                operation.return_at = Some(env.now());
                if *error == ApiError::NotSupportedForLearner
                    && let Script::Steps { .. } = client.script
                {
                    client.member = next_slot;
                }
                env.counters.hit("client: refused with an error");
            }
            CallOutcome::Refused | CallOutcome::Unknown | CallOutcome::Open => {
                let unknown = operation.outcome == CallOutcome::Unknown;
                env.counters.hit(match unknown {
                    true => "client: unknown outcome",
                    false => "client: nobody there",
                });
                pause = 20_000_000;
                if let Script::Steps { .. } = client.script {
                    client.failed_at = Some(operation.member);
                    client.failed_over = next_slot != client.member;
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
            self.with_job(io, number, |job, context| job.on_outcome(context, &outcome));
        } else {
            let wait = client.next_wait();
            pause += self.pause_nanos(wait);
        }
        schedule_step(io.env, number, pause);
    }
}

fn schedule_step(env: &mut Environment, client: usize, delay: u64) {
    env.schedule_after(delay, WorldEvent::Client(ClientEvent::NextStep { client }));
}
