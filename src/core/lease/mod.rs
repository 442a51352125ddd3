//! Leases: keys that are deleted when clients stop renewing them.
//!
//! The replicated part (which leases exist, their granted and checkpointed time, their keys)
//! changes only by applied commands and is the same on every member. The volatile part (deadlines)
//! exists on the leader only, follows the leader's clock only, and is rebuilt by
//! `Lessor::promote`.
//!
//! Guarantee: after a grant or a keep-alive returned a TTL, the lease lasts at least that long on
//! the leader's clock, across changes of leader. Five rules ensure it:
//! 1. Only an applied revoke ends a lease. A deposed leader's proposals do not commit.
//! 2. A new leader starts every lease with its full time, or with the checkpointed rest, plus one
//!    election timeout for renewals that the previous leader may have acknowledged last. Leaders
//!    record checkpoints only if configured to, and all members apply those that are stored.
//! 3. A checkpoint shortens the time that a later leader grants. A renewal is therefore
//!    acknowledged only if no checkpoint is stored or pending. Otherwise a reset is applied first.
//! 4. An expired lease is never renewed, because its revoke may already be in the log.
//! 5. Revokes and checkpoints by the leader contain the index of the grant, because the id may be
//!    granted again before they are applied, and must not affect the new lease.
//!
//! Stored format, bucket `Lease`: the id as 8 bytes big-endian, then
//! ```text
//! 0        8               16                       24
//! | ttl, s | remaining, ms | log index of the grant |    big-endian
//! ```
//! A remaining time of 0 means the full TTL.

mod expiry;
mod lessor;
#[cfg(test)]
mod tests;

pub use expiry::{
    CHECKPOINTS_PER_SECOND_MAX, Checkpoints, EXPIRIES_PER_SECOND_AFTER_PROMOTION, REVOKE_RETRY,
    checkpoint_period, checkpoint_timeout,
};
pub use lessor::{
    Grant, Incarnation, Lessor, Renewal, Reset, TimeToLive, from_etcd, id_of, minimum_ttl_seconds,
    to_etcd,
};
