//! Compares `HashKV` with an independent computation and with results of etcd.

use bytes::Bytes;
use fated_proto::mvccpb::event::EventType;
use proptest::prelude::*;

use super::{
    super::{
        FINISHED_KEY, HashKv, HashResult, HashWalk, PartLimits, RAISED_KEY, ReadError,
        SCHEDULED_KEY, Store, hash_slice,
    },
    model::{Op, StoreModel},
    random::{StoreFixture, txn_strategy},
};
use crate::backend::{Backend, Bucket, Memory, View, WriteBatch};

/// Computes a hash in slices of `slice` records. Asserts that workers compute the same.
pub fn hash(store: &Store, view: &View<Memory>, revision: i64, slice: usize) -> HashResult {
    let mut hash: HashKv = store.hash_kv(revision).unwrap();
    loop {
        if let Some(result) = hash.step(store, view, slice).unwrap() {
            assert_eq!(hash_on_workers(store, view, revision, slice), result);
            return result;
        }
    }
}

/// Computes a hash as the applier does with its workers, with one record in each slice.
fn hash_on_workers(store: &Store, view: &View<Memory>, revision: i64, keys: usize) -> HashResult {
    let part = PartLimits {
        keys_max: keys,
        bytes_max: 1,
    };
    finish_walk(store, view, HashWalk::new(store, revision, part).unwrap())
}

fn finish_walk(store: &Store, view: &View<Memory>, mut walk: HashWalk) -> HashResult {
    loop {
        if let Some(result) = walk.refresh(store).unwrap() {
            return result;
        }
        walk.list_part(store);
        if !walk.is_listing() {
            walk.on_slice(hash_slice(view, &walk.next_slice()).unwrap());
        }
    }
}

/// Computes the hash by definition from the model's log.
pub fn naive_hash(model: &StoreModel, revision: i64) -> HashResult {
    let mut bytes = b"key".to_vec();
    let has_live_keys = !model.at(revision).is_empty();
    for main in 1..=revision {
        for (sub, event) in model.log[main as usize].iter().enumerate() {
            let kv = event.kv.as_ref().unwrap();
            let put = event.r#type() == EventType::Put;
            let last_of_key = model.log[main as usize][sub + 1..]
                .iter()
                .all(|later| later.kv.as_ref().unwrap().key != kv.key);
            let lives_at = |at: i64| put && last_of_key && model.at(at).get(&kv.key) == Some(kv);
            if main <= model.compacted {
                let counts = if has_live_keys {
                    lives_at(revision)
                } else {
                    put && (main == model.compacted || lives_at(model.compacted))
                };
                if !counts {
                    continue;
                }
            }
            bytes.extend(main.to_be_bytes());
            bytes.push(b'_');
            bytes.extend((sub as u64).to_be_bytes());
            if !put {
                bytes.push(b't');
            }
            field(&mut bytes, 1, &kv.key);
            if put {
                number(&mut bytes, 2, kv.create_revision);
                number(&mut bytes, 3, kv.mod_revision);
                number(&mut bytes, 4, kv.version);
                field(&mut bytes, 5, &kv.value);
                number(&mut bytes, 6, kv.lease);
            }
        }
    }
    HashResult {
        hash: crc(&bytes),
        compact_revision: model.compacted,
        hash_revision: revision,
    }
}

fn varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn number(out: &mut Vec<u8>, tag: u8, number: i64) {
    if number != 0 {
        out.push(tag << 3);
        varint(out, number as u64);
    }
}

fn field(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.push(tag << 3 | 2);
        varint(out, bytes.len() as u64);
        out.extend(bytes);
    }
}

/// Computes a CRC-32C bit by bit.
fn crc(bytes: &[u8]) -> u32 {
    let mut sum = !0u32;
    for byte in bytes {
        sum ^= u32::from(*byte);
        for _ in 0..8 {
            sum = (sum >> 1) ^ if sum & 1 == 1 { 0x82f6_3b78 } else { 0 };
        }
    }
    !sum
}

