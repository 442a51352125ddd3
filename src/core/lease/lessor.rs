//! Lease store: owns the leases, their records in the backend, and the keys attached to them.
//!
//! Invariants:
//! - every lease has its record in bucket `Lease`, in the batch of the command that changed it;
//! - a key is attached to at most one lease, and only to an existing one. Keys without a lease have
//!   no entry here;
//! - `schedule` exists exactly while this member leads, and has every lease after the promotion.

mod promotion;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ops::ControlFlow,
    time::Duration,
};

use bytes::Bytes;
use fated_proto::fated::record::EtcdLease;
use prost::Message as _;

use self::promotion::LeasePromotion;
use super::expiry::{CheckpointRound, Checkpoints, ExpirySchedule, LeaseTimers, ttl_duration};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::{
        ApiError, DiskError, DiskErrorKind, Entropy, Instant, LeaseId, LogIndex,
        limits::LEASE_TTL_SECONDS_MAX,
    },
    mutant,
};

const RECORD_BYTES: usize = 24;

/// Returns the shortest TTL that a cluster grants: one and a half election timeouts in seconds,
/// rounded up, so that a lease outlasts a change of leader.
pub fn minimum_ttl_seconds(election_ticks: u32, heartbeat: Duration) -> i64 {
    let ttl_duration = heartbeat
        * (u64::from(election_ticks) * 3 / 2)
            .try_into()
            .unwrap_or(u32::MAX);
    i64::try_from(ttl_duration.as_millis().div_ceil(1000)).unwrap_or(LEASE_TTL_SECONDS_MAX)
}

/// All leases of this member.
#[derive(Debug)]
pub struct Lessor {
    min_ttl: i64,
    leases: BTreeMap<LeaseId, Lease>,
    owner: BTreeMap<Bytes, LeaseId>,
    attached: BTreeSet<(LeaseId, Bytes)>,
    schedule: Option<ExpirySchedule>,
    promotion: Option<LeasePromotion>,
    round: CheckpointRound,
}

/// A lease. Kept small, because a cluster may have a million.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Lease {
    /// Granted time to live, in seconds. Invariant: from 1 to `LEASE_TTL_SECONDS_MAX`.
    ttl: i64,
    /// Remaining milliseconds at the last checkpoint. Zero if the lease was renewed since or has no
    /// checkpoint. Invariant: less than `ttl`.
    remaining_ms: u64,
    /// Index of the log entry that granted it.
    grant_index: LogIndex,
    timing: LeaseTimers,
}

/// A single grant of a lease id, which may be granted again after the lease has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Incarnation {
    /// Lease id.
    pub id: LeaseId,
    /// Index of the log entry that granted it.
    pub grant_index: LogIndex,
}

/// Parameters of an applied grant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    /// Id chosen by the client or the proposer.
    pub id: LeaseId,
    /// TTL in seconds, as returned by `Lessor::admit` on the proposer.
    pub ttl: i64,
    /// Index of the applied entry.
    pub grant_index: LogIndex,
}

/// Result of a keep-alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Renewal {
    /// The lease was renewed for another TTL, in seconds. The caller sends the response.
    Renewed { ttl: i64 },
    /// A checkpoint shortens this lease. The caller proposes a reset (a checkpoint of zero
    /// milliseconds) and passes the ticket to `finish_reset` after it is applied. It sends no
    /// response before that.
    ResetFirst(Reset),
    /// The lease has expired and its revoke is pending. The caller waits for the revoke and then
    /// responds with TTL 0.
    Expired,
}

/// Ticket for a reset that must be applied before a renewal is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reset {
    lease: Incarnation,
    round: CheckpointRound,
}

impl Reset {
    /// Returns the lease to reset.
    pub fn lease(self) -> Incarnation {
        self.lease
    }
}

/// Response to LeaseTimeToLive, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeToLive {
    /// Remaining time, rounded down as in etcd. Zero if the lease has expired.
    pub remaining: i64,
    /// Granted TTL.
    pub granted: i64,
}

