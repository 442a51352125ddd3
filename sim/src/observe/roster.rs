//! Records the cluster membership: the member list after each applied index, and the configuration
//! in effect on each member. Checks quorums.
//!
//! Quorums are computed here and not by functions of the core, so that errors in those are
//! detected.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use fated_core::{
    kernel::{EntryId, LogIndex, MemberId},
    membership::Cluster,
    node::{Node, members_digest},
    raft::{ConfState, EntryKind, Role},
};
use fated_proto::fated::command::ConfChangeCommand;
use prost::Message;

use super::{Violation, guarantees::INVALID_CHANGE_IS_REJECTED};
use crate::{counters::Counters, device::store::Store};

/// All member lists that were applied.
#[derive(Default, Debug)]
pub struct Roster {
    /// Highest index applied by a member that is not being removed.
    newest: LogIndex,
    /// Member list after that index.
    cluster: Arc<Cluster>,
    at: BTreeMap<LogIndex, Arc<Cluster>>,
    /// Configuration in effect on each member after its last turn in the current run.
    effective_configurations: BTreeMap<MemberId, ConfState>,
    /// Member list of each member after its last turn in the current run.
    known: BTreeMap<MemberId, Arc<Cluster>>,
    /// Number of changes of the newest member list.
    version: u64,
    /// End of the log at the last of these changes. A later entry is written with its commit index.
    pub end_at_change: LogIndex,
    /// Highest commit index of a leader without a change in progress.
    settled_commit: LogIndex,
    /// Members that have applied their own removal.
    left: BTreeSet<MemberId>,
    /// Promoted learners that have not been checked yet, each with an index that was committed
    /// before its promotion was proposed.
    pub promoted: Vec<(MemberId, u64)>,
}

impl Roster {
    /// Returns the newest applied member list.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Returns the member list that a member has applied in its current run.
    pub fn known_to(&self, id: MemberId) -> Option<&Cluster> {
        self.known.get(&id).map(|cluster| &**cluster)
    }

    /// Returns the member list at an applied index, and all later ones.
    pub fn since(&self, index: LogIndex) -> impl Iterator<Item = &Cluster> {
        let first = self.at.range(..=index).next_back();
        let lists = self.at.range(first.map_or(LogIndex::ZERO, |(at, _)| *at)..);
        lists.map(|(_, cluster)| &**cluster)
    }

    /// Returns true if any member, including itself, has applied the removal of this member.
    pub fn has_left(&self, id: MemberId) -> bool {
        self.cluster.is_removed(id) || self.left.contains(&id)
    }

    /// Returns the number of changes of the newest member list.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Drops all member lists after an index, which were lost with their members.
    pub fn begin_anew(&mut self, last: LogIndex) {
        self.at.split_off(&last.next());
        self.newest = self.newest.min(last);
        if let Some((_, cluster)) = self.at.last_key_value() {
            self.cluster = cluster.clone();
        }
    }

    /// Clears the volatile state of a member that starts.
    pub fn on_boot(&mut self, member: MemberId) {
        self.effective_configurations.remove(&member);
        self.known.remove(&member);
    }

    /// Returns true if `holds` is true for a quorum of the configuration that the member used in
    /// its last turn. If the configuration changed in that turn, either one suffices.
    pub fn reached(&self, node: &Node<Store>, holds: impl Fn(MemberId) -> bool) -> bool {
        self.bases(node).iter().any(|base| reached(base, &holds))
    }

    /// Returns the configurations that a member may have used in its last turn.
    pub fn bases(&self, node: &Node<Store>) -> Vec<ConfState> {
        let now = node.raft().conf_state();
        let before = self
            .effective_configurations
            .get(&node.member())
            .unwrap_or(now);
        match before == now {
            true => vec![now.clone()],
            false => vec![before.clone(), now.clone()],
        }
    }

