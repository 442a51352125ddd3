//! `fatedctl` with expired tokens and unreachable members.

use std::{fs, net::TcpListener, process::Command, thread, time::Duration};

use super::{
    restoring::restore,
    tls::users::{enable_users, log_in, with_token},
};
use crate::support::{
    Client, Cluster, Process, Server, TIMEOUT, Tool, eventually, server::MemberPlan, wait_for,
};

/// TTL of a token in seconds, and a delay after which all of them have expired.
const TOKEN_TTL: &str = "--auth-token-ttl=1";
const EXPIRED: Duration = Duration::from_millis(2500);

fn start_tool_as_user(endpoint: &str, arguments: &[&str]) -> Tool {
    let user = ["--user=ann:secret of ann", "--endpoints", endpoint];
    let limits = ["--dial-timeout=60s", "--command-timeout=60s"];
    Tool::start(&[&user[..], &limits, arguments].concat())
}

fn put(client: &Client, key: &'static str) {
    let request = fated::pb::etcdserverpb::PutRequest {
        key: key.into(),
        value: "1".into(),
        ..Default::default()
    };
    eventually("the put arrives before its token expires", || {
        let token = log_in(client, "ann").unwrap();
        client
            .run(client.kv().put(with_token(request.clone(), &token)))
            .ok()
    });
}

/// Commands that run longer than the TTL of a token authenticate again, after it has expired and
/// after a restart of the member. A watch misses nothing, and a command that waits for a lock or an
/// election keeps its place.
#[test]
fn long_commands_replace_expired_tokens() {
    let mut server = Server::single(&[TOKEN_TTL, "--bcrypt-cost=4"]);
    let client = server.client();
    enable_users(&client).unwrap();
    let endpoint = server.endpoint();
    let ann = |arguments: &[&str]| start_tool_as_user(&endpoint, arguments);
    let watch = ann(&["watch", "--prefix", "app/w"]);
    let mirror = ann(&[
        "make-mirror",
        "--prefix=app/w",
        "--dest-prefix=app/copy",
        "--dest-user=ann:secret of ann",
        &endpoint,
    ]);
    let copy = ann(&["watch", "--prefix", "app/copy"]);
    let mut grant = ann(&["lease", "grant", "15"]);
    grant.wait_exit();
    let granted = grant.wait_line("granted", TIMEOUT);
    let lease = granted.split(' ').nth(1).expect("an id");
    let keep_alive = ann(&["lease", "keep-alive", lease]);
    let mut holder = ann(&["lock", "--ttl=30", "app/lock"]);
    holder.wait_line("app/lock/", TIMEOUT);
    let mut leader = ann(&["elect", "app/seat", "first"]);
    leader.wait_line("first", TIMEOUT);
    let mut waiting = ann(&["lock", "--ttl=30", "app/lock", "echo", "locked"]);
    let candidate = ann(&["elect", "app/seat", "second"]);
    keep_alive.wait_line("keepalived", TIMEOUT);

    thread::sleep(EXPIRED);
    // The watches receive only writes after their start.
    eventually("the write is watched and mirrored", || {
        put(&client, "app/w/1");
        watch
            .printed()
            .find("app/w/1")
            .and(copy.printed().find("app/copy/1"))
    });
    eventually("a second renewal", || {
        keep_alive
            .printed()
            .match_indices("keepalived")
            .nth(1)
            .map(drop)
    });
    assert!(holder.terminate().success());
    assert!(waiting.wait_exit().success(), "{}", waiting.printed());
    assert!(waiting.printed().contains("locked"));
    leader.terminate();
    candidate.wait_line("second", TIMEOUT);

    // The tokens expire while the member is stopped.
    server.kill();
    thread::sleep(EXPIRED);
    server.start();
    server.wait_log("ready to serve", TIMEOUT);
    put(&server.client(), "app/w/2");
    watch.wait_line("app/w/2", TIMEOUT);
    copy.wait_line("app/copy/2", TIMEOUT);
    drop(mirror);
    let printed = keep_alive.printed();
    assert!(!printed.contains("expired or revoked"), "{printed}");
}

