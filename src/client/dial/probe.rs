//! Identifies the protocol of a port that does not respond as its endpoint requires.

use std::time::Duration;

use fated_core::host::wire::Handshake;
use fated_tls::Protocol;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use super::{
    Dialer, Place, Target,
    error::DialError,
    handshake::{Mismatch, verify},
};

/// Timeout of each probe.
const LIMIT: Duration = Duration::from_secs(1);
/// Empty TLS client hello. A TLS server replies with an alert.
const TLS_HELLO: [u8; 9] = [0x16, 3, 1, 0, 4, 1, 0, 0, 0];
/// First bytes of a TLS handshake and of a TLS alert.
const OF_TLS: [u8; 2] = [0x16, 0x15];

impl Target {
    /// Returns the same target with or without TLS.
    fn by(&self, is_secure: bool) -> Self {
        Self {
            is_secure,
            ..self.clone()
        }
    }

    /// Returns the URL of the target with or without TLS.
    fn url(&self, is_secure: bool) -> String {
        match (&self.place, is_secure) {
            (Place::Tcp { .. }, false) => format!("http://{}", self.place.authority()),
            (Place::Tcp { .. }, true) => format!("https://{}", self.place.authority()),
            (Place::Unix(path), false) => format!("unix:{path}"),
            (Place::Unix(path), true) => format!("unixs:{path}"),
        }
    }
}

impl Dialer {
    /// Explains why a port that accepts connections did not answer in HTTP/2.
    pub(super) async fn explain(&self, target: &Target, mismatch: Option<Mismatch>) -> DialError {
        let inquiry = Handshake::INQUIRY.encode();
        let (speaks_tls, is_peer_port) = tokio::join!(
            async {
                matches!(mismatch, Some(Mismatch::Tls))
                    || (!target.is_secure && self.replies(target, &TLS_HELLO, &OF_TLS).await)
            },
            self.replies(target, &inquiry, &inquiry[..1]),
        );
        if speaks_tls {
            let url = target.url(true);
            return DialError::lasting(
                "the port speaks TLS",
                format!("use {url}, with --cacert if its CA is not one of the system"),
            );
        }
        if is_peer_port {
            return DialError::lasting(
                "this is the port for other members (--listen-peer-urls)",
                "use a client URL of the member (--listen-client-urls, port 2379 by default)",
            );
        }
        match mismatch {
            None => DialError::from_dial_timeout(self.limit),
            Some(mismatch) => {
                DialError::from_protocol_mismatch(&mismatch, target.is_secure.then_some(self.given))
            }
        }
    }

    /// Explains a failed TLS handshake if the port uses HTTP without TLS.
    pub(super) async fn explain_without_tls(
        &self,
        target: &Target,
        refusal: DialError,
    ) -> DialError {
        let plain = target.by(false);
        let Ok(socket) = self.dial(&plain, Protocol::Http2).await else {
            return refusal;
        };
        match timeout(LIMIT, verify(socket)).await {
            Ok(Ok(_) | Err(Mismatch::Http1)) => DialError::lasting(
                "the port does not speak TLS",
                format!("use {}", target.url(false)),
            ),
            Ok(Err(_)) | Err(_) => refusal,
        }
    }

    /// Returns true if the first byte of the port's reply to `question` is one of `expected`.
    async fn replies(&self, target: &Target, question: &[u8], expected: &[u8]) -> bool {
        let ask = async {
            let mut socket = self.dial(target, Protocol::Link).await.ok()?;
            socket.write_all(question).await.ok()?;
            socket.flush().await.ok()?;
            socket.read_u8().await.ok()
        };
        let first = timeout(LIMIT, ask).await.ok().flatten();
        first.is_some_and(|first| expected.contains(&first))
    }
}
