//! Events for many watches. Each event is built and measured once. Watches share the data through
//! clones of `Bytes`.

use std::sync::Arc;

use fated_proto::{
    etcdserverpb as rpc,
    mvccpb::{Event, event::EventType},
};
use prost::{
    Message,
    encoding::{int64, message::encoded_len},
};

use super::{History, watcher::Watcher};
use crate::{
    kernel::{DiskError, WatchId},
    mutant,
};

/// Maximum number of bytes that the caller adds to a response by setting cluster, member and term
/// in its header.
const HEADER_FILL_BYTES: usize = 3 * 11;
/// Memory of a pending response and of each of its events, in bytes. Rounded up, so that windows do
/// not depend on the platform.
const RESPONSE_OVERHEAD_BYTES: usize = 256;
const EVENT_OVERHEAD_BYTES: usize = 384;
const _: () = assert!(size_of::<rpc::WatchResponse>() <= RESPONSE_OVERHEAD_BYTES);
const _: () = assert!(size_of::<Event>() <= EVENT_OVERHEAD_BYTES);
/// Field number of `WatchResponse.watch_id`.
const WATCH_ID_TAG: u32 = 2;
/// Field number of `WatchResponse.events`.
const EVENTS_TAG: u32 = 11;

/// Events in revision order, with and without the previous value.
#[derive(Debug)]
pub(super) struct EventBatch {
    /// Header for shared responses, except for its revision.
    pub shared_header: rpc::ResponseHeader,
    items: Vec<BatchEvent>,
    shared: Option<CachedResponse>,
}

/// Response that was last built for several watches.
#[derive(Debug)]
struct CachedResponse {
    positions: Vec<usize>,
    prev_kv: bool,
    response: Arc<rpc::WatchResponse>,
    /// Encoded size in bytes, without the watch id.
    bytes: usize,
}

/// Event of a batch.
#[derive(Debug)]
pub(super) struct BatchEvent {
    /// Revision of the event.
    pub revision: i64,
    /// Event without the previous value.
    pub event: Event,
    bytes: usize,
    /// Event with the previous value, and its encoded size. Read when the first watch needs it.
    with_prev: Option<(Event, usize)>,
}

impl EventBatch {
    /// Creates a batch from the events of whole revisions, in order.
    pub fn new<'a>(revisions: impl Iterator<Item = (i64, &'a [Event])>) -> Self {
        let mut items: Vec<BatchEvent> = Vec::new();
        for (revision, events) in revisions {
            assert!(
                items.last().is_none_or(|last| last.revision < revision),
                "revisions in order"
            );
            items.extend(events.iter().map(|event| BatchEvent::new(revision, event)));
        }
        Self {
            items,
            shared: None,
            shared_header: rpc::ResponseHeader::default(),
        }
    }

    /// Returns the events.
    pub fn items(&self) -> &[BatchEvent] {
        &self.items
    }

    /// Returns the events at these positions in the form requested by the watch, each with its
    /// encoded size.
    pub fn take(
        &mut self,
        positions: &[usize],
        watcher: &Watcher,
        store: &dyn History,
    ) -> Result<Vec<(Event, usize)>, DiskError> {
        let mut taken = Vec::with_capacity(positions.len());
        for position in positions {
            let item = &mut self.items[*position];
            if watcher.prev_kv {
                taken.push(item.with_prev(store)?.clone());
            } else {
                taken.push((item.event.clone(), item.bytes));
            }
        }
        Ok(taken)
    }

    /// Returns the number of positions after which the previous values reach `bytes_max`. Counts
    /// whole revisions, at least one.
    pub fn count_within(
        &mut self,
        positions: &[usize],
        bytes_max: usize,
        store: &dyn History,
    ) -> Result<usize, DiskError> {
        let (mut bytes, mut revision) = (0, 0);
        for (count, position) in positions.iter().enumerate() {
            let item = &mut self.items[*position];
            if item.revision != revision && count > 0 && bytes >= bytes_max {
                return Ok(count);
            }
            revision = item.revision;
            bytes += item.with_prev(store)?.1 - item.bytes;
        }
        Ok(positions.len())
    }

    /// Returns a response with these events that all watches with the same options share, and its
    /// size for this watch. Returns `None` if the response has to be split for this watch.
    pub fn shared(
        &mut self,
        (id, watcher): (WatchId, &Watcher),
        positions: &[usize],
        revision: i64,
        fragment_bytes: usize,
        store: &dyn History,
    ) -> Result<Option<(Arc<rpc::WatchResponse>, u64)>, DiskError> {
        let known = self
            .shared
            .as_ref()
            .is_some_and(|known| known.prev_kv == watcher.prev_kv && known.positions == positions);
        if !known {
            let events = self.take(positions, watcher, store)?;
            let bytes: usize = events.iter().map(|(_, bytes)| bytes).sum();
            let mut response = rpc::WatchResponse {
                header: Some(header(revision)),
                ..Default::default()
            };
            let bytes = bytes + response.encoded_len() + HEADER_FILL_BYTES;
            response.header = Some(rpc::ResponseHeader {
                revision,
                ..self.shared_header
            });
            response.events = events.into_iter().map(|(event, _)| event).collect();
            self.shared = Some(CachedResponse {
                positions: positions.to_vec(),
                prev_kv: watcher.prev_kv,
                response: Arc::new(response),
                bytes,
            });
        }
        let known = self.shared.as_ref().expect("the value was set above");
        let bytes = known.bytes + watch_id_bytes(id);
        if watcher.fragment && bytes >= fragment_bytes {
            return Ok(None);
        }
        Ok(Some((Arc::clone(&known.response), bytes as u64)))
    }
}

