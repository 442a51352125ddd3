//! Reads the usable part of a log that has a missing or damaged segment.

use fated_core::{
    kernel::EntryId,
    wal::{LogSalvage, RecoveredLog},
};
use fated_lmdb::Lmdb;
use fated_server::{host::wal::WalDir, startup::data_dir::check_log_owner};

use crate::utl::offline::MemberDirs;

/// Returns the intact entries that follow `applied`, the last entry of the store.
pub fn read_intact_part(dirs: &MemberDirs, store: &Lmdb, applied: EntryId) -> Option<RecoveredLog> {
    let dir = WalDir::open_for_reading(&dirs.log()).ok()?;
    let mut salvage = LogSalvage::new(applied);
    for id in dir.segments().ok()? {
        let bytes = dir.read_damaged(id, |fault| println!("damaged: {fault}"));
        salvage.feed(id, &bytes);
    }
    let recovery = salvage.finish()?;
    check_log_owner((&dirs.data_dir, Some(store)), (&dirs.log(), &recovery)).ok()?;
    recovery.finish(applied).ok()?
}
