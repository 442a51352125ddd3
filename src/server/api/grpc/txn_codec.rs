//! Checks the size of a transaction before it is decoded, which takes up to a hundred times the
//! memory of its message. The generated KV server has no place for such a check.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use bytes::Buf;
use fated_core::check;
use fated_proto::etcdserverpb::{
    TxnRequest, TxnResponse,
    kv_server::{Kv, KvServer, SERVICE_NAME},
};
use prost::Message;
use tonic::{
    Status,
    body::Body,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder},
    codegen::BoxFuture,
    server::{Grpc, NamedService},
};
use tonic_prost::ProstEncoder;
use tower::Service;

use super::CoreService;
use crate::api::status;

/// The KV service, with [`TxnCodec`] for transactions.
#[derive(Clone)]
pub(super) struct KvService {
    pub generated: KvServer<CoreService>,
    pub api: CoreService,
    /// Maximum size of a request message.
    pub bytes_max: usize,
}

impl NamedService for KvService {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for KvService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != "/etcdserverpb.KV/Txn" {
            return self.generated.call(request);
        }
        let api = self.api.clone();
        let ops_max = api.handle.limits().txn_ops_max;
        let mut grpc = Grpc::new(TxnCodec { ops_max })
            .max_decoding_message_size(self.bytes_max)
            .max_encoding_message_size(usize::MAX);
        let method = tower::service_fn(move |incoming| {
            let api = api.clone();
            async move { api.txn(incoming).await }
        });
        Box::pin(async move { Ok(grpc.unary(method, request).await) })
    }
}

/// Rejects a transaction that is too deep or has too many parts, and decodes all others.
#[derive(Clone, Copy)]
struct TxnCodec {
    ops_max: usize,
}

impl Codec for TxnCodec {
    type Encode = TxnResponse;
    type Decode = TxnRequest;
    type Encoder = ProstEncoder<TxnResponse>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Decoder for TxnCodec {
    type Item = TxnRequest;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<TxnRequest>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        check::encoded_txn(&message, self.ops_max).map_err(status::from_error)?;
        match TxnRequest::decode(message) {
            Ok(request) => Ok(Some(request)),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}
