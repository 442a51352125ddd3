//! Checks the lifetime of leases and the responses about them.
//!
//! A lease may expire no earlier than its TTL after its last renewal, measured by a member clock
//! that may run fast by the drift of [`Meta`]. An acknowledged renewal counts from the time of its
//! call, because the member cannot have received it earlier. The bounds therefore hold for any
//! network delay.

use std::collections::{BTreeMap, BTreeSet};

use super::prepare::{Op, Prepared, broken};
use super::times::Times;
use super::{Guarantee, Options, Timeline, TimelineEntry, Violation, Weakness};
use crate::history::*;
use crate::model::KeyRange;

mod index;

use index::{Asked, Spans};

const SECOND: Time = 1_000_000_000;
const MILLION: Time = 1_000_000;

/// One lifetime of a lease id, from its grant to its expiry or revocation.
#[derive(Clone, Debug)]
struct Incarnation {
    ttl: i64,
    /// Index of the grant. `None` if the lease existed before the history.
    grant: Option<usize>,
    /// Earliest and latest possible time of the grant.
    begin: (Time, Time),
    /// Earliest and latest possible time of the end.
    end: (Time, Time),
    /// Whether the lease ended without a revocation by a client.
    ended_by_itself: bool,
    /// Whether operations with unknown outcome cannot have changed when this lifetime began or
    /// ended.
    is_certain: bool,
}

/// Checks all leases.
pub fn check(prepared: &Prepared<'_>, timeline: &Timeline, options: &Options) -> Vec<Violation> {
    let times = Times::new(prepared, timeline);
    let incarnations = incarnations(prepared, timeline, &times);
    let mut checker = Checker {
        prepared,
        asked: Asked::new(prepared),
        incarnations,
        violations: Vec::new(),
    };
    if !options.is_weak(Weakness::NoLeaseAnswer) {
        checker.check_answers();
        checker.check_keys(timeline);
    }
    if !options.is_weak(Weakness::NoLeaseEarly) {
        checker.check_early_expiry();
    }
    if !options.is_weak(Weakness::NoLeaseLate) {
        checker.check_late();
    }
    checker.violations
}

