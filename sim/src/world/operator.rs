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

mod dials;
mod wrong;

use std::collections::VecDeque;

use fated_core::{
    kernel::{ApiError, CallId, Entropy, EntryId, MemberId, Request},
    membership::Member as Listed,
    node::InitialMember,
};
use fated_proto::etcdserverpb as rpc;

use crate::{
    plan::{
        Plan, draw,
        faults::Point,
        membership::{MemberChange, WrongChange},
    },
    world::{Item, World, client::changes_nothing},
};

/// Interval between progress checks.
const LOOK_NANOS: u64 = 60_000_000;
/// Time to wait for a response.
const TIMEOUT_NANOS: u64 = 4_000_000_000;
/// Number of requests for a goal after which its chain is abandoned.
const ATTEMPTS_MAX: u32 = 60;

/// Use of a slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Standing {
    /// Unused slot.
    Free,
    /// Reserved for a member that the cluster has not added yet.
    Awaited,
    /// Slot of an initial member.
    Initial,
    /// Slot of an added member, with the member list it was started with.
    Joined(Vec<InitialMember>),
    /// Slot whose disk was lost. Its member never returns.
    Lost,
}

impl Standing {
    /// Returns true if a process may run in this slot.
    pub fn runs(&self) -> bool {
        match self {
            Self::Initial | Self::Joined(_) => true,
            Self::Free | Self::Awaited | Self::Lost => false,
        }
    }
}

/// State of the operator.
#[derive(Debug)]
pub struct Operator {
    chains: VecDeque<VecDeque<Goal>>,
    attempt: Option<OperatorRequest>,
    attempts: u32,
    looking: bool,
    /// Number of requests with unknown outcome, which may still take effect.
    pub unsure: u64,
    moves: u64,
    version: u64,
    entropy: Entropy,
    misdialled: dials::OutdatedDials,
    /// Invalid calls that must be rejected, with the member whose URL they reuse.
    wrong: Vec<(CallId, Option<Listed>, WrongChange)>,
    /// Last call for a goal, whether the membership was certain at that time, and the number of the
    /// attempt.
    asked: Option<(CallId, Goal, bool, u32)>,
    /// Last change during which the leader was considered for a crash.
    struck: EntryId,
}

#[derive(Clone, Debug)]
enum Goal {
    Joined { slot: usize, learner: bool },
    Votes { slot: usize },
    Gone { id: MemberId },
    At { id: MemberId, url: String },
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
            attempts: 0,
            looking: false,
            unsure: 0,
            moves: 0,
            version: 0,
            entropy,
            misdialled: dials::OutdatedDials::default(),
            wrong: Vec::new(),
            asked: None,
            struck: EntryId::ZERO,
        }
    }

    /// Returns true if a membership change may be in progress.
    pub fn is_unsure(&self) -> bool {
        self.unsure > 0 || self.attempt.is_some()
    }
}

/// Returns the peer URL of a slot. The slot number comes first, so that a dial can be routed by it.
pub fn url_of(slot: usize, serial: u64) -> String {
    match serial {
        0 => format!("http://m{slot}:2380"),
        serial => format!("http://m{slot}.{serial}:2380"),
    }
}

/// Returns the number of slots that a plan needs.
pub fn slots(plan: &Plan) -> usize {
    plan.cluster.members + plan.membership.clocks.len()
}

impl World {
    /// Schedules all membership steps of the plan.
    pub fn schedule_changes(&mut self) {
        let plan = self.plan.clone();
        for (number, step) in plan.membership.steps.iter().enumerate() {
            self.after(step.at_ms * 1_000_000, Item::Change(number));
        }
    }

    // ---- membership queries ----

    /// Returns the entry of a slot's member in the newest member list.
    pub fn listed(&self, at: usize) -> Option<&Listed> {
        self.observer.roster.cluster().get(self.members[at].id)
    }

    /// Returns true if the slot's member is part of the cluster, may run and has an intact disk.
    pub fn belongs(&self, at: usize) -> bool {
        let member = &self.members[at];
        let founding = self.observer.roster.version() == 0;
        let is_listed = founding || self.listed(at).is_some();
        is_listed && member.standing.runs() && !member.rotten
    }

    /// Returns true if the member also is a voter.
    pub fn votes(&self, at: usize) -> bool {
        self.belongs(at) && self.listed(at).is_none_or(|listed| !listed.learner)
    }

