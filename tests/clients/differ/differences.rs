//! Intended differences between fated and the newest etcd. Each has a reason and must occur in a
//! long run. Differences from older versions of etcd are in `older`.

use fated::pb::etcdserverpb::{MemberAddRequest, RangeRequest, TxnRequest, request_op::Request};
use fated_core::check;

use crate::{
    ask::{ApiRequest, ApiResponse},
    compare::{ResponsePair, Rule, difference},
    ties,
};

/// A rule for requests that are changed for the reference. See `question`.
pub const UNUSABLE_URL: &str = "Addresses that can never work are refused";
/// A rule for streams. See `streams`.
pub const PROGRESS: &str = "A request for progress is kept while a watch reads history";

/// Returns the rules for every reference.
pub fn all() -> Vec<Rule> {
    vec![
        difference(
            "Hash gives other numbers",
            "it covers the whole backend, whose records are ours",
            hash,
        ),
        difference(
            "A RangeStream with a sort target and no order is sorted as a whole",
            "etcd sorts each chunk by itself and so leaves keys out; its Range must say the same",
            sorted_stream,
        ),
        difference(
            "Ties of a sort stand in the order of their keys",
            "Go's sort leaves them in any order once there are more than twelve",
            ties::equalize_order,
        ),
        difference(UNUSABLE_URL, "etcd finds out later", unchanged),
    ]
}

/// Returns the rules for behaviour of only the newest etcd.
pub fn newest() -> Vec<Rule> {
    vec![
        difference(PROGRESS, "etcd forgets it", unchanged),
        difference(
            "HashKV of the current revision covers it after a compaction to revision 0",
            "etcd takes it for that of revision 0, which it has kept: the hash of nothing",
            hash_of_nothing,
        ),
        difference(
            "Keys-only ranges return leases",
            "as etcd up to 3.6; clients look there whether a lock is held",
            leases_of_keys,
        ),
    ]
}

/// Returns the request to send to the reference.
pub fn reference_request(api_request: &ApiRequest) -> ApiRequest {
    match api_request {
        ApiRequest::RangeStream(request) if is_sorted_stream(request) => {
            ApiRequest::Range(request.clone())
        }
        ApiRequest::MemberAdd(request) if has_unusable_url(request) => {
            // With the original request only the reference would add a member.
            let peer_ur_ls = vec![String::new()];
            ApiRequest::MemberAdd(MemberAddRequest {
                peer_ur_ls,
                ..request.clone()
            })
        }
        api_request => api_request.clone(),
    }
}

/// Returns true if the request has an unusable URL that etcd accepts.
pub fn has_unusable_url(request: &MemberAddRequest) -> bool {
    let useless = |url: &String| url.contains("//:") || url.contains('@');
    request.peer_ur_ls.iter().any(useless)
}

fn is_sorted_stream(request: &RangeRequest) -> bool {
    check::range(request).is_ok()
        && check::range_stream_unsupported(request).is_none()
        && check::is_sorted_without_order(request)
}

fn sorted_stream(pair: &mut ResponsePair<'_>) -> bool {
    if let (ApiRequest::RangeStream(request), Ok(ApiResponse::Range(range))) =
        (pair.api_request, &pair.reference)
        && is_sorted_stream(request)
    {
        pair.reference = Ok(ApiResponse::RangeStream(range.clone()));
        return true;
    }
    false
}

fn hash(pair: &mut ResponsePair<'_>) -> bool {
    let (Ok(ApiResponse::Hash(one)), Ok(ApiResponse::Hash(two))) =
        (&pair.reference, &mut pair.subject)
    else {
        return false;
    };
    two.hash = one.hash;
    true
}

fn hash_of_nothing(pair: &mut ResponsePair<'_>) -> bool {
    let (ApiRequest::HashKv(request), Ok(ApiResponse::HashKv(one)), Ok(ApiResponse::HashKv(two))) =
        (pair.api_request, &mut pair.reference, &pair.subject)
    else {
        return false;
    };
    let current = two.header.as_ref().map(|header| header.revision);
    let explained =
        request.revision == 0 && one.hash_revision == 0 && Some(two.hash_revision) == current;
    if explained {
        one.clone_from(two);
    }
    explained
}

fn leases_of_keys(pair: &mut ResponsePair<'_>) -> bool {
    let (Ok(one), Ok(two)) = (&mut pair.reference, &mut pair.subject) else {
        return false;
    };
    if !has_keys_only(pair.api_request) {
        return false;
    }
    let mut bare = Vec::new();
    one.each_kv(&mut |kv| bare.push(kv.lease == 0 && kv.value.is_empty()));
    let (mut bare, mut used) = (bare.into_iter(), false);
    two.each_kv(&mut |kv| {
        if bare.next() == Some(true) && kv.value.is_empty() && kv.lease != 0 {
            kv.lease = 0;
            used = true;
        }
    });
    used
}

/// Returns true if the request or one of its operations is a keys-only range.
fn has_keys_only(api_request: &ApiRequest) -> bool {
    fn in_txn(txn: &TxnRequest) -> bool {
        let mut ops = txn.success.iter().chain(&txn.failure);
        ops.any(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.keys_only,
            Some(Request::RequestTxn(txn)) => in_txn(txn),
            _ => false,
        })
    }
    match api_request {
        ApiRequest::Range(range) | ApiRequest::RangeStream(range) => range.keys_only,
        ApiRequest::Txn(txn) => in_txn(txn),
        _ => false,
    }
}

/// Placeholder for rules that are applied elsewhere.
pub fn unchanged(_: &mut ResponsePair<'_>) -> bool {
    false
}
