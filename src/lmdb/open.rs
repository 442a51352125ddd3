//! Opens an LMDB environment, and prepares its lock file.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use fated_core::kernel::{DiskError, DiskErrorKind};
use fated_platform::{self as platform, crash::StoreAccess};
use heed::{Env, EnvFlags, EnvOpenOptions, WithoutTls};
use rustix::process::{Flock, FlockType, fcntl_getlk};

use super::{environment, layout, map_size::MapSize, os_error::disk_error};

/// Concurrently open snapshots of all threads.
const READERS_MAX: u32 = 512;
pub const LOCK_FILE: &str = "lock.mdb";
/// Size of LMDB's lock file: a header and a table of `READERS_MAX` entries.
const LOCK_FILE_BYTES: u64 = 64 * READERS_MAX as u64 + 4096;
/// Maximum number of LMDB databases: one for each bucket and an internal one.
const DATABASES_MAX: u32 = 16;

/// Determines whether an environment has commits, and when they are synced: each one, or all
/// together by `seal_store`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Opens no file for writing, and uses no lock file.
    ReadOnly,
    SyncEachCommit,
    SyncWhenSealed,
}

pub fn open_env(
    dir: &Path,
    mode: OpenMode,
    map_size: MapSize,
) -> Result<Env<WithoutTls>, DiskError> {
    let has_lock_file = mode != OpenMode::ReadOnly;
    if has_lock_file {
        remove_held_lock_file(dir)?;
        reserve_lock_file(dir)?;
    }
    let _access = StoreAccess::begin();
    let mut map_bytes = map_size.preferred;
    loop {
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        options
            .map_size(usize::try_from(map_bytes).unwrap_or(usize::MAX))
            .max_readers(READERS_MAX)
            .max_dbs(DATABASES_MAX);
        let flags = match mode {
            OpenMode::ReadOnly => EnvFlags::READ_ONLY | EnvFlags::NO_LOCK,
            OpenMode::SyncEachCommit => EnvFlags::empty(),
            OpenMode::SyncWhenSealed => EnvFlags::NO_SYNC,
        };
        // SAFETY: without syncs a crash can leave a corrupt file, but a snapshot that was not
        // sealed is never opened again. Readers need no lock file if there is no writer.
        unsafe { options.flags(flags) };
        // SAFETY: no other process or environment writes to the mapped file. The directory belongs
        // to this process, heed rejects a path that is already open, and the file was checked.
        match unsafe { options.open(dir) } {
            Ok(env) if !has_lock_file => return Ok(env),
            Ok(env) => {
                // LMDB keeps its mutexes and its readers in the lock file, where damage would block
                // the member or free pages that are being read. No other process needs them.
                // SAFETY: no other thread has the new environment.
                unsafe { platform::detach_map(&dir.join(LOCK_FILE)) };
                return Ok(env);
            }
            Err(heed::Error::Io(error)) if cannot_map(&error) && map_bytes > map_size.minimum => {
                map_bytes = map_size.next_smaller(map_bytes);
            }
            Err(error) => return Err(environment::error(dir, error)),
        }
    }
}

/// Removes LMDB's lock file if another process, such as `mdb_dump`, holds a lock on it. LMDB would
/// then keep the content of the file, whose transaction id is outdated because of `detach_map`, and
/// the next commit would damage the store.
fn remove_held_lock_file(dir: &Path) -> Result<(), DiskError> {
    let (path, exclusive) = (dir.join(LOCK_FILE), Flock::from(FlockType::WriteLock));
    match File::open(&path).map(|file| fcntl_getlk(file, &exclusive)) {
        Ok(Ok(Some(_))) => fs::remove_file(&path).map_err(|error| disk_error(&path, &error)),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Allocates the disk space of LMDB's lock file in advance. LMDB registers readers in this file
/// through a memory map. If the file system had no space for one of its pages, the write access
/// would crash the process, and that would count as damage of the store.
fn reserve_lock_file(dir: &Path) -> Result<(), DiskError> {
    let path = dir.join(LOCK_FILE);
    let is_new = !crate::is_present(&path)?;
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(|error| disk_error(&path, &error))?;
    if is_new {
        // A tool may run as root, and the member must be able to open the file afterwards.
        layout::copy_owner_and_mode(&dir.join(layout::DATA_FILE), &path);
    }
    // A store that has been open before needs no new space, so it can open on a full file system.
    let reserved = match file.metadata() {
        Ok(found) if found.len() > 0 => {
            let _ = platform::reserve(&file, LOCK_FILE_BYTES);
            overwrite_lock_file(&file)
        }
        Ok(_) | Err(_) => platform::reserve(&file, LOCK_FILE_BYTES),
    };
    match reserved.map_err(|error| disk_error(&path, &error)) {
        Err(error) if error.kind == DiskErrorKind::Full => Err(error),
        // Some file systems do not support the allocation.
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Writes the content of a lock file again. This fails if a write through the map would lack space:
/// in the holes of a sparse copy, and in allocated blocks of a copy-on-write file system.
fn overwrite_lock_file(file: &File) -> io::Result<()> {
    let mut content = Vec::new();
    file.take(LOCK_FILE_BYTES).read_to_end(&mut content)?;
    file.write_all_at(&content, 0)
}

/// Returns true if the error means that the map is too large: for the operating system, for a tool
/// such as Valgrind, or for the limit of locked memory.
fn cannot_map(error: &io::Error) -> bool {
    use std::io::ErrorKind::{InvalidInput, OutOfMemory, WouldBlock};
    [OutOfMemory, InvalidInput, WouldBlock].contains(&error.kind())
}
