//! Tests the proxy and the gateway step by step.

use std::time::Duration;

use bytes::Bytes;
use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, Event, Identity, Instant, LinkId, RangeChunk, Request,
    Response, StreamId, StreamItem, StreamRequest, TokenDigest,
};
use fated_proto::{
    etcdserverpb::{
        LeaseKeepAliveRequest, MemberListRequest, PutRequest, PutResponse, RangeRequest,
        RangeResponse, ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest,
        WatchResponse, watch_request::RequestUnion,
    },
    mvccpb::{Event as KeyEvent, KeyValue},
};

use super::*;

mod discovery;
mod invalidation;
mod order;
mod renewals;
mod resumptions;
mod watches;

fn settings() -> ProxySettings {
    ProxySettings {
        endpoints: vec!["a".to_owned(), "b".to_owned()],
        sync_interval: None,
        namespace: Bytes::new(),
        advertised: None,
        registration: None,
        ordered: false,
    }
}

/// A proxy under test.
struct TestProxy {
    proxy: Proxy,
    now: Instant,
    calls: u64,
}

impl TestProxy {
    fn new(settings: ProxySettings) -> Self {
        let mut tried = Self {
            proxy: Proxy::new(settings, 1),
            now: Instant::ZERO,
            calls: 0,
        };
        tried.step(Vec::new());
        tried
    }

    fn step(&mut self, mut events: Vec<ProxyEvent>) -> Vec<ProxyEffect> {
        let mut effects = Vec::new();
        self.proxy.step(self.now, &mut events, &mut effects);
        self.proxy.check();
        effects
    }

    fn wait(&mut self, millis: u64) -> Vec<ProxyEffect> {
        self.now = self.now.after(Duration::from_millis(millis));
        self.step(Vec::new())
    }

    fn call(&mut self, identity: Identity, request: Request) -> (CallId, Vec<ProxyEffect>) {
        self.calls += 1;
        let call = CallId::new(self.calls);
        let credentials = Credentials {
            identity,
            ..Credentials::default()
        };
        let effects = self.step(vec![ProxyEvent::Client(Event::Call {
            call,
            credentials,
            request,
        })]);
        (call, effects)
    }

    /// Opens a stream with one watch.
    fn watch(&mut self, stream: u64, start_revision: i64) -> Vec<ProxyEffect> {
        self.step(vec![ProxyEvent::Client(Event::StreamOpened {
            stream: StreamId::new(stream),
            credentials: Credentials::default(),
        })]);
        self.request(stream, create(start_revision))
    }

    fn request(&mut self, stream: u64, request: RequestUnion) -> Vec<ProxyEffect> {
        let request = WatchRequest {
            request_union: Some(request),
        };
        self.step(vec![ProxyEvent::Client(Event::StreamItem {
            stream: StreamId::new(stream),
            item: StreamRequest::Watch(request),
        })])
    }

