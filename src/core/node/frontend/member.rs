//! Ids and current role of this member, as last reported to the frontend.
//!
//! Invariant: a corrupt member stays corrupt until it restarts.

use crate::{
    kernel::{ClusterId, MemberId, Response, Term},
    node::{NodeConfig, respond},
    raft::{Role, RoleChange},
};

/// The member on which the frontend runs.
#[derive(Debug)]
pub(super) struct LocalMember {
    id: MemberId,
    cluster: ClusterId,
    names: respond::MemberNames,
    role: RoleChange,
    leader_changes: u64,
    learner: bool,
    corrupt: bool,
}

impl LocalMember {
    /// Creates a follower without a leader.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            id: config.member,
            cluster: config.cluster,
            names: respond::MemberNames::from_config(&config.initial_members),
            role: RoleChange {
                role: Role::Follower,
                term: Term::ZERO,
                leader: None,
            },
            leader_changes: 0,
            learner: false,
            corrupt: false,
        }
    }

    /// Stores the new role. Returns true if the leader has changed.
    pub fn on_role(&mut self, role: RoleChange) -> bool {
        let leader_changed = role.leader != self.role.leader;
        self.role = role;
        self.leader_changes += u64::from(leader_changed);
        leader_changed
    }

    pub fn set_learner(&mut self, learner: bool) {
        self.learner = learner;
    }

    pub fn on_corrupt(&mut self) {
        self.corrupt = true;
    }

    pub fn id(&self) -> MemberId {
        self.id
    }

    pub fn role(&self) -> RoleChange {
        self.role
    }

    pub fn leader(&self) -> Option<MemberId> {
        self.role.leader
    }

    /// Returns the number of leader changes since boot. The loss of a leader counts as one.
    pub fn leader_changes(&self) -> u64 {
        self.leader_changes
    }

    pub fn is_leader(&self) -> bool {
        self.role.role == Role::Leader
    }

    pub fn is_learner(&self) -> bool {
        self.learner
    }

    pub fn is_corrupt(&self) -> bool {
        self.corrupt
    }

    /// Adds the ids, the term and the configured member names to a response.
    pub fn fill_response(&self, response: &mut Response) {
        respond::fill(response, &self.names, self.cluster, self.id, self.role.term);
    }
}
