//! Tests of members with stalled or slow disks.

use super::*;
use crate::kernel::LeaseId;

fn renewal(id: i64) -> Request {
    Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id })
}

impl TestCluster {
    /// Delays all operations on these I/O queues of a member by up to `nanos`.
    pub(super) fn stall(&mut self, at: usize, io_queues: &[IoQueue], nanos: u64) {
        for queue in io_queues {
            self.stalled_until.insert((at, *queue), self.now + nanos);
        }
    }

    /// Creates a cluster with segments that hold one put of `run_with_slow_disks` each.
    fn with_small_segments(size: usize) -> Self {
        let config = NodeConfig {
            segment_bytes: 4 * 4096,
            ..NodeConfig::default()
        };
        let mut world = Self::new(size, config);
        world.run_until("ready", Self::all_ready);
        world
    }

    /// Sends 20 puts per second through the member `via`. Each member in `slow` needs the given
    /// nanoseconds to prepare a segment, which limits its throughput without a stall.
    fn run_with_slow_disks(&mut self, via: usize, slow: &[(usize, u64)], nanos: u64) {
        let end = self.now + nanos;
        let value = "x".repeat(10_000);
        let mut put_at = self.now;
        while self.now < end {
            for (at, delay) in slow {
                self.stall(*at, &[IoQueue::Segments], *delay);
            }
            if put_at <= self.now {
                put_at += SECOND / 20;
                self.send(via, Request::Put(put("a", &value)));
            }
            // Bounds the time step, from whose start the delays are measured.
            let call = CallId::new(u64::MAX);
            if self
                .queue
                .keys()
                .next()
                .is_none_or(|(at, _)| *at > self.now + SECOND / 100)
            {
                self.schedule(via, SECOND / 100, Event::Cancel { call });
            }
            self.advance();
        }
    }

    pub(super) fn raft(&self, at: usize) -> &crate::raft::Raft {
        self.members[at].node.as_ref().expect("running").raft()
    }

    fn count_logs(&self, text: &str) -> usize {
        let lines = self.logs.iter();
        lines
            .filter(|(_, line)| line.message.contains(text))
            .count()
    }

    fn has_lease(&self, id: i64) -> bool {
        let nodes = self
            .members
            .iter()
            .filter_map(|member| member.node.as_ref());
        let mut lessors = nodes.map(|node| node.machine().lessor());
        lessors.all(|lessor| lessor.exists(LeaseId::new(id)))
    }

    /// Renews one lease through each member, like client libraries: the next renewal follows the
    /// response to the last one. Returns the longest response time in nanoseconds.
    fn renew_for(&mut self, nanos: u64) -> u64 {
        let end = self.now + nanos;
        let mut open: Vec<Option<(CallId, u64)>> = vec![None; self.members.len()];
        let mut next = vec![self.now; self.members.len()];
        let mut longest = 0;
        while self.now < end {
            for at in 0..open.len() {
                let id = i64::try_from(at).unwrap() + 1;
                if let Some((call, requested)) = open[at]
                    && let Some(answer) = self.replies.remove(&call)
                {
                    match answer {
                        Ok(Response::LeaseKeepAlive(answer)) => {
                            assert!(answer.ttl > 0, "m{at} says that lease {id} has ended");
                        }
                        other => panic!("a renewal through m{at} answers {other:?}"),
                    }
                    longest = longest.max(self.now - requested);
                    open[at] = None;
                    next[at] = self.now + 600_000_000;
                }
                if open[at].is_none() && next[at] <= self.now {
                    open[at] = Some((self.send(at, renewal(id)), self.now));
                }
            }
            self.advance();
        }
        longest
    }

    /// Grants a lease with a TTL of two seconds through each member.
    fn grant_each(&mut self) {
        for at in 0..self.members.len() {
            let id = i64::try_from(at).unwrap() + 1;
            let grant = rpc::LeaseGrantRequest { ttl: 2, id };
            self.call(at, Request::LeaseGrant(grant)).expect("granted");
        }
    }
}

