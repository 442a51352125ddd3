//! Runs a member on four threads, records its steps, and repeats them on one thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    sync::Arc,
    time::Duration,
};

use fated_core::{
    host::executor::Executor,
    kernel::{
        ClusterId, Credentials, DiskOp, Effect, Entropy, Instant, MemberId, Request, Signal,
        WallTime, effect::LogLevel,
    },
    node::{InitialMember, Node, NodeConfig, boot::recover},
    reactor::Machine,
};
use fated_proto::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, watch_request,
};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

use super::*;
use crate::{
    api::{ApiLimits, handle::thread_of},
    host::{
        links::{LinkIdentity, Links},
        log::{Log, LogFormat, LogOutput},
        wal::WalDir,
    },
    startup::storage::{self, Store},
};

const THREADS: usize = 4;
const CLIENTS_PER_THREAD: usize = 5;
const ROUNDS: usize = 40;
const MEMBER: MemberId = MemberId::new(1);
const CLUSTER: ClusterId = ClusterId::new(2);

/// The input of one step, and a hash of its result.
struct RecordedStep {
    now: Instant,
    wall: WallTime,
    events: Vec<Event>,
    took: Duration,
    result: u64,
}

/// A node that records its steps.
struct Recorder {
    node: Node<Store>,
    steps: Vec<RecordedStep>,
    /// Names of the threads that have run a step.
    threads: BTreeSet<Option<String>>,
}

impl Machine for Recorder {
    type Event = Event;
    type Effect = Effect;

    fn step(
        &mut self,
        now: Instant,
        wall: WallTime,
        events: &mut Vec<Event>,
        out: &mut Vec<Effect>,
    ) {
        let recorded = events.clone();
        self.node.step(now, wall, events, out);
        self.steps.push(RecordedStep {
            now,
            wall,
            events: recorded,
            took: Duration::ZERO,
            result: result_hash(&self.node, out),
        });
        let thread = std::thread::current();
        self.threads.insert(thread.name().map(str::to_owned));
    }

    fn stepped(&mut self, took: Duration) {
        self.steps.last_mut().unwrap().took = took;
        self.node.stepped(took);
    }

    fn deadline(&self) -> Option<Instant> {
        self.node.deadline()
    }

    fn end(effect: &Effect) -> Option<&Fault> {
        Node::<Store>::end(effect)
    }
}

/// Returns a hash of the state and of all effects of a step.
fn result_hash(node: &Node<Store>, effects: &[Effect]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (node.machine().state_hash(), format!("{effects:?}")).hash(&mut hasher);
    hasher.finish()
}

fn boot(home: &Path) -> (Node<Store>, WalDir, Store) {
    let config = NodeConfig {
        cluster: CLUSTER,
        member: MEMBER,
        initial_members: vec![InitialMember {
            id: MEMBER,
            name: "default".to_owned(),
            peer_urls: vec!["http://127.0.0.1:1".to_owned()],
        }],
        batch_interval: Duration::from_millis(10),
        ..NodeConfig::default()
    };
    let wal = WalDir::open(&home.join("wal"), false).unwrap();
    let store = storage::Store::open(home).unwrap();
    let recovered = recover(&mut wal.files(), &store).unwrap();
    let node = Node::boot(&config, recovered, store.clone(), Entropy::from_seed(7));
    (node.unwrap(), wal, store)
}

fn host(queue: EventQueue, handle: &Handle, (wal, store): (&WalDir, &Store)) -> TokioHost {
    let log = Log::open(LogLevel::Error, LogFormat::Json, &[LogOutput::Stderr]).unwrap();
    let identity = LinkIdentity {
        cluster: CLUSTER,
        member: MEMBER,
        timeout: Duration::from_secs(1),
        source: None,
    };
    let metrics = Metrics::default();
    let links = Links::open(
        identity,
        None,
        Vec::new(),
        events().0,
        Arc::new(|| Box::pin(async { None })),
        log.clone(),
        metrics.clone(),
    );
    let (workers, _) = storage::io_queues(wal, store, &metrics, &log);
    TokioHost::new(
        queue,
        workers,
        links,
        Box::new(handle.clone()),
        log,
        &metrics,
    )
    .unwrap()
}

