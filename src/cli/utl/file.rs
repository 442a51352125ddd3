//! Snapshot files: detects their format and verifies their integrity.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use aws_lc_rs::digest::{self, Digest, SHA256};
use fated_core::{
    backend::stream::MAGIC,
    bolt::{Damage, ReadError, Reader, Source},
    wal::parse_segment_name,
};
use fated_lmdb::if_present;
use fated_objects::sync_name;
use indicatif::ProgressBar;

use super::{export::directory_of, status};
use crate::{go::file_error, progress};

const DIGEST_BYTES: u64 = 32;
/// Length unit of saved data in bytes. A remainder shows that a checksum follows.
const UNIT_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 1 << 20;
/// Beginnings of the names of folders with a store: the current one, and received snapshots.
const STORE_PREFIXES: [&str; 3] = ["store-", "stage-", "sealed-"];
/// Files in the folder `member` that decide how a member starts.
const STATE_FILES: [&str; 6] = [
    "identity.json",
    "log-location",
    "DAMAGED",
    "FORCED",
    "OUTDATED",
    "REMOVED",
];

/// An opened snapshot file.
pub enum SnapshotFile {
    /// A snapshot in etcd's format.
    Etcd(Reader<FileSource>),
    /// The stream format that members of fated exchange and that earlier versions saved, with its
    /// length in bytes.
    Stream(File, u64),
}

/// Reads a file at given offsets.
#[derive(Debug)]
pub struct FileSource {
    file: File,
    bar: ProgressBar,
}

impl Drop for FileSource {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

impl Source for FileSource {
    type Error = io::Error;

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.bar.inc(buffer.len() as u64);
        self.file.read_exact_at(buffer, offset)
    }
}

/// Opens a snapshot. With `requires_checksum`, the file must end with a valid checksum. A file that
/// was copied from a data directory has none.
pub fn open(path: &Path, requires_checksum: bool) -> Result<SnapshotFile, String> {
    let error_text = |error: io::Error| file_error("open", path, &error);
    let file = File::open(path).map_err(error_text)?;
    let length = file.metadata().map_err(error_text)?.len();
    if requires_checksum && !has_checksum(length) {
        return Err(format!(
            "snapshot missing hash but --skip-hash-check=false: {} is truncated, or was copied \
             from a data directory; in the second case give --skip-hash-check",
            path.display()
        ));
    }
    if requires_checksum {
        verify(path)?;
    }
    let snapshot = open_unchecked(path)?;
    match snapshot {
        SnapshotFile::Etcd(mut reader) => {
            // A damaged page would hide records.
            let damage = reader.check_buckets().map_err(error_text)?;
            reject_damage(&damage)?;
            Ok(SnapshotFile::Etcd(reader))
        }
        SnapshotFile::Stream(..) => Ok(snapshot),
    }
}

/// Returns true if a file of this length ends with a checksum, as each saved snapshot does.
pub fn has_checksum(length: u64) -> bool {
    length % UNIT_BYTES == DIGEST_BYTES
}

/// Returns the name under which a snapshot is written before its rename to `path`. Rejects pipes
/// and devices: the rename would replace them, and their reader would receive nothing. Also
/// rejects the files of a member.
pub fn partial_path(path: &Path) -> Result<PathBuf, String> {
    let is_special = path
        .metadata()
        .is_ok_and(|found| !found.is_file() && !found.is_dir());
    // `/dev/stdout` is a link, and may lead to a regular file.
    if is_special || path == Path::new("-") || path.parent() == Some(Path::new("/dev")) {
        return Err(format!(
            "cannot write a snapshot to {}: pipes and devices are not supported; give the path of \
             a regular file",
            path.display()
        ));
    }
    if is_member_file(path) {
        return Err(format!(
            "cannot write a snapshot to {}: the path belongs to the store or the log of a member; \
             give a file outside of the data directory",
            path.display()
        ));
    }
    let mut partial = path.as_os_str().to_owned();
    partial.push(".part");
    Ok(partial.into())
}

/// Returns true for a segment of a log, for the state files of a member, and for any path in the
/// folder of a store. A member deletes that folder with all its files when it replaces the store.
fn is_member_file(path: &Path) -> bool {
    let name = |path: &Path| Some(path.file_name()?.to_str()?.to_owned());
    let is_store = |dir: &Path| {
        name(dir).is_some_and(|name| STORE_PREFIXES.iter().any(|it| name.starts_with(it)))
            && dir.join("data.mdb").try_exists().unwrap_or(true)
    };
    let parent = directory_of(path).canonicalize();
    let is_state = |name: &str| {
        STATE_FILES.contains(&name) && parent.as_ref().is_ok_and(|it| it.ends_with("member"))
    };
    name(path).is_some_and(|name| parse_segment_name(&name).is_some() || is_state(&name))
        || parent.is_ok_and(|parent| parent.ancestors().any(is_store))
}

/// A locked temporary file, which is removed on drop unless it was renamed. The lock keeps two
/// commands from writing into one snapshot.
pub(crate) struct PartialFile {
    path: PathBuf,
    pub file: File,
}

impl PartialFile {
    /// Creates or empties the file, unless another process writes it.
    pub fn create(path: &Path) -> io::Result<Self> {
        // A snapshot contains all values, and the hashes of passwords.
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).mode(0o600).open(path)?;
        // The other process may have renamed its complete file before it released the lock.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) || !has_path(&file, path) {
            return Err(io::Error::other("another process writes this file"));
        }
        file.set_len(0)?;
        let path = path.to_owned();
        Ok(Self { path, file })
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if has_path(&self.file, &self.path) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn has_path(file: &File, path: &Path) -> bool {
    let id = |found: fs::Metadata| (found.dev(), found.ino());
    (file.metadata().map(id)).is_ok_and(|own| path.metadata().map(id).ok() == Some(own))
}

