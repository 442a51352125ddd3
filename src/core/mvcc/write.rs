//! Write transactions. All changes of a transaction have the same main revision and are numbered by
//! sub-revision.
//!
//! Changes are applied to the index and the view immediately, so later operations of the
//! transaction see them. A transaction cannot be rolled back: everything that can reject it is
//! checked before its first change. The store revision advances in `finish`, and only if the
//! transaction changed something. Reads at the store revision therefore do not see a suspended
//! transaction.

use std::ops::ControlFlow;

use bytes::Bytes;
use fated_proto::mvccpb::{Event, KeyValue, event::EventType};

use super::{
    budget::StoreReader,
    bytes_per_key,
    key::{KeyRange, key_weight},
    key_index::KeyMeta,
    read::{RangeQuery, RangeResult, ReadError, fetch},
    revision::{RecordKey, Revision},
    store::Store,
    value_size::ValueSize,
    walk::WalkResult,
};
use crate::{
    backend::{Backend, Bucket, View},
    kernel::DiskError,
};

/// Open write transaction. Must be finished, otherwise the store panics at its next use.
#[must_use = "a transaction takes effect when it is finished"]
pub struct WriteTxn<'a, B: Backend> {
    store: &'a mut Store,
    view: &'a mut View<B>,
    events: Vec<Event>,
}

/// Result of a transaction.
#[derive(Clone, PartialEq, Debug)]
pub struct TxnResult {
    /// Store revision after the transaction.
    pub revision: i64,
    /// Changes in the order in which they were made. Puts contain the record, deletions only key
    /// and revision. Empty if nothing changed.
    pub events: Vec<Event>,
}

impl Store {
    /// Opens a write transaction.
    pub fn write<'a, B: Backend>(&'a mut self, view: &'a mut View<B>) -> WriteTxn<'a, B> {
        assert!(!self.is_writing(), "a write transaction was not finished");
        self.resume(view)
    }

    /// Continues the suspended transaction, or opens one if there is none.
    pub(crate) fn resume<'a, B: Backend>(&'a mut self, view: &'a mut View<B>) -> WriteTxn<'a, B> {
        WriteTxn {
            store: self,
            view,
            events: Vec::new(),
        }
    }
}

