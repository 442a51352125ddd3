//! A single watch: its keys, its options and its position.

use bytes::Bytes;
use fated_proto::{
    etcdserverpb as rpc,
    etcdserverpb::watch_create_request::FilterType,
    mvccpb::{Event, event::EventType},
};

use crate::kernel::{StreamId, WatchId};

/// Identifies a watch among those of all streams.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct WatchKey {
    /// Stream id.
    pub stream: StreamId,
    /// Watch id, unique within the stream.
    pub id: WatchId,
}

/// End of a range. The order of the variants matters: every key is less than `Infinite`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RangeEnd {
    /// The range ends before this key.
    Key(Bytes),
    /// The range has no end.
    Infinite,
}

impl RangeEnd {
    /// Returns true if the key is before the end.
    pub fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(end) => *key < end[..],
            Self::Infinite => true,
        }
    }
}

/// Watched keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum WatchSpan {
    /// Single key.
    Key(Bytes),
    /// All keys of `[start, end)`.
    Range { start: Bytes, end: RangeEnd },
}

impl WatchSpan {
    /// Parses `key` and `range_end` like etcd. Returns `None` if the range is empty.
    ///
    /// Copies the bytes. Those of the request are slices of a network buffer, which would otherwise
    /// stay in memory as long as the watch.
    pub fn parse(key: &[u8], range_end: &[u8]) -> Option<Self> {
        let key = if key.is_empty() { b"\0" } else { key };
        let start = Bytes::copy_from_slice(key);
        match range_end {
            b"" => Some(Self::Key(start)),
            b"\0" => Some(Self::Range {
                start,
                end: RangeEnd::Infinite,
            }),
            end if key < end => Some(Self::Range {
                start,
                end: RangeEnd::Key(Bytes::copy_from_slice(end)),
            }),
            _ => None,
        }
    }

    /// Returns the size of the keys in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Key(key) => key.len(),
            Self::Range { start, end } => {
                start.len()
                    + match end {
                        RangeEnd::Key(end) => end.len(),
                        RangeEnd::Infinite => 0,
                    }
            }
        }
    }
}

/// Position of a watch in the history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WatchPosition {
    /// All events were sent. The next revision is `from` or the one after the hub's, whichever is
    /// later.
    Synced { from: i64 },
    /// The watch has to read the history from `next` on. Invariant: `next` does not exceed the
    /// hub's revision.
    Behind { next: i64 },
}

/// Types of events that a watch omits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct EventFilter {
    no_put: bool,
    no_delete: bool,
}

impl EventFilter {
    /// Returns true if the event is not omitted.
    pub fn passes(self, event: &Event) -> bool {
        match event.r#type() {
            EventType::Put => !self.no_put,
            EventType::Delete => !self.no_delete,
        }
    }
}

/// State of a watch.
#[derive(Clone, Debug)]
pub(super) struct Watcher {
    /// Watched keys.
    pub span: WatchSpan,
    /// Position in the history.
    pub position: WatchPosition,
    /// Revision that the hub must reach before progress is reported: the start revision, or the
    /// revision in the create response if the watch has no start revision.
    pub progress_floor: i64,
    /// Whether events contain the previous value of the key.
    pub prev_kv: bool,
    /// Whether large responses are split.
    pub fragment: bool,
    /// Whether the client has requested progress notifications.
    pub progress_notify: bool,
    /// Whether the watch received events since the last progress tick. The next tick then skips it.
    pub busy: bool,
    /// Highest revision in the header of a response that was sent while the watch could be behind.
    /// A response that was built with a lower one is not reused for this watch.
    pub header_revision: i64,
    pub filter: EventFilter,
}

impl Watcher {
    /// Creates a watch from a create request.
    pub fn new(
        request: &rpc::WatchCreateRequest,
        span: WatchSpan,
        position: WatchPosition,
        progress_floor: i64,
    ) -> Self {
        // Unknown filters are ignored.
        let has = |filter: FilterType| request.filters.contains(&(filter as i32));
        Self {
            span,
            position,
            progress_floor,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            busy: false,
            header_revision: 0,
            filter: EventFilter {
                no_put: has(FilterType::Noput),
                no_delete: has(FilterType::Nodelete),
            },
        }
    }

    /// Returns the options that determine the responses for given events.
    pub fn options(&self) -> [bool; 4] {
        let EventFilter { no_put, no_delete } = self.filter;
        [self.prev_kv, self.fragment, no_put, no_delete]
    }

    /// Returns true if the event passes the filters of the watch.
    pub fn matches(&self, event: &Event) -> bool {
        self.filter.passes(event)
    }

    /// Returns true if a progress response with this revision, the hub's, would be correct for the
    /// watch.
    pub fn can_report_progress(&self, revision: i64) -> bool {
        match self.position {
            WatchPosition::Synced { .. } => self.progress_floor <= revision,
            WatchPosition::Behind { .. } => false,
        }
    }
}
