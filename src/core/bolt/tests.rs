//! Tests that written files are read back and that damage is detected.

use std::{collections::BTreeMap, ops::ControlFlow};

use proptest::{collection, prelude::*, sample::Index};

use super::*;

type Records = BTreeMap<Vec<u8>, Vec<u8>>;
type Buckets = BTreeMap<&'static str, Records>;

fn pass(mut writer: Writer, buckets: &Buckets) -> (Layout, Vec<u8>) {
    let mut file = writer.take();
    for (bucket, records) in buckets {
        writer.begin(bucket);
        for (key, value) in records {
            writer.put(key, value);
            file.extend(writer.take());
        }
    }
    let (layout, rest) = writer.finish();
    file.extend(rest);
    (layout, file)
}

fn written(buckets: &Buckets) -> Vec<u8> {
    let (layout, nothing) = pass(Writer::measuring(), buckets);
    assert!(nothing.is_empty(), "the first pass only counts");
    let (_, file) = pass(Writer::writing(layout), buckets);
    assert_eq!(file.len() as u64, layout.bytes());
    file
}

/// Returns all buckets of a file, or the error that stopped the reader.
fn read(file: &[u8]) -> Result<BTreeMap<Vec<u8>, Records>, ReadError<&'static str>> {
    let mut reader = Reader::open(file, file.len() as u64)?;
    let mut found = BTreeMap::new();
    for bucket in reader.buckets()? {
        let mut records = Records::new();
        reader.visit(&bucket, &mut |key, value| {
            records.insert(key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        })?;
        found.insert(bucket, records);
    }
    Ok(found)
}

fn records() -> impl Strategy<Value = Records> {
    let bytes = |most: usize| collection::vec(any::<u8>(), 0..most);
    let value = prop_oneof![8 => bytes(60), 1 => bytes(3000), 1 => bytes(9000)];
    prop_oneof![
        collection::btree_map(bytes(20), value, 0..60),
        // Up to three levels of pages.
        (0_usize..9000).prop_map(|count| {
            let key = |number: usize| format!("{number:0100}").into_bytes();
            (0..count)
                .map(|number| (key(number), vec![7; number % 40]))
                .collect()
        }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_written_file_reads_back_unchanged(one in records(), two in records()) {
        let buckets = Buckets::from([("key", one), ("meta", Records::new()), ("lease", two)]);
        let file = written(&buckets);
        prop_assert_eq!(checked(&file), Ok(Damage::default()));
        let found = read(&file).unwrap();
        let expected: BTreeMap<Vec<u8>, Records> = buckets
            .into_iter()
            .map(|(name, records)| (name.as_bytes().to_vec(), records))
            .collect();
        prop_assert!(found == expected);
    }

    // Goal: damage causes an error or goes unnoticed, but never a panic. Method: recomputes the
    // checksums of the meta pages, so that damage behind them is reached.
    #[test]
    fn damaged_files_never_cause_a_panic(
        records in records(),
        flips in collection::vec((any::<Index>(), any::<u8>()), 1..6),
        cut in prop::option::of(any::<Index>()),
    ) {
        let mut file = written(&Buckets::from([("key", records)]));
        for (at, byte) in flips {
            let at = at.index(file.len());
            file[at] = byte;
        }
        for page in [0, PAGE_BYTES] {
            let meta = page + PAGE_HEADER_BYTES;
            let sum = fnv1a(&file[meta..meta + 56]);
            file[meta + 56..meta + 64].copy_from_slice(&sum.to_le_bytes());
        }
        if let Some(cut) = cut {
            file.truncate(cut.index(file.len()));
        }
        let _ = read(&file);
        let _ = checked(&file);
    }
}

fn checked(file: &[u8]) -> Result<Damage, ReadError<&'static str>> {
    let mut reader = Reader::open(file, file.len() as u64)?;
    reader.check().map_err(ReadError::Source)
}

/// Goal: the check finds a page with two references, a page without any, and a page with keys
/// outside the bounds of its branch. Method: changes the pages of a tree of two levels.
#[test]
fn the_check_finds_misused_pages() {
    let key = |number: usize| format!("{number:0100}").into_bytes();
    let records: Records = (0..200).map(|number| (key(number), vec![7; 40])).collect();
    let whole = written(&Buckets::from([("key", records)]));
    let page = |number: usize| number * PAGE_BYTES;
    let kind =
        |number: usize| u16::from_le_bytes([whole[page(number) + 8], whole[page(number) + 9]]);
    let branch = (2..whole.len() / PAGE_BYTES).find(|number| kind(*number) == BRANCH);
    let first = page(branch.unwrap()) + PAGE_HEADER_BYTES;
    let damage = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut file = whole.clone();
        change(&mut file);
        checked(&file).unwrap().texts.join("; ")
    };
    assert_eq!(damage(&|file| file[8] = 0), "page 0: is not a meta page");
    // The second element refers to the first child.
    let found = damage(&|file| {
        file.copy_within(first + 8..first + 16, first + ELEMENT_BYTES + 8);
    });
    assert!(found.contains("multiple references"), "{found}");
    // The first two children are swapped.
    let found = damage(&|file| {
        let second = first + ELEMENT_BYTES + 8;
        for at in 0..8 {
            file.swap(first + 8 + at, second + at);
        }
    });
    assert!(found.contains("its branch does not lead to"), "{found}");
    // The last page becomes a free list that contains only the first page of the keys.
    let found = damage(&|file| {
        let list = file.len();
        file.resize(list + PAGE_BYTES, 0);
        let id = (list / PAGE_BYTES) as u64;
        file[list..list + 8].copy_from_slice(&id.to_le_bytes());
        file[list + 8..list + 10].copy_from_slice(&FREE_LIST.to_le_bytes());
        file[list + 10] = 1;
        file[list + 16..list + 24].copy_from_slice(&2_u64.to_le_bytes());
        for meta in [PAGE_HEADER_BYTES, PAGE_BYTES + PAGE_HEADER_BYTES] {
            file[meta + 32..meta + 40].copy_from_slice(&id.to_le_bytes());
            file[meta + 40..meta + 48].copy_from_slice(&(id + 1).to_le_bytes());
            let sum = fnv1a(&file[meta..meta + 56]);
            file[meta + 56..meta + 64].copy_from_slice(&sum.to_le_bytes());
        }
    });
    assert_eq!(found, "page 2: reachable freed");
}

