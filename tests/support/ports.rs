//! Free loopback ports.
//!
//! The ports are below the system's ephemeral range, so that the port of a stopped member stays
//! free until it restarts.

use std::{
    net::TcpListener,
    process,
    sync::atomic::{AtomicU32, Ordering},
};

const FIRST_PORT: u32 = 12_000;
const PORT_COUNT: u32 = 20_000;

static PORTS_USED: AtomicU32 = AtomicU32::new(0);

/// Returns a free port. A process never returns the same port twice.
pub fn free_port() -> u16 {
    // Concurrent test processes start at different ports.
    let start = process::id().wrapping_mul(97);
    for _ in 0..PORT_COUNT {
        let step = PORTS_USED.fetch_add(1, Ordering::Relaxed);
        let port = FIRST_PORT + start.wrapping_add(step) % PORT_COUNT;
        let port = u16::try_from(port).expect("the range lies below 65536");
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
    panic!("no free port on loopback");
}
