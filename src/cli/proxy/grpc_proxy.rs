//! `fated grpc-proxy start`: its flags, startup and shutdown.

use std::{sync::Arc, time::Duration};

use clap::Args;
use fated_client::{ClientOptions, Dialer};
use fated_core::{
    kernel::{Fault, limits},
    reactor,
};
use fated_net::{ListenOptions, TcpListener};
use fated_platform as platform;
use fated_proxy::{Proxy, ProxySettings};
use fated_server::{
    api::{
        ApiLimits, Handle,
        drain::relay_signal,
        login::TokenStore,
        metrics::{ApiMetrics, MetricsLevel},
        serve::{ClientListener, ClientService, Traffic},
    },
    config::ETCD_VERSION,
    host::{events, log::Log, signal, supervisor::Supervisor, thread_limit},
};
use fated_tls::{BoundSocket, Tls};
use prometheus::Registry;
use serde_json::json;
use tokio::{
    sync::{mpsc::unbounded_channel, watch},
    task::JoinSet,
};

use super::{
    endpoints, gateway,
    host::ProxyHost,
    listener_tls::ListenerTlsFlags,
    probe::probe_members,
    registration,
    upstream::{MemberPool, Upstream},
};
use crate::{
    failure::Failure,
    flags::{TlsFileFlags, client_options, connection_timeout, duration, size_limit},
};

/// Starts the proxy
#[derive(Args, Debug)]
pub(super) struct GrpcProxyFlags {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// Another address for metrics and health
    #[arg(long, default_value = "")]
    metrics_addr: String,
    /// Client addresses of the members
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Interval for reading the members' addresses from the cluster; 0 for never
    #[arg(long, default_value = "0s", value_parser = duration)]
    endpoints_auto_sync_interval: Duration,
    /// Domain whose DNS records name the members
    #[arg(long, default_value = "")]
    discovery_srv: String,
    /// Suffix of the service name in those records
    #[arg(long, default_value = "")]
    discovery_srv_name: String,
    /// Has no effect: members without TLS from DNS records are always accepted
    #[arg(long)]
    insecure_discovery: bool,
    /// Certificate to present to members; it must not have a common name
    #[arg(long, default_value = "")]
    cert: String,
    /// Key of that certificate
    #[arg(long, default_value = "")]
    key: String,
    /// CA certificates that verify members
    #[arg(long, default_value = "")]
    cacert: String,
    /// Do not check the certificates of members; for tests only
    #[arg(long)]
    insecure_skip_tls_verify: bool,
    #[command(flatten)]
    tls: ListenerTlsFlags,
    /// Directory for generated certificates
    #[arg(long, default_value = "default.proxy", value_parser = crate::flags::local_path)]
    data_dir: String,
    /// Prefix of all keys that the proxy reads and writes at the members
    #[arg(long, default_value = "")]
    namespace: String,
    /// Address that member lists show to clients; the members' own if empty
    #[arg(long, default_value = "127.0.0.1:23790")]
    advertise_client_url: String,
    /// Prefix of the keys under which proxies register to find each other
    #[arg(long, default_value = "")]
    resolver_prefix: String,
    /// Seconds until the registration of a stopped proxy expires
    #[arg(long, default_value = "0", allow_negative_numbers = true)]
    resolver_ttl: i64,
    /// Never answer a serializable read from an older state than an earlier read
    #[arg(long)]
    experimental_serializable_ordering: bool,
    /// Not supported
    #[arg(long, default_value = "")]
    experimental_leasing_prefix: String,
    /// Has no effect: --debug logs errors
    #[arg(long)]
    experimental_enable_grpc_logging: bool,
    /// Has no effect: there is no Go runtime to profile
    #[arg(long)]
    enable_pprof: bool,
    /// Longest request in bytes; 0 means 2 MiB
    #[arg(long, default_value = "0")]
    max_send_bytes: i64,
    /// Longest response of a member in bytes; 0 means no limit
    #[arg(long, default_value = "2147483647")]
    max_recv_bytes: i64,
    /// Interval of probes on an idle connection to a member; 0 means 10 seconds
    #[arg(long, default_value = "0s", value_parser = duration)]
    dial_keepalive_time: Duration,
    /// Timeout of such a probe; 0 means 20 seconds
    #[arg(long, default_value = "20s", value_parser = connection_timeout)]
    dial_keepalive_timeout: Duration,
    /// Has no effect: connections without requests are not probed
    #[arg(long)]
    permit_without_stream: bool,
    /// Minimum interval between pings of a client; more frequent pings close its connection
    #[arg(long, default_value = "5s", value_parser = duration)]
    grpc_keepalive_min_time: Duration,
    /// Interval of pings to idle clients; 0 for never
    #[arg(long, default_value = "2h0m0s", value_parser = duration)]
    grpc_keepalive_interval: Duration,
    /// Timeout of such a ping; 0 means 20 seconds
    #[arg(long, default_value = "20s", value_parser = connection_timeout)]
    grpc_keepalive_timeout: Duration,
    /// Maximum number of concurrent calls on a client connection; 0 means no limit
    #[arg(long, default_value = "4294967295")]
    max_concurrent_streams: u32,
    /// Log at level debug
    #[arg(long)]
    pub debug: bool,
}

