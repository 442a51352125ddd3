//! Tests of the interaction of actors: a single member, three members, snapshots, watches and a
//! clean stop.

use super::*;

#[test]
fn one_member_restarts_without_data_loss() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    assert!(world.put(0, "a", "1").is_ok());
    assert_eq!(world.get(0, "a"), Some("1".into()));
    for round in 0..20 {
        world
            .put(0, "a", &format!("{round}"))
            .expect("acknowledged");
        world.kill(0);
        world.boot(0);
        assert_eq!(
            world.get(0, "a"),
            Some(format!("{round}").into()),
            "lost round {round}"
        );
    }
}

#[test]
fn a_restarted_member_without_a_leader_reports_its_stored_term() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let Ok(Response::Put(put)) = world.put(0, "a", "1") else {
        panic!("the put failed");
    };
    world.run_for(1_000_000_000);
    (0..3).for_each(|at| world.kill(at));
    world.boot(0);
    let request = Request::LeaseLeases(rpc::LeaseLeasesRequest {});
    let Ok(Response::LeaseLeases(leases)) = world.call(0, request) else {
        panic!("the leases were not listed");
    };
    let term = |header: Option<rpc::ResponseHeader>| header.map(|header| header.raft_term);
    assert_eq!(term(leases.header), term(put.header));
}

#[test]
fn three_members_tolerate_any_single_failure() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for at in 0..3 {
        world
            .put(at, &format!("k{at}"), "v")
            .expect("any member takes writes");
    }
    for at in 0..3 {
        for key in 0..3 {
            assert_eq!(world.get(at, &format!("k{key}")), Some("v".into()));
        }
    }
    for round in 0..6 {
        let leader = world.leader().expect("there is a leader");
        world.kill(leader);
        let other = (leader + 1) % 3;
        // The outcome of a write forwarded to the failed leader is unknown. Later writes must
        // succeed.
        let written = (0..2).any(|_| world.put(other, "round", &round.to_string()).is_ok());
        assert!(written, "two of three are enough");
        world.boot(leader);
        world.run_until("all equal", |world| {
            let hashes = world.state_hashes();
            hashes.len() == 1 && world.all_ready()
        });
        assert_eq!(world.get(leader, "round"), Some(round.to_string().into()));
    }
}

