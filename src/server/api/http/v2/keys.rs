//! `/v2/keys`: parses requests for keys and returns their responses.

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, limits};
use fated_proto::fated::v2::event::Action;
use fated_v2::{Code, Condition, Error, NodeListing, Path, ReadExchange, Write, WriteKind};
use http::{Method, Request as Incoming, Response, StatusCode};
use http_body_util::Full;
use tonic::body::Body;

use super::{
    ExchangeError, add_cluster_header, add_index_headers, auth, error_page, form::Form, json,
    json_page, now, reject_method, run_listing, stats::StatsOperation, to_v2_error, waits, writes,
};
use crate::api::{Handle, bodies, estimates, grpc::GrpcServices};

const METHODS: [Method; 5] = [
    Method::HEAD,
    Method::GET,
    Method::PUT,
    Method::POST,
    Method::DELETE,
];
const NANOS_PER_SECOND: i64 = 1_000_000_000;
/// Total size of the directories on a path from which a request waits for the pacer. The request
/// builds and looks up a key for each of them.
const PACED_PATH_BYTES_MIN: usize = 256 * 1024;

/// Operation of a request.
#[derive(Clone)]
enum KeyOperation {
    Read {
        recursive: bool,
        quorum: bool,
    },
    Wait {
        recursive: bool,
        stream: bool,
        since: u64,
    },
    Write {
        write: Write,
        /// Whether the response contains the nodes.
        with_nodes: bool,
    },
}

/// Serves a request for a key.
pub(super) async fn respond(
    services: GrpcServices,
    key: &[u8],
    request: Incoming<Body>,
) -> Response<Body> {
    if let Some(rejection) = reject_method(&METHODS, request.method()) {
        return rejection.map(Body::new);
    }
    let limit = services.handle().limits().health_timeout;
    let reply = tokio::time::timeout(limit, execute(&services, key, request)).await;
    let reply = reply.unwrap_or(Err(ExchangeError::Store(ApiError::Timeout)));
    let mut response =
        reply.unwrap_or_else(|failure| error_page(&to_v2_error(failure)).map(Body::new));
    add_cluster_header(services.handle(), &mut response).await;
    response
}

async fn execute(
    services: &GrpcServices,
    key: &[u8],
    request: Incoming<Body>,
) -> Result<Response<Body>, ExchangeError> {
    let handle = services.handle();
    let (parts, body) = request.into_parts();
    let query = parts.uri.query().unwrap_or_default();
    let form = Form::read(&parts.method, &parts.headers, query, body).await;
    // The values stay in memory while the request waits for its login or for other writes.
    let _charge = estimates::charge_request(form.as_ref().map_or(0, Form::value_bytes));
    let operation = form.map_err(|reason| request_error(Code::InvalidForm, &reason));
    let path = Path::clean(key);
    let parse = |form| parse_operation(&parts.method, path.clone(), &form, now(services.handle()));
    let operation = operation.and_then(parse);
    let operation = operation.map_err(ExchangeError::Tree)?;
    let (path, operation) = (&path, &operation);
    let attempt = |credentials| async move {
        if path.parts() * path.bytes().len() >= PACED_PATH_BYTES_MIN {
            // Fails only when the runtime shuts down.
            let _ = handle.large_reads().pacer().enqueue_for_round().await;
        }
        run_operation(handle, credentials, path.clone(), operation.clone()).await
    };
    auth::with_credentials(services, &parts, attempt).await
}

