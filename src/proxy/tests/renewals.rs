//! Goal: a waiting renewal follows a change of the member that no probe of the host has caused.

use super::*;

/// Makes the current member fail a write for lack of a leader.
fn fail_current_member(tested: &mut TestProxy) {
    let (_, effects) = tested.call(Identity::Anonymous, put("k"));
    let failure = UpstreamError::Said(ApiError::NoLeader);
    tested.step(failed(sent_request(&effects).0, failure));
}

#[test]
fn a_renewal_follows_the_failure_of_another_request() {
    let mut tested = TestProxy::new(settings());
    let renewal = Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 7 });
    let (call, effects) = tested.call(Identity::Anonymous, renewal);
    let endpoint = sent_request(&effects).1;
    fail_current_member(&mut tested);
    let due = tested.now.after(Duration::from_secs(1));
    assert_eq!(tested.proxy.deadline(), Some(due));
    let (ask, next, _) = sent_request(&tested.wait(1000));
    assert_ne!(next, endpoint);
    let renewed = Response::LeaseKeepAlive(Default::default());
    let effects = tested.step(response_event(ask, renewed.clone()));
    assert_eq!(replies(&effects), [(call, Ok(renewed))]);
}

#[test]
fn a_renewal_stops_moving_after_the_timeout() {
    let mut tested = TestProxy::new(settings());
    let renewal = Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 7 });
    tested.call(Identity::Anonymous, renewal);
    for second in 1..10 {
        fail_current_member(&mut tested);
        assert_eq!(tested.wait(1000).is_empty(), second >= 5, "{second} s");
    }
}
