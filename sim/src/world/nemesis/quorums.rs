//! Replaces the smallest quorum of a changed cluster by one damaged member and the stale ones.

use fated_core::raft::quorum::{self, VoteResult};

use super::{Undo, block_start, inject_disk_fault, revert};
use crate::{
    plan::{
        draw,
        faults::{DataDirPart, Fault, FaultKind},
    },
    world::{cluster::SimCluster, operator::Operator},
};

/// Kills the members that a quorum of the newest member list does not need. Added members count as
/// running before their start.
pub(super) fn tighten(sim: &mut SimCluster<'_>) -> Undo {
    let conf = sim.hosts.membership().conf_state();
    let mut kept = Vec::from_iter((0..sim.hosts.len()).filter(|at| sim.hosts.is_active(*at)));
    let mut killed = Vec::new();
    // A new voter mostly has a higher slot, so it stays.
    for at in 0..sim.hosts.len() {
        let stays = |id| Some(kept.iter().any(|it| *it != at && sim.hosts[*it].id == id));
        if sim.hosts[at].up
            && !sim.hosts[at].is_leader
            && quorum::vote(&conf, stays) == VoteResult::Won
        {
            kept.retain(|it| *it != at);
            sim.kill(at);
            killed.push(at);
        }
    }
    block_start(sim.hosts, killed)
}

/// Kills all running members. One of the voters, mostly the leader, restarts with damage.
pub(super) fn damage_quorum(sim: &mut SimCluster<'_>, operator: &Operator, fault: &Fault) -> Undo {
    use DataDirPart::{All, Log};
    let mut running = Vec::from_iter((0..sim.hosts.len()).filter(|at| sim.hosts[*at].up));
    // The remainder by four selects the damage, and the quotient the member.
    let choice = draw::index(240, &mut sim.hosts[0].entropy);
    let leader = sim.hosts.leader().filter(|_| choice < 160);
    let voter = sim.hosts.nth(choice / 4, |at| {
        sim.hosts[*at].up && sim.hosts.is_voter(*at)
    });
    if let Some(member) = leader.or(voter) {
        // A member with an empty directory cannot see that only removed members respond.
        let has_removed = (sim.hosts.iter()).any(|it| it.has_been_removed && it.start_blocks > 0);
        let most = if has_removed { Log } else { All };
        let kind = match [Log, most].get(choice % 4) {
            Some(&part) => FaultKind::LostDisk { member, part },
            None => FaultKind::BlankedWrite { member },
        };
        let damage = Fault { kind, ..*fault };
        if let Some(undo) = inject_disk_fault(sim, operator, &damage) {
            sim.env.counters.hit(match sim.hosts.voter_count() {
                ..=3 => "repair: quorum swapped among up to three voters",
                _ => "repair: quorum swapped among more voters",
            });
            running.retain(|at| *at != member);
            revert(sim, undo);
        }
    }
    (running.iter()).for_each(|at| sim.kill(*at));
    block_start(sim.hosts, running)
}
