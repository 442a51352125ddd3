//! Watches at members. A source is such a watch, and serves all clients that watch the same keys.
//!
//! Each source has a separate stream, so that a member can report its progress independently.
//!
//! A member reports no progress of a watch that starts after its revision. A source whose watches
//! have begun therefore starts one revision earlier in an idle cluster, and its watches skip that.
//!
//! Invariants: `next` is the first revision whose events a source has not delivered. It never
//! decreases, regardless of the member that serves the source. The fragments of a split response
//! are delivered together.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use fated_core::kernel::{Credentials, Instant, StreamId, TokenDigest, WatchId, limits};
use fated_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};

use super::{ProxyEffect, endpoints::Endpoints, grpc_proxy::StepOutput};

/// Interval at which idle sources request their progress, so that another member can continue from
/// there after a compaction.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Time after the creation of a watch at a member in which new watches of clients without a token
/// join it unchecked. Equals the age limit of cached reads.
const ANONYMOUS_JOIN_PERIOD: Duration = Duration::from_millis(limits::PROXY_CACHE_MILLIS_MAX);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Client watch, identified by its stream and its ID.
pub(super) type WatchKey = (StreamId, WatchId);

/// Properties of a watch that are relevant to the member. Watches with equal topics can share a
/// source.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct WatchTopic {
    /// Token digest of the client.
    pub token: Option<TokenDigest>,
    pub key: Bytes,
    pub range_end: Bytes,
    pub prev_kv: bool,
    pub fragment: bool,
}

/// A watch at a member.
#[derive(Debug)]
pub(super) struct WatchSource {
    pub topic: WatchTopic,
    pub credentials: Credentials,
    /// First revision that is not yet delivered. 0 until a member has reported the start revision.
    pub next: i64,
    /// Lowest revision at which its first watch reports progress.
    progress_floor: i64,
    /// Whether a member has created the watch.
    pub serving: bool,
    /// Whether all events that existed at its creation are delivered.
    pub synced: bool,
    pub watches: BTreeSet<WatchKey>,
    /// Subset of `watches` whose streams have requested the progress since the last report.
    pub progress_watches: BTreeSet<WatchKey>,
    /// Time at which a member has last accepted a watch of this topic.
    authorized_at: Instant,
    endpoint: usize,
    parts: Vec<WatchResponse>,
    failures: u32,
    retry_at: Option<Instant>,
}

/// All sources.
#[derive(Debug, Default)]
pub(super) struct WatchSources {
    all: BTreeMap<StreamId, WatchSource>,
    by_topic: BTreeMap<WatchTopic, BTreeSet<StreamId>>,
    retries: BTreeSet<(Instant, StreamId)>,
    last: StreamId,
    progress_check_at: Option<Instant>,
}

impl WatchSources {
    /// Returns the number of sources.
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns a source, or `None` if it has ended.
    pub fn get_mut(&mut self, source: StreamId) -> Option<&mut WatchSource> {
        self.all.get_mut(&source)
    }

    /// Returns an existing source.
    pub fn at(&mut self, source: StreamId) -> &mut WatchSource {
        self.all
            .get_mut(&source)
            .expect("watches refer to open sources")
    }

    /// Returns a source that a watch starting at revision `next` can join. `next` is 0 for a watch
    /// that starts now. A source whose start is after the `current` revision cannot serve it,
    /// because it omits earlier events. A source must also report progress from `floor` on.
    ///
    /// `new_at` is the current time if no member has authorized the watch yet. It then needs a
    /// source whose creation is pending, which is merged with the others afterwards. Sources at
    /// an earlier member are excluded, because it may be frozen.
    pub fn find(
        &self,
        topic: &WatchTopic,
        (next, floor, current): (i64, i64, i64),
        new_at: Option<Instant>,
        endpoints: &Endpoints,
    ) -> Option<StreamId> {
        let known = self.by_topic.get(topic)?;
        let fits = |source: &&StreamId| {
            let source = &self.all[*source];
            if source.endpoint != endpoints.current() && source.retry_at.is_none() {
                return false;
            }
            let is_recent = |now: Instant| now.since(source.authorized_at) < ANONYMOUS_JOIN_PERIOD;
            let is_authorized = new_at.is_none_or(|now| topic.token.is_none() && is_recent(now));
            if (source.serving && !is_authorized) || source.progress_floor > floor.max(current) {
                return false;
            }
            match next {
                0 => source.next == 0 || (source.synced && source.next <= current + 1),
                next => source.next > 0 && source.next <= next,
            }
        };
        let latest = |source: &&StreamId| self.all[*source].next;
        known.iter().filter(fits).max_by_key(latest).copied()
    }

