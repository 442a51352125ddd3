//! Simulates the operator, who changes the cluster membership according to the plan while faults
//! continue, and who starts the machines of added members and stops those of removed ones.
//!
//! Every machine is a slot, nine at most. A joining member gets a free slot with an empty disk, and
//! the ID assigned by the cluster. The operator pursues one chain of goals at a time and repeats
//! the request until the member list shows that the goal is reached.
//!
//! Invariants:
//! - A disk is lost, or a voter removed, only if a majority of healthy voters remains.
//! - The ID of a removed member is never reused by another process.

pub mod machines;
mod rival;
mod validation;

use std::collections::VecDeque;

use fated_core::{
    kernel::{ApiError, CallId, Entropy, EntryId, MemberId, Request, Term},
    membership::Member as ClusterMember,
    node::Node,
    raft::Role,
};
use fated_proto::etcdserverpb as rpc;

use self::{machines::lose_machine, rival::RivalRequest};
use crate::{
    device::store::Store,
    plan::{
        draw,
        faults::CrashPoint,
        membership::{InvalidChange, MemberChange},
    },
    world::{
        cluster::SimCluster,
        env::Environment,
        event::WorldEvent,
        hosts::{
            Hosts,
            member::{SlotState, peer_url},
        },
        operation::is_definite_failure,
    },
};

/// Interval between progress checks.
const POLL_NANOS: u64 = 60_000_000;
/// Time to wait for a response.
const TIMEOUT_NANOS: u64 = 4_000_000_000;
/// Maximum downtime of a leader that was killed, in nanoseconds.
const DOWNTIME_NANOS_MAX: u64 = 1_000_000_000;
/// Number of requests for a goal after which its chain is abandoned.
const ATTEMPTS_MAX: u32 = 60;

/// State of the operator.
#[derive(Debug)]
pub struct Operator {
    chains: VecDeque<VecDeque<Goal>>,
    attempt: Option<OperatorRequest>,
    rival: Option<RivalRequest>,
    attempts: u32,
    poll_scheduled: bool,
    /// Number of requests with unknown outcome, which may still take effect.
    unknown_outcomes: u64,
    url_serial: u64,
    version: u64,
    /// Number of voters in the member list of that version.
    voter_count: usize,
    entropy: Entropy,
    /// Invalid calls that must be rejected, with the member whose URL they reuse.
    invalid: Vec<(CallId, Option<ClusterMember>, InvalidChange)>,
    /// Last call for a goal, whether the membership was certain at that time, and the number of the
    /// attempt.
    last_call: Option<(CallId, Goal, bool, u32)>,
    /// Last change during which the leader was considered for a crash.
    last_disrupted: EntryId,
}

#[derive(Clone, Debug)]
enum Goal {
    Add { slot: usize, learner: bool },
    Promote { slot: usize },
    Remove { id: MemberId },
    UpdateUrl { id: MemberId, url: String },
}

#[derive(Debug)]
struct OperatorRequest {
    call: CallId,
    until: u64,
}

impl Operator {
    /// Creates an operator without pending steps.
    pub fn new(entropy: Entropy) -> Self {
        Self {
            chains: VecDeque::new(),
            attempt: None,
            rival: None,
            attempts: 0,
            poll_scheduled: false,
            unknown_outcomes: 0,
            url_serial: 0,
            version: 0,
            voter_count: 0,
            entropy,
            invalid: Vec::new(),
            last_call: None,
            last_disrupted: EntryId::ZERO,
        }
    }

    /// Returns true if the set of voters may change at any moment, by a pending request or because
    /// a learner requests its own promotion.
    pub fn voters_may_change(&self, hosts: &Hosts) -> bool {
        // Until a quorum has acknowledged a removal, the remaining members may still count the
        // removed one.
        let open = hosts.membership().unacknowledged().is_some();
        let is_promoting = |at| hosts.awaits_promotion(at);
        open || self.unknown_outcomes > 0
            || self.attempt.is_some()
            || (0..hosts.len()).any(is_promoting)
    }

