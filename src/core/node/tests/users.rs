//! Authorization at a member that is behind the others.

use super::*;
use crate::kernel::{AuthRequest, Identity, Login, TokenDigest};

impl TestCluster {
    /// Adds the user `root`, and enables authentication.
    pub(super) fn enable_authentication(&mut self, at: usize) {
        let add = rpc::AuthUserAddRequest {
            name: "root".into(),
            options: Some(fated_proto::authpb::UserAddOptions { no_password: true }),
            ..Default::default()
        };
        let grant = rpc::AuthUserGrantRoleRequest {
            user: "root".into(),
            role: "root".into(),
        };
        for request in [
            AuthRequest::UserAdd(add),
            AuthRequest::UserGrantRole(grant),
            AuthRequest::Enable(rpc::AuthEnableRequest {}),
        ] {
            self.call(at, Request::Auth(request)).unwrap();
        }
    }

    /// Sends a request with a token of `root` that was signed at this auth revision.
    fn call_signed(
        &mut self,
        at: usize,
        revision: u64,
        request: Request,
    ) -> Result<Response, ApiError> {
        self.calls += 1;
        let (call, user) = (CallId::new(self.calls), "root".into());
        let credentials = Credentials {
            identity: Identity::Signed { user, revision },
            ..Credentials::default()
        };
        let event = Event::Call {
            call,
            credentials,
            request,
        };
        self.schedule(at, 1, event);
        self.run_until("a reply", |world| world.replies.contains_key(&call));
        self.replies.remove(&call).expect("just seen")
    }

    fn auth_revision(&self, at: usize) -> u64 {
        let node = self.members[at].node.as_ref().expect("the member runs");
        node.machine().auth().revision()
    }
}

/// Goal: a stale signed token changes no lease, also if the member has not applied the change of
/// users yet. Method: delays the log writes of a follower.
#[test]
fn a_lagging_member_rejects_a_stale_token_for_leases() {
    const DELAY_NANOS: u64 = 200_000_000;
    let grant = Request::LeaseGrant(rpc::LeaseGrantRequest { ttl: 60, id: 7 });
    let revoke = Request::LeaseRevoke(rpc::LeaseRevokeRequest { id: 7 });
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(5 * DELAY_NANOS);
    let leader = world.leader().unwrap();
    let behind = (leader + 1) % 3;
    world.enable_authentication(leader);
    for (name, request) in [("first", grant), ("second", revoke)] {
        world.run_for(DELAY_NANOS);
        let old = world.auth_revision(leader);
        let until = world.now + DELAY_NANOS;
        world.stalled_until.insert((behind, IoQueue::Wal), until);
        let add = AuthRequest::RoleAdd(rpc::AuthRoleAddRequest { name: name.into() });
        world.call_signed(leader, old, Request::Auth(add)).unwrap();
        assert_eq!(world.auth_revision(behind), old);
        let rejected = world.call_signed(behind, old, request.clone());
        assert_eq!(rejected, Err(ApiError::AuthOldRevision));
        world.call_signed(behind, old + 1, request).unwrap();
    }
}

/// Goal: the lists of users and of roles each end at 16 MiB.
#[test]
fn the_names_of_users_and_roles_are_limited() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for letter in 'a'..='q' {
        let name = letter.to_string().repeat(1 << 20);
        let user = AuthRequest::UserAdd(rpc::AuthUserAddRequest {
            name: name.clone(),
            options: Some(fated_proto::authpb::UserAddOptions { no_password: true }),
            ..Default::default()
        });
        let role = AuthRequest::RoleAdd(rpc::AuthRoleAddRequest { name });
        for request in [user, role] {
            let error = world.call(0, Request::Auth(request)).err();
            assert_eq!(error, (letter == 'q').then_some(ApiError::RequestTooLarge));
        }
    }
}

