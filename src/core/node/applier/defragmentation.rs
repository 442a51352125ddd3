//! Rewrites the store without its free pages, on request of a client or automatically if too much
//! of the file is free.
//!
//! The store is rewritten in parts with a pause after each, so that commits and log writes can use
//! the disk in between. No operation waits for more than one part. An automatic defragmentation
//! pauses longer. The delay before the next one is a multiple of its duration, so that it uses only
//! a small share of the disk's time.
//!
//! A call that arrives during a defragmentation waits for it. Records that are removed after they
//! were copied leave free pages, so the call waits for one more if the new file is too large.
//!
//! Invariants: at most one defragmentation runs at a time. A snapshot to be installed waits for at
//! most one part and then ends the defragmentation, because the snapshot replaces the file.
//! Replaced files are removed once this actor and the read workers no longer read them. No part
//! starts during a removal, because the copy may need the disk space and the address space.

use std::{mem, time::Duration};

use fated_proto::etcdserverpb::{AlarmType, DefragmentResponse};

use super::{Applier, waste::DefragmentSchedule};
use crate::{
    backend::Backend,
    kernel::{
        ApiError, BackendSize, CallId, Context, DiskError, DiskErrorKind, DiskOp, DiskOutcome,
        Effect, Fault, Instant, Response, Ticket,
        effect::{Caller, LogLevel, LogLine},
    },
    node::{
        DefragmentRules,
        mail::{FrontendInput, Mail},
    },
};

/// Pause after a part, as a multiple of the part's duration. Automatic defragmentations use
/// `AUTOMATIC_PAUSE_FACTOR`. `PAUSE_MAX` limits both.
const PAUSE_FACTOR: u32 = 1;
const AUTOMATIC_PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Maximum number of calls that arrive during one defragmentation, including cancelled ones.
/// Suffices for a client that retries every five seconds for an hour.
const LATE_CALLS_MAX: usize = 1024;

/// State of the current defragmentation, and of the check for free space.
#[derive(Debug)]
pub(super) struct Defragmentation {
    pub(super) waste: DefragmentSchedule,
    run: Option<DefragmentationRun>,
    /// Pending removals of replaced files.
    removals: Vec<Ticket>,
    /// Revision of the last compaction that had ended before a completed defragmentation began.
    packed_revision: i64,
}

/// A defragmentation in progress.
#[derive(Debug)]
struct DefragmentationRun {
    /// Calls that requested it. Empty if it is automatic.
    calls: Vec<CallId>,
    /// Calls that arrived after its start.
    late_calls: Vec<CallId>,
    /// Revision of the last compaction that had ended at its start.
    packed_revision: i64,
    started_at: Instant,
    /// Disk operation of the current part.
    part: Option<Ticket>,
    part_started_at: Instant,
    /// Start time of the next part.
    next: Instant,
}

impl Defragmentation {
    /// Creates the state without a defragmentation in progress.
    pub(super) fn new(rules: DefragmentRules) -> Self {
        Self {
            waste: DefragmentSchedule::new(rules),
            run: None,
            removals: Vec::new(),
            packed_revision: 0,
        }
    }

    /// Returns true if no run is in progress, and each replaced file is removed.
    pub(super) fn is_idle(&self) -> bool {
        self.run.is_none() && self.removals.is_empty()
    }

    /// Returns true if a defragmentation is in progress, including the pauses between its parts.
    pub(super) fn is_running(&self) -> bool {
        self.run.is_some()
    }

    /// Returns the time at which `continue_defragmentation` is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match &self.run {
            Some(run) => (run.part.is_none() && self.removals.is_empty()).then_some(run.next),
            None => self.waste.due(),
        }
    }

    fn is_part(&self, ticket: Ticket) -> bool {
        self.run
            .as_ref()
            .is_some_and(|run| run.part == Some(ticket))
    }
}

