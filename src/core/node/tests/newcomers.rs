//! Tests of members that have no data to serve yet.

use super::*;

fn status() -> Request {
    Request::Status(rpc::StatusRequest {})
}

fn read(key: &str) -> Request {
    Request::Range(rpc::RangeRequest {
        key: key.to_owned().into(),
        serializable: true,
        ..Default::default()
    })
}

impl TestCluster {
    /// Sends all kinds of calls that a member serves from its own state.
    fn send_all_local_calls(&mut self, at: usize) -> Vec<CallId> {
        let requests = [
            status(),
            read("a"),
            Request::LeaseLeases(rpc::LeaseLeasesRequest {}),
            Request::HashKv(rpc::HashKvRequest { revision: 0 }),
            Request::SnapshotOpen,
        ];
        requests.map(|request| self.send(at, request)).into()
    }

    fn watch(&mut self, at: usize, stream: StreamId) {
        let credentials = Credentials::default();
        let opened = Event::StreamOpened {
            stream,
            credentials,
        };
        self.schedule(at, 1, opened);
        let create = rpc::WatchCreateRequest {
            key: "a".into(),
            ..Default::default()
        };
        let request = rpc::WatchRequest {
            request_union: Some(rpc::watch_request::RequestUnion::CreateRequest(create)),
        };
        let item = StreamRequest::Watch(request);
        self.schedule(at, 2, Event::StreamItem { stream, item });
    }

    /// Opens a stream, and sends this number of requests for a watch of the key.
    pub(super) fn flood_stream(
        &mut self,
        at: usize,
        (stream, credentials): (StreamId, Credentials),
        key: &Bytes,
        count: u64,
    ) {
        let create = rpc::WatchCreateRequest {
            key: key.clone(),
            ..Default::default()
        };
        let item = StreamRequest::Watch(rpc::WatchRequest {
            request_union: Some(rpc::watch_request::RequestUnion::CreateRequest(create)),
        });
        let opened = Event::StreamOpened {
            stream,
            credentials,
        };
        self.step(at, vec![opened]);
        // The checks after each step visit all held requests.
        for first in (0..count).step_by(500) {
            let items = (first..count).take(500).map(|_| item.clone());
            self.step(
                at,
                Vec::from_iter(items.map(|item| Event::StreamItem { stream, item })),
            );
        }
        self.run_for(1_000);
    }
}

/// Goal: the stream with the most requests ends, and not the one that crosses the limit.
#[test]
fn a_member_without_data_holds_a_limited_size_of_watch_requests() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    (1..3).for_each(|other| world.kill(other));
    let key = Bytes::from(vec![1; limits::HELD_BYTES_MAX / 64]);
    let [first, second] = [1, 2].map(StreamId::new);
    world.flood_stream(0, (first, Credentials::default()), &key, 60);
    world.flood_stream(0, (second, Credentials::default()), &key, 4);
    let end = StreamItem::End(ApiError::Timeout);
    assert_eq!(world.streams, [(first, end)]);
}

fn revision(answer: &Result<Response, ApiError>) -> Option<i64> {
    let header = match answer {
        Ok(Response::Status(answer)) => &answer.header,
        Ok(Response::Range(answer)) => &answer.header,
        Ok(Response::LeaseLeases(answer)) => &answer.header,
        Ok(Response::HashKv(answer)) => &answer.header,
        Ok(Response::SnapshotOpened { .. }) => return None,
        other => panic!("it answers {other:?}"),
    };
    Some(header.as_ref().expect("every answer has one").revision)
}

