//! Tests that a damaged file gives the right records or a corruption error.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    ops::ControlFlow,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use fated_core::{
    backend::{Backend, Bucket, ReadSnapshot, WriteBatch, stream},
    kernel::{DiskError, DiskErrorKind, Entropy, SnapshotId},
};

use super::{
    DataFormat, Lmdb, StoreItem, inspect,
    layout::DATA_FILE,
    pages::{self, FLAG_BRANCH, FLAG_LEAF},
    tests,
    verify::{self, CheckDepth},
};

type Records = BTreeMap<(Bucket, Vec<u8>), Vec<u8>>;

/// A closed store with branches, large values, long keys and free pages.
struct Sample {
    dir: tempfile::TempDir,
    path: PathBuf,
    page_bytes: usize,
    file: Vec<u8>,
    /// The file some commits earlier.
    earlier: Vec<u8>,
    records: Records,
}

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

impl Sample {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        let path = lmdb.live().store.dir().join(DATA_FILE);
        let (page_bytes, mut earlier) = (lmdb.live().store.page_bytes(), Vec::new());
        for round in 0..8_u8 {
            let mut batch = WriteBatch::default();
            for number in (0..20).map(|number| u64::from(round) * 20 + number) {
                // Values grow with the pages, so that the tree has the same shape on every system.
                let bytes = if number % 50 == 7 { 5000 } else { 300 } * (page_bytes / 4096);
                batch.put(Bucket::Key, key(number), vec![number as u8; bytes].into());
            }
            batch.delete(Bucket::Key, key(u64::from(round) * 7));
            batch.put(Bucket::Meta, "round".into(), vec![round].into());
            batch.put(Bucket::Lease, key(u64::from(round % 3)), vec![round].into());
            let name = [vec![b'u'; 600], vec![round % 3]].concat();
            batch.put(Bucket::AuthUsers, name.into(), vec![round].into());
            lmdb.commit(&batch).unwrap();
            if round == 4 {
                earlier = fs::read(&path).unwrap();
            }
        }
        Self {
            records: transfer(&lmdb).unwrap(),
            page_bytes,
            file: fs::read(&path).unwrap(),
            dir,
            path,
            earlier,
        }
    }

    /// Restores the file, and opens it.
    fn open(&self) -> Lmdb {
        fs::write(&self.path, &self.file).unwrap();
        Lmdb::open(self.dir.path()).unwrap()
    }

    fn write(&self, offset: usize, bytes: &[u8]) {
        let file = File::options().write(true).open(&self.path).unwrap();
        file.write_all_at(bytes, offset as u64).unwrap();
    }

    /// Returns the offset and the content of each page with these flags, free ones too.
    fn pages(&self, flags: u16) -> impl Iterator<Item = (usize, &[u8])> {
        let pages = self.file.chunks(self.page_bytes).enumerate();
        let pages =
            pages.filter(move |(number, page)| pages::has_header(page, *number as u64, flags));
        pages.map(|(number, page)| (number * self.page_bytes, page))
    }

    /// Returns a copy of the file with one random damage.
    fn damaged(&self, random: &mut Entropy) -> Vec<u8> {
        let mut below = |bound: usize| (random.next_u64() % bound as u64) as usize;
        let (mut file, size) = (self.file.clone(), self.page_bytes);
        let [page, other] = [(); 2].map(|()| below(file.len() / size) * size);
        match below(8) {
            0 => file.truncate(below(file.len())),
            1 => file[page..page + size].fill(0),
            2 => file.copy_within(other..other + size, page),
            3 if page < self.earlier.len() => {
                file[page..page + size].copy_from_slice(&self.earlier[page..page + size])
            }
            4 => file[below(2) * size + below(152)] ^= 1 << below(8),
            5 => file[page + below(40)] ^= 1 << below(8),
            6 => file[page + size - 1 - below(200)] ^= 1 << below(8),
            _ => file[page + below(size)] ^= 1 << below(8),
        }
        file
    }
}

