//! Members with several API threads.

use std::{collections::BTreeSet, thread};

use serde_json::Value;

use super::{load::Load, version::http_body};
use crate::support::{Cluster, Random, Server, TIMEOUT, Tool, server::command, wait_for};

/// Returns the values of all series of the metrics page that begin with `prefix`.
fn values(page: &str, prefix: &str) -> Vec<f64> {
    let series = page.lines().filter(|line| line.starts_with(prefix));
    let values = series.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap());
    values.collect()
}

/// Goal: connections on different threads see one store, and the metrics add up all threads.
#[test]
fn clients_of_all_threads_share_the_store_and_the_metrics() {
    let server = Server::single(&["--api-threads=4", "--metrics=extensive"]);
    let clients: Vec<_> = (0..8).map(|_| server.client()).collect();
    let watch = |client| crate::support::Client::watch_prefix(client, "k", 0).unwrap();
    let mut watches: Vec<_> = clients.iter().map(watch).collect();
    thread::scope(|scope| {
        for (number, client) in clients.iter().enumerate() {
            scope.spawn(move || {
                for round in 0..25 {
                    client.put(format!("k{number}"), round.to_string()).unwrap();
                }
            });
        }
    });
    for watch in &mut watches {
        let mut revisions = Vec::new();
        while revisions.len() < 200 {
            let events = watch.next(TIMEOUT).unwrap().unwrap().events;
            revisions.extend(events.into_iter().map(|it| it.kv.unwrap().mod_revision));
        }
        assert_eq!(revisions, Vec::from_iter(2..202));
    }
    let page = http_body(&server, "/metrics");
    let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    for name in [
        format!(r#"grpc_server_handled_total{{grpc_code="OK",{put}"#),
        format!("grpc_server_handling_seconds_count{{{put}"),
    ] {
        assert_eq!(values(&page, &name), [200.0], "{name}");
    }
    assert_eq!(values(&page, "etcd_debugging_mvcc_events_total"), [1600.0]);
    assert_eq!(values(&page, "etcd_debugging_mvcc_pending_events"), [0.0]);
    let busy = values(&page, r#"fated_thread_busy_seconds_total{thread="api-"#);
    assert!(
        busy.len() == 4 && busy.iter().all(|it| *it > 0.0),
        "{busy:?}"
    );
    assert!(values(&page, "fated_core_busy_seconds_total")[0] > 0.0);
    let series = page.lines().filter_map(|line| line.rsplit_once(' '));
    let series: Vec<_> = series.filter(|(name, _)| !name.starts_with('#')).collect();
    let names = BTreeSet::from_iter(series.iter().map(|(name, _)| name));
    assert_eq!(names.len(), series.len(), "a series occurs twice");
}

/// Goal: `fatedctl top` and the log show the busy shares, and an orderly stop ends the streams of
/// all threads.
#[test]
fn busy_shares_are_shown_and_all_threads_stop() {
    let mut server = Server::single(&["--api-threads=3"]);
    let clients: Vec<_> = (0..3).map(|_| server.client()).collect();
    let watches = clients.iter().map(|it| it.watch_prefix("k", 0).unwrap());
    let watches: Vec<_> = watches.collect();
    let top = ["top", "--interval=50ms", "--endpoints", &server.endpoint()];
    let shown = wait_for(TIMEOUT, || {
        Tool::stdout(&top).filter(|text| text.contains("m0 busy:  core "))
    });
    let shown = shown.expect("the shares are shown");
    assert!(
        shown.contains(" api-2 ") && shown.contains(" io-wal "),
        "{shown}"
    );

    assert!(server.terminate(TIMEOUT).success());
    for mut watch in watches {
        let end = std::iter::from_fn(|| watch.next(TIMEOUT)).find_map(Result::err);
        assert!(end.is_some(), "the stream is still open");
    }
    let line = server.wait_log("busy shares since the start", TIMEOUT);
    let line: Value = serde_json::from_str(&line).unwrap();
    for name in ["core", "api-0", "api-2", "io-wal"] {
        assert!(line["busy-percent"][name].is_u64(), "{name} in {line}");
    }
}

/// Goal: links, timers and failover work when steps run on any thread.
#[test]
fn a_cluster_with_several_threads_survives_the_end_of_its_leader() {
    let seed = Random::seed();
    eprintln!("FATED_SEED={seed}");
    let mut cluster = Cluster::builder(3).flag("--api-threads=3").start();

    let load = Load::start(&cluster.endpoints(), 6, seed);
    for _ in 0..3 {
        load.await_changes(50);
        let leader = cluster.leader();
        cluster.members[leader].restart();
    }
    load.finish().verify(&cluster);
}

#[test]
fn too_many_threads_are_refused() {
    let home = tempfile::tempdir().unwrap();
    let mut server = command(&["--api-threads=65".to_owned()]);
    let output = server.current_dir(&home).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(text.contains("--api-threads=65 is too large"), "{text}");
}

/// Goal: lists that read workers serve are complete and counted at the revision of their first
/// page, as ranges and within transactions, while keys are deleted between the pages.
#[test]
fn pages_of_read_workers_keep_their_revision() {
    use fated::pb::etcdserverpb::{
        RangeRequest, RequestOp, TxnRequest, request_op::Request, response_op::Response,
    };
    let server = Server::single(&["--api-threads=2"]);
    let client = server.client();
    let key = |number: i64| format!("k{number:03}");
    for number in 0..200 {
        client.put(key(number), "v".repeat(8000)).unwrap();
    }
    for first in (0..200).step_by(50) {
        let page = RangeRequest {
            key: key(first).into(),
            range_end: "l".into(),
            limit: 50,
            revision: 201,
            ..RangeRequest::default()
        };
        let range = client.range(page.clone()).unwrap();
        assert_eq!((range.count, range.more), (200 - first, first < 150));
        let keys = range.kvs.iter().map(|kv| &kv.key);
        assert!(keys.eq(&Vec::from_iter((first..first + 50).map(key))));
        let request = Some(Request::RequestRange(page));
        let txn = client.txn(TxnRequest {
            success: vec![RequestOp { request }],
            ..TxnRequest::default()
        });
        let Some(Response::ResponseRange(within)) = txn.unwrap().responses.remove(0).response
        else {
            panic!("the transaction has returned no range");
        };
        assert_eq!((within.count, within.kvs), (range.count, range.kvs));
        client.delete(key(199 - first)).unwrap();
    }
}