    /// Returns the slots of all usable voters.
    pub fn voters(&self) -> Vec<usize> {
        (0..self.members.len())
            .filter(|at| self.votes(*at))
            .collect()
    }

    /// Returns true if the set of voters may change at any moment, by a pending request or because
    /// a learner requests its own promotion.
    pub fn is_unsure(&self) -> bool {
        // Until a quorum has acknowledged a removal, the remaining members may still count the
        // removed one.
        let open = self.observer.roster.cluster().unacknowledged().is_some();
        let asks = |at| self.awaits_promotion(at);
        open || self.operator.is_unsure() || (0..self.members.len()).any(asks)
    }

    /// Returns true if a member started with `--join` is not a voter yet.
    pub fn awaits_promotion(&self, at: usize) -> bool {
        let waits = self.members[at].standing == Standing::Awaited;
        self.members[at].joins && (waits || (self.belongs(at) && !self.votes(at)))
    }

    /// Returns the number of voters in the member list, healthy or not.
    fn voters_counted(&self) -> usize {
        let members = self.observer.roster.cluster().members();
        members.filter(|member| !member.learner).count()
    }

    /// Returns the size of a core: a majority of the voters, or all slots while the set of voters
    /// is uncertain.
    pub fn core_size(&self) -> usize {
        let joint = &self.observer.roster.cluster().conf_state().voters_outgoing;
        match self.is_unsure() || !joint.is_empty() {
            true => self.members.len(),
            false => self.voters_counted() / 2 + 1,
        }
    }

    /// Returns true if a majority of healthy voters remains after one is lost or removed.
    fn can_spare(&self, removed: bool) -> bool {
        let doomed = |at: &usize| {
            let member = &self.members[*at];
            member.miswrites || member.misreads || member.misplaced || member.must_refuse
        };
        // As in etcd, a configuration takes effect when it is applied. A voter that has not applied
        // the last one contacts outdated peers, so it does not count as healthy.
        let up_to_date = |at: &usize| {
            let member = &self.members[*at];
            let cluster = self.observer.roster.cluster();
            let mut others = cluster.members().filter(|other| other.id != member.id);
            others.all(|other| member.knows.iter().any(|(id, _)| *id == other.id))
        };
        let voters = self.voters().into_iter();
        let healthy = voters.filter(|at| !doomed(at) && up_to_date(at)).count();
        let left = self.voters_counted() - usize::from(removed);
        // A joint configuration also needs a majority of the outgoing voters, and a pending change
        // may add a voter without data.
        let joint = &self.observer.roster.cluster().conf_state().voters_outgoing;
        let is_settled = joint.is_empty() && !self.is_unsure();
        is_settled && 2 * (healthy.saturating_sub(1)) > left
    }

    /// Returns true if another disk may be damaged. The plan is drawn in advance and does not
    /// account for removed members.
    pub fn may_damage_disk(&self, at: usize) -> bool {
        self.plan.membership.has_fixed_members() || (self.votes(at) && self.can_spare(false))
    }

    /// Returns the next slot to which a client may connect.
    pub fn next_slot(&self, at: usize) -> usize {
        let count = self.members.len();
        let mut next = (at + 1) % count;
        while next != at && !self.members[next].standing.runs() {
            next = (next + 1) % count;
        }
        next
    }

    // ---- planned steps ----

    /// Starts a membership step of the plan, or strikes a leader during a change.
    pub fn on_change(&mut self, number: usize) {
        if self.nemesis.over {
            return;
        }
        let plan = self.plan.clone();
        let Some(step) = plan.membership.steps.get(number) else {
            return self.disrupt_leader(number - plan.membership.steps.len());
        };
        let what = &step.what;
        self.note(&format!("change {number}: {what:?}"));
        if let Some(chain) = self.begin_change(what) {
            self.operator.chains.push_back(chain.into());
            self.schedule_progress_check();
        }
        self.check_wrong();
    }

