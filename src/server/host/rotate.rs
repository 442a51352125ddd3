//! Log files with rotation.
//!
//! ```text
//! fated.log                              the current file
//! fated-2026-01-31T23-59-59.999.log      a full file with the time of its rotation
//! fated-2026-01-31T23-59-59.999.log.gz   a compressed full file
//! ```
//!
//! Names and rules are those of lumberjack, the library that etcd uses, so that log collectors find
//! the files. Invariants: a line is never split between two files. Rotation and compression lose no
//! lines. Only files in the same directory with a name of the above form are compressed or removed.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
    time::Duration,
};

use chrono::{DateTime, Local, NaiveDateTime, TimeDelta, Utc};
use flate2::{Compression, write::GzEncoder};

use super::log::warn_on_stderr;

const MEGABYTE: u64 = 1024 * 1024;
const MEGABYTES_DEFAULT: u64 = 100;
const TIMESTAMP_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const TIMESTAMP_CHARS: usize = "2006-01-02T15-04-05.000".len();
const COMPRESSED_SUFFIX: &str = ".gz";
const FILE_MODE: u32 = 0o600;

/// The rotation settings of a log file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rotation {
    /// `maxsize`: maximum size of a file in megabytes. Zero means 100.
    pub megabytes_max: u64,
    /// `maxage`: days after which a full file is removed. Zero means never.
    pub days_max: u32,
    /// `maxbackups`: number of full files to keep. Zero means all.
    pub files_max: usize,
    /// `localtime`: whether file names contain local time instead of UTC.
    pub local_time: bool,
    /// `compress`: whether full files are compressed with gzip.
    pub compress: bool,
}

impl Rotation {
    fn bytes_max(&self) -> u64 {
        let megabytes = match self.megabytes_max {
            0 => MEGABYTES_DEFAULT,
            value => value,
        };
        megabytes.saturating_mul(MEGABYTE)
    }
}

/// A log file with rotation.
#[derive(Debug)]
pub(super) struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    bytes_max: u64,
    file: File,
    bytes: u64,
    /// Whether the last rotation has failed.
    has_failed: bool,
    /// Thread that removes and compresses old files. At most one runs at a time. Files it misses
    /// are handled after the next rotation.
    cleanup_thread: Option<JoinHandle<()>>,
}

impl RotatingFile {
    /// Opens a file for appending, or creates it. Removes full files above the limits.
    pub fn open(path: &str, rotation: Rotation) -> io::Result<Self> {
        Self::with_size(PathBuf::from(path), rotation, rotation.bytes_max())
    }

    fn with_size(path: PathBuf, rotation: Rotation, bytes_max: u64) -> io::Result<Self> {
        let file = open_append(&path, FILE_MODE)?;
        let bytes = file.metadata()?.len();
        // Without compression, because after a SIGHUP the previous thread may still compress.
        let removal = Rotation {
            compress: false,
            ..rotation
        };
        let _ = clean_up(&path, removal);
        Ok(Self {
            path,
            rotation,
            bytes_max,
            file,
            bytes,
            has_failed: false,
            cleanup_thread: None,
        })
    }

    /// Opens the path again if the file was deleted, moved or replaced, and updates the size if it
    /// was truncated, as by logrotate's `copytruncate`.
    fn maybe_reopen(&mut self) -> io::Result<()> {
        let open = self.file.metadata()?;
        self.bytes = self.bytes.min(open.len());
        let is_open = |named: fs::Metadata| (named.dev(), named.ino()) == (open.dev(), open.ino());
        if !fs::metadata(&self.path).is_ok_and(is_open) {
            self.file = open_append(&self.path, open.permissions().mode())?;
            self.bytes = self.file.metadata()?.len();
        }
        Ok(())
    }

