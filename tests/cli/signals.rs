//! Signals that etcd ignores, because the Go runtime does.

use crate::support::Server;

const COMMON_SIGNALS: &str = "USR1 USR2 ALRM XCPU XFSZ VTALRM PROF IO";
const LINUX_SIGNALS: &str = " PWR 34 35 50 64";

/// Goal: a member ignores these signals.
#[test]
fn signals_without_a_meaning_are_ignored() {
    let mut server = Server::single(&[]);

    let more = if option_env!("FATED_PORTABLE").is_some() {
        ""
    } else {
        LINUX_SIGNALS
    };
    for name in COMMON_SIGNALS.split(' ').chain(more.split_whitespace()) {
        server.signal(name);
        server.client().put("signal", name.to_owned()).unwrap();
    }
    assert!(server.is_running());
}
