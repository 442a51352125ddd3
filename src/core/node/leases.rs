//! The actor of the lease clock. The leader proposes to revoke expired leases, and records the
//! remaining time of the others.
//!
//! Inputs: `LeasesInput`. Timers: the next expiry, the next checkpoint, the check of a pause, the
//! next slice of a promotion.
//! Invariants:
//! - Only the leader proposes, and only in its own term, so that the clock of a deposed leader
//!   revokes no lease.
//! - No lease expires while a renewal that arrived in time is waiting at this member. No lease
//!   expires while the log write is stalled, the log is behind the commit index, or entries wait
//!   long for a paused applier either, because renewals cannot be confirmed in time then. This
//!   period does not count. The same applies while the replies of a quorum wait on slow links.
//! - Further writes can keep entries waiting forever, so that alone delays an expiry by at most the
//!   timeout of a call. Only renewals that wait on their stream behind others need this delay.

use std::{collections::BTreeSet, time::Duration};

use fated_proto::fated::command::{LeaseCheckpoint, LeaseRemaining, LeaseRevoke, command::Body};

use super::{
    NodeConfig,
    mail::{ConsensusInput, LeasesInput, Mail, encode_request},
    writers::WriterTracking,
};
use crate::{
    apply::StateMachine,
    backend::Backend,
    bound,
    kernel::{Context, Identity, Instant, LeaseId, MemberId, RequestId, Term},
    lease::{Checkpoints, Lessor},
    raft::Role,
};

/// Number of leases in a slice of a promotion, which takes one or two milliseconds.
const PROMOTION_LEASES: usize = 4096;
/// Time from the start of one such slice to the next, which lets waiting events in.
const PROMOTION_INTERVAL: Duration = Duration::from_micros(100);

/// The actor of the lease clock.
#[derive(Debug)]
pub struct Leases {
    member: MemberId,
    election: Duration,
    call_timeout: Duration,
    /// Term in which this member is the leader.
    leader_term: Option<Term>,
    /// Number of expired leases that this member has proposed to revoke.
    expired: u64,
    /// Whether the leader records the remaining time of idle leases.
    checkpoints: Checkpoints,
    /// Set while the log write is overdue.
    pause: Option<ExpiryPause>,
    /// Time of the latest extension of leases, after a pause or a late step.
    extended_at: Instant,
    /// Time of the next slice of the promotion.
    pub(super) promote_at: Option<Instant>,
    pub(super) writers: WriterTracking,
}

/// Period that does not count towards the expiry of leases.
#[derive(Clone, Copy, Debug)]
struct ExpiryPause {
    since: Instant,
    /// Time since which held entries have been the only cause of the pause.
    held_only_since: Instant,
    /// Time of the next check of the disk.
    until: Instant,
}

/// Renewals that the leader has received but not confirmed yet.
#[derive(Debug)]
pub struct PendingRenewals {
    /// Time since which the log write has made no progress, the durable log has been behind the
    /// commit index, the replies of a quorum have been delayed, or one entry has been applied in
    /// slices, whichever is earliest.
    pub log_pending_since: Option<Instant>,
    /// Time since which the oldest entry has waited for the paused applier.
    pub held_since: Option<Instant>,
    /// Leases for which a renewal is waiting.
    pub leases: BTreeSet<LeaseId>,
}

