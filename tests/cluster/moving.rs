//! `fatedctl move`.

use std::{fs, path::Path, process::Command, thread, time::Duration};

use fated::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, request_op::Request};

use super::restoring::restore;
use crate::support::{Process, Server, TIMEOUT, Tool, client::prefix_end, eventually, wait_for};

/// Starts a new cluster from a snapshot of the old one.
fn start_copy(old: &Server, flags: &[&str]) -> Server {
    let (home, mut new) = (tempfile::tempdir().unwrap(), Server::prepare_single(flags));
    let file = home.path().join("move.db");
    let save = [
        "--endpoints",
        &old.endpoint(),
        "snapshot",
        "save",
        file.to_str().unwrap(),
    ];
    assert_eq!(Tool::run(&save).0, 0);
    assert!(restore(&file, new.plan(), &[]).status.success());
    new.start();
    new
}

/// Starts a move that reads its commands from the pipe `input` in `home`.
fn follow(old: &Server, new: &Server, home: &Path) -> Process {
    let line = "mkfifo input && exec \"$0\" move --from $1 --to $2 <>input";
    let mut command = Command::new("/bin/sh");
    command.args([
        "-c",
        line,
        env!("CARGO_BIN_EXE_fatedctl"),
        &old.endpoint(),
        &new.endpoint(),
    ]);
    let mut moving = Process::new("move");
    moving.launch(command.current_dir(home)).unwrap();
    moving.wait_log("following", TIMEOUT);
    moving
}

/// Goal: `fatedctl move` with wrong clusters fails, changes neither, and advises no deletion of the
/// only copy.
#[test]
fn a_move_between_the_wrong_clusters_changes_nothing() {
    let (old, other) = (Server::single(&[]), Server::single(&[]));
    let ctl = |server: &Server, arguments: &[&str]| {
        Tool::run(&[&["--endpoints", &server.endpoint()], arguments].concat())
    };
    let run = |from: &Server, to: &Server| {
        let (from, to) = (from.endpoint(), to.endpoint());
        Tool::run(&["move", "--yes", "--from", &from, "--to", &to])
    };
    let assert_fails = |(code, text): (i32, String), reason: &str| {
        assert!(code == 1 && text.contains(reason), "{text}");
        assert!(!text.contains("remove its data"), "{text}");
    };
    for value in ["1", "2", "3"] {
        old.client().put("old", value).unwrap();
        other.client().put("other", value).unwrap();
    }
    assert_eq!(ctl(&old, &["compaction", "3"]).0, 0);
    assert_fails(run(&old, &old), "the same cluster");
    assert_fails(run(&old, &other), "the clusters differ");
    assert_eq!(ctl(&other, &["get", "other", "--rev=2"]).0, 0);

    let new = start_copy(&old, &[]);
    // A run that still follows must end at the cutover of another one.
    let (from, to) = (old.endpoint(), new.endpoint());
    let mut forgotten = Tool::start(&["move", "--from", &from, "--to", &to]);
    forgotten.wait_line("following", TIMEOUT);
    assert_eq!(run(&old, &new).0, 0);
    assert_eq!(forgotten.wait_exit().code(), Some(1));
    assert_fails(run(&new, &old), "has an alarm");
    // Like the expiry of a lease, a deletion passes the alarm. It must not reach the new cluster.
    assert_eq!(ctl(&old, &["del", "old"]).0, 0);
    assert_fails(run(&old, &new), "the alarm of an earlier cutover");
    assert!(new.client().get("old").unwrap().is_some());
    assert!(old.client().put("old", "4").is_err());
    assert_eq!(ctl(&old, &["alarm", "disarm"]).0, 0);
    for value in ["1", "2"] {
        new.client().put("new", value).unwrap();
    }
    assert_fails(run(&old, &new), "it has writes that the old one lacks");
}

/// Goal: the old cluster of a move still rejects puts after it has cleared the alarm of its quota.
#[test]
fn a_moved_cluster_rejects_puts_when_it_has_space_again() {
    let old = Server::single(&["--quota-backend-bytes=2000000"]);
    let from = old.endpoint();
    let ctl = |arguments: &[&str]| {
        let (code, text) = Tool::run(&[&["--endpoints", &from], arguments].concat());
        assert_eq!(code, 0, "{text}");
    };
    let mut revision = 1;
    while old.client().put("k", "x".repeat(100_000)).is_ok() {
        revision += 1;
    }
    old.wait_log("raising alarm", TIMEOUT);
    let new = start_copy(&old, &[]);
    let to = new.endpoint();
    let (code, text) = Tool::run(&["move", "--yes", "--from", &from, "--to", &to]);
    assert_eq!(code, 0, "{text}");
    ctl(&["compaction", &revision.to_string()]);
    old.wait_log("clearing alarm", TIMEOUT);
    assert!(old.client().put("late", "1").is_err());
}

