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

mod dial;

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use fated_core::kernel::{ClusterId, Event, LinkId, LinkOp, MemberId, limits};
use fated_net::Socket;
use fated_tls::Tls;
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    sync::{
        Semaphore,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        watch,
    },
    task::AbortHandle,
};

use super::{
    log::Log,
    metrics::{LinkMetrics, Metrics},
    repeat_limiter::RepeatLimiter,
    socket::{LinkTimeouts, PeerListener, PeerSocket},
    wire::{self, DecodedHandshake, Handshake, HandshakeVerdict},
};

/// First id of an accepted link.
pub const ACCEPTED_FIRST: LinkId = LinkId::new(1 << 63);
/// Bytes queued for sending on one link. Further frames are dropped.
const SEND_QUEUE_BYTES_MAX: usize = limits::FRAME_BYTES_MAX;
/// Bytes received on one link and not yet processed by the event loop. Further bytes stay in the
/// socket.
const RECEIVED_BYTES_MAX: usize = limits::FRAME_BYTES_MAX;
/// Interval at which an incomplete frame that makes progress is reported as an empty one, which
/// the protocol does not allow. Half the shortest interval of the core's liveness checks.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(125);
/// Maximum number of frames combined in one write.
const FRAMES_PER_WRITE_MAX: usize = 256;
/// Maximum size of payloads that are copied to a common buffer. Larger ones are written without a
/// copy.
const COPY_BYTES_MAX: usize = 16 * 1024;
/// Accepted connections with an incomplete handshake. Further ones wait in the accept queue of the
/// system.
pub(super) const HANDSHAKES_MAX: usize = 128;
/// Delay after a failed accept, for example if no file descriptors are left.
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Time for queued frames after the core has halted. Only a stalled link uses all of it.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);
/// Time after the loss of a link in which dials are probes for a failover. Covers the quick dials
/// of the core, the last of which starts after 60 ms.
const PROBE_DURATION: Duration = Duration::from_millis(250);
/// Returns the member list as an encoded `MemberListResponse`, for a process that joins the
/// cluster.
pub type MemberListSource =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Option<Bytes>> + Send>> + Send + Sync>;

/// Serves an HTTP request on a peer port. Returns true if its path exists.
pub(crate) type PeerHttpServer =
    Box<dyn Fn(Box<dyn Socket>) -> Pin<Box<dyn Future<Output = bool> + Send>> + Send + Sync>;

/// Identity and timeouts of this member for its links.
#[derive(Clone, Copy, Debug)]
pub struct LinkIdentity {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Id of this member.
    pub member: MemberId,
    /// Election timeout, from which the time limits of connections and handshakes are derived.
    pub timeout: Duration,
    /// Source address of connections to other members. Chosen by the operating system if `None`.
    pub source: Option<IpAddr>,
}

/// All links of this member.
#[derive(Debug)]
pub struct Links {
    registry: Arc<LinkRegistry>,
    acceptors: Vec<AbortHandle>,
}

struct LinkRegistry {
    identity: LinkIdentity,
    /// Runtime of all links. A step that dials may run on another thread.
    runtime: tokio::runtime::Handle,
    /// TLS configuration for members with TLS, or `None` if there is none.
    tls: Option<Tls>,
    events: UnboundedSender<Event>,
    directory: MemberListSource,
    http_server: OnceLock<PeerHttpServer>,
    log: Log,
    metrics: Metrics,
    rejections: RepeatLimiter,
    /// Latest handshake that was received from a member of another cluster.
    foreign_dial: watch::Sender<Option<Handshake>>,
    table: Mutex<BTreeMap<LinkId, Link>>,
    /// Time at which the last outgoing link to each peer was lost.
    lost_at: Mutex<BTreeMap<MemberId, Instant>>,
    next_accepted: AtomicU64,
    /// Set when the core has halted. Handshakes that end later open no link.
    is_closed: AtomicBool,
}

impl fmt::Debug for LinkRegistry {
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
    flow: Arc<LinkFlowControl>,
    metrics: LinkMetrics,
}

/// Flow control of one link.
#[derive(Debug)]
struct LinkFlowControl {
    /// Bytes queued for sending.
    queued: AtomicUsize,
    /// Time at which `queued` rose from zero. `None` once the link's task has taken the frames.
    queued_since: Mutex<Option<Instant>>,
    /// Number of frames dropped because the queue was full.
    dropped: AtomicU64,
    /// One permit for each byte that may still be received.
    credit: Semaphore,
}

impl LinkFlowControl {
    fn queued_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.queued_since.lock().expect("the lock is not poisoned")
    }
}

