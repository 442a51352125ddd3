//! Simulates a cluster, its clients and the network between them in virtual time.
//!
//! All future events are in one queue, ordered by time and then by insertion. The executor takes
//! the first event, waits until the member that it wakes has finished its turn, and takes the next
//! one. Two members therefore never run at the same time, and the scheduling of the executor has no
//! effect on the outcome.
//!
//! Each part owns its state and receives the parts above it in this table as parameters, the
//! first four often as one `SimCluster`. Only this file, `dispatch`, `boot` and `task` use `World`.
//!
//! | part | state |
//! | --- | --- |
//! | `env` | plan, time, event queue, counters, trace, first violation |
//! | `hosts` | processes, turns, disks and observers of the members |
//! | `network` | links, partitions, frames in transit |
//! | `workload` | clients, watchers, proxy, API layers, and the history that they record |
//! | `operator` | membership changes in progress |
//! | `nemesis` | active faults |
//! | `probes` | checks that send their own requests |
//! | `monitors` | checks of rejections, lateness, disturbance and fairness |
//! | `drill` | expected effect of a single fault on a healthy cluster |
//!
//! Invariants:
//! - An event addressed to one run of a member never reaches a later run.
//! - Every random generator is forked by name from the seed of the plan.

mod api;
mod boot;
mod client;
mod cluster;
mod dispatch;
mod drill;
mod env;
pub(crate) mod event;
pub(crate) mod hosts;
mod inquiry;
mod monitors;
mod nemesis;
mod network;
mod operation;
mod operator;
mod probes;
mod proxies;
mod quota;
pub(crate) mod record;
pub(crate) mod tally;
pub(crate) mod task;
mod watcher;
pub(crate) mod work;
mod workload;

use std::{collections::BTreeMap, sync::Arc};

use fated_backup::Journal;
use fated_core::{
    backend::Contents,
    kernel::{CallId, Entropy, Request},
    raft::Entry,
};

use self::{
    cluster::SimCluster, drill::Drill, env::Environment, event::WorldEvent, hosts::Hosts,
    monitors::Monitors, nemesis::Nemesis, network::Network, operator::Operator, probes::Probes,
    workload::Workload,
};
use crate::{observe::trace::Trace, plan::Plan, search::Coverage};

/// End of the checked history, recorded if the run continues after it.
#[derive(Clone, Debug)]
pub(crate) struct HistoryEnd {
    /// Number of client operations.
    pub operations: usize,
    /// Number of recorded watch items.
    pub watched: usize,
    /// Committed log at that point. Later phases may lose its tail.
    pub log: Vec<(u64, Entry)>,
}

/// State of the whole simulation.
pub(crate) struct World {
    pub env: Environment,
    pub hosts: Hosts,
    network: Network,
    pub workload: Workload,
    pub operator: Operator,
    nemesis: Nemesis,
    probes: Probes,
    monitors: Monitors,
    drill: Drill,
    /// Journal of the backup in each slot, with the run of the member that fills it.
    pub journals: BTreeMap<usize, (u64, Journal)>,
    /// End of the checked client history, if the run continues after it.
    pub history_end: Option<HistoryEnd>,
}

impl World {
    /// Creates a world in which no member has started.
    pub fn new(plan: Arc<Plan>, trace: Trace) -> Self {
        let root = Entropy::from_seed(plan.seed).fork("run");
        let workload = Workload::new(&plan, &root);
        let mut env = Environment::new(plan.clone(), trace);
        env.counters
            .add("lmdb: run beside memory", u64::from(plan.disks.lmdb));
        let hosts = Hosts::new(&plan, &root, workload.clients.direct_credentials());
        Self {
            env,
            monitors: Monitors::new(&plan, hosts.len()),
            hosts,
            network: Network::new(plan.network.clone(), root.fork("network")),
            workload,
            operator: Operator::new(root.fork("operator")),
            nemesis: Nemesis::new(&plan),
            probes: Probes::default(),
            drill: Drill::default(),
            journals: BTreeMap::new(),
            history_end: None,
        }
    }

    /// Returns the cluster and the parts that act on it.
    fn split(&mut self) -> (SimCluster<'_>, &mut Nemesis, &mut Operator, &mut Probes) {
        let sim = SimCluster {
            env: &mut self.env,
            hosts: &mut self.hosts,
            network: &mut self.network,
            workload: &mut self.workload,
        };
        (sim, &mut self.nemesis, &mut self.operator, &mut self.probes)
    }