/// Goal: users and roles together end at 64 MiB. A password can then still be replaced, and a
/// deletion makes room.
#[test]
fn the_total_size_of_users_and_roles_is_limited() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let mut error_of = |request: AuthRequest| world.call(0, Request::Auth(request)).err();
    for number in 0..=64 {
        let add = AuthRequest::UserAdd(rpc::AuthUserAddRequest {
            name: format!("u{number}"),
            hashed_password: "h".repeat(1 << 20),
            ..Default::default()
        });
        let expected = (number == 64).then_some(ApiError::RequestTooLarge);
        assert_eq!(error_of(add), expected);
    }
    let change = |bytes: usize| {
        AuthRequest::UserChangePassword(rpc::AuthUserChangePasswordRequest {
            name: "u0".into(),
            hashed_password: "i".repeat(bytes),
            ..Default::default()
        })
    };
    let role = || AuthRequest::RoleAdd(rpc::AuthRoleAddRequest { name: "r".into() });
    assert_eq!(error_of(change(1 << 20)), None);
    for request in [change((1 << 20) + 1), role()] {
        assert_eq!(error_of(request), Some(ApiError::RequestTooLarge));
    }
    let delete = rpc::AuthUserDeleteRequest { name: "u1".into() };
    assert_eq!(error_of(AuthRequest::UserDelete(delete)), None);
    assert_eq!(error_of(role()), None);
}

/// Goal: a burst of lists of many leases is authorized in many steps, and still rejected.
#[test]
fn each_step_authorizes_few_lists_of_leases() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    for id in 1..1100 {
        let grant = rpc::LeaseGrantRequest { ttl: 600, id };
        world.call(0, Request::LeaseGrant(grant)).unwrap();
    }
    let put = put("k", "v");
    let put = Request::Put(rpc::PutRequest { lease: 1, ..put });
    world.call(0, put).unwrap();
    world.enable_authentication(0);
    let (user, revision) = ("other".into(), world.auth_revision(0));
    let credentials = Credentials {
        identity: Identity::Signed { user, revision },
        ..Credentials::default()
    };
    world.replies.clear();
    let calls = (1 << 40..).take(10).map(|id| Event::Call {
        call: CallId::new(id),
        credentials: credentials.clone(),
        request: Request::LeaseLeases(rpc::LeaseLeasesRequest {}),
    });
    world.step(0, calls.collect());
    assert!(world.replies.len() <= 2);
    world.run_until("the replies", |world| world.replies.len() == 10);
    let denied = Err(ApiError::PermissionDenied);
    assert!(world.replies.values().all(|reply| *reply == denied));
}

/// Returns the requests that a member forwards to the leader.
fn leader_requests(keys: bool) -> [Request; 3] {
    [
        Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id: 7 }),
        Request::LeaseTimeToLive(rpc::LeaseTimeToLiveRequest { id: 7, keys }),
        Request::MemberPromote(rpc::MemberPromoteRequest { id: 9 }),
    ]
}

/// Goal: the empty store of a member admits no anonymous client to the data of its cluster.
#[test]
fn a_member_without_data_serves_no_anonymous_client() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let leader = world.leader().unwrap();
    world.enable_authentication(leader);
    let empty = (leader + 1) % 3;
    world.kill(empty);
    world.repair(empty);
    let local = [
        Request::SnapshotOpen,
        Request::Status(rpc::StatusRequest {}),
        Request::Defragment(rpc::DefragmentRequest {}),
        Request::MemberList(rpc::MemberListRequest::default()),
    ];
    let requests = local.into_iter().chain(leader_requests(true));
    let calls: Vec<_> = requests.map(|request| world.send(empty, request)).collect();
    world.run_until("replies", |world| world.replies.len() == calls.len());
    for call in calls {
        assert_eq!(world.replies[&call], Err(ApiError::UserEmpty), "{call:?}");
    }
}

