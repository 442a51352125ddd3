//! The API layer of one run of a member, and the checks of what it passes to the core.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use fated_core::{
    kernel::{
        ApiError, CallId, Credentials, Entropy, Event, Identity, Request, Response, Signal, error,
    },
    node::NodeConfig,
};
use fated_proto::etcdserverpb::{LeaseTimeToLiveRequest, range_request::SortTarget};
use fated_server::api::{
    ApiLimits, ClientCertificate, Handle, Signer,
    drain::relay_signal,
    port::{ApiSystem, BlockingJob},
    serve::ClientService,
};
use tokio::{
    io::DuplexStream,
    sync::{mpsc, watch},
    task::{AbortHandle, JoinHandle},
};

use super::{TICK_NANOS, runtime::SteppedRuntime};
use crate::{
    check::users::is_auth_error,
    observe::guarantees::{
        BUDGETS_RETURN, CREDENTIALS_EXPIRE, SCANS_ARE_LIMITED, STOPS_FINISH_CALLS,
    },
    plan::{
        api::{ApiPlan, WIDE_WINDOW_BYTES},
        draw,
    },
    world::{
        client::Clients,
        env::{Disturbance, Environment},
        hosts::{Hosts, config::TOKEN_TTL},
        work::requests,
    },
};

/// Lifetime of signed tokens.
pub(super) const SIGNED_TOKEN_TTL: Duration = Duration::from_secs(3);
/// Start of the name of a user whose token expires at the Unix time that follows it.
pub(super) const EXPIRING_USER: &str = "until-";
/// Port of the connections whose calls their clients record in the history.
pub(super) const RECORDING_PORT: u16 = 7777;
/// Number of connections that can exhaust the memory for large responses.
pub(super) const HOGS_MAX: usize = 4;
/// Time for the answer to a ping. Exceeds the pauses of frozen clients.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(12);
/// Number of threads in plans with several.
const THREADS: usize = 3;
/// Duration of a password hash.
const HASH_TIME: Duration = Duration::from_millis(60);
/// Time from a signal until the core receives it, with a margin for the rate of the clock.
const STOP_NANOS_MAX: u64 = 22_000_000_000;

/// Facts about a process from which the checks of its clients compute their allowances.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct ProcessStatus {
    /// Wall time of its machine.
    pub wall: Duration,
    /// Number of times that the wall time has gone back.
    pub wall_reversals: u64,
    /// Time for which it ran while the core had none of its calls. A call that waits during this
    /// time waits for the API layer or for its own client.
    pub idle_nanos: u64,
    /// Number of events after which waits begin anew: pauses, jumps of the clock, and rejections
    /// that the API layer answers with a later retry.
    pub excuses: u64,
    /// Number of calls that the core has failed for a reason outside of their requests.
    pub failures: u64,
    /// Number of connections that hold responses for a long time.
    pub hogs: usize,
    /// Whether it has received a signal to stop.
    pub is_stopping: bool,
    /// Whether it has ended without an orderly stop.
    pub is_cut: bool,
    /// Number of calls that have reached the core with a signed token.
    pub signed_calls: u64,
    /// Number of tasks that replace a thread.
    workers: usize,
}

impl ProcessStatus {
    /// Returns true if nothing since an earlier status explains a failed call.
    pub fn is_calm_since(self, before: Self) -> bool {
        !self.has_faults_since(before) && !self.is_stopping && !self.is_cut
    }

    /// Returns true if the core has failed a call or had an excuse since an earlier status.
    pub fn has_faults_since(self, before: Self) -> bool {
        (before.failures, before.excuses) != (self.failures, self.excuses)
    }
}

/// The machine as the API layer sees it.
#[derive(Debug)]
pub(super) struct ApiMachine {
    status: Mutex<ProcessStatus>,
    entropy: Mutex<Entropy>,
}

impl ApiMachine {
    pub fn status(&self) -> MutexGuard<'_, ProcessStatus> {
        self.status.lock().expect("no task has panicked")
    }
}