    /// Returns the size of a core: a majority of the voters, or all slots while the set of voters
    /// is uncertain.
    pub fn core_size(&self, hosts: &Hosts) -> usize {
        let joint = &hosts.membership().conf_state().voters_outgoing;
        match self.voters_may_change(hosts) || !joint.is_empty() {
            true => hosts.len(),
            false => hosts.voter_count() / 2 + 1,
        }
    }

    /// Returns true if a majority of healthy voters remains after one is lost or removed.
    fn can_spare(&self, hosts: &Hosts, removed: bool) -> bool {
        // As in etcd, a configuration takes effect when it is applied. A voter that has not applied
        // the last one contacts outdated peers, so it does not count as healthy.
        let up_to_date = |at: &usize| {
            let known = hosts.observer().roster.known_to(hosts[*at].id);
            known.is_some_and(|known| known.conf_state() == hosts.membership().conf_state())
        };
        let voters = hosts.voters().into_iter();
        let healthy = voters
            .filter(|at| !hosts[*at].is_damaged() && up_to_date(at))
            .count();
        let left = hosts.voter_count() - usize::from(removed);
        // A joint configuration also needs a majority of the outgoing voters, and a pending change
        // may add a voter without data.
        let joint = &hosts.membership().conf_state().voters_outgoing;
        let is_settled = joint.is_empty() && !self.voters_may_change(hosts);
        is_settled && 2 * (healthy.saturating_sub(1)) > left
    }

    /// Returns true if the other members can refill this one without `--force-new-cluster`. After a
    /// change of a small cluster, that needs a voter that has stored its commit index. One of two
    /// voters also waits for an added voter, which cannot start before a member list has it.
    fn can_refill(&self, hosts: &Hosts, at: usize) -> bool {
        let observer = hosts.observer();
        let can_lead = |other: usize| {
            let end = observer.durable_of(hosts[other].id).index;
            other != at && end >= observer.committed() && end > observer.roster.end_at_change
        };
        match started_voters(hosts) {
            2 if hosts.voter_count() > 2 || self.voters_may_change(hosts) => false,
            2 | 3 => hosts.voters().into_iter().any(can_lead),
            count => count > 3,
        }
    }

    /// Returns true if another disk may be damaged. The plan is drawn in advance and does not
    /// account for removed members.
    pub fn may_damage_disk(&self, env: &Environment, hosts: &Hosts, at: usize) -> bool {
        // A single member can be repaired even while the set of voters changes.
        let is_only_damage = env.plan.circumstances.repairs
            && hosts.list_entry(at).is_some_and(|listed| listed.started())
            && self.can_refill(hosts, at)
            && hosts.voters().len() == hosts.voter_count()
            && !has_damage(hosts);
        env.plan.membership.has_fixed_members()
            || is_only_damage
            || (hosts.is_voter(at) && self.can_spare(hosts, false))
    }

    /// Starts a membership step of the plan, or strikes a leader during a change.
    pub fn on_change(&mut self, sim: &mut SimCluster<'_>, number: usize) {
        if sim.env.faults_ended() {
            return;
        }
        let plan = sim.env.plan.clone();
        let Some(step) = plan.membership.steps.get(number) else {
            return self.disrupt_leader(sim, number - plan.membership.steps.len());
        };
        let what = &step.what;
        sim.env.note(&format!("change {number}: {what:?}"));
        if let Some(chain) = self.begin_change(sim, what) {
            self.chains.push_back(chain.into());
            self.schedule_progress_check(sim.env);
        }
        self.check_invalid_changes(sim.env, sim.hosts);
    }