#[test]
fn a_lagging_member_recovers_by_snapshot() {
    let config = NodeConfig {
        snapshot_count: 20,
        catchup_entries: 5,
        segment_bytes: 64 * 1024,
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    let lagging = (world.leader().expect("a leader") + 1) % 3;
    world.kill(lagging);
    let serving = (lagging + 1) % 3;
    for number in 0..300 {
        world
            .put(serving, &format!("key{}", number % 50), &number.to_string())
            .expect("written");
    }
    world.run_for(1_000_000_000);
    world.boot(lagging);
    world.run_until("caught up", |world| {
        world.state_hashes().len() == 1 && world.all_ready()
    });
    let first = world.members[lagging]
        .node
        .as_ref()
        .expect("runs")
        .raft()
        .first()
        .index
        .get();
    assert!(
        first > 200,
        "it came by a snapshot, not by the log: first entry {first}"
    );
    assert_eq!(world.get(lagging, "key49"), Some("299".into()));
    world.kill(lagging);
    world.boot(lagging);
    assert_eq!(world.get(lagging, "key49"), Some("299".into()));
}

/// Goal: a running member accepts a snapshot while a backend commit is still pending. The commit
/// ends after the log was restarted behind the snapshot, and must not move the snapshot record
/// backwards.
#[test]
fn a_snapshot_installs_during_a_pending_commit() {
    let config = NodeConfig {
        snapshot_count: 20,
        catchup_entries: 5,
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(3, config.clone());
    world.run_until("ready", TestCluster::all_ready);
    let lagging = (world.leader().expect("a leader") + 1) % 3;
    world.kill(lagging);
    world.config.batch_interval = Duration::from_secs(20);
    world.boot(lagging);
    world.config.batch_interval = config.batch_interval;
    world.run_until("ready again", TestCluster::all_ready);
    let serving = (lagging + 1) % 3;
    let put = |world: &mut TestCluster, count: usize| {
        for number in 0..count {
            let written = world.put(serving, &format!("key{}", number % 50), "value");
            written.expect("written");
        }
    };
    put(&mut world, 60);
    world.cut_off.insert(lagging);
    put(&mut world, 200);
    world.run_for(500_000_000);
    world.cut_off.clear();
    world.run_until("caught up", |world| {
        world.state_hashes().len() == 1 && world.all_ready()
    });
    let node = world.members[lagging].node.as_ref().expect("it lives");
    let first = node.raft().first().index.get();
    assert!(first > 200, "it came by a snapshot: first entry {first}");
}

fn write_thirty_times(world: &mut TestCluster, leader: usize) {
    (0..30).for_each(|_| drop(world.put(leader, "a", "1").expect("written")));
}

fn write_mebibytes(world: &mut TestCluster, leader: usize, count: usize) {
    let value = "x".repeat(1 << 20);
    (0..count).for_each(|_| drop(world.put(leader, "a", &value).expect("written")));
}

fn snapshots_sent(world: &TestCluster) -> usize {
    let messages = world.logs.iter().map(|(_, line)| &line.message);
    messages
        .filter(|text| *text == "sending database snapshot")
        .count()
}

/// Returns the members and limits that leaders have named in warnings about the kept log.
fn lag_warnings(world: &TestCluster) -> Vec<(MemberId, u64)> {
    let lines = world.logs.iter().map(|(_, line)| line);
    let warnings = lines.filter(|line| line.message.starts_with("the receiver of a snapshot lags"));
    let parse = |line: &LogLine| {
        let member = u64::from_str_radix(&line.fields[0].1, 16).expect("an id");
        let limit = line.fields[1].1.parse().expect("a number");
        (MemberId::new(member), limit)
    };
    warnings.map(parse).collect()
}

/// Returns a cluster that compacts its log every five entries, and its leader.
fn short_log(members: usize, catchup_entries: u64) -> (TestCluster, usize) {
    let config = NodeConfig {
        snapshot_count: 5,
        catchup_entries,
        batch_operations_max: 1,
        quota_bytes: 1 << 40,
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(members, config);
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    (world, leader)
}

/// Starts a member that needs a snapshot. Its log stalls for `nanos` from the start of the
/// transfer, so the snapshot is not acknowledged before.
fn start_stalled_receiver(world: &mut TestCluster, behind: usize, nanos: u64) {
    let before = snapshots_sent(world);
    world.boot(behind);
    world.run_until("a transfer", |world| snapshots_sent(world) > before);
    let until = world.now + nanos;
    world.stalled_until.insert((behind, IoQueue::Wal), until);
}

/// Returns a cluster and its leader, which sends a snapshot to a stalled receiver.
fn stalled_transfer(nanos: u64, catchup_entries: u64) -> (TestCluster, usize) {
    let (mut world, leader) = short_log(3, catchup_entries);
    let behind = (leader + 1) % 3;
    world.kill(behind);
    write_thirty_times(&mut world, leader);
    start_stalled_receiver(&mut world, behind, nanos);
    (world, leader)
}

/// Goal: a member needs one snapshot, although the log is due for several compactions during the
/// transfer.
#[test]
fn the_log_is_kept_for_the_receiver_of_a_snapshot() {
    let (mut world, leader) = stalled_transfer(2_000_000_000, 2);
    write_thirty_times(&mut world, leader);
    world.run_until("caught up", |world| world.state_hashes().len() == 1);
    assert_eq!(snapshots_sent(&world), 1);
    write_thirty_times(&mut world, leader);
    let raft = world.members[leader].node.as_ref().expect("it runs").raft();
    assert!(raft.first().index.distance_to(raft.last().index) < 15);
}

/// Goal: a member that is silent after the transfer, as during a long load, needs no second one.
#[test]
fn the_log_is_kept_for_a_silent_receiver_of_a_snapshot() {
    // In the second case, the next compaction removes no entry that the member needs.
    for (catchup_entries, writes_meanwhile) in [(2, true), (10, false)] {
        let (mut world, leader) = stalled_transfer(2_000_000_000, catchup_entries);
        if writes_meanwhile {
            write_thirty_times(&mut world, leader);
        }
        world.run_until("the snapshot is accepted", |world| {
            let raft = world.members[leader].node.as_ref().expect("it runs").raft();
            (raft.progress()).all(|(_, view)| view.matched >= raft.first().index)
        });
        let behind = (leader + 1) % 3;
        world.kill(behind);
        let until = world.now + 5_000_000_000;
        world.run_until("it is inactive", |world| world.now >= until);
        write_thirty_times(&mut world, leader);
        world.boot(behind);
        world.run_until("caught up", |world| world.state_hashes().len() == 1);
        assert_eq!(snapshots_sent(&world), 1, "{catchup_entries}");
    }
}

/// Goal: clients may write more than the limit until a member has caught up, if it never lacks that
/// much.
#[test]
fn received_entries_do_not_count_towards_the_kept_log() {
    let (mut world, leader) = stalled_transfer(2 * SECOND, 2);
    write_mebibytes(&mut world, leader, 40);
    world.run_until("half of them are received", |world| {
        let raft = world.members[leader].node.as_ref().expect("it runs").raft();
        (raft.progress()).all(|(_, view)| view.matched.forward(20) >= raft.last().index)
    });
    let behind = (leader + 1) % 3;
    world.kill(behind);
    write_mebibytes(&mut world, leader, 35);
    world.boot(behind);
    world.run_until("caught up", |world| world.state_hashes().len() == 1);
    assert_eq!(snapshots_sent(&world), 1);
}

/// Goal: the entries that a snapshot contains do not use up the limit. Method: they were kept for
/// an earlier transfer, which has timed out.
#[test]
fn entries_before_a_snapshot_do_not_count_towards_the_kept_log() {
    let (mut world, leader) = stalled_transfer(0, 2);
    let behind = (leader + 1) % 3;
    world.kill(behind);
    write_mebibytes(&mut world, leader, 40);
    world.run_for(31 * SECOND);
    world.boot(behind);
    world.run_until("another transfer", |world| snapshots_sent(world) > 1);
    let until = world.now + 2 * SECOND;
    world.stalled_until.insert((behind, IoQueue::Wal), until);
    write_mebibytes(&mut world, leader, 35);
    world.run_until("caught up", |world| world.state_hashes().len() == 1);
    assert_eq!(snapshots_sent(&world), 2);
}

/// Returns the MiB that clients write during a transfer until the leader removes some of them from
/// its log, at most 80.
fn mebibytes_kept(extra_store_bytes: u64, configured_bytes: u64) -> u64 {
    let (mut world, leader) = stalled_transfer(20_000_000_000, 2);
    world.extra_store_bytes = extra_store_bytes;
    let first = |world: &TestCluster| {
        let node = world.members[leader].node.as_ref();
        node.expect("it runs").raft().first().index
    };
    let node = world.members[leader].node.as_mut().expect("it runs");
    node.keep_log_for_transfers(configured_bytes);
    let before = node.raft().last().index;
    let mut mebibytes = 0;
    while first(&world) <= before && mebibytes < 80 {
        write_mebibytes(&mut world, leader, 1);
        mebibytes += 1;
    }
    let has_warned = !lag_warnings(&world).is_empty();
    assert_eq!(has_warned, first(&world) > before);
    mebibytes
}

/// Goal: a transfer that does not end cannot make the log of the leader grow without limit. The
/// limit grows with the store, because the duration of a transfer does.
#[test]
fn the_log_for_the_receiver_of_a_snapshot_is_limited() {
    let mebibytes = mebibytes_kept(0, 0);
    assert!((64..80).contains(&mebibytes), "{mebibytes} MiB were kept");
    assert_eq!(mebibytes_kept(4 << 30, 64 << 20), 80);
    let mebibytes = mebibytes_kept(0, 72 << 20);
    assert!((72..80).contains(&mebibytes), "{mebibytes} MiB were kept");
}

/// Goal: a receiver that exceeds the limit does not make the later transfer to another one useless.
#[test]
fn only_the_receiver_that_lags_most_loses_its_entries() {
    let (mut world, leader) = short_log(5, 2);
    let [early, late] = [1, 2].map(|step| (leader + step) % 5);
    world.kill(early);
    world.kill(late);
    write_thirty_times(&mut world, leader);
    start_stalled_receiver(&mut world, early, 4 * SECOND);
    write_mebibytes(&mut world, leader, 40);
    start_stalled_receiver(&mut world, late, 2 * SECOND);
    write_mebibytes(&mut world, leader, 35);
    world.run_until("caught up", |world| world.state_hashes().len() == 1);
    assert_eq!(snapshots_sent(&world), 3);
    assert_eq!(lag_warnings(&world), [(world.members[early].id, 64 << 20)]);
}

#[test]
fn an_isolated_leader_acknowledges_no_write() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let old = world.leader().expect("a leader");
    world.cut_off.insert(old);
    let lost = world.send(old, Request::Put(put("a", "lost")));
    world.run_until("another leader", |world| {
        world.leader().is_some_and(|leader| leader != old)
    });
    let other = world.leader().expect("just seen");
    world.put(other, "a", "kept").expect("the majority goes on");
    world.run_until("an answer", |world| world.replies.contains_key(&lost));
    assert!(
        world.replies[&lost].is_err(),
        "nothing is acknowledged without a quorum"
    );
    world.cut_off.clear();
    world.run_until("all equal", |world| world.state_hashes().len() == 1);
    assert_eq!(world.get(old, "a"), Some("kept".into()));
}

#[test]
fn watches_deliver_each_revision_once() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let stream = StreamId::new(1);
    world.schedule(
        1,
        1,
        Event::StreamOpened {
            stream,
            credentials: Credentials::default(),
        },
    );
    let create = rpc::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision: 1,
        prev_kv: true,
        ..Default::default()
    };
    let request = rpc::WatchRequest {
        request_union: Some(rpc::watch_request::RequestUnion::CreateRequest(create)),
    };
    world.schedule(
        1,
        2,
        Event::StreamItem {
            stream,
            item: StreamRequest::Watch(request),
        },
    );
    for number in 0..30 {
        world
            .put(number % 3, &format!("k{}", number % 4), &number.to_string())
            .expect("written");
    }
    world.run_for(500_000_000);
    let revisions: Vec<i64> = world
        .streams
        .iter()
        .filter_map(|(_, item)| match item {
            StreamItem::Watch { response, .. } => Some(response.events.clone()),
            StreamItem::Shared { .. } | StreamItem::End(_) => None,
        })
        .flatten()
        .map(|event| event.kv.expect("events have keys").mod_revision)
        .collect();
    assert_eq!(revisions, (2..32).collect::<Vec<_>>());
}

