//! Connects to a host at the first of its addresses that accepts a connection.
//!
//! One address of a name may be unreachable, for example because a firewall drops IPv6 packets. The
//! attempts therefore overlap, as RFC 8305 describes: address families alternate, and the next
//! attempt starts after 300 ms, or as soon as one fails. With many addresses or a short time limit
//! the interval is shorter, so that each address is attempted before the time limit expires.

use std::{
    collections::{BTreeSet, VecDeque},
    future::Future,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::{Instant, timeout, timeout_at},
};

use super::{ProxyRules, address::split, lookup::lookup, prepare};

/// Time from the start of one attempt to the start of the next, concurrent one. Equals that of Go.
const ATTEMPT_DELAY: Duration = Duration::from_millis(300);

/// Opens TCP connections.
#[derive(Clone, Debug)]
pub struct Dialer {
    /// Time limit of the lookup and all attempts together.
    limit: Duration,
    /// Interval after which an unanswered attempt is repeated, or `None` for no repetition.
    resend: Option<Duration>,
    /// Source address of the connections. Chosen by the operating system if `None`.
    source: Option<IpAddr>,
    proxies: Option<Arc<ProxyRules>>,
}

impl Dialer {
    /// Returns a dialer that connects within a time limit.
    pub fn with_timeout(limit: Duration) -> Self {
        Self {
            limit,
            resend: None,
            source: None,
            proxies: None,
        }
    }

    /// Repeats unanswered attempts after `interval`. The first packet to a machine that has just
    /// started is often lost, and the operating system resends it only after a second.
    pub fn with_retry_interval(self, interval: Duration) -> Self {
        Self {
            resend: Some(interval),
            ..self
        }
    }

    /// Sets the source address of connections.
    pub fn from(self, source: Option<IpAddr>) -> Self {
        Self { source, ..self }
    }

    /// Sets the proxies for connections.
    pub fn through(self, proxies: Option<Arc<ProxyRules>>) -> Self {
        Self { proxies, ..self }
    }

    /// Connects to `host:port`. An empty or unspecified host is this machine.
    pub async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let proxies = self.proxies.as_deref();
        let Some(proxy) = proxies.and_then(|proxies| proxies.for_address(address)) else {
            return self.connect_next(address, &mut Vec::new()).await;
        };
        let start_time = Instant::now();
        let socket = self.connect_next(proxy.address(), &mut Vec::new()).await;
        let mut socket = socket.map_err(|error| proxy.connect_error(&error))?;
        let remaining = self.limit.saturating_sub(start_time.elapsed());
        let opened = timeout(remaining, proxy.open_tunnel(&mut socket, address)).await;
        opened.unwrap_or_else(|_| Err(proxy.timeout_error(self.limit)))?;
        Ok(socket)
    }

    /// Like [`connect`](Self::connect), but blocks the thread and does not need a runtime.
    pub fn connect_blocking(&self, address: &str) -> io::Result<std::net::TcpStream> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let connected = runtime.block_on(async { self.connect(address).await?.into_std() });
        // An abandoned lookup can continue for a long time, so the shutdown does not wait for it.
        runtime.shutdown_background();
        let socket = connected?;
        socket.set_nonblocking(false)?;
        Ok(socket)
    }

    /// Connects without a proxy to one of the `remaining` addresses, or to any address of
    /// `host:port` if there are none. Leaves the other addresses in `remaining`, for a caller that
    /// finds the wrong server at this one. Leaves none if it fails or is cancelled.
    pub async fn connect_next(
        &self,
        address: &str,
        remaining: &mut Vec<SocketAddr>,
    ) -> io::Result<TcpStream> {
        let start_time = Instant::now();
        let mut order = std::mem::take(remaining);
        if order.is_empty() {
            order = self.attempt_order(address).await?;
        }
        let schedule = AttemptSchedule::new(self, order.len(), start_time.elapsed());
        let source = self.source;
        let connect = |target: SocketAddr| async move {
            open(target, source).await.map(|socket| (target, socket))
        };
        let (connected, socket) = race_attempts(&order, schedule, connect).await?;
        prepare(&socket);
        order.retain(|target| *target != connected);
        *remaining = order;
        Ok(socket)
    }

    /// Returns the addresses of `host:port` that the source address can reach, at least one.
    async fn attempt_order(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let resolved = timeout(self.limit, self.resolve(address)).await;
        let resolved = resolved.unwrap_or_else(|_| {
            let text = format!("lookup {address}: no answer within {:?}", self.limit);
            Err(io::Error::new(io::ErrorKind::TimedOut, text))
        })?;
        let reachable = |target: &SocketAddr| match self.source {
            Some(source) => source.is_ipv4() == target.is_ipv4(),
            None => true,
        };
        let order = interleave_families(resolved.into_iter().filter(reachable));
        if order.is_empty() {
            let text = format!("lookup {address}: no suitable address");
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        }
        Ok(order)
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let (host, port) = split(address)?;
        let literal = host.parse::<IpAddr>().ok();
        if host.is_empty() || literal.is_some_and(|host| host.is_unspecified()) {
            let local = [
                IpAddr::from(Ipv4Addr::LOCALHOST),
                Ipv6Addr::LOCALHOST.into(),
            ];
            return Ok(local.map(|host| SocketAddr::new(host, port)).to_vec());
        }
        if let Some(host) = literal {
            return Ok(vec![SocketAddr::new(host, port)]);
        }
        // A URL has `%25` before the zone of an IPv6 address, and the resolver expects `%`.
        let host = match host.split_once("%25") {
            Some((ip, zone)) if !zone.is_empty() => format!("{ip}%{zone}"),
            Some(_) | None => host.to_owned(),
        };
        lookup(&host, port, self.resend.unwrap_or(self.limit)).await
    }
}

