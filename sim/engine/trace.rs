//! Records a run: a running hash over all events and effects, and optionally a [`TraceRecord`]
//! for each, which is kept or printed as a line in fixed columns.
//!
//! Invariant: recording lines changes neither the hash nor the run.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Write as _,
    fs::File,
    io::{self, BufWriter, Write as _},
    path::Path,
};

use fated_core::kernel::{
    Digest, DiskError, DiskOp, DiskOutcome, Effect, Event, Instant, LinkOp, LogIndex, MemberId,
    ReadOutcome, Request, Response, StreamItem, Term, trace::TraceLine,
};

mod log;
mod record;

pub use log::{FaultSpan, TraceEntry, TraceLog};
pub use record::{ROUTINE_KINDS, TraceDirection, TraceRecord};

/// Number of lines kept for a failure report.
const BUFFER_LINES_MAX: usize = 4000;
/// Maximum length of the last column of a line, in characters.
const TEXT_CHARS_MAX: usize = 240;

/// Trace of a run.
#[derive(Debug)]
pub struct Trace {
    hash: Digest,
    steps: u64,
    marks: Option<Vec<u64>>,
    sink: TraceSink,
    /// Peer of each link of each member, because not all frames name it.
    link_peers: BTreeMap<(MemberId, u64), MemberId>,
}

#[derive(Debug)]
enum TraceSink {
    Discard,
    /// Last lines up to a virtual time.
    Buffer(VecDeque<String>, u64),
    File(BufWriter<File>),
    Log(TraceLog),
}

/// Amount of data to record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TraceMode {
    /// Only the hash.
    #[default]
    Hash,
    /// Also the hash after each step.
    Marks,
    /// Last lines.
    Lines,
    /// Last lines up to this virtual time.
    Until(u64),
    /// All lines, written to a file.
    File(String),
    /// All records, member states and faults, as a [`TraceLog`].
    Records,
}

/// State of a member after its last turn.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub role: &'static str,
    pub term: Term,
    pub commit: LogIndex,
    pub applied: LogIndex,
    pub durable: LogIndex,
    pub revision: i64,
}

impl Default for MemberView {
    fn default() -> Self {
        Self {
            role: "down",
            term: Term::ZERO,
            commit: LogIndex::ZERO,
            applied: LogIndex::ZERO,
            durable: LogIndex::ZERO,
            revision: 0,
        }
    }
}

impl Trace {
    /// Creates an empty trace.
    pub fn new(keep: &TraceMode) -> io::Result<Self> {
        let sink = match keep {
            TraceMode::Hash | TraceMode::Marks => TraceSink::Discard,
            TraceMode::Lines => TraceSink::Buffer(VecDeque::new(), u64::MAX),
            TraceMode::Until(time) => TraceSink::Buffer(VecDeque::new(), *time),
            TraceMode::Records => TraceSink::Log(TraceLog::default()),
            TraceMode::File(path) => {
                TraceSink::File(BufWriter::new(File::create(Path::new(path))?))
            }
        };
        Ok(Self {
            hash: Digest::EMPTY,
            steps: 0,
            marks: (*keep == TraceMode::Marks).then(Vec::new),
            sink,
            link_peers: BTreeMap::new(),
        })
    }

    /// Adds one event or effect to the hash.
    pub fn note(&mut self, now: u64, member: u64, payload: u64) {
        self.steps += 1;
        self.hash.number(now);
        self.hash.number(member);
        self.hash.number(payload);
        if let Some(marks) = &mut self.marks {
            marks.push(self.hash.value());
        }
    }

    /// Returns true if records are kept or printed.
    pub fn has_lines(&self) -> bool {
        !matches!(self.sink, TraceSink::Discard)
    }

    /// Adds a line about a member.
    pub fn line(&mut self, now: u64, member: MemberId, view: &MemberView, what: &str) {
        self.record(now, None, member, view, TraceRecord::note(what));
    }

    /// Adds a record about the member in a slot.
    pub fn record(
        &mut self,
        now: u64,
        slot: Option<usize>,
        member: MemberId,
        view: &MemberView,
        mut record: TraceRecord,
    ) {
        if matches!(self.sink, TraceSink::Buffer(_, until) if now > until) {
            return;
        }
        if let Some(link) = record.number("link") {
            if let Some(peer) = record.peer {
                self.link_peers.insert((member, link), peer);
            }
            record.peer = self.link_peers.get(&(member, link)).copied();
        }
        if let TraceSink::Log(log) = &mut self.sink {
            log.entries.push(TraceEntry {
                step: self.steps,
                time: now,
                slot,
                member,
                view: view.clone(),
                record,
            });
            return;
        }
        let mut what: String = record.to_string().chars().take(TEXT_CHARS_MAX).collect();
        what.retain(|char| char != '\n');
        let line = TraceLine {
            now: Instant::from_nanos(now),
            member,
            role: view.role,
            what,
            term: view.term,
            commit: view.commit,
            applied: view.applied,
            durable: view.durable,
            revision: view.revision,
        };
        self.push(format!("{:>8} {line}", self.steps));
    }

