//! Tests of the host's obligations in `host::port`, with real sockets and files.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use fated_core::kernel::{
    ClusterId, DiskError, DiskErrorKind, DiskOp, DiskOutcome, LinkId, LinkOp, MemberId, SegmentId,
    SnapshotId, Ticket, effect::LogLevel,
};
use fated_net::{ListenOptions, TcpListener};

use super::{
    io_queues::IoWorker,
    links::{ACCEPTED_FIRST, LinkIdentity},
    log::{LogFormat, LogOutput},
    socket::PeerListener,
    wal::{SegmentWorker, WalDir, WalWriter},
    *,
};

type Replies = Arc<Mutex<BTreeMap<CallId, Result<Response, ApiError>>>>;

#[derive(Default)]
pub(super) struct Responder(Replies);

impl ClientResponder for Responder {
    fn reply(&self, call: CallId, result: Result<Response, ApiError>) {
        self.0.lock().unwrap().insert(call, result);
    }

    fn stream(&self, _stream: StreamId, _item: StreamItem) {}

    fn ready(&self) {}
}

/// The worker of a broken disk, which fails every operation.
struct Broken;

impl IoWorker for Broken {
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        Err(DiskError::new(
            DiskErrorKind::Io,
            format!("{:?}", op.queue()),
        ))
    }
}

pub(super) struct Member {
    pub host: TokioHost,
    url: String,
    replies: Replies,
    home: tempfile::TempDir,
}

pub(super) async fn member(cluster: u64, id: u64) -> Member {
    let wal = |dir: &WalDir| {
        Box::new(WalWriter::new(dir.clone(), Metrics::default())) as Box<dyn IoWorker>
    };
    member_with(cluster, id, wal).await.0
}

async fn member_with(
    cluster: u64,
    id: u64,
    wal: impl FnOnce(&WalDir) -> Box<dyn IoWorker>,
) -> (Member, UnboundedSender<Event>) {
    let home = tempfile::tempdir().unwrap();
    let dir = WalDir::open(home.path(), true).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0", ListenOptions::default())
        .await
        .unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let file = home.path().join("log").to_str().unwrap().to_owned();
    let log = Log::open(LogLevel::Warn, LogFormat::Json, &[LogOutput::File(file)]).unwrap();
    let identity = LinkIdentity {
        cluster: ClusterId::new(cluster),
        member: MemberId::new(id),
        timeout: Duration::from_secs(5),
        source: None,
    };
    let queue = events();
    let links = Links::open(
        identity,
        None,
        vec![PeerListener::Tcp(listener)],
        queue.0.clone(),
        Arc::new(|| Box::pin(async { Some(Bytes::from_static(b"members")) })),
        log.clone(),
        Metrics::default(),
    );
    let io_queues = IoWorkers {
        wal: wal(&dir),
        keep: Box::new(SegmentWorker::new(dir)),
        backend: Box::new(Broken),
        snapshot: Box::new(Broken),
    };
    let replies = Replies::default();
    let responder = Box::new(Responder(Arc::clone(&replies)));
    let sender = queue.0.clone();
    let host =
        TokioHost::new(queue, io_queues, links, responder, log, &Metrics::default()).unwrap();
    let member = Member {
        host,
        url,
        replies,
        home,
    };
    (member, sender)
}

impl Member {
    async fn next(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        let until = self.host.now().after(Duration::from_secs(20));
        self.host.wait(Some(until), &mut events).await;
        assert!(!events.is_empty(), "nothing happened for twenty seconds");
        events
    }

    fn dial(&mut self, link: u64, peer: u64, url: &str) {
        self.host.execute(Effect::Link(LinkOp::Dial {
            link: LinkId::new(link),
            peer: MemberId::new(peer),
            urls: vec!["https://127.0.0.1:1".to_owned(), url.to_owned()],
        }));
    }

    fn send(&mut self, link: LinkId, bytes: Bytes) {
        self.host
            .execute(Effect::Link(LinkOp::Send { link, bytes }));
    }
}

/// Goal: the writes of a group share a step, and the end of the round replaces missing ones.
#[tokio::test]
async fn a_step_waits_for_the_writers_of_a_group() {
    use group_commit::tests::{after_rounds, puts};

    for (writes, millis) in [(3, 10_000), (1, 20)] {
        let (mut member, sender) = member_with(1, 10, |_| Box::new(Broken)).await;
        let round_start = tokio::time::Instant::now() + Duration::from_millis(millis);
        member.host.writers = after_rounds(1000, 3, round_start);
        tokio::spawn(async move {
            for event in puts(writes) {
                sender.send(event).unwrap();
                tokio::task::yield_now().await;
            }
        });
        assert_eq!(member.next().await.len(), writes);
        assert_eq!(tokio::time::Instant::now() < round_start, writes == 3);
    }
}

