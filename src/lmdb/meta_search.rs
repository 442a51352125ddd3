//! Derives a meta page for a file that has lost both, so that its records can be salvaged.
//!
//! The list of tables is one leaf. It leads to the state record, which has the id of its
//! transaction. Free pages contain earlier lists, whose links may lead to reused pages, so a list
//! counts only if it has as many keys as its state record. An earlier list can pass that test with
//! the newest state record, if that has reused its page. Only the digests distinguish the two.

use fated_core::{backend::Bucket, kernel::EntryId};

use super::{
    checksum::DataFormat,
    pages::{
        self, DataFile, FLAG_LEAF, LmdbMeta, META_PAGES, PAGE_SIZES, PageBuffer, Tree, WalkEnd,
    },
    state::{INTERNAL_NAME, StateRecord},
};

/// Header that a walk reports as invalid.
const LOST_TREE: Tree = Tree {
    flags: u16::MAX,
    depth: 0,
    counts: [0; 4],
    root: u64::MAX,
};

/// Returns a meta page without a free list for each list of tables that leads to the newest state
/// record. Returns none if the file has neither a list nor a record of `Bucket::Key` with a
/// checksum.
pub fn derive_metas(file: &DataFile) -> Result<Vec<LmdbMeta>, WalkEnd> {
    let mut buffer = PageBuffer::default();
    for page_bytes in PAGE_SIZES {
        let mut meta = LmdbMeta {
            page_bytes,
            last_page: (file.bytes / page_bytes as u64).saturating_sub(1),
            transaction: 0,
            free: LOST_TREE,
            main: LOST_TREE,
        };
        let (mut newest, mut has_keys) = (Vec::new(), false);
        for root in META_PAGES..=meta.last_page {
            let page = read_leaf(file, page_bytes, root, &mut buffer)?;
            has_keys = has_keys || has_key_record(page);
            if let Some(transaction) = transaction_of_list(file, page)?
                && transaction >= meta.transaction
            {
                meta.transaction = transaction;
                meta.main = Tree {
                    flags: 0,
                    depth: 1,
                    counts: [0, 1, 0, pages::nodes(page, FLAG_LEAF).count() as u64],
                    root,
                };
                newest.retain(|other: &LmdbMeta| other.transaction == transaction);
                newest.push(meta);
            }
        }
        if !newest.is_empty() {
            return Ok(newest);
        }
        if has_keys {
            return Ok(vec![meta]);
        }
    }
    Ok(Vec::new())
}

/// Returns a page, or no bytes if it is unreadable or no leaf.
fn read_leaf<'b>(
    file: &DataFile,
    page_bytes: usize,
    number: u64,
    buffer: &'b mut PageBuffer,
) -> Result<&'b [u8], WalkEnd> {
    match file.read(number.saturating_mul(page_bytes as u64), page_bytes, buffer) {
        Ok(page) if pages::has_header(page, number, FLAG_LEAF) => Ok(page),
        Ok(_) | Err(WalkEnd::Damaged(_)) => Ok(&[]),
        Err(end) => Err(end),
    }
}

fn has_key_record(page: &[u8]) -> bool {
    pages::nodes(page, FLAG_LEAF).flatten().any(|node| {
        let record = DataFormat::Checksummed.decode(Bucket::Key, node.key, node.data);
        record.is_some()
    })
}

/// Returns the transaction that has written a page, if that is a usable list of tables.
fn transaction_of_list(file: &DataFile, page: &[u8]) -> Result<Option<u64>, WalkEnd> {
    let table = |name: &str| {
        let mut nodes = pages::nodes(page, FLAG_LEAF).flatten();
        Tree::parse(nodes.find(|node| node.key == name.as_bytes())?.data)
    };
    let (Some(internal), Some(keys)) = (table(INTERNAL_NAME), table(Bucket::Key.name())) else {
        return Ok(None);
    };
    let mut buffer = PageBuffer::default();
    let leaf = read_leaf(file, page.len(), internal.root, &mut buffer)?;
    let state = pages::node(leaf, FLAG_LEAF, 0).and_then(|it| StateRecord::decode(it.data).ok());
    let [.., entries] = keys.counts;
    // A copy has no position until its last commit, and only a part of the records.
    let state = state.filter(|state| {
        let records = state.table(Bucket::Key).map(|table| table.records);
        state.consistent != EntryId::ZERO && records == Some(entries)
    });
    Ok(state.and_then(|state| Some(state.digest?.transaction)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use fated_core::backend::Backend;

    use super::*;
    use crate::{Lmdb, StoreItem, inspect, layout::DATA_FILE, tests::batch};

    /// Goal: a file without meta pages yields its last commit, also if an earlier list of tables
    /// leads to the same state record, and still its keys without any list.
    #[test]
    fn a_file_without_meta_pages_yields_its_records() {
        let dir = tempfile::tempdir().unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        let path = lmdb.live().store.dir().join(DATA_FILE);
        let page_bytes = lmdb.live().store.page_bytes();
        for index in 1..=9_u8 {
            let mut writes = batch(u64::from(index));
            writes.put(Bucket::Key, Bytes::from(vec![index]), "wanted".into());
            lmdb.commit(&writes).unwrap();
        }
        drop(lmdb);
        let (meta, _) = DataFile::open(&path).unwrap().newest_meta().ok().unwrap();
        let mut file = fs::read(&path).unwrap();
        let inspect_file = |file: &[u8]| {
            fs::write(&path, file).unwrap();
            let mut has_last = false;
            let report = inspect(dir.path(), &mut |item| {
                has_last |= matches!(item, StoreItem::Record(Bucket::Key, [9], b"wanted"));
            });
            assert!(has_last);
            report.unwrap()
        };
        file[..2 * page_bytes].fill(0);
        let report = inspect_file(&file);
        assert!(report.incomplete.is_empty(), "{report:?}");
        assert_eq!(report.position.unwrap().0, batch(9).consistent);
        // The list moves to the end, and its old page gets a wrong root for the keys.
        let start = meta.main.root as usize * page_bytes;
        let mut moved = file[start..][..page_bytes].to_vec();
        let keys = pages::nodes(&moved, FLAG_LEAF)
            .flatten()
            .find(|node| node.key == Bucket::Key.name().as_bytes());
        let end = keys.unwrap().data.as_ptr_range().end.addr() - moved.as_ptr().addr();
        file[start + end - 8..start + end].fill(0);
        let number = (file.len() / page_bytes) as u64;
        moved[..8].copy_from_slice(&number.to_ne_bytes());
        file.extend(moved);
        let report = inspect_file(&file);
        assert!(report.incomplete.is_empty(), "{report:?}");
        for page in file.chunks_mut(page_bytes) {
            let is_list = pages::nodes(page, FLAG_LEAF)
                .flatten()
                .any(|node| node.key == INTERNAL_NAME.as_bytes());
            if is_list {
                page.fill(0);
            }
        }
        assert!(inspect_file(&file).position.is_none());
    }
}
