//! Writes to the tree: reads the affected nodes, computes the changes, and stores them in a
//! transaction that compares the head.
//!
//! Writes that are pending at a member share a transaction, and each gets its own index. The first
//! read is serializable and may be stale. The comparison prevents changes that are based on stale
//! nodes. If all writes would be rejected, a linearizable read confirms the errors first. If the
//! comparison fails, the same transaction reads the current state, so a lost race costs one round
//! trip. In each race, one writer succeeds.
//!
//! A node that was stored can always be refreshed and removed. If such a transaction is too large,
//! it is repeated without the values in the stored event and without the reads for a lost race.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fated_core::{
    kernel::{ApiError, Request, Response, limits},
    mutant,
};
use fated_proto::{
    etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op},
    fated::v2::{Event, Head, Node},
};
use prost::Message;

use super::{
    Error, Exchange, ExchangeError, ExchangeStep, Path, Write, WriteKind,
    exchange::{lookup_ops, mod_revision_equals, reads, txn_response},
    layout,
    tree::{Lookup, TreeChange, TreeView},
};

/// Maximum number of reads for the writes of a transaction. The first write is exempt.
const LOOKUPS_MAX: usize = 100;
/// Size of the events in bytes from which a transaction accepts no further write.
pub(super) const EVENTS_BYTES_MAX: usize = 128 * 1024;
/// Number of operations that a change may need in addition to one for each part of its path.
const OPERATIONS_PER_CHANGE: usize = 6;

/// Exchange that applies writes.
#[derive(Debug)]
pub struct WriteExchange {
    writes: Vec<Write>,
    now: i64,
    /// Number of events that the tree keeps.
    history: u64,
    lookups: BTreeSet<Lookup>,
    /// Nodes with the names that `CreateInOrder` generated in the last round.
    names: Vec<Lookup>,
    /// Modification revision of the head in the last round that sent a transaction.
    last_guard: Option<i64>,
    stage: WriteStage,
    /// Whether the transaction was too large and is reduced to the minimum.
    is_minimal: bool,
    /// Node that each write must find. Empty if the writes have only their own conditions.
    expected: Vec<Option<Node>>,
}

#[derive(Debug)]
enum WriteStage {
    /// Whether the read is linearizable.
    Reading { linearizable: bool },
    /// Results of the writes if the transaction succeeds.
    Writing(Vec<Result<WriteResult, Error>>),
}

/// An applied write.
#[derive(Clone, PartialEq, Debug)]
pub struct WriteResult {
    /// Event of the change.
    pub event: Event,
    /// Index of the change.
    pub index: u64,
}

impl WriteExchange {
    /// Creates an exchange that applies writes at `now`, in nanoseconds since 1970. The result
    /// covers the first writes, at least one. The caller has to submit the others again.
    pub fn new(mut writes: Vec<Write>, now: i64) -> Self {
        let mut lookups = BTreeSet::new();
        let mut kept = 0;
        for write in &writes {
            let more = write.lookups();
            if kept > 0
                && lookups.len() + more.len() > fated_core::bound!("v2 lookups", LOOKUPS_MAX)
            {
                break;
            }
            lookups.extend(more);
            kept += 1;
        }
        writes.truncate(kept);
        Self {
            writes,
            now,
            history: limits::V2_EVENTS_MAX,
            lookups,
            names: Vec::new(),
            last_guard: None,
            is_minimal: false,
            expected: Vec::new(),
            stage: WriteStage::Reading {
                linearizable: false,
            },
        }
    }

    /// Sets the number of events that the tree keeps. All writers of a tree must use the same
    /// number.
    #[must_use]
    pub fn with_history(self, history: u64) -> Self {
        Self { history, ..self }
    }

    /// Rejects each write unless its directory exists, its expiration time is in the future, and
    /// its node equals the one at the same position of `expected`.
    #[must_use]
    pub fn with_expected(self, expected: Vec<Option<Node>>) -> Self {
        Self { expected, ..self }
    }

    /// Returns true if there is a single write, and it stores no new value.
    fn only_refreshes_or_removes(&self) -> bool {
        let [write] = &self.writes[..] else {
            return false;
        };
        let kind = &write.kind;
        write.refresh
            || matches!(
                kind,
                WriteKind::Delete { .. } | WriteKind::CompareAndDelete(_)
            )
    }

    fn all_lookups(&self) -> Vec<Lookup> {
        self.lookups.iter().chain(&self.names).cloned().collect()
    }

