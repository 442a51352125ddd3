//! Simulates the disk I/O of a member. Each of five I/O queues executes one operation at a time, in
//! steps between which a crash may occur. The log is on the simulated disk. The backend is in
//! memory, and its commits are atomic like transactions.
//!
//! Invariant: each ticket completes exactly once, in the order of its queue, unless the member
//! crashes. The read queue has a random order instead, as with several workers.

mod reads;

use std::collections::VecDeque;

use fated_core::{
    backend::Bucket,
    kernel::{
        DiskError, DiskErrorKind, DiskOp, DiskOutcome, Entropy, Event, IoQueue, SegmentId, Ticket,
    },
    wal::{extends_log, parse_segment_name, segment_name, unfinished_name},
};

use self::reads::ReadObserver;
use super::{Hosts, member::SimMember};
use crate::{
    plan::faults::{CrashPoint, DiskFault},
    world::{env::Environment, event::WorldEvent},
};

/// State of one I/O queue of a member.
#[derive(Default, Debug)]
pub struct IoQueueState {
    queue: VecDeque<(Ticket, DiskOp)>,
    work: Option<ActiveIo>,
    /// Error after which all further operations of the queue fail.
    failed: Option<DiskError>,
    /// End of the current stall. No operation completes before it.
    pub stalled_until: u64,
    /// End of the current step.
    pub busy_until: u64,
    /// Used only by the read queue.
    reads: ReadObserver,
}

impl IoQueueState {
    /// Returns true if an operation is in progress.
    pub fn is_busy(&self) -> bool {
        self.work.is_some()
    }

    /// Returns true if an operation waits for the end of a stall.
    pub fn is_stalled(&self, now: u64) -> bool {
        self.stalled_until > now && (self.work.is_some() || !self.queue.is_empty())
    }
}

#[derive(Debug)]
struct ActiveIo {
    ticket: Ticket,
    op: DiskOp,
    step: u32,
    /// Result of a backend operation that was executed before its completion is reported.
    early: Option<IoResult>,
    /// Segments that the current removal has not unlinked yet.
    to_unlink: Vec<String>,
}

type IoResult = Result<DiskOutcome, DiskError>;

enum IoProgress {
    More,
    Done(IoResult),
}

/// I/O step that has taken effect and is not reported yet.
pub struct IoStep {
    work: ActiveIo,
    progress: IoProgress,
}

impl IoStep {
    /// Returns true if the step has removed a segment, and others remain to be removed.
    pub fn is_within_removal(&self) -> bool {
        !self.work.to_unlink.is_empty()
    }

    /// Returns the crash points after this step.
    pub fn crash_points(&self) -> Vec<CrashPoint> {
        points_after(&self.work, &self.progress)
    }
}

/// Interval at which a stalled I/O queue checks for the end of the stall, in nanoseconds.
const STALL_POLL_NANOS: u64 = 100_000_000;
/// Longest delay that a slow disk adds to a step. Shorter than the wait for a healed cluster.
const SLOWDOWN_NANOS_MAX: u64 = 10_000_000_000;

/// I/O queues, in the order in which a crash interrupts them.
pub const IO_QUEUES: [IoQueue; 5] = [
    IoQueue::Wal,
    IoQueue::Segments,
    IoQueue::Backend,
    IoQueue::Snapshot,
    IoQueue::Read,
];

impl Hosts {
    /// Appends an operation to its queue.
    pub fn execute_disk(&mut self, env: &mut Environment, at: usize, ticket: Ticket, op: DiskOp) {
        if matches!(op, DiskOp::StageOpen { .. } | DiskOp::StageDrop { .. }) {
            self.members[at].receives_snapshot = matches!(op, DiskOp::StageOpen { .. });
        }
        let queue = op.queue();
        let state = self.members[at].io_queues.entry(queue).or_default();
        if let DiskOp::Read { read } = &op {
            reads::count_submission(read, &mut env.counters);
        }
        state.queue.push_back((ticket, op));
        if state.work.is_none() {
            self.start_next(env, at, queue);
        }
    }

