//! Runs streams, watches, writes, compactions, snapshots, credit and catch-up slices in random
//! order. Method: `model` compares every response with the full log. At the end, all streams get
//! credit, and each watch must have received exactly its events.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use proptest::prelude::*;

use super::model::{ModelClient, check};
use super::*;

const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];

#[derive(Clone, Debug)]
enum WatchStep {
    Open(u64),
    Close(u64),
    Create {
        stream: u64,
        request: rpc::WatchCreateRequest,
        /// Start revision relative to the store's revision. `None` for a request without one.
        start: Option<i64>,
    },
    Cancel(u64, usize),
    Progress(u64),
    /// Puts, deletes or skips each key. The hub gets the revision immediately or later.
    Write([u8; 5], bool),
    Tell,
    WriteInSlices([u8; 5]),
    Compact(i64),
    /// Writes that arrive in a snapshot.
    Install([u8; 5]),
    Slice,
    Credit(u64, u64),
    Tick,
}

fn requests() -> impl Strategy<Value = rpc::WatchCreateRequest> {
    let key = prop::sample::select(vec!["", "a", "b", "c"]);
    let end = prop::sample::select(vec!["", "", "\0", "b", "c", "e"]);
    let filters = prop::sample::select(vec![vec![], vec![], vec![0], vec![1], vec![9]]);
    let flags = any::<[bool; 3]>();
    let id = prop_oneof![5 => Just(0_i64), 1 => 1..4_i64];
    (key, end, filters, flags, id).prop_map(|(key, end, filters, flags, watch_id)| {
        let [prev_kv, fragment, progress_notify] = flags;
        rpc::WatchCreateRequest {
            filters,
            prev_kv,
            fragment,
            progress_notify,
            watch_id,
            ..on(key, end)
        }
    })
}

fn steps() -> impl Strategy<Value = WatchStep> {
    let stream = || 1..4_u64;
    let writes = || prop::array::uniform5(0..5_u8);
    let start = prop::option::weighted(0.7, -8..4_i64);
    prop_oneof![
        2 => stream().prop_map(WatchStep::Open),
        1 => prop::bool::weighted(0.3).prop_flat_map(move |_| stream()).prop_map(WatchStep::Close),
        8 => (stream(), requests(), start)
            .prop_map(|(stream, request, start)| WatchStep::Create { stream, request, start }),
        2 => (stream(), 0..5_usize).prop_map(|(stream, nth)| WatchStep::Cancel(stream, nth)),
        4 => stream().prop_map(WatchStep::Progress),
        16 => (writes(), prop::bool::weighted(0.8))
            .prop_map(|(keys, now)| WatchStep::Write(keys, now)),
        3 => Just(WatchStep::Tell),
        4 => writes().prop_map(WatchStep::WriteInSlices),
        2 => (0..6_i64).prop_map(WatchStep::Compact),
        1 => writes().prop_map(WatchStep::Install),
        10 => Just(WatchStep::Slice),
        10 => (stream(), 1..6000_u64).prop_map(|(stream, bytes)| WatchStep::Credit(stream, bytes)),
        3 => Just(WatchStep::Tick),
    ]
}

fn settings() -> impl Strategy<Value = HubSettings> {
    (
        700..6000_u64,
        1000..20_000_u64,
        1..6_usize,
        1..5_usize,
        60..400_usize,
        1..12_usize,
        100..260_usize,
    )
        .prop_map(
            |(
                window_bytes,
                windows_bytes_max,
                revisions,
                watches,
                bytes,
                events,
                fragment_bytes,
            )| HubSettings {
                window_bytes,
                windows_bytes_max,
                window_bytes_min: window_bytes / 3,
                fragment_bytes,
                control_max: 12,
                catchup_revisions: revisions,
                catchup_bytes: bytes,
                catchup_watches: watches,
                catchup_events: events,
                ..HubSettings::default()
            },
        )
}

/// Test bench whose clients check all output.
struct CheckedHub {
    fixture: HubFixture,
    clients: BTreeMap<StreamId, ModelClient>,
}

