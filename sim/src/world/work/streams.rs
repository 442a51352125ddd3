//! Reads ranges in chunks while other clients write. The combined result must equal that of a
//! single read at the start of the stream, and is recorded as such in the history.

use fated_core::{
    check::chunks::{RangeStreamCursor, StreamChunk},
    kernel::{Request, Response},
};
use fated_proto::etcdserverpb as rpc;

use super::{Job, JobAction, JobContext, ok_response};
use crate::world::operation::CallOutcome;

const LIST_ENDS: &str = "a list in chunks comes to its end";
/// Target size of a chunk in bytes. Small, so that a few keys already need several chunks.
const CHUNK_BYTES: usize = 64;
/// Time for which a client processes a chunk, in nanoseconds.
const CHUNK_PAUSE_NANOS: u64 = 3_000_000;

/// Complete result of a streamed read.
#[derive(Clone, Debug)]
pub struct StreamedRange {
    /// Time of the first request.
    pub sent_at: u64,
    pub request: rpc::RangeRequest,
    pub response: rpc::RangeResponse,
}

/// Creates a job that reads a range in chunks.
pub(super) fn job(request: rpc::RangeRequest) -> Box<dyn Job> {
    Box::new(ChunkReader {
        chunks: Some(RangeStreamCursor::new(request.clone(), CHUNK_BYTES)),
        request,
        sent_at: None,
        kvs: Vec::new(),
        waits: false,
    })
}

#[derive(Debug)]
struct ChunkReader {
    request: rpc::RangeRequest,
    /// State of the production code that requests the chunks. `None` after the end of the stream.
    chunks: Option<RangeStreamCursor>,
    sent_at: Option<u64>,
    kvs: Vec<fated_proto::mvccpb::KeyValue>,
    waits: bool,
}

impl Job for ChunkReader {
    fn next(&mut self, context: &mut JobContext<'_>) -> JobAction {
        let Some(chunks) = &self.chunks else {
            return JobAction::Done;
        };
        if std::mem::take(&mut self.waits) {
            return JobAction::Pause(CHUNK_PAUSE_NANOS);
        }
        self.sent_at.get_or_insert(context.now);
        JobAction::Send(Request::RangeChunk(chunks.next_request()))
    }

    fn on_outcome(&mut self, context: &mut JobContext<'_>, outcome: &CallOutcome) {
        let mut chunks = self.chunks.take();
        let Some(Response::RangeChunk(chunk)) = ok_response(outcome) else {
            return;
        };
        let sent = chunks
            .as_mut()
            .and_then(|chunks| chunks.take(chunk.clone()));
        match sent {
            Some(StreamChunk::More(response)) => {
                if response.header.is_some() || response.more || response.count != 0 {
                    let message = format!("{response:?} is not the last");
                    let guarantee = "the chunks of a list say no more than its last one";
                    context.shared.fail(guarantee, message);
                }
                self.kvs.extend(response.kvs);
                if !self.kvs.is_sorted_by(|one, next| one.key < next.key) {
                    context
                        .shared
                        .fail(LIST_ENDS, format!("{:?} repeats a key", self.request));
                }
                self.chunks = chunks;
                self.waits = true;
            }
            Some(StreamChunk::Last(mut response)) => {
                context.counters.hit("work: list read in chunks");
                self.kvs.append(&mut response.kvs);
                response.kvs = std::mem::take(&mut self.kvs);
                context.shared.streamed.push(StreamedRange {
                    sent_at: self.sent_at.unwrap_or(context.now),
                    request: self.request.clone(),
                    response,
                });
            }
            None => {
                let message = format!("the stream cannot continue after {chunk:?}");
                context.shared.fail(LIST_ENDS, message);
            }
        }
    }
}