    fn begin_change(&mut self, what: &MemberChange) -> Option<Vec<Goal>> {
        match what {
            MemberChange::Wrong { what, nth } => {
                self.send_invalid_change(*what, *nth);
                None
            }
            MemberChange::Add { learner } => {
                let slot = self.take_slot()?;
                Some(vec![Goal::Joined {
                    slot,
                    learner: *learner,
                }])
            }
            MemberChange::Join => {
                let slot = self.take_slot()?;
                self.members[slot].joins = true;
                Some(vec![Goal::Joined {
                    slot,
                    learner: true,
                }])
            }
            MemberChange::Promote { nth } => {
                let learns = |at: &usize| self.belongs(*at) && !self.votes(*at);
                let slot = self.nth(*nth, learns)?;
                Some(vec![Goal::Votes { slot }])
            }
            MemberChange::Remove { nth } => {
                let at = self.nth(*nth, |at| self.listed(*at).is_some())?;
                let id = self.members[at].id;
                Some(vec![Goal::Gone { id }])
            }
            MemberChange::RemoveFull { nth } => {
                let full = self.members_without_space();
                let is_full = |at: &usize| full.contains(&self.members[*at].id.get());
                let found = self.nth(*nth, |at| self.listed(*at).is_some() && is_full(at));
                let name = "members: one without space is to leave";
                self.counters.add(name, u64::from(found.is_some()));
                let at = found.or_else(|| self.nth(*nth, |at| self.listed(*at).is_some()))?;
                let id = self.members[at].id;
                Some(vec![Goal::Gone { id }])
            }
            MemberChange::RemoveLeader => {
                let id = self.members[self.leader()?].id;
                Some(vec![Goal::Gone { id }])
            }
            MemberChange::Replace { nth, learner } => {
                let at = self.nth(*nth, |at| self.votes(*at))?;
                if !self.can_spare(false) {
                    return None;
                }
                let id = self.members[at].id;
                self.lose_machine(at);
                let slot = self.take_slot()?;
                let joined = Goal::Joined {
                    slot,
                    learner: *learner,
                };
                Some(vec![Goal::Gone { id }, joined, Goal::Votes { slot }])
            }
            MemberChange::Move { nth } => {
                let at = self.nth(*nth, |at| self.belongs(*at))?;
                self.operator.moves += 1;
                let url = url_of(at, self.operator.moves);
                let id = self.members[at].id;
                Some(vec![Goal::At { id, url }])
            }
            MemberChange::Zombie { nth } => {
                let removed = |at: &usize| self.is_removed(*at) && !self.members[*at].up;
                let at = self.nth(*nth, removed)?;
                self.counters.hit("members: removed member started again");
                self.after(0, Item::Boot { at });
                None
            }
            MemberChange::CrashAtChange { nth, power } => {
                let at = self.nth(*nth, |at| self.belongs(*at))?;
                self.members[at].crash_at = Some((Point::ChangeApplied, *power));
                None
            }
        }
    }

    fn nth(&self, nth: usize, fits: impl Fn(&usize) -> bool) -> Option<usize> {
        let found: Vec<usize> = (0..self.members.len()).filter(fits).collect();
        (!found.is_empty()).then(|| found[nth % found.len()])
    }

    /// Returns true if the slot's member was removed and its disk still exists.
    pub fn is_removed(&self, at: usize) -> bool {
        let member = &self.members[at];
        member.standing.runs() && self.observer.roster.cluster().is_removed(member.id)
    }

    /// Returns true if a quorum has acknowledged the removal. Before that, the removed member may
    /// be the only one that has the entry.
    fn is_known_removed(&self, at: usize) -> bool {
        let mut acknowledged = self.observer.roster.cluster().acknowledged();
        acknowledged.any(|id| id == self.members[at].id)
    }

    /// Reserves a machine with an empty disk for a new member: an unused one, or that of a removed
    /// member.
    fn take_slot(&mut self) -> Option<usize> {
        let members = 0..self.members.len();
        let cluster = self.observer.roster.cluster();
        let gone =
            |at: &usize| cluster.is_removed(self.members[*at].id) && self.is_known_removed(*at);
        let free = |at: &usize| self.members[*at].standing == Standing::Free;
        let at = members
            .clone()
            .find(free)
            .or_else(|| members.clone().find(gone))?;
        self.kill(at);
        let entropy = &mut self.operator.entropy;
        let serial = match self.members[at].boot {
            0 => 0,
            // Sometimes reuse the address of the previous member.
            _ if entropy.one_in(3) => 0,
            _ => {
                self.operator.moves += 1;
                self.operator.moves
            }
        };
        let url = url_of(at, serial);
        let member = &mut self.members[at];
        member.wipe();
        member.standing = Standing::Awaited;
        member.id = MemberId::ZERO;
        member.url = url;
        Some(at)
    }

