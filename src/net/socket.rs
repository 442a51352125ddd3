//! The common type and the TCP options of all connections.

use std::{os::fd::AsFd, time::Duration};

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};

/// Byte stream of a connection, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// Idle time before the first keep-alive probe, and the pause between probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// Unanswered probes after which the system closes the connection, 150 s after the last packet.
const PROBES_MAX: u32 = 9;

/// Disables Nagle's algorithm and enables keep-alive probes.
pub fn prepare(socket: &impl AsFd) {
    let set = || {
        sockopt::set_tcp_nodelay(socket, true)?;
        sockopt::set_tcp_keepidle(socket, PROBE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(socket, PROBE_INTERVAL)?;
        sockopt::set_tcp_keepcnt(socket, PROBES_MAX)?;
        sockopt::set_socket_keepalive(socket, true)
    };
    // Fails only for a broken connection, which the next read reports.
    let _ = set();
}
