//! Reasons why an endpoint cannot be used, each with a remedy.

use std::{error::Error, fmt, io, time::Duration};

use fated_tls as tls;
use tonic::Status;

use super::handshake::HandshakeError;
use crate::error::sources;

const TIMEOUT_REMEDY: &str =
    "check that the member runs and that no firewall drops its packets, or raise --dial-timeout";

/// Reason why there is no connection. No request was sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DialError {
    /// Cause, preceded by the endpoint after a call of [`DialError::with_endpoint`].
    cause: String,
    /// Action for the user. Empty if the cause is sufficient.
    remedy: String,
    /// Whether further attempts will fail until the configuration is changed.
    pub(crate) is_permanent: bool,
    /// Whether the server did not reply with TLS, so that the port may not support it.
    pub(crate) may_lack_tls: bool,
    /// Whether an endpoint was silent or has rejected this client, so that its member may run.
    may_be_running: bool,
}

/// TLS files that the flags name.
#[derive(Clone, Copy, Default, Debug)]
pub struct TlsFilesInUse {
    /// Whether `--cacert` is set.
    pub authority: bool,
    /// Whether `--cert` is set.
    pub certificate: bool,
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        match &*self.remedy {
            "" => Ok(()),
            remedy => write!(f, "; {remedy}"),
        }
    }
}

impl Error for DialError {}

impl DialError {
    /// Returns the reason why a call was not sent, if there was no connection.
    pub fn from_status(status: &Status) -> Option<&Self> {
        sources(status).find_map(|error| error.downcast_ref())
    }

    /// Returns true if no member runs at any endpoint. A timeout does not show that.
    pub fn is_every_member_down(&self) -> bool {
        !self.may_be_running
    }

