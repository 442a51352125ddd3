//! Derives the lifetimes of each lease id, with bounds on their times, from an order of operations.

use std::cell::LazyCell;

use super::*;
use crate::evidence::{Evidence, EvidenceSources, may_change};

/// Extends the initial lifetimes of each lease id by those of the timeline, in order.
pub(super) fn incarnations(
    mut incarnations: BTreeMap<i64, Vec<Incarnation>>,
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
    times: &RevisionTimes,
) -> BTreeMap<i64, Vec<Incarnation>> {
    let meta = &prepared.history.meta;
    let shown = observed_deletions(prepared);
    let evidence = LazyCell::new(|| Evidence::gather(prepared, EvidenceSources::All));
    // After a doubtful assumption, the timeline may lack leases that can cause later revisions.
    let mut is_ambiguous = incarnations.values().flatten().any(|it| !it.is_certain);
    let (mut granted, mut expiries) = (Vec::new(), BTreeMap::new());
    let mut before = meta.revision;
    let mut latest_call = 0;
    for entry in &timeline.entries {
        let op = entry.op.map(|op_index| prepared.ops[op_index].source);
        match &entry.request {
            Request::LeaseGrant(grant) => {
                granted.extend(entry.op);
                let incarnation = begin(entry, grant, op, meta);
                incarnations.entry(grant.id).or_default().push(incarnation);
            }
            Request::LeaseRevoke(revoke) => {
                let lifetimes = incarnations.get_mut(&revoke.id);
                if let Some(incarnation) = lifetimes.and_then(|it| it.last_mut()) {
                    let changed_revision = entry.revision > before;
                    let log_time = timeline.is_log.then_some(latest_call);
                    incarnation.end =
                        end(entry, op, changed_revision, log_time, incarnation, times);
                    incarnation.is_expired = op.is_none();
                    if op.is_none() && changed_revision && incarnation.begin.1 <= incarnation.end.0
                    {
                        expiries.insert((revoke.id, incarnation.begin), entry.revision);
                    }
                }
                let is_guess = op.is_none() && !timeline.is_log;
                if is_guess && entry.revision > before && !shown.contains(&entry.revision) {
                    let (at, rivals) = (entry.revision, expiry_events(timeline, before));
                    let has_writer = has_other_possible_writer(prepared, timeline, times.seen(at));
                    let mut fitting = rivals.values().filter(|it| evidence.allows(at, it));
                    is_ambiguous |= has_writer || fitting.nth(1).is_some();
                    for id in rivals.keys().filter(|_| is_ambiguous) {
                        if let Some(last) = incarnations.get_mut(id).and_then(|it| it.last_mut()) {
                            last.is_certain = false;
                        }
                    }
                }
            }
            _ => (),
        }
        before = entry.revision;
        latest_call = latest_call.max(entry.time.or(op.map(|op| op.call)).unwrap_or(0));
    }
    let unchanged_until = times.born(timeline.archive.last() + 1);
    bound_open_leases(&mut incarnations, prepared, timeline, unchanged_until);
    add_unplaced_grants(&mut incarnations, prepared, timeline, &granted);
    mark_uncertain(&mut incarnations, prepared, timeline);
    if !timeline.is_log {
        mark_overlapping_revocations(&mut incarnations, prepared);
        confirm_expiries(&mut incarnations, &expiries, prepared, timeline);
    }
    incarnations
}

/// Returns the leases that have keys at a revision, each with the events of its expiry.
fn expiry_events(timeline: &Timeline, revision: i64) -> BTreeMap<i64, Vec<WatchEvent>> {
    let everything = KeyRange::new(&Text::from("\0"), &Text::from("\0"));
    let kvs = timeline.archive.range_at(&everything, revision);
    let mut expiries: BTreeMap<i64, Vec<WatchEvent>> = BTreeMap::new();
    for kv in kvs.into_iter().filter(|kv| kv.lease != 0) {
        let (kind, prev_kv) = (EventKind::Delete, None);
        let events = expiries.entry(kv.lease).or_default();
        events.push(WatchEvent { kind, kv, prev_kv });
    }
    expiries
}

/// Returns the revisions for which a watch delivered a deletion.
fn observed_deletions(prepared: &PreparedHistory<'_>) -> BTreeSet<i64> {
    let events = prepared.history.watches.iter().flat_map(events_of);
    let deletions = events.filter(|event| event.kind == EventKind::Delete);
    deletions.map(|event| event.kv.mod_revision).collect()
}

