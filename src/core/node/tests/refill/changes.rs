//! Random histories in which a small cluster changes its members and then loses data on one disk.
//!
//! The last write has as few copies as possible, and a random part of the members returns first.
//! Unlike the simulator, this test also damages disks where the recovery may need a force.

use super::*;
use crate::{
    backend::ReadSnapshot,
    kernel::Entropy,
    membership::Cluster,
    raft::{
        EntryKind, Raft,
        quorum::{self, VoteResult},
    },
};

const SEEDS: u64 = 200;
const MEMBERS_MAX: usize = 5;
const HOUR_MS: u64 = 3_600_000;

/// A cluster with the random choices of its history.
struct ChangingCluster {
    world: TestCluster,
    entropy: Entropy,
    /// Keys of all puts, with their calls.
    puts: Vec<(String, CallId)>,
    /// Steps so far, for the message of a failure.
    steps: Vec<String>,
}

impl ChangingCluster {
    fn new(seed: u64) -> Self {
        let mut entropy = Entropy::from_seed(seed);
        let config = NodeConfig {
            batch_interval: Duration::from_millis(choose(&[100, HOUR_MS, HOUR_MS], &mut entropy)),
            joint_changes: entropy.one_in(3),
            strict_reconfig: entropy.one_in(2),
            learners_max: 2,
            founding_timeout: Duration::from_secs(2),
            segment_bytes: 1 << 18,
            ..members::quick()
        };
        let size = choose(&[1, 2, 2, 2, 3, 4], &mut entropy);
        let (batch, joint) = (config.batch_interval, config.joint_changes);
        let steps = vec![format!(
            "seed {seed}: {size} members, {batch:?}, joint {joint}"
        )];
        let mut world = TestCluster::new(size, config);
        world.run_until("ready", TestCluster::all_ready);
        world.run_for(SECOND / 2);
        Self {
            world,
            entropy,
            puts: Vec::new(),
            steps,
        }
    }

    fn nodes(&self) -> impl Iterator<Item = &Node<Memory>> {
        self.world.members.iter().flat_map(|member| &member.node)
    }

    /// Returns the member list of the running member that has applied the most entries.
    fn newest_list(&self) -> &Cluster {
        let newest = self.nodes().max_by_key(|it| it.machine().applied_index());
        newest.expect("a member runs").machine().cluster()
    }

    fn pick(&mut self) -> usize {
        self.entropy.below(self.world.members.len() as u64) as usize
    }

    /// Runs until the condition holds or the time has passed.
    fn wait(&mut self, nanos: u64, until: impl Fn(&TestCluster) -> bool) {
        let limit = self.world.now + nanos;
        while self.world.now < limit && self.nodes().next().is_some() && !until(&self.world) {
            self.world.advance();
        }
    }

    /// Sends a request to the leader, and waits for the reply for a limited time.
    fn request(&mut self, request: Request) -> Option<CallId> {
        self.wait(4 * SECOND, |world| world.leader().is_some());
        self.keep_one_running();
        let call = self.world.send(self.world.leader()?, request);
        self.wait(5 * SECOND, |world| world.replies.contains_key(&call));
        self.keep_one_running();
        Some(call)
    }

    fn put(&mut self) {
        let key = format!("k{}", self.steps.len());
        let call = self.request(Request::Put(put(&key, "y")));
        self.steps.push(format!("put {key}"));
        self.puts.extend(call.map(|call| (key, call)));
    }

    /// Starts the member that a running one lists at the next free URL, if there is one.
    fn start_added(&mut self) {
        let (at, list) = (self.world.members.len(), self.newest_list());
        let added = list.members().find(|it| it.peer_urls == [members::url(at)]);
        if let Some(added) = added {
            let member = Member::new(added.id, Some(initial_members(list)));
            self.world.members.push(member);
            self.world.boot(at);
        }
    }

    /// Reconnects a member, and starts it unless it has seen its removal.
    fn start(&mut self, at: usize) {
        if self.world.cut_off.remove(&at) {
            self.steps.push(format!("reconnect {at}"));
        }
        let member = &self.world.members[at];
        if member.node.is_none() && member.stopped != Some(Fault::Removed) {
            self.steps.push(format!("start {at}"));
            self.world.boot(at);
        }
    }

