//! Routes plain HTTP requests to their handlers, after the checks that apply to all of them.

use http::{Method, Request, Response, StatusCode, Uri};
use tokio::sync::watch;
use tonic::body::Body;

use super::{
    Page, TEXT, access, endpoints, gateway, health, level, page, proxy, recent, redirect, ui, v2,
    websocket,
};
use crate::api::{Handle, grpc::GrpcServices};

/// Path prefix of the gateway in etcd 3.3.
const BETA: &str = "/v3beta/";

/// Serves a request that is not gRPC. The host is checked only without TLS, because an attacker's
/// host name has no valid certificate for this server.
pub async fn respond(
    services: GrpcServices,
    mut request: Request<Body>,
    is_secure: bool,
    stop: watch::Receiver<bool>,
) -> Response<Body> {
    if !is_secure && let Some(refusal) = access::reject_host(services.handle().limits(), &request) {
        return into_response(refusal);
    }
    let allowed_origin = access::allowed_origin(services.handle().limits(), request.headers());
    if let Some(suffix) = request.uri().path().strip_prefix(BETA) {
        *request.uri_mut() = v3_uri(suffix, request.uri());
    }
    let mut response = match *request.method() {
        Method::OPTIONS => Response::new(Body::empty()),
        _ => route(services, request, stop).await,
    };
    if let Some(origin) = allowed_origin {
        access::add_cors_headers(origin, response.headers_mut());
    }
    response
}

async fn route(
    services: GrpcServices,
    request: Request<Body>,
    stop: watch::Receiver<bool>,
) -> Response<Body> {
    if let Some(members) = services.handle().upstream()
        && let Some(page) =
            proxy::respond(services.handle(), &**members, clone_head(&request)).await
    {
        return into_response(page);
    }
    let path = request.uri().path();
    let gateway = services.handle().limits().gateway;
    if let Some(redirection) =
        redirect::to_canonical(&request, if gateway { &["/v3"] } else { &[] })
    {
        return into_response(redirection);
    }
    match path {
        "/version" => {
            into_response(endpoints::version(services.handle(), &without_body(request)).await)
        }
        "/debug/vars" => {
            into_response(endpoints::variables(services.handle(), &without_body(request)).await)
        }
        "/debug/slow-calls" => {
            into_response(recent::slow_calls(services.handle(), &without_body(request)).await)
        }
        "/debug/history" if services.handle().limits().ui => {
            into_response(recent::history(services.handle(), &without_body(request)).await)
        }
        "/config/local/log" => into_response(level::respond(services.handle(), request).await),
        _ if services.handle().limits().ui && ui::is_ui_path(path) => {
            into_response(ui::respond(services.handle(), &without_body(request)).await)
        }
        _ if gateway && path.starts_with("/v3/") => {
            match websocket::is_upgrade(request.headers()) {
                true => websocket::upgrade(services, request, stop),
                false => gateway::respond(services, request).await,
            }
        }
        _ if services.handle().limits().v2 && path.starts_with("/v2/") => {
            v2::respond(services, request).await
        }
        _ => metrics(services.handle(), request).await,
    }
}

/// Drops the body of a request.
fn without_body(request: Request<Body>) -> Request<()> {
    request.map(drop)
}

/// Copies the method, the URI and the headers of a request.
fn clone_head<B>(request: &Request<B>) -> Request<()> {
    let mut clone_head = Request::new(());
    *clone_head.method_mut() = request.method().clone();
    *clone_head.uri_mut() = request.uri().clone();
    *clone_head.headers_mut() = request.headers().clone();
    clone_head
}

/// Serves the paths that are also available on the metrics URLs.
pub async fn metrics(handle: &Handle, request: Request<Body>) -> Response<Body> {
    let request = without_body(request);
    if let Some(members) = handle.upstream()
        && let Some(page) = proxy::respond(handle, &**members, clone_head(&request)).await
    {
        return into_response(page);
    }
    if let Some(redirection) = redirect::to_canonical(&request, &[]) {
        return into_response(redirection);
    }
    into_response(match request.uri().path() {
        "/metrics" => endpoints::metrics(handle, request.headers()).await,
        _ => {
            let health = health::respond(handle, &request).await;
            health.unwrap_or_else(not_found)
        }
    })
}

/// Returns the page for an unknown path.
pub fn not_found() -> Page {
    page(
        StatusCode::NOT_FOUND,
        TEXT,
        "404 page not found\n".to_owned(),
    )
}

fn v3_uri(suffix: &str, uri: &Uri) -> Uri {
    let mut path = format!("/v3/{suffix}");
    if let Some(query) = uri.query() {
        path.push('?');
        path.push_str(query);
    }
    // It was part of a valid URI before, so this cannot fail.
    Uri::try_from(path).unwrap_or_default()
}

fn into_response(page: Page) -> Response<Body> {
    page.map(Body::new)
}
