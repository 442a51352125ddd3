//! Tests each rule of watches, then all of them with random operations against a simple store.

use std::time::Duration;

use bytes::Bytes;
use fated_proto::{etcdserverpb as rpc, etcdserverpb::watch_request::RequestUnion};

use self::model::{EventLog, kv};
use super::{History, Hub, HubSettings};
use crate::kernel::{ApiError, Credentials, Entropy, Instant, StreamId, StreamItem};

mod driven;
mod flow;
mod large;
mod model;

const A: StreamId = StreamId::new(1);
const B: StreamId = StreamId::new(2);

/// Hub with a simple store.
struct HubFixture {
    hub: Hub,
    log: EventLog,
    settings: HubSettings,
    entropy: Entropy,
    now: Instant,
    /// Last revision passed to the hub.
    summarize: i64,
}

impl HubFixture {
    fn new(settings: HubSettings) -> Self {
        let log = EventLog::default();
        Self {
            hub: Hub::new(settings.clone(), &log),
            log,
            settings,
            entropy: Entropy::from_seed(1),
            now: Instant::ZERO,
            summarize: 1,
        }
    }

    fn open(&mut self, stream: StreamId) {
        let credentials = Credentials::default();
        self.hub
            .open(stream, &credentials, self.now, &mut self.entropy);
    }

    fn send_request(&mut self, stream: StreamId, union: RequestUnion) {
        let request = rpc::WatchRequest {
            request_union: Some(union),
        };
        self.hub.request(stream, request, Ok(()), &self.log);
        self.hub.check();
    }

    fn create(&mut self, stream: StreamId, request: rpc::WatchCreateRequest) {
        self.send_request(stream, RequestUnion::CreateRequest(request));
    }

    fn cancel(&mut self, stream: StreamId, watch_id: i64) {
        self.send_request(
            stream,
            RequestUnion::CancelRequest(rpc::WatchCancelRequest { watch_id }),
        );
    }

    fn progress(&mut self, stream: StreamId) {
        self.send_request(
            stream,
            RequestUnion::ProgressRequest(rpc::WatchProgressRequest {}),
        );
    }

    /// Writes and passes the revision to the hub.
    fn write(&mut self, puts: &[&str], deletes: &[&str]) {
        self.log.write(puts, deletes);
        self.notify();
    }

    fn notify(&mut self) {
        while self.summarize < self.log.revision() {
            self.summarize += 1;
            let events = self.log.events_at(self.summarize).to_vec();
            self.hub
                .on_revision(self.summarize, &events, &self.log)
                .unwrap();
            self.hub.check();
        }
    }

    /// Reports a new revision like one that was applied in slices.
    fn notify_without_events(&mut self) {
        if self.summarize < self.log.revision() {
            self.summarize += 1;
            (self.hub.on_revision(self.summarize, &[], &self.log)).unwrap();
        }
    }

    fn install(&mut self) {
        self.install_at(self.log.revision());
    }

    /// Installs a snapshot of this revision. The log may already be newer.
    fn install_at(&mut self, revision: i64) {
        self.summarize = revision;
        self.hub.on_installed(revision, &self.log);
        self.hub.check();
    }

    fn compact(&mut self, revision: i64) {
        self.log.compacted = revision;
        self.hub.on_compacted(&self.log);
        self.hub.check();
    }

    fn slice(&mut self) -> bool {
        let more = self.hub.catch_up(&self.log).unwrap();
        self.hub.check();
        more
    }

    fn catch_up(&mut self) {
        while self.slice() {}
    }

    fn tick(&mut self) {
        self.now = self.hub.deadline().expect("streams are open");
        self.hub.on_deadline(self.now, &mut self.entropy);
        self.hub.check();
    }

    fn take(&mut self) -> Vec<rpc::WatchResponse> {
        let output = self.hub.take_output().into_iter();
        output
            .map(|(_, item)| match item.single() {
                StreamItem::Watch { response, .. } => *response,
                StreamItem::Shared { .. } => unreachable!("shared responses were converted above"),
                StreamItem::End(error) => panic!("the stream ended: {error}"),
            })
            .collect()
    }

