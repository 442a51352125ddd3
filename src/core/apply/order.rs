//! Filters and sort orders of a Range that the store does not implement.

use std::cmp::Ordering;

use fated_proto::{
    etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
    mvccpb::KeyValue,
};

/// Returns true if the request selects ascending key order.
pub fn is_key_order(request: &RangeRequest) -> bool {
    // A target other than the key without an order means ascending, so it needs sorting.
    match (request.sort_target(), request.sort_order()) {
        (SortTarget::Key, SortOrder::None | SortOrder::Ascend) => true,
        (SortTarget::Key, SortOrder::Descend) => false,
        (
            SortTarget::Version | SortTarget::Create | SortTarget::Mod | SortTarget::Value,
            SortOrder::None | SortOrder::Ascend | SortOrder::Descend,
        ) => false,
    }
}

/// Returns true if the limit applies in key order, before sorting. As in etcd, a sort target
/// without an order sorts only the records within the limit.
pub fn reads_by_key(request: &RangeRequest) -> bool {
    is_key_order(request) || request.sort_order() == SortOrder::None
}

/// Returns true if the response needs no filtering or sorting, only truncation.
pub fn is_plain(request: &RangeRequest) -> bool {
    is_key_order(request) && !has_filters(request)
}

/// Returns true if any revision filter is set.
pub fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// Removes records that the revision filters exclude. Zero means no bound.
pub fn filter(kvs: &mut Vec<KeyValue>, request: &RangeRequest) {
    if !has_filters(request) {
        return;
    }
    kvs.retain(|kv| passes_filters(request, kv.mod_revision, kv.create_revision));
}

/// Returns true if the revision filters admit a key with these revisions.
pub(super) fn passes_filters(request: &RangeRequest, modified: i64, created: i64) -> bool {
    let within = |value: i64, low: i64, high: i64| {
        (low == 0 || value >= low) && (high == 0 || value <= high)
    };
    within(modified, request.min_mod_revision, request.max_mod_revision)
        && within(
            created,
            request.min_create_revision,
            request.max_create_revision,
        )
}

/// Sorts the records as requested. Equal elements stay in key order, also when descending.
pub fn sort(kvs: &mut [KeyValue], request: &RangeRequest) {
    if is_key_order(request) {
        return;
    }
    let target = request.sort_target();
    let compare = move |a: &KeyValue, b: &KeyValue| -> Ordering {
        match target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    };
    if request.sort_order() == SortOrder::Descend {
        kvs.sort_by(|a, b| compare(b, a));
    } else {
        kvs.sort_by(compare);
    }
}