/// Goal: an initial member that starts late has an empty store although the cluster has data. It
/// serves no calls from that store, and its watches start at the revision of the cluster.
#[test]
fn a_late_member_serves_no_empty_store() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.kill(2);
    world.run_for(30_000_000_000); // the founding timeout
    world.run_until("the others are ready", |world| {
        world.members[..2].iter().all(|member| member.ready)
    });
    for number in 0..20 {
        world.put(0, "a", &number.to_string()).expect("written");
    }
    world.members[2].disk = Disk::default();
    world.boot(2);
    let calls = world.send_all_local_calls(2);
    let stream = StreamId::new(5);
    world.watch(2, stream);
    let answered = |world: &TestCluster| calls.iter().all(|call| world.replies.contains_key(call));
    world.run_until("answers", answered);
    assert!(world.members[2].ready, "it answers when it serves");
    for call in &calls {
        let shown = revision(&world.replies[call]);
        assert!(shown.is_none_or(|shown| shown >= 21), "revision {shown:?}");
    }
    world.put(0, "a", "new").expect("written");
    let events = |world: &TestCluster| {
        let items = world.streams.iter().filter(|(of, _)| *of == stream);
        let events = items.filter_map(|(_, item)| match item {
            StreamItem::Watch { response, .. } => Some(response.events.clone()),
            StreamItem::Shared { .. } | StreamItem::End(_) => None,
        });
        events.flatten().collect::<Vec<_>>()
    };
    world.run_until("an event", |world| !events(world).is_empty());
    let seen = events(&world);
    assert_eq!(seen.len(), 1, "history that nobody asked for");
    assert_eq!(seen[0].kv.as_ref().unwrap().value, "new");
}

/// Goal: a member does not wait for the retry of a publication that is part of its snapshot.
/// Method: its log stalls, which delays its request for the snapshot, but not its proposal.
#[test]
fn a_member_publishes_again_after_a_snapshot() {
    let mut world = TestCluster::new(1, members::quick());
    world.run_until("ready", TestCluster::all_ready);
    let learner = world.join(0, true);
    let joined_at = world.now;
    let stall_end = joined_at + 3 * SECOND / 10;
    world
        .stalled_until
        .insert((learner, IoQueue::Wal), stall_end);
    world.run_until("the learner is ready", TestCluster::all_ready);
    assert!(world.now - joined_at < SECOND);
}

/// Goal: a member that has served shows its data without a quorum, even if only its log has them.
#[test]
fn a_member_serves_the_data_of_its_log() {
    let config = NodeConfig {
        batch_interval: std::time::Duration::from_secs(60),
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    for value in ["1", "2"] {
        world.put(0, "a", value).expect("written");
    }
    (0..3).for_each(|at| world.kill(at));
    world.boot(0);
    let calls = world.send_all_local_calls(0);
    let answered = |world: &TestCluster| calls.iter().all(|call| world.replies.contains_key(call));
    world.run_until("answers", answered);
    for call in &calls {
        let shown = revision(&world.replies[call]);
        assert!(shown.is_none_or(|shown| shown >= 2), "revision {shown:?}");
    }
}

/// Goal: an initial member without a connection to the others ends calls and watches with an error
/// that makes clients try another member. A member that has served before responds with its data.
#[test]
fn a_new_member_without_quorum_returns_errors() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.put(0, "a", "1").expect("written");
    world.run_until("equal", |world| world.state_hashes().len() == 1);
    world.run_for(500_000_000);
    (0..3).for_each(|at| world.kill(at));
    world.boot(0);
    assert_eq!(world.call(0, status()).map(|_| ()), Ok(()));
    match world.call(0, read("a")) {
        Ok(Response::Range(answer)) => assert_eq!(answer.kvs[0].value, "1"),
        other => panic!("it answers {other:?}"),
    }
    world.kill(0);
    world.members[1].disk = Disk::default();
    world.boot(1);
    let stream = StreamId::new(5);
    world.watch(1, stream);
    // The member's own health checks show that the process is running.
    for request in [status(), read("a")] {
        let (started_at, call) = (world.now, CallId::new(99));
        let credentials = Credentials::MEMBER;
        let event = Event::Call {
            call,
            credentials,
            request,
        };
        world.schedule(1, 1, event);
        world.run_until("an answer", |world| world.replies.contains_key(&call));
        assert!(world.replies.remove(&call).expect("just seen").is_ok());
        assert!(world.now - started_at < 1_000_000, "answered at once");
    }
    let answer = world.call(1, read("a"));
    assert_eq!(answer, Err(ApiError::Timeout));
    world.run_until("the watch ends", |world| {
        let item = StreamItem::End(ApiError::Timeout);
        world.streams.contains(&(stream, item))
    });
}

