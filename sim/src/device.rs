//! Simulated devices of a member: its clock, the disk of its log, and its backend.

pub use fated_sim_engine::{clock, disk, store};
