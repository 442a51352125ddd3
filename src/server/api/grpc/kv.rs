//! KV service: ranges, puts, deletes, transactions and compaction.

use bytes::Bytes;
use fated_core::{
    bound,
    check::{
        self,
        chunks::{self, RangeStreamCursor, ResponseChunks},
    },
    kernel::{ApiError, Credentials, Request, Response, limits},
};
use fated_http2::framing::PREFIX_BYTES;
use fated_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
    kv_server::Kv,
};
use http_body_util::BodyExt;
use prost::Message;
use tonic::{Request as Incoming, Response as Outgoing, Status, body::Body};

use super::{
    CoreService, GrpcResult, Stream, grpc_response, message, stream, unary::BodyOverride,
    wrap_if_invalid,
};
use crate::api::{
    drain::DrainHold,
    estimates,
    large::{self, EncodedMessage, LargeReadPermit},
    shares::{ClientShare, SharedResource, WAIT_TIMEOUT},
    slow::{self, WaitTimer, waits::WaitKind},
    status,
};

#[tonic::async_trait]
impl Kv for CoreService {
    type RangeStreamStream = Stream<RangeStreamResponse>;

    async fn range(&self, incoming: Incoming<RangeRequest>) -> GrpcResult<RangeResponse> {
        let credentials = self.credentials(&incoming)?;
        let response = self.execute_range(credentials, incoming.into_inner()).await;
        response.map(ReadResponse::into_outgoing)
    }

    async fn range_stream(
        &self,
        incoming: Incoming<RangeRequest>,
    ) -> GrpcResult<Self::RangeStreamStream> {
        let credentials = self.credentials(&incoming)?;
        if let Err(error) = check::range(incoming.get_ref()) {
            let request = wrap_if_invalid(Err(error), Request::Range(incoming.into_inner()));
            let rejection = self.execute(credentials, request).await;
            return Err(rejection.err().unwrap_or_else(status::unexpected_response));
        }
        if let Some(text) = check::range_stream_unsupported(incoming.get_ref()) {
            return Err(Status::unimplemented(text));
        }
        let api = self.clone();
        Ok(stream(move |sender| async move {
            let request = incoming.into_inner();
            api.send_chunks(credentials, request, sender).await
        }))
    }

    async fn put(&self, incoming: Incoming<PutRequest>) -> GrpcResult<PutResponse> {
        let credentials = self.credentials(&incoming)?;
        let response = self.execute_put(credentials, incoming.into_inner()).await;
        response.map(Outgoing::new)
    }

    async fn delete_range(
        &self,
        incoming: Incoming<DeleteRangeRequest>,
    ) -> GrpcResult<DeleteRangeResponse> {
        let credentials = self.credentials(&incoming)?;
        let response = self
            .execute_delete_range(credentials, incoming.into_inner())
            .await;
        response.map(Outgoing::new)
    }

    async fn txn(&self, incoming: Incoming<TxnRequest>) -> GrpcResult<TxnResponse> {
        let credentials = self.credentials(&incoming)?;
        let _charge = estimates::charge_request(estimates::txn_parts_bytes(incoming.get_ref()));
        let response = self.execute_txn(credentials, incoming.into_inner()).await;
        response.map(ReadResponse::into_outgoing)
    }

    async fn compact(
        &self,
        incoming: Incoming<CompactionRequest>,
    ) -> GrpcResult<CompactionResponse> {
        grpc_response!(self.call(incoming, Request::Compact).await, Compact)
    }
}

/// Response to a read.
pub(super) enum ReadResponse<T> {
    /// A message that is not yet encoded.
    Message(T),
    /// An encoded message.
    Encoded(EncodedMessage),
}

impl<T: Message + Default> ReadResponse<T> {
    fn into_outgoing(self) -> Outgoing<T> {
        match self {
            Self::Message(message) => Outgoing::new(message),
            Self::Encoded(EncodedMessage::Whole(framed)) => {
                let message = T::decode(framed.slice(PREFIX_BYTES..));
                Outgoing::new(message.expect("an encoded response decodes"))
            }
            Self::Encoded(EncodedMessage::Pieces(body)) => BodyOverride::attach(T::default(), body),
        }
    }
}

impl CoreService {
    pub(super) async fn execute_range(
        &self,
        credentials: Credentials,
        request: RangeRequest,
    ) -> Result<ReadResponse<RangeResponse>, Status> {
        if large::may_be_large(&request) {
            // Boxed, so that the futures of small calls stay small.
            return Box::pin(self.execute_large_range(credentials, request)).await;
        }
        let key = request.key.clone();
        let mut work = None;
        let read = self.read_within_memory(credentials, request, None, &mut work);
        let (response, permit) = read.await?;
        self.encode_range(response, permit, key).await
    }

