//! Direct I/O, which bypasses the page cache.
//!
//! The log is synced after each write, and only starts and scrubs read it, so caching its pages has
//! only costs. Each segment would allocate page cache memory, a write of one sector would dirty a
//! page of eight, and the sync would have to find and write that page. A file system may not
//! support direct I/O, or only in larger units, so a trial write determines whether it is used.
//!
//! Invariant: direct I/O transfers only whole sectors, from page-aligned memory.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use fated_core::kernel::limits;
use fated_platform::UNCACHED;
use rustix::io::Errno;

/// Alignment of the offset and length of direct writes.
const SECTOR_BYTES: usize = 512;
/// Alignment of the memory. Sufficient on all systems.
const PAGE_BYTES: usize = 4096;

/// Bytes of one direct read. Large enough for several concurrent requests to the device.
const READ_BYTES: usize = 2 * 1024 * 1024;
/// Bytes of one read in the background. Small, because a write to the same file may wait for it.
const PIECE_BYTES: usize = 64 * 1024;
/// Number of unreadable pages at which a file is given up. A disk may take seconds for each.
const BAD_PAGES_MAX: usize = 64;

/// The I/O mode of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IoMode {
    /// Direct I/O in whole sectors.
    Direct,
    /// I/O through the page cache, with any offset and length.
    Cached,
}

/// A file that is read in pieces: directly if the system supports that for whole pages, and through
/// the page cache otherwise.
#[derive(Debug)]
pub(super) struct InputFile {
    file: File,
    memory: Vec<u8>,
}

/// A file that is open for writing.
#[derive(Debug)]
pub(super) struct OutputFile {
    file: File,
    io_mode: IoMode,
    /// Aligned buffer for direct writes. It is reused, because an allocation for each write costs
    /// more than the copy.
    memory: Vec<u8>,
}

impl IoMode {
    /// Returns `Direct` if a trial shows that single sectors can be written directly, and `Cached`
    /// otherwise. The trial creates the file `path`, which the caller has to remove.
    pub(super) fn probe(path: &Path) -> Self {
        if UNCACHED.is_none() {
            return Self::Cached;
        }
        let probe = || -> io::Result<()> {
            let mut output = Self::Direct.create(path)?;
            output.write_all_at(&[0; SECTOR_BYTES], 0)?;
            // Writes the second sector of a page, which fails if the file system requires larger
            // units.
            output.write_all_at(&[0; SECTOR_BYTES], SECTOR_BYTES as u64)
        };
        match probe() {
            Ok(()) => Self::Direct,
            // An error that is not specific to direct I/O recurs in the next write, which reports
            // it.
            Err(_) => Self::Cached,
        }
    }

    /// Reads a whole file. A direct read returns the data on the disk and uses no page cache
    /// memory. A file whose length is not a multiple of the sector size is read through the page
    /// cache.
    pub(super) fn read(self, path: &Path) -> io::Result<Vec<u8>> {
        let bytes = fs::metadata(path)?.len();
        if self == Self::Cached || !bytes.is_multiple_of(SECTOR_BYTES as u64) {
            return fs::read(path);
        }
        let file = self.open_to_read(path)?;
        let mut content = Vec::with_capacity(usize::try_from(bytes).unwrap_or(0));
        let mut memory = Vec::new();
        let buffer = aligned(&mut memory, READ_BYTES);
        loop {
            match file.read_at(buffer, content.len() as u64) {
                Ok(0) => return Ok(content),
                Ok(read) => content.extend_from_slice(&buffer[..read]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the first sector of a file, or the whole file if it is shorter.
    pub(super) fn read_start(self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open_to_read(path)?;
        let mut memory = Vec::new();
        let buffer = aligned(&mut memory, SECTOR_BYTES);
        let read = file.read_at(buffer, 0)?;
        Ok(buffer[..read].to_vec())
    }

    /// Creates a file that only its owner can access, or truncates an existing one.
    pub(super) fn create(self, path: &Path) -> io::Result<OutputFile> {
        // The log contains values and password hashes, and an existing `--wal-dir` may be public.
        let mut options = OpenOptions::new();
        self.output(options.create(true).truncate(true).mode(0o600), path)
    }

    /// Opens an existing file for writing.
    pub(super) fn open(self, path: &Path) -> io::Result<OutputFile> {
        self.output(&mut OpenOptions::new(), path)
    }

    /// Opens an existing file for writing `bytes` bytes at its beginning.
    pub(super) fn open_for_write(self, path: &Path, bytes: usize) -> io::Result<OutputFile> {
        match bytes.is_multiple_of(SECTOR_BYTES) {
            true => self.open(path),
            false => Self::Cached.open(path),
        }
    }

    fn open_to_read(self, path: &Path) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).custom_flags(self.flags()).open(path)
    }

    fn flags(self) -> i32 {
        match self {
            Self::Direct => UNCACHED.unwrap_or(0),
            Self::Cached => 0,
        }
    }

    fn output(self, options: &mut OpenOptions, path: &Path) -> io::Result<OutputFile> {
        Ok(OutputFile {
            file: options.write(true).custom_flags(self.flags()).open(path)?,
            io_mode: self,
            memory: Vec::new(),
        })
    }
}

/// Reads a whole file and discards its content. The page cache does not hide an `EIO` of the disk
/// if the file system has direct I/O.
pub(crate) fn check_readable(path: &Path) -> io::Result<()> {
    let read_all = |io_mode: IoMode| -> io::Result<()> {
        let (file, mut memory) = (io_mode.open_to_read(path)?, Vec::new());
        let (length, mut offset) = (file.metadata()?.len(), 0);
        while offset < length {
            match file.read_at(aligned(&mut memory, READ_BYTES), offset)? {
                0 => break,
                read => offset += read as u64,
            }
        }
        Ok(())
    };
    match read_all(IoMode::Direct) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::IO) => read_all(IoMode::Cached),
        result => result,
    }
}

