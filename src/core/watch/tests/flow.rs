//! Tests fragments, credit, catch-up, snapshots and their limits.

use std::collections::BTreeMap;

use fated_proto::mvccpb::KeyValue;

use super::*;
use crate::{
    kernel::{DiskError, DiskErrorKind},
    watch::Replay,
};

#[test]
fn large_responses_are_fragmented_on_request() {
    let mut fixture = HubFixture::new(HubSettings {
        fragment_bytes: 120,
        ..HubSettings::default()
    });
    fixture.open(A);
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for fragment in [true, false] {
        fixture.create(
            A,
            rpc::WatchCreateRequest {
                fragment,
                ..on("", "\0")
            },
        );
    }
    fixture.take();
    fixture.write(&keys, &[]);
    fixture.create(
        A,
        rpc::WatchCreateRequest {
            fragment: true,
            ..from("", "\0", 2)
        },
    );
    fixture.catch_up();
    let responses = fixture.take();
    for id in [0, 2] {
        let parts = responses
            .iter()
            .filter(|one| one.watch_id == id && !one.created);
        let flags: Vec<bool> = parts.clone().map(|part| part.fragment).collect();
        assert!(flags.len() > 2, "{flags:?}");
        assert!(flags[..flags.len() - 1].iter().all(|flag| *flag) && !flags[flags.len() - 1]);
        let all: Vec<_> = parts.flat_map(summarize).map(|(key, _)| key).collect();
        assert_eq!(all, keys);
    }
    let whole: Vec<_> = responses.iter().filter(|one| one.watch_id == 1).collect();
    assert!(whole.len() == 1 && whole[0].events.len() == 8 && !whole[0].fragment);
}

/// Goal: while a stream has no credit, only the position of its watches is kept, and no event is
/// lost or sent twice.
#[test]
fn a_blocked_stream_catches_up_when_credit_returns() {
    let mut fixture = HubFixture::new(blocking_settings());
    fixture.open(A);
    fixture.open(B);
    fixture.create(A, on("a", ""));
    let taken = fixture.hub.take_output();
    let [(_, StreamItem::Watch { bytes, .. })] = taken[..] else {
        panic!("created")
    };
    fixture.create(B, on("a", ""));
    fixture.hub.credit(B, u64::MAX);
    fixture.take();
    for _ in 0..3 {
        fixture.write(&["a"], &["b"]);
        assert_eq!(fixture.take().len(), 1, "the other stream is not delayed");
        fixture.hub.credit(B, u64::MAX);
    }
    fixture.progress(A);
    assert_eq!(fixture.hub.counters().watchers_behind, 1);
    assert!(!fixture.slice(), "nothing can be done for a blocked stream");
    fixture.hub.credit(A, bytes);
    fixture.catch_up();
    assert_eq!(
        fixture.take_events(),
        pairs(&[("a", 2), ("a", 3), ("a", 4)])
    );
    assert_eq!(fixture.hub.counters().watchers_behind, 0);
}

#[test]
fn blocked_streams_keep_only_the_last_progress() {
    let mut fixture = HubFixture::new(blocking_settings());
    fixture.open(A);
    fixture.create(A, on("a", ""));
    fixture.take();
    fixture.progress(A);
    fixture.write(&["b"], &[]);
    fixture.progress(A);
    assert_eq!(fixture.hub.counters().answers_waiting, 1);
    fixture.create(A, on("c", ""));
    fixture.write(&["c"], &[]);
    let mut seen = Vec::new();
    for _ in 0..4 {
        fixture.hub.credit(A, u64::MAX);
        fixture.catch_up();
        seen.extend(fixture.take());
    }
    let [progress, created, event] = &seen[..] else {
        panic!("three: {seen:?}")
    };
    assert_eq!(
        (progress.watch_id, progress.header.unwrap().revision),
        (-1, 2)
    );
    assert!(created.created);
    assert_eq!(summarize(event), pairs(&[("c", 3)]));
}

#[test]
fn too_many_waiting_answers_end_the_stream() {
    let mut fixture = HubFixture::new(HubSettings {
        control_max: 3,
        ..blocking_settings()
    });
    fixture.open(A);
    for _ in 0..4 {
        fixture.create(A, on("a", ""));
    }
    fixture.take();
    fixture.create(A, on("a", ""));
    let output = fixture.hub.take_output();
    assert_eq!(output, [(A, StreamItem::End(ApiError::TooManyRequests))]);
    assert_eq!(fixture.hub.counters().streams, 0);
    fixture.write(&["a"], &[]);
    assert!(fixture.take().is_empty());
    assert_eq!(fixture.hub.deadline(), None);
}

