//! Continuous backups in a directory, restores of them, and `revert`.

use std::{
    fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::Command,
    thread,
    time::Duration,
};

use fated::pb::etcdserverpb::{HashKvResponse, PutRequest};

use super::restoring::restore;
use crate::support::{Client, Cluster, Process, Server, TIMEOUT, Tool, eventually};

/// Runs `fatedutl`. Returns whether it succeeded, and its output.
fn utl(arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    let output = command.args(arguments).env_clear().output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

fn assert_fails((is_ok, text): (bool, String), reason: &str) {
    assert!(!is_ok && text.contains(reason), "{text}");
}

/// Waits until the backup ends with a revision, and returns the list.
pub fn await_revision(location: &[&str], revision: i64) -> String {
    eventually("the backup has the revision", || {
        let (_, list) = utl(&[&["backup", "list"], location].concat());
        let is_current = list
            .lines()
            .last()?
            .contains(&format!("to revision {revision} "));
        is_current.then_some(list).or_else(|| {
            thread::sleep(Duration::from_millis(200));
            None
        })
    })
}

fn put(client: &Client, key: &str, value: &str) -> i64 {
    let response = client.put(key.to_owned(), value.to_owned()).unwrap();
    response.header.unwrap().revision
}

fn hash(response: HashKvResponse) -> (u32, i64) {
    (response.hash, response.compact_revision)
}

/// Starts a single member with the state of a backup.
fn restored_member(url: &str, arguments: &[&str]) -> Server {
    let mut member = Server::prepare_single(&[]);
    let output = restore(Path::new(url), member.plan(), arguments);
    assert!(output.status.success(), "{output:?}");
    member.start();
    member
}

/// Goal: an encrypted backup survives a change of leader and the loss of all members, restores
/// earlier states, and is continued by the restored cluster but by no other.
#[test]
fn a_lost_cluster_is_restored_and_continues_its_backup() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}/backup", home.path().display());
    let [key, other_key] = ["key", "other"].map(|name| format!("{}/{name}", home.path().display()));
    assert!(utl(&["backup", "key", &key]).0 && utl(&["backup", "key", &other_key]).0);
    assert_fails(utl(&["backup", "key", &key]), "exists");
    let flags = [
        format!("--backup-url={url}"),
        format!("--backup-key-file={key}"),
    ];
    let location = [&*url, &flags[1]];
    let mut cluster = Cluster::builder(3).flag(&flags[0]).flag(&flags[1]).start();
    await_revision(&location, 1);
    let leader = cluster.leader();
    let client = cluster.members[(leader + 1) % 3].client();
    let lease = client.put_with_new_lease("leased", 600).id;
    let early = put(&client, "a", "1");
    let early_hash = hash(client.hash_kv(0).unwrap());
    client.revoke(lease).unwrap();
    client.compact(put(&client, "a", "2")).unwrap();
    cluster.members[leader].kill();
    let last = eventually("a write succeeds", || client.put("b", "1").ok());
    let list = await_revision(&location, last.header.unwrap().revision);
    assert_eq!(list.lines().count(), 1, "{list}");
    let last_hash = hash(client.hash_kv(0).unwrap());
    cluster.kill_all();

    assert_fails(utl(&["backup", "list", &url]), "give its key");
    assert_fails(
        utl(&["backup", "list", &url, "--backup-key-file", &other_key]),
        "does not have",
    );
    let earlier = restored_member(&url, &[&flags[1], &format!("--to-revision={early}")]);
    assert_eq!(hash(earlier.client().hash_kv(0).unwrap()), early_hash);
    assert_eq!(
        earlier.client().time_to_live(lease).unwrap().granted_ttl,
        600
    );

    for member in &mut cluster.members {
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        let late = restore(
            Path::new(&url),
            member.plan(),
            &[&flags[1], "--to-time=2999-01-01T00:00:00Z"],
        );
        assert!(String::from_utf8_lossy(&late.stderr).contains("nearest restorable moment"));
        let output = restore(Path::new(&url), member.plan(), &[&flags[1]]);
        assert!(output.status.success(), "{output:?}");
    }
    cluster.start_all();
    let client = cluster.members[0].client();
    assert_eq!(hash(client.hash_kv(0).unwrap()), last_hash);
    let continued = await_revision(&location, put(&client, "c", "1"));
    assert!(
        continued.contains("timeline 1 ") && continued.contains("timeline 2 "),
        "{continued}"
    );

    let stranger = Server::single(&[&flags[0], &flags[1]]);
    eventually("the error is logged", || {
        stranger.log().find(0, "holds the backup of cluster")
    });
    assert!(stranger.metric("fated_backup_failures_total") > 0);
    let verify = [&["backup", "verify"], &location[..]].concat();
    assert!(utl(&verify).0);
    let segment = home.path().join("backup/00000001/segments/000000000001");
    let content = fs::read(&segment).unwrap();
    fs::write(&segment, &content[..content.len() - 1]).unwrap();
    assert_fails(utl(&verify), "000000000001 is damaged");
}

