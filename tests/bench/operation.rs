//! A single client operation of each workload.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use fated::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest,
    request_op::Request, response_op::Response,
};

use crate::{
    client::{Conn, Stream, frame},
    control_plane::ClusterObjects,
    key, kubernetes,
    methods::{GRANT, KEEP_ALIVE, PUT, RANGE, TXN, get, put, range, swap, txn},
    workload::{Workload, WorkloadSpec, scramble, value},
};

/// Number of keys in a large range.
const MANY_KEYS: u64 = 1000;
/// Number of keys in the range of a mixed transaction.
const TXN_KEYS: u64 = 100;
/// Number of puts in a put transaction.
const TXN_PUTS: u64 = 10;
/// Number of keys that read-modify-write transactions contend for.
const STM_KEYS: u64 = 1000;
/// Number of renewals of a lease before the next one is granted.
const KEEP_ALIVES: u64 = 10;
/// TTL of a lease in seconds.
const LEASE_TTL: i64 = 100;

/// State shared by the clients of a run.
pub struct WorkloadState {
    keys: u64,
    value: Bytes,
    next: AtomicU64,
    objects: kubernetes::KnownObjects,
    pub cluster: Arc<ClusterObjects>,
}

impl WorkloadState {
    /// Creates the state for a run.
    pub fn new(spec: &WorkloadSpec) -> Self {
        Self {
            keys: spec.keys.max(1),
            value: value(spec.value_bytes),
            next: AtomicU64::new(0),
            objects: kubernetes::KnownObjects::new(),
            cluster: Arc::new(ClusterObjects::new(spec.keys.max(1))),
        }
    }
}

/// Client of a workload.
pub struct Client {
    workload: Workload,
    number: u64,
    conn: Conn,
    shared: Arc<WorkloadState>,
    /// Last known mod revision of the client's own key.
    revision: i64,
    leases: Option<LeaseSession>,
    done: u64,
}

/// Current lease of a client and its keep-alive stream.
struct LeaseSession {
    id: i64,
    stream: Option<Stream<LeaseKeepAliveRequest, LeaseKeepAliveResponse>>,
}

impl Client {
    /// Creates a client.
    pub fn new(workload: Workload, number: u64, conn: Conn, shared: Arc<WorkloadState>) -> Self {
        Self {
            workload,
            number,
            conn,
            shared,
            revision: 0,
            leases: None,
            done: 0,
        }
    }

    /// Runs one operation.
    pub async fn run_operation(&mut self) -> Result<(), String> {
        self.done += 1;
        let random = scramble(self.shared.next.fetch_add(1, Ordering::Relaxed));
        match self.workload {
            Workload::Put => self.put(random).await,
            Workload::Range | Workload::WatchLatency => {
                self.get(random, ReadConsistency::Linearizable).await
            }
            Workload::RangeSerializable | Workload::WatchGet => {
                self.get(random, ReadConsistency::Serializable).await
            }
            Workload::Connect => {
                let request = frame(&get(self.key(random)));
                let mut conn = self.conn.open_another().await?;
                conn.count(&RANGE, request).await.map(|_| ())
            }
            Workload::RangeMany => self.range_many(random).await,
            Workload::TxnPut => self.txn_put(random).await,
            Workload::TxnMixed => self.txn_mixed(random).await,
            Workload::Cas => self.cas().await,
            Workload::Stm => self.stm(random).await,
            Workload::Mixed if random.is_multiple_of(10) => self.put(random / 10).await,
            Workload::Mixed => self.get(random / 10, ReadConsistency::Linearizable).await,
            Workload::Kubernetes => {
                kubernetes::run_operation(&mut self.conn, &self.shared.objects, random).await
            }
            Workload::ControlPlane => {
                self.shared
                    .cluster
                    .run_operation(&mut self.conn, random)
                    .await
            }
            Workload::Lease => self.lease().await,
            Workload::Watch | Workload::WatchMany => self.put(random).await,
        }
    }

    fn key(&self, random: u64) -> Bytes {
        key(random % self.shared.keys).into()
    }

    async fn put(&mut self, random: u64) -> Result<(), String> {
        let request = put(self.key(random), &self.shared.value);
        self.conn.count(&PUT, frame(&request)).await.map(|_| ())
    }

