//! Plain HTTP endpoints of a gRPC proxy, on the same paths as in etcd.

use fated_core::kernel::{Credentials, Request as Question};
use http::{Request, StatusCode};
use serde_json::json;

use super::{Page, TEXT, endpoints, page};
use crate::api::{Handle, metrics, upstream::UpstreamMembers};

/// Serves a request to a proxy. Returns `None` for paths that members and proxies serve alike.
pub(super) async fn respond(
    handle: &Handle,
    behind: &dyn UpstreamMembers,
    request: Request<()>,
) -> Option<Page> {
    match request.uri().path() {
        "/metrics" => Some(match behind.metrics().await {
            Ok(text) => page(StatusCode::OK, metrics::CONTENT_TYPE, text),
            Err(reason) => {
                let text = format!("cannot fetch metrics from any member: {reason}\n");
                page(StatusCode::INTERNAL_SERVER_ERROR, TEXT, text)
            }
        }),
        "/proxy/metrics" => Some(endpoints::metrics(handle, request.headers()).await),
        "/health" | "/proxy/health" => Some(match endpoints::reject_unless_get(&request) {
            Some(rejection) => rejection,
            None => health(handle).await,
        }),
        _ => None,
    }
}

async fn health(handle: &Handle) -> Page {
    let limit = handle.limits().health_timeout;
    let call = handle.call(Credentials::MEMBER, Question::Health);
    let reason = match tokio::time::timeout(limit, call).await {
        Ok(Ok(_)) => {
            let body = r#"{"health":"true","reason":""}"#;
            return page(StatusCode::OK, TEXT, body.to_owned());
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => "context deadline exceeded".to_owned(),
    };
    let reason = json!(format!("GET ERROR:{reason}"));
    let body = format!("{{\"health\":\"false\",\"reason\":{reason}}}\n");
    page(StatusCode::SERVICE_UNAVAILABLE, TEXT, body)
}
