//! Connections between members: dialing, accepting, handshakes and frames.
//!
//! Invariants:
//! - `LinkUp` precedes all frames of its link.
//! - After `LinkUp` or `Dial` there is exactly one `LinkDown`, unless the core closes the link.
//! - The bytes queued for sending on a link are limited. Further frames are dropped.
//! - The bytes received but not yet processed by the event loop are limited as well. Beyond the
//!   limit, the link stops reading.
//!
//! The core assigns the ids of dialed links. Accepted links get ids from `ACCEPTED_FIRST` on, so
//! that the two ranges do not overlap.

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use fated_core::kernel::{ClusterId, Event, LinkId, LinkOp, MemberId, limits};
use fated_tls::Tls;
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader},
    sync::{
        Semaphore,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    },
    task::AbortHandle,
};

use super::{
    log::Log,
    metrics::{LinkMetrics, Metrics},
    repeat_limiter::RepeatLimiter,
    socket::{Address, Limits, PeerListener, Socket},
    wire::{self, Handshake, Heard, Verdict},
};

/// First id of an accepted link.
pub const ACCEPTED_FIRST: LinkId = LinkId::new(1 << 63);
/// Bytes queued for sending on one link. Further frames are dropped.
const SEND_QUEUE_BYTES_MAX: usize = limits::FRAME_BYTES_MAX;
/// Bytes received on one link and not yet processed by the event loop. Further bytes stay in the
/// socket.
const RECEIVED_BYTES_MAX: usize = limits::FRAME_BYTES_MAX;
/// Maximum number of frames combined in one write.
const FRAMES_PER_WRITE_MAX: usize = 256;
/// Maximum size of payloads that are copied to a common buffer. Larger ones are written without a
/// copy.
const COPY_BYTES_MAX: usize = 16 * 1024;
/// Accepted connections with an incomplete handshake. Further ones wait in the accept queue of the
/// system.
const HANDSHAKES_MAX: usize = 128;
/// Delay after a failed accept, for example if no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Returns the member list as an encoded `MemberListResponse`, for a process that joins the
/// cluster.
pub type Directory =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Option<Bytes>> + Send>> + Send + Sync>;

/// Identity and timeouts of this member for its links.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Id of this member.
    pub member: MemberId,
    /// Time limit for connecting and the handshake together. Equals the election timeout.
    pub timeout: Duration,
    /// Source address of connections to other members. Chosen by the operating system if `None`.
    pub source: Option<IpAddr>,
}

/// All links of this member.
#[derive(Debug)]
pub struct Links {
    shared: Arc<Shared>,
}

struct Shared {
    identity: Identity,
    /// TLS configuration for members with TLS, or `None` if there is none.
    tls: Option<Tls>,
    events: UnboundedSender<Event>,
    directory: Directory,
    log: Log,
    metrics: Metrics,
    rejections: RepeatLimiter,
    table: Mutex<BTreeMap<LinkId, Link>>,
    next_accepted: AtomicU64,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Link {
    task: Option<AbortHandle>,
    frames: UnboundedSender<Bytes>,
    flow: Arc<Flow>,
    metrics: LinkMetrics,
}

/// Flow control of one link.
#[derive(Debug)]
struct Flow {
    /// Bytes queued for sending.
    queued: AtomicUsize,
    /// Number of frames dropped because the queue was full.
    dropped: AtomicU64,
    /// One permit for each byte that may still be received.
    credit: Semaphore,
}

impl Links {
    /// Starts accepting links on all listeners. Must be called within a runtime.
    pub fn open(
        identity: Identity,
        tls: Option<Tls>,
        listeners: Vec<PeerListener>,
        events: UnboundedSender<Event>,
        directory: Directory,
        log: Log,
        metrics: Metrics,
    ) -> Self {
        let shared = Arc::new(Shared {
            identity,
            tls,
            events,
            directory,
            log,
            metrics,
            rejections: RepeatLimiter::default(),
            table: Mutex::default(),
            next_accepted: AtomicU64::new(ACCEPTED_FIRST.get()),
        });
        for listener in listeners {
            tokio::spawn(accept(Arc::clone(&shared), listener));
        }
        Self { shared }
    }

    /// Runs a link operation of the core without blocking.
    pub fn execute(&self, op: LinkOp) {
        match op {
            LinkOp::Dial { link, peer, urls } => {
                assert!(link < ACCEPTED_FIRST, "ids of dials come from the core");
                let shared = Arc::clone(&self.shared);
                self.shared.begin(link, peer, move |line| {
                    dialled(shared, link, peer, urls, line)
                });
            }
            LinkOp::Send { link, bytes } => self.shared.send(link, bytes),
            LinkOp::Close { link } => {
                let closed = self.shared.table().remove(&link);
                if let Some(task) = closed.and_then(|link| link.task) {
                    task.abort();
                }
            }
        }
    }

