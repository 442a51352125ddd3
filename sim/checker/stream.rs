//! Checks a long history in overlapping segments.
//!
//! A first pass indexes the file (`survey`). The second pass checks all operations that were called
//! up to some time, the horizon (`segment`). It then fixes the older part of the order that it
//! found, and replaces that part by the resulting state (`checkpoint`). The rest is checked again
//! with the next segment, so clients need never be idle.
//!
//! Invariants:
//! - A history passes only if the fixed parts form one order that explains all of it.
//! - A fixed part may contain a wrong assumption about an unknown outcome, so a segment that fails
//!   proves nothing. A violation is reported only if it also follows from a checkpoint whose keys
//!   are the same in every order (`ambiguity`), with all other assumptions withdrawn. Otherwise the
//!   result is [`Guarantee::Undecided`].

use std::io::{BufRead, Seek};
use std::rc::Rc;

use crate::history::*;
use crate::{CheckOptions, CheckReport, Guarantee, Violation};

mod ambiguity;
mod checkpoint;
mod observations;
mod segment;
mod survey;
#[cfg(test)]
mod tests;

use checkpoint::Checkpoint;
use segment::HistorySegment;
use survey::Survey;

/// Number of blocks that a segment adds if the state is small.
const SEGMENT_BLOCKS: usize = 12;
/// Number of blocks before the horizon whose order is not fixed yet.
const OVERLAP_BLOCKS: usize = 2;
/// Search steps per line after which the next way to check a segment is tried.
const STEPS_PER_LINE: u64 = 100;

/// Sizes of the parts of a file that are in memory together, in lines.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentLimits {
    /// Size of a block, the unit in which the file is indexed and read.
    block_lines: usize,
    /// Size up to which a file is not segmented.
    short_lines_max: usize,
    /// Size up to which a file is checked as a whole after a segment has failed.
    whole_lines_max: usize,
    /// Maximum size of a segment. If more is needed, the result is undecided.
    segment_lines_max: usize,
}

impl Default for SegmentLimits {
    fn default() -> Self {
        SegmentLimits {
            block_lines: 500,
            short_lines_max: 50_000,
            whole_lines_max: 250_000,
            segment_lines_max: 250_000,
        }
    }
}

/// Way to check a segment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SegmentAttempt {
    /// Assumes that old operations with unknown outcome take no effect any more.
    Recent,
    /// Includes the old operations with unknown outcome.
    Complete,
    /// Also leaves out the pairs that later segments observe, which may be wrong.
    Local,
}

/// Implements [`crate::check_stream`].
pub(crate) fn check_in_segments(
    mut input: impl BufRead + Seek,
    options: &CheckOptions,
    limits: SegmentLimits,
) -> Result<CheckReport, ReadError> {
    // A pipe has no position and can be read only once.
    if let Ok(start) = input.stream_position() {
        if let Some(survey) = Survey::read(&mut input, limits)? {
            let mut checker = SegmentChecker {
                input: &mut input,
                survey: &survey,
                options,
                limits,
                report: survey.report.clone(),
            };
            if checker.report.is_ok() {
                checker.run()?;
            }
            if checker.report.is_ok() || survey.lines() > limits.whole_lines_max {
                return Ok(checker.report);
            }
        }
        survey::seek(&mut input, start)?;
    }
    Ok(crate::check(&History::read(input)?, options))
}

struct SegmentChecker<'c, R> {
    input: R,
    survey: &'c Survey,
    options: &'c CheckOptions,
    limits: SegmentLimits,
    report: CheckReport,
}

impl<R: BufRead + Seek> SegmentChecker<'_, R> {
    /// Checks segments until the file ends or one of them fails.
    fn run(&mut self) -> Result<(), ReadError> {
        let mut current = Rc::new(Checkpoint::new(&self.survey.meta));
        let (mut previous, mut certain) = (current.clone(), current.clone());
        while current.checked_blocks < self.survey.blocks() {
            // Each segment copies the state, so a large state needs long segments.
            let extra_lines = current.size().min(self.limits.segment_lines_max / 3);
            let end =
                current.checked_blocks + SEGMENT_BLOCKS + extra_lines / self.limits.block_lines;
            let later = end + OVERLAP_BLOCKS;
            let attempts = [
                (&current, end, SegmentAttempt::Recent),
                (&current, later, SegmentAttempt::Complete),
                (&previous, later, SegmentAttempt::Complete),
                (&certain, later, SegmentAttempt::Local),
            ];
            let mut outcome = Err(None);
            for (from, end, attempt) in attempts {
                if outcome.is_err() && self.fits(from, end) {
                    outcome = self.attempt(from, end, attempt)?.map_err(Some);
                }
            }
            match outcome {
                Ok(next) => previous = std::mem::replace(&mut current, Rc::new(next)),
                Err(suspicion) => return self.conclude(&certain, later, suspicion),
            }
            if current.ambiguity.is_empty() {
                certain = current.clone();
            }
        }
        Ok(())
    }

    fn fits(&self, from: &Checkpoint, end: usize) -> bool {
        let blocks = end
            .min(self.survey.blocks())
            .saturating_sub(from.loaded_blocks);
        from.ops.len() + from.watches.len() + blocks * self.limits.block_lines
            <= self.limits.segment_lines_max
    }

    /// Checks the lines from a checkpoint to block `end`, and returns the next checkpoint.
    fn attempt(
        &mut self,
        from: &Checkpoint,
        end: usize,
        attempt: SegmentAttempt,
    ) -> Result<Result<Checkpoint, Violation>, ReadError> {
        let mut from = from.clone();
        if attempt != SegmentAttempt::Recent {
            from.restore_dormant();
        }
        self.survey.load(&mut self.input, &mut from, end)?;
        let mut options = self.options.clone();
        let lines = (from.ops.len() + from.watches.len()) as u64;
        let mut segment = HistorySegment::new(from, self.survey, end, &options);
        if attempt != SegmentAttempt::Local {
            options.steps_max = options.steps_max.min(STEPS_PER_LINE * lines);
            segment.add_later_observations();
        }
        Ok(segment.advance(&options, &mut self.report))
    }

    /// Reports the violations that follow from a certain checkpoint, or that none can be proven.
    fn conclude(
        &mut self,
        certain: &Checkpoint,
        end: usize,
        suspicion: Option<Violation>,
    ) -> Result<(), ReadError> {
        if self.fits(certain, end) {
            let mut from = certain.clone();
            self.survey.load(&mut self.input, &mut from, end)?;
            from.relax(self.options);
            let segment = HistorySegment::new(from, self.survey, end, self.options);
            self.report.violations = segment.violations(self.options);
        }
        if self.report.is_ok() {
            self.report.violations.push(match suspicion {
                Some(found) => Violation {
                    guarantee: Guarantee::Undecided,
                    text: format!(
                        "gave up: unknown outcomes in earlier segments may explain this: {}",
                        found.text
                    ),
                    ..found
                },
                None => Violation {
                    guarantee: Guarantee::Undecided,
                    ops: Vec::new(),
                    time: self.survey.time_after(end),
                    text: format!(
                        "gave up: a segment needs more than {} lines",
                        self.limits.segment_lines_max
                    ),
                },
            });
        }
        Ok(())
    }
}