impl<B: Backend> WriteTxn<'_, B> {
    /// Sets a key, which must not be empty.
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) {
        self.replace(key, value, lease);
    }

    /// Sets a key like `put`. Returns the key if it had a lease and now has none.
    pub(crate) fn replace(&mut self, key: Bytes, value: Bytes, lease: i64) -> Option<&[u8]> {
        assert!(!key.is_empty(), "the key must not be empty");
        let at = self.next();
        let size = ValueSize::new(value.len());
        let (meta, replaced) = self.store.index.put(&key, at, lease, size);
        self.store.replaced.push(at, replaced);
        let had_lease = replaced.is_some_and(|it| it.has_lease);
        let mut kv = KeyValue {
            key,
            create_revision: meta.create,
            mod_revision: meta.modified,
            version: meta.version,
            value,
            lease,
        };
        let store = &mut *self.store;
        let (stored, record) = (store.buffer).record(RecordKey::put(at), &store.writer, &mut kv);
        store.counts.add_bytes(record.len());
        self.view.put(Bucket::Key, stored, record);
        if self.events.capacity() == 0 {
            // Most transactions have one change, and a first push would allocate four.
            self.events = Vec::with_capacity(1);
        }
        self.events.push(event(EventType::Put, kv));
        let event = self.events.last().filter(|_| had_lease && lease == 0)?;
        Some(&event.kv.as_ref()?.key)
    }

    /// Deletes the existing keys of a range and returns them in key order.
    pub fn delete_range(&mut self, key: &[u8], range_end: &[u8]) -> Vec<Bytes> {
        let (keys, _) = self.first_keys(key, range_end, usize::MAX, false);
        self.delete_keys(&keys);
        keys
    }

    /// Returns the first `keys_max` existing keys of a range. Each counts with its `key_weight`,
    /// and with the size of its value if the caller reads that. Also returns their total weight.
    pub(crate) fn first_keys(
        &self,
        key: &[u8],
        end: &[u8],
        keys_max: usize,
        reads_values: bool,
    ) -> (Vec<Bytes>, usize) {
        let (mut keys, mut weight) = (Vec::new(), 0);
        let range = KeyRange::new(key, end);
        self.store.index.examine(range, i64::MAX, |key, history| {
            if weight >= keys_max {
                return ControlFlow::Break(());
            }
            if history.latest().is_some() {
                weight += key_weight(key);
                if reads_values {
                    weight += history.value_bytes(i64::MAX) / bytes_per_key();
                }
                keys.push(Bytes::copy_from_slice(key));
            }
            ControlFlow::Continue(())
        });
        (keys, weight)
    }

    /// Deletes keys, which must exist.
    pub(crate) fn delete_keys(&mut self, keys: &[Bytes]) {
        self.events.reserve(keys.len());
        keys.iter().for_each(|key| self.delete(key));
    }

    /// Reads a range, including the transaction's own changes.
    pub fn range(&self, query: &RangeQuery<'_>) -> Result<RangeResult, ReadError> {
        self.store
            .range_seen_at(self.view, query, self.revision_seen())
    }

    /// Reads a range like `range`, but returns encoded records.
    pub fn range_encoded(&self, query: &RangeQuery<'_>) -> Result<WalkResult, ReadError> {
        self.store
            .range_encoded_at(self.view, query, self.revision_seen())
    }

    /// Returns a reader that sees the transaction's own changes.
    pub(crate) fn reader(&self) -> StoreReader<'_, B> {
        StoreReader {
            store: self.store,
            view: self.view,
            current: self.revision_seen(),
        }
    }

    /// Reads the current record of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, DiskError> {
        match self.meta(key) {
            Some(meta) => Ok(Some(fetch(self.view, key, meta)?)),
            None => Ok(None),
        }
    }

    /// Returns the current metadata of a key.
    pub fn meta(&self, key: &[u8]) -> Option<KeyMeta> {
        self.store.index.latest(key)
    }

    /// Returns the revision that reads of this transaction see. It is one above the store revision
    /// once the transaction has changed something.
    pub fn revision_seen(&self) -> i64 {
        self.store.revision + i64::from(self.store.is_writing())
    }

    /// Returns true if the transaction has changed something, also before it was resumed.
    pub(crate) fn has_changes(&self) -> bool {
        self.store.is_writing()
    }

    /// Returns the changes made so far.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Suspends the transaction until `Store::resume`. Returns the changes since it was opened or
    /// resumed.
    pub(crate) fn suspend(self) -> TxnResult {
        TxnResult {
            revision: self.revision_seen(),
            events: self.events,
        }
    }

    /// Finishes the transaction and advances the store revision if something changed.
    pub fn finish(self) -> TxnResult {
        let revision = self.revision_seen();
        if !self.store.has_writers && !self.store.writer.is_empty() && self.store.is_writing() {
            let key = Bytes::from_static(Bucket::WRITERS_KEY);
            self.view.put(Bucket::Meta, key, Bytes::from_static(b"1"));
            self.store.has_writers = true;
        }
        self.store.open_changes = 0;
        self.store.revision = revision;
        TxnResult {
            revision,
            events: self.events,
        }
    }

    fn delete(&mut self, key: &Bytes) {
        let at = self.next();
        let replaced = self.store.index.delete(key, at);
        self.store.replaced.push(at, Some(replaced));
        let mut kv = KeyValue {
            key: key.clone(),
            ..KeyValue::default()
        };
        let store = &mut *self.store;
        let (stored, record) =
            (store.buffer).record(RecordKey::tombstone(at), &store.writer, &mut kv);
        store.counts.add_bytes(record.len());
        self.view.put(Bucket::Key, stored, record);
        kv.mod_revision = at.main;
        self.events.push(event(EventType::Delete, kv));
    }

    /// Returns the revision of the next change and marks the transaction as unfinished.
    fn next(&mut self) -> Revision {
        let sub = self.store.open_changes;
        self.store.open_changes = sub.checked_add(1).expect("the changes fit in memory");
        self.store.counts.add(self.store.revision + 1);
        Revision::new(self.store.revision + 1, sub)
    }
}

pub(super) fn event(kind: EventType, kv: KeyValue) -> Event {
    Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: None,
    }
}
