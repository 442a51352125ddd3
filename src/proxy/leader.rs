//! Monitors the leader for keep-alive streams whose clients require one.
//!
//! Such a stream must end when the cluster loses its leader, even if nothing is sent on it. Members
//! report the loss on watch streams that require a leader. While there are such clients, the proxy
//! therefore keeps one watch open that never has events. If the watch is rejected for lack of
//! permission, its stream still reports the loss.
//!
//! Invariant: the watch is open, or about to be opened, exactly while there are such streams.

use std::{collections::BTreeSet, time::Duration};

use fated_core::kernel::{ApiError, Credentials, Instant, StreamId, StreamItem};
use fated_proto::etcdserverpb::WatchCreateRequest;

use super::{ProxyEffect, UpstreamError, endpoints::Endpoints, grpc_proxy::StepOutput};

/// ID of the watch. Sources have IDs from 1.
pub(super) const LEADER_SOURCE: StreamId = StreamId::ZERO;
/// Pause before the watch is opened at the next member.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Start revision of the watch. No write reaches it, so the watch has no events.
const NEVER_REVISION: i64 = i64::MAX - 2;

/// Ends streams that require a leader when no member has one.
#[derive(Debug, Default)]
pub(super) struct LeaderMonitor {
    streams: BTreeSet<StreamId>,
    /// Member that serves the watch.
    endpoint: Option<usize>,
    retry_at: Option<Instant>,
    /// Number of consecutive members at which the watch ended.
    failures: usize,
}

impl LeaderMonitor {
    /// Adds a stream that requires a leader.
    pub fn require(&mut self, stream: StreamId, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        self.streams.insert(stream);
        if self.endpoint.is_none() && self.retry_at.is_none() {
            self.open(endpoints, out);
        }
    }

    /// Removes a stream that has ended.
    pub fn release(&mut self, stream: StreamId, out: &mut StepOutput<'_>) {
        if self.streams.remove(&stream) && self.streams.is_empty() {
            self.close(out);
        }
    }

    /// Records that a member serves the watch and therefore has a leader.
    pub fn on_response(&mut self) {
        self.failures = 0;
    }

    /// Processes the end of the watch. It is then opened at the next member. If all members have
    /// failed and the last one reports that it has no leader, the streams end.
    pub fn on_end(
        &mut self,
        failure: UpstreamError,
        endpoints: &mut Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        let Some(endpoint) = self.endpoint.take() else {
            return;
        };
        if endpoints.on_failure(endpoint, out.now) {
            out.announce_endpoint(endpoints);
        }
        self.failures += 1;
        let is_lost = failure == UpstreamError::Said(ApiError::NoLeader);
        if is_lost && self.failures > endpoints.count() {
            for stream in std::mem::take(&mut self.streams) {
                out.stream(stream, StreamItem::End(ApiError::NoLeader));
            }
            self.failures = 0;
        } else {
            self.retry_at = Some(out.now.after(RETRY_DELAY));
        }
    }

    /// Returns the time at which `on_deadline` must be called.
    pub fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Opens the watch at the current member if the pause is over.
    pub fn on_deadline(&mut self, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        if self.retry_at.take_if(|at| *at <= out.now).is_some() {
            self.open(endpoints, out);
        }
    }

    /// Asserts all invariants.
    pub fn check(&self) {
        let watches = self.endpoint.is_some() || self.retry_at.is_some();
        assert_eq!(
            watches,
            !self.streams.is_empty(),
            "the leader watch runs only while a stream requires it"
        );
    }

    fn open(&mut self, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        let endpoint = endpoints.current();
        self.endpoint = Some(endpoint);
        out.effects.push(ProxyEffect::Watch {
            source: LEADER_SOURCE,
            endpoint,
            credentials: Credentials {
                require_leader: true,
                ..Credentials::default()
            },
            create: Box::new(WatchCreateRequest {
                key: bytes::Bytes::from_static(b"\0"),
                start_revision: NEVER_REVISION,
                ..WatchCreateRequest::default()
            }),
        });
    }

    fn close(&mut self, out: &mut StepOutput<'_>) {
        self.failures = 0;
        self.retry_at = None;
        if self.endpoint.take().is_some() {
            let source = LEADER_SOURCE;
            out.effects.push(ProxyEffect::Unwatch { source });
        }
    }
}
