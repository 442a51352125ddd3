//! Tests how watches resume after their events could not be delivered.

use fated_proto::etcdserverpb::WatchCancelRequest;

use super::*;

/// Opens a stream with watches of different keys at revision 5, and returns their sources.
fn watch_many(tried: &mut TestProxy, stream: u64, count: usize) -> Vec<StreamId> {
    tried.step(vec![ProxyEvent::Client(Event::StreamOpened {
        stream: StreamId::new(stream),
        credentials: Credentials::default(),
    })]);
    let watch = |key| {
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            key: format!("{stream}/{key}").into(),
            ..WatchCreateRequest::default()
        });
        let (source, _) = opened(&tried.request(stream, create))[0];
        tried.watch_event(source, created(5));
        source
    };
    let sources = (0..count).map(watch).collect();
    read_all(tried, stream);
    sources
}

fn read_all(tried: &mut TestProxy, stream: u64) -> Vec<ProxyEffect> {
    let (stream, bytes) = (StreamId::new(stream), u64::MAX);
    tried.step(vec![ProxyEvent::Client(Event::StreamCredit {
        stream,
        bytes,
    })])
}

/// Returns a response that fills a quarter of a window.
fn large_event(revision: i64) -> WatchResponse {
    let mut large = events(&[revision]);
    large.events[0].kv.as_mut().unwrap().value = vec![0; 1 << 20].into();
    large
}

/// Returns a proxy whose stream 1 is blocked by four watches, and their sources. Further ones are
/// suspended.
fn blocked(suspended: usize) -> (TestProxy, Vec<StreamId>) {
    let mut tried = TestProxy::new(settings());
    let sources = watch_many(&mut tried, 1, 4 + suspended);
    for source in &sources {
        tried.watch_event(*source, large_event(6));
    }
    assert_eq!(tried.proxy.sources(), 4);
    (tried, sources[..4].to_vec())
}

fn end_all(
    tried: &mut TestProxy,
    sources: &[StreamId],
    failure: UpstreamError,
) -> Vec<ProxyEffect> {
    let end = |&source| ProxyEvent::Unwatched { source, failure };
    tried.step(sources.iter().map(end).collect())
}

/// Goal: the copies of a response for different start revisions are limited, and the other watches
/// resume at their own revisions.
#[test]
fn copies_for_different_starts_are_limited() {
    let mut tried = TestProxy::new(settings());
    let (source, _) = opened(&tried.watch(1, 1))[0];
    tried.watch_event(source, created(30));
    for stream in 2..=20 {
        assert_eq!(opened(&tried.watch(stream, stream.cast_signed())), []);
    }
    let mut response = large_event(30);
    response.events.insert(0, events(&[1]).events.remove(0));
    let effects = tried.watch_event(source, response);
    assert_eq!(opened(&effects)[0].1, 18);
    let received = delivered(effects);
    assert_eq!(received.iter().filter(|it| !it.1.is_empty()).count(), 17);
}

#[test]
fn a_missed_response_is_read_only_once_more() {
    let (mut tried, _) = blocked(20);
    for _ in 0..5 {
        let resumed = opened(&read_all(&mut tried, 1));
        assert_eq!(resumed.len(), 4);
        for (source, start) in resumed {
            assert_eq!(start, 6);
            assert_eq!(opened(&tried.watch_event(source, created(6))), []);
            let effects = tried.watch_event(source, large_event(6));
            assert_eq!(opened(&effects), []);
            assert_eq!(delivered(effects), [(1, vec![6])]);
        }
    }
    assert_eq!(tried.proxy.sources(), 24);
}

#[test]
fn a_busy_watch_does_not_displace_a_resumed_one() {
    let (mut tried, running) = blocked(1);
    let (resumed, _) = opened(&read_all(&mut tried, 1))[0];
    tried.watch_event(resumed, created(6));
    for revision in 7..11 {
        tried.watch_event(running[0], large_event(revision));
    }
    assert_eq!(
        delivered(tried.watch_event(resumed, large_event(6))).len(),
        1
    );
    assert_eq!(delivered(tried.watch_event(resumed, large_event(7))), []);
}

