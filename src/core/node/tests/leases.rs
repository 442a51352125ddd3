//! Tests of leases through the whole node: expiry, id selection and responses of the leader.

use super::*;

fn grant(id: i64, ttl: i64) -> Request {
    Request::LeaseGrant(rpc::LeaseGrantRequest { ttl, id })
}

fn keep_alive(id: i64) -> Request {
    Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id })
}

impl TestCluster {
    /// Grants a lease whose id the member chooses.
    fn grant_without_id(&mut self, at: usize) -> i64 {
        match self.call(at, grant(0, 600)) {
            Ok(Response::LeaseGrant(response)) => {
                assert_eq!(response.ttl, 600);
                response.id
            }
            other => panic!("a grant without an id answers {other:?}"),
        }
    }

    /// Restarts a member with its wall clock set back to `wall_nanos`.
    fn reboot_at(&mut self, at: usize, wall_nanos: u64) {
        self.kill(at);
        self.wall_behind.insert(at, self.now - wall_nanos);
        self.boot(at);
        self.run_until("ready", TestCluster::all_ready);
    }
}

#[test]
fn leases_expire_after_a_leader_failure() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let grant = rpc::LeaseGrantRequest { ttl: 5, id: 9 };
    world.call(0, Request::LeaseGrant(grant)).expect("granted");
    let mut leased = put("leased", "x");
    leased.lease = 9;
    world.call(1, Request::Put(leased)).expect("written");
    for at in [0, 1, 2, 0, 1, 2] {
        world.run_for(1_500_000_000);
        match world.call(
            at,
            Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id: 9 }),
        ) {
            Ok(Response::LeaseKeepAlive(response)) => assert_eq!(response.ttl, 5),
            other => panic!("a keep-alive answers {other:?}"),
        }
    }
    let leader = world.leader().expect("a leader");
    world.kill(leader);
    let other = (leader + 1) % 3;
    assert_eq!(world.get(other, "leased"), Some("x".into()));
    world.run_for(10_000_000_000);
    assert_eq!(world.get(other, "leased"), None);
    match world.call(
        other,
        Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id: 9 }),
    ) {
        Ok(Response::LeaseKeepAlive(response)) => assert_eq!(response.ttl, 0),
        other => panic!("a keep-alive answers {other:?}"),
    }
}

/// Goal: the keep-alives of expired leases are retried once for all entries of a step, and do not
/// renew a later lease with the same id. Method: a slow log write joins the revoke, a new grant and
/// a put, and the revision of the response shows the time of the retry.
#[test]
fn expired_keep_alives_are_retried_after_all_entries() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.call(0, grant(9, 2)).expect("granted");
    world.run_for(1_750_000_000);
    // A stall of half an election timeout would pause the expiry.
    world.stall(0, &[IoQueue::Wal], 450_000_000);
    world.send(0, Request::Put(put("a", "x")));
    world.run_until("the expiry", |world| {
        let node = world.members[0].node.as_ref().expect("running");
        node.machine().lessor().revoking() == 1
    });
    world.send(0, grant(9, 600));
    world.send(0, Request::Put(put("b", "x")));
    let reply = world.call(0, keep_alive(9));
    let Ok(Response::LeaseKeepAlive(response)) = reply else {
        panic!("the reply is {reply:?}");
    };
    let revision = response.header.map(|header| header.revision);
    assert_eq!((response.ttl, revision), (0, Some(3)));
}

/// Goal: cancelled keep-alives do not collect while a CORRUPT alarm rejects the revoke of their
/// expired lease.
#[test]
fn ended_keep_alives_do_not_wait_for_a_revoke() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.call(0, grant(9, 2)).expect("granted");
    let alarm = rpc::AlarmRequest {
        action: rpc::alarm_request::AlarmAction::Activate as i32,
        member_id: id_of(0).get(),
        alarm: rpc::AlarmType::Corrupt as i32,
    };
    world.call(0, Request::Alarm(alarm)).expect("raised");
    world.run_for(3 * SECOND);
    let call = world.send(0, keep_alive(9));
    world.run_for(4 * SECOND);
    let is_idle = |world: &TestCluster| {
        let node = world.members[0].node.as_ref().expect("running");
        node.applier.is_idle()
    };
    assert!(!is_idle(&world) && !world.replies.contains_key(&call));
    world.schedule(0, 1, Event::Cancel { call });
    world.run_until("the keep-alive is dropped", is_idle);
}

