//! Replaces the smallest quorum of a changed cluster by one damaged member and the stale ones.

use fated_core::raft::quorum::{self, VoteResult};

use super::{Undo, block_start, inject_disk_fault, revert};
use crate::{
    plan::{
        draw,
        faults::{DataDirPart, Fault, FaultKind},
    },
    world::{
        crash, env::Environment, hosts::Hosts, network::Network, operator::Operator,
        workload::Workload,
    },
};

/// Kills the members that a quorum of the newest member list does not need. Added members count as
/// running before their start.
pub(super) fn tighten(
    env: &mut Environment,
    hosts: &mut Hosts,
    (network, workload): (&mut Network, &mut Workload),
) -> Undo {
    let conf = hosts.membership().conf_state();
    let mut kept = Vec::from_iter((0..hosts.len()).filter(|at| hosts.is_active(*at)));
    let mut killed = Vec::new();
    // A new voter mostly has a higher slot, so it stays.
    for at in 0..hosts.len() {
        let stays = |id| Some(kept.iter().any(|it| *it != at && hosts[*it].id == id));
        if hosts[at].up && !hosts[at].is_leader && quorum::vote(&conf, stays) == VoteResult::Won {
            kept.retain(|it| *it != at);
            crash::kill(env, hosts, network, workload, at);
            killed.push(at);
        }
    }
    block_start(hosts, killed)
}

/// Kills all running members. One of the voters, mostly the leader, restarts with damage.
pub(super) fn damage_quorum(
    env: &mut Environment,
    hosts: &mut Hosts,
    (network, workload, operator): (&mut Network, &mut Workload, &Operator),
    fault: &Fault,
) -> Undo {
    let mut running = Vec::from_iter((0..hosts.len()).filter(|at| hosts[*at].up));
    // The remainder by four selects the damage, and the quotient the member.
    let choice = draw::index(240, &mut hosts[0].entropy);
    let leader = hosts.leader().filter(|_| choice < 160);
    let voter = hosts.nth(choice / 4, |at| hosts[*at].up && hosts.is_voter(*at));
    if let Some(member) = leader.or(voter) {
        let kind = match [DataDirPart::Log, DataDirPart::All].get(choice % 4) {
            Some(&part) => FaultKind::LostDisk { member, part },
            None => FaultKind::BlankedWrite { member },
        };
        let damage = Fault { kind, ..*fault };
        if let Some(undo) = inject_disk_fault(env, hosts, network, workload, operator, &damage) {
            env.counters.hit(match hosts.voter_count() {
                ..=3 => "repair: quorum swapped among up to three voters",
                _ => "repair: quorum swapped among more voters",
            });
            running.retain(|at| *at != member);
            revert(env, hosts, network, undo);
        }
    }
    (running.iter()).for_each(|at| crash::kill(env, hosts, network, workload, *at));
    block_start(hosts, running)
}