#[test]
fn too_many_key_bytes_are_refused() {
    let mut fixture = HubFixture::new(HubSettings {
        key_bytes_max: 5,
        ..HubSettings::default()
    });
    fixture.open(A);
    fixture.create(A, on("abc", ""));
    fixture.create(A, on("a", "cc"));
    fixture.create(A, on("a", "c"));
    let created: Vec<bool> = fixture.take().iter().map(|one| !one.canceled).collect();
    assert_eq!(created, [true, false, true]);
}

#[test]
fn watches_catch_up_after_a_snapshot() {
    let mut fixture = fixture();
    fixture.write(&["a"], &[]);
    fixture.create(A, on("a", ""));
    fixture.create(A, from("a", "", 5));
    fixture.create(A, from("a", "", 9));
    fixture.take();
    for _ in 0..4 {
        fixture.log.write(&["a"], &[]);
    }
    fixture.install();
    assert_eq!(fixture.hub.counters().watchers_behind, 2);
    fixture.progress(A);
    assert!(fixture.take().is_empty());
    fixture.catch_up();
    let responses = fixture.take();
    assert_eq!(
        summarize(&responses[0]),
        pairs(&[("a", 3), ("a", 4), ("a", 5), ("a", 6)])
    );
    assert_eq!(summarize(&responses[1]), pairs(&[("a", 5), ("a", 6)]));
    assert_eq!(responses.len(), 2);
    // If the missing revisions are compacted, the watches are cancelled.
    fixture.log.write(&["a"], &[]);
    fixture.log.write(&["a"], &[]);
    fixture.log.compacted = 8;
    fixture.install();
    fixture.catch_up();
    let ended: Vec<_> = fixture
        .take()
        .iter()
        .map(|one| (one.watch_id, one.compact_revision))
        .collect();
    assert_eq!(ended, [(0, 8), (1, 8)]);
}

/// Entries that waited for the snapshot may be applied before the hub processes the snapshot.
#[test]
fn an_installed_snapshot_may_be_older_than_the_store() {
    let mut fixture = fixture();
    fixture.create(A, on("a", ""));
    fixture.take();
    for _ in 0..5 {
        fixture.log.write(&["a"], &[]);
    }
    fixture.install_at(4);
    fixture.notify();
    fixture.catch_up();
    let responses = fixture.take();
    let seen: Vec<_> = responses.iter().flat_map(summarize).collect();
    assert_eq!(
        seen,
        pairs(&[("a", 2), ("a", 3), ("a", 4), ("a", 5), ("a", 6)])
    );
}

#[test]
fn watches_share_history_reads_of_limited_size() {
    let mut fixture = HubFixture::new(HubSettings {
        catchup_revisions: 10,
        catchup_watches: 8,
        ..HubSettings::default()
    });
    fixture.open(A);
    fixture.open(B);
    for _ in 0..15 {
        fixture.write(&["a"], &[]);
    }
    for _ in 0..4 {
        fixture.create(A, from("a", "", 2));
        fixture.create(B, from("a", "", 2));
    }
    fixture.take();
    assert!(fixture.slice());
    let counts: Vec<usize> = fixture.take().iter().map(|one| one.events.len()).collect();
    assert_eq!(counts, [10; 8], "one slice serves all");
    assert!(!fixture.slice());
    let counts: Vec<usize> = fixture.take().iter().map(|one| one.events.len()).collect();
    assert_eq!(counts, [5; 8]);
}

/// Goal: a watch that is far behind does not delay one that has almost caught up.
#[test]
fn catch_up_alternates_between_watches() {
    let mut fixture = HubFixture::new(HubSettings {
        catchup_revisions: 1,
        catchup_watches: 2,
        ..HubSettings::default()
    });
    fixture.open(A);
    fixture.open(B);
    for _ in 0..100 {
        fixture.write(&["a"], &[]);
    }
    for _ in 0..5 {
        fixture.create(A, from("a", "", 2));
    }
    fixture.create(A, from("a", "", 101));
    fixture.create(B, from("a", "", 101));
    fixture.take();
    for _ in 0..20 {
        fixture.slice();
    }
    let mut near = BTreeMap::new();
    for (stream, item) in fixture.hub.take_output() {
        if let StreamItem::Watch { response, .. } = item.single() {
            let revision = summarize(&response)
                .last()
                .map_or(0, |(_, revision)| *revision);
            near.insert((stream, response.watch_id), revision);
        }
    }
    assert_eq!((near[&(A, 5)], near[&(B, 0)]), (101, 101), "{near:?}");
    assert!(
        (0..5).all(|id| near[&(A, id)] > 2),
        "no watch starves: {near:?}"
    );
}

