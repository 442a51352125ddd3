//! Plain HTTP on the client port: all requests that are not gRPC.
//!
//! `router` selects the handler for a path. The other modules contain the handlers.

pub(crate) mod access;
pub(crate) mod endpoints;
pub(crate) mod gateway;
mod gzip;
pub(crate) mod health;
pub(crate) mod json;
pub(crate) mod level;
pub(crate) mod paths;
pub(crate) mod peer;
mod proxy;
pub(crate) mod recent;
pub(crate) mod redirect;
pub(crate) mod router;
mod ui;
pub(crate) mod v2;
pub(crate) mod websocket;

use bytes::Bytes;
use http::{Method, Response, StatusCode, header};
use http_body_util::Full;

/// Response with a complete body.
pub type Page = Response<Full<Bytes>>;

/// Content type of plain text, as sent by Go.
pub const TEXT: &str = "text/plain; charset=utf-8";

/// Creates a response from a status code, a content type and a body.
pub fn page(code: StatusCode, kind: &'static str, body: String) -> Page {
    let mut page = Response::new(Full::new(Bytes::from(body)));
    *page.status_mut() = code;
    let kind = header::HeaderValue::from_static(kind);
    page.headers_mut().insert(header::CONTENT_TYPE, kind);
    page
}

/// Adds the header that stops browsers from guessing the content type.
fn with_nosniff(mut page: Page) -> Page {
    let value = header::HeaderValue::from_static("nosniff");
    page.headers_mut()
        .insert(header::X_CONTENT_TYPE_OPTIONS, value);
    page
}

/// Returns an error page unless the method is one of those allowed.
fn reject_method(allowed: &[Method], method: &Method) -> Option<Page> {
    if allowed.contains(method) {
        return None;
    }
    let text = "Method Not Allowed\n".to_owned();
    let mut rejection = page(StatusCode::METHOD_NOT_ALLOWED, TEXT, text);
    let names: Vec<&str> = allowed.iter().map(Method::as_str).collect();
    let names = names.join(",").parse().expect("method names are ASCII");
    rejection.headers_mut().insert(header::ALLOW, names);
    Some(with_nosniff(rejection))
}