    /// Replaces the full file. Keeps a pipe or a device, whose reader would receive no more lines.
    fn rotate_file(&mut self) -> io::Result<()> {
        let open = self.file.metadata()?;
        // `/dev/stdout` is a link, and may lead to a regular file.
        if !open.is_file() || self.path.parent() == Some(Path::new("/dev")) {
            self.bytes = 0;
            return Ok(());
        }
        let (backup_path, mode) = (self.unused_backup_path(), open.permissions().mode());
        // A file or directory that was deleted is created again.
        match fs::rename(&self.path, backup_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        self.file = open_append(&self.path, mode)?;
        self.bytes = 0;
        self.clean_up();
        Ok(())
    }

    /// Returns an unused name for the full file. If two files are full within a millisecond, the
    /// time in the second name is increased.
    fn unused_backup_path(&self) -> PathBuf {
        let mut now = Utc::now();
        loop {
            let stamp = match self.rotation.local_time {
                true => now
                    .with_timezone(&Local)
                    .format(TIMESTAMP_FORMAT)
                    .to_string(),
                false => now.format(TIMESTAMP_FORMAT).to_string(),
            };
            let (stem, extension) = split_file_name(&self.path);
            let name = self
                .path
                .with_file_name(format!("{stem}-{stamp}{extension}"));
            // The rename reports a disk that has failed.
            let is_used = |path: &Path| path.try_exists().unwrap_or(false);
            if !is_used(&name) && !is_used(&compressed(&name)) {
                return name;
            }
            now += TimeDelta::milliseconds(1);
        }
    }

    fn clean_up(&mut self) {
        if self
            .cleanup_thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
        {
            return;
        }
        let (path, rotation) = (self.path.clone(), self.rotation);
        let thread = thread::Builder::new().name("log-tidy".to_owned());
        // After an error, the remaining files are handled after the next rotation.
        self.cleanup_thread = thread
            .spawn(move || {
                let _ = clean_up(&path, rotation);
            })
            .ok();
    }
}

impl Write for RotatingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // If the path cannot be opened, the previous file remains in use.
        let _ = self.maybe_reopen();
        let length = bytes.len() as u64;
        if self.bytes > 0 && self.bytes + length > self.bytes_max {
            // If the rotation fails, the line is appended to the current file, so that it is not
            // lost.
            let rotated = self.rotate_file();
            if let (Err(error), false) = (&rotated, self.has_failed) {
                let path = self.path.display();
                warn_on_stderr(&format!(
                    "cannot rotate log {path}: {error}; it grows until it can be renamed"
                ));
            }
            self.has_failed = rotated.is_err();
        }
        self.file.write_all(bytes)?;
        self.bytes += length;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn open_append(path: &Path, mode: u32) -> io::Result<File> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(mode)
        .open(path)
}

/// Splits a file name into the stem and the extension with its dot.
fn split_file_name(path: &Path) -> (String, String) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    match name.rfind('.') {
        Some(dot) => (name[..dot].to_owned(), name[dot..].to_owned()),
        None => (name.into_owned(), String::new()),
    }
}

fn compressed(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(COMPRESSED_SUFFIX);
    PathBuf::from(name)
}

/// A full file.
struct RotatedFile {
    path: PathBuf,
    at: NaiveDateTime,
    compressed: bool,
}

/// Removes full files above the limits of age and number, and compresses the others.
fn clean_up(path: &Path, rotation: Rotation) -> io::Result<()> {
    let mut old = rotated_files(path)?;
    old.sort_by_key(|file| std::cmp::Reverse(file.at));
    let now = match rotation.local_time {
        true => DateTime::<Local>::from(Utc::now()).naive_local(),
        false => Utc::now().naive_utc(),
    };
    let age_max =
        TimeDelta::from_std(Duration::from_hours(24) * rotation.days_max).unwrap_or(TimeDelta::MAX);
    // Files with later times, as after a wrong clock, must not displace the one that is just full.
    let later_count = old.partition_point(|file| (file.at - now).num_seconds() > 0);
    // The oldest files go first, because a compression may need their space.
    for (rank, file) in old.iter().enumerate().rev() {
        let too_many =
            rotation.files_max > 0 && rank.saturating_sub(later_count) >= rotation.files_max;
        let too_old = rotation.days_max > 0 && now.signed_duration_since(file.at) > age_max;
        let temporary = compressed(&file.path).with_extension("gz-unfinished");
        // An error affects only this file, which the next rotation handles again.
        if too_many || too_old {
            // A stop during the compression leaves a partial copy, which no limit counts.
            let _ = fs::remove_file(&temporary);
            let _ = fs::remove_file(&file.path);
        } else if rotation.compress && !file.compressed && compress(&file.path, &temporary).is_err()
        {
            // It may fill the disk. The log could then not grow to its next rotation.
            let _ = fs::remove_file(&temporary);
        }
    }
    Ok(())
}

