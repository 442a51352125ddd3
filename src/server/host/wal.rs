//! File operations of the write-ahead log: creates, writes, reads and removes segments.
//!
//! Invariants: a segment gets its name only after all of its blocks have been written and synced,
//! so later writes do not change metadata. Writes with `sync` are durable on completion. A failed
//! sync is reported once and never retried. Writes use direct I/O if it is supported (`direct_io`),
//! unless syncs are disabled.

mod verify;

pub(crate) use self::verify::LOST_WRITES;
pub use fated_objects::create_durable;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Instant,
};

use fated_core::{
    kernel::{
        ClusterId, DiskError, DiskErrorKind, DiskOp, DiskOutcome, Fault, MemberId, SegmentId,
        limits,
    },
    wal::{
        Encoder, LogFiles, Position, Record, extends_log, last_readable_entry, parse_segment_name,
        remove_unfinished, segment_name, unfinished_name,
    },
};
use fated_lmdb::{HeldDirectory, disk_error, read_with_retry, sync_path, unshare_file};
use fated_platform::failpoint;
use rustix::io::Errno;

use super::{
    direct_io::{IoMode, OutputFile, read_intact_pages},
    io_queues::IoWorker,
    metrics::Metrics,
};

/// Number of segments that the WAL queue keeps open: the current and the next one.
const SEGMENTS_OPEN_MAX: usize = 2;
/// Name of the file for the trial of direct I/O. If a crash leaves it, it is removed like an
/// incomplete segment.
const PROBE_FILE: &str = "trial.tmp";

/// The directory of the log.
#[derive(Clone, Debug)]
pub struct WalDir {
    path: PathBuf,
    /// Is checked before a segment is created or removed.
    held: HeldDirectory,
    fsync: bool,
    io_mode: IoMode,
    /// Segments whose rename the disk has lost. Empty unless opened for reading.
    unnamed: Vec<SegmentId>,
    bounds: Arc<Mutex<LogBounds>>,
    /// The segment of `LogBounds::end`. It has its own lock, which a write that hangs leaves free.
    active: Arc<Mutex<Option<ActiveSegment>>>,
}

/// The file of the segment that was extended last.
#[derive(Debug)]
pub(crate) struct ActiveSegment {
    pub held: HeldDirectory,
    /// Size of the file after this process first wrote to it. No write changes it.
    bytes: u64,
}

impl ActiveSegment {
    fn open(path: &Path) -> Option<Self> {
        let held = HeldDirectory::open(path).ok()?;
        let bytes = fs::metadata(path).map_or(0, |file| file.len());
        Some(Self { held, bytes })
    }

    /// Returns true if another process has shortened the file.
    pub fn is_truncated(&self) -> bool {
        fs::metadata(self.held.path()).is_ok_and(|file| file.len() < self.bytes)
    }
}

/// The part of the log that must be on the disk. The workers update it, so that the log can be
/// verified while they run.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct LogBounds {
    /// First and last segment. No segment between them is being removed or still being created.
    segments: Option<(SegmentId, SegmentId)>,
    /// End of the last write of this process. The lock is held during a write.
    end: Option<Position>,
}

impl WalDir {
    /// Opens or creates the directory, repeats lost renames, copies segments that have other hard
    /// links, and removes incomplete ones.
    pub fn open(path: &Path, fsync: bool) -> Result<Self, Fault> {
        create_private(path)?;
        let mut dir = Self::open_for_reading(path)?;
        dir.fsync = fsync;
        for segment in std::mem::take(&mut dir.unnamed) {
            let temporary = temporary_file(path, segment);
            let renamed = fs::rename(&temporary, dir.file(segment));
            renamed.map_err(|error| disk_error(&temporary, &error))?;
        }
        for segment in segments(path)? {
            unshare_file(path, &segment_name(segment));
        }
        // Also syncs the new names.
        remove_unfinished(&mut dir.files())?;
        // Direct I/O has no benefit without syncs, because writes do not wait for the disk.
        if fsync {
            dir.io_mode = io_mode_of(path)?;
        }
        Ok(dir)
    }