/// Reads all records in small chunks, as a transfer does. Only the sender checks them.
fn transfer(lmdb: &Lmdb) -> Result<Records, DiskError> {
    let (snapshot, mut records, mut cursor) = (lmdb.snapshot()?, Records::new(), None);
    loop {
        let (chunk, next) = stream::read_chunk(&snapshot, cursor.as_ref(), 2000)?;
        let (batch, trailer) = stream::decode_chunk(&chunk).unwrap();
        for (bucket, writes) in &batch.writes {
            for (key, value) in writes.iter() {
                records.insert((*bucket, key.to_vec()), value.clone().unwrap().to_vec());
            }
        }
        cursor = next;
        if let Some(trailer) = trailer {
            assert_eq!(trailer.records, records.len() as u64);
            return Ok(records);
        }
    }
}

fn verify(lmdb: &Lmdb) -> Result<u64, DiskError> {
    Ok(lmdb.verify(&mut |_| ControlFlow::Continue(()))?.records)
}

/// Returns the value, or `None` for a corruption error.
fn unless_corrupt<T>(result: Result<T, DiskError>) -> Option<T> {
    let check = |error: &DiskError| assert_eq!(error.kind, DiskErrorKind::Corrupt, "{error}");
    result.inspect_err(check).ok()
}

/// Goal: a stopped store with any damage is rejected, or has all records and stays intact under
/// writes. The inspection agrees with the start, and returns no record that is wrong if it reports
/// the table as complete.
#[test]
fn random_damage_is_harmless_or_detected() {
    let (sample, mut random) = (Sample::new(), Entropy::from_seed(41));
    let (mut harmless, mut recovered) = (0, 0);
    for round in 0..400 {
        fs::write(&sample.path, sample.damaged(&mut random)).unwrap();
        let (mut found, mut is_damaged) = (Records::new(), false);
        let report = unless_corrupt(inspect(sample.dir.path(), &mut |item| match item {
            StoreItem::Record(bucket, key, value) => {
                drop(found.insert((bucket, key.to_vec()), value.to_vec()))
            }
            StoreItem::DamagedRecord(..) | StoreItem::Damage(_) => is_damaged = true,
            StoreItem::Read(_) => {}
        }));
        let is_complete = report.as_ref().is_some_and(|it| it.incomplete.is_empty());
        // The other meta page has the commit before the last one.
        let is_last = found.get(&(Bucket::Meta, b"round".to_vec())) == Some(&vec![7]);
        assert!(
            !is_complete || !is_last || found == sample.records,
            "round {round}"
        );
        recovered += u32::from(is_damaged && is_complete);
        let started = Lmdb::open(sample.dir.path()).and_then(|lmdb| Ok((transfer(&lmdb)?, lmdb)));
        let Some((records, lmdb)) = unless_corrupt(started) else {
            assert!(is_damaged || report.is_none(), "round {round}");
            continue;
        };
        assert!(!is_damaged && records == sample.records, "round {round}");
        harmless += 1;
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Key, key(3), vec![1; 30_000].into());
        lmdb.commit(&batch).unwrap();
        assert_eq!(verify(&lmdb), Ok(records.len() as u64), "round {round}");
    }
    assert!((50..300).contains(&harmless), "{harmless} were harmless");
    assert!(recovered > 20, "{recovered} were recovered");
}

