//! The LMDB backend, used in production and in simulation.
//!
//! ```text
//! dir/store-0000000000000007/  the live store, which has the highest generation
//! dir/stage-3/                 a snapshot being received, removed by the next start
//! dir/sealed-3/                a complete, durable snapshot that is not installed yet
//! dir/fresh/                   a new or defragmented store in creation, removed by the next start
//! ```
//!
//! Renaming a durable directory to the next generation makes it the live store. After a crash,
//! everything except the highest generation and a sealed snapshot is obsolete. Each commit is fully
//! synced. A bucket is one LMDB database. The consistent index and the state hash are one record of
//! an additional database, written in the same transaction.
//!
//! LMDB itself detects little damage. Each record therefore has a checksum and each table a digest
//! (`checksum`), and `verify` checks a file without LMDB.
//!
//! Invariants:
//! - A record is returned only after it has passed its checksum. An iteration to the end of a table
//!   succeeds only if the table matches its digest. A lookup or a bounded range in `Bucket::Key`
//!   can miss a record, which the caller detects with its index.
//! - A directory is complete before it is renamed to `store-…`.
//! - A store that is filled without a log ends with `repeat_commit`.
//! - Only one process opens a directory. The lock of the data directory ensures it.
//! - After a failed commit or switch it is undefined which data are durable, so every later write
//!   fails with the same error.
//! - A replaced store stays open and keeps its files until it has no snapshots left.
//!   `remove_replaced` closes it, because closing the file and freeing its space take too long for
//!   the code that drops the last snapshot.

mod backend;
#[cfg(test)]
mod call_recorder;
mod checksum;
mod comparator;
#[cfg(test)]
mod damage_tests;
mod defragmentation;
mod deprecated;
mod environment;
mod held;
mod layout;
mod longkey;
mod lookup;
mod map_size;
mod meta_search;
mod open;
mod os_error;
mod pages;
mod presence;
mod read_ahead;
mod read_back;
mod read_only;
mod repack;
mod snapshot;
mod state;
mod table;
#[cfg(test)]
mod tests;
mod tree_walk;
mod verify;

pub use backend::Lmdb;
pub use checksum::DataFormat;
pub use defragmentation::available_bytes;
pub use held::HeldDirectory;
pub use layout::{sync_path, unshare_file};
pub use os_error::{REREAD_PAUSE, disk_error, read_with_retry};
pub use presence::{if_present, is_directory, is_present};
pub use read_only::{ReadOnlySnapshot, ReadOnlyStore};
pub use snapshot::LmdbSnapshot;
pub use verify::{
    StoreItem, StoreReport, Verified, inspect, inspect_applied, inspect_previous, inspect_sealed,
    newest_of_several_stores,
};