    /// Opens an existing directory, and changes none of its files.
    #[doc(hidden)]
    pub fn open_for_reading(path: &Path) -> Result<Self, Fault> {
        Ok(Self {
            path: path.to_owned(),
            held: HeldDirectory::open(path)?,
            fsync: false,
            io_mode: IoMode::Cached,
            unnamed: lost_renames(path)?,
            bounds: Arc::default(),
            active: Arc::default(),
        })
    }

    /// Returns an interface to the segments for reading the log at startup.
    pub fn files(&self) -> SegmentFiles<'_> {
        SegmentFiles {
            dir: self,
            rewritten: None,
        }
    }

    /// Reads a segment. If that fails, reports the error and returns the pages that are readable,
    /// with zeros between them.
    #[doc(hidden)]
    pub fn read_damaged(&self, segment: SegmentId, report: impl FnOnce(Fault)) -> Vec<u8> {
        self.files().read(segment).unwrap_or_else(|fault| {
            report(fault);
            read_intact_pages(&self.file(segment)).unwrap_or_default()
        })
    }

    /// Writes the first records of a new log, durably.
    pub fn create_log(
        &self,
        (cluster, member): (ClusterId, MemberId),
        records: &[Record<'_>],
    ) -> Result<(), DiskError> {
        let mut encoder = Encoder::create(cluster, member, limits::SEGMENT_BYTES);
        let upcoming = records.iter().map(Record::encoded_bytes).sum();
        while let Some(prepare) = encoder.take_prepare(upcoming) {
            self.prepare(prepare.segment, prepare.bytes)?;
            encoder.on_prepared(prepare.segment);
        }
        records.iter().for_each(|record| encoder.append(*record));
        let mut writer = WalWriter::new(self.clone(), Metrics::default());
        let mut writes = encoder.take_writes().into_iter();
        writes.try_for_each(|write| writer.write(write.segment, write.offset, &write.bytes, true))
    }

    /// Returns the path of a segment.
    pub(crate) fn file(&self, segment: SegmentId) -> PathBuf {
        match self.unnamed.contains(&segment) {
            true => temporary_file(&self.path, segment),
            false => self.path.join(segment_name(segment)),
        }
    }

    /// Returns the segments in ascending order, including those whose rename the disk has lost.
    #[doc(hidden)]
    pub fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        let named = segments(&self.path)?.into_iter();
        let all = BTreeSet::from_iter(named.chain(self.unnamed.iter().copied()));
        Ok(Vec::from_iter(all))
    }

    /// Returns the directory as it was opened.
    pub(crate) fn held_dir(&self) -> &HeldDirectory {
        &self.held
    }

    /// Returns the segment that was extended last. It is not removed while the guard exists.
    pub(crate) fn active_segment(&self) -> MutexGuard<'_, Option<ActiveSegment>> {
        self.active.lock().expect("the lock is not poisoned")
    }

    fn bounds(&self) -> MutexGuard<'_, LogBounds> {
        self.bounds.lock().expect("the lock is not poisoned")
    }

    fn prepare(&self, segment: SegmentId, bytes: u64) -> Result<(), DiskError> {
        self.held.check()?;
        let target = self.file(segment);
        let temporary = temporary_file(&self.path, segment);
        let write = || -> io::Result<()> {
            let mut output = self.io_mode.create(&temporary)?;
            output.write_zeros(bytes)?;
            if self.fsync {
                output.sync_all()?;
            }
            fs::rename(&temporary, &target)
        };
        write().map_err(|error| {
            let mut error = disk_error(&temporary, &error);
            if error.kind == DiskErrorKind::Full {
                // Free pages of the store may fill the disk, so that there is nothing to delete.
                error.detail = format!(
                    "{}; if that is not possible, move {} to another file system and set --wal-dir",
                    error.detail,
                    self.path.display()
                );
            }
            // Removes the incomplete segment, which would waste space on a full disk.
            let _ = fs::remove_file(&temporary);
            error
        })?;
        self.bounds().on_prepared(segment);
        self.sync_directory()
    }

    fn remove(&self, before: SegmentId) -> Result<(), DiskError> {
        self.held.check()?;
        self.bounds().on_removal(before);
        // Removes the oldest first, so that a crash in between leaves no gap.
        let all = segments(&self.path)?.into_iter();
        for segment in all.take_while(|segment| *segment < before) {
            self.remove_file(&segment_name(segment))?;
        }
        self.sync_directory()
    }

    fn remove_file(&self, name: &str) -> Result<(), DiskError> {
        let file = self.path.join(name);
        fs::remove_file(&file).map_err(|error| disk_error(&file, &error))
    }

    fn sync_directory(&self) -> Result<(), DiskError> {
        if !self.fsync {
            return Ok(());
        }
        sync_path(&self.path)
    }
}

