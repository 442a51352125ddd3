//! Command lines of `fatedctl`, `fatedutl` and the proxies.
//!
//! Each public module is the entry point of one program. The private modules contain the code that
//! they share: flag rules, exit codes and Go's text formats.

// The macros apply only to the modules below.
#[macro_use]
mod output;

pub mod ctl;
mod failure;
mod flags;
mod go;
mod input;
mod progress;
pub mod proxy;
mod signals;
mod subcommands;
mod table;
pub mod utl;