/// Goal: an anonymous transaction does not enter the log, although it has no key to check.
#[test]
fn an_anonymous_transaction_without_keys_is_not_proposed() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.enable_authentication(0);
    let mut txn = rpc::TxnRequest::default();
    assert!(world.call(0, Request::Txn(txn.clone())).is_ok());
    let nested = rpc::request_op::Request::RequestTxn(txn.clone());
    txn.success.push(nested.into());
    assert_eq!(world.call(0, Request::Txn(txn)), Err(ApiError::UserEmpty));
}

/// Goal: the users that a new member has received so far reject no client that the cluster admits.
#[test]
fn a_member_without_data_confirms_a_rejection() {
    let (mut world, empty) = cluster_with_a_stale_member();
    world.repair(empty);
    world.run_until("users", |world| world.auth_revision(empty) > 1);
    let (leader, until) = (world.leader().unwrap(), world.now + SECOND / 2);
    world.stalled_until.insert((empty, IoQueue::Wal), until);
    let disable = Request::Auth(AuthRequest::Disable(rpc::AuthDisableRequest {}));
    (world.call_signed(leader, world.auth_revision(leader), disable)).unwrap();
    let node = world.members[empty].node.as_ref().unwrap();
    assert!(node.machine().auth().is_enabled() && !world.members[empty].ready);
    (world.call(empty, Request::Status(rpc::StatusRequest {}))).unwrap();
}

/// Goal: the leader authorizes forwarded calls. Method: the follower has not applied the entry that
/// enables authentication, because its log writes are delayed.
#[test]
fn a_lagging_member_forwards_the_identity_of_its_client() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let leader = world.leader().unwrap();
    let grant = rpc::LeaseGrantRequest { ttl: 60, id: 7 };
    world.call(leader, Request::LeaseGrant(grant)).unwrap();
    let behind = (leader + 1) % 3;
    (world.stalled_until).insert((behind, IoQueue::Wal), world.now + SECOND);
    world.enable_authentication(leader);
    let revision = world.auth_revision(leader);
    for request in leader_requests(false) {
        assert_eq!(
            world.call(behind, request.clone()),
            Err(ApiError::UserEmpty)
        );
        let of_root = world.call_signed(behind, revision, request);
        assert!(matches!(of_root, Ok(_) | Err(ApiError::MemberNotFound)));
    }
    assert!(world.auth_revision(behind) < revision);
    // The follower lists keys itself, so it first applies the users.
    let [_, keys, _] = leader_requests(true);
    assert_eq!(world.call(behind, keys.clone()), Err(ApiError::UserEmpty));
    assert!(world.call_signed(behind, revision, keys).is_ok());
    assert_eq!(world.auth_revision(behind), revision);
}

/// Returns a cluster with a stopped member that has missed the start of authentication.
fn cluster_with_a_stale_member() -> (TestCluster, usize) {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let leader = world.leader().unwrap();
    let stale = (leader + 1) % 3;
    world.kill(stale);
    world.enable_authentication(leader);
    (world, stale)
}

/// Goal: a watch, which is authorized only once, is not decided by the users before a restart.
#[test]
fn a_restarted_member_catches_up_before_it_authorizes_a_watch() {
    let (mut world, stale) = cluster_with_a_stale_member();
    world.boot(stale);
    let with_leader = Credentials {
        require_leader: true,
        ..Credentials::default()
    };
    let (first, key) = (StreamId::new(1), Bytes::from("key"));
    world.flood_stream(stale, (first, with_leader), &key, 1);
    let end = (first, StreamItem::End(ApiError::NoLeader));
    assert_eq!(std::mem::take(&mut world.streams), [end]);
    world.flood_stream(stale, (StreamId::new(2), Credentials::default()), &key, 1);
    world.run_until("a response", |world| !world.streams.is_empty());
    let [(_, StreamItem::Watch { response, .. })] = &world.streams[..] else {
        panic!("{:?}", world.streams);
    };
    assert!(response.cancel_reason.contains("user name is empty"));
}

