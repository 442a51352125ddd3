//! Goal: requests that show a cached response to be outdated remove it.

use fated_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, TxnRequest, TxnResponse,
};

use super::*;

/// Returns true if the cached response for the key `k` remains after this request and response.
fn stays_cached(request: Request, response: Response) -> bool {
    let mut tested = TestProxy::new(settings());
    let range = Response::Range(RangeResponse {
        header: header(5),
        ..RangeResponse::default()
    });
    for (request, response) in [(read("k"), range), (request, response)] {
        let (_, effects) = tested.call(Identity::Anonymous, request);
        tested.step(response_event(sent_request(&effects).0, response));
    }
    let (_, effects) = tested.call(Identity::Anonymous, read("k"));
    !replies(&effects).is_empty()
}

#[test]
fn a_failed_compare_removes_the_responses_for_its_keys() {
    for (key, succeeded, stays) in [("k", false, false), ("k", true, true), ("l", false, true)] {
        let request = Request::Txn(TxnRequest {
            compare: vec![Compare {
                key: Bytes::from_static(key.as_bytes()),
                ..Compare::default()
            }],
            ..TxnRequest::default()
        });
        let response = Response::Txn(TxnResponse {
            header: header(6),
            succeeded,
            ..TxnResponse::default()
        });
        assert_eq!(stays_cached(request, response), stays, "{key} {succeeded}");
    }
}

#[test]
fn a_compaction_removes_all_responses() {
    let request = Request::Compact(CompactionRequest::default());
    let response = Response::Compact(CompactionResponse { header: header(5) });
    assert!(!stays_cached(request, response));
}