/// Goal: a client keeps a backup with exact history and with the leases of its keys. A
/// member that is restored from its snapshot file continues it.
#[test]
fn a_client_keeps_a_continuous_backup() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}", home.path().display());
    let server = Server::single(&[]);
    let (client, endpoints) = (
        server.client(),
        format!("--endpoints={}", server.endpoint()),
    );
    put(&client, "a", "1");
    assert_eq!(Tool::run(&[&endpoints, "snapshot", "backup", &url]).0, 0);
    put(&client, "a", "2");
    let mut tool = Tool::start(&[&endpoints, "snapshot", "backup", &url, "--continuous"]);
    tool.wait_line("Caught up to revision 3", TIMEOUT);
    let lease = client.put_with_new_lease("leased", 600).id;
    let last = client.delete("a").unwrap().header.unwrap().revision;
    await_revision(&[&url], last);
    assert!(tool.terminate().success());

    let file = format!("{}/saved.db", home.path().display());
    assert!(utl(&["snapshot", "restore", &url, "--snapshot-file", &file]).0);
    assert_fails(
        utl(&["snapshot", "restore", &url, "--snapshot-file", &file]),
        "exists",
    );
    assert_fails(
        utl(&["snapshot", "restore", &file, "--to-revision=2"]),
        "need the URL",
    );
    let mut restored = Server::prepare_single(&[&format!("--backup-url={url}")]);
    let output = restore(Path::new(&file), restored.plan(), &[]);
    assert!(output.status.success(), "{output:?}");
    restored.start();
    assert_eq!(
        hash(restored.client().hash_kv(0).unwrap()),
        hash(client.hash_kv(0).unwrap())
    );
    assert_eq!(
        restored.client().time_to_live(lease).unwrap().granted_ttl,
        600
    );
    await_revision(&[&url], put(&restored.client(), "b", "1"));
}

/// Goal: a signal ends a client with an error while it repeats its attempts or its member hangs,
/// and with a warning if the cluster has stopped first.
#[test]
fn a_client_reports_an_incomplete_backup_at_its_stop() {
    let home = tempfile::tempdir().unwrap();
    let mut server = Server::single(&[]);
    let endpoints = format!("--endpoints={}", server.endpoint());
    let start = |path: &str, retry: &str| {
        let url = format!("file://{}/{path}", home.path().display());
        Tool::start(&[
            &endpoints,
            "snapshot",
            "backup",
            &url,
            "--continuous",
            retry,
        ])
    };
    fs::write(home.path().join("file"), "").unwrap();
    let mut retrying = start("file/backup", "--retry-for=1h");
    retrying.wait_line("; retrying", TIMEOUT);
    assert_eq!(retrying.terminate().code(), Some(5));

    let [mut early, mut tool] = ["early", "backup"].map(|path| start(path, "--retry-for=0s"));
    let mut late = start("late", "--dial-timeout=500ms");
    late.wait_line("Began timeline 1", TIMEOUT);
    early.wait_line("Began timeline 1", TIMEOUT);
    tool.wait_line("Began timeline 1", TIMEOUT);
    server.pause();
    assert_eq!(early.terminate().code(), Some(5), "{}", early.printed());
    server.kill();
    assert!(tool.terminate().success(), "{}", tool.printed());
    assert!(tool.printed().contains("may lack its last changes"));
    // A member that hangs accepts new connections, but sends nothing.
    let _silent = TcpListener::bind(server.endpoint().replace("http://", "")).unwrap();
    assert_eq!(late.terminate().code(), Some(5), "{}", late.printed());
}

