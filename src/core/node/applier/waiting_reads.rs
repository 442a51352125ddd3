//! Holds the reads that wait until their index is applied.
//!
//! No limit counts a call that has ended, so its read must not stay. A sweep removes such reads
//! once they may outnumber the others, which costs constant time for each call. A large request
//! counts as several.
//!
//! Invariant: the read of an ended call is not served, unless it is a renewal. A renewal that has
//! arrived in time still takes effect, but a sweep keeps only one for each existing lease.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use crate::{
    bound,
    kernel::{CallId, LeaseId, LogIndex, Request},
    lease::Lessor,
    node::{
        mail::LocalRead,
        pending::{ENDED_CALLS_SPARE, size_weight},
    },
};

/// Reads by the index that they wait for.
#[derive(Debug, Default)]
pub(super) struct WaitingReads {
    by_index: BTreeMap<LogIndex, Vec<LocalRead>>,
    /// Calls that have ended since the last sweep. Empty while no read waits.
    ended: BTreeSet<CallId>,
    /// The `size_weight` of each waiting read with a large request.
    large: BTreeMap<CallId, usize>,
    /// Sum of the `size_weight` of `ended`.
    ended_weight: usize,
    /// Number of reads that the last sweep has kept.
    kept: usize,
}

impl WaitingReads {
    pub fn push(&mut self, index: LogIndex, reads: Vec<LocalRead>) {
        let weights = reads
            .iter()
            .map(|read| (read.call, size_weight(read.request.payload_bytes())));
        self.large.extend(weights.filter(|(_, weight)| *weight > 0));
        self.by_index.entry(index).or_default().extend(reads);
    }

    /// Returns the lowest index that a read waits for.
    pub fn first_index(&self) -> Option<LogIndex> {
        self.by_index.keys().next().copied()
    }

    /// Removes and returns the reads of the lowest index, if that is applied.
    pub fn pop_ready(&mut self, applied: LogIndex) -> Option<Vec<LocalRead>> {
        let first = self.by_index.first_entry();
        let mut reads = first.filter(|first| *first.key() <= applied)?.remove();
        reads.retain(|read| {
            self.large.remove(&read.call);
            !self.ended.remove(&read.call) || renewed_lease(read).is_some()
        });
        if self.by_index.is_empty() {
            *self = Self::default();
        }
        Some(reads)
    }

    /// Records that a call was cancelled or has expired.
    pub fn on_call_ended(&mut self, call: CallId, lessor: &Lessor) {
        if self.by_index.is_empty() {
            return;
        }
        self.ended.insert(call);
        self.ended_weight += self.large.remove(&call).unwrap_or(0);
        let ended_max = self.kept + bound!("ended calls_spare", ENDED_CALLS_SPARE);
        if self.ended.len() + self.ended_weight > ended_max {
            self.sweep(lessor);
        }
    }

    fn sweep(&mut self, lessor: &Lessor) {
        let (ended, mut renewed) = (mem::take(&mut self.ended), BTreeSet::new());
        self.by_index.retain(|_, reads| {
            reads.retain(|read| {
                let lease = renewed_lease(read).filter(|id| lessor.exists(*id));
                lease.is_some_and(|id| renewed.insert(id)) || !ended.contains(&read.call)
            });
            !reads.is_empty()
        });
        self.ended_weight = 0;
        self.kept = self.by_index.values().map(Vec::len).sum();
    }
}

fn renewed_lease(read: &LocalRead) -> Option<LeaseId> {
    match &read.request {
        Request::LeaseKeepAlive(renewal) => Some(LeaseId::new(renewal.id)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fated_proto::etcdserverpb::{LeaseKeepAliveRequest, RangeRequest};

    use super::*;
    use crate::{
        backend::{Memory, View},
        kernel::{Identity, Instant},
        lease::Grant,
    };

    #[test]
    fn the_large_request_of_an_ended_call_is_dropped_at_once() {
        let view = View::new(Memory::default()).unwrap();
        let (mut waiting, key) = (WaitingReads::default(), Bytes::from(vec![1; 100_000]));
        let range = RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let read = LocalRead {
            call: CallId::new(1),
            identity: Identity::Anonymous,
            request: Request::Range(range),
        };
        waiting.push(LogIndex::new(5), vec![read]);
        waiting.on_call_ended(CallId::new(1), &Lessor::load(&view, 1).unwrap());
        assert!(key.is_unique());
    }

    #[test]
    fn ended_renewals_leave_one_for_each_lease() {
        let mut view = View::new(Memory::default()).unwrap();
        let mut lessor = Lessor::load(&view, 1).unwrap();
        let (lease, index) = (LeaseId::new(7), LogIndex::new(5));
        let grant = Grant {
            id: lease,
            ttl: 10,
            grant_index: LogIndex::new(1),
        };
        lessor.grant(&mut view, grant, Instant::ZERO).unwrap();
        let mut waiting = WaitingReads::default();
        for number in 0..1000_u64 {
            // Every second renewal is for a lease that does not exist.
            let id = [7, 8 + number.cast_signed()][usize::from(number % 2 == 1)];
            let read = LocalRead {
                call: CallId::new(number),
                identity: Identity::Anonymous,
                request: Request::LeaseKeepAlive(LeaseKeepAliveRequest { id }),
            };
            waiting.push(index, vec![read]);
            waiting.on_call_ended(CallId::new(number), &lessor);
        }
        assert!(waiting.pop_ready(index.prev()).is_none());
        let reads = waiting.pop_ready(index).unwrap();
        assert!(reads.len() <= 2 + ENDED_CALLS_SPARE, "{}", reads.len());
        assert_eq!(
            (reads[0].call.get(), renewed_lease(&reads[0])),
            (0, Some(lease))
        );
    }
}