#[test]
fn a_stopping_leader_transfers_leadership() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let leader = world.leader().expect("a leader");
    let before = world.now;
    world.schedule(leader, 1, Event::Signal(Signal::Terminate));
    world.run_until("stopped", |world| world.members[leader].stopped.is_some());
    assert_eq!(world.members[leader].stopped, Some(Fault::Stopped));
    world.run_until("a new leader", |world| world.leader().is_some());
    assert!(
        world.now - before < 1_000_000_000,
        "an election timeout was not needed"
    );
}

/// Simulates damage that no checksum detects: the store has a different state hash.
fn restart_with_other_hash(world: &mut TestCluster, at: usize) {
    world.kill(at);
    let snapshot = world.members[at].disk.backend.contents();
    let consistent = crate::backend::ReadSnapshot::consistent(&snapshot).expect("memory");
    let batch = crate::kernel::WriteBatch {
        consistent,
        state_hash: 1,
        ..Default::default()
    };
    world.members[at]
        .disk
        .backend
        .commit(&batch)
        .expect("memory");
    world.boot(at);
}

#[test]
fn a_member_that_differs_from_the_majority_halts_for_a_repair() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.put(0, "a", "1").expect("written");
    world.run_for(1_000_000_000);
    let wrong = (world.leader().expect("a leader") + 1) % 3;
    restart_with_other_hash(&mut world, wrong);
    world
        .put((wrong + 1) % 3, "b", "2")
        .expect("the others go on");
    world.run_until("found out", |world| world.members[wrong].stopped.is_some());
    assert!(
        world.members[wrong]
            .stopped
            .as_ref()
            .is_some_and(Fault::is_damage)
    );
    assert!(world.put((wrong + 1) % 3, "c", "3").is_ok());
    let healthy = (0..3).filter(|at| *at != wrong);
    for at in healthy {
        assert!(!world.members[at].node.as_ref().expect("runs").is_corrupt());
    }
}