/// Goal: a client reports each snapshot once, and no recovery while snapshots fail. Method: their
/// folder is a dangling link, and the stop uploads a segment.
#[test]
fn a_segment_does_not_end_a_failure_of_snapshots() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}", home.path().display());
    let timeline = home.path().join("00000001");
    fs::create_dir(&timeline).unwrap();
    std::os::unix::fs::symlink("absent/folder", timeline.join("snapshots")).unwrap();
    let server = Server::single(&[]);
    let endpoints = format!("--endpoints={}", server.endpoint());
    let command = [&*endpoints, "snapshot", "backup", &url, "--continuous"];
    let mut tool = Tool::start(&[&command[..], &["--backup-interval=1s"]].concat());
    tool.wait_line("; retrying", TIMEOUT);
    put(&server.client(), "a", "1");
    tool.terminate();
    let printed = tool.printed();
    assert_eq!(printed.matches("Snapshot of").count(), 1, "{printed}");
    assert!(!printed.contains("accepts files again"), "{printed}");
}

/// Lease id and TTL that `slow_lease_relay` finds in responses. Its varint is `ff ff ff 7f`.
const SLOW_LEASE: i64 = 0x0fff_ffff;

/// Returns the address of a relay that delays each list with the lease `SLOW_LEASE`, and on each
/// connection the first response with that granted TTL, beyond the two seconds of a short call.
fn slow_lease_relay(server: &Server) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let target = server.endpoint().replace("http://", "");
    let forward = |mut client: TcpStream, mut member: TcpStream| -> io::Result<()> {
        let (mut from, mut to) = (client.try_clone()?, member.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        let (mut buffer, mut is_first) = ([0; 65536], true);
        while let count @ 1.. = member.read(&mut buffer)? {
            let bytes = &buffer[..count];
            let has_field = |tag: u8| bytes.windows(5).any(|it| it == [tag, 255, 255, 255, 127]);
            if has_field(0x08) || (has_field(0x20) && std::mem::take(&mut is_first)) {
                thread::sleep(Duration::from_millis(2500));
            }
            client.write_all(bytes)?;
        }
        Ok(())
    };
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (client, member) = (listener.accept()?.0, TcpStream::connect(&target)?);
            thread::spawn(move || forward(client, member));
        }
    });
    address
}

/// Goal: a client deletes an ended lease although the list is slow, and repeats a failed read.
#[test]
fn a_client_tracks_leases_over_a_slow_link() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}", home.path().display());
    let server = Server::single(&[]);
    let (client, endpoints) = (
        server.client(),
        format!("--endpoints={}", slow_lease_relay(&server)),
    );
    let ended = client.put_with_new_lease("ended", 600).id;
    let tool = Tool::start(&[&endpoints, "snapshot", "backup", &url, "--continuous"]);
    tool.wait_line("Began timeline 1", TIMEOUT);
    client.grant(600, SLOW_LEASE).unwrap();
    client.revoke(ended).unwrap();
    let kept = client.put_with_new_lease("kept", SLOW_LEASE).id;
    eventually("the backup has the current leases", || {
        // Changes of leases are uploaded with the next revision.
        await_revision(&[&url], put(&client, "a", "1"));
        let restored = restored_member(&url, &[]);
        let ttl = |id| restored.client().time_to_live(id).unwrap().granted_ttl;
        ([ended, kept].map(ttl) == [0, SLOW_LEASE]).then_some(())
    });
}

