//! Indexes a history file, and collects the facts about later lines that each segment needs.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, Seek, SeekFrom};

use super::checkpoint::Checkpoint;
use super::observations::*;
use super::{SEGMENT_BLOCKS, SegmentLimits};
use crate::history::*;
use crate::model::leases_of;
use crate::prepare::{format_violation, kind_of};
use crate::{CheckOptions, CheckReport, Guarantee, OpEffect, Violation};

/// Consecutive records of the file.
#[derive(Default)]
struct LineBlock {
    /// Position in the file, in bytes.
    offset: u64,
    records: usize,
    /// Latest time in this block and all earlier ones.
    time: Time,
    /// Number of blocks that contain all lines which began up to `time`, except for `late_ops`.
    complete_at: usize,
    /// Oldest state that this block or a later one needs.
    oldest_revision: i64,
    /// Operations that were called during this block, and written more than a segment later.
    late_ops: Vec<Operation>,
}

/// Set of mostly consecutive numbers, as the first and last of each run.
#[derive(Default)]
struct NumberRuns(BTreeMap<u64, u64>);

impl NumberRuns {
    fn contains(&self, number: u64) -> bool {
        let run = self.0.range(..=number).next_back();
        run.is_some_and(|(_, last)| number <= *last)
    }

    /// Adds a number. Returns false if it was present.
    fn insert(&mut self, number: u64) -> bool {
        if self.contains(number) {
            return false;
        }
        let next = number.checked_add(1).and_then(|next| self.0.remove(&next));
        let before = self.0.range(..number).next_back();
        let before = before.filter(|(_, last)| **last + 1 == number);
        self.0.insert(
            before.map_or(number, |(first, _)| *first),
            next.unwrap_or(number),
        );
        true
    }
}

/// Index of a file.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) meta: Meta,
    /// Numbers of lines, and the first violation of a rule that spans the file.
    pub(super) report: CheckReport,
    /// An observed pair for each revision that no acknowledged write produced.
    pub(super) unclaimed_pairs: BTreeMap<i64, KeyValue>,
    /// Latest time at which an operation can use each lease.
    pub(super) lease_uses: BTreeMap<i64, Time>,
    /// Compacted revisions that cancelled a watch.
    pub(super) cancellations: BTreeSet<i64>,
    blocks: Vec<LineBlock>,
    late_ids: BTreeSet<u64>,
    ids: NumberRuns,
    claimed: NumberRuns,
    closed_streams: BTreeSet<(u64, u64)>,
    /// Block and oldest state of the watches without a response, by stream and id. A watch that is
    /// only cancelled needs no state.
    fresh_watches: BTreeMap<(u64, u64), BTreeMap<i64, (usize, i64)>>,
}

fn seek_error(error: io::Error) -> ReadError {
    ReadError {
        line: 1,
        text: format!("cannot read the file again: {error}"),
    }
}

/// Moves to a position in the file.
pub(super) fn seek(input: &mut impl Seek, offset: u64) -> Result<(), ReadError> {
    input
        .seek(SeekFrom::Start(offset))
        .map(drop)
        .map_err(seek_error)
}

impl Survey {
    /// Reads the file. Returns `None` if it is short, has a log, or is not in order of completion.
    pub(super) fn read(
        input: impl BufRead + Seek,
        limits: SegmentLimits,
    ) -> Result<Option<Survey>, ReadError> {
        let mut survey = Survey::default();
        let mut reader = Reader::new(input);
        for records in 0.. {
            if records % limits.block_lines == 0 {
                survey.blocks.push(LineBlock {
                    offset: reader.input_mut().stream_position().map_err(seek_error)?,
                    time: survey.blocks.last().map_or(0, |block| block.time),
                    complete_at: survey.blocks.len() + 1,
                    oldest_revision: i64::MAX,
                    ..LineBlock::default()
                });
            }
            let Some(record) = reader.next() else { break };
            survey.last_block().records += 1;
            let is_in_order = match record? {
                Record::Meta(meta) => {
                    survey.meta = meta;
                    records == 0
                }
                Record::Op(op) => {
                    survey.add_op(op);
                    survey.late_ids.len() <= limits.segment_lines_max / 4
                }
                Record::Watch(line) => survey.add_watch(&line),
                Record::Commit(_) => false,
            };
            if !is_in_order {
                return Ok(None);
            }
        }
        let mut oldest = i64::MAX;
        for block in survey.blocks.iter_mut().rev() {
            oldest = oldest.min(block.oldest_revision);
            block.oldest_revision = oldest;
        }
        let is_mostly_in_order = survey.late_ids.len() <= survey.lines() / 10;
        Ok((is_mostly_in_order && survey.lines() > limits.short_lines_max).then_some(survey))
    }

    fn last_block(&mut self) -> &mut LineBlock {
        self.blocks.last_mut().expect("a block precedes each line")
    }

    /// Notes the times of a line. Returns the block of its start if that is too far back.
    fn add_times(&mut self, start: Time, end: Time) -> Option<usize> {
        let block = self.last_block();
        block.time = block.time.max(end);
        let first = self.blocks.partition_point(|block| block.time < start);
        let count = self.blocks.len();
        if count - first > SEGMENT_BLOCKS {
            return Some(first);
        }
        for block in &mut self.blocks[first..] {
            block.complete_at = count;
        }
        None
    }

    fn require_state(&mut self, block: usize, revision: i64) {
        let oldest = &mut self.blocks[block].oldest_revision;
        *oldest = revision.min(*oldest);
    }