/// Goal: no operation returns, copies or overwrites a changed value, and none hides it from a later
/// verification.
#[test]
fn a_changed_value_fails_every_access() {
    type Access = fn(&Lmdb) -> Result<(), DiskError>;
    fn write(lmdb: &Lmdb, value: Option<&'static str>) -> Result<(), DiskError> {
        let mut batch = WriteBatch::default();
        match value {
            Some(value) => batch.put(Bucket::Key, key(100), value.into()),
            None => batch.delete(Bucket::Key, key(100)),
        }
        lmdb.commit(&batch).map(drop)
    }
    let sample = Sample::new();
    let accesses: [Access; 9] = [
        |lmdb| {
            lmdb.snapshot()?
                .find_all(Bucket::Key, &[&key(99), &key(100)])
                .map(drop)
        },
        |lmdb| lmdb.snapshot()?.get(Bucket::Key, &key(100)).map(drop),
        |lmdb| transfer(lmdb).map(drop),
        |lmdb| verify(lmdb).map(drop),
        |lmdb| lmdb.defragment().map(drop),
        |lmdb| lmdb.defragment_part(usize::MAX).map(drop),
        |lmdb| lmdb.convert(DataFormat::Plain),
        |lmdb| write(lmdb, Some("new")),
        |lmdb| write(lmdb, None),
    ];
    for access in accesses {
        let lmdb = sample.open();
        let copies = sample.file.chunks(100).enumerate();
        for (at, _) in copies.filter(|(_, bytes)| *bytes == [100; 100]) {
            sample.write(at * 100, &[101]);
        }
        let error = access(&lmdb).unwrap_err();
        assert!(
            error.detail.ends_with("revision 100 fails its checksum"),
            "{error}"
        );
        assert_eq!(lmdb.commit(&WriteBatch::default()), Err(error));
        let check = verify::check_file(sample.path.parent().unwrap(), CheckDepth::Records);
        assert_eq!(unless_corrupt(check), None);
    }
}

/// Goal: lookups in the memory map return no wrong record and do not panic, whichever pages are
/// damaged under an open snapshot.
#[test]
fn lookups_in_a_damaged_map_return_no_wrong_record() {
    let (sample, mut random) = (Sample::new(), Entropy::from_seed(46));
    let lmdb = sample.open();
    let snapshot = lmdb.snapshot().unwrap();
    let records = sample.records.iter();
    let records = records.filter(|((bucket, _), _)| *bucket == Bucket::Key);
    let (keys, values): (Vec<_>, Vec<_>) = records.map(|(key, value)| (&key.1[..], value)).unzip();
    let mut incomplete = 0;
    for round in 0..2000 {
        sample.write(0, &sample.file);
        for _ in 0..=round % 2 {
            let file = sample.damaged(&mut random);
            let pages = file
                .chunks(sample.page_bytes)
                .zip(sample.file.chunks(sample.page_bytes));
            for (number, (page, _)) in pages.enumerate().filter(|(_, (new, old))| new != old) {
                sample.write(number * sample.page_bytes, page);
            }
        }
        let stored = snapshot.keys.as_ref().unwrap().find_all(&keys);
        let mut found = 0;
        for ((key, value), stored) in keys.iter().zip(&values).zip(stored) {
            let decode = |stored| DataFormat::Checksummed.decode(Bucket::Key, key, stored);
            if let Some(checked) = stored.and_then(decode) {
                assert_eq!(checked.value, &value[..], "round {round}");
                found += 1;
            }
        }
        incomplete += u32::from(found < keys.len());
    }
    assert!((200..1900).contains(&incomplete), "{incomplete} incomplete");
}

/// Goal: a leaf that loses its last record under a running store fails a transfer, a copy and a
/// verification, although every remaining record is intact.
#[test]
fn a_lost_record_fails_transfers_and_copies() {
    let (sample, mut detected) = (Sample::new(), 0);
    for (offset, page) in sample.pages(FLAG_LEAF) {
        let lower = u16::from_ne_bytes([page[12], page[13]]);
        if pages::nodes(page, FLAG_LEAF).count() < 2 {
            continue;
        }
        let damage = || {
            let lmdb = sample.open();
            sample.write(offset + 12, &(lower - 2).to_ne_bytes());
            lmdb
        };
        let records = unless_corrupt(transfer(&damage()));
        assert!(records.as_ref().is_none_or(|it| *it == sample.records));
        if records.is_none() {
            assert_eq!(unless_corrupt(verify(&damage())), None);
            assert_eq!(unless_corrupt(damage().defragment()), None);
            assert_eq!(unless_corrupt(damage().defragment_part(usize::MAX)), None);
            detected += 1;
        }
    }
    assert!(detected > 10, "{detected} leaves were in use");
}

