//! Measures one row on one server, which gives one cell of the comparison.

use std::{
    io::{Seek, SeekFrom, Write},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use crate::{
    access::ServerCertificate,
    beside, big, compaction, leases, many,
    operation::WorkloadState,
    record::{Measurements, rounded},
    results::measurement,
    rows::{Row, RowKind, ServerKind},
    scrape::Scrape,
    server::{Cluster, Launch},
    stolen::CpuTicks,
    workload::{self, Metrics, Workload, WorkloadSpec},
};

/// Number of syncs to measure. Their median is the current latency of the disk.
const SYNCS: usize = 100;
/// Size of each synced write in bytes, equal to the log entry of a single put.
const SYNC_BYTES: usize = 512;
/// Histogram of the steps of fated's core.
const STEP_DURATION: &str = "fated_core_step_duration_seconds";
/// Time for a new member to become idle.
const IDLE: Duration = Duration::from_secs(3);

/// Sizes and durations of the rows.
#[derive(clap::Args, Clone, Debug)]
pub struct RowSizes {
    /// Lowers the defaults of all sizes and of --pairs, and includes the long rows
    #[arg(long)]
    pub small: bool,
    /// Measured seconds of each cell
    #[arg(long, default_value_t = 5.0, default_value_if("small", "true", "2"))]
    pub seconds: f64,
    /// Number of keys of `many` and `many-puts`
    #[arg(
        long,
        default_value_t = 1_000_000,
        default_value_if("small", "true", "100000")
    )]
    pub keys: u64,
    /// Number of pods of `control-plane`
    #[arg(
        long,
        default_value_t = 150_000,
        default_value_if("small", "true", "15000")
    )]
    pub pods: u64,
    /// Number of leases of `lease-held`
    #[arg(
        long,
        default_value_t = 1_000_000,
        default_value_if("small", "true", "100000")
    )]
    pub leases: u64,
    /// Number of leases of `lease-ending`
    #[arg(
        long,
        default_value_t = 50_000,
        default_value_if("small", "true", "10000")
    )]
    pub leases_ending: u64,
    /// TTL of these leases in seconds. Granting all of them must take less
    #[arg(long, default_value_t = 20, default_value_if("small", "true", "4"))]
    pub ending_seconds: i64,
    /// Number of revisions that `compaction` compacts
    #[arg(
        long,
        default_value_t = 1_000_000,
        default_value_if("small", "true", "200000")
    )]
    pub history: u64,
    /// Measured seconds of `steady`
    #[arg(long, default_value_t = 600.0, default_value_if("small", "true", "5"))]
    pub steady_seconds: f64,
    /// Minimum measured seconds of a cell with 20 puts per second
    #[arg(long, default_value_t = 15.0, default_value_if("small", "true", "3"))]
    pub latency_seconds: f64,
    /// Minimum measured seconds of each half of `beside`
    #[arg(long, default_value_t = 15, default_value_if("small", "true", "3"))]
    pub beside_seconds: u64,
    /// Size of the large store of `big`, in megabytes
    #[arg(
        long,
        default_value_t = 10_000,
        default_value_if("small", "true", "200")
    )]
    pub big_mb: u64,
    /// Size of the small store of `big`, in megabytes
    #[arg(long, default_value_t = 100, default_value_if("small", "true", "20"))]
    pub small_mb: u64,
    /// Puts per second of `big`
    #[arg(long, default_value_t = 1000)]
    pub big_rate: u64,
    /// Minimum measured seconds of each half of `big`. Filling the store takes longer
    #[arg(long, default_value_t = 20.0, default_value_if("small", "true", "2"))]
    pub big_seconds: f64,
}

impl RowSizes {
    /// Returns the measured seconds of each half of `big`. In a shorter run, a single stall
    /// determines the 99th percentile.
    pub fn big_phase_seconds(&self) -> f64 {
        self.seconds.max(self.big_seconds)
    }
}

/// Server to measure, with its data directory.
#[derive(Clone)]
pub struct ServerUnderTest {
    pub side: ServerKind,
    pub launch: Launch,
    /// Highest rate of the first server of the pair. `None` for that server.
    pub first_rate: Option<f64>,
}

impl ServerUnderTest {
    /// Starts a cluster with a new data directory.
    pub async fn start(&self, members: usize) -> Result<Cluster, String> {
        self.start_with(members, &[]).await
    }