/// Goal: a lease whose first read has failed reaches the backup although no revision follows.
#[test]
fn a_client_saves_a_late_lease_of_an_idle_cluster() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}", home.path().display());
    let server = Server::single(&[]);
    let endpoints = format!("--endpoints={}", slow_lease_relay(&server));
    let tool = Tool::start(&[&endpoints, "snapshot", "backup", &url, "--continuous"]);
    tool.wait_line("Began timeline 1", TIMEOUT);
    let lease = server.client().put_with_new_lease("kept", SLOW_LEASE).id;
    tool.wait_line("Snapshot of revision 2", TIMEOUT);
    let restored = restored_member(&url, &[]);
    let ttl = restored.client().time_to_live(lease).unwrap().granted_ttl;
    assert_eq!(ttl, SLOW_LEASE);
}

/// Goal: a client does not join two histories with the same cluster id, also if the second one has
/// reached or passed the revision of the first when the client reconnects.
#[test]
fn a_client_notices_another_history() {
    for count in [2, 4] {
        let home = tempfile::tempdir().unwrap();
        let url = format!("file://{}", home.path().display());
        let mut server = Server::single(&[]);
        let endpoints = format!("--endpoints={}", server.endpoint());
        let tool = Tool::start(&[&endpoints, "snapshot", "backup", &url, "--continuous"]);
        tool.wait_line("Began timeline 1", TIMEOUT);
        put(&server.client(), "lost", "1");
        await_revision(&[&url], put(&server.client(), "lost", "2"));
        tool.pause();
        server.kill();
        fs::remove_dir_all(&server.plan().data_dir).unwrap();
        server.start();
        for value in 0..count {
            put(&server.client(), "new", &value.to_string());
        }
        tool.signal("CONT");
        tool.wait_line("Began timeline 2", TIMEOUT);
        await_revision(&[&url], count + 1);
        let restored = restored_member(&url, &[]);
        assert_eq!(
            hash(restored.client().hash_kv(0).unwrap()),
            hash(server.client().hash_kv(0).unwrap())
        );
    }
}

#[test]
fn the_newest_state_needs_only_the_newest_key() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}/backup", home.path().display());
    let [old, new, both] = ["old", "new", "both"].map(|name| home.path().join(name));
    let flag = |file: &Path| format!("--backup-key-file={}", file.display());
    let keys = [&old, &new].map(|file| {
        assert!(utl(&["backup", "key", file.to_str().unwrap()]).0);
        fs::read(file).unwrap()
    });
    fs::write(&both, keys.concat()).unwrap();
    let server = Server::single(&[]);
    let endpoints = format!("--endpoints={}", server.endpoint());
    for (key, value) in [(&old, "1"), (&both, "2")] {
        put(&server.client(), "a", value);
        let (code, text) = Tool::run(&[&endpoints, "snapshot", "backup", &url, &flag(key)]);
        assert_eq!(code, 0, "{text}");
    }
    let restored = restored_member(&url, &[&flag(&new)]);
    assert_eq!(restored.client().get("a").unwrap(), Some("2".into()));
    assert!(!utl(&["backup", "verify", &url, &flag(&new)]).0);
}

/// Goal: no value of a provider's variable ends the process with a panic, or appears in the error.
#[test]
fn invalid_variables_of_a_provider_are_named() {
    let server = Server::single(&[]);
    let list = |url: &str, variable: (&str, &str)| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
        command.args(["backup", "list", url]).env_clear().envs([
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "key"),
            ("AWS_ENDPOINT", &server.endpoint()),
            ("AZURE_STORAGE_ACCOUNT", "account"),
            ("AZURE_STORAGE_TOKEN", "token"),
            ("AZURE_STORAGE_ENDPOINT", &server.endpoint()),
            variable,
        ]);
        let output = command.output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(
            !text.contains("panic") && !text.contains("hidden"),
            "{text}"
        );
        text
    };
    for (url, name, value) in [
        ("s3://b", "AWS_ACCESS_KEY_ID", "hidden\nid"),
        ("s3://b", "AWS_SESSION_TOKEN", "hidden\u{7f}"),
        ("s3://b", "AWS_REGION", "hidden region"),
        ("s3://b", "AWS_ENDPOINT", "hidden:9000"),
        ("az://c", "AZURE_STORAGE_TOKEN", "hidden\ntoken"),
    ] {
        let text = list(url, (name, value));
        assert!(text.contains(&format!("{name} is invalid")), "{text}");
    }
    // The member is no object store, so a request that is sent fails with this status.
    let text = list("s3://b", ("AWS_ACCESS_KEY_ID", "hidden\n"));
    assert!(text.contains("404"), "{text}");
}

