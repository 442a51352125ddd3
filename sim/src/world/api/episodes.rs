//! Clients that burden the API layer, and well-behaved ones that must be served beside them.
//!
//! An episode ends at its first failed call, which needs a reason. Its checks hold in every state
//! of the cluster, because they count only the time in which the core has none of their calls.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use fated_core::kernel::{ApiError, Entropy, limits};
use fated_proto::etcdserverpb::{
    self as rpc, compare::TargetUnion, range_request::SortTarget, request_op,
};
use futures_util::{
    FutureExt, StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{
    connection::{
        Allowance::{self, LargeResponse, Long, Short},
        Call, CallError, CallResult, ClientSide, ConnectOptions, Connection, SLOW_PATH, framed,
    },
    frames,
    process::{ApiMachine, concerns_the_request},
    services, validation,
};
use crate::{
    observe::guarantees::{BUDGETS_RETURN, CLIENTS_ARE_SERVED},
    plan::{
        Plan,
        api::{ApiEpisode, CLIENT_MEMORY_BYTES},
        draw,
    },
    world::work::requests,
};

pub(super) const RANGE: &str = "etcdserverpb.KV/Range";
pub(super) const KEEP_ALIVE: &str = "etcdserverpb.Lease/LeaseKeepAlive";
const RANGE_STREAM: &str = "etcdserverpb.KV/RangeStream";
const TXN: &str = "etcdserverpb.KV/Txn";
const LIST: &str = "api/list/";
const LIST_KEYS: usize = 12;
/// Number of random frames and transactions in one episode.
const CASES: usize = 24;
/// Window of a client that reads promptly.
const WIDE: u32 = 1 << 20;

/// One episode of the plan.
pub(super) struct Episode {
    pub clients: Arc<ClientSide>,
    pub plan: Arc<Plan>,
    /// Position in the plan, which makes its keys and leases unique.
    pub number: usize,
    pub member: usize,
    /// Whether the plan has users, so that clients need the certificate of `root`.
    pub has_users: bool,
}

/// Counts a connection that holds responses for a long time, until it is dropped.
struct Hog(Arc<ApiMachine>);

impl Hog {
    fn new(connection: &Connection) -> Self {
        connection.port.machine.status().hogs += 1;
        Self(Arc::clone(&connection.port.machine))
    }
}

impl Drop for Hog {
    fn drop(&mut self) {
        self.0.status().hogs -= 1;
    }
}

impl Episode {
    /// Runs the episode. If it fails, a fault or an error of a core must explain that.
    pub async fn run_checked(&self, what: ApiEpisode) -> CallResult {
        let (Ok(first), Ok(second)) = (self.connect(0), self.connect(1)) else {
            return self.run(what).await;
        };
        let witnesses = [first, second];
        let before = witnesses.each_ref().map(Connection::status);
        let error = match self.run(what).await {
            Err(error) if !is_expected(&error) => error,
            result => return result,
        };
        if (witnesses.iter().zip(before)).all(|(it, before)| it.status().is_calm_since(before)) {
            witnesses[0].fail(CLIENTS_ARE_SERVED, format!("{what:?} fails with {error:?}"));
        }
        Err(error)
    }

    async fn run(&self, what: ApiEpisode) -> CallResult {
        match what {
            ApiEpisode::Fill => self.fill().await,
            ApiEpisode::Probe => {
                let connection = &self.connect(0)?;
                join(probe(connection), idle_renewals(connection)).await.0
            }
            ApiEpisode::Download => self.download().await,
            ApiEpisode::Uploads { calls, bytes } => self.uploads(calls, bytes).await,
            ApiEpisode::Hoard => self.hoard().await,
            ApiEpisode::Frozen {
                connections,
                calls,
                for_ms,
                stops_socket,
            } => {
                let time = Duration::from_millis(for_ms);
                self.frozen(connections, calls, time, stops_socket).await
            }
            ApiEpisode::SlowSender => self.slow_sender().await,
            ApiEpisode::Limits => self.limits().await,
            ApiEpisode::Locks {
                waiters,
                is_election,
            } => services::locks(self, waiters, is_election).await,
            ApiEpisode::SignedToken => services::signed_token(&self.connect(0)?).await,
            ApiEpisode::Logins if self.has_users => services::logins(self).await,
            ApiEpisode::Logins => Ok(()),
            ApiEpisode::Nodes { count } => services::nodes(self, count).await,
        }
    }

    /// Connects to the member that is `offset` slots after that of the episode.
    pub fn connect(&self, offset: usize) -> CallResult<Connection> {
        self.connect_with(offset, WIDE, WIDE as usize)
    }

    fn connect_with(&self, offset: usize, window: u32, socket: usize) -> CallResult<Connection> {
        let options = ConnectOptions {
            member: (self.member + offset) % self.plan.cluster.members,
            window_bytes: window,
            socket_bytes: socket,
            port: 1,
            user: self.has_users.then_some("root"),
        };
        Connection::open(&self.clients, options)
    }

    async fn fill(&self) -> CallResult {
        let connection = &self.connect(0)?;
        let put = |number| async move {
            let key = Bytes::from(format!("{LIST}{number:02}"));
            let request = requests::put_value(key.clone(), value_of(&key));
            (connection.unary::<rpc::PutResponse>("etcdserverpb.KV/Put", &[], &request)).await
        };
        await_each(connection, Short, "a put", (0..LIST_KEYS).map(put)).await
    }

    async fn download(&self) -> CallResult {
        let connection = &self.connect_with(0, 128, 4096)?;
        let _hog = Hog::new(connection);
        // At the production limit, a stop would not take this list for a long call.
        let is_slow = self.plan.overload.bounds.contains_key("long transfer");
        let read = || async {
            let mut call = begin_list(connection, self.number)?;
            call.pause = Duration::from_millis(is_slow.into());
            finish_list(connection, call, self.number).await
        };
        connection.served(Long, "a slowly read list", read).await
    }

    async fn uploads(&self, calls: u64, bytes: u64) -> CallResult {
        let connection = &self.connect(0)?;
        let value = TargetUnion::Value(vec![b'x'; draw::usize(bytes)].into());
        let compare = requests::compare("api/none".to_owned(), value);
        let request = framed(&rpc::TxnRequest {
            compare: vec![compare],
            ..Default::default()
        });
        let send = |_| connection.send(TXN, &[], request.clone());
        let calls = (0..calls).map(send).collect::<CallResult<Vec<_>>>()?;
        let responses = calls.into_iter().map(Call::only::<rpc::TxnResponse>);
        let uploads = await_each(connection, Short, "a large request", responses);
        let (uploads, renewal) = join(uploads, renew(connection)).await;
        connection.count("api: many large requests on one connection");
        renewal.and(uploads)
    }

    async fn hoard(&self) -> CallResult {
        let (connection, other) = (self.connect(0)?, self.connect(0)?);
        let method = [TXN, KEEP_ALIVE, "etcdserverpb.Watch/Watch"][self.number % 3];
        let part = framed(&requests::range(vec![b'k'; 1 << 17], Vec::new())).slice(..1 << 17);
        let calls = (0..CLIENT_MEMORY_BYTES / (1 << 17) + 2).map(|_| connection.begin(method, &[]));
        let mut calls = calls.collect::<CallResult<Vec<_>>>()?;
        (calls.iter_mut()).for_each(|call| call.send(part.clone(), false));
        let (probed, ()) = join(probe(&other), connection.await_idle(Duration::from_secs(2))).await;
        let is_running = |call: &mut Call| call.next::<()>().now_or_never().is_none();
        if !connection.is_open() {
            other.count("api: connection closed for its memory");
        } else if calls.iter_mut().all(is_running) {
            other.fail(BUDGETS_RETURN, format!("{method} exceeds the memory"));
        }
        probed
    }

    async fn frozen(
        &self,
        count: u64,
        calls: u64,
        time: Duration,
        stops_socket: bool,
    ) -> CallResult {
        let mut frozen = Vec::new();
        for _ in 0..count {
            let window = if stops_socket { WIDE } else { 64 };
            let connection = self.connect_with(0, window, 16 << 10)?;
            let calls = (0..draw::usize(calls)).map(|number| begin_list(&connection, number));
            let calls = calls.collect::<CallResult<Vec<_>>>()?;
            if stops_socket {
                connection.freeze(time);
            }
            frozen.push((Hog::new(&connection), connection, calls));
        }
        let (other, until) = (self.connect(0)?, Instant::now() + time);
        while Instant::now() < until {
            sleep(Duration::from_millis(700)).await;
            probe(&other).await?;
            other.count("api: client served beside a frozen one");
        }
        // One client continues, and the others are killed.
        let (_hog, connection, calls) = frozen.swap_remove(0);
        drop(frozen);
        let lists = calls.into_iter().enumerate();
        let lists = lists.map(|(number, call)| finish_list(&connection, call, number));
        await_each(&connection, Long, "a list after a pause", lists).await
    }

    async fn limits(&self) -> CallResult {
        let mut entropy =
            Entropy::from_seed(self.plan.seed).fork(&format!("limits {}", self.number));
        let cases =
            (0..CASES).map(|_| frames::send_case(self, Entropy::from_seed(entropy.next_u64())));
        // Errors of the other requests would excuse every wrong reaction.
        join_all(cases).await;
        let connection = &self.connect(0)?;
        let requests = async {
            validation::send_operations(connection).await?;
            validation::send_watches(connection).await?;
            for _ in 0..CASES {
                validation::send_txn(connection, &mut entropy).await?;
            }
            Ok(())
        };
        let (limits, requests) = join(at_limits(connection), requests).await;
        limits.and(requests)
    }

    async fn slow_sender(&self) -> CallResult {
        let connection = &self.connect(0)?;
        let permits = fated_core::bound!(limits::CLIENT_RESPONSES_MAX);
        let (request, mut calls) = (framed(&list_of(1)), Vec::new());
        for _ in 0..=permits {
            let mut call = connection.begin(RANGE, &[SLOW_PATH])?;
            call.send(request.slice(..8), false);
            calls.push(call);
        }
        let get = || get(connection, &[SLOW_PATH]);
        (connection.served(LargeResponse, "a call behind stalled requests", get)).await?;
        connection.count("api: call served behind stalled requests");
        (calls.iter_mut()).for_each(|call| call.send(request.slice(8..), true));
        let lists = calls
            .into_iter()
            .map(|call| finish_list(connection, call, 0));
        await_each(connection, Short, "a completed request", lists).await
    }
}

/// Reads a key that does not exist.
pub(super) async fn get(connection: &Connection, headers: &[(&str, &str)]) -> CallResult {
    let response = connection.unary(RANGE, headers, &absent_key()).await;
    response.map(drop::<rpc::RangeResponse>)
}

fn absent_key() -> rpc::RangeRequest {
    requests::range("api/none", Vec::new())
}

/// Returns true if a healthy API layer may return this error for a valid request.
fn is_expected(error: &CallError) -> bool {
    let is_legal = |it: &ApiError| concerns_the_request(*it) || *it == ApiError::TooManyRequests;
    is_dropped(error) || ApiError::ALL.iter().any(|it| is_legal(it) && error.is(*it))
}

fn is_dropped(error: &CallError) -> bool {
    matches!(error, CallError::Status(_, text) if text.contains("stopped reading"))
}

/// Waits for concurrent calls of one connection, of which one must end within each allowance.
/// Returns the first error that is not expected.
async fn await_each<T>(
    connection: &Connection,
    allowance: Allowance,
    what: &str,
    calls: impl Iterator<Item = impl Future<Output = CallResult<T>>>,
) -> CallResult {
    let (mut calls, mut first) = (FuturesUnordered::from_iter(calls), None);
    while let Some(result) = connection.within(allowance, what, calls.next()).await {
        if result.as_ref().is_err_and(is_dropped) {
            connection.count("api: response of a frozen client dropped");
        }
        first = first.or(result.err().filter(|error| !is_expected(error)));
    }
    first.map_or(Ok(()), Err)
}

/// Sends one call of each path through the API layer.
async fn probe(connection: &Connection) -> CallResult {
    let list = |keys, number| async move {
        let call = connection.send(
            method_of(number),
            headers_of(number),
            framed(&list_of(keys)),
        )?;
        finish_list(connection, call, number).await
    };
    let get = || get(connection, &[]);
    connection.served(Short, "a single key", get).await?;
    (connection.served(Short, "a short list", || list(2, 0))).await?;
    renew(connection).await?;
    let (method, request) = ("etcdserverpb.Maintenance/Status", rpc::StatusRequest {});
    let status = || connection.unary::<rpc::StatusResponse>(method, &[], &request);
    connection.served(Short, "the status", status).await?;
    let json = || connection.http("POST", "v3/kv/range", r#"{"key": "YXBpL25vbmU="}"#);
    connection.served(Short, "the gateway", json).await?;
    for number in 0..3 {
        (connection.served(LargeResponse, "a long list", || list(LIST_KEYS, number))).await?;
    }
    Ok(())
}

/// Holds a silent stream of renewals that requires a leader. It may end only with a status.
async fn idle_renewals(connection: &Connection) -> CallResult {
    let wait = || async {
        let mut call = connection.begin(KEEP_ALIVE, &[("hasleader", "true")])?;
        let end = tokio::time::timeout(Duration::from_secs(2), call.next::<()>()).await;
        end.map_or(Ok(()), |end| end.and(Err(CallError::Broken)))
    };
    connection.served(Long, "a stream of renewals", wait).await
}

/// Renews a lease that does not exist.
async fn renew(connection: &Connection) -> CallResult {
    let request = rpc::LeaseKeepAliveRequest { id: i64::MAX };
    let renewal = || connection.unary::<rpc::LeaseKeepAliveResponse>(KEEP_ALIVE, &[], &request);
    (connection.served(Short, "a renewal", renewal).await).map(drop)
}

fn value_of(key: &[u8]) -> Bytes {
    key.repeat(12).into()
}

fn list_of(keys: usize) -> rpc::RangeRequest {
    requests::range(LIST, format!("{LIST}{keys:02}").into_bytes())
}

/// Lists take the fast path, the slow path and a stream, in rotation.
fn method_of(number: usize) -> &'static str {
    if number % 3 == 2 { RANGE_STREAM } else { RANGE }
}

fn headers_of(number: usize) -> &'static [(&'static str, &'static str)] {
    if number % 3 == 1 { &[SLOW_PATH] } else { &[] }
}

