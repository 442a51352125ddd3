//! Splits a RangeStream into chunk requests to the core and converts their responses to messages
//! for the client.
//!
//! Invariants, the same as in etcd: the merged chunks equal the response of Range at the start of
//! the stream. The header, `more` and `count` are set only in the last chunk, because clients that
//! merge chunks keep a `more` set in any of them. The header has the revision of the start, so that
//! a watch from the next revision misses no event, however long the client takes to read.

use std::vec;

use bytes::Bytes;
use fated_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader},
    mvccpb::KeyValue,
};
use prost::Message;

use crate::kernel::{RangeChunk, RangeChunkResponse};

/// Number of keys in the first chunk. The size of the values determines later ones.
const FIRST_CHUNK_KEYS: u64 = 10;

/// State of one RangeStream.
#[derive(Clone, Debug)]
pub struct RangeStreamCursor {
    /// Request for the remaining keys.
    request: RangeRequest,
    /// Copy of the last key that was sent. A slice would keep the buffer of its whole chunk in
    /// memory for as long as the next request is queued in the core, even after the stream ends.
    after: Option<Bytes>,
    keys_max: u64,
    /// Target size of a chunk in bytes.
    target_bytes: usize,
    /// Header of the first response.
    header: Option<ResponseHeader>,
}

/// Message for the client, and whether the stream continues.
#[derive(Clone, PartialEq, Debug)]
pub enum StreamChunk {
    /// Send this chunk, then request the next one.
    More(RangeResponse),
    /// Send this chunk, then end the stream.
    Last(RangeResponse),
}

impl RangeStreamCursor {
    /// Starts a stream for a checked request.
    pub fn new(request: RangeRequest, target_bytes: usize) -> Self {
        Self {
            request,
            after: None,
            keys_max: FIRST_CHUNK_KEYS,
            target_bytes,
            header: None,
        }
    }

    /// Returns the next request to the core.
    pub fn next_request(&self) -> RangeChunk {
        RangeChunk {
            request: self.request.clone(),
            after: self.after.clone(),
            keys_max: self.keys_max,
        }
    }

    /// Processes the core's response. Returns `None` if the response is inconsistent.
    pub fn take(&mut self, chunk: RangeChunkResponse) -> Option<StreamChunk> {
        let mut response = chunk.response;
        let header = response.header.take();
        if self.header.is_none() {
            self.header = header;
        }
        if chunk.last {
            response.header = self.header.take();
            return Some(StreamChunk::Last(response));
        }
        response.more = false;
        response.count = 0;
        // A chunk that is empty but not the last would be requested again endlessly.
        self.after = Some(Bytes::copy_from_slice(&response.kvs.last()?.key));
        // The first chunk fixes the revision, so later reads need no quorum.
        self.request.revision = chunk.revision;
        self.request.serializable = true;
        if self.request.limit > 0 {
            let sent = i64::try_from(response.kvs.len()).unwrap_or(i64::MAX);
            self.request.limit = self.request.limit.saturating_sub(sent).max(1);
        }
        self.keys_max = next_keys(self.keys_max, response.encoded_len(), self.target_bytes);
        Some(StreamChunk::More(response))
    }
}

/// Splits a complete response into chunks. Used for ranges that must be sorted.
#[derive(Debug)]
pub struct ResponseChunks {
    kvs: vec::IntoIter<KeyValue>,
    /// Header, `more` and `count` for the last chunk.
    rest: Option<RangeResponse>,
    target_bytes: usize,
}

impl ResponseChunks {
    /// Ends each chunk with the record that reaches the target size.
    pub fn new(mut whole: RangeResponse, target_bytes: usize) -> Self {
        Self {
            kvs: std::mem::take(&mut whole.kvs).into_iter(),
            rest: Some(whole),
            target_bytes,
        }
    }
}

impl Iterator for ResponseChunks {
    type Item = RangeResponse;

    fn next(&mut self) -> Option<RangeResponse> {
        self.rest.as_ref()?;
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while bytes < self.target_bytes
            && let Some(kv) = self.kvs.next()
        {
            bytes += kv.encoded_len();
            kvs.push(kv);
        }
        let mut chunk = match self.kvs.len() {
            0 => self.rest.take()?,
            _ => RangeResponse::default(),
        };
        chunk.kvs = kvs;
        Some(chunk)
    }
}

