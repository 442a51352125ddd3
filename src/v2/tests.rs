//! Tests of the exchanges against a store in memory that handles their requests as the core does.

use std::collections::BTreeMap;

use bytes::Bytes;
use fated_core::{
    check,
    kernel::{ApiError, Request, Response, limits},
};
use fated_proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnResponse,
        compare::TargetUnion, request_op, response_op,
    },
    fated::v2::{Event, event::Action},
    mvccpb::KeyValue,
};
use prost::Message;

use super::*;

mod sizes;

const NOW: i64 = 1_800_000_000_000_000_000;
const SECOND: i64 = 1_000_000_000;

#[derive(Default)]
struct TestStore {
    revision: i64,
    pairs: BTreeMap<Bytes, (Bytes, i64)>,
    /// Size limit of transactions that write.
    request_bytes_max: Option<usize>,
    /// Size limit of the responses to transactions that only read.
    response_bytes_max: Option<usize>,
}

impl TestStore {
    fn execute(&mut self, request: Request) -> Result<Response, ApiError> {
        let header = |revision| {
            Some(ResponseHeader {
                revision,
                ..ResponseHeader::default()
            })
        };
        let txn = match request {
            Request::Range(range) => return Ok(Response::Range(self.range(&range))),
            Request::Txn(txn) => txn,
            other => panic!("{other:?}"),
        };
        check::txn(&txn, limits::TXN_OPS_MAX)?;
        let is_too_large = |max| !txn.compare.is_empty() && txn.encoded_len() > max;
        if self.request_bytes_max.is_some_and(is_too_large) {
            return Err(ApiError::RequestTooLarge);
        }
        let holds = txn.compare.iter().all(|compare| {
            let revision = self.pairs.get(&compare.key).map_or(0, |pair| pair.1);
            compare.target_union == Some(TargetUnion::ModRevision(revision))
        });
        let ops = if holds { txn.success } else { txn.failure };
        let writes =
            |op: &RequestOp| !matches!(op.request, Some(request_op::Request::RequestRange(_)));
        self.revision += i64::from(ops.iter().any(writes));
        let responses = ops.into_iter().map(|op| self.operate(op)).collect();
        let response = TxnResponse {
            header: header(self.revision),
            succeeded: holds,
            responses,
        };
        let is_too_large = |max| txn.compare.is_empty() && response.encoded_len() > max;
        match self.response_bytes_max.is_some_and(is_too_large) {
            true => Err(ApiError::ResponseTooLarge),
            false => Ok(Response::Txn(response)),
        }
    }

    fn operate(&mut self, op: RequestOp) -> ResponseOp {
        let response = match op.request.unwrap() {
            request_op::Request::RequestRange(range) => {
                response_op::Response::ResponseRange(self.range(&range))
            }
            request_op::Request::RequestPut(put) => {
                self.pairs.insert(put.key, (put.value, self.revision));
                response_op::Response::ResponsePut(Default::default())
            }
            request_op::Request::RequestDeleteRange(delete) => {
                self.pairs
                    .retain(|key, _| !is_in(key, &delete.key, &delete.range_end));
                response_op::Response::ResponseDeleteRange(Default::default())
            }
            request_op::Request::RequestTxn(_) => panic!("no exchange nests them"),
        };
        ResponseOp {
            response: Some(response),
        }
    }

    fn range(&self, range: &RangeRequest) -> RangeResponse {
        let found = self
            .pairs
            .iter()
            .filter(|(key, _)| is_in(key, &range.key, &range.range_end));
        let mut kvs: Vec<KeyValue> = found
            .map(|(key, (value, revision))| KeyValue {
                key: key.clone(),
                value: value.clone(),
                mod_revision: *revision,
                ..KeyValue::default()
            })
            .collect();
        let limit = match range.limit {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap(),
        };
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        RangeResponse {
            kvs,
            more,
            ..RangeResponse::default()
        }
    }

