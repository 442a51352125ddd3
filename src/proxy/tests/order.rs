//! Goal: in ordered mode, no serializable read has an older revision than an earlier read.

use fated_core::apply::is_serializable;
use fated_proto::etcdserverpb::{RequestOp, TxnRequest, TxnResponse, request_op};

use super::*;

fn serializable(key: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        serializable: true,
        ..RangeRequest::default()
    }
}

/// Sends a request that must reach a member, and returns the effects of the member's response.
fn exchange(tested: &mut TestProxy, request: Request, response: Response) -> Vec<ProxyEffect> {
    let (_, effects) = tested.call(Identity::Anonymous, request);
    let (ask, outcome) = (sent_request(&effects).0, Ok(response));
    tested.step(vec![ProxyEvent::Answered { ask, outcome }])
}

fn read_at(tested: &mut TestProxy, key: &'static str, revision: i64) -> Vec<ProxyEffect> {
    let response = Response::Range(RangeResponse {
        header: header(revision),
        ..RangeResponse::default()
    });
    exchange(tested, Request::Range(serializable(key)), response)
}

/// Returns a proxy that has read `old` at revision 5, and `new` at revision 7.
fn after_two_reads(ordered: bool) -> TestProxy {
    let mut tested = TestProxy::new(ProxySettings {
        ordered,
        ..settings()
    });
    read_at(&mut tested, "old", 5);
    read_at(&mut tested, "new", 7);
    tested
}

#[test]
fn only_the_newest_revision_is_served_from_the_cache() {
    for (ordered, key, cached) in [(true, "old", 0), (true, "new", 1), (false, "old", 1)] {
        let request = Request::Range(serializable(key));
        let (_, effects) = after_two_reads(ordered).call(Identity::Anonymous, request);
        assert_eq!(replies(&effects).len(), cached, "{ordered} {key}");
    }
}

#[test]
fn an_outdated_read_is_repeated_as_a_linearizable_one() {
    let mut tested = after_two_reads(true);
    let effects = read_at(&mut tested, "other", 6);
    assert!(matches!(sent_request(&effects).2, Request::Range(range) if !range.serializable));

    let request = Some(request_op::Request::RequestRange(serializable("other")));
    let request = Request::Txn(TxnRequest {
        failure: vec![RequestOp { request }],
        ..TxnRequest::default()
    });
    let response = Response::Txn(TxnResponse {
        header: header(6),
        ..TxnResponse::default()
    });
    let effects = exchange(&mut tested, request, response);
    assert!(matches!(sent_request(&effects).2, Request::Txn(txn) if !is_serializable(&txn)));
}

/// Goal: the cache hides no write that took effect, even if its response was too large.
#[test]
fn a_write_with_a_dropped_response_ends_cached_reads() {
    let mut tested = after_two_reads(true);
    let (_, early) = tested.call(Identity::Anonymous, read("other"));
    let (_, write) = tested.call(Identity::Anonymous, put("new"));
    let dropped = UpstreamError::Said(ApiError::ResponseDropped);
    tested.step(failed(sent_request(&write).0, dropped));
    tested.wait(1);
    let late = Response::Range(RangeResponse {
        header: header(7),
        ..RangeResponse::default()
    });
    tested.step(response_event(sent_request(&early).0, late));
    sent_request(&tested.call(Identity::Anonymous, read("other")).1);
    read_at(&mut tested, "new", 8);
    let (_, effects) = tested.call(Identity::Anonymous, read("new"));
    assert_eq!(replies(&effects).len(), 1, "later reads are cached");
}
