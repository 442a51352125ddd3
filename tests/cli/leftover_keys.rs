//! Commands that end early delete the keys that they have written for themselves.

use super::programs::WAIT_TIMEOUT;
use crate::support::{Server, Tool, wait_for};

#[test]
fn an_interrupted_check_deletes_its_keys() {
    let server = Server::single(&[]);
    let (client, endpoint) = (server.client(), server.endpoint());
    let count = || client.prefix("/etcdctl-check-", false).unwrap().count;
    // Only Linux has the metric of the memory, which `datascale` needs.
    let has_memory = cfg!(target_os = "linux") && std::env::var_os("FATED_PORTABLE").is_none();
    let datascale = has_memory.then_some(("datascale", "INT"));
    for (check, signal) in datascale.into_iter().chain([("perf", "TERM")]) {
        let mut tool = Tool::start(&["--endpoints", &endpoint, "check", check, "--load=m"]);
        wait_for(WAIT_TIMEOUT, || (count() > 0).then_some(())).unwrap();
        tool.signal(signal);
        assert_eq!(tool.wait_exit().code(), Some(130), "{}", tool.printed());
        assert_eq!(count(), 0, "{check}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_holder_that_cannot_print_deletes_its_key() {
    let server = Server::single(&[]);
    for arguments in [["lock", "a", "--ttl=600"], ["elect", "a", "proposal"]] {
        let full = std::fs::File::options().write(true).open("/dev/full");
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_fatedctl"));
        command
            .args(["--endpoints", &server.endpoint()])
            .args(arguments);
        let output = command.env_clear().stdout(full.unwrap()).output().unwrap();
        assert_eq!(output.status.code(), Some(6), "{output:?}");
        assert_eq!(server.client().prefix("a/", false).unwrap().count, 0);
    }
}
