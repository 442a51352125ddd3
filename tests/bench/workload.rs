//! Workloads and their measurement.
//!
//! A *client* sends a request, waits for the response and sends the next one, or sends each request
//! at its scheduled time if a rate is set. If the client was still busy at the scheduled time, the
//! latency counts from that time, so a stall affects every operation that was due during it.
//! Rounding of timers to full milliseconds is not counted.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use tokio::{
    task::JoinSet,
    time::{sleep, sleep_until, timeout},
};

use crate::{
    client::Conn,
    control_plane, fill, kubernetes,
    operation::{Client, WorkloadState},
    record::{Measurements, Recorder, rounded},
    server::cpu_seconds,
    stolen, watching,
};

/// Timeout for the clients to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Operation that the clients repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Workload {
    /// Puts of random keys
    Put,
    /// Linearizable ranges of one random key
    Range,
    /// Serializable ranges of one random key
    RangeSerializable,
    /// One linearizable range on a new connection each
    Connect,
    /// Ranges of 1,000 keys with a random start
    RangeMany,
    /// Transactions of ten puts
    TxnPut,
    /// Transactions, alternating between a range of 100 keys and a put
    TxnMixed,
    /// Compare-and-swap of the client's own key in one request
    Cas,
    /// Read and compare-and-swap of one of 1,000 shared keys, repeated until it succeeds
    Stm,
    /// Nine linearizable ranges of one key to one put
    Mixed,
    /// Kubernetes-like mix: limited lists, updates by mod revision, reads, prefix watches, node
    /// leases
    Kubernetes,
    /// Recorded mix of the API servers of Kubernetes, with `--keys` pods
    ControlPlane,
    /// Lease grants, each followed by ten keep-alives
    Lease,
    /// Watchers of one key on ten streams. Each event counts as an operation
    Watch,
    /// One stream with one watch for each key. Each event counts as an operation
    WatchMany,
    /// Like `watch`, with 20 puts per second
    WatchLatency,
    /// Serializable ranges while other clients open watches with a past start revision
    WatchGet,
}

/// Parameters of a workload.
#[derive(Args, Clone, Debug)]
pub struct WorkloadSpec {
    /// Number of clients
    #[arg(long, default_value_t = 100)]
    pub clients: usize,
    /// Number of connections that they share
    #[arg(long, default_value_t = 10)]
    pub connections: usize,
    /// Total operations per second. 0 means no limit
    #[arg(long, default_value_t = 0)]
    pub rate: u64,
    /// Number of keys
    #[arg(long, default_value_t = 100_000)]
    pub keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    /// Number of watchers
    #[arg(long, default_value_t = 1000)]
    pub watchers: usize,
    /// Measured seconds
    #[arg(long, default_value_t = 5.0)]
    pub seconds: f64,
    /// Seconds of warm-up
    #[arg(long, default_value_t = 1.0)]
    pub warm_up: f64,
}

impl WorkloadSpec {
    /// Creates a specification with default values.
    pub fn new(clients: usize, connections: usize) -> Self {
        Self {
            clients,
            connections,
            rate: 0,
            keys: 100_000,
            value_bytes: 256,
            watchers: 1000,
            seconds: 5.0,
            warm_up: 1.0,
        }
    }
}

/// Metrics of the server that are read at the start and the end of the measurement.
pub trait Metrics {
    /// Returns the CPU time so far, in seconds.
    fn cpu_seconds(&self) -> Result<f64, String>;
}

/// Used if the server has no accessible process.
impl Metrics for () {
    fn cpu_seconds(&self) -> Result<f64, String> {
        Ok(0.0)
    }
}

/// Returns a value that compresses poorly.
pub fn value(bytes: usize) -> Bytes {
    let letter = |number| b'a' + u8::try_from(scramble(number) % 26).expect("a letter");
    (0..bytes as u64).map(letter).collect()
}