    fn cluster(&mut self) -> SimCluster<'_> {
        self.split().0
    }

    /// Schedules the first boot of the initial members.
    pub fn start_members(&mut self) {
        nemesis::arm_initial_members(&self.env, &mut self.hosts);
        for at in 0..self.env.plan.cluster.members {
            self.env
                .schedule_after(at as u64 * 1000, WorldEvent::Boot { at });
        }
    }

    /// Starts the workload and schedules the faults and membership changes of the plan.
    pub fn start_fault_phase(&mut self) {
        self.env.begin_fault_phase();
        self.workload.clients.start_clients(&mut self.env);
        self.workload.watchers.start_watchers(&mut self.env);
        api::ApiHost::schedule_episodes(&mut self.env);
        nemesis::schedule_faults(&mut self.env);
        operator::schedule_changes(&mut self.env);
    }

    /// Reverts all active faults and prevents new ones.
    pub fn end_fault_phase(&mut self) {
        let (mut sim, nemesis, _, probes) = self.split();
        probes.presence.end_losses(&mut sim);
        nemesis.end_faults(&mut sim);
    }

    /// Kills, isolates or slows down the members outside the core.
    pub fn restrict_to_core(&mut self, core: &[usize]) {
        let (mut sim, nemesis, ..) = self.split();
        nemesis.disable_members_outside_core(&mut sim, core);
    }

    /// Reverts all faults except damaged disks, and starts the members that are down.
    pub fn heal_and_restart(&mut self) {
        let (mut sim, nemesis, ..) = self.split();
        nemesis.heal(&mut sim);
        for at in 0..self.hosts.len() {
            self.env.schedule_after(0, WorldEvent::Boot { at });
        }
    }

    /// Cuts the power of all machines and restarts them.
    pub fn power_cycle(&mut self) {
        nemesis::power_cycle(&mut self.cluster());
    }

    /// Cuts the power of one machine.
    pub fn cut_power(&mut self, at: usize) {
        self.cluster().power_cut(at);
    }

    /// Kills the process of a member.
    pub fn kill_member(&mut self, at: usize) {
        self.cluster().kill(at);
    }

    /// Adds a client that uses this member until a write and a read have succeeded.
    pub fn start_probe(&mut self, at: usize) {
        self.workload.clients.probe(&mut self.env, at);
    }

    /// Sends a call that is not part of the history.
    pub fn send_call(&mut self, at: usize, request: Request) -> CallId {
        self.hosts.call(&mut self.env, at, request)
    }

    /// Restores a majority of the members from a backup, beginning with slot `nth`, and starts
    /// them. Returns the slots of the restored members and of the old members that are still
    /// running.
    pub fn restore_majority(&mut self, nth: usize, backup: &Contents) -> (Vec<usize>, Vec<usize>) {
        let count = self.hosts.len();
        let mut slots = (0..count).map(|step| (nth + step) % count);
        let restored: Vec<usize> = slots.by_ref().take(count / 2 + 1).collect();
        for at in &restored {
            self.cut_power(*at);
        }
        for at in &restored {
            self.hosts.restore(&mut self.env, *at, backup);
        }
        let old = slots.filter(|at| self.hosts[*at].up);
        (restored, old.collect())
    }

    /// Ends the checked history, and changes `bits` of the hashes and digests that `victim`
    /// receives, or with `is_total` all hashes. Returns the run of the victim.
    pub fn diverge(&mut self, victim: usize, is_total: bool, bits: (u64, u64)) -> u64 {
        self.end_history();
        self.network.divergence = Some(((!is_total).then_some(victim), bits));
        self.hosts[victim].expects_halt = !is_total;
        self.hosts.observer_mut(victim).expects_corruption = is_total;
        self.hosts[victim].boot
    }

    /// Returns the situations that members have reached, and those in which a fault hit them.
    pub fn take_coverage(&mut self) -> Coverage {
        std::mem::take(&mut self.nemesis.triggers.coverage)
    }

    /// Ends the checked client history, and stops the watchers.
    pub fn end_history(&mut self) {
        self.history_end = Some(self.current_history_end());
        self.workload.watchers.stop();
    }

    /// Returns the current end of the client history and the committed log.
    pub fn current_history_end(&self) -> HistoryEnd {
        HistoryEnd {
            operations: self.workload.clients.history().len(),
            watched: self.workload.watchers.history().len(),
            log: self.hosts.observer().log.values().cloned().collect(),
        }
    }
}
