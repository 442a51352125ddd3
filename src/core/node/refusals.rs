//! Holds requests that authorization rejects on possibly stale state.
//!
//! A member can lag behind. It then lacks a token that another member has just issued, or a role
//! that was just granted. A rejected request therefore waits for a read barrier and is checked
//! again, so that the decision includes everything committed before its arrival. Rejected writes
//! and requests without valid credentials never enter the log. A lease call with a signed token
//! always waits, because the token is not checked for staleness when its entry is applied.
//!
//! Invariants: at most one barrier is in progress. Events of a held stream are queued behind it.
//! The number and size of held requests are limited, and requests beyond the limits are decided on
//! the local state.

use std::collections::BTreeMap;

use fated_proto::etcdserverpb::AlarmType;
use prost::Message;

use super::mail::{FrontendInput, Mail};
use crate::{
    apply::{StateMachine, cost, txn},
    backend::Backend,
    bound,
    kernel::{
        ApiError, CallId, Context, Credentials, Effect, Event, Identity, Request, StreamId,
        StreamItem,
    },
    membership::parse_urls,
    requests,
};

/// Maximum number of held requests.
const HELD_REQUESTS_MAX: usize = 10_000;
/// Maximum total size of held requests.
const HELD_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Holds requests until their rejection is confirmed. See the module documentation.
#[derive(Default, Debug)]
pub(super) struct Refusals {
    /// Requests that wait for the next barrier.
    next_round: Vec<DeferredRequest>,
    /// Requests that wait for the barrier in progress.
    current_round: Vec<DeferredRequest>,
    /// Whether a barrier is in progress.
    barrier_in_flight: bool,
    /// Events that arrived on held streams.
    stream_events: BTreeMap<StreamId, Vec<Event>>,
    bytes: usize,
}

/// A held request.
#[derive(Debug)]
enum DeferredRequest {
    Call {
        call: CallId,
        credentials: Credentials,
        request: Request,
    },
    Stream {
        stream: StreamId,
        credentials: Credentials,
    },
}

impl Refusals {
    /// Holds an event that authorization rejects. Returns any other event. A call that is rejected
    /// at once is returned as an invalid request.
    pub(super) fn intercept<B: Backend>(
        &mut self,
        event: Event,
        machine: &StateMachine<B>,
        cx: &mut Context<'_, Mail>,
    ) -> Option<Event> {
        let needs_current_state = is_signed_lease_write(&event);
        if !machine.auth().is_enabled() && !self.barrier_in_flight && !needs_current_state {
            return Some(event);
        }
        let deferred = match event {
            Event::Call {
                call,
                credentials,
                request,
            } => match machine.admits(&credentials.identity, &request) {
                verdict if self.should_defer(verdict, needs_current_state, &request) => {
                    self.bytes += bytes(&request);
                    DeferredRequest::Call {
                        call,
                        credentials,
                        request,
                    }
                }
                verdict => {
                    let verdict =
                        verdict.map_err(|error| error_by_precedence(&request, error, machine));
                    return Some(call_event(call, credentials, request, verdict));
                }
            },
            Event::StreamOpened {
                stream,
                credentials,
            } if has_unknown_token(&credentials, machine) && self.has_space() => {
                self.stream_events.insert(stream, Vec::new());
                DeferredRequest::Stream {
                    stream,
                    credentials,
                }
            }
            Event::StreamItem { stream, .. }
            | Event::StreamCredit { stream, .. }
            | Event::StreamClosed { stream } => {
                let Some(stream_events) = self.stream_events.get_mut(&stream) else {
                    return Some(event);
                };
                stream_events.push(event);
                return None;
            }
            Event::Cancel { call } => return (!self.remove_call(call)).then_some(event),
            event @ (Event::StreamOpened { .. }
            | Event::LeaderRequired { .. }
            | Event::LinkUp { .. }
            | Event::Frame { .. }
            | Event::LinkDown { .. }
            | Event::DiskDone { .. }
            | Event::Signal(_)) => return Some(event),
        };
        if self.barrier_in_flight {
            self.next_round.push(deferred);
        } else {
            self.barrier_in_flight = true;
            self.current_round.push(deferred);
            cx.send(Mail::Frontend(FrontendInput::CatchUp));
        }
        None
    }

    /// Checks the held requests again after the read barrier has completed or failed. Returns the
    /// events to deliver.
    pub(super) fn on_caught_up<B: Backend>(
        &mut self,
        outcome: Result<(), ApiError>,
        machine: &StateMachine<B>,
        cx: &mut Context<'_, Mail>,
    ) -> Vec<Event> {
        let current_round = std::mem::replace(
            &mut self.current_round,
            std::mem::take(&mut self.next_round),
        );
        self.barrier_in_flight = !self.current_round.is_empty();
        if self.barrier_in_flight {
            cx.send(Mail::Frontend(FrontendInput::CatchUp));
        }
        // A CORRUPT alarm fails the request behind the barrier, but all entries are applied.
        let barrier_error = outcome.err().filter(|error| *error != ApiError::Corrupt);
        let mut released = Vec::new();
        for deferred in current_round {
            match deferred {
                DeferredRequest::Call {
                    call,
                    credentials,
                    request,
                } => {
                    self.bytes -= bytes(&request);
                    let verdict = match barrier_error {
                        Some(error) => Err(error),
                        None => machine
                            .admits(&credentials.identity, &request)
                            .map_err(|error| error_by_precedence(&request, error, machine)),
                    };
                    released.push(call_event(call, credentials, request, verdict));
                }
                DeferredRequest::Stream {
                    stream,
                    credentials,
                } => {
                    let stream_events = self.stream_events.remove(&stream).unwrap_or_default();
                    if let Some(error) = barrier_error {
                        let item = StreamItem::End(error);
                        cx.emit(Effect::Stream { stream, item });
                        continue;
                    }
                    released.push(Event::StreamOpened {
                        stream,
                        credentials,
                    });
                    released.extend(stream_events);
                }
            }
        }
        released
    }