impl CheckedHub {
    fn step(&mut self, step: WatchStep) {
        let fixture = &mut self.fixture;
        match step {
            WatchStep::Open(stream) => {
                let stream = StreamId::new(stream);
                if let Entry::Vacant(vacant) = self.clients.entry(stream) {
                    fixture.open(stream);
                    vacant.insert(ModelClient::default());
                }
            }
            WatchStep::Close(stream) => {
                fixture.hub.close(StreamId::new(stream));
                self.clients.remove(&StreamId::new(stream));
            }
            WatchStep::Create {
                stream,
                mut request,
                start,
            } => {
                let stream = StreamId::new(stream);
                request.start_revision = start.map_or(0, |start| start + fixture.log.revision());
                if let Some(client) = self.clients.get_mut(&stream) {
                    client.on_request(request.clone());
                    fixture.create(stream, request);
                }
            }
            WatchStep::Cancel(stream, nth) => {
                let stream = StreamId::new(stream);
                if let Some(client) = self.clients.get_mut(&stream)
                    && let Some(id) = client.watches().get(nth).copied()
                    && client.cancels(id)
                {
                    fixture.cancel(stream, id);
                }
            }
            WatchStep::Progress(stream) => fixture.progress(StreamId::new(stream)),
            WatchStep::Write(keys, now) => {
                write(&mut fixture.log, keys);
                if now {
                    fixture.notify();
                }
            }
            WatchStep::WriteInSlices(keys) => {
                fixture.notify();
                write(&mut fixture.log, keys);
                fixture.notify_without_events();
            }
            WatchStep::Tell => fixture.notify(),
            WatchStep::Compact(back) => {
                let revision = fixture.log.revision() - back;
                if revision > fixture.log.compacted {
                    fixture.compact(revision);
                }
            }
            WatchStep::Install(keys) => {
                write(&mut fixture.log, keys);
                write(&mut fixture.log, keys);
                fixture.install();
            }
            WatchStep::Slice => {
                fixture.slice();
            }
            WatchStep::Credit(stream, bytes) => self.credit(StreamId::new(stream), bytes),
            WatchStep::Tick => {
                if fixture.hub.deadline().is_some() {
                    fixture.tick();
                }
            }
        }
        self.check();
    }

    fn check(&mut self) {
        let output = self.fixture.hub.take_output();
        check(
            &mut self.clients,
            output,
            &self.fixture.log,
            &self.fixture.settings,
        );
        self.fixture.hub.check();
    }

    fn credit(&mut self, stream: StreamId, bytes: u64) {
        let all = self.clients.values().map(|client| client.in_flight);
        let all = all.sum::<u64>();
        if let Some(client) = self.clients.get_mut(&stream) {
            let others = all - client.in_flight;
            let bytes = client.consume(bytes, others, &self.fixture.settings);
            self.fixture.hub.credit(stream, bytes);
        }
    }

    /// Grants credit until all streams are idle. Then each remaining watch must have received all
    /// its events and progress.
    fn heal(&mut self) {
        self.fixture.notify();
        self.check();
        self.drain();
        let log = &self.fixture.log;
        assert!(
            self.clients.values().all(|client| client.is_complete(log)),
            "nothing is lost"
        );
        assert_eq!(self.fixture.hub.counters().watchers_behind, 0);
        for stream in self.clients.keys().copied().collect::<Vec<_>>() {
            let before = self.clients[&stream].progress_responses;
            self.fixture.progress(stream);
            self.check();
            let client = &self.clients[&stream];
            let expected = usize::from(client.can_progress(&self.fixture.log));
            assert_eq!(
                client.progress_responses - before,
                expected,
                "progress at rest"
            );
        }
    }

    fn drain(&mut self) {
        for _ in 0..10_000 {
            let mut idle = true;
            for stream in self.clients.keys().copied().collect::<Vec<_>>() {
                idle &= self.clients[&stream].in_flight == 0;
                self.credit(stream, u64::MAX);
                self.check();
            }
            let more = self.fixture.slice();
            self.check();
            idle &= self.clients.values().all(|client| client.in_flight == 0);
            if !more && idle && self.fixture.hub.counters().answers_waiting == 0 {
                return;
            }
        }
        panic!("catch-up never ends");
    }
}

fn write(log: &mut EventLog, keys: [u8; 5]) {
    let named = |requested: u8| -> Vec<&str> {
        let chosen = KEYS.iter().zip(keys).filter(|(_, kind)| *kind == requested);
        chosen.map(|(key, _)| *key).collect()
    };
    log.write(&named(0), &named(1));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(384))]

    #[test]
    fn watches_receive_exactly_the_matching_events(
        settings in settings(),
        large in prop::option::of((0..3_usize, 1..4000_u64)),
        previous_bytes_max in prop::option::of(1..60_usize),
        steps in prop::collection::vec(steps(), 0..160),
    ) {
        let mut fixture = HubFixture::new(settings);
        if let Some(limits) = large {
            (fixture.hub.large.small_events_max, fixture.hub.large.bytes_max) = limits;
        }
        fixture.hub.large.previous_bytes_max = previous_bytes_max.unwrap_or(usize::MAX);
        let mut driven = CheckedHub { fixture, clients: BTreeMap::new() };
        driven.step(WatchStep::Open(1));
        for step in steps {
            driven.step(step);
        }
        driven.heal();
    }
}