    fn run<E: Exchange>(&mut self, mut exchange: E) -> Result<E::End, ExchangeError> {
        let mut reply = None;
        loop {
            match exchange.turn(reply) {
                ExchangeStep::Ask(request) => reply = Some(self.execute(request)),
                ExchangeStep::End(end) => return end,
            }
        }
    }

    fn write(&mut self, path: &str, kind: WriteKind) -> Result<WriteResult, ExchangeError> {
        self.make(write(path, kind))
    }

    /// Applies a single write.
    fn make(&mut self, write: Write) -> Result<WriteResult, ExchangeError> {
        let mut outcomes = self.run(WriteExchange::new(vec![write], NOW))?;
        assert_eq!(outcomes.len(), 1);
        outcomes.remove(0).map_err(ExchangeError::Tree)
    }
}

fn is_in(key: &Bytes, begin: &Bytes, end: &Bytes) -> bool {
    match end.is_empty() {
        true => key == begin,
        false => key >= begin && key < end,
    }
}

fn write(path: &str, kind: WriteKind) -> Write {
    Write {
        path: Path::clean(path.as_bytes()),
        kind,
        value: Bytes::from_static(b"v"),
        expiration: None,
        refresh: false,
    }
}

fn code<T>(end: Result<T, ExchangeError>) -> (Code, Bytes, u64) {
    match end {
        Err(ExchangeError::Tree(error)) => (error.code, error.cause, error.index),
        Err(other) => panic!("{other:?}"),
        Ok(_) => panic!("it had to be refused"),
    }
}

const SET: WriteKind = WriteKind::Set { dir: false };

#[test]
fn paths_are_cleaned_and_keys_lead_back_to_them() {
    for (raw, clean) in [
        ("", ""),
        ("/", ""),
        ("//a/./b/../c/", "/a/c"),
        ("/..", ""),
        ("a", "/a"),
    ] {
        assert_eq!(Path::clean(raw.as_bytes()).bytes(), clean, "{raw}");
    }
    for path in ["/a", "/a/b/c", "/ /\u{e9}"] {
        let path = Path::clean(path.as_bytes());
        let key = layout::node(&path);
        assert_eq!(layout::path_of(&key), Some(path.clone()));
        let (directory, _) = path.split().unwrap();
        let (begin, end) = layout::children(&directory);
        assert!(is_in(&key, &begin, &end), "{key:?}");
        for above in directory.prefixes().chain([Path::default()]) {
            let (begin, end) = layout::below(&above);
            assert!(is_in(&key, &begin, &end), "{key:?} in {above:?}");
        }
        let key = layout::expiration(5, &path);
        assert_eq!(layout::expiration_of(&key), Some((5, path)));
    }
    let (begin, end) = layout::below(&Path::clean(b"/a"));
    assert!(!is_in(&layout::node(&Path::clean(b"/ab/c")), &begin, &end));
}

/// Goal: a write that loses a race is applied to the new state and gets the next index.
#[test]
fn a_lost_race_costs_one_round() {
    let mut store = TestStore::default();
    let mut slow = WriteExchange::new(vec![write("/a/b", SET)], NOW);
    let ExchangeStep::Ask(read) = slow.turn(None) else {
        panic!("it reads first");
    };
    let ExchangeStep::Ask(first) = slow.turn(Some(store.execute(read))) else {
        panic!("it writes then");
    };
    store.write("/a/b", SET).unwrap();
    let ExchangeStep::Ask(second) = slow.turn(Some(store.execute(first))) else {
        panic!("it writes again at once");
    };
    let ExchangeStep::End(Ok(mut outcomes)) = slow.turn(Some(store.execute(second))) else {
        panic!("no concurrent write happened");
    };
    let written = outcomes.remove(0).unwrap();
    assert_eq!(written.index, 2);
    assert_eq!(
        written
            .event
            .prev_node
            .unwrap()
            .node
            .unwrap()
            .modified_index,
        1
    );
}