    fn watch_event(&mut self, source: StreamId, response: WatchResponse) -> Vec<ProxyEffect> {
        let response = Box::new(response);
        self.step(vec![ProxyEvent::Watched { source, response }])
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

fn create(start_revision: i64) -> RequestUnion {
    RequestUnion::CreateRequest(WatchCreateRequest {
        key: Bytes::from_static(b"k"),
        start_revision,
        ..WatchCreateRequest::default()
    })
}

fn progress(revision: i64) -> WatchResponse {
    WatchResponse {
        watch_id: -1,
        header: header(revision),
        ..WatchResponse::default()
    }
}

fn created(revision: i64) -> WatchResponse {
    WatchResponse {
        header: header(revision),
        created: true,
        ..WatchResponse::default()
    }
}

fn events(revisions: &[i64]) -> WatchResponse {
    let event = |revision: &i64| KeyEvent {
        kv: Some(KeyValue {
            key: Bytes::from_static(b"k"),
            mod_revision: *revision,
            ..KeyValue::default()
        }),
        ..KeyEvent::default()
    };
    WatchResponse {
        header: header(*revisions.last().unwrap()),
        events: revisions.iter().map(event).collect(),
        ..WatchResponse::default()
    }
}

/// Returns the only request sent to a member, with its ID and endpoint.
fn sent_request(effects: &[ProxyEffect]) -> (CallId, usize, Request) {
    let mut sent_request = effects.iter().filter_map(|effect| match effect {
        ProxyEffect::Ask {
            ask,
            endpoint,
            request,
            ..
        } => Some((*ask, *endpoint, request.clone())),
        _ => None,
    });
    let first = sent_request.next().expect("a request is sent");
    assert!(sent_request.next().is_none(), "exactly one request is sent");
    first
}

/// Returns the opened sources and their start revisions.
fn opened(effects: &[ProxyEffect]) -> Vec<(StreamId, i64)> {
    let opened = effects.iter().filter_map(|effect| match effect {
        ProxyEffect::Watch { source, create, .. } => Some((*source, create.start_revision)),
        _ => None,
    });
    opened.collect()
}

/// Returns the revisions of the events sent on each stream.
fn delivered(effects: Vec<ProxyEffect>) -> Vec<(u64, Vec<i64>)> {
    let delivered = effects.into_iter().filter_map(|effect| match effect {
        ProxyEffect::Client(Effect::Stream { stream, item }) => match item.single() {
            StreamItem::Watch { response, .. } => {
                let events = response.events.iter();
                let events = events.map(|event| event.kv.as_ref().unwrap().mod_revision);
                Some((stream.get(), events.collect()))
            }
            StreamItem::Shared { .. } | StreamItem::End(_) => None,
        },
        _ => None,
    });
    delivered.collect()
}

fn replies(effects: &[ProxyEffect]) -> Vec<(CallId, Result<Response, ApiError>)> {
    let replies = effects.iter().filter_map(|effect| match effect {
        ProxyEffect::Client(Effect::Reply { call, result }) => Some((*call, result.clone())),
        _ => None,
    });
    replies.collect()
}

fn put(key: &'static str) -> Request {
    Request::Put(PutRequest {
        key: Bytes::from_static(key.as_bytes()),
        ..PutRequest::default()
    })
}

fn read(key: &'static str) -> Request {
    Request::Range(RangeRequest {
        key: Bytes::from_static(key.as_bytes()),
        serializable: true,
        ..RangeRequest::default()
    })
}

fn response_event(ask: CallId, response: Response) -> Vec<ProxyEvent> {
    let outcome = Ok(response);
    vec![ProxyEvent::Answered { ask, outcome }]
}

fn failed(ask: CallId, failure: UpstreamError) -> Vec<ProxyEvent> {
    let outcome = Err(failure);
    vec![ProxyEvent::Answered { ask, outcome }]
}

#[test]
fn only_undelivered_writes_are_retried() {
    let mut tried = TestProxy::new(settings());
    let (call, effects) = tried.call(Identity::Anonymous, put("k"));
    let (ask, first, _) = sent_request(&effects);
    let effects = tried.step(failed(ask, UpstreamError::Unreachable));
    let (ask, second, _) = sent_request(&effects);
    assert_ne!(first, second);
    let effects = tried.step(failed(ask, UpstreamError::Lost));
    let lost = Err(ApiError::TimeoutDueToConnectionLost);
    assert_eq!(replies(&effects), [(call, lost)]);
    assert_eq!(tried.proxy.deadline(), None);
    // A read is repeated in both cases.
    let (_, effects) = tried.call(Identity::Anonymous, read("k"));
    sent_request(&tried.step(failed(sent_request(&effects).0, UpstreamError::Lost)));
}

/// Goal: the proxy leaves a failed member even if the timeout of all clients is shorter than the
/// time that detecting the failure takes.
#[test]
fn client_timeouts_do_not_hide_member_failure() {
    let mut tried = TestProxy::new(settings());
    let (call, effects) = tried.call(Identity::Anonymous, put("k"));
    let (_, silent, _) = sent_request(&effects);
    let cancel = |call| vec![ProxyEvent::Client(Event::Cancel { call })];
    let (probe, active, _) = sent_request(&tried.step(cancel(call)));
    assert_eq!(active, silent);
    // A single test request is sent.
    let (call, _) = tried.call(Identity::Anonymous, put("k"));
    assert!(matches!(
        tried.step(cancel(call))[..],
        [ProxyEffect::GiveUp { .. }]
    ));
    tried.step(failed(probe, UpstreamError::Unreachable));
    let (_, effects) = tried.call(Identity::Anonymous, put("k"));
    assert_ne!(sent_request(&effects).1, silent);
}

#[test]
fn renewals_follow_the_proxy_to_the_next_member_and_writes_do_not() {
    let mut tried = TestProxy::new(settings());
    let renewal = Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 7 });
    let (call, effects) = tried.call(Identity::Anonymous, renewal);
    let (old, endpoint, _) = sent_request(&effects);
    tried.call(Identity::Anonymous, put("k"));
    let (new, next, _) = sent_request(&tried.step(vec![ProxyEvent::Unreachable { endpoint }]));
    assert_ne!(next, endpoint);
    assert!(tried.step(failed(old, UpstreamError::Lost)).is_empty());
    let renewed = Response::LeaseKeepAlive(Default::default());
    let effects = tried.step(response_event(new, renewed.clone()));
    assert_eq!(replies(&effects), [(call, Ok(renewed))]);
}

