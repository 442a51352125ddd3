//! Paths with superfluous slashes, and JSON bodies in other encodings.

use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};

use super::{
    gateway::{address_of, fetch, request},
    server::Server,
};
use crate::support;

async fn fetch_path(address: &str, method: Method, path: &str) -> (StatusCode, HeaderMap, String) {
    fetch(address, request(method, path, "{}")).await
}

/// Goal: a path that was appended to a base URL with a trailing slash is redirected as in etcd,
/// with the same method and query. The port for metrics does the same.
#[tokio::test]
async fn odd_paths_are_redirected() {
    let metrics = format!("127.0.0.1:{}", support::ports::free_port());
    let own = support::Server::single(&[&format!("--listen-metrics-urls=http://{metrics}")]);
    let endpoint = own.endpoint();
    let client = address_of(&endpoint);
    for (address, method, path, location) in [
        (client, Method::GET, "//health", "/health"),
        (
            client,
            Method::GET,
            "//health?serializable=true",
            "/health?serializable=true",
        ),
        (client, Method::GET, "/./version", "/version"),
        (client, Method::POST, "//v3/kv/put", "/v3/kv/put"),
        (client, Method::POST, "/v3//kv/put", "/v3/kv/put"),
        (client, Method::GET, "/v3", "/v3/"),
        (client, Method::GET, "//nothing/", "/nothing/"),
        (&metrics, Method::GET, "//metrics", "/metrics"),
        (&metrics, Method::GET, "/a/../health", "/health"),
    ] {
        let (status, headers, text) = fetch_path(address, method.clone(), path).await;
        assert_eq!(status, StatusCode::TEMPORARY_REDIRECT, "{path}: {text}");
        assert_eq!(headers["location"], location, "{path}");
        assert_eq!(text.contains(location), method == Method::GET, "{text}");
    }
    for path in ["/health/", "/version/", "/nothing"] {
        let (status, _, text) = fetch_path(client, Method::GET, path).await;
        assert_eq!(status, StatusCode::NOT_FOUND, "{path}: {text}");
    }
    let (status, _, text) = fetch_path(client, Method::POST, "/v3/kv/put/").await;
    assert_eq!(status, StatusCode::NOT_FOUND, "{text}");
}

async fn post(server: &Server, path: &str, body: Vec<u8>) -> (StatusCode, Value) {
    let mut query: Request<_> = request(Method::POST, path, "");
    *query.body_mut() = Full::new(Bytes::from(body)).boxed();
    let (status, _, text) = fetch(&server.address(), query).await;
    (status, serde_json::from_str(&text).expect("JSON"))
}

/// Goal: a valid JSON file is accepted in every form that editors and shells save it in. Method:
/// sends a transaction in each form, which writes a value and reads it.
#[tokio::test]
async fn json_is_accepted_in_any_encoding() {
    let server = Server::start_own().await;
    let text = r#"{
        "compare": [{"key": "YQ==", "target": "create", "result": "GREATER", "createRevision": -1}],
        "success": [{"request_put": {"key": "YQ==", "value": "w6k="}},
                    {"request_range": {"key": "YQ==", "limit": 5.0}},
                    {"request_delete_range": {"key": "Yg==", "note": "é"}}]
    }"#;
    let units = || text.encode_utf16();
    let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
    let lines = text.replace('\n', "\r\n");
    for (form, body) in [
        ("as it is", text.as_bytes().to_vec()),
        ("with a mark", [b"\xef\xbb\xbf", text.as_bytes()].concat()),
        ("UTF-16", [b"\xff\xfe", &little[..]].concat()),
        (
            "UTF-16, the other way round",
            [b"\xfe\xff", &big[..]].concat(),
        ),
        ("UTF-16 without a mark", little),
        ("with the line ends of Windows", lines.into_bytes()),
        (
            "with those of old Macs",
            text.replace('\n', "\r").into_bytes(),
        ),
        ("with blank lines", format!("\n\n{text}\n \n").into_bytes()),
    ] {
        let (status, reported) = post(&server, "/v3/kv/txn", body).await;
        assert_eq!(
            (status, &reported["succeeded"]),
            (StatusCode::OK, &json!(true)),
            "{form}: {reported}"
        );
        let found = &reported["responses"][1]["response_range"]["kvs"][0]["value"];
        assert_eq!(found, "w6k=", "{form}");
    }
}

/// Goal: invalid or ambiguous JSON is rejected with the line and the cause.
#[tokio::test]
async fn json_errors_contain_the_line() {
    let server = Server::start_own().await;
    let key = "looking for beginning of object key string";
    for (path, body, reported) in [
        (
            "/v3/kv/put",
            "{\"key\": \"YQ==\",\n\"value\": \"MQ==\",\n\"value\": \"Mg==\"}",
            "proto: (line 3:1): duplicate field \"value\"".to_owned(),
        ),
        (
            "/v3/kv/range",
            "{\"key\": \"YQ==\", \"range_end\": \"Yg==\", \"rangeEnd\": \"Yw==\"}",
            "proto: (line 1:38): duplicate field \"rangeEnd\"".to_owned(),
        ),
        (
            "/v3/lease/grant",
            "{\n  \"TTL\": 60,\n}",
            format!("proto: syntax error (line 3:1): invalid character '}}' {key}"),
        ),
        (
            "/v3/watch",
            "{\"create_request\": {\"key\": \"YQ==\",}}",
            format!("proto: syntax error (line 1:35): invalid character '}}' {key}"),
        ),
        (
            "/v3/lease/grant",
            "{\n  // a minute\n  \"TTL\": 60\n}",
            format!("proto: syntax error (line 2:3): invalid character '/' {key}"),
        ),
        (
            "/v3/lease/grant",
            "{\u{201c}TTL\u{201d}: 60}",
            format!("proto: syntax error (line 1:2): invalid character '\u{201c}' {key}"),
        ),
    ] {
        let (status, response) = post(&server, path, body.as_bytes().to_vec()).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{response}");
        let expected = json!({"code": 3, "error": reported, "message": reported});
        assert_eq!(response, expected);
    }
    let (_, found) = post(&server, "/v3/kv/range", br#"{"key":"YQ=="}"#.to_vec()).await;
    assert_eq!(found.get("kvs"), None, "nothing was put: {found}");
}
