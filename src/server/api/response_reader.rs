//! Reads the messages of a streamed gRPC response, for the JSON gateway and the gRPC proxy.
//!
//! The buffer of tonic's `Streaming` keeps the size of the largest message until the stream ends:
//! 300 MB for 300 watches of a 1 MB value.
//!
//! Invariant: each response has its own allocation, and the reader keeps no reference to it.

use std::mem;

use bytes::Bytes;
use fated_http2::framing::{PREFIX_BYTES, UNCOMPRESSED, read_prefix};
use http::Response;
use http_body_util::BodyExt;
use prost::Message;
use tonic::{Code, Status, Streaming, body::Body};
use tonic_prost::ProstCodec;

/// Reads the responses of one stream.
pub struct ResponseReader {
    body: Body,
    /// Rest of the last frame.
    frame: Bytes,
    /// Received part of the next message, with its prefix.
    received: Vec<u8>,
    message_bytes_max: usize,
}

impl ResponseReader {
    /// Creates a reader, unless the headers of the response already end the call.
    pub async fn new(response: Response<Body>, message_bytes_max: usize) -> Result<Self, Status> {
        let (head, body) = response.into_parts();
        if let Some(status) = Status::from_header_map(&head.headers) {
            return Err(status);
        }
        if !head.status.is_success() {
            // tonic converts the HTTP status of an intermediary to a gRPC status.
            let decoder = ProstCodec::<(), ()>::raw_decoder(Default::default());
            let mut empty =
                Streaming::new_response(decoder, Body::empty(), head.status, None, None);
            empty.message().await?;
        }
        Ok(Self {
            body,
            frame: Bytes::new(),
            received: Vec::new(),
            message_bytes_max,
        })
    }

    /// Returns the next response, or `None` if the stream has ended without an error status.
    pub async fn message<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let response = self.encoded().await?.map(M::decode).transpose();
        response.map_err(|error| Status::internal(error.to_string()))
    }

    /// Like `message`, but does not decode the response.
    pub(super) async fn encoded(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(length) = self.next_length().await? else {
            return Ok(None);
        };
        let is_complete = self.receive(PREFIX_BYTES + length).await?;
        Ok(is_complete.then(|| Bytes::from(mem::take(&mut self.received)).slice(PREFIX_BYTES..)))
    }

    /// Reads until `received` has `bytes` bytes. Returns false if the stream ends before.
    async fn receive(&mut self, bytes: usize) -> Result<bool, Status> {
        while self.received.len() < bytes {
            let missing = bytes - self.received.len();
            if self.frame.is_empty() {
                let Some(frame) = self.body.frame().await.transpose()? else {
                    return Ok(false);
                };
                if let Some(trailers) = frame.trailers_ref() {
                    let status = Status::from_header_map(trailers);
                    let error = status.filter(|status| status.code() != Code::Ok);
                    return error.map_or(Ok(false), Err);
                }
                self.frame = frame.into_data().unwrap_or_default();
            }
            let part = self.frame.split_to(missing.min(self.frame.len()));
            self.received.reserve_exact(missing);
            self.received.extend_from_slice(&part);
        }
        Ok(true)
    }

    /// Returns the length of the next response before its memory is allocated, or `None` if the
    /// stream has ended without an error status.
    pub async fn next_length(&mut self) -> Result<Option<usize>, Status> {
        self.receive(PREFIX_BYTES).await?;
        let Some(prefix) = self.received.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let (flag, length) = read_prefix(prefix);
        if flag != UNCOMPRESSED {
            return Err(Status::internal(format!(
                "unexpected compression flag {flag}"
            )));
        }
        if length > self.message_bytes_max {
            let text = format!("a response of {length} bytes is too long; raise --max-recv-bytes");
            return Err(Status::out_of_range(text));
        }
        Ok(Some(length))
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::{
        etcdserverpb::WatchResponse,
        mvccpb::{Event, KeyValue},
    };
    use http::{HeaderMap, StatusCode};
    use http_body_util::Full;

    use super::*;

    /// Goal: the reader keeps no reference to a response, wherever a frame ends.
    #[tokio::test]
    async fn a_response_has_its_own_allocation() {
        let kv = Some(KeyValue {
            value: "value".into(),
            ..KeyValue::default()
        });
        let sent = WatchResponse {
            events: vec![Event {
                kv,
                ..Event::default()
            }],
            ..WatchResponse::default()
        };
        let length = sent.encoded_len();
        let message = [vec![0, 0, 0, 0, length as u8], sent.encode_to_vec()].concat();
        let stream = Bytes::from(message.repeat(2));
        for cut in 0..stream.len() {
            let mut trailers = HeaderMap::new();
            Status::aborted("end").add_header(&mut trailers).unwrap();
            let trailers = std::future::ready(Some(Ok(trailers)));
            let body = Body::new(Full::new(stream.slice(cut..)).with_trailers(trailers));
            let mut reader = ResponseReader::new(Response::new(body), length)
                .await
                .unwrap();
            reader.frame = stream.slice(..cut);
            for _ in 0..2 {
                let response: WatchResponse = reader.message().await.unwrap().unwrap();
                assert_eq!(response, sent);
                assert!(response.events[0].kv.as_ref().unwrap().value.is_unique());
                assert_eq!(reader.received.capacity(), 0);
            }
            assert_eq!(reader.encoded().await.unwrap_err().code(), Code::Aborted);
        }
    }

    #[tokio::test]
    async fn failures_have_the_codes_of_tonic() {
        for (prefix, code) in [
            ([0, 0, 0, 0, 9], Code::OutOfRange),
            ([1; 5], Code::Internal),
        ] {
            let body = Body::new(Full::new(Bytes::from(prefix.to_vec())));
            let mut reader = ResponseReader::new(Response::new(body), 8).await.unwrap();
            assert_eq!(reader.encoded().await.unwrap_err().code(), code);
        }
        let mut forbidden = Response::new(Body::empty());
        *forbidden.status_mut() = StatusCode::FORBIDDEN;
        for response in [forbidden, Status::permission_denied("").into_http()] {
            let status = ResponseReader::new(response, 8).await.err().unwrap();
            assert_eq!(status.code(), Code::PermissionDenied);
        }
    }
}
