//! Plain HTTP on the client port: all requests that are not gRPC.
//!
//! `router` selects the handler for a path. The other modules contain the handlers.

pub(crate) mod access;
pub(crate) mod endpoints;
pub(crate) mod gateway;
pub(crate) mod health;
pub(crate) mod json;
pub(crate) mod level;
mod packed;
pub(crate) mod paths;
mod proxied;
pub(crate) mod redirect;
pub(crate) mod router;
mod ui;
pub(crate) mod v2;
pub(crate) mod websocket;

use bytes::Bytes;
use http::{Response, StatusCode, header};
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
