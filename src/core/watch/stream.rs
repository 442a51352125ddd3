//! A single client stream: its watches, its unacknowledged data and its pending responses.
//!
//! Invariants: responses are pending only while the stream is blocked. `behind` contains exactly
//! the watches whose position is `Behind`, `notified` exactly those with progress notifications.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use fated_proto::etcdserverpb as rpc;

use super::{
    HubSettings,
    batch::{header, overhead_bytes, response_bytes},
    watcher::{WatchPosition, Watcher},
};
use crate::{
    kernel::{ApiError, Instant, StreamId, StreamItem, WatchId},
    mutant,
};

/// Output of the hub.
#[derive(Default, Debug)]
pub(super) struct HubOutput {
    /// Items to send, in order.
    pub items: Vec<(StreamId, StreamItem)>,
    /// Unacknowledged bytes of all streams.
    pub in_flight: u64,
}

/// State of a client stream.
#[derive(Debug)]
pub(super) struct HubStream {
    /// Watches of the stream.
    pub watches: BTreeMap<WatchId, Watcher>,
    /// Ids of watches that were cancelled by a compaction. As in etcd, each id is in use until the
    /// client cancels it.
    pub ended: BTreeSet<WatchId>,
    /// Watches that have to read history.
    pub behind: BTreeSet<WatchId>,
    /// Watches with progress notifications.
    pub notified: BTreeSet<WatchId>,
    /// Watches that have not reached their start, sorted by `Watcher::progress_floor`. Outdated
    /// entries are removed when progress is checked.
    pub waiting: BTreeSet<(i64, WatchId)>,
    /// Watch id at which the next catch-up slice begins.
    pub cursor: WatchId,
    /// Watch id at which the progress notifications of the next tick begin.
    pub progress_cursor: WatchId,
    /// Whether the stream ends when there is no leader.
    pub require_leader: bool,
    /// Time of the next progress tick.
    pub tick_at: Instant,
    /// Size of the keys and range ends of all watches, in bytes.
    pub key_bytes: usize,
    /// Whether catch-up waits for the budget of large responses.
    pub waits_for_memory: bool,
    id: StreamId,
    next_id: i64,
    in_flight: u64,
    blocked: bool,
    control: VecDeque<ControlResponse>,
}

/// Response without events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ControlResponse {
    /// A watch was created.
    Created { id: WatchId, revision: i64 },
    /// A watch could not be created.
    Refused {
        reason: CreateRejection,
        revision: i64,
    },
    /// A watch was cancelled by its client.
    Canceled { id: WatchId, revision: i64 },
    /// A watch was cancelled because the revision it needs was compacted.
    Compacted { id: WatchId, compact_revision: i64 },
    /// All events up to the revision were sent, to one watch or to all watches of the stream.
    Progress { id: WatchId, revision: i64 },
}

/// Reason why a watch cannot be created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CreateRejection {
    /// The start revision is negative.
    NegativeStart,
    /// The user has no permission to read the range.
    NotPermitted(ApiError),
    /// The range is empty.
    EmptyRange,
    /// The watch id is already in use on the stream.
    DuplicateId,
    /// The limit of watches or of key bytes of the stream is reached.
    TooMany,
}

impl CreateRejection {
    /// Returns etcd's text for the reason. Only permission errors contain the gRPC code.
    fn text(self) -> String {
        match self {
            Self::NegativeStart => ApiError::Compacted.text().to_owned(),
            Self::NotPermitted(error) => {
                let reported = match error {
                    ApiError::InvalidAuthToken
                    | ApiError::AuthOldRevision
                    | ApiError::UserEmpty => error,
                    _ => ApiError::PermissionDenied,
                };
                format!(
                    "rpc error: code = {:?} desc = {}",
                    reported.code(),
                    reported.text()
                )
            }
            Self::EmptyRange => "mvcc: watcher range is empty".to_owned(),
            Self::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream".to_owned(),
            Self::TooMany => ApiError::TooManyRequests.text().to_owned(),
        }
    }
}

