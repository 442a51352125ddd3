//! Ends the process of a member and breaks its connections.
//!
//! Invariant: I/O queues, links and client connections end in this order, because each draws random
//! numbers or schedules events.

use crate::world::{
    env::{Disturbance, Environment},
    hosts::{Hosts, member::SimMember},
    network::Network,
    workload::Workload,
};

/// Clears the volatile state and the connections of a member whose process has ended.
pub fn end_process(
    env: &mut Environment,
    hosts: &mut Hosts,
    network: &mut Network,
    workload: &mut Workload,
    at: usize,
) {
    env.disturb(Disturbance::Member(at));
    hosts.on_exit(env, at);
    network.drop_links(env, hosts, at);
    workload.disconnect(env, hosts, network, at);
}

/// Kills the process of a member. Its page cache survives.
pub fn kill(
    env: &mut Environment,
    hosts: &mut Hosts,
    network: &mut Network,
    workload: &mut Workload,
    at: usize,
) {
    if hosts[at].up {
        env.counters.hit("fault: process killed");
        hosts.trace_line(env, at, "killed");
        end_process(env, hosts, network, workload, at);
        hosts.abort_task(at);
    }
    hosts.check_disks(env);
}

/// Cuts the power of a member's machine, which loses data that was not synced.
pub fn power_cut(
    env: &mut Environment,
    hosts: &mut Hosts,
    network: &mut Network,
    workload: &mut Workload,
    at: usize,
) {
    let changes = hosts[at].up || hosts[at].disk.is_pending();
    env.counters.add("fault: power cut", u64::from(changes));
    hosts.trace_line(env, at, "loses power");
    hosts[at].powered = false;
    if hosts[at].up {
        end_process(env, hosts, network, workload, at);
        hosts.abort_task(at);
    }
    let member = &mut hosts[at];
    let SimMember { disk, entropy, .. } = member;
    disk.power_cut(entropy, &mut env.counters);
    hosts.check_disks(env);
}
