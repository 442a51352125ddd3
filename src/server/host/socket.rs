//! Connections between members over TCP or unix sockets, with or without TLS.
//!
//! A machine that loses power or its network does not close its connections. The core detects
//! unreachable peers itself, but not on all connections, such as abandoned incoming ones and those
//! with much data in flight. The operating system closes these after [`LinkTimeouts::silence`]
//! without a packet from the other machine. Machines with slow or stopped processes still send
//! acknowledgements, so their connections remain open.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use fated_net::{Dialer, TcpListener};
use fated_platform::set_tcp_timeout;
use fated_tls as tls;
use fated_tls::{Protocol, Tls, Transport};
use tokio::{
    io::{AsyncRead, AsyncWrite, split},
    net::{TcpStream, UnixListener, UnixStream},
};

use super::starting::HeldConnections;

/// Error for a member with TLS if this member has no TLS configuration.
pub(crate) const NO_TLS_ERROR: &str = "the peer URL requires TLS, but this member has no \
                                       certificate or CA; set --peer-trusted-ca-file, and \
                                       --peer-cert-file with --peer-key-file, or --peer-auto-tls";

/// Time limits for connections to other members, derived from the election timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LinkTimeouts {
    /// Time limit of the lookup and the connect of a dial, without the handshakes.
    pub connect: Duration,
    /// Interval of repeated connection attempts while a dial is unanswered.
    pub retry: Duration,
    /// Time without any acknowledgement after which a connection is closed.
    pub silence: Duration,
}

impl LinkTimeouts {
    /// Lower bound of `silence`, independent of the election timeout.
    const SILENCE_MIN: Duration = Duration::from_secs(3);

    /// Returns the limits for an election timeout.
    pub(crate) fn from_election(election: Duration) -> Self {
        Self {
            connect: election - election / 10,
            retry: election / 4,
            silence: election.saturating_mul(3).max(Self::SILENCE_MIN),
        }
    }
}

/// The address of a member's peer endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PeerAddress<'a> {
    /// TCP address or socket path.
    pub target: SocketTarget<'a>,
    /// Whether the endpoint uses TLS.
    pub is_secure: bool,
}

/// A TCP address or the path of a unix socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SocketTarget<'a> {
    /// `host:port`.
    Tcp(&'a str),
    /// Path of a unix socket.
    Unix(&'a str),
}

impl<'a> PeerAddress<'a> {
    /// Parses a peer URL. Returns `None` if it is not supported.
    pub fn parse(url: &'a str) -> Option<Self> {
        for (scheme, is_secure) in [("unix://", false), ("unixs://", true)] {
            if let Some(path) = url.strip_prefix(scheme) {
                let target = SocketTarget::Unix(path);
                return (!path.is_empty()).then_some(Self { target, is_secure });
            }
        }
        let (address, is_secure) = match url.strip_prefix("https://") {
            Some(address) => (address, true),
            None => (url.strip_prefix("http://")?, false),
        };
        let address = address.trim_end_matches('/');
        let (host, port) = address.rsplit_once(':')?;
        port.parse::<u16>().ok()?;
        let target = SocketTarget::Tcp(address);
        (!host.is_empty() && !host.contains('/')).then_some(Self { target, is_secure })
    }

    /// Returns the host name that the certificate of this endpoint must contain.
    pub fn host(&self) -> &'a str {
        let address = match self.target {
            SocketTarget::Tcp(address) => address,
            // The host of an absolute path is `localhost`. URLs such as `unixs://localhost:name`
            // contain a host.
            SocketTarget::Unix(path) if path.starts_with('/') => "localhost:",
            SocketTarget::Unix(path) => path,
        };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

/// A listener for connections of other members.
#[derive(Debug)]
pub enum PeerListener {
    /// TCP.
    Tcp(TcpListener),
    /// A unix socket.
    Unix(UnixListener),
    /// TLS over either.
    Tls(tls::Listener),
    /// Connections that the other listeners accepted during the boot.
    Held(HeldConnections),
}

impl PeerListener {
    /// Waits for the next connection and returns it with the address of the remote end.
    pub(super) async fn accept(
        &mut self,
        timeouts: LinkTimeouts,
    ) -> io::Result<(PeerSocket, String)> {
        Ok(match self {
            Self::Held(connections) => connections.next().await,
            Self::Tcp(listener) => {
                let (socket, from) = listener.accept().await?;
                (PeerSocket::tcp(socket, timeouts), from.to_string())
            }
            Self::Unix(listener) => {
                let socket = fated_net::accept_unix(listener).await?;
                (PeerSocket::unix(socket), "unix".to_owned())
            }
            Self::Tls(listener) => {
                let accepted = listener.accept().await?;
                let from = accepted.from.map(|from| from.to_string());
                let from = from.unwrap_or_else(|| "unix".to_owned());
                let Transport::Tls(stream) = accepted.transport else {
                    unreachable!("a TLS peer listener accepts only TLS");
                };
                (PeerSocket::tls(stream, timeouts), from)
            }
        })
    }
}

/// A connection, split into reader and writer.
pub(super) struct PeerSocket {
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
}

impl PeerSocket {
    /// Connects to a peer endpoint. `remaining` is that of [`Dialer::connect_next`].
    pub(super) async fn connect(
        address: PeerAddress<'_>,
        remaining: &mut Vec<SocketAddr>,
        timeouts: LinkTimeouts,
        source: Option<IpAddr>,
        tls: Option<&Tls>,
    ) -> io::Result<Self> {
        let tls = match address.is_secure {
            true => Some(tls.ok_or_else(|| io::Error::other(NO_TLS_ERROR))?),
            false => None,
        };
        let host = address.host();
        let dialer = dialer(timeouts, source);
        Ok(match (address.target, tls) {
            (SocketTarget::Tcp(address), None) => {
                Self::tcp(dialer.connect_next(address, remaining).await?, timeouts)
            }
            (SocketTarget::Unix(path), None) => Self::unix(UnixStream::connect(path).await?),
            (SocketTarget::Tcp(address), Some(tls)) => {
                let socket = dialer.connect_next(address, remaining).await?;
                Self::tls(tls.connect(socket, host, Protocol::Link).await?, timeouts)
            }
            (SocketTarget::Unix(path), Some(tls)) => {
                let socket = UnixStream::connect(path).await?;
                Self::tls(tls.connect(socket, host, Protocol::Link).await?, timeouts)
            }
        })
    }

    fn tls(stream: tls::Stream, timeouts: LinkTimeouts) -> Self {
        if let Some(socket) = stream.tcp() {
            prepare(socket, timeouts);
        }
        let (reader, writer) = split(stream);
        Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
        }
    }

    fn tcp(socket: TcpStream, timeouts: LinkTimeouts) -> Self {
        prepare(&socket, timeouts);
        let (reader, writer) = socket.into_split();
        Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
        }
    }

    fn unix(socket: UnixStream) -> Self {
        let (reader, writer) = socket.into_split();
        Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
        }
    }
}