/// Goal: a client that sends no lease id always gets a new lease, even if the wall clock goes back.
/// Method: many grants at the same time use adjacent ids. Then the clock is set back to that time.
#[test]
fn generated_lease_ids_are_unused() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let then = world.now;
    let calls: Vec<_> = (0..700).map(|_| world.send(0, grant(0, 600))).collect();
    let last = *calls.last().expect("some");
    world.run_until("answers", |world| world.replies.contains_key(&last));
    let mut ids = BTreeSet::new();
    for call in calls {
        match world.replies.remove(&call) {
            Some(Ok(Response::LeaseGrant(response))) => ids.insert(response.id),
            other => panic!("a grant without an id answers {other:?}"),
        };
    }
    assert_eq!(ids.len(), 700, "every lease has an id of its own");
    world.run_for(3_000_000_000);
    world.reboot_at(0, then);
    let before = world.now;
    for _ in 0..20 {
        assert!(ids.insert(world.grant_without_id(0)), "a living lease's id");
    }
    assert!(world.now - before < 1_000_000_000, "few ids were tried");
    // An existing id that the client chose itself is still rejected.
    let first = *ids.first().expect("some");
    let refused = world.call(0, grant(first, 600));
    assert_eq!(refused, Err(ApiError::LeaseExist));
}

/// Goal: a leader's reply to a call that an earlier run forwarded does not complete a call of the
/// current run. Method: the leader cannot confirm its leadership until the member has restarted and
/// forwarded another call, so the member receives both replies.
#[test]
fn replies_to_an_earlier_run_are_ignored() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.call(0, grant(7, 600)).expect("granted");
    world.call(0, grant(9, 60)).expect("granted");
    let leader = world.leader().expect("a leader");
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    world.cut_off.insert(other);
    let requested = world.now;
    world.send(follower, keep_alive(7));
    // The leader has received the call, but its heartbeat has not reached the member yet.
    world.run_until("the call is forwarded", |world| {
        world.now > requested + LINK_NANOS
    });
    world.kill(follower);
    world.boot(follower);
    let call = world.send(follower, keep_alive(9));
    world.run_until("an answer", |world| world.replies.contains_key(&call));
    match world.replies.remove(&call) {
        Some(Ok(Response::LeaseKeepAlive(response))) => {
            assert_eq!((response.id, response.ttl), (9, 60));
        }
        other => panic!("a keep-alive answers {other:?}"),
    }
}

/// Goal: if a renewal or its reply is lost with a link, the renewal is resent in time for the
/// shortest lease. Method: the links between a follower and the leader are reset at several points
/// in time after the renewal arrived.
#[test]
fn lost_renewals_are_resent_on_a_new_link() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.call(0, grant(9, 600)).expect("granted");
    let leader = world.leader().expect("a leader");
    let follower = (leader + 1) % 3;
    for moment in 0..8 {
        world.run_for(1_500_000_000);
        let call = world.send(follower, keep_alive(9));
        world.run_for(1 + moment * LINK_NANOS / 2);
        world.reset_links(follower, leader);
        let started_at = world.now;
        world.run_until("an answer", |world| world.replies.contains_key(&call));
        let waited = (world.now - started_at) / 1_000_000;
        assert!(
            waited < 150,
            "answered after {waited} ms, reset at moment {moment}"
        );
    }
}

/// Goal: the resends of many open renewals cannot fill a slow link, and yet lost renewals are soon
/// answered. Method: for one second, counts and removes the forwarded renewals.
#[test]
fn resends_of_many_renewals_are_limited() {
    const RENEWALS: usize = 200;
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.call(0, grant(9, 600)).expect("granted");
    let follower = (world.leader().expect("a leader") + 1) % 3;
    let calls = (0..RENEWALS).map(|_| world.send(follower, keep_alive(9)));
    let calls: Vec<_> = calls.collect();
    let is_call = |bytes: &Bytes| wire::forwarded_lease_call(bytes).is_some();
    let end = world.now + SECOND;
    let mut sent = 0;
    while world.now < end {
        world.advance();
        let queued = world.queue.len();
        world.queue.retain(
            |_, (_, _, event)| !matches!(event, Event::Frame { bytes, .. } if is_call(bytes)),
        );
        sent += queued - world.queue.len();
    }
    assert!((RENEWALS..2 * RENEWALS).contains(&sent), "{sent} frames");
    world.run_for(SECOND);
    for call in calls {
        let reply = world.replies.get(&call);
        assert!(matches!(reply, Some(Ok(_))), "the reply is {reply:?}");
    }
}