impl LogBounds {
    fn on_prepared(&mut self, segment: SegmentId) {
        let (first, last) = self.segments.unwrap_or((segment, segment));
        self.segments = Some((first, last.max(segment)));
    }

    fn on_removal(&mut self, before: SegmentId) {
        if let Some((first, _)) = &mut self.segments {
            *first = before.max(*first);
        }
    }
}

/// Access to the segments at startup.
#[derive(Debug)]
pub struct SegmentFiles<'a> {
    dir: &'a WalDir,
    /// File that was written last. It is synced with the same descriptor, so that no write error is
    /// missed.
    rewritten: Option<OutputFile>,
}

impl SegmentFiles<'_> {
    fn with_path<T>(
        &self,
        segment: SegmentId,
        operation: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<T, Fault> {
        let path = self.dir.file(segment);
        operation(&path).map_err(|error| disk_error(&path, &error).into())
    }

    /// Runs a read. A sector that the disk cannot read in two attempts is damage.
    fn read_with(
        &self,
        segment: SegmentId,
        read: fn(IoMode, &Path) -> io::Result<Vec<u8>>,
    ) -> Result<Vec<u8>, Fault> {
        let path = self.dir.file(segment);
        let result = read_with_retry(|| read(self.dir.io_mode, &path));
        result.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::IO) => Fault::Log(format!("cannot read {}: {error}", path.display())),
            Some(_) | None => disk_error(&path, &error).into(),
        })
    }
}

impl LogFiles for SegmentFiles<'_> {
    type Stop = Fault;

    fn names(&mut self) -> Result<Vec<String>, Fault> {
        let mut names = BTreeSet::from_iter(names(&self.dir.path)?);
        names.extend(self.dir.unnamed.iter().copied().map(segment_name));
        Ok(Vec::from_iter(names))
    }

    fn remove(&mut self, name: &str) -> Result<(), Fault> {
        Ok(self.dir.remove_file(name)?)
    }

    fn sync_names(&mut self) -> Result<(), Fault> {
        Ok(self.dir.sync_directory()?)
    }

    fn is_begun(&mut self, segment: SegmentId) -> Result<bool, Fault> {
        let start = self.read_with(segment, IoMode::read_start)?;
        Ok(start.iter().any(|byte| *byte != 0))
    }

    fn read_durable(&mut self, segment: SegmentId) -> Result<Vec<u8>, Fault> {
        if self.dir.fsync {
            self.with_path(segment, |path| File::open(path)?.sync_data())?;
        }
        self.read(segment)
    }

    fn read(&mut self, segment: SegmentId) -> Result<Vec<u8>, Fault> {
        self.read_with(segment, IoMode::read)
    }

    fn write(&mut self, segment: SegmentId, content: &[u8]) -> Result<(), Fault> {
        if self.dir.fsync {
            self.rewritten = Some(self.with_path(segment, |path| {
                let mut output = self.dir.io_mode.open_for_write(path, content.len())?;
                output.write_all_at(content, 0)?;
                Ok(output)
            })?);
        }
        Ok(())
    }

    fn sync(&mut self, segment: SegmentId) -> Result<(), Fault> {
        match self.rewritten.take() {
            Some(output) => self.with_path(segment, |_| output.sync_all()),
            None => Ok(()),
        }
    }
}

/// The worker of `IoQueue::Wal`, which appends to the log.
#[derive(Debug)]
pub struct WalWriter {
    dir: WalDir,
    open: BTreeMap<SegmentId, OutputFile>,
    metrics: Metrics,
}

impl WalWriter {
    /// Creates a writer for the directory.
    pub fn new(dir: WalDir, metrics: Metrics) -> Self {
        Self {
            dir,
            open: BTreeMap::new(),
            metrics,
        }
    }

