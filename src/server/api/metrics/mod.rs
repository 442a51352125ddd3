//! Content of `/metrics`: the metrics of the core, of the host and of the API layer.
//!
//! The host and the API layer share a Prometheus registry. The core returns its metrics on request.
//! If it does not respond, only its metrics are missing. Invariant: each metric name occurs once,
//! even if several parts provide it.
//!
//! Each further API thread counts its calls and watch responses in a registry of its own. The page
//! shows the sums.

mod families;
mod rpc;
mod watch;

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use prometheus::{
    Encoder, IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry, TextEncoder, core::Collector,
    proto::MetricFamily,
};

pub(crate) use self::{
    rpc::{CallMetrics, FastPathMetrics, RpcMetrics},
    watch::WatchMetrics,
};
use super::memory::MemoryGauges;
use fated_core::kernel::metric::Metric;

/// Content type of the Prometheus text format.
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Level of detail of the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum MetricsLevel {
    /// Metrics that cost almost nothing.
    #[default]
    Basic,
    /// Also the duration of each RPC.
    Extensive,
}

/// Returns how long the disk operation that clients currently wait for has been running.
pub type WriteStallProbe = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Called with the address of a disconnected client and the reason sent to it.
pub(crate) type DisconnectCallback = Box<dyn Fn(&str, &str) + Send + Sync>;

/// Metrics of the API layer, and the registry that it shares with the host. Clones share the
/// metrics.
#[derive(Clone)]
pub struct ApiMetrics {
    shared: Arc<MetricsInner>,
    rpcs: RpcMetrics,
    watch: WatchMetrics,
}

struct MetricsInner {
    registry: Registry,
    /// Registry of the first API thread's [`RpcMetrics`], which are most of all series.
    rpc_registry: Registry,
    /// Registries of the API threads after the first.
    thread_registries: Mutex<Vec<Registry>>,
    detail: MetricsLevel,
    stalled: WriteStallProbe,
    health: HealthMetrics,
    build: IntGaugeVec,
    memory: MemoryGauges,
    disconnect_callback: OnceLock<DisconnectCallback>,
}

/// Results of health checks.
#[derive(Clone, Debug)]
pub(crate) struct HealthMetrics {
    /// Number of successful requests to `/health`.
    pub success: IntCounter,
    /// Number of failed requests to `/health`.
    pub failures: IntCounter,
    last: IntGaugeVec,
    checks: IntCounterVec,
}

impl fmt::Debug for ApiMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Instruments").finish_non_exhaustive()
    }
}

impl Default for ApiMetrics {
    /// Creates metrics for an API layer without a host.
    fn default() -> Self {
        Self::new(
            Registry::new(),
            MetricsLevel::Basic,
            Arc::new(|| Duration::ZERO),
        )
    }
}

impl ApiMetrics {
    /// Creates metrics in a registry. A registry accepts only one instance.
    pub fn new(registry: Registry, detail: MetricsLevel, stalled: WriteStallProbe) -> Self {
        let build = IntGaugeVec::new(
            Opts::new("etcd_server_version", "1 for the version of this server."),
            &["server_version"],
        );
        let own_build = Opts::new("fated_build_info", "1 for the version and commit of fated.")
            .const_label("version", crate::config::FATED_VERSION)
            .const_label("commit", crate::config::FATED_COMMIT);
        let own_build = prometheus::IntGauge::with_opts(own_build);
        register(&registry, own_build.expect("valid metric and label names")).set(1);
        let rpc_registry = Registry::new();
        let rpcs = RpcMetrics::new(&rpc_registry, detail);
        let watch = WatchMetrics::new(&registry);
        let gauge = |name: &str, help: &str| {
            let gauge = prometheus::IntGauge::new(name, help);
            register(&registry, gauge.expect("a valid metric name"))
        };
        let memory = MemoryGauges {
            used: gauge(
                "fated_client_memory_bytes",
                "Estimated memory of the streams, watches and buffers of client connections.",
            ),
            limit: gauge(
                "fated_client_memory_limit_bytes",
                "Memory of client connections beyond which the largest one is closed.",
            ),
        };
        let shared = MetricsInner {
            memory,
            thread_registries: Mutex::default(),
            detail,
            health: HealthMetrics::new(&registry),
            build: register(&registry, build.expect("valid metric and label names")),
            registry,
            rpc_registry,
            stalled,
            disconnect_callback: OnceLock::new(),
        };
        Self {
            shared: Arc::new(shared),
            rpcs,
            watch,
        }
    }

    /// Creates the metrics of a further API thread.
    pub(super) fn for_thread(&self) -> Self {
        let registry = Registry::new();
        let metrics = Self {
            shared: Arc::clone(&self.shared),
            rpcs: self.rpcs.for_thread(&registry, self.shared.detail),
            watch: WatchMetrics::new(&registry),
        };
        self.thread_registries().push(registry);
        metrics
    }