async fn run_operation(
    handle: &Handle,
    credentials: Credentials,
    path: Path,
    operation: KeyOperation,
) -> Result<Response<Body>, ExchangeError> {
    let page = match operation {
        KeyOperation::Read { recursive, quorum } => {
            let create = || ReadExchange::new(path.clone(), recursive, quorum, now(handle));
            let found = run_listing(handle, &credentials, create).await;
            handle
                .v2()
                .counts
                .record(StatsOperation::Get, found.is_ok());
            let (found, _permit) = found?;
            let (listed, index) = (found.listed, found.index);
            let bytes = listing_bytes(&listed);
            let parts = handle.convert(bytes, move || bodies::split(json::found(&listed)));
            let body = bodies::from_parts(parts.await.map_err(ExchangeError::Store)?, handle);
            let mut page = json_page(StatusCode::OK, Bytes::new());
            add_index_headers(handle, index, &mut page).await;
            return Ok(page.map(|_| body));
        }
        KeyOperation::Wait {
            recursive,
            stream,
            since,
        } => return waits::respond(handle, credentials, (path, recursive, since), stream).await,
        KeyOperation::Write { write, with_nodes } => {
            write_and_respond(handle, &credentials, write, with_nodes).await?
        }
    };
    Ok(page.map(Body::new))
}

/// Returns the size of a listing in memory.
fn listing_bytes(listed: &NodeListing) -> usize {
    let value = listed.shown.node.as_ref().and_then(|it| it.value.as_ref());
    let own = size_of::<NodeListing>() + listed.shown.path.len() + value.map_or(0, Bytes::len);
    own + listed.nodes.iter().map(listing_bytes).sum::<usize>()
}

async fn write_and_respond(
    handle: &Handle,
    credentials: &Credentials,
    write: Write,
    with_nodes: bool,
) -> Result<Response<Full<Bytes>>, ExchangeError> {
    let v2_state = handle.v2();
    let stats_operation = StatsOperation::from_kind(&write.kind);
    let written = writes::write(handle, credentials, write).await;
    v2_state.counts.record(stats_operation, written.is_ok());
    let written = written?;
    let event = &written.event;
    let action = event.action();
    let is_new = action == Action::Create || (action == Action::Set && event.prev_node.is_none());
    let status = match is_new {
        true => StatusCode::CREATED,
        false => StatusCode::OK,
    };
    let removes = matches!(action, Action::Delete | Action::CompareAndDelete);
    let mut page = json_page(status, json::event(event, with_nodes || removes));
    add_index_headers(handle, written.index, &mut page).await;
    Ok(page)
}

fn request_error(code: Code, cause: &str) -> Error {
    Error::of_request(code, cause.to_owned())
}

/// Parsed fields of a request.
struct KeyParams {
    recursive: bool,
    wait: bool,
    dir: bool,
    quorum: bool,
    stream: bool,
    with_nodes: bool,
    since: u64,
    expected: Condition,
    ttl: Option<u64>,
    exists: Option<bool>,
    refresh: bool,
    value: Bytes,
}

impl KeyParams {
    /// Parses the fields in etcd's order, so that a request with two errors gets the same error as
    /// from etcd.
    fn read(method: &Method, form: &Form) -> Result<Self, Error> {
        let number = |name: &str, code| {
            let invalid = |()| request_error(code, &format!("invalid value for \"{name}\""));
            form.number(name).map_err(invalid)
        };
        let boolean = |name: &str| {
            let invalid =
                |()| request_error(Code::InvalidField, &format!("invalid value for \"{name}\""));
            form.boolean(name)
                .map_err(invalid)
                .map(|provided| provided == Some(true))
        };
        let bare = |name: &str| {
            let invalid =
                |()| request_error(Code::InvalidField, &format!("invalid value for {name}"));
            form.boolean(name).map_err(invalid)
        };
        let index = number("prevIndex", Code::IndexNotANumber)?;
        let since = number("waitIndex", Code::IndexNotANumber)?;
        let recursive = boolean("recursive")?;
        // Only validated, because results are always sorted.
        boolean("sorted")?;
        let wait = boolean("wait")?;
        let dir = boolean("dir")?;
        let quorum = boolean("quorum")?;
        let stream = boolean("stream")?;
        if wait && *method != Method::GET {
            let cause = "\"wait\" can only be used with GET requests";
            return Err(request_error(Code::InvalidField, cause));
        }
        let expected = form.value("prevValue");
        if form.first("prevValue").is_some() && expected.is_empty() {
            let cause = "\"prevValue\" cannot be empty";
            return Err(request_error(Code::PrevValueRequired, cause));
        }
        let with_nodes = !boolean("noValueOnSuccess")?;
        let ttl = match form.first("ttl") {
            None | Some(b"") => None,
            Some(_) => Some(number("ttl", Code::TtlNotANumber)?),
        };
        let exists = bare("prevExist")?;
        let refresh = bare("refresh")? == Some(true);
        let value = form.value("value");
        if refresh && !value.is_empty() {
            return Err(request_error(
                Code::RefreshValue,
                "A value was provided on a refresh",
            ));
        }
        if refresh && ttl.is_none() {
            return Err(request_error(Code::RefreshTtlRequired, "No TTL value set"));
        }
        Ok(Self {
            recursive,
            wait,
            dir,
            quorum,
            stream,
            with_nodes,
            since,
            expected: Condition {
                value: expected,
                index,
            },
            ttl,
            exists,
            refresh,
            value,
        })
    }
}

