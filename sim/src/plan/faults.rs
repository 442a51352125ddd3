//! Kinds of faults, and the schedule of a plan. Each class of faults is enabled in half of the
//! seeds, with a random intensity.

use fated_core::kernel::Entropy;
use serde::{Deserialize, Serialize};

use crate::plan::{
    ClusterPlan, draw, stalls,
    triggers::{MemberFault, Trigger},
};

/// One fault: time, duration and kind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// Start in milliseconds after the cluster began to serve.
    pub at_ms: u64,
    /// Duration in milliseconds, for faults that have one.
    pub for_ms: u64,
    /// Kind of the fault.
    pub kind: FaultKind,
}

impl Fault {
    pub(crate) fn new(at_ms: u64, for_ms: u64, kind: FaultKind) -> Self {
        Self {
            at_ms,
            for_ms,
            kind,
        }
    }
}

/// Member that a fault affects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Target {
    /// A fixed member.
    Member(usize),
    /// The leader at the time of the fault.
    Leader,
}

impl Target {
    /// Draws the leader in one of three cases, and a fixed member otherwise.
    pub(crate) fn draw(members: usize, entropy: &mut Entropy) -> Self {
        match entropy.one_in(3) {
            true => Self::Leader,
            false => Self::Member(draw::index(members, entropy)),
        }
    }
}

/// Kinds of faults.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FaultKind {
    /// The process is killed and restarted. The page cache survives.
    Kill { target: Target },
    /// The machine loses power and restarts without its page cache.
    PowerCut { target: Target },
    /// All machines lose power at once.
    PowerCutAll,
    /// The process stops for a while and then continues.
    Pause { target: Target },
    /// The process shuts down gracefully and is restarted.
    Terminate { target: Target },
    /// Directed pairs of members are disconnected. Messages are dropped, or held until the fault
    /// ends.
    Block {
        shape: PartitionShape,
        pairs: Vec<(usize, usize)>,
        hold: bool,
    },
    /// A member is disconnected from all others in the given directions.
    Isolate {
        target: Target,
        inbound: bool,
        outbound: bool,
        hold: bool,
    },
    /// All connections of a member are reset.
    Reset { target: Target },
    /// A firewall resets connections of a running member and refuses new ones.
    Firewall {
        target: Target,
        scope: FirewallScope,
    },
    /// The connection over which a member next sends or receives a chunk of a snapshot is reset at
    /// that point.
    #[serde(rename = "ResetImage")]
    ResetSnapshot { target: Target },
    /// Limits the rate at which a member receives data.
    SlowLinks { target: Target, bytes_per_ms: u64 },
    /// The disk of a member becomes slower by this factor.
    SlowDisk { target: Target, times: u64 },
    /// No operation on the disk of a member completes.
    StalledDisk { target: Target },
    /// The next disk operation of this kind fails. The member halts and is restarted.
    DiskError { target: Target, on: DiskFault },
    /// The disk has no space for a new segment.
    FullDisk { target: Target },
    /// One bit of the log flips while the member is down.
    Rot { member: usize },
    /// A log write goes to an earlier position. The member is killed once the write is durable.
    Miswrite { member: usize },
    /// At its next start, the member reads one sector of the log from another position.
    Misread { member: usize },
    /// The data directory is lost, partly or completely.
    LostDisk { member: usize, part: DataDirPart },
    /// A running member finds damage in its store.
    DamagedStore { member: usize },
    /// Reads of one in `one_in` stored revisions fail their checksums. A scrub finds the damage at
    /// the end of the fault, unless a read has.
    DamagedRecords { member: usize, one_in: u64 },
    /// The process is killed, and its data directory is copied.
    CopiedDisk { member: usize },
    /// The process is killed, and that copy replaces its data directory. This happens only if all
    /// other members have seen it beyond the copy, because otherwise the loss leaves no trace.
    RolledBackDisk { member: usize },
    /// The process is killed, and the last write of its log loses its end.
    BlankedWrite { member: usize },
    /// The wall clock jumps. If it jumps forward, the monotonic clock does too.
    ClockJump { target: Target, ms: i64 },
    /// Only the wall clock jumps.
    WallJump { member: usize, ms: i64 },
    /// The clock rate changes.
    ClockRate { target: Target, ppm: i64 },
    /// The member crashes the next time it reaches an exact point of its disk operations.
    CrashAt {
        target: Target,
        point: CrashPoint,
        power: bool,
    },
    /// The first member that reaches this point crashes there.
    CrashFirst { point: CrashPoint, power: bool },
    /// The same, after members have passed the point `skipped` times.
    CrashAfter {
        point: CrashPoint,
        skipped: u64,
        power: bool,
    },
    /// The fault hits the first member that meets the trigger.
    Triggered {
        trigger: Trigger,
        fault: MemberFault,
    },
    /// Leadership is transferred to this member.
    MoveLeader { to: usize },
    /// At the next change of the voters, the members that a quorum does not need are killed.
    /// After `after_ms` they return and the others are killed. One of these restarts with damage.
    SwappedQuorum { after_ms: u64 },
}

