//! Uploads the records of a pinned state in parts: all for a snapshot, or those after the start of
//! a segment.
//!
//! Invariant: each table is read to its end before the parts are referred to. The backend compares
//! the digest of a table there, so a backup contains no state that has lost a record.

use std::{mem, ops::ControlFlow, time::Duration};

use fated_core::{
    backend::{Bucket, ReadSnapshot},
    mvcc::FINISHED_KEY,
};

use super::Uploader;
use crate::{
    BackupError, BackupHost, BackupRole, ObjectStore, PinnedState,
    change::{self, META_KEYS, TABLES},
    file::{FileHeader, FileKind},
    layout,
};

/// An upload in progress.
struct PartWriter<'u, H: BackupHost, S> {
    uploader: &'u Uploader<H, S>,
    state: H::State,
    /// Header of the file that will refer to the parts, with their number so far.
    header: FileHeader,
    /// Changes that are in no part yet.
    body: Vec<u8>,
    pause: Duration,
}

impl<H: BackupHost, S: ObjectStore> Uploader<H, S> {
    /// Uploads the parts for `header`, with a pause after each, and returns the complete header.
    /// The time of its end stays as given.
    pub(super) async fn upload_parts(
        &self,
        mut header: FileHeader,
        pinned: PinnedState<H::State>,
        pause: Duration,
    ) -> Result<FileHeader, BackupError> {
        (header.upload, header.parts) = (self.host.random(), 0);
        (header.end.index, header.end.state_hash) = (pinned.index, pinned.state_hash);
        (header.end.revision, header.end.record) = (header.start.revision, header.start.record);
        let mut writer = PartWriter {
            uploader: self,
            state: pinned.state,
            header,
            body: Vec::new(),
            pause,
        };
        let written = self.run_pinned(writer.write_all()).await;
        let header = writer.header;
        drop(writer);
        if written.is_err() && header.parts > 0 {
            // Repeated attempts must not fill the target. Retention deletes what remains.
            let names = (0..=header.parts).map(|number| layout::part(&header, number));
            let _ = self.store.delete(&names.collect::<Vec<_>>()).await;
        }
        written.map(|()| header)
    }
}

impl<H: BackupHost, S: ObjectStore> PartWriter<'_, H, S> {
    async fn write_all(&mut self) -> Result<(), BackupError> {
        let mut meta_keys = META_KEYS.to_vec();
        if self.header.kind == FileKind::Snapshot {
            self.write_table(Bucket::Key, Vec::new()).await?;
            // In a segment it would claim the removal of records that earlier files hold.
            meta_keys.push(FINISHED_KEY);
        } else {
            // A restore that ends between the records needs the leases that they are attached to.
            self.write_table(Bucket::Lease, Vec::new()).await?;
            let from = change::first_key_of(self.header.start.revision + 1);
            self.write_table(Bucket::Key, from.to_vec()).await?;
        }
        for bucket in TABLES {
            change::encode_clear(&mut self.body, bucket);
            self.write_table(bucket, Vec::new()).await?;
        }
        for key in meta_keys {
            if let Some(value) = self.state.find(Bucket::Meta, key)? {
                change::encode_write(&mut self.body, Bucket::Meta, key, Some(value));
            }
        }
        let end = &mut self.header.end;
        end.revision = (end.revision.max(1)).max(change::compact_revision(&self.state)?);
        self.flush().await
    }

    /// Writes the records of a bucket from a key on.
    async fn write_table(&mut self, bucket: Bucket, mut from: Vec<u8>) -> Result<(), BackupError> {
        let bytes_max = self.uploader.settings.file_bytes;
        loop {
            let (body, mut is_full) = (&mut self.body, false);
            let (mut last_key, mut last_value) = (Vec::new(), None);
            self.state.range(bucket, &from, None, &mut |key, value| {
                is_full = body.len() >= bytes_max;
                if is_full {
                    return ControlFlow::Break(());
                }
                if change::is_saved(bucket, key, Some(value)) {
                    change::encode_write(body, bucket, key, Some(value));
                }
                key.clone_into(&mut last_key);
                last_value = Some(value);
                ControlFlow::Continue(())
            })?;
            if let Some(value) = last_value {
                if bucket == Bucket::Key {
                    self.header.end.revision = change::revision_of(&last_key)?;
                    self.header.end.record = change::record_checksum(value);
                }
                from = last_key;
                from.push(0);
            }
            if !is_full {
                return Ok(());
            }
            self.flush().await?;
            self.uploader.host.sleep(self.pause).await;
        }
    }

    async fn flush(&mut self) -> Result<(), BackupError> {
        if self.uploader.host.role().await == BackupRole::Unfit {
            let reason = "the state of this member may be wrong";
            return Err(BackupError::Local(reason.to_owned()));
        }
        let part = FileHeader {
            kind: FileKind::Part,
            ..self.header
        };
        let (name, body) = (layout::name_of(&part), mem::take(&mut self.body));
        self.uploader.publish(&name, &part, &body).await?;
        self.header.parts += 1;
        Ok(())
    }
}
