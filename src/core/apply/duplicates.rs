//! Records the request ids of applied commands, so that a resent command takes effect once.
//!
//! A *session* is one run of a proposer. It is identified by the log index at which that run
//! published its attributes, so a later run has a higher session. Request ids within a session are
//! consecutive, and the applied ones form few ranges. A gap is a lost or rejected proposal.
//!
//! Invariants:
//! - An id that was admitted is never admitted again. To stay bounded, the filter rejects more ids,
//!   never fewer: those of the oldest gap, of earlier sessions, and of removed members.
//! - Only commands with an envelope change the filter. Versions without it cannot apply those and
//!   keep the stored record, so it stays equal on all members across upgrades and downgrades.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use fated_proto::fated::command::{AppliedRequests, AppliedSession};
use prost::Message;

use super::Origin;
use crate::{
    backend::{Backend, Bucket, View},
    bound,
    kernel::{Fault, LogIndex, MemberId},
};

/// Key of the filter in the bucket `Meta`.
const KEY: &[u8] = b"appliedRequests";

/// Applied request ids of the latest session of each member.
#[derive(Default, Debug)]
pub(super) struct DuplicateFilter {
    sessions: BTreeMap<MemberId, SessionIds>,
    /// Whether the filter has changed since it was last written.
    changed: bool,
}

#[derive(Default, PartialEq, Eq, Debug)]
struct SessionIds {
    session: LogIndex,
    /// Ids that are not admitted. Ascending, with a gap between any two ranges.
    ranges: Vec<Range<u64>>,
}

impl DuplicateFilter {
    pub fn load<B: Backend>(view: &View<B>) -> Result<Self, Fault> {
        let stored = view.get(Bucket::Meta, KEY)?;
        let record = AppliedRequests::decode(stored.as_deref().unwrap_or_default());
        let record = record.map_err(|error| {
            Fault::State(format!(
                "the record of applied requests cannot be decoded ({error}); move the data \
                 directory away, and let the member join again if other voters have the data, or \
                 else restore a backup"
            ))
        })?;
        let sessions = record.sessions.iter();
        let sessions = sessions.map(|ids| (MemberId::new(ids.proposer), SessionIds::decode(ids)));
        Ok(Self {
            sessions: sessions.collect(),
            changed: false,
        })
    }

    /// Writes the filter to the open batch if it has changed. Called before the batch is closed.
    pub fn store<B: Backend>(&mut self, view: &mut View<B>) {
        if std::mem::take(&mut self.changed) {
            let sessions = self.sessions.iter();
            let sessions = sessions.map(|(id, ids)| ids.encode(*id)).collect();
            let record = AppliedRequests { sessions }.encode_to_vec();
            view.put(Bucket::Meta, Bytes::from_static(KEY), record.into());
        }
    }

    /// Returns true if a command is to be applied, and records its id.
    pub fn admit(
        &mut self,
        origin: Origin,
        session: LogIndex,
        is_member: impl Fn(MemberId) -> bool,
    ) -> bool {
        if !is_member(origin.proposer) {
            return false;
        }
        if !self.sessions.contains_key(&origin.proposer) {
            self.sessions.retain(|id, _| is_member(*id));
        }
        let ids = self.sessions.entry(origin.proposer).or_default();
        if session > ids.session {
            ids.session = session;
            ids.ranges.clear();
        }
        self.changed = true;
        session == ids.session && ids.insert(origin.request.get())
    }

    /// Asserts that the ranges are few and separate, and that they are stored unless they changed.
    pub fn check_loaded<B: Backend>(&self, view: &View<B>) -> Result<(), Fault> {
        for SessionIds { ranges, .. } in self.sessions.values() {
            assert!(ranges.len() <= bound!(limits::APPLIED_ID_RANGES_MAX));
            assert!(ranges.is_sorted_by(|one, next| one.end < next.start));
        }
        assert!(self.changed || Self::load(view)?.sessions == self.sessions);
        Ok(())
    }
}

impl SessionIds {
    /// Adds an id. Returns false if it was present.
    fn insert(&mut self, id: u64) -> bool {
        let Some(end) = id.checked_add(1) else {
            return false;
        };
        let at = self.ranges.partition_point(|range| range.end < id);
        match self.ranges.get_mut(at) {
            Some(range) if range.contains(&id) => return false,
            Some(range) if range.end == id => range.end = end,
            Some(_) | None => self.ranges.insert(at, id..end),
        }
        if self
            .ranges
            .get(at + 1)
            .is_some_and(|next| next.start == end)
        {
            self.close_gap_after(at);
        }
        if self.ranges.len() > bound!(limits::APPLIED_ID_RANGES_MAX) {
            self.close_gap_after(0);
        }
        true
    }

    fn close_gap_after(&mut self, at: usize) {
        self.ranges[at].end = self.ranges.remove(at + 1).end;
    }

    fn encode(&self, proposer: MemberId) -> AppliedSession {
        let mut previous = 0;
        let bounds = self.ranges.iter().flat_map(|ids| [ids.start, ids.end]);
        let lengths = bounds.map(|bound| bound - std::mem::replace(&mut previous, bound));
        AppliedSession {
            proposer: proposer.get(),
            session: self.session.get(),
            lengths: lengths.collect(),
        }
    }

    fn decode(record: &AppliedSession) -> Self {
        let mut end = 0u64;
        let (pairs, _) = record.lengths.as_chunks();
        let ranges = pairs.iter().map(|&[gap, length]| {
            let start = end.saturating_add(gap);
            end = start.saturating_add(length);
            start..end
        });
        Self {
            session: LogIndex::new(record.session),
            ranges: ranges.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::kernel::{RequestId, limits::APPLIED_ID_RANGES_MAX};

    fn origin(proposer: u64, request: u64) -> Origin {
        Origin {
            proposer: MemberId::new(proposer),
            request: RequestId::new(request),
        }
    }

    #[test]
    fn a_later_session_replaces_the_earlier_one() {
        let mut filter = DuplicateFilter::default();
        let mut admit = |session, id| filter.admit(origin(1, id), LogIndex::new(session), |_| true);
        assert!(admit(5, 100) && !admit(5, 100));
        assert!(admit(9, 100));
        assert!(!admit(5, 100) && !admit(5, 101));
    }

    #[test]
    fn removed_members_are_rejected_and_take_no_space() {
        let (mut filter, session) = (DuplicateFilter::default(), LogIndex::new(1));
        assert!(filter.admit(origin(1, 7), session, |_| true));
        assert!(filter.admit(origin(2, 7), session, |id| id.get() == 2));
        assert!(!filter.admit(origin(1, 7), session, |id| id.get() == 2));
        assert_eq!(filter.sessions.len(), 1);
    }

    proptest! {
        #[test]
        fn each_id_is_admitted_at_most_once(requests in prop::collection::vec(0u64..400, 0..400)) {
            let (mut ids, mut seen, mut was_full) = (SessionIds::default(), BTreeSet::new(), false);
            for id in requests {
                let (admitted, is_new) = (ids.insert(id), seen.insert(id));
                prop_assert!(admitted == is_new || (is_new && was_full));
                prop_assert!(ids.ranges.len() <= APPLIED_ID_RANGES_MAX);
                prop_assert!(ids.ranges.is_sorted_by(|one, next| one.end < next.start));
                was_full |= ids.ranges.len() == APPLIED_ID_RANGES_MAX;
            }
            prop_assert_eq!(SessionIds::decode(&ids.encode(MemberId::ZERO)), ids);
        }
    }
}