    /// Opens a watch at the current member from revision `next`, or from now if it is 0.
    pub fn open(
        &mut self,
        topic: WatchTopic,
        credentials: Credentials,
        (next, progress_floor): (i64, i64),
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) -> StreamId {
        self.last = self.last.next();
        let id = self.last;
        let topic_sources = self.by_topic.entry(topic.clone()).or_default();
        topic_sources.insert(id);
        let source = WatchSource {
            topic,
            credentials,
            next,
            progress_floor,
            serving: false,
            synced: next == 0,
            watches: BTreeSet::new(),
            progress_watches: BTreeSet::new(),
            authorized_at: Instant::ZERO,
            endpoint: endpoints.current(),
            parts: Vec::new(),
            failures: 0,
            retry_at: None,
        };
        out.effects.push(source.effect(id, out.header.revision));
        self.all.insert(id, source);
        self.progress_check_at
            .get_or_insert(out.now.after(PROGRESS_CHECK_INTERVAL));
        id
    }

    /// Closes a source. The caller must reassign its watches.
    pub fn close(&mut self, id: StreamId, out: &mut StepOutput<'_>) -> Option<WatchSource> {
        let source = self.all.remove(&id)?;
        if let Some(topic_sources) = self.by_topic.get_mut(&source.topic) {
            topic_sources.remove(&id);
            if topic_sources.is_empty() {
                self.by_topic.remove(&source.topic);
            }
        }
        match source.retry_at {
            Some(at) => drop(self.retries.remove(&(at, id))),
            None => out.effects.push(ProxyEffect::Unwatch { source: id }),
        }
        Some(source)
    }

    /// Removes a watch from its source. A source without watches is closed.
    pub fn leave(&mut self, id: StreamId, watch: WatchKey, out: &mut StepOutput<'_>) {
        let source = self.at(id);
        source.watches.remove(&watch);
        source.progress_watches.remove(&watch);
        if source.watches.is_empty() {
            self.close(id, out);
        }
    }

    /// Processes the end of a stream at a member. Another member continues at the same revision.
    pub fn on_end(&mut self, id: StreamId, endpoints: &mut Endpoints, out: &mut StepOutput<'_>) {
        let Some(source) = self.all.get_mut(&id) else {
            return;
        };
        if endpoints.on_failure(source.endpoint, out.now) {
            out.announce_endpoint(endpoints);
        }
        source.serving = false;
        source.parts.clear();
        let pause = match source.failures {
            0 => Duration::ZERO,
            failures => {
                (RETRY_DELAY_MIN * 2_u32.saturating_pow(failures.min(10))).min(RETRY_DELAY_MAX)
            }
        };
        source.failures += 1;
        let at = out.now.after(pause);
        source.retry_at = Some(at);
        self.retries.insert((at, id));
    }

    /// Returns the number of consecutive failures of a source.
    pub fn failures(&self, id: StreamId) -> usize {
        self.all
            .get(&id)
            .map_or(0, |source| source.failures as usize)
    }

    /// Returns the time at which `on_deadline` must be called.
    pub fn deadline(&self) -> Option<Instant> {
        let retry = self.retries.first().map(|(at, _)| *at);
        [retry, self.progress_check_at].into_iter().flatten().min()
    }

