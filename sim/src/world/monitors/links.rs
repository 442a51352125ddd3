//! Checks that each member holds its own link to each peer. A member can send on a link that the
//! peer has dialled, so a missing link would otherwise go unnoticed until that one fails.

use std::collections::BTreeMap;

use crate::{
    observe::guarantees::OWN_LINKS,
    world::{env::Environment, hosts::Hosts, network::Network},
};

const POLL_NANOS: u64 = 250_000_000;
/// Time without an own link, in election timeouts of at least a second. Covers the detection of a
/// dead link, a pending dial and several failed ones.
const TIMEOUTS_MAX: u64 = 10;

/// Time since which each member could have had a link to each peer, and has none.
#[derive(Default)]
pub(super) struct LinkMonitor {
    poll_at: u64,
    missing_since: BTreeMap<(usize, usize), u64>,
}

impl LinkMonitor {
    pub fn poll(&mut self, env: &mut Environment, hosts: &Hosts, network: &Network) {
        let now = env.now();
        if now < self.poll_at {
            return;
        }
        // Without a turn of any member for a while, the conditions may have changed unnoticed.
        if now > self.poll_at + POLL_NANOS {
            self.missing_since.clear();
        }
        self.poll_at = now + POLL_NANOS;
        let works = |at: &usize| hosts.is_active(*at) && network.is_unimpaired(env, hosts, *at);
        let members: Vec<usize> = (0..hosts.len()).filter(works).collect();
        let mut missing_since = BTreeMap::new();
        let mut held = 0;
        for (from, to) in members
            .iter()
            .flat_map(|a| members.iter().map(move |b| (*a, *b)))
        {
            if network.has_own_link(from, to) {
                held += 1;
            } else if from != to && can_dial(hosts, network, from, to) {
                let since = self.missing_since.get(&(from, to));
                missing_since.insert((from, to), since.copied().unwrap_or(now));
            }
        }
        env.counters.add("links: own link found", held);
        self.missing_since = missing_since;
        let limit = TIMEOUTS_MAX * env.plan.cluster.election_ms.max(1000) * 1_000_000;
        let mut missing = self.missing_since.iter();
        let is_overdue = |(_, since): &(_, &u64)| now > (**since).max(env.disturbed_at) + limit;
        if let Some(((from, to), since)) = missing.find(is_overdue) {
            let message = format!("m{from} has had no link of its own to m{to} since {since}");
            env.fail_guarantee(OWN_LINKS, message);
        }
    }
}

/// Returns true if a member has the current address of a peer, and nothing blocks a connection.
fn can_dial(hosts: &Hosts, network: &Network, from: usize, to: usize) -> bool {
    let known = hosts.observer().roster.known_to(hosts[from].id);
    let listed = known.and_then(|cluster| cluster.get(hosts[to].id));
    listed.is_some_and(|listed| listed.peer_urls.first() == Some(&hosts[to].url))
        && network.is_unblocked(from, to)
        && network.is_unblocked(to, from)
}
