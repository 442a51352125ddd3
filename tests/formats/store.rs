//! Compares the records in the data file of both data formats with the stored examples.

use std::fs;

use fated_core::backend::{Backend, Bucket, WriteBatch};
use fated_lmdb::{DataFormat, Lmdb};

use super::{assert_stored, hex, id};

const RECORDS: [(Bucket, &str, &str); 3] = [
    (Bucket::Key, "first", "one"),
    (Bucket::Key, "second", "two"),
    (Bucket::AuthRoles, "role", ""),
];

/// Returns a line with the bytes that follow the newest copy of a key in a leaf page. The header of
/// its node has their length.
fn stored_line(file: &[u8], format: DataFormat, key: &str) -> String {
    let header = [&(key.len() as u16).to_ne_bytes(), key.as_bytes()].concat();
    let copies = (6..file.len()).filter(|at| file[*at..].starts_with(&header));
    let values = copies.map(|at| {
        let length = u32::from_ne_bytes(file[at - 6..at - 2].try_into().unwrap());
        &file[at + header.len()..][..length as usize]
    });
    // Earlier state records have a lower index.
    format!("{} {key}={}", format as u8, hex(values.max().unwrap()))
}

/// Goal: checksums, digests and state records are encoded as before, and the way back writes the
/// records of earlier versions.
#[test]
fn both_data_formats_are_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(dir.path()).unwrap();
    let mut batch = WriteBatch::default();
    for (bucket, key, value) in RECORDS {
        batch.put(bucket, key.into(), value.into());
    }
    (batch.consistent, batch.state_hash) = (id(2, 3), 0xabcd);
    lmdb.commit(&batch).unwrap();
    let mut lines = Vec::new();
    for (generation, format) in [(1, DataFormat::Checksummed), (2, DataFormat::Plain)] {
        lmdb.convert(format).unwrap();
        let file = dir.path().join(format!("store-{generation:016}/data.mdb"));
        let file = fs::read(file).unwrap();
        let keys = RECORDS.iter().map(|(_, key, _)| *key).chain(["state"]);
        lines.extend(keys.map(|key| stored_line(&file, format, key)));
    }
    assert_stored("store.txt", &lines);
}
