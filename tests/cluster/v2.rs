//! etcd's v2 API over HTTP.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use fated::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, Compare, PutRequest, RequestOp, TxnRequest,
    auth_client::AuthClient,
    compare::{CompareTarget, TargetUnion},
    request_op,
};

use crate::support::{Client, Cluster, Server, TIMEOUT, Tool, wait_for};

/// Sends a request and returns the complete response, including the headers.
fn http_request(server: &Server, method: &str, path: &str, headers: &str, form: &str) -> String {
    let endpoint = server.endpoint();
    let address = endpoint.trim_start_matches("http://");
    let mut socket = TcpStream::connect(address).expect("the member is up");
    socket.set_read_timeout(Some(TIMEOUT)).expect("not zero");
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{headers}\
         content-type: application/x-www-form-urlencoded\r\ncontent-length: {}\r\n\r\n{form}",
        form.len()
    );
    socket
        .write_all(request.as_bytes())
        .expect("the port is open");
    let mut response = String::new();
    let read = socket.read_to_string(&mut response);
    read.expect("a response before the timeout");
    response
}

fn put(server: &Server, key: &str, form: &str) -> String {
    http_request(server, "PUT", &format!("/v2/keys{key}"), "", form)
}

fn get(server: &Server, key: &str) -> String {
    http_request(server, "GET", &format!("/v2/keys{key}"), "", "")
}

#[track_caller]
fn assert_contains(response: &str, parts: &[&str]) {
    for part in parts {
        assert!(response.contains(part), "no {part} in {response}");
    }
}

