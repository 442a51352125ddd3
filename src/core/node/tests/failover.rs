//! Replacement of a leader that is killed or stopped, with calls in flight.

use super::*;

const MILLISECOND: u64 = 1_000_000;

/// Returns a cluster that has been idle for a second, with its leader and a follower.
fn idle_cluster(size: usize, config: NodeConfig) -> (TestCluster, usize, usize) {
    let mut world = TestCluster::new(size, config);
    world.run_until("all members", TestCluster::all_ready);
    world.run_for(1000 * MILLISECOND);
    let leader = world.leader().expect("ready members have a leader");
    (world, leader, (leader + 1) % size)
}

impl TestCluster {
    /// Runs exactly this long, even if no other event is due then.
    fn run_exactly(&mut self, nanos: u64) {
        self.schedule(0, nanos, Event::Cancel { call: CallId::ZERO });
        self.run_for(nanos);
    }

    fn await_reply(&mut self, call: CallId) -> Result<Response, ApiError> {
        self.run_until("a reply", |world| world.replies.contains_key(&call));
        self.replies.remove(&call).expect("just seen")
    }

    fn running(&self, at: usize) -> &Node<Memory> {
        self.members[at].node.as_ref().expect("the member runs")
    }

    fn send_requiring_leader(&mut self, at: usize) -> CallId {
        self.calls += 1;
        let (call, request) = (CallId::new(self.calls), Request::Put(put("k", "v")));
        let credentials = Credentials {
            require_leader: true,
            ..Credentials::default()
        };
        self.schedule(
            at,
            1,
            Event::Call {
                call,
                credentials,
                request,
            },
        );
        call
    }
}

#[test]
fn a_write_survives_a_kill_of_the_leader_at_any_moment() {
    for (size, pre_vote) in [(3, true), (3, false), (5, true)] {
        for delay in (1..1_500_000).step_by(100_000) {
            let config = NodeConfig {
                pre_vote,
                ..NodeConfig::default()
            };
            let (mut world, leader, follower) = idle_cluster(size, config);
            let (start, term) = (world.now, world.running(leader).raft().term());
            let call = world.send(follower, Request::Put(put("k", "v")));
            world.run_exactly(delay);
            world.kill(leader);
            world.await_reply(call).expect("the write succeeds");
            assert!(world.now - start < 100 * MILLISECOND);
            world.run_for(3000 * MILLISECOND);
            assert_eq!(world.running(follower).machine().store().revision(), 2);
            assert_eq!(world.running(follower).raft().term(), term.next());
        }
    }
}

#[test]
fn a_leader_that_restarts_before_the_next_dial_is_replaced() {
    let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
    let start = world.now;
    world.kill(leader);
    world.boot(leader);
    world.put(follower, "k", "v").expect("the write succeeds");
    assert!(world.now - start < 100 * MILLISECOND);
}

#[test]
fn reset_links_lose_no_write_and_cause_no_election() {
    for delay in (1..1_500_000).step_by(100_000) {
        let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
        let term = world.running(leader).raft().term();
        let call = world.send(follower, Request::Put(put("k", "v")));
        world.run_exactly(delay);
        world.reset_links(leader, follower);
        world.reset_links(leader, (leader + 2) % 3);
        world.await_reply(call).expect("the write succeeds");
        world.run_for(3000 * MILLISECOND);
        assert_eq!(world.running(follower).machine().store().revision(), 2);
        assert_eq!(world.running(follower).raft().term(), term);
    }
}

#[test]
fn a_write_is_resent_to_a_leader_that_returns_in_the_same_term() {
    let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
    let term = world.running(leader).raft().term();
    world.cut_off.insert(follower);
    world.reset_links(leader, follower);
    world.run_exactly(10 * MILLISECOND);
    let call = world.send(follower, Request::Put(put("k", "v")));
    world.run_exactly(2500 * MILLISECOND);
    assert_eq!(world.running(follower).raft().leader(), None);
    world.cut_off.clear();
    world.await_reply(call).expect("the write succeeds");
    assert_eq!(world.running(follower).machine().store().revision(), 2);
    assert_eq!(world.running(follower).raft().term(), term);
}

#[test]
fn one_member_without_resends_keeps_envelopes_out_of_the_log() {
    let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
    for resends_writes in [false, true] {
        world.kill(follower);
        world.config.resends_writes = resends_writes;
        world.boot(follower);
        world.run_until("the restart", TestCluster::all_ready);
        world.put(leader, "k", "v").expect("the write succeeds");
        let raft = world.running(leader).raft();
        let last = raft.entries(raft.last().index, raft.last().index, 1);
        let (_, session) = crate::apply::decode_command(&last[0].data).unwrap();
        assert_eq!(session.is_some(), resends_writes);
    }
}

#[test]
fn a_call_that_requires_a_leader_waits_only_for_a_quick_replacement() {
    let (mut world, mut leader, _) = idle_cluster(3, NodeConfig::default());
    for error in [None, Some(ApiError::NoLeader)] {
        world.kill(leader);
        let at = world
            .members
            .iter()
            .position(|member| member.node.is_some())
            .unwrap();
        world.run_until("the evidence", |world| {
            world.running(at).raft().leader().is_none()
        });
        let (start, call) = (world.now, world.send_requiring_leader(at));
        assert_eq!(world.await_reply(call).err(), error);
        assert!(world.now - start < 300 * MILLISECOND);
        leader = world.leader().unwrap_or(leader);
    }
}

#[test]
fn a_terminated_leader_completes_its_calls() {
    let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
    let start = world.now;
    let before = world.send(leader, Request::Put(put("a", "v")));
    world.schedule(leader, 2, Event::Signal(Signal::Terminate));
    world.run_exactly(3);
    let after = [leader, follower].map(|at| world.send(at, Request::Put(put("b", "v"))));
    for call in [before, after[0], after[1]] {
        world.await_reply(call).expect("the write succeeds");
    }
    world.run_until("the stop", |world| world.members[leader].stopped.is_some());
    assert!(world.now - start < 50 * MILLISECOND);
    assert_eq!(world.running(follower).machine().store().revision(), 4);
}