/// Goal: a member without a leader proposes no member change that only its outdated users permit.
/// Method: a call arrives with each event, so also with the first message of the leader.
#[test]
fn a_member_change_without_a_leader_is_authorized_behind_the_barrier() {
    let (mut world, stale) = cluster_with_a_stale_member();
    world.boot(stale);
    let request = Request::MemberUpdate(rpc::MemberUpdateRequest {
        id: id_of(stale).get(),
        peer_ur_ls: vec!["http://elsewhere:2380".into()],
    });
    let mut calls = Vec::new();
    while !world.members[stale].ready {
        let next = world.queue.first_entry();
        let Some(next) = next.filter(|next| next.get().0 == stale) else {
            world.advance();
            continue;
        };
        let ((time, _), (_, boot, event)) = next.remove_entry();
        calls.push(CallId::new(1000 + calls.len() as u64));
        let mut events = vec![Event::Call {
            call: calls[calls.len() - 1],
            credentials: Credentials::default(),
            request: request.clone(),
        }];
        events.extend((boot == world.members[stale].boots).then_some(event));
        world.now = world.now.max(time);
        world.step(stale, events);
    }
    world.run_until("replies", |world| world.replies.len() == calls.len());
    for call in calls {
        assert_eq!(world.replies[&call], Err(ApiError::UserEmpty), "{call:?}");
    }
}

/// Goal: a client without valid credentials cannot fill the memory of a member that has no quorum,
/// with calls or on a watch stream, nor leave more requests than one step can release.
#[test]
fn requests_with_an_unknown_token_are_limited() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    world.enable_authentication(0);
    (1..3).for_each(|other| world.kill(other));
    let credentials = Credentials {
        identity: Identity::Token(TokenDigest::new([7; TokenDigest::BYTES])),
        ..Credentials::default()
    };
    let key = Bytes::from(vec![1; limits::HELD_BYTES_MAX / 64]);
    for call in (1000..1100).map(CallId::new) {
        let range = rpc::RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let (credentials, request) = (credentials.clone(), Request::Range(range));
        world.schedule(
            0,
            1,
            Event::Call {
                call,
                credentials,
                request,
            },
        );
    }
    world.run_for(1_000);
    assert_eq!(world.replies.len(), 100 - 63);

    for (number, key, count) in [(1, key, 64), (2, Bytes::new(), 10_002)] {
        let stream = StreamId::new(number);
        world.flood_stream(0, (stream, credentials.clone()), &key, count);
        let end = (stream, StreamItem::End(ApiError::TooManyRequests));
        assert_eq!(std::mem::take(&mut world.streams), [end]);
    }
    world.run_for(20 * SECOND);
    assert_eq!(world.streams, []);
}

/// Goal: the tokens of a long name end at 64 MiB. Other users still log in, and ended tokens make
/// room.
#[test]
fn the_user_names_in_tokens_are_limited() {
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let long = "a".repeat(1 << 20);
    for name in [&long, "short"] {
        let add = AuthRequest::UserAdd(rpc::AuthUserAddRequest {
            name: name.into(),
            hashed_password: "hash".into(),
            ..Default::default()
        });
        world.call(0, Request::Auth(add)).unwrap();
    }
    world.enable_authentication(0);
    let log_in = |world: &mut TestCluster, user: &str, number| {
        let login = AuthRequest::Login(Login {
            user: user.into(),
            token: TokenDigest::new([number; TokenDigest::BYTES]),
            revision: world.auth_revision(0),
        });
        world.call(0, Request::Auth(login)).err()
    };
    (0..64).for_each(|number| assert_eq!(log_in(&mut world, &long, number), None));
    assert_eq!(
        log_in(&mut world, &long, 64),
        Some(ApiError::TooManyRequests)
    );
    assert_eq!(log_in(&mut world, "short", 65), None);
    let change = AuthRequest::UserChangePassword(rpc::AuthUserChangePasswordRequest {
        name: long.clone(),
        hashed_password: "other".into(),
        ..Default::default()
    });
    let revision = world.auth_revision(0);
    world
        .call_signed(0, revision, Request::Auth(change))
        .unwrap();
    assert_eq!(log_in(&mut world, &long, 66), None);
}

