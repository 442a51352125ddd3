//! `snapshot status`: prints hash, revision and size in the formats of `etcdutl`.

use std::{collections::BTreeSet, ops::ControlFlow, path::Path};

use fated_core::mvcc;
use fated_server::size_text;
use serde_json::json;

use super::{
    ReportFormat,
    file::{self, SnapshotFile},
};
use crate::table::table;

/// Summary of a snapshot.
pub struct SnapshotStatus {
    hash: u32,
    revision: i64,
    keys: usize,
    bytes: u64,
    /// Storage version. Empty if the snapshot has none.
    version: String,
}

/// Reads a complete snapshot. Rejects a damaged one.
pub fn read(path: &Path) -> Result<SnapshotStatus, String> {
    let error_text = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
    let SnapshotFile::Etcd(mut reader) = file::open_unchecked(path)? else {
        return Err(format!(
            "{} was saved by an earlier version of fated; restore it, and save it again",
            path.display()
        ));
    };
    let damage = reader.check().map_err(|error| error_text(&error))?;
    file::reject_damage(&damage)?;
    file::verify(path)?;
    let mut status = SnapshotStatus {
        hash: 0,
        revision: 0,
        keys: 0,
        bytes: reader.bytes(),
        version: String::new(),
    };
    // Keys that are not deleted.
    let mut live_keys = BTreeSet::new();
    let mut damaged = None;
    for bucket in reader.buckets().map_err(|error| error_text(&error))? {
        status.hash = crc32c::crc32c_append(status.hash, &bucket);
        let is_keys = bucket == b"key";
        let visited = reader.visit(&bucket, &mut |key, value| {
            status.hash = crc32c::crc32c_append(status.hash, key);
            status.hash = crc32c::crc32c_append(status.hash, value);
            if bucket == b"meta" && key == b"storageVersion" {
                status.version = String::from_utf8_lossy(value).into_owned();
            }
            if is_keys {
                match mvcc::outline(key, value) {
                    Ok(outline) => {
                        status.revision = outline.revision;
                        // The marker of a raised revision has an empty key, which etcd counts as a
                        // key.
                        match outline.is_deletion {
                            true => live_keys.remove(&outline.key),
                            false => live_keys.insert(outline.key),
                        };
                    }
                    Err(error) => {
                        damaged = Some(error);
                        return ControlFlow::Break(());
                    }
                }
            }
            ControlFlow::Continue(())
        });
        visited.map_err(|error| error_text(&error))?;
    }
    if let Some(error) = damaged {
        return Err(error_text(&error));
    }
    status.keys = live_keys.len();
    Ok(status)
}

/// Returns the revision of a snapshot without verifying it, or `None` if it cannot be read.
pub fn revision(path: &Path) -> Option<i64> {
    let SnapshotFile::Etcd(mut reader) = file::open_unchecked(path).ok()? else {
        return None;
    };
    let mut last = 0;
    let visited = reader.visit(b"key", &mut |key, value| {
        last = mvcc::outline(key, value).map_or(last, |outline| outline.revision);
        ControlFlow::Continue(())
    });
    visited.ok().map(|_| last)
}

impl SnapshotStatus {
    /// Returns the text to print.
    pub(super) fn text(&self, format: ReportFormat) -> String {
        let hash = format!("{:x}", self.hash);
        let (revision, keys) = (self.revision.to_string(), self.keys.to_string());
        let (size, version) = (size_text(self.bytes), &self.version);
        match format {
            ReportFormat::Simple => format!("{hash}, {revision}, {keys}, {size}, {version}\n"),
            ReportFormat::Json => {
                let object = json!({
                    "hash": self.hash,
                    "revision": self.revision,
                    "totalKey": self.keys,
                    "totalSize": self.bytes,
                    "version": version,
                });
                format!("{object}\n")
            }
            ReportFormat::Fields => format!(
                "\"Hash\" : {}\n\"Revision\" : {revision}\n\"Keys\" : {keys}\n\"Size\" : {}\n\
                 \"Version\" : {version}\n",
                self.hash, self.bytes
            ),
            ReportFormat::Table => table(
                &["hash", "revision", "total keys", "total size", "version"],
                &[vec![hash, revision, keys, size, version.clone()]],
            ),
        }
    }
}
