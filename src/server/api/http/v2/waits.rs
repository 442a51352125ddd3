//! Serves `wait=true`: returns the first change since an index, or else the next one. With
//! `stream=true`, returns all changes that follow too.
//!
//! The headers are sent at once, as clients expect.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use fated_core::kernel::{ApiError, Credentials, Request, Response as CoreResponse};
use fated_proto::{etcdserverpb::RangeRequest, fated::v2::event::Action};
use fated_v2::{EventMatch, Path, WaitExchange, WaitResult, index_of, layout};
use http::Response;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;

use super::{
    ExchangeError, StatusCode, add_index_headers, dispatcher::EventSubscription, json, json_page,
    run,
};
use crate::api::{Handle, memory::MemoryCharge};

/// A client that waits for a change. As for a watch, only its first read is authorized. The later
/// ones are those of the member, because the token of a request with a password expires.
struct LongPoll {
    handle: Handle,
    path: Path,
    recursive: bool,
    stream: bool,
    lines: mpsc::Sender<Result<Frame<Bytes>, Infallible>>,
    /// Identifies the connection for which events and lines count.
    charge: MemoryCharge,
    _permit: OwnedSemaphorePermit,
}

/// Returns a response whose body contains the awaited events.
pub(super) async fn respond(
    handle: &Handle,
    credentials: Credentials,
    (path, recursive, since): (Path, bool, u64),
    stream: bool,
) -> Result<Response<Body>, ExchangeError> {
    let permit = Arc::clone(&handle.v2().waits).try_acquire_owned();
    let permit = permit.map_err(|_| ExchangeError::Store(ApiError::TooManyRequests))?;
    let charge = MemoryCharge::current();
    let subscription = EventSubscription::new(handle, &path, recursive, &charge);
    let mut waiting = WaitExchange::new(path.clone(), recursive, since);
    let waited = run(handle, &credentials, &mut waiting).await?;
    let mut response = json_page(StatusCode::OK, Bytes::new());
    add_index_headers(handle, waited.index, &mut response).await;
    let (lines, receiver) = mpsc::channel(1);
    let long_poll = LongPoll {
        handle: handle.clone(),
        path,
        recursive,
        stream,
        lines,
        charge,
        _permit: permit,
    };
    tokio::spawn(async move {
        let sender = long_poll.lines.clone();
        tokio::select! {
            () = long_poll.wait(subscription, waiting, waited) => {}
            () = sender.closed() => {}
        }
    });
    let lines = StreamBody::new(ReceiverStream::new(receiver));
    Ok(response.map(|_| Body::new(lines)))
}

impl LongPoll {
    async fn wait(
        &self,
        mut subscription: EventSubscription,
        mut waiting: WaitExchange,
        mut waited: WaitResult,
    ) {
        let first_new = waited.index.saturating_add(1);
        loop {
            let lines = self.stored_lines(&mut waiting, &mut waited);
            let resubscribe = match lines.is_empty() {
                false => self.send_events(lines).await,
                true => {
                    self.listen(&mut subscription, &waiting, &mut waited.next)
                        .await
                }
            };
            if !resubscribe {
                return;
            }
            subscription =
                EventSubscription::new(&self.handle, &self.path, self.recursive, &self.charge);
            waiting = WaitExchange::new(self.path.clone(), self.recursive, waited.next)
                .with_first_new(first_new);
            match run(&self.handle, &Credentials::MEMBER, &mut waiting).await {
                Ok(found) => waited = found,
                // The response ends. The client repeats the request and then receives the error.
                Err(_) => return,
            }
        }
    }

    /// Converts the events that a search has found, and advances `waited` beyond them. They would
    /// keep their page of the history in memory until the client reads.
    fn stored_lines(&self, waiting: &mut WaitExchange, waited: &mut WaitResult) -> Vec<Bytes> {
        let mut further = waiting.take_further_events();
        further.retain(|_| self.stream);
        if let Some(last) = further.last() {
            waited.next = index_of(last) + 1;
        }
        let line = |event| self.charge.count_until_dropped(json::event(&event, true));
        waited
            .event
            .take()
            .into_iter()
            .chain(further)
            .map(line)
            .collect()
    }