    fn add_pair(&mut self, kv: &KeyValue) {
        let revision = kv.mod_revision;
        if revision > self.meta.revision && !self.claimed.contains(revision as u64) {
            self.unclaimed_pairs
                .entry(revision)
                .or_insert_with(|| kv.clone());
        }
    }

    fn add_op(&mut self, op: Operation) {
        self.report.ops += 1;
        self.report.unknown += usize::from(op.ret.is_none());
        let kind = match self.ids.insert(op.id) {
            true => kind_of(&op, &CheckOptions::default()),
            false => Err(format_violation(&op, "its id is used twice".into())),
        };
        match kind {
            Ok(OpEffect::Write(revision)) => {
                self.claimed.insert(revision as u64);
                self.unclaimed_pairs.remove(&revision);
            }
            Err(violation) if self.report.is_ok() => self.report.violations.push(violation),
            Ok(_) | Err(_) => (),
        }
        let mut leases = BTreeSet::new();
        leases_of(&op.request, &mut leases);
        op.executed().for_each(|(request, reply)| match reply {
            Reply::LeaseGrant(lease) => leases.extend([lease.id]),
            Reply::LeaseLeases(list) => leases.extend(&list.leases),
            _ => pairs_of(request, reply)
                .iter()
                .for_each(|kv| self.add_pair(kv)),
        });
        for lease in leases {
            let last = self.lease_uses.entry(lease).or_default();
            *last = op.ret.unwrap_or(Time::MAX).max(*last);
        }
        self.require_state(self.blocks.len() - 1, oldest_read(&op));
        if let Some(block) = self.add_times(op.call, op.ret.unwrap_or(op.call)) {
            self.late_ids.insert(op.id);
            self.blocks[block].late_ops.push(op);
        }
    }

    /// Notes a watch line. Returns false if it is far from its place in time.
    fn add_watch(&mut self, line: &WatchRecord) -> bool {
        self.report.watch_lines += 1;
        let key @ (client, stream) = (line.client, line.stream);
        if self.closed_streams.contains(&key) && self.report.is_ok() {
            let text =
                format!("client {client} stream {stream}: response after the stream was closed");
            self.report.violations.push(Violation {
                guarantee: Guarantee::WatchLifetime,
                ops: Vec::new(),
                time: line.time,
                text,
            });
        }
        let required = (self.blocks.len() - 1, oldest_watched(line));
        let fresh = self.fresh_watches.entry(key).or_default();
        match &line.item {
            WatchItem::Created(created) if created.canceled => (),
            WatchItem::Created(created) => {
                fresh.insert(created.watch_id, required);
            }
            WatchItem::Response(response) => {
                let started: Vec<_> = match response.watch_id {
                    -1 => std::mem::take(fresh).into_values().collect(),
                    id => fresh.remove(&id).into_iter().collect(),
                };
                for (block, revision) in started.into_iter().chain([required]) {
                    self.require_state(block, revision);
                }
                for event in &response.events {
                    let written = (event.kind == EventKind::Put).then_some(&event.kv);
                    event
                        .prev_kv
                        .iter()
                        .chain(written)
                        .for_each(|kv| self.add_pair(kv));
                }
            }
            WatchItem::Canceled(canceled) => {
                fresh.remove(&canceled.watch_id);
                self.cancellations.insert(canceled.compact_revision);
            }
            WatchItem::Closed => {
                self.fresh_watches.remove(&key);
                self.closed_streams.insert(key);
            }
        }
        self.add_times(line.time, line.time).is_none()
    }

    pub(super) fn lines(&self) -> usize {
        self.report.ops + self.report.watch_lines
    }

    pub(super) fn blocks(&self) -> usize {
        self.blocks.len()
    }

    /// Returns the latest time in the first `blocks` blocks.
    pub(super) fn time_after(&self, blocks: usize) -> Time {
        self.blocks[blocks.clamp(1, self.blocks.len()) - 1].time
    }

    /// Returns the oldest state that the lines after the first `blocks` blocks need.
    pub(super) fn oldest_revision_after(&self, blocks: usize) -> i64 {
        self.blocks
            .get(blocks)
            .map_or(i64::MAX, |block| block.oldest_revision)
    }

    /// Reads blocks until the checkpoint has all lines that began up to `time_after(end)`.
    pub(super) fn load(
        &self,
        input: &mut (impl BufRead + Seek),
        into: &mut Checkpoint,
        end: usize,
    ) -> Result<(), ReadError> {
        let complete_at = self.blocks[end.min(self.blocks.len()) - 1].complete_at;
        while into.loaded_blocks < complete_at {
            let block = &self.blocks[into.loaded_blocks];
            seek(input, block.offset)?;
            let mut reader = Reader::new(&mut *input);
            for _ in 0..block.records {
                match reader.next() {
                    Some(Ok(Record::Op(op))) if !self.late_ids.contains(&op.id) => {
                        into.ops.push(op)
                    }
                    Some(Ok(Record::Watch(line))) => into.watches.push(line),
                    Some(Ok(Record::Op(_) | Record::Meta(_))) => (),
                    Some(Ok(Record::Commit(_)) | Err(_)) | None => {
                        return Err(seek_error(io::Error::other("it changed during the check")));
                    }
                }
            }
            into.ops.extend_from_slice(&block.late_ops);
            into.loaded_blocks += 1;
        }
        Ok(())
    }
}