/// Returns true if an operation with unknown outcome can have produced a revision that was observed
/// at time `seen`.
fn has_other_possible_writer(
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
    seen: Option<Time>,
) -> bool {
    let until = seen.unwrap_or(Time::MAX);
    let mut unresolved = timeline.unresolved.iter();
    unresolved.any(|op_index| prepared.ops[*op_index].source.call <= until)
}

/// Marks lifetimes as uncertain if a grant and a revocation of the same lease id overlap. The
/// search may have assigned the revocation to the wrong lifetime.
fn mark_overlapping_revocations(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    prepared: &PreparedHistory<'_>,
) {
    let mut grants: BTreeMap<i64, Vec<(Time, Time)>> = BTreeMap::new();
    let mut ends: BTreeMap<i64, Vec<(Time, Time)>> = BTreeMap::new();
    for op in &prepared.ops {
        let when = (op.source.call, op.source.ret.unwrap_or(Time::MAX));
        match &*op.request {
            _ if matches!(op.source.outcome, Outcome::Failed(_)) => (),
            Request::LeaseGrant(grant) => grants.entry(grant.id).or_default().push(when),
            Request::LeaseRevoke(lease) => ends.entry(lease.id).or_default().push(when),
            _ => (),
        }
    }
    let overlap = |one: (Time, Time), other: (Time, Time)| one.0 <= other.1 && other.0 <= one.1;
    for (id, incarnations) in incarnations {
        let (Some(grants), Some(ends)) = (grants.get(id), ends.get(id)) else {
            continue;
        };
        for end in ends {
            let others = grants.iter().filter(|grant| overlap(**grant, *end));
            for grant in others {
                let both = (grant.0.min(end.0), grant.1.max(end.1));
                let touched = incarnations.iter_mut();
                let touched = touched
                    .filter(|incarnation| overlap((incarnation.begin.0, incarnation.end.1), both));
                touched.for_each(|it| (it.is_certain, it.overlaps_revocation) = (false, true));
            }
        }
    }
}

/// Marks lifetimes as uncertain if a write with unknown outcome modifies a key that was ever
/// attached to the lease, and was called before the end. The search may have confused the two.
fn mark_uncertain(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
) {
    if timeline.unresolved.is_empty() {
        return;
    }
    for (id, incarnations) in incarnations {
        let keys = timeline.archive.keys_ever_attached(*id);
        let ops = timeline.unresolved.iter().map(|at| &prepared.ops[*at]);
        let related = ops.filter(|op| {
            op.leases.contains(id) || keys.iter().any(|key| may_change(&op.request, key, None))
        });
        let first_call = related.map(|op| op.source.call).min();
        for incarnation in incarnations {
            incarnation.is_certain &= first_call.is_none_or(|call| incarnation.end.1 < call);
        }
    }
}

/// Marks a lifetime as certain again if a watch shows that a key of the lease was deleted at the
/// revision of its expiry, and no write with unknown outcome can have deleted it. `expiries` has
/// these revisions by lease id and time of the grant.
fn confirm_expiries(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    expiries: &BTreeMap<(i64, (Time, Time)), i64>,
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
) {
    let evidence = LazyCell::new(|| Evidence::gather(prepared, EvidenceSources::All));
    let events = prepared.history.watches.iter().flat_map(events_of);
    let deleted: BTreeMap<i64, &KeyValue> = events
        .filter(|event| event.kind == EventKind::Delete)
        .filter_map(|event| Some((event.kv.mod_revision, event.prev_kv.as_ref()?)))
        .collect();
    for (id, all) in incarnations {
        for it in all
            .iter_mut()
            .filter(|it| !it.is_certain && !it.overlaps_revocation)
        {
            let Some(&revision) = expiries.get(&(*id, it.begin)) else {
                continue;
            };
            let Some(kv) = deleted.get(&revision).filter(|kv| kv.lease == *id) else {
                continue;
            };
            // A deletion is ruled out if its range has a key that was unchanged by the revision.
            let may_delete = |part: &Request| {
                let Request::DeleteRange(delete) = part else {
                    return false;
                };
                let range = KeyRange::new(&delete.key, &delete.range_end);
                let may_vanish = |kv: &KeyValue| evidence.facts.allow_put(revision, &kv.key);
                let kvs = || timeline.archive.range_at(&range, revision - 1);
                range.has(&kv.key) && kvs().iter().all(may_vanish)
            };
            let ops = timeline.unresolved.iter().map(|at| &prepared.ops[*at]);
            let mut earlier = ops.filter(|op| op.source.call <= it.end.1);
            if !earlier.any(|op| op.request.parts().any(may_delete)) {
                // Only the latest time of the end is proven.
                (it.is_certain, it.end.0) = (true, it.begin.0);
            }
        }
    }
}