/// Goal: a removal that a wrong key in a branch leads to another leaf fails, and does not leave the
/// record in the store.
#[test]
fn a_removal_cannot_miss_its_record() {
    let (sample, mut detected) = (Sample::new(), 0);
    for (offset, page) in sample.pages(FLAG_BRANCH) {
        for (node, change) in pages::nodes(page, FLAG_BRANCH)
            .skip(1)
            .zip([2, -2].repeat(3))
        {
            let separator = node.unwrap().key;
            let number = u64::from_be_bytes(separator.try_into().unwrap());
            let lmdb = sample.open();
            let at = offset + separator.as_ptr().addr() - page.as_ptr().addr();
            sample.write(at, &key(number.wrapping_add_signed(change)));
            let (mut batch, mut expected) = (WriteBatch::default(), sample.records.clone());
            for number in number - 2..number + 2 {
                batch.delete(Bucket::Key, key(number));
                expected.remove(&(Bucket::Key, key(number).to_vec()));
            }
            match unless_corrupt(lmdb.commit(&batch)) {
                Some(_) => assert!(transfer(&lmdb).unwrap() == expected),
                None => detected += 1,
            }
        }
    }
    assert!(detected >= 6, "{detected} separators were in use");
}

/// Goal: a running store notices that its file has returned to an earlier, consistent state.
#[test]
fn an_earlier_file_fails_reads_and_commits() {
    let sample = Sample::new();
    let accesses: [fn(&Lmdb) -> bool; 3] = [
        |lmdb| unless_corrupt(lmdb.snapshot()).is_none(),
        |lmdb| unless_corrupt(verify(lmdb)).is_none(),
        |lmdb| unless_corrupt(lmdb.commit(&WriteBatch::default())).is_none(),
    ];
    for is_detected in accesses {
        let lmdb = sample.open();
        sample.write(0, &sample.earlier);
        assert!(is_detected(&lmdb));
    }
}

/// Goal: a copy and a received snapshot keep their position if the write of their last meta page is
/// lost. Method: give that page its earlier transaction id.
#[test]
fn a_new_store_keeps_its_position_without_its_last_meta_page() {
    const TRANSACTION_OFFSET: u64 = 144;
    let (id, batch) = (SnapshotId::new(1), tests::batch(7));
    for is_received in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        if is_received {
            lmdb.stage_open(id).unwrap();
            lmdb.stage_write(id, &batch).unwrap();
            lmdb.stage_seal(id).unwrap();
            lmdb.stage_install(id).unwrap();
        } else {
            lmdb.commit(&batch).unwrap();
            lmdb.defragment().unwrap();
        }
        let (records, store) = (transfer(&lmdb).unwrap(), lmdb.live().store);
        let (path, page_bytes) = (store.dir().join(DATA_FILE), store.page_bytes() as u64);
        let last = store.pause_commits().transaction;
        drop((store, lmdb));
        let file = File::options().write(true).open(path).unwrap();
        let offset = last % pages::META_PAGES * page_bytes + TRANSACTION_OFFSET;
        let earlier = last - pages::META_PAGES;
        file.write_all_at(&earlier.to_ne_bytes(), offset).unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        assert_eq!(lmdb.live().store.pause_commits().transaction, last - 1);
        assert_eq!(lmdb.snapshot().unwrap().consistent(), Ok(batch.consistent));
        assert_eq!(transfer(&lmdb).unwrap(), records);
    }
}

/// Changes each value in the copy of a running defragmentation that consists of `byte`.
fn damage_copy(dir: &Path, byte: u8) {
    let path = dir.join("fresh").join(DATA_FILE);
    let copy = fs::read(&path).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    let chunks = copy.chunks(100).enumerate();
    for (at, _) in chunks.filter(|(_, bytes)| *bytes == [byte; 100]) {
        file.write_all_at(&[!byte], at as u64 * 100).unwrap();
    }
}

