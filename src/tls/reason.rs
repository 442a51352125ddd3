//! Error texts for failed handshakes. They equal those of etcd where it has one.

use std::{fmt, io, sync::Arc};

use chrono::{DateTime, SecondsFormat};
use rustls::{
    AlertDescription, CertificateError, Error, InvalidMessage, OtherError, pki_types::UnixTime,
};

use super::plaintext;

/// A rejection for which `rustls` has no error variant.
#[derive(Debug)]
enum CertificateRejection {
    /// The certificate cannot be verified.
    Unverified(String),
    /// The certificate is valid but excluded by the configuration.
    Excluded(String),
}

impl fmt::Display for CertificateRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unverified(reason) | Self::Excluded(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for CertificateRejection {}

/// Returns an error for a certificate that cannot be verified, with a custom reason.
pub fn verification_error(reason: impl Into<String>) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(CertificateRejection::Unverified(
        reason.into(),
    ))))
}

/// Returns an error for a certificate that is excluded by the configuration, such as a revoked one.
pub fn exclusion_error(reason: impl Into<String>) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(CertificateRejection::Excluded(
        reason.into(),
    ))))
}

/// Returns the text for a failed handshake.
pub fn text(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return "EOF".to_owned();
    }
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    match cause {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            plaintext::REASON.to_owned()
        }
        Some(Error::NoCertificatesPresented) => {
            "tls: client didn't provide a certificate".to_owned()
        }
        Some(Error::InvalidCertificate(error)) => match error {
            CertificateError::Other(other)
                if matches!(
                    other.0.downcast_ref(),
                    Some(CertificateRejection::Excluded(_))
                ) =>
            {
                other.0.to_string()
            }
            _ => {
                let reason = certificate_error_text(error);
                format!("tls: failed to verify certificate: x509: {reason}")
            }
        },
        Some(Error::AlertReceived(alert)) => match alert_text(*alert) {
            Some(alert_text) => format!("remote error: tls: {alert_text}"),
            None => format!("remote error: tls: {alert:?}"),
        },
        Some(_) | None => error.to_string(),
    }
}

/// Returns the text for a rejected certificate.
pub fn certificate_error_text(error: &CertificateError) -> String {
    match error {
        CertificateError::Other(other) => other.0.to_string(),
        CertificateError::BadEncoding => "malformed certificate; issue it again".to_owned(),
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::ExpiredContext { time, not_after } => format!(
            "certificate has expired or is not yet valid: current time {} is after {}",
            date(*time),
            date(*not_after)
        ),
        CertificateError::NotValidYetContext { time, not_before } => format!(
            "certificate has expired or is not yet valid: current time {} is before {}",
            date(*time),
            date(*not_before)
        ),
        CertificateError::InvalidPurpose => {
            "certificate specifies an incompatible key usage".to_owned()
        }
        other => other.to_string(),
    }
}

/// Formats a time like etcd: `2027-01-31T08:00:00Z`.
pub fn date(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    let time = DateTime::from_timestamp(seconds, 0).unwrap_or(DateTime::<chrono::Utc>::MAX_UTC);
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Returns Go's text for an alert of the other side.
fn alert_text(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        _ => return None,
    })
}
