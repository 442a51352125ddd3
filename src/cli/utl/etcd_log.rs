//! Detects writes that are in etcd's log but not in its store, the file `member/snap/db`.
//!
//! etcd acknowledges a write once it is in the log, and commits its store later. After a crash, the
//! store therefore lacks the entries after its consistent index. This module only counts them.
//!
//! ```text
//! segment  SEQUENCE-FIRST_INDEX.wal, both in 16 hexadecimal digits: frames, then zeros
//! frame    length u64 (little-endian) | record | padding to a multiple of 8 bytes
//! record   protobuf: type, CRC-32C of the data of all records so far, data
//! ```
//!
//! The highest byte of the length describes the padding. Invariant: a store counts as complete only
//! if the log is intact and reaches the consistent index.

use std::{
    collections::BTreeSet,
    fs::{self, File, TryLockError},
    io,
    ops::ControlFlow,
    path::{Path, PathBuf},
};

use bytes::{Buf, Bytes};
use clap::Args;
use fated_core::bolt::Reader;
use fated_server::startup::data_dir::etcd_segment_start;
use prost::{
    Message,
    encoding::{DecodeContext, decode_key, skip_field},
};

use super::file::{self, FileSource, SnapshotFile};

/// Types of records.
const ENTRY_TYPE: i64 = 2;
const CRC_TYPE: i64 = 4;
const SNAPSHOT_TYPE: i64 = 5;
/// Field with the method of a request to the v2 store, which no snapshot contains.
const V2_METHOD_FIELD: u32 = 2;
/// Fields of a request that change no key, lease, user or role: its id and header, reads, logins,
/// alarms, lease checkpoints, and versions and attributes of members.
const READ_ONLY_FIELDS: [u32; 15] = [
    1, 3, 10, 11, 100, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302, 9900,
];

/// Flags of the commands that accept the store of etcd in place of a snapshot.
#[derive(Args, Debug)]
pub struct EtcdLogFlags {
    /// The --wal-dir of etcd, if the file is its member/snap/db and the log is not beside it.
    #[arg(long, value_name = "DIR")]
    etcd_wal_dir: Option<PathBuf>,
    /// Accepts etcd's member/snap/db although its log has later writes, which are left out.
    #[arg(long)]
    allow_missing_writes: bool,
}

/// Purpose for which a file is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileUse {
    /// The data of a new cluster come from the file.
    Restore,
    /// The command only describes the file.
    Inspect,
}

/// Reason why a store may lack acknowledged writes.
enum Incompleteness {
    /// The file was copied, and its log was not.
    Copied,
    /// The file is in etcd's data directory, and its log is elsewhere.
    LogElsewhere,
    /// The log or a lock shows the given cause.
    Detected(String),
}

impl EtcdLogFlags {
    /// Rejects a store of etcd that lacks writes of its log. Warns if there is no log to compare.
    pub fn check(&self, path: &Path, purpose: FileUse) -> Result<(), String> {
        let Some(found) = self.find_incompleteness(path)? else {
            return Ok(());
        };
        let no_log = "it is no saved snapshot, and etcd's log is not beside it (--etcd-wal-dir \
                      names the log)";
        let (cause, is_error) = match &found {
            Incompleteness::Copied => (no_log, false),
            Incompleteness::LogElsewhere => (no_log, purpose == FileUse::Restore),
            Incompleteness::Detected(cause) => (cause.as_str(), true),
        };
        let text = format!("{} may lack acknowledged writes: {cause}", path.display());
        if is_error && !self.allow_missing_writes {
            return Err(format!(
                "{text}; save a snapshot from the running etcd with `fatedctl snapshot save`, or \
                 start etcd and stop it with SIGTERM, or give --allow-missing-writes to lose them"
            ));
        }
        eprintln!("Warning: {text}");
        Ok(())
    }

    fn find_incompleteness(&self, path: &Path) -> Result<Option<Incompleteness>, String> {
        let SnapshotFile::Etcd(mut reader) = file::open_unchecked(path)? else {
            return Ok(None);
        };
        let error_text = |error: io::Error| format!("{}: {error}", path.display());
        let store = File::open(path).map_err(error_text)?;
        if file::has_checksum(store.metadata().map_err(error_text)?.len()) {
            return Ok(None);
        }
        // etcd locks its store while it runs.
        if matches!(store.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            let cause = "etcd still runs, and the latest writes are only in its log";
            return Ok(Some(Incompleteness::Detected(cause.to_owned())));
        }
        let resolved = path.canonicalize().map_err(error_text)?;
        let folder = resolved.parent().unwrap_or(&resolved);
        let Some(log_dir) = self.etcd_wal_dir.clone().or_else(|| find_log(folder)) else {
            return Ok(Some(match folder.ends_with("member/snap") {
                true => Incompleteness::LogElsewhere,
                false => Incompleteness::Copied,
            }));
        };
        let applied = consistent_index(&mut reader)?;
        let log = log_dir.display();
        let cause = match LogTail::read(&log_dir, applied) {
            Err(error) => format!("etcd's log in {log} cannot be read ({error})"),
            Ok(tail) if tail.snapshot_index > applied => {
                format!("etcd's log in {log} records a later snapshot from another member")
            }
            Ok(tail) if !tail.writes.is_empty() => format!(
                "etcd's log in {log} has later writes ({}), as after a crash",
                tail.writes.len()
            ),
            Ok(tail) if tail.last_index.max(tail.snapshot_index) < applied => {
                format!("the log in {log} is older than the file, or is not its log")
            }
            Ok(_) => return Ok(None),
        };
        Ok(Some(Incompleteness::Detected(cause)))
    }
}

