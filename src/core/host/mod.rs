//! The interface of a host, and the parts that all hosts share.

pub mod executor;
pub mod port;
pub mod wire;
