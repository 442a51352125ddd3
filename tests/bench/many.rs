//! Measures a store with many keys: loading, memory, large ranges, snapshots and restarts.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use fated::pb::etcdserverpb::{RangeRequest, SnapshotRequest};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    cells::ServerUnderTest,
    client::{Conn, frame},
    fill, key,
    methods::{PUT, RANGE, RANGE_STREAM, SNAPSHOT, get, put, range},
    record::{Measurements, Recorder, rounded},
    rows::ServerKind,
    server::{Cluster, Member, memory_mib},
    workload::{connections, value},
};

const VALUE_BYTES: usize = 256;
/// Number of keys in a large range.
const RANGE_KEYS: u64 = 100_000;
/// Number of reads of the large range. The median is reported.
const RANGES: usize = 3;
/// Time for a server to become idle before its memory is measured.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// Interval of memory measurements during a range.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
/// Number of clients and connections for single puts.
const CLIENTS: usize = 100;
const CONNECTIONS: usize = 10;
/// Number of puts before a SIGKILL, so that the restart must replay entries.
const LAST_PUTS: u64 = 1000;

/// Loads the keys in transactions and runs all measurements.
pub async fn measure(subject: &ServerUnderTest, keys: u64) -> Result<Measurements, String> {
    let mut cluster = subject.start(1).await?;
    let mut conn = Conn::open(&cluster.members[0].endpoint).await?;
    let mut measurements = Measurements::new();
    let mut note =
        |name: &str, measurement| measurements.insert(name.to_owned(), rounded(measurement));
    let cpu = cluster.cpu_seconds()?;
    let started_at = Instant::now();
    fill::run(&conn, keys, &value(VALUE_BYTES)).await?;
    let seconds = started_at.elapsed().as_secs_f64();
    note("seconds", seconds);
    note("rate", keys as f64 / seconds);
    note(
        "cpu_us_per_op",
        (cluster.cpu_seconds()? - cpu) * 1e6 / keys as f64,
    );
    note("peak_mib", cluster.peak_mib()?);
    sleep(IDLE_TIME).await;
    let member = &cluster.members[0];
    note("loaded_rss_mib", member.memory_mib("VmRSS:")?);
    note("loaded_anon_mib", member.memory_mib("RssAnon:")?);
    note("disk_mib", cluster.disk_mib());
    if subject.side != ServerKind::Etcd {
        let (adds, seconds) = measure_range_stream(&mut conn, member, keys).await?;
        note("range_stream_adds_mib", adds);
        note("range_stream_s", seconds);
    }
    let (adds, mapped, seconds) = measure_range(&mut conn, member, keys).await?;
    note("range_adds_mib", adds);
    note("range_adds_rss_mib", mapped);
    note("range_s", seconds);
    let started_at = Instant::now();
    let bytes = conn.count(&SNAPSHOT, frame(&SnapshotRequest {})).await?;
    let seconds = started_at.elapsed().as_secs_f64();
    note("snapshot_mib", bytes as f64 / f64::from(1 << 20));
    note("snapshot_s", seconds);
    note(
        "snapshot_mib_per_s",
        bytes as f64 / f64::from(1 << 20) / seconds,
    );
    drop(conn);
    note("restart_s", restart(&mut cluster, "TERM", keys).await?);
    sleep(IDLE_TIME).await;
    note(
        "restarted_rss_mib",
        cluster.members[0].memory_mib("VmRSS:")?,
    );
    note(
        "restarted_anon_mib",
        cluster.members[0].memory_mib("RssAnon:")?,
    );
    let mut conn = Conn::open(&cluster.members[0].endpoint).await?;
    for number in 0..LAST_PUTS {
        let request = put(key(number % keys), &value(VALUE_BYTES));
        conn.count(&PUT, frame(&request)).await?;
    }
    note(
        "restart_killed_s",
        restart(&mut cluster, "KILL", keys).await?,
    );
    measurements.insert("errors".into(), 0.into());
    Ok(measurements)
}

/// Stops the member and starts it again. Returns the seconds until its first linearizable read.
/// Fails if keys are missing.
async fn restart(cluster: &mut Cluster, signal: &str, keys: u64) -> Result<f64, String> {
    let member = &mut cluster.members[0];
    member.stop(signal)?;
    let started_at = Instant::now();
    member.spawn()?;
    member.ready().await?;
    let seconds = started_at.elapsed().as_secs_f64();
    let mut conn = Conn::open(&member.endpoint).await?;
    let request = RangeRequest {
        count_only: true,
        ..range("k", "l")
    };
    let found = conn.call(&RANGE, &request).await?.count;
    match u64::try_from(found) == Ok(keys) {
        true => Ok(seconds),
        false => Err(format!("{found} of {keys} keys after {signal}")),
    }
}

