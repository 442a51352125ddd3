//! Reads large ranges in parts and alternates between them, so that they block neither writes nor
//! each other.
//!
//! Two operations are not divided and delay other work, as in etcd: a range within a transaction,
//! because the whole transaction is served at one position of the log, and sorting a response.
//!
//! Invariants: all parts of a range are read at the revision of the first one. A compaction does
//! not remove records that a range in progress still reads. If the collected records exceed
//! `RANGES_BYTES_MAX`, only the oldest range continues.

use std::collections::VecDeque;

use fated_proto::etcdserverpb::RangeRequest;

use super::{Applier, Mail};
use crate::{
    apply::split_error,
    backend::Backend,
    bound,
    kernel::{CallId, Context, Fault, Identity},
    mvcc::{PartLimits, RangeWalk},
    node::mail::FrontendInput,
};

/// Ranges in progress.
#[derive(Debug)]
pub(super) struct RangeScheduler {
    /// Size of the first part, if the range is known to have no more keys than that.
    first: PartLimits,
    /// Size of all other parts.
    part: PartLimits,
    tasks: VecDeque<RangeTask>,
    /// Number of calls and entries handled since the last part was read.
    other_work: usize,
}

#[derive(Debug)]
struct RangeTask {
    call: CallId,
    identity: Identity,
    request: RangeRequest,
    walk: RangeWalk,
}

impl RangeScheduler {
    pub fn new(first: PartLimits, part: PartLimits) -> Self {
        let tasks = VecDeque::new();
        Self {
            first,
            part,
            tasks,
            other_work: 0,
        }
    }

    /// Counts calls or entries that were handled.
    pub fn count_other_work(&mut self, other_work: usize) {
        self.other_work = self.other_work.saturating_add(other_work);
    }

    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Returns true if a range in progress reads records that a compaction to this revision
    /// removes.
    pub fn reads_below(&self, compacted: i64) -> bool {
        let below = |task: &RangeTask| task.walk.revision() < compacted;
        self.tasks.iter().any(below)
    }

    fn bytes(&self) -> usize {
        self.tasks.iter().map(|task| task.walk.bytes()).sum()
    }
}

impl<B: Backend> Applier<B> {
    /// Starts a range. A small one is completed at once.
    pub(super) fn start_range(
        &mut self,
        call: CallId,
        identity: Identity,
        request: RangeRequest,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        match split_error(self.machine.range_walk(&request))? {
            Ok(walk) => {
                let first = self.ranges.first;
                let part = match self.machine.walk_is_within(&walk, first.keys_max) {
                    true => first,
                    false => self.ranges.part,
                };
                let task = RangeTask {
                    call,
                    identity,
                    request,
                    walk,
                };
                self.range_part(task, part, cx)
            }
            Err(error) => {
                let result = Err(error);
                self.metrics.on_read(&result, true);
                cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
                Ok(())
            }
        }
    }

    /// Continues with the ranges in progress. The number of parts grows with the number of calls
    /// and entries handled since the last time, and is at least one.
    pub(super) fn continue_ranges(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        if self.install.is_some() {
            return Ok(());
        }
        let other_work = std::mem::take(&mut self.ranges.other_work);
        let parts = 1 + other_work / bound!(limits::CALLS_PER_RANGE_PART);
        for _ in 0..parts.min(bound!(limits::RANGE_PARTS_MAX)) {
            match self.ranges.tasks.pop_front() {
                Some(task) => self.range_part(task, self.ranges.part, cx)?,
                None => break,
            }
        }
        Ok(())
    }

    fn range_part(
        &mut self,
        mut task: RangeTask,
        part: PartLimits,
        cx: &mut Context<'_, Mail>,
    ) -> Result<(), Fault> {
        let step = self.machine.continue_walk(&mut task.walk, part);
        let result = match split_error(step)? {
            Ok(true) => {
                // If too much is collected, only the oldest range continues until it is complete.
                let is_over_budget =
                    self.ranges.bytes() + task.walk.bytes() >= bound!(limits::RANGES_BYTES_MAX);
                match is_over_budget {
                    true => self.ranges.tasks.push_front(task),
                    false => self.ranges.tasks.push_back(task),
                }
                return Ok(());
            }
            // Permissions may have changed since the range started.
            Ok(false) => self
                .machine
                .admits_range(&task.identity, &task.request)
                .map(|()| self.machine.range_answer(&task.request, task.walk)),
            Err(error) => Err(error),
        };
        let call = task.call;
        self.metrics.on_read(&result, true);
        cx.send(Mail::Frontend(FrontendInput::Answer { call, result }));
        Ok(())
    }

    /// Restarts every range in progress, because the state was replaced.
    pub(super) fn restart_ranges(&mut self, cx: &mut Context<'_, Mail>) -> Result<(), Fault> {
        for task in std::mem::take(&mut self.ranges.tasks) {
            self.start_range(task.call, task.identity, task.request, cx)?;
        }
        Ok(())
    }
}
