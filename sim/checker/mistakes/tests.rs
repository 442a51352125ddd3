//! Goal: each mistake is reported, and the correct form of the same program is not.
//! Method: short histories, in which each operation takes a millisecond and a new revision.

use serde_json::{Value, json};

use super::Confidence::*;
use super::MistakeKind::*;
use super::*;

#[derive(Default)]
struct Script {
    finder: MistakeFinder,
    /// Id and revision of the last operation.
    step: u64,
    time: Time,
}

impl Script {
    fn push(&mut self, line: Value) -> &mut Self {
        self.time += SECOND / 1000;
        self.finder.push(&serde_json::from_value(line).unwrap());
        self
    }

    /// Adds an operation. A null reply stands for an unknown outcome.
    fn op(&mut self, client: u64, request: Value, reply: Value) -> &mut Self {
        self.step += 1;
        let mut op = json!({"id": self.step, "client": client, "call": self.time,
            "request": request, "outcome": "unknown"});
        if !reply.is_null() {
            op["ret"] = json!(self.time + 1);
            op["outcome"] = json!({"ok": {"header": {"revision": self.step}, "reply": reply}});
        }
        self.push(json!({"op": op}))
    }

    fn lost(&mut self, client: u64, request: Value) -> &mut Self {
        self.op(client, request, Value::Null)
    }

    fn put(&mut self, client: u64, key: &str, value: &str) -> &mut Self {
        self.op(client, put(key, value), json!({"put": {}}))
    }

    fn txn(&mut self, client: u64, request: Value) -> &mut Self {
        self.op(client, request, json!({"txn": {"succeeded": true}}))
    }

    fn read(&mut self, client: u64, key: &str) -> &mut Self {
        self.op(client, json!({"range": {"key": key}}), json!({"range": {}}))
    }

    fn delete(&mut self, client: u64, key: &str) -> &mut Self {
        self.op(
            client,
            json!({"delete_range": {"key": key}}),
            json!({"delete_range": {}}),
        )
    }

    /// Creates a key with a lease of five seconds, whose id is the number of the client.
    fn lock(&mut self, client: u64, key: &str) -> &mut Self {
        let grant = json!({"lease_grant": {"id": client, "ttl": 5}});
        let create = guarded(key, 0, json!({"put": {"key": key, "lease": client}}));
        self.op(client, grant.clone(), grant).txn(client, create)
    }

    fn renew(&mut self, client: u64, id: i64, ttl: i64) -> &mut Self {
        let reply = json!({"lease_keep_alive": {"id": id, "ttl": ttl}});
        self.op(client, json!({"lease_keep_alive": {"id": id}}), reply)
    }

    fn sleep(&mut self, seconds: u64) -> &mut Self {
        self.time += seconds * SECOND;
        self
    }

    fn item(&mut self, client: u64, item: Value) -> &mut Self {
        let watch = json!({"client": client, "stream": 1, "time": self.time, "item": item});
        self.push(json!({"watch": watch}))
    }

    fn watch(&mut self, client: u64, start: i64) -> &mut Self {
        let request = json!({"key": "k", "start_revision": start});
        self.item(
            client,
            json!({"created": {"call": self.time, "revision": self.step, "request": request}}),
        )
    }

    fn event(&mut self, client: u64, kind: &str, key: &str, revision: i64) -> &mut Self {
        let event = json!({"kind": kind, "kv": {"key": key, "mod_revision": revision}});
        self.item(client, json!({"response": {"events": [event]}}))
    }

    #[track_caller]
    fn yields(&mut self, kinds: &[MistakeKind]) -> Vec<Mistake> {
        let found = std::mem::take(self).finder.finish();
        assert!(found.iter().map(|one| &one.kind).eq(kinds), "{found:?}");
        found
    }
}

fn put(key: &str, value: &str) -> Value {
    json!({"put": {"key": key, "value": value}})
}

fn guarded(key: &str, revision: i64, write: Value) -> Value {
    let compare = json!({"key": key, "result": "equal", "target": {"mod": revision}});
    json!({"txn": {"compare": [compare], "success": [write]}})
}

