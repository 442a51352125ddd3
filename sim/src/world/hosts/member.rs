//! Simulation state of a member: its machine, disk, clock, pending events and turn.

use std::{
    collections::{BTreeMap, VecDeque},
    task::Waker,
};

use fated_core::{
    backend::{Backend, ReadSnapshot},
    host::executor::Executor,
    kernel::{
        BackendSize, ClusterId, Effect, Entropy, EntryId, Event, Instant, IoQueue, LogIndex,
        MemberId, SegmentId,
    },
    node::{InitialMember, NodeConfig},
    wal::Remains,
};

use super::{admission::CallTracker, io_queues::IoQueueState};
use crate::{
    device::{
        clock::Clock,
        disk::Disk,
        store::{RunDirectory, Store},
    },
    observe::{DiskImage, trace::MemberView},
    plan::{
        Plan,
        circumstances::rolling::LEVEL_CURRENT,
        faults::{CrashPoint, DiskFault},
        triggers::MemberState,
    },
};

/// Use of a slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SlotState {
    /// Unused slot.
    Free,
    /// Reserved for a member that the cluster has not added yet.
    Reserved,
    /// Slot of an initial member.
    Initial,
    /// Slot of an added member, with the member list it was started with.
    Joined(Vec<InitialMember>),
    /// Slot whose disk was lost. Its member never returns.
    Lost,
}

impl SlotState {
    /// Returns true if a process may run in this slot.
    pub fn may_run(&self) -> bool {
        match self {
            Self::Initial | Self::Joined(_) => true,
            Self::Free | Self::Reserved | Self::Lost => false,
        }
    }
}

/// Returns the peer URL of a slot. The slot number comes first, so that a dial can be routed by it.
pub fn peer_url(slot: usize, serial: u64) -> String {
    match serial {
        0 => format!("http://m{slot}:2380"),
        serial => format!("http://m{slot}.{serial}:2380"),
    }
}