    fn begin_change(&mut self, sim: &mut SimCluster<'_>, what: &MemberChange) -> Option<Vec<Goal>> {
        let (env, hosts) = (&mut *sim.env, &mut *sim.hosts);
        match what {
            MemberChange::Wrong { what, nth } => {
                self.send_invalid_change(env, hosts, *what, *nth);
                None
            }
            &MemberChange::Add { learner } => {
                let slot = self.take_slot(sim)?;
                Some(vec![Goal::Add { slot, learner }])
            }
            MemberChange::Join => {
                let slot = self.take_slot(sim)?;
                sim.hosts[slot].self_promotes = true;
                Some(vec![Goal::Add {
                    slot,
                    learner: true,
                }])
            }
            MemberChange::Promote { nth } => {
                let has_role = |at: &usize| hosts.is_active(*at) && !hosts.is_voter(*at);
                let slot = hosts.nth(*nth, has_role)?;
                Some(vec![Goal::Promote { slot }])
            }
            MemberChange::Remove { nth } => {
                let at = hosts.nth(*nth, |at| hosts.list_entry(*at).is_some())?;
                let id = hosts[at].id;
                Some(vec![Goal::Remove { id }])
            }
            MemberChange::RemoveFull { nth } => {
                let full = sim.workload.clients.members_without_space(hosts);
                let is_full = |at: &usize| full.contains(&hosts[*at].id.get());
                let found = hosts.nth(*nth, |at| hosts.list_entry(*at).is_some() && is_full(at));
                let name = "members: one without space is to leave";
                env.counters.add(name, u64::from(found.is_some()));
                let at = found.or_else(|| hosts.nth(*nth, |at| hosts.list_entry(*at).is_some()))?;
                let id = hosts[at].id;
                Some(vec![Goal::Remove { id }])
            }
            MemberChange::RemoveLeader => {
                let id = hosts[hosts.leader()?].id;
                Some(vec![Goal::Remove { id }])
            }
            &MemberChange::Replace { nth, learner } => {
                let at = hosts.nth(nth, |at| hosts.is_voter(*at))?;
                if !self.can_spare(hosts, false) {
                    return None;
                }
                let id = hosts[at].id;
                lose_machine(sim, at);
                let slot = self.take_slot(sim)?;
                let joined = Goal::Add { slot, learner };
                Some(vec![Goal::Remove { id }, joined, Goal::Promote { slot }])
            }
            MemberChange::Move { nth } => {
                let at = hosts.nth(*nth, |at| hosts.is_active(*at))?;
                self.url_serial += 1;
                let url = peer_url(at, self.url_serial);
                let id = hosts[at].id;
                Some(vec![Goal::UpdateUrl { id, url }])
            }
            MemberChange::Zombie { nth } => {
                let removed = |at: &usize| hosts.is_removed(*at) && !hosts[*at].up;
                let at = hosts.nth(*nth, removed)?;
                env.counters.hit("members: removed member started again");
                env.schedule_after(0, WorldEvent::Boot { at });
                None
            }
            MemberChange::CrashAtChange { nth, power } => {
                let at = hosts.nth(*nth, |at| hosts.is_active(*at))?;
                hosts[at].crash_at = Some((CrashPoint::ChangeApplied, *power));
                None
            }
        }
    }

    fn schedule_progress_check(&mut self, env: &mut Environment) {
        if !self.poll_scheduled {
            self.poll_scheduled = true;
            env.schedule_after(POLL_NANOS, WorldEvent::OperatorPoll);
        }
    }

    /// Checks progress and sends the next request.
    pub fn poll(&mut self, env: &mut Environment, hosts: &mut Hosts) {
        self.poll_scheduled = false;
        if env.faults_ended() {
            return;
        }
        self.check_invalid_changes(env, hosts);
        if !self.poll_rival(env, hosts) {
            return self.schedule_progress_check(env);
        }
        self.poll_response(env, hosts);
        while let Some(chain) = self.chains.front_mut() {
            let Some(goal) = chain.front().cloned() else {
                self.chains.pop_front();
                self.attempts = 0;
                continue;
            };
            if is_reached(hosts, &goal) {
                self.attempts = 0;
                self.chains[0].pop_front();
                continue;
            }
            if self.attempt.is_none() {
                self.send_next_request(env, hosts, &goal);
            }
            self.schedule_progress_check(env);
            return;
        }
    }

