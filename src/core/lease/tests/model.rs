//! Goal: for any history of grants, keep-alives, attachments, checkpoints, lost proposals, changes
//! of leader, stale leaders and restarts, no lease ends before the time that a client was promised,
//! each ends exactly at its deadline on the leader's clock, and all members agree.
//!
//! Method: three members apply the same log. A simple model keeps every deadline in a map and
//! computes all expired leases after each step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;

use super::*;
use crate::backend::Backend;

const MEMBERS: usize = 3;
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Debug)]
enum LeaseStep {
    Grant { id: i64, ttl: i64 },
    Revoke { id: i64 },
    Put { key: usize, id: i64 },
    Renew { id: i64 },
    RenewAtDeposed { id: i64 },
    Advance { ms: u64 },
    Commit { count: usize },
    Lose { position: usize },
    ChangeLeader { to: usize, survive: usize },
    Follow { member: usize },
    Flush { member: usize },
    Restart { member: usize },
}

#[derive(Clone, Debug)]
enum LeaseCommand {
    Grant { id: LeaseId, ttl: i64 },
    Revoke { id: LeaseId },
    Expire { lease: Incarnation },
    Put { key: usize, id: LeaseId },
    Checkpoint { leases: Vec<(Incarnation, u64)> },
    Reset { reset: Reset },
}

struct ModelMember {
    backend: Memory,
    view: View<Memory>,
    lessor: Lessor,
    keys: BTreeMap<usize, LeaseId>,
    applied: usize,
    flushed: (usize, BTreeMap<usize, LeaseId>),
    /// Offset of this member's clock in milliseconds. All clocks run at the same rate.
    offset: u64,
}

#[derive(Clone, Copy)]
struct ModelLease {
    ttl: i64,
    /// Index of the log entry that granted it.
    grant_index: usize,
    checkpoint: u64,
    /// Least time that this leader has offered as a checkpoint since the last confirmed renewal.
    least_offer: u64,
    deadline: u64,
    /// Time before which no leader may end the lease, on the clock of the test.
    promised: u64,
}

struct LeaseModel {
    now: u64,
    members: Vec<ModelMember>,
    leader: usize,
    /// Time of the leader's promotion.
    promoted: u64,
    deposed: Option<usize>,
    log: Vec<LeaseCommand>,
    /// Proposed commands that are not committed.
    in_flight: VecDeque<LeaseCommand>,
    naive: BTreeMap<LeaseId, ModelLease>,
    naive_keys: BTreeMap<usize, LeaseId>,
    /// Time at which each revoke was last proposed.
    offered: BTreeMap<LeaseId, u64>,
    /// Leases that ended by expiry.
    expired: BTreeSet<Incarnation>,
}

impl ModelMember {
    fn new(offset: u64) -> Self {
        let backend = Memory::default();
        let view = View::new(backend.clone()).unwrap();
        Self {
            lessor: Lessor::load(&view, 1).unwrap(),
            backend,
            view,
            keys: BTreeMap::new(),
            applied: 0,
            flushed: (0, BTreeMap::new()),
            offset,
        }
    }

    fn clock(&self, now: u64) -> Instant {
        at(now + self.offset)
    }

    fn apply(&mut self, command: &LeaseCommand, now: u64) {
        let clock = self.clock(now);
        match command {
            LeaseCommand::Grant { id, ttl } => {
                let grant_index = LogIndex::new(self.applied as u64);
                let (id, ttl) = (*id, *ttl);
                let grant = Grant {
                    id,
                    ttl,
                    grant_index,
                };
                let _ = self.lessor.grant(&mut self.view, grant, clock);
            }
            LeaseCommand::Revoke { id } => {
                let revoked = self.lessor.revoke(&mut self.view, *id);
                self.revoked(*id, revoked);
            }
            LeaseCommand::Expire { lease } => {
                let revoked = self.lessor.revoke_expired(&mut self.view, *lease);
                self.revoked(lease.id, revoked);
            }
            LeaseCommand::Put { key, id } => {
                if self.lessor.attach(*id, super::key(KEYS[*key])).is_ok() {
                    self.keys.insert(*key, *id);
                }
            }
            LeaseCommand::Checkpoint { leases } => {
                for (lease, left) in leases {
                    self.lessor.checkpoint(&mut self.view, *lease, *left);
                }
            }
            LeaseCommand::Reset { reset } => {
                self.lessor.checkpoint(&mut self.view, reset.lease(), 0);
            }
        }
        self.applied += 1;
    }

