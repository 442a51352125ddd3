//! Measures a large number of leases, and leases that expire at the same time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use fated::pb::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, PutRequest,
        WatchCreateRequest, WatchResponse,
    },
    mvccpb::event::EventType,
};
use tokio::{task::JoinSet, time::timeout};

use crate::{
    cells::{RowSizes, ServerUnderTest},
    client::{Conn, frame, text},
    methods::{GRANT, KEEP_ALIVE, LEASES, PUT, WATCH, put, watch},
    record::{Measurements, Recorder, rounded},
    workload::{connections, value},
};

const CLIENTS: usize = 100;
const CONNECTIONS: usize = 10;
/// Longer than any run.
const LONG_TTL: i64 = 24 * 60 * 60;
/// Number of concurrent renewals on a stream.
const CONCURRENT_RENEWALS: usize = 100;
/// Timeout for the expiry of all leases.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(180);

/// Calls `action` with the numbers below `count` from `CLIENTS` concurrent clients.
async fn for_each_concurrently<F, Done>(conns: &[Conn], count: u64, action: F) -> Result<(), String>
where
    F: Fn(Conn, u64) -> Done + Clone + Send + 'static,
    Done: Future<Output = Result<(), String>> + Send,
{
    let next = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for (_, conn) in (0..CLIENTS).zip(conns.iter().cycle()) {
        let (conn, next, action) = (conn.clone(), Arc::clone(&next), action.clone());
        clients.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return Ok::<(), String>(());
                }
                action(conn.clone(), number).await?;
            }
        });
    }
    while let Some(done) = clients.join_next().await {
        done.map_err(text)??;
    }
    Ok(())
}

/// Grants `count` leases and then lists them.
pub async fn measure_grants(subject: &ServerUnderTest, count: u64) -> Result<Measurements, String> {
    let cluster = subject.start(1).await?;
    let conns = connections(&cluster.endpoints(), CONNECTIONS).await?;
    let recorder = Arc::new(Recorder::new());
    let granting = Arc::clone(&recorder);
    let cpu = cluster.cpu_seconds()?;
    recorder.open();
    let granted = for_each_concurrently(&conns, count, move |mut conn, number| {
        let recorder = Arc::clone(&granting);
        async move {
            let started_at = Instant::now();
            let request = LeaseGrantRequest {
                ttl: LONG_TTL,
                id: id(number),
            };
            conn.count(&GRANT, frame(&request)).await?;
            recorder.note(started_at);
            Ok(())
        }
    });
    granted.await?;
    recorder.close();
    let cpu = cluster.cpu_seconds()? - cpu;
    let found = conns[0]
        .clone()
        .call(&LEASES, &LeaseLeasesRequest {})
        .await?;
    let mut measurements = recorder.measurements();
    measurements.insert("cpu_us_per_op".into(), rounded(cpu * 1e6 / count as f64));
    measurements.insert("held".into(), found.leases.len().into());
    let share = found.leases.len() as f64 / count as f64;
    measurements.insert("held_share".into(), rounded(share));
    measurements.insert("peak_mib".into(), rounded(cluster.peak_mib()?));
    measurements.insert("disk_mib".into(), rounded(cluster.disk_mib()));
    Ok(measurements)
}

