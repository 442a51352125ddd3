//! Tests of the log line that reports a promotion. Scripts wait for it before they use a member.

use super::*;

const PROMOTED: &str = "this member was promoted to a voter";

/// Returns three voters and a learner that has just requested its promotion.
fn cluster_with_learner() -> (TestCluster, usize) {
    let config = NodeConfig {
        promote_itself: true,
        ..quick()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(300_000_000);
    let learner = world.join(0, true);
    world.run_until("the learner serves", |world| world.members[learner].ready);
    (world, learner)
}

/// Returns the messages of a member about its promotion.
fn promotion_lines(world: &TestCluster, at: usize) -> Vec<&str> {
    let lines = world.logs.iter().filter(|(from, _)| *from == at);
    let messages = lines.map(|(_, line)| line.message.as_str());
    messages.filter(|text| text.contains("promot")).collect()
}

fn voters(world: &TestCluster) -> usize {
    let node = world.members[0].node.as_ref().expect("the member runs");
    node.raft().conf_state().voters.len()
}

/// Goal: a member reports its promotion only when it accepts the requests of a voter. Method: its
/// log stalls, so the leader's response arrives before it can apply the change.
#[test]
fn a_promotion_is_logged_when_it_is_applied() {
    let (mut world, learner) = cluster_with_learner();
    let until = world.now + 3 * SECOND;
    world.stalled_until.insert((learner, IoQueue::Wal), until);
    world.run_until("the promotion", |world| voters(world) == 4);
    // The leader may have rejected a first request.
    world.logs.retain(|(_, line)| line.message == PROMOTED);
    world.run_for(SECOND);
    let rejected = world.put(learner, "a", "1");
    assert_eq!(rejected, Err(ApiError::NotSupportedForLearner));
    assert_eq!(promotion_lines(&world, learner), [""; 0]);
    world.run_for(2 * SECOND);
    assert_eq!(promotion_lines(&world, learner), [PROMOTED]);
    world.put(learner, "a", "1").expect("it is a voter");
}

/// Goal: a member reports its promotion, and no failure, if the leader's response is lost.
#[test]
fn a_promotion_is_logged_without_a_response() {
    let (mut world, learner) = cluster_with_learner();
    world.cut_off.insert(learner);
    world.run_until("the promotion", |world| voters(world) == 4);
    world.run_for(10_000_000);
    world.cut_off.clear();
    world.run_for(20 * SECOND);
    assert_eq!(promotion_lines(&world, learner), [PROMOTED]);
}

/// Goal: a learner that is removed does not report a promotion.
#[test]
fn a_removal_is_not_logged_as_a_promotion() {
    let mut world = TestCluster::new(1, quick());
    world.run_until("ready", TestCluster::all_ready);
    let learner = world.join(0, true);
    world.settle();
    let request = remove(world.members[learner].id);
    world.call(0, request).expect("a learner can be removed");
    world.run_until("it stops", |world| world.members[learner].stopped.is_some());
    assert_eq!(promotion_lines(&world, learner), [""; 0]);
}
