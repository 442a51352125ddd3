//! Clients that exhaust resources: ten thousand idle connections, endless headers, and calls that
//! are canceled immediately.
//!
//! Goal: other clients are served in the meantime, and the resources used by the abusive clients
//! are bounded.

use std::{
    io::Write,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::{
    server::Server,
    unread::{call, frame, range},
};
use crate::support::{TIMEOUT, permit::Permit};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const MIB: u64 = 1024 * 1024;
/// Raises the limit of open files as far as possible and returns it.
fn files_max() -> usize {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("the soft limit can be raised to the hard limit");
    limit.current.map_or(usize::MAX, |files| {
        usize::try_from(files).expect("a number")
    })
}

async fn assert_puts_succeed(server: &Server, during: &str) {
    let mut client = server.connect().await;
    for _ in 0..50 {
        let put = tokio::time::timeout(TIMEOUT, client.put("crowd", "value")).await;
        assert!(matches!(put, Ok(Ok(()))), "{put:?} during {during}");
    }
}

/// Half of the connections have sent an HTTP/2 preface, the others nothing.
#[tokio::test]
async fn ten_thousand_silent_connections() {
    const EACH_BYTES_MAX: u64 = 16 * 1024;
    let _permit = Permit::take_all();
    // Other tests in this process have open files too.
    let count = 10_000.min(files_max() / 2);
    let mut server = Server::start_own().await;
    let before = server.memory_bytes();
    let mut silent = Vec::new();
    for number in 0..count {
        let mut socket = TcpStream::connect(server.address()).await.expect("a place");
        if number % 2 == 0 {
            let begin = [PREFACE, &frame(4, 0, 0, &[])].concat();
            socket.write_all(&begin).await.expect("space");
        }
        silent.push(socket);
    }
    assert_puts_succeed(&server, "silence").await;
    let growth = server.memory_bytes().saturating_sub(before);
    println!("{count} silent connections: {} MiB more", growth / MIB);
    assert!(
        growth < count as u64 * EACH_BYTES_MAX,
        "{} MiB more",
        growth / MIB
    );
    drop(silent);
    server.assert_healthy("silent connections").await;
}

/// Sends the same bytes repeatedly until the server closes the connection.
fn repeat(address: &str, begin: &[u8], again: &[u8]) {
    const BYTES_MAX: usize = 256 * 1024 * 1024;
    let mut socket = std::net::TcpStream::connect(address).expect("a place");
    let mut sent = 0;
    if socket.write_all(begin).is_err() {
        return;
    }
    while socket.write_all(again).is_ok() {
        sent += again.len();
        assert!(sent < BYTES_MAX, "the server accepts unbounded headers");
    }
}

/// The server closes connections that send endless header blocks or header lines.
#[tokio::test]
async fn headers_without_end() {
    let mut server = Server::start_own().await;
    let before = server.memory_bytes();
    let open = frame(1, 0, 1, &[0x83, 0x86, 0x84]);
    let block = [PREFACE, &frame(4, 0, 0, &[]), &open].concat();
    // A header field that HPACK cannot shorten with its table.
    let field = [&[0x00, 0x01, b'a', 0x7f, 0x81, 0x07][..], &[b'v'; 256]].concat();
    let line = b"GET /health HTTP/1.1\r\nhost: a\r\n".to_vec();
    let kinds = [
        (block, frame(9, 0, 1, &field)),
        (line, b"name: value\r\n".repeat(100)),
    ];
    let mut crowd = Vec::new();
    for _ in 0..10 {
        for (begin, again) in kinds.clone() {
            let address = server.address();
            crowd.push(std::thread::spawn(move || repeat(&address, &begin, &again)));
        }
    }
    assert_puts_succeed(&server, "headers without end").await;
    for handle in crowd {
        handle.join().expect("each connection ends");
    }
    let growth = server.memory_bytes().saturating_sub(before);
    assert!(growth < 64 * MIB, "{} MiB more", growth / MIB);
    server.assert_healthy("headers without end").await;
}

/// Sends calls and cancels them immediately until `stop` is set, with a new connection whenever the
/// server closes one. Continues for up to a minute if none was closed yet, because a busy server
/// reads slowly. Returns the number of closed connections.
fn send_and_cancel(address: &str, stop: &AtomicBool) -> usize {
    let started_at = Instant::now();
    let is_done = |closed: usize| {
        stop.load(Ordering::Relaxed) && (closed > 0 || started_at.elapsed() > TIMEOUT)
    };
    let mut closed = 0;
    while !is_done(closed) {
        let mut socket = std::net::TcpStream::connect(address).expect("a place");
        let begin = [PREFACE, &frame(4, 0, 0, &[])].concat();
        let mut written = socket.write_all(&begin);
        let mut stream = 1;
        while written.is_ok() && !is_done(closed) {
            let mut calls = Vec::new();
            for _ in 0..100 {
                calls.extend(call(stream, "/etcdserverpb.KV/Range", &range("crowd")));
                calls.extend(frame(3, 0, stream, &[0, 0, 0, 8]));
                stream += 2;
            }
            written = socket.write_all(&calls);
        }
        closed += usize::from(written.is_err());
    }
    closed
}

/// HTTP/2 rapid reset, CVE-2023-44487: calls that are sent and reset immediately, without end.
#[tokio::test]
async fn calls_that_are_taken_back_at_once() {
    let mut server = Server::start_own().await;
    let before = server.memory_bytes();
    let stop = Arc::new(AtomicBool::new(false));
    let crowd: Vec<_> = (0..4)
        .map(|_| {
            let (address, stop) = (server.address(), Arc::clone(&stop));
            std::thread::spawn(move || send_and_cancel(&address, &stop))
        })
        .collect();
    for _ in 0..3 {
        assert_puts_succeed(&server, "rapid resets").await;
        // A client notices up to a second later that its connection was closed.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let growth = server.memory_bytes().saturating_sub(before);
    stop.store(true, Ordering::Relaxed);
    for handle in crowd {
        assert!(
            handle.join().expect("no panic") > 0,
            "no connection was closed"
        );
    }
    assert!(growth < 128 * MIB, "{} MiB more", growth / MIB);
    server.assert_healthy("rapid resets").await;
}