    fn start_next(&mut self, env: &mut Environment, at: usize, queue: IoQueue) {
        let member = &mut self.members[at];
        let state = member.io_queues.entry(queue).or_default();
        let position = match queue == IoQueue::Read && state.queue.len() > 1 {
            true => reads::draw_position(state.queue.len(), &mut member.entropy, &mut env.counters),
            false => 0,
        };
        let Some((ticket, op)) = state.queue.remove(position) else {
            return;
        };
        if let Some(error) = state.failed.clone() {
            let outcome = Err(error);
            self.deliver(env, at, Event::DiskDone { ticket, outcome });
            return self.start_next(env, at, queue);
        }
        // A transaction becomes durable, and a read takes its snapshot, at some point between its
        // start and its completion.
        let backend = matches!(queue, IoQueue::Backend | IoQueue::Snapshot | IoQueue::Read);
        let early = backend && member.entropy.one_in(2);
        let fails = applicable_faults(&op);
        let fails = member
            .next_disk_fault
            .is_some_and(|next_disk_fault| fails.contains(&next_disk_fault));
        let early = (early && !fails).then(|| member.executor().execute(&op));
        let state = member.io_queues.entry(queue).or_default();
        state.work = Some(ActiveIo {
            ticket,
            op,
            step: 0,
            early,
            to_unlink: Vec::new(),
        });
        self.schedule_io_step(env, at, queue);
    }

    fn schedule_io_step(&mut self, env: &mut Environment, at: usize, queue: IoQueue) {
        let plan = &env.plan.disks;
        let member = &mut self.members[at];
        let state = member
            .io_queues
            .get_mut(&queue)
            .expect("the I/O queue is active");
        let quick = queue == IoQueue::Wal && state.work.as_ref().is_some_and(|work| work.step == 0);
        let base = if quick { plan.write_us } else { plan.sync_us };
        let base = match queue == IoQueue::Read {
            // Lets the installation overtake the read.
            true if member.receives_snapshot => 8 * plan.sync_us,
            true => reads::draw_micros(plan.write_us, plan.sync_us, &mut member.entropy),
            false => base,
        };
        let factor = 1 << member.entropy.below(4);
        let nanos = base * 1000 * factor + member.entropy.below(1000);
        let when = env.now() + (nanos * member.disk_slowdown).min(nanos + SLOWDOWN_NANOS_MAX);
        state.busy_until = when;
        let boot = member.boot;
        if member.disk_slowdown > 1 {
            env.counters.hit("disk: operation slowed down");
        }
        env.schedule_at(when, WorldEvent::Io { at, boot, queue });
    }

    /// Reschedules the next step of a stalled I/O queue. Returns false if it is not stalled.
    pub fn defer_stalled_io(&self, env: &mut Environment, at: usize, queue: IoQueue) -> bool {
        let boot = self.members[at].boot;
        let stalled_until = self.members[at].io_queues[&queue].stalled_until;
        if stalled_until <= env.now() {
            return false;
        }
        env.counters.hit("disk: operation held by a stall");
        // Check early, because the end of the fault phase also ends stalls.
        let again = stalled_until.min(env.now() + STALL_POLL_NANOS);
        env.schedule_at(again, WorldEvent::Io { at, boot, queue });
        true
    }

    /// Returns the crash point before the next step of an I/O queue.
    pub fn crash_point_before_io(&self, at: usize, queue: IoQueue) -> Option<CrashPoint> {
        point_before(self.members[at].io_queues[&queue].work.as_ref()?)
    }

    /// Executes the next step of an I/O queue. Unless the member crashes, the result must be passed
    /// to `finish_io_step`.
    pub fn begin_io_step(&mut self, env: &mut Environment, at: usize, queue: IoQueue) -> IoStep {
        let state = self.members[at].io_queues.get_mut(&queue);
        let work = state.and_then(|state| state.work.take());
        let mut work = work.expect("the I/O queue is active");
        let progress = self.execute_io_step(env, at, &mut work);
        if self.members[at].io_misdirected && matches!(progress, IoProgress::More) {
            env.counters.hit("disk: misdirected write");
            env.note(&format!("member {at} writes its log at another place"));
        }
        if matches!(work.op, DiskOp::StageDrop { .. }) {
            env.counters.hit("snapshot: thrown away");
        }
        IoStep { work, progress }
    }