    /// Checks the membership of a member after its turn. Returns true if a configuration change
    /// took effect in it.
    pub fn on_turn(
        &mut self,
        node: &Node<Store>,
        applied_before: Option<LogIndex>,
        counters: &mut Counters,
    ) -> Result<bool, Violation> {
        let (raft, machine) = (node.raft(), node.machine());
        let applied = machine.applied_index();
        let known = self.effective_configurations.get(&node.member());
        let changed = known.is_some_and(|known| known != raft.conf_state());
        if changed || known.is_none() {
            let conf = raft.conf_state().clone();
            self.effective_configurations.insert(node.member(), conf);
        }
        // During the installation of a snapshot, the applied index of raft is ahead of the state.
        if applied_before == Some(applied) || raft.applied() != applied {
            return Ok(false);
        }
        // A member that forces a new cluster changes its configuration before its log contains the
        // change.
        if machine.conf_state() != *raft.conf_state() && !raft.is_forced() {
            let message = format!(
                "{:x?} at {applied}: raft has {:?}, the stored members are {:?}",
                node.member(),
                raft.conf_state(),
                machine.conf_state()
            );
            return Err(Violation::new("raft and stored members agree", message));
        }
        if !applied.is_zero() {
            self.compare(node, applied, counters)?;
        }
        if raft.role() == Role::Leader && !raft.is_changing() {
            self.settled_commit = self.settled_commit.max(raft.committed());
        }
        Ok(changed && applied_before.is_some())
    }

    fn compare(
        &mut self,
        node: &Node<Store>,
        applied: LogIndex,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let cluster = node.machine().cluster();
        let found = match self.at.get(&applied) {
            Some(known) if **known != *cluster => {
                let message = format!(
                    "after index {applied}, {:x?} has {cluster:?} and another had {known:?}",
                    node.member()
                );
                return Err(Violation::new("one member set after one index", message));
            }
            Some(known) => known.clone(),
            None if *self.cluster == *cluster => self.cluster.clone(),
            None => Arc::new(cluster.clone()),
        };
        // A removal that only the removed member has applied does not count for the cluster yet.
        if cluster.is_removed(node.member()) {
            self.left.insert(node.member());
        } else if applied > self.newest {
            self.newest = applied;
            if found != self.cluster {
                count(&self.cluster, cluster, counters);
                let votes = |id| cluster.get(id).is_some_and(|listed| !listed.learner);
                let learners = self.cluster.members().filter(|listed| listed.learner);
                let promoted = learners.map(|listed| listed.id).filter(|id| votes(*id));
                // A later change, such as the end of a joint configuration, is not applied yet.
                let raft = node.raft();
                let log = raft.entries(raft.first().index.next(), applied, usize::MAX);
                let change = log.iter().rfind(|it| it.kind == EntryKind::ConfChange);
                let index = change.map_or(applied, |entry| entry.id.index);
                // The leader does not count the entries that it has not written yet.
                let index = index.min(self.settled_commit).get();
                self.promoted.extend(promoted.map(|id| (id, index)));
                self.cluster = found.clone();
                (self.version, self.end_at_change) = (self.version + 1, raft.last().index);
            }
        }
        self.known.insert(node.member(), found.clone());
        self.at.insert(applied, found);
        Ok(())
    }

    /// Checks that a leader appends a configuration change only after the previous one has taken
    /// effect, and only if it was validated against the resulting members.
    pub fn one_change(&self, node: &Node<Store>, last_before: LogIndex) -> Result<(), Violation> {
        let raft = node.raft();
        let last = raft.last().index;
        let from = raft.applied().max(raft.first().index).next();
        if last <= last_before || last < from {
            return Ok(());
        }
        let entries = raft.entries(from, last, usize::MAX);
        let changes = entries
            .iter()
            .filter(|entry| entry.kind == EntryKind::ConfChange);
        let mut earlier = None;
        for change in changes {
            let (member, id) = (node.member(), change.id);
            let earlier = earlier.replace(id);
            if id.term != raft.term() || id.index <= last_before {
                continue;
            }
            if let Some(earlier) = earlier {
                let message = format!("{member:x?} accepted {id:?} while {earlier:?} is pending");
                let guarantee = "one change of the members at a time";
                return Err(Violation::new(guarantee, message));
            }
            let command = ConfChangeCommand::decode(change.data.clone()).unwrap_or_default();
            if ![0, members_digest(raft.conf_state())].contains(&command.members_digest) {
                let message = format!("{member:x?} accepted the outdated {command:?} as {id:?}");
                return Err(Violation::new(INVALID_CHANGE_IS_REJECTED, message));
            }
        }
        Ok(())
    }
}

