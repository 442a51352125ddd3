//! Slow calls: each cause is produced on purpose, and the member must name it.

use std::{
    thread::{scope, sleep},
    time::Duration,
};

use fated::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op,
};
use serde_json::Value;

use super::failpoints::FailpointMember;
use crate::support::{
    Client, Server, TIMEOUT, Tool, client::prefix_end, cluster::SLOW_ELECTIONS, eventually,
    permit::Permit, server::http_get,
};

/// Duration of a disturbance, and of the failpoint that delays the log.
const DELAY: Duration = Duration::from_millis(600);
const SLOW_LOG: &str = "sleep(600)";

/// Parses a duration of a log line, such as `1.5ms`, into seconds.
fn seconds(text: &Value) -> f64 {
    let text = text.as_str().unwrap();
    let units = [("ns", 1e-9), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0)];
    let (unit, factor) = units.iter().find(|(it, _)| text.ends_with(it)).unwrap();
    factor * text.trim_end_matches(unit).parse::<f64>().unwrap()
}

/// Runs `disturb` and returns the last line that a member logs for the call with `key`. A busy
/// machine adds its own lack of processor time, and sometimes other delays. So apart from
/// `processor`, `cause` must be the longest wait in one of three attempts.
#[track_caller]
fn assert_cause(member: &Server, key: &str, cause: &str, mut disturb: impl FnMut(&str)) -> Value {
    let mut lines = Vec::new();
    for attempt in 0..3 {
        let key = format!("{key}{attempt}/");
        disturb(&key);
        member.log().wait(0, &key, 5 * DELAY);
        let log = member.log().whole();
        let line = log
            .lines()
            .rfind(|line| line.contains(&key))
            .unwrap_or_default()
            .to_owned();
        let fields: Value = serde_json::from_str(&line).unwrap_or_default();
        let waits = fields["waits"].as_object().cloned().unwrap_or_default();
        let longest = |counts: &dyn Fn(&str) -> bool| {
            let counted = waits.iter().filter(|(name, _)| counts(name));
            let longest = counted.max_by(|a, b| seconds(a.1).total_cmp(&seconds(b.1)));
            longest.map_or("", |(name, _)| name)
        };
        if longest(&|name| name == cause || name != "processor") == cause {
            assert_eq!(fields["cause"], longest(&|_| true), "{line}");
            assert_eq!(fields["cause time"], waits[longest(&|_| true)], "{line}");
            assert!(fields["advice"].as_str().unwrap().ends_with('.'), "{line}");
            return fields;
        }
        lines.push(line);
    }
    panic!("no slow call has the cause {cause}: {lines:#?}");
}

/// Runs a call while some members are paused, from `after` on.
fn with_pause(members: &[&Server], after: Duration, call: impl FnOnce() + Send) {
    let pause = || members.iter().for_each(|member| member.pause());
    if after.is_zero() {
        pause();
    }
    scope(|scope| {
        scope.spawn(call);
        sleep(after);
        pause();
        sleep(DELAY + 5 * after);
        members.iter().for_each(|member| member.resume());
    });
}

fn id(member: &Server) -> String {
    let header = member.client().status().unwrap().header.unwrap();
    format!("{:x}", header.member_id)
}

#[test]
fn waits_for_disks_and_members_are_named() {
    let (_permit, home) = (Permit::take_all(), tempfile::tempdir().unwrap());
    let flags = [SLOW_ELECTIONS.to_owned()];
    let mut members = FailpointMember::cluster(3, home.path(), &flags);
    let leader = eventually("a leader", || members.iter().position(|it| it.is_leader()));
    members.swap(0, leader);
    let [leader, one, other] = [0, 1, 2].map(|at| &members[at].server);
    let put = |member: &Server, key: &str| drop(member.client().put(key.to_owned(), "v").unwrap());
    let set_slow_logs = |slow: &[usize]| {
        for (at, member) in members.iter().enumerate() {
            let terms = if slow.contains(&at) { SLOW_LOG } else { "off" };
            member.set("walBeforeSync", terms);
        }
    };

    set_slow_logs(&[0]);
    assert_cause(leader, "/own/disk", "log-write", |key| put(leader, key));
    set_slow_logs(&[1]);
    assert_cause(one, "/own/disk", "log-write", |key| put(one, key));
    set_slow_logs(&[1, 2]);
    let line = assert_cause(leader, "/other/disks", "quorum", |key| put(leader, key));
    assert!([id(one), id(other)].contains(&line["slowest member"].as_str().unwrap().into()));
    // Only Linux reports the time without a processor.
    let is_linux = cfg!(target_os = "linux") && option_env!("FATED_PORTABLE").is_none();
    let cause = if is_linux { "processor" } else { "quorum" };
    assert_cause(leader, "/stopped/process", cause, |key| {
        with_pause(&[leader], DELAY / 2, || put(leader, key));
    });
    set_slow_logs(&[]);
    let line = assert_cause(one, "/stopped/leader", "read-index", |key| {
        let read = || drop(one.client().get(key.to_owned()).unwrap());
        with_pause(&[leader], Duration::ZERO, read);
    });
    assert_eq!(line["slowest member"], id(leader));
    assert_cause(leader, "/canceled/call", "quorum", |key| {
        let client = leader.client().with_timeout(DELAY * 3 / 4);
        with_pause(&[one, other], Duration::ZERO, || {
            drop(client.put(key.to_owned(), "v"));
        });
    });

    let why = Tool::stdout(&["--endpoints", &one.endpoint(), "why"]).unwrap();
    let row = |parts: [&str; 3]| {
        why.lines()
            .any(|line| parts.iter().all(|it| line.contains(it)))
    };
    assert!(row(["% log-write:", "--wal-dir", ""]), "{why}");
    assert!(
        row(["read-index", &leader.plan().name, "/stopped/leader"]),
        "{why}"
    );
    assert!(
        row(["quorum", &leader.plan().name, "/other/disks"]),
        "{why}"
    );
    assert!(leader.metric("fated_slow_calls_total{cause=\"quorum\"}") >= 2);

    other.pause();
    members[0].server.kill();
    let one = &members[1].server;
    one.wait_log("lost leader", TIMEOUT);
    assert_cause(one, "/no/leader", "election", |key| {
        drop(one.client().with_timeout(DELAY).put(key.to_owned(), "v"));
    });
}