/// Goal: a leader with a stalled log write transfers leadership within little more than an election
/// timeout. Leases with the shortest TTL stay valid through any member, and writes through the
/// other members continue.
#[test]
fn a_leader_with_a_stalled_log_steps_down() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.grant_each();
    let old = world.leader().expect("a leader");
    let other = (old + 1) % 3;
    world.stall(
        old,
        &[IoQueue::Wal, IoQueue::Segments, IoQueue::Backend],
        30 * SECOND,
    );
    let started = world.now;
    world.put(other, "a", "1").expect("others have written it");
    let longest = world.renew_for(10 * SECOND);
    assert_ne!(world.leader(), Some(old), "it could not write");
    assert!(longest < 2 * SECOND, "a renewal took {longest} ns");
    assert!(
        (1..=3).all(|id| world.has_lease(id)),
        "a renewed lease ended"
    );
    world.put(other, "a", "2").expect("written");
    assert!(world.now - started < 12 * SECOND, "the writes were quick");
    world.run_for(30 * SECOND);
    assert_eq!(world.state_hashes().len(), 1, "the member comes back");
    assert_eq!(world.get(old, "a"), Some("2".into()));
}

/// Goal: leadership goes to a member that has written an entry since the stall, even if the log of
/// a stalled member was equally long before.
#[test]
fn leadership_moves_to_a_member_that_writes() {
    let mut world = TestCluster::new(5, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.grant_each();
    world.run_for(SECOND);
    let old = world.leader().expect("a leader");
    // Among equal logs, the lowest id would be chosen.
    let first = usize::from(old == 0);
    for at in [old, first] {
        world.stall(at, &[IoQueue::Wal], 30 * SECOND);
    }
    let other = (0..5).find(|at| ![old, first].contains(at)).unwrap();
    world
        .put(other, "a", "1")
        .expect("a majority has written it");
    let longest = world.renew_for(5 * SECOND);
    let new = world.leader().expect("a leader");
    assert!(![old, first].contains(&new), "m{new} cannot write");
    assert!(longest < 2 * SECOND, "a renewal took {longest} ns");
}

/// Goal: a returning member that needs a snapshot cannot get one from a leader with a stalled disk,
/// but it can vote. The other up-to-date member becomes leader and sends the snapshot.
#[test]
fn a_member_awaiting_a_snapshot_can_vote() {
    let config = NodeConfig {
        snapshot_count: 20,
        catchup_entries: 5,
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let old = world.leader().expect("a leader");
    let (other, late) = ((old + 1) % 3, (old + 2) % 3);
    world.kill(late);
    for number in 0..100 {
        let value = number.to_string();
        world.put(other, "a", &value).expect("two of three");
    }
    world.run_for(SECOND);
    world.stall(
        old,
        &[IoQueue::Wal, IoQueue::Segments, IoQueue::Backend],
        60 * SECOND,
    );
    world.boot(late);
    world.run_for(5 * SECOND);
    assert_eq!(world.leader(), Some(other), "it has everything");
    world.put(other, "a", "new").expect("two disks work");
    assert_eq!(world.get(late, "a"), Some("new".into()));
}

/// Goal: without a majority of other members that can write, the leader stays, because no other
/// member could be elected.
#[test]
fn a_stalled_leader_stays_without_a_quorum() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let old = world.leader().expect("a leader");
    let term = world.members[old].node.as_ref().unwrap().raft().term();
    for at in [old, (old + 1) % 3] {
        world.stall(at, &[IoQueue::Wal], 6 * SECOND);
    }
    let put = world.send(old, Request::Put(put("a", "1")));
    world.run_for(5 * SECOND);
    assert_eq!(world.leader(), Some(old));
    let now = world.members[old].node.as_ref().unwrap().raft().term();
    assert_eq!(now, term, "leadership was given away in vain");
    world.run_until("the disks are back", |world| {
        world.replies.contains_key(&put)
    });
    assert!(world.replies[&put].is_ok());
}

/// Goal: a log write that waits for a new segment counts as stalled, so the leader transfers
/// leadership.
#[test]
fn a_missing_segment_counts_as_a_log_stall() {
    let config = NodeConfig {
        segment_bytes: 16 * 4096,
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let old = world.leader().expect("a leader");
    let other = (old + 1) % 3;
    world.stall(old, &[IoQueue::Segments], 60 * SECOND);
    let value = "x".repeat(4000);
    let limit = world.now + 20 * SECOND;
    while world.leader() == Some(old) {
        assert!(world.now < limit, "the leader stays without a segment");
        world.put(other, "a", &value).expect("others write it");
        world.run_for(10_000_000);
    }
}

/// Goal: a leader that rejects writes because its backend is stalled transfers leadership, and does
/// not regain it at once.
#[test]
fn a_leader_with_a_stalled_store_steps_down() {
    let mut config = NodeConfig::default();
    config.admission.overlay_bytes_max = 2000;
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let old = world.leader().expect("a leader");
    let other = (old + 1) % 3;
    world.stall(old, &[IoQueue::Backend], 20 * SECOND);
    let value = "x".repeat(1000);
    for key in ["a", "b", "c", "d"] {
        world.put(other, key, &value).expect("others store it");
        world.run_for(300_000_000);
    }
    let refused = world.put(old, "e", &value);
    assert_eq!(refused, Err(ApiError::TooManyRequests));
    world.run_for(2 * SECOND);
    assert_ne!(world.leader(), Some(old));
    world.put(other, "e", &value).expect("written");
}

/// Goal: writes through the leader do not pile up on a follower whose backend is stalled. The
/// follower causes no election, and catches up after the stall.
#[test]
fn a_follower_with_a_stalled_store_limits_its_backlog() {
    let mut config = NodeConfig::default();
    config.admission.overlay_bytes_max = 20_000;
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    let (slow, term) = ((leader + 1) % 3, world.raft(leader).term());
    world.stall(slow, &[IoQueue::Backend], 20 * SECOND);
    let value = "x".repeat(1000);
    for _ in 0..100 {
        world.put(leader, "a", &value).expect("two stores work");
        world.run_for(SECOND / 20);
    }
    let node = world.members[slow].node.as_ref().expect("running");
    let backlog = node.machine().view().overlay_bytes();
    assert!(backlog < 30_000, "{backlog} bytes wait for the store");
    world.run_until("the catch-up", |world| world.state_hashes().len() == 1);
    assert_eq!(world.raft(slow).term(), term);
}

/// Returns a write of 1,000 bytes that changes nothing.
fn idle_deletion() -> Request {
    Request::DeleteRange(rpc::DeleteRangeRequest {
        key: vec![b'x'; 1000].into(),
        ..rpc::DeleteRangeRequest::default()
    })
}

/// Goal: entries that write nothing are rejected while the store is stalled, but not after the
/// stall, and not while they wait only for the batch timer.
#[test]
fn entries_without_writes_count_towards_the_backlog() {
    let mut config = NodeConfig::default();
    config.admission.overlay_bytes_max = 20_000;
    let mut world = TestCluster::new(1, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    world.stall(0, &[IoQueue::Backend], 20 * SECOND);
    let mut accepted = 0;
    while world.call(0, idle_deletion()) != Err(ApiError::TooManyRequests) {
        accepted += 1;
        assert!(accepted <= 21, "the log grows without a limit");
        world.run_for(SECOND / 20);
    }
    world.run_for(21 * SECOND);
    for _ in 0..100 {
        world.call(0, idle_deletion()).expect("the store works");
    }
}

/// Goal: entries that write nothing do not pile up on a follower whose backend is stalled.
#[test]
fn a_stalled_follower_limits_entries_without_writes() {
    let mut config = NodeConfig::default();
    config.admission.overlay_bytes_max = 20_000;
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    let slow = (leader + 1) % 3;
    world.stall(slow, &[IoQueue::Backend], 20 * SECOND);
    let first = world.raft(slow).last().index;
    for _ in 0..100 {
        world
            .call(leader, idle_deletion())
            .expect("two stores work");
        world.run_for(SECOND / 20);
    }
    assert!(first.distance_to(world.raft(slow).last().index) < 30);
    world.run_until("the catch-up", |world| world.state_hashes().len() == 1);
}

/// Goal: a follower catches up as soon as its backlog ends. Method: the stall ends midway between
/// two heartbeats. With three members, the commit index follows the entry, so the follower rejects
/// the last append. With two, the entry is in the last append.
#[test]
fn a_follower_catches_up_when_its_backlog_ends() {
    for size in [2, 3] {
        let mut config = NodeConfig::default();
        config.admission.overlay_bytes_max = 20_000;
        let mut world = TestCluster::new(size, config);
        world.run_until("ready", TestCluster::all_ready);
        let leader = world.leader().expect("a leader");
        let slow = (leader + 1) % size;
        let node = world.members[leader].node.as_ref().expect("running");
        let tick = node.consensus.deadline().expect("a tick").as_nanos();
        let end = tick + 5 * SECOND + SECOND / 20;
        world.stall(slow, &[IoQueue::Backend], end - world.now);
        let is_backlogged = |world: &TestCluster| {
            let node = world.members[slow].node.as_ref().expect("running");
            node.applier.is_backlogged()
        };
        let value = "x".repeat(1000);
        while !is_backlogged(&world) {
            assert!(world.now < end - SECOND, "the stall causes no backlog");
            world.put(leader, "a", &value).expect("written");
            world.run_for(SECOND / 20);
        }
        // The event stops the time shortly before the end of the stall.
        let (call, pause) = (CallId::new(u64::MAX), end - SECOND / 100 - world.now);
        world.schedule(leader, pause, Event::Cancel { call });
        world.run_for(pause);
        let call = world.send(leader, Request::Put(put("b", "1")));
        world.run_until("the catch-up", |world| {
            world.replies.contains_key(&call) && world.state_hashes().len() == 1
        });
        assert!(world.replies[&call].is_ok());
        assert!((end..end + SECOND / 50).contains(&world.now), "{size}");
    }
}

/// Goal: a leader that rejects writes only until its batch timer expires stays, because its disk is
/// not stalled.
#[test]
fn a_pending_batch_is_not_a_stall() {
    let mut config = NodeConfig::default();
    config.admission.overlay_bytes_max = 2000;
    config.batch_interval = Duration::from_secs(10);
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    let value = "x".repeat(1000);
    let mut puts = (0..4).map(|_| world.put(leader, "a", &value));
    let refused = puts.find(Result::is_err);
    assert_eq!(refused, Some(Err(ApiError::TooManyRequests)));
    let end = world.now + 5 * SECOND;
    while world.now < end {
        world.run_for(SECOND / 100);
        assert_eq!(world.leader(), Some(leader));
    }
}

/// Goal: a single member cannot transfer leadership, but still revokes no lease that its client
/// renews. The time of the stall does not count. Method: each renewal follows the response to the
/// previous one, as on a single stream.
#[test]
fn a_stalled_single_member_keeps_its_leases() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for id in [1, 2] {
        let grant = rpc::LeaseGrantRequest { ttl: 2, id };
        world.call(0, Request::LeaseGrant(grant)).expect("granted");
    }
    world.stall(0, &[IoQueue::Wal], 6 * SECOND);
    world.send(0, Request::Put(put("a", "1")));
    let first = world.send(0, renewal(1));
    world.run_until("an answer", |world| world.replies.contains_key(&first));
    for id in [2, 1, 2] {
        match world.call(0, renewal(id)) {
            Ok(Response::LeaseKeepAlive(answer)) => assert_eq!(answer.ttl, 2, "lease {id}"),
            other => panic!("a renewal answers {other:?}"),
        }
    }
    world.run_for(10 * SECOND);
    assert!(!world.has_lease(1) && !world.has_lease(2), "nobody renews");
}

/// Goal: a member that resumes after a suspension revokes no lease before it has read the renewals
/// that have arrived meanwhile. Other leases expire after their remaining time.
#[test]
fn a_suspended_member_keeps_its_leases() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.grant_each();
    world.now += 5 * SECOND;
    world.step(0, Vec::new());
    match world.call(0, renewal(1)) {
        Ok(Response::LeaseKeepAlive(answer)) => assert_eq!(answer.ttl, 2),
        other => panic!("a renewal answers {other:?}"),
    }
    world.now += 5 * SECOND;
    world.step(0, Vec::new());
    world.run_for(3 * SECOND);
    assert!(!world.has_lease(1), "nobody renews");
}

/// Goal: a leader whose disk completes every write quickly, but too few of them for the load,
/// transfers leadership once. A renewal that waits for its log is answered by the next leader.
#[test]
fn a_leader_that_falls_behind_steps_down() {
    let mut world = TestCluster::with_small_segments(3);
    let grant = rpc::LeaseGrantRequest { ttl: 60, id: 1 };
    world.call(0, Request::LeaseGrant(grant)).expect("granted");
    let old = world.leader().expect("a leader");
    let (other, term) = ((old + 1) % 3, world.raft(old).term());
    let slow = [(old, SECOND * 3 / 10)];
    world.run_with_slow_disks(other, &slow, SECOND);
    let call = world.send(old, renewal(1));
    world.run_with_slow_disks(other, &slow, SECOND);
    assert_ne!(world.leader(), Some(old), "the slow member still leads");
    let response = world.replies.get(&call);
    assert!(matches!(response, Some(Ok(_))), "{response:?}");
    world.run_with_slow_disks(other, &slow, 5 * SECOND);
    assert_eq!(world.raft(other).term().get(), term.get() + 1);
    assert_eq!(world.count_logs("the disk is too slow"), 1);
    assert_eq!(world.count_logs("the disk is stalled"), 0);
}

/// Goal: a leader stays if no member would be much faster: alone, with equally slow disks, and if
/// it falls behind followers that have a long backlog themselves.
#[test]
fn a_slow_leader_stays_among_slow_members() {
    for (size, follower_ms, searches) in [(1, 0, false), (3, 300, false), (3, 240, true)] {
        let mut world = TestCluster::with_small_segments(size);
        let leader = world.leader().expect("a leader");
        let term = world.raft(leader).term();
        let delay_ms = |at| if at == leader { 300 } else { follower_ms };
        let slow: Vec<_> = (0..size).map(|at| (at, delay_ms(at) * 1_000_000)).collect();
        world.run_with_slow_disks(leader, &slow, 10 * SECOND);
        let raft = world.raft(leader);
        let backlog = raft.last().index.get() - raft.durable().index.get();
        assert!(backlog > 100, "the disk is fast enough: {backlog}");
        assert_eq!((world.leader(), raft.term()), (Some(leader), term));
        assert_eq!(world.count_logs("the disk is too slow") > 0, searches);
    }
}

/// Goal: a leader that is behind revokes no lease, because renewals may wait on their streams
/// behind one that it has not confirmed. Method: the lease is due shortly before the transfer.
#[test]
fn a_leader_that_is_behind_keeps_its_leases() {
    let mut world = TestCluster::with_small_segments(3);
    let old = world.leader().expect("a leader");
    let other = (old + 1) % 3;
    let grant = rpc::LeaseGrantRequest { ttl: 2, id: 1 };
    world
        .call(old, Request::LeaseGrant(grant))
        .expect("granted");
    world.run_for(SECOND * 8 / 10);
    world.run_with_slow_disks(other, &[(old, SECOND * 3 / 10)], 2 * SECOND);
    assert_ne!(world.leader(), Some(old), "the slow member still leads");
    let node = world.members[other].node.as_ref().expect("running");
    assert!(node.machine().lessor().exists(LeaseId::new(1)));
    world.run_until("the expiry", |world| !world.has_lease(1));
}

/// Goal: after an orderly stop, the store of a single member contains all acknowledged writes. The
/// stop does not wait for the batch interval, or for a stalled store.
#[test]
fn a_single_member_commits_its_store_before_it_stops() {
    for is_stalled in [false, true] {
        let config = NodeConfig {
            batch_interval: Duration::from_secs(60),
            ..NodeConfig::default()
        };
        let mut world = TestCluster::new(1, config);
        world.run_until("ready", TestCluster::all_ready);
        world.put(0, "k", "v").unwrap();
        let (applied, start) = (world.raft(0).applied(), world.now);
        if is_stalled {
            world.stall(0, &[IoQueue::Backend], 60 * SECOND);
        }
        world.schedule(0, 1, Event::Signal(Signal::Terminate));
        world.run_until("the stop", |world| world.members[0].stopped.is_some());
        assert_eq!(world.now - start > SECOND / 10, is_stalled);
        assert!(world.now - start < 2 * SECOND);
        let backend = world.members[0].disk.backend.clone();
        let stored = crate::apply::StateMachine::load(backend, 1).unwrap();
        assert_eq!(stored.applied_index(), applied);
    }
}

/// Goal: an election ends although its four writes take longer than the longest election timeout.
#[test]
fn members_with_slow_logs_elect_a_leader() {
    for (size, pre_vote, millis) in [
        (3, true, 550),
        (3, false, 550),
        (5, true, 550),
        (3, true, 700),
    ] {
        let config = NodeConfig {
            pre_vote,
            ..NodeConfig::default()
        };
        let mut world = TestCluster::new(size, config);
        world.run_until("ready", TestCluster::all_ready);
        let old = world.leader().expect("a leader");
        (world.slow_queues).insert(IoQueue::Wal, millis * SECOND / 1000);
        world.kill(old);
        world.run_until("a new leader", |world| world.leader().is_some());
        let new = world.leader().expect("a leader");
        let (term, last) = (world.raft(new).term(), world.raft(new).last().index);
        world.run_for(5 * SECOND);
        assert_eq!(world.raft(new).term(), term);
        assert!(world.raft(new).committed() >= last);
    }
}

#[test]
fn the_duration_of_a_cancelled_call_is_recorded() {
    use crate::kernel::metric::MetricValue;

    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    world.cut_off.insert(leader);
    let call = world.send(leader, Request::Put(put("a", "1")));
    world.run_for(SECOND / 2);
    world.step(leader, vec![Event::Cancel { call }]);
    let node = world.members[leader].node.as_ref().expect("running");
    let counts = (node.metrics().into_iter()).map(|metric| match metric.value {
        MetricValue::Histogram(it) if metric.name.contains("request_duration") => {
            it.counts().iter().sum()
        }
        _ => 0,
    });
    assert_eq!(counts.sum::<u64>(), 1);
}