impl GrpcProxyFlags {
    /// Runs the proxy until a signal stops it.
    pub fn run(&self, log: &Log, supervisor: &Supervisor) -> Result<Fault, String> {
        self.check()?;
        let (domain, service) = (&self.discovery_srv, &self.discovery_srv_name);
        let found = endpoints(domain, service, &self.endpoints, log)?;
        let found: Vec<String> = found.into_iter().map(|target| target.url).collect();
        let options = self
            .client_options(&found)
            .map_err(|failure| failure.reason())?;
        let dialer = Dialer::new(&options).map_err(|error| error.to_string())?;
        dialer.forbid_common_name();
        let tls = self.tls.open(&self.listen_addr, &self.data_dir, log)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| format!("cannot start the runtime: {error}"))?;
        runtime.block_on(self.serve(options, dialer, tls, log, supervisor))
    }

    /// Rejects flags that contradict each other.
    fn check(&self) -> Result<(), String> {
        if self.listen_addr.is_empty() {
            return Err("--listen-addr is empty; give host:port".to_owned());
        }
        let (prefix, ttl) = (&self.resolver_prefix, self.resolver_ttl);
        if !prefix.is_empty() && ttl < 1 {
            return Err(format!("invalid resolver-ttl {ttl}"));
        }
        if prefix.is_empty() && ttl > 0 {
            return Err(format!("invalid resolver-prefix {prefix:?}"));
        }
        if !prefix.is_empty() && self.advertise_client_url.is_empty() {
            return Err("invalid advertise-client-url \"\"".to_owned());
        }
        if !self.experimental_leasing_prefix.is_empty() {
            return Err(
                "--experimental-leasing-prefix is not supported: start without it, and every \
                 linearizable read is forwarded to a member"
                    .to_owned(),
            );
        }
        match self.cert.is_empty() {
            true => Ok(()),
            false => fated_tls::check_no_common_name(self.cert.as_ref()),
        }
    }

    /// Returns the options for connections to members.
    fn client_options(&self, endpoints: &[String]) -> Result<ClientOptions, Failure> {
        let files = TlsFileFlags {
            cert: &self.cert,
            key: &self.key,
            cacert: &self.cacert,
        };
        let mut options = client_options(endpoints, &files)?;
        options.tls.insecure_skip_verify = self.insecure_skip_tls_verify;
        options.response_bytes_max = size_limit(self.max_recv_bytes).unwrap_or(usize::MAX);
        options.keepalive_interval = self.dial_keepalive_time;
        options.keepalive_timeout = self.dial_keepalive_timeout;
        Ok(options)
    }

    fn settings(&self, endpoints: Vec<String>) -> ProxySettings {
        let url = &self.advertise_client_url;
        let (prefix, ttl) = (&self.resolver_prefix, self.resolver_ttl);
        let interval = self.endpoints_auto_sync_interval;
        ProxySettings {
            endpoints,
            sync_interval: (!interval.is_zero()).then_some(interval),
            namespace: self.namespace.clone().into(),
            advertised: (!url.is_empty()).then(|| registration::member(url)),
            registration: (!prefix.is_empty()).then(|| registration::record(prefix, url, ttl)),
            ordered: self.experimental_serializable_ordering,
        }
    }

    fn limits(&self) -> ApiLimits {
        let interval = self.grpc_keepalive_interval;
        ApiLimits {
            // The API layer adds `REQUEST_OVERHEAD_BYTES`. `MemberPool` has the exact limit.
            request_bytes_max: size_limit(self.max_send_bytes)
                .map_or(limits::REQUEST_BYTES_MAX, |bytes| {
                    bytes.min(i32::MAX as usize)
                }),
            // Members enforce their own limit.
            txn_ops_max: usize::MAX,
            streams_max: match self.max_concurrent_streams {
                0 => u32::MAX,
                count => count,
            },
            keepalive_min_time: self.grpc_keepalive_min_time,
            keepalive_interval: (!interval.is_zero()).then_some(interval),
            keepalive_timeout: self.grpc_keepalive_timeout,
            version: ETCD_VERSION.to_owned(),
            ..ApiLimits::default()
        }
    }

    async fn serve(
        &self,
        options: ClientOptions,
        dialer: Dialer,
        tls: Option<Tls>,
        log: &Log,
        supervisor: &Supervisor,
    ) -> Result<Fault, String> {
        let found = options.endpoints.clone();
        let listeners = self.listen(tls.as_ref()).await?;
        let (queue, signals) = (events(), events());
        thread_limit::keep_pool_thread();
        signal::listen(signals.0, log.clone(), supervisor.clone())
            .map_err(|error| format!("cannot listen for signals: {error}"))?;
        let registry = Registry::new();
        let process = registry.register(platform::process_metrics());
        process.expect("the registry is empty");
        let instruments =
            ApiMetrics::new(registry, MetricsLevel::Basic, Arc::new(|| Duration::ZERO));
        let handle = Handle::with_metrics(queue.0.clone(), self.limits(), instruments);
        handle.limit_client_memory(0);
        log.report_disconnects(&handle);
        let tokens = Arc::new(TokenStore::default());
        handle.logins().set_token_store(Arc::clone(&tokens));
        let (response_sender, responses) = unbounded_channel();
        let members = MemberPool::new(dialer, options, tokens, response_sender.clone());
        let members = members.with_request_limit(size_limit(self.max_send_bytes));
        let members = Arc::new(members.with_namespace(!self.namespace.is_empty()));
        for endpoint in &found {
            members.add(endpoint)?;
        }
        handle.set_upstream(Arc::clone(&members) as _);
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(relay_signal(signals.1, handle.clone(), stop.clone()));
        let service = ClientService::new(handle.clone());
        let mut servers = JoinSet::new();
        for (listener, traffic) in listeners {
            servers.spawn(
                service
                    .with_traffic(traffic)
                    .serve(listener, stopped.clone()),
            );
        }
        let fields = [
            ("address", json!(self.listen_addr)),
            ("endpoints", json!(found)),
        ];
        log.info("started gRPC proxy", &fields);
        tokio::spawn(probe_members(Arc::clone(&members), response_sender.clone()));
        let upstream = Upstream::new(members, response_sender);
        let mut host = ProxyHost::new(
            (queue.1, responses),
            upstream,
            handle.clone(),
            log.clone(),
            supervisor.clone(),
        );
        let mut proxy = Proxy::new(self.settings(found), gateway::seed()?);
        let fault = reactor::run(&mut proxy, &mut host).await;
        supervisor.stopping();
        handle.close();
        drop(stopped);
        stop.send_replace(true);
        let drain = async {
            while servers.join_next().await.is_some() {}
            drop(service);
            stop.closed().await;
        };
        handle.drain().flush(drain).await;
        Ok(fault)
    }

    async fn listen(&self, tls: Option<&Tls>) -> Result<Vec<(ClientListener, Traffic)>, String> {
        let mut listeners = Vec::new();
        let addresses = [
            (&self.listen_addr, Traffic::Both),
            (&self.metrics_addr, Traffic::Metrics),
        ];
        for (address, traffic) in addresses {
            if address.is_empty() {
                continue;
            }
            let (bare, is_plain) = match address.split_once("://") {
                Some((scheme, _)) if tls.is_none() && scheme.ends_with(['s', 'S']) => {
                    return Err(format!(
                        "cannot listen on TLS for {address}: KeyFile and CertFile are not \
                         presented; set --cert-file and --key-file"
                    ));
                }
                Some((scheme, rest)) => (rest, scheme == "http"),
                None => (&address[..], false),
            };
            let bound = TcpListener::bind(bare, ListenOptions::default()).await;
            let bound = bound.map_err(|error| format!("cannot listen on {address}: {error}"))?;
            let listener = match tls.filter(|_| !is_plain) {
                Some(tls) => ClientListener::Tls(tls.listen(BoundSocket::Tcp(bound))),
                None => ClientListener::Tcp(bound),
            };
            listeners.push((listener, traffic));
        }
        Ok(listeners)
    }
}
