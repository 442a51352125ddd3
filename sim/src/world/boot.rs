//! Starts members and handles their unexpected halts. A member boots from its disk contents with
//! the code of the production server. Crashes may occur between the steps, and reads may fail or
//! return the wrong sector.
//!
//! Invariants:
//! - A member does not start if its log is damaged within the durable part.
//! - A member halts only because of an injected fault of its own disk, on request, or because it
//!   was removed.

use fated_core::{
    backend::ReadSnapshot,
    host::executor::Executor,
    kernel::{DiskError, Entropy, Fault, SegmentId},
    node::{Node, boot::recover},
    wal::{
        LogFault, LogFiles, Recovery, Remains, SECTOR_BYTES, last_readable_entry,
        parse_segment_name, remove_unfinished, segment_name,
    },
};

use crate::{
    counters::Counters,
    device::{disk::Disk, store::Store},
    observe::{Violation, guarantees::HALTS_ONLY_FOR_ITS_DISK},
    plan::faults::CrashPoint,
    world::{World, env::Disturbance, event::WorldEvent},
};

/// Reason why a boot was aborted.
#[derive(Debug)]
enum BootAbort {
    /// The member reported a fault.
    Fault(Fault),
    /// The member crashed during the boot.
    Crashed,
}

impl From<Fault> for BootAbort {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<DiskError> for BootAbort {
    fn from(error: DiskError) -> Self {
        Self::Fault(error.into())
    }
}

impl From<LogFault> for BootAbort {
    fn from(fault: LogFault) -> Self {
        Self::Fault(fault.into())
    }
}

/// Log directory of a starting member.
struct BootFiles<'a> {
    world: &'a mut World,
    at: usize,
    /// Copy from which a trial start reads instead. No fault hits it.
    copy: Option<Disk>,
}

impl BootFiles<'_> {
    fn disk(&mut self) -> &mut Disk {
        (self.copy.as_mut()).unwrap_or(&mut self.world.hosts[self.at].disk)
    }

    fn crash_point(&mut self, point: CrashPoint) -> Result<(), BootAbort> {
        match self.copy {
            Some(_) => Ok(()),
            None => self.world.boot_point(self.at, point),
        }
    }

    /// Reads a segment. A wrong sector must have no effect if other reads can reveal it.
    fn read_segment(&mut self, id: SegmentId, is_only_read: bool) -> Result<Vec<u8>, BootAbort> {
        let (hosts, env) = (&mut self.world.hosts, &mut self.world.env);
        Ok(match &mut self.copy {
            Some(copy) => copy.read(&segment_name(id))?,
            None => hosts.read_segment(env, self.at, id, is_only_read)?,
        })
    }
}

impl LogFiles for BootFiles<'_> {
    type Stop = BootAbort;

    fn names(&mut self) -> Result<Vec<String>, BootAbort> {
        Ok(self.disk().names())
    }

    fn remove(&mut self, name: &str) -> Result<(), BootAbort> {
        Ok(self.disk().unlink(name)?)
    }

    fn sync_names(&mut self) -> Result<(), BootAbort> {
        self.crash_point(CrashPoint::BootBegun)?;
        self.disk().sync_names();
        Ok(())
    }

    fn is_begun(&mut self, segment: SegmentId) -> Result<bool, BootAbort> {
        let content = self.disk().read(&segment_name(segment))?;
        let mut start = content.iter().take(SECTOR_BYTES as usize);
        Ok(start.any(|byte| *byte != 0))
    }

    /// Reads a segment whose content must be durable. A production server syncs it first, because
    /// it may have run without fsync. The simulation has no such runs, so the order of the journal
    /// guarantees durability.
    fn read_durable(&mut self, segment: SegmentId) -> Result<Vec<u8>, BootAbort> {
        self.read_segment(segment, true)
    }

    fn read(&mut self, segment: SegmentId) -> Result<Vec<u8>, BootAbort> {
        self.read_segment(segment, false)
    }

    fn write(&mut self, segment: SegmentId, content: &[u8]) -> Result<(), BootAbort> {
        self.disk().write(&segment_name(segment), 0, content)?;
        self.crash_point(CrashPoint::BootLogWritten)
    }

    fn sync(&mut self, segment: SegmentId) -> Result<(), BootAbort> {
        self.disk().sync(&segment_name(segment))?;
        let member = &mut self.world.hosts[self.at];
        member.must_reject_log |= std::mem::take(&mut member.io_misdirected);
        self.crash_point(CrashPoint::BootLogSynced)
    }
}

