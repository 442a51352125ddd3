//! Running requests to members. Decides which of them are repeated when a member fails.
//!
//! Invariant: a request that may change data is repeated only if no member can have received it.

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

use super::{Failure, ProxyEffect, cache, endpoints::Endpoints, grpc_proxy::Out, renewals};

/// Time during which a request is repeated while no member responds.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a request has been tried at all members.
const PAUSE: Duration = Duration::from_millis(50);

/// Origin of a request, which determines how its response is used.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    /// Client call that receives the response unmodified.
    Call(CallId),
    /// Client read whose response may be cached.
    Read(CallId, cache::Key),
    /// Client call that receives the next chunk of a RangeStream.
    Chunk(CallId, Box<RangeChunk>),
    /// Client call whose last chunk still needs the total number of keys.
    Count(CallId, Box<RangeChunkResponse>),
    /// Keep-alives of clients for one lease.
    Renewal(renewals::Key),
    /// Client request for the member list.
    Members(CallId),
    /// Health check of this proxy.
    Health(CallId),
    /// Registration of this proxy.
    Registration,
    /// Request for the addresses of the members.
    Sync,
    /// Test whether a member responds after a client has cancelled its call.
    Presence,
}

/// Running requests to members.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    open: BTreeMap<CallId, Question>,
    of_calls: BTreeMap<CallId, CallId>,
    later: BTreeSet<(Instant, CallId)>,
    last: CallId,
    /// Latest request with `Purpose::Presence`.
    presence: Option<CallId>,
}

#[derive(Debug)]
struct Question {
    purpose: Purpose,
    credentials: Credentials,
    request: Request,
    endpoint: usize,
    since: Instant,
    tried: usize,
}

/// Completed request and its result.
#[derive(Debug)]
pub(super) struct Answer {
    pub purpose: Purpose,
    pub credentials: Credentials,
    pub request: Request,
    pub result: Result<Response, ApiError>,
}

impl Purpose {
    fn call(&self) -> Option<CallId> {
        match self {
            Self::Call(call)
            | Self::Read(call, _)
            | Self::Chunk(call, _)
            | Self::Count(call, _)
            | Self::Members(call)
            | Self::Health(call) => Some(*call),
            Self::Renewal(_) | Self::Registration | Self::Sync | Self::Presence => None,
        }
    }
}

fn changes_nothing(request: &Request) -> bool {
    let looks = matches!(
        request,
        Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::MemberList(_)
            | Request::Status(_)
    );
    looks || request.kind().load == Load::Read || mutant!("proxy-repeats-a-write")
}

impl PendingRequests {
    /// Sends a request to the current member.
    pub fn ask(
        &mut self,
        purpose: Purpose,
        credentials: Credentials,
        request: Request,
        endpoints: &Endpoints,
        out: &mut Out<'_>,
    ) {
        self.last = self.last.next();
        if let Some(call) = purpose.call() {
            self.of_calls.insert(call, self.last);
        }
        let question = Question {
            purpose,
            credentials,
            request,
            endpoint: endpoints.current(),
            since: out.now,
            tried: 1,
        };
        out.effects.push(question.effect(self.last));
        self.open.insert(self.last, question);
    }

    /// Cancels the request for a client's call. Returns false if there is none.
    ///
    /// The client may have cancelled because the member has failed, which only becomes apparent
    /// after a longer time. The proxy therefore tests the member with a separate request, and
    /// switches to another member if that fails.
    pub fn cancel(&mut self, call: CallId, endpoints: &Endpoints, out: &mut Out<'_>) -> bool {
        let Some(ask) = self.of_calls.remove(&call) else {
            return false;
        };
        self.open.remove(&ask);
        out.effects.push(ProxyEffect::GiveUp { ask });
        if self
            .presence
            .is_none_or(|ask| !self.open.contains_key(&ask))
        {
            let request = Request::MemberList(MemberListRequest::default());
            let nobody = Credentials::default();
            self.ask(Purpose::Presence, nobody, request, endpoints, out);
            self.presence = Some(self.last);
        }
        true
    }

    /// Processes the result of a request. Returns `None` if the request will be repeated.
    pub fn on_answer(
        &mut self,
        ask: CallId,
        outcome: Result<Response, Failure>,
        endpoints: &mut Endpoints,
        out: &mut Out<'_>,
    ) -> Option<Answer> {
        let question = self.open.get_mut(&ask)?;
        if let Err(failure) = outcome
            && failure.is_member_failure()
        {
            if endpoints.on_failure(question.endpoint, out.now) {
                out.turn(endpoints);
            }
            let repeats = match failure {
                Failure::Unreachable => true,
                Failure::Lost => changes_nothing(&question.request),
                Failure::Said(_) => false,
            };
            if repeats && out.now.since(question.since) < TIMEOUT {
                let pause = match question.tried.is_multiple_of(endpoints.count()) {
                    true => PAUSE,
                    false => Duration::ZERO,
                };
                self.later.insert((out.now.after(pause), ask));
                return None;
            }
        }
        let question = self.open.remove(&ask).expect("it was just there");
        if let Some(call) = question.purpose.call() {
            self.of_calls.remove(&call);
        }
        Some(Answer {
            purpose: question.purpose,
            credentials: question.credentials,
            request: question.request,
            result: outcome.map_err(Failure::error),
        })
    }

    /// Returns the time at which `on_deadline` must be called.
    pub fn deadline(&self) -> Option<Instant> {
        self.later.first().map(|(at, _)| *at)
    }

    /// Repeats requests that are due.
    pub fn on_deadline(&mut self, endpoints: &Endpoints, out: &mut Out<'_>) {
        while let Some((at, ask)) = self.later.first().copied()
            && at <= out.now
        {
            self.later.pop_first();
            if let Some(question) = self.open.get_mut(&ask) {
                question.endpoint = endpoints.current();
                question.tried += 1;
                out.effects.push(question.effect(ask));
            }
        }
    }
}

impl Question {
    fn effect(&self, ask: CallId) -> ProxyEffect {
        ProxyEffect::Ask {
            ask,
            endpoint: self.endpoint,
            credentials: self.credentials.clone(),
            request: self.request.clone(),
        }
    }
}