impl FaultKind {
    /// Returns the affected member, if the fault affects a single one.
    pub fn target(&self) -> Option<Target> {
        match self {
            Self::Kill { target }
            | Self::PowerCut { target }
            | Self::Pause { target }
            | Self::Terminate { target }
            | Self::Reset { target }
            | Self::ResetSnapshot { target }
            | Self::StalledDisk { target }
            | Self::FullDisk { target }
            | Self::Isolate { target, .. }
            | Self::Firewall { target, .. }
            | Self::SlowLinks { target, .. }
            | Self::SlowDisk { target, .. }
            | Self::DiskError { target, .. }
            | Self::ClockJump { target, .. }
            | Self::ClockRate { target, .. }
            | Self::CrashAt { target, .. } => Some(*target),
            Self::Rot { member }
            | Self::Miswrite { member }
            | Self::Misread { member }
            | Self::LostDisk { member, .. }
            | Self::DamagedStore { member }
            | Self::DamagedRecords { member, .. }
            | Self::CopiedDisk { member }
            | Self::RolledBackDisk { member }
            | Self::BlankedWrite { member }
            | Self::WallJump { member, .. } => Some(Target::Member(*member)),
            Self::PowerCutAll
            | Self::Block { .. }
            | Self::CrashFirst { .. }
            | Self::CrashAfter { .. }
            | Self::Triggered { .. }
            | Self::SwappedQuorum { .. }
            | Self::MoveLeader { .. } => None,
        }
    }
}

/// Connections of a member that a firewall rejects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FirewallScope {
    /// Connections that its peers dial.
    Inbound,
    /// Connections that it dials.
    Outbound,
    /// Connections from and to the member in the next slot.
    OnePeer,
    /// All connections with peers.
    All,
}

/// Shape of a partition, for reports and counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PartitionShape {
    OneWay,
    Pair,
    Split,
    Ring,
    Bridge,
    /// Several members are disconnected one after the other and reconnected in a different order.
    /// Each fault stands for one of them.
    Swizzle,
    /// The network of some machines drops everything. Existing connections never carry data again,
    /// even after the fault, and neither end is notified.
    Silence,
}

/// Part of a data directory that is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DataDirPart {
    Log,
    Store,
    All,
}

