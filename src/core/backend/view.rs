//! Store as seen by the state machine: a committed snapshot, overlaid by the batches being
//! committed and the open batch. Newer writes take precedence.
//!
//! Invariant: `base` contains every batch that is no longer in `in_flight`. It may already contain
//! some that still are. Applying those again changes nothing, because all later batches are in the
//! overlay.

use std::{
    collections::VecDeque,
    iter::Peekable,
    ops::ControlFlow,
    sync::Arc,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;

use super::{Backend, Bucket, ReadSnapshot, Visit, WriteBatch, WriteObserver};
use crate::kernel::{DiskError, EntryId, writes};

/// View of the store. Reads see all writes immediately. Writes are committed in batches.
#[derive(Debug)]
pub struct View<B: Backend> {
    backend: B,
    base: B::Snapshot,
    in_flight: VecDeque<Arc<WriteBatch>>,
    open: WriteBatch,
    /// Wrapping sum of the sizes of the values that `find`, `find_all` and `range` have returned,
    /// and of the other work that `count_read` was given.
    read_bytes: AtomicUsize,
    pub(crate) observer: Option<Box<dyn WriteObserver>>,
}

impl<B: Backend> View<B> {
    /// Creates a view of the committed state.
    pub fn new(backend: B) -> Result<Self, DiskError> {
        let base = backend.snapshot()?;
        Ok(Self {
            backend,
            base,
            in_flight: VecDeque::new(),
            open: WriteBatch::default(),
            read_bytes: AtomicUsize::new(0),
            observer: None,
        })
    }

    /// Returns the value of a key.
    pub fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, DiskError> {
        for batch in self.layers() {
            if let Some(answer) = batch.get(bucket, key) {
                return Ok(answer.cloned());
            }
        }
        self.base.get(bucket, key)
    }

    /// Returns a reference to the value of a key, without a copy.
    pub fn find(&self, bucket: Bucket, key: &[u8]) -> Result<Option<&[u8]>, DiskError> {
        let value = match self.layers().find_map(|batch| batch.get(bucket, key)) {
            Some(write) => write.map(|value| &value[..]),
            None => self.base.find(bucket, key)?,
        };
        self.count_read(value.map_or(0, <[u8]>::len));
        Ok(value)
    }

    /// Returns the result of `find` for each of several ascending keys.
    pub(crate) fn find_all(
        &self,
        bucket: Bucket,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<&[u8]>>, DiskError> {
        let layers = self.layers().filter_map(|batch| batch.writes.get(&bucket));
        let layers: Vec<_> = layers.collect();
        let (mut stored, mut written) = (Vec::with_capacity(keys.len()), Vec::new());
        for (position, key) in keys.iter().enumerate() {
            match layers.iter().find_map(|writes| writes.get(key)) {
                Some(write) => written.push((position, write.as_deref())),
                None => stored.push(*key),
            }
        }
        let found = self.base.find_all(bucket, &stored)?;
        assert_eq!(found.len(), stored.len(), "each key has a result");
        let values = found.iter().chain(written.iter().map(|(_, write)| write));
        self.count_read(values.flatten().map(|value| value.len()).sum());
        if written.is_empty() {
            return Ok(found);
        }
        let (mut found, mut values) = (found.into_iter(), Vec::with_capacity(keys.len()));
        for (position, write) in written {
            values.extend(found.by_ref().take(position - values.len()));
            values.push(write);
        }
        values.extend(found);
        Ok(values)
    }

    /// Visits the keys from `from` up to but excluding `to`, in byte order.
    pub fn range<'s>(
        &'s self,
        bucket: Bucket,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visit<'_, 's>,
    ) -> Result<(), DiskError> {
        if to.is_some_and(|to| to <= from) {
            return Ok(());
        }
        let visit: Visit<'_, 's> = &mut |key, value| {
            self.count_read(value.len());
            visit(key, value)
        };
        let mut overlay = Overlay::new(self.layers(), bucket, from, to);
        if overlay.layers.is_empty() {
            return self.base.range(bucket, from, to, visit);
        }
        let mut stopped = false;
        self.base.range(bucket, from, to, &mut |key, value| {
            let mut replaced = false;
            while let Some((ahead, write)) = overlay.next(Some(key)) {
                replaced = ahead[..] == *key;
                if let Some(value) = write
                    && visit(ahead, value).is_break()
                {
                    stopped = true;
                    return ControlFlow::Break(());
                }
            }
            if replaced {
                return ControlFlow::Continue(());
            }
            let flow = visit(key, value);
            stopped = flow.is_break();
            flow
        })?;
        while !stopped && let Some((key, write)) = overlay.next(None) {
            stopped = write
                .as_ref()
                .is_some_and(|value| visit(key, value).is_break());
        }
        Ok(())
    }

    /// Sets a key, which must not be empty.
    pub fn put(&mut self, bucket: Bucket, key: Bytes, value: Bytes) {
        assert!(!key.is_empty(), "a write to the empty key");
        if let Some(observer) = &mut self.observer {
            observer.on_write(bucket, &key, Some(&value));
        }
        self.open.put(bucket, key, value);
    }

    /// Removes a key, which must not be empty.
    pub fn delete(&mut self, bucket: Bucket, key: Bytes) {
        assert!(!key.is_empty(), "a removal of the empty key");
        if let Some(observer) = &mut self.observer {
            observer.on_write(bucket, &key, None);
        }
        self.open.delete(bucket, key);
    }

    /// Records the last entry applied to the open batch, and the state hash after it.
    pub fn advance(&mut self, consistent: EntryId, state_hash: u64) {
        assert!(
            consistent.index >= self.pending_consistent_id().index,
            "the consistent index decreased"
        );
        self.open.consistent = consistent;
        self.open.state_hash = state_hash;
        if let Some(observer) = &mut self.observer {
            observer.on_entry(consistent.index, state_hash);
        }
    }

    /// Returns the number of operations and bytes in the open batch.
    pub fn open_size(&self) -> (usize, usize) {
        (self.open.operations, self.open.bytes)
    }

    /// Returns a wrapping count of the bytes read. A read verifies the checksum of the whole value,
    /// so the difference of two counts measures the work between them.
    pub(crate) fn read_bytes(&self) -> usize {
        self.read_bytes.load(Ordering::Relaxed)
    }

    /// Adds to `read_bytes`. Work in memory counts as the bytes that take as long to read.
    pub(crate) fn count_read(&self, bytes: usize) {
        // Only one thread uses a view, so this needs no locked instruction.
        let sum = self.read_bytes().wrapping_add(bytes);
        self.read_bytes.store(sum, Ordering::Relaxed);
    }

    /// Returns true if `cut` would return no batch.
    pub(crate) fn is_open_batch_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns the value of a key if an uncommitted batch sets it.
    pub(crate) fn uncommitted(&self, bucket: Bucket, key: &[u8]) -> Option<&Bytes> {
        self.layers().find_map(|batch| batch.get(bucket, key))?
    }

    /// Returns the number of uncommitted bytes held in memory.
    pub fn overlay_bytes(&self) -> usize {
        self.layers().map(|batch| batch.bytes).sum()
    }

    /// Closes the open batch and returns it for the commit, or `None` if it is empty.
    pub fn cut(&mut self) -> Option<Arc<WriteBatch>> {
        if self.open.is_empty() {
            return None;
        }
        let batch = Arc::new(std::mem::take(&mut self.open));
        self.in_flight.push_back(Arc::clone(&batch));
        Some(batch)
    }

    /// Records that the oldest pending batch is durable. Reads use a new snapshot, and the batch is
    /// removed from the overlay.
    pub fn committed(&mut self) -> Result<(), DiskError> {
        assert!(
            !self.in_flight.is_empty(),
            "a commit completed without a pending batch"
        );
        self.base = self.backend.snapshot()?;
        self.in_flight.pop_front();
        Ok(())
    }

    /// Switches reads to a new snapshot and keeps the overlay. Called after a defragmentation, so
    /// that the old file can be removed.
    pub fn refresh(&mut self) -> Result<(), DiskError> {
        self.base = self.backend.snapshot()?;
        Ok(())
    }

    /// Returns the number of batches being committed.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Discards the open batch and reloads the state after a snapshot was installed in the backend.
    pub fn reload(&mut self) -> Result<(), DiskError> {
        assert!(
            self.in_flight.is_empty(),
            "a snapshot was installed while commits were in flight"
        );
        self.open = WriteBatch::default();
        self.base = self.backend.snapshot()?;
        Ok(())
    }

    /// Returns the snapshot of the last completed commit.
    pub fn base(&self) -> &B::Snapshot {
        &self.base
    }

    /// Returns the backend of the view.
    pub fn backend(&self) -> &B {
        &self.backend
    }

    /// Returns the last entry that is durable in the backend.
    pub fn consistent_durable(&self) -> Result<EntryId, DiskError> {
        self.base.consistent()
    }

    fn pending_consistent_id(&self) -> EntryId {
        self.layers()
            .map(|batch| batch.consistent)
            .find(|id| *id != EntryId::ZERO)
            .unwrap_or(EntryId::ZERO)
    }

    /// Returns the uncommitted batches, newest first.
    fn layers(&self) -> impl Iterator<Item = &WriteBatch> {
        std::iter::once(&self.open).chain(self.in_flight.iter().rev().map(|batch| &**batch))
    }
}

/// Uncommitted writes of one range, merged while they are read. There are few layers, so a linear
/// search finds the smallest key.
///
/// Invariant: every layer has at least one remaining write. Newer layers come first.
struct Overlay<'a> {
    layers: Vec<Peekable<writes::Iter<'a>>>,
}

impl<'a> Overlay<'a> {
    fn new(
        batches: impl Iterator<Item = &'a WriteBatch>,
        bucket: Bucket,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Self {
        let layers = batches
            .filter_map(|batch| batch.writes.get(&bucket))
            .map(|writes| writes.range(from, to).peekable())
            .filter_map(|mut layer| layer.peek().is_some().then_some(layer))
            .collect();
        Self { layers }
    }

    /// Returns the newest write of the smallest key if that key is at most `limit`.
    fn next(&mut self, limit: Option<&[u8]>) -> Option<(&'a Bytes, &'a Option<Bytes>)> {
        let mut least: Option<(&'a Bytes, &'a Option<Bytes>)> = None;
        for layer in &mut self.layers {
            let head = *layer.peek().expect("no layer is exhausted");
            if least.is_none_or(|(key, _)| head.0 < key) {
                least = Some(head);
            }
        }
        let (key, write) = least?;
        if limit.is_some_and(|limit| key[..] > *limit) {
            return None;
        }
        self.layers.retain_mut(|layer| {
            layer.next_if(|(head, _)| *head == key);
            layer.peek().is_some()
        });
        Some((key, write))
    }
}
