//! `check`: measures the write performance of a cluster, and how much memory its data takes.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::{Args, Subcommand};
use fated_client::{Client, Login};
use fated_platform::SIGNAL_COPY_TIME;
use fated_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use indicatif::ProgressBar;
use tokio::{
    sync::{Mutex as AsyncMutex, mpsc},
    task::JoinHandle,
    time::{MissedTickBehavior, interval, timeout},
};

use super::{CommandContext, metrics::MetricsPage, print::print_line, range::with_prefix};
use crate::{failure::Failure, go, progress, signals::termination_signal};

const PERF_TIME: Duration = Duration::from_secs(60);
const PERF_KEY_BYTES: usize = 256;
const PERF_VALUE_BYTES: usize = 1024;
const SCALE_KEY_BYTES: usize = 512;
const SCALE_VALUE_BYTES: usize = 512;
/// Longest duration of a request, and largest standard deviation, in seconds. The check fails above
/// these.
const SLOWEST_MAX: f64 = 0.5;
const DEVIATION_MAX: f64 = 0.1;
/// Part of the requested write rate that the cluster has to reach.
const RATE_MIN: f64 = 0.9;
const MEMORY_METRIC: &str = "process_resident_memory_bytes";
const CLEANUP_TIME: Duration = Duration::from_secs(30);
/// Exit code after a signal. Shells report it for SIGINT.
const INTERRUPTED_CODE: u8 = 130;

/// commands for checking properties of the etcd cluster
#[derive(Subcommand, Clone, Debug)]
pub enum Check {
    /// Check the performance of the etcd cluster
    Perf {
        #[command(flatten)]
        load: LoadFlags,
        /// The prefix for writing the performance check's keys.
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
    },
    /// Check the memory usage of holding data for different workloads on a given server endpoint.
    Datascale {
        #[command(flatten)]
        load: LoadFlags,
        /// The prefix for writing the datascale check's keys.
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
    },
}

#[derive(Args, Clone, Debug)]
pub struct LoadFlags {
    /// Accepted workloads: s(small), m(medium), l(large), xl(xLarge)
    #[arg(long, default_value = "s")]
    load: String,
    /// Compact storage with last revision after test is finished.
    #[arg(long)]
    auto_compact: bool,
    /// Defragment storage after test is finished.
    #[arg(long)]
    auto_defrag: bool,
}

impl LoadFlags {
    /// Returns the entry of `models` that `--load` selects. The smallest load comes first.
    fn select_model<T: Copy>(&self, models: [T; 4]) -> Result<T, Failure> {
        let names = [
            ["s", "small"],
            ["m", "medium"],
            ["l", "large"],
            ["xl", "xLarge"],
        ];
        let found = names.iter().position(|names| names.contains(&&*self.load));
        found.map(|at| models[at]).ok_or_else(|| {
            let text = format!("unknown load option {}", self.load);
            Failure::feature(text).with_advice("--load is s, m, l or xl")
        })
    }
}

/// Results of many puts.
#[derive(Default)]
struct PutStatistics {
    seconds: Vec<f64>,
    errors: BTreeMap<String, usize>,
    total: Duration,
}

impl Check {
    pub(super) async fn run(self, context: &CommandContext) -> Result<(), Failure> {
        match self {
            Self::Perf { load, prefix } => perf(context, &load, &prefix).await,
            Self::Datascale { load, prefix } => datascale(context, &load, &prefix).await,
        }
    }
}

/// Opens several connections, like separate programs. Returns an error if the prefix contains keys.
async fn clients(
    context: &CommandContext,
    login: &Login,
    number: usize,
    prefix: &str,
) -> Result<Vec<Client>, Failure> {
    let mut clients = Vec::with_capacity(number);
    for _ in 0..number {
        // The delays of up to 1,000 probes would add up to minutes.
        clients.push(context.global.connect_without_probe(login).await?);
    }
    let (key, range_end) = with_prefix(Bytes::copy_from_slice(prefix.as_bytes()));
    let request = RangeRequest {
        key,
        range_end,
        limit: 1,
        ..Default::default()
    };
    let found = clients[0].call(request).await?;
    if found.kvs.is_empty() {
        return Ok(clients);
    }
    let printed_value = go::quoted(prefix.as_bytes());
    let text = format!(
        "prefix {printed_value} has keys. Delete with 'etcdctl del --prefix {prefix}' first"
    );
    Err(Failure::input(text))
}