/// Exact point at which a member crashes: right after this step took effect and before it is
/// reported to any other component, unless stated otherwise.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum CrashPoint {
    LogWritten,
    LogSynced,
    SegmentCreated,
    SegmentZeroed,
    SegmentSynced,
    SegmentRenamed,
    SegmentDurable,
    SegmentUnlinked,
    SegmentsRemoved,
    Committed,
    #[serde(rename = "ImagePinned")]
    SnapshotPinned,
    #[serde(rename = "ImageRead")]
    SnapshotRead,
    StageOpened,
    StageWritten,
    StageSealed,
    StageInstalled,
    /// Right before a commit of the backend.
    CommitBegins,
    /// Right after a commit that records an accepted compaction.
    CompactionAccepted,
    /// Right after a commit that removes a part of the compacted revisions.
    CompactionSlice,
    /// Right after a commit that marks a compaction as finished.
    CompactionFinished,
    /// Right before a snapshot is made durable.
    SealBegins,
    /// Right before a sealed snapshot replaces the store. The log already refers to the snapshot.
    InstallBegins,
    StageDropped,
    /// One part of a defragmentation is done, and more parts follow.
    RewritePart,
    /// The rewritten store has replaced the old one.
    Rewritten,
    /// During the start, before the log is read.
    BootBegun,
    /// A segment was rewritten during the start, but not synced.
    BootLogWritten,
    BootLogSynced,
    /// An interrupted installation of a snapshot is completed or discarded.
    #[serde(rename = "BootImageSettled")]
    BootSnapshotSettled,
    BootLogRead,
    /// A new member is initialized and has no log yet.
    BootFounded,
    /// A membership change was applied, but is not in the backend yet. Only the steps of the
    /// operator use this point.
    ChangeApplied,
}

impl CrashPoint {
    /// All points from which the fault schedule is drawn.
    pub const ALL: [Self; 31] = [
        Self::LogWritten,
        Self::LogSynced,
        Self::SegmentCreated,
        Self::SegmentZeroed,
        Self::SegmentSynced,
        Self::SegmentRenamed,
        Self::SegmentDurable,
        Self::SegmentUnlinked,
        Self::SegmentsRemoved,
        Self::Committed,
        Self::SnapshotPinned,
        Self::SnapshotRead,
        Self::StageOpened,
        Self::StageWritten,
        Self::StageSealed,
        Self::StageInstalled,
        Self::CommitBegins,
        Self::CompactionAccepted,
        Self::CompactionSlice,
        Self::CompactionFinished,
        Self::SealBegins,
        Self::InstallBegins,
        Self::StageDropped,
        Self::RewritePart,
        Self::Rewritten,
        Self::BootBegun,
        Self::BootLogWritten,
        Self::BootLogSynced,
        Self::BootSnapshotSettled,
        Self::BootLogRead,
        Self::BootFounded,
    ];

    /// Points during the transfer of a snapshot. A member that is chosen in advance rarely reaches
    /// them.
    pub const OF_SNAPSHOTS: [Self; 9] = [
        Self::SnapshotPinned,
        Self::SnapshotRead,
        Self::StageOpened,
        Self::StageWritten,
        Self::SealBegins,
        Self::StageSealed,
        Self::InstallBegins,
        Self::StageInstalled,
        Self::StageDropped,
    ];

    /// Returns true if a member reaches this point only while it starts. Do not call this for
    /// `ChangeApplied`, which also returns true.
    pub fn is_at_boot(self) -> bool {
        self >= Self::BootBegun
    }

    /// Returns the name of the counter for this point.
    pub fn counter(self) -> &'static str {
        match self {
            Self::LogWritten => "crash at: log written, not synced",
            Self::LogSynced => "crash at: log synced",
            Self::SegmentCreated => "crash at: segment created",
            Self::SegmentZeroed => "crash at: segment zeroed",
            Self::SegmentSynced => "crash at: segment synced",
            Self::SegmentRenamed => "crash at: segment renamed",
            Self::SegmentDurable => "crash at: segment durable",
            Self::SegmentUnlinked => "crash at: one segment unlinked",
            Self::SegmentsRemoved => "crash at: segments removed",
            Self::Committed => "crash at: backend committed",
            Self::SnapshotPinned => "crash at: snapshot pinned",
            Self::SnapshotRead => "crash at: snapshot read",
            Self::StageOpened => "crash at: stage opened",
            Self::StageWritten => "crash at: stage written",
            Self::StageSealed => "crash at: stage sealed",
            Self::StageInstalled => "crash at: stage installed",
            Self::ChangeApplied => "crash at: change of members applied",
            Self::CommitBegins => "crash at: backend commit begins",
            Self::CompactionAccepted => "crash at: compaction accepted",
            Self::CompactionSlice => "crash at: slice of a compaction committed",
            Self::CompactionFinished => "crash at: compaction marked as finished",
            Self::SealBegins => "crash at: sealing a snapshot begins",
            Self::InstallBegins => "crash at: installing a snapshot begins",
            Self::StageDropped => "crash at: stage dropped",
            Self::RewritePart => "crash at: part of a defragmentation done",
            Self::Rewritten => "crash at: store rewritten",
            Self::BootBegun => "crash at: boot begun",
            Self::BootLogWritten => "crash at: boot, log written again, not synced",
            Self::BootLogSynced => "crash at: boot, log written again and synced",
            Self::BootSnapshotSettled => "crash at: boot, snapshot settled",
            Self::BootLogRead => "crash at: boot, log read",
            Self::BootFounded => "crash at: boot, member founded",
        }
    }
}