    fn write(
        &mut self,
        segment: SegmentId,
        offset: u64,
        bytes: &[u8],
        sync: bool,
    ) -> Result<(), DiskError> {
        let path = || self.dir.file(segment);
        let to_error = |error: io::Error| disk_error(&path(), &error);
        let output = match self.open.entry(segment) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(vacant) => {
                vacant.insert(self.dir.io_mode.open(&path()).map_err(to_error)?)
            }
        };
        let start_time = Instant::now();
        let mut bounds = self.dir.bounds();
        output.write_all_at(bytes, offset).map_err(to_error)?;
        if extends_log(bytes) {
            if bounds.end.is_none_or(|end| end.segment != segment) {
                // After a failure, only the scrub detects the loss of this segment.
                *self.dir.active_segment() = ActiveSegment::open(&path());
            }
            let offset = offset + bytes.len() as u64;
            bounds.end = Some(Position { segment, offset });
        }
        drop(bounds);
        let written = Instant::now();
        self.metrics.on_write(bytes.len(), written - start_time);
        if sync && self.dir.fsync {
            failpoint::hit("walBeforeSync");
            output.sync_data().map_err(to_error)?;
            self.metrics.on_fsync(written.elapsed());
            failpoint::hit("walAfterSync");
        }
        // Closes the oldest segments, which are not written again.
        while self.open.len() > SEGMENTS_OPEN_MAX {
            self.open.pop_first();
        }
        Ok(())
    }
}

impl IoWorker for WalWriter {
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        let DiskOp::WalWrite {
            segment,
            offset,
            bytes,
            sync,
        } = op
        else {
            return Err(wrong_queue_error("WAL", &op));
        };
        self.write(segment, offset, &bytes, sync)?;
        Ok(DiskOutcome::Done)
    }
}

/// The worker of `IoQueue::Segments`, which creates segments and removes old ones.
#[derive(Debug)]
pub struct SegmentWorker {
    dir: WalDir,
}

impl SegmentWorker {
    /// Creates a worker for the directory.
    pub fn new(dir: WalDir) -> Self {
        Self { dir }
    }
}

impl IoWorker for SegmentWorker {
    fn run(&mut self, op: DiskOp) -> Result<DiskOutcome, DiskError> {
        match op {
            DiskOp::WalPrepare { segment, bytes } => self.dir.prepare(segment, bytes)?,
            DiskOp::WalRemove { before } => self.dir.remove(before)?,
            other => return Err(wrong_queue_error("Segments", &other)),
        }
        Ok(DiskOutcome::Done)
    }
}

/// Creates a directory that only its owner can access, and its parents.
pub fn create_private(path: &Path) -> Result<(), DiskError> {
    create_durable(path, 0o700).map_err(|error| disk_error(path, &error))
}

/// Returns the I/O mode for files in the directory.
fn io_mode_of(directory: &Path) -> Result<IoMode, DiskError> {
    let probe = directory.join(PROBE_FILE);
    let io_mode = IoMode::probe(&probe);
    match fs::remove_file(&probe) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(disk_error(&probe, &error)),
        Ok(()) | Err(_) => Ok(io_mode),
    }
}

/// Returns the error for an operation on the wrong queue. This is a bug, but a panic of the I/O
/// thread would not be noticed.
pub(super) fn wrong_queue_error(queue: &str, op: &DiskOp) -> DiskError {
    let detail = format!(
        "an operation of the {:?} queue reached the {queue} queue",
        op.queue()
    );
    DiskError::new(DiskErrorKind::Io, detail)
}

/// Returns the segments in the directory, in order.
#[doc(hidden)]
pub fn segments(path: &Path) -> Result<Vec<SegmentId>, DiskError> {
    let names = names(path)?.into_iter();
    let mut segments: Vec<_> = names.filter_map(|name| parse_segment_name(&name)).collect();
    segments.sort_unstable();
    Ok(segments)
}

fn temporary_file(path: &Path, segment: SegmentId) -> PathBuf {
    path.join(unfinished_name(&segment_name(segment)))
}