/// Goal: an observer that waits for the first candidate survives an outage after a compaction.
#[test]
fn an_observer_resumes_after_a_compaction() {
    let mut server = Server::single(&[]);
    let observer = Tool::start(&["--endpoints", &server.endpoint(), "elect", "--listen", "e"]);
    let watches = || server.metric("etcd_debugging_mvcc_watcher_total");
    eventually("the watch", || (watches() == 1).then_some(()));
    for value in ["1", "2"] {
        server.client().put("other", value).unwrap();
    }
    server.client().compact(3).unwrap();
    server.kill();
    server.start();
    server.client().put("e/1", "first candidate").unwrap();
    observer.wait_line("first candidate", TIMEOUT);
}

/// Goal: a mirror of a prefix without changes survives an outage after a compaction.
#[test]
fn an_idle_mirror_resumes_after_a_compaction() {
    let mut server = Server::single(&[]);
    let home = tempfile::tempdir().unwrap();
    let mut copy = Server::new(MemberPlan::new("copy", home.path(), &[]));
    copy.start();
    let (from, to) = (server.endpoint(), copy.endpoint());
    let _mirror = Tool::start(&[
        "--endpoints",
        &from,
        "--dial-timeout=60s",
        "make-mirror",
        "--prefix=p/",
        &to,
    ]);
    let watches = || server.metric("etcd_debugging_mvcc_watcher_total");
    eventually("the watch", || (watches() == 1).then_some(()));
    for value in ["1", "2"] {
        server.client().put("other", value).unwrap();
    }
    server.client().compact(3).unwrap();
    // The second request shows that the mirror has received the response to the first.
    let requests = || server.metric("grpc_server_msg_received_total");
    let expected = requests() + 2;
    eventually("two progress requests", || {
        (requests() >= expected).then_some(())
    });
    server.kill();
    server.start();
    server.client().put("p/a", "1").unwrap();
    eventually("the copy", || copy.client().get("p/a").ok()?);
}

/// Goal: a mirror passes a revision that changes a key twice, and one that exceeds the request
/// limit of the destination.
#[test]
fn a_mirror_splits_a_rejected_transaction() {
    use fated::pb::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request,
    };

    let server = Server::single(&[]);
    let home = tempfile::tempdir().unwrap();
    let flags = ["--max-request-bytes=16384".to_owned()];
    let mut copy = Server::new(MemberPlan::new("copy", home.path(), &flags));
    copy.start();
    let txn = |requests: Vec<Request>| TxnRequest {
        success: requests.into_iter().map(RequestOp::from).collect(),
        ..Default::default()
    };
    for index in 0..4 {
        let key = format!("a{index}{}", "x".repeat(6000));
        server.client().put(key, "1").unwrap();
    }
    let write = Request::RequestPut(PutRequest {
        key: "a".into(),
        ..Default::default()
    });
    let delete = Request::RequestDeleteRange(DeleteRangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        ..Default::default()
    });
    let nested = [write, delete].map(|request| Request::RequestTxn(txn(vec![request])));
    server.client().txn(txn(nested.into())).unwrap();
    server.client().put("last", "1").unwrap();
    let (from, to) = (server.endpoint(), copy.endpoint());
    let _mirror = Tool::start(&[
        "--endpoints",
        &from,
        "--dial-timeout=60s",
        "make-mirror",
        "--rev=2",
        &to,
    ]);
    eventually("the copy", || copy.client().get("last").ok()?);
    assert_eq!(copy.client().prefix("a", false).unwrap().count, 0);
}

#[test]
fn a_mirror_copies_the_largest_value() {
    let server = Server::single(&["--max-request-bytes=16384"]);
    let (client, endpoint) = (server.client(), server.endpoint());
    let is_accepted = |size: &usize| client.put("p/a", "x".repeat(*size)).is_ok();
    let size = (0..16384).rev().find(is_accepted).unwrap();
    let flags = ["--prefix=p/", "--dest-prefix=c/", "--rev=2", &endpoint];
    let command = [
        "--endpoints",
        &endpoint,
        "--dial-timeout=60s",
        "make-mirror",
    ];
    let _mirror = Tool::start(&[command, flags].concat());
    let copy = eventually("the copy", || client.get("c/a").ok()?);
    assert_eq!(copy.len(), size);
}

