//! Routes plain HTTP requests to their handlers, after the checks that apply to all of them.

use http::{Method, Request, Response, StatusCode, Uri};
use tokio::sync::watch;
use tonic::body::Body;

use super::{
    Page, TEXT, access, endpoints, gateway, health, level, page, proxied, redirect, ui, v2,
    websocket,
};
use crate::api::{Handle, grpc::Services};

/// Path prefix of the gateway in etcd 3.3.
const BETA: &str = "/v3beta/";

/// Serves a request that is not gRPC. The host is checked only without TLS, because an attacker's
/// host name has no valid certificate for this server.
pub async fn answer(
    services: Services,
    mut request: Request<Body>,
    is_secure: bool,
    stop: watch::Receiver<bool>,
) -> Response<Body> {
    if !is_secure && let Some(refusal) = access::refusal(services.handle().limits(), &request) {
        return whole(refusal);
    }
    let welcome = access::welcome(services.handle().limits(), request.headers());
    if let Some(below) = request.uri().path().strip_prefix(BETA) {
        *request.uri_mut() = v3_uri(below, request.uri());
    }
    let mut response = match *request.method() {
        Method::OPTIONS => Response::new(Body::empty()),
        _ => mounted(services, request, stop).await,
    };
    if let Some(origin) = welcome {
        access::tell(origin, response.headers_mut());
    }
    response
}

async fn mounted(
    services: Services,
    request: Request<Body>,
    stop: watch::Receiver<bool>,
) -> Response<Body> {
    if let Some(members) = services.handle().behind()
        && let Some(page) = proxied::answer(services.handle(), &**members, outline(&request)).await
    {
        return whole(page);
    }
    let path = request.uri().path();
    let gateway = services.handle().limits().gateway;
    if let Some(elsewhere) = redirect::of(&request, if gateway { &["/v3"] } else { &[] }) {
        return whole(elsewhere);
    }
    match path {
        "/version" => whole(endpoints::version(services.handle(), &bare(request)).await),
        "/debug/vars" => whole(endpoints::variables(services.handle(), &bare(request)).await),
        "/config/local/log" => whole(level::answer(services.handle(), request).await),
        _ if services.handle().limits().ui && ui::is_asked(path) => {
            whole(ui::answer(services.handle(), &bare(request)).await)
        }
        _ if gateway && path.starts_with("/v3/") => match websocket::is_asked(request.headers()) {
            true => websocket::upgrade(services, request, stop),
            false => gateway::answer(services, request).await,
        },
        _ if services.handle().limits().v2 && path.starts_with("/v2/") => {
            v2::answer(services, request).await
        }
        _ => metrics(services.handle(), request).await,
    }
}

/// Drops the body of a request.
fn bare(request: Request<Body>) -> Request<()> {
    request.map(drop)
}

/// Copies the method, the URI and the headers of a request.
fn outline<B>(request: &Request<B>) -> Request<()> {
    let mut outline = Request::new(());
    *outline.method_mut() = request.method().clone();
    *outline.uri_mut() = request.uri().clone();
    *outline.headers_mut() = request.headers().clone();
    outline
}

/// Serves the paths that are also available on the metrics URLs.
pub async fn metrics(handle: &Handle, request: Request<Body>) -> Response<Body> {
    let request = bare(request);
    if let Some(members) = handle.behind()
        && let Some(page) = proxied::answer(handle, &**members, outline(&request)).await
    {
        return whole(page);
    }
    if let Some(elsewhere) = redirect::of(&request, &[]) {
        return whole(elsewhere);
    }
    whole(match request.uri().path() {
        "/metrics" => endpoints::metrics(handle, request.headers()).await,
        _ => {
            let health = health::answer(handle, &request).await;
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

fn v3_uri(below: &str, uri: &Uri) -> Uri {
    let mut path = format!("/v3/{below}");
    if let Some(query) = uri.query() {
        path.push('?');
        path.push_str(query);
    }
    // It was part of a valid URI before, so this cannot fail.
    Uri::try_from(path).unwrap_or_default()
}

fn whole(page: Page) -> Response<Body> {
    page.map(Body::new)
}