    async fn get(&mut self, random: u64, read: ReadConsistency) -> Result<(), String> {
        let request = RangeRequest {
            serializable: read == ReadConsistency::Serializable,
            ..get(self.key(random))
        };
        self.conn.count(&RANGE, frame(&request)).await.map(|_| ())
    }

    async fn range_many(&mut self, random: u64) -> Result<(), String> {
        let from = random % self.shared.keys.saturating_sub(MANY_KEYS).max(1);
        let request = range(key(from), key(from + MANY_KEYS));
        let bytes = self.conn.count(&RANGE, frame(&request)).await?;
        match bytes > MANY_KEYS.min(self.shared.keys) * self.shared.value.len() as u64 {
            true => Ok(()),
            false => Err(format!("{bytes} bytes are not {MANY_KEYS} records")),
        }
    }

    async fn txn_put(&mut self, random: u64) -> Result<(), String> {
        let from = random % self.shared.keys;
        let puts = (from..from + TXN_PUTS)
            .map(|number| Request::RequestPut(put(key(number), &self.shared.value)));
        let request = frame(&txn(puts));
        self.conn.count(&TXN, request).await.map(|_| ())
    }

    async fn txn_mixed(&mut self, random: u64) -> Result<(), String> {
        let from = random / 2 % self.shared.keys.saturating_sub(TXN_KEYS).max(1);
        let operation = match random % 2 {
            0 => Request::RequestRange(range(key(from), key(from + TXN_KEYS))),
            _ => Request::RequestPut(put(key(from), &self.shared.value)),
        };
        let request = frame(&txn([operation]));
        self.conn.count(&TXN, request).await.map(|_| ())
    }

    /// Runs a compare-and-swap on the client's own key with the revision from the last operation.
    async fn cas(&mut self) -> Result<(), String> {
        let own = Bytes::from(format!("c{:07}", self.number));
        let request = swap(own, &self.shared.value, self.revision);
        let response = self.conn.call(&TXN, &request).await?;
        match response.succeeded {
            true => self.revision = response.header.unwrap_or_default().revision,
            false => {
                let read = response
                    .responses
                    .into_iter()
                    .next()
                    .and_then(|one| one.response);
                let Some(Response::ResponseRange(read)) = read else {
                    return Err("a failed swap did not return the key".to_owned());
                };
                self.revision = read.kvs.first().map_or(0, |kv| kv.mod_revision);
                return Err("a swap of the client's own key failed".to_owned());
            }
        }
        Ok(())
    }

    async fn stm(&mut self, random: u64) -> Result<(), String> {
        let shared = Bytes::from(key(random % STM_KEYS));
        loop {
            let read = self.conn.call(&RANGE, &get(shared.clone())).await?;
            let revision = read.kvs.first().map_or(0, |kv| kv.mod_revision);
            let request = swap(shared.clone(), &self.shared.value, revision);
            if self.conn.call(&TXN, &request).await?.succeeded {
                return Ok(());
            }
        }
    }

    async fn lease(&mut self) -> Result<(), String> {
        if self.done % (KEEP_ALIVES + 1) == 1 {
            let request = LeaseGrantRequest {
                ttl: LEASE_TTL,
                id: 0,
            };
            let granted = self.conn.call(&GRANT, &request).await?;
            let stream = self.leases.take().and_then(|leases| leases.stream);
            self.leases = Some(LeaseSession {
                id: granted.id,
                stream,
            });
            return Ok(());
        }
        let leases = self.leases.as_mut().ok_or("no lease was granted")?;
        let request = LeaseKeepAliveRequest { id: leases.id };
        match &mut leases.stream {
            Some(stream) => stream.send(&request)?,
            None => leases.stream = Some(self.conn.stream(&KEEP_ALIVE, frame(&request)).await?),
        }
        let stream = leases.stream.as_mut().expect("the stream is open");
        match stream.next().await? {
            kept if kept.ttl > 0 => Ok(()),
            kept => Err(format!("lease {} has expired", kept.id)),
        }
    }
}

/// Consistency of a range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadConsistency {
    Linearizable,
    Serializable,
}
