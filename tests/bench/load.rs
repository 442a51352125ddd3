//! Runs one workload against servers that are already running.

use std::path::PathBuf;

use clap::Args;
use serde_json::Value;

use crate::{
    access,
    server::{blocks_mib, cpu_seconds, memory_mib},
    workload::{self, Metrics, Workload, WorkloadSpec},
};

#[derive(Args)]
pub struct Options {
    /// Workload to run
    #[arg(value_enum)]
    workload: Workload,
    /// Endpoint of a server. Can be repeated to distribute the connections
    #[arg(long, default_value = "http://127.0.0.1:2379")]
    endpoint: Vec<String>,
    /// Process id of a server, to measure its CPU time and memory. Can be repeated
    #[arg(long)]
    pid: Vec<u32>,
    /// Data directory of a server, to measure its size
    #[arg(long)]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    access: access::AccessOptions,
    #[command(flatten)]
    spec: WorkloadSpec,
}

/// The servers' processes.
struct Processes<'a>(&'a [u32]);

impl Metrics for Processes<'_> {
    fn cpu_seconds(&self) -> Result<f64, String> {
        self.0.iter().map(|pid| cpu_seconds(*pid)).sum()
    }
}

/// Runs the workload and prints its measurements.
pub async fn run(options: &Options) -> Result<(), String> {
    let (workload, spec) = (options.workload, &options.spec);
    let metrics = Processes(&options.pid);
    let first = options.endpoint.first().ok_or("no endpoint was given")?;
    access::init(&options.access, first).await?;
    let mut measurements = workload::run(workload, spec, &options.endpoint, &metrics).await?;
    measurements.insert("workload".into(), format!("{workload:?}").into());
    measurements.insert("clients".into(), spec.clients.into());
    measurements.insert("connections".into(), spec.connections.into());
    let mut peak = 0.0_f64;
    for pid in &options.pid {
        peak = peak.max(memory_mib(*pid, "VmHWM:")?);
    }
    if peak > 0.0 {
        measurements.insert("peak_mib".into(), peak.into());
    }
    if let Some(data) = &options.data_dir {
        measurements.insert("disk_mib".into(), blocks_mib(data).into());
    }
    println!("{}", Value::from(measurements));
    Ok(())
}
