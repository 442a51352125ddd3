//! Commands that jobs and timers run: `auth apply`, `snapshot backup`, `member drop` and
//! `member discard-data`. `tests/deploy/run` also runs them in the pods of the Helm chart.

use std::{
    fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::Command,
    thread,
};

use fated::pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use serde_json::{Value, json};

use super::restoring::restore;
use crate::support::{Cluster, Server, TIMEOUT, Tool};

fn run(endpoint: &str, arguments: &[&str]) -> (i32, String) {
    let global = ["--endpoints", endpoint, "--command-timeout=15s"];
    Tool::run(&[&global, arguments].concat())
}

fn succeed(endpoint: &str, arguments: &[&str]) -> String {
    let (code, output) = run(endpoint, arguments);
    assert_eq!(code, 0, "{arguments:?}: {output}");
    output
}

fn path_text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}

/// Goal: passwords, roles and permissions follow the file, and a second run changes nothing.
#[test]
fn users_and_roles_follow_their_file() {
    let server = Server::single(&["--bcrypt-cost=4"]);
    let endpoint = server.endpoint();
    let home = tempfile::tempdir().unwrap();
    for password in ["one", "two"] {
        fs::write(home.path().join(password), password).unwrap();
    }
    let file = home.path().join("users.json");
    let apply = |content: &Value, flags: &[&str]| {
        fs::write(&file, content.to_string()).unwrap();
        let command = ["auth", "apply", path_text(&file)];
        run(&endpoint, &[&command, flags].concat())
    };
    let may_put = |user: &str, key: &str| run(&endpoint, &["--user", user, "put", key, "v"]).0 == 0;
    let accounts = |password: &str, prefix: &str| {
        json!({
            "users": {
                "root": {"passwordFile": password},
                "ann": {"passwordFile": password, "roles": ["app"]},
                "certified": {},
            },
            "roles": {"app": [{"access": "readwrite", "prefix": prefix}]},
        })
    };
    succeed(&endpoint, &["user", "add", "root", "--no-password"]);
    succeed(&endpoint, &["user", "add", "ann", "--no-password"]);
    succeed(&endpoint, &["user", "add", "bob:bob"]);

    let (code, output) = apply(&accounts("one", "a/"), &[]);
    assert_eq!(code, 0, "{output}");
    assert!(
        output.contains(r#"user "bob" is not in the file"#),
        "{output}"
    );
    assert!(may_put("ann:one", "a/1") && !may_put("ann:one", "b/1"));
    let status = succeed(&endpoint, &["--user=root:one", "auth", "status"]);
    assert_eq!(apply(&accounts("one", "a/"), &[]).0, 0);
    let after = succeed(&endpoint, &["--user=root:one", "auth", "status"]);
    assert_eq!(after, status, "the revision of users and roles");
    assert!(succeed(&endpoint, &["--user=root:one", "user", "list"]).contains("bob"));

    let (code, output) = apply(&accounts("two", "b/"), &[]);
    assert!(code != 0 && output.contains("--previous-password-file"));
    let previous = home.path().join("one");
    let flags = ["--prune", "--previous-password-file", path_text(&previous)];
    let (code, output) = apply(&accounts("two", "b/"), &flags);
    assert_eq!(code, 0, "{output}");
    assert!(may_put("ann:two", "b/1") && !may_put("ann:two", "a/1"));
    assert!(!may_put("ann:one", "b/1") && !may_put("root:one", "b/1"));
    assert!(!succeed(&endpoint, &["--user=root:two", "user", "list"]).contains("bob"));
}

/// Goal: a run that is interrupted after any change leaves no user with a permission that neither
/// file gives it.
#[test]
fn a_role_changes_between_its_old_and_its_new_users() {
    let server = Server::single(&["--bcrypt-cost=4"]);
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("root"), "secret").unwrap();
    let file = home.path().join("users.json");
    let apply = |mut users: Value, prefix: &str| {
        users["root"] = json!({"passwordFile": "root"});
        let roles = json!({"app": [{"access": "read", "prefix": prefix}]});
        fs::write(&file, json!({"users": users, "roles": roles}).to_string()).unwrap();
        succeed(
            &server.endpoint(),
            &["auth", "apply", path_text(&file), "--prune"],
        )
    };
    let holder = json!({"roles": ["app"]});
    apply(json!({"ann": holder, "bob": {}, "eve": holder}), "a/");
    let output = apply(json!({"ann": {}, "bob": holder}), "b/");
    let changes = [
        "User eve deleted",
        "is revoked from user ann",
        "is granted to role app",
        "is revoked from role app",
        "is granted to user bob",
    ];
    let positions = changes.map(|change| output.find(change).expect(change));
    assert!(positions.is_sorted(), "{output}");
}