    /// Sends events. Returns true if the client expects more.
    async fn send_events(&self, lines: impl IntoIterator<Item = Bytes>) -> bool {
        for line in lines {
            if self.lines.send(Ok(Frame::data(line))).await.is_err() {
                return false;
            }
        }
        self.stream
    }

    /// Sends matching events from index `next` on. Returns true if the listener was dropped and the
    /// stored events must be read again, and false if the response is complete.
    async fn listen(
        &self,
        subscription: &mut EventSubscription,
        waiting: &WaitExchange,
        next: &mut u64,
    ) -> bool {
        // Revision in which the node has expired. A directory above it can expire in the same
        // transaction, and the previous revision then still has the node.
        let mut expired_at = None;
        while let Some((indexed, charge)) = subscription.events.recv().await {
            let event_match = match expired_at == Some(indexed.revision) {
                true => EventMatch::Passes,
                false => waiting.match_event(&indexed.event),
            };
            let changed = indexed.event.node.as_ref().map(|node| &node.path);
            if indexed.event.action() == Action::Expire
                && (event_match == EventMatch::IfThere || changed == Some(self.path.bytes()))
            {
                expired_at = Some(indexed.revision);
            }
            if indexed.index < *next {
                continue;
            }
            *next = indexed.index + 1;
            let matches = match event_match {
                EventMatch::Passes => false,
                EventMatch::Matches => true,
                EventMatch::IfThere => self.existed_at(indexed.revision - 1).await,
            };
            let line = || charge.keep_until_dropped(indexed.json());
            if matches && !self.send_events([line()]).await {
                return false;
            }
        }
        true
    }

