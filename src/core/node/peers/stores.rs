//! Compares the stored records of the members.
//!
//! The running hash covers only the effects of new entries, and the scrub compares a store only
//! with its own checksums. Neither detects a record that was changed in memory before it got its
//! checksum. Each ping therefore carries the latest samples of the sender's store.
//!
//! A member halts for a repair if a connected majority of the voters has one other digest after the
//! same entry. It waits until the leader has that digest too, or is this member, because the repair
//! copies the leader. Any other difference is only reported: the running hashes are still equal, so
//! all members have applied the same changes.

use std::collections::{BTreeMap, BTreeSet};

use fated_proto::fated::peer::StoreSample;

use super::{Peers, log};
use crate::{
    kernel::{
        Context, DiskError, DiskErrorKind, Effect, MemberId,
        effect::LogLevel,
        metric::{MetricReport, MetricValue},
    },
    mutant,
    node::{integrity::STATE_DIFFERS, mail::Mail},
};

/// Maximum number of samples in a ping.
const SAMPLES_MAX: usize = 2;

/// The samples of this member and of its peers.
#[derive(Default, Debug)]
pub(super) struct StoreComparison {
    /// Samples of this member, oldest first.
    pub own: Vec<StoreSample>,
    peers: BTreeMap<MemberId, PeerStore>,
}

#[derive(Default, Debug)]
struct PeerStore {
    /// Samples in the last ping.
    samples: Vec<StoreSample>,
    /// Index of the newest sample that was compared, or zero.
    compared: u64,
    /// Whether that sample differs from this member's.
    differs: bool,
}

impl PeerStore {
    /// Returns the digest of the peer after the entry of `own`.
    fn digest_at(&self, own: &StoreSample) -> Option<u64> {
        let mut samples = self.samples.iter();
        let sample = samples.find(|it| (it.index, it.state_hash) == (own.index, own.state_hash));
        sample.map(|sample| sample.digest)
    }
}

impl StoreComparison {
    /// Records the samples in a ping.
    pub fn on_ping(&mut self, from: MemberId, samples: &[StoreSample]) {
        let samples = samples.iter().take(SAMPLES_MAX).copied().collect();
        self.peers.entry(from).or_default().samples = samples;
    }

    /// Returns the digest of a peer after the entry of `own`.
    fn digest_of(&self, peer: MemberId, own: &StoreSample) -> Option<u64> {
        self.peers.get(&peer)?.digest_at(own)
    }

    /// Returns the digest that other voters have after the entry of `own`, if they are a majority.
    fn majority(&self, own: &StoreSample, voters: &BTreeSet<MemberId>) -> Option<u64> {
        let digests = || voters.iter().filter_map(|id| self.digest_of(*id, own));
        digests().find(|digest| digests().filter(|it| it == digest).count() > voters.len() / 2)
    }

    /// Adds the result of the latest comparison with each peer to a report.
    pub fn metrics(&self, report: &mut MetricReport) {
        for (id, peer) in &self.peers {
            let from = || vec![("From", format!("{:x}", id.get()))];
            let help = "Log index at which the store of another member was last compared.";
            let compared = MetricValue::Gauge(peer.compared);
            report.add("fated_store_peer_compared_index", from(), compared, help);
            let help = "1 if the records of another member differed at the last comparison.";
            let differs = MetricValue::Gauge(peer.differs.into());
            report.add("fated_store_peer_differs", from(), differs, help);
        }
    }
}

