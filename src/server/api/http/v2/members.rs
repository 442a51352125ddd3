//! `/v2/members` and `/v2/machines`: lists and changes the members.

use fated_core::kernel::{ApiError, Credentials, Request, Response};
use fated_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use fated_v2::Code;
use http::{HeaderMap, Method, Request as Incoming, StatusCode, header, request::Parts};
use serde_json::Value;
use tonic::body::Body;

use super::{
    ExchangeError, TEXT, add_cluster_header, auth, health,
    json::{self, Object},
    json_page, message, page, reject_method, to_v2_error, with_nosniff,
};
use crate::api::{Handle, bodies, grpc::GrpcServices, http::Page};

const METHODS: [Method; 4] = [Method::GET, Method::POST, Method::DELETE, Method::PUT];
/// Maximum size of a request in bytes. A request contains a few URLs.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Serves `/v2/machines`: the client URLs of all members.
pub(super) async fn machines(services: &GrpcServices, request: &Parts) -> Page {
    if let Some(rejection) = reject_method(&[Method::GET, Method::HEAD], &request.method) {
        return rejection;
    }
    let list = |credentials| members(services.handle(), credentials);
    let members = match auth::with_credentials(services, request, list).await {
        Ok(members) => members,
        Err(failure) => return error_page(failure),
    };
    let urls = members.into_iter().flat_map(|member| member.client_ur_ls);
    let mut urls: Vec<String> = urls.collect();
    urls.sort();
    with_nosniff(page(StatusCode::OK, TEXT, urls.join(", ")))
}

/// Serves a path below `/v2/members`.
pub(super) async fn respond(
    services: &GrpcServices,
    suffix: &[u8],
    request: Incoming<Body>,
) -> Page {
    if let Some(rejection) = reject_method(&METHODS, request.method()) {
        return rejection;
    }
    let (parts, body) = request.into_parts();
    let mut response = execute(services, suffix, &parts, body).await;
    add_cluster_header(services.handle(), &mut response).await;
    response
}

async fn execute(services: &GrpcServices, suffix: &[u8], parts: &Parts, body: Body) -> Page {
    let name = String::from_utf8_lossy(suffix.strip_prefix(b"/").unwrap_or(suffix)).into_owned();
    match parts.method {
        Method::GET => return get_members(services, parts, &name).await,
        Method::POST => {
            let urls = match urls(&parts.headers, body).await {
                Ok(urls) => urls,
                Err(rejection) => return rejection,
            };
            let add = Request::MemberAdd(MemberAddRequest {
                peer_ur_ls: urls,
                is_learner: false,
            });
            return match call(services, parts, &add).await {
                Ok(Response::MemberAdd(added)) => {
                    let mut line = member_json(&added.member.unwrap_or_default());
                    line.push(b'\n');
                    json_page(StatusCode::CREATED, line.into())
                }
                Ok(_) => error_page(ExchangeError::Store(ApiError::UnknownMethod)),
                Err(failure) => error_page(failure),
            };
        }
        _ if name.is_empty() => {
            let text = "Method Not Allowed\n".to_owned();
            return page(StatusCode::METHOD_NOT_ALLOWED, TEXT, text);
        }
        _ => {}
    }
    let missing = |name: &str| message(StatusCode::NOT_FOUND, &format!("No such member: {name}"));
    let Ok(id) = u64::from_str_radix(&name, 16) else {
        return missing(&name);
    };
    let change = match parts.method {
        Method::DELETE => Request::MemberRemove(MemberRemoveRequest { id }),
        _ => match urls(&parts.headers, body).await {
            Ok(peer_ur_ls) => Request::MemberUpdate(MemberUpdateRequest { id, peer_ur_ls }),
            Err(rejection) => return rejection,
        },
    };
    match call(services, parts, &change).await {
        Ok(_) => {
            let mut done = page(StatusCode::NO_CONTENT, TEXT, String::new());
            done.headers_mut().remove(header::CONTENT_TYPE);
            done
        }
        Err(ExchangeError::Store(ApiError::MemberNotFound)) => missing(&format!("{id:x}")),
        Err(failure) => error_page(failure),
    }
}

