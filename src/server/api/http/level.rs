//! `/config/local/log`: changes the log level at runtime, as in etcd 3.4.
//!
//! Any client with access to plain HTTP may use it, subject to the host check. This is harmless:
//! lines above the rate limit are dropped, and values are never logged.

use bytes::Bytes;
use fated_core::kernel::effect::LogLevel;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use serde_json::{Value, json};

use super::{Page, page, reject_method};
use crate::api::{Handle, bodies};

/// Maximum size of a request in bytes. A request contains a single word.
const BODY_BYTES_MAX: usize = 4096;

/// Sets the level given by a `PUT` of `{"Level":"DEBUG"}`.
pub async fn respond<B>(handle: &Handle, incoming: Request<B>) -> Page
where
    B: hyper::body::Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    if let Some(rejection) = reject_method(&[Method::PUT], incoming.method()) {
        return rejection;
    }
    let Ok(body) = bodies::collect(incoming.into_body(), BODY_BYTES_MAX).await else {
        return bad_request("Invalid json body");
    };
    let Some(level_name) = level_name(&body) else {
        return bad_request("Invalid json body");
    };
    let Some(level) = level(&level_name) else {
        return bad_request(&format!("Invalid log level {level_name}"));
    };
    handle.set_log_level(level);
    let mut done = Response::new(Full::new(Bytes::new()));
    *done.status_mut() = StatusCode::NO_CONTENT;
    done
}

/// Returns the level named in the first JSON value. As in Go, the case of the field name is
/// ignored, a missing field is empty, and bytes after the value are ignored.
fn level_name(body: &[u8]) -> Option<String> {
    let mut values = serde_json::Deserializer::from_slice(body).into_iter::<Value>();
    let fields = match values.next()?.ok()? {
        Value::Object(fields) => fields,
        Value::Null => return Some(String::new()),
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => return None,
    };
    let mut level_name = String::new();
    for (name, value) in fields {
        if name.eq_ignore_ascii_case("level") && !value.is_null() {
            value.as_str()?.clone_into(&mut level_name);
        }
    }
    Some(level_name)
}

/// Parses the level names of etcd 3.4 and of `--log-level`.
fn level(level_name: &str) -> Option<LogLevel> {
    Some(match level_name.to_uppercase().as_str() {
        "CRITICAL" | "C" | "ERROR" | "0" | "E" | "DPANIC" | "PANIC" | "FATAL" => LogLevel::Error,
        "WARNING" | "1" | "W" | "WARN" => LogLevel::Warn,
        "NOTICE" | "2" | "N" | "INFO" | "3" | "I" => LogLevel::Info,
        "DEBUG" | "4" | "D" | "TRACE" | "5" | "T" => LogLevel::Debug,
        _ => return None,
    })
}

fn bad_request(reason: &str) -> Page {
    let body = json!({ "message": reason }).to_string();
    page(StatusCode::BAD_REQUEST, "application/json", body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_levels_are_parsed_as_in_go() {
        let cases: [(&str, Option<&str>); 10] = [
            (r#"{"Level":"DEBUG"}"#, Some("DEBUG")),
            (r#"{"level":"info","other":1} and more"#, Some("info")),
            (r#"{"Level":null}"#, Some("")),
            ("{}", Some("")),
            ("null", Some("")),
            (r#"{"Level":4}"#, None),
            (r#""DEBUG""#, None),
            (r#"{"Level":"DEBUG""#, None),
            ("", None),
            ("DEBUG", None),
        ];
        for (body, expected) in cases {
            assert_eq!(level_name(body.as_bytes()).as_deref(), expected, "{body}");
        }
        assert_eq!(level("debug"), Some(LogLevel::Debug));
        assert_eq!(level("Warning"), Some(LogLevel::Warn));
        assert_eq!(level(""), None);
        assert_eq!(level("VERBOSE"), None);
    }
}
