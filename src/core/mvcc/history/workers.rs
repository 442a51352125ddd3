//! Reads events and their previous values on the read workers, which have no index.
//!
//! Invariant: a read covers only committed records. No compaction waits for it, so the caller must
//! drop its result, even an error, if a compaction has reached its first revision meanwhile.

use bytes::Bytes;
use fated_proto::mvccpb::{Event, KeyValue, event::EventType};

use super::{HistoryQuery, HistoryScan};
use crate::{
    backend::{Backend, View},
    kernel::{
        DiskError, ReadOutcome,
        reads::{HistoryRead, PreviousLookup},
    },
    mvcc::{Store, counts::check_count, read::fetch, write::event},
};

/// Number of records from which a worker reads them. Fewer take less time than the transfer.
const WORKER_RECORDS_MIN: usize = 32;
/// Number of records after which a worker begins no further revision. One step sorts their events
/// and finds their previous values in the index.
const WORKER_RECORDS_MAX: usize = 1024;
/// Size of the previous values of new events after which a read ends. The step reads the others.
const NEW_PREVIOUS_BYTES_MAX: usize = 1024 * 1024;

/// Part of the history that the read workers may read.
#[derive(Clone, Copy)]
pub(crate) struct CommittedHistory<'a> {
    pub store: &'a Store,
    /// Last revision of that part. Zero while the workers get no reads of the history.
    pub revision: i64,
}

fn records_min() -> usize {
    crate::bound!("history worker_records", WORKER_RECORDS_MIN)
}

impl CommittedHistory<'_> {
    /// Returns the read of the committed revisions in `from..=to`, unless they have few records.
    pub fn events(self, from: i64, to: i64, bytes_max: usize) -> Option<HistoryRead> {
        let to = to.min(self.revision);
        let has_many = from <= to && self.store.counts.within(from..to + 1) >= records_min() as u64;
        has_many.then_some(HistoryRead::Events {
            from,
            to,
            bytes_max,
        })
    }

    /// Converts the result of that read into events. Also returns the first revision after them.
    pub fn replay(self, from: i64, records: Vec<KeyValue>) -> Result<(Vec<Event>, i64), DiskError> {
        let end = (records.last()).map_or(self.store.revision, |last| last.mod_revision) + 1;
        let expected = self.store.counts.within(from..end);
        check_count(from..end, expected, records.len())?;
        let event_of = |kv: KeyValue| match kv.version {
            0 => event(EventType::Delete, kv),
            _ => event(EventType::Put, kv),
        };
        Ok((records.into_iter().map(event_of).collect(), end))
    }

    /// Returns the read of the committed previous values of numbered events, with the number that
    /// belongs to each value. Returns `None` if they are few.
    pub fn previous<'e>(
        self,
        events: impl Iterator<Item = (usize, &'e KeyValue)>,
        (bytes_max, spare_bytes): (usize, usize),
    ) -> Option<(HistoryRead, Vec<usize>)> {
        let (lookups, numbers) = self.previous_lookups(events);
        let read = HistoryRead::Previous {
            lookups,
            bytes_max,
            spare_bytes,
        };
        (numbers.len() >= records_min()).then_some((read, numbers))
    }

    /// Like `previous`, for new events that have at least `values_min` such values.
    pub fn new_previous<'e>(
        self,
        events: impl Iterator<Item = (usize, &'e KeyValue)>,
        values_min: usize,
    ) -> Option<(HistoryRead, Vec<usize>)> {
        let (lookups, numbers) = self.previous_lookups(events);
        (numbers.len() >= values_min).then_some((HistoryRead::NewPrevious(lookups), numbers))
    }

    fn previous_lookups<'e>(
        self,
        events: impl Iterator<Item = (usize, &'e KeyValue)>,
    ) -> (Vec<PreviousLookup>, Vec<usize>) {
        let lookup = |(number, kv): (usize, &KeyValue)| {
            let meta = self.store.previous_meta(kv)?;
            let lookup = PreviousLookup {
                key: kv.key.clone(),
                meta,
                revision: kv.mod_revision - 1,
            };
            (meta.modified <= self.revision).then_some((lookup, number))
        };
        let events = events.take_while(|_| self.revision > 0);
        events.filter_map(lookup).unzip()
    }
}

/// Runs a read. `view` has the committed state.
pub(crate) fn read_history<B: Backend>(
    view: &View<B>,
    read: &HistoryRead,
) -> Result<ReadOutcome, DiskError> {
    let mut decoded = Vec::new();
    match *read {
        HistoryRead::Events {
            from,
            to,
            bytes_max,
        } => {
            let query = HistoryQuery::all_keys(from, to, usize::MAX, bytes_max);
            let revisions = HistoryScan::run(view, &query, WORKER_RECORDS_MAX)?
                .history
                .events;
            let events = revisions.into_iter().flat_map(|(_, events)| events);
            decoded.extend(events.filter_map(|event| event.kv));
        }
        HistoryRead::Previous {
            ref lookups,
            bytes_max,
            spare_bytes,
        } => decoded = read_previous(view, lookups, bytes_max, spare_bytes)?,
        HistoryRead::NewPrevious(ref lookups) => {
            decoded = read_previous(view, lookups, NEW_PREVIOUS_BYTES_MAX, 0)?;
            // The first clone of a buffer allocates its counter, which the core would do otherwise.
            drop(decoded.clone());
        }
    }
    Ok(ReadOutcome::Records {
        count: decoded.len(),
        encoded: Bytes::new(),
        decoded,
    })
}

/// Reads previous values until they have `bytes_max`, or `spare_bytes` more within a revision.
fn read_previous<B: Backend>(
    view: &View<B>,
    lookups: &[PreviousLookup],
    bytes_max: usize,
    spare_bytes: usize,
) -> Result<Vec<KeyValue>, DiskError> {
    let (mut values, mut bytes, mut revision) = (Vec::new(), 0_usize, 0);
    for lookup in lookups {
        let continues = std::mem::replace(&mut revision, lookup.revision) == lookup.revision;
        if bytes.saturating_sub(spare_bytes * usize::from(continues)) >= bytes_max {
            break;
        }
        let kv = fetch(view, &lookup.key, lookup.meta)?;
        bytes += kv.key.len() + kv.value.len();
        values.push(kv);
    }
    Ok(values)
}
