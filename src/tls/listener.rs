//! Accepts TLS connections with concurrent handshakes.
//!
//! The handshakes run on a separate thread, and callers of [`Listener::accept`] only receive
//! connections with a completed handshake. The number of concurrent handshakes is limited. At the
//! limit, a new connection aborts the oldest handshake, so idle connections cannot block new
//! clients.

use std::{
    collections::VecDeque,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use fated_core::kernel::limits;
use fated_net::{TcpListener, accept_unix};
use rustls::server::Acceptor;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixListener, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use super::{
    certificate::ClientCertificate,
    connections::RevocationSignal,
    plaintext, reason,
    report::Rejection,
    socket::MovableSocket,
    state::{Tls, TlsContext, TrafficKind},
    stream::Stream,
    verifier::{PeerCertificate, capture_peer_certificate, revoked_text},
};

const TIMEOUT: Duration = Duration::from_secs(limits::TLS_HANDSHAKE_SECONDS_MAX);
/// Time limit for the first byte of a client on a port that accepts connections with and without
/// TLS.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(300);
/// Delay after a failed accept, for example if no file descriptors are left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum time between two warnings about a failed accept.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Completed handshakes whose connections have not been accepted by the caller yet. Further ones
/// wait.
const READY_MAX: usize = 64;
/// Time for the other side to read the reason of a rejection. Its data are read and discarded
/// meanwhile, because closing a socket with unread data resets the connection and discards the sent
/// reason.
const LINGER: Duration = Duration::from_secs(1);

/// A bound socket that accepts connections.
#[derive(Debug)]
pub enum BoundSocket {
    /// TCP.
    Tcp(TcpListener),
    /// A unix socket and its path.
    Unix(UnixListener, PathBuf),
}

/// A listener for TLS connections.
#[derive(Debug)]
pub struct Listener {
    tls: Tls,
    accepts_plain: bool,
    path: Option<PathBuf>,
    permits: Option<Arc<Semaphore>>,
    state: ListenerState,
}

#[derive(Debug)]
enum ListenerState {
    /// `accept` has not been called yet. Connections wait in the accept queue of the system.
    Bound(BoundSocket),
    Open(mpsc::Receiver<DetachedConnection>),
    Broken,
}

/// An accepted connection.
#[derive(Debug)]
pub struct IncomingConnection {
    /// The connection.
    pub transport: Transport,
    /// Remote address, or `None` for a unix socket.
    pub from: Option<SocketAddr>,
    /// Certificate of the client, or `None` if none was requested.
    pub certificate: Option<Arc<ClientCertificate>>,
    /// Permit of the semaphore that limits open connections.
    pub place: Option<OwnedSemaphorePermit>,
}

/// The transport of an accepted connection.
#[derive(Debug)]
pub enum Transport {
    /// With TLS.
    Tls(Stream),
    /// TCP without TLS, from a listener that accepts both.
    Tcp(TcpStream),
    /// A unix socket without TLS, from a listener that accepts both.
    Unix(UnixStream),
}

impl Tls {
    /// Returns a TLS listener for a bound socket. It accepts connections after the first call of
    /// [`Listener::accept`].
    pub fn listen(&self, bound: BoundSocket) -> Listener {
        Listener {
            tls: self.clone(),
            accepts_plain: false,
            path: match &bound {
                BoundSocket::Tcp(_) => None,
                BoundSocket::Unix(_, path) => Some(path.clone()),
            },
            permits: None,
            state: ListenerState::Bound(bound),
        }
    }
}

impl Listener {
    /// Limits the number of connections by a semaphore. Each connection holds a permit from the
    /// start of its handshake.
    pub fn with_connection_limit(mut self, permits: Arc<Semaphore>) -> Self {
        self.permits = Some(permits);
        self
    }

    /// Accepts connections without TLS as well. The first byte distinguishes them.
    pub fn allow_plaintext(mut self) -> Self {
        self.accepts_plain = true;
        self
    }

    /// Returns the path of the unix socket, if it is one.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Waits for the next connection with a completed handshake.
    pub async fn accept(&mut self) -> io::Result<IncomingConnection> {
        loop {
            match &mut self.state {
                ListenerState::Bound(_) => self.open()?,
                ListenerState::Open(ready) => {
                    let Some(ready) = ready.recv().await else {
                        self.state = ListenerState::Broken;
                        continue;
                    };
                    return ready.attach();
                }
                ListenerState::Broken => return Err(io::ErrorKind::NotConnected.into()),
            }
        }
    }

    /// Starts accepting connections on the TLS thread.
    fn open(&mut self) -> io::Result<()> {
        let (ready, receiver) = mpsc::channel(READY_MAX);
        let ListenerState::Bound(bound) =
            std::mem::replace(&mut self.state, ListenerState::Open(receiver))
        else {
            unreachable!("the listener is opened once");
        };
        let acceptor = HandshakeAcceptor {
            context: Arc::clone(&self.tls.0),
            accepts_plain: self.accepts_plain,
            permits: self.permits.clone(),
            ready,
            handshakes: VecDeque::new(),
        };
        // The listening socket is moved to the runtime of the TLS thread.
        match bound {
            BoundSocket::Tcp(listener) => {
                let listener = listener.into_std()?;
                self.tls.0.thread.spawn(async move {
                    if let Ok(listener) = TcpListener::from_std(listener) {
                        acceptor.run(SocketListener::Tcp(listener)).await;
                    }
                });
            }
            BoundSocket::Unix(listener, _) => {
                let listener = listener.into_std()?;
                self.tls.0.thread.spawn(async move {
                    if let Ok(listener) = UnixListener::from_std(listener) {
                        acceptor.run(SocketListener::Unix(listener)).await;
                    }
                });
            }
        }
        Ok(())
    }
}

enum SocketListener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl SocketListener {
    async fn accept(&self) -> io::Result<(MovableSocket, Option<SocketAddr>)> {
        Ok(match self {
            Self::Tcp(listener) => {
                let (socket, from) = listener.accept().await?;
                (MovableSocket::Tcp(socket), Some(from))
            }
            Self::Unix(listener) => (MovableSocket::Unix(accept_unix(listener).await?), None),
        })
    }
}

/// Accepts connections and runs handshakes on the TLS thread.
struct HandshakeAcceptor {
    context: Arc<TlsContext>,
    accepts_plain: bool,
    permits: Option<Arc<Semaphore>>,
    ready: mpsc::Sender<DetachedConnection>,
    /// Started handshakes with their remote addresses, the oldest first.
    handshakes: VecDeque<(AbortHandle, Option<SocketAddr>)>,
}

impl HandshakeAcceptor {
    /// Accepts connections until the [`Listener`] is dropped.
    async fn run(mut self, listener: SocketListener) {
        let ready = self.ready.clone();
        let run = async {
            let mut warned_at: Option<Instant> = None;
            loop {
                match listener.accept().await {
                    Ok((socket, from)) => self.start_handshake(socket, from).await,
                    Err(error) => {
                        if warned_at.is_none_or(|at| at.elapsed() >= ACCEPT_WARNING_INTERVAL) {
                            warned_at = Some(Instant::now());
                            let message = "cannot accept a TLS connection";
                            let fields = [("error", error.to_string().into())];
                            self.context.report.warn(message, &fields);
                        }
                        sleep(ACCEPT_BACKOFF).await;
                    }
                }
            }
        };
        tokio::select! {
            () = run => {}
            () = ready.closed() => {}
        }
    }

    async fn start_handshake(&mut self, socket: MovableSocket, from: Option<SocketAddr>) {
        // A handle keeps the memory of its task, about 6 KB.
        let finished = self
            .handshakes
            .iter()
            .take_while(|(task, _)| task.is_finished());
        self.handshakes.drain(..finished.count());
        if self.handshakes.len() >= limits::TLS_HANDSHAKES_MAX {
            self.handshakes.retain(|(task, _)| !task.is_finished());
            if self.handshakes.len() >= limits::TLS_HANDSHAKES_MAX {
                self.abort_oldest();
            }
        }
        let place = match &self.permits {
            None => None,
            Some(permits) => Some(match Arc::clone(permits).try_acquire_owned() {
                Ok(place) => place,
                Err(_) => {
                    let permits = Arc::clone(permits);
                    self.abort_oldest();
                    permits
                        .acquire_owned()
                        .await
                        .expect("the semaphore is never closed")
                }
            }),
        };
        let context = Arc::clone(&self.context);
        let ready = self.ready.clone();
        let accepts_plain = self.accepts_plain;
        let task = tokio::spawn(async move {
            let admitted = match accepts_plain && !starts_with_tls(&socket).await {
                true => DetachedConnection::plain(socket, from),
                false => context.admit(socket, from).await,
            };
            if let Some(mut admitted) = admitted {
                admitted.place = place;
                // Fails if the listener has been dropped.
                let _ = ready.send(admitted).await;
            }
        });
        self.handshakes.push_back((task.abort_handle(), from));
    }

    /// Aborts the oldest running handshake.
    fn abort_oldest(&mut self) {
        while let Some((task, from)) = self.handshakes.pop_front() {
            if task.is_finished() {
                continue;
            }
            task.abort();
            let reason = "too many connections; aborted the oldest incomplete handshake".to_owned();
            self.context
                .log_rejection(from, HandshakeError::new(reason));
            return;
        }
    }
}

/// Returns true if the client starts a TLS handshake, or sends nothing within the time limit.
async fn starts_with_tls(socket: &MovableSocket) -> bool {
    let mut first = [0];
    let peeked = timeout(FIRST_BYTE_TIMEOUT, socket.peek(&mut first)).await;
    !matches!(peeked, Ok(Ok(1))) || first[0] == plaintext::TLS_HANDSHAKE
}

/// A connection that is being moved from the TLS thread to the runtime of the caller.
#[derive(Debug)]
struct DetachedConnection {
    link: DetachedTransport,
    from: Option<SocketAddr>,
    certificate: Option<Arc<ClientCertificate>>,
    place: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum DetachedTransport {
    Tls(Stream),
    Plain(MovableSocket),
}

impl DetachedConnection {
    /// Wraps a connection without TLS. Returns `None` if it is broken.
    fn plain(mut socket: MovableSocket, from: Option<SocketAddr>) -> Option<Self> {
        socket.detach().ok()?;
        Some(Self {
            link: DetachedTransport::Plain(socket),
            from,
            certificate: None,
            place: None,
        })
    }

    /// Registers the connection with the current runtime.
    fn attach(self) -> io::Result<IncomingConnection> {
        let transport = match self.link {
            DetachedTransport::Tls(mut stream) => {
                stream.attach()?;
                Transport::Tls(stream)
            }
            DetachedTransport::Plain(mut socket) => {
                socket.attach()?;
                match socket {
                    MovableSocket::Tcp(socket) => Transport::Tcp(socket),
                    MovableSocket::Unix(socket) => Transport::Unix(socket),
                    MovableSocket::DetachedTcp(_)
                    | MovableSocket::DetachedUnix(_)
                    | MovableSocket::Closed => {
                        return Err(io::ErrorKind::NotConnected.into());
                    }
                }
            }
        };
        Ok(IncomingConnection {
            transport,
            from: self.from,
            certificate: self.certificate,
            place: self.place,
        })
    }
}

/// The reason of a rejected connection, with the known properties of the client.
#[derive(Default)]
struct HandshakeError {
    server_name: String,
    certificate: Option<Arc<ClientCertificate>>,
    reason: String,
    is_eof: bool,
}

impl HandshakeError {
    fn new(reason: String) -> Self {
        Self {
            reason,
            ..Self::default()
        }
    }

    fn from_io(error: &io::Error) -> Self {
        Self {
            is_eof: error.kind() == io::ErrorKind::UnexpectedEof,
            ..Self::new(reason::text(error))
        }
    }
}

impl TlsContext {
    /// Runs the handshake and all checks. Logs a rejected connection and returns `None`.
    async fn admit(
        &self,
        socket: MovableSocket,
        from: Option<SocketAddr>,
    ) -> Option<DetachedConnection> {
        let admitted = timeout(TIMEOUT, self.authenticate(socket, from)).await;
        let timeout_text = || format!("no handshake within {} seconds", TIMEOUT.as_secs());
        match admitted.unwrap_or_else(|_| Err(HandshakeError::new(timeout_text()))) {
            Ok(accepted) => Some(accepted),
            Err(failure) => {
                self.log_rejection(from, failure);
                None
            }
        }
    }

    fn log_rejection(&self, from: Option<SocketAddr>, failure: HandshakeError) {
        let rejection = Rejection {
            from: address_text(from),
            server_name: failure.server_name,
            certificate: failure.certificate,
            reason: failure.reason,
            is_eof: failure.is_eof,
        };
        let message = match self.party {
            TrafficKind::Clients => "rejected connection on client endpoint",
            TrafficKind::Members => "rejected connection on peer endpoint",
        };
        self.report.log_rejection(message, &rejection);
    }

    async fn authenticate(
        &self,
        socket: MovableSocket,
        from: Option<SocketAddr>,
    ) -> Result<DetachedConnection, HandshakeError> {
        let (mut tls, server_name, peer) = self.run_handshake(socket).await?;
        let certificate = peer.as_ref().map(|peer| Arc::clone(&peer.certificate));
        if let (Some(certificate), Some(from), true) =
            (&certificate, from, self.settings.checks_origin)
        {
            let checked = self
                .origins
                .check(certificate, from.ip(), self.reverse_lookup);
            if let Err(reason) = checked.await {
                return Err(HandshakeError {
                    server_name,
                    certificate: Some(Arc::clone(certificate)),
                    ..HandshakeError::new(reason)
                });
            }
        }
        let revocation = peer.map(|peer| self.register(peer, from)).transpose()?;
        tls.get_mut()
            .0
            .detach()
            .map_err(|error| HandshakeError::from_io(&error))?;
        Ok(DetachedConnection {
            link: DetachedTransport::Tls(Stream::new(tls, revocation)),
            from,
            certificate,
            place: None,
        })
    }

    /// Registers the connection for revocations of its certificate, and checks the current
    /// revocation list.
    fn register(
        &self,
        peer: PeerCertificate,
        from: Option<SocketAddr>,
    ) -> Result<RevocationSignal, HandshakeError> {
        let revocation = self.connections.register(peer.clone(), address_text(from));
        match self.current().revoked.find(&peer.serials) {
            None => Ok(revocation),
            Some(serial) => Err(HandshakeError {
                certificate: Some(peer.certificate),
                ..HandshakeError::new(revoked_text(serial))
            }),
        }
    }

    async fn run_handshake(
        &self,
        socket: MovableSocket,
    ) -> Result<(TlsStream<MovableSocket>, String, Option<PeerCertificate>), HandshakeError> {
        if let Some(version) = plaintext::detect(&socket).await {
            tokio::spawn(async move {
                let mut socket = socket;
                // The client may have closed the connection.
                if plaintext::reject(&mut socket, version).await.is_ok() {
                    drain_rejected_socket(socket).await;
                }
            });
            return Err(HandshakeError::new(plaintext::REASON.to_owned()));
        }
        let hello = LazyConfigAcceptor::new(Acceptor::default(), socket).await;
        let hello = hello.map_err(|error| HandshakeError::from_io(&error))?;
        let server_name = hello.client_hello().server_name().map(str::to_owned);
        let server_name = server_name.unwrap_or_default();
        let config = self.current().server.clone();
        let config =
            config.ok_or_else(|| HandshakeError::new("there is no certificate".to_owned()))?;
        let (handshake, peer) =
            capture_peer_certificate(hello.into_stream(config).into_fallible()).await;
        match handshake {
            Ok(tls) => Ok((tls, server_name, peer)),
            Err((error, socket)) => {
                tokio::spawn(drain_rejected_socket(socket));
                Err(HandshakeError {
                    server_name,
                    certificate: peer.map(|peer| peer.certificate),
                    ..HandshakeError::from_io(&error)
                })
            }
        }
    }
}

/// Gives a rejected client time to read the reason before the socket is closed.
async fn drain_rejected_socket(mut socket: MovableSocket) {
    let read = async {
        socket.shutdown().await?;
        let mut unread = [0; 4096];
        while socket.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // Errors are irrelevant for a rejected connection.
    let _ = timeout(LINGER, read).await;
}

fn address_text(from: Option<SocketAddr>) -> String {
    from.map_or_else(|| "unix socket".to_owned(), |from| from.to_string())
}

#[cfg(test)]
mod tests {
    use fated_net::ListenOptions;

    use super::*;
    use crate::settings::TlsSettings;

    /// Goal: the port is free when `stop` returns. Method: keep the TLS thread busy meanwhile.
    #[tokio::test]
    async fn a_stop_closes_the_listeners() {
        let (party, settings) = (TrafficKind::Clients, TlsSettings::default());
        let log: crate::LogCallback = Arc::new(|_, _, _| {});
        let tls = Tls::open(party, settings, |_| Ok(Vec::new()), log).unwrap();
        let options = ListenOptions::default();
        // A socket that does not listen keeps other tests from the port, but not these listeners.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind("0.0.0.0:0".parse().unwrap()).unwrap();
        let address = format!("127.0.0.1:{}", reserved.local_addr().unwrap().port());
        let bound = TcpListener::bind(&address, options).await.unwrap();
        let mut listener = tls.listen(BoundSocket::Tcp(bound));
        listener.open().unwrap();
        let (started, has_started) = std::sync::mpsc::channel();
        tls.0.thread.spawn(async move {
            started.send(()).unwrap();
            std::thread::sleep(Duration::from_millis(200));
        });
        has_started.recv().unwrap();
        drop(listener);
        tls.stop();
        TcpListener::bind(&address, options).await.unwrap();
    }
}