/// Goal: the pause of writes does not grow with the leases and compactions since the snapshot.
#[test]
fn a_move_copies_leases_and_compactions_before_it_pauses_writes() {
    let (home, old) = (tempfile::tempdir().unwrap(), Server::single(&[]));
    let (from, client) = (old.endpoint(), old.client());
    let ctl = |endpoint: &str, arguments: &[&str]| {
        Tool::run(&[&["--endpoints", endpoint], arguments].concat())
    };
    let ended = client.grant(600, 0).unwrap().id;
    for value in ["1", "2", "3"] {
        client.put("k", value).unwrap();
    }
    let new = start_copy(&old, &[]);
    let (to, mut moving) = (new.endpoint(), follow(&old, &new, home.path()));
    client.revoke(ended).unwrap();
    let added = client.grant(600, 0).unwrap().id;
    assert_eq!(ctl(&from, &["compaction", "--physical", "3"]).0, 0);
    fs::write(home.path().join("input"), "cut\n").unwrap();
    wait_for(TIMEOUT, || client.status().ok()?.errors.pop()).expect("an alarm");
    moving.kill();
    let leases = Tool::stdout(&["--endpoints", &to, "lease", "list"]).unwrap();
    assert_eq!(leases.trim(), format!("found 1 leases\n{added:016x}"));
    assert!(ctl(&to, &["get", "k", "--rev=2"]).1.contains("compacted"));
}

/// Goal: the history of the new cluster does not grow without limit while the command follows.
#[test]
fn a_move_repeats_compactions_while_it_follows() {
    let (home, old) = (tempfile::tempdir().unwrap(), Server::single(&[]));
    let client = old.client();
    client.put("k", "0").unwrap();
    let new = start_copy(&old, &[]);
    let (to, moving) = (new.endpoint(), follow(&old, &new, home.path()));
    let is_compacted = |revision: i64| {
        let flag = format!("--rev={revision}");
        let (_, text) = Tool::run(&["--endpoints", &to, "get", "k", &flag]);
        text.contains("compacted")
    };
    for revision in [4, 11] {
        for _ in 0..5 {
            client.put("k", "1").unwrap();
        }
        // The command may not have created its watch yet, which a compaction would then cancel.
        eventually("the new cluster has the puts", || {
            (new.client().status().ok()?.header?.revision >= revision).then_some(())
        });
        client.compact(revision).unwrap();
        eventually("the new cluster is compacted", || {
            is_compacted(revision - 1).then_some(())
        });
        assert!(!is_compacted(revision));
    }
    fs::write(home.path().join("input"), "cut\n").unwrap();
    moving.wait_log("with equal hashes", TIMEOUT);
}

/// Goal: a compaction of the new cluster is not reported as a difference of the data, and the
/// advice lets the move complete.
#[test]
fn a_move_names_a_compaction_of_the_new_cluster() {
    let old = Server::single(&[]);
    let ctl = |endpoint: &str, arguments: &[&str]| {
        let (code, text) = Tool::run(&[&["--endpoints", endpoint], arguments].concat());
        assert_eq!(code, 0, "{text}");
    };
    for value in ["1", "2", "3"] {
        old.client().put("k", value).unwrap();
    }
    let new = start_copy(&old, &[]);
    let (from, to) = (old.endpoint(), new.endpoint());
    ctl(&to, &["compaction", "--physical", "3"]);
    let run = || Tool::run(&["move", "--yes", "--from", &from, "--to", &to]);
    let (code, text) = run();
    assert!(code == 1 && text.contains("up to revision 3"), "{text}");
    ctl(&from, &["compaction", "--physical", "3"]);
    let (code, text) = run();
    assert_eq!(code, 0, "{text}");
}

/// Goal: a cluster without writes since its last compaction can be moved, and an unrelated one with
/// the same revisions is still rejected.
#[test]
fn a_move_accepts_a_compaction_at_the_last_revision() {
    let (old, other) = (Server::single(&[]), Server::single(&[]));
    for (server, value) in [(&old, "old"), (&other, "other")] {
        server.client().put("k", "1").unwrap();
        server.client().put("k", value).unwrap();
        let endpoint = server.endpoint();
        let compact = ["--endpoints", &endpoint, "compaction", "--physical", "3"];
        assert_eq!(Tool::run(&compact).0, 0);
    }
    let (from, new) = (old.endpoint(), start_copy(&old, &[]));
    let (unrelated, to) = (start_copy(&other, &[]), new.endpoint());
    let run = |to: &str| Tool::run(&["move", "--yes", "--from", &from, "--to", to]);
    assert_eq!(run(&unrelated.endpoint()).0, 1);
    let (code, text) = run(&to);
    assert!(
        code == 0 && text.contains("equal keys and values"),
        "{text}"
    );
}

