//! etcd's v2 API over HTTP: the key tree of `fated_v2`, the members and some statistics.
//!
//! Invariants: stored data is sent only as JSON with escaped HTML characters, with a content type
//! that browsers do not execute. Concurrent writes of one member are combined into one transaction,
//! so that they do not conflict with each other. Permissions are the same as for clients of v3.

mod auth;
mod claim;
mod dispatcher;
mod expiration;
mod form;
mod json;
mod keys;
mod members;
mod stats;
mod waits;
mod writes;

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, Request, limits};
use fated_proto::etcdserverpb::RangeRequest;
use fated_v2::{Code, Error, Exchange, ExchangeError, ExchangeStep};
use http::{HeaderName, HeaderValue, Request as Incoming, Response, StatusCode, header};
use http_body_util::Full;
use tokio::sync::Semaphore;
use tonic::body::Body;

use super::{Page, TEXT, health, page, reject_method, router, with_nosniff};
use crate::api::{Handle, grpc::GrpcServices, large::LargeReadPermit, paced};

use dispatcher::EventDispatcher;
pub use dispatcher::dispatch_v2_events;
pub use expiration::expire_v2_nodes;
use stats::OperationCounts;
use writes::WriteBatcher;

const JSON: &str = "application/json";
const CLUSTER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
const INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");
/// Maximum time to wait for the member's status, which supplies the cluster ID.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// State of the v2 API on this member.
#[derive(Debug)]
pub struct V2State {
    writes: WriteBatcher,
    dispatcher: EventDispatcher,
    /// Permits for clients that wait for a change.
    waits: Arc<Semaphore>,
    counts: OperationCounts,
    start_time: SystemTime,
    cluster: OnceLock<u64>,
    /// Current leader, and the time since which this member has observed it.
    leader: Mutex<(u64, SystemTime, Instant)>,
}

impl Default for V2State {
    fn default() -> Self {
        let now = SystemTime::now();
        Self {
            writes: WriteBatcher::default(),
            dispatcher: EventDispatcher::default(),
            waits: Arc::new(Semaphore::new(limits::V2_WAITS_MAX)),
            counts: OperationCounts::default(),
            start_time: now,
            cluster: OnceLock::new(),
            leader: Mutex::new((0, now, Instant::now())),
        }
    }
}

impl V2State {
    /// Returns the number of clients that wait for a change.
    pub(in crate::api) fn waiter_count(&self) -> usize {
        limits::V2_WAITS_MAX - self.waits.available_permits()
    }
}

/// Serves a path below `/v2/`.
pub async fn respond(services: GrpcServices, request: Incoming<Body>) -> Response<Body> {
    let path = match form::unescape(request.uri().path().as_bytes(), false) {
        Ok(path) => path,
        Err(_) => {
            let text = "400 Bad Request".to_owned();
            return into_response(page(StatusCode::BAD_REQUEST, TEXT, text));
        }
    };
    let below = |prefix: &str| {
        let rest = path.strip_prefix(prefix.as_bytes())?;
        (rest.is_empty() || rest.starts_with(b"/")).then(|| Bytes::copy_from_slice(rest))
    };
    if let Some(key) = below("/v2/keys") {
        return keys::respond(services, &key, request).await;
    }
    if let Some(rest) = below("/v2/members") {
        return into_response(members::respond(&services, &rest, request).await);
    }
    let handle = services.handle();
    into_response(match &path[..] {
        b"/v2/machines" => members::machines(&services, &request.into_parts().0).await,
        b"/v2/stats/self" => stats::member_stats(handle, request.method()).await,
        b"/v2/stats/leader" => stats::leader_stats(handle, request.method()).await,
        b"/v2/stats/store" => stats::store_stats(handle, request.method()),
        _ => router::not_found(),
    })
}

/// Runs the calls of an exchange against the core until it has a result.
async fn run<E: Exchange>(
    handle: &Handle,
    credentials: &Credentials,
    exchange: &mut E,
) -> Result<E::End, ExchangeError> {
    let mut last_result = None;
    loop {
        match exchange.turn(last_result.take()) {
            ExchangeStep::Ask(request) => {
                last_result = Some(paced::call(handle, credentials.clone(), request).await);
            }
            ExchangeStep::End(end) => return end,
        }
    }
}

/// Runs a read. If it needs a second page, it waits for the permit of a large range and starts
/// again, so that it holds no nodes while it waits.
async fn run_listing<E: Exchange>(
    handle: &Handle,
    credentials: &Credentials,
    create: impl Fn() -> E,
) -> Result<(E::End, Option<LargeReadPermit>), ExchangeError> {
    let (mut exchange, mut last_result) = (create(), None);
    let page = loop {
        match exchange.turn(last_result.take()) {
            ExchangeStep::Ask(Request::Range(page)) => break page,
            ExchangeStep::Ask(request) => {
                last_result = Some(paced::call(handle, credentials.clone(), request).await);
            }
            ExchangeStep::End(end) => return Ok((end?, None)),
        }
    };
    exchange = create();
    let all_pages = RangeRequest { limit: 0, ..page };
    let permit = handle.large_reads().wait(&all_pages).await;
    let permit = permit.map_err(ExchangeError::Store)?;
    Ok((run(handle, credentials, &mut exchange).await?, permit))
}

