//! Flattens an operation into the reads and writes that it executed.

use crate::history::*;

/// Reads and writes of one operation. Without a response, a transaction counts as successful.
pub(super) struct KeyAccess<'a> {
    pub op: &'a Operation,
    /// Reply, if the operation succeeded.
    pub reply: Option<&'a Reply>,
    /// Revision of the response; 0 without one.
    pub revision: i64,
    /// Conditions of all executed transactions.
    pub compares: Vec<&'a Compare>,
    pub puts: Vec<&'a PutRequest>,
    /// Deletions, each with whether the response shows that it removed a key.
    pub deletes: Vec<(&'a DeleteRangeRequest, bool)>,
    pub reads: Vec<(&'a RangeRequest, &'a RangeReply)>,
}

impl<'a> KeyAccess<'a> {
    pub fn of(op: &'a Operation) -> Self {
        let (reply, revision) = match &op.outcome {
            Outcome::Ok(response) => (Some(&response.reply), response.header.revision),
            Outcome::Failed(_) | Outcome::Unknown => (None, 0),
        };
        let mut access = Self::empty(op, reply, revision);
        access.collect(&op.request, reply);
        access
    }

    fn empty(op: &'a Operation, reply: Option<&'a Reply>, revision: i64) -> Self {
        KeyAccess {
            op,
            reply,
            revision,
            compares: Vec::new(),
            puts: Vec::new(),
            deletes: Vec::new(),
            reads: Vec::new(),
        }
    }

    fn collect(&mut self, request: &'a Request, reply: Option<&'a Reply>) {
        match (request, reply) {
            (Request::Put(put), _) => self.puts.push(put),
            (Request::DeleteRange(delete), _) => {
                let removed = matches!(reply, Some(Reply::DeleteRange(r)) if r.deleted > 0);
                self.deletes.push((delete, removed));
            }
            (Request::Range(range), Some(Reply::Range(found))) => self.reads.push((range, found)),
            (Request::Txn(txn), _) => {
                self.compares.extend(&txn.compare);
                let (branch, replies) = match reply {
                    Some(Reply::Txn(r)) if r.succeeded => (&txn.success, &r.responses[..]),
                    Some(Reply::Txn(r)) => (&txn.failure, &r.responses[..]),
                    _ => (&txn.success, &[][..]),
                };
                for (index, inner) in branch.iter().enumerate() {
                    self.collect(inner, replies.get(index));
                }
            }
            _ => (),
        }
    }

    /// Returns the first key that the operation writes if its conditions hold.
    pub fn written_key(&self) -> Option<&'a Text> {
        let planned = self.planned();
        let put = planned.puts.first().map(|put| &put.key);
        put.or(planned.deletes.first().map(|(delete, _)| &delete.key))
    }

    /// Returns the writes that the operation executes if its conditions hold.
    pub fn planned(&self) -> Self {
        let mut planned = Self::empty(self.op, None, 0);
        planned.collect(&self.op.request, None);
        planned
    }

    /// Returns true if the response shows that a condition did not hold.
    pub fn is_rejected(&self) -> bool {
        matches!(self.reply, Some(Reply::Txn(txn)) if !txn.succeeded)
    }

    /// Returns the time of the response, or that of the call if there is none.
    pub fn end(&self) -> Time {
        self.op.ret.unwrap_or(self.op.call)
    }

    /// Returns the lease whose end the response shows.
    pub fn ended_lease(&self) -> Option<i64> {
        match (&self.op.request, self.reply?) {
            (Request::LeaseRevoke(lease), _) => Some(lease.id),
            (Request::LeaseKeepAlive(lease), Reply::LeaseKeepAlive(r)) if r.ttl <= 0 => {
                Some(lease.id)
            }
            (_, Reply::LeaseTimeToLive(lease)) if lease.ttl < 0 => Some(lease.id),
            _ => None,
        }
    }

    /// Returns the keys that the operation certainly changed, except for deleted ranges.
    pub fn changed_keys(&self) -> impl Iterator<Item = &'a Text> {
        let puts = self.puts.iter().filter(|_| self.reply.is_some());
        let deletes = self
            .deletes
            .iter()
            .filter(|(d, removed)| *removed && d.range_end.is_empty());
        puts.map(|put| &put.key)
            .chain(deletes.map(|(delete, _)| &delete.key))
    }
}

/// Returns true if the range from `start` to `end`, in the notation of the API, contains the key.
pub(super) fn covers(start: &Text, end: &Text, key: &Text) -> bool {
    match end.bytes() {
        [] => key == start,
        [0] => key >= start,
        _ => start <= key && key < end,
    }
}

/// Returns the part of a key before its last slash; empty without a slash.
pub(super) fn directory(key: &Text) -> &[u8] {
    let end = key.bytes().iter().rposition(|byte| *byte == b'/');
    &key.bytes()[..end.unwrap_or(0)]
}