#[test]
fn a_source_without_a_response_does_not_stop_the_resumption() {
    let (mut tried, _) = blocked(5);
    assert_eq!(opened(&read_all(&mut tried, 1)).len(), 4);
    let deadline = tried.now.after(Duration::from_secs(2));
    assert_eq!(tried.proxy.deadline(), Some(deadline));
    assert_eq!(opened(&tried.wait(2000)).len(), 1);
}

#[test]
fn a_progress_request_waits_for_the_watches_that_are_not_cancelled() {
    let (mut tried, _) = blocked(2);
    tried.request(
        1,
        RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 5 }),
    );
    let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
    assert!(tried.request(1, request).is_empty());
    assert_eq!(opened(&read_all(&mut tried, 1)).len(), 1);
    let mut effects = tried.wait(20);
    effects.retain(|effect| matches!(effect, ProxyEffect::Progress { .. }));
    assert_eq!(effects.len(), 5);
}

/// Goal: after the host has dropped responses, a few watches of all streams resume at the same
/// member.
#[test]
fn dropped_responses_are_read_again_after_a_pause() {
    let mut tried = TestProxy::new(settings());
    let sources = Vec::from_iter((1..=8).flat_map(|stream| watch_many(&mut tried, stream, 10)));
    let failure = UpstreamError::Said(ApiError::TooManyRequests);
    let effects = end_all(&mut tried, &sources, failure);
    assert!(
        effects
            .iter()
            .all(|it| matches!(it, ProxyEffect::Unwatch { .. }))
    );
    let mut streams = Vec::new();
    for (source, _) in opened(&tried.wait(50)) {
        tried.watch_event(source, created(6));
        streams.push(delivered(tried.watch_event(source, large_event(6)))[0].0);
    }
    assert_eq!(streams, [1, 2, 3, 4, 5, 6, 7, 8].repeat(2));
}

#[test]
fn a_stream_with_many_watches_resumes_behind_the_others() {
    let mut tried = TestProxy::new(settings());
    let sources = [watch_many(&mut tried, 1, 300), watch_many(&mut tried, 2, 1)].concat();
    let resumed = opened(&end_all(&mut tried, &sources, UpstreamError::Lost));
    assert_eq!((resumed[0].0, resumed.len()), (sources[300], 257));
    assert_eq!(
        opened(&tried.watch_event(resumed[1].0, created(9))).len(),
        1
    );
}

#[test]
fn a_response_that_is_too_large_is_not_read_again() {
    for error in [ApiError::ResponseDropped, ApiError::ResponseTooLarge] {
        let mut tried = TestProxy::new(settings());
        let sources = watch_many(&mut tried, 1, 1);
        let effects = format!(
            "{:?}",
            end_all(&mut tried, &sources, UpstreamError::Said(error))
        );
        assert!(effects.contains("End(ResponseTooLarge)") && !effects.contains("Turn"));
        assert_eq!(tried.proxy.sources(), 0);
    }
}

/// Goal: small events fill the window with their memory. The stream ends only if its client keeps
/// sending requests without reading them.
#[test]
fn many_small_events_block_a_stream() {
    let mut tried = TestProxy::new(settings());
    let source = watch_many(&mut tried, 1, 1)[0];
    tried.watch_event(source, events(&vec![6; 100_000]));
    assert_eq!(delivered(tried.watch_event(source, events(&[7]))), []);
    let cancel = || RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 9 });
    let ended = (0..100_000).find(|_| !tried.request(1, cancel()).is_empty());
    assert_eq!(ended, Some(fated_core::kernel::limits::PROXY_REQUESTS_MAX));
}

/// Goal: frequent progress requests do not restart a slow one. Method: one source responds in each
/// millisecond, and the client sends a request in each.
#[test]
fn a_slow_progress_request_completes_beside_further_ones() {
    let mut tried = TestProxy::new(settings());
    let sources = watch_many(&mut tried, 1, 100);
    let request = || RequestUnion::ProgressRequest(WatchProgressRequest {});
    let mut effects = Vec::new();
    for source in &sources {
        effects.extend(tried.wait(1));
        effects.extend(tried.request(1, request()));
        effects.extend(tried.watch_event(*source, progress(5)));
    }
    assert_eq!(effects.len(), sources.len() + 1);
    assert_eq!(delivered(effects), [(1, vec![])]);
    assert_eq!(tried.wait(40).len(), sources.len());
}
