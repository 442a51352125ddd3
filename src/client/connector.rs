//! Opens a connection to one address, with or without TLS. All gRPC channels of tools, proxies and
//! starting members get their sockets here.

use std::{io, sync::Arc, time::Duration};

use fated_net::{ProxyRules, Socket};
use fated_tls::{Protocol, Tls};
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Error};
use tower::service_fn;

use crate::target::TargetAddress;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// Opens connections without retries, failover or protocol probes.
#[derive(Clone)]
pub struct Connector {
    tcp: fated_net::Dialer,
    tls: Option<Tls>,
}

/// Error of a connection attempt, by the layer that failed.
pub(crate) enum TransportError {
    Socket(io::Error),
    Tls(io::Error),
}

impl Connector {
    /// Creates a connector that uses no HTTP proxy. Its channels use TLS if `tls` is given.
    pub fn new(dial_timeout: Duration, tls: Option<Tls>) -> Self {
        Self {
            tcp: fated_net::Dialer::with_timeout(dial_timeout),
            tls,
        }
    }

    /// Sets the rules that select an HTTP proxy for each connection.
    #[must_use]
    pub fn with_proxies(mut self, rules: Option<ProxyRules>) -> Self {
        self.tcp = self.tcp.through(rules.map(Arc::new));
        self
    }

    /// Connects a channel to the URL of `endpoint`.
    pub async fn connect(self, endpoint: &Endpoint) -> Result<Channel, Error> {
        let service = service_fn(move |uri| self.clone().open_uri(uri));
        endpoint.connect_with_connector(service).await
    }

    /// Returns a channel that connects to the URL of `endpoint` at its first use.
    pub fn connect_lazy(self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(service_fn(move |uri| self.clone().open_uri(uri)))
    }

    /// Returns the TLS configuration, if there is one.
    pub(crate) fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    async fn open_uri(self, uri: Uri) -> io::Result<TokioIo<Box<dyn Socket>>> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let default_port = match self.tls {
            Some(_) => HTTPS_PORT,
            None => HTTP_PORT,
        };
        let address = TargetAddress::Tcp {
            host: host.to_owned(),
            port: uri.port_u16().unwrap_or(default_port),
        };
        match self.open(&address, Some(Protocol::Http2)).await {
            Ok(socket) => Ok(TokioIo::new(socket)),
            Err(TransportError::Socket(error) | TransportError::Tls(error)) => Err(error),
        }
    }

    /// Opens a socket. `alpn` is the protocol to offer in the TLS handshake; `None` disables TLS.
    pub(crate) async fn open(
        &self,
        address: &TargetAddress,
        alpn: Option<Protocol>,
    ) -> Result<Box<dyn Socket>, TransportError> {
        let tls = self.tls.as_ref().zip(alpn);
        let name = address.server_name();
        let stream = match address {
            TargetAddress::Tcp { .. } => {
                let socket = self.tcp.connect(&address.authority()).await;
                let socket = socket.map_err(TransportError::Socket)?;
                match tls {
                    None => return Ok(Box::new(socket)),
                    Some((tls, alpn)) => tls.connect(socket, name, alpn).await,
                }
            }
            TargetAddress::Unix(path) => {
                let socket = UnixStream::connect(path).await;
                let socket = socket.map_err(TransportError::Socket)?;
                match tls {
                    None => return Ok(Box::new(socket)),
                    Some((tls, alpn)) => tls.connect(socket, name, alpn).await,
                }
            }
        };
        Ok(Box::new(stream.map_err(TransportError::Tls)?))
    }
}