/// Goal: a copy that the disk has damaged does not replace the intact store, offline or online.
/// Method: change a value in the first part of the copy.
#[test]
fn a_damaged_copy_does_not_replace_the_store() {
    for kind in [DiskErrorKind::Io, DiskErrorKind::Refused] {
        let sample = Sample::new();
        let lmdb = sample.open();
        assert_eq!(lmdb.defragment_part(5 * sample.page_bytes), Ok(None));
        damage_copy(sample.dir.path(), 10);
        let error = match kind == DiskErrorKind::Io {
            true => lmdb.defragment().unwrap_err(),
            false => lmdb.defragment_part(usize::MAX).unwrap_err(),
        };
        assert_eq!(error.kind, kind, "{error}");
        assert!(transfer(&lmdb).unwrap() == sample.records);
        lmdb.defragment().unwrap();
    }
}

/// Goal: a removal that misses its record in a damaged copy makes the digests differ, which does
/// not count as damage of the store. Method: a leaf of the copy loses its last record.
#[test]
fn a_record_lost_in_the_copy_does_not_fail_the_store() {
    for format in [DataFormat::Plain, DataFormat::Checksummed] {
        let sample = Sample::new();
        let lmdb = sample.open();
        lmdb.convert(format).unwrap();
        assert_eq!(lmdb.defragment_part(5 * sample.page_bytes), Ok(None));
        let path = sample.dir.path().join("fresh").join(DATA_FILE);
        let copy = fs::read(&path).unwrap();
        let is_first_leaf = |page: &[u8]| {
            let first = pages::node(page, FLAG_LEAF, 0);
            first.is_some_and(|node| key(1) == node.key)
        };
        let mut leaves = copy.chunks(sample.page_bytes).enumerate();
        let (number, page) = leaves.find(|(_, page)| is_first_leaf(page)).unwrap();
        let lost = pages::nodes(page, FLAG_LEAF).flatten().last().unwrap().key;
        let lower = u16::from_ne_bytes([page[12], page[13]]) - 2;
        let offset = number * sample.page_bytes + 12;
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(&lower.to_ne_bytes(), offset as u64)
            .unwrap();
        let mut batch = WriteBatch::default();
        batch.delete(Bucket::Key, Bytes::copy_from_slice(lost));
        lmdb.commit(&batch).unwrap();
        let error = lmdb.defragment_part(usize::MAX).unwrap_err();
        assert_eq!(error.kind, DiskErrorKind::Refused, "{error}");
        assert!(lmdb.defragment_part(usize::MAX).unwrap().is_some());
        assert_eq!(verify(&lmdb), Ok(sample.records.len() as u64 - 1));
    }
}

/// Returns a store of 10 MB with a complete copy, whose verification takes three parts of 4 MiB.
fn store_with_unverified_copy(dir: &Path) -> Lmdb {
    let lmdb = Lmdb::open(dir).unwrap();
    let mut batch = WriteBatch::default();
    for number in 1..=100_u8 {
        let value = vec![number; 100_000];
        batch.put(Bucket::Key, key(u64::from(number)), value.into());
    }
    lmdb.commit(&batch).unwrap();
    // The first part ends with the last record, and the second one finds no further ones.
    for bytes_max in [100 * 100_000, 1] {
        assert_eq!(lmdb.defragment_part(bytes_max), Ok(None));
    }
    lmdb
}

/// Goal: each part of a verification reads only its share of the copy. Damage there removes the
/// copy, with an error that does not halt the member.
#[test]
fn a_large_copy_is_verified_in_parts() {
    for (intact_parts, byte) in [1, 60, 100_u8].into_iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let lmdb = store_with_unverified_copy(dir.path());
        damage_copy(dir.path(), byte);
        for _ in 0..intact_parts {
            assert_eq!(lmdb.defragment_part(1), Ok(None));
        }
        let error = lmdb.defragment_part(1).unwrap_err();
        let text = format!("revision {byte} fails its checksum");
        assert!(error.is_shortage(), "{error}");
        assert!(error.detail.contains(&text), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        lmdb.commit(&WriteBatch::default()).unwrap();
        assert!(lmdb.defragment_part(usize::MAX).unwrap().is_some());
        assert_eq!(verify(&lmdb), Ok(100));
    }
}

