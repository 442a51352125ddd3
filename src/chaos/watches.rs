//! Faults of watch streams: an end with an error, and a watch that a compaction overtakes.
//!
//! A lagging stream holds its responses. Once the store has a revision after the first held event,
//! the member compacts the store, as automatic compaction could, and cancels the watch. Without a
//! further write, the responses are only late. For an aimed fault, the member writes and deletes
//! [`UNRELATED_KEY`] at the end of the lag, as another program could, and compacts all held events.
//!
//! Invariant: a watch is canceled only if the store has compacted an event that it has not sent.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use fated_core::kernel::{
    ApiError, Credentials, Effect, Event, Instant, Request, StreamId, StreamItem, StreamRequest,
};
use fated_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, ResponseHeader, WatchResponse,
    watch_request::RequestUnion,
};

use crate::{
    cluster::POLL_INTERVAL,
    layout::MEMBER_NAMES,
    member::FaultContext,
    requests::key_text,
    run::{FaultId, RunPhase},
    schedule::{FaultKind, Trigger},
    script::{Moment, TargetedFault},
};

/// Key whose write provides a revision for a compaction.
const UNRELATED_KEY: Bytes = Bytes::from_static(b"~fated-chaos");
/// Time for that write and the compaction. Sufficient for an overloaded machine.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Factor by which the delay of a watch may grow until a write has occurred, on a slow machine.
const DELAY_FACTOR_MAX: u32 = 3;

/// The open watch streams of one member.
#[derive(Default)]
pub(crate) struct WatchFaults {
    open: BTreeMap<StreamId, TrackedStream>,
    lags: BTreeMap<StreamId, WatchLag>,
}

struct TrackedStream {
    credentials: Credentials,
    /// Watches that have ended for the client. As in etcd, they keep their ids until it cancels.
    compacted: BTreeSet<i64>,
    /// Whether the last response was an incomplete fragment.
    is_in_fragment: bool,
    /// Keys of the create requests without a reply. The node replies in order.
    creates: VecDeque<Bytes>,
    /// Key of each watch, by id.
    keys: BTreeMap<i64, Bytes>,
    delayed: Option<DelayedRequests>,
}

/// Requests of a stream that have not reached the node.
struct DelayedRequests {
    fault: FaultId,
    until: Instant,
    /// Revision at the start. Without a later one, the delay is extended up to `limit`.
    revision: i64,
    limit: Instant,
    held: Vec<Event>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LagPhase {
    /// An aimed fault collects events.
    Collecting,
    /// The compaction starts once the store has reached this revision.
    Waiting(i64),
    Compacting,
}

struct WatchLag {
    fault: FaultId,
    text: String,
    watch_id: i64,
    header: ResponseHeader,
    /// Revision of the first held event.
    revision: i64,
    until: Instant,
    phase: LagPhase,
    /// Responses of all watches of the stream. Its flow-control window limits them.
    held: Vec<StreamItem>,
}

impl WatchFaults {
    pub fn on_opened(&mut self, stream: StreamId, credentials: &Credentials) {
        let tracked = TrackedStream {
            credentials: credentials.clone(),
            compacted: BTreeSet::new(),
            is_in_fragment: false,
            creates: VecDeque::new(),
            keys: BTreeMap::new(),
            delayed: None,
        };
        self.open.insert(stream, tracked);
    }

    pub fn on_closed(&mut self, stream: StreamId) {
        self.open.remove(&stream);
        self.lags.remove(&stream);
    }

    /// Passes a request of a client to the node, unless a fault delays it.
    pub fn on_request(&mut self, event: Event, cx: &mut FaultContext<'_>) {
        let Event::StreamItem {
            stream,
            item: StreamRequest::Watch(request),
        } = &event
        else {
            return cx.to_node.push(event);
        };
        let Some(open) = self.open.get_mut(stream) else {
            return cx.to_node.push(event);
        };
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union {
            open.creates.push_back(create.key.clone());
            let is_live = create.start_revision == 0;
            let faults = is_live.then(|| {
                cx.run
                    .source
                    .lock()
                    .advance(Moment::Watch, &create.key, &[])
            });
            if let Some(scheduled) = faults.unwrap_or_default().pop()
                && open.delayed.is_none()
            {
                let fault = cx.run.begin_fault(&scheduled, cx.member);
                open.delayed = Some(DelayedRequests {
                    fault,
                    until: cx.now.after(scheduled.duration),
                    revision: cx.store.revision(),
                    limit: cx.now.after(DELAY_FACTOR_MAX * scheduled.duration),
                    held: Vec::new(),
                });
            }
        }
        match &mut open.delayed {
            Some(delayed) => delayed.held.push(event),
            None => cx.to_node.push(event),
        }
    }

