//! Resource usage of the process, as reported by the operating system.

use std::{fs, time::Duration};

use prometheus::Registry;

/// Resource usage since the start, or between two points in time.
#[derive(Clone, Default)]
pub struct ResourceUsage {
    /// CPU time of the calling thread.
    pub core: Duration,
    /// CPU time of all threads.
    pub process: Duration,
    /// Bytes written to the file system.
    pub written: u64,
    /// Number of allocations of all threads. `None` if they are not counted.
    pub allocations: Option<u64>,
}

impl ResourceUsage {
    /// Returns the usage since the start of the process.
    pub fn now() -> Self {
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten();
        let spent = threads
            .flatten()
            .map(|thread| thread_cpu_time(&thread.path()));
        Self {
            core: thread_cpu_time("/proc/thread-self".as_ref()),
            process: spent.sum(),
            written: written(),
            allocations: crate::allocations::count(),
        }
    }

    /// Returns the usage since `before`.
    pub fn since(&self, before: &Self) -> Self {
        let allocations = self.allocations.zip(before.allocations);
        Self {
            core: self.core.saturating_sub(before.core),
            process: self.process.saturating_sub(before.process),
            written: self.written.saturating_sub(before.written),
            allocations: allocations.map(|(after, before)| after - before),
        }
    }
}

/// Returns the CPU time of a thread.
fn thread_cpu_time(thread: &std::path::Path) -> Duration {
    let text = fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
    let nanos = text.split_whitespace().next().and_then(|n| n.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

fn written() -> u64 {
    let text = fs::read_to_string("/proc/self/io").unwrap_or_default();
    let line = text.lines().find_map(|l| l.strip_prefix("write_bytes: "));
    line.and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

/// Returns the number of log syncs.
pub fn syncs(registry: &Registry) -> u64 {
    let families = registry.gather();
    let has_name = |family: &&prometheus::proto::MetricFamily| {
        family.name() == "etcd_disk_wal_fsync_duration_seconds"
    };
    let family = families.iter().find(has_name);
    let metric = family.and_then(|family| family.get_metric().first());
    metric.map_or(0, |metric| metric.get_histogram().get_sample_count())
}
