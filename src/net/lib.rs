//! TCP and unix sockets, with a common [`Dialer`] and [`TcpListener`] for members, clients, proxies
//! and tools.
//!
//! Deployments of etcd rely on properties that Go gives every socket, so all sockets of this
//! program have them too:
//!
//! - A name with several addresses is reachable while one of them accepts connections (`dial`).
//! - A listener on all addresses accepts IPv4 and IPv6, and its accept queue has the size that the
//!   system allows (`listen`).
//! - Both ends probe idle connections, so that a lost connection is detected within three minutes
//!   and NAT devices and load balancers keep the connection ([`prepare`]).
//! - Clients connect through the HTTP proxy in the environment variables (`tunnel`).

mod dial;
mod listen;
mod socket;
mod tunnel;

use std::{io, os::fd::AsFd, time::Duration};

use rustix::net::sockopt;

pub use self::{
    dial::Dialer,
    listen::{ListenOptions, TcpListener, listen_unix},
    tunnel::ProxyRules,
};
pub use socket::Socket;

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

/// Splits `host:port`. The returned host has no brackets and may be empty.
fn split(address: &str) -> io::Result<(&str, u16)> {
    let wrong = |reason: &str| io::Error::new(io::ErrorKind::InvalidInput, reason);
    let (host, port) = address
        .rsplit_once(':')
        .filter(|(host, _)| !host.contains(':') || host.ends_with(']'))
        .ok_or_else(|| match address.matches(':').count() {
            0 => wrong("missing port in address"),
            _ if address.ends_with(']') => wrong("missing port in address"),
            _ => wrong("too many colons in address"),
        })?;
    let port = port.parse().map_err(|_| wrong("invalid port in address"))?;
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    Ok((bare.unwrap_or(host), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_split_at_their_port() {
        for (address, host, port) in [
            ("localhost:2379", "localhost", 2379),
            ("[::1]:1", "::1", 1),
            (":2379", "", 2379),
        ] {
            assert_eq!(split(address).unwrap(), (host, port));
        }
        for (address, reason) in [
            ("localhost", "missing port in address"),
            ("[::1]", "missing port in address"),
            ("::1:2379", "too many colons in address"),
            ("localhost:http", "invalid port in address"),
        ] {
            assert_eq!(split(address).unwrap_err().to_string(), reason);
        }
    }
}