    fn revoked(&mut self, id: LeaseId, revoked: Result<Vec<Bytes>, ApiError>) {
        let Ok(keys) = revoked else {
            return;
        };
        let attached_keys: Vec<Bytes> = self
            .keys
            .iter()
            .filter(|(_, owner)| **owner == id)
            .map(|(key, _)| super::key(KEYS[*key]))
            .collect();
        assert_eq!(keys, attached_keys);
        self.keys.retain(|_, owner| *owner != id);
    }

    fn flush(&mut self) {
        if let Some(batch) = self.view.cut() {
            self.backend.commit(&batch).unwrap();
            self.view.committed().unwrap();
        }
        self.flushed = (self.applied, self.keys.clone());
    }

    fn restart(&mut self) {
        self.view = View::new(self.backend.clone()).unwrap();
        self.lessor = Lessor::load(&self.view, 1).unwrap();
        (self.applied, self.keys) = self.flushed.clone();
        for (key, id) in &self.keys {
            self.lessor.attach(*id, super::key(KEYS[*key])).unwrap();
        }
    }
}

impl LeaseModel {
    fn new() -> Self {
        let mut world = Self {
            now: 0,
            members: (0..MEMBERS)
                .map(|member| ModelMember::new(member as u64 * 777))
                .collect(),
            leader: 0,
            promoted: 0,
            deposed: None,
            log: Vec::new(),
            in_flight: VecDeque::new(),
            naive: BTreeMap::new(),
            naive_keys: BTreeMap::new(),
            offered: BTreeMap::new(),
            expired: BTreeSet::new(),
        };
        world.change_leader(0, 0);
        world
    }

    fn step(&mut self, step: &LeaseStep) {
        match *step {
            LeaseStep::Grant { id, ttl } => self.propose(LeaseCommand::Grant {
                id: super::id(id),
                ttl,
            }),
            LeaseStep::Revoke { id } => self.propose(LeaseCommand::Revoke { id: super::id(id) }),
            LeaseStep::Put { key, id } => self.propose(LeaseCommand::Put {
                key,
                id: super::id(id),
            }),
            LeaseStep::Renew { id } => self.renew(super::id(id)),
            LeaseStep::RenewAtDeposed { id } => self.renew_at_deposed(super::id(id)),
            LeaseStep::Advance { ms } => self.advance(ms),
            LeaseStep::Commit { count } => (0..count).for_each(|_| self.commit_one()),
            LeaseStep::Lose { position } => drop(self.in_flight.remove(position)),
            LeaseStep::ChangeLeader { to, survive } => self.change_leader(to, survive),
            LeaseStep::Follow { member } => self.follow(member),
            LeaseStep::Flush { member } => self.members[member].flush(),
            LeaseStep::Restart { member } if member != self.leader => {
                self.members[member].restart();
                self.deposed = self.deposed.filter(|deposed| *deposed != member);
            }
            LeaseStep::Restart { .. } => {}
        }
        self.check();
    }

    fn propose(&mut self, command: LeaseCommand) {
        self.in_flight.push_back(command);
    }

    fn clock(&self) -> Instant {
        self.members[self.leader].clock(self.now)
    }