    /// Handles the delivery of an event to the event loop: releases the bytes of a frame, or
    /// removes a closed link.
    pub fn on_handover(&self, event: &Event) {
        match event {
            Event::Frame { link, bytes } => {
                if let Some(link) = self.shared.table().get(link) {
                    link.flow.credit.add_permits(bytes.len());
                }
            }
            Event::LinkDown { link, .. } => {
                self.shared.table().remove(link);
            }
            Event::Call { .. }
            | Event::Cancel { .. }
            | Event::StreamOpened { .. }
            | Event::StreamItem { .. }
            | Event::StreamCredit { .. }
            | Event::StreamClosed { .. }
            | Event::LeaderRequired { .. }
            | Event::LinkUp { .. }
            | Event::DiskDone { .. }
            | Event::Signal(_) => {}
        }
    }
}

impl Shared {
    fn table(&self) -> MutexGuard<'_, BTreeMap<LinkId, Link>> {
        self.table.lock().expect("no holder of the lock panics")
    }

    /// Adds a link to the table and starts its task. The table remains locked during both, so that
    /// the task cannot end before the link is in the table.
    fn begin<F, T>(&self, id: LinkId, peer: MemberId, task: T)
    where
        T: FnOnce(Line) -> F,
        F: Future<Output = ()> + Send + 'static,
    {
        let (frames, queue) = unbounded_channel();
        let flow = Arc::new(Flow {
            queued: AtomicUsize::new(0),
            dropped: AtomicU64::new(0),
            credit: Semaphore::new(RECEIVED_BYTES_MAX),
        });
        let metrics = self.metrics.link(peer);
        let line = Line {
            queue,
            flow: Arc::clone(&flow),
            metrics: metrics.clone(),
        };
        let mut table = self.table();
        let running = tokio::spawn(task(line));
        let task = Some(running.abort_handle());
        let link = Link {
            task,
            frames,
            flow,
            metrics,
        };
        let before = table.insert(id, link);
        assert!(before.is_none(), "a link id was used twice");
    }

    fn send(&self, id: LinkId, bytes: Bytes) {
        let table = self.table();
        let Some(link) = table.get(&id) else {
            return; // the link is closed and its `LinkDown` event is queued
        };
        let queued = link.flow.queued.load(Ordering::Relaxed);
        if queued > 0 && queued + bytes.len() > SEND_QUEUE_BYTES_MAX {
            link.flow.dropped.fetch_add(1, Ordering::Relaxed);
            link.metrics.failures.inc();
            return;
        }
        link.flow.queued.fetch_add(bytes.len(), Ordering::Relaxed);
        // Fails if the link's task has ended. Its `LinkDown` event is queued then.
        let _ = link.frames.send(bytes);
    }

    fn tell(&self, event: Event) {
        // Fails only if the event loop has ended, which happens only at shutdown.
        let _ = self.events.send(event);
    }
}

/// The parts of a link that its task uses.
struct Line {
    queue: UnboundedReceiver<Bytes>,
    flow: Arc<Flow>,
    metrics: LinkMetrics,
}

async fn accept(shared: Arc<Shared>, mut listener: PeerListener) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let limits = Limits::of(shared.identity.timeout);
    loop {
        let permit = Arc::clone(&handshakes)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        let (mut socket, from) = match listener.accept(limits).await {
            Ok(accepted) => accepted,
            Err(error) => {
                let fields = [("error", json!(error.to_string()))];
                shared.log.warn("cannot accept a peer connection", &fields);
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let timeout = shared.identity.timeout;
            let first = wire::read_first(&mut socket.reader);
            // Health checks of load balancers connect without sending data.
            let Ok(Some(first)) = tokio::time::timeout(timeout, first).await else {
                return;
            };
            let answered = tokio::time::timeout(timeout, answer(&shared, first, socket)).await;
            drop(permit);
            match answered.unwrap_or_else(|_| Err("no handshake arrived in time".to_owned())) {
                Ok(None) => {}
                Ok(Some((socket, peer))) => {
                    let raw = shared.next_accepted.fetch_add(1, Ordering::Relaxed);
                    let link = LinkId::new(raw);
                    let inner = Arc::clone(&shared);
                    shared.begin(link, peer, move |line| {
                        accepted(inner, link, peer, socket, line)
                    });
                }
                Err(reason) => {
                    let host = from.rsplit_once(':').map_or(&*from, |(host, _)| host);
                    let repeated = format!("{host} {reason}");
                    if shared.rejections.is_due(&repeated, Instant::now()) {
                        let fields = [("remote-addr", json!(from)), ("error", json!(reason))];
                        let message = "rejected connection on peer endpoint";
                        shared.log.warn(message, &fields);
                    }
                }
            }
        });
    }
}

