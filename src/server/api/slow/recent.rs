//! Counts slow calls for `/metrics`, and keeps those of the last minutes by cause and prefix.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use prometheus::{CounterVec, IntCounterVec, Opts, Registry};
use serde::{Deserialize, Serialize};

use super::waits::{CallWaits, WaitKind};
use crate::host::metrics::register;

/// Time for which slow calls are kept.
pub(crate) const KEPT: Duration = Duration::from_mins(15);
/// Time whose calls are counted together.
const PERIOD: Duration = Duration::from_secs(10);
/// Number of groups in a period from which further calls are counted without their prefix.
const GROUPS_MAX: usize = 128;
/// Maximum length of a prefix in bytes.
const PREFIX_BYTES_MAX: usize = 64;

/// The slow calls of one member, as `/debug/slow-calls` returns them.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub struct SlowCallReport {
    /// Duration above which a call is slow, in seconds.
    pub limit_seconds: f64,
    /// Whether the caller may see prefixes of keys.
    pub has_prefixes: bool,
    /// Groups of calls, the one with the most time first.
    pub groups: Vec<SlowCallGroup>,
}

/// Slow calls with the same cause, method and prefix.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub struct SlowCallGroup {
    /// Name of their longest wait.
    pub cause: String,
    /// Remedy for that cause.
    pub advice: String,
    /// Hexadecimal id of the member that delayed them, if another member did.
    pub slowest_member: Option<String>,
    /// Name of their method, such as `Range`.
    pub method: String,
    /// First two levels of their key, with other bytes than printable ASCII escaped.
    pub prefix: String,
    /// Number of calls.
    pub calls: u64,
    /// Total duration in seconds.
    pub seconds: f64,
    /// Duration of the longest call in seconds.
    pub longest_seconds: f64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct GroupKey {
    cause: WaitKind,
    slowest_member: Option<String>,
    method: &'static str,
    prefix: Vec<u8>,
}

/// Number of calls, their total duration and the longest one.
#[derive(Clone, Copy, Default, Debug)]
struct GroupTotals(u64, Duration, Duration);

impl GroupTotals {
    fn add(&mut self, Self(calls, total, longest): Self) {
        *self = Self(self.0 + calls, self.1 + total, self.2.max(longest));
    }
}

/// Start of each period that had slow calls, with its groups. The oldest is first.
type Periods = VecDeque<(Instant, BTreeMap<GroupKey, GroupTotals>)>;

/// The slow calls of this member.
#[derive(Debug)]
pub(crate) struct RecentSlowCalls {
    limit: Duration,
    calls: IntCounterVec,
    seconds: CounterVec,
    periods: Mutex<Periods>,
    /// End and cause of the latest slow call.
    latest: Mutex<Option<(Instant, WaitKind)>>,
}

impl RecentSlowCalls {
    /// Creates the record for calls that take longer than `limit`, and registers its metrics.
    pub fn new(limit: Duration, registry: &Registry) -> Self {
        let help = "Calls that exceeded --warning-unary-request-duration, by their longest wait.";
        let calls = IntCounterVec::new(Opts::new("fated_slow_calls_total", help), &["cause"]);
        let calls = register(registry, calls.expect("the names are valid"));
        let help = "Duration of those calls, divided by the kind of wait.";
        let options = Opts::new("fated_slow_call_wait_seconds_total", help);
        let seconds = CounterVec::new(options, &["wait"]).expect("the names are valid");
        for kind in WaitKind::ALL {
            calls.with_label_values(&[kind.name()]);
            seconds.with_label_values(&[kind.name()]);
        }
        Self {
            limit,
            calls,
            seconds: register(registry, seconds),
            periods: Mutex::default(),
            latest: Mutex::default(),
        }
    }

    /// Returns the duration above which a call is slow.
    pub(super) fn limit(&self) -> Duration {
        self.limit
    }