impl Lessor {
    /// Loads all leases. The caller then scans the keys and calls `attach` for those with a lease.
    /// `min_ttl_seconds` is the shortest TTL that this member proposes.
    pub fn load<B: Backend>(view: &View<B>, min_ttl_seconds: i64) -> Result<Self, DiskError> {
        assert!(min_ttl_seconds >= 1, "the shortest lease lasts a second");
        let mut leases = BTreeMap::new();
        let mut corrupt = None;
        view.range(
            Bucket::Lease,
            &[],
            None,
            &mut |key, value| match decode(key, value) {
                Some((id, lease)) => {
                    leases.insert(id, lease);
                    ControlFlow::Continue(())
                }
                None => {
                    corrupt = Some(format!("lease record {key:02x?} holds {value:02x?}"));
                    ControlFlow::Break(())
                }
            },
        )?;
        if let Some(detail) = corrupt {
            return Err(DiskError::new(DiskErrorKind::Corrupt, detail));
        }
        Ok(Self {
            min_ttl: min_ttl_seconds,
            leases,
            owner: BTreeMap::new(),
            attached: BTreeSet::new(),
            schedule: None,
            promotion: None,
            round: 0,
        })
    }

    // Before a grant is proposed.

    /// Returns the TTL to propose for the TTL that a client requests. The minimum depends on this
    /// member's configuration, so it is applied before the proposal and not with the entry.
    pub fn admit(&self, ttl: i64) -> Result<i64, ApiError> {
        if ttl > LEASE_TTL_SECONDS_MAX {
            return Err(ApiError::LeaseTtlTooLarge);
        }
        Ok(ttl.max(self.min_ttl))
    }

    /// Returns a random id for a client that did not choose one: positive and currently unused.
    pub fn fresh_id(&self, entropy: &mut Entropy) -> LeaseId {
        loop {
            let positive = i64::try_from(entropy.next_u64() >> 1).expect("63 bits fit");
            let id = LeaseId::new(positive);
            if !id.is_none() && !self.exists(id) {
                return id;
            }
        }
    }

    // Replicated state: equal commands give equal state on every member. `now` affects only
    // deadlines.

