//! Lease timers of the leader: expiry of each lease, pending revokes, and due checkpoints of the
//! remaining time.
//!
//! Invariants:
//! - each lease with timers is in exactly one of `expiry` (at its deadline) and `retry` (revoke
//!   pending), and in `retry` exactly if it is in `revoking`;
//! - a lease is in `checkpoints` exactly if its `checkpoint` is not `NEVER`, and never while it is
//!   being revoked;
//! - a lease is in `pending_checkpoints` while an offered checkpoint may still be applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    bound,
    kernel::{Instant, LeaseId},
};

/// Time after which a revoke that was not applied is proposed again, because the proposal may be
/// lost.
pub const REVOKE_RETRY: Duration = Duration::from_secs(3);
/// Maximum number of expiries per second after a change of leader. The new leader postpones the
/// deadlines above it.
pub const EXPIRIES_PER_SECOND_AFTER_PROMOTION: usize = 750;
/// Maximum number of checkpoints per second. Further ones wait for the next second.
pub const CHECKPOINTS_PER_SECOND_MAX: usize = 10_000;

/// Marks an unset time.
const NEVER: Instant = Instant::from_nanos(u64::MAX);
pub(super) const SECOND: Duration = Duration::from_secs(1);
/// Upper limit of the checkpoint interval, which is etcd's default.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Whether a leader records the remaining time of idle leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Checkpoints {
    /// The next leader restarts a lease with its full TTL, unless an earlier leader recorded less.
    Off,
    /// The next leader continues with the last recorded time.
    Recorded,
}

/// Returns the time from a renewal to the first checkpoint: three eighths of the TTL. Clients renew
/// after a third, so a lease that is kept alive causes no log entries.
pub fn checkpoint_timeout(ttl: i64) -> Duration {
    (ttl_duration(ttl) * 3 / 8).clamp(SECOND, CHECKPOINT_INTERVAL_MAX)
}

/// Returns the interval between checkpoints of a lease that is not renewed: an eighth of its TTL.
pub fn checkpoint_period(ttl: i64) -> Duration {
    (ttl_duration(ttl) / 8).clamp(SECOND, CHECKPOINT_INTERVAL_MAX)
}

fn checkpoints_per_second_max() -> usize {
    bound!("lease checkpoints_per_second", CHECKPOINTS_PER_SECOND_MAX)
}

/// Converts a TTL in seconds to a duration.
pub(super) fn ttl_duration(ttl: i64) -> Duration {
    let seconds = u64::try_from(ttl).expect("granted TTLs are positive");
    Duration::from_secs(seconds)
}

/// Timers of one lease. Only valid on the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LeaseTimers {
    /// Time at which the lease expires.
    pub(super) deadline: Instant,
    /// Time of the next checkpoint, or `NEVER`.
    checkpoint: Instant,
}

impl LeaseTimers {
    /// Value on members that do not lead, and until a promotion has reached the lease.
    pub(super) const NONE: Self = Self {
        deadline: NEVER,
        checkpoint: NEVER,
    };

    /// Returns the timers of a lease. The checkpoint is at the first time after `wait` at which at
    /// least one checkpoint period of the TTL has passed, and `NEVER` if that is not before the
    /// deadline.
    fn new(
        checkpoints: Checkpoints,
        now: Instant,
        ttl: i64,
        deadline: Instant,
        wait: Duration,
    ) -> Self {
        if checkpoints == Checkpoints::Off {
            return Self {
                deadline,
                checkpoint: NEVER,
            };
        }
        let full_at = Instant::from_nanos(
            deadline
                .as_nanos()
                .saturating_sub(Instant::ZERO.after(ttl_duration(ttl)).as_nanos()),
        );
        let due = now.after(wait).max(full_at.after(checkpoint_period(ttl)));
        Self {
            deadline,
            checkpoint: if due < deadline { due } else { NEVER },
        }
    }
}

/// Number of a round of offered checkpoints. Rises with each round.
pub(super) type CheckpointRound = u64;

/// All lease timers of a leader. Every operation costs O(log n).
#[derive(Debug)]
pub(super) struct ExpirySchedule {
    recording: Checkpoints,
    expiry: BTreeSet<(Instant, LeaseId)>,
    retry: BTreeSet<(Instant, LeaseId)>,
    revoking: BTreeMap<LeaseId, Instant>,
    checkpoints: BTreeSet<(Instant, LeaseId)>,
    /// Round of the last offer, and the least remaining time that was offered.
    pending_checkpoints: BTreeMap<LeaseId, (CheckpointRound, Duration)>,
    /// Renewals before this time count as made at this time, because the previous leader may have
    /// renewed a lease up to one election timeout after the promotion.
    floor: Instant,
    second: Instant,
    offered_in_second: usize,
}

