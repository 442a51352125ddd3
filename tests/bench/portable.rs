//! Substitutes for the functions of `linux.rs` on other systems. Each returns an error.

use std::{
    io,
    process::{Child, Command},
    time::Duration,
};

use crate::server::NO_SYNC_DELAY;

pub fn process_cpu_time(_pid: u32) -> io::Result<Duration> {
    Err(io::Error::other("processor time is measured only on Linux"))
}

pub fn confine_thread(_cpus: &[usize]) -> io::Result<()> {
    Err(io::Error::other("threads are confined only on Linux"))
}

pub fn spawn_with_sync_delay(_command: &mut Command, _delay: Duration) -> io::Result<Child> {
    Err(io::Error::other(format!("{NO_SYNC_DELAY}: use Linux")))
}