    /// Reopens failed sources at the current member, and periodically requests the progress of all
    /// others.
    pub fn on_deadline(&mut self, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        if self.progress_check_at.is_some_and(|at| at <= out.now) {
            let serving = self.all.iter().filter(|(_, source)| source.serving);
            let progress_requests = serving.map(|(id, _)| ProxyEffect::Progress { source: *id });
            out.effects.extend(progress_requests);
            let again = out.now.after(PROGRESS_CHECK_INTERVAL);
            self.progress_check_at = (!self.all.is_empty()).then_some(again);
        }
        while let Some((at, id)) = self.retries.first().copied()
            && at <= out.now
        {
            self.retries.pop_first();
            let source = self.at(id);
            source.retry_at = None;
            source.endpoint = endpoints.current();
            let effect = source.effect(id, out.header.revision);
            out.effects.push(effect);
        }
    }

    /// Merges two sources with equal topics at one member if both have delivered all past events.
    /// The one with the higher revision is closed. The other one delivers some events again, which
    /// the watches of the closed one skip.
    pub fn merge(
        &mut self,
        id: StreamId,
        out: &mut StepOutput<'_>,
    ) -> Option<(StreamId, WatchSource)> {
        let WatchSource {
            topic, endpoint, ..
        } = self.all.get(&id)?;
        let same = self.by_topic.get(topic)?.iter().copied();
        let fits = |id: &StreamId| {
            let source = &self.all[id];
            source.serving
                && source.synced
                && source.parts.is_empty()
                && source.endpoint == *endpoint
        };
        let mut same: Vec<StreamId> = same.filter(fits).collect();
        same.sort_by_key(|id| (self.all[id].next, self.all[id].progress_floor));
        let (first, last) = (*same.first()?, *same.last()?);
        if first == last {
            return None;
        }
        let ended = self.close(last, out)?;
        let stays = self.at(first);
        stays.watches.extend(ended.watches.iter().copied());
        stays.authorized_at = stays.authorized_at.max(ended.authorized_at);
        Some((first, ended))
    }

    /// Asserts all invariants.
    pub fn check(&self) {
        for (id, source) in &self.all {
            assert!(!source.watches.is_empty(), "a source must have a watch");
            assert!(source.progress_watches.is_subset(&source.watches));
            assert!(self.by_topic[&source.topic].contains(id));
            let waits = source.retry_at.map(|at| self.retries.contains(&(at, *id)));
            assert_ne!(waits, Some(false), "every pending retry must have a timer");
        }
        let by_topic: usize = self.by_topic.values().map(BTreeSet::len).sum();
        assert_eq!(by_topic, self.all.len());
    }
}

impl WatchSource {
    fn effect(&self, id: StreamId, current: i64) -> ProxyEffect {
        let repeats_revision = self.progress_floor.max(current) < self.next;
        ProxyEffect::Watch {
            source: id,
            endpoint: self.endpoint,
            credentials: self.credentials.clone(),
            create: Box::new(WatchCreateRequest {
                key: self.topic.key.clone(),
                range_end: self.topic.range_end.clone(),
                start_revision: self.next - i64::from(repeats_revision),
                progress_notify: true,
                prev_kv: self.topic.prev_kv,
                fragment: self.topic.fragment,
                ..WatchCreateRequest::default()
            }),
        }
    }

    /// Records that the member has created the watch at this revision.
    pub fn on_created(&mut self, revision: i64, now: Instant) {
        self.serving = true;
        self.authorized_at = now;
        self.failures = 0;
        if self.next == 0 {
            self.next = revision + 1;
        }
        self.synced = self.next > revision;
    }

    /// Adds a response with events. Returns all its fragments once it is complete.
    pub fn add_fragment(&mut self, response: WatchResponse) -> Vec<WatchResponse> {
        let more = response.fragment;
        self.parts.push(response);
        if more {
            return Vec::new();
        }
        let parts = std::mem::take(&mut self.parts);
        let events = parts.iter().flat_map(|part| &part.events);
        let revisions = events.filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
        let last = revisions.max().unwrap_or_default();
        self.next = self.next.max(last + 1);
        parts
    }

    /// Records that all events up to this revision are delivered.
    pub fn on_progress(&mut self, revision: i64) {
        if self.parts.is_empty() {
            self.next = self.next.max(revision + 1);
            self.synced = true;
        }
    }
}
