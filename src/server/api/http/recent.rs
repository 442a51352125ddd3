//! `/debug/slow-calls` and `/debug/history`: the last minutes of this member.
//!
//! Like `/metrics`, both need no login. Prefixes of keys are returned only to a caller who may
//! count the keys of all prefixes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use fated_core::kernel::Request;
use fated_proto::fated::inspect::PrefixesRequest;
use http::{Request as Incoming, StatusCode};
use serde_json::{Value, json};

use super::{Page, TEXT, endpoints, gzip, page, router::not_found};
use crate::api::{Handle, client::RemoteClient, slow::recent::KEPT};

/// Maximum time to wait for the core. After that, the page is sent without prefixes.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Interval and number of the samples of the history, which covers ten minutes.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const SAMPLES_MAX: usize = 121;
/// Beginnings of the series from which `/ui` computes its charts.
const PLOTTED: [&str; 9] = [
    "etcd_debugging_mvcc_events_total",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_server_proposals_committed_total",
    "etcd_server_request_duration_seconds_bucket",
    "etcd_server_request_duration_seconds_count",
    "fated_slow_calls_total",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
];

/// Serves `/debug/slow-calls`. The parameter `seconds` limits the age of the calls.
pub async fn slow_calls(handle: &Handle, incoming: &Incoming<()>) -> Page {
    if let Some(rejection) = endpoints::reject_unless_get(incoming) {
        return rejection;
    }
    let Some(recent) = handle.slow_log().and_then(|log| log.recent()) else {
        return not_found();
    };
    let mut parameters = incoming.uri().query().unwrap_or_default().split('&');
    let seconds = parameters.find_map(|pair| pair.strip_prefix("seconds="));
    let Ok(since) = seconds.map_or(Ok(KEPT), |text| text.parse().map(Duration::from_secs)) else {
        let text = "seconds must be a whole number that is not negative\n".to_owned();
        return page(StatusCode::BAD_REQUEST, TEXT, text);
    };
    // `/ui` shows no prefixes, and its requests would fill the audit log.
    let wants_prefixes = (incoming.uri().query()).is_some_and(|query| query.contains("prefixes"));
    let has_prefixes = wants_prefixes && may_read_prefixes(handle, incoming).await;
    let report = recent.report(since, has_prefixes, Instant::now());
    json_page(incoming, &json!(report)).await
}

async fn may_read_prefixes(handle: &Handle, incoming: &Incoming<()>) -> bool {
    let client = incoming.extensions().get::<Arc<RemoteClient>>();
    let client = client.cloned().unwrap_or_default();
    let Ok(credentials) = (handle.logins()).cached_credentials(incoming.headers(), &client) else {
        return false;
    };
    let request = Request::Prefixes(PrefixesRequest {
        prefix: vec![0xff; 8].into(),
        ..PrefixesRequest::default()
    });
    let call = handle.call(credentials.current(), request);
    matches!(tokio::time::timeout(TIMEOUT, call).await, Ok(Ok(_)))
}

/// Serves `/debug/history`: the age of each sample in milliseconds, and the values of each series.
pub async fn history(handle: &Handle, incoming: &Incoming<()>) -> Page {
    if let Some(rejection) = endpoints::reject_unless_get(incoming) {
        return rejection;
    }
    let samples = handle.metric_history().to_json();
    json_page(incoming, &samples).await
}

async fn json_page(incoming: &Incoming<()>, body: &Value) -> Page {
    let with_body = |body| page(StatusCode::OK, "application/json", body);
    match gzip::accepts_gzip(incoming.headers()) {
        true => gzip::with_compressed_body(with_body(String::new()), body.to_string()).await,
        false => with_body(body.to_string()),
    }
}

/// Samples of the metrics that `/ui` plots, so that it shows them as soon as it opens.
#[derive(Default, Debug)]
pub(crate) struct MetricHistory(Mutex<MetricSamples>);

#[derive(Default, Debug)]
struct MetricSamples {
    times: VecDeque<Instant>,
    /// One value for each time. A series is zero before it appears.
    series: BTreeMap<String, VecDeque<f64>>,
}

impl MetricHistory {
    /// Takes samples until the task is dropped.
    pub async fn record(handle: Handle) {
        loop {
            // Without the counters of the core, a sample would look like a restart.
            if let Some(core) = endpoints::core_metrics(&handle).await {
                let text = handle.instruments().partial_text(&core);
                handle.metric_history().add(&text, Instant::now());
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    fn add(&self, metrics: &str, now: Instant) {
        let MetricSamples { times, series } = &mut *self.0.lock().expect("is not poisoned");
        if times.len() == SAMPLES_MAX {
            times.pop_front();
            series
                .values_mut()
                .for_each(|values| drop(values.drain(..1)));
        }
        times.push_back(now);
        series.values_mut().for_each(|values| values.push_back(0.0));
        let is_plotted = |line: &&str| PLOTTED.iter().any(|name| line.starts_with(name));
        let lines = metrics.lines().filter(is_plotted);
        for (name, value) in lines.filter_map(|line| line.rsplit_once(' ')) {
            let values = series.entry(name.to_owned()).or_default();
            values.resize(times.len(), 0.0);
            values[times.len() - 1] = value.parse().unwrap_or_default();
        }
    }

    fn to_json(&self) -> Value {
        let samples = self.0.lock().expect("is not poisoned");
        let ages = samples.times.iter().map(|at| at.elapsed().as_millis());
        json!({ "ages_ms": ages.collect::<Vec<_>>(), "series": samples.series })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_keeps_the_last_samples_of_the_plotted_series() {
        let history = MetricHistory::default();
        for sample in 0..SAMPLES_MAX + 5 {
            let text =
                format!("# fated_slow_calls_total\nother 1\nfated_slow_calls_total {sample}");
            history.add(&text, Instant::now());
        }
        history.add("process_resident_memory_bytes 7", Instant::now());
        let page = history.to_json();
        let series = page["series"].as_object().unwrap();
        assert_eq!(series.len(), 2);
        assert_eq!(series["fated_slow_calls_total"][0], 6.0);
        assert_eq!(
            series["process_resident_memory_bytes"][SAMPLES_MAX - 1],
            7.0
        );
        assert_eq!(page["ages_ms"].as_array().unwrap().len(), SAMPLES_MAX);
    }
}
