//! Tests of the work for watches that takes several steps.

use rpc::watch_request::RequestUnion;

use super::*;

/// Stream with `MANY_WATCHES` watches, whose client reads nothing.
const STALLED: StreamId = StreamId::new(1);
const READER: StreamId = StreamId::new(2);
const MANY_WATCHES: usize = 5000;

fn request(stream: StreamId, request: RequestUnion) -> Event {
    let request_union = Some(request);
    let item = StreamRequest::Watch(rpc::WatchRequest { request_union });
    Event::StreamItem { stream, item }
}

/// Opens a stream with equal watches of the key `k`.
fn watch(world: &mut TestCluster, stream: StreamId, count: usize, start_revision: i64) {
    let create = rpc::WatchCreateRequest {
        key: "k".into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    let credentials = Credentials::default();
    let mut events = vec![Event::StreamOpened {
        stream,
        credentials,
    }];
    events.extend((0..count).map(|_| request(stream, RequestUnion::CreateRequest(create.clone()))));
    world.step(0, events);
    (world.queue).retain(|_, it| {
        !matches!(
            it.2,
            Event::StreamCredit {
                stream: STALLED,
                ..
            }
        )
    });
    world.streams.clear();
}

fn with_many_watches(start_revision: i64) -> TestCluster {
    let config = NodeConfig {
        stream_window_bytes: 10_000,
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(1, config);
    world.run_until("ready", TestCluster::all_ready);
    watch(&mut world, STALLED, MANY_WATCHES, start_revision);
    watch(&mut world, READER, 1, 0);
    world
}

fn node(world: &TestCluster) -> &Node<Memory> {
    world.members[0].node.as_ref().unwrap()
}

fn responses(world: &TestCluster) -> impl Iterator<Item = &rpc::WatchResponse> {
    world.streams.iter().map(|sent| match sent {
        (READER, StreamItem::Watch { response, .. }) => &**response,
        other => panic!("{other:?}"),
    })
}

/// Returns the revision and the number of events of each response.
fn summary(world: &TestCluster) -> Vec<(i64, usize)> {
    Vec::from_iter(responses(world).map(|it| (it.header.unwrap().revision, it.events.len())))
}

/// Goal: a step handles only some of the recipients of an event. Progress and later writes wait for
/// the others.
#[test]
fn an_event_for_many_watches_takes_several_steps() {
    for start_revision in [0, 3] {
        let mut world = with_many_watches(start_revision);
        world.put(0, "other", "v").unwrap();
        world.put(0, "k", "v").unwrap();
        let progress = RequestUnion::ProgressRequest(rpc::WatchProgressRequest {});
        world.step(0, vec![request(READER, progress)]);
        world.send(0, Request::Put(put("k", "later")));
        let mut behind = 0;
        while behind < MANY_WATCHES {
            let count = node(&world).watch_counters().watchers_behind;
            assert!(count == MANY_WATCHES || node(&world).machine().store().revision() == 3);
            assert!(count - mem::replace(&mut behind, count) <= 2048);
            assert!(world.now < 60 * SECOND);
            world.advance();
        }
        world.run_for(SECOND);
        assert_eq!(summary(&world), [(3, 1), (3, 0), (4, 1)]);
    }
}

/// Goal: the watches of a closed stream get no events while they are removed over several steps.
#[test]
fn a_stream_with_many_watches_closes_during_a_delivery() {
    let mut world = with_many_watches(0);
    world.put(0, "k", "v").unwrap();
    world.step(0, vec![Event::StreamClosed { stream: STALLED }]);
    assert_eq!(node(&world).watch_counters().watchers, 1);
    world.put(0, "k", "later").unwrap();
    world.run_for(SECOND);
    assert_eq!(summary(&world), [(2, 1), (3, 1)]);
    assert!(format!("{:?}", node(&world).watches).len() < 10_000);
}

/// Goal: the headers of a stream never decrease. Method: a large deletion pauses the applier, so
/// that the step of a request first applies two puts.
#[test]
fn a_request_precedes_the_revisions_of_its_step() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for number in 0..1500 {
        world.send(0, Request::Put(put(&format!("x{number}"), "v")));
    }
    world.run_for(SECOND);
    watch(&mut world, READER, 0, 0);
    let start_revision = node(&world).machine().store().revision() + 2;
    let delete = Request::DeleteRange(rpc::DeleteRangeRequest {
        key: "x".into(),
        range_end: "y".into(),
        prev_kv: false,
    });
    let write = Request::Put(put("k", "v"));
    let requests = [delete, write.clone(), write];
    let calls = (1 << 40..).zip(requests).map(|(id, request)| Event::Call {
        call: CallId::new(id),
        credentials: Credentials::default(),
        request,
    });
    world.step(0, calls.collect());
    world.run_until("a pause", |it| node(it).applier.is_paused());
    let create = RequestUnion::CreateRequest(rpc::WatchCreateRequest {
        key: "k".into(),
        start_revision,
        ..Default::default()
    });
    for _ in 0..10 {
        world.now += SECOND / 1000;
        world.step(0, vec![request(READER, create.clone())]);
    }
    let summary = summary(&world);
    assert!(summary.contains(&(start_revision, 1)));
    assert!(summary.is_sorted_by_key(|(revision, _)| *revision));
}

/// Goal: a compaction does not pause the applier if it fails, or if no watch needs previous values.
#[test]
fn only_a_compaction_that_removes_needed_values_waits() {
    for (watches, revision, is_paused) in [(1, 2, true), (0, 2, false), (1, 3, false)] {
        let mut world = TestCluster::new(1, NodeConfig::default());
        world.run_until("ready", TestCluster::all_ready);
        watch(&mut world, READER, watches, 0);
        let physical = false;
        let compact = Request::Compact(rpc::CompactionRequest { revision, physical });
        let requests = [Request::Put(put("k", "v")), compact];
        let calls = (1 << 40..).zip(requests).map(|(id, request)| Event::Call {
            call: CallId::new(id),
            credentials: Credentials::default(),
            request,
        });
        world.step(0, calls.collect());
        world.run_until("the put", |it| node(it).machine().store().revision() == 2);
        assert_eq!(node(&world).applier.is_paused(), is_paused);
    }
}

/// Goal: a compaction keeps the previous values for a watch that is created in its step. Method: a
/// large deletion pauses the applier, so that its timer applies a put before the request.
#[test]
fn a_compaction_waits_for_a_watch_of_its_step() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.put(0, "k", "v").unwrap();
    for number in 0..1500 {
        world.send(0, Request::Put(put(&format!("x{number}"), "v")));
    }
    world.run_for(SECOND);
    watch(&mut world, READER, 0, 0);
    let deletion = node(&world).machine().store().revision() + 1;
    let delete = Request::DeleteRange(rpc::DeleteRangeRequest {
        key: "x".into(),
        range_end: "y".into(),
        prev_kv: false,
    });
    let (revision, physical) = (deletion + 1, false);
    let compact = Request::Compact(rpc::CompactionRequest { revision, physical });
    let requests = [delete, Request::Put(put("k", "later")), compact];
    let calls = (1 << 40..).zip(requests).map(|(id, request)| Event::Call {
        call: CallId::new(id),
        credentials: Credentials::default(),
        request,
    });
    world.step(0, calls.collect());
    world.run_until("the deletion", |it| {
        let machine = node(it).machine();
        machine.store().revision() == deletion && !machine.has_unfinished_entry()
    });
    let create = RequestUnion::CreateRequest(rpc::WatchCreateRequest {
        key: "k".into(),
        prev_kv: true,
        ..Default::default()
    });
    world.now += SECOND / 1000;
    world.step(0, vec![request(READER, create)]);
    world.run_for(SECOND);
    assert_eq!(node(&world).machine().store().compact_revision(), revision);
    assert_eq!(summary(&world), [(deletion, 0), (revision, 1)]);
    let mut events = responses(&world).flat_map(|it| &it.events);
    assert!(events.all(|it| it.prev_kv.is_some()));
}
