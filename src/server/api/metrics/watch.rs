//! Metrics of watch responses between the core and the client's connection.

use std::time::Duration;

use fated_proto::etcdserverpb::WatchResponse;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, Registry, exponential_buckets};

use super::register;

/// Metrics of watch streams.
#[derive(Clone, Debug)]
pub(crate) struct WatchMetrics {
    events: IntCounter,
    pending: IntGauge,
    responses: Histogram,
    per_event: Histogram,
    control: Histogram,
    progress: Histogram,
}

impl WatchMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        let events = IntCounter::new(
            "etcd_debugging_mvcc_events_total",
            "Events handed to the connections of their clients.",
        );
        let pending = IntGauge::new(
            "etcd_debugging_mvcc_pending_events_total",
            "Events that wait for the connections of their clients.",
        );
        let histogram = |kind: &str, help| {
            let name = format!("etcd_debugging_server_watch_send_loop_{kind}_seconds");
            let buckets = exponential_buckets(0.001, 2.0, 14).expect("valid bucket bounds");
            let metric = Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets));
            register(registry, metric.expect("valid metric name"))
        };
        Self {
            events: register(registry, events.expect("valid metric name")),
            pending: register(registry, pending.expect("valid metric name")),
            responses: histogram(
                "watch_stream_duration",
                "Time that responses with events were queued before sending.",
            ),
            per_event: histogram(
                "watch_stream_duration_per_event",
                "Time that responses were queued, divided by their number of events.",
            ),
            control: histogram(
                "control_stream_duration",
                "Time that create and cancel responses were queued before sending.",
            ),
            progress: histogram(
                "progress_duration",
                "Time that progress notifications were queued before sending.",
            ),
        }
    }

    /// Counts a response that the core has sent.
    pub fn on_queued(&self, response: &WatchResponse) {
        self.pending.add(events(response));
    }

    /// Counts a response that was dropped because its client disconnected.
    pub fn on_dropped(&self, response: &WatchResponse) {
        self.pending.sub(events(response));
    }

    /// Starts to count responses taken by a connection. `waited` is the time that the first one has
    /// waited.
    pub fn start_batch(&self, waited: Duration) -> WatchBatch<'_> {
        WatchBatch {
            metrics: self,
            waited: waited.as_secs_f64(),
            events: 0,
            single: 0,
        }
    }
}

/// Responses taken together. All are recorded with the waiting time of the first one.
#[derive(Debug)]
pub(crate) struct WatchBatch<'a> {
    metrics: &'a WatchMetrics,
    waited: f64,
    events: u64,
    /// Number of responses with one event, the most frequent kind.
    single: u32,
}

impl WatchBatch<'_> {
    /// Counts one response.
    pub fn add(&mut self, response: &WatchResponse) {
        let count = response.events.len();
        self.events += count as u64;
        if count == 1 {
            self.single += 1;
        } else if count > 0 {
            self.metrics.responses.observe(self.waited);
            self.metrics.per_event.observe(self.waited / count as f64);
        } else if response.created || response.canceled {
            self.metrics.control.observe(self.waited);
        } else {
            self.metrics.progress.observe(self.waited);
        }
    }

    /// Updates the metrics.
    pub fn end(self) {
        let metrics = self.metrics;
        metrics
            .pending
            .sub(i64::try_from(self.events).unwrap_or(i64::MAX));
        metrics.events.inc_by(self.events);
        for histogram in [&metrics.responses, &metrics.per_event] {
            if self.single == 1 {
                histogram.observe(self.waited);
            } else if self.single > 1 {
                // Collected locally and added to the histogram at once.
                let several = histogram.local();
                (0..self.single).for_each(|_| several.observe(self.waited));
                several.flush();
            }
        }
    }
}

fn events(response: &WatchResponse) -> i64 {
    i64::try_from(response.events.len()).unwrap_or(i64::MAX)
}