/// Returns the current time in nanoseconds since 1970.
fn now(handle: &Handle) -> i64 {
    let since = handle.system().wall().duration_since(UNIX_EPOCH);
    let since = since.unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// Converts a failure to an error of the v2 API.
fn to_v2_error(failure: ExchangeError) -> Error {
    match failure {
        ExchangeError::Tree(error) => error,
        ExchangeError::Damaged(key) => {
            let cause = [b"not a record of the v2 API: ", &key[..]].concat();
            Error::of_request(Code::RaftInternal, cause)
        }
        ExchangeError::Store(
            ApiError::UserEmpty
            | ApiError::PermissionDenied
            | ApiError::InvalidAuthToken
            | ApiError::AuthOldRevision
            | ApiError::AuthFailed,
        ) => Error::of_request(Code::Unauthorized, "Insufficient credentials"),
        ExchangeError::Store(ApiError::RequestTooLarge) => {
            Error::of_request(Code::InvalidForm, ApiError::RequestTooLarge.text())
        }
        ExchangeError::Store(error) => Error::of_request(Code::RaftInternal, error.text()),
    }
}

/// Returns the response for an error.
fn error_page(error: &Error) -> Page {
    let status = match error.code {
        Code::KeyNotFound => StatusCode::NOT_FOUND,
        Code::NotFile | Code::DirNotEmpty => StatusCode::FORBIDDEN,
        Code::Unauthorized => StatusCode::UNAUTHORIZED,
        Code::TestFailed | Code::NodeExist => StatusCode::PRECONDITION_FAILED,
        Code::RaftInternal => StatusCode::INTERNAL_SERVER_ERROR,
        Code::NotDir
        | Code::RootReadOnly
        | Code::PrevValueRequired
        | Code::TtlNotANumber
        | Code::IndexNotANumber
        | Code::InvalidField
        | Code::InvalidForm
        | Code::RefreshValue
        | Code::RefreshTtlRequired
        | Code::EventIndexCleared => StatusCode::BAD_REQUEST,
    };
    let mut page = json_page(status, json::error(error));
    page.headers_mut().insert(INDEX, error.index.into());
    page
}

/// Returns a page of JSON.
fn json_page(status: StatusCode, body: Bytes) -> Page {
    let mut page = Response::new(Full::new(body));
    *page.status_mut() = status;
    let headers = page.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
    with_nosniff(page)
}

/// Returns a message in the format of etcd's member and statistics pages.
fn message(status: StatusCode, text: &str) -> Page {
    let mut object = json::Object::new();
    object.text("message", text.as_bytes());
    json_page(status, object.end().into())
}

/// Adds the cluster ID to a response, once it is known.
async fn add_cluster_header<B>(handle: &Handle, response: &mut Response<B>) {
    let known = &handle.v2().cluster;
    if known.get().is_none()
        && let Ok(Ok(status)) = tokio::time::timeout(STATUS_TIMEOUT, health::status(handle)).await
        && let Some(header) = status.header
    {
        known.get_or_init(|| header.cluster_id);
    }
    if let Some(cluster) = known.get() {
        let id = HeaderValue::from_str(&format!("{cluster:x}")).expect("hex digits are ASCII");
        response.headers_mut().insert(CLUSTER, id);
    }
}

/// Adds the index of the tree and the Raft index and term to a response.
async fn add_index_headers<B>(handle: &Handle, index: u64, response: &mut Response<B>) {
    let headers = response.headers_mut();
    headers.insert(INDEX, index.into());
    if let Ok(Ok(status)) = tokio::time::timeout(STATUS_TIMEOUT, health::status(handle)).await {
        headers.insert(RAFT_INDEX, status.raft_index.into());
        headers.insert(RAFT_TERM, status.raft_term.into());
    }
}

fn into_response(page: Page) -> Response<Body> {
    page.map(Body::new)
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, pin::pin};

    use fated_core::kernel::Response as CoreResponse;
    use futures_util::FutureExt;

    use super::*;
    use crate::api::ApiLimits;

    /// Exchange that requests a further page, or ends at once.
    struct Listing {
        is_long: bool,
    }

    impl Exchange for Listing {
        type End = ();

        fn turn(&mut self, _: Option<Result<CoreResponse, ApiError>>) -> ExchangeStep<()> {
            match self.is_long {
                true => ExchangeStep::Ask(Request::Range(RangeRequest {
                    range_end: "b".into(),
                    limit: 1,
                    ..RangeRequest::default()
                })),
                false => ExchangeStep::End(Ok(())),
            }
        }
    }

    #[tokio::test]
    async fn only_a_listing_of_several_pages_waits_for_a_permit() {
        let (events, _queue) = tokio::sync::mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        let mut held = Vec::new();
        for _ in 0..limits::LARGE_READS_MAX {
            held.push(handle.large_reads().ranges().acquire().await.unwrap());
        }
        let (credentials, is_long) = (Credentials::default(), Cell::new(false));
        let create = || Listing {
            is_long: is_long.take(),
        };
        let short = run_listing(&handle, &credentials, create).await;
        assert!(short.unwrap().1.is_none());
        is_long.set(true);
        let mut long = pin!(run_listing(&handle, &credentials, create));
        assert!(long.as_mut().now_or_never().is_none());
        held.pop();
        assert!(long.await.unwrap().1.is_some());
    }
}
