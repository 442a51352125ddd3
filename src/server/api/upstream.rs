//! Members behind a gRPC proxy, for requests that the proxy forwards unchanged.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::Full;
use tonic::{Status, body::Body};

use super::{
    Handle, bodies,
    memory::MemoryCharge,
    shares::{ClientShare, SharedResource},
    status,
};

/// Forwards requests to the members behind a proxy.
pub trait UpstreamMembers: Debug + Send + Sync {
    /// Forwards a call unchanged to a member and returns its response.
    fn forward(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;

    /// Returns the metrics page of a member.
    fn metrics(&self) -> BoxFuture<'static, Result<String, String>>;

    /// Returns a plain HTTP page of a member. The default implementation fails.
    fn page(&self, path: &'static str) -> BoxFuture<'static, Result<String, String>> {
        Box::pin(std::future::ready(Err(format!("cannot fetch {path}"))))
    }
}

/// Path prefixes of the calls that a proxy forwards unchanged: authentication, membership changes,
/// and maintenance.
const FORWARDED_PATHS: [&str; 7] = [
    "/etcdserverpb.Auth/",
    "/etcdserverpb.Maintenance/",
    "/etcdserverpb.Cluster/MemberAdd",
    "/etcdserverpb.Cluster/MemberRemove",
    "/etcdserverpb.Cluster/MemberUpdate",
    "/etcdserverpb.Cluster/MemberPromote",
    "/fated.",
];

/// Maximum size of a request body that is forwarded without decoding. Members have their own
/// limits.
pub const FORWARDED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum size of a token, or of the header fields of a call, that a proxy forwards. Headers can
/// triple in size when they are encoded again, and a member closes the connection that all clients
/// share if they exceed its limit.
pub(super) const FORWARDED_HEADER_BYTES_MAX: usize = 128 * 1024;
/// Bytes that HTTP/2 counts for a header field in addition to its name and value.
const FIELD_OVERHEAD_BYTES: usize = 32;

/// Forwards a call within the share of its connection. All clients of a proxy share one connection
/// to the member, which therefore cannot distinguish them.
pub(super) async fn forward(
    members: &dyn UpstreamMembers,
    handle: &Handle,
    request: Request<Body>,
) -> Response<Body> {
    let header_bytes: usize = (request.headers().iter())
        .map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD_BYTES)
        .sum();
    if header_bytes > FORWARDED_HEADER_BYTES_MAX {
        let text = format!(
            "headers of {header_bytes} bytes are too large for a proxy; send at most \
             {FORWARDED_HEADER_BYTES_MAX}"
        );
        return Status::resource_exhausted(text).into_http();
    }
    // The request is complete before it takes a permit, because its sender may stall.
    let (head, body) = request.into_parts();
    let body = match bodies::collect(body, FORWARDED_BYTES_MAX).await {
        Ok(body) => body,
        Err(error) => return Status::resource_exhausted(error.to_string()).into_http(),
    };
    let charge = MemoryCharge::current();
    charge.set(body.len());
    let body = Body::new(Full::new(body));
    let share = ClientShare::current();
    let _permit = share.acquire(SharedResource::ForwardedCall).await;
    // The proxy holds each response as a whole, and those about users and roles can be large.
    let path = head.uri.path();
    let may_be_large = path.ends_with("Get") || path.ends_with("List");
    if (may_be_large || handle.lacks_response_memory())
        && let Err(error) = handle.large_reads().unsent().wait_for_space().await
    {
        return status::from_error(error).into_http();
    }
    members.forward(Request::from_parts(head, body)).await
}

/// Returns true if a proxy forwards calls to this path unchanged.
pub(super) fn is_forwarded_path(path: &str) -> bool {
    FORWARDED_PATHS.iter().any(|begin| path.starts_with(begin))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::api::ApiLimits;

    #[derive(Debug)]
    struct UnusedMembers;

    impl UpstreamMembers for UnusedMembers {
        fn forward(&self, _: Request<Body>) -> BoxFuture<'static, Response<Body>> {
            panic!("the call must not reach a member")
        }

        fn metrics(&self) -> BoxFuture<'static, Result<String, String>> {
            panic!("the test requests no metrics")
        }
    }

    #[tokio::test]
    async fn a_call_with_large_headers_is_not_forwarded() {
        let (events, _queue) = tokio::sync::mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        let request = Request::builder().header("a", "v".repeat(FORWARDED_HEADER_BYTES_MAX));
        let request = request.body(Body::empty()).unwrap();
        let response = forward(&UnusedMembers, &handle, request).await;
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
    }
}