fn begin(
    entry: &TimelineEntry,
    grant: &LeaseGrantRequest,
    op: Option<&Operation>,
    meta: &Meta,
) -> Incarnation {
    let earliest = entry.time.or(op.map(|op| op.call)).unwrap_or(0);
    let latest = entry.time.or(op.and_then(|op| op.ret)).unwrap_or(Time::MAX);
    Incarnation {
        ttl: grant.ttl.max(meta.lease_ttl_min),
        grant: entry.op,
        begin: (earliest, latest),
        end: (Time::MAX, Time::MAX),
        is_expired: false,
        is_certain: true,
        overlaps_revocation: false,
    }
}

/// Returns the earliest and latest possible time of the end of a lease. If the timeline is the
/// committed log, `log_time` is the latest time or call of the earlier entries.
fn end(
    entry: &TimelineEntry,
    op: Option<&Operation>,
    changed_revision: bool,
    log_time: Option<Time>,
    incarnation: &Incarnation,
    times: &RevisionTimes,
) -> (Time, Time) {
    if let Some(time) = entry.time {
        return (time, time);
    }
    let mut latest = op.and_then(|op| op.ret).unwrap_or(Time::MAX);
    if changed_revision {
        latest = latest.min(times.seen(entry.revision).unwrap_or(Time::MAX));
    }
    // The search places the end of a lease without keys wherever it is needed, so earlier entries
    // do not bound its time.
    let earliest = match (log_time, changed_revision) {
        (Some(time), _) => time,
        (None, true) => times.born(entry.revision),
        (None, false) => incarnation.begin.0,
    };
    (earliest.max(op.map_or(0, |op| op.call)), latest)
}

/// Returns the leases that have keys at the end of a searched order, except those whose expiry can
/// have produced a revision that the search assigned to a write with unknown outcome.
fn surviving_leases(prepared: &PreparedHistory<'_>, timeline: &Timeline) -> BTreeSet<i64> {
    let mut expiries = expiry_events(timeline, timeline.archive.last());
    let evidence = LazyCell::new(|| Evidence::gather(prepared, EvidenceSources::All));
    let is_assumed = |op: usize| timeline.unresolved.binary_search(&op).is_ok();
    for entry in (timeline.entries.iter()).filter(|it| it.op.is_some_and(is_assumed)) {
        expiries.retain(|_, events| {
            events.iter().any(|it| it.kv.mod_revision >= entry.revision)
                || !evidence.allows(entry.revision, events)
        });
    }
    expiries.into_keys().collect()
}

/// Bounds the end of leases that are still active at the end of a searched order. Only a lease with
/// attached keys is known to exist there. With a committed log, such a lease exists until the end
/// of the log.
fn bound_open_leases(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
    unchanged_until: Time,
) {
    if timeline.is_log {
        return;
    }
    let attached = surviving_leases(prepared, timeline);
    for (id, incarnations) in incarnations {
        let last = incarnations.last_mut();
        if let Some(incarnation) = last.filter(|it| it.end == (Time::MAX, Time::MAX)) {
            let lower = if attached.contains(id) {
                unchanged_until
            } else {
                incarnation.begin.0
            };
            incarnation.end = (lower, Time::MAX);
        }
    }
}

/// Adds the grants with unknown outcome that the order does not contain. They may have been
/// executed nevertheless.
fn add_unplaced_grants(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
    granted: &[usize],
) {
    for (op_index, op) in prepared.ops.iter().enumerate() {
        let Request::LeaseGrant(grant) = &*op.request else {
            continue;
        };
        if op.source.ret.is_none() && !granted.contains(&op_index) {
            let lifetimes = incarnations.entry(grant.id).or_default();
            for other in lifetimes.iter_mut() {
                if !timeline.is_log && op.source.call <= other.end.1 {
                    // The grant may have followed an unobserved expiry, or have been executed
                    // instead of another one without a response.
                    other.end.0 = other.begin.0;
                    other.is_certain &= other.begin.1 != Time::MAX;
                }
            }
            lifetimes.push(Incarnation {
                ttl: grant.ttl.max(prepared.history.meta.lease_ttl_min),
                grant: Some(op_index),
                begin: (op.source.call, Time::MAX),
                end: (op.source.call, Time::MAX),
                is_expired: false,
                is_certain: false,
                overlaps_revocation: false,
            });
        }
    }
}