/// Returns the lifetimes of each lease id, in order.
fn incarnations(
    prepared: &Prepared<'_>,
    timeline: &Timeline,
    times: &Times,
) -> BTreeMap<i64, Vec<Incarnation>> {
    let mut incarnations: BTreeMap<i64, Vec<Incarnation>> = BTreeMap::new();
    let meta = &prepared.history.meta;
    for (id, ttl) in &meta.leases {
        incarnations.entry(*id).or_default().push(Incarnation {
            ttl: *ttl,
            grant: None,
            begin: (0, 0),
            end: (Time::MAX, Time::MAX),
            ended_by_itself: false,
            is_certain: true,
        });
    }
    let shown = observed_deletions(prepared);
    let mut granted = Vec::new();
    let mut before = meta.revision;
    let mut latest_call = 0;
    for entry in &timeline.entries {
        let op = entry.op.map(|place| prepared.ops[place].source);
        match &entry.request {
            Request::LeaseGrant(grant) => {
                granted.extend(entry.op);
                let incarnation = begin(entry, grant, op, meta);
                incarnations.entry(grant.id).or_default().push(incarnation);
            }
            Request::LeaseRevoke(revoke) => {
                let incarnation = incarnations
                    .get_mut(&revoke.id)
                    .and_then(|incarnations| incarnations.last_mut());
                if let Some(incarnation) = incarnation {
                    let moved = entry.revision > before;
                    incarnation.end = end(
                        entry,
                        op,
                        (moved, timeline.is_log, latest_call),
                        incarnation,
                        times,
                    );
                    incarnation.ended_by_itself = op.is_none();
                }
                let is_guess = op.is_none() && !timeline.is_log;
                if is_guess && entry.revision > before && !shown.contains(&entry.revision) {
                    let others = may_be_another(prepared, timeline, times.seen(entry.revision));
                    mark_ambiguous_ends(&mut incarnations, &attached(timeline, before), others);
                }
            }
            Request::Range(_)
            | Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::Compact(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases => (),
        }
        before = entry.revision;
        if timeline.is_log || op.is_none_or(|op| has_execution_revision(&entry.request, op)) {
            latest_call = latest_call.max(entry.time.or(op.map(|op| op.call)).unwrap_or(0));
        }
    }
    bound_open_leases(&mut incarnations, timeline, latest_call);
    add_unplaced_grants(&mut incarnations, prepared, &granted);
    mark_uncertain(&mut incarnations, prepared, timeline);
    if !timeline.is_log {
        mark_overlapping_revocations(&mut incarnations, prepared);
    }
    incarnations
}

/// Returns true if the response names the revision at which the operation was executed. The search
/// may place other operations anywhere in the order, so their call times do not bound later
/// entries.
fn has_execution_revision(request: &Request, op: &Operation) -> bool {
    let is_told = match request {
        Request::Range(_)
        | Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_) => true,
        Request::Compact(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases => false,
    };
    is_told && matches!(op.outcome, Outcome::Ok(_))
}

/// Returns the leases that have keys attached at a revision.
fn attached(timeline: &Timeline, revision: i64) -> BTreeSet<i64> {
    let everything = KeyRange::new(&Text::from("\0"), &Text::from("\0"));
    let kvs = timeline.archive.range_at(&everything, revision);
    let leases = kvs.iter().map(|kv| kv.lease);
    leases.filter(|lease| *lease != 0).collect()
}

/// Returns the revisions for which a watch delivered a deletion.
fn observed_deletions(prepared: &Prepared<'_>) -> BTreeSet<i64> {
    let lines = prepared.history.watches.iter();
    let responses = lines.filter_map(|line| match &line.item {
        WatchItem::Response(response) => Some(response),
        WatchItem::Created(_) | WatchItem::Canceled(_) | WatchItem::Closed => None,
    });
    let events = responses.flat_map(|response| &response.events);
    let deletions = events.filter(|event| event.kind == EventKind::Delete);
    deletions.map(|event| event.kv.mod_revision).collect()
}

/// Returns true if an operation with unknown outcome can have produced a revision that was observed
/// at time `seen`.
fn may_be_another(prepared: &Prepared<'_>, timeline: &Timeline, seen: Option<Time>) -> bool {
    let until = seen.unwrap_or(Time::MAX);
    let mut unresolved = timeline.unresolved.iter();
    unresolved.any(|place| prepared.ops[*place].source.call <= until)
}

/// Marks leases as uncertain if the search only assumed that the end of one of them produced a
/// revision. Any lease with attached keys, or a write with unknown outcome, could have produced it.
fn mark_ambiguous_ends(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    rivals: &BTreeSet<i64>,
    may_be_another: bool,
) {
    if rivals.len() < 2 && !may_be_another {
        return;
    }
    for id in rivals {
        if let Some(incarnation) = incarnations
            .get_mut(id)
            .and_then(|incarnations| incarnations.last_mut())
        {
            incarnation.is_certain = false;
        }
    }
}

/// Marks lifetimes as uncertain if a grant and a revocation of the same lease id overlap. The
/// search may have assigned the revocation to the wrong lifetime.
fn mark_overlapping_revocations(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    prepared: &Prepared<'_>,
) {
    let mut grants: BTreeMap<i64, Vec<(Time, Time)>> = BTreeMap::new();
    let mut ends: BTreeMap<i64, Vec<(Time, Time)>> = BTreeMap::new();
    for op in &prepared.ops {
        let when = (op.source.call, op.source.ret.unwrap_or(Time::MAX));
        match &*op.request {
            _ if matches!(op.source.outcome, Outcome::Failed(_)) => (),
            Request::LeaseGrant(grant) => grants.entry(grant.id).or_default().push(when),
            Request::LeaseRevoke(lease) => ends.entry(lease.id).or_default().push(when),
            Request::Range(_)
            | Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::Compact(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases => (),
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
                touched.for_each(|incarnation| incarnation.is_certain = false);
            }
        }
    }
}

/// Marks lifetimes as uncertain if a write with unknown outcome modifies a key that was ever
/// attached to the lease. The search may have confused this write with the end of the lease.
fn mark_uncertain(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    prepared: &Prepared<'_>,
    timeline: &Timeline,
) {
    if timeline.unresolved.is_empty() {
        return;
    }
    for (id, incarnations) in incarnations {
        let keys = timeline.archive.keys_ever_attached(*id);
        let uncertain = timeline.unresolved.iter().any(|place| {
            let op = &prepared.ops[*place];
            op.leases.contains(id) || keys.iter().any(|key| touches(&op.request, key))
        });
        if uncertain {
            incarnations
                .iter_mut()
                .for_each(|incarnation| incarnation.is_certain = false);
        }
    }
}

fn touches(request: &Request, key: &Text) -> bool {
    match request {
        Request::Put(put) => put.key == *key,
        Request::DeleteRange(delete) => KeyRange::new(&delete.key, &delete.range_end).has(key),
        Request::Txn(txn) => {
            let mut ops = txn.success.iter().chain(&txn.failure);
            ops.any(|inner| touches(inner, key))
        }
        Request::Range(_)
        | Request::Compact(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases => false,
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
        ended_by_itself: false,
        is_certain: true,
    }
}

/// Returns the earliest and latest possible time of the end of a lease.
fn end(
    entry: &TimelineEntry,
    op: Option<&Operation>,
    (moved, is_log, latest_call): (bool, bool, Time),
    incarnation: &Incarnation,
    times: &Times,
) -> (Time, Time) {
    if let Some(time) = entry.time {
        return (time, time);
    }
    let mut latest = op.and_then(|op| op.ret).unwrap_or(Time::MAX);
    if moved {
        latest = latest.min(times.seen(entry.revision).unwrap_or(Time::MAX));
    }
    // The search places the end of a lease without keys wherever it is needed, so earlier entries
    // do not bound its time.
    let is_in_order = moved || is_log;
    let mut earliest = if is_in_order {
        latest_call
    } else {
        incarnation.begin.0
    };
    earliest = earliest.max(op.map_or(0, |op| op.call));
    (earliest, latest)
}

/// Bounds the end of leases that are still active at the end of a searched order. Only a lease with
/// attached keys is known to exist there. With a committed log, such a lease exists until the end
/// of the log.
fn bound_open_leases(
    incarnations: &mut BTreeMap<i64, Vec<Incarnation>>,
    timeline: &Timeline,
    latest_call: Time,
) {
    if timeline.is_log {
        return;
    }
    let attached = attached(timeline, timeline.archive.last());
    for (id, incarnations) in incarnations {
        let Some(incarnation) = incarnations.last_mut() else {
            continue;
        };
        if incarnation.end == (Time::MAX, Time::MAX) {
            let lower = if attached.contains(id) {
                latest_call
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
    prepared: &Prepared<'_>,
    granted: &[usize],
) {
    for (place, op) in prepared.ops.iter().enumerate() {
        let Request::LeaseGrant(grant) = &*op.request else {
            continue;
        };
        if op.source.ret.is_none() && !granted.contains(&place) {
            incarnations.entry(grant.id).or_default().push(Incarnation {
                ttl: grant.ttl.max(prepared.history.meta.lease_ttl_min),
                grant: Some(place),
                begin: (op.source.call, Time::MAX),
                end: (op.source.call, Time::MAX),
                ended_by_itself: false,
                is_certain: false,
            });
        }
    }
}

/// Returns the lifetime that a response refers to, or `None` if there is more than one candidate.
fn find_unique_incarnation(
    op: &Op<'_>,
    incarnations: &[Incarnation],
    spans: &Spans,
) -> Option<usize> {
    let (call, ret) = (op.source.call, op.source.ret.unwrap_or(Time::MAX));
    let near = spans.within(call, ret);
    let mut possible =
        near.filter(|at| incarnations[*at].begin.0 <= ret && call <= incarnations[*at].end.1);
    let first = possible.next()?;
    possible.next().is_none().then_some(first)
}

struct Checker<'p, 'h> {
    prepared: &'p Prepared<'h>,
    asked: Asked,
    incarnations: BTreeMap<i64, Vec<Incarnation>>,
    violations: Vec<Violation>,
}

/// State of a lease according to a response.
enum Claim<'o> {
    /// The lease exists, with the granted and the remaining TTL in seconds.
    Alive {
        granted: i64,
        rest: i64,
        keys: &'o [Text],
    },
    Gone,
}

impl<'p> Checker<'p, '_> {
    /// Returns all successful responses that describe a single lease.
    fn claims(&self) -> Vec<(&'p Op<'p>, i64, Claim<'p>)> {
        let mut claims = Vec::new();
        for op in &self.prepared.ops {
            let Outcome::Ok(response) = &op.source.outcome else {
                continue;
            };
            let (id, claim) = match (&*op.request, &response.reply) {
                (Request::LeaseKeepAlive(lease), Reply::LeaseKeepAlive(reply)) => {
                    let alive = Claim::Alive {
                        granted: reply.ttl,
                        rest: reply.ttl,
                        keys: &[],
                    };
                    (lease.id, if reply.ttl > 0 { alive } else { Claim::Gone })
                }
                (Request::LeaseTimeToLive(lease), Reply::LeaseTimeToLive(reply)) => {
                    let alive = Claim::Alive {
                        granted: reply.granted_ttl,
                        rest: reply.ttl,
                        keys: &reply.keys,
                    };
                    (lease.id, if reply.ttl >= 0 { alive } else { Claim::Gone })
                }
                (_, _) => continue,
            };
            claims.push((op, id, claim));
        }
        claims
    }

    fn report(&mut self, guarantee: Guarantee, op: &Op<'_>, text: String) {
        self.violations.push(broken(guarantee, op, text));
    }

    /// Reports a violation at the time `at` of the failure, not at the time of the operation that
    /// it contradicts.
    fn report_later(&mut self, guarantee: Guarantee, op: &Op<'_>, at: Time, text: String) {
        let mut violation = broken(guarantee, op, text);
        violation.time = violation.time.max(at);
        self.violations.push(violation);
    }

    fn check_answers(&mut self) {
        for (op, id, claim) in self.claims() {
            if let Err(text) = self.check_claim(op, id, &claim) {
                self.report(Guarantee::LeaseAnswer, op, text);
            }
        }
        self.check_names();
        for op in &self.prepared.ops {
            let Outcome::Ok(response) = &op.source.outcome else {
                continue;
            };
            let Reply::LeaseLeases(reply) = &response.reply else {
                continue;
            };
            let ret = op.source.ret.expect("a response has a return time");
            // A member may lag behind and list leases that have ended, but not leases that are not
            // granted yet.
            if self.asked.may_have_generated_lease(ret) {
                continue;
            }
            let unborn = reply.leases.iter().find(|id| {
                let incarnations = self.incarnations.get(id).map_or(&[][..], Vec::as_slice);
                !incarnations
                    .iter()
                    .any(|incarnation| incarnation.begin.0 <= ret)
            });
            if let Some(id) = unborn {
                self.report(
                    Guarantee::LeaseAnswer,
                    op,
                    format!("lists lease {id}, never granted"),
                );
            }
        }
    }

    /// Checks that a response about a lease contains the requested lease id.
    fn check_names(&mut self) {
        for op in &self.prepared.ops {
            let Outcome::Ok(response) = &op.source.outcome else {
                continue;
            };
            let (asked, told) = match (&*op.request, &response.reply) {
                (Request::LeaseKeepAlive(asked), Reply::LeaseKeepAlive(told)) => {
                    (asked.id, told.id)
                }
                (Request::LeaseTimeToLive(asked), Reply::LeaseTimeToLive(told)) => {
                    (asked.id, told.id)
                }
                (_, _) => continue,
            };
            if asked != told {
                let text = format!("requested lease {asked}, but returned lease {told}");
                self.report(Guarantee::LeaseAnswer, op, text);
            }
        }
    }

    /// Checks that the listed keys of a lease are those attached at the revision of the response.
    fn check_keys(&mut self, timeline: &Timeline) {
        let archive = &timeline.archive;
        let everything = KeyRange::new(&Text::from("\0"), &Text::from("\0"));
        for op in &self.prepared.ops {
            let (Request::LeaseTimeToLive(asked), Outcome::Ok(response)) =
                (&*op.request, &op.source.outcome)
            else {
                continue;
            };
            let Reply::LeaseTimeToLive(reply) = &response.reply else {
                continue;
            };
            let revision = response.header.revision;
            let is_known =
                timeline.is_log && (archive.first()..=archive.last()).contains(&revision);
            if !asked.keys || reply.ttl < 0 || !is_known {
                continue;
            }
            let attached = archive.range_at(&everything, revision).into_iter();
            let attached = attached.filter(|kv| kv.lease == asked.id);
            let mut told = reply.keys.clone();
            told.sort_unstable();
            if !attached.map(|kv| kv.key).eq(told) {
                let text = format!("does not show the keys of lease {} at {revision}", asked.id);
                self.report(Guarantee::LeaseAnswer, op, text);
            }
        }
    }

    fn check_claim(&self, op: &Op<'_>, id: i64, claim: &Claim<'_>) -> Result<(), String> {
        let (call, ret) = (
            op.source.call,
            op.source.ret.expect("a response has a return time"),
        );
        let incarnations = self.incarnations.get(&id).map_or(&[][..], Vec::as_slice);
        match claim {
            Claim::Gone => {
                let alive = |incarnation: &Incarnation| {
                    incarnation.is_certain
                        && incarnation.begin.1 <= call
                        && ret <= incarnation.end.0
                };
                if incarnations.iter().any(alive) {
                    return Err(format!("reports lease {id} as missing, but it exists"));
                }
                Ok(())
            }
            Claim::Alive { granted, keys, .. } => {
                let mut possible = incarnations
                    .iter()
                    .filter(|incarnation| incarnation.begin.0 <= ret)
                    .filter(|incarnation| call <= incarnation.end.1 || !incarnation.is_certain)
                    .peekable();
                if possible.peek().is_none() {
                    return Err(format!("reports lease {id}, which does not exist"));
                }
                let ttls: Vec<i64> = possible.map(|incarnation| incarnation.ttl).collect();
                if !ttls.contains(granted) {
                    return Err(format!(
                        "reports TTL {granted} s for lease {id}, expected {ttls:?}"
                    ));
                }
                let mut sorted = keys.to_vec();
                sorted.dedup();
                if sorted.len() != keys.len() {
                    return Err(format!("lists a key of lease {id} twice"));
                }
                Ok(())
            }
        }
    }

    /// Returns the minimum duration of a TTL in nanoseconds of the history's clock.
    fn least(&self, seconds: i64) -> Time {
        let nanos = u64::try_from(seconds).unwrap_or(0).saturating_mul(SECOND);
        let drift = self.prepared.history.meta.drift_ppm.min(MILLION);
        nanos - (nanos / MILLION).saturating_mul(drift)
    }

    fn most(&self, seconds: i64) -> Time {
        let nanos = u64::try_from(seconds).unwrap_or(0).saturating_mul(SECOND);
        nanos.saturating_add((nanos / MILLION).saturating_mul(self.prepared.history.meta.drift_ppm))
    }

    /// Returns the earliest time at which a lease may expire that was granted or renewed at `from`.
    fn earliest_expiry_from(&self, from: Time, seconds: i64) -> Time {
        let until = from.saturating_add(self.least(seconds));
        let jumps = self.prepared.history.meta.clock_jumps.iter();
        let within = jumps.filter(|(at, _)| (from..=until).contains(at));
        let lost = within.fold(0, |sum: Time, (_, by)| sum.saturating_add(*by));
        until.saturating_sub(lost)
    }

    fn check_early_expiry(&mut self) {
        let mut claims: BTreeMap<i64, Vec<_>> = BTreeMap::new();
        for (op, id, claim) in self.claims() {
            claims.entry(id).or_default().push((op, claim));
        }
        for (id, incarnations) in self.incarnations.clone() {
            let spans = Spans::new(&incarnations);
            let claims = claims.get(&id).map_or(&[][..], Vec::as_slice);
            let mut about: BTreeMap<usize, Vec<_>> = BTreeMap::new();
            for (op, claim) in claims {
                if let (Claim::Alive { rest, .. }, Some(at)) =
                    (claim, find_unique_incarnation(op, &incarnations, &spans))
                {
                    about.entry(at).or_default().push((*op, *rest));
                }
            }
            for (at, incarnation) in incarnations.iter().enumerate() {
                let gone = incarnation.end.1;
                let is_known =
                    incarnation.ended_by_itself && incarnation.is_certain && gone != Time::MAX;
                if !is_known || self.asked.may_be_revoked(id, gone) {
                    continue;
                }
                // The lease is guaranteed from its grant, and from each response with its remaining
                // TTL.
                let grant = incarnation.grant.map(|place| &self.prepared.ops[place]);
                let granted = grant
                    .into_iter()
                    .map(|op| (op, incarnation.begin.0, incarnation.ttl));
                let renewals = about.get(&at).into_iter().flatten();
                let renewals = renewals
                    .filter(|(op, _)| op.source.call <= gone)
                    .map(|(op, rest)| (*op, op.source.call.max(incarnation.begin.0), *rest));
                let promises: Vec<_> = granted.chain(renewals).collect();
                for (op, from, seconds) in promises {
                    let until = self.earliest_expiry_from(from, seconds);
                    if gone < until {
                        let text =
                            format!("lease {id} was valid until {until}, but expired by {gone}");
                        self.report_later(Guarantee::LeaseEarly, op, gone, text);
                    }
                }
            }
        }
    }

    fn check_late(&mut self) {
        let Some(late) = self.prepared.history.meta.lease_late_max else {
            return;
        };
        for (id, incarnations) in self.incarnations.clone() {
            for incarnation in incarnations
                .iter()
                .filter(|incarnation| incarnation.is_certain)
            {
                let Some(grant) = incarnation.grant.map(|place| &self.prepared.ops[place]) else {
                    continue;
                };
                // The latest time at which the TTL can have restarted.
                let renewed = self.asked.last_renewal(id, incarnation.end.1);
                let last = renewed.map_or(incarnation.begin.1, |at| at.max(incarnation.begin.1));
                let due = last
                    .saturating_add(self.most(incarnation.ttl))
                    .saturating_add(late);
                let alive = if incarnation.end.0 == Time::MAX {
                    self.asked.last
                } else {
                    incarnation.end.0
                };
                if due < alive {
                    let text = format!("lease {id} was due at {due}, but existed at {alive}");
                    self.report_later(Guarantee::LeaseLate, grant, alive, text);
                }
            }
        }
    }
}
