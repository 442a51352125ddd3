//! Changes the log level of a running member.

use http::{Method, StatusCode};

use super::gateway::{address_of, fetch, request};
use crate::support::{Server, TIMEOUT};

const PATH: &str = "/config/local/log";

async fn put(endpoint: &str, body: &str) -> (StatusCode, String) {
    let query = request(Method::PUT, PATH, body);
    let (status, _, text) = fetch(address_of(endpoint), query).await;
    (status, text)
}

/// Goal: the endpoint works as in etcd 3.4. Requests are logged with DEBUG but not with INFO, and
/// with ERROR not even the shutdown. Invalid requests change nothing.
#[tokio::test]
async fn the_level_of_the_log_can_be_changed() {
    // A slow request would be logged as a warning, also with INFO.
    let mut server = Server::single(&["--warning-unary-request-duration=1h"]);
    let endpoint = server.endpoint();
    let done = (StatusCode::NO_CONTENT, String::new());
    let read = async |key: &str| {
        let body = format!(r#"{{"key":"{key}"}}"#);
        let query = request(Method::POST, "/v3/kv/range", &body);
        assert_eq!(fetch(address_of(&endpoint), query).await.0, StatusCode::OK);
    };
    read("YmVmb3Jl").await;
    assert_eq!(put(&endpoint, r#"{"Level":"DEBUG"}"#).await, done);
    read("d2l0aA==").await;
    let reported = server.wait_log("request stats", TIMEOUT);
    assert!(
        reported.contains(r#""level":"debug""#) && reported.contains(r#"key:\"with\""#),
        "{reported}"
    );
    for (body, reason) in [
        ("", "Invalid json body"),
        (r#"{"Level":"LOUD"}"#, "Invalid log level LOUD"),
    ] {
        let refused = format!(r#"{{"message":"{reason}"}}"#);
        assert_eq!(
            put(&endpoint, body).await,
            (StatusCode::BAD_REQUEST, refused)
        );
    }
    let query = request(Method::GET, PATH, "");
    let (status, headers, _) = fetch(address_of(&endpoint), query).await;
    assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(headers["allow"], "PUT");
    read("c3RpbGw=").await;
    server.wait_log("still", TIMEOUT);

    assert_eq!(put(&endpoint, r#"{"Level":"INFO"}"#).await, done);
    read("YWZ0ZXI=").await;
    assert_eq!(put(&endpoint, r#"{"level":"error"}"#).await, done);
    assert!(server.terminate(TIMEOUT).success());
    let log = server.log();
    assert_eq!(log.find(0, "before"), None);
    assert_eq!(log.find(0, "after"), None);
    assert_eq!(log.find(0, "closed the server"), None);
}
