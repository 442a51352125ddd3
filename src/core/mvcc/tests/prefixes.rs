//! Compares the counts by prefix with a count of all existing keys.

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

use super::{
    super::{PrefixCount, PrefixQuery},
    model::Op,
    random::StoreFixture,
};

/// Merges the results of all slices, as a client does.
fn counted(
    world: &StoreFixture,
    prefix: &[u8],
    delimiter: &[u8],
    keys_max: usize,
) -> Vec<PrefixCount> {
    let mut whole: Vec<PrefixCount> = Vec::new();
    let mut from = Bytes::new();
    loop {
        let query = PrefixQuery {
            prefix,
            delimiter,
            from: &from,
            keys_max,
        };
        let (part, next) = world.store.count_by_prefix(&world.view, query).unwrap();
        for count in part {
            match whole.last_mut().filter(|last| last.prefix == count.prefix) {
                Some(last) => {
                    last.keys += count.keys;
                    last.writes += count.writes;
                }
                None => whole.push(count),
            }
        }
        if next.is_empty() {
            return whole;
        }
        from = next;
    }
}

fn naive(world: &StoreFixture, prefix: &str, delimiter: &str) -> Vec<(String, u64, u64)> {
    let mut counts: Vec<(String, u64, u64)> = Vec::new();
    for (key, found) in world.model.now() {
        let key = std::str::from_utf8(key).unwrap();
        let Some(rest) = key.strip_prefix(prefix) else {
            continue;
        };
        let end = rest.find(delimiter).map_or(0, |at| at + delimiter.len());
        let name = format!("{prefix}{}", &rest[..end]);
        match counts.last_mut().filter(|(last, ..)| *last == name) {
            Some((_, keys, writes)) => {
                *keys += 1;
                *writes += found.version as u64;
            }
            None => counts.push((name, 1, found.version as u64)),
        }
    }
    counts
}

proptest! {
    #[test]
    fn prefix_slices_add_up_to_a_full_count(
        ops in vec(("[ab/]{1,5}", any::<bool>()), 1..80),
        prefix in "[a/]{0,2}",
        delimiter in prop::sample::select(vec!["/", "b", "a/"]),
        keys_max in 1..9usize,
    ) {
        let mut world = StoreFixture::new();
        for (key, deletes) in ops {
            let key = Bytes::from(key);
            world.txn(&[match deletes {
                true => Op::Delete(key, Bytes::new()),
                false => Op::Put(key, "value".into(), 0),
            }]);
        }
        let found = counted(&world, prefix.as_bytes(), delimiter.as_bytes(), keys_max);
        let found: Vec<_> = found
            .iter()
            .map(|item| (String::from_utf8(item.prefix.to_vec()).unwrap(), item.keys, item.writes))
            .collect();
        prop_assert_eq!(found, naive(&world, &prefix, delimiter));
    }
}

#[test]
fn prefix_sizes_are_sampled() {
    let mut world = StoreFixture::new();
    for number in 0..600 {
        world.txn(&[Op::Put(format!("a/{number:03}").into(), "12345".into(), 0)]);
    }
    let [count] = &counted(&world, b"", b"/", 1000)[..] else {
        panic!("one prefix");
    };
    assert_eq!((count.sampled_keys, count.sampled_bytes), (3, 30));
}

/// Goal: a slice ends early if its keys or its sampled values are large.
#[test]
fn a_prefix_slice_is_limited_in_size() {
    for (key_bytes, value_bytes) in [(1 << 20, 0), (0, 1 << 20)] {
        let mut world = StoreFixture::new();
        for number in 0..3 {
            let key = format!("{number}/{}", "k".repeat(key_bytes));
            world.txn(&[Op::Put(key.into(), vec![0_u8; value_bytes].into(), 0)]);
        }
        let query = PrefixQuery {
            prefix: b"",
            delimiter: b"/",
            from: b"",
            keys_max: 1000,
        };
        let (counts, next) = world.store.count_by_prefix(&world.view, query).unwrap();
        assert_eq!(counts.len(), 2);
        assert!(next.starts_with(b"2/"));
    }
}
