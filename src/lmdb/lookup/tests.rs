//! Compares the lookups in the memory map with those of LMDB.

use fated_core::{
    backend::{Backend, Bucket, ReadSnapshot, WriteBatch},
    kernel::Entropy,
};

use crate::{Lmdb, LmdbSnapshot};

const KEYS: u64 = 6000;

/// Returns a key that is long enough for a tree of three levels.
fn key(number: u64) -> Vec<u8> {
    // Revisions are spaced unevenly in the second third, and shared by many records in the last.
    let head = match number * 3 / KEYS {
        0 => number,
        1 => number.pow(3),
        _ => u64::MAX - KEYS + number / 300,
    };
    [&head.to_be_bytes()[..], &number.to_be_bytes(), &[b'k'; 92]].concat()
}

/// Checks keys at random distances, and returns the depth of the tree.
fn check(snapshot: &LmdbSnapshot, random: &mut Entropy) -> u16 {
    let table = snapshot.keys.as_ref().expect("the map is located");
    for distance_max in [1, 3, 40, 2000] {
        let numbers =
            std::iter::successors(Some(0), |at| Some(at + 1 + random.below(distance_max)));
        let keys: Vec<_> = numbers.take_while(|at| *at < KEYS + 9).map(key).collect();
        let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let find = |key: &&[u8]| snapshot.entry(Bucket::Key, key).ok().unwrap();
        let expected: Vec<_> = keys.iter().map(find).collect();
        assert_eq!(snapshot.find_all(Bucket::Key, &keys).unwrap(), expected);
        // LMDB must not be needed for keys that exist.
        let existing: Vec<_> = keys
            .iter()
            .copied()
            .filter(|key| find(key).is_some())
            .collect();
        let stored = table.find_all(&existing);
        let singles = existing.iter().map(|key| table.find(key));
        assert!(singles.eq(stored.iter().copied()));
        let addresses = stored.iter().map(|value| value.map(<[u8]>::as_ptr));
        assert!(addresses.eq(expected.iter().flatten().map(|value| Some(value.as_ptr()))));
    }
    table.tree.depth
}

/// Goal: both find the same records in trees of each depth, with large values and missing keys, in
/// an earlier snapshot, and in the file of a defragmentation.
#[test]
fn lookups_in_the_map_equal_those_of_lmdb() {
    let dir = tempfile::tempdir().unwrap();
    let (lmdb, mut random) = (Lmdb::open(dir.path()).unwrap(), Entropy::from_seed(46));
    let empty = lmdb.snapshot().unwrap();
    assert_eq!(empty.find_all(Bucket::Key, &[&key(0)]), Ok(vec![None]));
    // Values grow with the pages, so that the trees have the same depths on every system.
    let scale = lmdb.live().store.page_bytes() / 4096;
    let mut snapshots = Vec::new();
    for count in [2, 60, KEYS] {
        let mut batch = WriteBatch::default();
        for number in 0..count {
            let bytes = [0, 30, 300, 1500, 5000][random.below(5) as usize] * scale;
            let value = vec![random.next_u64() as u8; bytes];
            match number % 7 == count % 7 {
                true => batch.delete(Bucket::Key, key(number).into()),
                false => batch.put(Bucket::Key, key(number).into(), value.into()),
            }
        }
        lmdb.commit(&batch).unwrap();
        snapshots.push(lmdb.snapshot().unwrap());
    }
    lmdb.defragment().unwrap();
    snapshots.push(lmdb.snapshot().unwrap());
    let depths: Vec<_> = snapshots.iter().map(|it| check(it, &mut random)).collect();
    assert!(
        depths[0] == 1 && depths[1] == 2 && depths[2] >= 3,
        "{depths:?}"
    );
}