    /// Evaluates the response to the pending request, or its timeout.
    fn poll_response(&mut self, env: &mut Environment, hosts: &mut Hosts) {
        let Some(OperatorRequest { call, until }) = self.attempt else {
            return;
        };
        let result = hosts.take_response(call);
        if result.is_none() && env.now() < until {
            return;
        }
        self.attempt = None;
        if let Some(Err(error)) = &result {
            self.check_refused(env, hosts, call, *error);
        }
        let error = match result {
            Some(Ok(_)) => return env.counters.hit("members: change answered"),
            Some(Err(error)) => Some(error),
            None => None,
        };
        env.counters.hit(match error {
            Some(ApiError::LearnerNotReady) => "members: promotion refused, not ready",
            Some(ApiError::Unhealthy) => "members: change refused, unhealthy",
            Some(ApiError::MemberNotEnoughStarted) => "members: change refused, not enough started",
            Some(ApiError::TooManyLearners) => "members: change refused, too many learners",
            Some(error) if is_definite_failure(error) => "members: change refused otherwise",
            Some(_) | None => "members: change with unknown outcome",
        });
        if error.is_none_or(|error| !is_definite_failure(error)) {
            self.unknown_outcomes += 1;
        }
    }

    fn send_next_request(&mut self, env: &mut Environment, hosts: &mut Hosts, goal: &Goal) {
        self.attempts += 1;
        if self.attempts > ATTEMPTS_MAX {
            env.counters.hit("members: change given up");
            self.abandon_chain(hosts);
            return;
        }
        let Some(request) = self.request_for(hosts, goal) else {
            return;
        };
        let serving: Vec<usize> = (0..hosts.len())
            .filter(|at| hosts[*at].serving && hosts[*at].paused == 0)
            .collect();
        if serving.is_empty() {
            return;
        }
        let via = serving[draw::index(serving.len(), &mut self.entropy)];
        let is_certain = !self.voters_may_change(hosts);
        let call = hosts.call(env, via, request.clone());
        self.last_call = Some((call, goal.clone(), is_certain, self.attempts));
        self.maybe_send_rival(env, hosts, &serving, (goal, request, call));
        let until = env.now() + TIMEOUT_NANOS;
        self.attempt = Some(OperatorRequest { call, until });
    }

    fn request_for(&self, hosts: &Hosts, goal: &Goal) -> Option<Request> {
        match goal {
            Goal::Add { learner: false, .. } if started_voters(hosts) < 3 && has_damage(hosts) => {
                None
            }
            Goal::Add { slot, learner } => Some(Request::MemberAdd(rpc::MemberAddRequest {
                peer_ur_ls: vec![hosts[*slot].url.clone()],
                is_learner: *learner,
            })),
            Goal::Promote { slot } => {
                let id = hosts[*slot].id.get();
                Some(Request::MemberPromote(rpc::MemberPromoteRequest { id }))
            }
            Goal::Remove { id } => {
                let mut slots = 0..hosts.len();
                let at = slots.find(|at| hosts[*at].id == *id);
                let healthy = at.is_some_and(|at| hosts.is_voter(at));
                let request = Request::MemberRemove(rpc::MemberRemoveRequest { id: id.get() });
                (!healthy || self.can_spare(hosts, true)).then_some(request)
            }
            Goal::UpdateUrl { id, url } => {
                // Some members keep the old URL in addition to the new one.
                let kept = hosts.membership().get(*id);
                let kept = kept.filter(|_| url.len().is_multiple_of(2));
                let kept = kept.and_then(|listed| listed.peer_urls.first().cloned());
                let urls = std::iter::once(url.clone()).chain(kept);
                Some(Request::MemberUpdate(rpc::MemberUpdateRequest {
                    id: id.get(),
                    peer_ur_ls: urls.collect(),
                }))
            }
        }
    }

