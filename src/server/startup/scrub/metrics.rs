//! Metrics of scrubs and repairs.

use std::{path::Path, time::Duration};

use prometheus::{
    Gauge, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

use crate::host::{clock::Clock, metrics::register};

const HOUR_SECONDS: f64 = 3600.0;
const VALID: &str = "the metric name and labels are valid";

/// Metrics of the scrub.
pub(super) struct ScrubMetrics {
    pub intact: IntCounter,
    pub damaged: IntCounter,
    pub failed: IntCounter,
    pub bytes: IntCounter,
    pub last_success: Gauge,
}

impl ScrubMetrics {
    /// Registers the metrics. The start of the member counts as the last success.
    pub(super) fn new(registry: &Registry, interval: Option<Duration>) -> Self {
        let gauge = |name, help, value| {
            let gauge = register(registry, Gauge::new(name, help).expect(VALID));
            gauge.set(value);
            gauge
        };
        gauge(
            "fated_scrub_interval_seconds",
            "Time between two scrubs, or 0 if they are disabled.",
            interval.unwrap_or_default().as_secs_f64(),
        );
        let runs = Opts::new(
            "fated_scrub_runs_total",
            "Scrubs of the store or the log by result: intact, damaged or failed.",
        );
        let runs = register(
            registry,
            IntCounterVec::new(runs, &["result"]).expect(VALID),
        );
        let bytes = IntCounter::new(
            "fated_scrub_read_bytes_total",
            "Bytes that scrubs have read.",
        );
        Self {
            intact: runs.with_label_values(&["intact"]),
            damaged: runs.with_label_values(&["damaged"]),
            failed: runs.with_label_values(&["failed"]),
            bytes: register(registry, bytes.expect(VALID)),
            last_success: gauge(
                "fated_scrub_last_success_timestamp_seconds",
                "Unix time of the last start or scrub that found the store and the log intact.",
                unix_seconds(),
            ),
        }
    }
}

/// Registers the metrics of the repairs at these Unix times. Each repair ends the process, so their
/// number is constant.
pub(crate) fn register_repairs(registry: &Registry, data_dir: &Path, times: Vec<u64>) {
    let path = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let options =
        |name, help| Opts::new(name, help).const_label("data_dir", path.to_string_lossy());
    let total = IntCounter::with_opts(options(
        "fated_member_repairs_total",
        "Repairs of damaged data of this member, including those before its last start.",
    ));
    register(registry, total.expect(VALID)).inc_by(times.len() as u64);
    let gauge = IntGauge::with_opts(options(
        "fated_member_repairs_last_hour",
        "Repairs of damaged data of this member in the last hour.",
    ));
    let gauge = gauge.expect(VALID);
    register(registry, RecentRepairs { gauge, times });
}

/// Counts the repairs of the last hour whenever the metrics are read.
#[derive(Clone)]
struct RecentRepairs {
    gauge: IntGauge,
    times: Vec<u64>,
}

impl Collector for RecentRepairs {
    fn desc(&self) -> Vec<&Desc> {
        self.gauge.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let since = unix_seconds() - HOUR_SECONDS;
        let recent = self.times.iter().filter(|time| **time as f64 > since);
        self.gauge.set(recent.map(|_| 1).sum());
        self.gauge.collect()
    }
}

/// Returns the current Unix time.
pub(super) fn unix_seconds() -> f64 {
    Duration::from_nanos(Clock::wall().as_nanos()).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repairs_are_counted_with_their_directory() {
        let (registry, now) = (Registry::new(), unix_seconds() as u64);
        register_repairs(
            &registry,
            Path::new("/data"),
            vec![now - 3700, now - 60, now],
        );
        let text = prometheus::TextEncoder::new().encode_to_string(&registry.gather());
        let text = text.unwrap();
        assert!(text.contains("fated_member_repairs_total{data_dir=\"/data\"} 3\n"));
        assert!(text.contains("fated_member_repairs_last_hour{data_dir=\"/data\"} 2\n"));
    }
}
