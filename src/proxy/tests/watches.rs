//! Tests how the watches of clients share the watches at members.

use fated_proto::etcdserverpb::WatchCancelRequest;

use super::*;

#[test]
fn equal_watches_share_one_source() {
    let mut tried = TestProxy::new(settings());
    let [(source, 0)] = opened(&tried.watch(1, 0))[..] else {
        panic!("the first opens a source");
    };
    tried.watch_event(source, created(5));
    for stream in 2..=1000 {
        assert_eq!(opened(&tried.watch(stream, 0)), []);
    }
    let delivered = delivered(tried.watch_event(source, events(&[6, 7])));
    assert_eq!(delivered.len(), 1000);
    assert!(delivered.iter().all(|(_, revisions)| revisions == &[6, 7]));
    // A watch with a start revision in the past has a separate source until it has caught up.
    let [(late, 3)] = opened(&tried.watch(1001, 3))[..] else {
        panic!("the past is read for it alone");
    };
    tried.watch_event(late, created(7));
    assert_eq!(tried.proxy.sources(), 2);
    // The member has dropped the first request for progress.
    let effects = tried.watch_event(late, events(&[3, 6, 7]));
    assert!(matches!(effects[0], ProxyEffect::Progress { source } if source == late));
    tried.watch_event(late, progress(7));
    assert_eq!(tried.proxy.sources(), 1);
}

/// Goal: a new watch neither joins a source at the previous member nor is merged into it.
#[test]
fn a_new_watch_stays_at_the_current_member() {
    let mut tried = TestProxy::new(settings());
    let (endpoint, frozen) = match tried.watch(1, 0)[..] {
        [
            ProxyEffect::Watch {
                endpoint, source, ..
            },
        ] => (endpoint, source),
        ref effects => panic!("{effects:?}"),
    };
    tried.watch_event(frozen, created(5));
    tried.step(vec![ProxyEvent::Unreachable { endpoint }]);
    let [(healthy, 0)] = opened(&tried.watch(2, 0))[..] else {
        panic!("the watch opens a source");
    };
    tried.watch_event(healthy, created(5));
    assert_eq!(
        delivered(tried.watch_event(healthy, events(&[6]))),
        [(2, vec![6])]
    );
}

/// Goal: after a restore with the same cluster id, no watch waits for the former revision.
#[test]
fn watches_ahead_of_a_restored_cluster_are_cancelled() {
    for (current, sources) in [(23, 1), (2, 0)] {
        let mut tried = TestProxy::new(settings());
        let (first, _) = opened(&tried.watch(1, 0))[0];
        tried.watch_event(first, created(23));
        let stream = StreamId::new(1);
        tried.step(vec![ProxyEvent::Client(Event::StreamClosed { stream })]);
        let (source, _) = opened(&tried.watch(2, 0))[0];
        let (ask, _, _) = sent_request(&tried.watch_event(source, created(2)));
        let response = Response::Range(RangeResponse {
            header: header(current),
            ..RangeResponse::default()
        });
        let effects = format!("{:?}", tried.step(response_event(ask, response)));
        assert_eq!(effects.contains("was set back"), sources == 0, "{effects}");
        assert_eq!(tried.proxy.sources(), sources);
        let effects = tried.watch(3, 0);
        if let [(source, _)] = opened(&effects)[..] {
            tried.watch_event(source, created(current));
            let delivered = delivered(tried.watch_event(source, events(&[3])));
            assert_eq!(delivered, [(3, vec![3])]);
        }
    }
}

/// Goal: no watch continues in a restored cluster, even if that has passed its revision or its
/// client does not read.
#[test]
fn watches_do_not_continue_in_another_cluster() {
    let in_cluster = |cluster_id, mut response: WatchResponse| {
        response.header.as_mut().unwrap().cluster_id = cluster_id;
        response
    };
    for (current, compacted, is_blocked) in [(9, 9, false), (9, 9, true), (2, 0, true)] {
        let mut tried = TestProxy::new(settings());
        let (mut source, _) = opened(&tried.watch(1, 0))[0];
        tried.watch_event(source, in_cluster(1, created(5)));
        if is_blocked {
            let mut large = in_cluster(1, events(&[6]));
            large.events[0].kv.as_mut().unwrap().value = Bytes::from(vec![0; 5 << 20]);
            tried.watch_event(source, large);
            tried.watch_event(source, in_cluster(1, events(&[7])));
            source = opened(&tried.watch(2, 0))[0].0;
        }
        let effects = tried.watch_event(source, in_cluster(2, created(current)));
        let effects = format!("{effects:?}");
        assert_eq!(effects.matches("was set back").count(), 1, "{effects}");
        assert!(effects.contains(&format!("canceled: true, compact_revision: {compacted},")));
        assert_eq!(tried.proxy.sources(), usize::from(is_blocked));
    }
}