    /// Starts the other members if the last running one has seen its removal.
    fn keep_one_running(&mut self) {
        if self.nodes().next().is_none() {
            (0..self.world.members.len()).for_each(|at| self.start(at));
        }
    }

    /// Kills or isolates a member.
    fn stop(&mut self, at: usize) {
        if self.world.members[at].node.is_none() {
            return;
        }
        if self.entropy.one_in(4) {
            self.steps.push(format!("isolate {at}"));
            self.world.cut_off.insert(at);
        } else {
            self.steps.push(format!("kill {at}"));
            self.world.kill(at);
        }
    }

    fn take_step(&mut self) {
        let (at, count) = (self.pick(), self.world.members.len());
        let learner = self.newest_list().members().find(|it| it.learner);
        let learner = learner.map(|it| it.id);
        let (step, change) = match (self.entropy.below(10), learner) {
            (0..4, Some(learner)) => ("promote".to_owned(), members::promote(learner)),
            (kind @ 0..5, _) if count < MEMBERS_MAX => {
                let is_learner = kind % 2 == 1;
                let role = if is_learner { "learner" } else { "voter" };
                (
                    format!("add {role} {count}"),
                    members::add(count, is_learner),
                )
            }
            (0..6, _) => (
                format!("remove {at}"),
                members::remove(self.world.members[at].id),
            ),
            (6, _) => return self.put(),
            (7, _) => return self.start(at),
            _ if self.nodes().count() > 1 => return self.stop(at),
            _ => return,
        };
        self.steps.push(step);
        self.request(change);
        self.start_added();
        // A follower stores the commit index of the change only with its next write.
        if !self.entropy.one_in(3) {
            self.tighten_quorum();
        }
        let nanos = choose(&[0, SECOND / 20, 3 * SECOND], &mut self.entropy);
        self.wait(nanos, |_| false);
        self.keep_one_running();
    }

    /// Damages the disk of a stopped member and starts it. A repair uses the members of `list`.
    fn damage(&mut self, at: usize, list: Vec<InitialMember>) {
        let member = &mut self.world.members[at];
        let mut remains = remains_of(&member.disk);
        let part = choose(&["last write", "store", "log", "disk"], &mut self.entropy);
        self.steps.push(format!("damage the {part} of {at}"));
        match part {
            "last write" => {
                blank_trailer(&mut member.disk);
                return self.world.boot(at);
            }
            "store" => {}
            "log" => remains.last = None,
            _ => remains = Remains::default(),
        }
        (member.disk, member.joined) = (Disk::default(), Some(list));
        self.world.boot_with(at, Some(remains));
    }

    /// Stops most of the members that the quorum does not need.
    fn tighten_quorum(&mut self) {
        for _ in 0..4 {
            let at = self.pick();
            let mut others = Vec::from_iter(self.nodes().map(|node| node.raft().id()));
            for absent in self.world.cut_off.iter().chain([&at]) {
                others.retain(|id| *id != self.world.members[*absent].id);
            }
            let conf = self.newest_list().conf_state();
            let result = quorum::vote(&conf, |id| Some(others.contains(&id)));
            if result == VoteResult::Won && !others.is_empty() {
                self.stop(at);
            }
        }
    }

    fn run(&mut self) {
        for _ in 0..choose(&[1, 1, 2, 2, 3, 4, 5], &mut self.entropy) {
            self.take_step();
        }
        self.tighten_quorum();
        self.put();
        self.start_added();
        self.replace_quorum();
        (0..self.world.members.len()).for_each(|at| self.start(at));
        self.assert_writes_remain();
    }

