//! Command lines of the server, the proxies, `fatedctl` and `fatedutl`.

pub mod ctl;
mod progress;
pub mod proxy;
mod table;
pub mod utl;
