//! Watches of clients, and their assignment to sources.
//!
//! A client that does not read delays no other client. Its watches leave their source, and continue
//! at the same revision once the client has read enough.
//!
//! Invariants: `next` is the first revision that a watch has not received. A watch receives no
//! event below it. Only suspended watches have no source.

mod endings;
mod resumptions;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use fated_core::kernel::{
    ApiError, Credentials, Identity, Instant, StreamId, StreamItem, TokenDigest, WatchId, limits,
};
use fated_proto::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
    watch_create_request::FilterType, watch_request::RequestUnion,
};
use prost::Message;

use self::resumptions::Resumptions;
use super::{
    ProxyEffect,
    endpoints::Endpoints,
    grpc_proxy::StepOutput,
    sources::{WatchKey, WatchSource, WatchSources, WatchTopic},
    streams::{
        ClientStream, ProxyWatch, empty_watch_response, matching_events, progress, rejection,
    },
};

/// Pause before the progress of a stream's sources is requested again.
const PROGRESS_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Time for each source of a stream after which a further request of its client replaces a pending
/// one. An earlier replacement would keep a stream with many sources from ever completing one.
const PROGRESS_TIME_PER_SOURCE: Duration = Duration::from_millis(1);
/// Interval of the notifications for a watch whose filters drop all events of its source. A member
/// sends none to a source that receives events.
const FILTERED_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Estimated memory overhead of a response in bytes, in addition to its encoded size.
const RESPONSE_OVERHEAD_BYTES: u64 = 200;
/// Memory of a decoded event in bytes, in addition to its encoded size.
const EVENT_OVERHEAD_BYTES: u64 = 200;
/// Size of the copies of one response, for watches with other starts or filters, from which on
/// further such watches are suspended. Equals what resuming watches may reserve together.
const COPIED_BYTES_MAX: u64 = 4 * limits::STREAM_WINDOW_BYTES;

/// Returns the time for a progress request after a pause. Each request goes to all sources of its
/// stream, so those of a burst are merged by their rounded time.
fn next_retry(now: Instant) -> Instant {
    let step = PROGRESS_RETRY_DELAY.as_nanos() as u64;
    Instant::from_nanos((now.as_nanos() + 1).next_multiple_of(step))
}

/// Returns the memory of a request that waits.
fn request_bytes(request: &WatchRequest) -> usize {
    size_of::<WatchRequest>() + request.encoded_len()
}

/// All watches of clients.
#[derive(Debug, Default)]
pub(super) struct ProxyWatches {
    streams: BTreeMap<StreamId, ClientStream>,
    sources: WatchSources,
    resumptions: Resumptions,
    in_flight: u64,
    /// Sum of `ClientStream::waiting_bytes`.
    waiting_bytes: usize,
    /// Streams whose next deferred request may be processed.
    released: BTreeSet<StreamId>,
    /// Streams whose sources must report their progress again, with the time of the request.
    progress_retries: BTreeSet<(Instant, StreamId)>,
    /// Number of further watches to which the responses for a source were delivered.
    pub joined: u64,
}

impl ProxyWatches {
    /// Returns the number of client watches and of sources.
    pub fn counts(&self) -> (usize, usize) {
        let watches = self.streams.values().map(|stream| stream.watches.len());
        (watches.sum(), self.sources.len())
    }

    /// Adds a stream of a client.
    pub fn open(&mut self, id: StreamId, credentials: Credentials) {
        let stream = ClientStream {
            credentials,
            watches: BTreeMap::new(),
            ended: BTreeSet::new(),
            next_id: 0,
            in_flight: 0,
            blocked: false,
            suspended: VecDeque::new(),
            is_queued: false,
            creating: None,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            overfull_requests: 0,
            progress: None,
            progress_repeat_at: Instant::ZERO,
        };
        self.streams.insert(id, stream);
    }

