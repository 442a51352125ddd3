//! `/v2/keys`: parses requests for keys and returns their responses.

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, limits};
use fated_proto::fated::v2::event::Action;
use fated_v2::{Code, Condition, Error, Kind, Path, Reading, Write};
use http::{Method, Request as Incoming, Response, StatusCode};
use http_body_util::Full;
use tonic::body::Body;

use super::{
    Failure, add_cluster_header, add_index_headers, form::Form, json, json_page, now, refusal,
    reject_method, run, stats::Counted, told, waits, who, writes,
};
use crate::api::{Handle, grpc::Services};

const METHODS: [Method; 5] = [
    Method::HEAD,
    Method::GET,
    Method::PUT,
    Method::POST,
    Method::DELETE,
];
const NANOS: i64 = 1_000_000_000;

/// Operation of a request.
enum Ask {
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
pub(super) async fn answer(
    services: Services,
    key: &[u8],
    request: Incoming<Body>,
) -> Response<Body> {
    if let Some(refused) = reject_method(&METHODS, request.method()) {
        return refused.map(Body::new);
    }
    let limit = services.handle().limits().health_timeout;
    let answer = tokio::time::timeout(limit, answered(&services, key, request)).await;
    let answer = answer.unwrap_or(Err(Failure::Store(ApiError::Timeout)));
    let mut response = answer.unwrap_or_else(|failure| refusal(&told(failure)).map(Body::new));
    add_cluster_header(services.handle(), &mut response).await;
    response
}

async fn answered(
    services: &Services,
    key: &[u8],
    request: Incoming<Body>,
) -> Result<Response<Body>, Failure> {
    let handle = services.handle();
    let (parts, body) = request.into_parts();
    let query = parts.uri.query().unwrap_or_default();
    let form = Form::read(&parts.method, &parts.headers, query, body).await;
    let ask = form.map_err(|reason| refused(Code::InvalidForm, &reason));
    let path = Path::clean(key);
    let ask = ask.and_then(|form| parse_operation(&parts.method, path.clone(), &form));
    let ask = ask.map_err(Failure::Tree)?;
    let credentials = who::asks(services, &parts).await?;
    let page = match ask {
        Ask::Read { recursive, quorum } => {
            let mut reading = Reading::new(path, recursive, quorum, now());
            let found = run(handle, &credentials, &mut reading).await;
            handle.v2().counts.on(Counted::Get, found.is_ok());
            let found = found?;
            let mut page = json_page(StatusCode::OK, json::found(&found.listed));
            add_index_headers(handle, found.index, &mut page).await;
            page
        }
        Ask::Wait {
            recursive,
            stream,
            since,
        } => return waits::answer(handle, credentials, (path, recursive, since), stream).await,
        Ask::Write { write, with_nodes } => {
            write_and_respond(handle, &credentials, write, with_nodes).await?
        }
    };
    Ok(page.map(Body::new))
}

async fn write_and_respond(
    handle: &Handle,
    credentials: &Credentials,
    write: Write,
    with_nodes: bool,
) -> Result<Response<Full<Bytes>>, Failure> {
    let memory = handle.v2();
    let counted = Counted::of(&write.kind);
    let written = writes::write(handle, credentials, write).await;
    memory.counts.on(counted, written.is_ok());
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

fn refused(code: Code, cause: &str) -> Error {
    Error::of_request(code, cause.to_owned())
}

/// Parsed fields of a request.
struct Said {
    recursive: bool,
    wait: bool,
    dir: bool,
    quorum: bool,
    stream: bool,
    with_nodes: bool,
    since: u64,
    believed: Condition,
    ttl: Option<u64>,
    exists: Option<bool>,
    refresh: bool,
    value: Bytes,
}

impl Said {
    /// Parses the fields in etcd's order, so that a request with two errors gets the same error as
    /// from etcd.
    fn read(method: &Method, form: &Form) -> Result<Self, Error> {
        let number = |name: &str, code| {
            let wrong = |()| refused(code, &format!("invalid value for \"{name}\""));
            form.number(name).map_err(wrong)
        };
        let truth = |name: &str| {
            let wrong = |()| refused(Code::InvalidField, &format!("invalid value for \"{name}\""));
            form.truth(name)
                .map_err(wrong)
                .map(|given| given == Some(true))
        };
        let bare = |name: &str| {
            let wrong = |()| refused(Code::InvalidField, &format!("invalid value for {name}"));
            form.truth(name).map_err(wrong)
        };
        let index = number("prevIndex", Code::IndexNotANumber)?;
        let since = number("waitIndex", Code::IndexNotANumber)?;
        let recursive = truth("recursive")?;
        // Only validated, because results are always sorted.
        truth("sorted")?;
        let wait = truth("wait")?;
        let dir = truth("dir")?;
        let quorum = truth("quorum")?;
        let stream = truth("stream")?;
        if wait && *method != Method::GET {
            let cause = "\"wait\" can only be used with GET requests";
            return Err(refused(Code::InvalidField, cause));
        }
        let believed = form.value("prevValue");
        if form.first("prevValue").is_some() && believed.is_empty() {
            let cause = "\"prevValue\" cannot be empty";
            return Err(refused(Code::PrevValueRequired, cause));
        }
        let with_nodes = !truth("noValueOnSuccess")?;
        let ttl = match form.first("ttl") {
            None | Some(b"") => None,
            Some(_) => Some(number("ttl", Code::TtlNotANumber)?),
        };
        let exists = bare("prevExist")?;
        let refresh = bare("refresh")? == Some(true);
        let value = form.value("value");
        if refresh && !value.is_empty() {
            return Err(refused(
                Code::RefreshValue,
                "A value was provided on a refresh",
            ));
        }
        if refresh && ttl.is_none() {
            return Err(refused(Code::RefreshTtlRequired, "No TTL value set"));
        }
        Ok(Self {
            recursive,
            wait,
            dir,
            quorum,
            stream,
            with_nodes,
            since,
            believed: Condition {
                value: believed,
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
fn parse_operation(method: &Method, path: Path, form: &Form) -> Result<Ask, Error> {
    let said = Said::read(method, form)?;
    if path.parts() >= limits::V2_PATH_PARTS_MAX {
        let cause = format!(
            "more than {} parts in the key",
            limits::V2_PATH_PARTS_MAX - 1
        );
        return Err(refused(Code::InvalidForm, &cause));
    }
    let (dir, recursive) = (said.dir, said.recursive);
    let is_conditional = said.believed != Condition::default();
    let kind = match *method {
        Method::GET if said.wait => {
            return Ok(Ask::Wait {
                recursive,
                stream: said.stream,
                since: said.since,
            });
        }
        Method::PUT => match said.exists {
            Some(false) => Kind::Create { dir },
            Some(true) if !is_conditional => Kind::Update,
            None if !is_conditional => Kind::Set { dir },
            Some(true) | None => Kind::CompareAndSwap(said.believed),
        },
        Method::POST => Kind::CreateInOrder { dir },
        Method::DELETE if is_conditional => Kind::CompareAndDelete(said.believed),
        Method::DELETE => Kind::Delete {
            dir: dir || recursive,
            recursive,
        },
        _ => {
            return Ok(Ask::Read {
                recursive,
                quorum: said.quorum,
            });
        }
    };
    Ok(Ask::Write {
        write: Write {
            path,
            value: said.value,
            expiration: said.ttl.and_then(|ttl| ends_at(ttl, now())),
            refresh: said.refresh && *method == Method::PUT && said.exists != Some(false),
            kind,
        },
        with_nodes: said.with_nodes,
    })
}

/// Returns the expiration time for a TTL in seconds. As in Go, overflow wraps around and 0 means no
/// expiration.
fn ends_at(ttl: u64, now: i64) -> Option<i64> {
    let time = now.wrapping_add(ttl.cast_signed().wrapping_mul(NANOS));
    (time != 0).then_some(time)
}
