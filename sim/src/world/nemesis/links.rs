//! Injects partitions, resets, firewalls and slow links.

use super::{Undo, resolve_target};
use crate::{
    plan::faults::{FaultKind, FirewallScope, PartitionShape},
    world::{
        cluster::SimCluster,
        network::{Network, Partition, SILENCE_COUNTER},
    },
};

pub(super) fn inject_network_fault(sim: &mut SimCluster<'_>, kind: &FaultKind) -> Option<Undo> {
    let (env, hosts, network) = (&mut *sim.env, &*sim.hosts, &mut *sim.network);
    match kind {
        FaultKind::Block { shape, pairs, hold } => {
            let kind = shape_counter(*shape);
            if *shape == PartitionShape::Silence {
                for (from, to) in pairs {
                    network.silence_links(env, *from, *to);
                }
            }
            Some(block_all(
                network,
                pairs.clone(),
                Partition { kind, hold: *hold },
            ))
        }
        FaultKind::Isolate {
            target,
            inbound,
            outbound,
            hold,
        } => {
            let at = resolve_target(hosts, *target)?;
            let others = (0..hosts.len()).filter(|other| *other != at);
            let mut pairs = Vec::new();
            for other in others {
                pairs.extend(inbound.then_some((other, at)));
                pairs.extend(outbound.then_some((at, other)));
            }
            let kind = "blocked: one member isolated";
            Some(block_all(network, pairs, Partition { kind, hold: *hold }))
        }
        FaultKind::Reset { target } => {
            let at = resolve_target(hosts, *target)?;
            network.reset_links(env, at);
            None
        }
        FaultKind::Firewall { target, scope } => {
            let at = resolve_target(hosts, *target)?;
            let others = (0..hosts.len()).filter(|other| *other != at);
            let pairs = others.flat_map(|other| [(other, at), (at, other)]);
            let pairs = pairs.filter(|&(from, to)| match scope {
                FirewallScope::Inbound => to == at,
                FirewallScope::Outbound => from == at,
                FirewallScope::OnePeer => [from, to].contains(&((at + 1) % hosts.len())),
                FirewallScope::All => true,
            });
            let pairs: Vec<_> = pairs.collect();
            network.add_firewall(env, &pairs);
            Some(Undo::RemoveFirewall(pairs))
        }
        FaultKind::ResetSnapshot { target } => {
            let at = resolve_target(hosts, *target)?;
            network.break_next_snapshot(at);
            None
        }
        FaultKind::SlowLinks {
            target,
            bytes_per_ms,
        } => {
            let at = resolve_target(hosts, *target)?;
            network.throttle(at, *bytes_per_ms);
            Some(Undo::Unthrottle(at))
        }
        _ => unreachable!("not a network fault: {kind:?}"),
    }
}

fn block_all(network: &mut Network, pairs: Vec<(usize, usize)>, partition: Partition) -> Undo {
    for (from, to) in &pairs {
        network.block(*from, *to, partition);
    }
    Undo::Unblock(pairs, partition)
}

fn shape_counter(shape: PartitionShape) -> &'static str {
    match shape {
        PartitionShape::OneWay => "blocked: one direction",
        PartitionShape::Pair => "blocked: one pair",
        PartitionShape::Split => "blocked: split",
        PartitionShape::Ring => "blocked: ring",
        PartitionShape::Bridge => "blocked: bridge",
        PartitionShape::Swizzle => "blocked: swizzle",
        PartitionShape::Silence => SILENCE_COUNTER,
    }
}