    /// Applies a grant and returns the granted TTL.
    pub fn grant<B: Backend>(
        &mut self,
        view: &mut View<B>,
        grant: Grant,
        now: Instant,
    ) -> Result<i64, ApiError> {
        let Grant {
            id,
            ttl,
            grant_index,
        } = grant;
        if id.is_none() {
            return Err(ApiError::LeaseNotFound);
        }
        if ttl > LEASE_TTL_SECONDS_MAX {
            return Err(ApiError::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(ApiError::LeaseExist);
        }
        // The proposer may have skipped the minimum. A lease lasts at least one second.
        let ttl = ttl.max(1);
        let timing = match &mut self.schedule {
            Some(schedule) => schedule.add(id, ttl, false, (now, now.after(ttl_duration(ttl)))),
            None => LeaseTimers::NONE,
        };
        let lease = Lease {
            ttl,
            remaining_ms: 0,
            grant_index,
            timing,
        };
        view.put(Bucket::Lease, record_key(id), encode(&lease));
        self.leases.insert(id, lease);
        Ok(ttl)
    }

    /// Applies a revoke from a client, regardless of the incarnation. Returns the attached keys in
    /// byte order, which the caller deletes in one revision and in the same batch.
    pub fn revoke<B: Backend>(
        &mut self,
        view: &mut View<B>,
        id: LeaseId,
    ) -> Result<Vec<Bytes>, ApiError> {
        let keys = self.forget(id)?;
        if !(keys.is_empty() && mutant!("keyless-lease-returns-with-a-restart")) {
            Self::delete_record(view, id);
        }
        Ok(keys)
    }

    /// Deletes the record of a lease. The caller must `forget` the lease within the same entry.
    pub(crate) fn delete_record<B: Backend>(view: &mut View<B>, id: LeaseId) {
        view.delete(Bucket::Lease, record_key(id));
    }

    /// Removes a lease from memory. Returns the attached keys in byte order.
    pub(crate) fn forget(&mut self, id: LeaseId) -> Result<Vec<Bytes>, ApiError> {
        let lease = self.leases.remove(&id).ok_or(ApiError::LeaseNotFound)?;
        if let Some(schedule) = self.schedule.as_mut().filter(|_| lease.has_timers()) {
            schedule.remove(id, lease.timing);
        }
        let keys: Vec<Bytes> = self.keys(id).cloned().collect();
        for key in &keys {
            let owner = self.owner.remove(key);
            assert_eq!(owner, Some(id), "a lease held a key of another lease");
            self.attached.remove(&(id, key.clone()));
        }
        Ok(keys)
    }

    /// Applies a revoke that the leader proposed because the lease expired. Returns `LeaseNotFound`
    /// if the id was granted again since.
    pub fn revoke_expired<B: Backend>(
        &mut self,
        view: &mut View<B>,
        lease: Incarnation,
    ) -> Result<Vec<Bytes>, ApiError> {
        match self.incarnation(lease.id) {
            Some(live_lease) if live_lease == lease => self.revoke(view, lease.id),
            Some(_) | None => Err(ApiError::LeaseNotFound),
        }
    }

    /// Applies a checkpoint of the remaining time. Zero, or the TTL and more, means the full TTL.
    /// Skips a lease that has ended, even if its id was granted again.
    pub fn checkpoint<B: Backend>(
        &mut self,
        view: &mut View<B>,
        Incarnation { id, grant_index }: Incarnation,
        remaining_ms: u64,
    ) {
        let live_lease = self.leases.get_mut(&id);
        let Some(lease) = live_lease.filter(|lease| lease.grant_index == grant_index) else {
            return;
        };
        let full_ms = ttl_duration(lease.ttl).as_millis();
        let remaining_ms = match u128::from(remaining_ms) < full_ms {
            true => remaining_ms,
            false => 0,
        };
        if lease.remaining_ms == remaining_ms || mutant!("checkpoint-lost") {
            return;
        }
        lease.remaining_ms = remaining_ms;
        view.put(Bucket::Lease, record_key(id), encode(lease));
    }

    /// Attaches a key to a lease and detaches it from its previous one. `LeaseId::NONE` only
    /// detaches it. The key should share the store's own bytes, because a slice of a larger buffer
    /// would keep the whole buffer in memory.
    pub fn attach(&mut self, id: LeaseId, key: Bytes) -> Result<(), ApiError> {
        if id.is_none() {
            self.detach(&key);
            return Ok(());
        }
        if !self.exists(id) {
            return Err(ApiError::LeaseNotFound);
        }
        match self.owner.entry(key) {
            Entry::Occupied(owner) if *owner.get() == id => {}
            Entry::Occupied(mut owner) => {
                let (key, previous) = (owner.key().clone(), owner.insert(id));
                let was_attached = self.attached.remove(&(previous, key.clone()));
                assert!(was_attached, "a key had a lease that did not hold it");
                self.attached.insert((id, key));
            }
            Entry::Vacant(owner) => {
                self.attached.insert((id, owner.key().clone()));
                owner.insert(id);
            }
        }
        Ok(())
    }

    /// Detaches a key from its lease, if it has one.
    pub fn detach(&mut self, key: &[u8]) {
        if let Some((key, id)) = self.owner.remove_entry(key) {
            let was_attached = self.attached.remove(&(id, key));
            assert!(was_attached, "a key had a lease that did not hold it");
        }
    }

    // Queries of the replicated state.

    /// Returns the lease of a key, or `LeaseId::NONE`.
    pub fn lease_of(&self, key: &[u8]) -> LeaseId {
        self.owner.get(key).copied().unwrap_or(LeaseId::NONE)
    }

    /// Returns true if the lease exists.
    pub fn exists(&self, id: LeaseId) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns the keys of a lease in byte order.
    pub fn keys(&self, id: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.keys_from(id, Bytes::new())
    }

    /// Returns the keys of a lease from `from` on, in byte order.
    pub(crate) fn keys_from(&self, id: LeaseId, from: Bytes) -> impl Iterator<Item = &Bytes> {
        self.attached
            .range((id, from)..)
            .take_while(move |(owner, _)| *owner == id)
            .map(|(_, key)| key)
    }

    /// Returns the current incarnation of a lease id.
    pub fn incarnation(&self, id: LeaseId) -> Option<Incarnation> {
        let grant_index = self.leases.get(&id)?.grant_index;
        Some(Incarnation { id, grant_index })
    }

    /// Returns the granted TTL of a lease in seconds.
    pub fn granted_ttl(&self, id: LeaseId) -> Option<i64> {
        self.leases.get(&id).map(|lease| lease.ttl)
    }

    /// Returns the remaining milliseconds at the last checkpoint. Zero if a new leader would start
    /// the lease with its full TTL.
    pub fn checkpointed_ms(&self, id: LeaseId) -> Option<u64> {
        self.leases.get(&id).map(|lease| lease.remaining_ms)
    }

    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns true if no lease exists.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns the number of keys with a lease.
    pub fn keys_len(&self) -> usize {
        self.owner.len()
    }

    // Volatile state of the leader, driven by `now`.

    /// Starts the expiry of leases after this member was elected. Must be called after the first
    /// entry of its own term is applied, so that the state includes every revoke and checkpoint of
    /// earlier leaders. `extend` is one election timeout, the longest time for which the previous
    /// leader may have continued to renew leases.
    pub fn promote(&mut self, now: Instant, extend: Duration, checkpoints: Checkpoints) {
        self.begin_promotion(now, extend, checkpoints);
        self.continue_promotion(now, usize::MAX);
    }

    /// Stops expiry when this member no longer leads. Must be called before an entry of a later
    /// term is applied.
    pub fn demote(&mut self) {
        self.promotion = None;
        if self.schedule.take().is_none() {
            return;
        }
        for lease in self.leases.values_mut() {
            lease.timing = LeaseTimers::NONE;
        }
    }

    /// Returns true if this member leads and expires leases.
    pub fn leads(&self) -> bool {
        self.schedule.is_some()
    }

    /// Renews a lease for a keep-alive request.
    pub fn renew(&mut self, id: LeaseId, now: Instant) -> Result<Renewal, ApiError> {
        self.promote_early(id, now);
        let schedule = self.schedule.as_mut().ok_or(ApiError::NotLeader)?;
        let lease = self.leases.get_mut(&id).ok_or(ApiError::LeaseNotFound)?;
        if lease.timing.deadline <= now {
            return Ok(Renewal::Expired);
        }
        // The time restarts even if a reset must follow, because the request arrived before the
        // deadline.
        lease.timing = schedule.renew(id, lease.ttl, lease.timing, now);
        let checkpointed = lease.remaining_ms != 0 || schedule.pending_checkpoint(id).is_some();
        if checkpointed {
            // If commits are slow, a further checkpoint would precede the end of each reset.
            schedule.cancel_checkpoint(id, &mut lease.timing);
            let grant_index = lease.grant_index;
            return Ok(Renewal::ResetFirst(Reset {
                lease: Incarnation { id, grant_index },
                round: self.round,
            }));
        }
        Ok(Renewal::Renewed { ttl: lease.ttl })
    }

    /// Completes a renewal after its reset was applied, which settles every checkpoint offered
    /// before. Returns another reset if a checkpoint was offered after a concurrent renewal.
    pub fn finish_reset(&mut self, reset: Reset, now: Instant) -> Result<Renewal, ApiError> {
        let schedule = self.schedule.as_mut().ok_or(ApiError::NotLeader)?;
        schedule.resolve_checkpoints(reset.lease.id, reset.round);
        self.renew(reset.lease.id, now)
    }

    /// Returns the remaining and the granted time of a lease.
    pub fn time_to_live(&self, id: LeaseId, now: Instant) -> Result<TimeToLive, ApiError> {
        let lease = self.leases.get(&id).ok_or(ApiError::LeaseNotFound)?;
        let schedule = self.schedule.as_ref().ok_or(ApiError::LeaderChanged)?;
        // A renewal must not shorten the time that was reported.
        let renewed = schedule.renewed_deadline(lease.ttl, now);
        let deadline = self.deadline_of(lease, now).min(renewed);
        // The next leader continues from a checkpoint, even after a renewal whose reset is not
        // applied yet.
        let stored = (lease.remaining_ms != 0).then(|| Duration::from_millis(lease.remaining_ms));
        let checkpoints = stored.into_iter().chain(schedule.pending_checkpoint(id));
        let left = checkpoints
            .fold(deadline.since(now), Duration::min)
            .as_secs();
        Ok(TimeToLive {
            remaining: i64::try_from(left).unwrap_or(i64::MAX),
            granted: lease.ttl,
        })
    }

    /// Returns all leases in the order of their deadlines. On a member that does not lead, in the
    /// order of their ids.
    pub fn list(&self) -> Vec<LeaseId> {
        let mut order: Vec<(Instant, LeaseId)> = self
            .leases
            .iter()
            .map(|(id, lease)| (self.deadline_of(lease, Instant::ZERO), *id))
            .collect();
        order.sort_unstable();
        order.into_iter().map(|(_, id)| id).collect()
    }

    /// Postpones the deadlines of these leases to at least `until`, because clients have renewed
    /// them and this member could not process the renewals yet. Leases that are being revoked are
    /// skipped.
    pub fn postpone(&mut self, now: Instant, until: Instant, leases: &BTreeSet<LeaseId>) {
        for id in leases {
            self.postpone_expiry(*id, (now, until));
        }
    }

    /// Extends the leases that expire before `before` by a period in which this member could not
    /// receive renewals. No lease gains more than a renewal at `now` would give it, because it may
    /// have been granted or renewed late in that period.
    pub fn lengthen(&mut self, now: Instant, before: Instant, by: Duration) {
        let schedule = self.schedule.as_ref();
        let due = schedule.map_or_else(Vec::new, |schedule| schedule.due_before(before));
        for (deadline, id) in due {
            let ttl = self.granted_ttl(id).expect("scheduled leases exist");
            let until = deadline.after(by).min(now.after(ttl_duration(ttl)));
            self.postpone_expiry(id, (now, until));
        }
    }

    fn postpone_expiry(&mut self, id: LeaseId, at: (Instant, Instant)) {
        self.promote_early(id, at.0);
        if let Some(schedule) = &mut self.schedule
            && let Some(lease) = self.leases.get_mut(&id)
        {
            lease.timing = schedule.postpone(id, lease.ttl, lease.timing, at);
        }
    }

    /// Returns the time at which `take_expired` returns the next lease.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.schedule.as_ref()?.next_expiry()
    }

