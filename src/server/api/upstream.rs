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

/// Forwards a call within the share of its connection. All clients of a proxy share one connection
/// to the member, which therefore cannot distinguish them.
pub(super) async fn forward(
    members: &dyn UpstreamMembers,
    handle: &Handle,
    request: Request<Body>,
) -> Response<Body> {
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
