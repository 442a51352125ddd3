//! Tests `fatedctl top` with and without a terminal.

use std::{
    fs::File,
    io::{Read, Write},
    process::Command,
    sync::{Arc, Mutex},
};

use rustix::{
    fs::{Mode, OFlags},
    pty::{self, OpenptFlags},
    termios::{self, LocalModes},
};

use crate::support::{Cluster, Server, TIMEOUT, Tool, wait_for};

/// Goal: the command shows a cluster without a quorum, with the reason for each missing member.
#[test]
fn a_cluster_without_a_quorum_is_shown_in_80_columns() {
    let mut cluster = Cluster::builder(3).start();
    cluster.settle();
    cluster.members[1].kill();
    cluster.members[2].pause();
    let endpoint = cluster.members[0].endpoint();
    let shown = wait_for(TIMEOUT, || {
        let flags = [
            "--interval=50ms",
            "--command-timeout=2s",
            "--dial-timeout=1s",
        ];
        let text = Tool::stdout(&[&["top", "--endpoints", &endpoint], &flags[..]].concat());
        text.filter(|text| text.contains("1 of 3 members respond"))
    });
    let text = shown.expect("the running member is shown");
    assert_eq!(text.matches("away").count(), 2, "{text}");
    assert!(text.contains("\nm1: ") && text.contains("\nm2: "), "{text}");
    assert!(
        text.lines().all(|line| line.chars().count() <= 80),
        "{text}"
    );
    assert!(!text.contains('\x1b'));
}

/// Goal: keys scroll and sort in a terminal, and `q` restores it.
#[test]
fn keys_control_the_screen_and_q_restores_the_terminal() {
    let server = Server::single(&[]);
    let client = server.client();
    for number in 0..40 {
        client.put(format!("p{number:02}/inner/key"), "v").unwrap();
    }
    let master = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    rustix::io::fcntl_setfd(&master, rustix::io::FdFlags::CLOEXEC).unwrap();
    pty::grantpt(&master).and(pty::unlockpt(&master)).unwrap();
    let name = pty::ptsname(&master, Vec::new()).unwrap();
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let terminal = File::from(rustix::fs::open(name, flags, Mode::empty()).unwrap());
    let mut child = Command::new(env!("CARGO_BIN_EXE_fatedctl"))
        .args([
            "top",
            "--count=120",
            "--dial-timeout=30s",
            "--endpoints",
            &server.endpoint(),
        ])
        .env_clear()
        .stdin(terminal.try_clone().unwrap())
        .stdout(terminal.try_clone().unwrap())
        .spawn()
        .unwrap();
    let (mut keyboard, output) = (File::from(master), Arc::new(Mutex::new(Vec::new())));
    let (mut reader, collected) = (keyboard.try_clone().unwrap(), Arc::clone(&output));
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = reader.read(&mut buffer) {
            collected.lock().unwrap().extend(&buffer[..count]);
        }
    });
    let shown = || String::from_utf8_lossy(&output.lock().unwrap()).into_owned();
    for (keys, expected) in [
        ("", "prefix 1 of 40"),
        ("", "\x1b[38;5;2m1 of 1 members respond"),
        ("\x1b[F", "prefix 40 of 40"),
        ("\x1b[C", "PREFIX^"),
        ("r", "PREFIXv"),
        ("\r", "p39/inner/"),
        ("q", "\x1b[?1049l"),
    ] {
        keyboard.write_all(keys.as_bytes()).unwrap();
        let found = wait_for(TIMEOUT, || shown().find(expected));
        assert!(found.is_some(), "no {expected:?} in {:?}", shown());
    }
    assert!(child.wait().unwrap().success());
    let modes = termios::tcgetattr(&terminal).unwrap().local_modes;
    assert!(modes.contains(LocalModes::ECHO | LocalModes::ICANON));
}
