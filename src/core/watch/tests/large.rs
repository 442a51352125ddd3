//! Tests the work and memory of revisions with many events for many watches.

use std::{cell::Cell, collections::BTreeSet, ops::Range, sync::Arc};

use fated_proto::mvccpb::{Event, KeyValue};

use super::*;
use crate::{
    kernel::DiskError,
    mvcc::RevisionCursor,
    watch::{Replay, large::STALLED_SWEEPS_MAX},
};

const KEYS: usize = 100;

/// Store that counts the reads of the hub.
struct CountingLog<'a> {
    log: &'a EventLog,
    /// Number of events that were read.
    replayed: Cell<usize>,
    lookups: Cell<usize>,
    /// Whether the hub may read whole revisions.
    may_replay: bool,
}

impl History for CountingLog<'_> {
    fn revision(&self) -> i64 {
        self.log.revision()
    }

    fn compact_revision(&self) -> i64 {
        self.log.compact_revision()
    }

    fn at(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, DiskError> {
        self.lookups.set(self.lookups.get() + 1);
        self.log.at(key, revision)
    }

    fn events(
        &self,
        from: i64,
        to: i64,
        revisions: usize,
        bytes: usize,
    ) -> Result<Replay, DiskError> {
        assert!(self.may_replay, "a large revision is read in parts");
        self.log.events(from, to, revisions, bytes)
    }

    fn first_large(&self, revisions: Range<i64>, events_max: usize) -> Option<RevisionCursor> {
        self.log.first_large(revisions, events_max)
    }

    fn part(&self, at: &mut RevisionCursor, events_max: usize) -> Result<Vec<Event>, DiskError> {
        let part = self.log.part(at, events_max)?;
        self.replayed.set(self.replayed.get() + part.len());
        Ok(part)
    }
}

