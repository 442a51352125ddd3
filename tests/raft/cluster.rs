//! Goal: no schedule violates a guarantee, and the cluster recovers from every schedule after the
//! faults stop. Method: a seed drives members, disks and the network through message loss,
//! duplication, reordering, partitions, crashes that lose unsynced writes, configuration changes,
//! leadership transfers, reads and compaction. An observer checks the guarantees after each step.
//! Then all faults stop and the cluster must make progress.

use std::collections::BTreeSet;

use fated_core::{
    kernel::{Entropy, LogIndex, MemberId, ReadId},
    raft::{ChangeKind, ConfChange, ConfState, Config, Raft, Role, Transition},
};
use proptest::prelude::*;

use super::{
    observer::Observer,
    world::{AppliedState, Disk, Member, SimCluster},
};

const MEMBERS_MAX: u64 = 6;

/// A single run: the simulated cluster, its observer, and the parameters that the seed selected.
struct RandomRun {
    world: SimCluster,
    observer: Observer,
    entropy: Entropy,
    proposals: u64,
    read: u64,
    /// Blocked connections, by sender and receiver.
    cut: BTreeSet<(MemberId, MemberId)>,
    loss: u64,
    repeats: u64,
    crashes: bool,
    membership: bool,
    /// One of this many fault steps is executed.
    calm: u64,
    /// Member whose disk completes only one of eight writes.
    slow: Option<MemberId>,
    config: Config,
}

impl RandomRun {
    fn new(seed: u64) -> Self {
        let mut entropy = Entropy::from_seed(seed);
        let voters = [1, 3, 3, 5][usize::try_from(entropy.below(4)).expect("small")];
        let mut config = Config::new(MemberId::new(1), 10, 1 + u32::from(entropy.one_in(2)));
        config.pre_vote = !entropy.one_in(4);
        config.check_quorum = !entropy.one_in(4);
        config.append_bytes_max = if entropy.one_in(2) { 1 } else { 200 };
        config.inflight_appends_max = 1 + usize::try_from(entropy.below(6)).expect("small");
        config.inflight_bytes_max = if entropy.one_in(2) { 0 } else { 150 };
        config.uncommitted_bytes_max = 200;
        config.apply_bytes_max = if entropy.one_in(2) { 1 } else { 500 };
        let mut run = Self {
            world: SimCluster::new(seed),
            observer: Observer::default(),
            proposals: 0,
            read: 0,
            cut: BTreeSet::new(),
            loss: if entropy.one_in(2) {
                1000
            } else {
                3 + entropy.below(20)
            },
            repeats: if entropy.one_in(2) {
                1000
            } else {
                2 + entropy.below(20)
            },
            crashes: !entropy.one_in(3),
            membership: entropy.one_in(2),
            calm: 1 + entropy.below(8),
            slow: entropy
                .one_in(2)
                .then(|| MemberId::new(1 + entropy.below(voters))),
            config,
            entropy,
        };
        let conf = ConfState::of_voters((1..=voters).map(MemberId::new));
        for id in 1..=voters {
            run.add(MemberId::new(id), conf.clone());
        }
        run
    }

