//! Connection quality of each peer: round trips, failures and lost links. The host counts the
//! bytes.
//!
//! A round trip includes the event loops of both members, so it also shows a member that is running
//! but overloaded. Only `/metrics` reads these counters.

use std::collections::BTreeSet;

use super::{super::PEER_APPLIED_METRIC, Peers};
use crate::kernel::{
    MemberId,
    metric::{Histogram, MetricReport, MetricValue, Scale},
};

const ROUND_TRIP: Scale = Scale::seconds(100, 16);

/// Counters of the connection to one peer.
#[derive(Debug)]
pub(super) struct ConnectionCounters {
    pub sent_failures: u64,
    pub received_failures: u64,
    pub lost: u64,
    pub round_trips: Histogram,
}

impl Default for ConnectionCounters {
    fn default() -> Self {
        Self {
            sent_failures: 0,
            received_failures: 0,
            lost: 0,
            round_trips: Histogram::new(ROUND_TRIP),
        }
    }
}

impl Peers {
    /// Adds the metrics of each peer to a report.
    pub fn metrics(&self, report: &mut MetricReport) {
        let local = format!("{:x}", self.member.get());
        // etcd includes the member itself, and alerts compare this number.
        let own = vec![("Local", local.clone()), ("Remote", local.clone())];
        let known = "1 for each member, this one included.";
        report.add(
            "etcd_network_known_peers",
            own,
            MetricValue::Gauge(1),
            known,
        );
        for (id, peer) in &self.peers {
            let remote = format!("{:x}", id.get());
            let counters = &peer.counters;
            let pair = || vec![("Local", local.clone()), ("Remote", remote.clone())];
            let to = |label: &'static str| vec![(label, remote.clone())];
            report.add(
                "etcd_network_known_peers",
                pair(),
                MetricValue::Gauge(1),
                known,
            );
            let up = MetricValue::Gauge(u64::from(peer.is_up() && !self.is_separated(*id)));
            let help = "1 for each other member that is connected, responds and has this history.";
            report.add("etcd_network_active_peers", pair(), up, help);
            let lost = MetricValue::Counter(counters.lost);
            let help = "Links to other members that ended.";
            report.add("etcd_network_disconnected_peers_total", pair(), lost, help);
            let failures = MetricValue::Counter(counters.sent_failures);
            let help = "Messages to another member that could not be sent.";
            report.add(
                "etcd_network_peer_sent_failures_total",
                to("To"),
                failures,
                help,
            );
            let failures = MetricValue::Counter(counters.received_failures);
            let help = "Invalid messages received from another member.";
            let name = "etcd_network_peer_received_failures_total";
            report.add(name, to("From"), failures, help);
            let trips = MetricValue::Histogram(counters.round_trips.clone());
            let help = "Round-trip time to another member.";
            let name = "etcd_network_peer_round_trip_time_seconds";
            report.add(name, to("To"), trips, help);
            let applied = MetricValue::Gauge(self.applied.get(id).copied().unwrap_or(0));
            let help = "Highest log index that another member has reported as applied.";
            report.add(PEER_APPLIED_METRIC, to("From"), applied, help);
        }
        self.stores.metrics(report);
        // A member that the other history has added is no peer. Only its link shows that it runs.
        let is_connected = |id: &&MemberId| self.incoming.values().any(|peer| peer == *id);
        let unlisted = self.histories.foreign.difference(&self.removed);
        let ids = BTreeSet::from_iter(self.peers.keys().chain(unlisted.filter(is_connected)));
        for id in ids {
            let from = vec![("From", format!("{:x}", id.get()))];
            let is_foreign = MetricValue::Gauge(self.histories.foreign.contains(id).into());
            let help = "1 if another member is ignored because it has another history.";
            report.add("fated_network_peer_foreign", from, is_foreign, help);
        }
    }
}