impl ControlResponse {
    fn response(self) -> rpc::WatchResponse {
        let none = rpc::WatchResponse::default();
        match self {
            Self::Created { id, revision } => rpc::WatchResponse {
                header: Some(header(revision)),
                watch_id: id.get(),
                created: true,
                ..none
            },
            Self::Refused { reason, revision } => rpc::WatchResponse {
                header: Some(header(revision)),
                watch_id: WatchId::STREAM.get(),
                created: true,
                canceled: true,
                cancel_reason: reason.text(),
                ..none
            },
            Self::Canceled { id, revision } => rpc::WatchResponse {
                header: Some(header(revision)),
                watch_id: id.get(),
                canceled: true,
                ..none
            },
            Self::Compacted {
                id,
                compact_revision,
            } => rpc::WatchResponse {
                // etcd sends no revision here, and its clients print the value.
                header: Some(header(0)),
                watch_id: id.get(),
                canceled: true,
                compact_revision,
                ..none
            },
            Self::Progress { id, revision } => rpc::WatchResponse {
                header: Some(header(revision)),
                watch_id: id.get(),
                ..none
            },
        }
    }

    fn is_stream_progress(self) -> bool {
        matches!(
            self,
            Self::Progress {
                id: WatchId::STREAM,
                ..
            }
        )
    }
}

impl HubStream {
    /// Creates a stream without watches.
    pub fn new(id: StreamId, require_leader: bool, tick_at: Instant) -> Self {
        Self {
            watches: BTreeMap::new(),
            ended: BTreeSet::new(),
            behind: BTreeSet::new(),
            notified: BTreeSet::new(),
            waiting: BTreeSet::new(),
            cursor: WatchId::new(i64::MIN),
            progress_cursor: WatchId::new(i64::MIN),
            require_leader,
            tick_at,
            key_bytes: 0,
            waits_for_memory: false,
            id,
            next_id: 0,
            in_flight: 0,
            blocked: false,
            control: VecDeque::new(),
        }
    }

    /// Returns the id of a new watch: the one chosen by the client, or the next free one if that is
    /// zero.
    pub fn allocate_id(&mut self, requested: WatchId) -> Result<WatchId, CreateRejection> {
        if requested.get() != 0 {
            let taken = self.is_taken(requested);
            return (!taken)
                .then_some(requested)
                .ok_or(CreateRejection::DuplicateId);
        }
        while self.is_taken(WatchId::new(self.next_id)) {
            self.next_id += 1;
        }
        let id = WatchId::new(self.next_id);
        self.next_id += 1;
        Ok(id)
    }

    fn is_taken(&self, id: WatchId) -> bool {
        self.watches.contains_key(&id) || self.ended.contains(&id)
    }

    /// Returns the number of unacknowledged bytes.
    pub fn in_flight(&self) -> u64 {
        self.in_flight
    }

    /// Returns true if the client has to consume data before more is sent.
    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Returns true if catch-up can serve the stream.
    pub fn is_ready(&self) -> bool {
        !self.blocked && !self.behind.is_empty() && !self.waits_for_memory
    }

    /// Returns the number of pending responses.
    pub fn pending_responses(&self) -> usize {
        self.control.len()
    }

    /// Sends a response. The stream must not be blocked, except between the parts of a split
    /// response.
    pub fn send(
        &mut self,
        response: rpc::WatchResponse,
        bytes: u64,
        settings: &HubSettings,
        output: &mut HubOutput,
    ) {
        let bytes = bytes + overhead_bytes(&response);
        self.count(bytes, settings, output);
        let response = Box::new(response);
        let item = StreamItem::Watch { response, bytes };
        output.items.push((self.id, item));
    }

    /// Sends a response that is shared with other watches.
    pub fn send_shared(
        &mut self,
        watch: WatchId,
        (response, bytes): (Arc<rpc::WatchResponse>, u64),
        settings: &HubSettings,
        output: &mut HubOutput,
    ) {
        let bytes = bytes + overhead_bytes(&response);
        self.count(bytes, settings, output);
        let item = StreamItem::Shared {
            watch,
            response,
            bytes,
        };
        output.items.push((self.id, item));
    }