#[test]
fn retries_end_after_the_timeout() {
    let mut tried = TestProxy::new(settings());
    let (call, effects) = tried.call(Identity::Anonymous, read("k"));
    let mut ask = sent_request(&effects).0;
    for _ in 0..1000 {
        let mut effects = tried.step(failed(ask, UpstreamError::Unreachable));
        effects.extend(tried.wait(50));
        if let [(response_event, Err(_))] = &replies(&effects)[..] {
            assert_eq!(*response_event, call);
            return;
        }
        ask = sent_request(&effects).0;
    }
    panic!("the request is still pending");
}

#[test]
fn cached_reads_are_per_user_until_a_write() {
    let mut tried = TestProxy::new(settings());
    let ann = || Identity::Token(TokenDigest::new([1; TokenDigest::BYTES]));
    let answer = |revision| {
        Response::Range(RangeResponse {
            header: header(revision),
            ..RangeResponse::default()
        })
    };
    let (_, effects) = tried.call(ann(), read("k"));
    tried.step(response_event(sent_request(&effects).0, answer(5)));
    let (call, effects) = tried.call(ann(), read("k"));
    assert_eq!(replies(&effects), [(call, Ok(answer(5)))]);
    // Other clients do not receive the cached response.
    let (_, effects) = tried.call(Identity::Anonymous, read("k"));
    tried.step(failed(
        sent_request(&effects).0,
        UpstreamError::Said(ApiError::UserEmpty),
    ));
    // A response read before a write is not cached after it, even if it arrives later.
    let (_, early) = tried.call(Identity::Anonymous, read("k"));
    let (_, effects) = tried.call(ann(), put("k"));
    let written = PutResponse {
        header: header(6),
        ..PutResponse::default()
    };
    tried.step(response_event(
        sent_request(&effects).0,
        Response::Put(written),
    ));
    tried.step(response_event(sent_request(&early).0, answer(5)));
    for identity in [ann(), Identity::Anonymous] {
        let (_, effects) = tried.call(identity, read("k"));
        tried.step(response_event(sent_request(&effects).0, answer(6)));
    }
    let (call, effects) = tried.call(ann(), read("k"));
    assert_eq!(replies(&effects), [(call, Ok(answer(6)))]);
    tried.wait(2000);
    sent_request(&tried.call(ann(), read("k")).1);
}

/// Goal: a cluster restored from a snapshot has a lower revision, and watches do not wait for the
/// earlier one.
#[test]
fn a_restored_cluster_resets_the_revision() {
    let mut tried = TestProxy::new(settings());
    let put_response = |cluster_id, revision| PutResponse {
        header: Some(ResponseHeader {
            cluster_id,
            revision,
            ..ResponseHeader::default()
        }),
        ..PutResponse::default()
    };
    for (cluster, revision) in [(1, 100), (2, 5)] {
        let (_, effects) = tried.call(Identity::Anonymous, put("k"));
        let written = Response::Put(put_response(cluster, revision));
        tried.step(response_event(sent_request(&effects).0, written));
    }
    let (source, _) = opened(&tried.watch(1, 0))[0];
    let mut first = created(5);
    first.header = put_response(2, 5).header;
    tried.watch_event(source, first);
    assert_eq!(
        delivered(tried.watch_event(source, events(&[6])))[..],
        [(1, vec![6])]
    );
}