/// Writes 5,000 keys below a prefix.
fn fill(client: &Client, prefix: &str) {
    for batch in 0..40 {
        let put = |number| RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: format!("{prefix}{batch}-{number}").into(),
                ..Default::default()
            })),
        };
        let txn = TxnRequest {
            success: (0..125).map(put).collect(),
            ..Default::default()
        };
        client.txn(txn).unwrap();
    }
}

#[test]
fn waits_for_work_and_clients_are_named() {
    let flags = ["--warning-unary-request-duration=1ms", "--unsafe-no-fsync"];
    let member = Server::single(&[&flags[..], &["--api-threads=2"]].concat());
    let client = member.client();
    let delete = |prefix: &str| {
        let request = DeleteRangeRequest {
            key: prefix.to_owned().into(),
            range_end: prefix_end("/many/"),
            prev_kv: false,
        };
        assert!(
            client
                .run(client.kv().delete_range(request))
                .unwrap()
                .deleted
                >= 5000
        );
    };
    let range = |key: &str, prefix| RangeRequest {
        key: key.to_owned().into(),
        range_end: prefix_end(prefix),
        ..Default::default()
    };
    fill(&client, "/many/z");
    assert_cause(&member, "/many/list", "read", |key| {
        client.range(range(key, "/many/")).unwrap();
    });
    assert_cause(&member, "/many/delete", "apply", |key| {
        delete(key);
        fill(&client, "/many/z");
    });

    assert_cause(&member, "/beside/delete", "queue", |key| {
        // On a busy machine, a deletion can begin and end between two reads.
        let reader = member.client();
        eventually("a read waits for a deletion", || {
            let position = member.log().position();
            scope(|scope| {
                let deletion = scope.spawn(|| delete("/many/"));
                while !deletion.is_finished() {
                    reader.get(key.to_owned()).unwrap();
                }
            });
            member.log().wait(position, key, DELAY);
            fill(&client, "/many/z");
            let log = member.log().whole();
            let last = log.lines().rfind(|line| line.contains(key))?;
            last.contains("\"queue\":").then_some(())
        });
    });

    for number in 0..5 {
        let value = vec![0; 1_000_000];
        client.put(format!("/large/z{number}"), value).unwrap();
    }
    assert_cause(&member, "/large/list", "client", |key| {
        let mut grpc = tonic::client::Grpc::new(client.channel());
        let request = tonic::Request::new(range(key, "/large/"));
        let path = "/etcdserverpb.KV/Range".parse().unwrap();
        let codec = tonic_prost::ProstCodec::<RangeRequest, RangeResponse>::default();
        let position = member.log().position();
        let unread = client.block_on(async {
            grpc.ready().await.unwrap();
            grpc.server_streaming(request, path, codec).await.unwrap()
        });
        sleep(DELAY);
        drop(unread);
        client.status().unwrap();
        member
            .log()
            .wait(position, "\"cause\":\"client\"", 5 * DELAY);
    });
}

#[test]
fn prefixes_need_the_role_root_and_the_history_needs_no_login() {
    let member = Server::single(&["--warning-unary-request-duration=1ns", "--bcrypt-cost=4"]);
    let endpoint = format!("--endpoints={}", member.endpoint());
    let run = |line: &str| {
        let arguments: Vec<&str> = line.split(' ').chain([endpoint.as_str()]).collect();
        Tool::stdout(&arguments).unwrap_or_else(|| panic!("{line} failed"))
    };
    run("put /secret/name/key value");
    for line in ["user add root:r", "user add other:o", "auth enable"] {
        run(line);
    }
    assert!(run("why --user=root:r --rows=99").contains("/secret/name/"));
    let hidden = run("why --user=other:o --rows=99");
    assert!(
        hidden.contains("Put") && !hidden.contains("secret"),
        "{hidden}"
    );
    let page = |path| http_get(&member.endpoint(), path);
    let anonymous = page("/debug/slow-calls?prefixes");
    assert!(anonymous.contains("\"Put\"") && !anonymous.contains("secret"));
    assert!(page("/debug/slow-calls?seconds=-1").contains(" 400 "));
    assert!(page("/debug/history").contains("etcd_server_proposals_committed_total"));
}