    /// Returns keys and revisions of the events in the only response.
    fn take_events(&mut self) -> Vec<(String, i64)> {
        let responses = self.take();
        assert!(responses.len() <= 1, "one response");
        responses.iter().flat_map(summarize).collect()
    }
}

fn summarize(response: &rpc::WatchResponse) -> Vec<(String, i64)> {
    let events = response.events.iter().map(kv);
    events
        .map(|kv| (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision))
        .collect()
}

fn on(key: &'static str, end: &'static str) -> rpc::WatchCreateRequest {
    rpc::WatchCreateRequest {
        key: Bytes::from(key),
        range_end: Bytes::from(end),
        ..Default::default()
    }
}

fn from(key: &'static str, end: &'static str, start_revision: i64) -> rpc::WatchCreateRequest {
    rpc::WatchCreateRequest {
        start_revision,
        ..on(key, end)
    }
}

fn pairs(expected: &[(&str, i64)]) -> Vec<(String, i64)> {
    expected
        .iter()
        .map(|(key, revision)| ((*key).to_owned(), *revision))
        .collect()
}

fn fixture() -> HubFixture {
    let mut fixture = HubFixture::new(HubSettings::default());
    fixture.open(A);
    fixture
}

/// Returns settings with which a single response blocks a stream.
fn blocking_settings() -> HubSettings {
    HubSettings {
        window_bytes: 1,
        ..HubSettings::default()
    }
}

#[test]
fn key_and_range_rules() {
    let mut fixture = fixture();
    for (key, end) in [("b", ""), ("b", "d"), ("b", "\0"), ("", ""), ("", "\0")] {
        fixture.create(A, on(key, end));
    }
    assert_eq!(fixture.take().len(), 5);
    let mut hit = |key: &str| -> Vec<i64> {
        fixture.write(&[key], &[]);
        fixture
            .take()
            .iter()
            .map(|response| response.watch_id)
            .collect()
    };
    assert_eq!(hit("a"), [4]);
    assert_eq!(hit("b"), [0, 1, 2, 4]);
    assert_eq!(hit("c"), [1, 2, 4]);
    assert_eq!(hit("d"), [2, 4]);
    assert_eq!(hit("\0"), [3, 4]);
}

#[test]
fn rejections_have_etcds_texts() {
    let mut fixture = fixture();
    fixture.create(
        A,
        rpc::WatchCreateRequest {
            watch_id: 7,
            ..on("a", "")
        },
    );
    fixture.take();
    let duplicate = rpc::WatchCreateRequest {
        watch_id: 7,
        ..on("b", "")
    };
    let cases = [
        (
            from("a", "", -1),
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (on("b", "a"), "mvcc: watcher range is empty"),
        (on("b", "b"), "mvcc: watcher range is empty"),
        (
            duplicate,
            "mvcc: duplicate watch ID provided on the WatchStream",
        ),
    ];
    for (request, reason) in cases {
        fixture.create(A, request);
        let [response] = &fixture.take()[..] else {
            panic!("one answer")
        };
        assert!(response.created && response.canceled);
        assert_eq!(
            (response.watch_id, &response.cancel_reason[..]),
            (-1, reason)
        );
        assert_eq!(response.compact_revision, 0);
    }
    assert_eq!(fixture.hub.counters().watchers, 1);
}

#[test]
fn permission_refusals_name_the_grpc_code() {
    let mut fixture = fixture();
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    let cases = [
        (ApiError::PermissionDenied, denied),
        (ApiError::UserNotFound, denied),
        (
            ApiError::InvalidAuthToken,
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
        ),
        (
            ApiError::AuthOldRevision,
            "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old",
        ),
        (
            ApiError::UserEmpty,
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty",
        ),
    ];
    for (error, reason) in cases {
        let request = rpc::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(on("a", ""))),
        };
        fixture.hub.request(A, request, Err(error), &fixture.log);
        assert_eq!(fixture.take()[0].cancel_reason, reason);
    }
}

