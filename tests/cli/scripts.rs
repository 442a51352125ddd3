//! Arguments, output and exit codes on which scripts for `etcdctl` rely.

use std::{fs, net::TcpListener};

use super::programs::{FATEDCTL, ctl, run};
use crate::support::Server;

#[test]
fn lock_exits_with_255_if_its_command_is_killed() {
    let home = tempfile::tempdir().unwrap();
    let (dir, server) = (home.path(), Server::single(&[]));
    fs::write(dir.join("job"), "kill -KILL $$").unwrap();
    let exit = ctl(dir, &server, "lock a /bin/sh job");
    assert_eq!(exit.code, 255, "{}", exit.printed);
}

#[test]
fn a_negative_lease_id_is_printed_as_it_is_parsed() {
    let home = tempfile::tempdir().unwrap();
    let (dir, server) = (home.path(), Server::single(&[]));
    server.client().grant(600, -255).unwrap();
    let id = "-0000000000000ff";
    ctl(dir, &server, "lease list").assert_success(&format!("\n{id}\n"));
    let commands = [
        "timetolive",
        "timetolive -w fields --hex",
        "keep-alive --once",
        "revoke",
    ];
    for command in commands {
        ctl(dir, &server, &format!("lease {command} -- {id}")).assert_success(id);
    }
}

/// Method: the first endpoint accepts connections and never responds, like a frozen member.
#[test]
fn a_serializable_read_skips_an_endpoint_that_hangs() {
    let home = tempfile::tempdir().unwrap();
    let server = Server::single(&[]);
    server.client().put("k", "v").unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = format!("{},{}", silent.local_addr().unwrap(), server.endpoint());
    let flags = format!("--endpoints={endpoints} --dial-timeout=60s --command-timeout=10s");
    let line = format!("{flags} get k --consistency=s");
    run(home.path(), FATEDCTL, &line).assert_success("k\nv\n");
}

#[test]
fn an_endpoint_may_have_quotes() {
    let home = tempfile::tempdir().unwrap();
    let server = Server::single(&[]);
    let flags = format!("--endpoints={:?} --command-timeout=30s", server.endpoint());
    run(home.path(), FATEDCTL, &format!("{flags} put k v")).assert_success("OK");
}
