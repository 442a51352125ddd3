//! Arms and fires the faults that wait for an effect or a situation of a member, and records which
//! situations faults have hit.
//!
//! Invariant: a triggered fault begins at the end of the turn that meets its trigger. The disk and
//! link operations that follow the triggering effect are held until a pause ends, and are lost in a
//! crash.

use std::collections::BTreeSet;

use fated_core::{
    kernel::{DiskOp, Effect, IoQueue, LinkOp, Response},
    node::Node,
    raft::{ProgressState, Role},
};

use crate::{
    device::store::Store,
    plan::{
        draw,
        triggers::{Activity, MemberFault, MemberRole, MemberState, Trigger},
    },
    search::Coverage,
    world::{
        env::Environment,
        hosts::{Hosts, member::SimMember},
        network::Network,
    },
};

/// Kind of an effect: whether its member leads, its class, and its variant within the class.
type EffectKind = (bool, u8, u8);

/// Faults that wait for their trigger, by their number in the plan.
#[derive(Default, Debug)]
pub struct Triggers {
    /// Kinds of the effects so far. Recorded only if the plan has triggers for effects.
    seen: Option<BTreeSet<EffectKind>>,
    /// Armed faults, and whether the receiver of a frame crashes too.
    effects: Vec<(EffectKind, usize, bool)>,
    /// Armed faults that wait for a situation or a step.
    turns: Vec<(Trigger, usize)>,
    /// Fault that an effect of the current turn has triggered.
    fired: Option<FiredTrigger>,
    pub coverage: Coverage,
}

/// Fault that has to begin now.
#[derive(Clone, Copy, Debug)]
pub struct FiredTrigger {
    pub number: usize,
    /// Receiver of the triggering frame, if it has to crash too.
    pub peer: Option<usize>,
}

impl Triggers {
    /// Starts to record the kinds of effects.
    pub fn record_effects(&mut self) {
        self.seen.get_or_insert_default();
    }

    /// Lets a fault wait for its trigger.
    pub fn arm(&mut self, number: usize, trigger: Trigger) {
        match trigger {
            Trigger::Effect { pick, then_peer } => {
                // Each kind is equally likely, however rare its effects are.
                let seen = self.seen.get_or_insert_default();
                let kind = seen.iter().nth(draw::usize(pick) % seen.len().max(1));
                self.effects
                    .extend(kind.map(|kind| (*kind, number, then_peer)));
            }
            Trigger::Situation(_) | Trigger::Step(_) => self.turns.push((trigger, number)),
        }
    }

    /// Drops all faults that wait.
    pub fn disarm(&mut self) {
        self.seen = None;
        self.effects.clear();
        self.turns.clear();
    }

    /// Returns the effect, unless it follows a triggering effect and has to be held.
    pub fn intercept(
        &mut self,
        env: &mut Environment,
        (hosts, network): (&mut Hosts, &Network),
        at: usize,
        effect: Effect,
    ) -> Option<Effect> {
        let Some(seen) = &mut self.seen else {
            return Some(effect);
        };
        if self.fired.is_some() {
            if !matches!(effect, Effect::Disk { .. } | Effect::Link(_)) {
                return Some(effect);
            }
            let is_write = matches!(&effect, Effect::Disk { op, .. } if op.queue() == IoQueue::Wal);
            env.counters.hit(match is_write {
                true => "trigger: fault before a log write of the same turn",
                false => "trigger: fault before another operation of the same turn",
            });
            hosts[at].held_effects.push(effect);
            return None;
        }
        let Some((class, variant)) = classify(&effect) else {
            return Some(effect);
        };
        let kind = (hosts[at].is_leader, class, variant);
        seen.insert(kind);
        if let Some(position) = self.effects.iter().position(|(armed, ..)| *armed == kind) {
            let (_, number, then_peer) = self.effects.remove(position);
            let peer = match &effect {
                Effect::Link(LinkOp::Send { link, .. }) if then_peer => network.peer_of(at, *link),
                _ => None,
            };
            env.counters.hit("trigger: fault at an effect");
            self.fired = Some(FiredTrigger { number, peer });
        }
        Some(effect)
    }

    /// Drops the fault of a turn in which the member has halted.
    pub fn on_halt(&mut self) {
        self.fired = None;
    }

    /// Records the state of a member after its turn, and returns the fault that has to begin.
    pub fn on_turn(
        &mut self,
        env: &mut Environment,
        member: &mut SimMember,
        node: &Node<Store>,
    ) -> Option<FiredTrigger> {
        let Some(fault_ms) = env.fault_phase_ms().filter(|_| !env.faults_ended()) else {
            return self.fired.take();
        };
        let state = state_of(member, node);
        if member.state.replace(state) != Some(state) {
            self.coverage.states.entry(state).or_insert(fault_ms);
        }
        self.fired.take().or_else(|| {
            let position = self.turns.iter().position(|(trigger, _)| match trigger {
                Trigger::Situation(situation) => state.is_in(*situation),
                Trigger::Step(step) => env.trace.steps() > *step,
                Trigger::Effect { .. } => false,
            })?;
            let (_, number) = self.turns.remove(position);
            Some(FiredTrigger { number, peer: None })
        })
    }