/// Member and the machine it runs on.
pub struct SimMember {
    pub id: MemberId,
    /// Role of the slot in the cluster.
    pub slot_state: SlotState,
    /// Peer URL of the machine.
    pub url: String,
    /// Members in its applied configuration, with their peer URLs.
    pub known_peers: Vec<(MemberId, Vec<String>)>,
    /// Whether it was started with `--join` and requests its own promotion.
    pub self_promotes: bool,
    /// Whether it is started to force a new cluster.
    pub forces_new_cluster: bool,
    /// Cluster ID after a restore from a backup.
    pub restored: Option<ClusterId>,
    /// Whether its process is running.
    pub up: bool,
    /// Whether it serves clients.
    pub serving: bool,
    /// Whether its machine has power and can reject connections.
    pub powered: bool,
    /// Number of times the member was started.
    pub boot: u64,
    /// Commit index at its last start. Earlier users must not admit a watch or a new member's call.
    pub committed_at_boot: LogIndex,
    /// Whether the operator has stopped restarting it.
    pub retired: bool,
    /// Number of active faults that keep it from starting.
    pub start_blocks: u32,
    /// Number of active faults that pause it.
    pub paused: u32,
    /// Start of the current pause. `missed_turn` is set if the member was due to run during it.
    pub paused_at: u64,
    pub missed_turn: bool,
    /// Whether its disk was damaged irreparably, so that the member may refuse to start.
    pub disk_damaged: bool,
    /// Whether it must detect damage at its next start and refuse to run.
    pub must_reject_log: bool,
    /// Whether either its log or its store was lost while the other is intact.
    pub partial_data_loss: bool,
    /// Whether its running process was notified of damage in its store.
    pub finds_damage: bool,
    /// Whether it has lost data, and the leader has not refilled it yet.
    pub awaits_refill: bool,
    /// Earlier copy of the data directory.
    pub copy: Option<(Disk, Store)>,
    /// Index that the member had applied before it was rolled back, until it has applied it again.
    pub rolled_back_from: Option<u64>,
    /// Applied indexes of the other members in the identity file. Only plans with repairs have them.
    pub peer_progress: BTreeMap<MemberId, u64>,
    /// Whether a start without a log can tell that the member has run before.
    pub has_identity_file: bool,
    /// Members that such a start contacts. If empty, it contacts those of its flags.
    pub identity_peers: Vec<(MemberId, Vec<String>)>,
    /// Remains of the discarded log, for the next start only.
    pub remains: Remains,
    /// Last entry that the discarded logs and stores show.
    pub discarded: Option<EntryId>,
    /// Whether the next boot reads one log sector from the wrong location.
    pub misdirect_next_read: bool,
    /// Whether the next log write goes to the wrong location.
    pub misdirect_next_write: bool,
    /// Whether the current operation wrote to, or read from, the wrong location.
    pub io_misdirected: bool,
    /// Segment and start offset of its last two log writes.
    pub log_writes: [(SegmentId, u64); 2],
    /// Whether the member is receiving a snapshot. `sends_snapshot` is set while it sends one.
    pub receives_snapshot: bool,
    pub sends_snapshot: bool,
    /// Whether it must halt because its disk failed.
    pub expects_halt: bool,
    /// Whether it received a termination signal.
    pub terminating: bool,
    /// Whether it is no longer in the newest member list.
    pub has_been_removed: bool,
    /// Settings and feature level of its current run.
    pub config: NodeConfig,
    pub level: u64,
    /// Whether a rolling change has reached it.
    pub is_updated: bool,
    /// Role and activities after its last turn of the fault phase.
    pub state: Option<MemberState>,
    /// Disk and link operations that it emitted after the effect at which it was paused.
    pub held_effects: Vec<Effect>,
    /// Whether its current turn has no event and begins before its deadline.
    pub is_woken_early: bool,
    /// Leader that it follows after its last turn.
    pub leader: Option<MemberId>,
    /// Applied index before its last turn.
    pub applied_before: LogIndex,
    pub clock: Clock,
    pub disk: Disk,
    pub store: Store,
    pub executor: Option<Executor<Store>>,
    pub io_queues: BTreeMap<IoQueue, IoQueueState>,
    /// Kind of disk operation that fails next.
    pub next_disk_fault: Option<DiskFault>,
    /// Point at which the member crashes, and whether by a power cut.
    pub crash_at: Option<(CrashPoint, bool)>,
    pub disk_slowdown: u64,
    pub entropy: Entropy,
    pub view: MemberView,
    pub is_leader: bool,
    pub state_hash: u64,
    /// Number of leases in its state.
    pub leases: usize,
    /// Whether its state has a token.
    pub has_tokens: bool,
    /// Actor that had open work after the last turn. Recorded only after the faults.
    pub busy: Option<&'static str>,
    /// Whether it has found that its state differs from that of the others.
    pub is_corrupt: bool,
    /// Whether the NOSPACE alarm is set in its state, and the size of its live data in bytes.
    pub space: (bool, u64),
    /// Calls that it has not replied to.
    pub calls: CallTracker,
    /// Time of the last defragmentation, and the size of the store then.
    pub last_defragmentation: Option<(u64, BackendSize)>,
    pub(super) inbox: VecDeque<Event>,
    pub(super) busy_until: u64,
    /// Deadline of its next timer, by its own clock.
    pub(super) until: Option<Instant>,
    /// Its actual deadline, if `until` is earlier.
    pub(super) announced: Option<Instant>,
    pub(super) wake_at: Option<u64>,
    pub(super) granted: bool,
    pub(super) waker: Option<Waker>,
}

impl SimMember {
    /// Returns the events that the member has not processed yet.
    pub fn queued_events(&self) -> impl Iterator<Item = &Event> {
        self.inbox.iter()
    }

    /// Returns true if the member has events to process, or continues sliced work at once.
    pub fn has_work(&self, now: u64) -> bool {
        let deadline = self.until.map(|until| self.clock.virtual_at(until));
        let is_due = deadline.is_some_and(|at| at <= self.busy_until.max(now));
        (self.up && is_due) || self.queued_events().next().is_some()
    }

    /// Returns true if the member has lost data, or is about to.
    pub fn is_damaged(&self) -> bool {
        let is_misdirected =
            self.misdirect_next_write || self.misdirect_next_read || self.io_misdirected;
        let awaits_repair = self.must_reject_log || self.finds_damage || self.disk_damaged;
        is_misdirected || awaits_repair || self.awaits_refill
    }

    /// Returns true if no disk fault or halt is pending, and no I/O queue is busy after `deadline`.
    pub fn is_disk_ready_by(&self, deadline: u64) -> bool {
        let mut io_queues = self.io_queues.values();
        self.next_disk_fault.is_none()
            && self.disk.capacity.is_none()
            && !self.expects_halt
            && io_queues.all(|queue| queue.stalled_until.max(queue.busy_until) <= deadline)
    }

    /// Returns the minimum TTL that the member grants, in seconds.
    pub fn lease_ttl_min(&self, plan: &Plan) -> i64 {
        plan.cluster
            .lease_ttl_min_with(self.config.election.as_millis() as u64)
    }