#[test]
fn ids_are_given_from_zero_and_skip_those_in_use() {
    let mut fixture = fixture();
    fixture.create(
        A,
        rpc::WatchCreateRequest {
            watch_id: 1,
            ..on("a", "")
        },
    );
    for _ in 0..3 {
        fixture.create(A, on("a", ""));
    }
    fixture.cancel(A, 0);
    fixture.create(A, on("a", ""));
    let ids: Vec<_> = fixture
        .take()
        .iter()
        .map(|one| (one.watch_id, one.canceled))
        .collect();
    let expected = [
        (1, false),
        (0, false),
        (2, false),
        (3, false),
        (0, true),
        (4, false),
    ];
    assert_eq!(ids, expected);
    fixture.cancel(A, 99);
    fixture.cancel(B, 1);
    assert!(
        fixture.take().is_empty(),
        "unknown watches and streams are ignored"
    );
}

#[test]
fn headers_contain_the_synced_revision() {
    let mut fixture = fixture();
    fixture.write(&["a"], &[]);
    fixture.write(&["a"], &[]);
    fixture.create(A, on("a", ""));
    fixture.create(A, from("a", "", 2));
    let revisions = |responses: Vec<rpc::WatchResponse>| -> Vec<i64> {
        responses
            .iter()
            .map(|one| one.header.unwrap().revision)
            .collect()
    };
    assert_eq!(revisions(fixture.take()), [3, 3], "created: the store's");
    fixture.catch_up();
    assert_eq!(
        revisions(fixture.take()),
        [3],
        "replayed: the store's, not the event's"
    );
    fixture.write(&["a"], &[]);
    assert_eq!(revisions(fixture.take()), [4, 4], "fanned out: the event's");
    fixture.write(&["z"], &[]);
    fixture.progress(A);
    assert_eq!(revisions(fixture.take()), [5], "progress: what was synced");
}

/// Goal: a create request uses the store's revision even if the hub has not processed it yet.
#[test]
fn a_delayed_hub_skips_events_before_the_create() {
    let mut fixture = fixture();
    fixture.log.write(&["a"], &[]);
    fixture.create(A, on("a", ""));
    assert_eq!(fixture.take()[0].header.unwrap().revision, 2);
    fixture.progress(A);
    assert!(
        fixture.take().is_empty(),
        "the watch stands after what was fanned out"
    );
    fixture.notify();
    assert!(
        fixture.take().is_empty(),
        "revision 2 was before the create"
    );
    fixture.progress(A);
    assert_eq!(fixture.take()[0].header.unwrap().revision, 2);
    fixture.write(&["a"], &[]);
    assert_eq!(fixture.take_events(), pairs(&[("a", 3)]));
}

#[test]
fn future_start_withholds_events_and_progress() {
    let mut fixture = fixture();
    fixture.create(
        A,
        rpc::WatchCreateRequest {
            progress_notify: true,
            ..from("a", "", 4)
        },
    );
    fixture.take();
    for _ in 0..2 {
        fixture.write(&["a"], &[]);
        fixture.progress(A);
        fixture.tick();
        assert!(fixture.take().is_empty());
    }
    fixture.write(&["a"], &[]);
    assert_eq!(fixture.take_events(), pairs(&[("a", 4)]));
    fixture.progress(A);
    assert_eq!(fixture.take().len(), 1);
}