/// Goal: `revert` uses the history or the backup, and keeps changes made after its preview.
#[test]
fn keys_are_reverted() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}", home.path().display());
    let mut server = Server::single(&[&format!("--backup-url={url}"), "--max-txn-ops=2"]);
    await_revision(&[&url], 1);
    let (client, endpoints) = (
        server.client(),
        format!("--endpoints={}", server.endpoint()),
    );
    let lease = client.grant(600, 0).unwrap().id;
    let key = "p/leased".into();
    client
        .put_request(PutRequest {
            key,
            lease,
            ..Default::default()
        })
        .unwrap();
    let good = ["p/a", "p/b", "p/c", "q"].map(|key| put(&client, key, "good"))[3];
    client.revoke(lease).unwrap();
    client.delete("p/b").unwrap();
    let last = ["p/a", "p/d", "q"].map(|key| put(&client, key, "bad"))[2];
    let values = || {
        let pairs = server.client().prefix("p/", false).unwrap().kvs;
        let text = pairs
            .iter()
            .map(|pair| [&pair.key[2..], b"=", &pair.value, b" "].concat());
        String::from_utf8(text.flatten().collect()).unwrap()
    };
    let to = format!("--to-revision={good}");
    let revert = [&endpoints, "revert", "--prefix", "p/", &to];
    let (code, preview) = Tool::run(&[&revert[..], &["--dry-run"]].concat());
    assert_eq!((code, values()), (0, "a=bad c=good d=bad ".to_owned()));
    for line in [
        r#"change "p/a" from "bad" to "good""#,
        r#"create "p/b""#,
        r#"delete "p/d""#,
        "has ended",
    ] {
        assert!(preview.contains(line), "{preview}");
    }

    let mut command = Command::new(env!("CARGO_BIN_EXE_fatedctl"));
    let piped = std::process::Stdio::piped;
    let mut asking = command
        .args(revert)
        .stdin(piped())
        .stdout(piped())
        .stderr(piped())
        .spawn()
        .unwrap();
    asking
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    put(&client, "p/a", "newer");
    asking.stdin.as_mut().unwrap().write_all(b"y\n").unwrap();
    assert_eq!(asking.wait().unwrap().code(), Some(1));
    assert_eq!(values(), "a=newer b=good c=good ");

    client.compact(last).unwrap();
    let (code, text) = Tool::run(&[&revert[..], &["--yes"]].concat());
    assert!(code == 1 && text.contains("--backup-url"), "{text}");
    // The member uploads its last changes when it stops.
    assert!(server.terminate(TIMEOUT).success());
    server.start();
    let from_backup = ["--yes", "--detach-leases", "--backup-url", &url];
    assert_eq!(Tool::run(&[&revert[..], &from_backup].concat()).0, 0);
    let client = server.client();
    assert_eq!(client.prefix("p/", false).unwrap().count, 4);
    assert_eq!(
        [client.get("p/a").unwrap(), client.get("q").unwrap()],
        [Some("good".into()), Some("bad".into())]
    );
}

/// Goal: the empty history of a cluster that has lost its data does not hide the backup.
#[test]
fn keys_are_reverted_to_a_time_before_a_loss_of_data() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}", home.path().display());
    let mut server = Server::single(&[&format!("--backup-url={url}")]);
    await_revision(&[&url], 1);
    let last = put(&server.client(), "a", "good");
    assert!(server.terminate(TIMEOUT).success());
    let list = await_revision(&[&url], last);
    let end = list.split_whitespace().next_back().unwrap();
    fs::remove_dir_all(&server.plan().data_dir).unwrap();
    server.start();
    await_revision(&[&url], 1);
    let endpoints = format!("--endpoints={}", server.endpoint());
    for (time, expected) in [
        ("2999-01-01T00:00:00Z", "Nothing to revert"),
        (end, "Reverted 1 key"),
    ] {
        let to = format!("--to-time={time}");
        let (code, text) = Tool::run(&[&endpoints, "revert", "a", "-y", &to, "--backup-url", &url]);
        assert!(code == 0 && text.contains(expected), "{text}");
    }
    assert_eq!(server.client().get("a").unwrap(), Some("good".into()));
}

