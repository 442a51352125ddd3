//! Redirects paths with empty or dot segments or without a required trailing slash, as Go's HTTP
//! server does. Clients that append a path to a base URL with a trailing slash depend on it.

use http::{HeaderValue, Method, Request, StatusCode, header};

use super::{Page, page};

/// Returns a redirect if the path of the request is not in canonical form. `trees` are paths that
/// must end with a slash.
pub fn to_canonical<B>(request: &Request<B>, trees: &[&str]) -> Option<Page> {
    let (method, uri) = (request.method(), request.uri());
    let mut path = clean(uri.path());
    if trees.contains(&path.as_str()) {
        path.push('/');
    }
    if path == uri.path() || *method == Method::CONNECT {
        return None;
    }
    if let Some(query) = uri.query() {
        path.push('?');
        path.push_str(query);
    }
    let location = HeaderValue::from_str(&escape_non_ascii(&path)).ok()?;
    // This status preserves the method and the body.
    let status = StatusCode::TEMPORARY_REDIRECT;
    let body = match *method {
        Method::GET => format!(
            "<a href=\"{}\">Temporary Redirect</a>.\n\n",
            escape_html(&path)
        ),
        _ => String::new(),
    };
    let mut response = page(status, "text/html; charset=utf-8", body);
    if *method != Method::GET && *method != Method::HEAD {
        response.headers_mut().remove(header::CONTENT_TYPE);
    }
    response.headers_mut().insert(header::LOCATION, location);
    Some(response)
}

/// Removes empty, `.` and `..` segments from a path. Keeps a trailing slash.
fn clean(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut clean = format!("/{}", parts.join("/"));
    if path.ends_with('/') && !parts.is_empty() {
        clean.push('/');
    }
    clean
}

/// Replaces each byte that is not ASCII with its percent escape.
fn escape_non_ascii(text: &str) -> String {
    let escape = |byte: u8| match byte.is_ascii() {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}

fn escape_html(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    let text = text.replace('>', "&gt;").replace('"', "&#34;");
    text.replace('\'', "&#39;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_paths_are_redirected_and_others_are_not() {
        let location = |method: Method, uri: &str| {
            let request = Request::builder().method(method).uri(uri).body(()).unwrap();
            let response = to_canonical(&request, &["/v3"])?;
            assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT);
            Some(response.headers()["location"].to_str().unwrap().to_owned())
        };
        for (provided, meant) in [
            ("//health", Some("/health")),
            (
                "/health//?serializable=true&a=//b",
                Some("/health/?serializable=true&a=//b"),
            ),
            ("//v3/kv/put", Some("/v3/kv/put")),
            ("/v3//kv/./put", Some("/v3/kv/put")),
            ("/a/../../metrics", Some("/metrics")),
            ("/v3", Some("/v3/")),
            ("//é?a=€", Some("/%C3%A9?a=%E2%82%AC")),
            ("//", Some("/")),
            ("/a/..", Some("/")),
            ("/", None),
            ("/v3/", None),
            ("/health/", None),
            ("/v3/kv/put?a=//b", None),
            ("/a..b/.c", None),
        ] {
            assert_eq!(
                location(Method::POST, provided).as_deref(),
                meant,
                "{provided}"
            );
        }
        assert_eq!(location(Method::CONNECT, "//health"), None);
    }
}
