//! Records calls and responses as a history for the checker.
//!
//! Interface:
//! - [`Recorder`] writes the events and effects of any number of endpoints as one history.
//! - [`convert`] converts single requests and responses.
//! - [`excludes_effect`] separates certain failures from unknown outcomes.
//!
//! The package has no clock, thread or socket. It records the inputs and outputs of the core, where
//! the API layer has already split JSON requests, locks and elections into plain calls.
//!
//! Invariant: of the credentials only the origin is read, and it is written as a number. Calls of
//! the Auth service are not recorded. Keys and values are written in full.

mod clients;
pub mod convert;
mod outcome;
mod recorder;
#[cfg(test)]
mod tests;

pub use outcome::excludes_effect;
pub use recorder::Recorder;