    /// Reads a range without a known size. While no memory is free for a large response, the range
    /// is first read as one page, so that a short list does not wait for other clients to read.
    async fn execute_large_range(
        &self,
        credentials: Credentials,
        request: RangeRequest,
    ) -> Result<ReadResponse<RangeResponse>, Status> {
        let large_reads = self.handle.large_reads();
        let mut work = Some(self.handle.drain().work());
        let key = request.key.clone();
        let timer = |kind| WaitTimer::start(&self.handle, kind, slow::RANGE, key.clone());
        let waiting = timer(WaitKind::Queue);
        let permit = large_reads.ranges().acquire().await;
        waiting.end_behind_calls();
        let mut permit = Some(permit.map_err(status::from_error)?);
        if !large_reads.unsent().has_space() {
            let page = RangeRequest {
                limit: bound!(limits::SMALL_READ_KEYS),
                ..request.clone()
            };
            let page = self.read_range(credentials.clone(), page).await?;
            if is_short_list(&page) {
                return self.encode_range(page, permit, key).await;
            }
            drop((page, permit, work));
            let _waiting = timer(WaitKind::Client);
            permit = (large_reads.wait(&request).await).map_err(status::from_error)?;
            work = Some(self.handle.drain().work());
        }
        let read = self.read_within_memory(credentials, request, permit, &mut work);
        let (response, permit) = read.await?;
        let response = self.encode_range(response, permit, key).await;
        drop(work);
        response
    }

    /// Reads a range. Its size is known only afterwards. If it is large and other responses have
    /// taken the memory meanwhile, it is dropped, and read again when clients have received those.
    ///
    /// The range fails if it is dropped again more than `WAIT_TIMEOUT` after the first time. A wait
    /// for its own client has no deadline, because a large response may take long to send. `work`
    /// is released during the waits, so that they do not delay a stop.
    async fn read_within_memory(
        &self,
        credentials: Credentials,
        request: RangeRequest,
        mut permit: Option<LargeReadPermit>,
        work: &mut Option<DrainHold>,
    ) -> Result<(Response, Option<LargeReadPermit>), Status> {
        let mut deadline = None;
        loop {
            let read = self.read_range(credentials.clone(), request.clone());
            let response = read.await?;
            if !self.handle.lacks_memory_for(&response) {
                return Ok((response, permit));
            }
            drop((response, permit));
            let now = tokio::time::Instant::now();
            if now > *deadline.get_or_insert(now + WAIT_TIMEOUT) {
                return Err(status::from_error(ApiError::TooManyRequests));
            }
            let was_working = work.take().is_some();
            let acquired = Box::pin(async {
                let key = request.key.clone();
                let _waiting = WaitTimer::start(&self.handle, WaitKind::Client, slow::RANGE, key);
                self.handle.large_reads().acquire().await
            });
            permit = Some(acquired.await.map_err(status::from_error)?);
            *work = was_working.then(|| self.handle.drain().work());
        }
    }

    fn read_range(
        &self,
        credentials: Credentials,
        request: RangeRequest,
    ) -> impl Future<Output = Result<Response, Status>> {
        let checked = check::range(&request);
        self.execute(
            credentials,
            wrap_if_invalid(checked, Request::Range(request)),
        )
    }

    async fn encode_range(
        &self,
        response: Response,
        permit: Option<LargeReadPermit>,
        key: Bytes,
    ) -> Result<ReadResponse<RangeResponse>, Status> {
        let response = match response {
            Response::Range(whole) if large::is_small(&whole) => {
                return Ok(ReadResponse::Message(whole));
            }
            Response::Range(whole) => large::encode_in_parts(whole).await,
            Response::EncodedRange(encoded) => encoded,
            _ => return Err(status::unexpected_response()),
        };
        let message = match self.handle.large_reads().range(response, permit)? {
            EncodedMessage::Pieces(body) => {
                let timer = WaitTimer::start(&self.handle, WaitKind::Client, slow::RANGE, key);
                // The body owns the timer until it is sent or dropped.
                EncodedMessage::Pieces(Body::new(body.map_err(move |error| {
                    let _ = &timer;
                    error
                })))
            }
            whole @ EncodedMessage::Whole(_) => whole,
        };
        Ok(ReadResponse::Encoded(message))
    }

