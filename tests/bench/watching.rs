//! Watch workloads.
//!
//! Each value contains the number of its put, so an event can be matched to the time at which the
//! put was sent. Invariant: without a fixed rate, a writer sends the next put only after every
//! watcher has received the previous one, so a server gains nothing by delaying watchers.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::{BufMut, Bytes, BytesMut};
use fated::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::{
    sync::oneshot,
    task::JoinSet,
    time::{sleep_until, timeout},
};

use crate::{
    client::{Conn, Stream, frame},
    events, key,
    methods::{PUT, WATCH, put, watch},
    record::Recorder,
    workload::{self, Workload, WorkloadSpec, value},
};

/// Number of streams for the watchers of one key, as in etcd's benchmark tool.
const STREAMS: usize = 10;
/// Maximum number of puts with pending events.
const PENDING_PUTS_MAX: usize = 1 << 14;
/// Puts per second of the latency workload.
const LATENCY_RATE: u64 = 20;
/// Timeout for the creation of the watches.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of past events of the watched key, as in etcd's benchmark tool.
const PAST_EVENTS: usize = 8;

type WatchStream = Stream<WatchRequest, WatchResponse>;

/// Puts with pending events.
struct PendingPuts {
    slots: Mutex<Vec<PendingPut>>,
    next: AtomicU64,
}

struct PendingPut {
    started_at: Instant,
    /// Number of pending events.
    left: usize,
    done: Option<oneshot::Sender<()>>,
}

impl PendingPuts {
    fn new() -> Self {
        let empty = || PendingPut {
            started_at: Instant::now(),
            left: 0,
            done: None,
        };
        Self {
            slots: Mutex::new(
                std::iter::repeat_with(empty)
                    .take(PENDING_PUTS_MAX)
                    .collect(),
            ),
            next: AtomicU64::new(1),
        }
    }

    /// Registers a put. Returns its number and a receiver that completes when every watcher has
    /// received the event.
    fn begin(&self, watchers: usize) -> (u64, oneshot::Receiver<()>) {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (done, all) = oneshot::channel();
        self.slots.lock().expect("the lock is not poisoned")[slot_index(number)] = PendingPut {
            started_at: Instant::now(),
            left: watchers,
            done: Some(done),
        };
        (number, all)
    }

    /// Records received events.
    fn record_events(&self, numbers: &[u64], recorder: &Recorder) {
        let mut slots = self.slots.lock().expect("the lock is not poisoned");
        for number in numbers.iter().filter(|number| **number > 0) {
            let slot = &mut slots[slot_index(*number)];
            recorder.note(slot.started_at);
            slot.left = slot.left.saturating_sub(1);
            if slot.left == 0
                && let Some(done) = slot.done.take()
            {
                // A writer with a fixed rate has dropped the receiver.
                let _ = done.send(());
            }
        }
    }
}

fn slot_index(number: u64) -> usize {
    usize::try_from(number).expect("few") % PENDING_PUTS_MAX
}

/// Returns true if a workload starts its own writers.
pub fn has_own_writers(workload: Workload) -> bool {
    match workload {
        Workload::Watch | Workload::WatchMany | Workload::WatchLatency | Workload::WatchGet => true,
        Workload::Put
        | Workload::Range
        | Workload::RangeSerializable
        | Workload::RangeMany
        | Workload::Connect
        | Workload::TxnPut
        | Workload::TxnMixed
        | Workload::Cas
        | Workload::Stm
        | Workload::Mixed
        | Workload::Kubernetes
        | Workload::ControlPlane
        | Workload::Lease => false,
    }
}

/// Starts the watchers and then the writers.
pub async fn start(
    workload: Workload,
    spec: &WorkloadSpec,
    conns: &[Conn],
    recorder: &Arc<Recorder>,
) -> Result<JoinSet<()>, String> {
    let mut tasks = JoinSet::new();
    if workload == Workload::WatchGet {
        start_gets(&mut tasks, spec, conns, recorder).await?;
        return Ok(tasks);
    }
    let pending = Arc::new(PendingPuts::new());
    // Number of keys and watchers per key, then number of streams and watches per stream.
    let (keys, watchers) = match workload {
        Workload::WatchMany => (spec.watchers, 1),
        _ => (1, spec.watchers),
    };
    let (streams, per_stream) = match workload {
        Workload::WatchMany => (spec.watchers, 1),
        _ => (STREAMS, spec.watchers / STREAMS),
    };
    let watchers = watchers.min(per_stream * streams);
    for (number, conn) in (0..streams).zip(conns.iter().cycle()) {
        let stream = open(conn, number % keys, per_stream).await?;
        tasks.spawn(read(stream, Arc::clone(&pending), Arc::clone(recorder)));
    }
    if workload == Workload::WatchLatency {
        let conn = Conn::clone(&conns[0]);
        tasks.spawn(write_at_rate(
            conn,
            spec.clone(),
            watchers,
            pending,
            Arc::clone(recorder),
        ));
        return Ok(tasks);
    }
    for (number, conn) in (0..spec.clients).zip(conns.iter().cycle()) {
        let writer = Writer {
            conn: conn.clone(),
            filler: value(spec.value_bytes.saturating_sub(8)),
            watchers,
            pending: Arc::clone(&pending),
        };
        // Distributes the keys over the writers if there are enough.
        let own: Vec<_> = (number % keys..keys).step_by(spec.clients).collect();
        tasks.spawn(write(writer, own, Arc::clone(recorder)));
    }
    Ok(tasks)
}