    /// Records the new state of a member if its role, term or revision has changed.
    pub fn on_state(&mut self, now: u64, slot: usize, old: &MemberView, new: &MemberView) {
        if let TraceSink::Log(log) = &mut self.sink
            && (old.role, old.term, old.revision) != (new.role, new.term, new.revision)
        {
            log.states.push((now, slot, new.clone()));
        }
    }

    /// Records a fault with its planned end.
    pub fn on_fault(&mut self, slot: Option<usize>, start: u64, end: u64, text: &str) {
        if let TraceSink::Log(log) = &mut self.sink {
            let text = text.to_owned();
            log.faults.push(FaultSpan {
                slot,
                start,
                end,
                text,
            });
        }
    }

    /// Ends all recorded faults that are still active.
    pub fn end_faults(&mut self, now: u64) {
        if let TraceSink::Log(log) = &mut self.sink {
            for fault in &mut log.faults {
                fault.end = fault.end.min(now);
            }
        }
    }

    fn push(&mut self, line: String) {
        match &mut self.sink {
            TraceSink::Discard | TraceSink::Log(_) => {}
            TraceSink::Buffer(lines, _) => {
                if lines.len() == BUFFER_LINES_MAX {
                    lines.pop_front();
                }
                lines.push_back(line);
            }
            // Ignore write errors, so that a full disk does not end the run.
            TraceSink::File(file) => drop(writeln!(file, "{line}")),
        }
    }

    /// Returns the current hash.
    pub fn hash(&self) -> u64 {
        self.hash.value()
    }

    /// Returns the number of events and effects so far.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Returns the hash after each step, if recorded.
    pub fn take_marks(&mut self) -> Vec<u64> {
        self.marks.take().unwrap_or_default()
    }

    /// Returns the last lines, if recorded.
    pub fn take_lines(&mut self) -> Vec<String> {
        match &mut self.sink {
            TraceSink::Buffer(lines, _) => lines.drain(..).collect(),
            TraceSink::Discard | TraceSink::File(_) | TraceSink::Log(_) => Vec::new(),
        }
    }

    /// Returns all records, if they were kept.
    pub fn take_log(&mut self) -> TraceLog {
        match &mut self.sink {
            TraceSink::Log(log) => std::mem::take(log),
            TraceSink::Discard | TraceSink::Buffer(..) | TraceSink::File(_) => TraceLog::default(),
        }
    }
}

/// Returns a digest of an event.
pub fn digest_event(event: &Event) -> u64 {
    let mut digest = Digest::EMPTY;
    let d = &mut digest;
    match event {
        Event::Call { call, request, .. } => {
            numbers(d, &[1, call.get()]);
            match request {
                Request::Txn(request) => encoded(d, request),
                other => debug(d, other),
            }
        }
        Event::Cancel { call } => numbers(d, &[2, call.get()]),
        Event::StreamOpened { stream, .. } => numbers(d, &[3, stream.get()]),
        Event::StreamItem { stream, item } => {
            numbers(d, &[4, stream.get()]);
            debug(d, item);
        }
        Event::StreamCredit { stream, bytes } => numbers(d, &[5, stream.get(), *bytes]),
        Event::StreamClosed { stream } => numbers(d, &[6, stream.get()]),
        Event::LinkUp {
            link,
            peer,
            outgoing,
        } => numbers(d, &[7, link.get(), peer.get(), u64::from(*outgoing)]),
        Event::Frame { link, bytes } => {
            numbers(d, &[8, link.get()]);
            d.bytes(bytes);
        }
        Event::LinkDown { link, .. } => numbers(d, &[9, link.get()]),
        Event::DiskDone { ticket, outcome } => {
            numbers(d, &[10, ticket.get()]);
            digest_outcome(d, outcome);
        }
        Event::Signal(_) => d.number(11),
        Event::LeaderRequired { stream } => numbers(d, &[12, stream.get()]),
    }
    digest.value()
}

fn digest_outcome(d: &mut Digest, outcome: &Result<DiskOutcome, DiskError>) {
    match outcome {
        Ok(DiskOutcome::Done) => d.number(1),
        Ok(DiskOutcome::Backend(size)) => numbers(d, &[2, size.file_bytes]),
        Ok(DiskOutcome::Defragmentation) => d.number(6),
        Ok(DiskOutcome::SnapshotOpened { bytes_estimate }) => numbers(d, &[3, *bytes_estimate]),
        Ok(DiskOutcome::SnapshotChunk { data, .. }) => {
            d.number(4);
            d.bytes(data);
        }
        Ok(DiskOutcome::Read(outcome)) => {
            d.number(7);
            match &**outcome {
                ReadOutcome::Records { encoded, .. } => d.bytes(encoded),
                ReadOutcome::Sorted(response) => encoded(d, response),
                hash => debug(d, hash),
            }
        }
        Err(error) => numbers(d, &[5, error.kind as u64]),
    }
}