/// Goal: revisions that delete more keys than a transaction has operations reach the new cluster.
#[test]
fn a_move_repeats_large_deletions() {
    let flags = ["--max-txn-ops=4"];
    let old = Server::single(&flags);
    let client = old.client();
    let [ended, kept] = [(); 2].map(|()| client.grant(600, 0).unwrap().id);
    let put = |key: String, lease| PutRequest {
        key: key.into(),
        lease,
        ..Default::default()
    };
    for number in 0..6 {
        let keys = [
            ("a", "", kept),
            ("b", "", ended),
            ("b", "+", 0),
            ("c", "", 0),
            ("e", "", 0),
            ("f", "", 0),
            ("g", "", 0),
        ];
        for (prefix, suffix, lease) in keys {
            client
                .put_request(put(format!("{prefix}{number}{suffix}"), lease))
                .unwrap();
        }
    }
    let new = start_copy(&old, &flags);
    let delete = |prefix: &'static str| {
        Request::RequestDeleteRange(DeleteRangeRequest {
            key: prefix.into(),
            range_end: prefix_end(prefix),
            ..Default::default()
        })
    };
    // A new key separates the first two ranges, and existing ones the last two.
    let mixed = vec![
        delete("c"),
        delete("e"),
        delete("g"),
        Request::RequestPut(put("d".into(), 0)),
    ];
    for requests in [vec![delete("a")], mixed] {
        let success = requests.into_iter().map(Into::into).collect();
        client
            .txn(TxnRequest {
                success,
                ..Default::default()
            })
            .unwrap();
    }
    client.revoke(ended).unwrap();
    client.put_request(put("last".into(), kept)).unwrap();
    let (code, text) = Tool::run(&[
        "move",
        "--yes",
        "--from",
        &old.endpoint(),
        "--to",
        &new.endpoint(),
    ]);
    assert!(code == 0 && text.contains("with equal hashes"), "{text}");
    assert_eq!(
        new.client().leases().unwrap().leases,
        client.leases().unwrap().leases
    );
}

/// Goal: each legal form of a transaction that puts and deletes one key is repeated.
#[test]
fn a_move_repeats_a_put_and_a_deletion_of_one_key() {
    let old = Server::single(&[]);
    let client = old.client();
    for key in ["a", "b", "c", "d", "e"] {
        client.put(key, "1").unwrap();
    }
    let new = start_copy(&old, &[]);
    let delete = |key: &'static str, range_end: &'static str| {
        Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..Default::default()
        })
    };
    let put = |key: &'static str| {
        Request::RequestPut(PutRequest {
            key: key.into(),
            ..Default::default()
        })
    };
    let txn = |requests: Vec<Request>| TxnRequest {
        success: requests.into_iter().map(Into::into).collect(),
        ..Default::default()
    };
    let nested = |request| Request::RequestTxn(txn(vec![request]));
    for requests in [
        vec![nested(put("a")), nested(delete("a", ""))],
        vec![delete("c", "\0"), put("d")],
        vec![put("c"), delete("c", "\0")],
    ] {
        client.txn(txn(requests)).unwrap();
    }
    let (from, to) = (old.endpoint(), new.endpoint());
    let (code, text) = Tool::run(&["move", "--yes", "--from", &from, "--to", &to]);
    assert!(code == 0 && text.contains("with equal hashes"), "{text}");
}

/// Goal: a renewal and a grant that are due during a restart of the new member are repeated.
#[test]
fn a_move_continues_after_a_restart_of_the_new_member() {
    let (home, old) = (tempfile::tempdir().unwrap(), Server::single(&[]));
    let client = old.client();
    let mut new = start_copy(&old, &[]);
    let mut moving = follow(&old, &new, home.path());
    let short = client.put_with_new_lease("short", 6).id;
    eventually("the key is copied", || new.client().get("short").unwrap());
    // Without a key, the expiry of the lease in the new cluster changes no revision.
    client.revoke(short).unwrap();
    eventually("the key is deleted", || {
        new.client().get("short").unwrap().is_none().then_some(())
    });
    new.kill();
    client.put_with_new_lease("long", 600);
    thread::sleep(Duration::from_secs(3));
    new.start();
    assert!(moving.is_running(), "{}", moving.failure("has ended"));
    fs::write(home.path().join("input"), "cut\n").unwrap();
    moving.wait_log("with equal hashes", TIMEOUT);
}