    /// Returns up to `max` expired leases in the order of their deadlines, for the caller to
    /// propose their revoke. Returns a lease again if its revoke is not applied within
    /// `REVOKE_RETRY`.
    pub fn take_expired(&mut self, now: Instant, max: usize) -> Vec<Incarnation> {
        let leases = &self.leases;
        let lease = |id| leases.get(&id).expect("scheduled leases exist");
        let Some(schedule) = &mut self.schedule else {
            return Vec::new();
        };
        let taken = schedule.take_expired(now, max, |id| lease(id).timing);
        let name = |id| Incarnation {
            id,
            grant_index: lease(id).grant_index,
        };
        taken.into_iter().map(name).collect()
    }

    /// Returns the number of expired leases whose revoke is pending.
    pub fn revoking(&self) -> usize {
        self.schedule.as_ref().map_or(0, ExpirySchedule::revoking)
    }

    /// Returns true if the revoke of this lease is pending, so that no renewal can take effect.
    pub(crate) fn is_revoking(&self, id: LeaseId) -> bool {
        self.schedule.as_ref().is_some_and(|it| it.is_revoking(id))
    }

    /// Returns the time at which `due_checkpoints` returns the next lease.
    pub fn next_checkpoint(&self) -> Option<Instant> {
        self.schedule.as_ref()?.next_checkpoint()
    }

