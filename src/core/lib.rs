//! The deterministic core of a fated member: consensus, log, store, watches and leases, and the
//! event loop that drives them.
//!
//! [`node::Node`] takes [`kernel::Event`]s and returns [`kernel::Effect`]s. [`reactor::run`]
//! connects it to a [`host::port::Host`], which provides time, disks and links. The package has no
//! clock, thread, file, socket or async runtime, so that a run depends only on its events and its
//! seed.
//!
//! The modules are listed from the lowest layer to the highest.

#![forbid(unsafe_code)]

pub mod kernel;

pub mod backend;
pub mod bolt;
pub mod check;

pub mod auth;
pub mod lease;
pub mod membership;
pub mod mvcc;
pub mod raft;
pub mod wal;
pub mod watch;

pub mod apply;

pub mod node;

pub mod host;
pub mod reactor;

mod deprecated;
