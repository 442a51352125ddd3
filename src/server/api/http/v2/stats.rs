//! `/v2/stats`: operation counts, the leader, and the latency of connections to the followers.
//!
//! As in etcd, the statistics need no authentication, like the metrics.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use fated_core::kernel::{
    Credentials, Request, Response,
    metric::{Histogram, Metric, MetricValue},
};
use fated_v2::WriteKind;
use http::{Method, StatusCode};

use super::{
    health,
    json::{self, Object},
    json_page, members, message, reject_method,
};
use crate::api::{Handle, http::Page};

const ROUND_TRIPS: &str = "etcd_network_peer_round_trip_time_seconds";
const FAILURES: &str = "etcd_network_peer_sent_failures_total";
const NANOS_PER_MILLI: f64 = 1e6;

/// Counted operations, in the order of the response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum StatsOperation {
    Get,
    Set,
    Delete,
    Update,
    Create,
    CompareAndSwap,
    CompareAndDelete,
}

const NAMES: [(&str, &str); 7] = [
    ("getsSuccess", "getsFail"),
    ("setsSuccess", "setsFail"),
    ("deleteSuccess", "deleteFail"),
    ("updateSuccess", "updateFail"),
    ("createSuccess", "createFail"),
    ("compareAndSwapSuccess", "compareAndSwapFail"),
    ("compareAndDeleteSuccess", "compareAndDeleteFail"),
];

/// Operations since the start of this member, as successes and failures.
#[derive(Debug, Default)]
pub(super) struct OperationCounts {
    by_operation: [(AtomicU64, AtomicU64); 7],
    expired: AtomicU64,
}

impl StatsOperation {
    pub fn from_kind(kind: &WriteKind) -> Self {
        match kind {
            WriteKind::Set { .. } => Self::Set,
            WriteKind::Create { .. } | WriteKind::CreateInOrder { .. } => Self::Create,
            WriteKind::Update => Self::Update,
            WriteKind::CompareAndSwap(_) => Self::CompareAndSwap,
            WriteKind::Delete { .. } => Self::Delete,
            WriteKind::CompareAndDelete(_) => Self::CompareAndDelete,
        }
    }
}

