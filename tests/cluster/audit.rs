//! Tests of the audit log.

use std::{fs, time::Duration};

use fated::pb::{
    etcdserverpb::{
        AuthDisableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
        PutRequest, WatchCreateRequest, auth_client::AuthClient,
    },
    fated::audit::{RevisionRequest, RevisionResponse, audit_client::AuditClient},
    mvccpb::event::EventType,
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use serde_json::Value;
use tonic::{Code, Status};

use super::tls::users::{code, enable_users, log_in, with_token};
use crate::support::{Client, Server, TIMEOUT, eventually, wait_for};

/// Goal: each call is a line with its user and its result, and without values, passwords or tokens.
/// The last lines are written before the member exits.
#[test]
fn the_audit_log_contains_users_and_results() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("audit/calls.log");
    let mut server = Server::single(&[&format!("--audit-log={}", path.display())]);
    let client = server.client();
    enable_users(&client).unwrap();
    let token = log_in(&client, "ann").unwrap();
    assert_eq!(code(log_in(&client, "nobody")), Code::InvalidArgument);
    let put = |key: &'static str| PutRequest {
        key: key.into(),
        value: "some-value".into(),
        ..Default::default()
    };
    let (allowed, denied) = (
        with_token(put("app/a"), &token),
        with_token(put("b"), &token),
    );
    let revision = client.run(client.kv().put(allowed)).unwrap();
    let revision = revision.header.unwrap().revision;
    assert_eq!(
        code(client.run(client.kv().put(denied))),
        Code::PermissionDenied
    );
    let watch = WatchCreateRequest {
        key: "app/a".into(),
        ..Default::default()
    };
    drop(client.watch(watch));
    let lines = || {
        let text = fs::read_to_string(&path).unwrap_or_default();
        let lines = text
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        (lines.collect::<Vec<_>>(), text)
    };

    let entry = wait_for(TIMEOUT, || {
        lines()
            .0
            .into_iter()
            .find(|line| line["key"] == "app/a" && line["user"] == "ann")
    });
    let entry = entry.expect("the call is logged in time");
    assert_eq!(entry["method"], "/etcdserverpb.KV/Put");
    assert_eq!(
        (entry["revision"].as_i64(), &entry["outcome"]),
        (Some(revision), &"OK".into())
    );
    assert!(entry["address"].as_str().unwrap().starts_with("127.0.0.1:"));
    assert!(server.terminate(TIMEOUT).success());
    let (lines, text) = lines();
    let outcome = |method: &str, name: &str, value: &str| {
        let found = lines
            .iter()
            .find(|line| line["method"] == method && line[name] == value);
        found.unwrap_or_else(|| panic!("{method} of {value} is not in {text}"))["outcome"].clone()
    };
    assert_eq!(
        outcome("/etcdserverpb.KV/Put", "key", "b"),
        "etcdserver: permission denied"
    );
    assert_eq!(
        outcome("/etcdserverpb.Auth/Authenticate", "name", "ann"),
        "OK"
    );
    assert_ne!(
        outcome("/etcdserverpb.Auth/Authenticate", "name", "nobody"),
        "OK"
    );
    assert_eq!(
        outcome("/etcdserverpb.Auth/UserGrantRole", "role", "app"),
        "OK"
    );
    assert_ne!(
        outcome("/etcdserverpb.Watch/Watch", "key", "app/a"),
        "OK",
        "the call had no token"
    );
    for secret in ["some-value", "secret of", &token[..]] {
        assert!(!text.contains(secret), "{secret:?} is in {text}");
    }
}