    /// Abandons the current chain. A reserved slot becomes free again, unless its member may still
    /// be added.
    fn abandon_chain(&mut self, hosts: &mut Hosts) {
        self.attempts = 0;
        let goals = self.chains.pop_front().unwrap_or_default();
        for goal in goals {
            if let Goal::Add { slot, .. } = goal
                && hosts[slot].slot_state == SlotState::Reserved
                && self.unknown_outcomes == 0
            {
                hosts[slot].slot_state = SlotState::Free;
            }
        }
    }

    /// Sometimes schedules a strike against a leader that has an uncommitted membership change, or
    /// a removal that no quorum has acknowledged.
    pub fn maybe_disrupt_change(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        node: &Node<Store>,
    ) {
        let one_in = env.plan.membership.strikes_one_in;
        if one_in == 0 || env.faults_ended() || node.raft().role() != Role::Leader {
            return;
        }
        let unacknowledged = || {
            let index = node.machine().cluster().unacknowledged()?;
            let term = Term::new(0);
            Some(EntryId { term, index })
        };
        let under_way = hosts.observer().uncommitted_conf_change(node);
        let Some(change) = under_way.or_else(unacknowledged) else {
            return;
        };
        if std::mem::replace(&mut self.last_disrupted, change) == change
            || !self.entropy.one_in(one_in)
        {
            return;
        }
        let soon = draw::log_uniform(1, 20_000_000, &mut self.entropy);
        let number = env.plan.membership.steps.len() + at;
        env.schedule_after(soon, WorldEvent::MembershipStep(number));
    }

    /// Kills a leader during a membership change, or transfers its leadership.
    fn disrupt_leader(&mut self, sim: &mut SimCluster<'_>, at: usize) {
        if !sim.hosts[at].up || !sim.hosts[at].is_leader {
            return;
        }
        sim.env.counters.hit("members: leader struck amid a change");
        if self.entropy.one_in(2) {
            let voters = sim.hosts.voters();
            let others: Vec<usize> = voters.into_iter().filter(|other| *other != at).collect();
            if others.is_empty() {
                return;
            }
            let to = others[draw::index(others.len(), &mut self.entropy)];
            let target_id = sim.hosts[to].id.get();
            let request = Request::MoveLeader(rpc::MoveLeaderRequest { target_id });
            sim.hosts.call(sim.env, at, request);
            return;
        }
        sim.kill(at);
        let pause = self.entropy.below(DOWNTIME_NANOS_MAX);
        sim.env.schedule_after(pause, WorldEvent::Boot { at });
    }
}

/// Schedules all membership steps of the plan.
pub fn schedule_changes(env: &mut Environment) {
    let plan = env.plan.clone();
    for (number, step) in plan.membership.steps.iter().enumerate() {
        env.schedule_after(step.at_ms * 1_000_000, WorldEvent::MembershipStep(number));
    }
}

fn started_voters(hosts: &Hosts) -> usize {
    let members = hosts.membership().members();
    members.filter(|it| it.started() && !it.learner).count()
}

fn has_damage(hosts: &Hosts) -> bool {
    (hosts.iter()).any(|member| member.is_damaged() && !member.has_been_removed)
}

fn is_reached(hosts: &Hosts, goal: &Goal) -> bool {
    let cluster = hosts.membership();
    match goal {
        Goal::Add { slot, .. } => hosts.list_entry(*slot).is_some(),
        Goal::Promote { slot } => hosts
            .list_entry(*slot)
            .is_some_and(|listed| !listed.learner),
        Goal::Remove { id } => cluster.is_removed(*id),
        Goal::UpdateUrl { id, url } => {
            let there = |member: &ClusterMember| member.peer_urls.contains(url);
            cluster.get(*id).is_none_or(there)
        }
    }
}
