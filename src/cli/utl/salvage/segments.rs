//! Reads the usable part of a log that has a missing or damaged segment.

use fated_core::{
    kernel::{EntryId, SegmentId},
    wal::{LogFiles, RecoveredLog, Recovery},
};
use fated_lmdb::Lmdb;
use fated_server::{
    host::wal::{WalDir, segments},
    startup::data_dir::check_log_owner,
};

use crate::utl::offline::MemberDirs;

/// Returns the consecutive intact segments that contain `applied`, the last entry of the store.
pub fn read_intact_part(dirs: &MemberDirs, store: &Lmdb, applied: EntryId) -> Option<RecoveredLog> {
    let dir = WalDir::open_for_reading(&dirs.log()).ok()?;
    let ids = segments(&dirs.log()).ok()?;
    let (mut rest, mut found) = (ids.as_slice(), None);
    while !rest.is_empty() {
        // A recovery that has met damage cannot be finished, so the intact segments are read again.
        let count = recover(&dir, rest).1;
        let (recovery, _) = recover(&dir, &rest[..count]);
        check_log_owner((&dirs.data_dir, Some(store)), (&dirs.log(), &recovery)).ok()?;
        found = recovery.finish_part(applied).ok().flatten().or(found);
        rest = &rest[count.max(1)..];
    }
    found
}

/// Reads segments up to the first missing or damaged one, and returns their number too.
fn recover(dir: &WalDir, ids: &[SegmentId]) -> (Recovery, usize) {
    let (mut files, mut recovery) = (dir.files(), Recovery::new());
    let is_intact = |&at: &usize| {
        (at == 0 || ids[at - 1].next() == ids[at])
            && (files.read(ids[at])).is_ok_and(|bytes| recovery.feed(ids[at], &bytes).is_ok())
    };
    let count = (0..ids.len()).take_while(is_intact).count();
    (recovery, count)
}
