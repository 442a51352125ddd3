//! Groups the parts of the world that faults act on, and ends the processes of members.
//!
//! Invariant: I/O queues, links and client connections end in this order, because each draws random
//! numbers or schedules events.

use crate::world::{
    env::{Disturbance, Environment},
    hosts::{Hosts, member::SimMember},
    network::Network,
    workload::Workload,
};

/// Members, network and clients, borrowed together by faults, the operator and probes.
pub struct SimCluster<'a> {
    pub env: &'a mut Environment,
    pub hosts: &'a mut Hosts,
    pub network: &'a mut Network,
    pub workload: &'a mut Workload,
}

impl SimCluster<'_> {
    /// Clears the volatile state and the connections of a member whose process has ended.
    pub fn end_process(&mut self, at: usize) {
        self.env.disturb(Disturbance::Member(at));
        self.hosts.on_exit(self.env, at);
        self.network.drop_links(self.env, self.hosts, at);
        self.disconnect(at);
    }

    /// Kills the process of a member. Its page cache survives.
    pub fn kill(&mut self, at: usize) {
        if self.hosts[at].up {
            self.env.counters.hit("fault: process killed");
            self.hosts.trace_line(self.env, at, "killed");
            self.end_process(at);
            self.hosts.abort_task(at);
        }
        self.hosts.check_disks(self.env);
    }

    /// Cuts the power of a member's machine, which loses data that was not synced.
    pub fn power_cut(&mut self, at: usize) {
        let changes = self.hosts[at].up || self.hosts[at].disk.is_pending();
        self.env
            .counters
            .add("fault: power cut", u64::from(changes));
        self.hosts.trace_line(self.env, at, "loses power");
        self.hosts[at].powered = false;
        if self.hosts[at].up {
            self.end_process(at);
            self.hosts.abort_task(at);
        }
        let member = &mut self.hosts[at];
        let SimMember { disk, entropy, .. } = member;
        disk.power_cut(entropy, &mut self.env.counters);
        self.hosts.check_disks(self.env);
    }
}