/// Reads a file page by page, with zeros in place of each page that the disk cannot read.
pub(super) fn read_intact_pages(path: &Path) -> io::Result<Vec<u8>> {
    // A read through the page cache can fail for the neighbours of a bad page too.
    let (direct, cached) = (IoMode::Direct.open_to_read(path), File::open(path)?);
    Ok(read_pages(
        cached.metadata()?.len(),
        |page, offset| match direct.as_ref().map(|file| file.read_exact_at(page, offset)) {
            Ok(Ok(())) => true,
            Ok(Err(error)) if Errno::from_io_error(&error) == Some(Errno::IO) => false,
            Ok(Err(_)) | Err(_) => cached.read_exact_at(page, offset).is_ok(),
        },
    ))
}

/// Joins the pages of a file. `read` returns false if it cannot fill the page at an offset.
fn read_pages(length: u64, mut read: impl FnMut(&mut [u8], u64) -> bool) -> Vec<u8> {
    let (mut content, mut memory, mut failures) = (Vec::new(), Vec::new(), 0);
    for offset in (0..length).step_by(PAGE_BYTES) {
        let left = usize::try_from(length - offset).unwrap_or(usize::MAX);
        let page = aligned(&mut memory, left.min(PAGE_BYTES));
        if !read(page, offset) {
            page.fill(0);
            failures += 1;
        }
        content.extend_from_slice(page);
        if failures == BAD_PAGES_MAX {
            break;
        }
    }
    content
}

impl InputFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let direct = IoMode::Direct.open_to_read(path).and_then(|file| {
            let mut memory = Vec::new();
            file.read_at(aligned(&mut memory, PAGE_BYTES), 0)?;
            Ok(file)
        });
        Ok(Self {
            // An error that is not specific to direct I/O recurs.
            file: direct.or_else(|_| File::open(path))?,
            memory: Vec::new(),
        })
    }

    /// Appends the next piece of the file to `content`, which holds all earlier ones. Returns its
    /// length, which is zero at the end.
    pub(super) fn read_piece(&mut self, content: &mut Vec<u8>) -> io::Result<usize> {
        if content.len() as u64 >= self.file.metadata()?.len() {
            return Ok(0);
        }
        let buffer = aligned(&mut self.memory, PIECE_BYTES);
        let read = loop {
            match self.file.read_at(buffer, content.len() as u64) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        content.extend_from_slice(&buffer[..read]);
        Ok(read)
    }
}