    /// Returns true if the node existed at a revision, or if that revision cannot be read.
    async fn existed_at(&self, revision: i64) -> bool {
        let request = RangeRequest {
            key: layout::node(&self.path),
            revision,
            serializable: true,
            count_only: true,
            ..RangeRequest::default()
        };
        let response = self
            .handle
            .call(Credentials::MEMBER, Request::Range(request))
            .await;
        match response.map(CoreResponse::joined) {
            Ok(CoreResponse::Range(range)) => range.count > 0,
            Ok(_) | Err(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use fated_proto::{
        fated::v2::{Event, Node, Shown},
        mvccpb::KeyValue,
    };
    use prost::Message;

    use super::*;
    use crate::api::{ApiLimits, memory::ClientMemory, metrics::ApiMetrics};

    /// Returns the record of an event in which a directory expires.
    fn expiry(path: &'static str, index: u64, revision: i64) -> KeyValue {
        let shown = Shown {
            path: path.into(),
            node: Some(Node {
                dir: true,
                modified_index: index,
                ..Node::default()
            }),
            ttl: 0,
        };
        let event = Event {
            action: Action::Expire as i32,
            node: Some(shown.clone()),
            prev_node: Some(shown),
            refresh: false,
        };
        KeyValue {
            key: layout::event(index),
            value: event.encode_to_vec().into(),
            mod_revision: revision,
            ..KeyValue::default()
        }
    }

    /// Returns the number of lines that a stream of `/a/b/c` receives for these records. The core
    /// has stopped, so the node counts as existing in every revision.
    async fn streamed_lines(records: Vec<KeyValue>) -> usize {
        let (events, _) = mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        handle.close();
        let (lines, receiver) = mpsc::channel(records.len());
        let path = Path::clean(b"/a/b/c");
        let charge = MemoryCharge::current();
        let mut subscription = EventSubscription::new(&handle, &path, false, &charge);
        for record in records {
            handle.v2().dispatcher.dispatch(record);
        }
        handle.v2().dispatcher.drop_all_listeners();
        let waiting = WaitExchange::new(path.clone(), false, 0);
        let long_poll = LongPoll {
            handle: handle.clone(),
            path,
            recursive: false,
            stream: true,
            lines,
            charge,
            _permit: Arc::clone(&handle.v2().waits).try_acquire_owned().unwrap(),
        };
        assert!(long_poll.listen(&mut subscription, &waiting, &mut 1).await);
        receiver.len()
    }

    #[tokio::test]
    async fn a_node_that_expires_with_its_directory_is_reported_once() {
        for first in ["/a/b/c", "/a/b"] {
            for (revision, expected) in [(5, 1), (6, 2)] {
                let records = vec![expiry(first, 1, 5), expiry("/a", 2, revision)];
                assert_eq!(streamed_lines(records).await, expected, "{first}");
            }
        }
    }

    #[tokio::test]
    async fn a_listener_has_room_for_a_transaction_of_small_events() {
        let records = (1..=64).map(|index| expiry("/a/b/c", index, index.cast_signed()));
        assert_eq!(streamed_lines(records.collect()).await, 64);
    }

    #[tokio::test]
    async fn an_event_with_a_wrong_index_hides_no_later_ones() {
        let misplaced = KeyValue {
            key: layout::event(1),
            ..expiry("/a/b/c", 100, 5)
        };
        for wrong in [misplaced, expiry("/a/b/c", u64::MAX, 5)] {
            let records = vec![wrong, expiry("/a/b/c", 2, 6), expiry("/a/b/c", 3, 7)];
            assert_eq!(streamed_lines(records).await, 2);
        }
    }

    /// Goal: an event counts once, for as long as any listener holds it or its line.
    #[tokio::test]
    async fn a_new_event_counts_until_its_last_listener_has_sent_it() {
        let (events, _queue) = mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        let memory = ClientMemory::new(ApiMetrics::default().memory_gauges());
        let (lines, mut receiver) = mpsc::channel(1);
        let long_poll = LongPoll {
            handle: handle.clone(),
            path: Path::default(),
            recursive: true,
            stream: false,
            lines,
            charge: memory.open_account().charge(),
            _permit: Arc::clone(&handle.v2().waits).try_acquire_owned().unwrap(),
        };
        let [mut first, second] = [(); 2]
            .map(|()| EventSubscription::new(&handle, &Path::default(), true, &long_poll.charge));
        // The event has the path twice.
        let path = format!("/{}", "a".repeat(1 << 20)).leak();
        handle.v2().dispatcher.dispatch(expiry(path, 1, 5));
        assert_eq!(memory.bytes(), 2 << 20);
        drop(second);
        assert_eq!(memory.bytes(), 2 << 20);
        let waiting = WaitExchange::new(Path::default(), true, 0);
        assert!(!long_poll.listen(&mut first, &waiting, &mut 1).await);
        assert_eq!(memory.bytes(), 2 << 20);
        drop(receiver.recv().await);
        assert_eq!(memory.bytes(), 0);
    }

    #[tokio::test]
    async fn a_stored_event_counts_until_it_is_sent() {
        let (events, _queue) = mpsc::unbounded_channel();
        let handle = Handle::new(events, ApiLimits::default());
        let memory = ClientMemory::new(ApiMetrics::default().memory_gauges());
        let (lines, mut receiver) = mpsc::channel(1);
        let long_poll = LongPoll {
            handle: handle.clone(),
            path: Path::default(),
            recursive: true,
            stream: false,
            lines,
            charge: memory.open_account().charge(),
            _permit: Arc::clone(&handle.v2().waits).try_acquire_owned().unwrap(),
        };
        let node = Some(Shown {
            path: vec![b'a'; 1 << 20].into(),
            ..Shown::default()
        });
        let event = Some(Event {
            node,
            ..Event::default()
        });
        let waited = WaitResult {
            index: 1,
            event,
            next: 2,
        };
        let subscription =
            EventSubscription::new(&handle, &Path::default(), true, &long_poll.charge);
        let waiting = WaitExchange::new(Path::default(), true, 1);
        long_poll.wait(subscription, waiting, waited).await;
        assert_eq!(memory.bytes(), 1 << 20);
        drop(receiver.recv().await);
        assert_eq!(memory.bytes(), 0);
    }
}