/// Returns a digest of an effect.
pub fn digest_effect(effect: &Effect) -> u64 {
    let mut digest = Digest::EMPTY;
    let d = &mut digest;
    match effect {
        Effect::Disk { ticket, op } => {
            numbers(d, &[21, ticket.get()]);
            digest_op(d, op);
        }
        Effect::Link(LinkOp::Dial { link, peer, .. }) => {
            numbers(d, &[22, link.get(), peer.get()]);
        }
        Effect::Link(LinkOp::Send { link, bytes }) => {
            numbers(d, &[23, link.get()]);
            d.bytes(bytes);
        }
        Effect::Link(LinkOp::Close { link }) => numbers(d, &[24, link.get()]),
        Effect::Reply { call, result } => {
            numbers(d, &[25, call.get()]);
            match result {
                Ok(Response::Put(response)) => encoded(d, response),
                Ok(Response::Range(response)) => encoded(d, response),
                Ok(Response::EncodedRange(range)) => encoded(d, &range.clone().joined()),
                Ok(Response::Txn(response)) => encoded(d, response),
                Ok(Response::EncodedTxn(txn)) => encoded(d, &txn.clone().joined()),
                Ok(Response::SnapshotChunk { data, .. }) => d.bytes(data),
                Ok(response) => debug(d, response),
                Err(error) => d.number(u64::from(error.number())),
            }
        }
        Effect::Stream { stream, item } => {
            numbers(d, &[26, stream.get()]);
            match item {
                StreamItem::Watch { response, .. } => encoded(d, response.as_ref()),
                StreamItem::Shared {
                    watch, response, ..
                } => {
                    d.number(watch.get().cast_unsigned());
                    encoded(d, response.as_ref());
                }
                StreamItem::End(error) => d.number(u64::from(error.number())),
            }
        }
        Effect::Log(line) => {
            d.number(27);
            d.bytes(line.message.as_bytes());
        }
        Effect::Ready => d.number(28),
        Effect::Halt(fault) => {
            d.number(29);
            debug(d, fault);
        }
    }
    digest.value()
}

fn digest_op(d: &mut Digest, op: &DiskOp) {
    match op {
        DiskOp::WalPrepare { segment, bytes } => numbers(d, &[1, segment.get(), *bytes]),
        DiskOp::WalWrite {
            segment,
            offset,
            bytes,
            ..
        } => {
            numbers(d, &[2, segment.get(), *offset]);
            d.bytes(bytes);
        }
        DiskOp::WalRemove { before } => numbers(d, &[3, before.get()]),
        DiskOp::Commit { batch } => {
            let id = batch.consistent;
            let metrics = [id.term.get(), id.index.get(), batch.state_hash];
            d.number(4);
            numbers(d, &metrics);
            numbers(d, &[batch.operations as u64, batch.bytes as u64]);
        }
        DiskOp::Defragment { bytes_max } => numbers(d, &[5, *bytes_max as u64]),
        DiskOp::RemoveReplaced => d.number(14),
        DiskOp::SnapshotOpen { id } => numbers(d, &[6, id.get()]),
        DiskOp::SnapshotRead { id, .. } => numbers(d, &[7, id.get()]),
        DiskOp::SnapshotClose { id } => numbers(d, &[8, id.get()]),
        DiskOp::StageOpen { id } => numbers(d, &[9, id.get()]),
        DiskOp::StageWrite { id, data } => {
            numbers(d, &[10, id.get()]);
            d.bytes(data);
        }
        DiskOp::StageSeal { id } => numbers(d, &[11, id.get()]),
        DiskOp::StageInstall { id } => numbers(d, &[12, id.get()]),
        DiskOp::StageDrop { id } => numbers(d, &[13, id.get()]),
        // The digest of its outcome covers the content.
        DiskOp::Read { .. } => d.number(15),
    }
}

fn numbers(digest: &mut Digest, numbers: &[u64]) {
    numbers.iter().for_each(|number| digest.number(*number));
}

fn encoded(digest: &mut Digest, message: &impl prost::Message) {
    digest.bytes(&message.encode_to_vec());
}

fn debug(digest: &mut Digest, value: &impl std::fmt::Debug) {
    let mut text = String::with_capacity(512);
    write!(text, "{value:?}").expect("writing to a string cannot fail");
    digest.bytes(text.as_bytes());
}

/// Formats an event for the trace.
pub fn show_event(event: &Event) -> String {
    TraceRecord::of_event(event).to_string()
}

/// Formats an effect for the trace.
pub fn show_effect(effect: &Effect) -> String {
    TraceRecord::of_effect(effect).to_string()
}

// Earlier names, for programs that use them.
#[doc(hidden)]
pub use self::{MemberView as View, TraceMode as Keep};
