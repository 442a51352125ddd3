//! Gauges of the available disk space, of lost files and of the state of certificates.
//!
//! Invariant: a scrape reads only memory, so a disk that hangs does not delay it.

use std::{path::PathBuf, time::Duration};

use fated_tls::Tls;
use prometheus::{
    GaugeVec, IntGauge, Opts, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

use super::storage::Store;
use crate::host::{metrics::register, wal::WalDir};

const VALID: &str = "the metric name and label are valid";

/// Reports the available space for the store and for the log, and the loss of their files.
#[derive(Clone)]
pub(super) struct DiskGauges {
    space: GaugeVec,
    files_lost: IntGauge,
    /// Label and path of each directory.
    dirs: [(&'static str, PathBuf); 2],
}

impl DiskGauges {
    /// Registers the gauges with their first values.
    pub(super) fn new(registry: &Registry, store: &Store, wal: &WalDir) -> Self {
        let options = Opts::new(
            "fated_disk_available_bytes",
            "Bytes available on the file system of the store or of the log.",
        );
        let space = GaugeVec::new(options, &["directory"]).expect(VALID);
        let files_lost = IntGauge::new(
            "fated_disk_files_lost",
            "1 if a directory or an open file of the store or the log is no longer in place.",
        );
        let dirs = [("store", store.held_dir()), ("log", wal.held_dir())];
        let gauges = Self {
            space: register(registry, space),
            files_lost: register(registry, files_lost.expect(VALID)),
            dirs: dirs.map(|(label, dir)| (label, dir.path().to_owned())),
        };
        gauges.update_space();
        gauges
    }

    pub(super) fn set_files_lost(&self, is_lost: bool) {
        self.files_lost.set(i64::from(is_lost));
    }

    /// Measures both file systems, and blocks while one hangs. A failure keeps the last value.
    pub(super) fn update_space(&self) {
        for (label, path) in &self.dirs {
            if let Ok(Some(bytes)) = fated_lmdb::available_bytes(path) {
                self.space.with_label_values(&[*label]).set(bytes as f64);
            }
        }
    }
}

/// Registers the gauges of the certificates for clients and for peers.
pub(super) fn register_certificates(registry: &Registry, clients: Option<Tls>, peers: Option<Tls>) {
    let options = Opts::new(
        "fated_certificate_expiry_timestamp_seconds",
        "Earliest Unix time at which a loaded certificate or CA expires, or 0 without any.",
    );
    let expiry = GaugeVec::new(options, &["listener"]).expect(VALID);
    let options = Opts::new(
        "fated_certificate_files_invalid",
        "1 if a changed TLS file cannot be loaded, so that its earlier content is in use, else 0.",
    );
    let invalid = GaugeVec::new(options, &["listener"]).expect(VALID);
    let listeners = [("client", clients), ("peer", peers)];
    register(
        registry,
        CertificateCollector {
            expiry,
            invalid,
            listeners,
        },
    );
}

/// Reads the state of the current TLS configurations whenever the metrics are read.
#[derive(Clone)]
struct CertificateCollector {
    expiry: GaugeVec,
    invalid: GaugeVec,
    listeners: [(&'static str, Option<Tls>); 2],
}

impl Collector for CertificateCollector {
    fn desc(&self) -> Vec<&Desc> {
        [self.expiry.desc(), self.invalid.desc()].concat()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        for (label, tls) in &self.listeners {
            let expiry = tls.as_ref().and_then(Tls::earliest_expiry);
            let seconds = expiry.as_ref().map_or(0.0, Duration::as_secs_f64);
            self.expiry.with_label_values(&[*label]).set(seconds);
            let is_invalid = tls.as_ref().is_some_and(Tls::has_invalid_files);
            (self.invalid.with_label_values(&[*label])).set(u8::from(is_invalid).into());
        }
        [self.expiry.collect(), self.invalid.collect()].concat()
    }
}
