//! Starts the timers of all leases on a new leader, in slices.
//!
//! With millions of leases, one step would last longer than an election timeout, and each new
//! leader could be replaced in turn. A first pass sorts the leases by their deadlines. A second one
//! starts their timers in that order, and postpones those above the rate of expiries. A renewal
//! starts the timers of its lease at once.
//!
//! Invariant: a lease without timers does not expire, and later gets at least the deadline that
//! was reported for it.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::{Lease, Lessor};
use crate::{
    bound,
    kernel::{Instant, LeaseId},
    lease::expiry::{
        Checkpoints, EXPIRIES_PER_SECOND_AFTER_PROMOTION, ExpirySchedule, LeaseTimers, SECOND,
        ttl_duration,
    },
    mutant,
};

/// Progress of a promotion.
#[derive(Debug)]
pub(super) struct LeasePromotion {
    started_at: Instant,
    extend: Duration,
    /// Next lease of the first pass, or `None` after it.
    next: Option<LeaseId>,
    /// Leases that the second pass has not reached.
    order: BTreeSet<(Instant, LeaseId)>,
    /// Latest deadlines of the second pass, as many as may be in one second.
    recent: VecDeque<Instant>,
}

impl LeasePromotion {
    /// Returns the earliest deadline of a lease whose timers start at `now` or later.
    fn deadline(&self, lease: &Lease, now: Instant) -> Instant {
        let rest = match lease.remaining_ms {
            0 if !mutant!("promotion-takes-unknown-for-over") => ttl_duration(lease.ttl),
            rest => Duration::from_millis(rest),
        };
        self.started_at.after(rest).max(now).after(self.extend)
    }
}

impl Lessor {
    /// Like `promote`, but the caller must call `continue_promotion` until it returns false.
    pub(crate) fn begin_promotion(
        &mut self,
        now: Instant,
        extend: Duration,
        checkpoints: Checkpoints,
    ) {
        self.demote();
        self.schedule = Some(ExpirySchedule::new(now, extend, checkpoints));
        self.promotion = Some(LeasePromotion {
            started_at: now,
            extend,
            next: self.leases.keys().next().copied(),
            order: BTreeSet::new(),
            recent: VecDeque::new(),
        });
    }

    /// Visits up to `leases_max` leases in each pass. Returns true if any remain.
    pub(crate) fn continue_promotion(&mut self, now: Instant, leases_max: usize) -> bool {
        let (Some(promotion), Some(schedule)) = (&mut self.promotion, &mut self.schedule) else {
            return false;
        };
        if let Some(next) = promotion.next {
            let mut leases = self.leases.range(next..);
            for (id, lease) in leases.by_ref().take(leases_max) {
                let deadline = promotion.deadline(lease, promotion.started_at);
                promotion.order.insert((deadline, *id));
            }
            promotion.next = leases.next().map(|(id, _)| *id);
        }
        if promotion.next.is_some() {
            return true;
        }
        let rate = bound!(
            "lease expiries_per_second",
            EXPIRIES_PER_SECOND_AFTER_PROMOTION
        );
        for _ in 0..leases_max.min(promotion.order.len()) {
            let (_, id) = promotion.order.pop_first().expect("counted above");
            if let Some(lease) = self.leases.get_mut(&id).filter(|it| !it.has_timers()) {
                let mut deadline = promotion.deadline(lease, now);
                if promotion.recent.len() == rate
                    && let Some(earlier) = promotion.recent.pop_front()
                {
                    deadline = deadline.max(earlier.after(SECOND));
                }
                promotion.recent.push_back(deadline);
                lease.start_timers(id, schedule, (now, deadline));
            }
        }
        self.promotion.take_if(|it| it.order.is_empty()).is_none()
    }

    /// Returns the deadline of a lease, or the earliest one if the promotion has not reached it.
    pub(super) fn deadline_of(&self, lease: &Lease, now: Instant) -> Instant {
        match self.promotion.as_ref().filter(|_| !lease.has_timers()) {
            Some(promotion) => promotion.deadline(lease, now),
            None => lease.timing.deadline,
        }
    }

    /// Starts the timers of a lease if the promotion has not reached it.
    pub(super) fn promote_early(&mut self, id: LeaseId, now: Instant) {
        if let (Some(promotion), Some(schedule)) = (&self.promotion, &mut self.schedule)
            && let Some(lease) = self.leases.get_mut(&id).filter(|it| !it.has_timers())
        {
            lease.start_timers(id, schedule, (now, promotion.deadline(lease, now)));
        }
    }
}

impl Lease {
    pub(super) fn has_timers(&self) -> bool {
        self.timing != LeaseTimers::NONE
    }

    fn start_timers(&mut self, id: LeaseId, schedule: &mut ExpirySchedule, at: (Instant, Instant)) {
        // A lease with a checkpoint was idle and is assumed to be idle still.
        self.timing = schedule.add(id, self.ttl, self.remaining_ms > 0, at);
    }
}
