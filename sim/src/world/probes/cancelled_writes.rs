//! Sends bursts of writes to a member that has open writes and no leader, and cancels every second
//! one. Each cancelled write leaves a gap in the request ids, so the duplicate filter closes the
//! gaps of the open writes. `monitors::rejections` checks that these do not fail early.

use fated_core::{bound, kernel::Event, node::Node};

use crate::{
    device::store::Store,
    world::{cluster::SimCluster, work::requests::write_without_effect},
};

/// Minimum time between two bursts at any members. Keeps the log of a run short.
const INTERVAL_NANOS: u64 = 8_000_000_000;

/// Schedule of the bursts.
#[derive(Default, Debug)]
pub struct CancelledWrites {
    send_at: u64,
}

impl CancelledWrites {
    /// Sends a burst if one is due. Called after each turn of a member.
    pub fn poll_member(&mut self, sim: &mut SimCluster<'_>, at: usize, node: &Node<Store>) {
        let (env, hosts) = (&mut *sim.env, &mut *sim.hosts);
        let clients = &sim.workload.clients;
        let is_enabled = env.plan.failover.has_cancelled_writes && !env.faults_ended();
        if !is_enabled || env.now() < self.send_at || !hosts[at].serving {
            return;
        }
        if node.raft().leader().is_some() || node.inflight_load().proposal_bytes == 0 {
            return;
        }
        self.send_at = env.now() + INTERVAL_NANOS;
        env.counters.hit("resend: burst of cancelled writes");
        let write = write_without_effect();
        for _ in 0..=bound!(limits::APPLIED_ID_RANGES_MAX) {
            hosts.call_as(env, at, clients.direct_credentials(), write.clone());
            let call = hosts.call_as(env, at, clients.direct_credentials(), write.clone());
            hosts.deliver(env, at, Event::Cancel { call });
        }
    }
}
