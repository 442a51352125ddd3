//! Tests of the events and previous values that workers read for watches.

use fated_proto::mvccpb::Event as KeyEvent;

use super::*;
use crate::{
    kernel::{DiskError, DiskErrorKind, ReadOutcome},
    watch::History,
};

const STREAM: StreamId = StreamId::new(1);

/// Returns a member with four committed versions of each key, and their deletion.
fn with_history(value_bytes: usize) -> TestCluster {
    let mut world = filled(1, NodeConfig::default());
    for value in ["a", "b", "c"] {
        world.overwrite(0, &value.repeat(value_bytes));
    }
    delete_all(&mut world);
    world
}

fn delete_all(world: &mut TestCluster) {
    let delete = rpc::DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    };
    world.call(0, Request::DeleteRange(delete)).unwrap();
    world.run_for(SECOND);
}

/// Returns the events that open a stream with a watch of all keys and their previous values.
fn watch(stream: StreamId, start_revision: i64) -> Vec<Event> {
    let create = rpc::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    let request_union = Some(rpc::watch_request::RequestUnion::CreateRequest(create));
    let item = StreamRequest::Watch(rpc::WatchRequest { request_union });
    let credentials = Credentials::default();
    vec![
        Event::StreamOpened {
            stream,
            credentials,
        },
        Event::StreamItem { stream, item },
    ]
}

/// Delivers the events, and runs until a worker would start the read after `skipped` others.
fn hold_read(world: &mut TestCluster, at: usize, events: Vec<Event>, skipped: usize) {
    world.held_reads = Some(Vec::new());
    world.step(at, events);
    world.run_until("a read", |it| !it.held_reads.as_ref().unwrap().is_empty());
    if skipped > 0 {
        world.release_reads();
        hold_read(world, at, Vec::new(), skipped - 1);
    }
}

fn responses(world: &TestCluster) -> impl Iterator<Item = &rpc::WatchResponse> {
    world.streams.iter().filter_map(|sent| match sent {
        (STREAM, StreamItem::Watch { response, .. }) => Some(&**response),
        _ => None,
    })
}

/// Asserts that the stream has received the events that the store has from a revision on.
fn assert_received(world: &TestCluster, from: i64) {
    let machine = world.state_machine(0);
    let (revisions, _) = (machine.events(from, i64::MAX, usize::MAX, usize::MAX)).unwrap();
    let mut expected: Vec<KeyEvent> = revisions.into_iter().flat_map(|it| it.1).collect();
    for event in &mut expected {
        let kv = event.kv.as_ref().unwrap();
        event.prev_kv = machine.at(&kv.key, kv.mod_revision - 1).unwrap();
    }
    assert!(responses(world).flat_map(|it| &it.events).eq(&expected));
}

/// Returns the number of bytes that the steps read for a watch.
fn catch_up(world: &mut TestCluster, from: i64) -> usize {
    let before = world.state_machine(0).view().read_bytes();
    world.step(0, watch(STREAM, from));
    world.run_for(SECOND);
    let bytes = world.state_machine(0).view().read_bytes() - before;
    assert_received(world, from);
    bytes
}

#[test]
fn only_a_short_history_is_read_in_the_step() {
    assert_eq!(catch_up(&mut with_history(10), 1), 0);
    assert!(catch_up(&mut with_history(10), 80) > 0);
}

/// Goal: a response ends where its previous values reach their limit. Another watch of the same
/// window does not wait for them.
#[test]
fn large_previous_values_shorten_only_their_responses() {
    let mut world = with_history(1);
    world.overwrite(0, &"v".repeat(200_000));
    let from = world.state_machine(0).store().revision() + 1;
    (0..3).for_each(|_| world.overwrite(0, "small"));
    world.run_for(SECOND);
    assert_eq!(catch_up(&mut world, from), 0);
    let sizes = Vec::from_iter(responses(&world).map(|it| it.events.len()));
    assert_eq!(sizes, [0, 6, 6, 6, 42]);
    let mut events = vec![Event::StreamClosed { stream: STREAM }];
    events.extend(watch(StreamId::new(2), from));
    events.extend(watch(StreamId::new(3), from + 20));
    hold_read(&mut world, 0, events, 2);
    let node = world.members[0].node.as_ref().unwrap();
    assert_eq!(node.watch_counters().watchers_behind, 1);
}

