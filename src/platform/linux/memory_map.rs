//! Releases the resident pages of a memory-mapped file in slices, and detaches a map from its file.
//!
//! A page that was read stays in the page table of the process until the file is unmapped.
//! Releasing hundreds of megabytes in one call locks the address space for a long time and blocks
//! other threads that map memory. One call for each slice limits this time.
//!
//! LMDB does not expose the address of its map, so the map is looked up in `/proc/self/maps` by the
//! inode number of the file.
//!
//! Invariants: only shared file mappings are released, so no data are lost, and later accesses read
//! the file again. Releasing is optional, so errors are ignored.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};

/// File with the memory maps of this process. If it cannot be read, no pages are released.
const MAPS: &str = "/proc/self/maps";
/// Bytes released in one call. Small enough not to delay other threads noticeably.
const SLICE_BYTES: u64 = 2 * 1024 * 1024;

/// Releases the resident pages of a mapped file from the offset `from` on. The map stays valid and
/// can still be read.
///
/// Has no effect on locked memory, because the system rejects the call.
pub fn release_pages(path: &Path, from: u64) {
    let (Ok(maps), Ok(file)) = (fs::read_to_string(MAPS), fs::metadata(path)) else {
        return;
    };
    for (begin, end) in shared_maps(&maps, file.ino()) {
        let place = |offset| begin.saturating_add(usize::try_from(offset).unwrap_or(usize::MAX));
        // No pages after the end of the file can be resident.
        let end = end.min(place(file.len()));
        for at in (place(from / SLICE_BYTES * SLICE_BYTES)..end).step_by(SLICE_BYTES as usize) {
            let length = (end - at).min(SLICE_BYTES as usize);
            // SAFETY: according to the kernel this address range is a shared mapping of the file,
            // and the caller keeps the store open, so it is still mapped. For such a mapping the
            // call only drops pages that can be read from the file again, and changes no data.
            if unsafe { madvise(at as *mut _, length, Advice::LinuxDontNeed) }.is_err() {
                return;
            }
        }
    }
}

/// Replaces the writable map of a file by anonymous memory with the same content and address.
/// Changes of the file no longer reach the process, and vice versa. Does nothing if the map is not
/// found.
///
/// # Safety
///
/// No other thread may use or remove the map during the call.
pub unsafe fn detach_map(path: &Path) {
    let (Ok(maps), Ok(path)) = (fs::read_to_string(MAPS), fs::canonicalize(path)) else {
        return;
    };
    let Ok(file) = fs::metadata(&path) else {
        return;
    };
    let name = format!(" {}", path.display());
    let is_named = |line: &&str| line.ends_with(&name) && line.contains(" rw-s ");
    let line = maps.lines().find(is_named).unwrap_or_default();
    for (begin, end) in shared_maps(line, file.ino()) {
        let (address, length) = (begin as *mut u8, end - begin);
        let used = length.min(usize::try_from(file.len()).unwrap_or(usize::MAX));
        let rights = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::PRIVATE | MapFlags::FIXED;
        // SAFETY: according to the kernel this address range maps the file, which has `used` bytes.
        // The caller ensures that nothing else accesses the range.
        unsafe {
            let content = std::slice::from_raw_parts(address, used).to_vec();
            if mmap_anonymous(address.cast(), length, rights, flags).is_ok() {
                address.copy_from_nonoverlapping(content.as_ptr(), used);
            }
        }
    }
}

/// Returns the start and end addresses of the shared mappings of the file with this inode number.
///
/// ```text
/// line := begin '-' end ' ' rights ' ' offset ' ' device ' ' number ' '* name
/// ```
///
/// The permissions of a shared mapping end in `s`. The device is not compared, because some file
/// systems report a different one here. Releasing the pages of another file with the same inode
/// number is harmless.
fn shared_maps(maps: &str, number: u64) -> Vec<(usize, usize)> {
    let shared = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        let (begin, end) = words.next()?.split_once('-')?;
        let is_shared = words.next()?.ends_with('s');
        // Skips the offset and the device.
        let is_ours = words.nth(2)?.parse() == Ok(number);
        let address = |hex| usize::from_str_radix(hex, 16).ok();
        (is_shared && is_ours).then_some((address(begin)?, address(end)?))
    };
    maps.lines().filter_map(shared).collect()
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use bytes::Bytes;
    use fated_core::backend::{Backend, Bucket, ReadSnapshot, WriteBatch};
    use fated_lmdb::Lmdb;

    use super::*;

    /// Goal: only shared mappings of the file are found. Method: parse lines in the format of the
    /// kernel.
    #[test]
    fn only_shared_file_mappings_are_found() {
        let maps = "\
55d0c8a00000-55d0c8a21000 r--p 00000000 08:02 173521      /usr/bin/dbus-daemon
7f0000000000-7f4000000000 r--s 00000000 00:19 4711        /dev/shm/a name/data.mdb
7f5000000000-7f5000001000 rw-s 00000000 00:19 4712        /dev/shm/a name/lock.mdb
7f5000002000-7f5000003000 rw-p 00000000 00:19 4711        /dev/shm/a name/data.mdb
7f5000004000-7f5000005000 rw-p 00000000 00:00 0
7ffe1f2f9000-7ffe1f31a000 rw-p 00000000 00:00 0           [stack]
no line of a kernel
";
        let expected = vec![(0x7f00_0000_0000, 0x7f40_0000_0000)];
        assert_eq!(shared_maps(maps, 4711), expected);
        assert_eq!(shared_maps(maps, 173_521), []);
    }

    /// Returns the resident bytes of a mapped file according to `/proc/self/smaps`.
    fn resident_bytes(path: &Path) -> u64 {
        let maps = fs::read_to_string("/proc/self/smaps").unwrap();
        let path = fs::canonicalize(path).unwrap();
        let mut lines = maps.lines();
        lines.find(|line| line.ends_with(path.to_str().unwrap()));
        let resident = lines.find_map(|line| line.strip_prefix("Rss:"));
        let kilobytes = resident.unwrap().trim().strip_suffix(" kB").unwrap();
        kilobytes.parse::<u64>().unwrap() * 1024
    }

    /// Goal: the pages of an open store are released after reading, and can be read again.
    #[test]
    fn pages_of_a_store_are_released() {
        let dir = tempfile::tempdir().unwrap();
        let lmdb = Lmdb::open(dir.path()).unwrap();
        let mut batch = WriteBatch::default();
        for key in 0..2_000_u64 {
            let key = Bytes::copy_from_slice(&key.to_be_bytes());
            batch.put(Bucket::Key, key, vec![7; 3_000].into());
        }
        lmdb.commit(&batch).unwrap();
        let snapshot = lmdb.snapshot().unwrap();
        let read = || {
            let mut bytes = 0;
            let mut add = |_: &[u8], value: &[u8]| {
                assert!(value.iter().all(|byte| *byte == 7));
                bytes += value.len() as u64;
                ControlFlow::Continue(())
            };
            snapshot.range(Bucket::Key, &[], None, &mut add).unwrap();
            bytes
        };
        let path = dir.path().join("store-0000000000000001").join("data.mdb");
        for _ in 0..2 {
            // The system may reclaim pages during a read.
            assert!((0..10).any(|_| {
                assert_eq!(read(), 6_000_000);
                resident_bytes(&path) >= 6_000_000
            }));
            lmdb.release_map_pages();
            assert_eq!(resident_bytes(&path), 0);
        }
    }
}
