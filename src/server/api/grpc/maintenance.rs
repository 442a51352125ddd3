//! Maintenance service: status, alarms, hashes, defragmentation and snapshot downloads.

use std::sync::Arc;

use aws_lc_rs::digest::{self, SHA256};
use bytes::{Bytes, BytesMut};
use fated_core::{
    apply::export::{Export, Layout, raised_cursor, raised_revision},
    kernel::{ApiError, Credentials, Request, Response, SnapshotId, StoreCursor},
    node::HISTORY_METRIC,
};
use fated_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse, alarm_request::AlarmAction, downgrade_request::DowngradeAction,
    maintenance_server::Maintenance,
};
use tonic::{Request as Incoming, Status};

use super::{
    CoreService, GrpcResult, MessageSender, Stream, grpc_response, stream, wrap_if_invalid,
};
use crate::{
    api::{
        HISTORY_HEADER, Handle,
        shares::{SharedPermit, SharedPermits},
        status,
        unsent::stall_error,
    },
    config::{FATED_COMMIT, FATED_VERSION},
};

/// Size in bytes of one message of a snapshot download.
const MESSAGE_BYTES: usize = 32 * 1024;

#[tonic::async_trait]
impl Maintenance for CoreService {
    type SnapshotStream = Stream<SnapshotResponse>;

    async fn alarm(&self, incoming: Incoming<AlarmRequest>) -> GrpcResult<AlarmResponse> {
        let AlarmRequest { action, alarm, .. } = *incoming.get_ref();
        let action = AlarmAction::try_from(action).map_err(|_| status::unknown_method())?;
        // Such an alarm would fail the health checks, and clients could not show its name.
        if action == AlarmAction::Activate && AlarmType::try_from(alarm).is_err() {
            return Err(tonic::Status::invalid_argument(
                "etcdserver: unknown alarm type",
            ));
        }
        grpc_response!(self.call(incoming, Request::Alarm).await, Alarm)
    }

    async fn status(&self, incoming: Incoming<StatusRequest>) -> GrpcResult<StatusResponse> {
        // `Response::Status` has no field for the id. The read of the gauge fails only after the
        // core has stopped, and comes first, so the call then fails instead of omitting the id.
        let history = match incoming.metadata().contains_key(HISTORY_HEADER) {
            true => self.handle.gauge(HISTORY_METRIC).await,
            false => None,
        };
        let mut response = grpc_response!(self.call(incoming, Request::Status).await, Status)?;
        if let Some(id) = history.filter(|id| *id != 0) {
            response.metadata_mut().insert(HISTORY_HEADER, id.into());
        }
        // The message has only etcd's fields, so fated's own version is sent as metadata.
        for (name, value) in [
            ("fated-version", FATED_VERSION),
            ("fated-commit", FATED_COMMIT),
        ] {
            let value = tonic::metadata::MetadataValue::from_static(value);
            response.metadata_mut().insert(name, value);
        }
        Ok(response)
    }

    async fn defragment(
        &self,
        incoming: Incoming<DefragmentRequest>,
    ) -> GrpcResult<DefragmentResponse> {
        grpc_response!(self.call(incoming, Request::Defragment).await, Defragment)
    }

    async fn hash(&self, incoming: Incoming<HashRequest>) -> GrpcResult<HashResponse> {
        grpc_response!(self.call(incoming, Request::Hash).await, Hash)
    }

    async fn hash_kv(&self, incoming: Incoming<HashKvRequest>) -> GrpcResult<HashKvResponse> {
        grpc_response!(self.call(incoming, Request::HashKv).await, HashKv)
    }

    async fn snapshot(
        &self,
        incoming: Incoming<SnapshotRequest>,
    ) -> GrpcResult<Self::SnapshotStream> {
        let credentials = self.credentials(&incoming)?;
        let api = self.clone();
        Ok(stream(move |messages| async move {
            api.send_snapshot(credentials, messages).await
        }))
    }

    async fn move_leader(
        &self,
        incoming: Incoming<MoveLeaderRequest>,
    ) -> GrpcResult<MoveLeaderResponse> {
        grpc_response!(self.call(incoming, Request::MoveLeader).await, MoveLeader)
    }

    async fn downgrade(
        &self,
        incoming: Incoming<DowngradeRequest>,
    ) -> GrpcResult<DowngradeResponse> {
        let known = DowngradeAction::try_from(incoming.get_ref().action);
        let checked = known.map(drop).map_err(|_| ApiError::UnknownMethod);
        let credentials = self.credentials(&incoming)?;
        let request = wrap_if_invalid(checked, Request::Downgrade(incoming.into_inner()));
        grpc_response!(self.execute(credentials, request).await, Downgrade)
    }
}

/// A pinned snapshot. Dropping it releases the snapshot, also if the download fails.
struct PinnedSnapshot {
    handle: Handle,
    credentials: Credentials,
    id: SnapshotId,
    is_closed: bool,
    _permit: SharedPermit,
}

