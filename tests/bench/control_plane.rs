//! Calls of the API servers of a large Kubernetes cluster.
//!
//! `MIX` and the sizes of objects come from `tests/kubernetes/record`. Each operation is one call.
//! A write is a transaction on the mod revision. Two API servers watch each kind of object except
//! events, with previous values, and request the progress of their watches of pods.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    StatusRequest, WatchProgressRequest, WatchRequest, request_op::Request, response_op::Response,
    watch_request::RequestUnion,
};
use tokio::{
    task::JoinSet,
    time::{interval, sleep},
};

use crate::{
    client::{Conn, frame},
    fill::BATCH,
    kubernetes,
    methods::{COMPACT, GRANT, RANGE, RANGE_STREAM, STATUS, TXN, get, put, range, swap, txn},
    record::Recorder,
    workload::value,
};

/// Calls of each kind, out of about a thousand. Replica sets also stand for deployments and rarer
/// objects. The recording has no lists, because the cache served them. They are added for an API
/// server that starts or has no cache.
const MIX: [(Call, u64); 12] = [
    (Call::Update(Kind::Pod), 197),
    (Call::Update(Kind::Lease), 122),
    (Call::Update(Kind::Node), 4),
    (Call::Update(Kind::ReplicaSet), 155),
    (Call::CreatePod, 28),
    (Call::DeletePod, 28),
    (Call::CreateEvent, 188),
    (Call::Get(Kind::Pod), 170),
    (Call::Get(Kind::ReplicaSet), 68),
    (Call::Revision, 27),
    (Call::Page, 1),
    (Call::Stream, 1),
];
/// Sizes of the values of each `Kind`, in bytes.
const VALUE_BYTES: [usize; 4] = [3962, 471, 3376, 3195];
const EVENT_BYTES: usize = 572;
/// Pods for each node and each replica set, as in the largest supported cluster.
const PODS_PER_OWNER: u64 = 30;
/// Pods in a namespace, and in a page of kubectl.
const PAGE_PODS: u64 = 500;
/// Events that an API server attaches to one lease, and the TTL of that lease in seconds.
const LEASE_EVENTS: u64 = 1000;
const LEASE_SECONDS: i64 = 3660;
/// Interval of the progress requests of an API server while a consistent list waits.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Time of the first compaction, early enough for a short run, and the interval of the next ones.
const FIRST_COMPACTION: Duration = Duration::from_secs(3);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);
const PODS: (&str, &str) = ("/registry/pods/", "/registry/pods0");

#[derive(Clone, Copy)]
enum Kind {
    Pod,
    Lease,
    Node,
    ReplicaSet,
}

const KINDS: [Kind; 4] = [Kind::Pod, Kind::Lease, Kind::Node, Kind::ReplicaSet];

#[derive(Clone, Copy)]
enum Call {
    Update(Kind),
    Get(Kind),
    CreatePod,
    DeletePod,
    CreateEvent,
    /// Reads the revision of the store, for a consistent list from the cache.
    Revision,
    /// Reads the next page of a list of all pods.
    Page,
    /// Reads the pods of one namespace with `RangeStream`.
    Stream,
}

/// Objects of the cluster, as the caches of the API servers hold them.
pub struct ClusterObjects {
    /// Mod revisions by kind and number. 0 if the object does not exist.
    revisions: [Vec<AtomicI64>; 4],
    values: [Bytes; 4],
    event: Bytes,
    /// Numbers of deleted pods, which the next creations use.
    deleted: Mutex<VecDeque<u64>>,
    events: AtomicU64,
    lease: AtomicI64,
    /// Revision of the list in progress, and the number of its pages so far.
    list: Mutex<(i64, u64)>,
}

impl Kind {
    fn key(self, number: u64) -> Bytes {
        let (namespace, owner) = (number / PAGE_PODS, number / PODS_PER_OWNER);
        let key = match self {
            Self::Pod => format!(
                "{}ns-{namespace:04}/service-{owner:05}-7d9c8b6f5-{number:07}",
                PODS.0
            ),
            Self::Lease => format!("/registry/leases/kube-node-lease/node-{number:05}"),
            Self::Node => format!("/registry/nodes/node-{number:05}"),
            Self::ReplicaSet => format!("/registry/replicasets/ns/service-{number:05}-7d9c8b6f5"),
        };
        key.into()
    }
}

