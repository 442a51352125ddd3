//! Settings of the API layer.

use std::{sync::Arc, time::Duration};

use fated_core::kernel::limits;

use super::login::Signer;

/// Limits that the API layer enforces, and its settings for connections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApiLimits {
    /// `--max-request-bytes`.
    pub request_bytes_max: usize,
    /// `--max-txn-ops`.
    pub txn_ops_max: usize,
    /// `--max-concurrent-streams`.
    pub streams_max: u32,
    /// `--grpc-keepalive-min-time`. A client that pings more often is disconnected.
    pub keepalive_min_time: Duration,
    /// `--grpc-keepalive-interval`. `None` if the server sends no pings.
    pub keepalive_interval: Option<Duration>,
    /// `--grpc-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// Maximum duration of a health probe. Equals the request timeout.
    pub health_timeout: Duration,
    /// Version that `/version` reports.
    pub version: String,
    /// `--bcrypt-cost`.
    pub bcrypt_cost: u32,
    /// `--auth-token-ttl`.
    pub token_time_to_live: Duration,
    /// Signer of `--auth-token=jwt`. `None` for simple tokens.
    pub signer: Option<Arc<Signer>>,
    /// `--client-cert-auth`: whether client certificates authenticate users.
    pub by_certificate: bool,
    /// `--enable-grpc-gateway`.
    pub gateway: bool,
    /// `--enable-ui`.
    pub ui: bool,
    /// `--enable-v2`.
    pub v2: bool,
    /// `--cors`: origins whose pages may read responses. `*` allows all.
    pub cors: Vec<String>,
    /// `--host-whitelist`: host names accepted in plain HTTP requests. `*` allows all.
    pub host_whitelist: Vec<String>,
}

impl Default for ApiLimits {
    fn default() -> Self {
        Self {
            request_bytes_max: limits::REQUEST_BYTES_MAX,
            txn_ops_max: limits::TXN_OPS_MAX,
            streams_max: u32::MAX,
            keepalive_min_time: Duration::from_secs(5),
            keepalive_interval: Some(Duration::from_hours(2)),
            keepalive_timeout: Duration::from_secs(20),
            health_timeout: Duration::from_secs(7),
            version: "3.7.1".to_owned(),
            bcrypt_cost: 10,
            token_time_to_live: Duration::from_secs(300),
            signer: None,
            by_certificate: false,
            gateway: true,
            ui: true,
            v2: false,
            cors: vec!["*".to_owned()],
            host_whitelist: vec!["*".to_owned()],
        }
    }
}

impl ApiLimits {
    /// Returns the storage version: the minor version followed by `.0`.
    pub fn storage_version(&self) -> String {
        let end = self.version.rfind('.').unwrap_or(self.version.len());
        format!("{}.0", &self.version[..end])
    }
}
