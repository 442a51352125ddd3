//! Tests that expiry, refreshes and removals work whatever the stored data.

use fated_proto::fated::v2::{Head, Shown};

use super::*;

/// Stores a node with a value of this size that expires after one second.
fn set_expiring(store: &mut TestStore, path: &str, bytes: usize) {
    let write = Write {
        value: vec![b'v'; bytes].into(),
        expiration: Some(NOW + SECOND),
        ..write(path, SET)
    };
    store.make(write).unwrap();
}

/// Runs the expiry until no record is due. Returns the number of expired nodes and the last result.
fn expire_all(store: &mut TestStore) -> (u64, Result<Option<u64>, ExchangeError>) {
    let mut expired = 0;
    for _ in 0..100 {
        match store.run(ExpiryExchange::new(NOW + SECOND, NOW + SECOND)) {
            Ok(Some(count)) => expired += count,
            end => return (expired, end),
        }
    }
    panic!("the expiry does not end");
}

fn last_previous_value(store: &TestStore) -> Option<Bytes> {
    let (from, end) = layout::events_from(0);
    let (_, (event, _)) = store.pairs.range(from..end).next_back().unwrap();
    let event = Event::decode(event.clone()).unwrap();
    event.prev_node.unwrap().node.unwrap().value
}

/// Goal: nodes that expire together do so in transactions within the limit. Their events keep the
/// previous value unless the limit was lowered after they were written.
#[test]
fn large_nodes_expire_within_the_request_limit() {
    for (bytes, limit, keeps_value) in [
        (600_000, limits::REQUEST_BYTES_MAX, true),
        (4000, 10_000, true),
        (4000, 1000, false),
    ] {
        let mut store = TestStore::default();
        (0..5).for_each(|number| set_expiring(&mut store, &format!("/k{number}"), bytes));
        store.request_bytes_max = Some(limit);
        assert_eq!(expire_all(&mut store), (5, Ok(None)));
        assert_eq!(last_previous_value(&store).is_some(), keeps_value);
    }
}

/// Goal: listings, waits and the expiry use smaller pages if nodes exceed a response together.
#[test]
fn large_nodes_are_read_within_the_response_limit() {
    let mut store = TestStore::default();
    (0..9).for_each(|number| set_expiring(&mut store, &format!("/k{number}"), 4000));
    store.response_bytes_max = Some(10_000);
    let read = store.run(ReadExchange::new(Path::default(), false, false, NOW));
    assert_eq!(read.unwrap().listed.nodes.len(), 9);
    let waited = store.run(WaitExchange::new(Path::clean(b"/k8"), false, 1));
    assert_eq!(waited.unwrap().event.as_ref().map(index_of), Some(9));
    assert_eq!(expire_all(&mut store), (9, Ok(None)));
}

#[test]
fn a_wait_keeps_the_further_matches_of_its_page_up_to_their_limit() {
    let mut store = TestStore::default();
    for (path, bytes) in [("/a", 1), ("/b", 1), ("/a", 1), ("/a", 300_000), ("/a", 1)] {
        set_expiring(&mut store, path, bytes);
    }
    let mut waiting = WaitExchange::new(Path::clean(b"/a"), false, 1);
    let ExchangeStep::Ask(request) = waiting.turn(None) else {
        panic!("a wait begins with a read");
    };
    waiting.turn(Some(store.execute(request)));
    assert!(waiting.take_further_events().iter().map(index_of).eq([3]));
}

/// Goal: a record that cannot be handled is reported, and later nodes expire.
#[test]
fn no_record_stops_the_expiry_of_others() {
    let damaged_record = Bytes::from(format!("{}0", layout::EXPIRATIONS));
    let damaged_node = layout::node(&Path::clean(b"/a"));
    for (key, expired) in [(damaged_record, 2), (damaged_node, 1)] {
        let mut store = TestStore::default();
        set_expiring(&mut store, "/a", 1);
        set_expiring(&mut store, "/b", 1);
        store.pairs.insert(key.clone(), (vec![0xff].into(), 1));
        let failure = ExchangeError::Damaged(key);
        assert_eq!(expire_all(&mut store), (expired, Err(failure)));
    }
    let mut store = TestStore::default();
    set_expiring(&mut store, &"a".repeat(1000), 1);
    set_expiring(&mut store, "/b", 1);
    store.request_bytes_max = Some(1000);
    let failure = ExchangeError::Store(ApiError::RequestTooLarge);
    assert_eq!(expire_all(&mut store), (1, Err(failure)));
}

/// Goal: records that a v3 client has written cause no deep recursion.
#[test]
fn a_path_that_is_too_deep_is_damage() {
    let mut store = TestStore::default();
    let deep = layout::node(&Path::clean("/a".repeat(PATH_PARTS_MAX + 1).as_bytes()));
    store.pairs.insert(deep.clone(), (Bytes::new(), 1));
    let read = store.run(ReadExchange::new(Path::clean(b"/"), true, false, NOW));
    assert_eq!(read.err(), Some(ExchangeError::Damaged(deep)));
}

#[test]
fn a_head_whose_index_would_overflow_is_damage() {
    let mut store = TestStore::default();
    set_expiring(&mut store, "/a", 1);
    let key = Bytes::from_static(layout::HEAD.as_bytes());
    let head = Head { index: u64::MAX }.encode_to_vec();
    store.pairs.insert(key.clone(), (head.into(), 1));
    let failure = ExchangeError::Damaged(key);
    assert_eq!(store.write("/a", SET), Err(failure.clone()));
    assert_eq!(expire_all(&mut store), (0, Err(failure.clone())));
    let waited = store.run(WaitExchange::new(Path::default(), true, 0));
    assert_eq!(waited, Err(failure));
}

/// Goal: a stream does not return to an earlier index, which would repeat an event without end.
#[test]
fn an_event_under_the_key_of_another_index_is_damage() {
    let mut store = TestStore::default();
    store.write("/a", SET).unwrap();
    store.write("/a", SET).unwrap();
    let first = store.pairs[&layout::event(1)].clone();
    store.pairs.insert(layout::event(2), first);
    let waited = store.run(WaitExchange::new(Path::clean(b"/a"), false, 2));
    assert_eq!(waited, Err(ExchangeError::Damaged(layout::event(2))));
}

#[test]
fn a_wait_passes_pages_of_empty_events() {
    let mut store = TestStore::default();
    for index in 1..=120 {
        store.write("/a", SET).unwrap();
        store.pairs.insert(layout::event(index), (Bytes::new(), 1));
    }
    let waited = store.run(WaitExchange::new(Path::clean(b"/b"), false, 1));
    assert_eq!(waited.unwrap().event, None);
}

#[test]
fn a_stored_node_can_be_refreshed_and_removed() {
    let mut store = TestStore {
        request_bytes_max: Some(10_000),
        ..TestStore::default()
    };
    set_expiring(&mut store, "/k", 4500);
    let value_bytes = |shown: Option<Shown>| shown.unwrap().node.unwrap().value.unwrap().len();
    for kind in [SET, WriteKind::Update] {
        let refresh = Write {
            value: Bytes::new(),
            expiration: Some(NOW + 9 * SECOND),
            refresh: true,
            ..write("/k", kind)
        };
        assert_eq!(value_bytes(store.make(refresh).unwrap().event.node), 4500);
    }
    assert_eq!(expire_all(&mut store), (0, Ok(None)));
    store.request_bytes_max = Some(1000);
    let delete = WriteKind::CompareAndDelete(Condition::default());
    let removed = store.write("/k", delete).unwrap();
    assert_eq!(value_bytes(removed.event.prev_node), 4500);
}
