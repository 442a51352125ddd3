//! Injects faults of disks: delays, errors, lack of space, corruption and loss.

use fated_core::{
    backend::ReadSnapshot,
    kernel::{EntryId, Event, LogIndex, Signal},
    wal::{SECTOR_BYTES, segment_name},
};

use super::{Undo, block_start, kill_temporarily, resolve_target};
use crate::{
    device::disk::Disk,
    plan::faults::{DataDirPart, DiskFault, Fault, FaultKind},
    world::{
        boot::remains,
        cluster::SimCluster,
        env::Environment,
        hosts::{
            Hosts,
            io_queues::IO_QUEUES,
            member::{SimMember, SlotState},
        },
        operator::Operator,
    },
};

/// Size of the trailer that ends a log write.
const TRAILER_BYTES: u64 = 8;

pub(super) fn inject_disk_fault(
    sim: &mut SimCluster<'_>,
    operator: &Operator,
    fault: &Fault,
) -> Option<Undo> {
    let kind = &fault.kind;
    match kind {
        FaultKind::SlowDisk { target, times } => {
            let at = resolve_target(sim.hosts, *target)?;
            sim.hosts[at].disk_slowdown = *times;
            Some(Undo::RestoreDiskSpeed(at))
        }
        FaultKind::StalledDisk { target } => {
            let at = resolve_target(sim.hosts, *target)?;
            let until = sim.env.now() + fault.for_ms * 1_000_000;
            for queue in IO_QUEUES {
                let state = sim.hosts[at].io_queues.entry(queue).or_default();
                state.stalled_until = until;
            }
            None
        }
        FaultKind::DiskError { target, on } => {
            let at = resolve_target(sim.hosts, *target)?;
            sim.hosts[at].next_disk_fault = Some(*on);
            (*on == DiskFault::Read).then(|| kill_temporarily(sim, at))
        }
        FaultKind::FullDisk { target } => {
            let at = resolve_target(sim.hosts, *target)?;
            let disk = &mut sim.hosts[at].disk;
            disk.capacity = Some(disk.used_bytes());
            Some(Undo::RestoreCapacity(at))
        }
        FaultKind::Miswrite { member }
        | FaultKind::Misread { member }
        | FaultKind::LostDisk { member, .. }
        | FaultKind::Rot { member }
        | FaultKind::DamagedStore { member }
        | FaultKind::DamagedRecords { member, .. }
        | FaultKind::BlankedWrite { member }
            if !operator.may_damage_disk(sim.env, sim.hosts, *member) =>
        {
            None
        }
        FaultKind::CopiedDisk { .. } | FaultKind::RolledBackDisk { .. }
            if !sim.env.plan.membership.has_fixed_members() =>
        {
            None
        }
        FaultKind::Miswrite { member } => {
            sim.hosts[*member].misdirect_next_write = true;
            None
        }
        FaultKind::Misread { member } => {
            sim.hosts[*member].misdirect_next_read = true;
            Some(kill_temporarily(sim, *member))
        }
        FaultKind::LostDisk { member, part } => Some(lose_disk(sim, *member, *part)),
        FaultKind::Rot { member } => {
            let at = *member;
            sim.kill(at);
            let member = &mut sim.hosts[at];
            if let Some((name, offset)) = member.disk.rot(&mut member.entropy) {
                member.disk_damaged = true;
                sim.env.counters.hit("fault: a bit of the log flipped");
                sim.env
                    .note(&format!("a bit flips in {name} at {offset} of member {at}"));
            }
            Some(block_start(sim.hosts, vec![at]))
        }
        FaultKind::DamagedStore { member } => {
            report_damage(sim.env, sim.hosts, *member);
            None
        }
        FaultKind::DamagedRecords { member, one_in } => {
            sim.hosts[*member].finds_damage = true;
            sim.hosts[*member].store.damage().replace(*one_in);
            Some(Undo::Scrub(*member))
        }
        FaultKind::CopiedDisk { member } | FaultKind::RolledBackDisk { member } => {
            let undo = kill_temporarily(sim, *member);
            match kind {
                FaultKind::CopiedDisk { .. } => copy_disk(&mut sim.hosts[*member]),
                _ => drop(roll_back_disk(sim.env, sim.hosts, *member)),
            }
            Some(undo)
        }
        FaultKind::BlankedWrite { member } => {
            let undo = kill_temporarily(sim, *member);
            // A single voter does not notice the loss of the write that promotes the second one.
            let kept =
                (sim.hosts.voter_count() < 3).then_some(sim.hosts.observer().roster.end_at_change);
            let blanked = blank_last_write(&mut sim.hosts[*member], kept).is_some();
            sim.hosts[*member].disk_damaged |= blanked;
            sim.env
                .counters
                .add("fault: acknowledged write blanked", u64::from(blanked));
            Some(undo)
        }
        _ => unreachable!("not a disk fault: {kind:?}"),
    }
}

