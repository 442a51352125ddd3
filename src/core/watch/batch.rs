//! Events for many watches. Each event is built and measured once. Watches share the data through
//! clones of `Bytes`.
//!
//! Invariant: an event in a response holds no buffer with other data. A window counts only the size
//! of the event, and a client that does not read keeps it in memory.

use std::sync::Arc;

use bytes::Bytes;
use fated_proto::{
    etcdserverpb as rpc,
    mvccpb::{Event, KeyValue, event::EventType},
};
use prost::{
    Message,
    encoding::{encoded_len_varint, int64, key_len, message::encoded_len},
};

use super::{History, watcher::Watcher};
use crate::{
    kernel::{DiskError, WatchId},
    mvcc::shares_record,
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
/// Field number of `Event.prev_kv`.
const PREV_KV_TAG: u32 = 3;

/// Events in revision order, with and without the previous value.
#[derive(Debug)]
pub(super) struct EventBatch {
    /// Header for shared responses, except for its revision.
    pub shared_header: rpc::ResponseHeader,
    /// Total size of the previous values that steps have read for the batch, in bytes.
    pub previous_bytes: usize,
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
    /// Whether key and value are slices of their log entry, or of a peer frame with many entries.
    is_slice: bool,
    /// Previous value, and the encoded size of the event with it. Read when the first watch needs
    /// it.
    previous: Option<(Option<KeyValue>, usize)>,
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
            previous_bytes: 0,
            shared: None,
            shared_header: rpc::ResponseHeader::default(),
        }
    }

    /// Marks the events as those of an applied entry, so that `take` copies their data once.
    pub fn mark_as_slices(&mut self) {
        for item in &mut self.items {
            // The key of a deletion is already a copy.
            item.is_slice = item.event.r#type() == EventType::Put
                && !item.event.kv.as_ref().is_some_and(shares_record);
        }
    }

    /// Reserves memory for this number of further events.
    pub fn reserve(&mut self, count: usize) {
        self.items.reserve_exact(count);
    }

    /// Appends further events of the last revision.
    pub fn extend(&mut self, revision: i64, events: &[Event]) {
        let items = events.iter().map(|event| BatchEvent::new(revision, event));
        self.items.extend(items);
    }

    /// Returns the events.
    pub fn items(&self) -> &[BatchEvent] {
        &self.items
    }

    /// Returns those of the events whose previous values are not read yet, with their positions.
    pub fn without_previous(
        &self,
        positions: impl IntoIterator<Item = usize>,
    ) -> impl Iterator<Item = (usize, &KeyValue)> {
        let unread = (positions.into_iter()).filter(|it| self.items[*it].previous.is_none());
        unread.filter_map(|it| Some((it, self.items[it].event.kv.as_ref()?)))
    }

    /// Sets the previous values of the first of these events.
    pub fn set_previous(
        &mut self,
        positions: &[usize],
        values: impl IntoIterator<Item = KeyValue>,
    ) {
        for (position, value) in positions.iter().zip(values) {
            let item = &mut self.items[*position];
            item.previous = Some(item.with_size(Some(value)));
        }
    }

    /// Frees the previous value of an event.
    pub fn drop_previous(&mut self, position: usize) {
        self.items[position].previous = None;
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
            if std::mem::take(&mut item.is_slice) {
                let kv = item.event.kv.as_mut().expect("an event has a key");
                let mut both = Bytes::from([&kv.key[..], &kv.value[..]].concat());
                kv.key = both.split_to(kv.key.len());
                kv.value = both;
            }
            if watcher.prev_kv {
                item.keep_previous(store, &mut self.previous_bytes)?;
            }
            taken.push(item.for_watch(watcher, store)?);
        }
        Ok(taken)
    }

    /// Returns the number of positions that a watch with `prev_kv` may take. Once the batch has
    /// read `bytes_max`, they end before the first revision with an unread previous value.
    pub fn count_readable(&self, positions: &[usize], bytes_max: usize) -> usize {
        if self.previous_bytes >= bytes_max
            && let Some((_, kv)) = self.without_previous(positions.iter().copied()).next()
        {
            return positions.partition_point(|it| self.items[*it].revision < kv.mod_revision);
        }
        positions.len()
    }

    /// Returns the number of positions after which the previous values reach `bytes_max`. Counts
    /// whole revisions. Ends before a *heavy* one, whose own previous values reach
    /// `revision_bytes_max` before its last event. Only then can the result be zero.
    pub fn count_within(
        &mut self,
        positions: &[usize],
        (bytes_max, revision_bytes_max): (usize, usize),
        store: &dyn History,
    ) -> Result<usize, DiskError> {
        let (mut bytes, mut revision) = (0, 0);
        let (mut count_before, mut bytes_before) = (0, 0);
        for (count, position) in positions.iter().enumerate() {
            let item = &mut self.items[*position];
            if item.revision != revision {
                if count > 0 && bytes >= bytes_max {
                    return Ok(count);
                }
                (revision, count_before, bytes_before) = (item.revision, count, bytes);
            } else if bytes - bytes_before >= revision_bytes_max {
                return Ok(count_before);
            }
            bytes += item.keep_previous(store, &mut self.previous_bytes)? - item.bytes;
        }
        Ok(positions.len())
    }

    /// Returns the number of positions whose events have at most `bytes_max` for the watch. Counts
    /// whole revisions, and the previous values that `count_within` has read.
    pub fn count_fitting(&self, positions: &[usize], watcher: &Watcher, bytes_max: usize) -> usize {
        let mut bytes = 0;
        for item in positions.iter().map(|position| &self.items[*position]) {
            let previous = item.previous.as_ref().filter(|_| watcher.prev_kv);
            bytes += previous.map_or(item.bytes, |(_, bytes)| *bytes);
            if bytes > bytes_max {
                return positions.partition_point(|it| self.items[*it].revision < item.revision);
            }
        }
        positions.len()
    }

    /// Returns true if the watch needs the previous values of these events of one revision, and
    /// they are too large for one step.
    pub fn is_heavy(
        &mut self,
        positions: &[usize],
        (watcher, bytes_max): (&Watcher, usize),
        store: &dyn History,
    ) -> Result<bool, DiskError> {
        let may_be = watcher.prev_kv && positions.len() > 1;
        Ok(may_be && self.count_within(positions, (bytes_max, bytes_max), store)? == 0)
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
            is_slice: false,
            previous: None,
        }
    }

    /// Returns the key of the event.
    pub fn key(&self) -> &[u8] {
        event_key(&self.event)
    }

    /// Returns the event in the form requested by the watch, and its encoded size.
    pub fn for_watch(
        &self,
        watcher: &Watcher,
        store: &dyn History,
    ) -> Result<(Event, usize), DiskError> {
        let (prev_kv, bytes) = match &self.previous {
            _ if !watcher.prev_kv => (None, self.bytes),
            Some(known) => known.clone(),
            None => self.read_previous(store)?,
        };
        let event = Event {
            prev_kv,
            ..self.event.clone()
        };
        Ok((event, bytes))
    }

    /// Keeps the previous value for all watches. Returns the encoded size of the event with it.
    /// Adds its size to `read` unless it was read before.
    fn keep_previous(&mut self, store: &dyn History, read: &mut usize) -> Result<usize, DiskError> {
        let known = match self.previous.take() {
            Some(known) => known,
            None => {
                let known = self.read_previous(store)?;
                *read += known.1 - self.bytes;
                known
            }
        };
        Ok(self.previous.insert(known).1)
    }

    fn read_previous(&self, store: &dyn History) -> Result<(Option<KeyValue>, usize), DiskError> {
        let kv = self.event.kv.as_ref().expect("an event has a key");
        if self.event.r#type() == EventType::Put && kv.create_revision == kv.mod_revision {
            return Ok((None, self.bytes));
        }
        let mut previous = store.previous(kv)?;
        // A small value that is not committed yet shares its buffer with other records.
        if let Some(previous) = &mut previous
            && !(previous.value.is_unique() || shares_record(previous))
        {
            previous.value = Bytes::copy_from_slice(&previous.value);
        }
        Ok(self.with_size(previous))
    }

    /// Returns a previous value, and the encoded size of the event with it.
    fn with_size(&self, previous: Option<KeyValue>) -> (Option<KeyValue>, usize) {
        let added = (previous.as_ref()).map_or(0, |kv| encoded_len(PREV_KV_TAG, kv));
        let body = self.event.encoded_len() + added;
        let bytes = key_len(EVENTS_TAG) + encoded_len_varint(body as u64) + body;
        (previous, bytes)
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
    let mut fragments = Fragments::new(id, revision, None);
    let total = fragments.bytes + events.iter().map(|(_, bytes)| bytes).sum::<usize>();
    if fragment_bytes.is_some_and(|limit| total >= limit) {
        fragments = Fragments::new(id, revision, fragment_bytes);
    }
    events.into_iter().for_each(|event| fragments.push(event));
    fragments.finish()
}

