//! Checks that client load does not delay the heartbeats of a leader.
//!
//! Three members run on loopback, and clients put and read on the leader as fast as it responds.
//! Each member measures by how much its steps begin after their deadlines. Invariant: a run in
//! which a member does not export this measurement never meets the target.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use fated::pb::etcdserverpb::StatusRequest;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    cells::large_quota,
    client::Conn,
    generator::{Failures, Generator, LoadPlan},
    methods::STATUS,
    scrape::Scrape,
    server::{Cluster, Launch},
    stolen::CpuTicks,
    table::{format_short, markdown},
    workload::Workload,
};

const DELAY_MAX: &str = "fated_heartbeat_delay_max_seconds";
const SEND_DELAY_MAX: &str = "fated_peer_send_delay_max_seconds";
const DELAYS: &str = "fated_heartbeat_delay_seconds";
const LEADER_CHANGES: &str = "etcd_server_leader_changes_seen_total";
const SEND_FAILURES: &str = "etcd_server_heartbeat_send_failures_total";
/// Interval at which a new largest delay is printed, so that its time is known.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for finding the leader of a cluster that is ready.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
pub struct Options {
    /// Binary of fated
    #[arg(long)]
    fated: PathBuf,
    /// Flag for every member. Can be repeated
    #[arg(long, allow_hyphen_values = true)]
    server_flag: Vec<String>,
    /// Directory for the data of the members
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    directory: PathBuf,
    /// Duration of the load in seconds
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Election timeout of the members in milliseconds. A tenth of it is the limit for delays
    #[arg(long, default_value_t = 1000)]
    election_timeout: u32,
    /// Number of clients. Half of them put, and half read linearizably
    #[arg(long, default_value_t = 1000)]
    clients: usize,
    /// Number of keys
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
}

/// Result of a run.
pub struct HeartbeatReport {
    /// Metrics of each member before and after the load.
    pub members: Vec<[Scrape; 2]>,
    /// Index of the member that received the load.
    pub leader: usize,
    pub operations: u64,
    pub failures: Failures,
}

/// Runs the load and prints the report. Returns an error if the target is missed.
pub async fn run(options: &Options) -> Result<(), String> {
    let ticks = CpuTicks::now();
    let report = measure(options).await?;
    println!("\n{}", report.table());
    println!(
        "{} operations in {} seconds from {} clients; stolen processor time: {:.1} %",
        report.operations,
        options.seconds,
        options.clients,
        CpuTicks::now().percent_since(ticks),
    );
    let limit_ms = f64::from(options.election_timeout) / 10.0;
    let violations = report.violations(limit_ms);
    if !violations.is_empty() {
        return Err(format!("MISSED: {}", violations.join("; ")));
    }
    println!("met: no delay exceeded {limit_ms} ms, the leader did not change, and no call failed");
    Ok(())
}