#[test]
fn a_token_that_has_expired_at_a_resumption_ends_the_stream() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(5));
    let failure = UpstreamError::Lost;
    tried.step(vec![ProxyEvent::Unwatched { source, failure }]);
    let rejected = WatchResponse {
        canceled: true,
        cancel_reason: format!("desc = {}", ApiError::InvalidAuthToken.text()),
        ..created(5)
    };
    let effects = format!("{:?}", tried.watch_event(source, rejected));
    assert!(effects.contains("End(Stopped)") && !effects.contains("canceled: true"));
    assert_eq!(tried.proxy.sources(), 0);
}

#[test]
fn a_watch_that_is_too_large_for_a_member_ends_the_stream() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    let failure = UpstreamError::Said(ApiError::RequestTooLarge);
    let effects = tried.step(vec![ProxyEvent::Unwatched { source, failure }]);
    let effects = format!("{effects:?}");
    assert!(effects.contains("End(RequestTooLarge)"), "{effects}");
    assert!(!effects.contains("Turn"), "the member has not failed");
    assert_eq!(tried.proxy.sources(), 0);
}

/// Goal: a burst of progress requests reaches each source twice, and its last one is answered.
#[test]
fn a_burst_of_progress_requests_is_merged() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(9));
    let request = || RequestUnion::ProgressRequest(WatchProgressRequest {});
    let sent: usize = (0..100).map(|_| tried.request(1, request()).len()).sum();
    assert_eq!(sent, 1);
    assert_eq!(delivered(tried.watch_event(source, progress(9))).len(), 1);
    assert_eq!(tried.wait(20).len(), 1);
    assert_eq!(delivered(tried.watch_event(source, progress(9))).len(), 1);
}

/// Goal: a stream with equal watches receives its progress although other keys are written.
#[test]
fn equal_watches_of_a_stream_advance_together() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(9));
    assert_eq!(opened(&tried.request(1, create(0))), []);
    for revision in [12, 15] {
        tried.request(1, RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let effects = tried.watch_event(source, progress(revision));
        assert_eq!(delivered(effects), [(1, vec![])]);
    }
}

/// Goal: a progress response goes to the requesting streams only, and the watches of the others
/// still need no history from before it.
#[test]
fn progress_of_a_shared_source_also_holds_for_other_streams() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(9));
    for stream in [2, 3] {
        tried.watch(stream, 0);
        let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
        tried.request(stream, request);
    }
    let stream = StreamId::new(3);
    tried.step(vec![ProxyEvent::Client(Event::StreamClosed { stream })]);
    let effects = tried.watch_event(source, progress(20));
    assert_eq!(delivered(effects), [(2, vec![])]);
    let compacted = WatchResponse {
        canceled: true,
        compact_revision: 21,
        ..WatchResponse::default()
    };
    let effects = tried.watch_event(source, compacted);
    let (next, _) = opened(&effects)[0];
    assert_eq!(delivered(effects), []);
    tried.watch_event(next, created(21));
    assert_eq!(delivered(tried.watch_event(next, events(&[21]))).len(), 2);
}

/// Goal: a burst of cancellations repeats a pending progress request once, and it is answered.
#[test]
fn cancellations_repeat_a_progress_request_once() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(9));
    for key in 1..=50 {
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            key: Bytes::from(vec![key]),
            ..WatchCreateRequest::default()
        });
        let (other, _) = opened(&tried.request(1, create))[0];
        tried.watch_event(other, created(9));
    }
    tried.request(1, RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let mut effects = Vec::new();
    for watch_id in 1..=50 {
        let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
        effects.extend(tried.request(1, cancel));
    }
    effects.extend(tried.wait(20));
    effects.retain(|effect| matches!(effect, ProxyEffect::Progress { .. }));
    assert_eq!(effects.len(), 1);
    assert_eq!(delivered(tried.watch_event(source, progress(9))).len(), 1);
}