    /// Removes a stream that has ended.
    pub fn close(&mut self, id: StreamId, out: &mut StepOutput<'_>) {
        let Some(stream) = self.streams.remove(&id) else {
            return;
        };
        self.in_flight -= stream.in_flight;
        self.waiting_bytes -= stream.waiting_bytes;
        for (watch, found) in stream.watches {
            if let Some(source) = found.source {
                self.sources.leave(source, (id, watch), out);
            }
        }
    }

    /// Processes a request on a client's stream.
    pub fn request(
        &mut self,
        id: StreamId,
        request: WatchRequest,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        stream.overfull_requests = match stream.in_flight >= 4 * limits::STREAM_WINDOW_BYTES {
            true => stream.overfull_requests + 1,
            false => 0,
        };
        // The client keeps sending requests without reading responses.
        if stream.overfull_requests > limits::PROXY_REQUESTS_MAX
            || stream.waiting.len() >= limits::PROXY_REQUESTS_MAX
        {
            self.close(id, out);
            return out.stream(id, StreamItem::End(ApiError::TooManyRequests));
        }
        let was_full = self.waiting_bytes >= limits::HELD_BYTES_MAX;
        let bytes = request_bytes(&request);
        stream.waiting_bytes += bytes;
        self.waiting_bytes += bytes;
        stream.waiting.push_back(request);
        self.released.insert(id);
        self.resume_deferred(endpoints, out);
        // As in a member, the stream that holds the most ends.
        while was_full && self.waiting_bytes >= limits::HELD_BYTES_MAX {
            let largest = self.streams.iter().max_by_key(|(_, it)| it.waiting_bytes);
            let (&id, _) = largest.expect("the sum consists of the streams");
            self.close(id, out);
            out.stream(id, StreamItem::End(ApiError::TooManyRequests));
        }
    }

    /// Processes requests that were deferred until a watch was created.
    fn resume_deferred(&mut self, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        while let Some(id) = self.released.pop_first() {
            while let Some(stream) = self.streams.get_mut(&id)
                && stream.creating.is_none()
                && let Some(request) = stream.waiting.pop_front()
            {
                stream.waiting_bytes -= request_bytes(&request);
                self.waiting_bytes -= request_bytes(&request);
                if stream.waiting.is_empty() {
                    stream.waiting.shrink_to_fit();
                }
                self.begin(id, request, endpoints, out);
            }
        }
    }

