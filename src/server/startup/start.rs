//! Runs a server from its validated configuration to its shutdown.

use std::{net::IpAddr, sync::Arc, time::Duration};

use fated_core::{
    kernel::{ApiError, CallId, Credentials, Fault, Request, Response, StreamId, StreamItem},
    node::{HISTORY_METRIC, NodeConfig},
};
use fated_net::ListenOptions;
use fated_platform as platform;
use fated_proto::{etcdserverpb::MemberListRequest, fated::peer::Trailer};
use fated_tls::{BoundSocket, Tls};
use futures_util::future::try_join;
use prometheus::Registry;
use prost::Message;
use serde_json::{Value, json};
use tokio::{
    runtime::Runtime,
    sync::{oneshot, watch},
    task::JoinSet,
};

use super::{
    api_layer::{self, ApiLayer},
    backup::MemberBackup,
    boot::{self, NodeResources},
    claimed,
    custom_loop::MemberParts,
    data_dir,
    displacement::{OpenDirectories, on_replaced},
    duplicates,
    fallback::InitialPeers,
    gauges::{DiskGauges, register_certificates},
    identity::{self, MemberIdentity},
    listen, repair, reporting,
    scrub::{Scrub, ScrubTarget, register_repairs},
    takeover::{self, PendingTakeover, Takeover},
};
use crate::{
    api::{
        Handle,
        drain::relay_signal,
        http::peer,
        metrics::{ApiMetrics, FEATURES, FeatureGate, MetricsLevel},
        serve::{ClientListener, ClientService, Traffic},
    },
    config::{self, ServerConfig, redaction::redact_token, urls::Url},
    embedded::Lifecycle,
    host::{
        ClientResponder, TokioHost, events,
        links::{LinkIdentity, Links, MemberListSource},
        load::LoadMonitor,
        log::Log,
        metrics::Metrics,
        socket::PeerListener,
        starting,
        supervisor::Supervisor,
        timed_node::TimedNode,
        wal::WalDir,
    },
};