/// Returns the last configuration change in a member's log. `known` is the previous result, for a
/// log that ended at `last_before`.
pub fn last_change(
    node: &Node<Store>,
    known: Option<EntryId>,
    last_before: EntryId,
) -> Option<EntryId> {
    let raft = node.raft();
    let (first, last) = (raft.first().index, raft.last());
    let is_in_log = |id: &EntryId| raft.term_at(id.index) == Some(id.term);
    if last == last_before {
        return known;
    }
    // The known change may have been overwritten. In that case, search the whole log.
    let from = match is_in_log(&last_before) {
        true => last_before.index.max(first).next(),
        false => first.next(),
    };
    if last.index < from {
        return known.filter(is_in_log);
    }
    let entries = raft.entries(from, last.index, usize::MAX);
    let mut changes = entries.iter().rev();
    let newest = changes.find(|entry| entry.kind == EntryKind::ConfChange);
    newest.map(|entry| entry.id).or(known.filter(is_in_log))
}

/// Returns the counter for the stage of a configuration change when the run of a member ends, or
/// `None` if it was in effect.
pub fn stage_counter(change: EntryId, commit: LogIndex, applied: LogIndex) -> Option<&'static str> {
    if change.index > commit {
        Some("members: run ended with a change in the log, not committed")
    } else if change.index > applied {
        Some("members: run ended with a change committed, not applied")
    } else {
        None
    }
}

/// Returns true if `holds` is true for a majority of the voters, in both halves of a joint
/// configuration.
pub fn reached(conf: &ConfState, holds: impl Fn(MemberId) -> bool) -> bool {
    [&conf.voters, &conf.voters_outgoing]
        .into_iter()
        .all(|voters| {
            let holders = voters.iter().filter(|id| holds(**id)).count();
            voters.is_empty() || 2 * holders > voters.len()
        })
}

fn count(before: &Cluster, after: &Cluster, counters: &mut Counters) {
    if before.members().next().is_none() {
        return;
    }
    for member in after.members() {
        match before.get(member.id) {
            None if member.learner => counters.hit("members: learner added"),
            None => counters.hit("members: voter added"),
            Some(old) if old.learner && !member.learner => {
                counters.hit("members: learner promoted");
            }
            Some(old) if old.peer_urls != member.peer_urls => counters.hit("members: moved"),
            Some(_) => {}
        }
    }
    let removed = before.members().filter(|old| after.get(old.id).is_none());
    counters.add("members: removed", removed.count() as u64);
    let joint = |cluster: &Cluster| !cluster.conf_state().voters_outgoing.is_empty();
    match (joint(before), joint(after)) {
        (false, true) => counters.hit("members: joint configuration entered"),
        (true, false) => counters.hit("members: joint configuration left"),
        (true, true) | (false, false) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        let ids = |numbers: &[u64]| numbers.iter().copied().map(MemberId::new).collect();
        let conf = ConfState {
            voters: ids(&[1, 2, 3, 4]),
            voters_outgoing: ids(&[1, 2, 3]),
            ..ConfState::default()
        };
        let held = |numbers: &'static [u64]| move |id: MemberId| numbers.contains(&id.get());
        assert!(reached(&conf, held(&[1, 2, 4])));
        assert!(!reached(&conf, held(&[1, 2])), "half of four");
        assert!(!reached(&conf, held(&[1, 4, 9])), "one of three");
    }
}
