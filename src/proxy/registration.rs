//! Maintains a key by which other proxies and clients find this proxy while it runs.

use std::time::Duration;

use fated_core::kernel::{ApiError, Instant, Request, Response};
use fated_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest};

use super::Registration;

/// Pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// State of the registration.
#[derive(Debug)]
pub(super) struct ProxyRegistrationState {
    config: Registration,
    state: RegistrationPhase,
    /// Time of the next request. `None` while one is running.
    at: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RegistrationPhase {
    /// No lease has been granted.
    NoLease,
    /// A lease has been granted, but the key is not yet stored.
    Granted(i64),
    /// The key is stored.
    Registered(i64),
}

impl ProxyRegistrationState {
    /// Creates a registration whose first request is due now.
    pub fn new(config: Registration, now: Instant) -> Self {
        Self {
            config,
            state: RegistrationPhase::NoLease,
            at: Some(now),
        }
    }

    /// Returns the configured registration.
    pub fn config(&self) -> &Registration {
        &self.config
    }

    /// Returns the time of the next request.
    pub fn deadline(&self) -> Option<Instant> {
        self.at
    }

    /// Returns the next request.
    pub fn next(&mut self) -> Request {
        self.at = None;
        match self.state {
            RegistrationPhase::NoLease => Request::LeaseGrant(LeaseGrantRequest {
                ttl: self.config.ttl,
                id: 0,
            }),
            RegistrationPhase::Granted(lease) => Request::Put(PutRequest {
                key: self.config.key.clone(),
                value: self.config.value.clone(),
                lease,
                ..PutRequest::default()
            }),
            RegistrationPhase::Registered(id) => {
                Request::LeaseKeepAlive(LeaseKeepAliveRequest { id })
            }
        }
    }

    /// Processes the response. Returns an error if the registration must start again.
    pub fn on_response(
        &mut self,
        result: Result<Response, ApiError>,
        now: Instant,
    ) -> Result<(), ApiError> {
        let third = Duration::from_secs(u64::try_from(self.config.ttl).unwrap_or(1)) / 3;
        let failed = match (self.state, result) {
            (RegistrationPhase::NoLease, Ok(Response::LeaseGrant(granted))) => {
                self.state = RegistrationPhase::Granted(granted.id);
                self.at = Some(now);
                return Ok(());
            }
            (RegistrationPhase::Granted(lease), Ok(_)) => {
                self.state = RegistrationPhase::Registered(lease);
                self.at = Some(now.after(third));
                return Ok(());
            }
            (RegistrationPhase::Registered(_), Ok(Response::LeaseKeepAlive(renewed)))
                if renewed.ttl > 0 =>
            {
                self.at = Some(now.after(third));
                return Ok(());
            }
            (_, Ok(_)) => ApiError::LeaseNotFound,
            (_, Err(error)) => error,
        };
        self.state = RegistrationPhase::NoLease;
        self.at = Some(now.after(RETRY_DELAY));
        Err(failed)
    }
}