impl Links {
    /// Starts accepting links on all listeners. Must be called within a runtime.
    pub fn open(
        identity: LinkIdentity,
        tls: Option<Tls>,
        listeners: Vec<PeerListener>,
        events: UnboundedSender<Event>,
        directory: MemberListSource,
        log: Log,
        metrics: Metrics,
    ) -> Self {
        let registry = Arc::new(LinkRegistry {
            identity,
            runtime: tokio::runtime::Handle::current(),
            tls,
            events,
            directory,
            http_server: OnceLock::new(),
            log,
            metrics,
            rejections: RepeatLimiter::default(),
            foreign_dial: watch::Sender::default(),
            table: Mutex::default(),
            lost_at: Mutex::default(),
            next_accepted: AtomicU64::new(ACCEPTED_FIRST.get()),
            is_closed: AtomicBool::new(false),
        });
        let spawn = |listener| tokio::spawn(accept(Arc::clone(&registry), listener)).abort_handle();
        let acceptors = listeners.into_iter().map(spawn).collect();
        Self {
            registry,
            acceptors,
        }
    }

    /// Passes connections that begin with an HTTP request to `server`.
    pub(crate) fn set_http_server(&self, server: PeerHttpServer) {
        let _ = self.registry.http_server.set(server);
    }

    /// Returns a receiver of the latest handshake from a member of another cluster.
    pub(crate) fn foreign_dials(&self) -> watch::Receiver<Option<Handshake>> {
        self.registry.foreign_dial.subscribe()
    }

    /// Closes the listeners, and the links once their queued frames are sent. The other members
    /// then detect the end of this one without a timeout.
    pub(super) async fn close(&self) {
        self.registry.is_closed.store(true, Ordering::Relaxed);
        self.acceptors.iter().for_each(AbortHandle::abort);
        let links = std::mem::take(&mut *self.registry.table());
        let has_frames =
            |link: &Link| !link.frames.is_closed() && link.flow.queued.load(Ordering::Relaxed) > 0;
        let start = Instant::now();
        while links.values().any(has_frames) && start.elapsed() < CLOSE_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        for task in links.into_values().filter_map(|link| link.task) {
            task.abort();
        }
        // An aborted task closes its socket when the runtime runs it.
        tokio::task::yield_now().await;
    }

