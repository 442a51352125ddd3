//! Measures the latency of puts next to large ranges and watchers that do not read.
//!
//! The load runs in a separate process, so that its work is not counted as the server's. On a
//! machine with few cores it still competes with the server. Each server is measured alone first
//! and then with the load.

use std::{path::PathBuf, process::Stdio, time::Duration};

use clap::{Args, Parser};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};
use tonic::transport::Channel;

use crate::{
    client::{Conn, text},
    fill, flood,
    puts::{self, Latencies, PutPlan},
    record::{Measurements, rounded},
    server::{Cluster, Launch, Member, connect},
    workload::value,
};

#[derive(Args)]
pub struct Options {
    /// Binary of a server. Can be repeated to measure several servers in turn
    #[arg(long, required = true)]
    server: Vec<PathBuf>,
    /// Flag for every server. Can be repeated
    #[arg(long, allow_hyphen_values = true)]
    server_flag: Vec<String>,
    /// Directory for the data of the servers
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    directory: PathBuf,
    /// Number of keys to write before the measurement
    #[arg(long, default_value_t = 200_000)]
    keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Puts per second
    #[arg(long, default_value_t = 500)]
    rate: u64,
    /// Number of connections for puts
    #[arg(long, default_value_t = 10)]
    connections: usize,
    /// Duration of each phase in seconds
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Seconds of puts before each phase that are not counted, until the flow-control windows of
    /// the watchers that do not read are full
    #[arg(long, default_value_t = 3)]
    warm_up: u64,
    /// Niceness of the load process, which keeps it from delaying puts on a shared core
    #[arg(long, default_value_t = 0)]
    nice: u8,
    #[command(flatten)]
    flood: flood::Options,
}

/// Result of one phase of one server.
struct PhaseResult {
    latencies: Latencies,
    peak_mib: f64,
    /// Processor time of the server, in seconds.
    cpu_seconds: f64,
}

const COLUMNS: [&str; 10] = [
    "server",
    "phase",
    "puts",
    "failed",
    "p50 ms",
    "p99 ms",
    "p99.9 ms",
    "longest ms",
    "VmHWM MiB",
    "server CPU",
];

/// Measures each server and prints a table.
pub async fn run(options: &Options) -> Result<(), String> {
    println!("| {} |", COLUMNS.join(" | "));
    println!("|{}", " --- |".repeat(COLUMNS.len()));
    for server in 0..options.server.len() {
        measure(options, server).await?;
    }
    Ok(())
}

async fn measure(options: &Options, at: usize) -> Result<(), String> {
    let binary = &options.server[at];
    let name = binary.file_name().unwrap_or_default().to_string_lossy();
    let launch = Launch::new(binary, &options.directory).with_flags(&options.server_flag);
    let (idle, beside, message) = phases(options, &launch).await?;
    print_phase(&name, "single", options, &idle);
    print_phase(&name, "beside", options, &beside);
    let ratio = beside.latencies.millis(0.99) / idle.latencies.millis(0.99);
    println!();
    println!("{name}: p99 beside the load is {ratio:.2} times p99 alone; the load: {message}");
    println!();
    Ok(())
}

/// Runs both phases of a server. Returns their results and the summary of the load process.
async fn phases(
    options: &Options,
    launch: &Launch,
) -> Result<(PhaseResult, PhaseResult, String), String> {
    let cluster = Cluster::start(launch, 1).await?;
    let server = &cluster.members[0];
    let mut channels = Vec::new();
    for _ in 0..options.connections.max(1) {
        channels.push(connect(&server.endpoint).await?);
    }
    let conn = Conn::open(&server.endpoint).await?;
    fill::run(&conn, options.keys, &value(options.value_bytes)).await?;
    // Waits until the server has finished the background work caused by filling.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let idle = phase(options, server, &channels).await?;
    let mut load = LoadProcess::start(options, &server.endpoint).await?;
    let beside = phase(options, server, &channels).await?;
    Ok((idle, beside, load.end().await?))
}