/// Goal: a mirror does not overwrite its own source.
#[test]
fn a_mirror_into_its_source_is_rejected() {
    let server = Server::single(&[]);
    server.client().put("p/a", "1").unwrap();
    let endpoint = server.endpoint();
    for flag in ["--prefix=", "--prefix=p/", "--dest-prefix=copy/"] {
        let (code, text) = Tool::run(&["--endpoints", &endpoint, "make-mirror", flag, &endpoint]);
        assert!(code == 128 && text.contains("the same cluster"), "{text}");
    }
    let keys = server.client().prefix("p/", false).unwrap();
    assert_eq!(keys.header.unwrap().revision, 2);
}

#[test]
fn a_mirror_from_a_future_revision_prints_a_warning() {
    let server = Server::single(&[]);
    let endpoint = server.endpoint();
    let flags = ["--prefix=p/", "--dest-prefix=copy/", "--rev=3", &endpoint];
    let command = [
        "--endpoints",
        &endpoint,
        "--dial-timeout=60s",
        "make-mirror",
    ];
    let mirror = Tool::start(&[command, flags].concat());
    mirror.wait_line("the source is at revision 1;", TIMEOUT);
}

/// Goal: a login without a quorum ends with the timeout of the command, and names its cause.
#[test]
fn a_login_without_a_quorum_times_out() {
    let mut cluster = Cluster::builder(3).flag("--bcrypt-cost=4").start();
    enable_users(&cluster.members[0].client()).unwrap();
    cluster.members[1].kill();
    cluster.members[2].kill();
    let endpoint = format!("--endpoints={}", cluster.members[0].endpoint());
    let user = "--user=root:secret of root";
    let flags = [&endpoint[..], user, "--command-timeout=2s"];
    for (command, expected) in [(["member", "list"], 2), (["endpoint", "status"], 1)] {
        let (code, text) = Tool::run(&[&flags[..], &command[..]].concat());
        assert_eq!(code, expected, "{text}");
        assert!(text.contains("the login did not finish in time"), "{text}");
    }
}

/// `fatedctl move` succeeds even if the token of the old cluster expires while the command dials
/// the new cluster before the snapshot, and while it waits for it afterwards.
#[test]
fn a_move_replaces_an_expired_token() {
    let flags = [TOKEN_TTL, "--bcrypt-cost=4"];
    let old = Server::single(&flags);
    enable_users(&old.client()).unwrap();
    put(&old.client(), "app/a");
    let home = tempfile::tempdir().unwrap();
    let plan = MemberPlan::new("m0", home.path(), &flags.map(str::to_owned));
    let mut new = Server::new(plan);
    let file = home.path().join("move.db");
    let snapshot = format!("--snapshot={}", file.display());
    let root = "root:secret of root";
    let mut moving = Tool::start(&[
        "move",
        "--yes",
        "--dial-timeout=4s",
        &snapshot,
        &format!("--user={root}"),
        &format!("--dest-user={root}"),
        &format!("--from={}", old.endpoint()),
        &format!("--to={}", new.endpoint()),
    ]);
    moving.wait_line("connection refused", TIMEOUT);
    thread::sleep(EXPIRED);
    assert!(restore(&file, new.plan(), &[]).status.success());
    new.start();
    assert!(moving.wait_exit().success(), "{}", moving.printed());
    assert!(moving.printed().contains("cut over at revision"));
}

/// Goal: a command that fails after its write reports that the write was executed.
#[test]
fn a_write_without_a_printable_response_is_reported_as_executed() {
    let server = Server::single(&[]);
    let endpoint = server.endpoint();
    for flag in ["--max-recv-bytes=2000", "--write-out=table"] {
        server.client().put("k", "x".repeat(3000)).unwrap();
        let put = [
            "--endpoints",
            &endpoint,
            flag,
            "put",
            "k",
            "new",
            "--prev-kv",
        ];
        let (code, text) = Tool::run(&put);
        assert!(code != 0 && text.contains("was executed"), "{text}");
        let value = server.client().get("k").unwrap();
        assert_eq!(value.as_deref(), Some(&b"new"[..]));
    }
}