/// Goal: a client that opens its watch stream again receives no history that may be wrong.
#[test]
fn members_without_a_majority_state_end_new_watch_streams() {
    let mut world = TestCluster::new(2, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.put(0, "a", "1").expect("written");
    world.run_for(SECOND);
    let follower = 1 - world.leader().expect("a leader");
    restart_with_other_hash(&mut world, follower);
    // The start of the follower appends an entry, after which both members send their hashes.
    let is_corrupt = |member: &Member| member.node.as_ref().is_some_and(Node::is_corrupt);
    world.run_until("found out", |world| {
        world.all_ready() && world.members.iter().all(is_corrupt)
    });
    for at in 0..2 {
        let stream = StreamId::new(1);
        let opened = Event::StreamOpened {
            stream,
            credentials: Credentials::default(),
        };
        world.step(at, vec![opened]);
        let item = world.streams.pop().map(|(_, item)| item);
        assert!(matches!(item, Some(StreamItem::End(ApiError::Corrupt))));
    }
}

#[test]
fn tickets_identify_their_owner() {
    let mut tickets = ticket::Tickets::new(TicketOwner::Applier);
    assert_eq!(owner_of(tickets.issue()), Some(TicketOwner::Applier));
    assert_eq!(owner_of(Ticket::new(7)), None);
}