    /// Returns true if a request with this verdict is held. Requests served from local state are
    /// rejected at once, so that this works without a quorum. The exception is an unknown token,
    /// which another member may have issued.
    fn should_defer(
        &self,
        verdict: Result<(), ApiError>,
        needs_current_state: bool,
        request: &Request,
    ) -> bool {
        let needs_barrier = needs_current_state
            || verdict
                .is_err_and(|error| error == ApiError::InvalidAuthToken || !is_local(request));
        needs_barrier && self.has_space() && self.bytes + bytes(request) <= HELD_BYTES_MAX
    }

    fn has_space(&self) -> bool {
        let deferred = self.current_round.len() + self.next_round.len();
        deferred < bound!("requests that wait to be refused", HELD_REQUESTS_MAX)
    }

    /// Removes a cancelled call. Returns true if the call was held.
    fn remove_call(&mut self, cancelled: CallId) -> bool {
        let mut found = false;
        for deferred in [&mut self.current_round, &mut self.next_round] {
            deferred.retain(|deferred| match deferred {
                DeferredRequest::Call { call, request, .. } if *call == cancelled => {
                    self.bytes -= bytes(request);
                    found = true;
                    false
                }
                DeferredRequest::Call { .. } | DeferredRequest::Stream { .. } => true,
            });
        }
        found
    }

    /// Returns the number of held calls.
    pub(super) fn calls(&self) -> usize {
        let deferred = self.current_round.iter().chain(&self.next_round);
        deferred
            .filter(|deferred| matches!(deferred, DeferredRequest::Call { .. }))
            .count()
    }

    /// Asserts every invariant.
    pub(super) fn check(&self) {
        assert!(
            self.barrier_in_flight || (self.next_round.is_empty() && self.stream_events.is_empty())
        );
    }
}

/// Returns the event for a checked call. A rejected call becomes an invalid request.
fn call_event(
    call: CallId,
    credentials: Credentials,
    request: Request,
    verdict: Result<(), ApiError>,
) -> Event {
    let request = match verdict {
        Ok(()) => request,
        Err(error) => Request::Invalid(error, Box::new(request)),
    };
    Event::Call {
        call,
        credentials,
        request,
    }
}

/// Returns true for the writes that a stale signed token can execute once they are in the log.
fn is_signed_lease_write(event: &Event) -> bool {
    matches!(
        event,
        Event::Call {
            credentials: Credentials {
                identity: Identity::Signed { .. },
                ..
            },
            request: Request::LeaseGrant(_) | Request::LeaseRevoke(_),
            ..
        }
    )
}

fn has_unknown_token<B: Backend>(credentials: &Credentials, machine: &StateMachine<B>) -> bool {
    match &credentials.identity {
        Identity::Token(digest) => machine.auth().holder(digest).is_none(),
        Identity::Anonymous
        | Identity::Signed { .. }
        | Identity::Forged
        | Identity::Certificate(_)
        | Identity::Member => false,
    }
}

/// Returns the error for a rejected client. etcd runs some checks before authorization, so their
/// errors take precedence.
fn error_by_precedence<B: Backend>(
    request: &Request,
    error: ApiError,
    machine: &StateMachine<B>,
) -> ApiError {
    let alarms = machine.alarms();
    if let Request::MemberAdd(request) = request
        && parse_urls(&request.peer_ur_ls).is_err()
    {
        return ApiError::MemberBadUrls;
    }
    let grows = match request {
        Request::Txn(request) => cost::txn(request) > 0,
        request => matches!(request, Request::Put(_)),
    };
    let writes = match request {
        Request::Txn(request) => !txn::is_read_only(request),
        Request::LeaseRevoke(_) => error != ApiError::UserEmpty,
        request => matches!(request, Request::Put(_) | Request::DeleteRange(_)),
    };
    if error == ApiError::InvalidAuthToken {
        error
    } else if writes && alarms.any(AlarmType::Corrupt) {
        ApiError::Corrupt
    } else if grows && alarms.any(AlarmType::Nospace) {
        ApiError::NoSpace
    } else {
        error
    }
}

/// Returns true if a member serves this request from its local state.
fn is_local(request: &Request) -> bool {
    match request {
        Request::Range(range) => range.serializable,
        Request::RangeChunk(chunk) => chunk.request.serializable || chunk.after.is_some(),
        Request::Txn(request) => txn::is_read_only(request) && txn::is_serializable(request),
        Request::MemberList(request) => !request.linearizable,
        Request::LeaseLeases(_)
        | Request::Status(_)
        | Request::Defragment(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::MoveLeader(_)
        | Request::Invalid(..)
        | Request::Metrics
        | requests!(Snapshot) => true,
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Compact(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberUpdate(_)
        | Request::MemberPromote(_)
        | Request::Alarm(_)
        | Request::Downgrade(_)
        | Request::Revision(_)
        | Request::Prefixes(_)
        | Request::Auth(_)
        | Request::Health => false,
    }
}

/// Returns the approximate size of a request in bytes. Small requests count as zero or one.
fn bytes(request: &Request) -> usize {
    match request {
        Request::Put(request) => request.encoded_len(),
        Request::Txn(request) => request.encoded_len(),
        request => usize::from(matches!(request, Request::DeleteRange(_))),
    }
}