#[test]
fn a_repeated_write_is_reported_if_it_loses_a_value() {
    let mut s = Script::default();
    s.lost(1, put("k", "a")).put(2, "k", "b").put(3, "k", "a");
    assert_eq!(s.yields(&[UnsafeRetry])[0].ops, [1, 2, 3]);
    s.lost(1, put("k", "a")).put(3, "k", "a").yields(&[]);
    s.lost(1, put("k", "a")).put(2, "k", "b");
    s.sleep(60).put(3, "k", "a").yields(&[]);
    let pop = json!({"delete_range": {"key": "k", "prev_kv": true}});
    s.lost(1, pop.clone())
        .op(2, pop, json!({"delete_range": {}}));
    s.yields(&[UnsafeRetry]);
}

#[test]
fn an_item_under_a_second_key_is_reported_unless_its_value_is_common() {
    let mut s = Script::default();
    s.lost(1, put("q/1", "a"))
        .put(2, "q/2", "a")
        .yields(&[UnsafeRetry]);
    s.lost(1, put("q/1", "a")).put(2, "q/2", "b").yields(&[]);
    s.put(1, "q/0", "a").lost(1, put("q/1", "a"));
    s.put(2, "q/2", "a").yields(&[]);
    let mut s = Script::observed(|facts| facts.failed_ops.extend([(1, false)]));
    s.lost(1, put("q/1", "a")).put(2, "q/2", "a");
    s.warns(&[("unhandled error", Low)]);
}

#[test]
fn an_increment_is_reported_if_it_builds_on_its_first_attempt() {
    let mut s = Script::default();
    let first = || guarded("n", 1, put("n", "8"));
    let second = || guarded("n", 2, put("n", "9"));
    s.lost(1, first()).txn(1, second()).yields(&[UnsafeRetry]);
    s.lost(1, first()).txn(2, second()).yields(&[]);
    s.lost(1, first())
        .txn(1, first())
        .txn(1, second())
        .yields(&[]);
}

#[test]
fn only_unconditional_writes_of_a_holder_lack_fencing() {
    let mut s = Script::default();
    s.lock(1, "m/1").put(1, "k", "").yields(&[MissingFencing]);
    s.lock(1, "m/1")
        .renew(2, 1, 5)
        .put(2, "k", "")
        .yields(&[MissingFencing]);
    s.lock(1, "m/1").put(2, "k", "").yields(&[]);
    s.lock(1, "m/1").lock(2, "m/2").put(2, "k", "").yields(&[]);
    s.lock(1, "m/1")
        .delete(3, "m/1")
        .put(1, "k", "")
        .yields(&[]);
    s.lock(1, "m/1")
        .txn(1, guarded("m/1", 2, put("k", "")))
        .yields(&[]);
    s.lock(1, "services/blocks").put(1, "k", "").yields(&[]);
}

#[test]
fn a_write_after_the_end_of_the_lease_is_reported() {
    let mut s = Script::default();
    s.lock(1, "lock")
        .sleep(6)
        .put(1, "k", "")
        .yields(&[ExpiredLock]);
    s.lock(1, "lock")
        .lock(2, "lock")
        .put(1, "k", "")
        .yields(&[ExpiredLock]);
    s.lock(1, "lock")
        .read(2, "lock")
        .put(1, "k", "")
        .yields(&[ExpiredLock]);
    s.lock(1, "lock").sleep(3).renew(1, 1, 5).sleep(3);
    s.put(1, "k", "").yields(&[MissingFencing]);
    s.lock(1, "lock").put(2, "other", "").put(1, "k", "");
    s.event(2, "delete", "lock", 3)
        .yields(&[MissingFencing, ExpiredLock]);
}

#[test]
fn a_program_may_do_other_work_after_it_detects_the_loss() {
    let mut s = Script::default();
    s.lock(1, "lock").renew(1, 1, 0).put(1, "k", "").yields(&[]);
    s.lock(1, "lock").renew(1, 1, 0).put(1, "k", "");
    s.delete(1, "lock").yields(&[ExpiredLock]);
    let release = guarded("lock", 2, json!({"delete_range": {"key": "lock"}}));
    s.lock(1, "lock")
        .sleep(6)
        .op(1, release, json!({"txn": {}}));
    s.put(1, "k", "").yields(&[]);
}

