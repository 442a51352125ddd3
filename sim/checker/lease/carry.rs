//! Carries the lifetimes of leases from one segment of a history to the next.

use super::*;

/// Lifetimes of each lease id in order, each with the operation id of its grant.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseLifetimes(BTreeMap<i64, Vec<(Incarnation, Option<u64>)>>);

impl LeaseLifetimes {
    /// Returns the lifetimes of the leases that exist before a history.
    pub(crate) fn new(meta: &Meta) -> Self {
        let mut lifetimes = Self::default();
        for (id, ttl) in &meta.leases {
            let incarnation = Incarnation {
                ttl: *ttl,
                grant: None,
                begin: (0, 0),
                end: (Time::MAX, Time::MAX),
                is_expired: false,
                is_certain: true,
                overlaps_revocation: false,
            };
            lifetimes
                .0
                .entry(*id)
                .or_default()
                .push((incarnation, None));
        }
        lifetimes
    }

    /// Returns the lifetimes with the indexes that their grants have in `prepared`.
    pub(super) fn indexed(
        &self,
        prepared: &PreparedHistory<'_>,
    ) -> BTreeMap<i64, Vec<Incarnation>> {
        let convert = |(incarnation, grant): &(Incarnation, Option<u64>)| Incarnation {
            grant: grant.and_then(|id| prepared.by_id.get(&id).copied()),
            ..incarnation.clone()
        };
        let leases = self.0.iter();
        leases
            .map(|(id, all)| (*id, all.iter().map(convert).collect()))
            .collect()
    }

    pub(super) fn from_indexed(
        indexed: BTreeMap<i64, Vec<Incarnation>>,
        prepared: &PreparedHistory<'_>,
    ) -> Self {
        let convert = |incarnation: Incarnation| {
            let grant = incarnation.grant.map(|at| prepared.ops[at].source.id);
            (incarnation, grant)
        };
        let leases = indexed.into_iter();
        Self(
            leases
                .map(|(id, all)| (id, all.into_iter().map(convert).collect()))
                .collect(),
        )
    }

    /// Returns to the point of the order at which each id was granted `grants` times after the
    /// `earlier` lifetimes, and the `active` leases exist.
    pub(crate) fn rewind(
        &mut self,
        earlier: &Self,
        grants: &BTreeMap<i64, usize>,
        active: &BTreeMap<i64, i64>,
    ) {
        self.0.retain(|id, all| {
            all.truncate(earlier.0.get(id).map_or(0, Vec::len) + grants.get(id).unwrap_or(&0));
            let ended = all.len() - usize::from(active.contains_key(id));
            all[..ended].iter_mut().for_each(|(_, grant)| *grant = None);
            if let Some((incarnation, _)) = all.get_mut(ended) {
                incarnation.end = (Time::MAX, Time::MAX);
                incarnation.is_expired = false;
            }
            !all.is_empty()
        });
    }

    /// Removes the lifetimes that no remaining operation can refer to. `first_call` returns the
    /// earliest call of these operations for a lease, or `None` if the lease is no longer used.
    pub(crate) fn release(&mut self, first_call: impl Fn(i64) -> Option<Time>) {
        self.0.retain(|id, all| {
            let Some(call) = first_call(*id) else {
                return false;
            };
            let mut replaced = all
                .iter()
                .rposition(|(it, _)| it.begin.1 < call)
                .unwrap_or(0);
            // A lifetime without a known end explains any later response with its TTL.
            let mut ttls = BTreeSet::new();
            all.retain(|(it, _)| {
                let is_recent = replaced == 0;
                replaced = replaced.saturating_sub(1);
                is_recent || ((!it.is_certain || it.end.1 >= call) && ttls.insert(it.ttl))
            });
            true
        });
    }

    /// Returns the grant of the last lifetime of a lease, and the bounds on its time.
    pub(crate) fn last_grant(&self, id: i64) -> Option<(Option<u64>, (Time, Time))> {
        let (incarnation, grant) = self.0.get(&id)?.last()?;
        Some((*grant, incarnation.begin))
    }

    /// Marks the lifetimes that the search assumed as uncertain. Returns the leases that may
    /// therefore still exist, with their TTL.
    pub(crate) fn relax(&mut self) -> Vec<(i64, i64)> {
        let mut possible = Vec::new();
        for (id, all) in &mut self.0 {
            for (it, _) in all.iter_mut() {
                it.is_certain &= !it.is_expired && it.begin.1 != Time::MAX;
            }
            let last = all.last().filter(|(it, _)| !it.is_certain);
            possible.extend(last.map(|(it, _)| (*id, it.ttl)));
        }
        possible
    }
}
