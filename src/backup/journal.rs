//! The recent writes of a state machine in memory, in the encoding of a segment.
//!
//! Every member fills a journal, so that a new leader can continue where the last one stopped. The
//! writer never waits for the uploader: above the size limit it drops the oldest entries, and the
//! uploader reads them from the store instead.
//!
//! Invariant: the chunks hold every entry after the start of the first one, in order.

use std::{
    collections::VecDeque,
    fmt, mem,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use fated_core::{
    backend::{Bucket, WriteObserver},
    kernel::{LogIndex, WallTime},
    mutant,
};

use crate::{
    Moment,
    change::{self, Change},
};

/// Number of chunks in a full journal. Memory is freed, and shared with the reader, in chunks.
const CHUNKS_MAX: usize = 256;

/// Recent writes of a state machine. Clones share them.
#[derive(Clone, Debug)]
pub struct Journal {
    shared: Arc<Mutex<JournalChunks>>,
    bytes_max: usize,
}

#[derive(Default, Debug)]
struct JournalChunks {
    sealed: VecDeque<Arc<JournalChunk>>,
    sealed_bytes: usize,
    open: JournalChunk,
    /// Entry up to which the journal may lack changes that a snapshot has.
    incomplete_index: u64,
}

#[derive(Default)]
struct JournalChunk {
    /// Position before the first entry.
    start: JournalEntry,
    entries: Vec<JournalEntry>,
    changes: Vec<u8>,
}

/// Position after an entry.
#[derive(Clone, Copy, Default, Debug)]
struct JournalEntry {
    index: u64,
    state_hash: u64,
    revision: i64,
    time_ms: u64,
    /// Number of bytes of changes that the journal has received up to here.
    offset: u64,
}

/// Reason why a journal cannot continue from a moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum JournalMiss {
    /// The entries after the moment were dropped, or never in the journal.
    Dropped,
    /// The journal has not reached the moment, or has another state there.
    Different,
}

/// Amount of changes after a moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalBacklog {
    pub bytes: u64,
    /// Index of the last entry.
    pub index: u64,
}

impl fmt::Debug for JournalChunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}..={:?}", self.start, self.end())
    }
}

impl JournalChunk {
    fn end(&self) -> JournalEntry {
        *self.entries.last().unwrap_or(&self.start)
    }

    fn bytes(&self) -> usize {
        self.changes.len() + (self.entries.len() + 1) * mem::size_of::<JournalEntry>()
    }
}

impl JournalChunks {
    fn seal(&mut self) {
        if !self.open.entries.is_empty() {
            let next = JournalChunk {
                start: self.open.end(),
                ..JournalChunk::default()
            };
            let mut chunk = mem::replace(&mut self.open, next);
            chunk.changes.shrink_to_fit();
            chunk.entries.shrink_to_fit();
            self.sealed_bytes += chunk.bytes();
            self.sealed.push_back(Arc::new(chunk));
        }
    }

    fn drop_while(&mut self, is_dropped: impl Fn(&Self, JournalEntry) -> bool) {
        while let Some(oldest) = self.sealed.front()
            && is_dropped(self, oldest.end())
        {
            self.sealed_bytes -= oldest.bytes();
            self.sealed.pop_front();
        }
    }

    /// Returns the chunks that may have entries after an index.
    fn after(&self, index: u64) -> impl Iterator<Item = &JournalChunk> {
        let sealed = self.sealed.iter().map(|chunk| &**chunk);
        let sealed = sealed.skip_while(move |chunk| chunk.end().index <= index);
        sealed.chain([&self.open])
    }

    fn find(&self, moment: &Moment) -> Result<JournalEntry, JournalMiss> {
        let chunk = self.after(moment.index).next().unwrap_or(&self.open);
        if moment.index < chunk.start.index {
            return Err(JournalMiss::Dropped);
        }
        let count = (chunk.entries).partition_point(|entry| entry.index <= moment.index);
        let entry = *chunk.entries[..count].last().unwrap_or(&chunk.start);
        let found = (entry.index, entry.state_hash, entry.revision);
        match found == (moment.index, moment.state_hash, moment.revision) {
            true => Ok(entry),
            false => Err(JournalMiss::Different),
        }
    }
}

impl Journal {
    /// Size limit of the journal of a member or a client: a few seconds at the highest write rate.
    pub const BYTES_MAX: usize = 64 << 20;