/// Returns numbers that are the same in every run and have no pattern that the server could
/// exploit.
pub fn scramble(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Opens `count` connections, distributed over the endpoints.
pub async fn connections(endpoints: &[String], count: usize) -> Result<Vec<Conn>, String> {
    let mut conns = Vec::new();
    for endpoint in endpoints.iter().cycle().take(count.max(1)) {
        conns.push(Conn::open(endpoint).await?);
    }
    Ok(conns)
}

/// Writes the keys that the workload reads, runs it and returns its measurements.
pub async fn run(
    workload: Workload,
    spec: &WorkloadSpec,
    endpoints: &[String],
    metrics: &impl Metrics,
) -> Result<Measurements, String> {
    let conns = connections(endpoints, spec.connections).await?;
    let state = Arc::new(WorkloadState::new(spec));
    write_initial_keys(workload, spec, &state, &conns[0]).await?;
    run_on(workload, spec, (&conns, &state), metrics).await
}

/// Runs a workload whose keys are written, and returns its measurements.
pub async fn run_on(
    workload: Workload,
    spec: &WorkloadSpec,
    (conns, state): (&[Conn], &Arc<WorkloadState>),
    metrics: &impl Metrics,
) -> Result<Measurements, String> {
    let recorder = Arc::new(Recorder::new());
    // Dropping a `JoinSet` aborts its tasks.
    let mut clients = JoinSet::new();
    let background = match workload {
        Workload::Kubernetes => kubernetes::background(conns, &recorder).await?,
        Workload::ControlPlane => control_plane::background(conns, &recorder).await?,
        _ if watching::has_own_writers(workload) => {
            watching::start(workload, spec, conns, &recorder).await?
        }
        _ => JoinSet::new(),
    };
    if !watching::has_own_writers(workload) {
        start_on(&mut clients, workload, spec, (conns, state), &recorder);
    }
    let measurements = measure_interval(spec, &recorder, metrics).await?;
    // Waits for open requests, so that the next phase starts with an idle server.
    let drain = async { while clients.join_next().await.is_some() {} };
    let drained = timeout(DRAIN_TIMEOUT, drain).await;
    drop(background);
    drained.map_err(|_| "clients wait for answers that do not come".to_owned())?;
    Ok(measurements)
}

/// Writes the keys that the workload reads.
pub async fn write_initial_keys(
    workload: Workload,
    spec: &WorkloadSpec,
    state: &WorkloadState,
    conn: &Conn,
) -> Result<(), String> {
    match workload {
        Workload::Range
        | Workload::RangeSerializable
        | Workload::RangeMany
        | Workload::TxnMixed
        | Workload::Mixed => fill::run(conn, spec.keys, &value(spec.value_bytes)).await?,
        Workload::Kubernetes => kubernetes::fill(conn).await?,
        Workload::ControlPlane => state.cluster.fill(conn).await?,
        Workload::Put
        | Workload::Connect
        | Workload::TxnPut
        | Workload::Cas
        | Workload::Stm
        | Workload::Lease
        | Workload::Watch
        | Workload::WatchMany
        | Workload::WatchLatency
        | Workload::WatchGet => {}
    }
    Ok(())
}

/// Starts the clients.
pub fn start(
    tasks: &mut JoinSet<()>,
    workload: Workload,
    spec: &WorkloadSpec,
    conns: &[Conn],
    recorder: &Arc<Recorder>,
) {
    let state = Arc::new(WorkloadState::new(spec));
    start_on(tasks, workload, spec, (conns, &state), recorder);
}

fn start_on(
    tasks: &mut JoinSet<()>,
    workload: Workload,
    spec: &WorkloadSpec,
    (conns, state): (&[Conn], &Arc<WorkloadState>),
    recorder: &Arc<Recorder>,
) {
    let started_at = Instant::now();
    for (number, conn) in (0..spec.clients).zip(conns.iter().cycle()) {
        let client = Client::new(workload, number as u64, conn.clone(), Arc::clone(state));
        let pace = (spec.rate > 0).then(|| RateSchedule {
            started_at,
            gap: Duration::from_secs_f64(spec.clients as f64 / spec.rate as f64),
            next: number as f64 / spec.clients as f64,
        });
        tasks.spawn(run_client(client, pace, Arc::clone(recorder)));
    }
}

/// Waits for the warm-up and the measured time, and returns the measurements.
pub async fn measure_interval(
    spec: &WorkloadSpec,
    recorder: &Recorder,
    metrics: &impl Metrics,
) -> Result<Measurements, String> {
    sleep(Duration::from_secs_f64(spec.warm_up)).await;
    let own = own_cpu();
    let before = metrics.cpu_seconds()?;
    recorder.open();
    let stolen = stolen::by_second(spec.seconds).await;
    recorder.close();
    let cpu = metrics.cpu_seconds()? - before;
    let mut measurements = recorder.measurements();
    if let Some((worst, seconds)) = recorder.worst_whole_second(&stolen) {
        measurements.insert("worst_whole_second".into(), rounded(worst));
        measurements.insert("whole_seconds".into(), seconds.into());
    }
    let stolen: Vec<_> = stolen.into_iter().map(rounded).collect();
    measurements.insert("stolen_by_second".into(), stolen.into());
    let done = recorder.done().max(1) as f64;
    measurements.insert("cpu_s".into(), rounded(cpu));
    measurements.insert("cpu_us_per_op".into(), rounded(cpu * 1e6 / done));
    measurements.insert(
        "load_cpu_us_per_op".into(),
        rounded((own_cpu() - own) * 1e6 / done),
    );
    Ok(measurements)
}

/// Returns the CPU time of this process in seconds.
fn own_cpu() -> f64 {
    cpu_seconds(std::process::id()).unwrap_or(0.0)
}

/// Schedule of a client with a fixed rate.
struct RateSchedule {
    started_at: Instant,
    gap: Duration,
    /// Time of the next request, in multiples of `gap`.
    next: f64,
}

impl RateSchedule {
    /// Waits for the scheduled time. Returns the start time for the latency.
    async fn due(&mut self) -> Instant {
        let due = self.started_at + self.gap.mul_f64(self.next);
        self.next += 1.0;
        if Instant::now() >= due {
            return due;
        }
        sleep_until(due.into()).await;
        Instant::now()
    }
}

/// Runs a client without a rate limit until the record is closed.
pub async fn run_unpaced(client: Client, recorder: Arc<Recorder>) {
    run_client(client, None, recorder).await;
}

/// Runs a client until the record is closed.
async fn run_client(mut client: Client, mut pace: Option<RateSchedule>, recorder: Arc<Recorder>) {
    while !recorder.is_closed() {
        let started_at = match &mut pace {
            Some(pace) => pace.due().await,
            None => Instant::now(),
        };
        match client.run_operation().await {
            Ok(()) => recorder.note(started_at),
            Err(error) => {
                recorder.fail(error);
                sleep(Duration::from_millis(10)).await;
            }
        }
    }
}
