//! Tests of member changes on simulated time: validation, joining and removal.

mod promotion;

use super::*;
use crate::{
    kernel::{ConfState, metric::MetricValue},
    raft::ProgressState,
};

pub(super) fn url(at: usize) -> String {
    format!("http://127.0.0.1:{at}")
}

pub(super) fn add(at: usize, is_learner: bool) -> Request {
    Request::MemberAdd(rpc::MemberAddRequest {
        peer_ur_ls: vec![url(at)],
        is_learner,
    })
}

pub(super) fn remove(id: MemberId) -> Request {
    Request::MemberRemove(rpc::MemberRemoveRequest { id: id.get() })
}

pub(super) fn promote(id: MemberId) -> Request {
    Request::MemberPromote(rpc::MemberPromoteRequest { id: id.get() })
}

#[test]
fn a_learner_that_has_stopped_is_not_promoted() {
    let mut world = TestCluster::new(1, quick());
    world.run_until("ready", TestCluster::all_ready);
    let learner = world.join(0, true);
    world.run_for(3 * SECOND);
    world.kill(learner);
    world.run_for(3 * SECOND);
    let request = promote(world.members[learner].id);
    assert_eq!(
        world.call(0, request).err(),
        Some(ApiError::LearnerNotReady)
    );
}

/// Goal: a promotion that waits for another change is validated against the resulting voters. Two
/// voters keep their quorum with a third one that has stopped, but a single voter does not.
#[test]
fn a_promotion_is_validated_again_after_a_concurrent_removal() {
    let mut world = TestCluster::new(2, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(500_000_000);
    let leader = world.leader().expect("there is a leader");
    let learner = world.join(leader, true);
    // With these entries, the learner keeps nine tenths of the log.
    for _ in 0..60 {
        world.put(leader, "a", "1").expect("there is a quorum");
    }
    world.settle();
    world.run_for(SECOND);
    world.kill(learner);
    world.run_for(3 * SECOND);
    let removal = world.send(leader, remove(world.members[1 - leader].id));
    let promotion = world.call(leader, promote(world.members[learner].id));
    assert_eq!(promotion.err(), Some(ApiError::LearnerNotReady));
    world.run_until("the removal", |world| world.replies.contains_key(&removal));
    assert!(world.replies[&removal].is_ok());
    world.put(leader, "a", "2").expect("there is a quorum");
}

/// Goal: an append through an incoming link does not count as lost. Each reply would then cause two
/// more appends. Method: writes directly after a join, before the leader has dialled again.
#[test]
fn a_member_that_the_leader_cannot_dial_gets_each_entry_once() {
    let mut world = TestCluster::new(2, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(500_000_000);
    let leader = world.leader().expect("there is a leader");
    world.join(leader, true);
    for _ in 0..60 {
        world.put(leader, "a", "1").expect("there is a quorum");
        assert!(world.queue.len() < 50, "{} events", world.queue.len());
    }
}

/// Goal: a failed dial does not restart the replication through an incoming link. The leader would
/// send all unacknowledged entries again each second, which can exceed the capacity of the link.
#[test]
fn a_failed_dial_does_not_interrupt_the_replication() {
    let mut world = TestCluster::new(3, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let leader = world.leader().expect("there is a leader");
    let follower = (leader + 1) % 3;
    world.proxy_outages.insert((leader, follower));
    world.reset_links(leader, follower);
    world.run_for(SECOND);
    let end = world.now + 3 * SECOND;
    while world.now < end {
        world.advance();
        let node = world.members[leader].node.as_ref().expect("it runs");
        for (_, view) in node.raft().progress() {
            assert_eq!(view.state, ProgressState::Replicate);
        }
    }
}

/// Goal: of two removals that are valid only on their own, one takes effect. Method: one of four
/// voters has stopped. A follower validates its removal before the leader's is committed, and its
/// proposal reaches the leader after that.
#[test]
fn a_forwarded_change_is_dropped_after_a_concurrent_change() {
    for delay in [0, LINK_NANOS] {
        let mut world = TestCluster::new(4, quick());
        world.run_until("ready", TestCluster::all_ready);
        let leader = world.leader().expect("there is a leader");
        let [follower, other, stopped] = [1, 2, 3].map(|offset| (leader + offset) % 4);
        world.kill(stopped);
        world.run_for(3 * SECOND);
        let first = world.send(leader, remove(id_of(other)));
        world.run_for(delay);
        let second = world.call(follower, remove(id_of(follower)));
        assert!(second.is_err());
        world.run_until("the removal", |world| world.replies.contains_key(&first));
        assert!(world.replies[&first].is_ok());
        world.put(leader, "a", "1").expect("there is a quorum");
    }
}

pub(super) fn quick() -> NodeConfig {
    NodeConfig {
        health_interval: Duration::from_millis(100),
        ..NodeConfig::default()
    }
}

impl TestCluster {
    /// Adds a member and starts it with an empty disk.
    pub(super) fn join(&mut self, via: usize, is_learner: bool) -> usize {
        let at = self.members.len();
        let added = match self.call(via, add(at, is_learner)) {
            Ok(Response::MemberAdd(added)) => added,
            other => panic!("{other:?}"),
        };
        let told = added.members.iter().map(|member| InitialMember {
            id: MemberId::new(member.id),
            name: member.name.clone(),
            peer_urls: member.peer_ur_ls.clone(),
        });
        let id = MemberId::new(added.member.expect("the new member").id);
        self.members.push(Member::new(id, Some(told.collect())));
        self.boot(at);
        at
    }

    /// Returns the configuration of the cluster. Asserts that it is the same in the state and in
    /// raft, on every running member.
    fn common_configuration(&self) -> ConfState {
        let nodes = self
            .members
            .iter()
            .filter_map(|member| member.node.as_ref());
        let mut all = nodes.map(|node| {
            let stored = node.machine().cluster().conf_state();
            let raft = node.raft().conf_state().clone();
            assert_eq!(stored, raft, "the stored members and raft's differ");
            stored
        });
        let first = all.next().expect("somebody runs");
        assert!(all.all(|other| other == first), "members differ");
        first
    }

    fn settle(&mut self) {
        self.run_until("all equal", |world| {
            let alive = world.members.iter().filter(|member| member.node.is_some());
            world.state_hashes().len() == 1 && alive.clone().all(|member| member.ready)
        });
    }
}

/// Goal: a cluster grows from one member to three and shrinks again without a restart. A restarted
/// member keeps its role.
#[test]
fn a_cluster_adds_and_removes_members() {
    let mut world = TestCluster::new(1, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.put(0, "a", "1").expect("acknowledged");
    let second = world.join(0, false);
    world.settle();
    world.run_for(200_000_000);
    let learner = world.join(second, true);
    world.settle();
    let conf = world.common_configuration();
    assert_eq!(conf.voters.len(), 2);
    assert_eq!(conf.learners, BTreeSet::from([world.members[learner].id]));
    let refused = world.put(learner, "b", "2");
    assert_eq!(refused, Err(ApiError::NotSupportedForLearner));
    // The learner status survives a restart, both in the state and in raft.
    world.kill(learner);
    world.boot(learner);
    world.settle();
    assert_eq!(world.common_configuration(), conf);
    assert_eq!(
        world.put(learner, "b", "2"),
        Err(ApiError::NotSupportedForLearner)
    );
    // A follower has to forward the promotion to the leader.
    let follower = 1 - world.leader().expect("there is a leader");
    let id = world.members[learner].id;
    world.call(follower, promote(id)).expect("it has caught up");
    let again = world.call(follower, promote(id));
    assert_eq!(again, Err(ApiError::MemberNotLearner));
    world.settle();
    assert_eq!(world.common_configuration().voters.len(), 3);
    world.put(learner, "b", "2").expect("it votes now");
    world.run_for(200_000_000);
    let first = world.members[0].id;
    world.call(second, remove(first)).expect("two are left");
    world.run_until("the removed member stops", |world| {
        world.members[0].stopped == Some(Fault::Removed)
    });
    // The removal is stored on its disk.
    world.boot(0);
    world.run_until("it stops again", |world| {
        world.members[0].stopped == Some(Fault::Removed)
    });
    world.settle();
    assert_eq!(world.common_configuration().voters.len(), 2);
    assert_eq!(world.get(second, "a"), Some("1".into()));
}

/// Goal: a learner that joined automatically becomes a voter without a client call, but only once
/// it has everything that the cluster had committed. Method: the learner is disconnected from all
/// members at first.
#[test]
fn a_learner_is_promoted_once_it_is_current() {
    let config = NodeConfig {
        promote_itself: true,
        snapshot_count: 10,
        catchup_entries: 2,
        ..quick()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(300_000_000);
    let joined = world.members.len();
    world.cut_off.insert(joined);
    assert_eq!(world.join(0, true), joined);
    for round in 0..30 {
        world.put(0, "a", &round.to_string()).expect("acknowledged");
    }
    world.run_for(3_000_000_000);
    let id = world.members[joined].id;
    let learners = world.members[0].node.as_ref().map(|node| {
        let conf = node.machine().cluster().conf_state();
        conf.learners
    });
    assert_eq!(learners, Some(BTreeSet::from([id])), "it holds nothing yet");
    world.cut_off.clear();
    world.run_until("it votes", |world| {
        let nodes = world
            .members
            .iter()
            .filter_map(|member| member.node.as_ref());
        let mut confs = nodes.map(|node| node.raft().conf_state());
        confs.all(|conf| conf.voters.len() == 4 && conf.voters.contains(&id))
    });
    world.put(joined, "b", "1").expect("it serves");
    // After a restart it is still a voter and requests no promotion.
    world.kill(joined);
    world.boot(joined);
    world.settle();
    assert_eq!(world.common_configuration().voters.len(), 4);
}

/// Goal: a promotion that waits at a leader while it is deposed reaches the next leader.
#[test]
fn a_promotion_survives_a_change_of_leader() {
    let mut world = TestCluster::new(3, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(300_000_000);
    let learner = world.join(0, true);
    world.settle();
    let leader = world.leader().expect("there is a leader");
    world.cut_off.insert(leader);
    let call = world.send(leader, promote(world.members[learner].id));
    world.run_until("another leader", |world| {
        let leads = |member: &Member| {
            member
                .node
                .as_ref()
                .is_some_and(|node| node.raft().role() == crate::raft::Role::Leader)
        };
        (0..3).any(|at| at != leader && leads(&world.members[at]))
    });
    world.run_for(300_000_000);
    world.cut_off.clear();
    world.run_until("the response", |world| world.replies.contains_key(&call));
    assert!(world.replies[&call].is_ok(), "{:?}", world.replies[&call]);
}

/// Goal: after the permanent loss of the other members, one member forms a new cluster with
/// everything in its log, including entries just acknowledged or not known to be committed. The new
/// cluster can grow. Method: all three members fail at the same time, so that most entries are only
/// in the log. Then one of them, first the leader and then a follower, forces a new cluster.
#[test]
fn one_member_can_force_a_new_cluster() {
    for follows in [false, true] {
        let mut world = TestCluster::new(3, quick());
        world.run_until("ready", TestCluster::all_ready);
        let leader = world.leader().expect("there is a leader");
        let own = (leader + usize::from(follows)) % 3;
        for round in 0..20 {
            world
                .put(own, "a", &round.to_string())
                .expect("acknowledged");
        }
        (0..3).for_each(|at| world.kill(at));
        // Without the flag, the member waits for a quorum that never forms.
        world.boot(own);
        world.run_for(5_000_000_000);
        assert!(!world.members[own].ready);
        world.kill(own);
        world.config.force_new_cluster = true;
        world.boot(own);
        world.run_until("it serves", |world| world.members[own].ready);
        let id = world.members[own].id;
        assert_eq!(world.common_configuration().voters, BTreeSet::from([id]));
        assert_eq!(world.get(own, "a"), Some("19".into()));
        world.put(own, "b", "1").expect("it is the only one");
        // The next start is without the flag. The member fails before it has stored anything else.
        world.config.force_new_cluster = false;
        world.kill(own);
        world.boot(own);
        world.run_until("it serves", |world| world.members[own].ready);
        assert_eq!(world.get(own, "b"), Some("1".into()));
        let joined = world.join(own, false);
        world.settle();
        assert_eq!(world.get(joined, "a"), Some("19".into()));
        // If a lost member returns, it is notified of its removal.
        let other = (own + 1) % 3;
        world.boot(other);
        world.run_until("the lost member stops", |world| {
            world.members[other].stopped == Some(Fault::Removed)
        });
        assert_eq!(world.common_configuration().voters.len(), 2);
    }
}

/// Goal: a forced member does not follow a running member whose addition is only in its log.
#[test]
fn a_forced_member_ignores_a_member_of_its_log() {
    let config = NodeConfig {
        batch_interval: Duration::from_hours(1),
        ..quick()
    };
    let mut world = TestCluster::new(2, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(3 * SECOND);
    let leader = world.leader().expect("there is a leader");
    world.join(leader, false);
    world.run_for(3 * SECOND);
    let own = 1 - leader;
    world.put(own, "a", "1").expect("acknowledged");
    (0..2).for_each(|at| world.kill(at));
    world.config.force_new_cluster = true;
    world.boot(own);
    world.run_until("it serves", |world| world.members[own].ready);
    assert_eq!(world.leader(), Some(own));
}

/// Goal: a removed member cannot force a new cluster, and reports the reason.
#[test]
fn a_removed_member_does_not_force_new_cluster() {
    let mut world = TestCluster::new(3, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(300_000_000);
    let id = world.members[2].id;
    world.call(0, remove(id)).expect("two are left");
    world.run_until("the removed member stops", |world| {
        world.members[2].stopped == Some(Fault::Removed)
    });
    world.config.force_new_cluster = true;
    world.boot(2);
    let Some(Fault::State(reason)) = &world.members[2].stopped else {
        panic!("it runs");
    };
    assert!(reason.contains("was removed from its cluster"), "{reason}");
}

/// Goal: the leader of a two-member cluster can be removed at any time. The other member always
/// receives the removal, because it could not become leader otherwise. Method: the other member
/// does not receive the commit, and the leader restarts right after it.
#[test]
fn the_leader_of_two_members_can_be_removed() {
    let mut world = TestCluster::new(2, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(300_000_000);
    let leader = world.leader().expect("there is a leader");
    let (id, other) = (world.members[leader].id, 1 - leader);
    let call = world.send(leader, remove(id));
    world.run_until("the leader is out", |world| {
        let node = world.members[leader].node.as_ref().expect("it runs");
        node.machine().cluster().is_removed(id)
    });
    world.queue.retain(|_, (at, _, _)| *at != other);
    world.cut_off.insert(other);
    world.run_for(500_000_000);
    let node = world.members[other].node.as_ref().expect("it runs");
    assert!(!node.machine().cluster().is_removed(id), "it has not heard");
    assert!(!world.replies.contains_key(&call), "nobody else knows yet");
    world.kill(leader);
    world.cut_off.clear();
    world.boot(leader);
    world.run_until("the other leads", |world| world.leader() == Some(other));
    world.run_until("the removed member stops", |world| {
        world.members[leader].stopped == Some(Fault::Removed)
    });
    world.put(other, "a", "1").expect("it is the only one now");
}

/// Goal: a member with a lost disk can be replaced. Method: the member is removed while it is down,
/// and another one joins with an empty disk. The new member restarts before its promotion.
#[test]
fn a_member_with_a_lost_disk_is_replaced() {
    let config = NodeConfig {
        snapshot_count: 10,
        catchup_entries: 2,
        ..quick()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(200_000_000);
    world.kill(2);
    let lost = world.members[2].id;
    world.run_for(1_200_000_000);
    world
        .call(0, remove(lost))
        .expect("one that is down may go");
    for round in 0..30 {
        world.put(0, "a", &round.to_string()).expect("two of two");
    }
    let third = world.join(0, true);
    world.settle();
    world.kill(third);
    world.boot(third);
    let id = world.members[third].id;
    world.settle();
    world.call(1, promote(id)).expect("it has caught up");
    world.settle();
    let expected: BTreeSet<MemberId> = [0, 1, third].map(|at| world.members[at].id).into();
    assert_eq!(world.common_configuration().voters, expected);
    // The old disk returns with a state from before the removal. The member is notified and stops.
    let terms = |world: &TestCluster| {
        world.members[0]
            .node
            .as_ref()
            .map(|node| node.raft().term())
    };
    let before = terms(&world);
    world.boot(2);
    world.run_until("the zombie stops", |world| {
        world.members[2].stopped == Some(Fault::Removed)
    });
    assert_eq!(terms(&world), before, "it disturbed nobody");
    assert_eq!(world.get(third, "a"), Some("29".into()));
}

/// Goal: invalid member changes are rejected with etcd's errors and have no effect.
#[test]
fn invalid_member_changes_return_etcds_errors() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let before = world.common_configuration();
    let bad = |urls: &[&str]| rpc::MemberAddRequest {
        peer_ur_ls: urls.iter().map(|url| (*url).to_owned()).collect(),
        is_learner: false,
    };
    for urls in [&[][..], &["nonsense"], &["http://h"], &["http://h:1/path"]] {
        let refused = world.call(0, Request::MemberAdd(bad(urls)));
        assert_eq!(refused, Err(ApiError::MemberBadUrls), "{urls:?}");
    }
    // The members are connected, but not for five seconds yet.
    assert_eq!(world.call(0, add(9, false)), Err(ApiError::Unhealthy));
    assert_eq!(world.call(0, add(9, true)), Err(ApiError::Unhealthy));
    let (own, other) = (world.members[0].id, world.members[1].id);
    assert_eq!(world.call(0, remove(own)), Err(ApiError::Unhealthy));
    assert_eq!(
        world.call(0, remove(MemberId::new(99))),
        Err(ApiError::MemberNotFound)
    );
    assert_eq!(
        world.call(0, promote(MemberId::new(99))),
        Err(ApiError::MemberNotFound)
    );
    assert_eq!(
        world.call(1, promote(other)),
        Err(ApiError::MemberNotLearner)
    );
    let update = |id: MemberId, at| {
        Request::MemberUpdate(rpc::MemberUpdateRequest {
            id: id.get(),
            peer_ur_ls: vec![url(at)],
        })
    };
    assert_eq!(world.call(0, update(own, 1)), Err(ApiError::PeerUrlExist));
    assert_eq!(
        world.call(0, update(MemberId::new(99), 7)),
        Err(ApiError::MemberNotFound)
    );
    world.run_for(6_000_000_000);
    assert_eq!(world.call(0, add(1, false)), Err(ApiError::PeerUrlExist));
    assert_eq!(world.common_configuration(), before);
    world.call(0, add(8, true)).expect("all are healthy now");
    assert_eq!(world.call(0, add(9, true)), Err(ApiError::TooManyLearners));
    // The learner was never started, so it is not ready. It is not a voter, so its absence does not
    // matter.
    let learner = *world
        .common_configuration()
        .learners
        .first()
        .expect("one learner");
    assert_eq!(
        world.call(1, promote(learner)),
        Err(ApiError::LearnerNotReady)
    );
    world
        .call(2, remove(learner))
        .expect("a learner may always go");
    // Voters that were never started prevent the addition of a third one.
    world.call(0, add(8, false)).expect("three of four");
    world.call(0, add(9, false)).expect("three of five");
    let third = world.call(0, add(10, false));
    assert_eq!(third, Err(ApiError::MemberNotEnoughStarted));
}

/// Goal: a member change is validated against the member set at the time of the call, even by a
/// member that lags behind. Method: the log write of a follower is stalled while a learner is
/// added. Then the follower receives a request for a second learner, which exceeds the limit.
#[test]
fn member_changes_use_the_latest_member_set() {
    let mut world = TestCluster::new(3, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(6_000_000_000);
    let leader = world.leader().expect("there is a leader");
    let (behind, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let until = world.now + 900_000_000;
    world.stalled_until.insert((behind, IoQueue::Wal), until);
    world.call(leader, add(8, true)).expect("the first learner");
    assert_eq!(
        world.call(behind, add(9, true)),
        Err(ApiError::TooManyLearners)
    );
    // Without a leader, the change is rejected at once with a specific error.
    world.kill(leader);
    world.kill(other);
    world.run_for(3_000_000_000);
    let started_at = world.now;
    assert_eq!(world.call(behind, add(9, false)), Err(ApiError::Unhealthy));
    assert!(world.now - started_at < 10_000_000, "answered at once");
}

/// Goal: a member without a leader rejects no change because of its outdated member list. Method:
/// it misses a change, and receives the opposite one directly after its restart.
#[test]
fn an_outdated_member_list_rejects_no_change() {
    let config = NodeConfig {
        strict_reconfig: false,
        ..quick()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let leader = world.leader().unwrap();
    let stale = (leader + 1) % 3;
    let add_learner = |world: &mut TestCluster, at| match world.call(at, add(8, true)) {
        Ok(Response::MemberAdd(added)) => MemberId::new(added.member.unwrap().id),
        other => panic!("{other:?}"),
    };
    world.kill(stale);
    let learner = add_learner(&mut world, leader);
    world.boot(stale);
    world.call(stale, remove(learner)).unwrap();

    let learner = add_learner(&mut world, stale);
    world.run_for(SECOND);
    world.kill(stale);
    world.call(leader, remove(learner)).unwrap();
    world.boot(stale);
    add_learner(&mut world, stale);
}

/// Goal: concurrent member changes are applied one after the other. Method: three members are added
/// through the leader at the same time.
#[test]
fn concurrent_member_changes_are_serialized() {
    let config = NodeConfig {
        learners_max: 3,
        joint_changes: true,
        ..quick()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(500_000_000);
    let leader = world.leader().expect("there is a leader");
    let calls: Vec<_> = (3..6)
        .map(|at| world.send(leader, add(at, at < 5)))
        .collect();
    world.run_until("all answers", |world| {
        calls.iter().all(|call| world.replies.contains_key(call))
    });
    for call in &calls {
        assert!(matches!(world.replies[call], Ok(Response::MemberAdd(_))));
    }
    world.settle();
    world.run_until("the joint configuration is left", |world| {
        let nodes = world
            .members
            .iter()
            .filter_map(|member| member.node.as_ref());
        nodes
            .into_iter()
            .all(|node| !node.raft().conf_state().is_joint())
    });
    let conf = world.common_configuration();
    assert_eq!((conf.voters.len(), conf.learners.len()), (4, 2));
}

/// Returns the sum of a metric over all peers of a member.
fn sum(world: &TestCluster, at: usize, name: &str) -> u64 {
    let node = world.members[at].node.as_ref().expect("it runs");
    let metrics = node.metrics().into_iter();
    let values = metrics.filter(|metric| metric.name == name);
    let values = values.map(|metric| match metric.value {
        MetricValue::Counter(value) | MetricValue::Gauge(value) => value,
        MetricValue::Histogram(_) => panic!("{name} is no number"),
    });
    values.sum()
}

/// Goal: a member that loses its network without closing its links counts as disconnected and
/// unhealthy, both for the others and for itself. It counts as connected again soon after the
/// network returns. Method: messages are dropped while the links stay open.
#[test]
fn a_disconnected_member_is_unhealthy() {
    let mut world = TestCluster::new(3, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(300_000_000);
    let active = |world: &TestCluster, at| sum(world, at, "etcd_network_active_peers");
    assert_eq!([0, 1, 2].map(|at| active(&world, at)), [2, 2, 2]);
    let known = sum(&world, 0, "etcd_network_known_peers");
    assert_eq!(known, 3, "it knows itself, too");
    world.cut_off.insert(2);
    world.run_for(2_100_000_000);
    assert_eq!([0, 1, 2].map(|at| active(&world, at)), [1, 1, 0]);
    assert_eq!(world.call(0, add(9, false)), Err(ApiError::Unhealthy));
    let other = world.members[1].id;
    assert_eq!(world.call(0, remove(other)), Err(ApiError::Unhealthy));
    world.run_for(10_000_000_000);
    world.cut_off.clear();
    world.run_for(1_500_000_000);
    assert_eq!([0, 1, 2].map(|at| active(&world, at)), [2, 2, 2]);
    world.put(2, "a", "1").expect("it serves again");
    world.call(0, add(9, false)).expect("all are healthy");
}

/// Goal: a member that was paused does not consider the others silent. Method: time passes
/// repeatedly without a step of any member.
#[test]
fn a_pause_does_not_make_peers_silent() {
    let mut world = TestCluster::new(3, quick());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(300_000_000);
    for _ in 0..20 {
        world.now += 5_000_000_000;
        world.run_for(700_000_000);
    }
    for at in 0..3 {
        let lost = sum(&world, at, "etcd_network_disconnected_peers_total");
        assert_eq!(lost, 0, "member {at} gave links up");
    }
}
