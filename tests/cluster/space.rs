//! A full store: growing requests are rejected, others work, and the store becomes writable again.

use std::time::Duration;

use fated::pb::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, PutRequest, RequestOp, TxnRequest,
    alarm_request::AlarmAction, request_op,
};
use tonic::{Code, Status};

use crate::support::{
    Client, Cluster, Server, TIMEOUT, eventually,
    server::{http_get, sum_of_series},
    wait_for,
};

const QUOTA: &str = "--quota-backend-bytes=1048576";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn alarm(client: &Client, action: AlarmAction, member_id: u64) -> AlarmResponse {
    let request = AlarmRequest {
        action: action as i32,
        member_id,
        alarm: AlarmType::Nospace as i32,
    };
    let response = client.run(client.maintenance().alarm(request));
    response.expect("alarm calls always succeed")
}

fn assert_rejected(result: Result<impl std::fmt::Debug, Status>) {
    let status = result.expect_err("there is no space");
    assert_eq!(
        (status.code(), status.message()),
        (Code::ResourceExhausted, NO_SPACE)
    );
}

/// Writes until the quota is exceeded. Returns the number of successful writes.
fn fill(client: &Client) -> usize {
    for number in 0..1000 {
        if let Err(status) = client.put(format!("full{number:03}"), vec![b'v'; 16 * 1024]) {
            assert_rejected(Err::<(), _>(status));
            return number;
        }
    }
    panic!("16 MB did not exceed the quota");
}

fn put_in_txn() -> TxnRequest {
    let put = PutRequest {
        key: "k".into(),
        ..Default::default()
    };
    TxnRequest {
        failure: vec![RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }],
        ..Default::default()
    }
}

/// Checks the behaviour while the NOSPACE alarm is raised.
fn assert_growth_rejected(client: &Client) {
    assert_rejected(client.put("k", "v"));
    assert_rejected(client.txn(put_in_txn()));
    assert_rejected(client.grant(60, 0));
    assert!(client.get("full000").expect("reads work").is_some());
    client.txn(TxnRequest::default()).expect("nothing grows");
    client.keep_alive(1).expect("leases still work");
    let status = client.status().expect("status works");
    assert_eq!(status.db_size_quota, 1_048_576);
    let is_alarm =
        |error: &String| error.starts_with("memberID:") && error.ends_with("alarm:NOSPACE");
    assert!(status.errors.iter().any(is_alarm), "{:?}", status.errors);
}

/// Deletes all keys and compacts the history.
fn delete_all(client: &Client) {
    let end = fated::pb::etcdserverpb::DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    let deleted = client.run(client.kv().delete_range(end));
    let deleted = deleted.expect("deletes are never refused");
    assert!(deleted.deleted > 10);
    let revision = deleted.header.expect("a header").revision;
    client.compact(revision).expect("compaction works");
}

/// Goal: three full members reject growing requests and serve the others. After space is freed they
/// accept writes without a defragmentation or an alarm request by an operator.
#[test]
fn a_full_cluster_is_writable_again_by_itself() {
    let cluster = Cluster::builder(3).flag(QUOTA).start();
    let clients = cluster.clients();
    let accepted_puts = fill(&clients[1]);
    assert!(accepted_puts > 30, "{accepted_puts}");
    for client in &clients {
        let alarm_raised = || (!alarm(client, AlarmAction::Get, 0).alarms.is_empty()).then_some(());
        wait_for(TIMEOUT, alarm_raised).expect("the alarm is raised");
        assert_growth_rejected(client);
    }
    delete_all(&clients[0]);
    for client in &clients {
        wait_for(TIMEOUT, || client.put("again", "1").ok()).expect("there is space again");
        assert!(client.status().expect("status").errors.is_empty());
    }
}

/// Goal: a client that gets the NOSPACE error sees the alarm immediately in all responses of that
/// member. Method: reads the status right after the error.
#[test]
fn the_alarm_is_raised_before_the_error() {
    let cluster = Cluster::builder(3).flag(QUOTA).start();
    for client in cluster.clients() {
        fill(&client);
        let status = client.status().expect("status");
        let is_alarm = |error: &String| error.ends_with("alarm:NOSPACE");
        assert!(status.errors.iter().any(is_alarm), "{:?}", status.errors);
        assert!(!alarm(&client, AlarmAction::Get, 0).alarms.is_empty());
    }
}

/// Goal: with manual clearing, as in etcd, the alarm stays after space is freed and after a
/// restart, until it is cleared.
#[test]
fn manual_alarm_clearing_works_as_in_etcd() {
    let mut server = Server::single(&[QUOTA, "--quota-alarm-clear=manual"]);
    fill(&server.client());
    let client = server.client();
    assert_growth_rejected(&client);
    delete_all(&client);
    let size = || client.status().expect("status").db_size_in_use;
    wait_for(TIMEOUT, || (size() < 500_000).then_some(())).expect("space is free");
    std::thread::sleep(Duration::from_secs(4)); // twice the delay of automatic clearing
    assert_rejected(client.put("k", "v"));
    server.restart();
    let client = server.client();
    assert_rejected(client.put("k", "v"));
    let active_alarms = alarm(&client, AlarmAction::Get, 0).alarms;
    assert_eq!(active_alarms.len(), 1);
    let cleared = alarm(&client, AlarmAction::Deactivate, active_alarms[0].member_id);
    assert_eq!(cleared.alarms, active_alarms);
    client.put("k", "v").expect("writable");
    assert!(alarm(&client, AlarmAction::Get, 0).alarms.is_empty());
}