/// Goal: the tree survives a change of leader, all members return the same content, a watch at one
/// member receives writes through another, and nodes expire although the previous leader has
/// crashed.
#[test]
fn the_tree_is_replicated() {
    let mut cluster = Cluster::builder(3).flag("--enable-v2").start();
    let leader = cluster.leader();
    let (first_follower, second_follower) = ((leader + 1) % 3, (leader + 2) % 3);
    let created = put(&cluster.members[first_follower], "/a/b", "value=1");
    assert_contains(
        &created,
        &["201 Created", "X-Etcd-Index: 1", r#""createdIndex":1"#],
    );
    let found = get(&cluster.members[second_follower], "/a/b?quorum=true");
    assert_contains(
        &found,
        &["200 OK", r#"{"key":"/a/b","value":"1","modifiedIndex":1"#],
    );
    put(&cluster.members[first_follower], "/ends", "value=1&ttl=2");
    cluster.members[leader].kill();
    let reported = thread::scope(|scope| {
        let second_follower = &cluster.members[second_follower];
        let waits =
            scope.spawn(move || get(second_follower, "/a?wait=true&recursive=true&waitIndex=3"));
        let written = wait_for(TIMEOUT, || {
            let response = put(&cluster.members[first_follower], "/a/c", "value=2");
            response.contains("201 Created").then_some(())
        });
        assert!(written.is_some(), "nobody leads");
        waits.join().expect("the waiting request returns")
    });
    assert_contains(
        &reported,
        &[r#""action":"set","node":{"key":"/a/c","value":"2""#],
    );
    let expired = wait_for(TIMEOUT, || {
        let response = get(&cluster.members[second_follower], "/ends?quorum=true");
        response.contains("404 Not Found").then_some(())
    });
    assert!(expired.is_some(), "/ends did not expire");
    cluster.members[leader].start();
    cluster.settle();
    cluster.assert_same_hash();
    assert_contains(&get(&cluster.members[leader], "/a/b"), &[r#""value":"1""#]);
}

/// Rewrites the head unless a member holds the claim, as a change of another member does. Returns
/// true if it has found a claim.
fn compete_for_head(client: &Client) -> bool {
    let request = Some(request_op::Request::RequestPut(PutRequest {
        key: "/_v2/head".into(),
        ignore_value: true,
        ..Default::default()
    }));
    let response = client.txn(TxnRequest {
        compare: vec![Compare {
            key: "/_v2/claim".into(),
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(0)),
            ..Default::default()
        }],
        success: vec![RequestOp { request }],
        failure: Vec::new(),
    });
    !response.expect("the head exists").succeeded
}

/// Goal: a member that keeps losing the race for the head stops its competitors with a claim, and
/// deletes the claim with its change. Method: the competitors are v3 clients, which need no read.
#[test]
fn a_member_that_loses_races_gets_priority() {
    let server = &Server::single(&["--enable-v2"]);
    assert_contains(&put(server, "/a", "value=1"), &["201 Created"]);
    let deadline = Instant::now() + TIMEOUT;
    let claims = &AtomicUsize::new(0);
    let compete = move || {
        let client = server.client();
        while claims.load(Ordering::Relaxed) < 20 {
            assert!(Instant::now() < deadline, "the member stores no claim");
            claims.fetch_add(usize::from(compete_for_head(&client)), Ordering::Relaxed);
        }
    };
    thread::scope(|scope| {
        let competitors: Vec<_> = (0..4).map(|_| scope.spawn(compete)).collect();
        while !competitors.iter().all(|it| it.is_finished()) {
            assert_contains(&put(server, "/a", "value=2"), &["200 OK"]);
        }
    });
    assert_eq!(server.client().get("/_v2/claim").unwrap(), None);
}

/// Goal: a write waits for the claim of another member, but proceeds if that member has stopped.
#[test]
fn an_abandoned_claim_delays_one_write() {
    let server = Server::single(&["--enable-v2"]);
    let client = server.client();
    client.put("/_v2/claim", "00000000000000000001").unwrap();
    let start = Instant::now();
    let response = put(&server, "/a", "value=1");
    assert_contains(&response, &["201 Created", "X-Etcd-Index: 1"]);
    assert!(start.elapsed() >= Duration::from_millis(500));
    assert_eq!(client.get("/_v2/claim").unwrap(), None);
}

/// Goal: a write that has timed out is not retried. Method: an earlier claim that keeps changing
/// delays the write until a second after its timeout.
#[test]
fn a_write_is_not_retried_after_its_timeout() {
    let server = Server::single(&["--enable-v2"]);
    let client = server.client();
    let renew_claim = || {
        client.put("/_v2/claim", "00000000000000000001").unwrap();
        thread::sleep(Duration::from_millis(20));
    };
    renew_claim();
    let response = thread::scope(|scope| {
        let writer = scope.spawn(|| put(&server, "/a", "value=1"));
        while !writer.is_finished() {
            renew_claim();
        }
        writer.join().unwrap()
    });
    assert_contains(&response, &[r#""errorCode":300"#, "request timed out"]);
    for _ in 0..50 {
        renew_claim();
    }
    // A member executes its writes in order, so the first has ended when this one returns.
    assert_contains(&put(&server, "/b", "value=1"), &["201 Created"]);
    assert_contains(&get(&server, "/a"), &[r#""errorCode":100"#]);
}

/// Goal: a write to a damaged node does not fail the writes that are pending together with it.
#[test]
fn a_damaged_node_fails_only_its_own_writes() {
    let server = &Server::single(&["--enable-v2"]);
    let damaged = server.client().put("/_v2/nodes//bad", vec![0xff_u8]);
    damaged.unwrap();
    thread::scope(|scope| {
        for (key, expected) in [("/bad", "/_v2/nodes//bad"), ("/good", r#""action":"set""#)] {
            for _ in 0..4 {
                scope.spawn(move || {
                    for _ in 0..20 {
                        assert_contains(&put(server, key, "value=1"), &[expected]);
                    }
                });
            }
        }
    });
}

/// Goal: a TTL whose end cannot be stored does not wrap around to a time in the past.
#[test]
fn a_node_with_a_ttl_of_centuries_does_not_expire() {
    let server = Server::single(&["--enable-v2"]);
    for ttl in [9_999_999_999, 18_446_744_074, u64::MAX / 2, u64::MAX] {
        for condition in ["", "&prevExist=true"] {
            let response = put(&server, "/a", &format!("value=1&ttl={ttl}{condition}"));
            assert_contains(&response, &[r#""value":"1""#]);
            assert!(!response.contains("expiration"), "{response}");
        }
    }
}

/// Goal: an invalid request gets the documented error and changes nothing, and a browser never
/// executes stored content.
#[test]
fn invalid_v2_requests_change_nothing() {
    let server = Server::single(&["--enable-v2"]);
    let page = "value=%3Cscript%3Ealert(1)%3C/script%3E";
    assert_contains(&put(&server, "/%3Cb%3E", page), &["201 Created"]);
    let escaped = get(&server, "/%3Cb%3E");
    assert_contains(
        &escaped,
        &[
            "Content-Type: application/json",
            "X-Content-Type-Options: nosniff",
        ],
    );
    assert!(!escaped.contains('<'), "{escaped}");
    let revision = || server.client().status().unwrap().header.unwrap().revision;
    let before = revision();
    let deep = "/x".repeat(100);
    for (method, key, form, status, reported) in [
        (
            "PUT",
            "/",
            "value=1",
            "400",
            r#"{"errorCode":107,"message":"Root is read only","cause":"/""#,
        ),
        ("PUT", "/%3Cb%3E/c", "value=1", "400", r#""errorCode":104"#),
        ("PUT", "/a", "ttl=x", "400", r#""errorCode":202"#),
        ("PUT", "/a", "prevIndex=x", "400", r#""errorCode":203"#),
        ("PUT", "/a", "prevValue=", "400", r#""errorCode":201"#),
        (
            "PUT",
            "/a",
            "dir=perhaps",
            "400",
            r#""cause":"invalid value for \"dir\"""#,
        ),
        (
            "PUT",
            "/a",
            "value=%zz",
            "400",
            r#""cause":"invalid URL escape \"%zz\"""#,
        ),
        (
            "PUT",
            "/a",
            "refresh=true&ttl=1&value=1",
            "400",
            r#""errorCode":211"#,
        ),
        ("PUT", "/a", "refresh=true", "400", r#""errorCode":212"#),
        (
            "PUT",
            "/a",
            "prevExist=true&value=1",
            "404",
            r#""errorCode":100"#,
        ),
        (
            "PUT",
            "/%3Cb%3E",
            "prevExist=false&value=1",
            "412",
            r#""errorCode":105"#,
        ),
        (
            "PUT",
            "/%3Cb%3E",
            "prevValue=no&value=1",
            "412",
            r#""errorCode":101"#,
        ),
        ("PUT", &deep, "value=1", "400", r#""errorCode":210"#),
        ("DELETE", "/none", "", "404", r#""errorCode":100"#),
        ("DELETE", "/", "", "400", r#""errorCode":107"#),
        (
            "GET",
            "/a?wait=true&waitIndex=-1",
            "",
            "400",
            r#""errorCode":203"#,
        ),
        ("PATCH", "/a", "", "405", "Method Not Allowed"),
    ] {
        let response = http_request(&server, method, &format!("/v2/keys{key}"), "", form);
        assert_contains(&response, &[&format!("HTTP/1.1 {status}"), reported]);
    }
    let too_large = format!("value={}", "a".repeat(2_000_000));
    assert_contains(
        &put(&server, "/a", &too_large),
        &["400", "request is too large"],
    );
    assert_eq!(revision(), before);
    let others = Server::single(&[]);
    assert_contains(
        &get(&others, "/a"),
        &["404 Not Found", "404 page not found"],
    );
}

/// Creates the users `root`, `ann` with write access to the tree, and `bob` with read access.
fn enable_users(client: &Client) {
    let auth = || AuthClient::new(client.channel());
    for (name, role) in [("root", "root"), ("ann", "writes"), ("bob", "reads")] {
        let added = client.run(auth().user_add(AuthUserAddRequest {
            name: name.into(),
            password: "secret".into(),
            ..Default::default()
        }));
        added.unwrap();
        if role != "root" {
            let created = client.run(auth().role_add(AuthRoleAddRequest { name: role.into() }));
            created.unwrap();
            let permission = fated::pb::authpb::Permission {
                perm_type: if role == "writes" { 2 } else { 0 },
                key: "/_v2/".into(),
                range_end: "/_v20".into(),
            };
            let granted = client.run(auth().role_grant_permission(
                AuthRoleGrantPermissionRequest {
                    name: role.into(),
                    perm: Some(permission),
                },
            ));
            granted.unwrap();
        }
        let granted = client.run(auth().user_grant_role(AuthUserGrantRoleRequest {
            user: name.into(),
            role: role.into(),
        }));
        granted.unwrap();
    }
    client
        .run(auth().auth_enable(AuthEnableRequest {}))
        .unwrap();
}

/// Goal: a learner logs no failed deletions. Method: it runs for the TTL of a node.
#[test]
fn a_learner_leaves_the_expiry_to_the_voters() {
    let mut cluster = Cluster::builder(1).flag("--enable-v2").start();
    cluster.add_member(true);
    cluster.settle();
    let (voter, learner) = (&cluster.members[0], &cluster.members[1]);
    assert_contains(&put(voter, "/a", "value=1&ttl=2"), &["201 Created"]);
    let is_expired = || get(voter, "/a").contains("404 Not Found").then_some(());
    wait_for(TIMEOUT, is_expired).expect("the node expires");
    assert_eq!(learner.log().find(0, "cannot remove expired keys"), None);
}

#[test]
fn the_statistics_of_the_leader_omit_removed_members() {
    let mut cluster = Cluster::builder(1).flag("--enable-v2").start();
    let id = format!("\"{:x}\"", cluster.add_member(true));
    cluster.settle();
    let stats = |leader: &Server| http_request(leader, "GET", "/v2/stats/leader", "", "");
    assert_contains(&stats(&cluster.members[0]), &[&id]);
    cluster.remove_member(1);
    assert_contains(&stats(&cluster.members[0]), &[r#""followers":{}"#]);
}

/// Goal: a v2 request has the permissions of its v3 user, and is rejected without one. The audit
/// log contains the users and failed logins.
#[test]
fn v2_requests_use_permissions_of_v3_users() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("calls.log");
    let audit = format!("--audit-log={}", path.display());
    let mut server = Server::single(&["--enable-v2", "--bcrypt-cost=4", &audit]);
    assert_contains(&put(&server, "/a", "value=1"), &["201 Created"]);
    // Credentials are ignored while authentication is disabled.
    let with = |user: &str| format!("authorization: Basic {user}\r\n");
    let (ann, bob) = (with("YW5uOnNlY3JldA=="), with("Ym9iOnNlY3JldA=="));
    let wrong = with("YW5uOndyb25n");
    let send_as = |method, authorization: &str| {
        http_request(&server, method, "/v2/keys/a", authorization, "value=2")
    };
    assert_contains(&send_as("PUT", &wrong), &["200 OK"]);
    enable_users(&server.client());
    let refused = [
        "401 Unauthorized",
        r#""errorCode":110"#,
        "Insufficient credentials",
    ];
    for authorization in ["", &wrong, &with("?"), "authorization: Bearer x\r\n"] {
        assert_contains(&send_as("GET", authorization), &refused);
        assert_contains(&send_as("PUT", authorization), &refused);
    }
    assert_contains(&send_as("PUT", &ann), &["200 OK"]);
    assert_contains(&send_as("GET", &ann), &["200 OK"]);
    assert_contains(&send_as("GET", &bob), &["200 OK"]);
    assert_contains(&send_as("PUT", &bob), &refused);
    let members =
        |authorization: &str| http_request(&server, "DELETE", "/v2/members/1", authorization, "");
    assert_contains(&members(&ann), &["401 Unauthorized"]);
    assert!(server.terminate(TIMEOUT).success());
    let calls = std::fs::read_to_string(&path).unwrap();
    let is_logged = |parts: &[&str]| {
        let mut lines = calls.lines();
        assert!(
            lines.any(|line| parts.iter().all(|part| line.contains(part))),
            "{parts:?}: {calls}"
        );
    };
    is_logged(&["KV/Txn", "ann", "OK"]);
    is_logged(&["Authenticate", "ann", "authentication failed"]);
    assert!(!calls.contains("secret"), "{calls}");
    assert!(!calls.contains("Watch/Watch"), "no client watches: {calls}");
}

/// Goal: a wait still reads the tree after the token of its request has ended. Method: the deletion
/// of a directory must not match a node that never existed.
#[test]
fn a_wait_outlasts_the_token_of_its_request() {
    let server = Server::single(&["--enable-v2", "--bcrypt-cost=4", "--auth-token-ttl=1"]);
    put(&server, "/dir/other", "value=1");
    enable_users(&server.client());
    let ann = "authorization: Basic YW5uOnNlY3JldA==\r\n";
    let send = |method, path| http_request(&server, method, path, ann, "");
    let reported = thread::scope(|scope| {
        let wait = scope.spawn(|| send("GET", "/v2/keys/dir/absent?wait=true"));
        thread::sleep(Duration::from_secs(4));
        assert_contains(&send("DELETE", "/v2/keys/dir?recursive=true"), &["200 OK"]);
        assert_contains(
            &send("PUT", "/v2/keys/dir/absent?value=2"),
            &["201 Created"],
        );
        wait.join().unwrap()
    });
    assert_contains(&reported, &[r#""action":"set""#]);
}

/// Runs `revert` for a prefix, and returns its exit status and output.
fn revert(server: &Server, prefix: &str, revision: i64, flags: &[&str]) -> (i32, String) {
    let endpoint = format!("--endpoints={}", server.endpoint());
    let revision = format!("--to-revision={revision}");
    let command = [&endpoint, "revert", prefix, "--prefix", &revision, "--yes"];
    Tool::run(&[&command, flags].concat())
}

fn revision(server: &Server) -> i64 {
    server.client().status().unwrap().header.unwrap().revision
}

/// Goal: waiting clients get the events of a revert, and it restores a deleted tree.
#[test]
fn a_revert_never_lowers_the_index() {
    for prefix in ["", "/"] {
        let server = Server::single(&["--enable-v2"]);
        for value in ["value=good", "value=bad"] {
            put(&server, "/a", value);
        }
        for _ in 0..2 {
            assert_eq!(revert(&server, prefix, 2, &[]).0, 0);
            assert_contains(&get(&server, "/a"), &["X-Etcd-Index: 3", "good"]);
        }
        let event = get(&server, "/a?wait=true&waitIndex=3");
        assert_contains(&event, &[r#""key":"/a","value":"good""#]);
        let endpoint = format!("--endpoints={}", server.endpoint());
        assert_eq!(Tool::run(&[&endpoint, "del", "/", "--prefix"]).0, 0);
        assert_eq!(revert(&server, prefix, 2, &[]).0, 0);
        assert_contains(&get(&server, "/a"), &["X-Etcd-Index: 1003", "good"]);
    }
}

/// Goal: a revert of one directory also restores that directory with its TTL, and the index.
#[test]
fn a_revert_restores_the_keys_that_its_nodes_need() {
    let server = Server::single(&["--enable-v2"]);
    put(&server, "/app", "dir=true&ttl=600");
    for key in ["/app/a", "/other"] {
        put(&server, key, "value=1");
    }
    let revision = revision(&server);
    let endpoint = format!("--endpoints={}", server.endpoint());
    assert_eq!(Tool::run(&[&endpoint, "del", "/", "--prefix"]).0, 0);
    assert_eq!(revert(&server, "/_v2/nodes/app/", revision, &[]).0, 0);
    assert_contains(
        &get(&server, "/app"),
        &["X-Etcd-Index: 1006", "ttl", "/app/a"],
    );
    assert_contains(&get(&server, "/other"), &["404 Not Found"]);
}

/// Goal: files and directories return, also in each other's place and beyond one transaction.
#[test]
fn a_revert_restores_the_shape_of_the_tree() {
    let server = Server::single(&["--enable-v2", "--unsafe-no-fsync"]);
    let many = (0..150).map(|number| format!("/many/{number}"));
    for key in many.chain(["/file", "/dir/a/b", "/dir-x"].map(String::from)) {
        put(&server, &key, "value=1");
    }
    let shape = || {
        let listing = get(&server, "/?recursive=true&sorted=true");
        let fields = listing
            .split("\r\n\r\n")
            .nth(1)
            .unwrap()
            .split([',', '{', '}']);
        Vec::from_iter(fields.filter(|it| !it.contains("Index")).map(String::from))
    };
    let (earlier, revision) = (shape(), revision(&server));
    for key in ["/many", "/file", "/dir"] {
        let path = format!("/v2/keys{key}?recursive=true");
        assert_contains(&http_request(&server, "DELETE", &path, "", ""), &["200 OK"]);
    }
    for key in ["/file/a/b", "/dir", "/dir-x", "/new/a/b"] {
        put(&server, key, "value=2");
    }
    let (status, text) = revert(&server, "/_v2/", revision, &[]);
    assert_eq!((status, shape()), (0, earlier), "{text}");
}

/// Goal: a held lock stays, an ended TTL does not return, and a restored TTL ends.
#[test]
fn a_revert_keeps_the_ttls_of_nodes_in_effect() {
    let server = Server::single(&["--enable-v2"]);
    put(&server, "/app/lock", "value=a&ttl=6");
    put(&server, "/app/ended", "dir=true&ttl=6");
    put(&server, "/app/ended/content", "value=a");
    put(&server, "/app/later", "value=a&ttl=14");
    let revision = revision(&server);
    put(&server, "/app/lock", "refresh=true&ttl=600");
    put(&server, "/app/later", "value=b");
    let is_absent = |key| get(&server, key).contains("404 Not Found");
    wait_for(TIMEOUT, || is_absent("/app/ended").then_some(())).unwrap();
    let (status, text) = revert(&server, "/_v2/nodes/app/", revision, &[]);
    assert!(status == 0 && text.contains("its TTL has ended"), "{text}");
    assert!(is_absent("/app/ended"));
    // On a slow machine, this TTL may have ended before the revert.
    if text.contains("Reverted 1 key") {
        wait_for(TIMEOUT, || is_absent("/app/later").then_some(())).unwrap();
    }
    assert!(!is_absent("/app/lock"));
    assert_eq!(revert(&server, "/", revision, &["--detach-leases"]).0, 0);
    assert!(!get(&server, "/app/ended").contains("ttl") && !is_absent("/app/ended/content"));
}

/// Goal: with signed tokens, a concurrent change of other roles does not reject a valid password.
#[test]
fn changes_of_roles_do_not_reject_a_valid_password() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(key.path(), [b'k'; 32]).unwrap();
    let path = key.path().display();
    let token = format!("--auth-token=jwt,sign-method=HS256,priv-key={path}");
    let server = Server::single(&["--enable-v2", "--bcrypt-cost=4", &token]);
    let client = server.client();
    enable_users(&client);
    let ann = "authorization: Basic YW5uOnNlY3JldA==\r\n";
    let add_role = |name: String| {
        let mut auth = AuthClient::new(client.channel());
        let login = client.run(auth.authenticate(AuthenticateRequest {
            name: "root".into(),
            password: "secret".into(),
        }));
        let token = login.unwrap().token.parse().unwrap();
        let mut request = tonic::Request::new(AuthRoleAddRequest { name });
        request.metadata_mut().insert("token", token);
        client.run(auth.role_add(request)).unwrap();
    };
    let root = "authorization: Basic cm9vdDpzZWNyZXQ=\r\n";
    let server = &server;
    for round in 0..20 {
        thread::scope(|scope| {
            for (method, path, user, form, expected) in [
                ("POST", "/v2/keys/a", ann, "value=1", "201 Created"),
                ("GET", "/v2/machines", ann, "", "200 OK"),
                ("GET", "/v2/members", ann, "", "200 OK"),
                ("DELETE", "/v2/members/1", root, "", "No such member"),
            ] {
                scope.spawn(move || {
                    let response = http_request(server, method, path, user, form);
                    assert_contains(&response, &[expected]);
                });
            }
            add_role(format!("r{round}"));
        });
    }
}