/// Disk operation that fails.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum DiskFault {
    Write,
    Sync,
    Prepare,
    Commit,
    /// A commit fails for lack of space.
    CommitFull,
    /// A received snapshot cannot be written.
    Stage,
    /// A received snapshot cannot be written for lack of space.
    StageFull,
    /// The log cannot be read at the next start.
    Read,
}

impl DiskFault {
    /// All disk faults.
    pub const ALL: [Self; 8] = [
        Self::Write,
        Self::Sync,
        Self::Prepare,
        Self::Commit,
        Self::CommitFull,
        Self::Stage,
        Self::StageFull,
        Self::Read,
    ];

    /// Returns the name of the counter for this fault.
    pub fn counter(self) -> &'static str {
        match self {
            Self::Write => "disk: log write failed",
            Self::Sync => "disk: sync failed",
            Self::Prepare => "disk: making a segment failed",
            Self::Commit => "disk: commit failed",
            Self::CommitFull => "disk: no space for a commit",
            Self::Stage => "disk: writing a snapshot failed",
            Self::StageFull => "disk: no space for a snapshot",
            Self::Read => "disk: read failed at boot",
        }
    }
}

mod hostile;
pub mod silence;

const CLASSES: usize = 18;

/// Draws the fault schedule of a plan.
pub fn draw(cluster: &ClusterPlan, faults_ms: u64, entropy: &mut Entropy) -> Vec<Fault> {
    let mut hostile = entropy.fork("hostile");
    let mut silent = entropy.fork("silence");
    let mut stalled = entropy.fork("stalls");
    let mut faults = draw_common(cluster, faults_ms, entropy);
    let rot = |fault: &&Fault| matches!(fault.kind, FaultKind::Rot { .. });
    let corrupted = faults.iter().filter(rot).count();
    let damaged_max = (cluster.members - 1) / 2 - corrupted;
    faults.extend(hostile::draw(cluster, faults_ms, damaged_max, &mut hostile));
    faults.extend(silence::draw(cluster, faults_ms, &mut silent));
    faults.extend(stalls::draw(cluster, faults_ms, &mut stalled));
    faults.sort_by_key(|fault| fault.at_ms);
    faults
}

fn draw_common(cluster: &ClusterPlan, faults_ms: u64, entropy: &mut Entropy) -> Vec<Fault> {
    let on: Vec<usize> = (0..CLASSES).filter(|_| entropy.one_in(2)).collect();
    if on.is_empty() {
        return Vec::new();
    }
    let mean_ms = draw::log_uniform(300, 10_000, entropy);
    let longest_ms = draw::log_uniform(100, 10_000, entropy);
    let mut damageable_disks = (cluster.members - 1) / 2;
    let mut faults = Vec::new();
    let mut at_ms = entropy.below(2 * mean_ms);
    while at_ms < faults_ms {
        let class = on[draw::index(on.len(), entropy)];
        let for_ms = draw::log_uniform(10, longest_ms, entropy);
        if let Some(kind) = draw_kind(class, cluster, &mut damageable_disks, entropy) {
            faults.push(Fault::new(at_ms, for_ms, kind));
        }
        at_ms += 1 + entropy.below(2 * mean_ms);
    }
    faults
}