    fn lose_machine(&mut self, at: usize) {
        self.counters.hit("members: machine lost for good");
        self.note(&format!("member {at} loses its disk"));
        self.kill(at);
        let member = &mut self.members[at];
        member.wipe();
        member.standing = Standing::Lost;
    }

    // ---- goals ----

    fn schedule_progress_check(&mut self) {
        if !self.operator.looking {
            self.operator.looking = true;
            self.after(LOOK_NANOS, Item::Look);
        }
    }

    /// Checks progress and sends the next request.
    pub fn on_look(&mut self) {
        self.operator.looking = false;
        if self.nemesis.over {
            return;
        }
        self.check_wrong();
        self.hear();
        while let Some(chain) = self.operator.chains.front_mut() {
            let Some(goal) = chain.front().cloned() else {
                self.operator.chains.pop_front();
                self.operator.attempts = 0;
                continue;
            };
            if self.is_reached(&goal) {
                self.operator.attempts = 0;
                self.operator.chains[0].pop_front();
                continue;
            }
            if self.operator.attempt.is_none() {
                self.send_next_request(&goal);
            }
            self.schedule_progress_check();
            return;
        }
    }

    /// Evaluates the response to the pending request, or its timeout.
    fn hear(&mut self) {
        let Some(OperatorRequest { call, until }) = self.operator.attempt else {
            return;
        };
        let answer = self.nemesis.answers.remove(&call);
        if answer.is_none() && self.now < until {
            return;
        }
        self.operator.attempt = None;
        if let Some(Err(error)) = &answer {
            self.check_refused(call, *error);
        }
        let error = match answer {
            Some(Ok(_)) => return self.counters.hit("members: change answered"),
            Some(Err(error)) => Some(error),
            None => None,
        };
        self.counters.hit(match error {
            Some(ApiError::LearnerNotReady) => "members: promotion refused, not ready",
            Some(ApiError::Unhealthy) => "members: change refused, unhealthy",
            Some(ApiError::MemberNotEnoughStarted) => "members: change refused, not enough started",
            Some(ApiError::TooManyLearners) => "members: change refused, too many learners",
            Some(error) if changes_nothing(error) => "members: change refused otherwise",
            Some(_) | None => "members: change with unknown outcome",
        });
        if error.is_none_or(|error| !changes_nothing(error)) {
            self.operator.unsure += 1;
        }
    }

    fn is_reached(&self, goal: &Goal) -> bool {
        let cluster = self.observer.roster.cluster();
        match goal {
            Goal::Joined { slot, .. } => self.listed(*slot).is_some(),
            Goal::Votes { slot } => self.listed(*slot).is_some_and(|listed| !listed.learner),
            Goal::Gone { id } => cluster.is_removed(*id),
            Goal::At { id, url } => {
                let there = |member: &Listed| member.peer_urls.contains(url);
                cluster.get(*id).is_none_or(there)
            }
        }
    }

    fn send_next_request(&mut self, goal: &Goal) {
        self.operator.attempts += 1;
        if self.operator.attempts > ATTEMPTS_MAX {
            self.counters.hit("members: change given up");
            self.give_up();
            return;
        }
        let Some(request) = self.request_for(goal) else {
            return;
        };
        let serving: Vec<usize> = (0..self.members.len())
            .filter(|at| self.members[*at].serving && self.members[*at].paused == 0)
            .collect();
        if serving.is_empty() {
            return;
        }
        let via = serving[draw::index(serving.len(), &mut self.operator.entropy)];
        let sure = !self.is_unsure();
        let call = self.own_call(via, request);
        self.operator.asked = Some((call, goal.clone(), sure, self.operator.attempts));
        let until = self.now + TIMEOUT_NANOS;
        self.operator.attempt = Some(OperatorRequest { call, until });
    }

