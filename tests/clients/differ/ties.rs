//! Compares sorted ranges with equal sort keys. etcd uses Go's unstable `sort.Sort`, so such
//! records may be in a different order, and a limit may select different ones.

use std::collections::BTreeSet;

use fated::pb::{
    etcdserverpb::{
        RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, range_request::SortTarget,
        request_op::Request, response_op::Response,
    },
    mvccpb::KeyValue,
};

use crate::{
    ask::{ApiRequest, ApiResponse},
    compare::ResponsePair,
};

/// Reorders fated's records with equal sort keys like etcd's, if the responses are otherwise the
/// same.
pub fn equalize_order(pair: &mut ResponsePair<'_>) -> bool {
    match (pair.api_request, &pair.reference, &mut pair.subject) {
        (ApiRequest::Range(request), Ok(ApiResponse::Range(one)), Ok(ApiResponse::Range(two))) => {
            equalize_range(request, one, two)
        }
        (
            ApiRequest::RangeStream(request),
            Ok(ApiResponse::RangeStream(one)),
            Ok(ApiResponse::RangeStream(two)),
        ) => equalize_range(request, one, two),
        (ApiRequest::Txn(request), Ok(ApiResponse::Txn(one)), Ok(ApiResponse::Txn(two))) => {
            equalize_txn(request, one, two)
        }
        _ => false,
    }
}

fn equalize_txn(request: &TxnRequest, one: &TxnResponse, two: &mut TxnResponse) -> bool {
    if one.succeeded != two.succeeded {
        return false;
    }
    let branch = if one.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let mut used = false;
    let responses = one.responses.iter().zip(&mut two.responses);
    for (RequestOp { request }, (left, right)) in branch.iter().zip(responses) {
        used |= match (request, &left.response, &mut right.response) {
            (
                Some(Request::RequestRange(request)),
                Some(Response::ResponseRange(one)),
                Some(Response::ResponseRange(two)),
            ) => equalize_range(request, one, two),
            (
                Some(Request::RequestTxn(request)),
                Some(Response::ResponseTxn(one)),
                Some(Response::ResponseTxn(two)),
            ) => equalize_txn(request, one, two),
            _ => false,
        };
    }
    used
}

/// Returns the sort key of a record. A keys-only response has no values, so all records are equal
/// when sorted by value.
fn rank(target: SortTarget, keys_only: bool, kv: &KeyValue) -> Vec<u8> {
    match target {
        SortTarget::Key => kv.key.to_vec(),
        SortTarget::Version => kv.version.to_be_bytes().to_vec(),
        SortTarget::Create => kv.create_revision.to_be_bytes().to_vec(),
        SortTarget::Mod => kv.mod_revision.to_be_bytes().to_vec(),
        SortTarget::Value if keys_only => Vec::new(),
        SortTarget::Value => kv.value.to_vec(),
    }
}

fn equalize_range(request: &RangeRequest, one: &RangeResponse, two: &mut RangeResponse) -> bool {
    if one.kvs == two.kvs || one.kvs.len() != two.kvs.len() || one.kvs.len() < 2 {
        // With a limit of one, both must return a record with the first sort key.
        let single = one.kvs.len() == 1 && two.kvs.len() == 1 && one.more;
        if !single || one.kvs == two.kvs {
            return false;
        }
    }
    let target = request.sort_target();
    let ranks = |kvs: &[KeyValue]| -> Vec<Vec<u8>> {
        kvs.iter()
            .map(|kv| rank(target, request.keys_only, kv))
            .collect()
    };
    let (left, right) = (ranks(&one.kvs), ranks(&two.kvs));
    if left != right {
        return false;
    }
    // Complete groups with equal sort keys must contain the same records. The limit may have cut
    // the last group.
    let cut = if one.more { left.last() } else { None };
    let keys = |kvs: &[KeyValue]| -> BTreeSet<(Vec<u8>, Vec<u8>)> {
        let whole = kvs.iter().zip(&left).filter(|(_, rank)| Some(*rank) != cut);
        whole
            .map(|(kv, rank)| (rank.clone(), kv.key.to_vec()))
            .collect()
    };
    if keys(&one.kvs) != keys(&two.kvs) {
        return false;
    }
    two.kvs.clone_from(&one.kvs);
    true
}