    /// Tracks outgoing snapshot transfers by their log messages.
    pub fn on_log(&mut self, message: &str) {
        match message {
            "sending database snapshot" => self.sends_snapshot = true,
            "sent database snapshot" => self.sends_snapshot = false,
            _ => {}
        }
    }

    /// Returns the backend executor of the running member.
    pub fn executor(&self) -> &Executor<Store> {
        self.executor
            .as_ref()
            .expect("a running member has an executor")
    }

    /// Replaces disk and store with empty ones and clears all pending disk faults.
    pub fn wipe(&mut self) {
        self.disk = Disk::default();
        self.store = self.store.after_loss();
        self.known_peers.clear();
        self.identity_peers.clear();
        self.peer_progress.clear();
        self.discarded = None;
        (self.self_promotes, self.has_identity_file) = (false, false);
        (self.awaits_refill, self.finds_damage) = (false, false);
        (self.is_updated, self.level) = (true, LEVEL_CURRENT);
        self.next_disk_fault = None;
        self.crash_at = None;
        self.disk_damaged = false;
        self.retired = false;
        self.must_reject_log = false;
        self.partial_data_loss = false;
        self.misdirect_next_read = false;
        self.misdirect_next_write = false;
        self.io_misdirected = false;
        self.log_writes = Default::default();
        self.expects_halt = false;
        self.terminating = false;
    }
}

/// Returns the contents of a disk that would survive the worst power cut.
pub fn disk_image(member: &SimMember) -> DiskImage<'_> {
    let live = member.store.contents().consistent();
    let sealed = member.store.sealed().expect("the store is readable");
    DiskImage {
        member: member.id,
        segments: member.disk.worst_case(),
        backend: live.expect("a snapshot does not fail"),
        sealed: sealed.map(|(_, id)| id),
        gone: member.disk_damaged || member.awaits_refill || member.slot_state == SlotState::Lost,
    }
}

pub(super) fn initial_id(at: usize) -> MemberId {
    MemberId::new(at as u64 + 1)
}

pub(super) fn new_member(
    plan: &Plan,
    at: usize,
    root: &Entropy,
    home: Option<&RunDirectory>,
) -> SimMember {
    let clock = plan.clocks.iter().chain(&plan.membership.clocks).nth(at);
    let clock = clock.expect("every machine has a clock");
    let initial = at < plan.cluster.members;
    SimMember {
        id: match initial {
            true => initial_id(at),
            false => MemberId::ZERO,
        },
        slot_state: match initial {
            true => SlotState::Initial,
            false => SlotState::Free,
        },
        url: peer_url(at, 0),
        known_peers: Vec::new(),
        self_promotes: false,
        forces_new_cluster: false,
        restored: None,
        up: false,
        serving: false,
        powered: true,
        boot: 0,
        committed_at_boot: LogIndex::ZERO,
        retired: false,
        start_blocks: 0,
        paused: 0,
        paused_at: 0,
        missed_turn: false,
        disk_damaged: false,
        must_reject_log: false,
        partial_data_loss: false,
        finds_damage: false,
        awaits_refill: false,
        copy: None,
        rolled_back_from: None,
        peer_progress: BTreeMap::new(),
        has_identity_file: false,
        identity_peers: Vec::new(),
        remains: Remains::default(),
        discarded: None,
        receives_snapshot: false,
        sends_snapshot: false,
        misdirect_next_read: false,
        misdirect_next_write: false,
        io_misdirected: false,
        log_writes: [(SegmentId::ZERO, 0); 2],
        expects_halt: false,
        terminating: false,
        has_been_removed: false,
        config: NodeConfig::default(),
        level: LEVEL_CURRENT,
        is_updated: !initial,
        state: None,
        held_effects: Vec::new(),
        is_woken_early: false,
        leader: None,
        applied_before: LogIndex::ZERO,
        announced: None,
        clock: Clock::new(clock.rate_ppm, clock.offset_ms * 1_000_000),
        disk: Disk::default(),
        store: Store::new(home, at),
        executor: None,
        io_queues: BTreeMap::new(),
        next_disk_fault: None,
        crash_at: None,
        disk_slowdown: 1,
        entropy: root.fork(&format!("member {at}")),
        view: MemberView::default(),
        is_leader: false,
        state_hash: 0,
        leases: 0,
        has_tokens: false,
        busy: None,
        is_corrupt: false,
        space: (false, 0),
        calls: CallTracker::default(),
        last_defragmentation: None,
        inbox: VecDeque::new(),
        busy_until: 0,
        until: None,
        wake_at: None,
        granted: false,
        waker: None,
    }
}