    /// Counts a slow call that has ended at `now`.
    pub(super) fn record(&self, path: &'static str, key: &[u8], waits: &CallWaits, now: Instant) {
        let mut took = Duration::ZERO;
        for (kind, time) in waits.iter() {
            let seconds = self.seconds.with_label_values(&[kind.name()]);
            seconds.inc_by(time.as_secs_f64());
            took += time;
        }
        let mut group = GroupKey {
            cause: waits.cause(),
            slowest_member: waits.slowest_member(),
            method: path.rsplit('/').next().unwrap_or(path),
            prefix: prefix_of(key).to_vec(),
        };
        self.calls.with_label_values(&[group.cause.name()]).inc();
        *self.latest.lock().expect("the lock is not poisoned") = Some((now, group.cause));
        let mut periods = self.periods();
        if periods.back().is_none_or(|(at, _)| now - *at >= PERIOD) {
            periods.retain(|(at, _)| now - *at < KEPT + PERIOD);
            periods.push_back((now, BTreeMap::new()));
        }
        let (_, groups) = periods.back_mut().expect("there is a period");
        if groups.len() >= GROUPS_MAX && !groups.contains_key(&group) {
            group.prefix.clear();
        }
        let totals = groups.entry(group).or_default();
        totals.add(GroupTotals(1, took, took));
    }

    /// Returns the cause of the latest slow call, if it has ended after `start`.
    pub(super) fn cause_since(&self, start: Instant) -> Option<WaitKind> {
        let latest = *self.latest.lock().expect("the lock is not poisoned");
        latest.filter(|(at, _)| *at > start).map(|(_, cause)| cause)
    }

    /// Returns the calls of the time `since` before `now`, and of up to one period more.
    pub fn report(&self, since: Duration, has_prefixes: bool, now: Instant) -> SlowCallReport {
        let mut merged = BTreeMap::<GroupKey, GroupTotals>::new();
        let is_recent = |at: &Instant| now - *at < since.min(KEPT) + PERIOD;
        for (_, groups) in self.periods().iter().filter(|(at, _)| is_recent(at)) {
            for (key, totals) in groups {
                let mut key = key.clone();
                key.prefix.retain(|_| has_prefixes);
                merged.entry(key).or_default().add(*totals);
            }
        }
        let group = |(key, totals): (GroupKey, GroupTotals)| SlowCallGroup {
            cause: key.cause.name().to_owned(),
            advice: key.cause.advice().to_owned(),
            slowest_member: key.slowest_member,
            method: key.method.to_owned(),
            prefix: key.prefix.escape_ascii().to_string(),
            calls: totals.0,
            seconds: totals.1.as_secs_f64(),
            longest_seconds: totals.2.as_secs_f64(),
        };
        let mut groups: Vec<_> = merged.into_iter().map(group).collect();
        groups.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
        SlowCallReport {
            limit_seconds: self.limit.as_secs_f64(),
            has_prefixes,
            groups,
        }
    }

    fn periods(&self) -> MutexGuard<'_, Periods> {
        self.periods.lock().expect("the lock is not poisoned")
    }
}

/// Returns the first two levels of a key, such as `/registry/pods/`, or a key without levels.
fn prefix_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let slashes = (1..key.len()).filter(|at| key[*at] == b'/');
    slashes.take(2).last().map_or(key, |at| &key[..=at])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: distinct keys do not grow the record without limit, and no call is lost.
    #[test]
    fn groups_are_bounded_and_expire() {
        let recent = RecentSlowCalls::new(Duration::ZERO, &Registry::new());
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let record = |key: &str, now| {
            let waits = CallWaits::only(WaitKind::Read, second);
            recent.record("/etcdserverpb.KV/Range", key.as_bytes(), &waits, now);
        };
        for number in 0..1000 {
            record(&format!("/registry/pods/default/{number}"), start);
            record(&format!("key-{number}"), start);
        }
        let groups = recent.report(KEPT, true, start).groups;
        assert_eq!(groups.len(), GROUPS_MAX + 1);
        assert_eq!(
            (&groups[0].prefix[..], groups[0].calls),
            ("/registry/pods/", 1000)
        );
        let hidden = recent.report(KEPT, false, start).groups;
        assert_eq!((hidden.len(), hidden[0].calls), (1, 2000));
        assert_eq!(
            (&hidden[0].prefix[..], &hidden[0].method[..]),
            ("", "Range")
        );
        record("a/b", start + 60 * second);
        let groups = recent.report(30 * second, true, start + 60 * second).groups;
        assert_eq!((groups.len(), &groups[0].prefix[..]), (1, "a/"));
        record("a/b", start + 2 * KEPT);
        assert_eq!(recent.periods().len(), 1);
    }
}
