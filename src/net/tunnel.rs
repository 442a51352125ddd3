//! HTTP proxies for outgoing connections, by the rules of Go's gRPC clients.
//!
//! `HTTPS_PROXY` names the proxy, with or without TLS. `NO_PROXY` is a comma-separated list of
//! hosts that are connected to directly: addresses (`10.0.0.1`), networks (`10.0.0.0/8`), domains
//! including subdomains (`example.com`), subdomains only (`.example.com`), or `*` for all hosts.
//! Addresses and domains can have a port. Loopback addresses and `localhost` never use a proxy. The
//! lower-case variables are used if the upper-case ones are empty.

use std::{env, fmt, io, net::IpAddr};

use base64::{Engine, prelude::BASE64_STANDARD};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::address::split;

/// Port of a proxy that is given without one.
const PORT_DEFAULT: u16 = 443;
/// Maximum size of the response headers of a proxy. Longer ones are an error.
const REPLY_BYTES_MAX: usize = 16 * 1024;

/// The proxy of this process and the hosts that are excluded from it.
#[derive(Debug)]
pub struct ProxyRules {
    proxy: HttpProxy,
    exclusions: Vec<NoProxyRule>,
}

/// One HTTP proxy.
pub struct HttpProxy {
    address: String,
    /// Value of the header `Proxy-Authorization`.
    authorization: Option<String>,
}

impl fmt::Debug for HttpProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the authorization, which contains the password.
        f.debug_struct("Proxy")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl ProxyRules {
    /// Reads the environment variables. Returns `None` if they name no proxy.
    pub fn from_environment() -> Option<Self> {
        Self::from_variables(|name| env::var(name).ok())
    }

    fn from_variables(read: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let either = |upper: &str, lower: &str| {
            let given = |name| read(name).filter(|value| !value.is_empty());
            given(upper).or_else(|| given(lower))
        };
        let proxy = HttpProxy::parse(&either("HTTPS_PROXY", "https_proxy")?)?;
        let excluded = either("NO_PROXY", "no_proxy").unwrap_or_default();
        let exclusions = excluded.split(',').filter_map(NoProxyRule::parse).collect();
        Some(Self { proxy, exclusions })
    }

    /// Returns the proxy for connections to `host:port`, or `None` for direct connections.
    pub fn for_address(&self, address: &str) -> Option<&HttpProxy> {
        let (host, port) = split(address).ok()?;
        let host = host.to_lowercase();
        if host.is_empty() || host == "localhost" {
            return None;
        }
        let ip = host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        if ip.is_some_and(|ip| ip.is_loopback()) {
            return None;
        }
        let excluded = |rule: &NoProxyRule| rule.matches(&host, ip, port);
        (!self.exclusions.iter().any(excluded)).then_some(&self.proxy)
    }
}

impl HttpProxy {
    /// Reads `[scheme://][user:password@]host[:port][/path]`. The scheme is ignored.
    fn parse(text: &str) -> Option<Self> {
        let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, authority),
        };
        if host.is_empty() {
            return None;
        }
        let authorization = user.map(|user| {
            let (name, password) = user.split_once(':').unwrap_or((user, ""));
            let user = [&unescape(name)[..], b":", &unescape(password)].concat();
            format!("Basic {}", BASE64_STANDARD.encode(user))
        });
        let address = match split(host) {
            Ok(_) => host.to_owned(),
            Err(_) => format!("{host}:{PORT_DEFAULT}"),
        };
        Some(Self {
            address,
            authorization,
        })
    }

    /// Returns `host:port` of the proxy.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Sends a `CONNECT` request for `host:port` on a connection to the proxy, and reads the
    /// response.
    pub(super) async fn open_tunnel(&self, socket: &mut TcpStream, target: &str) -> io::Result<()> {
        let mut request = format!(
            "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: fated/{}\r\n",
            env!("CARGO_PKG_VERSION")
        );
        if let Some(authorization) = &self.authorization {
            request += &format!("Proxy-Authorization: {authorization}\r\n");
        }
        request += "\r\n";
        socket.write_all(request.as_bytes()).await?;
        // Reads single bytes, because the first byte after the headers belongs to the tunnel.
        let mut reply = Vec::new();
        while !reply.ends_with(b"\r\n\r\n") {
            if reply.len() == REPLY_BYTES_MAX {
                return Err(self.tunnel_error(target, "its response is not HTTP"));
            }
            match socket.read_u8().await {
                Ok(byte) => reply.push(byte),
                Err(_) => return Err(self.tunnel_error(target, "it closed the connection")),
            }
        }
        let reply = String::from_utf8_lossy(&reply);
        let status = reply.lines().next().unwrap_or_default();
        let mut words = status.split(' ');
        match (words.next(), words.next()) {
            (Some(version), Some("200")) if version.starts_with("HTTP/1.") => Ok(()),
            _ => Err(self.tunnel_error(target, status)),
        }
    }

    fn tunnel_error(&self, target: &str, reason: &str) -> io::Error {
        io::Error::other(format!(
            "proxy {} does not connect to {target}: {reason}; to connect directly, add the host to \
             NO_PROXY",
            self.address
        ))
    }

    /// Returns the error for a failed connection to the proxy.
    pub(super) fn connect_error(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("proxy {}: {error}", self.address))
    }

    /// Returns the error for a proxy that did not respond in time.
    pub(super) fn timeout_error(&self, limit: std::time::Duration) -> io::Error {
        let text = format!("proxy {}: no connection within {limit:?}", self.address);
        io::Error::new(io::ErrorKind::TimedOut, text)
    }
}