/// Halts a running member as a scrub does.
pub(super) fn report_damage(env: &mut Environment, hosts: &mut Hosts, at: usize) {
    if hosts[at].up {
        hosts[at].finds_damage = true;
        hosts.deliver(env, at, Event::Signal(Signal::Damage));
    }
}

/// Copies the data directory of a stopped member, unless it has lost data.
fn copy_disk(member: &mut SimMember) {
    let is_whole = !member.disk_damaged && !member.awaits_refill;
    member.copy = is_whole.then(|| (member.disk.clone(), member.store.copy()));
}

/// Replaces the data directory of a stopped member by its copy.
fn roll_back_disk(env: &mut Environment, hosts: &mut Hosts, at: usize) -> Option<()> {
    let (mut disk, store) = hosts[at].copy.take()?;
    let (id, end) = (hosts[at].id, remains(&mut disk).last?.index.get());
    let others = (0..env.plan.cluster.members).filter(|other| *other != at);
    let seen = others.map(|other| hosts[other].peer_progress.get(&id).copied());
    let seen = seen.min()?.filter(|seen| *seen > end)?;
    let member = &mut hosts[at];
    disk.capacity = member.disk.capacity;
    (member.disk, member.store, member.log_writes) = (disk, store, Default::default());
    (member.disk_damaged, member.must_reject_log) = (true, false);
    member.rolled_back_from = Some(seen);
    env.counters.hit("fault: data directory rolled back");
    env.note(&format!("member {at} is rolled back to index {end}"));
    Some(())
}

/// Blanks the end of the last log write, unless that write holds the entry at `kept`. The header
/// stays, because the loss of a whole write leaves no trace.
fn blank_last_write(member: &mut SimMember, kept: Option<LogIndex>) -> Option<()> {
    let (segment, start) = member.log_writes[0];
    let (name, mut disk) = (segment_name(segment), member.disk.clone());
    let end = disk.read(&name).ok()?.iter().rposition(|byte| *byte != 0)? as u64;
    let from = Some(end - end % SECTOR_BYTES).filter(|sector| *sector > start);
    let from = from.unwrap_or(end - end % TRAILER_BYTES);
    let zeros = vec![0; usize::try_from(end + 1 - from).ok()?];
    disk.write(&name, from, &zeros).and(disk.sync(&name)).ok()?;
    let (before, after) = (remains(&mut member.disk), remains(&mut disk));
    let keeps_entry = after.last.map(|last| last.index) >= kept;
    (keeps_entry && before.last.is_some()).then(|| member.disk = disk)
}

/// Deletes a part of a data directory, or all of it. A member that finds only the other part
/// refuses to start. Without repairs, a member with an empty directory stays down until the
/// operator replaces it.
fn lose_disk(sim: &mut SimCluster<'_>, at: usize, part: DataDirPart) -> Undo {
    let undo = kill_temporarily(sim, at);
    if sim.env.plan.cluster.members == 1 && sim.hosts[at].slot_state == SlotState::Initial {
        // Its first flags would found a new cluster, so the operator has changed them.
        sim.hosts[at].slot_state = SlotState::Joined(sim.hosts.initial_members());
    }
    let member = &mut sim.hosts[at];
    member.disk_damaged = true;
    let applied = member.store.contents().consistent();
    let applied = applied.expect("a snapshot does not fail") != EntryId::ZERO;
    let logged = !member.disk.names().is_empty();
    if part != DataDirPart::Store {
        member.disk = Disk::default();
    }
    if part != DataDirPart::Log {
        member.store = member.store.after_loss();
    }
    let left = match part {
        DataDirPart::Log => applied,
        DataDirPart::Store => logged,
        DataDirPart::All => false,
    };
    if sim.env.plan.circumstances.repairs {
        member.has_identity_file &= part != DataDirPart::All;
        member.peer_progress.retain(|_, _| part != DataDirPart::All);
        member.discarded.take_if(|_| part == DataDirPart::All);
        member.must_reject_log &= part == DataDirPart::Store;
        if part != DataDirPart::Store {
            member.log_writes = Default::default();
        }
    } else {
        member.must_reject_log = left;
        member.partial_data_loss = left;
        member.retired |= !left;
    }
    sim.env.counters.hit(match part {
        _ if !left => "fault: whole data directory lost",
        DataDirPart::Log => "fault: log lost",
        DataDirPart::Store | DataDirPart::All => "fault: store lost",
    });
    sim.env
        .note(&format!("member {at} loses {part:?} of its disk"));
    undo
}