/// Doubles the number of keys if chunks are below half of the target size, and halves it if they
/// are above twice that size.
fn next_keys(keys: u64, bytes: usize, target_bytes: usize) -> u64 {
    let next = if bytes < target_bytes / 2 {
        keys.saturating_mul(2)
    } else if bytes > target_bytes.saturating_mul(2) {
        keys / 2
    } else {
        keys
    };
    next.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::Request;

    #[test]
    fn chunks_approach_the_target_size() {
        assert_eq!(next_keys(10, 49, 100), 20);
        assert_eq!(next_keys(10, 50, 100), 10);
        assert_eq!(next_keys(10, 200, 100), 10);
        assert_eq!(next_keys(10, 201, 100), 5);
        assert_eq!(next_keys(1, 5000, 100), 1);
    }

    fn answer(revision: i64, key: &'static str, last: bool) -> RangeChunkResponse {
        let kv = KeyValue {
            key: key.into(),
            ..KeyValue::default()
        };
        RangeChunkResponse {
            response: RangeResponse {
                header: Some(ResponseHeader {
                    revision,
                    ..ResponseHeader::default()
                }),
                kvs: vec![kv],
                more: !last,
                count: 7,
            },
            revision: 5,
            last,
        }
    }

    // Goal: the merged chunks equal the response of Range at the start. Method: the store advances
    // from revision 5 to 9 between the two responses.
    #[test]
    fn only_the_last_chunk_has_header_and_count() {
        let mut chunks = RangeStreamCursor::new(RangeRequest::default(), 100);
        let Some(StreamChunk::More(first)) = chunks.take(answer(5, "a", false)) else {
            panic!("it is not the last");
        };
        assert_eq!((first.header, first.more, first.count), (None, false, 0));
        let question = chunks.next_request();
        assert_eq!(question.after, Some("a".into()));
        assert_eq!(question.request.revision, 5);
        let Some(StreamChunk::Last(last)) = chunks.take(answer(9, "b", true)) else {
            panic!("it is the last");
        };
        assert_eq!(last.header.map(|header| header.revision), Some(5));
        assert_eq!((last.more, last.count), (false, 7));
    }

    // Goal: the next request keeps no memory beyond the size with which it counts.
    #[test]
    fn a_request_does_not_keep_the_previous_chunk() {
        let buffer = Bytes::from(vec![b'k'; 1000]);
        let mut first = answer(5, "", false);
        first.response.kvs[0].key = buffer.slice(..100);
        let mut chunks = RangeStreamCursor::new(RangeRequest::default(), 100);
        assert!(chunks.take(first).is_some());
        assert!(buffer.is_unique());
        assert!(Request::RangeChunk(chunks.next_request()).payload_bytes() >= 100);
    }

    #[test]
    fn a_whole_answer_is_cut_and_nothing_is_lost() {
        let mut whole = answer(5, "a", true).response;
        whole.kvs = vec![whole.kvs[0].clone(); 9];
        for target_bytes in [1, 7, 1000] {
            let chunks: Vec<_> = ResponseChunks::new(whole.clone(), target_bytes).collect();
            assert_eq!(chunks.len(), 9_usize.div_ceil(target_bytes.div_ceil(3)));
            let merged: Vec<_> = chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect();
            assert_eq!(merged, whole.kvs);
            let (last, before) = chunks.split_last().unwrap();
            assert!(before.iter().all(|chunk| chunk.header.is_none()));
            assert_eq!((&last.header, last.count), (&whole.header, 7));
        }
        let none = RangeResponse::default();
        assert_eq!(
            ResponseChunks::new(none.clone(), 9).collect::<Vec<_>>(),
            [none]
        );
    }

    #[test]
    fn an_empty_chunk_before_the_end_is_invalid() {
        let mut chunks = RangeStreamCursor::new(RangeRequest::default(), 100);
        let mut odd = answer(5, "a", false);
        odd.response.kvs.clear();
        assert_eq!(chunks.take(odd), None);
    }
}