/// Writes, reads and watches one key, and checks that it receives the results of its own writes.
async fn run_client(handle: Handle, key: String) {
    handle.readiness().wait_for(|ready| *ready).await.unwrap();
    let call = |request| handle.call(Credentials::default(), request);
    let (requests, mut items) = handle.open_stream(Credentials::default()).unwrap();
    let create = WatchCreateRequest {
        key: key.clone().into(),
        ..WatchCreateRequest::default()
    };
    requests.send(WatchRequest {
        request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
    });
    assert!(items.next().await.unwrap().unwrap().created);
    let grant = LeaseGrantRequest { ttl: 600, id: 0 };
    call(Request::LeaseGrant(grant)).await.unwrap();
    for round in 0..ROUNDS {
        let value = round.to_string();
        let put = PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        call(Request::Put(put)).await.unwrap();
        let range = Request::Range(RangeRequest {
            key: key.clone().into(),
            ..RangeRequest::default()
        });
        // Dropping a call cancels it.
        drop(call(range.clone()));
        let Response::Range(read) = call(range).await.unwrap().joined() else {
            panic!("the response is not a range");
        };
        assert_eq!(read.kvs[0].value, value);
        let events = items.next().await.unwrap().unwrap().events;
        assert_eq!(events[0].kv, Some(read.kvs[0].clone()));
    }
}

/// Runs clients on all threads until they are done.
async fn record(home: &Path) -> Recorder {
    let (node, wal, store) = boot(home);
    let queue = events();
    let (signals, handle) = (
        queue.0.clone(),
        Handle::new(queue.0.clone(), ApiLimits::default()),
    );
    let (mut layer, _service, queue) =
        ApiLayer::start(THREADS, &handle, queue, &Metrics::default()).unwrap();
    let mut clients = JoinSet::new();
    for client in 0..THREADS * CLIENTS_PER_THREAD {
        let thread = client % THREADS;
        let run = run_client(layer.handles[thread].clone(), format!("key {client}"));
        clients.spawn_on(run, &layer.threads.runtimes()[thread]);
    }
    let recorder = Recorder {
        node,
        steps: Vec::new(),
        threads: BTreeSet::new(),
    };
    let member = layer.run(recorder, host(queue, &handle, (&wal, &store)));
    let load = async {
        clients.join_all().await;
        signals.send(Event::Signal(Signal::Terminate)).unwrap();
    };
    let both = tokio::time::timeout(Duration::from_secs(300), async {
        tokio::join!(member, load)
    });
    let ((recorder, _host, fault), ()) = both.await.expect("no call or step is left waiting");
    assert_eq!(fault, Fault::Stopped);
    recorder
}

/// Repeats the steps on a new node. Returns the number of the first one with another result.
fn replay(steps: &[RecordedStep]) -> Option<usize> {
    let home = tempfile::tempdir().unwrap();
    let (mut node, _wal, store) = boot(home.path());
    let (backend, mut commits) = (Executor::new(store), BTreeMap::new());
    steps.iter().position(|step| {
        for event in &step.events {
            if let Event::DiskDone { ticket, .. } = event
                && let Some(commit) = commits.remove(ticket)
            {
                backend.execute(&commit).unwrap();
            }
        }
        let mut effects = Vec::new();
        node.step(step.now, step.wall, &mut step.events.clone(), &mut effects);
        node.stepped(step.took);
        let differs = result_hash(&node, &effects) != step.result;
        for effect in effects {
            if let Effect::Disk { ticket, op } = effect
                && matches!(op, DiskOp::Commit { .. })
            {
                commits.insert(ticket, op);
            }
        }
        differs
    })
}

/// Goal: threads determine only the order of events. Method: each replayed step must have the state
/// hash and the effects of the recorded one. A recording that lacks one put must fail.
#[tokio::test]
async fn steps_of_four_threads_have_the_same_results_on_one() {
    let home = tempfile::tempdir().unwrap();
    let Recorder {
        mut steps, threads, ..
    } = record(home.path()).await;
    assert!(threads.len() > 1, "all steps ran on {threads:?}");
    let put_thread = |event: &Event| match event {
        Event::Call {
            call,
            request: Request::Put(_),
            ..
        } => Some(thread_of(call.get())),
        _ => None,
    };
    let events = steps.iter().flat_map(|step| &step.events);
    let mut puts = [0; THREADS];
    events
        .filter_map(put_thread)
        .for_each(|thread| puts[thread] += 1);
    assert_eq!(puts, [CLIENTS_PER_THREAD * ROUNDS; THREADS]);
    assert_eq!(replay(&steps), None, "of {} steps", steps.len());

    let is_put = |event: &Event| put_thread(event).is_some();
    let changed = steps
        .iter()
        .rposition(|step| step.events.iter().any(is_put));
    let events = &mut steps[changed.unwrap()].events;
    events.remove(events.iter().position(is_put).unwrap());
    assert!(replay(&steps) >= changed, "a missing event changes nothing");
}

#[test]
fn the_default_leaves_one_core_for_the_disk() {
    let counts = [1, 2, 3, 4, 8, 9, 64].map(default_count);
    assert_eq!(counts, [1, 1, 2, 3, 7, 8, 8]);
}
