//! KV service: ranges, puts, deletes, transactions and compaction.

use fated_core::{
    check::{
        self,
        chunks::{self, Chunks, Cut},
    },
    kernel::{Credentials, Request, Response, limits},
};
use fated_http2::framing::PREFIX_BYTES;
use fated_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
    kv_server::Kv,
};
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Request as Incoming, Response as Outgoing, Status};

use super::{Answer, Api, Stream, answered, found, message, stream, unary::Instead};
use crate::api::{
    large::{self, Encoded},
    status,
};

#[tonic::async_trait]
impl Kv for Api {
    type RangeStreamStream = Stream<RangeStreamResponse>;

    async fn range(&self, incoming: Incoming<RangeRequest>) -> Answer<RangeResponse> {
        let credentials = self.credentials(&incoming)?;
        let answer = self.range_of(credentials, incoming.into_inner()).await;
        answer.map(Sent::into_outgoing)
    }

    async fn range_stream(
        &self,
        incoming: Incoming<RangeRequest>,
    ) -> Answer<Self::RangeStreamStream> {
        let credentials = self.credentials(&incoming)?;
        if let Err(error) = check::range(incoming.get_ref()) {
            let request = found(Err(error), Request::Range(incoming.into_inner()));
            let refused = self.ask(credentials, request).await;
            return Err(refused.err().unwrap_or_else(status::mismatch));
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

    async fn put(&self, incoming: Incoming<PutRequest>) -> Answer<PutResponse> {
        let credentials = self.credentials(&incoming)?;
        let answer = self.put_of(credentials, incoming.into_inner()).await;
        answer.map(Outgoing::new)
    }

    async fn delete_range(
        &self,
        incoming: Incoming<DeleteRangeRequest>,
    ) -> Answer<DeleteRangeResponse> {
        let credentials = self.credentials(&incoming)?;
        let answer = self
            .delete_range_of(credentials, incoming.into_inner())
            .await;
        answer.map(Outgoing::new)
    }

    async fn txn(&self, incoming: Incoming<TxnRequest>) -> Answer<TxnResponse> {
        let credentials = self.credentials(&incoming)?;
        let answer = self.txn_of(credentials, incoming.into_inner()).await;
        answer.map(Sent::into_outgoing)
    }

    async fn compact(&self, incoming: Incoming<CompactionRequest>) -> Answer<CompactionResponse> {
        answered!(self.call(incoming, Request::Compact).await, Compact)
    }
}

/// Response to a read.
pub(super) enum Sent<T> {
    /// A message that is not yet encoded.
    Message(T),
    /// An encoded message.
    Encoded(Encoded),
}

impl<T: Message + Default> Sent<T> {
    fn into_outgoing(self) -> Outgoing<T> {
        match self {
            Self::Message(message) => Outgoing::new(message),
            Self::Encoded(Encoded::Whole(framed)) => {
                let message = T::decode(framed.slice(PREFIX_BYTES..));
                Outgoing::new(message.expect("it was just encoded"))
            }
            Self::Encoded(Encoded::Pieces(body)) => Instead::of(T::default(), body),
        }
    }
}

impl Api {
    pub(super) async fn range_of(
        &self,
        credentials: Credentials,
        request: RangeRequest,
    ) -> Result<Sent<RangeResponse>, Status> {
        let turn = self.handle.turns().wait(&request).await;
        let turn = turn.map_err(status::of)?;
        let checked = check::range(&request);
        let answer = self.ask(credentials, found(checked, Request::Range(request)));
        let answer = match answer.await? {
            Response::Range(whole) if large::is_small(&whole) => return Ok(Sent::Message(whole)),
            Response::Range(whole) => large::encoded(whole).await,
            Response::EncodedRange(encoded) => encoded,
            _ => return Err(status::mismatch()),
        };
        self.handle.turns().range(answer, turn).map(Sent::Encoded)
    }

    pub(super) async fn put_of(
        &self,
        credentials: Credentials,
        request: PutRequest,
    ) -> Result<PutResponse, Status> {
        let checked = check::put(&request);
        let answer = self.ask(credentials, found(checked, Request::Put(request)));
        message!(answer.await, Put)
    }

    pub(super) async fn delete_range_of(
        &self,
        credentials: Credentials,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        let checked = check::delete_range(&request);
        let answer = self.ask(credentials, found(checked, Request::DeleteRange(request)));
        message!(answer.await, DeleteRange)
    }

    pub(super) async fn txn_of(
        &self,
        credentials: Credentials,
        request: TxnRequest,
    ) -> Result<Sent<TxnResponse>, Status> {
        let checked = check::txn(&request, self.handle.limits().txn_ops_max);
        let answer = self.ask(credentials, found(checked, Request::Txn(request)));
        match answer.await? {
            Response::Txn(whole) => Ok(Sent::Message(whole)),
            Response::EncodedTxn(encoded) => self.handle.turns().txn(encoded).map(Sent::Encoded),
            _ => Err(status::mismatch()),
        }
    }

    /// Requests chunks one after the other. Each is requested only when the client has taken the
    /// previous one, so a slow client holds only one chunk in memory.
    async fn send_chunks(
        &self,
        credentials: Credentials,
        request: RangeRequest,
        sender: Sender,
    ) -> Result<(), Status> {
        let bytes_aim = self.handle.limits().request_bytes_max;
        let bytes_aim = bytes_aim.min(limits::RANGE_PART_BYTES);
        if check::is_sorted_without_order(&request) {
            return self
                .send_sorted(credentials, request, bytes_aim, sender)
                .await;
        }
        let mut chunks = Chunks::new(request, bytes_aim);
        loop {
            let question = Request::RangeChunk(chunks.question());
            let answer = message!(self.ask(credentials.clone(), question).await, RangeChunk)?;
            let (chunk, last) = match chunks.take(answer).ok_or_else(status::mismatch)? {
                chunks::Sent::More(chunk) => (chunk, false),
                chunks::Sent::Last(chunk) => (chunk, true),
            };
            if sender.send(Ok(streamed(chunk))).await.is_err() || last {
                return Ok(());
            }
        }
    }

    /// Reads a range that must be sorted as a whole, then sends it in chunks. etcd sorts each chunk
    /// separately and omits keys if there are several chunks.
    async fn send_sorted(
        &self,
        credentials: Credentials,
        request: RangeRequest,
        bytes_aim: usize,
        sender: Sender,
    ) -> Result<(), Status> {
        let turn = self.handle.turns().wait(&request).await;
        let _turn = turn.map_err(status::of)?;
        let answer = self.ask(credentials, Request::Range(request)).await?;
        let Response::Range(whole) = answer.joined() else {
            return Err(status::mismatch());
        };
        for chunk in Cut::new(whole, bytes_aim) {
            if sender.send(Ok(streamed(chunk))).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// Receives the chunks of a RangeStream.
type Sender = mpsc::Sender<Result<RangeStreamResponse, Status>>;

fn streamed(chunk: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse {
        range_response: Some(chunk),
    }
}