/// Goal: `revert` names a limit with which it restores the largest value that a put accepts.
#[test]
fn revert_names_the_request_limit_that_a_value_needs() {
    let mut server = Server::single(&["--max-request-bytes=4096"]);
    let client = server.client();
    let mut values = (0..4096).rev().map(|size| "x".repeat(size));
    let largest = values.find(|value| client.put("a", value.clone()).is_ok());
    let to = format!("--to-revision={}", put(&client, "a", "bad") - 1);
    let endpoints = format!("--endpoints={}", server.endpoint());
    let revert = [&*endpoints, "revert", "a", "-y", &to];
    let (code, text) = Tool::run(&revert);
    assert_eq!(code, 1, "{text}");
    let mut words = text.split([' ', ',']);
    let flag = words.find(|word| word.starts_with("--max-request-bytes="));
    let flag = flag.expect("the warning names the limit");

    server.plan_mut().flags = vec![flag.to_owned()];
    assert!(server.terminate(TIMEOUT).success());
    server.start();
    let (code, text) = Tool::run(&[&revert[..], &[flag]].concat());
    assert_eq!(code, 0, "{text}");
    assert_eq!(server.client().get("a").unwrap(), largest.map(Into::into));
}

/// Goal: a time before the whole backup is taken only from a history that reaches its start.
#[test]
fn a_time_before_the_backup_is_rejected_after_a_loss_of_data() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().display();
    let url = format!("file://{path}/backup");
    let mut server = Server::single(&[&format!("--audit-log={path}/audit.log")]);
    let endpoints = format!("--endpoints={}", server.endpoint());
    put(&server.client(), "a", "lost");
    assert_eq!(Tool::run(&[&endpoints, "snapshot", "backup", &url]).0, 0);
    let to = "--to-time=2000-01-01T00:00:00Z";
    let revert = [&*endpoints, "revert", "a", "-y", to, "--backup-url", &url];
    let (code, text) = Tool::run(&revert);
    assert!(code == 0 && text.contains("Reverted 1 key"), "{text}");

    assert!(server.terminate(TIMEOUT).success());
    fs::remove_dir_all(&server.plan().data_dir).unwrap();
    server.start();
    put(&server.client(), "a", "kept");
    let (code, text) = Tool::run(&revert);
    assert_fails((code == 0, text), "outside of the restorable ranges");
    assert_eq!(server.client().get("a").unwrap(), Some("kept".into()));
}

/// Goal: a complete history is used for a time whose revision the backup does not show.
#[test]
fn keys_are_reverted_to_a_time_between_two_backups() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().display();
    let [url, clock] = ["backup", "clock"].map(|name| format!("file://{path}/{name}"));
    let server = Server::single(&[&format!("--audit-log={path}/audit.log")]);
    let endpoints = format!("--endpoints={}", server.endpoint());
    let put_and_save = |value: &str, url: &str| {
        let revision = put(&server.client(), "a", value);
        assert_eq!(Tool::run(&[&endpoints, "snapshot", "backup", url]).0, 0);
        await_revision(&[url], revision)
    };
    put_and_save("early", &url);
    // The end of this list is a time between two writes.
    let list = put_and_save("good", &clock);
    put_and_save("bad", &url);
    let to = format!("--to-time={}", list.split_whitespace().next_back().unwrap());
    let (code, text) = Tool::run(&[&endpoints, "revert", "a", "-y", &to, "--backup-url", &url]);
    assert_eq!(code, 0, "{text}");
    assert_eq!(server.client().get("a").unwrap(), Some("good".into()));
}

/// Goal: the first snapshot does not wait for a long batch interval.
#[test]
fn a_backup_limits_the_batch_interval() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}/backup", home.path().display());
    let member = Server::single(&[
        "--backend-batch-interval=1h",
        &format!("--backup-url={url}"),
    ]);
    await_revision(&[&url], put(&member.client(), "a", "1"));
}