#[test]
fn a_worker_reads_the_previous_values_of_a_large_revision() {
    let mut world = with_history(1);
    let value = "v".repeat(2000);
    for number in 0..2500 {
        world.send(0, Request::Put(put(&format!("k{number}"), &value)));
    }
    world.run_for(SECOND);
    delete_all(&mut world);
    let from = world.state_machine(0).store().revision();
    assert!(catch_up(&mut world, from) < 100_000);
    assert_eq!(responses(&world).last().unwrap().events.len(), 2500);
}

/// Goal: a compaction during either read has the effect that it would have had before them.
#[test]
fn a_compaction_overtakes_a_read() {
    for (skipped, revision) in [0, 1]
        .into_iter()
        .flat_map(|it| [29, 30, 82].map(|at| (it, at)))
    {
        let mut world = with_history(10);
        hold_read(&mut world, 0, watch(STREAM, 30), skipped);
        let physical = true;
        let compact = Request::Compact(rpc::CompactionRequest { revision, physical });
        world.call(0, compact).unwrap();
        world.release_reads();
        world.run_for(SECOND);
        match revision {
            ..=30 => assert_received(&world, 30),
            _ => assert_eq!(responses(&world).nth(1).unwrap().compact_revision, 82),
        }
    }
}

/// Goal: a worker that finds the records of an installed snapshot does not report damage.
#[test]
fn an_installation_overtakes_a_read() {
    let (mut world, leader, behind) = cluster_with_a_short_log();
    world.overwrite(leader, "second");
    world.run_for(SECOND);
    hold_read(&mut world, behind, watch(STREAM, 1), 0);
    world.cut_off.insert(behind);
    world.reset_links(leader, behind);
    world.overwrite(leader, "new");
    world.compact_all(leader, true);
    world.run_for(SECOND / 2);
    world.cut_off.clear();
    // The backend is replaced at once, and the member receives the completion later.
    (world.stalled_until).insert((behind, IoQueue::Backend), world.now + 3 * SECOND);
    world.run_for(2 * SECOND);
    world.release_reads();
    world.run_for(3 * SECOND);
    assert_eq!(responses(&world).last().unwrap().compact_revision, 61);
}

#[test]
fn a_window_serves_other_watches_after_its_own_has_ended() {
    for skipped in [0, 1] {
        let (mut world, stream) = (with_history(10), StreamId::ZERO);
        let events = [watch(stream, 1), watch(STREAM, 40)].concat();
        hold_read(&mut world, 0, events, skipped);
        world.step(0, vec![Event::StreamClosed { stream }]);
        world.release_reads();
        world.run_for(SECOND);
        assert_received(&world, 40);
    }
}

#[test]
fn an_error_or_a_missing_record_halts_the_member() {
    for hidden in [None, Some(0..1), Some(99..100), Some(0..100)] {
        let mut world = with_history(10);
        hold_read(&mut world, 0, watch(STREAM, 1), 0);
        let (_, ticket, op) = world.held_reads.take().unwrap().remove(0);
        let mut outcome = world.disk(0, &op);
        if let (Some(hidden), Ok(DiskOutcome::Read(read))) = (hidden, &mut outcome)
            && let ReadOutcome::Records { decoded, .. } = &mut **read
        {
            decoded.drain(hidden);
        } else {
            outcome = Err(DiskError::new(DiskErrorKind::Io, "bad sector"));
        }
        world.step(0, vec![Event::DiskDone { ticket, outcome }]);
        assert!(matches!(world.members[0].stopped, Some(Fault::Disk(_))));
        assert_eq!(responses(&world).count(), 1);
    }
}

