//! The faults of a run, and the plan that draws them from the seed.
//!
//! Disks, links and channels look up the active faults, so that this list is their only state.

use std::{fmt, sync::Arc, time::Duration};

use fated_core::kernel::Entropy;
use fated_sim_engine::draw;
use tokio::{sync::Notify, task::AbortHandle, time::sleep};

use crate::{
    Cluster,
    world::{World, member_name},
};

/// A kind of fault. A correct etcd cluster can show each of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FaultKind {
    /// See [`Cluster::kill`].
    Kill,
    /// See [`Cluster::power_cut`].
    PowerCut,
    /// See [`Cluster::pause`].
    Pause,
    /// See [`Cluster::isolate`].
    Isolate,
    /// See [`Cluster::stall_disk`].
    StallDisk,
    /// See [`Cluster::cut_off`].
    CutOff,
    /// See [`Cluster::lose_next_response`].
    LoseResponse,
    /// See [`Cluster::compact`].
    Compact,
    /// See [`Cluster::cancel_watches`].
    CancelWatches,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: &[Self] = &[
        Self::Kill,
        Self::PowerCut,
        Self::Pause,
        Self::Isolate,
        Self::StallDisk,
        Self::CutOff,
        Self::LoseResponse,
        Self::Compact,
        Self::CancelWatches,
    ];
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kill => "killed",
            Self::PowerCut => "without power",
            Self::Pause => "paused",
            Self::Isolate => "isolated",
            Self::StallDisk => "disk stalled",
            Self::CutOff => "cut off",
            Self::LoseResponse => "next response lost",
            Self::Compact => "history compacted",
            Self::CancelWatches => "watches cancelled",
        })
    }
}

/// The part of the system that a fault affects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FaultTarget {
    /// The member with this index.
    Member(usize),
    /// All clients with this name.
    Client(String),
    /// No single member or client.
    Cluster,
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(member) => f.write_str(&member_name(*member)),
            Self::Client(name) => f.write_str(name),
            Self::Cluster => f.write_str("cluster"),
        }
    }
}

/// One fault of a run. Its times are simulated and count from the start of the run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InjectedFault {
    /// Kind of the fault.
    pub kind: FaultKind,
    /// Affected member or client.
    pub target: FaultTarget,
    /// Time of the start.
    pub start: Duration,
    /// Time of the end, or `None` if the fault lasted until the end of the run.
    pub end: Option<Duration>,
}

impl fmt::Display for InjectedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:8.3} s  {}: {}",
            self.start.as_secs_f64(),
            self.target,
            self.kind
        )?;
        match self.end {
            Some(end) if end == self.start => Ok(()),
            Some(end) => write!(f, ", until {:.3} s", end.as_secs_f64()),
            None => f.write_str(", until the end"),
        }
    }
}

/// Active and ended faults.
#[derive(Default)]
pub(crate) struct Faults {
    active: Vec<InjectedFault>,
    ended: Vec<InjectedFault>,
    /// Tasks that run [`follow_plan`], including aborted ones.
    pub plans: Vec<AbortHandle>,
    /// Notified at the end of each fault.
    pub on_end: Arc<Notify>,
}

impl Faults {
    /// Returns true if the fault has started and not ended.
    pub fn is_active(&self, kind: FaultKind, target: &FaultTarget) -> bool {
        self.position(kind, target).is_some()
    }

    /// Returns true if a fault of this kind is active on the member.
    pub fn affects(&self, kind: FaultKind, member: usize) -> bool {
        self.is_active(kind, &FaultTarget::Member(member))
    }

    /// Returns all faults in the order of their start.
    pub fn all(&self) -> Vec<InjectedFault> {
        let mut all = [&self.ended[..], &self.active].concat();
        all.sort_by_key(|fault| fault.start);
        all
    }

    fn position(&self, kind: FaultKind, target: &FaultTarget) -> Option<usize> {
        self.active
            .iter()
            .position(|fault| fault.kind == kind && fault.target == *target)
    }
}