/// Sends a change to the core with the credentials of an HTTP request.
async fn call(
    services: &GrpcServices,
    parts: &Parts,
    change: &Request,
) -> Result<Response, ExchangeError> {
    let attempt = |credentials| {
        let result = services.handle().call(credentials, change.clone());
        async move { result.await.map_err(ExchangeError::Store) }
    };
    auth::with_credentials(services, parts, attempt).await
}

async fn get_members(services: &GrpcServices, parts: &Parts, name: &str) -> Page {
    let handle = services.handle();
    let list = |credentials| members(handle, credentials);
    let members = match auth::with_credentials(services, parts, list).await {
        Ok(members) => members,
        Err(failure) => return error_page(failure),
    };
    let mut line = match name {
        "" => {
            let mut object = Object::new();
            object.raw("members", &json::list(members.iter().map(member_json)));
            object.end()
        }
        "leader" => {
            let leader = health::status(handle)
                .await
                .map_or(0, |status| status.leader);
            let Some(leader) = members.iter().find(|member| member.id == leader) else {
                return message(StatusCode::SERVICE_UNAVAILABLE, "During election");
            };
            member_json(leader)
        }
        _ => return message(StatusCode::NOT_FOUND, "Not found"),
    };
    line.push(b'\n');
    json_page(StatusCode::OK, line.into())
}

/// Returns the members as known to this member.
pub(super) async fn members(
    handle: &Handle,
    credentials: Credentials,
) -> Result<Vec<Member>, ExchangeError> {
    let request = Request::MemberList(MemberListRequest::default());
    match handle.call(credentials, request).await {
        Ok(Response::MemberList(list)) => Ok(list.members),
        Ok(_) => Err(ExchangeError::Store(ApiError::UnknownMethod)),
        Err(error) => Err(ExchangeError::Store(error)),
    }
}

fn member_json(member: &Member) -> Vec<u8> {
    let texts = |texts: &[String]| {
        json::list(texts.iter().map(|url| {
            let mut quoted = Vec::new();
            json::text(url.as_bytes(), &mut quoted);
            quoted
        }))
    };
    let mut object = Object::new();
    object.text("id", format!("{:x}", member.id).as_bytes());
    object.text("name", member.name.as_bytes());
    object.raw("peerURLs", &texts(&member.peer_ur_ls));
    object.raw("clientURLs", &texts(&member.client_ur_ls));
    object.end()
}

/// Returns the peer URLs in a request body.
async fn urls(headers: &HeaderMap, body: Body) -> Result<Vec<String>, Page> {
    let kind = headers
        .get(header::CONTENT_TYPE)
        .map(|kind| kind.as_bytes());
    let kind = String::from_utf8_lossy(kind.unwrap_or_default()).into_owned();
    let kind = match kind.split_once(';') {
        Some((kind, _)) => kind.trim().to_lowercase(),
        None => kind,
    };
    if kind != super::JSON {
        let text = format!("Bad Content-Type {kind}, accept application/json");
        return Err(message(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text));
    }
    let bad = |text: &str| message(StatusCode::BAD_REQUEST, text);
    let body = bodies::collect(body, BODY_BYTES_MAX).await;
    let body = body.map_err(|error| bad(&error.to_string()))?;
    let provided: Value = serde_json::from_slice(&body).map_err(|error| bad(&error.to_string()))?;
    let urls = provided.get("peerURLs").and_then(Value::as_array);
    let urls = urls.map(|urls| urls.iter().filter_map(Value::as_str).map(str::to_owned));
    let urls: Vec<String> = urls.into_iter().flatten().collect();
    match urls.is_empty() {
        true => Err(bad("no valid URLs given")),
        false => Ok(urls),
    }
}

fn error_page(failure: ExchangeError) -> Page {
    match failure {
        ExchangeError::Store(ApiError::MemberExist) => {
            message(StatusCode::CONFLICT, "membership: ID exists")
        }
        ExchangeError::Store(ApiError::PeerUrlExist) => {
            message(StatusCode::CONFLICT, "membership: peerURL exists")
        }
        ExchangeError::Store(ApiError::MemberBadUrls) => {
            message(StatusCode::BAD_REQUEST, ApiError::MemberBadUrls.text())
        }
        failure => match to_v2_error(failure).code {
            Code::Unauthorized => message(StatusCode::UNAUTHORIZED, "Insufficient credentials"),
            _ => message(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error"),
        },
    }
}