#[test]
fn the_naive_checksum_is_crc_32c() {
    assert_eq!(crc(b"123456789"), 0xe306_9283);
}

/// Returns the key that etcd's hash test uses for a number.
fn etcd_key(number: i64) -> &'static [u8] {
    match number {
        _ if number % 142 == 30 => b"zenek",
        _ if number % 71 == 30 => b"xavery",
        _ => [
            &b"alice"[..],
            b"bob",
            b"celine",
            b"dominik",
            b"eve",
            b"frederica",
            b"gorge",
        ][(number % 7) as usize],
    }
}

fn etcd_puts(world: &mut StoreFixture, from: i64, to: i64) {
    for i in from..=to {
        let op = Op::Put(etcd_key(i).into(), i.to_string().into(), 0);
        world.txn(&[op]);
    }
}

// Goal: the hashes equal those of etcd. Method: uses the history of etcd's `TestHashByRevValue`,
// hashed and compacted at the same points. Each expected value is (hash, compact revision,
// revision) as returned by etcd. Every second compaction is left unfinished, which must not change
// the result.
#[test]
fn known_answers_of_etcd_within_the_history() {
    let answers = [
        (4082599214, -1, 35),
        (2279933401, 35, 106),
        (3284231217, 106, 177),
        (126286495, 177, 248),
        (900108730, 248, 319),
        (2475485232, 319, 390),
        (1226296507, 390, 461),
        (2503661030, 461, 532),
    ];
    let mut world = StoreFixture::new();
    for (round, expected) in (0..).zip(answers) {
        let start = round * 71;
        etcd_puts(&mut world, start, start + 71);
        check_answer(&mut world, start + 35, expected, round % 2 == 0);
    }
}

// Like the previous test, for `TestHashByRevValueLastRevision`, which always hashes the current
// revision.
#[test]
fn known_answers_of_etcd_at_the_present() {
    let answers = [
        (1913897190, -1, 73),
        (224860069, 73, 145),
        (1565167519, 145, 217),
        (1566261620, 217, 289),
        (2037173024, 289, 361),
    ];
    let mut world = StoreFixture::new();
    for (round, expected) in (0..).zip(answers) {
        let start = round * 71;
        etcd_puts(&mut world, start, start + 71);
        let now = world.model.revision();
        check_answer(&mut world, now, expected, round % 2 == 1);
    }
}

fn check_answer(world: &mut StoreFixture, at: i64, expected: (u32, i64, i64), finish: bool) {
    let reported_hash = |world: &StoreFixture| hash(&world.store, &world.view, at, 10);
    let expected = HashResult {
        hash: expected.0,
        compact_revision: expected.1,
        hash_revision: expected.2,
    };
    assert_eq!(reported_hash(world), expected);
    assert_eq!(naive_hash(&world.model, at), expected);
    world.compact(at);
    assert_eq!(reported_hash(world), world.hash_of(at));
    while world.slice(5) && finish {}
    assert_eq!(reported_hash(world), world.hash_of(at));
}

// Goal: the hash of a revision does not change when the history is compacted up to it, at any point
// of the compaction. It is kept for the last ten compactions. Method: continues a hash started
// before each compaction, and computes a new one after each of its slices.
#[test]
fn a_compaction_changes_nothing_about_its_own_revision() {
    let mut world = StoreFixture::new();
    let mut known = Vec::new();
    for round in 0..12i64 {
        etcd_puts(&mut world, round * 9, round * 9 + 8);
        let at = world.model.revision() - 3;
        let before = naive_hash(&world.model, at);
        let mut task = world.store.hash_kv(at).unwrap();
        assert_eq!(task.step(&world.store, &world.view, 2), Ok(None));
        world.compact(at);
        loop {
            assert_eq!(hash(&world.store, &world.view, at, 2), before);
            if !world.slice(2) {
                break;
            }
        }
        let answer = task.step(&world.store, &world.view, 1);
        assert_eq!(answer, Ok(Some(before)));
        assert_eq!(hash(&world.store, &world.view, 0, 9).compact_revision, at);
        known.push((at, before));
    }
    for (at, before) in &known[2..] {
        assert_eq!(hash(&world.store, &world.view, *at, 9), *before);
    }
    for (at, _) in &known[..2] {
        assert_eq!(world.store.hash_kv(*at).err(), Some(ReadError::Compacted));
    }
}