/// Returns the directory of the log near the folder of a store. A directory that cannot be listed
/// counts as the log.
fn find_log(folder: &Path) -> Option<PathBuf> {
    let beside = folder.with_file_name("wal");
    let mut candidates = [beside, folder.join("wal"), folder.to_owned()].into_iter();
    candidates.find(|dir| segments(dir).map_or(dir.is_dir(), |found| !found.is_empty()))
}

/// Returns the segments of a log in their order, each with the index of its first entry.
fn segments(dir: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let start = etcd_segment_start(&entry.file_name().to_string_lossy());
        found.extend(start.map(|start| (entry.path(), start)));
    }
    found.sort_unstable();
    Ok(found)
}

/// Returns the index of the last entry that a store contains.
fn consistent_index(reader: &mut Reader<FileSource>) -> Result<u64, String> {
    let mut index = 0;
    let visited = reader.visit(b"meta", &mut |key, value| {
        if key == b"consistent_index" {
            index = value.try_into().map_or(0, u64::from_be_bytes);
        }
        ControlFlow::Continue(())
    });
    visited.map_err(|error| error.to_string())?;
    Ok(index)
}

#[derive(Message)]
struct LogRecord {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct LogEntry {
    /// Zero for a request, otherwise a change of the members.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    request: Bytes,
}

#[derive(Message)]
struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// The part of a log that follows the consistent index of a store.
#[derive(Default)]
struct LogTail {
    /// Indexes of the entries that write. All of them count, because the commit index in the log
    /// may be older than the last acknowledgment.
    writes: BTreeSet<u64>,
    last_index: u64,
    snapshot_index: u64,
    crc: u32,
}

impl LogTail {
    fn read(dir: &Path, applied: u64) -> io::Result<Self> {
        let segments = segments(dir)?;
        let first = segments.iter().rposition(|(_, start)| *start <= applied);
        let first = first.ok_or_else(|| io::Error::other("no segment has the store's entries"))?;
        let mut tail = Self::default();
        for (path, _) in &segments[first..] {
            let added = tail.add_segment(fs::read(path)?.into(), applied);
            added.ok_or_else(|| {
                io::Error::other(format!("{} has a torn or damaged record", path.display()))
            })?;
        }
        Ok(tail)
    }

    /// Returns `None` if the segment is damaged.
    fn add_segment(&mut self, mut rest: Bytes, applied: u64) -> Option<()> {
        while !rest.is_empty() {
            let length = usize::try_from(rest.try_get_u64_le().ok()? << 8 >> 8).ok()?;
            if length == 0 {
                return rest.iter().all(|byte| *byte == 0).then_some(());
            }
            let padded = Some(length.next_multiple_of(8)).filter(|bytes| *bytes <= rest.len())?;
            let record = LogRecord::decode(rest.split_to(padded).slice(..length)).ok()?;
            self.add_record(record, applied)?;
        }
        Some(())
    }

    fn add_record(&mut self, record: LogRecord, applied: u64) -> Option<()> {
        if record.kind != CRC_TYPE && crc32c::crc32c_append(self.crc, &record.data) != record.crc {
            return None;
        }
        self.crc = record.crc;
        match record.kind {
            ENTRY_TYPE => {
                let entry = LogEntry::decode(record.data).ok()?;
                // An entry replaces those from its index on, which a former leader has appended.
                self.writes.split_off(&entry.index);
                self.last_index = entry.index;
                if entry.index > applied && entry.kind == 0 && is_write(entry.request)? {
                    self.writes.insert(entry.index);
                }
            }
            SNAPSHOT_TYPE => {
                let index = SnapshotRecord::decode(record.data).ok()?.index;
                self.snapshot_index = self.snapshot_index.max(index);
            }
            _ => {}
        }
        Some(())
    }
}

/// Returns true if a request may change the store. Unknown requests count as writes.
fn is_write(mut request: Bytes) -> Option<bool> {
    while !request.is_empty() {
        let (field, wire_type) = decode_key(&mut request).ok()?;
        if !READ_ONLY_FIELDS.contains(&field) {
            return Some(field != V2_METHOD_FIELD);
        }
        skip_field(wire_type, field, &mut request, DecodeContext::default()).ok()?;
    }
    Some(false)
}