impl ClusterObjects {
    /// Returns a cluster with this many pods, of which none is written yet.
    pub fn new(pods: u64) -> Self {
        let revisions = KINDS.map(|kind| {
            let count = match kind {
                Kind::Pod => pods,
                Kind::Lease | Kind::Node | Kind::ReplicaSet => pods.div_ceil(PODS_PER_OWNER),
            };
            (0..count).map(|_| AtomicI64::new(0)).collect()
        });
        Self {
            revisions,
            values: VALUE_BYTES.map(value),
            event: value(EVENT_BYTES),
            deleted: Mutex::default(),
            events: AtomicU64::new(0),
            lease: AtomicI64::new(0),
            list: Mutex::default(),
        }
    }

    /// Writes all objects. Those of one transaction are far apart, because the records of
    /// neighbouring keys are not adjacent in a cluster that has run for a while.
    pub async fn fill(self: &Arc<Self>, conn: &Conn) -> Result<(), String> {
        const WORKERS: u64 = 8;
        let mut workers = JoinSet::new();
        for (kind, worker) in KINDS
            .into_iter()
            .flat_map(|kind| (0..WORKERS).map(move |n| (kind, n)))
        {
            let (objects, mut conn) = (Arc::clone(self), conn.clone());
            workers.spawn(async move {
                let (count, value) = (objects.count(kind), &objects.values[kind as usize]);
                let batches = count.div_ceil(BATCH);
                for first in (worker..batches).step_by(WORKERS as usize) {
                    let numbers = (first..count).step_by(batches as usize);
                    let puts = numbers.clone().map(|number| put(kind.key(number), value));
                    let response = conn.call(&TXN, &txn(puts.map(Request::RequestPut))).await?;
                    let revision = response.header.unwrap_or_default().revision;
                    numbers
                        .for_each(|number| objects.revision(kind, number).store(revision, Relaxed));
                }
                Ok::<(), String>(())
            });
        }
        workers.join_all().await.into_iter().collect()
    }

    /// Makes one call.
    pub async fn run_operation(&self, conn: &mut Conn, random: u64) -> Result<(), String> {
        let total: u64 = MIX.iter().map(|(_, share)| share).sum();
        let (mut place, selector) = (random % total, random / total);
        let chosen = MIX
            .iter()
            .find(|(_, share)| place.checked_sub(*share).map(|rest| place = rest).is_none());
        let pod = selector % self.count(Kind::Pod);
        let (method, request) = match chosen.expect("the place is below the total").0 {
            Call::Update(kind) => {
                return self.update(conn, kind, selector % self.count(kind)).await;
            }
            Call::CreatePod => {
                let number = lock(&self.deleted).pop_front().unwrap_or(pod);
                return self.update(conn, Kind::Pod, number).await;
            }
            Call::DeletePod => return self.delete_pod(conn, pod).await,
            Call::CreateEvent => return self.create_event(conn, pod).await,
            Call::Page => return self.read_page(conn).await,
            Call::Get(kind) => (&RANGE, get(kind.key(selector % self.count(kind)))),
            Call::Revision => (&RANGE, get(PODS.0)),
            Call::Stream => {
                let prefix = format!("{}ns-{:04}", PODS.0, pod / PAGE_PODS);
                let request = range(format!("{prefix}/"), format!("{prefix}0"));
                return conn.count(&RANGE_STREAM, frame(&request)).await.map(drop);
            }
        };
        conn.count(method, frame(&request)).await.map(drop)
    }

    fn count(&self, kind: Kind) -> u64 {
        self.revisions[kind as usize].len() as u64
    }

    fn revision(&self, kind: Kind, number: u64) -> &AtomicI64 {
        &self.revisions[kind as usize][number as usize]
    }

    /// Writes an object. After a conflict, only its revision is updated.
    async fn update(&self, conn: &mut Conn, kind: Kind, number: u64) -> Result<(), String> {
        let known = self.revision(kind, number);
        let request = swap(
            kind.key(number),
            &self.values[kind as usize],
            known.load(Relaxed),
        );
        let response = conn.call(&TXN, &request).await?;
        let revision = match response
            .responses
            .first()
            .and_then(|op| op.response.as_ref())
        {
            Some(Response::ResponseRange(read)) => read.kvs.first().map_or(0, |kv| kv.mod_revision),
            _ => response.header.unwrap_or_default().revision,
        };
        known.store(revision, Relaxed);
        Ok(())
    }