/// Returns the addresses in the order of the attempts: that of the lookup, but with alternating
/// families. Each address occurs once, even if several lines of `/etc/hosts` have it.
fn interleave_families(resolved: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut seen = BTreeSet::new();
    let resolved: Vec<SocketAddr> = resolved.filter(|address| seen.insert(*address)).collect();
    let preferred = resolved.first().map(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) = resolved
        .into_iter()
        .partition(|address| Some(address.is_ipv6()) == preferred);
    let mut order = Vec::new();
    for at in 0..first.len().max(second.len()) {
        order.extend(first.get(at).into_iter().chain(second.get(at)));
    }
    order
}

async fn open(target: SocketAddr, source: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = match target {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(source) = source {
        let bound = socket.bind(SocketAddr::new(source, 0));
        bound.map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot connect from {source}: {error}"),
            )
        })?;
    }
    socket.connect(target).await
}

/// Times of the attempts of one dial.
#[derive(Clone, Copy, Debug)]
struct AttemptSchedule {
    /// Time from one attempt to the next.
    interval: Duration,
    /// Time limit of all attempts together.
    limit: Duration,
    /// Whether unanswered attempts are repeated.
    resends: bool,
}

impl AttemptSchedule {
    fn new(dialer: &Dialer, addresses: usize, elapsed: Duration) -> Self {
        let limit = dialer.limit.saturating_sub(elapsed);
        let share = limit / u32::try_from(addresses).unwrap_or(u32::MAX);
        let interval = ATTEMPT_DELAY.min(share);
        Self {
            interval: dialer
                .resend
                .map_or(interval, |resend| interval.min(resend)),
            limit,
            resends: dialer.resend.is_some(),
        }
    }
}