fn prepare(socket: &TcpStream, timeouts: LinkTimeouts) {
    // Fails only for a broken connection, which the handshake then reports.
    let _ = set_tcp_timeout(socket, timeouts.silence);
}

/// Returns the dialer for connections to other members, with an optional source address.
pub(crate) fn dialer(timeouts: LinkTimeouts, source: Option<IpAddr>) -> Dialer {
    Dialer::with_timeout(timeouts.connect)
        .with_retry_interval(timeouts.retry)
        .from(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_depend_on_the_election_timeout() {
        let timeouts = LinkTimeouts::from_election(Duration::from_secs(2));
        assert_eq!(timeouts.silence, Duration::from_secs(6));
        let brief = LinkTimeouts::from_election(Duration::from_millis(50));
        assert_eq!(brief.silence, LinkTimeouts::SILENCE_MIN);
    }

    #[test]
    fn peer_urls_have_an_address_and_a_host() {
        let tcp = [
            (
                "http://localhost:2380",
                "localhost:2380",
                false,
                "localhost",
            ),
            ("http://[::1]:2380/", "[::1]:2380", false, "::1"),
            ("https://10.0.0.1:2380", "10.0.0.1:2380", true, "10.0.0.1"),
        ];
        for (url, address, is_secure, host) in tcp {
            let target = SocketTarget::Tcp(address);
            let found = PeerAddress::parse(url);
            assert_eq!(found, Some(PeerAddress { target, is_secure }));
            assert_eq!(found.unwrap().host(), host);
        }
        for (url, path, is_secure, host) in [
            ("unix:///run/m0.sock", "/run/m0.sock", false, "localhost"),
            ("unixs:///run/m0.sock", "/run/m0.sock", true, "localhost"),
            ("unixs://m0.example:m0", "m0.example:m0", true, "m0.example"),
        ] {
            let target = SocketTarget::Unix(path);
            let found = PeerAddress::parse(url);
            assert_eq!(found, Some(PeerAddress { target, is_secure }));
            assert_eq!(found.unwrap().host(), host);
        }
        for url in [
            "ftp://localhost:2380",
            "http://localhost",
            "http://localhost:port",
            "https://:2380",
            "http://localhost/x:1",
            "unix://",
            "unixs://",
            "",
        ] {
            assert_eq!(PeerAddress::parse(url), None, "{url}");
        }
    }
}