/// Returns the measurements of a server with the default load.
pub async fn measurements(launch: &Launch, seconds: u64) -> Result<Measurements, String> {
    /// Creates the options from the command-line defaults.
    #[derive(clap::Parser)]
    struct Defaults {
        #[command(flatten)]
        options: Options,
    }
    let defaults = Defaults::try_parse_from(["beside", "--server", "-"]).map_err(text)?;
    let options = Options {
        seconds,
        ..defaults.options
    };
    let (idle, beside, _) = phases(&options, launch).await?;
    let mut measurements = Measurements::new();
    let mut note =
        |name: &str, measurement| measurements.insert(name.to_owned(), rounded(measurement));
    note("alone_p50_ms", idle.latencies.millis(0.5));
    note("alone_p99_ms", idle.latencies.millis(0.99));
    note("p50_ms", beside.latencies.millis(0.5));
    note("p99_ms", beside.latencies.millis(0.99));
    note(
        "p99_ratio",
        beside.latencies.millis(0.99) / idle.latencies.millis(0.99),
    );
    note("alone_peak_mib", idle.peak_mib);
    note("peak_mib", beside.peak_mib);
    measurements.insert(
        "errors".into(),
        (idle.latencies.failed + beside.latencies.failed).into(),
    );
    Ok(measurements)
}

fn print_phase(name: &str, phase: &str, options: &Options, seen: &PhaseResult) {
    let latencies = &seen.latencies;
    println!(
        "| {name} | {phase} | {} | {} | {:.2} | {:.2} | {:.2} | {:.2} | {:.0} | {:.0}% |",
        latencies.count(),
        latencies.failed,
        latencies.millis(0.5),
        latencies.millis(0.99),
        latencies.millis(0.999),
        latencies.longest(),
        seen.peak_mib,
        100.0 * seen.cpu_seconds / options.seconds.max(1) as f64,
    );
}

async fn phase(
    options: &Options,
    server: &Member,
    channels: &[Channel],
) -> Result<PhaseResult, String> {
    server.reset_peak_memory()?;
    let plan_for = |seconds| PutPlan {
        per_second: options.rate,
        duration: Duration::from_secs(seconds),
        keys: options.keys.max(1),
        value_bytes: options.value_bytes,
    };
    puts::run(channels, plan_for(options.warm_up)).await;
    let plan = plan_for(options.seconds);
    let before = server.cpu_seconds()?;
    let latencies = puts::run(channels, plan).await;
    Ok(PhaseResult {
        latencies,
        peak_mib: server.memory_mib("VmHWM:")?,
        cpu_seconds: server.cpu_seconds()? - before,
    })
}

/// The process that generates the load.
struct LoadProcess {
    child: Child,
    input: Option<ChildStdin>,
    output: Lines<BufReader<ChildStdout>>,
}

impl LoadProcess {
    /// Starts the process and waits until its watchers are created.
    async fn start(options: &Options, endpoint: &str) -> Result<Self, String> {
        let this = std::env::current_exe().map_err(|error| error.to_string())?;
        let flood = &options.flood;
        let mut command = Command::new("nice");
        command
            .arg(format!("--adjustment={}", options.nice))
            .arg(this)
            .args(["flood", "--endpoint", endpoint])
            .arg(format!("--ranges={}", flood.ranges))
            .arg(format!("--range-keys={}", flood.range_keys))
            .arg(format!("--watchers={}", flood.watchers))
            .arg(format!("--watches-on-one={}", flood.watches_on_one))
            .arg(format!("--watch-connections={}", flood.watch_connections))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let child = command.spawn();
        let mut child = child.map_err(|error| format!("cannot start the load: {error}"))?;
        let input = child.stdin.take();
        let output = child.stdout.take().ok_or("the load has no output")?;
        let output = BufReader::new(output).lines();
        let mut load = Self {
            child,
            input,
            output,
        };
        match load.line().await?.as_str() {
            "ready" => Ok(load),
            other => Err(format!("unexpected output of the load process: {other}")),
        }
    }

    async fn line(&mut self) -> Result<String, String> {
        let line = self.output.next_line().await;
        let line = line.map_err(|error| error.to_string())?;
        line.ok_or_else(|| "the load ended".to_owned())
    }

    /// Stops the process and returns its summary.
    async fn end(&mut self) -> Result<String, String> {
        drop(self.input.take());
        let message = self.line().await?;
        // The summary is complete, so open requests can be dropped.
        let _ = self.child.kill().await;
        Ok(message)
    }
}
