//! Load benchmarks for fated and other servers with etcd's API.
//!
//! `core` measures the core without gRPC. `beside` measures the latency of puts next to large
//! ranges and watchers that do not read. Invariant of `beside`: puts are sent on a fixed schedule
//! even if the server is slow, and their latency counts from the scheduled time. A stall therefore
//! affects every put that was due during it.

mod access;
mod allocations;
mod beside;
mod big;
mod cells;
mod client;
mod compaction;
mod compare;
mod control_plane;
mod core;
mod cores;
mod events;
mod fill;
mod flood;
mod generator;
mod heartbeats;
mod kubernetes;
#[path = "../support/launcher/mod.rs"]
mod launcher;
mod leases;
#[cfg(target_os = "linux")]
mod linux;
mod load;
mod many;
mod methods;
mod null;
mod operation;
mod plot;
#[cfg(not(target_os = "linux"))]
mod portable;
mod puts;
mod record;
mod regression;
mod results;
mod rows;
mod scrape;
mod server;
#[cfg(test)]
mod smoke;
mod stolen;
mod table;
mod watching;
mod workload;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

#[cfg(target_os = "linux")]
use self::linux as system;
#[cfg(not(target_os = "linux"))]
use self::portable as system;

#[derive(Parser)]
#[command(about = "Measures a server under load", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measures puts at a fixed rate, alone and next to ranges and watchers that do not read
    Beside(beside::Options),
    /// Generates only the ranges and watchers until standard input ends. Used by `beside`
    Flood(flood::Options),
    /// Measures the core without gRPC
    Core(core::Options),
    /// Compares fated with etcd and writes the table of results, or with an older binary
    Compare(Box<compare::Options>),
    /// Measures the rate and the time of each thread by number of cores, and computes it for more
    Cores(cores::Options),
    /// Checks that heartbeats are not late while the leader of three members is under full load
    Heartbeats(heartbeats::Options),
    /// Runs one workload against running servers and prints one line of JSON
    Load(load::Options),
    /// Runs a server that responds immediately and stores nothing
    Null(null::Options),
}

/// Allocator, the same as in the server.
#[cfg_attr(not(feature = "count-allocations"), global_allocator)]
static ALLOCATOR: fated_platform::Allocator = fated_platform::Allocator;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let command = Cli::parse().command;
    // Returning normally stops the started servers and removes their data.
    let done = tokio::select! {
        done = run(&command) => done,
        () = wait_for_signal() => Err("interrupted by a signal".to_owned()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("fated-bench: {message}");
            ExitCode::FAILURE
        }
    }
}

async fn run(command: &Command) -> Result<(), String> {
    match command {
        Command::Beside(options) => beside::run(options).await,
        Command::Flood(options) => flood::run(options).await,
        Command::Core(options) => core::run(options).await,
        Command::Compare(options) => compare::run(options).await,
        Command::Cores(options) => cores::run(options).await,
        Command::Heartbeats(options) => heartbeats::run(options).await,
        Command::Load(options) => load::run(options).await,
        Command::Null(options) => null::run(options).await,
    }
}

/// Waits for SIGINT or SIGTERM.
async fn wait_for_signal() {
    let (Ok(mut interrupt), Ok(mut terminate)) = (
        signal(SignalKind::interrupt()),
        signal(SignalKind::terminate()),
    ) else {
        // Without handlers, the signals end the process by default.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Returns the key of a number: eight bytes, in the order of the numbers.
fn key(number: u64) -> String {
    format!("k{number:07}")
}
