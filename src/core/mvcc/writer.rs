//! Writer of a revision, if the cluster records it.
//!
//! The writer precedes each record of the revision as field 15 of the stored `KeyValue`. etcd's
//! `KeyValue` has no such field, so decoders skip it. The writer is stored with its record: it is
//! part of snapshots and removed by compactions. Clients and `HashKV` get the record without it.

use std::ops::ControlFlow;

use bytes::Bytes;
use fated_proto::{
    fated::audit::{Change, RevisionResponse, Writer},
    mvccpb::event::EventType,
};
use prost::encoding::{WireType, decode_varint, message};

use super::{
    counts::check_count,
    read::ReadError,
    record,
    revision::{RecordKey, Revision, corrupt},
    store::Store,
};
use crate::{
    backend::{Backend, Bucket, View},
    bound,
    kernel::DiskError,
};

const FIELD: u32 = 15;
/// First byte of a record with a writer.
const TAG: u8 = (FIELD as u8) << 3 | WireType::LengthDelimited as u8;
/// Size of a change in a response without its key, in bytes.
const CHANGE_BYTES: usize = 16;

/// Returns the record without its writer, as stored by etcd.
#[inline]
pub fn strip_writer(stored: &[u8]) -> &[u8] {
    match stored {
        [TAG, behind @ ..] => split(behind).map_or(stored, |(_, record)| record),
        _ => stored,
    }
}

/// Splits the bytes after the tag into writer and record. Returns `None` if they are damaged.
fn split(mut behind: &[u8]) -> Option<(&[u8], &[u8])> {
    let len = decode_varint(&mut behind).ok()?;
    behind.split_at_checked(usize::try_from(len).ok()?)
}

fn decode_writer(stored: &[u8]) -> Result<Option<Writer>, DiskError> {
    let [TAG, behind @ ..] = stored else {
        return Ok(None);
    };
    let writer = split(behind).and_then(|(writer, _)| prost::Message::decode(writer).ok());
    let damaged = || corrupt("cannot decode the writer of a record".to_owned());
    writer.map(Some).ok_or_else(damaged)
}

impl Store {
    /// Sets the writer of the following changes. `None` if writers are not recorded.
    pub fn written_by(&mut self, writer: Option<&Writer>) {
        match writer {
            Some(writer) => {
                let mut front = Vec::new();
                message::encode(FIELD, writer, &mut front);
                self.writer = front.into();
            }
            None if self.writer.is_empty() => {}
            None => self.writer = Bytes::new(),
        }
    }

    /// Returns true if any revision has a recorded writer.
    pub fn has_writers(&self) -> bool {
        self.has_writers
    }

    /// Returns the writer of a revision and the keys it changed. Zero or less selects the current
    /// revision. For a compacted revision, only the changes that compaction keeps are returned.
    pub fn written<B: Backend>(
        &self,
        view: &View<B>,
        revision: i64,
    ) -> Result<RevisionResponse, ReadError> {
        if revision > self.revision {
            return Err(ReadError::FutureRevision);
        }
        let at = if revision <= 0 {
            self.revision
        } else {
            revision
        };
        let mut found = RevisionResponse {
            revision: at,
            ..RevisionResponse::default()
        };
        let bytes_max = bound!(limits::REVISION_BYTES_MAX);
        let (mut records, mut bytes, mut failed) = (0, 0, None);
        let (first, end) = (Revision::floor(at), Revision::floor(at + 1));
        let range = (first.as_slice(), Some(end.as_slice()));
        view.range(Bucket::Key, range.0, range.1, &mut |key, value| {
            if bytes >= bytes_max {
                found.more = true;
                return ControlFlow::Break(());
            }
            records += 1;
            match self.add_change(&mut found, key, value) {
                Ok(key_bytes) => bytes += key_bytes + CHANGE_BYTES,
                Err(error) => {
                    failed = Some(error);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        })?;
        if let Some(error) = failed {
            return Err(error.into());
        }
        if at >= self.compacted && !found.more {
            check_count(at..at + 1, self.counts.within(at..at + 1), records)?;
        }
        let is_removed = found.changes.is_empty() && !found.more;
        match is_removed && at < self.compacted {
            true => Err(ReadError::Compacted),
            false => Ok(found),
        }
    }

    /// Adds a record to the response unless compaction removes it. Returns the length of its key.
    fn add_change(
        &self,
        found: &mut RevisionResponse,
        stored_key: &[u8],
        stored: &[u8],
    ) -> Result<usize, DiskError> {
        let RecordKey {
            revision,
            tombstone,
        } = RecordKey::decode(stored_key)?;
        let key = record::header(stored)?.key;
        let is_state = || {
            let state = self.index.at(key, self.compacted);
            !tombstone && state.is_some_and(|meta| meta.revision() == revision)
        };
        // Records that a compaction will remove are skipped, whatever its progress.
        if revision.main >= self.compacted || is_state() {
            if found.changes.is_empty() {
                found.writer = decode_writer(stored)?;
            }
            let kind = match tombstone {
                true => EventType::Delete,
                false => EventType::Put,
            };
            found.changes.push(Change {
                r#type: kind.into(),
                key: Bytes::copy_from_slice(key),
            });
        }
        Ok(key.len())
    }
}