    fn read(&mut self, linearizable: bool) -> ExchangeStep<Vec<Result<WriteResult, Error>>> {
        self.stage = WriteStage::Reading { linearizable };
        ExchangeStep::Ask(reads(lookup_ops(&self.all_lookups(), !linearizable)))
    }

    /// Computes the changes from the state that was read.
    fn decide(
        &mut self,
        mut view: TreeView,
        linearizable: bool,
    ) -> ExchangeStep<Vec<Result<WriteResult, Error>>> {
        // With an unchanged head, the transaction failed because a generated name exists. Each
        // rejection changes the names of the later writes, so rounds could alternate without end.
        if self.last_guard == Some(view.guard) {
            self.writes.truncate(1);
        }
        let mut batch = ChangeBatch::new(&view, self.history);
        batch.omits_values = self.is_minimal;
        let mut results = Vec::new();
        self.names.clear();
        for (position, write) in self.writes.iter().enumerate() {
            if !batch.has_space_for(write) {
                break;
            }
            let expected = self.expected.get(position);
            let checked =
                expected.map_or(Ok(()), |node| write.check(&view, node.as_ref(), self.now));
            match checked.and_then(|()| write.apply(&view, self.now)) {
                Ok(change) => {
                    self.names.extend(change.absent.clone().map(Lookup::Node));
                    batch.add(&change);
                    view.apply(&change);
                    results.push(Ok(WriteResult {
                        event: change.event,
                        index: batch.index,
                    }));
                }
                Err(rejection) => results.push(Err(view.refuse(rejection))),
            }
        }
        if batch.changes > 0 {
            let on_conflict = match self.is_minimal {
                true => Vec::new(),
                false => lookup_ops(&self.all_lookups(), false),
            };
            self.last_guard = Some(view.guard);
            self.stage = WriteStage::Writing(results);
            return ExchangeStep::Ask(batch.txn(on_conflict));
        }
        match linearizable {
            true => ExchangeStep::End(Ok(results)),
            false => self.read(true),
        }
    }
}

impl Exchange for WriteExchange {
    type End = Vec<Result<WriteResult, Error>>;

    fn turn(&mut self, reply: Option<Result<Response, ApiError>>) -> ExchangeStep<Self::End> {
        let Some(reply) = reply else {
            return self.read(false);
        };
        let mut txn = match txn_response(reply) {
            Ok(txn) => txn,
            Err(ExchangeError::Store(ApiError::RequestTooLarge))
                if !self.is_minimal && self.only_refreshes_or_removes() =>
            {
                self.is_minimal = true;
                return self.read(false);
            }
            Err(failure) => return ExchangeStep::End(Err(failure)),
        };
        let linearizable = match &mut self.stage {
            WriteStage::Reading { linearizable } => *linearizable,
            WriteStage::Writing(results) if txn.succeeded => {
                return ExchangeStep::End(Ok(std::mem::take(results)));
            }
            WriteStage::Writing(_) if self.is_minimal => return self.read(true),
            WriteStage::Writing(_) => true,
        };
        match TreeView::read(&self.all_lookups(), &mut txn) {
            Ok(view) => self.decide(view, linearizable),
            Err(failure) => ExchangeStep::End(Err(failure)),
        }
    }
}

/// Changes that share a transaction, each with its own index.
#[derive(Debug)]
pub(super) struct ChangeBatch {
    /// Index of the last change.
    pub index: u64,
    guard: i64,
    history: u64,
    puts: BTreeMap<Bytes, Bytes>,
    /// Range end of each removed range by its first key. Empty for a single key.
    removals: BTreeMap<Bytes, Bytes>,
    /// Removed directories.
    cleared: Vec<Path>,
    /// Paths that must not exist.
    absent: Vec<Path>,
    /// Number of changes. `bytes` is the total size of their events.
    pub changes: usize,
    pub bytes: usize,
    /// Whether events are stored without values.
    pub omits_values: bool,
}

impl ChangeBatch {
    /// Creates an empty batch on top of the state that was read.
    pub fn new(view: &TreeView, history: u64) -> Self {
        Self {
            index: view.index,
            guard: view.guard,
            history,
            puts: BTreeMap::new(),
            removals: BTreeMap::new(),
            cleared: Vec::new(),
            absent: Vec::new(),
            changes: 0,
            bytes: 0,
            omits_values: false,
        }
    }