/// Goal: a keep-alive stream that requires a leader ends when the quorum is lost, and cannot be
/// opened without a leader. Method: one stream is closed before, and one is opened afterwards.
#[test]
fn keep_alive_streams_end_without_a_leader() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let require = |world: &mut TestCluster, stream| {
        let stream = StreamId::new(stream);
        world.schedule(0, 1, Event::LeaderRequired { stream });
    };
    require(&mut world, 1);
    require(&mut world, 2);
    let stream = StreamId::new(2);
    world.schedule(0, 2, Event::StreamClosed { stream });
    world.run_for(10_000_000_000);
    assert!(world.streams.is_empty(), "there is a leader");
    let lost = world.now;
    (1..3).for_each(|at| world.kill(at));
    world.run_until("the end of the stream", |world| !world.streams.is_empty());
    let waited = (world.now - lost) / 1_000_000;
    assert!((3000..6000).contains(&waited), "ended after {waited} ms");
    require(&mut world, 3);
    world.run_for(1_000_000);
    let ended = |stream| (StreamId::new(stream), StreamItem::End(ApiError::NoLeader));
    assert_eq!(world.streams, [ended(1), ended(3)]);
}

/// Goal: after a change of leader, an idle lease has its full TTL again. With checkpoints, it keeps
/// its remaining time.
#[test]
fn a_new_leader_continues_leases_only_from_checkpoints() {
    for (lease_checkpoints, expected) in [(false, 19..=21), (true, 9..=14)] {
        let mut world = TestCluster::new(
            3,
            NodeConfig {
                lease_checkpoints,
                ..NodeConfig::default()
            },
        );
        world.run_until("ready", TestCluster::all_ready);
        world.call(0, grant(9, 20)).expect("granted");
        world.run_for(10_000_000_000);
        let leader = world.leader().expect("a leader");
        world.kill(leader);
        let request = rpc::LeaseTimeToLiveRequest { id: 9, keys: false };
        let answer = world.call((leader + 1) % 3, Request::LeaseTimeToLive(request));
        let Ok(Response::LeaseTimeToLive(answer)) = answer else {
            panic!("a lease answers {answer:?}");
        };
        assert!(expected.contains(&answer.ttl), "{} s left", answer.ttl);
    }
}

/// Goal: a follower returns the keys of a lease with the leader's remaining TTL, although no link
/// carries the keys. Method: removes the frames that are larger than the key.
#[test]
fn a_follower_lists_the_keys_of_a_lease_itself() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    let follower = (leader + 1) % 3;
    world.call(leader, grant(9, 600)).expect("granted");
    let key = "k".repeat(400);
    let mut leased = put(&key, "x");
    leased.lease = 9;
    world.call(leader, Request::Put(leased)).expect("written");
    world.run_for(2 * SECOND);
    let request = rpc::LeaseTimeToLiveRequest { id: 9, keys: true };
    let call = world.send(follower, Request::LeaseTimeToLive(request));
    let end = world.now + SECOND;
    while world.now < end {
        world.advance();
        world.queue.retain(|_, (_, _, event)| {
            !matches!(event, Event::Frame { bytes, .. } if bytes.len() > key.len())
        });
    }
    let Some(Ok(Response::LeaseTimeToLive(lease))) = world.replies.get(&call) else {
        panic!("the reply is {:?}", world.replies.get(&call));
    };
    assert_eq!(lease.keys, [key.as_bytes()]);
    assert_eq!(lease.granted_ttl, 600);
    assert!((590..600).contains(&lease.ttl), "{} s left", lease.ttl);
}