/// Returns a prefix below the given one, so that the cleanup deletes no key of another client.
fn run_prefix(prefix: &str) -> String {
    format!("{prefix}{:08x}/", getrandom::u32().unwrap_or_default())
}

/// Returns a random key with this prefix.
fn key(prefix: &str, bytes: usize) -> Bytes {
    let mut random = [0; 16];
    // Without random numbers, all keys are equal. The measured rate remains valid.
    let _ = getrandom::fill(&mut random);
    let name: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{prefix}{name:0<bytes$}").into()
}

/// Sends each request from the channel with the next free client.
async fn send(
    clients: &[Client],
    requests: mpsc::Receiver<PutRequest>,
    bar: &ProgressBar,
) -> PutStatistics {
    let requests = Arc::new(AsyncMutex::new(requests));
    let statistics = Arc::new(Mutex::new(PutStatistics::default()));
    let start = Instant::now();
    let mut workers = tokio::task::JoinSet::new();
    for client in clients {
        let (client, requests) = (client.clone(), Arc::clone(&requests));
        let (statistics, bar) = (Arc::clone(&statistics), bar.clone());
        workers.spawn(async move {
            loop {
                let Some(request) = requests.lock().await.recv().await else {
                    return;
                };
                let start = Instant::now();
                let response = client.call(request).await;
                let seconds = start.elapsed().as_secs_f64();
                let mut statistics = statistics.lock().unwrap_or_else(PoisonError::into_inner);
                match response {
                    Ok(_) => statistics.seconds.push(seconds),
                    Err(status) => {
                        *statistics
                            .errors
                            .entry(crate::failure::status_text(&status))
                            .or_default() += 1;
                    }
                }
                bar.inc(1);
            }
        });
    }
    workers.join_all().await;
    let mut statistics =
        std::mem::take(&mut *statistics.lock().unwrap_or_else(PoisonError::into_inner));
    statistics.total = start.elapsed();
    statistics
}

/// Runs a part of a check until a signal arrives.
async fn until_signal<T>(part: impl Future<Output = T>) -> Result<T, Failure> {
    tokio::select! {
        biased;
        () = termination_signal() => {
            // A copy of the signal would end the cleanup.
            tokio::time::sleep(SIGNAL_COPY_TIME).await;
            Err(Failure::silent(INTERRUPTED_CODE))
        }
        result = part => Ok(result),
    }
}

/// Sends the puts that `source` generates. Deletes their keys and fails if a signal arrives.
async fn write_keys(
    clients: &[Client],
    (source, requests): (JoinHandle<()>, mpsc::Receiver<PutRequest>),
    count: u64,
    (prefix, load): (&str, &LoadFlags),
) -> Result<PutStatistics, Failure> {
    let bar = progress::count("writing", Some(count));
    let mut sending = pin!(send(clients, requests, &bar));
    let result = until_signal(&mut sending).await;
    source.abort();
    bar.finish_and_clear();
    if result.is_err() {
        // A running put could otherwise be applied after the deletion.
        let _ = until_signal(timeout(CLEANUP_TIME, sending)).await?;
        until_signal(attempt_cleanup(&clients[0], prefix, load)).await??;
    }
    result
}

