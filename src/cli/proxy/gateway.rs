//! `fated gateway start`: forwards TCP connections of clients to members.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs},
    time::Duration,
};

use clap::Args;
use fated_core::{
    host::port::Host,
    kernel::{Event, Fault, Instant, LinkId, WallTime},
    reactor,
};
use fated_net::{Dialer, ListenOptions, TcpListener, lookup};
use fated_proxy::{Gateway, GatewayEffect, GatewayEvent, Target};
use fated_server::{
    host::{clock::Clock, events, log::Log, signal, supervisor::Supervisor, thread_limit},
    startup::srv::ClientTarget,
};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::{
    io::copy_bidirectional,
    net::{TcpSocket, TcpStream},
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    time::timeout,
};

use super::endpoints;
use crate::flags::duration;

/// Timeout for connecting to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Starts the gateway
#[derive(Args, Debug)]
pub(super) struct GatewayFlags {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// Domain whose DNS records name the members
    #[arg(long, default_value = "")]
    discovery_srv: String,
    /// Suffix of the service name in those records
    #[arg(long, default_value = "")]
    discovery_srv_name: String,
    /// Has no effect: the gateway does not read the traffic
    #[arg(long)]
    insecure_discovery: bool,
    /// Has no effect: the gateway does not read the traffic
    #[arg(long, default_value = "")]
    trusted_ca_file: String,
    /// Client addresses of the members
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Time before a failed member is probed again, unless all members have failed; at least 100ms;
    /// 0 means 5m
    #[arg(long, default_value = "1m0s", value_parser = duration)]
    retry_delay: Duration,
}

impl GatewayFlags {
    /// Runs the gateway until a signal stops it.
    pub fn run(&self, log: &Log, supervisor: &Supervisor) -> Result<Fault, String> {
        let (domain, service) = (&self.discovery_srv, &self.discovery_srv_name);
        let found = endpoints(domain, service, &self.endpoints, log)?;
        let targets: Vec<Target> = found.iter().map(target).collect::<Result<_, _>>()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| format!("cannot start the runtime: {error}"))?;
        runtime.block_on(self.serve(targets, log, supervisor))
    }

    async fn serve(
        &self,
        mut targets: Vec<Target>,
        log: &Log,
        supervisor: &Supervisor,
    ) -> Result<Fault, String> {
        let address = &self.listen_addr;
        thread_limit::keep_pool_thread();
        reject_own_address(address, &targets, resolve_endpoint).await?;
        let listener = TcpListener::bind(address, ListenOptions::default()).await;
        let listener = listener.map_err(|error| format!("cannot listen on {address}: {error}"))?;
        if let Ok(own) = listener.local_addr() {
            targets.retain(|target| {
                let is_own = is_alias(&target.address, own);
                if is_own {
                    let message = "ignored endpoint that is the address of this gateway";
                    log.warn(message, &[("address", json!(&*target.address))]);
                }
                !is_own
            });
            if targets.is_empty() {
                return Err(format!(
                    "each endpoint is the address of this gateway ({address}); set --endpoints to \
                     the members"
                ));
            }
        }
        let signals = events();
        signal::listen(signals.0, log.clone(), supervisor.clone())
            .map_err(|error| format!("cannot listen for signals: {error}"))?;
        let addresses: Vec<&str> = targets.iter().map(|target| &*target.address).collect();
        let fields = [("endpoints", json!(addresses))];
        log.info("ready to proxy client requests", &fields);
        if let Err(error) = supervisor.ready() {
            log.warn(
                "failed to notify systemd",
                &[("error", json!(error.to_string()))],
            );
        }
        let seed = seed()?;
        let (sender, input) = unbounded_channel();
        tokio::spawn(accept(listener, sender.clone()));
        let mut host = GatewayHost {
            clock: Clock::start(),
            input,
            sender,
            signals: signals.1,
            clients: BTreeMap::new(),
            last_connection: LinkId::ZERO,
            addresses: targets
                .iter()
                .map(|target| target.address.to_string())
                .collect(),
            log: log.clone(),
        };
        let retry_delay = match self.retry_delay {
            Duration::ZERO => Duration::from_mins(5),
            delay => delay,
        };
        let mut gateway = Gateway::new(targets, retry_delay, seed);
        Ok(reactor::run(&mut gateway, &mut host).await)
    }
}

