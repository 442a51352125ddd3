//! Distributes v2 events to the clients that wait for them. One watch of all events serves all
//! clients of this member, so a change causes no work for unrelated clients.
//!
//! A client registers its listener first and then reads the stored events, so that it misses no
//! event in between. A listener is dropped if it is too slow or if the watch restarts. Its client
//! then reads the stored events again.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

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

use crate::api::Handle;

/// Maximum number of events in the queue of one listener.
const WAITING_MAX: usize = 16;
/// Pause before a watch that has ended is restarted.
const PAUSE: Duration = Duration::from_millis(100);

/// An event with its index and revision.
#[derive(Debug)]
pub(super) struct Told {
    pub event: Event,
    pub index: u64,
    pub revision: i64,
}

/// Registered listeners of this member.
#[derive(Debug, Default)]
pub(super) struct News(Mutex<Listeners>);

#[derive(Debug, Default)]
struct Listeners {
    last: u64,
    by_path: BTreeMap<Path, BTreeMap<u64, Listener>>,
}

#[derive(Debug)]
struct Listener {
    recursive: bool,
    sender: mpsc::Sender<Arc<Told>>,
}

/// Receives the events for one client. The channel closes when the client must read the stored
/// events again.
pub(super) struct EventSubscription {
    handle: Handle,
    path: Path,
    id: u64,
    pub events: mpsc::Receiver<Arc<Told>>,
}

impl EventSubscription {
    /// Registers a listener for events that may affect a path.
    pub fn new(handle: &Handle, path: &Path, recursive: bool) -> Self {
        let (sender, events) = mpsc::channel(WAITING_MAX);
        let mut listeners = handle.v2().news.lock();
        listeners.last += 1;
        let id = listeners.last;
        let here = listeners.by_path.entry(path.clone()).or_default();
        here.insert(id, Listener { recursive, sender });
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
        let mut listeners = self.handle.v2().news.lock();
        if let Some(here) = listeners.by_path.get_mut(&self.path) {
            here.remove(&self.id);
            if here.is_empty() {
                listeners.by_path.remove(&self.path);
            }
        }
    }
}

impl News {
    fn lock(&self) -> MutexGuard<'_, Listeners> {
        self.0.lock().expect("no holder of the lock panics")
    }

    /// Drops all listeners, so that their clients read the stored events again.
    fn drop_all_listeners(&self) {
        let gone = std::mem::take(&mut self.lock().by_path);
        drop(gone);
    }

    fn tell(&self, kv: KeyValue) {
        // Skip deletions, which have no value, and records that are not v2 events. The latter are
        // reported when they are read.
        let Ok(event) = Event::decode(kv.value) else {
            return;
        };
        let Some(node) = event.node.as_ref().filter(|_| !event.refresh) else {
            return;
        };
        let changed = Path::clean(&node.path);
        let told = Arc::new(Told {
            index: v2::index_of(&event),
            revision: kv.mod_revision,
            event,
        });
        let mut listeners = self.lock();
        let send = |here: &mut BTreeMap<u64, Listener>, is_above: bool| {
            here.retain(|_, listener| {
                let concerns = listener.recursive || !is_above;
                !concerns || listener.sender.try_send(Arc::clone(&told)).is_ok()
            });
        };
        for way in std::iter::once(Path::default()).chain(changed.ways()) {
            if let Some(here) = listeners.by_path.get_mut(&way) {
                send(here, way != changed);
            }
        }
        // Listeners below the path are affected only if their directory was deleted. They ignore
        // other events.
        let below = listeners.by_path.range_mut(changed.child(b"")..);
        for (_, here) in below.take_while(|(path, _)| path.is_below(&changed)) {
            send(here, false);
        }
    }
}

/// Watches the events while the member runs.
pub async fn follow_events(handle: Handle) {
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
                handle.v2().news.drop_all_listeners();
            }
            if response.canceled {
                break;
            }
            let events = response.events.into_iter().filter_map(|event| event.kv);
            events.for_each(|kv| handle.v2().news.tell(kv));
        }
        handle.v2().news.drop_all_listeners();
        tokio::time::sleep(PAUSE).await;
    }
}