/// Goal: the audit log gets the user of a token at once, also from a member without a quorum.
#[test]
fn the_user_of_a_token_is_read_without_a_quorum() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let add = AuthRequest::UserAdd(rpc::AuthUserAddRequest {
        name: "app".into(),
        hashed_password: "hash".into(),
        ..Default::default()
    });
    world.call(0, Request::Auth(add)).unwrap();
    world.enable_authentication(0);
    let token = TokenDigest::new([7; TokenDigest::BYTES]);
    let login = AuthRequest::Login(Login {
        user: "app".into(),
        token,
        revision: world.auth_revision(0),
    });
    world.call(0, Request::Auth(login)).unwrap();
    (1..3).for_each(|at| world.kill(at));
    match world.call(0, Request::Auth(AuthRequest::Holder(token))) {
        Ok(Response::Auth(crate::kernel::AuthResponse::Holder { user, .. })) => {
            assert_eq!(user.as_deref(), Some("app"));
        }
        other => panic!("the member returns {other:?}"),
    }
}

/// Goal: each new watch on an open stream is a use of its token, as in etcd.
#[test]
fn new_watches_keep_the_token_of_their_stream_valid() {
    let config = NodeConfig {
        token_time_to_live: Duration::from_secs(4),
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    let add = AuthRequest::UserAdd(rpc::AuthUserAddRequest {
        name: "app".into(),
        hashed_password: "hash".into(),
        ..Default::default()
    });
    world.call(0, Request::Auth(add)).unwrap();
    world.enable_authentication(0);
    let token = TokenDigest::new([7; TokenDigest::BYTES]);
    let login = AuthRequest::Login(Login {
        user: "app".into(),
        token,
        revision: world.auth_revision(0),
    });
    world.call(0, Request::Auth(login)).unwrap();
    let credentials = Credentials {
        identity: Identity::Token(token),
        ..Credentials::default()
    };
    let stream = StreamId::new(1);
    world.flood_stream(0, (stream, credentials), &Bytes::new(), 0);
    let create = rpc::WatchCreateRequest {
        key: "key".into(),
        ..Default::default()
    };
    let item = StreamRequest::Watch(rpc::WatchRequest {
        request_union: Some(rpc::watch_request::RequestUnion::CreateRequest(create)),
    });
    for second in 1..=8 {
        let item = item.clone();
        world.schedule(0, second * SECOND, Event::StreamItem { stream, item });
    }
    for (seconds, holder) in [(10, Some("app")), (5, None)] {
        world.run_for(seconds * SECOND);
        let node = world.members[0].node.as_ref().unwrap();
        assert_eq!(node.machine().auth().holder(&token), holder);
    }
}

/// Goal: a client that requires a leader does not wait for the confirmation of a rejection.
#[test]
fn a_missing_leader_is_reported_before_an_unknown_token() {
    let mut world = TestCluster::new(3, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    world.enable_authentication(0);
    (1..3).for_each(|other| world.kill(other));
    world.run_for(3 * SECOND);
    let credentials = Credentials {
        identity: Identity::Token(TokenDigest::new([7; TokenDigest::BYTES])),
        require_leader: true,
        origin: None,
    };
    let (call, stream) = (CallId::new(1000), StreamId::new(1));
    let event = Event::Call {
        call,
        credentials: credentials.clone(),
        request: Request::Put(put("key", "value")),
    };
    world.step(0, vec![event]);
    assert_eq!(world.replies.remove(&call), Some(Err(ApiError::NoLeader)));
    world.flood_stream(0, (stream, credentials), &Bytes::from("key"), 1);
    let end = StreamItem::End(ApiError::NoLeader);
    assert_eq!(world.streams, [(stream, end)]);
}

/// Goal: puts whose lease has keys in many permitted ranges take several steps, and a forbidden key
/// is found also if the check on arrival does not reach it.
#[test]
fn costly_permission_checks_pause_the_applier() {
    use fated_proto::authpb::{Permission, UserAddOptions, permission::Type};

    let leased = |key: &str| {
        let put = put(key, "v");
        Request::Put(rpc::PutRequest { lease: 7, ..put })
    };
    let mut world = TestCluster::new(1, NodeConfig::default());
    world.run_until("ready", TestCluster::all_ready);
    let add = rpc::AuthUserAddRequest {
        name: "u".into(),
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    };
    let (user, role) = ("u".into(), "r".into());
    let mut requests = vec![
        Request::Auth(AuthRequest::UserAdd(add)),
        Request::Auth(AuthRequest::RoleAdd(rpc::AuthRoleAddRequest {
            name: "r".into(),
        })),
        Request::Auth(AuthRequest::UserGrantRole(rpc::AuthUserGrantRoleRequest {
            user,
            role,
        })),
        Request::LeaseGrant(rpc::LeaseGrantRequest { ttl: 600, id: 7 }),
    ];
    for key in (0..200).map(|number| format!("k{number:03}")) {
        requests.push(leased(&key));
        let perm = Some(Permission {
            perm_type: Type::Write as i32,
            key: key.into(),
            range_end: Bytes::new(),
        });
        let name = "r".into();
        let grant = rpc::AuthRoleGrantPermissionRequest { name, perm };
        requests.push(Request::Auth(AuthRequest::RoleGrantPermission(grant)));
    }
    for request in requests {
        world.call(0, request).unwrap();
    }
    world.enable_authentication(0);
    let call = |id| Event::Call {
        call: CallId::new(id),
        credentials: Credentials {
            identity: Identity::Certificate("u".into()),
            ..Credentials::default()
        },
        request: leased("k000"),
    };
    world.step(0, (10_000..10_040).map(call).collect());
    world.run_until("the pause", |world| {
        world.members[0].node.as_ref().unwrap().applier.is_paused()
    });
    let revision = world.auth_revision(0);
    world.call_signed(0, revision, leased("z")).unwrap();
    world.step(0, vec![call(20_000)]);
    world.run_for(SECOND);
    assert!(world.replies[&CallId::new(10_039)].is_ok());
    let denied = Err(ApiError::PermissionDenied);
    assert_eq!(world.replies[&CallId::new(20_000)], denied);
    let machine = world.members[0].node.as_ref().unwrap().machine();
    let renewal = Request::LeaseKeepAlive(rpc::LeaseKeepAliveRequest { id: 7 });
    let verdict = machine.admits_on_arrival(&Identity::Certificate("u".into()), &renewal);
    assert_eq!(verdict, Err(ApiError::PermissionDenied));
}

/// Goal: a member that restarts without a quorum keeps a change of authentication that was the last
/// entry of its log, although the batch interval has not ended.
#[test]
fn a_restart_without_a_quorum_keeps_the_last_change_of_authentication() {
    let config = NodeConfig {
        batch_interval: std::time::Duration::from_hours(1),
        ..NodeConfig::default()
    };
    let mut world = TestCluster::new(3, config);
    world.run_until("ready", TestCluster::all_ready);
    world.run_for(SECOND);
    world.enable_authentication(world.leader().unwrap());
    world.run_for(SECOND);
    (0..3).for_each(|at| world.kill(at));
    for at in 0..3 {
        world.boot(at);
        let request = Request::Range(rpc::RangeRequest {
            key: "key".into(),
            serializable: true,
            ..Default::default()
        });
        assert_eq!(world.call(at, request), Err(ApiError::UserEmpty));
        world.kill(at);
    }
}