    /// Schedules the next step of an operation, or reports its completion to the member.
    pub fn finish_io_step(
        &mut self,
        env: &mut Environment,
        at: usize,
        queue: IoQueue,
        step: IoStep,
    ) {
        let IoStep { mut work, progress } = step;
        match progress {
            IoProgress::More => {
                work.step += 1;
                let state = self.members[at]
                    .io_queues
                    .get_mut(&queue)
                    .expect("the I/O queue is active");
                state.work = Some(work);
                self.schedule_io_step(env, at, queue);
            }
            IoProgress::Done(outcome) => {
                let ticket = work.ticket;
                self.count_reads_beside(env, at, &work.op, &outcome);
                if matches!(work.op, DiskOp::StageInstall { .. }) {
                    self.members[at].receives_snapshot = false;
                }
                match &outcome {
                    Ok(DiskOutcome::Defragmentation) => {
                        env.counters.hit("defragmentation: part done")
                    }
                    ended if matches!(work.op, DiskOp::Defragment { .. }) => {
                        env.counters.hit("defragmentation: ended");
                        if let Ok(DiskOutcome::Backend(size)) = ended {
                            self.members[at].last_defragmentation = Some((env.now(), *size));
                        }
                    }
                    Err(_) if queue == IoQueue::Read => {
                        env.counters.hit("reads: records were gone")
                    }
                    Ok(_) | Err(_) => {}
                }
                let failed = outcome
                    .as_ref()
                    .err()
                    .filter(|_| queue != IoQueue::Snapshot && queue != IoQueue::Read);
                if let Some(error) = failed {
                    let state = self.members[at].io_queues.get_mut(&queue);
                    state.expect("the I/O queue is active").failed = Some(error.clone());
                }
                self.deliver(env, at, Event::DiskDone { ticket, outcome });
                self.start_next(env, at, queue);
            }
        }
    }

    fn execute_io_step(
        &mut self,
        env: &mut Environment,
        at: usize,
        work: &mut ActiveIo,
    ) -> IoProgress {
        let reverts = env.plan.disks.failed_sync_reverts;
        let member = &mut self.members[at];
        let outcome = match &work.op {
            DiskOp::WalWrite {
                segment,
                offset,
                bytes,
                sync,
            } => {
                let name = segment_name(*segment);
                if work.step == 0 {
                    match member.write_log(*segment, *offset, bytes) {
                        Ok(()) if *sync => return IoProgress::More,
                        written => written,
                    }
                } else if member.take_failure(DiskFault::Sync) {
                    member.disk.fail_sync(&name, reverts, &mut member.entropy);
                    Err(failed(&name))
                } else {
                    if std::mem::take(&mut member.io_misdirected) {
                        // Crash before the write is reported, so that no acknowledged data is lost.
                        member.crash_at = Some((CrashPoint::LogSynced, false));
                        member.must_reject_log = true;
                    }
                    member.disk.sync(&name)
                }
            }
            DiskOp::WalPrepare { segment, bytes } => {
                match member.prepare_step(*segment, *bytes, work.step) {
                    Ok(true) => Ok(()),
                    Ok(false) => return IoProgress::More,
                    Err(error) => Err(error),
                }
            }
            DiskOp::WalRemove { before } => match member.remove_step(*before, work) {
                Ok(true) => Ok(()),
                Ok(false) => return IoProgress::More,
                Err(error) => Err(error),
            },
            op => {
                let fails = applicable_faults(op).iter();
                let fails = fails.copied().find(|on| member.take_failure(*on));
                if let Some(on) = fails {
                    env.counters.hit(on.counter());
                    member.expects_halt = true;
                    let kind = match on {
                        DiskFault::CommitFull | DiskFault::StageFull => DiskErrorKind::Full,
                        _ => DiskErrorKind::Io,
                    };
                    return IoProgress::Done(Err(DiskError::new(kind, "the backend")));
                }
                let early = work.early.take();
                let outcome = early.unwrap_or_else(|| member.executor().execute(op));
                return IoProgress::Done(outcome);
            }
        };
        if let Err(error) = &outcome {
            env.counters.hit(match (error.kind, &work.op) {
                (DiskErrorKind::Full, _) => "disk: no space for a segment",
                (_, DiskOp::WalWrite { .. }) if work.step == 0 => DiskFault::Write.counter(),
                (_, DiskOp::WalWrite { .. }) => DiskFault::Sync.counter(),
                (_, _) => DiskFault::Prepare.counter(),
            });
            self.members[at].expects_halt = true;
        }
        IoProgress::Done(outcome.map(|()| DiskOutcome::Done))
    }

