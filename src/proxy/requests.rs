//! Running requests to members. Decides which of them are repeated when a member fails.
//!
//! Invariant: a request that may change data is repeated only if no member can have accepted it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fated_core::{
    kernel::{
        ApiError, CallId, Credentials, Instant, Load, RangeChunk, RangeChunkResponse, Request,
        Response,
    },
    mutant,
};
use fated_proto::etcdserverpb::MemberListRequest;

use super::{
    ProxyEffect, UpstreamError, cache, endpoints::Endpoints, grpc_proxy::StepOutput, renewals,
};

/// Time during which a request is repeated while no member responds.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a request has been tried at all members.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time from a change of the current member until waiting renewals move to it. Without a leader
/// the member changes many times a second, and each move resends all renewals.
const RENEWAL_MOVE_DELAY: Duration = Duration::from_secs(1);

/// Origin of a request, which determines how its response is used.
#[derive(Clone, Debug)]
pub(super) enum RequestPurpose {
    /// Client call that receives the response unmodified.
    Call(CallId),
    /// Client read whose response may be cached.
    Read(CallId, cache::CacheKey),
    /// Client call that receives the next chunk of a RangeStream.
    Chunk(CallId, Box<RangeChunk>),
    /// Client call whose last chunk still needs the total number of keys.
    Count(CallId, Box<RangeChunkResponse>),
    /// Keep-alives of clients for one lease.
    Renewal(renewals::RenewalKey),
    /// Client request for the member list.
    Members(CallId),
    /// Health check of this proxy.
    Health(CallId),
    /// Registration of this proxy.
    Registration,
    /// Request for the addresses of the members.
    Sync,
    /// Test whether a member responds after a client has cancelled its call, or of its revision.
    Probe,
}

/// Running requests to members.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    open: BTreeMap<CallId, PendingRequest>,
    by_call: BTreeMap<CallId, CallId>,
    retries: BTreeSet<(Instant, CallId)>,
    last: CallId,
    /// Latest request with `RequestPurpose::Probe`.
    probe: Option<CallId>,
    /// Time at which the renewals that wait at other members move to the current one.
    move_renewals_at: Option<Instant>,
}

#[derive(Debug)]
struct PendingRequest {
    purpose: RequestPurpose,
    credentials: Credentials,
    request: Request,
    endpoint: usize,
    since: Instant,
    attempts: usize,
    revision: i64,
}

/// Completed request and its result.
#[derive(Debug)]
pub(super) struct CompletedRequest {
    pub purpose: RequestPurpose,
    pub credentials: Credentials,
    pub request: Request,
    pub result: Result<Response, ApiError>,
    /// Highest revision that the proxy had received when it sent the request.
    pub revision: i64,
    /// Time of the first attempt.
    pub sent_at: Instant,
}

impl RequestPurpose {
    /// Returns true if the request reads the revision of an earlier chunk of a RangeStream.
    pub fn continues_range(&self) -> bool {
        matches!(self, Self::Count(..))
            || matches!(self, Self::Chunk(_, chunk) if chunk.after.is_some())
    }

    fn call(&self) -> Option<CallId> {
        match self {
            Self::Call(call)
            | Self::Read(call, _)
            | Self::Chunk(call, _)
            | Self::Count(call, _)
            | Self::Members(call)
            | Self::Health(call) => Some(*call),
            Self::Renewal(_) | Self::Registration | Self::Sync | Self::Probe => None,
        }
    }
}

fn is_read_only(request: &Request) -> bool {
    let is_lookup = matches!(
        request,
        Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::MemberList(_)
            | Request::Status(_)
    );
    is_lookup || request.kind().load == Load::Read || mutant!("proxy-repeats-a-write")
}

impl PendingRequests {
    /// Sends a request to the current member.
    pub fn send(
        &mut self,
        purpose: RequestPurpose,
        credentials: Credentials,
        request: Request,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        self.last = self.last.next();
        if let Some(call) = purpose.call() {
            self.by_call.insert(call, self.last);
        }
        let pending = PendingRequest {
            purpose,
            credentials,
            request,
            endpoint: endpoints.current(),
            since: out.now,
            attempts: 1,
            revision: out.header.revision,
        };
        out.effects.push(pending.effect(self.last));
        self.open.insert(self.last, pending);
    }

    /// Cancels the request for a client's call. Returns false if there is none.
    ///
    /// The client may have cancelled because the member has failed, which only becomes apparent
    /// after a longer time. The proxy therefore tests the member with a separate request, and
    /// switches to another member if that fails.
    pub fn cancel(
        &mut self,
        call: CallId,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) -> bool {
        let Some(ask) = self.by_call.remove(&call) else {
            return false;
        };
        self.open.remove(&ask);
        out.effects.push(ProxyEffect::GiveUp { ask });
        if self.probe.is_none_or(|ask| !self.open.contains_key(&ask)) {
            let request = Request::MemberList(MemberListRequest::default());
            let anonymous = Credentials::default();
            self.send(RequestPurpose::Probe, anonymous, request, endpoints, out);
            self.probe = Some(self.last);
        }
        true
    }

