//! Removes expired nodes, oldest first, with one event for each.
//!
//! An expiration record is only a hint. It may remain after its node was removed together with a
//! directory, so the expiration time of the current node decides.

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
    Exchange, Failure, Path, Turn,
    exchange::{look_ops, range_at, range_op, reads, txn_of},
    layout,
    tree::{self, Look, View},
    writing::Batch,
};

/// Maximum number of nodes that one transaction expires. Each takes five operations.
const EXPIRATIONS_PER_TXN_MAX: i64 = 20;

/// Exchange that removes expired nodes.
#[derive(Debug)]
pub struct Expiring {
    now: i64,
    /// Latest expiration time to handle, in nanoseconds since 1970.
    until: i64,
    history: u64,
    due: Vec<(i64, Path)>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Listing,
    Looking,
    /// Number of events in the transaction.
    Writing(u64),
}

impl Expiring {
    /// Creates an exchange that expires nodes whose time is at most `until`. `now` is the time for
    /// the remaining TTLs in events. The result is the number of expired nodes, or `None` if no
    /// expiration record was due.
    pub fn new(until: i64, now: i64) -> Self {
        Self {
            now,
            until,
            history: limits::V2_EVENTS_MAX,
            due: Vec::new(),
            stage: Stage::Listing,
        }
    }

    /// Sets the number of events that the tree keeps. Must match `Writing::keeping`.
    #[must_use]
    pub fn keeping(self, history: u64) -> Self {
        Self { history, ..self }
    }

    fn list(&mut self) -> Turn<Option<u64>> {
        self.stage = Stage::Listing;
        Turn::Ask(reads(vec![self.hints()]))
    }

    fn hints(&self) -> RequestOp {
        let (key, range_end) = layout::expirations_until(self.until);
        range_op(RangeRequest {
            key,
            range_end,
            limit: EXPIRATIONS_PER_TXN_MAX,
            keys_only: true,
            serializable: true,
            ..RangeRequest::default()
        })
    }

    /// Reads the nodes of these expiration records, and the records once more. Both must come from
    /// the same revision so that the node that expires first gets the first event.
    fn look(&mut self, hints: &RangeResponse) -> Result<Turn<Option<u64>>, Failure> {
        let due = hints.kvs.iter().map(|kv| {
            layout::expiration_of(&kv.key).ok_or_else(|| Failure::Damaged(kv.key.clone()))
        });
        let due: Vec<(i64, Path)> = due.collect::<Result<_, _>>()?;
        if due.is_empty() {
            return Ok(Turn::End(Ok(None)));
        }
        self.due = due;
        self.stage = Stage::Looking;
        let mut ops = look_ops(&self.looks(), true);
        ops.push(self.hints());
        Ok(Turn::Ask(reads(ops)))
    }

    fn decide(&mut self, mut txn: TxnResponse) -> Result<Turn<Option<u64>>, Failure> {
        let looks = self.looks();
        let hints = range_at(&mut txn, looks.len() + 1);
        let known = hints.kvs.iter().map(|kv| &kv.key);
        let told = self
            .due
            .iter()
            .map(|(time, path)| layout::expiration(*time, path));
        if !told.eq(known.cloned()) {
            return self.look(&hints);
        }
        let view = View::read(&looks, &mut txn)?;
        Ok(self.end(&view))
    }

    fn looks(&self) -> Vec<Look> {
        let paths: BTreeSet<&Path> = self.due.iter().map(|(_, path)| path).collect();
        paths.into_iter().cloned().map(Look::Node).collect()
    }

    fn end(&mut self, view: &View) -> Turn<Option<u64>> {
        let mut batch = Batch::new(view, self.history);
        let mut gone: Vec<&Path> = Vec::new();
        for (time, path) in &self.due {
            batch.remove(layout::expiration(*time, path));
            let ends = |node: &&Node| {
                node.expiration.is_some_and(|at| at.max(0) == *time)
                    || mutant!("v2-hint-of-an-end-decides")
            };
            let node = view.nodes.get(path).and_then(Option::as_ref);
            let Some(node) = node.filter(ends) else {
                continue;
            };
            if gone
                .iter()
                .any(|above| path.is_below(above) || path == *above)
            {
                continue;
            }
            let index = batch.index + 1;
            batch.add(&tree::remove(index, path, node, Action::Expire, self.now));
            gone.push(path);
        }
        self.stage = Stage::Writing(batch.index - view.index);
        Turn::Ask(batch.txn(vec![range_op(RangeRequest {
            key: Bytes::from_static(layout::HEAD.as_bytes()),
            ..RangeRequest::default()
        })]))
    }
}

impl Exchange for Expiring {
    type End = Option<u64>;

    fn turn(&mut self, heard: Option<Result<Response, ApiError>>) -> Turn<Option<u64>> {
        let Some(heard) = heard else {
            return self.list();
        };
        let mut txn = match txn_of(heard) {
            Ok(txn) => txn,
            Err(failure) => return Turn::End(Err(failure)),
        };
        let turn = match self.stage {
            Stage::Listing => self.look(&range_at(&mut txn, 0)),
            Stage::Looking => self.decide(txn),
            Stage::Writing(events) if txn.succeeded => Ok(Turn::End(Ok(Some(events)))),
            Stage::Writing(_) => Ok(self.list()),
        };
        turn.unwrap_or_else(|failure| Turn::End(Err(failure)))
    }
}