/// Returns the full files of the log, compressed and uncompressed.
fn rotated_files(path: &Path) -> io::Result<Vec<RotatedFile>> {
    let (stem, extension) = split_file_name(path);
    let directory = match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        Some(_) | None => Path::new("."),
    };
    let mut old = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_compressed = name.ends_with(COMPRESSED_SUFFIX);
        let stamp = name
            .strip_suffix(COMPRESSED_SUFFIX)
            .unwrap_or(&name)
            .strip_suffix(&*extension)
            .and_then(|rest| rest.strip_prefix(&*stem))
            .and_then(|rest| rest.strip_prefix('-'))
            .filter(|stamp| stamp.len() == TIMESTAMP_CHARS);
        let at =
            stamp.and_then(|stamp| NaiveDateTime::parse_from_str(stamp, TIMESTAMP_FORMAT).ok());
        if let Some(at) = at {
            old.push(RotatedFile {
                at,
                compressed: is_compressed,
                path,
            });
        }
    }
    Ok(old)
}

/// Compresses a file. The compressed file is renamed to its final name when it is complete, and
/// then the original is removed.
fn compress(path: &Path, temporary: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode();
    let mut options = OpenOptions::new();
    let output = options
        .create(true)
        .write(true)
        .truncate(true)
        .mode(mode)
        .open(temporary)?;
    let mut encoder = GzEncoder::new(output, Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::rename(temporary, compressed(path))?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, io::Read};

    use flate2::read::GzDecoder;

    use super::*;

    const KEEP_ALL: Rotation = Rotation {
        megabytes_max: 0,
        days_max: 0,
        files_max: 0,
        local_time: false,
        compress: false,
    };

    fn names(directory: &Path) -> BTreeSet<String> {
        let entries = fs::read_dir(directory).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.collect()
    }

    fn written(directory: &Path, rotation: Rotation, lines: usize) -> RotatingFile {
        let path = directory.join("x.log");
        let mut file = RotatingFile::with_size(path, rotation, 100).unwrap();
        for line in 0..lines {
            writeln!(file, "{line:019}").unwrap();
            if let Some(cleanup_thread) = file.cleanup_thread.take() {
                cleanup_thread.join().unwrap();
            }
        }
        file
    }

    #[test]
    fn a_deleted_or_replaced_file_is_opened_at_the_next_write() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("x.log");
        let mut file = written(home.path(), KEEP_ALL, 1);
        fs::remove_dir_all(home.path()).unwrap();
        file.write_all(b"next\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"next\n");
        fs::rename(&path, home.path().join("moved")).unwrap();
        fs::write(&path, "").unwrap();
        file.write_all(b"last\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"last\n");
    }

    #[test]
    fn a_truncated_file_is_not_rotated_before_it_is_full() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("x.log");
        let mut file = written(home.path(), KEEP_ALL, 5);
        fs::write(&path, "").unwrap();
        file.write_all(&[b'\n'; 100]).unwrap();
        assert_eq!(Vec::from_iter(names(home.path())), ["x.log"]);
        file.write_all(b"next\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"next\n");
    }

    #[test]
    fn a_device_is_not_rotated() {
        let home = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/null", home.path().join("x.log")).unwrap();
        written(home.path(), KEEP_ALL, 20);
        assert_eq!(Vec::from_iter(names(home.path())), ["x.log"]);
    }

    /// Five lines of twenty bytes fill a file. Every line must be in exactly one file, in order.
    #[test]
    fn rotation_loses_and_splits_no_line() {
        let dir = tempfile::tempdir().unwrap();
        let first = written(dir.path(), KEEP_ALL, 7);
        assert_eq!(first.bytes, 40);
        drop(first);
        // A second run appends to the existing file.
        drop(written(dir.path(), KEEP_ALL, 5));
        let mut names: Vec<String> = names(dir.path()).into_iter().collect();
        assert_eq!(names.pop().as_deref(), Some("x.log"));
        assert_eq!(names.len(), 2);
        names.push("x.log".to_owned());
        let text: String = names
            .iter()
            .map(|name| fs::read_to_string(dir.path().join(name)).unwrap())
            .inspect(|text| assert!(text.len() <= 100))
            .collect();
        let expected: String = (0..7)
            .chain(0..5)
            .map(|line| format!("{line:019}\n"))
            .collect();
        assert_eq!(text, expected);
    }

    #[test]
    fn an_oversized_line_has_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = written(dir.path(), KEEP_ALL, 1);
        file.write_all(&[b'x'; 300]).unwrap();
        file.write_all(b"y\n").unwrap();
        drop(file);
        let mut sizes: Vec<u64> = names(dir.path())
            .iter()
            .map(|name| fs::metadata(dir.path().join(name)).unwrap().len())
            .collect();
        sizes.sort_unstable();
        assert_eq!(sizes, [2, 20, 300]);
    }

    #[test]
    fn rotated_files_are_limited_and_compressed() {
        let dir = tempfile::tempdir().unwrap();
        let stranger = dir.path().join("x-other.log");
        fs::write(&stranger, "not ours").unwrap();
        let rotation = Rotation {
            files_max: 2,
            compress: true,
            ..KEEP_ALL
        };
        drop(written(dir.path(), rotation, 26));
        let names = names(dir.path());
        let old: Vec<&String> = names
            .iter()
            .filter(|name| name.ends_with(".log.gz"))
            .collect();
        assert_eq!((names.len(), old.len()), (4, 2), "{names:?}");
        let mut text = String::new();
        let newest = File::open(dir.path().join(old[1])).unwrap();
        GzDecoder::new(newest).read_to_string(&mut text).unwrap();
        let expected: String = (20..25).map(|line| format!("{line:019}\n")).collect();
        assert_eq!(text, expected);
        assert!(stranger.exists());
    }

    /// Goal: a failed compression leaves no partial file, and does not keep older files.
    /// Method: the newest full file is a directory, which cannot be read.
    #[test]
    fn a_failed_compression_does_not_stop_the_removal() {
        let dir = tempfile::tempdir().unwrap();
        let newest = "x-2002-01-01T00-00-00.000.log";
        fs::create_dir(dir.path().join(newest)).unwrap();
        fs::write(dir.path().join("x-2001-01-01T00-00-00.000.log.gz"), "").unwrap();
        let rotation = Rotation {
            files_max: 1,
            compress: true,
            ..KEEP_ALL
        };
        clean_up(&dir.path().join("x.log"), rotation).unwrap();
        assert_eq!(names(dir.path()), BTreeSet::from([newest.to_owned()]));
    }

    #[test]
    fn an_interrupted_compression_is_removed_with_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let old = "x-2001-01-01T00-00-00.000.log";
        fs::write(dir.path().join(old), "").unwrap();
        fs::write(dir.path().join(format!("{old}.gz-unfinished")), "").unwrap();
        let rotation = Rotation {
            days_max: 1,
            ..KEEP_ALL
        };
        clean_up(&dir.path().join("x.log"), rotation).unwrap();
        assert_eq!(names(dir.path()), BTreeSet::new());
    }

    #[test]
    fn a_file_with_a_later_time_does_not_displace_the_newest_one() {
        let dir = tempfile::tempdir().unwrap();
        let later = dir.path().join("x-2200-01-01T00-00-00.000.log");
        fs::write(&later, "").unwrap();
        let rotation = Rotation {
            files_max: 1,
            ..KEEP_ALL
        };
        drop(written(dir.path(), rotation, 11));
        assert!(later.exists());
        assert_eq!(names(dir.path()).len(), 3);
    }

    #[test]
    fn outdated_log_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let ancient = dir.path().join("x-2001-02-03T04-05-06.007.log.gz");
        fs::write(&ancient, "").unwrap();
        let rotation = Rotation {
            days_max: 3,
            local_time: true,
            ..KEEP_ALL
        };
        let mut file = written(dir.path(), rotation, 5);
        assert!(!ancient.exists(), "at the start");
        fs::write(&ancient, "").unwrap();
        file.write_all(b"next\n").unwrap();
        file.cleanup_thread.take().unwrap().join().unwrap();
        assert!(!ancient.exists(), "at a rotation");
        assert_eq!(names(dir.path()).len(), 2);
    }
}