impl OperationCounts {
    pub fn record(&self, stats_operation: StatsOperation, is_ok: bool) {
        let (succeeded, failed) = &self.by_operation[stats_operation as usize];
        let counter = if is_ok { succeeded } else { failed };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub fn record_expired(&self, nodes: u64) {
        self.expired.fetch_add(nodes, Ordering::Relaxed);
    }
}

/// Serves `/v2/stats/store`.
pub(super) fn store_stats(handle: &Handle, method: &Method) -> Page {
    if let Some(rejection) = reject_method(&[Method::GET], method) {
        return rejection;
    }
    let v2_state = handle.v2();
    let mut object = Object::new();
    for ((succeeded, failed), (good, bad)) in v2_state.counts.by_operation.iter().zip(NAMES) {
        object.number(good, succeeded.load(Ordering::Relaxed));
        object.number(bad, failed.load(Ordering::Relaxed));
    }
    object.number(
        "expireCount",
        v2_state.counts.expired.load(Ordering::Relaxed),
    );
    object.number("watchers", v2_state.waiter_count());
    json_page(StatusCode::OK, object.end().into())
}

/// Serves `/v2/stats/self`.
pub(super) async fn member_stats(handle: &Handle, method: &Method) -> Page {
    if let Some(rejection) = reject_method(&[Method::GET], method) {
        return rejection;
    }
    let status = health::status(handle).await.unwrap_or_default();
    let id = status.header.as_ref().map_or(0, |header| header.member_id);
    let members = members::members(handle, Credentials::MEMBER).await;
    let members = members.unwrap_or_default();
    let name = members.iter().find(|member| member.id == id);
    let name = name.map_or("", |member| &member.name[..]);
    let (since, uptime) = handle.v2().observe_leader(status.leader);
    let mut leader = Object::new();
    leader.text("leader", format!("{:x}", status.leader).as_bytes());
    leader.text("uptime", format!("{uptime:?}").as_bytes());
    leader.text("startTime", time(since).as_bytes());
    let mut object = Object::new();
    object.text("name", name.as_bytes());
    object.text("id", format!("{id:x}").as_bytes());
    let state = match status.leader == id {
        true => "StateLeader",
        false => "StateFollower",
    };
    object.text("state", state.as_bytes());
    object.text("startTime", time(handle.v2().start_time).as_bytes());
    object.raw("leaderInfo", &leader.end());
    json_page(StatusCode::OK, object.end().into())
}

/// Serves `/v2/stats/leader`.
pub(super) async fn leader_stats(handle: &Handle, method: &Method) -> Page {
    if let Some(rejection) = reject_method(&[Method::GET], method) {
        return rejection;
    }
    let status = health::status(handle).await.unwrap_or_default();
    let id = status.header.as_ref().map_or(0, |header| header.member_id);
    if status.leader != id || id == 0 {
        return message(StatusCode::FORBIDDEN, "not current leader");
    }
    let metrics = match handle.call(Credentials::MEMBER, Request::Metrics).await {
        Ok(Response::Metrics(metrics)) => metrics,
        Ok(_) | Err(_) => Vec::new(),
    };
    let mut followers: BTreeMap<&str, (Option<&Histogram>, u64)> = BTreeMap::new();
    for metric in &metrics {
        let Some(peer) = peer_label(metric) else {
            continue;
        };
        // Other metrics with this label remain after the removal of a member.
        match &metric.value {
            MetricValue::Histogram(trips) if metric.name == ROUND_TRIPS => {
                followers.entry(peer).or_default().0 = Some(trips);
            }
            MetricValue::Counter(failures) if metric.name == FAILURES => {
                followers.entry(peer).or_default().1 = *failures;
            }
            MetricValue::Counter(_) | MetricValue::Gauge(_) | MetricValue::Histogram(_) => {}
        }
    }
    let mut followers_json = Object::new();
    for (peer, (trips, failures)) in followers {
        followers_json.raw(peer, &follower(trips, failures));
    }
    let mut object = Object::new();
    object.text("leader", format!("{id:x}").as_bytes());
    object.raw("followers", &followers_json.end());
    json_page(StatusCode::OK, object.end().into())
}

fn peer_label(metric: &Metric) -> Option<&str> {
    let (_, peer) = metric.labels.iter().find(|(label, _)| *label == "To")?;
    Some(peer)
}

/// Returns the statistics of one follower. Latencies are in milliseconds and derived from the
/// histogram of round-trip times.
fn follower(trips: Option<&Histogram>, failures: u64) -> Vec<u8> {
    let counts = trips.map_or(&[][..], Histogram::counts);
    let total: u64 = counts.iter().sum();
    let average = trips.map_or(0, Histogram::sum) as f64 / NANOS_PER_MILLI / total.max(1) as f64;
    let bound = |at: usize| trips.map_or(0, |trips| trips.scale().bound(at)) as f64;
    let bound = |at: Option<usize>| at.map_or(0.0, bound) / NANOS_PER_MILLI;
    let squares = counts.iter().enumerate().map(|(at, count)| {
        let off = bound(Some(at)) - average;
        off * off * *count as f64
    });
    let deviation = (squares.sum::<f64>() / total.max(1) as f64).sqrt();
    let mut latency = Object::new();
    latency.number("current", average);
    latency.number("average", average);
    latency.number("standardDeviation", deviation);
    latency.number("minimum", bound(counts.iter().position(|count| *count > 0)));
    latency.number(
        "maximum",
        bound(counts.iter().rposition(|count| *count > 0)),
    );
    let mut sent = Object::new();
    sent.number("fail", failures);
    sent.number("success", total);
    let mut object = Object::new();
    object.raw("latency", &latency.end());
    object.raw("counts", &sent.end());
    object.end()
}

fn time(time: SystemTime) -> String {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    json::time(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

impl super::V2State {
    /// Records the current leader. Returns the time since which this member has observed it, and
    /// the elapsed duration.
    pub(super) fn observe_leader(&self, leader: u64) -> (SystemTime, Duration) {
        let mut seen = self.leader.lock().expect("lock is not poisoned");
        if seen.0 != leader {
            *seen = (leader, SystemTime::now(), Instant::now());
        }
        (seen.1, seen.2.elapsed())
    }
}