impl Peers {
    /// Replaces the samples of this member, and compares them with those in the last pings.
    pub(crate) fn compare_stores(
        &mut self,
        samples: impl Iterator<Item = StoreSample>,
        (voters, leader): (&BTreeSet<MemberId>, Option<MemberId>),
        cx: &mut Context<'_, Mail>,
    ) {
        let stores = &mut self.stores;
        stores.own.clear();
        stores.own.extend(samples);
        assert!(stores.own.len() <= SAMPLES_MAX, "too many samples");
        stores.peers.retain(|id, _| self.peers.contains_key(id));
        for (id, peer) in &mut stores.peers {
            peer.samples.retain(|_| self.peers[id].is_up());
        }
        let is_outvoted = |own: &&StoreSample| {
            let other = stores.majority(own, voters).filter(|it| *it != own.digest);
            let can_repair = |id| id == self.member || stores.digest_of(id, own) == other;
            other.is_some() && leader.is_some_and(can_repair) && !mutant!("outvoted-member-serves")
        };
        if let Some(own) = stores.own.iter().find(is_outvoted) {
            let detail = format!("the stored content at index {} {STATE_DIFFERS}", own.index);
            let error = DiskError::new(DiskErrorKind::Corrupt, detail);
            return cx.emit(Effect::Halt(error.into()));
        }
        for own in stores.own.iter().rev() {
            for (id, peer) in &mut stores.peers {
                let Some(digest) = peer.digest_at(own).filter(|_| own.index >= peer.compared)
                else {
                    continue;
                };
                if digest != own.digest && !peer.differs {
                    let message = "the stored records of another member differ from those of this \
                                   one; a member that a majority outvotes repairs itself";
                    log(cx, LogLevel::Warn, message, *id, "");
                }
                (peer.compared, peer.differs) = (own.index, digest != own.digest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        kernel::{Instant, LinkId, Outbox},
        node::peers::LinkState,
    };

    fn sample(index: u64, digest: u64) -> StoreSample {
        let state_hash = index + 100;
        StoreSample {
            index,
            state_hash,
            digest,
        }
    }

    /// Returns the actor of member 1 with the samples of members 2, 3 and so on.
    fn with_reports(reports: &[StoreSample]) -> Peers {
        let mut peers = Peers::new(MemberId::new(1));
        let ids = || (2..).map(MemberId::new).take(reports.len());
        let members = ids().map(|id| (id, Vec::new())).collect();
        Outbox::of(Instant::ZERO, |cx| peers.on_members(members, cx));
        for (id, report) in ids().zip(reports) {
            peers.peers.get_mut(&id).unwrap().state = LinkState::Up(LinkId::new(id.get()));
            peers.stores.on_ping(id, &[*report]);
        }
        peers
    }

    /// Returns whether the member halts, and its number of warnings. The first voter leads.
    fn compare(peers: &mut Peers, own: &[StoreSample], voters: &[u64]) -> (bool, usize) {
        let leader = Some(MemberId::new(voters[0]));
        let voters = voters.iter().copied().map(MemberId::new).collect();
        let outbox = Outbox::of(Instant::ZERO, |cx| {
            peers.compare_stores(own.iter().copied(), (&voters, leader), cx);
        });
        let halts = outbox
            .effects
            .iter()
            .any(|it| matches!(it, Effect::Halt(_)));
        (halts, outbox.effects.len() - usize::from(halts))
    }

    #[test]
    fn only_a_majority_of_equal_voters_halts_a_member() {
        let (own, other) = (sample(5, 1), sample(5, 2));
        let other_history = StoreSample {
            state_hash: 9,
            ..other
        };
        for (reports, voters, expected) in [
            (&[own, own][..], &[1, 2, 3][..], (false, 0)),
            (&[other, other], &[1, 2, 3], (true, 0)),
            (&[other, own], &[1, 2, 3], (false, 1)),
            (&[other, sample(5, 3)], &[1, 2, 3], (false, 2)),
            (&[other, sample(6, 2)], &[1, 2, 3], (false, 1)),
            (&[other_history, other_history], &[1, 2, 3], (false, 0)),
            (&[other, other, own], &[1, 2, 3, 4], (false, 2)),
            (&[other, other, other, own], &[2, 1, 3, 4, 5], (true, 0)),
            (&[other, other, other, own], &[5, 1, 2, 3, 4], (false, 3)),
            // Member 3 is a learner in the first case, and this member in the second.
            (&[other, other], &[1, 2], (false, 2)),
            (&[other], &[2], (true, 0)),
        ] {
            let result = compare(&mut with_reports(reports), &[own], voters);
            assert_eq!(result, expected, "{reports:?} of {voters:?}");
        }
    }

    #[test]
    fn a_disconnected_voter_does_not_count() {
        let mut peers = with_reports(&[sample(5, 2); 2]);
        let dial_at = Instant::ZERO;
        peers.peers.get_mut(&MemberId::new(3)).unwrap().state = LinkState::Down { dial_at };
        assert_eq!(compare(&mut peers, &[sample(5, 1)], &[1, 2, 3]), (false, 1));
    }

    /// Goal: a record that was overwritten and compacted since a checkpoint no longer counts.
    #[test]
    fn an_older_sample_does_not_replace_the_result_of_a_newer_one() {
        let (mut peers, peer) = (with_reports(&[sample(5, 2)]), MemberId::new(2));
        for warnings in [1, 0] {
            let result = compare(&mut peers, &[sample(5, 1)], &[1, 2]);
            assert_eq!(result, (false, warnings));
            assert!(peers.stores.peers[&peer].differs);
        }
        peers.stores.on_ping(peer, &[sample(5, 2), sample(8, 4)]);
        for own in [&[sample(5, 1), sample(8, 4)][..], &[sample(5, 1)]] {
            assert_eq!(compare(&mut peers, own, &[1, 2]), (false, 0));
            assert!(!peers.stores.peers[&peer].differs);
        }
    }
}