/// Goal: no write is rejected because of a stale read.
#[test]
fn rejections_are_confirmed_by_a_second_read() {
    let mut store = TestStore::default();
    let mut update = WriteExchange::new(vec![write("/a", WriteKind::Update)], NOW);
    let ExchangeStep::Ask(read) = update.turn(None) else {
        panic!("it reads first");
    };
    let old = store.execute(read);
    store.write("/a", SET).unwrap();
    let ExchangeStep::Ask(Request::Txn(again)) = update.turn(Some(old)) else {
        panic!("it reads again");
    };
    let serializable = |op: &RequestOp| match &op.request {
        Some(request_op::Request::RequestRange(range)) => range.serializable,
        _ => panic!("a read"),
    };
    assert!(!again.success.iter().any(serializable));
    let ExchangeStep::Ask(write) = update.turn(Some(store.execute(Request::Txn(again)))) else {
        panic!("it writes");
    };
    assert!(matches!(
        update.turn(Some(store.execute(write))),
        ExchangeStep::End(Ok(_))
    ));
    let refused = store.write("/b/c", WriteKind::Update);
    assert_eq!(
        code(refused),
        (Code::KeyNotFound, Bytes::from_static(b"/b"), 2)
    );
}

#[test]
fn a_directory_goes_with_all_in_it() {
    let mut store = TestStore::default();
    for path in ["/a/b/c", "/a/_h/x", "/a/z", "/ab"] {
        store.write(path, SET).unwrap();
    }
    let refused = store.write(
        "/a",
        WriteKind::Delete {
            dir: true,
            recursive: false,
        },
    );
    assert_eq!(code(refused).0, Code::DirNotEmpty);
    let removal = WriteKind::Delete {
        dir: true,
        recursive: true,
    };
    let removed = store.write("/a", removal).unwrap();
    assert_eq!((removed.index, removed.event.action()), (5, Action::Delete));
    let nodes = store.pairs.keys().filter_map(|key| layout::path_of(key));
    assert_eq!(nodes.collect::<Vec<_>>(), [Path::clean(b"/ab")]);
}

/// Goal: a write to the longest allowed path fits into one transaction, even if it creates every
/// directory on the path, sets an expiration time and removes the oldest event.
#[test]
fn the_deepest_path_fits_into_a_transaction() {
    let mut store = TestStore::default();
    for _ in 0..limits::V2_EVENTS_MAX {
        store.write("/a", SET).unwrap();
    }
    let deep = "/b".repeat(PATH_PARTS_MAX - 1);
    let write = Write {
        expiration: Some(NOW + SECOND),
        ..write(&deep, WriteKind::CreateInOrder { dir: false })
    };
    let written = store.make(write).unwrap();
    assert_eq!(written.index, limits::V2_EVENTS_MAX + 1);
    assert!(!store.pairs.contains_key(&layout::event(1)));
    assert!(store.pairs.contains_key(&layout::event(2)));
    let waiting = |since| WaitExchange::new(Path::clean(b"/a"), false, since);
    assert_eq!(code(store.run(waiting(1))).0, Code::EventIndexCleared);
    let waited = store.run(waiting(2)).unwrap();
    assert_eq!((index_of(&waited.event.unwrap()), waited.next), (2, 3));
}

#[test]
fn nodes_expire_in_order_of_time() {
    let mut store = TestStore::default();
    let mut until = |path: &str, seconds: i64| {
        let write = Write {
            expiration: Some(NOW + seconds * SECOND),
            ..write(path, SET)
        };
        store.make(write).unwrap();
    };
    until("/late", 3);
    until("/dir/inner", 2);
    until("/early", 1);
    until("/never", 100);
    // The expiration record outlives the removed node. The new node of the same name has no
    // expiration time.
    store
        .write(
            "/dir",
            WriteKind::Delete {
                dir: true,
                recursive: true,
            },
        )
        .unwrap();
    store.write("/dir/inner", SET).unwrap();
    let expire =
        |store: &mut TestStore, at| store.run(ExpiryExchange::new(NOW + at, NOW + at)).unwrap();
    assert_eq!(expire(&mut store, 0), None);
    assert_eq!(expire(&mut store, 4 * SECOND), Some(2));
    assert_eq!(expire(&mut store, 4 * SECOND), None);
    let event = |index| {
        let (value, _) = &store.pairs[&layout::event(index)];
        let event = Event::decode(value.clone()).unwrap();
        (event.action(), event.node.unwrap().path)
    };
    assert_eq!(event(7), (Action::Expire, Bytes::from_static(b"/early")));
    assert_eq!(event(8), (Action::Expire, Bytes::from_static(b"/late")));
    let left = store
        .pairs
        .keys()
        .filter_map(|key| layout::path_of(key))
        .count();
    assert_eq!(left, 3, "/dir, /dir/inner and /never");
}