impl ExpirySchedule {
    /// Creates an empty schedule for a new leader.
    pub(super) fn new(now: Instant, extend: Duration, recording: Checkpoints) -> Self {
        Self {
            recording,
            expiry: BTreeSet::new(),
            retry: BTreeSet::new(),
            revoking: BTreeMap::new(),
            checkpoints: BTreeSet::new(),
            pending_checkpoints: BTreeMap::new(),
            floor: now.after(extend),
            second: now,
            offered_in_second: 0,
        }
    }

    /// Starts the timers of a lease. An idle one gets its first checkpoint earlier.
    pub(super) fn add(
        &mut self,
        id: LeaseId,
        ttl: i64,
        is_idle: bool,
        (now, deadline): (Instant, Instant),
    ) -> LeaseTimers {
        let wait = match is_idle {
            true => checkpoint_period(ttl),
            false => checkpoint_timeout(ttl),
        };
        let timing = LeaseTimers::new(self.recording, now, ttl, deadline, wait);
        let fresh = self.expiry.insert((timing.deadline, id));
        assert!(fresh, "a lease was scheduled twice");
        self.insert_checkpoint(id, timing);
        timing
    }

    /// Removes the timers of a lease.
    pub(super) fn remove(&mut self, id: LeaseId, timing: LeaseTimers) {
        self.pending_checkpoints.remove(&id);
        if let Some(slot) = self.revoking.remove(&id) {
            assert!(self.retry.remove(&(slot, id)), "a revoke had no retry");
            return;
        }
        assert!(
            self.expiry.remove(&(timing.deadline, id)),
            "a lease is missing from the expiry queue"
        );
        self.checkpoints.remove(&(timing.checkpoint, id));
    }

    /// Returns the deadline that a renewal at `now` gives a lease. It never falls as `now` rises.
    pub(super) fn renewed_deadline(&self, ttl: i64, now: Instant) -> Instant {
        now.max(self.floor).after(ttl_duration(ttl))
    }

    /// Restarts the time of a lease, which must not have expired.
    pub(super) fn renew(
        &mut self,
        id: LeaseId,
        ttl: i64,
        old: LeaseTimers,
        now: Instant,
    ) -> LeaseTimers {
        assert!(now < old.deadline, "a lease was renewed after its deadline");
        // Drops the delay by which a new leader has spread the expiries, which can be minutes.
        let deadline = self.renewed_deadline(ttl, now);
        let wait = checkpoint_timeout(ttl);
        let timing = LeaseTimers::new(self.recording, now, ttl, deadline, wait);
        assert!(
            self.expiry.remove(&(old.deadline, id)),
            "a lease is missing from the expiry queue"
        );
        self.expiry.insert((timing.deadline, id));
        self.checkpoints.remove(&(old.checkpoint, id));
        self.insert_checkpoint(id, timing);
        timing
    }

    /// Cancels the next checkpoint of a lease. A renewal schedules it again.
    pub(super) fn cancel_checkpoint(&mut self, id: LeaseId, timing: &mut LeaseTimers) {
        self.checkpoints.remove(&(timing.checkpoint, id));
        timing.checkpoint = NEVER;
    }

    /// Returns the leases that expire before this time, with their deadlines.
    pub(super) fn due_before(&self, until: Instant) -> Vec<(Instant, LeaseId)> {
        let due = self.expiry.iter().take_while(|(at, _)| *at < until);
        due.copied().collect()
    }

    /// Postpones the deadline of a lease without a renewal.
    pub(super) fn postpone(
        &mut self,
        id: LeaseId,
        ttl: i64,
        old: LeaseTimers,
        (now, until): (Instant, Instant),
    ) -> LeaseTimers {
        if old.deadline >= until || self.revoking.contains_key(&id) {
            return old;
        }
        let wait = checkpoint_timeout(ttl);
        let timing = LeaseTimers::new(self.recording, now, ttl, until, wait);
        let known = self.expiry.remove(&(old.deadline, id));
        assert!(known, "a lease is missing from the expiry queue");
        self.expiry.insert((until, id));
        self.checkpoints.remove(&(old.checkpoint, id));
        self.insert_checkpoint(id, timing);
        timing
    }

    /// Takes up to `max` leases to propose revokes for. Unsuccessful earlier proposals come first.
    pub(super) fn take_expired(
        &mut self,
        now: Instant,
        max: usize,
        timing: impl Fn(LeaseId) -> LeaseTimers,
    ) -> Vec<LeaseId> {
        let mut taken = Vec::new();
        let again = now.after(REVOKE_RETRY);
        while taken.len() < max
            && let Some((slot, id)) = self.retry.first().copied()
            && slot <= now
        {
            self.retry.pop_first();
            taken.push(id);
        }
        while taken.len() < max
            && let Some((deadline, id)) = self.expiry.first().copied()
            && deadline <= now
        {
            self.expiry.pop_first();
            self.checkpoints.remove(&(timing(id).checkpoint, id));
            taken.push(id);
        }
        for id in &taken {
            self.retry.insert((again, *id));
            self.revoking.insert(*id, again);
        }
        taken
    }