    /// Creates an empty journal with a size limit.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            shared: Arc::default(),
            bytes_max,
        }
    }

    /// Returns the observer that fills the journal. `clock` provides the time of each entry.
    pub fn writer<C: Fn() -> WallTime>(&self, clock: C) -> JournalWriter<C> {
        JournalWriter {
            journal: self.clone(),
            clock,
            changes: Vec::new(),
            revision: 0,
        }
    }

    /// Returns the index of the last entry.
    pub fn last_index(&self) -> u64 {
        self.chunks().open.end().index
    }

    /// Returns the entry from which a snapshot is needed, or zero.
    pub(crate) fn incomplete_index(&self) -> u64 {
        self.chunks().incomplete_index
    }

    /// Returns the amount of changes after a moment.
    pub(crate) fn backlog(&self, after: &Moment) -> Result<JournalBacklog, JournalMiss> {
        let chunks = self.chunks();
        let end = chunks.open.end();
        Ok(JournalBacklog {
            bytes: end.offset - chunks.find(after)?.offset,
            index: end.index,
        })
    }

    /// Returns the time of the first entry that the journal has after an index.
    pub(crate) fn time_after(&self, index: u64) -> Option<u64> {
        let chunks = self.chunks();
        let mut entries = chunks.after(index).flat_map(|chunk| &chunk.entries);
        let next = entries.find(|entry| entry.index > index);
        next.map(|entry| entry.time_ms)
    }

    /// Returns the body and the end of a segment with the entries after `start`. It ends with the
    /// entry that reaches `bytes_max`, or with the last one.
    pub(crate) fn read(
        &self,
        start: &Moment,
        bytes_max: usize,
    ) -> Result<(Vec<u8>, Moment), JournalMiss> {
        let (mut previous, sealed) = {
            let mut chunks = self.chunks();
            chunks.seal();
            (chunks.find(start)?, chunks.sealed.clone())
        };
        let (mut end, mut marked) = (*start, *start);
        // A body that grows would be copied several times.
        let bytes: usize = sealed.iter().map(|chunk| chunk.bytes()).sum();
        let mut body = Vec::with_capacity(bytes.min(bytes_max + bytes_max / 8));
        let mut last_revision = &[][..];
        let entries = (sealed.iter())
            .skip_while(|chunk| chunk.end().index <= start.index)
            .flat_map(|chunk| chunk.entries.iter().map(move |entry| (chunk, entry)));
        for (chunk, entry) in entries.skip_while(|(_, entry)| entry.index <= start.index) {
            let position = |entry: &JournalEntry| (entry.offset - chunk.start.offset) as usize;
            let changes = &chunk.changes[position(&previous)..position(entry)];
            (end.index, end.state_hash) = (entry.index, entry.state_hash);
            if !changes.is_empty() {
                // The state at the time of `start` is final, also if this clock is behind.
                end.time_ms = entry.time_ms.max(end.time_ms).max(start.time_ms + 1);
                let distance = (end.index - marked.index, end.time_ms - marked.time_ms);
                change::encode_entry(&mut body, distance.0, distance.1);
                body.extend_from_slice(changes);
                marked = end;
            }
            if entry.revision != end.revision {
                (end.revision, last_revision) = (entry.revision, changes);
            }
            previous = *entry;
            if body.len() >= bytes_max {
                break;
            }
        }
        let mut changes = Bytes::copy_from_slice(last_revision);
        while let Some(change) = Change::decode(&mut changes) {
            if let Change::Put(Bucket::Key, _, record) = change {
                end.record = change::record_checksum(&record);
            }
        }
        Ok((body, end))
    }

    /// Frees entries up to an index.
    pub(crate) fn release(&self, index: u64) {
        self.chunks().drop_while(|_, end| end.index <= index);
    }

    /// Frees entries that are older than a time.
    pub(crate) fn release_before(&self, time_ms: u64) {
        self.chunks().drop_while(|_, end| end.time_ms < time_ms);
    }

    fn chunks(&self) -> MutexGuard<'_, JournalChunks> {
        self.shared.lock().expect("the lock is not poisoned")
    }
}

/// Appends the writes of a state machine to a [`Journal`].
pub struct JournalWriter<C> {
    journal: Journal,
    clock: C,
    /// Changes of the current entry. Stops growing above the limit of the journal.
    changes: Vec<u8>,
    revision: i64,
}

impl<C> JournalWriter<C> {
    /// Makes the uploader take a snapshot, unless it has one of the last entry. For writes that
    /// belong to an earlier entry, if no further entry follows to which they could be added.
    pub fn request_snapshot(&self) {
        let mut chunks = self.journal.chunks();
        chunks.incomplete_index = chunks.open.end().index;
    }
}

impl<C> fmt::Debug for JournalWriter<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JournalWriter at revision {}", self.revision)
    }
}

impl<C: Fn() -> WallTime + Send + Sync> WriteObserver for JournalWriter<C> {
    fn on_state(&mut self, index: LogIndex, state_hash: u64, revision: i64) {
        (self.changes, self.revision) = (Vec::new(), revision);
        let mut chunks = JournalChunks::default();
        chunks.open.start = JournalEntry {
            index: index.get(),
            state_hash,
            revision,
            ..JournalEntry::default()
        };
        *self.journal.chunks() = chunks;
    }

    fn on_write(&mut self, bucket: Bucket, key: &[u8], value: Option<&[u8]>) {
        if !change::is_saved(bucket, key, value) {
            return;
        }
        if bucket == Bucket::Key {
            self.revision = change::revision_of(key).expect("the store writes valid keys");
        }
        if self.changes.len() <= self.journal.bytes_max
            && (value.is_some() || !mutant!("backup-without-deletions"))
        {
            change::encode_write(&mut self.changes, bucket, key, value);
        }
    }

    fn on_entry(&mut self, index: LogIndex, state_hash: u64) {
        let bytes_max = self.journal.bytes_max;
        if self.changes.len() > bytes_max {
            return self.on_state(index, state_hash, self.revision);
        }
        let time_ms = (self.clock)().as_millis();
        let mut chunks = self.journal.chunks();
        let entry = JournalEntry {
            index: index.get(),
            state_hash,
            revision: self.revision,
            time_ms,
            offset: chunks.open.end().offset + self.changes.len() as u64,
        };
        chunks.open.entries.push(entry);
        chunks.open.changes.append(&mut self.changes);
        if chunks.open.bytes() >= bytes_max / CHUNKS_MAX {
            self.changes.shrink_to(bytes_max / CHUNKS_MAX);
            chunks.seal();
            chunks.drop_while(|chunks, _| chunks.sealed_bytes > bytes_max);
        }
    }
}
