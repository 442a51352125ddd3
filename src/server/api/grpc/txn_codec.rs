//! Checks the size of a transaction before it is decoded, which takes up to a hundred times the
//! memory of its message. The generated KV server has no place for such a check.
//!
//! A *wide* transaction has many compares and operations. The core divides it over several steps,
//! so a burst of them stays encoded until each has a permit.

use std::{
    convert::Infallible,
    pin::pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes};
use fated_core::{bound, check, kernel::limits};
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

use super::{CoreService, GrpcResult};
use crate::api::status;

/// Number of compares and operations above which a transaction is wide. They take about 1 MiB.
const NARROW_PARTS_MAX: usize = limits::TXN_PARTS_MAX / 8;
/// Time after which a transaction returns its permit, because it may wait for its client or for a
/// quorum. The limit for the memory of clients still counts it.
const PERMIT_TIME_MAX: Duration = Duration::from_secs(3);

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
        let method = tower::service_fn(move |incoming| serve(api.clone(), incoming));
        Box::pin(async move { Ok(grpc.unary(method, request).await) })
    }
}

/// Returns true if an encoded transaction needs a permit, or has too many parts to be decoded.
pub(super) fn is_wide(message: &[u8]) -> bool {
    check::has_more_parts(message, bound!("txn narrow_parts", NARROW_PARTS_MAX))
}

/// Decodes and runs a transaction that [`TxnCodec`] has accepted.
async fn serve(api: CoreService, incoming: tonic::Request<Bytes>) -> GrpcResult<TxnResponse> {
    let needs_permit = is_wide(incoming.get_ref());
    let mut call = pin!(async {
        let request = TxnRequest::decode(incoming.get_ref().clone());
        let request = request.map_err(|error| Status::internal(error.to_string()))?;
        api.txn(incoming.map(|_| request)).await
    });
    if needs_permit {
        let permit = api.handle.large_reads().wide_txns().acquire().await;
        let _permit = permit.map_err(status::from_error)?;
        if let Ok(result) = tokio::time::timeout(PERMIT_TIME_MAX, &mut call).await {
            return result;
        }
    }
    call.await
}

/// Rejects a transaction that is too deep or has too many parts, and passes on all others.
#[derive(Clone, Copy)]
struct TxnCodec {
    ops_max: usize,
}

impl Codec for TxnCodec {
    type Encode = TxnResponse;
    type Decode = Bytes;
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
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        check::encoded_txn(&message, self.ops_max).map_err(status::from_error)?;
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fated_core::kernel::{ApiError, Event};
    use futures_util::FutureExt;

    use super::*;
    use crate::api::{
        ApiLimits, Handle,
        shares::{ClientShare, WIDE_TXNS_MAX},
    };

    /// Goal: wide transactions wait for those of their connection and of the member, but not for
    /// ever, and others do not wait. Method: the core replies to only one call.
    #[tokio::test]
    async fn wide_transactions_wait_for_permits() {
        let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
        let handle = Handle::new(sender, ApiLimits::default());
        let api = CoreService { handle };
        let start = |share: &Arc<ClientShare>, parts| {
            let empty_operations = tonic::Request::new([0x12, 0].repeat(parts).into());
            let served = tokio::task::unconstrained(serve(api.clone(), empty_operations));
            let mut call = Box::pin(Arc::clone(share).during(served));
            assert!(call.as_mut().now_or_never().is_none());
            tokio::spawn(call);
        };
        for admitted in [WIDE_TXNS_MAX / 2, WIDE_TXNS_MAX / 2, 0] {
            let (share, before) = (ClientShare::new(), events.len());
            (0..=admitted).for_each(|_| start(&share, NARROW_PARTS_MAX + 1));
            start(&share, NARROW_PARTS_MAX);
            assert_eq!(events.len() - before, admitted + 1);
        }
        for number in 0..WIDE_TXNS_MAX + 6 {
            let event = tokio::time::timeout(Duration::from_secs(60), events.recv()).await;
            let Ok(Some(Event::Call { call, .. })) = event else {
                panic!("call {number} has not reached the core");
            };
            if number == 0 {
                api.handle.reply(call, Err(ApiError::Stopped));
            }
        }
    }
}