/// Returns the part of a log that a repair keeps.
pub fn remains(disk: &mut Disk) -> Remains {
    let mut recovery = Recovery::new();
    let is_readable = disk.names().iter().all(|name| {
        let segment = parse_segment_name(name).zip(disk.read(name).ok());
        segment.is_none_or(|(segment, bytes)| recovery.feed(segment, &bytes).is_ok())
    });
    match is_readable {
        true => recovery.remains(),
        false => Remains::default(),
    }
}

impl World {
    /// Boots a member. Returns `None` if it crashed during the boot.
    pub fn boot_node(&mut self, at: usize) -> Result<Option<Node<Store>>, Fault> {
        match self.try_boot(at) {
            Ok(node) => Ok(Some(node)),
            Err(BootAbort::Fault(fault)) => Err(fault),
            Err(BootAbort::Crashed) => Ok(None),
        }
    }

    fn try_boot(&mut self, at: usize) -> Result<Node<Store>, BootAbort> {
        let id = self.hosts[at].id;
        self.hosts.observer_mut(at).on_boot(id);
        self.env.disturb(Disturbance::Member(at));
        let config = self.hosts.configure(&mut self.env, at);
        let is_founder = self.hosts[at].boot == 1 && at < self.env.plan.cluster.members;
        let old_members = &mut self.hosts.observer_mut(at).resends.old_members;
        if config.resends_writes {
            old_members.remove(&id);
        } else {
            old_members.extend(is_founder.then_some(id));
            self.env
                .counters
                .hit("resend: member started without support");
        }
        let member = &mut self.hosts[at];
        member.store = member.store.after_crash();
        let backend = member.store.clone();
        let remains = std::mem::take(&mut member.remains);
        let mut files = BootFiles {
            world: self,
            at,
            copy: None,
        };
        remove_unfinished(&mut files)?;
        let log = recover(&mut files, &backend)?;
        self.boot_point(at, CrashPoint::BootSnapshotSettled)?;
        if log.as_ref().is_some_and(|log| log.torn.is_some()) {
            self.env.counters.hit("boot: torn tail cut");
        }
        self.boot_point(at, CrashPoint::BootLogRead)?;
        let member = &mut self.hosts[at];
        member.executor = Some(Executor::new(member.store.clone()));
        let seed = member.entropy.next_u64();
        let founded = log.is_none();
        let mut node = Node::boot(&config, log, backend, Entropy::from_seed(seed))?;
        node = node.with_peer_progress(member.peer_progress.clone().into_iter());
        if founded && member.has_identity_file {
            node = node.with_remains(remains);
        }
        node = node.with_discarded_entry(|| member.discarded.unwrap_or_default());
        if founded {
            self.boot_point(at, CrashPoint::BootFounded)?;
        }
        if self.hosts[at].must_reject_log {
            let message = format!("{:x?} started from a damaged log", self.hosts[at].id);
            let guarantee = "a damaged log is never accepted";
            self.env.fail_guarantee(guarantee, message);
        }
        let member = &mut self.hosts[at];
        if self.env.plan.circumstances.repairs && std::mem::take(&mut member.disk_damaged) {
            let is_repeated = std::mem::replace(&mut member.awaits_refill, true);
            let name = "repair: damaged again before its end";
            self.env.counters.add(name, u64::from(is_repeated));
        }
        if self.hosts[at].awaits_refill {
            let is_rolled_back = self.hosts[at].rolled_back_from.is_some();
            (self.hosts.observer_mut(at)).on_data_loss(node.raft(), is_rolled_back);
        }
        if let Err(violation) = self.hosts.observer_mut(at).on_booted(&node) {
            self.env.fail(violation);
        }
        self.env.counters.hit("boot: member started");
        if let Some(api) = &mut self.workload.api {
            api.on_boot(&mut self.env, &self.hosts, at);
        }
        Ok(node)
    }