// Goal: overlapping calls cannot keep a pass from ending, whether they hash its revision or a later
// compaction waits. The next pass waits for them.
#[test]
fn a_walk_does_not_delay_an_earlier_compaction() {
    let mut world = StoreFixture::new();
    etcd_puts(&mut world, 0, 30);
    let before = naive_hash(&world.model, 20);
    world.compact(20);
    let expected = naive_hash(&world.model, world.model.revision());
    let part = PartLimits {
        keys_max: 2,
        bytes_max: 1,
    };
    let [own, current] = [20, 0].map(|at| HashWalk::new(&world.store, at, part).unwrap());
    world.compact(25);
    while world.store.compaction_finished() < 20 {
        assert!(!own.delays_compaction(&world.store));
        assert!(!current.delays_compaction(&world.store));
        world.slice(2);
    }
    assert!(current.delays_compaction(&world.store));
    assert_eq!(finish_walk(&world.store, &world.view, own), before);
    assert_eq!(finish_walk(&world.store, &world.view, current), expected);
}

// Goal: a walk returns the hash of an earlier compaction, also if the next compaction evicts that
// hash from the store before the first step of the walk.
#[test]
fn a_walk_keeps_a_hash_that_the_store_evicts() {
    let mut world = StoreFixture::new();
    etcd_puts(&mut world, 0, 30);
    let expected = naive_hash(&world.model, 10);
    for at in 10..20 {
        world.compact(at);
        while world.slice(2) {}
    }
    world.compact(25);
    let part = PartLimits {
        keys_max: 2,
        bytes_max: 1,
    };
    let walk = HashWalk::new(&world.store, 10, part).unwrap();
    while world.slice(2) {}
    assert_eq!(world.store.hash_kv(10).err(), Some(ReadError::Compacted));
    assert_eq!(finish_walk(&world.store, &world.view, walk), expected);
}

// Goal: the hash also stays the same if the compacted revision deleted the last key. etcd's hash
// changes here, so that members at different points of the compaction appear to differ.
#[test]
fn a_compaction_keeps_the_hash_of_a_revision_without_keys() {
    let mut world = StoreFixture::new();
    etcd_puts(&mut world, 0, 8);
    world.compact(5);
    while world.slice(5) {}
    world.txn(&[Op::Delete("a".into(), "zz".into())]);
    let at = world.model.revision();
    let before = hash(&world.store, &world.view, at, 2);
    assert_eq!(before, naive_hash(&world.model, at));
    world.compact(at);
    while world.slice(2) {}
    assert_eq!(hash(&world.store, &world.view, at, 2), before);
}

// Goal: a compaction does not hash a long history. `HashKV` then uses the new compact revision.
#[test]
fn a_long_history_is_hashed_under_its_own_compaction() {
    let mut world = StoreFixture::new();
    etcd_puts(&mut world, 1, 1100);
    let at = world.model.revision();
    world.store.compact(&mut world.view, at).unwrap();
    world.model.compacted = at;
    while world.slice(100) {}
    let answer = hash(&world.store, &world.view, at, 1000);
    assert_eq!(answer, naive_hash(&world.model, at));
}