/// Decodes `%xx`.
fn unescape(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        let code = tail
            .get(..2)
            .and_then(|code| std::str::from_utf8(code).ok());
        match code.and_then(|code| u8::from_str_radix(code, 16).ok()) {
            Some(byte) if *first == b'%' => {
                bytes.push(byte);
                rest = &tail[2..];
            }
            Some(_) | None => {
                bytes.push(*first);
                rest = tail;
            }
        }
    }
    bytes
}

/// One entry of `NO_PROXY`.
#[derive(Clone, PartialEq, Eq, Debug)]
enum NoProxyRule {
    All,
    /// A network address and its prefix length.
    Network(IpAddr, u8),
    Address(IpAddr, Option<u16>),
    /// A domain with a leading dot, whether the domain itself matches in addition to its
    /// subdomains, and a port.
    Domain(String, bool, Option<u16>),
}

impl NoProxyRule {
    /// Parses one entry. Returns `None` if it is empty or invalid.
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_lowercase();
        if text == "*" {
            return Some(Self::All);
        }
        if let Some((network, bits)) = text.split_once('/')
            && let (Ok(network), Ok(bits)) = (network.parse::<IpAddr>(), bits.parse())
        {
            let bits_max = if network.is_ipv4() { 32 } else { 128 };
            return (bits <= bits_max).then_some(Self::Network(network, bits));
        }
        let (host, port) = match split(&text) {
            Ok((host, port)) => (host, Some(port)),
            Err(_) => (text.trim_start_matches('[').trim_end_matches(']'), None),
        };
        if let Ok(address) = host.parse::<IpAddr>() {
            return Some(Self::Address(address.to_canonical(), port));
        }
        let host = host
            .strip_prefix('*')
            .filter(|rest| rest.starts_with('.'))
            .unwrap_or(host);
        match host.strip_prefix('.') {
            _ if host.is_empty() => None,
            Some(_) => Some(Self::Domain(host.to_owned(), false, port)),
            None => Some(Self::Domain(format!(".{host}"), true, port)),
        }
    }

    fn matches(&self, host: &str, ip: Option<IpAddr>, port: u16) -> bool {
        match (self, ip) {
            (Self::All, _) => true,
            (Self::Network(network, bits), Some(ip)) => is_in_network(ip, *network, *bits),
            (Self::Address(address, rule_port), Some(ip)) => {
                *address == ip && rule_port.is_none_or(|rule_port| rule_port == port)
            }
            (Self::Domain(domain, includes_apex, rule_port), None) => {
                let is_apex = *includes_apex && host == &domain[1..];
                (is_apex || host.ends_with(domain.as_str()))
                    && rule_port.is_none_or(|rule_port| rule_port == port)
            }
            (Self::Network(..) | Self::Address(..), None) | (Self::Domain(..), Some(_)) => false,
        }
    }
}

