//! Configuration changes: their encoding and their effect on a configuration.
//!
//! Invariants of every `ConfState` made here: voters (of either half) and learners do not overlap.
//! `learners_next` are voters of the outgoing half. `learners_next` and `auto_leave` are set only
//! in a joint configuration. The quorums of two successive configurations intersect, except after
//! `ForceNewCluster`.
//!
//! Encoding: `01 | transition | (kind | member id, big-endian u64)*`.

use std::{collections::BTreeSet, fmt};

use bytes::Bytes;

use crate::kernel::MemberId;

use super::ConfState;

/// Data of the entry that the core itself proposes to leave a joint configuration. Equals the
/// encoding of `ConfChange::leave_joint()`. An owner with its own command format recognises it by
/// comparing bytes.
pub const LEAVE_JOINT: &[u8] = &[FORMAT, 0];

const FORMAT: u8 = 1;
const CHANGE_BYTES: usize = 9;

/// Configuration changes that take effect together.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ConfChange {
    /// Changes of single members, in order. Empty to leave the joint configuration.
    pub changes: Vec<(ChangeKind, MemberId)>,
    /// Use of a joint configuration.
    pub transition: Transition,
}

/// Change of one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeKind {
    /// Adds the member as a voter, or promotes a learner.
    AddVoter,
    /// Adds the member as a learner, or demotes a voter.
    AddLearner,
    /// Removes the member.
    Remove,
    /// Makes the member the only voter and removes all others. Needs no quorum of the old
    /// configuration, so it is safe only if the other members are permanently lost.
    ForceNewCluster,
}

/// Use of a joint configuration between the old and the new one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Transition {
    /// Joint only for several changes. Left automatically.
    #[default]
    Auto,
    /// Always joint. Left automatically.
    JointImplicit,
    /// Always joint. Left by an explicit change without content.
    JointExplicit,
}

/// Reason why a change is not valid for a configuration. The entry then has no effect on any
/// member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConfChangeError {
    /// The current joint configuration must be left first.
    AlreadyJoint,
    /// There is no joint configuration to leave.
    NotJoint,
    /// The change removes all voters.
    NoVoters,
    /// More than one voter changes without a joint configuration.
    NeedsJoint,
}

impl fmt::Display for ConfChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AlreadyJoint => "the configuration is already joint",
            Self::NotJoint => "the configuration is not joint",
            Self::NoVoters => "the change removes all voters",
            Self::NeedsJoint => "more than one voter changes without a joint configuration",
        })
    }
}

impl std::error::Error for ConfChangeError {}

impl ConfChange {
    /// Returns a change of one member, without a joint configuration.
    pub fn single(kind: ChangeKind, member: MemberId) -> Self {
        Self {
            changes: vec![(kind, member)],
            transition: Transition::Auto,
        }
    }

    /// Returns the change that leaves a joint configuration.
    pub fn leave_joint() -> Self {
        Self::default()
    }

    /// Returns true if the change makes one member the only voter.
    pub fn forces_new_cluster(&self) -> bool {
        matches!(self.changes[..], [(ChangeKind::ForceNewCluster, _)])
    }

    /// Returns true if the change leaves a joint configuration.
    pub fn is_leave_joint(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns true if the change enters a joint configuration.
    pub fn needs_joint(&self) -> bool {
        match self.transition {
            Transition::Auto => self.changes.len() > 1,
            Transition::JointImplicit | Transition::JointExplicit => !self.is_leave_joint(),
        }
    }

    /// Encodes the change.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(2 + CHANGE_BYTES * self.changes.len());
        bytes.push(FORMAT);
        bytes.push(match self.transition {
            Transition::Auto => 0,
            Transition::JointImplicit => 1,
            Transition::JointExplicit => 2,
        });
        for (kind, member) in &self.changes {
            bytes.push(match kind {
                ChangeKind::AddVoter => 0,
                ChangeKind::AddLearner => 1,
                ChangeKind::Remove => 2,
                ChangeKind::ForceNewCluster => 3,
            });
            bytes.extend_from_slice(&member.get().to_be_bytes());
        }
        Bytes::from(bytes)
    }

    /// Decodes a change, or returns `None` if the bytes are not a valid encoding.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[format, transition], changes) = bytes.split_first_chunk::<2>()?;
        if format != FORMAT || changes.len() % CHANGE_BYTES != 0 {
            return None;
        }
        let transition = match transition {
            0 => Transition::Auto,
            1 => Transition::JointImplicit,
            2 => Transition::JointExplicit,
            _ => return None,
        };
        let (changes, _) = changes.as_chunks();
        let changes = changes.iter().map(decode_change).collect::<Option<_>>()?;
        Some(Self {
            changes,
            transition,
        })
    }
}

