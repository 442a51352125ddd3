//! Accepts connections on TCP ports and unix sockets.
//!
//! `0.0.0.0`, `[::]` and an empty host stand for all IPv4 and IPv6 addresses of the machine. One
//! socket accepts both. IPv4 clients are reported with IPv4 addresses, not with mapped IPv6 ones.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::{fd::AsRawFd, unix::fs::FileTypeExt},
    path::Path,
};

use rustix::{
    io::Errno,
    net::{Shutdown, shutdown, sockopt},
    process::{Resource, getrlimit},
};
use tokio::net::{TcpSocket, TcpStream, UnixListener, UnixSocket, UnixStream, lookup_host};

use super::{address::split, prepare};

/// Length of the accept queue. The system reduces it to its maximum (`net.core.somaxconn`).
const BACKLOG: u32 = i32::MAX.cast_unsigned();
/// Descriptors that no accepted connection may take, so that a member can open its next log segment
/// and dial its peers. At most a quarter of the limit.
const DESCRIPTORS_RESERVED: u64 = 64;

/// Waits for the next connection on a unix socket.
pub async fn accept_unix(listener: &UnixListener) -> io::Result<UnixStream> {
    outside_reserve(listener.accept().await?.0)
}

/// Closes an accepted socket that has taken a reserved descriptor, and fails as at the limit. The
/// system assigns the lowest free number, so this needs no count of the open connections.
fn outside_reserve<S: AsRawFd>(socket: S) -> io::Result<S> {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let number = u64::from(socket.as_raw_fd().unsigned_abs());
    match number < limit - DESCRIPTORS_RESERVED.min(limit / 4) {
        true => Ok(socket),
        false => Err(Errno::MFILE.into()),
    }
}

/// Options of a TCP listener.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct ListenOptions {
    /// Whether other processes may listen on the same port (`SO_REUSEPORT`).
    pub reuse_port: bool,
}

/// A TCP listener.
#[derive(Debug)]
pub struct TcpListener {
    /// Absent only after `into_std`, whose result must keep listening.
    socket: Option<tokio::net::TcpListener>,
}

impl TcpListener {
    /// Listens on `host:port`. The port can be bound again while connections of an earlier process
    /// are still in `TIME_WAIT`.
    pub async fn bind(address: &str, options: ListenOptions) -> io::Result<Self> {
        listen_on_first(candidates(address).await?, options).map(Self::new)
    }

    /// Waits for the next connection and returns it with the client's address.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (socket, from) = self.socket().accept().await?;
        let socket = outside_reserve(socket)?;
        prepare(&socket);
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        Ok((socket, from))
    }

    /// Returns the address of the listener.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket().local_addr()
    }

    /// Removes the listener from its runtime.
    pub fn into_std(mut self) -> io::Result<std::net::TcpListener> {
        self.socket.take().expect("the listener is open").into_std()
    }

    /// Registers a listener with the current runtime.
    pub fn from_std(listener: std::net::TcpListener) -> io::Result<Self> {
        tokio::net::TcpListener::from_std(listener).map(Self::new)
    }

    fn new(socket: tokio::net::TcpListener) -> Self {
        let socket = Some(socket);
        Self { socket }
    }

    fn socket(&self) -> &tokio::net::TcpListener {
        self.socket.as_ref().expect("the listener is open")
    }
}

impl Drop for TcpListener {
    fn drop(&mut self) {
        // A child process holds copies of all descriptors until its `exec`, so a socket that is
        // only closed would keep its port. Systems other than Linux may reject the call.
        if let Some(socket) = &self.socket {
            let _ = shutdown(socket, Shutdown::Read);
        }
    }
}

/// Returns the possible addresses of a listener.
async fn candidates(address: &str) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = split(address)?;
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
    match host.parse::<IpAddr>() {
        // If the machine has no IPv6, the second candidate listens on IPv4 only.
        _ if host.is_empty() => Ok(vec![wildcard, (Ipv4Addr::UNSPECIFIED, port).into()]),
        Ok(IpAddr::V4(Ipv4Addr::UNSPECIFIED)) => {
            Ok(vec![wildcard, (Ipv4Addr::UNSPECIFIED, port).into()])
        }
        Ok(host) => Ok(vec![SocketAddr::new(host, port)]),
        Err(_) => {
            // Many systems resolve `localhost` to `::1` first, and clients dial 127.0.0.1.
            let mut found: Vec<_> = lookup_host((host, port)).await?.collect();
            found.sort_by_key(SocketAddr::is_ipv6);
            Ok(found)
        }
    }
}

/// Listens on the first address that this machine has. Fails if it is in use, because two servers
/// would otherwise share `localhost:2379`, and the family of a client would select its data.
fn listen_on_first(
    candidates: Vec<SocketAddr>,
    options: ListenOptions,
) -> io::Result<tokio::net::TcpListener> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for candidate in candidates {
        match listen(candidate, options) {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
        // `0.0.0.0` covers only IPv4 if another listener has an IPv6 address with this port.
        if last_error.kind() == io::ErrorKind::AddrInUse && !candidate.ip().is_unspecified() {
            break;
        }
    }
    Err(last_error)
}

