//! Identifies the protocol of a port that does not respond as its endpoint requires.

use std::time::Duration;

use fated_core::host::wire::Handshake;
use fated_tls::Protocol;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::{
    Dialer, Target, TargetAddress,
    error::DialError,
    handshake::{HandshakeError, verify},
};

/// Timeout of each probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Empty TLS client hello. A TLS server replies with an alert.
const TLS_HELLO: [u8; 9] = [0x16, 3, 1, 0, 4, 1, 0, 0, 0];
/// First bytes of a TLS handshake and of a TLS alert.
const TLS_RECORD_TYPES: [u8; 2] = [0x16, 0x15];

impl Target {
    /// Returns the same target with or without TLS.
    fn with_tls(&self, is_secure: bool) -> Self {
        Self {
            is_secure,
            ..self.clone()
        }
    }

    /// Returns the URL of the target with or without TLS.
    fn url(&self, is_secure: bool) -> String {
        match (&self.address, is_secure) {
            (TargetAddress::Tcp { .. }, false) => format!("http://{}", self.address.authority()),
            (TargetAddress::Tcp { .. }, true) => format!("https://{}", self.address.authority()),
            (TargetAddress::Unix(path), false) => format!("unix:{path}"),
            (TargetAddress::Unix(path), true) => format!("unixs:{path}"),
        }
    }
}

impl Dialer {
    /// Explains why a port that accepts connections did not answer in HTTP/2.
    pub(super) async fn diagnose(
        &self,
        target: &Target,
        mismatch: Option<HandshakeError>,
    ) -> DialError {
        let inquiry = Handshake::INQUIRY.encode();
        let (uses_tls, is_peer_port) = tokio::join!(
            async {
                matches!(mismatch, Some(HandshakeError::Tls))
                    || (!target.is_secure
                        && self
                            .reply_starts_with(target, &TLS_HELLO, &TLS_RECORD_TYPES)
                            .await)
            },
            self.reply_starts_with(target, &inquiry, &inquiry[..1]),
        );
        if uses_tls {
            let url = target.url(true);
            return DialError::permanent(
                "the port speaks TLS",
                format!("use {url}, with --cacert if its CA is not one of the system"),
            );
        }
        if is_peer_port {
            return DialError::permanent(
                "this is the port for other members (--listen-peer-urls)",
                "use a client URL of the member (--listen-client-urls, port 2379 by default)",
            );
        }
        match mismatch {
            None => DialError::from_dial_timeout(self.limit),
            Some(mismatch) => DialError::from_protocol_mismatch(
                &mismatch,
                target.is_secure.then_some(self.tls_files),
            ),
        }
    }

    /// Explains a failed TLS handshake if the port uses HTTP without TLS.
    pub(super) async fn diagnose_missing_tls(
        &self,
        target: &Target,
        error: DialError,
    ) -> DialError {
        let plain = target.with_tls(false);
        let Ok(socket) = self.dial(&plain, Protocol::Http2).await else {
            return error;
        };
        match timeout(PROBE_TIMEOUT, verify(socket)).await {
            Ok(Ok(_) | Err(HandshakeError::Http1)) => DialError::permanent(
                "the port does not speak TLS",
                format!("use {}", target.url(false)),
            ),
            Ok(Err(_)) | Err(_) => error,
        }
    }

    /// Returns true if the first byte of the port's reply to `request` is one of `expected`.
    async fn reply_starts_with(&self, target: &Target, request: &[u8], expected: &[u8]) -> bool {
        let exchange = async {
            let mut socket = self.dial(target, Protocol::Link).await.ok()?;
            socket.write_all(request).await.ok()?;
            socket.flush().await.ok()?;
            socket.read_u8().await.ok()
        };
        let first = timeout(PROBE_TIMEOUT, exchange).await.ok().flatten();
        first.is_some_and(|first| expected.contains(&first))
    }
}