impl<B: Backend> Applier<B> {
    pub(super) fn on_defragment(&mut self, call: CallId, cx: &mut Context<'_, Mail>) {
        let is_full = |run: &DefragmentationRun| run.late_calls.len() >= LATE_CALLS_MAX;
        if self.defragmentation.run.as_ref().is_some_and(is_full) || self.install.is_some() {
            let result = Err(ApiError::TooManyRequests);
            cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
            return;
        }
        self.cut(cx);
        match &mut self.defragmentation.run {
            Some(run) => run.late_calls.push(call),
            None => self.begin_defragmentation(vec![call], cx),
        }
    }

    fn begin_defragmentation(&mut self, calls: Vec<CallId>, cx: &mut Context<'_, Mail>) {
        self.defragmentation.run = Some(DefragmentationRun {
            calls,
            late_calls: Vec::new(),
            packed_revision: self.machine.store().compaction_finished(),
            started_at: cx.now,
            part: None,
            part_started_at: cx.now,
            next: cx.now,
        });
        self.defragmentation.waste.clear();
        self.log_with_db_size(LogLevel::Info, "defragmenting", Vec::new(), cx);
        self.continue_defragmentation(cx);
    }

    /// Requires a defragmentation while a member has raised the NOSPACE alarm, if a compaction has
    /// ended since the last one. Otherwise partly filled pages could keep the alarm raised forever.
    pub(super) fn update_required_defragmentation(&mut self) {
        let finished = self.machine.store().compaction_finished();
        let alarms = self.machine.alarms();
        let is_required = finished > self.defragmentation.packed_revision
            && !self.is_compacting()
            && !alarms.by_members(AlarmType::Nospace).is_empty();
        self.defragmentation.waste.set_required(is_required);
    }

    /// Starts a due automatic defragmentation, or the next part of the current one.
    pub(super) fn continue_defragmentation(&mut self, cx: &mut Context<'_, Mail>) {
        let deadline = self.defragmentation.deadline();
        if self.install.is_some() || deadline.is_none_or(|due| due > cx.now) {
            return;
        }
        let Some(run) = &mut self.defragmentation.run else {
            self.begin_defragmentation(Vec::new(), cx);
            return;
        };
        let ticket = self.tickets.issue();
        run.part = Some(ticket);
        run.part_started_at = cx.now;
        let bytes_max = self.defragmentation.waste.rules().part_bytes;
        let op = DiskOp::Defragment { bytes_max };
        cx.emit(Effect::Disk { ticket, op });
    }

    /// Handles the completion of a disk operation of the defragmentation. Returns false for any
    /// other ticket.
    pub(super) fn on_defragmentation_done(
        &mut self,
        ticket: Ticket,
        outcome: &Result<DiskOutcome, DiskError>,
        cx: &mut Context<'_, Mail>,
    ) -> Result<bool, Fault> {
        let removals = self.defragmentation.removals.len();
        self.defragmentation.removals.retain(|own| *own != ticket);
        if self.defragmentation.removals.len() < removals {
            return match outcome {
                Ok(_) => Ok(true),
                Err(error) => Err(error.clone().into()),
            };
        }
        if !self.defragmentation.is_part(ticket) {
            return Ok(false);
        }
        match outcome {
            Ok(DiskOutcome::Backend(size)) => self.on_defragmented(*size, cx)?,
            Ok(_) => self.on_part_done(cx),
            Err(error) if error.is_shortage() => {
                // The copy could not be written, or is damaged. The store itself is unchanged.
                self.log_with_db_size(
                    LogLevel::Warn,
                    "failed to defragment",
                    vec![("error", error.to_string())],
                    cx,
                );
                self.defragmentation.waste.on_disk_full(cx.now);
                let reply = match error.kind == DiskErrorKind::Full {
                    true => ApiError::DefragmentDiskFull,
                    false => ApiError::DefragmentRefused,
                };
                self.end_defragmentation(Err(reply), cx);
                self.defragmentation.waste.update(self.size, cx.now);
            }
            Err(error) => return Err(error.clone().into()),
        }
        // A snapshot that arrived meanwhile may have waited for this part only.
        self.maybe_install(cx);
        Ok(true)
    }