    fn begin(
        &mut self,
        id: StreamId,
        request: WatchRequest,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(id, create, endpoints, out),
            Some(RequestUnion::CancelRequest(cancel)) => {
                let watch = WatchId::new(cancel.watch_id);
                let stream = self
                    .streams
                    .get_mut(&id)
                    .expect("the entry was found above");
                let ended = stream.ended.remove(&watch);
                let found = stream.watches.remove(&watch);
                if let Some(source) = found.as_ref().and_then(|found| found.source) {
                    self.sources.leave(source, (id, watch), out);
                }
                if ended || found.is_some() {
                    let canceled = WatchResponse {
                        watch_id: watch.get(),
                        canceled: true,
                        ..empty_watch_response(&out.header)
                    };
                    self.send(id, canceled, out);
                }
                self.restart_progress(id, out.now);
            }
            Some(RequestUnion::ProgressRequest(_)) if self.streams[&id].progress.is_some() => {
                let at = self.streams[&id].progress_repeat_at;
                self.progress_retries
                    .insert((at.max(next_retry(out.now)), id));
            }
            Some(RequestUnion::ProgressRequest(_)) => self.request_progress(id, out),
            None => {}
        }
    }

    fn create(
        &mut self,
        id: StreamId,
        create: WatchCreateRequest,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        let stream = self
            .streams
            .get_mut(&id)
            .expect("the caller checked that the entry exists");
        let is_empty =
            !matches!(&create.range_end[..], b"" | b"\0") && create.key >= create.range_end;
        let refusal = if create.start_revision < 0 {
            Some(ApiError::Compacted.text())
        } else if is_empty {
            Some("mvcc: watcher range is empty")
        } else if stream.watches.len() >= limits::WATCHES_PER_STREAM_MAX {
            Some(ApiError::TooManyRequests.text())
        } else {
            None
        };
        let name = match refusal {
            Some(text) => Err(text),
            None => stream
                .allocate_id(WatchId::new(create.watch_id))
                .ok_or("mvcc: duplicate watch ID provided on the WatchStream"),
        };
        let watch = match name {
            Ok(watch) => watch,
            Err(text) => return self.send(id, rejection(text.to_owned(), &out.header), out),
        };
        let filters = |filter: FilterType| create.filters.contains(&(filter as i32));
        let found = ProxyWatch {
            topic: WatchTopic {
                token: token_digest(&stream.credentials.identity),
                // Copies, because a slice would keep the whole request in memory.
                key: create.key.to_vec().into(),
                range_end: create.range_end.to_vec().into(),
                prev_kv: create.prev_kv,
                fragment: create.fragment,
            },
            no_put: filters(FilterType::Noput),
            no_delete: filters(FilterType::Nodelete),
            progress_notify: create.progress_notify,
            next: create.start_revision,
            progress_floor: create.start_revision,
            sent_revision: 0,
            sent_at: out.now,
            source: None,
            created_sent: false,
        };
        stream.watches.insert(watch, found);
        stream.creating = Some(watch);
        self.attach((id, watch), endpoints, out);
    }

    /// Assigns a watch to a source, and opens one if necessary. Returns the source.
    fn attach(
        &mut self,
        key: WatchKey,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) -> StreamId {
        let stream = self
            .streams
            .get_mut(&key.0)
            .expect("the caller checked that the entry exists");
        let watch = stream
            .watches
            .get_mut(&key.1)
            .expect("the caller checked that the entry exists");
        let revisions = (watch.next, watch.progress_floor, out.header.revision);
        let new_at = (!watch.created_sent).then_some(out.now);
        let id = match self
            .sources
            .find(&watch.topic, revisions, new_at, endpoints)
        {
            Some(source) => source,
            None => {
                let credentials = stream.credentials.clone();
                let (topic, start) = (watch.topic.clone(), (watch.next, watch.progress_floor));
                self.sources.open(topic, credentials, start, endpoints, out)
            }
        };
        watch.source = Some(id);
        let source = self.sources.at(id);
        source.watches.insert(key);
        if source.serving {
            self.confirm_watch_created(key, out);
        }
        id
    }

    /// Records that a watch is being served. Notifies the client if this is new.
    fn confirm_watch_created(&mut self, key: WatchKey, out: &mut StepOutput<'_>) {
        let stream = self
            .streams
            .get_mut(&key.0)
            .expect("sources refer to open streams");
        let watch = stream
            .watches
            .get_mut(&key.1)
            .expect("sources refer to open watches");
        // Start at the highest revision that the proxy has seen, even if the source has not reached
        // it yet.
        let revision = out.header.revision;
        if watch.next == 0 {
            watch.next = revision + 1;
            watch.progress_floor = revision;
        }
        if !std::mem::replace(&mut watch.created_sent, true) {
            stream.creating = None;
            self.released.insert(key.0);
            let created = WatchResponse {
                watch_id: key.1.get(),
                created: true,
                ..empty_watch_response(&ResponseHeader {
                    revision,
                    ..out.header
                })
            };
            self.send(key.0, created, out);
        }
    }

    /// Sends a response to one watch only.
    fn send(&mut self, id: StreamId, response: WatchResponse, out: &mut StepOutput<'_>) {
        let bytes = response.encoded_len() as u64 + RESPONSE_OVERHEAD_BYTES;
        let response = Box::new(response);
        self.count(id, bytes);
        out.stream(id, StreamItem::Watch { response, bytes });
    }

    fn count(&mut self, id: StreamId, bytes: u64) {
        self.in_flight += bytes;
        let window = ClientStream::window(self.in_flight);
        let stream = self
            .streams
            .get_mut(&id)
            .expect("the caller checked that the entry exists");
        stream.in_flight += bytes;
        stream.blocked |= stream.in_flight >= window;
    }

    /// Records that the client has read `bytes` bytes.
    pub fn credit(&mut self, id: StreamId, bytes: u64) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let taken = bytes.min(stream.in_flight);
        stream.in_flight -= taken;
        self.in_flight -= taken;
        stream.blocked &= stream.in_flight > ClientStream::window(self.in_flight) / 2;
        self.resumptions.enqueue(id, stream);
    }

    /// Processes a response of a member.
    pub fn on_response(
        &mut self,
        id: StreamId,
        response: WatchResponse,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        let Some(source) = self.sources.get_mut(id) else {
            return;
        };
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.canceled {
            self.on_canceled(id, &response, endpoints, out);
            return self.resume_deferred(endpoints, out);
        }
        if response.created {
            source.on_created(revision, out.now);
            // A pending request may have been lost with an earlier stream of this source.
            let needs_progress = !source.synced || !source.progress_watches.is_empty();
            let watches: Vec<WatchKey> = source.watches.iter().copied().collect();
            watches
                .into_iter()
                .for_each(|key| self.confirm_watch_created(key, out));
            if needs_progress {
                out.effects.push(ProxyEffect::Progress { source: id });
            }
        } else if response.events.is_empty() {
            source.on_progress(revision);
            let is_tick = response.watch_id != WatchId::STREAM.get();
            self.on_progress(id, revision, is_tick, out);
        } else {
            let parts = source.add_fragment(response);
            // A member drops the request while the watch is behind.
            if !source.synced && !parts.is_empty() {
                out.effects.push(ProxyEffect::Progress { source: id });
            }
            self.deliver(id, parts, out);
        }
        while let Some((stays, ended)) = self.sources.merge(id, out) {
            self.on_merged(stays, &ended, out.now);
        }
        self.resume_deferred(endpoints, out);
    }

    /// Returns the credentials of a source, and a key that they may read.
    pub fn readable_key(&mut self, id: StreamId) -> Option<(Credentials, bytes::Bytes)> {
        let source = self.sources.get_mut(id)?;
        Some((source.credentials.clone(), source.topic.key.clone()))
    }

    fn on_merged(&mut self, stays: StreamId, ended: &WatchSource, now: Instant) {
        for (stream, watch) in &ended.watches {
            let stream_id = *stream;
            let stream = self
                .streams
                .get_mut(stream)
                .expect("sources refer to open streams");
            let watch = stream
                .watches
                .get_mut(watch)
                .expect("sources refer to open watches");
            watch.source = Some(stays);
            watch.next = watch.next.max(ended.next);
            self.restart_progress(stream_id, now);
        }
    }

    /// Repeats the pending progress request of a stream, if any, because its sources have changed.
    fn restart_progress(&mut self, id: StreamId, now: Instant) {
        if let Some(stream) = self.streams.get_mut(&id)
            && let Some((waiting, _)) = &mut stream.progress
        {
            // Only the repeated request is answered.
            waiting.clear();
            self.progress_retries.insert((next_retry(now), id));
        }
    }

    /// Sends events to all watches of a source.
    fn deliver(&mut self, id: StreamId, parts: Vec<WatchResponse>, out: &mut StepOutput<'_>) {
        let Some(first) = parts.first().and_then(|part| part.events.first()) else {
            return;
        };
        let first = first.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let sized = |part: WatchResponse| {
            let overhead =
                RESPONSE_OVERHEAD_BYTES + part.events.len() as u64 * EVENT_OVERHEAD_BYTES;
            let bytes = part.encoded_len() as u64 + overhead;
            (Arc::new(part), bytes)
        };
        let parts: Vec<(Arc<WatchResponse>, u64)> = parts.into_iter().map(sized).collect();
        let source = self.sources.at(id);
        let next = source.next;
        let watches: Vec<WatchKey> = source.watches.iter().copied().collect();
        self.joined += watches.len().saturating_sub(1) as u64;
        let reserving_watch = self.resumptions.reserving_watch(id);
        // Watches with the same start and the same filters share their responses.
        let mut selections: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let whole_bytes: u64 = parts.iter().map(|(_, bytes)| bytes).sum();
        let mut copied_bytes = 0;
        for key in watches {
            let stream = self
                .streams
                .get_mut(&key.0)
                .expect("sources refer to open streams");
            let watch = stream
                .watches
                .get_mut(&key.1)
                .expect("sources refer to open watches");
            let selection = (watch.next.max(first), watch.no_put, watch.no_delete);
            let is_whole = selection == (first, false, false);
            let needs_copy = !is_whole && watch.next < next && !selections.contains_key(&selection);
            if needs_copy && copied_bytes >= COPIED_BYTES_MAX && reserving_watch != Some(key) {
                self.suspend(key, first, Some(whole_bytes), out);
                continue;
            }
            let responses: &Vec<_> = match is_whole {
                true => &parts,
                false => selections.entry(selection).or_insert_with(|| {
                    let copies = matching_events(&parts, watch).into_iter().map(sized);
                    let copies = copies.inspect(|(_, bytes)| copied_bytes += *bytes);
                    copies.collect()
                }),
            };
            // Other watches may have filled the space that this one has reserved.
            let is_reserved = reserving_watch == Some(key)
                && stream.in_flight < 2 * ClientStream::window(self.in_flight);
            if stream.blocked && !is_reserved && !responses.is_empty() {
                let missed_bytes = responses.iter().map(|(_, bytes)| bytes).sum();
                self.suspend(key, first, Some(missed_bytes), out);
                continue;
            }
            watch.next = watch.next.max(next);
            if !responses.is_empty() {
                (watch.sent_revision, watch.sent_at) = (next - 1, out.now);
            } else if out.now.since(watch.sent_at) >= FILTERED_PROGRESS_INTERVAL
                && watch.created_sent
                && !stream.blocked
                && watch.take_notification(next - 1, out.now)
            {
                self.send(key.0, progress(key.1.get(), next - 1, &out.header), out);
            }
            for (response, bytes) in responses {
                self.count(key.0, *bytes);
                let item = StreamItem::Shared {
                    watch: key.1,
                    response: Arc::clone(response),
                    bytes: *bytes,
                };
                out.stream(key.0, item);
            }
        }
    }

    /// Requests the progress of all watches on a stream. As in members, there is no response if the
    /// stream has no watches. The request waits until suspended watches have resumed.
    fn request_progress(&mut self, id: StreamId, out: &mut StepOutput<'_>) {
        let stream = self
            .streams
            .get_mut(&id)
            .expect("the caller checked that the entry exists");
        if !stream.suspended.is_empty() {
            stream.progress = Some((BTreeSet::new(), i64::MAX));
            return;
        }
        let mut sources = BTreeSet::new();
        for (watch, found) in &stream.watches {
            if let Some(source) = found.source {
                let requesting = &mut self.sources.at(source).progress_watches;
                requesting.insert((id, *watch));
                sources.insert(source);
            }
        }
        for source in &sources {
            out.effects.push(ProxyEffect::Progress { source: *source });
        }
        // This request also serves those that have waited for the previous one.
        self.progress_retries
            .remove(&(stream.progress_repeat_at, id));
        let count = u32::try_from(sources.len()).unwrap_or(u32::MAX);
        stream.progress_repeat_at = next_retry(out.now.after(PROGRESS_TIME_PER_SOURCE * count));
        stream.progress = (!sources.is_empty()).then_some((sources, i64::MAX));
    }

    fn on_progress(
        &mut self,
        id: StreamId,
        revision: i64,
        is_tick: bool,
        out: &mut StepOutput<'_>,
    ) {
        let source = self.sources.at(id);
        // A response to a request visits only the requesting watches, because each stream of a
        // shared source causes one. The others use the source's `next` when they leave it.
        let watches = match is_tick {
            true => source.watches.clone(),
            false => std::mem::take(&mut source.progress_watches),
        };
        let mut watches = watches.into_iter().peekable();
        while let Some(key) = watches.next() {
            let stream = self
                .streams
                .get_mut(&key.0)
                .expect("sources refer to open streams");
            let watch = stream
                .watches
                .get_mut(&key.1)
                .expect("sources refer to open watches");
            if is_tick {
                if !stream.blocked && watch.take_notification(revision, out.now) {
                    let watch_id = key.1.get();
                    self.send(key.0, progress(watch_id, revision, &out.header), out);
                }
                continue;
            }
            watch.next = watch.next.max(revision + 1);
            // All watches of the stream must advance first, or the later ones count as behind.
            if watches.peek().is_some_and(|next| next.0 == key.0) {
                continue;
            }
            let Some((waiting, least)) = &mut stream.progress else {
                continue;
            };
            if !waiting.remove(&id) {
                continue;
            }
            *least = revision.min(*least);
            if waiting.is_empty() {
                let revision = *least;
                stream.progress = None;
                // As in members, there is no response while a watch has not reached its start
                // revision.
                let early =
                    |watch: &ProxyWatch| !watch.created_sent || watch.progress_floor > revision;
                let past = |watch: &ProxyWatch| watch.sent_revision > revision;
                let behind = |watch: &ProxyWatch| watch.next <= revision;
                if (stream.watches.values()).any(|watch| past(watch) || behind(watch)) {
                    // One source was ahead of another, or a watch has changed its source since the
                    // request. Request the progress again after a pause.
                    self.progress_retries
                        .insert((out.now.after(PROGRESS_RETRY_DELAY), key.0));
                } else if !stream.watches.values().any(early) {
                    let all = stream.watches.values_mut();
                    for watch in all {
                        watch.next = watch.next.max(revision + 1);
                        watch.sent_revision = revision;
                    }
                    self.send(key.0, progress(-1, revision, &out.header), out);
                }
            }
        }
    }

    /// Returns the time at which `on_deadline` must be called.
    pub fn deadline(&self) -> Option<Instant> {
        let progress_retries = self.progress_retries.first().map(|(at, _)| *at);
        let resumptions = self.resumptions.deadline();
        [self.sources.deadline(), progress_retries, resumptions]
            .into_iter()
            .flatten()
            .min()
    }

    /// Reopens failed sources, resumes watches, and repeats progress requests that are due. Must be
    /// called at the end of each step.
    pub fn on_deadline(&mut self, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        self.sources.on_deadline(endpoints, out);
        self.resume_suspended(endpoints, out);
        while let Some((at, id)) = self.progress_retries.first().copied()
            && at <= out.now
        {
            self.progress_retries.pop_first();
            if self.streams.contains_key(&id) {
                self.request_progress(id, out);
            }
        }
    }

    /// Asserts all invariants.
    pub fn check(&self) {
        self.sources.check();
        let in_flight: u64 = self.streams.values().map(|stream| stream.in_flight).sum();
        assert_eq!(
            in_flight, self.in_flight,
            "in-flight bytes must equal the sum over all streams"
        );
        let waiting = self.streams.values().map(|stream| stream.waiting_bytes);
        assert_eq!(waiting.sum::<usize>(), self.waiting_bytes);
        for (id, stream) in &self.streams {
            self.resumptions.check(*id, stream);
        }
    }
}

/// Returns the token digest by which members identify the client.
pub(super) fn token_digest(identity: &Identity) -> Option<TokenDigest> {
    match identity {
        Identity::Token(digest) => Some(*digest),
        // The proxy does not verify signed tokens. Members see the certificate of the proxy, not
        // that of the client.
        Identity::Anonymous
        | Identity::Signed { .. }
        | Identity::Forged
        | Identity::Certificate(_)
        | Identity::Member => None,
    }
}