async fn perf(context: &CommandContext, load: &LoadFlags, prefix: &str) -> Result<(), Failure> {
    let (rate, number) = load.select_model([(150, 50), (1000, 200), (8000, 500), (15000, 1000)])?;
    let login = context.global.login()?;
    let clients = clients(context, &login, number, prefix).await?;
    let prefix = &run_prefix(prefix);
    let (sender, requests) = mpsc::channel(number);
    let key_prefix = prefix.to_owned();
    let source = tokio::spawn(async move {
        let value = Bytes::from(vec![0; PERF_VALUE_BYTES]);
        let mut ticker = interval(Duration::from_secs(1) / rate);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let generator = timeout(PERF_TIME, async {
            loop {
                ticker.tick().await;
                let request = PutRequest {
                    key: key(&key_prefix, PERF_KEY_BYTES),
                    value: value.clone(),
                    ..Default::default()
                };
                if sender.send(request).await.is_err() {
                    return;
                }
            }
        });
        let _ = generator.await; // the time of the check is over
    });
    let count = u64::from(rate) * PERF_TIME.as_secs();
    let statistics = write_keys(&clients, (source, requests), count, (prefix, load)).await?;
    until_signal(attempt_cleanup(&clients[0], prefix, load)).await??;
    if load.auto_defrag {
        until_signal(defragment(context, &login)).await??;
    }
    print_verdict(&statistics, f64::from(rate))
}