impl Leases {
    /// Creates the actor. Leases do not expire until this member is the leader.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            member: config.member,
            election: config.election,
            call_timeout: config.call_time_to_live(),
            leader_term: None,
            expired: 0,
            checkpoints: match config.lease_checkpoints {
                true => Checkpoints::Recorded,
                false => Checkpoints::Off,
            },
            pause: None,
            extended_at: Instant::ZERO,
            promote_at: None,
            writers: WriterTracking::default(),
        }
    }

    /// Returns the number of expired leases that this member has proposed to revoke.
    pub fn expired(&self) -> u64 {
        self.expired
    }

    /// Handles one input.
    pub fn on_input<B: Backend>(
        &mut self,
        input: LeasesInput,
        machine: &mut StateMachine<B>,
        cx: &mut Context<'_, Mail>,
    ) {
        match input {
            LeasesInput::Role(role) => {
                let leader_term = (role.role == Role::Leader).then_some(role.term);
                // This includes a second leadership of this member, because another member may have
                // been leader in between.
                if self.leader_term != leader_term {
                    self.leader_term = leader_term;
                    self.pause = None;
                    machine.lessor_mut().demote();
                }
            }
            // All lease changes of earlier leaders are applied now. Before, revocations and
            // checkpoints could still be pending.
            LeasesInput::Term(term) => {
                if self.leader_term == Some(term) {
                    // Clients could not renew leases during the election, so the leases are
                    // extended by that time.
                    let lessor = machine.lessor_mut();
                    lessor.begin_promotion(cx.now, self.election, self.checkpoints);
                    self.continue_promotion(lessor, cx.now);
                }
            }
            LeasesInput::Installed => {
                assert!(
                    !machine.lessor().leads(),
                    "a leader never installs a snapshot"
                );
            }
        }
    }

    /// Runs a slice of the promotion, unless this member has ceased to lead.
    pub(super) fn continue_promotion(&mut self, lessor: &mut Lessor, now: Instant) {
        let has_more = lessor.continue_promotion(now, bound!("lease promotions", PROMOTION_LEASES));
        self.promote_at = has_more.then(|| now.after(PROMOTION_INTERVAL));
    }

    /// Returns the time of the next expiry or checkpoint, or of the next check during a pause.
    pub fn deadline<B: Backend>(&self, machine: &StateMachine<B>) -> Option<Instant> {
        // A pause must end with its stall even if no lease is due, because leases are extended by
        // its length.
        if let Some(pause) = self.pause {
            return Some(pause.until);
        }
        let lessor = machine.lessor();
        let next = [lessor.next_expiry(), lessor.next_checkpoint()];
        next.into_iter().flatten().min()
    }

    /// Extends the leases that are about to expire if a step is late by half an election timeout,
    /// as after a suspension of the process. Renewals that arrived in time may still be unread.
    pub(super) fn on_step_delay<B: Backend>(
        &mut self,
        delay: Duration,
        machine: &mut StateMachine<B>,
        now: Instant,
    ) {
        if delay < self.election / 2 {
            return;
        }
        if let Some(pause) = &mut self.pause {
            pause.held_only_since = now;
        } else {
            let horizon = now.after(self.election);
            machine.lessor_mut().lengthen(now, horizon, delay);
            self.extended_at = now;
        }
    }

    /// Proposes the revocations and checkpoints that are due.
    pub fn on_deadline<B: Backend>(
        &mut self,
        pending_renewals: &PendingRenewals,
        machine: &mut StateMachine<B>,
        cx: &mut Context<'_, Mail>,
    ) {
        let Some(term) = self.leader_term else { return };
        let horizon = cx.now.after(self.election);
        let lessor = machine.lessor_mut();
        if let Some(pause) = self.pause_if_stalled(pending_renewals, cx.now) {
            let held_for = cx.now.since(pause.held_only_since);
            if !held_for.is_zero() {
                // The applier serves renewals between entries, and must not find them expired.
                lessor.postpone(cx.now, horizon, &pending_renewals.leases);
            }
            if let Some(excess) = held_for.checked_sub(self.call_timeout) {
                self.revoke_expired(term, pause.held_only_since.after(excess), lessor, cx);
            }
            return;
        }
        if let Some(pause) = self.pause.take() {
            lessor.lengthen(cx.now, horizon, cx.now.since(pause.since));
            self.extended_at = cx.now;
        }
        lessor.postpone(cx.now, horizon, &pending_renewals.leases);
        self.revoke_expired(term, cx.now, lessor, cx);
        let due = machine
            .lessor_mut()
            .due_checkpoints(cx.now, bound!(limits::LEASE_REVOKE_BATCH_MAX));
        if !due.is_empty() {
            let leases = due
                .into_iter()
                .map(|(lease, remaining_ms)| LeaseRemaining {
                    id: lease.id.get(),
                    remaining_ms,
                    grant_index: lease.grant_index.get(),
                })
                .collect();
            self.propose(term, Body::LeaseCheckpoint(LeaseCheckpoint { leases }), cx);
        }
    }

    /// Asserts every invariant.
    pub fn check(&self, lessor: &Lessor) {
        let is_leader = self.leader_term.is_some();
        assert!(is_leader || !lessor.leads(), "leases expire on a follower");
        if let Some(pause) = self.pause {
            assert!(is_leader, "the expiry of leases is paused on a follower");
            assert!(pause.since <= pause.until, "a pause ends before it begins");
        }
    }

    /// Starts or extends the period that does not count if renewals may be blocked, and returns it.
    fn pause_if_stalled(&mut self, pending: &PendingRenewals, now: Instant) -> Option<ExpiryPause> {
        let is_overdue = |since: &Instant| now.since(*since) >= self.election / 2;
        let stalled = pending.log_pending_since.filter(is_overdue);
        let held = pending.held_since.filter(is_overdue);
        // Counts from the start of the stall, so that a lease keeps the time that it had then.
        // Its renewal may wait on a stream behind that of another lease.
        let start = stalled.into_iter().chain(held).min()?;
        // A stall that began before the latest extension counts from now. Otherwise that period
        // would count twice, and consecutive slow writes would extend a lease again and again.
        let start = if start < self.extended_at { now } else { start };
        let held_only = self.pause.filter(|_| stalled.is_none());
        self.pause = Some(ExpiryPause {
            since: self.pause.map_or(start, |pause| pause.since),
            held_only_since: held_only.map_or(now, |pause| pause.held_only_since),
            until: now.after(self.election / 8),
        });
        self.pause
    }

    /// Proposes to revoke the leases that had expired at `at`.
    fn revoke_expired(
        &mut self,
        term: Term,
        at: Instant,
        lessor: &mut Lessor,
        cx: &mut Context<'_, Mail>,
    ) {
        let expired = lessor.take_expired(at, bound!(limits::LEASE_REVOKE_BATCH_MAX));
        if expired.is_empty() {
            return;
        }
        self.expired += expired.len() as u64;
        let revoke = LeaseRevoke {
            ids: expired.iter().map(|it| it.id.get()).collect(),
            expired: true,
            grant_indexes: expired.iter().map(|it| it.grant_index.get()).collect(),
        };
        self.propose(term, Body::LeaseRevoke(revoke), cx);
    }

    /// Proposes a change of leases. No call waits for it, so all such proposals use request id 0.
    fn propose(&self, term: Term, body: Body, cx: &mut Context<'_, Mail>) {
        let written_at = self.writers.written_at(cx.wall);
        let identity = &Identity::Anonymous;
        let data = encode_request(RequestId::ZERO, self.member, identity, written_at, body);
        cx.send(Mail::Consensus(ConsensusInput::ProposeAsLeader {
            term,
            data,
        }));
    }
}

#[cfg(test)]
mod tests;