/// Renames the snapshot at `path` to `PATH.kept-N` if it is unreadable or its replacement has a
/// lower revision, because it may be the last good copy. `revision` returns `None` if the
/// replacement may lack records.
pub(crate) fn keep_better_snapshot(
    path: &Path,
    revision: impl FnOnce() -> Option<i64>,
) -> io::Result<()> {
    // An error of the disk may pass.
    let reason = match status::revision(path).or_else(|| status::revision(path)) {
        Some(before) if revision().is_some_and(|now| now >= before) => return Ok(()),
        Some(before) => format!(
            "the new snapshot has a lower revision or lacks records; the previous one, with \
             revision {before},"
        ),
        None => match if_present(path, File::open(path)) {
            Ok(Some(file)) if may_be_snapshot(&file) => {
                "the previous one is damaged or has an earlier format, and".to_owned()
            }
            // A job may have compressed or encrypted the file.
            Ok(_) => return Ok(()),
            Err(error) => format!("the previous file cannot be opened ({error}), and"),
        },
    };
    for number in 1_u64.. {
        let mut kept = path.as_os_str().to_owned();
        kept.push(format!(".kept-{number}"));
        let kept = PathBuf::from(kept);
        if !kept.try_exists()? {
            fs::rename(path, &kept)?;
            eprintln!(
                "Warning: {reason} remains as {} until you delete it",
                kept.display()
            );
            break;
        }
    }
    sync_name(path)
}

/// Returns false if a file is readable and starts like neither format of snapshots.
fn may_be_snapshot(file: &File) -> bool {
    let (Ok(metadata), Ok(file)) = (file.metadata(), file.try_clone()) else {
        return true;
    };
    let is_stream = is_stream(&file);
    let bar = ProgressBar::hidden();
    let reader = Reader::open(FileSource { file, bar }, metadata.len());
    metadata.is_file() && (is_stream || !matches!(reader, Err(ReadError::NoDatabase)))
}

fn is_stream(file: &File) -> bool {
    let mut magic = [0; MAGIC.len()];
    file.read_exact_at(&mut magic, 0).is_ok() && magic == MAGIC
}

/// Rejects a damaged file with etcd's error text.
pub fn reject_damage(damage: &Damage) -> Result<(), String> {
    match damage.count {
        0 => Ok(()),
        count => Err(format!(
            "snapshot file integrity check failed. {count} errors found.\n{}",
            damage.texts.join("\n")
        )),
    }
}

/// Opens a snapshot without checking for damage.
pub fn open_unchecked(path: &Path) -> Result<SnapshotFile, String> {
    let error_text = |error: io::Error| file_error("open", path, &error);
    let file = File::open(path).map_err(error_text)?;
    let length = file.metadata().map_err(error_text)?.len();
    let bytes = match length % UNIT_BYTES {
        DIGEST_BYTES => length - DIGEST_BYTES,
        _ => length,
    };
    if is_stream(&file) {
        return Ok(SnapshotFile::Stream(file, bytes));
    }
    // The file is read twice: to find damage, and for its records.
    let bar = progress::bytes("reading", Some(2 * bytes));
    let reader = Reader::open(FileSource { file, bar }, bytes);
    let reader = reader.map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(SnapshotFile::Etcd(reader))
}

/// Compares a file with the checksum at its end. Accepts a file without a checksum, which ends with
/// a complete page because it was copied from a data directory.
pub fn verify(path: &Path) -> Result<(), String> {
    let error_text = |error: io::Error| file_error("open", path, &error);
    let mut file = File::open(path).map_err(error_text)?;
    let length = file.metadata().map_err(error_text)?.len();
    match length % UNIT_BYTES {
        0 => return Ok(()),
        DIGEST_BYTES => {}
        rest => {
            return Err(format!(
                "{} is truncated: {rest} bytes at its end are neither a page nor a \
                 checksum; save it again",
                path.display()
            ));
        }
    }
    let (expected, found) = digests(&mut file, length - DIGEST_BYTES).map_err(error_text)?;
    compare_digests(path, &expected, found.as_ref())
}

/// Rejects the file at `path` if its stored checksum differs from the computed one.
pub(crate) fn compare_digests(path: &Path, expected: &[u8], found: &[u8]) -> Result<(), String> {
    if expected == found {
        return Ok(());
    }
    let list = |digest: &[u8]| Vec::from_iter(digest.iter().map(u8::to_string)).join(" ");
    Err(format!(
        "expected sha256 [{}], got [{}]: {} is damaged; save it again",
        list(expected),
        list(found),
        path.display()
    ))
}

/// Returns the checksum at the end of a file and the computed checksum of the bytes before it.
fn digests(file: &mut File, bytes: u64) -> io::Result<([u8; DIGEST_BYTES as usize], Digest)> {
    let bar = progress::bytes("checking", Some(bytes));
    let mut digest = digest::Context::new(&SHA256);
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut rest = file.take(bytes);
    loop {
        match rest.read(&mut chunk)? {
            0 => break,
            read => digest.update(&chunk[..read]),
        }
        bar.inc(CHUNK_BYTES as u64);
    }
    bar.finish_and_clear();
    let mut expected = [0; DIGEST_BYTES as usize];
    file.read_exact_at(&mut expected, bytes)?;
    Ok((expected, digest.finish()))
}
