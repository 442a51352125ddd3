//! Runs random transactions, compactions, commits, reloads and crashes, and compares every result
//! with the model.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use fated_proto::{fated::audit::Writer, mvccpb::Event};
use proptest::{prelude::*, sample::Index};

use super::{
    super::{
        CompactError, HashResult, HistoryQuery, KeyRange, QUARTERS_PER_PAGE, RangeQuery, ReadError,
        SliceLimits, SliceResult, Store,
        revision::{RecordKey, Revision},
    },
    hash::{hash, naive_hash},
    model::{KeySpace, Op, StoreModel, apply, range_of},
};
use crate::{
    backend::{Backend, Memory, View},
    kernel::{Bucket, WriteBatch},
};

/// Store on an in-memory backend, with its model and the state of the model at each batch.
pub struct StoreFixture {
    pub store: Store,
    pub view: View<Memory>,
    pub model: StoreModel,
    backend: Memory,
    durable: StoreModel,
    /// Expected `HashKV` values of compacted revisions: those before the compaction.
    hashed: BTreeMap<i64, HashResult>,
    in_flight: Vec<(Arc<WriteBatch>, StoreModel)>,
}

/// Query without a revision.
#[derive(Clone, Debug)]
pub struct QuerySpec {
    key: Bytes,
    range_end: Bytes,
    limit: usize,
    shape: u8,
}

#[derive(Clone, Debug)]
enum StoreStep {
    Txn(Vec<Op>, QuerySpec),
    Compact(Index),
    Slice(usize),
    Cut,
    Commit,
    Reload,
    Crash,
    Range(QuerySpec, Index),
    History(QuerySpec, [Index; 2], usize),
    Hash(Index, usize),
}

/// Returns the writer of a revision. Every third revision has none.
fn writer_of(revision: i64) -> Option<Writer> {
    (revision % 3 != 0).then(|| Writer {
        user: "u".repeat(revision as usize % 200),
        lease_expired: revision % 2 == 0,
        time: None,
    })
}

impl StoreFixture {
    pub fn new() -> Self {
        let backend = Memory::default();
        let view = View::new(backend.clone()).unwrap();
        Self {
            store: Store::load(&view).unwrap(),
            view,
            model: StoreModel::new(),
            backend,
            durable: StoreModel::new(),
            hashed: BTreeMap::new(),
            in_flight: Vec::new(),
        }
    }

    pub fn txn(&mut self, ops: &[Op]) {
        let spec = QuerySpec {
            key: Bytes::from_static(b"a"),
            range_end: Bytes::from_static(b"\0"),
            limit: 0,
            shape: 0,
        };
        self.txn_with_queries(ops, &spec);
    }

    /// Runs a transaction, and runs the query after each of its operations.
    fn txn_with_queries(&mut self, ops: &[Op], spec: &QuerySpec) {
        let next = self.model.revision() + 1;
        let mut state = self.model.now().clone();
        let mut events = Vec::new();
        self.store.written_by(writer_of(next).as_ref());
        let mut txn = self.store.write(&mut self.view);
        for op in ops {
            match op.clone() {
                Op::Put(key, value, lease) => txn.put(key, value, lease),
                Op::Delete(key, end) => {
                    let range = KeyRange::new(&key, &end);
                    let expected: Vec<Bytes> = state
                        .keys()
                        .filter(|key| range.contains(key))
                        .cloned()
                        .collect();
                    assert_eq!(txn.delete_range(&key, &end), expected);
                }
            }
            apply(op, next, &mut state, &mut events);
            let seen = next - i64::from(events.is_empty());
            let query = spec.query(0);
            let expected = range_of(&state, &query, seen);
            assert_eq!(txn.range(&query), Ok(expected));
            assert_eq!(txn.get(&spec.key), Ok(state.get(&spec.key).cloned()));
            assert_eq!(txn.revision_seen(), seen);
        }
        let committed = txn.finish();
        assert_eq!(committed.events, self.model.txn(ops));
        assert_eq!(committed.revision, self.model.revision());
        self.check_previous();
    }