/// Goal: the snapshot is renamed even if a run ends before the rename, or fails after it. Method:
/// a directory occupies the new name in the first run, and the output of the second one is closed.
#[test]
fn the_last_snapshot_before_a_loss_of_data_is_kept() {
    let home = tempfile::tempdir().unwrap();
    let backup = ["snapshot", "backup", path_text(home.path()), "--keep=1"];
    let server = Server::single(&[]);
    server.client().put("key", "saved").unwrap();
    succeed(&server.endpoint(), &backup);
    let name = "snapshot-20200101T000000Z.db";
    let saved = fs::canonicalize(home.path().join("latest.db")).unwrap();
    fs::rename(saved, home.path().join(name)).unwrap();
    fs::write(home.path().join("snapshot-20200102T000000Z.db"), "damaged").unwrap();
    drop(server);
    let empty = Server::single(&[]);
    let kept = home.path().join(format!("kept-{name}"));
    fs::create_dir(&kept).unwrap();
    assert_ne!(run(&empty.endpoint(), &backup).0, 0);
    fs::remove_dir(&kept).unwrap();
    let names = fs::read_dir(home.path()).unwrap().count();
    assert_eq!(names, 3, "only the old snapshots and the link exist");
    let (_, closed) = io::pipe().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_fatedctl"));
    command.args(["--endpoints", &empty.endpoint(), "--command-timeout=15s"]);
    let output = command.args(backup).env_clear().stdout(closed).output();
    assert!(kept.exists(), "{output:?}");
    succeed(&empty.endpoint(), &backup);
    assert!(kept.exists());
}

/// Goal: a state that may be wrong replaces no snapshot of a backup.
#[test]
fn a_corrupt_cluster_is_not_backed_up() {
    let home = tempfile::tempdir().unwrap();
    let server = Server::single(&[]);
    let client = server.client();
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 0,
        alarm: AlarmType::Corrupt.into(),
    };
    client.run(client.maintenance().alarm(alarm)).unwrap();
    let directory = path_text(home.path());
    let url = format!("file://{directory}");
    for target in [directory, url.as_str()] {
        let (code, output) = run(&server.endpoint(), &["snapshot", "backup", target]);
        assert!(code != 0 && output.contains("alarm CORRUPT"), "{output}");
    }
    let file = home.path().join("saved.db");
    succeed(&server.endpoint(), &["snapshot", "save", path_text(&file)]);
}

/// Starts a relay for one connection, which makes `text` invalid UTF-8 in responses. Returns its
/// address.
fn damaging_relay(server: &Server, text: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = listener.local_addr().unwrap().to_string();
    let mut member = TcpStream::connect(server.endpoint().trim_start_matches("http://")).unwrap();
    thread::spawn(move || -> io::Result<()> {
        let (mut client, _) = listener.accept()?;
        let (mut from, mut to) = (client.try_clone()?, member.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        let mut buffer = [0; 65536];
        while let count @ 1.. = member.read(&mut buffer)? {
            let bytes = &mut buffer[..count];
            if let Some(at) = bytes
                .windows(text.len())
                .position(|it| it == text.as_bytes())
            {
                bytes[at] = 0xff;
            }
            client.write_all(bytes)?;
        }
        Ok(())
    });
    relay
}

/// Goal: a download with wrong bytes replaces no snapshot. Method: a relay changes a stored value.
#[test]
fn a_damaged_download_is_not_saved() {
    let server = Server::single(&[]);
    server.client().put("k", "x".repeat(1000)).unwrap();
    let relay = damaging_relay(&server, "x".repeat(16));
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("backup.db");
    fs::write(&file, "earlier").unwrap();
    let (code, output) = run(&relay, &["snapshot", "save", path_text(&file)]);
    assert!(code != 0 && output.contains("is damaged"), "{output}");
    assert_eq!(fs::read(&file).unwrap(), b"earlier");
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1);
}

