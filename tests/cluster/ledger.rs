//! Records acknowledged changes and compares them with the final state of the members.
//!
//! Method: each write has its own key, whose revision and version show whether and when it was
//! applied, and that it was applied once. Counters are incremented by compare-and-swap, so a lost
//! or repeated increment causes a difference between value, version and acknowledgements.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use fated::pb::mvccpb::KeyValue;

use crate::support::Cluster;

/// Prefix of keys that are written once.
pub const WRITES: &str = "write/";
/// Prefix of counters.
pub const COUNTERS: &str = "counter/";
/// Number of counters.
pub const COUNTER_COUNT: usize = 2;

/// Record of one run.
#[derive(Debug, Default)]
pub struct Ledger {
    state: Mutex<LedgerState>,
    /// Highest value of each counter that any client has received.
    floors: [AtomicU64; COUNTER_COUNT],
}

#[derive(Debug, Default)]
struct LedgerState {
    /// Acknowledged writes: key to value and revision.
    writes: BTreeMap<Bytes, (Bytes, i64)>,
    /// Writes with an unknown result.
    unknown: BTreeMap<Bytes, Bytes>,
    /// Revisions of all acknowledged changes, with a description.
    revisions: BTreeMap<i64, String>,
    counters: [Counter; COUNTER_COUNT],
}

#[derive(Debug, Default)]
struct Counter {
    /// Values set by acknowledged increments.
    acknowledged: BTreeSet<u64>,
    unknown: u64,
}

impl Ledger {
    /// Records an acknowledged write.
    pub fn record_write(&self, key: Bytes, value: Bytes, revision: i64) {
        let mut state = self.state();
        state.claim(revision, format!("put {key:?}"));
        let old = state.writes.insert(key, (value, revision));
        assert!(old.is_none(), "the test writes a key twice");
    }

    /// Records a write that failed or whose response was lost.
    pub fn record_unknown_write(&self, key: Bytes, value: Bytes) {
        self.state().unknown.insert(key, value);
    }

    /// Records an acknowledged increment of a counter to `value`.
    pub fn record_increment(&self, counter: usize, value: u64, revision: i64) {
        let mut state = self.state();
        state.claim(revision, format!("counter {counter} to {value}"));
        let fresh = state.counters[counter].acknowledged.insert(value);
        assert!(
            fresh,
            "two increments of counter {counter} to {value} were acknowledged"
        );
        drop(state);
        self.floors[counter].fetch_max(value, Ordering::SeqCst);
    }

    /// Records an increment that failed or whose response was lost.
    pub fn record_unknown_increment(&self, counter: usize) {
        self.state().counters[counter].unknown += 1;
    }

    /// Returns the minimum value for a linearizable read that starts now.
    pub fn floor(&self, counter: usize) -> u64 {
        self.floors[counter].load(Ordering::SeqCst)
    }

    /// Checks the value of a linearizable read that started when the minimum was `floor`.
    pub fn read(&self, counter: usize, floor: u64, value: u64, via: &str) {
        assert!(
            value >= floor,
            "stale read through {via}: counter {counter} was {floor} before, and {value} was read"
        );
        self.floors[counter].fetch_max(value, Ordering::SeqCst);
    }

    /// Returns the number of acknowledged changes.
    pub fn acknowledged(&self) -> usize {
        self.state().revisions.len()
    }

    /// Compares the record with every member: each acknowledged change must exist once on each of
    /// them, at its revision, and all members must be equal.
    pub fn verify(&self, cluster: &Cluster) {
        cluster.assert_same_hash();
        let state = self.state();
        assert!(
            !state.revisions.is_empty(),
            "no write was acknowledged, so the run proves nothing"
        );
        for (member, client) in cluster.members.iter().zip(cluster.clients()) {
            let name = &member.plan().name;
            let read = |prefix| client.prefix(prefix, true).expect("the member serves").kvs;
            state.verify_writes(name, read(WRITES));
            state.verify_counters(name, &read(COUNTERS));
        }
    }

    fn state(&self) -> MutexGuard<'_, LedgerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LedgerState {
    fn claim(&mut self, revision: i64, label: String) {
        if let Some(other) = self.revisions.insert(revision, label.clone()) {
            panic!("revision {revision} was acknowledged for {other} and for {label}");
        }
    }

    fn verify_writes(&self, name: &str, kvs: Vec<KeyValue>) {
        let mut stored: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
        for kv in kvs {
            assert_eq!(
                kv.version, 1,
                "{name} applied the write of {:?} more than once",
                kv.key
            );
            stored.insert(kv.key.clone(), kv);
        }
        for (key, (value, revision)) in &self.writes {
            let kv = stored.remove(key);
            let kv = kv.unwrap_or_else(|| panic!("{name} lost {key:?} of revision {revision}"));
            assert_eq!(&kv.value, value, "{name} holds another value of {key:?}");
            assert_eq!(
                kv.mod_revision, *revision,
                "{name} holds {key:?} at another revision"
            );
        }
        for (key, kv) in stored {
            let expected = self.unknown.get(&key);
            assert_eq!(
                expected,
                Some(&kv.value),
                "{name} holds {key:?}, which nobody wrote"
            );
        }
    }

