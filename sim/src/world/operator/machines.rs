//! Reserves, starts, moves and stops machines as the member list changes.

use fated_core::{kernel::MemberId, membership::Member as ClusterMember};

use super::{Operator, validation};
use crate::world::{
    cluster::SimCluster,
    env::Environment,
    event::WorldEvent,
    hosts::{
        Hosts,
        member::{SlotState, peer_url},
    },
};

impl Operator {
    /// Reserves a machine with an empty disk for a new member: an unused one, or that of a removed
    /// member.
    pub(super) fn take_slot(&mut self, sim: &mut SimCluster<'_>) -> Option<usize> {
        let members = 0..sim.hosts.len();
        let cluster = sim.hosts.membership();
        let gone = |at: &usize| {
            cluster.is_removed(sim.hosts[*at].id) && sim.hosts.is_removal_acknowledged(*at)
        };
        let free = |at: &usize| sim.hosts[*at].slot_state == SlotState::Free;
        let at = members
            .clone()
            .find(free)
            .or_else(|| members.clone().find(gone))?;
        sim.kill(at);
        let entropy = &mut self.entropy;
        let serial = match sim.hosts[at].boot {
            0 => 0,
            // Sometimes reuse the address of the previous member.
            _ if entropy.one_in(3) => 0,
            _ => {
                self.url_serial += 1;
                self.url_serial
            }
        };
        let url = peer_url(at, serial);
        let member = &mut sim.hosts[at];
        member.wipe();
        member.slot_state = SlotState::Reserved;
        member.id = MemberId::ZERO;
        member.url = url;
        Some(at)
    }

    /// Starts, moves and stops machines after a change of the member list. Returns true if it has
    /// another number of voters.
    pub fn update_machines(&mut self, sim: &mut SimCluster<'_>) -> bool {
        let version = sim.hosts.observer().roster.version();
        if std::mem::replace(&mut self.version, version) == version {
            return false;
        }
        self.check_member_list(sim.env, sim.hosts);
        validation::check_promotions(sim.env, sim.hosts);
        let cluster = sim.hosts.membership();
        let all: Vec<ClusterMember> = cluster.members().cloned().collect();
        for listed in &all {
            let of_id = |at: &usize| sim.hosts[*at].id == listed.id;
            match (0..sim.hosts.len()).find(of_id) {
                Some(at) if sim.hosts[at].url == listed.peer_urls[0] => {}
                Some(at) => {
                    // The member restarts at its new address.
                    sim.kill(at);
                    sim.hosts[at].url.clone_from(&listed.peer_urls[0]);
                    let pause = self.entropy.below(300_000_000);
                    sim.env.schedule_after(pause, WorldEvent::Boot { at });
                }
                None => self.install(sim.env, sim.hosts, listed),
            }
        }
        for at in 0..sim.hosts.len() {
            if sim.hosts[at].self_promotes && sim.hosts.is_voter(at) {
                sim.hosts[at].self_promotes = false;
                sim.env
                    .counters
                    .hit("members: joined with one flag and came to vote");
            }
            if sim.hosts.is_removed(at) && sim.hosts[at].up && self.entropy.one_in(3) {
                // Sometimes switch off the machine soon after its member is removed.
                let pause = self.entropy.below(500_000_000);
                let boot = sim.hosts[at].boot;
                sim.env
                    .schedule_after(pause, WorldEvent::SwitchOff { at, boot });
            }
        }
        std::mem::replace(&mut self.voter_count, sim.hosts.voter_count()) != sim.hosts.voter_count()
    }

    /// Starts an added member on its machine.
    fn install(&mut self, env: &mut Environment, hosts: &mut Hosts, listed: &ClusterMember) {
        let awaited = |at: &usize| {
            let member = &hosts[*at];
            member.slot_state == SlotState::Reserved && member.url == listed.peer_urls[0]
        };
        let Some(at) = (0..hosts.len()).find(awaited) else {
            return;
        };
        let slot_state = SlotState::Joined(hosts.initial_members());
        let member = &mut hosts[at];
        member.id = listed.id;
        member.slot_state = slot_state;
        let pause = self.entropy.below(1_000_000_000);
        env.schedule_after(pause, WorldEvent::Boot { at });
    }
}

pub(super) fn lose_machine(sim: &mut SimCluster<'_>, at: usize) {
    sim.env.counters.hit("members: machine lost for good");
    sim.env.note(&format!("member {at} loses its disk"));
    sim.kill(at);
    let member = &mut sim.hosts[at];
    member.wipe();
    member.slot_state = SlotState::Lost;
}

/// Switches off the machine of a removed member once a quorum has acknowledged the removal.
pub fn on_switch_off(sim: &mut SimCluster<'_>, at: usize, boot: u64) {
    if sim.hosts[at].boot != boot {
        return;
    }
    if sim.hosts.is_removal_acknowledged(at) {
        sim.kill(at);
    } else {
        sim.env
            .schedule_after(100_000_000, WorldEvent::SwitchOff { at, boot });
    }
}
