//! Holds requests that authorization rejects on possibly stale state.
//!
//! A member can lag behind. It then lacks a token that another member has just issued, or a role
//! that was just granted. A rejected request therefore waits for a read barrier and is checked
//! again, so that the decision includes everything committed before its arrival. Rejected writes
//! and requests without valid credentials never enter the log, except for writes that fail only at
//! a key of a large lease. A lease call with a signed token always waits, because the token is not
//! checked for staleness when its entry is applied.
//!
//! Invariants: at most one barrier is in progress. Requests of a held stream are queued behind it.
//! The number and size of held requests are limited, and calls beyond the limits are decided on
//! the local state.

use std::collections::BTreeMap;

use fated_proto::etcdserverpb::AlarmType;

use super::{
    held_requests::HeldRequests,
    mail::{FrontendInput, Mail},
};
use crate::{
    apply::{StateMachine, cost, txn},
    backend::Backend,
    bound,
    kernel::{ApiError, CallId, Context, Credentials, Event, Identity, Request, StreamId, limits},
    membership::parse_urls,
    requests,
};

/// Maximum number of held requests.
const HELD_REQUESTS_MAX: usize = 10_000;

/// Holds requests until their rejection is confirmed. See the module documentation.
#[derive(Default, Debug)]
pub(super) struct Refusals {
    /// Held requests, numbered in the order of their arrival.
    held: BTreeMap<u64, DeferredRequest>,
    /// Number of each held call.
    numbers: BTreeMap<CallId, u64>,
    next_number: u64,
    /// Lowest number that the barrier in progress does not cover. `None` without a barrier.
    round_end: Option<u64>,
    /// Requests that arrived on the held streams that are still open.
    stream_requests: HeldRequests,
    /// Size of the held calls.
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
        (machine, has_data): (&StateMachine<B>, bool),
        cx: &mut Context<'_, Mail>,
    ) -> Option<Event> {
        let needs_current_state = is_signed_lease_write(&event);
        let deferred = match event {
            Event::Call {
                call,
                credentials,
                request,
            } => {
                let verdict = machine.admits_on_arrival(&credentials.identity, &request);
                // A member that has never served has users of any age while it catches up.
                let is_outdated = verdict.is_err() && !has_data;
                if !self.should_defer(verdict, needs_current_state || is_outdated, &request) {
                    let verdict =
                        verdict.map_err(|error| error_by_precedence(&request, error, machine));
                    return Some(call_event(call, credentials, request, verdict));
                }
                self.bytes += request.payload_bytes();
                self.numbers.insert(call, self.next_number);
                DeferredRequest::Call {
                    call,
                    credentials,
                    request,
                }
            }
            Event::StreamOpened {
                stream,
                credentials,
            } if has_unknown_token(&credentials, machine) && self.has_space() => {
                self.stream_requests.open(stream);
                DeferredRequest::Stream {
                    stream,
                    credentials,
                }
            }
            Event::StreamItem { stream, item } if self.stream_requests.contains(stream) => {
                self.stream_requests
                    .push(stream, item, ApiError::TooManyRequests, cx);
                return None;
            }
            Event::StreamClosed { stream } => {
                return self.stream_requests.take(stream).is_none().then_some(event);
            }
            Event::Cancel { call } => return (!self.remove_call(call)).then_some(event),
            event @ (Event::StreamOpened { .. }
            | Event::StreamItem { .. }
            | Event::StreamCredit { .. }
            | Event::LeaderRequired { .. }
            | Event::LinkUp { .. }
            | Event::Frame { .. }
            | Event::LinkDown { .. }
            | Event::DiskDone { .. }
            | Event::Signal(_)) => return Some(event),
        };
        self.held.insert(self.next_number, deferred);
        self.next_number += 1;
        self.maybe_start_barrier(cx);
        None
    }

    fn maybe_start_barrier(&mut self, cx: &mut Context<'_, Mail>) {
        if self.round_end.is_none() && !self.held.is_empty() {
            self.round_end = Some(self.next_number);
            cx.send(Mail::Frontend(FrontendInput::CatchUp));
        }
    }

    /// Checks the held requests again after the read barrier has completed or failed. Returns the
    /// events to deliver.
    pub(super) fn on_caught_up<B: Backend>(
        &mut self,
        outcome: Result<(), ApiError>,
        machine: &StateMachine<B>,
        cx: &mut Context<'_, Mail>,
    ) -> Vec<Event> {
        let next_round = self.held.split_off(&self.round_end.take().unwrap_or(0));
        let current_round = std::mem::replace(&mut self.held, next_round);
        self.maybe_start_barrier(cx);
        // A CORRUPT alarm fails the request behind the barrier, but all entries are applied.
        let barrier_error = outcome.err().filter(|error| *error != ApiError::Corrupt);
        let mut released = Vec::new();
        for deferred in current_round.into_values() {
            match deferred {
                DeferredRequest::Call {
                    call,
                    credentials,
                    request,
                } => {
                    self.bytes -= request.payload_bytes();
                    self.numbers.remove(&call);
                    let verdict = match barrier_error {
                        Some(error) => Err(error),
                        None => machine
                            .admits_on_arrival(&credentials.identity, &request)
                            .map_err(|error| error_by_precedence(&request, error, machine)),
                    };
                    released.push(call_event(call, credentials, request, verdict));
                }
                DeferredRequest::Stream {
                    stream,
                    credentials,
                } => {
                    if let Some(error) = barrier_error {
                        self.stream_requests.end(stream, error, cx);
                    }
                    let Some(requests) = self.stream_requests.take(stream) else {
                        continue;
                    };
                    released.push(Event::StreamOpened {
                        stream,
                        credentials,
                    });
                    let event = |item| Event::StreamItem { stream, item };
                    released.extend(requests.into_iter().map(event));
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
        needs_barrier
            && self.has_space()
            && self.bytes + request.payload_bytes() <= limits::HELD_BYTES_MAX
    }

    /// Returns true if the event must pass `intercept`.
    pub(super) fn may_intercept<B: Backend>(
        &self,
        event: &Event,
        machine: &StateMachine<B>,
    ) -> bool {
        machine.auth().is_enabled() || self.round_end.is_some() || is_signed_lease_write(event)
    }

    fn has_space(&self) -> bool {
        self.held.len() < bound!("requests that wait to be refused", HELD_REQUESTS_MAX)
    }

    /// Removes a cancelled call. Returns true if the call was held.
    fn remove_call(&mut self, cancelled: CallId) -> bool {
        let number = self.numbers.remove(&cancelled);
        let held = number.and_then(|number| self.held.remove(&number));
        if let Some(DeferredRequest::Call { request, .. }) = &held {
            self.bytes -= request.payload_bytes();
        }
        held.is_some()
    }

    /// Returns the number of held calls.
    pub(super) fn calls(&self) -> usize {
        self.numbers.len()
    }

    /// Returns true if no request waits for the current state.
    pub(super) fn is_idle(&self) -> bool {
        self.round_end.is_none() && self.numbers.is_empty()
    }

    /// Asserts every invariant.
    pub(super) fn check(&self) {
        assert!(self.round_end.is_some() || self.held.len() + self.stream_requests.len() == 0);
        self.stream_requests.check();
        let bytes = self
            .numbers
            .values()
            .map(|number| match &self.held[number] {
                DeferredRequest::Call { request, .. } => request.payload_bytes(),
                DeferredRequest::Stream { .. } => unreachable!("only calls have a number"),
            });
        assert_eq!(
            bytes.sum::<usize>(),
            self.bytes,
            "held requests are counted once"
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