/// Collects events in responses of a limited size.
#[derive(Debug)]
pub(super) struct Fragments {
    complete: Vec<(rpc::WatchResponse, u64)>,
    last: rpc::WatchResponse,
    /// Encoded size of `last`, and of a response without events.
    bytes: usize,
    empty_bytes: usize,
    limit: usize,
}

impl Fragments {
    /// Begins a response. With a limit, only a fragment with a single event reaches it.
    pub fn new(id: WatchId, revision: i64, limit: Option<usize>) -> Self {
        let last = rpc::WatchResponse {
            header: Some(header(revision)),
            watch_id: id.get(),
            ..Default::default()
        };
        // The `fragment` flag takes two bytes in each response except the last.
        let bytes = last.encoded_len() + HEADER_FILL_BYTES + limit.map_or(0, |_| 2);
        Self {
            complete: Vec::with_capacity(1),
            last,
            bytes,
            empty_bytes: bytes,
            limit: limit.unwrap_or(usize::MAX),
        }
    }

    /// Reserves memory for this number of events if they will be in one response.
    pub fn reserve(&mut self, count: usize) {
        if self.limit == usize::MAX {
            self.last.events.reserve_exact(count);
        }
    }

    /// Returns the encoded size of the last response.
    pub fn last_bytes(&self) -> usize {
        self.bytes
    }

    /// Appends an event with its encoded size.
    pub fn push(&mut self, (event, bytes): (Event, usize)) {
        if !self.last.events.is_empty() && self.bytes + bytes >= self.limit {
            let events = std::mem::take(&mut self.last.events);
            let fragment = rpc::WatchResponse {
                events,
                fragment: true,
                ..self.last.clone()
            };
            self.complete.push((fragment, self.bytes as u64));
            self.bytes = self.empty_bytes;
        }
        self.last.events.push(event);
        self.bytes += bytes;
    }

    /// Returns the responses with their encoded sizes. There are none without events.
    pub fn finish(mut self) -> Vec<(rpc::WatchResponse, u64)> {
        if !self.last.events.is_empty() {
            self.complete.push((self.last, self.bytes as u64));
        }
        self.complete
    }
}

/// Returns a header with only the revision. The caller sets the other fields.
pub(super) fn header(revision: i64) -> rpc::ResponseHeader {
    rpc::ResponseHeader {
        revision,
        ..Default::default()
    }
}