#[test]
fn keys_below_a_prefix_are_all_that_there_is() {
    let mut tried = TestProxy::new(ProxySettings {
        namespace: Bytes::from_static(b"n/"),
        ..settings()
    });
    let all = Request::Range(RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..RangeRequest::default()
    });
    let (call, effects) = tried.call(Identity::Anonymous, all);
    let (ask, _, request) = sent_request(&effects);
    let Request::Range(range) = request else {
        panic!("it stays a range");
    };
    assert_eq!(
        (&range.key[..], &range.range_end[..]),
        (&b"n/\0"[..], &b"n0"[..])
    );
    let pair = |key: &'static [u8]| KeyValue {
        key: Bytes::from_static(key),
        ..KeyValue::default()
    };
    let found = |key| RangeResponse {
        kvs: vec![pair(key)],
        ..RangeResponse::default()
    };
    let effects = tried.step(response_event(ask, Response::Range(found(b"n/a"))));
    let seen = Response::Range(found(b"a"));
    assert_eq!(replies(&effects), [(call, Ok(seen))]);
}

#[test]
fn the_gateway_skips_failed_targets() {
    let target = |address: &str, priority, weight| Target {
        address: address.into(),
        priority,
        weight,
    };
    let targets = vec![
        target("a:1", 0, 0),
        target("b:1", 0, 0),
        target("c:1", 1, 5),
    ];
    let mut gateway = Gateway::new(targets, Duration::from_secs(60), 1);
    let mut step = |now: u64, event: Option<GatewayEvent>| {
        let (mut events, mut effects) = (Vec::from_iter(event), Vec::new());
        gateway.step(
            Instant::from_nanos(now * 1_000_000_000),
            &mut events,
            &mut effects,
        );
        effects
    };
    let connection = LinkId::new(1);
    let accepted = || Some(GatewayEvent::Accepted { connection });
    let failed = |target| {
        Some(GatewayEvent::Failed {
            connection,
            target,
            reason: "refused".to_owned(),
        })
    };
    let chosen = |effects: Vec<GatewayEffect>| {
        effects.into_iter().find_map(|effect| match effect {
            GatewayEffect::Connect { target, .. } => Some(target),
            _ => None,
        })
    };
    let first = chosen(step(0, accepted())).unwrap();
    let second = chosen(step(0, accepted())).unwrap();
    assert_eq!(
        first + second,
        1,
        "the two targets of the best priority alternate"
    );
    assert_eq!(chosen(step(0, failed(first))), Some(second));
    assert_eq!(chosen(step(0, failed(second))), Some(2));
    let probed = |target, outcome| Some(GatewayEvent::Probed { target, outcome });
    let silent = |target| probed(target, Err("refused".to_owned()));
    let probes = [0, 1, 2].map(|target| GatewayEffect::Probe { target });
    assert!(step(0, failed(2)).ends_with(&probes));
    assert_eq!([step(0, silent(0)), step(0, silent(1))].concat(), []);
    assert_eq!(step(0, silent(2)), [GatewayEffect::Refuse { connection }]);
    assert_eq!(step(59, None), []);
    assert_eq!(step(60, None), probes);
    assert_eq!(step(120, accepted()), [], "rounds do not overlap");
    assert_eq!(chosen(step(121, probed(1, Ok(())))), Some(1));
    assert_eq!(chosen(step(122, accepted())), Some(1));
}

#[test]
fn the_gateway_pauses_between_probes() {
    let target = Target {
        address: "a:1".into(),
        priority: 0,
        weight: 0,
    };
    let mut gateway = Gateway::new(vec![target], Duration::from_nanos(1), 1);
    let mut events = vec![GatewayEvent::Failed {
        connection: LinkId::new(1),
        target: 0,
        reason: "refused".to_owned(),
    }];
    gateway.step(Instant::from_nanos(0), &mut events, &mut Vec::new());
    assert_eq!(gateway.deadline(), Some(Instant::from_nanos(100_000_000)));
}