impl ApiSystem for ApiMachine {
    fn wall(&self) -> SystemTime {
        UNIX_EPOCH + self.status().wall
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let mut entropy = self.entropy.lock().expect("no task has panicked");
        bytes.fill_with(|| entropy.next_u64().to_le_bytes()[0]);
    }

    fn spawn_worker(&self, mut jobs: mpsc::Receiver<BlockingJob>) {
        self.status().workers += 1;
        tokio::spawn(async move {
            while let Some(job) = jobs.recv().await {
                tokio::time::sleep(HASH_TIME).await;
                job();
            }
        });
    }
}

/// The client port of a process.
pub(super) struct ClientPort {
    pub machine: Arc<ApiMachine>,
    /// Handle of the first thread.
    pub handle: Handle,
    runtime: tokio::runtime::Handle,
    /// Service of each thread. They get new connections in rotation.
    services: Vec<ClientService>,
    stop: watch::Sender<bool>,
    connections: Mutex<Vec<AbortHandle>>,
}

impl ClientPort {
    /// Returns the client's end of a new connection, or `None` if the port is closed.
    pub fn accept(&self, capacity: usize, port: u16, user: Option<&str>) -> Option<DuplexStream> {
        if *self.stop.borrow() {
            return None;
        }
        let (client, server) = tokio::io::duplex(capacity);
        let certificate = user.map(|user| ClientCertificate {
            common_name: user.to_owned(),
            ..ClientCertificate::default()
        });
        let (address, stop) = (
            SocketAddr::from(([10, 0, 0, 1], port)),
            self.stop.subscribe(),
        );
        let service = self.services[self.connections().len() % self.services.len()].clone();
        let connection = service.connection(server, Some(address), certificate.map(Arc::new), stop);
        let task = self.runtime.spawn(connection).abort_handle();
        self.connections().push(task);
        Some(client)
    }

    fn connections(&self) -> MutexGuard<'_, Vec<AbortHandle>> {
        self.connections.lock().expect("no task has panicked")
    }
}

/// Call of the API layer that the core has not answered.
struct CoreCall {
    /// Its position in the history, if the API layer or an episode has created it.
    operation: Option<usize>,
    is_scan: bool,
}

/// One API thread. All of them share a runtime.
struct ApiThread {
    handle: Handle,
    events: mpsc::UnboundedReceiver<Event>,
    /// Checked events that the core has not taken.
    queue: VecDeque<Event>,
}

