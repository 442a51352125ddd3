//! Distributes v2 events to the clients that wait for them. One watch of all events serves all
//! clients of this member, so a change causes no work for unrelated clients.
//!
//! A client registers its listener first and then reads the stored events, so that it misses no
//! event in between. A listener is dropped if it is too slow or if the watch restarts. Its client
//! then reads the stored events again. The connections of the clients that hold an event count its
//! memory together.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use fated_core::kernel::Credentials;
use fated_proto::{
    etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request},
    fated::v2::Event,
    mvccpb::KeyValue,
};
use fated_v2 as v2;
use fated_v2::{Path, layout};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;

use super::json;
use crate::api::{
    Handle,
    memory::{ChargePart, MemoryCharge, SharedCharge},
};

/// Maximum number of events in the queue of one listener. It has room for several transactions,
/// whose events arrive together.
const QUEUE_LENGTH_MAX: usize = 512;
/// Number of events that the queue accepts whatever their size.
const LARGE_EVENTS_MAX: usize = 16;
/// Beyond that number, an event is queued if its size times the length of the queue is less.
const QUEUE_BYTES: usize = 512 * 1024;
/// Pause before a watch that has ended is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// An event with its index and revision.
#[derive(Debug)]
pub(super) struct IndexedEvent {
    pub event: Event,
    pub index: u64,
    pub revision: i64,
    json: OnceLock<Bytes>,
}

/// An event, and the part of its memory that counts for one client.
type QueuedEvent = (Arc<IndexedEvent>, ChargePart);

impl IndexedEvent {
    /// Returns the event as JSON. All clients share the text, because a value can be large.
    pub fn json(&self) -> Bytes {
        let text = self.json.get_or_init(|| json::event(&self.event, true));
        text.clone()
    }
}

/// Registered listeners of this member.
#[derive(Debug, Default)]
pub(super) struct EventDispatcher(Mutex<Subscribers>);

#[derive(Debug, Default)]
struct Subscribers {
    last: u64,
    by_path: BTreeMap<Path, BTreeMap<u64, Subscriber>>,
}

#[derive(Debug)]
struct Subscriber {
    recursive: bool,
    sender: mpsc::Sender<QueuedEvent>,
    /// Empty charge that identifies the connection.
    connection: MemoryCharge,
}

impl Subscriber {
    /// Queues an event of this size. Returns false if there is no room.
    fn offer(&self, event: &Arc<IndexedEvent>, bytes: usize, charge: &Arc<SharedCharge>) -> bool {
        let queued = QUEUE_LENGTH_MAX - self.sender.capacity();
        let item = || (Arc::clone(event), charge.add_part(&self.connection));
        (queued < LARGE_EVENTS_MAX || queued * bytes < QUEUE_BYTES)
            && self.sender.try_send(item()).is_ok()
    }
}

/// Receives the events for one client. The channel closes when the client must read the stored
/// events again.
pub(super) struct EventSubscription {
    handle: Handle,
    path: Path,
    id: u64,
    pub events: mpsc::Receiver<QueuedEvent>,
}

impl EventSubscription {
    /// Registers a listener for events that may affect a path. They count for the connection of
    /// `charge`.
    pub fn new(handle: &Handle, path: &Path, recursive: bool, charge: &MemoryCharge) -> Self {
        let (sender, events) = mpsc::channel(QUEUE_LENGTH_MAX);
        let subscriber = Subscriber {
            recursive,
            sender,
            connection: charge.sibling(),
        };
        let mut listeners = handle.v2().dispatcher.lock();
        listeners.last += 1;
        let id = listeners.last;
        let at_path = listeners.by_path.entry(path.clone()).or_default();
        at_path.insert(id, subscriber);
        drop(listeners);
        Self {
            handle: handle.clone(),
            path: path.clone(),
            id,
            events,
        }
    }
}

impl Drop for EventSubscription {
    fn drop(&mut self) {
        let mut listeners = self.handle.v2().dispatcher.lock();
        if let Some(at_path) = listeners.by_path.get_mut(&self.path) {
            at_path.remove(&self.id);
            if at_path.is_empty() {
                listeners.by_path.remove(&self.path);
            }
        }
    }
}

impl EventDispatcher {
    fn lock(&self) -> MutexGuard<'_, Subscribers> {
        self.0.lock().expect("lock is not poisoned")
    }

    /// Drops all listeners, so that their clients read the stored events again.
    pub(super) fn drop_all_listeners(&self) {
        let removed = std::mem::take(&mut self.lock().by_path);
        drop(removed);
    }

    /// Sends the event of a record to the listeners that it may affect.
    pub(super) fn dispatch(&self, kv: KeyValue) {
        let bytes = kv.value.len();
        // Skip deletions, which have no value, and records that are not v2 events. The latter are
        // reported when they are read.
        let Ok(event) = Event::decode(kv.value) else {
            return;
        };
        let Some(node) = event.node.as_ref().filter(|_| !event.refresh) else {
            return;
        };
        let index = v2::index_of(&event);
        // A listener continues after this index. A wrong one would make it skip events.
        if index == u64::MAX || kv.key != layout::event(index) {
            return;
        }
        let changed = Path::clean(&node.path);
        let indexed = Arc::new(IndexedEvent {
            index,
            revision: kv.mod_revision,
            event,
            json: OnceLock::new(),
        });
        let (mut listeners, charge) = (self.lock(), SharedCharge::new(bytes));
        let send = |at_path: &mut BTreeMap<u64, Subscriber>, is_above: bool| {
            at_path.retain(|_, listener| {
                let is_affected = listener.recursive || !is_above;
                !is_affected || listener.offer(&indexed, bytes, &charge)
            });
        };
        for ancestor in std::iter::once(Path::default()).chain(changed.prefixes()) {
            if let Some(at_path) = listeners.by_path.get_mut(&ancestor) {
                send(at_path, ancestor != changed);
            }
        }
        // Listeners below the path are affected only if their directory was deleted. They ignore
        // other events.
        let below = listeners.by_path.range_mut(changed.child(b"")..);
        for (_, at_path) in below.take_while(|(path, _)| path.is_below(&changed)) {
            send(at_path, false);
        }
        charge.divide();
    }
}

/// Watches the events while the member runs.
pub async fn dispatch_v2_events(handle: Handle) {
    loop {
        let Ok((requests, mut items)) = handle.open_stream(Credentials::MEMBER) else {
            return;
        };
        let (key, range_end) = layout::events_from(0);
        let create = WatchCreateRequest {
            key,
            range_end,
            ..WatchCreateRequest::default()
        };
        requests.send(WatchRequest {
            request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
        });
        while let Some(Ok(response)) = items.next().await {
            if response.created {
                // Events before the start of the watch may have been missed.
                handle.v2().dispatcher.drop_all_listeners();
            }
            if response.canceled {
                break;
            }
            let events = response.events.into_iter().filter_map(|event| event.kv);
            events.for_each(|kv| handle.v2().dispatcher.dispatch(kv));
        }
        handle.v2().dispatcher.drop_all_listeners();
        tokio::time::sleep(RESTART_DELAY).await;
    }
}