    fn on_reply(&mut self, id: LeaseId, outcome: Result<Renewal, ApiError>) {
        let floor = self.promoted + EXTEND.as_millis() as u64;
        let Ok(outcome) = outcome else {
            assert!(!self.naive.contains_key(&id));
            return;
        };
        let naive = self.naive.get_mut(&id).expect("the lease exists");
        let runs = naive.deadline > self.now;
        if runs {
            naive.deadline = self.now.max(floor) + naive.ttl as u64 * 1000;
        }
        match outcome {
            Renewal::Renewed { ttl } => {
                assert!(runs, "a lease was renewed after its deadline");
                assert_eq!(ttl, naive.ttl);
                naive.promised = naive.promised.max(self.now + ttl as u64 * 1000);
                naive.least_offer = u64::MAX;
            }
            Renewal::ResetFirst(reset) => {
                assert!(runs);
                self.propose(LeaseCommand::Reset { reset });
            }
            Renewal::Expired => assert!(!runs, "a live lease was reported as expired"),
        }
    }

    fn renew(&mut self, id: LeaseId) {
        let clock = self.clock();
        let outcome = self.members[self.leader].lessor.renew(id, clock);
        self.on_reply(id, outcome);
    }

    /// Renews a lease at a deposed leader that has not received the new term. The response promises
    /// time only for the grant that this member has stored. That lease may have been revoked since
    /// and its id granted again with another TTL, which the response does not cover.
    fn renew_at_deposed(&mut self, id: LeaseId) {
        let since = self.now - self.promoted;
        let Some(deposed) = self.deposed.filter(|_| since <= EXTEND.as_millis() as u64) else {
            return;
        };
        let now = self.now;
        let clock = self.members[deposed].clock(now);
        let lessor = &mut self.members[deposed].lessor;
        let renewed = lessor.incarnation(id);
        let (Ok(Renewal::Renewed { ttl }), Some(renewed)) = (lessor.renew(id, clock), renewed)
        else {
            return;
        };
        assert!(
            !self.expired.contains(&renewed),
            "an expired lease was renewed"
        );
        if let Some(naive) = self.live_lease(renewed) {
            assert_eq!(ttl, naive.ttl);
            naive.promised = naive.promised.max(now + ttl as u64 * 1000);
        }
    }

    /// Advances the time and fires the leader's due timers.
    fn advance(&mut self, ms: u64) {
        self.now += ms;
        let clock = self.clock();
        let leases = self.members[self.leader].lessor.due_checkpoints(clock, 3);
        assert!(self.leader != 0 || leases.is_empty(), "it records none");
        for (lease, left) in &leases {
            let naive = self.naive.get_mut(&lease.id).unwrap();
            naive.least_offer = naive.least_offer.min(*left);
            assert_eq!(*left, naive.deadline - self.now);
            assert!(*left < naive.ttl as u64 * 1000);
        }
        if !leases.is_empty() {
            self.propose(LeaseCommand::Checkpoint { leases });
        }
        self.expire();
    }

    fn expire(&mut self) {
        let (now, clock) = (self.now, self.clock());
        let taken = self.members[self.leader]
            .lessor
            .take_expired(clock, usize::MAX);
        let taken_set: BTreeSet<LeaseId> = taken.iter().map(|lease| lease.id).collect();
        let retry = REVOKE_RETRY.as_millis() as u64;
        let expected: BTreeSet<LeaseId> = self
            .naive
            .iter()
            .filter(|(_, naive)| naive.deadline <= now)
            .filter(|(id, _)| self.offered.get(id).is_none_or(|at| at + retry <= now))
            .map(|(id, _)| *id)
            .collect();
        assert_eq!(taken_set, expected);
        for lease in taken {
            let naive = &self.naive[&lease.id];
            assert!(
                naive.promised <= now,
                "a lease expired before its acknowledged TTL"
            );
            assert_eq!(naive.grant_index as u64, lease.grant_index.get());
            self.offered.insert(lease.id, now);
            self.propose(LeaseCommand::Expire { lease });
        }
    }

