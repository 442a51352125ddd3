//! Checks the lifetime of leases and the responses about them.
//!
//! A lease may expire no earlier than its TTL after its last renewal, measured by a member clock
//! that may run fast by the drift of [`Meta`]. An acknowledged renewal counts from the time of its
//! call, because the member cannot have received it earlier. The bounds therefore hold for any
//! network delay.

use std::collections::{BTreeMap, BTreeSet};

use super::prepare::{Op, PreparedHistory, op_violation};
use super::times::RevisionTimes;
use super::{CheckOptions, Guarantee, Timeline, TimelineEntry, Violation, Weakness};
use crate::history::*;
use crate::model::KeyRange;

mod carry;
mod index;
mod lifetimes;

pub(crate) use carry::LeaseLifetimes;
use index::{LeaseRequestIndex, LifetimeIndex};
use lifetimes::incarnations;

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
    is_expired: bool,
    /// Whether operations with unknown outcome cannot have changed when this lifetime began or
    /// ended.
    is_certain: bool,
    /// Whether a revocation overlaps a grant, so that it may belong to another lifetime.
    overlaps_revocation: bool,
}

/// Checks all leases.
pub fn check(
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
    options: &CheckOptions,
) -> Vec<Violation> {
    let initial = LeaseLifetimes::new(&prepared.history.meta);
    check_after(&initial, prepared, timeline, options).0
}

/// Checks all leases of a history that continues the `earlier` lifetimes. Also returns the
/// lifetimes at its end.
pub(crate) fn check_after(
    earlier: &LeaseLifetimes,
    prepared: &PreparedHistory<'_>,
    timeline: &Timeline,
    options: &CheckOptions,
) -> (Vec<Violation>, LeaseLifetimes) {
    let times = RevisionTimes::new(prepared, timeline);
    let incarnations = incarnations(earlier.indexed(prepared), prepared, timeline, &times);
    let mut checker = LeaseChecker {
        prepared,
        requests: LeaseRequestIndex::new(prepared),
        incarnations,
        violations: Vec::new(),
    };
    if !options.is_weak(Weakness::NoLeaseAnswer) {
        checker.check_responses();
        checker.check_keys(timeline);
    }
    if !options.is_weak(Weakness::NoLeaseEarly) {
        checker.check_early_expiry();
    }
    if !options.is_weak(Weakness::NoLeaseLate) {
        checker.check_late_expiry();
    }
    let lifetimes = LeaseLifetimes::from_indexed(checker.incarnations, prepared);
    (checker.violations, lifetimes)
}

/// Returns the lifetime that a response refers to, or `None` if there is more than one candidate.
fn find_unique_incarnation(
    op: &Op<'_>,
    incarnations: &[Incarnation],
    spans: &LifetimeIndex,
) -> Option<usize> {
    let (call, ret) = (op.source.call, op.source.ret.unwrap_or(Time::MAX));
    let overlapping = spans.within(call, ret);
    let mut possible = overlapping
        .filter(|at| incarnations[*at].begin.0 <= ret && call <= incarnations[*at].end.1);
    let first = possible.next()?;
    possible.next().is_none().then_some(first)
}

fn responses<'p>(
    prepared: &'p PreparedHistory<'p>,
) -> impl Iterator<Item = (&'p Op<'p>, &'p Response)> {
    prepared
        .ops
        .iter()
        .filter_map(|op| match &op.source.outcome {
            Outcome::Ok(response) => Some((op, response)),
            Outcome::Failed(_) | Outcome::Unknown => None,
        })
}

struct LeaseChecker<'p, 'h> {
    prepared: &'p PreparedHistory<'h>,
    requests: LeaseRequestIndex,
    incarnations: BTreeMap<i64, Vec<Incarnation>>,
    violations: Vec<Violation>,
}

/// State of a lease according to a response.
enum ReportedLease<'o> {
    /// The lease exists, with the granted and the remaining TTL in seconds.
    Alive {
        granted: i64,
        remaining: i64,
        keys: &'o [Text],
    },
    Missing,
}