/// Opens a stream with this number of watches and waits until they are created.
async fn open(conn: &Conn, number: usize, watches: usize) -> Result<WatchStream, String> {
    let create = || {
        watch(WatchCreateRequest {
            key: key(number as u64).into(),
            ..WatchCreateRequest::default()
        })
    };
    let mut conn = conn.clone();
    let mut stream = conn.stream(&WATCH, frame(&create())).await?;
    for _ in 1..watches {
        stream.send(&create())?;
    }
    let created = async {
        let mut created = 0;
        while created < watches {
            // Late events of the previous workload may arrive at watches that already exist.
            created += usize::from(stream.next().await?.created);
        }
        Ok(stream)
    };
    let created = timeout(CREATE_TIMEOUT, created).await;
    created.map_err(|_| "the watches are not created".to_owned())?
}

async fn read(mut stream: WatchStream, pending: Arc<PendingPuts>, recorder: Arc<Recorder>) {
    loop {
        let message = match stream.raw().await {
            Ok(message) => match events::read(&message) {
                Some(response) if !response.canceled => {
                    pending.record_events(&response.numbers, &recorder);
                    continue;
                }
                Some(_) => "a watch was canceled".to_owned(),
                None => "malformed watch response".to_owned(),
            },
            Err(error) => error,
        };
        return recorder.fail(message);
    }
}

/// State of a writer.
struct Writer {
    conn: Conn,
    filler: Bytes,
    watchers: usize,
    pending: Arc<PendingPuts>,
}

impl Writer {
    /// Sends a put. The receiver completes when every watcher has received the event.
    async fn put(&mut self, number: usize) -> Result<oneshot::Receiver<()>, String> {
        let (hash, all) = self.pending.begin(self.watchers);
        let mut value = BytesMut::with_capacity(8 + self.filler.len());
        value.put_u64(hash);
        value.extend_from_slice(&self.filler);
        let request = put(key(number as u64), &value.freeze());
        self.conn.count(&PUT, frame(&request)).await?;
        Ok(all)
    }
}

async fn write(mut writer: Writer, own: Vec<usize>, recorder: Arc<Recorder>) {
    for number in own.into_iter().cycle() {
        if recorder.is_closed() {
            return;
        }
        match writer.put(number).await {
            // An error only means that the board was dropped.
            Ok(all) => drop(all.await),
            Err(error) => return recorder.fail(error),
        }
    }
}

async fn write_at_rate(
    conn: Conn,
    spec: WorkloadSpec,
    watchers: usize,
    pending: Arc<PendingPuts>,
    recorder: Arc<Recorder>,
) {
    let rate = if spec.rate == 0 {
        LATENCY_RATE
    } else {
        spec.rate
    };
    let gap = Duration::from_secs_f64(1.0 / rate as f64);
    let mut due = Instant::now();
    let mut puts = JoinSet::new();
    while !recorder.is_closed() {
        let mut writer = Writer {
            conn: conn.clone(),
            filler: value(spec.value_bytes.saturating_sub(8)),
            watchers,
            pending: Arc::clone(&pending),
        };
        let recorder = Arc::clone(&recorder);
        puts.spawn(async move {
            if let Err(error) = writer.put(0).await {
                recorder.fail(error);
            }
        });
        due += gap;
        sleep_until(due.into()).await;
    }
}

/// Starts clients that repeatedly open watches with a past start revision, and one client that
/// reads.
async fn start_gets(
    tasks: &mut JoinSet<()>,
    spec: &WorkloadSpec,
    conns: &[Conn],
    recorder: &Arc<Recorder>,
) -> Result<(), String> {
    let mut conn = conns[0].clone();
    for _ in 0..PAST_EVENTS {
        let request = put(key(0), &value(spec.value_bytes));
        conn.count(&PUT, frame(&request)).await?;
    }
    for (_, conn) in (0..spec.clients).zip(conns.iter().cycle()) {
        let (mut conn, recorder) = (conn.clone(), Arc::clone(recorder));
        tasks.spawn(async move {
            while !recorder.is_closed() {
                if let Err(error) = write_history(&mut conn).await {
                    return recorder.fail(error);
                }
            }
        });
    }
    let single = WorkloadSpec {
        clients: 1,
        ..spec.clone()
    };
    workload::start(tasks, Workload::WatchGet, &single, conns, recorder);
    Ok(())
}

async fn write_history(conn: &mut Conn) -> Result<(), String> {
    let create = watch(WatchCreateRequest {
        key: key(0).into(),
        start_revision: 1,
        ..WatchCreateRequest::default()
    });
    let mut stream = conn.stream(&WATCH, frame(&create)).await?;
    let mut seen = 0;
    while seen < PAST_EVENTS {
        let message = stream.raw().await?;
        seen += events::read(&message)
            .ok_or("malformed watch response")?
            .numbers
            .len();
    }
    Ok(())
}
