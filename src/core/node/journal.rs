//! The actor that owns the log on disk. It batches records that arrive during a write into the next
//! write, and releases mail only when everything before it is durable.
//!
//! Inputs: `JournalInput`. Timers: none, but it records since when it waits for the disk.
//! Invariants:
//! - At most one write round is in progress. The `then` mail of a round is delivered when all its
//!   writes are complete.
//! - The term of a vote is durable before the write of that vote. A member whose last write is
//!   damaged then still has the latest term in which it may have voted.
//! - An entry is durable only with the commit index that came with it, as far as the log reaches.
//!   A restarted member acknowledges such an entry without a write, and changes of membership take
//!   that as proof of the commit index.
//! - A segment is written only after its preparation completed.
//! - A failed operation halts the member, because the state on disk after a failed fsync is
//!   undefined.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{
    mail::{Append, JournalInput, Mail},
    ticket::{TicketOwner, Tickets},
};
use crate::{
    bound,
    kernel::{
        Context, DiskError, DiskOp, DiskOutcome, Effect, Fault, Instant, LogIndex, SegmentId, Term,
        Ticket,
    },
    mutant,
    raft::{Amnesia, Entry, HardState, SnapshotMeta},
    wal::{Encoder, Format, Record},
};

/// Number of queued items that fill a round, unless single entries are larger. An item is never
/// divided between writes, and must fit into one segment.
const ITEMS_PER_ROUND: usize = 4;

/// The actor that owns the log on disk.
#[derive(Debug)]
pub struct Journal {
    encoder: Encoder,
    tickets: Tickets,
    /// Records that wait for the next round.
    queue: VecDeque<JournalItem>,
    /// Writes of the current round that have not completed.
    pending_writes: BTreeSet<Ticket>,
    /// Mail to deliver when the current round is complete.
    then: Vec<Mail>,
    pending_segments: BTreeMap<Ticket, SegmentId>,
    pending_removal: Option<Ticket>,
    /// Time since which the disk has made no progress on pending log operations.
    pending_since: Option<Instant>,
    /// Rounds that remain until a vote in a new term is durable.
    vote_rounds: u8,
    /// Latest format for which a record was queued.
    queued_format: Format,
}

#[derive(Debug)]
enum JournalItem {
    Append(Append),
    Snapshot {
        meta: SnapshotMeta,
        keep_after: LogIndex,
        then: Vec<Mail>,
    },
    Format(Format),
    /// The commit index is the largest possible one until the record is encoded.
    Amnesia(HardState, Option<Amnesia>),
}

impl JournalItem {
    /// Returns the term of the vote that raft has cast, if this item has one.
    fn vote_term(&self) -> Option<Term> {
        let Self::Append(append) = self else {
            return None;
        };
        let state = append.hard_state?;
        state.vote.map(|_| state.term)
    }

    /// Returns the number of bytes that the records of this item take in the log.
    fn bytes(&self) -> u64 {
        match self {
            Self::Append(append) => {
                let entries = append.entries.iter();
                let entries: u64 = entries
                    .map(|entry| Record::Entry(entry).encoded_bytes())
                    .sum();
                let hard_state = append.hard_state.as_ref();
                entries + hard_state.map_or(0, |state| Record::HardState(state).encoded_bytes())
            }
            Self::Snapshot { meta, .. } => Record::Snapshot(meta).encoded_bytes(),
            Self::Amnesia(state, amnesia) => Record::Amnesia(state, *amnesia).encoded_bytes(),
            Self::Format(format) => Record::Format(*format).encoded_bytes(),
        }
    }
}

impl Journal {
    /// Creates a journal that continues at the position of the encoder.
    pub fn new(encoder: Encoder) -> Self {
        Self {
            encoder,
            tickets: Tickets::new(TicketOwner::Journal),
            queue: VecDeque::new(),
            pending_writes: BTreeSet::new(),
            then: Vec::new(),
            pending_segments: BTreeMap::new(),
            pending_removal: None,
            pending_since: None,
            vote_rounds: 0,
            queued_format: Format::default(),
        }
    }

    /// Prepares the first segments and replaces the torn end of an earlier run.
    pub fn start(&mut self, cx: &mut Context<'_, Mail>) {
        self.prepare(0, cx);
        self.write(cx);
    }