    /// Checks the previous values of more revisions than the store keeps replaced entries for.
    fn check_previous(&self) {
        let events = self.model.log.iter().rev().take(6).flatten();
        for kv in events.filter_map(|event| event.kv.as_ref()) {
            let before = kv.mod_revision - 1;
            let is_readable = before >= self.model.compacted && kv.create_revision <= before;
            let expected = self.model.at(before).get(&kv.key).filter(|_| is_readable);
            assert_eq!(self.store.previous(&self.view, kv), Ok(expected.cloned()));
        }
    }

    pub fn compact(&mut self, revision: i64) {
        let expected = if revision <= self.model.compacted {
            Err(CompactError::Compacted)
        } else if revision > self.model.revision() {
            Err(CompactError::FutureRevision)
        } else {
            if revision > 0 && !self.store.compaction_running() {
                let before = naive_hash(&self.model, revision);
                self.hashed.insert(revision, before);
            }
            self.model.compacted = revision;
            Ok(())
        };
        assert_eq!(self.store.compact(&mut self.view, revision), expected);
    }

    /// Returns the expected `HashKV` value.
    pub fn hash_of(&self, revision: i64) -> HashResult {
        let newest = self.hashed.iter().rev().take(10);
        let before = newest.rev().find(|(at, _)| **at == revision);
        before.map_or_else(|| naive_hash(&self.model, revision), |(_, hash)| *hash)
    }

    /// Runs one compaction slice and checks its limits.
    pub fn slice(&mut self, records_max: usize) -> bool {
        let before = self.view.open_size().0;
        let running = self.store.compaction_running();
        let max = SliceLimits {
            records: records_max,
            quarters: records_max * QUARTERS_PER_PAGE,
        };
        let SliceResult { more, quarters } = self.store.compact_slice(&mut self.view, max);
        assert!(
            quarters <= max.quarters,
            "a slice changes no more than it may"
        );
        let changes = usize::from(running);
        assert!(self.view.open_size().0 - before <= records_max + changes);
        assert_eq!(more, self.store.compaction_running());
        more
    }

    fn cut(&mut self) {
        if let Some(batch) = self.view.cut() {
            self.in_flight.push((batch, self.model.clone()));
        }
    }

    /// Makes the oldest pending batch durable.
    fn commit(&mut self) {
        if !self.in_flight.is_empty() {
            let (batch, model) = self.in_flight.remove(0);
            self.backend.commit(&batch).unwrap();
            self.view.committed().unwrap();
            self.durable = model;
        }
    }

    /// Discards everything that is not durable, in model and store.
    fn crash(&mut self) {
        self.in_flight.clear();
        self.hashed.clear();
        self.view = View::new(self.backend.clone()).unwrap();
        self.model = self.durable.clone();
        self.store = Store::load(&self.view).unwrap();
    }

    fn step(&mut self, step: &StoreStep) {
        match step {
            StoreStep::Txn(ops, spec) => self.txn_with_queries(ops, spec),
            StoreStep::Compact(at) => self.compact(self.some_revision(at)),
            StoreStep::Slice(records_max) => {
                self.slice(*records_max);
            }
            StoreStep::Cut => self.cut(),
            StoreStep::Commit => self.commit(),
            StoreStep::Reload => {
                self.hashed.clear();
                self.store = Store::load(&self.view).unwrap();
            }
            StoreStep::Crash => self.crash(),
            StoreStep::Range(spec, at) => {
                self.check_range(spec, self.some_revision(at));
                self.check_written(self.some_revision(at));
            }
            StoreStep::History(spec, ends, max) => {
                let [from, to] = ends.each_ref().map(|end| self.some_revision(end));
                self.check_history(spec, from, to, *max);
            }
            StoreStep::Hash(at, slice) => {
                let at = self.some_revision(at);
                if at >= self.model.compacted.max(1) && at <= self.model.revision() {
                    let answer = hash(&self.store, &self.view, at, *slice);
                    assert_eq!(answer, self.hash_of(at));
                }
            }
        }
    }

