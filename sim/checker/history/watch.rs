//! Watch streams as their clients observed them.

use serde::{Deserialize, Serialize};

use super::{KeyValue, Text, Time, plain};

/// One event on a watch stream, as its client observed it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchRecord {
    /// Client that owns the stream.
    pub client: u64,
    /// Number of the stream within the client. A reopened stream has a new number.
    pub stream: u64,
    /// Time at which the client observed the event.
    pub time: Time,
    /// Member that serves the stream.
    #[serde(default, skip_serializing_if = "plain")]
    pub endpoint: String,
    /// Observed event.
    pub item: WatchItem,
}

/// Event on a watch stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchItem {
    /// Reply to the creation of a watch. If the watch was rejected, `canceled` is set.
    Created(WatchCreated),
    /// Response with events, or a progress notification if it has none.
    Response(WatchResponse),
    /// Cancellation of one watch by the server.
    Canceled(WatchCanceled),
    /// End of the stream, for any reason. No line of this stream follows.
    Closed,
}

record! {
    /// Watch request with the server's reply.
    WatchCreated {
        /// Time at which the client sent the request.
        call: Time,
        /// Watch id assigned by the server; -1 if rejected.
        watch_id: i64,
        /// Revision in the response header.
        revision: i64,
        /// Watch request.
        request: WatchRequest,
        /// Whether the watch was rejected.
        canceled: bool,
        /// Reason for the rejection.
        cancel_reason: String,
        /// Compacted revision, if it caused the rejection.
        compact_revision: i64,
    }
}

record! {
    /// Parameters of a watch.
    WatchRequest {
        /// First key.
        key: Text,
        /// End of the range, exclusive.
        range_end: Text,
        /// Revision of the first event; 0 for events after the creation of the watch.
        start_revision: i64,
        /// Whether to omit puts.
        no_put: bool,
        /// Whether to omit deletions.
        no_delete: bool,
        /// Whether events contain the previous pair.
        prev_kv: bool,
        /// Whether the server sends periodic progress notifications.
        progress_notify: bool,
        /// Whether the server may split a large response.
        fragment: bool,
    }
}

record! {
    /// Events of a watch. Without events it is a progress notification: all events up to `revision`
    /// were sent.
    WatchResponse {
        /// Watch id. In the reply to a progress request it is -1, for all watches of the stream.
        watch_id: i64,
        /// Revision in the response header.
        revision: i64,
        /// Whether the next response continues this one.
        fragment: bool,
        /// Events.
        events: Vec<WatchEvent>,
    }
}

record! {
    /// Cancellation of one watch.
    WatchCanceled {
        /// Watch id.
        watch_id: i64,
        /// Revision in the response header.
        revision: i64,
        /// Compacted revision, if the watch was behind it; otherwise 0.
        compact_revision: i64,
        /// Reason for the cancellation.
        cancel_reason: String,
    }
}

/// One event of a watch.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchEvent {
    /// Type of the event.
    pub kind: EventKind,
    /// Pair after the event. For a deletion, only the key and `mod_revision` are set.
    pub kv: KeyValue,
    /// Pair before the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prev_kv: Option<KeyValue>,
}

/// Type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted by a request, a transaction or the end of its lease.
    Delete,
}
