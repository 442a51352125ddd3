//! Event counters, and the minimum that each must reach in a batch of seeds.

pub mod required;

pub use fated_sim_engine::counters::Counters;