/// Goal: a call that ends its own token has a user in the audit log. Method: after a restart, the
/// member has not issued the token itself.
#[test]
fn disabling_authentication_is_logged_with_its_user() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("calls.log");
    let mut server = Server::single(&[&format!("--audit-log={}", path.display())]);
    enable_users(&server.client()).unwrap();
    let token = log_in(&server.client(), "root").unwrap();
    server.restart();
    let client = server.client();
    let (mut auth, request) = (AuthClient::new(client.channel()), AuthDisableRequest {});
    client
        .run(auth.auth_disable(with_token(request, &token)))
        .unwrap();
    assert!(server.terminate(TIMEOUT).success());
    let text = fs::read_to_string(&path).unwrap();
    let line = text.lines().find(|line| line.contains("AuthDisable"));
    assert!(line.unwrap().contains(r#""user":"root""#), "{text}");
}

/// Goal: the line of a login names the user of a call whose token has ended.
#[test]
fn a_login_is_logged_with_the_fingerprint_of_its_token() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("calls.log");
    let mut server = Server::single(&[&format!("--audit-log={}", path.display())]);
    enable_users(&server.client()).unwrap();
    let [ann, root] = ["ann", "root"].map(|user| log_in(&server.client(), user).unwrap());
    let request = with_token(AuthDisableRequest {}, &root);
    let client = server.client();
    (client.run(AuthClient::new(client.channel()).auth_disable(request))).unwrap();
    assert!(server.terminate(TIMEOUT).success());
    server.start();
    let (client, put) = (server.client(), with_token(PutRequest::default(), &ann));
    assert!(client.run(client.kv().put(put)).is_err());
    assert!(server.terminate(TIMEOUT).success());
    let text = fs::read_to_string(&path).unwrap();
    let lines = Vec::from_iter(text.lines().map(|it| it.parse::<Value>().unwrap()));
    let call = lines.iter().find(|line| line["token"].is_string());
    let token = &call.expect("a call has no user")["token"];
    let login = lines.iter().find(|line| line["issued_token"] == *token);
    assert_eq!(login.expect("a login has the token")["name"], "ann");
}

/// Goal: the deletion of the key of an abandoned Lock has a line with the user of the call.
#[test]
fn the_cleanup_of_an_abandoned_lock_is_logged_with_its_user() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("calls.log");
    let server = Server::single(&[&format!("--audit-log={}", path.display())]);
    let client = server.client();
    client.put("app/lock/holder", "").unwrap();
    let lease = client.grant(600, 0).unwrap().id;
    enable_users(&client).unwrap();
    let token = log_in(&client, "ann").unwrap();
    let mut locks = LockClient::new(client.channel());
    // On a busy machine, the deadline can expire before the key is written.
    let line = eventually("the deletion is logged", || {
        let name = "app/lock".into();
        let mut request = with_token(LockRequest { name, lease }, &token);
        request.set_timeout(Duration::from_millis(300));
        client.run(locks.lock(request)).unwrap_err();
        let text = fs::read_to_string(&path).unwrap();
        let line = text.lines().find(|line| line.contains("delete_range"))?;
        serde_json::from_str::<Value>(line).ok()
    });
    assert_eq!(line["user"], "ann");
    assert_eq!(line["outcome"], "OK");
    assert_eq!(line["success"][0]["key"], format!("app/lock/{lease:x}"));
}

/// Returns the author of a revision, requested with this token.
fn revision_author(
    client: &Client,
    revision: i64,
    token: &str,
) -> Result<RevisionResponse, Status> {
    let request = with_token(RevisionRequest { revision }, token);
    client.run(AuditClient::new(client.channel()).revision(request))
}

/// Goal: a long user name is cut between two characters, because each record has a copy of it.
#[test]
fn the_name_of_an_author_is_limited() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("calls.log");
    let server = Server::single(&[&format!("--audit-log={}", path.display())]);
    let (client, name) = (server.client(), "€".repeat(1_000));
    let mut auth = AuthClient::new(client.channel());
    let user = AuthUserAddRequest {
        name: name.clone(),
        password: "secret".into(),
        ..Default::default()
    };
    client.run(auth.user_add(user)).unwrap();
    enable_users(&client).unwrap();
    let root = log_in(&client, "root").unwrap();
    let grant = AuthUserGrantRoleRequest {
        user: name.clone(),
        role: "root".into(),
    };
    let grant = with_token(grant, &root);
    client.run(auth.user_grant_role(grant)).unwrap();
    let password = "secret".into();
    let login = client.run(auth.authenticate(AuthenticateRequest { name, password }));
    let put = PutRequest {
        key: "a".into(),
        ..Default::default()
    };
    let put = client.run(client.kv().put(with_token(put, &login.unwrap().token)));
    let author = revision_author(&client, put.unwrap().header.unwrap().revision, &root);
    assert_eq!(author.unwrap().writer.unwrap().user, "€".repeat(256 / 3));
}