/// Returns a random seed for choosing members.
pub(super) fn seed() -> Result<u64, String> {
    getrandom::u64().map_err(|error| format!("cannot read random numbers from the system: {error}"))
}

/// Parses the endpoint of a member as host and port, without the scheme and path of a URL.
fn target(found: &ClientTarget) -> Result<Target, String> {
    let bare = found
        .url
        .split_once("://")
        .map_or(&*found.url, |(_, rest)| rest);
    let address = bare.split('/').next().unwrap_or_default();
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(Target {
            address: address.into(),
            priority: found.priority,
            weight: found.weight,
        }),
        Some(_) | None => Err(format!(
            "error parsing endpoint {:?}: it is host:port",
            found.url
        )),
    }
}

/// Rejects endpoints that resolve to the address of the gateway. It would connect to itself until
/// no file descriptors are left. The lookups run concurrently, so that their delays do not add up.
async fn reject_own_address(
    listen: &str,
    targets: &[Target],
    resolve: impl AsyncFn(&str) -> Option<Vec<SocketAddr>>,
) -> Result<(), String> {
    let address = match listen.strip_prefix(':') {
        Some(port) => format!("0.0.0.0:{port}"),
        None => listen.to_owned(),
    };
    let own = address.to_socket_addrs();
    let own = own.map_err(|error| format!("failed to resolve listen host: {listen}: {error}"))?;
    let own: Vec<SocketAddr> = own.collect();
    let is_loop = |target: SocketAddr| {
        own.iter().any(|own| {
            let is_own = own.ip().is_unspecified() && target.ip().is_loopback();
            *own == target || is_own && own.port() == target.port()
        })
    };
    let resolve = &resolve;
    let checks = targets.iter().map(|target| async move {
        let endpoint: &str = &target.address;
        // A name that does not resolve yet may resolve later.
        let found = resolve(endpoint).await.unwrap_or_default();
        match found.into_iter().any(is_loop) {
            true => Err(format!(
                "endpoint {endpoint} should not resolve to the gateway listen addr ({listen})"
            )),
            false => Ok(()),
        }
    });
    try_join_all(checks).await.map(drop)
}

