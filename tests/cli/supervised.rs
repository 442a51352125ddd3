//! A member under systemd, which waits for its readiness notification.

use std::{fs, os::unix::net::UnixDatagram, time::Duration};

use crate::support::{Server, TIMEOUT, eventually, permit::Permit, server::MemberPlan, wait_for};

fn receive(socket: &UnixDatagram) -> Option<String> {
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).ok()?;
    Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// Returns the next message that is not a watchdog ping.
fn state(socket: &UnixDatagram) -> String {
    let found = wait_for(TIMEOUT, || {
        receive(socket).filter(|text| !text.contains("WATCHDOG"))
    });
    found.expect("the supervisor is notified")
}

fn supervised_server(home: &std::path::Path, address: &str, more: &[(&str, &str)]) -> Server {
    let mut plan = MemberPlan::new("m1", home, &[]);
    let variables = [("NOTIFY_SOCKET", address)]
        .into_iter()
        .chain(more.iter().copied());
    plan.variables = variables
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    Server::new(plan)
}

/// Goal: the member notifies the supervisor when it becomes ready, while its event loop runs, and
/// when it stops. SIGHUP reopens the log files and does not stop the member.
#[test]
fn a_supervisor_is_notified_of_the_state() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    let address = path.display().to_string();
    let log = home.path().join("log");
    let mut server = supervised_server(home.path(), &address, &[("WATCHDOG_USEC", "400000")]);
    server.plan_mut().flags = vec![format!("--log-outputs=stderr,{}", log.display())];
    server.spawn();
    let first = eventually("the start suspends the watchdog", || receive(&socket));
    assert_eq!(first, "WATCHDOG_USEC=0");
    assert!(state(&socket).contains("READY=1"));
    server
        .client()
        .put("k", "v")
        .expect("a ready member serves requests");

    for _ in 0..5 {
        let ping = wait_for(TIMEOUT, || {
            receive(&socket).filter(|text| text == "WATCHDOG=1")
        });
        ping.expect("an idle event loop pings the watchdog");
    }
    server.pause();
    while receive(&socket).is_some() {}
    let silent = (0..5).all(|_| receive(&socket).is_none());
    server.resume();
    assert!(silent, "a stalled event loop sends no ping");

    fs::rename(&log, home.path().join("old")).unwrap();
    server.signal("HUP");
    let reloading = state(&socket);
    assert!(
        reloading.contains("RELOADING=1\nMONOTONIC_USEC="),
        "{reloading}"
    );
    assert!(state(&socket).contains("READY=1"));
    eventually("the new file is used", || {
        fs::read_to_string(&log)
            .ok()?
            .find("reopened the log files")
    });
    server
        .client()
        .put("k", "v")
        .expect("the member still serves requests");

    let ended = server.terminate(TIMEOUT);
    assert!(ended.success());
    assert!(state(&socket).contains("STOPPING=1"));
    let rest = wait_for(Duration::from_millis(500), || {
        receive(&socket).filter(|text| text.contains("STOPPING"))
    });
    assert_eq!(rest, None, "the message appears once");
}

/// Starts a supervised member that also logs to a file, and waits until it is ready.
fn start_with_log(home: &std::path::Path, log: &std::path::Path) -> (Server, UnixDatagram) {
    let path = home.join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_nonblocking(true).unwrap();
    let mut server = supervised_server(home, &path.display().to_string(), &[]);
    server.plan_mut().flags = vec![format!("--log-outputs=stderr,{}", log.display())];
    server.spawn();
    assert!(state(&socket).contains("READY=1"));
    (server, socket)
}

/// Goal: a rotation of the logs does not complete the start of a member without a quorum.
#[test]
fn a_reload_before_the_member_is_ready_is_not_reported() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_nonblocking(true).unwrap();
    let mut server = supervised_server(home.path(), &path.display().to_string(), &[]);
    let plan = server.plan_mut();
    let absent = MemberPlan::new("absent", home.path(), &[]).peer_url();
    plan.initial_cluster = format!("m1={},absent={absent}", plan.peer_url());
    server.spawn();
    server.wait_log("starting a server", TIMEOUT);
    eventually("the member handles the signal", || {
        server.signal("HUP");
        server.log().find(0, "reopened the log files")
    });
    assert!(server.terminate(TIMEOUT).success());
    assert!(state(&socket).contains("STOPPING=1"));
}

#[test]
fn a_failed_reload_is_not_logged_as_a_success() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let log = home.path().join("log");
    let (mut server, socket) = start_with_log(home.path(), &log);
    let old = home.path().join("old");
    fs::rename(&log, &old).unwrap();
    fs::create_dir(&log).unwrap();
    server.signal("HUP");
    assert!(state(&socket).contains("RELOADING=1"));
    assert!(state(&socket).contains("READY=1"));
    assert!(server.terminate(TIMEOUT).success());
    let text = fs::read_to_string(old).unwrap();
    assert!(text.contains("cannot reopen a log file"), "{text}");
    assert!(!text.contains("reopened the log files"), "{text}");
}

/// Goal: a reload that never ends does not prevent the exit. Method: a named pipe without a reader
/// replaces the log file, so that opening it blocks.
#[test]
fn a_blocked_reload_does_not_prevent_the_exit() {
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let log = home.path().join("log");
    let (mut server, socket) = start_with_log(home.path(), &log);
    fs::remove_file(&log).unwrap();
    let created = std::process::Command::new("mkfifo").arg(&log).status();
    assert!(created.unwrap().success());
    server.signal("HUP");
    assert!(state(&socket).contains("RELOADING=1"));
    assert!(server.terminate(TIMEOUT).success());
}

/// Goal: abstract sockets are supported, and the member sends no pings to a watchdog of another
/// process.
#[cfg(target_os = "linux")]
#[test]
fn watchdogs_of_other_processes_get_no_pings() {
    use std::os::{linux::net::SocketAddrExt, unix::net::SocketAddr};
    let _permit = Permit::take(1);
    let home = tempfile::tempdir().unwrap();
    let name = format!("fated-test-{}", std::process::id());
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    let others = [("WATCHDOG_USEC", "100000"), ("WATCHDOG_PID", "1")];
    let mut server = supervised_server(home.path(), &format!("@{name}"), &others);
    server.start();
    assert!(state(&socket).contains("READY=1"));
    assert_eq!(receive(&socket), None);
    server.kill();

    // An unreachable socket is logged and does not prevent the start.
    let mut server = supervised_server(home.path(), "/nowhere/notify", &[]);
    server.start();
    server.wait_log("failed to notify systemd for readiness", TIMEOUT);
    server.client().put("k", "v").unwrap();
}
