//! Checks that watchers of an idle cluster have received everything, and that streams end in time
//! without a leader.

use fated_core::kernel::StreamItem;

use super::{LeaderlessPeriod, SimWatch, WatchClient, Watchers};
use crate::{
    check::model::KeyRange,
    observe::guarantees::NOTHING_WAITS,
    plan::circumstances::sizes::LARGE_EVENTS_BYTES,
    world::{
        api::carries_watcher, env::Environment, hosts::Hosts, proxies::is_watcher_proxied,
        record::ExpectedState,
    },
};

/// Time after which the proxy or an API layer must have passed on what a member has.
const RELAY_NANOS_MAX: u64 = 4_000_000_000;

impl Watchers {
    /// Records after a turn whether a member has a leader.
    pub fn record_leader_presence(
        &mut self,
        env: &mut Environment,
        hosts: &Hosts,
        at: usize,
        has_leader: bool,
    ) {
        let member = &hosts[at];
        let key = (at, member.boot);
        if has_leader {
            self.leaderless.remove(&key);
            return;
        }
        let local = member.clock.now(env.now()).as_nanos();
        let longest = 3 * 1_000_000 * env.plan.cluster.election_ms;
        let entry = self.leaderless.entry(key);
        let state = entry.or_insert(LeaderlessPeriod {
            since: local,
            overdue: 0,
        });
        let is_overdue = local.saturating_sub(state.since) > longest;
        state.overdue += u32::from(is_overdue);
        if is_overdue {
            self.keep_alives.check_keep_alives(env, hosts, at);
        }
    }

    /// Checks that a member without a leader has ended the streams that require one. It ends them
    /// in the turn in which the time limit passes, so no items may follow in later turns.
    pub(super) fn check_leader_lost(
        &self,
        env: &mut Environment,
        hosts: &Hosts,
        number: usize,
        at: usize,
        item: &StreamItem,
    ) {
        let watcher = &self.watchers[number];
        let key = (at, hosts[at].boot);
        let state = self.leaderless.get(&key).copied();
        let is_overdue = state.is_some_and(|state| state.overdue > 1);
        if watcher.plan.requires_leader && is_overdue && matches!(item, StreamItem::Watch { .. }) {
            let message = format!("m{at} still answers watcher {number}: {state:?}");
            env.fail_guarantee("a stream that wants a leader ends without one", message);
        }
    }

    /// Checks the streams that have no item in transit, while nothing is in flight in a cluster that
    /// is healthy from `since` on.
    pub fn check_idle(
        &mut self,
        env: &mut Environment,
        (hosts, since): (&Hosts, u64),
        expected: &ExpectedState,
    ) {
        if env.plan.overload.bounds.contains_key(LARGE_EVENTS_BYTES) {
            return;
        }
        let now = env.now();
        let revision = hosts.leader().map_or(0, |at| hosts[at].view.revision);
        let is_due = |mark: &mut (u64, i64)| mark.0 < since || mark.0 + RELAY_NANOS_MAX < now;
        let mark = self.mark.take_if(is_due).filter(|(at, _)| *at >= since);
        self.mark.get_or_insert((now, revision));
        for number in self.open.values() {
            let watcher = &mut self.watchers[*number];
            watcher.idle_at = now;
            let is_proxied = is_watcher_proxied(&env.plan, *number);
            let is_connected = match is_proxied {
                true => env.plan.membership.has_fixed_members(),
                false => {
                    hosts[watcher.member].boot == watcher.boot && hosts.is_active(watcher.member)
                }
            };
            let (counter, due) = match is_proxied || carries_watcher(&env.plan, *number) {
                true => (
                    "lateness: relayed stream checked",
                    mark.filter(|it| watcher.sent_at < it.0),
                ),
                false => ("lateness: idle stream checked", Some((now, revision))),
            };
            let Some((time, last)) = due.filter(|it| is_connected && watcher.last_arrival < it.0)
            else {
                continue;
            };
            env.counters.hit(counter);
            let missing = |watch: &mut SimWatch| watch.first_missing(expected, last);
            let message = if let Some(watch) = watcher.pending_creates.front() {
                format!("watcher {number} has no response to {watch:?}")
            } else if let Some(id) = watcher
                .pending_cancels
                .iter()
                .find(|id| watcher.watches.contains_key(id))
            {
                format!("watcher {number} has no response to the cancellation of {id}")
            } else if let Some(revision) = watcher.watches.values_mut().find_map(missing) {
                format!("watcher {number} has not received revision {revision}")
            } else if watcher
                .progress_due
                .is_some_and(|at| (since.max(watcher.sent_at + 1)..time).contains(&at))
            {
                format!("watcher {number} has no response to its progress request")
            } else if watcher.expects_notification(env, since) {
                format!("watcher {number} gets no progress notification")
            } else {
                continue;
            };
            return env.fail_guarantee(NOTHING_WAITS, message);
        }
    }
}

impl WatchClient {
    /// Returns true if a watch with periodic notifications has been silent for too long.
    fn expects_notification(&self, env: &Environment, since: u64) -> bool {
        let silence_max = env.plan.cluster.progress_ms * 2_500_000 + RELAY_NANOS_MAX;
        let mut requests = self
            .watches
            .values()
            .map(|watch| (&watch.request, watch.seen));
        env.now() > self.last_arrival.max(since) + silence_max
            && requests.any(|(it, seen)| it.progress_notify && it.start_revision <= seen)
    }
}

impl SimWatch {
    /// Returns the first revision up to `last` with an event that the watch has not received.
    fn first_missing(&mut self, expected: &ExpectedState, last: i64) -> Option<i64> {
        let request = &self.request;
        let range = (self.next <= last).then(|| KeyRange::new(&request.key, &request.range_end))?;
        let matches = |(key, is_deletion): (&[u8], bool)| {
            let is_filtered = if is_deletion {
                request.no_delete
            } else {
                request.no_put
            };
            !is_filtered && range.has(&key.to_vec().into())
        };
        let missing = (self.next..=last).find(|at| expected.changed_keys(*at).any(matches));
        self.next = missing.unwrap_or(last + 1);
        missing
    }
}
