//! Log messages of TLS, with a rate limit for rejected connections.

use std::{
    fmt,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use fated_core::kernel::{effect::LogLevel, limits};
use serde_json::{Value, json};

use super::certificate::ClientCertificate;

/// Writes a log line.
pub type LogCallback = Arc<dyn Fn(LogLevel, &str, &[(&str, Value)]) + Send + Sync>;

const WINDOW: Duration = Duration::from_secs(10);

/// Writes log lines. Those about rejected connections are rate-limited, because clients can
/// reconnect at any rate.
pub struct TlsLog {
    write: LogCallback,
    window: Mutex<RejectionWindow>,
}

struct RejectionWindow {
    since: Instant,
    logged: u32,
    suppressed: u64,
}

/// A rejected connection.
#[derive(Debug)]
pub struct Rejection {
    /// Remote address.
    pub from: String,
    /// Server name that the client requested (SNI).
    pub server_name: String,
    /// Certificate of the client, if it presented one.
    pub certificate: Option<Arc<ClientCertificate>>,
    /// Reason of the rejection.
    pub reason: String,
    /// Whether the client closed the connection without sending data, like a port check.
    pub is_eof: bool,
}

impl fmt::Debug for TlsLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Report")
    }
}

impl TlsLog {
    pub fn new(write: LogCallback) -> Self {
        let window = RejectionWindow {
            since: Instant::now(),
            logged: 0,
            suppressed: 0,
        };
        Self {
            write,
            window: Mutex::new(window),
        }
    }

    pub fn info(&self, message: &str, fields: &[(&str, Value)]) {
        (self.write)(LogLevel::Info, message, fields);
    }

    pub fn warn(&self, message: &str, fields: &[(&str, Value)]) {
        (self.write)(LogLevel::Warn, message, fields);
    }

    /// Logs a rejected connection, with etcd's message and fields.
    pub fn log_rejection(&self, message: &str, rejection: &Rejection) {
        let suppressed = match rejection.is_eof {
            true => Some(0),
            false => self.admit(Instant::now()),
        };
        let Some(suppressed) = suppressed else {
            return;
        };
        let mut fields = vec![
            ("remote-addr", json!(rejection.from)),
            ("server-name", json!(rejection.server_name)),
        ];
        if let Some(certificate) = &rejection.certificate {
            let addresses = certificate.ip_addresses.iter().map(IpAddr::to_string);
            fields.push(("ip-addresses", json!(addresses.collect::<Vec<_>>())));
            fields.push(("dns-names", json!(certificate.dns_names)));
            fields.push(("common-name", json!(certificate.common_name)));
        }
        fields.push(("error", json!(rejection.reason)));
        if suppressed > 0 {
            fields.push(("others-since", json!(suppressed)));
        }
        let level = match rejection.is_eof {
            true => LogLevel::Debug,
            false => LogLevel::Warn,
        };
        (self.write)(level, message, &fields);
    }

    /// Returns the number of rejections suppressed since the last logged one, or `None` if this one
    /// is suppressed as well.
    fn admit(&self, now: Instant) -> Option<u64> {
        let mut window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        if now.duration_since(window.since) >= WINDOW {
            window.since = now;
            window.logged = 0;
        }
        if window.logged >= limits::TLS_REJECTIONS_LOGGED_MAX {
            window.suppressed += 1;
            return None;
        }
        window.logged += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_logged_at_a_bounded_rate_and_counted() {
        let report = TlsLog::new(Arc::new(|_, _, _| {}));
        let now = Instant::now();
        for _ in 0..limits::TLS_REJECTIONS_LOGGED_MAX {
            assert_eq!(report.admit(now), Some(0));
        }
        for _ in 0..5 {
            assert_eq!(report.admit(now), None);
        }
        assert_eq!(report.admit(now + WINDOW), Some(5));
        assert_eq!(report.admit(now + WINDOW), Some(0));
    }
}
