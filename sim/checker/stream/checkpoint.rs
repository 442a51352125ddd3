//! State after the fixed part of an order, with the lines that remain to be checked.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::ambiguity::Ambiguity;
use super::observations::*;
use super::survey::Survey;
use crate::history::*;
use crate::lease::LeaseLifetimes;
use crate::model::{Archive, leases_of};
use crate::prepare::{is_serializable, kind_of};
use crate::watch::WatchStreams;
use crate::{CheckOptions, OpEffect};

/// Maximum number of old operations with unknown outcome. If there are more, they are dropped, and
/// no later checkpoint is certain.
const UNKNOWN_OPS_MAX: usize = 20_000;

/// Start of a segment.
#[derive(Clone)]
pub(super) struct Checkpoint {
    /// State of the store.
    pub(super) meta: Meta,
    /// Earlier states that later lines read. Ends at the revision of `meta`.
    pub(super) archive: Archive,
    /// Compacted revisions that later lines may refer to.
    pub(super) compactions: BTreeSet<i64>,
    /// Revision of the last acknowledged compaction.
    pub(super) known_compaction: i64,
    pub(super) lifetimes: LeaseLifetimes,
    pub(super) streams: WatchStreams,
    pub(super) ambiguity: Ambiguity,
    /// Operations that are read and still needed. Those of the fixed part have an error as their
    /// outcome, so that the search ignores them.
    pub(super) ops: Vec<Operation>,
    /// Watch lines that are read and not included in `streams`.
    pub(super) watches: Vec<WatchRecord>,
    /// Old operations with unknown outcome that the fixed part does not contain.
    pub(super) dormant: Vec<Rc<Operation>>,
    /// Operations with unknown outcome that the fixed part contains without proof.
    pub(super) assumed: Vec<Rc<Operation>>,
    /// Number of known operations in the fixed part.
    pub(super) fixed_ops: usize,
    /// Latest return of these operations.
    pub(super) fixed_until: Option<Time>,
    /// Number of blocks up to the last horizon.
    pub(super) checked_blocks: usize,
    pub(super) loaded_blocks: usize,
}

/// Reason why the lease checks need an old operation. They need one for each lease and reason.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum LeaseEvidence {
    Grant,
    UnknownGrant,
    UnknownRevocation,
    LastRenewal,
    LongestValidity,
    FirstAbsence,
}

impl Checkpoint {
    pub(super) fn new(meta: &Meta) -> Self {
        Checkpoint {
            meta: meta.clone(),
            archive: Archive::new(meta),
            compactions: BTreeSet::from([meta.compact_revision]),
            known_compaction: meta.compact_revision,
            lifetimes: LeaseLifetimes::new(meta),
            streams: WatchStreams::default(),
            ambiguity: Ambiguity::default(),
            ops: Vec::new(),
            watches: Vec::new(),
            dormant: Vec::new(),
            assumed: Vec::new(),
            fixed_ops: 0,
            fixed_until: None,
            checked_blocks: 0,
            loaded_blocks: 0,
        }
    }

    /// Returns the number of keys, leases and past revisions.
    pub(super) fn size(&self) -> usize {
        let revisions = (self.archive.last() - self.archive.first()) as usize;
        self.meta.kvs.len() + self.meta.leases.len() + revisions
    }

    /// Lets the old operations with unknown outcome take effect in the next segment.
    pub(super) fn restore_dormant(&mut self) {
        self.ops
            .extend(self.dormant.drain(..).map(Rc::unwrap_or_clone));
    }

    /// Withdraws the assumptions of the fixed part, except for those about the current keys. The
    /// result allows every continuation that any order with these keys allows.
    pub(super) fn relax(&mut self, options: &CheckOptions) {
        let assumed: BTreeSet<u64> = self.assumed.iter().map(|op| op.id).collect();
        self.ops.retain(|op| !assumed.contains(&op.id));
        self.dormant.append(&mut self.assumed);
        self.restore_dormant();
        self.meta.compact_revision = self.known_compaction;
        self.meta.leases.extend(self.lifetimes.relax());
        let (certain_from, revision) = (self.ambiguity.certain_from(), self.meta.revision);
        self.archive
            .retain(certain_from.max(self.archive.first()), revision);
        self.streams.excuse(certain_from);
        for op in &mut self.ops {
            let may_precede = Some(op.call) <= self.fixed_until
                && kind_of(op, options).is_ok_and(|kind| {
                    kind != OpEffect::Aside && kind.revision().is_none_or(|at| at == revision)
                });
            let is_stale =
                is_serializable(&op.request) && (1..certain_from).contains(&header_revision(op));
            if may_precede || is_stale {
                *op = without_outcome(op);
            }
        }
    }