impl World {
    /// Starts a fault unless it is active.
    pub fn start_fault(&mut self, kind: FaultKind, target: &FaultTarget) {
        if self.faults.is_active(kind, target) {
            return;
        }
        let start = Duration::from_millis(self.now());
        self.faults.active.push(InjectedFault {
            kind,
            target: target.clone(),
            start,
            end: None,
        });
        if let (FaultKind::Kill | FaultKind::PowerCut, &FaultTarget::Member(member)) =
            (kind, target)
        {
            self.stop(member);
            self.end_fault(FaultKind::Pause, target);
            if kind == FaultKind::PowerCut {
                self.storage[member].power_cut(&mut self.entropy);
            }
        }
    }

    /// Ends a fault if it is active. A member starts when the last fault that stopped it ends.
    pub fn end_fault(&mut self, kind: FaultKind, target: &FaultTarget) {
        let Some(index) = self.faults.position(kind, target) else {
            return;
        };
        let mut fault = self.faults.active.remove(index);
        fault.end = Some(Duration::from_millis(self.now()));
        self.faults.ended.push(fault);
        if let &FaultTarget::Member(member) = target
            && !self.faults.affects(FaultKind::Kill, member)
            && !self.faults.affects(FaultKind::PowerCut, member)
        {
            self.boot(member);
        }
        self.unblock();
        self.faults.on_end.notify_waiters();
    }

    /// Lists a fault that has no duration.
    pub fn note_fault(&mut self, kind: FaultKind) {
        self.start_fault(kind, &FaultTarget::Cluster);
        self.end_fault(kind, &FaultTarget::Cluster);
    }

    /// Ends all plans and faults.
    pub fn heal(&mut self) {
        self.faults.plans.iter().for_each(AbortHandle::abort);
        for fault in self.faults.active.clone() {
            self.end_fault(fault.kind, &fault.target);
        }
    }

    /// Draws the leader in half of the cases, and otherwise any member.
    fn draw_member(&self, entropy: &mut Entropy) -> FaultTarget {
        let any = draw::index(self.processes.len(), entropy);
        FaultTarget::Member(self.leader().filter(|_| entropy.one_in(2)).unwrap_or(any))
    }

    fn draw_client(&self, entropy: &mut Entropy) -> Option<FaultTarget> {
        let index = draw::index(self.clients.len().max(1), entropy);
        self.clients
            .iter()
            .nth(index)
            .cloned()
            .map(FaultTarget::Client)
    }
}

/// Injects one fault after the other, without end.
pub(crate) async fn follow_plan(cluster: Cluster, kinds: Vec<FaultKind>, mut entropy: Entropy) {
    let mut targets = entropy.fork("targets");
    loop {
        sleep(Duration::from_millis(draw::log_uniform(
            20,
            5_000,
            &mut entropy,
        )))
        .await;
        let kind = kinds[draw::index(kinds.len(), &mut entropy)];
        let target = match kind {
            FaultKind::Kill
            | FaultKind::PowerCut
            | FaultKind::Pause
            | FaultKind::Isolate
            | FaultKind::StallDisk => Some(cluster.world.lock().draw_member(&mut targets)),
            FaultKind::CutOff => cluster.world.lock().draw_client(&mut targets),
            FaultKind::LoseResponse => {
                cluster.lose_next_response();
                None
            }
            FaultKind::Compact => {
                // A compaction that fails, for example during an election, is skipped.
                let cluster = cluster.clone();
                tokio::spawn(async move { cluster.compact().await.is_ok() });
                None
            }
            FaultKind::CancelWatches => {
                cluster.cancel_watches();
                None
            }
        };
        let duration = Duration::from_millis(draw::log_uniform(500, 30_000, &mut entropy));
        if let Some(target) = target {
            cluster.world.lock().start_fault(kind, &target);
            sleep(duration).await;
            cluster.world.lock().end_fault(kind, &target);
        }
    }
}
