//! Watch streams of clients, their watches, and the responses for them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use fated_core::{
    bound,
    kernel::{Credentials, Instant, StreamId, WatchId, limits},
};
use fated_proto::{
    etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse},
    mvccpb::{Event, event::EventType},
};

use super::sources::WatchTopic;

/// A watch stream of a client.
#[derive(Debug)]
pub(super) struct ClientStream {
    pub credentials: Credentials,
    pub watches: BTreeMap<WatchId, ProxyWatch>,
    /// IDs of watches that ended because of a compaction. As in etcd, each remains in use until it
    /// is cancelled.
    pub ended: BTreeSet<WatchId>,
    pub next_id: i64,
    pub in_flight: u64,
    pub blocked: bool,
    /// Watches without a source, oldest first, each with the size of the response that it has
    /// missed. The entry of a cancelled watch stays until it is the first.
    pub suspended: VecDeque<(WatchId, Option<u64>)>,
    /// Whether the stream is in the queue of those that resume watches.
    pub is_queued: bool,
    /// ID of the watch that is being created. Clients identify new watches by the order of
    /// responses, so later requests are deferred.
    pub creating: Option<WatchId>,
    pub waiting: VecDeque<WatchRequest>,
    /// Memory of `waiting`.
    pub waiting_bytes: usize,
    /// Number of consecutive requests that have arrived while four windows were unread. One
    /// response can have that size, so a single request must not end the stream.
    pub overfull_requests: usize,
    /// Pending progress request: the sources that have not responded, and the lowest revision so
    /// far. The set is empty while the request waits to be repeated.
    pub progress: Option<(BTreeSet<StreamId>, i64)>,
    /// Time before which a further request of the client does not replace the pending one.
    pub progress_repeat_at: Instant,
}

/// A watch of a client.
#[derive(Debug)]
pub(super) struct ProxyWatch {
    pub topic: WatchTopic,
    pub no_put: bool,
    pub no_delete: bool,
    pub progress_notify: bool,
    pub next: i64,
    /// Lowest revision at which progress is reported: the start revision, or that of the creation.
    pub progress_floor: i64,
    /// Revision of the last event or progress notification sent to the client.
    pub sent_revision: i64,
    /// Time of that response, or of the creation.
    pub sent_at: Instant,
    pub source: Option<StreamId>,
    /// Whether the client has been notified of the creation.
    pub created_sent: bool,
}

impl ProxyWatch {
    /// Returns true if an event must be sent to the client.
    pub fn matches(&self, event: &Event) -> bool {
        let Some(kv) = &event.kv else { return false };
        let filtered = match event.r#type() {
            EventType::Put => self.no_put,
            EventType::Delete => self.no_delete,
        };
        let early = kv.mod_revision < self.next;
        !filtered && !early
    }

    /// Returns true if a periodic notification may report this revision, and records it.
    pub fn take_notification(&mut self, revision: i64, now: Instant) -> bool {
        let is_next = self.progress_floor.max(self.sent_revision) <= revision;
        let is_sent = self.progress_notify && is_next;
        if is_sent {
            (self.sent_revision, self.sent_at) = (revision, now);
            self.next = self.next.max(revision + 1);
        }
        is_sent
    }
}

impl ClientStream {
    /// Returns the maximum number of unread bytes for one stream, given the number for all streams.
    pub fn window(all_in_flight: u64) -> u64 {
        match all_in_flight >= limits::STREAM_WINDOWS_BYTES_MAX {
            true => limits::STREAM_WINDOW_BYTES_MIN,
            false => Self::full_window(),
        }
    }

    /// Returns the window of a stream while all streams together have few unread bytes.
    pub fn full_window() -> u64 {
        bound!(limits::STREAM_WINDOW_BYTES)
    }

    /// Returns the ID of a new watch: the requested one, or the next free one if it is 0. Returns
    /// `None` if the ID is in use.
    pub fn allocate_id(&mut self, requested: WatchId) -> Option<WatchId> {
        let is_taken = |id| self.watches.contains_key(&id) || self.ended.contains(&id);
        if requested.get() != 0 {
            return (!is_taken(requested)).then_some(requested);
        }
        let mut id = self.next_id;
        while is_taken(WatchId::new(id)) {
            id += 1;
        }
        self.next_id = id + 1;
        Some(WatchId::new(id))
    }
}

/// Returns an empty response with this header.
pub(super) fn empty_watch_response(header: &ResponseHeader) -> WatchResponse {
    WatchResponse {
        header: Some(*header),
        ..WatchResponse::default()
    }
}

/// Returns the response for a watch that was rejected.
pub(super) fn rejection(reason: String, header: &ResponseHeader) -> WatchResponse {
    WatchResponse {
        watch_id: WatchId::STREAM.get(),
        created: true,
        canceled: true,
        cancel_reason: reason,
        ..empty_watch_response(header)
    }
}

/// Returns a progress notification for this revision.
pub(super) fn progress(watch_id: i64, revision: i64, header: &ResponseHeader) -> WatchResponse {
    WatchResponse {
        watch_id,
        ..empty_watch_response(&ResponseHeader {
            revision,
            ..*header
        })
    }
}

/// Returns the events for one watch, in as many fragments as needed.
pub(super) fn matching_events(
    parts: &[(Arc<WatchResponse>, u64)],
    watch: &ProxyWatch,
) -> Vec<WatchResponse> {
    let matching_events = parts.iter().map(|(part, _)| WatchResponse {
        header: part.header,
        fragment: true,
        events: (part.events.iter())
            .filter(|event| watch.matches(event))
            .map(copy_event)
            .collect(),
        ..WatchResponse::default()
    });
    let mut matching_events: Vec<WatchResponse> = matching_events
        .filter(|part| !part.events.is_empty())
        .collect();
    if let Some(last) = matching_events.last_mut() {
        last.fragment = false;
    }
    matching_events
}

/// Returns a deep copy. A clone would keep the whole response of the member in memory, while the
/// window of a client that does not read counts only this event.
fn copy_event(event: &Event) -> Event {
    let mut copy = event.clone();
    for kv in copy.kv.iter_mut().chain(&mut copy.prev_kv) {
        kv.key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::copy_from_slice(&kv.value);
    }
    copy
}

#[cfg(test)]
mod tests {
    use fated_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_filtered_response_does_not_keep_the_omitted_events() {
        let watch = ProxyWatch {
            topic: WatchTopic {
                token: None,
                key: Bytes::new(),
                range_end: Bytes::new(),
                prev_kv: true,
                fragment: false,
            },
            no_put: true,
            no_delete: false,
            progress_notify: false,
            next: 0,
            progress_floor: 0,
            sent_revision: 0,
            sent_at: Instant::ZERO,
            source: None,
            created_sent: true,
        };
        let message = Bytes::from(b"kv and a large put".to_vec());
        let kv = Some(KeyValue {
            key: message.slice(..1),
            value: message.slice(1..2),
            ..KeyValue::default()
        });
        let deletion = Event {
            r#type: EventType::Delete.into(),
            kv: kv.clone(),
            prev_kv: kv,
        };
        let response = WatchResponse {
            events: vec![deletion],
            ..WatchResponse::default()
        };
        let filtered = matching_events(&[(Arc::new(response), 0)], &watch);
        assert_eq!(filtered[0].events.len(), 1);
        assert!(message.is_unique());
    }
}
