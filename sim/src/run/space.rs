//! Final phase of a run with a quota: compacts the history and checks that members with free space
//! accept writes again.

use fated_core::kernel::Request;
use fated_proto::etcdserverpb as rpc;

use super::Runner;
use crate::world::World;

/// Free space at which members must clear their alarms, in percent of the quota.
const FREE_PERCENT: u64 = 30;

impl Runner {
    /// Compacts the whole history, waits for free space, and checks that every voter accepts a
    /// write.
    pub(super) async fn free_space(&self) {
        let quota = self.plan.cluster.maintenance.quota_bytes.cast_unsigned();
        let Some(leader) = self.leader().filter(|_| quota > 0) else {
            return;
        };
        let (revision, physical) = (self.shared.world().hosts[leader].view.revision, false);
        let request = Request::Compact(rpc::CompactionRequest { revision, physical });
        self.shared.world().send_call(leader, request);
        let free = quota - quota * FREE_PERCENT / 100;
        let has_space = move |world: &World| {
            let mut voters = world.hosts.voters().into_iter();
            voters.all(|at| world.hosts[at].space.1 < free)
        };
        if !self.run_until(self.timeout(), has_space).await {
            return; // all remaining data is in use
        }
        self.shared.world().workload.clients.require_free_space();
        self.probe_all().await;
        let mut world = self.shared.world();
        if world.env.violation().is_none() && world.workload.clients.was_full() {
            world
                .env
                .counters
                .hit("space: written again after it was short");
        }
    }
}