    /// Records that a fault hits a member.
    pub fn on_hit(&mut self, member: &SimMember, fault: MemberFault) {
        self.coverage
            .hits
            .extend(member.state.map(|state| (state, fault)));
    }
}

/// Returns the class and the variant of an effect that a fault can follow.
fn classify(effect: &Effect) -> Option<(u8, u8)> {
    Some(match effect {
        // The first two bytes of a frame identify the kind of its message.
        Effect::Link(LinkOp::Send { bytes, .. }) => (*bytes.first()?, *bytes.get(1)?),
        Effect::Link(LinkOp::Dial { .. }) => (100, 0),
        Effect::Link(LinkOp::Close { .. }) => (100, 1),
        Effect::Disk { op, .. } => (101, disk_variant(op)),
        Effect::Reply { result, .. } => match result {
            Ok(Response::Put(_) | Response::DeleteRange(_)) => (102, 0),
            Ok(Response::Compact(_)) => (102, 1),
            Ok(Response::LeaseGrant(_) | Response::LeaseKeepAlive(_)) => (102, 2),
            Ok(Response::Auth(_)) => (102, 3),
            Ok(Response::MemberAdd(_) | Response::MemberPromote(_)) => (102, 4),
            Ok(Response::MemberRemove(_)) => (102, 5),
            Ok(_) | Err(_) => (102, 6),
        },
        Effect::Stream { .. } => (103, 0),
        Effect::Ready => (104, 0),
        Effect::Log(_) | Effect::Halt(_) => return None,
    })
}

fn disk_variant(op: &DiskOp) -> u8 {
    match op {
        DiskOp::WalPrepare { .. } => 0,
        DiskOp::WalWrite { .. } => 1,
        DiskOp::WalRemove { .. } => 2,
        DiskOp::Commit { .. } => 3,
        DiskOp::Defragment { .. } => 4,
        DiskOp::RemoveReplaced => 5,
        DiskOp::SnapshotOpen { .. } => 6,
        DiskOp::SnapshotRead { .. } => 7,
        DiskOp::SnapshotClose { .. } => 8,
        DiskOp::StageOpen { .. } => 9,
        DiskOp::StageWrite { .. } => 10,
        DiskOp::StageSeal { .. } => 11,
        DiskOp::StageInstall { .. } => 12,
        DiskOp::StageDrop { .. } => 13,
        DiskOp::Read { .. } => 14,
    }
}

fn state_of(member: &SimMember, node: &Node<Store>) -> MemberState {
    let (raft, machine) = (node.raft(), node.machine());
    let role = match raft.role() {
        Role::Leader => MemberRole::Leader,
        Role::Follower if raft.is_learner() => MemberRole::Learner,
        Role::Follower => MemberRole::Follower,
        Role::PreCandidate | Role::Candidate => MemberRole::Candidate,
    };
    let is_busy = |queue| {
        member
            .io_queues
            .get(&queue)
            .is_some_and(|state| state.is_busy())
    };
    let is_active = |activity: &Activity| match activity {
        Activity::WritesLog => is_busy(IoQueue::Wal),
        Activity::ChangesSegments => is_busy(IoQueue::Segments),
        Activity::ChangesBackend => is_busy(IoQueue::Backend),
        Activity::ReadsRecords => is_busy(IoQueue::Read),
        Activity::SendsSnapshot => {
            member.is_leader
                && raft
                    .progress()
                    .any(|(_, to)| to.state == ProgressState::Snapshot)
        }
        Activity::ReceivesSnapshot => member.receives_snapshot,
        Activity::HasUncommittedEntries => raft.last().index > raft.committed(),
        Activity::HasUnappliedEntries => raft.committed() > raft.applied(),
        Activity::ChangesMembers => member.is_leader && raft.is_changing(),
        Activity::IsJoint => raft.conf_state().is_joint(),
        Activity::TransfersLeadership => raft.transferee().is_some(),
        Activity::FailsOver => raft.is_failing_over(),
        Activity::Compacts => machine.store().compaction_running(),
        Activity::RevokesLeases => machine.lessor().revoking() > 0,
        Activity::HasOpenCalls => member.calls.has_open(),
        Activity::Starts => !member.serving,
        Activity::Stops => member.terminating,
    };
    let activities = Activity::ALL.into_iter().filter(is_active);
    MemberState {
        role,
        activities: activities.map(Activity::bit).sum(),
    }
}