/// Prints the results. Returns an error if the cluster is too slow.
fn print_verdict(statistics: &PutStatistics, target_rate: f64) -> Result<(), Failure> {
    let count = statistics.seconds.len().max(1) as f64;
    let rate = statistics.seconds.len() as f64 / statistics.total.as_secs_f64();
    let average = statistics.seconds.iter().sum::<f64>() / count;
    let squares = statistics
        .seconds
        .iter()
        .map(|seconds| (seconds - average).powi(2));
    let deviation = (squares.sum::<f64>() / count).sqrt();
    let slowest = statistics.seconds.iter().copied().fold(0.0, f64::max);
    let mut passed = print_put_errors(statistics)?;
    let mut line = |is_within_limit: bool, pass_text: String, fail_text: String| {
        passed &= is_within_limit;
        print_line(if is_within_limit {
            &pass_text
        } else {
            &fail_text
        })
    };
    let printed_value = rate as u64 + 1;
    line(
        rate / target_rate > RATE_MIN,
        format!("PASS: Throughput is {printed_value} writes/s"),
        format!("FAIL: Throughput too low: {printed_value} writes/s"),
    )?;
    line(
        slowest <= SLOWEST_MAX,
        format!("PASS: Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    )?;
    line(
        deviation <= DEVIATION_MAX,
        format!("PASS: Stddev is {deviation:.6}s"),
        format!("Stddev too high: {deviation:.6}s"),
    )?;
    print_line(if passed { "PASS" } else { "FAIL" })?;
    if passed {
        Ok(())
    } else {
        Err(Failure::silent(1))
    }
}

/// Prints the errors of the puts. Returns true if there were none.
fn print_put_errors(statistics: &PutStatistics) -> Result<bool, Failure> {
    if statistics.errors.is_empty() {
        return Ok(true);
    }
    print_line("FAIL: too many errors")?;
    for (error, number) in &statistics.errors {
        print_line(&format!("FAIL: ERROR({error}) -> {number}"))?;
    }
    Ok(false)
}

/// Cleans up after a signal or `check perf`. As in `etcdctl`, a failed deletion is only printed.
async fn attempt_cleanup(client: &Client, prefix: &str, load: &LoadFlags) -> Result<(), Failure> {
    match delete_test_keys(client, prefix).await {
        Ok(revision) => auto_compact(client, revision, load).await,
        Err(failure) => print_line(&format!(
            "FAIL: Cleanup failed during key deletion: ERROR({})",
            failure.reason()
        )),
    }
}

/// Returns the revision of the deletion.
async fn delete_test_keys(client: &Client, prefix: &str) -> Result<i64, Failure> {
    let (key, range_end) = with_prefix(Bytes::copy_from_slice(prefix.as_bytes()));
    let request = DeleteRangeRequest {
        key,
        range_end,
        ..Default::default()
    };
    match timeout(CLEANUP_TIME, client.call(request)).await {
        Ok(Ok(deleted)) => Ok(deleted.header.map_or(0, |header| header.revision)),
        Ok(Err(status)) => Err(Failure::error(crate::failure::status_text(&status))),
        Err(_) => Err(Failure::error("context deadline exceeded")),
    }
}

async fn auto_compact(client: &Client, revision: i64, load: &LoadFlags) -> Result<(), Failure> {
    if load.auto_compact {
        print_line(&format!("Compacting with revision {revision}"))?;
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        client.call(request).await?;
        print_line(&format!("Compacted with revision {revision}"))?;
    }
    Ok(())
}

async fn defragment(context: &CommandContext, login: &Login) -> Result<(), Failure> {
    for endpoint in &context.global.endpoints {
        let printed_value = go::quoted(endpoint.as_bytes());
        print_line(&format!("Defragmenting {printed_value}"))?;
        let client = context.global.connect_endpoint(endpoint, login).await?;
        client.call(DefragmentRequest {}).await?;
        print_line(&format!("Defragmented {printed_value}"))?;
    }
    Ok(())
}

async fn datascale(
    context: &CommandContext,
    load: &LoadFlags,
    prefix: &str,
) -> Result<(), Failure> {
    let models = [
        (10_000, 50),
        (100_000, 200),
        (1_000_000, 500),
        (3_000_000, 1000),
    ];
    let (limit, number) = load.select_model(models)?;
    let login = context.global.login()?;
    let clients = clients(context, &login, number, prefix).await?;
    let prefix = &run_prefix(prefix);
    let measure = async |when: &str| match memory(&clients[0]).await {
        Ok(bytes) => Ok(bytes),
        Err(reason) => {
            print_line(&reason)?;
            print_line(&format!(
                "FAIL: Could not read {MEMORY_METRIC} {when} the put operations."
            ))?;
            Err(Failure::silent(1))
        }
    };
    let before = measure("before").await?;
    print_line(&format!(
        "Start data scale check for work load [{limit} key-value pairs, {} bytes per key-value, \
         {number} concurrent clients].",
        SCALE_KEY_BYTES + SCALE_VALUE_BYTES
    ))?;
    let (sender, requests) = mpsc::channel(number);
    let key_prefix = prefix.to_owned();
    let source = tokio::spawn(async move {
        let value = Bytes::from(vec![0; SCALE_VALUE_BYTES]);
        for _ in 0..limit {
            let request = PutRequest {
                key: key(&key_prefix, SCALE_KEY_BYTES),
                value: value.clone(),
                ..Default::default()
            };
            if sender.send(request).await.is_err() {
                return;
            }
        }
    });
    let statistics = write_keys(&clients, (source, requests), limit, (prefix, load)).await?;
    // The keys are also deleted if the measurement fails.
    let after = until_signal(measure("after")).await;
    let revision = until_signal(delete_test_keys(&clients[0], prefix)).await??;
    let after = after??;
    until_signal(auto_compact(&clients[0], revision, load)).await??;
    if load.auto_defrag {
        until_signal(defragment(context, &login)).await??;
    }
    if !print_put_errors(&statistics)? {
        return Err(Failure::silent(1));
    }
    let used = (after - before) / (1024.0 * 1024.0);
    print_line(&format!(
        "PASS: Approximate system memory used : {used:.2} MB."
    ))
}

/// Returns the resident memory of the server in bytes, from its metrics.
async fn memory(client: &Client) -> Result<f64, String> {
    let page = MetricsPage::fetch(client).await?;
    let value = page
        .value(MEMORY_METRIC)
        .ok_or_else(|| format!("could not find: {MEMORY_METRIC}"))?;
    value.map_err(|error| format!("parse error: {error}"))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use fated_client::ClientOptions;

    use super::*;

    /// Goal: a failed deletion is an error, except for `check perf`. Method: the request exceeds
    /// the size limit of the client.
    #[tokio::test]
    async fn a_failed_deletion_is_an_error() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let client = Client::connect_lazy(&ClientOptions::new([endpoint])).unwrap();
        let prefix = "p".repeat(2 << 20);
        let deleted = delete_test_keys(&client, &prefix).await;
        assert!(deleted.is_err_and(|failure| failure.code == 1));
        let load = LoadFlags {
            load: String::new(),
            auto_compact: true,
            auto_defrag: false,
        };
        assert!(attempt_cleanup(&client, &prefix, &load).await.is_ok());
    }
}
