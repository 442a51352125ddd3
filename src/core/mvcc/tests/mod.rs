//! Compares the store with a simple model that keeps every state.

mod hash;
mod missing;
mod model;
mod prefixes;
mod random;
mod records;
mod scripted;
mod walk;
mod workers;