/// Goal: a value above the default limit of a client's requests reaches the new cluster.
#[test]
fn a_move_repeats_a_large_value() {
    let flags = ["--max-request-bytes=4000000"];
    let old = Server::single(&flags);
    old.client().put("small", "1").unwrap();
    let new = start_copy(&old, &flags);
    old.client().put("large", "x".repeat(3_000_000)).unwrap();
    let (from, to) = (old.endpoint(), new.endpoint());
    let (code, text) = Tool::run(&["move", "--yes", "--from", &from, "--to", &to]);
    assert_eq!(code, 0, "{text}");
}

/// Goal: the loss of the terminal during a cutover leaves no alarm in the old cluster.
#[test]
fn a_hangup_reverts_a_cutover() {
    crate::support::enable_hangups();
    let (home, old) = (tempfile::tempdir().unwrap(), Server::single(&[]));
    let client = old.client();
    let new = start_copy(&old, &[]);
    let mut moving = follow(&old, &new, home.path());
    fs::write(home.path().join("input"), "cut\n").unwrap();
    wait_for(TIMEOUT, || client.status().ok()?.errors.pop()).expect("an alarm");
    moving.signal("HUP");
    // On a busy machine, the cutover may be complete before the signal.
    let status = moving.wait_exit(TIMEOUT);
    assert_eq!(client.put("k", "1").is_err(), status.success(), "{status}");
}

/// Goal: leases that end without a pause neither delay the cutover nor make it fail.
#[test]
fn a_move_cuts_over_while_leases_end() {
    let old = Server::single(&["--unsafe-no-fsync"]);
    let client = old.client();
    let mut leases = 1..=500;
    for lease in leases.clone() {
        client.grant(600, lease).unwrap();
        let key = lease.to_string().into();
        client
            .put_request(PutRequest {
                key,
                lease,
                ..Default::default()
            })
            .unwrap();
    }
    let new = start_copy(&old, &["--unsafe-no-fsync"]);
    let mut moving = Tool::start(&[
        "move",
        "--yes",
        "--from",
        &old.endpoint(),
        "--to",
        &new.endpoint(),
    ]);
    while moving.is_running() {
        client
            .revoke(leases.next().expect("the move ends before the leases"))
            .unwrap();
        thread::sleep(Duration::from_millis(100));
    }
    assert!(moving.wait_exit().success(), "{}", moving.printed());
    let copy = new.client().hash_kv(0).unwrap();
    assert_eq!(
        copy.hash,
        client.hash_kv(copy.header.unwrap().revision).unwrap().hash
    );
}

/// Goal: a move that cannot continue names the remedy.
#[test]
fn a_failed_move_names_its_remedy() {
    let old = Server::single(&[]);
    let client = old.client();
    client.put("k", "1").unwrap();
    let new = start_copy(&old, &["--max-request-bytes=10000"]);
    let (from, to) = (old.endpoint(), new.endpoint());
    let assert_fails = |cause: &str, remedy: &str| {
        let (code, text) = Tool::run(&["move", "--yes", "--from", &from, "--to", &to]);
        assert!(
            code == 1 && text.contains(cause) && text.contains(remedy),
            "{text}"
        );
    };
    client.put("k", "x".repeat(20_000)).unwrap();
    assert_fails("too large", "a larger --max-request-bytes");
    new.client().put("k", "other").unwrap();
    assert_fails("the clusters differ", "saves a new snapshot");
    client.put("k", "2").unwrap();
    client.compact(4).unwrap();
    assert_fails("has compacted the history", "saves a new snapshot");
}

/// Goal: a key that is created and deleted does not return if the responses of both transactions
/// are lost. Method: a log write of the new member takes longer than the request timeout.
#[cfg(any(debug_assertions, feature = "failpoints"))]
#[test]
fn a_move_awaits_the_effect_of_transactions_that_timed_out() {
    let (home, old) = (tempfile::tempdir().unwrap(), Server::single(&[]));
    let mut copy = start_copy(&old, &[]);
    copy.kill();
    let new = super::failpoints::FailpointMember::start(copy.plan().clone(), "");
    new.server.wait_ready();
    let moving = follow(&old, &new.server, home.path());
    new.set("walBeforeSync", "1*sleep(\"9s\")");
    let client = old.client();
    client.put("lock", "").unwrap();
    client.delete("lock").unwrap();
    fs::write(home.path().join("input"), "cut\n").unwrap();
    moving.wait_log("with equal hashes", TIMEOUT);
    assert_eq!(new.client().get("lock").unwrap(), None);
}