#[test]
fn filters_drop_events_and_unknown_filters_are_ignored() {
    let mut fixture = fixture();
    for filters in [vec![0], vec![1], vec![0, 1], vec![77]] {
        fixture.create(
            A,
            rpc::WatchCreateRequest {
                filters,
                ..on("a", "")
            },
        );
    }
    fixture.take();
    let ids = |fixture: &mut HubFixture| -> Vec<i64> {
        fixture
            .take()
            .iter()
            .map(|response| response.watch_id)
            .collect()
    };
    fixture.write(&["a"], &[]);
    assert_eq!(ids(&mut fixture), [1, 3]);
    fixture.write(&[], &["a"]);
    assert_eq!(ids(&mut fixture), [0, 3]);
    for filters in [vec![0], vec![1], vec![0, 1]] {
        fixture.create(
            A,
            rpc::WatchCreateRequest {
                filters,
                ..from("a", "", 1)
            },
        );
    }
    fixture.take();
    fixture.catch_up();
    assert_eq!(ids(&mut fixture), [4, 5]);
    assert_eq!(fixture.hub.counters().watchers_behind, 0);
}

/// Goal: a write does not visit the watches that filter it or start later.
#[test]
fn only_recipients_are_matched() {
    let mut fixture = fixture();
    for (filters, start) in [(vec![0], 0), (vec![1], 0), (vec![0, 1], 0), (vec![], 3)] {
        let base = from("a", "", start);
        fixture.create(A, rpc::WatchCreateRequest { filters, ..base });
    }
    for (revision, expected) in [(2, vec![1]), (3, vec![1, 3])] {
        fixture.write(&["a"], &[]);
        let (synced, events) = (&fixture.hub.synced, fixture.log.events_at(revision));
        let mut visited = Vec::new();
        synced.visit(&events[0], &mut |watch| visited.push(watch));
        visited.sort_unstable();
        assert_eq!(visited, synced.matching(events));
        assert!(visited.iter().map(|watch| watch.id.get()).eq(expected));
    }
}

#[test]
fn prev_kv_is_the_value_before_and_none_for_creates_and_compacted() {
    let mut fixture = fixture();
    fixture.create(
        A,
        rpc::WatchCreateRequest {
            prev_kv: true,
            ..on("a", "")
        },
    );
    fixture.take();
    let mut prev = |puts: &[&str], deletes: &[&str]| {
        fixture.write(puts, deletes);
        let prev_kv = fixture.take()[0].events[0].prev_kv.clone();
        prev_kv.map(|kv| kv.mod_revision)
    };
    assert_eq!(prev(&["a"], &[]), None);
    assert_eq!(prev(&["a"], &[]), Some(2));
    assert_eq!(prev(&[], &["a"]), Some(3));
    assert_eq!(prev(&["a"], &[]), None);
    assert_eq!(prev(&["a"], &[]), Some(5));
    fixture.compact(6);
    fixture.create(
        A,
        rpc::WatchCreateRequest {
            prev_kv: true,
            ..from("a", "", 6)
        },
    );
    fixture.take();
    fixture.catch_up();
    let [response] = &fixture.take()[..] else {
        panic!("one response")
    };
    assert_eq!(response.events[0].prev_kv, None, "revision 5 is gone");
}

#[test]
fn compaction_cancels_only_lagging_watches() {
    let mut fixture = fixture();
    for _ in 0..4 {
        fixture.write(&["a"], &[]);
    }
    fixture.compact(4);
    for start in [3, 4, 0] {
        fixture.create(A, from("a", "", start));
    }
    fixture.catch_up();
    let responses = fixture.take();
    assert!(
        responses[..3]
            .iter()
            .all(|one| one.created && !one.canceled),
        "created comes first"
    );
    let [ended, replayed] = &responses[3..] else {
        panic!("two more")
    };
    assert!(ended.canceled && ended.watch_id == 0 && ended.cancel_reason.is_empty());
    assert_eq!(ended.compact_revision, 4);
    // As in etcd, the id is in use until the client cancels it, and only the first cancel request
    // gets a response.
    fixture.cancel(A, 0);
    fixture.cancel(A, 0);
    let [cancelled] = &fixture.take()[..] else {
        panic!("one answer")
    };
    assert!(cancelled.canceled && cancelled.watch_id == 0 && cancelled.compact_revision == 0);
    assert_eq!(summarize(replayed), pairs(&[("a", 4), ("a", 5)]));
    fixture.compact(5);
    fixture.catch_up();
    assert!(fixture.take().is_empty(), "what is synced needs no history");
    assert_eq!(fixture.hub.counters().watchers, 2);
}

