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

mod address;
mod deprecated;
mod dial;
mod listen;
mod lookup;
mod socket;
mod tunnel;

pub use self::{
    dial::Dialer,
    listen::{ListenOptions, TcpListener, accept_unix, listen_unix},
    lookup::{is_missing_address, lookup},
    socket::{Socket, prepare},
    tunnel::ProxyRules,
};
