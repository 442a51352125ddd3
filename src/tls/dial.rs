//! TLS client connections.

use std::{
    io::{self, Read, Write},
    sync::Arc,
    time::Duration,
};

use fated_core::kernel::limits;
use rustls::{ClientConnection, StreamOwned, pki_types::ServerName};
use tokio::{
    net::{TcpStream, UnixStream},
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{
    reason,
    socket::MovableSocket,
    state::Tls,
    stream::Stream,
    verifier::{capture_peer_certificate, revoked_text},
};

const TIMEOUT: Duration = Duration::from_secs(limits::TLS_HANDSHAKE_SECONDS_MAX);

/// The protocol of a TLS connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// Links between members. Sent without an ALPN identifier.
    Link,
    /// HTTP/2.
    Http2,
}

impl From<TcpStream> for MovableSocket {
    fn from(socket: TcpStream) -> Self {
        Self::Tcp(socket)
    }
}

impl From<UnixStream> for MovableSocket {
    fn from(socket: UnixStream) -> Self {
        Self::Unix(socket)
    }
}

impl Tls {
    /// Runs the TLS handshake with `host` on an open connection.
    pub async fn connect(
        &self,
        socket: impl Into<MovableSocket>,
        host: &str,
        protocol: Protocol,
    ) -> io::Result<Stream> {
        let mut socket = socket.into();
        socket.detach()?;
        let name = parse_server_name(host)?;
        let config = self.0.client().map_err(io::Error::other)?;
        let context = Arc::clone(&self.0);
        let host = host.to_owned();
        let work = async move {
            socket.attach()?;
            let alpn = match protocol {
                Protocol::Link => Vec::new(),
                Protocol::Http2 => vec![b"h2".to_vec()],
            };
            let connector = TlsConnector::from(config);
            let connect = connector.with_alpn(alpn).connect(name, socket);
            let (handshake, peer) = capture_peer_certificate(timeout(TIMEOUT, connect)).await;
            let handshake = handshake.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
            // The kind `Other` marks a failed handshake. The inner error keeps the original kind.
            let describe = |error: io::Error| io::Error::new(error.kind(), reason::text(&error));
            let mut tls = handshake.map_err(|error| io::Error::other(describe(error)))?;
            let mut revocation = None;
            if let Some(peer) = peer.filter(|_| !context.settings.insecure) {
                revocation = Some(context.connections.register(peer.clone(), host));
                if let Some(serial) = context.current().revoked.find(&peer.serials) {
                    return Err(io::Error::other(revoked_text(serial)));
                }
            }
            tls.get_mut().0.detach()?;
            Ok(Stream::new(tls, revocation))
        };
        let mut stream = self.0.thread.run(work).await?;
        stream.attach()?;
        Ok(stream)
    }

    /// Like [`connect`](Self::connect), but blocks the thread. The time limit is that of the
    /// socket.
    pub fn connect_blocking<S: Read + Write>(
        &self,
        mut socket: S,
        host: &str,
    ) -> io::Result<StreamOwned<ClientConnection, S>> {
        let config = self.0.client().map_err(io::Error::other)?;
        let connection = ClientConnection::new(config, parse_server_name(host)?);
        let mut connection = connection.map_err(io::Error::other)?;
        let handshake = connection.complete_io(&mut socket);
        handshake.map_err(|error| io::Error::new(error.kind(), reason::text(&error)))?;
        Ok(StreamOwned::new(connection, socket))
    }
}

fn parse_server_name(host: &str) -> io::Result<ServerName<'static>> {
    // A certificate names an IPv6 address without its zone.
    let zoned = host.split_once('%').filter(|(ip, _)| ip.contains(':'));
    let name = zoned.map_or(host, |(ip, _)| ip);
    ServerName::try_from(name.to_owned()).map_err(|error| {
        io::Error::other(format!("{host:?} is not a valid TLS server name: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_name_has_no_zone() {
        let name = |host| parse_server_name(host).ok();
        assert_eq!(name("fe80::1%25eth0"), Some(name("fe80::1").unwrap()));
        assert_eq!(name("a.example%25eth0"), None);
    }
}