    fn request_for(&self, goal: &Goal) -> Option<Request> {
        match goal {
            Goal::Joined { slot, learner } => Some(Request::MemberAdd(rpc::MemberAddRequest {
                peer_ur_ls: vec![self.members[*slot].url.clone()],
                is_learner: *learner,
            })),
            Goal::Votes { slot } => {
                let id = self.members[*slot].id.get();
                Some(Request::MemberPromote(rpc::MemberPromoteRequest { id }))
            }
            Goal::Gone { id } => {
                let mut slots = 0..self.members.len();
                let at = slots.find(|at| self.members[*at].id == *id);
                let healthy = at.is_some_and(|at| self.votes(at));
                let asks = Request::MemberRemove(rpc::MemberRemoveRequest { id: id.get() });
                (!healthy || self.can_spare(true)).then_some(asks)
            }
            Goal::At { id, url } => {
                // Some members keep the old URL in addition to the new one.
                let kept = self.observer.roster.cluster().get(*id);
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
    fn give_up(&mut self) {
        self.operator.attempts = 0;
        let goals = self.operator.chains.pop_front().unwrap_or_default();
        for goal in goals {
            if let Goal::Joined { slot, .. } = goal
                && self.members[slot].standing == Standing::Awaited
                && self.operator.unsure == 0
            {
                self.members[slot].standing = Standing::Free;
            }
        }
    }

    // ---- effects of membership changes ----

    /// Starts, moves and stops machines after a change of the member list.
    pub fn update_machines(&mut self) {
        let version = self.observer.roster.version();
        if std::mem::replace(&mut self.operator.version, version) == version {
            return;
        }
        self.check_member_list();
        self.check_promotions();
        let cluster = self.observer.roster.cluster();
        let all: Vec<Listed> = cluster.members().cloned().collect();
        for listed in &all {
            let of_id = |at: &usize| self.members[*at].id == listed.id;
            match (0..self.members.len()).find(of_id) {
                Some(at) if self.members[at].url == listed.peer_urls[0] => {}
                Some(at) => self.restart_at_new_address(at, &listed.peer_urls[0]),
                None => self.install(listed, &all),
            }
        }
        for at in 0..self.members.len() {
            if self.members[at].joins && self.votes(at) {
                self.members[at].joins = false;
                self.counters
                    .hit("members: joined with one flag and came to vote");
            }
            if self.is_removed(at) && self.members[at].up && self.operator.entropy.one_in(3) {
                // Sometimes switch off the machine soon after its member is removed.
                let pause = self.operator.entropy.below(500_000_000);
                let boot = self.members[at].boot;
                self.after(pause, Item::SwitchOff { at, boot });
            }
        }
    }

    /// Starts an added member on its machine.
    fn install(&mut self, listed: &Listed, all: &[Listed]) {
        let awaited = |at: &usize| {
            let member = &self.members[*at];
            member.standing == Standing::Awaited && member.url == listed.peer_urls[0]
        };
        let Some(at) = (0..self.members.len()).find(awaited) else {
            return;
        };
        let told = all.iter().map(|listed| InitialMember {
            id: listed.id,
            name: listed.name.clone(),
            peer_urls: listed.peer_urls.clone(),
        });
        let standing = Standing::Joined(told.collect());
        let member = &mut self.members[at];
        member.id = listed.id;
        member.standing = standing;
        let pause = self.operator.entropy.below(1_000_000_000);
        self.after(pause, Item::Boot { at });
    }

    /// Restarts a member at its new address.
    fn restart_at_new_address(&mut self, at: usize, url: &str) {
        self.kill(at);
        self.members[at].url = url.to_owned();
        let pause = self.operator.entropy.below(300_000_000);
        self.after(pause, Item::Boot { at });
    }

    /// Switches off the machine of a removed member once a quorum has acknowledged the removal.
    pub fn on_switch_off(&mut self, at: usize, boot: u64) {
        if self.members[at].boot != boot {
            return;
        }
        if self.is_known_removed(at) {
            self.kill(at);
        } else {
            self.after(100_000_000, Item::SwitchOff { at, boot });
        }
    }

    /// Returns the members that have not completed a membership change: leaders that remain in a
    /// joint configuration, and removed members that still run although a running member could
    /// inform them.
    pub fn lingering(&self) -> Vec<usize> {
        let cluster = self.observer.roster.cluster();
        // A joint configuration that is never left blocks its leader.
        if !cluster.conf_state().voters_outgoing.is_empty() {
            return self.leader().into_iter().collect();
        }
        let slots = 0..self.members.len();
        let removed = slots.filter(|at| self.is_removed(*at) && self.members[*at].up);
        let knows = |at: &usize| {
            let mut known = self.members[*at].knows.iter();
            known.any(|(id, urls)| {
                cluster
                    .get(*id)
                    .is_some_and(|listed| listed.peer_urls == *urls)
                    && (0..self.members.len())
                        .any(|other| self.members[other].id == *id && self.belongs(other))
            })
        };
        removed.filter(knows).collect()
    }
}
