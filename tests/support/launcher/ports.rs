//! Free loopback ports that no concurrent test process receives.
//!
//! A process reserves a block of ports by holding the UDP port at its start, as
//! `tests/clients/ports.py` does. The ports are below the system's ephemeral range, so that the
//! port of a stopped member stays free until it restarts.

use std::{
    net::{TcpListener, UdpSocket},
    ops::Range,
    process,
    sync::Mutex,
};

const FIRST_PORT: u16 = 12_000;
const BLOCKS: u16 = 400;
const BLOCK_PORTS: u16 = 50;

/// Reserved blocks, each with its ports that were not returned yet.
static RESERVED: Mutex<Vec<(UdpSocket, Range<u16>)>> = Mutex::new(Vec::new());

/// Returns a free port. A process never returns the same port twice.
pub fn free_port() -> u16 {
    let mut reserved = RESERVED.lock().expect("the lock is not poisoned");
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    loop {
        if let Some(port) = reserved.last_mut().and_then(|block| block.1.find(is_free)) {
            return port;
        }
        reserved.push(reserve_block().expect("loopback has free ports"));
    }
}

fn reserve_block() -> Option<(UdpSocket, Range<u16>)> {
    let start = (process::id() % u32::from(BLOCKS)) as u16;
    (0..BLOCKS).find_map(|step| {
        let first = FIRST_PORT + (start + step) % BLOCKS * BLOCK_PORTS;
        let reservation = UdpSocket::bind(("127.0.0.1", first)).ok()?;
        Some((reservation, first + 1..first + BLOCK_PORTS))
    })
}