/// Goal: a read of a large directory returns all nodes, in order and without hidden ones.
#[test]
fn a_large_directory_comes_in_pages() {
    let mut store = TestStore::default();
    for number in 0..2500 {
        store.write(&format!("/d/{number:05}"), SET).unwrap();
    }
    store.write("/d/_hidden/x", SET).unwrap();
    store.write("/d/e/f", SET).unwrap();
    let found = store
        .run(ReadExchange::new(Path::clean(b"/d"), true, false, NOW))
        .unwrap();
    let names = found.listed.nodes.iter().map(|listed| &listed.shown.path);
    assert!(names.clone().is_sorted());
    assert_eq!((names.count(), found.index), (2501, 2502));
    let inner = &found.listed.nodes.last().unwrap().nodes;
    assert_eq!(inner[0].shown.path, "/d/e/f");
}

/// Goal: a batch of writes has the same results as the same writes one by one, including writes
/// that depend on each other and writes that are rejected. Method: apply the same writes both ways.
#[test]
fn writes_made_together_are_as_if_made_in_turn() {
    let delete = |recursive| WriteKind::Delete {
        dir: true,
        recursive,
    };
    let order = WriteKind::CreateInOrder { dir: false };
    let known = |index| {
        WriteKind::CompareAndSwap(Condition {
            index,
            value: Bytes::new(),
        })
    };
    let expected = [
        ("/a/b", SET),
        ("/a/b", known(1)),
        ("/a/b", known(1)),
        ("/q", order.clone()),
        ("/q", order.clone()),
        ("/a/b/c", SET),
        ("/a", delete(false)),
        ("/a", delete(true)),
        ("/a/b", WriteKind::Update),
        ("/a/d", WriteKind::Create { dir: false }),
        ("/a/d", delete(true)),
        ("/a", delete(false)),
        ("/q", order),
        ("/a/d", SET),
    ];
    let writes = expected.map(|(path, kind)| Write {
        expiration: (path == "/a/d").then_some(NOW + SECOND),
        ..write(path, kind)
    });
    let (mut alone, mut batched) = (TestStore::default(), TestStore::default());
    let in_turn = writes.iter().map(|write| alone.make(write.clone()));
    let in_turn: Vec<Result<WriteResult, ExchangeError>> = in_turn.collect();
    let (mut at_once, mut rounds) = (Vec::new(), 0);
    while at_once.len() < writes.len() {
        let rest = writes[at_once.len()..].to_vec();
        let outcomes = batched.run(WriteExchange::new(rest, NOW)).unwrap();
        at_once.extend(
            outcomes
                .into_iter()
                .map(|one| one.map_err(ExchangeError::Tree)),
        );
        rounds += 1;
    }
    assert_eq!(at_once, in_turn);
    assert!(rounds < writes.len() / 2, "{rounds}");
    let values = |store: &TestStore| -> Vec<(Bytes, Bytes)> {
        let pairs = store.pairs.iter();
        pairs
            .map(|(key, (value, _))| (key.clone(), value.clone()))
            .collect()
    };
    assert_eq!(values(&batched), values(&alone));
}

/// Goal: the revision before the deletion of a directory has the nodes that the deletion removes.
#[test]
fn a_directory_is_not_deleted_together_with_changes_in_it() {
    let delete = WriteKind::Delete {
        dir: true,
        recursive: true,
    };
    for (earlier, batched) in [
        (write("/a/new", SET), 1),
        (write("/a/old", delete.clone()), 1),
        (write("/ab/new", SET), 2),
    ] {
        let mut store = TestStore::default();
        store.write("/a/old", SET).unwrap();
        let writes = vec![earlier, write("/a", delete.clone())];
        let results = store.run(WriteExchange::new(writes, NOW)).unwrap();
        assert_eq!(results.len(), batched);
    }
}