    /// Starts a cluster with a new data directory and these flags.
    pub async fn start_with(&self, members: usize, flags: &[String]) -> Result<Cluster, String> {
        match self.side {
            ServerKind::Null => Cluster::start_null(&self.launch).await,
            ServerKind::Etcd | ServerKind::Fated | ServerKind::Old => {
                Cluster::start(&self.launch.clone().with_flags(flags), members).await
            }
        }
    }
}

impl Metrics for Cluster {
    fn cpu_seconds(&self) -> Result<f64, String> {
        Cluster::cpu_seconds(self)
    }
}

/// Measures a cell.
pub async fn measure(
    row: &Row,
    subject: &ServerUnderTest,
    sizes: &RowSizes,
) -> Result<Measurements, String> {
    let (started_at, ticks) = (Instant::now(), CpuTicks::now());
    let sync = sync_millis(&subject.launch.directory).map_err(|error| error.to_string())?;
    let delay = row.sync_delay.unwrap_or_default().as_secs_f64() * 1000.0;
    let sync = sync + delay;
    let mut measurements = match &row.kind {
        RowKind::Load(workload, spec) => {
            let spec = WorkloadSpec {
                seconds: seconds(*workload, sizes),
                ..spec.clone()
            };
            load(row, subject, *workload, &spec).await?
        }
        RowKind::Steady => {
            let spec = WorkloadSpec {
                seconds: sizes.steady_seconds,
                ..WorkloadSpec::new(100, 10)
            };
            load(row, subject, Workload::Put, &spec).await?
        }
        RowKind::ControlPlane => control_plane(row, subject, sizes).await?,
        RowKind::Many => many::measure(subject, sizes.keys).await?,
        RowKind::ManyPuts => many::puts(subject, sizes.keys).await?,
        RowKind::LeasesHeld => leases::measure_grants(subject, sizes.leases).await?,
        RowKind::LeasesEnding => leases::measure_expiry(subject, sizes).await?,
        RowKind::Compaction => compaction::measure(subject, sizes).await?,
        RowKind::Beside => {
            let seconds = (sizes.seconds as u64).max(sizes.beside_seconds);
            beside::measurements(&subject.launch, seconds).await?
        }
        RowKind::Big => big::measure(subject, sizes).await?,
        RowKind::Idle => idle(subject).await?,
    };
    measurements.insert("sync_ms".into(), rounded(sync));
    if let Some(p50) = measurements
        .get("p50_ms")
        .and_then(serde_json::Value::as_f64)
    {
        // Without a completed operation, the median is zero.
        if p50 > 0.0 && p50 < delay {
            return Err(format!(
                "a put takes {p50} ms, less than the delay of {delay} ms: the server does not sync \
                 its log with fsync or fdatasync"
            ));
        }
        measurements.insert("p50_less_sync_ms".into(), rounded(p50 - sync));
    }
    measurements.insert("wall_s".into(), rounded(started_at.elapsed().as_secs_f64()));
    let stolen = CpuTicks::now().percent_since(ticks);
    measurements.insert("stolen_percent".into(), rounded(stolen));
    Ok(measurements)
}

async fn load(
    row: &Row,
    subject: &ServerUnderTest,
    workload: Workload,
    spec: &WorkloadSpec,
) -> Result<Measurements, String> {
    let mut subject = subject.clone();
    subject.launch.sync_delay = row.sync_delay;
    let cluster = match row.kind {
        // Ten minutes of puts exceed the default quota.
        RowKind::Steady => subject.start_with(row.members, &[large_quota()]).await?,
        _ => subject.start(row.members).await?,
    };
    let mut measurements = workload::run(workload, spec, &cluster.endpoints(), &cluster).await?;
    measurements.insert("workload".into(), format!("{workload:?}").into());
    measurements.insert("clients".into(), spec.clients.into());
    measurements.insert("connections".into(), spec.connections.into());
    measurements.insert("peak_mib".into(), rounded(cluster.peak_mib()?));
    measurements.insert("disk_mib".into(), rounded(cluster.disk_mib()));
    Ok(measurements)
}

