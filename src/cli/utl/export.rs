//! `snapshot export`: saves the store of a stopped member in a format that etcd can restore.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufWriter, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use aws_lc_rs::digest::{self, SHA256};
use clap::Args;
use fated_core::{
    apply::export::{self, ClusterRecords},
    backend::{Backend, ReadSnapshot, stream::read_chunk},
    kernel::{DiskErrorKind, Fault},
};
use fated_objects::sync_name;
use fated_server::host::wal::segments;

use super::{
    file::{PartialFile, keep_better_snapshot, partial_path},
    offline::{MemberDirs, OfflineMember, lock_member},
};
use crate::progress;

const CHUNK_BYTES: usize = 1 << 20;

/// Saves the store of a stopped member in etcd's format.
#[derive(Args, Debug)]
pub struct Export {
    /// File to create.
    filename: PathBuf,
    #[command(flatten)]
    dirs: MemberDirs,
    /// Saves the store although its log is missing, or has entries that may be committed.
    #[arg(long)]
    allow_missing_writes: bool,
}

impl Export {
    /// Writes the file. On failure, an existing file remains unchanged.
    pub fn run(&self, lock_timeout: Duration) -> Result<(), String> {
        partial_path(&self.filename)?;
        let lock = lock_member(&self.dirs, lock_timeout)?;
        let member = OfflineMember::open_locked(&self.dirs, lock).map_err(|fault| {
            let may_be_damage = match &fault {
                Fault::Disk(error) if error.kind == DiskErrorKind::Io => true,
                // A log without segments is more likely elsewhere than lost.
                Fault::Log(_) => segments(&self.dirs.log()).is_ok_and(|ids| !ids.is_empty()),
                other => other.is_damage(),
            };
            match may_be_damage {
                true => format!("{fault}; `fatedutl salvage` saves the intact records"),
                false => fault.to_string(),
            }
        })?;
        let machine = member.state().map_err(|fault| fault.to_string())?;
        let revision = machine.store().revision();
        // A restored member has data before its first entry.
        if machine.applied_index().is_zero() && machine.members().next().is_none() {
            return Err(
                "this member has not received the data of its cluster; export another member"
                    .to_owned(),
            );
        }
        drop(machine);
        if !self.allow_missing_writes
            && let Some(reason) = member.missing_writes()?
        {
            return Err(format!(
                "the store may lack acknowledged writes: {reason}; start the member (with \
                 --force-new-cluster only if all others are lost) and use `fatedctl snapshot \
                 save`, or give --allow-missing-writes"
            ));
        }
        member.warn_of_missing_writes()?;
        let snapshot = member.store.snapshot().map_err(|error| error.to_string())?;
        save(&snapshot, &self.filename, revision)
    }
}

/// Saves a snapshot that has this revision. On failure, an existing file remains unchanged.
pub fn save<S: ReadSnapshot>(snapshot: &S, filename: &Path, revision: i64) -> Result<(), String> {
    let part = partial_path(filename)?;
    let partial = PartialFile::create(&part).map_err(|error| path_error(&part, &error))?;
    write_to(snapshot, (&partial.file, &part), None)?;
    let kept = keep_better_snapshot(filename, || Some(revision));
    kept.map_err(|error| path_error(filename, &error))?;
    fs::rename(&part, filename).map_err(|error| path_error(filename, &error))?;
    sync_name(filename).map_err(|error| path_error(directory_of(filename), &error))?;
    println!("Snapshot saved at {}", filename.display());
    eprintln!("it holds revision {revision}");
    Ok(())
}

/// Returns the directory that contains a file.
pub fn directory_of(file: &Path) -> &Path {
    let parent = file
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

fn path_error(path: &Path, error: &io::Error) -> String {
    format!("{}: {error}", path.display())
}

/// Writes a snapshot file, which ends with its checksum. With the records of a cluster, writes the
/// store of a member of etcd.
pub(super) fn write<S: ReadSnapshot>(
    snapshot: &S,
    path: &Path,
    cluster: Option<&ClusterRecords>,
) -> Result<(), String> {
    let mut options = OpenOptions::new();
    // The file contains all values, and the hashes of passwords.
    options.write(true).create(true).truncate(true).mode(0o600);
    let file = options
        .open(path)
        .map_err(|error| path_error(path, &error))?;
    write_to(snapshot, (&file, path), cluster)
}

fn write_to<S: ReadSnapshot>(
    snapshot: &S,
    (file, path): (&File, &Path),
    cluster: Option<&ClusterRecords>,
) -> Result<(), String> {
    let finish = |export: export::Export| export.finish_with(cluster.cloned().unwrap_or_default());
    let marks = read_chunk(snapshot, Some(&export::raised_cursor()), CHUNK_BYTES);
    let (marks, _) = marks.map_err(|error| error.to_string())?;
    let raised = export::raised_revision(&marks).map_err(|error| error.to_string())?;
    // The beginning of the file contains the position of its last page, so a first pass measures
    // it.
    let measuring = export::Export::measuring(raised).with_checkpoints(cluster.is_none());
    let (layout, _) = finish(export_records(snapshot, measuring, &mut |_| Ok(()))?);
    let error_text = |error: io::Error| path_error(path, &error);
    let mut file = BufWriter::new(file);
    let mut digest = digest::Context::new(&SHA256);
    let bar = progress::bytes("writing", Some(layout.bytes()));
    let mut sink = |ready: &[u8]| {
        if cluster.is_none() {
            digest.update(ready);
        }
        bar.inc(ready.len() as u64);
        file.write_all(ready).map_err(error_text)
    };
    let writing = export::Export::writing(layout, raised).with_checkpoints(cluster.is_none());
    let (_, rest) = finish(export_records(snapshot, writing, &mut sink)?);
    sink(&rest)?;
    bar.finish_and_clear();
    if cluster.is_none() {
        file.write_all(digest.finish().as_ref())
            .map_err(error_text)?;
    }
    let file = file
        .into_inner()
        .map_err(|error| error_text(error.into_error()))?;
    file.sync_all().map_err(error_text)
}

/// Passes all records to an export, and the finished parts of the file to `sink`.
fn export_records<S: ReadSnapshot>(
    snapshot: &S,
    mut export: export::Export,
    sink: &mut dyn FnMut(&[u8]) -> Result<(), String>,
) -> Result<export::Export, String> {
    let mut cursor = None;
    loop {
        let read = read_chunk(snapshot, cursor.as_ref(), CHUNK_BYTES);
        let (chunk, next) = read.map_err(|error| error.to_string())?;
        sink(&export.add(&chunk).map_err(|error| error.to_string())?)?;
        cursor = next;
        if cursor.is_none() {
            return Ok(export);
        }
    }
}