    /// Returns true if the transaction can take one more write. A write that depends on whether a
    /// directory is empty has to be the first. A transaction must not both remove and write a key.
    fn has_space_for(&self, write: &Write) -> bool {
        let operations = self.puts.len() + self.removals.len();
        let more = write.path.parts() + OPERATIONS_PER_CHANGE;
        let lookups = matches!(
            write.kind,
            WriteKind::Delete {
                dir: true,
                recursive: false
            }
        );
        let fits = operations + more <= limits::TXN_OPS_MAX && self.bytes < EVENTS_BYTES_MAX;
        let mut cleared = self.cleared.iter();
        let is_clear = !cleared.any(|path| write.path == *path || write.path.is_below(path));
        self.changes == 0 || (fits && !lookups && is_clear && !self.deletes_changed_nodes(write))
    }

    /// Returns true if the write deletes a directory in which the batch has changed a node. A wait
    /// reads the previous revision to find out whether such a deletion has removed its node.
    fn deletes_changed_nodes(&self, write: &Write) -> bool {
        if !matches!(write.kind, WriteKind::Delete { .. }) {
            return false;
        }
        let (begin, end) = layout::below(&write.path);
        let mut keys = self.puts.keys().chain(self.removals.keys());
        keys.any(|key| *key >= begin && *key < end)
    }

    /// Adds a change, which gets the next index.
    pub fn add(&mut self, change: &TreeChange) {
        self.index += 1;
        self.changes += 1;
        self.absent.extend(change.absent.clone());
        let mut event = change.event.clone();
        if self.omits_values {
            let shown = event.node.iter_mut().chain(&mut event.prev_node);
            shown
                .flat_map(|it| &mut it.node)
                .for_each(|node| node.value = None);
        }
        let event = event.encode_to_vec();
        self.bytes += event.len();
        self.puts.insert(layout::event(self.index), event.into());
        if let Some(old) = self.index.checked_sub(self.history).filter(|old| *old > 0) {
            self.remove(layout::event(old));
        }
        let path = change.puts.last().map(|(path, _)| path);
        let path = path.or(change.removed.as_ref().map(|(path, _)| path));
        if let (Some(time), Some(path)) = (change.outdated, path) {
            self.remove(layout::expiration(time, path));
        }
        if let Some((path, node)) = &change.removed {
            self.remove(layout::node(path));
            if node.dir {
                let (begin, end) = layout::below(path);
                self.removals.insert(begin, end);
                self.cleared.push(path.clone());
            }
        }
        for (path, node) in &change.puts {
            self.puts
                .insert(layout::node(path), node.encode_to_vec().into());
            if let Some(time) = node.expiration {
                self.puts
                    .insert(layout::expiration(time, path), Bytes::new());
            }
        }
    }

    /// Removes one key.
    pub fn remove(&mut self, key: Bytes) {
        self.puts.remove(&key);
        self.removals.insert(key, Bytes::new());
    }

    /// Returns the transaction that writes the batch. If the comparison fails, it runs the
    /// operations of `on_conflict`.
    pub fn txn(mut self, on_conflict: Vec<RequestOp>) -> Request {
        if self.changes > 0 {
            let head = Head { index: self.index };
            let key = Bytes::from_static(layout::HEAD.as_bytes());
            self.puts.insert(key, head.encode_to_vec().into());
        }
        // The record of an unchanged expiration time would be both removed and written.
        self.removals.retain(|key, _| !self.puts.contains_key(key));
        let removals = self.removals.into_iter().map(|(key, range_end)| {
            request_op::Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                range_end,
                prev_kv: false,
            })
        });
        let puts = self.puts.into_iter().map(|(key, value)| {
            request_op::Request::RequestPut(PutRequest {
                key,
                value,
                ..PutRequest::default()
            })
        });
        let ops = removals.chain(puts).map(|request| RequestOp {
            request: Some(request),
        });
        let head = Bytes::from_static(layout::HEAD.as_bytes());
        let unchanged = mod_revision_equals(head, self.guard);
        let absent = self
            .absent
            .iter()
            .map(|path| mod_revision_equals(layout::node(path), 0));
        let compare = std::iter::once(unchanged).chain(absent);
        let compare: Vec<Compare> = compare
            .filter(|_| !mutant!("v2-head-not-compared"))
            .collect();
        Request::Txn(TxnRequest {
            compare,
            success: ops.collect(),
            failure: on_conflict,
        })
    }
}
