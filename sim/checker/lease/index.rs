//! Indexes lease requests by lease id. A long history has a hundred thousand lease lifetimes, and
//! the checker needs the last renewal of each without a scan of all operations.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Incarnation;
use crate::history::*;
use crate::prepare::PreparedHistory;

/// Renewals, revocations and grants by lease.
#[derive(Debug, Default)]
pub(super) struct LeaseRequestIndex {
    /// Call times of renewals by lease, in ascending order, each with the latest return time of all
    /// renewals up to it.
    renewals: BTreeMap<i64, Vec<(Time, Time)>>,
    /// First call of a revocation with unknown outcome, by lease.
    revoked_from: BTreeMap<i64, Time>,
    /// First call of a grant with unknown outcome whose id the cluster chose.
    generated_from: Option<Time>,
    /// Last time in the history.
    pub(super) last: Time,
}

impl LeaseRequestIndex {
    pub(super) fn new(prepared: &PreparedHistory<'_>) -> LeaseRequestIndex {
        let mut requests = LeaseRequestIndex::default();
        for op in &prepared.ops {
            let (call, ret) = (op.source.call, op.source.ret);
            requests.last = requests.last.max(ret.unwrap_or(call));
            match &*op.request {
                Request::LeaseKeepAlive(lease) => {
                    let renewals = requests.renewals.entry(lease.id).or_default();
                    renewals.push((call, ret.unwrap_or(Time::MAX)));
                }
                Request::LeaseRevoke(lease) if ret.is_none() => {
                    let first = requests.revoked_from.entry(lease.id).or_insert(call);
                    *first = call.min(*first);
                }
                Request::LeaseGrant(grant) if grant.id == 0 && ret.is_none() => {
                    requests.generated_from =
                        Some(requests.generated_from.map_or(call, |at| at.min(call)));
                }
                _ => (),
            }
        }
        for renewals in requests.renewals.values_mut() {
            renewals.sort_unstable();
            let mut open = 0;
            for (_, ret) in renewals {
                open = open.max(*ret);
                *ret = open;
            }
        }
        let watches = prepared.history.watches.iter().map(|line| line.time);
        requests.last = watches.fold(requests.last, Time::max);
        requests
    }

    /// Returns the latest return time of the renewals that were called up to `until`.
    pub(super) fn last_renewal(&self, id: i64, until: Time) -> Option<Time> {
        let renewals = self.renewals.get(&id)?;
        let called = renewals.partition_point(|(call, _)| *call <= until);
        called.checked_sub(1).map(|last| renewals[last].1)
    }

    /// Returns true if a revocation with unknown outcome may have ended the lease.
    pub(super) fn may_be_revoked(&self, id: i64, until: Time) -> bool {
        self.revoked_from.get(&id).is_some_and(|at| *at <= until)
    }

    /// Returns true if the cluster may have created a lease whose id no client received.
    pub(super) fn may_have_generated_lease(&self, until: Time) -> bool {
        self.generated_from.is_some_and(|at| at <= until)
    }
}

/// Finds the lifetimes of one lease id that may overlap a time range.
#[derive(Debug, Default)]
pub(super) struct LifetimeIndex {
    /// Latest end of all lifetimes up to each index, in ascending order.
    ends: Vec<Time>,
    /// Earliest grant of all lifetimes from each index on, in ascending order.
    begins: Vec<Time>,
}

impl LifetimeIndex {
    pub(super) fn new(incarnations: &[Incarnation]) -> LifetimeIndex {
        let mut latest = 0;
        let ends = incarnations.iter().map(|incarnation| {
            latest = latest.max(incarnation.end.1);
            latest
        });
        let ends = ends.collect();
        let mut earliest = Time::MAX;
        let begins = incarnations.iter().rev().map(|incarnation| {
            earliest = earliest.min(incarnation.begin.0);
            earliest
        });
        let mut begins: Vec<Time> = begins.collect();
        begins.reverse();
        LifetimeIndex { ends, begins }
    }

    /// Returns the indexes of lifetimes that may overlap the time range. All others ended before it
    /// or began after it.
    pub(super) fn within(&self, from: Time, until: Time) -> Range<usize> {
        let first = self.ends.partition_point(|end| *end < from);
        let last = self.begins.partition_point(|begin| *begin <= until);
        first..last.max(first)
    }
}