#[test]
fn revisions_out_of_reach_are_refused() {
    let mut world = StoreFixture::new();
    for i in 0..9u8 {
        world.txn(&[Op::Put(Bytes::from(vec![b'a' + i % 2]), Bytes::new(), 0)]);
    }
    world.compact(5);
    let store = &world.store;
    assert_eq!(store.hash_kv(4).err(), Some(ReadError::Compacted));
    assert_eq!(store.hash_kv(11).err(), Some(ReadError::FutureRevision));
    assert_eq!(hash(store, &world.view, 0, 3).hash_revision, 10);
    assert_eq!(hash(store, &world.view, 5, 3), world.hash_of(5));
    assert_eq!(hash(store, &world.view, -7, 3).hash, crc(b"key"));
}

// Goal: a compaction accepted during a hash leads to a correct result or an error, never to a mixed
// result.
#[test]
fn a_compaction_restarts_a_task() {
    let mut world = StoreFixture::new();
    for i in 0..20u8 {
        world.txn(&[Op::Put(Bytes::from(vec![b'a' + i % 3]), Bytes::new(), 0)]);
    }
    let mut reachable = world.store.hash_kv(15).unwrap();
    let mut lost = world.store.hash_kv(9).unwrap();
    for task in [&mut reachable, &mut lost] {
        assert_eq!(task.step(&world.store, &world.view, 4), Ok(None));
    }
    world.compact(12);
    while world.slice(3) {}
    let answer = loop {
        if let Some(answer) = reachable.step(&world.store, &world.view, 4).unwrap() {
            break answer;
        }
    };
    assert_eq!(answer, naive_hash(&world.model, 15));
    let refused = lost.step(&world.store, &world.view, 4);
    assert_eq!(refused, Err(ReadError::Compacted));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    // Goal: members return the same hash regardless of the slices of their compaction and hash, and
    // of writes in between. Method: hashes every readable revision before, during and after a
    // compaction.
    #[test]
    fn compaction_progress_does_not_change_the_hash(
        txns in prop::collection::vec(txn_strategy(), 1..25),
        late in txn_strategy(),
        at in any::<prop::sample::Index>(),
        slice in 1..5usize,
    ) {
        let mut world = StoreFixture::new();
        for txn in &txns {
            world.txn(txn);
        }
        let target = at.index(txns.len() + 1) as i64;
        let target = target.min(world.model.revision());
        world.compact(target);
        let last = world.model.revision();
        loop {
            for revision in target.max(1)..=last {
                let mut task = world.store.hash_kv(revision).unwrap();
                let early = task.step(&world.store, &world.view, slice).unwrap();
                world.txn(&late);
                let answer = early.unwrap_or_else(|| loop {
                    if let Some(answer) = task.step(&world.store, &world.view, slice).unwrap() {
                        break answer;
                    }
                });
                prop_assert_eq!(answer, world.hash_of(revision));
                let on_workers = hash_on_workers(&world.store, &world.view, revision, slice);
                prop_assert_eq!(on_workers, answer);
            }
            if !world.slice(slice) {
                break;
            }
        }
    }
}

// Goal: a revision raised by a restore counts as a record without key and value, before all later
// records.
#[test]
fn a_raised_revision_is_hashed() {
    let record = |main: i64| [&main.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let memory = Memory::default();
    let mut batch = WriteBatch::default();
    for mark in [RAISED_KEY, SCHEDULED_KEY, FINISHED_KEY] {
        batch.put(Bucket::Meta, mark.into(), record(11).into());
    }
    memory.commit(&batch).unwrap();
    let view = View::new(memory).unwrap();
    let store = Store::load(&view).unwrap();
    let single_record = crc(&[&b"key"[..], &record(11)].concat());
    assert_eq!(hash(&store, &view, 0, 1).hash, single_record);
    let mut world = StoreFixture::new();
    world.txn(&[Op::Put(Bytes::from_static(b"a"), Bytes::new(), 0)]);
    world.store.raised = 1;
    let put = [&record(2)[..], b"\x0a\x01a", &[0x10, 2, 0x18, 2, 0x20, 1]].concat();
    let both = crc(&[&b"key"[..], &record(1), &put].concat());
    assert_eq!(hash(&world.store, &world.view, 0, 1).hash, both);
}