    /// Returns up to `max` leases with their remaining milliseconds, for the caller to propose as
    /// one command. The proposals must keep the order of the calls.
    pub fn due_checkpoints(&mut self, now: Instant, max: usize) -> Vec<(Incarnation, u64)> {
        let mut offered = Vec::new();
        let Some(schedule) = &mut self.schedule else {
            return offered;
        };
        self.round += 1;
        while offered.len() < max
            && let Some(id) = schedule.take_due_checkpoint(now)
        {
            let lease = self.leases.get_mut(&id).expect("scheduled leases exist");
            let at = (now, self.round);
            if let Some(left) = schedule.offer_checkpoint(id, lease.ttl, &mut lease.timing, at) {
                let grant_index = lease.grant_index;
                offered.push((Incarnation { id, grant_index }, left));
            }
        }
        offered
    }

    /// Asserts the invariants of the lessor.
    pub fn check(&self) {
        assert_eq!(self.owner.len(), self.attached.len());
        for (key, id) in &self.owner {
            assert!(self.exists(*id), "a key is attached to no lease");
            assert!(self.attached.contains(&(*id, key.clone())));
        }
        for (id, lease) in &self.leases {
            assert!(!id.is_none(), "a lease has no id");
            assert!((1..=LEASE_TTL_SECONDS_MAX).contains(&lease.ttl));
            assert!(u128::from(lease.remaining_ms) < ttl_duration(lease.ttl).as_millis());
            if self.schedule.is_none() {
                assert_eq!(
                    lease.timing,
                    LeaseTimers::NONE,
                    "a follower has lease timers"
                );
            }
        }
        if let Some(schedule) = &self.schedule {
            let started = self.leases.iter();
            let started =
                started.filter(|(_, lease)| lease.has_timers() || self.promotion.is_none());
            schedule.check(started.map(|(id, lease)| (id, lease.timing)));
        }
    }
}

