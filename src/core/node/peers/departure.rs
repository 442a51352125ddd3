//! Detects that the process of a peer has ended.
//!
//! The operating system closes the connections of a process that ends, and refuses new ones. A peer
//! counts as gone if its established outgoing link was closed, a new dial was refused, and no
//! incoming link from it is open. None of these is sufficient alone: networks reset connections,
//! and a firewall or a wrong URL can block the dials of one direction.
//!
//! A peer has one outgoing link. If it has closed an earlier one during a partition, that link
//! stays open here. It does not count while it carries no frame.
//!
//! A TCP proxy in front of the peer accepts each dial and closes it instead. So does a proxy that
//! reloads, or a running peer that is flooded with connections. Such a dial therefore counts as
//! refused only after [`RECONNECT_TIME`], in which a running peer opens a new link. A dial that
//! times out is never evidence.

use std::time::Duration;

use super::{BACKOFF_MIN, Peers};
use crate::{
    host::wire::{absence_cause, is_unanswered},
    kernel::{Context, Instant, MemberId},
    mutant,
    node::mail::{ConsensusInput, Mail},
};

/// Delays of the first dials after the loss of a link, in milliseconds. The first dial can reach
/// the listening socket of an ending process before that is closed, too.
const PROBE_DELAYS: [u64; 4] = [0, 5, 15, 40];

/// Time after the loss of a link in which a dial that is closed without a reply is no evidence.
/// Shorter than the sum of `PROBE_DELAYS`, so that the last quick dial counts.
const RECONNECT_TIME: Duration = Duration::from_millis(50);

/// Evidence about a peer since the loss of its outgoing link. Any new link discards it.
#[derive(Debug)]
pub(super) struct DepartureProbe {
    /// Number of `PROBE_DELAYS` that are used up.
    dials: usize,
    /// Whether the last dial found no running member at the peer's address.
    absent: bool,
    /// Time at which the link was lost.
    lost_at: Instant,
}

impl DepartureProbe {
    /// Starts after the loss of a link of this age. A link that ends at once gets no quick dials,
    /// which would repeat without a pause.
    pub fn new(link_age: Duration, now: Instant) -> Self {
        Self {
            dials: match link_age < BACKOFF_MIN {
                true => PROBE_DELAYS.len(),
                false => 0,
            },
            absent: false,
            lost_at: now,
        }
    }

    /// Records the end of a link or dial. Returns the delay of the next dial if it precedes the
    /// usual backoff.
    pub fn on_link_down(&mut self, reason: &str, now: Instant) -> Option<Duration> {
        self.absent = absence_cause(reason).is_some()
            || (is_unanswered(reason) && now.since(self.lost_at) >= RECONNECT_TIME);
        let delay = PROBE_DELAYS.get(self.dials).filter(|_| !self.absent)?;
        self.dials += 1;
        Some(Duration::from_millis(*delay))
    }
}

impl Peers {
    /// Marks the open incoming links of a peer that opens a new one.
    pub(super) fn supersede_links(&mut self, peer: MemberId) {
        let superseded = &self.superseded;
        let links = self.incoming.iter();
        let links = links.filter(|(link, from)| **from == peer || superseded.contains(link));
        self.superseded = links.map(|(link, _)| *link).collect();
    }

    /// Reports a peer to the consensus actor if the evidence for its end is complete.
    pub(super) fn report_if_gone(&self, peer: MemberId, cx: &mut Context<'_, Mail>) {
        let probe = self.peers.get(&peer).and_then(|peer| peer.probe.as_ref());
        let absent = probe.is_some_and(|probe| probe.absent || mutant!("closed-link-is-evidence"));
        let mut links = self.incoming.iter();
        let is_linked = links.any(|(link, from)| *from == peer && !self.superseded.contains(link));
        if absent && !is_linked {
            cx.send(Mail::Consensus(ConsensusInput::PeerGone { peer }));
        }
    }
}