fn decode_change(&[kind, member @ ..]: &[u8; CHANGE_BYTES]) -> Option<(ChangeKind, MemberId)> {
    let kind = match kind {
        0 => ChangeKind::AddVoter,
        1 => ChangeKind::AddLearner,
        2 => ChangeKind::Remove,
        3 => ChangeKind::ForceNewCluster,
        _ => return None,
    };
    let member = MemberId::new(u64::from_be_bytes(member));
    (!member.is_zero()).then_some((kind, member))
}

impl ConfState {
    /// Returns a configuration that has only voters.
    pub fn of_voters(voters: impl IntoIterator<Item = MemberId>) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Returns true if the configuration is joint.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Returns true if the member is a voter of either half.
    pub fn is_voter(&self, id: MemberId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Returns true if the member is a learner.
    pub fn is_learner(&self, id: MemberId) -> bool {
        self.learners.contains(&id)
    }

    /// Returns all members that receive the log: voters of both halves and learners.
    pub fn members(&self) -> BTreeSet<MemberId> {
        let voters = self.voters.iter().chain(&self.voters_outgoing);
        voters.chain(&self.learners).copied().collect()
    }

    /// Returns the configuration after the change.
    pub fn changed(&self, change: &ConfChange) -> Result<Self, ConfChangeError> {
        if change.forces_new_cluster() {
            return Ok(Self::default().with_changes(change));
        }
        let next = if change.is_leave_joint() {
            self.without_outgoing()?
        } else if self.is_joint() {
            return Err(ConfChangeError::AlreadyJoint);
        } else if change.needs_joint() {
            self.joint_with(change)
        } else {
            self.with_single_steps(change)
        };
        if next.voters.is_empty() {
            return Err(ConfChangeError::NoVoters);
        }
        if !next.is_joint() && !self.is_joint() && self.voter_difference(&next) > 1 {
            return Err(ConfChangeError::NeedsJoint);
        }
        next.check();
        Ok(next)
    }

    /// Returns true if the configuration satisfies the module's invariants. One received from the
    /// network may not.
    pub fn is_sound(&self) -> bool {
        let disjoint = self.voters.is_disjoint(&self.learners)
            && self.voters_outgoing.is_disjoint(&self.learners);
        let leaving = self.learners_next.is_subset(&self.voters_outgoing)
            && self.learners_next.is_disjoint(&self.voters);
        disjoint && leaving && (self.is_joint() || !self.auto_leave)
    }

    /// Asserts the module's invariants.
    pub fn check(&self) {
        assert!(
            self.is_sound(),
            "the raft configuration is inconsistent: {self:?}"
        );
    }

    fn voter_difference(&self, other: &Self) -> usize {
        self.voters.symmetric_difference(&other.voters).count()
    }

    fn joint_with(&self, change: &ConfChange) -> Self {
        let mut next = self.clone();
        next.voters_outgoing = self.voters.clone();
        next.auto_leave = match change.transition {
            Transition::Auto | Transition::JointImplicit => true,
            Transition::JointExplicit => false,
        };
        next.with_changes(change)
    }

    fn with_single_steps(&self, change: &ConfChange) -> Self {
        self.clone().with_changes(change)
    }

    fn with_changes(mut self, change: &ConfChange) -> Self {
        for &(kind, id) in &change.changes {
            self.voters.remove(&id);
            self.learners.remove(&id);
            self.learners_next.remove(&id);
            match kind {
                ChangeKind::AddVoter | ChangeKind::ForceNewCluster => {
                    self.voters.insert(id);
                }
                // A voter of the outgoing half becomes a learner only when the joint configuration
                // is left.
                ChangeKind::AddLearner if self.voters_outgoing.contains(&id) => {
                    self.learners_next.insert(id);
                }
                ChangeKind::AddLearner => {
                    self.learners.insert(id);
                }
                ChangeKind::Remove => {}
            }
        }
        self
    }

    fn without_outgoing(&self) -> Result<Self, ConfChangeError> {
        if !self.is_joint() {
            return Err(ConfChangeError::NotJoint);
        }
        Ok(Self {
            voters: self.voters.clone(),
            voters_outgoing: BTreeSet::new(),
            learners: self.learners.union(&self.learners_next).copied().collect(),
            learners_next: BTreeSet::new(),
            auto_leave: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ids(numbers: &[u64]) -> BTreeSet<MemberId> {
        numbers.iter().copied().map(MemberId::new).collect()
    }

    fn change() -> impl Strategy<Value = ConfChange> {
        let kind = prop_oneof![
            Just(ChangeKind::AddVoter),
            Just(ChangeKind::AddLearner),
            Just(ChangeKind::Remove)
        ];
        let transition = prop_oneof![
            Just(Transition::Auto),
            Just(Transition::JointImplicit),
            Just(Transition::JointExplicit)
        ];
        let changes = prop::collection::vec((kind, (1u64..6).prop_map(MemberId::new)), 0..4);
        (changes, transition).prop_map(|(changes, transition)| ConfChange {
            changes,
            transition,
        })
    }

    #[test]
    fn a_demoted_voter_is_a_learner_after_joint() {
        let start = ConfState::of_voters([1, 2, 3].map(MemberId::new));
        let swap = ConfChange {
            changes: vec![
                (ChangeKind::AddLearner, MemberId::new(1)),
                (ChangeKind::AddVoter, MemberId::new(4)),
            ],
            transition: Transition::Auto,
        };
        let joint = start.changed(&swap).expect("a legal change");
        assert_eq!(joint.voters, ids(&[2, 3, 4]));
        assert_eq!(joint.voters_outgoing, ids(&[1, 2, 3]));
        assert_eq!(joint.learners_next, ids(&[1]));
        assert!(joint.auto_leave && !joint.is_learner(MemberId::new(1)));
        let after = joint.changed(&ConfChange::leave_joint()).expect("joint");
        assert_eq!(after.learners, ids(&[1]));
        assert_eq!(
            after.changed(&ConfChange::leave_joint()),
            Err(ConfChangeError::NotJoint)
        );
    }

    #[test]
    fn the_last_voter_stays() {
        let single = ConfState::of_voters([MemberId::new(1)]);
        let remove = ConfChange::single(ChangeKind::Remove, MemberId::new(1));
        assert_eq!(single.changed(&remove), Err(ConfChangeError::NoVoters));
        let demote = ConfChange::single(ChangeKind::AddLearner, MemberId::new(1));
        assert_eq!(single.changed(&demote), Err(ConfChangeError::NoVoters));
    }

    #[test]
    fn force_new_cluster_leaves_a_single_voter() {
        let (own, other) = (MemberId::new(4), MemberId::new(5));
        let joint = ConfState {
            voters: ids(&[1, 2, 3]),
            voters_outgoing: ids(&[1, 2]),
            learners: [own, other].into(),
            auto_leave: true,
            ..ConfState::default()
        };
        let single = ConfChange::single(ChangeKind::ForceNewCluster, own);
        assert_eq!(joint.changed(&single), Ok(ConfState::of_voters([own])));
        assert_eq!(ConfChange::decode(&single.encode()), Some(single));
    }

    #[test]
    fn the_leave_joint_entry_round_trips() {
        assert_eq!(ConfChange::leave_joint().encode(), LEAVE_JOINT);
        let decoded = ConfChange::decode(LEAVE_JOINT).expect("own format");
        assert!(decoded.is_leave_joint());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn encoding_round_trips(change in change()) {
            prop_assert_eq!(ConfChange::decode(&change.encode()), Some(change));
        }

        #[test]
        fn foreign_bytes_never_panic(bytes: Vec<u8>) {
            if let Some(change) = ConfChange::decode(&bytes) {
                prop_assert_eq!(change.encode(), bytes);
            }
        }

        #[test]
        fn successive_configurations_share_a_quorum(
            changes in prop::collection::vec(change(), 1..12),
        ) {
            let mut conf = ConfState::of_voters([1, 2, 3].map(MemberId::new));
            for change in &changes {
                let Ok(next) = conf.changed(change) else { continue };
                next.check();
                prop_assert!(!next.voters.is_empty());
                prop_assert!(quorums_intersect(&conf, &next), "{:?} -> {:?}", conf, next);
                // Entering and leaving a joint configuration must equal the changes applied to
                // plain sets.
                if next.is_joint() && !conf.is_joint() {
                    let left = next.changed(&ConfChange::leave_joint()).expect("joint");
                    prop_assert_eq!((left.voters, left.learners), naive(&conf, change));
                } else if !next.is_joint() && !conf.is_joint() {
                    let members = (next.voters.clone(), next.learners.clone());
                    prop_assert_eq!(members, naive(&conf, change));
                }
                conf = next;
            }
        }
    }

    /// Returns voters and learners after a change, computed on plain sets without safety checks.
    fn naive(conf: &ConfState, change: &ConfChange) -> (BTreeSet<MemberId>, BTreeSet<MemberId>) {
        let (mut voters, mut learners) = (conf.voters.clone(), conf.learners.clone());
        for (kind, id) in &change.changes {
            let (add_voter, add_learner) = match kind {
                ChangeKind::AddVoter => (true, false),
                ChangeKind::AddLearner => (false, true),
                ChangeKind::Remove => (false, false),
                ChangeKind::ForceNewCluster => panic!("it is no step among others"),
            };
            voters.retain(|voter| voter != id);
            learners.retain(|learner| learner != id);
            voters.extend(add_voter.then_some(*id));
            learners.extend(add_learner.then_some(*id));
        }
        (voters, learners)
    }

    /// Returns true if no two disjoint sets of members win a vote in one configuration each. Tries
    /// every split of the members.
    fn quorums_intersect(a: &ConfState, b: &ConfState) -> bool {
        use super::super::quorum::{VoteResult, vote};
        (0u32..1 << 6).all(|side| {
            let yes = |id: MemberId| Some(side & (1 << id.get()) != 0);
            let no = |id: MemberId| Some(side & (1 << id.get()) == 0);
            vote(a, yes) != VoteResult::Won || vote(b, no) != VoteResult::Won
        })
    }
}