/// Goal: local reads of the only voter include the writes that only its log has after a crash.
/// They do not wait for entries that need a voter that the log adds.
#[test]
fn the_only_voter_applies_its_log_before_local_reads() {
    for adds_voter in [false, true] {
        let mut world = TestCluster::new(1, NodeConfig::default());
        world.run_until("ready", TestCluster::all_ready);
        world.put(0, "a", "1").expect("written");
        world.run_for(SECOND);
        world.put(0, "a", "2").expect("written");
        if adds_voter {
            let add = Request::MemberAdd(rpc::MemberAddRequest {
                peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
                is_learner: false,
            });
            world.call(0, add).expect("added");
            world.send(0, Request::Put(put("a", "3")));
            world.run_until("an entry without a quorum", |world| {
                let raft = world.members[0].node.as_ref().expect("running").raft();
                raft.durable().index > raft.committed()
            });
        }
        world.kill(0);
        world.boot(0);
        match world.call(0, read("a")) {
            Ok(Response::Range(response)) => assert_eq!(response.kvs[0].value, "2"),
            other => panic!("{adds_voter}: {other:?}"),
        }
    }
}

/// Goal: local reads of the only voter include its last write if the store lacks its publication,
/// or the removal of the other voter.
#[test]
fn the_only_voter_applies_its_log_with_outdated_members_in_its_store() {
    for size in [1, 2] {
        let config = NodeConfig {
            batch_interval: std::time::Duration::from_hours(1),
            ..NodeConfig::default()
        };
        let mut world = TestCluster::new(size, config);
        world.run_until("ready", TestCluster::all_ready);
        world.run_for(10 * SECOND);
        let own = world.leader().expect("a leader");
        if size == 2 {
            // Commits the batch with the publication.
            let defragment = Request::Defragment(rpc::DefragmentRequest {});
            world.call(own, defragment).expect("defragmented");
            let remove = members::remove(id_of(1 - own));
            world.call(own, remove).expect("removed");
        }
        for value in ["1", "2"] {
            world.put(own, "a", value).expect("written");
        }
        (0..size).for_each(|at| world.kill(at));
        world.boot(own);
        match world.call(own, read("a")) {
            Ok(Response::Range(response)) => assert_eq!(response.kvs[0].value, "2", "{size}"),
            other => panic!("{size}: {other:?}"),
        }
    }
}

/// Goal: local reads of a forced member include the writes that only its log has.
#[test]
fn a_forced_member_applies_its_log_before_local_reads() {
    let mut world = TestCluster::new(2, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let own = world.leader().expect("a leader");
    world.put(own, "a", "1").expect("written");
    world.run_for(SECOND);
    world.put(own, "a", "2").expect("written");
    (0..2).for_each(|at| world.kill(at));
    world.config.force_new_cluster = true;
    world.boot(own);
    match world.call(own, read("a")) {
        Ok(Response::Range(response)) => assert_eq!(response.kvs[0].value, "2"),
        other => panic!("{other:?}"),
    }
}

/// Goal: the only voter serves local reads if a loss keeps it from committing its log.
#[test]
fn the_only_voter_serves_local_reads_with_amnesia() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    world.put(0, "a", "1").expect("written");
    let mut lost = world.members[0]
        .node
        .as_ref()
        .expect("running")
        .raft()
        .last();
    lost.index = lost.index.next();
    world.kill(0);
    let remains = crate::wal::Remains {
        last: Some(lost),
        ..Default::default()
    };
    world.boot_with(0, Some(remains));
    world.call(0, read("a")).expect("a local read");
}