#[test]
fn progress_requests_are_dropped_when_behind() {
    let mut fixture = fixture();
    fixture.progress(A);
    assert!(fixture.take().is_empty(), "no watches, no answer");
    fixture.write(&["a"], &[]);
    fixture.create(A, on("a", ""));
    fixture.create(A, from("a", "", 1));
    fixture.take();
    fixture.progress(A);
    assert!(
        fixture.take().is_empty(),
        "one is behind, the request is dropped"
    );
    fixture.catch_up();
    fixture.take();
    fixture.progress(A);
    let [answer] = &fixture.take()[..] else {
        panic!("one answer")
    };
    assert_eq!((answer.watch_id, answer.header.unwrap().revision), (-1, 2));
}

#[test]
fn periodic_progress_skips_active_watches() {
    let mut fixture = fixture();
    fixture.create(
        A,
        rpc::WatchCreateRequest {
            progress_notify: true,
            ..on("a", "")
        },
    );
    fixture.create(A, on("a", ""));
    fixture.take();
    let interval = fixture.settings.progress_interval;
    let first = fixture.hub.deadline().expect("the stream ticks");
    assert!(first >= Instant::ZERO.after(interval));
    assert!(first < Instant::ZERO.after(interval + interval / 10));
    fixture.tick();
    let [summarize] = &fixture.take()[..] else {
        panic!("only the watch with progress_notify")
    };
    assert_eq!(
        (summarize.watch_id, summarize.header.unwrap().revision),
        (0, 1)
    );
    fixture.write(&["a"], &[]);
    fixture.take();
    fixture.tick();
    assert!(fixture.take().is_empty(), "it got an event");
    fixture.tick();
    assert_eq!(fixture.take().len(), 1);
}

#[test]
fn progress_interval_has_a_floor() {
    let mut fixture = HubFixture::new(HubSettings {
        progress_interval: Duration::ZERO,
        ..HubSettings::default()
    });
    fixture.open(A);
    assert!(fixture.hub.deadline().unwrap() >= Instant::ZERO.after(Duration::from_millis(100)));
}

/// Goal: only the first event after the end of a stream visits its remaining watches.
#[test]
fn an_event_removes_the_watches_of_a_closed_stream() {
    let mut fixture = HubFixture::new(HubSettings::default());
    fixture.open(A);
    fixture.open(B);
    for _ in 0..3000 {
        let create = rpc::WatchCreateRequest {
            key: "k".into(),
            ..Default::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        (fixture.hub).request(A, rpc::WatchRequest { request_union }, Ok(()), &fixture.log);
    }
    fixture.hub.begin_step();
    fixture.hub.close(A);
    assert_eq!(fixture.hub.synced.check(), 3000 - 2048);
    fixture.write(&["k"], &[]);
    assert_eq!(fixture.hub.synced.check(), 0);
    assert!(!fixture.slice());
}

/// Goal: a step removes few watches while each removal may compare long ends of other ranges.
#[test]
fn long_range_ends_reduce_the_removals_of_a_step() {
    let mut fixture = HubFixture::new(HubSettings::default());
    fixture.open(A);
    fixture.open(B);
    for _ in 0..100 {
        fixture.create(A, on("a", "z"));
    }
    let range_end = vec![b'y'; 1 << 20].into();
    fixture.create(
        B,
        rpc::WatchCreateRequest {
            range_end,
            ..on("b", "")
        },
    );
    fixture.hub.begin_step();
    fixture.hub.close(A);
    assert_eq!(fixture.hub.synced.check(), 101 - 8);
    fixture.cancel(B, 0);
    assert_eq!(fixture.hub.synced.change_cost(), 1);
}
