//! Checks that send their own requests to members, in addition to the workload of the plan.
//!
//! Invariant: these requests are not part of the history. Each probe checks its own responses.

mod cancelled_writes;
mod cancels;
mod newcomers;
mod presence;
mod sessions;

use self::{
    cancelled_writes::CancelledWrites, cancels::EarlyCancels, newcomers::Newcomers,
    presence::Presence, sessions::Sessions,
};

/// State of the probes, which are independent of each other.
#[derive(Default)]
pub struct Probes {
    pub presence: Presence,
    pub sessions: Sessions,
    pub newcomers: Newcomers,
    pub cancels: EarlyCancels,
    pub cancelled_writes: CancelledWrites,
}