/// Goal: watches become synced although clients write faster than a rotation over all of them
/// advances. Method: a slice advances at most 4 of 100 watches by 20 revisions, and one revision
/// follows each slice.
#[test]
fn many_watches_catch_up_during_writes() {
    let mut fixture = HubFixture::new(HubSettings {
        catchup_revisions: 20,
        catchup_watches: 4,
        ..HubSettings::default()
    });
    fixture.open(A);
    for start in 2..102 {
        fixture.write(&["a"], &[]);
        fixture.create(A, from("b", "", start));
    }
    let is_synced = (0..2000).any(|_| {
        fixture.write(&["a"], &[]);
        !fixture.slice()
    });
    assert!(is_synced, "{:?}", fixture.hub.counters());
}

#[test]
fn a_slice_stops_after_its_budget_of_events() {
    let mut fixture = HubFixture::new(HubSettings {
        catchup_events: 5,
        ..HubSettings::default()
    });
    fixture.open(A);
    for _ in 0..4 {
        fixture.write(&["a"], &[]);
    }
    for _ in 0..6 {
        fixture.create(A, from("a", "", 2));
    }
    fixture.take();
    assert!(fixture.slice());
    assert_eq!(
        fixture.take().len(),
        2,
        "four events, and four more reach the budget"
    );
    fixture.catch_up();
    let ids: Vec<i64> = fixture.take().iter().map(|one| one.watch_id).collect();
    assert_eq!(ids, [2, 3, 4, 5]);
}

#[test]
fn no_leader_ends_only_streams_requiring_one() {
    let mut fixture = fixture();
    let strict = Credentials {
        require_leader: true,
        ..Credentials::default()
    };
    fixture
        .hub
        .open(B, &strict, fixture.now, &mut fixture.entropy);
    fixture.create(B, on("a", ""));
    fixture.take();
    fixture.hub.no_leader();
    fixture.hub.check();
    assert_eq!(
        fixture.hub.take_output(),
        [(B, StreamItem::End(ApiError::NoLeader))]
    );
    fixture.hub.cancel_all(ApiError::Stopped);
    fixture.hub.check();
    assert_eq!(
        fixture.hub.take_output(),
        [(A, StreamItem::End(ApiError::Stopped))]
    );
}

/// Goal: a client that opens many watches and reads nothing neither occupies memory for events nor
/// delays other clients.
#[test]
fn ten_thousand_watches_without_credit_hold_no_events() {
    let settings = HubSettings {
        window_bytes: 64 * 1024,
        ..HubSettings::default()
    };
    let window = settings.window_bytes;
    let mut fixture = HubFixture::new(settings);
    fixture.open(A);
    fixture.open(B);
    for id in 0..10_000 {
        let start = if id % 2 == 0 { 0 } else { 1 };
        let request = rpc::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(from("a", "", start))),
        };
        fixture.hub.request(A, request, Ok(()), &fixture.log);
    }
    fixture.create(B, on("a", ""));
    for _ in 0..20 {
        fixture.write(&["a"], &["b"]);
        fixture.catch_up();
        fixture.tick();
    }
    let (mut bytes_out, mut others) = (0, 0);
    for (stream, item) in fixture.hub.take_output() {
        let StreamItem::Watch { response, bytes } = item.single() else {
            panic!("nothing ended")
        };
        if stream == A {
            bytes_out += bytes;
        } else {
            others += response.events.len();
        }
    }
    assert!(bytes_out < window + 1000, "{bytes_out} bytes in flight");
    assert_eq!(others, 20, "the other stream got everything at once");
    let counters = fixture.hub.counters();
    assert_eq!(
        (counters.watchers, counters.watchers_behind),
        (10_001, 10_000)
    );
    assert!(counters.answers_waiting < 10_000);
    // With credit, every watch receives every event once.
    let mut events = 0;
    while fixture.hub.counters().watchers_behind > 0 {
        fixture.hub.credit(A, u64::MAX);
        fixture.hub.catch_up(&fixture.log).unwrap();
        events += fixture
            .take()
            .iter()
            .map(|one| one.events.len())
            .sum::<usize>();
    }
    fixture.hub.check();
    assert_eq!(events, 10_000 * 20);
}

/// Goal: disk errors are returned to the caller by both functions that read history.
#[test]
fn disk_errors_are_returned() {
    struct FailingHistory(EventLog);
    impl History for FailingHistory {
        fn revision(&self) -> i64 {
            self.0.revision()
        }
        fn compact_revision(&self) -> i64 {
            0
        }
        fn at(&self, _: &[u8], _: i64) -> Result<Option<KeyValue>, DiskError> {
            Err(DiskError::new(DiskErrorKind::Io, "at"))
        }
        fn events(&self, _: i64, _: i64, _: usize, _: usize) -> Result<Replay, DiskError> {
            Err(DiskError::new(DiskErrorKind::Io, "events"))
        }
    }
    let mut fixture = fixture();
    fixture.write(&["a"], &[]);
    fixture.create(
        A,
        rpc::WatchCreateRequest {
            prev_kv: true,
            ..on("a", "")
        },
    );
    fixture.create(A, from("a", "", 2));
    fixture.log.write(&["a"], &[]);
    let store = FailingHistory(fixture.log.clone());
    let events = fixture.log.events_at(3).to_vec();
    let detail = |result: Result<(), DiskError>| result.unwrap_err().detail;
    assert_eq!(detail(fixture.hub.on_revision(3, &events, &store)), "at");
    assert_eq!(detail(fixture.hub.catch_up(&store).map(|_| ())), "events");
}