    /// Creates an error that may resolve itself.
    pub(super) fn transient(cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            cause: cause.into(),
            remedy: remedy.into(),
            is_permanent: false,
            may_lack_tls: false,
            may_be_running: false,
        }
    }

    /// Creates an error that lasts until the configuration is changed.
    pub(super) fn permanent(cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            is_permanent: true,
            may_be_running: true,
            ..Self::transient(cause, remedy)
        }
    }

    /// Converts an error of the operating system.
    pub(super) fn from_io(error: &io::Error) -> Self {
        let text = error.to_string();
        let mut parts = text.split(" (os error ");
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            text += part.split_once(')').map_or(part, |(_, rest)| rest);
        }
        let remedy = match error.kind() {
            _ if text.contains("lookup") => "correct the name in --endpoints, or its DNS record",
            io::ErrorKind::ConnectionRefused => {
                "start the member, or correct the address in --endpoints"
            }
            io::ErrorKind::NotFound => "start the member, or correct the path in --endpoints",
            io::ErrorKind::PermissionDenied => "run as a user who may write to the socket",
            io::ErrorKind::TimedOut => TIMEOUT_REMEDY,
            _ => "check the address in --endpoints and the network",
        };
        let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
        Self {
            may_be_running: error.kind() == io::ErrorKind::TimedOut,
            ..Self::transient(format!("{}{rest}", first.to_lowercase()), remedy)
        }
    }

    /// Reports that no reply came within `--dial-timeout`.
    pub(super) fn from_dial_timeout(limit: Duration) -> Self {
        let text = format!("no answer within {limit:?}");
        Self::from_io(&io::Error::new(io::ErrorKind::TimedOut, text))
    }

    /// Converts the reason of a failed TLS handshake.
    pub(super) fn from_tls_failure(reason: &str, tls_files: TlsFilesInUse) -> Self {
        let has = |part| reason.contains(part);
        if reason == "EOF" || has("first record") {
            let cause = "the connection was closed during the TLS handshake";
            return Self {
                may_lack_tls: true,
                ..Self::transient(cause, "check that the port of the member speaks TLS")
            };
        }
        let remedy = if has("remote error") && has("certificate") {
            match tls_files.certificate {
                false => "the member requires a certificate: set --cert and --key",
                true => "the member refuses the certificate in --cert; see its log for the reason",
            }
        } else if has("unknown authority") {
            match tls_files.authority {
                false => "set --cacert to the CA that signed the certificate of the member",
                true => "the CA in --cacert did not sign the certificate of the member",
            }
        } else if has("expired") {
            "renew the certificate of the member, or correct the clock of this machine"
        } else if has("valid for") {
            "use a name from the certificate of the member in --endpoints"
        } else {
            ""
        };
        Self::permanent(reason, remedy)
    }

    /// Reports that a connection was established but does not support HTTP/2.
    pub(super) fn from_protocol_mismatch(
        mismatch: &HandshakeError,
        tls_files: Option<TlsFilesInUse>,
    ) -> Self {
        match (mismatch, tls_files) {
            (HandshakeError::Failed(error), Some(tls_files)) if error.get_ref().is_some() => {
                Self::from_tls_failure(&tls::reason_of(error), tls_files)
            }
            (HandshakeError::Failed(_) | HandshakeError::Closed, Some(tls_files)) => {
                let remedy = match tls_files.certificate {
                    false => "if the member requires a certificate, set --cert and --key",
                    true => "see the log of the member for the reason",
                };
                Self::transient(
                    "the member closed the connection after the handshake",
                    remedy,
                )
            }
            (HandshakeError::Failed(_) | HandshakeError::Closed, None) => Self::transient(
                "the connection was closed without a response",
                "correct the port in --endpoints, or wait until the member has started",
            ),
            (HandshakeError::Tls | HandshakeError::Http1 | HandshakeError::Unknown, _) => {
                Self::permanent(
                    "the port does not speak HTTP/2",
                    "use a client URL of the member (--listen-client-urls, port 2379 by default)",
                )
            }
        }
    }

    /// Puts the endpoint in front of the cause.
    pub(super) fn with_endpoint(mut self, endpoint: &str) -> Self {
        self.cause = format!("{endpoint}: {}", self.cause);
        self
    }

    /// Combines the errors of several endpoints, with each remedy once. The result is final if
    /// all of them are.
    pub(super) fn combine(errors: Vec<Self>) -> Self {
        let is_permanent = errors.iter().all(|error| error.is_permanent);
        let may_be_running = errors.iter().any(|error| error.may_be_running);
        let mut causes = Vec::new();
        let mut remedies = Vec::new();
        for Self { cause, remedy, .. } in errors {
            causes.push(cause);
            if !remedy.is_empty() && !remedies.contains(&remedy) {
                remedies.push(remedy);
            }
        }
        Self {
            cause: causes.join("; "),
            remedy: remedies.join("; "),
            is_permanent,
            may_lack_tls: false,
            may_be_running,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_endpoints_share_a_remedy() {
        let refused = DialError::from_io(&io::ErrorKind::ConnectionRefused.into());
        let all = DialError::combine(vec![
            refused.clone().with_endpoint("a:1"),
            refused.with_endpoint("b:2"),
        ]);
        assert_eq!(
            all.to_string(),
            "a:1: connection refused; b:2: connection refused; start the member, or correct the \
             address in --endpoints"
        );
        assert!(!all.is_permanent);
    }

    #[test]
    fn a_silent_or_rejecting_member_is_not_down() {
        let refused = DialError::from_io(&io::ErrorKind::ConnectionRefused.into());
        assert!(refused.is_every_member_down());
        let silent = DialError::from_dial_timeout(Duration::from_secs(1));
        for other in [
            silent,
            DialError::from_tls_failure("expired", <_>::default()),
        ] {
            assert!(!DialError::combine(vec![refused.clone(), other]).is_every_member_down());
        }
    }

    #[test]
    fn a_refused_certificate_names_the_flag_that_helps() {
        let remedy = |reason, authority, certificate| {
            let tls_files = TlsFilesInUse {
                authority,
                certificate,
            };
            DialError::from_tls_failure(reason, tls_files).remedy
        };
        let unknown = "tls: failed to verify certificate: x509: certificate signed by unknown \
                       authority";
        assert!(remedy(unknown, false, false).starts_with("set --cacert"));
        assert!(remedy(unknown, true, false).contains("did not sign"));
        let required = "remote error: tls: certificate required";
        assert!(remedy(required, true, false).contains("set --cert and --key"));
        let refused = "remote error: tls: bad certificate";
        assert!(remedy(refused, true, true).contains("refuses the certificate in --cert"));
    }
}