    /// Handles an item of the node.
    pub fn on_item(&mut self, stream: StreamId, item: StreamItem, cx: &mut FaultContext<'_>) {
        let item = item.single();
        let StreamItem::Watch { response, bytes } = &item else {
            self.on_closed(stream);
            mark_broken(stream, cx);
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
            open.keys.remove(&response.watch_id);
        }
        if response.created
            && let Some(key) = open.creates.pop_front()
        {
            open.keys.insert(response.watch_id, key);
        }
        if open.compacted.contains(&response.watch_id) {
            let bytes = *bytes;
            return cx.to_node.push(Event::StreamCredit { stream, bytes });
        }
        let is_continued = std::mem::replace(&mut open.is_in_fragment, response.fragment);
        let first = response.events.first().and_then(|event| event.kv.as_ref());
        let first = first.filter(|_| !is_continued && !response.fragment);
        let scheduled = first.and_then(|_| open.count_events(response, cx));
        let Some((kv, scheduled)) = first.zip(scheduled) else {
            return cx.emit(Effect::Stream { stream, item });
        };
        let fault = cx.run.begin_fault(&scheduled, cx.member);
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
            phase: match scheduled.drawn {
                Some(_) => LagPhase::Waiting(revision + 1),
                None => LagPhase::Collecting,
            },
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
            mark_broken(stream, cx);
            cx.record(&Event::StreamClosed { stream });
            let describe = || "watch stream: connection reset".to_owned();
            cx.run.add_affected(fault, describe);
        }
    }

    pub fn on_member_end(&self, cx: &mut FaultContext<'_>) {
        if let Some(outage) = cx.run.outage.filter(|_| cx.run.phase == RunPhase::Running) {
            for stream in self.open.keys() {
                mark_broken(*stream, cx);
                let describe = || "watch stream: connection closed".to_owned();
                cx.run.add_affected(outage.fault, describe);
            }
        }
    }

    /// Starts the compactions that have become possible, and ends lags and delays.
    pub fn release_due(&mut self, cx: &mut FaultContext<'_>) {
        for open in self.open.values_mut() {
            if let Some(delayed) = open.delayed.as_mut().filter(|it| it.until <= cx.now) {
                let is_idle = cx.store.revision() == delayed.revision;
                delayed.until = if is_idle {
                    delayed.limit.min(cx.now.after(POLL_INTERVAL))
                } else {
                    cx.now
                };
            }
            if let Some(DelayedRequests { fault, held, .. }) =
                open.delayed.take_if(|it| it.until <= cx.now)
            {
                cx.run
                    .add_affected(fault, || "watch: created late".to_owned());
                cx.to_node.extend(held);
            }
        }
        for (stream, mut lag) in std::mem::take(&mut self.lags) {
            if lag.phase == LagPhase::Collecting && cx.now >= lag.until {
                lag.phase = LagPhase::Waiting(cx.store.revision() + 2);
                lag.until = cx.now.after(COMPACTION_TIMEOUT);
                let key = || UNRELATED_KEY;
                cx.call(Request::Put(PutRequest {
                    key: key(),
                    ..Default::default()
                }));
                cx.call(Request::DeleteRange(DeleteRangeRequest {
                    key: key(),
                    ..Default::default()
                }));
            }
            if cx.store.compact_revision() > lag.revision || cx.now >= lag.until {
                self.end_lag(stream, lag, cx);
                continue;
            }
            if let LagPhase::Waiting(revision) = lag.phase
                && cx.store.revision() >= revision
            {
                lag.phase = LagPhase::Compacting;
                let physical = false;
                cx.call(Request::Compact(CompactionRequest { revision, physical }));
            }
            self.lags.insert(stream, lag);
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        let delays = self
            .open
            .values()
            .filter_map(|open| Some(open.delayed.as_ref()?.until));
        self.lags.values().map(|lag| lag.until).chain(delays).min()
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

impl TrackedStream {
    /// Counts the events of a response one by one, because their batches differ between runs.
    fn count_events(
        &self,
        response: &WatchResponse,
        cx: &FaultContext<'_>,
    ) -> Option<TargetedFault> {
        let key = self.keys.get(&response.watch_id)?;
        let mut source = cx.run.source.lock();
        let mut faults = source.advance(Moment::WatchEvent, key, &[Trigger::Delivery]);
        for _ in 1..response.events.len() {
            faults.extend(source.advance(Moment::WatchEvent, key, &[]));
        }
        faults.into_iter().next()
    }
}

fn mark_broken(stream: StreamId, cx: &mut FaultContext<'_>) {
    let number = cx
        .run
        .recorder
        .stream_number(MEMBER_NAMES[cx.member], stream);
    cx.run.broken_streams.extend(number);
}