/// Goal: the total memory of clients that read nothing is limited, and one that resumes reading
/// receives everything.
#[test]
fn unread_streams_share_a_memory_limit() {
    let settings = HubSettings {
        windows_bytes_max: 64 * 1024,
        window_bytes_min: 2048,
        ..HubSettings::default()
    };
    let bound = settings.windows_bytes_max + 100 * (settings.window_bytes_min + 1024);
    let mut fixture = HubFixture::new(settings);
    for stream in 1..=100 {
        fixture.open(StreamId::new(stream));
        fixture.create(StreamId::new(stream), on("a", ""));
    }
    for _ in 0..50 {
        fixture.write(&["a"], &[]);
    }
    let counters = fixture.hub.counters();
    assert_eq!(counters.watchers_behind, 100, "each has had its share");
    assert!(counters.in_flight >= fixture.settings.windows_bytes_max);
    assert!(counters.in_flight < bound, "{} bytes", counters.in_flight);
    let own_output = |output: Vec<(StreamId, StreamItem)>| -> (usize, u64) {
        let own_output = output.into_iter().filter(|(stream, _)| *stream == A);
        own_output.fold((0, 0), |sum, (_, item)| match item.single() {
            StreamItem::Watch { response, bytes } => (sum.0 + response.events.len(), sum.1 + bytes),
            StreamItem::Shared { .. } => unreachable!("shared responses were converted above"),
            StreamItem::End(error) => panic!("{error:?}"),
        })
    };
    let (mut events, mut bytes) = own_output(fixture.hub.take_output());
    while bytes > 0 {
        fixture.hub.credit(A, bytes);
        fixture.catch_up();
        let (more, held) = own_output(fixture.hub.take_output());
        (events, bytes) = (events + more, held);
    }
    assert_eq!(events, 50);
    fixture.hub.check();
    for stream in 1..=100 {
        fixture.hub.close(StreamId::new(stream));
    }
    assert_eq!(fixture.hub.counters().in_flight, 0);
}

/// Goal: an unread response keeps neither the log entry nor the record buffer of the previous value
/// in memory. Method: few watches get their events directly, many through `Hub::fan_out`.
#[test]
fn a_response_holds_only_its_own_data() {
    for watches in [1, 2, 5] {
        let mut fixture = HubFixture::new(HubSettings {
            catchup_events: 4,
            ..HubSettings::default()
        });
        fixture.open(A);
        fixture.write(&["a"], &[]);
        for _ in 0..watches {
            let request = rpc::WatchCreateRequest {
                prev_kv: true,
                ..on("a", "")
            };
            fixture.create(A, request);
        }
        fixture.take();
        fixture.log.write(&["a", "b"], &[]);
        let entry = Bytes::from(b"avalue and a large rest".to_vec());
        let mut events = fixture.log.events_at(3).to_vec();
        let put = events[0].kv.as_mut().unwrap();
        (put.key, put.value) = (entry.slice(..1), entry.slice(1..6));
        fixture.hub.on_revision(3, &events, &fixture.log).unwrap();
        drop(events);
        let responses = fixture.take();
        assert!(entry.is_unique());
        let event = &responses[0].events[0];
        assert_eq!(kv(event).key, "a");
        assert_eq!(kv(event).value, "value");
        let stored = &kv(&fixture.log.events_at(2)[0]).value;
        let previous = &event.prev_kv.as_ref().unwrap().value;
        assert_eq!(previous, stored);
        assert_ne!(previous.as_ptr(), stored.as_ptr());
    }
}

/// Goal: each watch gets progress notifications, although those of one tick exceed the window.
#[test]
fn periodic_progress_continues_at_the_first_skipped_watch() {
    let mut fixture = HubFixture::new(blocking_settings());
    fixture.open(A);
    for _ in 0..3 {
        let request = rpc::WatchCreateRequest {
            progress_notify: true,
            ..on("a", "")
        };
        fixture.create(A, request);
        fixture.hub.credit(A, u64::MAX);
    }
    fixture.take();
    let mut notified = Vec::new();
    for _ in 0..4 {
        fixture.tick();
        notified.extend(fixture.take().iter().map(|response| response.watch_id));
        // A tick of a blocked stream does not change the order.
        fixture.tick();
        fixture.hub.credit(A, u64::MAX);
    }
    assert_eq!(notified, [0, 1, 2, 0]);
}
