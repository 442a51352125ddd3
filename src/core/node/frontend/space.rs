//! Rejects requests that would grow the store beyond the quota, before they are proposed. Each
//! member checks this against its own store. The NOSPACE alarm, which all members must agree on,
//! goes through the log.

use super::Frontend;
use crate::{
    apply::cost,
    kernel::{ApiError, Context, Request},
    node::mail::{Mail, MaintenanceInput},
};

impl Frontend {
    /// Rejects a request that does not fit, and notifies maintenance, which raises the alarm.
    pub(super) fn check_quota(
        &self,
        request: &Request,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), ApiError> {
        let Ok(quota) = u64::try_from(self.admission.quota_bytes) else {
            return Ok(());
        };
        let cost = cost_of(request);
        let fits =
            cost == 0 || quota == 0 || self.admission.live_bytes.saturating_add(cost) < quota;
        if fits {
            return Ok(());
        }
        cx.tell(Mail::Maintenance(MaintenanceInput::Refused { cost }));
        Err(ApiError::NoSpace)
    }
}

/// Returns the number of bytes that a request may add to the store.
fn cost_of(request: &Request) -> u64 {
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
