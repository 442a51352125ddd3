//! Creates a store from an etcd snapshot file, or from a snapshot saved by an earlier version.
//!
//! Imports only data: keys with their history, leases, users and roles. State of the old cluster is
//! left out. Revisions are kept, so `HashKV` returns the same hash as in the source cluster.

use std::{collections::BTreeSet, fmt, ops::ControlFlow};

use bytes::Bytes;

use crate::{
    auth::normalized_role,
    backend::{Backend, Bucket, View, WriteBatch},
    bolt::{ReadError, Reader, Source},
    kernel::{ClusterId, Digest, DiskError, DiskErrorKind, EntryId},
    lease,
    membership::{self, Backup},
    mvcc,
};

/// Limits of one commit, in operations and in bytes.
const BATCH_OPERATIONS: usize = 20_000;
const BATCH_BYTES: usize = 16 << 20;
/// Highest revision that a restore may raise a store to. Leaves room for later writes.
const REVISION_MAX: i64 = i64::MAX / 2;

/// Error of an import.
#[derive(Debug)]
pub enum ImportError<E> {
    /// The file cannot be read.
    File(ReadError<E>),
    /// The store failed, or a record is invalid.
    Store(DiskError),
}

impl<E: fmt::Display> fmt::Display for ImportError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(error) => error.fmt(f),
            Self::Store(error) => error.fmt(f),
        }
    }
}

impl<E> From<DiskError> for ImportError<E> {
    fn from(error: DiskError) -> Self {
        Self::Store(error)
    }
}

impl<E> From<ReadError<E>> for ImportError<E> {
    fn from(error: ReadError<E>) -> Self {
        Self::File(error)
    }
}

/// Import into an empty store.
#[derive(Debug)]
pub struct Import<'b, B: Backend> {
    backend: &'b B,
    batch: WriteBatch,
    leases: BTreeSet<i64>,
    /// Digest of all imported records.
    digest: Digest,
    /// Newest revision, finished compaction and scheduled compaction. A compaction is -1 if there
    /// is none, because a client can compact revision 0.
    revision: i64,
    finished: i64,
    scheduled: i64,
    /// Highest revision below `revision` that has no record; 0 if there is none.
    absent: i64,
    /// Revision that this or an earlier restore has raised the store to; -1 if none did.
    raised: i64,
    /// Cluster that the file was saved from. Zero if the file does not name it.
    saved_from: ClusterId,
}

impl<'b, B: Backend> Import<'b, B> {
    /// Starts an import into an empty store.
    pub fn new(backend: &'b B) -> Self {
        Self {
            backend,
            batch: WriteBatch::default(),
            leases: BTreeSet::new(),
            digest: Digest::EMPTY,
            revision: 1,
            finished: -1,
            scheduled: -1,
            absent: 0,
            raised: -1,
            saved_from: ClusterId::ZERO,
        }
    }