    /// Sometimes starts a member from a copy of its disks as a loss of power would leave them now.
    /// The run continues as without it.
    pub(super) fn try_start_from_copy(&mut self, at: usize) {
        let (one_in, member) = (
            self.env.plan.circumstances.trial_starts_one_in,
            &self.hosts[at],
        );
        let entropy = &mut Entropy::from_seed(self.env.plan.seed ^ self.env.now());
        let is_damaged = member.disk_damaged || member.awaits_refill || member.io_misdirected;
        if one_in == 0 || !entropy.one_in(one_in) || is_damaged || self.history_end.is_some() {
            return;
        }
        let (mut disk, backend, config) = (
            member.disk.clone(),
            member.store.copy(),
            member.config.clone(),
        );
        disk.power_cut(entropy, &mut Counters::default());
        let mut files = BootFiles {
            world: self,
            at,
            copy: Some(disk),
        };
        let node = remove_unfinished(&mut files)
            .and_then(|()| recover(&mut files, &backend))
            .and_then(|log| Ok(Node::boot(&config, log, backend, entropy.fork("node"))?));
        self.env.counters.hit("boot: trial start from a copy");
        let verdict = match node {
            Ok(node) => self.hosts.observer().check_booted(&node),
            Err(BootAbort::Fault(Fault::Removed)) => Ok(()),
            Err(error) => {
                let message = format!("m{at} could not start after a loss of power: {error:?}");
                Err(Violation::new(HALTS_ONLY_FOR_ITS_DISK, message))
            }
        };
        verdict.unwrap_or_else(|violation| self.env.fail(violation));
    }

    fn boot_point(&mut self, at: usize, point: CrashPoint) -> Result<(), BootAbort> {
        match self.survives(at, &[point]) {
            true => Ok(()),
            false => Err(BootAbort::Crashed),
        }
    }

    /// Discards the data of a stopped member as the repair of a server does.
    fn discard_data(&mut self, at: usize, fault: &Fault) {
        let member = &mut self.hosts[at];
        let mut remains = remains(&mut member.disk);
        remains.last.take_if(|_| matches!(fault, Fault::Log(_)));
        self.env.counters.hit(match remains.last {
            Some(_) => "repair: begun with the end of the log",
            None => "repair: begun without the log",
        });
        let mut disk = std::mem::take(&mut member.disk);
        let logged = disk.names().into_iter().filter_map(|name| {
            last_readable_entry(parse_segment_name(&name)?, &disk.read(&name).ok()?)
        });
        let applied = member.store.contents().consistent().ok();
        member.discarded = logged.chain(applied).chain(member.discarded).max();
        member.store = member.store.after_loss();
        member.log_writes = Default::default();
        (member.remains, member.has_identity_file) = (remains, true);
        (member.disk_damaged, member.must_reject_log) = (true, false);
    }

    /// Handles a member that failed to start or halted, and checks that an injected fault explains
    /// it.
    pub fn on_halt(&mut self, at: usize, fault: &Fault) {
        self.hosts
            .trace_line(&mut self.env, at, &format!("halts: {fault}"));
        self.nemesis.triggers.on_halt();
        self.drill.check_halt(&mut self.env, &self.hosts, at);
        let member = &self.hosts[at];
        let expected = match fault {
            Fault::Disk(_) => member.expects_halt || member.finds_damage,
            Fault::Log(_) | Fault::State(_) => member.disk_damaged,
            Fault::Stopped => member.terminating,
            Fault::Removed => self.hosts.observer().roster.has_left(member.id),
        };
        if !expected {
            let message = format!("{:x?} halts: {fault}", member.id);
            let guarantee = match message.contains("differs from the majority") {
                true => "no false alarm about corruption",
                false => HALTS_ONLY_FOR_ITS_DISK,
            };
            self.env.fail_guarantee(guarantee, message);
        }
        let pause = self.hosts[at].entropy.between(50_000_000, 2_000_000_000);
        let repairs = self.env.plan.circumstances.repairs && fault.is_damage();
        let is_refused = matches!(fault, Fault::Log(_) | Fault::State(_)) && !repairs;
        if self.hosts[at].disk_damaged && is_refused {
            let partial_data_loss = std::mem::take(&mut self.hosts[at].partial_data_loss);
            self.env.counters.hit(match partial_data_loss {
                true => "boot: half a data directory refused",
                false => "boot: damaged log refused",
            });
            self.hosts[at].must_reject_log = false;
            self.hosts[at].retired = true;
        }
        self.env.counters.hit("member halted by itself");
        (self.workload.api.iter_mut()).for_each(|api| api.on_halt(at, fault));
        self.cluster().end_process(at);
        if repairs {
            let is_read = fault.to_string().contains("a damaged record");
            let name = "repair: begun by a read of a damaged record";
            self.env.counters.add(name, u64::from(is_read));
            self.discard_data(at, fault);
        }
        if *fault == Fault::Removed {
            self.env.counters.hit("members: removed member stopped");
        } else {
            self.env.schedule_after(pause, WorldEvent::Boot { at });
        }
        self.hosts.end_turn();
    }
}