/// Runs the accepting side of the handshake after its first byte.
async fn answer(
    shared: &Shared,
    first: u8,
    mut socket: Socket,
) -> Result<Option<(Socket, MemberId)>, String> {
    let identity = &shared.identity;
    let heard = wire::read_handshake(first, &mut socket.reader).await?;
    let answer = Handshake::answer(heard, identity.cluster, identity.member);
    if heard == Heard::Handshake(Handshake::INQUIRY) {
        let members = (shared.directory)().await;
        // The remote process may have closed the connection.
        if let Some(members) = members
            && wire::write_handshake(&mut socket.writer, &answer)
                .await
                .is_ok()
        {
            let _ = wire::write_frame(&mut socket.writer, &members).await;
        }
        return Ok(None);
    }
    if wire::write_handshake(&mut socket.writer, &answer)
        .await
        .is_err()
    {
        // The peer has given up and dialed again, because this member was too slow.
        return Ok(None);
    }
    let sender = answer.receiver;
    match answer.verdict {
        Verdict::Welcome if sender == identity.member => {
            Err("this member dialled itself".to_owned())
        }
        Verdict::Welcome => Ok(Some((socket, sender))),
        refusal @ (Verdict::Version | Verdict::Cluster | Verdict::Receiver) => {
            Err(Handshake::refusal(heard, identity.cluster, refusal))
        }
    }
}

async fn accepted(shared: Arc<Shared>, link: LinkId, peer: MemberId, socket: Socket, line: Line) {
    shared.tell(Event::LinkUp {
        link,
        peer,
        outgoing: false,
    });
    let reason = carry(&shared, link, socket, line).await;
    shared.tell(Event::LinkDown { link, reason });
}

async fn dialled(shared: Arc<Shared>, link: LinkId, peer: MemberId, urls: Vec<String>, line: Line) {
    let reason = match dial(&shared, peer, &urls).await {
        Ok(socket) => {
            shared.tell(Event::LinkUp {
                link,
                peer,
                outgoing: true,
            });
            carry(&shared, link, socket, line).await
        }
        Err(reason) => reason,
    };
    shared.tell(Event::LinkDown { link, reason });
}

/// Tries the URLs one after another. Returns the reason of the last failure if all fail.
async fn dial(shared: &Shared, peer: MemberId, urls: &[String]) -> Result<Socket, String> {
    let mut last = "the member has no peer URL".to_owned();
    for url in urls {
        let Some(address) = Address::of(url) else {
            last = format!("{url}: only http(s)://host:port and unix(s)://path can be dialled");
            continue;
        };
        let timeout = shared.identity.timeout;
        let attempt = tokio::time::timeout(timeout, shake_hands(shared, peer, address)).await;
        match attempt.unwrap_or_else(|_| Err("no answer in time".to_owned())) {
            Ok(socket) => return Ok(socket),
            Err(reason) => last = format!("{url}: {reason}"),
        }
    }
    Err(last)
}

/// Connects and runs the dialing side of the handshake.
async fn shake_hands(
    shared: &Shared,
    peer: MemberId,
    address: Address<'_>,
) -> Result<Socket, String> {
    let identity = &shared.identity;
    let limits = Limits::of(identity.timeout);
    let connected = Socket::connect(address, limits, identity.source, shared.tls.as_ref()).await;
    let mut socket = connected.map_err(|error| error.to_string())?;
    let handshake = Handshake {
        verdict: Verdict::Welcome,
        cluster: identity.cluster,
        sender: identity.member,
        receiver: peer,
    };
    wire::write_handshake(&mut socket.writer, &handshake).await?;
    let first = wire::read_first(&mut socket.reader).await;
    let first = first.ok_or_else(|| "the member ended the connection".to_owned())?;
    let heard = wire::read_handshake(first, &mut socket.reader).await?;
    match Handshake::accept(heard, identity.cluster, peer) {
        Verdict::Welcome => Ok(socket),
        refusal @ (Verdict::Version | Verdict::Cluster | Verdict::Receiver) => {
            Err(Handshake::refusal(heard, identity.cluster, refusal))
        }
    }
}

