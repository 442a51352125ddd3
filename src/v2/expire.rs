//! Removes expired nodes, oldest first, with one event for each.
//!
//! An expiration record is only a hint. It may remain after its node was removed together with a
//! directory, so the expiration time of the current node decides.
//!
//! Invariant: no node prevents the expiry of others. After a failure that depends on the data, the
//! exchange handles one record at a time, then omits the previous value from the event, and finally
//! skips the record. It returns that failure when no other record is due.

use std::collections::BTreeSet;

use bytes::Bytes;
use fated_core::{
    kernel::{ApiError, Response, limits},
    mutant,
};
use fated_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, RequestOp, TxnResponse},
    fated::v2::{Node, event::Action},
};

use super::{
    Exchange, ExchangeError, ExchangeStep, Path,
    exchange::{lookup_ops, range_at, range_op, reads, txn_response},
    layout,
    tree::{self, Lookup, TreeView},
    write::{ChangeBatch, EVENTS_BYTES_MAX},
};

/// Maximum number of nodes that one transaction expires. Each takes five operations.
#[doc(hidden)]
pub const EXPIRATIONS_PER_TXN_MAX: i64 = 20;

/// Exchange that removes expired nodes.
#[derive(Debug)]
pub struct ExpiryExchange {
    now: i64,
    /// Latest expiration time to handle, in nanoseconds since 1970.
    until: i64,
    history: u64,
    /// First key of the expiration records that are not skipped.
    from: Bytes,
    /// Failure of the last record that was skipped.
    skipped: Option<ExchangeError>,
    size: BatchSize,
    /// Keys of the expiration records that were listed last.
    listed: Vec<Bytes>,
    /// Time and path of each of `listed`.
    due: Vec<(i64, Path)>,
    stage: ExpiryStage,
}

/// Content of the next transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BatchSize {
    Many,
    One,
    OneWithoutValue,
}

#[derive(Clone, Copy, Debug)]
enum ExpiryStage {
    Listing,
    Reading,
    /// Number of events in the transaction.
    Writing(u64),
}

impl ExpiryExchange {
    /// Creates an exchange that expires nodes whose time is at most `until`. `now` is the time for
    /// the remaining TTLs in events. The result is the number of expired nodes, or `None` if no
    /// expiration record was due.
    pub fn new(until: i64, now: i64) -> Self {
        Self {
            now,
            until,
            history: limits::V2_EVENTS_MAX,
            from: Bytes::from_static(layout::EXPIRATIONS.as_bytes()),
            skipped: None,
            size: BatchSize::Many,
            listed: Vec::new(),
            due: Vec::new(),
            stage: ExpiryStage::Listing,
        }
    }

    /// Sets the number of events that the tree keeps. Must match `WriteExchange::with_history`.
    #[must_use]
    pub fn with_history(self, history: u64) -> Self {
        Self { history, ..self }
    }

    fn list(&mut self) -> ExchangeStep<Option<u64>> {
        self.stage = ExpiryStage::Listing;
        ExchangeStep::Ask(reads(vec![self.expiration_records()]))
    }

    fn expiration_records(&self) -> RequestOp {
        let (_, range_end) = layout::expirations_until(self.until);
        range_op(RangeRequest {
            key: self.from.clone(),
            range_end,
            limit: match self.size {
                BatchSize::Many => EXPIRATIONS_PER_TXN_MAX,
                BatchSize::One | BatchSize::OneWithoutValue => 1,
            },
            keys_only: true,
            serializable: true,
            ..RangeRequest::default()
        })
    }

    /// Reads the nodes of these expiration records, and the records once more. Both must come from
    /// the same revision so that the node that expires first gets the first event.
    fn lookup(
        &mut self,
        expiration_records: &RangeResponse,
    ) -> Result<ExchangeStep<Option<u64>>, ExchangeError> {
        let keys = expiration_records.kvs.iter().map(|kv| kv.key.clone());
        self.listed = keys.collect();
        let due = self.listed.iter().map(|key| {
            layout::expiration_of(key).ok_or_else(|| ExchangeError::Damaged(key.clone()))
        });
        let due: Vec<(i64, Path)> = due.collect::<Result<_, _>>()?;
        if due.is_empty() {
            return Ok(ExchangeStep::End(self.skipped.take().map_or(Ok(None), Err)));
        }
        self.due = due;
        self.stage = ExpiryStage::Reading;
        let mut ops = lookup_ops(&self.lookups(), true);
        ops.push(self.expiration_records());
        Ok(ExchangeStep::Ask(reads(ops)))
    }