impl BatchEvent {
    fn new(revision: i64, event: &Event) -> Self {
        let kv = event.kv.as_ref().expect("an event has a key");
        assert_eq!(
            kv.mod_revision, revision,
            "an event belongs to its revision"
        );
        let event = Event {
            r#type: event.r#type,
            kv: event.kv.clone(),
            prev_kv: None,
        };
        Self {
            revision,
            bytes: encoded_len(EVENTS_TAG, &event),
            event,
            with_prev: None,
        }
    }

    /// Returns the key of the event.
    pub fn key(&self) -> &[u8] {
        event_key(&self.event)
    }

    fn with_prev(&mut self, store: &dyn History) -> Result<&(Event, usize), DiskError> {
        if self.with_prev.is_none() {
            let kv = self.event.kv.as_ref().expect("an event has a key");
            let created =
                self.event.r#type() == EventType::Put && kv.create_revision == kv.mod_revision;
            let mut event = self.event.clone();
            if !created {
                let before = self.revision - i64::from(!mutant!("watch-shows-the-new-pair-as-old"));
                event.prev_kv = store.at(&kv.key, before)?;
            }
            let bytes = encoded_len(EVENTS_TAG, &event);
            self.with_prev = Some((event, bytes));
        }
        Ok(self.with_prev.as_ref().expect("the value was set above"))
    }
}

/// Returns the key of an event.
pub(super) fn event_key(event: &Event) -> &[u8] {
    &event.kv.as_ref().expect("an event has a key").key
}

/// Returns the encoded size of a watch id in a response.
pub(super) fn watch_id_bytes(id: WatchId) -> usize {
    match id.get() {
        0 => 0, // protobuf omits zero values
        id => int64::encoded_len(WATCH_ID_TAG, &id),
    }
}

/// Returns the encoded size of a response after the caller has completed its header. May be a few
/// bytes too high.
pub(super) fn response_bytes(response: &rpc::WatchResponse) -> u64 {
    (response.encoded_len() + HEADER_FILL_BYTES) as u64
}

/// Returns the memory that a response takes in addition to its encoded size. The values are shared,
/// but this response may hold the last reference.
pub(super) fn overhead_bytes(response: &rpc::WatchResponse) -> u64 {
    (RESPONSE_OVERHEAD_BYTES + response.events.len() * EVENT_OVERHEAD_BYTES) as u64
}

/// Returns the responses with these events for one watch: one response, or several smaller than
/// `fragment_bytes` if a limit is given and there are several events.
pub(super) fn responses(
    id: WatchId,
    revision: i64,
    events: Vec<(Event, usize)>,
    fragment_bytes: Option<usize>,
) -> Vec<(rpc::WatchResponse, u64)> {
    assert!(
        !events.is_empty(),
        "a response without events would read as progress"
    );
    let base = rpc::WatchResponse {
        header: Some(header(revision)),
        watch_id: id.get(),
        ..Default::default()
    };
    let base_bytes = base.encoded_len() + HEADER_FILL_BYTES;
    let total = base_bytes + events.iter().map(|(_, bytes)| bytes).sum::<usize>();
    let limit = fragment_bytes.filter(|limit| total >= *limit);
    let limit = limit.unwrap_or(usize::MAX);
    // The `fragment` flag takes two bytes in each response except the last.
    let empty_bytes = base_bytes + if limit < usize::MAX { 2 } else { 0 };
    let mut parts = Vec::with_capacity(1);
    let (mut part, mut part_bytes) = (base.clone(), empty_bytes);
    for (event, bytes) in events {
        if !part.events.is_empty() && part_bytes + bytes >= limit {
            part.fragment = true;
            parts.push((part, part_bytes as u64));
            (part, part_bytes) = (base.clone(), empty_bytes);
        }
        part.events.push(event);
        part_bytes += bytes;
    }
    parts.push((part, part_bytes as u64));
    parts
}

/// Returns a header with only the revision. The caller sets the other fields.
pub(super) fn header(revision: i64) -> rpc::ResponseHeader {
    rpc::ResponseHeader {
        revision,
        ..Default::default()
    }
}
