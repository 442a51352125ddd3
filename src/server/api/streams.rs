//! The API layer's side of watch streams: forwards requests to the core, and combines the core's
//! responses into pieces whose bytes are credited back at once.
//!
//! Invariant: when the connection drops a stream, it is closed in the core too.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use fated_core::{
    kernel::{ApiError, Credentials, Event, StreamId, StreamRequest},
    watch::EXPIRED_TOKEN_FILTER,
};
use fated_http2::framing;
use fated_proto::etcdserverpb::{
    self as rpc, watch_create_request::FilterType, watch_request::RequestUnion,
};
use hyper::body::{Body as HttpBody, Frame};
use tokio_stream::Stream;
use tonic::Status;

use super::{
    Handle,
    handle::HandleInner,
    stream_queue::{PIECE_BYTES, QueuedItem, StreamQueue},
};

/// Number of items for which an empty queue keeps memory. No limit counts it, and a client that has
/// paused once would otherwise keep about 1 MB for as long as its stream.
const QUEUE_ITEMS_KEPT: usize = 64;
/// Filters of a watch that have an effect.
const KNOWN_FILTERS: [i32; 3] = [
    FilterType::Noput as i32,
    FilterType::Nodelete as i32,
    EXPIRED_TOKEN_FILTER,
];

impl Handle {
    /// Opens a watch stream. Returns one half that sends requests and one that receives responses.
    pub fn open_stream(
        &self,
        credentials: Credentials,
    ) -> Result<(StreamRequests, StreamItems), ApiError> {
        let (stream, queue) = self.shared.open_stream(credentials)?;
        let requests = StreamRequests {
            shared: Arc::clone(&self.shared),
            stream,
            queue: Arc::clone(&queue),
        };
        let items = StreamItems {
            shared: Arc::clone(&self.shared),
            stream,
            queue,
            ended: false,
        };
        Ok((requests, items))
    }
}

/// Sends the requests of one watch stream.
#[derive(Debug)]
pub struct StreamRequests {
    shared: Arc<HandleInner>,
    stream: StreamId,
    queue: Arc<StreamQueue>,
}

impl StreamRequests {
    /// Sends a request to the core.
    pub fn send(&self, mut request: rpc::WatchRequest) {
        if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
            // A request may wait, and the limits count only its decoded fields. Slices would keep
            // the whole message in memory, with its unknown fields.
            create.key = Bytes::copy_from_slice(&create.key);
            create.range_end = Bytes::copy_from_slice(&create.range_end);
            // A filter takes four times its encoded size, and a request can have millions.
            let known = KNOWN_FILTERS.into_iter();
            create.filters = known.filter(|it| create.filters.contains(it)).collect();
            self.queue.lock().watches.on_create(create);
        }
        self.shared.on_stream_request(self.stream, &request);
        self.shared.send_event(Event::StreamItem {
            stream: self.stream,
            item: StreamRequest::Watch(request),
        });
    }

    /// Ends the stream with a status from the API layer.
    pub fn fail(&self, status: Status) {
        self.queue.fail(status);
    }
}

/// Result of taking one item from the queue.
enum ItemProgress {
    /// The whole item was taken. Contains whether another one may follow.
    Complete(bool),
    /// A part of the item was taken. Contains the credit for it.
    Partial(u64),
}

/// Receives the responses of one watch stream. Dropping it closes the stream.
#[derive(Debug)]
pub struct StreamItems {
    shared: Arc<HandleInner>,
    stream: StreamId,
    queue: Arc<StreamQueue>,
    ended: bool,
}

impl StreamItems {
    /// Takes items from the queue while `each` accepts more, and credits their bytes back to the
    /// core.
    fn poll_take(
        &mut self,
        cx: &mut Context<'_>,
        mut each: impl FnMut(&mut QueuedItem, usize) -> ItemProgress,
    ) -> Poll<Option<Result<(), Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let mut backlog = self.queue.lock();
        if backlog.items.is_empty() {
            backlog.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        if matches!(backlog.items.front(), Some(QueuedItem::End(_))) {
            self.ended = true;
            return match backlog.items.pop_front() {
                Some(QueuedItem::End(status)) => Poll::Ready(Some(Err(status))),
                Some(QueuedItem::Response(..) | QueuedItem::Shared(..) | QueuedItem::Large(_))
                | None => {
                    unreachable!("the first item is an End")
                }
            };
        }
        let metrics = self.shared.instruments().watch();
        let mut taken = metrics.start_batch(backlog.since.elapsed());
        let (mut credit, mut freed) = (0, 0);
        let mut has_capacity = true;
        while has_capacity && let Some(mut queued) = backlog.items.pop_front() {
            let progress = each(&mut queued, backlog.items.len());
            match (progress, queued.response()) {
                (ItemProgress::Complete(more), Some((response, bytes))) => {
                    taken.add(response);
                    credit += bytes;
                    freed += queued.unshared_bytes();
                    has_capacity = more;
                }
                (ItemProgress::Partial(bytes), _) => {
                    credit += bytes;
                    backlog.items.push_front(queued);
                    break;
                }
                // The end of the stream is taken by the next call.
                (ItemProgress::Complete(_), None) => {
                    backlog.items.push_front(queued);
                    break;
                }
            }
        }
        backlog.unshared.release(freed);
        if backlog.items.is_empty() {
            backlog.items.shrink_to(QUEUE_ITEMS_KEPT);
        }
        drop(backlog);
        taken.end();
        self.shared.send_event(Event::StreamCredit {
            stream: self.stream,
            bytes: credit,
        });
        Poll::Ready(Some(Ok(())))
    }

    /// Appends waiting responses as gRPC messages until `out` holds `PIECE_BYTES`. Returns `None`
    /// after the end of the stream. The last message may continue in the next piece.
    pub fn poll_piece(
        &mut self,
        out: &mut BytesMut,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<(), Status>>> {
        self.poll_take(cx, |queued, following| match queued.put(following, out) {
            None => ItemProgress::Complete(
                out.len() < fated_core::bound!("watch piece_bytes", PIECE_BYTES),
            ),
            Some(credit) => ItemProgress::Partial(credit),
        })
    }
}

impl Stream for StreamItems {
    type Item = Result<rpc::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut next = None;
        let taken = self.poll_take(cx, |queued, _| {
            next = queued.to_response();
            ItemProgress::Complete(false)
        });
        Poll::Ready(match ready!(taken) {
            Some(Ok(())) => next.map(Ok),
            Some(Err(status)) => Some(Err(status)),
            None => None,
        })
    }
}

impl Drop for StreamItems {
    fn drop(&mut self) {
        self.shared.close_stream(self.stream);
        self.queue.discard(self.shared.instruments().watch());
    }
}

/// Response body of a watch: the responses in pieces, then the trailers.
#[derive(Debug)]
pub struct StreamBody {
    items: StreamItems,
    ended: bool,
}

impl StreamBody {
    /// Creates a body that sends these items.
    pub fn new(items: StreamItems) -> Self {
        Self {
            items,
            ended: false,
        }
    }
}

impl HttpBody for StreamBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let mut piece = BytesMut::new();
        let trailers = match ready!(self.items.poll_piece(&mut piece, cx)) {
            Some(Ok(())) => return Poll::Ready(Some(Ok(Frame::data(piece.freeze())))),
            Some(Err(status)) => framing::status_trailers(&status),
            None => framing::ok_trailers(),
        };
        self.ended = true;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}

#[cfg(test)]
mod tests;