/// Returns the unfinished segments that have intact writes. A segment is written only after its
/// rename, so the disk has lost that. If the name belongs to a file with data, the unfinished one
/// is a copy of it.
///
/// An unreadable file counts as written, so the recovery reports it like any unreadable segment.
/// If it turns out to be blank or incomplete, the recovery takes it for an unused segment.
fn lost_renames(path: &Path) -> Result<Vec<SegmentId>, DiskError> {
    let may_be_written = |segment: &SegmentId| {
        let temporary = temporary_file(path, *segment);
        match read_with_retry(|| fs::read(&temporary)) {
            Ok(content) => last_readable_entry(*segment, &content).is_some(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    };
    let length = |file: &Path| fs::metadata(file).ok().map(|file| file.len());
    let has_unused_name = |segment: &SegmentId| {
        let named = path.join(segment_name(*segment));
        match fs::read(&named) {
            Ok(bytes) => bytes.iter().all(|byte| *byte == 0),
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            // A copy is never longer than its original, and only unused segments are enlarged.
            Err(_) => {
                let lengths = length(&named).zip(length(&temporary_file(path, *segment)));
                lengths.is_some_and(|(named, unfinished)| named < unfinished)
            }
        }
    };
    let (names, suffix) = (names(path)?, unfinished_name(""));
    let unfinished = names.iter().filter_map(|name| name.strip_suffix(&suffix));
    let segments = unfinished.filter_map(parse_segment_name);
    Ok(segments
        .filter(may_be_written)
        .filter(has_unused_name)
        .collect())
}

fn names(path: &Path) -> Result<Vec<String>, DiskError> {
    let to_error = |error: io::Error| disk_error(path, &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(path).map_err(to_error)? {
        if let Ok(name) = entry.map_err(to_error)?.file_name().into_string() {
            names.push(name);
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use bytes::Bytes;
    use fated_core::wal::read_log;

    use super::*;

    fn write(segment: u64, offset: u64, bytes: &'static [u8]) -> DiskOp {
        DiskOp::WalWrite {
            segment: SegmentId::new(segment),
            offset,
            bytes: Bytes::from_static(bytes),
            sync: true,
        }
    }

    fn prepare(segment: u64) -> DiskOp {
        DiskOp::WalPrepare {
            segment: SegmentId::new(segment),
            bytes: 512 * 600,
        }
    }

    #[test]
    fn segments_are_prepared_written_and_removed() {
        let home = tempfile::tempdir().unwrap();
        let dir = WalDir::open(&home.path().join("member/wal"), true).unwrap();
        let mut keeper = SegmentWorker::new(dir.clone());
        let mut writer = WalWriter::new(dir.clone(), Metrics::default());
        let missing = writer.run(write(1, 0, &[1; 512])).unwrap_err();
        assert_eq!(missing.kind, DiskErrorKind::Missing);
        for segment in 1..=4 {
            keeper.run(prepare(segment)).unwrap();
            writer.run(write(segment, 1024, &[7; 512])).unwrap();
        }
        let third = SegmentId::new(3);
        let mut files = dir.files();
        let content = files.read(third).unwrap();
        let mut expected = vec![0; 512 * 600];
        expected[1024..1536].fill(7);
        assert_eq!(content, expected);
        files.write(third, &content).unwrap();
        files.sync(third).unwrap();
        assert_eq!(content, files.read_durable(third).unwrap());
        assert!(!files.is_begun(third).unwrap(), "its first sector is blank");
        writer.run(write(3, 0, &[7; 512])).unwrap();
        assert!(files.is_begun(third).unwrap());
        let before = SegmentId::new(3);
        keeper.run(DiskOp::WalRemove { before }).unwrap();
        let mut left = names(&dir.path).unwrap();
        left.sort_unstable();
        assert_eq!(left, [segment_name(third), segment_name(SegmentId::new(4))]);
        assert!(writer.run(prepare(9)).is_err(), "a wrong queue is refused");
    }

    #[test]
    fn writes_do_not_change_a_hard_link_of_a_segment() {
        let home = tempfile::tempdir().unwrap();
        let link = home.path().join("link");
        let file = home.path().join(segment_name(SegmentId::new(1)));
        fs::write(&file, [1; 1024]).unwrap();
        fs::hard_link(&file, &link).unwrap();
        WalDir::open_for_reading(home.path()).unwrap();
        let links = std::os::unix::fs::MetadataExt::nlink(&file.metadata().unwrap());
        assert_eq!(links, 2, "a reader copies nothing");
        let dir = WalDir::open(home.path(), false).unwrap();
        let mut writer = WalWriter::new(dir, Metrics::default());
        writer.run(write(1, 512, &[7; 512])).unwrap();
        assert_eq!(fs::read(&link).unwrap(), [1; 1024]);
        assert_eq!(fs::read(&file).unwrap(), [[1; 512], [7; 512]].concat());
    }

    /// Goal: other users can still read the certificates and backups of the tools.
    #[test]
    fn only_private_directories_exclude_other_users() {
        let home = tempfile::tempdir().unwrap();
        let [plain, durable, private] = ["a/x", "b/x", "c/x"].map(|name| home.path().join(name));
        fs::create_dir_all(&plain).unwrap();
        create_durable(&durable, 0o777).unwrap();
        create_private(&private).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        assert_eq!((mode(&durable), mode(&private)), (mode(&plain), 0o700));
    }

    #[test]
    fn a_segment_whose_rename_is_lost_keeps_its_writes() {
        let home = tempfile::tempdir().unwrap();
        let open = || WalDir::open(home.path(), false).unwrap();
        let owner = (ClusterId::new(1), MemberId::new(2));
        let state = fated_core::raft::HardState::default();
        open()
            .create_log(owner, &[Record::HardState(&state)])
            .unwrap();
        let name = segment_name(SegmentId::new(1));
        let file = home.path().join(&name);
        let temporary = home.path().join(unfinished_name(&name));
        let content = fs::read(&file).unwrap();
        let assert_kept = || {
            let reader = WalDir::open_for_reading(home.path()).unwrap();
            assert_eq!(reader.segments().unwrap()[0], SegmentId::new(1));
            assert!(reader.files().names().unwrap().contains(&name));
            assert!(reader.files().read(SegmentId::new(1)).unwrap() == content);
            assert!(temporary.exists());
            open();
            assert!(fs::read(&file).unwrap() == content && !temporary.exists());
        };
        fs::rename(&file, &temporary).unwrap();
        assert_kept();
        // The segment has replaced a smaller one.
        fs::rename(&file, &temporary).unwrap();
        fs::write(&file, [0; 4096]).unwrap();
        assert_kept();
        // The smaller one is unreadable.
        fs::rename(&file, &temporary).unwrap();
        symlink(home.path(), &file).unwrap();
        assert_kept();
        // The copy of a segment with other hard links was interrupted.
        fs::write(&temporary, &content[..4096]).unwrap();
        assert_kept();
    }

    /// Method: a link to a directory is unreadable, also for root, until a file replaces that.
    #[test]
    fn an_unreadable_unfinished_segment_is_kept() {
        let home = tempfile::tempdir().unwrap();
        let (path, target) = (home.path().join("wal"), home.path().join("target"));
        let open = || WalDir::open(&path, false).unwrap();
        let owner = (ClusterId::new(1), MemberId::new(2));
        let state = fated_core::raft::HardState::default();
        let records = [Record::HardState(&state)];
        open().create_log(owner, &records).unwrap();
        let (first, saved) = (SegmentId::new(1), home.path().join("saved"));
        fs::rename(path.join(segment_name(first)), &saved).unwrap();
        fs::create_dir(&target).unwrap();
        symlink(&target, temporary_file(&path, first)).unwrap();
        assert!(read_log(&mut open().files()).is_err());
        fs::remove_dir(&target).unwrap();
        fs::rename(&saved, &target).unwrap();
        assert_eq!(read_log(&mut open().files()).unwrap().owner(), Some(owner));
    }

    #[test]
    fn only_unfinished_segments_are_removed() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("0000000000000001.wal.tmp"), b"half").unwrap();
        fs::write(home.path().join("README"), b"mine").unwrap();
        fs::write(home.path().join("1.wal"), b"not ours").unwrap();
        fs::write(home.path().join("0.tmp"), b"of etcd").unwrap();
        let dir = WalDir::open(home.path(), true).unwrap();
        assert_eq!(read_log(&mut dir.files()).unwrap().snapshot(), None);
        let mut left = names(home.path()).unwrap();
        left.sort();
        assert_eq!(left, ["0.tmp", "1.wal", "README"]);
    }
}
