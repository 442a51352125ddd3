//! Transactions: validation, choice of branches, and execution as a single revision.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::{KeyRange, Model, Refusal, reject_empty_key};
use crate::history::*;

/// Checks the conditions that depend only on the transaction.
pub(super) fn check(model: &Model, txn: &TxnRequest) -> Result<(), Refusal> {
    check_lists(model, txn, model.txn_ops_max)?;
    collect_writes(&txn.success)?;
    collect_writes(&txn.failure)?;
    Ok(())
}

/// Checks the number of operations. A nested transaction shares the remaining budget of its parent.
fn check_lists(model: &Model, txn: &TxnRequest, budget: usize) -> Result<(), Refusal> {
    let used = txn
        .compare
        .len()
        .max(txn.success.len())
        .max(txn.failure.len());
    let rest = budget.checked_sub(used).ok_or(Refusal::TooManyOps)?;
    for compare in &txn.compare {
        reject_empty_key(&compare.key)?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Request::Txn(inner) => check_lists(model, inner, rest)?,
            Request::Range(_)
            | Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Compact(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases => model.check(op)?,
        }
    }
    Ok(())
}

/// Returns the keys that a list puts and the ranges that it deletes. Returns an error if a key is
/// put twice, or put and deleted. The two branches of a nested transaction may overlap, because
/// only one of them is executed.
fn collect_writes(ops: &[Request]) -> Result<(BTreeSet<Text>, Vec<KeyRange>), Refusal> {
    let mut deletes = Vec::new();
    for op in ops {
        // Here etcd treats a `range_end` of one zero byte literally, as an empty range. It
        // therefore does not detect an overlap with a deletion of all keys from `key` on.
        if let Request::DeleteRange(delete) = op
            && delete.range_end.bytes() != [0]
        {
            deletes.push(KeyRange::new(&delete.key, &delete.range_end));
        }
    }
    let mut puts = BTreeSet::new();
    for op in ops {
        let Request::Txn(inner) = op else { continue };
        let (then_puts, then_deletes) = collect_writes(&inner.success)?;
        let (else_puts, else_deletes) = collect_writes(&inner.failure)?;
        for key in then_puts.union(&else_puts) {
            claim(key, &puts, &deletes)?;
        }
        puts.extend(then_puts.into_iter().chain(else_puts));
        deletes.extend(then_deletes.into_iter().chain(else_deletes));
    }
    for op in ops {
        let Request::Put(put) = op else { continue };
        claim(&put.key, &puts, &deletes)?;
        puts.insert(put.key.clone());
    }
    Ok((puts, deletes))
}

fn claim(key: &Text, puts: &BTreeSet<Text>, deletes: &[KeyRange]) -> Result<(), Refusal> {
    if puts.contains(key) || deletes.iter().any(|range| range.has(key)) {
        return Err(Refusal::DuplicateKey);
    }
    Ok(())
}

impl Model {
    /// Evaluates all comparisons, including those of nested transactions, before any write. Then
    /// checks the operations of the chosen branches and executes them.
    pub(super) fn txn(&mut self, txn: &TxnRequest) -> Result<TxnReply, Refusal> {
        let mut branches = Vec::new();
        self.choose_branches(txn, &mut branches);
        self.check_branches(txn, &mut branches.iter().copied());
        self.first_refusal()?;
        let revision = self.revision + 1;
        Ok(self.run(txn, &mut branches.into_iter(), revision))
    }

    /// Records the chosen branch of this transaction and of each nested one, in the order of
    /// execution.
    fn choose_branches(&self, txn: &TxnRequest, branches: &mut Vec<bool>) {
        let holds = txn.compare.iter().all(|compare| self.holds(compare));
        branches.push(holds);
        for op in branch(txn, holds) {
            if let Request::Txn(inner) = op {
                self.choose_branches(inner, branches);
            }
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let range = KeyRange::new(&compare.key, &compare.range_end);
        let mut kvs = range.of(&self.kvs).peekable();
        if kvs.peek().is_some() {
            return kvs.all(|(_, kv)| pair_holds(kv, compare));
        }
        // A missing key compares as zeros, but comparisons of its value always fail.
        match &compare.target {
            CompareTarget::Value(_) => false,
            CompareTarget::Version(_)
            | CompareTarget::Create(_)
            | CompareTarget::Mod(_)
            | CompareTarget::Lease(_) => pair_holds(&KeyValue::default(), compare),
        }
    }

    /// Collects all errors in the chosen branches.
    fn check_branches(&mut self, txn: &TxnRequest, branches: &mut dyn Iterator<Item = bool>) {
        let holds = branches.next().expect("a branch was chosen for every txn");
        for op in branch(txn, holds) {
            match op {
                // Unlike a single range, a txn also compares a negative revision.
                Request::Range(range) if range.revision < 0 && range.revision < self.compacted => {
                    self.refusals.push(Refusal::Compacted);
                }
                Request::Range(range) => {
                    self.refusals
                        .extend(self.check_revision(range.revision).err());
                }
                // `check_put` also adds its errors to `refusals`, so its result is not needed here.
                Request::Put(put) => self.check_put(put).unwrap_or(()),
                Request::Txn(inner) => self.check_branches(inner, branches),
                _ => (),
            }
        }
    }

    fn run(
        &mut self,
        txn: &TxnRequest,
        branches: &mut dyn Iterator<Item = bool>,
        revision: i64,
    ) -> TxnReply {
        let succeeded = branches.next().expect("a branch was chosen for every txn");
        let mut responses = Vec::new();
        for op in branch(txn, succeeded) {
            responses.push(match op {
                Request::Range(range) => Reply::Range(self.range(range)),
                Request::Put(put) => Reply::Put(self.put(put, revision)),
                Request::DeleteRange(delete) => {
                    Reply::DeleteRange(self.delete_range(delete, revision))
                }
                Request::Txn(inner) => Reply::Txn(self.run(inner, branches, revision)),
                Request::Compact(_)
                | Request::LeaseGrant(_)
                | Request::LeaseRevoke(_)
                | Request::LeaseKeepAlive(_)
                | Request::LeaseTimeToLive(_)
                | Request::LeaseLeases => unreachable!("validation rejects such a txn"),
            });
        }
        TxnReply {
            succeeded,
            responses,
        }
    }
}

fn branch(txn: &TxnRequest, holds: bool) -> &[Request] {
    if holds { &txn.success } else { &txn.failure }
}

fn pair_holds(kv: &KeyValue, compare: &Compare) -> bool {
    let order = match &compare.target {
        CompareTarget::Version(version) => kv.version.cmp(version),
        CompareTarget::Create(revision) => kv.create_revision.cmp(revision),
        CompareTarget::Mod(revision) => kv.mod_revision.cmp(revision),
        CompareTarget::Value(value) => kv.value.cmp(value),
        CompareTarget::Lease(lease) => kv.lease.cmp(lease),
    };
    match compare.result {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
    }
}