    /// Imports all data of an etcd file.
    pub fn read<S: Source>(&mut self, reader: &mut Reader<S>) -> Result<(), ImportError<S::Error>> {
        reject_renamed_bucket(&reader.buckets()?)?;
        for bucket in [
            Bucket::Lease,
            Bucket::Key,
            Bucket::Meta,
            Bucket::Auth,
            Bucket::AuthUsers,
            Bucket::AuthRoles,
        ] {
            let mut failed = None;
            reader.visit(bucket.name().as_bytes(), &mut |key, value| match self
                .import_record(bucket, key, value)
            {
                Ok(()) => ControlFlow::Continue(()),
                Err(error) => {
                    failed = Some(error);
                    ControlFlow::Break(())
                }
            })?;
            if let Some(error) = failed {
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Returns the highest revision that has no record, unless a compaction has removed it.
    #[doc(hidden)]
    pub fn lost_revision(&self) -> Option<i64> {
        (self.absent > self.scheduled.max(self.finished).max(0)).then_some(self.absent)
    }

    /// Imports records of a snapshot stream between members.
    pub fn add(&mut self, records: &WriteBatch) -> Result<(), DiskError> {
        for (bucket, writes) in &records.writes {
            for (key, value) in writes.iter() {
                let value = value.clone().unwrap_or_default();
                match bucket {
                    Bucket::Lease => {
                        self.leases.extend(lease::id_of(key));
                        self.put(Bucket::Lease, key, value)?;
                    }
                    bucket => self.import_record(*bucket, key, &value)?,
                }
            }
        }
        Ok(())
    }

    /// Writes the last records and returns the input for the id of the restored cluster. `bump` is
    /// added to the revision, and all history before is scheduled for compaction, so that no client
    /// sees the revision go back.
    pub fn finish(mut self, bump: i64) -> Result<Backup, DiskError> {
        let revision = self.revision.max(self.scheduled).max(self.finished);
        let raised = revision.saturating_add(bump);
        // A cluster that was raised to the limit has written further revisions.
        let margin = if bump > 0 { 0 } else { REVISION_MAX / 2 };
        if raised > REVISION_MAX + margin {
            let message = format!("revision {raised} is too high; use a smaller revision bump");
            return Err(DiskError::new(DiskErrorKind::Corrupt, message));
        }
        if bump > 0 {
            (self.scheduled, self.raised) = (raised, raised);
        }
        for (name, at) in [
            (mvcc::RAISED_KEY, self.raised),
            (mvcc::FINISHED_KEY, self.finished),
            (mvcc::SCHEDULED_KEY, self.scheduled),
        ] {
            if at >= 0 {
                self.put(Bucket::Meta, name, mvcc::compaction_record(at))?;
            }
        }
        let backup = Backup {
            digest: self.digest.value(),
            saved_from: self.saved_from,
        };
        let digest = Bytes::copy_from_slice(&backup.digest.to_be_bytes());
        self.put(Bucket::Meta, Bucket::RESTORED_KEY, digest)?;
        self.commit()?;
        let mut view = View::new(self.backend.clone())?;
        let (store, attached) = mvcc::Store::load_with_leases(&view).map_err(with_remedy)?;
        // etcd keeps keys whose lease no longer exists. Here they are detached from it.
        for (key, _) in attached.iter().filter(|(_, id)| !self.leases.contains(id)) {
            store.forget_lease(&mut view, key)?;
        }
        if let Some(batch) = view.cut() {
            self.backend.commit(&batch)?;
        }
        Ok(backup)
    }

    fn import_record(&mut self, bucket: Bucket, key: &[u8], value: &[u8]) -> Result<(), DiskError> {
        match bucket {
            Bucket::Key => {
                let outline = mvcc::outline(key, value)?;
                if outline.revision > self.revision.saturating_add(1) {
                    self.absent = outline.revision - 1;
                }
                self.revision = self.revision.max(outline.revision);
                // etcd's record of a raised revision changes no key.
                if outline.key.is_none() {
                    self.scheduled = self.scheduled.max(outline.revision);
                    self.raised = self.raised.max(outline.revision);
                    return Ok(());
                }
            }
            Bucket::Lease => {
                // Without their lease, its keys would never expire.
                let Some((id, value)) = lease::from_etcd(key, value) else {
                    let detail = format!("lease record {key:02x?} cannot be read");
                    return Err(DiskError::new(DiskErrorKind::Corrupt, detail));
                };
                self.leases.insert(id);
                return self.put(bucket, key, value);
            }
            Bucket::Meta => {
                match key {
                    mvcc::FINISHED_KEY => self.finished = mvcc::compaction_of(value)?,
                    mvcc::SCHEDULED_KEY => {
                        self.scheduled = self.scheduled.max(mvcc::compaction_of(value)?);
                    }
                    mvcc::RAISED_KEY => self.raised = mvcc::compaction_of(value)?,
                    _ if key == Bucket::WRITERS_KEY => {
                        return self.put(bucket, key, Bytes::copy_from_slice(value));
                    }
                    _ if key == Bucket::SAVED_FROM_KEY => {
                        let id = value.try_into().map(u64::from_be_bytes);
                        self.saved_from = id.map_or(ClusterId::ZERO, ClusterId::new);
                    }
                    _ => {}
                }
                return Ok(());
            }
            Bucket::Auth if key.starts_with(b"auth") => {}
            Bucket::AuthUsers => {}
            Bucket::AuthRoles => {
                if let Some(role) = normalized_role(value) {
                    return self.put(bucket, key, role);
                }
            }
            Bucket::Cluster => {
                let id = membership::recorded_id(key, value);
                self.saved_from = id.unwrap_or(self.saved_from);
                return Ok(());
            }
            Bucket::Auth | Bucket::Alarm | Bucket::Members | Bucket::MembersRemoved => {
                return Ok(());
            }
        }
        self.put(bucket, key, Bytes::copy_from_slice(value))
    }

    fn put(&mut self, bucket: Bucket, key: &[u8], value: Bytes) -> Result<(), DiskError> {
        self.digest.number(u64::from(bucket.number()));
        self.digest.bytes(key);
        self.digest.bytes(&value);
        self.batch.put(bucket, Bytes::copy_from_slice(key), value);
        let is_full = self.batch.operations
            >= crate::bound!("restore batch_operations", BATCH_OPERATIONS)
            || self.batch.bytes >= BATCH_BYTES;
        if is_full { self.commit() } else { Ok(()) }
    }

    fn commit(&mut self) -> Result<(), DiskError> {
        let batch = std::mem::take(&mut self.batch);
        assert_eq!(
            batch.consistent,
            EntryId::ZERO,
            "an imported batch has no consistent index"
        );
        self.backend.commit(&batch).map(drop)
    }
}

/// Adds the remedy for contradicting records of a key. etcd serves the newest one, and derives the
/// version of the next one from the oldest that it loaded at its start.
fn with_remedy(error: DiskError) -> DiskError {
    if error.kind != DiskErrorKind::Corrupt {
        return error;
    }
    let detail = format!(
        "{}; if etcd serves these data, run `etcdctl compaction --physical` with its current \
         revision while no client writes, restart etcd, and try again",
        error.detail
    );
    DiskError::new(error.kind, detail)
}

/// Rejects a file that has an unknown bucket and lacks one of etcd's. A missing bucket counts as
/// empty, so a damaged name would drop all keys or disable authentication.
fn reject_renamed_bucket(names: &[Vec<u8>]) -> Result<(), DiskError> {
    let known = Bucket::ALL.map(|bucket| bucket.name().as_bytes().to_vec());
    let is_complete = known.iter().all(|name| names.contains(name));
    match names.iter().find(|name| !known.contains(name)) {
        Some(name) if !is_complete => {
            let name = name.escape_ascii();
            let detail = format!("the file is damaged: it has the unknown bucket \"{name}\"");
            Err(DiskError::new(DiskErrorKind::Corrupt, detail))
        }
        Some(_) | None => Ok(()),
    }
}