impl PinnedSnapshot {
    /// Pins the current state. A task of its own waits for the response, because the core does not
    /// release a snapshot whose response was sent before the call was cancelled.
    async fn open(
        handle: &Handle,
        credentials: Credentials,
        permit: SharedPermit,
    ) -> Result<Self, Status> {
        let response = handle.call(credentials.clone(), Request::SnapshotOpen);
        let handle = handle.clone();
        let task = tokio::spawn(async move {
            match response.await {
                Ok(Response::SnapshotOpened { id, .. }) => Ok(Self {
                    handle,
                    credentials,
                    id,
                    is_closed: false,
                    _permit: permit,
                }),
                Ok(_) => Err(status::unexpected_response()),
                Err(error) => Err(status::from_error(error)),
            }
        });
        // Fails only if the runtime shuts down.
        let joined = task.await;
        joined.map_err(|_| status::from_error(ApiError::Stopped))?
    }
}

impl Drop for PinnedSnapshot {
    fn drop(&mut self) {
        if self.is_closed {
            return;
        }
        // The token of the client may have expired meanwhile.
        let close = Request::SnapshotClose { id: self.id };
        self.handle.call_detached(Credentials::MEMBER, close);
    }
}

/// Sends the messages of a download.
struct SnapshotSender {
    messages: MessageSender<SnapshotResponse>,
    permits: Arc<SharedPermits>,
}

impl SnapshotSender {
    /// Sends the messages. Fails if the client has disconnected or stalls.
    async fn send(&self, batch: Vec<SnapshotResponse>) -> Result<(), Status> {
        for message in batch {
            tokio::select! {
                biased;
                sent = self.messages.send(message) => sent.map_err(status::from_error)?,
                _ = self.permits.queue.stalls(|| Some(0)) => return Err(stall_error()),
            }
        }
        Ok(())
    }
}

impl CoreService {
    async fn send_snapshot(
        &self,
        credentials: Credentials,
        messages: MessageSender<SnapshotResponse>,
    ) -> Result<(), Status> {
        let permits = Arc::clone(self.handle.large_reads().snapshots());
        let permit = self.handle.drain().unless_stalled(permits.acquire()).await;
        let permit = permit.map_err(status::from_error)?;
        let mut pinned = PinnedSnapshot::open(&self.handle, credentials, permit).await?;
        let sender = SnapshotSender { messages, permits };
        let result = self.export(&pinned, &sender).await;
        // The core must have released the snapshot before the permit admits the next download.
        let close = Request::SnapshotClose { id: pinned.id };
        let _ = self.handle.call(Credentials::MEMBER, close).await;
        pinned.is_closed = true;
        result
    }

    async fn export(&self, pinned: &PinnedSnapshot, sender: &SnapshotSender) -> Result<(), Status> {
        let (marks, _) = self.snapshot_chunk(pinned, Some(raised_cursor())).await?;
        let raised = raised_revision(&marks);
        let raised = raised.map_err(|error| Status::data_loss(error.to_string()))?;
        // The file begins with the position of its last page, so the snapshot is read twice.
        let mut dry_run = Download::new(0, String::new());
        let measure = Export::measuring(raised);
        let (layout, _) = self
            .export_pass(pinned, measure, &mut dry_run, sender)
            .await?;
        let version = self.handle.limits().storage_version();
        let mut download = Download::new(layout.bytes(), version);
        let export = Export::writing(layout, raised);
        let (_, rest) = self
            .export_pass(pinned, export, &mut download, sender)
            .await?;
        download.digest.update(&rest);
        let mut last = download.split(rest, true);
        last.push(download.checksum());
        sender.send(last).await
    }

    /// Passes the whole pinned snapshot to an export and sends the parts of the file as they are
    /// ready.
    async fn export_pass(
        &self,
        pinned: &PinnedSnapshot,
        mut export: Export,
        download: &mut Download,
        sender: &SnapshotSender,
    ) -> Result<(Layout, Vec<u8>), Status> {
        let mut read = self.snapshot_chunk(pinned, None).await?;
        let mut batch = Vec::new();
        loop {
            let (chunk, next) = read;
            let mut digest = download.digest.clone();
            // A blocking thread processes this chunk while the next one is read and the previous
            // one is sent.
            let work = crate::host::threads::spawn_blocking(move || {
                let ready = export.add(&chunk);
                ready.iter().for_each(|ready| digest.update(ready));
                (export, digest, ready)
            });
            let prefetch = async {
                match next {
                    Some(next) => self.snapshot_chunk(pinned, Some(next)).await.map(Some),
                    None => Ok(None),
                }
            };
            let send = sender.send(batch);
            let (exported, prefetch, sent) = tokio::join!(work, prefetch, send);
            // Fails only if the runtime shuts down.
            let (back, digest, ready) =
                exported.map_err(|_| status::from_error(ApiError::Stopped))?;
            (export, download.digest) = (back, digest);
            let ready = ready.map_err(|error| Status::data_loss(error.to_string()))?;
            batch = download.split(ready, false);
            sent?;
            match prefetch? {
                Some(chunk) => read = chunk,
                None => {
                    sender.send(batch).await?;
                    return Ok(export.finish());
                }
            }
        }
    }