    /// Stops the members with the last write, damages one of them, and runs it with the others.
    fn replace_quorum(&mut self) {
        let count = self.world.members.len();
        let (members, cut_off) = (&self.world.members, &self.world.cut_off);
        let (running, stopped): (Vec<_>, Vec<_>) =
            (0..count).partition(|at| members[*at].node.is_some() && !cut_off.contains(at));
        if running.is_empty() {
            return;
        }
        let victim = choose(&running, &mut self.entropy);
        let id = self.world.members[victim].id;
        let has_other_voter = |list: &&Cluster| {
            list.get(id).is_some() && list.members().any(|it| !it.learner && it.id != id)
        };
        let newest = Some(self.newest_list()).filter(has_other_voter);
        let newest = newest.map(initial_members);
        self.world.kill(victim);
        for at in running.iter().filter(|at| **at != victim) {
            self.stop(*at);
        }
        stopped.iter().for_each(|at| self.start(*at));
        self.wait(SECOND / 10, |_| false);
        if let Some(newest) = newest {
            // The list of a running member may be outdated. That of a removed one is a documented
            // limit.
            let is_listed = |it: &&Node<Memory>| newest.iter().any(|one| one.id == it.raft().id());
            let lists = self
                .nodes()
                .filter(is_listed)
                .map(|node| node.machine().cluster());
            let list = lists.filter(has_other_voter).map(initial_members).next();
            self.damage(victim, list.unwrap_or(newest));
        }
        for at in running {
            if self.entropy.one_in(4) {
                self.start(at);
            }
        }
        if self.entropy.one_in(3) && self.world.members[victim].node.is_some() {
            let nanos = choose(&[SECOND / 1000, SECOND / 10, 2 * SECOND], &mut self.entropy);
            self.wait(nanos, |_| false);
            self.steps.push(format!("restart {victim}"));
            self.world.kill(victim);
            let is_empty = self.world.members[victim].disk.segments.is_empty();
            self.world
                .boot_with(victim, is_empty.then(Remains::default));
        }
        self.wait(8 * SECOND, |_| false);
    }

    fn assert_writes_remain(&mut self) {
        let serves = (0..20).any(|_| {
            self.start_added();
            let call = self.request(Request::Put(put("last", "y")));
            call.is_some_and(|call| self.is_acknowledged(call))
        });
        if !serves && self.needs_force() {
            return;
        }
        assert!(serves, "no member serves after {:#?}", self.steps);
        let leader = self.world.leader().expect("a member serves");
        for (key, call) in self.puts.clone() {
            let is_lost = self.is_acknowledged(call) && self.world.get(leader, &key).is_none();
            assert!(!is_lost, "{key} is lost after {:#?}", self.steps);
        }
    }

    /// Returns true if no intact voter exists, or if only a member that cannot lead has entries
    /// that may be committed: a removed one, or a learner with a pending change.
    fn needs_force(&self) -> bool {
        let is_voter = |raft: &&Raft| raft.conf_state().is_voter(raft.id());
        let (voters, others): (Vec<_>, Vec<_>) = self.nodes().map(Node::raft).partition(is_voter);
        let Some(end) = voters.iter().map(|raft| raft.last()).max() else {
            return true;
        };
        others.iter().filter(|raft| raft.last() > end).any(|raft| {
            let pending = raft.entries(raft.applied().next(), raft.last().index, usize::MAX);
            let has_change = pending.iter().any(|it| it.kind == EntryKind::ConfChange);
            has_change || !raft.conf_state().learners.contains(&raft.id())
        })
    }

    fn is_acknowledged(&self, call: CallId) -> bool {
        self.world.replies.get(&call).is_some_and(Result::is_ok)
    }
}

fn choose<T: Copy>(choices: &[T], entropy: &mut Entropy) -> T {
    choices[entropy.below(choices.len() as u64) as usize]
}

fn initial_members(list: &Cluster) -> Vec<InitialMember> {
    let members = list.members().map(|member| InitialMember {
        id: member.id,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
    });
    members.collect()
}

fn remains_of(disk: &Disk) -> Remains {
    let mut recovery = Recovery::new();
    for (segment, bytes) in &disk.segments {
        recovery.feed(*segment, bytes).expect("an undamaged log");
    }
    recovery.remains()
}

/// Makes the last write of the log incomplete, unless it has a term, a vote or an applied entry.
fn blank_trailer(disk: &mut Disk) {
    let (before, segments) = (remains_of(disk), disk.segments.clone());
    let written = disk.segments.values_mut().rev().find_map(|bytes| {
        let end = bytes.iter().rposition(|byte| *byte != 0)?;
        Some(&mut bytes[end - end % 8..])
    });
    written.unwrap_or_default().fill(0);
    let after = remains_of(disk);
    let applied = disk.backend.contents().consistent().expect("memory");
    if (before.term, before.vote) != (after.term, after.vote) || after.last < Some(applied) {
        disk.segments = segments;
    }
}

/// Goal: the damage of one disk loses no acknowledged write, and the cluster serves again when all
/// members are back.
#[test]
fn one_damaged_disk_loses_no_write_during_member_changes() {
    (0..SEEDS).for_each(|seed| ChangingCluster::new(seed).run());
}