/// Sends and receives frames until the link ends, and returns the reason of its end.
async fn carry(shared: &Shared, link: LinkId, socket: Socket, line: Line) -> String {
    let Socket { reader, mut writer } = socket;
    let Line {
        mut queue,
        flow,
        metrics,
    } = line;
    let reason = tokio::select! {
        reason = receive(shared, link, reader, &flow, &metrics) => reason,
        reason = transmit(&mut writer, &mut queue, &flow, &metrics) => reason,
    };
    match flow.dropped.load(Ordering::Relaxed) {
        0 => reason,
        dropped => format!("{reason}; {dropped} frames were dropped because too much waited"),
    }
}

async fn receive<R: AsyncRead + Unpin>(
    shared: &Shared,
    link: LinkId,
    reader: R,
    flow: &Flow,
    metrics: &LinkMetrics,
) -> String {
    let mut reader = BufReader::with_capacity(64 * 1024, reader);
    loop {
        match wire::read_frame(&mut reader).await {
            Ok(Some(bytes)) => {
                let length = u32::try_from(bytes.len()).expect("bounded by FRAME_BYTES_MAX");
                let taken = flow.credit.acquire_many(length).await;
                taken.expect("the semaphore is never closed").forget();
                metrics.received.inc_by(bytes.len() as u64);
                shared.tell(Event::Frame { link, bytes });
            }
            Ok(None) => return "the peer ended the link".to_owned(),
            Err(reason) => return reason,
        }
    }
}

async fn transmit<W: AsyncWrite + Unpin>(
    writer: &mut W,
    queue: &mut UnboundedReceiver<Bytes>,
    flow: &Flow,
    metrics: &LinkMetrics,
) -> String {
    let mut frames = Vec::new();
    let mut together = BytesMut::new();
    loop {
        if queue.recv_many(&mut frames, FRAMES_PER_WRITE_MAX).await == 0 {
            return "the link was closed here".to_owned();
        }
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        if let Err(error) = write_frames(writer, &frames, &mut together).await {
            return error.to_string();
        }
        frames.clear();
        metrics.sent.inc_by(bytes as u64);
        flow.queued.fetch_sub(bytes, Ordering::Relaxed);
    }
}

async fn write_frames<W: AsyncWrite + Unpin>(
    writer: &mut W,
    frames: &[Bytes],
    together: &mut BytesMut,
) -> std::io::Result<()> {
    together.clear();
    for frame in frames {
        together.extend_from_slice(&wire::header(frame));
        if frame.len() <= COPY_BYTES_MAX {
            together.extend_from_slice(frame);
        } else {
            writer.write_all(together).await?;
            together.clear();
            writer.write_all(frame).await?;
        }
    }
    writer.write_all(together).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use fated_core::kernel::effect::LogLevel;
    use tokio::net::TcpListener;

    use super::*;
    use crate::host::log::{LogFormat, LogOutput};

    /// Frames above the limit are dropped, while smaller ones that fit are still queued. The other
    /// side accepts the connection but sends no handshake, so nothing leaves the queue.
    #[tokio::test]
    async fn the_send_queue_of_a_link_is_bounded() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (events, _keep) = unbounded_channel();
        let log = Log::open(LogLevel::Error, LogFormat::Json, &[LogOutput::Stderr]).unwrap();
        let identity = Identity {
            cluster: ClusterId::new(1),
            member: MemberId::new(1),
            timeout: Duration::from_secs(60),
            source: None,
        };
        let links = Links::open(
            identity,
            None,
            Vec::new(),
            events,
            Arc::new(|| Box::pin(async { None })),
            log,
            Metrics::default(),
        );
        let link = LinkId::new(1);
        links.execute(LinkOp::Dial {
            link,
            peer: MemberId::new(2),
            urls: vec![format!("http://{}", silent.local_addr().unwrap())],
        });
        let large = Bytes::from(vec![0; SEND_QUEUE_BYTES_MAX / 2 + 1]);
        for bytes in [large.clone(), large, Bytes::from_static(b"small")] {
            links.execute(LinkOp::Send { link, bytes });
        }
        let flow = Arc::clone(&links.shared.table().get(&link).unwrap().flow);
        assert_eq!(flow.dropped.load(Ordering::Relaxed), 1);
        let queued = flow.queued.load(Ordering::Relaxed);
        assert_eq!(queued, SEND_QUEUE_BYTES_MAX / 2 + 1 + b"small".len());
        links.execute(LinkOp::Close { link });
        let bytes = Bytes::from_static(b"late");
        links.execute(LinkOp::Send { link, bytes });
        assert!(links.shared.table().is_empty());
    }
}