/// Goal: the steps read if writes outpace a worker, unless it has waited for the disk.
#[test]
fn the_steps_take_over_from_a_worker_that_is_outpaced() {
    for (nanos, reads) in [(0, 0), (SECOND, 1)] {
        let mut world = with_history(10);
        hold_read(&mut world, 0, watch(STREAM, 1), 0);
        for _ in 0..20 {
            world.send(0, Request::Put(put("k", "v")));
        }
        world.run_until("the writes", |it| it.replies.len() == 20);
        world.run_for(nanos);
        world.release_reads();
        world.held_reads = Some(Vec::new());
        world.run_for(SECOND);
        assert_eq!(world.held_reads.as_ref().unwrap().len(), reads);
        world.release_reads();
        world.run_for(SECOND);
        assert_received(&world, 1);
    }
}

/// Returns a member whose worker has not yet read the previous values of a put of each key.
fn with_new_events(watched: Vec<Event>) -> (TestCluster, i64) {
    hold_new_events(filled(1, NodeConfig::default()), watched)
}

fn hold_new_events(mut world: TestCluster, watched: Vec<Event>) -> (TestCluster, i64) {
    world.run_for(SECOND);
    let node = world.members[0].node.as_mut().unwrap();
    node.read_pages_in_parallel(0);
    world.step(0, watched);
    let from = world.state_machine(0).store().revision() + 1;
    world.held_reads = Some(Vec::new());
    overwrite_in_one_step(&mut world);
    (world, from)
}

fn overwrite_in_one_step(world: &mut TestCluster) {
    let first = world.calls + 1;
    world.calls += KEYS as u64;
    world.replies.clear();
    let calls = (0..KEYS).map(|number| Event::Call {
        call: CallId::new(first + number as u64),
        credentials: Credentials::default(),
        request: Request::Put(put(&format!("k{number:02}"), "new")),
    });
    world.step(0, calls.collect());
    world.run_until("the writes", |it| it.replies.len() == KEYS);
}

#[test]
fn a_worker_reads_the_previous_values_of_new_events() {
    let (mut world, from) = with_new_events(watch(STREAM, 0));
    assert_eq!(responses(&world).count(), 1);
    let before = world.state_machine(0).view().read_bytes();
    world.release_reads();
    world.run_until("the events", |it| responses(it).count() > KEYS);
    assert_eq!(world.state_machine(0).view().read_bytes(), before);
    assert_received(&world, from);
}

#[test]
fn no_worker_reads_previous_values_that_no_watch_needs() {
    let mut events = watch(STREAM, 0);
    if let Event::StreamItem { item, .. } = &mut events[1]
        && let StreamRequest::Watch(request) = item
        && let Some(rpc::watch_request::RequestUnion::CreateRequest(create)) =
            &mut request.request_union
    {
        create.prev_kv = false;
    }
    let (world, _) = with_new_events(events);
    assert!(world.held_reads.as_ref().unwrap().is_empty());
    assert_eq!(responses(&world).count(), 1 + KEYS);
}

/// Goal: the step reads the values of a worker that is late, fails, or returns only some.
#[test]
fn new_events_do_not_depend_on_a_worker() {
    for count in [None, Some(0), Some(3)] {
        let (mut world, from) = with_new_events(watch(STREAM, 0));
        let (_, ticket, op) = world.held_reads.take().unwrap().remove(0);
        let mut outcome = world.disk(0, &op);
        match (count, &mut outcome) {
            (None, _) => world.run_for(SECOND / 100),
            (Some(count @ 1..), Ok(DiskOutcome::Read(read))) => {
                if let ReadOutcome::Records { decoded, .. } = &mut **read {
                    decoded.truncate(count);
                }
            }
            _ => outcome = Err(DiskError::new(DiskErrorKind::Io, "bad sector")),
        }
        assert_eq!(responses(&world).count() > 1, count.is_none());
        world.step(0, vec![Event::DiskDone { ticket, outcome }]);
        assert_received(&world, from);
    }
}

