//! Measures how the rate of a server grows with its cores, and computes it for more cores than the
//! machine has.
//!
//! The server is confined to the first CPUs and the load to the others. Each measurement records
//! the processor time per call of every thread, from which `model` computes the limits. Invariant:
//! the output marks every rate that was not measured as computed.

mod cpus;
mod model;
mod report;
mod usage;

use std::{num::NonZeroUsize, path::PathBuf, time::Duration};

use clap::Args;
use tokio::time::sleep;

use self::usage::{CallCost, UsageSample};
use crate::{
    access::ServerCertificate,
    cells::large_quota,
    generator::{Generator, LoadPlan},
    rows::ServerKind,
    server::{Cluster, Launch},
    workload::Workload,
};

/// Number of keys of reads and puts. Writing them takes a fraction of a second.
const KEYS: u64 = 10_000;

#[derive(Args)]
pub struct Options {
    /// Binary of fated
    #[arg(long)]
    fated: PathBuf,
    /// Binary of etcd
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Flag for fated. Can be repeated
    #[arg(long, allow_hyphen_values = true)]
    fated_flag: Vec<String>,
    /// Numbers of cores to measure. By default those of 1,2,4,8,12 that leave cores for the load
    #[arg(long, value_delimiter = ',')]
    cores: Vec<NonZeroUsize>,
    /// Loads to measure
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_value = "range,put,kubernetes,control-plane")]
    load: Vec<ScalingLoad>,
    /// Number of clients for each core of the server
    #[arg(long, default_value_t = 100)]
    clients_per_core: usize,
    /// Number of pods of the load `control-plane`, which always uses TLS
    #[arg(long, default_value_t = 150_000)]
    pods: u64,
    /// Measured seconds of each run
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Seconds of warm-up before each run
    #[arg(long, default_value_t = 1.0)]
    warm_up: f64,
    /// Directory for the data of the servers
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    directory: PathBuf,
}

/// Load whose scaling is measured.
#[derive(Clone, Copy, clap::ValueEnum)]
enum ScalingLoad {
    Range,
    Put,
    Kubernetes,
    ControlPlane,
}

/// Measurements of one load, with or without TLS.
struct Series {
    label: String,
    /// In ascending order of the cores.
    points: Vec<Point>,
}

/// Measurement of one server with one number of cores.
struct Point {
    server: ServerKind,
    cores: usize,
    /// Whether the load ran on the CPUs of the server, because the machine has no others.
    shares_cpus: bool,
    load_threads: usize,
    cost: CallCost,
}

/// Measures all loads and prints the tables.
pub async fn run(options: &Options) -> Result<(), String> {
    print!("{}", measure(options).await?);
    Ok(())
}

/// Measures all loads and returns the tables.
pub async fn measure(options: &Options) -> Result<String, String> {
    let cpus = cpus::allowed()?;
    let counts = cpus::counts_to_measure(&options.cores, cpus.len())?;
    let certificate = ServerCertificate::generate(&options.directory)?;
    let flags = [large_quota()];
    let fated = Launch::new(&options.fated, &options.directory).with_flags(&flags);
    let mut servers = vec![(ServerKind::Fated, fated.with_flags(&options.fated_flag))];
    if let Some(etcd) = &options.etcd {
        let etcd = Launch::new(etcd, &options.directory).with_flags(&flags);
        servers.push((ServerKind::Etcd, etcd));
    }
    let mut all = Vec::new();
    for load in &options.load {
        let (name, workload) = match load {
            ScalingLoad::Range => ("reads", Workload::Range),
            ScalingLoad::Put => ("puts", Workload::Put),
            ScalingLoad::Kubernetes => ("Kubernetes", Workload::Kubernetes),
            ScalingLoad::ControlPlane => ("control plane", Workload::ControlPlane),
        };
        for (suffix, tls) in [("", None), (", TLS", Some(&certificate))] {
            if tls.is_none() && workload == Workload::ControlPlane {
                continue;
            }
            let label = format!("{name}{suffix}");
            let mut points = Vec::new();
            for cores in &counts {
                for (server, launch) in &servers {
                    let run = format!("{label}, {}, {cores} cores", server.name());
                    let launch = launch.clone().with_tls(tls);
                    let cpus = cpus.split_at(*cores);
                    let point = measure_point(options, (*server, launch), workload, cpus).await;
                    let point = point.map_err(|error| format!("{run}: {error}"))?;
                    eprintln!("{run}: {:.0} calls a second", point.cost.rate);
                    points.push(point);
                }
            }
            all.push(Series { label, points });
        }
    }
    Ok(report::document(&all))
}

async fn measure_point(
    options: &Options,
    (server, mut launch): (ServerKind, Launch),
    workload: Workload,
    (server_cpus, load_cpus): (&[usize], &[usize]),
) -> Result<Point, String> {
    let cores = server_cpus.len();
    let list: Vec<_> = server_cpus.iter().map(usize::to_string).collect();
    launch.cpus = Some(list.join(","));
    let cluster = Cluster::start(&launch, 1).await?;
    let member = &cluster.members[0];
    let plan = LoadPlan {
        endpoint: member.endpoint.clone(),
        workloads: vec![workload],
        clients: options.clients_per_core * cores,
        keys: match workload {
            Workload::ControlPlane => options.pods,
            _ => KEYS,
        },
        // A call costs the load up to twice as much as it costs fated.
        threads: load_cpus.len().clamp(1, 2 * cores),
        cpus: load_cpus.to_vec(),
    };
    let generator = Generator::start(&plan).await?;
    sleep(Duration::from_secs_f64(options.warm_up)).await;
    let before = UsageSample::take(server, member, &generator).await?;
    sleep(Duration::from_secs_f64(options.seconds)).await;
    generator.wait_for_more_than(before.calls).await?;
    let after = UsageSample::take(server, member, &generator).await?;
    let failures = generator.failures();
    if let Some(first) = failures.first {
        let count = failures.count;
        return Err(format!("{count} calls failed, the first with {first}"));
    }
    Ok(Point {
        server,
        cores,
        shares_cpus: load_cpus.is_empty(),
        load_threads: plan.threads,
        cost: after.cost_since(&before),
    })
}
