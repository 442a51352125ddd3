//! Members behind a gRPC proxy, for requests that the proxy forwards unchanged.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use http::{Request, Response};
use tonic::body::Body;

/// Forwards requests to the members behind a proxy.
pub trait UpstreamMembers: Debug + Send + Sync {
    /// Forwards a call unchanged to a member and returns its response.
    fn forward(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>>;

    /// Returns the metrics page of a member.
    fn metrics(&self) -> BoxFuture<'static, Result<String, String>>;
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

/// Returns true if a proxy forwards calls to this path unchanged.
pub(super) fn is_forwarded_path(path: &str) -> bool {
    FORWARDED_PATHS.iter().any(|begin| path.starts_with(begin))
}