    /// Drops the state that no remaining line needs. `finished` are the checked operations without
    /// a place in the rest of the order, and `time` precedes the calls of all unread lines.
    pub(super) fn release(&mut self, finished: Vec<Operation>, survey: &Survey, time: Time) {
        let known = self.ops.iter().filter(|op| op.ret.is_some());
        let first_call = known.map(|op| op.call).fold(time, Time::min);
        let attached: BTreeSet<i64> = self.meta.kvs.iter().map(|kv| kv.lease).collect();
        let is_used =
            |id: i64| attached.contains(&id) || survey.lease_uses.get(&id) >= Some(&first_call);
        self.meta.leases.retain(|(id, _)| is_used(*id));
        let mut first_calls = BTreeMap::new();
        for op in self.lease_evidence(finished) {
            let mut leases = BTreeSet::new();
            leases_of(&op.request, &mut leases);
            for lease in leases.into_iter().filter(|_| op.ret.is_some()) {
                let call = first_calls.entry(lease).or_insert(first_call);
                *call = op.call.min(*call);
            }
            self.ops.push(op);
        }
        self.lifetimes
            .release(|id| is_used(id).then(|| *first_calls.get(&id).unwrap_or(&first_call)));

        let reads = self.ops.iter().map(oldest_read);
        let needed = reads.chain(self.watches.iter().map(oldest_watched));
        let oldest = needed.fold(survey.oldest_revision_after(self.loaded_blocks), i64::min);
        let oldest = oldest.clamp(self.archive.first(), self.meta.revision);
        self.streams.release(&self.archive, oldest);
        self.archive.retain(oldest, self.meta.revision);
        let last = self.meta.compact_revision;
        self.compactions
            .retain(|at| *at == last || survey.cancellations.contains(at));
        if self.dormant.len() + self.assumed.len() > UNKNOWN_OPS_MAX {
            self.dormant.clear();
            self.assumed.clear();
            self.ambiguity.abandon();
        }
    }

    /// Selects the operations that bound the end of a lease most tightly.
    fn lease_evidence(&self, finished: Vec<Operation>) -> Vec<Operation> {
        let active: BTreeSet<i64> = self.meta.leases.iter().map(|(id, _)| *id).collect();
        let mut best = BTreeMap::new();
        for op in &finished {
            let mut offer = |lease: i64, reason: LeaseEvidence, rank: Time| {
                let entry = best.entry((lease, reason)).or_insert((rank, op.id));
                *entry = (rank, op.id).max(*entry);
            };
            let earliest = Time::MAX - op.call;
            let lease = match &op.request {
                Request::LeaseGrant(grant) => grant.id,
                Request::LeaseRevoke(lease) | Request::LeaseKeepAlive(lease) => lease.id,
                Request::LeaseTimeToLive(lease) => lease.id,
                _ => continue,
            };
            let current = self
                .lifetimes
                .last_grant(lease)
                .filter(|_| active.contains(&lease));
            match (&op.request, op.ret) {
                (Request::LeaseGrant(_), None) => {
                    offer(lease, LeaseEvidence::UnknownGrant, earliest)
                }
                (Request::LeaseRevoke(_), None) => {
                    offer(lease, LeaseEvidence::UnknownRevocation, earliest)
                }
                (Request::LeaseKeepAlive(_), ret) if ret.is_none() || current.is_some() => {
                    offer(lease, LeaseEvidence::LastRenewal, ret.unwrap_or(Time::MAX));
                }
                (_, _) => (),
            }
            let Some((grant, begin)) = current else {
                continue;
            };
            if grant == Some(op.id) {
                offer(lease, LeaseEvidence::Grant, 0);
            }
            op.executed().for_each(|(_, reply)| match reply {
                _ if op.call < begin.0 => (),
                Reply::LeaseKeepAlive(LeaseReply { ttl: ttl @ 1.., .. })
                | Reply::LeaseTimeToLive(LeaseTimeToLiveReply { ttl: ttl @ 0.., .. }) => {
                    let nanos = ttl.unsigned_abs().saturating_mul(1_000_000_000);
                    offer(
                        lease,
                        LeaseEvidence::LongestValidity,
                        op.call.saturating_add(nanos),
                    );
                }
                _ if op.call < begin.1 => (),
                _ => offer(lease, LeaseEvidence::FirstAbsence, earliest),
            });
        }
        let ids: BTreeSet<u64> = best.into_values().map(|(_, id)| id).collect();
        finished
            .into_iter()
            .filter(|op| ids.contains(&op.id))
            .collect()
    }
}