    async fn snapshot_chunk(
        &self,
        pinned: &PinnedSnapshot,
        cursor: Option<StoreCursor>,
    ) -> Result<(Bytes, Option<StoreCursor>), Status> {
        let id = pinned.id;
        let read = Request::SnapshotRead { id, cursor };
        match self.execute(pinned.credentials.clone(), read).await? {
            Response::SnapshotChunk { data, next } => Ok((data, next)),
            _ => Err(status::unexpected_response()),
        }
    }
}

/// Splits a file into messages of equal size and computes its checksum.
struct Download {
    /// Bytes that do not yet fill a message.
    rest: BytesMut,
    /// Number of bytes that are not yet in a message.
    remaining: u64,
    version: String,
    digest: digest::Context,
}

impl Download {
    fn new(bytes: u64, version: String) -> Self {
        Self {
            rest: BytesMut::new(),
            remaining: bytes,
            version,
            digest: digest::Context::new(&SHA256),
        }
    }

    /// Splits the next part of the file into messages. Only the last message of the file may be
    /// short. Whole messages share the given buffer. Only messages that span two parts are copied.
    fn split(&mut self, data: Vec<u8>, last: bool) -> Vec<SnapshotResponse> {
        let mut data = Bytes::from(data);
        let mut blobs = Vec::new();
        if !self.rest.is_empty() {
            let missing = (MESSAGE_BYTES - self.rest.len()).min(data.len());
            self.rest.extend_from_slice(&data.split_to(missing));
            if self.rest.len() == MESSAGE_BYTES {
                blobs.push(self.rest.split().freeze());
            }
        }
        while data.len() >= MESSAGE_BYTES {
            blobs.push(data.split_to(MESSAGE_BYTES));
        }
        self.rest.extend_from_slice(&data);
        if last && !self.rest.is_empty() {
            blobs.push(self.rest.split().freeze());
        }
        let message = |blob: Bytes| {
            self.remaining -= blob.len() as u64;
            self.message(blob)
        };
        blobs.into_iter().map(message).collect()
    }

    fn checksum(self) -> SnapshotResponse {
        assert_eq!(self.remaining, 0, "the checksum covers every byte");
        let digest = self.digest.clone().finish();
        self.message(Bytes::copy_from_slice(digest.as_ref()))
    }

    fn message(&self, blob: Bytes) -> SnapshotResponse {
        SnapshotResponse {
            // As in etcd, snapshot responses have no header.
            header: None,
            remaining_bytes: self.remaining,
            blob,
            version: self.version.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fated_core::kernel::Event;
    use futures_util::FutureExt;
    use tokio::sync::mpsc;

    use super::*;
    use crate::api::ApiLimits;

    /// Goal: a snapshot is released if its download ends after the core has replied, and before the
    /// download has taken the response.
    #[tokio::test]
    async fn a_snapshot_is_closed_if_its_response_crosses_a_cancellation() {
        let (sender, mut events) = mpsc::unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        let service = CoreService { handle };
        let (queue, _messages) = mpsc::channel(1);
        let download = service.send_snapshot(Credentials::default(), MessageSender { queue });
        let mut download = Box::pin(download);
        assert!(download.as_mut().now_or_never().is_none());
        let Ok(Event::Call { call, .. }) = events.try_recv() else {
            panic!("no snapshot is opened");
        };
        let (id, bytes_estimate) = (SnapshotId::new(3), 0);
        let opened = Response::SnapshotOpened { id, bytes_estimate };
        service.handle.reply(call, Ok(opened));
        drop(download);
        let next = tokio::time::timeout(Duration::from_secs(30), events.recv()).await;
        let Ok(Some(Event::Call { request, .. })) = next else {
            panic!("the snapshot stays pinned");
        };
        assert!(matches!(request, Request::SnapshotClose { id: closed } if closed == id));
    }

    // Goal: the messages contain the whole file, and each states how many bytes remain.
    #[test]
    fn a_snapshot_is_split_and_checksummed() {
        for (pieces, size) in [(1, 0), (1, 1), (3, 20_000), (4, 32 * 1024), (2, 512)] {
            let file = vec![7; pieces * size];
            let mut download = Download::new(file.len() as u64, "3.7.0".to_owned());
            download.digest.update(&file);
            let mut messages = Vec::new();
            for _ in 0..pieces {
                messages.extend(download.split(vec![7; size], false));
            }
            messages.extend(download.split(Vec::new(), true));
            let sum = download.checksum();
            assert_eq!(&sum.blob[..], digest::digest(&SHA256, &file).as_ref());
            let mut remaining = file.len();
            for message in &messages {
                assert!(message.blob.len() == MESSAGE_BYTES || message.blob.len() == remaining);
                remaining -= message.blob.len();
                assert_eq!(message.remaining_bytes, remaining as u64);
            }
            assert_eq!(remaining, 0);
        }
    }
}
