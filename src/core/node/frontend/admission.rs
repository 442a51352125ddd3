//! Decides whether another call is admitted.
//!
//! Each kind of call is limited by the resource that it uses. Writes are limited by the bytes of
//! pending proposals, the number of unapplied entries and the backlog of the backend. Reads are
//! limited only by the number of calls. Lease keep-alives and the calls with which an operator
//! inspects and repairs a member have additional slots, so that other calls cannot block them.

use fated_proto::etcdserverpb::alarm_request::AlarmAction;

use super::Frontend;
use crate::{
    apply::txn,
    kernel::{ApiError, Instant, Load, Request, limits},
    mutant,
    node::pending::ResponseRecipient,
};

/// Limits for the calls in flight at one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AdmissionLimits {
    /// Number of calls of all kinds. Further ones are rejected.
    pub calls_max: usize,
    /// Number of additional slots for vital calls.
    pub vital_max: usize,
    /// Total size of pending proposals, in bytes.
    pub proposal_bytes_max: usize,
    /// Number of committed entries that are not applied yet.
    pub apply_gap_max: u64,
    /// Number of bytes that wait for the backend.
    pub overlay_bytes_max: usize,
}

impl Default for AdmissionLimits {
    fn default() -> Self {
        Self {
            calls_max: limits::CALLS_MAX,
            vital_max: limits::VITAL_CALLS_MAX,
            proposal_bytes_max: limits::PROPOSAL_BYTES_MAX,
            apply_gap_max: limits::APPLY_GAP_ENTRIES_MAX,
            overlay_bytes_max: limits::OVERLAY_BYTES_MAX,
        }
    }
}

/// Current load, against which new calls are checked.
#[derive(Debug)]
pub(super) struct Admission {
    pub limits: AdmissionLimits,
    /// Number of committed entries that are not applied yet.
    pub apply_gap: u64,
    /// Number of bytes that wait for the backend.
    pub overlay_bytes: usize,
    /// Used space in bytes, as counted for the quota.
    pub live_bytes: u64,
    pub quota_bytes: i64,
    /// Time since which writes have been rejected without any progress of the backend.
    pub full_since: Option<Instant>,
}

impl Admission {
    pub fn new(limits: AdmissionLimits, quota_bytes: i64) -> Self {
        Self {
            limits,
            apply_gap: 0,
            overlay_bytes: 0,
            live_bytes: 0,
            quota_bytes,
            full_since: None,
        }
    }
}

/// Number and size of the requests in flight at one member, for observers.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Crowd {
    /// Calls of all kinds.
    pub calls: usize,
    /// Calls received by this member's API layer.
    pub of_clients: usize,
    /// Client calls held by `Refusals` until their rejection is confirmed. They have a separate
    /// limit.
    pub refused: usize,
    /// Total size of pending proposals, in bytes.
    pub proposal_bytes: usize,
    /// Number of committed entries that are not applied yet.
    pub apply_gap: u64,
    /// Number of bytes that wait for the backend.
    pub overlay_bytes: usize,
}

impl Frontend {
    /// Returns the number and size of the requests in flight, for observers.
    pub fn crowd(&self) -> Crowd {
        Crowd {
            calls: self.pending.len(),
            of_clients: self.pending.count(ResponseRecipient::Client),
            refused: 0,
            proposal_bytes: self.pending.proposal_bytes(),
            apply_gap: self.admission.apply_gap,
            overlay_bytes: self.admission.overlay_bytes,
        }
    }

    /// Returns true if a call forwarded by another member is admitted. Forwarded calls use the
    /// slots of vital calls, because all of them renew leases or repair the cluster.
    pub(super) fn admits_forwarded_call(&self) -> bool {
        let vital_max = match mutant!("forwarded-keep-alive-without-its-room") {
            true => 0,
            false => self.admission.limits.vital_max,
        };
        self.pending.len() < self.admission.limits.calls_max.saturating_add(vital_max)
    }

    /// Updates the time since which a full backend has made no progress.
    pub(super) fn update_store_stall(&mut self, overlay_bytes: usize, now: Instant) {
        let full = overlay_bytes > self.admission.limits.overlay_bytes_max;
        let stands = overlay_bytes >= self.admission.overlay_bytes;
        self.admission.full_since = match (full, stands) {
            (true, true) => self.admission.full_since.or(Some(now)),
            (true, false) => Some(now),
            (false, _) => None,
        };
    }

    /// Returns the time since which writes have been rejected because of the backend's backlog,
    /// without any progress. The backlog may still wait for the batch timer.
    pub fn full_since(&self) -> Option<Instant> {
        self.admission.full_since
    }

    /// Rejects a call that would exceed the limits.
    pub(super) fn check_load_limits(&self, request: &Request) -> Result<(), ApiError> {
        let limits = &self.admission.limits;
        let load = load(request);
        let calls = match mutant!("refused-though-there-is-room") {
            true => self.pending.len() * 2,
            false => self.pending.len(),
        };
        let crowded = match load {
            Load::Vital => calls >= limits.calls_max.saturating_add(limits.vital_max),
            Load::Read => calls >= limits.calls_max,
            Load::Write => {
                calls >= limits.calls_max
                    || self.pending.proposal_bytes() >= limits.proposal_bytes_max
                    || self.admission.apply_gap > limits.apply_gap_max
                    || self.admission.overlay_bytes > limits.overlay_bytes_max
            }
        };
        match crowded {
            true => Err(ApiError::TooManyRequests),
            false => Ok(()),
        }
    }
}

fn load(request: &Request) -> Load {
    if let Request::LeaseKeepAlive(_) = request
        && mutant!("keep-alive-admitted-behind-writes")
    {
        return Load::Write;
    }
    if let Request::Alarm(request) = request
        && request.action() == AlarmAction::Get
    {
        return Load::Vital;
    }
    if let Request::Txn(request) = request
        && txn::is_read_only(request)
    {
        return Load::Read;
    }
    request.kind().load
}