#[tokio::test]
async fn links_deliver_frames_in_order() {
    let (mut one, mut two) = (member(1, 10).await, member(1, 20).await);
    let url = two.url.clone();
    one.dial(3, 20, &url);
    let up = one.next().await;
    assert!(
        matches!(&up[..], [Event::LinkUp { link, peer, outgoing: true }]
            if link.get() == 3 && peer.get() == 20),
        "{up:?}"
    );
    let up = two.next().await;
    assert!(
        matches!(&up[0], Event::LinkUp { link, peer, outgoing: false }
            if *link == ACCEPTED_FIRST && peer.get() == 10),
        "{up:?}"
    );
    // Small frames that are combined in one write, and large ones that exceed all buffers.
    let sizes = [1, 100, 16 * 1024, 16 * 1024 + 1, 3, 2_000_000, 7];
    for (index, size) in sizes.iter().enumerate() {
        let bytes = Bytes::from(vec![u8::try_from(index).unwrap(); *size]);
        one.send(LinkId::new(3), bytes.clone());
        two.send(ACCEPTED_FIRST, bytes);
    }
    for side in [&mut one, &mut two] {
        let mut got = Vec::new();
        while got.len() < sizes.len() {
            for event in side.next().await {
                match event {
                    Event::Frame { bytes, .. } if bytes.is_empty() => {}
                    Event::Frame { bytes, .. } => got.push((usize::from(bytes[0]), bytes.len())),
                    other => panic!("{other:?}"),
                }
            }
        }
        let expected: Vec<_> = sizes.iter().copied().enumerate().collect();
        assert_eq!(got, expected);
    }
    one.host.execute(Effect::Link(LinkOp::Close {
        link: LinkId::new(3),
    }));
    let down = two.next().await;
    assert!(matches!(&down[..], [Event::LinkDown { link, .. }] if *link == ACCEPTED_FIRST));
    let mut events = Vec::new();
    let until = Some(one.host.now().after(Duration::from_millis(50)));
    one.host.wait(until, &mut events).await;
    assert!(events.is_empty(), "closing is not answered: {events:?}");
}

#[tokio::test]
async fn damage_on_an_incoming_link_is_logged() {
    let one = member(1, 10).await;
    let handshake = wire::Handshake {
        verdict: wire::HandshakeVerdict::Accepted,
        cluster: ClusterId::new(1),
        sender: MemberId::new(20),
        receiver: MemberId::new(10),
    };
    let bytes = [&handshake.encode()[..], &wire::header(b"a")[..], &b"b"[..]].concat();
    let mut socket = std::net::TcpStream::connect(one.url.trim_start_matches("http://")).unwrap();
    std::io::Write::write_all(&mut socket, &bytes).unwrap();
    let path = one.home.path().join("log");
    let is_logged = || {
        let log = std::fs::read_to_string(&path).unwrap_or_default();
        log.contains("damaged data received: frame checksum mismatch")
    };
    let logged = async {
        while !is_logged() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(20), logged).await;
    waited.expect("the damage is logged");
}

#[tokio::test]
async fn failed_dials_report_their_reason() {
    let mut one = member(1, 10).await;
    let (other_cluster, other_member) = (member(2, 20).await, member(1, 30).await);
    let cases = [
        (1, other_cluster.url.clone(), "cluster ID mismatch"),
        (2, other_member.url.clone(), "another member"),
        (3, "http://127.0.0.1:1".to_owned(), "127.0.0.1:1"),
        (
            4,
            "tcp://127.0.0.1:2380".to_owned(),
            "only http(s)://host:port",
        ),
    ];
    for (link, url, expected) in cases {
        one.dial(link, 20, &url);
        let events = one.next().await;
        assert!(
            matches!(&events[..], [Event::LinkDown { link: down, reason }]
                if down.get() == link && reason.contains(expected)),
            "{events:?}"
        );
    }
}

