//! Measures the processor time per call of a server and of each of its threads.

use std::{
    collections::BTreeMap,
    fs,
    time::{Duration, Instant},
};

use crate::{
    client::text,
    generator::Generator,
    rows::ServerKind,
    scrape::Scrape,
    server::{Member, cpu_seconds},
};

/// Time that fated has spent in steps and their effects.
const CORE_BUSY: &str = "fated_core_busy_seconds_total";
/// Name for the first thread of a process, which the system names after the binary.
pub const MAIN_THREAD: &str = "main";

/// Counters at one point in time.
pub struct UsageSample {
    at: Instant,
    pub calls: u64,
    server_seconds: f64,
    load_seconds: f64,
    /// Name and processor time of each thread of the server, by thread id.
    threads: BTreeMap<u32, (String, Duration)>,
    core_seconds: Option<f64>,
}

/// Rate of calls, and times per call in microseconds.
#[derive(Default)]
pub struct CallCost {
    pub rate: f64,
    pub server_us: f64,
    pub load_us: f64,
    /// Processor time by name of the thread. Threads with the same name are added.
    pub threads_us: BTreeMap<String, f64>,
    /// Elapsed time in the core. `None` if the server does not export it.
    pub core_us: Option<f64>,
}

impl UsageSample {
    /// Reads the counters. Threads and core are read only for fated, because Go moves work between
    /// threads.
    pub async fn take(
        server: ServerKind,
        member: &Member,
        generator: &Generator,
    ) -> Result<Self, String> {
        let (core_seconds, threads) = match server {
            ServerKind::Fated => (
                Scrape::request(&member.endpoint).await?.value(CORE_BUSY),
                thread_times(member.pid())?,
            ),
            _ => (None, BTreeMap::new()),
        };
        Ok(Self {
            at: Instant::now(),
            calls: generator.done(),
            server_seconds: member.cpu_seconds()?,
            load_seconds: cpu_seconds(std::process::id())?,
            threads,
            core_seconds,
        })
    }

    /// Returns the cost of the calls since an earlier sample, which must have fewer calls.
    pub fn cost_since(&self, before: &Self) -> CallCost {
        let calls = (self.calls - before.calls) as f64;
        let per_call = |seconds: f64| seconds * 1e6 / calls;
        let mut threads_us = BTreeMap::new();
        for (id, (name, time)) in &self.threads {
            let earlier = before.threads.get(id).map(|(_, time)| *time);
            let used = time.saturating_sub(earlier.unwrap_or_default());
            *threads_us.entry(name.clone()).or_default() += per_call(used.as_secs_f64());
        }
        let core = self.core_seconds.zip(before.core_seconds);
        CallCost {
            rate: calls / (self.at - before.at).as_secs_f64(),
            server_us: per_call(self.server_seconds - before.server_seconds),
            load_us: per_call(self.load_seconds - before.load_seconds),
            threads_us,
            core_us: core.map(|(after, before)| per_call(after - before)),
        }
    }
}

fn thread_times(pid: u32) -> Result<BTreeMap<u32, (String, Duration)>, String> {
    let read = |entry: fs::DirEntry| {
        let id: u32 = entry.file_name().to_str()?.parse().ok()?;
        let name = fs::read_to_string(entry.path().join("comm")).ok()?;
        let name = if id == pid { MAIN_THREAD } else { name.trim() };
        let stat = fs::read_to_string(entry.path().join("schedstat")).ok()?;
        let nanos = stat.split_whitespace().next()?.parse().ok()?;
        Some((id, (name.to_owned(), Duration::from_nanos(nanos))))
    };
    let directory = format!("/proc/{pid}/task");
    let entries = fs::read_dir(&directory).map_err(text)?;
    // A thread that ends in the meantime is left out.
    let times: BTreeMap<_, _> = entries.flatten().filter_map(read).collect();
    match times.contains_key(&pid) {
        true => Ok(times),
        false => Err(format!(
            "cannot read {directory}/{pid}/schedstat; use a kernel with CONFIG_SCHED_INFO"
        )),
    }
}