/// Returns the effects that concern streams that require a leader.
fn leader_effects(effects: &[ProxyEffect]) -> Vec<String> {
    let name = |effect: &ProxyEffect| match effect {
        ProxyEffect::Watch {
            source, endpoint, ..
        } => Some(format!("watch {source} at {endpoint}")),
        ProxyEffect::Unwatch { source } => Some(format!("unwatch {source}")),
        ProxyEffect::Client(Effect::Stream { stream, item }) => Some(format!("{stream} {item:?}")),
        _ => None,
    };
    effects.iter().filter_map(name).collect()
}

/// Goal: keep-alive streams end when no member has a leader, but not before all members have been
/// tried.
#[test]
fn a_stream_that_requires_a_leader_ends_with_the_last_one() {
    let mut tried = TestProxy::new(settings());
    let required = |stream| {
        let stream = StreamId::new(stream);
        vec![ProxyEvent::Client(Event::LeaderRequired { stream })]
    };
    let unwatched = |failure| {
        let source = StreamId::ZERO;
        vec![ProxyEvent::Unwatched { source, failure }]
    };
    let first = leader_effects(&tried.step(required(7)));
    assert_eq!(first.len(), 1, "{first:?}");
    assert!(tried.step(required(8)).is_empty(), "one watch serves all");
    tried.watch_event(StreamId::ZERO, created(5));
    let no_leader = UpstreamError::Said(ApiError::NoLeader);
    for failure in [no_leader, UpstreamError::Unreachable] {
        assert!(leader_effects(&tried.step(unwatched(failure))).is_empty());
        assert_eq!(leader_effects(&tried.wait(100)).len(), 1, "another member");
    }
    let ended = leader_effects(&tried.step(unwatched(no_leader)));
    assert_eq!(ended, ["7 End(NoLeader)", "8 End(NoLeader)"]);
    assert!(tried.wait(1000).is_empty(), "no stream requires a leader");

    tried.step(required(9));
    let stream = StreamId::new(9);
    let closed = tried.step(vec![ProxyEvent::Client(Event::StreamClosed { stream })]);
    assert_eq!(leader_effects(&closed), ["unwatch 0"]);
}

/// Goal: a member authorizes a new watch even if an equal one is open, and they share a source
/// afterwards. Without a token, a verdict is reused for a second.
#[test]
fn a_member_authorizes_new_watches() {
    let token = Identity::Token(TokenDigest::new([1; 16]));
    for (identity, pause) in [(token, 0), (Identity::Anonymous, 1000)] {
        let mut tried = TestProxy::new(settings());
        let mut watch = |stream, response| {
            tried.wait(pause);
            tried.step(vec![ProxyEvent::Client(Event::StreamOpened {
                stream: StreamId::new(stream),
                credentials: Credentials {
                    identity: identity.clone(),
                    ..Credentials::default()
                },
            })]);
            let [(source, 0)] = opened(&tried.request(stream, create(0)))[..] else {
                panic!("the watch must reach a member");
            };
            tried.watch_event(source, response);
            assert_eq!(tried.proxy.sources(), 1);
            source
        };
        let source = watch(1, created(5));
        watch(2, created(5));
        let rejected = WatchResponse {
            canceled: true,
            ..created(5)
        };
        watch(3, rejected);
        let delivered = delivered(tried.watch_event(source, events(&[6])));
        assert_eq!(delivered, [(1, vec![6]), (2, vec![6])]);
    }
}

#[test]
fn the_member_list_is_read_only_once_with_the_token_of_a_client() {
    let mut tested = TestProxy::new(ProxySettings {
        sync_interval: Some(Duration::from_secs(1)),
        ..settings()
    });
    let token = Identity::Token(TokenDigest::new([7; TokenDigest::BYTES]));
    tested.call(token.clone(), Request::Health);
    let mut running = CallId::new(1);
    for expected in [token, Identity::Anonymous] {
        let outcome = Err(UpstreamError::Said(ApiError::UserEmpty));
        tested.step(vec![ProxyEvent::Answered {
            ask: running,
            outcome,
        }]);
        let effects = tested.wait(2000);
        let [
            ProxyEffect::Ask {
                ask,
                credentials,
                request: Request::MemberList(MemberListRequest { linearizable: true }),
                ..
            },
        ] = &effects[..]
        else {
            panic!("{effects:?}");
        };
        assert_eq!(credentials.identity, expected);
        running = *ask;
    }
}

