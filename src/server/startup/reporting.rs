//! Reports of a running server: slow requests, traces, the audit log and changes of the log level.

use std::time::Duration;

use fated_core::kernel::{Fault, WallTime, effect::LogLevel, redact::redact_url};
use prometheus::{IntCounter, Registry};
use serde_json::{Value, json};

use super::audit::AuditWriter;
use crate::{
    api::{
        Handle,
        slow::{
            SlowLog, SlowRequest, SlowRequestSink, recent::RecentSlowCalls, timeline::Timeline,
            waits::CallWaits,
        },
        trace::{self, Tracer},
    },
    config::settings::ServerSettings,
    host::{
        clock::Clock,
        log::{Log, timestamp},
        metrics::register,
    },
};

/// Connects the reports of the API layer to the log. Returns the writer of the audit log if that is
/// enabled, and the timeline in which the steps of the core must be recorded.
pub(crate) fn start(
    handle: &Handle,
    registry: &Registry,
    settings: &ServerSettings,
    log: &Log,
) -> Result<(Option<AuditWriter>, Timeline), Fault> {
    let timeline = Timeline::default();
    let slow_log = SlowLog::new(SlowRequestLogger {
        limit: settings.slow_request,
        log: log.clone(),
    });
    let recent = RecentSlowCalls::new(settings.slow_request, registry);
    handle.set_slow_log(slow_log.with_causes(timeline.clone(), recent));
    log.report_disconnects(handle);
    let level_log = log.clone();
    handle.on_log_level_change(move |level| set_level(&level_log, level));
    if let Some(tracing) = &settings.tracing {
        trace(handle, tracing, log)?;
    }
    let lost = IntCounter::new(
        "fated_audit_lost_lines_total",
        "Lines of the audit log that were dropped, or were part of a failed write.",
    );
    let lost = register(registry, lost.expect("the metric name is valid"));
    let audit = settings.audit.as_ref();
    let audit = audit
        .map(|output| AuditWriter::start(handle, output, lost, log))
        .transpose();
    let audit = audit.map_err(|error| Fault::State(format!("cannot open --audit-log: {error}")))?;
    Ok((audit, timeline))
}

/// Sends the last traces and writes the last lines of the audit log.
pub(crate) async fn stop(handle: Handle, audit: Option<AuditWriter>) {
    let stopping = tokio::task::spawn_blocking(move || {
        drop(audit);
        if let Some(tracer) = handle.instruments().rpcs().tracer() {
            tracer.stop();
        }
    });
    // The task panics only because of a bug, and the process exits anyway.
    let _ = stopping.await;
}

/// Logs each request that exceeds the limit, or all requests at level debug.
struct SlowRequestLogger {
    limit: Duration,
    log: Log,
}

impl SlowRequestSink for SlowRequestLogger {
    fn limit(&self) -> Duration {
        match self.log.writes(LogLevel::Debug) {
            true => Duration::ZERO,
            false => self.limit,
        }
    }

    fn report(&self, request: SlowRequest) {
        self.write(&request, Vec::new());
    }

    fn report_with_waits(&self, request: SlowRequest, waits: &CallWaits) {
        let (cause, text) = (waits.cause(), |time: Duration| json!(format!("{time:?}")));
        let all = waits
            .iter()
            .map(|(kind, time)| (kind.name().to_owned(), text(time)));
        let mut fields = vec![
            ("cause", json!(cause.name())),
            ("cause time", text(waits[cause])),
        ];
        fields.extend(
            waits
                .slowest_member()
                .map(|id| ("slowest member", json!(id))),
        );
        fields.push(("waits", Value::Object(all.collect())));
        if request.took > self.limit {
            fields.push(("advice", json!(cause.advice())));
        }
        self.write(&request, fields);
    }
}

impl SlowRequestLogger {
    /// Writes etcd's line, followed by further fields.
    fn write(&self, request: &SlowRequest, further: Vec<(&'static str, Value)>) {
        let took = u64::try_from(request.took.as_nanos()).unwrap_or(u64::MAX);
        let start_time = WallTime::from_nanos(Clock::wall().as_nanos().saturating_sub(took));
        let fields = [
            ("start time", json!(timestamp(start_time))),
            ("time spent", json!(format!("{:?}", request.took))),
            ("response type", json!(request.method)),
            ("request count", json!(request.request_count)),
            ("request size", json!(request.request_size)),
            ("response count", json!(request.response_count)),
            ("response size", json!(request.response_size)),
            ("request content", json!(request.content)),
        ];
        let fields = [&fields[..], &further].concat();
        match self.log.writes(LogLevel::Debug) {
            true => self.log.debug("request stats", &fields),
            false => self.log.warn("request stats", &fields),
        }
    }
}

/// Changes the log level. Logs the change while the old or the new level includes the line.
fn set_level(log: &Log, level: LogLevel) {
    let fields = [("level", json!(format!("{level:?}").to_lowercase()))];
    let message = "log level changed";
    let was_enabled = log.writes(LogLevel::Info);
    if was_enabled {
        log.info(message, &fields);
    }
    log.set_level(level);
    if !was_enabled {
        log.info(message, &fields);
    }
}

fn trace(handle: &Handle, settings: &trace::TracingConfig, log: &Log) -> Result<(), Fault> {
    let address = redact_url(&settings.address);
    if settings.authority().is_none() {
        let message = "no traces are sent; set --distributed-tracing-address to host:port";
        log.warn(message, &[("address", json!(address))]);
        return Ok(());
    }
    let tracer = Tracer::start(settings).map_err(|reason| {
        Fault::State(format!("--distributed-tracing-address {address}: {reason}"))
    })?;
    handle.instruments().rpcs().trace(tracer);
    let fields = [
        ("address", json!(address)),
        ("service-name", json!(settings.service)),
        ("service-instance-id", json!(settings.instance)),
        ("sampling-rate", json!(settings.samples_per_million)),
    ];
    log.info("distributed tracing setup enabled", &fields);
    Ok(())
}