    fn on_part_done(&mut self, cx: &mut Context<'_, Mail>) {
        if let Some(run) = &mut self.defragmentation.run {
            run.part = None;
            let duration = cx.now.since(run.part_started_at);
            let factor = match run.calls.is_empty() && run.late_calls.is_empty() {
                false => PAUSE_FACTOR,
                true => AUTOMATIC_PAUSE_FACTOR,
            };
            run.next = cx.now.after(duration.saturating_mul(factor).min(PAUSE_MAX));
        }
    }

    fn on_defragmented(
        &mut self,
        size: BackendSize,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let before = self.size;
        if size != BackendSize::default() {
            self.size = size;
        }
        self.machine.refresh()?;
        self.reads.on_file_replaced();
        self.remove_replaced(cx);
        self.report_load(cx);
        let started_at = self.defragmentation.run.as_ref().map(|run| run.started_at);
        let duration = started_at.map_or(Duration::ZERO, |started_at| cx.now.since(started_at));
        let fields = vec![
            ("db-size-bytes-before", before.file_bytes.to_string()),
            ("took", format!("{duration:?}")),
        ];
        self.log_with_db_size(
            LogLevel::Info,
            "finished defragmenting directory",
            fields,
            cx,
        );
        if let Some(run) = &self.defragmentation.run {
            self.defragmentation.packed_revision = run.packed_revision;
        }
        self.update_required_defragmentation();
        let is_too_large = self.defragmentation.waste.is_too_large(self.size);
        let run = self.defragmentation.run.as_mut().filter(|_| is_too_large);
        let waiting = run.map_or_else(Vec::new, |run| mem::take(&mut run.late_calls));
        self.end_defragmentation(Ok(()), cx);
        let waste = &mut self.defragmentation.waste;
        waste.on_defragmented(duration, self.size, cx.now);
        if !waiting.is_empty() {
            self.begin_defragmentation(waiting, cx);
        }
        Ok(())
    }

    /// Ends the defragmentation and sends the result to the calls that wait for it.
    fn end_defragmentation(&mut self, result: Result<(), ApiError>, cx: &mut Context<'_, Mail>) {
        let run = self.defragmentation.run.take();
        self.defragmentation.waste.clear();
        let calls = run.into_iter().flat_map(|run| [run.calls, run.late_calls]);
        for call in calls.flatten() {
            let result = result.map(|()| Response::Defragment(DefragmentResponse::default()));
            cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
        }
    }

    /// Returns true if the defragmentation does not block the installation of a snapshot. A running
    /// part blocks it. Between two parts, the defragmentation ends with an error for its calls, as
    /// if it had been requested after the snapshot.
    pub(super) fn try_abort_for_snapshot(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        let Some(run) = &self.defragmentation.run else {
            return true;
        };
        if run.part.is_some() {
            return false;
        }
        self.end_defragmentation(Err(ApiError::TooManyRequests), cx);
        true
    }

    /// Removes the files that this actor no longer reads.
    pub(super) fn remove_replaced(&mut self, cx: &mut Context<'_, Mail>) {
        let ticket = self.tickets.issue();
        self.defragmentation.removals.push(ticket);
        let op = DiskOp::RemoveReplaced;
        cx.emit(Effect::Disk { ticket, op });
    }

    #[track_caller]
    fn log_with_db_size(
        &self,
        level: LogLevel,
        message: &str,
        more: Vec<(&'static str, String)>,
        cx: &mut Context<'_, Mail>,
    ) {
        let mut fields = vec![
            ("current-db-size-bytes", self.size.file_bytes.to_string()),
            (
                "current-db-size-in-use-bytes",
                self.size.used_bytes.to_string(),
            ),
        ];
        fields.extend(more);
        cx.emit(Effect::Log(LogLine {
            level,
            caller: Caller::here(),
            message: message.to_owned(),
            fields,
        }));
    }
}
