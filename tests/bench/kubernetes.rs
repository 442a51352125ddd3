//! Workload similar to that of a Kubernetes control plane.
//!
//! Of 100 operations, 45 update a pod, 15 update the lease object of a node, 35 read a pod and 5
//! list up to 500 pods. An update is a transaction that writes if the mod revision is the expected
//! one and reads otherwise. In addition, two API servers watch a prefix for each kind of object,
//! with previous values and progress notifications, and one etcd lease per node is renewed every
//! second.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, WatchCreateRequest, WatchRequest,
    WatchResponse, response_op::Response,
};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    client::{Conn, Stream, frame},
    fill,
    methods::{GRANT, KEEP_ALIVE, RANGE, TXN, WATCH, get, range, swap, watch},
    record::Recorder,
    workload::value,
};

const PODS: u64 = 5000;
const NODES: u64 = 200;
const NAMESPACES: u64 = 50;
const VALUE_BYTES: usize = 1024;
const LIST_LIMIT: i64 = 500;
const API_SERVERS: usize = 2;
/// Kinds of objects that are watched. Most of them rarely change.
const KINDS: [&str; 25] = [
    "pods",
    "leases",
    "nodes",
    "services",
    "endpoints",
    "endpointslices",
    "configmaps",
    "secrets",
    "events",
    "deployments",
    "replicasets",
    "daemonsets",
    "statefulsets",
    "jobs",
    "cronjobs",
    "namespaces",
    "serviceaccounts",
    "roles",
    "rolebindings",
    "clusterroles",
    "ingresses",
    "networkpolicies",
    "persistentvolumes",
    "persistentvolumeclaims",
    "storageclasses",
];
const NODE_LEASE_SECONDS: i64 = 40;

/// Known mod revisions of the objects. 0 if unknown.
pub struct KnownObjects {
    revisions: Vec<AtomicI64>,
    value: Bytes,
}

impl KnownObjects {
    /// Returns a state without known revisions.
    pub fn new() -> Self {
        let unknown = || AtomicI64::new(0);
        Self {
            revisions: std::iter::repeat_with(unknown)
                .take((PODS + NODES) as usize)
                .collect(),
            value: value(VALUE_BYTES),
        }
    }
}

/// Returns the key of an object: pods first, then nodes.
fn object(number: u64) -> Bytes {
    let key = match number.checked_sub(PODS) {
        None => format!(
            "/registry/pods/ns-{:02}/pod-{number:04}",
            number % NAMESPACES
        ),
        Some(node) => format!("/registry/leases/kube-node-lease/node-{node:03}"),
    };
    key.into()
}

/// Writes all objects.
pub async fn fill(conn: &Conn) -> Result<(), String> {
    fill::write_numbered(conn, PODS + NODES, &value(VALUE_BYTES), object).await
}

/// Runs one operation.
pub async fn run_operation(
    conn: &mut Conn,
    objects: &KnownObjects,
    random: u64,
) -> Result<(), String> {
    let selector = random / 100;
    match random % 100 {
        0..45 => update(conn, objects, selector % PODS).await,
        45..60 => update(conn, objects, PODS + selector % NODES).await,
        60..95 => {
            let request = frame(&get(object(selector % PODS)));
            conn.count(&RANGE, request).await.map(|_| ())
        }
        _ => {
            let from = format!("/registry/pods/ns-{:02}/", selector % NAMESPACES);
            let request = RangeRequest {
                limit: LIST_LIMIT,
                ..range(from, "/registry/pods0")
            };
            conn.count(&RANGE, frame(&request)).await.map(|_| ())
        }
    }
}

/// Updates an object. Retries with the current revision if the known one is outdated.
async fn update(conn: &mut Conn, objects: &KnownObjects, number: u64) -> Result<(), String> {
    let revision = &objects.revisions[number as usize];
    loop {
        let request = swap(
            object(number),
            &objects.value,
            revision.load(Ordering::Relaxed),
        );
        let response = conn.call(&TXN, &request).await?;
        let now = match response.succeeded {
            true => response.header.unwrap_or_default().revision,
            false => match response
                .responses
                .into_iter()
                .next()
                .and_then(|one| one.response)
            {
                Some(Response::ResponseRange(read)) => {
                    read.kvs.first().map_or(0, |kv| kv.mod_revision)
                }
                _ => return Err("a failed swap did not return the object".to_owned()),
            },
        };
        revision.fetch_max(now, Ordering::Relaxed);
        if response.succeeded {
            return Ok(());
        }
    }
}

/// Opens the watches of the API servers for the selected kinds, each on a stream of its own.
pub async fn open_watches(
    conns: &[Conn],
    is_watched: fn(&str) -> bool,
) -> Result<Vec<(&'static str, Stream<WatchRequest, WatchResponse>)>, String> {
    let mut streams = Vec::new();
    let kinds = std::iter::repeat_n(KINDS, API_SERVERS).flatten();
    for (kind, conn) in kinds
        .filter(|kind| is_watched(kind))
        .zip(conns.iter().cycle())
    {
        let create = watch(WatchCreateRequest {
            key: format!("/registry/{kind}/").into(),
            range_end: format!("/registry/{kind}0").into(),
            progress_notify: true,
            prev_kv: true,
            ..WatchCreateRequest::default()
        });
        let mut stream = conn.clone().stream(&WATCH, frame(&create)).await?;
        if !stream.next().await?.created {
            return Err("an event before the watch".to_owned());
        }
        streams.push((kind, stream));
    }
    Ok(streams)
}

/// Starts the watches and the lease renewals.
pub async fn background(conns: &[Conn], recorder: &Arc<Recorder>) -> Result<JoinSet<()>, String> {
    let mut tasks = JoinSet::new();
    for (_, mut stream) in open_watches(conns, |_| true).await? {
        let recorder = Arc::clone(recorder);
        tasks.spawn(async move {
            loop {
                if let Err(error) = stream.raw().await {
                    return recorder.fail(error);
                }
            }
        });
    }
    let mut conn = conns[0].clone();
    let mut leases = Vec::new();
    for _ in 0..NODES {
        let request = LeaseGrantRequest {
            ttl: NODE_LEASE_SECONDS,
            id: 0,
        };
        leases.push(conn.call(&GRANT, &request).await?.id);
    }
    let recorder = Arc::clone(recorder);
    tasks.spawn(async move {
        if let Err(error) = renew_leases(conn, leases).await {
            recorder.fail(error);
        }
    });
    Ok(tasks)
}

/// Renews the leases every second.
async fn renew_leases(mut conn: Conn, leases: Vec<i64>) -> Result<(), String> {
    let first = LeaseKeepAliveRequest { id: leases[0] };
    let mut stream = conn.stream(&KEEP_ALIVE, frame(&first)).await?;
    stream.next().await?;
    loop {
        for id in &leases {
            stream.send(&LeaseKeepAliveRequest { id: *id })?;
        }
        for _ in &leases {
            if stream.next().await?.ttl <= 0 {
                return Err("the lease of a node has expired".to_owned());
            }
        }
        sleep(Duration::from_secs(1)).await;
    }
}