/// The API layer of one run of a member.
pub(super) struct ApiProcess {
    pub at: usize,
    pub port: Arc<ClientPort>,
    pub runtime: SteppedRuntime,
    /// Task that waits for the last responses after the core has halted.
    pub flush: Option<JoinHandle<()>>,
    threads: Vec<ApiThread>,
    entropy: Entropy,
    signals: mpsc::UnboundedSender<Event>,
    calls: BTreeMap<CallId, CoreCall>,
    /// Number of dropped calls whose cancellation has not followed yet.
    dropped_calls: u64,
    /// Virtual time and the member's own time of the last run.
    ran_at: (u64, u64),
    /// Time for which it has held a signal.
    stop_nanos: Option<u64>,
    /// Its budgets before the first client.
    idle_levels: Vec<(&'static str, usize)>,
}

impl ApiProcess {
    /// Starts the API layer of a member that has booted.
    pub fn start(env: &Environment, hosts: &Hosts, at: usize, entropy: &mut Entropy) -> Self {
        let (plan, member) = (super::plan_of(env), &hosts[at]);
        let status = ProcessStatus {
            hogs: HOGS_MAX * usize::from(plan.window_bytes < WIDE_WINDOW_BYTES),
            wall: Duration::from_nanos(member.clock.wall(env.now()).as_nanos()),
            ..ProcessStatus::default()
        };
        let machine = Arc::new(ApiMachine {
            status: Mutex::new(status),
            entropy: Mutex::new(Entropy::from_seed(entropy.next_u64())),
        });
        let mut runtime = SteppedRuntime::new(entropy.next_u64());
        let ((unused, _), (signals, relayed)) =
            (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let entered = runtime.handle().enter();
        let limits = api_limits(plan, &member.config, &machine);
        let first = Handle::with_system(unused, limits, Default::default(), machine.clone());
        // The ids of further threads differ from those of all other simulated clients.
        let count = env.plan.connections.map_or(1, |_| THREADS);
        let threads = Vec::from_iter((1..=count).map(|number| {
            let (sender, events) = mpsc::unbounded_channel();
            ApiThread {
                handle: first.for_thread(number, sender),
                events,
                queue: VecDeque::new(),
            }
        }));
        let handle = threads[0].handle.clone();
        handle.enable_origins();
        handle.start_tasks(&member.config);
        let stop = watch::Sender::new(false);
        tokio::spawn(relay_signal(relayed, handle.clone(), stop.clone()));
        let port = ClientPort {
            machine,
            services: Vec::from_iter(
                threads
                    .iter()
                    .map(|it| ClientService::new(it.handle.clone())),
            ),
            handle,
            runtime: runtime.handle().clone(),
            stop,
            connections: Mutex::default(),
        };
        drop(entered);
        runtime.run(0);
        let mut process = Self {
            at,
            port: Arc::new(port),
            runtime,
            flush: None,
            threads,
            entropy: Entropy::from_seed(entropy.next_u64()),
            signals,
            calls: BTreeMap::new(),
            dropped_calls: 0,
            ran_at: (env.now(), member.clock.now(env.now()).as_nanos()),
            stop_nanos: None,
            idle_levels: Vec::new(),
        };
        process.idle_levels = process.levels();
        process
    }

    fn levels(&self) -> Vec<(&'static str, usize)> {
        let tasks = self.runtime.handle().metrics().num_alive_tasks();
        let tasks = ("tasks", tasks - self.port.machine.status().workers);
        let budgets = self.threads.iter().flat_map(|it| it.handle.budget_levels());
        budgets.chain([tasks]).collect()
    }

    /// Describes a budget that is not as it was before the first client.
    pub fn used_budget(&self) -> Option<String> {
        let mut pairs = self.levels().into_iter().zip(&self.idle_levels);
        let ((name, level), (_, idle)) = pairs.find(|(now, idle)| now != *idle)?;
        Some(format!("m{} has {level} {name} instead of {idle}", self.at))
    }

    /// Runs the tasks, unless the process is paused, and passes their events to the core.
    pub fn run(&mut self, env: &mut Environment, hosts: &mut Hosts, clients: &mut Clients) {
        let (now, member) = (env.now(), &hosts[self.at]);
        let passed = now - self.ran_at.0;
        if self.flush.is_some() {
            // The clock of the machine may already belong to the next run.
            self.ran_at.0 = now;
            return self.runtime.run(passed);
        }
        let local = member.clock.now(now).as_nanos();
        let local_passed = local - self.ran_at.1;
        {
            let mut status = self.port.machine.status();
            let wall = Duration::from_nanos(member.clock.wall(now).as_nanos());
            status.wall_reversals += u64::from(wall < std::mem::replace(&mut status.wall, wall));
            status.excuses += u64::from(member.paused > 0 || local_passed > 2 * TICK_NANOS);
        }
        if member.paused > 0 {
            return;
        }
        self.ran_at = (now, local);
        self.runtime.run(local_passed);
        for number in 0..self.threads.len() {
            while let Ok(mut event) = self.threads[number].events.try_recv() {
                match &mut event {
                    Event::Call {
                        call,
                        credentials,
                        request,
                    } => self.on_call(env, clients, *call, credentials, request),
                    Event::Cancel { call } => {
                        self.calls.remove(call);
                        self.dropped_calls = self.dropped_calls.saturating_sub(1);
                        let is_its_call =
                            |it: &Event| matches!(it, Event::Call { call: it, .. } if it == call);
                        let is_queued = self.threads[number].queue.iter().any(is_its_call);
                        let name = "api: cancellation queued behind its call";
                        env.counters.add(name, u64::from(is_queued));
                    }
                    Event::Signal(_) => {
                        self.stop_nanos = None;
                        hosts[self.at].terminating = true;
                        env.disturb(Disturbance::Member(self.at));
                    }
                    _ => {}
                }
                self.threads[number].queue.push_back(event);
            }
        }
        if self.dropped_calls > 0 {
            let message = format!("m{} does not cancel a call that was dropped", self.at);
            env.fail_guarantee(BUDGETS_RETURN, message);
        }
        self.check_scans(env);
        self.pass_batches(env, hosts);
    }

    /// Passes the events of the threads to the core. One of several threads may pass on only its
    /// first events, or none.
    fn pass_batches(&mut self, env: &mut Environment, hosts: &mut Hosts) {
        let count = self.threads.len();
        let (first, mut is_overtaking) = (draw::index(count, &mut self.entropy), false);
        for number in (first..count).chain(0..first) {
            let queue = &mut self.threads[number].queue;
            let passed = match count > 1 {
                true => draw::index(queue.len() + 1, &mut self.entropy),
                false => queue.len(),
            };
            env.counters.add(
                "api: event overtaken",
                u64::from(is_overtaking && passed > 0),
            );
            (queue.drain(..passed)).for_each(|event| hosts.deliver(env, self.at, event));
            is_overtaking |= !queue.is_empty();
        }
    }

    /// Returns true if a thread has events for a later batch.
    pub fn has_events(&self) -> bool {
        self.flush.is_none() && self.threads.iter().any(|it| !it.queue.is_empty())
    }

    /// Returns the handle of the thread that has assigned the id of a call or a stream.
    pub fn handle_of(&self, id: u64) -> &Handle {
        &self.threads[super::thread_of(id) - 1].handle
    }

    /// Counts the time of one tick in which the process was not paused.
    pub fn count_tick(&mut self, env: &mut Environment) {
        if self.calls.is_empty() {
            self.port.machine.status().idle_nanos += TICK_NANOS;
        }
        self.stop_nanos = self.stop_nanos.map(|nanos| nanos + TICK_NANOS);
        if self.stop_nanos > Some(STOP_NANOS_MAX) {
            let message = format!("m{} has not passed a signal to its core", self.at);
            env.fail_guarantee(STOPS_FINISH_CALLS, message);
        }
    }

    fn on_call(
        &mut self,
        env: &mut Environment,
        clients: &mut Clients,
        call: CallId,
        credentials: &mut Credentials,
        request: &mut Request,
    ) {
        if let Identity::Signed { user, .. } = &credentials.identity
            && let Some(Ok(until)) = user.strip_prefix(EXPIRING_USER).map(str::parse::<u64>)
            && self.port.machine.status().wall.as_secs() >= until
        {
            let message = format!("m{} still accepts the token of {user}", self.at);
            env.fail_guarantee(CREDENTIALS_EXPIRE, message);
        }
        let is_signed = matches!(credentials.identity, Identity::Signed { .. });
        self.port.machine.status().signed_calls += u64::from(is_signed);
        if credentials.identity == Identity::Forged {
            env.counters.hit("api: expired token not accepted");
        }
        let origin = credentials.origin.take();
        let is_recorded = origin.is_some_and(|it| it.contains(&format!(":{RECORDING_PORT}")));
        let ppm = env.plan.connections.map_or(0, |it| it.cancelled_ppm);
        if is_recorded && draw::chance(ppm, &mut self.entropy) {
            // The first waits for the read barrier, and a follower forwards the second.
            let request = match self.entropy.one_in(2) {
                true => Request::Range(requests::range("cancelled", Vec::new())),
                false => Request::LeaseTimeToLive(LeaseTimeToLiveRequest { id: 1, keys: false }),
            };
            // The timeouts of the scripts are too long to cancel a call that is still queued.
            let _entered = self.runtime.handle().enter();
            self.dropped_calls += 1;
            drop(
                self.handle_of(call.get())
                    .call(credentials.clone(), request),
            );
        }
        let operation = (!is_recorded).then(|| clients.begin_internal(env, self.at, request));
        let by_creation = SortTarget::Create as i32;
        let is_scan =
            !is_recorded && matches!(request, Request::Range(it) if it.sort_target == by_creation);
        let operation = operation.flatten();
        self.calls.insert(call, CoreCall { operation, is_scan });
    }

    /// Checks the number of scans for locks. The cancellations of all threads must be counted.
    fn check_scans(&self, env: &mut Environment) {
        let Some(limit) = env.plan.overload.bounds.get("lock scans").copied() else {
            return;
        };
        let scans = self.calls.values().filter(|call| call.is_scan).count() as u64;
        let name = "api: scans of locks at their limit";
        env.counters.add(name, u64::from(scans == limit));
        if scans > limit {
            let message = format!("m{} has {scans} scans in its core", self.at);
            env.fail_guarantee(SCANS_ARE_LIMITED, message);
        }
    }

    /// Passes a reply of the core to the API layer.
    pub fn on_reply(
        &mut self,
        env: &Environment,
        clients: &mut Clients,
        call: CallId,
        result: Result<Response, ApiError>,
    ) {
        if let Some(operation) = self.calls.remove(&call).and_then(|call| call.operation) {
            clients.end_internal(env, operation, result.clone().map(Response::joined));
        }
        if let Err(error) = result {
            let mut status = self.port.machine.status();
            let is_retried = matches!(error, ApiError::TooManyRequests | ApiError::NoSpace);
            status.excuses += u64::from(is_retried);
            status.failures += u64::from(!concerns_the_request(error));
        }
        let _entered = self.runtime.handle().enter();
        self.handle_of(call.get()).reply(call, result);
    }

    /// Begins an orderly stop.
    pub fn terminate(&mut self) {
        if !std::mem::replace(&mut self.port.machine.status().is_stopping, true) {
            self.stop_nanos = Some(0);
            let sent = self.signals.send(Event::Signal(Signal::Terminate));
            sent.expect("the relay waits for the first signal");
        }
    }

    /// Ends all calls because the core has halted, as the server does.
    pub fn on_halt(&mut self, is_orderly: bool) {
        let port = Arc::clone(&self.port);
        port.machine.status().is_cut = !is_orderly;
        (self.calls, self.stop_nanos) = (BTreeMap::new(), None);
        let _entered = self.runtime.handle().enter();
        self.threads.iter().for_each(|it| it.handle.close());
        port.stop.send_replace(true);
        let flush = async move { port.handle.drain().flush(port.stop.closed()).await };
        self.flush = Some(tokio::spawn(flush));
    }

    /// Ends the process. The runtime would close the connections in an order that no seed fixes.
    pub fn exit(mut self) {
        self.port.machine.status().is_cut |= self.flush.is_none();
        self.port.stop.send_replace(true);
        self.port.connections().iter().for_each(AbortHandle::abort);
        self.runtime.run(0);
    }
}

/// Returns true if a healthy cluster returns this error too.
pub(super) fn concerns_the_request(error: ApiError) -> bool {
    use ApiError::{Compacted, FutureRev, KeyNotFound, LeaseExist, LeaseNotFound};
    matches!(
        error,
        Compacted | FutureRev | KeyNotFound | LeaseExist | LeaseNotFound
    ) || error.code() == error::Code::InvalidArgument
        || is_auth_error(error)
}

fn api_limits(plan: &ApiPlan, config: &NodeConfig, machine: &Arc<ApiMachine>) -> ApiLimits {
    let signer = plan.signs_tokens.then(|| {
        let signer = Signer::new("HS256", Some(&[7; 32]), None, SIGNED_TOKEN_TTL);
        Arc::new(
            signer
                .expect("the key is valid")
                .with_system(machine.clone()),
        )
    });
    ApiLimits {
        request_bytes_max: config.request_bytes_max,
        streams_max: 300,
        keepalive_interval: Some(PING_TIMEOUT / 3),
        keepalive_timeout: PING_TIMEOUT,
        health_timeout: config.call_time_to_live().max(Duration::from_secs(7)),
        bcrypt_cost: 4,
        token_time_to_live: TOKEN_TTL,
        signer,
        by_certificate: true,
        ui: false,
        v2: plan.v2,
        ..ApiLimits::default()
    }
}