/// Goal: `CreateInOrder` fails if the generated name exists, which only the transaction can detect.
#[test]
fn a_name_in_order_may_be_taken() {
    let mut store = TestStore::default();
    let taken = format!("/q/{}", layout::in_order(2));
    store.write(&taken, SET).unwrap();
    let order = || WriteKind::CreateInOrder { dir: false };
    let refused = store.write("/q", order());
    assert_eq!(code(refused), (Code::NodeExist, taken.into(), 1));
    store.write("/other", SET).unwrap();
    let written = store.write("/q", order()).unwrap();
    assert_eq!(
        written.event.node.unwrap().path,
        format!("/q/{}", layout::in_order(3))
    );
}

/// Goal: a batch ends although a rejected write moves the next one to another name that exists.
#[test]
fn a_batch_with_several_taken_names_ends() {
    let mut store = TestStore::default();
    let taken = |queue: &str| format!("{queue}/{}", layout::in_order(3));
    let mut writes = Vec::new();
    for queue in ["/a", "/b"] {
        store.write(&taken(queue), SET).unwrap();
        writes.push(write(queue, WriteKind::CreateInOrder { dir: false }));
    }
    let (mut exchange, mut reply) = (WriteExchange::new(writes, NOW), None);
    for _ in 0..10 {
        match exchange.turn(reply) {
            ExchangeStep::Ask(request) => reply = Some(store.execute(request)),
            ExchangeStep::End(end) => {
                let first = end.unwrap().remove(0).map_err(ExchangeError::Tree);
                assert_eq!(code(first), (Code::NodeExist, taken("/a").into(), 2));
                return;
            }
        }
    }
    panic!("the exchange does not end");
}

/// Goal: the core checks the permission for events, also if a client waits only for new ones.
#[test]
fn every_wait_reads_the_events() {
    let mut wait = WaitExchange::new(Path::default(), true, 0);
    let ExchangeStep::Ask(Request::Txn(txn)) = wait.turn(None) else {
        panic!("a wait begins with a read");
    };
    assert!(txn.success.iter().any(|op| matches!(
        &op.request,
        Some(request_op::Request::RequestRange(it)) if it.key.starts_with(layout::EVENTS.as_bytes())
    )));
}

/// Goal: a client that catches up from the history receives no change of a hidden node that was
/// made while it waited.
#[test]
fn events_during_a_wait_follow_the_rules_for_new_ones() {
    let mut store = TestStore::default();
    for path in ["/d/_hidden", "/d/_hidden", "/d/shown"] {
        store.write(path, SET).unwrap();
    }
    for (since, expected) in [(1, 1), (2, 3)] {
        let wait = WaitExchange::new(Path::clean(b"/d"), true, since).with_first_new(2);
        let event = store.run(wait).unwrap().event.unwrap();
        assert_eq!(index_of(&event), expected);
    }
}

#[test]
fn an_expected_node_guards_each_kind_of_write() {
    let mut store = TestStore::default();
    let event = store.write("/a", SET).unwrap().event;
    let stored = event.node.and_then(|shown| shown.node);
    let ended = Write {
        expiration: Some(NOW),
        ..write("/a", WriteKind::Update)
    };
    let deletion = WriteKind::Delete {
        dir: true,
        recursive: false,
    };
    for (write, expected, code) in [
        (
            write("/a", deletion),
            Some(Default::default()),
            Some(Code::TestFailed),
        ),
        (write("/missing/a", SET), None, Some(Code::KeyNotFound)),
        (ended, stored.clone(), Some(Code::TestFailed)),
        (write("/a", WriteKind::Update), stored, None),
    ] {
        let exchange = WriteExchange::new(vec![write], NOW).with_expected(vec![expected]);
        let result = store.run(exchange).unwrap().remove(0);
        assert_eq!(result.err().map(|error| error.code), code);
    }
}