/// Returns true if an endpoint is another spelling of the listener's address. The dialer tries
/// 127.0.0.1 first for an unspecified host, and an IPv4-mapped address reaches IPv4 listeners.
fn is_alias(endpoint: &str, own: SocketAddr) -> bool {
    let Ok(target) = endpoint.parse::<SocketAddr>() else {
        return false;
    };
    let ip = match target.ip().to_canonical() {
        ip if ip.is_unspecified() => IpAddr::from(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    let is_own = ip == own.ip().to_canonical() || own.ip().is_unspecified() && ip.is_loopback();
    is_own && target.port() == own.port()
}

/// Returns the addresses of `host:port`, or `None` if its lookup fails or exceeds the timeout of a
/// connection.
async fn resolve_endpoint(endpoint: &str) -> Option<Vec<SocketAddr>> {
    if let Ok(literal) = endpoint.parse::<SocketAddr>() {
        return Some(vec![literal]);
    }
    let (host, port) = endpoint.rsplit_once(':')?;
    let found = lookup(host, port.parse().ok()?, CONNECT_TIMEOUT);
    timeout(CONNECT_TIMEOUT, found).await.ok()?.ok()
}

/// Input of the event loop.
enum GatewayInput {
    Client(TcpStream),
    /// Connecting to a member failed. The client still waits for another one.
    Failed(LinkId, TcpStream, usize, io::Error),
    Probed(usize, io::Result<()>),
}

async fn accept(listener: TcpListener, input: UnboundedSender<GatewayInput>) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                if input.send(GatewayInput::Client(client)).is_err() {
                    return;
                }
            }
            // For example, no file descriptor is free.
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Host that runs a gateway on the event loop.
struct GatewayHost {
    clock: Clock,
    input: UnboundedReceiver<GatewayInput>,
    sender: UnboundedSender<GatewayInput>,
    signals: UnboundedReceiver<Event>,
    /// Clients that wait for a connection to a member.
    clients: BTreeMap<LinkId, TcpStream>,
    last_connection: LinkId,
    addresses: Vec<String>,
    log: Log,
}

impl GatewayHost {
    fn on_input(&mut self, input: GatewayInput) -> GatewayEvent {
        match input {
            GatewayInput::Client(client) => {
                self.last_connection = self.last_connection.next();
                self.clients.insert(self.last_connection, client);
                GatewayEvent::Accepted {
                    connection: self.last_connection,
                }
            }
            GatewayInput::Failed(connection, client, target, error) => {
                self.clients.insert(connection, client);
                GatewayEvent::Failed {
                    connection,
                    target,
                    reason: error.to_string(),
                }
            }
            GatewayInput::Probed(target, outcome) => GatewayEvent::Probed {
                target,
                outcome: outcome.map_err(|error| error.to_string()),
            },
        }
    }
}

impl Host<GatewayEvent, GatewayEffect> for GatewayHost {
    fn now(&self) -> Instant {
        self.clock.now()
    }

    fn wall(&self) -> WallTime {
        Clock::wall()
    }

    async fn wait(&mut self, until: Option<Instant>, events: &mut Vec<GatewayEvent>) {
        let clock = self.clock;
        tokio::select! {
            Some(input) = self.input.recv() => {
                let event = self.on_input(input);
                events.push(event);
            }
            Some(_) = self.signals.recv() => events.push(GatewayEvent::Terminate),
            () = clock.sleep_until(until) => {}
        }
    }

    fn execute(&mut self, effect: GatewayEffect) {
        match effect {
            GatewayEffect::Connect { connection, target } => {
                let client = self.clients.remove(&connection);
                let mut client = client.expect("a client waits until it is connected or refused");
                let address = self.addresses[target].clone();
                let input = self.sender.clone();
                tokio::spawn(async move {
                    match connect(&address).await {
                        Ok(mut member) => {
                            // Either side may close the connection at any time.
                            let _ = copy_bidirectional(&mut client, &mut member).await;
                        }
                        // The gateway has no free descriptor, so the member stays active and only
                        // this client is closed. The error of a lookup does not show that cause.
                        Err(_) if TcpSocket::new_v4().is_err() => {}
                        Err(error) => {
                            let _ =
                                input.send(GatewayInput::Failed(connection, client, target, error));
                        }
                    }
                });
            }
            GatewayEffect::Refuse { connection } => drop(self.clients.remove(&connection)),
            GatewayEffect::Probe { target } => {
                let address = self.addresses[target].clone();
                let input = self.sender.clone();
                tokio::spawn(async move {
                    let outcome = connect(&address).await.map(drop);
                    let _ = input.send(GatewayInput::Probed(target, outcome));
                });
            }
            GatewayEffect::Log(line) => self.log.line(&line),
            GatewayEffect::Halt(fault) => unreachable!("the event loop handles Halt: {fault}"),
        }
    }
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    Dialer::with_timeout(CONNECT_TIMEOUT).connect(address).await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const LISTEN: &str = "127.0.0.1:1";

    async fn resolve_or_hang(endpoint: &str) -> Option<Vec<SocketAddr>> {
        match endpoint {
            "hangs:1" => std::future::pending().await,
            _ => Some(vec![LISTEN.parse().unwrap()]),
        }
    }

    #[test]
    fn other_spellings_of_the_own_address_are_detected() {
        for endpoint in ["0.0.0.0:1", "[::]:1", "[::ffff:127.0.0.1]:1"] {
            let reaches = |own: &str| is_alias(endpoint, own.parse().unwrap());
            assert!(reaches(LISTEN) && reaches("[::]:1"), "{endpoint}");
            assert!(!reaches("127.0.0.1:2"), "{endpoint}");
            assert!(!reaches("127.0.0.2:1"), "{endpoint}");
        }
    }

    #[test]
    fn a_lookup_that_hangs_delays_no_other_one() {
        let targets = ["hangs:1", "own:1"].map(|address| Target {
            address: address.into(),
            priority: 0,
            weight: 0,
        });
        let checked = reject_own_address(LISTEN, &targets, resolve_or_hang).now_or_never();
        let error = checked.expect("the check does not wait").unwrap_err();
        assert!(error.starts_with("endpoint own:1 "), "{error}");
    }
}