/// Starts the cluster and runs the load.
pub async fn measure(options: &Options) -> Result<HeartbeatReport, String> {
    // Compaction limits the size of the store, and is part of the load.
    let mut flags = vec![
        large_quota(),
        "--auto-compaction-retention=30s".to_owned(),
        format!("--election-timeout={}", options.election_timeout),
    ];
    flags.extend_from_slice(&options.server_flag);
    let launch = Launch::new(&options.fated, &options.directory).with_flags(&flags);
    let cluster = Cluster::start(&launch, 3).await?;
    let endpoints = cluster.endpoints();
    let leader = find_leader(&endpoints).await?;
    let before = scrape_all(&endpoints).await?;
    if before[leader].value(DELAY_MAX).is_none() {
        eprintln!("the server does not export {DELAY_MAX}, so this run cannot meet the target");
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let plan = LoadPlan {
        endpoint: endpoints[leader].clone(),
        workloads: vec![Workload::Put, Workload::Range],
        clients: options.clients,
        keys: options.keys,
        // The load and each of the three members get a quarter of the cores.
        threads: cores.div_ceil(4),
        cpus: Vec::new(),
    };
    let generator = Generator::start(&plan).await?;
    generator.wait_for_more_than(0).await?;
    let started_at = Instant::now();
    let ends_at = started_at + Duration::from_secs(options.seconds);
    let mut largest = 0.0;
    let after = loop {
        sleep_until(ends_at.min(Instant::now() + SCRAPE_INTERVAL)).await;
        let scrapes = scrape_all(&endpoints).await?;
        for (number, scrape) in (1..).zip(&scrapes) {
            if let Some(delay) = scrape.value(DELAY_MAX).filter(|delay| *delay > largest) {
                largest = delay;
                let (seconds, millis) = (started_at.elapsed().as_secs(), delay * 1000.0);
                println!("after {seconds} s: the largest delay is {millis:.1} ms, on m{number}");
            }
        }
        if Instant::now() >= ends_at {
            break scrapes;
        }
    };
    Ok(HeartbeatReport {
        members: before.into_iter().zip(after).map(Into::into).collect(),
        leader,
        operations: generator.done(),
        failures: generator.failures(),
    })
}

impl HeartbeatReport {
    /// Returns the reasons why the run misses the target.
    fn violations(&self, limit_ms: f64) -> Vec<String> {
        let mut found = Vec::new();
        for (number, [before, after]) in (1..).zip(&self.members) {
            // A heartbeat waits for its step, and then for the task of its link.
            let send_delay = after.value(SEND_DELAY_MAX).unwrap_or_default();
            let delay = after.value(DELAY_MAX).map(|seconds| seconds + send_delay);
            match delay.map(|seconds| seconds * 1000.0) {
                None => found.push(format!("m{number} does not export {DELAY_MAX}")),
                Some(millis) if millis > limit_ms => found.push(format!(
                    "m{number} was late by {millis:.1} ms, more than {limit_ms} ms"
                )),
                Some(_) => {}
            }
            for name in [LEADER_CHANGES, SEND_FAILURES] {
                match after.increase(before, name) {
                    None => found.push(format!("m{number} does not export {name}")),
                    Some(0.0) => {}
                    Some(count) => found.push(format!("{name} of m{number} rose by {count}")),
                }
            }
        }
        if let Some(first) = &self.failures.first {
            let count = self.failures.count;
            found.push(format!("{count} calls failed, the first with {first}"));
        }
        found
    }

    /// Returns a Markdown table with a line for each member.
    pub fn table(&self) -> String {
        let millis = |seconds: Option<f64>| seconds.map(|seconds| format_short(seconds * 1000.0));
        let line = |(index, [before, after]): (usize, &[Scrape; 2])| {
            let count = |name: &str| after.increase(before, name).map(|count| count.to_string());
            let bound = |quantile| millis(after.quantile_bound(before, DELAYS, quantile));
            let role = if index == self.leader { ", leader" } else { "" };
            let cells = [
                Some(format!("m{}{role}", index + 1)),
                millis(after.value(DELAY_MAX)),
                millis(before.value(DELAY_MAX)),
                millis(after.value(SEND_DELAY_MAX)),
                count(&format!("{DELAYS}_count")),
                bound(0.5),
                bound(0.99),
                bound(0.999),
                count(LEADER_CHANGES),
                count(SEND_FAILURES),
            ];
            cells.map(Option::unwrap_or_default)
        };
        let columns = [
            "member",
            "largest delay, ms",
            "before the load, ms",
            "largest delay of a link, ms",
            "deadlines",
            "p50 at most, ms",
            "p99 at most, ms",
            "p99.9 at most, ms",
            "leader changes",
            "send failures",
        ];
        markdown(columns, self.members.iter().enumerate().map(line))
    }
}

async fn scrape_all(endpoints: &[String]) -> Result<Vec<Scrape>, String> {
    let mut scrapes = Vec::new();
    for endpoint in endpoints {
        scrapes.push(Scrape::request(endpoint).await?);
    }
    Ok(scrapes)
}

/// Returns the index of the leader's endpoint.
async fn find_leader(endpoints: &[String]) -> Result<usize, String> {
    let started_at = Instant::now();
    while started_at.elapsed() < LEADER_TIMEOUT {
        for (index, endpoint) in endpoints.iter().enumerate() {
            let mut conn = Conn::open(endpoint).await?;
            let status = conn.call(&STATUS, &StatusRequest {}).await?;
            if status.header.map(|header| header.member_id) == Some(status.leader) {
                return Ok(index);
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    Err("the cluster has no leader".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape(delay_seconds: f64, leader_changes: u32, send_failures: u32) -> Scrape {
        Scrape::parse(&format!(
            "{DELAY_MAX} {delay_seconds}\n{LEADER_CHANGES} {leader_changes}\n\
             {SEND_FAILURES} {send_failures}\n"
        ))
    }

    fn report(after: Scrape) -> HeartbeatReport {
        HeartbeatReport {
            members: vec![[scrape(0.001, 1, 0), after]],
            leader: 0,
            operations: 1,
            failures: Failures::default(),
        }
    }

    /// The first election does not count. Each other cause misses the target by itself.
    #[test]
    fn each_violation_misses_the_target() {
        let count = |report: &HeartbeatReport| report.violations(100.0).len();
        let mut good = report(scrape(0.099, 1, 0));
        assert_eq!(count(&good), 0);
        assert!(good.table().contains("| m1, leader | 99.0 | 1.00 |"));
        assert_eq!(count(&report(scrape(0.101, 1, 0))), 1);
        assert_eq!(count(&report(scrape(0.001, 2, 0))), 1);
        assert_eq!(count(&report(scrape(0.001, 1, 1))), 1);
        assert_eq!(count(&report(Scrape::parse(""))), 3);
        let mut slow_link = report(scrape(0.0, 1, 0));
        slow_link.members[0][1] = Scrape::parse(&format!(
            "{DELAY_MAX} 0.06\n{SEND_DELAY_MAX} 0.06\n{LEADER_CHANGES} 1\n{SEND_FAILURES} 0\n"
        ));
        assert_eq!(count(&slow_link), 1);
        good.failures.first = Some("timeout".to_owned());
        assert_eq!(count(&good), 1);
    }
}