    /// Drops the I/O queues of a stopped member. The current step of each queue takes effect or
    /// not, at random. Queued operations never start.
    pub fn drop_io_queues(&mut self, env: &mut Environment, at: usize) {
        let mut entropy = self.members[at].entropy.clone();
        for queue in IO_QUEUES {
            let work = self.members[at]
                .io_queues
                .remove(&queue)
                .and_then(|state| state.work);
            if let Some(mut work) = work
                && entropy.one_in(2)
            {
                env.counters.hit(match queue {
                    IoQueue::Wal => "crash: inside a log write",
                    IoQueue::Segments => "crash: inside segment keeping",
                    IoQueue::Backend => "crash: inside a backend operation",
                    IoQueue::Snapshot => "crash: inside a snapshot operation",
                    IoQueue::Read => "crash: inside a read",
                });
                self.execute_io_step(env, at, &mut work);
            }
        }
        // Reseed from a single draw, so that random numbers used by the steps above have no effect.
        self.members[at].entropy = Entropy::from_seed(entropy.next_u64());
        self.members[at].expects_halt = false;
    }

    /// Reads a segment, subject to injected read errors and misdirected reads.
    pub fn read_segment(
        &mut self,
        env: &mut Environment,
        at: usize,
        segment: SegmentId,
        is_only_read: bool,
    ) -> Result<Vec<u8>, DiskError> {
        let name = &segment_name(segment);
        let member = &mut self.members[at];
        if member.take_failure(DiskFault::Read) {
            member.expects_halt = true;
            env.counters.hit("disk: read failed at boot");
            return Err(DiskError::new(DiskErrorKind::Io, name));
        }
        let mut content = member.disk.read(name)?;
        // Damage to the last write cannot be distinguished from a torn write.
        let [_, (last, end)] = member.log_writes;
        let known = match segment.cmp(&last) {
            std::cmp::Ordering::Less => content.len(),
            std::cmp::Ordering::Equal => usize::try_from(end).expect("segments are small"),
            std::cmp::Ordering::Greater => 0,
        };
        if member.misdirect_next_read
            && let Some((wrong, expected)) =
                crate::device::disk::misread(&mut content, known, &mut member.entropy)
        {
            member.misdirect_next_read = false;
            member.disk_damaged |= is_only_read;
            member.must_reject_log |= is_only_read;
            env.counters.hit("disk: misdirected read");
            env.note(&format!(
                "member {at} reads sector {wrong} of {name} where {expected} was asked for"
            ));
        }
        Ok(content)
    }
}

impl SimMember {
    /// Executes the first step of a log write, which puts the data into the page cache.
    fn write_log(
        &mut self,
        segment: SegmentId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), DiskError> {
        let name = segment_name(segment);
        if self.take_failure(DiskFault::Write) {
            return Err(failed(&name));
        }
        if self.misdirect_next_write {
            let Self { disk, entropy, .. } = self;
            if disk
                .write_to_wrong_sector(&name, offset, bytes, entropy)
                .is_some()
            {
                self.misdirect_next_write = false;
                (self.io_misdirected, self.disk_damaged) = (true, true);
                return Ok(());
            }
        }
        if extends_log(bytes) && self.log_writes[0] != (segment, offset) {
            self.log_writes = [(segment, offset), self.log_writes[0]];
        }
        self.disk.write(&name, offset, bytes)
    }

