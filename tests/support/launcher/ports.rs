//! Free loopback ports that no concurrent test process receives.
//!
//! A process reserves a block of ports by holding the UDP port at its start, as
//! `tests/clients/ports.py` does. The ports are below the system's ephemeral range, so that the
//! port of a stopped member stays free until it restarts.

use std::{
    net::{Ipv4Addr, UdpSocket},
    ops::Range,
    process,
    sync::Mutex,
};

use tokio::net::TcpSocket;

const FIRST_PORT: u16 = 12_000;
const BLOCKS: u16 = 400;
const BLOCK_PORTS: u16 = 50;

/// Reserved blocks, each with its ports that were not returned yet.
static RESERVED: Mutex<Vec<(UdpSocket, Range<u16>)>> = Mutex::new(Vec::new());

/// Returns a free port. A process never returns the same port twice.
pub fn free_port() -> u16 {
    let mut reserved = RESERVED.lock().expect("the lock is not poisoned");
    let is_free = |port: &u16| bind_probe(*port).is_some();
    loop {
        if let Some(port) = reserved.last_mut().and_then(|block| block.1.find(is_free)) {
            return port;
        }
        reserved.push(reserve_block().expect("loopback has free ports"));
    }
}

/// Binds a port without listening. A child process of another thread holds a copy of the socket
/// until its `exec`. A listening copy would accept connections and make a member's `bind` fail.
fn bind_probe(port: u16) -> Option<TcpSocket> {
    let socket = TcpSocket::new_v4().ok()?;
    socket.set_reuseaddr(true).ok()?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).ok()?;
    Some(socket)
}

fn reserve_block() -> Option<(UdpSocket, Range<u16>)> {
    let start = (process::id() % u32::from(BLOCKS)) as u16;
    (0..BLOCKS).find_map(|step| {
        let first = FIRST_PORT + (start + step) % BLOCKS * BLOCK_PORTS;
        let reservation = UdpSocket::bind(("127.0.0.1", first)).ok()?;
        Some((reservation, first + 1..first + BLOCK_PORTS))
    })
}