    fn verify_counters(&self, name: &str, kvs: &[KeyValue]) {
        for (number, counter) in self.counters.iter().enumerate() {
            let key = counter_key(number);
            let kv = kvs.iter().find(|kv| kv.key == key);
            let value = kv.map_or(0, |kv| parse(&kv.value));
            let version = kv.map_or(0, |kv| {
                u64::try_from(kv.version).expect("the count fits in u64")
            });
            assert_eq!(
                version, value,
                "{name}: {key:?} was changed without being incremented"
            );
            let min = u64::try_from(counter.acknowledged.len()).expect("the count fits in u64");
            let max = min + counter.unknown;
            assert!(
                (min..=max).contains(&value),
                "{name}: {key:?} is {value} after {min} acknowledged increments and {} unknown",
                counter.unknown
            );
            let last = counter.acknowledged.last().copied().unwrap_or(0);
            assert!(
                last <= value,
                "{name}: {key:?} is {value}, and {last} was acknowledged"
            );
        }
    }
}

/// Returns the key of a counter.
pub fn counter_key(number: usize) -> Bytes {
    format!("{COUNTERS}{number}").into()
}

/// Parses the value of a counter.
pub fn parse(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).expect("counters are text");
    text.parse().expect("counters are numbers")
}

/// Tests that the ledger detects violations.
mod tests {
    use super::*;

    fn kv(key: &str, value: &str, mod_revision: i64, version: i64) -> KeyValue {
        KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            mod_revision,
            version,
            ..Default::default()
        }
    }

    /// Returns a ledger with one write and two increments, one of them with an unknown result.
    fn ledger() -> Ledger {
        let ledger = Ledger::default();
        ledger.record_write("write/a".into(), "1".into(), 2);
        ledger.record_unknown_write("write/b".into(), "2".into());
        ledger.record_increment(0, 1, 3);
        ledger.record_unknown_increment(0);
        ledger
    }

    #[test]
    fn consistent_results_are_accepted() {
        let ledger = ledger();
        let state = ledger.state();
        state.verify_writes("m", vec![kv("write/a", "1", 2, 1)]);
        state.verify_writes(
            "m",
            vec![kv("write/a", "1", 2, 1), kv("write/b", "2", 9, 1)],
        );
        state.verify_counters("m", &[kv("counter/0", "1", 3, 1)]);
        state.verify_counters("m", &[kv("counter/0", "2", 5, 2)]);
        drop(state);
        ledger.read(0, 1, 2, "m");
        assert_eq!(ledger.floor(0), 2);
    }

    #[test]
    #[should_panic(expected = "lost")]
    fn a_lost_write_is_found() {
        ledger().state().verify_writes("m", vec![]);
    }

    #[test]
    #[should_panic(expected = "another revision")]
    fn a_moved_write_is_found() {
        ledger()
            .state()
            .verify_writes("m", vec![kv("write/a", "1", 4, 1)]);
    }

    #[test]
    #[should_panic(expected = "more than once")]
    fn a_doubled_write_is_found() {
        ledger()
            .state()
            .verify_writes("m", vec![kv("write/a", "1", 2, 2)]);
    }

    #[test]
    #[should_panic(expected = "nobody wrote")]
    fn an_invented_write_is_found() {
        let stored = vec![kv("write/a", "1", 2, 1), kv("write/b", "x", 3, 1)];
        ledger().state().verify_writes("m", stored);
    }

    #[test]
    #[should_panic(expected = "after 1 acknowledged")]
    fn a_lost_increment_is_found() {
        ledger().state().verify_counters("m", &[]);
    }

    #[test]
    #[should_panic(expected = "after 1 acknowledged")]
    fn an_invented_increment_is_found() {
        ledger()
            .state()
            .verify_counters("m", &[kv("counter/0", "3", 9, 3)]);
    }

    #[test]
    #[should_panic(expected = "were acknowledged")]
    fn an_increment_acknowledged_twice_is_found() {
        ledger().record_increment(0, 1, 4);
    }

    #[test]
    #[should_panic(expected = "revision 2 was acknowledged for")]
    fn a_revision_used_twice_is_found() {
        ledger().record_write("write/c".into(), "3".into(), 2);
    }

    #[test]
    #[should_panic(expected = "stale read")]
    fn a_stale_read_is_found() {
        let ledger = ledger();
        ledger.read(0, ledger.floor(0), 0, "m");
    }
}