    /// Returns a revision between one below the lowest and one above the highest.
    fn some_revision(&self, index: &Index) -> i64 {
        index.index(self.model.states.len() + 3) as i64 - 1
    }

    fn check_range(&self, spec: &QuerySpec, at: i64) {
        let query = spec.query(at);
        let expected = self.model.range(&query);
        assert_eq!(self.store.range(&self.view, &query), expected);
        let counted = self.store.count(query.key, query.range_end, query.revision);
        let whole = RangeQuery {
            count_only: true,
            ..query
        };
        let expected = self.model.range(&whole).map(|result| result.count);
        assert_eq!(counted, expected);
        let one = RangeQuery {
            key: query.key,
            revision: query.revision,
            ..RangeQuery::default()
        };
        let expected = self.model.range(&one).map(|mut result| result.kvs.pop());
        let fetched = self.store.get(&self.view, query.key, query.revision);
        assert_eq!(fetched, expected);
    }

    fn check_written(&self, requested: i64) {
        let (now, compacted) = (self.model.revision(), self.model.compacted);
        let at = if requested <= 0 { now } else { requested };
        let actual = self.store.written(&self.view, requested);
        if at > now {
            return assert_eq!(actual, Err(ReadError::FutureRevision));
        }
        let events = &self.model.log[at as usize];
        let counts = |(sub, event): (usize, &Event)| {
            let kv = event.kv.as_ref().unwrap();
            let is_state = || {
                let mut later = events[sub + 1..].iter();
                later.all(|item| item.kv.as_ref().unwrap().key != kv.key)
                    && self.model.at(compacted).get(&kv.key) == Some(kv)
            };
            let counts = at >= compacted || is_state();
            counts.then(|| (event.r#type, kv.key.clone()))
        };
        let expected: Vec<_> = events.iter().enumerate().filter_map(counts).collect();
        if expected.is_empty() && at < compacted {
            return assert_eq!(actual, Err(ReadError::Compacted));
        }
        let actual = actual.unwrap();
        let changes: Vec<_> = actual
            .changes
            .into_iter()
            .map(|item| (item.r#type, item.key))
            .collect();
        assert_eq!(
            (actual.revision, actual.more, &changes),
            (at, false, &expected)
        );
        if !changes.is_empty() {
            assert_eq!(actual.writer, writer_of(at));
        }
    }

    fn check_history(&self, spec: &QuerySpec, from: i64, to: i64, revisions_max: usize) {
        let mut query = HistoryQuery {
            from,
            to,
            key: &spec.key,
            range_end: &spec.range_end,
            revisions_max,
            bytes_max: if spec.limit == 0 { 20 } else { usize::MAX },
        };
        if query.from.max(1) < self.model.compacted {
            let refused = self.store.history(&self.view, &query);
            assert_eq!(refused, Err(ReadError::Compacted));
            return;
        }
        let expected = self.naive_history(&query);
        let mut actual = Vec::new();
        loop {
            let part = self.store.history(&self.view, &query).unwrap();
            assert!(part.events.len() <= revisions_max.max(1));
            let inside = |main: i64| main >= query.from && main < part.next;
            assert!(part.events.iter().all(|(main, _)| inside(*main)));
            actual.extend(part.events);
            query.from = part.next;
            if part.next > query.to.min(self.model.revision()) {
                break;
            }
        }
        assert_eq!(actual, expected);
    }

    fn naive_history(&self, query: &HistoryQuery<'_>) -> Vec<(i64, Vec<Event>)> {
        let range = KeyRange::new(query.key, query.range_end);
        let mut expected = Vec::new();
        for main in query.from.max(1)..=query.to.min(self.model.revision()) {
            let mut events = self.model.log[main as usize].clone();
            events.retain(|event| range.contains(&event.kv.as_ref().unwrap().key));
            if !events.is_empty() {
                expected.push((main, events));
            }
        }
        expected
    }

    /// Checks the counters, and that a reload returns the same index, apart from records that a
    /// compaction has collected and not removed yet.
    fn check(&self) {
        self.store.check();
        assert_eq!(self.store.revision(), self.model.revision());
        assert_eq!(self.store.compact_revision(), self.model.compacted);
        let (again, leases) = Store::load_with_leases(&self.view).unwrap();
        let mut found = again.index.dump();
        let collected_records = self.store.collected_records();
        for (_, changes) in &mut found {
            changes.retain(|(record, _)| !collected_records.contains(record));
        }
        found.retain(|(_, changes)| !changes.is_empty());
        assert_eq!(found, self.store.index.dump());
        let records = self.records();
        assert!(
            collected_records
                .iter()
                .all(|record| records.contains(record))
        );
        assert_eq!(again.revision(), self.store.revision());
        assert_eq!(again.compact_revision(), self.store.compact_revision());
        let expected = self.model.now().values().filter(|kv| kv.lease != 0);
        assert!(
            leases
                .into_iter()
                .eq(expected.map(|kv| (kv.key.clone(), kv.lease)))
        );
    }

    /// Returns the keys of all records in the store.
    pub fn records(&self) -> Vec<RecordKey> {
        let mut records = Vec::new();
        self.view
            .range(Bucket::Key, b"", None, &mut |key, _| {
                records.push(RecordKey::decode(key).unwrap());
                std::ops::ControlFlow::Continue(())
            })
            .unwrap();
        records
    }

    /// Returns the keys of the records that must remain after all compactions.
    fn records_kept(&self) -> Vec<RecordKey> {
        let compacted = self.model.compacted;
        let mut kept = Vec::new();
        for (main, events) in (0..).zip(&self.model.log) {
            for (sub, event) in (0..).zip(events) {
                let kv = event.kv.as_ref().unwrap();
                let tombstone = kv.create_revision == 0;
                let is_live = || self.model.at(compacted).get(&kv.key) == Some(kv);
                if main >= compacted || (!tombstone && is_live()) {
                    kept.push(RecordKey {
                        revision: Revision::new(main, sub),
                        tombstone,
                    });
                }
            }
        }
        kept
    }
}

impl QuerySpec {
    fn query(&self, revision: i64) -> RangeQuery<'_> {
        RangeQuery {
            key: &self.key,
            range_end: &self.range_end,
            revision,
            limit: self.limit,
            count_only: self.shape == 1,
            keys_only: self.shape == 2,
            uncounted: self.shape == 3,
        }
    }
}

/// Generates a few keys, so that their histories overlap. Some are too long to be stored inline.
fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        4 => (0..4u8).prop_map(|i| Bytes::from(vec![b'a' + i])),
        1 => (0..2u8).prop_map(|i| Bytes::from(vec![b'b' + i; 30])),
    ]
}

fn range_end() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        3 => Just(Bytes::new()),
        1 => Just(Bytes::from_static(b"\0")),
        2 => key(),
    ]
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        3 => (key(), prop::collection::vec(any::<u8>(), 0..6), 0..3i64)
            .prop_map(|(key, value, lease)| Op::Put(key, value.into(), lease)),
        2 => (key(), range_end()).prop_map(|(key, end)| Op::Delete(key, end)),
    ]
}