    /// Takes a lease whose checkpoint is due, unless the limit for this second is reached.
    pub(super) fn take_due_checkpoint(&mut self, now: Instant) -> Option<LeaseId> {
        if now.since(self.second) >= SECOND {
            self.second = now;
            self.offered_in_second = 0;
        }
        if self.offered_in_second >= checkpoints_per_second_max() {
            return None;
        }
        let (due, id) = self.checkpoints.first().copied()?;
        if due > now {
            return None;
        }
        self.checkpoints.pop_first();
        self.offered_in_second += 1;
        Some(id)
    }

    /// Returns the milliseconds to record for a lease whose checkpoint was taken, or `None` if it
    /// has expired. Rounds up, so that a checkpoint never shortens a lease.
    pub(super) fn offer_checkpoint(
        &mut self,
        id: LeaseId,
        ttl: i64,
        timing: &mut LeaseTimers,
        (now, round): (Instant, CheckpointRound),
    ) -> Option<u64> {
        assert!(timing.checkpoint <= now, "a checkpoint was taken early");
        if timing.deadline <= now {
            timing.checkpoint = NEVER;
            return None;
        }
        let wait = checkpoint_period(ttl);
        *timing = LeaseTimers::new(self.recording, now, ttl, timing.deadline, wait);
        self.insert_checkpoint(id, *timing);
        let left = timing.deadline.since(now);
        let least = self.pending_checkpoint(id).map_or(left, |it| it.min(left));
        self.pending_checkpoints.insert(id, (round, least));
        assert!(
            left < ttl_duration(ttl),
            "a checkpoint must be below the TTL"
        );
        Some(
            u64::try_from(left.as_nanos().div_ceil(1_000_000)).expect("a TTL fits in milliseconds"),
        )
    }

    /// Returns the least time of the offered checkpoints of this lease that may still be applied.
    pub(super) fn pending_checkpoint(&self, id: LeaseId) -> Option<Duration> {
        self.pending_checkpoints.get(&id).map(|(_, left)| *left)
    }

    /// Marks the checkpoints of this lease up to `round` as applied or lost.
    pub(super) fn resolve_checkpoints(&mut self, id: LeaseId, round: CheckpointRound) {
        if self
            .pending_checkpoints
            .get(&id)
            .is_some_and(|(last, _)| *last <= round)
        {
            self.pending_checkpoints.remove(&id);
        }
    }

    /// Returns the time at which `take_expired` returns the next lease.
    pub(super) fn next_expiry(&self) -> Option<Instant> {
        let firsts = [self.expiry.first(), self.retry.first()];
        firsts.into_iter().flatten().map(|(at, _)| *at).min()
    }

    /// Returns the time at which `take_due_checkpoint` returns the next lease.
    pub(super) fn next_checkpoint(&self) -> Option<Instant> {
        let (due, _) = self.checkpoints.first()?;
        if self.offered_in_second < checkpoints_per_second_max() {
            return Some(*due);
        }
        Some((*due).max(self.second.after(SECOND)))
    }

    /// Returns the number of leases with a pending revoke.
    pub(super) fn revoking(&self) -> usize {
        self.revoking.len()
    }

    /// Returns true if the revoke of this lease is pending.
    pub(super) fn is_revoking(&self, id: LeaseId) -> bool {
        self.revoking.contains_key(&id)
    }

    /// Asserts that the timetable contains every lease exactly once.
    pub(super) fn check<'a>(&self, leases: impl Iterator<Item = (&'a LeaseId, LeaseTimers)>) {
        let (mut count, mut checkpoints) = (0, 0);
        for (id, timing) in leases {
            count += 1;
            match self.revoking.get(id) {
                Some(slot) => assert!(self.retry.contains(&(*slot, *id))),
                None => assert!(self.expiry.contains(&(timing.deadline, *id))),
            }
            if timing.checkpoint != NEVER && !self.revoking.contains_key(id) {
                assert!(timing.checkpoint < timing.deadline);
                assert!(self.checkpoints.contains(&(timing.checkpoint, *id)));
                checkpoints += 1;
            }
        }
        assert_eq!(count, self.expiry.len() + self.retry.len());
        assert_eq!(self.retry.len(), self.revoking.len());
        assert_eq!(checkpoints, self.checkpoints.len());
        assert!(self.pending_checkpoints.len() <= count);
    }

    fn insert_checkpoint(&mut self, id: LeaseId, timing: LeaseTimers) {
        if timing.checkpoint != NEVER {
            self.checkpoints.insert((timing.checkpoint, id));
        }
    }
}
