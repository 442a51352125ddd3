//! Maintains a key by which other proxies and clients find this proxy while it runs.

use std::time::Duration;

use fated_core::kernel::{ApiError, Instant, Request, Response};
use fated_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest};

use super::Registration;

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// State of the registration.
#[derive(Debug)]
pub(super) struct ProxyRegistrationState {
    wanted: Registration,
    state: State,
    /// Time of the next request. `None` while one is running.
    at: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// No lease has been granted.
    Gone,
    /// A lease has been granted, but the key is not yet stored.
    Granted(i64),
    /// The key is stored.
    Standing(i64),
}

impl ProxyRegistrationState {
    /// Creates a registration whose first request is due now.
    pub fn new(wanted: Registration, now: Instant) -> Self {
        Self {
            wanted,
            state: State::Gone,
            at: Some(now),
        }
    }

    /// Returns the configured registration.
    pub fn wanted(&self) -> &Registration {
        &self.wanted
    }

    /// Returns the time of the next request.
    pub fn deadline(&self) -> Option<Instant> {
        self.at
    }

    /// Returns the next request.
    pub fn next(&mut self) -> Request {
        self.at = None;
        match self.state {
            State::Gone => Request::LeaseGrant(LeaseGrantRequest {
                ttl: self.wanted.ttl,
                id: 0,
            }),
            State::Granted(lease) => Request::Put(PutRequest {
                key: self.wanted.key.clone(),
                value: self.wanted.value.clone(),
                lease,
                ..PutRequest::default()
            }),
            State::Standing(id) => Request::LeaseKeepAlive(LeaseKeepAliveRequest { id }),
        }
    }

    /// Processes the response. Returns an error if the registration must start again.
    pub fn on_answer(
        &mut self,
        result: Result<Response, ApiError>,
        now: Instant,
    ) -> Result<(), ApiError> {
        let third = Duration::from_secs(u64::try_from(self.wanted.ttl).unwrap_or(1)) / 3;
        let failed = match (self.state, result) {
            (State::Gone, Ok(Response::LeaseGrant(granted))) => {
                self.state = State::Granted(granted.id);
                self.at = Some(now);
                return Ok(());
            }
            (State::Granted(lease), Ok(_)) => {
                self.state = State::Standing(lease);
                self.at = Some(now.after(third));
                return Ok(());
            }
            (State::Standing(_), Ok(Response::LeaseKeepAlive(renewed))) if renewed.ttl > 0 => {
                self.at = Some(now.after(third));
                return Ok(());
            }
            (_, Ok(_)) => ApiError::LeaseNotFound,
            (_, Err(error)) => error,
        };
        self.state = State::Gone;
        self.at = Some(now.after(PAUSE));
        Err(failed)
    }
}