    async fn delete_pod(&self, conn: &mut Conn, number: u64) -> Result<(), String> {
        let (key, known) = (Kind::Pod.key(number), self.revision(Kind::Pod, number));
        let mut request = swap(key.clone(), &Bytes::new(), known.swap(0, Relaxed));
        request.success[0].request = Some(Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        }));
        conn.count(&TXN, frame(&request)).await?;
        lock(&self.deleted).push_back(number);
        Ok(())
    }

    async fn create_event(&self, conn: &mut Conn, pod: u64) -> Result<(), String> {
        let number = self.events.fetch_add(1, Relaxed);
        if number.is_multiple_of(LEASE_EVENTS) {
            let (ttl, id) = (LEASE_SECONDS, 0);
            let lease = conn.call(&GRANT, &LeaseGrantRequest { ttl, id }).await?;
            self.lease.store(lease.id, Relaxed);
        }
        let namespace = pod / PAGE_PODS;
        let key = format!("/registry/events/ns-{namespace:04}/service-{pod:07}.{number:016x}");
        let mut request = swap(key.clone().into(), &self.event, 0);
        request.failure.clear();
        request.success[0].request = Some(Request::RequestPut(PutRequest {
            lease: self.lease.load(Relaxed),
            ..put(key, &self.event)
        }));
        conn.count(&TXN, frame(&request)).await.map(drop)
    }

    /// Reads a page at the revision at which its list began, with the count of the remaining pods.
    async fn read_page(&self, conn: &mut Conn) -> Result<(), String> {
        let (revision, page) = {
            let mut list = lock(&self.list);
            if list.1 * PAGE_PODS >= self.count(Kind::Pod) {
                *list = (0, 0);
            }
            list.1 += 1;
            (list.0, list.1 - 1)
        };
        let request = RangeRequest {
            limit: PAGE_PODS.cast_signed(),
            revision,
            ..range(Kind::Pod.key(page * PAGE_PODS), PODS.1)
        };
        if revision == 0 {
            let response = conn.call(&RANGE, &request).await?;
            lock(&self.list).0 = response.header.unwrap_or_default().revision;
            return Ok(());
        }
        match conn.count(&RANGE, frame(&request)).await {
            // An API server continues such a list at the current revision.
            Err(error) if error.contains("compacted") => lock(&self.list).0 = 0,
            result => drop(result?),
        }
        Ok(())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the lock is not poisoned")
}

/// Starts the watches, their progress requests and the compactions.
pub async fn background(conns: &[Conn], recorder: &Arc<Recorder>) -> Result<JoinSet<()>, String> {
    let mut tasks = JoinSet::new();
    let progress = WatchRequest {
        request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
    };
    for (kind, mut stream) in kubernetes::open_watches(conns, |kind| kind != "events").await? {
        let (recorder, progress) = (Arc::clone(recorder), progress.clone());
        tasks.spawn(async move {
            let mut ticks = interval(PROGRESS_INTERVAL);
            loop {
                let result = tokio::select! {
                    received = stream.raw() => received.map(drop),
                    _ = ticks.tick(), if kind == "pods" => stream.send(&progress),
                };
                if let Err(error) = result {
                    return recorder.fail(error);
                }
            }
        });
    }
    let (conn, recorder) = (conns[0].clone(), Arc::clone(recorder));
    tasks.spawn(async move {
        let Err(error) = compact_regularly(conn).await;
        recorder.fail(error);
    });
    Ok(tasks)
}

/// Compacts to the revision that was current half of `FIRST_COMPACTION` or one interval earlier.
async fn compact_regularly(mut conn: Conn) -> Result<std::convert::Infallible, String> {
    let mut pause = FIRST_COMPACTION / 2;
    sleep(pause).await;
    loop {
        let status = conn.call(&STATUS, &StatusRequest {}).await?;
        sleep(std::mem::replace(&mut pause, COMPACTION_INTERVAL)).await;
        let request = CompactionRequest {
            revision: status.header.unwrap_or_default().revision,
            physical: false,
        };
        conn.call(&COMPACT, &request).await?;
    }
}