fn record_key(id: LeaseId) -> Bytes {
    Bytes::copy_from_slice(&id.get().to_be_bytes())
}

fn encode(lease: &Lease) -> Bytes {
    let mut record = [0; RECORD_BYTES];
    record[..8].copy_from_slice(&lease.ttl.to_be_bytes());
    record[8..16].copy_from_slice(&lease.remaining_ms.to_be_bytes());
    record[16..].copy_from_slice(&lease.grant_index.get().to_be_bytes());
    Bytes::copy_from_slice(&record)
}

/// Encodes a lease record in etcd's format, in seconds. An invalid record gives an empty result.
pub fn to_etcd(key: &[u8], value: &[u8]) -> Vec<u8> {
    let lease = decode(key, value).map(|(id, lease)| EtcdLease {
        id: id.get(),
        ttl: lease.ttl,
        remaining_ttl: lease.remaining_ms.div_ceil(1000).cast_signed(),
    });
    lease.unwrap_or_default().encode_to_vec()
}

/// Converts a lease record from etcd's format. Returns its id and record, or `None` if it is
/// invalid.
pub fn from_etcd(key: &[u8], value: &[u8]) -> Option<(i64, Bytes)> {
    let stored = EtcdLease::decode(value).ok()?;
    let ttl = stored.ttl.clamp(1, LEASE_TTL_SECONDS_MAX);
    let remaining = stored.remaining_ttl;
    let lease = Lease {
        ttl,
        remaining_ms: match (1..ttl).contains(&remaining) {
            true => remaining.unsigned_abs() * 1000,
            false => 0,
        },
        grant_index: LogIndex::ZERO,
        timing: LeaseTimers::NONE,
    };
    let record = encode(&lease);
    let (id, _) = decode(key, &record)?;
    Some((id.get(), record))
}

/// Returns the lease id of a record key.
pub fn id_of(key: &[u8]) -> Option<i64> {
    key.try_into().ok().map(i64::from_be_bytes)
}

fn decode(key: &[u8], value: &[u8]) -> Option<(LeaseId, Lease)> {
    let id = LeaseId::new(i64::from_be_bytes(key.try_into().ok()?));
    let record: [u8; RECORD_BYTES] = value.try_into().ok()?;
    let ttl = i64::from_be_bytes(record[..8].try_into().ok()?);
    let remaining_ms = u64::from_be_bytes(record[8..16].try_into().ok()?);
    let grant_index = u64::from_be_bytes(record[16..].try_into().ok()?);
    let valid = !id.is_none()
        && (1..=LEASE_TTL_SECONDS_MAX).contains(&ttl)
        && u128::from(remaining_ms) < ttl_duration(ttl).as_millis();
    let lease = Lease {
        ttl,
        remaining_ms,
        grant_index: LogIndex::new(grant_index),
        timing: LeaseTimers::NONE,
    };
    valid.then_some((id, lease))
}
