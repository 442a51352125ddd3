//! Decides how each request is served: through the log, behind the read barrier, by the leader, or
//! from local state.

use fated_proto::{
    etcdserverpb::alarm_request::AlarmAction,
    fated::command::{LeaseRevoke, command::Body},
};

use super::{barrier::BarrierAction, grants::LeaseGrants};
use crate::{
    apply::{auth::command_of, txn},
    kernel::{AuthRequest, Request},
    node::mail::PeerRequest,
    requests,
};

/// Path on which a request is served.
pub(super) enum Route {
    Propose(Body),
    /// A lease with this TTL in seconds, whose id this member chooses.
    Grant(i64),
    Barrier(BarrierAction),
    /// A request served from local state, and whether its call has a deadline.
    Local(Request, bool),
    Leader(PeerRequest),
    Change(Request),
}

/// Returns the path on which a request is served.
#[inline(always)]
pub(super) fn route(request: Request, grants: &LeaseGrants) -> Route {
    match request {
        Request::Put(request) => Route::Propose(Body::Put(request)),
        Request::DeleteRange(request) => Route::Propose(Body::DeleteRange(request)),
        Request::Txn(request) if txn::is_read_only(&request) => {
            if txn::is_serializable(&request) {
                Route::Local(Request::Txn(request), true)
            } else {
                Route::Barrier(BarrierAction::Read(Request::Txn(request)))
            }
        }
        Request::Txn(request) => Route::Propose(Body::Txn(request)),
        Request::Compact(request) => Route::Propose(Body::Compact(request)),
        Request::LeaseGrant(mut request) => {
            // The minimum is applied here and not when the entry is applied, so that members
            // with different settings store the same TTL.
            request.ttl = request.ttl.max(grants.min_ttl_seconds());
            match request.id {
                0 => Route::Grant(request.ttl),
                _ => Route::Propose(Body::LeaseGrant(request)),
            }
        }
        Request::LeaseRevoke(request) => Route::Propose(Body::LeaseRevoke(LeaseRevoke {
            ids: vec![request.id],
            expired: false,
            grant_indexes: Vec::new(),
        })),
        Request::Alarm(request) if request.action() != AlarmAction::Get => {
            Route::Propose(Body::Alarm(request))
        }
        Request::LeaseKeepAlive(request) => Route::Leader(PeerRequest::KeepAlive(request)),
        Request::LeaseTimeToLive(request) => Route::Leader(PeerRequest::TimeToLive(request)),
        request @ (Request::MemberAdd(_) | Request::MemberRemove(_) | Request::MemberUpdate(_)) => {
            Route::Change(request)
        }
        // Only the leader tracks the progress of the learner.
        Request::MemberPromote(request) => Route::Leader(PeerRequest::Promote(request)),
        Request::Range(request) if !request.serializable => {
            Route::Barrier(BarrierAction::Read(Request::Range(request)))
        }
        Request::RangeChunk(chunk) if !chunk.request.serializable && chunk.after.is_none() => {
            Route::Barrier(BarrierAction::Read(Request::RangeChunk(chunk)))
        }
        Request::MemberList(request) if request.linearizable => {
            Route::Barrier(BarrierAction::Read(Request::MemberList(request)))
        }
        // The audit log must not wait for a quorum. The recorded call was authorized on this state.
        Request::Auth(AuthRequest::Holder(_)) => Route::Local(request, true),
        Request::Auth(request) => match command_of(request) {
            Ok(command) => Route::Propose(Body::Auth(command)),
            Err(request) => Route::Barrier(BarrierAction::Read(Request::Auth(request))),
        },
        request @ (Request::Alarm(_)
        | Request::Downgrade(_)
        | Request::Revision(_)
        | Request::Health) => Route::Barrier(BarrierAction::Read(request)),
        request @ (Request::Range(_)
        | Request::RangeChunk(_)
        | Request::MemberList(_)
        | Request::LeaseLeases(_)
        | Request::Prefixes(_)) => Route::Local(request, true),
        request @ (Request::Status(_)
        | Request::Defragment(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::MoveLeader(_)
        | requests!(Snapshot)) => Route::Local(request, false),
        Request::Metrics => unreachable!("the node serves metrics before routing"),
        Request::Invalid(..) => unreachable!("invalid requests are rejected before routing"),
    }
}

/// Returns true if a learner may serve the request. Learners serve their status and serializable
/// reads, which need no quorum.
pub(super) fn learner_can_serve(request: &Request) -> bool {
    if let Request::Range(range) = request {
        return range.serializable;
    }
    if let Request::Invalid(_, request) = request {
        return learner_can_serve(request);
    }
    request.kind().by_learners
}
