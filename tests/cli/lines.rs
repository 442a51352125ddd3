//! Log lines that alerts match, with etcd's text and fields.

use serde_json::Value;

use crate::support::{Server, TIMEOUT};

fn fields(line: &str) -> Value {
    serde_json::from_str(line).expect("one object a line")
}

/// Goal: a start with a defragmentation threshold logs that the defragmentation is skipped.
#[test]
fn a_skipped_defragmentation_is_logged() {
    let server = Server::single(&["--bootstrap-defrag-threshold-megabytes=100"]);
    let line = fields(&server.wait_log("\"msg\":\"Skipping defragmentation\"", TIMEOUT));
    assert_eq!(line["level"], "info");
    assert_eq!(line["bootstrap-defrag-threshold-bytes"], 104_857_600);
    assert_eq!(line["bootstrap-defrag-threshold"], "105 MB");
    assert!(
        line["current-db-size-bytes"].as_u64() >= line["current-db-size-in-use-bytes"].as_u64()
    );
    assert!(
        line["current-db-size"]
            .as_str()
            .is_some_and(|size| size.ends_with('B'))
    );
}

/// Goal: the leader logs each hash comparison, and whether it checked a new compaction.
#[test]
fn hash_comparisons_are_logged() {
    let server = Server::single(&[
        "--feature-gates=CompactHashCheck=true",
        "--compact-hash-check-time=300ms",
    ]);
    let finished = "\"msg\":\"finished compaction hash check\"";
    let line = fields(&server.wait_log(finished, TIMEOUT));
    assert_eq!(line["level"], "info");
    assert_eq!(line["number-of-hashes-checked"], 0);
    let client = server.client();
    client.put("k", "1").unwrap();
    let revision = client.put("k", "2").unwrap().header.unwrap().revision;
    client.compact(revision).unwrap();
    server.wait_log(
        &format!("{finished},\"number-of-hashes-checked\":1"),
        TIMEOUT,
    );
}