#[test]
fn a_restarted_watch_is_reported_if_it_misses_a_change() {
    let ended = |end: &Value| {
        let mut s = Script::default();
        s.watch(1, 0).item(1, end.clone()).put(9, "k", "");
        s
    };
    let compacted = json!({"canceled": {"compact_revision": 1}});
    for end in &[json!("closed"), compacted] {
        ended(end).watch(2, 0).yields(&[WatchGap]);
        ended(end)
            .watch(2, 0)
            .sleep(6)
            .read(2, "k")
            .yields(&[WatchGap]);
        ended(end).watch(2, 1).yields(&[]);
        ended(end).watch(2, 0).read(2, "k").yields(&[]);
        ended(end).read(2, "k").watch(2, 0).yields(&[]);
        ended(end).sleep(60).watch(2, 0).yields(&[]);
    }
    ended(&json!({"canceled": {}})).watch(2, 0).yields(&[]);
    let mut s = Script::default();
    s.watch(1, 0).put(9, "k", "").event(1, "put", "k", 1);
    s.item(1, json!("closed")).watch(2, 0).yields(&[]);
}

#[test]
fn repeated_mistakes_are_merged_and_limited() {
    let mut s = Script::default();
    s.lock(1, "lock");
    for number in 0..100 {
        s.put(1, &format!("jobs/{number}/result"), "");
    }
    let found = s.yields(&[MissingFencing]);
    assert_eq!((found[0].count, found[0].ops.len()), (100, OPS_MAX));
    s.lock(1, "lock");
    for letter in 'a'..='z' {
        s.put(1, &format!("{letter}/result"), "");
    }
    let found = s.yields(&[MissingFencing; WARNINGS_MAX]);
    assert_eq!(found.iter().map(|one| one.count).sum::<u64>(), 26);
}

impl Script {
    /// Starts a run in which connections 1 to 3 are clients of one process.
    fn observed(change: impl FnOnce(&mut RunFacts)) -> Self {
        let mut facts = RunFacts::default();
        facts
            .owners
            .extend((1..=3).map(|client| (client, (7, client))));
        facts.end = 100 * SECOND;
        change(&mut facts);
        let finder = MistakeFinder::with_facts(facts);
        Self {
            finder,
            ..Self::default()
        }
    }

    fn found(&mut self, client: u64, key: &str, value: &str) -> &mut Self {
        let reply = json!({"range": {"kvs": [{"key": key, "value": value}], "count": 1}});
        self.op(client, json!({"range": {"key": key}}), reply)
    }

    #[track_caller]
    fn warns(&mut self, expected: &[(&str, Confidence)]) {
        let mut found = std::mem::take(self).finder.warnings(Confidence::Low);
        found.retain(|one| one.suppression.is_none());
        let kinds = found.iter().map(|one| (one.kind.name(), one.confidence));
        assert!(kinds.eq(expected.iter().copied()), "{found:?}");
    }
}

#[test]
fn a_lock_is_followed_across_the_connections_of_its_client() {
    let mut s = Script::observed(|facts| facts.owners.extend([(4, (7, 1)), (5, (7, 1))]));
    s.lock(1, "m/1")
        .lock(2, "m/2")
        .found(4, "k", "0")
        .sleep(4)
        .renew(2, 2, 5)
        .sleep(2);
    s.found(2, "k", "0")
        .put(2, "k", "1")
        .delete(2, "m/2")
        .put(5, "k", "1")
        .delete(1, "m/1");
    s.warns(&[("expired lock", High), ("missing fencing", High)]);
}

#[test]
fn a_holder_that_fences_may_have_other_writes() {
    let mut s = Script::observed(|_| ());
    s.lock(1, "m/1")
        .txn(1, guarded("m/1", 2, put("k", "")))
        .put(1, "status", "");
    s.delete(1, "m/1").warns(&[]);
}

#[test]
fn only_a_late_release_deletes_the_lock_of_the_next_holder() {
    let release = json!({"delete_range": {"key": "lock"}});
    let deleted = json!({"delete_range": {"deleted": 1}});
    let mut s = Script::observed(|_| ());
    s.lock(1, "lock")
        .event(2, "delete", "lock", 3)
        .op(1, release.clone(), deleted.clone());
    s.warns(&[]);
    let mut s = Script::observed(|_| ());
    s.lock(1, "lock").lock(2, "lock").op(1, release, deleted);
    s.warns(&[("expired lock", Medium)]);
}