/// Grants leases with one key each, renews all of them together, and watches the deletion of the
/// keys.
///
/// The expected expiry is computed from the time at which the renewal was sent, so the delay is
/// never underestimated.
pub async fn measure_expiry(
    subject: &ServerUnderTest,
    sizes: &RowSizes,
) -> Result<Measurements, String> {
    let (count, ttl) = (sizes.leases_ending, sizes.ending_seconds);
    let cluster = subject.start(1).await?;
    let conns = connections(&cluster.endpoints(), CONNECTIONS).await?;
    let mut watcher = Conn::open(&cluster.members[0].endpoint).await?;
    let create = watch(WatchCreateRequest {
        key: "e".into(),
        range_end: "f".into(),
        ..WatchCreateRequest::default()
    });
    let mut stream = watcher.stream(&WATCH, frame(&create)).await?;
    stream.next().await?;
    for_each_concurrently(&conns, count, move |conn, number| {
        grant_with_key(conn, number, ttl)
    })
    .await?;
    let started_at = Instant::now();
    let ends = renew_all(&conns, count).await?;
    let renewing = started_at.elapsed();
    let mut late = Vec::new();
    let cpu = cluster.cpu_seconds()?;
    let collect_deletions = async {
        while late.len() < ends.len() {
            let response = stream.next().await?;
            record_revoke_delays(&response, &ends, &mut late);
        }
        Ok::<(), String>(())
    };
    let deleted = timeout(EXPIRY_TIMEOUT, collect_deletions).await;
    deleted.map_err(|_| format!("keys of {count} leases are still there"))??;
    let cpu = cluster.cpu_seconds()? - cpu;
    late.sort_by(f64::total_cmp);
    let mut measurements = Measurements::new();
    let mut note =
        |name: &str, measurement| measurements.insert(name.to_owned(), rounded(measurement));
    note("late_p50_s", late[late.len() / 2]);
    note("late_p99_s", late[late.len() * 99 / 100]);
    note("late_max_s", late[late.len() - 1]);
    note("late_min_s", late[0]);
    note("renewing_s", renewing.as_secs_f64());
    note("cpu_us_per_op", cpu * 1e6 / count as f64);
    note("peak_mib", cluster.peak_mib()?);
    // A lease that expires too early is an error.
    let early = late.iter().filter(|late| **late < 0.0).count();
    measurements.insert("errors".into(), early.into());
    Ok(measurements)
}

/// Returns the lease id for a number.
fn id(number: u64) -> i64 {
    i64::try_from(number).expect("few") + 1
}

/// Grants a lease and attaches a key to it.
async fn grant_with_key(mut conn: Conn, number: u64, ttl: i64) -> Result<(), String> {
    let query = LeaseGrantRequest {
        ttl,
        id: id(number),
    };
    conn.count(&GRANT, frame(&query)).await?;
    let request = PutRequest {
        lease: id(number),
        ..put(format!("e{number:07}"), &value(8))
    };
    conn.count(&PUT, frame(&request)).await.map(|_| ())
}

/// Renews all leases as fast as possible. Returns the expected expiry of each.
async fn renew_all(conns: &[Conn], count: u64) -> Result<Vec<Instant>, String> {
    let mut streams = JoinSet::new();
    for (first, conn) in (0..).zip(conns.iter().cloned()) {
        let own: Vec<u64> = (first..count).step_by(conns.len()).collect();
        streams.spawn(renew(conn, own));
    }
    let mut ends = vec![Instant::now(); usize::try_from(count).expect("few")];
    while let Some(done) = streams.join_next().await {
        for (number, end) in done.map_err(text)?? {
            ends[usize::try_from(number).expect("few")] = end;
        }
    }
    Ok(ends)
}

/// Renews leases over one stream, in batches of `CONCURRENT_RENEWALS`.
async fn renew(mut conn: Conn, own: Vec<u64>) -> Result<Vec<(u64, Instant)>, String> {
    let request = |number| LeaseKeepAliveRequest { id: id(number) };
    let mut ends = Vec::new();
    let Some(first) = own.first() else {
        return Ok(ends);
    };
    let mut stream = conn.stream(&KEEP_ALIVE, frame(&request(*first))).await?;
    stream.next().await?;
    for together in own.chunks(CONCURRENT_RENEWALS) {
        let sent = Instant::now();
        for number in together {
            stream.send(&request(*number))?;
        }
        for number in together {
            let ttl = u64::try_from(stream.next().await?.ttl).unwrap_or(0);
            if ttl == 0 {
                return Err("a lease ended before it was renewed".to_owned());
            }
            ends.push((*number, sent + Duration::from_secs(ttl)));
        }
    }
    Ok(ends)
}

/// Records the delay in seconds of each deleted key.
fn record_revoke_delays(response: &WatchResponse, ends: &[Instant], late: &mut Vec<f64>) {
    let now = Instant::now();
    let deleted = response
        .events
        .iter()
        .filter(|event| event.r#type() == EventType::Delete);
    for event in deleted {
        let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
        let number = std::str::from_utf8(key)
            .ok()
            .and_then(|key| key.get(1..)?.parse().ok());
        if let Some(end) = number.and_then(|number: usize| ends.get(number)) {
            let early = end.saturating_duration_since(now).as_secs_f64();
            late.push(now.saturating_duration_since(*end).as_secs_f64() - early);
        }
    }
}
