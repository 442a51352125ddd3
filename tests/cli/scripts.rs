//! Arguments, output and exit codes on which scripts for `etcdctl` rely.

use std::fs;

use super::programs::ctl;
use crate::support::Server;

#[test]
fn lock_exits_with_255_if_its_command_is_killed() {
    let home = tempfile::tempdir().unwrap();
    let (dir, server) = (home.path(), Server::single(&[]));
    fs::write(dir.join("job"), "kill -KILL $$").unwrap();
    let exit = ctl(dir, &server, "lock a /bin/sh job");
    assert_eq!(exit.code, 255, "{}", exit.printed);
}