/// Goal: a watch that is created after the response to a write does not receive its event.
#[test]
fn a_request_waits_for_the_events_before_it() {
    let (mut world, from) = with_new_events(watch(StreamId::new(2), 0));
    world.step(0, watch(STREAM, 0));
    assert_eq!(responses(&world).count(), 0);
    world.release_reads();
    world.run_for(SECOND);
    let revisions = Vec::from_iter(responses(&world).map(|it| it.header.unwrap().revision));
    assert_eq!(revisions, [from + KEYS as i64 - 1]);
}

/// Goal: a watch whose request waits receives the writes that are applied meanwhile.
#[test]
fn a_held_watch_starts_at_its_arrival() {
    let (mut world, from) = with_new_events(watch(StreamId::new(2), 0));
    world.step(0, watch(STREAM, 0));
    world.put(0, "k00", "later").unwrap();
    assert_eq!(responses(&world).count(), 0);
    world.release_reads();
    world.run_for(SECOND);
    assert_received(&world, from + KEYS as i64);
}

/// Goal: divided revisions behind a read do not make the watches of other keys fall behind.
#[test]
fn a_divided_revision_ends_the_wait() {
    let (mut world, ranges) = (filled(1, NodeConfig::default()), [("x", "y"), ("y", "z")]);
    for (prefix, _) in ranges {
        for number in 0..1500 {
            world.send(0, Request::Put(put(&format!("{prefix}{number}"), "v")));
        }
        world.run_for(SECOND);
    }
    let (mut world, _) = hold_new_events(world, watch(STREAM, 0));
    assert_eq!(responses(&world).count(), 1);
    for (key, range_end) in ranges {
        let delete = rpc::DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        };
        world.send(0, Request::DeleteRange(delete));
    }
    world.run_for(SECOND);
    assert_eq!(responses(&world).count(), 1 + KEYS);
    let node = world.members[0].node.as_ref().unwrap();
    assert_eq!(node.watch_counters().fell_behind, 0);
}

/// Goal: a compaction keeps the previous values of events that wait for a worker, and of an event
/// that is applied in its own step.
#[test]
fn a_compaction_waits_for_the_events_before_it() {
    let (mut world, from) = with_new_events(watch(STREAM, 0));
    world.compact_all(0, false);
    let (revision, physical) = (from + KEYS as i64, false);
    let compact = Request::Compact(rpc::CompactionRequest { revision, physical });
    let requests = [Request::Put(put("k00", "later")), compact];
    let calls = (1 << 40..).zip(requests).map(|(id, request)| Event::Call {
        call: CallId::new(id),
        credentials: Credentials::default(),
        request,
    });
    world.step(0, calls.collect());
    world.run_for(SECOND);
    assert_eq!(world.state_machine(0).compact_revision(), revision);
    let events = responses(&world).flat_map(|it| &it.events);
    assert_eq!(events.filter(|it| it.prev_kv.is_some()).count(), KEYS + 1);
}

/// Goal: an orderly stop sends the events of acknowledged writes before it ends the streams.
#[test]
fn a_stop_ends_the_wait() {
    let (mut world, _) = with_new_events(watch(STREAM, 0));
    world.step(0, vec![Event::Signal(Signal::Terminate)]);
    assert_eq!(responses(&world).count(), 1 + KEYS);
}

/// Goal: steady writes leave operations for the parts of ranges while the workers are slow.
#[test]
fn new_events_do_not_starve_ranges() {
    let (mut world, from) = with_new_events(watch(STREAM, 0));
    for _ in 0..limits::RANGE_PARTS_MAX {
        world.run_for(SECOND);
        overwrite_in_one_step(&mut world);
    }
    assert!(world.held_reads.as_ref().unwrap().len() < limits::RANGE_PARTS_MAX);
    world.run_for(SECOND);
    assert_received(&world, from);
}