fn large_range(keys: u64) -> RangeRequest {
    range(key(0), key(RANGE_KEYS.min(keys)))
}

/// Returns an error if the response is too small for the requested values.
fn check_size(bytes: u64, keys: u64) -> Result<(), String> {
    let bytes_min = RANGE_KEYS.min(keys) * VALUE_BYTES as u64;
    match bytes > bytes_min {
        true => Ok(()),
        false => Err(format!(
            "a range of {bytes} bytes, which is less than its values"
        )),
    }
}

/// Reads a large range. Returns the increase of private memory and of total memory in MiB, and the
/// median time in seconds.
async fn measure_range(
    conn: &mut Conn,
    member: &Member,
    keys: u64,
) -> Result<(f64, f64, f64), String> {
    let mut seconds = Vec::new();
    member.reset_peak_memory()?;
    let before = member.memory_mib("VmRSS:")?;
    let sampler = MemorySampler::start(member.pid())?;
    let mut adds = 0.0;
    let mut mapped = 0.0;
    for number in 0..RANGES {
        let started_at = Instant::now();
        check_size(conn.count(&RANGE, frame(&large_range(keys))).await?, keys)?;
        seconds.push(started_at.elapsed().as_secs_f64());
        // Later ranges reuse the memory of the first one, so only the first one is measured.
        if number == 0 {
            adds = sampler.growth_mib();
            mapped = member.memory_mib("VmHWM:")? - before;
        }
    }
    seconds.sort_by(f64::total_cmp);
    Ok((adds, mapped, seconds[RANGES / 2]))
}

/// Reads a large range with `RangeStream`. Returns the increase of private memory in MiB and the
/// time in seconds.
async fn measure_range_stream(
    conn: &mut Conn,
    member: &Member,
    keys: u64,
) -> Result<(f64, f64), String> {
    let sampler = MemorySampler::start(member.pid())?;
    let started_at = Instant::now();
    check_size(
        conn.count(&RANGE_STREAM, frame(&large_range(keys))).await?,
        keys,
    )?;
    Ok((sampler.growth_mib(), started_at.elapsed().as_secs_f64()))
}

/// Samples the private memory of a process until it is dropped.
struct MemorySampler {
    before: u64,
    /// Highest value so far, in KiB.
    peak: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl MemorySampler {
    fn start(pid: u32) -> Result<Self, String> {
        let sample = move || memory_mib(pid, "RssAnon:").map(|mib| (mib * 1024.0) as u64);
        let before = sample()?;
        let peak = Arc::new(AtomicU64::new(before));
        let stop = Arc::new(AtomicBool::new(false));
        let (seen, ended) = (Arc::clone(&peak), Arc::clone(&stop));
        thread::spawn(move || {
            while !ended.load(Ordering::Relaxed) {
                seen.fetch_max(sample().unwrap_or(0), Ordering::Relaxed);
                thread::sleep(SAMPLE_INTERVAL);
            }
        });
        Ok(Self { before, peak, stop })
    }

    fn growth_mib(&self) -> f64 {
        (self.peak.load(Ordering::Relaxed) - self.before) as f64 / 1024.0
    }
}

impl Drop for MemorySampler {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Loads the keys with single puts.
pub async fn puts(subject: &ServerUnderTest, keys: u64) -> Result<Measurements, String> {
    let cluster = subject.start(1).await?;
    let conns = connections(&cluster.endpoints(), CONNECTIONS).await?;
    let recorder = Arc::new(Recorder::new());
    let next = Arc::new(AtomicU64::new(0));
    let cpu = cluster.cpu_seconds()?;
    let mut clients = JoinSet::new();
    recorder.open();
    for (_, conn) in (0..CLIENTS).zip(conns.iter().cycle()) {
        let (mut conn, next, recorder) = (conn.clone(), Arc::clone(&next), Arc::clone(&recorder));
        clients.spawn(async move {
            let value = value(VALUE_BYTES);
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= keys {
                    return;
                }
                let started_at = Instant::now();
                match conn.count(&PUT, frame(&put(key(number), &value))).await {
                    Ok(_) => recorder.note(started_at),
                    Err(error) => recorder.fail(error),
                }
            }
        });
    }
    while clients.join_next().await.is_some() {}
    recorder.close();
    let cpu = cluster.cpu_seconds()? - cpu;
    let mut measurements = recorder.measurements();
    measurements.insert("cpu_us_per_op".into(), rounded(cpu * 1e6 / keys as f64));
    measurements.insert("peak_mib".into(), rounded(cluster.peak_mib()?));
    measurements.insert("disk_mib".into(), rounded(cluster.disk_mib()));
    let mut conn = conns[0].clone();
    let last = conn.call(&RANGE, &get(key(keys - 1))).await?;
    match last.count {
        1 => Ok(measurements),
        _ => Err("the last key is missing".to_owned()),
    }
}