    fn decide(&mut self, mut txn: TxnResponse) -> Result<ExchangeStep<Option<u64>>, ExchangeError> {
        let lookups = self.lookups();
        let expiration_records = range_at(&mut txn, lookups.len() + 1);
        let known = expiration_records.kvs.iter().map(|kv| &kv.key);
        if !known.eq(&self.listed) {
            return self.lookup(&expiration_records);
        }
        let view = TreeView::read(&lookups, &mut txn)?;
        Ok(self.end(&view))
    }

    fn lookups(&self) -> Vec<Lookup> {
        let paths: BTreeSet<&Path> = self.due.iter().map(|(_, path)| path).collect();
        paths.into_iter().cloned().map(Lookup::Node).collect()
    }

    fn end(&mut self, view: &TreeView) -> ExchangeStep<Option<u64>> {
        let mut batch = ChangeBatch::new(view, self.history);
        batch.omits_values = self.size == BatchSize::OneWithoutValue;
        let mut expired: Vec<&Path> = Vec::new();
        for (key, (time, path)) in self.listed.iter().zip(&self.due) {
            if batch.bytes >= EVENTS_BYTES_MAX {
                break;
            }
            batch.remove(key.clone());
            let ends = |node: &&Node| node.expiration.is_some_and(|at| at.max(0) == *time);
            let node = view.nodes.get(path).and_then(Option::as_ref);
            let Some(node) = node.filter(ends) else {
                continue;
            };
            if expired
                .iter()
                .any(|above| path.is_below(above) || path == *above)
            {
                continue;
            }
            let index = batch.index + 1;
            batch.add(&tree::remove(index, path, node, Action::Expire, self.now));
            expired.push(path);
        }
        self.stage = ExpiryStage::Writing(batch.index - view.index);
        ExchangeStep::Ask(batch.txn(vec![range_op(RangeRequest {
            key: Bytes::from_static(layout::HEAD.as_bytes()),
            ..RangeRequest::default()
        })]))
    }

    /// Continues with less data if the failure depends on the records or nodes.
    fn on_failure(&mut self, failure: ExchangeError) -> ExchangeStep<Option<u64>> {
        let is_too_large = matches!(
            failure,
            ExchangeError::Store(ApiError::RequestTooLarge | ApiError::ResponseTooLarge)
        ) && !mutant!("v2-expiry-stops-at-large-nodes");
        let is_damaged = matches!(&failure, ExchangeError::Damaged(key) if key != layout::HEAD);
        let Some(first) = self.listed.first().filter(|_| is_too_large || is_damaged) else {
            return ExchangeStep::End(Err(failure));
        };
        self.size = match self.size {
            BatchSize::Many => BatchSize::One,
            BatchSize::One if is_too_large => BatchSize::OneWithoutValue,
            BatchSize::One | BatchSize::OneWithoutValue => {
                self.from = [&first[..], &[0]].concat().into();
                self.skipped = Some(failure);
                BatchSize::Many
            }
        };
        self.list()
    }
}

impl Exchange for ExpiryExchange {
    type End = Option<u64>;

    fn turn(&mut self, reply: Option<Result<Response, ApiError>>) -> ExchangeStep<Option<u64>> {
        let Some(reply) = reply else {
            return self.list();
        };
        let mut txn = match txn_response(reply) {
            Ok(txn) => txn,
            Err(failure) => return self.on_failure(failure),
        };
        let turn = match self.stage {
            ExpiryStage::Listing => self.lookup(&range_at(&mut txn, 0)),
            ExpiryStage::Reading => self.decide(txn),
            ExpiryStage::Writing(events) if txn.succeeded => {
                Ok(ExchangeStep::End(Ok(Some(events))))
            }
            ExpiryStage::Writing(_) => Ok(self.list()),
        };
        turn.unwrap_or_else(|failure| self.on_failure(failure))
    }
}
