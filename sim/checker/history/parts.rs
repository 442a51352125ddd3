//! Iterates over the parts of requests, replies and watch lines.

use std::iter;

use super::*;

impl Request {
    /// Returns the request and, in order, those in both branches of its transactions.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &Request> {
        let mut pending = Vec::new();
        iter::successors(Some(self), move |request| {
            if let Request::Txn(txn) = request {
                pending.extend(txn.success.iter().chain(&txn.failure).rev());
            }
            pending.pop()
        })
    }
}

impl Operation {
    /// Returns the executed parts of a successful operation, in order, each with its reply.
    pub(crate) fn executed(&self) -> impl Iterator<Item = (&Request, &Reply)> {
        let whole = match &self.outcome {
            Outcome::Ok(response) => Some((&self.request, &response.reply)),
            Outcome::Failed(_) | Outcome::Unknown => None,
        };
        let mut pending = Vec::new();
        iter::successors(whole, move |part| {
            if let (Request::Txn(txn), Reply::Txn(reply)) = part {
                let branch = [&txn.failure, &txn.success][usize::from(reply.succeeded)];
                pending.extend(branch.iter().zip(&reply.responses).rev());
            }
            pending.pop()
        })
    }
}

impl Reply {
    /// Returns the pairs of the reply, without those of nested replies.
    pub(crate) fn pairs(&self) -> &[KeyValue] {
        match self {
            Reply::Range(reply) => &reply.kvs,
            Reply::Put(reply) => reply.prev_kv.as_slice(),
            Reply::DeleteRange(reply) => &reply.prev_kvs,
            _ => &[],
        }
    }
}

/// Returns the events of a watch line.
pub(crate) fn events_of(line: &WatchRecord) -> &[WatchEvent] {
    match &line.item {
        WatchItem::Response(response) => &response.events,
        WatchItem::Created(_) | WatchItem::Canceled(_) | WatchItem::Closed => &[],
    }
}
