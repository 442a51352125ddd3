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
    time::Duration,
};

use fated_core::kernel::limits;
use fated_net::TcpListener;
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
    checker::{Shown, capture_peer_certificate, revoked_text},
    connections::End,
    plain, reason,
    report::Refusal,
    socket::Socket,
    state::{Party, Shared, Tls},
    stream::Stream,
};

const TIMEOUT: Duration = Duration::from_secs(limits::TLS_HANDSHAKE_SECONDS_MAX);
/// Time limit for the first byte of a client on a port that accepts connections with and without
/// TLS.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(300);
/// Delay after a failed accept, for example if no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Completed handshakes whose connections have not been accepted by the caller yet. Further ones
/// wait.
const READY_MAX: usize = 64;
/// Time for the other side to read the reason of a rejection. Its data are read and discarded
/// meanwhile, because closing a socket with unread data resets the connection and discards the sent
/// reason.
const LINGER: Duration = Duration::from_secs(1);

/// A bound socket that accepts connections.
#[derive(Debug)]
pub enum Bound {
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
    places: Option<Arc<Semaphore>>,
    state: State,
}

#[derive(Debug)]
enum State {
    /// `accept` has not been called yet. Connections wait in the accept queue of the system.
    Bound(Bound),
    Open(mpsc::Receiver<Ready>),
    Broken,
}

/// An accepted connection.
#[derive(Debug)]
pub struct Accepted {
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
    pub fn listen(&self, bound: Bound) -> Listener {
        Listener {
            tls: self.clone(),
            accepts_plain: false,
            path: match &bound {
                Bound::Tcp(_) => None,
                Bound::Unix(_, path) => Some(path.clone()),
            },
            places: None,
            state: State::Bound(bound),
        }
    }
}

impl Listener {
    /// Limits the number of connections by a semaphore. Each connection holds a permit from the
    /// start of its handshake.
    pub fn within(mut self, places: Arc<Semaphore>) -> Self {
        self.places = Some(places);
        self
    }

    /// Accepts connections without TLS as well. The first byte distinguishes them.
    pub fn and_plain(mut self) -> Self {
        self.accepts_plain = true;
        self
    }

    /// Returns the path of the unix socket, if it is one.
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Waits for the next connection with a completed handshake.
    pub async fn accept(&mut self) -> io::Result<Accepted> {
        loop {
            match &mut self.state {
                State::Bound(_) => self.open()?,
                State::Open(ready) => {
                    let Some(ready) = ready.recv().await else {
                        self.state = State::Broken;
                        continue;
                    };
                    return ready.enter();
                }
                State::Broken => return Err(io::ErrorKind::NotConnected.into()),
            }
        }
    }