/// Goal: an interrupted command leaves no unencrypted copy of the data.
#[test]
fn a_signal_removes_the_temporary_store() {
    let [backup, home] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let url = format!("file://{}", backup.path().display());
    let server = Server::single(&[]);
    assert_eq!(
        Tool::run(&[
            "--endpoints",
            &server.endpoint(),
            "snapshot",
            "backup",
            &url
        ])
        .0,
        0
    );
    // The restore blocks when it opens the pipe.
    let part = fs::read_dir(backup.path().join("00000001/parts"))
        .unwrap()
        .next();
    let part = part.unwrap().unwrap().path();
    fs::remove_file(&part).unwrap();
    assert!(Command::new("mkfifo").arg(part).status().unwrap().success());
    let mut command = Command::new(env!("CARGO_BIN_EXE_fatedutl"));
    command.args(["snapshot", "restore", &url, "--snapshot-file=state.db"]);
    crate::support::enable_hangups();
    let folders = || Vec::from_iter(fs::read_dir(&home).unwrap().map(|it| it.unwrap().path()));
    for (signal, remaining) in [("TERM", 0), ("KILL", 1), ("HUP", 0)] {
        let (earlier, mut restoring) = (folders(), Process::new("restore"));
        restoring.launch(command.current_dir(&home)).unwrap();
        eventually("the store is created", || {
            let folder = folders().into_iter().find(|it| !earlier.contains(it))?;
            fs::read_dir(folder).ok()?.next().map(drop)
        });
        restoring.signal(signal);
        assert_eq!(restoring.wait_exit(TIMEOUT).code(), None);
        assert_eq!(folders().len(), remaining, "{signal}");
    }
}

/// Goal: another history is detected although it is compacted up to the last revision of the
/// backup, and a bump that stays below that revision causes a warning.
#[test]
fn a_history_compacted_at_the_end_of_the_backup_is_compared() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}/backup", home.path().display());
    let mut member = Server::single(&[&format!("--backup-url={url}")]);
    await_revision(&[&url], 1);
    let end = (0..3)
        .map(|_| put(&member.client(), "key", "lost"))
        .max()
        .unwrap();
    await_revision(&[&url], end);
    member.kill();
    let trial = Server::prepare_single(&[]);
    let flags = ["--to-revision=2", "--bump-revision=1", "--mark-compacted"];
    let output = restore(Path::new(&url), trial.plan(), &flags);
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && text.contains("a larger --bump-revision"),
        "{text}"
    );

    fs::remove_dir_all(&member.plan().data_dir).unwrap();
    let flags = std::mem::take(&mut member.plan_mut().flags);
    member.start();
    for _ in 0..5 {
        put(&member.client(), "key", "new");
    }
    let endpoint = member.endpoint();
    assert_eq!(
        Tool::run(&["--endpoints", &endpoint, "compaction", &end.to_string()]).0,
        0
    );
    member.terminate(TIMEOUT);
    member.plan_mut().flags = flags;
    member.start();
    member.wait_log("another history than the backup", TIMEOUT);
}

/// Goal: a member that is restored after its cluster has begun to upload gets no advice to use
/// another bump, which would separate it from that cluster. Later advice has a condition.
#[test]
fn the_timeline_of_the_restored_cluster_causes_a_warning_only_after_writes() {
    let home = tempfile::tempdir().unwrap();
    let url = format!("file://{}/backup", home.path().display());
    let mut member = Server::single(&[&format!("--backup-url={url}")]);
    await_revision(&[&url], put(&member.client(), "key", "v"));
    let flags = ["--to-revision=2", "--bump-revision=100", "--mark-compacted"];
    for round in 0..3 {
        member.kill();
        fs::remove_dir_all(&member.plan().data_dir).unwrap();
        let output = restore(Path::new(&url), member.plan(), &flags);
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(text.contains("Warning"), round == 2, "{text}");
        assert_eq!(text.contains("unless other members"), round == 2, "{text}");
        member.start();
        let write = || put(&member.client(), "key", "w");
        await_revision(&[&url], if round == 0 { 102 } else { write() });
    }
}