#[test]
fn a_progress_request_is_repeated_after_a_failure_or_a_compaction() {
    for is_compacted in [false, true] {
        let mut tried = TestProxy::new(settings());
        let (mut source, _) = opened(&tried.watch(1, 0))[0];
        tried.watch_event(source, created(9));
        tried.request(1, RequestUnion::ProgressRequest(WatchProgressRequest {}));
        if is_compacted {
            let compacted = WatchResponse {
                canceled: true,
                compact_revision: 10,
                ..WatchResponse::default()
            };
            source = opened(&tried.watch_event(source, compacted))[0].0;
        } else {
            let failure = UpstreamError::Lost;
            tried.step(vec![ProxyEvent::Unwatched { source, failure }]);
        }
        tried.wait(20);
        let effects = tried.watch_event(source, created(9));
        assert!(matches!(effects[..], [ProxyEffect::Progress { .. }]));
        let effects = tried.watch_event(source, progress(10));
        assert_eq!(delivered(effects), [(1, vec![])]);
    }
}

/// Goal: a stream reports a revision only if all its watches have reached it, including those
/// created while the progress was requested.
#[test]
fn a_stream_is_as_far_as_its_last_watch() {
    let mut tried = TestProxy::new(settings());
    let (first, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(first, created(9));
    tried.request(1, RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let (late, _) = opened(&tried.request(1, create(3)))[0];
    tried.watch_event(late, created(9));
    assert_eq!(delivered(tried.watch_event(first, progress(9))), []);
    assert_eq!(delivered(tried.watch_event(late, events(&[3, 6]))).len(), 1);
    tried.wait(20);
    assert_eq!(delivered(tried.watch_event(first, progress(9))), []);
    assert_eq!(
        delivered(tried.watch_event(late, progress(9))),
        [(1, vec![])]
    );
}

#[test]
fn a_watch_goes_on_at_another_member_where_it_stood() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(5));
    tried.watch_event(source, events(&[6]));
    let failure = UpstreamError::Lost;
    let effects = tried.step(vec![ProxyEvent::Unwatched { source, failure }]);
    // A member that is idle at revision 6 would report no progress of a watch from 7.
    assert_eq!(opened(&effects), [(source, 6)]);
    // The client is not notified.
    assert_eq!(delivered(tried.watch_event(source, created(9))), []);
    assert_eq!(delivered(tried.watch_event(source, events(&[6]))), []);
    assert_eq!(
        delivered(tried.watch_event(source, events(&[8]))),
        [(1, vec![8])]
    );
}

/// Goal: the compaction of a revision that is only repeated cancels no watch.
#[test]
fn a_resumed_watch_needs_no_earlier_history() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(5));
    let tick = WatchResponse {
        watch_id: 0,
        ..progress(6)
    };
    tried.watch_event(source, tick);
    let failure = UpstreamError::Lost;
    tried.step(vec![ProxyEvent::Unwatched { source, failure }]);
    tried.watch_event(source, created(9));
    let compacted = WatchResponse {
        canceled: true,
        compact_revision: 7,
        ..WatchResponse::default()
    };
    let effects = tried.watch_event(source, compacted);
    assert!(matches!(opened(&effects)[..], [(_, 7)]));
    assert_eq!(delivered(effects), []);
}

/// Goal: a watch that has begun does not depend on a source whose progress is not reported yet.
#[test]
fn a_watch_from_the_next_revision_does_not_serve_a_current_one() {
    let mut tried = TestProxy::new(settings());
    let [(later, 6)] = opened(&tried.watch(1, 6))[..] else {
        panic!("a watch that has not begun repeats no revision");
    };
    tried.watch_event(later, created(5));
    let (now, _) = opened(&tried.watch(2, 0))[0];
    let effects = tried.watch_event(now, created(5));
    let is_closed =
        |it: &ProxyEffect| matches!(it, ProxyEffect::Unwatch { source } if *source == later);
    assert!(effects.iter().any(is_closed));
    assert_eq!(delivered(tried.watch_event(now, events(&[6]))).len(), 2);
}

#[test]
fn a_slow_client_does_not_delay_others() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(5));
    tried.watch(2, 0);
    let mut large = events(&[6]);
    large.events[0].kv.as_mut().unwrap().value = Bytes::from(vec![0; 5 << 20]);
    assert_eq!(delivered(tried.watch_event(source, large)).len(), 2);
    let credit = |stream| {
        let (stream, bytes) = (StreamId::new(stream), u64::MAX);
        vec![ProxyEvent::Client(Event::StreamCredit { stream, bytes })]
    };
    tried.step(credit(2));
    assert_eq!(
        delivered(tried.watch_event(source, events(&[7]))),
        [(2, vec![7])]
    );
    let [(late, 7)] = opened(&tried.step(credit(1)))[..] else {
        panic!("the watch resumes at its next revision");
    };
    tried.watch_event(late, created(7));
    assert_eq!(
        delivered(tried.watch_event(late, events(&[7]))),
        [(1, vec![7])]
    );
}

