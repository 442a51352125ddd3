//! Writes the log lines of etcd's compact hash check.
//!
//! Members compare the hash of everything they have applied at every tick, including compactions,
//! and report a difference when they find it. These lines only report, as in etcd, that the
//! comparison succeeded. The leader writes them at the interval of `--compact-hash-check-time` if
//! the feature gate `CompactHashCheck` is enabled.

use std::time::Duration;

use fated_core::kernel::{Credentials, MemberId, Request, Response, metric::MetricValue};
use serde_json::json;

use crate::{api::Handle, config::settings::ServerSettings, host::log::Log};

const LEADER_METRIC: &str = "etcd_server_is_leader";
const COMPACT_REVISION_METRIC: &str = "etcd_debugging_mvcc_compact_revision";

/// Starts a task that writes the lines if the feature gate is enabled. The runtime must be running.
pub(crate) fn start(handle: &Handle, settings: &ServerSettings, member: MemberId, log: &Log) {
    if !settings.gates.enabled("CompactHashCheck") {
        return;
    }
    let (handle, log) = (handle.clone(), log.clone());
    let interval = settings.checks.compact_hash;
    let timeout = handle.limits().health_timeout;
    tokio::spawn(async move {
        let mut checked = 0;
        loop {
            tokio::time::sleep(interval).await;
            if let Some((true, compacted)) = read_status(&handle).await {
                log_check(&log, member, timeout, u8::from(compacted > checked));
                checked = compacted;
            }
        }
    });
}

/// Writes the lines. The number of hashes is at most one, because the latest compaction covers all
/// earlier ones, as in etcd.
fn log_check(log: &Log, member: MemberId, timeout: Duration, hashes: u8) {
    let fields = [
        ("local-member-id", json!(format!("{:x}", member.get()))),
        ("timeout", json!(format!("{timeout:?}"))),
    ];
    log.info("starting compact hash check", &fields);
    let fields = [("number-of-hashes-checked", json!(hashes))];
    log.info("finished compaction hash check", &fields);
}

/// Returns whether this member leads, and its compact revision. `None` if the member differs from
/// the others or is stopping, because it does not respond then.
async fn read_status(handle: &Handle) -> Option<(bool, u64)> {
    let response = handle.call(Credentials::MEMBER, Request::Metrics).await;
    let Ok(Response::Metrics(metrics)) = response else {
        return None;
    };
    let gauge = |name: &str| {
        let metric = metrics.iter().find(|metric| metric.name == name);
        match metric.map(|metric| &metric.value) {
            Some(MetricValue::Gauge(value)) => *value,
            Some(MetricValue::Counter(_) | MetricValue::Histogram(_)) | None => 0,
        }
    };
    Some((gauge(LEADER_METRIC) > 0, gauge(COMPACT_REVISION_METRIC)))
}