impl<'p> LeaseChecker<'p, '_> {
    /// Returns all successful responses that describe a single lease.
    fn claims(&self) -> Vec<(&'p Op<'p>, i64, ReportedLease<'p>)> {
        let mut claims = Vec::new();
        for (op, response) in responses(self.prepared) {
            let (id, exists, granted, remaining, keys) = match (&*op.request, &response.reply) {
                (Request::LeaseKeepAlive(lease), Reply::LeaseKeepAlive(reply)) => {
                    (lease.id, reply.ttl > 0, reply.ttl, reply.ttl, &[][..])
                }
                (Request::LeaseTimeToLive(lease), Reply::LeaseTimeToLive(it)) => {
                    // etcd returns a negative TTL for a lease that waits for its revocation.
                    let exists = it.ttl >= 0 || it.granted_ttl > 0;
                    (lease.id, exists, it.granted_ttl, it.ttl, &it.keys[..])
                }
                (_, _) => continue,
            };
            let alive = exists.then_some(ReportedLease::Alive {
                granted,
                remaining,
                keys,
            });
            claims.push((op, id, alive.unwrap_or(ReportedLease::Missing)));
        }
        claims
    }

    fn report(&mut self, guarantee: Guarantee, op: &Op<'_>, text: String) {
        self.violations.push(op_violation(guarantee, op, text));
    }

    /// Reports a violation at the time `at` of the failure, not at the time of the operation that
    /// it contradicts.
    fn report_at(&mut self, guarantee: Guarantee, op: &Op<'_>, at: Time, text: String) {
        let mut violation = op_violation(guarantee, op, text);
        violation.time = violation.time.max(at);
        self.violations.push(violation);
    }

    fn check_responses(&mut self) {
        for (op, id, claim) in self.claims() {
            if let Err(text) = self.check_claim(op, id, &claim) {
                self.report(Guarantee::LeaseAnswer, op, text);
            }
        }
        self.check_lease_ids();
        for (op, response) in responses(self.prepared) {
            let Reply::LeaseLeases(reply) = &response.reply else {
                continue;
            };
            let ret = op.source.ret.expect("a response has a return time");
            // A member may lag behind and list leases that have ended, but not leases that are not
            // granted yet.
            if self.requests.may_have_generated_lease(ret) {
                continue;
            }
            let never_granted = reply.leases.iter().find(|id| {
                let incarnations = self.incarnations.get(id).map_or(&[][..], Vec::as_slice);
                !incarnations
                    .iter()
                    .any(|incarnation| incarnation.begin.0 <= ret)
            });
            if let Some(id) = never_granted {
                self.report(
                    Guarantee::LeaseAnswer,
                    op,
                    format!("lists lease {id}, never granted"),
                );
            }
        }
    }

    /// Checks that a response about a lease contains the requested lease id.
    fn check_lease_ids(&mut self) {
        for (op, response) in responses(self.prepared) {
            let (requested, returned) = match (&*op.request, &response.reply) {
                (Request::LeaseKeepAlive(requested), Reply::LeaseKeepAlive(returned)) => {
                    (requested.id, returned.id)
                }
                (Request::LeaseTimeToLive(requested), Reply::LeaseTimeToLive(returned)) => {
                    (requested.id, returned.id)
                }
                (_, _) => continue,
            };
            if requested != returned {
                let text = format!("requested lease {requested}, but returned lease {returned}");
                self.report(Guarantee::LeaseAnswer, op, text);
            }
        }
    }

    /// Checks that the listed keys of a lease are those attached at the revision of the response.
    fn check_keys(&mut self, timeline: &Timeline) {
        let archive = &timeline.archive;
        let everything = KeyRange::new(&Text::from("\0"), &Text::from("\0"));
        for (op, response) in responses(self.prepared) {
            let (Request::LeaseTimeToLive(requested), Reply::LeaseTimeToLive(reply)) =
                (&*op.request, &response.reply)
            else {
                continue;
            };
            let revision = response.header.revision;
            let is_known =
                timeline.is_log && (archive.first()..=archive.last()).contains(&revision);
            if !requested.keys || reply.ttl < 0 || !is_known {
                continue;
            }
            let attached = archive.range_at(&everything, revision).into_iter();
            let attached = attached.filter(|kv| kv.lease == requested.id);
            let mut returned = reply.keys.clone();
            returned.sort_unstable();
            if !attached.map(|kv| kv.key).eq(returned) {
                let text = format!(
                    "does not show the keys of lease {} at {revision}",
                    requested.id
                );
                self.report(Guarantee::LeaseAnswer, op, text);
            }
        }
    }

    fn check_claim(&self, op: &Op<'_>, id: i64, claim: &ReportedLease<'_>) -> Result<(), String> {
        let (call, ret) = (
            op.source.call,
            op.source.ret.expect("a response has a return time"),
        );
        let incarnations = self.incarnations.get(&id).map_or(&[][..], Vec::as_slice);
        match claim {
            ReportedLease::Missing => {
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
            ReportedLease::Alive { granted, keys, .. } => {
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
    fn min_duration(&self, seconds: i64) -> Time {
        let nanos = u64::try_from(seconds).unwrap_or(0).saturating_mul(SECOND);
        let drift = self.prepared.history.meta.drift_ppm.min(MILLION);
        nanos - (nanos / MILLION).saturating_mul(drift)
    }

    fn max_duration(&self, seconds: i64) -> Time {
        let nanos = u64::try_from(seconds).unwrap_or(0).saturating_mul(SECOND);
        nanos.saturating_add((nanos / MILLION).saturating_mul(self.prepared.history.meta.drift_ppm))
    }

    /// Returns the earliest time at which a lease may expire that was granted or renewed at `from`.
    fn earliest_expiry_from(&self, from: Time, seconds: i64) -> Time {
        let until = from.saturating_add(self.min_duration(seconds));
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
            let spans = LifetimeIndex::new(&incarnations);
            let claims = claims.get(&id).map_or(&[][..], Vec::as_slice);
            let mut by_incarnation: BTreeMap<usize, Vec<_>> = BTreeMap::new();
            for (op, claim) in claims {
                if let (ReportedLease::Alive { remaining, .. }, Some(at)) =
                    (claim, find_unique_incarnation(op, &incarnations, &spans))
                {
                    by_incarnation
                        .entry(at)
                        .or_default()
                        .push((*op, *remaining));
                }
            }
            for (at, incarnation) in incarnations.iter().enumerate() {
                let latest_end = incarnation.end.1;
                let is_known =
                    incarnation.is_expired && incarnation.is_certain && latest_end != Time::MAX;
                if !is_known || self.requests.may_be_revoked(id, latest_end) {
                    continue;
                }
                // The lease is guaranteed from its grant, and from each response with its remaining
                // TTL.
                let grant = incarnation
                    .grant
                    .map(|op_index| &self.prepared.ops[op_index]);
                let granted = grant
                    .into_iter()
                    .map(|op| (op, incarnation.begin.0, incarnation.ttl));
                let renewals = by_incarnation.get(&at).into_iter().flatten();
                let renewals = renewals.filter(|(op, _)| op.source.call <= latest_end).map(
                    |(op, remaining)| (*op, op.source.call.max(incarnation.begin.0), *remaining),
                );
                let ttl_grants: Vec<_> = granted.chain(renewals).collect();
                for (op, from, seconds) in ttl_grants {
                    let until = self.earliest_expiry_from(from, seconds);
                    if latest_end < until {
                        let text = format!(
                            "lease {id} was valid until {until}, but expired by {latest_end}"
                        );
                        self.report_at(Guarantee::LeaseEarly, op, latest_end, text);
                    }
                }
            }
        }
    }

    fn check_late_expiry(&mut self) {
        let Some(late) = self.prepared.history.meta.lease_late_max else {
            return;
        };
        for (id, incarnations) in self.incarnations.clone() {
            for incarnation in incarnations
                .iter()
                .filter(|incarnation| incarnation.is_certain)
            {
                let Some(grant) = incarnation
                    .grant
                    .map(|op_index| &self.prepared.ops[op_index])
                else {
                    continue;
                };
                // The latest time at which the TTL can have restarted.
                let renewed = self.requests.last_renewal(id, incarnation.end.1);
                let last = renewed.map_or(incarnation.begin.1, |at| at.max(incarnation.begin.1));
                let due = last
                    .saturating_add(self.max_duration(incarnation.ttl))
                    .saturating_add(late);
                let alive = if incarnation.end.0 == Time::MAX {
                    self.requests.last
                } else {
                    incarnation.end.0
                };
                if due < alive {
                    let text = format!("lease {id} was due at {due}, but existed at {alive}");
                    self.report_at(Guarantee::LeaseLate, grant, alive, text);
                }
            }
        }
    }
}