fn is_in_network(ip: IpAddr, network: IpAddr, bits: u8) -> bool {
    let prefix = |address: u128, width: u32| {
        address
            .checked_shr(width - u32::from(bits))
            .unwrap_or_default()
    };
    match (ip, network) {
        (IpAddr::V4(ip), IpAddr::V4(network)) => {
            prefix(ip.to_bits().into(), 32) == prefix(network.to_bits().into(), 32)
        }
        (IpAddr::V6(ip), IpAddr::V6(network)) => {
            prefix(ip.to_bits(), 128) == prefix(network.to_bits(), 128)
        }
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::TcpListener,
        sync::Arc,
        thread,
        time::Duration,
    };

    use super::*;
    use crate::Dialer;

    fn rules(variables: &[(&str, &str)]) -> Option<ProxyRules> {
        ProxyRules::from_variables(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_variables_name_a_proxy() {
        for (value, address) in [
            ("http://proxy.example:3128", "proxy.example:3128"),
            ("proxy.example:3128", "proxy.example:3128"),
            ("https://proxy.example/path", "proxy.example:443"),
            ("http://u:p@[::1]:8080", "[::1]:8080"),
        ] {
            let found = rules(&[("HTTPS_PROXY", value)]).unwrap();
            assert_eq!(found.for_address("10.0.0.1:2379").unwrap().address, address);
        }
        assert!(rules(&[("https_proxy", "a:1")]).is_some());
        let both = rules(&[("HTTPS_PROXY", "upper:1"), ("https_proxy", "lower:1")]).unwrap();
        assert_eq!(both.proxy.address, "upper:1");
        assert!(rules(&[("HTTP_PROXY", "a:1")]).is_none());
        assert!(rules(&[("HTTPS_PROXY", "")]).is_none());
    }

    #[test]
    fn credentials_are_sent_and_never_shown() {
        let found = rules(&[("HTTPS_PROXY", "http://me:s%40cret@proxy:1")]).unwrap();
        let expected = format!("Basic {}", BASE64_STANDARD.encode("me:s@cret"));
        assert_eq!(found.proxy.authorization, Some(expected));
        assert!(!format!("{found:?}").contains("Basic"));
    }

    #[test]
    fn no_proxy_excludes_hosts() {
        let direct = |no_proxy: &str, address: &str| {
            let found = rules(&[("HTTPS_PROXY", "proxy:1"), ("NO_PROXY", no_proxy)]).unwrap();
            found.for_address(address).is_none()
        };
        for (no_proxy, address) in [
            ("", "localhost:2379"),
            ("", "127.0.0.3:2379"),
            ("", "[::1]:2379"),
            ("*", "a.example:1"),
            ("10.0.0.0/8", "10.1.2.3:1"),
            ("2001:db8::/32", "[2001:db8::7]:1"),
            ("0.0.0.0/0", "9.9.9.9:1"),
            ("x, 10.0.0.1", "10.0.0.1:2379"),
            ("10.0.0.1:2379", "10.0.0.1:2379"),
            ("example.com", "Example.com:1"),
            ("example.com", "a.example.com:1"),
            (".example.com", "a.example.com:1"),
            ("*.example.com", "a.example.com:1"),
            ("example.com:1", "a.example.com:1"),
        ] {
            assert!(direct(no_proxy, address), "{no_proxy:?} {address}");
        }
        for (no_proxy, address) in [
            ("", "10.0.0.1:2379"),
            ("10.0.0.0/8", "11.1.2.3:1"),
            ("10.0.0.0/33", "10.0.0.1:1"),
            ("10.0.0.1:1", "10.0.0.1:2379"),
            (".example.com", "example.com:1"),
            ("example.com", "anexample.com:1"),
            ("example.com:1", "example.com:2"),
            (",", "a.example:1"),
        ] {
            assert!(!direct(no_proxy, address), "{no_proxy:?} {address}");
        }
    }

    /// Starts a proxy for one connection. Returns its address and a handle that yields the received
    /// request.
    fn mock(reply: &'static str) -> (String, thread::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serving = thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                socket.read_exact(&mut byte).unwrap();
                request.push(byte[0]);
            }
            socket.write_all(reply.as_bytes()).unwrap();
            String::from_utf8(request).unwrap()
        });
        (address, serving)
    }

    #[tokio::test]
    async fn a_proxy_connects_or_returns_the_cause() {
        let dial = async |proxy: &str| {
            let rules = rules(&[("HTTPS_PROXY", &format!("http://u:p@{proxy}"))]);
            let dialer = Dialer::with_timeout(Duration::from_secs(10)).through(rules.map(Arc::new));
            dialer.connect("members.example:2379").await
        };
        let (address, serving) = mock("HTTP/1.1 200 Connected\r\nA: b\r\n\r\nbehind");
        let mut behind = String::new();
        let mut socket = dial(&address).await.unwrap();
        socket.read_to_string(&mut behind).await.unwrap();
        assert_eq!(behind, "behind");
        let request = serving.join().unwrap();
        assert!(
            request.starts_with("CONNECT members.example:2379 HTTP/1.1\r\n"),
            "{request}"
        );
        assert!(
            request.contains("\r\nProxy-Authorization: Basic dTpw\r\n"),
            "{request}"
        );
        let (address, serving) = mock("HTTP/1.1 403 Forbidden\r\n\r\n");
        let refused = dial(&address).await.unwrap_err().to_string();
        assert!(
            refused.contains("403 Forbidden") && refused.contains("NO_PROXY"),
            "{refused}"
        );
        assert!(
            refused.contains(&address) && !refused.contains("u:p"),
            "{refused}"
        );
        serving.join().unwrap();
    }
}
