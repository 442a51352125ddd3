//! Replacement of a leader that is killed or stopped, with calls in flight.

use super::*;
use crate::kernel::limits::APPLIED_ID_RANGES_MAX;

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

    /// Resets the links between two members, and lets a proxy close the dials between them.
    fn start_proxy_outage(&mut self, a: usize, b: usize) {
        self.has_proxies = true;
        self.proxy_outages.extend([(a, b), (b, a)]);
        self.reset_links(a, b);
    }

    fn send_move_leader(&mut self, at: usize, to: usize) -> CallId {
        let target_id = id_of(to).get();
        self.send(
            at,
            Request::MoveLeader(rpc::MoveLeaderRequest { target_id }),
        )
    }

    /// Sends more writes than the duplicate filter has ranges, each followed by a cancelled one.
    /// Returns those that are not cancelled.
    fn send_writes_with_gaps(&mut self, at: usize) -> Vec<CallId> {
        let pair = |_| {
            let [kept, call] =
                ["kept", "cancelled"].map(|key| self.send(at, Request::Put(put(key, "v"))));
            self.schedule(at, 1, Event::Cancel { call });
            kept
        };
        (0..=APPLIED_ID_RANGES_MAX).map(pair).collect()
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
fn a_link_left_over_from_a_partition_does_not_delay_a_failover() {
    let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
    let left_over = Event::LinkUp {
        link: LinkId::new(1001),
        peer: id_of(leader),
        outgoing: false,
    };
    world.schedule(follower, 1, left_over);
    world.run_exactly(MILLISECOND);
    world.reset_links(leader, follower);
    world.run_exactly(1000 * MILLISECOND);
    world.kill(leader);
    world.run_exactly(100 * MILLISECOND);
    assert!(world.leader().is_some());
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

#[test]
fn a_leader_behind_a_proxy_is_replaced_without_a_timeout() {
    for size in [3, 5] {
        let (mut world, leader, follower) = idle_cluster(size, NodeConfig::default());
        let (start, term) = (world.now, world.running(leader).raft().term());
        world.has_proxies = true;
        world.kill(leader);
        world.put(follower, "k", "v").expect("the write succeeds");
        assert!(world.now - start < 150 * MILLISECOND);
        assert_eq!(world.running(follower).raft().term(), term.next());
    }
}

#[test]
fn a_proxy_outage_at_one_follower_changes_no_term() {
    // The follower loses either only the leader, or both other members.
    for lost in [&[0][..], &[0, 2]] {
        let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
        let term = world.running(leader).raft().term();
        for step in lost {
            world.start_proxy_outage(follower, (leader + step) % 3);
        }
        world.run_exactly(200 * MILLISECOND);
        assert_eq!(world.running(follower).failovers(), 1);
        world.run_for(5000 * MILLISECOND);
        world.proxy_outages.clear();
        world.put(follower, "k", "v").expect("the write succeeds");
        assert_eq!(world.leader(), Some(leader));
        assert_eq!(world.running(follower).raft().term(), term);
    }
}

#[test]
fn a_proxy_outage_at_the_leader_is_no_evidence_if_it_is_short_or_inbound() {
    for is_inbound in [false, true] {
        let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
        let followers = [follower, (leader + 2) % 3];
        for at in followers {
            world.start_proxy_outage(leader, at);
        }
        world.run_exactly(40 * MILLISECOND);
        world
            .proxy_outages
            .retain(|(_, to)| is_inbound && *to == leader);
        world.run_for(5000 * MILLISECOND);
        assert_eq!(followers.map(|at| world.running(at).failovers()), [0, 0]);
        assert_eq!(world.leader(), Some(leader));
    }
}

/// Returns a cluster and a follower that has lost its leader, with a write that it had forwarded.
/// The leader has received that write only if `arrives`.
fn isolated_write(config: NodeConfig, arrives: bool) -> (TestCluster, usize, CallId) {
    let (mut world, leader, follower) = idle_cluster(3, config);
    world.put(follower, "earlier", "v").unwrap();
    let call = world.send(follower, Request::Put(put("k", "v")));
    if arrives {
        world.run_exactly(2);
    }
    world.cut_off.insert(follower);
    world.run_exactly(10 * MILLISECOND);
    world.reset_links(leader, follower);
    world.run_until("the loss of the leader", |world| {
        world.running(follower).raft().leader().is_none()
    });
    (world, follower, call)
}

/// Returns the number of times that the key of `isolated_write` was written.
fn versions(world: &mut TestCluster, at: usize) -> Vec<i64> {
    let request = rpc::RangeRequest {
        key: "k".into(),
        ..Default::default()
    };
    let Ok(Response::Range(range)) = world.call(at, Request::Range(request)) else {
        panic!("the read fails");
    };
    range.kvs.iter().map(|kv| kv.version).collect()
}

#[test]
fn a_lost_write_takes_effect_once_after_many_cancelled_ones() {
    let (mut world, follower, call) = isolated_write(NodeConfig::default(), false);
    let later = world.send_writes_with_gaps(follower);
    world.run_exactly(MILLISECOND);
    world.cut_off.clear();
    for call in later.into_iter().chain([call]) {
        world.await_reply(call).expect("the write succeeds");
    }
    world.run_for(3000 * MILLISECOND);
    assert_eq!(versions(&mut world, follower), [1]);
    assert_eq!(world.state_hashes().len(), 1);
}

#[test]
fn a_skipped_write_is_not_repeated_if_a_snapshot_may_contain_it() {
    let config = NodeConfig {
        snapshot_count: 2,
        catchup_entries: 2,
        ..NodeConfig::default()
    };
    let (mut world, follower, call) = isolated_write(config, true);
    let leader = world.leader().unwrap();
    for _ in 0..20 {
        world.put(leader, "other", "v").unwrap();
    }
    world.run_for(300 * MILLISECOND);
    world.cut_off.clear();
    // A later write is applied after the snapshot and before the resend.
    world.run_until("the snapshot", |world| {
        world.running(follower).machine().store().revision() > 20
    });
    world.put(follower, "later", "v").unwrap();
    assert!(!world.replies.contains_key(&call));
    assert_eq!(world.await_reply(call).err(), Some(ApiError::Timeout));
    assert_eq!(versions(&mut world, follower), [1]);
}

#[test]
fn concurrent_transfers_elect_one_target_in_the_next_term() {
    let (mut world, leader, follower) = idle_cluster(5, NodeConfig::default());
    let (start, term) = (world.now, world.running(leader).raft().term());
    let calls = [1, 2, 3, 4, 1].map(|step| world.send_move_leader(leader, (leader + step) % 5));
    let errors = calls.map(|call| world.await_reply(call).err());
    let lost = Some(ApiError::NotLeader);
    assert_eq!(errors, [None, lost, lost, lost, None]);
    assert!(world.now - start < 50 * MILLISECOND);
    world.run_for(3000 * MILLISECOND);
    assert_eq!(world.leader(), Some(follower));
    assert_eq!(world.running(follower).raft().term(), term.next());
}

#[test]
fn a_stop_during_a_transfer_adds_no_second_candidate() {
    let (mut world, leader, _) = idle_cluster(5, NodeConfig::default());
    // A stop prefers the lowest id.
    let target = (0..5).rfind(|at| *at != leader).unwrap();
    let call = world.send_move_leader(leader, target);
    world.schedule(leader, 2, Event::Signal(Signal::Terminate));
    world.run_exactly(LINK_NANOS + 3);
    let candidates = (0..5).filter(|at| world.running(*at).raft().role() == Role::Candidate);
    assert_eq!(Vec::from_iter(candidates), [target]);
    world.await_reply(call).expect("the transfer succeeds");
}

#[test]
fn a_transfer_follows_one_to_a_silent_member() {
    let (mut world, leader, silent) = idle_cluster(3, NodeConfig::default());
    world.cut_off.insert(silent);
    let calls = [silent, (leader + 2) % 3].map(|to| world.send_move_leader(leader, to));
    let errors = calls.map(|call| world.await_reply(call).err());
    assert_eq!(errors, [Some(ApiError::NotLeader), None]);
}

/// Goal: a proposal that was damaged before its frame got a checksum halts no member.
#[test]
fn an_undecodable_proposal_is_not_appended() {
    use crate::raft::{Body, EntryKind, Message};

    let (mut world, leader, follower) = idle_cluster(3, NodeConfig::default());
    let mut links = world.links.iter();
    let found = links.find(|(end, other)| (end.0, other.0) == (leader, follower));
    let (&(_, link), _) = found.expect("the members are connected");
    let kinds = [EntryKind::Normal, EntryKind::Auth, EntryKind::ConfChange];
    let entries = Vec::from(kinds.map(|kind| (kind, Bytes::from_static(&[0xff]))));
    let bytes = wire::encode_raft(&Message {
        from: id_of(follower),
        to: id_of(leader),
        term: world.running(leader).raft().term(),
        body: Body::Propose {
            boot: 1,
            sequence: 1,
            entries,
        },
    });
    world.step(leader, vec![Event::Frame { link, bytes }]);
    world.put(follower, "k", "v").expect("the write succeeds");
    let mut messages = world.logs.iter().map(|(_, line)| &line.message);
    assert!(messages.any(|message| message.starts_with("dropped a proposal")));
}

/// Goal: a snapshot on a slow link causes no change of leader, which would restart it. Method: only
/// chunks and acknowledgments arrive, and only those of the current term count.
#[test]
fn snapshot_traffic_replaces_the_heartbeats_behind_it() {
    use fated_proto::fated::peer::{PeerMessage, SnapshotAck, SnapshotChunk, peer_message::Body};

    for is_current in [true, false] {
        let (mut world, leader, follower) = idle_cluster(2, NodeConfig::default());
        let term = world.running(leader).raft().term().get() - u64::from(!is_current);
        let chunk = Body::SnapshotChunk(SnapshotChunk {
            term,
            ..SnapshotChunk::default()
        });
        let ack = Body::SnapshotAck(SnapshotAck {
            term,
            ..SnapshotAck::default()
        });
        world.cut_off.insert(follower);
        for _ in 0..10 {
            for (at, body) in [(follower, chunk.clone()), (leader, ack.clone())] {
                let found = world.links.keys().find(|(member, _)| *member == at);
                let &(_, link) = found.expect("the members are connected");
                let bytes = wire::encode_peer(&PeerMessage { body: Some(body) });
                world.step(at, vec![Event::Frame { link, bytes }]);
            }
            world.run_exactly(500 * MILLISECOND);
        }
        for at in [leader, follower] {
            let expected = is_current.then_some(id_of(leader));
            assert_eq!(world.running(at).raft().leader(), expected);
        }
    }
}

/// Runs for five seconds, in which the hosts of both members report a frame that is still arriving.
fn report_partial_frames(world: &mut TestCluster, receivers: [usize; 2]) {
    for _ in 0..20 {
        for at in receivers {
            let found = world.links.keys().find(|(member, _)| *member == at);
            let (&(_, link), bytes) = (found.expect("the members are connected"), Bytes::new());
            world.step(at, vec![Event::Frame { link, bytes }]);
        }
        world.run_exactly(250 * MILLISECOND);
    }
}

/// Goal: a frame that takes several election timeouts to arrive changes no leader, and confirms no
/// read. Method: the links deliver only the host's reports of its parts.
#[test]
fn parts_of_a_long_frame_replace_the_heartbeats_behind_it() {
    let (mut world, leader, follower) = idle_cluster(2, NodeConfig::default());
    world.cut_off.insert(follower);
    let read = Request::Range(rpc::RangeRequest {
        key: "k".into(),
        ..Default::default()
    });
    let call = world.send(leader, read);
    report_partial_frames(&mut world, [follower, leader]);
    for at in [leader, follower] {
        assert_eq!(world.running(at).raft().leader(), Some(id_of(leader)));
    }
    assert!(!world.replies.get(&call).is_some_and(Result::is_ok));
    world.run_for(5000 * MILLISECOND);
    assert_eq!(world.running(leader).raft().leader(), None);
}

/// Goal: a leader revokes no lease while renewals may wait behind a frame, together with the
/// replies of the quorum. Method: the link delivers only the host's reports of its parts.
#[test]
fn no_lease_expires_while_a_long_frame_delays_the_quorum() {
    let (mut world, leader, follower) = idle_cluster(2, NodeConfig::default());
    let grant = Request::LeaseGrant(rpc::LeaseGrantRequest { ttl: 3, id: 9 });
    world.call(leader, grant).expect("granted");
    world.cut_off.insert(follower);
    let last = world.running(leader).raft().last();
    report_partial_frames(&mut world, [follower, leader]);
    let raft = world.running(leader).raft();
    assert_eq!((raft.leader(), raft.last()), (Some(id_of(leader)), last));
}