    fn commit_one(&mut self) {
        let Some(command) = self.in_flight.pop_front() else {
            return;
        };
        self.record(&command);
        self.log.push(command.clone());
        self.follow(self.leader);
        if let LeaseCommand::Reset { reset } = command {
            let clock = self.clock();
            let outcome = self.members[self.leader].lessor.finish_reset(reset, clock);
            self.on_reply(reset.lease().id, outcome);
        }
    }

    /// Applies a committed command to the model.
    fn record(&mut self, command: &LeaseCommand) {
        match command {
            LeaseCommand::Grant { id, ttl } => {
                let deadline = self.now + *ttl as u64 * 1000;
                let naive = ModelLease {
                    ttl: *ttl,
                    grant_index: self.log.len(),
                    checkpoint: 0,
                    least_offer: u64::MAX,
                    deadline,
                    promised: deadline,
                };
                self.naive.entry(*id).or_insert(naive);
            }
            LeaseCommand::Revoke { id } => self.end(*id),
            LeaseCommand::Expire { lease } => {
                if let Some(naive) = self.live_lease(*lease) {
                    assert!(naive.promised <= self.now, "a lease ended early");
                    self.expired.insert(*lease);
                    self.end(lease.id);
                }
            }
            LeaseCommand::Put { key, id } => {
                if self.naive.contains_key(id) {
                    self.naive_keys.insert(*key, *id);
                }
            }
            LeaseCommand::Checkpoint { leases } => {
                for (lease, left) in leases {
                    if let Some(naive) = self.live_lease(*lease) {
                        naive.checkpoint = *left;
                    }
                }
            }
            LeaseCommand::Reset { reset } => {
                if let Some(naive) = self.live_lease(reset.lease()) {
                    naive.checkpoint = 0;
                }
            }
        }
    }

    fn live_lease(&mut self, lease: Incarnation) -> Option<&mut ModelLease> {
        let naive = self.naive.get_mut(&lease.id)?;
        (naive.grant_index as u64 == lease.grant_index.get()).then_some(naive)
    }

    fn end(&mut self, id: LeaseId) {
        self.naive.remove(&id);
        self.offered.remove(&id);
        self.naive_keys.retain(|_, owner| *owner != id);
    }

    /// Changes the leader. A prefix of the proposed commands is committed and the rest is lost.
    fn change_leader(&mut self, to: usize, survive: usize) {
        let survivors: Vec<LeaseCommand> = self.in_flight.drain(..).take(survive).collect();
        for command in survivors {
            self.record(&command);
            self.log.push(command);
        }
        if let Some(deposed) = self.deposed.take() {
            self.members[deposed].lessor.demote();
        }
        if to != self.leader {
            self.deposed = Some(self.leader);
        } else {
            self.members[to].lessor.demote();
        }
        self.leader = to;
        self.follow(to);
        self.promoted = self.now;
        self.offered.clear();
        let extend = EXTEND.as_millis() as u64;
        for naive in self.naive.values_mut() {
            let rest = match naive.checkpoint {
                0 => naive.ttl as u64 * 1000,
                rest => rest,
            };
            naive.deadline = self.now + rest + extend;
            naive.least_offer = u64::MAX;
        }
        let clock = self.clock();
        // Members with different checkpoint settings must still agree.
        let checkpoints = match to {
            0 => Checkpoints::Off,
            _ => Checkpoints::Recorded,
        };
        self.members[to].lessor.promote(clock, EXTEND, checkpoints);
    }

    /// Applies the log on a member. A deposed leader steps down when it receives entries of a later
    /// term.
    fn follow(&mut self, member: usize) {
        if self.deposed == Some(member) {
            self.members[member].lessor.demote();
            self.deposed = None;
        }
        let member = &mut self.members[member];
        for command in &self.log[member.applied..] {
            member.apply(command, self.now);
        }
    }

