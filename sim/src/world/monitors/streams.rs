//! Checks what a member emits on watch streams, regardless of the events in it.
//!
//! - A fragment is not larger than the limit, unless it has a single event.
//! - No two watches of a stream have the same id.
//! - A stream ends, and a watch is rejected, only for a reason.
//! - A closed stream gets no items and occupies nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fated_core::{
    kernel::{ApiError, Event, Instant, StreamId, StreamItem, StreamRequest},
    node::Node,
};
use fated_proto::etcdserverpb::{WatchResponse, watch_request::RequestUnion};
use prost::Message as _;

use super::calls::{CallMonitor, MemberCondition};
use crate::{
    device::store::Store,
    observe::guarantees::{
        CLOSED_STREAMS_END, FRAGMENTS_KEEP_THEIR_LIMIT, REJECTIONS_HAVE_A_REASON,
        RESPONSES_ARE_WELL_FORMED, WATCH_IDS_ARE_UNIQUE, WINDOWS_ARE_KEPT,
    },
    plan::circumstances::sizes::LARGE_EVENTS_BYTES,
    world::{api::INVALID_WATCH_ID, env::Environment, hosts::member::SimMember},
};

/// Watch streams of one run of a member.
#[derive(Default)]
pub(super) struct StreamMonitor {
    open: BTreeMap<StreamId, MonitoredStream>,
    /// Streams that their clients have closed, with the time by the member's clock. A member that
    /// waits for a new leader holds their events for a part of the election timeout.
    closing: Vec<(StreamId, Instant)>,
    /// Streams whose end the member must have processed.
    closed: BTreeSet<StreamId>,
    /// Streams that the member ended in this turn.
    ended: Vec<(MonitoredStream, ApiError)>,
}

#[derive(Default)]
struct MonitoredStream {
    opened_at: u64,
    requires_leader: bool,
    /// Whether each requested watch accepts fragments, oldest first.
    requested: VecDeque<bool>,
    /// The same for the created watches, by id.
    watches: BTreeMap<i64, bool>,
    /// Number of watches that a compaction has ended. They count until the client cancels them.
    compacted: usize,
    /// Highest number of requested and created watches at one time.
    watches_peak: usize,
    /// Ids that the client has chosen.
    chosen_ids: BTreeSet<i64>,
    /// Bytes sent and bytes credited so far.
    sent: u64,
    credited: u64,
    /// Whether the last response was a fragment. The next one follows even if the window is full.
    is_split: bool,
}

impl StreamMonitor {
    pub fn on_event(&mut self, env: &Environment, member: &SimMember, event: &Event) {
        if let Event::StreamOpened {
            stream,
            credentials,
        } = event
        {
            let opened = MonitoredStream {
                opened_at: env.now(),
                requires_leader: credentials.require_leader,
                ..MonitoredStream::default()
            };
            self.closed.remove(stream);
            self.open.insert(*stream, opened);
        } else if let Event::StreamClosed { stream } = event {
            self.closing.push((*stream, member.clock.now(env.now())));
        } else if let Event::StreamCredit { stream, bytes } = event
            && let Some(stream) = self.open.get_mut(stream)
        {
            stream.credited = stream.credited.saturating_add(*bytes);
        } else if let Event::StreamItem { stream, item } = event
            && let StreamRequest::Watch(request) = item
            && let Some(RequestUnion::CreateRequest(create)) = &request.request_union
            && let Some(stream) = self.open.get_mut(stream)
        {
            stream.requested.push_back(create.fragment);
            stream.chosen_ids.insert(create.watch_id);
            let count = stream.requested.len() + stream.watches.len() + stream.compacted;
            stream.watches_peak = stream.watches_peak.max(count);
        }
    }

    pub fn on_item(
        &mut self,
        env: &mut Environment,
        member: &SimMember,
        id: StreamId,
        item: &StreamItem,
    ) {
        if self.closed.contains(&id) {
            let message = format!("{:x?} sends on the closed stream {id}", member.id);
            return env.fail_guarantee(CLOSED_STREAMS_END, message);
        }
        match item.clone().single() {
            StreamItem::End(error) => self
                .ended
                .extend(self.open.remove(&id).map(|one| (one, error))),
            StreamItem::Watch { response, bytes } => {
                if let Some(stream) = self.open.get_mut(&id)
                    && let Err((guarantee, fault)) =
                        stream.on_response(env, member, &response, bytes)
                {
                    let message = format!("{:x?} on stream {id}: {fault}", member.id);
                    env.fail_guarantee(guarantee, message);
                }
            }
            StreamItem::Shared { .. } => unreachable!("`single` converts shared responses"),
        }
    }