/// Goal: no branch has a single child, at which a compaction of etcd panics. Method: long keys give
/// deep trees, and the counts cover each size of the last branch.
#[test]
fn each_branch_has_at_least_two_children() {
    for key_bytes in [900, 5000] {
        for count in 0..70 {
            let key = |number: usize| format!("{number:0key_bytes$}").into_bytes();
            let records: Records = (0..count).map(|number| (key(number), vec![7])).collect();
            let file = written(&Buckets::from([("key", records.clone())]));
            assert_eq!(checked(&file), Ok(Damage::default()));
            assert!(read(&file).unwrap()[&b"key"[..]] == records);
            let mut rest = &file[..];
            while !rest.is_empty() {
                let field = |at: usize| u16::from_le_bytes([rest[at], rest[at + 1]]);
                let (kind, children, overflow) = (field(8), field(10), field(12));
                assert!(kind != BRANCH || children >= 2, "{count} of {key_bytes}");
                rest = &rest[(usize::from(overflow) + 1) * PAGE_BYTES..];
            }
        }
    }
}

/// Goal: a file with one damaged meta page is read with the other one.
#[test]
fn one_valid_meta_page_is_sufficient() {
    let records = Records::from([(b"a".to_vec(), b"1".to_vec())]);
    let whole = written(&Buckets::from([("key", records)]));
    for broken in [0, PAGE_BYTES] {
        let mut file = whole.clone();
        file[broken + PAGE_HEADER_BYTES] ^= 1;
        assert_eq!(read(&file), read(&whole));
    }
    let mut file = whole;
    file[PAGE_HEADER_BYTES] ^= 1;
    file[PAGE_BYTES + PAGE_HEADER_BYTES] ^= 1;
    assert_eq!(read(&file), Err(ReadError::NoDatabase));
}
