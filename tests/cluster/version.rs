//! Goal: every place that reports a version shows fated's own version and commit.

use std::process::Command;

use fated_server::config::{FATED_COMMIT, FATED_VERSION};
use serde_json::Value;

use crate::support::{Server, TIMEOUT, Tool, server::http_get};

pub fn http_body(server: &Server, path: &str) -> String {
    let response = http_get(&server.endpoint(), path);
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

#[test]
fn version_and_commit_are_shown_beside_those_of_etcd() {
    let server = Server::single(&[]);
    let json = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let page = json(&http_body(&server, "/version"));
    assert_eq!(
        [&page["fated"], &page["fatedcommit"]],
        [FATED_VERSION, FATED_COMMIT]
    );
    let line = json(&server.wait_log("fated-version", TIMEOUT));
    assert_eq!(
        [&line["fated-version"], &line["git-sha"]],
        [FATED_VERSION, FATED_COMMIT]
    );
    let metric =
        format!(r#"fated_build_info{{commit="{FATED_COMMIT}",version="{FATED_VERSION}"}} 1"#);
    assert!(http_body(&server, "/metrics").contains(&metric));

    let endpoint = server.endpoint();
    let status = [
        "endpoint",
        "status",
        "--command-timeout=15s",
        "--endpoints",
        &endpoint,
    ];
    let print = |format| Tool::stdout(&[&status[..], &["-w", format]].concat()).unwrap();
    let build = format!("fated {FATED_VERSION} ({FATED_COMMIT})");
    assert!(
        print("simple")
            .trim_end()
            .ends_with(&format!(", false, {build}"))
    );
    assert!(print("table").contains(&build));
    assert!(print("fields").contains(&format!(r#""FatedVersion" : "{FATED_VERSION}""#)));
    assert_eq!(json(&print("json"))[0]["Fated"]["commit"], FATED_COMMIT);

    let directory = tempfile::tempdir().unwrap();
    let etcdctl = directory.path().join("etcdctl");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_fatedctl"), &etcdctl).unwrap();
    let output = Command::new(etcdctl).args(status).env_clear().output();
    assert!(output.unwrap().stdout.ends_with(b", false\n"));
}