/// Measures the highest rate, and then the latency at half of the first server's highest rate.
async fn control_plane(
    row: &Row,
    subject: &ServerUnderTest,
    sizes: &RowSizes,
) -> Result<Measurements, String> {
    let certificate = ServerCertificate::generate(&subject.launch.directory)?;
    let launch = subject.launch.clone().with_tls(Some(&certificate));
    let cluster = Cluster::start(&launch.with_flags(&[large_quota()]), row.members).await?;
    let mut spec = WorkloadSpec {
        keys: sizes.pods,
        seconds: sizes.seconds,
        ..WorkloadSpec::new(100, 10)
    };
    let conns = workload::connections(&cluster.endpoints(), spec.connections).await?;
    let (load, state) = (Workload::ControlPlane, Arc::new(WorkloadState::new(&spec)));
    workload::write_initial_keys(load, &spec, &state, &conns[0]).await?;
    let mut measurements = workload::run_on(load, &spec, (&conns, &state), &cluster).await?;
    let rate = subject.first_rate.or(measurement(&measurements, "rate"));
    spec.rate = (rate.unwrap_or(0.0) as u64 / 2).max(1);
    let before = Scrape::request(&cluster.members[0].endpoint).await?;
    let half = workload::run_on(load, &spec, (&conns, &state), &cluster).await?;
    let after = Scrape::request(&cluster.members[0].endpoint).await?;
    if let Some(error) = half.get("first_error") {
        return Err(format!("a call at half the rate failed: {error}"));
    }
    let steps = |suffix| after.increase(&before, &format!("{STEP_DURATION}_{suffix}"));
    if let Some((all, short)) = steps("count").zip(steps("bucket{le=\"0.005\"}")) {
        measurements.insert("long_steps".into(), rounded(all - short));
    }
    measurements.insert("half_rate".into(), half["rate"].clone());
    measurements.insert("half_rate_p99_ms".into(), half["p99_ms"].clone());
    measurements.insert("peak_mib".into(), rounded(cluster.peak_mib()?));
    measurements.insert("disk_mib".into(), rounded(cluster.disk_mib()));
    Ok(measurements)
}

/// Returns the measured seconds of a cell.
fn seconds(workload: Workload, sizes: &RowSizes) -> f64 {
    match workload {
        // With few puts, the 99th percentile is the slowest one.
        Workload::WatchLatency => sizes.seconds.max(sizes.latency_seconds),
        _ => sizes.seconds,
    }
}

/// Returns the flag for a quota that is sufficient for all rows.
pub fn large_quota() -> String {
    format!("--quota-backend-bytes={}", 64_u64 << 30)
}

/// Estimates the seconds for one pair of a row that was never measured. Tends to overestimate.
pub fn estimate_seconds(row: &Row, sizes: &RowSizes, cells: usize) -> f64 {
    // The formulas are for the row's own servers.
    let scale = cells as f64 / row.sides().len() as f64;
    let cells = row.sides().len() as f64;
    scale
        * match row.kind {
            RowKind::Load(workload, _) => cells * (seconds(workload, sizes) + 3.0),
            RowKind::ControlPlane => cells * (2.0 * sizes.seconds + sizes.pods as f64 / 10_000.0),
            RowKind::Many => cells * 15.0 + sizes.keys as f64 / 10_000.0,
            RowKind::ManyPuts => sizes.keys as f64 / 10_000.0,
            RowKind::LeasesHeld => sizes.leases as f64 / 10_000.0,
            RowKind::LeasesEnding => sizes.ending_seconds as f64 + 10.0,
            RowKind::Compaction => 2.0 * sizes.seconds + sizes.history as f64 / 20_000.0,
            RowKind::Beside => 2.0 * sizes.seconds.max(sizes.beside_seconds as f64) + 20.0,
            RowKind::Steady => sizes.steady_seconds + 5.0,
            RowKind::Big => 2.0 * sizes.big_phase_seconds() + sizes.big_mb as f64 / 20.0 + 20.0,
            RowKind::Idle => cells * 5.0,
        }
}

async fn idle(subject: &ServerUnderTest) -> Result<Measurements, String> {
    let cluster = subject.start(1).await?;
    sleep(IDLE).await;
    let mut measurements = Measurements::new();
    measurements.insert("disk_mib".into(), rounded(cluster.disk_mib()));
    measurements.insert("peak_mib".into(), rounded(cluster.peak_mib()?));
    Ok(measurements)
}

/// Returns the median time of a small synced write into allocated blocks, in milliseconds.
fn sync_millis(directory: &Path) -> std::io::Result<f64> {
    // Uses an unnamed file, because cells may be measured concurrently.
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&vec![1; SYNCS * SYNC_BYTES])?;
    file.sync_all()?;
    file.seek(SeekFrom::Start(0))?;
    let mut micros = Vec::new();
    for _ in 0..SYNCS {
        let started_at = Instant::now();
        file.write_all(&[2; SYNC_BYTES])?;
        file.sync_data()?;
        micros.push(started_at.elapsed().as_micros());
    }
    micros.sort_unstable();
    Ok(micros[SYNCS / 2] as f64 / 1000.0)
}
