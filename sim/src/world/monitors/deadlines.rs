//! Checks that the leader of a settled cluster revokes a lease soon after its TTL, and
//! records the remaining time of an idle one.

use std::collections::BTreeMap;

use fated_core::{
    kernel::{LogIndex, Request},
    node::Node,
};

use crate::{
    device::store::Store, observe::guarantees::LEASES_END_IN_TIME,
    plan::circumstances::sizes::EXPIRY_RATE, world::env::Environment,
};

const POLL_NANOS: u64 = 100_000_000;
const SECOND: u64 = 1_000_000_000;
/// Time for a revocation to be committed, in addition to two election timeouts.
const REVOKE_NANOS_MAX: u64 = 300_000_000;
/// Additional time for a lease from before the settled period, whose revocation may have been lost.
const RETRY_NANOS: u64 = 3 * SECOND;

/// Times from which the TTL of leases counts at the latest.
#[derive(Default)]
pub(super) struct LeaseMonitor {
    poll_at: u64,
    /// Start of the settled period to which `seen` belongs.
    settled_since: u64,
    /// Latest start of the TTL of each lease, by id and index of its grant.
    seen: BTreeMap<(i64, LogIndex), u64>,
    /// Last arrival of a renewal of each lease at any member.
    renewed_at: BTreeMap<i64, u64>,
}

impl LeaseMonitor {
    pub fn on_request(&mut self, env: &Environment, request: &Request) {
        if let Request::LeaseKeepAlive(renewal) = request {
            self.renewed_at.insert(renewal.id, env.now());
        }
    }

    pub fn check_leader(
        &mut self,
        env: &mut Environment,
        since: u64,
        (at, records_leases): (usize, bool),
        node: &Node<Store>,
    ) {
        let now = env.now();
        // The duplicate of a forwarded renewal can arrive much later, and renews the lease again.
        if now < self.poll_at || env.plan.network.duplicate_ppm > 0 {
            return;
        }
        self.poll_at = now + POLL_NANOS;
        let lessor = node.machine().lessor();
        let mut before = std::mem::take(&mut self.seen);
        let mut start = now;
        if std::mem::replace(&mut self.settled_since, since) != since {
            before.clear();
            // A new leader spreads the expiry of many leases.
            let rate = env.plan.overload.bounds.get(EXPIRY_RATE);
            start += RETRY_NANOS + rate.map_or(0, |rate| lessor.len() as u64 / rate + 10) * SECOND;
        }
        let has_low_rate = env.plan.overload.bounds.contains_key(EXPIRY_RATE);
        let slack = REVOKE_NANOS_MAX + 2 * env.plan.cluster.election_ms * 1_000_000;
        for id in lessor.list() {
            let (Some(lease), Some(ttl)) = (lessor.incarnation(id), lessor.granted_ttl(id)) else {
                continue;
            };
            let key = (id.get(), lease.grant_index);
            let renewed_at = self.renewed_at.get(&id.get()).copied().unwrap_or(0);
            let start = before.remove(&key).unwrap_or(start).max(renewed_at);
            self.seen.insert(key, start);
            // Clocks are slow by at most a twentieth.
            let has_passed = |nanos: u64| now > start + nanos / 18 * 19 + slack;
            let (ttl, left) = (ttl.cast_unsigned() * SECOND, lessor.checkpointed_ms(id));
            let is_unrecorded = records_leases && !has_low_rate && left.unwrap_or(0) == 0;
            if has_passed(ttl) || (is_unrecorded && has_passed(SECOND.max(ttl / 8 * 3))) {
                let message = format!("m{at} has {id:?} of {ttl} from {start} with {left:?} ms");
                return env.fail_guarantee(LEASES_END_IN_TIME, message);
            }
        }
        env.counters
            .add("lateness: lease ended in time", before.len() as u64);
    }
}