/// Goal: clients are served during a defragmentation. Method: repeats defragmentations until the
/// metrics show that a write and a read have started and ended within one of them.
#[test]
fn a_defragmentation_does_not_block_clients() {
    let server = Server::single(&[]);
    let client = server.client();
    for number in 0..100 {
        client
            .put(format!("large{number}"), vec![b'v'; 100_000])
            .expect("there is space");
    }
    let running_number = || {
        let page = http_get(&server.endpoint(), "/metrics");
        let completed = sum_of_series(&page, "etcd_disk_backend_defrag_duration_seconds_count");
        (sum_of_series(&page, "etcd_disk_defrag_inflight") == 1).then_some(completed)
    };
    eventually("calls complete within a defragmentation", || {
        let other = server.client();
        let defragmentation = std::thread::spawn(move || other.defragment());
        let mut was_served = false;
        while !defragmentation.is_finished() {
            let before = running_number();
            client.put("beside", "v").expect("written");
            client.get("beside").expect("read");
            was_served |= before.is_some() && running_number() == before;
        }
        defragmentation.join().unwrap().expect("rewritten");
        was_served.then_some(())
    });
}

/// Goal: when live data shrinks to a tenth, the file shrinks without a request and during writes,
/// and the content survives a restart. Method: compares the sizes in the status.
#[test]
fn a_file_becomes_shorter_by_itself() {
    let mut server = Server::single(&[]);
    let client = server.client();
    for number in 0..200 {
        client
            .put(format!("large{number:03}"), vec![b'v'; 100_000])
            .expect("there is space");
    }
    let delete = fated::pb::etcdserverpb::DeleteRangeRequest {
        key: "large020".into(),
        range_end: "large999".into(),
        ..Default::default()
    };
    let deleted = client.run(client.kv().delete_range(delete));
    let deleted = deleted.expect("deleted");
    assert_eq!(deleted.deleted, 180);
    let revision = deleted.header.expect("a header").revision;
    client.compact(revision).expect("compaction works");
    let mut written = 0;
    let shorter = || {
        written += 1;
        client.put("beside", written.to_string()).expect("written");
        let status = client.status().expect("status");
        let (file, live) = (status.db_size, status.db_size_in_use);
        (live < 3_000_000 && file * 10 <= live * 13).then_some(())
    };
    wait_for(TIMEOUT, shorter).expect("the file shrinks to the live data");
    server.restart();
    let client = server.client();
    let beside = client.get("beside").expect("read").expect("written before");
    assert_eq!(beside, written.to_string().into_bytes());
    let large = client.get("large019").expect("read").expect("not deleted");
    assert_eq!(large.len(), 100_000);
}

/// Overwrites five keys until the history is several times the quota. Returns the last revision.
fn overwrite(client: &Client) -> Result<i64, Status> {
    let put = |number| client.put(format!("key{}", number % 5), vec![b'v'; 16 * 1024]);
    (0..200).try_fold(0, |_, number| Ok(put(number)?.header.unwrap().revision))
}

/// Goal: no write fails while history can be compacted, also at a follower. Current data still
/// raises the alarm.
#[test]
fn compactions_by_size_keep_a_cluster_writable() {
    let cluster = Cluster::builder(3).flag(QUOTA);
    let cluster = cluster.flag("--auto-compaction-mode=size");
    let cluster = cluster.flag("--auto-compaction-min-retention=0s").start();
    let client = cluster.members[cluster.follower()].client();
    overwrite(&client).expect("there is always space");
    for member in &cluster.members {
        assert_eq!(member.log().find(0, "raising alarm"), None);
    }
    fill(&client);
    assert!(!alarm(&client, AlarmAction::Get, 0).alarms.is_empty());
}

/// Goal: the attempts of a write that waits for a compaction have one line in the audit log.
#[test]
fn a_write_that_waits_for_space_is_audited_once() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("calls.log");
    let mut member = Server::single(&[
        QUOTA,
        "--auto-compaction-mode=size",
        "--auto-compaction-min-retention=0s",
        &format!("--audit-log={}", path.display()),
    ]);
    let client = member.client();
    for _ in 0..16 {
        client.put("key", vec![b'v'; 200 * 1024]).unwrap();
    }
    assert!(member.terminate(TIMEOUT).success());
    let text = std::fs::read_to_string(path).unwrap();
    assert_eq!(text.matches("KV/Put").count(), 16, "{text}");
}

/// Goal: young history raises the alarm. Once it is old enough, a member that is full of it accepts
/// writes without an operator, and keeps the newer part.
#[test]
fn a_store_full_of_history_is_compacted_after_the_minimum_retention() {
    let mut member = Server::single(&[QUOTA, "--auto-compaction-mode=periodic,size"]);
    let minimum = |value| format!("--auto-compaction-min-retention={value}");
    member.plan_mut().flags.push(minimum("1h"));
    member.restart();
    assert_rejected(overwrite(&member.client()));
    assert_eq!(member.metric("etcd_debugging_mvcc_compact_revision"), 0);
    member.plan_mut().flags.push(minimum("200ms"));
    member.restart();
    let client = member.client();
    let put = eventually("the alarm is cleared", || client.put("again", "1").ok());
    let compacted = member.metric("etcd_debugging_mvcc_compact_revision");
    let revision = put.header.unwrap().revision.cast_unsigned();
    assert!(
        (2..revision - 5).contains(&compacted),
        "{compacted} of {revision}"
    );
}