/// Goal: a backup deletes only the oldest snapshots, and only if it succeeds. Its link can be
/// restored, and `--skip-existing` leaves a restored member alone.
#[test]
fn backups_keep_the_newest_snapshots() {
    let mut server = Server::single(&[]);
    let endpoint = server.endpoint();
    server.client().put("key", "saved").unwrap();
    let home = tempfile::tempdir().unwrap();
    let names = [
        "snapshot-20200101T000000Z.db",
        "snapshot-20210101T000000Z.db",
        "snapshot-mine.db",
    ];
    for name in names {
        fs::write(home.path().join(name), "").unwrap();
    }
    // A snapshot from a wrong clock takes no place.
    fs::write(home.path().join("snapshot-29990101T000000Z.db"), "").unwrap();
    let existing = || names.map(|name| home.path().join(name).exists());
    let backup = ["snapshot", "backup", path_text(home.path()), "--keep=2"];
    succeed(&endpoint, &backup);
    assert_eq!(existing(), [false, true, true]);

    server.kill();
    let failing = [&backup[..], &["--keep=1", "--command-timeout=100ms"]].concat();
    assert_ne!(run(&endpoint, &failing).0, 0);
    assert_eq!(existing(), [false, true, true]);

    fs::remove_dir_all(&server.plan().data_dir).unwrap();
    for value in ["saved", "newer"] {
        let latest = home.path().join("latest.db");
        let output = restore(&latest, server.plan(), &["--skip-existing"]);
        assert!(output.status.success(), "{output:?}");
        server.start();
        assert_eq!(server.client().get("key").unwrap(), Some(value.into()));
        server.client().put("key", "newer").unwrap();
        server.kill();
    }
}

/// Goal: `member drop` removes members by host but never the last voter, and `member discard-data`
/// moves only the data of a member that its own cluster has removed.
#[test]
fn only_the_data_of_a_dropped_member_is_discarded() {
    let mut cluster = Cluster::builder(1).start();
    let endpoint = cluster.members[0].endpoint();
    for _ in 0..10 {
        cluster.members[0].client().put("key", "value").unwrap();
    }
    let mut second = cluster.joining_member();
    let plan = second.plan_mut();
    let url = format!("http://localhost:{}", plan.peer_port);
    let flag = format!("--initial-advertise-peer-urls={url}");
    plan.flags.push(flag);
    let directory = plan.data_dir.clone();
    second.start();
    second.wait_log("this member was promoted to a voter", TIMEOUT);
    let command = ["member", "discard-data", "--name=m1", path_text(&directory)];
    assert!(succeed(&endpoint, &command).contains("the cluster has a member m1"));

    let (code, output) = run(&endpoint, &["member", "drop", "localhost", "127.0.0.1"]);
    assert!(code != 0 && output.contains("no voter would remain"));
    for _ in 0..2 {
        let command = ["member", "drop", "localhost", "--retry-for=15s"];
        succeed(&endpoint, &command);
    }
    let members = cluster.members[0].client().members().unwrap().members;
    assert_eq!(members.len(), 1);
    second.wait_exit(TIMEOUT);

    let flags = ["--advertise-client-url=127.0.0.1:1"];
    let proxy = super::proxied::ProxyProcess::start("grpc-proxy", &cluster, &flags);
    let output = succeed(&proxy.endpoint(), &command);
    assert!(output.contains("lists proxies"), "{output}");
    drop(proxy);

    let mut other = cluster.joining_member();
    other.plan_mut().join = None;
    other.start();
    assert!(succeed(&other.endpoint(), &command).contains("another cluster"));
    other.kill();
    let unreachable = [&command[..], &["--command-timeout=100ms"]].concat();
    assert!(succeed(&other.endpoint(), &unreachable).contains("Kept"));
    // The member list arrives, but the status cannot be decoded.
    let first = &mut cluster.members[0];
    let status = first.client().status().unwrap();
    let relay = damaging_relay(first, status.version);
    let output = succeed(&relay, &command);
    assert!(
        output.contains("Kept") && output.contains("StatusResponse"),
        "{output}"
    );

    let intact = first.plan().data_dir.clone();
    first.kill();
    first.plan_mut().data_dir = intact.with_extension("empty");
    first.start();
    assert!(succeed(&endpoint, &command).contains("the cluster has lost data"));
    let client = first.client();
    for _ in 0..status.raft_index {
        client.put("key", "other").unwrap();
    }
    assert!(succeed(&endpoint, &command).contains("founded again"));
    first.kill();
    first.plan_mut().data_dir = intact;
    first.start();
    assert!(succeed(&endpoint, &command).contains("Moved"));
    assert!(!directory.exists() && directory.with_extension("removed").exists());
}