#[tokio::test]
async fn io_queues_complete_tickets_in_order() {
    let mut one = member(1, 10).await;
    let disk = |host: &mut TokioHost, ticket, op| {
        let ticket = Ticket::new(ticket);
        host.execute(Effect::Disk { ticket, op });
    };
    let segment = SegmentId::new(1);
    let bytes = 64 * 512;
    disk(&mut one.host, 0, DiskOp::WalPrepare { segment, bytes });
    assert!(matches!(
        one.next().await[..],
        [Event::DiskDone {
            outcome: Ok(DiskOutcome::Done),
            ..
        }]
    ));
    for ticket in 1..=50 {
        let op = DiskOp::WalWrite {
            segment,
            offset: ticket * 512,
            bytes: Bytes::from_static(&[7; 512]),
            sync: ticket % 10 == 0,
        };
        disk(&mut one.host, ticket, op);
    }
    let mut done = Vec::new();
    while done.len() < 50 {
        for event in one.next().await {
            match event {
                Event::DiskDone { ticket, outcome } => {
                    outcome.unwrap();
                    done.push(ticket.get());
                }
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(done, (1..=50).collect::<Vec<_>>());
    let id = SnapshotId::new(1);
    disk(&mut one.host, 99, DiskOp::SnapshotOpen { id });
    assert!(matches!(
        &one.next().await[..],
        [Event::DiskDone { ticket, outcome: Err(error) }]
            if ticket.get() == 99 && error.kind == DiskErrorKind::Io
    ));
}

/// A worker that records the names of the threads on which it runs.
struct Named(Arc<Mutex<Vec<Option<String>>>>);

impl IoWorker for Named {
    fn run(&mut self, _op: DiskOp) -> Result<DiskOutcome, DiskError> {
        let name = std::thread::current().name().map(str::to_owned);
        self.0.lock().unwrap().push(name);
        Ok(DiskOutcome::Done)
    }
}

/// Goal: the event loop runs a log write itself only if the step has a single call and no other
/// effects. Method: run steps with one call, two calls, and one call with another effect, and check
/// the thread of the write.
#[tokio::test]
async fn the_event_loop_runs_single_log_writes() {
    let threads = Arc::default();
    let (mut one, events) = member_with(1, 10, |_| Box::new(Named(Arc::clone(&threads)))).await;
    let call = |number| Event::Call {
        call: CallId::new(number),
        credentials: fated_core::kernel::Credentials::default(),
        request: fated_core::kernel::Request::Health,
    };
    let write = |ticket: u64| Effect::Disk {
        ticket: Ticket::new(ticket),
        op: DiskOp::WalWrite {
            segment: SegmentId::new(1),
            offset: 0,
            bytes: Bytes::from_static(b"12345678"),
            sync: true,
        },
    };
    let reply = || Effect::Reply {
        call: CallId::new(1),
        result: Err(ApiError::NoLeader),
    };
    for (calls, other, on_the_loop) in [
        (1, None, true),
        (2, None, false),
        (1, Some(reply()), false),
        (1, None, true),
    ] {
        (1..=calls).for_each(|number| events.send(call(number)).unwrap());
        assert_eq!(one.next().await.len() as u64, calls);
        one.host.execute(write(7));
        if let Some(other) = other {
            one.host.execute(other);
        }
        let done = one.next().await;
        assert!(
            matches!(&done[..], [Event::DiskDone { ticket, outcome: Ok(_) }]
                if ticket.get() == 7)
        );
        let thread = threads.lock().unwrap().pop().unwrap();
        let queue = thread.as_deref() == Some("io-wal");
        assert_eq!(queue, !on_the_loop, "{thread:?} wrote for {calls} calls");
        // The queue decrements its counter shortly after it sends the event.
        while !one.host.io_queues.wal_is_idle() {
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn wait_returns_at_the_deadline() {
    let mut one = member(1, 10).await;
    let mut events = Vec::new();
    let until = one.host.now().after(Duration::from_millis(20));
    one.host.wait(Some(until), &mut events).await;
    assert!(events.is_empty());
    assert!(one.host.now() >= until);
    one.host.execute(Effect::Reply {
        call: CallId::new(4),
        result: Err(ApiError::NoLeader),
    });
    let replies = one.replies.lock().unwrap();
    assert_eq!(replies.get(&CallId::new(4)), Some(&Err(ApiError::NoLeader)));
}

/// Goal: an event loop that always has work, such as a large range, yields to other tasks between
/// two steps. Method: count the runs of another task while the deadline of each wait has already
/// passed.
#[tokio::test]
async fn the_event_loop_yields_between_steps() {
    let mut member = member(1, 1).await;
    let turns = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&turns);
    let other = tokio::spawn(async move {
        loop {
            counted.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    });
    for step in 1..=100 {
        let due = member.host.now();
        member.host.wait(Some(due), &mut Vec::new()).await;
        assert!(turns.load(Ordering::Relaxed) >= step, "the others waited");
    }
    other.abort();
}
