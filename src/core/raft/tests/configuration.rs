//! Configurations, their changes, and the default limits.

use super::*;
use crate::{
    kernel::ReadId,
    raft::{ChangeKind, ConfChange, Transition},
};

fn joint_add(member: u64) -> ConfChange {
    ConfChange {
        transition: Transition::JointImplicit,
        ..ConfChange::single(ChangeKind::AddVoter, id(member))
    }
}

/// Commits a change with the replies of members 2 and 3, and applies it.
fn commit_change(raft: &mut Raft, change: &ConfChange) {
    raft.propose_conf_change(change.encode()).unwrap();
    raft.flush();
    let index = raft.last().index.get();
    (2..=3).for_each(|from| raft.receive(from, 2, append_reply(2, index)));
    raft.flush();
    raft.apply_conf_change(change);
}

#[test]
fn the_default_configuration_has_pre_votes_and_no_limit_of_zero() {
    let config = config(1);
    assert!(config.pre_vote && config.check_quorum);
    let limits = [
        config.append_bytes_max,
        config.inflight_bytes_max,
        config.uncommitted_bytes_max,
        config.apply_bytes_max,
    ];
    assert!(limits.iter().all(|bytes| *bytes >= 1 << 20), "{limits:?}");
}

#[test]
fn damaged_changes_are_not_decoded() {
    let valid = ConfChange::single(ChangeKind::Remove, id(1))
        .encode()
        .to_vec();
    let damages: [fn(&mut Vec<u8>); 3] = [
        |bytes| bytes[0] = 2,
        |bytes| bytes.push(0),
        |bytes| bytes[10] = 0,
    ];
    for damage in damages {
        let mut bytes = valid.clone();
        damage(&mut bytes);
        assert_eq!(ConfChange::decode(&bytes), None, "{bytes:?}");
    }
}

#[test]
fn leaving_a_joint_configuration_enters_none() {
    let leave = ConfChange {
        transition: Transition::JointExplicit,
        ..ConfChange::leave_joint()
    };
    assert!(!leave.needs_joint());
}

#[test]
fn contradictory_configurations_are_not_sound() {
    let joint = ConfState {
        voters_outgoing: [id(1), id(9)].into(),
        ..voters(2)
    };
    assert!(joint.is_sound());
    let damages: [fn(&mut ConfState); 4] = [
        |conf| conf.learners = [id(9)].into(),
        |conf| conf.learners_next = [id(8)].into(),
        |conf| conf.learners_next = [id(1)].into(),
        |conf| {
            *conf = ConfState {
                auto_leave: true,
                ..voters(2)
            }
        },
    ];
    for damage in damages {
        let mut conf = joint.clone();
        damage(&mut conf);
        assert!(!conf.is_sound(), "{conf:?}");
    }
}

#[test]
fn a_joint_configuration_counts_as_a_change_only_on_the_leader() {
    let mut raft = leader(3);
    assert!(!raft.is_changing());
    let explicit = ConfChange {
        transition: Transition::JointExplicit,
        ..joint_add(4)
    };
    commit_change(&mut raft, &explicit);
    raft.on_applied(raft.committed());
    assert!(raft.is_changing());
    raft.receive(2, 3, heartbeat(0));
    assert!(!raft.is_changing());
}

#[test]
fn a_joint_configuration_is_left_when_a_transfer_is_given_up() {
    let ends: [fn(&mut Raft); 2] = [
        |raft| raft.transfer_leadership(id(1)),
        |raft| raft.ticks(ELECTION_TICKS),
    ];
    for end in ends {
        let mut raft = leader(3);
        commit_change(&mut raft, &joint_add(4));
        raft.transfer_leadership(id(2));
        raft.on_applied(raft.committed());
        assert_eq!(raft.last().index.get(), 4, "a transfer accepts no entry");
        end(&mut raft);
        assert_eq!((raft.transferee(), raft.last().index.get()), (None, 5));
    }
}

#[test]
fn a_new_member_counts_as_active_until_the_next_quorum_check() {
    let mut raft = leader(3);
    commit_change(
        &mut raft,
        &ConfChange::single(ChangeKind::AddLearner, id(4)),
    );
    assert!(raft.progress_of(4).recent_active && raft.progress_of(4).learner);
    assert!(!new_leader_with(config(1), 3).progress_of(2).recent_active);
}

#[test]
fn only_the_removal_of_the_transferee_ends_a_transfer() {
    for (removed, transferee) in [(3, None), (2, Some(id(3)))] {
        let mut raft = leader(3);
        raft.transfer_leadership(id(3));
        raft.apply_conf_change(&ConfChange::single(ChangeKind::Remove, id(removed)));
        assert_eq!(raft.transferee(), transferee);
    }
}

#[test]
fn a_smaller_quorum_commits_entries_and_confirms_reads_at_once() {
    let mut raft = leader(2);
    raft.propose(Bytes::new()).unwrap();
    for read in [1, 2] {
        raft.read_index(ReadId::new(read)).unwrap();
        raft.flush();
    }
    raft.apply_conf_change(&ConfChange::single(ChangeKind::Remove, id(2)));
    assert_eq!(raft.committed().get(), 4);
    assert_eq!(raft.flush().read_states.len(), 2);
}

#[test]
fn a_forced_member_ignores_the_changes_before_its_own() {
    let mut raft = follower(1, 3);
    raft.force_new_cluster();
    let add = ConfChange::single(ChangeKind::AddVoter, id(2));
    assert_eq!(raft.apply_conf_change(&add), voters(1));
    raft.apply_conf_change(&ConfChange::single(ChangeKind::ForceNewCluster, id(1)));
    assert!(!raft.is_forced());
    assert_eq!(raft.apply_conf_change(&add), voters(2));
}
