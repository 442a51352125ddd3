//! Benchmark of the core without gRPC: one node with its log, its LMDB store and its I/O queues.
//!
//! Requests are function calls like those of the API layer. Each response triggers the next
//! request, so the number in flight is constant. The core thread runs the event loop and the node,
//! creates requests and counts responses. The threads of the I/O queues write and sync the log,
//! create segments and commit the store. `taskset -c 0` runs all threads on one core. Invariant: a
//! failed response ends the run with its error.

mod responder;
mod usage;

use std::{path::PathBuf, sync::Arc, time::Duration};

use clap::{Args as Flags, ValueEnum};
use fated_core::{
    kernel::{Fault, effect::LogLevel},
    reactor,
};
use fated_server::{
    config::{ServerConfig, args::Args, security::LoadedTls},
    host::{
        TokioHost, events,
        links::{LinkIdentity, Links},
        log::{Log, LogFormat, LogOutput},
        metrics::Metrics,
    },
    startup::boot,
};
use prometheus::Registry;
use tempfile::TempDir;

use self::responder::{CoreMeasurements, Responder};

#[derive(Flags)]
pub struct Options {
    /// Operation to run
    #[arg(long, value_enum, default_value_t = Operation::Put)]
    op: Operation,
    /// Number of requests in flight
    #[arg(long, default_value_t = 100)]
    in_flight: u64,
    /// Number of keys. All are written once before the measurement
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Measured seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Directory for the data
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    directory: PathBuf,
    /// Flag for the server
    #[arg(long = "server-flag", allow_hyphen_values = true)]
    flags: Vec<String>,
}

/// Operation to run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Operation {
    /// Durable puts
    Put,
    /// Linearizable reads of one key
    Range,
    /// Serializable reads of one key
    Serializable,
    /// Linearizable reads of 1,000 keys
    RangeKeys,
    /// Transactions, alternating between a range of 100 keys and a put
    TxnMixed,
}

impl Operation {
    fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Range => "range",
            Self::Serializable => "serializable",
            Self::RangeKeys => "range-keys",
            Self::TxnMixed => "txn-mixed",
        }
    }
}

/// Parameters of a run.
#[derive(Clone, Copy)]
struct CorePlan {
    op: Operation,
    in_flight: u64,
    keys: u64,
    value_bytes: usize,
    duration: Duration,
}

/// Runs the benchmark and prints the result as one line of JSON.
pub async fn run(options: &Options) -> Result<(), String> {
    let plan = CorePlan {
        op: options.op,
        in_flight: options.in_flight.max(1),
        keys: options.keys.max(1),
        value_bytes: options.value_bytes,
        duration: Duration::from_secs(options.seconds),
    };
    let home = TempDir::new_in(&options.directory).map_err(|error| error.to_string())?;
    let log = home.path().join("log").display().to_string();
    let data = format!("--data-dir={}", home.path().join("data").display());
    let arguments = [data].into_iter().chain(options.flags.iter().cloned());
    let args = Args::parse(arguments, []).map_err(|stop| format!("{stop:?}"))?;
    let config = ServerConfig::from_args(&args)?;
    let outputs = [LogOutput::File(log)];
    let log = Log::open(LogLevel::Warn, LogFormat::Json, &outputs);
    let log = log.map_err(|error| error.to_string())?;
    let registry = Registry::new();
    let measurements = drive(&config, &log, &registry, plan).await?;
    println!("{}", measurements.line(plan, &registry));
    Ok(())
}

async fn drive(
    config: &ServerConfig,
    log: &Log,
    registry: &Registry,
    plan: CorePlan,
) -> Result<CoreMeasurements, String> {
    let metrics = Metrics::new(registry);
    let fault_text = |fault: Fault| fault.to_string();
    let mut booted =
        boot::boot(config, &LoadedTls::default(), None, log, &metrics).map_err(fault_text)?;
    let queue = events();
    let identity = LinkIdentity {
        cluster: booted.config.cluster,
        member: booted.config.member,
        timeout: booted.config.election,
        source: None,
    };
    let no_op = Arc::new(|| Box::pin(async { None }) as _);
    let links = Links::open(
        identity,
        None,
        Vec::new(),
        queue.0.clone(),
        no_op,
        log.clone(),
        metrics.clone(),
    );
    let (responder, outcome) = Responder::new(plan, queue.0.clone());
    let host = TokioHost::new(
        queue,
        booted.io_queues,
        links,
        Box::new(responder),
        log.clone(),
        &metrics,
    );
    let mut host = host.map_err(|error| error.to_string())?;
    match reactor::run(&mut booted.node, &mut host).await {
        Fault::Stopped => outcome.take(),
        fault => Err(fault.to_string()),
    }
}
