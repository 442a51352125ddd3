//! Queue of future events.

pub use fated_sim_engine::queue::Queue;