    /// Runs a link operation of the core without blocking.
    pub fn execute(&self, op: LinkOp) {
        match op {
            LinkOp::Dial { link, peer, urls } => {
                assert!(
                    link < ACCEPTED_FIRST,
                    "the id of a dialed link is out of range"
                );
                let registry = Arc::clone(&self.registry);
                self.registry.spawn_link(link, peer, move |channel| {
                    run_outgoing(registry, link, peer, urls, channel)
                });
            }
            LinkOp::Send { link, bytes } => self.registry.send(link, bytes),
            LinkOp::Close { link } => {
                let closed = self.registry.table().remove(&link);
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
                if let Some(link) = self.registry.table().get(link) {
                    link.flow.credit.add_permits(bytes.len());
                }
            }
            Event::LinkDown { link, .. } => {
                self.registry.table().remove(link);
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

impl LinkRegistry {
    fn table(&self) -> MutexGuard<'_, BTreeMap<LinkId, Link>> {
        self.table.lock().expect("the lock is not poisoned")
    }

    fn lost_at(&self) -> MutexGuard<'_, BTreeMap<MemberId, Instant>> {
        self.lost_at.lock().expect("the lock is not poisoned")
    }

    /// Adds a link to the table and starts its task. The table remains locked during both, so that
    /// the task cannot end before the link is in the table.
    fn spawn_link<F, T>(&self, id: LinkId, peer: MemberId, task: T)
    where
        T: FnOnce(LinkChannel) -> F,
        F: Future<Output = ()> + Send + 'static,
    {
        let (frames, queue) = unbounded_channel();
        let flow = Arc::new(LinkFlowControl {
            queued: AtomicUsize::new(0),
            queued_since: Mutex::default(),
            dropped: AtomicU64::new(0),
            credit: Semaphore::new(RECEIVED_BYTES_MAX),
        });
        let metrics = self.metrics.link(peer);
        let channel = LinkChannel {
            queue,
            flow: Arc::clone(&flow),
            metrics: metrics.clone(),
        };
        let mut table = self.table();
        let running = self.runtime.spawn(task(channel));
        let task = Some(running.abort_handle());
        let link = Link {
            task,
            frames,
            flow,
            metrics,
        };
        let previous = table.insert(id, link);
        assert!(previous.is_none(), "a link id was used twice");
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
        if queued == 0 {
            *link.flow.queued_since() = Some(Instant::now());
        }
        link.flow.queued.fetch_add(bytes.len(), Ordering::Relaxed);
        // Fails if the link's task has ended. Its `LinkDown` event is queued then.
        let _ = link.frames.send(bytes);
    }

    fn emit(&self, event: Event) {
        // Fails only if the event loop has ended, which happens only at shutdown.
        let _ = self.events.send(event);
    }
}

/// The parts of a link that its task uses.
struct LinkChannel {
    queue: UnboundedReceiver<Bytes>,
    flow: Arc<LinkFlowControl>,
    metrics: LinkMetrics,
}

async fn accept(registry: Arc<LinkRegistry>, mut listener: PeerListener) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let limits = LinkTimeouts::from_election(registry.identity.timeout);
    loop {
        let permit = Arc::clone(&handshakes)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        let (mut socket, from) = match listener.accept(limits).await {
            Ok(accepted) => accepted,
            Err(error) => {
                let reason = error.to_string();
                if registry.rejections.is_due(&reason, Instant::now()) {
                    let message = "cannot accept a peer connection";
                    registry.log.warn(message, &[("error", json!(reason))]);
                }
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let registry = Arc::clone(&registry);
        tokio::spawn(async move {
            let timeout = registry.identity.timeout;
            let first = wire::read_first(&mut socket.reader);
            // Health checks of load balancers connect without sending data.
            let Ok(Some(first)) = tokio::time::timeout(timeout, first).await else {
                return;
            };
            let result =
                tokio::time::timeout(timeout, accept_handshake(&registry, first, socket)).await;
            drop(permit);
            match result.unwrap_or_else(|_| Err("no handshake arrived in time".to_owned())) {
                Ok(None) => {}
                Ok(Some(_)) if registry.is_closed.load(Ordering::Relaxed) => {}
                Ok(Some((socket, peer))) => {
                    let raw = registry.next_accepted.fetch_add(1, Ordering::Relaxed);
                    let link = LinkId::new(raw);
                    let inner = Arc::clone(&registry);
                    registry.spawn_link(link, peer, move |channel| {
                        run_incoming(inner, link, peer, socket, channel)
                    });
                }
                Err(reason) => {
                    let host = from.rsplit_once(':').map_or(&*from, |(host, _)| host);
                    let key = format!("{host} {reason}");
                    if registry.rejections.is_due(&key, Instant::now()) {
                        let fields = [("remote-addr", json!(from)), ("error", json!(reason))];
                        let message = "rejected connection on peer endpoint";
                        registry.log.warn(message, &fields);
                    }
                }
            }
        });
    }
}

/// Runs the accepting side of the handshake after its first byte.
async fn accept_handshake(
    registry: &LinkRegistry,
    first: u8,
    mut socket: PeerSocket,
) -> Result<Option<(PeerSocket, MemberId)>, String> {
    let identity = &registry.identity;
    // Methods of HTTP are upper case, and the handshake begins in lower case.
    if let Some(serve) = registry.http_server.get()
        && first.is_ascii_uppercase()
    {
        let reader = AsyncReadExt::chain(std::io::Cursor::new([first]), socket.reader);
        return match serve(Box::new(tokio::io::join(reader, socket.writer))).await {
            true => Ok(None),
            false => Err("the remote end uses HTTP and not fated's peer protocol".to_owned()),
        };
    }
    let received = wire::read_handshake(first, &mut socket.reader).await?;
    let answer = Handshake::reply(received, identity.cluster, identity.member);
    if received == DecodedHandshake::Handshake(Handshake::INQUIRY) {
        let members = (registry.directory)().await;
        // The remote process may have closed the connection.
        if let Some(members) = members.filter(|list| list.len() <= limits::FRAME_BYTES_MAX)
            && wire::write_handshake(&mut socket.writer, &answer)
                .await
                .is_ok()
        {
            let _ = wire::write_frame(&mut socket.writer, &members).await;
        }
        return Ok(None);
    }
    if let (DecodedHandshake::Handshake(dial), HandshakeVerdict::Cluster) =
        (received, answer.verdict)
    {
        registry.foreign_dial.send_replace(Some(dial));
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
        HandshakeVerdict::Accepted if sender == identity.member => {
            Err("this member dialled itself".to_owned())
        }
        HandshakeVerdict::Accepted => Ok(Some((socket, sender))),
        refusal @ (HandshakeVerdict::Version
        | HandshakeVerdict::Cluster
        | HandshakeVerdict::Receiver) => {
            Err(Handshake::refusal(received, identity.cluster, refusal))
        }
    }
}

async fn run_incoming(
    registry: Arc<LinkRegistry>,
    link: LinkId,
    peer: MemberId,
    socket: PeerSocket,
    channel: LinkChannel,
) {
    registry.emit(Event::LinkUp {
        link,
        peer,
        outgoing: false,
    });
    let reason = transfer_frames(&registry, link, socket, channel).await;
    // The core logs only the end of outgoing links, and the sender cannot detect the damage.
    let id = format!("{:x}", peer.get());
    if reason.starts_with(wire::DAMAGED) && registry.rejections.is_due(&id, Instant::now()) {
        let fields = [("remote-peer-id", json!(id)), ("error", json!(reason))];
        let message = "closed a link that delivered damaged data";
        registry.log.warn(message, &fields);
    }
    registry.emit(Event::LinkDown { link, reason });
}

async fn run_outgoing(
    registry: Arc<LinkRegistry>,
    link: LinkId,
    peer: MemberId,
    urls: Vec<String>,
    channel: LinkChannel,
) {
    let lost_at = registry.lost_at().get(&peer).copied();
    let is_probe = lost_at.is_some_and(|at| at.elapsed() < PROBE_DURATION);
    let tls = registry.tls.as_ref();
    let reason = match dial::dial(&registry.identity, tls, peer, &urls, is_probe).await {
        Ok(socket) => {
            registry.emit(Event::LinkUp {
                link,
                peer,
                outgoing: true,
            });
            let reason = transfer_frames(&registry, link, socket, channel).await;
            registry.lost_at().insert(peer, Instant::now());
            reason
        }
        Err(reason) => reason,
    };
    registry.emit(Event::LinkDown { link, reason });
}

/// Sends and receives frames until the link ends, and returns the reason of its end.
async fn transfer_frames(
    registry: &LinkRegistry,
    link: LinkId,
    socket: PeerSocket,
    channel: LinkChannel,
) -> String {
    let PeerSocket { reader, mut writer } = socket;
    let LinkChannel {
        mut queue,
        flow,
        metrics,
    } = channel;
    let reason = tokio::select! {
        reason = receive(registry, link, reader, &flow, &metrics) => reason,
        reason = transmit(&mut writer, &mut queue, &flow, &metrics) => reason,
    };
    match flow.dropped.load(Ordering::Relaxed) {
        0 => reason,
        dropped => format!(
            "{reason}; {dropped} frames were dropped because the send queue was \
                            full"
        ),
    }
}

async fn receive<R: AsyncRead + Unpin>(
    registry: &LinkRegistry,
    link: LinkId,
    reader: R,
    flow: &LinkFlowControl,
    metrics: &LinkMetrics,
) -> String {
    let mut reader = BufReader::with_capacity(64 * 1024, reader);
    let mut announced = None;
    loop {
        let mut reported_at: Option<Instant> = None;
        let on_part = move || {
            let now = Instant::now();
            if now.duration_since(*reported_at.get_or_insert(now)) >= PROGRESS_INTERVAL {
                reported_at = Some(now);
                let bytes = Bytes::new();
                registry.emit(Event::Frame { link, bytes });
            }
        };
        match wire::read_frame(&mut reader, &mut announced, on_part).await {
            Ok(Some(bytes)) => {
                let length = u32::try_from(bytes.len()).expect("bounded by FRAME_BYTES_MAX");
                let permits = flow.credit.acquire_many(length).await;
                permits.expect("the semaphore is never closed").forget();
                metrics.received.inc_by(bytes.len() as u64);
                registry.emit(Event::Frame { link, bytes });
            }
            Ok(None) => return "the peer ended the link".to_owned(),
            Err(reason) => return reason,
        }
    }
}

async fn transmit<W: AsyncWrite + Unpin>(
    writer: &mut W,
    queue: &mut UnboundedReceiver<Bytes>,
    flow: &LinkFlowControl,
    metrics: &LinkMetrics,
) -> String {
    let mut frames = Vec::new();
    let mut buffer = BytesMut::new();
    wire::put_notice(&mut buffer, 0);
    loop {
        if queue.recv_many(&mut frames, FRAMES_PER_WRITE_MAX).await == 0 {
            return "the link was closed locally".to_owned();
        }
        if let Some(since) = flow.queued_since().take() {
            metrics.delay.record(since.elapsed());
        }
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        if let Err(error) = write_frames(writer, &frames, &mut buffer).await {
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
    buffer: &mut BytesMut,
) -> std::io::Result<()> {
    for frame in frames {
        wire::put_header(buffer, frame);
        if frame.len() <= COPY_BYTES_MAX {
            buffer.extend_from_slice(frame);
        } else {
            writer.write_all(buffer).await?;
            buffer.clear();
            writer.write_all(frame).await?;
        }
    }
    writer.write_all(buffer).await?;
    buffer.clear();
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
        let identity = LinkIdentity {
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
        let flow = Arc::clone(&links.registry.table().get(&link).unwrap().flow);
        assert_eq!(flow.dropped.load(Ordering::Relaxed), 1);
        let queued = flow.queued.load(Ordering::Relaxed);
        assert_eq!(queued, SEND_QUEUE_BYTES_MAX / 2 + 1 + b"small".len());
        links.execute(LinkOp::Close { link });
        let bytes = Bytes::from_static(b"late");
        links.execute(LinkOp::Send { link, bytes });
        assert!(links.registry.table().is_empty());
    }
}
