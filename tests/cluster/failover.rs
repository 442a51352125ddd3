//! Changes of leader after a crash, a disk stall or an orderly stop.

pub(super) mod crashes;
#[cfg(any(debug_assertions, feature = "failpoints"))]
mod stalls;
mod starting;
mod stops;
mod tcp_proxies;
mod writers;
