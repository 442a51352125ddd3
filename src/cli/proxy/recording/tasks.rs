//! Runs one call or one watch stream of a client at one member.

use std::sync::Arc;

use bytes::Bytes;
use fated_core::kernel::{
    ApiError, Credentials, RangeChunk, RangeChunkResponse, Request, Response, StreamItem, limits,
};
use fated_proto::etcdserverpb::{RangeRequest, WatchRequest, WatchResponse};
use fated_proxy::UpstreamError;
use fated_record::convert;
use prost::Message;
use tokio::sync::{mpsc::UnboundedReceiver, watch};

use crate::proxy::upstream::{self, MemberConnection, MemberPool};

/// Members behind a recording proxy.
pub(super) struct RelayTargets {
    pub members: Arc<MemberPool>,
    /// Endpoint of each member, by its number in the pool. Not empty.
    pub names: Vec<String>,
    /// URL that replaces the client URLs in member lists, so that clients do not bypass the proxy.
    pub proxy_url: String,
}

impl RelayTargets {
    /// Sends a request once.
    pub async fn call(
        &self,
        member: usize,
        credentials: &Credentials,
        request: Request,
    ) -> Result<Response, UpstreamError> {
        let member = self.members.get(member).ok_or(UpstreamError::Unreachable)?;
        match request {
            Request::Invalid(error, _) => Err(UpstreamError::Said(error)),
            Request::Metrics => Ok(Response::Metrics(Vec::new())),
            Request::Health => {
                let probe = RangeRequest {
                    key: Bytes::from_static(b"\0"),
                    ..RangeRequest::default()
                };
                match upstream::call(&self.members, &member, credentials, probe).await {
                    // A permission error proves that the member serves requests.
                    Ok(_)
                    | Err(UpstreamError::Said(ApiError::PermissionDenied))
                    | Err(UpstreamError::Said(ApiError::UserEmpty)) => Ok(Response::Health),
                    Err(error) => Err(error),
                }
            }
            Request::RangeChunk(chunk) => self.read_chunk(&member, credentials, chunk).await,
            request => {
                let mut result =
                    upstream::forward(&self.members, &member, credentials, request).await;
                if let Ok(Response::MemberList(list)) = &mut result {
                    for listed in &mut list.members {
                        listed.client_ur_ls.truncate(1);
                        listed.client_ur_ls.fill(self.proxy_url.clone());
                    }
                }
                result
            }
        }
    }

    /// Reads a chunk of a RangeStream with plain ranges.
    async fn read_chunk(
        &self,
        member: &MemberConnection,
        credentials: &Credentials,
        chunk: RangeChunk,
    ) -> Result<Response, UpstreamError> {
        let read = |range: RangeRequest| upstream::call(&self.members, member, credentials, range);
        let mut response = read(convert::chunk_request(&chunk)).await?;
        let revision = match chunk.request.revision {
            ..=0 => response.header.unwrap_or_default().revision,
            pinned => pinned,
        };
        let sent = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX);
        let last =
            chunk.request.count_only || !response.more || (1..=sent).contains(&chunk.request.limit);
        // The member has counted only the remaining keys.
        if last && chunk.after.is_some() {
            let whole = RangeRequest {
                count_only: true,
                limit: 0,
                ..chunk.request
            };
            response.count = read(whole).await?.count;
        }
        Ok(Response::RangeChunk(RangeChunkResponse {
            response,
            revision,
            last,
        }))
    }

    /// Passes on the responses of a watch stream until it ends, and returns the reason. It reads at
    /// most one flow-control window beyond the bytes that the client has `consumed`.
    pub async fn watch(
        &self,
        member: usize,
        credentials: &Credentials,
        requests: UnboundedReceiver<WatchRequest>,
        mut consumed: watch::Receiver<u64>,
        on_item: impl Fn(StreamItem),
    ) -> UpstreamError {
        let opened = upstream::open_watch(&self.members, member, credentials, requests);
        let mut responses = match opened.await {
            Ok(responses) => responses,
            Err(error) => return error,
        };
        let mut sent = 0;
        loop {
            let response = match responses.message::<WatchResponse>().await {
                Ok(Some(response)) => Box::new(response),
                Ok(None) => return UpstreamError::Lost,
                Err(status) => return upstream::classify_status(&status),
            };
            let bytes = response.encoded_len() as u64;
            sent += bytes;
            on_item(StreamItem::Watch { response, bytes });
            let window =
                consumed.wait_for(|consumed| sent < consumed + limits::STREAM_WINDOW_BYTES);
            if window.await.is_err() {
                return UpstreamError::Lost;
            }
        }
    }
}
