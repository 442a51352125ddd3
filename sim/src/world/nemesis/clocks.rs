//! Injects jumps and rate changes of clocks.

use super::{Undo, resolve_target};
use crate::{plan::faults::FaultKind, world::cluster::SimCluster};

pub(super) fn inject_clock_fault(sim: &mut SimCluster<'_>, kind: &FaultKind) -> Option<Undo> {
    let (env, hosts) = (&mut *sim.env, &mut *sim.hosts);
    match kind {
        FaultKind::ClockJump { target, ms } => {
            let at = resolve_target(hosts, *target)?;
            env.counters
                .add("fault: clock jump", u64::from(hosts[at].up));
            let now = env.now();
            hosts[at].clock.jump(now, ms * 1_000_000);
            if let Ok(forward) = u64::try_from(*ms) {
                let shared = &mut sim.workload.clients.shared;
                shared.clock_jumps.push((now, forward * 1_000_000));
            }
            hosts.schedule_turn(env, at);
            None
        }
        FaultKind::WallJump { member, ms } => {
            if hosts[*member].up {
                env.counters.hit("fault: civil time to and fro");
            }
            hosts[*member].clock.jump_wall(ms * 1_000_000);
            None
        }
        FaultKind::ClockRate { target, ppm } => {
            let at = resolve_target(hosts, *target)?;
            env.counters
                .add("fault: clock rate", u64::from(hosts[at].up));
            let now = env.now();
            hosts[at].clock.set_rate(now, *ppm);
            hosts.schedule_turn(env, at);
            None
        }
        _ => unreachable!("not a clock fault: {kind:?}"),
    }
}