fn begin_list(connection: &Connection, number: usize) -> CallResult<Call> {
    connection.send(
        method_of(number),
        headers_of(number),
        // The values have the order of their keys.
        framed(&rpc::RangeRequest {
            sort_target: match number % 4 {
                3 => SortTarget::Value,
                _ => SortTarget::Key,
            } as i32,
            ..list_of(LIST_KEYS)
        }),
    )
}

/// Reads a list, and checks that it is complete and has the values that were written.
async fn finish_list(connection: &Connection, mut call: Call, number: usize) -> CallResult {
    let mut list = rpc::RangeResponse::default();
    if method_of(number) == RANGE_STREAM {
        while let Some(chunk) = call.next::<rpc::RangeStreamResponse>().await? {
            let chunk = chunk.range_response.unwrap_or_default();
            list.kvs.extend(chunk.kvs);
            list.count = chunk.count;
        }
    } else {
        list = call.only().await?;
    }
    let is_right = list.kvs.iter().all(|kv| kv.value == value_of(&kv.key))
        && list.kvs.is_sorted_by(|one, next| one.key < next.key)
        && list.kvs.len() as i64 == list.count;
    match is_right {
        true => Ok(()),
        false => Err(connection.malformed(format!("a wrong list: {list:?}"))),
    }
}