/// Goal: a removed member with a separate log joins again on the same directories.
#[test]
fn a_separate_log_is_discarded_with_its_data() {
    let mut cluster = Cluster::builder(1).start();
    let endpoint = cluster.members[0].endpoint();
    let mut second = cluster.joining_member();
    let plan = second.plan_mut();
    let directory = plan.data_dir.clone();
    let log = directory.with_extension("separate");
    let wal_flag = format!("--wal-dir={}", log.display());
    let url = format!("http://localhost:{}", plan.peer_port);
    let url_flag = format!("--initial-advertise-peer-urls={url}");
    plan.flags.extend([wal_flag.clone(), url_flag]);
    second.start();
    second.wait_log("this member was promoted to a voter", TIMEOUT);
    succeed(
        &endpoint,
        &["member", "drop", "localhost", "--retry-for=15s"],
    );
    second.wait_exit(TIMEOUT);

    let obstacle = directory.with_extension("removed");
    let directory = path_text(&directory);
    let command = ["member", "discard-data", "--name=m1", &wal_flag, directory];
    // After a failed rename, a run with a wrong path must not move the log.
    fs::write(&obstacle, "").unwrap();
    let (code, text) = Tool::run(&[&["--endpoints", &endpoint], &command[..]].concat());
    assert!(code == 1 && text.contains("cannot rename"), "{text}");
    fs::remove_file(&obstacle).unwrap();
    succeed(
        &endpoint,
        &[&command[..4], &[path_text(&obstacle)]].concat(),
    );
    assert!(!log.join("log.removed").exists());
    assert!(succeed(&endpoint, &command).contains("Moved"));
    // The next run completes one that was killed before the first segment moved.
    let (removed, staging) = (log.join("log.removed"), log.join(".log.removing"));
    let segments = fs::read_dir(&removed).unwrap().map(Result::unwrap);
    let segments: Vec<_> = segments.map(|entry| entry.file_name()).collect();
    assert!(!segments.is_empty());
    for name in &segments {
        fs::rename(removed.join(name), log.join(name)).unwrap();
    }
    fs::rename(&removed, &staging).unwrap();
    for _ in 0..2 {
        assert!(succeed(&endpoint, &command).contains("holds no member"));
        assert_eq!(fs::read_dir(&removed).unwrap().count(), segments.len());
    }
    second.start();
    let members = cluster.members[0].client().members().unwrap().members;
    assert_eq!(members.len(), 2);
}
