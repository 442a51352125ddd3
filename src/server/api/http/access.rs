//! Checks the Host and Origin headers of plain HTTP requests.
//!
//! A web page can make a browser send requests to any address. The list of hosts protects against
//! DNS rebinding, where the name of the page's own host resolves to this address. The list of
//! origins tells browsers whose pages may read responses (CORS).

use http::{HeaderMap, HeaderValue, Request, StatusCode, header};

use super::{Page, TEXT, page, with_nosniff};
use crate::api::ApiLimits;

const ANY_HOST_OR_ORIGIN: &str = "*";
const METHODS: HeaderValue = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
const HEADERS: HeaderValue = HeaderValue::from_static("accept, content-type, authorization");

/// Returns the error page for a request whose host is not on the list.
pub fn reject_host<B>(limits: &ApiLimits, request: &Request<B>) -> Option<Page> {
    let provided = request.headers().get(header::HOST);
    let provided = match (request.uri().authority(), provided) {
        (Some(authority), _) => authority.as_str(),
        (None, Some(host)) => host.to_str().unwrap_or_default(),
        (None, None) => "",
    };
    let host = strip_port(provided);
    if allows(&limits.host_whitelist, host) {
        return None;
    }
    let text = format!(
        "\nThe request was received, but its Host header names a host unknown here.\n\n\
         Either serve clients by TLS, where every host is allowed, or allow this one:\n\
         --host-whitelist {host:?}\n\n\
         This keeps out web pages that reach this address by a name of their own \
         (\"DNS rebinding\", CVE-2018-5702).\n\n"
    );
    Some(with_nosniff(page(
        StatusCode::MISDIRECTED_REQUEST,
        TEXT,
        text,
    )))
}

/// Returns the value of `Access-Control-Allow-Origin` if the origin of the request is allowed.
pub fn allowed_origin(limits: &ApiLimits, headers: &HeaderMap) -> Option<HeaderValue> {
    if allows(&limits.cors, ANY_HOST_OR_ORIGIN) {
        return Some(HeaderValue::from_static(ANY_HOST_OR_ORIGIN));
    }
    let origin = headers.get(header::ORIGIN)?;
    let text = origin.to_str().ok()?;
    // Browsers omit the default port, and `--cors` requires a port.
    let port = if text.starts_with("https:") { 443 } else { 80 };
    let is_allowed = allows(&limits.cors, text) || allows(&limits.cors, &format!("{text}:{port}"));
    is_allowed.then(|| origin.clone())
}

/// Adds the CORS headers for an allowed origin.
pub fn add_cors_headers(origin: HeaderValue, headers: &mut HeaderMap) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, METHODS);
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HEADERS);
}

fn allows(list: &[String], name: &str) -> bool {
    list.is_empty()
        || list
            .iter()
            .any(|entry| entry == ANY_HOST_OR_ORIGIN || entry == name)
}

/// Returns the host without its port.
fn strip_port(provided: &str) -> &str {
    let end = provided.rfind(':').unwrap_or(provided.len());
    let host = &provided[..end];
    if let Some(inner) = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        return inner;
    }
    // Several colons without brackets mean an IPv6 address without a port.
    if host.contains(':') { provided } else { host }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(hosts: &[&str], cors: &[&str]) -> ApiLimits {
        let own = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
        ApiLimits {
            host_whitelist: own(hosts),
            cors: own(cors),
            ..Default::default()
        }
    }

    #[test]
    fn hosts_are_compared_without_their_port() {
        let limits = limits(&["a.example", "::1"], &["*"]);
        let rejection = |host: &str| {
            let request = Request::builder().header("host", host).body(()).unwrap();
            reject_host(&limits, &request).is_some()
        };
        for known in ["a.example", "a.example:2379", "[::1]:2379"] {
            assert!(!rejection(known), "{known}");
        }
        for unknown in ["b.example", "a.example.b", "[::2]:2379", "", "*"] {
            assert!(rejection(unknown), "{unknown}");
        }
        let by_authority = Request::get("http://b.example/").body(()).unwrap();
        assert!(reject_host(&limits, &by_authority).is_some());
    }

    #[test]
    fn allowed_origins_are_returned_unchanged() {
        let mut headers = HeaderMap::new();
        assert_eq!(
            allowed_origin(&limits(&[], &["*", "http://a"]), &headers).unwrap(),
            "*"
        );
        assert_eq!(allowed_origin(&limits(&[], &["http://a"]), &headers), None);
        headers.insert("origin", HeaderValue::from_static("http://a"));
        let found = allowed_origin(&limits(&[], &["http://b", "http://a"]), &headers);
        assert_eq!(found.unwrap(), "http://a");
        assert_eq!(allowed_origin(&limits(&[], &["http://b"]), &headers), None);
        for (listed, is_allowed) in [("http://a:80", true), ("http://a:443", false)] {
            let found = allowed_origin(&limits(&[], &[listed]), &headers);
            assert_eq!(found.is_some(), is_allowed, "{listed}");
        }
    }
}