/// Starts attempts at the addresses one after another and returns the first connection. Fails when
/// all addresses have failed or the time limit has expired.
async fn race_attempts<T, F>(
    order: &[SocketAddr],
    schedule: AttemptSchedule,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let deadline = Instant::now() + schedule.limit;
    let mut queue = VecDeque::from(order.to_vec());
    let mut running = FuturesUnordered::new();
    let mut failures: Vec<(SocketAddr, io::Error)> = Vec::new();
    while failures.len() < order.len() {
        if let Some(target) = queue.pop_front() {
            let attempt = connect(target);
            running.push(async move { (target, attempt.await) });
            if schedule.resends {
                queue.push_back(target);
            }
        }
        let next = match queue.is_empty() {
            true => deadline,
            false => deadline.min(Instant::now() + schedule.interval),
        };
        match timeout_at(next, running.next()).await {
            Ok(Some((_, Ok(socket)))) => return Ok(socket),
            Ok(Some((target, Err(error)))) => {
                queue.retain(|address| *address != target);
                if failures.iter().all(|(address, _)| *address != target) {
                    failures.push((target, error));
                }
            }
            Ok(None) => unreachable!("an address without a failure has an attempt"),
            Err(_) if Instant::now() >= deadline => break,
            Err(_) => {}
        }
    }
    Err(combine_errors(order, failures, schedule.limit))
}

/// Combines the errors of all attempts. With several addresses the text names each of them.
fn combine_errors(
    order: &[SocketAddr],
    mut failures: Vec<(SocketAddr, io::Error)>,
    limit: Duration,
) -> io::Error {
    let timeout_text = || format!("no connection within {limit:?}");
    if order.len() == 1 {
        let failure = failures.pop().map(|(_, error)| error);
        return failure.unwrap_or_else(|| io::Error::new(io::ErrorKind::TimedOut, timeout_text()));
    }
    let kind = match failures.len() == order.len() {
        true => combined_kind(&failures),
        false => io::ErrorKind::TimedOut,
    };
    let reasons = order.iter().map(|target| {
        let failure = failures.iter().find(|(address, _)| address == target);
        let reason = failure.map_or_else(timeout_text, |(_, error)| error.to_string());
        format!("{target}: {reason}")
    });
    io::Error::new(kind, reasons.collect::<Vec<_>>().join("; "))
}

/// Returns the kind of error for a host whose addresses have all failed. The host counts as
/// refusing if each address that this machine can use has refused.
fn combined_kind(failures: &[(SocketAddr, io::Error)]) -> io::ErrorKind {
    let errors = failures.iter().map(|(_, error)| error);
    let kinds = errors
        .filter(|error| !is_local_failure(error))
        .map(io::Error::kind);
    let kind = kinds.min_by_key(|kind| *kind == io::ErrorKind::ConnectionRefused);
    kind.unwrap_or_else(|| failures[0].1.kind())
}

