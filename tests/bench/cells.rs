//! Measures one row on one server, which gives one cell of the comparison.

use std::{
    io::{Seek, SeekFrom, Write},
    path::Path,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use crate::{
    beside, big, compaction, leases, many,
    record::{Measurements, rounded},
    rows::{Row, RowKind, ServerKind},
    server::Cluster,
    stolen::CpuTicks,
    workload::{self, Metrics, Workload, WorkloadSpec},
};

/// Number of syncs to measure. Their median is the current latency of the disk.
const SYNCS: usize = 100;
/// Size of each synced write in bytes, equal to the log entry of a single put.
const SYNC_BYTES: usize = 512;
/// Time for a new member to become idle.
const IDLE: Duration = Duration::from_secs(3);
/// Minimum duration of a phase with a load, in seconds.
const BESIDE_SECONDS: u64 = 15;

/// Sizes and durations of the rows.
#[derive(clap::Args, Clone, Debug)]
pub struct RowSizes {
    /// Measured seconds of each cell
    #[arg(long, default_value_t = 5.0)]
    pub seconds: f64,
    /// Number of keys of `many` and `many-puts`
    #[arg(long, default_value_t = 1_000_000)]
    pub keys: u64,
    /// Number of leases of `lease-held`
    #[arg(long, default_value_t = 1_000_000)]
    pub leases: u64,
    /// Number of leases of `lease-ending`
    #[arg(long, default_value_t = 50_000)]
    pub leases_ending: u64,
    /// TTL of these leases in seconds. Granting all of them must take less
    #[arg(long, default_value_t = 20)]
    pub ending_seconds: i64,
    /// Number of revisions that `compaction` compacts
    #[arg(long, default_value_t = 1_000_000)]
    pub history: u64,
    /// Measured seconds of `steady`
    #[arg(long, default_value_t = 600.0)]
    pub steady_seconds: f64,
    /// Minimum measured seconds of a cell with 20 puts per second
    #[arg(long, default_value_t = 15.0)]
    pub latency_seconds: f64,
    /// Size of the large store of `big`, in megabytes
    #[arg(long, default_value_t = 10_000)]
    pub big_mb: u64,
    /// Size of the small store of `big`, in megabytes
    #[arg(long, default_value_t = 100)]
    pub small_mb: u64,
    /// Puts per second of `big`
    #[arg(long, default_value_t = 1000)]
    pub big_rate: u64,
    /// Minimum measured seconds of each half of `big`. Filling the store takes longer
    #[arg(long, default_value_t = 20.0)]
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
pub struct ServerUnderTest<'a> {
    pub side: ServerKind,
    pub binary: &'a Path,
    pub directory: &'a Path,
}

impl ServerUnderTest<'_> {
    /// Starts a cluster with a new data directory.
    pub async fn start(&self, members: usize) -> Result<Cluster, String> {
        self.start_with(members, &[]).await
    }

    /// Starts a cluster with a new data directory and these flags.
    pub async fn start_with(&self, members: usize, flags: &[String]) -> Result<Cluster, String> {
        match self.side {
            ServerKind::Null => Cluster::start_null(self.directory).await,
            ServerKind::Etcd | ServerKind::Fated => {
                Cluster::start(self.binary, self.directory, members, flags).await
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
    subject: &ServerUnderTest<'_>,
    sizes: &RowSizes,
) -> Result<Measurements, String> {
    let (started_at, ticks) = (Instant::now(), CpuTicks::now());
    let sync = sync_millis(subject.directory).map_err(|error| error.to_string())?;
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
        RowKind::Many => many::measure(subject, sizes.keys).await?,
        RowKind::ManyPuts => many::puts(subject, sizes.keys).await?,
        RowKind::LeasesHeld => leases::measure_grants(subject, sizes.leases).await?,
        RowKind::LeasesEnding => leases::measure_expiry(subject, sizes).await?,
        RowKind::Compaction => compaction::measure(subject, sizes).await?,
        RowKind::Beside => {
            let seconds = (sizes.seconds as u64).max(BESIDE_SECONDS);
            beside::measurements(subject.binary, subject.directory, seconds).await?
        }
        RowKind::Big => big::measure(subject, sizes).await?,
        RowKind::Idle => idle(subject).await?,
    };
    measurements.insert("sync_ms".into(), rounded(sync));
    if let Some(p50) = measurements
        .get("p50_ms")
        .and_then(serde_json::Value::as_f64)
    {
        measurements.insert("p50_less_sync_ms".into(), rounded(p50 - sync));
    }
    measurements.insert("wall_s".into(), rounded(started_at.elapsed().as_secs_f64()));
    let stolen = CpuTicks::now().percent_since(ticks);
    measurements.insert("stolen_percent".into(), rounded(stolen));
    Ok(measurements)
}

async fn load(
    row: &Row,
    subject: &ServerUnderTest<'_>,
    workload: Workload,
    spec: &WorkloadSpec,
) -> Result<Measurements, String> {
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
pub fn estimate_seconds(row: &Row, sizes: &RowSizes) -> f64 {
    let cells = row.sides().len() as f64;
    match row.kind {
        RowKind::Load(workload, _) => cells * (seconds(workload, sizes) + 3.0),
        RowKind::Many => cells * 15.0 + sizes.keys as f64 / 10_000.0,
        RowKind::ManyPuts => sizes.keys as f64 / 10_000.0,
        RowKind::LeasesHeld => sizes.leases as f64 / 10_000.0,
        RowKind::LeasesEnding => sizes.ending_seconds as f64 + 10.0,
        RowKind::Compaction => 2.0 * sizes.seconds + sizes.history as f64 / 20_000.0,
        RowKind::Beside => 2.0 * sizes.seconds.max(BESIDE_SECONDS as f64) + 20.0,
        RowKind::Steady => sizes.steady_seconds + 5.0,
        RowKind::Big => 2.0 * sizes.big_phase_seconds() + sizes.big_mb as f64 / 20.0 + 20.0,
        RowKind::Idle => cells * 5.0,
    }
}

async fn idle(subject: &ServerUnderTest<'_>) -> Result<Measurements, String> {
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