    fn thread_registries(&self) -> MutexGuard<'_, Vec<Registry>> {
        let registries = self.shared.thread_registries.lock();
        registries.expect("lock is not poisoned")
    }

    /// Returns the metrics of RPCs on the client port.
    pub(crate) fn rpcs(&self) -> &RpcMetrics {
        &self.rpcs
    }

    /// Returns the metrics of watch streams.
    pub(crate) fn watch(&self) -> &WatchMetrics {
        &self.watch
    }

    /// Returns the metrics of the memory of client connections.
    pub(super) fn memory_gauges(&self) -> MemoryGauges {
        self.shared.memory.clone()
    }

    /// Returns the metrics of health checks.
    pub(crate) fn health(&self) -> &HealthMetrics {
        &self.shared.health
    }

    /// Returns how long the disk operation that clients currently wait for has been running.
    pub(crate) fn stalled(&self) -> Duration {
        (self.shared.stalled)()
    }

    /// Sets the callback for disconnected clients. Only the first call has an effect.
    pub(crate) fn set_disconnect_callback(&self, listener: DisconnectCallback) {
        let _ = self.shared.disconnect_callback.set(listener);
    }

    /// Reports that a client was disconnected.
    pub(crate) fn on_disconnect(&self, client: &str, reason: &str) {
        if let Some(listener) = self.shared.disconnect_callback.get() {
            listener(client, reason);
        }
    }

    /// Sets the metrics for the version and the feature gates.
    pub(crate) fn set_build(&self, version: &str, features: &[FeatureGate]) {
        self.shared.build.with_label_values(&[version]).set(1);
        let options = Opts::new(
            "etcd_server_feature_enabled",
            "1 if the feature gate is enabled, else 0.",
        );
        let gates =
            IntGaugeVec::new(options, &["name", "stage"]).expect("valid metric and label names");
        for FeatureGate {
            name,
            stage,
            enabled: open,
        } in features
        {
            let gate = gates.with_label_values(&[*name, *stage]);
            gate.set(i64::from(*open));
        }
        // Fails if the gates are already registered, which is harmless.
        let _ = self.shared.registry.register(Box::new(gates));
    }

    /// Returns all metrics in text format. `core` contains the current metrics of the core.
    pub(crate) fn text(&self, core: &[Metric]) -> String {
        self.encode(self.shared.rpc_registry.gather(), core)
    }

    /// Like [`Self::text`], but much cheaper, and the series of [`RpcMetrics`] are incomplete.
    pub(crate) fn partial_text(&self, core: &[Metric]) -> String {
        self.encode(Vec::new(), core)
    }

    fn encode(&self, mut families: Vec<MetricFamily>, core: &[Metric]) -> String {
        families.extend(self.shared.registry.gather());
        let threads = self.thread_registries().clone();
        for registry in threads {
            families::add_thread(&mut families, registry.gather());
        }
        families::add_descriptors(&mut families);
        families::add_core(&mut families, core);
        let mut out = Vec::new();
        // Encoding fails only for a family without metrics, and the registry omits those.
        let encoded = TextEncoder::new().encode(&families, &mut out);
        encoded.expect("every family has a metric");
        String::from_utf8(out).expect("the encoder writes text")
    }
}

/// A feature gate of etcd.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FeatureGate {
    /// Name of the gate.
    pub name: &'static str,
    /// Stage: `ALPHA` or `BETA`.
    pub stage: &'static str,
    /// Whether the gate is enabled.
    pub enabled: bool,
}

/// Feature gates of etcd 3.7 with their default values.
pub(crate) const FEATURES: [FeatureGate; 9] = {
    const fn gate(name: &'static str, stage: &'static str, open: bool) -> FeatureGate {
        FeatureGate {
            name,
            stage,
            enabled: open,
        }
    }
    [
        gate("StopGRPCServiceOnDefrag", "ALPHA", false),
        gate("InitialCorruptCheck", "ALPHA", false),
        gate("CompactHashCheck", "ALPHA", false),
        gate("TxnModeWriteWithSharedBuffer", "BETA", true),
        gate("LeaseCheckpoint", "ALPHA", false),
        gate("LeaseCheckpointPersist", "ALPHA", false),
        gate("SetMemberLocalAddr", "ALPHA", false),
        gate("FastLeaseKeepAlive", "BETA", true),
        gate("PriorityRequest", "ALPHA", false),
    ]
};

impl HealthMetrics {
    fn new(registry: &Registry) -> Self {
        let counter = |name, help| {
            let metric = IntCounter::new(name, help);
            register(registry, metric.expect("valid metric name"))
        };
        let last = IntGaugeVec::new(
            Opts::new(
                "etcd_server_healthcheck",
                "1 if the last run of the check succeeded, else 0.",
            ),
            &["type", "name"],
        );
        let checks = IntCounterVec::new(
            Opts::new(
                "etcd_server_healthchecks_total",
                "Health checks by their outcome.",
            ),
            &["type", "name", "status"],
        );
        Self {
            success: counter(
                "etcd_server_health_success",
                "Successful requests to /health.",
            ),
            failures: counter("etcd_server_health_failures", "Failed requests to /health."),
            last: register(registry, last.expect("valid metric and label names")),
            checks: register(registry, checks.expect("valid metric and label names")),
        }
    }

    /// Records the result of a named check.
    pub(crate) fn record_check(&self, page: &str, check: &str, passed: bool) {
        self.last
            .with_label_values(&[page, check])
            .set(i64::from(passed));
        let status = if passed { "success" } else { "error" };
        self.checks.with_label_values(&[page, check, status]).inc();
    }
}

fn register<C: Collector + Clone + 'static>(registry: &Registry, collector: C) -> C {
    let registered = registry.register(Box::new(collector.clone()));
    registered.expect("each metric is registered once");
    collector
}