    fn check(&mut self) {
        for member in &self.members {
            member.lessor.check();
            if member.applied < self.log.len() {
                continue;
            }
            assert_eq!(member.lessor.len(), self.naive.len());
            assert_eq!(member.keys, self.naive_keys);
            assert_eq!(member.lessor.keys_len(), self.naive_keys.len());
            for (id, naive) in &self.naive {
                assert_eq!(member.lessor.granted_ttl(*id), Some(naive.ttl));
                assert_eq!(member.lessor.checkpointed_ms(*id), Some(naive.checkpoint));
            }
        }
        let (lessor, clock) = (&self.members[self.leader].lessor, self.clock());
        for (id, naive) in &mut self.naive {
            assert!(
                naive.promised <= naive.deadline,
                "a deadline is before the acknowledged TTL"
            );
            let left = lessor.time_to_live(*id, clock).unwrap().remaining as u64;
            let most = match (naive.deadline.saturating_sub(self.now), naive.checkpoint) {
                (rest, 0) => rest,
                (rest, checkpoint) => rest.min(checkpoint),
            };
            assert!((most.min(naive.least_offer) / 1000..=most / 1000).contains(&left));
            if left > 0 {
                naive.promised = naive.promised.max(self.now + left * 1000);
            }
        }
    }

    /// Checks that without faults and renewals every lease ends within its TTL plus the extension.
    fn heal(&mut self) {
        self.in_flight.clear();
        self.change_leader(self.leader, 0);
        let longest = self.naive.values().map(|naive| naive.ttl as u64).max();
        for _ in 0..longest.unwrap_or(0) + 2 {
            self.advance(1000);
            (0..self.in_flight.len()).for_each(|_| self.commit_one());
            self.check();
        }
        assert!(self.naive.is_empty());
        for member in 0..MEMBERS {
            self.follow(member);
            self.members[member].flush();
            self.members[member].restart();
            assert!(self.members[member].lessor.is_empty());
        }
    }
}

fn steps() -> impl Strategy<Value = LeaseStep> {
    let id = 1..4i64;
    let member = 0..MEMBERS;
    prop_oneof![
        2 => (id.clone(), 1..20i64).prop_map(|(id, ttl)| LeaseStep::Grant { id, ttl }),
        1 => id.clone().prop_map(|id| LeaseStep::Revoke { id }),
        3 => (0..KEYS.len(), id.clone()).prop_map(|(key, id)| LeaseStep::Put { key, id }),
        6 => id.clone().prop_map(|id| LeaseStep::Renew { id }),
        2 => id.prop_map(|id| LeaseStep::RenewAtDeposed { id }),
        8 => (0..4000u64).prop_map(|ms| LeaseStep::Advance { ms }),
        8 => (1..4usize).prop_map(|count| LeaseStep::Commit { count }),
        1 => (0..3usize).prop_map(|position| LeaseStep::Lose { position }),
        1 => (member.clone(), 0..4usize)
            .prop_map(|(to, survive)| LeaseStep::ChangeLeader { to, survive }),
        1 => member.clone().prop_map(|member| LeaseStep::Follow { member }),
        1 => member.clone().prop_map(|member| LeaseStep::Flush { member }),
        1 => member.prop_map(|member| LeaseStep::Restart { member }),
    ]
}

/// A deposed leader that has not received the revoke of a lease renews it. The response must not
/// count for a new lease with the same id, which may have a shorter TTL.
#[test]
fn a_stale_renewal_applies_only_to_its_grant() {
    let mut world = LeaseModel::new();
    let steps = [
        LeaseStep::Grant { id: 2, ttl: 19 },
        LeaseStep::Commit { count: 1 },
        LeaseStep::ChangeLeader { to: 1, survive: 0 },
        LeaseStep::Revoke { id: 2 },
        LeaseStep::Grant { id: 2, ttl: 3 },
        LeaseStep::Commit { count: 2 },
        LeaseStep::RenewAtDeposed { id: 2 },
    ];
    for step in &steps {
        world.step(step);
    }
    world.heal();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn no_lease_ends_before_its_reported_ttl(steps in prop::collection::vec(steps(), 1..150)) {
        let mut world = LeaseModel::new();
        for step in &steps {
            world.step(step);
        }
        world.heal();
    }
}