fn listen(address: SocketAddr, options: ListenOptions) -> io::Result<tokio::net::TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
        // The default is a setting of the system (`net.ipv6.bindv6only`).
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(options.reuse_port)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Listens on a unix socket. Replaces the file of a socket that no process listens on, but no
/// other file.
pub fn listen_unix(path: &Path) -> io::Result<UnixListener> {
    let is_socket = |found: std::fs::Metadata| found.file_type().is_socket();
    if std::fs::symlink_metadata(path).is_ok_and(is_socket)
        && std::os::unix::net::UnixStream::connect(path).is_err()
    {
        // If the removal fails, `bind` reports the reason.
        let _ = std::fs::remove_file(path);
    }
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncReadExt, net::TcpStream};

    use super::*;

    const EXCLUSIVE: ListenOptions = ListenOptions { reuse_port: false };
    const SHARED: ListenOptions = ListenOptions { reuse_port: true };

    #[tokio::test]
    async fn a_name_in_use_does_not_get_its_next_address() {
        let [absent, free] = ["192.0.2.1:0", "127.0.0.1:0"].map(|text| text.parse().unwrap());
        let first = listen_on_first(vec![absent, free], EXCLUSIVE).unwrap();
        let second = listen_on_first(vec![first.local_addr().unwrap(), free], EXCLUSIVE);
        assert_eq!(second.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn a_unix_socket_in_use_is_not_replaced() {
        let path = std::env::temp_dir().join(format!("fated-listen-{}", std::process::id()));
        let first = listen_unix(&path).unwrap();
        let second = listen_unix(&path).map(drop).map_err(|error| error.kind());
        drop(first);
        let third = listen_unix(&path);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(second, Err(io::ErrorKind::AddrInUse));
        assert!(third.is_ok());
    }

    /// Goal: every notation for all addresses accepts both families, and clients are reported with
    /// their own addresses.
    #[tokio::test]
    async fn all_addresses_are_those_of_both_families() {
        if std::net::TcpListener::bind("[::1]:0").is_err() {
            return; // a machine without IPv6
        }
        for host in ["0.0.0.0", "[::]", ""] {
            let listener = TcpListener::bind(&format!("{host}:0"), EXCLUSIVE)
                .await
                .unwrap();
            let port = listener.local_addr().unwrap().port();
            for client in ["127.0.0.1", "::1"] {
                let client: IpAddr = client.parse().unwrap();
                let _client = TcpStream::connect((client, port)).await.unwrap();
                let (socket, from) = listener.accept().await.unwrap();
                assert_eq!(from.ip(), client, "{host}");
                assert!(sockopt::socket_keepalive(&socket).unwrap());
                assert!(sockopt::tcp_nodelay(&socket).unwrap());
                let idle = sockopt::tcp_keepidle(&socket).unwrap();
                let probes = sockopt::tcp_keepcnt(&socket).unwrap();
                let noticed = idle + sockopt::tcp_keepintvl(&socket).unwrap() * probes;
                assert!(noticed.as_secs() < 180, "{noticed:?}");
            }
        }
    }

    /// Goal: a port that is in use on one IPv4 address is an error. The listener is not restricted
    /// to the other addresses.
    #[tokio::test]
    async fn a_taken_port_is_an_error() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let refused = TcpListener::bind(&format!("0.0.0.0:{port}"), EXCLUSIVE).await;
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn a_port_is_shared_only_with_reuse_port() {
        let first = TcpListener::bind("127.0.0.1:0", SHARED).await.unwrap();
        let address = first.local_addr().unwrap().to_string();
        let second = TcpListener::bind(&address, SHARED).await.unwrap();
        assert_eq!(second.local_addr().unwrap().to_string(), address);
        assert!(TcpListener::bind(&address, EXCLUSIVE).await.is_err());
    }

    /// Goal: a copy of the descriptor, as in a child process, does not keep the socket listening.
    #[tokio::test]
    async fn a_listener_ends_on_drop_and_not_on_conversion() {
        let listener = TcpListener::bind("127.0.0.1:0", EXCLUSIVE).await.unwrap();
        let listener = listener.into_std().unwrap();
        let copy = listener.try_clone().unwrap();
        assert_eq!(copy.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(TcpListener::from_std(listener).unwrap());
        let error = copy.accept().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }

    #[tokio::test]
    async fn localhost_is_where_clients_dial() {
        let listener = TcpListener::bind("localhost:0", EXCLUSIVE).await.unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(address.ip(), IpAddr::V4(Ipv4Addr::LOCALHOST));
        let mut client = TcpStream::connect(address).await.unwrap();
        drop(listener.accept().await.unwrap());
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_left_over_socket_is_replaced_and_another_file_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("localhost:2379");
        drop(listen_unix(&path).unwrap());
        assert!(std::fs::exists(&path).unwrap());
        drop(listen_unix(&path).unwrap());
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "precious").unwrap();
        assert!(listen_unix(&path).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    }
}