/// Goal: as at a member, a negative revision is the current one, which the first chunk fixes for
/// the whole stream, and a negative limit is none.
#[test]
fn a_stream_with_negative_numbers_has_chunks_of_one_revision() {
    let mut proxy = TestProxy::new(settings());
    let request = RangeRequest {
        revision: -1,
        limit: -1,
        ..RangeRequest::default()
    };
    let chunk = RangeChunk {
        request,
        after: None,
        keys_max: 10,
    };
    let (_, effects) = proxy.call(Identity::Anonymous, Request::RangeChunk(chunk));
    let (ask, _, request) = sent_request(&effects);
    assert!(matches!(request, Request::Range(range) if range.limit == 10));
    let first = RangeResponse {
        header: header(7),
        more: true,
        ..RangeResponse::default()
    };
    let effects = proxy.step(response_event(ask, Response::Range(first)));
    let [(_, Ok(Response::RangeChunk(chunk)))] = &replies(&effects)[..] else {
        panic!("no chunk in {effects:?}");
    };
    assert_eq!((chunk.revision, chunk.last), (7, false));
}

#[test]
fn a_later_chunk_waits_for_a_member_that_lags() {
    let mut proxy = TestProxy::new(settings());
    let chunk = RangeChunk {
        request: RangeRequest {
            revision: 7,
            serializable: true,
            ..RangeRequest::default()
        },
        after: Some(Bytes::from_static(b"k")),
        keys_max: 10,
    };
    let (call, effects) = proxy.call(Identity::Anonymous, Request::RangeChunk(chunk));
    let future = UpstreamError::Said(ApiError::FutureRev);
    let (ask, _, request) = sent_request(&proxy.step(failed(sent_request(&effects).0, future)));
    assert!(matches!(request, Request::Range(range) if range.revision == 7 && !range.serializable));
    // The cluster was set back, so the read is not repeated again.
    let effects = proxy.step(failed(ask, future));
    assert_eq!(replies(&effects), [(call, Err(ApiError::FutureRev))]);
}

#[test]
fn a_chunk_of_large_values_is_limited_in_bytes() {
    let mut proxy = TestProxy::new(settings());
    let chunk = RangeChunk {
        request: RangeRequest::default(),
        after: None,
        keys_max: 10,
    };
    let (_, effects) = proxy.call(Identity::Anonymous, Request::RangeChunk(chunk));
    let large = KeyValue {
        value: Bytes::from(vec![0; 600_000]),
        ..KeyValue::default()
    };
    let all = Response::Range(RangeResponse {
        kvs: vec![large; 5],
        ..RangeResponse::default()
    });
    let effects = proxy.step(response_event(sent_request(&effects).0, all));
    let [(_, Ok(Response::RangeChunk(chunk)))] = &replies(&effects)[..] else {
        panic!("the call must receive a chunk");
    };
    assert_eq!((chunk.response.kvs.len(), chunk.last), (2, false));
}

#[test]
fn a_write_that_a_learner_rejects_goes_to_another_endpoint_if_there_is_one() {
    const ERROR: ApiError = ApiError::NotSupportedForLearner;
    for count in [1, 2] {
        let mut settings = settings();
        settings.endpoints.truncate(count);
        let mut tested = TestProxy::new(settings);
        let (call, effects) = tested.call(Identity::Anonymous, Request::Put(PutRequest::default()));
        let (ask, learner, _) = sent_request(&effects);
        let outcome = Err(UpstreamError::Said(ERROR));
        let effects = tested.step(vec![ProxyEvent::Answered { ask, outcome }]);
        match count {
            1 => assert_eq!(replies(&effects), [(call, Err(ERROR))]),
            _ => assert_ne!(sent_request(&effects).1, learner),
        }
    }
}