/// Determines the operation from the method and the fields.
fn parse_operation(
    method: &Method,
    path: Path,
    form: &Form,
    now: i64,
) -> Result<KeyOperation, Error> {
    let params = KeyParams::read(method, form)?;
    if path.parts() >= limits::V2_PATH_PARTS_MAX {
        let cause = format!(
            "more than {} parts in the key",
            limits::V2_PATH_PARTS_MAX - 1
        );
        return Err(request_error(Code::InvalidForm, &cause));
    }
    let (dir, recursive) = (params.dir, params.recursive);
    let is_conditional = params.expected != Condition::default();
    let kind = match *method {
        Method::GET if params.wait => {
            return Ok(KeyOperation::Wait {
                recursive,
                stream: params.stream,
                since: params.since,
            });
        }
        Method::PUT => match params.exists {
            Some(false) => WriteKind::Create { dir },
            Some(true) if !is_conditional => WriteKind::Update,
            None if !is_conditional => WriteKind::Set { dir },
            Some(true) | None => WriteKind::CompareAndSwap(params.expected),
        },
        Method::POST => WriteKind::CreateInOrder { dir },
        Method::DELETE if is_conditional => WriteKind::CompareAndDelete(params.expected),
        Method::DELETE => WriteKind::Delete {
            dir: dir || recursive,
            recursive,
        },
        _ => {
            return Ok(KeyOperation::Read {
                recursive,
                quorum: params.quorum,
            });
        }
    };
    Ok(KeyOperation::Write {
        write: Write {
            path,
            value: params.value,
            expiration: params.ttl.and_then(|ttl| expiration_time(ttl, now)),
            refresh: params.refresh && *method == Method::PUT && params.exists != Some(false),
            kind,
        },
        with_nodes: params.with_nodes,
    })
}

/// Returns the expiration time for a TTL in seconds. Returns `None` beyond the year 2262, the last
/// one that a node can store, so that the node does not expire.
fn expiration_time(ttl: u64, now: i64) -> Option<i64> {
    now.checked_add(i64::try_from(ttl).ok()?.checked_mul(NANOS_PER_SECOND)?)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use http::header::CONTENT_TYPE;

    use super::*;
    use crate::api::{ApiLimits, shares::ClientShare};

    #[tokio::test]
    async fn a_waiting_write_counts_for_its_connection() {
        let (events, _queue) = tokio::sync::mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        let (services, memory) = (GrpcServices::new(handle.clone()), handle.client_memory());
        let form = format!("value={}", "v".repeat(1 << 20));
        let request = Incoming::put("/v2/keys/a")
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(Body::new(Full::new(Bytes::from(form))))
            .unwrap();
        let share = ClientShare::with_account(Some(memory.open_account()));
        let mut write = Box::pin(share.during(execute(&services, b"/a", request)));
        assert!(write.as_mut().now_or_never().is_none());
        assert_eq!(memory.bytes(), 1 << 20);
        drop(write);
        assert_eq!(memory.bytes(), 0);
    }
}