    fn add(&mut self, id: MemberId, conf: ConfState) {
        let mut config = self.config.clone();
        config.id = id;
        let state = AppliedState {
            conf,
            ..AppliedState::default()
        };
        let disk = Disk {
            state,
            ..Disk::default()
        };
        self.world.add(config, disk);
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.entropy.below(bound as u64)).expect("small")
    }

    fn any_member(&mut self) -> MemberId {
        let ids = self.world.ids();
        ids[self.below(ids.len())]
    }

    fn any_running(&mut self) -> Option<MemberId> {
        let id = self.any_member();
        self.world.member(id).raft.is_some().then_some(id)
    }

    /// Returns a random running member that satisfies `busy`.
    fn any_with(&mut self, busy: impl Fn(&Member) -> bool) -> Option<MemberId> {
        let members = self.world.members.iter();
        let ids: Vec<MemberId> = members
            .filter(|(_, member)| member.raft.is_some() && busy(member))
            .map(|(&id, _)| id)
            .collect();
        (!ids.is_empty()).then(|| ids[self.below(ids.len())])
    }

    fn step(&mut self) {
        let has_output = |m: &Member| m.raft.as_ref().is_some_and(Raft::has_output);
        match self.entropy.below(100) {
            0..35 => self.deliver_any(),
            35..60 => {
                if let Some(id) = self.any_with(has_output) {
                    self.world.process(id);
                }
            }
            60..72 => {
                if let Some(id) = self.any_with(|member| !member.jobs.is_empty())
                    && (self.slow != Some(id) || self.entropy.one_in(8))
                {
                    self.world.persist(id);
                }
            }
            72..80 => {
                if let Some(id) = self.any_with(|member| !member.to_apply.is_empty()) {
                    let count = 1 + self.below(4);
                    self.world.apply(id, count);
                }
            }
            80..85 => {
                // Mostly all clocks advance, sometimes only one.
                let ids = if self.entropy.one_in(4) {
                    vec![self.any_member()]
                } else {
                    self.world.ids()
                };
                for id in ids {
                    self.world.raft_if_running(id, Raft::tick);
                }
            }
            85..95 => self.request(),
            95..97 => self.maintain(),
            _ if self.entropy.one_in(self.calm) => self.fault(),
            _ => {}
        }
        self.observer.check(&mut self.world);
    }

    fn deliver_any(&mut self) {
        if !self.world.snapshots.is_empty() && self.entropy.one_in(3) {
            self.deliver_any_snapshot();
            return;
        }
        if self.world.network.is_empty() {
            return;
        }
        // Mostly delivers in order, as connections do, and sometimes in random order.
        let span = if self.entropy.one_in(4) {
            self.world.network.len()
        } else {
            1
        };
        let slot = self.below(span);
        let message = &self.world.network[slot];
        let blocked = self.cut.contains(&(message.from, message.to));
        if blocked || self.entropy.one_in(self.loss) {
            let message = self.world.network.remove(slot);
            self.observer.count("message lost");
            if blocked && self.entropy.one_in(4) && self.world.member(message.from).raft.is_some() {
                self.world.raft(message.from).report_unreachable(message.to);
            }
            return;
        }
        if self.entropy.one_in(self.repeats) {
            let copy = self.world.network[slot].clone();
            let later = self.below(self.world.network.len() + 1);
            self.world.network.insert(later, copy);
            self.observer.count("message repeated");
            return;
        }
        self.world.deliver(slot);
    }

    fn deliver_any_snapshot(&mut self) {
        let slot = self.below(self.world.snapshots.len());
        let snapshot = &self.world.snapshots[slot];
        let blocked =
            self.cut.contains(&(snapshot.from, snapshot.to)) || self.entropy.one_in(self.loss);
        let (snapshot, accepted) = if blocked {
            (self.world.snapshots.remove(slot), false)
        } else {
            self.world.deliver_snapshot(slot)
        };
        if accepted {
            self.observer.count("snapshot installed");
        }
        if self.world.member(snapshot.from).raft.is_some() {
            let raft = self.world.raft(snapshot.from);
            raft.report_snapshot(snapshot.to, snapshot.state.id.index, !blocked);
        }
    }

    fn request(&mut self) {
        let Some(id) = self.any_running() else { return };
        match self.entropy.below(20) {
            0..10 => {
                self.proposals += 1;
                let text = format!("p{}", self.proposals);
                let _ = self.world.propose(id, &text);
            }
            10..16 => {
                // Read ids restart with each boot, which an embedding may do.
                self.read += 1;
                let boot = self.world.member(id).boots;
                let name = ReadId::new(self.read % 1000 + 1);
                if self.world.read(id, name) {
                    self.observer.record_read_start(id, boot, name);
                }
            }
            16..18 => {
                let to = self.any_member();
                self.world.raft(id).transfer_leadership(to);
            }
            _ if self.membership => self.propose_membership(id),
            _ => {}
        }
    }

    fn propose_membership(&mut self, at: MemberId) {
        let kinds = [
            ChangeKind::AddVoter,
            ChangeKind::AddLearner,
            ChangeKind::Remove,
        ];
        let transitions = [
            Transition::Auto,
            Transition::JointImplicit,
            Transition::JointExplicit,
        ];
        let mut changes = Vec::new();
        for _ in 0..self.below(3) {
            let member = MemberId::new(1 + self.entropy.below(MEMBERS_MAX));
            changes.push((kinds[self.below(3)], member));
        }
        for (_, member) in &changes {
            if !self.world.members.contains_key(member) {
                self.add(*member, ConfState::default());
            }
        }
        let transition = transitions[self.below(3)];
        let change = ConfChange {
            changes,
            transition,
        };
        let _ = self.world.raft(at).propose_conf_change(change.encode());
    }

    fn maintain(&mut self) {
        let id = self.any_member();
        if self.world.member(id).raft.is_none() {
            return;
        }
        self.world.checkpoint(id);
        if self.entropy.one_in(2) {
            let applied = self.world.raft(id).applied();
            let keep = self.entropy.below(4);
            self.world.compact(id, applied.back(keep));
        }
    }

    fn fault(&mut self) {
        let id = self.any_member();
        match self.entropy.below(8) {
            0..4 if self.crashes => {
                if self.world.member(id).raft.is_some() {
                    if !self.world.member(id).jobs.is_empty() {
                        self.observer.count("crash lost a write");
                    }
                    self.world.crash(id);
                } else {
                    self.world.restart(id);
                }
            }
            4 => self.cut.clear(),
            5 => {
                for other in self.world.ids() {
                    self.cut.insert((id, other));
                    if self.entropy.one_in(2) {
                        self.cut.insert((other, id));
                    }
                }
            }
            6 if self.entropy.one_in(4) => self.world.raft_if_running(id, |raft| raft.campaign()),
            _ => {}
        }
    }

    /// Stops all faults. The cluster must then elect a leader that commits, and every member of the
    /// configuration must apply what was committed.
    fn heal(&mut self) {
        self.cut.clear();
        for id in self.world.ids() {
            if self.world.member(id).raft.is_none() {
                self.world.restart(id);
            }
        }
        let mut goal: Option<LogIndex> = None;
        for _ in 0..600 {
            self.fault_free_round();
            if let Some(goal) = goal {
                if self.all_applied(goal) {
                    return;
                }
            } else {
                goal = self.settle();
            }
        }
        let states: Vec<String> = self
            .world
            .members
            .values()
            .map(|m| format!("{:?}", m.raft))
            .collect();
        panic!("liveness: no progress after healing\n{}", states.join("\n"));
    }

    /// Sends the leader, if any, a last proposal and a read. Returns the index that every member
    /// must reach after the leader has completed both.
    fn settle(&mut self) -> Option<LogIndex> {
        let is_leader = |id: &MemberId| {
            let raft = self.world.member(*id).raft.as_ref();
            raft.is_some_and(|raft| raft.role() == Role::Leader)
        };
        let leader = self.world.ids().into_iter().rfind(is_leader)?;
        self.proposals += 1;
        let text = format!("p{}", self.proposals);
        if self.world.propose(leader, &text).is_err() {
            return None;
        }
        let goal = self.world.raft(leader).last().index;
        for _ in 0..30 {
            self.fault_free_round();
        }
        self.read += 1000;
        let (boot, name) = (self.world.member(leader).boots, ReadId::new(self.read));
        if !self.world.read(leader, name) {
            return None;
        }
        self.observer.record_read_start(leader, boot, name);
        let answered = self.observer.event_counts.get("read answered").copied();
        for _ in 0..10 {
            self.fault_free_round();
        }
        let now = self.observer.event_counts.get("read answered").copied();
        (now > answered && self.observer.committed() >= goal).then_some(goal)
    }

    fn all_applied(&mut self, goal: LogIndex) -> bool {
        let is_leader = |m: &&Member| {
            m.raft
                .as_ref()
                .is_some_and(|raft| raft.role() == Role::Leader)
        };
        let Some(leader) = self.world.members.values().rfind(is_leader) else {
            return false;
        };
        let conf = leader.raft.as_ref().expect("running").conf_state().clone();
        if conf.auto_leave {
            return false;
        }
        conf.members()
            .iter()
            .all(|id| self.world.member(*id).state.id.index >= goal)
    }

    fn fault_free_round(&mut self) {
        for id in self.world.ids() {
            self.world.raft(id).tick();
        }
        for _ in 0..4 {
            for id in self.world.ids() {
                self.world.process(id);
                while self.world.persist(id) {
                    self.observer.check(&mut self.world);
                }
                self.world.apply(id, usize::MAX);
                self.world.checkpoint(id);
                self.observer.check(&mut self.world);
            }
            for _ in 0..self.world.network.len() {
                self.world.deliver(0);
                self.observer.check(&mut self.world);
            }
            for _ in 0..self.world.snapshots.len() {
                let (snapshot, _) = self.world.deliver_snapshot(0);
                let raft = self.world.raft(snapshot.from);
                raft.report_snapshot(snapshot.to, snapshot.state.id.index, true);
                self.observer.check(&mut self.world);
            }
        }
    }
}