/// Time for which an exiting process waits for blocking tasks, such as the reopening of a log
/// output that accepts nothing.
const BLOCKING_TASKS_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a server until it has stopped. Returns the reason if it has failed.
pub(crate) fn run(config: &ServerConfig, log: &Log, lifecycle: Lifecycle) -> Result<(), String> {
    let mut takeover = Takeover::prepare(config, log).map_err(|fault| fault.to_string())?;
    let (pending, config) = (takeover.pending.take(), &*takeover.config);
    data_dir::check(config, log).map_err(|fault| fault.to_string())?;
    raise_file_limit();
    if config.settings.memory_lock {
        lock_memory()?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start the runtime: {error}"))?;
    let is_embedded = lifecycle.embedder.is_some();
    let halted = serve(config, pending, log, lifecycle, &runtime);
    if let Ok(fault) = &halted {
        duplicates::record_fault(&config.data_dir, fault, log);
    }
    let result = match halted.unwrap_or_else(|fault| fault) {
        fault if fault.is_damage() => Err(repair::quarantine(config, &fault, true, log)),
        Fault::Stopped => {
            log.info("closed the server", &[]);
            Ok(())
        }
        // The operator has removed the member, and a restart would not change that.
        Fault::Removed => {
            log.warn(&Fault::Removed.to_string(), &[]);
            Ok(())
        }
        Fault::Disk(error) if error.kind == fated_core::kernel::DiskErrorKind::Full => {
            let advice = super::aside::space_advice(&config.data_dir, &config.wal_dir);
            Err(format!("{}{advice}", Fault::Disk(error)))
        }
        fault @ (Fault::Disk(_) | Fault::Log(_) | Fault::State(_)) => Err(fault.to_string()),
    };
    // Dropping the runtime waits without a limit. The tasks of an embedded member must not outlive
    // it, because they write to its directory.
    if !is_embedded {
        runtime.shutdown_timeout(BLOCKING_TASKS_TIMEOUT);
    }
    result
}

/// Raises the soft limit of open files to the hard limit. Each client needs a file descriptor, and
/// a store that cannot open files stops.
pub fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // On failure, the limit remains unchanged.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Locks each page in memory after its first access, including pages of the store.
fn lock_memory() -> Result<(), String> {
    platform::lock_memory().map_err(|error| {
        format!(
            "--memory-mlock: cannot lock memory: {error}; raise the limit of locked memory \
             (ulimit -l, or LimitMEMLOCK=infinity), or remove the flag"
        )
    })
}

/// Sockets for members and for clients.
struct Listeners {
    peers: Vec<PeerListener>,
    clients: Vec<(ClientListener, Traffic)>,
}

/// Stops the TLS threads when it is dropped. They own the TLS listeners, and renew certificates in
/// the data directory.
struct TlsGuard([Option<Tls>; 2]);

impl Drop for TlsGuard {
    fn drop(&mut self) {
        self.0.iter().flatten().for_each(Tls::stop);
    }
}

/// Runs the server until the member halts. Returns the reason.
fn serve(
    config: &ServerConfig,
    takeover: Option<PendingTakeover>,
    log: &Log,
    lifecycle: Lifecycle,
    runtime: &Runtime,
) -> Result<Fault, Fault> {
    log.info("starting a server", &summary(config));
    let secured = config.security.open(log)?;
    // The exit of a process ends these threads, also if one hangs in reading a file.
    let guard = |_| TlsGuard([secured.clients.clone(), secured.peers.clone()]);
    let _tls = lifecycle.embedder.as_ref().map(guard);
    let sets_source = config.settings.gates.enabled("SetMemberLocalAddr");
    let source = sets_source.then(|| listen::member_address(&config.advertise_peer, log));
    let source = source.flatten();
    let mut peers = runtime.block_on(bind_peers(config, secured.peers.as_ref()))?;
    let (minority, majority) = oneshot::channel();
    let election = async {
        let access = (secured.peers.clone(), source);
        match (takeover, minority) {
            (Some(it), minority) => it.run(&mut peers, access, minority, &lifecycle, log).await,
            (None, _) => Ok(()),
        }
    };
    // Clients that wait in the backlog are served sooner than those that back off after a refusal.
    let clients = async {
        let _ = majority.await;
        bind_all_clients(config, secured.clients.as_ref()).await
    };
    let ((), clients) = runtime.block_on(try_join(election, clients))?;
    let mut listeners = Listeners { peers, clients };
    let registry = Registry::new();
    let metrics = Metrics::new(&registry);
    register_certificates(&registry, secured.clients.clone(), secured.peers.clone());
    let lock = boot::lock_data_dir(config)?;
    // Runs outside of the runtime because it blocks on disks and other members.
    let boot = |lock| boot::boot_locked(lock, config, &secured, source, log, &metrics);
    let booted = starting::reply_during(runtime, &mut listeners.peers, &config.node, lock, boot);
    let booted = booted.map_err(|error| thread_error("the thread for peers", &error))??;
    // tokio panics if it cannot start the first thread of its pool. The threads of the boot have
    // just ended, so the limit of threads allows one now.
    drop(runtime.spawn_blocking(|| ()));
    let measured = (registry, metrics);
    runtime.block_on(run_member(
        config,
        log,
        lifecycle,
        (listeners, secured.peers, source),
        booted,
        measured,
    ))
}

async fn run_member(
    config: &ServerConfig,
    log: &Log,
    mut lifecycle: Lifecycle,
    (listeners, peer_tls, source): (Listeners, Option<Tls>, Option<IpAddr>),
    booted: NodeResources,
    (registry, metrics): (Registry, Metrics),
) -> Result<Fault, Fault> {
    let NodeResources {
        mut node,
        config: node_config,
        io_queues,
        lock,
        store,
        wal,
        ..
    } = booted;
    let (queue, signals, is_embedded) = (events(), events(), lifecycle.embedder.is_some());
    let (supervisor, custom_loop) = (lifecycle.supervisor.clone(), lifecycle.custom_loop.take());
    (lifecycle.on_started(&signals.0, log)).map_err(signal_handler_error)?;
    register_repairs(&registry, &config.data_dir, booted.repairs.clone());
    let handle = create_handle(config, queue.0.clone(), (&registry, &metrics));
    let (audit, timeline) = reporting::start(&handle, &registry, &config.settings, log)?;
    let dirs = OpenDirectories::new(&store, &wal);
    let watched = (store.clone(), DiskGauges::new(&registry, &store, &wal));
    let target = ScrubTarget {
        member: node_config.member,
        store,
        wal: wal.clone(),
        events: queue.0.clone(),
    };
    let scrub = Scrub::start(target, config, &handle, &registry, log)?;
    handle.start_tasks(&node_config);
    let member = (&mut node, &node_config, booted.pins);
    let mut backup = MemberBackup::start(member, config, &handle, &registry, log)?;
    tokio::spawn(dirs.clone().watch(watched, queue.0.clone(), log.clone()));
    let identity = identity::maintain(&handle, (config, &dirs), &node_config, booted.repairs, log);
    let (configs, access) = ((config, &node_config), (peer_tls.clone(), source));
    let restart = InitialPeers::watch(configs, &node, access, (&handle, &signals.0, log));
    let links = Links::open(
        link_identity(&node_config, source),
        peer_tls,
        listeners.peers,
        queue.0.clone(),
        directory(handle.clone()),
        log.clone(),
        metrics.clone(),
    );
    claimed::watch((config, &node), &links, (&handle, &signals.0), &restart);
    serve_peer_pages(&links, handle.clone(), takeover::page(&config.data_dir));
    let responder = ApiResponder::new(&handle, lifecycle, config, log);
    let stop = watch::Sender::new(false);
    tokio::spawn(relay_signal(signals.1, handle.clone(), stop.clone()));
    let threads = (custom_loop.as_ref()).map_or(api_layer::thread_count(&config.settings), |_| 1);
    let (mut api, service, queue) = ApiLayer::start(threads, &handle, queue, &metrics)
        .map_err(|error| thread_error("the API threads", &error))?;
    let servers = serve_clients(service, listeners.clients, &stop);
    let mut host = TokioHost::new(queue, io_queues, links, responder, log.clone(), &metrics)
        .map_err(|error| thread_error("the disk I/O threads", &error))?
        .with_slow_step_log(config.settings.slow_apply)
        .with_watchdog(supervisor.clone());
    if let Some(run) = custom_loop {
        let (node, host, handle) = (&mut node, &mut host, &handle);
        return Ok(run(MemberParts { node, host, handle }).await);
    }
    let monitor = LoadMonitor::start(&metrics, log);
    let (_node, mut host, fault) = api.run(TimedNode::new(node, timeline, &handle), host).await;
    monitor.stop();
    backup.on_halt(&fault);
    let fault = dirs.explain(restart.explain(fault, identity.borrow().is_some()));
    let (is_replaced, identity) = (dirs.check().is_err(), identity.borrow().clone());
    let has_peers = identity.as_ref().is_some_and(|it| !it.voters.is_empty());
    let restarts = (fault.is_damage() || (is_replaced && has_peers)) && !*stop.borrow();
    notify_halt(&supervisor, restarts);
    api.close();
    stop.send_replace(true);
    host.close_links().await;
    let closed = connections_closed(servers, &stop);
    handle.drain().flush(closed).await;
    backup.finish().await;
    drop((api, scrub));
    reporting::stop(handle, audit).await;
    remove_peer_sockets(config);
    let fault = match is_replaced {
        true => on_replaced(config, (fault, restarts), identity.as_ref(), log),
        false => on_end(fault, restarts, identity, &wal, config, log),
    };
    host.close(lock, is_embedded);
    Ok(fault)
}

fn create_handle(
    config: &ServerConfig,
    events: tokio::sync::mpsc::UnboundedSender<fated_core::kernel::Event>,
    (registry, metrics): (&Registry, &Metrics),
) -> Handle {
    let instruments = instruments(config, registry.clone(), metrics);
    let handle = Handle::with_metrics(events, config.api.clone(), instruments);
    handle.limit_client_memory(config.settings.client_memory_bytes);
    handle
}

/// Reports the halt. After `STOPPING`, systemd would not let the process continue with a repair.
fn notify_halt(supervisor: &Supervisor, restarts: bool) {
    match restarts {
        true => supervisor.status("damaged; not serving"),
        false => supervisor.stopping(),
    }
}

/// Quarantines a member that has halted for damage. One that was asked to stop leaves its repair to
/// the next start.
fn on_end(
    fault: Fault,
    restarts: bool,
    identity: Option<MemberIdentity>,
    wal: &WalDir,
    config: &ServerConfig,
    log: &Log,
) -> Fault {
    if !fault.is_damage() {
        return fault;
    }
    let fault = repair::save_findings(&config.data_dir, fault, identity, wal);
    Fault::State(repair::quarantine(config, &fault, restarts, log))
}

fn link_identity(node: &NodeConfig, source: Option<IpAddr>) -> LinkIdentity {
    LinkIdentity {
        cluster: node.cluster,
        member: node.member,
        timeout: node.election,
        source,
    }
}

/// Starts a task for each listener, which accepts clients until `stop` is set.
fn serve_clients(
    service: ClientService,
    listeners: Vec<(ClientListener, Traffic)>,
    stop: &watch::Sender<bool>,
) -> JoinSet<()> {
    let serve = |(listener, traffic)| {
        service
            .with_traffic(traffic)
            .serve(listener, stop.subscribe())
    };
    listeners.into_iter().map(serve).collect()
}

/// Waits until the listeners and all their connections are closed.
async fn connections_closed(servers: JoinSet<()>, stop: &watch::Sender<bool>) {
    servers.join_all().await;
    // Each connection holds a receiver until it is closed.
    stop.closed().await;
}

/// Removes the files of the unix sockets for peers.
fn remove_peer_sockets(config: &ServerConfig) {
    for url in config.listen_peer.iter().filter(|url| !url.is_tcp()) {
        // The file may have been removed already.
        let _ = std::fs::remove_file(&url.address);
    }
}

fn signal_handler_error(error: std::io::Error) -> Fault {
    Fault::State(format!("cannot listen for signals: {error}"))
}

pub(super) fn thread_error(threads: &str, error: &std::io::Error) -> Fault {
    Fault::State(format!(
        "cannot start {threads}: {error}; raise the limit of threads (ulimit -u, or TasksMax=)"
    ))
}

/// Creates the metrics of the API layer.
fn instruments(config: &ServerConfig, registry: Registry, metrics: &Metrics) -> ApiMetrics {
    let metrics = metrics.clone();
    let stalled = Arc::new(move || metrics.stalled());
    let detail = match config.settings.http.extensive_metrics {
        true => MetricsLevel::Extensive,
        false => MetricsLevel::Basic,
    };
    let process = registry.register(platform::process_metrics());
    process.expect("process metrics are registered once");
    let instruments = ApiMetrics::new(registry, detail, stalled);
    let gates = &config.settings.gates;
    let features = FEATURES.map(|gate| FeatureGate {
        enabled: gates.enabled(gate.name),
        ..gate
    });
    instruments.set_build(&config.api.version, &features);
    instruments
}

/// Returns the function that replies to inquiries with the members and the id of the history.
fn directory(handle: Handle) -> MemberListSource {
    Arc::new(move || {
        let request = MemberListRequest::default();
        let response = handle.call(Credentials::MEMBER, Request::MemberList(request));
        let handle = handle.clone();
        Box::pin(async move {
            let Ok(Response::MemberList(list)) = response.await else {
                return None;
            };
            let trailer = Trailer {
                history: handle.gauge(HISTORY_METRIC).await?,
                ..Trailer::default()
            };
            let parts = [list.encode_to_vec(), trailer.encode_to_vec()];
            Some(parts.concat().into())
        })
    })
}

/// Makes the peer ports answer HTTP requests.
fn serve_peer_pages(links: &Links, handle: Handle, takeover: Option<String>) {
    links.set_http_server(Box::new(move |socket| {
        Box::pin(peer::serve(handle.clone(), takeover.clone(), socket))
    }));
}

/// Returns the most important settings for the log.
fn summary(config: &ServerConfig) -> Vec<(&'static str, Value)> {
    let list = |urls: &[Url]| json!(urls.iter().map(Url::to_string).collect::<Vec<_>>());
    let node = &config.node;
    vec![
        ("etcd-version", json!(config::ETCD_VERSION)),
        ("fated-version", json!(config::FATED_VERSION)),
        ("git-sha", json!(config::FATED_COMMIT)),
        ("name", json!(node.name)),
        ("data-dir", json!(config.data_dir)),
        ("wal-dir", json!(config.wal_dir)),
        ("heartbeat-interval", json!(format!("{:?}", node.heartbeat))),
        ("election-timeout", json!(format!("{:?}", node.election))),
        ("snapshot-count", json!(node.snapshot_count)),
        ("snapshot-catchup-entries", json!(node.catchup_entries)),
        ("initial-advertise-peer-urls", list(&config.advertise_peer)),
        ("listen-peer-urls", list(&config.listen_peer)),
        ("advertise-client-urls", list(&config.advertise_client)),
        ("listen-client-urls", list(&config.listen_client)),
        ("initial-cluster", json!(config.initial_cluster)),
        ("initial-cluster-token", json!(redact_token(&config.token))),
        ("quota-backend-bytes", json!(node.quota_bytes)),
        ("max-request-bytes", json!(node.request_bytes_max)),
        ("max-concurrent-streams", json!(config.api.streams_max)),
        (
            "api-threads",
            json!(api_layer::thread_count(&config.settings)),
        ),
        ("pre-vote", json!(node.pre_vote)),
        ("unsafe-no-fsync", json!(!config.fsync)),
    ]
}

async fn bind_peers(config: &ServerConfig, tls: Option<&Tls>) -> Result<Vec<PeerListener>, Fault> {
    let mut listeners = Vec::new();
    for url in &config.listen_peer {
        let bound = bind_url(url, config).await?;
        listeners.push(match (tls.filter(|_| url.is_secure()), bound) {
            (Some(tls), bound) => PeerListener::Tls(tls.listen(bound)),
            (None, BoundSocket::Tcp(listener)) => PeerListener::Tcp(listener),
            (None, BoundSocket::Unix(listener, _)) => PeerListener::Unix(listener),
        });
    }
    Ok(listeners)
}

async fn bind_url(url: &Url, config: &ServerConfig) -> Result<BoundSocket, Fault> {
    let options = ListenOptions {
        reuse_port: config.settings.shared_ports,
    };
    // Beside an own listener on 127.0.0.1, `localhost` stands for its other address.
    let mut own = config.listen_client.iter().chain(&config.listen_peer);
    let mut target = url.clone();
    if let Some(port) = url
        .address
        .strip_prefix("localhost:")
        .filter(|_| url.is_tcp())
        && !options.reuse_port
        && own.any(|other| other.address == format!("127.0.0.1:{port}"))
    {
        target.address = format!("[::1]:{port}");
    }
    let bound = listen::bind(&target, options).await;
    bound.map_err(|error| Fault::State(format!("cannot listen on {url}: {error}")))
}

/// Returns the protocols of the client URLs: all, unless HTTP has its own URLs.
fn traffic(config: &ServerConfig) -> Traffic {
    match config.settings.http.listen.is_empty() {
        true => Traffic::Both,
        false => Traffic::Grpc,
    }
}

/// A client URL with its protocols, for the log.
struct ClientEndpoint {
    address: String,
    traffic: Traffic,
    is_secure: bool,
}

/// Returns all client URLs with their protocols.
fn client_endpoints(config: &ServerConfig) -> Vec<ClientEndpoint> {
    let clients = config.listen_client.iter();
    let clients = clients.map(|url| (url, traffic(config)));
    let http = config.settings.http.listen.iter();
    let http = http.map(|url| (url, Traffic::Http));
    let endpoints = clients.chain(http).map(|(url, traffic)| ClientEndpoint {
        address: url.to_string(),
        traffic,
        is_secure: url.is_secure(),
    });
    endpoints.collect()
}

async fn bind_all_clients(
    config: &ServerConfig,
    tls: Option<&Tls>,
) -> Result<Vec<(ClientListener, Traffic)>, Fault> {
    let http = &config.settings.http;
    let kinds = [
        (&config.listen_client, traffic(config)),
        (&http.listen, Traffic::Http),
        (&http.listen_metrics, Traffic::Metrics),
    ];
    let mut listeners = Vec::new();
    for (urls, traffic) in kinds {
        for endpoint in listen::endpoints(urls) {
            let bound = bind_url(endpoint.url, config).await?;
            let listener = match (tls.filter(|_| endpoint.is_secure), bound) {
                (Some(tls), bound) if endpoint.is_plain => {
                    ClientListener::Tls(tls.listen(bound).allow_plaintext())
                }
                (Some(tls), bound) => ClientListener::Tls(tls.listen(bound)),
                (None, BoundSocket::Tcp(listener)) => ClientListener::Tcp(listener),
                (None, BoundSocket::Unix(listener, path)) => ClientListener::Unix(listener, path),
            };
            listeners.push((listener, traffic));
        }
    }
    Ok(listeners)
}

/// Passes responses of the core to the API layer.
struct ApiResponder {
    handle: Handle,
    log: Log,
    lifecycle: Lifecycle,
    addresses: Vec<ClientEndpoint>,
}

impl ApiResponder {
    fn new(handle: &Handle, lifecycle: Lifecycle, config: &ServerConfig, log: &Log) -> Box<Self> {
        Box::new(Self {
            handle: handle.clone(),
            log: log.clone(),
            lifecycle,
            addresses: client_endpoints(config),
        })
    }
}

impl ClientResponder for ApiResponder {
    fn reply(&self, call: CallId, result: Result<Response, ApiError>) {
        self.handle.reply(call, result);
    }

    fn stream(&self, stream: StreamId, item: StreamItem) {
        self.handle.stream_item(stream, item);
    }

    fn ready(&self) {
        for endpoint in &self.addresses {
            let message = match endpoint.is_secure {
                true => "serving client traffic securely",
                false => "serving client traffic insecurely; this is strongly discouraged!",
            };
            let traffic = match endpoint.traffic {
                Traffic::Both => "grpc+http",
                Traffic::Grpc => "grpc",
                Traffic::Http => "http",
                Traffic::Metrics => "metrics",
            };
            let fields = [
                ("traffic", json!(traffic)),
                ("address", json!(endpoint.address)),
            ];
            self.log.info(message, &fields);
        }
        self.handle.set_ready();
        self.log.info("ready to serve client requests", &[]);
        if let Some(embedder) = &self.lifecycle.embedder {
            return embedder.on_ready();
        }
        // As in etcd, these lines are logged even without a service manager.
        self.log.info("notifying init daemon", &[]);
        match self.lifecycle.supervisor.ready() {
            Ok(()) => {
                let message = "successfully notified init daemon";
                self.log.info(message, &[]);
            }
            Err(error) => {
                let fields = [("error", json!(error.to_string()))];
                let message = "failed to notify systemd for readiness";
                self.log.error(message, &fields);
            }
        }
    }
}