    /// Executes one step of creating a segment, like the production host. Returns true after the
    /// last one.
    fn prepare_step(
        &mut self,
        segment: SegmentId,
        bytes: u64,
        step: u32,
    ) -> Result<bool, DiskError> {
        let name = segment_name(segment);
        let temporary = unfinished_name(&name);
        match step {
            0 => self.disk.create(&temporary),
            1 => {
                if self.take_failure(DiskFault::Prepare) {
                    return Err(failed(&temporary));
                }
                let zeros = vec![0; usize::try_from(bytes).expect("small segments")];
                self.disk.write(&temporary, 0, &zeros)?;
            }
            2 => self.disk.sync(&temporary)?,
            3 => self.disk.rename(&temporary, &name)?,
            _ => {
                self.disk.sync_names();
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Executes one step of removing old segments. Returns true after the last one.
    fn remove_step(&mut self, before: SegmentId, work: &mut ActiveIo) -> Result<bool, DiskError> {
        if work.step == 0 {
            let names = self.disk.names().into_iter();
            let old = |name: &String| parse_segment_name(name).is_some_and(|id| id < before);
            work.to_unlink = names.filter(old).rev().collect();
        }
        match work.to_unlink.pop() {
            Some(name) => {
                self.disk.unlink(&name)?;
                Ok(false)
            }
            None => {
                self.disk.sync_names();
                Ok(true)
            }
        }
    }

    /// Returns true if the next operation of this kind must fail, and clears that fault.
    pub fn take_failure(&mut self, on: DiskFault) -> bool {
        self.next_disk_fault
            .take_if(|next_disk_fault| *next_disk_fault == on)
            .is_some()
    }
}

/// Returns the injected faults that may affect a backend operation.
fn applicable_faults(op: &DiskOp) -> &'static [DiskFault] {
    match op {
        DiskOp::Commit { .. } => &[DiskFault::Commit, DiskFault::CommitFull],
        DiskOp::StageWrite { .. } => &[DiskFault::Stage, DiskFault::StageFull],
        _ => &[],
    }
}

/// Returns the crash point before an operation that has not taken effect yet.
fn point_before(work: &ActiveIo) -> Option<CrashPoint> {
    if work.early.is_some() || work.step > 0 {
        return None;
    }
    match &work.op {
        DiskOp::Commit { .. } => Some(CrashPoint::CommitBegins),
        DiskOp::StageSeal { .. } => Some(CrashPoint::SealBegins),
        DiskOp::StageInstall { .. } => Some(CrashPoint::InstallBegins),
        _ => None,
    }
}

/// Returns the crash points after a successful step.
fn points_after(work: &ActiveIo, progress: &IoProgress) -> Vec<CrashPoint> {
    if matches!(progress, IoProgress::Done(Err(_))) {
        return Vec::new();
    }
    let mut points: Vec<CrashPoint> = step_point(work, progress).into_iter().collect();
    if let DiskOp::Commit { batch } = &work.op {
        let writes = |bucket| batch.writes.get(&bucket).into_iter().flatten();
        let marks = |name: &[u8]| writes(Bucket::Meta).any(|(key, _)| key[..] == *name);
        points.extend(marks(b"scheduledCompactRev").then_some(CrashPoint::CompactionAccepted));
        points.extend(marks(b"finishedCompactRev").then_some(CrashPoint::CompactionFinished));
        let removes = writes(Bucket::Key).any(|(_, value)| value.is_none());
        points.extend(removes.then_some(CrashPoint::CompactionSlice));
    }
    points
}

fn step_point(work: &ActiveIo, progress: &IoProgress) -> Option<CrashPoint> {
    Some(match &work.op {
        DiskOp::WalWrite { .. } if work.step == 0 => CrashPoint::LogWritten,
        DiskOp::WalWrite { .. } => CrashPoint::LogSynced,
        DiskOp::WalPrepare { .. } => match work.step {
            0 => CrashPoint::SegmentCreated,
            1 => CrashPoint::SegmentZeroed,
            2 => CrashPoint::SegmentSynced,
            3 => CrashPoint::SegmentRenamed,
            _ => CrashPoint::SegmentDurable,
        },
        DiskOp::WalRemove { .. } => match progress {
            IoProgress::More => CrashPoint::SegmentUnlinked,
            IoProgress::Done(_) => CrashPoint::SegmentsRemoved,
        },
        DiskOp::Commit { .. } => CrashPoint::Committed,
        DiskOp::SnapshotOpen { .. } => CrashPoint::SnapshotPinned,
        DiskOp::SnapshotRead { .. } => CrashPoint::SnapshotRead,
        DiskOp::StageOpen { .. } => CrashPoint::StageOpened,
        DiskOp::StageWrite { .. } => CrashPoint::StageWritten,
        DiskOp::StageSeal { .. } => CrashPoint::StageSealed,
        DiskOp::StageInstall { .. } => CrashPoint::StageInstalled,
        DiskOp::StageDrop { .. } => CrashPoint::StageDropped,
        DiskOp::Defragment { .. } => match progress {
            IoProgress::Done(Ok(DiskOutcome::Defragmentation)) => CrashPoint::RewritePart,
            IoProgress::Done(_) | IoProgress::More => CrashPoint::Rewritten,
        },
        DiskOp::SnapshotClose { .. } | DiskOp::RemoveReplaced | DiskOp::Read { .. } => return None,
    })
}

fn failed(what: &str) -> DiskError {
    DiskError::new(DiskErrorKind::Io, what)
}
