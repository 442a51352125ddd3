//! Decides whether another call is admitted.
//!
//! Each kind of call is limited by the resource that it uses. Writes are limited by the bytes of
//! pending proposals, the number of unapplied entries and the backlog of the backend. Reads are
//! limited by the number of calls and by the bytes of their large requests. Lease keep-alives and
//! the calls with which an operator inspects and repairs a member have additional slots, so that
//! other calls cannot block them. The deletion of the key of an abandoned Lock or Campaign call is
//! limited only by the number of calls.
//!
//! Requests that would grow the store beyond the quota are rejected before they are proposed. Each
//! member checks this against its own store. The NOSPACE alarm, which all members must agree on,
//! goes through the log.

use std::collections::VecDeque;

use fated_proto::etcdserverpb::{AlarmType, alarm_request::AlarmAction, request_op};

use crate::{
    apply::{cost, txn},
    kernel::{ApiError, AuthRequest, CallId, Context, Identity, Instant, Load, Request, limits},
    mutant,
    node::{
        mail::{Mail, MaintenanceInput},
        pending::{PendingCalls, ResponseRecipient, size_weight},
    },
};

/// Weight of an alarm activation in bytes, so that 256 of them can be in flight.
const ALARM_WEIGHT_BYTES: usize = limits::GRANTS_BYTES_MAX / 256;
/// Weight of a change of users or roles in addition to its request, in bytes.
const AUTH_WEIGHT_BYTES: usize = 256;

/// Limits for the calls in flight at one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AdmissionLimits {
    /// Number of calls of all kinds. Further ones are rejected.
    pub calls_max: usize,
    /// Number of additional slots for vital calls.
    pub vital_max: usize,
    /// Total size of pending proposals in bytes, and separately of the large requests of reads.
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
    limits: AdmissionLimits,
    /// Number of committed entries that are not applied yet.
    apply_gap: u64,
    /// Number of bytes that wait for the backend.
    overlay_bytes: usize,
    /// Used space in bytes, as counted for the quota.
    live_bytes: u64,
    quota_bytes: i64,
    /// Time since which writes have been rejected without any progress of the backend.
    full_since: Option<Instant>,
    /// Calls that add to the users, roles or alarms, with their weights, from the oldest one that
    /// may still wait.
    additions: VecDeque<(CallId, usize)>,
    /// Total weight of `additions` in bytes.
    addition_bytes: usize,
}

/// Number and size of the requests in flight at one member, for observers.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct InflightLoad {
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

impl Admission {
    pub fn new(limits: AdmissionLimits, quota_bytes: i64) -> Self {
        Self {
            limits,
            apply_gap: 0,
            overlay_bytes: 0,
            live_bytes: 0,
            quota_bytes,
            full_since: None,
            additions: VecDeque::new(),
            addition_bytes: 0,
        }
    }

    /// Stores the backlog and the space usage that the applier has reported.
    pub fn on_load(&mut self, apply_gap: u64, overlay_bytes: usize, live_bytes: u64, now: Instant) {
        self.update_store_stall(overlay_bytes, now);
        self.apply_gap = apply_gap;
        self.overlay_bytes = overlay_bytes;
        self.live_bytes = live_bytes;
    }

    /// Stores the number of unapplied entries between two reports of the applier.
    pub fn set_apply_gap(&mut self, apply_gap: u64) {
        self.apply_gap = apply_gap;
    }

    /// Updates the time since which a full backend has made no progress.
    fn update_store_stall(&mut self, overlay_bytes: usize, now: Instant) {
        let full = overlay_bytes > self.limits.overlay_bytes_max;
        let is_stalled = overlay_bytes >= self.overlay_bytes;
        self.full_since = match (full, is_stalled) {
            (true, true) => self.full_since.or(Some(now)),
            (true, false) => Some(now),
            (false, _) => None,
        };
    }

    /// Rejects a request that does not fit, and notifies maintenance, which raises the alarm.
    pub fn check_quota(
        &self,
        request: &Request,
        copied_bytes: usize,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), ApiError> {
        let Ok(quota) = u64::try_from(self.quota_bytes) else {
            return Ok(());
        };
        let cost = quota_cost(request) + copied_bytes as u64;
        let fits = cost == 0 || quota == 0 || self.live_bytes.saturating_add(cost) < quota;
        if fits {
            return Ok(());
        }
        cx.send(Mail::Maintenance(MaintenanceInput::Refused { cost }));
        Err(ApiError::NoSpace)
    }