/// Sends the largest legal requests, and those just beyond them.
async fn at_limits(connection: &Connection) -> CallResult {
    let op = |request| rpc::RequestOp {
        request: Some(request),
    };
    let txn = |success| rpc::TxnRequest {
        success,
        ..Default::default()
    };
    let wide = |count| {
        txn(vec![
            op(request_op::Request::RequestRange(absent_key()));
            count
        ])
    };
    let deep = |depth| {
        let nest = |inner, _| txn(vec![op(request_op::Request::RequestTxn(inner))]);
        (0..depth).fold(wide(1), nest)
    };
    let settings = connection.port.handle.limits();
    let message_max = settings.request_bytes_max + limits::REQUEST_OVERHEAD_BYTES;
    let oversized = requests::range(vec![b'k'; message_max], Vec::new());
    let too_many = Some(Code::InvalidArgument);
    let cases = [
        (framed(&wide(settings.txn_ops_max)), None),
        (framed(&wide(settings.txn_ops_max + 1)), too_many),
        (framed(&deep(limits::TXN_DEPTH_MAX)), None),
        (framed(&deep(limits::TXN_DEPTH_MAX + 1)), too_many),
        (framed(&oversized), Some(Code::ResourceExhausted)),
        (
            Bytes::from_static(b"\0\0\0\0\x01\xff"),
            Some(Code::Internal),
        ),
    ];
    for (number, (request, expected)) in cases.into_iter().enumerate() {
        let failures = connection.status().failures;
        let send = || async {
            let call = connection.send(TXN, &[], request.clone())?;
            call.only::<rpc::TxnResponse>().await
        };
        let code = match connection
            .served(LargeResponse, "a request at a limit", send)
            .await
        {
            Ok(_) => None,
            Err(error) if error.is(ApiError::RequestTooLarge) => continue,
            Err(error) if error.is(ApiError::TooManyOps) => too_many,
            Err(error) if error.is(ApiError::Stopped) => return Err(error),
            Err(CallError::Status(code, _)) if connection.status().failures == failures => {
                Some(code)
            }
            Err(error) => return Err(error),
        };
        if code != expected {
            return Err(connection.malformed(format!("limit {number}: {code:?}, not {expected:?}")));
        }
        connection.count("api: request at a limit answered");
    }
    Ok(())
}