    /// Moves the renewals that wait at other members to the current one. Their leases could expire
    /// before those members fail them, and later keep-alives wait for them.
    pub fn resend_renewals(&mut self, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        for ask in self.renewals_at_other_members(endpoints) {
            self.resend(ask, out.now, endpoints, out);
        }
    }

    /// Schedules a move of the waiting renewals, because the current member has changed. The host
    /// probes only the current member, so it reports no failure of the previous one.
    pub fn on_member_change(&mut self, endpoints: &Endpoints, now: Instant) {
        if self.move_renewals_at.is_none() && !self.renewals_at_other_members(endpoints).is_empty()
        {
            self.move_renewals_at = Some(now.after(RENEWAL_MOVE_DELAY));
        }
    }

    fn renewals_at_other_members(&self, endpoints: &Endpoints) -> Vec<CallId> {
        let others = (self.open.iter()).filter(|(_, it)| it.endpoint != endpoints.current());
        let renewals = others.filter(|(_, it)| matches!(it.request, Request::LeaseKeepAlive(_)));
        renewals.map(|(ask, _)| *ask).collect()
    }

    /// Cancels a request and sends it to the current member. Its timeout counts from `since`.
    fn resend(
        &mut self,
        ask: CallId,
        since: Instant,
        endpoints: &Endpoints,
        out: &mut StepOutput<'_>,
    ) {
        let old = self.open.remove(&ask).expect("the request is pending");
        out.effects.push(ProxyEffect::GiveUp { ask });
        self.send(old.purpose, old.credentials, old.request, endpoints, out);
        let new = self.open.get_mut(&self.last).expect("the request was sent");
        new.since = since;
    }

    /// Processes the result of a request. Returns `None` if the request will be repeated.
    pub fn on_response(
        &mut self,
        ask: CallId,
        outcome: Result<Response, UpstreamError>,
        endpoints: &mut Endpoints,
        out: &mut StepOutput<'_>,
    ) -> Option<CompletedRequest> {
        let pending = self.open.get_mut(&ask)?;
        if let Err(failure) = outcome
            && failure.is_member_failure()
        {
            if endpoints.on_failure(pending.endpoint, out.now) {
                out.announce_endpoint(endpoints);
            }
            let repeats = match failure {
                UpstreamError::Unreachable => true,
                UpstreamError::Lost => is_read_only(&pending.request),
                UpstreamError::Said(ApiError::NotSupportedForLearner) => endpoints.count() > 1,
                UpstreamError::Said(_) => false,
            };
            if repeats && out.now.since(pending.since) < TIMEOUT {
                let pause = match pending.attempts.is_multiple_of(endpoints.count()) {
                    true => RETRY_DELAY,
                    false => Duration::ZERO,
                };
                self.retries.insert((out.now.after(pause), ask));
                return None;
            }
        }
        let pending = self.open.remove(&ask).expect("the entry was found above");
        if let Some(call) = pending.purpose.call() {
            self.by_call.remove(&call);
        }
        Some(CompletedRequest {
            purpose: pending.purpose,
            credentials: pending.credentials,
            request: pending.request,
            result: outcome.map_err(UpstreamError::error),
            revision: pending.revision,
            sent_at: pending.since,
        })
    }

    /// Returns the time at which `on_deadline` must be called.
    pub fn deadline(&self) -> Option<Instant> {
        let retry = self.retries.first().map(|(at, _)| *at);
        [retry, self.move_renewals_at].into_iter().flatten().min()
    }

    /// Moves renewals and repeats requests that are due.
    pub fn on_deadline(&mut self, endpoints: &Endpoints, out: &mut StepOutput<'_>) {
        if self.move_renewals_at.take_if(|at| *at <= out.now).is_some() {
            for ask in self.renewals_at_other_members(endpoints) {
                // An old renewal stays, so that its clients get an error if no member serves.
                let since = self.open[&ask].since;
                if out.now.since(since) < TIMEOUT {
                    self.resend(ask, since, endpoints, out);
                }
            }
        }
        while let Some((at, ask)) = self.retries.first().copied()
            && at <= out.now
        {
            self.retries.pop_first();
            if let Some(pending) = self.open.get_mut(&ask) {
                pending.endpoint = endpoints.current();
                pending.attempts += 1;
                out.effects.push(pending.effect(ask));
            }
        }
    }
}

impl PendingRequest {
    fn effect(&self, ask: CallId) -> ProxyEffect {
        ProxyEffect::Ask {
            ask,
            endpoint: self.endpoint,
            credentials: self.credentials.clone(),
            request: self.request.clone(),
        }
    }
}