    /// Handles one input.
    pub fn on_input(&mut self, input: JournalInput, cx: &mut Context<'_, Mail>) {
        match input {
            JournalInput::Append(append) => self.queue_append(append),
            JournalInput::Snapshot {
                meta,
                keep_after,
                then,
            } => {
                self.queue.push_back(JournalItem::Snapshot {
                    meta,
                    keep_after,
                    then,
                });
            }
            JournalInput::Amnesia {
                term,
                vote,
                amnesia,
            } => {
                let commit = LogIndex::new(u64::MAX);
                let item = JournalItem::Amnesia(HardState { term, vote, commit }, amnesia);
                self.queue.push_back(item);
            }
            JournalInput::Remove { keep_after } => self.remove_old_segments(keep_after, cx),
            JournalInput::Done { ticket, outcome } => self.on_done(ticket, outcome, cx),
        }
    }

    /// Queues a format record if the log does not declare this format yet.
    pub fn ensure_format(&mut self, format: Format) {
        if format > self.queued_format.max(self.encoder.format()) {
            self.queued_format = format;
            self.queue.push_back(JournalItem::Format(format));
        }
    }

    /// Queues an append as items of limited size. Each one has the hard state, with a commit index
    /// up to its last entry. The last one has the mail.
    fn queue_append(&mut self, mut append: Append) {
        while let Some(count) = split_position(&append.entries) {
            let last = append.entries[count - 1].id.index;
            let hard_state = append.hard_state.map(|state| HardState {
                commit: state.commit.min(last),
                ..state
            });
            self.queue.push_back(JournalItem::Append(Append {
                entries: append.entries.drain(..count).collect(),
                hard_state,
                then: Vec::new(),
            }));
        }
        self.queue.push_back(JournalItem::Append(append));
    }

    fn on_done(
        &mut self,
        ticket: Ticket,
        outcome: Result<DiskOutcome, DiskError>,
        cx: &mut Context<'_, Mail>,
    ) {
        if let Err(error) = outcome
            && !mutant!("failed-sync-ignored")
        {
            cx.emit(Effect::Halt(Fault::Disk(error)));
            return;
        }
        if self.pending_removal == Some(ticket) {
            self.pending_removal
                .take_if(|_| !mutant!("segments-removed-only-once"));
            return;
        }
        if let Some(segment) = self.pending_segments.remove(&ticket) {
            self.encoder.on_prepared(segment);
            return;
        }
        assert!(
            self.pending_writes.remove(&ticket),
            "completion of an unknown log write"
        );
        if self.pending_writes.is_empty() {
            self.pending_since = None;
            self.vote_rounds = self.vote_rounds.saturating_sub(1);
            self.encoder.on_durable();
            self.release(cx);
        }
    }

    fn release(&mut self, cx: &mut Context<'_, Mail>) {
        for mail in self.then.drain(..) {
            cx.send(mail);
        }
    }

    /// Starts the next round if none is in progress. Returns true if it did.
    pub fn flush(&mut self, cx: &mut Context<'_, Mail>) -> bool {
        if !self.pending_writes.is_empty() {
            return false;
        }
        let (mut encoded_items, durable_term) = (0, self.encoder.term());
        let queued_bytes = self.queue.iter().map(JournalItem::bytes).sum();
        self.encoder.expect(queued_bytes);
        while self.encoder.batch_bytes() < bound!(limits::WAL_WRITE_BYTES_MAX) as u64
            && let Some(item) = self.queue.front()
        {
            let bytes = item.bytes();
            // An item without records needs no space, but its mail must stay behind earlier mail.
            if bytes > 0 && !self.encoder.has_space(bytes) {
                self.prepare(bytes, cx);
                break;
            }
            encoded_items += 1;
            if let Some(term) = item.vote_term().filter(|term| *term > durable_term) {
                self.encode_term(term);
                self.vote_rounds = 2;
                break;
            }
            let item = self.queue.pop_front().expect("the front was just seen");
            self.encoder.keep_together(bytes);
            self.encode(item);
        }
        if encoded_items == 0 {
            // The remaining items wait for the next segment to be prepared.
            self.pending_since = match self.queue.is_empty() {
                true => None,
                false => self.pending_since.or(Some(cx.now)),
            };
            return false;
        }
        self.write(cx);
        self.prepare(0, cx);
        true
    }

    /// Submits the batch to the disk. Without a batch, the mail is released at once.
    fn write(&mut self, cx: &mut Context<'_, Mail>) {
        for write in self.encoder.take_writes() {
            let ticket = self.tickets.issue();
            self.pending_writes.insert(ticket);
            let (segment, offset, bytes) = (write.segment, write.offset, write.bytes);
            let op = DiskOp::WalWrite {
                segment,
                offset,
                bytes,
                sync: true,
            };
            cx.emit(Effect::Disk { ticket, op });
        }
        self.pending_since = (!self.pending_writes.is_empty()).then_some(cx.now);
        if self.pending_writes.is_empty() {
            self.release(cx);
        }
    }

