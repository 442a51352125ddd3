//! Faults of watch streams: an end with an error, and a watch that a compaction overtakes.
//!
//! A lagging stream holds its responses. Once the store has a revision after the first held event,
//! the member compacts the store, as automatic compaction could, and cancels the watch. Without a
//! further write, the responses are only late.
//!
//! Invariant: a watch is canceled only if the store has compacted an event that it has not sent.

use std::collections::{BTreeMap, BTreeSet};

use fated_core::kernel::{
    ApiError, CallId, Credentials, Effect, Event, Instant, Request, StreamId, StreamItem,
};
use fated_proto::etcdserverpb::{CompactionRequest, ResponseHeader, WatchResponse};

use crate::{
    member::FaultContext,
    requests::key_text,
    run::{FaultId, RunPhase},
    schedule::{FaultKind, Trigger},
};

/// First id of the calls that compact the store. The API layer never counts this far.
const COMPACTION_CALLS_FIRST: CallId = CallId::new(1 << 62);

/// The open watch streams of one member.
#[derive(Default)]
pub(crate) struct WatchFaults {
    open: BTreeMap<StreamId, TrackedStream>,
    lags: BTreeMap<StreamId, WatchLag>,
    compactions: u64,
}

struct TrackedStream {
    credentials: Credentials,
    /// Watches that have ended for the client. As in etcd, they keep their ids until it cancels.
    compacted: BTreeSet<i64>,
    /// Whether the last response was an incomplete fragment.
    is_in_fragment: bool,
}

struct WatchLag {
    fault: FaultId,
    text: String,
    watch_id: i64,
    header: ResponseHeader,
    /// Revision of the first held event.
    revision: i64,
    until: Instant,
    is_compacting: bool,
    /// Responses of all watches of the stream. Its flow-control window limits them.
    held: Vec<StreamItem>,
}

impl WatchFaults {
    pub fn on_opened(&mut self, stream: StreamId, credentials: &Credentials) {
        let tracked = TrackedStream {
            credentials: credentials.clone(),
            compacted: BTreeSet::new(),
            is_in_fragment: false,
        };
        self.open.insert(stream, tracked);
    }

    pub fn on_closed(&mut self, stream: StreamId) {
        self.open.remove(&stream);
        self.lags.remove(&stream);
    }

    /// Handles an item of the node.
    pub fn on_item(&mut self, stream: StreamId, item: StreamItem, cx: &mut FaultContext<'_>) {
        let item = item.single();
        let StreamItem::Watch { response, bytes } = &item else {
            self.on_closed(stream);
            return cx.emit(Effect::Stream { stream, item });
        };
        if let Some(lag) = self.lags.get_mut(&stream) {
            return lag.held.push(item);
        }
        let Some(open) = self.open.get_mut(&stream) else {
            return;
        };
        if response.canceled && response.compact_revision == 0 {
            open.compacted.remove(&response.watch_id);
        }
        if open.compacted.contains(&response.watch_id) {
            let bytes = *bytes;
            return cx.to_node.push(Event::StreamCredit { stream, bytes });
        }
        let is_continued = std::mem::replace(&mut open.is_in_fragment, response.fragment);
        let first = response.events.first().and_then(|event| event.kv.as_ref());
        let first = first.filter(|_| !is_continued && !response.fragment);
        let scheduled = first.and_then(|_| cx.run.schedule.advance(Trigger::Delivery));
        let Some((kv, scheduled)) = first.zip(scheduled) else {
            return cx.emit(Effect::Stream { stream, item });
        };
        let fault = cx.run.begin_fault(scheduled, cx.member);
        let revision = kv.mod_revision;
        let text = format!("watch event {} at revision {revision}", key_text(&kv.key));
        if scheduled.kind == FaultKind::WatchCancel {
            let error = match open.credentials.require_leader {
                true => ApiError::NoLeader,
                false => ApiError::Stopped,
            };
            cx.run.add_affected(fault, || format!("{text}: {error}"));
            cx.to_node.push(Event::StreamClosed { stream });
            return self.on_item(stream, StreamItem::End(error), cx);
        }
        let lag = WatchLag {
            fault,
            text,
            watch_id: response.watch_id,
            header: response.header.unwrap_or_default(),
            revision,
            until: cx.now.after(scheduled.duration),
            is_compacting: false,
            held: vec![item],
        };
        self.lags.insert(stream, lag);
    }

    /// Ends the streams of a connection that was reset.
    pub fn on_reset(&mut self, origin: &str, fault: FaultId, cx: &mut FaultContext<'_>) {
        let open = self.open.iter();
        let lost = open.filter(|(_, open)| open.credentials.origin.as_deref() == Some(origin));
        for stream in Vec::from_iter(lost.map(|(stream, _)| *stream)) {
            self.on_closed(stream);
            cx.record(&Event::StreamClosed { stream });
            let describe = || "watch stream: connection reset".to_owned();
            cx.run.add_affected(fault, describe);
        }
    }

    pub fn on_member_end(&self, cx: &mut FaultContext<'_>) {
        if let Some(outage) = cx.run.outage.filter(|_| cx.run.phase == RunPhase::Running) {
            for _ in 0..self.open.len() {
                let describe = || "watch stream: connection closed".to_owned();
                cx.run.add_affected(outage.fault, describe);
            }
        }
    }

    /// Starts the compactions that have become possible, and ends lags.
    pub fn release_due(&mut self, cx: &mut FaultContext<'_>) {
        for (stream, mut lag) in std::mem::take(&mut self.lags) {
            if cx.store.compact_revision() > lag.revision || cx.now >= lag.until {
                self.end_lag(stream, lag, cx);
                continue;
            }
            if !lag.is_compacting && cx.store.revision() > lag.revision {
                lag.is_compacting = true;
                self.compact(lag.revision + 1, cx);
            }
            self.lags.insert(stream, lag);
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.lags.values().map(|lag| lag.until).min()
    }

    fn compact(&mut self, revision: i64, cx: &mut FaultContext<'_>) {
        self.compactions += 1;
        let physical = false;
        let event = Event::Call {
            call: COMPACTION_CALLS_FIRST.forward(self.compactions),
            credentials: Credentials::MEMBER,
            request: Request::Compact(CompactionRequest { revision, physical }),
        };
        cx.record(&event);
        cx.to_node.push(event);
    }

    fn end_lag(&mut self, stream: StreamId, mut lag: WatchLag, cx: &mut FaultContext<'_>) {
        let compact_revision = cx.store.compact_revision();
        let (item, outcome) = match self.open.get_mut(&stream) {
            Some(open) if compact_revision > lag.revision => {
                open.compacted.insert(lag.watch_id);
                // etcd sends no revision in this header.
                lag.header.revision = 0;
                let response = Box::new(WatchResponse {
                    header: Some(lag.header),
                    watch_id: lag.watch_id,
                    canceled: true,
                    compact_revision,
                    ..WatchResponse::default()
                });
                let outcome = format!("canceled by a compaction to {compact_revision}");
                (StreamItem::Watch { response, bytes: 0 }, outcome)
            }
            Some(_) | None => (lag.held.remove(0), "delivered late".to_owned()),
        };
        let describe = || format!("{}: {outcome}", lag.text);
        cx.run.add_affected(lag.fault, describe);
        cx.emit(Effect::Stream { stream, item });
        for item in lag.held {
            self.on_item(stream, item, cx);
        }
    }
}