/// Returns true if this machine cannot use the address, such as `::1` with IPv6 disabled.
fn is_local_failure(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(
        Errno::from_io_error(error),
        Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT | Errno::NETUNREACH)
    )
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::pending};

    use tokio::{net::TcpListener, time::sleep};

    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[tokio::test]
    async fn the_zone_of_a_url_is_decoded() {
        let dialer = Dialer::with_timeout(Duration::from_secs(60));
        for (zone, index) in [("%251", 1), ("%1", 1), ("%25", 25)] {
            let resolved = dialer.resolve(&format!("[fe80::1{zone}]:1")).await;
            let expected = format!("[fe80::1%{index}]:1");
            assert_eq!(resolved.unwrap(), addresses(&[expected.as_str()]));
        }
    }

    #[test]
    fn a_host_refuses_if_all_usable_addresses_refuse() {
        use rustix::io::Errno;
        let order = addresses(&["[::1]:1", "127.0.0.1:1"]);
        for (first, second, refuses) in [
            (Errno::CONNREFUSED, Errno::CONNREFUSED, true),
            (Errno::ADDRNOTAVAIL, Errno::CONNREFUSED, true),
            (Errno::AFNOSUPPORT, Errno::CONNREFUSED, true),
            (Errno::CONNREFUSED, Errno::NETUNREACH, true),
            (Errno::CONNREFUSED, Errno::HOSTUNREACH, false),
            (Errno::TIMEDOUT, Errno::CONNREFUSED, false),
            (Errno::ADDRNOTAVAIL, Errno::NETUNREACH, false),
        ] {
            let failures = vec![(order[0], first.into()), (order[1], second.into())];
            let error = combine_errors(&order, failures, Duration::ZERO);
            assert_eq!(
                error.kind() == io::ErrorKind::ConnectionRefused,
                refuses,
                "{error}"
            );
        }
    }

    #[test]
    fn families_alternate_and_the_systems_order_counts() {
        let resolved = ["[::1]:1", "[::2]:1", "[::3]:1", "1.1.1.1:1", "1.1.1.2:1"];
        let order = interleave_families(addresses(&resolved).into_iter());
        let expected = ["[::1]:1", "1.1.1.1:1", "[::2]:1", "1.1.1.2:1", "[::3]:1"];
        assert_eq!(order, addresses(&expected));
        assert_eq!(interleave_families(std::iter::empty()), []);
    }

    #[test]
    fn a_repeated_address_is_attempted_once() {
        let resolved = addresses(&["1.1.1.1:1", "[::1]:1", "1.1.1.1:1"]);
        let order = interleave_families(resolved.into_iter());
        assert_eq!(order, addresses(&["1.1.1.1:1", "[::1]:1"]));
    }

    /// Reaction of a simulated address to an attempt.
    #[derive(Clone, Copy)]
    enum Reply {
        Accept(Duration),
        Refuse,
        Silent,
    }

    const SOON: Reply = Reply::Accept(Duration::from_millis(10));
    type Replies<'a> = [(&'a str, &'a [Reply])];

    /// Dials simulated addresses. Returns the outcome and the start times of the attempts in
    /// milliseconds.
    async fn dialled(dialer: &Dialer, replies: &Replies<'_>) -> (io::Result<String>, Vec<u128>) {
        let order: Vec<SocketAddr> = replies
            .iter()
            .map(|(target, _)| target.parse().unwrap())
            .collect();
        let start_time = Instant::now();
        let log = RefCell::new(Vec::new());
        let schedule = AttemptSchedule::new(dialer, order.len(), Duration::ZERO);
        let outcome = race_attempts(&order, schedule, |target| {
            let earlier = log.borrow().iter().filter(|(at, _)| *at == target).count();
            log.borrow_mut()
                .push((target, start_time.elapsed().as_millis()));
            let at = order.iter().position(|address| *address == target).unwrap();
            let reply = *replies[at].1.get(earlier).unwrap_or(&Reply::Silent);
            async move {
                match reply {
                    Reply::Accept(after) => sleep(after).await,
                    Reply::Refuse => return Err(io::ErrorKind::ConnectionRefused.into()),
                    Reply::Silent => pending().await,
                }
                Ok(target.to_string())
            }
        });
        let outcome = outcome.await;
        (
            outcome,
            log.into_inner().into_iter().map(|(_, at)| at).collect(),
        )
    }

    #[tokio::test]
    async fn a_silent_address_costs_its_head_start() {
        let dialer = Dialer::with_timeout(Duration::from_secs(20));
        let replies: &Replies<'_> = &[("[::1]:1", &[]), ("1.1.1.1:1", &[SOON])];
        let (resolved, starts) = dialled(&dialer, replies).await;
        assert_eq!(resolved.unwrap(), "1.1.1.1:1");
        assert!(starts[1] >= 300, "{starts:?}");
        // A failure starts the next attempt immediately, so one poll makes both attempts.
        let refused: &[Reply] = &[Reply::Refuse];
        let replies: &Replies<'_> = &[("[::1]:1", refused), ("1.1.1.1:1", refused)];
        let outcome = futures_util::FutureExt::now_or_never(dialled(&dialer, replies));
        assert_eq!(outcome.expect("no timer is awaited").1.len(), 2);
        // The first address is still used if it accepts the connection late.
        let slow = Reply::Accept(Duration::from_millis(400));
        let replies: &Replies<'_> = &[("[::1]:1", &[slow]), ("1.1.1.1:1", &[])];
        assert_eq!(dialled(&dialer, replies).await.0.unwrap(), "[::1]:1");
    }

    #[tokio::test]
    async fn every_address_has_its_share_of_the_time() {
        let mut replies: [(&str, &[Reply]); 4] = [
            ("1.1.1.1:1", &[]),
            ("1.1.1.2:1", &[Reply::Refuse]),
            ("1.1.1.3:1", &[]),
            ("1.1.1.4:1", &[]),
        ];
        let dialer = Dialer::with_timeout(Duration::from_millis(400));
        let schedule = AttemptSchedule::new(&dialer, replies.len(), Duration::ZERO);
        assert_eq!(schedule.interval, Duration::from_millis(100));
        // A busy machine can reach the limit before the last attempt.
        let mut result = dialled(&dialer, &replies).await;
        for _ in 0..50 {
            if result.1.len() < 4 {
                result = dialled(&dialer, &replies).await;
            }
        }
        let (outcome, starts) = result;
        assert_eq!(starts.len(), 4, "{starts:?}");
        let error = outcome.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let text = error.to_string();
        for reason in [
            "1.1.1.2:1: connection refused",
            "1.1.1.4:1: no connection within 400ms",
        ] {
            assert!(text.contains(reason), "{text}");
        }
        replies[3].1 = &[SOON];
        let dialer = Dialer::with_timeout(Duration::from_secs(20));
        assert_eq!(dialled(&dialer, &replies).await.0.unwrap(), "1.1.1.4:1");
    }

    #[tokio::test]
    async fn lost_packets_are_sent_again() {
        let dialer = Dialer::with_timeout(Duration::from_secs(20))
            .with_retry_interval(Duration::from_millis(20));
        let replies: &Replies<'_> = &[("1.1.1.1:1", &[Reply::Silent, SOON])];
        assert!(dialled(&dialer, replies).await.0.is_ok());
        // Also concurrently with an address that never replies.
        let replies: &Replies<'_> = &[("[::1]:1", &[]), ("1.1.1.1:1", &[Reply::Silent, SOON])];
        assert_eq!(dialled(&dialer, replies).await.0.unwrap(), "1.1.1.1:1");
        // A refused connection is not repeated.
        let replies: &Replies<'_> = &[("1.1.1.1:1", &[Reply::Refuse])];
        let (refused, starts) = dialled(&dialer, replies).await;
        assert_eq!(
            refused.unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        assert_eq!(starts.len(), 1);
    }

    #[tokio::test]
    async fn connections_come_from_the_source_address_and_are_probed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let dialer = Dialer::with_timeout(Duration::from_secs(10));
        let source: IpAddr = "127.0.0.9".parse().unwrap();
        let bound = dialer.clone().from(Some(source));
        let socket = bound.connect(&format!("localhost:{port}")).await.unwrap();
        assert_eq!(socket.local_addr().unwrap().ip(), source);
        assert!(rustix::net::sockopt::socket_keepalive(&socket).unwrap());
        for host in ["", "0.0.0.0", "[::]"] {
            let socket = dialer.connect(&format!("{host}:{port}")).await;
            assert!(socket.is_ok(), "{host}: {socket:?}");
        }
        let other_family = dialer
            .from(Some(source))
            .connect("[::1]:1")
            .await
            .unwrap_err();
        let text = other_family.to_string();
        assert!(text.contains("no suitable address"), "{text}");
    }

    /// Method: an empty host has both loopback addresses.
    #[tokio::test]
    async fn a_connection_leaves_the_other_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let dialer = Dialer::with_timeout(Duration::from_secs(10));
        let (address, mut remaining) = (format!(":{port}"), Vec::new());
        dialer.connect_next(&address, &mut remaining).await.unwrap();
        assert_eq!(remaining, [SocketAddr::from((Ipv6Addr::LOCALHOST, port))]);
    }

    #[test]
    fn threads_without_a_runtime_connect_too() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let dialer = Dialer::with_timeout(Duration::from_secs(10));
        let mut socket = dialer.connect_blocking(&address).unwrap();
        io::Write::write_all(&mut listener.accept().unwrap().0, b"x").unwrap();
        let mut byte = [0];
        io::Read::read_exact(&mut socket, &mut byte).unwrap();
        assert_eq!(&byte, b"x");
    }
}