/// Goal: commits do not disturb the verification of a copy, which receives their records and their
/// position. Method: commit often enough before each part that LMDB would reuse pages.
#[test]
fn commits_during_the_verification_of_a_copy_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = store_with_unverified_copy(dir.path());
    for part in 1..=3 {
        for index in 0..5 {
            lmdb.commit(&tests::batch(10 * part + index)).unwrap();
        }
        let records = transfer(&lmdb).unwrap();
        assert_eq!(lmdb.defragment_part(1).unwrap().is_some(), part == 3);
        assert!(transfer(&lmdb).unwrap() == records);
    }
    let consistent = lmdb.snapshot().unwrap().consistent();
    assert_eq!(consistent, Ok(tests::batch(34).consistent));
    verify(&lmdb).unwrap();
}

/// Goal: a verification keeps pace with the growth of the copy, which reuses no page meanwhile.
/// Method: commits without records write three pages each, together more than an eighth of it.
#[test]
fn a_growing_copy_is_verified_in_larger_parts() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = store_with_unverified_copy(dir.path());
    for _ in 0..200 {
        lmdb.commit(&WriteBatch::default()).unwrap();
    }
    assert!(lmdb.defragment_part(1).unwrap().is_some());
    assert_eq!(verify(&lmdb), Ok(100));
}

/// Goal: the lock file matters neither to a start nor to a running store.
#[test]
fn a_damaged_lock_file_is_harmless() {
    let sample = Sample::new();
    let lock_file = sample.path.with_file_name("lock.mdb");
    for content in [&[0xff; 50_000][..], &[1; 10], &[]] {
        fs::write(&lock_file, content).unwrap();
        let lmdb = sample.open();
        // Other systems keep using the file.
        if fated_platform::UNCACHED.is_some() {
            fs::write(&lock_file, content).unwrap();
        }
        lmdb.commit(&WriteBatch::default()).unwrap();
        assert!(transfer(&lmdb).unwrap() == sample.records);
    }
}

/// Goal: a verification reports its progress, can be stopped, and is not disturbed by commits and a
/// defragmentation.
#[test]
fn a_verification_runs_beside_commits() {
    let sample = Sample::new();
    let (lmdb, mut paced) = (sample.open(), 0);
    let mut batch = WriteBatch::default();
    for number in 0..40 {
        batch.put(Bucket::Key, key(number), vec![1; 9000].into());
    }
    lmdb.commit(&batch).unwrap();
    let whole = lmdb.verify(&mut |bytes| {
        paced += bytes;
        lmdb.commit(&batch).unwrap();
        lmdb.defragment().unwrap();
        ControlFlow::Continue(())
    });
    let whole = whole.unwrap();
    assert_eq!((whole.bytes, Ok(whole.records)), (paced, verify(&lmdb)));
    assert_eq!(fs::read_dir(sample.dir.path()).unwrap().count(), 1);
    let part = lmdb.verify(&mut |_| ControlFlow::Break(())).unwrap();
    assert!(part.records < whole.records);
}

/// Goal: damage in a replaced file is not reported for the intact store that has replaced it.
/// Method: defragment during a verification, and then change the values in the old file.
#[test]
fn damage_of_a_replaced_store_is_not_reported() {
    let sample = Sample::new();
    let (lmdb, size) = (sample.open(), sample.page_bytes);
    let mut batch = WriteBatch::default();
    for number in 0..400 {
        batch.put(Bucket::Key, key(number), vec![1; 2 * size].into());
    }
    lmdb.commit(&batch).unwrap();
    let mut is_replaced = false;
    let verified = lmdb.verify(&mut |_| {
        if !std::mem::replace(&mut is_replaced, true) {
            lmdb.defragment().unwrap();
            for (number, page) in fs::read(&sample.path).unwrap().chunks(size).enumerate() {
                if page.iter().all(|byte| *byte == 1) {
                    sample.write(number * size, &[2]);
                }
            }
        }
        ControlFlow::Continue(())
    });
    assert_eq!(verified.unwrap().records, verify(&lmdb).unwrap());
    assert_eq!(fs::read_dir(sample.dir.path()).unwrap().count(), 1);
}