fn draw_kind(
    class: usize,
    cluster: &ClusterPlan,
    damageable_disks: &mut usize,
    entropy: &mut Entropy,
) -> Option<FaultKind> {
    let members = cluster.members;
    let target = Target::draw(members, entropy);
    Some(match class {
        0 | 1 => FaultKind::Kill { target },
        2 => FaultKind::PowerCut { target },
        3 => FaultKind::PowerCutAll,
        4 => FaultKind::Pause { target },
        5 => FaultKind::Terminate { target },
        6 if members > 1 => {
            let shape = draw_shape(entropy);
            let pairs = pairs(shape, members, entropy);
            let hold = entropy.one_in(3);
            FaultKind::Block { shape, pairs, hold }
        }
        7 if members > 1 => {
            let direction = entropy.below(4);
            FaultKind::Isolate {
                target,
                inbound: direction != 0,
                outbound: direction != 1,
                hold: entropy.one_in(3),
            }
        }
        8 => FaultKind::Reset { target },
        9 => FaultKind::SlowDisk {
            target,
            times: draw::log_uniform(2, 200, entropy),
        },
        10 => FaultKind::StalledDisk { target },
        11 => {
            let kinds = [
                DiskFault::Write,
                DiskFault::Sync,
                DiskFault::Prepare,
                DiskFault::Commit,
            ];
            let on = kinds[draw::index(kinds.len(), entropy)];
            FaultKind::DiskError { target, on }
        }
        12 => FaultKind::FullDisk { target },
        13 if *damageable_disks > 0 && entropy.one_in(4) => {
            *damageable_disks -= 1;
            let member = draw::index(members, entropy);
            FaultKind::Rot { member }
        }
        14 => {
            let ms = draw::signed(draw::log_uniform(1, 20_000, entropy), entropy);
            if entropy.one_in(2) {
                FaultKind::ClockJump { target, ms }
            } else {
                let ppm = draw::signed(draw::log_uniform(1, 50_000, entropy), entropy);
                FaultKind::ClockRate { target, ppm }
            }
        }
        16 | 17 => FaultKind::CrashAt {
            target,
            point: CrashPoint::ALL[draw::index(CrashPoint::ALL.len(), entropy)],
            power: entropy.one_in(2),
        },
        15 if members > 1 => FaultKind::MoveLeader {
            to: draw::index(members, entropy),
        },
        _ => return None,
    })
}

fn draw_shape(entropy: &mut Entropy) -> PartitionShape {
    let shapes = [
        PartitionShape::OneWay,
        PartitionShape::Pair,
        PartitionShape::Split,
        PartitionShape::Ring,
        PartitionShape::Bridge,
    ];
    shapes[draw::index(shapes.len(), entropy)]
}

/// Returns the directed pairs that a partition disconnects.
fn pairs(shape: PartitionShape, members: usize, entropy: &mut Entropy) -> Vec<(usize, usize)> {
    let all = (0..members).flat_map(|a| (0..members).map(move |b| (a, b)));
    let all = all.filter(|(a, b)| a != b);
    let first = draw::index(members, entropy);
    let second = (first + 1 + draw::index(members - 1, entropy)) % members;
    match shape {
        PartitionShape::OneWay => vec![(first, second)],
        PartitionShape::Pair => vec![(first, second), (second, first)],
        PartitionShape::Split => {
            let size = 1 + draw::index(members - 1, entropy);
            let one = draw::subset(members, size, entropy);
            all.filter(|(a, b)| one.contains(a) != one.contains(b))
                .collect()
        }
        // Each member is connected only to its two neighbours.
        PartitionShape::Ring => all
            .filter(|(a, b)| {
                let distance = a.abs_diff(*b);
                distance != 1 && distance != members - 1
            })
            .collect(),
        PartitionShape::Swizzle => unreachable!("swizzles are drawn separately"),
        PartitionShape::Silence => unreachable!("silent outages are drawn separately"),
        // Two halves that are connected only through one member.
        PartitionShape::Bridge => {
            let side = |member: usize| (member + members - first) % members > members / 2;
            all.filter(|(a, b)| *a != first && *b != first && side(*a) != side(*b))
                .collect()
        }
    }
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{CrashPoint as Point, DataDirPart as Part, PartitionShape as Shape};
