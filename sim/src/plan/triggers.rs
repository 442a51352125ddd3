//! Faults that begin when a member emits a certain effect or reaches a certain state, instead of at
//! a fixed time.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::faults::{FaultKind, Target};

/// Condition at which a fault hits the first member that meets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Trigger {
    /// The member emits an effect of the kind that `pick` selects among the kinds that the run has
    /// had so far. Its later disk and link operations of that turn do not start before the fault.
    /// With `then_peer`, the receiver of a frame crashes shortly afterwards.
    Effect { pick: u64, then_peer: bool },
    /// The member ends a turn in this situation.
    Situation(Situation),
    /// The member ends the first turn after this step of the run.
    Step(u64),
}

/// Fault that can hit a single member at any moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum MemberFault {
    Kill,
    PowerCut,
    Pause,
    Terminate,
    Isolate,
    Reset,
    StalledDisk,
}

impl MemberFault {
    /// All faults.
    pub const ALL: [Self; 7] = [
        Self::Kill,
        Self::PowerCut,
        Self::Pause,
        Self::Terminate,
        Self::Isolate,
        Self::Reset,
        Self::StalledDisk,
    ];

    /// Returns this fault for one member.
    pub fn at(self, member: usize) -> FaultKind {
        let target = Target::Member(member);
        match self {
            Self::Kill => FaultKind::Kill { target },
            Self::PowerCut => FaultKind::PowerCut { target },
            Self::Pause => FaultKind::Pause { target },
            Self::Terminate => FaultKind::Terminate { target },
            Self::Isolate => FaultKind::Isolate {
                target,
                inbound: true,
                outbound: true,
                hold: false,
            },
            Self::Reset => FaultKind::Reset { target },
            Self::StalledDisk => FaultKind::StalledDisk { target },
        }
    }

    /// Returns the member fault that a planned fault is, if any.
    pub fn of(kind: &FaultKind) -> Option<Self> {
        let is_same =
            |fault: &Self| std::mem::discriminant(&fault.at(0)) == std::mem::discriminant(kind);
        Self::ALL.into_iter().find(is_same)
    }
}

/// Role of a member in Raft.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum MemberRole {
    Leader,
    Follower,
    /// A candidate or a pre-candidate.
    Candidate,
    Learner,
}

/// Work that a member has begun and not finished.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Activity {
    WritesLog,
    /// Creates or removes segments.
    ChangesSegments,
    /// Commits or defragments the backend, or installs a snapshot.
    ChangesBackend,
    ReadsRecords,
    SendsSnapshot,
    ReceivesSnapshot,
    HasUncommittedEntries,
    HasUnappliedEntries,
    ChangesMembers,
    IsJoint,
    TransfersLeadership,
    FailsOver,
    Compacts,
    RevokesLeases,
    HasOpenCalls,
    Starts,
    Stops,
}

impl Activity {
    /// All activities, in the order of their bits in a [`MemberState`].
    pub const ALL: [Self; 17] = [
        Self::WritesLog,
        Self::ChangesSegments,
        Self::ChangesBackend,
        Self::ReadsRecords,
        Self::SendsSnapshot,
        Self::ReceivesSnapshot,
        Self::HasUncommittedEntries,
        Self::HasUnappliedEntries,
        Self::ChangesMembers,
        Self::IsJoint,
        Self::TransfersLeadership,
        Self::FailsOver,
        Self::Compacts,
        Self::RevokesLeases,
        Self::HasOpenCalls,
        Self::Starts,
        Self::Stops,
    ];

    /// Returns the bit of this activity.
    pub fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// A role with two concurrent activities. They are equal for a single one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Situation {
    pub role: MemberRole,
    pub activities: [Activity; 2],
}

impl fmt::Display for Situation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second] = self.activities;
        write!(f, "{:?} {first:?} {second:?}", self.role)
    }
}

/// Role and all activities of a member after a turn.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MemberState {
    pub role: MemberRole,
    /// Set of [`Activity::bit`]s.
    pub activities: u32,
}

impl MemberState {
    /// Returns true if the member is in this situation.
    pub fn is_in(self, situation: Situation) -> bool {
        let bits = situation.activities[0].bit() | situation.activities[1].bit();
        self.role == situation.role && self.activities & bits == bits
    }

    /// Returns all situations that the member is in.
    pub fn situations(self) -> impl Iterator<Item = Situation> {
        let active = Activity::ALL.into_iter();
        let active = active.filter(move |activity| self.activities & activity.bit() != 0);
        active.clone().flat_map(move |first| {
            let later = active.clone().filter(move |second| *second >= first);
            later.map(move |second| Situation {
                role: self.role,
                activities: [first, second],
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Activity, MemberRole, MemberState};

    #[test]
    fn a_state_is_in_each_pair_of_its_activities() {
        let active = [Activity::WritesLog, Activity::Compacts, Activity::Stops];
        let state = MemberState {
            role: MemberRole::Leader,
            activities: active.iter().map(|activity| activity.bit()).sum(),
        };
        let all = MemberState {
            activities: u32::MAX,
            ..state
        };
        let matching: Vec<_> = all.situations().filter(|one| state.is_in(*one)).collect();
        assert_eq!(matching.len(), 6);
        assert_eq!(state.situations().collect::<Vec<_>>(), matching);
    }
}