/// Goal: the threads that share the check of a large table find damage in each of its parts.
/// Method: long keys give a deep tree with few pages.
#[test]
fn a_start_checks_every_part_of_a_deep_tree() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let mut batch = WriteBatch::default();
    for number in 0..2000 {
        batch.put(
            Bucket::Key,
            key(number).repeat(20).into(),
            vec![7; 1000].into(),
        );
    }
    lmdb.commit(&batch).unwrap();
    let (store_dir, page_bytes) = (
        lmdb.live().store.dir().to_owned(),
        lmdb.live().store.page_bytes(),
    );
    drop(lmdb);
    let check = || unless_corrupt(verify::check_file(&store_dir, CheckDepth::Structure));
    assert_eq!(check(), Some(()));
    let file = File::options()
        .write(true)
        .open(store_dir.join(DATA_FILE))
        .unwrap();
    let pages = file.metadata().unwrap().len() / page_bytes as u64;
    for page in (1..10).map(|tenth| tenth * pages / 10) {
        let renumber =
            |number: u64| file.write_all_at(&number.to_ne_bytes(), page * page_bytes as u64);
        renumber(page + 1).unwrap();
        assert_eq!(check(), None);
        renumber(page).unwrap();
    }
}

/// Goal: no file that LMDB writes counts as damaged. Method: a reader makes the free list a tree,
/// a mass removal gives it large entries, and later commits consume them.
#[test]
fn long_free_lists_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let (mut random, mut reader) = (Entropy::from_seed(3), None);
    for round in 0..150 {
        let mut batch = WriteBatch::default();
        for number in 0..if round % 50 == 10 { 600 } else { 10 } {
            let bytes = (random.next_u64() % 9000) as usize;
            batch.put(Bucket::Key, key(number * 7 % 600), vec![1; bytes].into());
            batch.delete(Bucket::Key, key(random.next_u64() % 600));
        }
        if round % 50 == 30 {
            (0..600).for_each(|number| batch.delete(Bucket::Key, key(number)));
        }
        lmdb.commit(&batch).unwrap();
        reader = (round < 70).then(|| reader.unwrap_or_else(|| lmdb.snapshot().unwrap()));
        verify::check_file(lmdb.live().store.dir(), CheckDepth::Structure).unwrap();
    }
    verify(&lmdb).unwrap();
}

/// Goal: a verification stops pausing when its reader has made the file grow too much.
#[test]
fn a_verification_hurries_when_the_file_grows() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let mut batch = WriteBatch::default();
    for number in 0..7 {
        batch.put(Bucket::Key, key(number), vec![1; 1 << 20].into());
    }
    lmdb.commit(&batch).unwrap();
    let mut paced = Vec::new();
    let verified = lmdb.verify(&mut |bytes| {
        if bytes > 1 << 20 {
            lmdb.commit(&batch).unwrap();
            paced.push(bytes);
        }
        ControlFlow::Continue(())
    });
    // The fifth commit exceeds 32 MiB.
    assert_eq!((verified.unwrap().records, paced.len()), (7, 5));
}

/// Goal: the keys in the first half of a truncated file are found, although no tree leads to them.
#[test]
fn a_truncated_file_yields_its_remaining_keys() {
    let (sample, mut found) = (Sample::new(), Records::new());
    let mut file = sample.file[..sample.file.len() / 2].to_vec();
    // The roots and the free list may be in the first half.
    let meta = [0, sample.page_bytes];
    for root in meta.into_iter().flat_map(|meta| [meta + 80, meta + 128]) {
        file[root..root + 8].copy_from_slice(&1000_u64.to_ne_bytes());
    }
    fs::write(&sample.path, file).unwrap();
    let report = inspect(sample.dir.path(), &mut |item| {
        if let StoreItem::Record(bucket, key, value) = item {
            found.insert((bucket, key.to_vec()), value.to_vec());
        }
    });
    assert_eq!(report.unwrap().incomplete, Bucket::ALL.map(|it| (it, None)));
    assert!(found.len() > 30, "{} records", found.len());
    for ((bucket, key), value) in found {
        assert!(bucket == Bucket::Key && value.iter().all(|byte| *byte == key[7]));
    }
}