/// A member cancels a shared watch whose position was compacted. Clients that have received
/// everything before the compacted revision continue, those that are further behind do not.
#[test]
fn a_compaction_cancels_only_watches_that_need_removed_history() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 5))[0];
    for (stream, start) in [(2, 8), (3, 9), (4, 10)] {
        assert_eq!(opened(&tried.watch(stream, start)), []);
    }
    tried.watch_event(source, created(20));
    let compacted = WatchResponse {
        header: header(0),
        canceled: true,
        compact_revision: 9,
        ..WatchResponse::default()
    };
    let effects = tried.watch_event(source, compacted);
    let [(next, 9)] = opened(&effects)[..] else {
        panic!("the compacted revision itself can still be read");
    };
    assert_eq!(delivered(effects), [(1, vec![]), (2, vec![])]);
    tried.watch_event(next, created(20));
    let effects = tried.watch_event(next, events(&[9, 10]));
    assert_eq!(delivered(effects), [(3, vec![9, 10]), (4, vec![10])]);
}

/// A client that stopped reading continues at the first event it has not received, even if the
/// watch was idle for long before: older history may be compacted.
#[test]
fn a_client_that_did_not_read_needs_no_history_from_before_its_next_event() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 0))[0];
    tried.watch_event(source, created(5));
    tried.watch(2, 0);
    let mut large = events(&[6]);
    large.events[0].kv.as_mut().unwrap().value = Bytes::from(vec![0; 5 << 20]);
    tried.watch_event(source, large);
    let credit = |stream| {
        let (stream, bytes) = (StreamId::new(stream), u64::MAX);
        vec![ProxyEvent::Client(Event::StreamCredit { stream, bytes })]
    };
    tried.step(credit(2));
    assert_eq!(
        delivered(tried.watch_event(source, events(&[90]))),
        [(2, vec![90])]
    );
    assert_eq!(opened(&tried.step(credit(1)))[0].1, 90);
}

#[test]
fn future_watches_do_not_serve_current_ones() {
    let mut tried = TestProxy::new(settings());
    let (later, _) = opened(&tried.watch(1, 100))[0];
    tried.watch_event(later, created(50));
    let [(now, 0)] = opened(&tried.watch(2, 0))[..] else {
        panic!("what begins later cannot show what comes before");
    };
    tried.watch_event(now, created(50));
    assert_eq!(tried.proxy.sources(), 1);
    assert_eq!(
        delivered(tried.watch_event(now, events(&[51])))[..],
        [(2, vec![51])]
    );
    assert_eq!(delivered(tried.watch_event(now, events(&[100]))).len(), 2);
}

#[test]
fn requests_behind_an_unconfirmed_watch_have_a_limited_size() {
    let mut tried = TestProxy::new(settings());
    tried.watch(1, 0);
    let large = RequestUnion::CreateRequest(WatchCreateRequest {
        key: Bytes::from(vec![1; fated_core::kernel::limits::HELD_BYTES_MAX / 64]),
        ..WatchCreateRequest::default()
    });
    let is_end = |effect: &ProxyEffect| {
        matches!(
            effect,
            ProxyEffect::Client(Effect::Stream {
                item: StreamItem::End(ApiError::TooManyRequests),
                ..
            })
        )
    };
    let ended = (0..100).find(|_| tried.request(1, large.clone()).iter().any(is_end));
    assert_eq!(ended, Some(64));

    // The limit applies to all streams together, and ends the one with the most.
    for (stream, requests) in [(2, 40), (3, 24)] {
        tried.watch(stream, 0);
        assert!((0..requests).all(|_| tried.request(stream, large.clone()).is_empty()));
    }
    let end = ProxyEffect::Client(Effect::Stream {
        stream: StreamId::new(2),
        item: StreamItem::End(ApiError::TooManyRequests),
    });
    let ends: Vec<_> = tried.request(3, large).into_iter().filter(is_end).collect();
    assert_eq!(format!("{ends:?}"), format!("{:?}", [end]));
}
