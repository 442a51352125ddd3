//! Rejects dials that reach no member, and checks the addresses that members dial.

use std::collections::BTreeMap;

use fated_core::{
    host::wire::{absent_reason, unanswered_reason},
    kernel::MemberId,
};

use super::link_down;
use crate::world::{env::Environment, event::Dial, hosts::Hosts};

/// Maximum time for which a member may dial an outdated address, in nanoseconds.
const OUTDATED_DIAL_NANOS_MAX: u64 = 2_000_000_000;

/// Ends a dial at a running machine that has no process or a firewall. `delay` is the time of one
/// packet. The machine refuses the dial, or its TCP proxy accepts and then closes it.
pub(super) fn reject(env: &mut Environment, hosts: &Hosts, dial: &Dial, delay: u64) {
    let (delay, reason) = match env.plan.failover.has_tcp_proxies {
        true => {
            env.counters.hit("failover: dial closed by a proxy");
            (3 * delay, unanswered_reason("reset"))
        }
        false => (delay, absent_reason("refused")),
    };
    hosts.deliver_after(env, delay, dial.from, link_down(dial.link, &reason));
}

/// Outdated addresses that members dial, by dialling slot and peer: the run of the dialling member,
/// the address, and the time of the first such dial.
#[derive(Default, Debug)]
pub(super) struct OutdatedDials(BTreeMap<(usize, MemberId), (u64, String, u64)>);

impl OutdatedDials {
    /// Checks that a member stops dialling an old address of a peer after it has applied the change
    /// of the peer's URLs.
    pub fn check_dial(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        from: usize,
        peer: MemberId,
        url: &str,
    ) {
        let (id, boot) = (hosts[from].id, hosts[from].boot);
        let known = hosts.observer().roster.known_to(id);
        let listed = known.and_then(|cluster| cluster.get(peer));
        let Some(listed) =
            listed.filter(|listed| !listed.peer_urls.iter().any(|known| known == url))
        else {
            self.0.remove(&(from, peer));
            return;
        };
        let current_urls = listed.peer_urls.clone();
        let now = env.now();
        let entry = self.0.entry((from, peer));
        let first = (boot, url.to_owned(), now);
        let first = entry.or_insert_with(|| first.clone());
        if first.0 != boot || first.1 != url {
            *first = (boot, url.to_owned(), now);
        }
        if now > first.2 + OUTDATED_DIAL_NANOS_MAX {
            let message = format!(
                "{id:x?} has dialled {peer:x?} at {url} since {}, instead of {current_urls:?}",
                first.2
            );
            env.fail_guarantee("a peer is dialled where it listens", message);
        }
    }
}