/// Returns a hub with `KEYS` keys at revision 2, for which that many events are large.
fn filled_hub(streams: u64) -> HubFixture {
    let mut fixture = HubFixture::new(HubSettings {
        window_bytes: 20_000,
        catchup_events: KEYS,
        ..HubSettings::default()
    });
    fixture.hub.large.small_events_max = 10;
    let keys = keys();
    fixture.write(&keys.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
    (1..=streams).for_each(|stream| fixture.open(StreamId::new(stream)));
    fixture
}

fn keys() -> Vec<String> {
    (0..KEYS).map(|number| format!("k{number:03}")).collect()
}

fn delete_all(fixture: &mut HubFixture) {
    let keys = keys();
    fixture.write(&[], &keys.iter().map(String::as_str).collect::<Vec<_>>());
}

/// Creates a watch of all keys apart from the first `skipped`, and consumes the confirmation.
fn watch(fixture: &mut HubFixture, stream: u64, skipped: u64, base: rpc::WatchCreateRequest) {
    let request = rpc::WatchCreateRequest {
        key: format!("k{skipped:03}").into(),
        range_end: "l".into(),
        ..base
    };
    fixture.create(StreamId::new(stream), request);
    fixture.take();
    fixture.hub.credit(StreamId::new(stream), u64::MAX);
}

/// Returns the shared responses in the output.
fn take_shared(hub: &mut Hub) -> Vec<(StreamId, Arc<rpc::WatchResponse>)> {
    let shared = |(stream, item)| match item {
        StreamItem::Shared { response, .. } => (stream, response),
        other => panic!("{other:?}"),
    };
    hub.take_output().into_iter().map(shared).collect()
}

/// Goal: synced and late watches, on one stream and on many, cause one read of the revision and one
/// response for each set of options.
#[test]
fn watches_share_a_large_revision() {
    for (streams, is_late) in [(1, false), (40, false), (1, true), (40, true)] {
        let mut fixture = filled_hub(streams);
        if is_late {
            delete_all(&mut fixture);
        }
        for number in 0..40 {
            let base = rpc::WatchCreateRequest {
                prev_kv: number % 2 == 1,
                start_revision: 3,
                ..Default::default()
            };
            watch(&mut fixture, 1 + number % streams, 0, base);
        }
        if !is_late {
            delete_all(&mut fixture);
        }
        let store = CountingLog {
            log: &fixture.log,
            replayed: Cell::new(0),
            lookups: Cell::new(0),
            may_replay: false,
        };
        let mut sent = Vec::new();
        for _ in 0..100 {
            for (stream, response) in take_shared(&mut fixture.hub) {
                fixture.hub.credit(stream, u64::MAX);
                sent.push(response);
            }
            let work = store.replayed.get() + store.lookups.get();
            fixture.hub.catch_up(&store).unwrap();
            fixture.hub.check();
            assert!(store.replayed.get() + store.lookups.get() <= work + 10);
        }
        assert_eq!(sent.len(), 40);
        assert!(sent.iter().all(|response| response.events.len() == KEYS));
        let with_prev = sent.iter().filter(|it| it.events[0].prev_kv.is_some());
        assert_eq!(with_prev.count(), 20);
        assert_eq!(
            sent.iter().map(Arc::as_ptr).collect::<BTreeSet<_>>().len(),
            2
        );
        assert_eq!(store.replayed.get(), KEYS * usize::from(is_late));
        assert!(store.lookups.get() <= KEYS);
        fixture.hub.sweep();
        fixture.hub.sweep();
        assert!(!fixture.hub.needs_sweep(), "all memory is freed");
    }
}

/// Goal: while windows are reduced, watches share the response for one large value, although they
/// catch up in different slices.
#[test]
fn late_watches_share_a_large_value() {
    let mut fixture = HubFixture::new(HubSettings {
        catchup_bytes: 8,
        windows_bytes_max: 0,
        ..HubSettings::default()
    });
    fixture.write(&["k999"], &[]);
    let mut sent = Vec::new();
    for stream in 1..=3 {
        let base = rpc::WatchCreateRequest {
            start_revision: 2,
            ..Default::default()
        };
        fixture.open(StreamId::new(stream));
        watch(&mut fixture, stream, stream, base);
        fixture.catch_up();
        sent.extend(take_shared(&mut fixture.hub));
    }
    assert_eq!(sent.len(), 3);
    assert!(sent.iter().all(|(_, it)| Arc::ptr_eq(it, &sent[0].1)));
    assert!(fixture.hub.large.bytes() > 0);
}

/// Goal: a watch of a small event does not wait for the budget that a large event of the same
/// revision has used up.
#[test]
fn small_event_needs_no_budget() {
    let mut fixture = HubFixture::new(HubSettings {
        catchup_bytes: 2000,
        windows_bytes_max: 0,
        ..HubSettings::default()
    });
    fixture.hub.large.bytes_max = 1;
    let long = "l".repeat(1000);
    fixture.write(&["k", &long], &[]);
    for (stream, key) in [(1, &long[..]), (2, "k")] {
        let request = rpc::WatchCreateRequest {
            key: key.to_owned().into(),
            start_revision: 2,
            ..Default::default()
        };
        fixture.open(StreamId::new(stream));
        fixture.create(StreamId::new(stream), request);
        fixture.take();
        fixture.catch_up();
        assert_eq!(take_shared(&mut fixture.hub).len(), 1);
        assert!(!fixture.hub.large.make_space());
    }
}

/// Goal: watches that cannot share responses cause a limited amount of work in each step.
#[test]
fn different_ranges_are_served_in_slices() {
    let mut fixture = filled_hub(40);
    (1..=40).for_each(|stream| watch(&mut fixture, stream, stream, Default::default()));
    delete_all(&mut fixture);
    let mut served = 0;
    for _ in 0..1000 {
        let sent = take_shared(&mut fixture.hub);
        let mut copied = 0;
        for (stream, response) in &sent {
            assert_eq!(response.events.len() as u64, KEYS as u64 - stream.get());
            copied += response.events.len();
        }
        assert!(copied < 4 * KEYS, "{copied}");
        served += sent.len();
        fixture.slice();
    }
    assert_eq!(served, 40);
}

/// Goal: clients that do not read hold a limited amount of memory, and delay others only until
/// their streams are ended. A client that reads slowly is not ended.
#[test]
fn stalled_streams_give_up_the_budget() {
    let mut fixture = filled_hub(3);
    fixture.hub.large.bytes_max = 60_000;
    (1..=3).for_each(|stream| watch(&mut fixture, stream, stream, Default::default()));
    delete_all(&mut fixture);
    fixture.catch_up();
    let streams = |hub: &mut Hub| take_shared(hub).into_iter().map(|(stream, _)| stream);
    assert!(streams(&mut fixture.hub).eq([A, B]));
    for _ in 0..=STALLED_SWEEPS_MAX {
        assert!(!fixture.hub.needs_catch_up() && fixture.take().is_empty());
        fixture.hub.credit(B, 1);
        fixture.hub.sweep();
    }
    let ended = fixture.hub.take_output();
    assert_eq!(ended, [(A, StreamItem::End(ApiError::Timeout))]);
    fixture.catch_up();
    assert!(streams(&mut fixture.hub).eq([StreamId::new(3)]));
    (0..=STALLED_SWEEPS_MAX).for_each(|_| fixture.hub.sweep());
    assert!(fixture.take().is_empty(), "no stream waits for memory");
}

/// Goal: a revision without listed events delays only the watches of its keys.
#[test]
fn other_watches_stay_synced() {
    let mut fixture = filled_hub(2);
    watch(&mut fixture, 1, 99, Default::default());
    watch(&mut fixture, 2, 100, Default::default());
    fixture.log.write(&[], &["k098", "k099"]);
    fixture.notify_without_events();
    assert_eq!(fixture.hub.counters().watchers_behind, 1);
    fixture.catch_up();
    assert_eq!(fixture.take_events(), [("k099".to_owned(), 3)]);
}

/// Goal: a compaction between two slices removes the previous values of all events or of none.
#[test]
fn a_compaction_restarts_a_response() {
    for slices in 0..40 {
        let mut fixture = filled_hub(1);
        let base = rpc::WatchCreateRequest {
            prev_kv: true,
            ..Default::default()
        };
        watch(&mut fixture, 1, 0, base);
        let keys = keys();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        fixture.log.write(&[], &keys);
        fixture.notify_without_events();
        let is_complete = (0..slices).any(|_| !fixture.slice());
        fixture.compact(3);
        fixture.catch_up();
        let [(_, response)] = &take_shared(&mut fixture.hub)[..] else {
            panic!("one response");
        };
        assert_eq!(response.events.len(), KEYS);
        let mut events = response.events.iter();
        assert!(events.all(|it| it.prev_kv.is_some() == is_complete));
    }
}

/// Goal: previous values count towards the size of a catch-up batch.
#[test]
fn previous_values_limit_a_catch_up_batch() {
    let mut fixture = filled_hub(1);
    fixture.hub.settings.catchup_bytes = 200;
    for key in keys() {
        fixture.write(&[], &[&key]);
    }
    let base = rpc::WatchCreateRequest {
        prev_kv: true,
        start_revision: 3,
        ..Default::default()
    };
    watch(&mut fixture, 1, 0, base);
    let mut received = 0;
    while received < KEYS {
        fixture.slice();
        let events = fixture.take_events().len();
        // A deletion takes 12 bytes, and 23 more with its previous value.
        assert!((1..=9).contains(&events), "{events}");
        fixture.hub.credit(A, u64::MAX);
        received += events;
    }
}

/// Goal: no step reads all previous values of a revision with few, but large ones. Method: counts
/// the lookups for a synced watch and for a late one.
#[test]
fn large_previous_values_are_read_in_slices() {
    for (is_late, events_max) in [(false, KEYS), (true, KEYS), (false, 10), (true, 10)] {
        let mut fixture = filled_hub(1);
        let large = &mut fixture.hub.large;
        (large.small_events_max, large.previous_bytes_max) = (events_max, 100);
        fixture.hub.settings.catchup_bytes = 100;
        fixture.write(&["other"], &[]);
        if is_late {
            delete_all(&mut fixture);
        }
        let base = rpc::WatchCreateRequest {
            prev_kv: true,
            start_revision: 3,
            ..Default::default()
        };
        watch(&mut fixture, 1, 0, base);
        if !is_late {
            fixture.catch_up();
            let keys = keys();
            fixture
                .log
                .write(&[], &Vec::from_iter(keys.iter().map(String::as_str)));
        }
        let log = CountingLog {
            log: &fixture.log,
            replayed: Cell::new(0),
            lookups: Cell::new(0),
            may_replay: true,
        };
        if !is_late {
            fixture
                .hub
                .on_revision(4, fixture.log.events_at(4), &log)
                .unwrap();
        }
        for _ in 0..2 * KEYS {
            assert!(log.lookups.take() <= 10);
            fixture.hub.catch_up(&log).unwrap();
        }
        let [(_, response)] = &take_shared(&mut fixture.hub)[..] else {
            panic!("one response");
        };
        assert_eq!(response.events.len(), KEYS);
        assert!(response.events.iter().all(|it| it.prev_kv.is_some()));
        assert_eq!(fixture.hub.counters().watchers_behind, 0);
    }
}

/// Goal: the previous values of watches on different keys have a common limit in each step.
#[test]
fn watches_share_the_limit_on_previous_values() {
    let mut fixture = filled_hub(1);
    fixture.hub.settings.window_bytes = 1 << 20;
    let large = &mut fixture.hub.large;
    (large.small_events_max, large.previous_bytes_max) = (KEYS, 100);
    let keys = keys();
    for key in &keys {
        let request = rpc::WatchCreateRequest {
            key: key.clone().into(),
            prev_kv: true,
            ..Default::default()
        };
        fixture.create(A, request);
    }
    let deleted = Vec::from_iter(keys.iter().map(String::as_str));
    fixture.log.write(&[], &deleted);
    let log = CountingLog {
        log: &fixture.log,
        replayed: Cell::new(0),
        lookups: Cell::new(0),
        may_replay: true,
    };
    let events = fixture.log.events_at(3);
    fixture.hub.on_revision(3, events, &log).unwrap();
    for _ in 0..KEYS {
        assert!(log.lookups.take() <= 10);
        fixture.hub.catch_up(&log).unwrap();
    }
    assert_eq!(fixture.hub.counters().events_sent, KEYS as u64);
}

/// Goal: a response that no client could receive ends its stream, and fragments do not.
#[test]
fn a_response_above_the_limit_ends_its_stream() {
    let mut fixture = filled_hub(2);
    (
        fixture.hub.large.response_bytes_max,
        fixture.hub.settings.fragment_bytes,
    ) = (1000, 500);
    delete_all(&mut fixture);
    for (stream, fragment) in [(1, false), (2, true)] {
        let base = rpc::WatchCreateRequest {
            prev_kv: true,
            start_revision: 3,
            fragment,
            ..Default::default()
        };
        watch(&mut fixture, stream, 0, base);
    }
    fixture.catch_up();
    let (mut output, mut events) = (fixture.hub.take_output(), 0);
    output.retain(|(stream, item)| match item {
        StreamItem::Shared { response, .. } if *stream == B => {
            events += response.events.len();
            false
        }
        _ => true,
    });
    assert_eq!(output, [(A, StreamItem::End(ApiError::ResponseTooLarge))]);
    assert_eq!(events, KEYS);
}

/// Goal: the oversized response of a cancelled watch does not end the stream of a later watch with
/// the same id, keys and options.
#[test]
fn a_reused_id_does_not_inherit_an_oversized_response() {
    for slices in 0..40 {
        let mut fixture = filled_hub(1);
        fixture.hub.large.response_bytes_max = 1000;
        delete_all(&mut fixture);
        let request = |start_revision| rpc::WatchCreateRequest {
            watch_id: 7,
            prev_kv: true,
            start_revision,
            ..Default::default()
        };
        watch(&mut fixture, 1, 0, request(3));
        if (0..slices).any(|_| !fixture.slice()) {
            break; // the first watch has ended the stream
        }
        fixture.cancel(A, 7);
        watch(&mut fixture, 1, 0, request(0));
        fixture.catch_up();
        assert_eq!(fixture.hub.counters().watchers, 1, "{slices}");
    }
}

/// Goal: a revision that the store reports for the size of its few events is read once, and its
/// response counts towards the budget.
#[test]
fn few_large_events_count_towards_the_budget() {
    let mut fixture = filled_hub(1);
    fixture.hub.large.small_events_max = KEYS;
    let base = rpc::WatchCreateRequest {
        start_revision: 2,
        ..Default::default()
    };
    watch(&mut fixture, 1, 0, base);
    let cursor = fixture.log.first_large(2..3, 1).unwrap();
    fixture.hub.start_reading(cursor, &fixture.log);
    fixture.catch_up();
    let [(_, response)] = &take_shared(&mut fixture.hub)[..] else {
        panic!("one response");
    };
    assert_eq!(response.events.len(), KEYS);
    assert!(fixture.hub.large.bytes() > 0);
}

/// Goal: a response with few events of a revision with many counts towards the budget only if these
/// events are large.
#[test]
fn a_large_part_of_a_revision_counts_towards_the_budget() {
    for (bytes_max, is_charged) in [(50, true), (1000, false)] {
        let mut fixture = filled_hub(1);
        fixture.hub.large.previous_bytes_max = bytes_max;
        watch(&mut fixture, 1, 95, from("", "", 2));
        fixture.catch_up();
        assert_eq!(fixture.take_events().len(), 5);
        assert_eq!(fixture.hub.large.bytes() > 0, is_charged);
    }
}