/// Generates the operations of one transaction. The same key may be put and deleted in any order.
pub fn txn_strategy() -> impl Strategy<Value = Vec<Op>> {
    prop::collection::vec(op(), 0..4)
}

fn query_spec() -> impl Strategy<Value = QuerySpec> {
    (key(), range_end(), 0..4usize, 0..4u8).prop_map(|(key, range_end, limit, shape)| QuerySpec {
        key,
        range_end,
        limit,
        shape,
    })
}

fn step() -> impl Strategy<Value = StoreStep> {
    prop_oneof![
        10 => (txn_strategy(), query_spec()).prop_map(|(ops, spec)| StoreStep::Txn(ops, spec)),
        2 => any::<Index>().prop_map(StoreStep::Compact),
        4 => (1..4usize).prop_map(StoreStep::Slice),
        2 => Just(StoreStep::Cut),
        2 => Just(StoreStep::Commit),
        1 => Just(StoreStep::Reload),
        1 => Just(StoreStep::Crash),
        4 => (query_spec(), any::<Index>()).prop_map(|(spec, at)| StoreStep::Range(spec, at)),
        3 => (query_spec(), any::<[Index; 2]>(), 0..4usize)
            .prop_map(|(spec, ends, max)| StoreStep::History(spec, ends, max)),
        2 => (any::<Index>(), 1..6usize).prop_map(|(at, slice)| StoreStep::Hash(at, slice)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    // Goal: every result equals the model's in any sequence of operations. After all compactions,
    // exactly the expected records remain.
    #[test]
    fn the_store_is_the_model(steps in prop::collection::vec(step(), 1..80)) {
        let mut world = StoreFixture::new();
        for step in &steps {
            world.step(step);
            world.check();
        }
        while world.slice(2) {
            world.check();
        }
        prop_assert_eq!(world.records(), world.records_kept());
        prop_assert_eq!(world.store.compaction_finished(), world.model.compacted);
    }

    // Goal: an interrupted compaction has the same result as an uninterrupted one. Method: one
    // store compacts without interruption, the other crashes repeatedly. Both must end with the
    // same content.
    #[test]
    fn a_resumed_compaction_has_the_same_result(
        txns in prop::collection::vec(txn_strategy(), 1..30),
        at in any::<Index>(),
        crashes in prop::collection::vec((1..4usize, any::<bool>()), 0..12),
    ) {
        let [mut whole, mut torn] = [StoreFixture::new(), StoreFixture::new()];
        for world in [&mut whole, &mut torn] {
            for txn in &txns {
                world.txn(txn);
            }
            world.compact(at.index(world.model.states.len()) as i64);
            world.cut();
            world.commit();
        }
        while whole.slice(1000) {}
        for (records, durable) in crashes {
            torn.slice(records);
            if durable {
                torn.cut();
                torn.commit();
            }
            torn.crash();
            torn.check();
        }
        while torn.slice(1) {}
        for world in [&mut whole, &mut torn] {
            world.cut();
            world.commit();
        }
        prop_assert_eq!(whole.backend.contents(), torn.backend.contents());
        // Uses the current revision, because the hash computed by the compaction is lost in a
        // crash.
        let hashes = [&whole, &torn].map(|world| hash(&world.store, &world.view, 0, 7));
        prop_assert_eq!(hashes[0], hashes[1]);
    }

    // Goal: a damaged record never causes a panic. Method: changes one byte of a record.
    #[test]
    fn damage_is_reported(
        txns in prop::collection::vec(txn_strategy(), 1..10),
        which in any::<Index>(),
        at in any::<Index>(),
        byte in any::<u8>(),
    ) {
        let mut world = StoreFixture::new();
        for txn in &txns {
            world.txn(txn);
        }
        let records = world.records();
        prop_assume!(!records.is_empty());
        let key = records[which.index(records.len())].encode().to_bytes();
        let mut value = world.view.get(Bucket::Key, &key).unwrap().unwrap().to_vec();
        let at = at.index(value.len());
        value[at] = byte;
        world.view.put(Bucket::Key, key, value.into());
        if let Ok(store) = Store::load(&world.view) {
            let query = RangeQuery { key: b"\0", range_end: b"\0", ..RangeQuery::default() };
            let _ = store.range(&world.view, &query);
        }
    }
}

#[test]
fn the_models_first_states_are_empty() {
    assert_eq!(StoreModel::new().states, [KeySpace::new(), KeySpace::new()]);
    assert_eq!(StoreModel::new().revision(), 1);
}
