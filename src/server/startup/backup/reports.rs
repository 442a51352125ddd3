//! Turns the events of the uploader into metrics and log lines.

use std::{cell::Cell, time::Duration};

use fated_backup::{BackupError, Moment, UploadEvent, time_text};
use fated_core::kernel::Instant;
use prometheus::{Gauge, IntCounter, Registry};
use serde_json::{Value, json};

use crate::{
    config::backup::BackupSettings,
    host::{log::Log, metrics::register},
};

const VALID: &str = "the metric name is valid";
/// Minimum time between two log lines about failed attempts.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Metrics and log of the backup.
pub(super) struct BackupReports {
    uploader: Gauge,
    restorable_time: Gauge,
    restorable_revision: Gauge,
    snapshot_time: Gauge,
    verified_time: Gauge,
    bytes: IntCounter,
    failures: IntCounter,
    damaged: IntCounter,
    gaps: IntCounter,
    url: Value,
    log: Log,
    /// Time of the last log line about a failure, until the backup has recovered.
    failure_logged_at: Cell<Option<Instant>>,
    /// Whether a file was created since the last failure. It may be a part that is deleted again.
    has_uploaded: Cell<bool>,
}

impl BackupReports {
    /// Registers the metrics. They stay at zero if the backup is disabled.
    pub(super) fn new(registry: &Registry, settings: Option<&BackupSettings>, log: &Log) -> Self {
        let gauge = |name, help| register(registry, Gauge::new(name, help).expect(VALID));
        let counter = |name, help| register(registry, IntCounter::new(name, help).expect(VALID));
        let interval = settings.map_or(0.0, |settings| settings.upload.interval.as_secs_f64());
        gauge(
            "fated_backup_interval_seconds",
            "Time between two snapshots of the backup, or 0 if it is disabled.",
        )
        .set(interval);
        Self {
            uploader: gauge(
                "fated_backup_is_uploader",
                "1 if this member uploads the backup of the cluster, else 0.",
            ),
            restorable_time: gauge(
                "fated_backup_restorable_timestamp_seconds",
                "Unix time up to which the backup had every change when this member last uploaded.",
            ),
            restorable_revision: gauge(
                "fated_backup_restorable_revision",
                "Newest revision in the backup when this member last uploaded.",
            ),
            snapshot_time: gauge(
                "fated_backup_snapshot_timestamp_seconds",
                "Unix time of the newest snapshot in the backup when this member last uploaded.",
            ),
            verified_time: gauge(
                "fated_backup_verified_timestamp_seconds",
                "Unix time up to which this member has read the backup back and found it intact.",
            ),
            bytes: counter(
                "fated_backup_uploaded_bytes_total",
                "Bytes that this member has uploaded, after compression.",
            ),
            failures: counter(
                "fated_backup_failures_total",
                "Attempts to upload, verify or delete files of the backup that have failed.",
            ),
            damaged: counter(
                "fated_backup_damaged_files_total",
                "Files of the backup that were missing or damaged when they were read back.",
            ),
            gaps: counter(
                "fated_backup_gaps_total",
                "Times that the backup could not be continued, and began with a new snapshot.",
            ),
            url: json!(settings.map(|settings| settings.url.to_string())),
            log: log.clone(),
            failure_logged_at: Cell::new(None),
            has_uploaded: Cell::new(false),
        }
    }

