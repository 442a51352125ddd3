//! Groups requests and responses by service, as patterns.
//!
//! The groups are etcd's gRPC services. `Snapshot` has the steps of a backup, and `Internal` the
//! calls that etcd does not have. A match that uses the groups stays exhaustive.
//!
//! Invariant: each variant is in exactly one group.

use super::{Request, Response};

/// Matches all requests of the given services: `requests!(Lease | Cluster)`.
#[macro_export]
macro_rules! requests {
    (@ $($variant:ident)+) => { $($crate::kernel::Request::$variant { .. })|+ };
    (Kv) => { $crate::requests!(@ Range RangeChunk Put DeleteRange Txn Compact) };
    (Lease) => {
        $crate::requests!(@ LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases)
    };
    (Cluster) => {
        $crate::requests!(@ MemberList MemberAdd MemberRemove MemberUpdate MemberPromote)
    };
    (Maintenance) => {
        $crate::requests!(@ Alarm Status Defragment Hash HashKv MoveLeader Downgrade)
    };
    (Snapshot) => { $crate::requests!(@ SnapshotOpen SnapshotRead SnapshotClose) };
    (Auth) => { $crate::requests!(@ Auth) };
    (Internal) => { $crate::requests!(@ Revision Prefixes Invalid Health Metrics) };
    ($first:ident $(| $rest:ident)+) => {
        $crate::requests!($first) $(| $crate::requests!($rest))+
    };
}

/// Matches all responses of the given services: `responses!(Lease | Cluster)`.
#[macro_export]
macro_rules! responses {
    (@ $($variant:ident)+) => { $($crate::kernel::Response::$variant { .. })|+ };
    (Kv) => {
        $crate::responses!(@ Range RangeChunk Put DeleteRange Txn Compact EncodedRange EncodedTxn)
    };
    (Lease) => {
        $crate::responses!(@ LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases)
    };
    (Cluster) => {
        $crate::responses!(@ MemberList MemberAdd MemberRemove MemberUpdate MemberPromote)
    };
    (Maintenance) => {
        $crate::responses!(@ Alarm Status Defragment Hash HashKv MoveLeader Downgrade)
    };
    (Snapshot) => { $crate::responses!(@ SnapshotOpened SnapshotChunk SnapshotClosed) };
    (Auth) => { $crate::responses!(@ Auth) };
    (Internal) => { $crate::responses!(@ Revision Prefixes Health Metrics) };
    ($first:ident $(| $rest:ident)+) => {
        $crate::responses!($first) $(| $crate::responses!($rest))+
    };
}

// Compiles only if the invariant holds.
#[deny(unreachable_patterns)]
const _: fn(&Request, &Response) = |request, response| {
    let requests!(Kv | Lease | Cluster | Maintenance | Snapshot | Auth | Internal) = request;
    let responses!(Kv | Lease | Cluster | Maintenance | Snapshot | Auth | Internal) = response;
};