    /// Adds a term without a vote, unless the batch already has that term.
    fn encode_term(&mut self, term: Term) {
        if term > self.encoder.term() {
            let (vote, commit) = (None, self.encoder.commit());
            (self.encoder).append(Record::HardState(&HardState { term, vote, commit }));
        }
    }

    fn encode(&mut self, item: JournalItem) {
        match item {
            JournalItem::Append(Append {
                entries,
                hard_state,
                then,
            }) => {
                for entry in &entries {
                    self.encoder.append(Record::Entry(entry));
                }
                if let Some(hard_state) = &hard_state {
                    self.encoder.append(Record::HardState(hard_state));
                }
                self.then.extend(then);
            }
            JournalItem::Snapshot {
                meta,
                keep_after,
                then,
            } => {
                self.encoder.append(Record::Snapshot(&meta));
                self.then.extend(then);
                // Old segments may be removed only once the snapshot record is durable.
                self.then
                    .push(Mail::Journal(JournalInput::Remove { keep_after }));
            }
            JournalItem::Amnesia(mut hard_state, amnesia) => {
                hard_state.commit = self.encoder.commit();
                self.encoder.append(Record::Amnesia(&hard_state, amnesia));
            }
            JournalItem::Format(format) => self.encoder.append(Record::Format(format)),
        }
    }

    /// Removes segments whose entries are no longer needed.
    fn remove_old_segments(&mut self, keep_after: LogIndex, cx: &mut Context<'_, Mail>) {
        if self.pending_removal.is_some() {
            return;
        }
        if let Some(before) = self.encoder.take_removable(keep_after) {
            let ticket = self.tickets.issue();
            self.pending_removal = Some(ticket);
            cx.emit(Effect::Disk {
                ticket,
                op: DiskOp::WalRemove { before },
            });
        }
    }

    /// Keeps one segment prepared in advance, with room for `next_bytes` bytes.
    fn prepare(&mut self, next_bytes: u64, cx: &mut Context<'_, Mail>) {
        if let Some(preparation) = self.encoder.take_prepare(next_bytes) {
            let ticket = self.tickets.issue();
            self.pending_segments.insert(ticket, preparation.segment);
            let op = DiskOp::WalPrepare {
                segment: preparation.segment,
                bytes: preparation.bytes,
            };
            cx.emit(Effect::Disk { ticket, op });
        }
    }

    /// Returns the time since which the disk has made no progress on the current round, or on the
    /// segment that the next round needs.
    pub fn pending_since(&self) -> Option<Instant> {
        self.pending_since
    }

    /// Returns true while a new term, and then the vote in it, are being written.
    pub(super) fn is_writing_vote(&self) -> bool {
        self.vote_rounds > 0
    }

    /// Returns the latest term and amnesia that are encoded.
    pub(super) fn promises(&self) -> (Term, Option<Amnesia>) {
        (self.encoder.term(), self.encoder.amnesia())
    }

    /// Returns the highest format that the log records.
    pub(super) fn format(&self) -> Format {
        self.encoder.format()
    }

    /// Returns true if no record waits, and no disk operation is open.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty()
            && self.pending_writes.is_empty()
            && self.pending_segments.is_empty()
            && self.pending_removal.is_none()
            && self.pending_since.is_none()
    }

    /// Asserts every invariant.
    pub fn check(&self) {
        self.encoder.check();
        assert!(
            self.then.is_empty() || !self.pending_writes.is_empty(),
            "mail waits for a write round that is not in progress"
        );
        assert_eq!(
            self.encoder.is_in_flight(),
            !self.pending_writes.is_empty(),
            "the encoder and the journal disagree about the writes in flight"
        );
    }
}

/// Returns the number of entries in the first item, or `None` if one item holds all of them.
fn split_position(entries: &[Entry]) -> Option<usize> {
    let bytes_max = bound!(limits::WAL_WRITE_BYTES_MAX) / ITEMS_PER_ROUND;
    let mut bytes = 0;
    let excess = entries.iter().position(|entry| {
        bytes += entry.data.len();
        bytes > bytes_max
    })?;
    (entries.len() > 1).then_some(excess.max(1))
}

#[cfg(test)]
mod tests;
