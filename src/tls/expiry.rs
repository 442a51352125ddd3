//! Detects certificates that expire soon.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rustls::pki_types::{CertificateDer, UnixTime};
use serde_json::{Value, json};

use super::{
    certificate::{parse, subject_text},
    reason::date,
    self_signed::validity,
};

/// Remaining validity below which a certificate causes a warning. For short-lived certificates it
/// is a fifth of their validity period, if that is less.
const WARNING_MARGIN: Duration = Duration::from_hours(14 * 24);
const DAY_SECONDS: u64 = 24 * 60 * 60;
/// Maximum number of warnings at a time. A CA file can have hundreds of certificates.
pub const WARNINGS_MAX: usize = 16;

/// A certificate that expires soon or has expired.
#[derive(Debug)]
pub struct ExpiryWarning {
    path: PathBuf,
    subject: String,
    not_after: SystemTime,
    remaining: Option<Duration>,
    /// Whether this process renews it.
    is_self_signed: bool,
}

/// Returns the certificates of a file that expire soon. `self_signed_margin` replaces the default
/// warning time for certificates that this process creates and renews.
pub fn find_expiring(
    path: &Path,
    certificates: &[CertificateDer<'_>],
    self_signed_margin: Option<Duration>,
) -> Vec<ExpiryWarning> {
    let now = SystemTime::now();
    let parsed = certificates.iter().filter_map(|der| parse(der).ok());
    let expiring = parsed.filter_map(|certificate| {
        let [not_before, not_after] = validity(&certificate);
        let lifetime = not_after.duration_since(not_before).unwrap_or_default();
        let margin = self_signed_margin.unwrap_or(WARNING_MARGIN.min(lifetime / 5));
        let remaining = not_after.duration_since(now).ok();
        remaining
            .is_none_or(|remaining| remaining < margin)
            .then(|| ExpiryWarning {
                path: path.to_owned(),
                subject: subject_text(&certificate),
                not_after,
                remaining,
                is_self_signed: self_signed_margin.is_some(),
            })
    });
    expiring.collect()
}

/// Returns the Unix time at which the first of these certificates expires.
pub fn earliest<'a>(
    certificates: impl Iterator<Item = &'a CertificateDer<'static>>,
) -> Option<Duration> {
    let parsed = certificates.filter_map(|der| parse(der).ok());
    let not_after = parsed.map(|certificate| validity(&certificate)[1]).min()?;
    not_after.duration_since(SystemTime::UNIX_EPOCH).ok()
}

impl ExpiryWarning {
    /// Returns the log message.
    pub fn message(&self) -> &'static str {
        match self.remaining {
            _ if self.is_self_signed => {
                "the self-signed certificate expires soon and will be renewed automatically"
            }
            Some(_) => "a certificate expires soon; replace the file, a restart is not needed",
            None => "a certificate has expired; replace the file, a restart is not needed",
        }
    }

    /// Returns the fields of the log line.
    pub fn fields(&self) -> [(&'static str, Value); 4] {
        let since = self.not_after.duration_since(SystemTime::UNIX_EPOCH);
        let not_after = date(UnixTime::since_unix_epoch(since.unwrap_or_default()));
        let remaining = self.remaining.unwrap_or_default();
        [
            ("file", json!(self.path.display().to_string())),
            ("subject", json!(self.subject)),
            ("not-after", json!(not_after)),
            ("days-left", json!(remaining.as_secs() / DAY_SECONDS)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;
    use crate::generate::{DAY, params};

    fn certificate_until(ends: SystemTime) -> CertificateDer<'static> {
        let mut params: CertificateParams = params(ends);
        params.distinguished_name.push(DnType::CommonName, "etcd-1");
        let made = params.self_signed(&KeyPair::generate().unwrap());
        made.unwrap().der().clone()
    }

    #[test]
    fn warnings_name_file_subject_and_date() {
        let now = SystemTime::now();
        let path = Path::new("server.crt");
        let warned = |ends, margin| find_expiring(path, &[certificate_until(ends)], margin);
        assert!(warned(now + DAY * 365, None).is_empty());
        assert!(
            warned(now + DAY * 5, None).is_empty(),
            "it has a fifth of its time left"
        );
        assert_eq!(warned(now + DAY * 40, Some(DAY * 45)).len(), 1);
        let late = &warned(now - DAY / 48, None)[0];
        assert!(late.message().contains("has expired"));
        let fields = late.fields().map(|(_, value)| value.to_string());
        assert!(fields[0].contains("server.crt") && fields[1].contains("CN=etcd-1"));
        assert!(fields[2].ends_with("Z\"") && fields[3] == "0");
    }
}