    /// Records an event.
    pub(super) fn on_event(&self, event: UploadEvent, now: Instant) {
        let seconds = |at: Moment| Duration::from_millis(at.time_ms).as_secs_f64();
        let fields = |at: Moment| {
            vec![
                ("url", self.url.clone()),
                ("revision", json!(at.revision)),
                ("time", json!(time_text(at.time_ms))),
            ]
        };
        let in_timeline =
            |at, timeline: u64| [fields(at), vec![("timeline", json!(timeline))]].concat();
        match event {
            UploadEvent::Active(is_active) => self.uploader.set(f64::from(is_active)),
            UploadEvent::Continued { timeline, end } => {
                if self.failure_logged_at.get().is_none() {
                    self.log
                        .info("continuing the backup", &in_timeline(end, timeline));
                }
            }
            UploadEvent::Began {
                timeline,
                start,
                gap,
            } => {
                let mut fields = in_timeline(start, timeline);
                let Some((end, reason)) = gap else {
                    return self.log.info("began a backup", &fields);
                };
                self.gaps.inc();
                fields.push(("previous-end", json!(end.to_string())));
                fields.push(("reason", json!(reason)));
                self.log.warn(
                    "the backup has a gap, and continues in a new timeline",
                    &fields,
                );
            }
            UploadEvent::CaughtUp { from, to } => {
                let fields = [fields(to), vec![("from-revision", json!(from.revision))]].concat();
                self.log
                    .info("the backup has caught up from the store", &fields);
            }
            UploadEvent::Restorable(at) => {
                self.restorable_time.set(seconds(at));
                self.restorable_revision.set(at.revision as f64);
                if self.has_uploaded.get() && self.failure_logged_at.take().is_some() {
                    let fields = [("url", self.url.clone())];
                    self.log
                        .info("the target of the backup accepts files again", &fields);
                }
            }
            UploadEvent::Uploaded(bytes) => {
                self.bytes.inc_by(bytes as u64);
                self.has_uploaded.set(true);
            }
            UploadEvent::Snapshot(at) => {
                if self.snapshot_time.get() != seconds(at) {
                    self.snapshot_time.set(seconds(at));
                    self.log.info("newest snapshot of the backup", &fields(at));
                }
            }
            UploadEvent::Verified(at) => self.verified_time.set(seconds(at)),
            UploadEvent::Deleted(files) => {
                let fields = [("url", self.url.clone()), ("files", json!(files))];
                self.log
                    .info("deleted expired files of the backup", &fields);
            }
            UploadEvent::Failed(error) => self.on_failure(&error, now),
        }
    }

    /// Records an error of the retention. No later upload counts as its recovery.
    pub(super) fn on_retention_error(&self, error: &BackupError) {
        let fields = [
            ("url", self.url.clone()),
            ("error", json!(error.to_string())),
        ];
        if let BackupError::Damaged { .. } = error {
            self.damaged.inc();
            return self.log.error("the backup has a damaged old file", &fields);
        }
        self.failures.inc();
        let message = "the backup has failed to delete expired files";
        self.log.error(message, &fields);
    }

    fn on_failure(&self, error: &BackupError, now: Instant) {
        self.failures.inc();
        self.has_uploaded.set(false);
        let fields = [
            ("url", self.url.clone()),
            ("error", json!(error.to_string())),
        ];
        if let BackupError::Damaged { .. } = error {
            self.damaged.inc();
            let message = "the backup has a damaged file, and gets a new snapshot";
            return self.log.error(message, &fields);
        }
        let logged_at = self.failure_logged_at.get();
        if logged_at.is_none_or(|at| now.since(at) >= FAILURE_LOG_INTERVAL) {
            self.failure_logged_at.set(Some(now));
            self.log
                .error("the backup has failed, and is tried again", &fields);
        }
    }
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::effect::LogLevel;

    use super::*;
    use crate::host::log::LogFormat;

    #[test]
    fn a_recovery_needs_an_upload_and_a_restorable_moment() {
        let log = Log::open(LogLevel::Error, LogFormat::Json, &[]).unwrap();
        let reports = BackupReports::new(&Registry::new(), None, &log);
        let failed = UploadEvent::Failed(BackupError::Storage("full".to_owned()));
        let (part, restorable) = (
            UploadEvent::Uploaded(1),
            UploadEvent::Restorable(Moment::default()),
        );
        for event in [&failed, &part, &failed, &restorable, &part] {
            reports.on_event(event.clone(), Instant::ZERO);
            assert!(reports.failure_logged_at.get().is_some(), "{event:?}");
        }
        reports.on_event(restorable, Instant::ZERO);
        assert!(reports.failure_logged_at.get().is_none());
        reports.on_retention_error(&BackupError::Storage("denied".to_owned()));
        assert_eq!(reports.failures.get(), 3);
        assert!(reports.failure_logged_at.get().is_none());
    }
}