    /// Starts accepting connections on the TLS thread.
    fn open(&mut self) -> io::Result<()> {
        let (ready, taken) = mpsc::channel(READY_MAX);
        let State::Bound(bound) = std::mem::replace(&mut self.state, State::Open(taken)) else {
            unreachable!("it is opened once");
        };
        let door = HandshakeAcceptor {
            shared: Arc::clone(&self.tls.0),
            accepts_plain: self.accepts_plain,
            places: self.places.clone(),
            ready,
            begun: VecDeque::new(),
        };
        // The listening socket is moved to the runtime of the TLS thread.
        match bound {
            Bound::Tcp(listener) => {
                let listener = listener.into_std()?;
                self.tls.0.thread.spawn(async move {
                    if let Ok(listener) = TcpListener::from_std(listener) {
                        door.take(SocketListener::Tcp(listener)).await;
                    }
                });
            }
            Bound::Unix(listener, _) => {
                let listener = listener.into_std()?;
                self.tls.0.thread.spawn(async move {
                    if let Ok(listener) = UnixListener::from_std(listener) {
                        door.take(SocketListener::Unix(listener)).await;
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
    async fn accept(&self) -> io::Result<(Socket, Option<SocketAddr>)> {
        Ok(match self {
            Self::Tcp(listener) => {
                let (socket, from) = listener.accept().await?;
                (Socket::Tcp(socket), Some(from))
            }
            Self::Unix(listener) => (Socket::Unix(listener.accept().await?.0), None),
        })
    }
}

/// Accepts connections and runs handshakes on the TLS thread.
struct HandshakeAcceptor {
    shared: Arc<Shared>,
    accepts_plain: bool,
    places: Option<Arc<Semaphore>>,
    ready: mpsc::Sender<Ready>,
    /// Started handshakes with their remote addresses, the oldest first.
    begun: VecDeque<(AbortHandle, Option<SocketAddr>)>,
}

impl HandshakeAcceptor {
    /// Accepts connections until the [`Listener`] is dropped.
    async fn take(mut self, listener: SocketListener) {
        let ready = self.ready.clone();
        let take = async {
            loop {
                match listener.accept().await {
                    Ok((socket, from)) => self.begin(socket, from).await,
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                }
            }
        };
        tokio::select! {
            () = take => {}
            () = ready.closed() => {}
        }
    }

    async fn begin(&mut self, socket: Socket, from: Option<SocketAddr>) {
        if self.begun.len() >= limits::TLS_HANDSHAKES_MAX {
            self.begun.retain(|(task, _)| !task.is_finished());
            if self.begun.len() >= limits::TLS_HANDSHAKES_MAX {
                self.end_oldest();
            }
        }
        let place = match &self.places {
            None => None,
            Some(places) => Some(match Arc::clone(places).try_acquire_owned() {
                Ok(place) => place,
                Err(_) => {
                    let places = Arc::clone(places);
                    self.end_oldest();
                    places.acquire_owned().await.expect("nobody closes it")
                }
            }),
        };
        let shared = Arc::clone(&self.shared);
        let ready = self.ready.clone();
        let accepts_plain = self.accepts_plain;
        let task = tokio::spawn(async move {
            let admitted = match accepts_plain && !begins_tls(&socket).await {
                true => Ready::plain(socket, from),
                false => shared.admit(socket, from).await,
            };
            if let Some(mut admitted) = admitted {
                admitted.place = place;
                // Fails if the listener has been dropped.
                let _ = ready.send(admitted).await;
            }
        });
        self.begun.push_back((task.abort_handle(), from));
    }

    /// Aborts the oldest running handshake.
    fn end_oldest(&mut self) {
        while let Some((task, from)) = self.begun.pop_front() {
            if task.is_finished() {
                continue;
            }
            task.abort();
            let reason = "others came while it did not go on with its handshake".to_owned();
            self.shared.refuse(from, Refused::because(reason));
            return;
        }
    }
}

/// Returns true if the client starts a TLS handshake, or sends nothing within the time limit.
async fn begins_tls(socket: &Socket) -> bool {
    let mut first = [0];
    let seen = timeout(FIRST_BYTE_TIMEOUT, socket.peek(&mut first)).await;
    !matches!(seen, Ok(Ok(1))) || first[0] == plain::TLS_HANDSHAKE
}

/// A connection that is being moved from the TLS thread to the runtime of the caller.
#[derive(Debug)]
struct Ready {
    link: Link,
    from: Option<SocketAddr>,
    certificate: Option<Arc<ClientCertificate>>,
    place: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum Link {
    Tls(Stream),
    Plain(Socket),
}

impl Ready {
    /// Wraps a connection without TLS. Returns `None` if it is broken.
    fn plain(mut socket: Socket, from: Option<SocketAddr>) -> Option<Self> {
        socket.leave().ok()?;
        Some(Self {
            link: Link::Plain(socket),
            from,
            certificate: None,
            place: None,
        })
    }

    /// Registers the connection with the current runtime.
    fn enter(self) -> io::Result<Accepted> {
        let transport = match self.link {
            Link::Tls(mut stream) => {
                stream.enter()?;
                Transport::Tls(stream)
            }
            Link::Plain(mut socket) => {
                socket.enter()?;
                match socket {
                    Socket::Tcp(socket) => Transport::Tcp(socket),
                    Socket::Unix(socket) => Transport::Unix(socket),
                    Socket::LooseTcp(_) | Socket::LooseUnix(_) | Socket::Lost => {
                        return Err(io::ErrorKind::NotConnected.into());
                    }
                }
            }
        };
        Ok(Accepted {
            transport,
            from: self.from,
            certificate: self.certificate,
            place: self.place,
        })
    }
}

/// The reason of a rejected connection, with the known properties of the client.
#[derive(Default)]
struct Refused {
    server_name: String,
    certificate: Option<Arc<ClientCertificate>>,
    reason: String,
    is_silent: bool,
}

impl Refused {
    fn because(reason: String) -> Self {
        Self {
            reason,
            ..Self::default()
        }
    }

    fn by(error: &io::Error) -> Self {
        Self {
            is_silent: error.kind() == io::ErrorKind::UnexpectedEof,
            ..Self::because(reason::text(error))
        }
    }
}

impl Shared {
    /// Runs the handshake and all checks. Logs a rejected connection and returns `None`.
    async fn admit(&self, socket: Socket, from: Option<SocketAddr>) -> Option<Ready> {
        let admitted = timeout(TIMEOUT, self.examine(socket, from)).await;
        let late = || format!("no handshake within {} seconds", TIMEOUT.as_secs());
        match admitted.unwrap_or_else(|_| Err(Refused::because(late()))) {
            Ok(accepted) => Some(accepted),
            Err(refused) => {
                self.refuse(from, refused);
                None
            }
        }
    }

    fn refuse(&self, from: Option<SocketAddr>, refused: Refused) {
        let refusal = Refusal {
            from: name_of(from),
            server_name: refused.server_name,
            certificate: refused.certificate,
            reason: refused.reason,
            is_silent: refused.is_silent,
        };
        let message = match self.party {
            Party::Clients => "rejected connection on client endpoint",
            Party::Members => "rejected connection on peer endpoint",
        };
        self.report.refused(message, &refusal);
    }

    async fn examine(&self, socket: Socket, from: Option<SocketAddr>) -> Result<Ready, Refused> {
        let (mut tls, server_name, shown) = self.shake_hands(socket).await?;
        let certificate = shown.as_ref().map(|shown| Arc::clone(&shown.certificate));
        if let (Some(certificate), Some(from), true) =
            (&certificate, from, self.settings.checks_origin)
        {
            let checked = self.origins.check(certificate, from.ip(), self.names_of);
            if let Err(reason) = checked.await {
                return Err(Refused {
                    server_name,
                    certificate: Some(Arc::clone(certificate)),
                    ..Refused::because(reason)
                });
            }
        }
        let end = shown.map(|shown| self.enter(shown, from)).transpose()?;
        tls.get_mut()
            .0
            .leave()
            .map_err(|error| Refused::by(&error))?;
        Ok(Ready {
            link: Link::Tls(Stream::new(tls, end)),
            from,
            certificate,
            place: None,
        })
    }

    /// Registers the connection for revocations of its certificate, and checks the current
    /// revocation list.
    fn enter(&self, shown: Shown, from: Option<SocketAddr>) -> Result<End, Refused> {
        let end = self.connections.enter(shown.clone(), name_of(from));
        match self.current().revoked.find(&shown.serials) {
            None => Ok(end),
            Some(serial) => Err(Refused {
                certificate: Some(shown.certificate),
                ..Refused::because(revoked_text(serial))
            }),
        }
    }

    async fn shake_hands(
        &self,
        socket: Socket,
    ) -> Result<(TlsStream<Socket>, String, Option<Shown>), Refused> {
        if let Some(reply) = plain::reply_to(&socket).await {
            tokio::spawn(async move {
                let mut socket = socket;
                // The client may have closed the connection.
                if socket.write_all(&reply).await.is_ok() {
                    drain_rejected_socket(socket).await;
                }
            });
            return Err(Refused::because(plain::REASON.to_owned()));
        }
        let hello = LazyConfigAcceptor::new(Acceptor::default(), socket).await;
        let hello = hello.map_err(|error| Refused::by(&error))?;
        let server_name = hello.client_hello().server_name().map(str::to_owned);
        let server_name = server_name.unwrap_or_default();
        let config = self.current().server.clone();
        let config =
            config.ok_or_else(|| Refused::because("there is no certificate".to_owned()))?;
        let (shaken, shown) =
            capture_peer_certificate(hello.into_stream(config).into_fallible()).await;
        match shaken {
            Ok(tls) => Ok((tls, server_name, shown)),
            Err((error, socket)) => {
                tokio::spawn(drain_rejected_socket(socket));
                Err(Refused {
                    server_name,
                    certificate: shown.map(|shown| shown.certificate),
                    ..Refused::by(&error)
                })
            }
        }
    }
}

/// Gives a rejected client time to read the reason before the socket is closed.
async fn drain_rejected_socket(mut socket: Socket) {
    let read = async {
        socket.shutdown().await?;
        let mut unread = [0; 4096];
        while socket.read(&mut unread).await? > 0 {}
        io::Result::Ok(())
    };
    // Errors are irrelevant for a rejected connection.
    let _ = timeout(LINGER, read).await;
}

fn name_of(from: Option<SocketAddr>) -> String {
    from.map_or_else(|| "unix socket".to_owned(), |from| from.to_string())
}