    pub(super) async fn execute_put(
        &self,
        credentials: Credentials,
        request: PutRequest,
    ) -> Result<PutResponse, Status> {
        let checked = check::put(&request);
        let response = self.execute(credentials, wrap_if_invalid(checked, Request::Put(request)));
        message!(response.await, Put)
    }

    pub(super) async fn execute_delete_range(
        &self,
        credentials: Credentials,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        let checked = check::delete_range(&request);
        let response = self.execute(
            credentials,
            wrap_if_invalid(checked, Request::DeleteRange(request)),
        );
        message!(response.await, DeleteRange)
    }

    pub(super) async fn execute_txn(
        &self,
        credentials: Credentials,
        request: TxnRequest,
    ) -> Result<ReadResponse<TxnResponse>, Status> {
        let checked = check::txn(&request, self.handle.limits().txn_ops_max);
        let response = self.execute(credentials, wrap_if_invalid(checked, Request::Txn(request)));
        match response.await? {
            Response::Txn(whole) => Ok(ReadResponse::Message(whole)),
            Response::EncodedTxn(encoded) => self
                .handle
                .large_reads()
                .txn(encoded)
                .map(ReadResponse::Encoded),
            _ => Err(status::unexpected_response()),
        }
    }

    /// Requests chunks one after the other. Each is requested only when the queue has space, so a
    /// slow client holds at most two chunks in memory.
    async fn send_chunks(
        &self,
        credentials: Credentials,
        request: RangeRequest,
        sender: ChunkSender,
    ) -> Result<(), Status> {
        let target_bytes = self.handle.limits().request_bytes_max;
        let target_bytes = target_bytes.min(limits::RANGE_PART_BYTES);
        if check::is_sorted_without_order(&request) {
            return self
                .send_sorted(credentials, request, target_bytes, sender)
                .await;
        }
        let mut chunks = RangeStreamCursor::new(request, target_bytes);
        let share = ClientShare::current();
        loop {
            let permit = share.acquire(SharedResource::ChunkRead).await;
            let chunk_request = Request::RangeChunk(chunks.next_request());
            let response = message!(
                self.execute(credentials.clone(), chunk_request).await,
                RangeChunk
            )?;
            drop(permit);
            let (chunk, last) = match chunks
                .take(response)
                .ok_or_else(status::unexpected_response)?
            {
                chunks::StreamChunk::More(chunk) => (chunk, false),
                chunks::StreamChunk::Last(chunk) => (chunk, true),
            };
            if sender.send(stream_message(chunk)).await.is_err() || last {
                return Ok(());
            }
            sender.wait_for_space().await;
        }
    }

    /// Reads a range that must be sorted as a whole, then sends it in chunks. etcd sorts each chunk
    /// separately and omits keys if there are several chunks.
    async fn send_sorted(
        &self,
        credentials: Credentials,
        request: RangeRequest,
        target_bytes: usize,
        sender: ChunkSender,
    ) -> Result<(), Status> {
        let wait = self.handle.large_reads().wait(&request);
        let permit = self.handle.drain().unless_stalled(wait).await;
        let permit = permit.map_err(status::from_error)?;
        // The body of a stream delays a stop itself.
        let mut work = None;
        let read = self.read_within_memory(credentials, request, permit, &mut work);
        let (response, permit) = read.await?;
        let Response::Range(whole) = response.joined() else {
            return Err(status::unexpected_response());
        };
        // The chunks wait in encoded form, so that they count as unsent bytes.
        let mut chunks = Vec::new();
        for chunk in ResponseChunks::new(whole, target_bytes) {
            chunks.push(Bytes::from(stream_message(chunk).encode_to_vec()));
            tokio::task::yield_now().await;
        }
        let unsent = self.handle.large_reads().unsent();
        let mut chunks = unsent.hold(&ClientShare::current(), chunks);
        drop(permit);
        while let Some(chunk) = chunks.take(usize::MAX)? {
            let message = RangeStreamResponse::decode(chunk).expect("an encoded chunk decodes");
            if sender.send(message).await.is_err() {
                break;
            }
            sender.wait_for_space().await;
        }
        Ok(())
    }
}

/// Returns true if a page has all keys of its range and is small enough to be sent at any time.
fn is_short_list(page: &Response) -> bool {
    let more = match page {
        Response::Range(whole) => whole.more,
        Response::EncodedRange(encoded) => encoded.rest.more,
        _ => return false,
    };
    !more && page.payload_bytes() <= bound!(limits::RANGE_FIRST_BYTES)
}

/// Receives the chunks of a RangeStream.
type ChunkSender = super::MessageSender<RangeStreamResponse>;

fn stream_message(chunk: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse {
        range_response: Some(chunk),
    }
}
