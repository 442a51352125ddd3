//! Planted bugs that need code of their own. Without the feature `planted` they have no effect.

use std::time::Duration;

use super::{
    Lessor, Renewal,
    expiry::{ExpirySchedule, LeaseTimers},
};
use crate::{
    kernel::{ApiError, Instant, LeaseId},
    mutant,
};

/// Returns `start`. The bug adds the TTL to the previous deadline.
#[inline]
pub(super) fn renewal_start(start: Instant, deadline: Instant) -> Instant {
    match mutant!("renewals-add-up") {
        true => deadline,
        false => start,
    }
}

/// Returns `delay`. The bug delays the retry beyond the end of a run.
#[inline]
pub(super) fn revoke_retry(delay: Duration) -> Duration {
    match mutant!("lost-revoke-not-repeated") {
        true => delay * 1000,
        false => delay,
    }
}

/// Returns `remaining`. The bug returns the elapsed time.
#[inline]
pub(super) fn checkpoint_time(remaining: Duration, ttl: Duration) -> Duration {
    match mutant!("checkpoint-tells-what-has-gone") {
        true => ttl.saturating_sub(remaining),
        false => remaining,
    }
}

/// Returns false. The bug removes the timers of an existing lease so that a grant replaces it.
#[inline]
pub(super) fn replaces_lease(
    schedule: Option<&mut ExpirySchedule>,
    id: LeaseId,
    old: LeaseTimers,
) -> bool {
    let replaces = mutant!("living-lease-granted-again");
    if replaces && let Some(schedule) = schedule {
        schedule.remove(id, old);
    }
    replaces
}

/// Replies to a keep-alive without restarting the time of the lease.
#[inline]
pub(super) fn acknowledge_without_renewal(
    lessor: &Lessor,
    id: LeaseId,
) -> Result<Renewal, ApiError> {
    let ttl = lessor.granted_ttl(id).ok_or(ApiError::LeaseNotFound)?;
    Ok(Renewal::Renewed { ttl })
}

/// Returns `result`. The bug reports an expired lease as renewed.
#[inline]
pub(super) fn late_renewal(result: Renewal, ttl: i64) -> Renewal {
    match mutant!("keep-alive-of-an-ended-lease") {
        true => Renewal::Renewed { ttl },
        false => result,
    }
}

/// Returns `extend`. The bug does not extend leases at a change of leader.
#[inline]
pub(super) fn extension(extend: Duration) -> Duration {
    match mutant!("promotion-extends-nothing") {
        true => Duration::ZERO,
        false => extend,
    }
}

/// Returns `ttl`. The bug doubles the time of a lease that is never renewed.
#[inline]
pub(super) fn first_period(ttl: Duration) -> Duration {
    match mutant!("new-lease-ends-late") {
        true => 2 * ttl,
        false => ttl,
    }
}
