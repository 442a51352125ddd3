//! gRPC channels to the client URLs of other processes, with or without TLS.

use std::{io, sync::Arc, time::Duration};

use fated_net::{Dialer, ProxyRules, Socket};
use fated_tls::{Protocol, Tls};
use http::Uri;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Error};

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// Connects a channel within a time limit.
pub(crate) async fn connect(
    endpoint: Endpoint,
    limit: Duration,
    tls: Option<Tls>,
) -> Result<Channel, Error> {
    let dialer = Dialer::within(limit);
    let connector = tower::service_fn(move |uri| open(dialer.clone(), tls.clone(), uri));
    endpoint.connect_with_connector(connector).await
}

/// Returns a channel that connects at its first use, through the proxy that the environment names.
pub(crate) fn connect_lazy(endpoint: &Endpoint, limit: Duration, tls: Option<Tls>) -> Channel {
    let proxies = ProxyRules::from_environment().map(Arc::new);
    let dialer = Dialer::within(limit).through(proxies);
    let connector = tower::service_fn(move |uri| open(dialer.clone(), tls.clone(), uri));
    endpoint.connect_with_connector_lazy(connector)
}

async fn open(dialer: Dialer, tls: Option<Tls>, uri: Uri) -> io::Result<TokioIo<Box<dyn Socket>>> {
    let host = uri.host().unwrap_or_default();
    let port = match tls {
        Some(_) => HTTPS_PORT,
        None => HTTP_PORT,
    };
    let port = uri.port_u16().unwrap_or(port);
    let socket = dialer.connect(&format!("{host}:{port}")).await?;
    let Some(tls) = tls else {
        return Ok(TokioIo::new(Box::new(socket)));
    };
    let name = host.trim_start_matches('[').trim_end_matches(']');
    let stream = tls.connect(socket, name, Protocol::Http2).await?;
    Ok(TokioIo::new(Box::new(stream)))
}