    fn count(&mut self, bytes: u64, settings: &HubSettings, output: &mut HubOutput) {
        self.in_flight += bytes;
        output.in_flight += bytes;
        let is_full = self.in_flight >= settings.window(output.in_flight);
        self.blocked |= is_full && !mutant!("window-never-full");
    }

    /// Sends a response, or queues it while the stream is blocked. Returns an error if too many are
    /// queued.
    pub fn respond(
        &mut self,
        control: ControlResponse,
        settings: &HubSettings,
        output: &mut HubOutput,
    ) -> Result<(), ApiError> {
        if !self.blocked {
            self.send_control(control, settings, output);
            return Ok(());
        }
        if control.is_stream_progress() {
            // A newer progress response replaces an older one, so only the newest is kept.
            // The search passes only the responses that were queued since the last request.
            let older = self.control.iter().rposition(|it| it.is_stream_progress());
            if mutant!("progress-request-drops-answers") {
                self.control.clear();
            } else if let Some(older) = older {
                self.control.remove(older);
            }
        }
        if self.control.len() >= settings.control_max {
            return Err(ApiError::TooManyRequests);
        }
        self.control.push_back(control);
        Ok(())
    }

    /// Records that the client has consumed `bytes`, and sends pending responses if the window
    /// permits.
    pub fn credit(&mut self, bytes: u64, settings: &HubSettings, output: &mut HubOutput) {
        let taken = bytes.min(self.in_flight);
        self.in_flight -= taken;
        output.in_flight -= taken;
        // The stream is unblocked only after half of the window is free. Otherwise history would be
        // read again for each small step.
        if self.in_flight > settings.window(output.in_flight) / 2 {
            return;
        }
        self.blocked = false;
        while !self.blocked
            && let Some(control) = self.control.pop_front()
        {
            self.send_control(control, settings, output);
        }
        if self.control.is_empty() {
            self.control.shrink_to_fit();
        }
    }

    /// Returns true if the stream has watches and all of them have received all events up to the
    /// revision.
    pub fn can_report_progress(&mut self, revision: i64) -> bool {
        while let Some((progress_floor, id)) = self.waiting.first().copied() {
            if progress_floor > revision {
                return false;
            }
            self.waiting.remove(&(progress_floor, id));
        }
        !self.watches.is_empty() && self.behind.is_empty()
    }

    /// Asserts the invariants of the stream.
    pub fn check(&self, revision: i64) {
        assert!(
            self.ended.iter().all(|id| !self.watches.contains_key(id)),
            "watch ids must be unique"
        );
        assert!(
            self.blocked || self.control.is_empty(),
            "only a blocked stream queues responses"
        );
        let mut key_bytes = 0;
        for (id, watcher) in &self.watches {
            let next = match watcher.position {
                WatchPosition::Synced { .. } => None,
                WatchPosition::Behind { next } => Some(next),
            };
            assert!(
                next.is_none_or(|next| next <= revision),
                "catch-up must not start after the hub's revision"
            );
            assert_eq!(next.is_some(), self.behind.contains(id));
            assert_eq!(watcher.progress_notify, self.notified.contains(id));
            key_bytes += watcher.span.bytes();
        }
        assert_eq!(key_bytes, self.key_bytes);
        let listed = [&self.behind, &self.notified].into_iter().flatten();
        let listed = listed.chain(self.waiting.iter().map(|(_, id)| id));
        for id in listed {
            assert!(
                self.watches.contains_key(id),
                "lists refer to watches that exist"
            );
        }
    }

    fn send_control(
        &mut self,
        control: ControlResponse,
        settings: &HubSettings,
        output: &mut HubOutput,
    ) {
        let response = control.response();
        let bytes = response_bytes(&response);
        self.send(response, bytes, settings, output);
    }
}