/// Commands that retry report it, and a lease that may still exist is not reported as expired.
#[test]
fn an_unreachable_cluster_is_reported_while_a_command_waits() {
    let mut server = Server::single(&[]);
    let endpoint = server.endpoint();
    let lease = server.client().grant(60, 0).unwrap().id;
    let lease = format!("{lease:x}");
    server.kill();
    let watch = Tool::start(&["--endpoints", &endpoint, "watch", "a"]);
    let mut keep_alive = Tool::start(&["--endpoints", &endpoint, "lease", "keep-alive", &lease]);
    for tool in [&watch, &keep_alive] {
        let line = tool.wait_line("Warning: cannot reach the cluster, trying again", TIMEOUT);
        assert!(
            line.contains("connection refused; start the member"),
            "{line}"
        );
    }
    assert_eq!(keep_alive.wait_exit().code(), Some(2));
    let printed = keep_alive.printed();
    assert!(printed.contains("was not renewed for 5s"), "{printed}");
    assert!(!printed.contains("expired or revoked"), "{printed}");
    server.start();
    let client = server.client();
    // The watch starts after it has reconnected.
    let seen = wait_for(TIMEOUT, || {
        client.put("a", "1").unwrap();
        watch.printed().contains("PUT").then_some(())
    });
    assert!(seen.is_some(), "{}", watch.printed());
}

#[test]
fn maintenance_commands_continue_after_an_unreachable_member() {
    let cluster = Cluster::builder(1).start();
    // This socket accepts connections and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = &cluster.members[0];
    let (silent, running) = (silent.local_addr().unwrap(), member.endpoint());
    let endpoints = format!("--endpoints={silent},{running}");
    let id = member.client().status().unwrap().leader;
    let transfer = Tool::start(&[&endpoints, "move-leader", &format!("{id:x}")]);
    let (code, text) = Tool::run(&[&endpoints, "defrag"]);
    assert_eq!(code, 1);
    assert!(text.contains(&format!("Failed to defragment etcd member[{silent}]")));
    assert!(text.contains(&format!("etcd member[{running}]")), "{text}");
    transfer.wait_line("Leadership transferred", TIMEOUT);
}

/// Goal: a learner, which accepts no login, does not keep these commands from the voters.
#[test]
fn maintenance_commands_with_a_user_continue_after_a_learner() {
    let mut cluster = Cluster::builder(1).flag("--bcrypt-cost=4").start();
    cluster.add_member(true);
    cluster.settle();
    let client = cluster.members[0].client();
    let id = format!("{:x}", client.status().unwrap().leader);
    enable_users(&client).unwrap();
    let (voter, learner) = (cluster.members[0].endpoint(), cluster.members[1].endpoint());
    let endpoints = format!("--endpoints={learner},{voter}");
    let limits = ["--dial-timeout=60s", "--command-timeout=60s"];
    let flags = [&["--user=root:secret of root", &endpoints][..], &limits].concat();
    let (code, text) = Tool::run(&[&flags[..], &["move-leader", &id]].concat());
    assert_eq!(code, 0, "{text}");
    let (code, text) = Tool::run(&[&flags[..], &["defrag"]].concat());
    assert_eq!(code, 2, "{text}");
    assert!(text.contains(&format!("Failed to defragment etcd member[{learner}]")));
    assert!(text.contains(&format!("Finished defragmenting etcd member[{voter}]")));
}

/// Goal: a wrong flag for the destination is reported, and its password is read only once.
#[test]
fn errors_of_the_destination_are_reported() {
    let (old, home) = (Server::single(&[]), tempfile::tempdir().unwrap());
    let url = old.endpoint();
    let (_, text) = Tool::run(&["--endpoints", &url, "make-mirror", "--dest-cert=c", &url]);
    assert!(text.contains("both --dest-cert and --dest-key"), "{text}");

    fs::write(home.path().join("password"), "secret\n").unwrap();
    let line = "exec \"$0\" move --from $1 --to $1 --dest-user root --dest-cert c <password";
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line, env!("CARGO_BIN_EXE_fatedctl"), &url]);
    let mut moving = Process::new("move");
    moving
        .launch(command.current_dir(&home).env_clear())
        .unwrap();
    moving.wait_log("still waiting: KeyFile and CertFile", TIMEOUT);
    assert_eq!(moving.log().tail().matches("Password").count(), 1);
}