/// Goal: the author of a revision is stored, also when adjacent revisions are compacted and after a
/// restart. Only root can read it, and other responses are unchanged.
#[test]
fn the_author_of_a_revision_is_stored() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("calls.log");
    let mut server = Server::single(&[&format!("--audit-log={}", path.display())]);
    let client = server.client();
    let early = client.put("early", "1").unwrap().header.unwrap().revision;
    client.put_with_new_lease("short", 2);
    let ended = wait_for(TIMEOUT, || {
        let read = client.prefix("short", false).unwrap();
        read.kvs.is_empty().then(|| read.header.unwrap().revision)
    });
    let ended = ended.expect("the lease expires");
    enable_users(&client).unwrap();
    let (ann, root) = (
        log_in(&client, "ann").unwrap(),
        log_in(&client, "root").unwrap(),
    );
    let put = |value: &'static str| {
        let put = PutRequest {
            key: "app/a".into(),
            value: value.into(),
            ..Default::default()
        };
        let response = client.run(client.kv().put(with_token(put, &ann))).unwrap();
        response.header.unwrap().revision
    };
    let (first, last) = (put("1"), put("2"));
    assert_eq!(
        code(revision_author(&client, last, &ann)),
        Code::PermissionDenied,
        "only root may read the author"
    );
    let check = |client: &Client, revision, user, kind: EventType, key: &str| {
        let entry = revision_author(client, revision, &root).unwrap();
        let writer = entry.writer.clone().unwrap();
        assert_eq!((&writer.user[..], entry.revision), (user, revision));
        assert_eq!(writer.lease_expired, kind == EventType::Delete);
        assert!(writer.time.unwrap().seconds > 1_700_000_000);
        let [change] = &entry.changes[..] else {
            panic!("one key was changed: {entry:?}");
        };
        assert_eq!((change.r#type(), &change.key[..]), (kind, key.as_bytes()));
    };
    check(&client, early, "", EventType::Put, "early");
    check(&client, ended, "", EventType::Delete, "short");
    check(&client, first, "ann", EventType::Put, "app/a");
    let compaction = fated::pb::etcdserverpb::CompactionRequest {
        revision: last,
        physical: true,
    };
    let compaction = with_token(compaction, &root);
    client.run(client.kv().compact(compaction)).unwrap();
    server.restart();
    let client = server.client();
    check(&client, early, "", EventType::Put, "early");
    check(&client, last, "ann", EventType::Put, "app/a");
    assert_eq!(
        code(revision_author(&client, first, &root)),
        Code::OutOfRange
    );
    assert_eq!(
        code(revision_author(&client, last + 1, &root)),
        Code::OutOfRange
    );
}

#[test]
fn a_blocked_audit_log_does_not_prevent_a_stop() {
    let home = tempfile::tempdir().unwrap();
    let pipe = home.path().join("audit");
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let _unread = fs::File::options()
        .read(true)
        .write(true)
        .open(&pipe)
        .unwrap();
    let mut member = Server::single(&[&format!("--audit-log={}", pipe.display())]);
    let (client, key) = (member.client(), "k".repeat(1000));
    for _ in 0..1500 {
        client.put(key.clone(), "v").unwrap();
    }
    assert!(member.terminate(TIMEOUT).success());
}

/// Goal: a failed write is reported with its file. Method: a pipe loses its only reader.
#[test]
fn a_failed_write_is_reported() {
    let home = tempfile::tempdir().unwrap();
    let pipe = home.path().join("audit");
    let created = std::process::Command::new("mkfifo").arg(&pipe).status();
    assert!(created.unwrap().success());
    let reader = fs::File::options().read(true).write(true).open(&pipe);
    let member = Server::single(&[&format!("--audit-log={}", pipe.display())]);
    drop(reader.unwrap());
    let warning = format!("cannot write log {}: ", pipe.display());
    // A child process of another test holds a copy of the reader until its `exec`.
    eventually("the failed write is reported", || {
        member.client().put("a", "1").unwrap();
        member.log().find(0, &warning)
    });
    eventually("the lost line is counted", || {
        (member.metric("fated_audit_lost_lines_total") > 0).then_some(())
    });
}

/// Goal: a failed rotation is reported. Method: the file name is too long for a timestamp.
#[test]
fn a_failed_rotation_is_reported() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("a".repeat(250));
    fs::write(&path, vec![b'\n'; 1 << 20]).unwrap();
    let audit = format!("--audit-log={}", path.display());
    let member = Server::single(&[&audit, r#"--log-rotation-config-json={"maxsize":1}"#]);
    member.client().put("a", "1").unwrap();
    member.wait_log(&format!("cannot rotate log {}: ", path.display()), TIMEOUT);
}
