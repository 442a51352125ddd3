//! Compares the clocks of peers with the clock of this member.
//!
//! A `Pong` contains the time of the peer's clock. If the clocks agree, this time lies between the
//! sending of the `Ping` and the arrival of the `Pong`. Only the distance to this interval counts
//! as a difference. A slow network or a busy member can hide a difference but never causes one.
//! Older members send no time.

use std::time::Duration;

use super::Peers;
use crate::{
    kernel::{Context, Instant, MemberId},
    node::mail::Mail,
};

/// Tolerated difference. Equals etcd's.
const DRIFT_MAX: Duration = Duration::from_secs(1);
/// Minimum time between two warnings about the same peer.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Difference between the clock of a peer and the clock of this member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockDrift {
    /// The peer.
    pub peer: MemberId,
    /// Whether the peer's clock is ahead.
    pub is_ahead: bool,
    /// Smallest difference that explains the observed times.
    pub offset: Duration,
    /// Time between the `Ping` and its `Pong`.
    pub round_trip: Duration,
}

impl Peers {
    /// Compares the time that a peer has sent with the clock of this member.
    pub(super) fn on_peer_clock(
        &mut self,
        id: MemberId,
        peer_nanos: u64,
        sent_at: Instant,
        cx: &Context<'_, Mail>,
    ) {
        let round_trip = cx.now.since(sent_at);
        let Some(peer) = self.peers.get_mut(&id).filter(|_| peer_nanos != 0) else {
            return;
        };
        let (offset, is_ahead) = difference(peer_nanos, cx.wall.as_nanos(), round_trip);
        let is_warned = peer
            .drift_warned_at
            .is_some_and(|at| cx.now.since(at) < WARNING_INTERVAL);
        if offset <= DRIFT_MAX || is_warned {
            return;
        }
        peer.drift_warned_at = Some(cx.now);
        self.drifts.push(ClockDrift {
            peer: id,
            is_ahead,
            offset,
            round_trip,
        });
    }

    /// Removes and returns the differences to be logged.
    pub fn take_drifts(&mut self) -> Vec<ClockDrift> {
        std::mem::take(&mut self.drifts)
    }
}

/// Returns the smallest possible difference between two clocks, and whether the peer's is ahead.
/// `received_at` is the local time at which the `Pong` arrived.
fn difference(peer: u64, received_at: u64, round_trip: Duration) -> (Duration, bool) {
    let rtt_nanos = u64::try_from(round_trip.as_nanos()).unwrap_or(u64::MAX);
    let sent_at = received_at.saturating_sub(rtt_nanos);
    let (ahead, behind) = (
        peer.saturating_sub(received_at),
        sent_at.saturating_sub(peer),
    );
    (Duration::from_nanos(ahead.max(behind)), ahead > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: for any network delay, equal clocks show no difference, and the reported difference of
    /// others never exceeds the real one.
    #[test]
    fn network_delay_is_no_clock_drift() {
        const PING_SENT_AT: u64 = 1_000_000;
        for (there, back) in [(0, 0), (1, 9_000), (9_000, 1), (50_000, 50_000)] {
            let (received_at, round_trip) = (
                PING_SENT_AT + there + back,
                Duration::from_nanos(there + back),
            );
            let of = |peer| difference(peer, received_at, round_trip);
            assert_eq!(of(PING_SENT_AT + there).0, Duration::ZERO);
            let (offset, is_ahead) = of(PING_SENT_AT + there + 500_000);
            assert_eq!(
                (offset, is_ahead),
                (Duration::from_nanos(500_000 - back), true)
            );
            let (offset, is_ahead) = of(PING_SENT_AT + there - 500_000);
            assert_eq!(
                (offset, is_ahead),
                (Duration::from_nanos(500_000 - there), false)
            );
        }
    }
}
