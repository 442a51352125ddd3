//! Fast path for calls of the KV and Lease services. It converts the bytes of a message directly to
//! the bytes of the response, without an HTTP request or response. Keep-alive streams use a similar
//! path.

use std::time::Duration;

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, Request};
use fated_http2::{
    Reply, RequestHeader, StreamHandler,
    framing::{PREFIX_BYTES, grpc_timeout},
};
use fated_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest,
};
use http::Method;
use prost::Message;
use tonic::Status;

use super::{Api, Services, keep_alive::KeepAlives, kv::Sent, message, unary};
use crate::api::{
    client::Client,
    large::Encoded,
    metrics::{Counted, Short},
    status,
    unsent::{self, Needs, Place, Unsent},
};

/// Properties of a call on the fast path, read from its headers.
#[derive(Debug)]
pub struct Plan {
    action: Action,
    credentials: Credentials,
    timeout: Option<Duration>,
    counts: Short,
}

impl fated_http2::CallPlan for Plan {
    type Response = fated_core::kernel::Response;
    type Error = fated_core::kernel::ApiError;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Action {
    Range,
    Put,
    Txn,
    DeleteRange,
    LeaseGrant,
    LeaseRevoke,
    KeepAlive,
}

impl Services {
    /// Returns a plan if a call with these headers may take the fast path.
    pub fn plan(&self, header: &RequestHeader, client: &Client) -> Option<Plan> {
        let path = header.uri.path();
        let action = match path {
            "/etcdserverpb.KV/Range" => Action::Range,
            "/etcdserverpb.KV/Put" => Action::Put,
            "/etcdserverpb.KV/Txn" => Action::Txn,
            "/etcdserverpb.KV/DeleteRange" => Action::DeleteRange,
            "/etcdserverpb.Lease/LeaseGrant" => Action::LeaseGrant,
            "/etcdserverpb.Lease/LeaseRevoke" => Action::LeaseRevoke,
            "/etcdserverpb.Lease/LeaseKeepAlive" => Action::KeepAlive,
            _ => return None,
        };
        if header.method != Method::POST || header.headers.contains_key("grpc-encoding") {
            return None;
        }
        let logins = self.api.handle.logins();
        Some(Plan {
            action,
            credentials: logins.credentials(&header.headers, client).ok()?,
            timeout: grpc_timeout(&header.headers),
            counts: self.rpcs().short(path, &header.headers)?,
        })
    }

    /// Returns the handler for a keep-alive stream, or `None` for other calls. The timeout of the
    /// call is ignored, as on the slow path, where it applies only to the response headers, which
    /// are sent at once.
    pub fn stream_handler(&self, plan: &Plan) -> Option<Box<dyn StreamHandler<Plan>>> {
        match plan.action {
            Action::Range
            | Action::Put
            | Action::Txn
            | Action::DeleteRange
            | Action::LeaseGrant
            | Action::LeaseRevoke => None,
            Action::KeepAlive => Some(Box::new(KeepAlives::new(
                self.api.handle.clone(),
                plan.credentials.clone(),
                plan.counts.open(),
                self.bytes_max,
            ))),
        }
    }

    /// Serves a unary call. Returns the message if it is invalid or too large, and the call then
    /// takes the slow path.
    pub fn begin(
        &self,
        plan: &Plan,
        message: Bytes,
        unsent: &Unsent,
    ) -> Result<impl Future<Output = (Reply, Option<Place>)> + Send + 'static + use<>, Bytes> {
        if message.len() > self.bytes_max {
            return Err(message);
        }
        let call = match plan.action {
            Action::Range => RangeRequest::decode(message.clone()).map(Call::Range),
            Action::Put => PutRequest::decode(message.clone()).map(Call::Put),
            Action::Txn => TxnRequest::decode(message.clone()).map(Call::Txn),
            Action::DeleteRange => {
                DeleteRangeRequest::decode(message.clone()).map(Call::DeleteRange)
            }
            Action::LeaseGrant => LeaseGrantRequest::decode(message.clone()).map(Call::LeaseGrant),
            Action::LeaseRevoke => {
                LeaseRevokeRequest::decode(message.clone()).map(Call::LeaseRevoke)
            }
            Action::KeepAlive => return Err(message), // Served by `stream_handler`.
        };
        let Ok(call) = call else { return Err(message) };
        let counted = plan.counts.begin(message.len());
        let (api, credentials, timeout) =
            (self.api.clone(), plan.credentials.clone(), plan.timeout);
        let unsent = unsent.clone();
        Ok(async move {
            let answering = async {
                let place = unsent.wait(call.needs(), api.handle.turns()).await;
                (api.answer(credentials, call).await, place)
            };
            let (answer, place) = match timeout {
                None => answering.await,
                Some(timeout) => tokio::time::timeout(timeout, answering)
                    .await
                    .unwrap_or_else(|_| (Err(status::of(ApiError::DeadlineExceeded)), None)),
            };
            (reply(counted, answer), place)
        })
    }
}

enum Call {
    Range(RangeRequest),
    Put(PutRequest),
    Txn(TxnRequest),
    DeleteRange(DeleteRangeRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
}

impl Call {
    fn needs(&self) -> Option<Needs> {
        match self {
            Self::Range(request) => unsent::of_range(request),
            Self::Put(request) => unsent::of_put(request),
            Self::Txn(request) => unsent::of_txn(request),
            Self::DeleteRange(request) => unsent::of_delete_range(request),
            Self::LeaseGrant(_) | Self::LeaseRevoke(_) => None,
        }
    }
}

impl Api {
    async fn answer(&self, credentials: Credentials, call: Call) -> Result<Reply, Status> {
        match call {
            Call::Range(request) => sent(self.range_of(credentials, request).await?),
            Call::Put(request) => unary::reply(&self.put_of(credentials, request).await?),
            Call::Txn(request) => sent(self.txn_of(credentials, request).await?),
            Call::DeleteRange(request) => {
                unary::reply(&self.delete_range_of(credentials, request).await?)
            }
            Call::LeaseGrant(request) => {
                let answer = self.ask(credentials, Request::LeaseGrant(request)).await;
                unary::reply(&message!(answer, LeaseGrant)?)
            }
            Call::LeaseRevoke(request) => {
                let answer = self.ask(credentials, Request::LeaseRevoke(request)).await;
                unary::reply(&message!(answer, LeaseRevoke)?)
            }
        }
    }
}

fn sent<T: Message + Default>(answer: Sent<T>) -> Result<Reply, Status> {
    match answer {
        Sent::Message(message) => unary::reply(&message),
        Sent::Encoded(Encoded::Whole(framed)) => Ok(Reply::Message(framed)),
        Sent::Encoded(Encoded::Pieces(body)) => {
            Ok(Reply::Response(Box::new(unary::response(body))))
        }
    }
}

fn reply(counted: Counted, answer: Result<Reply, Status>) -> Reply {
    match answer {
        Ok(Reply::Message(message)) => {
            counted.complete_ok(message.len() - PREFIX_BYTES);
            Reply::Message(message)
        }
        Ok(Reply::Response(response)) => Reply::Response(Box::new(counted.end_with(*response))),
        Err(status) => Reply::Response(Box::new(counted.end_with(status.into_http()))),
    }
}