    pub fn on_turn(
        &mut self,
        env: &mut Environment,
        calls: &CallMonitor,
        (at, member): (usize, &SimMember),
        node: &Node<Store>,
    ) {
        for (stream, error) in self.ended.drain(..) {
            let held = |condition| calls.has_held(condition, stream.opened_at);
            let has_bound = |name| env.plan.overload.bounds.contains_key(name);
            let has_reason = match error {
                ApiError::NoLeader => stream.requires_leader && held(MemberCondition::Leaderless),
                ApiError::Stopped => held(MemberCondition::Stopping),
                ApiError::Timeout => {
                    held(MemberCondition::Starting) || has_bound(LARGE_EVENTS_BYTES)
                }
                ApiError::TooManyRequests => {
                    let is_held =
                        held(MemberCondition::Starting) || node.machine().auth().is_used();
                    has_bound("watch control_max") || (is_held && has_bound("HELD_BYTES_MAX"))
                }
                _ => false,
            };
            env.counters
                .hit("rejection: reason of a stream's end confirmed");
            if !has_reason {
                let message = format!(
                    "m{at} ends a stream from {} with {error:?}",
                    stream.opened_at
                );
                env.fail_guarantee(REJECTIONS_HAVE_A_REASON, message);
            }
        }
        let now = member.clock.now(env.now());
        let is_processed = |(_, since): &mut (StreamId, Instant)| {
            node.raft().leader().is_some() || now.since(*since) > member.config.election / 4
        };
        for (stream, _) in self.closing.extract_if(.., is_processed) {
            self.open.remove(&stream);
            self.closed.insert(stream);
        }
        let (held, open) = (node.watch_counters().streams, self.open.len());
        if held > open {
            let message = format!("m{at} holds {held} streams, and {open} are open");
            env.fail_guarantee(CLOSED_STREAMS_END, message);
        }
    }
}

impl MonitoredStream {
    /// Returns the broken guarantee and a description if the response is wrong.
    fn on_response(
        &mut self,
        env: &mut Environment,
        member: &SimMember,
        response: &WatchResponse,
        bytes: u64,
    ) -> Result<(), (&'static str, String)> {
        // The response and each event have an overhead. Up to 35 bytes of the header stay unused.
        let size = (response.encoded_len() + 256 + 384 * response.events.len()) as u64;
        let in_flight = self.sent.saturating_sub(self.credited);
        let is_full = in_flight >= member.config.stream_window_bytes && !self.is_split;
        if is_full || !(size..=size + 35).contains(&bytes) {
            let fault = format!("{size} bytes count as {bytes}, with {in_flight} in flight");
            return Err((WINDOWS_ARE_KEPT, fault));
        }
        (self.sent, self.is_split) = (self.sent + bytes, response.fragment);
        let id = response.watch_id;
        if response.header.is_none_or(|it| it.revision < 1) && response.compact_revision == 0 {
            return Err((
                RESPONSES_ARE_WELL_FORMED,
                format!("no revision in {response:?}"),
            ));
        }
        if response.created {
            let accepts_fragments = self.requested.pop_front().unwrap_or(false);
            if response.canceled {
                return self.check_rejection(env, response);
            }
            let follows_chosen = id > 1 && self.chosen_ids.contains(&(id - 1));
            let name = "untidy: generated watch id skipped a chosen one";
            env.counters.add(
                name,
                u64::from(follows_chosen && !self.chosen_ids.contains(&id)),
            );
            if self.watches.insert(id, accepts_fragments).is_some() {
                return Err((WATCH_IDS_ARE_UNIQUE, format!("watch {id} is created twice")));
            }
        } else if response.canceled {
            self.watches.remove(&id);
            self.compacted += usize::from(response.compact_revision > 0);
        } else if let Some(accepts_fragments) = self.watches.get(&id) {
            let is_split = response.fragment && response.events.len() > 1;
            env.counters
                .add("sizes: fragment with several events", u64::from(is_split));
            let limit = member.config.fragment_bytes_max;
            let is_too_large = || response.events.len() > 1 && response.encoded_len() > limit;
            if (*accepts_fragments && is_too_large()) || (!accepts_fragments && response.fragment) {
                let bytes = response.encoded_len();
                let fault = format!("{bytes} bytes, limit {limit}, requested: {accepts_fragments}");
                return Err((FRAGMENTS_KEEP_THEIR_LIMIT, fault));
            }
        }
        Ok(())
    }

    fn check_rejection(
        &self,
        env: &Environment,
        response: &WatchResponse,
    ) -> Result<(), (&'static str, String)> {
        let limit = env.plan.overload.bounds.get("WATCHES_PER_STREAM_MAX");
        let reason = &response.cancel_reason;
        // The watcher checks permission errors, which are the only ones with a gRPC code.
        let has_reason = reason.starts_with("rpc error")
            // `api::validation` checks its own invalid requests.
            || self.chosen_ids.contains(&INVALID_WATCH_ID)
            || (reason == ApiError::TooManyRequests.text()
                && limit.is_some_and(|limit| self.watches_peak as u64 > *limit));
        match has_reason {
            true => Ok(()),
            false => Err((
                REJECTIONS_HAVE_A_REASON,
                format!("a watch is rejected: {reason}"),
            )),
        }
    }
}
