//! Converts watch requests between the plan, the wire and the history.

use fated_proto::etcdserverpb as rpc;

use crate::{
    check::history as h,
    plan::watching::{WatchPlan, WatchScope},
    world::work::requests::{OBJECTS, name, prefix_range_end},
};

/// Builds a watch request that resumes at `next`, or else starts where the plan specifies.
pub(super) fn request(plan: &WatchPlan, next: i64, revision: i64, listed: i64) -> h::WatchRequest {
    let (key, range_end) = match plan.scope {
        WatchScope::Keys => (name(plan.from).into_bytes(), name(plan.to).into_bytes()),
        WatchScope::Everything => (b"\0".to_vec(), b"\0".to_vec()),
        WatchScope::Objects => (OBJECTS.as_bytes().to_vec(), prefix_range_end(OBJECTS)),
    };
    let start_revision = match (plan.scope, plan.start) {
        _ if next > 0 => next,
        (WatchScope::Objects, _) if listed > 0 => listed + 1,
        (_, None) => 0,
        (_, Some(distance)) => (revision + distance).max(1),
    };
    h::WatchRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision,
        no_put: plan.no_put,
        no_delete: plan.no_delete,
        prev_kv: plan.prev_kv,
        progress_notify: plan.progress,
        fragment: plan.fragment,
    }
}

pub(super) fn create_request(request: &h::WatchRequest) -> rpc::WatchCreateRequest {
    use rpc::watch_create_request::FilterType;
    let mut filters = Vec::new();
    filters.extend(request.no_put.then_some(FilterType::Noput as i32));
    filters.extend(request.no_delete.then_some(FilterType::Nodelete as i32));
    rpc::WatchCreateRequest {
        key: request.key.bytes().to_vec().into(),
        range_end: request.range_end.bytes().to_vec().into(),
        start_revision: request.start_revision,
        progress_notify: request.progress_notify,
        filters,
        prev_kv: request.prev_kv,
        fragment: request.fragment,
        ..Default::default()
    }
}