impl OutputFile {
    /// Writes all bytes. They must be whole sectors if the file uses direct I/O.
    pub(super) fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.io_mode == IoMode::Cached {
            return self.file.write_all_at(bytes, offset);
        }
        let sector = SECTOR_BYTES as u64;
        let whole = bytes.len().is_multiple_of(SECTOR_BYTES) && offset.is_multiple_of(sector);
        assert!(whole, "a direct write is not sector-aligned");
        let mut at = offset;
        for chunk in bytes.chunks(limits::WAL_PIECE_BYTES_MAX) {
            let buffer = aligned(&mut self.memory, chunk.len());
            buffer.copy_from_slice(chunk);
            self.file.write_all_at(buffer, at)?;
            at += chunk.len() as u64;
        }
        Ok(())
    }

    /// Writes `bytes` zeros at the beginning of the file.
    pub(super) fn write_zeros(&mut self, bytes: u64) -> io::Result<()> {
        let mut memory = Vec::new();
        let mut at = 0;
        while at < bytes {
            let left = usize::try_from(bytes - at).unwrap_or(usize::MAX);
            let zeros = aligned(&mut memory, left.min(limits::WAL_PIECE_BYTES_MAX));
            self.file.write_all_at(zeros, at)?;
            at += zeros.len() as u64;
        }
        Ok(())
    }

    /// Syncs the content.
    pub(super) fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Syncs the content and the metadata.
    pub(super) fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

/// Returns a page-aligned slice of `memory`, which is reallocated with zeros if it is too small.
fn aligned(memory: &mut Vec<u8>, bytes: usize) -> &mut [u8] {
    let capacity = bytes + PAGE_BYTES;
    if memory.len() < capacity {
        *memory = vec![0; capacity];
    }
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    &mut memory[start..start + bytes]
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    /// Goal: a bad page hides only itself, and a failed disk is not read to its end.
    #[test]
    fn unreadable_pages_become_zeros() {
        let found = read_pages(2 * PAGE_BYTES as u64 + 5, |page, offset| {
            page.fill(1);
            offset != PAGE_BYTES as u64
        });
        assert_eq!(
            found,
            [&[1; PAGE_BYTES][..], &[0; PAGE_BYTES], &[1; 5]].concat()
        );
        assert_eq!(
            read_pages(u64::MAX, |_, _| false).len(),
            BAD_PAGES_MAX * PAGE_BYTES
        );
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, &found).unwrap();
        assert_eq!(read_intact_pages(file.path()).unwrap(), found);
    }

    /// Goal: the file contains the written bytes, whatever the alignment of the source memory.
    /// Method: write from one sector to more than `WAL_PIECE_BYTES_MAX` bytes from various
    /// addresses, and compare with a plain copy.
    #[test]
    fn direct_writes_store_the_source_bytes() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("direct");
        let io_mode = IoMode::probe(&path);
        let mut output = io_mode.create(&path).unwrap();
        let source: Vec<u8> = (0..limits::WAL_PIECE_BYTES_MAX * 2)
            .map(|at| (at % 251) as u8)
            .collect();
        let mut expected = Vec::new();
        for (shift, sectors) in [(0, 1), (1, 3), (511, 512), (7, 513), (64, 1)] {
            let bytes = &source[shift..shift + sectors * SECTOR_BYTES];
            output.write_all_at(bytes, expected.len() as u64).unwrap();
            expected.extend_from_slice(bytes);
        }
        assert_eq!(fs::read(&path).unwrap(), expected);
        assert_eq!(io_mode.read(&path).unwrap(), expected);
        fs::write(home.path().join("odd"), &source[..700]).unwrap();
        assert_eq!(
            io_mode.read(&home.path().join("odd")).unwrap(),
            &source[..700]
        );
        for (name, bytes) in [("odd", SECTOR_BYTES), ("small", 300), ("empty", 0)] {
            let path = home.path().join(name);
            if bytes < SECTOR_BYTES {
                fs::write(&path, &source[..bytes]).unwrap();
            }
            assert_eq!(io_mode.read_start(&path).unwrap(), &source[..bytes]);
        }
        output.write_zeros(600 * SECTOR_BYTES as u64).unwrap();
        expected[..600 * SECTOR_BYTES].fill(0);
        assert_eq!(fs::read(&path).unwrap(), expected);
    }

    #[test]
    fn only_the_owner_can_access_a_new_file() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("segment");
        IoMode::Cached.create(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn unwritable_directories_use_cached_io() {
        let home = tempfile::tempdir().unwrap();
        assert_eq!(
            IoMode::probe(&home.path().join("none/direct")),
            IoMode::Cached
        );
    }
}