    /// Rejects a call that would exceed the limits. Returns the size of its request if that counts
    /// against the limit for reads, and otherwise 0.
    pub fn check_load_limits(
        &self,
        pending: &PendingCalls,
        identity: &Identity,
        request: &Request,
    ) -> Result<usize, ApiError> {
        let limits = &self.limits;
        let load = load(request);
        // A write counts with its proposal.
        let read_bytes = (load != Load::Write).then(|| request.payload_bytes());
        let read_bytes = read_bytes.filter(|bytes| size_weight(*bytes) > 0);
        if read_bytes.is_some() && pending.read_bytes() >= limits.proposal_bytes_max {
            return Err(ApiError::TooManyRequests);
        }
        let calls = pending.len() << u32::from(mutant!("refused-though-there-is-room"));
        let is_overloaded = match load {
            Load::Vital => calls >= limits.calls_max.saturating_add(limits.vital_max),
            Load::Read => calls >= limits.calls_max,
            Load::Write if is_cleanup(identity, request) => calls >= limits.calls_max,
            Load::Write => {
                calls >= limits.calls_max
                    || pending.proposal_bytes() >= limits.proposal_bytes_max
                    || self.apply_gap > limits.apply_gap_max
                    || self.overlay_bytes > limits.overlay_bytes_max
            }
        };
        match is_overloaded {
            true => Err(ApiError::TooManyRequests),
            false => Ok(read_bytes.unwrap_or(0)),
        }
    }

    /// Counts a call that adds to the users, roles or alarms, or rejects it if too many are in
    /// flight. Their limits are checked on the applied state, which lacks these calls.
    pub fn admit_addition(
        &mut self,
        call: CallId,
        request: &Request,
        pending: &PendingCalls,
    ) -> Result<(), ApiError> {
        let Some(weight) = addition_weight(request) else {
            return Ok(());
        };
        while let Some((_, bytes)) = self
            .additions
            .pop_front_if(|(it, _)| !pending.contains(*it))
        {
            self.addition_bytes -= bytes;
        }
        if self.addition_bytes >= limits::GRANTS_BYTES_MAX {
            return Err(ApiError::TooManyRequests);
        }
        self.additions.push_back((call, weight));
        self.addition_bytes += weight;
        Ok(())
    }

    /// Returns true if a call forwarded by another member is admitted. Forwarded calls use the
    /// slots of vital calls, because all of them renew leases or repair the cluster.
    pub fn admits_forwarded_call(&self, pending: &PendingCalls) -> bool {
        let (calls, limits) = (pending.len(), &self.limits);
        calls < limits.calls_max
            || (calls < limits.calls_max.saturating_add(limits.vital_max)
                && !mutant!("forwarded-keep-alive-without-its-room"))
    }

    /// Returns the number and size of the requests in flight, for observers.
    pub fn inflight_load(&self, pending: &PendingCalls) -> InflightLoad {
        InflightLoad {
            calls: pending.len(),
            of_clients: pending.count(ResponseRecipient::Client),
            refused: 0,
            proposal_bytes: pending.proposal_bytes(),
            apply_gap: self.apply_gap,
            overlay_bytes: self.overlay_bytes,
        }
    }

    pub fn full_since(&self) -> Option<Instant> {
        self.full_since
    }
}

fn load(request: &Request) -> Load {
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

/// Returns true if this member deletes the key of a waiter that has left. The API layer cannot
/// repeat a rejected deletion, because the client may acquire the lock with that key meanwhile.
/// There is at most one such deletion for each waiter, so they add little load.
fn is_cleanup(identity: &Identity, request: &Request) -> bool {
    let (Identity::Member, Request::Txn(txn)) = (identity, request) else {
        return false;
    };
    let ([op], []) = (txn.success.as_slice(), txn.failure.as_slice()) else {
        return false;
    };
    matches!(op.request, Some(request_op::Request::RequestDeleteRange(_)))
}

/// Returns the weight of a request in bytes if it can add to the users, roles or alarms.
fn addition_weight(request: &Request) -> Option<usize> {
    use AuthRequest::{RoleAdd, RoleGrantPermission, UserAdd, UserChangePassword, UserGrantRole};
    if let Request::Alarm(alarm) = request {
        let adds = alarm.action() == AlarmAction::Activate && alarm.alarm != AlarmType::None as i32;
        return adds.then_some(ALARM_WEIGHT_BYTES);
    }
    let Request::Auth(auth) = request else {
        return None;
    };
    let adds = matches!(auth, UserAdd(_) | UserChangePassword(_) | UserGrantRole(_))
        || matches!(auth, RoleAdd(_) | RoleGrantPermission(_));
    adds.then(|| AUTH_WEIGHT_BYTES + request.payload_bytes())
}

/// Returns the number of bytes that a request may add to the store.
fn quota_cost(request: &Request) -> u64 {
    if let Request::Put(request) = request {
        cost::put(request)
    } else if let Request::Txn(request) = request {
        cost::txn(request)
    } else if matches!(request, Request::LeaseGrant(_)) {
        cost::LEASE_BYTES
    } else {
        0
    }
}