fn run(seed: u64, steps: usize) -> RandomRun {
    let mut run = RandomRun::new(seed);
    for _ in 0..steps {
        run.step();
    }
    run.heal();
    run
}

proptest! {
    #![proptest_config(ProptestConfig {
        // PROPTEST_CASES increases the number.
        cases: ProptestConfig::default().cases / 2,
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_schedule_breaks_a_guarantee(seed: u64) {
        run(seed, 4000);
    }
}

/// Goal: known bugs stay fixed. Each seed violated a guarantee before its fix.
#[test]
fn seeds_of_fixed_bugs_pass() {
    // A leader that removed itself had a longer log than the members that still counted its vote,
    // and did not inform them of its removal.
    run(17_561_143_233_231_188_785, 4000);
    // The model applied an entry from before a snapshot after it had accepted the snapshot.
    run(14_922_797_777_735_035_797, 4000);
}

/// Goal: the random schedules reach all rare paths that they are meant to test.
#[test]
fn schedules_reach_the_rare_paths() {
    let mut missing = vec![
        "leader elected",
        "append refused",
        "pre-vote refused",
        "message lost",
        "message repeated",
        "crash lost a write",
        "snapshot installed",
        "configuration changed",
        "joint entered",
        "transfer told",
        "read answered",
        "committed before the own disk",
        "committed an older term",
    ];
    for seed in 0..120 {
        let reached = run(seed, 4000).observer.event_counts;
        missing.retain(|event| !reached.contains_key(event));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no schedule reached: {missing:?}");
}

/// Goal: a seed determines the schedule. Method: runs it twice and compares the ledgers.
#[test]
fn a_seed_gives_the_same_run_twice() {
    let ledger = |seed| run(seed, 1500).observer.ledger;
    for seed in 0..4 {
        assert_eq!(ledger(seed), ledger(seed));
    }
}