#[test]
fn each_wrong_end_of_a_watch_has_its_name() {
    let ended = |end: Value| {
        let mut s = Script::observed(|facts| facts.broken_streams.extend([1]));
        s.watch(1, 0)
            .put(2, "k", "")
            .event(1, "put", "k", 1)
            .put(2, "k", "")
            .item(1, end);
        s
    };
    let compacted = || json!({"canceled": {"compact_revision": 3}});
    ended(json!("closed")).warns(&[("abandoned watch", Low)]);
    ended(json!("closed"))
        .watch(1, 1)
        .warns(&[("repeated event", Low)]);
    ended(json!("closed")).watch(1, 2).warns(&[]);
    ended(json!("closed"))
        .watch(1, 0)
        .warns(&[("watch gap", High)]);
    ended(json!("closed")).watch(3, 0).watch(1, 2).warns(&[]);
    ended(compacted())
        .watch(1, 3)
        .warns(&[("skipped compaction", High)]);
    ended(compacted()).read(1, "k").watch(1, 4).warns(&[]);
    let mut s = Script::observed(|_| ());
    s.read(1, "k")
        .put(2, "k", "")
        .watch(1, 0)
        .warns(&[("watch gap", Low)]);
}

#[test]
fn a_lost_lease_is_reported_unless_its_key_returns() {
    let lost = || {
        let mut s = Script::observed(|facts| facts.end = SECOND);
        s.lock(1, "node").renew(1, 1, 0);
        s
    };
    lost().warns(&[("ignored lease loss", Low)]);
    lost().lock(2, "node").warns(&[]);
}

#[test]
fn a_failed_call_is_reported_unless_it_is_repeated_or_suppressed() {
    let failed = |pattern: &str| {
        let mut s = Script::observed(|facts| {
            facts.failed_ops.insert(1, false);
            facts
                .suppressions
                .push((WarningKind::UnhandledError, pattern.to_owned()));
        });
        s.lost(1, put("jobs/1", "a"));
        s
    };
    failed("other/*").warns(&[("unhandled error", Low)]);
    failed("other/*").put(2, "jobs/1", "a").warns(&[]);
    failed("jobs/*").warns(&[]);
}

#[test]
fn outdated_reads_have_a_low_confidence() {
    let mut s = Script::observed(|_| ());
    s.read(1, "k")
        .put(2, "k", "")
        .put(1, "k", "")
        .warns(&[("lost update", Low)]);
    s.put(2, "k", "").read(1, "k").put(1, "k", "").warns(&[]);
    s.step = 5;
    s.put(2, "k", "").step = 1;
    s.op(
        1,
        json!({"range": {"key": "k", "serializable": true}}),
        json!({"range": {}}),
    );
    s.warns(&[("stale read", Low)]);
}

#[test]
fn a_pattern_matches_its_key_in_other_runs() {
    for (key, pattern, other) in [
        (&b"orders/count"[..], "orders/count", "orders/count"),
        (b"/t-81f3-abcd/lock/694d7", "/t-*/lock/*", "/t-00-11/lock/a"),
        (b"id-deadbeef/a\xff\x00", "id-*/a*", "id-7/a\\x01"),
    ] {
        assert_eq!(key_pattern(key), pattern);
        assert!(matches_pattern(pattern, other));
        assert!(!matches_pattern(pattern, &other[1..]));
    }
    assert!(!matches_pattern("ab*ba", "aba") && matches_pattern("a*b*c*", "a-b-c"));
}

#[test]
fn a_transaction_on_several_keys_is_safe_only_with_a_new_marker() {
    let transfer = |keys: [&str; 2], revision| {
        let mut txn = guarded(keys[0], revision, put(keys[0], "x"));
        txn["txn"]["success"] = json!(keys.map(|key| put(key, &revision.to_string())));
        txn
    };
    let applied = || Script::observed(|facts| facts.failed_ops.extend([(1, true)]));
    let mut s = applied();
    s.lost(1, transfer(["a", "b"], 0))
        .txn(1, transfer(["b", "a"], 1));
    s.warns(&[("unsafe retry", Low), ("unhandled error", Low)]);
    let mut s = applied();
    s.lost(1, transfer(["done", "b"], 0))
        .txn(1, transfer(["next", "b"], 0));
    s.warns(&[("unhandled error", Low)]);
}
