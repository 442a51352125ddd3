//! A member that is configured by a file and serves on a unix socket.

use std::fs;

use crate::support::{
    Client, Process, TIMEOUT, permit::Permit, ports::free_port, server::command, wait_for,
};

/// Goal: flags next to the configuration file are ignored, clients connect through the socket,
/// which replaces a stale one, and slow requests are logged without their values in a separate log
/// file.
#[test]
fn the_configuration_file_replaces_flags() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let index = |name: &str| home.path().join(name).display().to_string();
    let (socket, log) = (index("socket"), index("log/fated.log"));
    // It never listens, because a child process of another test may still hold a copy.
    let stale = tokio::net::UnixSocket::new_stream().unwrap();
    stale.bind(&socket).unwrap();
    drop(stale);
    let peer = format!("http://127.0.0.1:{}", free_port());
    let text = format!(
        "name: filed\n\
         data-dir: {}\n\
         listen-client-urls: unix:{socket}\n\
         advertise-client-urls: unix:{socket}\n\
         listen-peer-urls: {peer}\n\
         initial-advertise-peer-urls: {peer}\n\
         warning-unary-request-duration: 1\n\
         log-outputs: [{log}]\n\
         enable-log-rotation: true\n",
        index("data"),
    );
    fs::write(index("fated.yml"), text).unwrap();
    let flags = [
        format!("--config-file={}", index("fated.yml")),
        "--name=ignored".to_owned(),
    ];
    let mut process = Process::new("filed");
    process.launch(&mut command(&flags)).unwrap();
    let client = Client::new(&format!("unix:{socket}"));
    let served = wait_for(TIMEOUT, || client.put("some-key", "some-value").ok());
    let members = client.members();
    // The log is written after the responses.
    let written = || {
        let text = fs::read_to_string(&log).ok()?;
        text.contains("/etcdserverpb.KV/Put").then_some(())
    };
    let logged = wait_for(TIMEOUT, written);

    assert!(served.is_some() && logged.is_some());
    let members = members.unwrap().members;
    assert_eq!(members[0].name, "filed");
    assert_eq!(members[0].client_ur_ls, [format!("unix:{socket}")]);
    let log = fs::read_to_string(log).unwrap();
    let logged = log.lines().find(|line| line.contains("request stats"));
    let logged = logged.expect("every request is slow here");
    assert!(logged.contains("/etcdserverpb.KV/Put") && logged.contains("value_size:10"));
    assert!(!log.contains("some-value"));
    assert!(log.contains("loaded server configuration"));
}
